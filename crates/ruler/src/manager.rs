//! Manages the running groups: applies a configuration atomically and keeps the state of unchanged
//! groups.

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

use crate::assignment::{
    NODE_GROUPS_PREFIX, Progress, RulerMembership, encode_loaded_rule_groups_of_node,
    rule_group_progress_key,
};
use crate::catch_up::{RecordingRules, RecoveryPhase, wait_end_key};
use crate::global::key_of_all_regions_evaluated_marker;
use crate::group::{RunningGroup, Settings, Shared};
use crate::metrics::Metrics;
use crate::restore::GroupState;
use crate::rule::{Defaults, Group};
use crate::seam::{AlertSink, CoordinationStore, Queries};
use crate::templates::TemplateEnvironment;
use crate::view::GroupView;
use crate::wire;

/// How long to wait for another node to return its group views.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long running evaluations may continue after shutdown begins.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);

/// How long a reload waits for the running evaluations of the groups that it changes. Slower groups
/// are replaced when their evaluation ends, so that they do not delay the changes of other tenants.
const REPLACE_GRACE: Duration = Duration::from_secs(1);

/// The error returned when rule files cannot be loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct LoadError(
    /// All error messages, each prefixed with its file.
    pub Vec<String>,
);

type GroupTask = (Arc<RunningGroup>, JoinHandle<()>);

/// A signal that completes when the new version of a rule group that a reload changed has started
/// running.
type StartSignal = tokio::sync::oneshot::Receiver<()>;

/// The running rule groups with their evaluation tasks, by [`Group::id`].
type Groups = BTreeMap<(String, String, String), GroupTask>;

/// Runs the rule groups of a node. Must be used inside a tokio runtime.
pub struct Manager {
    shared: Arc<Shared>,
    groups: Mutex<Groups>,
    /// Serializes reloads. The value is whether a configuration has been applied before.
    apply_lock: tokio::sync::Mutex<bool>,
    /// The encoded list of loaded rule groups that this node publishes to its peers, or `None`
    /// until a configuration has been applied.
    published_groups: watch::Sender<Option<Vec<u8>>>,
}

fn recorded_metric_names_by_tenant(groups: &[Group]) -> BTreeMap<TenantId, Arc<BTreeSet<String>>> {
    let mut by_tenant: BTreeMap<TenantId, Arc<BTreeSet<String>>> = BTreeMap::new();
    for group in groups.iter().filter(|group| group.aggregation.is_none()) {
        let names = group
            .rules
            .iter()
            .filter(|rule| !rule.is_alerting())
            .map(|rule| rule.name.clone());
        Arc::make_mut(by_tenant.entry(group.tenant.clone()).or_default()).extend(names);
    }
    by_tenant
}

impl Manager {
    /// Creates a manager without rule groups.
    pub fn new(
        settings: Settings,
        queries: Arc<dyn Queries>,
        sink: Arc<dyn SampleSink>,
        alerts: Arc<dyn AlertSink>,
        coordination: Arc<dyn CoordinationStore>,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let shared = Shared {
            eval_permits: FairSemaphore::new(settings.concurrency),
            has_selective_retention: false.into(),
            settings,
            queries,
            sink,
            alerts,
            clock,
            coordination,
            roster: watch::channel(RulerMembership::default()).0,
            metrics: Metrics::new(registry),
            template_env: RwLock::default(),
            recorded_names: RwLock::default(),
            recording_rules: RwLock::default(),
            fill_permits: FairSemaphore::new(1),
            backfill_lock: tokio::sync::Mutex::default(),
            shutdown: CancellationToken::new(),
        };
        let shared = Arc::new(shared);

        let published_groups = watch::channel(None).0;
        tokio::spawn(run_group_assignment_sync(
            Arc::clone(&shared),
            published_groups.subscribe(),
        ));
        Self {
            shared,
            groups: Mutex::default(),
            apply_lock: tokio::sync::Mutex::new(false),
            published_groups,
        }
    }

    /// Reads and validates rule files. Fails with the errors of all files.
    pub fn load_rule_files(
        files: &[PathBuf],
        read: impl Fn(&Path) -> Result<String, String>,
        defaults: Defaults,
        options: &ParseOptions,
    ) -> Result<Vec<Group>, LoadError> {
        let mut groups = Vec::new();
        let mut errors = Vec::new();
        for path in files {
            match load_rule_file(path, read(path), defaults, options) {
                Ok(file_groups) => groups.extend(file_groups),
                Err(file_errors) => errors.extend(file_errors),
            }
        }
        if errors.is_empty() {
            Ok(groups)
        } else {
            Err(LoadError(errors))
        }
    }

