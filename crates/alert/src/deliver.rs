//! Delivers one notification to its service: builds it, sends it and retries until the deadline.

use std::sync::Arc;
use std::time::Duration;

use model::seam::{BoxFuture, Clock};
use tokio_util::sync::CancellationToken;

use crate::config::{HttpConfigYaml, Integration, Service};
use crate::data::TemplateData;
use crate::mail;
use crate::notify::{Message, Request, RetryDecision, ServiceResponse, build, judge, named};
use crate::redact::Redactor;
use crate::state::Notification;
use crate::state_store::{LeaseCheckedStore, LeaseState};
use crate::templates::NotificationTemplates;

/// How much longer than its timeout the transport may take: it may hold a status by then.
const OVERRUN: Duration = Duration::from_secs(1);
/// Pauses between attempts grow from the first to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));

/// What is under way when the node stops may go on for so long.
const GRACE: Duration = Duration::from_secs(5);

/// Sends requests, as the `http_config` says.
pub trait Transport: Send + Sync {
    /// Sends a request and reads the start of the answer, whatever its status, within `timeout`.
    fn send<'a>(
        &'a self,
        http: &'a HttpConfigYaml,
        request: &'a Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ServiceResponse, TransportFailure>>;
}

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransportFailure {
    /// Worded for people; never shows more of the URL than its host.
    pub reason: String,
    /// Whether the server may have got the request.
    pub sent: bool,
}

/// What became of a notification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeliveryOutcome {
    /// How often it was tried.
    pub(crate) attempts: u32,
    /// Why it was not delivered.
    pub(crate) error: Option<String>,
    /// It may have arrived in spite of the error.
    pub(crate) unclear: bool,
    /// The service accepted it: the error is about the body of the response, or about a part that was left out.
    pub(crate) accepted: bool,
    /// Nobody will know: the node does the alerting no longer, or stopped meanwhile.
    pub(crate) abandoned: bool,
    /// By what the service knows the message, where it says so.
    pub(crate) message: String,
}

impl DeliveryOutcome {
    /// Whether the service has the notification.
    pub(crate) fn is_delivered(&self) -> bool {
        self.error.is_none() || self.accepted
    }
}

/// A notification between its attempts.
struct Progress {
    /// What is still to be sent.
    message: Message,
    /// By what the service knows the message.
    name: String,
    redactor: Redactor,
}

/// How a notification is delivered.
pub(crate) struct DeliveryAttempt<'a> {
    pub(crate) notification: &'a Notification,
    pub(crate) receiver: &'a str,
    pub(crate) integration: &'a Integration,
    pub(crate) texts: &'a Arc<NotificationTemplates>,
    /// Set if the receiver is in a tenant's own configuration.
    pub(crate) tenant: Option<&'a Arc<crate::TenantConfig>>,
    /// Until when it is tried, ms.
    pub(crate) until: i64,
    /// It is not tried again when it may have arrived.
    pub(crate) once: bool,
    /// This node does the alerting no longer.
    pub(crate) over: &'a CancellationToken,
}

/// What deliveries share.
pub(crate) struct DeliveryContext {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) memory: Arc<LeaseCheckedStore>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) external_url: String,
    pub(crate) stop: CancellationToken,
}

/// What an attempt came to, and whether the message may have arrived when it failed.
type Attempt = (RetryDecision, bool);

