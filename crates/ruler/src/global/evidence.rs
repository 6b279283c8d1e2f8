//! What an evaluation of a global rule saw, and what an alert rests on. An alert that is absent from a result has ended only if
//! that result has every region that returned data while the alert held.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use engine::distribute::RegionMask;
use model::Labels;
use model::scope::REGION_LABEL;
use promql::{Expr, ExprKind};

use crate::step::{Alert, AlertState};

/// The regions behind one result.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Coverage {
    /// All that are configured, sorted.
    pub regions: Vec<String>,
    /// The region label of their series. That of a copy is its original's, and a federation has none.
    pub labels: BTreeMap<String, String>,
    /// The one that evaluates the rule.
    pub own_region: Option<String>,
    /// The last time in which each was seen to be unavailable, ms, whether or not a rule read it then.
    pub past_outages: BTreeMap<String, Range<i64>>,
    /// Those that returned data.
    pub with_data: BTreeSet<String>,
    /// Those that failed.
    pub unavailable: BTreeSet<String>,
    /// Those that responded, but warned of a partial result.
    pub degraded: BTreeSet<String>,
    /// Those that many older recorded samples lack, but not the newest.
    pub gaps: BTreeSet<String>,
    /// All of these, those that the newest recorded samples lack, and those that have not caught up.
    pub missing: BTreeSet<String>,
    /// The errors and warnings of the regions.
    pub warnings: String,
}

/// The evaluation that last established the state of a global alert.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Evidence {
    /// Its evaluation time, ms.
    pub at: i64,
    /// The regions that have returned data while the alert held.
    pub regions: BTreeSet<String>,
    /// Those of them that warned of a partial result every time. A store that always warns must not keep an alert firing.
    pub degraded: BTreeSet<String>,
    /// Its [`Coverage::gaps`]. An alert that holds in spite of them does not end because of them.
    pub gaps: BTreeSet<String>,
    /// The regions that it lacked.
    pub missing: BTreeSet<String>,
    /// False once a later evaluation has failed or lacked one of `regions`.
    pub is_current: bool,
}

impl Coverage {
    /// The mark of samples that are recorded from this result.
    pub(crate) fn mask(&self) -> RegionMask {
        // Gaps would otherwise be passed on for as long as each rule of a chain looks back.
        RegionMask::of(self.missing.difference(&self.gaps))
    }

    /// The evidence for an element with `labels` of what `expr` returned at `slot`.
    pub(crate) fn evidence_for(&self, expr: &Expr, labels: &Labels, slot: i64) -> Evidence {
        let only = labels
            .get(REGION_LABEL)
            .filter(|region| self.with_data.contains(*region) && keeps_regions_apart(expr));
        let regions = only.map_or_else(|| self.with_data.clone(), |region| [region.to_owned()].into());
        let degraded = self.degraded.intersection(&regions).cloned().collect();
        Evidence {
            at: slot,
            regions,
            degraded,
            gaps: self.gaps.clone(),
            missing: self.missing.clone(),
            is_current: true,
        }
    }
}

impl Alert {
    /// Takes note that its expression holds again.
    pub(crate) fn confirm(&mut self, mut evidence: Evidence) {
        match &self.evidence {
            Some(known) => {
                evidence
                    .degraded
                    .retain(|region| known.degraded.contains(region) || !known.regions.contains(region));
                evidence.degraded.extend(known.degraded.difference(&evidence.regions).cloned());
                evidence.regions.extend(known.regions.iter().cloned());
            }
            // It fired in an earlier version, perhaps on what is missing now.
            None if self.state == AlertState::Firing => evidence.regions.extend(evidence.missing.clone()),
            None => {}
        }
        if self.evidence.as_ref().is_none_or(|known| !known.is_current || known.regions != evidence.regions) {
            self.last_sent_at = None;
        }
        self.evidence = Some(evidence);
    }

