//! The audit log: who changed what, and who was rejected.
//!
//! A change that may have taken effect is always logged. The other lines are rate-limited, so that
//! clients cannot fill the disk, and those that are left out are counted.

use std::collections::HashSet;
use std::fmt::{Display, Write as _};
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::Arc;
use std::time::Duration;

use http::{Extensions, Method, StatusCode};
use model::text::first_chars;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::time::Instant;

use super::token_bucket::TokenBucket;
use crate::metrics::KindLabel;

/// The `component` of the audit log's lines. The logger lets it pass at every log level.
const TARGET: &str = "api::http::access";

/// The maximum number of characters of a path or of one parameter in a log line.
const MAX_VALUE_CHARS: usize = 2_000;
/// The number of bytes of parameters in a log line after which further ones are left out.
const MAX_PARAMETERS_BYTES: usize = 8_000;
const MAX_USER_CHARS: usize = 200;

/// The status that is logged if the client disconnected first, as in nginx and Prometheus.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// How long a posted alert is not logged again. Senders repeat firing alerts every minute.
const ALERT_REPEAT_INTERVAL: Duration = Duration::from_secs(3_600);
const MAX_REMEMBERED_ALERTS: usize = 100_000;
/// The maximum number of alerts whose labels are in one log line.
const MAX_LISTED_ALERTS: usize = 10;

/// The audit log of a node.
#[derive(Debug)]
pub(crate) struct AccessLog {
    failed_changes: TokenBucket,
    rejections: TokenBucket,
    posted_alerts: TokenBucket,
    logged_alerts: Mutex<LoggedAlerts>,
    suppressed: Family<KindLabel, Counter>,
}

/// The hashes of the posted alerts that have been logged since `since`.
#[derive(Debug)]
struct LoggedAlerts {
    since: Instant,
    hasher: RandomState,
    hashes: HashSet<u64>,
}

/// Who sent a request, and for which tenant.
pub(crate) struct AuditedRequest {
    pub(crate) user: Arc<str>,
    pub(crate) client: Arc<str>,
    /// Empty if the request covers the whole node or has no valid tenant.
    pub(crate) tenant: String,
    pub(crate) method: Method,
    pub(crate) path: String,
}

impl AccessLog {
    pub(crate) fn new(suppressed: Family<KindLabel, Counter>) -> Self {
        Self {
            failed_changes: TokenBucket::new(Duration::from_millis(100), 200),
            rejections: TokenBucket::new(Duration::from_secs(1), 50),
            posted_alerts: TokenBucket::new(Duration::from_millis(100), 200),
            logged_alerts: Mutex::new(LoggedAlerts {
                since: Instant::now(),
                hasher: RandomState::new(),
                hashes: HashSet::new(),
            }),
            suppressed,
        }
    }

    /// Returns the number of lines that were left out since the last one, or `None` if this one
    /// must be left out too.
    fn admit_line(&self, limit: &TokenBucket, kind: &'static str) -> Option<u64> {
        let left_out = limit.try_take_rate_limit_token();
        if left_out.is_none() {
            self.suppressed.get_or_create(&KindLabel { kind }).inc();
        }
        left_out
    }

    /// Logs that a user, or a client that claims to be one, was rejected.
    pub(crate) fn log_rejected_request(
        &self,
        user: &str,
        client: &str,
        method: &Method,
        path: &str,
        reason: &str,
    ) {
        if let Some(left_out) = self.admit_line(&self.rejections, "rejection") {
            let user = truncate_with_ellipsis(user, MAX_USER_CHARS);
            let path = truncate_with_ellipsis(path, MAX_VALUE_CHARS);
            tracing::warn!(target: TARGET, user, client, %method, path, left_out, "request rejected: {reason}");
        }
    }

