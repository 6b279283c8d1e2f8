//! Target updates from the node that runs discovery: each peer receives only changes, and only for targets that it may
//! scrape.
//!
//! Both sides identify a target by a hash of its content. They compare the sums of the hashes first and then the hashes, so
//! nothing depends on which node sent the previous update.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use formats::protobuf::Histograms;
use model::Labels;
use parking_lot::Mutex;
use topology::buckets::BUCKETS;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Pool, State};
use crate::target::Target;
use crate::wire::Wire;

/// For so long after a target has vanished others hear of it, beside three of its intervals: whoever has its bucket by then says
/// that its series have ended.
const FAREWELL: Duration = Duration::from_secs(10);
/// Others look for themselves when a source could not be read for so long.
const TROUBLE: Duration = Duration::from_secs(15);

/// What a node wants to know of a job's targets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TargetsRequest {
    /// The job, see [`crate::share::job_id`].
    pub(crate) job: u64,
    /// What its configuration says.
    pub(crate) fingerprint: u64,
    /// The buckets that the node has; `None` = it wants all, to go on where the one that it asks is lost.
    pub(crate) buckets: Option<Vec<u16>>,
    /// The sum of what it knows.
    pub(crate) sum: u64,
    /// The hashes of what it knows, where the answer shall say what differs.
    pub(crate) known: Option<Vec<u64>>,
    /// How long the answer may wait for a change, ms.
    pub(crate) patience: u64,
}

impl Wire for TargetsRequest {
    fn put(&self, out: &mut Vec<u8>) {
        (self.job, self.fingerprint, self.sum).put(out);
        self.buckets.put(out);
        self.known.put(out);
        self.patience.put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let (job, fingerprint, sum) = Wire::take(input)?;
        let (buckets, known, patience) = Wire::take(input)?;
        Some(Self { job, fingerprint, buckets, sum, known, patience })
    }
}

/// The answer.
#[derive(Debug)]
pub(crate) enum TargetsResponse {
    /// Not this node: it has no such job, or cannot find its targets.
    Cannot,
    /// It does not know all targets yet.
    NotYet,
    /// Nothing has changed.
    Same,
    /// Something has.
    Differs,
    /// That is it.
    Changes(TargetChanges),
}

/// What has changed.
#[derive(Debug, Default)]
pub(crate) struct TargetChanges {
    /// Why all scrapes of the job fail just now; empty when they need not.
    pub(crate) over: String,
    /// Hashes of what is not there any more.
    pub(crate) gone: Vec<u64>,
    /// The labels before relabelling of what each node finds on its own loopback.
    pub(crate) own: Vec<Labels>,
    /// What is there now.
    pub(crate) new: Vec<Arc<Target>>,
    /// What has vanished lately.
    pub(crate) vanished: Vec<Arc<Target>>,
}

impl Wire for TargetsResponse {
    fn put(&self, out: &mut Vec<u8>) {
        let kind: u8 = match self {
            Self::Cannot => 0,
            Self::NotYet => 1,
            Self::Same => 2,
            Self::Differs => 3,
            Self::Changes(_) => 4,
        };
        kind.put(out);
        if let Self::Changes(TargetChanges { over, gone, own, new, vanished }) = self {
            over.put(out);
            gone.put(out);
            own.put(out);
            new.put(out);
            vanished.put(out);
        }
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Some(match u8::take(input)? {
            0 => Self::Cannot,
            1 => Self::NotYet,
            2 => Self::Same,
            3 => Self::Differs,
            4 => {
                let (over, gone, own) = Wire::take(input)?;
                let (new, vanished) = Wire::take(input)?;
                Self::Changes(TargetChanges { over, gone, own, new, vanished })
            }
            _ => return None,
        })
    }
}

