//! Evaluates pipelines: operands, fields, and calls of functions and methods.

use super::exec::{At, Done, Exec, Frame};
use super::node::{Command, Pipe, Word, WordKind};
use super::{Mode, Param, Signature, builtins, constants, methods};
use crate::quote::quote;
use crate::value::{MAX_NESTING, Value};

/// The arguments of a call: those in the command, and the result of the previous command.
type Arguments<'a> = (&'a [Word], Option<Value>);

impl<'a> Exec<'a> {
    pub(super) fn pipe(&mut self, frame: &mut Frame<'a>, dot: &Value, pipe: &'a Pipe) -> Done<Value> {
        frame.at = At::Pipe(pipe);
        self.enter(frame)?;
        let mut value = None;
        for command in &pipe.commands {
            value = Some(self.command(frame, dot, command, value)?);
        }
        let value = value.unwrap_or_default();
        for name in &pipe.declared {
            if pipe.assigns {
                frame.set(name, value.clone())?;
            } else {
                frame.variables.push((name, value.clone()));
            }
        }
        self.depth -= 1;
        Ok(value)
    }

    /// `last` is the result of the previous command in the pipeline, which becomes the last argument.
    fn command(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        command: &'a Command,
        last: Option<Value>,
    ) -> Done<Value> {
        self.step(frame, 1)?;
        let (word, arguments) = (&command.0[0], &command.0[1..]);
        match &word.kind {
            WordKind::Function(name) => {
                frame.at = At::Word(word);
                return self.function(frame, dot, name, At::Command(command), arguments, last);
            }
            WordKind::Field(names) => {
                frame.at = At::Word(word);
                return self.fields(frame, dot, dot.clone(), names, word, (arguments, last));
            }
            WordKind::Variable(names) if names.len() > 1 => {
                frame.at = At::Word(word);
                let receiver = self.variable(frame, &names[0])?;
                return self.fields(frame, dot, receiver, &names[1..], word, (arguments, last));
            }
            WordKind::Chain(inner, names) => {
                frame.at = At::Word(word);
                let receiver = self.word(frame, dot, inner)?;
                return self.fields(frame, dot, receiver, names, word, (arguments, last));
            }
            WordKind::Variable(names) => {
                frame.at = At::Word(word);
                self.variable(frame, &names[0])?;
            }
            _ => {}
        }
        if !matches!(word.kind, WordKind::Pipe(_)) {
            frame.at = At::Word(word);
        }
        if !arguments.is_empty() || last.is_some() {
            return frame.error(format!("can't give argument to non-function {word}"));
        }
        if matches!(word.kind, WordKind::Nil) {
            return frame.error("nil is not a command");
        }
        self.word(frame, dot, word)
    }

    fn variable(&self, frame: &Frame<'a>, name: &str) -> Done<Value> {
        match frame.variables.iter().rev().find(|(known, _)| *known == name) {
            Some((_, value)) => Ok(value.clone()),
            None => frame.error(format!("undefined variable: {name}")),
        }
    }

    /// The value of a word by itself.
    fn word(&mut self, frame: &mut Frame<'a>, dot: &Value, word: &'a Word) -> Done<Value> {
        frame.at = At::Word(word);
        match &word.kind {
            WordKind::Dot => Ok(dot.clone()),
            WordKind::Nil => Ok(Value::Nil),
            WordKind::Bool(truth) => Ok(Value::Bool(*truth)),
            WordKind::Text { value, .. } if matches!(self.mode, Mode::Escaped(_)) => {
                Ok(constants::mark(value))
            }
            WordKind::Text { value, .. } => Ok(Value::Text(value.clone())),
            WordKind::Number(number) => match &number.value {
                Some(value) => Ok(value.clone()),
                None => frame.error(format!("{} overflows int", number.text)),
            },
            WordKind::Function(name) => self.function(frame, dot, name, At::Word(word), &[], None),
            WordKind::Field(names) => self.fields(frame, dot, dot.clone(), names, word, (&[], None)),
            WordKind::Variable(names) => {
                let value = self.variable(frame, &names[0])?;
                if names.len() == 1 {
                    return Ok(value);
                }
                self.fields(frame, dot, value, &names[1..], word, (&[], None))
            }
            WordKind::Chain(inner, names) => {
                let receiver = self.word(frame, dot, inner)?;
                self.fields(frame, dot, receiver, names, word, (&[], None))
            }
            WordKind::Pipe(pipe) => self.pipe(frame, dot, pipe),
        }
    }

