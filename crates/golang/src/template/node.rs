//! The syntax tree of a template. Nodes print as they do in Go's error messages.

use std::fmt;
use std::sync::Arc;

use model::number::{parse_float, parse_int_with_base_prefix};

use super::html::Escaper;
use crate::quote::{quote_go_string, unquote_go_char_literal};
use crate::strings::parse_uint_with_base_prefix;
use crate::value::Value;

/// The source text of a template, kept to compute positions for error messages.
#[derive(Debug)]
pub(super) struct Source {
    /// The template name that error messages show for this source text.
    pub(super) name: String,
    pub(super) text: String,
}

impl Source {
    /// Formats a byte offset as `NAME:LINE:COLUMN`.
    pub(super) fn format_position(&self, offset: usize) -> String {
        let before = &self.text[..offset.min(self.text.len())];
        let column = before.len() - before.rfind('\n').map_or(0, |newline| newline + 1);
        format!(
            "{}:{}:{column}",
            self.name,
            before.matches('\n').count() + 1
        )
    }
}

/// A parsed template: the body of a `define`, or the text around the definitions.
#[derive(Debug)]
pub(super) struct Tree {
    pub(super) name: String,
    pub(super) source: Arc<Source>,
    pub(super) root: Vec<Node>,
}

#[derive(Debug)]
pub(super) enum Node {
    Text(String),
    Action(Pipe),
    /// A `{{…}}` action in an HTML template, with the escaping functions that its position in the
    /// HTML requires.
    Escaped(Pipe, Vec<Escaper>),
    If(Branch),
    With(Branch),
    Range(Branch),
    Template {
        offset: usize,
        name: String,
        pipe: Option<Pipe>,
    },
    Break(usize),
    Continue(usize),
}

#[derive(Debug)]
pub(super) struct Branch {
    /// The condition and body of the first branch, and of each `else if` or `else with`. The
    /// branches are a flat list, so that a long chain needs no recursion.
    pub(super) arms: Vec<(Pipe, Vec<Node>)>,
    pub(super) otherwise: Vec<Node>,
}

#[derive(Clone, Debug)]
pub(super) struct Pipe {
    pub(super) offset: usize,
    /// The names of the variables that the pipeline declares or assigns, including their `$`.
    pub(super) declared: Vec<String>,
    pub(super) is_assignment: bool,
    pub(super) commands: Vec<Command>,
}

/// One stage of a pipeline: a function, method or value, followed by its arguments. It is never
/// empty.
#[derive(Clone, Debug)]
pub(super) struct Command(pub(super) Vec<Word>);

#[derive(Clone, Debug)]
pub(super) struct Word {
    pub(super) offset: usize,
    pub(super) kind: WordKind,
}

#[derive(Clone, Debug)]
pub(super) enum WordKind {
    Dot,
    Nil,
    Bool(bool),
    Number(Number),
    Text {
        literal: String,
        value: Arc<str>,
    },
    Function(String),
    /// A chain of field names, such as `.a.b`. The list is never empty.
    Field(Vec<String>),
    /// A variable, optionally followed by field names, such as `$x.a.b`.
    Variable(Vec<String>),
    /// Field accesses on the result of a parenthesized pipeline or a function, such as `(…).a.b` or
    /// `function.a`.
    Chain(Box<Word>, Vec<String>),
    Pipe(Pipe),
}

/// A numeric constant in a template.
#[derive(Clone, Debug)]
pub(super) struct Number {
    pub(super) text: String,
    /// The value of the numeric constant when it is passed to an integer parameter.
    pub(super) int: Option<i64>,
    /// The value of the numeric constant where no integer type is required, or `None` if it
    /// overflows `int`.
    pub(super) value: Option<Value>,
}

impl Number {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let number = |int, value| {
            Ok(Self {
                text: text.into(),
                int,
                value,
            })
        };
        let exact_integer =
            |float: f64| Some(float as i64).filter(|int| *int as f64 == float && *int != i64::MAX);

