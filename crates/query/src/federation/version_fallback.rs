//! An Isobar region of another version: what it cannot evaluate is evaluated here, over its raw series.

use std::sync::Arc;

use model::message_markers::UNSUPPORTED_VERSION;
use model::seam::BoxFuture;
use model::{Code, Failure, TenantId};

use super::foreign::ForeignRegion;
use super::link::Link;
use crate::{RegionTransport, Warnings};

/// Each request tries the region first, so its upgrade takes effect at once and its nodes may differ.
pub(super) struct VersionFallback {
    pub(super) link: Arc<Link>,
    pub(super) raw: ForeignRegion,
}

/// Whether the region did not understand the encoding, the language version or a function. The frontend has already checked the
/// query, and evaluation errors arrive in a partial.
fn is_not_understood(failure: &Failure) -> bool {
    failure.code == Code::Invalid
        || failure.code == Code::Execution && failure.message.contains(UNSUPPORTED_VERSION)
}

impl RegionTransport for VersionFallback {
    fn ask<'a>(
        &'a self,
        tenant: &'a TenantId,
        request: Vec<u8>,
        warnings: &'a Warnings,
    ) -> BoxFuture<'a, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            match RegionTransport::ask(&*self.link, tenant, request.clone(), warnings).await {
                Err(failure) if is_not_understood(&failure) => {
                    self.raw.store.note_fallback(&failure.message);
                    self.raw.ask(tenant, request, warnings).await
                }
                outcome => outcome,
            }
        })
    }
}
