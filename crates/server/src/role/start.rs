//! The startup steps that nodes, agents and frontends share: binding the ports, loading the
//! configuration and starting the HTTP server.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::listen::TlsSource;
use api::web::WebSource;
use api::{ApiMetrics, ApiState, ListenLimits};
use config::flags::ServeFlags;
use config::{ConfigError, ConfigSources, LoadedConfig, features};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::roles::Roles;
use super::{inactive, process, web};

/// The maximum number of connections to `--web.probe-address`.
const MAX_PROBE_CONNECTIONS: usize = 64;

/// The bound HTTP ports.
pub(super) struct Listeners {
    api: Vec<TcpListener>,
    probes: Option<TcpListener>,
}

/// The listeners, features and configuration that are set up at startup.
pub(super) struct Startup {
    pub(super) enabled: features::EnabledFeatures,
    pub(super) web: WebSource,
    pub(super) listeners: Listeners,
    /// The fingerprint of the configuration file when it was read, if auto-reload is enabled.
    pub(super) initial_fingerprint: Option<u64>,
    pub(super) loaded: LoadedConfig,
}

/// Loads the configuration that the flags select: the named file, `prometheus.yml` in the working
/// directory, or the built-in one.
pub(super) fn load_config(
    flags: &ServeFlags,
    web: &WebSource,
    sources: ConfigSources,
) -> Result<LoadedConfig, ConfigError> {
    #[allow(clippy::disallowed_methods, reason = "server reads the environment")]
    let env = |name: &str| std::env::var(name).ok();
    let defaults = features::parse_feature_flags(&flags.features).0.defaults;
    let mut loaded = match flags.config_path() {
        Some(file) => config::load_config_using_cached_files(sources, &file, &env, defaults).map(|mut loaded| {
            let old = &flags.file_values;
            let new = &loaded.isobar.flags;
            let changed: BTreeSet<_> =
                old.keys().chain(new.keys()).filter(|flag| old.get(*flag) != new.get(*flag)).collect();
            if !changed.is_empty() {
                tracing::warn!("changes to isobar.cluster and isobar.query take effect only after a restart");
            }
            let pending = changed.iter().map(|flag| format!("the new value for --{flag} (needs a restart)"));
            loaded.inactive_keys.extend(pending);
            let has_cost_limits = loaded.global.query_cost_limits != query::CostLimits::default();
            if has_cost_limits && !features::parse_feature_flags(&flags.features).0.query_cost {
                let keys = "global.query_max_series, query_max_samples_read and query_max_duration";
                loaded.inactive_keys.push(format!("{keys} (need --enable-feature=query-cost)"));
            }
            loaded
        }),
        None => {
            let scheme = if web.load().tls_config().is_some() { "https" } else { "http" };
            config::builtin_config(scheme, flags.listen.first().map_or(9090, SocketAddr::port), defaults)
        }
    }?;
    inactive::add_inactive_flags(&mut loaded, flags);
    Ok(loaded)
}

/// Binds the HTTP ports and loads the configuration. The ports come first, so that one in use fails
/// immediately. Updates `flags` with the bound addresses and with the settings that feature flags
/// enable.
pub(super) fn bind_ports_and_load_config(flags: &mut ServeFlags) -> Result<Startup> {
    process::restore_process_name();
    process::configure_allocators();
    // The warnings are among the inactive settings of the configuration, which are logged below.
    let (enabled, _) = features::parse_feature_flags(&flags.features);

    let web = web::load_initial_web_config(flags.web_config.as_deref())?;
    let bind = |address: &SocketAddr| {
        api::listen::bind_tcp_listener(*address).with_context(|| format!("listening on {address}"))
    };
    let listeners = Listeners {
        api: flags.listen.iter().map(bind).collect::<Result<_>>()?,
        probes: flags.probe_address.as_ref().map(bind).transpose()?,
    };
    let bound = listeners.api.iter().map(TcpListener::local_addr);
    let bound = bound.collect::<std::io::Result<Vec<_>>>()?;
    for value in &mut flags.anonymous_roles {
        if let Some(address) = value.address {
            let index = flags.listen.iter().position(|it| *it == address);
            let index = index.with_context(|| {
                format!("--web.anonymous-roles={value}: {address} is no --web.listen-address")
            })?;
            value.address = Some(bound[index]);
        }
    }
    flags.listen = bound;
    if !flags.anonymous_roles.is_empty() && web.load().settings().rejects_anonymous_clients() {
        tracing::info!("--web.anonymous-roles has no effect, because clients need credentials");
    }
    log_startup_summary(flags, &web);

    flags.auto_reload |= enabled.auto_reload;
    let watched_file = flags.config_path().filter(|_| flags.auto_reload);
    let initial_fingerprint = watched_file.and_then(|file| config::config_fingerprint(&file).ok());
    let loaded = match load_config(flags, &web, ConfigSources::default()) {
        Ok(loaded) => loaded,
        Err(error) => load_last_good_config(flags, &web, error.to_string())?,
    };
    inactive::log_new_inactive_settings(&loaded, &[]);

    Ok(Startup {
        enabled,
        web,
        listeners,
        initial_fingerprint,
        loaded,
    })
}

