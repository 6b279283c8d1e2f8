//! The endpoints that `isobar tsdb backup` uses, behind `--web.enable-admin-api`. They export the data of all tenants.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use http::StatusCode;
use model::seam::BackupSource;

use crate::endpoints::{POST, Parameter, ResponseMedia, RouteTable, required};
use crate::error::ApiError;
use crate::http::access::AccessScope;
use crate::http::body::{read_limited, success};
use crate::params::Params;
use crate::state::{ApiState, SharedState};

/// A million hashes, which stand for a terabyte of one shard outside its day files.
const MAX_KNOWN_BYTES: usize = 16 << 20;
const READ_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn paths(table: RouteTable) -> RouteTable {
    const GROUP: &[Parameter] = &[required("group", "0")];
    table
        .about(AccessScope::Node)
        .add(
            "/api/v1/admin/tsdb/backup/plan",
            POST,
            &[],
            ResponseMedia::Json,
            "The Raft groups that a backup exports (--web.enable-admin-api)",
            post(plan),
        )
        .add(
            "/api/v1/admin/tsdb/backup/export",
            POST,
            GROUP,
            ResponseMedia::Bytes,
            "Exports a Raft group for a backup (--web.enable-admin-api)",
            post(export),
        )
        .add_with(
            204,
            "/api/v1/admin/tsdb/backup/complete",
            POST,
            &[],
            ResponseMedia::Nothing,
            "Records that a backup is complete (--web.enable-admin-api)",
            post(complete),
        )
}

fn source(state: &ApiState) -> Result<&dyn BackupSource, ApiError> {
    super::admin::check(state)?;
    state.storage.backup_source().ok_or_else(|| ApiError::bad_data("this node belongs to no cluster"))
}

async fn plan(State(state): SharedState) -> Result<Response, ApiError> {
    let plan = source(&state)?.plan().await?;
    Ok(success(|out| {
        *out += &serde_json::json!({"clusterId": plan.cluster_id, "groups": plan.groups}).to_string()
    }))
}

/// The request has hashes of 16 bytes. The response has frames: a kind (0 a piece, 1 the text of an error), a length of
/// four bytes, and the content. All numbers are little-endian.
async fn export(State(state): SharedState, url: http::Uri, body: Body) -> Result<Response, ApiError> {
    let source = source(&state)?;
    let group = Params::of_url(&url)?
        .get("group")
        .parse()
        .map_err(|_| ApiError::parameter("group", "must be a number"))?;
    let body = read_limited(body, MAX_KNOWN_BYTES, READ_TIMEOUT).await?;
    let (known, []) = body.as_chunks() else {
        return Err(ApiError::bad_data("the body must consist of 16-byte hashes"));
    };
    let pieces = source.export(group, known.iter().copied().map(u128::from_le_bytes).collect()).await?;
    tracing::info!(group, "exporting a group for a backup");
    let frames = futures::stream::unfold(Some(pieces), |pieces| async {
        let mut pieces = pieces?;
        let (kind, content, rest) = match pieces.next().await.transpose()? {
            Ok(piece) => (0, piece, Some(pieces)),
            Err(failure) => (1, failure.message.into_bytes(), None),
        };
        Some((
            Ok::<_, Infallible>([&[kind][..], &(content.len() as u32).to_le_bytes(), &content].concat()),
            rest,
        ))
    });
    Ok(([(http::header::CONTENT_TYPE, "application/octet-stream")], Body::from_stream(frames))
        .into_response())
}

async fn complete(State(state): SharedState) -> Result<Response, ApiError> {
    source(&state)?.record_manual_backup().await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
