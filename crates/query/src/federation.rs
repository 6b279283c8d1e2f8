//! Queries over several regions: each region is treated like a node with one shard.
//!
//! Series of different regions differ in the label [`REGION_LABEL`], which is added on read. Pushdown by the table of
//! `engine::distribute` is therefore as exact over regions as over nodes. Regions that give their series the same label, or
//! none, are replicas of each other: their series are transferred raw and merged ([`replicas`]).

pub(crate) mod config;
pub(crate) mod digests;
mod download;
mod external;
pub(crate) mod foreign;
mod gate;
pub(crate) mod global_series;
mod identity;
mod link;
pub(crate) mod local;
mod metrics;
pub(crate) mod missing_regions;
pub(crate) mod provenance;
pub(crate) mod region_label;
pub(crate) mod regions;
pub(crate) mod replicas;
pub(crate) mod serve;
pub(crate) mod tenancy;
pub(crate) mod transport;
mod version_fallback;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use engine::distribute::Fragment;
use model::seam::{
    BoxFuture, ReadLevel, SelectRequest, SeriesExemplars, SeriesIter, SeriesSource, ShardReader,
};
use model::{Code, Epoch, Failure, Labels, Matcher, MetricMetadata, NodeId, ShardId, TenantId, TimeRange};

use crate::distributed::lookup::{LOOKUP, Lookup};
use digests::Digests;
use foreign::Store;
use gate::{Gate, RequestClass};
use local::LocalRegion;
use missing_regions::Warnings;
use region_label::RegionLabelledSource;
use transport::{REGION_LABEL, RegionLink};

/// A region of a federation.
#[derive(Clone)]
pub struct Region {
    /// Its name.
    pub name: String,
    /// The value of [`REGION_LABEL`] that its series get: its name, or that of the region whose copies it has. `None` leaves them as
    /// they come.
    pub label: Option<String>,
    /// Whether another region may have the same series, with the same label.
    pub has_copies: bool,
    /// Whether it is a frontend over further regions.
    pub is_federation: bool,
    /// Whether it is Isobar, and so has an Alertmanager API.
    pub is_isobar: bool,
    /// What is known of its labels, where it may be left out by that.
    pub digests: Option<Arc<Digests>>,
    /// Its HTTP interface.
    pub link: Arc<dyn RegionLink>,
    /// Whether an answer without it is an error, unless a partial one was asked for.
    pub required: bool,
    /// Whether this node has rights there that its clients, or those of other regions, may not have.
    pub has_credentials: bool,
    /// See [`RegionConfig::trust_silences`](crate::RegionConfig::trust_silences).
    pub trust_silences: bool,
    /// The way there for the parts of queries.
    gate: Arc<Gate>,
    /// Its series as they are stored, for who wants them so.
    pub raw: Arc<dyn SeriesSource>,
    /// The same, if it is another store.
    store: Option<Arc<Store>>,
}

impl Region {
    /// Reads the configuration of another store, and describes what makes results here differ from its own. `lookback_ms`
    /// is the lookback delta of queries here.
    pub async fn inspect(&self, tenant: &TenantId, lookback_ms: i64) -> Vec<String> {
        match &self.store {
            Some(store) => store.inspect(tenant, lookback_ms).await,
            None => Vec::new(),
        }
    }

    fn label_pair(&self) -> Option<(String, String)> {
        Some((REGION_LABEL.to_owned(), self.label.clone()?))
    }

    /// False only where it has no series that match.
    fn may_have(&self, tenant: &TenantId, matchers: &[Matcher], range: TimeRange) -> bool {
        let mut of_label = matchers.iter().filter(|matcher| matcher.name() == REGION_LABEL);
        self.label.as_ref().is_none_or(|label| {
            of_label.all(|matcher| matcher.matches(label)) || global_series::selects_only(matchers)
        }) && !self.digests.as_ref().is_some_and(|digests| digests.rule_out(tenant, matchers, range))
    }
}

