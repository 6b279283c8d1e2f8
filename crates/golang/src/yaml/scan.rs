//! Splits YAML into tokens by libyaml's rules. Indentation becomes start and end tokens, and a key
//! is recognised when its colon is found.

use std::collections::VecDeque;

use super::cursor::{Cursor, Mark, is_blank, starts_with_separator};
use super::{MAX_DEPTH, YamlError, scalar, yaml_nesting_too_deep_error};

/// The maximum length in characters of a YAML mapping key that is not introduced by `?`. This
/// bounds the token queue.
const MAX_KEY_COLUMNS: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Token<'a> {
    StreamEnd,
    VersionDirective,
    TagDirective {
        handle: &'a str,
        prefix: &'a str,
    },
    DocumentStart,
    DocumentEnd,
    BlockSequence,
    BlockMapping,
    BlockEnd,
    BlockEntry,
    FlowSequence,
    FlowSequenceEnd,
    FlowMapping,
    FlowMappingEnd,
    FlowEntry,
    Key,
    Value,
    Alias(&'a str),
    Anchor(&'a str),
    /// A YAML tag such as `!!str`. `handle` is empty for the verbatim form `!<tag>`.
    Tag {
        handle: &'a str,
        suffix: &'a str,
    },
    Scalar {
        text: String,
        plain: bool,
    },
}

/// A token that turns out to start a mapping key if a colon follows on its line (libyaml's "simple
/// key").
#[derive(Clone, Copy)]
struct KeyCandidate {
    /// The index, among all tokens of the YAML text, of the token that may start a mapping key.
    token_index: usize,
    mark: Mark,
    /// Whether the token is at the indentation of a block mapping, where only a key may be.
    required: bool,
}

pub(super) struct Scanner<'a> {
    pub(super) cursor: Cursor<'a>,
    queue: VecDeque<(Token<'a>, Mark)>,
    /// The number of tokens that the parser has consumed from the queue.
    consumed_tokens: usize,
    /// The indentation column of each open block mapping or sequence.
    indents: Vec<usize>,
    /// The possible start of a mapping key at each flow level: first outside flow collections, then
    /// in each open `[` or `{`.
    candidates: Vec<Option<KeyCandidate>>,
    key_allowed: bool,
}

type ScanResult<T = ()> = Result<T, YamlError>;

fn is_alphanumeric_underscore_or_dash(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '-')
}

fn is_uri_char(c: char) -> bool {
    is_alphanumeric_underscore_or_dash(c) || ";/?:@&=+$,.!~*'()[]%".contains(c)
}

