//! Fast paths for patterns that need no regex engine: sets of literals (`a|b|c[de]`) and literals
//! with wildcards (`5..`, `a.*`, `.*b.+c`). For other patterns, the literal prefix that every match
//! requires is extracted.

use std::fmt;

use memchr::memmem::Finder;

use super::syntax::{Assertion, Node};

/// The maximum number of strings in a set that is expanded from a product such as `[ab][cd]`.
const MAX_PRODUCT: usize = 256;
/// The maximum number of alternatives of a plain alternation that is turned into a set.
const MAX_ALTERNATIVES: usize = 1 << 20;
/// The maximum length of a pattern part that contains `.` wildcards. It is limited because such a
/// part is tried at every position of the text.
const MAX_DOTTED_LEN: usize = 64;
/// The maximum total size in bytes of the strings expanded from a pattern such as `[ab][cd]`.
const MAX_PRODUCT_BYTES: usize = 64 << 10;

/// The strategy for matching a pattern.
#[derive(Debug)]
pub(super) enum Plan {
    /// The pattern is a set of literals: the text must equal one of these sorted strings.
    Set { texts: Vec<String>, prefix: String },
    /// The pattern consists of fixed-length parts separated by gaps (`.*`).
    Gaps(Gaps),
    /// The pattern needs the regex engine, which runs only if the text starts with `prefix`.
    Engine { prefix: Prefix },
}

/// What every match of a pattern starts with.
pub(super) struct Prefix {
    literal: String,
    /// ASCII characters that may have any case, as in `(?i)error.*`.
    in_any_case: String,
}

/// See [`Literal`] for why this shows no more.
impl fmt::Debug for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.literal, f)
    }
}

impl Prefix {
    fn of(node: &Node) -> Self {
        let mut literal = String::new();
        append_regex_literal_prefix(node, &mut literal);
        let nodes = match node {
            Node::Concat(nodes) if literal.is_empty() => strip_regex_anchors(nodes),
            _ => &[],
        };
        let in_any_case = nodes.iter().map_while(|node| match node {
            Node::Literal { c, .. } if c.is_ascii() => Some(*c),
            _ => None,
        });
        Self {
            literal,
            in_any_case: in_any_case.collect(),
        }
    }

    fn may_start(&self, text: &str) -> bool {
        // Some other characters, such as the Kelvin sign, are a case of an ASCII letter.
        let mut pairs = text
            .bytes()
            .take_while(u8::is_ascii)
            .zip(self.in_any_case.bytes());
        (self.literal.is_empty() || text.starts_with(&self.literal))
            && pairs.all(|(found, wanted)| found.eq_ignore_ascii_case(&wanted))
    }
}

/// A pattern of fixed-length parts separated by gaps (`.*`). A matching text starts with the first
/// part, ends with the last, and contains the others in order. A single part must match the whole
/// text.
#[derive(Debug)]
pub(super) struct Gaps {
    first: Part,
    middle: Vec<Part>,
    last: Option<Part>,
}

/// A part of a pattern that matches a fixed number of characters.
#[derive(Debug)]
enum Part {
    Literal(Literal),
    /// A part with `.` wildcards, each represented by `None`.
    Dotted(Vec<Option<char>>),
}

struct Literal {
    text: String,
    finder: Box<Finder<'static>>,
}

/// The fingerprints of scrape jobs include this output, and nodes of all versions compare them.
impl fmt::Debug for Literal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}

/// Chooses the matching strategy for the tree of an anchored expression.
pub(super) fn choose_regex_matching_strategy(node: &Node) -> Plan {
    if let Some(mut texts) = enumerate_strings_matching_regex(node, true) {
        texts.sort_unstable();
        texts.dedup();
        let prefix = common_prefix(&texts);
        return Plan::Set { texts, prefix };
    }
    if let Some(gaps) = split_regex_at_wildcards(node) {
        return Plan::Gaps(gaps);
    }
    Plan::Engine {
        prefix: Prefix::of(node),
    }
}

impl Plan {
    /// Returns whether `text` matches, or `None` if only the regex engine can decide.
    pub(super) fn try_match_without_regex_engine(&self, text: &str) -> Option<bool> {
        match self {
            Self::Set { texts, .. } if texts.len() <= 4 => Some(texts.iter().any(|t| t == text)),
            Self::Set { texts, .. } => {
                Some(texts.binary_search_by(|t| t.as_str().cmp(text)).is_ok())
            }
            Self::Gaps(gaps) => Some(gaps.matches(text)),
            Self::Engine { prefix } if prefix.may_start(text) => None,
            Self::Engine { .. } => Some(false),
        }
    }

    pub(super) fn needs_regex_engine(&self) -> bool {
        matches!(self, Self::Engine { .. })
    }

    pub(super) fn literal_set(&self) -> Option<&[String]> {
        match self {
            Self::Set { texts, .. } => Some(texts),
            _ => None,
        }
    }

    pub(super) fn literal_prefix(&self) -> &str {
        match self {
            Self::Set { prefix, .. } => prefix,
            Self::Engine { prefix } => &prefix.literal,
            Self::Gaps(gaps) => match &gaps.first {
                Part::Literal(literal) => &literal.text,
                Part::Dotted(_) => "",
            },
        }
    }

