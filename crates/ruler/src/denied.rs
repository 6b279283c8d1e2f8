//! The query engine of a rule group that may not read its source tenants.
//!
//! The group keeps running, so that its rules report the reason like any other failure.

use model::seam::BoxFuture;
use model::{Failure, Matcher, StepGrid, TenantId, TimeRange};

use crate::restore::LastSample;
use crate::sample::Sample;
use crate::seam::{Queries, SeriesVisitor};

/// Fails every query with this reason.
pub(crate) struct DeniedQueries(pub(crate) String);

impl DeniedQueries {
    fn fail<T>(&self) -> BoxFuture<'_, Result<T, Failure>> {
        Box::pin(async { Err(Failure::invalid(self.0.clone())) })
    }
}

impl Queries for DeniedQueries {
    fn instant_query<'a>(
        &'a self,
        _: &'a TenantId,
        _: &'a str,
        _: i64,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>> {
        self.fail()
    }

    fn range_query<'a>(
        &'a self,
        _: &'a TenantId,
        _: &'a str,
        _: StepGrid,
    ) -> BoxFuture<'a, Result<Vec<engine::Series>, Failure>> {
        self.fail()
    }

    fn scan_series<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Vec<Matcher>>,
        _: TimeRange,
        _: SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        self.fail()
    }

    fn query_last_sample_per_series<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Matcher>,
        _: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<LastSample>, Failure>> {
        self.fail()
    }
}
