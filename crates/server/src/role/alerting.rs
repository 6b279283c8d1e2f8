//! Alerting on a node: reads alertmanager.yml and its templates, accepts the alerts of rules and sends notifications.
//!
//! `crates/alert` decides on notifications; this module connects it to files and the HTTP client.

mod cluster;
mod inbox;
mod regions;
mod senders;
mod state_store;
mod tenants;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use alert::{Alert, AlertingDependencies, Config, NotificationTemplates};
use arc_swap::ArcSwapOption;
use config::LoadedConfig;
use config::flags::ServeFlags;
use model::seam::Clock;
use model::{Failure, Labels, NodeId};
use prometheus_client::registry::Registry;
use replication::coordination::Coordinator;
use tokio_util::sync::CancellationToken;

use self::cluster::RemoteLeaseHolder;
use self::inbox::Inbox;
pub(super) use self::regions::GlobalGroups;
use self::senders::{ClientsByConfig, Senders};
use self::state_store::ReplicatedStateStore;

/// The alerting of this node; cloning shares it.
#[derive(Clone)]
pub(super) struct Alerting {
    alerting: alert::Alerting,
    senders: Arc<Senders>,
    tenants: Arc<tenants::TenantConfigs>,
    duties: Coordinator,
    inbox: Arc<Inbox>,
    stop: CancellationToken,
    /// Whether this node has the role.
    pub(super) has_role: bool,
    /// The external labels; none before the first configuration.
    pub(super) external_labels: Arc<ArcSwapOption<Labels>>,
    /// Cancelled when the node begins to stop: a cluster that is shut down has not lost its quorum.
    pub(super) stopping: CancellationToken,
}

/// Everything read and checked; nothing of it is in force yet.
pub(super) struct PreparedAlerting {
    config: Config,
    texts: NotificationTemplates,
    callers: ClientsByConfig,
    /// What nodes compare it by; `None` without a configuration.
    pub(super) digest: Option<String>,
    pub(super) limits: Arc<model::LimitTable>,
    external_labels: Labels,
}

