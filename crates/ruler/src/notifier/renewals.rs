//! Sends a renewal only to an Alertmanager that still has its alert.
//!
//! No evaluation stands behind a renewal. If the alert has expired, or another node has resolved
//! it, the Alertmanager would take the renewal for a new incident.

use std::collections::{BTreeMap, BTreeSet};

use http::Method;
use http_client::OutboundRequest;
use model::Labels;
use serde::Deserialize;

use super::metrics::AlertmanagerLabel;
use super::{Alertmanagers, Endpoint, QueuedAlert, RunningSet};

/// The maximum size of an Alertmanager's list of alerts. That is about 100,000 alerts.
const MAX_LIST_BYTES: usize = 128 << 20;

/// An Alertmanager's alerts, which one request has read for all renewals that were queued then.
pub(super) struct AlertList {
    alerts: Result<BTreeSet<Labels>, String>,
    /// The number of alerts in the queue that are older than the list.
    older_in_queue: usize,
}

#[derive(Deserialize)]
struct ListedAlert {
    labels: BTreeMap<String, String>,
}

/// Returns the alerts that have not ended, also the silenced and inhibited ones.
async fn list_alerts(set: &RunningSet, endpoint: &Endpoint) -> Result<BTreeSet<Labels>, String> {
    let request = OutboundRequest {
        method: Method::GET,
        url: &endpoint.url,
        headers: Vec::new(),
        body: Vec::new().into(),
        response_limit: MAX_LIST_BYTES,
        timeout: set.config.timeout,
    };
    let response = (set.client.send_request(request).await).map_err(|error| error.to_string())?;
    if response.status != 200 {
        return Err(format!("bad response status {}", response.status));
    }
    // The parser's message may quote the body, which may echo credentials.
    let alerts: Vec<ListedAlert> = serde_json::from_slice(&response.body).map_err(|_| {
        let size = response.body.len();
        format!("the response of {size} bytes is not a complete list of alerts")
    })?;
    // Labels that are not valid here cannot be those of a rule's alert.
    let labels = alerts.iter().filter_map(|alert| {
        Labels::from_pairs((alert.labels.iter()).map(|(name, it)| (name.as_str(), it.as_str())))
            .ok()
    });
    Ok(labels.collect())
}

impl Alertmanagers {
    /// Removes the renewals from `batch` whose alerts the Alertmanager does not list. `list` is kept
    /// from one batch to the next.
    pub(super) async fn remove_unlisted_renewals(
        &self,
        (set, endpoint): (&RunningSet, &Endpoint),
        batch: &mut Vec<QueuedAlert>,
        list: &mut Option<AlertList>,
    ) {
        list.take_if(|it| it.older_in_queue < batch.len());
        if let Some(list) = list {
            list.older_in_queue -= batch.len();
        } else if batch.iter().any(|alert| alert.is_renewal) {
            let older_in_queue = endpoint.queue.lock().len();
            *list = Some(AlertList {
                alerts: list_alerts(set, endpoint).await,
                older_in_queue,
            });
        }
        let Some(AlertList { alerts, .. }) = list else {
            return;
        };

        let is_listed = |labels: &Labels| alerts.as_ref().is_ok_and(|it| it.contains(labels));
        let (kept, removed): (Vec<_>, Vec<_>) =
            (batch.iter().cloned()).partition(|it| !it.is_renewal || is_listed(&it.labels));
        match alerts {
            _ if removed.is_empty() => {}
            Ok(_) => {
                let label = AlertmanagerLabel::from_url(&endpoint.display_url);
                (self.metrics.skipped_renewals.get_or_create(&label)).inc_by(removed.len() as u64);
                tracing::info!(alertmanager = %endpoint.origin, alerts = removed.len(), "alerts that the Alertmanager no longer has are not renewed; an evaluation must confirm them");
            }
            Err(error) => {
                let error = format!("failed to list the Alertmanager's alerts: {error}");
                self.report_dropped_alerts(endpoint, &removed, &error);
            }
        }
        *batch = kept;
        list.take_if(|it| it.older_in_queue == 0);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use http_client::RequestClient;
    use model::seam::SystemClock;
    use parking_lot::Mutex;
    use serde_json::{Value, json};
    use testkit::mock_http::{BackgroundServer, http_response};
    use tokio_util::sync::CancellationToken;

    use super::super::{AlertmanagerSet, Limits, RelabeledAlert};
    use super::*;

    /// Sends three renewals and a confirmed alert to an Alertmanager that answers a GET with `list`.
    /// Returns its requests, and the numbers of skipped and of dropped alerts.
    async fn send(status: u16, list: &'static str) -> (String, [u64; 2]) {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let received = Arc::clone(&requests);
        let server = BackgroundServer::start(move |request| {
            if request.method == "GET" {
                received.lock().push("GET".to_owned());
                return Ok(http_response(status, &[], list));
            }
            let alerts: Vec<Value> = serde_json::from_slice(&request.body)?;
            let names = alerts.iter().map(|it| it["labels"]["alertname"].as_str());
            received.lock().push(names.flatten().collect());
            Ok(http_response(200, &[], ""))
        });
        let server = server.unwrap();

        let clock = Arc::new(SystemClock::new());
        let limits = Limits {
            queue_capacity: 10,
            max_batch_size: 2,
        };
        let notifier = Alertmanagers::new(limits, Arc::clone(&clock) as _, &mut Default::default());
        let (notifier, http) = (Arc::new(notifier), http_client::HttpConfig::default());
        let set = Arc::new(RunningSet {
            client: Arc::new(RequestClient::new(&http, http_client::USER_AGENT, clock)),
            config: AlertmanagerSet {
                http,
                scheme: "http".into(),
                path_prefix: String::new(),
                timeout: Duration::from_secs(60),
                relabel: Vec::new(),
                alert_relabel: Vec::new(),
                discovery: Vec::new(),
            },
            discovered: Mutex::default(),
            stop: CancellationToken::new(),
        });
        let url = format!("http://{}/api/v2/alerts", server.address);
        let endpoint = notifier.start_alert_sender(&set, &url);
        let alerts = ["a", "b", "c", "new"].map(|name| {
            Arc::new(RelabeledAlert {
                labels: Labels::empty().with_label("alertname", name),
                other_fields: json!({}),
                size: 1,
                is_renewal: name != "new",
            })
        });
        notifier.push_alerts_to_send_queue(&endpoint, &alerts);
        endpoint.stop.cancel();
        notifier.tasks.close();
        notifier.tasks.wait().await;

        let (metrics, label) = (&notifier.metrics, AlertmanagerLabel::from_url(&url));
        let counts = [&metrics.skipped_renewals, &metrics.dropped];
        let requests = requests.lock().join(" ");
        (requests, counts.map(|it| it.get_or_create(&label).get()))
    }

    #[tokio::test]
    async fn only_listed_alerts_are_renewed_and_one_list_serves_the_queue() {
        let list = r#"[{"labels": {"alertname": "a"}, "status": {"state": "suppressed"}},
            {"labels": {"alertname": "b", "job": "other"}}, {"labels": {"alertname": "c"}}]"#;
        assert_eq!(send(200, list).await, ("GET a cnew".to_owned(), [1, 0]));
        assert_eq!(send(200, "[]").await, ("GET new".to_owned(), [3, 0]));
    }

    #[tokio::test]
    async fn without_a_list_only_confirmed_alerts_are_sent() {
        for (status, body) in [(403, "[]"), (200, "ok"), (200, r#"[{"labels": {"#)] {
            assert_eq!(send(status, body).await, ("GET new".to_owned(), [0, 3]));
        }
    }
}
