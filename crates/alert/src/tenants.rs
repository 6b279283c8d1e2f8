//! Multi-tenancy in alerting. All tenants share one state and one lease. An alert belongs to the
//! tenant whose rule or request raised it, whatever its labels, and is routed by that tenant's own
//! configuration if it has one.

use std::collections::BTreeMap;
use std::sync::Arc;

use http_client::Firewall;
use model::{LimitTable, TenantId};

use crate::{Alert, Config, Integration, LogKey, NotificationTemplates, Route, Transport};

/// The multi-tenancy settings of alerting.
#[derive(Clone, Debug, Default)]
pub struct Tenants {
    /// Whether multi-tenancy is enabled. If not, all alerts belong to the anonymous tenant.
    pub is_enabled: bool,
    /// The per-tenant limits.
    pub limits: Arc<LimitTable>,
    /// The Alertmanager configurations of the tenants that have their own.
    pub configs: BTreeMap<TenantId, Arc<TenantConfig>>,
}

impl Tenants {
    /// Returns the tenant that owns `alert`.
    pub(crate) fn owning_tenant<'a>(&self, alert: &'a Alert) -> &'a str {
        let owner = alert
            .owner
            .as_deref()
            .or_else(|| alert.labels.get(TenantId::LABEL));
        owner
            .filter(|_| self.is_enabled)
            .unwrap_or(TenantId::ANONYMOUS)
    }

    /// Returns the tenant that owns `alert`, or `None` without multi-tenancy.
    pub(crate) fn owning_tenant_if_multi_tenant<'a>(&self, alert: &'a Alert) -> Option<&'a str> {
        self.is_enabled.then(|| self.owning_tenant(alert))
    }

    pub(crate) fn max_alerts(&self, tenant: &str) -> usize {
        limit_or_max(self.limits.for_tenant(tenant).alerts_limit(self.is_enabled))
    }

    pub(crate) fn max_silences(&self, tenant: &str) -> usize {
        limit_or_max(
            self.limits
                .for_tenant(tenant)
                .silences_limit(self.is_enabled),
        )
    }

    /// Returns the tenant configuration to which a route ID or group key belongs, or `None` if it
    /// belongs to the operator's configuration. The operator's IDs begin with a brace, which no
    /// tenant name does.
    pub(crate) fn tenant_config_for_route(&self, id: &str) -> Option<&Arc<TenantConfig>> {
        self.configs.get(id.split_once('/')?.0)
    }
}

fn limit_or_max(limit: Option<u64>) -> usize {
    (limit.filter(|limit| *limit > 0)).map_or(usize::MAX, |limit| limit as usize)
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
    /// Creates a tenant's configuration, prefixing its route IDs and keys with the tenant's name.
    /// `transport` must already enforce `firewall`, which is applied here only to email.
    pub fn new(
        tenant: &TenantId,
        (mut config, templates): (Config, NotificationTemplates),
        transport: Arc<dyn Transport>,
        firewall: Firewall,
    ) -> Self {
        fn prefix_route_ids_with_tenant(route: &mut Route, tenant: &TenantId) {
            (route.id, route.key) = (
                format!("{tenant}/{}", route.id),
                format!("{tenant}/{}", route.key),
            );
            route
                .routes
                .iter_mut()
                .for_each(|child| prefix_route_ids_with_tenant(child, tenant));
        }
        prefix_route_ids_with_tenant(&mut config.route, tenant);
        Self {
            tenant: tenant.clone(),
            config,
            templates: Arc::new(templates),
            transport,
            firewall,
        }
    }
}

impl Config {
    /// Returns the configuration that applies to `alert`: that of its tenant if there is one, or
    /// else the operator's (`self`).
    pub(crate) fn config_for_alert(&self, alert: &Alert) -> &Self {
        self.tenants
            .configs
            .get(self.tenants.owning_tenant(alert))
            .map_or(self, |tenant| &tenant.config)
    }

    /// Returns the configuration to which a route ID or group key belongs.
    pub(crate) fn config_for_route(&self, id: &str) -> &Self {
        self.tenants
            .tenant_config_for_route(id)
            .map_or(self, |tenant| &tenant.config)
    }

    /// Returns the integration that `key` names. A tenant's key never names one of the operator's,
    /// even after the tenant's configuration was deleted.
    pub(crate) fn find_integration(&self, key: &LogKey) -> Option<&Integration> {
        let config = match self.tenants.tenant_config_for_route(&key.group) {
            Some(tenant) => &tenant.config,
            None if key.group.starts_with('{') => self,
            None => return None,
        };
        let mut integrations = config.receivers.get(&key.receiver)?.integrations.iter();
        integrations.find(|integration| integration.name == key.integration)
    }

    /// Whether the receiver of `key` must not get a notification twice.
    pub(crate) fn is_no_duplicate(&self, key: &LogKey) -> bool {
        let extras = &self.config_for_route(&key.group).extras;
        extras.no_duplicate.contains(&key.receiver)
    }

    pub(crate) fn routes_for_alert(&self, alert: &Alert) -> Vec<&Route> {
        self.config_for_alert(alert)
            .route
            .matching_routes(&alert.labels)
    }

    /// Returns all routes by ID, including those of tenants.
    pub(crate) fn all_routes(&self) -> BTreeMap<&str, &Route> {
        let roots = self
            .tenants
            .configs
            .values()
            .map(|tenant| &tenant.config.route);
        roots
            .chain([&self.route])
            .flat_map(Route::routes_by_id)
            .collect()
    }
}
