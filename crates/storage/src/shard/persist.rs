//! Flushes a shard: the database records that represent a head. `FORMAT.md` specifies them, and
//! `load.rs` reads them.
//!
//! A flush takes an image of the changes under a short lock
//! ([`FlushImage::take_unflushed_changes_from_head`]), encodes it outside the lock, and then
//! removes the data that became durable from the head ([`FlushImage::remove_flushed_data`]).

use std::collections::BTreeSet;
use std::sync::Arc;

use model::seam::SeriesData;
use model::{LogIndex, MetricMetadata, ShardId};

use super::keys::{self, PageKey, StateKind};
use crate::codec::{
    encode_checksummed_record, put_length_prefixed_bytes, put_signed_varint, put_varint,
};
use crate::entry::{encode_histogram, encode_sample_values_relative_to_bases};
use crate::head::exemplars::{FIRST_LATE_NUMBER, NumberedExemplar};
use crate::head::histograms_and_starts::Extras;
use crate::head::out_of_order::{OutOfOrderSample, OutOfOrderSamples};
use crate::head::source::{
    NEVER, OpenSamples, SealedPage, Slot, TileScratch, encode_samples_into_pages,
};
use crate::head::tile::Tile;
use crate::head::{Changes, Head, Tombstone, day_number_of_timestamp};
use crate::kv::{Batch, Family};
use crate::page::{MAX_ROWS, MAX_SERIES, PageBuilder, PageMeta, SeriesInput};

/// The format version of all records that store a shard's head.
pub(crate) const STATE_VERSION: u8 = 2;

/// The Raft state stored with a shard: its replica id, the last applied log index, and opaque
/// replication data. Its record also holds the head's counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) replica: u64,
    /// Whether any log entry was applied. `index` alone cannot show that, because 0 is a valid
    /// index.
    pub(crate) has_applied: bool,
    pub(crate) index: u64,
    pub(crate) bytes: Vec<u8>,
}

/// A copy of the head's state for one source (the series of one target) as of the start of a flush.
struct SourceImage {
    id: u32,
    tenant: u32,
    key: u128,
    revision: u64,
    n_sealed_pages: u64,
    tile_opened_at: i64,
    next_tile_is_sparse: bool,
    n_evicted: u32,
    slots_with_newest_deleted: BTreeSet<u32>,
    slots: Vec<Slot>,
    last_row_slots: Vec<u64>,
    tile: Option<Arc<Tile>>,
    extras: Option<Arc<Extras>>,
    sealed: Vec<SealedPage>,
    out_of_order: Option<Arc<OutOfOrderSamples>>,
}

/// A series that was created or evicted since the last flush. Its labels and location never change,
/// so the flush can read them from the head later.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChangedSeries {
    sid: u32,
    series_ref: u64,
    is_evicted: bool,
}

impl ChangedSeries {
    pub(super) fn record_key(&self, shard: ShardId) -> Vec<u8> {
        keys::shard_state_key_with_u64_id(shard, StateKind::Series, self.series_ref)
    }
}

/// A snapshot of the head's changes that a flush writes.
pub(crate) struct FlushImage {
    pub(crate) mark: Mark,
    mark_record: Vec<u8>,
    changes: Changes,
    sources: Vec<SourceImage>,
    /// The series created or evicted since the last flush, which
    /// [`add_series_records_to_database_batch`] writes.
    pub(crate) series: Vec<ChangedSeries>,
    /// The encoded records that exist once per shard, such as the last scrape times and the scrape
    /// ownership fences, if they changed.
    single_records: Vec<(StateKind, Vec<u8>)>,
    metadata: Vec<(Vec<u8>, Vec<u8>)>,
    tombstones: Vec<Tombstone>,
    exemplars: Vec<(u32, NumberedExemplar)>,
    /// The tenant number and exemplar number of each evicted exemplar.
    removed_exemplars: Vec<(u32, u64)>,
    /// The days to which the flush adds pages.
    pub(crate) days: BTreeSet<i64>,
    /// The database keys of the pages that the flush writes.
    pub(crate) page_keys: Vec<PageKey>,
    /// The total size in bytes of the pages that the flush writes.
    pub(crate) page_bytes: u64,
    /// The shard's time when the flush began, in ms.
    clock: i64,
    /// The time of the latest eviction, unless a Raft log entry had already made it final.
    evicted_at: Option<i64>,
}

