//! Records the unavailable regions of a partial response, for callers that accept one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::provenance::Provenance;

/// The maximum number of warnings per response, and the maximum length of each.
const MAX_WARNINGS: (usize, usize) = (20, 500);

/// The prefixes of the info and warning annotations from a third-party store's PromQL engine.
pub(super) const PROMQL_INFO: &str = "PromQL info:";
pub(super) const PROMQL_WARNING: &str = "PromQL warning:";
/// The prefix of the warning that not all replicas of a Prometheus HA pair could be read.
pub(super) const REPLICA_NOT_READ: &str =
    "a replica was not read, so gaps in the others are not filled";

/// Whether a region's `warning` may mean that its result lacks data. PromQL annotations do not, nor
/// does a missing replica, because one replica of an HA pair has all current data. A nested
/// frontend prepends a region name, so the prefixes are matched anywhere in the text.
fn indicates_partial_result(warning: &str) -> bool {
    ![PROMQL_INFO, PROMQL_WARNING, REPLICA_NOT_READ]
        .iter()
        .any(|harmless| warning.contains(harmless))
}

/// The deduplicated warnings of regions, and the number of bytes read from third-party stores.
/// Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Warnings {
    texts: Arc<Mutex<BTreeSet<String>>>,
    store_bytes: Arc<AtomicU64>,
}

impl Warnings {
    /// Adds a warning, truncated and reduced to one line.
    pub fn add_warning(&self, text: &str) {
        let mut texts = self.texts.lock();
        if texts.len() < MAX_WARNINGS.0 {
            texts.insert(
                model::text::first_chars(text, MAX_WARNINGS.1).replace(char::is_control, " "),
            );
        }
    }

    /// Returns the warnings, sorted.
    pub fn sorted_warnings(&self) -> Vec<String> {
        self.texts.lock().iter().cloned().collect()
    }

    pub(super) fn add_third_party_store_bytes_read(&self, bytes: u64) {
        self.store_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Appends the warnings and the number of bytes read from third-party stores to a region's
    /// `response` as a trailer, because `ShardReader` can return only plain bytes as the result of
    /// a pushed-down query.
    pub(crate) fn append_warnings_trailer(&self, response: &mut Vec<u8>) {
        let text = self.sorted_warnings().join("\n");
        response.extend_from_slice(text.as_bytes());
        response.extend_from_slice(&text.len().to_le_bytes());
        response.extend_from_slice(&self.store_bytes.load(Ordering::Relaxed).to_le_bytes());
    }

    /// Removes the trailer written by [`Self::append_warnings_trailer`]. Returns the warnings, one
    /// per line, and the number of bytes read from third-party stores.
    pub(crate) fn split_off_warnings_trailer(response: &mut Vec<u8>) -> Option<(String, u64)> {
        let (rest, store_bytes) = response.split_last_chunk()?;
        let store_bytes = u64::from_le_bytes(*store_bytes);
        let (rest, length) = rest.split_last_chunk()?;
        let start = rest.len().checked_sub(usize::from_le_bytes(*length))?;
        let end = rest.len();
        let text = String::from_utf8_lossy(&response[start..end]).into_owned();
        response.truncate(start);
        Some((text, store_bytes))
    }
}

/// The regions that are missing from a response. A caller that passes this with a query accepts a
/// response without optional regions.
#[derive(Clone, Debug, Default)]
pub struct MissingRegions {
    is_partial_response_requested: bool,
    /// Regions that are waited for only briefly, because the result does not depend on them.
    dispensable: BTreeSet<String>,
    /// The reason why each region is missing.
    reasons: Arc<Mutex<BTreeMap<String, String>>>,
    incomplete: Arc<Mutex<BTreeSet<String>>>,
    pub(crate) warnings: Warnings,
    pub(crate) provenance: Provenance,
}

impl MissingRegions {
    /// Creates an empty record of missing regions. With `is_partial_response_requested`, the
    /// response may lack any region, even a required one.
    pub fn new(is_partial_response_requested: bool) -> Self {
        Self {
            is_partial_response_requested,
            ..Self::default()
        }
    }

    /// Makes the query also record in `provenance` which regions its data comes from.
    #[must_use]
    pub fn with_recording_of_source_regions(self, provenance: Provenance) -> Self {
        Self { provenance, ..self }
    }

    /// Marks the regions in `dispensable` as not needed for a complete result, so that the query
    /// waits only briefly for them.
    #[must_use]
    pub fn with_regions_not_needed_for_result(self, dispensable: BTreeSet<String>) -> Self {
        Self {
            dispensable,
            ..self
        }
    }

    /// Whether the query's result is complete without `region`, so that it is waited for only
    /// briefly.
    pub fn is_result_complete_without_region(&self, region: &str) -> bool {
        self.dispensable.contains(region)
    }

    pub(crate) fn is_partial_response_requested(&self) -> bool {
        self.is_partial_response_requested
    }

    /// Records that `region` is missing from the response, with a `message` that explains why.
    pub fn record_missing_region(&self, region: String, message: String) {
        self.reasons.lock().entry(region).or_insert(message);
    }

    /// Returns the names of the missing regions, sorted.
    pub fn missing_region_names(&self) -> Vec<String> {
        self.reasons.lock().keys().cloned().collect()
    }

    /// Records that `region` responded, but warned that its result may lack data.
    pub fn record_incomplete_region(&self, region: String) {
        self.incomplete.lock().insert(region);
    }

    /// Marks `region` as incomplete if any line of `warnings` indicates missing data.
    pub(crate) fn record_region_warnings(&self, region: &str, warnings: &str) {
        if warnings.lines().any(indicates_partial_result) {
            self.record_incomplete_region(region.to_owned());
        }
    }

    /// Returns the regions that responded with a result that may lack data, sorted by name.
    pub fn incomplete_regions(&self) -> Vec<String> {
        self.incomplete.lock().iter().cloned().collect()
    }

    /// Returns a message for each missing region, followed by the warnings of the other regions.
    pub fn warning_messages(&self) -> Vec<String> {
        self.reasons
            .lock()
            .values()
            .cloned()
            .chain(self.warnings.sorted_warnings())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_warnings_about_missing_data_make_a_region_incomplete() {
        let missing = MissingRegions::default();
        missing.record_region_warnings("healthy", "");
        missing.record_region_warnings("pair", &format!("{REPLICA_NOT_READ}: connection refused"));
        missing.record_region_warnings(
            "nested",
            "region eu: PromQL info: metric might not be a counter",
        );
        missing.record_region_warnings(
            "thanos",
            "PromQL info: metric might not be a counter\nreceive series from store: EOF",
        );
        assert_eq!(missing.incomplete_regions(), ["thanos"]);
    }
}
