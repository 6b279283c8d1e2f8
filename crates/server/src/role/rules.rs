//! Rules on a node: reads their files, runs their queries, writes their samples, and passes their
//! alerts to `alerting` and to external Alertmanagers.
//!
//! `crates/ruler` evaluates rules; this module connects it to queries, storage and peers
//! (`coordination`).

mod built_in_alerts;
pub(super) mod coordination;
mod file_aliases;
pub(super) mod queries;
#[cfg(test)]
mod scale_test;
pub(super) mod stored;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use config::LoadedConfig;
use config::flags::ServeFlags;
use drift::ConfigSummary;
use model::seam::{BoxFuture, Clock, SampleSink};
use model::{Failure, Labels, TenantId};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use promql::ParseOptions;
use query::Frontend;
use replication::coordination::{Coordinator, Responder};
use ruler::identity::{RuleFile, RuleFileAliases};
use ruler::notifier::Alertmanagers;
use ruler::{Defaults, Group, OutgoingAlert, RuleScope, Settings, TemplateEnvironment};
use tokio::sync::watch;

use self::coordination::RuleCoordination;
use self::stored::StoredRuleGroups;
use super::alerting::{self, Alerting, GlobalGroups, external_url};
use super::restore_guard::RestoreGuard;
use super::roles::Roles;

/// How long applying a configuration waits for the cluster to record the cluster-wide names of new
/// rule files.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of attempts to register rule files in the coordination store while other nodes do so
/// concurrently, and the delay before a retry.
const RECORD_TRIES: (usize, Duration) = (10, Duration::from_millis(100));
/// How long a request of another node waits for the stored groups to be loaded.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The cluster services that rules and alerting depend on.
pub(super) struct ClusterServices {
    pub(super) coordinator: Coordinator,
    /// The cluster's clock: the time on which most nodes agree.
    pub(super) clock: Arc<dyn Clock>,
    pub(super) outages: Arc<outages::Tracker>,
    pub(super) federation: Arc<query::Federation>,
    pub(super) region: Arc<dyn alert::RegionName>,
    pub(super) restore_guard: Arc<RestoreGuard>,
    /// Replaces the HTTP clients that send notifications.
    pub(super) notification_transport: Option<Arc<dyn alert::Transport>>,
    /// Whether this node may hold the alerting lease.
    pub(super) may_alert: watch::Receiver<bool>,
    /// Whether this node must not evaluate rule files, because its default tenant differs from the
    /// cluster's.
    pub(super) suspended: watch::Receiver<bool>,
}

/// The rules of this node, and the destinations of their alerts.
pub(super) struct Rules {
    running: Arc<RunningGroups>,
    coordination: Arc<RuleCoordination>,
    /// Whether this node evaluates rules. Either way, its API also lists the rules that other nodes
    /// evaluate.
    evaluates_rules: bool,
    has_tenancy: bool,
    external_alertmanagers: Arc<Alertmanagers>,
    alerting: Alerting,
    global_groups: Arc<GlobalGroups>,
    /// The default tenant, which owns the rule groups from rule files.
    pub(super) tenant: TenantId,
    options: ParseOptions,
    external_url: String,
    /// The directory of the configuration file.
    config_dir: PathBuf,
}

/// The running rule groups: those from files and those stored through the HTTP API.
struct RunningGroups {
    manager: Arc<ruler::Manager>,
    stored: StoredRuleGroups,
    coordinator: Coordinator,
    /// The tenant that owns the rule groups from rule files.
    tenant: TenantId,
    suspended: watch::Receiver<bool>,
    restore_guard: Arc<RestoreGuard>,
    summary: Mutex<ConfigSummary>,
    /// The active configuration; `None` until the first one is applied.
    config: tokio::sync::Mutex<Option<RuleConfig>>,
    /// The version of the stored groups that the rule manager has.
    loaded_version: watch::Sender<Option<u64>>,
}

