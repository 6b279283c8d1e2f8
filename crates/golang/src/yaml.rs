//! YAML as go-yaml reads it, as a tree in which every node has a position and scalars keep their spelling.
//!
//! go-yaml follows libyaml, which accepts more than YAML 1.2 allows. `scan` (with `cursor` and `scalar`) produces tokens,
//! `syntax` parses them, and `expand` (with `resolve`) applies aliases, merge keys and types.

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

pub use serde_options::options;

/// Levels of nested collections.
const MAX_DEPTH: usize = 128;
/// Values in a document, after the expansion of aliases.
const MAX_NODES: usize = 10_000_000;

/// A value and its position.
#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    /// The value.
    pub kind: Kind,
    /// From 1; 0 = not known.
    pub line: u64,
    /// From 1.
    pub column: u64,
}

/// A YAML value.
#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    /// An empty value, `~` or `null`. A key with this value is not absent.
    Null,
    /// A plain scalar that YAML takes for a boolean, and how it was written.
    Bool(bool, String),
    /// A plain scalar that YAML takes for a number, as it was written.
    Number(String),
    /// Any other scalar.
    Text(String),
    /// A mapping, in the order of the text.
    Map(Vec<(Node, Node)>),
    /// A sequence.
    List(Vec<Node>),
}

/// A syntax error, or an exceeded limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("yaml: line {line}: {message}")]
pub struct YamlError {
    /// From 1; 0 = not known.
    pub line: u64,
    /// From 1; 0 = not known.
    pub column: u64,
    /// Includes no value from the text, because that may be a secret.
    pub message: String,
}

fn too_deep(mark: cursor::Mark) -> YamlError {
    mark.error(format!("exceeded max depth of {MAX_DEPTH}"))
}

/// The major version of go-yaml. The versions differ in the precedence of merge keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// Reads configuration files, target files and unit tests.
    V2,
    /// Reads rule files.
    V3,
}

/// The first document of `text`, as go-yaml v2 reads it. An empty text is `Null`.
pub fn parse(text: &str) -> Result<Node, YamlError> {
    parse_as(text, Version::V2)
}

/// The first document of `text`, as this version of go-yaml reads it.
pub fn parse_as(text: &str, version: Version) -> Result<Node, YamlError> {
    let document = syntax::parse(text)?;
    // Without a `---` before it, this is nearly always an indentation mistake.
    if let Some(mark) = document.ignored.filter(|mark| mark.offset == document.end) {
        tracing::warn!(
            line = mark.line + 1,
            "YAML text is ignored from this line on, because the top-level value has ended"
        );
    }
    expand::expand(&document, version)
}

/// As [`parse`], if all of `text` is one valid document. `[a] b` is not, although go-yaml reads it as `[a]`.
pub fn parse_whole(text: &str) -> Option<Node> {
    let document = syntax::parse(text).ok().filter(|document| document.ignored.is_none())?;
    expand::expand(&document, Version::V2).ok()
}

/// The text of the first document, and the line on which the content after it starts, which go-yaml ignores. A line that is
/// indented less than the document's first also ends it.
pub fn first_document(text: &str) -> (&str, Option<usize>) {
    match syntax::parse(text) {
        Ok(document) => (&text[..document.end], document.ignored.map(|mark| mark.line + 1)),
        Err(_) => (text, None),
    }
}

impl Node {
    fn error(&self, message: impl Into<String>) -> YamlError {
        YamlError { line: self.line, column: self.column, message: message.into() }
    }

    /// A number as go-yaml decodes it into an integer field: a fraction is dropped.
    pub fn integer<T: TryFrom<i128>>(&self) -> Option<T> {
        let Kind::Number(text) = &self.kind else { return None };
        let whole = || self.float().filter(|number| number.is_finite()).map(|number| number as i128);
        T::try_from(resolve::integer(text).or_else(whole)?).ok()
    }

    /// A number as go-yaml decodes it into a `float64`.
    pub fn float(&self) -> Option<f64> {
        let Kind::Number(text) = &self.kind else { return None };
        resolve::float(text)
    }

