//! Flushes a shard: the database records that represent a head. `FORMAT.md` specifies them, and `load.rs` reads them.
//!
//! A flush takes an image of the changes under a short lock ([`FlushImage::take`]), encodes it outside the lock, and then
//! removes the data that became durable from the head ([`FlushImage::settle`]).

use std::collections::BTreeSet;
use std::sync::Arc;

use model::seam::SeriesData;
use model::{LogIndex, MetricMetadata, ShardId};

use super::keys::{self, PageKey, StateKind};
use crate::codec::{put_bytes, put_signed, put_varint, seal_record};
use crate::entry::{encode_values, put_histogram};
use crate::head::exemplars::NumberedExemplar;
use crate::head::extras::Extras;
use crate::head::out_of_order::{OutOfOrderSample, OutOfOrderSamples};
use crate::head::source::{NEVER, OpenSamples, SealedPage, Slot, TileWork, build_pages};
use crate::head::tile::Tile;
use crate::head::{Changes, Head, Tombstone, day_of};
use crate::kv::{Batch, Family};
use crate::page::{MAX_ROWS, MAX_SERIES, PageBuilder, PageMeta, SeriesInput};

/// Version of all state records.
pub(crate) const STATE_VERSION: u8 = 2;

/// What the mark record says besides the head's numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) replica: u64,
    /// Whether anything was applied: index 0 is an index.
    pub(crate) any: bool,
    pub(crate) index: u64,
    pub(crate) bytes: Vec<u8>,
}

/// A source as it was when the image was taken.
struct SourceImage {
    id: u32,
    tenant: u32,
    key: u128,
    revision: u64,
    pages: u64,
    opened: i64,
    sparse: bool,
    evicted: u32,
    gone: BTreeSet<u32>,
    slots: Vec<Slot>,
    last_set: Vec<u64>,
    tile: Option<Arc<Tile>>,
    extras: Option<Arc<Extras>>,
    sealed: Vec<SealedPage>,
    late: Option<Arc<OutOfOrderSamples>>,
}

/// A series that was made or evicted. Its labels and its place never change, so that they are read later.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChangedSeries {
    sid: u32,
    reference: u64,
    evicted: bool,
}

/// What a flush writes.
pub(crate) struct FlushImage {
    pub(crate) mark: Mark,
    mark_record: Vec<u8>,
    changes: Changes,
    sources: Vec<SourceImage>,
    /// To be written by [`put_series`].
    pub(crate) series: Vec<ChangedSeries>,
    /// The changed records of the kinds that exist once.
    single_records: Vec<(StateKind, Vec<u8>)>,
    metadata: Vec<(Vec<u8>, Vec<u8>)>,
    tombstones: Vec<Tombstone>,
    exemplars: Vec<(u32, NumberedExemplar)>,
    /// Tenants and numbers of exemplars that gave way.
    removed_exemplars: Vec<(u32, u64)>,
    /// Days that get pages.
    pub(crate) days: BTreeSet<i64>,
    /// Keys of the pages.
    pub(crate) page_keys: Vec<PageKey>,
    /// Bytes of pages written.
    pub(crate) page_bytes: u64,
    /// Whether evictions were settled.
    settled: bool,
}

