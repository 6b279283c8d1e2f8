//! Queries over several regions: each region is treated like a node with one shard.
//!
//! Series of different regions differ in the label [`REGION_LABEL`], which is added on read.
//! Pushdown by the table of `engine::distribute` is therefore as exact over regions as over nodes.
//! Regions that give their series the same label, or none, are replicas of each other: their series
//! are transferred raw and merged ([`replicas`]).

pub(crate) mod config;
pub(crate) mod digests;
mod download;
mod endpoint;
mod external_labels;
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
mod view;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use engine::distribute::Fragment;
use model::seam::{
    BoxFuture, Projection, ReadLevel, SelectRequest, SeriesExemplars, SeriesIter, SeriesSource,
    ShardReader,
};
use model::{
    Code, Epoch, Failure, Labels, Matcher, MetricMetadata, NodeId, ShardId, TenantId, TimeRange,
};

use crate::distributed::lookup::{LOOKUP_TAG, Lookup};
use digests::Digests;
use foreign::Store;
use gate::{RegionGate, RequestClass};
use local::LocalRegion;
use missing_regions::Warnings;
use region_label::RegionLabelledSource;
use transport::{REGION_LABEL, RegionLink};

/// A cluster or third-party store that is queried as one region of a federation.
#[derive(Clone)]
pub struct Region {
    /// The configured name of the region.
    pub name: String,
    /// The value of [`REGION_LABEL`] that is added to the region's series: its own name, or that of
    /// the region that it replicates. `None` leaves the series unchanged.
    pub label: Option<String>,
    /// Whether another region replicates this one, and so may have the same series with the same
    /// region label.
    pub has_replicas: bool,
    /// Whether the region is itself a frontend over further regions.
    pub is_federation: bool,
    /// Whether the region runs Isobar, and so has an Alertmanager API.
    pub is_isobar: bool,
    /// Summaries of the region's label values, with which a query can skip the region; `None` if
    /// disabled.
    pub digests: Option<Arc<Digests>>,
    /// The HTTP interface of the region.
    pub link: Arc<dyn RegionLink>,
    /// Whether a query fails without this region, unless a partial response was requested.
    pub required: bool,
    /// Whether this node authenticates to the region, and so may have privileges there that its own
    /// clients, or those of other regions, do not have.
    pub has_credentials: bool,
    /// Whether the silences of this region are forwarded to regions that need credentials. See
    /// [`RegionConfig::trust_silences`](crate::RegionConfig::trust_silences).
    pub trust_silences: bool,
    /// Sends query fragments and lookup requests to the region, limiting their concurrency and
    /// duration.
    gate: Arc<RegionGate>,
    /// Reads raw samples from the region, without adding the region label to its series.
    pub raw: Arc<dyn SeriesSource>,
    /// The third-party store that `raw` reads from, if the region does not run Isobar.
    store: Option<Arc<Store>>,
}

impl Region {
    /// Reads the configuration of a non-Isobar store, and describes the settings that make results
    /// through this frontend differ from the store's own. `lookback_ms` is the local lookback
    /// delta.
    pub async fn find_third_party_config_differences(
        &self,
        tenant: &TenantId,
        lookback_ms: i64,
    ) -> Vec<String> {
        match &self.store {
            Some(store) => store.inspect_config(tenant, lookback_ms).await,
            None => Vec::new(),
        }
    }

    fn region_label_pair(&self) -> Option<(String, String)> {
        Some((REGION_LABEL.to_owned(), self.label.clone()?))
    }

    /// Whether the region may have series that match `matchers` in `range`. Returns `false` only if
    /// it certainly has none.
    fn may_have_matching_series(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> bool {
        let mut region_matchers = matchers
            .iter()
            .filter(|matcher| matcher.name() == REGION_LABEL);
        self.label.as_ref().is_none_or(|label| {
            region_matchers.all(|matcher| matcher.matches(label))
                || global_series::selects_only_global_rule_series(matchers)
        }) && self.link.may_have_data_of(tenant)
            && !self
                .digests
                .as_ref()
                .is_some_and(|digests| digests.proves_no_series_match(tenant, matchers, range))
    }
}

/// The identity of the local cluster.
#[derive(Clone)]
pub struct LocalCluster {
    /// The region name of the cluster, if one is configured.
    pub name: Option<String>,
    /// Returns the ID of the local cluster, or `None` until one is assigned.
    pub id: Arc<dyn Fn() -> Option<u64> + Send + Sync>,
}

/// A shard reader over the currently configured regions, or over the local cluster if there are
/// none.
pub struct Federation {
    local_reader: Arc<dyn ShardReader>,
    local: LocalCluster,
    /// The number of configuration changes so far, and the current regions.
    regions: ArcSwap<(u64, Vec<Region>)>,
}

impl Federation {
    /// Creates a federation without regions, which reads the local cluster through `local_reader`.
    pub fn new(local_reader: Arc<dyn ShardReader>) -> Self {
        Self::with_local_cluster(
            local_reader,
            LocalCluster {
                name: None,
                id: Arc::new(|| None),
            },
        )
    }