/// Who this cluster is.
#[derive(Clone)]
pub struct LocalCluster {
    /// Its region name, if it was given one.
    pub name: Option<String>,
    /// Its id, once it has one.
    pub id: Arc<dyn Fn() -> Option<u64> + Send + Sync>,
}

/// The regions as they are now; without any, this cluster alone.
pub struct Federation {
    own: Arc<dyn ShardReader>,
    local: LocalCluster,
    /// With how often they were changed.
    regions: ArcSwap<(u64, Vec<Region>)>,
}

impl Federation {
    /// Only this cluster, which `own` reads.
    pub fn new(own: Arc<dyn ShardReader>) -> Self {
        Self::of(own, LocalCluster { name: None, id: Arc::new(|| None) })
    }

    /// The same for a cluster that may be a region.
    pub fn of(own: Arc<dyn ShardReader>, local: LocalCluster) -> Self {
        Self { own, local, regions: ArcSwap::default() }
    }

    /// The id of this cluster.
    pub fn cluster(&self) -> Option<u64> {
        (self.local.id)()
    }

    /// This cluster among the regions.
    pub fn listed_self(&self) -> Option<Region> {
        let id = self.cluster();
        let is_local = |region: &&Region| match &self.local.name {
            Some(name) => *name == region.name,
            None => !region.is_federation && id.is_some() && region.link.cluster() == id,
        };
        self.regions.load().1.iter().find(is_local).cloned()
    }

    /// The region label that queries show on the series of this cluster.
    pub fn local_region(&self) -> LocalRegion {
        match (&self.listed_self(), &self.local.name) {
            (Some(Region { label: Some(name), .. }), _) | (_, Some(name)) => LocalRegion::Named(name.clone()),
            (None, None) if !self.regions.load().1.is_empty() => LocalRegion::Unknown,
            (_, None) => LocalRegion::Unnamed,
        }
    }

    /// From now on queries are about `regions`, in this order; about this cluster alone when there is none.
    pub fn set(&self, regions: Vec<Region>) {
        let changes = self.regions.load().0 + 1;
        self.regions.store(Arc::new((changes, regions)));
    }

    /// The regions, in their order.
    pub fn regions(&self) -> Vec<Region> {
        self.regions.load().1.clone()
    }

    fn names(&self, shards: &[ShardId]) -> Vec<String> {
        let regions = self.regions.load();
        shards.iter().filter_map(|shard| Some(regions.1.get(shard.0 as usize)?.name.clone())).collect()
    }
}

/// The request with the region's label on all that it reads, with its tenant and its class.
fn labelled(
    request: &[u8],
    label: Option<(String, String)>,
) -> Result<(TenantId, RequestClass, Vec<u8>), Failure> {
    match request.split_first() {
        Some((&LOOKUP, rest)) => {
            let lookup = Lookup { label, ..Lookup::decode(rest)? };
            Ok((lookup.tenant.clone(), RequestClass::Lookup, lookup.encode()?))
        }
        _ => {
            let fragment = Fragment { label, ..Fragment::decode(request)? };
            let class = if fragment.is_rule { RequestClass::Rule } else { RequestClass::Query };
            Ok((fragment.tenant.clone(), class, fragment.encode()))
        }
    }
}

/// What a region has stored; a failure names the region.
struct Raw(Region);

impl Raw {
    fn ask<T>(&self, outcome: Result<T, Failure>) -> Result<T, Failure> {
        outcome.map_err(|failure| {
            let verb = if failure.code == Code::Unavailable { "is not available" } else { "says" };
            Failure { message: format!("region {} {verb}: {}", self.0.name, failure.message), ..failure }
        })
    }
}

