//! A parser of Go's regular expressions (`regexp/syntax` with the flags Perl and DotNL): its
//! syntax, semantics and error messages.

use super::{RegexError, unicode};

/// The maximum nesting depth of groups. Go allows 1,000 levels; this limit keeps recursion over the
/// tree shallow.
pub(super) const MAX_DEPTH: usize = 250;
/// The maximum repetition count; the counts of nested repetitions are multiplied.
const MAX_REPEAT: u32 = 1000;
/// The maximum number of named Unicode classes and case-insensitive classes in an expression. Each
/// expands to hundreds of ranges, which the compiler's own limit does not count.
const MAX_LARGE_CLASSES: usize = 200;

/// The syntax tree of a regular expression.
#[derive(Debug)]
pub(super) enum Node {
    /// Matches the empty text.
    Empty,
    /// One character, matched case-insensitively if `fold` is set.
    Literal { c: char, fold: bool },
    /// Matches one character of a character class.
    Class {
        items: Vec<ClassItem>,
        negated: bool,
        fold: bool,
    },
    /// `.`, which also matches a newline if `newline` is set.
    Any { newline: bool },
    /// A zero-width assertion.
    Assertion(Assertion),
    /// A capture group with an optional name.
    Capture {
        inner: Box<Node>,
        name: Option<String>,
    },
    /// A concatenation of expressions.
    Concat(Vec<Node>),
    /// An alternation; the first matching branch wins.
    Alternate(Vec<Node>),
    /// A repetition of `inner`, from `min` to `max` times.
    Repeat {
        inner: Box<Node>,
        min: u32,
        max: Option<u32>,
        greedy: bool,
    },
}