    /// Evaluates a chain of fields; only the last may be a method with arguments.
    fn fields(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        mut receiver: Value,
        names: &'a [String],
        word: &'a Word,
        (arguments, last): Arguments<'a>,
    ) -> Done<Value> {
        let mut arguments = (arguments, last);
        // Whether the receiver is an element of a `map[string]interface {}`, which error messages show.
        let mut is_boxed = false;
        for (at, name) in names.iter().enumerate() {
            if is_boxed && matches!(receiver, Value::Nil) {
                return frame.error(format!("nil pointer evaluating interface {{}}.{name}"));
            }
            let given = if at + 1 == names.len() { std::mem::take(&mut arguments) } else { (&[][..], None) };
            let Some(field) = self.field(frame, dot, &receiver, name, word, given)? else {
                let kind = if is_boxed { "interface {}" } else { receiver.type_name() };
                return frame.error(format!("can't evaluate field {name} in type {kind}"));
            };
            is_boxed = matches!(&receiver, Value::Map(map) if !map.kind.has_texts);
            receiver = field;
        }
        Ok(receiver)
    }

    /// The value of a field, key or method; `None` if the type has none of this name.
    fn field(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        receiver: &Value,
        name: &'a str,
        word: &'a Word,
        (arguments, last): Arguments<'a>,
    ) -> Done<Option<Value>> {
        if let Some((params, method)) = methods::find(receiver, name) {
            let mut values = self.arguments(frame, dot, name, Signature::of(params), arguments, last)?;
            values.insert(0, receiver.clone());
            return self
                .call(frame, name, At::Word(word), &values, &|all| method(&all[0], &all[1..]))
                .map(Some);
        }
        if let Some(message) = methods::not_callable(receiver, name) {
            self.arguments(frame, dot, name, Signature::of(&[]), arguments, last)?;
            return frame.error(message);
        }
        let has_arguments = !arguments.is_empty() || last.is_some();
        match receiver {
            Value::Nil => Ok(Some(Value::Nil)),
            Value::Map(_) if has_arguments => {
                frame.error(format!("{name} is not a method but has arguments"))
            }
            Value::Map(map) => Ok(Some(map.entries.get(name).cloned().unwrap_or_else(|| missing(map.kind)))),
            _ => match receiver.field(name) {
                Some(_) if has_arguments => {
                    frame.error(format!("{name} has arguments but cannot be invoked as function"))
                }
                field => Ok(field.cloned()),
            },
        }
    }

    fn function(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        name: &'a str,
        node: At<'a>,
        arguments: &'a [Word],
        last: Option<Value>,
    ) -> Done<Value> {
        let own = self.functions.signature(name);
        let Some(signature) = own.or_else(|| builtins::signature(name)) else {
            return frame.error(format!("{} is not a defined function", quote(name)));
        };
        if own.is_none() && matches!(name, "and" | "or") {
            return self.and_or(frame, dot, name == "or", arguments, last);
        }
        let values = self.arguments(frame, dot, name, signature, arguments, last)?;
        self.step(frame, 1 + values.iter().map(Value::weight).sum::<u64>() / 16)?;
        let (functions, budget) = (self.functions, self.budget);
        self.call(frame, name, node, &values, &|values| match own {
            Some(_) => functions.call(name, values, budget),
            None if name == "call" => Err(builtins::call_error(arguments.first(), &values[0])),
            None => builtins::call(name, values),
        })
    }

    /// `and` and `or` look at no more arguments than they need.
    fn and_or(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        is_or: bool,
        arguments: &'a [Word],
        last: Option<Value>,
    ) -> Done<Value> {
        if arguments.is_empty() && last.is_none() {
            let name = if is_or { "or" } else { "and" };
            return frame.error(format!("wrong number of args for {name}: want at least 1 got 0"));
        }
        let mut value = Value::Nil;
        for word in arguments {
            value = self.argument(frame, dot, Param::Any, word)?;
            if value.is_true() == is_or {
                return Ok(value);
            }
        }
        Ok(last.unwrap_or(value))
    }

