//! Records which regions a result rests on, so that a global alert can later tell whether its absence means anything.

use std::collections::BTreeSet;
use std::sync::Arc;

use engine::distribute::RecordedGaps;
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
    /// If it read series of global rules.
    recorded: Option<RecordedGaps>,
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

    pub(crate) fn note_recorded(&self, gaps: RecordedGaps) {
        self.sources.lock().recorded = Some(gaps);
    }

    /// The regions that returned data. A recorded series stands for all that it was computed from.
    pub fn regions_with_data(&self, all: &[String]) -> BTreeSet<String> {
        let sources = self.sources.lock();
        let mut regions = sources.with_data.clone();
        if let Some(gaps) = sources.recorded {
            let unseen: Vec<&String> = gaps.in_all_newest.names(all).collect();
            regions.extend(all.iter().filter(|name| !unseen.contains(name)).cloned());
        }
        regions
    }

    /// Of `all`, those that the newest recorded samples lack, and those that these or many older ones do.
    pub fn regions_missing_from_recordings(&self, all: &[String]) -> [BTreeSet<String>; 2] {
        let recorded = self.sources.lock().recorded;
        let masks = recorded.map(|gaps| [gaps.in_some_newest, gaps.in_many]).unwrap_or_default();
        masks.map(|mask| mask.names(all).cloned().collect())
    }
}
