//! Identifies the sender of a rejected write, then counts, lists and logs the rejection.

use std::sync::Arc;

use axum::extract::Request;
use http::request::Parts;
use http::{StatusCode, header};
use model::TenantId;
use model::seam::{RejectReason, WriteReport};
use model::text::first_chars;

use super::RejectionKey;
use crate::error::ApiError;
use crate::http::access::Caller;
use crate::http::listen::ClientAddress;
use crate::metrics::{ProtocolLabel, ReasonLabel};
use crate::params::resolve_request_tenant;
use crate::state::ApiState;
use crate::write_protocol::Protocol;

/// The number of characters to which header values are truncated in the list of rejected writes.
const MAX_HEADER_CHARS: usize = 100;
/// The number of characters to which the example message of a rejection is truncated.
const MAX_EXAMPLE_CHARS: usize = 500;

/// Records a write request that was rejected by authentication or by the rate limit. Ignores other
/// requests.
pub(crate) fn record_auth_or_rate_limit_rejection(
    state: &ApiState,
    request: Request,
    status: StatusCode,
) {
    let Some(protocol) = Protocol::from_path(request.uri().path()) else {
        return;
    };
    let sender = Sender {
        state,
        request: &request.into_parts().0,
        protocol,
    };
    if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        sender.count_rejected_request();
        sender.record_and_log_rejection(
            "unauthorized",
            0,
            "the user or password is missing or wrong, or the token or proxy header is not accepted",
            true,
        );
    } else {
        sender.record_and_log_rejection(
            "unavailable",
            0,
            "over the rate limit of the web configuration, or of password checks; or the keys of a JWT issuer are unavailable",
            false,
        );
    }
}

/// Records a write request that is rejected after its authentication, but before its handler. Ignores
/// other requests.
pub(crate) fn record_write_failed_before_handler(request: &Parts, error: &ApiError) {
    if let Some(protocol) = Protocol::from_path(request.uri.path())
        && let Some(state) = request.extensions.get::<Arc<ApiState>>()
    {
        let sender = Sender {
            state,
            request,
            protocol,
        };
        sender.record_failed_write_request(error);
    }
}

/// Records that samples or alerts are rejected with `error` until the operator changes a setting.
pub(crate) fn record_unauthorized_sender(
    request: &Parts,
    protocol: Protocol,
    reason: &'static str,
    error: &ApiError,
) {
    if let Some(state) = request.extensions.get::<Arc<ApiState>>() {
        let failures = &state.metrics.authentication_failures;
        failures.get_or_create(&ReasonLabel { reason }).inc();
        let sender = Sender {
            state,
            request,
            protocol,
        };
        sender.record_and_log_rejection(reason, 0, &error.message, false);
    }
}

/// Records a request to a path that is not served, if it looks like a write.
pub(crate) fn record_write_to_unknown_path(state: &ApiState, request: &Parts) {
    let path = request.uri.path();
    let protocol = Protocol::from_path(path).or_else(|| {
        let names_write = |part| ["write", "push", "receive", "import", "put"].contains(&part);
        let is_snappy =
            (request.headers.get(header::CONTENT_ENCODING)).is_some_and(|it| it == "snappy");
        let is_write = path.split('/').any(names_write) || is_snappy && !path.ends_with("/read");
        is_write.then_some(Protocol::RemoteWrite)
    });
    let Some(protocol) = protocol.filter(|_| !request.method.is_safe()) else {
        return;
    };
    let sender = Sender {
        state,
        request,
        protocol,
    };
    let prefix = &state.settings.route_prefix;
    let example = format!(
        "{} is not served; send remote write to {prefix}/api/v1/write, and OTLP to {prefix}/v1/metrics",
        first_chars(path, MAX_HEADER_CHARS)
    );
    sender.count_rejected_request();
    sender.record_and_log_rejection("unknown_path", 0, &example, true);
}

/// The sender of a write request, for recording its rejections.
pub(crate) struct Sender<'a> {
    pub(crate) state: &'a ApiState,
    pub(crate) request: &'a Parts,
    pub(crate) protocol: Protocol,
}

