//! A mock receiver that records notifications and responds as configured, and a rule that triggers
//! them.

mod services;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use parking_lot::{Condvar, Mutex};
use serde_json::Value;
use testkit::mock_http::{
    BackgroundServer, RecordedRequest, TestResponse, http_response, response_cut_before_body,
    response_with_endless_body,
};

use self::services::{Effect, Service};

/// A notification that the mock receiver got.
#[derive(Clone, Debug, Default)]
pub struct Received {
    /// The URL path of the notification request.
    pub path: String,
    /// The request headers, with their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// The request body, parsed as JSON. A form becomes an object.
    pub body: Value,
    /// The time at which the notification arrived, in Unix milliseconds.
    pub received_ms: i64,
    /// The status of the response, or 0 if none has been sent.
    pub status: u16,
}

/// How the mock receiver responds to requests for a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiverBehavior {
    /// Responds to every request with the given HTTP status code.
    Status(u16),
    /// Responds with status 200 and the given body, which reports that nothing was delivered.
    ErrorInBody(&'static str),
    /// Responds with status 429 and the given number of seconds in `Retry-After`.
    Busy(u32),
    /// Responds with status 422 if the request body contains the given word, and with 200
    /// otherwise.
    Rejects(&'static str),
    /// Responds with status 200 after the given delay.
    Delayed(Duration),
    /// Responds with 200, but closes the connection before the body.
    Cut,
    /// Holds the request until another behavior is set.
    Held,
}

#[derive(Default)]
struct State {
    received: Vec<Received>,
    /// The configured behavior for each URL path. Other paths respond with status 200.
    behaviors: BTreeMap<String, ReceiverBehavior>,
    /// The summary of each open incident, by receiver and incident key.
    incidents: BTreeMap<(String, String), String>,
}

type Shared = (Mutex<State>, Condvar);

/// A mock server with one receiver per path. `/hang…` never responds, and `/endless…` responds with
/// an error whose body never ends. `/pagerduty…`, `/opsgenie…`, `/slack…`, `/msteams…` and `/sns…`
/// reject what those services reject. Other paths are webhooks, which respond `ok` by default.
#[derive(Clone)]
pub struct Receivers {
    /// The address that the mock server listens on, as `127.0.0.1:PORT`.
    pub address: String,
    server: BackgroundServer,
    state: Arc<Shared>,
}

impl Receivers {
    /// Starts the server on a free loopback port.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn start() -> Result<Self> {
        let state: Arc<Shared> = Arc::default();
        let shared = Arc::clone(&state);
        let server =
            BackgroundServer::start(move |request| receive_notification(request, &shared))?;
        Ok(Self {
            address: server.address.clone(),
            server,
            state,
        })
    }

    /// Makes `path` respond with `status`.
    pub fn set_status(&self, path: &str, status: u16) {
        self.set_mock_receiver_behavior(path, ReceiverBehavior::Status(status));
    }

    /// Sets how the mock receiver responds at `path`, also for requests that it is holding.
    pub fn set_mock_receiver_behavior(&self, path: &str, behavior: ReceiverBehavior) {
        self.state
            .0
            .lock()
            .behaviors
            .insert(path.to_owned(), behavior);
        self.state.1.notify_all();
    }

    /// Returns the number of attempted TLS handshakes.
    pub fn tls_handshakes(&self) -> u64 {
        self.server.tls_handshakes()
    }

    /// Returns the notifications that `path` has received, in arrival order.
    pub fn notifications_at(&self, path: &str) -> Vec<Received> {
        self.state
            .0
            .lock()
            .received
            .iter()
            .filter(|received| received.path == path)
            .cloned()
            .collect()
    }

    /// Returns the summaries of the open incidents of the receivers whose path begins with `prefix`,
    /// sorted. For a webhook, these are the keys of the groups that were last accepted as firing.
    pub fn open_incidents(&self, prefix: &str) -> Vec<String> {
        let state = self.state.0.lock();
        let open = (state.incidents.iter()).filter(|((path, _), _)| path.starts_with(prefix));
        let mut summaries = Vec::from_iter(open.map(|(_, summary)| summary.clone()));
        summaries.sort();
        summaries
    }

    /// Returns the first body received at `path` that satisfies `predicate`.
    pub fn find_notification_body(
        &self,
        path: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Option<Value> {
        self.notifications_at(path)
            .into_iter()
            .map(|received| received.body)
            .find(|body| predicate(body))
    }
}

/// Lists the alerts that were posted to `path`, like an Alertmanager at which none has ended.
fn list_alerts(state: &State, path: &str) -> String {
    let posts = (state.received.iter()).filter(|it| it.path == path && it.status == 200);
    let alerts = posts.filter_map(|it| it.body.as_array()).flatten();
    Value::from_iter(alerts.cloned()).to_string()
}

fn receive_notification(
    request: &RecordedRequest,
    (state, changed): &Shared,
) -> Result<TestResponse> {
    let path = &request.uri;
    if request.method == "GET" && path.ends_with("/api/v2/alerts") {
        return Ok(http_response(200, &[], list_alerts(&state.lock(), path)));
    }
    let service = Service::at_path(path);
    let received = Received {
        path: path.clone(),
        headers: request.headers_by_name(),
        body: service.parse_body(&request.body)?,
        received_ms: SystemClock::new().now_ms(),
        status: 0,
    };

    let verdict = service.check_request(&received, request.body.len());

    let (index, behavior) = {
        let mut state = state.lock();
        let index = state.received.len();
        state.received.push(received);
        let is_held =
            |state: &mut State| state.behaviors.get(path) == Some(&ReceiverBehavior::Held);
        changed.wait_while(&mut state, is_held);
        (
            index,
            state
                .behaviors
                .get(path)
                .copied()
                .unwrap_or(ReceiverBehavior::Status(200)),
        )
    };

    if path.starts_with("/endless") {
        let body = response_with_endless_body(&[b'x'; 64]).into_body();
        return Ok(http_response(500, &[("content-length", "99999999999")], "").map(|_| body));
    }

    let delay = match behavior {
        _ if path.starts_with("/hang") => Some(Duration::MAX),
        ReceiverBehavior::Delayed(delay) => Some(delay),
        _ => None,
    };
    if let Some(delay) = delay {
        ensure!(
            !request.client_disconnects_within(delay),
            "the sender is gone"
        );
    }

    let response = match behavior {
        ReceiverBehavior::Status(status @ 201..) => http_response(status, &[], "ok"),
        ReceiverBehavior::ErrorInBody(body) => http_response(200, &[], body),
        ReceiverBehavior::Busy(seconds) => {
            http_response(429, &[("retry-after", &seconds.to_string())], "ok")
        }
        ReceiverBehavior::Rejects(word)
            if String::from_utf8_lossy(&request.body).contains(word) =>
        {
            http_response(422, &[], "ok")
        }
        _ => {
            let incident = |key| (service.receiver_of(path).to_owned(), key);
            let incidents = &mut state.lock().incidents;
            match verdict.effect {
                Effect::None => None,
                Effect::Open(key, summary) => incidents.insert(incident(key), summary),
                Effect::Close(key) => incidents.remove(&incident(key)),
            };
            match behavior {
                ReceiverBehavior::Cut => response_cut_before_body(),
                _ => http_response(verdict.status, &[], verdict.body),
            }
        }
    };
    state.lock().received[index].status = response.status().as_u16();
    Ok(response)
}

/// Returns a rule file whose alert `High` fires while the recorded series `answer`, which is 42, is
/// above `limit`.
pub fn rule_file_with_threshold_alert(limit: u32) -> String {
    format!(
        "groups:
- name: first
  rules:
  - record: answer
    expr: vector(42)
    labels: {{job: deep}}
  - alert: High
    expr: answer > {limit}
    labels: {{severity: page}}
    annotations: {{summary: 'answer of {{{{ $labels.job }}}} is {{{{ $value }}}} <!channel>'}}
"
    )
}