impl FlushImage {
    /// Takes what changed; the head counts as unchanged from here on. It must have no closed tile.
    pub(crate) fn take(head: &mut Head, mark: Mark) -> Self {
        debug_assert!(head.closed.is_empty(), "closed tiles became pages");
        let changes = std::mem::take(&mut head.changes);
        let mut sources = Vec::with_capacity(changes.sources.len());
        for id in &changes.sources {
            let source = &mut head.sources[*id];
            source.changed = false;
            sources.push(SourceImage {
                id: *id,
                tenant: source.tenant,
                key: source.key,
                revision: source.revision,
                pages: source.pages,
                opened: source.opened,
                sparse: source.sparse,
                evicted: source.evicted,
                gone: source.gone.clone(),
                slots: source.slots.clone(),
                last_set: source.last_set.clone(),
                tile: source.tile.clone(),
                extras: source.extras.clone(),
                sealed: source.sealed.clone(),
                late: source.late.clone(),
            });
        }
        let series = &head.series;
        let changed = |sid: &u32| {
            let (reference, evicted) = (series.reference(*sid), series.is_evicted(*sid));
            ChangedSeries { sid: *sid, reference, evicted }
        };
        let series = changes.series.iter().map(changed).collect();
        let single_records = [
            changes.targets.then(|| (StateKind::Targets, targets_record(head))),
            changes.fences.then(|| (StateKind::Fences, fences_record(head))),
            changes.retired.then(|| (StateKind::Retired, retired_record(head))),
            changes.series_floors.then(|| (StateKind::SeriesFloors, series_floors_record(head))),
        ];
        let metadata = changes
            .metadata
            .iter()
            .map(|(tenant, family)| {
                (metadata_key(*tenant, family), metadata_record(head.metadata.of_family(*tenant, family)))
            })
            .collect();
        let is_new = |t: &&Tombstone| changes.tombstones.contains(&t.index);
        let tombstones = head.tombstones.iter().filter(is_new).cloned().collect();
        let exemplars = changes
            .exemplars
            .iter()
            .filter_map(|(tenant, number)| Some((*tenant, head.exemplars.get(*tenant, *number)?.clone())))
            .collect();
        let removed_exemplars = head.exemplars.take_removed();
        let mark_record = mark_record(head, &mark);
        Self {
            mark,
            mark_record,
            changes,
            sources,
            series,
            single_records: single_records.into_iter().flatten().collect(),
            metadata,
            tombstones,
            exemplars,
            removed_exemplars,
            days: BTreeSet::new(),
            page_keys: Vec::new(),
            page_bytes: 0,
            settled: head.evicted_at.is_none(),
        }
    }

    /// Codes everything but the series into one batch.
    pub(crate) fn batch(&mut self, shard: ShardId) -> Batch {
        let mut batch = Batch::default();
        let mut work = TileWork::default();
        let mut builder = PageBuilder::new();
        for source in &self.sources {
            for page in &source.sealed {
                let key = PageKey {
                    day: page.day,
                    shard: shard.0,
                    source: source.id,
                    group: page.group,
                    late: false,
                    min_time: page.min_time,
                    max_time: page.max_time,
                    number: page.number,
                };
                self.days.insert(page.day);
                self.page_bytes += page.content.bytes.len() as u64;
                self.page_keys.push(key);
                batch.put(Family::Pages, key.encode(), page.content.bytes.to_vec());
            }
            if let Some(late) = &source.late {
                late_pages(
                    late.all(),
                    self.mark.index,
                    &mut builder,
                    |day, group, (min_time, max_time), bytes| {
                        let key = PageKey {
                            day,
                            shard: shard.0,
                            source: source.id,
                            group,
                            late: true,
                            min_time,
                            max_time,
                            number: self.mark.index,
                        };
                        self.days.insert(day);
                        self.page_bytes += bytes.len() as u64;
                        self.page_keys.push(key);
                        batch.put(Family::Pages, key.encode(), bytes);
                    },
                );
            }
            let key = keys::state32(shard, StateKind::Source, source.id);
            batch.put(Family::State, key, source_record(source, &mut work));
        }
        for (kind, record) in self.single_records.drain(..) {
            batch.put(Family::State, keys::state(shard, kind), record);
        }
        for (suffix, record) in std::mem::take(&mut self.metadata) {
            let mut key = keys::state(shard, StateKind::Metadata);
            key.extend_from_slice(&suffix);
            batch.put(Family::State, key, record);
        }
        for tombstone in std::mem::take(&mut self.tombstones) {
            let key = keys::state64(shard, StateKind::Tombstone, tombstone.index);
            batch.put(Family::State, key, tombstone_record(&tombstone));
        }
        for (tenant, numbered) in std::mem::take(&mut self.exemplars) {
            batch.put(
                Family::State,
                exemplar_key(shard, tenant, numbered.number),
                exemplar_record(&numbered),
            );
        }
        for (tenant, number) in &self.removed_exemplars {
            batch.delete(Family::State, exemplar_key(shard, *tenant, *number));
        }
        for key in &self.changes.old_exemplars {
            batch.delete(Family::State, key.clone());
        }
        batch.put(Family::State, keys::state(shard, StateKind::Mark), std::mem::take(&mut self.mark_record));
        batch
    }

