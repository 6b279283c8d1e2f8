//! Agent mode: scrapes, accepts remote write and OTLP, and only forwards samples. It has no storage, belongs to no cluster
//! and evaluates nothing.

use std::fs::File;
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result};
use config::LoadedConfig;
use config::flags::ServeFlags;
use model::seam::{Clock, SystemClock};
use prometheus_client::registry::Registry;
use query::Frontend;

use super::node::{Signals, external_url, own_metrics, path_of, query_config, settings};
use super::operator::{self, Operator};
use super::remote_write::RemoteWriteRole;
use super::standalone::{self, Components, Mode};
use super::start;
use super::storeless::NoStore;

struct Agent {
    scraper: Arc<scrape::Manager>,
    sending: RemoteWriteRole,
    operator: Operator,
}

impl Mode for Agent {
    const STORE: NoStore = NoStore::Agent;
    const NAME: &str = "agent";

    async fn apply(
        &self,
        loaded: &mut LoadedConfig,
        reload_web: impl FnOnce() -> Result<(), String> + Send,
    ) -> Result<(), String> {
        config::check_agent(loaded)?;
        self.operator.add_to(loaded);
        let receivers = self.sending.prepare(&loaded.remote_write)?;
        reload_web()?;
        // First who gets it, then what there is.
        self.sending.apply(receivers).await?;
        self.scraper.apply(loaded.scrape.clone()).await.map_err(|error| error.to_string())?;
        self.operator.want(loaded.isobar.operator.as_ref());
        Ok(())
    }

    fn operator(&self) -> Option<&Operator> {
        Some(&self.operator)
    }
}

/// Runs the agent until it is told to stop.
pub(super) async fn run(mut flags: ServeFlags) -> Result<()> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let opened = start::open(&mut flags)?;
    let (enabled, loaded) = (opened.enabled, &opened.loaded);
    config::check_agent(loaded).map_err(anyhow::Error::msg)?;
    let mut settings = settings(&flags, &path_of(&flags.external_url), loaded)?;
    settings.type_and_unit_labels = enabled.engine.type_and_unit_labels;
    let delta_mode = enabled.delta_mode(true).map_err(anyhow::Error::msg)?;
    settings.delta_mode = delta_mode;
    if enabled.otlp_accumulate {
        tracing::warn!("feature otlp-deltatocumulative has no effect on an agent: it rejects OTLP deltas");
    }
    let signals = Signals::heed()?;
    let _lock = lock(&flags)?;

    let mut registry = Registry::default();
    let sending = RemoteWriteRole::new(&flags, (flags.agent_dir.join("queue"), None), &clock, &mut registry);
    let sink = sending.tap(None, settings.default_tenant.clone());
    let complete: Arc<OnceLock<Arc<Registry>>> = Arc::default();
    let options = scrape::Options {
        own: Some(own_metrics(&complete)),
        tenant: settings.default_tenant.clone(),
        // Agents of a fleet scrape at other times, and each at the same ones after a restart.
        offset_seed: scrape::Options::seed_of(&super::alerting::external_url(&flags)),
        external_url: external_url(&flags),
        type_and_unit_labels: settings.type_and_unit_labels,
        ..scrape::Options::default()
    };
    let scraper =
        Arc::new(scrape::Manager::new(options, Arc::clone(&sink), Arc::clone(&clock), &mut registry));
    let mut queries = query_config(&flags, enabled);
    queries.active_file = None;
    let frontend = Frontend::new(Arc::new(NoStore::Agent), queries, Arc::clone(&clock), &mut registry);
    let operator = Operator::new(&operator::JOBS, &scraper, frontend.config().parser, &mut registry);
    let agent = Arc::new(Agent { scraper: Arc::clone(&scraper), sending, operator });
    tracing::info!(retention = model::time::format_duration(flags.queue_age.0), "retention policy");
    let federation = Arc::new(query::Federation::new(Arc::new(NoStore::Agent)));
    let components = Components { settings, frontend, federation, sink, scraper, registry, complete, clock };
    Box::pin(standalone::serve(Arc::clone(&agent), flags, opened, components, signals)).await?;
    agent.sending.shutdown().await;
    tracing::info!("stopped; unsent samples are sent after the next start");
    Ok(())
}

/// Keeps the agent's folder from other processes for as long as the file is open.
fn lock(flags: &ServeFlags) -> Result<File> {
    let dir = &flags.agent_dir;
    let at = || format!("directory {} (--storage.agent.path)", dir.display());
    std::fs::create_dir_all(dir).with_context(at)?;
    let file = File::create(dir.join("lock")).with_context(at)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(std::fs::TryLockError::WouldBlock) => {
            anyhow::bail!(
                "{}: another process uses it; stop that process, or give each its own directory",
                at()
            )
        }
        Err(std::fs::TryLockError::Error(error)) => Err(error).with_context(at),
    }
}