/// Loads the last good configuration of a storage node whose files failed with `error`. Fails with
/// that error if there is none.
pub(super) fn load_last_good_config(
    flags: &ServeFlags,
    web: &WebSource,
    error: String,
) -> Result<LoadedConfig> {
    let file = flags
        .config_path()
        .filter(|_| Roles::from_flags(flags).is_ok_and(|roles| roles.store && !roles.agent));
    let Some(saved) =
        file.and_then(|file| ConfigSources::load_last_good_config(&flags.data_dir, &file))
    else {
        anyhow::bail!(error);
    };
    tracing::error!(%error, "the configuration is invalid; starting with the last good one");
    load_config(flags, web, saved)
        .with_context(|| format!("{error}; the last good configuration is invalid too"))
}

fn log_startup_summary(flags: &ServeFlags, web: &WebSource) {
    let config_file = flags
        .config_path()
        .map_or("built-in".to_owned(), |path| path.display().to_string());
    let is_agent = Roles::from_flags(flags).is_ok_and(|roles| roles.agent);
    let data_dir = if is_agent {
        &flags.agent_dir
    } else {
        &flags.data_dir
    };
    let data_dir = match Roles::from_flags(flags).is_ok_and(Roles::is_query_only)
        && flags.cluster.join.is_empty()
    {
        true => "none".into(),
        false => std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.clone()),
    };

    let url = match flags.listen.first() {
        Some(address) if flags.external_url.is_empty() => {
            let scheme = if web.load().tls_config().is_some() {
                "https"
            } else {
                "http"
            };
            let host = if address.ip().is_unspecified() {
                format!("localhost:{}", address.port())
            } else {
                address.to_string()
            };
            format!(
                "{scheme}://{host}/{}",
                flags
                    .route_prefix
                    .as_deref()
                    .unwrap_or("")
                    .trim_matches('/')
            )
        }
        _ => flags.external_url.clone(),
    };

    tracing::info!(version = cli::VERSION, config_file, data_dir = %data_dir.display(), url, "starting Isobar");
}

/// Serves HTTP until the cancellation token `drained` fires, and watches the files of the web
/// configuration.
pub(super) fn spawn_http_server(
    listeners: Listeners,
    state: ApiState,
    metrics: ApiMetrics,
    flags: &ServeFlags,
    web: &WebSource,
    drained: &CancellationToken,
) -> JoinHandle<std::io::Result<()>> {
    let limits = ListenLimits {
        max_connections: flags.max_connections,
        head_timeout: Duration::from_millis(flags.read_timeout.0.unsigned_abs()),
        ..ListenLimits::default()
    };
    let tls: Option<TlsSource> = web.load().tls_config().map(|first| -> TlsSource {
        let web = Arc::clone(web);
        Arc::new(move || web.load().tls_config().unwrap_or_else(|| first.clone()))
    });

    if let Some(file) = flags.web_config.clone() {
        tokio::spawn(web::watch_web_config_files(
            file,
            Arc::clone(web),
            drained.clone(),
        ));
    }

    let probe_server = listeners.probes.map(|listener| {
        let limits = ListenLimits {
            max_connections: MAX_PROBE_CONNECTIONS,
            ..limits
        };
        let router = api::build_probe_router(state.clone());
        api::serve_listeners(
            vec![listener],
            router,
            None,
            limits,
            metrics.clone(),
            drained.clone(),
        )
    });
    let router = api::build_router(state);
    let api_server =
        api::serve_listeners(listeners.api, router, tls, limits, metrics, drained.clone());
    tokio::spawn(async move {
        let Some(probe_server) = probe_server else {
            return api_server.await;
        };
        let (api_result, probe_result) = tokio::join!(api_server, probe_server);
        api_result.and(probe_result)
    })
}

/// Returns the permits that limit the number of concurrent remote reads.
pub(super) fn remote_read_permits(flags: &ServeFlags) -> api::ReadPermits {
    api::ReadPermits::new(match flags.read_concurrency {
        // As in Prometheus, a concurrency limit of 0 means no limit.
        0 => tokio::sync::Semaphore::MAX_PERMITS,
        limit => limit.min(tokio::sync::Semaphore::MAX_PERMITS),
    })
}

/// Merges the Prometheus Operator objects that `operator` has read into `loaded`. An invalid object
/// is skipped and logged.
pub(super) fn merge_prometheus_operator_objects(
    operator: &operator::Operator,
    loaded: &mut LoadedConfig,
    options: &promql::ParseOptions,
) {
    #[allow(clippy::disallowed_methods, reason = "server reads the environment")]
    let env = |name: &str| std::env::var(name).ok();
    let config = loaded.isobar.operator.clone();
    let merged =
        operator.merge_operator_objects_into_config(config.as_ref(), |title, converted, access| {
            loaded.add_prometheus_operator_object(title, converted, access, options, &env)
        });
    loaded.lacks_operator_objects = merged.is_incomplete;
    loaded.inactive_keys.extend(merged.unused_fields);
}
