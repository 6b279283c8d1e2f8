//! The scrape cache: maps the text of each series that a target exposes to its labels, so that the
//! labels of series seen before are not parsed and sorted again.
//!
//! Targets usually expose their series in the same order, so the entry after the last hit is tried
//! first by comparing bytes; the text is hashed only when the order has changed. The canonical
//! labels of all entries are in one buffer that batches share. Eviction follows upstream's
//! `scrapeCache`.

use std::hash::BuildHasher as _;
use std::ops::Range;
use std::sync::Arc;

use formats::protobuf::Value;
use hashbrown::{DefaultHashBuilder, HashTable};
use model::seam::{BatchSeries, Shared};
use model::{Labels, MetricKind, MetricMetadata};
use parking_lot::Mutex;

use crate::fast_path::{CachedBody, FastPathTemplate};
use crate::metadata_pool::MetadataPool;
use crate::series_budget::{BudgetShare, SeriesBudget};
use crate::start_synthesis::StartSynthesis;

/// The size of the label buffer in bytes above which a failed scrape evicts series too. One scrape
/// adds at most as much, so offsets fit into 32 bits.
pub(crate) const MAX_LABEL_BYTES: usize = 1 << 30;

/// The number of scrapes for which metadata is kept after it was last seen.
const METADATA_RETENTION_SCRAPES: u64 = 10;

/// The cached outcome of relabelling an exposed series: dropped, or kept with its final labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeriesResolution {
    /// Metric relabelling drops the series.
    Dropped,
    /// Metric relabelling keeps the series. Its labels are at this byte range of the scrape cache's
    /// label buffer.
    Kept {
        /// The start offset of the series' labels in [`SeriesCache::label_bytes`].
        start: u32,
        /// The exclusive end offset of the series' labels in [`SeriesCache::label_bytes`].
        end: u32,
        /// Whether the same series already appeared earlier in the current scrape.
        repeated: bool,
    },
}

struct Entry {
    text: Box<str>,
    kind: u8,
    dropped: bool,
    /// The size of the series' first histogram, up to the maximum of the type.
    histogram_bytes: u16,
    labels: Range<u32>,
    last_scrape: u64,
}

impl Entry {
    /// Returns the memory that the series takes from the budget. Its text is also in the template
    /// of the fast path, and its labels and histogram in a batch on its way to storage.
    fn memory_bytes(&self) -> u64 {
        const FIXED_BYTES: usize = 160;
        let copied = self.text.len() + usize::from(self.histogram_bytes);
        (FIXED_BYTES + 2 * copied + self.labels.len() * 3 / 2) as u64
    }
}

/// A series is not cached, because the series of all targets would exceed their budget.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NoRoom;

/// The cache of one target's series labels and metric metadata.
#[derive(Default)]
pub(crate) struct SeriesCache {
    scrape_number: u64,
    /// Whether a scrape has begun and not ended.
    is_scraping: bool,
    entries: Vec<Entry>,
    index: HashTable<u32>,
    hasher: DefaultHashBuilder,
    /// The indexes of the cached series in the order in which the previous scrape (`order`) and the
    /// current one (`new_order`) exposed them.
    order: Vec<u32>,
    new_order: Vec<u32>,
    order_cursor: usize,
    /// The number of cache entries that the current scrape has seen so far.
    seen_count: usize,
    label_bytes: Shared<u8>,
    /// The length of the fixed prefix of `label_bytes`, which holds the labels of the report series
    /// such as `up` and belongs to no cache entry.
    prefix_len: usize,
    len_at_last_success: usize,
    /// Keyed by the name of the family.
    metadata: HashTable<Metadata>,
    has_unsent_metadata: bool,
    /// The body and series of the previous scrape, if they can be reused so that only the sample
    /// values of the next scrape need parsing.
    previous_scrape_for_fast_parsing: Option<FastPathTemplate>,
    /// The synthesized start timestamps; empty unless that feature is enabled.
    pub(crate) start_synthesis: StartSynthesis,
    share: BudgetShare,
}

