//! Translates a syntax tree into the syntax of the `regex` crate. The output is fully explicit, so
//! that no flag or default of that crate matters.

use std::fmt::Write;

use super::fold;
use super::syntax::{Assertion, ClassItem, Node};

/// Translates `node`, anchored at both ends. With `for_bytes`, the output is for the byte engine,
/// whose input must still be UTF-8: `.*` then repeats any byte, which matches the same texts and
/// compiles to much less.
pub(super) fn to_anchored_regex_pattern(node: &Node, for_bytes: bool) -> String {
    let mut writer = Writer {
        out: String::from("\\A(?:"),
        names: Vec::new(),
        for_bytes,
    };
    writer.write_regex_node(node);
    writer.out.push_str(")\\z");
    writer.out
}

/// Translates `node` without anchors, for searching within a text.
pub(super) fn to_unanchored_regex_pattern(node: &Node) -> String {
    let mut writer = Writer {
        out: String::new(),
        names: Vec::new(),
        for_bytes: false,
    };
    writer.write_regex_node(node);
    writer.out
}

struct Writer {
    out: String,
    for_bytes: bool,
    /// The capture names written so far. Go allows duplicate names.
    names: Vec<String>,
}

impl Writer {
    fn write_regex_node(&mut self, node: &Node) {
        match node {
            Node::Empty => self.out.push_str("(?:)"),
            Node::Literal { c, fold: false } => self.write_code_point(u32::from(*c)),
            Node::Literal { c, fold: true } => {
                self.out.push_str("(?i:");
                self.write_code_point(u32::from(*c));
                self.out.push(')');
            }
            Node::Class {
                items,
                negated,
                fold,
            } => self.write_character_class(items, *negated, *fold),
            Node::Any { newline: true } => self.out.push_str("(?s:.)"),
            Node::Any { newline: false } => self.out.push_str("[^\\n]"),
            Node::Assertion(assertion) => self.out.push_str(match assertion {
                Assertion::BeginText => "\\A",
                Assertion::EndText => "\\z",
                Assertion::BeginLine => "(?m:^)",
                Assertion::EndLine => "(?m:$)",
                Assertion::WordBoundary => "(?-u:\\b)",
                Assertion::NoWordBoundary => "(?-u:\\B)",
            }),
            Node::Capture { inner, name } => {
                self.out.push('(');
                // Omit a capture name that starts with a digit: such a group can only be referenced
                // by number anyway.
                let is_usable = |n: &&String| {
                    !n.starts_with(|c: char| c.is_ascii_digit()) && !self.names.contains(n)
                };
                if let Some(name) = name.as_ref().filter(is_usable) {
                    self.out.push_str("?P<");
                    self.out.push_str(name);
                    self.out.push('>');
                    self.names.push(name.clone());
                }
                self.write_regex_node(inner);
                self.out.push(')');
            }
            Node::Concat(nodes) => nodes
                .iter()
                .for_each(|node| self.write_regex_concatenation_operand(node)),
            Node::Alternate(nodes) => {
                for (index, node) in nodes.iter().enumerate() {
                    if index > 0 {
                        self.out.push('|');
                    }
                    self.write_regex_node(node);
                }
            }
            Node::Repeat {
                inner,
                min: min @ (0 | 1),
                max: None,
                ..
            } if self.for_bytes && self.try_write_byte_class(inner) => {
                self.out.push('*');
                if *min == 1 {
                    // Write `x+` as a byte-wise `x*` followed by one `x` that matches a whole
                    // character. Otherwise two adjacent regex items could each match part of one
                    // multi-byte character.
                    self.write_regex_node(inner);
                }
            }
            Node::Repeat {
                inner,
                min,
                max,
                greedy,
            } => {
                self.out.push_str("(?:");
                self.write_regex_node(inner);
                self.out.push(')');
                // Writing into a String cannot fail.
                let _ = match (min, max) {
                    (0, None) => write!(self.out, "*"),
                    (1, None) => write!(self.out, "+"),
                    (0, Some(1)) => write!(self.out, "?"),
                    (min, None) => write!(self.out, "{{{min},}}"),
                    (min, Some(max)) => write!(self.out, "{{{min},{max}}}"),
                };
                if !greedy {
                    self.out.push('?');
                }
            }
        }
    }

