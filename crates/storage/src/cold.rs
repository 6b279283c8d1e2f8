//! The storage side of cold storage, which keeps the samples of old day files in a bucket.
//!
//! A *cold* day file is stored whole in the bucket, as an *object* of several parts. The replica
//! keeps a *skeleton*: the file without its blocks of samples. A skeleton is an immutable local file
//! with its own hash, so transfers, repairs and size limits treat it like any other day file.
//!
//! This crate reads objects and swaps files. The `cold_storage` crate decides when, and uploads and
//! deletes objects.
//!
//! | file | content |
//! |---|---|
//! | `cold/cache.rs` | the disk cache of byte ranges |
//! | `day_file/skeleton.rs` | the layout of skeletons and objects |
//! | `day_file/fetch.rs` | reads blocks from the cache or the bucket |
//! | `shard/compact/cold_files.rs` | swaps a day's whole file and its skeleton |
//! | `shard/write/prefetch.rs` | fetches what the planning of a write looks up |

mod cache;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use bytes::Bytes;
use model::seam::QueryBudget;
use model::{Failure, ShardId};
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::counter::Counter;

use crate::FileId;
use crate::day_file::{format_day_as_date, parse_date_as_day};

pub use cache::RangeCache;

/// The blocks that begin within one aligned *cell* of this many bytes are fetched in one request.
pub(crate) const CELL_BYTES: u64 = if cfg!(test) { 32 << 10 } else { 8 << 20 };
/// A part of an object has the blocks that begin within this many bytes, so no request spans parts.
pub const PART_BYTES: u64 = 2 * CELL_BYTES;
/// How often a query that waits for the bucket checks whether it was cancelled.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Identifies the copy of a day file in the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ColdObject {
    /// The id of the cluster that uploaded the object. No other cluster deletes it.
    pub owner: u64,
    /// The shard of the day file.
    pub shard: ShardId,
    /// The day of the day file.
    pub day: i64,
    /// The hash and size of the whole day file.
    pub file: FileId,
    /// A random number that distinguishes uploads of the same file, so that a delayed deletion
    /// cannot affect a later upload.
    pub nonce: u64,
}

impl ColdObject {
    /// Returns the key prefix of all objects of the cluster `owner`.
    pub fn key_prefix(owner: u64) -> String {
        format!("cold/{owner:016x}/")
    }

    /// Returns the keys of the object's parts, in order.
    pub fn part_keys(&self) -> impl Iterator<Item = String> {
        (0..self.file.size.div_ceil(PART_BYTES)).map(|part| self.part_key(part))
    }

    /// Parses the key of a part, with or without the bucket's prefix. It lacks the size, which is 0.
    pub fn from_part_key(key: &str) -> Option<Self> {
        let [name, shard, owner, "cold", ..] = Vec::from_iter(key.rsplit('/'))[..] else {
            return None;
        };
        let [date, hash, nonce] = Vec::from_iter(name.split_once('.')?.0.split('_'))[..] else {
            return None;
        };
        let day = parse_date_as_day(date)?;
        Self::from_line(&format!("{owner} {shard} {day} {hash} 0 {nonce}"))
    }

    /// Returns `OWNER SHARD DAY HASH SIZE NONCE`, for lists of objects.
    pub fn to_line(&self) -> String {
        let (owner, shard, day, nonce) = (self.owner, self.shard, self.day, self.nonce);
        let FileId { hash, size } = self.file;
        format!("{owner:016x} {shard} {day} {hash:032x} {size} {nonce:016x}")
    }

    /// Parses the result of [`ColdObject::to_line`].
    pub fn from_line(line: &str) -> Option<Self> {
        let [owner, shard, day, hash, size, nonce] = Vec::from_iter(line.split(' '))[..] else {
            return None;
        };
        Some(Self {
            owner: u64::from_str_radix(owner, 16).ok()?,
            shard: ShardId(shard.parse().ok()?),
            day: day.parse().ok()?,
            file: FileId {
                hash: u128::from_str_radix(hash, 16).ok()?,
                size: size.parse().ok()?,
            },
            nonce: u64::from_str_radix(nonce, 16).ok()?,
        })
    }

    pub(crate) fn part_key(&self, part: u64) -> String {
        let (prefix, date) = (Self::key_prefix(self.owner), format_day_as_date(self.day));
        let (shard, hash, nonce) = (self.shard, self.file.hash, self.nonce);
        format!("{prefix}{shard}/{date}_{hash:032x}_{nonce:016x}.{part}")
    }
}

/// A request to the bucket.
#[derive(Clone, Debug)]
pub struct ColdRead {
    /// The key of a part.
    pub key: String,
    /// The bytes to read, or `None` for the whole part.
    pub range: Option<Range<u64>>,
}

