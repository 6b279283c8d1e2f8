//! Endpoints of unimplemented features. Reads return an empty, well-formed 200, so that clients
//! that call every endpoint keep working.

use axum::response::Response;

use crate::http::body::success_response;

pub(crate) async fn serve_empty_json_list() -> Response {
    success_response(|out| out.push_str("[]"))
}

pub(crate) async fn serve_empty_tsdb_block_list() -> Response {
    success_response(|out| out.push_str(r#"{"blocks":[]}"#))
}
