//! The retention in force, for writers and operators, and the retention that this node's flags request.

use std::collections::BTreeMap;

use model::{Failure, TenantId};
use storage::SelectorTable;

use crate::maintenance::retention::{RetentionHorizon, STORE, ms};
use crate::maintenance::retention_state::JITTER_MS;
use crate::maintenance::{retention_record, retention_report};
use crate::meta::members::{rules_entry, said};
use crate::meta::settings::words;
use crate::node::Replication;

impl Replication {
    /// Takes note that this node's flags and file now ask for these settings, by key; where a key is missing they ask for
    /// nothing. They take effect once most nodes ask for the same.
    pub fn ask_settings(&self, asked: BTreeMap<String, String>, retention_rules: SelectorTable) {
        let mut asked = said(&self.parts.context.config, asked);
        asked.extend(rules_entry(&retention_rules));
        *self.parts.context.retention_rules.lock() = retention_rules;
        let mut own = self.parts.context.own.lock();
        if *own != asked {
            *own = asked;
            drop(own);
            self.parts.membership.announce_again();
        }
    }

    /// What the cluster keeps, in upstream's words: `15d or 10GiB`; empty where nothing is deleted, or no cluster known yet.
    /// While settings wait that delete something, those before them hold.
    pub fn retention_words(&self) -> String {
        let Some(cluster) = self.parts.context.cluster.load_full() else { return String::new() };
        match retention_record::stored(&self.parts.context) {
            Some((_, kept))
                if kept.is_limit_suspended
                    || !retention_report::pending(&self.parts.local, &cluster.settings, &kept).is_empty() =>
            {
                words(kept.retention.value, kept.limit.value)
            }
            _ => cluster.settings.kept(),
        }
    }

    /// Whether a replica of this node has ever had a series of `tenant`.
    pub fn stores_tenant(&self, tenant: &TenantId) -> bool {
        self.parts.local.ready_shards().iter().any(|(_, handle)| handle.shard.tenants().contains(tenant))
    }

    /// Pending, expected and recent deletions, a sentence each.
    pub fn retention_warnings(&self) -> Vec<String> {
        self.parts.context.retention_warnings.lock().clone()
    }

    /// Why `bytes` more must not be imported: `retention-size` would then delete history. `None` if they fit.
    pub async fn check_import_space(&self, bytes: u64) -> Result<Option<String>, Failure> {
        self.parts.import_budget.lock().await.take(&self.parts.local, bytes).await
    }

    /// What is too old just now, and how late it is.
    pub fn horizon(&self) -> RetentionHorizon {
        let Some((_, kept)) = retention_record::stored(&self.parts.context) else {
            return RetentionHorizon { floor: i64::MIN, now: i64::MIN };
        };
        // A time that this node's clock has not reached may be that of a wrong one, which is found out within seconds: what
        // is refused is lost for good, what is kept is not. A record that was gone on with may be ahead by as much as
        // [`RetentionState::resume`] believes.
        let reached = kept.now <= self.parts.context.clock.now_ms().saturating_add(ms(STORE) + 2 * JITTER_MS);
        RetentionHorizon { floor: if reached { kept.floor() } else { i64::MIN }, now: kept.now }
    }
}
