//! Manages the running groups: applies a configuration atomically and keeps the state of unchanged groups.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use model::seam::{Clock, SampleSink};
use model::{Failure, FairSemaphore, TenantId};
use parking_lot::{Mutex, RwLock};
use prometheus_client::registry::Registry;
use promql::ParseOptions;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::assignment::{Progress, Roster, progress_key, told};
use crate::global::{Recordings, completeness_key};
use crate::group::{RunningGroup, Settings, Shared};
use crate::metrics::Metrics;
use crate::restore::GroupState;
use crate::rule::{Defaults, Group};
use crate::seam::{AlertSink, CoordinationStore, Queries};
use crate::templates::TemplateEnvironment;
use crate::view::GroupView;
use crate::wire;

/// How long another node may take to show its groups.
const ANSWER: Duration = Duration::from_secs(3);

/// How long evaluations may go on once the node stops.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);

/// How long a configuration waits for the evaluations of groups that it changes. Slower ones are replaced when they end,
/// so that they hold up no change of another tenant.
const REPLACE_GRACE: Duration = Duration::from_secs(1);

/// Why rule files were not taken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct LoadError(
    /// Everything that is wrong, each with its file.
    pub Vec<String>,
);

type GroupTask = (Arc<RunningGroup>, JoinHandle<()>);

/// Groups with their tasks, by [`Group::id`].
type Groups = BTreeMap<(String, String, String), GroupTask>;

/// The rules of a node. Must be used inside a tokio runtime.
pub struct Manager {
    shared: Arc<Shared>,
    groups: Mutex<Groups>,
    /// One configuration is applied at a time; whether there was one before.
    applying: tokio::sync::Mutex<bool>,
    /// What the others are told of the groups that are here; `None` before there was a configuration.
    has: watch::Sender<Option<Vec<u8>>>,
}

fn recorded_names(groups: &[Group]) -> BTreeMap<TenantId, Arc<BTreeSet<String>>> {
    let mut all: BTreeMap<TenantId, Arc<BTreeSet<String>>> = BTreeMap::new();
    for group in groups.iter().filter(|group| group.aggregation.is_none()) {
        let names = group.rules.iter().filter(|rule| !rule.is_alerting()).map(|rule| rule.name.clone());
        Arc::make_mut(all.entry(group.tenant.clone()).or_default()).extend(names);
    }
    all
}

impl Manager {
    /// A manager without rules.
    pub fn new(
        settings: Settings,
        queries: Arc<dyn Queries>,
        sink: Arc<dyn SampleSink>,
        alerts: Arc<dyn AlertSink>,
        board: Arc<dyn CoordinationStore>,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let shared = Shared {
            places: FairSemaphore::new(settings.concurrency),
            has_selective_retention: false.into(),
            settings,
            queries,
            sink,
            alerts,
            clock,
            board,
            roster: watch::channel(Roster::default()).0,
            metrics: Metrics::new(registry),
            around: RwLock::default(),
            recorded_names: RwLock::default(),
            global_recordings: RwLock::default(),
            backfill: tokio::sync::Mutex::default(),
            shutdown: CancellationToken::new(),
        };
        let shared = Arc::new(shared);
        let has = watch::channel(None).0;
        tokio::spawn(follow(Arc::clone(&shared), has.subscribe()));
        Self { shared, groups: Mutex::default(), applying: tokio::sync::Mutex::new(false), has }
    }

    /// Reads rule files. Fails with all findings.
    pub fn load(
        files: &[PathBuf],
        read: impl Fn(&Path) -> Result<String, String>,
        defaults: Defaults,
        options: &ParseOptions,
    ) -> Result<Vec<Group>, LoadError> {
        let (mut groups, mut errors) = (Vec::new(), Vec::new());
        for path in files {
            match load_file(path, read(path), defaults, options) {
                Ok(found) => groups.extend(found),
                Err(found) => errors.extend(found),
            }
        }
        if errors.is_empty() { Ok(groups) } else { Err(LoadError(errors)) }
    }

