//! A [`BackupSource`] that reads the data to back up from a server's backup HTTP endpoints.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use http_client::{OutboundRequest, RequestClient, Secret, StreamedResponse};
use model::seam::{BackupPlan, BackupSource, BoxFuture, PieceStream, SystemClock};
use model::text::{first_chars, mask_url_passwords};
use model::{Code, Failure};
use serde_json::Value;

use crate::tsdb::import::client::{parse_http_header_flags, read_response_body};

/// The timeout for the response headers and for each chunk of the body. It is long because an
/// export waits for a flush and for a compaction step.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The size limit of a backup response or of one frame of an export stream, far above any valid
/// size.
const MAX_BYTES: usize = 64 << 20;
/// The size of a frame header in an export stream: one byte for the kind and four for the length.
const FRAME_HEADER_BYTES: usize = 5;

pub(super) struct BackupClient {
    client: RequestClient,
    server: String,
    headers: Vec<(http::HeaderName, http::HeaderValue)>,
}

impl BackupClient {
    pub(super) fn new(
        server: &str,
        config: Option<&Path>,
        headers: &[String],
    ) -> Result<Self, Failure> {
        let config = crate::connection::http_config_file_for(server, config)
            .as_deref()
            .map(config::load_http_client_file)
            .transpose()
            .map_err(|error| Failure::invalid(error.to_string()))?;
        let client = RequestClient::new(
            &config.unwrap_or_default(),
            http_client::USER_AGENT,
            Arc::new(SystemClock::new()),
        );

        let scheme = if server.contains("://") {
            ""
        } else {
            "http://"
        };
        let headers = parse_http_header_flags(headers).map_err(Failure::invalid)?;
        Ok(Self {
            client,
            headers,
            server: format!("{scheme}{}", server.trim_end_matches('/')),
        })
    }

    fn failure_with_server_url(&self, code: Code, reason: &str) -> Failure {
        Failure::new(
            code,
            format!("{}: {reason}", mask_url_passwords(&self.server)),
        )
    }

    async fn post_backup_request(
        &self,
        path: &str,
        body: Vec<u8>,
    ) -> Result<StreamedResponse, Failure> {
        let request = OutboundRequest {
            method: http::Method::POST,
            url: &Secret::new(format!("{}/api/v1/admin/tsdb/backup/{path}", self.server)),
            headers: self.headers.clone(),
            body: body.into(),
            response_limit: usize::MAX,
            timeout: TIMEOUT,
        };

        let mut response = self
            .client
            .send_with_streamed_response(request)
            .await
            .map_err(|error| self.failure_with_server_url(Code::Unavailable, &error))?;
        if matches!(response.status, 200 | 204) {
            return Ok(response);
        }

        let body = read_response_body(&mut response, MAX_BYTES)
            .await
            .unwrap_or_else(String::into_bytes);
        let json = serde_json::from_slice::<Value>(&body).unwrap_or_default();
        let text = json["error"]
            .as_str()
            .map_or_else(|| String::from_utf8_lossy(&body), Into::into);
        let hint = if text == "admin APIs disabled" || text.contains("lacks the role admin") {
            "; pass --token-file with operator.token from the node's data directory"
        } else {
            ""
        };
        let code = if matches!(response.status, 429 | 500 | 502..=504) {
            Code::Unavailable
        } else {
            Code::Invalid
        };
        Err(self.failure_with_server_url(
            code,
            &format!(
                "status {}: {}{hint}",
                response.status,
                first_chars(text.trim(), 500)
            ),
        ))
    }
}

impl BackupSource for BackupClient {
    fn fetch_cluster_identity_and_raft_groups(&self) -> BoxFuture<'_, Result<BackupPlan, Failure>> {
        Box::pin(async {
            let body = read_response_body(
                &mut self.post_backup_request("plan", Vec::new()).await?,
                MAX_BYTES,
            )
            .await;
            let json: Value = serde_json::from_slice(
                &body.map_err(|error| self.failure_with_server_url(Code::Unavailable, &error))?,
            )
            .unwrap_or_default();
            match (
                json["data"]["clusterId"].as_str(),
                serde_json::from_value(json["data"]["groups"].clone()),
            ) {
                (Some(id), Ok(groups)) => Ok(BackupPlan {
                    cluster_id: id.to_owned(),
                    groups,
                }),
                _ => Err(self.failure_with_server_url(
                    Code::Invalid,
                    "the response is not that of an Isobar node",
                )),
            }
        })
    }

    fn export_raft_group_snapshot(
        &self,
        group: u64,
        known: Vec<u128>,
    ) -> BoxFuture<'_, Result<Box<dyn PieceStream>, Failure>> {
        Box::pin(async move {
            let known = known.into_iter().flat_map(u128::to_le_bytes).collect();
            let response = self
                .post_backup_request(&format!("export?group={group}"), known)
                .await?;
            Ok(Box::new(ExportResponse {
                response,
                buffer: BytesMut::new(),
            }) as _)
        })
    }

    fn record_manual_backup(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async {
            self.post_backup_request("complete", Vec::new())
                .await
                .map(drop)
        })
    }
}

struct ExportResponse {
    response: StreamedResponse,
    buffer: BytesMut,
}

impl PieceStream for ExportResponse {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, Failure>> {
        let failed =
            |reason: &str| Failure::new(Code::Unavailable, format!("the export failed: {reason}"));
        Box::pin(async move {
            loop {
                if let Some(&[kind, ref len @ ..]) = self.buffer.first_chunk::<FRAME_HEADER_BYTES>()
                {
                    let len = u32::from_le_bytes(*len) as usize;
                    if len > MAX_BYTES {
                        return Err(failed("the response is invalid"));
                    }
                    if self.buffer.len() >= FRAME_HEADER_BYTES + len {
                        let content = self.buffer.split_to(FRAME_HEADER_BYTES + len)
                            [FRAME_HEADER_BYTES..]
                            .to_vec();
                        return if kind == 0 {
                            Ok(Some(content))
                        } else {
                            Err(failed(&String::from_utf8_lossy(&content)))
                        };
                    }
                }

                let Some(bytes) = self
                    .response
                    .next_chunk()
                    .await
                    .map_err(|error| failed(&error))?
                else {
                    return Ok(None);
                };
                self.buffer.extend_from_slice(&bytes);
            }
        })
    }
}
