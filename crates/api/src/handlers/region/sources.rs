//! The regions whose alerts, rules, targets and silences a request covers.

use std::sync::Arc;

use axum::response::Response;
use model::Failure;
use query::RegionLink;

use crate::error::ApiError;
use crate::params::Params;
use crate::state::ApiState;

/// A region that is queried for alerts, rules, targets or silences: a configured region, or this
/// cluster if it is not configured as one.
pub(super) struct RegionSource {
    pub(super) name: String,
    pub(super) is_federation: bool,
    pub(super) is_isobar: bool,
    /// See [`query::Region::has_credentials`].
    pub(super) has_credentials: bool,
    /// Whether silences from this region may be sent to other regions with this node's credentials.
    /// This is always true of this cluster, whose administrators have those credentials anyway.
    pub(super) is_trusted: bool,
    /// The connection to the region; `None` for this cluster.
    pub(super) link: Option<Arc<dyn RegionLink>>,
}

/// Returns the configured regions, and this cluster if it is not among them. Returns an empty list
/// on a node without regions.
pub(super) fn list_regions_including_local_cluster(state: &ApiState) -> Vec<RegionSource> {
    let listed = state.federation.regions().into_iter();
    let local_name = state
        .federation
        .find_local_region()
        .map(|region| region.name);
    let mut sources: Vec<RegionSource> = listed
        .map(|region| RegionSource {
            has_credentials: region.has_credentials,
            is_trusted: region.trust_silences || local_name.as_ref() == Some(&region.name),
            name: region.name,
            is_federation: region.is_federation,
            is_isobar: region.is_isobar,
            link: Some(region.link),
        })
        .collect();

    if !sources.is_empty()
        && state.rules.is_some()
        && state.federation.find_local_region().is_none()
    {
        let name = state
            .settings
            .region
            .as_deref()
            .unwrap_or("local")
            .to_owned();
        let has_credentials = sources.iter().any(|source| source.has_credentials);
        sources.push(RegionSource {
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
pub(super) fn list_regions_and_validate_region_param(
    state: &ApiState,
    params: &Params,
) -> Result<Vec<RegionSource>, ApiError> {
    let mut sources = list_regions_including_local_cluster(state);
    if sources.iter().any(|source| source.link.is_none()) && params.parse_bool_flag("nested")? {
        sources.retain(|source| source.link.is_some());
    }
    match params
        .get_all("region[]")
        .find(|name| sources.iter().all(|source| source.name != *name))
    {
        Some(name) => Err(ApiError::invalid_parameter(
            "region[]",
            format!(
                "unknown region {:?}",
                model::text::truncate_for_message(name)
            ),
        )),
        None => Ok(sources),
    }
}

pub(super) async fn buffer_response(
    response: Response,
) -> Result<http::Response<Vec<u8>>, Failure> {
    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX)
        .await
        .map_err(|error| Failure::internal(error.to_string()))?;
    Ok(http::Response::from_parts(head, body.into()))
}

impl RegionSource {
    /// Returns whether the parameter `region[]` names this region or is absent.
    pub(super) fn is_selected_by_params(&self, params: &Params) -> bool {
        params.get_all("region[]").next().is_none()
            || params.get_all("region[]").any(|name| name == self.name)
    }
}
