//! Delivers one notification to its service: builds it, sends it and retries until the deadline.

use std::sync::Arc;
use std::time::Duration;

use model::Backoff;
use model::seam::{BoxFuture, Clock};
use tokio_util::sync::CancellationToken;

use crate::config::{HttpConfigYaml, Integration, Service};
use crate::dispatch::PERSIST_TIMEOUT;
use crate::notify::{
    Message, Request, RetryDecision, ServiceResponse, accepted_notification_message_id,
    build_notification_message, classify_notification_response,
};
use crate::redact::Redactor;
use crate::smtp_delivery;
use crate::state::{Notification, Receipt};
use crate::state_store::{LeaseCheckedStore, LeaseState};
use crate::template_data::TemplateData;
use crate::templates::NotificationTemplates;

/// How long a notification request may overrun the timeout given to the HTTP transport, which may
/// already have received the response status by then.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);
/// The initial and the maximum backoff between delivery attempts.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));

/// How long a check of the lease may delay a notification that is sent even if the check fails.
pub(crate) const LEASE_CHECK_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long an in-flight request may continue after the node begins to shut down.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// An HTTP client that sends notification requests with the settings of an `http_config`.
pub trait Transport: Send + Sync {
    /// Sends a request and reads the start of the response, whatever its status, within `timeout`.
    fn send_request<'a>(
        &'a self,
        http: &'a HttpConfigYaml,
        request: &'a Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ServiceResponse, TransportFailure>>;
}

/// The error of a request that got no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransportFailure {
    /// A human-readable error. Shows no part of the URL other than the host.
    pub reason: String,
    /// Whether the server may have received the request.
    pub may_have_arrived: bool,
}

/// The outcome of all attempts to deliver a notification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeliveryOutcome {
    /// The number of delivery attempts.
    pub(crate) attempts: u32,
    /// The delivery error, or `None` on success.
    pub(crate) error: Option<String>,
    /// Whether the notification may have arrived in spite of the error.
    pub(crate) may_have_arrived: bool,
    /// Whether the service accepted the notification although `error` is set. The error then
    /// concerns the response body or an omitted part of the message.
    pub(crate) is_accepted: bool,
    /// Whether the delivery was abandoned without a known outcome, because the node lost the
    /// alerting lease or stopped.
    pub(crate) is_abandoned: bool,
    /// The ID that the service assigned to the message, or empty if it returned none.
    pub(crate) message_id: String,
    /// The recipients that still lack an email that the others have got.
    pub(crate) deferred: Vec<String>,
}

impl DeliveryOutcome {
    /// Whether the service received and accepted the notification.
    pub(crate) fn is_delivered(&self) -> bool {
        self.error.is_none() || self.is_accepted
    }

    /// Returns what the integration did with the notification. With `at_most_once`, one that may
    /// have arrived counts as accepted.
    pub(crate) fn receipt(&self, at_most_once: bool) -> Receipt {
        if self.is_delivered() || at_most_once && self.may_have_arrived {
            Receipt::Accepted(self.deferred.clone())
        } else if self.may_have_arrived {
            Receipt::Unknown
        } else {
            Receipt::Rejected
        }
    }
}

/// The state of a delivery that is carried over from one attempt to the next.
struct DeliveryProgress {
    /// The part of the message that remains to be sent.
    message: Message,
    /// The ID that the service assigned to the message.
    message_id: String,
    /// Whether any attempt may have delivered the message, or a part of it.
    may_have_arrived: bool,
    redactor: Redactor,
}

impl DeliveryProgress {
    /// Returns the number of recipients that lack an email which others have got.
    fn deferred_recipients(&self) -> Option<usize> {
        match &self.message {
            Message::Mail(mail) if mail.is_partly_sent => Some(mail.recipients.len()),
            _ => None,
        }
    }
}

/// A notification to deliver to one integration, with its deadline and retry policy.
pub(crate) struct DeliveryJob<'a> {
    pub(crate) notification: &'a Notification,
    pub(crate) receiver: &'a str,
    pub(crate) integration: &'a Integration,
    pub(crate) templates: &'a Arc<NotificationTemplates>,
    /// The tenant's own Alertmanager configuration if it defines the receiver; `None` otherwise.
    pub(crate) tenant: Option<&'a Arc<crate::TenantConfig>>,
    /// The Unix time in milliseconds at which delivery retries stop.
    pub(crate) deadline: i64,
    /// Whether to skip retries once the notification may have arrived.
    pub(crate) at_most_once: bool,
    /// A token that is cancelled when this node loses the alerting lease, which abandons the
    /// delivery.
    pub(crate) lease_lost: &'a CancellationToken,
}

/// The dependencies that all deliveries of a dispatcher share.
pub(crate) struct DeliveryContext {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) store: Arc<LeaseCheckedStore>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) external_url: String,
    pub(crate) region: Arc<dyn crate::RegionName>,
    pub(crate) stop: CancellationToken,
}

