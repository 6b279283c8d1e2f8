//! `/api/v1/status/rejections`: the rejected writes and out-of-order warnings of all nodes, for the
//! tenants that the caller may see. All nodes are queried because, behind a load balancer, a
//! sender's requests can go to any node.

use axum::extract::{Request, State};
use axum::response::Response;
use model::time::format_rfc3339;
use serde_json::json;

use crate::error::ApiError;
use crate::http::body::success_with_warnings;
use crate::params::visible_tenants;
use crate::peer_lists::decode_status_lists_from_nodes;
use crate::rejections::{Entry, RejectionKey};
use crate::state::SharedState;

/// The maximum number of rejection entries in a response.
const MAX_SHOWN: usize = 500;

pub(crate) async fn list_rejected_writes(
    State(state): SharedState,
    request: Request,
) -> Result<Response, ApiError> {
    let tenants = visible_tenants(&request.into_parts().0, &state)?;
    let nodes = match &state.rejections.peers {
        Some(peers) => peers.collect_status_lists_from_nodes().await,
        None => vec![(
            String::new(),
            state
                .rejections
                .encode_rejected_writes_for_peer(&*state.storage),
        )],
    };

    let (lists, mut warnings) = decode_status_lists_from_nodes::<Vec<Entry>>(nodes, "rejections");
    let mut rows: Vec<_> = lists
        .iter()
        .flat_map(|(node, entries)| entries.iter().map(move |entry| (node, entry)))
        .collect();
    if let Some(tenants) = tenants {
        rows.retain(|(_, entry)| {
            tenants
                .iter()
                .any(|tenant| tenant.as_str() == entry.cause.tenant)
        });
    }
    rows.sort_by(|(_, a), (_, b)| {
        b.last_ms
            .cmp(&a.last_ms)
            .then_with(|| a.cause.reason.cmp(&b.cause.reason))
    });
    if rows.len() > MAX_SHOWN {
        warnings.push(format!(
            "only the latest {MAX_SHOWN} of {} entries are shown",
            rows.len()
        ));
    }

    let shown = rows.iter().take(MAX_SHOWN).map(|(node, entry)| {
        let RejectionKey { tenant, address, user, user_agent, protocol, reason } = &entry.cause;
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