    /// Creates a federation without regions for a cluster that may itself be listed as a region.
    pub fn with_local_cluster(local_reader: Arc<dyn ShardReader>, local: LocalCluster) -> Self {
        Self {
            local_reader,
            local,
            regions: ArcSwap::default(),
        }
    }

    /// Returns the ID of the local cluster, or `None` until one is assigned.
    pub fn cluster_id(&self) -> Option<u64> {
        (self.local.id)()
    }

    /// Returns the region name that the local cluster was started with.
    pub fn local_name(&self) -> Option<&str> {
        self.local.name.as_deref()
    }

    /// Returns the configured region that is the local cluster, if any.
    pub fn find_local_region(&self) -> Option<Region> {
        let id = self.cluster_id();
        let is_local = |region: &&Region| match &self.local.name {
            Some(name) => *name == region.name,
            None => !region.is_federation && id.is_some() && region.link.cluster_id() == id,
        };
        self.regions.load().1.iter().find(is_local).cloned()
    }

    /// Returns the region label that query results show on the series of this cluster.
    pub fn local_region(&self) -> LocalRegion {
        match (&self.find_local_region(), &self.local.name) {
            (
                Some(Region {
                    label: Some(name), ..
                }),
                _,
            )
            | (_, Some(name)) => LocalRegion::Named(name.clone()),
            (None, None) if !self.regions.load().1.is_empty() => LocalRegion::Unknown,
            (_, None) => LocalRegion::Unnamed,
        }
    }

    /// Replaces the regions that queries read, keeping their order. With no regions, queries read
    /// only the local cluster.
    pub fn set_regions(&self, regions: Vec<Region>) {
        let changes = self.regions.load().0 + 1;
        self.regions.store(Arc::new((changes, regions)));
    }

    /// Returns the regions in their configured order.
    pub fn regions(&self) -> Vec<Region> {
        self.regions.load().1.clone()
    }

    fn region_names(&self, shards: &[ShardId]) -> Vec<String> {
        let regions = self.regions.load();
        shards
            .iter()
            .filter_map(|shard| Some(regions.1.get(shard.0 as usize)?.name.clone()))
            .collect()
    }
}

/// Re-encodes `request` so that the region label `label` is added to all series that it reads. Also
/// returns the request's tenant and class (lookup, rule or query).
fn add_region_label_to_request(
    request: &[u8],
    label: Option<(String, String)>,
) -> Result<(TenantId, RequestClass, Vec<u8>), Failure> {
    match request.split_first() {
        Some((&LOOKUP_TAG, rest)) => {
            let lookup = Lookup {
                label,
                ..Lookup::decode(rest)?
            };
            Ok((
                lookup.tenant.clone(),
                RequestClass::Lookup,
                lookup.encode()?,
            ))
        }
        _ => {
            let fragment = Fragment {
                extra_label: label,
                ..Fragment::decode(request)?
            };
            let class = if fragment.is_rule {
                RequestClass::Rule
            } else {
                RequestClass::Query
            };
            Ok((fragment.tenant.clone(), class, fragment.encode()))
        }
    }
}

/// The stored series of a region, with the region's name added to errors.
struct RawRegionSource(Region);

impl RawRegionSource {
    fn add_region_name_to_error<T>(&self, outcome: Result<T, Failure>) -> Result<T, Failure> {
        outcome.map_err(|failure| {
            let verb = if failure.code == Code::Unavailable {
                "is not available"
            } else {
                "says"
            };
            Failure {
                message: format!("region {} {verb}: {}", self.0.name, failure.message),
                ..failure
            }
        })
    }
}

impl SeriesSource for RawRegionSource {
    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        _: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        self.add_region_name_to_error(self.0.raw.select(request))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        self.add_region_name_to_error(self.0.raw.series(request, limit))
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        self.add_region_name_to_error(self.0.raw.label_names(request, limit))
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        self.add_region_name_to_error(self.0.raw.label_values(request, name, limit))
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        self.add_region_name_to_error(self.0.raw.exemplars(request))
    }

