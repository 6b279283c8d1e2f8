//! Tracks which regions an evaluation of a global rule read, and which regions an alert depends on.
//! An alert that is absent from a result resolves only if that result includes every region that
//! returned data while the alert was active.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use engine::distribute::RegionMask;
use model::Labels;
use model::scope::REGION_LABEL;
use promql::Expr;

use crate::catch_up::keeps_label_separate;
use crate::evaluation::{Alert, AlertState};

/// The regions that contributed to one query result, and those that are missing from it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Coverage {
    /// All configured regions, sorted.
    pub regions: Vec<String>,
    /// For each region, the value of the region label on its series. A region that replicates
    /// another has the label of the original, and a source that is itself a federation of regions
    /// has none.
    pub labels: BTreeMap<String, String>,
    /// The region that evaluates the rule.
    pub own_region: Option<String>,
    /// The time range in ms of the last observed outage of each region, whether or not a rule
    /// queried the region during it.
    pub past_outages: BTreeMap<String, Range<i64>>,
    /// For each region that reports its recovery: the time of its last report in ms, and the phase.
    pub recoveries: BTreeMap<String, (i64, crate::RecoveryPhase)>,
    /// The regions that returned data for the rule's query.
    pub with_data: BTreeSet<String>,
    /// The regions whose query failed.
    pub unavailable: BTreeSet<String>,
    /// The regions that responded, but warned of a partial result.
    pub degraded: BTreeSet<String>,
    /// The regions that were missing when many older samples of the query's input series were
    /// written by recording rules, but not when their newest samples were.
    pub gaps: BTreeSet<String>,
    /// All regions whose data is incomplete in the query result: those in `unavailable`, `degraded`
    /// and `gaps`, those that were missing when recording rules wrote the newest input samples, and
    /// those whose data has not caught up.
    pub missing: BTreeSet<String>,
    /// The errors and warnings of the regions.
    pub warnings: String,
}

/// The last rule evaluation that determined the state of a global alert (one whose rule queries
/// several regions): its time and the regions that it covered.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Evidence {
    /// The evaluation time, in ms.
    pub at: i64,
    /// The regions that have returned data while the alert was active.
    pub regions: BTreeSet<String>,
    /// The subset of `regions` that warned of a partial result in every evaluation of the alert. A
    /// partial result from these may resolve the alert; otherwise a region that always warns would
    /// keep it firing forever.
    pub degraded: BTreeSet<String>,
    /// The regions that were missing only when recording rules wrote older input samples
    /// ([`Coverage::gaps`]). Such gaps do not prevent the alert's resolution if they already
    /// existed while it was active.
    pub gaps: BTreeSet<String>,
    /// The regions whose data was missing or incomplete in the rule evaluation.
    pub missing: BTreeSet<String>,
    /// Whether this rule evaluation is still the valid evidence for the alert's state. False once a
    /// later evaluation has failed or lacked the data of one of `regions`.
    pub is_current: bool,
}

impl Coverage {
    /// Returns the set of missing regions, as a mask, that a recording rule stores with the samples
    /// that it writes from this query result.
    pub(crate) fn missing_region_mask(&self) -> RegionMask {
        // Leave out the regions that were missing only when older input samples were recorded.
        // Otherwise a past outage would propagate through a chain of recording rules, for as long
        // as each rule looks back.
        RegionMask::from_names(self.missing.difference(&self.gaps))
    }

    /// Returns the regions that the alert for one result sample depends on. The sample has `labels`
    /// and was returned by `expr` at `eval_time`.
    pub(crate) fn region_dependencies_of_sample(
        &self,
        expr: &Expr,
        labels: &Labels,
        eval_time: i64,
    ) -> Evidence {
        let sole_region = labels.get(REGION_LABEL).filter(|region| {
            self.with_data.contains(*region) && keeps_label_separate(expr, REGION_LABEL)
        });
        let regions = sole_region.map_or_else(
            || self.with_data.clone(),
            |region| [region.to_owned()].into(),
        );
        let degraded = self.degraded.intersection(&regions).cloned().collect();
        Evidence {
            at: eval_time,
            regions,
            degraded,
            gaps: self.gaps.clone(),
            missing: self.missing.clone(),
            is_current: true,
        }
    }
}