    /// Makes `groups` the ones that run. Groups that did not change go on untouched; of those that did, rules with the same name
    /// and labels keep their state; series of rules that are gone end.
    pub async fn apply(&self, groups: Vec<Group>, around: TemplateEnvironment) {
        let mut applied = self.applying.lock().await;
        if self.shared.shutdown.is_cancelled() {
            return;
        }
        *self.shared.around.write() = Arc::new(around);
        *self.shared.recorded_names.write() = recorded_names(&groups);
        *self.shared.global_recordings.write() = Recordings::new(&groups);
        for warning in crate::retention_warnings(&groups) {
            tracing::warn!("{warning}");
        }
        let mut running = std::mem::take(&mut *self.groups.lock());
        let mut next = BTreeMap::new();
        let deadline = tokio::time::Instant::now() + REPLACE_GRACE;
        for group in groups {
            let (tenant, file, name) = group.id();
            let id = (tenant.to_owned(), file.to_owned(), name.to_owned());
            let old = running.remove(&id);
            if let Some((old, task)) = old {
                if old.group == group {
                    next.insert(id, (old, task));
                    continue;
                }
                next.insert(id, self.replace((old, task), group, deadline).await);
                continue;
            }
            // Only a first configuration has a time before it to look back to.
            let state = GroupState::new(&group, *applied);
            next.insert(id, self.start(group, state));
        }
        let ids = next.values().map(|(group, _): &(Arc<RunningGroup>, _)| group.group.hash());
        self.has.send_replace(Some(told(self.shared.board.me().node, ids).1));
        *self.groups.lock() = next;
        *applied = true;
        for (old, task) in running.into_values() {
            old.stop.cancel();
            tokio::spawn(async move {
                // It only waits for the present evaluation.
                let _ = task.await;
                old.forget();
                old.end_all().await;
            });
        }
    }

    /// Sets whether retention rules select series by their labels, so that the errors of an SLO may expire before its total.
    pub fn set_selective_retention(&self, is_selective: bool) {
        self.shared.has_selective_retention.store(is_selective, Ordering::Relaxed);
    }

    fn start(&self, group: Group, state: GroupState) -> GroupTask {
        let running = Arc::new(RunningGroup::new(group, state, &self.shared));
        let task = tokio::spawn(Arc::clone(&running).run());
        (running, task)
    }

    /// The present evaluation of the old group ends first, so that nothing is evaluated twice.
    async fn replace(
        &self,
        (old, task): GroupTask,
        group: Group,
        deadline: tokio::time::Instant,
    ) -> GroupTask {
        old.stop.cancel();
        let state = old.state().carried_over(&old.group, &group);
        let running = Arc::new(RunningGroup::new(group, state, &self.shared));
        let (new, (started, has_started)) = (Arc::clone(&running), tokio::sync::oneshot::channel::<()>());
        let task = tokio::spawn(async move {
            if let Err(error) = task.await {
                tracing::error!(group = %old.group.name, %error, "a rule group stopped unexpectedly");
            }
            if old.group.file != new.group.file {
                old.forget();
            }
            new.set_state(old.state().carried_over(&old.group, &new.group));
            new.evaluated_at.store(new.last_slot().unwrap_or(0), Ordering::Relaxed);
            drop((old, started));
            new.run().await;
        });
        // Whichever is first.
        let _ = tokio::time::timeout_at(deadline, has_started).await;
        (running, task)
    }

    /// Whether some node has completed an evaluation of `group` for a time from `since` on, ms.
    pub fn has_evaluated_since(&self, group: &Group, since: i64) -> Result<bool, Failure> {
        let progress = self.shared.board.get(&progress_key(group.hash()))?;
        let progress = progress.as_deref().and_then(Progress::decode);
        Ok(progress
            .is_some_and(|progress| progress.slot - if progress.done { 0 } else { group.interval } >= since))
    }

    /// Whether the alerting rules of a global group are up to date, and have read all their regions.
    pub fn is_complete(&self, group: &Group) -> Result<bool, Failure> {
        let is_recent = self.has_evaluated_since(group, self.shared.clock.now_ms() - 3 * group.interval)?;
        Ok(is_recent && self.shared.board.get(&completeness_key(group))?.is_some())
    }

    fn running(&self) -> Vec<Arc<RunningGroup>> {
        self.groups.lock().values().map(|(group, _)| Arc::clone(group)).collect()
    }

    /// The groups that this node has, by tenant, file and name; those that another one evaluates as if nobody did.
    pub fn groups(&self) -> Vec<GroupView> {
        self.running().iter().map(|group| group.view()).collect()
    }

    /// What this node shows of the groups that it evaluates, for [`Manager::everywhere`] of others.
    pub fn told(&self) -> Vec<u8> {
        let running = self.running();
        let here = running.iter().filter(|group| group.is_here.load(Ordering::Relaxed));
        wire::encode(&here.map(|group| group.view()).collect::<Vec<_>>())
    }

