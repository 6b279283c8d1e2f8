//! Loading a shard: the records that `persist.rs` wrote restore the head as it was at the mark, open tiles
//! included, so that replay of the log from there makes the same decisions.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::{Fence, SeriesData};
use model::{Exemplar, Labels, MetricKind, MetricMetadata, ReplicaId, ShardId, TimeRange};

use super::keys::{self, StateKind};
use super::persist::{Mark, STATE_VERSION};
use crate::StorageError;
use crate::codec::{DecodeError, Reader, open_record};
use crate::entry::{decode_values, read_bucket, read_histogram};
use crate::head::exemplars::{Budget, NumberedExemplar};
use crate::head::series::SeriesTable;
use crate::head::source::{NO_SERIES, Slot, Source};
use crate::head::tile::Tile;
use crate::head::{Head, Tombstone};
use crate::kv::{Family, Kv, scan_prefix};
use crate::page::{PageReader, PageScratch};
use crate::retention::SeriesFloors;

/// Series that enter the label indexes at once; their labels stay in the processor's cache.
const INDEXED_TOGETHER: usize = 512;

fn read_mark(body: &[u8], head: &mut Head) -> Result<Mark, DecodeError> {
    let mut reader = Reader::new(body);
    let mark = Mark {
        replica: reader.varint()?,
        any: reader.byte()? != 0,
        index: reader.varint()?,
        bytes: reader.bytes()?.to_vec(),
    };
    head.next_ref = reader.varint()?;
    head.clock = reader.signed()?;
    head.floor = reader.signed()?;
    head.epoch = reader.varint()?;
    head.range = match reader.byte()? {
        0 => None,
        _ => Some((reader.varint()?, reader.varint()?)),
    };
    head.hash = reader.u64()?;
    for _ in 0..reader.count(2)? {
        let name = reader.text()?;
        head.tenant(name)?;
    }
    Ok(mark)
}

fn read_source(body: &[u8]) -> Result<Source, DecodeError> {
    let mut reader = Reader::new(body);
    let tenant = reader.varint32("tenant")?;
    let mut source = Source::new(tenant, reader.u128()?);
    source.revision = reader.varint()?;
    source.pages = reader.varint()?;
    source.opened = reader.signed()?;
    source.sparse = reader.byte()? != 0;
    source.evicted = reader.varint32("evicted")?;
    for _ in 0..reader.count(1)? {
        source.gone.insert(reader.varint32("slot")?);
    }
    for _ in 0..reader.count(8)? {
        source.last_set.push(reader.u64()?);
    }
    let n_slots = reader.count(2)?;
    source.slots.reserve_exact(n_slots);
    let mut last = 0i64;
    for _ in 0..n_slots {
        last = last.wrapping_add(reader.signed()?);
        source.slots.push(Slot { last, target: reader.varint32("target")?, ..Slot::EMPTY });
    }
    let mut bits = Vec::with_capacity(n_slots);
    decode_values(&mut reader, &vec![0; n_slots], &mut bits)?;
    for (slot, bits) in source.slots.iter_mut().zip(bits) {
        slot.bits = bits;
    }
    for _ in 0..reader.count(3)? {
        let slot = reader.varint32("slot")?;
        if slot as usize >= n_slots {
            return Err(reader.invalid("slot"));
        }
        let start = reader.signed()?;
        let newest = match reader.byte()? {
            0 => None,
            1 => Some(Arc::new(read_histogram(&mut reader, None)?)),
            _ => return Err(reader.invalid("newest histogram")),
        };
        source.kinds_mut().load_newest(slot, start, newest);
    }
    let kind = reader.byte()?;
    if kind == 0 {
        return Ok(source);
    }
    let slots = reader.varint32("tile slots")? as usize;
    if slots > n_slots {
        return Err(reader.invalid("tile slots"));
    }
    let mut tile = Tile::new(kind == 2, slots);
    let mut stamps = Vec::new();
    let mut last = 0i64;
    for _ in 0..reader.count(1)? {
        last = last.wrapping_add(reader.signed()?);
        stamps.push(last);
    }
    tile.make_rows(&stamps);
    let mut scratch = PageScratch::new();
    let mut data = SeriesData::default();
    for _ in 0..reader.count(1)? {
        let page = PageReader::open(reader.bytes()?).map_err(|_| reader.invalid("tile page"))?;
        scratch.reset();
        for (at, series) in page.series().enumerate() {
            data.clear();
            page.read(at, TimeRange::ALL, &mut scratch, &mut data)
                .map_err(|_| reader.invalid("tile page"))?;
            if series.slot as usize >= slots {
                return Err(reader.invalid("tile slot"));
            }
            for (stamp, value) in data.stamps.iter().zip(&data.values) {
                tile.load(series.slot, *stamp, value.to_bits());
            }
            if !data.histograms.is_empty() || !data.starts.is_empty() || source.extras.is_some() {
                source.kinds_mut().load_open(series.slot, &data);
            }
        }
    }
    source.tile = Some(Arc::new(tile));
    Ok(source)
}

