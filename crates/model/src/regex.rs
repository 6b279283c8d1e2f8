//! RE2 expressions as Prometheus uses them: fully anchored, `.` matches newlines, Go's syntax and
//! classes.
//!
//! Patterns are read by a dedicated parser of Go's syntax (`syntax.rs`), because Go and the `regex`
//! crate each accept patterns that the other rejects, and interpret some differently. The tree is
//! translated for the `regex` crate (`translate.rs`) and analysed for patterns that need no engine
//! (`plan.rs`): literals, sets of literals, prefixes, suffixes and substrings. Both engines take
//! linear time, so no pattern causes catastrophic backtracking.
//!
//! Replacement templates are in `relabel` and `engine`.

mod allowance;
mod cache;
mod fold;
mod plan;
mod syntax;
mod translate;
mod unicode;

#[cfg(test)]
mod tests;

use std::sync::{Arc, LazyLock};

pub use allowance::{Allowance, current_allowance, poll_with_allowance, with_allowance};
use plan::Plan;

/// The maximum size of a compiled regular expression in bytes.
const SIZE_LIMIT: usize = 10 << 20;
/// The maximum size of the cache of a lazy DFA in bytes.
const DFA_SIZE_LIMIT: usize = 4 << 20;
/// The nesting limit of the `regex` crate's engine. Each level that the parser allows can become
/// four: a group, its alternatives, a repetition and the group around its operand.
const NEST_LIMIT: u32 = 4 * syntax::MAX_DEPTH as u32;

/// An invalid pattern. The message matches that of Go's `regexp` wherever Go also reports an error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RegexError(pub String);

impl RegexError {
    fn new(reason: &str, part: &str) -> Self {
        Self(format!("error parsing regexp: {reason}: `{part}`"))
    }
}

/// A fully anchored regular expression. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Regex {
    plan: Arc<Plan>,
    /// The compiled regex engine. It is shared, because a clone would have to rebuild the states of
    /// its automaton.
    engine: Arc<Engine>,
}

#[derive(Debug)]
enum Engine {
    /// No regex engine was compiled: a fast path decides every match, and captures were not
    /// requested.
    None,
    /// A byte-based regex engine without captures. It is cheaper to compile, because `.*` repeats
    /// bytes instead of characters.
    Bytes(regex::bytes::Regex),
    /// A regex engine that supports capture groups.
    Text(regex::Regex),
}

/// Builds the engine of `pattern` with the lowest size limit that it fits, and reserves that much.
/// The `regex` crate does not tell the size otherwise. Returns the engine and the limit.
fn build_within_allowance<T>(
    pattern: &str,
    mut build: impl FnMut(usize) -> Result<T, regex::Error>,
) -> Result<(T, usize), RegexError> {
    let mut size = cache::SIZE_LIMIT;
    // After a refusal, a parser that collects errors must not go on compiling.
    while allowance::reserve(0) {
        match build(size) {
            Ok(engine) if allowance::reserve(size) => return Ok((engine, size)),
            Ok(_) => break,
            Err(regex::Error::CompiledTooBig(_)) if size < SIZE_LIMIT => {
                size = SIZE_LIMIT.min(size * 4)
            }
            Err(error) => return Err(convert_regex_compile_error(&error, pattern)),
        }
    }
    Err(RegexError::new("no memory for the expression", pattern))
}

impl Regex {
    /// Compiles `pattern` anchored at both ends, for matching and captures.
    pub fn compile_anchored(pattern: &str) -> Result<Self, RegexError> {
        let tree = syntax::parse_go_regex(pattern)?;
        let mut builder =
            regex::RegexBuilder::new(&translate::to_anchored_regex_pattern(&tree, false));
        builder
            .dfa_size_limit(DFA_SIZE_LIMIT)
            .nest_limit(NEST_LIMIT);
        let (engine, _) = build_within_allowance(pattern, |size| builder.size_limit(size).build())?;
        Ok(Self {
            plan: Arc::new(plan::choose_regex_matching_strategy(&tree)),
            engine: Arc::new(Engine::Text(engine)),
        })
    }

