//! Handles the series that global rules (rules evaluated over all regions) have recorded, in
//! queries over regions.
//!
//! Several regions may have recorded the same series. Such a series gets no region label, so its
//! raw samples are merged at the frontend. A region that receives a fragment over such a series
//! returns the metric name instead of a result, and the frontend plans the query again.

use std::collections::BTreeSet;

use engine::EvalContext;
use engine::distribute::{Part, PartKind, Partial};
use model::scope::{GLOBAL, REGION_LABEL, SCOPE_LABEL};
use model::seam::{SelectRequest, SeriesSource};
use model::{Failure, METRIC_NAME, MatchOp, Matcher};

use super::Federation;
use crate::distributed::candidates;

/// The prefix of the error with which a region rejects a pushed-down query that selects metrics
/// recorded by global rules; a JSON list of their names follows.
const RECORDED_ERROR_PREFIX: &str = "recorded by global rules: ";

/// Whether a selector has `__region__=""`, which selects the series of global rules and no others.
pub(crate) fn selects_only_global_rule_series(matchers: &[Matcher]) -> bool {
    let mut region_matchers = matchers
        .iter()
        .filter(|matcher| matcher.name() == REGION_LABEL);
    region_matchers.clone().all(Matcher::matches_empty)
        && region_matchers.any(|matcher| matcher.match_op() == MatchOp::Equal)
}

/// Returns the metric name of a selector that has a name and no region matcher. Such a selector
/// also selects the series of global rules.
pub(crate) fn selected_metric_name(matchers: &[Matcher]) -> Option<&str> {
    let name = matchers
        .iter()
        .find(|matcher| matcher.name() == METRIC_NAME && matcher.match_op() == MatchOp::Equal)?;
    matchers
        .iter()
        .all(|matcher| matcher.name() != REGION_LABEL)
        .then(|| name.value())
}

/// Whether a selector appears to be for recorded series (its metric name has a colon) and accepts
/// series without a region label, yet does not select the series of global rules.
fn selector_unexpectedly_omits_global_rule_series(matchers: &[Matcher]) -> bool {
    let has_recorded_name = |matcher: &Matcher| {
        let is_positive = matches!(matcher.match_op(), MatchOp::Equal | MatchOp::Regex);
        matcher.name() == METRIC_NAME
            && is_positive
            && matcher.value().replace("(?:", "").contains(':')
    };
    matchers.iter().any(has_recorded_name)
        && matchers
            .iter()
            .filter(|matcher| matcher.name() == REGION_LABEL)
            .all(Matcher::matches_empty)
        && !selects_only_global_rule_series(matchers)
        && selected_metric_name(matchers).is_none()
}

impl Federation {
    /// Returns an info annotation for an empty result of `query`, if the cause may be that it omits
    /// the series of global rules.
    pub fn info_annotation_for_empty_query_result(&self, query: &str) -> Option<String> {
        if !self
            .regions
            .load()
            .1
            .iter()
            .any(|region| region.label.is_some())
        {
            return None;
        }
        let expr = promql::parse(query, &promql::ParseOptions::ALL).ok()?;
        expr.all_selectors().iter().any(|(selector, _)| selector_unexpectedly_omits_global_rule_series(&selector.matchers)).then(|| {
            format!(
                "PromQL info: series of global rules are selected only by a metric name without a matcher on {REGION_LABEL}, \
                 or by {REGION_LABEL}=\"\""
            )
        })
    }
}

/// Restricts `request` to the series of global rules. Returns `None` if it cannot select any.
pub(crate) fn restrict_to_global_rule_series(request: &SelectRequest) -> Option<SelectRequest> {
    let matchers = [&request.matchers[..], &[Matcher::equal(REGION_LABEL, "")]].concat();
    (selects_only_global_rule_series(&request.matchers)
        || selected_metric_name(&request.matchers).is_some())
    .then(|| SelectRequest {
        matchers,
        ..request.clone()
    })
}

/// If the pushed-down subexpressions `parts` select metrics that global (multi-region) rules have
/// recorded in this region's storage, returns an error result that lists those metrics.
pub(super) fn reject_pushdown_over_global_rule_series(
    parts: &[Part],
    stored: &dyn SeriesSource,
    context: &EvalContext,
) -> Result<Option<Partial>, Failure> {
    let mut names = BTreeSet::new();
    for part in parts.iter().filter(|part| part.kind() != PartKind::Series) {
        // A subexpression that does not parse is skipped here, because its evaluation reports the
        // error.
        let Ok(expr) = promql::parse(part.promql_text(), &promql::ParseOptions::ALL) else {
            continue;
        };
        for scope in candidates::selector_matchers_and_time_ranges(
            &expr,
            part.step_grid(),
            part.step_grid().last_step_time(),
            context.lookback_ms,
            1,
        ) {
            let Some(name) = selected_metric_name(scope.matchers) else {
                continue;
            };
            let matchers = vec![
                Matcher::equal(SCOPE_LABEL, GLOBAL),
                Matcher::equal(METRIC_NAME, name),
            ];
            let tenant = context.tenant.clone();
            let budget = context.budget.clone();
            if !stored
                .series(
                    &SelectRequest {
                        tenant,
                        matchers,
                        range: scope.range,
                        budget,
                    },
                    1,
                )?
                .is_empty()
            {
                names.insert(name.to_owned());
            }
        }
    }
    Ok((!names.is_empty()).then(|| {
        Partial::from_error(format!(
            "{RECORDED_ERROR_PREFIX}{}",
            serde_json::json!(names)
        ))
    }))
}

/// The metrics of a query that regions have reported as recorded by global rules.
#[derive(Default)]
pub(crate) struct GlobalMetrics(BTreeSet<String>);

impl GlobalMetrics {
    /// Adds the global rule metrics that a region listed in its `error`. Returns whether any of
    /// them is new.
    pub(crate) fn add_metric_names_from_region_error(&mut self, error: &str) -> bool {
        let previous_len = self.0.len();
        let list = error.strip_prefix(RECORDED_ERROR_PREFIX);
        self.0.extend(
            list.and_then(|list| serde_json::from_str::<Vec<String>>(list).ok())
                .unwrap_or_default(),
        );
        self.0.len() > previous_len
    }

    pub(crate) fn may_select_global_rule_metric(&self, matchers: &[Matcher]) -> bool {
        selects_only_global_rule_series(matchers)
            || selected_metric_name(matchers).is_some_and(|name| self.0.contains(name))
    }
}
