//! Target updates from the node that runs discovery: each peer receives only changes, and only for
//! targets that it may scrape.
//!
//! Both sides identify a target by a hash of its content. They compare the sums of the hashes first
//! and then the hashes, so an update does not depend on which node sent the previous one.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use formats::protobuf::HistogramOptions;
use model::Labels;
use model::wire::Wire;
use parking_lot::Mutex;
use topology::buckets::BUCKETS;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Pool, State};
use crate::peer_request::PeerRequest;
use crate::target::Target;

/// How long a removed scrape target is still reported to peers, in addition to three of its scrape
/// intervals. The node that is responsible for scraping the target by then marks its series stale.
const REMOVED_TARGET_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Once a service discovery source has been failing for this long, this node's peers try
/// discovery themselves. They can still get its last list.
pub(super) const SOURCE_FAILURE_TIMEOUT: Duration = Duration::from_secs(15);

/// A request for the targets of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TargetsRequest {
    /// The ID of the job whose targets are requested; see [`crate::sharding::scrape_job_id`].
    pub(crate) job: u64,
    /// The fingerprint of the requester's job configuration.
    pub(crate) fingerprint: u64,
    /// The buckets (hash groups of scrape targets) that the requesting node scrapes. `None`
    /// requests all targets, so that the requester can take over if the node that runs service
    /// discovery is lost.
    pub(crate) buckets: Option<Vec<u16>>,
    /// The checksum of the scrape targets that the requesting node already has.
    pub(crate) checksum: u64,
    /// The hashes of the scrape targets that the requesting node already has. If set, the response
    /// lists the differences.
    pub(crate) known_hashes: Option<Vec<u64>>,
    /// How long the responding node may wait for its scrape targets to change before it responds,
    /// in milliseconds.
    pub(crate) max_wait_ms: u64,
}

impl Wire for TargetsRequest {
    fn write_to(&self, out: &mut Vec<u8>) {
        (self.job, self.fingerprint, self.checksum).write_to(out);
        self.buckets.write_to(out);
        self.known_hashes.write_to(out);
        self.max_wait_ms.write_to(out);
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        let (job, fingerprint, checksum) = Wire::read_from(input)?;
        let (buckets, known_hashes, max_wait_ms) = Wire::read_from(input)?;
        Some(Self {
            job,
            fingerprint,
            buckets,
            checksum,
            known_hashes,
            max_wait_ms,
        })
    }
}

/// The response to a [`TargetsRequest`].
#[derive(Debug)]
pub(crate) enum TargetsResponse {
    /// The responding node has no job with the same configuration, or cannot discover the job's
    /// targets.
    Unavailable,
    /// The responding node has not discovered all scrape targets of the job yet.
    NotReady,
    /// The requester's targets are up to date: their checksum matches the responder's.
    Unchanged,
    /// The checksums of the two nodes' targets differ. The requester must send its target hashes to
    /// get the changes.
    ChecksumMismatch,
    /// The scrape targets that were added or removed, relative to the target hashes that the
    /// requesting node sent.
    Changes(TargetChanges),
}

/// The difference between the requester's targets and those of the discovery node.
#[derive(Debug, Default)]
pub(crate) struct TargetChanges {
    /// The error with which all scrapes of the job currently fail; empty if there is none.
    pub(crate) forced_error: String,
    /// The hashes of the requester's targets that the discovery node no longer has.
    pub(crate) obsolete_hashes: Vec<u64>,
    /// The discovered labels (before relabelling) of new targets at loopback addresses. Such an
    /// address means a different target on each node, so each node builds the target from the
    /// labels itself.
    pub(crate) node_local: Vec<Labels>,
    /// The new or changed scrape targets.
    pub(crate) added: Vec<Arc<Target>>,
    /// The targets that recently disappeared from discovery.
    pub(crate) removed: Vec<Arc<Target>>,
}

impl Wire for TargetsResponse {
    fn write_to(&self, out: &mut Vec<u8>) {
        let kind: u8 = match self {
            Self::Unavailable => 0,
            Self::NotReady => 1,
            Self::Unchanged => 2,
            Self::ChecksumMismatch => 3,
            Self::Changes(_) => 4,
        };

        kind.write_to(out);
        if let Self::Changes(TargetChanges {
            forced_error,
            obsolete_hashes,
            node_local,
            added,
            removed,
        }) = self
        {
            forced_error.write_to(out);
            obsolete_hashes.write_to(out);
            node_local.write_to(out);
            added.write_to(out);
            removed.write_to(out);
        }
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        Some(match u8::read_from(input)? {
            0 => Self::Unavailable,
            1 => Self::NotReady,
            2 => Self::Unchanged,
            3 => Self::ChecksumMismatch,
            4 => {
                let (forced_error, obsolete_hashes, node_local) = Wire::read_from(input)?;
                let (added, removed) = Wire::read_from(input)?;
                Self::Changes(TargetChanges {
                    forced_error,
                    obsolete_hashes,
                    node_local,
                    added,
                    removed,
                })
            }
            _ => return None,
        })
    }
}

