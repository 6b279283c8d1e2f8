//! Reads regions through Prometheus's own APIs. Series from stores other than Isobar are evaluated
//! here too, so every query returns the same result as over Isobar regions.
//!
//! A [`Store`] has one [`Server`], or one for each replica of a Prometheus pair. Each read goes to
//! all of them ([`pair`]), through a [`Session`], and their results are merged.

mod json;
mod lookups;
mod pair;
mod pushdown;
mod raw;
mod replica_label;
mod server;
mod session;
mod thanos;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::seam::{
    BoxFuture, Projection, QueryBudget, ReadLevel, SelectRequest, SeriesExemplars, SeriesIter,
    SeriesSource, ShardReader,
};
use model::{Code, Failure, Labels, Matcher, MetricMetadata, ShardId, TenantId, TimeRange};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use self::raw::MergedSeries;
use self::server::Server;
use self::session::Session;
use super::config::StoreKind;
use super::identity::RegionIdentity;
use super::link::Link;
use super::missing_regions::REPLICA_NOT_READ;
use super::tenancy::is_region_without_tenant_error;
use crate::distributed::union::distinct_metadata;
use crate::{Frontend, RegionTransport, Warnings};

/// The minimum interval between log lines for warnings that cannot be attached to a response.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A region that runs a third-party store. Its raw series are fetched, and queries over them are
/// evaluated on the local node.
pub(super) struct ForeignRegion {
    pub(super) frontend: Frontend,
    pub(super) store: Arc<Store>,
}

impl RegionTransport for ForeignRegion {
    fn send_request<'a>(
        &'a self,
        tenant: &'a TenantId,
        request: Vec<u8>,
        warnings: &'a Warnings,
    ) -> BoxFuture<'a, Result<Vec<u8>, Failure>> {
        let Link {
            context, config, ..
        } = &*self.store.link;
        let store = Arc::new(Store {
            warnings: Some(warnings.clone()),
            skips_absent_tenants: context
                .tenancy
                .is_union_with_regions_only_tenant(config, tenant),
            ..Store::clone(&self.store)
        });
        let mut frontend = self.frontend.with_shard_reader(Arc::new(StoreReader {
            store: Arc::clone(&store),
        }));
        frontend.store = Some(store);
        Box::pin(async move {
            let options = crate::Options::for_tenant(tenant.clone());
            let response = frontend.serve_federated_query_request(options, &request, warnings);
            Ok(response.await?)
        })
    }
}

/// Presents a third-party store as the only shard of a cluster.
pub(super) struct StoreReader {
    pub(super) store: Arc<Store>,
}

impl ShardReader for StoreReader {
    fn shards_for_selector(&self, _: &TenantId, _: &[Matcher], _: TimeRange) -> Vec<ShardId> {
        vec![ShardId(0)]
    }

    fn snapshot(
        &self,
        _: ShardId,
        _: ReadLevel,
    ) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        Box::pin(std::future::ready(Ok(Arc::clone(&self.store) as _)))
    }

    fn series_may_span_shards(&self, _: TimeRange) -> bool {
        false
    }

    fn format_unavailable_shards(&self, _: &[ShardId]) -> String {
        "the store is".to_owned()
    }

    fn retry_timeout(&self) -> Duration {
        Duration::ZERO
    }
}

/// A store that is read over HTTP. Reads block, which is safe because queries run on dedicated
/// threads.
#[derive(Clone)]
pub(crate) struct Store {
    /// The connection to the third-party store's region as a whole, as opposed to one of its
    /// servers.
    link: Arc<Link>,
    /// The servers of the third-party store (several for a Prometheus HA pair), in order of
    /// preference.
    servers: Arc<[Server]>,
    identity: Arc<RegionIdentity>,
    runtime: Handle,
    /// Collects the warnings that the third-party store returns, for the query's response. If
    /// `None`, they are logged instead.
    warnings: Option<Warnings>,
    /// Whether a tenant that the region itself does not know has no series, instead of failing the query.
    skips_absent_tenants: bool,
    last_logged: Arc<Mutex<Option<Instant>>>,
}

