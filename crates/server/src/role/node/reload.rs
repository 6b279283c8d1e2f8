//! Applies the configuration: at startup, on request, and when its files or Prometheus Operator
//! objects change.

use std::sync::Arc;
use std::time::Duration;

use config::{ConfigSources, LoadedConfig};
use drift::ObjectsUse;

use super::{RELOAD_FAILED, RunningNode, retention};
use crate::role::start::{self, load_config};
use crate::role::{inactive, web};

/// Every user sees the banner, so it names no receiver.
const MISSING_REFERENCES: &str = "Some notifications will fail: at the last reload, a template or a secret file of a receiver was missing. \
                                  The log names it.";

impl RunningNode {
    /// Reloads the configuration file, all or nothing. The error names the file, line and column.
    pub(super) async fn reload_config(&self) -> Result<(), String> {
        let outcome = self.load_and_apply_config(ConfigSources::default).await;
        // The note in the cluster status omits the reload error, because the error can quote the
        // configuration file and the status is visible to all tenants.
        let note = "the configuration files of this node are invalid and not in effect: see its log, or run isobar check config";
        self.replication
            .set_cluster_status_message("configuration", outcome.is_err().then_some(note));
        self.reload_state
            .record_reload_outcome(&outcome, self.clock.now_ms());
        self.notifications
            .set_banner_active(RELOAD_FAILED, outcome.is_err(), self.clock.now_ms());

        match &outcome {
            Ok(()) => tracing::info!("configuration loaded"),
            Err(error) => {
                tracing::error!(%error, "failed to reload the configuration; keeping the previous one")
            }
        }
        outcome
    }

    /// Applies the configuration files, falling back to the last good configuration. This does not
    /// fail on a storage node that has run before.
    pub(super) async fn apply_config_at_startup(&self) -> anyhow::Result<()> {
        let Err(error) = self.reload_config().await else {
            return Ok(());
        };
        let last_good = start::load_last_good_config(&self.flags, &self.web, error)?.sources;
        if let Err(error) = self.load_and_apply_config(|| last_good).await {
            tracing::error!(%error, "failed to apply the last good configuration; this node runs no scrape jobs or rules until a reload succeeds");
        }
        Ok(())
    }

    /// Returns the configuration with which the node was started, and the Prometheus Operator objects
    /// of its last run. The routes of built-in alerts may be among them.
    pub(super) fn startup_config_with_saved_objects(&self) -> LoadedConfig {
        let mut loaded = LoadedConfig::clone(&self.current.load());
        let options = &self.frontend.config().parser;
        start::merge_prometheus_operator_objects(&self.operator, &mut loaded, options);
        loaded
    }

    fn merge_objects_unless_withheld(&self, loaded: &mut LoadedConfig) {
        let version = (loaded.isobar.operator.as_ref()).and_then(|it| self.operator.version(it));
        let objects_use = self.config_comparison.decide_use_of_objects(version);
        if objects_use != ObjectsUse::Withheld {
            let options = &self.frontend.config().parser;
            start::merge_prometheus_operator_objects(&self.operator, loaded, options);
        }
        if objects_use != ObjectsUse::Current {
            tracing::warn!(
                in_use = objects_use == ObjectsUse::LastResort,
                "the saved Prometheus Operator objects are outdated; waiting for the API server"
            );
            loaded.lacks_operator_objects = true;
        }
        loaded.operator_objects_version = version;
    }

    /// Reloads whenever saved Prometheus Operator objects must be withheld or used. Never returns.
    async fn follow_use_of_objects(&self) -> ! {
        let mut objects_use = self.config_comparison.watch_use_of_objects();
        // It may have changed while the configuration was first applied.
        let loaded = self.current.load_full();
        let was_outdated =
            loaded.lacks_operator_objects && loaded.operator_objects_version.is_some();
        drop(loaded);
        if was_outdated || *objects_use.borrow() != ObjectsUse::Current {
            objects_use.mark_changed();
        }
        while objects_use.changed().await.is_ok() {
            // The reload logs and counts its failure.
            let _ = self.reload_prometheus_operator_objects().await;
        }
        std::future::pending().await
    }

    /// Reloads the configuration after Prometheus Operator objects have changed. If the
    /// configuration files on disk are invalid, combines the objects with the last successfully
    /// loaded files instead.
    async fn reload_prometheus_operator_objects(&self) -> Result<(), String> {
        if self.reload_config().await.is_ok() {
            return Ok(());
        }
        let outcome = self
            .load_and_apply_config(|| self.current.load().sources.clone())
            .await;
        outcome.inspect_err(
            |error| tracing::error!(%error, "failed to apply the Prometheus Operator objects"),
        )
    }

