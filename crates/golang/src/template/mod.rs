//! Go's `text/template` and `html/template` over [`Value`]s.
//!
//! `lex` → `parse` → `node` (the tree) → `exec` and `eval`, which call `builtins`, `methods` and the caller's [`Functions`].
//! For HTML, `html` first rewrites the trees so that each action is escaped for its context.

mod builtins;
mod constants;
mod eval;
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

pub(crate) use constants::CONSTANT_BRACKET;

/// Levels of nested lists of nodes and pipelines, including those of called templates.
const MAX_DEPTH: usize = 300;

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
    /// `text/template`, but the output of each action goes through the function. A `<` from one of the template's string
    /// constants bypasses it.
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
    /// `*time.Location`.
    Location,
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
            Self::Location => "*time.Location",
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
            Self::Location => matches!(value, Value::Location(_)),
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
    trees: Trees,
}

type Trees = BTreeMap<String, Arc<node::Tree>>;

/// The templates that an execution can call.
#[derive(Clone, Copy)]
struct Library<'a> {
    /// Those defined by the executed text. They take precedence unless they are empty.
    own: &'a Trees,
    shared: &'a Trees,
}

impl<'a> Library<'a> {
    fn get(self, name: &str) -> Option<&'a node::Tree> {
        let own = self.own.get(name);
        own.filter(|tree| !tree.is_empty()).or_else(|| self.shared.get(name)).or(own).map(|tree| &**tree)
    }

    fn run(
        self,
        name: &str,
        data: &Value,
        functions: &dyn Functions,
        mode: Mode,
        budget: &Budget,
        out: &mut String,
    ) -> Result<(), TemplateError> {
        let Some(root) = self.own.get(name) else {
            return Err(TemplateError(format!("template: no template {}", crate::quote(name))));
        };
        let (escaped, cleaned);
        let (library, root, data) = match mode {
            Mode::Text => (self, root, data),
            Mode::Html => {
                escaped = html::escape_templates(self, root, budget)?;
                (Library { own: &escaped, shared: &escaped }, &escaped[name], data)
            }
            Mode::Escaped(_) => {
                cleaned = constants::without_marks(data, budget).map_err(TemplateError)?;
                (self, root, &cleaned)
            }
        };
        exec::Exec { library, functions, budget, mode, out, depth: 0 }
            .template(root, data)
            .map_err(|error| *error)
    }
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
        let mut out = String::new();
        Library { own: &self.trees, shared: &self.trees }
            .run(name, data, functions, mode, budget, &mut out)?;
        Ok(out)
    }

    /// Executes `text`, which may call these templates and define others. Also returns the output up to an error.
    pub fn execute(
        &self,
        name: &str,
        text: &str,
        data: &Value,
        functions: &dyn Functions,
        mode: Mode,
        budget: &Budget,
    ) -> (String, Result<(), TemplateError>) {
        let mut out = String::new();
        let result = parse::parse(name, text, functions).and_then(|own| {
            Library { own: &own, shared: &self.trees }.run(name, data, functions, mode, budget, &mut out)
        });
        (out, result)
    }
}
