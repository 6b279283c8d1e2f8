//! Tokens to trees. Messages name the template and the line, as Go's do.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::lex::{Kind, Token, lex};
use super::node::{Branch, Command, Node, Number, Pipe, Source, Tree, Word, WordKind};
use super::{Functions, TemplateError, builtins};
use crate::quote::{quote, unquote};

/// Levels of nested blocks and parentheses.
const MAX_DEPTH: usize = 100;

/// All templates that `text` defines, the text around them by the name `name`.
pub(super) fn parse(
    name: &str,
    text: &str,
    functions: &dyn Functions,
) -> Result<BTreeMap<String, Arc<Tree>>, TemplateError> {
    let source = Arc::new(Source { name: name.into(), text: text.into() });
    let mut parser = Parser {
        tokens: lex(text),
        next: 0,
        seen: 0,
        source: Arc::clone(&source),
        functions,
        variables: vec!["$".into()],
        trees: BTreeMap::new(),
        ranges: 0,
        depth: 0,
        action_line: 0,
    };
    let root = parser.top()?;
    parser.add(Tree { name: name.into(), source, root })?;
    Ok(parser.trees)
}

type Parsed<T> = Result<T, TemplateError>;

/// What ends a list of nodes.
enum End {
    End,
    /// `{{else}}`, and whether `if` or `with` follows it.
    Else(Option<&'static str>),
}

impl End {
    fn shown(&self) -> &'static str {
        match self {
            Self::End => "{{end}}",
            Self::Else(_) => "{{else}}",
        }
    }
}

enum Item {
    Node(Node),
    End(End),
}

struct Parser<'a> {
    tokens: Vec<Token>,
    next: usize,
    /// The furthest token that was looked at: errors name its line.
    seen: usize,
    source: Arc<Source>,
    functions: &'a dyn Functions,
    variables: Vec<String>,
    trees: BTreeMap<String, Arc<Tree>>,
    ranges: usize,
    depth: usize,
    action_line: usize,
}

