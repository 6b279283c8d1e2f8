//! The ruler's dependencies: a query engine, a sink for alerts and a coordination store.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::seam::{BoxFuture, KeyValueStore, SeriesData};
use model::{Failure, Matcher, StepGrid, TenantId, TimeRange};
use tokio::sync::watch;

use crate::assignment::Peer;
use crate::catch_up::Outage;
use crate::evaluation::OutgoingAlert;
use crate::global::Coverage;
use crate::restore::LastSample;
use crate::sample::Sample;
use crate::scope::RuleScope;

/// The result of one query of a batch, and its duration.
pub type TimedQueryResult = (Result<Vec<Sample>, Failure>, Duration);

/// The result of a rule's query across regions, and which regions it covers. The unavailable
/// regions are reported even after an error.
pub type RegionalResult = (Result<Vec<Sample>, Failure>, Coverage);

/// A predicate that selects regions by the value of their region label.
pub type RegionFilter<'a> = dyn Fn(&str) -> bool + Sync + 'a;

/// A callback that receives the index of a selector and a series that it matches.
pub type SeriesVisitor = Box<dyn FnMut(usize, &SeriesData) + Send>;

/// The query engine of the ruler. A query reads all data or fails, because partial data would
/// produce wrong series and alerts.
pub trait Queries: Send + Sync {
    /// Returns the query engine for the rule groups of the given scope (local or global), or `None`
    /// to use `self`.
    fn query_engine_for_rule_scope(&self, _: RuleScope) -> Option<Arc<dyn Queries>> {
        None
    }

    /// Evaluates `expr` at `time` (ms) over the series of `tenant`. A scalar is returned as one
    /// sample without labels, and any other result that is not a vector fails with
    /// [`model::Code::Invalid`]. `rule` names the calling rule in logs.
    fn instant_query<'a>(
        &'a self,
        tenant: &'a TenantId,
        expr: &'a str,
        time: i64,
        rule: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>>;

    /// Whether queries may have to wait for cold storage.
    fn may_wait_for_cold_storage(&self) -> bool {
        false
    }

    /// Evaluates several independent expressions at `time`. Returns the result and duration of
    /// each.
    fn instant_queries<'a>(
        &'a self,
        tenant: &'a TenantId,
        exprs: Vec<&'a str>,
        time: i64,
    ) -> BoxFuture<'a, Vec<TimedQueryResult>> {
        let run_query = move |expr| async move {
            (
                self.instant_query(tenant, expr, time, "").await,
                Duration::ZERO,
            )
        };
        Box::pin(join_all(exprs.into_iter().map(run_query)))
    }

    /// Runs an instant query for a global rule, like [`Queries::instant_query`], except that the
    /// result may lack regions. `_depends_on` selects the regions that the rule depends on, by
    /// label value.
    fn instant_query_over_regions<'a>(
        &'a self,
        tenant: &'a TenantId,
        expr: &'a str,
        time: i64,
        _depends_on: &'a RegionFilter<'a>,
    ) -> BoxFuture<'a, RegionalResult> {
        Box::pin(async move {
            (
                self.instant_query(tenant, expr, time, "").await,
                Coverage::default(),
            )
        })
    }

    /// Runs a range query at low priority. The result is never partial.
    fn range_query<'a>(
        &'a self,
        _: &'a TenantId,
        _: &'a str,
        _: StepGrid,
    ) -> BoxFuture<'a, Result<Vec<engine::Series>, Failure>> {
        Box::pin(std::future::ready(Err(Failure::internal(
            "this source evaluates no range queries",
        ))))
    }

    /// Calls `visit` with the raw samples in `range` of each matching series, one selector after
    /// another.
    fn scan_series<'a>(
        &'a self,
        tenant: &'a TenantId,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        visit: SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>>;

    /// Returns `false` if no series that matches one of the selectors has a sample in the range.
    /// Reads only indexes.
    fn may_have_samples<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Vec<Matcher>>,
        _: TimeRange,
    ) -> BoxFuture<'a, Result<bool, Failure>> {
        Box::pin(std::future::ready(Err(Failure::internal(
            "this source has no indexes",
        ))))
    }

    /// Returns the last float sample in the range of every matching series, including staleness
    /// markers.
    fn query_last_sample_per_series<'a>(
        &'a self,
        tenant: &'a TenantId,
        matchers: Vec<Matcher>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<LastSample>, Failure>>;
}

/// Receives the alerts of rules. An implementation keeps them until they are delivered, or reports
/// those that it drops; rules resend their alerts in any case.
pub trait AlertSink: Send + Sync {
    /// Accepts firing and resolved alerts. Returns once they would survive the loss of this node,
    /// or after a short timeout. Must not wait for receivers.
    fn send_alerts(&self, alerts: Vec<OutgoingAlert>) -> BoxFuture<'_, ()>;
}

/// The cluster state through which nodes coordinate rule evaluation: the live peers, and a small
/// replicated key-value table.
pub trait CoordinationStore: Send + Sync {
    /// Returns the identity of this node.
    fn local_peer(&self) -> Peer;

    /// Returns the live nodes that evaluate rules. This node is included only once the others
    /// consider it live.
    fn live_peers(&self) -> Vec<Peer>;

    /// Returns the ruler's records.
    fn records(&self) -> &dyn KeyValueStore;

    /// Returns a counter that increases whenever the live peers or the replicated key-value table
    /// may have changed.
    fn watch_changes(&self) -> watch::Receiver<u64>;

    /// Like [`CoordinationStore::watch_changes`], but may ignore the records outside `_prefix`.
    fn watch_changes_under(&self, _prefix: &str) -> watch::Receiver<u64> {
        self.watch_changes()
    }

    /// Returns the outages of this cluster that affect `tenant` and had not ended at `since` (ms).
    fn outages_since<'a>(&'a self, tenant: &'a TenantId, since: i64) -> BoxFuture<'a, Vec<Outage>>;

    /// Whether some jobs, rules or routes are not in effect because no node has read them.
    fn lacks_configuration(&self) -> bool {
        false
    }

    /// Requests the status of the rule groups that `peer` evaluates, as encoded by
    /// [`crate::Manager::encode_owned_group_views`].
    fn fetch_rule_group_statuses(&self, peer: Peer) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;
}