    /// After the batch became durable: takes what it holds out of the head. That is freed with the image, outside the lock.
    pub(crate) fn settle(&mut self, head: &mut Head) {
        for image in &mut self.sources {
            let source = &mut head.sources[image.id];
            let written = source.sealed.partition_point(|page| page.number < image.pages);
            let rest = source.sealed.split_off(written);
            // The image holds the same pages: only the list itself is freed here.
            source.sealed = rest;
            if image.late.is_some() {
                let rest = |late: &Arc<OutOfOrderSamples>| late.filtered(|s| s.sequence > self.mark.index);
                source.late = source.late.as_ref().and_then(rest);
            }
        }
    }

    /// Series (positions) that are stored as evicted and may still be named by entries.
    pub(crate) fn evicted(&self) -> Vec<u32> {
        let unsettled = self.series.iter().filter(|series| series.evicted && !self.settled);
        unsettled.map(|series| series.sid).collect()
    }

    /// After a failure: everything counts as changed again.
    pub(crate) fn restore(self, head: &mut Head) {
        for id in self.changes.sources {
            head.touch(id);
        }
        let now = &mut head.changes;
        now.series.extend(self.changes.series);
        now.metadata.extend(self.changes.metadata);
        now.exemplars.extend(self.changes.exemplars);
        now.old_exemplars.extend(self.changes.old_exemplars);
        now.targets |= self.changes.targets;
        now.fences |= self.changes.fences;
        now.retired |= self.changes.retired;
        now.series_floors |= self.changes.series_floors;
        now.tombstones.extend(self.changes.tombstones);
        head.exemplars.put_removed(self.removed_exemplars);
        let now = &mut head.changes;
        now.evicted += self.changes.evicted;
        now.sealed_bytes += self.changes.sealed_bytes;
        now.late_samples += self.changes.late_samples;
    }
}

/// Late samples of a source → pages by day and group, the first value at a timestamp.
fn late_pages(
    late: &[OutOfOrderSample],
    index: u64,
    builder: &mut PageBuilder,
    mut give: impl FnMut(i64, u32, (i64, i64), Vec<u8>),
) {
    let mut all = late.to_vec();
    all.sort_by_key(|s| (day_of(s.timestamp), s.slot, s.timestamp, s.sequence));
    all.dedup_by_key(|s| (s.slot, s.timestamp));
    let group_of = |s: &OutOfOrderSample| s.slot / MAX_SERIES as u32;
    for of_group in
        all.chunk_by(|a, b| (day_of(a.timestamp), group_of(a)) == (day_of(b.timestamp), group_of(b)))
    {
        let series: Vec<&[OutOfOrderSample]> = of_group.chunk_by(|a, b| a.slot == b.slot).collect();
        let longest = series.iter().map(|s| s.len()).max().unwrap_or(0);
        for part in 0..longest.div_ceil(MAX_ROWS) {
            builder.begin(PageMeta::late(LogIndex(index)));
            for samples in &series {
                let end = samples.len().min((part + 1) * MAX_ROWS);
                let Some(samples) = samples.get(part * MAX_ROWS..end).filter(|s| !s.is_empty()) else {
                    continue;
                };
                let mut data = SeriesData::default();
                samples.iter().for_each(|sample| sample.append_to(&mut data));
                let input = SeriesInput {
                    slot: samples[0].slot,
                    stamps: &data.stamps,
                    values: &data.values,
                    histograms: &data.histograms,
                    starts: &data.starts,
                };
                let added = builder.add(&input);
                debug_assert!(added.is_ok(), "late samples keep the rules of a page");
            }
            let mut bytes = Vec::new();
            if let Ok(summary) = builder.finish(&mut bytes) {
                give(
                    day_of(of_group[0].timestamp),
                    group_of(&of_group[0]),
                    (summary.min_time, summary.max_time),
                    bytes,
                );
            }
        }
    }
}

