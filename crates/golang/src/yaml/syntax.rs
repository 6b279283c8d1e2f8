//! Parses the first document into a graph in which an alias refers to its anchor's node.

use std::collections::HashMap;

use super::cursor::Mark;
use super::scan::{Scanner, Token};
use super::{MAX_DEPTH, MAX_NODES, YamlError, yaml_nesting_too_deep_error};

/// The tag prefix that the YAML shorthand `!!` stands for.
const CORE_PREFIX: &str = "tag:yaml.org,2002:";

/// An index into [`Document::nodes`].
pub(super) type Id = usize;

/// The YAML tags that affect how a scalar is decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tag {
    /// The non-specific YAML tag `!`.
    NonSpecific,
    Null,
    Bool,
    Int,
    Float,
    Binary,
    Merge,
    /// The tag `!!str`, or any tag without a variant of its own. The scalar is decoded as a string.
    Text,
}

pub(super) enum Syntax {
    Scalar {
        text: String,
        plain: bool,
        tag: Option<Tag>,
    },
    Sequence(Vec<Id>),
    Mapping(Vec<(Id, Id)>),
    Alias(Id),
    /// A placeholder for a YAML node that is still being parsed.
    Open,
}

pub(super) struct Document {
    /// All nodes of the YAML document with their positions. The root node is at index 0.
    pub(super) nodes: Vec<(Syntax, Mark)>,
    /// The byte offset at which the first YAML document ends.
    pub(super) end: usize,
    /// The position of the content after the first document, if there is any.
    pub(super) ignored: Option<Mark>,
}

pub(super) fn parse_first_yaml_document(text: &str) -> Result<Document, YamlError> {
    let mut parser = Parser {
        scanner: Scanner::new(text),
        nodes: Vec::new(),
        anchors: HashMap::new(),
        handles: HashMap::from([("!", "!"), ("!!", CORE_PREFIX)]),
        depth: 0,
    };
    let end = parser.parse_document();
    parser.scanner.cursor.reject_control_characters()?;
    Ok(Document {
        end: end?.offset,
        ignored: parser.find_trailing_content(),
        nodes: parser.nodes,
    })
}

struct Parser<'a> {
    scanner: Scanner<'a>,
    nodes: Vec<(Syntax, Mark)>,
    anchors: HashMap<&'a str, Id>,
    handles: HashMap<&'a str, &'a str>,
    depth: usize,
}

type ParseResult<T> = Result<T, YamlError>;

/// The syntactic context, flow or block, in which a YAML node is parsed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NodeContext {
    Flow,
    Block,
    /// The node is a key or value of a block mapping, where a sequence need not be indented.
    BlockMapping,
}

