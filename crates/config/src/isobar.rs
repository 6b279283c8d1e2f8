//! The top-level block `isobar:`, which holds everything that upstream's file has no place for.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use model::seam::HaConfig;
use model::time::format_duration;
use model::{LimitTable, Matcher, TenantId};
use query::RegionConfig;

use crate::backup::BackupSchedule;
use crate::operator::OperatorConfig;
use crate::section::Section;

/// The block, checked. What is absent is `None` or empty: the flag or the default decides then.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Isobar {
    /// Name of the region that this cluster is.
    pub region: Option<String>,
    /// Values of the `cluster` and `query` keys, by the name of the flag that each stands for.
    pub flags: BTreeMap<&'static str, String>,
    /// Take the tenant from the header.
    pub tenancy_enabled: Option<bool>,
    /// The tenant of requests that name none.
    pub default_tenant: Option<TenantId>,
    /// The limits of tenants.
    pub limits: Arc<LimitTable>,
    /// Deduplication of HA pairs.
    pub ha: HaConfig,
    /// Configuration of the built-in alertmanager.
    pub alertmanager_file: Option<PathBuf>,
    /// What that has no place for.
    pub alerting: alert::Extras,
    /// Regions that queries are about.
    pub regions: Vec<RegionConfig>,
    /// The patterns of rule files that are evaluated over them.
    pub global_rule_files: Vec<(String, ruler::RuleScope)>,
    /// The patterns of local and global SLO files.
    pub slo_files: Vec<(String, ruler::RuleScope)>,
    /// The period of the SLOs that set none.
    pub slo_period: ruler::SloPeriod,
    /// Dashboards and services.
    pub ui: crate::UiConfig,
    /// Objects that add jobs, rules and routes.
    pub operator: Option<OperatorConfig>,
    /// The first rule that matches a series sets its retention.
    pub retention: Vec<RetentionRule>,
    /// Stream aggregation.
    pub aggregations: Vec<ruler::Aggregation>,
    /// Scheduled backups.
    pub backup: Option<BackupSchedule>,
}

impl Isobar {
    /// All retention rules, with those of `keep_input_for`.
    pub fn retention_rules(&self, default_tenant: &TenantId) -> Vec<RetentionRule> {
        crate::aggregation::retention::merge(&self.aggregations, &self.retention, default_tenant)
    }
}

/// An entry of `isobar.retention`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetentionRule {
    /// `None` matches every tenant.
    pub tenant: Option<TenantId>,
    /// None match every series.
    pub matchers: Vec<Matcher>,
    /// How long samples are kept, ms.
    pub time_ms: i64,
    /// The watermarks of the aggregations that have to pass a sample before it expires; see [`ruler::Aggregation::watermark_key`].
    pub waits_for: Vec<String>,
}

/// Keys of `isobar.cluster` that take a plain value, with their flags.
const CLUSTER: [(&str, &str); 6] = [
    ("name", "cluster.name"),
    ("listen_address", "cluster.listen-address"),
    ("advertise_address", "cluster.advertise-address"),
    ("bootstrap_expect", "cluster.bootstrap-expect"),
    ("replication_factor", "cluster.replication-factor"),
    ("shards", "cluster.shards"),
];

/// Keys of `isobar.cluster` that name a file, with their flags.
const CLUSTER_FILES: [(&str, &str); 4] = [
    ("secret_file", "cluster.secret-file"),
    ("tls_cert_file", "cluster.tls.cert-file"),
    ("tls_key_file", "cluster.tls.key-file"),
    ("tls_ca_file", "cluster.tls.ca-file"),
];

/// Reads the block. A key leaves the list of those without effect when the server takes it from [`Isobar`].
pub(crate) fn isobar(top: &mut Section<'_>) -> Isobar {
    let mut found = Isobar::default();
    let Some(mut block) = top.section("isobar") else { return found };

    found.region = block.text("region");
    cluster(&mut block, &mut found);
    tenancy(&mut block, &mut found);
    block.sections("retention", "empty or null section in retention", |mut item| {
        let rule = retention_rule(&mut item);
        let covers = |earlier: &RetentionRule| {
            (earlier.tenant.is_none() || earlier.tenant == rule.tenant)
                && earlier.matchers.iter().all(|matcher| rule.matchers.contains(matcher))
        };
        if let Some(at) = found.retention.iter().position(covers) {
            item.reader.warning(
                item.place("time"),
                &format!(
                    "this retention rule has no effect: rule {} comes first and matches all its series",
                    at + 1
                ),
            );
        }
        found.retention.push(rule);
        item.finish()
    });
    found.aggregations = crate::aggregation::aggregations(&mut block, &found.retention);
    found.backup = crate::backup::schedule(&mut block);
    found.ha = ha(&mut block);
    query(&mut block, &mut found);
    let slo_files = crate::file_patterns(&mut block, "slo_files", "SLO").into_iter();
    found.slo_files = slo_files.map(|pattern| (pattern, ruler::RuleScope::Local)).collect();
    found.slo_period = crate::slo_files::default_period(&mut block);
    crate::federation::read(&mut block, &mut found);
    found.ui = crate::ui::read(&mut block);
    found.operator = crate::operator::operator(&mut block);
    found.alertmanager_file = block.file("alertmanager_file", "alertmanager configuration");
    found.alerting = crate::alerting::alerting(&mut block);
    let out = block.finish();
    top.put("isobar", out);
    found
}

