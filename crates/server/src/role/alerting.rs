//! Alerting on a node: reads alertmanager.yml and its templates, accepts the alerts of rules and
//! sends notifications.
//!
//! `crates/alert` decides when to notify; this module connects that crate to the configuration
//! files and the HTTP client.

mod cluster;
mod regions;
mod senders;
mod state_store;
pub(super) mod tenants;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use alert::{Alert, AlertingDependencies, Config, Inbox, NotificationTemplates};
use arc_swap::ArcSwapOption;
use config::LoadedConfig;
use config::flags::ServeFlags;
use model::seam::Clock;
use model::{Failure, Labels, NodeId};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use replication::coordination::Coordinator;
use tokio_util::sync::CancellationToken;

use self::cluster::RemoteLeaseHolder;
pub(super) use self::regions::GlobalGroups;
use self::senders::{ClientsByConfig, Senders};
use self::state_store::ReplicatedStateStore;

/// The alerting component of this node. Clones share the same state.
#[derive(Clone)]
pub(super) struct Alerting {
    alerting: alert::Alerting,
    senders: Arc<Senders>,
    tenants: Arc<tenants::TenantConfigs>,
    coordinator: Coordinator,
    inbox: Arc<Inbox>,
    config_hash: Gauge,
    stop: CancellationToken,
    /// Whether this node has the `alert` role.
    pub(super) has_role: bool,
    /// `None` until the first configuration is applied.
    pub(super) built_in: Arc<ArcSwapOption<ruler::built_in::Settings>>,
    /// Cancelled when the node begins to stop, so that a cluster shutdown is not reported as a lost
    /// quorum.
    pub(super) stopping: CancellationToken,
}

/// An alerting configuration that has been read and validated, but not applied yet.
pub(super) struct PreparedAlerting {
    config: Config,
    templates: NotificationTemplates,
    clients: ClientsByConfig,
    /// Whether a receiver needs a template or a file that does not exist.
    pub(super) has_missing_references: bool,
    /// The digest by which nodes compare their Alertmanager configurations; `None` if this node has
    /// none.
    pub(super) digest: Option<String>,
    pub(super) limits: Arc<model::LimitTable>,
    built_in: ruler::built_in::Settings,
}

impl PreparedAlerting {
    pub(super) fn route(&self) -> &alert::Route {
        &self.config.route
    }
}

impl Alerting {
    /// Creates the alerting component. Alerting starts with the first configuration, and runs only
    /// while `may_alert` is true. `transport` replaces the HTTP clients. Must be called inside a Tokio
    /// runtime.
    pub(super) fn new(
        flags: &ServeFlags,
        (has_role, region): (bool, Arc<dyn alert::RegionName>),
        may_alert: tokio::sync::watch::Receiver<bool>,
        coordinator: Coordinator,
        transport: Option<Arc<dyn alert::Transport>>,
        clock: &Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let senders = Arc::new(Senders::new(
            Arc::clone(clock),
            http_client::Firewall::default(),
        ));
        let store = Arc::new(ReplicatedStateStore::new(coordinator.clone(), may_alert));
        let dependencies = AlertingDependencies {
            transport: transport.unwrap_or_else(|| Arc::clone(&senders) as _),
            store: Arc::clone(&store) as _,
            built_in_state_file: flags.data_dir.join("built-in-alerts.json"),
            clock: Arc::clone(clock),
            external_url: external_url(flags),
            region,
            #[cfg(feature = "seeded_bugs")]
            unlogged: super::has_seeded_bug("unlogged-outcome"),
        };
        let alerting = alert::Alerting::new(&dependencies, registry);
        let config_hash = Gauge::default();
        registry.register(
            "alertmanager_config_hash",
            "Hash of the loaded Alertmanager configuration and its templates",
            config_hash.clone(),
        );

        let inbox = Arc::new(Inbox::default());
        let stop = CancellationToken::new();
        let lease_holder = RemoteLeaseHolder(coordinator.clone());
        tokio::spawn(stop.clone().run_until_cancelled_owned(
            Arc::clone(&inbox).run_alert_delivery_loop(alerting.clone(), lease_holder),
        ));

        if !flags.external_url.is_empty()
            && external_url(flags) != flags.external_url.trim_end_matches('/')
        {
            tracing::warn!(links = %external_url(flags), "--web.external-url is not a URL; links use a corrected one");
        }

        let stopping = stop.child_token();
        let tenants = tenants::TenantConfigs::new(
            coordinator.clone(),
            alerting.clone(),
            clock,
            flags.tenancy,
        );
        store.load_with_lease(Arc::downgrade(&tenants));
        tokio::spawn(
            stop.clone()
                .run_until_cancelled_owned(Arc::clone(&tenants).watch_changes()),
        );
        Self {
            alerting,
            senders,
            tenants,
            coordinator,
            inbox,
            config_hash,
            stop,
            has_role,
            built_in: Arc::default(),
            stopping,
        }
    }

