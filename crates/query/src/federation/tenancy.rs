//! Which tenants may query a region, and how the tenant is passed to it.

use http::{HeaderName, HeaderValue};
use http_client::Source;
use model::message_markers::NOT_FRONTENDS_DEFAULT_TENANT;
use model::{Failure, TenantId};

use super::config::{RegionConfig, StoreKind};

/// The HTTP headers with which stores select a tenant.
const TENANT_HEADERS: [&str; 2] = ["x-scope-orgid", "thanos-tenant"];

/// The multi-tenancy settings of this frontend.
#[derive(Clone)]
pub struct Tenancy {
    /// Whether multi-tenancy is enabled.
    pub is_enabled: bool,
    /// The default tenant: the only one that may query a store without multi-tenancy.
    pub default: TenantId,
}

/// Returns the values of the tenant header in the region's `http_headers`, if it is set.
fn configured_tenant_header(region: &RegionConfig) -> Option<&Vec<Source>> {
    let is_tenant = |name: &str| {
        TENANT_HEADERS
            .iter()
            .any(|header| name.eq_ignore_ascii_case(header))
    };
    region
        .http
        .headers
        .iter()
        .find(|(name, values)| is_tenant(name) && !values.is_empty())
        .map(|(_, values)| values)
}

impl RegionConfig {
    /// Fails if it is unknown whether the store keeps tenants apart, which matters with
    /// multi-tenancy.
    pub fn check_tenants_are_declared(&self) -> Result<(), String> {
        if self.kind == StoreKind::Mimir
            && self.has_tenants.is_none()
            && configured_tenant_header(self).is_none()
        {
            return Err(
                "it is unknown whether its Mimir keeps tenants apart: set tenants to true \
                        or false in its entry of isobar.federation.regions"
                    .to_owned(),
            );
        }
        Ok(())
    }
}

/// Whether `failure` is an Isobar region's response that it has no multi-tenancy, and so no series
/// of the requested tenant.
pub(super) fn is_region_without_tenant_error(failure: &Failure) -> bool {
    failure.message.contains(NOT_FRONTENDS_DEFAULT_TENANT)
}

impl Tenancy {
    /// Whether `tenant` is a union that includes a tenant which may query `region` even if the
    /// region has only one. The union's other tenants then simply have no series in such a region.
    pub(super) fn is_union_with_regions_only_tenant(
        &self,
        region: &RegionConfig,
        tenant: &TenantId,
    ) -> bool {
        let is_fixed = configured_tenant_header(region).is_some();
        tenant.is_union()
            && tenant.members().any(|member| {
                member == self.default
                    || is_fixed && self.check_tenant_may_query_region(region, &member).is_ok()
            })
    }

    /// Whether `tenant` certainly has no series in `region`, so that its queries skip the region.
    pub(super) fn has_no_series_in_region(&self, region: &RegionConfig, tenant: &TenantId) -> bool {
        region.check_tenants_are_declared().is_ok()
            && self.check_tenant_may_query_region(region, tenant).is_err()
    }

    /// Fails if querying `region` could give `tenant` the series of another tenant. An Isobar
    /// region without multi-tenancy rejects the request itself.
    pub(super) fn check_tenant_may_query_region(
        &self,
        region: &RegionConfig,
        tenant: &TenantId,
    ) -> Result<(), String> {
        match configured_tenant_header(region).map(Vec::as_slice) {
            _ if *tenant == self.default => Ok(()),
            Some([Source::Inline(name)]) if name.expose() == tenant.as_str() => Ok(()),
            Some(_) => Err(format!(
                "its http_headers name a tenant, and {tenant} is neither that nor the default tenant"
            )),
            None if region.kind.is_isobar() || region.has_tenants == Some(true) => Ok(()),
            None => region.check_tenants_are_declared().and(Err(format!(
                "its store has no tenants, and {tenant} is not the default tenant"
            ))),
        }
    }

    /// Returns the tenancy headers of a request for `tenant`.
    pub(super) fn tenant_headers(
        &self,
        region: &RegionConfig,
        tenant: &TenantId,
    ) -> Vec<(HeaderName, HeaderValue)> {
        let is_configured = configured_tenant_header(region).is_some();
        let mut headers = Vec::new();
        // If multi-tenancy is off on this frontend, no tenant header is sent to an Isobar region,
        // which uses its own default tenant. Other stores always get the header, because Mimir has
        // no default tenant.
        if !is_configured && (self.is_enabled || !region.kind.is_isobar()) {
            // The conversion to a header value cannot fail, because tenant names are printable
            // ASCII.
            let name = HeaderValue::from_str(tenant.as_str());
            headers.extend(name.map(|name| (HeaderName::from_static(TENANT_HEADERS[0]), name)));
        }
        if *tenant == self.default {
            let flag = HeaderName::from_static(crate::headers::DEFAULT_TENANT);
            headers.push((flag, HeaderValue::from_static("true")));
        }
        headers
    }
}