    fn metadata(
        &self,
        tenant: &TenantId,
        family: Option<&str>,
    ) -> Result<Vec<MetricMetadata>, Failure> {
        self.add_region_name_to_error(self.0.raw.metadata(tenant, family))
    }
}

impl ShardReader for Federation {
    fn shards_for_selector(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> Vec<ShardId> {
        let regions = self.regions.load();
        if regions.1.is_empty() {
            return self
                .local_reader
                .shards_for_selector(tenant, matchers, range);
        }
        let candidates = (0..)
            .zip(&regions.1)
            .filter(|(_, region)| region.may_have_matching_series(tenant, matchers, range));
        candidates.map(|(index, _)| ShardId(index)).collect()
    }

    fn snapshot(
        &self,
        shard: ShardId,
        level: ReadLevel,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        let regions = self.regions.load_full();
        if regions.1.is_empty() {
            return self.local_reader.snapshot(shard, level);
        }
        let found = regions.1.get(shard.0 as usize).map(|region| {
            let label = region.region_label_pair();
            Arc::new(RegionLabelledSource::new(
                Box::new(RawRegionSource(region.clone())),
                label,
            )) as Arc<dyn SeriesSource>
        });
        let regions_changed = || Failure::new(Code::WrongOwner, "the regions have changed");
        Box::pin(std::future::ready(found.ok_or_else(regions_changed)))
    }

    fn series_may_span_shards(&self, range: TimeRange) -> bool {
        self.regions.load().1.is_empty() && self.local_reader.series_may_span_shards(range)
    }

    fn shard_map_epoch(&self) -> Epoch {
        let regions = self.regions.load();
        // With federation, the number of changes to the configured regions serves as the shard
        // map's epoch. A running query then notices a change and selects its regions again, as it
        // does for shards.
        if regions.1.is_empty() {
            self.local_reader.shard_map_epoch()
        } else {
            Epoch(regions.0)
        }
    }

    fn group_shards_by_node(&self, shards: &[ShardId]) -> Vec<(Option<NodeId>, Vec<ShardId>)> {
        if self.regions.load().1.is_empty() {
            return self.local_reader.group_shards_by_node(shards);
        }
        shards
            .iter()
            .map(|shard| (Some(NodeId(shard.0.into())), vec![*shard]))
            .collect()
    }

    fn format_unavailable_shards(&self, shards: &[ShardId]) -> String {
        match &self.region_names(shards)[..] {
            [] => self.local_reader.format_unavailable_shards(shards),
            [name] => format!("region {name} is"),
            names => format!("regions {} are", names.join(", ")),
        }
    }

    fn region_of_shard(&self, shard: ShardId) -> Option<String> {
        self.region_names(&[shard]).pop()
    }

    fn may_share_series_with_other_shards(&self, shard: ShardId) -> bool {
        self.regions
            .load()
            .1
            .get(shard.0 as usize)
            .is_some_and(|region| region.has_replicas)
    }

    fn may_wait_for_cold_storage(&self) -> bool {
        self.local_reader.may_wait_for_cold_storage()
    }

    fn retry_timeout(&self) -> Duration {
        // Requests to regions are not retried: a region retries its own shards, and an unreachable
        // region is detected immediately.
        if self.regions.load().1.is_empty() {
            self.local_reader.retry_timeout()
        } else {
            Duration::ZERO
        }
    }

    fn may_omit_shards(&self, shards: &[ShardId], is_partial_requested: bool) -> bool {
        let regions = self.regions.load();
        let is_optional = |shard: &ShardId| {
            regions
                .1
                .get(shard.0 as usize)
                .is_some_and(|r| is_partial_requested || !r.required)
        };
        !regions.1.is_empty() && shards.iter().all(is_optional)
    }

    fn run_remote_fragment(
        &self,
        node: NodeId,
        fragment: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        let regions = self.regions.load_full();
        if regions.1.is_empty() {
            return self.local_reader.run_remote_fragment(node, fragment);
        }
        Box::pin(async move {
            let Some(region) = regions.1.get(node.0 as usize) else {
                return Err(Failure::new(Code::WrongOwner, "the regions have changed"));
            };

            let (tenant, class, request) =
                add_region_label_to_request(&fragment, region.region_label_pair())?;
            let warnings = Warnings::default();
            let mut response = region
                .gate
                .send_request(tenant, class, request, warnings.clone())
                .await?;
            warnings.append_warnings_trailer(&mut response);
            response.extend_from_slice(&region.gate.timeout().as_secs_f64().to_le_bytes());
            Ok(response)
        })
    }
}
