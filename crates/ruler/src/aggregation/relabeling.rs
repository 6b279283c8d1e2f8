//! Encodes the relabeling rules of a stream aggregation, to persist them with its progress. After
//! the rules are edited, samples that arrive with timestamps before the edit are still relabeled
//! with the old rules.

use model::Failure;
use model::relabel::{Action, NameScheme, RelabelConfig, Rule};
use serde_json::{Value, json};

use super::Aggregation;

/// A relabeling rule as stored: action, source labels, separator, regex, target label, replacement
/// and modulus.
type StoredRule = (String, Vec<String>, [String; 4], u64);

fn encode_relabel_rule(rule: &Rule) -> Value {
    let config = rule.config();
    let texts = [
        &config.separator,
        &config.regex,
        &config.target_label,
        &config.replacement,
    ];
    json!([
        config.action.as_str(),
        config.source_labels,
        texts,
        config.modulus
    ])
}

fn decode_relabel_rule(stored: StoredRule) -> Result<Rule, Failure> {
    let (action, source_labels, [separator, regex, target_label, replacement], modulus) = stored;
    let action = Action::parse(&action).map_err(invalid_relabeling_error)?;
    let config = RelabelConfig {
        source_labels,
        separator,
        regex,
        modulus,
        target_label,
        replacement,
        action,
    };
    Rule::new(config, NameScheme::Utf8).map_err(invalid_relabeling_error)
}

fn invalid_relabeling_error(error: impl std::fmt::Display) -> Failure {
    Failure::internal(format!("invalid relabeling in a checkpoint: {error}"))
}

impl Aggregation {
    /// Encodes the settings that map an input series to its output, apart from `by` and `without`.
    pub(super) fn encode_relabeling(&self) -> Value {
        let rules = [&self.input_relabeling, &self.output_relabeling]
            .map(|rules| Vec::from_iter(rules.iter().map(encode_relabel_rule)));
        json!([self.drop_input_labels, rules])
    }

    /// Returns a copy of this aggregation with a relabeling that [`Aggregation::encode_relabeling`]
    /// has encoded.
    pub(super) fn with_decoded_relabeling(&self, encoded: &Value) -> Result<Self, Failure> {
        let (drop_input_labels, [input, output]): (Vec<String>, [Vec<StoredRule>; 2]) =
            serde_json::from_value(encoded.clone()).map_err(invalid_relabeling_error)?;
        Ok(Self {
            drop_input_labels,
            input_relabeling: input
                .into_iter()
                .map(decode_relabel_rule)
                .collect::<Result<_, _>>()?,
            output_relabeling: output
                .into_iter()
                .map(decode_relabel_rule)
                .collect::<Result<_, _>>()?,
            ..self.clone()
        })
    }
}