/// The response to a [`ColdRead`]; `Ok(None)` if the key does not exist.
pub type ColdResponse = Result<Option<Bytes>, String>;

/// Reads from the bucket.
pub trait ColdBucket: Send + Sync + Debug {
    /// Starts `reads`. Each response arrives with the position of its read, in any order. Dropping
    /// the receiver cancels the rest. Further responses may wait until earlier ones are dropped.
    fn start_reads(&self, reads: Vec<ColdRead>) -> Receiver<(usize, ColdResponse)>;
}

/// Why bytes could not be read from the bucket.
#[derive(Debug, thiserror::Error)]
pub enum ColdError {
    /// The bucket is not configured, or a request failed.
    #[error("{0}")]
    Unavailable(String),
    /// An object is missing or has wrong contents. Unlike local corruption, this is no reason to
    /// rebuild a replica.
    #[error("the object {key} {problem}")]
    BadObject {
        /// The key of the part.
        key: String,
        /// What is wrong, such as "is missing".
        problem: String,
    },
    /// The query was stopped, or local storage failed.
    #[error(transparent)]
    Other(#[from] Failure),
}

impl From<crate::StorageError> for ColdError {
    fn from(error: crate::StorageError) -> Self {
        Self::Other(error.into())
    }
}

impl ColdError {
    /// Converts the error of reading the days `first` to `last` of `shard`.
    pub(crate) fn into_failure(self, shard: ShardId, (first, last): (i64, i64)) -> Failure {
        if let Self::Other(failure) = self {
            return failure;
        }
        let mut days = format_day_as_date(first);
        if last != first {
            days = format!("{days} to {}", format_day_as_date(last));
        }
        Failure::cold_storage(shard, &days, &self)
    }
}

/// A node's access to cold day files.
#[derive(Debug, Default)]
pub struct ColdAccess {
    bucket: RwLock<Option<Arc<dyn ColdBucket>>>,
    /// The disk cache of what was read from the bucket.
    pub cache: RangeCache,
    /// Counts the reads that found an object missing or corrupt.
    pub bad_objects: Counter,
    /// What was wrong with each part whose last read found it missing or corrupt, by its key.
    pub bad_parts: Mutex<BTreeMap<String, String>>,
    /// Counts the samples of writes that could not be compared with a cold day's samples.
    pub unchecked_samples: Counter,
}

impl ColdAccess {
    /// Sets the bucket from which cold day files are read.
    pub fn set_bucket(&self, bucket: Option<Arc<dyn ColdBucket>>) {
        *self.bucket.write() = bucket;
    }

    /// Logs, counts and remembers that the part `key` is missing, corrupt or unreadable for good.
    pub fn report_bad_part(&self, key: &str, problem: &str) {
        tracing::error!(key, problem, "failed to read from cold storage");
        self.bad_objects.inc();
        self.bad_parts
            .lock()
            .insert(key.to_owned(), problem.to_owned());
    }

    /// Sends `reads`, and passes each response with its position to `receive`, which returns a
    /// [`ColdError::BadObject`] if the bytes are wrong. Blocks, and stops at the first error.
    pub(crate) fn read_from_bucket(
        &self,
        reads: &[ColdRead],
        budget: Option<&QueryBudget>,
        mut receive: impl FnMut(usize, Bytes) -> Result<(), ColdError>,
    ) -> Result<(), ColdError> {
        if reads.is_empty() {
            return Ok(());
        }
        let unavailable = |message: &str| ColdError::Unavailable(message.to_owned());
        let bucket = self.bucket.read().clone();
        let bucket =
            bucket.ok_or_else(|| unavailable("this node has no valid isobar.cold_storage"))?;

        budget.inspect(|budget| budget.mark_waiting_for_cold_storage());
        let responses = bucket.start_reads(reads.to_vec());
        let mut remaining = reads.len();
        while remaining > 0 {
            budget.map_or(Ok(()), QueryBudget::check_cancellation_and_limits)?;
            let (position, response) = match responses.recv_timeout(CANCEL_CHECK_INTERVAL) {
                Ok(received) => received,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return Err(unavailable("the node stops")),
            };
            let received = match response.map_err(ColdError::Unavailable)? {
                Some(bytes) => {
                    budget.inspect(|budget| budget.count_cold_reads(1, bytes.len() as u64));
                    receive(position, bytes)
                }
                None => Err(ColdError::BadObject {
                    key: reads[position].key.clone(),
                    problem: "is missing".to_owned(),
                }),
            };
            if let Err(ColdError::BadObject { key, problem }) = &received {
                self.report_bad_part(key, problem);
            }
            received?;
            self.bad_parts.lock().remove(&reads[position].key);
            remaining -= 1;
        }
        Ok(())
    }
}
