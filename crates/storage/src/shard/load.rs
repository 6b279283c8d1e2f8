//! Loads a shard's head from the records that `persist.rs` wrote. The head is restored as it was at
//! the last flushed log index, open tiles included, so that replaying the log from there makes the
//! same decisions.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::{Fence, SeriesData};
use model::{Exemplar, Labels, MetricKind, MetricMetadata, ReplicaId, ShardId, TimeRange};

use super::keys::{self, StateKind};
use super::persist::{Mark, STATE_VERSION};
use crate::StorageError;
use crate::codec::{DecodeError, Reader, decode_checksummed_record};
use crate::entry::{decode_histogram, decode_values, read_scrape_target_bucket_number};
use crate::head::exemplar_budget::ExemplarBudget;
use crate::head::exemplars::NumberedExemplar;
use crate::head::series::SeriesTable;
use crate::head::source::{NEVER, NO_SERIES, Slot, Source};
use crate::head::tile::Tile;
use crate::head::{Head, Tombstone};
use crate::kv::{Family, Kv, for_each_key_with_prefix};
use crate::page::{PageReader, PageScratch};
use crate::retention::SeriesFloors;

/// The number of series inserted into the label indexes at once, small enough that their labels
/// stay in the CPU cache.
const INDEX_BATCH_SIZE: usize = 512;

fn decode_applied_index_record(body: &[u8], head: &mut Head) -> Result<Mark, DecodeError> {
    let mut reader = Reader::new(body);
    let mark = Mark {
        replica: reader.read_varint()?,
        has_applied: reader.read_u8()? != 0,
        index: reader.read_varint()?,
        bytes: reader.read_bytes()?.to_vec(),
    };

    head.next_ref = reader.read_varint()?;
    head.clock = reader.read_signed_varint()?;
    head.floor = reader.read_signed_varint()?;
    head.epoch = reader.read_varint()?;
    head.range = match reader.read_u8()? {
        0 => None,
        _ => Some((reader.read_varint()?, reader.read_varint()?)),
    };
    head.hash = reader.read_u64()?;

    for _ in 0..reader.read_count(2)? {
        let name = reader.read_str()?;
        head.get_or_add_tenant(name)?;
    }
    Ok(mark)
}

pub(super) fn decode_scrape_source_record(body: &[u8]) -> Result<Source, DecodeError> {
    let mut reader = Reader::new(body);
    let tenant = reader.read_varint32("tenant")?;
    let mut source = Source::new(tenant, reader.read_u128()?);
    source.revision = reader.read_varint()?;
    source.n_sealed_pages = reader.read_varint()?;
    source.tile_opened_at = reader.read_signed_varint()?;
    source.next_tile_is_sparse = reader.read_u8()? != 0;
    source.n_evicted = reader.read_varint32("evicted")?;

    for _ in 0..reader.read_count(1)? {
        source
            .slots_with_newest_deleted
            .insert(reader.read_varint32("slot")?);
    }
    for _ in 0..reader.read_count(8)? {
        source.last_row_slots.push(reader.read_u64()?);
    }

    let n_slots = reader.read_count(2)?;
    source.slots.reserve_exact(n_slots);
    let mut last = 0i64;
    for _ in 0..n_slots {
        last = last.wrapping_add(reader.read_signed_varint()?);
        source.slots.push(Slot {
            first_timestamp: if last == NEVER { i64::MAX } else { i64::MIN },
            last_timestamp: last,
            target: reader.read_varint32("target")?,
            ..Slot::EMPTY
        });
    }
    let mut bits = Vec::with_capacity(n_slots);
    decode_values(&mut reader, &vec![0; n_slots], &mut bits)?;
    for (slot, bits) in source.slots.iter_mut().zip(bits) {
        slot.bits = bits;
    }

    for _ in 0..reader.read_count(3)? {
        let slot = reader.read_varint32("slot")?;
        if slot as usize >= n_slots {
            return Err(reader.invalid_field("slot"));
        }
        let start = reader.read_signed_varint()?;
        let newest = match reader.read_u8()? {
            0 => None,
            1 => Some(Arc::new(decode_histogram(&mut reader, None)?)),
            _ => return Err(reader.invalid_field("newest histogram")),
        };
        source
            .histograms_and_start_timestamps_mut()
            .load_newest_sample(slot, start, newest);
    }

    let tile_kind = reader.read_u8()?;
    if tile_kind != 0 {
        decode_open_tile(&mut reader, tile_kind == 2, &mut source)?;
    }

    // A record may end before the first timestamps.
    if !reader.is_empty() {
        let mut first = 0i64;
        for slot in &mut source.slots {
            first = first.wrapping_add(reader.read_signed_varint()?);
            slot.first_timestamp = first;
        }
    }
    Ok(source)
}