    pub(super) fn required_substring(&self) -> &str {
        let Self::Gaps(gaps) = self else { return "" };
        let literals = gaps.middle.iter().chain(&gaps.last).map(|part| match part {
            Part::Literal(literal) => literal.text.as_str(),
            Part::Dotted(_) => "",
        });
        literals.max_by_key(|text| text.len()).unwrap_or_default()
    }

    pub(super) fn matches_every_string(&self) -> bool {
        let is_empty = |part: &Part| matches!(part, Part::Literal(it) if it.text.is_empty());
        match self {
            Self::Gaps(gaps) => {
                is_empty(&gaps.first)
                    && gaps.middle.is_empty()
                    && gaps.last.as_ref().is_some_and(is_empty)
            }
            _ => false,
        }
    }
}

impl Gaps {
    fn matches(&self, text: &str) -> bool {
        let Some(rest) = self.first.strip_matching_prefix(text) else {
            return false;
        };
        let Some(last) = &self.last else {
            return rest.is_empty();
        };
        let Some(mut rest) = last.strip_matching_suffix(rest) else {
            return false;
        };
        for part in &self.middle {
            // Take the leftmost match, which leaves the most text for the remaining parts.
            match part.skip_past_first_match(rest) {
                Some(after) => rest = after,
                None => return false,
            }
        }
        true
    }
}

impl Part {
    fn new(characters: Vec<Option<char>>) -> Option<Self> {
        match characters.iter().copied().collect::<Option<String>>() {
            Some(text) => {
                let finder = Box::new(Finder::new(&text).into_owned());
                Some(Self::Literal(Literal { text, finder }))
            }
            None if characters.len() <= MAX_DOTTED_LEN => Some(Self::Dotted(characters)),
            None => None,
        }
    }

    /// Returns the rest of `text` if it starts with this pattern part.
    fn strip_matching_prefix<'t>(&self, text: &'t str) -> Option<&'t str> {
        match self {
            // Comparing with an empty `String`, whose pointer dangles, is slow on some CPUs.
            Self::Literal(literal) if literal.text.is_empty() => Some(text),
            Self::Literal(literal) => text.strip_prefix(&literal.text),
            Self::Dotted(characters) => {
                let mut rest = text.chars();
                for wanted in characters {
                    let actual = rest.next()?;
                    if wanted.is_some_and(|c| c != actual) {
                        return None;
                    }
                }
                Some(rest.as_str())
            }
        }
    }

    /// Returns the rest of `text` if it ends with this pattern part.
    fn strip_matching_suffix<'t>(&self, text: &'t str) -> Option<&'t str> {
        match self {
            Self::Literal(literal) if literal.text.is_empty() => Some(text),
            Self::Literal(literal) => text.strip_suffix(&literal.text),
            Self::Dotted(characters) => {
                let mut rest = text.chars();
                for wanted in characters.iter().rev() {
                    let actual = rest.next_back()?;
                    if wanted.is_some_and(|c| c != actual) {
                        return None;
                    }
                }
                Some(rest.as_str())
            }
        }
    }

    /// Returns the rest of `text` after the first occurrence of this pattern part.
    fn skip_past_first_match<'t>(&self, text: &'t str) -> Option<&'t str> {
        match self {
            Self::Literal(literal) => {
                (literal.finder.find(text.as_bytes())).map(|at| &text[at + literal.text.len()..])
            }
            Self::Dotted(_) => text
                .char_indices()
                .find_map(|(at, _)| self.strip_matching_prefix(&text[at..])),
        }
    }
}

fn common_prefix(texts: &[String]) -> String {
    let (Some(first), Some(last)) = (texts.first(), texts.last()) else {
        return String::new();
    };
    // The strings are sorted, so the common prefix of the first and the last is common to all.
    first
        .chars()
        .zip(last.chars())
        .take_while(|(a, b)| a == b)
        .map(|(a, _)| a)
        .collect()
}

