//! Records the unavailable regions of a partial response, for callers that accept one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;

use super::provenance::Provenance;

/// Warnings of one response at most, and characters of each.
const MAX_WARNINGS: (usize, usize) = (20, 500);

/// What regions warn of, each once. Cloning shares it.
#[derive(Clone, Debug, Default)]
pub struct Warnings(Arc<Mutex<BTreeSet<String>>>);

impl Warnings {
    /// Adds one, on one line.
    pub fn add(&self, text: &str) {
        let mut all = self.0.lock();
        if all.len() < MAX_WARNINGS.0 {
            all.insert(model::text::beginning(text, MAX_WARNINGS.1).replace(char::is_control, " "));
        }
    }

    /// All of them, sorted.
    pub fn list(&self) -> Vec<String> {
        self.0.lock().iter().cloned().collect()
    }

    /// Appends them to a region's `response`, which is all that passes `ShardReader::fragment`.
    pub(crate) fn append_to(&self, response: &mut Vec<u8>) {
        let text = self.list().join("\n");
        response.extend_from_slice(text.as_bytes());
        response.extend_from_slice(&text.len().to_le_bytes());
    }

    /// Takes them off again, and gives them a line each.
    pub(crate) fn split_off(response: &mut Vec<u8>) -> Option<String> {
        let (rest, length) = response.split_last_chunk()?;
        let (start, end) = (rest.len().checked_sub(usize::from_le_bytes(*length))?, rest.len());
        let text = String::from_utf8_lossy(&response[start..end]).into_owned();
        response.truncate(start);
        Some(text)
    }
}

/// What an answer lacks. Whoever gives it along with a question takes answers without places that need not be there.
#[derive(Clone, Debug, Default)]
pub struct MissingRegions {
    asked: bool,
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

    /// The regions that responded with a result that may lack data, sorted.
    pub fn incomplete_regions(&self) -> Vec<String> {
        self.incomplete.lock().iter().cloned().collect()
    }

    /// A sentence for each missing region, and what the other regions warn of.
    pub fn list(&self) -> Vec<String> {
        self.noted.lock().values().cloned().chain(self.warnings.list()).collect()
    }
}
