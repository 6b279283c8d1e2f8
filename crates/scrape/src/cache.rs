//! The scrape cache: maps a target's series text to its labels, so that a steady scrape parses and sorts no labels.
//!
//! Targets repeat their order, so the entry after the last hit is tried first by comparing bytes; the text is hashed only
//! when the order has changed. The canonical labels of all entries are in one buffer that batches share. Eviction follows
//! upstream's `scrapeCache`.

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::ops::Range;
use std::sync::Arc;

use hashbrown::{DefaultHashBuilder, HashTable};
use model::seam::{BatchSeries, Shared};
use model::{Labels, MetricKind, MetricMetadata};

use crate::steady::{CachedBody, SteadyScrape};

/// The most bytes of labels that one target's series may have together: a hostile target with a body within its
/// limit must not take the node's memory by the labels that are added to each series.
pub(crate) const MAX_LABEL_BYTES: usize = 256 << 20;

/// Scrapes for which metadata is kept after it was last seen.
const METADATA_SCRAPES: u64 = 10;

/// What a series text means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeriesResolution {
    /// Metric relabelling drops it.
    Dropped,
    /// A series: where its labels lie.
    Kept {
        /// Start in [`SeriesCache::label_bytes`].
        start: u32,
        /// End.
        end: u32,
        /// Whether this scrape had it already.
        repeated: bool,
    },
}

struct Entry {
    text: Box<str>,
    kind: u8,
    dropped: bool,
    labels: Range<u32>,
    last_scrape: u64,
}

/// See the module's header.
#[derive(Default)]
pub(crate) struct SeriesCache {
    scrape: u64,
    /// Whether a scrape has begun and not ended.
    begun: bool,
    entries: Vec<Entry>,
    index: HashTable<u32>,
    hasher: DefaultHashBuilder,
    /// Entries in the order of the last scrape, and of this one.
    order: Vec<u32>,
    new_order: Vec<u32>,
    at: usize,
    /// Entries seen in this scrape.
    seen: usize,
    label_bytes: Shared<u8>,
    /// How many of them are not of entries; they come first.
    own_bytes: usize,
    count_at_success: usize,
    metadata: HashMap<String, Metadata, DefaultHashBuilder>,
    unsent: bool,
    /// What the last scrape was, if the next can be recognised by it.
    steady: Option<SteadyScrape>,
}

struct Metadata {
    value: Arc<MetricMetadata>,
    last_scrape: u64,
    sent: bool,
}

/// The kinds under which the same text means different labels.
fn kind_class(kind: MetricKind) -> u8 {
    match kind {
        MetricKind::Histogram => 1,
        MetricKind::Summary => 2,
        _ => 0,
    }
}

impl SeriesCache {
    /// An empty cache whose label bytes begin with `own`.
    pub(crate) fn new(own: &[u8]) -> Self {
        Self { label_bytes: own.to_vec().into(), own_bytes: own.len(), ..Self::default() }
    }

    /// The last scrape, if it says what one that differs in the values alone is.
    pub(crate) fn steady(&self) -> Option<&SteadyScrape> {
        self.steady.as_ref()
    }

    /// Has the next scrape read in full.
    pub(crate) fn forget_steady(&mut self) {
        self.steady = None;
    }

    /// Before the end of a good scrape whose batch has `series`: the next one may be recognised by what is `known` of this. Not
    /// where something vanished: labels are about to move then, and metadata to go.
    pub(crate) fn keep_steady(&mut self, known: CachedBody, series: &Shared<BatchSeries>) {
        let is_all = self.seen == self.entries.len();
        if is_all && self.metadata.values().all(|metadata| metadata.last_scrape == self.scrape) {
            self.steady = Some(known.with(series.clone()));
        }
    }

    /// Begins a scrape.
    pub(crate) fn begin(&mut self) {
        self.forget_steady();
        self.begun = true;
        self.scrape += 1;
        self.at = 0;
        self.seen = 0;
        self.new_order.clear();
    }

    /// How many series the last scrape had, about.
    pub(crate) fn len_hint(&self) -> usize {
        self.order.len()
    }

    /// Bytes that the ranges of [`SeriesResolution::Kept`] point into.
    pub(crate) fn label_bytes(&self) -> &Shared<u8> {
        &self.label_bytes
    }

