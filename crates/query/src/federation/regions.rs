//! Builds the connection, request limits and label digests for each region that is configured in
//! `isobar.federation`.

use std::sync::Arc;

use model::seam::{Clock, ShardReader};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::config::{RegionConfig, StoreKind};
use super::foreign::{ForeignRegion, Store};
use super::gate::{GateLimits, RegionGate};
use super::identity::{Identities, RegionIdentity};
use super::link::{Link, LinkContext};
use super::metrics::{Metrics, RegionCounters};
use super::tenancy::Tenancy;
use super::version_fallback::VersionFallback;
use crate::{Digests, Federation, Frontend, LocalCluster, Region, RegionTransport};

/// The maximum size in bytes of a region's response. It also applies if queries have no memory
/// limit.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// The regions that the queries of this node read.
pub struct Regions {
    reader: Arc<Federation>,
    /// Each region with its configuration, so that a reload keeps the connections of unchanged
    /// regions.
    configured: Mutex<Vec<(RegionConfig, Region)>>,
    link_context: LinkContext,
    /// The query settings for evaluating the raw series of third-party stores on this node.
    query_config: crate::Config,
    metrics: Metrics,
}

impl Regions {
    /// Creates an empty set of regions, so that queries read the local cluster through
    /// `local_reader`. The size of a region's response is capped at the per-query memory limit in
    /// `query_config`.
    pub fn new(
        local_reader: Arc<dyn ShardReader>,
        local: LocalCluster,
        tenancy: Tenancy,
        query_config: &crate::Config,
        clock: &Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let max_bytes = usize::try_from(query_config.max_memory_bytes).unwrap_or(usize::MAX);
        Self {
            reader: Arc::new(Federation::with_local_cluster(local_reader, local.clone())),
            configured: Mutex::default(),
            link_context: LinkContext {
                local,
                tenancy,
                identities: Identities::default(),
                max_response_bytes: if max_bytes == 0 {
                    MAX_RESPONSE_BYTES
                } else {
                    max_bytes.min(MAX_RESPONSE_BYTES)
                },
                clock: Arc::clone(clock),
            },
            // Disable the active query log here: only the frontend that received the query writes
            // that file.
            query_config: crate::Config {
                active_file: None,
                ..query_config.clone()
            },
            metrics: Metrics::register(registry),
        }
    }

    /// Returns the shard reader that queries use.
    pub fn shard_reader(&self) -> Arc<Federation> {
        Arc::clone(&self.reader)
    }

    /// Replaces the configured regions, reusing those whose configuration is unchanged.
    pub fn apply_region_configs(&self, configs: &[RegionConfig]) {
        let mut configured = self.configured.lock();
        if configs
            .iter()
            .eq(configured.iter().map(|(config, _)| config))
        {
            return;
        }

        for (removed, _) in configured
            .iter()
            .filter(|(config, _)| !configs.contains(config))
        {
            self.metrics.remove_region_counters(&removed.name);
            RegionIdentity::unregister_region(&self.link_context.identities, &removed.name);
        }

        let get_or_build = |config: &RegionConfig| {
            let existing = configured.iter().find(|(existing, _)| existing == config);
            let region =
                existing.map_or_else(|| self.build_region(config), |(_, region)| region.clone());
            let same_label = configs
                .iter()
                .filter(|other| other.kind != StoreKind::Federation && other.label == config.label);
            (
                config.clone(),
                Region {
                    has_replicas: !region.is_federation && same_label.count() > 1,
                    ..region
                },
            )
        };
        *configured = configs.iter().map(get_or_build).collect();
        self.reader.set_regions(
            configured
                .iter()
                .map(|(_, region)| region.clone())
                .collect(),
        );
    }

    fn build_region(&self, config: &RegionConfig) -> Region {
        let counters = self.metrics.counters_for_region(&config.name);
        let link = Link::new(config, &self.link_context, counters);
        let store = Arc::new(Store::new(
            Arc::clone(&link),
            self.build_ha_replica_connections(&link),
        ));
        let raw = self.build_third_party_region(Arc::clone(&store));
        let transport: Arc<dyn RegionTransport> = match config.kind.is_isobar() {
            true => Arc::new(VersionFallback {
                link: Arc::clone(&link),
                raw,
            }),
            false => Arc::new(raw),
        };

        let limits = GateLimits {
            timeout: config.timeout,
            short_timeout: config.timeout.min(2 * config.hedge_after),
            max_concurrency: self.query_config.max_concurrency,
            max_queued: self.query_config.max_queued,
        };
        let gate = RegionGate::new(
            config.name.clone(),
            Arc::clone(&transport),
            limits,
            link.counters.failures.clone(),
        );

        let digest_max_age =
            Some(config.digest_max_age).filter(|digest_max_age| !digest_max_age.is_zero());
        Region {
            name: config.name.clone(),
            label: config.label.clone(),
            has_replicas: false,
            is_federation: config.kind == StoreKind::Federation,
            is_isobar: config.kind.is_isobar(),
            digests: digest_max_age.map(|age| {
                Digests::new(
                    age,
                    Arc::clone(&transport),
                    Arc::clone(&self.link_context.clock),
                )
            }),
            required: config.required,
            has_credentials: config.has_credentials(),
            trust_silences: config.trust_silences,
            link,
            gate,
            store: (!config.kind.is_isobar()).then(|| Arc::clone(&store)),
            raw: store,
        }
    }

    /// Creates a link to each server if `region` is a Prometheus HA pair, so that each server has
    /// its own timeout and circuit breaker.
    fn build_ha_replica_connections(&self, region: &Link) -> Vec<Arc<Link>> {
        if !region.config.is_prometheus_ha_pair() {
            return Vec::new();
        }
        // The connections to the two Prometheus replicas get their own, throwaway identity records
        // and failure counters. The region's `Store` already checks the identity of the HA pair as
        // a whole, and counts a failure only if no replica responds.
        let context = LinkContext {
            identities: Identities::default(),
            ..self.link_context.clone()
        };
        let counters = RegionCounters {
            failures: Counter::default(),
            ..region.counters.clone()
        };

        let replicas = region
            .config
            .endpoints
            .iter()
            .zip(1..)
            .map(|(endpoint, number)| RegionConfig {
                name: format!("{} (replica {number})", region.region_name()),
                endpoints: vec![endpoint.clone()],
                ..region.config.clone()
            });
        replicas
            .map(|config| Link::new(&config, &context, counters.clone()))
            .collect()
    }

    fn build_third_party_region(&self, store: Arc<Store>) -> ForeignRegion {
        let reader = Arc::new(super::foreign::StoreReader {
            store: Arc::clone(&store),
        });
        // This inner query frontend, which evaluates the third-party store's raw series, gets a
        // throwaway metrics registry, because the outer frontend already counts the query.
        let clock = Arc::clone(&self.link_context.clock);
        ForeignRegion {
            frontend: Frontend::new(
                reader,
                self.query_config.clone(),
                clock,
                &mut Registry::default(),
            ),
            store,
        }
    }
}
