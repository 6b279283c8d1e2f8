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
//! | `cold/claims.rs` | the ranges that are being fetched |
//! | `day_file/skeleton.rs` | the layout of skeletons and objects |
//! | `day_file/fetch.rs` | reads blocks from the cache or the bucket |
//! | `shard/compact/cold_files.rs` | swaps a day's whole file and its skeleton |
//! | `shard/inventory.rs` | what a new cluster needs to read the objects of a lost one |
//! | `shard/write/prefetch.rs` | fetches what the planning of a write looks up |

mod cache;
mod claims;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use bytes::Bytes;
use model::seam::QueryBudget;
use model::{Failure, ShardId};
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::counter::Counter;

use crate::FileId;
use crate::day_file::{format_day_as_date, parse_date_as_day};
use crate::memory_charge::MemoryCharge;

pub use cache::RangeCache;

/// The blocks that begin within one aligned *cell* of this many bytes are fetched in one request.
pub(crate) const CELL_BYTES: u64 = if cfg!(test) { 32 << 10 } else { 8 << 20 };
/// A part of an object has the blocks that begin within this many bytes, so no request spans parts.
pub const PART_BYTES: u64 = 2 * CELL_BYTES;
/// The number of reads that a node has in flight, at most.
pub const MAX_READS: usize = 128;
/// The bytes of the responses in flight, which all readers of a node share equally.
const MAX_BYTES_IN_FLIGHT: u64 = 128 << 20;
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

    /// Returns the key of a part.
    pub fn part_key(&self, part: u64) -> String {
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

impl ColdRead {
    fn expected_bytes(&self) -> u64 {
        (self.range.as_ref()).map_or(PART_BYTES, |range| range.end - range.start)
    }
}

/// The response to a [`ColdRead`].
pub type ColdResponse = Result<Bytes, ColdError>;

/// Takes the response to one read. If it is dropped without one, the read fails.
#[derive(Debug)]
pub struct ColdResponder(Option<Sender<(usize, ColdResponse)>>, usize);

impl ColdResponder {
    /// Passes the response to the reader, if that still waits.
    pub fn respond(mut self, response: ColdResponse) {
        self.send(response);
    }

    fn send(&mut self, response: ColdResponse) {
        if let Some(sender) = self.0.take() {
            drop(sender.send((self.1, response)));
        }
    }
}

impl Drop for ColdResponder {
    fn drop(&mut self) {
        self.send(Err(ColdError::Unavailable("the node stops".to_owned())));
    }
}

/// Reads from the bucket.
pub trait ColdBucket: Send + Sync + Debug {
    /// Starts `read`. Dropping the result cancels it.
    fn start_read(&self, read: ColdRead, responder: ColdResponder) -> Box<dyn Any>;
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
    /// The days that rules have failed to read because a restore has not downloaded them yet.
    pub days_wanted_by_rules: Mutex<BTreeSet<i64>>,
    pub(crate) claims: claims::Claims,
    /// Each reader that waits for the bucket holds a reference.
    waiting_readers: Arc<()>,
    /// Each reader that needs room in the cache holds a reference.
    pub(crate) cache_users: Arc<()>,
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

    /// Returns the bytes that one reader may fetch ahead, without evicting those of the others.
    pub(crate) fn cache_share(&self) -> u64 {
        let users = Arc::strong_count(&self.cache_users) as u64 - 1;
        self.cache.capacity() / 2 / users.max(2)
    }

    /// Sends `reads`, and passes each response with its position to `receive`, which returns a
    /// [`ColdError::BadObject`] if the bytes are wrong. Blocks. A query stops at the first error,
    /// whereas other readers go on to report all bad parts.
    pub(crate) fn read_from_bucket(
        &self,
        reads: &[ColdRead],
        budget: Option<&Arc<QueryBudget>>,
        mut receive: impl FnMut(usize, Bytes) -> Result<(), ColdError>,
    ) -> Result<(), ColdError> {
        if reads.is_empty() {
            return Ok(());
        }
        let bucket = self.bucket.read().clone().ok_or_else(|| {
            ColdError::Unavailable("this node has no valid isobar.cold_storage".to_owned())
        })?;
        let total = reads.iter().map(ColdRead::expected_bytes).sum();
        budget.map_or(Ok(()), |budget| budget.check_cold_bytes(total))?;
        // Most of a small limit on the query's memory is left for its samples.
        let limit = budget.map_or(0, |budget| budget.limits().memory_bytes);
        let max_bytes = if limit == 0 { u64::MAX } else { limit / 8 };

        let readers = Arc::clone(&self.waiting_readers);
        let (sender, responses) = channel();
        let mut unsent = reads.iter().enumerate().peekable();
        let (mut running, mut bytes, mut outcome) = (BTreeMap::new(), 0, Ok(()));
        while unsent.peek().is_some() || !running.is_empty() {
            budget.map_or(Ok(()), |budget| budget.check_cancellation_and_limits())?;
            let sharers = Arc::strong_count(&readers) - 1;
            let max_bytes = max_bytes.min(MAX_BYTES_IN_FLIGHT / sharers as u64);
            while let Some((position, read)) = unsent.next_if(|(_, read)| {
                running.is_empty()
                    || running.len() < MAX_READS / sharers
                        && bytes + read.expected_bytes() <= max_bytes
            }) {
                let charge = budget.map(|budget| MemoryCharge::new(budget, read.expected_bytes()));
                let charge = charge.transpose()?;
                let responder = ColdResponder(Some(sender.clone()), position);
                running.insert(
                    position,
                    (bucket.start_read(read.clone(), responder), charge),
                );
                bytes += read.expected_bytes();
            }

            let Ok((position, response)) = responses.recv_timeout(CANCEL_CHECK_INTERVAL) else {
                continue;
            };
            let received = response.and_then(|response| {
                budget.inspect(|budget| budget.count_cold_reads(1, response.len() as u64));
                receive(position, response)
            });
            running.remove(&position);
            bytes -= reads[position].expected_bytes();
            match &received {
                Ok(()) => _ = self.bad_parts.lock().remove(&reads[position].key),
                Err(ColdError::BadObject { key, problem }) => self.report_bad_part(key, problem),
                Err(_) => return received,
            }
            outcome = outcome.and(received);
            if outcome.is_err() && budget.is_some() {
                break;
            }
        }
        outcome
    }
}
