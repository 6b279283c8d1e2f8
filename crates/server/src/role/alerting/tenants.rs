//! The Alertmanager configurations of tenants. They are kept in the coordination store, so that
//! they are identical on all nodes.
//!
//! | key | value |
//! |---|---|
//! | `alertmanager/config/TENANT` | the document as it was posted |
//! | `alertmanager/version` | a random value that is replaced on every change |

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Weak};
use std::time::Duration;

use alert::{TenantConfig, Tenants};
use definitions::Transaction;
use http_client::Firewall;
use model::seam::{BoxFuture, Clock};
use model::{Failure, LimitTable, TenantId};
use parking_lot::Mutex;
use replication::coordination::{ActingNodes, Coordinator, Responder};

use super::senders::Senders;
use super::state_store::LEASE_NAME;

const PREFIX: &str = "alertmanager/config/";
const VERSION_KEY: &[u8] = b"alertmanager/version";
/// The name of the request to load a change. Its body is the name of the tenant.
const LOAD_REQUEST: &str = "load-alertmanager-config";

pub(in crate::role) struct TenantConfigs {
    store: Coordinator,
    alerting: alert::Alerting,
    clock: Arc<dyn Clock>,
    applied: Mutex<AppliedConfigs>,
}

#[derive(Default)]
struct AppliedConfigs {
    tenants: Tenants,
    version: Option<Vec<u8>>,
    /// The posted configuration text and the outbound firewall rules from which each tenant's
    /// Alertmanager configuration was built.
    sources: BTreeMap<TenantId, (Vec<u8>, Firewall)>,
}

fn tenant_alertmanager_config_key(tenant: &TenantId) -> Vec<u8> {
    format!("{PREFIX}{tenant}").into_bytes()
}

impl TenantConfigs {
    pub(super) fn new(
        store: Coordinator,
        alerting: alert::Alerting,
        clock: &Arc<dyn Clock>,
        is_enabled: bool,
    ) -> Arc<Self> {
        let applied = AppliedConfigs {
            tenants: Tenants {
                is_enabled,
                ..Tenants::default()
            },
            ..AppliedConfigs::default()
        };
        alerting.set_tenant_limits_and_configs(applied.tenants.clone());
        let configs = Arc::new(Self {
            store,
            alerting,
            clock: Arc::clone(clock),
            applied: Mutex::new(applied),
        });
        let responder = Arc::new(LoadResponder(Arc::downgrade(&configs)));
        configs
            .store
            .register_peer_request_handler(LOAD_REQUEST, responder);
        configs
    }

    fn build_tenant_alertmanager_config(
        &self,
        tenant: &TenantId,
        document: &[u8],
        firewall: &Firewall,
    ) -> Result<TenantConfig, String> {
        let parsed = config::alertmanager::load_tenant_config(
            str::from_utf8(document).map_err(|error| error.to_string())?,
        )?;
        let senders = Senders::new(Arc::clone(&self.clock), firewall.clone());
        senders.set_notification_http_clients(senders.build_notification_http_clients(&parsed.0)?);

        let missing = parsed.0.references.find_missing(&parsed.1);
        for warning in parsed
            .0
            .warnings
            .iter()
            .chain(&parsed.0.inactive_settings)
            .chain(&missing)
        {
            tracing::warn!(%tenant, %warning, "mistake or inactive setting in a tenant's Alertmanager configuration");
        }
        Ok(TenantConfig::new(
            tenant,
            parsed,
            Arc::new(senders),
            firewall.clone(),
        ))
    }

    /// Returns the transaction that stores or deletes the configuration of `tenant`. Fails if it is
    /// invalid. This call blocks.
    pub(in crate::role) fn plan_change(
        &self,
        tenant: &TenantId,
        document: Option<Vec<u8>>,
    ) -> Result<Transaction, String> {
        if let Some(document) = &document {
            let firewall = Firewall::allow_public_and_networks(&[]);
            self.build_tenant_alertmanager_config(tenant, document, &firewall)
                .map_err(|error| format!("invalid Alertmanager configuration: {error}"))?;
        }
        let version = RandomState::new().hash_one(0).to_string().into_bytes();
        Ok(Transaction {
            conditions: Vec::new(),
            writes: vec![
                (tenant_alertmanager_config_key(tenant), document),
                (VERSION_KEY.to_vec(), Some(version)),
            ],
        })
    }

    /// Returns a condition that fails once the configuration of any tenant changes.
    pub(in crate::role) fn unchanged_condition(&self) -> Result<definitions::Write, Failure> {
        Ok((VERSION_KEY.to_vec(), self.store.get(VERSION_KEY)?))
    }

    /// Applies the stored tenant configurations that have changed, and the tenant `limits` if they
    /// are given. This call blocks.
    pub(super) fn refresh_tenant_alertmanager_configs(&self, limits: Option<&Arc<LimitTable>>) {
        if let Err(error) = self.try_refresh_tenant_alertmanager_configs(limits) {
            tracing::warn!(%error, "failed to read the Alertmanager configurations of tenants");
        }
    }