    /// Like [`Regex::compile_anchored`], but without capture groups: [`Regex::captures`] always
    /// returns `None`. Patterns that a fast path can match are not compiled, which saves most of
    /// the time and allows large sets of literals.
    pub fn compile_without_captures(pattern: &str) -> Result<Self, RegexError> {
        if let Some(cached) = cache::get_cached_regex(pattern) {
            return Ok(cached);
        }

        let tree = syntax::parse_go_regex(pattern)?;
        let plan = Arc::new(plan::choose_regex_matching_strategy(&tree));
        if !plan.needs_regex_engine() {
            return Ok(Self {
                plan,
                engine: Arc::new(Engine::None),
            });
        }

        let mut builder =
            regex::bytes::RegexBuilder::new(&translate::to_anchored_regex_pattern(&tree, true));
        let is_cacheable =
            |size| size == cache::SIZE_LIMIT && pattern.len() <= cache::MAX_PATTERN_BYTES;
        let (engine, size) = build_within_allowance(pattern, |size| {
            let dfa_size = match is_cacheable(size) {
                true => cache::DFA_SIZE_LIMIT,
                false => DFA_SIZE_LIMIT,
            };
            (builder
                .size_limit(size)
                .dfa_size_limit(dfa_size)
                .nest_limit(NEST_LIMIT))
            .build()
        })?;
        let engine = Arc::new(Engine::Bytes(engine));
        let regex = Self { plan, engine };
        if is_cacheable(size) {
            cache::insert_regex_into_cache(pattern, &regex);
        }
        Ok(regex)
    }

    /// Compiles `pattern` like Go's `regexp.Compile`: it matches anywhere in a text, and `.` does
    /// not match a newline.
    pub fn compile_unanchored(pattern: &str) -> Result<regex::Regex, RegexError> {
        // Parse the pattern alone first, so that an unbalanced parenthesis cannot close the
        // enclosing group.
        syntax::parse_go_regex(pattern)?;
        let tree = syntax::parse_go_regex(&format!("(?-s:{pattern})"))?;
        regex::RegexBuilder::new(&translate::to_unanchored_regex_pattern(&tree))
            .size_limit(SIZE_LIMIT)
            .dfa_size_limit(DFA_SIZE_LIMIT)
            .nest_limit(NEST_LIMIT)
            .build()
            .map_err(|error| convert_regex_compile_error(&error, pattern))
    }

    /// Whether the whole of `text` matches the regular expression.
    pub fn is_match(&self, text: &str) -> bool {
        match (
            self.plan.try_match_without_regex_engine(text),
            &*self.engine,
        ) {
            (Some(is_match), _) => is_match,
            (None, Engine::Bytes(engine)) => engine.is_match(text.as_bytes()),
            (None, Engine::Text(engine)) => engine.is_match(text),
            (None, Engine::None) => false,
        }
    }

    /// Returns the capture groups if the whole of `text` matches.
    pub fn captures<'t>(&self, text: &'t str) -> Option<regex::Captures<'t>> {
        match &*self.engine {
            Engine::Text(engine)
                if self.plan.try_match_without_regex_engine(text) != Some(false) =>
            {
                engine.captures(text)
            }
            _ => None,
        }
    }

    /// Returns all matching strings, sorted and deduplicated, if there are few enough to list.
    pub fn matching_literal_set(&self) -> Option<&[String]> {
        self.plan.literal_set()
    }

    /// Returns a literal prefix that every matching string starts with; empty if none is known.
    pub fn literal_prefix(&self) -> &str {
        self.plan.literal_prefix()
    }

    /// Returns a text that every matching string contains; empty if none is known.
    pub fn required_substring(&self) -> &str {
        self.plan.required_substring()
    }

    /// Whether every text matches, as with `.*`.
    pub fn matches_any_string(&self) -> bool {
        self.plan.matches_every_string()
    }
}

fn convert_regex_compile_error(error: &regex::Error, pattern: &str) -> RegexError {
    match error {
        regex::Error::CompiledTooBig(_) => RegexError::new("expression too large", pattern),
        other => RegexError(format!("error parsing regexp: {other}")),
    }
}

/// Whether Go prints `c` unescaped in a quoted string (`unicode.IsPrint`): letters, marks, numbers,
/// punctuation, symbols, and the ASCII space.
pub fn is_printable(c: char) -> bool {
    static PRINTABLE: LazyLock<Option<regex::Regex>> =
        LazyLock::new(|| regex::Regex::new(r"[\p{L}\p{M}\p{N}\p{P}\p{S}]").ok());
    match c {
        ' '..='~' => true,
        _ if c.is_ascii() => false,
        _ => PRINTABLE
            .as_ref()
            .is_some_and(|r| r.is_match(c.encode_utf8(&mut [0; 4]))),
    }
}

/// Whether `c` is a letter (`unicode.IsLetter`).
pub fn is_letter(c: char) -> bool {
    static LETTER: LazyLock<Option<regex::Regex>> =
        LazyLock::new(|| regex::Regex::new(r"\p{L}").ok());
    match c {
        _ if c.is_ascii() => c.is_ascii_alphabetic(),
        _ => LETTER
            .as_ref()
            .is_some_and(|r| r.is_match(c.encode_utf8(&mut [0; 4]))),
    }
}