    /// Calls a function or method, and checks its result against the limits.
    fn call(
        &self,
        frame: &mut Frame<'a>,
        name: &str,
        node: At<'a>,
        arguments: &[Value],
        function: &constants::Function<'_>,
    ) -> Done<Value> {
        let result = match self.mode {
            Mode::Escaped(_) => constants::call(function, arguments, self.budget),
            Mode::Text | Mode::Html => function(arguments),
        };
        let limit = self.budget.limits.output;
        let result = result.and_then(|value| match &value {
            value if value.as_text().is_some_and(|text| text.len() > limit) => {
                Err(format!("the text is longer than {limit} bytes"))
            }
            value if value.nesting() > MAX_NESTING => {
                Err(format!("lists and maps nest deeper than {MAX_NESTING}"))
            }
            _ => Ok(value),
        });
        match result {
            Ok(value) => {
                self.step(frame, value.weight() / 16)?;
                Ok(value)
            }
            Err(message) => {
                frame.at = node;
                frame.error(format!("error calling {name}: {message}"))
            }
        }
    }

    fn arguments(
        &mut self,
        frame: &mut Frame<'a>,
        dot: &Value,
        name: &str,
        signature: Signature,
        words: &'a [Word],
        last: Option<Value>,
    ) -> Done<Vec<Value>> {
        let Signature { params, variadic } = signature;
        let count = words.len() + usize::from(last.is_some());
        if variadic && count + 1 < params.len() {
            let (least, got) = (params.len() - 1, words.len());
            return frame.error(format!("wrong number of args for {name}: want at least {least} got {got}"));
        }
        if !variadic && count != params.len() {
            return frame
                .error(format!("wrong number of args for {name}: want {} got {count}", params.len()));
        }
        let param = |at: usize| params.get(at).or(params.last()).copied().unwrap_or(Param::Any);
        let mut values = Vec::with_capacity(count);
        for (at, word) in words.iter().enumerate() {
            values.push(self.argument(frame, dot, param(at), word)?);
        }
        if let Some(last) = last {
            values.push(checked(frame, last, param(count - 1))?);
        }
        Ok(values)
    }

    fn argument(&mut self, frame: &mut Frame<'a>, dot: &Value, param: Param, word: &'a Word) -> Done<Value> {
        frame.at = At::Word(word);
        match (&word.kind, param) {
            (_, Param::Any) => self.word(frame, dot, word),
            (WordKind::Nil, Param::Of(_) | Param::Location) => Ok(Value::Nil),
            (WordKind::Nil, _) => frame.error(format!("cannot assign nil to {}", param.name())),
            (WordKind::Bool(_) | WordKind::Number(_) | WordKind::Text { .. }, _) => match (&word.kind, param)
            {
                (WordKind::Text { .. }, Param::Text) => self.word(frame, dot, word),
                (WordKind::Number(number), Param::Int) if number.int.is_some() => {
                    Ok(Value::Int(number.int.unwrap_or_default()))
                }
                (WordKind::Number(number), Param::Duration) if number.int.is_some() => {
                    Ok(Value::Duration(number.int.unwrap_or_default()))
                }
                (_, Param::Text) => frame.error(format!("expected string; found {word}")),
                (_, Param::Int | Param::Duration) => frame.error(format!("expected integer; found {word}")),
                _ => frame.error(format!("can't handle {word} for arg of type {}", param.name())),
            },
            _ => {
                let value = self.word(frame, dot, word)?;
                checked(frame, value, param)
            }
        }
    }
}

/// `value`, if the parameter takes it.
fn checked(frame: &Frame<'_>, value: Value, param: Param) -> Done<Value> {
    if param.takes(&value) {
        return Ok(value);
    }
    match (&value, param) {
        (Value::Nil, Param::Of(_) | Param::Location) => Ok(value),
        (Value::Nil, _) => frame.error(format!("invalid value; expected {}", param.name())),
        _ => {
            frame.error(format!("wrong type for value; expected {}; got {}", param.name(), value.type_name()))
        }
    }
}

/// The value of a missing key, with the option `missingkey=zero`.
pub(super) fn missing(kind: &crate::Kind) -> Value {
    if kind.has_texts { Value::text("") } else { Value::Nil }
}