    fn try_refresh_tenant_alertmanager_configs(
        &self,
        limits: Option<&Arc<LimitTable>>,
    ) -> Result<(), Failure> {
        let AppliedConfigs {
            tenants,
            version,
            sources,
        } = &mut *self.applied.lock();
        let stored_version = self.store.get(VERSION_KEY)?;
        if stored_version == *version && limits.is_none_or(|limits| *limits == tenants.limits) {
            return Ok(());
        }

        tenants.limits = Arc::clone(limits.unwrap_or(&tenants.limits));
        let records = if tenants.is_enabled {
            self.store.list_entries_with_key_prefix(PREFIX.as_bytes())?
        } else {
            Vec::new()
        };
        let previous_sources = std::mem::take(sources);
        for (key, document) in records {
            let Ok(tenant) = TenantId::new(&String::from_utf8_lossy(&key[PREFIX.len()..])) else {
                continue;
            };
            let source = (
                document,
                Firewall::allow_public_and_networks(
                    &tenants
                        .limits
                        .for_tenant(tenant.as_str())
                        .allowed_receiver_networks,
                ),
            );
            if previous_sources.get(&tenant) != Some(&source) {
                let built = self.build_tenant_alertmanager_config(&tenant, &source.0, &source.1).inspect_err(|error| {
                    tracing::error!(%tenant, %error, "failed to load a tenant's Alertmanager configuration; its alerts follow isobar.alertmanager_file");
                });
                tenants.configs.remove(&tenant);
                tenants
                    .configs
                    .extend(built.map(|config| (tenant.clone(), Arc::new(config))));
            }
            sources.insert(tenant, source);
        }

        tenants
            .configs
            .retain(|tenant, _| sources.contains_key(tenant));
        self.alerting.set_tenant_limits_and_configs(tenants.clone());
        *version = stored_version;
        Ok(())
    }

    async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let this = Arc::clone(self);
        let allowance = model::regex::current_allowance();
        tokio::task::spawn_blocking(move || model::regex::with_allowance(allowance, || work(&this)))
            .await
            .map_err(|error| Failure::internal(error.to_string()))
    }

    /// Applies the configurations that are in this node's replica now.
    pub(super) async fn load_stored_configs(self: &Arc<Self>) -> Result<(), Failure> {
        self.run_blocking(|this| this.try_refresh_tenant_alertmanager_configs(None))
            .await?
    }

    /// Applies configuration changes made on any node, until this node stops.
    pub(super) async fn watch_changes(self: Arc<Self>) -> Result<(), Failure> {
        let mut changes = self.store.watch_coordination_store_changes();
        let mut applied_version = Ok(None);
        while changes.changed().await.is_ok() {
            let version = self.store.get(VERSION_KEY);
            if version != applied_version {
                self.run_blocking(|this| this.refresh_tenant_alertmanager_configs(None))
                    .await?;
                applied_version = version;
            }
        }
        Ok(())
    }
}

impl api::AlertmanagerConfigStore for TenantConfigs {
    fn get_alertmanager_config(&self, tenant: &TenantId) -> Result<Option<Vec<u8>>, Failure> {
        self.store.get(&tenant_alertmanager_config_key(tenant))
    }

    fn set_alertmanager_config(
        self: Arc<Self>,
        tenant: TenantId,
        document: Option<Vec<u8>>,
    ) -> BoxFuture<'static, Result<(), Failure>> {
        Box::pin(async move {
            let owner = tenant.clone();
            let plan = self.run_blocking(move |this| this.plan_change(&owner, document));
            let Transaction { conditions, writes } = plan.await?.map_err(Failure::invalid)?;
            self.store.compare_and_set(conditions, writes).await?;

            let name = tenant.as_str().as_bytes();
            let acting = ActingNodes::LeaseHolder(LEASE_NAME);
            self.store
                .activate_change(VERSION_KEY, LOAD_REQUEST, name, acting)
                .await
        })
    }
}

/// Loads a tenant's changed configuration for the node that is about to confirm the change.
struct LoadResponder(Weak<TenantConfigs>);

impl Responder for LoadResponder {
    fn respond(&self, tenant: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let stopping = || Failure::unavailable("the node is stopping", Duration::from_secs(1));
            let load = move |this: &TenantConfigs| {
                this.try_refresh_tenant_alertmanager_configs(None)?;
                let tenant = &*String::from_utf8_lossy(&tenant);
                let applied = this.applied.lock();
                if applied.sources.contains_key(tenant)
                    && !applied.tenants.configs.contains_key(tenant)
                {
                    return Err(Failure::invalid("failed to load it; see the node's log"));
                }
                Ok(Vec::new())
            };
            let configs = self.0.upgrade().ok_or_else(stopping)?;
            configs.run_blocking(load).await?
        })
    }
}
