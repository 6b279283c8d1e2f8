//! Builds each service's request from a notification and decides the next step from its response.
//! No I/O.

mod discord;
mod email;
mod form;
mod incidentio;
mod jira;
mod mattermost;
mod opsgenie;
#[cfg(test)]
mod other_receivers_tests;
mod pagerduty;
mod pushover;
mod rocketchat;
mod slack;
mod sns;
mod teams;
mod telegram;
#[cfg(test)]
pub(crate) mod tests;
mod victorops;
mod webex;
mod webhook;
mod wechat;

use golang::Value;

pub use email::Mail;

use http_client::Secret;

use crate::config::{Integration, Service};
use crate::encoding::sha256_hex;
use crate::template_data::TemplateData;
use crate::templates::{NotificationTemplates, Renderer};

/// An HTTP request to a notification service. Its response decides whether another request follows.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    /// The HTTP method: `POST`, `PUT` or `GET`.
    pub method: &'static str,
    /// The URL of the request, which may contain credentials.
    pub url: Secret,
    /// Headers in addition to those that the transport adds, with lowercase names.
    pub headers: Vec<(&'static str, Secret)>,
    /// A key that is the same for every attempt of one notification, so that a receiver can detect
    /// duplicates.
    pub idempotency_key: String,
    /// The `Content-Type` of the HTTP request body.
    pub content_type: &'static str,
    /// The encoded request body.
    pub body: String,
}

/// A rendered notification for one service. A retry restarts a WeChat or Jira exchange from its
/// first request.
#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// HTTP requests that are sent in order.
    Http(Vec<Request>),
    /// A token request and a message request to WeChat.
    Wechat(Box<wechat::WechatExchange>),
    /// A sequence of Jira requests, each of which depends on the previous response.
    Jira(Box<jira::JiraExchange>),
    /// An email, sent over SMTP.
    Mail(Box<Mail>),
}

impl Message {
    /// Returns the notification's next HTTP request, given the previous `response` (`None` at
    /// first), or `None` if the notification is complete. An error ends the delivery attempt with
    /// that retry decision.
    pub(crate) fn next_notification_request(
        &mut self,
        response: Option<&ServiceResponse>,
    ) -> Result<Option<Request>, RetryDecision> {
        match self {
            Self::Http(requests) if requests.is_empty() => Ok(None),
            Self::Http(requests) => Ok(Some(requests.remove(0))),
            Self::Wechat(exchange) => exchange.next_wechat_request(response),
            Self::Jira(exchange) => exchange.next_jira_request(response),
            Self::Mail(_) => Ok(None),
        }
    }
}

/// The HTTP response of a notification service.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ServiceResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The response's `Content-Type` header; empty if it has none.
    pub content_type: String,
    /// The response's `Retry-After` header; empty if it has none.
    pub retry_after: String,
    /// The first [`MAX_RESPONSE_BYTES`] bytes of the body.
    pub body: Vec<u8>,
    /// The credentials that were sent with the HTTP request. They are kept because the response
    /// body may repeat them.
    pub credentials: Vec<Secret>,
}

/// The maximum number of bytes read from a response body. Slack echoes the message in its response,
/// at six bytes per character.
pub const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Whether a delivery attempt succeeded and, if not, whether to retry it.
#[derive(Clone, Debug, PartialEq)]
pub enum RetryDecision {
    /// The notification service accepted the message.
    Done,
    /// The notification service accepted the message, but its response does not confirm that, or a
    /// part of the message is missing. A retry could duplicate the notification.
    Unconfirmed(String),
    /// A temporary error. Holds the retry delay in ms, if the service specified one, and the error.
    Retry(Option<i64>, String),
    /// A permanent error, which a retry would not fix.
    Failed(String),
}

/// The inputs for building a message, other than the integration's configuration.
pub(crate) struct MessageContext<'a> {
    pub(crate) data: &'a TemplateData<'a>,
    pub(crate) renderer: &'a Renderer<'a>,
    /// The hash of the group key, by which services relate the messages of one group.
    pub(crate) group_key_hash: &'a str,
    pub(crate) group_key: &'a str,
    pub(crate) idempotency_key: &'a str,
}

impl MessageContext<'_> {
    /// Returns a `POST` request to `url` with an empty body.
    fn empty_post_request(&self, url: impl Into<String>) -> Request {
        Request {
            method: "POST",
            url: Secret::new(url),
            headers: Vec::new(),
            idempotency_key: self.idempotency_key.to_owned(),
            content_type: "application/json",
            body: String::new(),
        }
    }

    fn json_post_request(&self, url: impl Into<String>, body: &Value) -> Result<Request, String> {
        Ok(Request {
            body: golang::encode_go_value_as_json(body)?,
            ..self.empty_post_request(url)
        })
    }
}

