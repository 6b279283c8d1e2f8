//! The top-level `isobar:` block, which holds all settings that Prometheus's file format lacks.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use backup::BackupSchedule;
use model::seam::HaConfig;
use model::time::format_duration;
use model::{LimitTable, Matcher, TenantId};
use operator::OperatorConfig;
use query::RegionConfig;

use crate::limits::MimirSettings;
use crate::section::Section;

/// The validated `isobar:` block. Absent keys are `None` or empty, in which case the flag or the
/// default applies.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Isobar {
    /// The name of the region that this cluster serves, from `isobar.region`.
    pub region: Option<String>,
    /// The values of the `cluster` and `query` keys, by the name of the corresponding flag.
    pub flags: BTreeMap<&'static str, String>,
    /// Whether the tenant is read from the request header.
    pub tenancy_enabled: Option<bool>,
    /// The tenant of requests that do not specify one.
    pub default_tenant: Option<TenantId>,
    /// The names that requests may give the one tenant while multi-tenancy is off.
    pub tenant_aliases: Vec<TenantId>,
    /// The default tenant limits and the per-tenant overrides.
    pub limits: Arc<LimitTable>,
    /// The settings for deduplicating samples from HA pairs of Prometheus servers.
    pub ha: HaConfig,
    /// The path of the built-in Alertmanager's configuration file.
    pub alertmanager_file: Option<PathBuf>,
    /// Alerting settings that the Alertmanager file format lacks.
    pub alerting: alert::Extras,
    /// The settings of the alerts that nodes send without rules.
    pub built_in_alerts: crate::BuiltInAlerts,
    /// The regions that this node sends federated queries to.
    pub regions: Vec<RegionConfig>,
    /// How this cluster or frontend shares what tenants store with those regions.
    pub definitions: definitions::Config,
    /// The patterns of the rule files that are evaluated across regions.
    pub global_rule_files: Vec<(String, ruler::RuleScope)>,
    /// The patterns of local and global SLO files.
    pub slo_files: Vec<(String, ruler::RuleScope)>,
    /// The period of SLOs that do not specify their own.
    pub slo_period: ruler::SloPeriod,
    /// The `isobar.ui` settings: the dashboards and services that the web UI shows.
    pub ui: crate::UiConfig,
    /// The Prometheus Operator objects that add jobs, rules and routes.
    pub operator: Option<OperatorConfig>,
    /// The retention rules. The first rule that matches a series sets its retention.
    pub retention: Vec<RetentionRule>,
    /// The rules of `isobar.stream_aggregation`, which aggregate samples as they are ingested.
    pub aggregations: Vec<ruler::Aggregation>,
    /// The schedule of automatic backups, or `None` if `isobar.backup` is absent.
    pub backup: Option<BackupSchedule>,
    /// The settings of `isobar.restore`, if it is present.
    pub restore: Option<backup::RestoreSettings>,
    /// The settings of `isobar.cold_storage`, if it is present.
    pub cold_storage: Option<cold_storage::ColdSettings>,
}

impl Isobar {
    /// Returns all retention rules, including those derived from `keep_input_for`.
    pub fn retention_rules(&self, default_tenant: &TenantId) -> Vec<RetentionRule> {
        crate::aggregation::retention::merge_retention_rules(
            &self.aggregations,
            &self.retention,
            default_tenant,
        )
    }
}

/// An entry of `isobar.retention`, which sets the retention of the series that it matches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetentionRule {
    /// The tenant that the rule applies to; `None` matches every tenant.
    pub tenant: Option<TenantId>,
    /// The series that the rule applies to; an empty list matches every series.
    pub matchers: Vec<Matcher>,
    /// How long the samples of matching series are kept, in milliseconds.
    pub time_ms: i64,
    /// The keys under which stream aggregations store the time up to which they have aggregated
    /// their input. A sample may expire only after all of these times have passed it; see
    /// [`ruler::Aggregation::input_expiry_watermark_key`].
    pub waits_for: Vec<String>,
}

/// Keys of `isobar.cluster` that take a plain value, with their flags.
const CLUSTER_KEYS: [(&str, &str); 6] = [
    ("name", "cluster.name"),
    ("listen_address", "cluster.listen-address"),
    ("advertise_address", "cluster.advertise-address"),
    ("bootstrap_expect", "cluster.bootstrap-expect"),
    ("replication_factor", "cluster.replication-factor"),
    ("shards", "cluster.shards"),
];

