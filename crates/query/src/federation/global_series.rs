//! The series of global rules in queries over regions.
//!
//! Several regions may have recorded the same series. It gets no region label, so its raw samples merge at the frontend. A
//! region that is asked to evaluate anything over such a series names the metric instead, and the frontend plans again.

use std::collections::BTreeSet;

use engine::EvalContext;
use engine::distribute::{Part, PartKind, Partial};
use model::scope::{GLOBAL, REGION_LABEL, SCOPE_LABEL};
use model::seam::{SelectRequest, SeriesSource};
use model::{Failure, METRIC_NAME, MatchOp, Matcher};

use super::Federation;
use crate::distributed::candidates;

/// Begins the error of a partial; a JSON list of metric names follows. Earlier frontends transfer all raw series after any error.
const RECORDED: &str = "recorded by global rules: ";

/// Whether a selector has `__region__=""`, which selects the series of global rules and no others.
pub(crate) fn selects_only(matchers: &[Matcher]) -> bool {
    let mut of_region = matchers.iter().filter(|matcher| matcher.name() == REGION_LABEL);
    of_region.clone().all(Matcher::matches_empty) && of_region.any(|matcher| matcher.op() == MatchOp::Equal)
}

/// The metric of a selector that names one and no region. It selects the series of global rules too.
pub(crate) fn selected_name(matchers: &[Matcher]) -> Option<&str> {
    let name =
        matchers.iter().find(|matcher| matcher.name() == METRIC_NAME && matcher.op() == MatchOp::Equal)?;
    matchers.iter().all(|matcher| matcher.name() != REGION_LABEL).then(|| name.value())
}

/// Whether a selector is for recorded series, by the colon in their names, and omits those of global rules although its
/// matchers accept a series without a region.
fn omits_unexpectedly(matchers: &[Matcher]) -> bool {
    let names_recorded = |one: &Matcher| {
        let is_positive = matches!(one.op(), MatchOp::Equal | MatchOp::Regex);
        one.name() == METRIC_NAME && is_positive && one.value().replace("(?:", "").contains(':')
    };
    matchers.iter().any(names_recorded)
        && matchers.iter().filter(|one| one.name() == REGION_LABEL).all(Matcher::matches_empty)
        && !selects_only(matchers)
        && selected_name(matchers).is_none()
}

impl Federation {
    /// The info for an empty result of `query`, if that may be because it omits the series of global rules.
    pub fn explain_empty_result(&self, query: &str) -> Option<String> {
        if !self.regions.load().1.iter().any(|region| region.label.is_some()) {
            return None;
        }
        let expr = promql::parse(query, &promql::ParseOptions::ALL).ok()?;
        expr.selectors().iter().any(|(selector, _)| omits_unexpectedly(&selector.matchers)).then(|| {
            format!(
                "PromQL info: series of global rules are selected only by a metric name without a matcher on {REGION_LABEL}, \
                 or by {REGION_LABEL}=\"\""
            )
        })
    }
}

/// `request` for the series of global rules alone, if it selects any.
pub(crate) fn narrowed(request: &SelectRequest) -> Option<SelectRequest> {
    let matchers = [&request.matchers[..], &[Matcher::equal(REGION_LABEL, "")]].concat();
    (selects_only(&request.matchers) || selected_name(&request.matchers).is_some())
        .then(|| SelectRequest { matchers, ..request.clone() })
}

/// The response to `parts` if they would evaluate series of global rules in `stored`.
pub(super) fn rejection(
    parts: &[Part],
    stored: &dyn SeriesSource,
    context: &EvalContext,
) -> Result<Option<Partial>, Failure> {
    let mut names = BTreeSet::new();
    for part in parts.iter().filter(|part| part.kind() != PartKind::Series) {
        // The evaluation reports a part that does not parse.
        let Ok(expr) = promql::parse(part.text(), &promql::ParseOptions::ALL) else { continue };
        for need in candidates::needs(&expr, part.grid(), part.grid().end(), context.lookback_ms, 1) {
            let Some(name) = selected_name(need.matchers) else { continue };
            let matchers = vec![Matcher::equal(SCOPE_LABEL, GLOBAL), Matcher::equal(METRIC_NAME, name)];
            let (tenant, budget) = (context.tenant.clone(), context.budget.clone());
            if !stored.series(&SelectRequest { tenant, matchers, range: need.range, budget }, 1)?.is_empty() {
                names.insert(name.to_owned());
            }
        }
    }
    Ok((!names.is_empty()).then(|| Partial::failed(format!("{RECORDED}{}", serde_json::json!(names)))))
}

/// The metrics of a query that regions have reported as recorded by global rules.
#[derive(Default)]
pub(crate) struct GlobalMetrics(BTreeSet<String>);

impl GlobalMetrics {
    /// Whether the `error` of a partial names further ones.
    pub(crate) fn learn(&mut self, error: &str) -> bool {
        let (known, list) = (self.0.len(), error.strip_prefix(RECORDED));
        self.0
            .extend(list.and_then(|list| serde_json::from_str::<Vec<String>>(list).ok()).unwrap_or_default());
        self.0.len() > known
    }

    pub(crate) fn are_selected_by(&self, matchers: &[Matcher]) -> bool {
        selects_only(matchers) || selected_name(matchers).is_some_and(|name| self.0.contains(name))
    }
}
