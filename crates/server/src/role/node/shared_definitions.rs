//! Connects the definitions that regions share to this cluster's stores of each kind.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use api::{AlertmanagerConfigStore as _, SavedRecords as _};
use definitions::{Key, Kind, LocalChange, Plan, Routes, Sharing, Store, Transaction};
use model::seam::BoxFuture;
use model::{Code, Failure, TenantId};
use prometheus_client::registry::Registry;
use replication::coordination::Coordinator;

use super::RunningNode;
use crate::role::alerting::tenants::TenantConfigs;
use crate::role::rules::stored::StoredRuleGroups;
use crate::role::saved_records::ReplicatedSavedRecords;

/// Creates the component, and lets it sync while this node leads the meta group.
pub(super) fn start_sharing(
    node: &Arc<RunningNode>,
    settings: &api::Settings,
    registry: &mut Registry,
) -> Arc<Sharing> {
    let (rules, configs) = node.rules.stores();
    let store = ClusterStore {
        node: Arc::downgrade(node),
        coordinator: node.replication.coordinator(),
        frontend: node.frontend.clone(),
        rules,
        configs,
        dashboards: ReplicatedSavedRecords::dashboards(&node.replication),
        mappings: ReplicatedSavedRecords::mappings(&node.replication),
    };
    let federation = node.regions.shard_reader();
    let cluster = definitions::Cluster {
        name: federation.local_name().map(str::to_owned),
        default_tenant: (settings.tenancy_enabled).then(|| settings.default_tenant.to_string()),
        store: Arc::new(store),
    };
    let weak = Arc::downgrade(node);
    let config = move || {
        let config = weak
            .upgrade()
            .map(|it| it.current.load().isobar.definitions.clone());
        config.unwrap_or_default()
    };
    let peers = Arc::new(api::RegionPeers(federation));
    let clock = Arc::clone(&node.clock);
    let sharing = Sharing::new(Some(cluster), peers, Arc::new(config), clock, registry);

    let weak = Arc::downgrade(node);
    tokio::spawn(Sharing::run(Arc::downgrade(&sharing), move || {
        weak.upgrade().is_some_and(|node| {
            let leader = node.replication.meta_leader().map(|(id, _)| id);
            node.readiness.lifecycle_state() == api::ReadyState::Ready
                && leader == Some(node.replication.node_id())
        })
    }));
    sharing
}

struct ClusterStore {
    node: Weak<RunningNode>,
    coordinator: Coordinator,
    frontend: query::Frontend,
    rules: StoredRuleGroups,
    configs: Arc<TenantConfigs>,
    dashboards: ReplicatedSavedRecords,
    mappings: ReplicatedSavedRecords,
}

impl ClusterStore {
    fn records_of(&self, kind: Kind) -> &ReplicatedSavedRecords {
        match kind {
            Kind::Dashboard => &self.dashboards,
            _ => &self.mappings,
        }
    }
}

impl Store for ClusterStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        self.coordinator.get(key)
    }

    fn list(&self, prefix: &[u8]) -> Result<Vec<Vec<u8>>, Failure> {
        let records = self.coordinator.list_entries_with_key_prefix(prefix)?;
        Ok(records.into_iter().map(|(_, value)| value).collect())
    }

    fn catch_up<'a>(&'a self, key: &'a [u8]) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(self.coordinator.catch_up_with_key(key))
    }

    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<bool, Failure>> {
        let Transaction { conditions, writes } = transaction;
        Box::pin(self.coordinator.compare_and_set(conditions, writes))
    }

    fn read_local(&self, key: &Key) -> Result<Option<Vec<u8>>, Failure> {
        let (Ok(tenant), Some(kind)) = (TenantId::new(&key.tenant), key.kind()) else {
            return Ok(None);
        };
        match kind {
            Kind::RuleGroup | Kind::Slo => self.rules.read_text(&tenant, key),
            Kind::Dashboard | Kind::Mapping => self.records_of(kind).get_record(&tenant, &key.name),
            Kind::AlertmanagerConfig => self.configs.get_alertmanager_config(&tenant),
        }
    }

    fn plan_local(&self, changes: &[LocalChange]) -> Result<Plan, Failure> {
        let (mut rules, mut records) = (self.rules.plan()?, BTreeMap::new());
        let (mut plan, mut parts) = (Plan::default(), Vec::new());
        plan.transaction.conditions = vec![self.configs.unchanged_condition()?];

        let mut add_change = |key: &Key, content: &Option<Vec<u8>>| {
            if let Some(content) = content {
                api::check_shared_definition(&self.frontend, key, content)
                    .map_err(Failure::invalid)?;
            }
            let tenant = TenantId::new(&key.tenant).map_err(Failure::invalid)?;
            match key.kind().ok_or_else(|| Failure::invalid("unknown kind"))? {
                Kind::RuleGroup | Kind::Slo => rules.set(&tenant, key, content.as_deref()),
                kind @ (Kind::Dashboard | Kind::Mapping) => {
                    let changes = match records.entry((kind.as_str(), tenant.clone())) {
                        Entry::Occupied(entry) => entry.into_mut(),
                        Entry::Vacant(entry) => entry.insert(self.records_of(kind).plan(&tenant)?),
                    };
                    (changes.set(&key.name, content.clone())).map_err(Failure::invalid)
                }
                Kind::AlertmanagerConfig => {
                    let change = self.configs.plan_change(&tenant, content.clone());
                    parts.push(change.map_err(Failure::invalid)?);
                    Ok(())
                }
            }
        };
        for (key, content) in changes {
            plan.rejections.push(match add_change(key, content) {
                Ok(()) => None,
                Err(failure) if failure.code == Code::Invalid => Some(failure.message),
                Err(failure) => return Err(failure),
            });
        }

        parts.push(rules.into_transaction());
        parts.extend(records.into_values().map(|it| it.into_transaction()));
        for Transaction { conditions, writes } in parts {
            plan.transaction.conditions.extend(conditions);
            plan.transaction.writes.extend(writes);
        }
        Ok(plan)
    }

    fn receiver_networks(&self, tenant: &str) -> BTreeSet<String> {
        let limits = self.frontend.tenant_limit_table();
        let networks = limits.for_tenant(tenant).allowed_receiver_networks.iter();
        (networks.map(|(address, bits)| format!("{address}/{bits}"))).collect()
    }

    fn routes(&self, tenant: &str) -> Result<Routes, Failure> {
        let own = self.read_local(&Key::new(tenant, Kind::AlertmanagerConfig, ""))?;
        let has_operator_routes = self.node.upgrade().is_some_and(|node| {
            let loaded = node.current.load();
            loaded.isobar.alertmanager_file.is_some()
                || !loaded.alerting_parts.is_empty()
                || loaded.alerting != Default::default()
        });
        Ok(match own {
            Some(_) => Routes::Own,
            None if has_operator_routes => Routes::Operator,
            None => Routes::None,
        })
    }
}
