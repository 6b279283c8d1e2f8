//! Rules on a node: reads their files, runs their queries, writes their samples, and passes their alerts to `alerting` and
//! to external Alertmanagers.
//!
//! `crates/ruler` evaluates rules; this module connects it to queries, storage and peers (`coordination`).

pub(super) mod coordination;
mod identity;
mod queries;
mod quorum_alert;
mod region_outages;
mod stored;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use config::LoadedConfig;
use config::flags::ServeFlags;
use model::seam::{BoxFuture, Clock, SampleSink};
use model::{Labels, TenantId};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use promql::ParseOptions;
use query::Frontend;
use replication::coordination::Coordinator;
use ruler::notifier::Alertmanagers;
use ruler::{Defaults, Group, OutgoingAlert, RuleScope, Settings, TemplateEnvironment};
use tokio::sync::watch;

use self::coordination::RuleCoordination;
use self::identity::{RuleFile, RuleFileAliases};
pub(super) use self::quorum_alert::NAME as QUORUM_ALERT;
use self::stored::StoredRuleGroups;
use super::agreement::digest;
use super::alerting::{self, Alerting, GlobalGroups, external_url};
use super::availability::Availability;
use super::restored::RestoreGuard;
use super::roles::Roles;

/// How long a configuration waits for the cluster to record the identities of new rule files.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// How often that is tried where other nodes record files at the same moment, and the pause before a retry.
const RECORD_TRIES: (usize, Duration) = (10, Duration::from_millis(100));

/// What rules and alerting need of their cluster.
pub(super) struct Cluster {
    pub(super) duties: Coordinator,
    /// The time on which most nodes agree.
    pub(super) clock: Arc<dyn Clock>,
    pub(super) availability: Arc<Availability>,
    pub(super) federation: Arc<query::Federation>,
    pub(super) restored: Arc<RestoreGuard>,
    /// Whether this node may hold the alerting lease.
    pub(super) may_alert: watch::Receiver<bool>,
    /// Whether this node must not evaluate rule files.
    pub(super) suspended: watch::Receiver<bool>,
    /// Whether no running node evaluates the cluster's rules.
    pub(super) rules_unassigned: watch::Receiver<bool>,
}

/// The configuration in force, as nodes compare it.
#[derive(Clone, Debug, Default)]
pub(super) struct Summary {
    /// Whether there are rule groups, in files or stored.
    pub(super) has_groups: bool,
    /// A digest of the groups in files, if there are any.
    pub(super) rule_files: Option<String>,
    /// A digest of the Alertmanager configuration, if there is one.
    pub(super) alertmanager: Option<String>,
}

/// The rules of this node, and who is told of their alerts.
pub(super) struct Rules {
    running: Arc<Running>,
    board: Arc<RuleCoordination>,
    /// Whether this node takes part; the others' rules are shown here all the same.
    evaluates: bool,
    outside: Arc<Alertmanagers>,
    alerting: Alerting,
    global_groups: Arc<GlobalGroups>,
    /// The default tenant.
    pub(super) tenant: TenantId,
    options: ParseOptions,
    external_url: String,
    /// The directory of the configuration file.
    config_dir: PathBuf,
}

/// What runs: the groups of files and those that were stored over HTTP.
struct Running {
    rules: Arc<ruler::Manager>,
    stored: StoredRuleGroups,
    duties: Coordinator,
    /// That of the groups in files.
    tenant: TenantId,
    suspended: watch::Receiver<bool>,
    restored: Arc<RestoreGuard>,
    summary: Mutex<Summary>,
    /// The configuration in force; none before the first.
    files: tokio::sync::Mutex<Option<Files>>,
}

/// What a configuration says of rules.
struct Files {
    files: Vec<RuleFile>,
    groups: Vec<Group>,
    /// Whether the cluster has recorded the identities of all files.
    is_recorded: bool,
    defaults: Defaults,
    scrape_interval: i64,
    has_selective_retention: bool,
    around: TemplateEnvironment,
}