    /// Loads and applies a configuration. Calls `sources` only once no other configuration is being
    /// applied.
    async fn load_and_apply_config(
        &self,
        sources: impl FnOnce() -> ConfigSources,
    ) -> Result<(), String> {
        let _applying = self.apply_lock.lock().await;
        let mut loaded =
            load_config(&self.flags, &self.web, sources()).map_err(|e| e.to_string())?;
        self.merge_objects_unless_withheld(&mut loaded);
        self.restore_guard
            .restrict_config_for_restore_drill(&mut loaded);
        if let Some(name) = self.replication.node_name_if_clustered() {
            for job in &mut loaded.scrape.jobs {
                job.loopback_name = Some(name.clone());
            }
        }

        let is_unnamed = self.regions.shard_reader().local_name().is_none();
        if is_unnamed && !loaded.isobar.definitions.homes.is_empty() {
            return Err("isobar.federation.definitions requires --region or isobar.region".into());
        }
        let cold_storage = (loaded.isobar.cold_storage.clone()).filter(|_| self.roles.store);
        self.cold_storage.check_settings(cold_storage.as_ref())?;
        let rules = self.prepare_rules(&loaded)?;
        let endpoints = self
            .remote_write
            .build_remote_write_transports(&loaded.remote_write)?;
        web::reload_web_config(self.flags.web_config.as_deref(), &self.web)?;
        let log = loaded.global.query_log.clone();
        self.frontend
            .set_query_log(log.as_deref())
            .map_err(|error| {
                let file = log.unwrap_or_default();
                format!("global.query_log_file {}: {error}", file.display())
            })?;

        self.remote_write
            .activate_remote_write_endpoints(endpoints)
            .await?;
        self.regions.apply_region_configs(&loaded.isobar.regions);
        let mut files = loaded
            .isobar
            .global_rule_files
            .iter()
            .chain(&loaded.isobar.slo_files);
        if files.any(|(_, scope)| *scope != ruler::RuleScope::Local)
            && self.regions.shard_reader().find_local_region().is_none()
        {
            tracing::warn!(
                "--region names none of isobar.federation.regions; global rules can read what they record only if this cluster is listed there"
            );
        }

        self.apply_scrape_config(&loaded).await?;
        self.scraping.join_distributed_scraping(&self.scraper);
        self.frontend
            .set_subquery_step(loaded.global.evaluation_interval);
        let mismatch = rules.find_paging_mismatch(&loaded);
        if let Some(mismatch) = &mismatch {
            tracing::warn!("{mismatch}");
        }
        self.notifications.set_banner_active(
            config::PagingMismatch::BANNER,
            mismatch.is_some(),
            self.clock.now_ms(),
        );
        let will_fail = rules.has_missing_references() && self.roles.alert;
        (self.notifications).set_banner_active(MISSING_REFERENCES, will_fail, self.clock.now_ms());
        if loaded.lacks_operator_objects {
            // Applying the rules makes this node a candidate for the alerting lease.
            self.update_settings_for_drift_detection(&loaded);
        }
        self.rules.apply_config(rules, &self.scraper).await;

        self.request_retention(&loaded);

        self.replication
            .set_max_exemplars(loaded.storage.max_exemplars);
        self.replication
            .set_out_of_order_window(loaded.storage.out_of_order_window_ms);
        self.cold_storage.apply_settings(cold_storage);
        self.ingest.set_ha_config(&loaded.isobar.ha);
        self.ingest.set_tenant_limits(&loaded.isobar.limits);
        self.limiter.set_limits(&loaded.isobar.limits);
        self.frontend.set_tenant_limits(&loaded.isobar.limits);
        self.frontend
            .set_cost_limits(loaded.global.query_cost_limits);
        self.operator.set_config(loaded.isobar.operator.as_ref());
        self.update_settings_for_drift_detection(&loaded);

        inactive::log_new_inactive_settings(&loaded, &self.current.load().inactive_keys);
        self.current.store(Arc::new(loaded));
        if self.roles.store && self.flags.config_path().is_some() {
            self.save_last_good_config().await;
        }
        Ok(())
    }

    fn request_retention(&self, loaded: &LoadedConfig) {
        let has_stored_slos = *self.rules.watch_stored_slos().borrow();
        let retention_rules = retention::retention_rules_with_slo_minimum(
            loaded,
            &self.rules.tenant,
            has_stored_slos,
        );
        if self.roles.store {
            retention::warn_of_unknown_tenants(
                &retention_rules,
                &self.replication,
                &self.rules.tenant,
                self.flags.tenancy,
            );
        }
        // The requested retention takes effect, even on this node, only once it has been applied to
        // the cluster-wide settings.
        self.replication.publish_requested_cluster_settings(
            retention::requested_retention_settings(&self.flags, loaded),
            retention_rules,
        );
    }

