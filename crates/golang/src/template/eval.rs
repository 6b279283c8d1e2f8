//! Evaluates pipelines: operands, fields, and calls of functions and methods.

use super::exec::{ErrorNode, Exec, ExecResult, Frame};
use super::node::{Command, Pipe, Word, WordKind};
use super::{Mode, Param, Signature, builtins, constants, methods};
use crate::quote::quote_go_string;
use crate::value::{MAX_NESTING, Value};

/// The arguments of a template function call: the operands in the command, and the result of the
/// previous command in the pipeline.
type Arguments<'a> = (&'a [Word], Option<Value>);

impl<'a> Exec<'a> {
    pub(super) fn eval_pipeline(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        pipe: &'a Pipe,
    ) -> ExecResult<Value> {
        frame.current_node = ErrorNode::Pipe(pipe);
        self.enter_nesting_level(frame)?;

        let mut value = None;
        for command in &pipe.commands {
            value = Some(self.eval_command(frame, dot, command, value)?);
        }

        let value = value.unwrap_or_default();
        for name in &pipe.declared {
            if pipe.is_assignment {
                frame.assign_variable(name, value.clone())?;
            } else {
                frame.variables.push((name, value.clone()));
            }
        }

        self.depth -= 1;
        Ok(value)
    }

    /// Evaluates one command. `piped` is the result of the previous command in the pipeline, which
    /// becomes the last argument.
    fn eval_command(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        command: &'a Command,
        piped: Option<Value>,
    ) -> ExecResult<Value> {
        self.consume_template_step_budget(frame, 1)?;
        let word = &command.0[0];
        let arguments = &command.0[1..];

        match &word.kind {
            WordKind::Function(name) => {
                frame.current_node = ErrorNode::Word(word);
                return self.eval_function(
                    frame,
                    dot,
                    name,
                    ErrorNode::Command(command),
                    arguments,
                    piped,
                );
            }
            WordKind::Field(names) => {
                frame.current_node = ErrorNode::Word(word);
                return self.eval_field_chain(
                    frame,
                    dot,
                    dot.clone(),
                    names,
                    word,
                    (arguments, piped),
                );
            }
            WordKind::Variable(names) if names.len() > 1 => {
                frame.current_node = ErrorNode::Word(word);
                let receiver = self.lookup_variable(frame, &names[0])?;
                return self.eval_field_chain(
                    frame,
                    dot,
                    receiver,
                    &names[1..],
                    word,
                    (arguments, piped),
                );
            }
            WordKind::Chain(inner, names) => {
                frame.current_node = ErrorNode::Word(word);
                let receiver = self.eval_operand(frame, dot, inner)?;
                return self.eval_field_chain(
                    frame,
                    dot,
                    receiver,
                    names,
                    word,
                    (arguments, piped),
                );
            }
            WordKind::Variable(names) => {
                frame.current_node = ErrorNode::Word(word);
                self.lookup_variable(frame, &names[0])?;
            }
            _ => {}
        }

        if !matches!(word.kind, WordKind::Pipe(_)) {
            frame.current_node = ErrorNode::Word(word);
        }
        if !arguments.is_empty() || piped.is_some() {
            return frame
                .error_at_current_node(format!("can't give argument to non-function {word}"));
        }
        if matches!(word.kind, WordKind::Nil) {
            return frame.error_at_current_node("nil is not a command");
        }
        self.eval_operand(frame, dot, word)
    }

    fn lookup_variable(&self, frame: &Frame<'a>, name: &str) -> ExecResult<Value> {
        match frame
            .variables
            .iter()
            .rev()
            .find(|(declared, _)| *declared == name)
        {
            Some((_, value)) => Ok(value.clone()),
            None => frame.error_at_current_node(format!("undefined variable: {name}")),
        }
    }

    /// Evaluates a single operand of a command. A function or method is called without arguments.
    fn eval_operand(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        word: &'a Word,
    ) -> ExecResult<Value> {
        frame.current_node = ErrorNode::Word(word);
        match &word.kind {
            WordKind::Dot => Ok(dot.clone()),
            WordKind::Nil => Ok(Value::Nil),
            WordKind::Bool(flag) => Ok(Value::Bool(*flag)),
            WordKind::Text { value, .. } if matches!(self.mode, Mode::Escaped(_)) => {
                Ok(constants::mark_angle_brackets_in_template_constant(value))
            }
            WordKind::Text { value, .. } => Ok(Value::Text(value.clone())),
            WordKind::Number(number) => match &number.value {
                Some(value) => Ok(value.clone()),
                None => frame.error_at_current_node(format!("{} overflows int", number.text)),
            },
            WordKind::Function(name) => {
                self.eval_function(frame, dot, name, ErrorNode::Word(word), &[], None)
            }
            WordKind::Field(names) => {
                self.eval_field_chain(frame, dot, dot.clone(), names, word, (&[], None))
            }
            WordKind::Variable(names) => {
                let value = self.lookup_variable(frame, &names[0])?;
                if names.len() == 1 {
                    return Ok(value);
                }
                self.eval_field_chain(frame, dot, value, &names[1..], word, (&[], None))
            }
            WordKind::Chain(inner, names) => {
                let receiver = self.eval_operand(frame, dot, inner)?;
                self.eval_field_chain(frame, dot, receiver, names, word, (&[], None))
            }
            WordKind::Pipe(pipe) => self.eval_pipeline(frame, dot, pipe),
        }
    }

