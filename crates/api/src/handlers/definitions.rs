//! Definitions that regions share: how the handlers of each kind read and edit them, their status,
//! and the appointment of a home. `between_regions` has the requests of other regions.

mod between_regions;

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use axum::routing::{get, post};
use definitions::{Content, Edit, Key, Kind, Regions, Sharing};
use http::request::Parts;
use model::TenantId;
use serde_json::json;

pub use self::between_regions::RegionPeers;
use super::{rule_files, saved_dashboards, saved_mappings};
use crate::endpoints::{GET, POST, Parameter, ResponseMedia, RouteTable, optional_query_param};
use crate::error::{ApiError, ErrorKind};
use crate::http::access::{AccessScope, Caller};
use crate::http::audit::AuditedParams;
use crate::http::body::{success_response, success_with_warnings};
use crate::http::operator_token::ClusterAccess;
use crate::http::work_bounds::WorkBound;
use crate::params::{Params, ReadParams, visible_tenants};
use crate::state::{ApiState, SharedState};

/// Names the regions of a definition. It is empty, so that it is an example on any server.
pub(crate) const REGIONS_PARAMETER: Parameter = optional_query_param("regions", "");
/// The same for clients that can add only headers.
const REGIONS_HEADER: &str = "x-isobar-regions";

pub(crate) fn add_definition_routes(table: RouteTable) -> RouteTable {
    const STATUS: &[Parameter] = &[
        optional_query_param("all_tenants", "true"),
        optional_query_param("lost_texts", "true"),
    ];
    const APPOINT: &[Parameter] = &[optional_query_param("accept_loss", "false")];
    between_regions::add_routes(table)
        .with_access_scope(AccessScope::Rules)
        .add_route(
            "/api/v1/definitions",
            GET,
            STATUS,
            ResponseMedia::Json,
            WorkBound::List,
            "The definitions that regions share, and their state in each",
            get(get_status),
        )
        .with_access_scope(AccessScope::Node)
        .add_route(
            "/api/v1/cluster/appoint_home",
            POST,
            APPOINT,
            ResponseMedia::Json,
            WorkBound::Operation,
            "Makes this region the home of shared definitions (--web.enable-admin-api or the operator token)",
            post(appoint_home),
        )
}

/// Returns the component, if it is configured.
fn enabled_sharing(state: &ApiState) -> Option<&Arc<Sharing>> {
    (state.definitions.as_ref()).filter(|it| !it.config().homes.is_empty())
}

fn require_sharing(state: &ApiState) -> Result<&Arc<Sharing>, ApiError> {
    let message = "isobar.federation.definitions is not configured";
    enabled_sharing(state).ok_or_else(|| ApiError::bad_data(message))
}

pub(super) fn shares(state: &ApiState, kind: Kind) -> bool {
    enabled_sharing(state).is_some_and(|it| it.config().shares(kind))
}

/// Returns the error for a local edit in a process that belongs to no cluster.
pub(super) fn no_store_error(what: &str) -> ApiError {
    let message = format!(
        "this process belongs to no cluster, and stores no {what}: send the request to a region, or share them with isobar.federation.definitions"
    );
    ApiError::new(ErrorKind::NotImplemented, message)
}

/// Returns the shared definitions that match `pattern`. See [`Sharing::read`].
pub(super) async fn read_shared(
    state: &ApiState,
    pattern: &Key,
    first_lines: bool,
) -> Result<Vec<(Key, Vec<u8>)>, ApiError> {
    let Some(sharing) = &state.definitions else {
        return Ok(Vec::new());
    };
    let found = sharing.read(pattern, first_lines).await?.into_iter();
    Ok(found.map(|(key, Content(it))| (key, it)).collect())
}

/// Who makes an edit, and the regions that it names.
pub(super) struct Editor<'s> {
    state: &'s ApiState,
    author: Arc<str>,
    regions: Option<Regions>,
}

impl<'s> Editor<'s> {
    pub(super) fn of_request(
        state: &'s ApiState,
        request: &Parts,
        params: &Params,
    ) -> Result<Self, ApiError> {
        let headers = request.headers.get_all(REGIONS_HEADER).iter();
        let of_headers = Vec::from_iter(headers.map(|it| String::from_utf8_lossy(it.as_bytes())));
        let text = match Vec::from_iter(params.get_all("regions")).join(",") {
            text if text.is_empty() => of_headers.join(","),
            text => text,
        };
        let regions = Regions::parse(&text);
        if regions.is_some() {
            AuditedParams::of_request(&request.extensions).record("for", format_args!("{text:?}"));
            require_sharing(state)?;
        }
        let caller = request.extensions.get::<Caller>();
        Ok(Self {
            state,
            author: caller.map_or("".into(), |it| Arc::clone(&it.name)),
            regions,
        })
    }