/// The rule files and rule settings of a configuration.
struct RuleConfig {
    files: Vec<RuleFile>,
    groups: Vec<Group>,
    /// Whether the coordination store has a cluster-wide name for each of the rule files.
    is_recorded: bool,
    lacks_operator_objects: bool,
    defaults: Defaults,
    scrape_interval: i64,
    has_selective_retention: bool,
    template_env: TemplateEnvironment,
}

impl RunningGroups {
    /// Passes the current groups, from files and stored, to the rule manager.
    async fn load_groups_into_rule_manager(&self, config: &mut RuleConfig) {
        let aliases = self.register_rule_file_aliases(config).await;
        let sources = aliases.cluster_wide_rule_file_names(&config.files);
        let with_identity = |group: &Group| {
            let source = sources
                .get(group.file.as_str())
                .unwrap_or(&group.file)
                .clone();
            group.clone().with_rule_file_id(source)
        };
        let mut groups: Vec<Group> = config.groups.iter().map(with_identity).collect();

        self.stored.set_groups_of_files(&groups);
        let version = self.stored.groups_version();
        let stored = self.stored.load_all_groups(config.defaults, &self.tenant);
        let version = version.filter(|_| stored.is_ok());
        let is_complete =
            stored.is_ok() && !*self.suspended.borrow() && !config.lacks_operator_objects;
        let mut stored = stored.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read the rule groups stored through the API");
            Vec::new()
        });
        stored.retain(|slo| {
            let is_same = |it: &&Group| (&it.tenant, &it.name) == (&slo.tenant, &slo.name);
            let is_slo = slo.file == api::StoredRules::SLO_FILE;
            let other = is_slo.then(|| groups.iter().find(is_same)).flatten();
            if let Some(Group { name, file, .. }) = other {
                tracing::warn!(
                    group = name,
                    file,
                    "skipping a stored SLO that a file defines too"
                );
            }
            other.is_none()
        });

        {
            let rule_files = drift::rule_files_digest(&groups);
            let global_rules = drift::global_rules_digest(&groups);
            let mut summary = self.summary.lock();
            summary.global_rules = global_rules;
            summary.has_groups = !groups.is_empty() || !stored.is_empty();
            summary.rule_files = rule_files;
        }

        if *self.suspended.borrow() {
            groups.clear();
        }
        groups.extend(stored.into_iter().map(|mut group| {
            group.is_from_api = true;
            if group.tenant == self.tenant {
                group.source = aliases.cluster_wide_namespace_name(&group.file);
            }
            group
        }));

        self.restore_guard
            .set_rules(&groups, config.scrape_interval, is_complete);
        self.manager
            .set_has_per_series_retention(config.has_selective_retention);
        self.manager
            .replace_running_rule_groups(groups, config.template_env.clone())
            .await;
        self.loaded_version.send_replace(version);
    }

    /// Registers this node's rule files in the coordination store, and returns the cluster-wide
    /// names of all rule files. Without a quorum, a new file keeps the path as this node's
    /// configuration spells it.
    async fn register_rule_file_aliases(&self, config: &mut RuleConfig) -> RuleFileAliases {
        let (tries, retry_delay) = RECORD_TRIES;
        let deadline = tokio::time::Instant::now() + RECORD_TIMEOUT;
        let mut aliases = RuleFileAliases::default();

        for _ in 0..tries {
            match file_aliases::register_rule_file_aliases(&self.coordinator, &config.files).await {
                Ok(recorded) => (aliases, config.is_recorded) = recorded,
                Err(error) => {
                    tracing::error!(%error, "failed to read the identities of rule files")
                }
            }
            if config.is_recorded || tokio::time::Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(retry_delay).await;
        }
        aliases
    }

    /// Reapplies the rule groups whenever any node changes the stored groups or the cluster-wide
    /// names of rule files, until this node stops.
    async fn reload_rule_groups_on_change(
        running: std::sync::Weak<Self>,
        coordinator: Coordinator,
    ) {
        let mut changes = coordinator.watch_coordination_store_changes();
        let mut applied_version = None;
        while changes.changed().await.is_ok()
            && let Some(running) = running.upgrade()
        {
            let version = Some((
                running.stored.groups_version(),
                coordinator.get(file_aliases::VERSION_KEY).ok().flatten(),
            ));
            if let Some(config) = &mut *running.config.lock().await
                && (version != applied_version || !config.is_recorded)
            {
                running.load_groups_into_rule_manager(config).await;
                applied_version = version;
            }
        }
    }
}

