//! A shard's log entries and their encoding, as used by the log, the replication stream and replay.
//!
//! An entry is {version, kind, checksum} and a body. The body of a *write* defines new sources and
//! series in full. For every batch it then has the scrape mark, planned rejections, metadata, start
//! timestamps, rows, histograms and exemplars. It ends with a hash of all decoded values, which
//! detects an encoder and a decoder whose states differ. The other kinds are single decisions:
//! delete, retention floors, eviction, retirement, range, fence. `shard/write/apply.rs` applies
//! entries, and `FORMAT.md` specifies the bytes.

mod histogram;
mod records;
mod rows;
mod values;

use std::cmp::Ordering;
use std::sync::Arc;

use model::{Exemplar, Histogram, LabelError, Labels, MetricKind, MetricMetadata};

pub use crate::codec::DecodeError;
use crate::codec::{Reader, put_length_prefixed_bytes, put_signed_varint, put_varint};
use crate::retention::SeriesFloors;
#[cfg(test)]
pub(crate) use histogram::tests::arbitrary_histogram;
pub(crate) use histogram::{decode_histogram, encode_histogram};
use model::seam::{Counts, Fence};
pub(crate) use records::{HistogramRecord, RecordEncoder, RowStarts};
use records::{RecordReader, read_start_timestamps};
pub(crate) use rows::{Base, RowEncoder, RowHeader, RowSet, mix_number_into_hash};
pub(crate) use values::decode_floats_from_deltas as decode_values;

/// Appends the sample `values` (float bits), each encoded relative to the reference value at the
/// same position in `bases`. Both slices have the same length.
pub(crate) fn encode_sample_values_relative_to_bases(
    bases: &[u64],
    values: &[u64],
    out: &mut Vec<u8>,
) {
    values::encode_floats_as_deltas(bases, values, &mut values::ValueScratch::default(), out);
}

/// The entry format version that this binary writes and reads.
pub const ENTRY_VERSION: u8 = 2;

/// The format version of the log entries that fence off former owners of scrape targets.
const FENCE_VERSION: u8 = 3;
/// The format version of `Retire` and `SeriesFloors` log entries.
const RETIRE_VERSION: u8 = 4;
/// The format version of the `Split` log entry.
const SPLIT_VERSION: u8 = 5;

const PREFIX_BYTES: usize = 6;

/// The kind of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum EntryKind {
    /// A log entry that writes samples, exemplars and metadata.
    Write = 1,
    /// Deletes the samples of some series in a time range.
    Delete = 2,
    /// Moves the retention floor, the oldest timestamp that the shard keeps.
    Retention = 3,
    /// Evicts series from the head, or declares that no later log entry refers to the series
    /// evicted earlier, so that they can leave memory.
    Evict = 4,
    /// Sets the range of placement keys (the hashes that assign series to shards) that the shard
    /// owns, and that range's epoch.
    Range = 5,
    /// Assigns buckets (groups of scrape targets) to a new node, so that scrapes by their former
    /// owner are rejected.
    Fence = 6,
    /// Removes sources (the series of one target) that have no series left, and closes the open
    /// tiles (in-memory sample blocks) of days that have ended.
    Retire = 7,
    /// Sets the oldest retained timestamps of the series that retention rules select.
    SeriesFloors = 8,
    /// Freezes the shard, whose state two other shards take over.
    Split = 9,
}

/// Returns the format version used for entries of `kind`.
fn format_version_for_entry_kind(kind: u8) -> u8 {
    match kind.cmp(&(EntryKind::Fence as u8)) {
        Ordering::Less => ENTRY_VERSION,
        Ordering::Equal => FENCE_VERSION,
        Ordering::Greater if kind == EntryKind::Split as u8 => SPLIT_VERSION,
        Ordering::Greater => RETIRE_VERSION,
    }
}

/// The fields at the start of the body of every entry in a shard's Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryHeader {
    /// The shard's epoch (the version of its key range) when the leader built the log entry.
    pub(crate) epoch: u64,
    /// The incarnation (leadership period) of the shard leader that built the log entry.
    pub(crate) incarnation: u64,
    /// The log entry's sequence number among the writes that the leader planned in its incarnation
    /// (leadership period).
    pub(crate) plan: u64,
    /// The leader's wall clock in ms. Replicas use it as the current time when they apply the
    /// entry.
    pub(crate) now_ms: i64,
}

