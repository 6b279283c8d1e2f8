//! Records which regions a query result is based on. A global alerting rule uses this to decide
//! whether an alert that is absent from the result has really resolved.

use std::collections::BTreeSet;
use std::sync::Arc;

use engine::distribute::RecordedGaps;
use parking_lot::Mutex;

/// The regions from which the data of a query came. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Provenance {
    /// The region that evaluates the rule. Its recorded samples are preferred over equally complete
    /// ones from other regions, which may lack data that only this region can read.
    own_region: Option<String>,
    sources: Arc<Mutex<Sources>>,
}

#[derive(Debug, Default)]
struct Sources {
    with_data: BTreeSet<String>,
    /// The regions that were missing when the samples of global rules were recorded; `None` if the
    /// query read no such series.
    recorded: Option<RecordedGaps>,
}

impl Provenance {
    /// Creates an empty record of the regions that contribute data to a rule evaluated in
    /// `own_region`.
    pub fn new(own_region: Option<String>) -> Self {
        Self {
            own_region,
            ..Self::default()
        }
    }

    pub(crate) fn is_own_region(&self, region: &str) -> bool {
        self.own_region.as_deref() == Some(region)
    }

    pub(crate) fn record_region_with_data(&self, region: &str) {
        self.sources.lock().with_data.insert(region.to_owned());
    }

    pub(crate) fn set_regions_missing_from_rules(&self, gaps: RecordedGaps) {
        self.sources.lock().recorded = Some(gaps);
    }

    /// Returns the regions that contributed data. A recorded series counts for all regions that it
    /// was computed from.
    pub fn regions_contributing_to_result(&self, all_regions: &[String]) -> BTreeSet<String> {
        let sources = self.sources.lock();
        let mut regions = sources.with_data.clone();
        if let Some(gaps) = sources.recorded {
            let unseen: Vec<&String> = gaps
                .in_all_newest
                .filter_region_names(all_regions)
                .collect();
            regions.extend(
                all_regions
                    .iter()
                    .filter(|name| !unseen.contains(name))
                    .cloned(),
            );
        }
        regions
    }

    /// Returns two subsets of `all_regions`, based on the samples of global recording rules that
    /// the query read: the regions whose data was missing from the newest of those samples, and the
    /// regions whose data was missing from the newest or from many older ones.
    pub fn regions_missing_from_rule_samples(
        &self,
        all_regions: &[String],
    ) -> [BTreeSet<String>; 2] {
        let recorded = self.sources.lock().recorded;
        let masks = recorded
            .map(|gaps| [gaps.in_some_newest, gaps.in_many])
            .unwrap_or_default();
        masks.map(|mask| mask.filter_region_names(all_regions).cloned().collect())
    }
}