/// Returns all strings that `node` matches, if they can be listed. `is_root` means that `node` is
/// the whole expression.
fn enumerate_strings_matching_regex(node: &Node, is_root: bool) -> Option<Vec<String>> {
    match node {
        Node::Empty => Some(vec![String::new()]),
        Node::Literal { c, fold: false } => Some(vec![c.to_string()]),
        Node::Class {
            items,
            negated: false,
            fold: false,
        } => {
            let mut texts = Vec::new();
            for item in items {
                let super::syntax::ClassItem::Range(low, high) = item else {
                    return None;
                };
                if (high - low) as usize + texts.len() >= MAX_PRODUCT {
                    return None;
                }
                texts.extend((*low..=*high).filter_map(char::from_u32).map(String::from));
            }
            Some(texts)
        }
        Node::Capture { inner, .. } => enumerate_strings_matching_regex(inner, is_root),
        Node::Concat(nodes) => {
            let nodes = if is_root {
                strip_regex_anchors(nodes)
            } else {
                nodes
            };
            let mut texts = vec![String::new()];
            for node in nodes {
                let parts = enumerate_strings_matching_regex(node, false)?;
                let count = texts.len().checked_mul(parts.len())?;
                let bytes: usize = texts.iter().map(String::len).sum::<usize>() * parts.len();
                if count > MAX_PRODUCT.max(texts.len())
                    && (texts.len() > 1 || parts.len() > MAX_ALTERNATIVES)
                    || bytes > MAX_PRODUCT_BYTES && parts.len() > 1
                {
                    return None;
                }

                match parts.as_slice() {
                    [part] => texts.iter_mut().for_each(|text| text.push_str(part)),
                    _ => {
                        texts = texts
                            .iter()
                            .flat_map(|t| parts.iter().map(move |p| format!("{t}{p}")))
                            .collect();
                    }
                }
            }
            Some(texts)
        }
        Node::Alternate(nodes) => {
            let mut texts = Vec::new();
            for node in nodes {
                texts.extend(enumerate_strings_matching_regex(node, is_root)?);
                if texts.len() > MAX_ALTERNATIVES {
                    return None;
                }
            }
            Some(texts)
        }
        Node::Repeat {
            inner,
            min: 0,
            max: Some(1),
            ..
        } => {
            let mut texts = enumerate_strings_matching_regex(inner, false)?;
            texts.push(String::new());
            Some(texts)
        }
        Node::Literal { .. }
        | Node::Class { .. }
        | Node::Any { .. }
        | Node::Assertion(_)
        | Node::Repeat { .. } => None,
    }
}

/// Removes leading `^` and trailing `$`, which add nothing to an anchored expression.
fn strip_regex_anchors(mut nodes: &[Node]) -> &[Node] {
    while let [Node::Assertion(Assertion::BeginText), rest @ ..] = nodes {
        nodes = rest;
    }
    while let [rest @ .., Node::Assertion(Assertion::EndText)] = nodes {
        nodes = rest;
    }
    nodes
}

fn split_regex_at_wildcards(node: &Node) -> Option<Gaps> {
    // The fixed-length parts of the regex between its `.*` wildcards that were found so far; the
    // last one is still being extended.
    let mut parts = vec![Vec::new()];
    match node {
        Node::Concat(nodes) => {
            for node in strip_regex_anchors(nodes) {
                collect_regex_parts_between_wildcards(node, &mut parts)?;
            }
        }
        _ => collect_regex_parts_between_wildcards(node, &mut parts)?,
    }

    let mut parts = parts.into_iter().map(Part::new);
    let first = parts.next()??;
    let mut middle = parts.collect::<Option<Vec<Part>>>()?;
    let last = middle.pop();
    // Drop empty parts, because `.*.*` is equivalent to `.*`.
    middle.retain(|part| !matches!(part, Part::Literal(it) if it.text.is_empty()));
    Some(Gaps {
        first,
        middle,
        last,
    })
}

fn collect_regex_parts_between_wildcards(
    node: &Node,
    parts: &mut Vec<Vec<Option<char>>>,
) -> Option<()> {
    let current = parts.last_mut()?;
    match node {
        Node::Empty => {}
        Node::Literal { c, fold: false } => current.push(Some(*c)),
        Node::Any { newline: true } => current.push(None),
        Node::Capture { inner, .. } => collect_regex_parts_between_wildcards(inner, parts)?,
        Node::Concat(nodes) => {
            for node in nodes {
                collect_regex_parts_between_wildcards(node, parts)?;
            }
        }
        Node::Repeat {
            inner,
            min,
            max: None,
            ..
        } if matches!(**inner, Node::Any { newline: true }) => {
            current.extend((0..*min).map(|_| None));
            parts.push(Vec::new());
        }
        _ => return None,
    }
    Some(())
}

/// Appends the literal prefix of every match of `node`. Returns `false` if a match may continue
/// after that prefix.
fn append_regex_literal_prefix(node: &Node, prefix: &mut String) -> bool {
    match node {
        Node::Empty | Node::Assertion(Assertion::BeginText) => true,
        Node::Literal { c, fold: false } => {
            prefix.push(*c);
            true
        }
        Node::Capture { inner, .. } => append_regex_literal_prefix(inner, prefix),
        Node::Concat(nodes) => nodes
            .iter()
            .all(|node| append_regex_literal_prefix(node, prefix)),
        Node::Repeat { inner, min, .. } if *min > 0 => {
            append_regex_literal_prefix(inner, prefix);
            false
        }
        Node::Alternate(nodes) => {
            let mut common: Option<String> = None;
            for node in nodes {
                let mut branch_prefix = String::new();
                append_regex_literal_prefix(node, &mut branch_prefix);
                common = Some(match common {
                    None => branch_prefix,
                    Some(common) => common_prefix(&[common, branch_prefix]),
                });
            }
            prefix.push_str(&common.unwrap_or_default());
            false
        }
        Node::Literal { .. }
        | Node::Class { .. }
        | Node::Any { .. }
        | Node::Assertion(_)
        | Node::Repeat { .. } => false,
    }
}
