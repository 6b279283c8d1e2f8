//! Go's `text/template` and `html/template` over [`Value`]s.
//!
//! `lex` → `parse` → `node` (the tree) → `exec` and `eval`, which call `builtins`, `methods` and
//! the caller's [`Functions`]. For HTML, `html` first rewrites the trees so that each action is
//! escaped for its context.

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
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::value::{Kind, Value};

pub(crate) use constants::CONSTANT_BRACKET;

/// The maximum nesting depth of node lists and pipelines, including those of called templates.
const MAX_DEPTH: usize = 300;

/// A template error in Go's wording: `template: NAME:LINE: …`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TemplateError(pub String);

/// The resource limits of one template execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of execution steps. Evaluating a template node or an argument costs
    /// steps, and so do the strings that functions read and return, in proportion to their length.
    pub steps: u64,
    /// The maximum size in bytes of the output and of each intermediate string.
    pub output: usize,
}

impl Default for Limits {
    /// Allows 5 million steps (about a second) and 1 MiB of output.
    fn default() -> Self {
        Self {
            steps: 5_000_000,
            output: 1 << 20,
        }
    }
}

/// Tracks how many steps a template execution may still take.
#[derive(Debug)]
pub struct Budget {
    remaining_steps: Cell<u64>,
    limits: Limits,
}

impl Budget {
    /// Creates the budget for a template execution, starting with the full number of steps in
    /// `limits`.
    pub fn new(limits: Limits) -> Self {
        Self {
            remaining_steps: Cell::new(limits.steps),
            limits,
        }
    }

    /// Subtracts `steps` from the template execution's budget. Fails if not enough steps remain.
    pub fn charge_template_execution_steps(&self, steps: u64) -> Result<(), String> {
        match self.remaining_steps.get().checked_sub(steps) {
            Some(left) => {
                self.remaining_steps.set(left);
                Ok(())
            }
            None => {
                self.remaining_steps.set(0);
                Err(format!(
                    "the template takes more than {} steps; it may not terminate",
                    self.limits.steps
                ))
            }
        }
    }
}

/// How the output of template actions (`{{ … }}`) is escaped.
#[derive(Clone, Copy, Debug)]
pub enum Mode {
    /// No escaping, as in `text/template`.
    Text,
    /// Contextual escaping, as in `html/template`.
    Html,
    /// Like `text/template`, but the output of each action is passed through the given escaping
    /// function. A `<` from one of the template's string constants is not escaped.
    Escaped(fn(&str) -> String),
}

/// The Go type of a parameter of a template function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Param {
    /// A parameter of the Go type `interface {}`, which accepts any value.
    Any,
    /// A parameter of the Go type `string`.
    Text,
    /// A parameter of the Go type `int`.
    Int,
    /// A parameter of the Go type `time.Time`.
    Time,
    /// A parameter of the Go type `time.Duration`.
    Duration,
    /// A parameter of the Go type `*time.Location`.
    Location,
    /// A parameter that accepts a list, map or struct whose Go type, or underlying type, is the
    /// given one.
    Of(&'static Kind),
}

impl Param {
    fn type_name(self) -> &'static str {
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

    fn accepts_value(self, value: &Value) -> bool {
        match self {
            Self::Any => true,
            Self::Text => matches!(value, Value::Text(_)),
            Self::Int => matches!(value, Value::Int(_)),
            Self::Time => matches!(value, Value::Time(_)),
            Self::Duration => matches!(value, Value::Duration(_)),
            Self::Location => matches!(value, Value::Location(_)),
            Self::Of(kind) => value
                .go_type()
                .is_some_and(|k| k.name == kind.name || k.underlying == kind.name),
        }
    }
}

/// The parameter types of a template function.
#[derive(Clone, Copy, Debug)]
pub struct Signature {
    /// The Go type of each parameter of the template function.
    pub params: &'static [Param],
    /// Whether the last parameter may be repeated any number of times.
    pub variadic: bool,
}

impl Signature {
    /// Creates the signature of a template function that takes exactly the parameters `params`.
    pub const fn with_fixed_params(params: &'static [Param]) -> Self {
        Self {
            params,
            variadic: false,
        }
    }

    /// Creates a signature whose last parameter may occur any number of times, including zero.
    pub const fn with_variadic_params(params: &'static [Param]) -> Self {
        Self {
            params,
            variadic: true,
        }
    }
}

/// The functions that a template may call in addition to Go's built-in ones.
pub trait Functions {
    /// Returns the signature of the function `name`, or `None` if there is no such function.
    fn function_signature(&self, name: &str) -> Option<Signature>;

    /// Calls the function `name` with arguments that match its signature. The function must charge
    /// any work beyond copying its arguments to `budget`.
    fn call_function(
        &self,
        name: &str,
        arguments: &[Value],
        budget: &Budget,
    ) -> Result<Value, String>;
}

/// A set of parsed templates, by name.
#[derive(Clone, Debug, Default)]
pub struct Templates {
    trees: Trees,
}