        if text.starts_with('\'') {
            let Some(code) = unquote_go_char_literal(text).map(i64::from) else {
                let is_character = |end: usize| {
                    text.get(..end)
                        .and_then(|start| unquote_go_char_literal(&format!("{start}'")))
                };
                let has_several_chars =
                    (2..text.len().min(12)).any(|end| is_character(end).is_some());
                return Err(if has_several_chars {
                    format!("malformed character constant: {text}")
                } else {
                    "invalid syntax".into()
                });
            };
            return number(Some(code), Some(Value::Int(code)));
        }

        if let Some((real, imaginary)) = text
            .strip_suffix('i')
            .and_then(parse_complex_number_literal)
        {
            return number(
                exact_integer(real).filter(|_| imaginary == 0.0),
                Some(Value::Complex(real, imaginary)),
            );
        }
        if let Some(int) = parse_int_with_base_prefix(text) {
            return number(Some(int), Some(Value::Int(int)));
        }
        if parse_uint_with_base_prefix(&text.replace('_', ""))
            .is_some_and(|uint| i64::try_from(uint).is_err())
        {
            return number(None, None);
        }

        match parse_float(text) {
            Ok(float) if text.contains(['.', 'e', 'E', 'p', 'P']) => {
                number(exact_integer(float), Some(Value::Float(float)))
            }
            Ok(_) => Err(format!("integer overflow: {}", quote_go_string(text))),
            Err(_) => Err(format!("illegal number syntax: {}", quote_go_string(text))),
        }
    }
}

/// Parses the real and imaginary parts of a complex constant without its final `i`, such as `2` or
/// `1+2`.
fn parse_complex_number_literal(text: &str) -> Option<(f64, f64)> {
    let is_split = |offset: &usize| *offset > 0 && !text[..*offset].ends_with(['e', 'E', 'p', 'P']);
    match text
        .match_indices(['+', '-'])
        .map(|(offset, _)| offset)
        .find(is_split)
    {
        Some(offset) => Some((
            parse_float(&text[..offset]).ok()?,
            parse_float(&text[offset..]).ok()?,
        )),
        None => Some((0.0, parse_float(text).ok()?)),
    }
}

fn write_dotted_field_names(f: &mut fmt::Formatter<'_>, names: &[String]) -> fmt::Result {
    names.iter().try_for_each(|name| write!(f, ".{name}"))
}

impl fmt::Display for Word {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            WordKind::Dot => f.write_str("."),
            WordKind::Nil => f.write_str("nil"),
            WordKind::Bool(flag) => write!(f, "{flag}"),
            WordKind::Number(number) => f.write_str(&number.text),
            WordKind::Text { literal, .. } => f.write_str(literal),
            WordKind::Function(name) => f.write_str(name),
            WordKind::Field(names) => write_dotted_field_names(f, names),
            WordKind::Variable(names) => f.write_str(&names.join(".")),
            WordKind::Chain(word, names) => {
                match word.kind {
                    WordKind::Pipe(_) => write!(f, "({word})")?,
                    _ => write!(f, "{word}")?,
                }
                write_dotted_field_names(f, names)
            }
            WordKind::Pipe(pipe) => write!(f, "{pipe}"),
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, word) in self.0.iter().enumerate() {
            let space = if index > 0 { " " } else { "" };
            match word.kind {
                WordKind::Pipe(_) => write!(f, "{space}({word})")?,
                _ => write!(f, "{space}{word}")?,
            }
        }
        Ok(())
    }
}

impl fmt::Display for Pipe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.declared.is_empty() {
            write!(
                f,
                "{} {} ",
                self.declared.join(", "),
                if self.is_assignment { "=" } else { ":=" }
            )?;
        }
        for (index, command) in self.commands.iter().enumerate() {
            write!(f, "{}{command}", if index > 0 { " | " } else { "" })?;
        }
        Ok(())
    }
}

impl Tree {
    /// Whether the template consists only of white space.
    pub(super) fn is_empty(&self) -> bool {
        self.root
            .iter()
            .all(|node| matches!(node, Node::Text(text) if text.trim().is_empty()))
    }
}