impl Parser<'_> {
    fn peek(&mut self) -> &Token {
        let at = self.next.min(self.tokens.len() - 1);
        self.seen = self.seen.max(at);
        &self.tokens[at]
    }

    fn take(&mut self) -> Token {
        let token = self.peek().clone();
        self.next += 1;
        token
    }

    fn skip_space(&mut self) -> &Token {
        while self.peek().kind == Kind::Space {
            self.next += 1;
        }
        self.peek()
    }

    fn take_word(&mut self) -> Token {
        self.skip_space();
        self.take()
    }

    fn error<T>(&self, message: impl std::fmt::Display) -> Parsed<T> {
        let line = self.tokens[self.seen].line;
        Err(TemplateError(format!("template: {}:{line}: {message}", self.source.name)))
    }

    fn unexpected<T>(&self, token: &Token, context: &str) -> Parsed<T> {
        if token.kind != Kind::Error {
            return self.error(format!("unexpected {} in {context}", token.shown()));
        }
        let mut extra = String::new();
        if self.action_line != 0 && self.action_line != token.line {
            let skipped = if token.text.ends_with(" action") { "" } else { " in action" };
            extra = format!("{skipped} started at {}:{}", self.source.name, self.action_line);
        }
        self.error(format!("{}{extra}", token.text))
    }

    fn expect(&mut self, kind: Kind, context: &str) -> Parsed<Token> {
        let token = self.take_word();
        if token.kind == kind { Ok(token) } else { self.unexpected(&token, context) }
    }

    /// Enters a nested construct.
    fn enter(&mut self) -> Parsed<()> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return self.error(format!("blocks and parentheses nest deeper than {MAX_DEPTH}"));
        }
        Ok(())
    }

    fn add(&mut self, tree: Tree) -> Parsed<()> {
        match self.trees.get(&tree.name) {
            Some(known) if !known.is_empty() => {
                if tree.is_empty() {
                    return Ok(());
                }
                self.error(format!("template: multiple definition of template {}", quote(&tree.name)))
            }
            _ => {
                self.trees.insert(tree.name.clone(), Arc::new(tree));
                Ok(())
            }
        }
    }

    fn top(&mut self) -> Parsed<Vec<Node>> {
        let mut nodes = Vec::new();
        while self.peek().kind != Kind::Eof {
            let start = self.next;
            if self.take().kind == Kind::LeftDelim {
                let word = self.take_word();
                if word.kind == Kind::Keyword && word.text == "define" {
                    self.definition()?;
                    continue;
                }
            }
            self.next = start;
            match self.item()? {
                Item::Node(node) => nodes.push(node),
                Item::End(end) => return self.error(format!("unexpected {}", end.shown())),
            }
        }
        Ok(nodes)
    }

    fn definition(&mut self) -> Parsed<()> {
        const CONTEXT: &str = "define clause";
        let name = self.template_name(CONTEXT)?;
        self.expect(Kind::RightDelim, CONTEXT)?;
        self.body(name, CONTEXT)
    }

    /// The nodes of another template, up to its `{{end}}`.
    fn body(&mut self, name: String, context: &str) -> Parsed<()> {
        let variables = std::mem::replace(&mut self.variables, vec!["$".into()]);
        let ranges = std::mem::take(&mut self.ranges);
        let (root, end) = self.list()?;
        if !matches!(end, End::End) {
            return self.error(format!("unexpected {} in {context}", end.shown()));
        }
        (self.variables, self.ranges) = (variables, ranges);
        self.add(Tree { name, source: Arc::clone(&self.source), root })
    }

    fn template_name(&mut self, context: &str) -> Parsed<String> {
        let token = self.expect(Kind::Quoted, context)?;
        match unquote(&token.text) {
            Some(name) => Ok(name),
            None => self.error("invalid syntax"),
        }
    }

    fn list(&mut self) -> Parsed<(Vec<Node>, End)> {
        self.enter()?;
        let mut nodes = Vec::new();
        while self.skip_space().kind != Kind::Eof {
            match self.item()? {
                Item::Node(node) => nodes.push(node),
                Item::End(end) => {
                    self.depth -= 1;
                    return Ok((nodes, end));
                }
            }
        }
        self.error("unexpected EOF")
    }

    fn item(&mut self) -> Parsed<Item> {
        let token = self.take_word();
        match token.kind {
            Kind::Text => Ok(Item::Node(Node::Text(token.text))),
            Kind::LeftDelim => {
                self.action_line = token.line;
                let item = self.action()?;
                self.action_line = 0;
                Ok(item)
            }
            _ => self.unexpected(&token, "input"),
        }
    }

    fn action(&mut self) -> Parsed<Item> {
        let token = self.skip_space().clone();
        if token.kind != Kind::Keyword {
            return Ok(Item::Node(Node::Action(self.pipeline("command", Kind::RightDelim)?)));
        }
        self.next += 1;
        let node = match token.text.as_str() {
            "if" => Node::If(self.branch("if")?),
            "with" => Node::With(self.branch("with")?),
            "range" => Node::Range(self.branch("range")?),
            "end" => {
                self.expect(Kind::RightDelim, "end")?;
                return Ok(Item::End(End::End));
            }
            "else" => {
                let next = self.skip_space();
                let follows =
                    ["if", "with"].into_iter().find(|w| next.kind == Kind::Keyword && next.text == *w);
                if follows.is_none() {
                    self.expect(Kind::RightDelim, "else")?;
                }
                return Ok(Item::End(End::Else(follows)));
            }
            word @ ("break" | "continue") => {
                let (at, token) = (token.at, self.take_word());
                if token.kind != Kind::RightDelim {
                    return self.unexpected(&token, &format!("{{{{{word}}}}}"));
                }
                if self.ranges == 0 {
                    return self.error(format!("{{{{{word}}}}} outside {{{{range}}}}"));
                }
                if word == "break" { Node::Break(at) } else { Node::Continue(at) }
            }
            "template" => {
                let at = self.skip_space().at;
                let name = self.template_name("template clause")?;
                let pipe = match self.skip_space().kind {
                    Kind::RightDelim => {
                        self.next += 1;
                        None
                    }
                    _ => Some(self.pipeline("template clause", Kind::RightDelim)?),
                };
                Node::Template { at, name, pipe }
            }
            "block" => {
                let at = self.skip_space().at;
                let name = self.template_name("block clause")?;
                let pipe = self.pipeline("block clause", Kind::RightDelim)?;
                self.body(name.clone(), "block clause")?;
                Node::Template { at, name, pipe: Some(pipe) }
            }
            _ => return self.unexpected(&token, "command"),
        };
        Ok(Item::Node(node))
    }

    fn branch(&mut self, word: &'static str) -> Parsed<Branch> {
        let known = self.variables.len();
        let is_range = usize::from(word == "range");
        let mut arms = Vec::new();
        let otherwise = loop {
            let pipe = self.pipeline(word, Kind::RightDelim)?;
            self.ranges += is_range;
            let (list, end) = self.list()?;
            self.ranges -= is_range;
            arms.push((pipe, list));
            match end {
                End::End => break Vec::new(),
                End::Else(Some(follows)) => {
                    let token = self.take_word();
                    if follows != word {
                        return self.unexpected(&token, "input");
                    }
                }
                End::Else(None) => match self.list()? {
                    (list, End::End) => break list,
                    (_, end) => return self.error(format!("expected end; found {}", end.shown())),
                },
            }
        };
        self.variables.truncate(known);
        Ok(Branch { arms, otherwise })
    }

    fn pipeline(&mut self, context: &str, end: Kind) -> Parsed<Pipe> {
        let at = self.skip_space().at;
        let mut pipe = Pipe { at, declared: Vec::new(), assigns: false, commands: Vec::new() };
        while self.skip_space().kind == Kind::Variable {
            let start = self.next;
            let name = self.take().text;
            let token = self.skip_space().clone();
            match token.kind {
                Kind::Assign | Kind::Declare => {
                    self.next += 1;
                    pipe.assigns = token.kind == Kind::Assign;
                    self.variables.push(name.clone());
                    pipe.declared.push(name);
                    break;
                }
                Kind::Char if token.text == "," => {
                    self.next += 1;
                    self.variables.push(name.clone());
                    pipe.declared.push(name);
                    if context != "range" || pipe.declared.len() > 1 {
                        return self.error(format!("too many declarations in {context}"));
                    }
                    if !matches!(self.skip_space().kind, Kind::Variable | Kind::RightDelim | Kind::RightParen)
                    {
                        return self.error("range can only initialize variables");
                    }
                }
                _ => {
                    self.next = start;
                    break;
                }
            }
        }
        loop {
            let token = self.skip_space().clone();
            match token.kind {
                kind if kind == end => {
                    self.next += 1;
                    break;
                }
                Kind::Bool
                | Kind::CharConstant
                | Kind::Dot
                | Kind::Field
                | Kind::Identifier
                | Kind::Number
                | Kind::Nil
                | Kind::Quoted
                | Kind::Variable
                | Kind::LeftParen => {
                    let command = self.command()?;
                    pipe.commands.push(command);
                }
                _ => {
                    self.next += 1;
                    return self.unexpected(&token, context);
                }
            }
        }
        if pipe.commands.is_empty() {
            return self.error(format!("missing value for {context}"));
        }
        for (stage, command) in pipe.commands.iter().enumerate().skip(1) {
            use WordKind::{Bool, Dot, Nil, Number, Text};
            if matches!(command.0[0].kind, Bool(_) | Dot | Nil | Number(_) | Text { .. }) {
                return self.error(format!("non executable command in pipeline stage {}", stage + 1));
            }
        }
        Ok(pipe)
    }

    fn command(&mut self) -> Parsed<Command> {
        let mut words = Vec::new();
        loop {
            self.skip_space();
            if let Some(word) = self.operand()? {
                words.push(word);
            }
            let token = self.peek().clone();
            match token.kind {
                Kind::Space => self.next += 1,
                Kind::RightDelim | Kind::RightParen => break,
                Kind::Pipe => {
                    self.next += 1;
                    break;
                }
                _ => {
                    self.next += 1;
                    return self.unexpected(&token, "operand");
                }
            }
        }
        if words.is_empty() {
            return self.error("empty command");
        }
        Ok(Command(words))
    }

    fn operand(&mut self) -> Parsed<Option<Word>> {
        let Some(word) = self.term()? else { return Ok(None) };
        if self.peek().kind != Kind::Field {
            return Ok(Some(word));
        }
        let at = self.peek().at;
        let mut names = Vec::new();
        while self.peek().kind == Kind::Field {
            names.push(self.take().text[1..].to_owned());
        }
        let shown = quote(&word.to_string());
        let kind = match word.kind {
            WordKind::Field(mut fields) => {
                fields.append(&mut names);
                WordKind::Field(fields)
            }
            WordKind::Variable(mut fields) => {
                fields.append(&mut names);
                WordKind::Variable(fields)
            }
            WordKind::Function(_) | WordKind::Pipe(_) | WordKind::Chain(..) => {
                WordKind::Chain(Box::new(word), names)
            }
            _ => return self.error(format!("unexpected . after term {shown}")),
        };
        Ok(Some(Word { at, kind }))
    }

    fn term(&mut self) -> Parsed<Option<Word>> {
        let token = self.skip_space().clone();
        let kind = match token.kind {
            Kind::Identifier => {
                let name = token.text;
                if self.functions.signature(&name).is_none() && builtins::signature(&name).is_none() {
                    return self.error(format!("function {} not defined", quote(&name)));
                }
                WordKind::Function(name)
            }
            Kind::Dot => WordKind::Dot,
            Kind::Nil => WordKind::Nil,
            Kind::Variable => {
                if !self.variables.contains(&token.text) {
                    return self.error(format!("undefined variable {}", quote(&token.text)));
                }
                WordKind::Variable(vec![token.text])
            }
            Kind::Field => WordKind::Field(vec![token.text[1..].to_owned()]),
            Kind::Bool => WordKind::Bool(token.text == "true"),
            Kind::Number | Kind::CharConstant => match Number::parse(&token.text) {
                Ok(number) => WordKind::Number(number),
                Err(message) => return self.error(message),
            },
            Kind::Quoted => match unquote(&token.text) {
                Some(value) => WordKind::Text { literal: token.text, value: value.into() },
                None => return self.error("invalid syntax"),
            },
            Kind::LeftParen => {
                self.next += 1;
                self.enter()?;
                let pipe = self.pipeline("parenthesized pipeline", Kind::RightParen)?;
                self.depth -= 1;
                return Ok(Some(Word { at: pipe.at, kind: WordKind::Pipe(pipe) }));
            }
            _ => return Ok(None),
        };
        self.next += 1;
        Ok(Some(Word { at: token.at, kind }))
    }
}
