//! Parses tokens into syntax trees. Errors name the template and the line, as Go's do.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::lex::{Kind, Token, tokenize_template};
use super::node::{Branch, Command, Node, Number, Pipe, Source, Tree, Word, WordKind};
use super::{Functions, TemplateError, builtins};
use crate::quote::{quote_go_string, unquote_go_string_literal};

/// The maximum nesting depth of blocks and parentheses.
const MAX_DEPTH: usize = 100;

/// Parses all templates that `text` defines. The text around the definitions becomes the template
/// `name`.
pub(super) fn parse_go_template_definitions(
    name: &str,
    text: &str,
    functions: &dyn Functions,
) -> Result<BTreeMap<String, Arc<Tree>>, TemplateError> {
    let source = Arc::new(Source {
        name: name.into(),
        text: text.into(),
    });
    let mut parser = Parser {
        tokens: tokenize_template(text),
        next: 0,
        furthest_peeked: 0,
        source: Arc::clone(&source),
        functions,
        variables: vec!["$".into()],
        trees: BTreeMap::new(),
        range_depth: 0,
        depth: 0,
        action_line: 0,
    };

    let root = parser.parse_top_level_template_nodes()?;
    parser.register_template(Tree {
        name: name.into(),
        source,
        root,
    })?;
    Ok(parser.trees)
}

type ParseResult<T> = Result<T, TemplateError>;

/// The `{{end}}` or `{{else}}` action that closes the body of a block.
enum ListEnd {
    End,
    /// An `{{else}}` action. Holds the second keyword of `{{else if}}` or `{{else with}}`.
    Else(Option<&'static str>),
}

impl ListEnd {
    fn format_for_error(&self) -> &'static str {
        match self {
            Self::End => "{{end}}",
            Self::Else(_) => "{{else}}",
        }
    }
}

enum Item {
    Node(Node),
    End(ListEnd),
}

struct Parser<'a> {
    tokens: Vec<Token>,
    next: usize,
    /// The index of the furthest token peeked so far. Errors report its line.
    furthest_peeked: usize,
    source: Arc<Source>,
    functions: &'a dyn Functions,
    variables: Vec<String>,
    trees: BTreeMap<String, Arc<Tree>>,
    range_depth: usize,
    depth: usize,
    action_line: usize,
}

