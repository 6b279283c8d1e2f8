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
