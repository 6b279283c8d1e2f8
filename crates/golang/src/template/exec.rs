//! Executes the nodes of a template. Errors name the position and the node, as Go's do.

use super::html::Escaper;
use super::node::{Branch, Command, Node, Pipe, Tree, Word};
use super::{Budget, Functions, Library, MAX_DEPTH, Mode, TemplateError, constants};
use crate::print::show;
use crate::quote::quote;
use crate::value::Value;

/// The node that an error is reported at.
#[derive(Clone, Copy)]
pub(super) enum At<'a> {
    Nowhere,
    Action(&'a Pipe),
    Template { at: usize, name: &'a str, pipe: Option<&'a Pipe> },
    Pipe(&'a Pipe),
    Command(&'a Command),
    Word(&'a Word),
}

/// A template that is being executed.
pub(super) struct Frame<'a> {
    tree: &'a Tree,
    pub(super) variables: Vec<(&'a str, Value)>,
    pub(super) at: At<'a>,
}

#[derive(Clone, Copy, PartialEq)]
enum Flow {
    Next,
    Break,
    Continue,
}

pub(super) struct Exec<'a> {
    pub(super) library: Library<'a>,
    pub(super) functions: &'a dyn Functions,
    pub(super) budget: &'a Budget,
    pub(super) mode: Mode,
    pub(super) out: &'a mut String,
    pub(super) depth: usize,
}

/// The error is boxed to keep stack frames small.
pub(super) type Done<T> = Result<T, Box<TemplateError>>;

impl Frame<'_> {
    pub(super) fn error<T>(&self, message: impl std::fmt::Display) -> Done<T> {
        let (at, node) = match self.at {
            At::Nowhere => {
                return Err(Box::new(TemplateError(format!("template: {}: {message}", self.tree.name))));
            }
            At::Action(pipe) => (pipe.at, format!("{{{{{pipe}}}}}")),
            At::Template { at, name, pipe } => {
                let pipe = pipe.map(|pipe| format!(" {pipe}")).unwrap_or_default();
                (at, format!("{{{{template {}{pipe}}}}}", quote(name)))
            }
            At::Pipe(pipe) => (pipe.at, pipe.to_string()),
            At::Command(command) => (command.0[0].at, command.to_string()),
            At::Word(word) => (word.at, word.to_string()),
        };
        let (position, name) = (self.tree.source.position(at), quote(&self.tree.name));
        Err(Box::new(TemplateError(format!("template: {position}: executing {name} at <{node}>: {message}"))))
    }

    pub(super) fn set(&mut self, name: &str, value: Value) -> Done<()> {
        let Some(variable) = self.variables.iter_mut().rev().find(|(known, _)| *known == name) else {
            return self.error(format!("undefined variable: {name}"));
        };
        variable.1 = value;
        Ok(())
    }
}

impl<'a> Exec<'a> {
    pub(super) fn template(&mut self, tree: &'a Tree, data: &Value) -> Done<()> {
        let mut frame = Frame { tree, variables: vec![("$", data.clone())], at: At::Nowhere };
        self.list(&mut frame, data, &tree.root).map(drop)
    }

    pub(super) fn step(&self, frame: &Frame<'a>, steps: u64) -> Done<()> {
        self.budget.charge(steps).or_else(|message| frame.error(message))
    }

    pub(super) fn enter(&mut self, frame: &Frame<'a>) -> Done<()> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return frame.error(format!("exceeded maximum template depth ({MAX_DEPTH})"));
        }
        self.step(frame, 1)
    }

    fn list(&mut self, frame: &mut Frame<'a>, dot: &Value, nodes: &'a [Node]) -> Done<Flow> {
        self.enter(frame)?;
        let mut flow = Flow::Next;
        for node in nodes {
            flow = self.node(frame, dot, node)?;
            if flow != Flow::Next {
                break;
            }
        }
        self.depth -= 1;
        Ok(flow)
    }

    fn node(&mut self, frame: &mut Frame<'a>, dot: &Value, node: &'a Node) -> Done<Flow> {
        self.step(frame, 1)?;
        match node {
            Node::Text(text) => self.write(frame, text)?,
            Node::Action(pipe) => self.action(frame, dot, pipe, &[])?,
            Node::Escaped(pipe, escapers) => self.action(frame, dot, pipe, escapers)?,
            Node::Break(_) => return Ok(Flow::Break),
            Node::Continue(_) => return Ok(Flow::Continue),
            Node::If(branch) | Node::With(branch) | Node::Range(branch) => {
                let known = frame.variables.len();
                let flow = match node {
                    Node::Range(_) => self.range(frame, dot, branch),
                    _ => self.condition(frame, dot, branch, matches!(node, Node::With(_))),
                };
                frame.variables.truncate(known);
                return flow;
            }
            Node::Template { at, name, pipe } => {
                frame.at = At::Template { at: *at, name, pipe: pipe.as_ref() };
                let Some(tree) = self.library.get(name) else {
                    return frame.error(format!("template {} not defined", quote(name)));
                };
                self.enter(frame)?;
                let data = pipe.as_ref().map_or(Ok(Value::Nil), |pipe| self.pipe(frame, dot, pipe))?;
                self.template(tree, &data)?;
                self.depth -= 1;
            }
        }
        Ok(Flow::Next)
    }

    fn write(&mut self, frame: &Frame<'a>, text: &str) -> Done<()> {
        let limit = self.budget.limits.output;
        if self.out.len() + text.len() > limit {
            return frame.error(format!("the output is longer than {limit} bytes"));
        }
        self.out.push_str(text);
        Ok(())
    }

    fn action(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        pipe: &'a Pipe,
        escapers: &[Escaper],
    ) -> Done<()> {
        let mut value = self.pipe(frame, dot, pipe)?;
        if !pipe.declared.is_empty() {
            return Ok(());
        }
        frame.at = At::Action(pipe);
        // An escaper may drop a long value, which still takes time to read.
        self.step(frame, value.weight() / 16)?;
        for escaper in escapers {
            value = escaper.apply(&value).into();
        }
        let shown;
        let text = match (&value, value.as_text()) {
            (Value::Nil, _) => return self.write(frame, "<no value>"),
            (_, Some(text)) => text,
            (_, None) => {
                shown = show(&value);
                self.step(frame, shown.len() as u64 / 16)?;
                &shown
            }
        };
        match self.mode {
            Mode::Escaped(escape) => self.write(frame, &constants::escape_around(text, escape)),
            Mode::Text | Mode::Html => self.write(frame, text),
        }
    }

    /// `if` and `with`.
    fn condition(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        branch: &'a Branch,
        sets_dot: bool,
    ) -> Done<Flow> {
        for (pipe, list) in &branch.arms {
            let value = self.pipe(frame, dot, pipe)?;
            if value.is_true() {
                return self.list(frame, if sets_dot { &value } else { dot }, list);
            }
        }
        self.list(frame, dot, &branch.otherwise)
    }

    fn range(&mut self, frame: &mut Frame<'a>, dot: &Value, branch: &'a Branch) -> Done<Flow> {
        let (pipe, list) = &branch.arms[0];
        let value = self.pipe(frame, dot, pipe)?;
        let scope = frame.variables.len();
        let mut is_empty = true;
        for (key, element) in elements(&value, pipe.declared.len()).or_else(|message| frame.error(message))? {
            is_empty = false;
            // A single variable gets the element.
            for (back, (name, value)) in pipe.declared.iter().rev().zip([element.clone(), key]).enumerate() {
                match pipe.assigns {
                    true => frame.set(name, value)?,
                    false => frame.variables[scope - 1 - back].1 = value,
                }
            }
            self.step(frame, 1)?;
            let flow = self.list(frame, &element, list)?;
            frame.variables.truncate(scope);
            if flow == Flow::Break {
                break;
            }
        }
        // In Go, a `break` in the `else` of a range ends only that range.
        if is_empty && self.list(frame, dot, &branch.otherwise)? == Flow::Continue {
            return Ok(Flow::Continue);
        }
        Ok(Flow::Next)
    }
}

/// The keys and elements that `range` visits.
fn elements(
    value: &Value,
    variables: usize,
) -> Result<Box<dyn Iterator<Item = (Value, Value)> + '_>, String> {
    Ok(match (value, value.as_integer()) {
        (Value::Nil, _) => Box::new(std::iter::empty()),
        (Value::List(list), _) => Box::new((0..).map(Value::Int).zip(list.items.iter().cloned())),
        (Value::Map(map), _) => {
            Box::new(map.entries.iter().map(|(key, item)| (Value::text(key), item.clone())))
        }
        (_, None) => return Err(format!("range can't iterate over {}", show(value))),
        _ if variables > 1 => {
            return Err(format!("can't use {} to iterate over more than one variable", show(value)));
        }
        (_, Some(count)) => Box::new((0..count).map(move |number| match value {
            Value::Named(kind, _) => (Value::Nil, Value::Named(kind, number)),
            Value::Duration(_) => (Value::Nil, Value::Duration(number)),
            _ => (Value::Nil, Value::Int(number)),
        })),
    })
}