    /// Replaces the running groups with `groups`. Unchanged groups keep running. In changed groups,
    /// rules with the same name and labels keep their state. The series of removed rules are marked
    /// stale.
    pub async fn replace_running_rule_groups(
        &self,
        groups: Vec<Group>,
        template_env: TemplateEnvironment,
    ) {
        let mut has_applied_before = self.apply_lock.lock().await;
        if self.shared.shutdown.is_cancelled() {
            return;
        }

        *self.shared.template_env.write() = Arc::new(template_env);
        *self.shared.recorded_names.write() = recorded_metric_names_by_tenant(&groups);
        *self.shared.recording_rules.write() = RecordingRules::new(&groups);
        for warning in crate::warnings_for_rules_reading_expired_inputs(&groups) {
            tracing::warn!("{warning}");
        }

        let (removed, replacements) = self.swap_running_rule_groups(groups, *has_applied_before);
        let _ = tokio::time::timeout(REPLACE_GRACE, join_all(replacements)).await;
        *has_applied_before = true;

        for (old, task) in removed.into_values() {
            old.stop.cancel();
            tokio::spawn(async move {
                // Waits for the removed group's task, which ends after its current evaluation.
                let _ = task.await;
                old.remove_metrics();
                old.clean_up_removed_group().await;
            });
        }
    }

    /// Makes `groups` the running rule groups in one step, so that readers never see a partial
    /// list. Returns the removed groups, and for each changed group a signal that its new version
    /// has started.
    fn swap_running_rule_groups(
        &self,
        groups: Vec<Group>,
        has_applied_before: bool,
    ) -> (Groups, Vec<StartSignal>) {
        let mut running = self.groups.lock();
        let mut previous = std::mem::take(&mut *running);
        let mut replacements = Vec::new();

        for group in groups {
            let (tenant, file, name) = group.id();
            let id = (tenant.to_owned(), file.to_owned(), name.to_owned());
            let task = match previous.remove(&id) {
                Some(old) if old.0.group == group => old,
                Some(old) => {
                    let (task, has_started) = self.restart_changed_rule_group(old, group);
                    replacements.push(has_started);
                    task
                }
                None => {
                    // Only the rule groups loaded at startup have alert state from before a restart
                    // to restore; groups that a later reload adds have none.
                    let state = GroupState::new(&group, has_applied_before);
                    self.start_group(group, state)
                }
            };
            running.insert(id, task);
        }

        let ids = running.values().map(|(group, _)| group.group.id_hash());
        let (_, encoded) =
            encode_loaded_rule_groups_of_node(self.shared.coordination.local_peer().node, ids);
        self.published_groups.send_replace(Some(encoded));
        (previous, replacements)
    }

    /// Returns the settings with which alerts are previewed.
    pub fn preview_environment(&self) -> crate::PreviewEnvironment {
        crate::PreviewEnvironment {
            templates: Arc::clone(&self.shared.template_env.read()),
            has_tenancy: self.shared.settings.tenancy,
        }
    }

    /// Sets whether retention rules select series by their labels, in which case an SLO's error
    /// series may expire before its series of total events.
    pub fn set_has_per_series_retention(&self, is_selective: bool) {
        self.shared
            .has_selective_retention
            .store(is_selective, Ordering::Relaxed);
    }

    fn start_group(&self, group: Group, state: GroupState) -> GroupTask {
        let running = Arc::new(RunningGroup::new(group, state, &self.shared));
        let task = tokio::spawn(Arc::clone(&running).evaluate_rule_group_while_owner());
        (running, task)
    }

    /// Replaces a running group. The current evaluation of the old group finishes first, so that
    /// nothing is evaluated twice.
    fn restart_changed_rule_group(
        &self,
        (old, task): GroupTask,
        group: Group,
    ) -> (GroupTask, StartSignal) {
        old.stop.cancel();
        let state = old
            .snapshot_state()
            .carry_rule_state_over_reload(&old.group, &group);
        let running = Arc::new(RunningGroup::new(group, state, &self.shared));

        let new = Arc::clone(&running);
        let (started, has_started) = tokio::sync::oneshot::channel::<()>();
        let task = tokio::spawn(async move {
            if let Err(error) = task.await {
                tracing::error!(group = %old.group.name, %error, "a rule group stopped unexpectedly");
            }
            if old.group.file != new.group.file {
                old.remove_metrics();
            }
            new.set_state(
                old.snapshot_state()
                    .carry_rule_state_over_reload(&old.group, &new.group),
            );
            new.evaluated_at
                .store(new.last_eval_time().unwrap_or(0), Ordering::Relaxed);
            drop((old, started));
            new.evaluate_rule_group_while_owner().await;
        });

        ((running, task), has_started)
    }