impl Store {
    /// Creates a store that is read through `link`. `replicas` has a link for each server of a
    /// Prometheus HA pair, and is empty for other stores. Must be called inside a Tokio runtime.
    pub(super) fn new(link: Arc<Link>, replicas: Vec<Arc<Link>>) -> Self {
        let identity = Arc::clone(&link.identity);
        let links = if replicas.is_empty() {
            vec![Arc::clone(&link)]
        } else {
            replicas
        };
        let servers = links.into_iter().enumerate();
        Self {
            servers: servers
                .map(|(position, link)| Server::new(link, position, &identity))
                .collect(),
            link,
            identity,
            runtime: Handle::current(),
            warnings: None,
            skips_absent_tenants: false,
            last_logged: Arc::default(),
        }
    }

    fn store_kind(&self) -> StoreKind {
        self.link.config.kind
    }

    pub(super) fn is_isobar(&self) -> bool {
        self.store_kind().is_isobar()
    }

    /// Describes the store's settings that make results through this frontend differ from the
    /// store's own. See [`crate::Region::find_third_party_config_differences`].
    pub(super) async fn inspect_config(&self, tenant: &TenantId, lookback_ms: i64) -> Vec<String> {
        let inspections = self
            .servers
            .iter()
            .map(|server| server.collect_server_config_warnings(tenant, lookback_ms));
        merge_sorted_distinct(futures::future::join_all(inspections).await, 0)
    }

    fn should_log_now(&self) -> bool {
        let mut last_logged = self.last_logged.lock();
        let is_due = last_logged.is_none_or(|last| last.elapsed() >= LOG_INTERVAL);
        if is_due {
            *last_logged = Some(Instant::now());
        }
        is_due
    }

    /// Counts and logs that the region could not evaluate its part of a query.
    pub(super) fn record_raw_series_fallback(&self, reason: &str) {
        self.link.counters.fallbacks.inc();
        if self.should_log_now() {
            tracing::warn!(region = %self.link.region_name(), reason, "a region cannot evaluate a query; fetching its raw series instead");
        }
    }

    fn report_warning(&self, text: &str) {
        let text = self.link.redactor.redact_secrets(text);
        if let Some(warnings) = &self.warnings {
            return warnings.add_warning(&text);
        }
        if self.should_log_now() {
            tracing::warn!(region = %self.link.region_name(), warning = model::text::first_chars(&text, 500), "a region returned a warning");
        }
    }