const EMPTY: Syntax = Syntax::Scalar {
    text: String::new(),
    plain: true,
    tag: None,
};
const BLOCK_MAPPING_TOKENS: [Token<'static>; 3] = [Token::Key, Token::Value, Token::BlockEnd];

impl<'a> Parser<'a> {
    fn next_token_position(&mut self) -> ParseResult<Mark> {
        Ok(self.scanner.peek()?.1)
    }

    /// Consumes `token` if it is next, and returns its position.
    fn consume_token_if_next(&mut self, token: &Token<'_>) -> ParseResult<Option<Mark>> {
        let (next, mark) = self.scanner.peek()?;
        if next != token {
            return Ok(None);
        }
        self.scanner.next_token()?;
        Ok(Some(mark))
    }

    fn expect_token(&mut self, token: &Token<'_>, description: &str) -> ParseResult<Mark> {
        match self.consume_token_if_next(token)? {
            Some(mark) => Ok(mark),
            None => Err(self
                .next_token_position()?
                .error_at_position(format!("did not find expected {description}"))),
        }
    }

    fn add_yaml_node(&mut self, syntax: Syntax, mark: Mark) -> ParseResult<Id> {
        if self.nodes.len() == MAX_NODES {
            return Err(
                mark.error_at_position(format!("document has more than {MAX_NODES} values"))
            );
        }
        self.nodes.push((syntax, mark));
        Ok(self.nodes.len() - 1)
    }

    /// Parses the first YAML document, and returns the position at which it ends.
    fn parse_document(&mut self) -> ParseResult<Mark> {
        let mut has_directives = false;
        loop {
            match self.scanner.peek()?.0 {
                Token::VersionDirective => {}
                Token::TagDirective { handle, prefix } => drop(self.handles.insert(handle, prefix)),
                _ => break,
            }
            self.scanner.next_token()?;
            has_directives = true;
        }

        if has_directives || *self.scanner.peek()?.0 == Token::DocumentEnd {
            self.expect_token(&Token::DocumentStart, "<document start>")?;
        } else {
            self.consume_token_if_next(&Token::DocumentStart)?;
        }

        match self.scanner.peek()? {
            (token, mark) if is_yaml_document_boundary(token) => self.add_yaml_node(EMPTY, mark)?,
            _ => self.parse_yaml_node(NodeContext::Block)?,
        };
        self.next_token_position()
    }

    fn find_trailing_content(&mut self) -> Option<Mark> {
        loop {
            match self.scanner.peek() {
                Ok((Token::StreamEnd, _)) => return None,
                Ok((token, _)) if is_yaml_document_boundary(token) => {
                    self.scanner.next_token().ok()?
                }
                Ok((_, mark)) => return Some(mark),
                Err(error) => {
                    return Some(Mark {
                        line: error.line as usize - 1,
                        ..Mark::default()
                    });
                }
            };
        }
    }

    /// Parses a YAML node. If the next token is one of `ends`, adds an empty node at `mark`
    /// instead.
    fn parse_optional_yaml_node(
        &mut self,
        context: NodeContext,
        ends: &[Token<'_>],
        mark: Mark,
    ) -> ParseResult<Id> {
        if ends.contains(self.scanner.peek()?.0) {
            self.add_yaml_node(EMPTY, mark)
        } else {
            self.parse_yaml_node(context)
        }
    }

    fn parse_yaml_node(&mut self, context: NodeContext) -> ParseResult<Id> {
        let start = self.next_token_position()?;
        if let Token::Alias(name) = *self.scanner.peek()?.0 {
            self.scanner.next_token()?;
            // The error omits the alias name, which may really be an unquoted password that starts
            // with `*`.
            let target = *self
                .anchors
                .get(name)
                .ok_or_else(|| start.error_at_position("unknown anchor referenced"))?;
            if matches!(self.nodes[target].0, Syntax::Open) {
                return Err(start.error_at_position("anchor value contains itself"));
            }
            return self.add_yaml_node(Syntax::Alias(target), start);
        }

        let id = self.add_yaml_node(Syntax::Open, start)?;
        let mut anchored = false;
        let mut tag = None;
        loop {
            match self.scanner.peek()? {
                (&Token::Anchor(name), _) if !anchored => {
                    anchored = true;
                    self.anchors.insert(name, id);
                }
                (&Token::Tag { handle, suffix }, mark) if tag.is_none() => {
                    tag = Some(
                        self.resolve_tag(handle, suffix)
                            .ok_or_else(|| mark.error_at_position("found undefined tag handle"))?,
                    );
                }
                _ => break,
            }
            self.scanner.next_token()?;
        }

        self.depth += 1;
        if self.depth > MAX_DEPTH + 1 {
            return Err(yaml_nesting_too_deep_error(start));
        }
        self.nodes[id].0 = match self.scanner.peek()? {
            (Token::BlockEntry, _) if context == NodeContext::BlockMapping => {
                self.parse_block_entries(true)?
            }
            (Token::BlockSequence, _) if context != NodeContext::Flow => {
                self.scanner.next_token()?;
                let sequence = self.parse_block_entries(false)?;
                self.expect_token(&Token::BlockEnd, "'-' indicator")?;
                sequence
            }
            (Token::BlockMapping, _) if context != NodeContext::Flow => {
                self.parse_block_mapping()?
            }
            (Token::FlowSequence, mark) => self
                .parse_flow_sequence()
                .map_err(|error| self.map_to_unclosed_bracket_error(error, mark, '['))?,
            (Token::FlowMapping, mark) => self
                .parse_flow_mapping()
                .map_err(|error| self.map_to_unclosed_bracket_error(error, mark, '{'))?,
            (Token::Scalar { .. }, _) => match self.scanner.next_token()? {
                Token::Scalar { text, plain } => Syntax::Scalar { text, plain, tag },
                _ => EMPTY,
            },
            _ if anchored || tag.is_some() => Syntax::Scalar {
                text: String::new(),
                plain: true,
                tag,
            },
            (_, mark) => return Err(mark.error_at_position("did not find expected node content")),
        };

        self.depth -= 1;
        Ok(id)
    }

    /// Replaces an error at the end of the document with an "unclosed bracket" error at the opening
    /// bracket. Returns other errors unchanged.
    fn map_to_unclosed_bracket_error(
        &self,
        error: YamlError,
        open: Mark,
        bracket: char,
    ) -> YamlError {
        match self.scanner.peek_queued_token() {
            Some((token, mark))
                if is_yaml_document_boundary(token)
                    && mark.error_at_position(&error.message) == error =>
            {
                open.error_at_position(format!("unclosed bracket '{bracket}'"))
            }
            _ => error,
        }
    }

    fn resolve_tag(&self, handle: &str, suffix: &str) -> Option<Tag> {
        let prefix = if handle.is_empty() {
            ""
        } else {
            self.handles.get(handle)?
        };
        if (prefix, suffix) == ("", "!") {
            return Some(Tag::NonSpecific);
        }

        let core_tags = [
            ("null", Tag::Null),
            ("bool", Tag::Bool),
            ("int", Tag::Int),
            ("float", Tag::Float),
            ("binary", Tag::Binary),
            ("merge", Tag::Merge),
        ];
        let is_named = |name: &str| {
            CORE_PREFIX
                .bytes()
                .chain(name.bytes())
                .eq(prefix.bytes().chain(suffix.bytes()))
        };
        Some(
            core_tags
                .into_iter()
                .find(|(name, _)| is_named(name))
                .map_or(Tag::Text, |(_, tag)| tag),
        )
    }

    fn parse_block_entries(&mut self, in_mapping: bool) -> ParseResult<Syntax> {
        let ends = [Token::BlockEntry, Token::BlockEnd, Token::Key, Token::Value];
        let ends = if in_mapping { &ends[..] } else { &ends[..2] };
        let mut items = Vec::new();
        while let Some(mark) = self.consume_token_if_next(&Token::BlockEntry)? {
            items.push(self.parse_optional_yaml_node(
                NodeContext::Block,
                ends,
                Mark {
                    column: mark.column + 1,
                    ..mark
                },
            )?);
        }
        Ok(Syntax::Sequence(items))
    }

    fn parse_block_mapping(&mut self) -> ParseResult<Syntax> {
        self.scanner.next_token()?;
        let mut pairs = Vec::new();
        while self.consume_token_if_next(&Token::BlockEnd)?.is_none() {
            let mark = self.expect_token(&Token::Key, "key")?;
            let key = self.parse_optional_yaml_node(
                NodeContext::BlockMapping,
                &BLOCK_MAPPING_TOKENS,
                mark,
            )?;
            pairs.push((
                key,
                self.parse_mapping_value(NodeContext::BlockMapping, &BLOCK_MAPPING_TOKENS, mark)?,
            ));
        }
        Ok(Syntax::Mapping(pairs))
    }

    /// Parses the value of the key at position `key`. The value is empty if no colon follows.
    fn parse_mapping_value(
        &mut self,
        context: NodeContext,
        ends: &[Token<'_>],
        key: Mark,
    ) -> ParseResult<Id> {
        match self.consume_token_if_next(&Token::Value)? {
            Some(mark) => self.parse_optional_yaml_node(context, ends, mark),
            None => self.add_yaml_node(EMPTY, key),
        }
    }

    /// Consumes the `,` or the closing token `end` of a flow collection, and returns whether
    /// another entry follows.
    fn consume_yaml_flow_separator(
        &mut self,
        is_first: bool,
        end: &Token<'_>,
        expected: &str,
    ) -> ParseResult<bool> {
        if !is_first && self.scanner.peek()?.0 != end {
            self.expect_token(&Token::FlowEntry, expected)?;
        }
        Ok(self.consume_token_if_next(end)?.is_none())
    }

    /// Parses a key and its value in a YAML flow collection. Returns `None` if the next token does
    /// not start a key.
    fn parse_flow_pair(&mut self, end: Token<'_>) -> ParseResult<Option<(Id, Id)>> {
        let Some(mark) = self.consume_token_if_next(&Token::Key)? else {
            return Ok(None);
        };
        let ends = [end, Token::FlowEntry, Token::Value];
        let key = self.parse_optional_yaml_node(NodeContext::Flow, &ends, mark)?;
        Ok(Some((
            key,
            self.parse_mapping_value(NodeContext::Flow, &ends[..2], mark)?,
        )))
    }

    fn parse_flow_sequence(&mut self) -> ParseResult<Syntax> {
        self.scanner.next_token()?;
        let mut items = Vec::new();
        while self.consume_yaml_flow_separator(
            items.is_empty(),
            &Token::FlowSequenceEnd,
            "',' or ']'",
        )? {
            let mark = self.next_token_position()?;
            items.push(match self.parse_flow_pair(Token::FlowSequenceEnd)? {
                Some(pair) => self.add_yaml_node(Syntax::Mapping(vec![pair]), mark)?,
                None => self.parse_yaml_node(NodeContext::Flow)?,
            });
        }
        Ok(Syntax::Sequence(items))
    }

    fn parse_flow_mapping(&mut self) -> ParseResult<Syntax> {
        self.scanner.next_token()?;
        let mut pairs = Vec::new();
        while self.consume_yaml_flow_separator(
            pairs.is_empty(),
            &Token::FlowMappingEnd,
            "',' or '}'",
        )? {
            let mark = self.next_token_position()?;
            pairs.push(match self.parse_flow_pair(Token::FlowMappingEnd)? {
                Some(pair) => pair,
                None => (
                    self.parse_yaml_node(NodeContext::Flow)?,
                    self.add_yaml_node(EMPTY, mark)?,
                ),
            });
        }
        Ok(Syntax::Mapping(pairs))
    }
}

fn is_yaml_document_boundary(token: &Token<'_>) -> bool {
    use Token::{DocumentEnd, DocumentStart, StreamEnd, TagDirective, VersionDirective};
    matches!(
        token,
        StreamEnd | DocumentStart | DocumentEnd | VersionDirective | TagDirective { .. }
    )
}