    /// Shares the notifications of global alerts with the other regions, until the node stops.
    pub(super) fn start_region_sync(
        &self,
        federation: Arc<query::Federation>,
        global_groups: Arc<GlobalGroups>,
        registry: &mut Registry,
    ) {
        let standby = <Gauge>::default();
        registry.register(
            "isobar_alerting_region_standby",
            "Whether this lease holder leaves the notifications of global alerts to another region",
            standby.clone(),
        );
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(
            regions::poll_regions_for_global_alert_state(
                self.alerting_api_handle(),
                federation,
                global_groups,
                standby,
            ),
        ));
    }

    /// Sets the names of the global alerts, whose notifications are coordinated between regions.
    pub(super) fn set_global_alert_names(&self, names: BTreeSet<String>) {
        self.alerting.with_global_alerts_locked(|global| {
            if global.names != names {
                *global = alert::GlobalAlerts {
                    names,
                    standby: alert::Standby::default(),
                };
            }
        });
    }

    /// Returns the handle through which the API reads and changes the alerting state.
    pub(super) fn alerting_api_handle(&self) -> alert::Alerting {
        self.alerting.clone()
    }

    /// Returns the store of the tenants' Alertmanager configurations, for the API.
    pub(super) fn tenant_config_store(&self) -> Arc<tenants::TenantConfigs> {
        Arc::clone(&self.tenants)
    }

    /// Returns the client through which the API forwards requests when another node holds the
    /// alerting lease.
    pub(super) fn lease_holder_client(&self) -> Arc<dyn api::AlertingLeaseHolder> {
        Arc::new(RemoteLeaseHolder(self.coordinator.clone()))
    }

    /// Registers `handler` for the alerting requests that other nodes forward to this one.
    pub(super) fn register_forward_handler(&self, handler: api::ForwardedRequestHandler) {
        cluster::register_forward_handler(&self.coordinator, handler);
    }

    /// Reads and validates the Alertmanager configuration and templates that `loaded` refers to.
    /// The error lists all problems found. Performs blocking I/O.
    pub(super) fn load_and_validate_alertmanager_config(
        &self,
        loaded: &LoadedConfig,
    ) -> Result<PreparedAlerting, String> {
        let (config, templates) = config::alertmanager::load_alertmanager_config_with_cached_files(
            &loaded.sources,
            loaded.isobar.alertmanager_file.as_deref(),
            &loaded.alerting_parts,
        )?;
        let config = config.with_receiver_extensions(loaded.isobar.alerting.clone())?;

        for setting in &config.inactive_settings {
            tracing::warn!(%setting, "setting in the Alertmanager configuration is not active yet");
        }
        let missing = config.references.find_missing(&templates);
        for warning in config.warnings.iter().chain(&missing) {
            tracing::warn!(%warning, "mistake in the Alertmanager configuration");
        }

        let clients = self.senders.build_notification_http_clients(&config)?;
        let digest = drift::alertmanager_digest(loaded, &config.templates);
        let external_labels =
            Labels::from_pairs(loaded.global.external_labels.iter()).unwrap_or_default();
        Ok(PreparedAlerting {
            config,
            templates,
            clients,
            has_missing_references: !missing.is_empty(),
            digest,
            limits: Arc::clone(&loaded.isobar.limits),
            built_in: ruler::built_in::Settings {
                labels: external_labels
                    .with_label("severity", &loaded.isobar.built_in_alerts.severity),
                for_duration: loaded.isobar.built_in_alerts.for_duration,
            },
        })
    }

    /// Activates an alerting configuration that `load_and_validate_alertmanager_config` has
    /// validated.
    pub(super) fn apply_config(&self, prepared: PreparedAlerting) {
        let digits = prepared
            .digest
            .as_ref()
            .and_then(|digest| digest.strip_prefix("hash "));
        let hash = digits.and_then(|digits| i64::from_str_radix(digits, 16).ok());
        self.config_hash.set(hash.unwrap_or(0));
        self.tenants
            .refresh_tenant_alertmanager_configs(Some(&prepared.limits));
        self.senders.set_notification_http_clients(prepared.clients);
        self.alerting
            .apply_config(prepared.config, prepared.templates);
        self.built_in.store(Some(Arc::new(prepared.built_in)));
    }

    /// Activates a validated alerting configuration for Isobar's built-in alerts only, without
    /// making this node a candidate for the alerting lease.
    pub(super) fn apply_config_to_built_in_alerts(&self, prepared: PreparedAlerting) {
        self.tenants
            .refresh_tenant_alertmanager_configs(Some(&prepared.limits));
        self.senders.set_notification_http_clients(prepared.clients);
        self.alerting
            .apply_config_for_built_in_alerts(prepared.config, prepared.templates);
        self.built_in.store(Some(Arc::new(prepared.built_in)));
    }

    /// Serves alerts and silences from this node's replica of the meta group.
    pub(super) async fn serve_alerts_from_local_replica(&self) -> Result<(), Failure> {
        let records = state_store::read_local_records(&self.coordinator).await?;
        self.alerting
            .load_read_only_alerting_state(Some(records))
            .await;
        Ok(())
    }

    /// Returns the firing alerts of rules in this node's replica of the meta group.
    pub(super) async fn read_firing_alerts_from_local_replica(
        &self,
    ) -> Result<Vec<Alert>, Failure> {
        let records = state_store::read_local_records(&self.coordinator).await?;
        Ok(alert::decode_firing_rule_alerts(records))
    }

    /// Returns the last known holder of the alerting lease.
    pub(super) fn lease_holder(&self) -> Option<NodeId> {
        self.coordinator.lease_holder(state_store::LEASE_NAME)
    }

    /// Returns whether one of `nodes` is a candidate for the alerting lease.
    pub(super) fn has_alerting_lease_candidate_among(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.coordinator
            .watch_lease_participants(state_store::LEASE_NAME)
            .borrow()
            .iter()
            .any(|participant| nodes.contains(&participant.node))
    }

    /// Queues alerts from rules for the holder of the alerting lease. They usually arrive there
    /// before this returns.
    pub(super) async fn submit_alerts(&self, alerts: Vec<Alert>) {
        self.inbox
            .queue_alerts_and_await_delivery(alerts, &self.alerting)
            .await;
    }

    /// Stops alerting. Notifications in flight get a few seconds to finish.
    pub(super) async fn shutdown(&self) {
        self.stop.cancel();
        self.alerting.shutdown().await;
    }
}

/// Returns the external URL of this server without a trailing slash: `--web.external-url` if it is
/// set, otherwise one built from the host name.
pub(super) fn external_url(flags: &ServeFlags) -> String {
    if !flags.external_url.is_empty() {
        return normalize_external_url(&flags.external_url);
    }
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let port = flags.listen.first().map_or(9090, SocketAddr::port);
    format!("http://{}:{port}", host.trim())
}

/// Returns the base URL of links for a value of `--web.external-url`, adding a missing scheme.
/// Prometheus accepts a value without a scheme, but Alertmanagers reject alerts that link to it.
fn normalize_external_url(flag: &str) -> String {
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
    fn external_url_without_scheme_defaults_to_http() {
        for (flag, base) in [
            ("isobar.example", "http://isobar.example"),
            ("isobar:9090/p/", "http://isobar:9090/p"),
            ("'https://isobar/'", "https://isobar"),
            ("/p/", "/p"),
            ("/", ""),
        ] {
            assert_eq!(super::normalize_external_url(flag), base);
        }
    }
}
