//! Parses the first document into a graph in which an alias refers to its anchor's node.

use std::collections::HashMap;

use super::cursor::Mark;
use super::scan::{Scanner, Token};
use super::{MAX_DEPTH, MAX_NODES, YamlError, too_deep};

/// The prefix that `!!` stands for.
const CORE_PREFIX: &str = "tag:yaml.org,2002:";

/// An index into [`Document::nodes`].
pub(super) type Id = usize;

/// The tags that affect a scalar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tag {
    /// `!`.
    NonSpecific,
    Null,
    Bool,
    Int,
    Float,
    Binary,
    Merge,
    /// `!!str` and all others.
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
    /// A collection whose end has not been reached.
    Open,
}

pub(super) struct Document {
    /// The root comes first.
    pub(super) nodes: Vec<(Syntax, Mark)>,
    /// The offset at which the document ends.
    pub(super) end: usize,
    /// Where more content starts.
    pub(super) ignored: Option<Mark>,
}

pub(super) fn parse(text: &str) -> Result<Document, YamlError> {
    let mut parser = Parser {
        scanner: Scanner::new(text),
        nodes: Vec::new(),
        anchors: HashMap::new(),
        handles: HashMap::from([("!", "!"), ("!!", CORE_PREFIX)]),
        depth: 0,
    };
    let end = parser.document();
    parser.scanner.cursor.check_consumed()?;
    Ok(Document { end: end?.offset, ignored: parser.further_content(), nodes: parser.nodes })
}

struct Parser<'a> {
    scanner: Scanner<'a>,
    nodes: Vec<(Syntax, Mark)>,
    anchors: HashMap<&'a str, Id>,
    handles: HashMap<&'a str, &'a str>,
    depth: usize,
}

type Parsed<T> = Result<T, YamlError>;

/// Where a node is expected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Flow,
    Block,
    /// In a block mapping, where a sequence need not be indented.
    BlockMapping,
}