    /// Keeps the series of SLOs for their whole period once any is stored. Never returns.
    async fn follow_stored_slos(&self) -> ! {
        let mut has_slos = self.rules.watch_stored_slos();
        if *has_slos.borrow() {
            has_slos.mark_changed();
        }
        while has_slos.changed().await.is_ok() {
            let _applying = self.apply_lock.lock().await;
            self.request_retention(&self.current.load());
        }
        std::future::pending().await
    }

    /// Updates the settings that this node compares with those of the other nodes.
    fn update_settings_for_drift_detection(&self, loaded: &LoadedConfig) {
        let federation = self.regions.shard_reader();
        let own = federation.find_local_region().map(|it| it.name);
        let others = (federation.regions().into_iter()).filter(|it| Some(&it.name) != own.as_ref());
        let reports = others.filter_map(|it| Some((it.name, it.link.shared_settings()?)));
        self.config_comparison
            .set_requires_credentials(self.web.load().settings().rejects_anonymous_clients());
        self.config_comparison.update_local_settings(
            loaded,
            self.rules.config_summary(),
            &self.rules.tenant,
            reports.collect(),
        );
    }

    async fn save_last_good_config(&self) {
        let sources = self.current.load().sources.clone();
        let dir = self.flags.data_dir.clone();
        let saved = tokio::task::spawn_blocking(move || sources.save_last_good_config(&dir)).await;
        if let Err(error) = saved.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(%error, "failed to save the last good configuration");
        }
    }

    /// Starts the scrape jobs of `loaded`, or none if this node lacks the `scrape` role or is
    /// suspended.
    async fn apply_scrape_config(&self, loaded: &LoadedConfig) -> Result<(), String> {
        let mut scrape = loaded.scrape.clone();
        if !self.roles.scrape
            || *self
                .config_comparison
                .watch_scrape_and_rule_suspension()
                .borrow()
        {
            scrape.jobs.clear();
        }
        self.scraper
            .apply_config(scrape)
            .await
            .map_err(|e| e.to_string())
    }

    /// Suspends scrape jobs and rule files while this node's default tenant differs from the
    /// cluster's, and resumes them afterwards. Never returns.
    async fn suspend_scrapes_and_rules_on_tenant_mismatch(&self) -> ! {
        let mut suspended = self.config_comparison.watch_scrape_and_rule_suspension();
        loop {
            suspended.mark_unchanged();
            {
                let _applying = self.apply_lock.lock().await;
                if let Err(error) = self.apply_scrape_config(&self.current.load_full()).await {
                    tracing::error!(%error, "failed to apply the scrape jobs");
                }
                self.rules.reapply_config().await;
            }
            if suspended.changed().await.is_err() {
                std::future::pending::<!>().await;
            }
        }
    }

    /// Runs the node's background tasks. Among them: reloading when the file changes (with
    /// auto-reload) or when the selected Prometheus Operator objects change, and comparing the
    /// configuration with those of the other nodes. Never returns.
    pub(super) async fn run_background_tasks(&self) -> ! {
        let auto_reload = async {
            if self.flags.auto_reload
                && let Some(file) = self.flags.config_path()
            {
                let interval =
                    Duration::from_millis(self.flags.auto_reload_interval.0.unsigned_abs());
                config::reload_config_on_change(file, self.initial_fingerprint, interval, || {
                    self.reload_config()
                })
                .await;
            }
            std::future::pending().await
        };

        let show_watch_failures = |notice: Option<String>| {
            (self.replication).set_cluster_status_message("watches", notice.as_deref());
            let (texts, now_ms) = (Vec::from_iter(notice), self.clock.now_ms());
            (self.notifications).replace_banners_of_topic("watches", texts, now_ms);
        };

        tokio::select! {
            never = self.scraper.discovery_context().watch_failures().follow_notice(show_watch_failures) => never,
            never = auto_reload => never,
            never = retention::show_retention_warnings(&self.replication, &self.notifications, &*self.clock) => never,
            never = self.restore_guard.monitor_restored_cluster(&self.replication, &self.notifications, self.roles.rule) => never,
            never = self.operator.watch_objects_and_report_rejections(|| self.reload_prometheus_operator_objects()) => never,
            never = self.suspend_scrapes_and_rules_on_tenant_mismatch() => never,
            never = self.follow_use_of_objects() => never,
            never = self.follow_stored_slos() => never,
            never = self.statistics.save_metric_read_counts_periodically() => never,
            never = self.config_comparison.publish_and_compare_settings_periodically(|| self.update_settings_for_drift_detection(&self.current.load())) => never,
        }
    }
}
