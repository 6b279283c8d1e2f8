//! Day files: the samples and label indexes of one shard and sealed day, ordered by metric.
//! `FORMAT.md` specifies the bytes.
//!
//! A file is a function of its series and samples, and is named by its hash. Replicas that seal a
//! day independently therefore have the same file, and neither a transfer nor a backup copies it
//! twice.
//!
//! | file | content |
//! |---|---|
//! | `layout.rs` | blocks, the directory and the series table |
//! | `blocks.rs` | locates the blocks |
//! | `samples.rs` | the records of timelines and series |
//! | `boundaries.rs` | the samples of a rising chunk that a rate needs |
//! | `write.rs` | series → a file, in bounded memory |
//! | `read.rs` | a file → the samples of a series; all series in order |
//! | `index.rs` | a file → the label index of a tenant, and the series of a time range |
//! | `skeleton.rs`, `fetch.rs` | files whose samples are in cold storage |
//! | `inherited.rs` | files that a split has handed down, which also have the sibling's series |
//! | `origin.rs` | the inherited files from which a file was trimmed |
//! | `cache.rs` | the node's caches of indexes and blocks |
//! | `salvage.rs` | rewrites a corrupt file with what is intact |

mod blocks;
mod boundaries;
mod cache;
mod fetch;
pub(crate) mod fuzz;
mod index;
mod inherited;
mod layout;
mod origin;
mod read;
pub(crate) mod salvage;
mod samples;
mod skeleton;
#[cfg(test)]
mod tests;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use model::{Failure, ShardId};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use crate::StorageError;
use crate::codec::{
    DecodeError, Reader, decode_checksummed_record, encode_checksummed_record, put_varint,
};
use crate::cold::ColdAccess;
use crate::head::DAY_MS;
use crate::kv::Files;

pub(crate) use cache::DayCache;
pub(crate) use fetch::FetchPlan;
pub(crate) use layout::FileLayout;
pub(crate) use origin::Origin;
pub(crate) use read::{DayReader, SeriesScan};
pub(crate) use skeleton::{ColdRecord, download_skeleton};
pub(crate) use write::DayWriter;

/// The file name suffix of a complete day file.
pub(crate) const SUFFIX: &str = ".day";
const VERSION: u8 = 1;
/// The version of the file record of a skeleton.
const COLD_RECORD_VERSION: u8 = 2;
/// The version of the record of an inherited file.
const INHERITED_RECORD_VERSION: u8 = 3;
/// The version of the record of a pending file.
const PENDING_RECORD_VERSION: u8 = 4;

/// Locates a series within a shard: the id of its source (usually a scrape target), its slot
/// (position) among that source's series, and its series ref.
pub(crate) type SeriesLocation = (u32, u32, u64);

/// The tenant, labels and location that a day file stores for a series.
#[derive(Clone, Debug)]
pub(crate) struct SeriesIdentity {
    pub(crate) tenant: u32,
    pub(crate) labels: model::Labels,
    pub(crate) location: SeriesLocation,
}

/// Identifies the contents of a day file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FileId {
    /// The xxh3-128 hash of the file.
    pub hash: u128,
    /// The size of the file in bytes.
    pub size: u64,
}

impl FileId {
    pub(crate) fn encode_into(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.hash.to_le_bytes());
        put_varint(out, self.size);
    }

    pub(crate) fn decode_from(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            hash: reader.read_u128()?,
            size: reader.read_varint()?,
        })
    }
}

/// The record that RocksDB holds for a day file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileRecord {
    /// The hash and size of the local file, which may be a skeleton.
    pub(crate) id: FileId,
    /// The Raft log index up to which deletions are already applied to the day file. Later
    /// deletions apply to all of its samples.
    pub(crate) sequence: u64,
    /// Set if the local file is a skeleton.
    pub(crate) cold: Option<ColdRecord>,
    /// Set if a split has handed the file down, so that it may have series of other shards. Holds
    /// the shard in the key of its cold object.
    pub(crate) inherited: Option<ShardId>,
    /// Set if there is no local file, because a restore has yet to download it. Holds the number of
    /// the group in whose directory the backup has it.
    pub(crate) pending: Option<u64>,
}