    /// Returns whether some node has completed an evaluation of `group` for a time at or after
    /// `since` (ms).
    pub fn was_rule_group_evaluated_since(
        &self,
        group: &Group,
        since: i64,
    ) -> Result<bool, Failure> {
        let progress = self
            .shared
            .coordination
            .records()
            .get(&rule_group_progress_key(group.id_hash()))?;
        let progress = progress.as_deref().and_then(Progress::decode);
        Ok(progress.is_some_and(|progress| {
            progress.eval_time - if progress.is_done { 0 } else { group.interval } >= since
        }))
    }

    /// Returns whether a global (multi-region) rule group was evaluated recently, and its alerting
    /// rules could read the data of all their regions.
    pub fn has_global_rule_group_read_all_regions(&self, group: &Group) -> Result<bool, Failure> {
        let is_recent = self.was_rule_group_evaluated_since(
            group,
            self.shared.clock.now_ms() - 3 * group.interval,
        )?;
        Ok(is_recent
            && self
                .shared
                .coordination
                .records()
                .get(&key_of_all_regions_evaluated_marker(group))?
                .is_some())
    }

    /// Returns how far `tenant` has recovered from the outages of this cluster.
    pub async fn recovery_phase(&self, tenant: &TenantId) -> RecoveryPhase {
        let outages = self
            .shared
            .recent_outages(tenant, self.shared.clock.now_ms())
            .await;
        let now = self.shared.clock.now_ms();
        let phases = outages.iter().map(|outage| outage.phase(now));
        phases.max().unwrap_or(RecoveryPhase::Complete)
    }

    /// Ends what the rules on the samples of `tenant` wait for or hold because of past outages, on
    /// all nodes.
    pub async fn end_wait(&self, tenant: &TenantId) -> Result<(), Failure> {
        let records = self.shared.coordination.records();
        for member in tenant.members() {
            let (key, now) = (
                wait_end_key(&member),
                self.shared.clock.now_ms().to_string(),
            );
            if !(records.compare_and_set(key.clone(), records.get(&key)?, Some(now.into()))).await?
            {
                let message = "the wait is being ended concurrently; try again";
                return Err(Failure::unavailable(message, Duration::from_secs(1)));
            }
            tracing::warn!(tenant = %member, "an operator has ended the wait of rules after an outage");
        }
        Ok(())
    }

    /// Returns `Ok` if this node has recently evaluated a rule or waited for a backlog, a reason if
    /// all its attempts have failed for minutes, and otherwise `None`.
    pub fn evaluation_progress(&self) -> Option<Result<(), String>> {
        crate::progress::judge(&self.running_groups(), self.shared.clock.monotonic_time())
    }

    fn running_groups(&self) -> Vec<Arc<RunningGroup>> {
        self.groups
            .lock()
            .values()
            .map(|(group, _)| Arc::clone(group))
            .collect()
    }

    /// Returns the groups that this node has loaded, sorted by tenant, file and name. Groups that
    /// another node evaluates appear as not evaluated.
    pub fn local_group_views(&self) -> Vec<GroupView> {
        self.running_groups()
            .iter()
            .map(|group| group.to_rules_api_view())
            .collect()
    }

    /// Encodes the views of the groups that this node evaluates, for
    /// [`Manager::cluster_group_views`] on other nodes.
    pub fn encode_owned_group_views(&self) -> Vec<u8> {
        let running = self.running_groups();
        let owned = running
            .iter()
            .filter(|group| group.is_evaluated_locally.load(Ordering::Relaxed));
        let views = owned.map(|group| group.to_rules_api_view());
        wire::encode_group_views(views.collect())
    }