impl Running {
    /// Has the manager run what there is now.
    async fn apply(&self, files: &mut Files) {
        let spellings = self.spellings(files).await;
        let sources = spellings.sources(&files.files);
        let of_file = |group: &Group| {
            let source = sources.get(group.file.as_str()).unwrap_or(&group.file).clone();
            group.clone().identified_by(source)
        };
        let mut groups: Vec<Group> = files.groups.iter().map(of_file).collect();
        let stored = self.stored.groups(files.defaults);
        let is_complete = stored.is_ok() && !*self.suspended.borrow();
        let stored = stored.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read the rule groups stored through the API");
            Vec::new()
        });
        {
            let digests: BTreeSet<u128> = groups.iter().map(Group::digest).collect();
            let mut summary = self.summary.lock();
            summary.has_groups = !groups.is_empty() || !stored.is_empty();
            summary.rule_files = (!groups.is_empty())
                .then(|| format!("{} groups, {}", groups.len(), digest(&format!("{digests:?}"))));
        }
        if *self.suspended.borrow() {
            groups.clear();
        }
        groups.extend(stored.into_iter().map(|mut group| {
            group.stored = true;
            if group.tenant == self.tenant {
                group.source = spellings.of_namespace(&group.file);
            }
            group
        }));
        self.restored.set_rules(&groups, files.scrape_interval, is_complete);
        self.rules.set_selective_retention(files.has_selective_retention);
        self.rules.apply(groups, files.around.clone()).await;
    }

    /// The identities of the cluster's rule files with this node's among them; without a quorum, as this node spells them.
    async fn spellings(&self, files: &mut Files) -> RuleFileAliases {
        let (tries, pause) = RECORD_TRIES;
        let deadline = tokio::time::Instant::now() + RECORD_TIMEOUT;
        let mut spellings = RuleFileAliases::default();
        for _ in 0..tries {
            match RuleFileAliases::record(&self.duties, &files.files).await {
                Ok(recorded) => (spellings, files.is_recorded) = recorded,
                Err(error) => tracing::error!(%error, "failed to read the identities of rule files"),
            }
            if files.is_recorded || tokio::time::Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(pause).await;
        }
        spellings
    }

    /// Follows changes over HTTP, here or on other nodes, until the node stops.
    async fn follow(running: std::sync::Weak<Self>, duties: Coordinator) {
        let mut changes = duties.changes();
        let mut known = None;
        while changes.changed().await.is_ok()
            && let Some(running) = running.upgrade()
        {
            let version = Some((running.stored.version(), duties.get(identity::VERSION).ok().flatten()));
            if let Some(files) = &mut *running.files.lock().await
                && (version != known || !files.is_recorded)
            {
                running.apply(files).await;
                known = version;
            }
        }
    }
}

/// Everything read and checked; nothing of it is in force yet.
pub(super) struct PreparedRules {
    files: Files,
    outside: ruler::notifier::PreparedNotifier,
    alerting: alerting::PreparedAlerting,
}

