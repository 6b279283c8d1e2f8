//! Decodes YAML nodes into fields as Go's decoders do, with their error messages for mismatches.

use std::collections::BTreeMap;

use model::time::parse_duration;

use crate::time::parse_go_duration;
use crate::yaml::{Kind, Node};

/// Collects what does not fit while a file is read.
#[derive(Debug, Default)]
pub struct Decoder {
    lenient: bool,
    mismatches: Vec<String>,
    errors: Vec<String>,
}

impl Decoder {
    /// With `lenient`, unknown fields pass.
    pub fn new(lenient: bool) -> Self {
        Self { lenient, ..Self::default() }
    }

    /// Everything that did not fit. Where values do not fit their fields only that is said, as Go does: the rest may only follow
    /// from it.
    pub fn finish(self) -> Vec<String> {
        if self.mismatches.is_empty() {
            return self.errors;
        }
        vec![format!("yaml: unmarshal errors:\n  {}", self.mismatches.join("\n  "))]
    }

    /// Notes that `node` is no `wanted`.
    pub fn mismatch(&mut self, node: &Node, wanted: &str) {
        self.mismatches.push(format!(
            "line {}: cannot unmarshal {} into {wanted}",
            node.line,
            node.described()
        ));
    }

    /// Notes what is wrong with a value of the right type.
    pub fn error(&mut self, node: &Node, message: impl std::fmt::Display) {
        self.errors.push(format!("{}:{}: {message}", node.line, node.column));
    }

    /// The pairs of a mapping; nothing is an empty one.
    pub fn pairs<'n>(&mut self, node: &'n Node, wanted: &str) -> &'n [(Node, Node)] {
        match &node.kind {
            Kind::Map(pairs) => pairs,
            Kind::Null => &[],
            _ => {
                self.mismatch(node, wanted);
                &[]
            }
        }
    }

    /// The items of a list; nothing is an empty one.
    pub fn items<'n>(&mut self, node: &'n Node, wanted: &str) -> &'n [Node] {
        match &node.kind {
            Kind::List(items) => items,
            Kind::Null => &[],
            _ => {
                self.mismatch(node, wanted);
                &[]
            }
        }
    }

    /// Notes a field that `kind` does not have.
    pub fn unknown(&mut self, key: &Node, kind: &str) {
        if !self.lenient {
            let name = key.text().unwrap_or_default();
            self.mismatches.push(format!("line {}: field {name} not found in type {kind}", key.line));
        }
    }

    /// A text; nothing is the empty one.
    pub fn text(&mut self, node: &Node) -> String {
        if node.text().is_none() {
            self.mismatch(node, "string");
        }
        node.text().unwrap_or_default().to_owned()
    }

    /// A list of texts.
    pub fn strings(&mut self, node: &Node) -> Vec<String> {
        self.items(node, "[]string").iter().map(|item| self.text(item)).collect()
    }

    /// A mapping of texts.
    pub fn texts(&mut self, node: &Node) -> BTreeMap<String, String> {
        let pairs = self.pairs(node, "map[string]string");
        pairs
            .iter()
            .map(|(key, value)| (key.text().unwrap_or_default().to_owned(), self.text(value)))
            .collect()
    }

    /// A duration in ms; nothing is 0.
    pub fn duration(&mut self, node: &Node) -> i64 {
        if node.kind == Kind::Null {
            return 0;
        }
        let Some(text) = node.text() else {
            self.mismatch(node, "string");
            return 0;
        };
        parse_duration(text).unwrap_or_else(|error| {
            self.error(node, error);
            0
        })
    }

    /// A `time.Duration` in ms: `1.5s`, or a number of ns.
    pub fn go_duration(&mut self, node: &Node) -> i64 {
        let nanos = match &node.kind {
            Kind::Null => Some(0),
            Kind::Text(text) => parse_go_duration(text),
            _ => node.integer(),
        };
        if nanos.is_none() {
            self.mismatch(node, "time.Duration");
        }
        nanos.unwrap_or(0) / 1_000_000
    }

    /// A boolean; nothing is `false`.
    pub fn bool(&mut self, node: &Node) -> bool {
        match &node.kind {
            Kind::Bool(truth, _) => *truth,
            Kind::Null => false,
            Kind::Text(text) if matches!(text.as_str(), "yes" | "on" | "Yes" | "On") => true,
            Kind::Text(text) if matches!(text.as_str(), "no" | "off" | "No" | "Off") => false,
            _ => {
                self.mismatch(node, "bool");
                false
            }
        }
    }

    /// A whole number; nothing is 0.
    pub fn int(&mut self, node: &Node) -> i64 {
        let number = node.integer();
        if number.is_none() && node.kind != Kind::Null {
            self.mismatch(node, "int");
        }
        number.unwrap_or(0)
    }
}