    /// Returns the groups of all nodes, sorted by tenant, file and name, each as reported by its
    /// owner. Also returns a warning for each node that did not respond.
    pub async fn cluster_group_views(&self) -> (Vec<GroupView>, Vec<String>) {
        let coordination = &self.shared.coordination;
        let local_peer = coordination.local_peer();
        let others = coordination
            .live_peers()
            .into_iter()
            .filter(|peer| peer.node != local_peer.node);
        let responses = others.map(|peer| async move {
            let response =
                tokio::time::timeout(PEER_TIMEOUT, coordination.fetch_rule_group_statuses(peer))
                    .await;
            let timeout_error = |_| {
                Err(Failure::unavailable(
                    format!("no response within {PEER_TIMEOUT:?}"),
                    PEER_TIMEOUT,
                ))
            };
            let groups = response
                .unwrap_or_else(timeout_error)
                .map(|bytes| wire::decode_group_views(&bytes));
            match groups {
                Ok(Some(groups)) => Ok(groups),
                Ok(None) => Err("the response has an unsupported version".to_owned()),
                Err(failure) => Err(failure.message),
            }
        });

        let mut views = BTreeMap::new();
        let mut warnings = Vec::new();
        let responses = join_all(responses).await;
        // The nodes' lists of rule groups are deduplicated by the hash of the group ID (`token`)
        // rather than by file and name, because nodes may spell the same file path differently.
        let mut add = |group: GroupView| views.insert(group.token.clone(), group);
        self.local_group_views()
            .into_iter()
            .for_each(|group| drop(add(group)));
        for response in responses {
            match response {
                Ok(groups) => groups.into_iter().for_each(|group| drop(add(group))),
                Err(error) => warnings.push(format!(
                    "the rule state of another node is missing: {error}"
                )),
            }
        }

        let mut views: Vec<GroupView> = views.into_values().collect();
        views.sort_by(|a, b| (&a.tenant, &a.file, &a.name).cmp(&(&b.tenant, &b.file, &b.name)));
        (views, warnings)
    }

    #[cfg(test)]
    pub(crate) fn shared_state_for_tests(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    #[cfg(test)]
    pub(crate) fn running_groups_for_tests(&self) -> Vec<Arc<RunningGroup>> {
        self.running_groups()
    }

    /// Aborts all group tasks at once, to simulate a crash.
    #[cfg(test)]
    pub(crate) fn kill_for_tests(&self) {
        for (_, task) in self.groups.lock().values() {
            task.abort();
        }
    }

    /// Stops all groups after their current evaluations, and aborts evaluations that hang. No
    /// series or alert is ended, because another node or a restart continues them.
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

/// Publishes the rule groups that this node has loaded and keeps the assignment of groups to nodes
/// up to date, until shutdown.
async fn run_group_assignment_sync(
    shared: Arc<Shared>,
    mut published_groups: watch::Receiver<Option<Vec<u8>>>,
) {
    let mut changes = shared.coordination.watch_changes_under(NODE_GROUPS_PREFIX);
    let mut is_failing = false;
    loop {
        changes.borrow_and_update();
        let own_groups = published_groups.borrow_and_update().clone();
        match sync_group_assignment(&shared, own_groups).await {
            Ok(()) => is_failing = false,
            Err(error) if !is_failing => {
                is_failing = true;
                tracing::info!(%error, "rule group assignment pending");
            }
            Err(_) => {}
        }

        // Wait briefly before reassigning rule groups to nodes, because changes in the coordination
        // store come in bursts.
        tokio::time::sleep(Duration::from_millis(50)).await;
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = published_groups.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(Duration::from_secs(1)), if is_failing => {}
            () = shared.shutdown.cancelled() => return,
        }
    }
}

async fn sync_group_assignment(
    shared: &Shared,
    own_groups: Option<Vec<u8>>,
) -> Result<(), Failure> {
    if let Some(own_groups) = own_groups {
        let key = encode_loaded_rule_groups_of_node(
            shared.coordination.local_peer().node,
            std::iter::empty(),
        )
        .0;
        let stored = shared.coordination.records().get(&key)?;
        if stored.as_ref() != Some(&own_groups) {
            shared
                .coordination
                .records()
                .compare_and_set(key, stored, Some(own_groups))
                .await?;
        }
    }

    let roster = RulerMembership::read_from_coordination_store(&*shared.coordination)?;
    shared.roster.send_if_modified(|current| {
        let is_changed = *current != roster;
        *current = roster;
        is_changed
    });
    Ok(())
}

fn load_rule_file(
    path: &Path,
    text: Result<String, String>,
    defaults: Defaults,
    options: &ParseOptions,
) -> Result<Vec<Group>, Vec<String>> {
    let file = path.to_string_lossy();
    let text = text.map_err(|error| vec![format!("{file}: {error}")])?;
    if let Some(warning) = crate::file::ignored_content_warning(&text) {
        tracing::warn!(%file, %warning, "part of a rule file is ignored");
    }
    load_rule_groups_from_text(&file, &text, defaults, options)
}

/// Parses the text of the rule file named `file` into groups. Fails with all errors.
pub fn load_rule_groups_from_text(
    file: &str,
    text: &str,
    defaults: Defaults,
    options: &ParseOptions,
) -> Result<Vec<Group>, Vec<String>> {
    let rule_file = crate::parse_rule_file(text, false, options).map_err(|errors| {
        errors
            .into_iter()
            .map(|error| format!("{file}: {error}"))
            .collect::<Vec<_>>()
    })?;
    Group::from_rule_file(file, &rule_file, defaults, options).map_err(|error| vec![error])
}