struct SeriesRecord {
    source: u32,
    slot: u32,
    evicted: bool,
    labels: Labels,
}

fn read_series(body: &[u8]) -> Result<SeriesRecord, DecodeError> {
    let mut reader = Reader::new(body);
    let (source, slot) = (reader.varint32("source")?, reader.varint32("slot")?);
    let evicted = reader.byte()? != 0;
    let labels = Labels::from_canonical(reader.bytes()?).map_err(|_| reader.invalid("labels"))?;
    Ok(SeriesRecord { source, slot, evicted, labels })
}

/// The source of a series record; `None` when it is damaged.
pub(crate) fn source_of_series(record: &[u8]) -> Option<u32> {
    read_series(open_record(STATE_VERSION, record).ok()?).ok().map(|s| s.source)
}

/// Bytes of an exemplar's key as it was before: the position in a ring, four bytes, instead of the number.
const OLD_EXEMPLAR_KEY: usize = 13;

fn read_exemplar(body: &[u8]) -> Result<NumberedExemplar, DecodeError> {
    let mut reader = Reader::new(body);
    let (number, reference) = (reader.varint()?, reader.varint()?);
    let timestamp = reader.signed()?;
    let value = f64::from_bits(reader.u64()?);
    let labels = Labels::from_canonical(reader.bytes()?).map_err(|_| reader.invalid("labels"))?;
    Ok(NumberedExemplar { number, reference, exemplar: Exemplar { labels, value, timestamp } })
}