impl EntryHeader {
    fn encode_into(&self, out: &mut Vec<u8>) {
        put_varint(out, self.epoch);
        put_varint(out, self.incarnation);
        put_varint(out, self.plan);
        put_signed_varint(out, self.now_ms);
    }

    fn decode_from(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            epoch: reader.read_varint()?,
            incarnation: reader.read_varint()?,
            plan: reader.read_varint()?,
            now_ms: reader.read_signed_varint()?,
        })
    }
}

/// The definition of a new source (the series of one target) in a write entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SourceDef {
    pub(crate) id: u32,
    pub(crate) tenant: String,
    pub(crate) key: u128,
}

/// The definition of a new series in a write entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SeriesDef {
    pub(crate) reference: u64,
    pub(crate) source: u32,
    pub(crate) slot: u32,
    pub(crate) labels: Labels,
}

/// Identifies a series in the head: the id of its source (the series of one target) and its slot
/// (index) in that source.
pub(crate) type SlotId = (u32, u32);

/// Marks a batch as the complete result of a scrape.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScrapeMarkRecord {
    pub(crate) target: u64,
    pub(crate) timestamp: i64,
    /// The series that were in the scrape but have no sample in this log entry, and so must not be
    /// marked stale.
    pub(crate) present: Vec<SlotId>,
    /// The series whose samples are in the log entry, but that are left out of staleness tracking.
    pub(crate) untracked: Vec<SlotId>,
}

/// One write batch of a log entry, without its samples.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    /// The numbers of samples, histograms and exemplars that were already applied and are therefore
    /// omitted from the log entry.
    pub(crate) already_applied: Counts,
    /// The number of samples that the shard's leader rejected for each reason, as (reason code,
    /// count).
    pub(crate) rejected: Vec<(u8, u64)>,
    pub(crate) mark: Option<ScrapeMarkRecord>,
    pub(crate) metadata: Vec<MetricMetadata>,
    pub(crate) tenant: String,
    /// The start timestamps of the batch's samples, by row. This field is filled only when an entry
    /// is decoded.
    pub(crate) starts: Vec<RowStarts>,
}

/// Builds a log entry of the kind `Write`.
#[derive(Debug, Default)]
pub(crate) struct WriteBuilder {
    sources: Vec<u8>,
    n_sources: u64,
    series: Vec<u8>,
    n_series: u64,
    batches: Vec<u8>,
    n_batches: u64,
    pub(crate) rows: RowEncoder,
    pub(crate) records: RecordEncoder,
}

impl WriteBuilder {
    pub(crate) fn add_target_source_definition(&mut self, def: &SourceDef) {
        self.n_sources += 1;
        put_varint(&mut self.sources, u64::from(def.id));
        put_length_prefixed_bytes(&mut self.sources, def.tenant.as_bytes());
        self.sources.extend_from_slice(&def.key.to_le_bytes());
    }

    pub(crate) fn add_series_definition(&mut self, def: &SeriesDef) {
        self.n_series += 1;
        put_varint(&mut self.series, def.reference);
        put_varint(&mut self.series, u64::from(def.source));
        put_varint(&mut self.series, u64::from(def.slot));
        put_length_prefixed_bytes(&mut self.series, def.labels.as_bytes());
    }

    /// Ends one write batch of the log entry. The batch consists of the samples (`rows`) and the
    /// histograms and exemplars (`records`) added since the previous batch.
    pub(crate) fn finish_write_batch(&mut self, header: &BatchHeader) {
        self.n_batches += 1;
        let out = &mut self.batches;
        put_length_prefixed_bytes(out, header.tenant.as_bytes());
        for count in [
            header.already_applied.samples,
            header.already_applied.histograms,
            header.already_applied.exemplars,
        ] {
            put_varint(out, count);
        }

        put_varint(out, header.rejected.len() as u64);
        for (reason, count) in &header.rejected {
            out.push(*reason);
            put_varint(out, *count);
        }

        match &header.mark {
            None => out.push(0),
            Some(mark) => {
                out.push(1);
                out.extend_from_slice(&mark.target.to_le_bytes());
                put_signed_varint(out, mark.timestamp);
                for slots in [&mark.present, &mark.untracked] {
                    put_varint(out, slots.len() as u64);
                    for (source, slot) in slots {
                        put_varint(out, u64::from(*source));
                        put_varint(out, u64::from(*slot));
                    }
                }
            }
        }

        put_varint(out, header.metadata.len() as u64);
        for item in &header.metadata {
            put_length_prefixed_bytes(out, item.family.as_bytes());
            out.push(item.kind as u8);
            put_length_prefixed_bytes(out, item.help.as_bytes());
            put_length_prefixed_bytes(out, item.unit.as_bytes());
        }

        self.records.drain_start_timestamps_into(out);
        self.rows.drain_encoded_rows_into(out);
        self.records.drain_histograms_and_exemplars(out);
    }