    /// Logs those of the posted `alerts` that the user has not posted recently in the same state.
    pub(crate) fn log_posted_alerts(
        &self,
        request: &AuditedRequest,
        status: StatusCode,
        alerts: &[impl Hash + Display],
    ) {
        let mut logged = self.logged_alerts.lock();
        if logged.since.elapsed() > ALERT_REPEAT_INTERVAL
            || logged.hashes.len() >= MAX_REMEMBERED_ALERTS
        {
            logged.since = Instant::now();
            logged.hashes = HashSet::new();
        }
        let sender = (&request.user, &request.tenant);
        let (hashes, changed): (Vec<u64>, Vec<_>) = alerts
            .iter()
            .map(|alert| (logged.hasher.hash_one((sender, alert)), alert))
            .filter(|(hash, _)| !logged.hashes.contains(hash))
            .unzip();
        if changed.is_empty() {
            return;
        }
        let Some(left_out) = self.admit_line(&self.posted_alerts, "posted_alerts") else {
            return;
        };
        // After a failure, the retry must be logged too.
        if status.is_success() {
            logged.hashes.extend(hashes);
        }
        drop(logged);

        let parameters = AuditedParams::default();
        parameters.record("alerts", changed.len());
        for alert in changed.iter().take(MAX_LISTED_ALERTS) {
            parameters.record("alert", alert);
        }
        log_change(request, &parameters, status.as_u16(), left_out);
    }
}

fn log_change(request: &AuditedRequest, parameters: &AuditedParams, status: u16, left_out: u64) {
    let AuditedRequest {
        client,
        tenant,
        method,
        ..
    } = request;
    let user = truncate_with_ellipsis(&request.user, MAX_USER_CHARS);
    let path = truncate_with_ellipsis(&request.path, MAX_VALUE_CHARS);
    let parameters = parameters.0.lock().clone();
    tracing::info!(target: TARGET, user, %client, tenant, %method, path, parameters, status, left_out, "change requested");
}

/// A change in progress. It is logged when it is dropped, because a client that disconnects
/// cancels the handler, but not a change that the handler has already proposed.
pub(crate) struct PendingChange {
    pub(crate) log: Arc<AccessLog>,
    pub(crate) request: AuditedRequest,
    pub(crate) parameters: AuditedParams,
    /// The status of the response, once there is one.
    pub(crate) status: Option<StatusCode>,
}

impl Drop for PendingChange {
    fn drop(&mut self) {
        let left_out = match self.status {
            Some(StatusCode::METHOD_NOT_ALLOWED) => None,
            Some(status) if !status.is_success() => self
                .log
                .admit_line(&self.log.failed_changes, "failed_change"),
            _ => Some(0),
        };
        if let Some(left_out) = left_out {
            let status = self.status.map_or(CLIENT_CLOSED_REQUEST, u16::from);
            log_change(&self.request, &self.parameters, status, left_out);
        }
    }
}

/// A request extension with what a request changes, recorded by the code that decodes it.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuditedParams(Arc<Mutex<String>>);

impl AuditedParams {
    /// Returns the parameters of a request's line in the audit log. For a request that is not
    /// audited, what is recorded is discarded.
    pub(crate) fn of_request(extensions: &Extensions) -> Self {
        extensions.get::<Self>().cloned().unwrap_or_default()
    }

    /// Adds a parameter to the line. It must not contain secrets.
    pub(crate) fn record(&self, name: &str, value: impl Display) {
        let mut text = self.0.lock();
        if text.len() > MAX_PARAMETERS_BYTES {
            if !text.ends_with(" …") {
                text.push_str(" …");
            }
            return;
        }
        let separator = if text.is_empty() { "" } else { " " };
        let pair = truncate_with_ellipsis(&format!("{name}={value}"), MAX_VALUE_CHARS);
        // The result is ignored because writing to a `String` cannot fail.
        let _ = write!(text, "{separator}{pair}");
    }

    pub(crate) fn record_params_for_audit_log(&self, pairs: &[(String, String)]) {
        for (name, value) in pairs {
            self.record(name, value);
        }
    }
}

/// Truncates `text` to `max_chars` characters, and appends an ellipsis if it was longer.
pub(super) fn truncate_with_ellipsis(text: &str, max_chars: usize) -> String {
    let shown = first_chars(text, max_chars);
    if shown.len() < text.len() {
        format!("{shown}…")
    } else {
        shown.to_owned()
    }
}