/// Responds once [`RunningGroups::reload_rule_groups_on_change`] has loaded the stored groups that
/// are in this node's replica.
struct LoadResponder(std::sync::Weak<RunningGroups>);

impl Responder for LoadResponder {
    fn respond(&self, _request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let not_loaded =
                || Failure::unavailable("the rule groups are not loaded", Duration::from_secs(1));
            let running = self.0.upgrade().ok_or_else(not_loaded)?;
            let wanted = running.stored.groups_version().ok_or_else(not_loaded)?;
            let mut versions = running.loaded_version.subscribe();
            drop(running);

            let loaded = versions.wait_for(|version| *version >= Some(wanted));
            match tokio::time::timeout(LOAD_TIMEOUT, loaded).await {
                Ok(Ok(_)) => Ok(Vec::new()),
                _ => Err(not_loaded()),
            }
        })
    }
}

/// A rule and alerting configuration that has been read and validated, but not applied yet.
pub(super) struct PreparedRules {
    config: RuleConfig,
    notifier: ruler::notifier::PreparedNotifier,
    alerting: alerting::PreparedAlerting,
}

impl PreparedRules {
    /// Whether a receiver needs a template or a file that does not exist.
    pub(super) fn has_missing_references(&self) -> bool {
        self.alerting.has_missing_references
    }

    /// Returns the receivers of built-in and shipped pages, if they differ.
    pub(super) fn find_paging_mismatch(
        &self,
        loaded: &LoadedConfig,
    ) -> Option<config::PagingMismatch> {
        loaded.find_paging_mismatch(self.alerting.route(), &self.config.groups)
    }
}

