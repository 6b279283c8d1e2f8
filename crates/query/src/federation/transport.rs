//! The transport from a frontend to a region, and the label of the region's series. The HTTP client
//! is provided by the caller.

use std::time::Duration;

pub use model::scope::REGION_LABEL;
use model::seam::BoxFuture;
use model::{Failure, TenantId};

use super::missing_regions::Warnings;

/// The HTTP headers between a frontend and a region.
pub mod headers {
    /// Request header: the id of the frontend's cluster.
    pub const FRONTEND: &str = "x-isobar-frontend";
    /// Request header: the tenant is the frontend's default tenant, which may query a region
    /// without tenancy.
    pub const DEFAULT_TENANT: &str = "x-isobar-default-tenant";
    /// Request header: the request concerns the alerts and silences of all tenants.
    pub const ALL_TENANTS: &str = "x-isobar-all-tenants";
    /// Response header: the id of the region's cluster.
    pub const CLUSTER: &str = "x-isobar-cluster";
    /// Response header: the region has verified that the requested region name is its own
    /// (`--region`).
    pub const NAMED: &str = "x-isobar-region-named";
    /// Response header: a warning from one of a federation's regions.
    pub const WARNING: &str = "x-isobar-warning";
    /// In the response to a probe: the region serves queries, but fails to scrape or store samples,
    /// or waits for their backlog.
    pub const OUTAGE: &str = "x-isobar-outage";
    /// In the response to a probe without an outage: `gap` while recent scrapes are missing, and
    /// otherwise `complete`.
    pub const RECOVERY: &str = "x-isobar-recovery";
    /// In the response to a probe: digests of the settings that regions with global rules must share.
    pub const SHARED_SETTINGS: &str = "x-isobar-shared-settings";
}

/// Sends query fragments and label or metadata lookups to a region.
pub trait RegionTransport: Send + Sync {
    /// Sends `request` for `tenant` to the region, which serves it with
    /// [`crate::Frontend::serve_federated_query_request`]. Fails with [`model::Code::Unavailable`]
    /// if no endpoint responds. The region's warnings are added to `warnings`.
    fn send_request<'a>(
        &'a self,
        tenant: &'a TenantId,
        request: Vec<u8>,
        warnings: &'a Warnings,
    ) -> BoxFuture<'a, Result<Vec<u8>, Failure>>;
}

/// The HTTP interface of a region for requests other than queries.
pub trait RegionLink: Send + Sync {
    /// Whether `tenant` can have data in the region, according to the region's configuration.
    fn accepts_tenant(&self, tenant: &TenantId) -> bool;

    /// Whether the region can have data of `tenant`, or of a member of that union.
    fn may_have_data_of(&self, tenant: &TenantId) -> bool {
        tenant.members().any(|member| self.accepts_tenant(&member))
    }

    /// Returns the response body for a GET of `path`, which includes the query string, or `None` if
    /// the store has no such path or tenant.
    fn get<'a>(
        &'a self,
        tenant: &'a TenantId,
        path: &'a str,
    ) -> BoxFuture<'a, Result<Option<Vec<u8>>, Failure>>;

    /// Sends a request with a JSON body to the region's Alertmanager API, for `tenant` or, if that
    /// is `None`, for the operator. A 400, 404 or 422 is returned as a response, not as an error.
    fn send_alertmanager_request<'a>(
        &'a self,
        tenant: Option<&'a TenantId>,
        method: http::Method,
        path: &'a str,
        body: Vec<u8>,
    ) -> BoxFuture<'a, Result<http::Response<Vec<u8>>, Failure>>;

    /// Returns the [`headers::SHARED_SETTINGS`] that the region last reported, if any.
    fn shared_settings(&self) -> Option<String>;

    /// Returns the id of the region's cluster, once an endpoint has reported it.
    fn cluster_id(&self) -> Option<u64>;

    /// Probes each endpoint, and returns the results with the link's counters.
    fn probe_region_endpoints<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, LinkStatus>;
}

/// The health and traffic of the link to a region.
#[derive(Clone, Debug)]
pub struct LinkStatus {
    /// The kind of store, such as `isobar` or `prometheus`.
    pub kind: &'static str,
    /// The URL of each endpoint, without passwords, and its response time or error.
    pub endpoints: Vec<(String, Result<Duration, String>)>,
    /// Whether the region responds, but reports that it fails to scrape or store samples.
    pub has_outage: bool,
    /// Whether the region lacks recent scrapes; `None` unless it reports that its wait is over.
    pub has_gap: Option<bool>,
    /// The number of requests to the region since it was configured.
    pub requests: u64,
    /// The number of requests for which the region was unavailable or returned an error.
    pub failures: u64,
    /// The total size in bytes of the request bodies sent to the region.
    pub sent_bytes: u64,
    /// The total size in bytes of the response bodies received from the region.
    pub received_bytes: u64,
}
