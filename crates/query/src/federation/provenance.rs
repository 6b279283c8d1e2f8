//! Records which regions a result rests on, so that a global alert can later tell whether its absence means anything.

use std::collections::BTreeSet;
use std::sync::Arc;

use engine::distribute::{RecordedGaps, RegionMask};
use parking_lot::Mutex;

/// Where the data of a query came from. Cloning shares it.
#[derive(Clone, Debug, Default)]
pub struct Provenance {
    /// The region of the rule. Its recordings win over equally complete ones, which may lack what only it can read.
    own_region: Option<String>,
    sources: Arc<Mutex<Sources>>,
}

#[derive(Debug, Default)]
struct Sources {
    with_data: BTreeSet<String>,
    /// If it read series of global rules: the regions that all of them lack, and those that the result may therefore lack.
    recorded: Option<(RegionMask, RegionMask)>,
}

impl Provenance {
    /// For a rule that is evaluated in `own_region`.
    pub fn new(own_region: Option<String>) -> Self {
        Self { own_region, ..Self::default() }
    }

    pub(crate) fn is_own(&self, region: &str) -> bool {
        self.own_region.as_deref() == Some(region)
    }

    pub(crate) fn note_data(&self, region: &str) {
        self.sources.lock().with_data.insert(region.to_owned());
    }

    pub(crate) fn note_recorded(&self, gaps: RecordedGaps, missing: RegionMask) {
        self.sources.lock().recorded = Some((gaps.in_all_newest, missing));
    }

    /// The regions that returned data. A recorded series stands for all that it was computed from. `all` is sorted.
    pub fn regions_with_data(&self, all: &[String]) -> BTreeSet<String> {
        let sources = self.sources.lock();
        let mut regions = sources.with_data.clone();
        if let Some((unseen, _)) = sources.recorded {
            let unseen: Vec<&String> = unseen.names(all).collect();
            regions.extend(all.iter().filter(|name| !unseen.contains(name)).cloned());
        }
        regions
    }

    /// The regions that were missing when the samples that the query used were recorded. `all` is sorted.
    pub fn regions_missing_from_recordings(&self, all: &[String]) -> Vec<String> {
        let recorded = self.sources.lock().recorded;
        recorded.into_iter().flat_map(|(_, missing)| missing.names(all)).cloned().collect()
    }
}
