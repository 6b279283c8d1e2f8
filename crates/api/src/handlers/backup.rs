//! The endpoints that `isobar tsdb backup` uses, behind the operator token or
//! `--web.enable-admin-api`. They export the data of all tenants.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use http::StatusCode;
use model::seam::BackupSource;

use crate::endpoints::{POST, Parameter, ResponseMedia, RouteTable, required_query_param};
use crate::error::ApiError;
use crate::http::access::AccessScope;
use crate::http::body::{read_body_limited, success_response};
use crate::http::operator_token::ClusterAccess;
use crate::http::work_bounds::WorkBound;
use crate::params::Params;
use crate::state::{ApiState, SharedState};

/// The maximum size of the list of object hashes that the backup already has, in an export request.
/// A million hashes are enough for a terabyte of one shard's data outside its day files.
const MAX_KNOWN_HASHES_BYTES: usize = 16 << 20;
const READ_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn add_backup_routes(table: RouteTable) -> RouteTable {
    const GROUP: &[Parameter] = &[required_query_param("group", "0")];
    table
        .with_access_scope(AccessScope::Node)
        .add_route(
            "/api/v1/admin/tsdb/backup/plan",
            POST,
            &[],
            ResponseMedia::Json,
            WorkBound::Operation,
            "The Raft groups that a backup exports (--web.enable-admin-api or the operator token)",
            post(serve_raft_groups_to_back_up),
        )
        .add_route(
            "/api/v1/admin/tsdb/backup/export",
            POST,
            GROUP,
            ResponseMedia::Bytes,
            WorkBound::Operation,
            "Exports a Raft group for a backup (--web.enable-admin-api or the operator token)",
            post(export_raft_group),
        )
        .add_route_with_status(
            204,
            "/api/v1/admin/tsdb/backup/complete",
            POST,
            &[],
            ResponseMedia::Empty,
            WorkBound::Operation,
            "Records that a backup is complete (--web.enable-admin-api or the operator token)",
            post(record_backup_completion),
        )
}

fn backup_exporter(state: &ApiState) -> Result<&dyn BackupSource, ApiError> {
    state
        .storage
        .backup_source()
        .ok_or_else(|| ApiError::bad_data("this node belongs to no cluster"))
}

async fn serve_raft_groups_to_back_up(
    State(state): SharedState,
    _: ClusterAccess,
) -> Result<Response, ApiError> {
    let plan = backup_exporter(&state)?
        .fetch_cluster_identity_and_raft_groups()
        .await?;
    Ok(success_response(|out| {
        *out += &serde_json::json!({
            "clusterId": plan.cluster_id,
            "groups": plan.groups,
            // The backup command of d66c025c chooses the version of the manifest by these.
            "mayShareDayFiles": true,
            "mayHaveSeriesTimes": true,
        })
        .to_string()
    }))
}

/// Streams the data of a Raft group for a backup. The request body lists the 16-byte hashes of the
/// objects that the backup already has. The response is a sequence of frames: a kind byte (0 for
/// data, 1 for an error message), a four-byte length, and the content. All numbers are
/// little-endian.
async fn export_raft_group(
    State(state): SharedState,
    _: ClusterAccess,
    url: http::Uri,
    body: Body,
) -> Result<Response, ApiError> {
    let source = backup_exporter(&state)?;
    let group = Params::from_url(&url)?
        .get("group")
        .parse()
        .map_err(|_| ApiError::invalid_parameter("group", "must be a number"))?;
    let body = read_body_limited(body, MAX_KNOWN_HASHES_BYTES, READ_TIMEOUT).await?;
    let (known_hashes, []) = body.as_chunks() else {
        return Err(ApiError::bad_data(
            "the body must consist of 16-byte hashes",
        ));
    };

    let pieces = source
        .export_raft_group_snapshot(
            group,
            known_hashes
                .iter()
                .copied()
                .map(u128::from_le_bytes)
                .collect(),
        )
        .await?;
    tracing::info!(group, "exporting a group for a backup");

    let frames = futures::stream::unfold(Some(pieces), |pieces| async {
        let mut pieces = pieces?;
        let (kind, content, rest) = match pieces.next().await.transpose()? {
            Ok(piece) => (0, piece, Some(pieces)),
            Err(failure) => (1, failure.message.into_bytes(), None),
        };
        Some((
            Ok::<_, !>([&[kind][..], &(content.len() as u32).to_le_bytes(), &content].concat()),
            rest,
        ))
    });
    Ok((
        [(http::header::CONTENT_TYPE, "application/octet-stream")],
        Body::from_stream(frames),
    )
        .into_response())
}

async fn record_backup_completion(
    State(state): SharedState,
    _: ClusterAccess,
) -> Result<Response, ApiError> {
    backup_exporter(&state)?.record_manual_backup().await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
