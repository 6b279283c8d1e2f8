//! `/api/v1/status/rejections`: the rejected writes and out-of-order warnings of all nodes, for the tenants that the caller
//! may see. Behind a load balancer a sender's requests go to any node.

use axum::extract::{Request, State};
use axum::response::Response;
use model::seam::{BoxFuture, StorageView};
use model::time::format_rfc3339;
use model::{Failure, TenantId};
use serde_json::json;

use super::{Cause, Entry, Rejections};
use crate::error::ApiError;
use crate::http::access::Caller;
use crate::http::body::success_with_warnings;
use crate::params::{Params, named_tenant, request_tenant};
use crate::state::{ApiState, SharedState};

/// The maximum number of entries in a response.
const MAX_SHOWN: usize = 500;

/// A node's name, and the list that it exported.
pub type NodeResponse = (String, Result<Vec<u8>, Failure>);

/// Collects an exported list from each node of a cluster.
pub trait PeerLists: Send + Sync {
    /// Returns the list of every node, including this one.
    fn collect_lists(&self) -> BoxFuture<'_, Vec<NodeResponse>>;
}

/// Decodes the responses of the nodes. Returns them by node, and a warning for each node without a
/// valid response.
pub(crate) fn decode_node_responses<T: serde::de::DeserializeOwned>(
    nodes: Vec<NodeResponse>,
    list_name: &str,
) -> (Vec<(String, T)>, Vec<String>) {
    let mut lists = Vec::new();
    let mut warnings = Vec::new();
    for (node, response) in nodes {
        let decode = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(|error| error.to_string());
        match response.map_err(|error| error.to_string()).and_then(decode) {
            Ok(list) => lists.push((node, list)),
            Err(reason) => warnings.push(format!("the {list_name} of node {node} are missing: {reason}")),
        }
    }
    (lists, warnings)
}

impl Rejections {
    /// Encodes this node's entries and the out-of-order warnings of its `storage`, for another
    /// node.
    pub fn export_entries(&self, storage: &dyn StorageView) -> Result<Vec<u8>, Failure> {
        let mut entries: Vec<Entry> = self.entries.lock().values().cloned().collect();
        entries.extend(storage.order_warnings().into_iter().map(|warning| Entry {
            cause: Cause {
                tenant: warning.tenant.to_string(),
                reason: warning.reason.into(),
                ..Cause::default()
            },
            requests: warning.writes,
            samples: warning.samples,
            first_ms: warning.first_ms,
            last_ms: warning.last_ms,
            example: warning.example,
            ..Entry::default()
        }));
        serde_json::to_vec(&entries).map_err(|error| Failure::internal(error.to_string()))
    }
}

/// Returns the tenants whose entries the caller may see. `None` means all entries, including those
/// of requests without a valid tenant.
pub(crate) fn visible_tenants(
    request: &http::request::Parts,
    state: &ApiState,
) -> Result<Option<Vec<TenantId>>, ApiError> {
    // A proxy that sets the header decides what its users see.
    let wants_all = Params::from_url(&request.uri)?.parse_flag("all_tenants")?;
    if wants_all && state.settings.tenancy && named_tenant(&request.headers)?.is_none() {
        let allowed = request.extensions.get::<Caller>().and_then(|caller| caller.tenants.as_deref());
        return Ok(allowed.map(<[TenantId]>::to_vec));
    }
    let tenant = request_tenant(request, state)?;
    Ok(state.settings.tenancy.then(|| vec![tenant]))
}

pub(crate) async fn list_rejections(
    State(state): SharedState,
    request: Request,
) -> Result<Response, ApiError> {
    let tenants = visible_tenants(&request.into_parts().0, &state)?;
    let nodes = match &state.rejections.peers {
        Some(peers) => peers.collect_lists().await,
        None => vec![(String::new(), state.rejections.export_entries(&*state.storage))],
    };

    let (lists, mut warnings) = decode_node_responses::<Vec<Entry>>(nodes, "rejections");
    let mut rows: Vec<_> =
        lists.iter().flat_map(|(node, entries)| entries.iter().map(move |entry| (node, entry))).collect();
    if let Some(tenants) = tenants {
        rows.retain(|(_, entry)| tenants.iter().any(|tenant| tenant.as_str() == entry.cause.tenant));
    }
    rows.sort_by(|(_, a), (_, b)| {
        b.last_ms.cmp(&a.last_ms).then_with(|| a.cause.reason.cmp(&b.cause.reason))
    });
    if rows.len() > MAX_SHOWN {
        warnings.push(format!("only the latest {MAX_SHOWN} of {} entries are shown", rows.len()));
    }

    let shown = rows.iter().take(MAX_SHOWN).map(|(node, entry)| {
        let Cause { tenant, address, user, user_agent, protocol, reason } = &entry.cause;
        json!({
            "node": node, "tenant": tenant, "address": address, "user": user, "userAgent": user_agent,
            "protocol": protocol, "reason": reason, "requests": entry.requests, "samples": entry.samples,
            "firstSeen": format_rfc3339(entry.first_ms), "lastSeen": format_rfc3339(entry.last_ms),
            "example": entry.example,
        })
    });
    Ok(success_with_warnings(&warnings, |out| {
        out.push_str(&shown.collect::<serde_json::Value>().to_string())
    }))
}
