//! Reads a tenant's `blocked_queries`, which have the same keys as in Mimir.

use model::limits::{BlockedQuery, QueryPattern};

use crate::section::Section;

const KEY: &str = "blocked_queries";

/// Adds the entries under `blocked_queries` to the `inherited` ones, so that blocking one more query
/// during an incident never unblocks another. Only an empty list removes the inherited entries.
pub(super) fn read_blocked_queries(section: &mut Section<'_>, inherited: &mut Vec<BlockedQuery>) {
    if section.consume_non_null_yaml_value(KEY).is_none() {
        return;
    }

    let mut entries = Vec::new();
    section.read_subsections(KEY, "empty or null entry in blocked_queries", |mut item| {
        let pattern = read_pattern(&mut item);
        let reason = item.read_text("reason").unwrap_or_default();
        let time_range_longer_than = item.read_duration_or("time_range_longer_than", 0);
        let step_size_shorter_than = item.read_duration_or("step_size_shorter_than", 0);
        let unaligned_range_queries = item.read_bool("unaligned_range_queries") == Some(true);
        match pattern {
            Ok(pattern) => entries.push(BlockedQuery {
                pattern,
                reason,
                time_range_longer_than,
                step_size_shorter_than,
                unaligned_range_queries,
            }),
            Err(error) => item.report_validation_error("pattern", error),
        }
        item.into_effective_config()
    });

    if !entries.is_empty() {
        entries.append(inherited);
    }
    *inherited = entries;
}

fn read_pattern(item: &mut Section<'_>) -> Result<QueryPattern, String> {
    let text = item.read_text("pattern").unwrap_or_default();
    let is_regex = item.read_bool("regex") == Some(true);
    match text.trim() {
        "" => Err("a blocked query requires a pattern".into()),
        regex if is_regex => QueryPattern::from_regex(regex.to_owned())
            .map_err(|error| format!("invalid regular expression of a blocked query: {error}")),
        expression => promql::parse(expression, &promql::ParseOptions::ALL)
            .map(|expr| QueryPattern::from_canonical_expression(expr.to_string()))
            .map_err(|error| {
                format!("the pattern is not a PromQL expression, and regex is not true: {error}")
            }),
    }
}
