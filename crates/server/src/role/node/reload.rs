//! Applies the configuration: at startup, on request, and when its files or Prometheus Operator objects change.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use config::{ConfigSources, LoadedConfig};

use super::{Configuration, RELOAD_FAILED, retention};
use crate::role::start::{self, load};
use crate::role::web;

impl Configuration {
    /// Loads the file again: everything or nothing. The error names file, line and column.
    pub(super) async fn reload(&self) -> Result<(), String> {
        let outcome = self.apply(ConfigSources::default).await;
        // Without the error, which can quote the file: the status is visible to all tenants.
        let note = "the configuration files of this node are invalid and not in effect: see its log, or run isobar check config";
        self.replication.set_note("configuration", outcome.is_err().then_some(note));
        self.state.set(&outcome, self.clock.now_ms());
        self.notifications.set(RELOAD_FAILED, outcome.is_err(), self.clock.now_ms());
        match &outcome {
            Ok(()) => tracing::info!("configuration loaded"),
            Err(error) => {
                tracing::error!(%error, "failed to reload the configuration; keeping the previous one")
            }
        }
        outcome
    }

    /// Applies the files, or else the last good configuration. A storage node that has run before does not fail here.
    pub(super) async fn apply_at_startup(&self) -> anyhow::Result<()> {
        let Err(error) = self.reload().await else { return Ok(()) };
        let last_good = start::fall_back(&self.flags, &self.web, error)?.sources;
        if let Err(error) = self.apply(|| last_good).await {
            tracing::error!(%error, "failed to apply the last good configuration; this node runs no scrape jobs or rules until a reload succeeds");
        }
        Ok(())
    }

    /// Applies changed objects, on top of the files in force if those on disk are invalid.
    async fn reload_objects(&self) -> Result<(), String> {
        if self.reload().await.is_ok() {
            return Ok(());
        }
        let outcome = self.apply(|| self.current.load().sources.clone()).await;
        outcome
            .inspect_err(|error| tracing::error!(%error, "failed to apply the Prometheus Operator objects"))
    }

    /// Calls `sources` once no other configuration is being applied.
    async fn apply(&self, sources: impl FnOnce() -> ConfigSources) -> Result<(), String> {
        let _applying = self.applying.lock().await;
        let mut loaded = load(&self.flags, &self.web, sources()).map_err(|e| e.to_string())?;
        self.operator.add_to(&mut loaded);
        self.restored.restrict(&mut loaded);
        if let Some(name) = self.replication.name_among_others() {
            for job in &mut loaded.scrape.jobs {
                job.loopback_name = Some(name.clone());
            }
        }
        let rules = self.rules.prepare(&loaded)?;
        let receivers = self.sending.prepare(&loaded.remote_write)?;
        web::reload(self.flags.web_config.as_deref(), &self.web)?;
        let log = loaded.global.query_log.clone();
        self.frontend.set_query_log(log.as_deref()).map_err(|error| {
            let file = log.unwrap_or_default();
            format!("global.query_log_file {}: {error}", file.display())
        })?;
        self.sending.apply(receivers).await?;
        self.regions.apply(&loaded.isobar.regions);
        let mut files = loaded.isobar.global_rule_files.iter().chain(&loaded.isobar.slo_files);
        if files.any(|(_, scope)| *scope != ruler::RuleScope::Local)
            && self.regions.reader().listed_self().is_none()
        {
            tracing::warn!(
                "--region names none of isobar.federation.regions; global rules can read what they record only if this cluster is listed there"
            );
        }
        self.apply_jobs(&loaded).await?;
        self.scraping.join(&self.scraper);
        self.frontend.set_subquery_step(loaded.global.evaluation_interval);
        self.rules.apply(rules, &self.scraper).await;
        let retention_rules = retention::rules(&loaded, &self.rules.tenant);
        if self.roles.store {
            retention::warn_of_unknown_tenants(
                &retention_rules,
                &self.replication,
                &self.rules.tenant,
                self.flags.tenancy,
            );
        }
        // It takes effect, here too, once the cluster's settings say so.
        self.replication.ask_settings(retention::asked(&self.flags, &loaded), retention_rules);
        self.replication.set_max_exemplars(loaded.storage.max_exemplars);
        self.replication.set_out_of_order_window(loaded.storage.out_of_order_window_ms);
        self.ingest.set_ha(&loaded.isobar.ha);
        self.ingest.set_tenant_limits(&loaded.isobar.limits);
        self.limiter.set_limits(&loaded.isobar.limits);
        self.frontend.set_limits(&loaded.isobar.limits);
        self.operator.want(loaded.isobar.operator.as_ref());
        self.agreement.update(&loaded, &self.rules);
        self.current.store(Arc::new(loaded));
        if self.roles.store && self.flags.config_path().is_some() {
            self.save_last_good().await;
        }
        Ok(())
    }

    async fn save_last_good(&self) {
        let (sources, dir) = (self.current.load().sources.clone(), self.flags.data_dir.clone());
        let saved = tokio::task::spawn_blocking(move || sources.save(&dir)).await;
        if let Err(error) = saved.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(%error, "failed to save the last good configuration");
        }
    }

    /// Has the scraper run the jobs of `loaded` that are this node's business.
    async fn apply_jobs(&self, loaded: &LoadedConfig) -> Result<(), String> {
        let mut scrape = loaded.scrape.clone();
        if !self.roles.scrape || *self.agreement.suspended().borrow() {
            scrape.jobs.clear();
        }
        self.scraper.apply(scrape).await.map_err(|e| e.to_string())
    }

    /// Stops and resumes scrape jobs and rule files as this node's default tenant differs from the cluster's or agrees. Never ends.
    async fn follow_suspension(&self) -> Infallible {
        let mut suspended = self.agreement.suspended();
        loop {
            suspended.mark_unchanged();
            {
                let _applying = self.applying.lock().await;
                if let Err(error) = self.apply_jobs(&self.current.load_full()).await {
                    tracing::error!(%error, "failed to apply the scrape jobs");
                }
                self.rules.apply_again().await;
            }
            if suspended.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Loads the file again whenever it changes, where a flag asks for that, and when objects change that it names; compares
    /// it with those of the other nodes. Never ends.
    pub(super) async fn follow_changes(&self) -> Infallible {
        let file = async {
            if self.flags.auto_reload
                && let Some(file) = self.flags.config_path()
            {
                let interval = Duration::from_millis(self.flags.auto_reload_interval.0.unsigned_abs());
                config::reload_on_change(file, self.first_seen, interval, || self.reload()).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            never = file => never,
            never = retention::show_warnings(&self.replication, &self.notifications, &*self.clock) => never,
            never = self.restored.run(&self.replication, &self.notifications, self.roles.rule) => never,
            never = self.operator.follow(|| self.reload_objects()) => never,
            never = self.follow_suspension() => never,
            never = self.statistics.save_periodically() => never,
            never = self.agreement.follow(|| self.agreement.update(&self.current.load(), &self.rules)) => never,
        }
    }
}