struct Metadata {
    value: Arc<MetricMetadata>,
    last_scrape: u64,
    sent: bool,
}

/// Returns a number that is equal for metric types whose labels are normalised alike: histograms
/// (`le`), summaries (`quantile`), and all others.
fn le_or_quantile_normalisation_class(kind: MetricKind) -> u8 {
    match kind {
        MetricKind::Histogram => 1,
        MetricKind::Summary => 2,
        _ => 0,
    }
}

impl SeriesCache {
    /// Creates an empty scrape cache whose buffer of encoded labels begins with `prefix`.
    pub(crate) fn new(prefix: &[u8], budget: &SeriesBudget) -> Self {
        Self {
            share: budget.new_share(),
            label_bytes: prefix.to_vec().into(),
            prefix_len: prefix.len(),
            ..Self::default()
        }
    }

    /// Returns the body and series of the previous scrape, if the next scrape can use them to parse
    /// only the values.
    pub(crate) fn previous_scrape_for_fast_parsing(&self) -> Option<&FastPathTemplate> {
        self.previous_scrape_for_fast_parsing.as_ref()
    }

    /// Forces the next scrape to be parsed in full.
    pub(crate) fn force_full_parse_of_next_scrape(&mut self) {
        self.previous_scrape_for_fast_parsing = None;
    }

    /// Saves `body` and the batch's `series`, so that the next scrape can parse only the values.
    /// Call it before finishing a successful scrape. Does nothing if a cached series or metadata
    /// entry is missing from this scrape, because eviction is then about to move labels or remove
    /// metadata.
    pub(crate) fn save_scrape_for_fast_parsing(
        &mut self,
        body: CachedBody,
        series: &Shared<BatchSeries>,
    ) {
        let all_entries_seen = self.seen_count == self.entries.len();
        if all_entries_seen
            && self
                .metadata
                .iter()
                .all(|metadata| metadata.last_scrape == self.scrape_number)
        {
            self.previous_scrape_for_fast_parsing =
                Some(body.into_fast_path_template(series.clone()));
        }
    }

    /// Begins a scrape that is parsed in full, and discards the previous scrape that was saved for
    /// fast parsing.
    pub(crate) fn begin_scrape(&mut self) {
        self.force_full_parse_of_next_scrape();
        self.is_scraping = true;
        self.scrape_number += 1;
        self.order_cursor = 0;
        self.seen_count = 0;
        self.new_order.clear();
    }

    /// Returns the approximate number of series in the previous scrape.
    pub(crate) fn series_count_hint(&self) -> usize {
        self.order.len()
    }

    /// Returns the buffer of encoded labels that the ranges of [`SeriesResolution::Kept`] point
    /// into.
    pub(crate) fn label_bytes(&self) -> &Shared<u8> {
        &self.label_bytes
    }

    /// Looks up a series by its exposed text (name and labels) and marks it as seen in this scrape.
    /// Returns `None` if it is not cached.
    pub(crate) fn get(&mut self, text: &str, kind: MetricKind) -> Option<SeriesResolution> {
        let class = le_or_quantile_normalisation_class(kind);
        let is_match = |entry: &Entry| entry.kind == class && *entry.text == *text;
        let predicted = self.order.get(self.order_cursor).copied();
        let slot = match predicted {
            Some(slot) if is_match(&self.entries[slot as usize]) => slot,
            _ => {
                let hash = self.hasher.hash_one((class, text));
                let found = self
                    .index
                    .find(hash, |slot| is_match(&self.entries[*slot as usize]))
                    .copied()?;
                // The series is not at the position predicted from the previous scrape, so the
                // target may have removed or added series. Move the cursor to the cache entry that
                // was found, so that the next lookup tries its successor first.
                if let Some(ahead) = self.order[self.order_cursor.min(self.order.len())..]
                    .iter()
                    .take(64)
                    .position(|s| *s == found)
                {
                    self.order_cursor += ahead;
                }
                found
            }
        };

        if self.order.get(self.order_cursor) == Some(&slot) {
            self.order_cursor += 1;
        }

        let entry = &mut self.entries[slot as usize];
        let repeated = entry.last_scrape == self.scrape_number;
        entry.last_scrape = self.scrape_number;
        if !repeated {
            self.seen_count += 1;
            self.new_order.push(slot);
        }

        let Range { start, end } = entry.labels;
        Some(if entry.dropped {
            SeriesResolution::Dropped
        } else {
            SeriesResolution::Kept {
                start,
                end,
                repeated,
            }
        })
    }

