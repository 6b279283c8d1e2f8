//! Reads the lists of relabelling rules, such as `relabel_configs` and `metric_relabel_configs`.

use model::relabel::{Action, DEFAULT_REGEX, NameScheme, RelabelConfig, Rule};

use crate::effective::EffectiveValue;
use crate::section::Section;

/// Reads the relabelling rules under `key`. `description` names them in error messages.
pub(crate) fn read_relabel_rules(
    section: &mut Section<'_>,
    key: &str,
    description: &str,
    scheme: NameScheme,
) -> Vec<Rule> {
    let mut rules = Vec::new();
    section.read_subsections(key, &format!("empty or null {description}"), |mut item| {
        let defaults = RelabelConfig::default();
        let source_labels = item.read_text_list("source_labels");
        let separator = item.read_text_or("separator", &defaults.separator);
        let regex = item
            .read_raw_text("regex")
            .unwrap_or_else(|| DEFAULT_REGEX.to_owned());
        if regex != DEFAULT_REGEX {
            item.record_effective_value("regex", EffectiveValue::Text(regex.clone()));
        }
        let modulus = item.read_number_or("modulus", 0);
        let target_label = item.read_text("target_label").unwrap_or_default();
        let replacement = item.read_text_or("replacement", &defaults.replacement);

        let action = match item
            .read_raw_text("action")
            .map(|name| Action::parse(&name))
        {
            None => Action::Replace,
            Some(_) if !item.has_value("action") => {
                item.report_validation_error("action", "relabel action cannot be empty");
                return item.into_effective_config();
            }
            Some(Ok(action)) => action,
            Some(Err(error)) => {
                item.report_validation_error("action", error.to_string());
                return item.into_effective_config();
            }
        };
        item.record_effective_value("action", EffectiveValue::Text(action.to_string()));

        let config = RelabelConfig {
            source_labels,
            separator,
            regex,
            modulus,
            target_label,
            replacement,
            action,
        };
        match Rule::new(config, scheme) {
            Ok(rule) => rules.push(rule),
            Err(error) => {
                let key = if matches!(error, model::relabel::RelabelError::Regex(_)) {
                    "regex"
                } else {
                    ""
                };
                item.report_validation_error(key, error.to_string());
            }
        }
        item.into_effective_config()
    });
    rules
}
