//! The waits of a global rule for regions. A recovered region responds at once, but its senders may
//! take minutes to deliver their backlog. Until then it still counts as missing.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::catch_up::{Hold, Inputs, Outage, OutageCause, Wait};
use crate::evaluation::RuleState;
use crate::group::RunningGroup;
use crate::rule::Rule;

/// The outages of the regions that a rule reads. Each is kept until its region has caught up.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outages(Vec<Wait>);

impl Outages {
    /// Records that `regions` were unavailable during `time`.
    pub(super) fn record_outage<'a>(
        &mut self,
        regions: impl IntoIterator<Item = &'a String>,
        time: &Range<i64>,
    ) {
        for region in regions {
            let outage = Outage {
                cause: OutageCause::Region(region.clone()),
                start: time.start,
                confirmed_at: time.start.midpoint(time.end),
                end: Some(time.end),
            };
            Wait::record_outage(&mut self.0, outage, 0);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn regions(&self) -> BTreeSet<String> {
        let names = self.0.iter().filter_map(|wait| wait.outage.region());
        names.map(str::to_owned).collect()
    }

    pub(super) fn earliest_start(&self) -> Option<i64> {
        self.0.iter().map(|wait| wait.outage.start).min()
    }

    /// Returns what is held of `rule` at the evaluation `time`. Drops the outages that hold
    /// nothing, and those of regions that are no longer `configured`.
    pub(super) fn update_hold(
        &mut self,
        rule: &Rule,
        inputs: &Inputs,
        configured: &[String],
        time: i64,
    ) -> Option<Hold> {
        let mut holds = Vec::new();
        self.0.retain(|wait| {
            let is_configured = (configured.iter()).any(|name| wait.outage.region() == Some(name));
            let hold = wait.hold(rule, inputs, time).filter(|_| is_configured);
            let is_needed = hold.is_some();
            holds.extend(hold);
            is_needed
        });
        Hold::combine(holds)
    }
}

impl RunningGroup {
    /// Checks the backlogs of recovered regions. Must run before the rule's query reads them.
    pub(super) async fn check_region_backlogs(
        &self,
        inputs: &Inputs,
        state: &mut RuleState,
        time: i64,
    ) {
        // Regions that failed at the last evaluation would probably cost a second timeout.
        let waits = &mut state.outages.0;
        let failing = waits
            .iter()
            .filter(|wait| wait.outage.end >= Some(state.last_eval_time));
        let failing = Vec::from_iter(failing.map(|wait| wait.outage.cause.clone()));
        for wait in waits {
            if !failing.contains(&wait.outage.cause) {
                wait.check_backlogs(self, &inputs.selectors, time).await;
            }
        }
    }
}
