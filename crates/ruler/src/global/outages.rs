//! The waits of a global rule for regions. A recovered region responds at once, but its senders may
//! take minutes to deliver their backlog. Until then it still counts as missing. Times are in ms.

use std::collections::BTreeSet;
use std::ops::Range;

use model::Labels;
use model::scope::SOURCE_REGION_LABEL;

use super::Coverage;
use crate::catch_up::{Hold, Inputs, Outputs, RecoveryPhase, format_time};
use crate::rule::Rule;

/// The wait for a region that does not report its own.
const REGION_WAIT: i64 = 120_000;

#[derive(Clone, Debug, PartialEq)]
struct RegionWait {
    region: String,
    /// The period in which the region was unavailable, or reported that it waits.
    time: Range<i64>,
    /// Whether the region has since reported that its wait is over.
    has_reported: bool,
}

/// The outages of the regions that a rule reads. Each is kept until its region has caught up.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outages {
    waits: Vec<RegionWait>,
    /// The periods of the waits that have ended. Parts of them may be impossible to fill.
    pub(crate) ended: Vec<Range<i64>>,
}

impl Outages {
    /// Records that `regions` were unavailable during `time`.
    pub(crate) fn record_outage<'a>(
        &mut self,
        regions: impl IntoIterator<Item = &'a String>,
        time: &Range<i64>,
    ) {
        for region in regions {
            match self.waits.iter_mut().find(|wait| wait.region == *region) {
                Some(wait) if time.end <= wait.time.end => {}
                Some(wait) => (wait.time.end, wait.has_reported) = (time.end, false),
                None => self.waits.push(RegionWait {
                    region: region.clone(),
                    time: time.clone(),
                    has_reported: false,
                }),
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Range<i64>)> {
        self.waits.iter().map(|it| (it.region.as_str(), &it.time))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waits.is_empty()
    }

    pub(super) fn regions(&self) -> BTreeSet<String> {
        self.waits.iter().map(|it| it.region.clone()).collect()
    }

    pub(super) fn earliest_start(&self) -> Option<i64> {
        self.waits.iter().map(|wait| wait.time.start).min()
    }

    /// Returns what is held of `rule` at the evaluation `time`, and ends the waits that are over.
    pub(super) fn update_hold(
        &mut self,
        rule: &Rule,
        inputs: &Inputs,
        coverage: &Coverage,
        time: i64,
    ) -> Option<Hold> {
        let mut holds = Vec::new();
        self.waits
            .retain(|it| coverage.regions.contains(&it.region));
        let ended = self.waits.extract_if(.., |wait| {
            let report = coverage.recoveries.get(&wait.region);
            let phase = report.filter(|(at, _)| *at > wait.time.end).map(|it| it.1);
            wait.has_reported |= phase.is_some_and(|it| it != RecoveryPhase::Waiting);
            // The recording rules in between are released first.
            let until =
                wait.time.end + inputs.delay + if wait.has_reported { 0 } else { REGION_WAIT };
            holds.extend((time < until).then(|| wait.hold(rule, inputs, until)));
            time >= until && phase != Some(RecoveryPhase::Gap)
        });
        self.ended.extend(ended.map(|wait| wait.time));
        Hold::combine(holds)
    }
}

impl RegionWait {
    fn hold(&self, rule: &Rule, inputs: &Inputs, until: i64) -> Hold {
        let mut names = inputs.separate_labels.clone();
        names.retain(|name| *name == SOURCE_REGION_LABEL);
        let source = Labels::empty().with_label(SOURCE_REGION_LABEL, &self.region);
        let [start, end, until] = [self.time.start, self.time.end, until].map(format_time);
        let reason = format!(
            "Region {} was unavailable or catching up from {start} until {end}; this rule waits for it until {until}, unless the region reports otherwise.",
            self.region
        );
        Hold::of_outputs(rule, &Outputs::of_sources(names, &[source]), reason)
    }
}