    /// Evaluates a chain of fields; only the last may be a method with arguments.
    fn eval_field_chain(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        mut receiver: Value,
        names: &'a [String],
        word: &'a Word,
        (arguments, piped): Arguments<'a>,
    ) -> ExecResult<Value> {
        let mut arguments = (arguments, piped);
        // Whether `receiver`, the value whose field is read next, came from a
        // `map[string]interface {}`. If so, error messages name its type as `interface {}`, as Go's
        // do.
        let mut is_boxed = false;
        for (index, name) in names.iter().enumerate() {
            if is_boxed && matches!(receiver, Value::Nil) {
                return frame.error_at_current_node(format!(
                    "nil pointer evaluating interface {{}}.{name}"
                ));
            }
            let field_arguments = if index + 1 == names.len() {
                std::mem::take(&mut arguments)
            } else {
                (&[][..], None)
            };
            let Some(field) =
                self.eval_field(frame, dot, &receiver, name, word, field_arguments)?
            else {
                let kind = if is_boxed {
                    "interface {}"
                } else {
                    receiver.type_name()
                };
                return frame
                    .error_at_current_node(format!("can't evaluate field {name} in type {kind}"));
            };
            is_boxed = matches!(&receiver, Value::Map(map) if !map.kind.has_string_elements);
            receiver = field;
        }
        Ok(receiver)
    }

    /// Evaluates the field, map key or method `name` of `receiver`. Returns `None` if its type has
    /// no such field or method.
    fn eval_field(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        receiver: &Value,
        name: &'a str,
        word: &'a Word,
        (arguments, piped): Arguments<'a>,
    ) -> ExecResult<Option<Value>> {
        if let Some((params, method)) = methods::find_go_template_method(receiver, name) {
            let mut values = self.eval_arguments(
                frame,
                dot,
                name,
                Signature::with_fixed_params(params),
                arguments,
                piped,
            )?;
            values.insert(0, receiver.clone());
            return self
                .call_template_function_with_limits(
                    frame,
                    name,
                    ErrorNode::Word(word),
                    &values,
                    &|args| method(&args[0], &args[1..]),
                )
                .map(Some);
        }
        if let Some(message) = methods::uncallable_template_method_error(receiver, name) {
            self.eval_arguments(
                frame,
                dot,
                name,
                Signature::with_fixed_params(&[]),
                arguments,
                piped,
            )?;
            return frame.error_at_current_node(message);
        }

        let has_arguments = !arguments.is_empty() || piped.is_some();
        match receiver {
            Value::Nil => Ok(Some(Value::Nil)),
            Value::Map(_) if has_arguments => {
                frame.error_at_current_node(format!("{name} is not a method but has arguments"))
            }
            Value::Map(map) => {
                Ok(Some(map.entries.get(name).cloned().unwrap_or_else(|| {
                    zero_value_for_missing_map_key(map.kind)
                })))
            }
            _ => match receiver.get_struct_field(name) {
                Some(_) if has_arguments => frame.error_at_current_node(format!(
                    "{name} has arguments but cannot be invoked as function"
                )),
                field => Ok(field.cloned()),
            },
        }
    }

    fn eval_function(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        name: &'a str,
        node: ErrorNode<'a>,
        arguments: &'a [Word],
        piped: Option<Value>,
    ) -> ExecResult<Value> {
        let custom_signature = self.functions.function_signature(name);
        let Some(signature) = custom_signature.or_else(|| builtins::builtin_signature(name)) else {
            return frame.error_at_current_node(format!(
                "{} is not a defined function",
                quote_go_string(name)
            ));
        };
        if custom_signature.is_none() && matches!(name, "and" | "or") {
            return self.eval_and_or(frame, dot, name == "or", arguments, piped);
        }

        let values = self.eval_arguments(frame, dot, name, signature, arguments, piped)?;
        self.consume_template_step_budget(
            frame,
            1 + values.iter().map(Value::approximate_size).sum::<u64>() / 16,
        )?;
        let functions = self.functions;
        let budget = self.budget;
        self.call_template_function_with_limits(frame, name, node, &values, &|values| {
            match custom_signature {
                Some(_) => functions.call_function(name, values, budget),
                None if name == "call" => Err(builtins::template_call_of_non_function_error(
                    arguments.first(),
                    &values[0],
                )),
                None => builtins::call_template_builtin_function(name, values),
            }
        })
    }

    /// Evaluates `and` or `or`, stopping at the first argument that decides the result.
    fn eval_and_or(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        is_or: bool,
        arguments: &'a [Word],
        piped: Option<Value>,
    ) -> ExecResult<Value> {
        if arguments.is_empty() && piped.is_none() {
            let name = if is_or { "or" } else { "and" };
            return frame.error_at_current_node(format!(
                "wrong number of args for {name}: want at least 1 got 0"
            ));
        }

        let mut value = Value::Nil;
        for word in arguments {
            value = self.eval_argument(frame, dot, Param::Any, word)?;
            if value.is_truthy() == is_or {
                return Ok(value);
            }
        }
        Ok(piped.unwrap_or(value))
    }