/// The retry decision after one delivery attempt, and whether the message may have arrived although
/// the attempt failed.
type AttemptResult = (RetryDecision, bool);

fn failed(attempts: u32, error: String) -> DeliveryOutcome {
    DeliveryOutcome {
        attempts,
        error: Some(error),
        ..DeliveryOutcome::default()
    }
}

impl DeliveryContext {
    /// Builds the message of a notification without sending it, and returns the error, if any.
    pub(crate) async fn find_render_error(&self, job: &DeliveryJob<'_>) -> Option<String> {
        let error = self.render_notification_message(job).await.err()?;
        Some(Redactor::for_notification_service(&job.integration.service).redact_error(&error))
    }

    /// Delivers a notification, retrying until it succeeds, fails permanently or reaches the
    /// deadline.
    pub(crate) async fn deliver_with_retries(&self, job: &DeliveryJob<'_>) -> DeliveryOutcome {
        let mut progress = match self.render_notification_message(job).await {
            Ok(progress) => progress,
            Err(error) => return failed(0, error),
        };
        let mut outcome = self.attempt_until_deadline(job, &mut progress).await;
        outcome.may_have_arrived |= progress.may_have_arrived;

        // Once some recipients have an email, it counts as delivered, so that they do not get it
        // again. Only the others are left to try.
        if let Message::Mail(mail) = progress.message
            && mail.is_partly_sent
        {
            outcome.is_accepted = true;
            outcome.deferred = mail.recipients;
        }
        outcome
    }