impl Parser<'_> {
    fn peek_token(&mut self) -> &Token {
        let index = self.next.min(self.tokens.len() - 1);
        self.furthest_peeked = self.furthest_peeked.max(index);
        &self.tokens[index]
    }

    fn next_token(&mut self) -> Token {
        let token = self.peek_token().clone();
        self.next += 1;
        token
    }

    fn skip_space(&mut self) -> &Token {
        while self.peek_token().kind == Kind::Space {
            self.next += 1;
        }
        self.peek_token()
    }

    fn next_non_space_token(&mut self) -> Token {
        self.skip_space();
        self.next_token()
    }

    fn syntax_error<T>(&self, message: impl std::fmt::Display) -> ParseResult<T> {
        let line = self.tokens[self.furthest_peeked].line;
        Err(TemplateError(format!(
            "template: {}:{line}: {message}",
            self.source.name
        )))
    }

    fn unexpected_token_error<T>(&self, token: &Token, context: &str) -> ParseResult<T> {
        if token.kind != Kind::Error {
            return self.syntax_error(format!(
                "unexpected {} in {context}",
                token.format_for_error()
            ));
        }
        let mut extra = String::new();
        if self.action_line != 0 && self.action_line != token.line {
            let skipped = if token.text.ends_with(" action") {
                ""
            } else {
                " in action"
            };
            extra = format!(
                "{skipped} started at {}:{}",
                self.source.name, self.action_line
            );
        }
        self.syntax_error(format!("{}{extra}", token.text))
    }

    fn expect_token(&mut self, kind: Kind, context: &str) -> ParseResult<Token> {
        let token = self.next_non_space_token();
        if token.kind == kind {
            Ok(token)
        } else {
            self.unexpected_token_error(&token, context)
        }
    }

    /// Increments the nesting depth of blocks and parentheses. Fails if it exceeds [`MAX_DEPTH`].
    fn enter_nesting_level(&mut self) -> ParseResult<()> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return self.syntax_error(format!(
                "blocks and parentheses nest deeper than {MAX_DEPTH}"
            ));
        }
        Ok(())
    }

    fn register_template(&mut self, tree: Tree) -> ParseResult<()> {
        match self.trees.get(&tree.name) {
            Some(existing) if !existing.is_empty() => {
                if tree.is_empty() {
                    return Ok(());
                }
                self.syntax_error(format!(
                    "template: multiple definition of template {}",
                    quote_go_string(&tree.name)
                ))
            }
            _ => {
                self.trees.insert(tree.name.clone(), Arc::new(tree));
                Ok(())
            }
        }
    }

    fn parse_top_level_template_nodes(&mut self) -> ParseResult<Vec<Node>> {
        let mut nodes = Vec::new();
        while self.peek_token().kind != Kind::Eof {
            let start = self.next;
            if self.next_token().kind == Kind::LeftDelim {
                let word = self.next_non_space_token();
                if word.kind == Kind::Keyword && word.text == "define" {
                    self.parse_define_action()?;
                    continue;
                }
            }

            self.next = start;
            match self.parse_text_or_action()? {
                Item::Node(node) => nodes.push(node),
                Item::End(end) => {
                    return self.syntax_error(format!("unexpected {}", end.format_for_error()));
                }
            }
        }
        Ok(nodes)
    }

    fn parse_define_action(&mut self) -> ParseResult<()> {
        const CONTEXT: &str = "define clause";
        let name = self.parse_template_name(CONTEXT)?;
        self.expect_token(Kind::RightDelim, CONTEXT)?;
        self.parse_template_body(name, CONTEXT)
    }

    /// Parses the body of a `define` or `block` up to its `{{end}}`, and adds it as the template
    /// `name`.
    fn parse_template_body(&mut self, name: String, context: &str) -> ParseResult<()> {
        let variables = std::mem::replace(&mut self.variables, vec!["$".into()]);
        let range_depth = std::mem::take(&mut self.range_depth);
        let (root, end) = self.parse_node_list()?;
        if !matches!(end, ListEnd::End) {
            return self.syntax_error(format!(
                "unexpected {} in {context}",
                end.format_for_error()
            ));
        }
        (self.variables, self.range_depth) = (variables, range_depth);
        self.register_template(Tree {
            name,
            source: Arc::clone(&self.source),
            root,
        })
    }

    fn parse_template_name(&mut self, context: &str) -> ParseResult<String> {
        let token = self.expect_token(Kind::Quoted, context)?;
        match unquote_go_string_literal(&token.text) {
            Some(name) => Ok(name),
            None => self.syntax_error("invalid syntax"),
        }
    }

    fn parse_node_list(&mut self) -> ParseResult<(Vec<Node>, ListEnd)> {
        self.enter_nesting_level()?;
        let mut nodes = Vec::new();
        while self.skip_space().kind != Kind::Eof {
            match self.parse_text_or_action()? {
                Item::Node(node) => nodes.push(node),
                Item::End(end) => {
                    self.depth -= 1;
                    return Ok((nodes, end));
                }
            }
        }
        self.syntax_error("unexpected EOF")
    }

    fn parse_text_or_action(&mut self) -> ParseResult<Item> {
        let token = self.next_non_space_token();
        match token.kind {
            Kind::Text => Ok(Item::Node(Node::Text(token.text))),
            Kind::LeftDelim => {
                self.action_line = token.line;
                let item = self.parse_action()?;
                self.action_line = 0;
                Ok(item)
            }
            _ => self.unexpected_token_error(&token, "input"),
        }
    }

    fn parse_action(&mut self) -> ParseResult<Item> {
        let token = self.skip_space().clone();
        if token.kind != Kind::Keyword {
            return Ok(Item::Node(Node::Action(
                self.parse_pipeline("command", Kind::RightDelim)?,
            )));
        }

        self.next += 1;
        let node = match token.text.as_str() {
            "if" => Node::If(self.parse_if_with_or_range_block("if")?),
            "with" => Node::With(self.parse_if_with_or_range_block("with")?),
            "range" => Node::Range(self.parse_if_with_or_range_block("range")?),
            "end" => {
                self.expect_token(Kind::RightDelim, "end")?;
                return Ok(Item::End(ListEnd::End));
            }
            "else" => {
                let next = self.skip_space();
                let chained_keyword = ["if", "with"]
                    .into_iter()
                    .find(|w| next.kind == Kind::Keyword && next.text == *w);
                if chained_keyword.is_none() {
                    self.expect_token(Kind::RightDelim, "else")?;
                }
                return Ok(Item::End(ListEnd::Else(chained_keyword)));
            }
            word @ ("break" | "continue") => {
                let offset = token.offset;
                let token = self.next_non_space_token();
                if token.kind != Kind::RightDelim {
                    return self.unexpected_token_error(&token, &format!("{{{{{word}}}}}"));
                }
                if self.range_depth == 0 {
                    return self.syntax_error(format!("{{{{{word}}}}} outside {{{{range}}}}"));
                }
                if word == "break" {
                    Node::Break(offset)
                } else {
                    Node::Continue(offset)
                }
            }
            "template" => {
                let offset = self.skip_space().offset;
                let name = self.parse_template_name("template clause")?;
                let pipe = match self.skip_space().kind {
                    Kind::RightDelim => {
                        self.next += 1;
                        None
                    }
                    _ => Some(self.parse_pipeline("template clause", Kind::RightDelim)?),
                };
                Node::Template { offset, name, pipe }
            }
            "block" => {
                let offset = self.skip_space().offset;
                let name = self.parse_template_name("block clause")?;
                let pipe = self.parse_pipeline("block clause", Kind::RightDelim)?;
                self.parse_template_body(name.clone(), "block clause")?;
                Node::Template {
                    offset,
                    name,
                    pipe: Some(pipe),
                }
            }
            _ => return self.unexpected_token_error(&token, "command"),
        };
        Ok(Item::Node(node))
    }

    fn parse_if_with_or_range_block(&mut self, keyword: &'static str) -> ParseResult<Branch> {
        let scope = self.variables.len();
        let is_range = usize::from(keyword == "range");
        let mut arms = Vec::new();

        let otherwise = loop {
            let pipe = self.parse_pipeline(keyword, Kind::RightDelim)?;
            self.range_depth += is_range;
            let (list, end) = self.parse_node_list()?;
            self.range_depth -= is_range;
            arms.push((pipe, list));
            match end {
                ListEnd::End => break Vec::new(),
                ListEnd::Else(Some(chained_keyword)) => {
                    let token = self.next_non_space_token();
                    if chained_keyword != keyword {
                        return self.unexpected_token_error(&token, "input");
                    }
                }
                ListEnd::Else(None) => match self.parse_node_list()? {
                    (list, ListEnd::End) => break list,
                    (_, end) => {
                        return self.syntax_error(format!(
                            "expected end; found {}",
                            end.format_for_error()
                        ));
                    }
                },
            }
        };

        self.variables.truncate(scope);
        Ok(Branch { arms, otherwise })
    }

    fn parse_pipeline(&mut self, context: &str, end: Kind) -> ParseResult<Pipe> {
        let offset = self.skip_space().offset;
        let mut pipe = Pipe {
            offset,
            declared: Vec::new(),
            is_assignment: false,
            commands: Vec::new(),
        };

        while self.skip_space().kind == Kind::Variable {
            let start = self.next;
            let name = self.next_token().text;
            let token = self.skip_space().clone();
            match token.kind {
                Kind::Assign | Kind::Declare => {
                    self.next += 1;
                    pipe.is_assignment = token.kind == Kind::Assign;
                    self.variables.push(name.clone());
                    pipe.declared.push(name);
                    break;
                }
                Kind::Char if token.text == "," => {
                    self.next += 1;
                    self.variables.push(name.clone());
                    pipe.declared.push(name);
                    if context != "range" || pipe.declared.len() > 1 {
                        return self.syntax_error(format!("too many declarations in {context}"));
                    }
                    if !matches!(
                        self.skip_space().kind,
                        Kind::Variable | Kind::RightDelim | Kind::RightParen
                    ) {
                        return self.syntax_error("range can only initialize variables");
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
                    let command = self.parse_pipeline_command()?;
                    pipe.commands.push(command);
                }
                _ => {
                    self.next += 1;
                    return self.unexpected_token_error(&token, context);
                }
            }
        }

        if pipe.commands.is_empty() {
            return self.syntax_error(format!("missing value for {context}"));
        }
        for (stage, command) in pipe.commands.iter().enumerate().skip(1) {
            use WordKind::{Bool, Dot, Nil, Number, Text};
            if matches!(
                command.0[0].kind,
                Bool(_) | Dot | Nil | Number(_) | Text { .. }
            ) {
                return self.syntax_error(format!(
                    "non executable command in pipeline stage {}",
                    stage + 1
                ));
            }
        }
        Ok(pipe)
    }

    fn parse_pipeline_command(&mut self) -> ParseResult<Command> {
        let mut words = Vec::new();
        loop {
            self.skip_space();
            if let Some(word) = self.parse_operand()? {
                words.push(word);
            }
            let token = self.peek_token().clone();
            match token.kind {
                Kind::Space => self.next += 1,
                Kind::RightDelim | Kind::RightParen => break,
                Kind::Pipe => {
                    self.next += 1;
                    break;
                }
                _ => {
                    self.next += 1;
                    return self.unexpected_token_error(&token, "operand");
                }
            }
        }

        if words.is_empty() {
            return self.syntax_error("empty command");
        }
        Ok(Command(words))
    }

    fn parse_operand(&mut self) -> ParseResult<Option<Word>> {
        let Some(word) = self.parse_operand_term()? else {
            return Ok(None);
        };
        if self.peek_token().kind != Kind::Field {
            return Ok(Some(word));
        }

        let offset = self.peek_token().offset;
        let mut names = Vec::new();
        while self.peek_token().kind == Kind::Field {
            names.push(self.next_token().text[1..].to_owned());
        }

        let term_text = quote_go_string(&word.to_string());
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
            _ => return self.syntax_error(format!("unexpected . after term {term_text}")),
        };
        Ok(Some(Word { offset, kind }))
    }

    fn parse_operand_term(&mut self) -> ParseResult<Option<Word>> {
        let token = self.skip_space().clone();
        let kind = match token.kind {
            Kind::Identifier => {
                let name = token.text;
                if self.functions.function_signature(&name).is_none()
                    && builtins::builtin_signature(&name).is_none()
                {
                    return self
                        .syntax_error(format!("function {} not defined", quote_go_string(&name)));
                }
                WordKind::Function(name)
            }
            Kind::Dot => WordKind::Dot,
            Kind::Nil => WordKind::Nil,
            Kind::Variable => {
                if !self.variables.contains(&token.text) {
                    return self.syntax_error(format!(
                        "undefined variable {}",
                        quote_go_string(&token.text)
                    ));
                }
                WordKind::Variable(vec![token.text])
            }
            Kind::Field => WordKind::Field(vec![token.text[1..].to_owned()]),
            Kind::Bool => WordKind::Bool(token.text == "true"),
            Kind::Number | Kind::CharConstant => match Number::parse(&token.text) {
                Ok(number) => WordKind::Number(number),
                Err(message) => return self.syntax_error(message),
            },
            Kind::Quoted => match unquote_go_string_literal(&token.text) {
                Some(value) => WordKind::Text {
                    literal: token.text,
                    value: value.into(),
                },
                None => return self.syntax_error("invalid syntax"),
            },
            Kind::LeftParen => {
                self.next += 1;
                self.enter_nesting_level()?;
                let pipe = self.parse_pipeline("parenthesized pipeline", Kind::RightParen)?;
                self.depth -= 1;
                return Ok(Some(Word {
                    offset: pipe.offset,
                    kind: WordKind::Pipe(pipe),
                }));
            }
            _ => return Ok(None),
        };

        self.next += 1;
        Ok(Some(Word {
            offset: token.offset,
            kind,
        }))
    }
}