fn mark_record(head: &Head, mark: &Mark) -> Vec<u8> {
    let mut out = Vec::new();
    put_varint(&mut out, mark.replica);
    out.push(u8::from(mark.any));
    put_varint(&mut out, mark.index);
    put_bytes(&mut out, &mark.bytes);
    put_varint(&mut out, head.next_ref);
    put_signed(&mut out, head.clock);
    put_signed(&mut out, head.floor);
    put_varint(&mut out, head.epoch);
    match head.range {
        None => out.push(0),
        Some((first, last)) => {
            out.push(1);
            put_varint(&mut out, first);
            put_varint(&mut out, last);
        }
    }
    out.extend_from_slice(&head.hash.to_le_bytes());
    put_varint(&mut out, head.tenants.len() as u64);
    for tenant in &head.tenants {
        put_bytes(&mut out, tenant.as_str().as_bytes());
    }
    seal_record(STATE_VERSION, &out)
}

fn source_record(source: &SourceImage, work: &mut TileWork) -> Vec<u8> {
    let mut out = Vec::with_capacity(source.slots.len() * 4 + 64);
    put_varint(&mut out, u64::from(source.tenant));
    out.extend_from_slice(&source.key.to_le_bytes());
    put_varint(&mut out, source.revision);
    put_varint(&mut out, source.pages);
    put_signed(&mut out, source.opened);
    out.push(u8::from(source.sparse));
    put_varint(&mut out, u64::from(source.evicted));
    put_varint(&mut out, source.gone.len() as u64);
    for slot in &source.gone {
        put_varint(&mut out, u64::from(*slot));
    }
    put_varint(&mut out, source.last_set.len() as u64);
    for word in &source.last_set {
        out.extend_from_slice(&word.to_le_bytes());
    }
    put_varint(&mut out, source.slots.len() as u64);
    let mut last = 0i64;
    for slot in &source.slots {
        put_signed(&mut out, slot.last.wrapping_sub(last));
        last = slot.last;
        put_varint(&mut out, u64::from(slot.target));
    }
    let bits: Vec<u64> = source.slots.iter().map(|s| s.bits).collect();
    encode_values(&vec![0; bits.len()], &bits, &mut out);
    let newest: Vec<_> = source.extras.iter().flat_map(|extras| extras.iter()).collect();
    put_varint(&mut out, newest.len() as u64);
    for (slot, start, histogram) in newest {
        put_varint(&mut out, u64::from(slot));
        put_signed(&mut out, start);
        out.push(u8::from(histogram.is_some()));
        if let Some(histogram) = histogram {
            put_histogram(None, histogram, &mut out);
        }
    }
    match &source.tile {
        None => out.push(0),
        Some(tile) => {
            out.push(if tile.is_sparse() { 2 } else { 1 });
            put_varint(&mut out, tile.slots() as u64);
            let stamps = tile.row_stamps();
            put_varint(&mut out, stamps.len() as u64);
            let mut last = 0i64;
            for stamp in stamps {
                put_signed(&mut out, stamp.wrapping_sub(last));
                last = *stamp;
            }
            let everything = i64::MIN..=i64::MAX;
            let meta = PageMeta::in_order(LogIndex(0));
            let mut pages = Vec::new();
            let open = OpenSamples { tile, extras: source.extras.as_deref() };
            build_pages(open, tile.slots(), &everything, meta, work, |page| pages.push(page.bytes));
            put_varint(&mut out, pages.len() as u64);
            for page in pages {
                put_bytes(&mut out, &page);
            }
        }
    }
    seal_record(STATE_VERSION, &out)
}

