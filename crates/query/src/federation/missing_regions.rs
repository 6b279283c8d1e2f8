//! Records the unavailable regions of a partial response, for callers that accept one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::provenance::Provenance;

/// Warnings of one response at most, and characters of each.
const MAX_WARNINGS: (usize, usize) = (20, 500);

/// These begin the annotations of a store's PromQL engine.
pub(super) const PROMQL_INFO: &str = "PromQL info:";
pub(super) const PROMQL_WARNING: &str = "PromQL warning:";
/// Begins the warning that a pair was read from fewer replicas than it has.
pub(super) const REPLICA_NOT_READ: &str = "a replica was not read, so gaps in the others are not filled";

/// Whether a region's `warning` may mean that its result lacks data. One replica of a pair has all current data. A federation
/// puts the name of its region first.
fn indicates_partial_result(warning: &str) -> bool {
    ![PROMQL_INFO, PROMQL_WARNING, REPLICA_NOT_READ].iter().any(|harmless| warning.contains(harmless))
}

/// What regions report beside their results: warnings, each once, and the bytes read from other stores. Cloning shares it.
#[derive(Clone, Debug, Default)]
pub struct Warnings {
    texts: Arc<Mutex<BTreeSet<String>>>,
    store_bytes: Arc<AtomicU64>,
}

impl Warnings {
    /// Adds one, on one line.
    pub fn add(&self, text: &str) {
        let mut all = self.texts.lock();
        if all.len() < MAX_WARNINGS.0 {
            all.insert(model::text::beginning(text, MAX_WARNINGS.1).replace(char::is_control, " "));
        }
    }

    /// All of them, sorted.
    pub fn list(&self) -> Vec<String> {
        self.texts.lock().iter().cloned().collect()
    }

    pub(super) fn count_store_bytes(&self, bytes: u64) {
        self.store_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Appends them to a region's `response`, which is all that passes `ShardReader::fragment`.
    pub(crate) fn append_to(&self, response: &mut Vec<u8>) {
        let text = self.list().join("\n");
        response.extend_from_slice(text.as_bytes());
        response.extend_from_slice(&text.len().to_le_bytes());
        response.extend_from_slice(&self.store_bytes.load(Ordering::Relaxed).to_le_bytes());
    }

    /// Takes them off again: the warnings with a line each, and the bytes read from a store.
    pub(crate) fn split_off(response: &mut Vec<u8>) -> Option<(String, u64)> {
        let (rest, store_bytes) = response.split_last_chunk()?;
        let store_bytes = u64::from_le_bytes(*store_bytes);
        let (rest, length) = rest.split_last_chunk()?;
        let (start, end) = (rest.len().checked_sub(usize::from_le_bytes(*length))?, rest.len());
        let text = String::from_utf8_lossy(&response[start..end]).into_owned();
        response.truncate(start);
        Some((text, store_bytes))
    }
}

/// What an answer lacks. Whoever gives it along with a question takes answers without places that need not be there.
#[derive(Clone, Debug, Default)]
pub struct MissingRegions {
    asked: bool,
    /// Regions that are waited for only briefly, because the result does not depend on them.
    dispensable: BTreeSet<String>,
    /// Why, by region.
    noted: Arc<Mutex<BTreeMap<String, String>>>,
    incomplete: Arc<Mutex<BTreeSet<String>>>,
    pub(crate) warnings: Warnings,
    pub(crate) provenance: Provenance,
}

impl MissingRegions {
    /// Nothing so far. `asked`: the answer may lack any place, also one that is required.
    pub fn new(asked: bool) -> Self {
        Self { asked, ..Self::default() }
    }

    /// Also notes in `provenance` where the data comes from.
    #[must_use]
    pub fn with_provenance(self, provenance: Provenance) -> Self {
        Self { provenance, ..self }
    }

    /// Waits only briefly for these regions.
    #[must_use]
    pub fn with_dispensable(self, dispensable: BTreeSet<String>) -> Self {
        Self { dispensable, ..self }
    }

    /// Whether the result is complete without `region`.
    pub fn is_dispensable(&self, region: &str) -> bool {
        self.dispensable.contains(region)
    }

    pub(crate) fn asked(&self) -> bool {
        self.asked
    }

    /// Notes that the answer is without `region`, with a sentence that says so.
    pub fn note(&self, region: String, sentence: String) {
        self.noted.lock().entry(region).or_insert(sentence);
    }

    /// The regions that the answer lacks, sorted.
    pub fn regions(&self) -> Vec<String> {
        self.noted.lock().keys().cloned().collect()
    }

    /// Notes that `region` responded, but warned that its result may lack data.
    pub fn note_incomplete(&self, region: String) {
        self.incomplete.lock().insert(region);
    }

    /// Notes `region` as incomplete if one of its `warnings`, a line each, may mean that.
    pub(crate) fn note_warnings(&self, region: &str, warnings: &str) {
        if warnings.lines().any(indicates_partial_result) {
            self.note_incomplete(region.to_owned());
        }
    }

    /// The regions that responded with a result that may lack data, sorted.
    pub fn incomplete_regions(&self) -> Vec<String> {
        self.incomplete.lock().iter().cloned().collect()
    }

    /// A sentence for each missing region, and what the other regions warn of.
    pub fn list(&self) -> Vec<String> {
        self.noted.lock().values().cloned().chain(self.warnings.list()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_warnings_about_missing_data_make_a_region_incomplete() {
        let missing = MissingRegions::default();
        missing.note_warnings("healthy", "");
        missing.note_warnings("pair", &format!("{REPLICA_NOT_READ}: connection refused"));
        missing.note_warnings("nested", "region eu: PromQL info: metric might not be a counter");
        missing.note_warnings(
            "thanos",
            "PromQL info: metric might not be a counter\nreceive series from store: EOF",
        );
        assert_eq!(missing.incomplete_regions(), ["thanos"]);
    }
}
