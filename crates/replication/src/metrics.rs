//! The Prometheus metrics that the replication crate exports.

use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use self::retention::RetentionMetrics;

mod retention;

/// The metric label that identifies a shard.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ShardLabel {
    pub(crate) shard: u32,
}

/// Commit latencies, as a histogram and as a mean of the recent commits.
pub(crate) struct CommitLatency {
    histogram: Histogram,
    /// The sum in seconds and the count of the latencies since the last `take_mean`.
    recent: Mutex<(f64, u32)>,
}

impl CommitLatency {
    pub(crate) fn observe(&self, seconds: f64) {
        self.histogram.observe(seconds);
        let mut recent = self.recent.lock();
        *recent = (recent.0 + seconds, recent.1.saturating_add(1));
    }

    /// Returns the mean commit latency since the last call, in seconds, or `None` if nothing was
    /// committed.
    pub(crate) fn take_mean(&self) -> Option<f64> {
        let (sum, count) = std::mem::take(&mut *self.recent.lock());
        (count > 0).then(|| sum / f64::from(count))
    }
}

/// Handles of this crate's metrics.
pub(crate) struct Metrics {
    pub(crate) retention: RetentionMetrics,
    pub(crate) proposals: Counter,
    pub(crate) proposed_bytes: Counter,
    pub(crate) batches: Counter,
    pub(crate) commit_seconds: CommitLatency,
    pub(crate) transfer_limit: Gauge,
    pub(crate) waiting_bytes: Gauge,
    pub(crate) rejected_overload: Counter,
    pub(crate) rejected_disk_full: Counter,
    pub(crate) rejected_hellos: Counter,
    pub(crate) disk_free: Gauge,
    pub(crate) disk_full: Gauge,
    pub(crate) unready: Gauge,
    pub(crate) stalled: Gauge,
    pub(crate) fsync_wait: Gauge<f64, AtomicU64>,
    pub(crate) apply_wait: Gauge<f64, AtomicU64>,
    pub(crate) flushes: Counter,
    pub(crate) flush_failures: Counter,
    pub(crate) flush_seconds: Histogram,
    pub(crate) reads: Counter,
    pub(crate) read_probes: Counter,
    pub(crate) ready_groups: Gauge,
    pub(crate) replay_entries_left: Gauge,
    pub(crate) terms: Family<ShardLabel, Gauge>,
    pub(crate) hibernating: Gauge,
    pub(crate) compared_replicas: Counter,
    pub(crate) differing_replicas: Gauge,
    pub(crate) quarantined: Gauge,
    pub(crate) quarantines: Counter,
    pub(crate) unconfirmed_changes: Counter,
    pub(crate) fetched_bytes: Counter,
    pub(crate) installed_snapshots: Counter,
    pub(crate) replicas_restarted: Counter,
    pub(crate) replicas_moved_away: Counter,
    pub(crate) corruption_repairs: Counter,
    pub(crate) corrupt_replicas: Gauge,
    pub(crate) scrubbed_bytes: Counter,
    pub(crate) members: Gauge,
    pub(crate) zones: Gauge,
    pub(crate) quorum_in_one_zone: Gauge,
    pub(crate) waiting_for_space: Gauge,
    pub(crate) shards: Gauge,
    pub(crate) wanted_shards: Gauge,
    pub(crate) untrimmed_day_files: Gauge,
    pub(crate) settings_drift: Gauge,
    pub(crate) led_shards: Gauge,
    pub(crate) leaderless_shards: Gauge,
    pub(crate) under_replicated_shards: Gauge,
    pub(crate) lag: Family<ShardLabel, Gauge>,
}

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let latency_histogram = || Histogram::new(exponential_buckets(0.0005, 2.0, 16));
        let metrics = Self {
            retention: RetentionMetrics::new(registry),
            proposals: Counter::default(),
            proposed_bytes: Counter::default(),
            batches: Counter::default(),
            commit_seconds: CommitLatency {
                histogram: latency_histogram(),
                recent: Mutex::default(),
            },
            transfer_limit: Gauge::default(),
            waiting_bytes: Gauge::default(),
            rejected_overload: Counter::default(),
            rejected_disk_full: Counter::default(),
            rejected_hellos: Counter::default(),
            disk_free: Gauge::default(),
            disk_full: Gauge::default(),
            unready: Gauge::default(),
            stalled: Gauge::default(),
            fsync_wait: Gauge::default(),
            apply_wait: Gauge::default(),
            flushes: Counter::default(),
            flush_failures: Counter::default(),
            flush_seconds: latency_histogram(),
            reads: Counter::default(),
            read_probes: Counter::default(),
            ready_groups: Gauge::default(),
            replay_entries_left: Gauge::default(),
            terms: Family::default(),
            hibernating: Gauge::default(),
            compared_replicas: Counter::default(),
            differing_replicas: Gauge::default(),
            quarantined: Gauge::default(),
            quarantines: Counter::default(),
            unconfirmed_changes: Counter::default(),
            fetched_bytes: Counter::default(),
            installed_snapshots: Counter::default(),
            replicas_restarted: Counter::default(),
            replicas_moved_away: Counter::default(),
            corruption_repairs: Counter::default(),
            corrupt_replicas: Gauge::default(),
            scrubbed_bytes: Counter::default(),
            members: Gauge::default(),
            zones: Gauge::default(),
            quorum_in_one_zone: Gauge::default(),
            waiting_for_space: Gauge::default(),
            shards: Gauge::default(),
            wanted_shards: Gauge::default(),
            untrimmed_day_files: Gauge::default(),
            settings_drift: Gauge::default(),
            led_shards: Gauge::default(),
            leaderless_shards: Gauge::default(),
            under_replicated_shards: Gauge::default(),
            lag: Family::default(),
        };

        let r = registry.sub_registry_with_prefix("isobar_replication");
        let bytes = || Unit::Bytes;
        r.register(
            "proposals",
            "Log entries proposed by this node's leaders",
            metrics.proposals.clone(),
        );
        r.register_with_unit(
            "proposed",
            "Size of entries proposed",
            bytes(),
            metrics.proposed_bytes.clone(),
        );
        r.register(
            "batches",
            "Batches of samples that were committed",
            metrics.batches.clone(),
        );
        r.register_with_unit(
            "commit_duration",
            "Time from proposing an entry until it is applied",
            Unit::Seconds,
            metrics.commit_seconds.histogram.clone(),
        );
        r.register_with_unit(
            "waiting",
            "Batches waiting to be committed",
            bytes(),
            metrics.waiting_bytes.clone(),
        );
        r.register(
            "refused_overload",
            "Writes rejected because too much data is waiting to be committed",
            metrics.rejected_overload.clone(),
        );
        r.register(
            "refused_disk_full",
            "Writes rejected because the disk is full",
            metrics.rejected_disk_full.clone(),
        );
        r.register(
            "rejected_hellos",
            "Messages with which a node introduced itself, and was rejected for its data format",
            metrics.rejected_hellos.clone(),
        );
        r.register_with_unit(
            "disk_free",
            "Free space on the data directory's file system",
            bytes(),
            metrics.disk_free.clone(),
        );
        r.register(
            "disk_full",
            "1 while this node rejects writes and gives up leadership (where others can lead) for lack of disk space",
            metrics.disk_full.clone(),
        );
        r.register(
            "unready",
            "1 while a started node is not ready: its WAL has failed, or a replica is far behind",
            metrics.unready.clone(),
        );
        r.register(
            "stalled",
            "1 while the node's disk or its applying of entries is too slow for it to work",
            metrics.stalled.clone(),
        );
        r.register_with_unit(
            "fsync_wait",
            "How long the current fsync of the WAL has taken, or the previous one if that is longer",
            Unit::Seconds,
            metrics.fsync_wait.clone(),
        );
        r.register_with_unit(
            "apply_wait",
            "How long applying the current log entry has taken",
            Unit::Seconds,
            metrics.apply_wait.clone(),
        );

        r.register(
            "flushes",
            "Flushes of shards to the database",
            metrics.flushes.clone(),
        );
        r.register(
            "flush_failures",
            "Flushes of shards that failed",
            metrics.flush_failures.clone(),
        );
        r.register_with_unit(
            "flush_duration",
            "Duration of a flush",
            Unit::Seconds,
            metrics.flush_seconds.clone(),
        );
        r.register(
            "linearizable_reads",
            "Linearizable reads, which see every acknowledged write",
            metrics.reads.clone(),
        );
        r.register(
            "read_probes",
            "Leadership probes made for linearizable reads",
            metrics.read_probes.clone(),
        );

        r.register(
            "ready_groups",
            "Raft groups of this node that have a leader and have finished replay",
            metrics.ready_groups.clone(),
        );
        r.register(
            "replay_entries_left",
            "Log entries still to be replayed",
            metrics.replay_entries_left.clone(),
        );
        r.register(
            "term",
            "Raft term of a shard that this node leads",
            metrics.terms.clone(),
        );
        r.register(
            "resting_groups",
            "Idle Raft groups of this node that are hibernating",
            metrics.hibernating.clone(),
        );

        r.register(
            "compared_replicas",
            "Replicas on other nodes whose state was compared with the leader on this node",
            metrics.compared_replicas.clone(),
        );
        r.register(
            "differing_replicas",
            "Replicas of this node whose state differed from other replicas at the same log entry; expected to be 0",
            metrics.differing_replicas.clone(),
        );
        r.register(
            "quarantined_replicas",
            "Replicas of this node that differed from the quorum and are quarantined until repaired",
            metrics.quarantined.clone(),
        );
        r.register(
            "quarantines",
            "Times that a replica of this node was found to differ from the quorum",
            metrics.quarantines.clone(),
        );
        r.register(
            "unconfirmed_changes",
            "Times that another node did not confirm a change made through this one, and was left to load it later",
            metrics.unconfirmed_changes.clone(),
        );

        r.register_with_unit(
            "fetched",
            "Size of snapshots fetched from other nodes for replicas that could not catch up from the Raft log",
            bytes(),
            metrics.fetched_bytes.clone(),
        );
        r.register_with_unit(
            "transfer_limit",
            "Current bandwidth limit for snapshot transfers, in bytes per second, adapted to the write load; 0 = no limit",
            bytes(),
            metrics.transfer_limit.clone(),
        );
        r.register(
            "snapshots_installed",
            "Snapshots from other nodes that replaced a replica's state",
            metrics.installed_snapshots.clone(),
        );

        r.register(
            "replicas_restarted",
            "Replicas of this node that stopped unexpectedly and were restarted",
            metrics.replicas_restarted.clone(),
        );
        r.register(
            "replicas_left",
            "Replicas that moved to other nodes and whose local data was deleted",
            metrics.replicas_moved_away.clone(),
        );
        r.register(
            "damage_healed",
            "Times that corrupt replicas of this node were replaced with replicas rebuilt from other nodes",
            metrics.corruption_repairs.clone(),
        );
        r.register(
            "damaged_replicas",
            "Corrupt replicas of this node that have not been replaced yet",
            metrics.corrupt_replicas.clone(),
        );
        r.register_with_unit(
            "scrubbed",
            "Size of stored data that was read to detect corruption",
            bytes(),
            metrics.scrubbed_bytes.clone(),
        );

        r.register(
            "leaders",
            "Shards that this node leads",
            metrics.led_shards.clone(),
        );
        r.register(
            "shards_without_leader",
            "Shards with a replica on this node and no known leader",
            metrics.leaderless_shards.clone(),
        );
        r.register(
            "shards_short_of_replicas",
            "Shards led by this node that have fewer replicas than the replication factor, or lagging or unreachable replicas",
            metrics.under_replicated_shards.clone(),
        );
        r.register(
            "lag_entries",
            "Committed log entries that a local replica has not applied",
            metrics.lag.clone(),
        );

        let r = registry.sub_registry_with_prefix("isobar_cluster");
        r.register("members", "Nodes in the cluster", metrics.members.clone());
        r.register(
            "zones",
            "Zones with storage nodes that are not drained; a node without a zone counts as one",
            metrics.zones.clone(),
        );
        r.register(
            "shards_with_quorum_in_one_zone",
            "Replicated shards that have a quorum in one of several zones, or may have because zones are unknown",
            metrics.quorum_in_one_zone.clone(),
        );
        r.register(
            "shards_waiting_for_space",
            "Shards that need a new replica for which no node has room",
            metrics.waiting_for_space.clone(),
        );
        r.register("shards", "Shards of the cluster", metrics.shards.clone());
        r.register(
            "wanted_shards",
            "Shards that the cluster has once all requested splits are done",
            metrics.wanted_shards.clone(),
        );
        r.register(
            "untrimmed_day_files",
            "Day files on this node that still have series of another shard after a split",
            metrics.untrimmed_day_files.clone(),
        );
        r.register(
            "settings_drift",
            "Settings in which this node's flags or configuration differ from the cluster's",
            metrics.settings_drift.clone(),
        );

        metrics
    }
}