/// An item of a character class.
#[derive(Clone, Debug)]
pub(super) enum ClassItem {
    /// An inclusive range of code points. It may include surrogates, which never occur in text.
    Range(u32, u32),
    /// A possibly negated class of ASCII ranges, such as `\d` or `[:alpha:]`.
    Ascii {
        ranges: &'static [(u8, u8)],
        negated: bool,
    },
    /// A named Unicode class, `\p{name}`.
    Unicode { name: String, negated: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Assertion {
    BeginText,
    EndText,
    BeginLine,
    EndLine,
    WordBoundary,
    NoWordBoundary,
}

#[derive(Clone, Copy)]
struct Flags {
    fold: bool,
    multi_line: bool,
    dot_newline: bool,
    ungreedy: bool,
}

/// A regex group whose closing parenthesis has not been parsed yet.
struct OpenGroup {
    /// The regex flags to restore at the group's closing parenthesis.
    flags: Flags,
    /// `Some(name)` if this is a capture group.
    capture: Option<Option<String>>,
    branches: Vec<Node>,
    branch: Vec<Node>,
    /// The largest product of nested repetition counts in the group.
    weight: u32,
    /// The product of the nested repetition counts in the last expression of the current
    /// alternation branch, such as 6 for `(a{2}){3}`.
    last_weight: u32,
}

impl OpenGroup {
    fn new(flags: Flags, capture: Option<Option<String>>) -> Self {
        Self {
            flags,
            capture,
            branches: Vec::new(),
            branch: Vec::new(),
            weight: 1,
            last_weight: 1,
        }
    }

    fn push(&mut self, node: Node, weight: u32) {
        self.branch.push(node);
        self.last_weight = weight;
        self.weight = self.weight.max(weight);
    }

    fn end_alternation_branch(&mut self) {
        let branch = std::mem::take(&mut self.branch);
        self.branches.push(concatenate_regex_nodes(branch));
    }

    fn into_regex_node_and_nested_repeat_count(mut self) -> (Node, u32) {
        self.end_alternation_branch();
        let inner = match self.branches.len() {
            1 => self.branches.pop().unwrap_or(Node::Empty),
            _ => Node::Alternate(self.branches),
        };
        let node = match self.capture {
            Some(name) => Node::Capture {
                inner: Box::new(inner),
                name,
            },
            None => inner,
        };
        (node, self.weight)
    }
}

fn concatenate_regex_nodes(mut nodes: Vec<Node>) -> Node {
    match nodes.len() {
        0 => Node::Empty,
        1 => nodes.pop().unwrap_or(Node::Empty),
        _ => Node::Concat(nodes),
    }
}

struct Parser<'a> {
    pattern: &'a str,
    offset: usize,
    flags: Flags,
    outer_groups: Vec<OpenGroup>,
    current: OpenGroup,
    large_classes: usize,
}

/// Parses `pattern` into a syntax tree.
pub(super) fn parse_go_regex(pattern: &str) -> Result<Node, RegexError> {
    let flags = Flags {
        fold: false,
        multi_line: false,
        dot_newline: true,
        ungreedy: false,
    };
    let mut parser = Parser {
        pattern,
        offset: 0,
        flags,
        outer_groups: Vec::new(),
        current: OpenGroup::new(flags, None),
        large_classes: 0,
    };

    // The start of the previous token, if it was a repetition operator.
    let mut last_repeat = None;
    while let Some(c) = parser.peek() {
        let start = parser.offset;
        let mut repeat = None;
        match c {
            '(' if parser.remaining_input().starts_with("(?") => parser.parse_flags_or_group()?,
            '(' => {
                parser.offset += 1;
                parser.begin_regex_group(Some(None))?;
            }
            ')' => parser.end_regex_group()?,
            '|' => {
                parser.offset += 1;
                parser.current.end_alternation_branch();
            }
            '^' => {
                parser.offset += 1;
                let is_multi_line = parser.flags.multi_line;
                parser.push_zero_width_assertion(if is_multi_line {
                    Assertion::BeginLine
                } else {
                    Assertion::BeginText
                });
            }
            '$' => {
                parser.offset += 1;
                let is_multi_line = parser.flags.multi_line;
                parser.push_zero_width_assertion(if is_multi_line {
                    Assertion::EndLine
                } else {
                    Assertion::EndText
                });
            }
            '.' => {
                parser.offset += 1;
                let newline = parser.flags.dot_newline;
                parser.current.push(Node::Any { newline }, 1);
            }
            '[' => parser.parse_bracket_class()?,
            '*' | '+' | '?' => {
                parser.offset += 1;
                let (min, max) = match c {
                    '*' => (0, None),
                    '+' => (1, None),
                    _ => (0, Some(1)),
                };
                parser.wrap_last_item_in_repetition(start, last_repeat, min, max)?;
                repeat = Some(start);
            }
            '{' => match parser.parse_repeat_counts() {
                None => {
                    parser.offset += 1;
                    parser.push_literal('{');
                }
                Some((min, max)) => {
                    let is_valid =
                        min <= MAX_REPEAT && max.is_none_or(|max| max <= MAX_REPEAT && min <= max);
                    if !is_valid {
                        return Err(RegexError::new(
                            "invalid repeat count",
                            parser.pattern_consumed_since(start),
                        ));
                    }
                    parser.wrap_last_item_in_repetition(start, last_repeat, min, max)?;
                    repeat = Some(start);
                }
            },
            '\\' => parser.parse_backslash_sequence()?,
            c => {
                parser.offset += c.len_utf8();
                parser.push_literal(c);
            }
        }
        last_repeat = repeat;
    }

    if !parser.outer_groups.is_empty() {
        return Err(RegexError::new("missing closing )", pattern));
    }
    Ok(parser.current.into_regex_node_and_nested_repeat_count().0)
}

impl<'a> Parser<'a> {
    fn remaining_input(&self) -> &'a str {
        &self.pattern[self.offset..]
    }