const EMPTY: Syntax = Syntax::Scalar { text: String::new(), plain: true, tag: None };
const BLOCK_MAPPING_TOKENS: [Token<'static>; 3] = [Token::Key, Token::Value, Token::BlockEnd];

impl<'a> Parser<'a> {
    fn mark(&mut self) -> Parsed<Mark> {
        Ok(self.scanner.peek()?.1)
    }

    /// Consumes `token` if it is next, and returns its position.
    fn eat(&mut self, token: &Token<'_>) -> Parsed<Option<Mark>> {
        let (next, mark) = self.scanner.peek()?;
        if next != token {
            return Ok(None);
        }
        self.scanner.take()?;
        Ok(Some(mark))
    }

    fn expect(&mut self, token: &Token<'_>, what: &str) -> Parsed<Mark> {
        match self.eat(token)? {
            Some(mark) => Ok(mark),
            None => Err(self.mark()?.error(format!("did not find expected {what}"))),
        }
    }

    fn add(&mut self, syntax: Syntax, mark: Mark) -> Parsed<Id> {
        if self.nodes.len() == MAX_NODES {
            return Err(mark.error(format!("document has more than {MAX_NODES} values")));
        }
        self.nodes.push((syntax, mark));
        Ok(self.nodes.len() - 1)
    }

    /// Parses the first document, and returns its end.
    fn document(&mut self) -> Parsed<Mark> {
        let mut has_directives = false;
        loop {
            match self.scanner.peek()?.0 {
                Token::VersionDirective => {}
                Token::TagDirective { handle, prefix } => drop(self.handles.insert(handle, prefix)),
                _ => break,
            }
            self.scanner.take()?;
            has_directives = true;
        }
        if has_directives || *self.scanner.peek()?.0 == Token::DocumentEnd {
            self.expect(&Token::DocumentStart, "<document start>")?;
        } else {
            self.eat(&Token::DocumentStart)?;
        }
        match self.scanner.peek()? {
            (token, mark) if is_boundary(token) => self.add(EMPTY, mark)?,
            _ => self.node(Place::Block)?,
        };
        self.mark()
    }

    fn further_content(&mut self) -> Option<Mark> {
        loop {
            match self.scanner.peek() {
                Ok((Token::StreamEnd, _)) => return None,
                Ok((token, _)) if is_boundary(token) => self.scanner.take().ok()?,
                Ok((_, mark)) => return Some(mark),
                Err(error) => return Some(Mark { line: error.line as usize - 1, ..Mark::default() }),
            };
        }
    }

    /// A node, or an empty one at `mark` if one of `ends` is next.
    fn optional(&mut self, place: Place, ends: &[Token<'_>], mark: Mark) -> Parsed<Id> {
        if ends.contains(self.scanner.peek()?.0) { self.add(EMPTY, mark) } else { self.node(place) }
    }

    fn node(&mut self, place: Place) -> Parsed<Id> {
        let start = self.mark()?;
        if let Token::Alias(name) = *self.scanner.peek()?.0 {
            self.scanner.take()?;
            // The name is not reported: it may be an unquoted password that starts with `*`.
            let target = *self.anchors.get(name).ok_or_else(|| start.error("unknown anchor referenced"))?;
            if matches!(self.nodes[target].0, Syntax::Open) {
                return Err(start.error("anchor value contains itself"));
            }
            return self.add(Syntax::Alias(target), start);
        }
        let id = self.add(Syntax::Open, start)?;
        let (mut anchored, mut tag) = (false, None);
        loop {
            match self.scanner.peek()? {
                (&Token::Anchor(name), _) if !anchored => {
                    anchored = true;
                    self.anchors.insert(name, id);
                }
                (&Token::Tag { handle, suffix }, mark) if tag.is_none() => {
                    tag = Some(
                        self.tag(handle, suffix).ok_or_else(|| mark.error("found undefined tag handle"))?,
                    );
                }
                _ => break,
            }
            self.scanner.take()?;
        }
        self.depth += 1;
        if self.depth > MAX_DEPTH + 1 {
            return Err(too_deep(start));
        }
        self.nodes[id].0 = match self.scanner.peek()? {
            (Token::BlockEntry, _) if place == Place::BlockMapping => self.block_entries(true)?,
            (Token::BlockSequence, _) if place != Place::Flow => {
                self.scanner.take()?;
                let sequence = self.block_entries(false)?;
                self.expect(&Token::BlockEnd, "'-' indicator")?;
                sequence
            }
            (Token::BlockMapping, _) if place != Place::Flow => self.block_mapping()?,
            (Token::FlowSequence, mark) => {
                self.flow_sequence().map_err(|error| self.unclosed(error, mark, '['))?
            }
            (Token::FlowMapping, mark) => {
                self.flow_mapping().map_err(|error| self.unclosed(error, mark, '{'))?
            }
            (Token::Scalar { .. }, _) => match self.scanner.take()? {
                Token::Scalar { text, plain } => Syntax::Scalar { text, plain, tag },
                _ => EMPTY,
            },
            _ if anchored || tag.is_some() => Syntax::Scalar { text: String::new(), plain: true, tag },
            (_, mark) => return Err(mark.error("did not find expected node content")),
        };
        self.depth -= 1;
        Ok(id)
    }

    /// Reports an error at the end of the document at the bracket that is still open there.
    fn unclosed(&self, error: YamlError, open: Mark, bracket: char) -> YamlError {
        match self.scanner.queued() {
            Some((token, mark)) if is_boundary(token) && mark.error(&error.message) == error => {
                open.error(format!("unclosed bracket '{bracket}'"))
            }
            _ => error,
        }
    }

    fn tag(&self, handle: &str, suffix: &str) -> Option<Tag> {
        let prefix = if handle.is_empty() { "" } else { self.handles.get(handle)? };
        if (prefix, suffix) == ("", "!") {
            return Some(Tag::NonSpecific);
        }
        let known = [
            ("null", Tag::Null),
            ("bool", Tag::Bool),
            ("int", Tag::Int),
            ("float", Tag::Float),
            ("binary", Tag::Binary),
            ("merge", Tag::Merge),
        ];
        let is_named =
            |name: &str| CORE_PREFIX.bytes().chain(name.bytes()).eq(prefix.bytes().chain(suffix.bytes()));
        Some(known.into_iter().find(|(name, _)| is_named(name)).map_or(Tag::Text, |(_, tag)| tag))
    }

    fn block_entries(&mut self, in_mapping: bool) -> Parsed<Syntax> {
        let ends = [Token::BlockEntry, Token::BlockEnd, Token::Key, Token::Value];
        let ends = if in_mapping { &ends[..] } else { &ends[..2] };
        let mut items = Vec::new();
        while let Some(mark) = self.eat(&Token::BlockEntry)? {
            items.push(self.optional(Place::Block, ends, Mark { column: mark.column + 1, ..mark })?);
        }
        Ok(Syntax::Sequence(items))
    }

    fn block_mapping(&mut self) -> Parsed<Syntax> {
        self.scanner.take()?;
        let mut pairs = Vec::new();
        while self.eat(&Token::BlockEnd)?.is_none() {
            let mark = self.expect(&Token::Key, "key")?;
            let key = self.optional(Place::BlockMapping, &BLOCK_MAPPING_TOKENS, mark)?;
            pairs.push((key, self.value(Place::BlockMapping, &BLOCK_MAPPING_TOKENS, mark)?));
        }
        Ok(Syntax::Mapping(pairs))
    }

    /// The value of the key at `key`, which is empty without a colon.
    fn value(&mut self, place: Place, ends: &[Token<'_>], key: Mark) -> Parsed<Id> {
        match self.eat(&Token::Value)? {
            Some(mark) => self.optional(place, ends, mark),
            None => self.add(EMPTY, key),
        }
    }

    /// Consumes the separator or `end`, and returns whether an entry of a flow collection follows.
    fn has_entry(&mut self, is_first: bool, end: &Token<'_>, expected: &str) -> Parsed<bool> {
        if !is_first && self.scanner.peek()?.0 != end {
            self.expect(&Token::FlowEntry, expected)?;
        }
        Ok(self.eat(end)?.is_none())
    }

    /// A key and its value, if a key is next.
    fn flow_pair(&mut self, end: Token<'_>) -> Parsed<Option<(Id, Id)>> {
        let Some(mark) = self.eat(&Token::Key)? else { return Ok(None) };
        let ends = [end, Token::FlowEntry, Token::Value];
        let key = self.optional(Place::Flow, &ends, mark)?;
        Ok(Some((key, self.value(Place::Flow, &ends[..2], mark)?)))
    }

    fn flow_sequence(&mut self) -> Parsed<Syntax> {
        self.scanner.take()?;
        let mut items = Vec::new();
        while self.has_entry(items.is_empty(), &Token::FlowSequenceEnd, "',' or ']'")? {
            let mark = self.mark()?;
            items.push(match self.flow_pair(Token::FlowSequenceEnd)? {
                Some(pair) => self.add(Syntax::Mapping(vec![pair]), mark)?,
                None => self.node(Place::Flow)?,
            });
        }
        Ok(Syntax::Sequence(items))
    }

    fn flow_mapping(&mut self) -> Parsed<Syntax> {
        self.scanner.take()?;
        let mut pairs = Vec::new();
        while self.has_entry(pairs.is_empty(), &Token::FlowMappingEnd, "',' or '}'")? {
            let mark = self.mark()?;
            pairs.push(match self.flow_pair(Token::FlowMappingEnd)? {
                Some(pair) => pair,
                None => (self.node(Place::Flow)?, self.add(EMPTY, mark)?),
            });
        }
        Ok(Syntax::Mapping(pairs))
    }
}

fn is_boundary(token: &Token<'_>) -> bool {
    use Token::{DocumentEnd, DocumentStart, StreamEnd, TagDirective, VersionDirective};
    matches!(token, StreamEnd | DocumentStart | DocumentEnd | VersionDirective | TagDirective { .. })
}