fn decode_open_tile(
    reader: &mut Reader<'_>,
    is_sparse: bool,
    source: &mut Source,
) -> Result<(), DecodeError> {
    let slots = reader.read_varint32("tile slots")? as usize;
    if slots > source.slots.len() {
        return Err(reader.invalid_field("tile slots"));
    }

    let mut tile = Tile::new(is_sparse, slots);
    let mut timestamps = Vec::new();
    let mut last = 0i64;
    for _ in 0..reader.read_count(1)? {
        last = last.wrapping_add(reader.read_signed_varint()?);
        timestamps.push(last);
    }
    tile.create_empty_rows(&timestamps);

    let mut scratch = PageScratch::new();
    let mut data = SeriesData::default();
    for _ in 0..reader.read_count(1)? {
        let page = PageReader::open(reader.read_bytes()?)
            .map_err(|_| reader.invalid_field("tile page"))?;
        scratch.discard_decoded_columns();
        for (position, series) in page.iter_series().enumerate() {
            data.clear();
            page.read_series(position, TimeRange::ALL, &mut scratch, &mut data)
                .map_err(|_| reader.invalid_field("tile page"))?;
            if series.slot as usize >= slots {
                return Err(reader.invalid_field("tile slot"));
            }
            for (timestamp, value) in data.timestamps.iter().zip(&data.values) {
                tile.load_sample(series.slot, *timestamp, value.to_bits());
            }
            if !data.histograms.is_empty() || !data.starts.is_empty() || source.extras.is_some() {
                source
                    .histograms_and_start_timestamps_mut()
                    .load_unsealed_histograms_and_start_timestamps(series.slot, &data);
            }
        }
    }

    source.tile = Some(Arc::new(tile));
    Ok(())
}

pub(super) struct SeriesRecord {
    source: u32,
    slot: u32,
    is_evicted: bool,
    pub(super) labels: Labels,
}

pub(super) fn decode_series_record(body: &[u8]) -> Result<SeriesRecord, DecodeError> {
    let mut reader = Reader::new(body);
    let source = reader.read_varint32("source")?;
    let slot = reader.read_varint32("slot")?;
    let is_evicted = reader.read_u8()? != 0;
    let labels = Labels::from_canonical_bytes(reader.read_bytes()?)
        .map_err(|_| reader.invalid_field("labels"))?;
    Ok(SeriesRecord {
        source,
        slot,
        is_evicted,
        labels,
    })
}

/// Returns the source id in a series record, or `None` if the record is corrupt.
pub(crate) fn scrape_source_id_of_series_record(record: &[u8]) -> Option<u32> {
    decode_series_record(decode_checksummed_record(STATE_VERSION, record).ok()?)
        .ok()
        .map(|s| s.source)
}

fn decode_exemplar_record(body: &[u8]) -> Result<NumberedExemplar, DecodeError> {
    let mut reader = Reader::new(body);
    let number = reader.read_varint()?;
    let series_ref = reader.read_varint()?;
    let timestamp = reader.read_signed_varint()?;
    let value = f64::from_bits(reader.read_u64()?);
    let labels = Labels::from_canonical_bytes(reader.read_bytes()?)
        .map_err(|_| reader.invalid_field("labels"))?;
    Ok(NumberedExemplar {
        number,
        series_ref,
        exemplar: Exemplar {
            labels,
            value,
            timestamp,
        },
    })
}

