//! Tenants in alerting. All share one state and one lease. An alert belongs to the tenant whose rule or request raised it,
//! whatever its labels, and is routed by that tenant's own configuration if it has one.

use std::collections::BTreeMap;
use std::sync::Arc;

use http_client::Firewall;
use model::{LimitTable, TenantId};

use crate::{Alert, Config, NotificationTemplates, Route, Transport};

/// The defaults of `max_alerts` and `max_silences` with multi-tenancy.
const MAX_ALERTS: u64 = 50_000;
const MAX_SILENCES: u64 = 10_000;

/// What alerting knows of tenants.
#[derive(Clone, Debug, Default)]
pub struct Tenants {
    /// Otherwise all alerts belong to the anonymous tenant.
    pub is_enabled: bool,
    /// Their limits.
    pub limits: Arc<LimitTable>,
    /// Their own configurations.
    pub configs: BTreeMap<TenantId, Arc<TenantConfig>>,
}

impl Tenants {
    /// The tenant of an alert.
    pub(crate) fn owner<'a>(&self, alert: &'a Alert) -> &'a str {
        let owner = alert.owner.as_deref().or_else(|| alert.labels.get(TenantId::LABEL));
        owner.filter(|_| self.is_enabled).unwrap_or(TenantId::ANONYMOUS)
    }

    /// The same, but `None` without multi-tenancy.
    pub(crate) fn owner_if_enabled<'a>(&self, alert: &'a Alert) -> Option<&'a str> {
        self.is_enabled.then(|| self.owner(alert))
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
    pub(crate) tenant: TenantId,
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
        Self { tenant: tenant.clone(), config, templates: Arc::new(templates), transport, firewall }
    }
}

impl Config {
    /// The configuration that applies to an alert.
    pub(crate) fn of_alert(&self, alert: &Alert) -> &Self {
        self.tenants.configs.get(self.tenants.owner(alert)).map_or(self, |own| &own.config)
    }

    /// The configuration that a route or a group key belongs to.
    pub(crate) fn of_route(&self, id: &str) -> &Self {
        self.tenants.of_route(id).map_or(self, |own| &own.config)
    }

    pub(crate) fn routes_of(&self, alert: &Alert) -> Vec<&Route> {
        self.of_alert(alert).route.find(&alert.labels)
    }

    /// By ID, including those of tenants.
    pub(crate) fn all_routes(&self) -> BTreeMap<&str, &Route> {
        let roots = self.tenants.configs.values().map(|own| &own.config.route);
        roots.chain([&self.route]).flat_map(Route::all).collect()
    }
}
