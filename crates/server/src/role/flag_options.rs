//! Converts the flags into the options of the components, and into the values that the API reports.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::Settings;
use config::flags::{Millis, ServeFlags};
use config::{LoadedConfig, features};
use model::TenantId;
use model::regex::Regex;

use super::node::retention;
use super::roles::Roles;

pub(super) fn api_settings(
    flags: &ServeFlags,
    external_path: &str,
    loaded: &LoadedConfig,
) -> Result<Settings> {
    let tenancy = flags.tenancy || loaded.isobar.tenancy_enabled == Some(true);
    let default_tenant = loaded.isobar.default_tenant.clone().filter(|_| tenancy);
    let cors_origin = match flags.cors_origin.as_str() {
        "" => None,
        pattern => Some(
            Regex::compile_anchored(pattern)
                .map_err(|e| anyhow::anyhow!("--web.cors.origin: {e}"))?,
        ),
    };
    let prefix = flags.route_prefix.as_deref().unwrap_or(external_path);

    let sizes = flags.sizes.resolve_sizes();
    Ok(Settings {
        route_prefix: normalize_path(prefix),
        external_path: external_path.to_owned(),
        region: flags
            .region
            .clone()
            .or_else(|| loaded.isobar.region.clone())
            .filter(|name| !name.is_empty()),
        cors_origin,
        lifecycle_enabled: flags.enable_lifecycle,
        admin_enabled: flags.enable_admin_api,
        remote_write_receiver_enabled: flags.enable_remote_write_receiver,
        otlp_receiver_enabled: flags.enable_otlp_receiver,
        anonymous_roles: flags.anonymous_roles.clone(),
        is_published: is_published(&flags.external_url),
        tenancy_enabled: tenancy,
        default_tenant: default_tenant.unwrap_or_else(TenantId::anonymous),
        // Percent-encoding at most triples the length of a query.
        max_form_bytes: Settings::default()
            .max_form_bytes
            .max(usize::try_from(flags.query_length.0)?.saturating_mul(4)),
        max_read_samples: flags.read_samples,
        max_read_frame_bytes: flags.read_frame_bytes,
        write_limits: formats::RequestLimits {
            max_bytes: usize::try_from(flags.max_write_size.0)?,
            memory_bytes: sizes.buffer_size(usize::MAX, 8),
        },
        max_writes_held_bytes: (Settings::default().max_writes_held_bytes)
            .max(16 * flags.max_write_size.0)
            .min(sizes.memory / 8),
        memory_bytes: sizes.memory,
        ..Settings::default()
    })
}

/// Whether an external URL names a host that is not local. One that is only a path names none.
fn is_published(url: &str) -> bool {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split('/').next().unwrap_or(rest);
    !authority.is_empty() && !api::is_local_host(authority)
}

/// Returns the memory request that the Helm chart passes.
fn memory_request() -> Result<Option<u64>> {
    const NAME: &str = "ISOBAR_MEMORY_REQUEST";
    let Some(text) = std::env::var_os(NAME).filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let bytes: u64 = (text.to_string_lossy().parse())
        .with_context(|| format!("{NAME} must be a number of bytes, not {text:?}"))?;
    Ok(Some(bytes).filter(|bytes| *bytes > 0))
}

/// Returns the options of the scraper with its sizes. A node that `stores` needs most of its memory
/// for that.
pub(super) fn scrape_options_with_sizes(flags: &ServeFlags, stores: bool) -> scrape::Options {
    let (sizes, defaults) = (flags.sizes.resolve_sizes(), scrape::Options::default());
    let series_bytes = match flags.sizes.memory_limit {
        Some(limit) if stores => limit.0.max(sizes.memory / 3),
        None if stores => sizes.memory / 3,
        _ => sizes.memory / 5 * 3,
    };
    scrape::Options {
        buffer_bytes: sizes.buffer_size(defaults.buffer_bytes, if stores { 16 } else { 4 }),
        body_bytes: sizes.buffer_size(defaults.body_bytes, 8),
        series_budget: scrape::SeriesBudget::new(series_bytes),
        ..defaults
    }
}