/// Loads the durable head of a shard, or returns an empty head if none is stored.
pub(crate) fn load_head(
    kv: &dyn Kv,
    shard: ShardId,
    replica: ReplicaId,
    exemplar_budget: &Arc<ExemplarBudget>,
) -> Result<(Head, Mark), StorageError> {
    let mut head = Head::new(Arc::clone(exemplar_budget));
    let describe = |record_name: &str| format!("{record_name} of shard {shard}");
    let open = |record_name: &str, value: &[u8]| -> Result<Vec<u8>, StorageError> {
        decode_checksummed_record(STATE_VERSION, value)
            .map(<[u8]>::to_vec)
            .map_err(|e| match e {
                DecodeError::Version(found) => StorageError::Version {
                    place: describe(record_name),
                    found: u32::from(found),
                    known: u32::from(STATE_VERSION),
                },
                other => StorageError::corrupt(describe(record_name), other.to_string()),
            })
    };
    let corrupt_error = |record_name: &str| {
        let description = describe(record_name);
        move |e: DecodeError| StorageError::corrupt(description, e.to_string())
    };

    let Some(record) = kv.get(
        Family::State,
        &keys::shard_state_key_prefix(shard, StateKind::Mark),
    )?
    else {
        return Ok((
            head,
            Mark {
                replica: replica.0,
                ..Mark::default()
            },
        ));
    };
    let mark = decode_applied_index_record(&open("mark", &record)?, &mut head)
        .map_err(corrupt_error("mark"))?;
    if mark.replica != replica.0 {
        return Err(StorageError::Open {
            path: describe("data"),
            message: format!("it belongs to replica {}, not {replica}", mark.replica),
        });
    }

    for_each_key_with_prefix(
        kv,
        Family::State,
        &keys::shard_state_key_prefix(shard, StateKind::Source),
        |key, value| {
            let id = u32_id_from_record_key(key)
                .ok_or_else(|| StorageError::corrupt(describe("source"), "its key is too short"))?;
            let source = decode_scrape_source_record(&open("source", value)?)
                .map_err(corrupt_error("source"))?;
            if source.tenant as usize >= head.tenants.len() {
                return Err(StorageError::corrupt(
                    describe("source"),
                    "its tenant does not exist",
                ));
            }
            head.source_by_key.insert((source.tenant, source.key), id);
            head.sources.insert(id, source);
            Ok(())
        },
    )?;

    let active = head
        .sources
        .iter()
        .map(|source| source.slots.len().saturating_sub(source.n_evicted as usize));
    head.series = SeriesTable::with_capacity(active.sum());
    let mut unindexed = Vec::new();
    for_each_key_with_prefix(
        kv,
        Family::State,
        &keys::shard_state_key_prefix(shard, StateKind::Series),
        |key, value| {
            let record_name = "series";
            let series_ref = u64_id_from_record_key(key).ok_or_else(|| {
                StorageError::corrupt(describe(record_name), "its key is too short")
            })?;
            if head.is_implausible_series_ref(series_ref) {
                return Err(StorageError::corrupt(
                    describe(record_name),
                    "its ref is far beyond the last",
                ));
            }
            // Series records are numerous, so decode them directly. The closures `open` and
            // `corrupt_error` allocate, and are called only to build the error after decoding has
            // failed.
            let record = decode_checksummed_record(STATE_VERSION, value)
                .and_then(decode_series_record)
                .or_else(|error| {
                    open(record_name, value).and(Err(corrupt_error(record_name)(error)))
                })?;

            let Some(source) = head.sources.get_mut(record.source) else {
                return Err(StorageError::corrupt(
                    describe(record_name),
                    "its source does not exist",
                ));
            };
            let Some(slot) = source
                .slots
                .get_mut(record.slot as usize)
                .filter(|s| s.series == NO_SERIES)
            else {
                return Err(StorageError::corrupt(
                    describe(record_name),
                    "its slot does not exist or is taken",
                ));
            };
            let tenant = source.tenant;
            let location = (record.source, record.slot);
            slot.series = head.series.insert_series_without_hash_index(
                (tenant, &record.labels),
                series_ref,
                location,
                record.is_evicted,
            );
            unindexed.push((tenant, slot.series, record.labels));
            if unindexed.len() == INDEX_BATCH_SIZE {
                add_series_to_label_indexes(&head, &mut unindexed);
            }
            Ok(())
        },
    )?;

    add_series_to_label_indexes(&head, &mut unindexed);
    // The series table was empty before loading, so the series ids are consecutive from 0.
    (0..head.series.len() as u32).for_each(|sid| head.series.add_series_to_hash_index(sid));

    load_scrape_targets(kv, shard, &mut head, &open, &corrupt_error)?;
    for (kind, record_name, read) in [
        (
            StateKind::Fences,
            "fences",
            read_scrape_ownership_fences as fn(&[u8], &mut Head) -> _,
        ),
        (
            StateKind::Retired,
            "retired sources",
            read_retired_source_ids,
        ),
        (
            StateKind::SeriesFloors,
            "retention rules",
            read_series_retention_floors,
        ),
        (StateKind::Split, "split", read_split_index),
    ] {
        if let Some(record) = kv.get(Family::State, &keys::shard_state_key_prefix(shard, kind))? {
            read(&open(record_name, &record)?, &mut head).map_err(corrupt_error(record_name))?;
        }
    }

    for_each_key_with_prefix(
        kv,
        Family::State,
        &keys::shard_state_key_prefix(shard, StateKind::Metadata),
        |key, value| {
            let record_name = "metadata";
            let tenant = u32_id_from_record_key(key).filter(|t| (*t as usize) < head.tenants.len());
            let family = key.get(9..).and_then(|f| std::str::from_utf8(f).ok());
            let (Some(tenant), Some(family)) = (tenant, family) else {
                return Err(StorageError::corrupt(
                    describe(record_name),
                    "failed to decode its key",
                ));
            };

            let body = open(record_name, value)?;
            let mut reader = Reader::new(&body);
            let read = |reader: &mut Reader<'_>| -> Result<MetricMetadata, DecodeError> {
                let kind = MetricKind::from_number(u64::from(reader.read_u8()?));
                let help = reader.read_str()?.to_owned();
                let unit = reader.read_str()?.to_owned();
                Ok(MetricMetadata {
                    family: family.to_owned(),
                    kind,
                    help,
                    unit,
                })
            };
            let mut entries = vec![read(&mut reader).map_err(corrupt_error(record_name))?];
            while !reader.is_empty() {
                entries.push(read(&mut reader).map_err(corrupt_error(record_name))?);
            }
            head.metadata
                .restore_metric_family_metadata(tenant, family, entries);
            Ok(())
        },
    )?;

    for_each_key_with_prefix(
        kv,
        Family::State,
        &keys::shard_state_key_prefix(shard, StateKind::Tombstone),
        |key, value| {
            let record_name = "tombstone";
            let index = u64_id_from_record_key(key).ok_or_else(|| {
                StorageError::corrupt(describe(record_name), "its key is too short")
            })?;
            let body = open(record_name, value)?;
            let mut reader = Reader::new(&body);
            let mut read = || -> Result<Tombstone, DecodeError> {
                let range = TimeRange {
                    after: reader.read_signed_varint()?,
                    until: reader.read_signed_varint()?,
                };
                let refs = (0..reader.read_count(1)?)
                    .map(|_| reader.read_varint())
                    .collect::<Result<Arc<[u64]>, _>>()?;
                Ok(Tombstone { index, range, refs })
            };
            Arc::make_mut(&mut head.tombstones).push(read().map_err(corrupt_error(record_name))?);
            Ok(())
        },
    )?;

    let mut exemplars: BTreeMap<u32, Vec<NumberedExemplar>> = BTreeMap::new();
    for kind in [StateKind::Exemplar, StateKind::LateExemplar] {
        let prefix = keys::shard_state_key_prefix(shard, kind);
        for_each_key_with_prefix(kv, Family::State, &prefix, |key, value| {
            let record_name = "exemplar";
            let tenant = u32_id_from_record_key(key).filter(|t| (*t as usize) < head.tenants.len());
            let tenant = tenant.ok_or_else(|| {
                StorageError::corrupt(describe(record_name), "failed to decode its key")
            })?;
            let numbered = decode_exemplar_record(&open(record_name, value)?)
                .map_err(corrupt_error(record_name))?;
            super::legacy::migrate_exemplar_key(&mut head, key, (tenant, numbered.number));
            exemplars.entry(tenant).or_default().push(numbered);
            Ok(())
        })?;
    }

    for (tenant, stored) in exemplars {
        let id = &head.tenants[tenant as usize];
        head.exemplars.load_tenant_exemplars((tenant, id), stored);
    }
    Ok((head, mark))
}

