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
pub struct Outages {
    waits: Vec<Wait>,
    /// The waits that have ended. They tell which parts of the rule's gap cannot be filled.
    pub(crate) ended: Vec<Wait>,
}

impl Outages {
    /// Records that `regions` were unavailable during `time`.
    pub(crate) fn record_outage<'a>(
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
            Wait::record_outage(&mut self.waits, outage, 0);
        }
    }

    /// Makes the wait for this cluster's own region as long as that of local rules.
    pub(super) fn apply_timeout(&mut self, own_region: Option<&str>, timeout: i64) {
        for wait in (self.waits.iter_mut()).filter(|wait| wait.outage.region() == own_region) {
            wait.deadline = wait.outage.deadline_for_own_region(timeout);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Outage> {
        self.waits.iter().map(|wait| &wait.outage)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waits.is_empty()
    }

    pub(super) fn regions(&self) -> BTreeSet<String> {
        let names = self.waits.iter().filter_map(|wait| wait.outage.region());
        names.map(str::to_owned).collect()
    }

    pub(super) fn earliest_start(&self) -> Option<i64> {
        self.waits.iter().map(|wait| wait.outage.start).min()
    }

    /// Returns what is held of `rule` at the evaluation `time`. Ends the waits that hold
    /// nothing, and those for regions that are no longer `configured`.
    pub(super) fn update_hold(
        &mut self,
        rule: &Rule,
        inputs: &Inputs,
        configured: &[String],
        time: i64,
    ) -> Option<Hold> {
        let mut holds = Vec::new();
        let ended = self.waits.extract_if(.., |wait| {
            let is_configured = (configured.iter()).any(|name| wait.outage.region() == Some(name));
            let hold = wait.hold(rule, inputs, time).filter(|_| is_configured);
            let has_ended = hold.is_none();
            holds.extend(hold);
            has_ended
        });
        self.ended.extend(ended);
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
        let waits = &mut state.outages.waits;
        let failing = waits
            .iter()
            .filter(|wait| wait.outage.end >= Some(state.last_eval_time));
        let failing = Vec::from_iter(failing.map(|wait| wait.outage.cause.clone()));
        for wait in waits {
            if !failing.contains(&wait.outage.cause) {
                wait.check_backlogs(self, std::slice::from_ref(inputs), time)
                    .await;
            }
        }
    }
}