    /// What `text` means, if an earlier scrape or an earlier line had it.
    pub(crate) fn get(&mut self, text: &str, kind: MetricKind) -> Option<SeriesResolution> {
        let class = kind_class(kind);
        let is = |entry: &Entry| entry.kind == class && *entry.text == *text;
        let predicted = self.order.get(self.at).copied();
        let slot = match predicted {
            Some(slot) if is(&self.entries[slot as usize]) => slot,
            _ => {
                let hash = self.hasher.hash_one((class, text));
                let found = self.index.find(hash, |slot| is(&self.entries[*slot as usize])).copied()?;
                // The target may have left series out or put some in: go on after the one found.
                if let Some(ahead) =
                    self.order[self.at.min(self.order.len())..].iter().take(64).position(|s| *s == found)
                {
                    self.at += ahead;
                }
                found
            }
        };
        if self.order.get(self.at) == Some(&slot) {
            self.at += 1;
        }
        let entry = &mut self.entries[slot as usize];
        let repeated = entry.last_scrape == self.scrape;
        entry.last_scrape = self.scrape;
        if !repeated {
            self.seen += 1;
            self.new_order.push(slot);
        }
        let Range { start, end } = entry.labels;
        Some(if entry.dropped {
            SeriesResolution::Dropped
        } else {
            SeriesResolution::Kept { start, end, repeated }
        })
    }

    /// Remembers that `text` means `labels`, or (with `None`) that it is dropped. `None` when there is no room for
    /// the labels.
    pub(crate) fn insert(
        &mut self,
        text: &str,
        kind: MetricKind,
        labels: Option<&Labels>,
    ) -> Option<Range<u32>> {
        let bytes = labels.map_or(&[][..], Labels::as_bytes);
        if self.label_bytes.len() + bytes.len() > MAX_LABEL_BYTES {
            return None;
        }
        let start = self.label_bytes.len() as u32;
        self.label_bytes.extend_from_slice(bytes);
        let range = start..self.label_bytes.len() as u32;
        let slot = self.entries.len() as u32;
        let class = kind_class(kind);
        self.entries.push(Entry {
            text: text.into(),
            kind: class,
            dropped: labels.is_none(),
            labels: range.clone(),
            last_scrape: self.scrape,
        });
        let entries = &self.entries;
        let hasher = &self.hasher;
        let rehash =
            |slot: &u32| hasher.hash_one((entries[*slot as usize].kind, &*entries[*slot as usize].text));
        self.index.insert_unique(hasher.hash_one((class, text)), slot, rehash);
        self.seen += 1;
        self.new_order.push(slot);
        Some(range)
    }

    /// Ends a scrape, if one was begun. After a good one (`flush`), what it did not have is forgotten; after a bad one only when
    /// the cache has grown beyond measure. True when it was flushed for that.
    pub(crate) fn finish(&mut self, flush: bool) -> bool {
        if !std::mem::take(&mut self.begun) {
            return false;
        }
        let count = self.entries.len() + self.metadata.len();
        let forced = !flush && count > self.count_at_success * 2 + 1000;
        if flush {
            self.count_at_success = count;
        }
        if flush || forced {
            std::mem::swap(&mut self.order, &mut self.new_order);
            let scrape = self.scrape;
            self.metadata.retain(|_, metadata| scrape - metadata.last_scrape <= METADATA_SCRAPES);
            if self.seen < self.entries.len() {
                self.forget_unseen();
            }
        }
        forced
    }

    /// Keeps the entries of this scrape only, in its order.
    fn forget_unseen(&mut self) {
        let mut old: Vec<Option<Entry>> = std::mem::take(&mut self.entries).into_iter().map(Some).collect();
        let old_bytes = std::mem::take(&mut self.label_bytes);
        let mut bytes = old_bytes[..self.own_bytes].to_vec();
        self.index.clear();
        for slot in &mut self.order {
            let Some(mut entry) = old[*slot as usize].take() else { continue };
            let start = bytes.len() as u32;
            bytes.extend_from_slice(&old_bytes[entry.labels.start as usize..entry.labels.end as usize]);
            entry.labels = start..bytes.len() as u32;
            *slot = self.entries.len() as u32;
            self.entries.push(entry);
        }
        self.label_bytes = bytes.into();
        let (entries, hasher) = (&self.entries, &self.hasher);
        let rehash =
            |slot: &u32| hasher.hash_one((entries[*slot as usize].kind, &*entries[*slot as usize].text));
        for slot in 0..entries.len() as u32 {
            self.index.insert_unique(rehash(&slot), slot, rehash);
        }
        self.index.shrink_to_fit(rehash);
    }

