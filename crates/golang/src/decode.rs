//! Decodes YAML nodes into fields as Go's decoders do, with their error messages for mismatches.

use std::collections::BTreeMap;

use model::time::parse_duration;

use crate::time::parse_go_duration;
use crate::yaml::{Kind, Node};

/// Decodes YAML nodes into typed values, and collects the errors of a whole file.
#[derive(Debug, Default)]
pub struct Decoder {
    lenient: bool,
    mismatches: Vec<String>,
    errors: Vec<String>,
}

impl Decoder {
    /// Creates a YAML decoder. If `lenient` is set, it ignores unknown fields.
    pub fn new(lenient: bool) -> Self {
        Self {
            lenient,
            ..Self::default()
        }
    }

    /// Returns all recorded errors. If there are type mismatches, returns only those, as Go does,
    /// because the other errors may be their consequences.
    pub fn into_errors(self) -> Vec<String> {
        if self.mismatches.is_empty() {
            return self.errors;
        }
        vec![format!(
            "yaml: unmarshal errors:\n  {}",
            self.mismatches.join("\n  ")
        )]
    }

    /// Records that `node` does not have the Go type `expected`.
    pub fn record_type_mismatch(&mut self, node: &Node, expected: &str) {
        self.mismatches.push(format!(
            "line {}: cannot unmarshal {} into {expected}",
            node.line,
            node.describe_for_error()
        ));
    }

    /// Records an error about a YAML node that has the right type but an invalid value.
    pub fn record_invalid_value(&mut self, node: &Node, message: impl std::fmt::Display) {
        self.errors
            .push(format!("{}:{}: {message}", node.line, node.column));
    }

    /// Returns the key-value pairs of a mapping. Null is an empty mapping, and any other node is a
    /// mismatch with the Go type `expected`.
    pub fn mapping_pairs<'n>(&mut self, node: &'n Node, expected: &str) -> &'n [(Node, Node)] {
        match &node.kind {
            Kind::Map(pairs) => pairs,
            Kind::Null => &[],
            _ => {
                self.record_type_mismatch(node, expected);
                &[]
            }
        }
    }

    /// Returns the items of a list. Null is an empty list, and any other node is a mismatch with
    /// the Go type `expected`.
    pub fn list_items<'n>(&mut self, node: &'n Node, expected: &str) -> &'n [Node] {
        match &node.kind {
            Kind::List(items) => items,
            Kind::Null => &[],
            _ => {
                self.record_type_mismatch(node, expected);
                &[]
            }
        }
    }

    /// Records that the Go type `type_name` has no field `key`, unless the decoder is lenient.
    pub fn record_unknown_field(&mut self, key: &Node, type_name: &str) {
        if !self.lenient {
            let name = key.scalar_text().unwrap_or_default();
            self.mismatches.push(format!(
                "line {}: field {name} not found in type {type_name}",
                key.line
            ));
        }
    }

    /// Decodes a YAML node as a string. Null becomes the empty string.
    pub fn decode_string(&mut self, node: &Node) -> String {
        if node.scalar_text().is_none() {
            self.record_type_mismatch(node, "string");
        }
        node.scalar_text().unwrap_or_default().to_owned()
    }

    /// Decodes a list of strings.
    pub fn decode_string_list(&mut self, node: &Node) -> Vec<String> {
        self.list_items(node, "[]string")
            .iter()
            .map(|item| self.decode_string(item))
            .collect()
    }

    /// Decodes a mapping from strings to strings.
    pub fn decode_string_map(&mut self, node: &Node) -> BTreeMap<String, String> {
        let pairs = self.mapping_pairs(node, "map[string]string");
        pairs
            .iter()
            .map(|(key, value)| {
                (
                    key.scalar_text().unwrap_or_default().to_owned(),
                    self.decode_string(value),
                )
            })
            .collect()
    }

    /// Decodes a YAML node as a Prometheus duration, in milliseconds. Null becomes 0.
    pub fn decode_duration(&mut self, node: &Node) -> i64 {
        if node.kind == Kind::Null {
            return 0;
        }
        let Some(text) = node.scalar_text() else {
            self.record_type_mismatch(node, "string");
            return 0;
        };
        parse_duration(text).unwrap_or_else(|error| {
            self.record_invalid_value(node, error);
            0
        })
    }

    /// Decodes a `time.Duration`, such as `1.5s` or a number of nanoseconds, into milliseconds.
    pub fn decode_go_duration(&mut self, node: &Node) -> i64 {
        let nanos = match &node.kind {
            Kind::Null => Some(0),
            Kind::Text(text) => parse_go_duration(text),
            _ => node.as_integer(),
        };
        if nanos.is_none() {
            self.record_type_mismatch(node, "time.Duration");
        }
        nanos.unwrap_or(0) / 1_000_000
    }

    /// Decodes a YAML node as a boolean. Null becomes `false`.
    pub fn decode_bool(&mut self, node: &Node) -> bool {
        match &node.kind {
            Kind::Bool(value, _) => *value,
            Kind::Null => false,
            Kind::Text(text) if matches!(text.as_str(), "yes" | "on" | "Yes" | "On") => true,
            Kind::Text(text) if matches!(text.as_str(), "no" | "off" | "No" | "Off") => false,
            _ => {
                self.record_type_mismatch(node, "bool");
                false
            }
        }
    }

    /// Decodes a YAML node as an integer. Null becomes 0.
    pub fn decode_int(&mut self, node: &Node) -> i64 {
        let number = node.as_integer();
        if number.is_none() && node.kind != Kind::Null {
            self.record_type_mismatch(node, "int");
        }
        number.unwrap_or(0)
    }
}