/// Returns `--web.external-url` in the form needed for links on the targets page, or `None` if it
/// is unset or has no scheme.
pub(super) fn external_url_for_targets_page(flags: &ServeFlags) -> Option<scrape::ExternalUrl> {
    let (scheme, rest) = flags.external_url.split_once("://")?;
    let host = rest.split('/').next().unwrap_or(rest).to_owned();
    let own_port = flags.listen.first().map_or(9090, SocketAddr::port);
    Some(scrape::ExternalUrl {
        scheme: scheme.to_owned(),
        host,
        own_port,
    })
}

/// Returns the path of a URL, normalized by [`normalize_path`].
pub(super) fn url_path(url: &str) -> String {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.find('/')
        .map_or(String::new(), |at| normalize_path(&rest[at..]))
}

/// Returns `path` with a leading and without a trailing slash. The root becomes an empty string.
fn normalize_path(path: &str) -> String {
    let path = path.trim_matches('/');
    if path.is_empty() {
        String::new()
    } else {
        format!("/{path}")
    }
}

/// The subdirectory of the data directory in which a stateless node keeps its cluster state. It is
/// recreated at every start.
const STATELESS_DIR: &str = "storeless";

pub(super) fn replication_config(
    flags: &ServeFlags,
    roles: Roles,
    loaded: &LoadedConfig,
    default_tenant: &TenantId,
) -> Result<replication::ReplicationConfig> {
    let dir = &flags.data_dir;
    if !roles.store
        && dir
            .join("NODE")
            .try_exists()
            .context("checking the data directory")?
    {
        anyhow::bail!(
            "--role={}: {} holds the data of a storage node; start it with `store` among its roles, or use another \
             --storage.tsdb.path",
            flags.role,
            dir.display()
        );
    }

    let sizes = flags.sizes.resolve_sizes();
    let mut config = replication::ReplicationConfig {
        data_dir: if roles.store {
            dir.clone()
        } else {
            dir.join(STATELESS_DIR)
        },
        is_storage_node: roles.store,
        cluster_name: flags.cluster.name.clone(),
        node_name: flags.cluster.node_name.clone().unwrap_or_default(),
        owns_name: flags.cluster.statefulset.is_some(),
        zone: flags.cluster.zone.clone(),
        join: flags.cluster.join.clone(),
        bootstrap_expect: flags.cluster.bootstrap_expect,
        replication_factor: flags.cluster.replication_factor.0,
        shards: (flags.cluster.shards.0).unwrap_or(replication::ReplicationConfig::DEFAULT_SHARDS),
        splits_automatically: flags.cluster.shards.0.is_none(),
        min_free_bytes: (flags.min_free.0 > 0).then_some(flags.min_free.0),
        memory_limits: Some(replication::MemoryLimits {
            ingest: sizes.memory_limit,
            counts_need: flags.sizes.memory_limit.is_none(),
            exhausted_above: sizes.exhaustion_threshold(),
            request: memory_request()?,
        }),
        round_trip: Duration::from_millis(flags.cluster.round_trip.0.unsigned_abs()),
        scrub_every: Duration::from_millis(flags.scrub_interval.0.unsigned_abs()),
        repair_after: Duration::from_millis(flags.cluster.repair_after.0.unsigned_abs()),
        balance_after: Duration::from_millis(flags.cluster.rebalance_after.0.unsigned_abs()),
        maintenance_interval: Duration::from_millis(flags.maintenance_interval.0.unsigned_abs()),
        settings: retention::requested_retention_settings(flags, loaded),
        retention_rules: retention::retention_rules_with_slo_minimum(loaded, default_tenant, false),
        uses_cold_storage: (loaded.isobar.cold_storage.as_ref())
            .is_some_and(|cold| cold.is_enabled),
        flush_bytes: sizes.flush_size,
        log_bytes: sizes.wal_size,
        log_follows_disk: flags.sizes.wal_size.is_none(),
        apply_threads: sizes.apply_threads,
        ..replication::ReplicationConfig::default()
    };

    config.store.max_exemplars = loaded.storage.max_exemplars;
    config.store.out_of_order_window_ms = loaded.storage.out_of_order_window_ms;
    config.store.exports_tsdb_metrics = roles.store;
    config.store.seal_delay_ms = flags.seal_delay.0;
    config.store.lookback_ms = flags.lookback.0;
    config.store.cache_bytes = sizes.sample_cache as usize;
    config.store.index_cache_bytes = sizes.index_cache as usize;
    config.store.compaction_threads = sizes.compaction_threads;
    config.max_waiting_bytes = sizes.buffer_size(config.max_waiting_bytes, 16);
    let store = &mut config.store;
    store.write_buffer_bytes = sizes.buffer_size(store.write_buffer_bytes, 64);
    // These two count the samples of one shard.
    store.max_closed_tiles_size = sizes.buffer_size(store.max_closed_tiles_size, 2048);
    store.max_out_of_order_samples = sizes.buffer_size(store.max_out_of_order_samples, 4096);
    #[cfg(feature = "seeded_bugs")]
    {
        config.log.seeded_bug = super::seeded_bug();
    }
    Ok(config)
}

