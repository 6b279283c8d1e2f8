//! Ties the versions that a region reports to how it serves a frontend.
//!
//! The same shards give other results for another tenant or region label, and other errors under
//! other limits. A frontend's cache cannot see these change, because the region, a proxy or another
//! frontend chooses them. So a hash of them is mixed into each version, which then no longer
//! matches.

use model::TenantId;
use model::seam::{DataVersion, ReadVersions};
use xxhash_rust::xxh3::xxh3_64;

use crate::distributed::lookup::{LookupRequest, LookupResponse};
use crate::frontend::Frontend;
use crate::result_cache::cost::CostLimits;

/// What a region's response depends on, besides the request and the samples.
#[derive(Clone, Copy, Debug)]
pub(super) struct View {
    hash: u64,
    limits: CostLimits,
}

impl View {
    pub(super) fn new(
        node: &Frontend,
        tenant: &TenantId,
        label: Option<&(String, String)>,
    ) -> Self {
        let limits = CostLimits::from(node.expression_limits(tenant).query);
        // The default depends on the machine, and all nodes of a region should agree on the hash.
        let memory_bytes = Some(limits.memory_bytes)
            .filter(|bytes| *bytes != node.node_limits().query.memory_bytes);
        let settings = (tenant, label, limits.samples, limits.series, memory_bytes);
        let hash = xxh3_64(format!("{settings:?}").as_bytes());
        Self { hash, limits }
    }

    fn mix_into_versions(self, versions: &mut [DataVersion]) {
        for version in versions {
            version.history ^= self.hash;
        }
    }

    /// Converts the versions that a fragment has read into those for the frontend.
    pub(super) fn export_read_versions(self, read: &mut ReadVersions) {
        if let ReadVersions::Known(versions) = read {
            self.mix_into_versions(versions);
            versions.sort_unstable();
        }
    }

    /// Converts the frontend's versions in `request` into those of the shards.
    pub(super) fn import_request(self, request: &mut LookupRequest) {
        if let LookupRequest::Changes { since, .. } = request {
            for (history, _) in since {
                *history ^= self.hash;
            }
        }
    }

    /// Converts the versions in `response` into those for the frontend, and adds the limits.
    pub(super) fn export_response(self, response: &mut LookupResponse) {
        if let LookupResponse::Changes(changes, limits) = response {
            self.mix_into_versions(&mut changes.versions);
            *limits = limits.intersect(self.limits);
        }
    }
}