    /// Caches the relabelled `labels` of the series exposed as `text`, or marks the series as
    /// dropped if they are `None`. Returns their byte range in the cache's label buffer.
    pub(crate) fn insert(
        &mut self,
        text: &str,
        kind: MetricKind,
        labels: Option<&Labels>,
        histogram_bytes: usize,
    ) -> Result<Range<u32>, NoRoom> {
        let bytes = labels.map_or(&[][..], Labels::as_bytes);
        let end = self.label_bytes.len() + bytes.len();
        let range = self.label_bytes.len() as u32..end as u32;
        let slot = self.entries.len() as u32;
        let class = le_or_quantile_normalisation_class(kind);
        let entry = Entry {
            text: text.into(),
            kind: class,
            dropped: labels.is_none(),
            histogram_bytes: histogram_bytes.try_into().unwrap_or(u16::MAX),
            labels: range.clone(),
            last_scrape: self.scrape_number,
        };
        if !self.share.try_grow(entry.memory_bytes()) {
            return Err(NoRoom);
        }
        self.label_bytes.extend_from_slice(bytes);
        self.entries.push(entry);

        let entries = &self.entries;
        let hasher = &self.hasher;
        let rehash = |slot: &u32| {
            hasher.hash_one((entries[*slot as usize].kind, &*entries[*slot as usize].text))
        };
        self.index
            .insert_unique(hasher.hash_one((class, text)), slot, rehash);

        self.seen_count += 1;
        self.new_order.push(slot);
        Ok(range)
    }

    /// Ends the current scrape, if any, and evicts the cached series that it did not expose: always
    /// if the scrape succeeded (`flush`), and after a failed one only if the cache has grown too
    /// large. Returns `true` only for an eviction after a failed scrape.
    pub(crate) fn finish_scrape(&mut self, flush: bool) -> bool {
        if !std::mem::take(&mut self.is_scraping) {
            return false;
        }

        let count = self.entries.len() + self.metadata.len();
        let has_grown =
            count > self.len_at_last_success * 2 + 1000 || self.label_bytes.len() > MAX_LABEL_BYTES;
        let forced = !flush && has_grown;
        if flush {
            self.len_at_last_success = count;
        }

        if flush || forced {
            if self.order.is_empty() {
                // The first scrape has grown these by doubling, and most targets keep their series.
                self.entries.shrink_to_fit();
                self.new_order.shrink_to_fit();
            }
            std::mem::swap(&mut self.order, &mut self.new_order);
            self.start_synthesis.evict_unseen_series();
            let scrape = self.scrape_number;
            self.metadata
                .retain(|metadata| scrape - metadata.last_scrape <= METADATA_RETENTION_SCRAPES);
            if self.seen_count < self.entries.len() {
                self.evict_unseen_series();
            }
        }
        forced
    }

