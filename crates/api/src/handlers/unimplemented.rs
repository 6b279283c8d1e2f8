//! Endpoints of unimplemented features. Reads return an empty, well-formed 200, so that clients
//! that call every endpoint keep working.

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::header;

use crate::error::ApiError;
use crate::http::body::success_response;

pub(crate) async fn serve_empty_json_list() -> Response {
    success_response(|out| out.push_str("[]"))
}

pub(crate) async fn serve_empty_tsdb_block_list() -> Response {
    success_response(|out| out.push_str(r#"{"blocks":[]}"#))
}

/// The profile names of Go's `net/http/pprof`.
const PROFILES: [&str; 7] = [
    "allocs",
    "block",
    "goroutine",
    "heap",
    "mutex",
    "profile",
    "threadcreate",
];

/// Serves a profile index and empty profiles with an explanatory comment, because
/// `promtool debug all` collects them. Any other path, such as that of Go's traces, responds with
/// 501.
pub(crate) async fn serve_empty_pprof_profile(request: Request) -> Response {
    const COMMENT: &str = "Isobar does not collect profiles yet: this profile has no samples.";
    let path = request.uri().path();
    let name = path
        .strip_prefix("/debug/pprof")
        .map(|name| name.trim_start_matches('/'));
    match name {
        Some("") => "Profiling is not implemented yet.\n".into_response(),
        Some(name) if PROFILES.contains(&name) => {
            // Encode a minimal pprof `Profile` message by hand: a string table with the empty
            // string and `COMMENT`, and a comment field that refers to the latter.
            let mut profile = vec![6 << 3 | 2, 0, 6 << 3 | 2, COMMENT.len() as u8];
            profile.extend_from_slice(COMMENT.as_bytes());
            profile.extend_from_slice(&[13 << 3, 1]);
            ([(header::CONTENT_TYPE, "application/x-protobuf")], profile).into_response()
        }
        _ => ApiError::not_implemented(path).into_text_response(),
    }
}