impl Rules {
    /// Sets up rules and alerting with `tenant` as the default tenant, without a configuration yet.
    /// Must be called inside a runtime.
    pub(super) fn new(
        flags: &ServeFlags,
        roles: Roles,
        frontend: &Frontend,
        sink: Arc<dyn SampleSink>,
        cluster: ClusterServices,
        tenant: TenantId,
        registry: &mut Registry,
    ) -> Result<Self, String> {
        let ClusterServices {
            coordinator,
            clock,
            outages,
            federation,
            region,
            restore_guard,
            notification_transport,
            may_alert,
            suspended,
        } = cluster;
        let settings = Settings {
            resend_delay: flags.rules_resend_delay.0,
            outage_tolerance: flags.rules_outage_tolerance.0,
            grace_period: flags.rules_grace_period.0,
            concurrency: flags.rules_concurrency,
            catch_up_timeout: flags.rules_catch_up_timeout.0,
            lookback: flags.lookback.0,
            watchdog_names: alert::WATCHDOG_NAMES,
            tenancy: flags.tenancy,
            #[cfg(feature = "seeded_bugs")]
            loses_alert_start_times: super::has_seeded_bug("forgotten-for"),
            #[cfg(feature = "seeded_bugs")]
            skips_postponed_evaluations: super::has_seeded_bug("skipped-postponed"),
        };
        #[cfg(feature = "seeded_bugs")]
        let settings = match super::seeded_bug_name().as_deref() {
            Some("held-watchdog") => Settings {
                watchdog_names: &[],
                ..settings
            },
            _ => settings,
        };

        let external_url = external_url(flags);
        let alerting = Alerting::new(
            flags,
            (roles.alert, Arc::clone(&region)),
            may_alert,
            coordinator.clone(),
            notification_transport,
            &clock,
            registry,
        );
        let options = frontend.config().parser;
        let queries = Arc::new(queries::RuleQueries::new(
            frontend,
            Arc::clone(&federation),
            Arc::clone(&clock),
            registry,
        ));

        let limits = ruler::notifier::Limits {
            queue_capacity: flags.alert_queue,
            max_batch_size: flags.alert_batch,
        };
        let external_alertmanagers =
            Arc::new(Alertmanagers::new(limits, Arc::clone(&clock), registry));
        restore_guard
            .install_notification_hold(&alerting.alerting_api_handle(), &external_alertmanagers);

        let forwarder = AlertForwarder {
            external_alertmanagers: Arc::clone(&external_alertmanagers),
            alerting: alerting.clone(),
            external_url: external_url.clone(),
            region,
        };
        let coordination = Arc::new(
            RuleCoordination::new(coordinator.clone(), Arc::clone(&outages))
                .map_err(|error| error.message)?,
        );
        let coordination_store = Arc::clone(&coordination) as _;
        let manager = ruler::Manager::new(
            settings,
            queries,
            sink,
            Arc::new(forwarder),
            coordination_store,
            clock,
            registry,
        );
        let manager = Arc::new(manager);
        let destinations = outages::AlertDestinations {
            alerting: alerting.alerting_api_handle(),
            external_alertmanagers: Arc::clone(&external_alertmanagers),
            external_url: external_url.clone(),
            firing_alerts_file: flags.data_dir.join("firing-alerts.json"),
        };
        let watch = outages::start_built_in_alerts(
            outages,
            Box::new(alerting.clone()),
            Arc::downgrade(&manager),
            destinations,
            registry,
        );
        tokio::spawn(alerting.stopping.clone().run_until_cancelled_owned(watch));

        let running = Arc::new(RunningGroups {
            manager,
            stored: StoredRuleGroups::new(coordinator.clone(), options),
            coordinator: coordinator.clone(),
            tenant: tenant.clone(),
            suspended,
            restore_guard,
            summary: Mutex::default(),
            config: tokio::sync::Mutex::default(),
            loaded_version: watch::Sender::default(),
        });
        let responder = Arc::new(LoadResponder(Arc::downgrade(&running)));
        coordinator.register_peer_request_handler(stored::LOAD_REQUEST, responder);

        let global_groups = Arc::new(GlobalGroups::new(&running.manager));
        alerting.start_region_sync(federation, Arc::clone(&global_groups), registry);
        tokio::spawn(RunningGroups::reload_rule_groups_on_change(
            Arc::downgrade(&running),
            coordinator,
        ));

        let config_dir = flags
            .config_path()
            .as_deref()
            .and_then(Path::parent)
            .map(Path::to_owned)
            .unwrap_or_default();
        let evaluates_rules = roles.rule;
        Ok(Self {
            running,
            coordination,
            evaluates_rules,
            has_tenancy: flags.tenancy,
            external_alertmanagers,
            alerting,
            global_groups,
            tenant,
            options,
            external_url,
            config_dir,
        })
    }

    /// Returns the summary of the active configuration, which nodes compare.
    pub(super) fn config_summary(&self) -> ConfigSummary {
        self.running.summary.lock().clone()
    }

    /// Returns the handles through which the API reads and changes rules and alerting state.
    pub(super) fn rule_and_alerting_api_handles(&self) -> api::Rules {
        let external_alertmanagers = Arc::clone(&self.external_alertmanagers);
        api::Rules {
            rules: Arc::clone(&self.running.manager),
            store: Arc::new(self.running.stored.clone()),
            alerting: self.alerting.alerting_api_handle(),
            configs: self.alerting.tenant_config_store(),
            alertmanagers: Arc::new(move || external_alertmanagers.active_and_dropped_urls()),
            lease_holder: self.alerting.lease_holder_client(),
        }
    }

    /// Returns the stores of rule groups and of Alertmanager configurations.
    pub(super) fn stores(&self) -> (StoredRuleGroups, Arc<alerting::tenants::TenantConfigs>) {
        let configs = self.alerting.tenant_config_store();
        (self.running.stored.clone(), configs)
    }