    /// Whether storing `key` goes to the home, and not to this cluster's own store.
    pub(super) async fn stores_shared(&self, key: &Key) -> Result<bool, ApiError> {
        Ok(self.regions.is_some() || self.deletes_shared(key).await?)
    }

    /// The same for deleting it. Regions do not decide that, because a client may send them always.
    pub(super) async fn deletes_shared(&self, key: &Key) -> Result<bool, ApiError> {
        match &self.state.definitions {
            Some(sharing) => Ok(sharing.is_shared(key).await?),
            None => Ok(false),
        }
    }

    /// Stores a shared definition, and returns warnings about the regions where it is not in force.
    pub(super) async fn store(&self, key: Key, content: Vec<u8>) -> Result<Vec<String>, ApiError> {
        Ok(self.edit(key, Some(content)).await?.unwrap_or_default())
    }

    /// Like [`Self::store`], but deletes it. Returns `None` if there is none.
    pub(super) async fn delete(&self, key: Key) -> Result<Option<Vec<String>>, ApiError> {
        self.edit(key, None).await
    }

    async fn edit(
        &self,
        key: Key,
        content: Option<Vec<u8>>,
    ) -> Result<Option<Vec<String>>, ApiError> {
        let edit = Edit::new(key, content, self.regions.clone(), &self.author);
        Ok(require_sharing(self.state)?.edit(edit).await?)
    }
}

/// Makes the checks of a shared definition that the handler of its kind makes of a local one, other
/// than those of its store. Another region has sent it, so nothing about it is known.
pub fn check_shared_definition(
    frontend: &query::Frontend,
    key: &Key,
    content: &[u8],
) -> Result<(), String> {
    let Key {
        namespace, name, ..
    } = key;
    TenantId::new(&key.tenant)?;
    match key.kind() {
        Some(Kind::RuleGroup) => {
            rule_files::validate_namespace_or_group_name("namespace", namespace)
                .and_then(|()| rule_files::validate_namespace_or_group_name("groupname", name))
                .map_err(|error| error.message)
        }
        _ if !namespace.is_empty() => Err("only rule groups have a namespace".to_owned()),
        Some(Kind::Slo) => Ok(()),
        Some(Kind::Dashboard) => saved_dashboards::check_record(name, content),
        Some(Kind::Mapping) => saved_mappings::check_record(frontend, name, content),
        Some(Kind::AlertmanagerConfig)
            if name.is_empty()
                && content.len() <= super::alertmanager::tenant_config::MAX_BYTES =>
        {
            Ok(())
        }
        _ => Err(format!("invalid {}", key.kind)),
    }
}

/// Returns `null` if nothing is shared.
async fn get_status(
    State(state): SharedState,
    request: Parts,
    ReadParams(params): ReadParams,
) -> Result<Response, ApiError> {
    let Some(sharing) = enabled_sharing(&state) else {
        return Ok(success_response(|out| out.push_str("null")));
    };
    let tenants = match visible_tenants(&request, &state)? {
        // The catalog also has the tenants of other regions.
        None if !state.settings.tenancy_enabled => Some(vec![params.tenant()]),
        tenants => tenants,
    };
    let tenants = tenants.map(|it| it.iter().map(TenantId::to_string).collect());
    let status = (sharing.status(tenants, params.parse_bool_flag("lost_texts")?)).await?;

    let mut data = json!(status);
    for (at, lost) in status.lost.iter().enumerate() {
        if let Some(Content(content)) = &lost.content {
            data["lost"][at]["text"] = match lost.key.kind() {
                Some(Kind::Dashboard) => json!(saved_dashboards::decode_text(content).ok()),
                _ => json!(String::from_utf8_lossy(content)),
            };
        }
    }
    Ok(success_response(|out| out.push_str(&data.to_string())))
}

async fn appoint_home(
    State(state): SharedState,
    _: ClusterAccess,
    params: Params,
) -> Result<Response, ApiError> {
    let accept_loss = params.parse_bool_flag("accept_loss")?;
    let losses = require_sharing(&state)?.appoint(accept_loss).await?;
    let data = json!({"home": state.federation.local_name()});
    Ok(success_with_warnings(&losses, |out| {
        out.push_str(&data.to_string())
    }))
}