/// Drains `series`, each with its tenant and id, into the label indexes.
fn add_series_to_label_indexes(head: &Head, series: &mut Vec<(u32, u32, Labels)>) {
    for run in series.chunk_by(|a, b| (a.0, a.1 + 1) == (b.0, b.1)) {
        let (tenant, first, _) = run[0];
        head.indexes[tenant as usize]
            .write_lock_index()
            .insert_consecutive_series(first, run.iter().map(|(.., labels)| labels));
    }
    series.clear();
}

fn read_retired_source_ids(body: &[u8], head: &mut Head) -> Result<(), DecodeError> {
    let mut reader = Reader::new(body);
    head.sources.next_id = head.sources.next_id.max(reader.read_varint32("source")?);
    while !reader.is_empty() {
        head.mark_scrape_source_retired(reader.read_varint32("source")?);
    }
    Ok(())
}

fn read_split_index(body: &[u8], head: &mut Head) -> Result<(), DecodeError> {
    head.split_index = Some(Reader::new(body).read_varint()?);
    head.exemplars.leave_node_budget();
    Ok(())
}

/// Returns the series ref in an exemplar record, or `None` if the record is corrupt.
pub(super) fn series_ref_of_exemplar_record(record: &[u8]) -> Option<u64> {
    let body = decode_checksummed_record(STATE_VERSION, record).ok()?;
    Some(decode_exemplar_record(body).ok()?.series_ref)
}