    /// Evicts the cache entries that the current scrape did not see, and stores the rest in scrape
    /// order.
    fn evict_unseen_series(&mut self) {
        let mut old: Vec<Option<Entry>> = std::mem::take(&mut self.entries)
            .into_iter()
            .map(Some)
            .collect();
        let old_bytes = std::mem::take(&mut self.label_bytes);
        let mut bytes = old_bytes[..self.prefix_len].to_vec();
        self.index.clear();

        for slot in &mut self.order {
            let Some(mut entry) = old[*slot as usize].take() else {
                continue;
            };
            let start = bytes.len() as u32;
            bytes.extend_from_slice(
                &old_bytes[entry.labels.start as usize..entry.labels.end as usize],
            );
            entry.labels = start..bytes.len() as u32;
            *slot = self.entries.len() as u32;
            self.entries.push(entry);
        }
        self.label_bytes = bytes.into();
        (self.share).shrink_to(self.entries.iter().map(Entry::memory_bytes).sum());

        let entries = &self.entries;
        let hasher = &self.hasher;
        let rehash = |slot: &u32| {
            hasher.hash_one((entries[*slot as usize].kind, &*entries[*slot as usize].text))
        };
        for slot in 0..entries.len() as u32 {
            self.index.insert_unique(rehash(&slot), slot, rehash);
        }
        self.index.shrink_to_fit(rehash);
    }

    /// Calls [`StartSynthesis::adjust_sample`] for the series whose labels are at `labels`.
    pub(crate) fn synthesize_start(
        &mut self,
        labels: &Range<u32>,
        timestamp: i64,
        value: Value,
    ) -> Option<(Value, i64)> {
        let labels = &self.label_bytes[labels.start as usize..labels.end as usize];
        self.start_synthesis.adjust_sample(labels, timestamp, value)
    }

    /// Records that the scrape exposed metadata for the metric `family`. Calls `update` on the
    /// cached metadata unless `is_current` accepts it.
    pub(crate) fn record_metadata(
        &mut self,
        family: &str,
        is_current: impl FnOnce(&MetricMetadata) -> bool,
        update: impl FnOnce(&mut MetricMetadata),
    ) {
        let hash = self.hasher.hash_one(family);
        let has_family = |metadata: &Metadata| metadata.value.family == family;
        let Some(metadata) = self.metadata.find_mut(hash, has_family) else {
            let mut value = MetricMetadata {
                family: family.to_owned(),
                ..MetricMetadata::default()
            };
            if !is_current(&value) {
                update(&mut value);
            }
            let metadata = Metadata {
                value: Arc::new(value),
                last_scrape: self.scrape_number,
                sent: false,
            };
            let rehash = |metadata: &Metadata| self.hasher.hash_one(metadata.value.family.as_str());
            self.metadata.insert_unique(hash, metadata, rehash);
            self.has_unsent_metadata = true;
            return;
        };

        metadata.last_scrape = self.scrape_number;
        if !is_current(&metadata.value) {
            // Copy on write: other targets and the targets page keep the old value.
            update(Arc::make_mut(&mut metadata.value));
            metadata.sent = false;
            self.has_unsent_metadata = true;
        }
    }

    /// Returns the metadata that changed since the last call, and marks it as sent. From now on,
    /// it is shared with other targets through `pool`.
    pub(crate) fn take_unsent_metadata(
        &mut self,
        pool: &Mutex<MetadataPool>,
    ) -> Vec<MetricMetadata> {
        if !std::mem::take(&mut self.has_unsent_metadata) {
            return Vec::new();
        }
        let unsent = self.metadata.iter_mut().filter(|metadata| !metadata.sent);
        unsent
            .map(|metadata| {
                metadata.sent = true;
                pool.lock().deduplicate(&mut metadata.value);
                MetricMetadata::clone(&metadata.value)
            })
            .collect()
    }

    /// Returns the number of families that have metadata.
    pub(crate) fn metadata_family_count(&self) -> usize {
        self.metadata.len()
    }

    /// Returns the metadata of all families, sorted by family name.
    pub(crate) fn all_metadata(&self) -> Vec<Arc<MetricMetadata>> {
        let mut sorted: Vec<_> = self
            .metadata
            .iter()
            .map(|metadata| Arc::clone(&metadata.value))
            .collect();
        sorted.sort_by(|a, b| a.family.cmp(&b.family));
        sorted
    }