/// Loads the durable head of a shard; an empty one when there is none.
pub(crate) fn load(
    kv: &dyn Kv,
    shard: ShardId,
    replica: ReplicaId,
    exemplar_budget: &Arc<Budget>,
) -> Result<(Head, Mark), StorageError> {
    let mut head = Head::new(Arc::clone(exemplar_budget));
    let place = |what: &str| format!("{what} of shard {shard}");
    let open = |what: &str, value: &[u8]| -> Result<Vec<u8>, StorageError> {
        open_record(STATE_VERSION, value).map(<[u8]>::to_vec).map_err(|e| match e {
            DecodeError::Version(found) => StorageError::Version {
                place: place(what),
                found: u32::from(found),
                known: u32::from(STATE_VERSION),
            },
            other => StorageError::corrupt(place(what), other.to_string()),
        })
    };
    let bad = |what: &str| {
        let place = place(what);
        move |e: DecodeError| StorageError::corrupt(place, e.to_string())
    };
    let Some(record) = kv.get(Family::State, &keys::state(shard, StateKind::Mark))? else {
        return Ok((head, Mark { replica: replica.0, ..Mark::default() }));
    };
    let mark = read_mark(&open("mark", &record)?, &mut head).map_err(bad("mark"))?;
    if mark.replica != replica.0 {
        return Err(StorageError::Open {
            path: place("data"),
            message: format!("it belongs to replica {}, not {replica}", mark.replica),
        });
    }
    scan_prefix(kv, Family::State, &keys::state(shard, StateKind::Source), |key, value| {
        let id =
            number32(key).ok_or_else(|| StorageError::corrupt(place("source"), "its key is too short"))?;
        let source = read_source(&open("source", value)?).map_err(bad("source"))?;
        if source.tenant as usize >= head.tenants.len() {
            return Err(StorageError::corrupt(place("source"), "its tenant does not exist"));
        }
        head.by_key.insert((source.tenant, source.key), id);
        head.sources.insert(id, source);
        Ok(())
    })?;
    let active = head.sources.iter().map(|source| source.slots.len().saturating_sub(source.evicted as usize));
    head.series = SeriesTable::with_capacity(active.sum());
    let mut unindexed = Vec::new();
    scan_prefix(kv, Family::State, &keys::state(shard, StateKind::Series), |key, value| {
        let what = "series";
        let reference =
            number64(key).ok_or_else(|| StorageError::corrupt(place(what), "its key is too short"))?;
        if head.is_far_ref(reference) {
            return Err(StorageError::corrupt(place(what), "its ref is far beyond the last"));
        }
        // `open` and `bad` allocate, so they only name an error.
        let record = open_record(STATE_VERSION, value)
            .and_then(read_series)
            .or_else(|error| open(what, value).and(Err(bad(what)(error))))?;
        let Some(source) = head.sources.get_mut(record.source) else {
            return Err(StorageError::corrupt(place(what), "its source does not exist"));
        };
        let Some(slot) = source.slots.get_mut(record.slot as usize).filter(|s| s.series == NO_SERIES) else {
            return Err(StorageError::corrupt(place(what), "its slot does not exist or is taken"));
        };
        let tenant = source.tenant;
        let at = (record.source, record.slot);
        slot.series = head.series.insert_inactive((tenant, &record.labels), reference, at, record.evicted);
        unindexed.push((tenant, slot.series, record.labels));
        if unindexed.len() == INDEXED_TOGETHER {
            index_series(&head, &mut unindexed);
        }
        Ok(())
    })?;
    index_series(&head, &mut unindexed);
    // The table was empty, so the positions have no gaps.
    (0..head.series.len() as u32).for_each(|sid| head.series.activate(sid));
    load_targets(kv, shard, &mut head, &open, &bad)?;
    for (kind, what, read) in [
        (StateKind::Fences, "fences", read_fences as fn(&[u8], &mut Head) -> _),
        (StateKind::Retired, "retired sources", read_retired),
        (StateKind::SeriesFloors, "retention rules", read_series_floors),
    ] {
        if let Some(record) = kv.get(Family::State, &keys::state(shard, kind))? {
            read(&open(what, &record)?, &mut head).map_err(bad(what))?;
        }
    }
    scan_prefix(kv, Family::State, &keys::state(shard, StateKind::Metadata), |key, value| {
        let what = "metadata";
        let tenant = number32(key).filter(|t| (*t as usize) < head.tenants.len());
        let family = key.get(9..).and_then(|f| std::str::from_utf8(f).ok());
        let (Some(tenant), Some(family)) = (tenant, family) else {
            return Err(StorageError::corrupt(place(what), "failed to decode its key"));
        };
        let body = open(what, value)?;
        let mut reader = Reader::new(&body);
        let read = |reader: &mut Reader<'_>| -> Result<MetricMetadata, DecodeError> {
            let kind = MetricKind::from_number(u64::from(reader.byte()?));
            let (help, unit) = (reader.text()?.to_owned(), reader.text()?.to_owned());
            Ok(MetricMetadata { family: family.to_owned(), kind, help, unit })
        };
        let mut entries = vec![read(&mut reader).map_err(bad(what))?];
        while !reader.is_empty() {
            entries.push(read(&mut reader).map_err(bad(what))?);
        }
        head.metadata.load(tenant, family, entries);
        Ok(())
    })?;
    scan_prefix(kv, Family::State, &keys::state(shard, StateKind::Tombstone), |key, value| {
        let what = "tombstone";
        let index =
            number64(key).ok_or_else(|| StorageError::corrupt(place(what), "its key is too short"))?;
        let body = open(what, value)?;
        let mut reader = Reader::new(&body);
        let mut read = || -> Result<Tombstone, DecodeError> {
            let range = TimeRange { after: reader.signed()?, until: reader.signed()? };
            let refs = (0..reader.count(1)?).map(|_| reader.varint()).collect::<Result<Arc<[u64]>, _>>()?;
            Ok(Tombstone { index, range, refs })
        };
        Arc::make_mut(&mut head.tombstones).push(read().map_err(bad(what))?);
        Ok(())
    })?;
    let mut exemplars: BTreeMap<u32, Vec<(u32, NumberedExemplar)>> = BTreeMap::new();
    scan_prefix(kv, Family::State, &keys::state(shard, StateKind::Exemplar), |key, value| {
        let what = "exemplar";
        let tenant = number32(key).filter(|t| (*t as usize) < head.tenants.len());
        let tenant = tenant.ok_or_else(|| StorageError::corrupt(place(what), "failed to decode its key"))?;
        let numbered = read_exemplar(&open(what, value)?).map_err(bad(what))?;
        if key.len() == OLD_EXEMPLAR_KEY {
            // The next flush writes it to its new place.
            head.changes.exemplars.push((tenant, numbered.number));
            head.changes.old_exemplars.push(key.to_vec());
        }
        let sid = head.series.by_any_ref(numbered.reference);
        let source = sid.map_or(u32::MAX, |sid| head.series.place(sid).0);
        exemplars.entry(tenant).or_default().push((source, numbered));
        Ok(())
    })?;
    for (tenant, all) in exemplars {
        head.exemplars.load(tenant, all);
    }
    Ok((head, mark))
}

