//! The store of the dashboards that users save through the API.

use model::seam::BoxFuture;
use model::{Failure, TenantId};

/// Keeps one record for each saved dashboard, by tenant and UID.
pub trait DashboardStore: Send + Sync {
    /// Waits until reads see the changes to the dashboards of `tenant` that other nodes have
    /// acknowledged. Requires a quorum.
    fn catch_up<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, Result<(), Failure>>;

    /// Returns the UID and record of each dashboard of `tenant`.
    fn list_records(&self, tenant: &TenantId) -> Result<Vec<(String, Vec<u8>)>, Failure>;

    /// Returns the record of one dashboard.
    fn get_record(&self, tenant: &TenantId, uid: &str) -> Result<Option<Vec<u8>>, Failure>;

    /// Replaces the record `expected` with `record`, where `None` means absent. Returns `false` if
    /// the dashboard has another record. Fails if the tenant would exceed its limits.
    fn compare_and_set_record<'a>(
        &'a self,
        tenant: &'a TenantId,
        uid: &'a str,
        expected: Option<Vec<u8>>,
        record: Option<Vec<u8>>,
    ) -> BoxFuture<'a, Result<bool, Failure>>;
}
