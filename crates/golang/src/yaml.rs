//! YAML as go-yaml reads it, as a tree in which every node has a position and scalars keep their
//! spelling.
//!
//! go-yaml follows libyaml, which accepts more than YAML 1.2 allows. `scan` (with `cursor` and
//! `scalar`) produces tokens, `syntax` parses them, and `expand` (with `resolve`) applies aliases,
//! merge keys and types.

mod cursor;
mod expand;
mod resolve;
mod scalar;
mod scan;
mod serde_options;
mod syntax;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::value::Value;

pub use serde_options::serde_yaml_parser_options;

/// The maximum nesting depth of YAML mappings and sequences.
const MAX_DEPTH: usize = 128;
/// The maximum number of values in a document, after the expansion of aliases.
const MAX_NODES: usize = 10_000_000;

/// A YAML value and its position in the source text.
#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    /// The content of the YAML node: a scalar, a mapping or a sequence.
    pub kind: Kind,
    /// The 1-based line on which the YAML node starts, or 0 if it is unknown.
    pub line: u64,
    /// The 1-based column at which the YAML node starts.
    pub column: u64,
}

/// A YAML value.
#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    /// A YAML null: an empty value, `~` or `null`. A key with a null value still counts as present
    /// in its mapping.
    Null,
    /// A plain scalar that resolves to a boolean, with its original spelling.
    Bool(bool, String),
    /// A plain scalar that resolves to a number, in its original spelling.
    Number(String),
    /// A YAML string: any scalar that is not null, a boolean or a number.
    Text(String),
    /// A YAML mapping, with its entries in source order.
    Map(Vec<(Node, Node)>),
    /// A YAML sequence of nodes.
    List(Vec<Node>),
}

/// An error from parsing YAML: invalid syntax, or an exceeded limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("yaml: line {line}: {message}")]
pub struct YamlError {
    /// The 1-based line of the YAML error, or 0 if it is unknown.
    pub line: u64,
    /// The 1-based column of the YAML error, or 0 if it is unknown.
    pub column: u64,
    /// The error message. It includes no value from the text, because that may be a secret.
    pub message: String,
}

fn yaml_nesting_too_deep_error(mark: cursor::Mark) -> YamlError {
    mark.error_at_position(format!("exceeded max depth of {MAX_DEPTH}"))
}

/// The major version of go-yaml. The versions differ in the precedence of merge keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// go-yaml v2, which Prometheus uses for configuration files, target files and unit tests.
    V2,
    /// go-yaml v3, which Prometheus uses for rule files.
    V3,
}

/// Parses the first document of `text` as go-yaml v2 does. An empty text is `Null`.
pub fn parse_yaml_document(text: &str) -> Result<Node, YamlError> {
    parse_as_go_yaml_version(text, Version::V2)
}

/// Parses the first document of `text` as this `version` of go-yaml does.
pub fn parse_as_go_yaml_version(text: &str, version: Version) -> Result<Node, YamlError> {
    let document = syntax::parse_first_yaml_document(text)?;
    // Warn about content after the first document that has no `---` before it, because that is
    // nearly always an indentation mistake.
    if let Some(mark) = document.ignored.filter(|mark| mark.offset == document.end) {
        tracing::warn!(
            line = mark.line + 1,
            "YAML text is ignored from this line on, because the top-level value has ended"
        );
    }
    expand::build_yaml_document_tree(&document, version)
}

/// Like [`parse_yaml_document`], but returns `None` unless all of `text` is one valid document.
/// `[a] b` is not, although go-yaml reads it as `[a]`.
pub fn parse_single_document(text: &str) -> Option<Node> {
    let document = syntax::parse_first_yaml_document(text)
        .ok()
        .filter(|document| document.ignored.is_none())?;
    expand::build_yaml_document_tree(&document, Version::V2).ok()
}

/// Returns the text of the first document, and the line on which any further content starts, which
/// go-yaml ignores. A line that is indented less than the document's first line also ends the
/// document.
pub fn first_yaml_document_text(text: &str) -> (&str, Option<usize>) {
    match syntax::parse_first_yaml_document(text) {
        Ok(document) => (
            &text[..document.end],
            document.ignored.map(|mark| mark.line + 1),
        ),
        Err(_) => (text, None),
    }
}

impl Node {
    fn error_at_node(&self, message: impl Into<String>) -> YamlError {
        YamlError {
            line: self.line,
            column: self.column,
            message: message.into(),
        }
    }

    /// Returns a number as go-yaml decodes it into an integer field: a fraction is dropped.
    pub fn as_integer<T: TryFrom<i128>>(&self) -> Option<T> {
        let Kind::Number(text) = &self.kind else {
            return None;
        };
        let whole = || {
            self.as_float()
                .filter(|number| number.is_finite())
                .map(|number| number as i128)
        };
        T::try_from(resolve::parse_integer_literal(text).or_else(whole)?).ok()
    }