impl FileRecord {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.id.encode_into(&mut out);
        put_varint(&mut out, self.sequence);
        if let Some(group) = self.pending {
            put_varint(&mut out, group);
        }
        if let Some(shard) = self.inherited {
            put_varint(&mut out, shard.0.into());
        }
        if let Some(cold) = self.cold {
            cold.encode_into(&mut out);
        }
        let version = match (self.inherited, self.cold) {
            _ if self.pending.is_some() => PENDING_RECORD_VERSION,
            (Some(_), _) => INHERITED_RECORD_VERSION,
            (None, Some(_)) => COLD_RECORD_VERSION,
            (None, None) => VERSION,
        };
        encode_checksummed_record(version, &out)
    }

    pub(crate) fn decode(record: &[u8]) -> Result<Self, DecodeError> {
        let version = match record.first() {
            Some(&version @ COLD_RECORD_VERSION..=PENDING_RECORD_VERSION) => version,
            _ => VERSION,
        };
        let mut reader = Reader::new(decode_checksummed_record(version, record)?);
        let (id, sequence) = (FileId::decode_from(&mut reader)?, reader.read_varint()?);
        let pending = (version == PENDING_RECORD_VERSION)
            .then(|| reader.read_varint())
            .transpose()?;
        let inherited = (version >= INHERITED_RECORD_VERSION && !reader.is_empty())
            .then(|| reader.read_varint32("shard").map(ShardId))
            .transpose()?;
        let is_cold = version == COLD_RECORD_VERSION || inherited.is_some() && !reader.is_empty();
        Ok(Self {
            id,
            sequence,
            cold: is_cold
                .then(|| ColdRecord::decode_from(&mut reader))
                .transpose()?,
            inherited,
            pending,
        })
    }
}

/// Formats a day number as a date, such as `2026-01-31`.
pub fn format_day_as_date(day: i64) -> String {
    model::time::format_rfc3339(day.saturating_mul(DAY_MS))
        .chars()
        .take_while(|c| *c != 'T')
        .collect()
}

pub(crate) fn parse_date_as_day(date: &str) -> Option<i64> {
    model::time::parse_rfc3339(&format!("{date}T00:00:00Z")).map(|ms| ms.div_euclid(DAY_MS))
}

/// Returns the common prefix of a shard's file names.
pub(crate) fn shard_file_name_prefix(shard: ShardId) -> String {
    format!("{shard}_")
}

/// Returns the name under which a shard writes a skeleton or a download. It lacks the shard's
/// prefix, because maintenance removes unknown files with that prefix at any time.
pub(crate) fn cold_temp_file_name(shard: ShardId) -> String {
    format!("cold_{shard}.tmp")
}

/// Returns the name under which a shard links a file that a restore has downloaded.
pub(crate) fn restored_temp_file_name(shard: ShardId) -> String {
    format!("restored_{shard}.tmp")
}

pub(crate) fn day_file_name(shard: ShardId, day: i64, id: FileId) -> String {
    format!(
        "{}{}_{:032x}{SUFFIX}",
        shard_file_name_prefix(shard),
        format_day_as_date(day),
        id.hash
    )
}

/// The state shared by all day files of one replica.
#[derive(Debug)]
pub(crate) struct ShardFiles {
    pub(crate) shard: ShardId,
    pub(crate) files: Arc<dyn Files>,
    pub(crate) cache: Arc<DayCache>,
    pub(crate) cold: Arc<ColdAccess>,
    /// The day and hash of each skeleton whose file must be downloaded to be rewritten.
    pub(crate) wanted_whole: Mutex<BTreeSet<(i64, u128)>>,
    /// Held while a file has the name [`cold_temp_file_name`] or [`restored_temp_file_name`].
    pub(crate) temp_file: Mutex<()>,
    /// The series that the shard owns in its inherited files. `None` if it was not made by a split.
    owned: Mutex<Option<Arc<inherited::OwnedSeries>>>,
    corruptions: Counter,
    /// The first corruption that was found in the replica outside its day files.
    pub(crate) corruption: Mutex<Option<String>>,
    /// The first corruption in each day file, by its day and hash.
    pub(crate) corrupt_files: Mutex<BTreeMap<(i64, u128), String>>,
    /// Whether the replica was removed from this node, in which case a missing file is not
    /// corruption.
    pub(crate) is_removed: AtomicBool,
}

