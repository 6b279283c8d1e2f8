//! A standalone frontend: queries the regions of `isobar.federation`. It has no data directory and
//! no peers.

use std::sync::Arc;

use anyhow::Result;
use config::LoadedConfig;
use config::flags::ServeFlags;
use model::seam::{Clock, SystemClock};
use prometheus_client::registry::Registry;
use query::{Frontend, LocalCluster, Regions, Tenancy};

use super::flag_options::{api_settings, query_config_from_flags, url_path};
use super::no_store::NoStore;
use super::node::Signals;
use super::standalone::{self, Components, Mode};
use super::start;

struct StandaloneFrontend {
    frontend: Frontend,
    regions: Regions,
}

impl Mode for StandaloneFrontend {
    const STORE: NoStore = NoStore::Frontend;
    const NAME: &str = "frontend";

    async fn apply_config(
        &self,
        loaded: &mut LoadedConfig,
        reload_web: impl FnOnce() -> Result<(), String> + Send,
    ) -> Result<(), String> {
        config::validate_query_frontend_config(loaded)?;
        reload_web()?;
        let log = loaded.global.query_log.as_deref();
        self.frontend
            .set_query_log(log)
            .map_err(|error| format!("global.query_log_file: {error}"))?;
        self.frontend
            .set_subquery_step(loaded.global.evaluation_interval);
        self.frontend.set_tenant_limits(&loaded.isobar.limits);
        self.frontend
            .set_cost_limits(loaded.global.query_cost_limits);
        self.regions.apply_region_configs(&loaded.isobar.regions);
        Ok(())
    }
}

/// Runs the frontend until it receives a request to stop.
pub(super) async fn run_frontend(mut flags: ServeFlags) -> Result<()> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let startup = start::bind_ports_and_load_config(&mut flags)?;
    config::validate_query_frontend_config(&startup.loaded).map_err(anyhow::Error::msg)?;
    let settings = api_settings(&flags, &url_path(&flags.external_url), &startup.loaded)?;

    let signals = Signals::install_handlers()?;
    let mut registry = super::new_registry_with_build_info();
    let store = || Arc::new(NoStore::Frontend);
    let queries = query::Config {
        active_file: None,
        ..query_config_from_flags(&flags, startup.enabled)
    };
    let frontend = Frontend::new(store(), queries, Arc::clone(&clock), &mut registry);
    let local = LocalCluster {
        name: None,
        id: Arc::new(|| None),
    };
    let tenancy = Tenancy {
        is_enabled: settings.tenancy_enabled,
        default: settings.default_tenant.clone(),
    };
    let regions = Regions::new(
        store(),
        local,
        tenancy,
        frontend.config(),
        &clock,
        &mut registry,
    );

    // A standalone query frontend scrapes nothing: its scrape manager gets no jobs, so it lists no
    // targets of its own.
    let scraper = Arc::new(scrape::Manager::new(
        scrape::Options::default(),
        store(),
        Arc::clone(&clock),
        &mut Registry::default(),
    ));

    let components = Components {
        settings,
        tenant_name: None,
        frontend: frontend.clone(),
        federation: regions.shard_reader(),
        sink: store(),
        scraper,
        registry,
        final_registry: Arc::default(),
        clock,
    };

    standalone::serve_until_stopped(
        Arc::new(StandaloneFrontend { frontend, regions }),
        flags,
        startup,
        components,
        signals,
    )
    .await?;
    tracing::info!("stopped");
    Ok(())
}