impl FlushImage {
    /// Takes the head's unflushed changes and marks the head as unchanged. The head must have no
    /// closed tiles (samples waiting to be sealed into chunks).
    pub(crate) fn take_unflushed_changes_from_head(head: &mut Head, mark: Mark) -> Self {
        debug_assert!(
            head.closed_queue.is_empty(),
            "closed tiles must be sealed before a flush"
        );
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
                n_sealed_pages: source.n_sealed_pages,
                tile_opened_at: source.tile_opened_at,
                next_tile_is_sparse: source.next_tile_is_sparse,
                n_evicted: source.n_evicted,
                slots_with_newest_deleted: source.slots_with_newest_deleted.clone(),
                slots: source.slots.clone(),
                last_row_slots: source.last_row_slots.clone(),
                tile: source.tile.clone(),
                extras: source.extras.clone(),
                sealed: source.sealed.clone(),
                out_of_order: source.out_of_order.clone(),
            });
        }

        let series = &head.series;
        let changed = |sid: &u32| {
            let series_ref = series.series_ref(*sid);
            let is_evicted = series.is_evicted(*sid);
            ChangedSeries {
                sid: *sid,
                series_ref,
                is_evicted,
            }
        };
        let series = changes.series.iter().map(changed).collect();

        let single_records = [
            changes
                .targets
                .then(|| (StateKind::Targets, encode_last_scrape_times(head))),
            changes
                .fences
                .then(|| (StateKind::Fences, encode_scrape_ownership_fences(head))),
            changes
                .retired
                .then(|| (StateKind::Retired, encode_retired_source_ids(head))),
            (head.split_index).map(|index| (StateKind::Split, encode_split_index(index))),
            changes.series_floors.then(|| {
                (
                    StateKind::SeriesFloors,
                    encode_series_retention_floors(head),
                )
            }),
        ];
        let metadata = changes
            .metadata
            .iter()
            .map(|(tenant, family)| {
                (
                    metadata_key(*tenant, family),
                    encode_metadata(head.metadata.metadata_of_metric_family(*tenant, family)),
                )
            })
            .collect();

        let is_new = |t: &&Tombstone| changes.tombstones.contains(&t.index);
        let tombstones = head.tombstones.iter().filter(is_new).cloned().collect();
        let exemplars = changes
            .exemplars
            .iter()
            .filter_map(|(tenant, number)| {
                Some((*tenant, head.exemplars.get(*tenant, *number)?.clone()))
            })
            .collect();
        let removed_exemplars = head.exemplars.take_removed_exemplar_ids();

        let mark_record = encode_raft_state_and_head_counters(head, head.range, &mark);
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
            clock: head.clock,
            evicted_at: head.evicted_at,
        }
    }

    /// Encodes all changes of the flush, except the series records, into one database batch. The
    /// first timestamps of series are included only `with_times`.
    pub(crate) fn build_flush_write_batch(&mut self, shard: ShardId, with_times: bool) -> Batch {
        let mut batch = Batch::default();
        let mut scratch = TileScratch::default();
        let mut builder = PageBuilder::new();

        for source in &self.sources {
            for page in &source.sealed {
                let key = PageKey {
                    day: page.day,
                    shard: shard.0,
                    source: source.id,
                    group: page.group,
                    is_out_of_order: false,
                    min_time: page.min_time,
                    max_time: page.max_time,
                    number: page.number,
                };
                self.days.insert(page.day);
                self.page_bytes += page.content.bytes.len() as u64;
                self.page_keys.push(key);
                batch.put(Family::Pages, key.encode(), page.content.bytes.to_vec());
            }

            if let Some(out_of_order) = &source.out_of_order {
                build_out_of_order_pages(
                    out_of_order.samples(),
                    self.mark.index,
                    &mut builder,
                    |day, group, (min_time, max_time), bytes| {
                        let key = PageKey {
                            day,
                            shard: shard.0,
                            source: source.id,
                            group,
                            is_out_of_order: true,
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

            let key = keys::shard_state_key_with_u32_id(shard, StateKind::Source, source.id);
            batch.put(
                Family::State,
                key,
                encode_in_memory_state_of_target_series(source, with_times, &mut scratch),
            );
        }

        for (kind, record) in self.single_records.drain(..) {
            batch.put(
                Family::State,
                keys::shard_state_key_prefix(shard, kind),
                record,
            );
        }
        for (suffix, record) in std::mem::take(&mut self.metadata) {
            let mut key = keys::shard_state_key_prefix(shard, StateKind::Metadata);
            key.extend_from_slice(&suffix);
            batch.put(Family::State, key, record);
        }
        for tombstone in std::mem::take(&mut self.tombstones) {
            let key =
                keys::shard_state_key_with_u64_id(shard, StateKind::Tombstone, tombstone.index);
            batch.put(Family::State, key, encode_tombstone(&tombstone));
        }

        for (tenant, numbered) in std::mem::take(&mut self.exemplars) {
            batch.put(
                Family::State,
                exemplar_key(shard, tenant, numbered.number),
                encode_exemplar(&numbered),
            );
        }
        for (tenant, number) in &self.removed_exemplars {
            batch.delete(Family::State, exemplar_key(shard, *tenant, *number));
        }
        for key in &self.changes.legacy_exemplar_keys {
            batch.delete(Family::State, key.clone());
        }

        batch.put(
            Family::State,
            keys::shard_state_key_prefix(shard, StateKind::Mark),
            std::mem::take(&mut self.mark_record),
        );
        batch
    }

    /// Removes the flushed pages and out-of-order samples from the head once the database write is
    /// durable. This flush still holds references to them, so their memory is freed later, outside
    /// the shard's lock.
    pub(crate) fn remove_flushed_data(&mut self, head: &mut Head) {
        for image in &mut self.sources {
            let source = &mut head.sources[image.id];
            debug_assert!(
                source.sealed.is_sorted_by(|a, b| a.number <= b.number),
                "the pages of source {} are not in the order in which they were sealed",
                image.id
            );
            let written = source
                .sealed
                .partition_point(|page| page.number < image.n_sealed_pages);
            let rest = source.sealed.split_off(written);
            // Dropping the flushed pages here, under the shard's lock, is cheap: the flush still
            // holds references to them, so only the list is freed.
            source.sealed = rest;
            if image.out_of_order.is_some() {
                let unflushed = |samples: &Arc<OutOfOrderSamples>| {
                    samples.clone_matching_samples(|s| s.sequence > self.mark.index)
                };
                source.out_of_order = source.out_of_order.as_ref().and_then(unflushed);
            }
        }
    }

    /// Updates the series that flushes have recorded as evicted, but that later Raft log entries may
    /// still refer to. Each has its own time, so that further evictions do not hold it up.
    pub(crate) fn update_unfinalized_evictions(&self, evictions: &mut Vec<(u32, i64)>) {
        let Some(latest) = self.evicted_at else {
            *evictions = Vec::new();
            return;
        };
        let evicted = self.series.iter().filter(|series| series.is_evicted);
        evictions.extend(evicted.map(|series| (series.sid, latest)));
        evictions.retain(|(_, at)| {
            self.clock < at.saturating_add(crate::head::EVICTION_FINALIZE_DELAY_MS)
        });
    }

    /// Marks everything that a failed flush had taken from the head as changed again, so that the
    /// next flush writes it.
    pub(crate) fn restore_unflushed_changes_to_head(self, head: &mut Head) {
        for id in self.changes.sources {
            head.mark_target_source_unflushed(id);
        }

        let changes = &mut head.changes;
        changes.series.extend(self.changes.series);
        changes.metadata.extend(self.changes.metadata);
        changes.exemplars.extend(self.changes.exemplars);
        changes
            .legacy_exemplar_keys
            .extend(self.changes.legacy_exemplar_keys);
        changes.targets |= self.changes.targets;
        changes.fences |= self.changes.fences;
        changes.retired |= self.changes.retired;
        changes.series_floors |= self.changes.series_floors;
        changes.tombstones.extend(self.changes.tombstones);

        head.exemplars
            .restore_removed_exemplar_ids(self.removed_exemplars);
        let changes = &mut head.changes;
        changes.n_evicted += self.changes.n_evicted;
        changes.sealed_bytes += self.changes.sealed_bytes;
        changes.out_of_order_samples += self.changes.out_of_order_samples;
    }
}

/// Builds storage pages, by day and group of 64 series, from one target's out-of-order samples,
/// keeping the first value at each timestamp.
fn build_out_of_order_pages(
    unsorted: &[OutOfOrderSample],
    index: u64,
    builder: &mut PageBuilder,
    mut emit_page: impl FnMut(i64, u32, (i64, i64), Vec<u8>),
) {
    let mut sorted = unsorted.to_vec();
    sorted.sort_by_key(|s| {
        (
            day_number_of_timestamp(s.timestamp),
            s.slot,
            s.timestamp,
            s.sequence,
        )
    });
    sorted.dedup_by_key(|s| (s.slot, s.timestamp));

    let group_of = |s: &OutOfOrderSample| s.slot / MAX_SERIES as u32;
    for group_samples in sorted.chunk_by(|a, b| {
        (day_number_of_timestamp(a.timestamp), group_of(a))
            == (day_number_of_timestamp(b.timestamp), group_of(b))
    }) {
        let series: Vec<&[OutOfOrderSample]> =
            group_samples.chunk_by(|a, b| a.slot == b.slot).collect();
        let max_rows = series.iter().map(|s| s.len()).max().unwrap_or(0);
        for part in 0..max_rows.div_ceil(MAX_ROWS) {
            builder.begin_page(PageMeta::for_out_of_order_samples(LogIndex(index)));
            for samples in &series {
                let end = samples.len().min((part + 1) * MAX_ROWS);
                let Some(samples) = samples.get(part * MAX_ROWS..end).filter(|s| !s.is_empty())
                else {
                    continue;
                };
                let mut data = SeriesData::default();
                samples
                    .iter()
                    .for_each(|sample| sample.append_to_series(&mut data));
                let input = SeriesInput {
                    slot: samples[0].slot,
                    timestamps: &data.timestamps,
                    values: &data.values,
                    histograms: &data.histograms,
                    starts: &data.starts,
                };
                let added = builder.add_series(&input);
                debug_assert!(
                    added.is_ok(),
                    "out-of-order samples must satisfy the page invariants"
                );
            }

            let mut bytes = Vec::new();
            if let Ok(summary) = builder.finish_page(&mut bytes) {
                emit_page(
                    day_number_of_timestamp(group_samples[0].timestamp),
                    group_of(&group_samples[0]),
                    (summary.min_time, summary.max_time),
                    bytes,
                );
            }
        }
    }
}

pub(super) fn encode_raft_state_and_head_counters(
    head: &Head,
    range: Option<(u64, u64)>,
    mark: &Mark,
) -> Vec<u8> {
    let mut out = Vec::new();
    put_varint(&mut out, mark.replica);
    out.push(u8::from(mark.has_applied));
    put_varint(&mut out, mark.index);
    put_length_prefixed_bytes(&mut out, &mark.bytes);

    put_varint(&mut out, head.next_ref);
    put_signed_varint(&mut out, head.clock);
    put_signed_varint(&mut out, head.floor);
    put_varint(&mut out, head.epoch);
    match range {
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
        put_length_prefixed_bytes(&mut out, tenant.as_str().as_bytes());
    }
    encode_checksummed_record(STATE_VERSION, &out)
}

fn encode_in_memory_state_of_target_series(
    source: &SourceImage,
    with_times: bool,
    scratch: &mut TileScratch,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(source.slots.len() * 4 + 64);
    put_varint(&mut out, u64::from(source.tenant));
    out.extend_from_slice(&source.key.to_le_bytes());
    put_varint(&mut out, source.revision);
    put_varint(&mut out, source.n_sealed_pages);
    put_signed_varint(&mut out, source.tile_opened_at);
    out.push(u8::from(source.next_tile_is_sparse));
    put_varint(&mut out, u64::from(source.n_evicted));

    put_varint(&mut out, source.slots_with_newest_deleted.len() as u64);
    for slot in &source.slots_with_newest_deleted {
        put_varint(&mut out, u64::from(*slot));
    }
    put_varint(&mut out, source.last_row_slots.len() as u64);
    for word in &source.last_row_slots {
        out.extend_from_slice(&word.to_le_bytes());
    }

    put_varint(&mut out, source.slots.len() as u64);
    let mut last = 0i64;
    for slot in &source.slots {
        put_signed_varint(&mut out, slot.last_timestamp.wrapping_sub(last));
        last = slot.last_timestamp;
        put_varint(&mut out, u64::from(slot.target));
    }
    let bits: Vec<u64> = source.slots.iter().map(|s| s.bits).collect();
    encode_sample_values_relative_to_bases(&vec![0; bits.len()], &bits, &mut out);

    let newest: Vec<_> = source
        .extras
        .iter()
        .flat_map(|extras| extras.iter())
        .collect();
    put_varint(&mut out, newest.len() as u64);
    for (slot, start, histogram) in newest {
        put_varint(&mut out, u64::from(slot));
        put_signed_varint(&mut out, start);
        out.push(u8::from(histogram.is_some()));
        if let Some(histogram) = histogram {
            encode_histogram(None, histogram, &mut out);
        }
    }

    match &source.tile {
        None => out.push(0),
        Some(tile) => {
            out.push(if tile.is_sparse() { 2 } else { 1 });
            put_varint(&mut out, tile.n_series_slots() as u64);
            let timestamps = tile.row_timestamps();
            put_varint(&mut out, timestamps.len() as u64);
            let mut last = 0i64;
            for timestamp in timestamps {
                put_signed_varint(&mut out, timestamp.wrapping_sub(last));
                last = *timestamp;
            }

            let everything = i64::MIN..=i64::MAX;
            let meta = PageMeta::for_in_order_samples(LogIndex(0));
            let mut pages = Vec::new();
            let open = OpenSamples {
                tile,
                extras: source.extras.as_deref(),
            };
            encode_samples_into_pages(
                open,
                tile.n_series_slots(),
                &everything,
                meta,
                scratch,
                |page| pages.push(page.bytes),
            );
            put_varint(&mut out, pages.len() as u64);
            for page in pages {
                put_length_prefixed_bytes(&mut out, &page);
            }
        }
    }

    let mut previous = 0i64;
    for slot in source.slots.iter().filter(|_| with_times) {
        put_signed_varint(&mut out, slot.first_timestamp.wrapping_sub(previous));
        previous = slot.first_timestamp;
    }
    encode_checksummed_record(STATE_VERSION, &out)
}

/// Encodes a state record for each of the changed `series` and adds it to `batch`.
pub(crate) fn add_series_records_to_database_batch(
    head: &Head,
    shard: ShardId,
    series: &[ChangedSeries],
    batch: &mut Batch,
) {
    let mut out = Vec::new();
    let mut labels = Vec::new();
    for changed in series {
        let ChangedSeries {
            sid, is_evicted, ..
        } = changed;
        out.clear();
        labels.clear();
        let (source, slot) = head.series.series_location_in_head(*sid);
        put_varint(&mut out, u64::from(source));
        put_varint(&mut out, u64::from(slot));
        out.push(u8::from(*is_evicted));
        head.indexes[head.series.tenant_number(*sid) as usize]
            .append_label_bytes(*sid, &mut labels);
        put_length_prefixed_bytes(&mut out, &labels);
        let key = changed.record_key(shard);
        batch.put(
            Family::State,
            key,
            encode_checksummed_record(STATE_VERSION, &out),
        );
    }
}

fn encode_last_scrape_times(head: &Head) -> Vec<u8> {
    let mut out = Vec::new();
    let targets: Vec<_> = head.targets.iter().collect();
    put_varint(&mut out, targets.len() as u64);
    for (number, id, last) in targets {
        put_varint(&mut out, u64::from(number));
        out.extend_from_slice(&id.to_le_bytes());
        put_signed_varint(&mut out, last);
    }
    encode_checksummed_record(STATE_VERSION, &out)
}

fn encode_scrape_ownership_fences(head: &Head) -> Vec<u8> {
    let mut out = Vec::new();
    put_varint(&mut out, head.fences.iter().count() as u64);
    for (bucket, epoch, from) in head.fences.iter() {
        put_varint(&mut out, u64::from(bucket));
        put_varint(&mut out, epoch);
        put_signed_varint(&mut out, from);
    }
    encode_checksummed_record(STATE_VERSION, &out)
}

fn encode_split_index(index: u64) -> Vec<u8> {
    let mut out = Vec::new();
    put_varint(&mut out, index);
    encode_checksummed_record(STATE_VERSION, &out)
}

pub(super) fn encode_retired_source_ids(head: &Head) -> Vec<u8> {
    let mut out = Vec::new();
    for id in [&head.sources.next_id]
        .into_iter()
        .chain(&head.sources.retired)
    {
        put_varint(&mut out, u64::from(*id));
    }
    encode_checksummed_record(STATE_VERSION, &out)
}

/// Encodes the record of the retired sources for a head that has no sources.
pub(super) fn encode_next_source_id(head: &Head) -> Vec<u8> {
    let mut out = Vec::new();
    put_varint(&mut out, head.sources.next_id.into());
    encode_checksummed_record(STATE_VERSION, &out)
}

pub(super) fn encode_series_retention_floors(head: &Head) -> Vec<u8> {
    let mut out = Vec::new();
    head.series_floors.encode_into(&mut out);
    encode_checksummed_record(STATE_VERSION, &out)
}

fn metadata_key(tenant: u32, family: &str) -> Vec<u8> {
    let mut key = tenant.to_be_bytes().to_vec();
    key.extend_from_slice(family.as_bytes());
    key
}

/// Encodes a family's metadata with the newest entry first.
fn encode_metadata(entries: &[MetricMetadata]) -> Vec<u8> {
    let mut out = Vec::new();
    for item in entries {
        out.push(item.kind as u8);
        put_length_prefixed_bytes(&mut out, item.help.as_bytes());
        put_length_prefixed_bytes(&mut out, item.unit.as_bytes());
    }
    encode_checksummed_record(STATE_VERSION, &out)
}

fn exemplar_key(shard: ShardId, tenant: u32, number: u64) -> Vec<u8> {
    let kind = match number {
        FIRST_LATE_NUMBER.. => StateKind::LateExemplar,
        _ => StateKind::Exemplar,
    };
    let mut key = keys::shard_state_key_with_u32_id(shard, kind, tenant);
    key.extend_from_slice(&number.to_be_bytes());
    key
}

fn encode_exemplar(numbered: &NumberedExemplar) -> Vec<u8> {
    let NumberedExemplar {
        number,
        series_ref,
        exemplar,
    } = numbered;
    let mut out = Vec::new();
    put_varint(&mut out, *number);
    put_varint(&mut out, *series_ref);
    put_signed_varint(&mut out, exemplar.timestamp);
    out.extend_from_slice(&exemplar.value.to_bits().to_le_bytes());
    put_length_prefixed_bytes(&mut out, exemplar.labels.as_bytes());
    encode_checksummed_record(STATE_VERSION, &out)
}

pub(super) fn encode_tombstone(tombstone: &Tombstone) -> Vec<u8> {
    let mut out = Vec::new();
    put_signed_varint(&mut out, tombstone.range.after);
    put_signed_varint(&mut out, tombstone.range.until);
    put_varint(&mut out, tombstone.refs.len() as u64);
    for series_ref in tombstone.refs.iter() {
        put_varint(&mut out, *series_ref);
    }
    encode_checksummed_record(STATE_VERSION, &out)
}

const _: () = assert!(NEVER == i64::MIN);