impl Wire for Target {
    fn write_to(&self, out: &mut Vec<u8>) {
        (self.key, self.id).write_to(out);
        self.labels.write_to(out);
        self.discovered.lock().write_to(out);
        self.url.write_to(out);
        (
            self.interval.as_millis() as u64,
            self.timeout.as_millis() as u64,
        )
            .write_to(out);
        let HistogramOptions {
            native,
            keep_classic,
            convert,
        } = self.histograms;
        (u8::from(native) | u8::from(keep_classic) << 1 | u8::from(convert) << 2).write_to(out);
        self.unsupported_reason.write_to(out);
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        let (key, id) = Wire::read_from(input)?;
        let (labels, discovered, url) = Wire::read_from(input)?;
        let (interval, timeout): (u64, u64) = Wire::read_from(input)?;
        let flags = u8::read_from(input)?;
        let unsupported = Wire::read_from(input)?;

        // A zero scrape interval is invalid.
        (interval > 0).then_some(Self {
            labels,
            key,
            id,
            is_node_local: false,
            url,
            interval: Duration::from_millis(interval),
            timeout: Duration::from_millis(timeout),
            histograms: HistogramOptions {
                native: flags & 1 > 0,
                keep_classic: flags & 2 > 0,
                convert: flags & 4 > 0,
            },
            unsupported_reason: unsupported,
            discovered: Mutex::new(discovered),
        })
    }
}

/// Returns a hash that distinguishes `target` from other targets and from its earlier versions. The
/// hash of a loopback target is the same on all nodes.
pub(super) fn scrape_target_content_hash(target: &Target) -> u64 {
    if target.is_node_local {
        return node_local_target_hash(&target.discovered.lock());
    }
    xxh3_64_with_seed(target.discovered.lock().as_bytes(), target.key)
}

/// Returns the hash of a loopback target from its labels before relabelling.
pub(super) fn node_local_target_hash(discovered: &Labels) -> u64 {
    xxh3_64(discovered.as_bytes())
}

/// A target that recently disappeared from discovery.
pub(super) struct RemovedTarget {
    pub(super) target: Arc<Target>,
    pub(super) bucket: u16,
    pub(super) hash: u64,
    /// The monotonic clock time after which the removed target is no longer reported to peers.
    pub(super) expires_at: Duration,
}

impl RemovedTarget {
    pub(super) fn new(target: &Arc<Target>, bucket: u16, now: Duration) -> Self {
        let expires_at = now + 3 * target.interval + REMOVED_TARGET_GRACE_PERIOD;
        Self {
            target: Arc::clone(target),
            bucket,
            hash: !scrape_target_content_hash(target),
            expires_at,
        }
    }
}

/// Returns an order-independent checksum of a node's target hashes and of `forced_error`, the error
/// with which all scrapes of the job fail.
pub(super) fn checksum_of_scrape_target_hashes(
    hashes: impl Iterator<Item = u64>,
    forced_error: &str,
) -> u64 {
    hashes.fold(xxh3_64(forced_error.as_bytes()), u64::wrapping_add)
}

impl Pool {
    /// Compares the requester's targets with this node's, and builds the response.
    pub(super) fn build_targets_response(
        &self,
        kind: PeerRequest,
        request: &TargetsRequest,
    ) -> TargetsResponse {
        let state = self.state.lock();
        if request.fingerprint != self.job_config_fingerprint()
            || kind != PeerRequest::LastList
                && state.has_discovery_failed_for(SOURCE_FAILURE_TIMEOUT)
        {
            return TargetsResponse::Unavailable;
        }
        if !state.has_all_targets {
            return TargetsResponse::NotReady;
        }

        let mut is_requested = vec![request.buckets.is_none(); BUCKETS];
        for bucket in request.buckets.iter().flatten() {
            if let Some(is_requested) = is_requested.get_mut(usize::from(*bucket)) {
                *is_requested = true;
            }
        }

        let State {
            discovered,
            removed,
            ..
        } = &*state;
        let discovered = || {
            discovered.values().filter(|discovered| {
                discovered
                    .bucket
                    .is_none_or(|bucket| is_requested[usize::from(bucket)])
            })
        };
        let removed = || {
            removed
                .iter()
                .filter(|target| is_requested[usize::from(target.bucket)])
        };
        let hashes = || {
            discovered()
                .map(|discovered| discovered.hash)
                .chain(removed().map(|target| target.hash))
        };
        let forced_error = self.pool_shared.job_wide_scrape_error().unwrap_or_default();
        if checksum_of_scrape_target_hashes(hashes(), &forced_error) == request.checksum {
            return TargetsResponse::Unchanged;
        }

        let Some(peer_hashes) = &request.known_hashes else {
            return TargetsResponse::ChecksumMismatch;
        };
        let peer_hashes: HashSet<u64> = peer_hashes.iter().copied().collect();
        let local_hashes: HashSet<u64> = hashes().collect();
        let mut changes = TargetChanges {
            forced_error,
            obsolete_hashes: peer_hashes.difference(&local_hashes).copied().collect(),
            ..TargetChanges::default()
        };

        for discovered in discovered().filter(|discovered| !peer_hashes.contains(&discovered.hash))
        {
            match discovered.bucket {
                Some(_) => changes.added.push(Arc::clone(&discovered.target)),
                None => changes
                    .node_local
                    .push(discovered.target.discovered.lock().clone()),
            }
        }
        let removed = removed().filter(|target| !peer_hashes.contains(&target.hash));
        changes.removed = removed.map(|target| Arc::clone(&target.target)).collect();
        TargetsResponse::Changes(changes)
    }
}