    /// Notes a piece of metadata of `family`: `known` says whether it is there already, `change` puts it in.
    pub(crate) fn note(
        &mut self,
        family: &str,
        known: impl FnOnce(&MetricMetadata) -> bool,
        change: impl FnOnce(&mut MetricMetadata),
    ) {
        let Some(metadata) = self.metadata.get_mut(family) else {
            let mut value = MetricMetadata { family: family.to_owned(), ..MetricMetadata::default() };
            if !known(&value) {
                change(&mut value);
            }
            let metadata = Metadata { value: Arc::new(value), last_scrape: self.scrape, sent: false };
            self.metadata.insert(family.to_owned(), metadata);
            self.unsent = true;
            return;
        };
        metadata.last_scrape = self.scrape;
        if !known(&metadata.value) {
            // What the targets page holds of it stays as it was until it asks again.
            change(Arc::make_mut(&mut metadata.value));
            metadata.sent = false;
            self.unsent = true;
        }
    }

    /// The metadata that has not been taken since it changed.
    pub(crate) fn take_unsent(&mut self) -> Vec<MetricMetadata> {
        if !std::mem::take(&mut self.unsent) {
            return Vec::new();
        }
        let unsent = self.metadata.values_mut().filter(|metadata| !metadata.sent);
        unsent
            .map(|metadata| {
                metadata.sent = true;
                MetricMetadata::clone(&metadata.value)
            })
            .collect()
    }

    /// How many families have metadata.
    pub(crate) fn metadata_len(&self) -> usize {
        self.metadata.len()
    }

    /// The metadata of all families, by family.
    pub(crate) fn metadata(&self) -> Vec<Arc<MetricMetadata>> {
        let mut all: Vec<_> = self.metadata.values().map(|metadata| Arc::clone(&metadata.value)).collect();
        all.sort_by(|a, b| a.family.cmp(&b.family));
        all
    }

    /// All metadata has to be sent again: a write failed.
    pub(crate) fn resend_metadata(&mut self) {
        for metadata in self.metadata.values_mut() {
            metadata.sent = false;
        }
        self.unsent = !self.metadata.is_empty();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: MetricKind = MetricKind::Gauge;

    fn scrape(cache: &mut SeriesCache, texts: &[&str], good: bool) -> String {
        cache.begin();
        let mut out = Vec::new();
        for text in texts {
            match cache.get(text, KIND) {
                Some(SeriesResolution::Dropped) => out.push("-".to_owned()),
                Some(SeriesResolution::Kept { start, end, repeated }) => {
                    let labels =
                        Labels::from_canonical(&cache.label_bytes()[start as usize..end as usize]).unwrap();
                    assert_eq!(labels.metric_name(), *text);
                    out.push(if repeated { "again" } else { "known" }.to_owned());
                }
                None => {
                    let labels = Labels::from_pairs([(model::METRIC_NAME, *text)]).unwrap();
                    cache.insert(text, KIND, (!text.starts_with('d')).then_some(&labels)).unwrap();
                    out.push("new".to_owned());
                }
            }
        }
        cache.finish(good);
        out.join(" ")
    }

    #[test]
    fn texts_are_known_from_the_scrape_before() {
        let mut cache = SeriesCache::default();
        assert_eq!(scrape(&mut cache, &["a", "b", "c", "d"], true), "new new new new");
        assert_eq!(scrape(&mut cache, &["a", "b", "c", "d"], true), "known known known -");
        assert_eq!(scrape(&mut cache, &["c", "a", "a", "x", "b"], true), "known known again new known");
        assert_eq!(scrape(&mut cache, &["d", "x"], true), "new known");
        assert_eq!(scrape(&mut cache, &["a"], false), "new");
        assert_eq!(scrape(&mut cache, &["x", "d", "a"], true), "known - known");
    }

    #[test]
    fn bad_scrapes_do_not_make_it_grow_without_bound() {
        let mut cache = SeriesCache::default();
        let mut forced = 0;
        for round in 0..50 {
            cache.begin();
            for i in 0..100 {
                let text = format!("m{round}_{i}");
                let labels = Labels::from_pairs([(model::METRIC_NAME, &text)]).unwrap();
                cache.insert(&text, KIND, Some(&labels)).unwrap();
            }
            forced += usize::from(cache.finish(false));
        }
        assert!(forced > 0 && cache.entries.len() <= 1100, "{forced} {}", cache.entries.len());
        assert_eq!(cache.index.len(), cache.entries.len());
    }

    #[test]
    fn metadata_is_sent_when_it_changes() {
        let mut cache = SeriesCache::default();
        let help = |cache: &mut SeriesCache, text: &str| {
            cache.begin();
            cache.note("m", |m| m.help == text, |m| m.help = text.to_owned());
            cache.finish(true);
            cache.take_unsent().len()
        };
        assert_eq!(help(&mut cache, "x"), 1);
        assert_eq!(help(&mut cache, "x"), 0);
        assert_eq!(help(&mut cache, "y"), 1);
        cache.resend_metadata();
        assert_eq!(help(&mut cache, "y"), 1);
    }
}