    pub(crate) fn into_entry_bytes(mut self, header: &EntryHeader) -> Vec<u8> {
        let mut out =
            Vec::with_capacity(self.sources.len() + self.series.len() + self.batches.len() + 64);
        out.resize(PREFIX_BYTES, 0);
        header.encode_into(&mut out);

        for (count, part) in [
            (self.n_sources, &mut self.sources),
            (self.n_series, &mut self.series),
            (self.n_batches, &mut self.batches),
        ] {
            put_varint(&mut out, count);
            out.append(part);
        }

        out.extend_from_slice(
            &mix_number_into_hash(self.rows.rows_checksum(), self.records.histogram_checksum())
                .to_le_bytes(),
        );
        fill_in_log_entry_version_and_checksum(out, EntryKind::Write)
    }
}

/// An entry of a shard's Raft log that writes no samples, such as a deletion or a retention change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Delete {
        refs: Vec<u64>,
        after: i64,
        until: i64,
    },
    Retention {
        floor: i64,
    },
    /// Evicts the series in `refs` from the head. If `refs` is empty, declares instead that no
    /// later log entry refers to the series evicted earlier, so that they can leave memory.
    Evict {
        refs: Vec<u64>,
    },
    Range {
        epoch: u64,
        first: u64,
        last: u64,
    },
    Fence(Fence),
    Retire {
        sources: Vec<u32>,
        /// The ids of the sources (the series of one target) whose open tiles (in-memory sample
        /// blocks) this log entry closes.
        closed: Vec<u32>,
    },
    SeriesFloors(SeriesFloors),
    Split,
}

impl Decision {
    pub(crate) fn encode(&self, header: &EntryHeader) -> Vec<u8> {
        let mut out = vec![0; PREFIX_BYTES];
        header.encode_into(&mut out);

        let put_refs = |out: &mut Vec<u8>, refs: &[u64]| {
            put_varint(out, refs.len() as u64);
            let mut last = 0;
            for r in refs {
                put_varint(out, r.wrapping_sub(last));
                last = *r;
            }
        };

        let kind = match self {
            Self::Delete { refs, after, until } => {
                put_signed_varint(&mut out, *after);
                put_signed_varint(&mut out, *until);
                put_refs(&mut out, refs);
                EntryKind::Delete
            }
            Self::Retention { floor } => {
                put_signed_varint(&mut out, *floor);
                EntryKind::Retention
            }
            Self::Evict { refs } => {
                put_refs(&mut out, refs);
                EntryKind::Evict
            }
            Self::Range { epoch, first, last } => {
                for number in [epoch, first, last] {
                    put_varint(&mut out, *number);
                }
                EntryKind::Range
            }
            Self::Fence(fence) => {
                put_varint(&mut out, fence.epoch);
                put_signed_varint(&mut out, fence.from);
                put_varint(&mut out, fence.buckets.len() as u64);
                for bucket in &fence.buckets {
                    put_varint(&mut out, u64::from(*bucket));
                }
                EntryKind::Fence
            }
            Self::Retire { sources, closed } => {
                for ids in [sources, closed] {
                    put_refs(
                        &mut out,
                        &ids.iter().map(|id| u64::from(*id)).collect::<Vec<_>>(),
                    );
                }
                EntryKind::Retire
            }
            Self::SeriesFloors(floors) => {
                floors.encode_into(&mut out);
                EntryKind::SeriesFloors
            }
            Self::Split => EntryKind::Split,
        };
        fill_in_log_entry_version_and_checksum(out, kind)
    }
}