impl<'a> Scanner<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self {
            cursor: Cursor::new(text),
            queue: VecDeque::new(),
            consumed_tokens: 0,
            indents: Vec::new(),
            candidates: vec![None],
            key_allowed: true,
        }
    }

    /// Returns the next token without consuming it. Scans no further than necessary, so that errors
    /// in later documents do not matter.
    pub(super) fn peek(&mut self) -> ScanResult<(&Token<'a>, Mark)> {
        while self.queue.is_empty() || self.next_token_may_start_mapping_key()? {
            self.scan_next_token()?;
        }
        let (token, mark) = &self.queue[0];
        Ok((token, *mark))
    }

    /// Returns the next token, if it has already been scanned.
    pub(super) fn peek_queued_token(&self) -> Option<&(Token<'a>, Mark)> {
        self.queue.front()
    }

    pub(super) fn next_token(&mut self) -> ScanResult<Token<'a>> {
        self.peek()?;
        self.consumed_tokens += 1;
        Ok(self
            .queue
            .pop_front()
            .map_or(Token::StreamEnd, |(token, _)| token))
    }

    /// Whether the next token may still turn out to start a mapping key, in which case a `Key`
    /// token is inserted before it.
    fn next_token_may_start_mapping_key(&mut self) -> ScanResult<bool> {
        match self.candidates.iter().position(|candidate| {
            candidate.is_some_and(|candidate| candidate.token_index == self.consumed_tokens)
        }) {
            Some(level) => Ok(self.possible_mapping_key(level)?.is_some()),
            None => Ok(false),
        }
    }

    /// Returns the token that may start a YAML mapping key inside `level` open `[` or `{`. Discards
    /// it instead if the scanner has reached a later line or is more than [`MAX_KEY_COLUMNS`] past
    /// it.
    fn possible_mapping_key(&mut self, level: usize) -> ScanResult<Option<KeyCandidate>> {
        let now = self.cursor.mark;
        let is_stale = |candidate: KeyCandidate| {
            candidate.mark.line < now.line || candidate.mark.column + MAX_KEY_COLUMNS < now.column
        };
        if self.candidates[level].is_some_and(is_stale) {
            self.discard_possible_mapping_key(level)?;
        }
        Ok(self.candidates[level])
    }

    fn discard_possible_mapping_key(&mut self, level: usize) -> ScanResult {
        match self.candidates[level].take() {
            Some(candidate) if candidate.required => Err(candidate
                .mark
                .error_at_position("could not find expected ':'")),
            _ => Ok(()),
        }
    }

    fn flow_nesting_depth(&self) -> usize {
        self.candidates.len() - 1
    }

    /// Forgets the token that could have started a mapping key. Called before a token that cannot
    /// be part of a key.
    fn discard_innermost_possible_mapping_key(&mut self, key_allowed: bool) -> ScanResult {
        self.key_allowed = key_allowed;
        self.discard_possible_mapping_key(self.flow_nesting_depth())
    }

    /// Records the next token as the possible start of a mapping key, if a key is allowed at this
    /// position.
    fn save_possible_mapping_key(&mut self) -> ScanResult {
        if self.key_allowed {
            self.discard_innermost_possible_mapping_key(false)?;
            let mark = self.cursor.mark;
            let level = self.flow_nesting_depth();
            let required = level == 0 && self.indents.last() == Some(&mark.column);
            self.candidates[level] = Some(KeyCandidate {
                token_index: self.consumed_tokens + self.queue.len(),
                mark,
                required,
            });
        }
        Ok(())
    }

    /// Starts a YAML block mapping or sequence at the text position `mark`, if that is indented
    /// further than the enclosing one.
    fn open_block_collection(&mut self, token: Token<'a>, mark: Mark, position: usize) {
        if self.flow_nesting_depth() == 0
            && self
                .indents
                .last()
                .is_none_or(|indent| *indent < mark.column)
        {
            self.indents.push(mark.column);
            self.queue.insert(position, (token, mark));
        }
    }

    /// Ends the block collections that are indented further than `column`, or all of them if it is
    /// `None`.
    fn close_block_collections(&mut self, column: Option<usize>) {
        while self.flow_nesting_depth() == 0 && self.indents.last().copied() > column {
            self.indents.pop();
            self.queue.push_back((Token::BlockEnd, self.cursor.mark));
        }
    }

    /// Handles `-`, `?` or a `:` without a key before it, each of which may start a block
    /// collection.
    fn open_block_collection_at_indicator(
        &mut self,
        collection: Token<'a>,
        description: &str,
    ) -> ScanResult {
        if self.flow_nesting_depth() == 0 && !self.key_allowed {
            return Err(self
                .cursor
                .mark
                .error_at_position(format!("{description} are not allowed in this context")));
        }
        self.open_block_collection(collection, self.cursor.mark, self.queue.len());
        Ok(())
    }

    fn skip_whitespace_and_comments(&mut self) {
        loop {
            self.cursor.take_while(|c| c == ' ');
            // A tab cannot indent a block collection.
            if self.flow_nesting_depth() > 0
                || !self.key_allowed
                || self.cursor.is_rest_of_line_blank_or_comment()
            {
                self.cursor.skip_blanks_and_comment();
            }
            if self.cursor.take_line_break().is_none() {
                return;
            }
            self.key_allowed |= self.flow_nesting_depth() == 0;
        }
    }

    /// Scans the next token, which appends at least one token to the queue.
    fn scan_next_token(&mut self) -> ScanResult {
        self.skip_whitespace_and_comments();
        let mark = self.cursor.mark;
        self.close_block_collections(Some(mark.column));

        let token = match self.cursor.peek() {
            Some(c) if !(self.cursor.at_document_marker() || c == '%' && mark.column == 0) => {
                self.scan_content_token(c)?
            }
            boundary => {
                self.close_block_collections(None);
                self.discard_innermost_possible_mapping_key(false)?;
                match boundary {
                    None => {
                        // No colon can follow at the end of the text, so discard the possible keys
                        // of all flow levels.
                        (0..self.flow_nesting_depth())
                            .try_for_each(|level| self.discard_possible_mapping_key(level))?;
                        Token::StreamEnd
                    }
                    Some('%') => self.scan_directive()?,
                    Some(_) if self.cursor.take_bytes(3) == "---" => Token::DocumentStart,
                    Some(_) => Token::DocumentEnd,
                }
            }
        };
        self.queue.push_back((token, mark));
        Ok(())
    }

    /// Scans the token that starts with `c` inside a document.
    fn scan_content_token(&mut self, c: char) -> ScanResult<Token<'a>> {
        let in_flow = self.flow_nesting_depth() > 0;
        let is_standalone = starts_with_separator(&self.cursor.remaining_text()[c.len_utf8()..]);
        let indicator = match c {
            '[' | '{' => {
                self.save_possible_mapping_key()?;
                self.candidates.push(None);
                self.key_allowed = true;
                if self.flow_nesting_depth() > MAX_DEPTH {
                    return Err(yaml_nesting_too_deep_error(self.cursor.mark));
                }
                if c == '[' {
                    Token::FlowSequence
                } else {
                    Token::FlowMapping
                }
            }
            ']' | '}' => {
                self.discard_innermost_possible_mapping_key(false)?;
                self.candidates.truncate(self.flow_nesting_depth().max(1));
                if c == ']' {
                    Token::FlowSequenceEnd
                } else {
                    Token::FlowMappingEnd
                }
            }
            ',' => {
                self.discard_innermost_possible_mapping_key(true)?;
                Token::FlowEntry
            }
            '-' if is_standalone => {
                self.open_block_collection_at_indicator(
                    Token::BlockSequence,
                    "block sequence entries",
                )?;
                self.discard_innermost_possible_mapping_key(true)?;
                Token::BlockEntry
            }
            '?' if is_standalone || in_flow => {
                self.open_block_collection_at_indicator(Token::BlockMapping, "mapping keys")?;
                self.discard_innermost_possible_mapping_key(!in_flow)?;
                Token::Key
            }
            ':' if is_standalone || in_flow => {
                self.insert_key_token_at_colon()?;
                Token::Value
            }
            '|' | '>' if !in_flow => {
                self.discard_innermost_possible_mapping_key(true)?;
                let text =
                    scalar::read_block_scalar(&mut self.cursor, self.indents.last().copied())?;
                return Ok(Token::Scalar { text, plain: false });
            }
            '\t' => {
                self.cursor.take_while(is_blank);
                return Err(self
                    .cursor
                    .mark
                    .error_at_position("tabs disallowed in indentation"));
            }
            '|' | '>' | '%' | '@' | '`' => {
                return Err(self
                    .cursor
                    .mark
                    .error_at_position("found character that cannot start any token"));
            }
            _ => return self.scan_scalar_alias_anchor_or_tag(c),
        };

        self.cursor.take_bytes(1);
        Ok(indicator)
    }

    fn insert_key_token_at_colon(&mut self) -> ScanResult {
        let level = self.flow_nesting_depth();
        let Some(key) = self.possible_mapping_key(level)? else {
            self.open_block_collection_at_indicator(Token::BlockMapping, "mapping values")?;
            self.key_allowed = level == 0;
            return Ok(());
        };

        let position = key.token_index - self.consumed_tokens;
        self.queue.insert(position, (Token::Key, key.mark));
        self.open_block_collection(Token::BlockMapping, key.mark, position);
        self.candidates[level] = None;
        self.key_allowed = false;
        Ok(())
    }

    /// Scans an alias, an anchor, a tag, or a plain or quoted scalar.
    fn scan_scalar_alias_anchor_or_tag(&mut self, c: char) -> ScanResult<Token<'a>> {
        self.save_possible_mapping_key()?;
        Ok(match c {
            '*' => Token::Alias(self.scan_anchor_name()?),
            '&' => Token::Anchor(self.scan_anchor_name()?),
            '!' => self.scan_tag()?,
            '\'' | '"' => Token::Scalar {
                text: scalar::read_quoted_scalar(&mut self.cursor, c)?,
                plain: false,
            },
            _ => {
                let indent = self.indents.last().copied();
                let in_flow = self.flow_nesting_depth() > 0;
                let (text, on_new_line) =
                    scalar::read_plain_scalar(&mut self.cursor, indent, in_flow)?;
                self.key_allowed = on_new_line;
                Token::Scalar { text, plain: true }
            }
        })
    }

    fn scan_anchor_name(&mut self) -> ScanResult<&'a str> {
        self.cursor.take_bytes(1);
        let name = self.cursor.take_while(is_alphanumeric_underscore_or_dash);
        let rest = self.cursor.remaining_text();
        if name.is_empty()
            || !(starts_with_separator(rest)
                || rest.starts_with(['?', ':', ',', ']', '}', '%', '@', '`']))
        {
            return Err(self
                .cursor
                .mark
                .error_at_position("did not find expected alphabetic or numeric character"));
        }
        Ok(name)
    }

    fn scan_tag(&mut self) -> ScanResult<Token<'a>> {
        let rest = self.cursor.remaining_text();
        let (handle, suffix) = if rest.starts_with("!<") {
            self.cursor.take_bytes(2);
            let suffix = self.cursor.take_while(is_uri_char);
            if !self.cursor.consume_char('>') {
                return Err(self
                    .cursor
                    .mark
                    .error_at_position("did not find the expected '>'"));
            }
            ("", suffix)
        } else {
            let after_name = rest[1..].trim_start_matches(is_alphanumeric_underscore_or_dash);
            let len = if after_name.starts_with('!') {
                rest.len() - after_name.len() + 1
            } else {
                1
            };
            (
                self.cursor.take_bytes(len),
                self.cursor.take_while(is_uri_char),
            )
        };

        if suffix.is_empty() && handle != "!" {
            return Err(self
                .cursor
                .mark
                .error_at_position("did not find expected tag URI"));
        }
        if !starts_with_separator(self.cursor.remaining_text()) {
            return Err(self
                .cursor
                .mark
                .error_at_position("did not find expected whitespace or line break"));
        }

        Ok(if suffix.is_empty() {
            Token::Tag {
                handle: "",
                suffix: "!",
            }
        } else {
            Token::Tag { handle, suffix }
        })
    }

    fn scan_directive(&mut self) -> ScanResult<Token<'a>> {
        let start = self.cursor.mark;
        let mut word = |predicate: fn(char) -> bool| {
            self.cursor.take_while(is_blank);
            self.cursor.take_while(predicate)
        };

        let token = match word(is_uri_char) {
            "%YAML" if word(is_uri_char).trim_start_matches('0').starts_with("1.") => {
                Token::VersionDirective
            }
            "%YAML" => return Err(start.error_at_position("found incompatible YAML document")),
            "%TAG" => match (word(is_uri_char), word(is_uri_char)) {
                (handle, prefix)
                    if handle.starts_with('!') && handle.ends_with('!') && !prefix.is_empty() =>
                {
                    Token::TagDirective { handle, prefix }
                }
                _ => return Err(start.error_at_position("did not find expected tag URI")),
            },
            _ => return Err(start.error_at_position("found unknown directive name")),
        };

        if !self.cursor.skip_blanks_and_comment() {
            return Err(self
                .cursor
                .mark
                .error_at_position("did not find expected comment or line break"));
        }
        self.cursor.take_line_break();
        Ok(token)
    }
}