/// Puts the records of `series` into `batch`.
pub(crate) fn put_series(head: &Head, shard: ShardId, series: &[ChangedSeries], batch: &mut Batch) {
    let mut out = Vec::new();
    let mut labels = Vec::new();
    for ChangedSeries { sid, reference, evicted } in series {
        out.clear();
        labels.clear();
        let (source, slot) = head.series.place(*sid);
        put_varint(&mut out, u64::from(source));
        put_varint(&mut out, u64::from(slot));
        out.push(u8::from(*evicted));
        head.indexes[head.series.tenant(*sid) as usize].put_labels(*sid, &mut labels);
        put_bytes(&mut out, &labels);
        let key = keys::state64(shard, StateKind::Series, *reference);
        batch.put(Family::State, key, seal_record(STATE_VERSION, &out));
    }
}

fn targets_record(head: &Head) -> Vec<u8> {
    let mut out = Vec::new();
    let all: Vec<_> = head.targets.iter().collect();
    put_varint(&mut out, all.len() as u64);
    for (number, id, last) in all {
        put_varint(&mut out, u64::from(number));
        out.extend_from_slice(&id.to_le_bytes());
        put_signed(&mut out, last);
    }
    seal_record(STATE_VERSION, &out)
}

fn fences_record(head: &Head) -> Vec<u8> {
    let mut out = Vec::new();
    put_varint(&mut out, head.fences.iter().count() as u64);
    for (bucket, epoch, from) in head.fences.iter() {
        put_varint(&mut out, u64::from(bucket));
        put_varint(&mut out, epoch);
        put_signed(&mut out, from);
    }
    seal_record(STATE_VERSION, &out)
}

fn retired_record(head: &Head) -> Vec<u8> {
    let mut out = Vec::new();
    for id in [&head.sources.next_id].into_iter().chain(&head.sources.retired) {
        put_varint(&mut out, u64::from(*id));
    }
    seal_record(STATE_VERSION, &out)
}

fn series_floors_record(head: &Head) -> Vec<u8> {
    let mut out = Vec::new();
    head.series_floors.put(&mut out);
    seal_record(STATE_VERSION, &out)
}

fn metadata_key(tenant: u32, family: &str) -> Vec<u8> {
    let mut key = tenant.to_be_bytes().to_vec();
    key.extend_from_slice(family.as_bytes());
    key
}

/// The newest entry comes first: earlier versions read only that one.
fn metadata_record(entries: &[MetricMetadata]) -> Vec<u8> {
    let mut out = Vec::new();
    for item in entries {
        out.push(item.kind as u8);
        put_bytes(&mut out, item.help.as_bytes());
        put_bytes(&mut out, item.unit.as_bytes());
    }
    seal_record(STATE_VERSION, &out)
}

fn exemplar_key(shard: ShardId, tenant: u32, number: u64) -> Vec<u8> {
    let mut key = keys::state32(shard, StateKind::Exemplar, tenant);
    key.extend_from_slice(&number.to_be_bytes());
    key
}

fn exemplar_record(numbered: &NumberedExemplar) -> Vec<u8> {
    let NumberedExemplar { number, reference, exemplar } = numbered;
    let mut out = Vec::new();
    put_varint(&mut out, *number);
    put_varint(&mut out, *reference);
    put_signed(&mut out, exemplar.timestamp);
    out.extend_from_slice(&exemplar.value.to_bits().to_le_bytes());
    put_bytes(&mut out, exemplar.labels.as_bytes());
    seal_record(STATE_VERSION, &out)
}

fn tombstone_record(tombstone: &Tombstone) -> Vec<u8> {
    let mut out = Vec::new();
    put_signed(&mut out, tombstone.range.after);
    put_signed(&mut out, tombstone.range.until);
    put_varint(&mut out, tombstone.refs.len() as u64);
    for reference in tombstone.refs.iter() {
        put_varint(&mut out, *reference);
    }
    seal_record(STATE_VERSION, &out)
}

const _: () = assert!(NEVER == i64::MIN);
