//! The Alertmanager configurations of tenants. They are in the coordination store, so all nodes have the same.
//!
//! | key | value |
//! |---|---|
//! | `alertmanager/config/TENANT` | the document as it was posted |
//! | `alertmanager/version` | different after each change |

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use alert::{TenantConfig, Tenants};
use http_client::Firewall;
use model::seam::{BoxFuture, Clock};
use model::{Failure, LimitTable, TenantId};
use parking_lot::Mutex;
use replication::coordination::Coordinator;

use super::senders::Senders;

const PREFIX: &str = "alertmanager/config/";
const VERSION: &[u8] = b"alertmanager/version";
/// How long a change waits to be visible on the node that made it.
const VISIBLE: Duration = Duration::from_secs(1);

pub(super) struct TenantConfigs {
    store: Coordinator,
    alerting: alert::Alerting,
    clock: Arc<dyn Clock>,
    applied: Mutex<AppliedConfigs>,
}

#[derive(Default)]
struct AppliedConfigs {
    tenants: Tenants,
    version: Option<Vec<u8>>,
    /// What each configuration was built from.
    sources: BTreeMap<TenantId, (Vec<u8>, Firewall)>,
}

fn key(tenant: &TenantId) -> Vec<u8> {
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
            tenants: Tenants { is_enabled, ..Tenants::default() },
            ..AppliedConfigs::default()
        };
        alerting.set_tenants(applied.tenants.clone());
        Arc::new(Self { store, alerting, clock: Arc::clone(clock), applied: Mutex::new(applied) })
    }

    fn build(&self, tenant: &TenantId, document: &[u8], firewall: &Firewall) -> Result<TenantConfig, String> {
        let parsed = config::alertmanager::read_of_tenant(
            str::from_utf8(document).map_err(|error| error.to_string())?,
        )?;
        let senders = Senders::new(Arc::clone(&self.clock), firewall.clone());
        senders.set(senders.read(&parsed.0)?);
        for warning in parsed.0.warnings.iter().chain(&parsed.0.not_active) {
            tracing::warn!(%tenant, %warning, "mistake or inactive setting in a tenant's Alertmanager configuration");
        }
        Ok(TenantConfig::new(tenant, parsed, Arc::new(senders), firewall.clone()))
    }

    /// Applies the stored configurations that have changed, and `limits` if given. Blocks.
    pub(super) fn refresh(&self, limits: Option<&Arc<LimitTable>>) {
        if let Err(error) = self.try_refresh(limits) {
            tracing::warn!(%error, "failed to read the Alertmanager configurations of tenants");
        }
    }

    fn try_refresh(&self, limits: Option<&Arc<LimitTable>>) -> Result<(), Failure> {
        let AppliedConfigs { tenants, version, sources } = &mut *self.applied.lock();
        let stored = self.store.get(VERSION)?;
        if stored == *version && limits.is_none_or(|limits| *limits == tenants.limits) {
            return Ok(());
        }
        tenants.limits = Arc::clone(limits.unwrap_or(&tenants.limits));
        let records = if tenants.is_enabled { self.store.read(PREFIX.as_bytes())? } else { Vec::new() };
        let before = std::mem::take(sources);
        for (key, document) in records {
            let Ok(tenant) = TenantId::new(&String::from_utf8_lossy(&key[PREFIX.len()..])) else { continue };
            let source = (
                document,
                Firewall::public_and(&tenants.limits.of(tenant.as_str()).allowed_receiver_networks),
            );
            if before.get(&tenant) != Some(&source) {
                let built = self.build(&tenant, &source.0, &source.1).inspect_err(|error| {
                    tracing::error!(%tenant, %error, "failed to load a tenant's Alertmanager configuration; its alerts follow isobar.alertmanager_file");
                });
                tenants.configs.remove(&tenant);
                tenants.configs.extend(built.map(|config| (tenant.clone(), Arc::new(config))));
            }
            sources.insert(tenant, source);
        }
        tenants.configs.retain(|tenant, _| sources.contains_key(tenant));
        self.alerting.set_tenants(tenants.clone());
        *version = stored;
        Ok(())
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let this = Arc::clone(self);
        tokio::task::spawn_blocking(move || work(&this))
            .await
            .map_err(|error| Failure::internal(error.to_string()))
    }

    /// Follows the changes made on any node.
    pub(super) async fn follow(self: Arc<Self>) -> Result<(), Failure> {
        let (mut changes, mut known) = (self.store.changes(), Ok(None));
        while changes.changed().await.is_ok() {
            let version = self.store.get(VERSION);
            if version != known {
                self.blocking(|this| this.refresh(None)).await?;
                known = version;
            }
        }
        Ok(())
    }
}

impl api::AlertmanagerConfigStore for TenantConfigs {
    fn get(&self, tenant: &TenantId) -> Result<Option<Vec<u8>>, Failure> {
        self.store.get(&key(tenant))
    }

    fn set(
        self: Arc<Self>,
        tenant: TenantId,
        document: Option<Vec<u8>>,
    ) -> BoxFuture<'static, Result<(), Failure>> {
        Box::pin(async move {
            let key = key(&tenant);
            if let Some(document) = document.clone() {
                let built =
                    self.blocking(move |this| this.build(&tenant, &document, &Firewall::public_and(&[])));
                built.await?.map_err(|error| {
                    Failure::invalid(format!("invalid Alertmanager configuration: {error}"))
                })?;
            }
            let (version, mut changes) =
                (RandomState::new().hash_one(0).to_string().into_bytes(), self.store.changes());
            self.store
                .change(Vec::new(), vec![(key.clone(), document.clone()), (VERSION.to_vec(), Some(version))])
                .await?;
            let visible = async {
                while self.store.get(&key).as_ref() != Ok(&document) && changes.changed().await.is_ok() {}
            };
            // It is committed in any case, and a later change may have replaced it.
            let _ = tokio::time::timeout(VISIBLE, visible).await;
            self.blocking(|this| this.refresh(None)).await
        })
    }
}
