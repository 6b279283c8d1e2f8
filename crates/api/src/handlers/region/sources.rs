//! The regions whose alerts, rules, targets and silences a request covers.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use http::Method;
use model::{Failure, TenantId};
use query::RegionLink;
use tower::ServiceExt as _;

use crate::error::ApiError;
use crate::params::Params;
use crate::state::ApiState;

/// Longer than a region waits for a new lease holder, and well below the timeout of amtool.
const ALERTING_TIMEOUT: Duration = Duration::from_secs(12);

/// A listed region, or this cluster if it is not listed.
pub(super) struct ListSource {
    pub(super) name: String,
    pub(super) is_federation: bool,
    pub(super) is_isobar: bool,
    /// See [`query::Region::has_credentials`].
    pub(super) has_credentials: bool,
    /// Whether its administrators may use this node's credentials for silences, as those of this cluster can anyway.
    pub(super) is_trusted: bool,
    /// `None` for this cluster.
    pub(super) link: Option<Arc<dyn RegionLink>>,
}

/// The listed regions, and this cluster if it is not among them; none on a node without regions.
pub(super) fn including_own(state: &ApiState) -> Vec<ListSource> {
    let listed = state.federation.regions().into_iter();
    let own = state.federation.listed_self().map(|region| region.name);
    let mut all: Vec<ListSource> = listed
        .map(|region| ListSource {
            has_credentials: region.has_credentials,
            is_trusted: region.trust_silences || own.as_ref() == Some(&region.name),
            name: region.name,
            is_federation: region.is_federation,
            is_isobar: region.is_isobar,
            link: Some(region.link),
        })
        .collect();
    if !all.is_empty() && state.rules.is_some() && state.federation.listed_self().is_none() {
        let name = state.settings.region.as_deref().unwrap_or("local").to_owned();
        let has_credentials = all.iter().any(|source| source.has_credentials);
        all.push(ListSource {
            name,
            has_credentials,
            is_trusted: true,
            is_federation: false,
            is_isobar: true,
            link: None,
        });
    }
    all
}

/// The sources of a request.
pub(super) fn all(state: &ApiState, params: &Params) -> Result<Vec<ListSource>, ApiError> {
    let mut all = including_own(state);
    if all.iter().any(|source| source.link.is_none()) && params.flag("nested")? {
        all.retain(|source| source.link.is_some());
    }
    match params.all("region[]").find(|name| all.iter().all(|source| source.name != *name)) {
        Some(name) => {
            Err(ApiError::parameter("region[]", format!("unknown region {:?}", model::text::shortened(name))))
        }
        None => Ok(all),
    }
}

pub(super) async fn buffered(response: Response) -> Result<http::Response<Vec<u8>>, Failure> {
    let (head, body) = response.into_parts();
    let body =
        axum::body::to_bytes(body, usize::MAX).await.map_err(|error| Failure::internal(error.to_string()))?;
    Ok(http::Response::from_parts(head, body.into()))
}

impl ListSource {
    /// Whether the parameter `region[]` names it, or is absent.
    pub(super) fn is_selected(&self, params: &Params) -> bool {
        params.all("region[]").next().is_none() || params.all("region[]").any(|name| name == self.name)
    }

    /// See [`RegionLink::alerting`].
    pub(super) async fn alerting(
        &self,
        state: &Arc<ApiState>,
        tenant: Option<&TenantId>,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<http::Response<Vec<u8>>, Failure> {
        // This cluster needs neither its endpoints nor their credentials.
        let has_own_name =
            !self.is_federation && state.federation.listed_self().is_some_and(|own| own.name == self.name);
        if let Some(link) =
            self.link.as_ref().filter(|link| !has_own_name || link.cluster() != state.federation.cluster())
        {
            let response =
                tokio::time::timeout(ALERTING_TIMEOUT, link.alerting(tenant, method, path, body)).await;
            return response.map_err(|_| {
                Failure::unavailable(format!("no response within {ALERTING_TIMEOUT:?}"), ALERTING_TIMEOUT)
            })?;
        }
        let request = http::Request::builder().method(method).uri(path);
        let request =
            tenant.iter().fold(request, |request, tenant| request.header("x-scope-orgid", tenant.as_str()));
        let request = request.body(Body::from(body)).map_err(|error| Failure::internal(error.to_string()))?;
        let Ok(response) =
            crate::router::alerting_paths().parts().1.with_state(Arc::clone(state)).oneshot(request).await;
        buffered(response).await
    }
}
