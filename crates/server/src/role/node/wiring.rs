//! Builds the components of a node and connects them. The simulation builds its nodes here too, so
//! this module opens no socket and installs no signal handler.

use std::sync::{Arc, OnceLock};

use anyhow::Result;
use api::web::WebSource;
use api::{Notifications, Readiness, Settings};
use arc_swap::ArcSwap;
use backup::{BackgroundRestore, BackupScheduler};
use cardinality::Limiter;
use cold_storage::ColdStorage;
use config::LoadedConfig;
use config::features::EnabledFeatures;
use config::flags::ServeFlags;
use drift::ConfigComparison;
use ingest::Ingest;
use model::seam::{Clock, ShardReader, ShardWriter};
use operator::Operator;
use prometheus_client::registry::Registry;
use query::Frontend;
use replication::Replication;
use replication::data_dir::MembershipState;
use statefulset::StatefulSet;
use tokio::sync::oneshot;

use super::{RunningNode, api_state, retention, rule_sink, self_scrape_metrics, statistics};
use crate::role::flag_options::{
    external_url_for_targets_page, query_config_from_flags, scrape_options_with_sizes,
};
use crate::role::records::ReplicatedRecords;
use crate::role::relabeling::with_tenant_relabeling;
use crate::role::remote_write::RemoteWriteRole;
use crate::role::restore_guard::RestoreGuard;
use crate::role::roles::Roles;
use crate::role::rules::{ClusterServices, Rules, coordination};
use crate::role::scraping::ScrapeCoordination;
use crate::role::start;

/// What a node has read before it opens its storage.
pub(super) struct PreparedNode {
    pub(super) flags: ServeFlags,
    pub(super) roles: Roles,
    pub(super) enabled: EnabledFeatures,
    pub(super) settings: Settings,
    pub(super) loaded: LoadedConfig,
    pub(super) web: WebSource,
    pub(super) initial_fingerprint: Option<u64>,
    pub(super) statefulset: Option<StatefulSet>,
    /// Replaces the HTTP clients that send notifications.
    pub(super) notification_transport: Option<Arc<dyn alert::Transport>>,
    /// The machine's own clock. Components use that of the cluster.
    pub(super) local_clock: Arc<dyn Clock>,
    pub(super) start_ms: i64,
}