fn read_series_retention_floors(body: &[u8], head: &mut Head) -> Result<(), DecodeError> {
    head.series_floors = Arc::new(SeriesFloors::decode_from(&mut Reader::new(body))?);
    Ok(())
}

fn read_scrape_ownership_fences(body: &[u8], head: &mut Head) -> Result<(), DecodeError> {
    let mut reader = Reader::new(body);
    for _ in 0..reader.read_count(3)? {
        let buckets = vec![read_scrape_target_bucket_number(&mut reader)?];
        head.fences.add_scrape_fence(&Fence {
            buckets,
            epoch: reader.read_varint()?,
            from: reader.read_signed_varint()?,
        });
    }
    Ok(())
}

/// A function that verifies a persisted record of a shard's head and returns its body. Its first
/// argument names the record in errors.
type OpenRecord<'a> = dyn Fn(&str, &[u8]) -> Result<Vec<u8>, StorageError> + 'a;

fn load_scrape_targets<E: FnOnce(DecodeError) -> StorageError>(
    kv: &dyn Kv,
    shard: ShardId,
    head: &mut Head,
    open: &OpenRecord<'_>,
    corrupt_error: &dyn Fn(&str) -> E,
) -> Result<(), StorageError> {
    let record_name = "targets";
    if let Some(record) = kv.get(
        Family::State,
        &keys::shard_state_key_prefix(shard, StateKind::Targets),
    )? {
        let body = open(record_name, &record)?;
        let mut reader = Reader::new(&body);
        let mut read = || -> Result<(), DecodeError> {
            for _ in 0..reader.read_count(10)? {
                let number = reader.read_varint32("target")?;
                let id = reader.read_u64()?;
                if number == 0 || number > 1 << 24 {
                    return Err(reader.invalid_field("target"));
                }
                head.targets
                    .restore_scrape_target(number, id, reader.read_signed_varint()?);
            }
            Ok(())
        };
        read().map_err(corrupt_error(record_name))?;
    }

    let is_salvaged = kv
        .get(
            Family::State,
            &keys::shard_state_key_prefix(shard, StateKind::Targets),
        )?
        .is_none();
    for id in head.sources.sorted_ids() {
        for slot in head.sources[id].slots.iter_mut().filter(|s| s.target != 0) {
            if is_salvaged {
                // The record of scrape targets was corrupt and has been quarantined, so the series
                // no longer belong to a target.
                slot.target = 0;
                continue;
            }
            if !head
                .targets
                .restore_target_ownership_of_series(slot.target, id)
            {
                return Err(StorageError::corrupt(
                    format!("{record_name} of shard {shard}"),
                    format!(
                        "a slot of source {id} refers to target {}, which does not exist",
                        slot.target
                    ),
                ));
            }
        }
    }
    head.targets.free_unused_target_numbers_after_load();
    Ok(())
}

pub(super) fn u32_id_from_record_key(key: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(key.get(5..9)?.try_into().ok()?))
}

pub(super) fn u64_id_from_record_key(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(5..13)?.try_into().ok()?))
}