/// Keys of `isobar.cluster` that name a file, with their flags.
const CLUSTER_FILE_KEYS: [(&str, &str); 4] = [
    ("secret_file", "cluster.secret-file"),
    ("tls_cert_file", "cluster.tls.cert-file"),
    ("tls_key_file", "cluster.tls.key-file"),
    ("tls_ca_file", "cluster.tls.ca-file"),
];

/// Reads the `isobar:` block.
pub(crate) fn read_isobar_block(top: &mut Section<'_>) -> Isobar {
    let mut isobar = Isobar::default();
    let Some(mut block) = top.subsection("isobar") else {
        return isobar;
    };

    isobar.region = block.read_text("region");
    read_cluster_section(&mut block, &mut isobar);
    let mut mimir = MimirSettings::default();
    read_tenancy_section(&mut block, &mut isobar, &mut mimir);

    block.read_subsections("retention", "empty or null section in retention", |mut item| {
        let rule = read_retention_rule(&mut item);
        let shadows_rule = |earlier: &RetentionRule| {
            (earlier.tenant.is_none() || earlier.tenant == rule.tenant)
                && earlier.matchers.iter().all(|matcher| rule.matchers.contains(matcher))
        };
        if let Some(index) = isobar.retention.iter().position(shadows_rule) {
            item.reader.report_warning(
                item.value_position("time"),
                &format!(
                    "this retention rule has no effect: rule {} comes first and matches all its series",
                    index + 1
                ),
            );
        }
        isobar.retention.push(rule);
        item.into_effective_config()
    });

    isobar.retention.append(&mut mimir.retention);

    isobar.aggregations =
        crate::aggregation::read_stream_aggregation_configs(&mut block, &isobar.retention);
    isobar.backup = crate::backup::read_backup_schedule(&mut block);
    isobar.restore = crate::backup::read_restore_settings(&mut block);
    isobar.cold_storage = crate::cold_storage::read_cold_storage(&mut block);
    isobar.ha = read_ha_section(&mut block);
    mimir.check_ha_deduplication(&block, isobar.ha.enabled);
    if isobar.ha.enabled {
        let limits = Arc::make_mut(&mut isobar.limits);
        crate::limits::exempt_ha_replica_labels_from_relabeling(limits, &isobar.ha);
    }
    read_query_section(&mut block, &mut isobar);

    let slo_files = crate::read_file_globs_from_config(&mut block, "slo_files", "SLO").into_iter();
    isobar.slo_files = slo_files
        .map(|pattern| (pattern, ruler::RuleScope::Local))
        .collect();
    isobar.slo_period = crate::slo_files::read_default_slo_period(&mut block);
    crate::federation::read_federation_config(&mut block, &mut isobar);
    isobar.ui = crate::ui::read_ui_config(&mut block);
    isobar.operator = crate::operator::read_prometheus_operator_config(&mut block);
    isobar.alertmanager_file =
        block.read_file_path("alertmanager_file", "alertmanager configuration");
    isobar.alerting = crate::alerting::read_receiver_fallback_and_delivery_config(&mut block);
    isobar.built_in_alerts = crate::built_in_alerts::read_built_in_alerts(&mut block);

    let effective = block.into_effective_config();
    top.record_effective_value("isobar", effective);
    isobar
}

fn read_retention_rule(item: &mut Section<'_>) -> RetentionRule {
    let selector = item.read_text("match");
    let tenant = item.read_text("tenant");
    let time_ms = item.read_duration_or("time", 0);
    if selector.is_none() && tenant.is_none() {
        item.report_validation_error("match", "a retention rule requires a match or a tenant");
    }
    if time_ms == 0 {
        item.report_validation_error("time", "a retention rule requires a time");
    }

    let matchers = selector
        .map(|text| promql::parse_selector(&text, &promql::ParseOptions::default()))
        .transpose();
    let matchers = matchers.map_err(|error| {
        item.report_validation_error(
            "match",
            format!("invalid selector in a retention rule: {error}"),
        )
    });
    let tenant = tenant.and_then(|name| {
        TenantId::new(&name)
            .map_err(|error| item.report_validation_error("tenant", error))
            .ok()
    });

    RetentionRule {
        tenant,
        matchers: matchers.ok().flatten().unwrap_or_default(),
        time_ms,
        waits_for: Vec::new(),
    }
}