/// Builds the message that `integration` sends for a notification. Blocks to read secret files. The
/// error describes the faulty setting or template.
pub fn build_notification_message(
    integration: &Integration,
    data: &TemplateData<'_>,
    group_key: &str,
    templates: &NotificationTemplates,
) -> Result<Message, String> {
    let group_key_hash = sha256_hex(group_key);
    let alert_states = data.alerts.iter().map(|alert| {
        let sign = if alert.is_resolved(data.now) {
            '-'
        } else {
            '+'
        };
        format!("{sign}{:x}", alert.fingerprint())
    });
    let alert_states: String = alert_states.collect();
    let idempotency_key = sha256_hex(format!(
        "{group_key} {} {} {} {alert_states}",
        data.receiver, integration.name, data.since
    ));

    // A webhook's `max_alerts` applies to its templates too.
    let limit = match &integration.service {
        Service::Webhook(webhook) if webhook.max_alerts > 0 => {
            webhook.max_alerts.min(data.alerts.len())
        }
        _ => data.alerts.len(),
    };
    let limited_data = TemplateData {
        alerts: &data.alerts[..limit],
        ..data.clone()
    };
    let renderer = templates.new_renderer(limited_data.to_template_value(Vec::new()), data.now);
    let context = MessageContext {
        data,
        renderer: &renderer,
        group_key_hash: &group_key_hash,
        group_key,
        idempotency_key: &idempotency_key,
    };

    let single =
        |request: Result<Request, String>| request.map(|request| Message::Http(vec![request]));
    match &integration.service {
        Service::Webhook(webhook) => single(webhook::build_webhook_request(webhook, &context)),
        Service::Slack(slack) => single(slack::build_slack_message_request(slack, &context)),
        Service::PagerDuty(pagerduty) => single(pagerduty::build_pagerduty_event_request(
            pagerduty, &context,
        )),
        Service::Teams(teams) => single(teams::build_teams_request(teams, &context)),
        Service::Telegram(telegram) => single(telegram::build_telegram_request(telegram, &context)),
        Service::Discord(discord) => single(discord::build_discord_request(discord, &context)),
        Service::Opsgenie(opsgenie) => {
            opsgenie::build_opsgenie_requests(opsgenie, &context).map(Message::Http)
        }
        Service::Email(email) => {
            email::build_email(email, &context).map(|mail| Message::Mail(Box::new(mail)))
        }
        Service::Pushover(pushover) => single(pushover::build_request(pushover, &context)),
        Service::VictorOps(victorops) => {
            single(victorops::build_victorops_request(victorops, &context))
        }
        Service::Webex(webex) => single(webex::build_webex_request(webex, &context)),
        Service::OldTeams(teams) => single(teams::build_legacy_teams_request(teams, &context)),
        Service::IncidentIo(incidentio) => {
            single(incidentio::build_incidentio_request(incidentio, &context))
        }
        Service::RocketChat(rocketchat) => {
            single(rocketchat::build_rocketchat_request(rocketchat, &context))
        }
        Service::Mattermost(mattermost) => {
            single(mattermost::build_mattermost_request(mattermost, &context))
        }
        Service::Wechat(wechat) => wechat::build_wechat_requests(wechat, &context)
            .map(|exchange| Message::Wechat(Box::new(exchange))),
        Service::Jira(jira) => jira::build_jira_request_sequence(jira, &context)
            .map(|exchange| Message::Jira(Box::new(exchange))),
        Service::Sns(sns) => single(sns::build_sns_request(sns, &context)),
    }
}

/// Decides from a service's response whether the delivery succeeded, should be retried or failed
/// permanently.
pub fn classify_notification_response(
    service: &Service,
    response: &ServiceResponse,
) -> RetryDecision {
    match service {
        Service::Slack(_) => slack::classify_slack_response_for_retry(response),
        Service::PagerDuty(pagerduty) => {
            pagerduty::classify_pagerduty_response_for_retry(pagerduty, response)
        }
        Service::Telegram(_) => telegram::classify_telegram_response(response),
        Service::Discord(_) => discord::classify_discord_response(response),
        Service::IncidentIo(_) => {
            classify_delivery_by_http_status(response, &response.error_details())
        }
        Service::Pushover(_) => pushover::classify_response(response),
        Service::RocketChat(_) => rocketchat::classify_rocketchat_response(response),
        Service::Wechat(_) => wechat::classify_wechat_response(response),
        Service::Teams(_) | Service::OldTeams(_) => teams::classify_teams_response(response),
        Service::VictorOps(_) => victorops::classify_victorops_response(response),
        Service::Sns(_) => sns::classify_sns_response(response),
        _ => classify_delivery_by_http_status(response, &response.body_text()),
    }
}

