//! The dashboards and mappings that users have saved. They are in the coordination store, so they
//! are on all nodes and in backups.
//!
//! | key | value |
//! |---|---|
//! | `dashboards/saved/TENANT/UID` | the dashboard's list entry as JSON, a newline, and its text in gzip |
//! | `mappings/saved/TENANT/NAME` | the mapping of a service as JSON |
//! | `KIND/version/TENANT` | a random value that is replaced on every change, which serializes the changes |

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use api::SavedRecords;
use definitions::Transaction;
use model::seam::BoxFuture;
use model::{Failure, TenantId};
use replication::Replication;
use replication::coordination::Coordinator;

/// The limits of a tenant. Every node keeps all records, and listing reads those of a tenant.
const MAX_RECORDS: usize = 500;
const MAX_TOTAL_MIB: usize = 16;
const CHANGE_TRIES: usize = 20;

pub(super) struct ReplicatedSavedRecords {
    /// The plural that begins the keys, and names the records in errors.
    kind: &'static str,
    coordinator: Coordinator,
}

impl ReplicatedSavedRecords {
    pub(super) fn dashboards(replication: &Replication) -> Self {
        let (kind, coordinator) = ("dashboards", replication.coordinator());
        Self { kind, coordinator }
    }

    pub(super) fn mappings(replication: &Replication) -> Self {
        let (kind, coordinator) = ("mappings", replication.coordinator());
        Self { kind, coordinator }
    }

    fn record_key(&self, tenant: &TenantId, uid: &str) -> Vec<u8> {
        format!("{}/saved/{tenant}/{}", self.kind, golang::query_escape(uid)).into_bytes()
    }

    fn version_key(&self, tenant: &TenantId) -> Vec<u8> {
        format!("{}/version/{tenant}", self.kind).into_bytes()
    }

    /// Begins a change of the records of `tenant`.
    pub(super) fn plan(&self, tenant: &TenantId) -> Result<RecordChanges<'_>, Failure> {
        let version_key = self.version_key(tenant);
        let version = self.coordinator.get(&version_key)?;
        let records = self.list_records(tenant)?.into_iter();
        Ok(RecordChanges {
            store: self,
            tenant: tenant.clone(),
            sizes: records.map(|(uid, record)| (uid, record.len())).collect(),
            transaction: Transaction {
                conditions: vec![(version_key, version)],
                writes: Vec::new(),
            },
        })
    }
}

/// Changes of a tenant's records that are committed together.
pub(super) struct RecordChanges<'s> {
    store: &'s ReplicatedSavedRecords,
    tenant: TenantId,
    /// The size of each record after the changes.
    sizes: BTreeMap<String, usize>,
    transaction: Transaction,
}

impl RecordChanges<'_> {
    /// Sets or deletes a record. Fails if the tenant would exceed its limits.
    pub(super) fn set(&mut self, uid: &str, record: Option<Vec<u8>>) -> Result<(), String> {
        if let Some(record) = &record {
            let others = self.sizes.iter().filter(|(other, _)| *other != uid);
            let (count, bytes) = others.fold((0, 0), |sum, (_, size)| (sum.0 + 1, sum.1 + size));
            if count >= MAX_RECORDS || bytes + record.len() > MAX_TOTAL_MIB << 20 {
                return Err(format!(
                    "tenant {} can save at most {MAX_RECORDS} {}, of {MAX_TOTAL_MIB} MiB in total after compression; delete some first",
                    self.tenant, self.store.kind
                ));
            }
            self.sizes.insert(uid.to_owned(), record.len());
        } else {
            self.sizes.remove(uid);
        }
        let key = self.store.record_key(&self.tenant, uid);
        self.transaction.writes.push((key, record));
        Ok(())
    }

    pub(super) fn into_transaction(mut self) -> Transaction {
        if !self.transaction.writes.is_empty() {
            let version = RandomState::new().hash_one(0).to_string().into_bytes();
            let key = self.store.version_key(&self.tenant);
            self.transaction.writes.push((key, Some(version)));
        }
        self.transaction
    }
}

impl SavedRecords for ReplicatedSavedRecords {
    fn catch_up<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            self.coordinator
                .catch_up_with_key(&self.version_key(tenant))
                .await
        })
    }

    fn list_records(&self, tenant: &TenantId) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let prefix = self.record_key(tenant, "");
        let entries = self
            .coordinator
            .list_entries_with_key_prefix(&prefix)?
            .into_iter();
        Ok(entries
            .map(|(key, record)| {
                let escaped = String::from_utf8_lossy(&key[prefix.len()..]);
                let uid = golang::query_unescape(&escaped).unwrap_or_else(|_| escaped.to_string());
                (uid, record)
            })
            .collect())
    }

    fn get_record(&self, tenant: &TenantId, uid: &str) -> Result<Option<Vec<u8>>, Failure> {
        self.coordinator.get(&self.record_key(tenant, uid))
    }

    fn compare_and_set_record<'a>(
        &'a self,
        tenant: &'a TenantId,
        uid: &'a str,
        expected: Option<Vec<u8>>,
        record: Option<Vec<u8>>,
    ) -> BoxFuture<'a, Result<bool, Failure>> {
        Box::pin(async move {
            let key = self.record_key(tenant, uid);
            let version_key = self.version_key(tenant);
            for _ in 0..CHANGE_TRIES {
                let mut changes = self.plan(tenant)?;
                let current = self.coordinator.get(&key)?;
                // An earlier attempt may have been committed although its response was lost.
                if current != expected && current != record {
                    return Ok(false);
                }
                changes.set(uid, record.clone()).map_err(Failure::invalid)?;

                let Transaction { conditions, writes } = changes.into_transaction();
                let is_committed = self.coordinator.compare_and_set(conditions, writes).await?;
                self.coordinator.catch_up_with_key(&version_key).await?;
                if is_committed {
                    return Ok(true);
                }
            }
            let message = format!("{} are being changed concurrently; try again", self.kind);
            Err(Failure::unavailable(message, Duration::from_secs(1)))
        })
    }
}
