//! The ruler's dependencies: a query engine and a sink for alerts.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::seam::{BoxFuture, SeriesData};
use model::{Failure, Matcher, StepGrid, TenantId, TimeRange};
use tokio::sync::watch;

use crate::assignment::Peer;
use crate::global::Coverage;
use crate::restore::LastSample;
use crate::sample::Sample;
use crate::scope::RuleScope;
use crate::step::OutgoingAlert;

/// The answer to one of several expressions, and how long it took.
pub type TimedQueryResult = (Result<Vec<Sample>, Failure>, Duration);

/// The result of a global rule's expression, and the regions behind it. Those that were unavailable are known after an error too.
pub type RegionalResult = (Result<Vec<Sample>, Failure>, Coverage);

/// Selects regions by the value of their region label.
pub type RegionFilter<'a> = dyn Fn(&str) -> bool + Sync + 'a;

/// Gets the position of a selector, and a series that it matches.
pub type SeriesVisitor = Box<dyn FnMut(usize, &SeriesData) + Send>;

/// Answers queries, from all data or not at all: a part of it would make false series and false alerts.
pub trait Queries: Send + Sync {
    /// What evaluates the expressions of groups in this scope, if not `self`.
    fn in_scope(&self, _: RuleScope) -> Option<Arc<dyn Queries>> {
        None
    }

    /// The vector that `expr` gives at `time` (ms) over the series of `tenant`; a scalar as one sample without labels. Anything else is
    /// [`model::Code::Invalid`]. `rule` names the asker in logs.
    fn instant<'a>(
        &'a self,
        tenant: &'a TenantId,
        expr: &'a str,
        time: i64,
        rule: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>>;

    /// The same for several expressions that do not read what the others give, with how long each took.
    fn instants<'a>(
        &'a self,
        tenant: &'a TenantId,
        exprs: Vec<&'a str>,
        time: i64,
    ) -> BoxFuture<'a, Vec<TimedQueryResult>> {
        let one = move |expr| async move { (self.instant(tenant, expr, time, "").await, Duration::ZERO) };
        Box::pin(join_all(exprs.into_iter().map(one)))
    }

    /// As [`Queries::instant`] for a global rule, whose result may lack regions. It does not depend on the regions
    /// whose label `_depends_on` rejects.
    fn instant_over_regions<'a>(
        &'a self,
        tenant: &'a TenantId,
        expr: &'a str,
        time: i64,
        _depends_on: &'a RegionFilter<'a>,
    ) -> BoxFuture<'a, RegionalResult> {
        Box::pin(async move { (self.instant(tenant, expr, time, "").await, Coverage::default()) })
    }

    /// The result of a range query at low priority, never a partial one.
    fn range<'a>(
        &'a self,
        _: &'a TenantId,
        _: &'a str,
        _: StepGrid,
    ) -> BoxFuture<'a, Result<Vec<engine::Series>, Failure>> {
        Box::pin(std::future::ready(Err(Failure::internal("this source evaluates no range queries"))))
    }

    /// Visits the raw samples in the range, selector by selector.
    fn scan<'a>(
        &'a self,
        tenant: &'a TenantId,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        each: SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>>;

    /// False if no series that matches one of the selectors has a sample in the range. Reads only indexes.
    fn may_have_samples<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Vec<Matcher>>,
        _: TimeRange,
    ) -> BoxFuture<'a, Result<bool, Failure>> {
        Box::pin(std::future::ready(Err(Failure::internal("this source has no indexes"))))
    }

    /// The last float of every series that matches and has one in the range, staleness markers included.
    fn last_samples<'a>(
        &'a self,
        tenant: &'a TenantId,
        matchers: Vec<Matcher>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<LastSample>, Failure>>;
}

/// Takes alerts. It keeps them until they are delivered, or says itself what it had to drop: rules send each again in any
/// case.
pub trait AlertSink: Send + Sync {
    /// Takes what fires and what has ended. Returns once that outlives this node, or after a moment at most; must not wait for
    /// receivers.
    fn send(&self, notices: Vec<OutgoingAlert>) -> BoxFuture<'_, ()>;
}

/// What the nodes of a cluster tell each other about rules: who is there, and a small table that is the same on all of them.
pub trait CoordinationStore: Send + Sync {
    /// This node.
    fn me(&self) -> Peer;

    /// The nodes that evaluate rules; without this one as long as the others do not know that it is there.
    fn peers(&self) -> Vec<Peer>;

    /// All pairs whose key begins with `prefix`, as this node knows them.
    fn read(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure>;

    /// The value of `key`, as this node knows it.
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure>;

    /// Changes the value of `key` from `before` to `after` (`None` = it is not there); false when it is neither of them.
    fn change(
        &self,
        key: String,
        before: Option<Vec<u8>>,
        after: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<bool, Failure>>;

    /// Counts on whenever something of it may have changed.
    fn changes(&self) -> watch::Receiver<u64>;

    /// Whether the cluster accepted samples at `at` (ms), as far as this node or another one saw. If it did not, senders may
    /// still hold the samples of that time.
    fn was_ingesting(&self, at: i64) -> BoxFuture<'_, bool>;

    /// Asks another node for what it shows of the groups that it evaluates: [`crate::Manager::told`] there.
    fn ask(&self, peer: Peer) -> BoxFuture<'_, Result<Vec<u8>, Failure>>;
}