    /// Returns a number as go-yaml decodes it into a `float64`.
    pub fn as_float(&self) -> Option<f64> {
        let Kind::Number(text) = &self.kind else {
            return None;
        };
        resolve::parse_float_literal(text)
    }

    /// Returns the value of `key` in a mapping, unless it is absent or null.
    pub fn get(&self, key: &str) -> Option<&Self> {
        let Kind::Map(pairs) = &self.kind else {
            return None;
        };
        let pair = pairs
            .iter()
            .find(|(name, _)| name.scalar_text() == Some(key))?;
        (pair.1.kind != Kind::Null).then_some(&pair.1)
    }

    /// Returns a scalar as Go decodes it into a `string`: in its original spelling, with null as
    /// the empty string. Returns `None` for a mapping or list.
    pub fn scalar_text(&self) -> Option<&str> {
        match &self.kind {
            Kind::Text(text) | Kind::Number(text) | Kind::Bool(_, text) => Some(text),
            Kind::Null => Some(""),
            Kind::Map(_) | Kind::List(_) => None,
        }
    }

    /// Describes the node as Go's decoder does in errors: its tag, such as `!!str` or `!!map`, and
    /// the start of a scalar.
    pub fn describe_for_error(&self) -> String {
        let scalar = |tag: &str, text: &str| match text.char_indices().nth(7) {
            Some((cut, _)) if text.len() > 10 => format!("{tag} `{}...`", &text[..cut]),
            _ => format!("{tag} `{text}`"),
        };
        match &self.kind {
            Kind::Null => "!!null".into(),
            Kind::Bool(_, text) => scalar("!!bool", text),
            Kind::Number(text) if resolve::parse_integer_literal(text).is_none() => {
                scalar("!!float", text)
            }
            Kind::Number(text) => scalar("!!int", text),
            Kind::Text(text) => scalar("!!str", text),
            Kind::Map(_) => "!!map".into(),
            Kind::List(_) => "!!seq".into(),
        }
    }

    /// Formats the node as one line of flow-style YAML. Numbers and strings are quoted in their
    /// original spelling.
    pub fn to_flow_yaml(&self) -> String {
        match &self.kind {
            Kind::Null => "~".into(),
            Kind::Bool(flag, _) => flag.to_string(),
            Kind::Number(text) | Kind::Text(text) => quote_scalar(text),
            Kind::List(items) => {
                format!(
                    "[{}]",
                    items
                        .iter()
                        .map(Self::to_flow_yaml)
                        .collect::<Vec<_>>()
                        .join(", ")
                )
            }
            Kind::Map(pairs) => {
                let pair = |(key, value): &(Self, Self)| {
                    format!(
                        "{}: {}",
                        quote_scalar(key.scalar_text().unwrap_or_default()),
                        value.to_flow_yaml()
                    )
                };
                format!(
                    "{{{}}}",
                    pairs.iter().map(pair).collect::<Vec<_>>().join(", ")
                )
            }
        }
    }

    /// Converts the node to a template value, with all keys as strings.
    pub fn to_value(&self) -> Value {
        self.to_value_with_key_filter(|_| true)
    }

    /// Like [`Node::to_value`], but without the entries whose keys are not strings, which
    /// Alertmanager omits from payloads.
    pub fn to_notification_payload_value(&self) -> Value {
        self.to_value_with_key_filter(|key| matches!(key.kind, Kind::Text(_)))
    }

    fn to_value_with_key_filter(&self, keep_key: fn(&Self) -> bool) -> Value {
        match &self.kind {
            Kind::Null => Value::Nil,
            Kind::Bool(flag, _) => Value::Bool(*flag),
            Kind::Number(text) => match resolve::parse_integer_literal(text).map(i64::try_from) {
                Some(Ok(number)) => Value::Int(number),
                // Keep NaN and infinity as strings, because JSON cannot represent them as numbers.
                _ => self
                    .as_float()
                    .filter(|number| number.is_finite())
                    .map_or_else(|| Value::new_text(text), Value::Float),
            },
            Kind::Text(text) => Value::new_text(text),
            Kind::List(items) => Value::new_untyped_list(
                items
                    .iter()
                    .map(|item| item.to_value_with_key_filter(keep_key))
                    .collect(),
            ),
            Kind::Map(pairs) => {
                let pair = |(key, value): &(Self, Self)| {
                    Some((
                        key.scalar_text()?.to_owned(),
                        value.to_value_with_key_filter(keep_key),
                    ))
                };
                Value::new_untyped_map(
                    pairs
                        .iter()
                        .filter(|(key, _)| keep_key(key))
                        .filter_map(pair)
                        .collect::<BTreeMap<_, _>>(),
                )
            }
        }
    }
}

/// Quotes `text` as a YAML scalar. A JSON string is valid YAML once U+0085, which YAML treats as a
/// line break, is escaped.
fn quote_scalar(text: &str) -> String {
    crate::encode_go_value_as_json(&Value::new_text(text))
        .unwrap_or_default()
        .replace('\u{85}', "\\u0085")
}