    /// Marks all metadata as unsent, after a failed write.
    pub(crate) fn mark_metadata_unsent(&mut self) {
        for metadata in &mut self.metadata {
            metadata.sent = false;
        }
        self.has_unsent_metadata = !self.metadata.is_empty();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: MetricKind = MetricKind::Gauge;

    fn simulate_scrape_and_list_cache_hits(
        cache: &mut SeriesCache,
        texts: &[&str],
        succeeded: bool,
    ) -> String {
        cache.begin_scrape();
        let mut out = Vec::new();
        for text in texts {
            match cache.get(text, KIND) {
                Some(SeriesResolution::Dropped) => out.push("-".to_owned()),
                Some(SeriesResolution::Kept {
                    start,
                    end,
                    repeated,
                }) => {
                    let labels = Labels::from_canonical_bytes(
                        &cache.label_bytes()[start as usize..end as usize],
                    )
                    .unwrap();
                    assert_eq!(labels.metric_name(), *text);
                    out.push(if repeated { "again" } else { "known" }.to_owned());
                }
                None => {
                    let labels = Labels::from_pairs([(model::METRIC_NAME, *text)]).unwrap();
                    cache
                        .insert(text, KIND, (!text.starts_with('d')).then_some(&labels), 0)
                        .unwrap();
                    out.push("new".to_owned());
                }
            }
        }
        cache.finish_scrape(succeeded);
        out.join(" ")
    }

    #[test]
    fn series_of_previous_scrape_are_cached() {
        let mut cache = SeriesCache::default();
        assert_eq!(
            simulate_scrape_and_list_cache_hits(&mut cache, &["a", "b", "c", "d"], true),
            "new new new new"
        );
        assert_eq!(
            simulate_scrape_and_list_cache_hits(&mut cache, &["a", "b", "c", "d"], true),
            "known known known -"
        );
        assert_eq!(
            simulate_scrape_and_list_cache_hits(&mut cache, &["c", "a", "a", "x", "b"], true),
            "known known again new known"
        );
        assert_eq!(
            simulate_scrape_and_list_cache_hits(&mut cache, &["d", "x"], true),
            "new known"
        );
        assert_eq!(
            simulate_scrape_and_list_cache_hits(&mut cache, &["a"], false),
            "new"
        );
        assert_eq!(
            simulate_scrape_and_list_cache_hits(&mut cache, &["x", "d", "a"], true),
            "known - known"
        );
    }

    #[test]
    fn failed_scrapes_do_not_grow_cache_without_bound() {
        let mut cache = SeriesCache::default();
        let mut forced = 0;
        for round in 0..50 {
            cache.begin_scrape();
            for i in 0..100 {
                let text = format!("m{round}_{i}");
                let labels = Labels::from_pairs([(model::METRIC_NAME, &text)]).unwrap();
                cache.insert(&text, KIND, Some(&labels), 0).unwrap();
            }
            forced += usize::from(cache.finish_scrape(false));
        }
        assert!(
            forced > 0 && cache.entries.len() <= 1100,
            "{forced} {}",
            cache.entries.len()
        );
        assert_eq!(cache.index.len(), cache.entries.len());
    }

    #[test]
    fn scraped_metric_metadata_is_sent_only_when_it_changes() {
        let mut cache = SeriesCache::default();
        let count_sent_after_help = |cache: &mut SeriesCache, text: &str| {
            cache.begin_scrape();
            cache.record_metadata("m", |m| m.help == text, |m| m.help = text.to_owned());
            cache.finish_scrape(true);
            cache.take_unsent_metadata(&Mutex::default()).len()
        };
        assert_eq!(count_sent_after_help(&mut cache, "x"), 1);
        assert_eq!(count_sent_after_help(&mut cache, "x"), 0);
        assert_eq!(count_sent_after_help(&mut cache, "y"), 1);
        cache.mark_metadata_unsent();
        assert_eq!(count_sent_after_help(&mut cache, "y"), 1);
    }
}