    /// Runs `read` on each server, and returns the results of the available ones in order of
    /// preference. Fails if none is available.
    fn read_from_all_store_replicas<T>(
        &self,
        tenant: &TenantId,
        budget: &Arc<QueryBudget>,
        read: impl AsyncFn(&Session<'_>) -> Result<T, Failure>,
    ) -> Result<Vec<T>, Failure> {
        budget.check_cancellation_and_limits()?;
        if !crate::RegionLink::accepts_tenant(&*self.link, tenant) {
            return Ok(Vec::new());
        }
        let received_before = budget.received_bytes();
        let outcomes = self
            .runtime
            .block_on(pair::read_from_all_prometheus_replicas(
                &self.servers,
                tenant,
                async move |server| {
                    let profile = server.get_or_fetch_server_config(tenant).await?;
                    let session = Session {
                        store: self,
                        server,
                        profile,
                        tenant,
                        budget,
                    };
                    Ok((read(&session).await?, session.profile.external.0.is_some()))
                },
            ));
        if let Some(warnings) = &self.warnings {
            warnings.add_third_party_store_bytes_read(budget.received_bytes() - received_before);
        }
        budget.check_cancellation_and_limits()?;
        self.identity
            .ensure_region_maps_to_one_cluster()
            .map_err(|error| Failure::new(Code::Unavailable, error))?;

        let is_absent =
            |outcome: &Result<_, _>| outcome.as_ref().is_err_and(is_region_without_tenant_error);
        if self.skips_absent_tenants && outcomes.iter().all(is_absent) {
            return Ok(Vec::new());
        }
        let mut results = self.collect_results_of_available_replicas(outcomes)?;
        if results.len() > 1
            && results
                .iter()
                .any(|(_, has_known_labels)| !has_known_labels)
        {
            // Use only one replica of the Prometheus HA pair: without knowing the label that tells
            // the replicas apart, their series cannot be deduplicated and would count twice.
            results.truncate(1);
            self.report_warning(&format!(
                "{REPLICA_NOT_READ}: merging needs access to /api/v1/status/config"
            ));
        }
        Ok(results.into_iter().map(|(result, _)| result).collect())
    }

    /// Returns the successful `outcomes`, and adds a warning for each unavailable replica.
    fn collect_results_of_available_replicas<T>(
        &self,
        outcomes: Vec<Result<T, Failure>>,
    ) -> Result<Vec<T>, Failure> {
        let mut results = Vec::new();
        let mut errors = Vec::new();
        for (server, outcome) in self.servers.iter().zip(outcomes) {
            match outcome {
                Ok(result) => results.push(result),
                Err(failure) if failure.code == Code::Unavailable && self.servers.len() > 1 => {
                    errors.push(format!("{}: {}", server.redacted_url(), failure.message));
                }
                Err(failure) => return Err(failure),
            }
        }

        if results.is_empty() {
            self.link.counters.failures.inc();
            return Err(Failure::new(Code::Unavailable, errors.join("; ")));
        }
        for error in errors {
            self.link.counters.replica_failures.inc();
            self.report_warning(&format!("{REPLICA_NOT_READ}: {error}"));
        }
        Ok(results)
    }
}

/// Merges `lists`, sorted and deduplicated, keeping the first `limit` items (0 = all).
fn merge_sorted_distinct<T: Ord>(lists: Vec<Vec<T>>, limit: usize) -> Vec<T> {
    let items: BTreeSet<T> = lists.into_iter().flatten().collect();
    items
        .into_iter()
        .take(if limit == 0 { usize::MAX } else { limit })
        .collect()
}

impl SeriesSource for Store {
    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        _: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let replicas =
            self.read_from_all_store_replicas(&request.tenant, &request.budget, async |session| {
                match self.store_kind() {
                    StoreKind::Thanos => session.select_from_thanos(request).await,
                    StoreKind::VictoriaMetrics => session.select_by_range_selector(request).await,
                    _ => session.select_by_remote_read(request).await,
                }
            })?;
        Ok(Box::new(MergedSeries::new(replicas, request.range)))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        let lists =
            self.read_from_all_store_replicas(&request.tenant, &request.budget, async |session| {
                session.fetch_series(&request.matchers, request.range).await
            })?;
        Ok(merge_sorted_distinct(lists, limit))
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        let lists =
            self.read_from_all_store_replicas(&request.tenant, &request.budget, async |session| {
                session.fetch_label_names(request).await
            })?;
        Ok(merge_sorted_distinct(lists, limit))
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        let lists =
            self.read_from_all_store_replicas(&request.tenant, &request.budget, async |session| {
                session.fetch_label_values(request, name).await
            })?;
        Ok(merge_sorted_distinct(lists, limit))
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        let lists =
            self.read_from_all_store_replicas(&request.tenant, &request.budget, async |session| {
                session.fetch_exemplars(request).await
            })?;

        // Replicas scrape mostly the same exemplars, so for each series those of the first replica
        // that has any are enough.
        let mut by_series = BTreeMap::new();
        for series in lists.into_iter().flatten() {
            by_series.entry(series.labels.clone()).or_insert(series);
        }
        Ok(by_series.into_values().collect())
    }

    fn metadata(
        &self,
        tenant: &TenantId,
        family: Option<&str>,
    ) -> Result<Vec<MetricMetadata>, Failure> {
        let lists = self.read_from_all_store_replicas(
            tenant,
            &QueryBudget::unlimited(),
            async |session| session.fetch_metadata(family).await,
        )?;
        Ok(distinct_metadata(lists.into_iter().flatten().collect()))
    }
}
