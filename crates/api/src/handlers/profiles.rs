//! `/debug/pprof`: profiles of this process, at the paths of Go's `net/http/pprof`.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::header;

use crate::error::ApiError;
use crate::http::access::require_role;
use crate::http::web::Role;
use crate::params::Params;
use crate::state::{ApiState, ProfileKind, SharedState};

const MAX_SECONDS: u64 = 3600;

const INDEX: &str = "Profiles for `go tool pprof`:

/debug/pprof/profile?seconds=30  CPU time
/debug/pprof/heap?seconds=5      memory that is allocated in that time and still in use at its end
";

/// Profiles of Go's runtime. They are served empty, because `promtool debug` collects them.
const GO_PROFILES: [&str; 5] = ["allocs", "block", "goroutine", "mutex", "threadcreate"];

pub(crate) async fn serve_profile(State(state): SharedState, request: Request) -> Response {
    let response = respond(&state, request.into_parts().0).await;
    response.unwrap_or_else(ApiError::into_text_response)
}

async fn respond(
    state: &ApiState,
    mut request: http::request::Parts,
) -> Result<Response, ApiError> {
    require_role(&mut request, Role::Admin)?;
    let path = request.uri.path();
    let name = (path.strip_prefix("/debug/pprof")).map(|name| name.trim_start_matches('/'));
    let collect = |kind, default_seconds| {
        let duration = parse_seconds(&Params::from_url(&request.uri)?, default_seconds)?;
        Ok::<_, ApiError>((state.profile)(kind, duration))
    };
    let profile = match name {
        Some("") => return Ok(INDEX.into_response()),
        Some("profile") => collect(ProfileKind::Cpu, 30)?.await?,
        Some("heap") => collect(ProfileKind::Heap, 5)?.await?,
        Some(name) if GO_PROFILES.contains(&name) => encode_empty_profile(),
        _ => return Err(ApiError::not_implemented(path)),
    };
    Ok(([(header::CONTENT_TYPE, "application/x-protobuf")], profile).into_response())
}

fn parse_seconds(params: &Params, default: u64) -> Result<Duration, ApiError> {
    let seconds = match params.get("seconds") {
        "" => Some(default),
        text => (text.parse().ok()).filter(|seconds| (1..=MAX_SECONDS).contains(seconds)),
    };
    seconds.map(Duration::from_secs).ok_or_else(|| {
        let reason = format!("must be an integer from 1 to {MAX_SECONDS}");
        ApiError::invalid_parameter("seconds", reason)
    })
}

/// Returns a pprof `Profile` message with only a comment and its string table.
fn encode_empty_profile() -> Vec<u8> {
    const COMMENT: &str = "This profile exists only in Go programs. Use profile or heap.";
    let mut profile = vec![6 << 3 | 2, 0, 6 << 3 | 2, COMMENT.len() as u8];
    profile.extend_from_slice(COMMENT.as_bytes());
    profile.extend_from_slice(&[13 << 3, 1]);
    profile
}