    /// Takes note that it is absent from a result, and returns whether that result has all the regions that it rests on.
    pub(crate) fn accept_absence(&mut self, coverage: &Coverage, slot: i64) -> bool {
        let unknown = || Evidence { regions: coverage.missing.clone(), ..Evidence::default() };
        let known = self.evidence.clone().unwrap_or_else(unknown);
        let is_as_before = |region: &String| {
            known.degraded.contains(region) && coverage.degraded.contains(region)
                || known.gaps.contains(region) && coverage.gaps.contains(region)
        };
        if !known.regions.intersection(&coverage.missing).all(is_as_before) {
            self.mark_unconfirmed();
            return false;
        }
        self.evidence =
            Some(Evidence { at: slot, missing: coverage.missing.clone(), is_current: true, ..known });
        true
    }

    /// Takes note that an evaluation says nothing about it. That is sent at once, because it stops repeated notifications.
    pub(crate) fn mark_unconfirmed(&mut self) {
        if let Some(evidence) = self.evidence.as_mut().filter(|evidence| evidence.is_current) {
            evidence.is_current = false;
            self.last_sent_at = None;
        }
    }

    /// Whether it is pending or firing only because nothing newer is known.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.state != AlertState::Inactive
            && self.evidence.as_ref().is_some_and(|evidence| !evidence.is_current)
    }
}

/// Whether an element of the result depends only on the series of the region in its label.
fn keeps_regions_apart(expr: &Expr) -> bool {
    let has_region = |names: &[String]| names.iter().any(|name| name == REGION_LABEL);
    let is_apart = match &expr.kind {
        ExprKind::Aggregate(aggregate) => has_region(&aggregate.grouping) != aggregate.without,
        ExprKind::Binary(binary) => {
            binary.matching.as_ref().is_none_or(|matching| has_region(&matching.labels) == matching.on)
        }
        ExprKind::Call(call) => {
            !matches!(call.function.name, "scalar" | "absent" | "absent_over_time" | "info")
        }
        // The label that `label_replace` or `count_values` sets.
        ExprKind::String(text) => text != REGION_LABEL,
        _ => true,
    };
    is_apart && expr.children().into_iter().all(keeps_regions_apart)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alert_rests_on_its_own_region_alone_unless_the_expression_combines_regions() {
        let coverage = Coverage { with_data: ["eu".into(), "us".into()].into(), ..Coverage::default() };
        for (expr, regions) in [
            ("up == 0", 1),
            ("sum by (__region__) (rate(a[5m])) / sum by (__region__) (rate(b[5m])) > 1", 1),
            ("max without (pod) (a) and ignoring (job) b", 1),
            ("topk(3, a)", 2),
            ("a > on () group_left sum(a) / 2", 2),
            ("a unless ignoring (__region__) b", 2),
            ("a > scalar(b)", 2),
            ("label_replace(a, '__region__', 'eu', '', '')", 2),
        ] {
            let tree = promql::parse(expr, &promql::ParseOptions::default()).unwrap();
            let evidence = coverage.evidence_for(&tree, &Labels::empty().with(REGION_LABEL, "eu"), 0);
            assert_eq!(evidence.regions.len(), regions, "{expr}");
        }
    }

    #[test]
    fn a_store_that_warns_resolves_only_alerts_that_fired_while_it_warned() {
        let lab = || BTreeSet::from(["lab".to_owned()]);
        let healthy = Coverage { with_data: lab(), ..Coverage::default() };
        let warning = Coverage { degraded: lab(), missing: lab(), ..healthy.clone() };
        let down = Coverage { unavailable: lab(), missing: lab(), ..Coverage::default() };
        let tree = promql::parse("a", &promql::ParseOptions::default()).unwrap();
        for (firing, expected) in
            [([&warning, &warning], [true, true, false]), ([&healthy, &warning], [true, false, false])]
        {
            let mut alert = Alert::pending(Labels::empty(), 0.0, 0);
            firing
                .iter()
                .for_each(|coverage| alert.confirm(coverage.evidence_for(&tree, &Labels::empty(), 0)));
            assert_eq!(
                [&healthy, &warning, &down].map(|coverage| alert.clone().accept_absence(coverage, 1)),
                expected
            );
        }
    }
}
