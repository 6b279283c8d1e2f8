//! The entries of a tenant's `blocked_queries`.

use crate::regex::{Regex, RegexError};

/// What a request asks for, as far as it decides whether the request is blocked.
#[derive(Clone, Copy, Debug)]
pub struct QueryShape<'a> {
    /// The expression as the client wrote it.
    pub text: &'a str,
    /// The expression in canonical form.
    pub canonical_text: &'a str,
    /// The start of the requested time range in ms; equal to the end for an instant query.
    pub start_ms: i64,
    /// The end of the requested time range in ms.
    pub end_ms: i64,
    /// The step of a range query in ms; `None` for other requests.
    pub step_ms: Option<i64>,
}

/// The expressions that an entry of `blocked_queries` matches.
#[derive(Clone, Debug)]
pub struct QueryPattern {
    text: String,
    regex: Option<Regex>,
}

impl QueryPattern {
    /// Returns the pattern that matches one expression, which must be in canonical form.
    pub fn from_canonical_expression(text: String) -> Self {
        Self { text, regex: None }
    }

    /// Returns the pattern that matches the expressions that `text`, a regular expression, matches
    /// in full.
    pub fn from_regex(text: String) -> Result<Self, RegexError> {
        let regex = Some(Regex::compile_without_captures(&text)?);
        Ok(Self { text, regex })
    }

    /// Returns the expression or the regular expression.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether the pattern is a regular expression.
    pub fn is_regex(&self) -> bool {
        self.regex.is_some()
    }

    /// As in Mimir, a regular expression also matches its own text.
    fn matches(&self, expression: &str) -> bool {
        let matches_regex = |regex: &Regex| regex.is_match(expression);
        self.text == expression || self.regex.as_ref().is_some_and(matches_regex)
    }
}

impl PartialEq for QueryPattern {
    fn eq(&self, other: &Self) -> bool {
        (&self.text, self.is_regex()) == (&other.text, other.is_regex())
    }
}

impl Eq for QueryPattern {}

/// An entry of `blocked_queries`. It blocks the requests that satisfy all its conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedQuery {
    /// The expressions that are blocked.
    pub pattern: QueryPattern,
    /// The explanation for the client; may be empty.
    pub reason: String,
    /// Unless 0, only requests for a longer time range are blocked. In ms.
    pub time_range_longer_than: i64,
    /// Unless 0, only range queries with a shorter step are blocked. In ms.
    pub step_size_shorter_than: i64,
    /// Whether only range queries are blocked whose start or end is not a multiple of their step.
    pub unaligned_range_queries: bool,
}

impl BlockedQuery {
    /// Whether this entry blocks `query`.
    pub fn blocks(&self, query: &QueryShape<'_>) -> bool {
        let is_long = query.end_ms.saturating_sub(query.start_ms) > self.time_range_longer_than;
        let is_fine = |step| step < self.step_size_shorter_than;
        let is_unaligned = |step| query.start_ms % step != 0 || query.end_ms % step != 0;

        (self.time_range_longer_than == 0 || is_long)
            && (self.step_size_shorter_than == 0 || query.step_ms.is_some_and(is_fine))
            && (!self.unaligned_range_queries || query.step_ms.is_some_and(is_unaligned))
            && (self.pattern.matches(query.canonical_text)
                || self.pattern.matches(query.text.trim()))
    }

    /// Returns the text by which nodes compare this entry. The reason does not affect results.
    pub(super) fn format_for_config_drift_detection(&self) -> String {
        let conditions = (
            self.pattern.as_str(),
            self.pattern.is_regex(),
            self.time_range_longer_than,
            self.step_size_shorter_than,
            self.unaligned_range_queries,
        );
        format!("{conditions:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INSTANT: QueryShape<'_> = QueryShape {
        text: " sum(up)by(job)\n",
        canonical_text: "sum by (job) (up)",
        start_ms: 61_000,
        end_ms: 61_000,
        step_ms: None,
    };

    fn entry_for_regex(regex: &str) -> BlockedQuery {
        BlockedQuery {
            pattern: QueryPattern::from_regex(regex.into()).unwrap(),
            reason: String::new(),
            time_range_longer_than: 0,
            step_size_shorter_than: 0,
            unaligned_range_queries: false,
        }
    }

    #[test]
    fn regex_must_match_the_whole_written_or_canonical_text() {
        for (regex, is_blocked) in [
            (r"sum by .*", true),
            (r"sum\(up\).*", true),
            ("sum by (job) (up)", true),
            ("up", false),
        ] {
            assert_eq!(
                entry_for_regex(regex).blocks(&INSTANT),
                is_blocked,
                "{regex}"
            );
        }
    }

    #[test]
    fn conditions_on_range_and_step_spare_instant_queries() {
        let range = |start_ms, step_ms| QueryShape {
            start_ms,
            end_ms: 120_000,
            step_ms: Some(step_ms),
            ..INSTANT
        };
        let long = BlockedQuery {
            time_range_longer_than: 60_000,
            ..entry_for_regex(".*")
        };
        let fine = BlockedQuery {
            step_size_shorter_than: 60_000,
            ..entry_for_regex(".*")
        };
        let unaligned = BlockedQuery {
            unaligned_range_queries: true,
            ..entry_for_regex(".*")
        };

        for entry in [long, fine, unaligned] {
            assert!(entry.blocks(&range(1, 1_000)), "{entry:?}");
            assert!(!entry.blocks(&range(60_000, 60_000)), "{entry:?}");
            assert!(!entry.blocks(&INSTANT), "{entry:?}");
        }
    }
}