    /// Calls a template function or method, and checks its result against the limits on text
    /// length, nesting depth and steps.
    fn call_template_function_with_limits(
        &self,
        frame: &mut Frame<'a>,
        name: &str,
        node: ErrorNode<'a>,
        arguments: &[Value],
        function: &constants::Function<'_>,
    ) -> ExecResult<Value> {
        let result = match self.mode {
            Mode::Escaped(_) => constants::call_template_function_keeping_bracket_marks(
                function,
                arguments,
                self.budget,
            ),
            Mode::Text | Mode::Html => function(arguments),
        };

        let limit = self.budget.limits.output;
        let result = result.and_then(|value| match &value {
            value if value.as_text().is_some_and(|text| text.len() > limit) => {
                Err(format!("the text is longer than {limit} bytes"))
            }
            value if value.nesting_depth() > MAX_NESTING => {
                Err(format!("lists and maps nest deeper than {MAX_NESTING}"))
            }
            _ => Ok(value),
        });

        match result {
            Ok(value) => {
                self.consume_template_step_budget(frame, value.approximate_size() / 16)?;
                Ok(value)
            }
            Err(message) => {
                frame.current_node = node;
                frame.error_at_current_node(format!("error calling {name}: {message}"))
            }
        }
    }

    fn eval_arguments(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        name: &str,
        signature: Signature,
        words: &'a [Word],
        piped: Option<Value>,
    ) -> ExecResult<Vec<Value>> {
        let Signature { params, variadic } = signature;
        let count = words.len() + usize::from(piped.is_some());
        if variadic && count + 1 < params.len() {
            let min_count = params.len() - 1;
            let got = words.len();
            return frame.error_at_current_node(format!(
                "wrong number of args for {name}: want at least {min_count} got {got}"
            ));
        }
        if !variadic && count != params.len() {
            return frame.error_at_current_node(format!(
                "wrong number of args for {name}: want {} got {count}",
                params.len()
            ));
        }

        let param = |index: usize| {
            params
                .get(index)
                .or(params.last())
                .copied()
                .unwrap_or(Param::Any)
        };
        let mut values = Vec::with_capacity(count);
        for (index, word) in words.iter().enumerate() {
            values.push(self.eval_argument(frame, dot, param(index), word)?);
        }
        if let Some(last) = piped {
            values.push(check_argument_type(frame, last, param(count - 1))?);
        }
        Ok(values)
    }

    fn eval_argument(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        param: Param,
        word: &'a Word,
    ) -> ExecResult<Value> {
        frame.current_node = ErrorNode::Word(word);
        match (&word.kind, param) {
            (_, Param::Any) => self.eval_operand(frame, dot, word),
            (WordKind::Nil, Param::Of(_) | Param::Location) => Ok(Value::Nil),
            (WordKind::Nil, _) => {
                frame.error_at_current_node(format!("cannot assign nil to {}", param.type_name()))
            }
            (WordKind::Bool(_) | WordKind::Number(_) | WordKind::Text { .. }, _) => {
                match (&word.kind, param) {
                    (WordKind::Text { .. }, Param::Text) => self.eval_operand(frame, dot, word),
                    (WordKind::Number(number), Param::Int) if number.int.is_some() => {
                        Ok(Value::Int(number.int.unwrap_or_default()))
                    }
                    (WordKind::Number(number), Param::Duration) if number.int.is_some() => {
                        Ok(Value::Duration(number.int.unwrap_or_default()))
                    }
                    (_, Param::Text) => {
                        frame.error_at_current_node(format!("expected string; found {word}"))
                    }
                    (_, Param::Int | Param::Duration) => {
                        frame.error_at_current_node(format!("expected integer; found {word}"))
                    }
                    _ => frame.error_at_current_node(format!(
                        "can't handle {word} for arg of type {}",
                        param.type_name()
                    )),
                }
            }
            _ => {
                let value = self.eval_operand(frame, dot, word)?;
                check_argument_type(frame, value, param)
            }
        }
    }
}

/// Returns `value` if it has the type of the parameter, or else Go's error.
fn check_argument_type(frame: &Frame<'_>, value: Value, param: Param) -> ExecResult<Value> {
    if param.accepts_value(&value) {
        return Ok(value);
    }
    match (&value, param) {
        (Value::Nil, Param::Of(_) | Param::Location) => Ok(value),
        (Value::Nil, _) => {
            frame.error_at_current_node(format!("invalid value; expected {}", param.type_name()))
        }
        _ => frame.error_at_current_node(format!(
            "wrong type for value; expected {}; got {}",
            param.type_name(),
            value.type_name()
        )),
    }
}

/// Returns the value of a missing map key, as with Go's option `missingkey=zero`.
pub(super) fn zero_value_for_missing_map_key(kind: &crate::Kind) -> Value {
    if kind.has_string_elements {
        Value::new_text("")
    } else {
        Value::Nil
    }
}