impl Alert {
    /// Records that the alert's condition is still true, and adds the regions of this evaluation to
    /// those that the alert depends on.
    pub(crate) fn confirm_alert_still_active(&mut self, mut evidence: Evidence) {
        match &self.evidence {
            Some(previous) => {
                evidence.degraded.retain(|region| {
                    previous.degraded.contains(region) || !previous.regions.contains(region)
                });
                evidence
                    .degraded
                    .extend(previous.degraded.difference(&evidence.regions).cloned());
                evidence.regions.extend(previous.regions.iter().cloned());
            }
            // A stored firing alert may lack the list of the regions that it depends on. Assume
            // that it depends on the regions that are missing now.
            None if self.state == AlertState::Firing => {
                evidence.regions.extend(evidence.missing.clone())
            }
            None => {}
        }

        if self
            .evidence
            .as_ref()
            .is_none_or(|previous| !previous.is_current || previous.regions != evidence.regions)
        {
            self.last_sent_at = None;
        }
        self.evidence = Some(evidence);
    }

    /// Records that the alert is absent from a result. Returns whether that result includes all
    /// regions that the alert depends on.
    pub(crate) fn try_confirm_alert_resolved(
        &mut self,
        coverage: &Coverage,
        eval_time: i64,
    ) -> bool {
        let unknown = || Evidence {
            regions: coverage.missing.clone(),
            ..Evidence::default()
        };
        let previous = self.evidence.clone().unwrap_or_else(unknown);
        let is_as_before = |region: &String| {
            previous.degraded.contains(region) && coverage.degraded.contains(region)
                || previous.gaps.contains(region) && coverage.gaps.contains(region)
        };
        if !previous
            .regions
            .intersection(&coverage.missing)
            .all(is_as_before)
        {
            self.mark_alert_state_unconfirmed();
            return false;
        }

        self.evidence = Some(Evidence {
            at: eval_time,
            missing: coverage.missing.clone(),
            is_current: true,
            ..previous
        });
        true
    }

    /// Records that an evaluation could not determine the alert's state. The alert is then resent
    /// at once, because Isobar's Alertmanager stops repeating notifications for an unconfirmed
    /// alert.
    pub(crate) fn mark_alert_state_unconfirmed(&mut self) {
        if let Some(evidence) = self
            .evidence
            .as_mut()
            .filter(|evidence| evidence.is_current)
        {
            evidence.is_current = false;
            self.last_sent_at = None;
        }
    }

    /// Returns whether the alert is pending or firing only because no newer complete result is
    /// known.
    pub(crate) fn is_alert_state_unconfirmed(&self) -> bool {
        self.state != AlertState::Inactive
            && self
                .evidence
                .as_ref()
                .is_some_and(|evidence| !evidence.is_current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alert_depends_only_on_its_own_region_unless_the_expression_combines_regions() {
        let coverage = Coverage {
            with_data: ["eu".into(), "us".into()].into(),
            ..Coverage::default()
        };
        for (expr, regions) in [
            ("up == 0", 1),
            (
                "sum by (__region__) (rate(a[5m])) / sum by (__region__) (rate(b[5m])) > 1",
                1,
            ),
            ("max without (pod) (a) and ignoring (job) b", 1),
            ("topk(3, a)", 2),
            ("a > on () group_left sum(a) / 2", 2),
            ("a unless ignoring (__region__) b", 2),
            ("a > scalar(b)", 2),
            ("label_replace(a, '__region__', 'eu', '', '')", 2),
        ] {
            let tree = promql::parse(expr, &promql::ParseOptions::default()).unwrap();
            let evidence = coverage.region_dependencies_of_sample(
                &tree,
                &Labels::empty().with_label(REGION_LABEL, "eu"),
                0,
            );
            assert_eq!(evidence.regions.len(), regions, "{expr}");
        }
    }

    #[test]
    fn partial_result_resolves_only_alerts_that_fired_on_partial_results() {
        let lab = || BTreeSet::from(["lab".to_owned()]);
        let healthy = Coverage {
            with_data: lab(),
            ..Coverage::default()
        };
        let warning = Coverage {
            degraded: lab(),
            missing: lab(),
            ..healthy.clone()
        };
        let down = Coverage {
            unavailable: lab(),
            missing: lab(),
            ..Coverage::default()
        };
        let tree = promql::parse("a", &promql::ParseOptions::default()).unwrap();

        for (firing, expected) in [
            ([&warning, &warning], [true, true, false]),
            ([&healthy, &warning], [true, false, false]),
        ] {
            let mut alert = Alert::new_pending(Labels::empty(), 0.0, 0);
            firing.iter().for_each(|coverage| {
                alert.confirm_alert_still_active(coverage.region_dependencies_of_sample(
                    &tree,
                    &Labels::empty(),
                    0,
                ))
            });
            assert_eq!(
                [&healthy, &warning, &down]
                    .map(|coverage| alert.clone().try_confirm_alert_resolved(coverage, 1)),
                expected
            );
        }
    }
}