/// Returns the ID of the message that the service accepted, or an empty string if the integration
/// does not update messages.
pub(crate) fn accepted_notification_message_id(
    service: &Service,
    response: &ServiceResponse,
) -> String {
    match service {
        Service::Slack(slack) if slack.update_message => {
            slack::slack_message_id_from_response(response).unwrap_or_default()
        }
        _ => String::new(),
    }
}

impl ServiceResponse {
    /// Returns the whole response body as text, for error messages. It is not truncated here,
    /// because the later redaction could miss a secret that is cut in two.
    fn body_text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim().to_owned()
    }

    /// Returns [`RetryDecision::Unconfirmed`] for a 2xx response whose body is not the one that the
    /// service documents.
    fn classify_as_unconfirmed_delivery(&self) -> RetryDecision {
        RetryDecision::Unconfirmed(format!(
            "unexpected response with status code {}: {}",
            self.status,
            self.body_text()
        ))
    }

    /// Parses the response body as JSON. Returns `Value::Nil` if it is invalid.
    fn body_json(&self) -> Value {
        serde_json::from_str(&String::from_utf8_lossy(&self.body))
            .map(json_to_value)
            .unwrap_or_default()
    }

    /// Joins the fields `message`, `error` and `errors` of a JSON body into one error text.
    fn error_details(&self) -> String {
        let json = self.body_json();
        let field = |name: &str| json.as_map_entries().and_then(|entries| entries.get(name));
        let text = |name: &str| field(name).and_then(Value::as_text).map(str::to_owned);
        let errors = field("errors")
            .and_then(Value::as_list_items)
            .unwrap_or_default();
        let errors: Vec<&str> = errors.iter().filter_map(Value::as_text).collect();
        let parts = [text("message"), text("error"), Some(errors.join(", "))];
        let parts: Vec<String> = parts
            .into_iter()
            .flatten()
            .filter(|part| !part.is_empty())
            .collect();
        parts.join(": ")
    }
}

fn json_to_value(json: serde_json::Value) -> Value {
    use serde_json::Value as Json;
    match json {
        Json::Null => Value::Nil,
        Json::Bool(value) => Value::Bool(value),
        Json::Number(n) => n
            .as_i64()
            .map_or_else(|| Value::Float(n.as_f64().unwrap_or_default()), Value::Int),
        Json::String(text) => text.into(),
        Json::Array(items) => {
            Value::new_untyped_list(items.into_iter().map(json_to_value).collect())
        }
        Json::Object(map) => Value::new_untyped_map(
            map.into_iter()
                .map(|(key, value)| (key, json_to_value(value)))
                .collect(),
        ),
    }
}

/// Classifies a response by its status: 2xx is a success, 429 and 5xx are retried, and any other is
/// a permanent failure.
fn classify_delivery_by_http_status(response: &ServiceResponse, details: &str) -> RetryDecision {
    let colon = if details.is_empty() { "" } else { ": " };
    let error = format!("unexpected status code {}{colon}{details}", response.status);
    match response.status {
        200..300 => RetryDecision::Done,
        429 | 500..600 => {
            // `Retry-After` is read as seconds. The date form is ignored.
            let seconds = response
                .retry_after
                .trim()
                .parse::<i64>()
                .ok()
                .filter(|seconds| *seconds >= 0);
            RetryDecision::Retry(seconds.map(|seconds| seconds.saturating_mul(1000)), error)
        }
        _ => RetryDecision::Failed(error),
    }
}

/// Truncates `text` to at most `limit` characters, ending with an ellipsis if anything was cut.
pub(crate) fn truncate_chars(text: &str, limit: usize) -> String {
    match text.char_indices().nth(limit) {
        None => text.to_owned(),
        Some(_) => text.chars().take(limit - 1).chain(['…']).collect(),
    }
}

/// Builds a JSON object from `pairs`, omitting empty strings and nil values.
fn json_object_without_empty_values<'a>(
    pairs: impl IntoIterator<Item = (&'a str, Value)>,
) -> Value {
    let non_empty = pairs
        .into_iter()
        .filter(|(_, value)| value.as_text() != Some("") && !matches!(value, Value::Nil));
    Value::new_untyped_map(
        non_empty
            .map(|(name, value)| (name.to_owned(), value))
            .collect(),
    )
}