    fn pattern_consumed_since(&self, start: usize) -> &'a str {
        &self.pattern[start..self.offset]
    }

    fn peek(&self) -> Option<char> {
        self.remaining_input().chars().next()
    }

    fn next_char(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.offset += c.len_utf8();
        Some(c)
    }

    fn consume_prefix(&mut self, text: &str) -> bool {
        let found = self.remaining_input().starts_with(text);
        self.offset += if found { text.len() } else { 0 };
        found
    }

    fn push_literal(&mut self, c: char) {
        let fold = self.flags.fold;
        self.current.push(Node::Literal { c, fold }, 1);
    }

    /// Pushes a literal by its code point, which may be a surrogate that never occurs in text.
    fn push_code_point(&mut self, code: u32) {
        match char::from_u32(code) {
            Some(c) => self.push_literal(c),
            None => {
                let items = vec![ClassItem::Range(code, code)];
                self.current.push(
                    Node::Class {
                        items,
                        negated: false,
                        fold: false,
                    },
                    1,
                );
            }
        }
    }

    fn push_zero_width_assertion(&mut self, assertion: Assertion) {
        self.current.push(Node::Assertion(assertion), 1);
    }

    fn begin_regex_group(&mut self, capture: Option<Option<String>>) -> Result<(), RegexError> {
        if self.outer_groups.len() >= MAX_DEPTH {
            return Err(RegexError::new("expression nests too deeply", self.pattern));
        }
        let group = OpenGroup::new(self.flags, capture);
        self.outer_groups
            .push(std::mem::replace(&mut self.current, group));
        Ok(())
    }

    fn end_regex_group(&mut self) -> Result<(), RegexError> {
        let Some(outer) = self.outer_groups.pop() else {
            return Err(RegexError::new("unexpected )", self.pattern));
        };
        self.offset += 1;
        let group = std::mem::replace(&mut self.current, outer);
        self.flags = group.flags;
        let (node, weight) = group.into_regex_node_and_nested_repeat_count();
        self.current.push(node, weight);
        Ok(())
    }

    /// Parses a construct that starts with `(?`: a named group, or flags with or without a group.
    fn parse_flags_or_group(&mut self) -> Result<(), RegexError> {
        let start = self.offset;
        let text = self.remaining_input();
        let name_start = match text.as_bytes() {
            [_, _, b'P', b'<', _, ..] => Some(4),
            [_, _, b'<', _, ..] => Some(3),
            _ => None,
        };
        if let Some(name_start) = name_start {
            let end = text
                .find('>')
                .ok_or_else(|| RegexError::new("invalid named capture", text))?;
            let name = text.get(name_start..end).unwrap_or("");
            if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
                return Err(RegexError::new("invalid named capture", &text[..=end]));
            }
            self.offset += end + 1;
            return self.begin_regex_group(Some(Some(name.to_owned())));
        }

        self.offset += 2;
        let mut flags = self.flags;
        let mut is_enabling = true;
        let mut has_flag = false;
        while let Some(c) = self.next_char() {
            match c {
                'i' => flags.fold = is_enabling,
                'm' => flags.multi_line = is_enabling,
                's' => flags.dot_newline = is_enabling,
                'U' => flags.ungreedy = is_enabling,
                '-' if is_enabling => {
                    (is_enabling, has_flag) = (false, false);
                    continue;
                }
                ':' | ')' if is_enabling || has_flag => {
                    if c == ':' {
                        self.begin_regex_group(None)?;
                    }
                    self.flags = flags;
                    return Ok(());
                }
                _ => break,
            }
            has_flag = true;
        }
        Err(RegexError::new(
            "invalid or unsupported Perl syntax",
            self.pattern_consumed_since(start),
        ))
    }

    /// Applies a repetition operator such as `*` to the last parsed subexpression. The operator
    /// starts at `start` and has been consumed, except for a trailing `?`.
    fn wrap_last_item_in_repetition(
        &mut self,
        start: usize,
        last_repeat: Option<usize>,
        min: u32,
        max: Option<u32>,
    ) -> Result<(), RegexError> {
        let greedy = self.consume_prefix("?") == self.flags.ungreedy;
        if let Some(last_repeat) = last_repeat {
            return Err(RegexError::new(
                "invalid nested repetition operator",
                self.pattern_consumed_since(last_repeat),
            ));
        }

        let missing = RegexError::new(
            "missing argument to repetition operator",
            self.pattern_consumed_since(start),
        );
        let inner = Box::new(self.current.branch.pop().ok_or(missing)?);

        let is_counted =
            self.pattern.as_bytes()[start] == b'{' && (min >= 2 || max.is_some_and(|max| max >= 2));
        let factor = match max {
            _ if self.pattern.as_bytes()[start] != b'{' => 1,
            Some(max) => max.max(1),
            None => min.max(1),
        };
        let weight = self.current.last_weight.saturating_mul(factor);
        if is_counted && weight > MAX_REPEAT {
            return Err(RegexError::new(
                "invalid repeat count",
                self.pattern_consumed_since(start),
            ));
        }

        self.current.push(
            Node::Repeat {
                inner,
                min,
                max,
                greedy,
            },
            weight,
        );
        Ok(())
    }

    /// Parses `{n}`, `{n,}` or `{n,m}`. Consumes nothing if the input is none of them.
    fn parse_repeat_counts(&mut self) -> Option<(u32, Option<u32>)> {
        let body = &self.remaining_input()[1..];
        let (min, rest) = parse_repeat_count(body)?;
        let (max, rest) = match rest.strip_prefix(',') {
            None => (Some(min), rest),
            Some(rest) if rest.starts_with('}') => (None, rest),
            Some(rest) => parse_repeat_count(rest).map(|(max, rest)| (Some(max), rest))?,
        };
        let rest = rest.strip_prefix('}')?;
        self.offset = self.pattern.len() - rest.len();
        Some((min, max))
    }

    fn parse_backslash_sequence(&mut self) -> Result<(), RegexError> {
        let assertion = match self.remaining_input().as_bytes().get(1) {
            Some(b'A') => Some(Assertion::BeginText),
            Some(b'z') => Some(Assertion::EndText),
            Some(b'b') => Some(Assertion::WordBoundary),
            Some(b'B') => Some(Assertion::NoWordBoundary),
            Some(b'C') => {
                return Err(RegexError::new(
                    "invalid escape sequence",
                    &self.remaining_input()[..2],
                ));
            }
            Some(b'Q') => {
                let body = &self.remaining_input()[2..];
                let (literal, length) = match body.find("\\E") {
                    Some(end) => (&body[..end], end + 2),
                    None => (body, body.len()),
                };
                literal.chars().for_each(|c| self.push_literal(c));
                self.offset += 2 + length;
                return Ok(());
            }
            _ => None,
        };

        if let Some(assertion) = assertion {
            self.offset += 2;
            self.push_zero_width_assertion(assertion);
            return Ok(());
        }

        if let Some(item) = self.parse_class_escape()? {
            if self.flags.fold {
                self.count_large_char_class()?;
            }
            let node = Node::Class {
                items: vec![item],
                negated: false,
                fold: self.flags.fold,
            };
            self.current.push(node, 1);
            return Ok(());
        }

        let code = self.parse_escape()?;
        self.push_code_point(code);
        Ok(())
    }

    /// Parses a class escape such as `\d` or `\p{…}`, inside or outside brackets.
    fn parse_class_escape(&mut self) -> Result<Option<ClassItem>, RegexError> {
        let [b'\\', letter, ..] = self.remaining_input().as_bytes() else {
            return Ok(None);
        };
        let (ranges, negated): (&[(u8, u8)], bool) = match letter {
            b'd' | b'D' => (&[(b'0', b'9')], *letter == b'D'),
            b's' | b'S' => (
                &[(b'\t', b'\n'), (12, b'\r'), (b' ', b' ')],
                *letter == b'S',
            ),
            b'w' | b'W' => (WORD_RANGES, *letter == b'W'),
            b'p' | b'P' => return self.parse_unicode_class(*letter == b'P').map(Some),
            _ => return Ok(None),
        };
        self.offset += 2;
        Ok(Some(ClassItem::Ascii { ranges, negated }))
    }

    fn count_large_char_class(&mut self) -> Result<(), RegexError> {
        self.large_classes += 1;
        if self.large_classes > MAX_LARGE_CLASSES {
            return Err(RegexError::new("expression too large", self.pattern));
        }
        Ok(())
    }

    fn parse_unicode_class(&mut self, mut negated: bool) -> Result<ClassItem, RegexError> {
        self.count_large_char_class()?;
        let start = self.offset;
        self.offset += 2;

        let fail = |part: &str| Err(RegexError::new("invalid character class range", part));
        let mut name = match self.next_char() {
            None => return fail(self.pattern_consumed_since(start)),
            Some('{') => {
                let Some(end) = self.remaining_input().find('}') else {
                    return fail(&self.pattern[start..]);
                };
                let name = &self.remaining_input()[..end];
                self.offset += end + 1;
                name
            }
            Some(_) => &self.pattern[start + 2..self.offset],
        };

        if let Some(plain) = name.strip_prefix('^') {
            (name, negated) = (plain, !negated);
        }
        if !unicode::is_known_unicode_class(name) {
            return fail(self.pattern_consumed_since(start));
        }
        Ok(ClassItem::Unicode {
            name: name.to_owned(),
            negated,
        })
    }

    /// Parses an escape sequence and returns its code point.
    fn parse_escape(&mut self) -> Result<u32, RegexError> {
        let start = self.offset;
        self.offset += 1;
        let Some(c) = self.next_char() else {
            return Err(RegexError::new(
                "trailing backslash at end of expression",
                "",
            ));
        };

        let octal = |b: Option<&u8>| {
            b.copied()
                .filter(|b| (b'0'..=b'7').contains(b))
                .map(|b| u32::from(b - b'0'))
        };
        let code = match c {
            '0'..='7' if c == '0' || octal(self.remaining_input().as_bytes().first()).is_some() => {
                let mut code = u32::from(c) - u32::from('0');
                for _ in 0..2 {
                    let Some(digit) = octal(self.remaining_input().as_bytes().first()) else {
                        break;
                    };
                    code = code * 8 + digit;
                    self.offset += 1;
                }
                Some(code)
            }
            'x' => self.parse_hex_escape(),
            'a' => Some(7),
            'f' => Some(12),
            'n' => Some(10),
            'r' => Some(13),
            't' => Some(9),
            'v' => Some(11),
            _ if c.is_ascii() && !c.is_ascii_alphanumeric() => Some(u32::from(c)),
            _ => None,
        };
        code.ok_or_else(|| {
            RegexError::new(
                "invalid escape sequence",
                self.pattern_consumed_since(start),
            )
        })
    }

    /// Parses the digits after `\x`: two hexadecimal digits, or any number of them in braces.
    fn parse_hex_escape(&mut self) -> Option<u32> {
        if self.consume_prefix("{") {
            let mut code = 0u32;
            let mut has_digit = false;
            loop {
                match self.next_char()? {
                    '}' => return has_digit.then_some(code),
                    c => code = code * 16 + c.to_digit(16)?,
                }
                has_digit = true;
                if code > u32::from(char::MAX) {
                    return None;
                }
            }
        }

        let first = self.next_char()?;
        let second = self.next_char()?;
        Some(first.to_digit(16)? * 16 + second.to_digit(16)?)
    }

    /// Parses a bracketed character class.
    fn parse_bracket_class(&mut self) -> Result<(), RegexError> {
        let start = self.offset;
        self.offset += 1;
        let negated = self.consume_prefix("^");

        let mut items = Vec::new();
        let mut first = true;
        while first || !self.remaining_input().starts_with(']') {
            first = false;
            if let Some(item) = self.parse_posix_class()? {
                items.push(item);
            } else if let Some(item) = self.parse_class_escape()? {
                items.push(item);
            } else {
                let range_start = self.offset;
                let low = self.parse_class_char(start)?;
                let mut high = low;
                let rest = self.remaining_input().as_bytes();
                if rest.len() >= 2 && rest[0] == b'-' && rest[1] != b']' {
                    self.offset += 1;
                    high = self.parse_class_char(start)?;
                    if high < low {
                        return Err(RegexError::new(
                            "invalid character class range",
                            self.pattern_consumed_since(range_start),
                        ));
                    }
                }
                items.push(ClassItem::Range(low, high));
            }
        }

        self.offset += 1;
        let fold = self.flags.fold;
        if fold {
            self.count_large_char_class()?;
        }
        self.current.push(
            Node::Class {
                items,
                negated,
                fold,
            },
            1,
        );
        Ok(())
    }

    fn parse_class_char(&mut self, class_start: usize) -> Result<u32, RegexError> {
        match self.peek() {
            None => Err(RegexError::new(
                "missing closing ]",
                &self.pattern[class_start..],
            )),
            Some('\\') => self.parse_escape(),
            Some(c) => {
                self.offset += c.len_utf8();
                Ok(u32::from(c))
            }
        }
    }

    /// Parses a POSIX class, `[:name:]`.
    fn parse_posix_class(&mut self) -> Result<Option<ClassItem>, RegexError> {
        let rest = self.remaining_input();
        let Some(end) = rest.strip_prefix("[:").and_then(|body| body.find(":]")) else {
            return Ok(None);
        };
        let name = &rest[2..2 + end];
        let (name, negated) = name
            .strip_prefix('^')
            .map_or((name, false), |name| (name, true));

        let ranges: &[(u8, u8)] = match name {
            "alnum" => &[(b'0', b'9'), (b'A', b'Z'), (b'a', b'z')],
            "alpha" => &[(b'A', b'Z'), (b'a', b'z')],
            "ascii" => &[(0, 0x7f)],
            "blank" => &[(b'\t', b'\t'), (b' ', b' ')],
            "cntrl" => &[(0, 0x1f), (0x7f, 0x7f)],
            "digit" => &[(b'0', b'9')],
            "graph" => &[(b'!', b'~')],
            "lower" => &[(b'a', b'z')],
            "print" => &[(b' ', b'~')],
            "punct" => &[(b'!', b'/'), (b':', b'@'), (b'[', b'`'), (b'{', b'~')],
            "space" => &[(b'\t', b'\r'), (b' ', b' ')],
            "upper" => &[(b'A', b'Z')],
            "word" => WORD_RANGES,
            "xdigit" => &[(b'0', b'9'), (b'A', b'F'), (b'a', b'f')],
            _ => {
                return Err(RegexError::new(
                    "invalid character class range",
                    &rest[..end + 4],
                ));
            }
        };

        self.offset += end + 4;
        Ok(Some(ClassItem::Ascii { ranges, negated }))
    }
}

const WORD_RANGES: &[(u8, u8)] = &[(b'0', b'9'), (b'A', b'Z'), (b'_', b'_'), (b'a', b'z')];

/// Parses an integer without leading zeros, and returns it with the remaining text. Saturates at
/// [`u32::MAX`].
fn parse_repeat_count(text: &str) -> Option<(u32, &str)> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    if digits == 0 || digits > 1 && text.starts_with('0') {
        return None;
    }
    Some((text[..digits].parse().unwrap_or(u32::MAX), &text[digits..]))
}