    /// The groups of all nodes, by tenant, file and name, each as the node shows it that evaluates it; and which nodes did not say.
    pub async fn everywhere(&self) -> (Vec<GroupView>, Vec<String>) {
        let board = &self.shared.board;
        let me = board.me();
        let others = board.peers().into_iter().filter(|peer| peer.node != me.node);
        let answers = others.map(|peer| async move {
            let answer = tokio::time::timeout(ANSWER, board.ask(peer)).await;
            let late = |_| Err(Failure::unavailable(format!("no response within {ANSWER:?}"), ANSWER));
            let groups = answer.unwrap_or_else(late).map(|bytes| wire::decode::<Vec<GroupView>>(&bytes));
            match groups {
                Ok(Some(groups)) => Ok(groups),
                Ok(None) => Err("the response has an unsupported version".to_owned()),
                Err(failure) => Err(failure.message),
            }
        });
        let (mut all, mut missing) = (BTreeMap::new(), Vec::new());
        let answers = join_all(answers).await;
        // By identity: nodes may spell a file differently.
        let mut add = |group: GroupView| all.insert(group.token.clone(), group);
        self.groups().into_iter().for_each(|group| drop(add(group)));
        for answer in answers {
            match answer {
                Ok(groups) => groups.into_iter().for_each(|group| drop(add(group))),
                Err(error) => missing.push(format!("the rule state of another node is missing: {error}")),
            }
        }
        let mut all: Vec<GroupView> = all.into_values().collect();
        all.sort_by(|a, b| (&a.tenant, &a.file, &a.name).cmp(&(&b.tenant, &b.file, &b.name)));
        (all, missing)
    }

    #[cfg(test)]
    pub(crate) fn shared_for_tests(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    #[cfg(test)]
    pub(crate) fn running_for_tests(&self) -> Vec<Arc<RunningGroup>> {
        self.running()
    }

    /// Ends at once, as a kill would.
    #[cfg(test)]
    pub(crate) fn kill_for_tests(&self) {
        for (_, task) in self.groups.lock().values() {
            task.abort();
        }
    }

    /// Stops all groups after their present evaluations, which are cut short where they hang. Nothing ends: another node or a
    /// restart goes on.
    pub async fn shutdown(&self) {
        self.shared.shutdown.cancel();
        let groups = std::mem::take(&mut *self.groups.lock());
        let deadline = tokio::time::Instant::now() + SHUTDOWN_GRACE;
        for (group, mut task) in groups.into_values() {
            match tokio::time::timeout_at(deadline, &mut task).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::error!(group = %group.group.name, %error, "a rule group stopped unexpectedly");
                }
                Err(_) => {
                    tracing::info!(group = %group.group.name, "an evaluation was interrupted by the shutdown");
                    task.abort();
                }
            }
        }
    }
}

/// Tells the others which groups are here, and follows what they tell, until the rules are shut down.
async fn follow(shared: Arc<Shared>, mut has: watch::Receiver<Option<Vec<u8>>>) {
    let mut changes = shared.board.changes();
    let mut failed = false;
    loop {
        changes.borrow_and_update();
        let own = has.borrow_and_update().clone();
        match look(&shared, own).await {
            Ok(()) => failed = false,
            Err(error) if !failed => {
                failed = true;
                tracing::info!(%error, "rule group assignment pending");
            }
            Err(_) => {}
        }
        // Changes come in groups.
        tokio::time::sleep(Duration::from_millis(50)).await;
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = has.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(Duration::from_secs(1)), if failed => {}
            () = shared.shutdown.cancelled() => return,
        }
    }
}

async fn look(shared: &Shared, own: Option<Vec<u8>>) -> Result<(), Failure> {
    if let Some(own) = own {
        let key = told(shared.board.me().node, std::iter::empty()).0;
        let known = shared.board.get(&key)?;
        if known.as_ref() != Some(&own) {
            shared.board.change(key, known, Some(own)).await?;
        }
    }
    let roster = Roster::read(&*shared.board)?;
    shared.roster.send_if_modified(|now| {
        let is_new = *now != roster;
        *now = roster;
        is_new
    });
    Ok(())
}

fn load_file(
    path: &Path,
    text: Result<String, String>,
    defaults: Defaults,
    options: &ParseOptions,
) -> Result<Vec<Group>, Vec<String>> {
    let file = path.to_string_lossy();
    let text = text.map_err(|error| vec![format!("{file}: {error}")])?;
    if let Some(warning) = crate::file::ignored_content(&text) {
        tracing::warn!(%file, %warning, "part of a rule file is ignored");
    }
    load_text(&file, &text, defaults, options)
}

/// Reads the text of a rule file called `file`. Fails with all findings.
pub fn load_text(
    file: &str,
    text: &str,
    defaults: Defaults,
    options: &ParseOptions,
) -> Result<Vec<Group>, Vec<String>> {
    let found = crate::parse(text, false, options)
        .map_err(|errors| errors.into_iter().map(|error| format!("{file}: {error}")).collect::<Vec<_>>())?;
    Group::all_of(file, &found, defaults, options).map_err(|error| vec![error])
}