pub(super) fn query_config_from_flags(
    flags: &ServeFlags,
    enabled: features::EnabledFeatures,
) -> query::Config {
    let sizes = flags.sizes.resolve_sizes();
    query::Config {
        memory: query::QueryMemory::new(
            sizes.query_budget,
            sizes.memory,
            super::process::purge_unused_jemalloc_pages,
        ),
        timeout: Duration::from_millis(flags.query_timeout.0.unsigned_abs()),
        max_concurrency: flags.query_concurrency.max(1),
        max_memory_bytes: flags.query_memory.0,
        cache_bytes: sizes.result_cache,
        lookback_ms: flags.lookback.0,
        active_file: Some(flags.data_dir.join("queries.active")),
        parser: promql::ParseOptions {
            limits: promql::Limits {
                max_length: usize::try_from(flags.query_length.0).unwrap_or(usize::MAX),
                max_depth: flags.query_depth.into(),
                max_operators: flags.query_operators.into(),
            },
            ..enabled.parser
        },
        features: enabled.engine,
        has_cost_limits: enabled.query_cost,
        ..query::Config::default()
    }
}

/// Returns the flags as `/api/v1/status/flags` reports them.
pub(super) fn flag_values(flags: &ServeFlags) -> BTreeMap<String, String> {
    let duration = |millis: Millis| model::time::format_duration(millis.0);
    let listen = flags
        .listen
        .iter()
        .map(SocketAddr::to_string)
        .collect::<Vec<_>>()
        .join(",");
    let config = flags
        .config_file
        .as_ref()
        .map_or(String::new(), |f| f.display().to_string());

    [
        ("config.file", config),
        ("config.auto-reload", flags.auto_reload.to_string()),
        (
            "config.auto-reload-interval",
            duration(flags.auto_reload_interval),
        ),
        ("storage.tsdb.path", flags.data_dir.display().to_string()),
        (
            "storage.tsdb.retention.time",
            duration(flags.retention.unwrap_or(Millis(0))),
        ),
        (
            "storage.tsdb.retention.size",
            model::size::format_byte_size(flags.retention_size.map_or(0, |bytes| bytes.0)),
        ),
        ("storage.agent.path", flags.agent_dir.display().to_string()),
        (
            "storage.agent.retention.max-time",
            duration(flags.queue_age),
        ),
        (
            "storage.agent.retention.size",
            model::size::format_byte_size(flags.queue_size.0),
        ),
        ("storage.min-free", flags.min_free.0.to_string()),
        ("storage.scrub-interval", duration(flags.scrub_interval)),
        ("storage.seal-delay", duration(flags.seal_delay)),
        (
            "storage.maintenance-interval",
            duration(flags.maintenance_interval),
        ),
        ("storage.format", flags.storage_format.to_string()),
        ("web.listen-address", listen),
        (
            "web.probe-address",
            flags
                .probe_address
                .map_or(String::new(), |address| address.to_string()),
        ),
        ("web.external-url", flags.external_url.clone()),
        (
            "web.route-prefix",
            flags.route_prefix.clone().unwrap_or_default(),
        ),
        (
            "web.config.file",
            flags
                .web_config
                .as_ref()
                .map_or(String::new(), |f| f.display().to_string()),
        ),
        (
            "storage.remote.read-sample-limit",
            flags.read_samples.to_string(),
        ),
        (
            "storage.remote.read-concurrent-limit",
            flags.read_concurrency.to_string(),
        ),
        (
            "storage.remote.read-max-bytes-in-frame",
            flags.read_frame_bytes.to_string(),
        ),
        (
            "web.anonymous-roles",
            Vec::from_iter(flags.anonymous_roles.iter().map(ToString::to_string)).join(" "),
        ),
        (
            "web.enable-remote-write-receiver",
            flags.enable_remote_write_receiver.to_string(),
        ),
        (
            "web.enable-otlp-receiver",
            flags.enable_otlp_receiver.to_string(),
        ),
        ("web.enable-lifecycle", flags.enable_lifecycle.to_string()),
        ("web.enable-admin-api", flags.enable_admin_api.to_string()),
        ("web.cors.origin", flags.cors_origin.clone()),
        ("web.max-connections", flags.max_connections.to_string()),
        (
            "web.max-write-request-size",
            model::size::format_byte_size(flags.max_write_size.0),
        ),
        ("web.read-timeout", duration(flags.read_timeout)),
        ("enable-feature", flags.features.join(",")),
        ("query.timeout", duration(flags.query_timeout)),
        ("query.lookback-delta", duration(flags.lookback)),
        ("query.max-concurrency", flags.query_concurrency.to_string()),
        ("query.max-memory", flags.query_memory.0.to_string()),
        ("query.max-length", flags.query_length.0.to_string()),
        ("query.max-depth", flags.query_depth.to_string()),
        ("query.max-operators", flags.query_operators.to_string()),
        (
            "rules.alert.for-outage-tolerance",
            duration(flags.rules_outage_tolerance),
        ),
        (
            "rules.alert.for-grace-period",
            duration(flags.rules_grace_period),
        ),
        (
            "rules.alert.resend-delay",
            duration(flags.rules_resend_delay),
        ),
        (
            "rules.max-concurrent-evals",
            flags.rules_concurrency.to_string(),
        ),
        (
            "rules.catch-up-timeout",
            duration(flags.rules_catch_up_timeout),
        ),
        ("agent", flags.agent.to_string()),
        ("region", flags.region.clone().unwrap_or_default()),
        ("role", flags.role.clone()),
        ("tenancy.enabled", flags.tenancy.to_string()),
        ("log.level", flags.log_level.clone()),
        ("log.format", flags.log_format.clone()),
    ]
    .into_iter()
    .chain(flags.cluster.flag_values())
    .chain(flags.sizes.resolve_sizes().size_flag_values())
    .map(|(name, value)| (name.to_owned(), value))
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_external_url_with_another_host_publishes_the_node() {
        for url in ["", "/prom", "http://localhost:8080/prom", "https://[::1]"] {
            assert!(!is_published(url), "{url}");
        }
        for url in [
            "https://example.org/localhost",
            "example.org",
            "http://10.0.0.1:1",
        ] {
            assert!(is_published(url), "{url}");
        }
    }

    #[test]
    fn url_paths_have_a_leading_but_no_trailing_slash() {
        assert_eq!(url_path("http://host:9090/prom/"), "/prom");
        assert_eq!(url_path("http://host:9090"), "");
        assert_eq!(url_path(""), "");
        assert_eq!(normalize_path("a/b"), "/a/b");
        assert_eq!(normalize_path("/"), "");
    }
}