/// Moves series, each with its tenant and position, into the label indexes.
fn index_series(head: &Head, series: &mut Vec<(u32, u32, Labels)>) {
    for run in series.chunk_by(|a, b| (a.0, a.1 + 1) == (b.0, b.1)) {
        let (tenant, first, _) = run[0];
        head.indexes[tenant as usize]
            .write()
            .insert_consecutive(first, run.iter().map(|(.., labels)| labels));
    }
    series.clear();
}

fn read_retired(body: &[u8], head: &mut Head) -> Result<(), DecodeError> {
    let mut reader = Reader::new(body);
    head.sources.next_id = head.sources.next_id.max(reader.varint32("source")?);
    while !reader.is_empty() {
        head.set_retired(reader.varint32("source")?);
    }
    Ok(())
}

fn read_series_floors(body: &[u8], head: &mut Head) -> Result<(), DecodeError> {
    head.series_floors = Arc::new(SeriesFloors::read(&mut Reader::new(body))?);
    Ok(())
}

fn read_fences(body: &[u8], head: &mut Head) -> Result<(), DecodeError> {
    let mut reader = Reader::new(body);
    for _ in 0..reader.count(3)? {
        let buckets = vec![read_bucket(&mut reader)?];
        head.fences.add(&Fence { buckets, epoch: reader.varint()?, from: reader.signed()? });
    }
    Ok(())
}

/// Gives the body of a record of that name.
type OpenRecord<'a> = dyn Fn(&str, &[u8]) -> Result<Vec<u8>, StorageError> + 'a;

fn load_targets<E: FnOnce(DecodeError) -> StorageError>(
    kv: &dyn Kv,
    shard: ShardId,
    head: &mut Head,
    open: &OpenRecord<'_>,
    bad: &dyn Fn(&str) -> E,
) -> Result<(), StorageError> {
    let what = "targets";
    if let Some(record) = kv.get(Family::State, &keys::state(shard, StateKind::Targets))? {
        let body = open(what, &record)?;
        let mut reader = Reader::new(&body);
        let mut read = || -> Result<(), DecodeError> {
            for _ in 0..reader.count(10)? {
                let number = reader.varint32("target")?;
                let id = reader.u64()?;
                if number == 0 || number > 1 << 24 {
                    return Err(reader.invalid("target"));
                }
                head.targets.load(number, id, reader.signed()?);
            }
            Ok(())
        };
        read().map_err(bad(what))?;
    }
    let salvaged = kv.get(Family::State, &keys::state(shard, StateKind::Targets))?.is_none();
    for id in head.sources.ids() {
        for slot in head.sources[id].slots.iter_mut().filter(|s| s.target != 0) {
            if salvaged {
                // The record was damaged and moved away: nobody owns the slots any more.
                slot.target = 0;
                continue;
            }
            if !head.targets.load_slot(slot.target, id) {
                return Err(StorageError::corrupt(
                    format!("{what} of shard {shard}"),
                    format!("a slot of source {id} refers to target {}, which does not exist", slot.target),
                ));
            }
        }
    }
    head.targets.load_done();
    Ok(())
}

fn number32(key: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(key.get(5..9)?.try_into().ok()?))
}

fn number64(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(5..13)?.try_into().ok()?))
}
