//! Tenants in alerting. All share one state and one lease. An alert belongs to the tenant that its label `tenant` names, and is
//! routed by that tenant's own configuration if it has one.

use std::collections::BTreeMap;
use std::sync::Arc;

use http_client::Firewall;
use model::{Labels, LimitTable, TenantId};

use crate::{Config, NotificationTemplates, Route, Transport};

/// The defaults of `max_alerts` and `max_silences` with multi-tenancy.
const MAX_ALERTS: u64 = 50_000;
const MAX_SILENCES: u64 = 10_000;

/// What alerting knows of tenants.
#[derive(Clone, Debug, Default)]
pub struct Tenants {
    /// Otherwise `tenant` is a label like any other.
    pub is_enabled: bool,
    /// Their limits.
    pub limits: Arc<LimitTable>,
    /// Their own configurations.
    pub configs: BTreeMap<TenantId, Arc<TenantConfig>>,
}

impl Tenants {
    /// The tenant of an alert.
    pub(crate) fn owner<'l>(&self, labels: &'l Labels) -> &'l str {
        labels.get(TenantId::LABEL).filter(|_| self.is_enabled).unwrap_or(TenantId::ANONYMOUS)
    }

    fn limit(&self, configured: Option<u64>, default: u64) -> usize {
        configured
            .or(self.is_enabled.then_some(default))
            .filter(|limit| *limit > 0)
            .map_or(usize::MAX, |limit| limit as usize)
    }

    pub(crate) fn max_alerts(&self, tenant: &str) -> usize {
        self.limit(self.limits.of(tenant).max_alerts, MAX_ALERTS)
    }

    pub(crate) fn max_silences(&self, tenant: &str) -> usize {
        self.limit(self.limits.of(tenant).max_silences, MAX_SILENCES)
    }

    /// The own configuration that the ID of a route or the key of a group belongs to. Those of the operator's begin with
    /// a brace, which no tenant's name does.
    pub(crate) fn of_route(&self, id: &str) -> Option<&Arc<TenantConfig>> {
        self.configs.get(id.split_once('/')?.0)
    }
}

/// A tenant's own Alertmanager configuration.
pub struct TenantConfig {
    pub(crate) config: Config,
    pub(crate) templates: Arc<NotificationTemplates>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) firewall: Firewall,
}

impl std::fmt::Debug for TenantConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TenantConfig").finish_non_exhaustive()
    }
}

impl TenantConfig {
    /// `transport` must be behind `firewall`, which is for email.
    pub fn new(
        tenant: &TenantId,
        (mut config, templates): (Config, NotificationTemplates),
        transport: Arc<dyn Transport>,
        firewall: Firewall,
    ) -> Self {
        fn prefix(route: &mut Route, tenant: &TenantId) {
            (route.id, route.key) = (format!("{tenant}/{}", route.id), format!("{tenant}/{}", route.key));
            route.routes.iter_mut().for_each(|below| prefix(below, tenant));
        }
        prefix(&mut config.route, tenant);
        Self { config, templates: Arc::new(templates), transport, firewall }
    }
}

impl Config {
    /// The configuration that applies to an alert.
    pub(crate) fn of_alert(&self, labels: &Labels) -> &Self {
        self.tenants.configs.get(self.tenants.owner(labels)).map_or(self, |own| &own.config)
    }

    /// The configuration that a route or a group key belongs to.
    pub(crate) fn of_route(&self, id: &str) -> &Self {
        self.tenants.of_route(id).map_or(self, |own| &own.config)
    }

    pub(crate) fn routes_of(&self, labels: &Labels) -> Vec<&Route> {
        self.of_alert(labels).route.find(labels)
    }

    /// By ID, including those of tenants.
    pub(crate) fn all_routes(&self) -> BTreeMap<&str, &Route> {
        let roots = self.tenants.configs.values().map(|own| &own.config.route);
        roots.chain([&self.route]).flat_map(Route::all).collect()
    }
}
