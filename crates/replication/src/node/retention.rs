//! Reports the retention in force to writers and operators, and records the retention that this
//! node's flags request.

use std::collections::BTreeMap;

use model::{Failure, TenantId};
use storage::SelectorTable;

use crate::maintenance::retention::{
    PERSIST_INTERVAL, RetentionHorizon, duration_to_saturating_ms,
};
use crate::maintenance::retention_state::JITTER_MS;
use crate::maintenance::{retention_record, retention_report};
use crate::meta::members::{
    build_node_config_for_member_record, retention_rules_fingerprint_setting,
};
use crate::meta::settings::format_retention;
use crate::node::Replication;

impl Replication {
    /// Publishes the cluster settings that this node's flags and configuration file ask for, by
    /// key. For a missing key the node has no preference. A value takes effect once most nodes ask
    /// for it.
    pub fn publish_requested_cluster_settings(
        &self,
        requested: BTreeMap<String, String>,
        retention_rules: SelectorTable,
    ) {
        let mut requested =
            build_node_config_for_member_record(&self.parts.context.config, requested);
        requested.extend(retention_rules_fingerprint_setting(&retention_rules));
        requested.extend(super::cold::published_entry(
            self.parts.context.cold.is_enabled(),
        ));
        *self.parts.context.retention_rules.lock() = retention_rules;
        let mut current = self.parts.context.published_settings.lock();
        if *current != requested {
            *current = requested;
            drop(current);
            self.parts.membership.trigger_member_record_update();
        }
    }

    /// Returns the retention in force, formatted as Prometheus does: `15d or 10GiB`. Empty if
    /// nothing is deleted or no cluster is known yet. While a change that deletes data waits for
    /// its delay, the previous settings apply.
    pub fn format_effective_retention(&self) -> String {
        let Some(cluster) = self.parts.context.cluster.load_full() else {
            return String::new();
        };
        match retention_record::load_retention_record(&self.parts.context) {
            Some((_, state))
                if state.is_limit_suspended
                    || !retention_report::pending_retention_deletions(
                        &self.parts.local,
                        &cluster.settings,
                        &state,
                    )
                    .is_empty() =>
            {
                format_retention(state.retention.value, state.limit.value)
            }
            _ => cluster.settings.describe_retention(),
        }
    }

    /// Whether a replica of this node has ever had a series of `tenant`.
    pub fn stores_tenant(&self, tenant: &TenantId) -> bool {
        self.parts
            .local
            .ready_shards()
            .iter()
            .any(|(_, handle)| handle.shard.tenants().contains(tenant))
    }

    /// Returns a sentence for each pending, expected or recent deletion by retention, and for each
    /// problem of cold storage.
    pub fn retention_warnings(&self) -> Vec<String> {
        let context = &self.parts.context;
        let mut warnings = context.retention_warnings.lock().clone();
        warnings.extend(context.cold.warnings.lock().iter().cloned());
        warnings.extend(context.cold.restore_progress.lock().clone());
        warnings
    }

    /// Returns the reason to reject an import of `bytes` if `retention-size` would then delete
    /// history, or `None` if it fits.
    pub async fn try_reserve_import_disk_space(
        &self,
        bytes: u64,
    ) -> Result<Option<String>, Failure> {
        self.parts
            .import_budget
            .lock()
            .await
            .try_reserve_import_bytes(&self.parts.local, bytes)
            .await
    }

    /// Returns the oldest timestamp that retention currently keeps, and the time of the cluster's
    /// last retention check.
    pub fn oldest_retained_time_and_check_time(&self) -> RetentionHorizon {
        let Some((_, state)) = retention_record::load_retention_record(&self.parts.context) else {
            return RetentionHorizon {
                floor: i64::MIN,
                now: i64::MIN,
            };
        };
        // The stored time of the last retention check may be ahead of this node's clock because
        // some clock is wrong, which is detected within seconds. Reject no samples as too old
        // meanwhile, because they would be lost for good. The tolerance is as much as
        // [`RetentionState::resume_from_stored_retention_state`] may add to the stored time.
        let is_plausible = state.now
            <= self
                .parts
                .context
                .clock
                .now_ms()
                .saturating_add(duration_to_saturating_ms(PERSIST_INTERVAL) + 2 * JITTER_MS);
        RetentionHorizon {
            floor: if is_plausible {
                state.retention_floor()
            } else {
                i64::MIN
            },
            now: state.now,
        }
    }
}