impl Rules {
    /// Rules and alerting of `tenant`, without a configuration yet. Must be called inside a runtime.
    pub(super) fn new(
        flags: &ServeFlags,
        roles: Roles,
        frontend: &Frontend,
        sink: Arc<dyn SampleSink>,
        cluster: Cluster,
        tenant: TenantId,
        registry: &mut Registry,
    ) -> Result<Self, String> {
        let Cluster {
            duties,
            clock,
            availability,
            federation,
            restored,
            may_alert,
            suspended,
            rules_unassigned,
        } = cluster;
        let settings = Settings {
            resend_delay: flags.rules_resend_delay.0,
            outage_tolerance: flags.rules_outage_tolerance.0,
            grace_period: flags.rules_grace_period.0,
            concurrency: flags.rules_concurrency,
            tenancy: flags.tenancy,
            #[cfg(feature = "seeded_bugs")]
            forgets: super::has_bug("forgotten-for"),
        };
        let external_url = external_url(flags);
        let alerting = Alerting::new(flags, roles.alert, may_alert, duties.clone(), &clock, registry);
        let options = frontend.config().parser;
        let queries = Arc::new(queries::RuleQueries::new(
            frontend,
            Arc::clone(&federation),
            Arc::clone(&clock),
            registry,
        ));
        let limits = ruler::notifier::Limits { capacity: flags.alert_queue, batch: flags.alert_batch };
        let outside = Arc::new(Alertmanagers::new(limits, Arc::clone(&clock), registry));
        restored.install(&alerting.served(), &outside);
        quorum_alert::start(
            &alerting,
            &outside,
            duties.clone(),
            rules_unassigned,
            &clock,
            external_url.clone(),
        );
        let told = AlertForwarder {
            outside: Arc::clone(&outside),
            alerting: alerting.clone(),
            external_url: external_url.clone(),
        };
        let board =
            Arc::new(RuleCoordination::new(duties.clone(), availability).map_err(|error| error.message)?);
        let seat = Arc::clone(&board) as _;
        let rules = ruler::Manager::new(settings, queries, sink, Arc::new(told), seat, clock, registry);
        let running = Arc::new(Running {
            rules: Arc::new(rules),
            stored: StoredRuleGroups::new(duties.clone(), options),
            duties: duties.clone(),
            tenant: tenant.clone(),
            suspended,
            restored,
            summary: Mutex::default(),
            files: tokio::sync::Mutex::default(),
        });
        let global_groups = Arc::new(GlobalGroups::new(&running.rules));
        alerting.follow_regions(federation, Arc::clone(&global_groups), registry);
        tokio::spawn(Running::follow(Arc::downgrade(&running), duties));
        let config_dir =
            flags.config_path().as_deref().and_then(Path::parent).map(Path::to_owned).unwrap_or_default();
        let evaluates = roles.rule;
        Ok(Self {
            running,
            board,
            evaluates,
            outside,
            alerting,
            global_groups,
            tenant,
            options,
            external_url,
            config_dir,
        })
    }

    /// The configuration in force, as nodes compare it.
    pub(super) fn summary(&self) -> Summary {
        self.running.summary.lock().clone()
    }

    /// What the API shows and changes.
    pub(super) fn served(&self) -> api::Rules {
        let outside = Arc::clone(&self.outside);
        api::Rules {
            rules: Arc::clone(&self.running.rules),
            store: Arc::new(self.running.stored.clone()),
            alerting: self.alerting.served(),
            configs: self.alerting.configs(),
            alertmanagers: Arc::new(move || outside.known()),
            holder: self.alerting.holder(),
        }
    }

    /// What the alertmanager file in force has that has no effect yet.
    pub(super) fn not_active(&self) -> Vec<String> {
        self.alerting.served().not_active().iter().map(|what| format!("{what} (alertmanager file)")).collect()
    }

    /// Has `desk` answer what other nodes ask about alerting.
    pub(super) fn answer(&self, desk: api::ForwardedRequestHandler) {
        self.alerting.answer(desk);
    }

