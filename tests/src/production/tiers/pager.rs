//! The receivers of the guide: a pager, a dead man's switch and the team's chat.

use std::sync::Arc;

use anyhow::Result;
use model::time::format_rfc3339;
use parking_lot::Mutex;
use serde_json::Value;
use testkit::mock_http::{BackgroundServer, http_response};

use crate::production::client::json_array_items;
use crate::production::wait::now_ms;

/// One page. As in paging services, notifications with the labels of an open incident join it.
#[derive(Clone)]
pub(super) struct Incident {
    pub(super) labels: Value,
    pub(super) annotations: Value,
    /// The number of notifications in which it was firing.
    pub(super) notifications: usize,
    pub(super) opened_ms: i64,
    pub(super) resolved_ms: Option<i64>,
}

impl Incident {
    pub(super) fn name(&self) -> &str {
        self.labels["alertname"].as_str().unwrap_or_default()
    }
}

#[derive(Default)]
struct Received {
    incidents: Vec<Incident>,
    last_heartbeat_ms: i64,
    log: Vec<String>,
}

impl Received {
    fn record(&mut self, path: &str, alert: &Value) {
        let (now, labels, status) = (now_ms(), &alert["labels"], &alert["status"]);
        self.log.push(format!(
            "{} {path} {status} {labels} {}",
            format_rfc3339(now),
            alert["annotations"]
        ));

        let mut incidents = self.incidents.iter_mut();
        let open = incidents.find(|it| it.resolved_ms.is_none() && it.labels == *labels);
        match (path, open) {
            ("/heartbeat", _) => self.last_heartbeat_ms = now,
            ("/pager", Some(incident)) if status == "resolved" => incident.resolved_ms = Some(now),
            ("/pager", Some(incident)) => incident.notifications += 1,
            ("/pager", None) if status == "firing" => self.incidents.push(Incident {
                labels: labels.clone(),
                annotations: alert["annotations"].clone(),
                notifications: 1,
                opened_ms: now,
                resolved_ms: None,
            }),
            _ => {}
        }
    }
}

pub(super) struct Pager {
    pub(super) server: BackgroundServer,
    received: Arc<Mutex<Received>>,
}

impl Pager {
    pub(super) fn start() -> Result<Self> {
        let received = Arc::new(Mutex::new(Received::default()));
        let shared = Arc::clone(&received);
        let server = BackgroundServer::start(move |request| {
            let message: Value = serde_json::from_slice(&request.body)?;
            for alert in json_array_items(&message["alerts"]) {
                shared.lock().record(request.path(), alert);
            }
            Ok(http_response(200, &[], ""))
        })?;
        Ok(Self { server, received })
    }

    pub(super) fn incidents(&self) -> Vec<Incident> {
        self.received.lock().incidents.clone()
    }

    pub(super) fn open_incidents(&self, name: &str) -> Vec<Incident> {
        let mut incidents = self.incidents();
        incidents.retain(|it| it.resolved_ms.is_none() && it.name() == name);
        incidents
    }

    /// Forgets the incidents that were resolved before `time_ms`.
    pub(super) fn forget_resolved(&self, time_ms: i64) {
        let incidents = &mut self.received.lock().incidents;
        incidents.retain(|it| it.resolved_ms.is_none_or(|resolved| resolved > time_ms));
    }

    pub(super) fn last_heartbeat_ms(&self) -> i64 {
        self.received.lock().last_heartbeat_ms
    }

    /// Adds a step of the scenario to the log of notifications.
    pub(super) fn note(&self, text: &str) {
        self.received
            .lock()
            .log
            .push(format!("{} == {text}", format_rfc3339(now_ms())));
    }

    pub(super) fn log(&self) -> String {
        self.received.lock().log.join("\n")
    }
}