fn fill_in_log_entry_version_and_checksum(mut entry: Vec<u8>, kind: EntryKind) -> Vec<u8> {
    entry[0] = format_version_for_entry_kind(kind as u8);
    entry[1] = kind as u8;
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&entry[..2]), &entry[PREFIX_BYTES..]);
    entry[2..PREFIX_BYTES].copy_from_slice(&checksum.to_le_bytes());
    entry
}

/// A decoded entry. The batches of a write entry are not decoded yet.
#[derive(Debug)]
pub(crate) enum Entry<'a> {
    Write(WriteReader<'a>),
    Decision(Decision),
}

/// Returns the end of the deleted range if `bytes` encode a deletion of expired samples.
pub(crate) fn decode_retention_deletion_end_time(bytes: &[u8]) -> Option<i64> {
    if bytes.get(1) != Some(&(EntryKind::Delete as u8)) {
        return None;
    }
    match decode_log_entry(bytes) {
        Ok((_, Entry::Decision(Decision::Delete { refs, until, .. }))) if refs.is_empty() => {
            Some(until)
        }
        _ => None,
    }
}

/// Returns the last of the deleted series refs if `bytes` encode a deletion entry.
pub(crate) fn decode_last_deleted_series_ref(bytes: &[u8]) -> Option<u64> {
    if bytes.get(1) != Some(&(EntryKind::Delete as u8)) {
        return None;
    }
    match decode_log_entry(bytes) {
        Ok((_, Entry::Decision(Decision::Delete { refs, .. }))) => refs.last().copied(),
        _ => None,
    }
}

/// Verifies the version and checksum of the log entry in `bytes`, and decodes everything that
/// precedes its batches.
pub(crate) fn decode_log_entry(bytes: &[u8]) -> Result<(EntryHeader, Entry<'_>), DecodeError> {
    let (Some(&[version, kind]), Some(checksum), Some(body)) = (
        bytes.first_chunk::<2>(),
        bytes.get(2..PREFIX_BYTES),
        bytes.get(PREFIX_BYTES..),
    ) else {
        return Err(DecodeError::Truncated(bytes.len()));
    };
    if version != format_version_for_entry_kind(kind) {
        return Err(DecodeError::Version(version));
    }
    if checksum != crc32c::crc32c_append(crc32c::crc32c(&[version, kind]), body).to_le_bytes() {
        return Err(DecodeError::Checksum);
    }

    let mut reader = Reader::new(body);
    let header = EntryHeader::decode_from(&mut reader)?;
    if kind == EntryKind::Write as u8 {
        return Ok((
            header,
            Entry::Write(WriteReader::decode_source_and_series_definitions(reader)?),
        ));
    }

    let decision = if kind == EntryKind::Delete as u8 {
        let after = reader.read_signed_varint()?;
        let until = reader.read_signed_varint()?;
        Decision::Delete {
            refs: read_delta_encoded_id_list(&mut reader)?,
            after,
            until,
        }
    } else if kind == EntryKind::Retention as u8 {
        Decision::Retention {
            floor: reader.read_signed_varint()?,
        }
    } else if kind == EntryKind::Evict as u8 {
        Decision::Evict {
            refs: read_delta_encoded_id_list(&mut reader)?,
        }
    } else if kind == EntryKind::Range as u8 {
        Decision::Range {
            epoch: reader.read_varint()?,
            first: reader.read_varint()?,
            last: reader.read_varint()?,
        }
    } else if kind == EntryKind::Fence as u8 {
        Decision::Fence(read_scrape_ownership_fence(&mut reader)?)
    } else if kind == EntryKind::Retire as u8 {
        Decision::Retire {
            sources: read_scrape_source_ids(&mut reader)?,
            closed: read_scrape_source_ids(&mut reader)?,
        }
    } else if kind == EntryKind::SeriesFloors as u8 {
        Decision::SeriesFloors(SeriesFloors::decode_from(&mut reader)?)
    } else if kind == EntryKind::Split as u8 {
        Decision::Split
    } else {
        return Err(reader.invalid_field("entry kind"));
    };

    if !reader.is_empty() {
        return Err(reader.invalid_field("trailing bytes"));
    }
    Ok((header, Entry::Decision(decision)))
}

fn read_scrape_ownership_fence(reader: &mut Reader<'_>) -> Result<Fence, DecodeError> {
    let epoch = reader.read_varint()?;
    let from = reader.read_signed_varint()?;
    let count = reader.read_count(1)?;
    let buckets = (0..count)
        .map(|_| read_scrape_target_bucket_number(reader))
        .collect::<Result<_, _>>()?;
    Ok(Fence {
        buckets,
        epoch,
        from,
    })
}

