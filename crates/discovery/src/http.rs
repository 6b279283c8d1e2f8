//! Target groups from an HTTP server (`http_sd_configs`).
//!
//! Source: upstream `discovery/http/http.go`.

use std::time::Duration;

use http::HeaderValue;
use http::header::ACCEPT;
use http_client::{ClientError, FetchRequest, HttpClient, Secret, Url};
use prometheus_client::metrics::counter::Counter;

use crate::config::TargetGroup;
use crate::groups::{MAX_BYTES, label_target_groups_with_origin, parse_target_groups_json};
use crate::{Sender, SourceHealth};

/// The value of the metric label `mechanism`.
pub(crate) const MECHANISM: &str = "http";

/// A source that polls an HTTP server for target groups.
pub(crate) struct HttpSource {
    url: Secret,
    refresh_interval: Duration,
    client: HttpClient,
    /// The failure counters of all HTTP discovery, and of the job that has this source.
    failures: [Counter; 2],
    pub(crate) health: SourceHealth,
}

impl HttpSource {
    pub(crate) fn new(
        url: &Secret,
        refresh_interval: Duration,
        client: HttpClient,
        failures: [Counter; 2],
    ) -> Self {
        let refresh_interval = refresh_interval.max(Duration::from_millis(100));
        Self {
            url: url.clone(),
            refresh_interval,
            client,
            failures,
            health: SourceHealth::default(),
        }
    }

    /// Checks that the HTTP client settings, and the files that they name, are currently usable.
    pub(crate) fn check_client_config(&self) -> Result<(), ClientError> {
        self.client.check_config_is_usable()
    }

    /// Polls the server and sends the groups whenever they differ from the previous response. Runs
    /// until it is cancelled.
    pub(crate) async fn run(self, sender: &Sender) {
        let mut ticks = tokio::time::interval(self.refresh_interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut last: Option<Vec<TargetGroup>> = None;

        loop {
            ticks.tick().await;
            let result = self.fetch_target_groups().await;
            match &result {
                Ok(_) => self.health.record_discovery_success(),
                Err(_) => self.health.record_discovery_failure(),
            }

            match result {
                Ok(groups) if last.as_ref() == Some(&groups) => {}
                Ok(groups) => {
                    last = Some(groups.clone());
                    sender.send_target_groups(groups).await;
                }
                Err(error) => {
                    for counter in &self.failures {
                        counter.inc();
                    }
                    let url = http_client::redact_url(self.url.expose());
                    let error = http_client::Redactor::new(
                        [self.url.expose()],
                        &http_client::HttpConfig::default(),
                    )
                    .redact_secrets(&error);
                    tracing::error!(%url, %error, "unable to refresh target groups");
                }
            }
        }
    }

    async fn fetch_target_groups(&self) -> Result<Vec<TargetGroup>, String> {
        let url = Url::parse(self.url.expose())?;
        let seconds = model::number::format_float(self.refresh_interval.as_secs_f64());
        let seconds = HeaderValue::from_str(&seconds).map_err(|e| e.to_string())?;
        let headers = [
            (ACCEPT, HeaderValue::from_static("application/json")),
            (
                http::HeaderName::from_static("x-prometheus-refresh-interval-seconds"),
                seconds,
            ),
        ];

        let fetch = FetchRequest {
            url: &url,
            headers: &headers,
            body_limit: MAX_BYTES,
            paced: false,
            timeout: self.refresh_interval,
        };
        let response = self
            .client
            .fetch_with_retries(&fetch)
            .await
            .map_err(|e| e.to_string())?;

        let content_type = response
            .content_type
            .trim()
            .to_ascii_lowercase()
            .replace(' ', "");
        let accepted_types = [
            "application/json",
            "application/json;charset=utf-8",
            "application/json;charset=\"utf-8\"",
        ];
        if !accepted_types.contains(&content_type.as_str()) {
            let truncated: String = response.content_type.chars().take(200).collect();
            return Err(format!("unsupported content type {truncated:?}"));
        }

        let groups = parse_target_groups_json(&response.body).map_err(|e| e.to_string())?;
        Ok(label_target_groups_with_origin(
            groups,
            "__meta_url",
            &url.redacted(),
        ))
    }
}
