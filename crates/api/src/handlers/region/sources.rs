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
    /// Whether the region's administrators may use this node's credentials for silences, as those
    /// of this cluster can anyway.
    pub(super) is_trusted: bool,
    /// The connection to the region; `None` for this cluster.
    pub(super) link: Option<Arc<dyn RegionLink>>,
}

/// Returns the listed regions, and this cluster if it is not among them. Returns none on a node
/// without regions.
pub(super) fn sources_including_local(state: &ApiState) -> Vec<ListSource> {
    let listed = state.federation.regions().into_iter();
    let local_name = state.federation.find_local_region().map(|region| region.name);
    let mut sources: Vec<ListSource> = listed
        .map(|region| ListSource {
            has_credentials: region.has_credentials,
            is_trusted: region.trust_silences || local_name.as_ref() == Some(&region.name),
            name: region.name,
            is_federation: region.is_federation,
            is_isobar: region.is_isobar,
            link: Some(region.link),
        })
        .collect();

    if !sources.is_empty() && state.rules.is_some() && state.federation.find_local_region().is_none() {
        let name = state.settings.region.as_deref().unwrap_or("local").to_owned();
        let has_credentials = sources.iter().any(|source| source.has_credentials);
        sources.push(ListSource {
            name,
            has_credentials,
            is_trusted: true,
            is_federation: false,
            is_isobar: true,
            link: None,
        });
    }
    sources
}

/// Returns the regions that a request may cover. Fails if `region[]` names an unknown one.
pub(super) fn request_sources(state: &ApiState, params: &Params) -> Result<Vec<ListSource>, ApiError> {
    let mut sources = sources_including_local(state);
    if sources.iter().any(|source| source.link.is_none()) && params.parse_flag("nested")? {
        sources.retain(|source| source.link.is_some());
    }
    match params.get_all("region[]").find(|name| sources.iter().all(|source| source.name != *name)) {
        Some(name) => Err(ApiError::invalid_parameter(
            "region[]",
            format!("unknown region {:?}", model::text::truncate_for_message(name)),
        )),
        None => Ok(sources),
    }
}

pub(super) async fn buffer_response(response: Response) -> Result<http::Response<Vec<u8>>, Failure> {
    let (head, body) = response.into_parts();
    let body =
        axum::body::to_bytes(body, usize::MAX).await.map_err(|error| Failure::internal(error.to_string()))?;
    Ok(http::Response::from_parts(head, body.into()))
}

impl ListSource {
    /// Returns whether the parameter `region[]` names this region or is absent.
    pub(super) fn is_selected(&self, params: &Params) -> bool {
        params.get_all("region[]").next().is_none()
            || params.get_all("region[]").any(|name| name == self.name)
    }

    /// Sends an Alertmanager API request to this region. See [`RegionLink::send_alertmanager_request`].
    pub(super) async fn send_alerting_request(
        &self,
        state: &Arc<ApiState>,
        tenant: Option<&TenantId>,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<http::Response<Vec<u8>>, Failure> {
        // A request to this cluster is served in-process and needs neither its endpoints nor their
        // credentials.
        let has_own_name = !self.is_federation
            && state.federation.find_local_region().is_some_and(|local| local.name == self.name);
        if let Some(link) = self
            .link
            .as_ref()
            .filter(|link| !has_own_name || link.cluster_id() != state.federation.cluster_id())
        {
            let response = tokio::time::timeout(
                ALERTING_TIMEOUT,
                link.send_alertmanager_request(tenant, method, path, body),
            )
            .await;
            return response.map_err(|_| {
                Failure::unavailable(format!("no response within {ALERTING_TIMEOUT:?}"), ALERTING_TIMEOUT)
            })?;
        }

        let request = http::Request::builder().method(method).uri(path);
        let request =
            tenant.iter().fold(request, |request, tenant| request.header("x-scope-orgid", tenant.as_str()));
        let request = request.body(Body::from(body)).map_err(|error| Failure::internal(error.to_string()))?;
        let Ok(response) = crate::router::lease_holder_routes()
            .into_parts()
            .1
            .with_state(Arc::clone(state))
            .oneshot(request)
            .await;
        buffer_response(response).await
    }
}
