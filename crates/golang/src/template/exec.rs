//! Executes the nodes of a template. Errors name the position and the node, as Go's do.

use super::html::Escaper;
use super::node::{Branch, Command, Node, Pipe, Tree, Word};
use super::{Budget, Functions, Library, MAX_DEPTH, Mode, TemplateError, constants};
use crate::print::format_value;
use crate::quote::quote_go_string;
use crate::value::Value;

/// The syntax tree node that an execution error is reported at.
#[derive(Clone, Copy)]
pub(super) enum ErrorNode<'a> {
    Unknown,
    Action(&'a Pipe),
    Template {
        offset: usize,
        name: &'a str,
        pipe: Option<&'a Pipe>,
    },
    Pipe(&'a Pipe),
    Command(&'a Command),
    Word(&'a Word),
}

/// The execution state of one template call: its syntax tree, variables and current node.
pub(super) struct Frame<'a> {
    tree: &'a Tree,
    pub(super) variables: Vec<(&'a str, Value)>,
    pub(super) current_node: ErrorNode<'a>,
}

#[derive(Clone, Copy, PartialEq)]
enum ControlFlow {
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

/// The result of executing part of a template. The error is boxed to keep stack frames small.
pub(super) type ExecResult<T> = Result<T, Box<TemplateError>>;

impl Frame<'_> {
    pub(super) fn error_at_current_node<T>(
        &self,
        message: impl std::fmt::Display,
    ) -> ExecResult<T> {
        let (offset, node) = match self.current_node {
            ErrorNode::Unknown => {
                return Err(Box::new(TemplateError(format!(
                    "template: {}: {message}",
                    self.tree.name
                ))));
            }
            ErrorNode::Action(pipe) => (pipe.offset, format!("{{{{{pipe}}}}}")),
            ErrorNode::Template { offset, name, pipe } => {
                let pipe = pipe.map(|pipe| format!(" {pipe}")).unwrap_or_default();
                (
                    offset,
                    format!("{{{{template {}{pipe}}}}}", quote_go_string(name)),
                )
            }
            ErrorNode::Pipe(pipe) => (pipe.offset, pipe.to_string()),
            ErrorNode::Command(command) => (command.0[0].offset, command.to_string()),
            ErrorNode::Word(word) => (word.offset, word.to_string()),
        };
        let position = self.tree.source.format_position(offset);
        let name = quote_go_string(&self.tree.name);
        Err(Box::new(TemplateError(format!(
            "template: {position}: executing {name} at <{node}>: {message}"
        ))))
    }

    pub(super) fn assign_variable(&mut self, name: &str, value: Value) -> ExecResult<()> {
        let Some(variable) = self
            .variables
            .iter_mut()
            .rev()
            .find(|(declared, _)| *declared == name)
        else {
            return self.error_at_current_node(format!("undefined variable: {name}"));
        };
        variable.1 = value;
        Ok(())
    }
}

impl<'a> Exec<'a> {
    pub(super) fn execute_template_tree(&mut self, tree: &'a Tree, data: &Value) -> ExecResult<()> {
        let mut frame = Frame {
            tree,
            variables: vec![("$", data.clone())],
            current_node: ErrorNode::Unknown,
        };
        self.execute_template_nodes(&mut frame, data, &tree.root)
            .map(drop)
    }

    pub(super) fn consume_template_step_budget(
        &self,
        frame: &Frame<'a>,
        steps: u64,
    ) -> ExecResult<()> {
        self.budget
            .charge_template_execution_steps(steps)
            .or_else(|message| frame.error_at_current_node(message))
    }

    pub(super) fn enter_nesting_level(&mut self, frame: &Frame<'a>) -> ExecResult<()> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return frame
                .error_at_current_node(format!("exceeded maximum template depth ({MAX_DEPTH})"));
        }
        self.consume_template_step_budget(frame, 1)
    }

    fn execute_template_nodes(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        nodes: &'a [Node],
    ) -> ExecResult<ControlFlow> {
        self.enter_nesting_level(frame)?;

        let mut flow = ControlFlow::Next;
        for node in nodes {
            flow = self.execute_template_node(frame, dot, node)?;
            if flow != ControlFlow::Next {
                break;
            }
        }

        self.depth -= 1;
        Ok(flow)
    }

    fn execute_template_node(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        node: &'a Node,
    ) -> ExecResult<ControlFlow> {
        self.consume_template_step_budget(frame, 1)?;
        match node {
            Node::Text(text) => self.write_output(frame, text)?,
            Node::Action(pipe) => self.execute_template_action(frame, dot, pipe, &[])?,
            Node::Escaped(pipe, escapers) => {
                self.execute_template_action(frame, dot, pipe, escapers)?
            }
            Node::Break(_) => return Ok(ControlFlow::Break),
            Node::Continue(_) => return Ok(ControlFlow::Continue),
            Node::If(branch) | Node::With(branch) | Node::Range(branch) => {
                let scope = frame.variables.len();
                let flow = match node {
                    Node::Range(_) => self.execute_range_action(frame, dot, branch),
                    _ => self.execute_if_or_with_action(
                        frame,
                        dot,
                        branch,
                        matches!(node, Node::With(_)),
                    ),
                };
                frame.variables.truncate(scope);
                return flow;
            }
            Node::Template { offset, name, pipe } => {
                frame.current_node = ErrorNode::Template {
                    offset: *offset,
                    name,
                    pipe: pipe.as_ref(),
                };
                let Some(tree) = self.library.find_template(name) else {
                    return frame.error_at_current_node(format!(
                        "template {} not defined",
                        quote_go_string(name)
                    ));
                };
                self.enter_nesting_level(frame)?;
                let data = pipe
                    .as_ref()
                    .map_or(Ok(Value::Nil), |pipe| self.eval_pipeline(frame, dot, pipe))?;
                self.execute_template_tree(tree, &data)?;
                self.depth -= 1;
            }
        }
        Ok(ControlFlow::Next)
    }

    fn write_output(&mut self, frame: &Frame<'a>, text: &str) -> ExecResult<()> {
        let limit = self.budget.limits.output;
        if self.out.len() + text.len() > limit {
            return frame.error_at_current_node(format!("the output is longer than {limit} bytes"));
        }
        self.out.push_str(text);
        Ok(())
    }

    fn execute_template_action(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        pipe: &'a Pipe,
        escapers: &[Escaper],
    ) -> ExecResult<()> {
        let mut value = self.eval_pipeline(frame, dot, pipe)?;
        if !pipe.declared.is_empty() {
            return Ok(());
        }

        frame.current_node = ErrorNode::Action(pipe);
        // Charge the template's step budget for the size of the value now: an escaper may drop a
        // long value from the output, but still takes time to read it.
        self.consume_template_step_budget(frame, value.approximate_size() / 16)?;
        for escaper in escapers {
            value = escaper.escape_value(&value).into();
        }

        let formatted;
        let text = match (&value, value.as_text()) {
            (Value::Nil, _) => return self.write_output(frame, "<no value>"),
            (_, Some(text)) => text,
            (_, None) => {
                formatted = format_value(&value);
                self.consume_template_step_budget(frame, formatted.len() as u64 / 16)?;
                &formatted
            }
        };

        match self.mode {
            Mode::Escaped(escape) => self.write_output(
                frame,
                &constants::escape_except_template_constant_brackets(text, escape),
            ),
            Mode::Text | Mode::Html => self.write_output(frame, text),
        }
    }

    /// Executes an `{{if}}` or a `{{with}}` action.
    fn execute_if_or_with_action(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        branch: &'a Branch,
        sets_dot: bool,
    ) -> ExecResult<ControlFlow> {
        for (pipe, list) in &branch.arms {
            let value = self.eval_pipeline(frame, dot, pipe)?;
            if value.is_truthy() {
                return self.execute_template_nodes(
                    frame,
                    if sets_dot { &value } else { dot },
                    list,
                );
            }
        }
        self.execute_template_nodes(frame, dot, &branch.otherwise)
    }

    fn execute_range_action(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        branch: &'a Branch,
    ) -> ExecResult<ControlFlow> {
        let (pipe, list) = &branch.arms[0];
        let value = self.eval_pipeline(frame, dot, pipe)?;
        let scope = frame.variables.len();

        let mut is_empty = true;
        for (key, element) in iterate_template_range_elements(&value, pipe.declared.len())
            .or_else(|message| frame.error_at_current_node(message))?
        {
            is_empty = false;
            // The last variable of the `range` gets the element; the variable before it, if any,
            // gets the key.
            for (from_end, (name, value)) in pipe
                .declared
                .iter()
                .rev()
                .zip([element.clone(), key])
                .enumerate()
            {
                match pipe.is_assignment {
                    true => frame.assign_variable(name, value)?,
                    false => frame.variables[scope - 1 - from_end].1 = value,
                }
            }

            self.consume_template_step_budget(frame, 1)?;
            let flow = self.execute_template_nodes(frame, &element, list)?;
            frame.variables.truncate(scope);
            if flow == ControlFlow::Break {
                break;
            }
        }

        // In Go, a `break` in the `else` of a range ends only that range.
        if is_empty
            && self.execute_template_nodes(frame, dot, &branch.otherwise)? == ControlFlow::Continue
        {
            return Ok(ControlFlow::Continue);
        }
        Ok(ControlFlow::Next)
    }
}

/// Returns the keys and elements that `range` visits.
fn iterate_template_range_elements(
    value: &Value,
    variable_count: usize,
) -> Result<Box<dyn Iterator<Item = (Value, Value)> + '_>, String> {
    Ok(match (value, value.as_integer()) {
        (Value::Nil, _) => Box::new(std::iter::empty()),
        (Value::List(list), _) => Box::new((0..).map(Value::Int).zip(list.items.iter().cloned())),
        (Value::Map(map), _) => Box::new(
            map.entries
                .iter()
                .map(|(key, item)| (Value::new_text(key), item.clone())),
        ),
        (_, None) => return Err(format!("range can't iterate over {}", format_value(value))),
        _ if variable_count > 1 => {
            return Err(format!(
                "can't use {} to iterate over more than one variable",
                format_value(value)
            ));
        }
        (_, Some(count)) => Box::new((0..count).map(move |number| match value {
            Value::Named(kind, _) => (Value::Nil, Value::Named(kind, number)),
            Value::Duration(_) => (Value::Nil, Value::Duration(number)),
            _ => (Value::Nil, Value::Int(number)),
        })),
    })
}
