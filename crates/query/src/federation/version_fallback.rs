//! Supports Isobar regions of another version: a request that the region cannot evaluate is
//! evaluated locally over its raw series.

use std::sync::Arc;

use model::message_markers::UNSUPPORTED_VERSION;
use model::seam::BoxFuture;
use model::{Code, Failure, TenantId};

use super::foreign::ForeignRegion;
use super::link::Link;
use super::tenancy::is_region_without_tenant_error;
use crate::{RegionLink as _, RegionTransport, Warnings};

/// A transport to an Isobar region that falls back to fetching raw series if the region cannot
/// evaluate a request. Each request tries the region first, so an upgrade takes effect immediately
/// and the region's nodes may differ in version.
pub(super) struct VersionFallback {
    pub(super) link: Arc<Link>,
    pub(super) raw: ForeignRegion,
}

/// Whether `failure` means that the region did not understand the encoding, the language version or
/// a function. It cannot mean a bad query: the frontend has already checked the query, and
/// evaluation errors arrive inside a partial result.
fn is_region_version_mismatch_error(failure: &Failure) -> bool {
    failure.code == Code::Invalid
        || failure.code == Code::Execution && failure.message.contains(UNSUPPORTED_VERSION)
}

impl RegionTransport for VersionFallback {
    fn send_request<'a>(
        &'a self,
        tenant: &'a TenantId,
        request: Vec<u8>,
        warnings: &'a Warnings,
    ) -> BoxFuture<'a, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            match RegionTransport::send_request(&*self.link, tenant, request.clone(), warnings)
                .await
            {
                Err(failure) if is_region_version_mismatch_error(&failure) => {
                    self.raw.store.record_raw_series_fallback(&failure.message);
                    self.raw.send_request(tenant, request, warnings).await
                }
                // A region with one tenant cannot add the tenant label, so it is read per tenant.
                Err(failure)
                    if tenant.is_union()
                        && (is_region_without_tenant_error(&failure)
                            || !self.link.accepts_tenant(tenant)) =>
                {
                    self.raw.send_request(tenant, request, warnings).await
                }
                outcome => outcome,
            }
        })
    }
}
