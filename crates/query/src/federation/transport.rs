//! The transport from a frontend to a region, and the label of the region's series. The HTTP client is provided by the
//! caller.

use std::time::Duration;

pub use model::scope::REGION_LABEL;
use model::seam::BoxFuture;
use model::{Failure, TenantId};

use super::missing_regions::Warnings;

/// The HTTP headers between a frontend and a region.
pub mod headers {
    /// Of a request: the id of the frontend's cluster.
    pub const FRONTEND: &str = "x-isobar-frontend";
    /// Of a request: its tenant is the frontend's default tenant, which may query a region without tenancy.
    pub const DEFAULT_TENANT: &str = "x-isobar-default-tenant";
    /// Of a request: it concerns the alerts and silences of all tenants.
    pub const ALL_TENANTS: &str = "x-isobar-all-tenants";
    /// Of a response: the id of the region's cluster.
    pub const CLUSTER: &str = "x-isobar-cluster";
    /// Of a response: the region has checked its name (`--region`).
    pub const NAMED: &str = "x-isobar-region-named";
    /// Of a response: a warning of one of a federation's regions.
    pub const WARNING: &str = "x-isobar-warning";
}

/// How a region is reached.
pub trait RegionTransport: Send + Sync {
    /// Has the region answer `request` for `tenant` ([`crate::Frontend::region`] there). Fails with [`model::Code::Unavailable`] when none
    /// of its addresses answers. What the region warns of goes to `warnings`.
    fn ask<'a>(
        &'a self,
        tenant: &'a TenantId,
        request: Vec<u8>,
        warnings: &'a Warnings,
    ) -> BoxFuture<'a, Result<Vec<u8>, Failure>>;
}

/// The HTTP interface of a region, beside what queries ask of it.
pub trait RegionLink: Send + Sync {
    /// The answer to a GET of `path`, which has a query string; `None` where the store there has no such path.
    fn get<'a>(
        &'a self,
        tenant: &'a TenantId,
        path: &'a str,
    ) -> BoxFuture<'a, Result<Option<Vec<u8>>, Failure>>;

    /// Sends a request with a JSON body to the Alertmanager API, for a tenant or for the operator. A rejection of its content
    /// is a response too.
    fn alerting<'a>(
        &'a self,
        tenant: Option<&'a TenantId>,
        method: http::Method,
        path: &'a str,
        body: Vec<u8>,
    ) -> BoxFuture<'a, Result<http::Response<Vec<u8>>, Failure>>;

    /// The id of the region's cluster, once an endpoint has told it.
    fn cluster(&self) -> Option<u64>;

    /// Tries each endpoint now.
    fn status<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, LinkStatus>;
}

/// How the way to a region does.
#[derive(Clone, Debug)]
pub struct LinkStatus {
    /// What answers there: `isobar`, `prometheus` …
    pub kind: &'static str,
    /// Each URL, without passwords, and how long its answer took or why it gave none.
    pub endpoints: Vec<(String, Result<Duration, String>)>,
    /// Requests since the region was configured.
    pub requests: u64,
    /// Those for which it was not available.
    pub failures: u64,
    /// Bytes of their bodies.
    pub sent_bytes: u64,
    /// Bytes of the bodies of their answers.
    pub received_bytes: u64,
}