impl Alerting {
    /// Begins with the first configuration, while this node `may` do the alerting. `duties` are those of the cluster. Must be called
    /// inside a runtime.
    pub(super) fn new(
        flags: &ServeFlags,
        has_role: bool,
        may: tokio::sync::watch::Receiver<bool>,
        duties: Coordinator,
        clock: &Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let senders = Arc::new(Senders::new(Arc::clone(clock), http_client::Firewall::default()));
        let around = AlertingDependencies {
            transport: Arc::clone(&senders) as _,
            memory: Arc::new(ReplicatedStateStore::new(duties.clone(), may)),
            clock: Arc::clone(clock),
            external_url: external_url(flags),
            #[cfg(feature = "seeded_bugs")]
            unlogged: super::has_bug("unlogged-outcome"),
        };
        let alerting = alert::Alerting::new(&around, registry);
        let (inbox, stop) = (Arc::new(Inbox::default()), CancellationToken::new());
        let there = RemoteLeaseHolder(duties.clone());
        tokio::spawn(
            stop.clone().run_until_cancelled_owned(Arc::clone(&inbox).deliver(alerting.clone(), there)),
        );
        if !flags.external_url.is_empty() && external_url(flags) != flags.external_url.trim_end_matches('/') {
            tracing::warn!(links = %external_url(flags), "--web.external-url is not a URL; links use a corrected one");
        }
        let (external_labels, stopping) = (Arc::default(), stop.child_token());
        let tenants = tenants::TenantConfigs::new(duties.clone(), alerting.clone(), clock, flags.tenancy);
        tokio::spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&tenants).follow()));
        Self { alerting, senders, tenants, duties, inbox, stop, has_role, external_labels, stopping }
    }

    /// Shares the notifications of global alerts with the other regions, until the node stops.
    pub(super) fn follow_regions(
        &self,
        federation: Arc<query::Federation>,
        rules: Arc<GlobalGroups>,
        registry: &mut Registry,
    ) {
        let standby: prometheus_client::metrics::gauge::Gauge = Default::default();
        registry.register(
            "isobar_alerting_region_standby",
            "Whether this lease holder leaves the notifications of global alerts to another region",
            standby.clone(),
        );
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(regions::follow(
            self.served(),
            federation,
            rules,
            standby,
        )));
    }

    /// Sets the names of the global alerts.
    pub(super) fn set_global_alerts(&self, names: BTreeSet<String>) {
        self.alerting.with_global(|global| {
            if global.names != names {
                *global = alert::GlobalAlerts { names, standby: alert::Standby::default() };
            }
        });
    }

    /// What the API shows and changes.
    pub(super) fn served(&self) -> alert::Alerting {
        self.alerting.clone()
    }

    /// The configurations of tenants, for the API.
    pub(super) fn configs(&self) -> Arc<dyn api::AlertmanagerConfigStore> {
        Arc::clone(&self.tenants) as _
    }

    /// The node that the API asks when alerting is done there.
    pub(super) fn holder(&self) -> Arc<dyn api::AlertingLeaseHolder> {
        Arc::new(RemoteLeaseHolder(self.duties.clone()))
    }

    /// Has `desk` answer the other nodes.
    pub(super) fn answer(&self, desk: api::ForwardedRequestHandler) {
        cluster::answer(&self.duties, desk);
    }

    /// Reads the files that a configuration names. Fails with everything that is wrong with them. Blocks.
    pub(super) fn prepare(&self, loaded: &LoadedConfig) -> Result<PreparedAlerting, String> {
        let (config, texts) = config::alertmanager::read_from(
            &loaded.sources,
            loaded.isobar.alertmanager_file.as_deref(),
            &loaded.alerting_parts,
        )?;
        let config = config.with(loaded.isobar.alerting.clone())?;
        for what in &config.not_active {
            tracing::warn!(setting = %what, "setting in the Alertmanager configuration is not active yet");
        }
        for warning in &config.warnings {
            tracing::warn!(%warning, "mistake in the Alertmanager configuration");
        }
        let callers = self.senders.read(&config)?;
        let digest = super::agreement::alertmanager_digest(loaded, &config.templates);
        let external_labels = Labels::from_pairs(loaded.global.external_labels.iter()).unwrap_or_default();
        Ok(PreparedAlerting {
            config,
            texts,
            callers,
            digest,
            limits: Arc::clone(&loaded.isobar.limits),
            external_labels,
        })
    }

    /// Makes a configuration the one in force.
    pub(super) fn apply(&self, prepared: PreparedAlerting) {
        self.tenants.refresh(Some(&prepared.limits));
        self.senders.set(prepared.callers);
        self.alerting.apply(prepared.config, prepared.texts);
        self.external_labels.store(Some(Arc::new(prepared.external_labels)));
    }

    /// Makes a configuration the one for built-in alerts, without offering this node for the lease.
    pub(super) fn apply_to_built_in(&self, prepared: PreparedAlerting) {
        self.tenants.refresh(Some(&prepared.limits));
        self.senders.set(prepared.callers);
        self.alerting.apply_to_built_in(prepared.config, prepared.texts);
        self.external_labels.store(Some(Arc::new(prepared.external_labels)));
    }

    /// Shows alerts and silences from this node's replica of the meta group.
    pub(super) async fn show_replica(&self) -> Result<(), Failure> {
        let duties = self.duties.clone();
        let read = move || {
            let records = duties.read(state_store::PREFIX)?.into_iter();
            Ok::<_, Failure>(
                records.map(|(key, value)| (key[state_store::PREFIX.len()..].to_vec(), value)).collect(),
            )
        };
        let records =
            tokio::task::spawn_blocking(read).await.map_err(|e| Failure::internal(e.to_string()))??;
        self.alerting.show_replica(Some(records)).await;
        Ok(())
    }

    /// Whether one of `nodes` has offered to do the alerting.
    pub(super) fn is_offered_by(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.duties.participants(state_store::NAME).borrow().iter().any(|one| nodes.contains(&one.node))
    }

    /// Takes alerts of rules. They get to the node that does the alerting, mostly before this returns.
    pub(super) async fn take(&self, alerts: Vec<Alert>) {
        self.inbox.put(alerts, &self.alerting).await;
    }

    /// Stops; what is being delivered has a few seconds.
    pub(super) async fn shutdown(&self) {
        self.stop.cancel();
        self.alerting.shutdown().await;
    }
}

/// How people reach this server, without a slash at the end: as they are told, else by the host's name.
pub(super) fn external_url(flags: &ServeFlags) -> String {
    if !flags.external_url.is_empty() {
        return link_base(&flags.external_url);
    }
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let port = flags.listen.first().map_or(9090, SocketAddr::port);
    format!("http://{}:{port}", host.trim())
}

/// The start of links for a value of `--web.external-url`. Prometheus accepts one without a scheme, but Alertmanagers reject the
/// alerts that link to it.
fn link_base(flag: &str) -> String {
    let url = flag.trim_matches(['"', '\'', ' ']).trim_end_matches('/');
    if url.is_empty() || url.starts_with('/') || url.contains("://") {
        url.to_owned()
    } else {
        format!("http://{url}")
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn links_get_a_scheme() {
        for (flag, base) in [
            ("isobar.example", "http://isobar.example"),
            ("isobar:9090/p/", "http://isobar:9090/p"),
            ("'https://isobar/'", "https://isobar"),
            ("/p/", "/p"),
            ("/", ""),
        ] {
            assert_eq!(super::link_base(flag), base);
        }
    }
}