impl Wire for Target {
    fn put(&self, out: &mut Vec<u8>) {
        (self.key, self.id).put(out);
        self.labels.put(out);
        self.discovered.lock().put(out);
        self.url.put(out);
        (self.interval.as_millis() as u64, self.timeout.as_millis() as u64).put(out);
        let Histograms { native, keep_classic, convert } = self.histograms;
        (u8::from(native) | u8::from(keep_classic) << 1 | u8::from(convert) << 2).put(out);
        self.unsupported.put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let (key, id) = Wire::take(input)?;
        let (labels, discovered, url) = Wire::take(input)?;
        let (interval, timeout): (u64, u64) = Wire::take(input)?;
        let flags = u8::take(input)?;
        let unsupported = Wire::take(input)?;
        // Nothing can be scraped all the time.
        (interval > 0).then_some(Self {
            labels,
            key,
            id,
            is_own: false,
            url,
            interval: Duration::from_millis(interval),
            timeout: Duration::from_millis(timeout),
            histograms: Histograms {
                native: flags & 1 > 0,
                keep_classic: flags & 2 > 0,
                convert: flags & 4 > 0,
            },
            unsupported,
            discovered: Mutex::new(discovered),
        })
    }
}

/// Tells what is known of `target` from what is known of others, and from what was known of it. Of what nodes find on their own
/// loopback it is the same on all.
pub(super) fn hash(target: &Target) -> u64 {
    if target.is_own {
        return hash_own(&target.discovered.lock());
    }
    xxh3_64_with_seed(target.discovered.lock().as_bytes(), target.key)
}

/// The same of what has these labels before relabelling.
pub(super) fn hash_own(discovered: &Labels) -> u64 {
    xxh3_64(discovered.as_bytes())
}

/// A target that has vanished.
pub(super) struct RemovedTarget {
    pub(super) target: Arc<Target>,
    pub(super) bucket: u16,
    pub(super) hash: u64,
    /// When it is forgotten, by the monotonic clock.
    pub(super) until: Duration,
}

impl RemovedTarget {
    pub(super) fn new(target: &Arc<Target>, bucket: u16, now: Duration) -> Self {
        let until = now + 3 * target.interval + FAREWELL;
        Self { target: Arc::clone(target), bucket, hash: !hash(target), until }
    }
}

/// The sum of what a node knows.
pub(super) fn sum(hashes: impl Iterator<Item = u64>, over: &str) -> u64 {
    hashes.fold(xxh3_64(over.as_bytes()), u64::wrapping_add)
}

impl Pool {
    /// What another node is told.
    pub(super) fn tell(&self, wanted: &TargetsRequest) -> TargetsResponse {
        let state = self.state.lock();
        if wanted.fingerprint != self.fingerprint()
            || state.conditions.iter().any(|condition| condition.is_bad_for(TROUBLE))
        {
            return TargetsResponse::Cannot;
        }
        if !state.is_whole {
            return TargetsResponse::NotYet;
        }
        let mut has = vec![wanted.buckets.is_none(); BUCKETS];
        for bucket in wanted.buckets.iter().flatten() {
            if let Some(has) = has.get_mut(usize::from(*bucket)) {
                *has = true;
            }
        }
        let State { known, vanished, .. } = &*state;
        let known = || known.values().filter(|known| known.bucket.is_none_or(|at| has[usize::from(at)]));
        let vanished = || vanished.iter().filter(|ended| has[usize::from(ended.bucket)]);
        let hashes = || known().map(|known| known.hash).chain(vanished().map(|ended| ended.hash));
        let over = self.common.forced_error().unwrap_or_default();
        if sum(hashes(), &over) == wanted.sum {
            return TargetsResponse::Same;
        }
        let Some(there) = &wanted.known else { return TargetsResponse::Differs };
        let there: HashSet<u64> = there.iter().copied().collect();
        let here: HashSet<u64> = hashes().collect();
        let mut changes = TargetChanges {
            over,
            gone: there.difference(&here).copied().collect(),
            ..TargetChanges::default()
        };
        for known in known().filter(|known| !there.contains(&known.hash)) {
            match known.bucket {
                Some(_) => changes.new.push(Arc::clone(&known.target)),
                None => changes.own.push(known.target.discovered.lock().clone()),
            }
        }
        let vanished = vanished().filter(|ended| !there.contains(&ended.hash));
        changes.vanished = vanished.map(|ended| Arc::clone(&ended.target)).collect();
        TargetsResponse::Changes(changes)
    }
}