/// Reads the number of a bucket of scrape targets.
pub(crate) fn read_scrape_target_bucket_number(
    reader: &mut Reader<'_>,
) -> Result<u16, DecodeError> {
    u16::try_from(reader.read_varint()?).map_err(|_| reader.invalid_field("bucket"))
}

fn read_scrape_source_ids(reader: &mut Reader<'_>) -> Result<Vec<u32>, DecodeError> {
    read_delta_encoded_id_list(reader)?
        .into_iter()
        .map(|id| id.try_into().map_err(|_| reader.invalid_field("source")))
        .collect()
}

fn read_delta_encoded_id_list(reader: &mut Reader<'_>) -> Result<Vec<u64>, DecodeError> {
    let count = reader.read_count(1)?;
    let mut last = 0u64;
    (0..count)
        .map(|_| {
            last = last.wrapping_add(reader.read_varint()?);
            Ok(last)
        })
        .collect()
}

/// Reads a write entry. The definitions are decoded up front, and the batches one at a time.
#[derive(Debug)]
pub(crate) struct WriteReader<'a> {
    pub(crate) sources: Vec<SourceDef>,
    pub(crate) series: Vec<SeriesDef>,
    pub(crate) n_batches: usize,
    reader: Reader<'a>,
    records: RecordReader,
}

impl<'a> WriteReader<'a> {
    fn decode_source_and_series_definitions(mut reader: Reader<'a>) -> Result<Self, DecodeError> {
        let n_sources = reader.read_count(18)?;
        let mut sources = Vec::with_capacity(n_sources);
        for _ in 0..n_sources {
            let id = reader.read_varint32("source")?;
            let tenant = reader.read_str()?.to_owned();
            sources.push(SourceDef {
                id,
                tenant,
                key: reader.read_u128()?,
            });
        }

        let n_series = reader.read_count(4)?;
        let mut series = Vec::with_capacity(n_series);
        for _ in 0..n_series {
            let reference = reader.read_varint()?;
            let source = reader.read_varint32("source")?;
            let slot = reader.read_varint32("slot")?;
            let labels = Labels::from_canonical_bytes(reader.read_bytes()?)
                .map_err(|_: LabelError| reader.invalid_field("labels"))?;
            series.push(SeriesDef {
                reference,
                source,
                slot,
                labels,
            });
        }

        let n_batches = reader.read_count(4)?;
        Ok(Self {
            sources,
            series,
            n_batches,
            reader,
            records: RecordReader::default(),
        })
    }

    /// Reads the header of the next batch and the number of rows that follow it.
    pub(crate) fn read_batch_header(&mut self) -> Result<(BatchHeader, usize), DecodeError> {
        let reader = &mut self.reader;
        let tenant = reader.read_str()?.to_owned();
        let already_applied = Counts {
            samples: reader.read_varint()?,
            histograms: reader.read_varint()?,
            exemplars: reader.read_varint()?,
        };

        let n_rejected = reader.read_count(2)?;
        let mut rejected = Vec::with_capacity(n_rejected);
        for _ in 0..n_rejected {
            rejected.push((reader.read_u8()?, reader.read_varint()?));
        }

        let mark = match reader.read_u8()? {
            0 => None,
            1 => {
                let target = reader.read_u64()?;
                let timestamp = reader.read_signed_varint()?;
                let mut slots = || -> Result<Vec<SlotId>, DecodeError> {
                    let count = reader.read_count(2)?;
                    (0..count)
                        .map(|_| {
                            Ok((
                                reader.read_varint32("source")?,
                                reader.read_varint32("slot")?,
                            ))
                        })
                        .collect()
                };
                Some(ScrapeMarkRecord {
                    target,
                    timestamp,
                    present: slots()?,
                    untracked: slots()?,
                })
            }
            _ => return Err(reader.invalid_field("mark")),
        };

        let n_metadata = reader.read_count(4)?;
        let mut metadata = Vec::with_capacity(n_metadata);
        for _ in 0..n_metadata {
            let family = reader.read_str()?.to_owned();
            let kind = MetricKind::from_number(u64::from(reader.read_u8()?));
            metadata.push(MetricMetadata {
                family,
                kind,
                help: reader.read_str()?.to_owned(),
                unit: reader.read_str()?.to_owned(),
            });
        }

        let starts = read_start_timestamps(reader)?;
        let n_rows = reader.read_count(4)?;
        Ok((
            BatchHeader {
                already_applied,
                rejected,
                mark,
                metadata,
                tenant,
                starts,
            },
            n_rows,
        ))
    }