    /// The value of `key` in a mapping, unless it is absent or null.
    pub fn get(&self, key: &str) -> Option<&Self> {
        let Kind::Map(pairs) = &self.kind else { return None };
        let pair = pairs.iter().find(|(name, _)| name.text() == Some(key))?;
        (pair.1.kind != Kind::Null).then_some(&pair.1)
    }

    /// A scalar as Go puts it into a `string`: as it was written; nothing is the empty text. `None` for a mapping or list.
    pub fn text(&self) -> Option<&str> {
        match &self.kind {
            Kind::Text(text) | Kind::Number(text) | Kind::Bool(_, text) => Some(text),
            Kind::Null => Some(""),
            Kind::Map(_) | Kind::List(_) => None,
        }
    }

    /// What Go's decoder calls it: `!!str`, `!!map` …, with the start of a scalar.
    pub fn described(&self) -> String {
        let scalar = |tag: &str, text: &str| match text.char_indices().nth(7) {
            Some((cut, _)) if text.len() > 10 => format!("{tag} `{}...`", &text[..cut]),
            _ => format!("{tag} `{text}`"),
        };
        match &self.kind {
            Kind::Null => "!!null".into(),
            Kind::Bool(_, text) => scalar("!!bool", text),
            Kind::Number(text) if resolve::integer(text).is_none() => scalar("!!float", text),
            Kind::Number(text) => scalar("!!int", text),
            Kind::Text(text) => scalar("!!str", text),
            Kind::Map(_) => "!!map".into(),
            Kind::List(_) => "!!seq".into(),
        }
    }

    /// It as YAML on one line, scalars as they were written.
    pub fn to_flow(&self) -> String {
        match &self.kind {
            Kind::Null => "~".into(),
            Kind::Bool(truth, _) => truth.to_string(),
            Kind::Number(text) | Kind::Text(text) => quoted(text),
            Kind::List(items) => {
                format!("[{}]", items.iter().map(Self::to_flow).collect::<Vec<_>>().join(", "))
            }
            Kind::Map(pairs) => {
                let pair = |(key, value): &(Self, Self)| {
                    format!("{}: {}", quoted(key.text().unwrap_or_default()), value.to_flow())
                };
                format!("{{{}}}", pairs.iter().map(pair).collect::<Vec<_>>().join(", "))
            }
        }
    }

    /// The node as a template value, with all keys as strings.
    pub fn to_value(&self) -> Value {
        self.convert(|_| true)
    }

    /// As [`Node::to_value`], without the entries whose keys are not strings, which Alertmanager omits from payloads.
    pub fn to_payload(&self) -> Value {
        self.convert(|key| matches!(key.kind, Kind::Text(_)))
    }

    fn convert(&self, keeps: fn(&Self) -> bool) -> Value {
        match &self.kind {
            Kind::Null => Value::Nil,
            Kind::Bool(truth, _) => Value::Bool(*truth),
            Kind::Number(text) => match resolve::integer(text).map(i64::try_from) {
                Some(Ok(number)) => Value::Int(number),
                // JSON has no NaN or infinity.
                _ => self
                    .float()
                    .filter(|number| number.is_finite())
                    .map_or_else(|| Value::text(text), Value::Float),
            },
            Kind::Text(text) => Value::text(text),
            Kind::List(items) => Value::any_list(items.iter().map(|item| item.convert(keeps)).collect()),
            Kind::Map(pairs) => {
                let pair = |(key, value): &(Self, Self)| Some((key.text()?.to_owned(), value.convert(keeps)));
                Value::any_map(
                    pairs.iter().filter(|(key, _)| keeps(key)).filter_map(pair).collect::<BTreeMap<_, _>>(),
                )
            }
        }
    }
}

/// A JSON string is a YAML scalar, except that YAML takes U+0085 for a line break.
fn quoted(text: &str) -> String {
    crate::to_json(&Value::text(text)).unwrap_or_default().replace('\u{85}', "\\u0085")
}