type Trees = BTreeMap<String, Arc<node::Tree>>;

/// The templates that an execution can call.
#[derive(Clone, Copy)]
struct Library<'a> {
    /// The templates defined in the text being executed. They take precedence over the `shared`
    /// templates unless they are empty.
    local: &'a Trees,
    shared: &'a Trees,
}

impl<'a> Library<'a> {
    fn find_template(self, name: &str) -> Option<&'a node::Tree> {
        let local = self.local.get(name);
        local
            .filter(|tree| !tree.is_empty())
            .or_else(|| self.shared.get(name))
            .or(local)
            .map(|tree| &**tree)
    }

    fn execute_template(
        self,
        name: &str,
        data: &Value,
        functions: &dyn Functions,
        mode: Mode,
        budget: &Budget,
        out: &mut String,
    ) -> Result<(), TemplateError> {
        let Some(root) = self.local.get(name) else {
            return Err(TemplateError(format!(
                "template: no template {}",
                crate::quote_go_string(name)
            )));
        };

        let (escaped, cleaned);
        let (library, root, data) = match mode {
            Mode::Text => (self, root, data),
            Mode::Html => {
                escaped = html::escape_templates(self, root, budget)?;
                (
                    Library {
                        local: &escaped,
                        shared: &escaped,
                    },
                    &escaped[name],
                    data,
                )
            }
            Mode::Escaped(_) => {
                cleaned = constants::sanitize_forged_angle_bracket_marks(data, budget)
                    .map_err(TemplateError)?;
                (self, root, &cleaned)
            }
        };

        exec::Exec {
            library,
            functions,
            budget,
            mode,
            out,
            depth: 0,
        }
        .execute_template_tree(root, data)
        .map_err(|error| *error)
    }
}

/// Checks that `text` parses as a `text/template` template.
pub fn validate_template_syntax(
    name: &str,
    text: &str,
    functions: &dyn Functions,
) -> Result<(), TemplateError> {
    parse::parse_go_template_definitions(name, text, functions).map(|_| ())
}

impl Templates {
    /// Adds the templates that `text` defines, and the text around the definitions as the template
    /// `name`. An existing template is replaced unless the new one is empty.
    pub fn add_templates(
        &mut self,
        name: &str,
        text: &str,
        functions: &dyn Functions,
    ) -> Result<(), TemplateError> {
        for (name, tree) in parse::parse_go_template_definitions(name, text, functions)? {
            if !self.trees.contains_key(&name) || !tree.is_empty() {
                self.trees.insert(name, tree);
            }
        }
        Ok(())
    }

    /// Returns the names of the defined templates.
    pub fn template_names(&self) -> impl Iterator<Item = &str> {
        self.trees.keys().map(String::as_str)
    }

    /// Returns the names of the undefined templates that `text` calls, directly or through others.
    pub fn undefined_template_names(
        &self,
        text: &str,
        functions: &dyn Functions,
    ) -> Result<BTreeSet<String>, TemplateError> {
        let local = parse::parse_go_template_definitions("", text, functions)?;
        let library = Library {
            local: &local,
            shared: &self.trees,
        };
        let (mut seen, mut undefined) = (BTreeSet::new(), BTreeSet::new());
        let mut nodes = Vec::from_iter(local.get("").into_iter().flat_map(|tree| &tree.root));
        while let Some(node) = nodes.pop() {
            match node {
                node::Node::If(branch) | node::Node::With(branch) | node::Node::Range(branch) => {
                    nodes.extend(
                        branch
                            .arms
                            .iter()
                            .flat_map(|arm| &arm.1)
                            .chain(&branch.otherwise),
                    );
                }
                node::Node::Template { name, .. } if seen.insert(name) => {
                    match library.find_template(name) {
                        Some(tree) => nodes.extend(&tree.root),
                        None => drop(undefined.insert(name.clone())),
                    }
                }
                _ => {}
            }
        }
        Ok(undefined)
    }

    /// Executes the template `name` of this set with `data`, and returns its output.
    pub fn execute_by_name(
        &self,
        name: &str,
        data: &Value,
        functions: &dyn Functions,
        mode: Mode,
        budget: &Budget,
    ) -> Result<String, TemplateError> {
        let mut out = String::new();
        Library {
            local: &self.trees,
            shared: &self.trees,
        }
        .execute_template(name, data, functions, mode, budget, &mut out)?;
        Ok(out)
    }

    /// Parses and executes the template `text`, which may call the templates of this set and define
    /// others. Returns the output, which is partial after an error, and the result.
    pub fn parse_and_execute(
        &self,
        name: &str,
        text: &str,
        data: &Value,
        functions: &dyn Functions,
        mode: Mode,
        budget: &Budget,
    ) -> (String, Result<(), TemplateError>) {
        let mut out = String::new();
        let result =
            parse::parse_go_template_definitions(name, text, functions).and_then(|local| {
                Library {
                    local: &local,
                    shared: &self.trees,
                }
                .execute_template(name, data, functions, mode, budget, &mut out)
            });
        (out, result)
    }
}