    /// Returns the reader from which the current batch's rows are read.
    pub(crate) fn row_reader(&mut self) -> &mut Reader<'a> {
        &mut self.reader
    }

    /// Reads the number of histograms in the batch. Must be called after its rows are read.
    pub(crate) fn read_histogram_count(&mut self) -> Result<usize, DecodeError> {
        self.reader.read_count(6)
    }

    /// Decodes the next histogram of the log entry. The callback `applied` returns a series' newest
    /// histogram that is already in the head.
    pub(crate) fn next_histogram(
        &mut self,
        applied: impl Fn(SlotId) -> Option<Arc<Histogram>>,
    ) -> Result<HistogramRecord, DecodeError> {
        self.records.next_histogram(&mut self.reader, applied)
    }

    /// Must be called with each histogram before the next is decoded.
    pub(crate) fn finish_histogram(&mut self, record: HistogramRecord) {
        self.records.finish_histogram(record);
    }

    /// Reads the number of exemplars, which end the batch. Must be called after its histograms are
    /// read.
    pub(crate) fn read_exemplar_count(&mut self) -> Result<usize, DecodeError> {
        self.reader.read_count(12)
    }

    /// Reads the next exemplar and the slot of its series.
    pub(crate) fn next_exemplar(&mut self) -> Result<(SlotId, Exemplar), DecodeError> {
        self.records.next_exemplar(&mut self.reader)
    }

    /// Finishes reading the log entry by checking its stored hash against that of the decoded float
    /// samples (`rows_hash`) and histograms.
    pub(crate) fn verify_hash_and_finish(mut self, rows_hash: u64) -> Result<(), DecodeError> {
        let stored_hash = self.reader.read_u64()?;
        if stored_hash != mix_number_into_hash(rows_hash, self.records.histogram_checksum()) {
            return Err(self
                .reader
                .invalid_field("check hash: the decoded values differ"));
        }
        if !self.reader.is_empty() {
            return Err(self.reader.invalid_field("trailing bytes"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: EntryHeader = EntryHeader {
        epoch: 3,
        incarnation: 9,
        plan: 2,
        now_ms: 1_000,
    };

    #[test]
    fn log_entries_other_than_writes_round_trip() {
        for decision in [
            Decision::Delete {
                refs: vec![3, 7, 900],
                after: i64::MIN,
                until: 5,
            },
            Decision::Retention { floor: -4 },
            Decision::Evict { refs: vec![] },
            Decision::Split,
            Decision::Range {
                epoch: 2,
                first: 0,
                last: u64::MAX,
            },
        ] {
            let bytes = decision.encode(&HEADER);
            let (header, Entry::Decision(decoded)) = decode_log_entry(&bytes).unwrap() else {
                panic!("not a decision")
            };
            assert_eq!((header, decoded), (HEADER, decision));
        }
    }

    #[test]
    fn every_flipped_bit_in_a_log_entry_is_detected() {
        let mut builder = WriteBuilder::default();
        builder.add_target_source_definition(&SourceDef {
            id: 1,
            tenant: "t".into(),
            key: 77,
        });
        let labels = Labels::from_pairs([("__name__", "up")]).unwrap();
        builder.add_series_definition(&SeriesDef {
            reference: 5,
            source: 1,
            slot: 0,
            labels,
        });
        builder.finish_write_batch(&BatchHeader {
            tenant: "t".into(),
            ..BatchHeader::default()
        });
        let bytes = builder.into_entry_bytes(&HEADER);
        assert!(decode_log_entry(&bytes).is_ok());

        for at in 0..bytes.len() {
            for bit in 0..8 {
                let mut corrupted = bytes.clone();
                corrupted[at] ^= 1 << bit;
                assert!(decode_log_entry(&corrupted).is_err(), "byte {at} bit {bit}");
            }
        }
        assert!(decode_log_entry(&bytes[..bytes.len() - 1]).is_err());
    }
}