fn read_ha_section(block: &mut Section<'_>) -> HaConfig {
    let Some(mut section) = block.subsection("ha") else {
        return HaConfig::default();
    };
    let ha = HaConfig {
        enabled: section.read_bool_or("enabled", false),
        cluster_label: section
            .read_text("cluster_label")
            .filter(|name| !name.is_empty()),
        replica_label: section
            .read_text("replica_label")
            .filter(|name| !name.is_empty()),
    };

    match ha.replica_label.as_deref().filter(|_| ha.enabled) {
        Some(name @ (model::METRIC_NAME | "job" | "instance" | "le" | "quantile")) => {
            section.report_validation_error(
                "replica_label",
                format!("removing the label {name} would merge different series"),
            );
        }
        Some(name) if ha.cluster_labels().any(|cluster| cluster == name) => {
            section.report_validation_error(
                "replica_label",
                format!("the label {name} cannot name both the pair and the replica"),
            );
        }
        _ => {}
    }

    let effective = section.into_effective_config();
    block.record_effective_value("ha", effective);
    ha
}

fn read_cluster_section(block: &mut Section<'_>, isobar: &mut Isobar) {
    let Some(mut cluster) = block.subsection("cluster") else {
        return;
    };
    let join = match cluster
        .consume_non_null_yaml_value("join")
        .map(|node| &node.kind)
    {
        Some(golang::yaml::Kind::List(_)) => Some(cluster.read_text_list("join").join(",")),
        _ => cluster.read_text("join"),
    };
    let plain = CLUSTER_KEYS.map(|(key, flag)| (key, flag, cluster.read_text(key)));
    for (key, flag, value) in plain.into_iter().chain([("join", "cluster.join", join)]) {
        let Some(value) = value.filter(|value| !value.is_empty()) else {
            continue;
        };
        match crate::flags::validate_command_line_flag_value(flag, &value) {
            Ok(()) => drop(isobar.flags.insert(flag, value)),
            Err(error) => cluster.report_validation_error(key, error),
        }
    }

    for (key, flag) in CLUSTER_FILE_KEYS {
        let path = cluster.read_file_path(key, "cluster credentials");
        isobar
            .flags
            .extend(path.map(|path| (flag, path.to_string_lossy().into_owned())));
    }
    if cluster.read_bool("insecure") == Some(true) {
        isobar.flags.insert("cluster.insecure", true.to_string());
    }

    let effective = cluster.into_effective_config();
    block.record_effective_value("cluster", effective);
}

fn read_tenancy_section(block: &mut Section<'_>, isobar: &mut Isobar, mimir: &mut MimirSettings) {
    let Some(mut tenancy) = block.subsection("tenancy") else {
        return;
    };

    isobar.tenancy_enabled = tenancy.read_bool("enabled");
    if let Some(name) = tenancy.read_text("default") {
        match TenantId::new(&name) {
            Ok(tenant) => isobar.default_tenant = Some(tenant),
            Err(error) => tenancy.report_validation_error("default", error),
        }
    }
    for name in tenancy.read_text_list("aliases") {
        match TenantId::new(&name) {
            Ok(tenant) => isobar.tenant_aliases.push(tenant),
            Err(error) => tenancy.report_validation_error("aliases", error),
        }
    }
    isobar.limits = Arc::new(crate::limits::read_default_and_per_tenant_limits(
        &mut tenancy,
        mimir,
    ));
    let effective = tenancy.into_effective_config();
    block.record_effective_value("tenancy", effective);
}

fn read_query_section(block: &mut Section<'_>, isobar: &mut Isobar) {
    let Some(mut query) = block.subsection("query") else {
        return;
    };
    let flags = [
        (
            "query.timeout",
            format_duration(query.read_positive_duration_or("timeout", 0)),
        ),
        (
            "query.lookback-delta",
            format_duration(query.read_positive_duration_or("lookback_delta", 0)),
        ),
        (
            "query.max-memory",
            query.read_size_or("max_memory", 0).to_string(),
        ),
        (
            "query.max-concurrency",
            query.read_number_or("max_concurrency", 0).to_string(),
        ),
        (
            "query.max-length",
            query.read_number_or("max_text_bytes", 0).to_string(),
        ),
    ];
    let limits = ["max_memory", "max_concurrency", "max_text_bytes"];
    for (key, (_, value)) in limits.into_iter().zip(&flags[2..]) {
        if value == "0" && query.has_value(key) {
            query.report_validation_error(key, format!("{key} must be greater than 0"));
        }
    }
    // An absent key is read as zero, and sets no flag.
    isobar.flags.extend(
        flags
            .into_iter()
            .filter(|(_, value)| value != "0" && value != "0s"),
    );

    // Here, zero is a value: it turns the cache off.
    let has_cache_size = query.has_value("cache_size");
    let cache_size = query.read_size_or("cache_size", 0).to_string();
    (isobar.flags).extend(has_cache_size.then_some(("query.cache-size", cache_size)));

    let effective = query.into_effective_config();
    block.record_effective_value("query", effective);
}