impl DeliveryContext {
    /// Delivers a notification, with as many attempts as it takes and there is time for.
    pub(crate) async fn deliver(&self, errand: &DeliveryAttempt<'_>) -> DeliveryOutcome {
        let failed = |attempts, error: String| DeliveryOutcome {
            attempts,
            error: Some(error),
            ..DeliveryOutcome::default()
        };
        let mut progress = match self.build(errand).await {
            Ok(progress) => progress,
            Err(error) => return failed(0, error),
        };
        let (mut pause, mut attempts) = (PAUSES.0, 0);
        loop {
            let (verdict, unclear) = match self.memory.right().await {
                LeaseState::Lost => {
                    let error = "another node holds the alerting lease".into();
                    return DeliveryOutcome { abandoned: true, ..failed(attempts, error) };
                }
                LeaseState::Unknown if errand.once => {
                    let error = "no quorum is reachable, and the notification must not be sent twice";
                    (RetryDecision::Again(None, error.into()), false)
                }
                LeaseState::Held | LeaseState::Unknown => {
                    attempts += 1;
                    tokio::select! {
                        attempt = self.attempt(errand, &mut progress) => attempt,
                        () = self.abandoned(errand.over) => {
                            return DeliveryOutcome { unclear: true, abandoned: true, ..failed(attempts, "the node stopped".into()) };
                        }
                    }
                }
            };
            let redact = |error: String| progress.redactor.redact(&error);
            let (after, error) = match verdict {
                RetryDecision::Done => {
                    return DeliveryOutcome {
                        attempts,
                        message: progress.name,
                        ..DeliveryOutcome::default()
                    };
                }
                RetryDecision::Unconfirmed(error) => {
                    return DeliveryOutcome { accepted: true, ..failed(attempts, redact(error)) };
                }
                RetryDecision::Failed(error) => {
                    return DeliveryOutcome { unclear, ..failed(attempts, redact(error)) };
                }
                RetryDecision::Again(after, error) => (after, redact(error)),
            };
            if unclear && errand.once {
                return DeliveryOutcome { unclear, ..failed(attempts, error) };
            }
            if attempts == 1 {
                tracing::warn!(receiver = %errand.receiver, integration = %errand.integration.name, %error, "notification was not taken by the receiver; will retry");
            }
            let wait = pause.max(Duration::from_millis(after.unwrap_or(0).max(0).unsigned_abs()));
            if wait >= self.left(errand) {
                return DeliveryOutcome {
                    unclear,
                    ..failed(attempts, format!("{error} ({attempts} attempts)"))
                };
            }
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = errand.over.cancelled() => return DeliveryOutcome { abandoned: true, ..failed(attempts, error) },
                () = self.stop.cancelled() => return DeliveryOutcome { unclear, ..failed(attempts, error) },
            }
            pause = (pause * 3 / 2).min(PAUSES.1);
        }
    }

    /// Waits until nobody waits for an answer any more.
    async fn abandoned(&self, over: &CancellationToken) {
        let stopped = async {
            self.stop.cancelled().await;
            tokio::time::sleep(GRACE).await;
        };
        tokio::select! {
            () = stopped => {}
            () = over.cancelled() => {}
        }
    }

    /// The time until nobody tries any more.
    fn left(&self, errand: &DeliveryAttempt<'_>) -> Duration {
        let left = errand.until - self.clock.now_ms();
        Duration::from_millis(u64::try_from(left).unwrap_or(0))
    }

    /// Renders the texts on a thread of its own: that may take a while, and secrets are read from files.
    async fn build(&self, errand: &DeliveryAttempt<'_>) -> Result<Progress, String> {
        let (notification, integration) = (errand.notification.clone(), errand.integration.clone());
        let (texts, receiver) = (Arc::clone(errand.texts), errand.receiver.to_owned());
        let external_url = self.external_url.clone();
        let work = move || {
            let mut told = TemplateData {
                receiver: &receiver,
                group_labels: &notification.group.1,
                route_labels: &notification.route_labels,
                reason: notification.reason.as_str(),
                external_url: &external_url,
                alerts: &notification.alerts,
                now: notification.now,
                since: notification.since,
                message: &notification.message,
            };
            let (route_labels, error) = crate::route_labels::render(&texts, &told);
            if let Some(error) = error {
                tracing::error!(%receiver, %error, "failed to render a route label; it is left out");
            }
            told.route_labels = &route_labels;
            let message = build(&integration, &told, &notification.key.group, &texts)?;
            Ok(Progress { message, name: String::new(), redactor: Redactor::of(&integration.service) })
        };
        tokio::task::spawn_blocking(work).await.map_err(|error| format!("rendering failed: {error}"))?
    }

    /// Says all that there is to say, once.
    async fn attempt(&self, errand: &DeliveryAttempt<'_>, progress: &mut Progress) -> Attempt {
        let mut message = progress.message.clone();
        let integration = errand.integration;
        let most = integration.timeout.map_or(Duration::MAX, |ms| Duration::from_millis(ms.unsigned_abs()));
        let timeout = most.min(self.left(errand)).max(Duration::from_secs(1));
        if let (Message::Mail(mail), Service::Email(email)) = (&message, &integration.service) {
            let firewall = errand.tenant.map(|own| own.firewall.clone()).unwrap_or_default();
            return mail::send(email, mail, &firewall, timeout).await;
        }
        let mut answer = None;
        loop {
            let request = match message.next(answer.as_ref()) {
                Ok(Some(request)) => request,
                Ok(None) => return (RetryDecision::Done, false),
                Err(verdict) => return (verdict, false),
            };
            progress.redactor.add_request(&request);
            // Whatever the transport does.
            let sent = errand.tenant.map_or(&self.transport, |own| &own.transport).send(
                &integration.http,
                &request,
                timeout,
            );
            let reply = match tokio::time::timeout(timeout + OVERRUN, sent).await {
                Ok(Ok(reply)) => reply,
                Ok(Err(error)) => return (RetryDecision::Again(None, error.reason), error.sent),
                Err(_) => {
                    let error = format!("no response within {} s", timeout.as_secs_f64());
                    return (RetryDecision::Again(None, error), true);
                }
            };
            reply.credentials.iter().for_each(|value| progress.redactor.add_header(value.expose()));
            match judge(&integration.service, &reply) {
                RetryDecision::Done => {
                    progress.name = named(&integration.service, &reply);
                    if matches!(message, Message::Http(_)) {
                        // A request that was accepted is not repeated when a later one fails.
                        progress.message = message.clone();
                    }
                    answer = Some(reply);
                }
                other => return (other, false),
            }
        }
    }
}
