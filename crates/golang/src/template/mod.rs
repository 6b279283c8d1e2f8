//! Go's `text/template` and `html/template` over [`Value`]s.
//!
//! `lex` → `parse` → `node` (the tree) → `exec`, which calls `builtins` and the caller's [`Functions`]; in
//! HTML `html` escapes each value by its context in the output.

mod builtins;
mod exec;
mod html;
mod lex;
mod methods;
mod node;
mod parse;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::value::{Kind, Value};

pub use html::query_unescape;

/// What is wrong with a template, in Go's words: `template: NAME:LINE: …`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TemplateError(pub String);

/// How far an execution may go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Nodes, words, and shares of the texts that functions read and make.
    pub steps: u64,
    /// Bytes of output, and of each text in between.
    pub output: usize,
}

impl Default for Limits {
    /// 5 million steps (about a second), 1 MiB.
    fn default() -> Self {
        Self { steps: 5_000_000, output: 1 << 20 }
    }
}

/// What is left of an execution's steps.
#[derive(Debug)]
pub struct Budget {
    left: Cell<u64>,
    limits: Limits,
}

impl Budget {
    /// All of it.
    pub fn new(limits: Limits) -> Self {
        Self { left: Cell::new(limits.steps), limits }
    }

    /// Takes `steps`, or fails when there are not so many left.
    pub fn charge(&self, steps: u64) -> Result<(), String> {
        match self.left.get().checked_sub(steps) {
            Some(left) => {
                self.left.set(left);
                Ok(())
            }
            None => {
                self.left.set(0);
                Err(format!("the template takes more than {} steps; it may not terminate", self.limits.steps))
            }
        }
    }
}

/// Whether values are escaped.
#[derive(Clone, Copy, Debug)]
pub enum Mode {
    /// `text/template`.
    Text,
    /// `html/template`.
    Html,
    /// `text/template`, but each value goes through the function.
    Escaped(fn(&str) -> String),
}

/// The type of a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Param {
    /// `interface {}`.
    Any,
    /// `string`.
    Text,
    /// `int`.
    Int,
    /// `time.Time`.
    Time,
    /// `time.Duration`.
    Duration,
    /// A list, map or struct of this type or made of it.
    Of(&'static Kind),
}

impl Param {
    fn name(self) -> &'static str {
        match self {
            Self::Any => "interface {}",
            Self::Text => "string",
            Self::Int => "int",
            Self::Time => "time.Time",
            Self::Duration => "time.Duration",
            Self::Of(kind) => kind.name,
        }
    }

    fn takes(self, value: &Value) -> bool {
        match self {
            Self::Any => true,
            Self::Text => matches!(value, Value::Text(_)),
            Self::Int => matches!(value, Value::Int(_)),
            Self::Time => matches!(value, Value::Time(_)),
            Self::Duration => matches!(value, Value::Duration(_)),
            Self::Of(kind) => value.kind().is_some_and(|k| k.name == kind.name || k.underlying == kind.name),
        }
    }
}

/// What a function takes.
#[derive(Clone, Copy, Debug)]
pub struct Signature {
    /// Its parameters.
    pub params: &'static [Param],
    /// The last of them may come any number of times.
    pub variadic: bool,
}

impl Signature {
    /// A function with just these parameters.
    pub const fn of(params: &'static [Param]) -> Self {
        Self { params, variadic: false }
    }

    /// A function whose last parameter may come any number of times, or not at all.
    pub const fn many(params: &'static [Param]) -> Self {
        Self { params, variadic: true }
    }
}

/// The functions that a template may call beside Go's own.
pub trait Functions {
    /// What the function takes; `None` when there is none of this name.
    fn signature(&self, name: &str) -> Option<Signature>;

    /// Calls it; arguments are of the right number and types. What it does beyond copying its arguments is charged to
    /// `budget`.
    fn call(&self, name: &str, arguments: &[Value], budget: &Budget) -> Result<Value, String>;
}

/// Templates by name.
#[derive(Clone, Debug, Default)]
pub struct Templates {
    trees: BTreeMap<String, Arc<node::Tree>>,
}

/// Whether `text` is a template, as `text/template` sees it.
pub fn check(name: &str, text: &str, functions: &dyn Functions) -> Result<(), TemplateError> {
    parse::parse(name, text, functions).map(|_| ())
}

impl Templates {
    /// Adds what `text` defines; `name` is that of the text around the definitions. What is there already is replaced, unless
    /// by nothing.
    pub fn add(&mut self, name: &str, text: &str, functions: &dyn Functions) -> Result<(), TemplateError> {
        for (name, tree) in parse::parse(name, text, functions)? {
            if !self.trees.contains_key(&name) || !tree.is_empty() {
                self.trees.insert(name, tree);
            }
        }
        Ok(())
    }

    /// The names that are defined.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.trees.keys().map(String::as_str)
    }

    /// Executes the template `name`.
    pub fn run(
        &self,
        name: &str,
        data: &Value,
        functions: &dyn Functions,
        mode: Mode,
        budget: &Budget,
    ) -> Result<String, TemplateError> {
        exec::run(&[&self.trees], name, data, functions, mode, budget)
    }

    /// Executes `text`, which may use these templates and define others.
    pub fn execute(
        &self,
        name: &str,
        text: &str,
        data: &Value,
        functions: &dyn Functions,
        mode: Mode,
        budget: &Budget,
    ) -> Result<String, TemplateError> {
        let own = parse::parse(name, text, functions)?;
        exec::run(&[&own, &self.trees], name, data, functions, mode, budget)
    }
}
