//! The scrape pool of one job: its active and dropped targets and their shared state. If one node
//! runs discovery for all, `shared_discovery` selects that node and `target_updates` distributes
//! its results. `last_list` keeps them for a restart.

mod last_list;
mod shared_discovery;
pub(crate) mod target_updates;
mod views;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use discovery::{Discovery, MissingPart, Source, SourceHealth, TargetGroup, Update};
use model::{Labels, NodeId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use topology::buckets::scrape_target_bucket_of_placement_key;
use topology::placement_key;

use crate::config::JobConfig;
use crate::job::{JobRuntime, PoolShared};
use crate::metrics::JobLabel;
use crate::sharding::{Ownership, scrape_job_id};
use crate::shared::Shared;
use crate::target::{RelabelOutcome, Target, build_scrape_targets_from_group};
use crate::target_loop::{Health, OwnershipPeriod, TargetLoop, mark_removed_target_stale};
use target_updates::RemovedTarget;

/// A job's new configuration, with its HTTP client and discovery sources built.
pub(crate) struct PreparedJob {
    runtime: JobRuntime,
    sources: Vec<Source>,
}

impl PreparedJob {
    /// Builds the scrape and discovery HTTP clients of `job`, reading the files that they need.
    /// Unusable settings are only logged here and fail the scrapes later, so that an error in one
    /// job does not stop the others.
    pub(crate) fn new(job: &JobConfig, shared: &Shared) -> Self {
        let runtime = JobRuntime::new(job, shared);
        let context = shared.discovery.for_config(&job.job_name);
        let sources: Vec<Source> = job
            .discovery
            .iter()
            .map(|d| Source::new(d, &context))
            .collect();
        let checks = sources.iter().map(Source::check_client_config);
        for error in std::iter::once(runtime.client.check_config_is_usable())
            .chain(checks)
            .filter_map(Result::err)
        {
            tracing::error!(job = %job.job_name, %error, "the job's scrapes or discovery will fail until this is fixed");
        }
        Self { runtime, sources }
    }
}

/// The scrape pool of one running job.
pub(crate) struct Pool {
    shared: Arc<Shared>,
    pool_shared: Arc<PoolShared>,
    /// The job's ID, which is the same on all nodes.
    id: u64,
    state: Mutex<State>,
    /// A token that is cancelled when the job is stopped, which ends the pool's background tasks.
    stopped: CancellationToken,
    /// A counter that is incremented whenever the targets reported to other nodes may have changed.
    changes: watch::Sender<u64>,
    /// A counter that is incremented on each reload of the job's configuration.
    reloads: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    /// The targets discovered by this node or received from the discovery node, by [`Target::key`].
    discovered: HashMap<u64, DiscoveredTarget>,
    /// The discovered targets that this node scrapes.
    active: HashMap<u64, ActiveTarget>,
    dropped: Vec<Labels>,
    dropped_count: usize,
    /// The fingerprint of the configuration with which this node runs discovery; `None` if it does
    /// not run discovery.
    discovery_fingerprint: Option<u64>,
    /// The latest target groups of each discovery source; `None` until that source has sent any.
    groups: Vec<Option<Vec<TargetGroup>>>,
    /// The latest [`Update::missing_parts`] of each discovery source.
    missing_parts: Vec<Vec<MissingPart>>,
    /// The health of each discovery source.
    source_health: Vec<SourceHealth>,
    /// Cancels the discovery tasks of the current configuration.
    stop_discovery: CancellationToken,
    /// Whether this node has all targets of the job, including those of other nodes.
    has_all_targets: bool,
    /// The node that runs discovery on behalf of this node.
    discovery_node: Option<NodeId>,
    /// The hashes of the targets received from the node that runs service discovery. Each maps to
    /// the target's key in `discovered`, or to `None` if it is not listed there.
    received: HashMap<u64, Option<u64>>,
    /// The targets that recently disappeared from discovery.
    removed: Vec<RemovedTarget>,
    /// Whether this node has requested the last list of targets from its peers.
    has_tried_peers: bool,
    /// The value of `Pool::changes` when the list was last saved.
    saved_version: Option<u64>,
}

impl State {
    /// Whether the discovery source with this index, or any for `None`, has sent no result yet.
    fn awaits_source(&self, source: Option<usize>) -> bool {
        match source.and_then(|source| self.groups.get(source)) {
            Some(groups) => groups.is_none(),
            None => self.groups.iter().any(Option::is_none),
        }
    }

    /// Whether discovery on this node cannot say yet if a target of `source` with these `discovered`
    /// labels exists.
    fn awaits_target(&self, source: Option<usize>, discovered: &Labels) -> bool {
        let sources = self.missing_parts.iter().enumerate();
        let mut parts = sources
            .filter(|(index, _)| source.is_none_or(|source| source == *index))
            .flat_map(|(_, parts)| parts);
        self.awaits_source(source) || parts.any(|part| part.has_target(discovered))
    }

    /// Whether a part has no result whose targets could be picked from an earlier list.
    fn lacks_known_part(&self) -> bool {
        let mut parts = self.missing_parts.iter().flatten();
        parts.any(|part| part.label.is_some())
    }

    /// Whether another node or the saved list may have targets that this node lacks.
    fn needs_earlier_list(&self) -> bool {
        self.awaits_source(None) || !self.has_all_targets && self.lacks_known_part()
    }

    fn has_discovery_failed_for(&self, duration: Duration) -> bool {
        self.source_health
            .iter()
            .any(|health| health.has_been_failing_for(duration))
    }
}

/// How this node learned of a target.
#[derive(Clone, Copy)]
struct Origin {
    /// The index of the target's discovery source, if known.
    source: Option<usize>,
    /// Whether the target is from another node or from the saved list. It is then kept until its
    /// part of its source has a result on this node.
    is_inherited: bool,
}

impl Origin {
    const PEER: Self = Self {
        source: None,
        is_inherited: true,
    };
}

/// A target returned by service discovery.
struct DiscoveredTarget {
    target: Arc<Target>,
    /// The sharding bucket that determines which node scrapes the target; `None` for a node-local
    /// target, which every node scrapes.
    bucket: Option<u16>,
    /// The hash of the target's content, by which nodes compare their targets; see
    /// [`target_updates::scrape_target_content_hash`].
    hash: u64,
    origin: Origin,
}

struct ActiveTarget {
    target: Arc<Target>,
    /// The period during which this node owns the target.
    ownership: Arc<OwnershipPeriod>,
    health: Arc<Mutex<Health>>,
    stop: CancellationToken,
}

impl Pool {
    /// Creates the pool of a job and starts its background tasks.
    pub(crate) fn start_scrape_pool(prepared: PreparedJob, shared: &Arc<Shared>) -> Arc<Self> {
        let PreparedJob { runtime, sources } = prepared;
        let label = JobLabel {
            scrape_job: runtime.job.job_name.clone(),
        };
        // Export the counter from 0, so that `increase` sees its first failure.
        drop(shared.metrics.sync_failures.get_or_create(&label));
        let pool_shared = Arc::new(PoolShared {
            metadata_entries: shared.metrics.metadata_entries.get_or_create_owned(&label),
            metadata_pool: Mutex::default(),
            name: runtime.job.job_name.clone(),
            runtime: ArcSwap::from_pointee(runtime),
            job_wide_scrape_error: ArcSwapOption::empty(),
        });
        let pool = Arc::new(Self {
            shared: Arc::clone(shared),
            id: scrape_job_id(&pool_shared.name),
            pool_shared,
            state: Mutex::default(),
            stopped: CancellationToken::new(),
            changes: watch::Sender::default(),
            reloads: watch::Sender::default(),
        });

        if !pool.uses_shared_discovery() {
            pool.start_discovery(sources, Vec::new());
        }
        if let Some(store) = shared.coordination_store.get() {
            shared.spawn_until_shutdown(Arc::clone(&pool).run_shared_discovery(Arc::clone(store)));
            shared.spawn_until_shutdown(Arc::clone(&pool).send_list_copies(Arc::clone(store)));
        }

        shared.metrics.set_coverage_gauges(&label, 0, false);
        shared.spawn_until_shutdown(Arc::clone(&pool).maintain_target_list());

        let task_pool = Arc::clone(&pool);
        let mut owned_buckets = shared.share.subscribe_owned_buckets();
        shared.spawn_until_shutdown(async move {
            loop {
                tokio::select! {
                    () = task_pool.stopped.cancelled() => return,
                    changed = owned_buckets.changed() => if changed.is_err() { return },
                }
                owned_buckets.borrow_and_update();
                let mut state = task_pool.state.lock();
                if !task_pool.stopped.is_cancelled() {
                    task_pool.reconcile_scrape_target_ownership(&mut state);
                    task_pool.update_target_gauge(&state);
                }
            }
        });

        pool
    }

    /// Returns the hash of the job's configuration.
    pub(crate) fn job_config_fingerprint(&self) -> u64 {
        self.pool_shared.runtime.load().fingerprint
    }

    /// Returns the job's current configuration.
    pub(crate) fn job_config(&self) -> Arc<JobConfig> {
        Arc::clone(&self.pool_shared.runtime.load().job)
    }

    /// Returns whether one node runs discovery for all nodes that have the job.
    fn uses_shared_discovery(&self) -> bool {
        self.shared.coordination_store.get().is_some() && self.job_config().can_share_discovery()
    }

    /// Applies a new configuration of the scrape job. Unchanged targets keep their scrape schedule.
    pub(crate) fn reload_scrape_job_config(self: &Arc<Self>, prepared: PreparedJob) {
        let PreparedJob { runtime, sources } = prepared;
        let old = self.job_config();
        let new = Arc::clone(&runtime.job);
        self.pool_shared.runtime.store(Arc::new(runtime));
        self.remove_discovery_metrics(&old, &new.discovery);

        // Unchanged discovery sources are restarted too, but keep their target groups until they
        // deliver new ones.
        let kept_groups = {
            let mut state = self.state.lock();
            let mut kept_groups = Vec::new();
            for config in &new.discovery {
                let index = old.discovery.iter().position(|old| old == config);
                kept_groups.push(match (config, index) {
                    (Discovery::Static(groups), _) => Some(groups.clone()),
                    (_, Some(index)) => state.groups.get(index).cloned().flatten(),
                    (_, None) => {
                        state.has_all_targets = false;
                        None
                    }
                });
            }
            (state.discovery_fingerprint.is_some() || !self.uses_shared_discovery())
                .then_some(kept_groups)
        };

        if let Some(kept_groups) = kept_groups {
            self.start_discovery(sources, kept_groups);
            self.sync_targets();
        }
        self.reloads.send_modify(|count| *count += 1);
    }

    /// Stops the job and schedules staleness markers for the series of all its targets.
    pub(crate) fn stop(&self) {
        self.stopped.cancel();
        let mut state = self.state.lock();
        state.stop_discovery.cancel();
        self.retain_targets(&mut state, |_, _| false);
        self.shared.metrics.remove_job(&self.job_label());
        self.remove_discovery_metrics(&self.job_config(), &[]);
    }

    /// Removes the metrics of the discovery mechanisms of `job`, except those in `kept`.
    fn remove_discovery_metrics(&self, job: &JobConfig, kept: &[Discovery]) {
        let context = self.shared.discovery.for_config(&job.job_name);
        context.remove_refresh_metrics(&job.discovery, kept);
    }

    /// Replaces the running discovery sources with `sources`, whose initial groups are `groups`.
    fn start_discovery(
        self: &Arc<Self>,
        sources: Vec<Source>,
        mut groups: Vec<Option<Vec<TargetGroup>>>,
    ) {
        groups.resize(sources.len(), None);
        let stop = CancellationToken::new();
        {
            let mut state = self.state.lock();
            state.stop_discovery.cancel();
            state.stop_discovery = stop.clone();
            state.groups = groups;
            state.missing_parts.resize(sources.len(), Vec::new());
            for entry in state.discovered.values_mut() {
                entry.origin.source = None;
            }
            state.source_health = sources.iter().map(Source::health).collect();
            state.discovery_fingerprint = Some(self.job_config_fingerprint());
            state.discovery_node = None;
        }

        let (sender, mut receiver) = mpsc::channel::<Update>(16);
        for (i, source) in sources.into_iter().enumerate() {
            self.shared
                .spawn_until_shutdown(source.run_service_discovery(
                    i,
                    sender.clone(),
                    stop.clone(),
                ));
        }

        let pool = Arc::clone(self);
        self.shared.spawn_until_shutdown(async move {
            loop {
                let update = tokio::select! {
                    biased;
                    () = stop.cancelled() => return,
                    update = receiver.recv() => update,
                };
                let Some(update) = update else { return };
                let mut state = pool.state.lock();
                if let Some(groups) = state.groups.get_mut(update.source) {
                    *groups = Some(update.groups);
                    state.missing_parts[update.source] = update.missing_parts;
                }
                drop(state);
                pool.sync_targets();
            }
        });

        // Drop this sender, so that the channel closes and the task that applies target updates
        // exits once all discovery sources have finished, as static ones do.
        drop(sender);
    }

    /// Updates the running scrape targets to match the target groups from service discovery.
    fn sync_targets(&self) {
        let job = self.job_config();
        let label = self.job_label();
        let metrics = &self.shared.metrics;
        let mut state = self.state.lock();
        if state.discovery_fingerprint.is_none() || self.stopped.is_cancelled() {
            // Another node has taken over service discovery for this job, or the job was removed.
            return;
        }

        let started = self.shared.clock.monotonic_time();
        let mut wanted: HashMap<u64, (usize, Arc<Target>)> = HashMap::new();
        let mut dropped = Vec::new();
        let mut dropped_count = 0usize;
        let sources = state.groups.iter().enumerate();
        for (source, group) in sources
            .flat_map(|(source, groups)| groups.iter().flatten().map(move |group| (source, group)))
        {
            for outcome in build_scrape_targets_from_group(group, &job) {
                match outcome {
                    Ok(RelabelOutcome::Kept(target)) => {
                        wanted.entry(target.key).or_insert((source, target));
                    }
                    Ok(RelabelOutcome::Dropped(labels)) => {
                        dropped_count += 1;
                        if job.keep_dropped_targets == 0
                            || (dropped.len() as u64) < job.keep_dropped_targets
                        {
                            dropped.push(labels);
                        }
                    }
                    Err(error) => {
                        metrics.sync_failures.get_or_create(&label).inc();
                        tracing::error!(job = %job.job_name, %error, "creating target failed");
                    }
                }
            }
        }
        (state.dropped, state.dropped_count) = (dropped, dropped_count);

        let count = wanted.len() as u64;
        let exceeds_limit = job.target_limit > 0 && count > job.target_limit;
        if exceeds_limit {
            metrics.target_limit.inc();
        }
        let groups = state.groups.iter().flatten().flatten();
        let discovered = groups.map(|group| group.targets.len()).sum();
        metrics.set_discovery_gauges(&label, discovered, exceeds_limit);
        let limit = job.target_limit;
        let limit_error = || {
            Arc::new(format!(
                "target_limit exceeded (number of targets: {count}, limit: {limit})"
            ))
        };
        self.pool_shared
            .job_wide_scrape_error
            .store(exceeds_limit.then(limit_error));

        for (source, target) in wanted.values() {
            self.upsert_target(
                &mut state,
                Arc::clone(target),
                target_updates::scrape_target_content_hash(target),
                Origin {
                    source: Some(*source),
                    is_inherited: false,
                },
            );
        }
        state.has_all_targets |= !state.needs_earlier_list();

        // Start new targets before removing old ones, so that the series of a target whose interval
        // changed are never marked stale.
        self.reconcile_scrape_target_ownership(&mut state);
        let inherited: HashSet<u64> = state
            .discovered
            .iter()
            .filter(|(_, entry)| {
                entry.origin.is_inherited
                    && state.awaits_target(entry.origin.source, &entry.target.discovered.lock())
            })
            .map(|(key, _)| *key)
            .collect();
        self.retain_targets(&mut state, |key, _| {
            wanted.contains_key(key) || inherited.contains(key)
        });

        self.update_target_gauge(&state);
        metrics.syncs.get_or_create(&label).inc();
        let length = self.shared.clock.monotonic_time().saturating_sub(started);
        metrics
            .sync_lengths
            .get_or_create(&label)
            .observe(length.as_secs_f64());
        drop(state);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Adds `target` to the discovered targets, or updates its existing entry.
    fn upsert_target(&self, state: &mut State, target: Arc<Target>, hash: u64, origin: Origin) {
        match state.discovered.get_mut(&target.key) {
            Some(entry) => {
                entry
                    .target
                    .discovered
                    .lock()
                    .clone_from(&target.discovered.lock());
                (entry.hash, entry.origin) = (hash, origin);
            }
            None => {
                let bucket = self.scrape_sharding_bucket_of_target(&target);
                state.discovered.insert(
                    target.key,
                    DiscoveredTarget {
                        target,
                        bucket,
                        hash,
                        origin,
                    },
                );
            }
        }
    }

    /// Returns the sharding bucket that determines which node scrapes `target`, or `None` for a
    /// node-local target, which every node scrapes.
    fn scrape_sharding_bucket_of_target(&self, target: &Target) -> Option<u16> {
        (!target.is_node_local).then(|| {
            scrape_target_bucket_of_placement_key(placement_key(
                &self.shared.options.tenant,
                &target.labels,
            ))
        })
    }

    /// Starts scraping the discovered targets that this node owns, and hands over those that it no
    /// longer owns.
    fn reconcile_scrape_target_ownership(&self, state: &mut State) {
        let owned_buckets = self.shared.share.owned_buckets();
        let State {
            discovered, active, ..
        } = state;
        for (key, DiscoveredTarget { target, bucket, .. }) in &*discovered {
            let ownership = bucket.map(|bucket| owned_buckets.target_ownership(self.id, bucket));
            match (active.get(key), ownership) {
                (Some(active), Some(Ownership::Local(since))) => {
                    active.ownership.update_ownership_epoch(since)
                }
                (None, Some(Ownership::Local(since))) => {
                    let fenced_bucket = bucket.filter(|_| owned_buckets.is_sharded());
                    active.insert(
                        *key,
                        self.start_target_loop(
                            Arc::clone(target),
                            OwnershipPeriod::new(fenced_bucket, since),
                        ),
                    );
                }
                (None, None) => {
                    active.insert(
                        *key,
                        self.start_target_loop(
                            Arc::clone(target),
                            OwnershipPeriod::for_node_local_target(),
                        ),
                    );
                }
                (Some(_), Some(Ownership::Remote(from))) => {
                    if let Some(active) = active.remove(key) {
                        active
                            .ownership
                            .end_ownership_at(from, self.shared.clock.now_ms());
                        self.shared.unregister_active_target(active.target.id);
                    }
                }
                (Some(_), None | Some(Ownership::Pending))
                | (None, Some(Ownership::Pending | Ownership::Remote(_))) => {}
            }
        }
    }

    fn update_target_gauge(&self, state: &State) {
        let count = i64::try_from(state.active.len()).unwrap_or(i64::MAX);
        self.shared
            .metrics
            .targets
            .get_or_create(&self.job_label())
            .set(count);
    }

    /// Removes the discovered targets for which `keep` returns false, and schedules their end
    /// markers (empty scrapes that mark their series stale). This includes the targets of other
    /// nodes if this node discovered them: the node that owns a target when its end marker is due
    /// writes the marker.
    fn retain_targets(&self, state: &mut State, keep: impl Fn(&u64, &DiscoveredTarget) -> bool) {
        let owned_buckets = self.shared.share.owned_buckets();
        let now = self.shared.clock.monotonic_time();
        let serves_peers = state.discovery_fingerprint.is_some() && self.uses_shared_discovery();
        let State {
            discovered,
            active,
            discovery_fingerprint,
            removed,
            ..
        } = state;
        removed.retain(|target| discovery_fingerprint.is_none() || target.expires_at > now);

        discovered.retain(|key, entry| {
            if keep(key, entry) {
                return true;
            }

            let DiscoveredTarget { target, bucket, .. } = entry;
            let is_owned_by_peer = || {
                bucket.is_some_and(|bucket| {
                    matches!(
                        owned_buckets.target_ownership(self.id, bucket),
                        Ownership::Remote(_)
                    )
                })
            };
            if let Some(active) = active.remove(key) {
                self.shared.unregister_active_target(active.target.id);
                active.stop.cancel();
            } else if discovery_fingerprint.is_some() || !is_owned_by_peer() {
                self.schedule_target_staleness_markers(target, *bucket);
            }
            if let Some(bucket) = bucket.filter(|_| serves_peers) {
                removed.push(RemovedTarget::new(target, bucket, now));
            }
            false
        });
    }

    /// Schedules the end marker (an empty scrape that marks all series stale) of a target that this
    /// node does not scrape. It is written only if this node owns the target by then.
    fn schedule_target_staleness_markers(&self, target: &Arc<Target>, bucket: Option<u16>) {
        if bucket.is_some() && self.shared.share.owned_buckets().is_sharded() {
            let shared = Arc::clone(&self.shared);
            let name = self.pool_shared.name.clone();
            let target = Arc::clone(target);
            self.shared.spawn_until_shutdown(async move {
                mark_removed_target_stale(&shared, &name, &target, bucket).await
            });
        }
    }

    fn start_target_loop(&self, target: Arc<Target>, ownership: OwnershipPeriod) -> ActiveTarget {
        self.shared.register_active_target(target.id);
        let ownership = Arc::new(ownership);
        let active = ActiveTarget {
            target,
            ownership,
            health: Arc::default(),
            stop: CancellationToken::new(),
        };
        let target_loop = TargetLoop {
            shared: Arc::clone(&self.shared),
            pool: Arc::clone(&self.pool_shared),
            target: Arc::clone(&active.target),
            ownership: Arc::clone(&active.ownership),
            health: Arc::clone(&active.health),
            stop: active.stop.clone(),
        };
        self.shared
            .spawn_until_shutdown(target_loop.run_scrape_loop());
        active
    }

    pub(crate) fn job_label(&self) -> JobLabel {
        JobLabel {
            scrape_job: self.pool_shared.name.clone(),
        }
    }
}
