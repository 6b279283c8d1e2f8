//! A server's backup endpoints as the source of a backup.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use http_client::{OutboundRequest, RequestClient, Secret, StreamedResponse};
use model::seam::{BackupPlan, BackupSource, BoxFuture, PieceStream, SystemClock};
use model::text::{first_chars, without_passwords};
use model::{Code, Failure};
use serde_json::Value;

use crate::tsdb::import::client::{parse_headers, read_body};

/// The timeout for the response headers and for each piece of the body. An export waits for a flush
/// and for a step of compaction.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The size limit of a frame or a response, far above any valid one.
const MAX_BYTES: usize = 64 << 20;
/// The size of a frame header: one byte for the kind and four for the length.
const FRAME_HEADER_BYTES: usize = 5;

pub(super) struct BackupClient {
    client: RequestClient,
    server: String,
    headers: Vec<(http::HeaderName, http::HeaderValue)>,
}

impl BackupClient {
    pub(super) fn new(server: &str, config: Option<&Path>, headers: &[String]) -> Result<Self, Failure> {
        let config = config
            .map(config::load_http_client_file)
            .transpose()
            .map_err(|error| Failure::invalid(error.to_string()))?;
        let client = RequestClient::new(
            &config.unwrap_or_default(),
            http_client::USER_AGENT,
            Arc::new(SystemClock::new()),
        );

        let scheme = if server.contains("://") { "" } else { "http://" };
        let headers = parse_headers(headers).map_err(Failure::invalid)?;
        Ok(Self { client, headers, server: format!("{scheme}{}", server.trim_end_matches('/')) })
    }

    fn server_failure(&self, code: Code, reason: &str) -> Failure {
        Failure::new(code, format!("{}: {reason}", without_passwords(&self.server)))
    }

    async fn post(&self, path: &str, body: Vec<u8>) -> Result<StreamedResponse, Failure> {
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
            .call_streaming(request)
            .await
            .map_err(|error| self.server_failure(Code::Unavailable, &error))?;
        if matches!(response.status, 200 | 204) {
            return Ok(response);
        }

        let body = read_body(&mut response, MAX_BYTES).await.unwrap_or_else(String::into_bytes);
        let json = serde_json::from_slice::<Value>(&body).unwrap_or_default();
        let text = json["error"].as_str().map_or_else(|| String::from_utf8_lossy(&body), Into::into);
        let hint =
            if text == "admin APIs disabled" { "; start the node with --web.enable-admin-api" } else { "" };
        let code =
            if matches!(response.status, 429 | 500 | 502..=504) { Code::Unavailable } else { Code::Invalid };
        Err(self.server_failure(
            code,
            &format!("status {}: {}{hint}", response.status, first_chars(text.trim(), 500)),
        ))
    }
}

impl BackupSource for BackupClient {
    fn backup_plan(&self) -> BoxFuture<'_, Result<BackupPlan, Failure>> {
        Box::pin(async {
            let body = read_body(&mut self.post("plan", Vec::new()).await?, MAX_BYTES).await;
            let json: Value = serde_json::from_slice(
                &body.map_err(|error| self.server_failure(Code::Unavailable, &error))?,
            )
            .unwrap_or_default();
            match (json["data"]["clusterId"].as_str(), serde_json::from_value(json["data"]["groups"].clone()))
            {
                (Some(id), Ok(groups)) => Ok(BackupPlan { cluster_id: id.to_owned(), groups }),
                _ => Err(self.server_failure(Code::Invalid, "the response is not that of an Isobar node")),
            }
        })
    }

    fn export_group(
        &self,
        group: u64,
        known: Vec<u128>,
    ) -> BoxFuture<'_, Result<Box<dyn PieceStream>, Failure>> {
        Box::pin(async move {
            let known = known.into_iter().flat_map(u128::to_le_bytes).collect();
            let response = self.post(&format!("export?group={group}"), known).await?;
            Ok(Box::new(ExportResponse { response, buffer: BytesMut::new() }) as _)
        })
    }

    fn record_manual_backup(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async { self.post("complete", Vec::new()).await.map(drop) })
    }
}

struct ExportResponse {
    response: StreamedResponse,
    buffer: BytesMut,
}

impl PieceStream for ExportResponse {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, Failure>> {
        let failed = |reason: &str| Failure::new(Code::Unavailable, format!("the export failed: {reason}"));
        Box::pin(async move {
            loop {
                if let Some(&[kind, ref len @ ..]) = self.buffer.first_chunk::<FRAME_HEADER_BYTES>() {
                    let len = u32::from_le_bytes(*len) as usize;
                    if len > MAX_BYTES {
                        return Err(failed("the response is invalid"));
                    }
                    if self.buffer.len() >= FRAME_HEADER_BYTES + len {
                        let content =
                            self.buffer.split_to(FRAME_HEADER_BYTES + len)[FRAME_HEADER_BYTES..].to_vec();
                        return if kind == 0 {
                            Ok(Some(content))
                        } else {
                            Err(failed(&String::from_utf8_lossy(&content)))
                        };
                    }
                }

                let Some(bytes) = self.response.next_chunk().await.map_err(|error| failed(&error))? else {
                    return Ok(None);
                };
                self.buffer.extend_from_slice(&bytes);
            }
        })
    }
}