impl SeriesSource for Raw {
    fn select<'a>(&'a self, request: &SelectRequest) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        self.ask(self.0.raw.select(request))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        self.ask(self.0.raw.series(request, limit))
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        self.ask(self.0.raw.label_names(request, limit))
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        self.ask(self.0.raw.label_values(request, name, limit))
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        self.ask(self.0.raw.exemplars(request))
    }

    fn metadata(&self, tenant: &TenantId, family: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
        self.ask(self.0.raw.metadata(tenant, family))
    }
}

impl ShardReader for Federation {
    fn shards(&self, tenant: &TenantId, matchers: &[Matcher], range: TimeRange) -> Vec<ShardId> {
        let regions = self.regions.load();
        if regions.1.is_empty() {
            return self.own.shards(tenant, matchers, range);
        }
        let asked = (0..).zip(&regions.1).filter(|(_, region)| region.may_have(tenant, matchers, range));
        asked.map(|(at, _)| ShardId(at)).collect()
    }

    fn snapshot(
        &self,
        shard: ShardId,
        level: ReadLevel,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        let regions = self.regions.load_full();
        if regions.1.is_empty() {
            return self.own.snapshot(shard, level);
        }
        let found = regions.1.get(shard.0 as usize).map(|region| {
            let label = region.label_pair();
            Arc::new(RegionLabelledSource::new(Box::new(Raw(region.clone())), label)) as Arc<dyn SeriesSource>
        });
        let gone = || Failure::new(Code::WrongOwner, "the regions have changed");
        Box::pin(std::future::ready(found.ok_or_else(gone)))
    }

    fn overlapping(&self, range: TimeRange) -> bool {
        self.regions.load().1.is_empty() && self.own.overlapping(range)
    }

    fn epoch(&self) -> Epoch {
        let regions = self.regions.load();
        // Regions that change while a query runs are chosen again, like shards.
        if regions.1.is_empty() { self.own.epoch() } else { Epoch(regions.0) }
    }

    fn placement(&self, shards: &[ShardId]) -> Vec<(Option<NodeId>, Vec<ShardId>)> {
        if self.regions.load().1.is_empty() {
            return self.own.placement(shards);
        }
        shards.iter().map(|shard| (Some(NodeId(shard.0.into())), vec![*shard])).collect()
    }

    fn called(&self, shards: &[ShardId]) -> String {
        match &self.names(shards)[..] {
            [] => self.own.called(shards),
            [one] => format!("region {one} is"),
            all => format!("regions {} are", all.join(", ")),
        }
    }

    fn region(&self, shard: ShardId) -> Option<String> {
        self.names(&[shard]).pop()
    }

    fn has_copies(&self, shard: ShardId) -> bool {
        self.regions.load().1.get(shard.0 as usize).is_some_and(|region| region.has_copies)
    }

    fn patience(&self) -> Duration {
        // A region waits for its own shards; whether it is there is known at once.
        if self.regions.load().1.is_empty() { self.own.patience() } else { Duration::ZERO }
    }

    fn may_lack(&self, shards: &[ShardId], asked: bool) -> bool {
        let regions = self.regions.load();
        let is_optional =
            |shard: &ShardId| regions.1.get(shard.0 as usize).is_some_and(|r| asked || !r.required);
        !regions.1.is_empty() && shards.iter().all(is_optional)
    }

    fn fragment(&self, node: NodeId, fragment: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let regions = self.regions.load_full();
        if regions.1.is_empty() {
            return self.own.fragment(node, fragment);
        }
        Box::pin(async move {
            let Some(region) = regions.1.get(node.0 as usize) else {
                return Err(Failure::new(Code::WrongOwner, "the regions have changed"));
            };
            let (tenant, class, request) = labelled(&fragment, region.label_pair())?;
            let warnings = Warnings::default();
            let mut response = region.gate.request(tenant, class, request, warnings.clone()).await?;
            warnings.append_to(&mut response);
            response.extend_from_slice(&region.gate.timeout().as_secs_f64().to_le_bytes());
            Ok(response)
        })
    }
}
