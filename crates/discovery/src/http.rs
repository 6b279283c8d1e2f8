//! Target groups from an HTTP server (`http_sd_configs`).
//!
//! Source: upstream `discovery/http/http.go`.

use std::time::Duration;

use http::HeaderValue;
use http::header::ACCEPT;
use http_client::{ClientError, FetchRequest, HttpClient, Secret, Url};
use prometheus_client::metrics::counter::Counter;

use crate::config::TargetGroup;
use crate::groups::{MAX_BYTES, parse_groups_json, with_origin};
use crate::{Sender, SourceHealth};

/// A server that is asked again and again.
pub(crate) struct HttpSource {
    url: Secret,
    refresh: Duration,
    client: HttpClient,
    failures: Counter,
    pub(crate) condition: SourceHealth,
}

impl HttpSource {
    pub(crate) fn new(url: &Secret, refresh: Duration, client: HttpClient, failures: Counter) -> Self {
        let refresh = refresh.max(Duration::from_millis(100));
        Self { url: url.clone(), refresh, client, failures, condition: SourceHealth::default() }
    }

    /// Fails when the client's settings, or the files that they name, cannot be used now.
    pub(crate) fn check(&self) -> Result<(), ClientError> {
        self.client.check()
    }

    /// Sends the groups after each answer that differs from the one before; never ends.
    pub(crate) async fn run(self, sender: &Sender) {
        let mut ticks = tokio::time::interval(self.refresh);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut last: Option<Vec<TargetGroup>> = None;
        loop {
            ticks.tick().await;
            let answer = self.ask().await;
            match &answer {
                Ok(_) => self.condition.good(),
                Err(_) => self.condition.bad(),
            }
            match answer {
                Ok(groups) if last.as_ref() == Some(&groups) => {}
                Ok(groups) => {
                    last = Some(groups.clone());
                    sender.send(groups).await;
                }
                Err(error) => {
                    self.failures.inc();
                    let url = http_client::redact_url(self.url.expose());
                    let error =
                        http_client::Redactor::new([self.url.expose()], &http_client::HttpConfig::default())
                            .redact(&error);
                    tracing::error!(%url, %error, "unable to refresh target groups");
                }
            }
        }
    }

    async fn ask(&self) -> Result<Vec<TargetGroup>, String> {
        let url = Url::parse(self.url.expose())?;
        let seconds = model::number::format_float(self.refresh.as_secs_f64());
        let seconds = HeaderValue::from_str(&seconds).map_err(|e| e.to_string())?;
        let headers = [
            (ACCEPT, HeaderValue::from_static("application/json")),
            (http::HeaderName::from_static("x-prometheus-refresh-interval-seconds"), seconds),
        ];
        let fetch = FetchRequest {
            url: &url,
            headers: &headers,
            body_limit: MAX_BYTES,
            paced: false,
            timeout: self.refresh,
        };
        let answer = self.client.fetch(&fetch).await.map_err(|e| e.to_string())?;
        let content_type = answer.content_type.trim().to_ascii_lowercase().replace(' ', "");
        let known =
            ["application/json", "application/json;charset=utf-8", "application/json;charset=\"utf-8\""];
        if !known.contains(&content_type.as_str()) {
            let shown: String = answer.content_type.chars().take(200).collect();
            return Err(format!("unsupported content type {shown:?}"));
        }
        let groups = parse_groups_json(&answer.body).map_err(|e| e.to_string())?;
        Ok(with_origin(groups, "__meta_url", &url.redacted()))
    }
}