    /// Reads the files that a configuration names. Fails with everything that is wrong with them. Blocks.
    pub(super) fn prepare(&self, loaded: &LoadedConfig) -> Result<PreparedRules, String> {
        let (mut files, mut groups) = loaded.load_rules(&self.options)?;
        let (global, defaults) = (&loaded.global, loaded.rule_defaults());
        for (title, text) in &loaded.rule_texts {
            let more = ruler::load_text(title, text, defaults, &self.options);
            groups.extend(more.map_err(|errors| errors.join("; "))?);
        }
        files.extend(loaded.load_slos(&mut groups, &self.options)?);
        for warning in groups.iter().flat_map(Group::region_warnings) {
            tracing::warn!("{warning}");
        }
        let aggregations = loaded.isobar.aggregations.iter().map(|entry| entry.group(&self.tenant));
        let groups = groups.into_iter().map(|group| Ok(group.of(self.tenant.clone())));
        let groups = groups.chain(aggregations).collect::<Result<_, _>>()?;
        let outside = self.outside.prepare(&loaded.alerting)?;
        let alerting = self.alerting.prepare(loaded)?;
        let external_labels = Labels::from_pairs(global.external_labels.iter()).unwrap_or_default();
        let around = TemplateEnvironment {
            external_url: self.external_url.clone(),
            external_labels,
            show_histogram: Some(ruler::unit::histogram_literal),
        };
        let titled = loaded.rule_texts.iter().map(|(title, _)| RuleFile::titled(title));
        let files = files.iter().map(|file| RuleFile::at(file, &self.config_dir)).chain(titled).collect();
        let retention_rules = loaded.isobar.retention_rules(&self.tenant);
        Ok(PreparedRules {
            files: Files {
                files,
                groups,
                is_recorded: false,
                defaults,
                scrape_interval: global.scrape_interval,
                has_selective_retention: retention_rules.iter().any(|rule| !rule.matchers.is_empty()),
                around,
            },
            outside,
            alerting,
        })
    }

    /// Makes a configuration the one in force.
    pub(super) async fn apply(&self, prepared: PreparedRules, scraper: &scrape::Manager) {
        // First who is told, then what there is to tell.
        self.outside.apply(prepared.outside, scraper.discovery());
        self.running.summary.lock().alertmanager = prepared.alerting.digest.clone();
        self.running.stored.limits.store(Arc::clone(&prepared.alerting.limits));
        let global = prepared.files.groups.iter().filter(|group| group.scope != RuleScope::Local);
        self.global_groups.set(global.clone().cloned().collect());
        let alerts = global.flat_map(|group| group.rules.iter()).filter(|rule| rule.is_alerting());
        self.alerting.set_global_alerts(alerts.map(|rule| rule.name.clone()).collect());
        self.alerting.apply(prepared.alerting);
        let mut files = self.running.files.lock().await;
        self.running.apply(files.insert(prepared.files)).await;
        drop(files);
        if self.evaluates {
            self.board.join(&self.running.rules);
        }
    }

    /// Applies the configuration in force again, for when it is suspended or resumed.
    pub(super) async fn apply_again(&self) {
        if let Some(files) = &mut *self.running.files.lock().await {
            self.running.apply(files).await;
        }
    }

    /// Stops: first the rules, then the notifications.
    pub(super) async fn shutdown(&self) {
        self.running.rules.shutdown().await;
        // Only now: others go on with what is done.
        tokio::join!(self.board.leave(), self.outside.shutdown(), self.alerting.shutdown());
    }
}

/// Hands alerts of rules over to the alerting of this cluster, and to alertmanagers outside.
struct AlertForwarder {
    outside: Arc<Alertmanagers>,
    alerting: Alerting,
    external_url: String,
}

impl ruler::AlertSink for AlertForwarder {
    fn send(&self, notices: Vec<OutgoingAlert>) -> BoxFuture<'_, ()> {
        let notices = self.outside.relabel(notices);
        let link = |notice: &OutgoingAlert| {
            format!("{}/graph?g0.expr={}&g0.tab=1", self.external_url, golang::query_escape(&notice.expr))
        };
        self.outside.send(&notices, link);
        let alerts = notices.into_iter().map(|notice| alert::Alert {
            generator_url: link(&notice),
            labels: notice.labels,
            annotations: notice.annotations,
            starts_at: notice.starts_at,
            ends_at: notice.ends_at,
            updated_at: notice.evaluated_at,
            timeout: false,
            owner: notice.owner.map(|tenant| tenant.to_string()),
            evidence: notice.evidence.map(|ruler::Evidence { at, regions, missing, is_current, .. }| {
                Box::new(alert::Evidence { at, regions, missing, is_current })
            }),
            expiry: if notice.ends_at > notice.evaluated_at {
                alert::Expiry::Held
            } else {
                alert::Expiry::Unknown
            },
        });
        let alerts = alerts.collect();
        Box::pin(async move { self.alerting.take(alerts).await })
    }
}
