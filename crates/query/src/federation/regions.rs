//! Builds the components for each region of `isobar.federation`.

use std::sync::Arc;

use model::seam::{Clock, ShardReader};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::config::{RegionConfig, StoreKind};
use super::foreign::{ForeignRegion, Store};
use super::gate::{Gate, GateLimits};
use super::identity::{Identities, Identity};
use super::link::{Link, LinkContext};
use super::metrics::{Metrics, RegionCounters};
use super::tenancy::Tenancy;
use super::version_fallback::VersionFallback;
use crate::{Digests, Federation, Frontend, LocalCluster, Region, RegionTransport};

/// Bytes of an answer, where queries have no limit of memory.
const MAX_ANSWER: usize = 1 << 30;

/// The regions that queries of this node are about.
pub struct Regions {
    reader: Arc<Federation>,
    /// With what they were made from: a reload that changes nothing keeps connections.
    made: Mutex<Vec<(RegionConfig, Region)>>,
    common: LinkContext,
    /// How series of other stores are evaluated here.
    queries: crate::Config,
    metrics: Metrics,
}

impl Regions {
    /// None so far: queries are about this cluster, which `own` reads. An answer has at most the memory that one of `queries` may
    /// use.
    pub fn new(
        own: Arc<dyn ShardReader>,
        local: LocalCluster,
        tenancy: Tenancy,
        queries: &crate::Config,
        clock: &Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Self {
        let most = usize::try_from(queries.max_memory_bytes).unwrap_or(usize::MAX);
        Self {
            reader: Arc::new(Federation::of(own, local.clone())),
            made: Mutex::default(),
            common: LinkContext {
                local,
                tenancy,
                identities: Identities::default(),
                max_answer: if most == 0 { MAX_ANSWER } else { most.min(MAX_ANSWER) },
                clock: Arc::clone(clock),
            },
            // Only the asking frontend's own file names queries after a crash.
            queries: crate::Config { active_file: None, ..queries.clone() },
            metrics: Metrics::register(registry),
        }
    }

    /// What queries read.
    pub fn reader(&self) -> Arc<Federation> {
        Arc::clone(&self.reader)
    }

    /// Has queries be about these regions from now on.
    pub fn apply(&self, all: &[RegionConfig]) {
        let mut made = self.made.lock();
        if all.iter().eq(made.iter().map(|(config, _)| config)) {
            return;
        }
        for (gone, _) in made.iter().filter(|(config, _)| !all.contains(config)) {
            self.metrics.forget(&gone.name);
            Identity::forget(&self.common.identities, &gone.name);
        }
        let region = |config: &RegionConfig| {
            let known = made.iter().find(|(known, _)| known == config);
            let region = known.map_or_else(|| self.region(config), |(_, region)| region.clone());
            let alike =
                all.iter().filter(|other| other.kind != StoreKind::Federation && other.label == config.label);
            (config.clone(), Region { has_copies: !region.is_federation && alike.count() > 1, ..region })
        };
        *made = all.iter().map(region).collect();
        self.reader.set(made.iter().map(|(_, region)| region.clone()).collect());
    }

    fn region(&self, config: &RegionConfig) -> Region {
        let figures = self.metrics.of(&config.name);
        let link = Link::new(config, &self.common, figures);
        let store = Arc::new(Store::new(Arc::clone(&link), self.replica_links(&link)));
        let raw = self.foreign(Arc::clone(&store));
        let transport: Arc<dyn RegionTransport> = match config.kind.is_isobar() {
            true => Arc::new(VersionFallback { link: Arc::clone(&link), raw }),
            false => Arc::new(raw),
        };
        let limits = GateLimits {
            timeout: config.timeout,
            short_timeout: config.timeout.min(2 * config.hedge_after),
            max_concurrency: self.queries.max_concurrency,
            max_queued: self.queries.max_queued,
        };
        let gate =
            Gate::new(config.name.clone(), Arc::clone(&transport), limits, link.figures.failures.clone());

        let age = Some(config.digest_max_age).filter(|age| !age.is_zero());
        Region {
            name: config.name.clone(),
            label: config.label.clone(),
            has_copies: false,
            is_federation: config.kind == StoreKind::Federation,
            is_isobar: config.kind.is_isobar(),
            digests: age.map(|age| Digests::new(age, Arc::clone(&transport), Arc::clone(&self.common.clock))),
            required: config.required,
            has_credentials: config.has_credentials(),
            trust_silences: config.trust_silences,
            link,
            gate,
            store: (!config.kind.is_isobar()).then(|| Arc::clone(&store)),
            raw: store,
        }
    }

    /// A link for each server if `region` is a pair, so that each has its own timeout and circuit breaker.
    fn replica_links(&self, region: &Link) -> Vec<Arc<Link>> {
        if !region.config.is_pair() {
            return Vec::new();
        }
        // The store checks the identity of the pair, and counts a failure only if no replica responds.
        let common = LinkContext { identities: Identities::default(), ..self.common.clone() };
        let counters = RegionCounters { failures: Counter::default(), ..region.figures.clone() };

        let replicas = region.config.endpoints.iter().zip(1..).map(|(endpoint, number)| RegionConfig {
            name: format!("{} (replica {number})", region.name()),
            endpoints: vec![endpoint.clone()],
            ..region.config.clone()
        });
        replicas.map(|config| Link::new(&config, &common, counters.clone())).collect()
    }

    fn foreign(&self, store: Arc<Store>) -> ForeignRegion {
        let reader = Arc::new(super::foreign::Reader { store: Arc::clone(&store) });
        // The figures of the asking frontend count the query.
        let clock = Arc::clone(&self.common.clock);
        ForeignRegion {
            frontend: Frontend::new(reader, self.queries.clone(), clock, &mut Registry::default()),
            store,
        }
    }
}