    /// Returns the notifier for external Alertmanagers.
    #[cfg(test)]
    pub(super) fn external_alertmanagers(&self) -> &Alertmanagers {
        &self.external_alertmanagers
    }

    /// Watches whether any tenant has stored an SLO.
    pub(super) fn watch_stored_slos(&self) -> watch::Receiver<bool> {
        self.running.stored.has_slos.subscribe()
    }

    /// Returns the settings in the active Alertmanager configurations that have no effect.
    pub(super) fn settings_without_effect(&self) -> Vec<String> {
        self.alerting.alerting_api_handle().inactive_settings()
    }

    /// Registers `handler` for the alerting requests that other nodes forward to this one.
    pub(super) fn register_forward_handler(&self, handler: api::ForwardedRequestHandler) {
        self.alerting.register_forward_handler(handler);
    }

    /// Reads and validates the rule and alerting files that a configuration refers to. The error
    /// lists all problems found. Performs blocking I/O.
    pub(super) fn load_rule_and_alerting_config(
        &self,
        loaded: &LoadedConfig,
    ) -> Result<PreparedRules, String> {
        let (mut files, mut groups) = loaded.load_rules(&self.options)?;
        let global = &loaded.global;
        let defaults = loaded.rule_group_defaults();
        for (title, text) in &loaded.rule_texts {
            let parsed = ruler::load_rule_groups_from_text(title, text, defaults, &self.options);
            groups.extend(parsed.map_err(|errors| errors.join("; "))?);
        }
        files.extend(loaded.load_slos(&mut groups, &self.options)?);

        let reads_tenants = |group: &&Group| group.source_tenants.is_some() && !self.has_tenancy;
        if let Some(Group { file, name, .. }) = groups.iter().find(reads_tenants) {
            return Err(format!(
                "{file}: group {name:?}: source_tenants requires multi-tenancy"
            ));
        }
        for warning in groups.iter().flat_map(Group::region_label_warnings) {
            tracing::warn!("{warning}");
        }
        let aggregations = loaded
            .isobar
            .aggregations
            .iter()
            .map(|entry| entry.to_rule_group(&self.tenant));
        let groups = groups
            .into_iter()
            .map(|group| Ok(group.with_tenant(self.tenant.clone())));
        let groups = groups.chain(aggregations).collect::<Result<_, _>>()?;

        let notifier = self
            .external_alertmanagers
            .validate_config_and_build_clients(&loaded.alerting)?;
        let alerting = self
            .alerting
            .load_and_validate_alertmanager_config(loaded)?;
        let external_labels = Labels::from_pairs(global.external_labels.iter()).unwrap_or_default();
        let template_env = TemplateEnvironment {
            external_url: self.external_url.clone(),
            external_labels,
        };

        let generated = loaded
            .rule_texts
            .iter()
            .map(|(title, _)| RuleFile::without_file_on_disk(title));
        let files = files
            .iter()
            .map(|file| RuleFile::from_path(file, &self.config_dir))
            .chain(generated)
            .collect();
        let retention_rules = loaded.isobar.retention_rules(&self.tenant);
        Ok(PreparedRules {
            config: RuleConfig {
                files,
                groups,
                is_recorded: false,
                lacks_operator_objects: loaded.lacks_operator_objects,
                defaults,
                scrape_interval: global.scrape_interval,
                has_selective_retention: retention_rules
                    .iter()
                    .any(|rule| !rule.matchers.is_empty()),
                template_env,
            },
            notifier,
            alerting,
        })
    }