    /// If the regex `node` matches every non-ASCII character, writes it as a class of bytes instead
    /// of characters and returns true. Repeating that class cannot split a character, because the
    /// neighbouring regex items start and end at character boundaries.
    fn try_write_byte_class(&mut self, node: &Node) -> bool {
        match node {
            Node::Any { newline: true } => self.out.push_str("(?s-u:.)"),
            Node::Any { newline: false } => self.out.push_str("(?-u:[^\\n])"),
            Node::Class {
                items,
                negated: true,
                fold: false,
            } if items.iter().all(is_regex_class_item_ascii_only) => {
                self.out.push_str("(?-u:");
                self.write_character_class(items, true, false);
                self.out.push(')');
            }
            _ => return false,
        }
        true
    }

    /// Writes an item of a concatenation, wrapping an alternation in a group.
    fn write_regex_concatenation_operand(&mut self, node: &Node) {
        if matches!(node, Node::Alternate(_)) {
            self.out.push_str("(?:");
            self.write_regex_node(node);
            self.out.push(')');
        } else {
            self.write_regex_node(node);
        }
    }

    fn write_code_point(&mut self, code: u32) {
        match char::from_u32(code) {
            Some(c) if c.is_ascii_alphanumeric() => self.out.push(c),
            // Writing into a String cannot fail.
            _ => drop(write!(self.out, "\\x{{{code:X}}}")),
        }
    }

    fn write_character_class(&mut self, items: &[ClassItem], negated: bool, fold: bool) {
        let mut body = Writer {
            out: String::new(),
            names: Vec::new(),
            for_bytes: self.for_bytes,
        };
        if fold {
            for range in fold::case_folded_class(items).ranges() {
                body.write_code_point_range(u32::from(range.start()), u32::from(range.end()));
            }
        } else {
            items
                .iter()
                .for_each(|item| body.write_character_class_item(item));
        }

        match (body.out.is_empty(), negated) {
            (true, true) => self.out.push_str("(?s:.)"),
            (true, false) => self.out.push_str("[^\\x{0}-\\x{10FFFF}]"),
            (false, _) => {
                self.out.push_str(if negated { "[^" } else { "[" });
                self.out.push_str(&body.out);
                self.out.push(']');
            }
        }
    }

    fn write_character_class_item(&mut self, item: &ClassItem) {
        match item {
            ClassItem::Range(low, high) => self.write_code_point_range(*low, *high),
            ClassItem::Ascii { ranges, negated } => {
                self.out.push_str(if *negated { "[^" } else { "[" });
                ranges.iter().for_each(|(low, high)| {
                    self.write_code_point_range(u32::from(*low), u32::from(*high))
                });
                self.out.push(']');
            }
            // `Cs` is the class of surrogates. They never occur in text, and the regex crate does
            // not support the class.
            ClassItem::Unicode { name, negated } if name == "Cs" => {
                self.out
                    .push_str(if *negated { "\\x{0}-\\x{10FFFF}" } else { "" });
            }
            // Writing into a String cannot fail.
            ClassItem::Unicode {
                name,
                negated: true,
            } => drop(write!(self.out, "\\P{{{name}}}")),
            ClassItem::Unicode {
                name,
                negated: false,
            } => drop(write!(self.out, "\\p{{{name}}}")),
        }
    }

    /// Writes a range of code points, excluding surrogates.
    fn write_code_point_range(&mut self, low: u32, high: u32) {
        for (from, to) in [(low, high.min(0xd7ff)), (low.max(0xe000), high)] {
            if from <= to {
                self.write_code_point(from);
                self.out.push('-');
                self.write_code_point(to);
            }
        }
    }
}

/// Whether all characters of `item` are ASCII.
fn is_regex_class_item_ascii_only(item: &ClassItem) -> bool {
    match item {
        ClassItem::Range(_, high) => *high < 0x80,
        ClassItem::Ascii { negated, .. } => !negated,
        ClassItem::Unicode { .. } => false,
    }
}
