//! The syntax tree of a template. Nodes print as they do in Go's error messages.

use std::fmt;
use std::sync::Arc;

use model::number::{parse_float, parse_int_auto};

use super::html::Escaper;
use crate::quote::{quote, unquote_char};
use crate::strings::parse_uint;
use crate::value::Value;

/// A text that was parsed, for the places in messages.
#[derive(Debug)]
pub(super) struct Source {
    /// What messages call it.
    pub(super) name: String,
    pub(super) text: String,
}

impl Source {
    /// `NAME:LINE:COLUMN` of a byte offset.
    pub(super) fn position(&self, at: usize) -> String {
        let before = &self.text[..at.min(self.text.len())];
        let column = before.len() - before.rfind('\n').map_or(0, |newline| newline + 1);
        format!("{}:{}:{column}", self.name, before.matches('\n').count() + 1)
    }
}

/// A template: what a `define` holds, or the text around them.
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
    /// An action in an HTML template, with the escapers for its context.
    Escaped(Pipe, Vec<Escaper>),
    If(Branch),
    With(Branch),
    Range(Branch),
    Template {
        at: usize,
        name: String,
        pipe: Option<Pipe>,
    },
    Break(usize),
    Continue(usize),
}

#[derive(Debug)]
pub(super) struct Branch {
    /// The first condition, and one for each `else if` or `else with`. They are not nested, so that a long chain needs no
    /// recursion.
    pub(super) arms: Vec<(Pipe, Vec<Node>)>,
    pub(super) otherwise: Vec<Node>,
}

#[derive(Clone, Debug)]
pub(super) struct Pipe {
    pub(super) at: usize,
    /// Names of variables with their `$`.
    pub(super) declared: Vec<String>,
    pub(super) assigns: bool,
    pub(super) commands: Vec<Command>,
}

/// A command: the first word and its arguments; never empty.
#[derive(Clone, Debug)]
pub(super) struct Command(pub(super) Vec<Word>);

#[derive(Clone, Debug)]
pub(super) struct Word {
    pub(super) at: usize,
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
    /// `.a.b`; never empty.
    Field(Vec<String>),
    /// `$x.a.b`: the variable, then fields.
    Variable(Vec<String>),
    /// `(…).a.b` and `function.a`.
    Chain(Box<Word>, Vec<String>),
    Pipe(Pipe),
}

/// A numeric constant.
#[derive(Clone, Debug)]
pub(super) struct Number {
    pub(super) text: String,
    /// Its value where an integer is expected.
    pub(super) int: Option<i64>,
    /// Its value elsewhere; `None` if it overflows `int`.
    pub(super) value: Option<Value>,
}

impl Number {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let number = |int, value| Ok(Self { text: text.into(), int, value });
        let whole = |float: f64| Some(float as i64).filter(|int| *int as f64 == float && *int != i64::MAX);
        if text.starts_with('\'') {
            let Some(code) = unquote_char(text).map(i64::from) else {
                let is_character =
                    |end: usize| text.get(..end).and_then(|start| unquote_char(&format!("{start}'")));
                let several = (2..text.len().min(12)).any(|end| is_character(end).is_some());
                return Err(if several {
                    format!("malformed character constant: {text}")
                } else {
                    "invalid syntax".into()
                });
            };
            return number(Some(code), Some(Value::Int(code)));
        }
        if let Some((real, imaginary)) = text.strip_suffix('i').and_then(complex) {
            return number(whole(real).filter(|_| imaginary == 0.0), Some(Value::Complex(real, imaginary)));
        }
        if let Some(int) = parse_int_auto(text) {
            return number(Some(int), Some(Value::Int(int)));
        }
        if parse_uint(&text.replace('_', "")).is_some_and(|uint| i64::try_from(uint).is_err()) {
            return number(None, None);
        }
        match parse_float(text) {
            Ok(float) if text.contains(['.', 'e', 'E', 'p', 'P']) => {
                number(whole(float), Some(Value::Float(float)))
            }
            Ok(_) => Err(format!("integer overflow: {}", quote(text))),
            Err(_) => Err(format!("illegal number syntax: {}", quote(text))),
        }
    }
}

/// The parts of `2` or `1+2`, which were followed by `i`.
fn complex(text: &str) -> Option<(f64, f64)> {
    let is_split = |at: &usize| *at > 0 && !text[..*at].ends_with(['e', 'E', 'p', 'P']);
    match text.match_indices(['+', '-']).map(|(at, _)| at).find(is_split) {
        Some(at) => Some((parse_float(&text[..at]).ok()?, parse_float(&text[at..]).ok()?)),
        None => Some((0.0, parse_float(text).ok()?)),
    }
}

fn fields(f: &mut fmt::Formatter<'_>, names: &[String]) -> fmt::Result {
    names.iter().try_for_each(|name| write!(f, ".{name}"))
}

impl fmt::Display for Word {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            WordKind::Dot => f.write_str("."),
            WordKind::Nil => f.write_str("nil"),
            WordKind::Bool(truth) => write!(f, "{truth}"),
            WordKind::Number(number) => f.write_str(&number.text),
            WordKind::Text { literal, .. } => f.write_str(literal),
            WordKind::Function(name) => f.write_str(name),
            WordKind::Field(names) => fields(f, names),
            WordKind::Variable(names) => f.write_str(&names.join(".")),
            WordKind::Chain(word, names) => {
                match word.kind {
                    WordKind::Pipe(_) => write!(f, "({word})")?,
                    _ => write!(f, "{word}")?,
                }
                fields(f, names)
            }
            WordKind::Pipe(pipe) => write!(f, "{pipe}"),
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, word) in self.0.iter().enumerate() {
            let space = if at > 0 { " " } else { "" };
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
            write!(f, "{} {} ", self.declared.join(", "), if self.assigns { "=" } else { ":=" })?;
        }
        for (at, command) in self.commands.iter().enumerate() {
            write!(f, "{}{command}", if at > 0 { " | " } else { "" })?;
        }
        Ok(())
    }
}

impl Tree {
    /// Whether it would write nothing but white space.
    pub(super) fn is_empty(&self) -> bool {
        self.root.iter().all(|node| matches!(node, Node::Text(text) if text.trim().is_empty()))
    }
}
