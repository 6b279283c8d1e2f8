//! The scrape pool of one job: its active and dropped targets and their shared state. If one node runs discovery for all,
//! `finder` selects that node and `target_updates` distributes its results.

mod finder;
pub(crate) mod target_updates;
mod views;

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use discovery::{Source, SourceHealth, TargetGroup, Update};
use model::{Labels, NodeId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use topology::buckets::bucket;
use topology::placement_key;

use crate::config::JobConfig;
use crate::job::{PoolShared, Runtime};
use crate::metrics::JobLabel;
use crate::share::{Ownership, job_id};
use crate::shared::Shared;
use crate::target::{Outcome, Target, targets_of};
use crate::target_loop::{Health, OwnershipPeriod, TargetLoop, end};
use target_updates::RemovedTarget;

/// A job's new configuration, with its clients made.
pub(crate) struct PreparedJob {
    runtime: Runtime,
    sources: Vec<Source>,
}

impl PreparedJob {
    /// Builds the clients of `job`, which reads the files that they need. What cannot be used is told and fails the scrapes
    /// later, so that one job's mistake stops no other.
    pub(crate) fn new(job: &JobConfig, shared: &Shared) -> Self {
        let runtime = Runtime::new(job, shared);
        let sources: Vec<Source> = job.discovery.iter().map(|d| Source::new(d, &shared.discovery)).collect();
        let checks = sources.iter().map(Source::check);
        for error in std::iter::once(runtime.client.check()).chain(checks).filter_map(Result::err) {
            tracing::error!(job = %job.job_name, %error, "the job's scrapes or discovery will fail until this is fixed");
        }
        Self { runtime, sources }
    }
}

/// One job that runs.
pub(crate) struct Pool {
    shared: Arc<Shared>,
    common: Arc<PoolShared>,
    /// The job as other nodes know it.
    id: u64,
    state: Mutex<State>,
    /// The job has ended.
    ended: CancellationToken,
    /// Counts on whenever other nodes may be told something else.
    changes: watch::Sender<u64>,
    /// The same for configurations.
    reloads: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    /// What discovery finds, here or on the node that finds the targets for this one, by [`Target::key`].
    known: HashMap<u64, DiscoveredTarget>,
    /// What of it this node scrapes.
    active: HashMap<u64, Active>,
    dropped: Vec<Labels>,
    dropped_count: usize,
    /// This node finds the targets itself: the fingerprint of the configuration by which it does.
    finds: Option<u64>,
    /// The last groups of each source; `None` before it gave any.
    groups: Vec<Option<Vec<TargetGroup>>>,
    /// How each source does.
    conditions: Vec<SourceHealth>,
    /// Ends the discovery tasks of the present configuration.
    discovery: CancellationToken,
    /// All targets are known, those of other nodes too.
    is_whole: bool,
    /// The node that finds the targets for this one.
    finder: Option<NodeId>,
    /// What it told of them, by hash: the key of a known target, or `None` where there is none.
    told: HashMap<u64, Option<u64>>,
    /// Targets that have vanished lately.
    vanished: Vec<RemovedTarget>,
}

/// A target that discovery finds.
struct DiscoveredTarget {
    target: Arc<Target>,
    /// The bucket that says which node scrapes it; `None` when each node does.
    bucket: Option<u16>,
    /// See [`target_updates::hash`].
    hash: u64,
    /// Another node told of it, and this one has not found it itself.
    is_told: bool,
}

struct Active {
    target: Arc<Target>,
    /// Since when, and until when, it is this node's.
    tenure: Arc<OwnershipPeriod>,
    health: Arc<Mutex<Health>>,
    stop: CancellationToken,
}

impl Pool {
    /// Starts a job.
    pub(crate) fn start(prepared: PreparedJob, shared: &Arc<Shared>) -> Arc<Self> {
        let PreparedJob { runtime, sources } = prepared;
        let common = Arc::new(PoolShared {
            name: runtime.job.job_name.clone(),
            runtime: ArcSwap::from_pointee(runtime),
            forced_error: ArcSwapOption::empty(),
        });
        let pool = Arc::new(Self {
            shared: Arc::clone(shared),
            id: job_id(&common.name),
            common,
            state: Mutex::default(),
            ended: CancellationToken::new(),
            changes: watch::Sender::default(),
            reloads: watch::Sender::default(),
        });
        if !pool.is_found_once() {
            pool.discover(sources, Vec::new());
        }
        if let Some(board) = shared.board.get() {
            shared.spawn(Arc::clone(&pool).follow_finder(Arc::clone(board)));
        }
        let (of, mut holds) = (Arc::clone(&pool), shared.share.follow());
        shared.spawn(async move {
            loop {
                tokio::select! {
                    () = of.ended.cancelled() => return,
                    changed = holds.changed() => if changed.is_err() { return },
                }
                holds.borrow_and_update();
                let mut state = of.state.lock();
                if !of.ended.is_cancelled() {
                    of.settle(&mut state);
                    of.count(&state);
                }
            }
        });
        pool
    }

    /// A hash of what the job's configuration says.
    pub(crate) fn fingerprint(&self) -> u64 {
        self.common.runtime.load().fingerprint
    }

    /// The job's configuration.
    pub(crate) fn job(&self) -> Arc<JobConfig> {
        Arc::clone(&self.common.runtime.load().job)
    }

    /// Whether one node finds the targets for all that have the job.
    fn is_found_once(&self) -> bool {
        self.shared.board.get().is_some() && self.job().is_found_once()
    }

    /// Goes on with a new configuration. Targets that stay the same keep their schedule.
    pub(crate) fn reload(self: &Arc<Self>, prepared: PreparedJob) {
        let PreparedJob { runtime, sources } = prepared;
        let old = self.job();
        let new = Arc::clone(&runtime.job);
        self.common.runtime.store(Arc::new(runtime));
        // Sources that did not change are started anew but keep their groups until they report.
        let kept = {
            let state = self.state.lock();
            let groups_of = |config| match state.finds {
                None => None,
                Some(_) => {
                    let at = old.discovery.iter().position(|old| old == config);
                    Some(at.and_then(|at| state.groups.get(at).cloned().flatten()).unwrap_or_default())
                }
            };
            let kept: Vec<_> = new.discovery.iter().map(groups_of).collect();
            (state.finds.is_some() || !self.is_found_once()).then_some(kept)
        };
        if let Some(kept) = kept {
            self.discover(sources, kept);
            self.sync();
        }
        self.reloads.send_modify(|count| *count += 1);
    }

    /// Ends the job: its targets end too.
    pub(crate) fn stop(&self) {
        self.ended.cancel();
        let mut state = self.state.lock();
        state.discovery.cancel();
        self.vanish(&mut state, |_, _| false);
        let label = self.label();
        self.shared.metrics.targets.remove(&label);
        self.shared.metrics.syncs.remove(&label);
        self.shared.metrics.sync_failures.remove(&label);
    }

    /// Runs `sources` instead of those before; `groups` are known of them already.
    fn discover(self: &Arc<Self>, sources: Vec<Source>, mut groups: Vec<Option<Vec<TargetGroup>>>) {
        groups.resize(sources.len(), None);
        let stop = CancellationToken::new();
        {
            let mut state = self.state.lock();
            state.discovery.cancel();
            state.discovery = stop.clone();
            state.groups = groups;
            state.conditions = sources.iter().map(Source::condition).collect();
            state.finds = Some(self.fingerprint());
            state.finder = None;
        }
        let (sender, mut receiver) = mpsc::channel::<Update>(16);
        for (i, source) in sources.into_iter().enumerate() {
            self.shared.spawn(source.run(i, sender.clone(), stop.clone()));
        }
        let pool = Arc::clone(self);
        self.shared.spawn(async move {
            loop {
                let update = tokio::select! {
                    biased;
                    () = stop.cancelled() => return,
                    update = receiver.recv() => update,
                };
                let Some(update) = update else { return };
                if let Some(groups) = pool.state.lock().groups.get_mut(update.source) {
                    *groups = Some(update.groups);
                }
                pool.sync();
            }
        });
        // Dropping the last sender ends the task above when all sources are done (static ones).
        drop(sender);
    }

    /// Makes the running targets those that the groups say.
    fn sync(&self) {
        let job = self.job();
        let label = self.label();
        let metrics = &self.shared.metrics;
        let mut state = self.state.lock();
        if state.finds.is_none() {
            // Another node finds them by now.
            return;
        }
        let mut wanted: HashMap<u64, Arc<Target>> = HashMap::new();
        let (mut dropped, mut dropped_count) = (Vec::new(), 0usize);
        for group in state.groups.iter().flatten().flatten() {
            for outcome in targets_of(group, &job) {
                match outcome {
                    Ok(Outcome::Kept(target)) => {
                        wanted.entry(target.key).or_insert(target);
                    }
                    Ok(Outcome::Dropped(labels)) => {
                        dropped_count += 1;
                        if job.keep_dropped_targets == 0 || (dropped.len() as u64) < job.keep_dropped_targets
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
        let over = job.target_limit > 0 && count > job.target_limit;
        if over {
            metrics.target_limit.inc();
        }
        let limit = job.target_limit;
        let text = || Arc::new(format!("target_limit exceeded (number of targets: {count}, limit: {limit})"));
        self.common.forced_error.store(over.then(text));

        for target in wanted.values() {
            self.know(&mut state, Arc::clone(target), target_updates::hash(target), false);
        }
        let is_whole = state.groups.iter().all(Option::is_some);
        state.is_whole |= is_whole;
        // New ones are counted as active before old ones end, so that a target that only changed its interval is
        // never taken for ended.
        self.settle(&mut state);
        // What another node told of stays until all sources here have said what there is.
        self.vanish(&mut state, |key, known| wanted.contains_key(key) || known.is_told && !is_whole);
        self.count(&state);
        metrics.syncs.get_or_create(&label).inc();
        drop(state);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Takes `target` up, or what is new about one that is known.
    fn know(&self, state: &mut State, target: Arc<Target>, hash: u64, is_told: bool) {
        match state.known.get_mut(&target.key) {
            Some(known) => {
                known.target.discovered.lock().clone_from(&target.discovered.lock());
                (known.hash, known.is_told) = (hash, is_told);
            }
            None => {
                let bucket = self.bucket_of(&target);
                state.known.insert(target.key, DiscoveredTarget { target, bucket, hash, is_told });
            }
        }
    }

    /// The bucket that says which node scrapes `target`; `None` when each node does.
    fn bucket_of(&self, target: &Target) -> Option<u16> {
        (!target.is_own).then(|| bucket(placement_key(&self.shared.options.tenant, &target.labels)))
    }

    /// Scrapes what of the known targets is this node's, and hands over what is not any more.
    fn settle(&self, state: &mut State) {
        let holds = self.shared.share.holds();
        let State { known, active, .. } = state;
        for (key, DiscoveredTarget { target, bucket, .. }) in &*known {
            let whose = bucket.map(|bucket| holds.whose(self.id, bucket));
            match (active.get(key), whose) {
                (Some(active), Some(Ownership::Own(since))) => active.tenure.renew(since),
                (None, Some(Ownership::Own(since))) => {
                    let token = bucket.filter(|_| holds.is_shared());
                    active
                        .insert(*key, self.activate(Arc::clone(target), OwnershipPeriod::new(token, since)));
                }
                (None, None) => {
                    active.insert(*key, self.activate(Arc::clone(target), OwnershipPeriod::own()));
                }
                (Some(_), Some(Ownership::Other(from))) => {
                    if let Some(active) = active.remove(key) {
                        active.tenure.end(from, self.shared.clock.now_ms());
                        self.shared.deactivate(active.target.id);
                    }
                }
                (Some(_), None | Some(Ownership::Unsettled))
                | (None, Some(Ownership::Unsettled | Ownership::Other(_))) => {}
            }
        }
    }

    fn count(&self, state: &State) {
        let count = i64::try_from(state.active.len()).unwrap_or(i64::MAX);
        self.shared.metrics.targets.get_or_create(&self.label()).set(count);
    }

    /// Ends all known targets that do not stay. Those of other nodes too, where this one has found them: who has one by the
    /// time that it counts as ended says so.
    fn vanish(&self, state: &mut State, stays: impl Fn(&u64, &DiscoveredTarget) -> bool) {
        let (holds, now) = (self.shared.share.holds(), self.shared.clock.monotonic());
        let tells = state.finds.is_some() && self.is_found_once();
        let State { known, active, finds, vanished, .. } = state;
        vanished.retain(|ended| finds.is_none() || ended.until > now);
        known.retain(|key, one| {
            if stays(key, one) {
                return true;
            }
            let DiscoveredTarget { target, bucket, .. } = one;
            let is_others =
                || bucket.is_some_and(|bucket| matches!(holds.whose(self.id, bucket), Ownership::Other(_)));
            if let Some(active) = active.remove(key) {
                self.shared.deactivate(active.target.id);
                active.stop.cancel();
            } else if finds.is_some() || !is_others() {
                self.mark_ended(target, *bucket);
            }
            if let Some(bucket) = bucket.filter(|_| tells) {
                vanished.push(RemovedTarget::new(target, bucket, now));
            }
            false
        });
    }

    /// Has a target that this node does not scrape marked as ended, if it is this node's by then.
    fn mark_ended(&self, target: &Arc<Target>, bucket: Option<u16>) {
        if bucket.is_some() && self.shared.share.holds().is_shared() {
            let (shared, name, target) =
                (Arc::clone(&self.shared), self.common.name.clone(), Arc::clone(target));
            self.shared.spawn(async move { end(&shared, &name, &target, bucket).await });
        }
    }

    fn activate(&self, target: Arc<Target>, tenure: OwnershipPeriod) -> Active {
        self.shared.activate(target.id);
        let tenure = Arc::new(tenure);
        let active = Active { target, tenure, health: Arc::default(), stop: CancellationToken::new() };
        let target_loop = TargetLoop {
            shared: Arc::clone(&self.shared),
            pool: Arc::clone(&self.common),
            target: Arc::clone(&active.target),
            tenure: Arc::clone(&active.tenure),
            health: Arc::clone(&active.health),
            stop: active.stop.clone(),
        };
        self.shared.spawn(target_loop.run());
        active
    }

    fn label(&self) -> JobLabel {
        JobLabel { scrape_job: self.common.name.clone() }
    }
}
