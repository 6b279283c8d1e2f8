//! Shares what tenants store between regions: rule groups, SLOs, dashboards, mappings and
//! Alertmanager configurations.
//!
//! Every region keeps a copy of one **catalog** of shared definitions, and only the **home** edits
//! it. Two rules move a definition from there into force:
//!
//! 1. A region replaces its catalog by that of a possible home, if that contains all changes of its
//!    own or has a later appointment (`follow`). Only an operator appoints (`appoint`), so nothing
//!    else can undo a change.
//! 2. A region stores the definitions that are for it beside its local ones, with its own checks,
//!    and replaces only what it has stored itself (`apply`).
//!
//! `catalog` has the types and their order, `records` their layout in the coordination store,
//! `edit` the changes of users, and `status` what is in force where. `peers` has the requests
//! between regions. This crate interprets no definition, and knows neither HTTP nor Raft.

mod apply;
mod appoint;
mod catalog;
mod edit;
mod follow;
mod peers;
mod records;
#[cfg(test)]
mod simulation;
mod status;
mod store;

use std::sync::{Arc, Weak};
use std::time::Duration;

use model::Failure;
use model::seam::Clock;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

pub use catalog::{Content, Key, Kind, Regions, Stamp};
pub use edit::Edit;
pub use peers::{Peers, Request};
pub use records::is_applied_content;
pub use status::{DefinitionStatus, LostEdit, Placement, RegionStatus, State, Status};
pub use store::{LocalChange, Plan, Routes, Store, Transaction, Write};

/// How often a region looks for changes, and retries those that it has rejected.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);

/// The settings of `isobar.federation.definitions`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// The regions whose catalog this one accepts. The first is the home until one is appointed.
    /// Empty if nothing is shared.
    pub homes: Vec<String>,
    /// Whether this region, as the home, accepts edits from frontends and followers.
    pub accept_forwarded_edits: bool,
    /// Whether Alertmanager configurations, which have secrets, may enter and leave this process.
    pub alertmanager_configs: bool,
}

impl Config {
    /// Whether definitions of `kind` are shared.
    pub fn shares(&self, kind: Kind) -> bool {
        !self.homes.is_empty() && (kind != Kind::AlertmanagerConfig || self.alertmanager_configs)
    }
}

/// The cluster of a node.
#[derive(Clone)]
pub struct Cluster {
    /// Its region name. Without one, it cannot share definitions.
    pub name: Option<String>,
    /// Its default tenant, or `None` without multi-tenancy.
    pub default_tenant: Option<String>,
    /// Its coordination store and its local definitions.
    pub store: Arc<dyn Store>,
}

/// Returns the active configuration.
pub type ConfigFn = Arc<dyn Fn() -> Config + Send + Sync>;

/// The shared definitions, as one node or standalone frontend reaches them.
pub struct Sharing {
    /// `None` on a standalone frontend.
    cluster: Option<Cluster>,
    peers: Arc<dyn Peers>,
    config: ConfigFn,
    clock: Arc<dyn Clock>,
    /// The stamp of this process's last edit. Its lock makes edits take turns.
    last_edit: tokio::sync::Mutex<Option<Stamp>>,
    sync_lock: tokio::sync::Mutex<()>,
    out_of_sync: Gauge,
    not_in_force: Gauge,
}

/// A cluster that shares definitions, with its configuration at one moment.
#[derive(Clone)]
struct Region {
    name: String,
    default_tenant: Option<String>,
    store: Arc<dyn Store>,
    config: Config,
}

impl Region {
    /// Runs `work`, which reads many records, outside the threads that serve requests.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let region = self.clone();
        let outcome = tokio::task::spawn_blocking(move || work(&region)).await;
        outcome.map_err(|error| Failure::internal(error.to_string()))?
    }
}

fn unavailable(message: impl Into<String>) -> Failure {
    Failure::unavailable(message, SYNC_INTERVAL)
}

impl Sharing {
    /// Creates the component. A cluster must also [`run`](Self::run) it.
    pub fn new(
        cluster: Option<Cluster>,
        peers: Arc<dyn Peers>,
        config: ConfigFn,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let (out_of_sync, not_in_force) = (Gauge::default(), Gauge::default());
        registry.register(
            "isobar_definitions_out_of_sync",
            "Whether this region fails to keep its shared definitions equal to those of the home",
            out_of_sync.clone(),
        );
        registry.register(
            "isobar_definitions_not_in_force",
            "Shared definitions for this region whose latest version is not in force here",
            not_in_force.clone(),
        );
        Arc::new(Self {
            cluster,
            peers,
            config,
            clock,
            last_edit: tokio::sync::Mutex::default(),
            sync_lock: tokio::sync::Mutex::default(),
            out_of_sync,
            not_in_force,
        })
    }

    /// Returns the active configuration.
    pub fn config(&self) -> Config {
        (self.config)()
    }

    fn enabled_config(&self) -> Result<Config, Failure> {
        Some(self.config())
            .filter(|config| !config.homes.is_empty())
            .ok_or_else(|| Failure::invalid("isobar.federation.definitions is not configured"))
    }

    /// Fails with [`model::Code::Invalid`] unless this is a cluster that shares definitions.
    fn region(&self) -> Result<Region, Failure> {
        let config = self.enabled_config()?;
        let no_cluster = || Failure::invalid("a standalone frontend stores no definitions");
        let cluster = self.cluster.clone().ok_or_else(no_cluster)?;
        let unnamed = || Failure::invalid("the cluster has no name (--region)");
        Ok(Region {
            name: cluster.name.ok_or_else(unnamed)?,
            default_tenant: cluster.default_tenant,
            store: cluster.store,
            config,
        })
    }

    /// Keeps the cluster in sync while `is_responsible`, until the component is dropped. Several
    /// nodes that do so at once only repeat work.
    pub async fn run(this: Weak<Self>, is_responsible: impl Fn() -> bool) {
        loop {
            tokio::time::sleep(SYNC_INTERVAL).await;
            let Some(this) = this.upgrade() else { return };
            match this.region().ok().filter(|_| is_responsible()) {
                Some(region) => {
                    let (is_in_sync, not_in_force) = this.sync(&region, None).await;
                    this.out_of_sync.set((!is_in_sync).into());
                    this.not_in_force.set(not_in_force as i64);
                }
                None => {
                    this.out_of_sync.set(0);
                    this.not_in_force.set(0);
                }
            }
        }
    }
}
