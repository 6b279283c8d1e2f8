//! Agent mode: scrapes, accepts remote write and OTLP, and only forwards samples. It has no
//! storage, belongs to no cluster and evaluates nothing.

use std::fs::File;
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result};
use config::LoadedConfig;
use config::flags::ServeFlags;
use model::seam::{Clock, SystemClock};
use operator::Operator;
use prometheus_client::registry::Registry;
use query::Frontend;

use super::flag_options::{
    api_settings, external_url_for_targets_page, query_config_from_flags, url_path,
};
use super::no_store::NoStore;
use super::node::{Signals, self_scrape_metrics};
use super::remote_write::RemoteWriteRole;
use super::standalone::{self, Components, Mode};
use super::start;

struct Agent {
    scraper: Arc<scrape::Manager>,
    remote_write: RemoteWriteRole,
    operator: Operator,
    parse_options: promql::ParseOptions,
    /// The holder of the tenant limits, of which an agent applies only the relabelling.
    frontend: Frontend,
}

impl Mode for Agent {
    const STORE: NoStore = NoStore::Agent;
    const NAME: &str = "agent";

    async fn apply_config(
        &self,
        loaded: &mut LoadedConfig,
        reload_web: impl FnOnce() -> Result<(), String> + Send,
    ) -> Result<(), String> {
        config::check_agent_config(loaded)?;
        if loaded.storage != config::Storage::default() {
            loaded
                .inactive_keys
                .push("storage (an agent stores no samples)".into());
        }
        start::merge_prometheus_operator_objects(&self.operator, loaded, &self.parse_options);
        let endpoints = self
            .remote_write
            .build_remote_write_transports(&loaded.remote_write)?;
        reload_web()?;
        self.frontend.set_tenant_limits(&loaded.isobar.limits);
        // Configure the remote-write endpoints before starting the scrapes that produce their
        // samples.
        self.remote_write
            .activate_remote_write_endpoints(endpoints)
            .await?;
        // Only the first configuration finds saved scrapes.
        self.scraper.restore_buffered_scrapes().await;
        self.scraper
            .apply_config(loaded.scrape.clone())
            .await
            .map_err(|error| error.to_string())?;
        self.operator.set_config(loaded.isobar.operator.as_ref());
        Ok(())
    }

    fn kubernetes_object_watcher(&self) -> Option<&Operator> {
        Some(&self.operator)
    }
}

/// Runs the agent until it receives a request to stop.
pub(super) async fn run_agent(mut flags: ServeFlags) -> Result<()> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let startup = start::bind_ports_and_load_config(&mut flags)?;
    let enabled = startup.enabled;
    let loaded = &startup.loaded;
    config::check_agent_config(loaded).map_err(anyhow::Error::msg)?;

    let mut settings = api_settings(&flags, &url_path(&flags.external_url), loaded)?;
    settings.type_and_unit_labels = enabled.engine.type_and_unit_labels;
    let delta_mode = enabled.otlp_delta_mode(true).map_err(anyhow::Error::msg)?;
    settings.delta_mode = delta_mode;

    let signals = Signals::install_handlers()?;
    let _lock = lock_agent_dir(&flags)?;

    let mut registry = super::new_registry_with_build_info();
    let remote_write = RemoteWriteRole::new(
        &flags,
        (flags.agent_dir.join("queue"), None),
        &clock,
        &mut registry,
    );
    let sink = remote_write.storing_remote_write_sink(None, settings.default_tenant.clone());

    let final_registry: Arc<OnceLock<Arc<Registry>>> = Arc::default();
    let options = scrape::Options {
        own_metrics: Some(self_scrape_metrics(&final_registry)),
        tenant: settings.default_tenant.clone(),
        // Different agents scrape at different offsets, and each keeps its offsets across restarts.
        offset_seed: scrape::Options::seed_from_node_name(&super::alerting::external_url(&flags)),
        external_url: external_url_for_targets_page(&flags),
        features: enabled.scrape,
        state_dir: Some(flags.agent_dir.join("scrape")),
        ..super::flag_options::scrape_options_with_sizes(&flags, false)
    };
    let scraper = Arc::new(scrape::Manager::new(
        options,
        Arc::clone(&sink),
        Arc::clone(&clock),
        &mut registry,
    ));

    let mut queries = query_config_from_flags(&flags, enabled);
    queries.active_file = None;
    let frontend = Frontend::new(
        Arc::new(NoStore::Agent),
        queries,
        Arc::clone(&clock),
        &mut registry,
    );
    let operator = Operator::new(
        &operator::SCRAPE_KINDS,
        scraper.discovery_context().clone(),
        &flags.agent_dir,
        &mut registry,
    );
    let parse_options = frontend.config().parser;
    let agent = Arc::new(Agent {
        scraper: Arc::clone(&scraper),
        remote_write,
        operator,
        parse_options,
        frontend: frontend.clone(),
    });

    tracing::info!(
        retention = model::time::format_duration(flags.queue_age.0),
        "retention policy"
    );
    let federation = Arc::new(query::Federation::new(Arc::new(NoStore::Agent)));
    let sink = super::relabeling::with_tenant_relabeling(sink, &frontend);
    let file = flags.agent_dir.join("tenant");
    let tenant_name = super::tenant_name::AgentTenantName::open(file.clone())
        .with_context(|| format!("failed to read {}", file.display()))?;
    let components = Components {
        settings,
        tenant_name: Some(Arc::new(tenant_name)),
        frontend,
        federation,
        sink,
        scraper,
        registry,
        final_registry,
        clock,
    };
    Box::pin(standalone::serve_until_stopped(
        Arc::clone(&agent),
        flags,
        startup,
        components,
        signals,
    ))
    .await?;

    agent.remote_write.shutdown().await;
    tracing::info!("stopped; unsent samples are sent after the next start");
    Ok(())
}

/// Locks the agent's directory against other processes for as long as the returned file is open.
fn lock_agent_dir(flags: &ServeFlags) -> Result<File> {
    let dir = &flags.agent_dir;
    let context = || format!("directory {} (--storage.agent.path)", dir.display());
    std::fs::create_dir_all(dir).with_context(context)?;
    let file = File::create(dir.join("lock")).with_context(context)?;

    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(std::fs::TryLockError::WouldBlock) => {
            anyhow::bail!(
                "{}: another process uses it; stop that process, or give each its own directory",
                context()
            )
        }
        Err(std::fs::TryLockError::Error(error)) => Err(error).with_context(context),
    }
}