impl ShardFiles {
    pub(crate) fn new(
        shard: ShardId,
        files: Arc<dyn Files>,
        cache: Arc<DayCache>,
        cold: Arc<ColdAccess>,
        corruptions: Counter,
    ) -> Arc<Self> {
        Arc::new(Self {
            shard,
            files,
            cache,
            cold,
            wanted_whole: Mutex::default(),
            temp_file: Mutex::default(),
            owned: Mutex::default(),
            corruptions,
            corruption: Mutex::default(),
            corrupt_files: Mutex::default(),
            is_removed: false.into(),
        })
    }

    /// Counts and records corruption, and returns it as an error.
    pub(crate) fn report_corruption(&self, location: &str, message: String) -> StorageError {
        self.corruptions.inc();
        let error = StorageError::corrupt(format!("shard {}: {location}", self.shard), message);
        self.corruption
            .lock()
            .get_or_insert_with(|| error.to_string());
        error
    }
}

/// A handle to a day file. The file is not deleted while a handle exists.
#[derive(Debug)]
pub(crate) struct DayFile {
    shard: Arc<ShardFiles>,
    pub(crate) day: i64,
    pub(crate) record: FileRecord,
    pub(crate) name: String,
}

impl DayFile {
    /// Creates a handle to a day file without reading the file.
    pub(crate) fn new(shard: &Arc<ShardFiles>, day: i64, record: FileRecord) -> Arc<Self> {
        Self::with_name(
            shard,
            day,
            record,
            day_file_name(shard.shard, day, record.id),
        )
    }

    /// Creates a handle to a day file that does not have its final name.
    pub(crate) fn with_name(
        shard: &Arc<ShardFiles>,
        day: i64,
        record: FileRecord,
        name: String,
    ) -> Arc<Self> {
        Arc::new(Self {
            shard: Arc::clone(shard),
            day,
            record,
            name,
        })
    }

    pub(crate) fn report_corruption(&self, reason: &dyn std::fmt::Display) -> StorageError {
        self.shard.corruptions.inc();
        let location = format!("shard {}: day file {}", self.shard.shard, self.name);
        let error = StorageError::corrupt(location, reason.to_string());

        let key = (self.day, self.record.id.hash);
        self.shard
            .corrupt_files
            .lock()
            .entry(key)
            .or_insert_with(|| error.to_string());
        error
    }

    /// Converts an offset in the whole file to one in the local file.
    fn local_offset(&self, offset: u64) -> u64 {
        (self.record.cold).map_or(offset, |cold| cold.local_offset(offset))
    }

    /// Converts an offset in the local file to one in the whole file.
    fn whole_offset(&self, offset: u64) -> u64 {
        (self.record.cold).map_or(offset, |cold| cold.whole_offset(offset))
    }

    /// Returns whether a restore has yet to download the file.
    pub(crate) fn is_pending(&self) -> bool {
        self.record.pending.is_some()
    }

    /// Returns whether the file is neither cold nor pending.
    pub(crate) fn has_local_samples(&self) -> bool {
        self.record.cold.is_none() && !self.is_pending()
    }

    /// Returns the bytes that the file takes on this node's disk.
    pub(crate) fn disk_bytes(&self) -> u64 {
        if self.is_pending() {
            0
        } else {
            self.record.id.size
        }
    }

    pub(crate) fn fail_if_pending(&self) -> Result<(), Failure> {
        if !self.is_pending() {
            return Ok(());
        }
        let subject = format!(
            "shard {}: {}",
            self.shard.shard,
            format_day_as_date(self.day)
        );
        Err(Failure::still_being_restored(&subject))
    }

    /// Reads `len` bytes at `offset` of the local file without verifying checksums.
    pub(crate) fn read_at(
        &self,
        offset: u64,
        len: usize,
        readahead_bytes: u64,
    ) -> Result<Vec<u8>, StorageError> {
        self.fail_if_pending()?;
        self.shard
            .files
            .read_range(&self.name, offset, len, readahead_bytes)
            .map_err(|error| self.classify_read_error(&error))
    }

    fn classify_read_error(&self, error: &std::io::Error) -> StorageError {
        match error.kind() {
            _ if self.shard.is_removed.load(Ordering::SeqCst) => {
                let reason = format!("shard {} has left this node", self.shard.shard);
                Failure::unavailable(reason, Duration::from_secs(1)).into()
            }
            ErrorKind::NotFound => self.report_corruption(&"it is missing"),
            ErrorKind::UnexpectedEof => self.report_corruption(&"it is truncated"),
            _ => StorageError::from_io_error(format!("read day file {}", self.name), error),
        }
    }
}