impl PreparedNode {
    /// Returns the node, the components of its API, and a signal that it knows how old the samples
    /// may be that it accepts.
    pub(super) async fn build(
        self,
        replication: Arc<Replication>,
        mut registry: Registry,
    ) -> Result<(
        Arc<RunningNode>,
        api_state::ApiComponents,
        oneshot::Receiver<()>,
    )> {
        let Self {
            flags,
            roles,
            enabled,
            settings,
            mut loaded,
            web,
            initial_fingerprint,
            statefulset,
            notification_transport,
            local_clock,
            start_ms,
        } = self;
        // All components use the cluster's clock, so that samples, rules and queries agree on the time.
        let clock = replication.cluster_wall_clock();

        let queries = query_config_from_flags(&flags, enabled);
        tokio::spawn(queries.memory.clone().watch_memory_pressure());
        let query_memory = queries.memory.clone();
        replication
            .memory()
            .exclude_queries(move || query_memory.resident_bytes_estimate());
        let limiter = Limiter::start_limiter(
            &replication,
            Arc::clone(&loaded.isobar.limits),
            &mut registry,
        );

        let writer: Arc<dyn ShardWriter> = Arc::clone(&replication) as _;
        let reader: Arc<dyn ShardReader> = Arc::clone(&replication) as _;
        let (sizes, defaults) = (flags.sizes.resolve_sizes(), ingest::Limits::default());
        let limits = ingest::Limits {
            cache_bytes: sizes.series_cache as usize,
            retry_bytes: sizes.buffer_size(defaults.retry_bytes, 16),
            ..defaults
        };
        let ingest = Ingest::new(
            writer,
            replication.shard_map(),
            limits,
            Arc::clone(&clock),
            &mut registry,
        );
        let ingest = Arc::new(ingest);
        ingest.set_max_connections(flags.max_connections);
        // Apply the HA settings before the first write, which would otherwise be stored with its
        // replica label.
        ingest.set_ha_config(&loaded.isobar.ha);
        ingest.set_tenant_limits(&loaded.isobar.limits);

        let (horizon_known_sender, horizon_known) = oneshot::channel();
        tokio::spawn(retention::update_ingest_limits(
            Arc::clone(&replication),
            Arc::clone(&ingest),
            Arc::clone(&clock),
            horizon_known_sender,
        ));

        let restore_guard = RestoreGuard::new(&replication, &flags, &settings, &mut registry);
        restore_guard.restrict_config_for_restore_drill(&mut loaded);
        let queue = (flags.data_dir.join("remote-write"), Some(&replication));
        let remote_write = Arc::new(RemoteWriteRole::new(&flags, queue, &clock, &mut registry));
        // Set up remote write now, so that samples that arrive before the configuration is applied are
        // forwarded too.
        let endpoints = remote_write
            .build_remote_write_transports(&loaded.remote_write)
            .or_else(|error| {
                loaded = start::load_last_good_config(&flags, &web, error)?;
                restore_guard.restrict_config_for_restore_drill(&mut loaded);
                remote_write
                    .build_remote_write_transports(&loaded.remote_write)
                    .map_err(anyhow::Error::msg)
            })?;
        remote_write
            .activate_remote_write_endpoints(endpoints)
            .await
            .map_err(anyhow::Error::msg)?;
        let sink = remote_write.storing_remote_write_sink(
            Some(Arc::clone(&ingest) as _),
            settings.default_tenant.clone(),
        );

        let frontend = Frontend::new(reader, queries, Arc::clone(&clock), &mut registry);
        frontend.set_tenant_limits(&loaded.isobar.limits);
        frontend.set_cost_limits(loaded.global.query_cost_limits);
        replication.set_query_fragment_runner(Arc::new(query::Leaf::new(frontend.clone())));

        let (readiness, notifications): (Arc<Readiness>, Arc<Notifications>) = Default::default();
        let status_outputs = (Arc::clone(&readiness), Arc::clone(&notifications));
        let compared_roles = drift::Roles {
            store: roles.store,
            scrape: roles.scrape,
            rule: roles.rule,
            alert: roles.alert,
        };
        let config_comparison = ConfigComparison::new(
            &replication,
            &flags.external_url,
            compared_roles,
            &settings,
            status_outputs,
            &mut registry,
        );
        let guard = Arc::clone(&restore_guard);
        let rejections = super::peer_lists::serve_rejected_writes_to_peers(&replication);
        let dependencies = outages::Dependencies {
            rejections: Arc::clone(&rejections),
            roles: config_comparison.watch_role_status(),
            local_clock,
            records: Box::new(ReplicatedRecords::new(
                replication.coordinator(),
                coordination::PREFIX,
            )),
            restore_outage: Box::new(move |tenant| guard.outage_of(tenant)),
            default_tenant: settings.default_tenant.clone(),
            timeout: flags.rules_catch_up_timeout.0,
            readiness: Arc::clone(&readiness),
            notifications: Arc::clone(&notifications),
        };
        #[cfg(feature = "seeded_bugs")]
        let dependencies = match crate::role::has_seeded_bug("early-evaluation") {
            true => outages::Dependencies {
                timeout: 0,
                ..dependencies
            },
            false => dependencies,
        };
        let outages = outages::Tracker::start(&replication, dependencies, &mut registry);

        // The metrics registry is complete only when all components are built. No scrape starts before
        // that.
        let final_registry: Arc<OnceLock<Arc<Registry>>> = Arc::default();
        let options = scrape::Options {
            own_metrics: Some(self_scrape_metrics(&final_registry)),
            forward: Some(remote_write.remote_write_only_sink()),
            tenant: settings.default_tenant.clone(),
            offset_seed: scrape::Options::seed_from_node_name(&replication.node_id().to_string()),
            external_url: external_url_for_targets_page(&flags),
            features: enabled.scrape,
            state_dir: Some(flags.data_dir.join("scrape")),
            ..scrape_options_with_sizes(&flags, roles.store)
        };
        let series_budget = options.series_budget.clone();
        (replication.memory()).include_scraper(move || series_budget.used_bytes());
        let scrape_sink = restore_guard.wrap_sink_to_detect_new_samples(Arc::clone(&ingest) as _);
        let scrape_sink = outages.observe_writes(scrape_sink);
        let scraper = Arc::new(scrape::Manager::new(
            options,
            Arc::clone(&scrape_sink),
            Arc::clone(&clock),
            &mut registry,
        ));
        let scraping = ScrapeCoordination::new(&replication);
        scraper.enable_sharding(Arc::clone(&scraping) as _);

        let regions = build_queryable_regions(
            &replication,
            frontend.config(),
            &settings,
            &clock,
            &mut registry,
        );
        let cluster = ClusterServices {
            region: Arc::new(crate::role::region_name::OwnRegion {
                federation: regions.shard_reader(),
            }),
            federation: regions.shard_reader(),
            coordinator: replication.coordinator(),
            clock: replication.cluster_wall_clock(),
            outages: Arc::clone(&outages),
            restore_guard: Arc::clone(&restore_guard),
            notification_transport,
            may_alert: config_comparison.watch_alerting_lease_eligibility(),
            suspended: config_comparison.watch_scrape_and_rule_suspension(),
        };

        let tenant = settings.default_tenant.clone();
        let rule_sink = rule_sink::RuleSink {
            inner: Arc::clone(&sink),
            replication: Arc::clone(&replication),
        };
        let rules = Rules::new(
            &flags,
            roles,
            &frontend,
            Arc::new(rule_sink),
            cluster,
            tenant,
            &mut registry,
        );
        let rules = Arc::new(rules.map_err(anyhow::Error::msg)?);

        let counted_ingest = Arc::downgrade(&ingest);
        let stored_samples = move || {
            let ingest = counted_ingest.upgrade();
            ingest.map_or_else(Vec::new, |ingest| ingest.stored_sample_counts_by_tenant())
        };
        let usage_meter =
            cardinality::UsageMeter::start_measuring(&replication, stored_samples, &mut registry);

        let cold_storage = ColdStorage::new(
            Arc::clone(&replication),
            loaded.isobar.cold_storage.clone().filter(|_| roles.store),
            config::backup::load_backup_destination,
            &mut registry,
        );

        let node = Arc::new(RunningNode {
            flags: flags.clone(),
            roles,
            #[cfg(test)]
            scrape_sink,
            erasure: erasure::Erasure::new(Arc::clone(&replication), Arc::clone(&cold_storage)),
            restore: BackgroundRestore::new(
                Arc::clone(&replication),
                Arc::clone(&cold_storage),
                config::backup::load_backup_destination,
                &mut registry,
            ),
            cold_storage,
            current: ArcSwap::from_pointee(loaded),
            last_valid_rules: parking_lot::Mutex::default(),
            apply_lock: tokio::sync::Mutex::default(),
            ingest: Arc::clone(&ingest),
            statistics: statistics::CardinalityStatistics::start(
                &replication,
                &frontend,
                &limiter,
                usage_meter,
            ),
            limiter,
            config_comparison,
            readiness,
            scraper: Arc::clone(&scraper),
            scraping,
            rules: Arc::clone(&rules),
            remote_write: Arc::clone(&remote_write),
            frontend: frontend.clone(),
            operator: Operator::new(
                &operator::Kind::ALL,
                scraper.discovery_context().clone(),
                &flags.data_dir,
                &mut registry,
            ),
            regions,
            statefulset,
            backups: BackupScheduler::new(
                Arc::clone(&replication),
                roles.store,
                config::backup::load_backup_destination,
                Arc::clone(&clock),
                &mut registry,
            ),
            replication: Arc::clone(&replication),
            restore_guard,
            reload_state: Arc::default(),
            notifications,
            rejections,
            web: Arc::clone(&web),
            clock: Arc::clone(&clock),
            initial_fingerprint,
        });

        let sink = with_tenant_relabeling(sink, &frontend);
        let sink = (node.restore_guard).wrap_sink_to_detect_new_samples(sink);
        let sink = node.limiter.with_rate_limit(outages.observe_writes(sink));
        let parts = api_state::ApiComponents::new(&node, registry, sink, settings, start_ms);
        // Setting the final registry cannot fail, because the cell is set only here.
        let _ = final_registry.set(Arc::clone(&parts.registry));
        Ok((node, parts, horizon_known))
    }
}

/// Builds the set of regions that this node queries. It contains only the local cluster until a
/// configuration names others.
fn build_queryable_regions(
    local_cluster: &Arc<Replication>,
    queries: &query::Config,
    settings: &Settings,
    clock: &Arc<dyn Clock>,
    registry: &mut Registry,
) -> query::Regions {
    let replication = Arc::downgrade(local_cluster);
    let id = Arc::new(move || match replication.upgrade()?.identity().membership {
        MembershipState::Member { cluster_id, .. } => Some(cluster_id),
        MembershipState::Empty | MembershipState::Bootstrapping(_) => None,
    });
    let local = query::LocalCluster {
        name: settings.region.clone(),
        id,
    };
    let tenancy = query::Tenancy {
        is_enabled: settings.tenancy_enabled,
        default: settings.default_tenant.clone(),
    };
    query::Regions::new(
        Arc::clone(local_cluster) as _,
        local,
        tenancy,
        queries,
        clock,
        registry,
    )
}
