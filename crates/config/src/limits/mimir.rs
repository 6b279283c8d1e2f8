//! Mimir's tenant settings that are not simply other names of Isobar's limits.

use model::TenantId;

use crate::isobar::RetentionRule;
use crate::section::{ConfigPosition, Section};

/// The prefixes of Mimir's settings for components that Isobar does not have.
const PREFIXES_WITHOUT_EFFECT: [&str; 12] = [
    "active_series_",
    "cardinality_analysis_",
    "compactor_",
    "cost_attribution_",
    "early_head_compaction_",
    "ha_tracker_",
    "ingest_storage_",
    "otel_",
    "query_sharding_",
    "results_cache_ttl",
    "s3_sse_",
    "store_gateway_",
];

/// Mimir's other settings that have no equivalent among a tenant's limits.
const KEYS_WITHOUT_EFFECT: &[&str] = &[
    "alertmanager_max_alerts_size_bytes",
    "alertmanager_max_config_size_bytes",
    "alertmanager_max_dispatcher_aggregation_groups",
    "alertmanager_max_silence_size_bytes",
    "alertmanager_max_template_size_bytes",
    "alertmanager_max_templates_count",
    "alertmanager_notification_rate_limit",
    "alertmanager_notification_rate_limit_per_integration",
    "alertmanager_receivers_firewall_block_cidr_networks",
    "alertmanager_receivers_firewall_block_private_addresses",
    "align_queries_with_step",
    "blocked_requests",
    "cache_unaligned_requests",
    "creation_grace_period",
    "enabled_promql_experimental_functions",
    "enforce_metadata_metric_name",
    "ha_max_clusters",
    "ignore_ooo_exemplars",
    "ingestion_burst_factor",
    "ingestion_partitions_tenant_shard_size",
    "ingestion_tenant_shard_size",
    "label_names_and_values_results_max_size_bytes",
    "label_values_max_cardinality_label_names_per_request",
    "limited_queries",
    "max_cache_freshness",
    "max_cost_attribution_cardinality",
    "max_estimated_fetched_chunks_per_query_multiplier",
    "max_exemplars_per_series_per_request",
    "max_fetched_chunk_bytes_per_query",
    "max_fetched_chunks_per_query",
    "max_global_exemplars_per_user",
    "max_global_metadata_per_metric",
    "max_label_names_limit",
    "max_label_names_per_info_series",
    "max_label_values_limit",
    "max_labels_query_length",
    "max_metadata_length",
    "max_native_histogram_buckets",
    "max_partial_query_length",
    "max_queriers_per_tenant",
    "max_query_expression_size_bytes",
    "max_query_lookback",
    "max_query_parallelism",
    "max_series_query_limit",
    "name_validation_scheme",
    "native_histograms_ingestion_enabled",
    "out_of_order_blocks_external_label_enabled",
    "out_of_order_time_window",
    "past_grace_period",
    "promote_otel_resource_attributes",
    "query_ingesters_within",
    "reduce_native_histogram_over_max_buckets",
    "request_burst_size",
    "request_rate",
    "ruler_alerting_rules_evaluation_enabled",
    "ruler_evaluation_delay_duration",
    "ruler_max_independent_rule_evaluation_concurrency_per_tenant",
    "ruler_max_rule_groups_per_tenant_by_namespace",
    "ruler_max_rules_per_rule_group_by_namespace",
    "ruler_protected_namespaces",
    "ruler_recording_rules_evaluation_enabled",
    "ruler_sync_rules_on_changes_enabled",
    "ruler_tenant_shard_size",
    "separate_metrics_group_label",
    "split_instant_queries_by_interval",
];

const RETENTION_KEY: &str = "compactor_blocks_retention_period";
const HA_KEY: &str = "accept_ha_samples";

/// Mimir's tenant settings whose equivalent in Isobar is outside the limits.
#[derive(Default)]
pub(crate) struct MimirSettings {
    /// The rules that `compactor_blocks_retention_period` stands for, with the default last.
    pub(crate) retention: Vec<RetentionRule>,
    /// The value and the position of each `accept_ha_samples`.
    accepts_ha_samples: Vec<(bool, ConfigPosition)>,
}

impl MimirSettings {
    /// Reads the settings in the limits of `tenant`, or in the default limits if it is `None`.
    pub(super) fn read_from_limits(
        &mut self,
        section: &mut Section<'_>,
        tenant: Option<&TenantId>,
    ) {
        // Only keys that are present are read. An absent key that is read becomes a "did you mean"
        // suggestion for mistyped keys.
        for key in section.keys_matching(|_| true) {
            match key {
                RETENTION_KEY => self.read_retention_period(section, tenant.cloned()),
                HA_KEY => {
                    let position = section.value_position(key);
                    let value = section.read_bool(key);
                    self.accepts_ha_samples
                        .extend(value.map(|value| (value, position)));
                }
                _ if is_without_effect(key) => {
                    section.record_key_without_effect(key);
                    section.read_unvalidated_value(key);
                }
                _ => {}
            }
        }
    }

    fn read_retention_period(&mut self, section: &mut Section<'_>, tenant: Option<TenantId>) {
        match section.read_duration_or(RETENTION_KEY, 0) {
            0 => section.report_validation_error(
                RETENTION_KEY,
                format!("{RETENTION_KEY} cannot be unlimited: set a long time, such as 100y"),
            ),
            time_ms => self.retention.insert(
                0,
                RetentionRule {
                    tenant,
                    matchers: Vec::new(),
                    time_ms,
                    waits_for: Vec::new(),
                },
            ),
        }
    }

    /// Compares each `accept_ha_samples` with `isobar.ha.enabled`, which decides for all tenants.
    pub(crate) fn check_ha_deduplication(&self, block: &Section<'_>, is_enabled: bool) {
        for (is_accepted, position) in &self.accepts_ha_samples {
            match (is_accepted, is_enabled) {
                (true, false) => block.reader.report_validation_error(
                    *position,
                    format!("{HA_KEY} requires isobar.ha.enabled: true; without it, sums double"),
                ),
                (false, true) => block.reader.report_warning(
                    *position,
                    &format!("{HA_KEY}: false has no effect: isobar.ha applies to all tenants"),
                ),
                _ => {}
            }
        }
    }
}

fn is_without_effect(key: &str) -> bool {
    // A misspelled retention period must be rejected, because ignoring it would delete samples.
    let has_prefix =
        |prefix: &&str| key.starts_with(prefix) && !key.starts_with("compactor_blocks");
    KEYS_WITHOUT_EFFECT.contains(&key) || PREFIXES_WITHOUT_EFFECT.iter().any(has_prefix)
}