fn retention_rule(item: &mut Section<'_>) -> RetentionRule {
    let (selector, tenant, time_ms) = (item.text("match"), item.text("tenant"), item.duration_or("time", 0));
    if selector.is_none() && tenant.is_none() {
        item.problem("match", "a retention rule requires a match or a tenant");
    }
    if time_ms == 0 {
        item.problem("time", "a retention rule requires a time");
    }
    let matchers =
        selector.map(|text| promql::parse_selector(&text, &promql::ParseOptions::default())).transpose();
    let matchers = matchers
        .map_err(|error| item.problem("match", format!("invalid selector in a retention rule: {error}")));
    let tenant =
        tenant.and_then(|name| TenantId::new(&name).map_err(|error| item.problem("tenant", error)).ok());
    RetentionRule {
        tenant,
        matchers: matchers.ok().flatten().unwrap_or_default(),
        time_ms,
        waits_for: Vec::new(),
    }
}

fn ha(block: &mut Section<'_>) -> HaConfig {
    let Some(mut section) = block.section("ha") else { return HaConfig::default() };
    let ha = HaConfig {
        enabled: section.bool_or("enabled", false),
        cluster_label: section.text("cluster_label").filter(|name| !name.is_empty()),
        replica_label: section.text("replica_label").filter(|name| !name.is_empty()),
    };
    match ha.replica_label.as_deref().filter(|_| ha.enabled) {
        Some(name @ (model::METRIC_NAME | "job" | "instance" | "le" | "quantile")) => {
            section
                .problem("replica_label", format!("removing the label {name} would merge different series"));
        }
        Some(name) if ha.cluster_labels().any(|cluster| cluster == name) => {
            section.problem(
                "replica_label",
                format!("the label {name} cannot name both the pair and the replica"),
            );
        }
        _ => {}
    }
    let out = section.finish();
    block.put("ha", out);
    ha
}

fn cluster(block: &mut Section<'_>, found: &mut Isobar) {
    let Some(mut cluster) = block.section("cluster") else { return };
    let join = match cluster.get("join").map(|node| &node.kind) {
        Some(golang::yaml::Kind::List(_)) => Some(cluster.texts("join").join(",")),
        _ => cluster.text("join"),
    };
    let plain = CLUSTER.map(|(key, flag)| (key, flag, cluster.text(key)));
    for (key, flag, value) in plain.into_iter().chain([("join", "cluster.join", join)]) {
        let Some(value) = value.filter(|value| !value.is_empty()) else { continue };
        match crate::flags::check_value(flag, &value) {
            Ok(()) => drop(found.flags.insert(flag, value)),
            Err(error) => cluster.problem(key, error),
        }
    }
    for (key, flag) in CLUSTER_FILES {
        let path = cluster.file(key, "cluster credentials");
        found.flags.extend(path.map(|path| (flag, path.to_string_lossy().into_owned())));
    }
    if cluster.bool("insecure") == Some(true) {
        found.flags.insert("cluster.insecure", true.to_string());
    }
    let out = cluster.finish();
    block.put("cluster", out);
}

fn tenancy(block: &mut Section<'_>, found: &mut Isobar) {
    let Some(mut tenancy) = block.section("tenancy") else { return };

    found.tenancy_enabled = tenancy.bool("enabled");
    if let Some(name) = tenancy.text("default") {
        match TenantId::new(&name) {
            Ok(tenant) => found.default_tenant = Some(tenant),
            Err(error) => tenancy.problem("default", error),
        }
    }
    found.limits = Arc::new(crate::limits::limit_table(&mut tenancy));
    let out = tenancy.finish();
    block.put("tenancy", out);
}

fn query(block: &mut Section<'_>, found: &mut Isobar) {
    let Some(mut query) = block.section("query") else { return };
    let flags = [
        ("query.timeout", format_duration(query.duration_or("timeout", 0))),
        ("query.lookback-delta", format_duration(query.duration_or("lookback_delta", 0))),
        ("query.max-memory", query.size_or("max_memory", 0).to_string()),
        ("query.max-concurrency", query.number_or("max_concurrency", 0).to_string()),
        ("query.max-length", query.number_or("max_text_bytes", 0).to_string()),
    ];
    // As elsewhere in the file, zero selects the default.
    found.flags.extend(flags.into_iter().filter(|(_, value)| value != "0" && value != "0s"));
    for key in ["split_interval", "cache_max_freshness", "cache_size", "max_series", "partial_response"] {
        query.not_active(key);
    }
    query.duration_or("split_interval", 0);
    query.duration_or("cache_max_freshness", 0);
    query.size_or("cache_size", 0);
    query.number_or("max_series", 0);
    query.bool("partial_response");
    let out = query.finish();
    block.put("query", out);
}