    async fn attempt_until_deadline(
        &self,
        job: &DeliveryJob<'_>,
        progress: &mut DeliveryProgress,
    ) -> DeliveryOutcome {
        let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1).with_growth_percent(50);
        let mut attempts = 0;
        let Notification { alerts, now, .. } = job.notification;
        let is_end = job.notification.is_end()
            && alerts.iter().all(|it| it.is_resolved_and_needs_lease(*now));
        let check_timeout = match job.at_most_once || is_end {
            true => PERSIST_TIMEOUT,
            false => LEASE_CHECK_TIMEOUT,
        };
        loop {
            let deferred_before = progress.deferred_recipients();
            let (decision, may_have_arrived) = match self
                .store
                .verify_lease_is_held(check_timeout)
                .await
            {
                LeaseState::Lost => {
                    let error = "another node holds the alerting lease".into();
                    return DeliveryOutcome {
                        is_abandoned: true,
                        ..failed(attempts, error)
                    };
                }
                LeaseState::Unknown if job.at_most_once => {
                    let error =
                        "no quorum is reachable, and the notification must not be sent twice";
                    (RetryDecision::Retry(None, error.into()), false)
                }
                LeaseState::Unknown if is_end => {
                    let error = "no quorum confirms the alerting lease, so the incident stays open";
                    (RetryDecision::Retry(None, error.into()), false)
                }
                LeaseState::Held | LeaseState::Unknown => {
                    attempts += 1;
                    tokio::select! {
                        attempt = self.attempt_delivery(job, progress) => attempt,
                        () = self.wait_for_lease_loss_or_shutdown(job.lease_lost) => {
                            return DeliveryOutcome { may_have_arrived: true, is_abandoned: true, ..failed(attempts, "the node stopped".into()) };
                        }
                    }
                }
            };

            progress.may_have_arrived |= may_have_arrived;
            let redact = |error: String| progress.redactor.redact_error(&error);
            let (retry_after_ms, error) = match decision {
                RetryDecision::Done => {
                    return DeliveryOutcome {
                        attempts,
                        message_id: progress.message_id.clone(),
                        ..DeliveryOutcome::default()
                    };
                }
                RetryDecision::Unconfirmed(error) => {
                    return DeliveryOutcome {
                        is_accepted: true,
                        ..failed(attempts, redact(error))
                    };
                }
                RetryDecision::Failed(error) => return failed(attempts, redact(error)),
                RetryDecision::Retry(retry_after_ms, error) => (retry_after_ms, redact(error)),
            };

            // The group's next notification waits for this one. What only one integration or some
            // recipients lack must not delay it, and is tried again after `group_interval`.
            let is_remainder = job.notification.is_owed_end
                || deferred_before.is_some() && deferred_before == progress.deferred_recipients();
            if is_remainder || may_have_arrived && job.at_most_once {
                return failed(attempts, error);
            }
            if attempts == 1 {
                tracing::warn!(receiver = %job.receiver, integration = %job.integration.name, %error, "notification was not taken by the receiver; will retry");
            }

            let wait = backoff.advance().max(Duration::from_millis(
                retry_after_ms.unwrap_or(0).max(0).unsigned_abs(),
            ));
            if wait >= self.time_until_deadline(job) {
                return failed(attempts, format!("{error} ({attempts} attempts)"));
            }

            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = job.lease_lost.cancelled() => return DeliveryOutcome { is_abandoned: true, ..failed(attempts, error) },
                () = self.stop.cancelled() => return failed(attempts, error),
            }
        }
    }

    /// Waits until the lease is lost, or until the grace period after a shutdown has passed.
    async fn wait_for_lease_loss_or_shutdown(&self, lease_lost: &CancellationToken) {
        let stopped = async {
            self.stop.cancelled().await;
            tokio::time::sleep(SHUTDOWN_GRACE).await;
        };
        tokio::select! {
            () = stopped => {}
            () = lease_lost.cancelled() => {}
        }
    }

    /// Returns the time until the deadline of `job`, or zero if it has passed.
    fn time_until_deadline(&self, job: &DeliveryJob<'_>) -> Duration {
        let remaining_ms = job.deadline - self.clock.now_ms();
        Duration::from_millis(u64::try_from(remaining_ms).unwrap_or(0))
    }

    /// Builds the message on a blocking thread, because templates can be slow and secrets are read
    /// from files.
    async fn render_notification_message(
        &self,
        job: &DeliveryJob<'_>,
    ) -> Result<DeliveryProgress, String> {
        let notification = job.notification.clone();
        let integration = job.integration.clone();
        let templates = Arc::clone(job.templates);
        let receiver = job.receiver.to_owned();
        let external_url = self.external_url.clone();
        let region = self.region.for_links().unwrap_or_default();

        let render_message = move || {
            let mut data = TemplateData {
                receiver: &receiver,
                group_labels: &notification.group.1,
                route_labels: &notification.route_labels,
                reason: notification.reason.as_str(),
                external_url: &external_url,
                region: &region,
                alerts: &notification.alerts,
                now: notification.now,
                since: notification.since,
                previous_message_id: &notification.previous_message_id,
            };
            let (route_labels, error) =
                crate::route_labels::render_valid_route_labels(&templates, &data);
            if let Some(error) = error {
                tracing::error!(%receiver, %error, "failed to render a route label; it is left out");
            }
            data.route_labels = &route_labels;

            let mut message = build_notification_message(
                &integration,
                &data,
                &crate::region::key_for_receivers(
                    &notification.key_region,
                    &notification.key.group,
                ),
                &templates,
            )?;
            if let Message::Mail(mail) = &mut message {
                mail.restrict_to(&notification.only_recipients);
            }
            Ok(DeliveryProgress {
                message,
                message_id: String::new(),
                may_have_arrived: false,
                redactor: Redactor::for_notification_service(&integration.service),
            })
        };

        tokio::task::spawn_blocking(render_message)
            .await
            .map_err(|error| format!("rendering failed: {error}"))?
    }

    /// Makes one delivery attempt: sends the email, or the remaining requests of the message in
    /// order.
    async fn attempt_delivery(
        &self,
        job: &DeliveryJob<'_>,
        progress: &mut DeliveryProgress,
    ) -> AttemptResult {
        let integration = job.integration;
        let max_timeout = integration
            .timeout
            .map_or(Duration::MAX, |ms| Duration::from_millis(ms.unsigned_abs()));
        let timeout = max_timeout
            .min(self.time_until_deadline(job))
            .max(Duration::from_secs(1));

        if let (Message::Mail(mail), Service::Email(email)) =
            (&mut progress.message, &integration.service)
        {
            let firewall = job
                .tenant
                .map(|tenant| tenant.firewall.clone())
                .unwrap_or_default();
            return smtp_delivery::send_email(email, mail, &firewall, timeout).await;
        }

        let mut message = progress.message.clone();
        let mut previous_response = None;
        loop {
            let request = match message.next_notification_request(previous_response.as_ref()) {
                Ok(Some(request)) => request,
                Ok(None) => return (RetryDecision::Done, false),
                Err(decision) => return (decision, false),
            };
            progress.redactor.add_request_secrets(&request);

            // The timeout is enforced here too, in case the transport ignores it.
            let sending = job
                .tenant
                .map_or(&self.transport, |tenant| &tenant.transport)
                .send_request(&integration.http, &request, timeout);
            let response = match tokio::time::timeout(timeout + TIMEOUT_MARGIN, sending).await {
                Ok(Ok(response)) => response,
                Ok(Err(error)) => {
                    return (
                        RetryDecision::Retry(None, error.reason),
                        error.may_have_arrived,
                    );
                }
                Err(_) => {
                    let error = format!("no response within {} s", timeout.as_secs_f64());
                    return (RetryDecision::Retry(None, error), true);
                }
            };

            response
                .credentials
                .iter()
                .for_each(|value| progress.redactor.add_header_secrets(value.expose()));
            match classify_notification_response(&integration.service, &response) {
                RetryDecision::Done => {
                    progress.message_id =
                        accepted_notification_message_id(&integration.service, &response);
                    if matches!(message, Message::Http(_)) {
                        // Record the progress, so that a retry does not repeat the requests that
                        // the service has already accepted.
                        progress.message = message.clone();
                        progress.may_have_arrived = true;
                    }
                    previous_response = Some(response);
                }
                other => return (other, false),
            }
        }
    }
}