    /// Activates a rule and alerting configuration that `load_rule_and_alerting_config` has
    /// validated.
    pub(super) async fn apply_config(&self, prepared: PreparedRules, scraper: &scrape::Manager) {
        (self.coordination.outages).set_scrape_interval(prepared.config.scrape_interval);
        // Configure the destinations of alerts before the rules that produce them.
        self.external_alertmanagers
            .apply_config(prepared.notifier, scraper.discovery_context());
        self.running.summary.lock().alertmanager = prepared.alerting.digest.clone();
        self.running
            .stored
            .limits
            .store(Arc::clone(&prepared.alerting.limits));

        let global = prepared
            .config
            .groups
            .iter()
            .filter(|group| group.scope != RuleScope::Local);
        self.global_groups
            .set_global_alerting_rule_groups(global.clone().cloned().collect());
        let alerts = global
            .flat_map(|group| group.rules.iter())
            .filter(|rule| rule.is_alerting());
        self.alerting
            .set_global_alert_names(alerts.map(|rule| rule.name.clone()).collect());
        self.alerting.apply_config(prepared.alerting);

        let mut config = self.running.config.lock().await;
        self.running
            .load_groups_into_rule_manager(config.insert(prepared.config))
            .await;
        drop(config);
        if self.evaluates_rules {
            self.coordination
                .register_as_rule_evaluator(&self.running.manager);
        }
    }

    /// Applies the active configuration again, after rule files were suspended or resumed.
    pub(super) async fn reapply_config(&self) {
        if let Some(config) = &mut *self.running.config.lock().await {
            self.running.load_groups_into_rule_manager(config).await;
        }
    }

    /// Stops the rules, and then the notifications.
    pub(super) async fn shutdown(&self) {
        tokio::join!(
            self.running.manager.shutdown(),
            self.coordination.outages.record_periods()
        );
        // Deregister as a rule evaluator only after the rules have stopped, so that other nodes
        // continue from the completed evaluations.
        tokio::join!(
            self.coordination.deregister_as_rule_evaluator(),
            self.external_alertmanagers.shutdown(),
            self.alerting.shutdown()
        );
    }
}

/// Forwards the alerts of rules to this cluster's alerting and to external Alertmanagers.
struct AlertForwarder {
    external_alertmanagers: Arc<Alertmanagers>,
    alerting: Alerting,
    external_url: String,
    region: Arc<dyn alert::RegionName>,
}

impl ruler::AlertSink for AlertForwarder {
    fn send_alerts(&self, outgoing: Vec<OutgoingAlert>) -> BoxFuture<'_, ()> {
        let outgoing = self.external_alertmanagers.relabel_alerts(outgoing);
        let region = self.region.for_links();
        let region = region.map(|name| format!("&region={}", golang::query_escape(&name)));
        let link = |rule_alert: &OutgoingAlert| {
            let is_local = !model::scope::has_global_rule_scope_label(&rule_alert.labels);
            let tenant = rule_alert.owner.as_ref().map(TenantId::to_link_parameter);
            format!(
                "{}/graph?g0.expr={}&g0.tab=1{}{}",
                self.external_url,
                golang::query_escape(&rule_alert.expr),
                tenant.unwrap_or_default(),
                region.as_deref().filter(|_| is_local).unwrap_or_default()
            )
        };
        self.external_alertmanagers.enqueue_alerts(&outgoing, link);

        let alerts = outgoing.into_iter().map(|rule_alert| alert::Alert {
            generator_url: link(&rule_alert),
            labels: rule_alert.labels,
            annotations: rule_alert.annotations,
            starts_at: rule_alert.starts_at,
            ends_at: rule_alert.ends_at,
            updated_at: rule_alert.evaluated_at,
            timeout: false,
            is_from_rule: true,
            owner: rule_alert.owner.map(|tenant| tenant.to_string()),
            evidence: rule_alert.evidence.map(
                |ruler::Evidence {
                     at,
                     regions,
                     missing,
                     is_current,
                     ..
                 }| {
                    Box::new(alert::Evidence {
                        at,
                        regions,
                        missing,
                        is_current,
                    })
                },
            ),
            expiry: if rule_alert.ends_at > rule_alert.evaluated_at {
                alert::Expiry::Held
            } else {
                alert::Expiry::Unknown
            },
        });
        let alerts = alerts.collect();
        Box::pin(async move { self.alerting.submit_alerts(alerts).await })
    }
}