impl Sender<'_> {
    /// Records that the whole request failed. A retryable failure is listed and logged too, since
    /// it may never succeed, but is not counted as a rejection.
    pub(crate) fn record_failed_write_request(&self, error: &ApiError) {
        let is_final = error.http_status().is_client_error();
        if is_final {
            self.count_rejected_request();
        }
        self.record_and_log_rejection(error.reason_label(), 0, &error.message, is_final);
    }

    /// Records the rejections in `report`, and the data that was `skipped` before the write, each
    /// given as reason, count and example.
    pub(crate) fn record_partially_rejected_write<'t>(
        &self,
        report: &WriteReport,
        skipped: impl Iterator<Item = (&'static str, u64, &'t str)>,
    ) {
        // Rejected exemplars do not count as a rejected request, which could fire an alert, because
        // even well-behaved senders repeat and reorder exemplars.
        let mut lost_samples = report
            .rejected
            .keys()
            .any(|reason| !reason.is_exemplar_reason());
        let example =
            |reason: &RejectReason| report.examples.get(reason).or(report.first_reasons.first());
        for (reason, count) in &report.rejected {
            self.record_and_log_rejection(
                reason.as_str(),
                *count,
                example(reason).map_or("", String::as_str),
                true,
            );
        }
        for (reason, count, example) in skipped {
            lost_samples |= reason != "invalid_exemplar";
            self.record_and_log_rejection(reason, count, example, true);
        }
        if lost_samples {
            self.count_rejected_request();
        }
    }

    fn count_rejected_request(&self) {
        self.state
            .metrics
            .rejected_requests
            .get_or_create(&ProtocolLabel {
                protocol: self.protocol.name(),
            })
            .inc();
    }

    fn record_and_log_rejection(&self, reason: &str, samples: u64, example: &str, is_final: bool) {
        let cause = self.build_write_rejection_key(reason);
        let example = first_chars(example, MAX_EXAMPLE_CHARS);
        let Some(suppressed) = self.state.rejections.record_rejection(
            &cause,
            samples,
            example,
            self.state.clock.now_ms(),
        ) else {
            return;
        };

        let RejectionKey {
            tenant,
            address: sender,
            user,
            user_agent,
            protocol,
            ..
        } = &cause;
        let message = match (is_final, samples) {
            (false, _) => "a write request failed; the sender should retry",
            (true, 0) => "rejected a write request",
            (true, _) => "rejected samples of a write request",
        };
        tracing::warn!(
            sender,
            user,
            user_agent,
            tenant,
            protocol,
            reason,
            samples,
            example,
            suppressed,
            "{message}"
        );
    }

    fn build_write_rejection_key(&self, reason: &str) -> RejectionKey {
        let Parts {
            headers,
            extensions,
            ..
        } = self.request;
        let header = |name: &str| {
            let value = String::from_utf8_lossy(headers.get(name)?.as_bytes());
            Some(first_chars(&value, MAX_HEADER_CHARS).to_owned())
        };
        let peer = extensions
            .get::<ClientAddress>()
            .map_or(String::new(), |address| {
                address.0.ip().to_canonical().to_string()
            });
        // Only an authenticated request is attributed to a tenant. Otherwise anyone could add to a
        // tenant's list of rejections just by naming the tenant.
        let caller = extensions.get::<Caller>();
        let tenant = caller.and_then(|_| resolve_request_tenant(self.request, self.state).ok());
        RejectionKey {
            tenant: tenant.as_ref().map_or("", TenantId::as_str).to_owned(),
            address: header("x-forwarded-for")
                .map_or(peer.clone(), |origin| format!("{peer} for {origin}")),
            user: caller.map_or(String::new(), |caller| caller.name.to_string()),
            user_agent: header(header::USER_AGENT.as_str()).unwrap_or_default(),
            protocol: self.protocol.name().to_owned(),
            reason: reason.to_owned(),
        }
    }
}
