//! The routes of `--web.probe-address`: health and readiness, without authentication or rate limit.
//!
//! A kubelet can present no client certificate, and would need a password in the pod's manifest.
//! With a port of its own, a mistake in the web configuration also never restarts a node.

use std::sync::Arc;

use axum::Router;
use axum::routing::get;

use crate::handlers::management;
use crate::state::ApiState;

/// Returns a router that serves only `/-/healthy` and `/-/ready`, without the route prefix.
pub fn build_probe_router(state: ApiState) -> Router {
    Router::new()
        .route("/-/healthy", get(management::health_check))
        .route("/-/ready", get(management::readiness_check))
        .with_state(Arc::new(state))
}
