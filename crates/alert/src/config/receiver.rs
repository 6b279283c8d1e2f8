//! Receivers and the settings of each integration, as plain data.

use std::collections::BTreeMap;
use std::path::Path;

use golang::yaml::{Kind, Node};
use http_client::{Source, TlsConfig};

use super::email::Smarthost;
pub(super) use super::payload::Payload;
use crate::yaml_reader::MappingReader;

/// The effective `http_config`, and the `sigv4` block of SNS, as YAML on one line, which the
/// transport parses.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HttpConfigYaml(Option<SecretYaml>, Option<SecretYaml>);

/// YAML text that is hidden from `Debug` output, since it may contain passwords.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SecretYaml(String);

impl std::fmt::Debug for SecretYaml {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("<secret>")
    }
}

impl HttpConfigYaml {
    pub(super) fn read_from_yaml(fields: &mut MappingReader<'_>, key: &str) -> Self {
        let dir = &fields.reader.dir;
        Self(
            fields
                .take_non_null_value(key)
                .map(|node| SecretYaml(resolve_relative_file_paths(node, dir).to_flow_yaml())),
            None,
        )
    }

    pub(super) fn or_global_http_config(self, global: &Self) -> Self {
        if self.0.is_some() {
            self
        } else {
            global.clone()
        }
    }

    /// Returns the top-level keys and values of the `http_config`. Its text was generated from a
    /// YAML tree, so it always parses.
    fn parse_top_level_yaml_pairs(&self) -> Option<Vec<(Node, Node)>> {
        match golang::yaml::parse_yaml_document(self.http_config_yaml())
            .ok()?
            .kind
        {
            Kind::Map(pairs) => Some(pairs),
            _ => None,
        }
    }

    fn set_top_level_yaml_pairs(&mut self, pairs: Vec<(Node, Node)>) {
        self.0 = Some(SecretYaml(
            Node {
                kind: Kind::Map(pairs),
                line: 0,
                column: 0,
            }
            .to_flow_yaml(),
        ));
    }

    pub(super) fn remove_http_config_keys(&mut self, keys: &[&str]) {
        let Some(mut pairs) = self.parse_top_level_yaml_pairs() else {
            return;
        };
        if pairs
            .extract_if(.., |(key, _)| {
                keys.contains(&key.scalar_text().unwrap_or_default())
            })
            .count()
            > 0
        {
            self.set_top_level_yaml_pairs(pairs);
        }
    }

    /// Returns only the settings that say how to reach a server: the proxy, and what to trust.
    pub(super) fn without_credentials(&self) -> Self {
        const KEPT: [&str; 7] = [
            "proxy_url",
            "no_proxy",
            "proxy_from_environment",
            "proxy_connect_header",
            "follow_redirects",
            "enable_http2",
            "tls_config",
        ];
        let mut pairs = self.parse_top_level_yaml_pairs().unwrap_or_default();
        pairs.retain(|(key, _)| KEPT.contains(&key.scalar_text().unwrap_or_default()));
        for (key, value) in &mut pairs {
            if let (Some("tls_config"), Kind::Map(tls)) = (key.scalar_text(), &mut value.kind) {
                let is_identity = |key: &str| key.starts_with("cert") || key.starts_with("key");
                tls.retain(|(key, _)| !key.scalar_text().is_some_and(is_identity));
            }
        }
        let mut kept = Self::default();
        if !pairs.is_empty() {
            kept.set_top_level_yaml_pairs(pairs);
        }
        kept
    }

    /// Takes `proxy_url` from `global`, unless this configuration selects a proxy itself.
    pub(super) fn inherit_proxy(&mut self, global: &Self) {
        let is_set = |(key, value): &(Node, Node), name| {
            key.scalar_text() == Some(name) && value.kind != Kind::Null
        };
        let Some(proxy) = global
            .parse_top_level_yaml_pairs()
            .into_iter()
            .flatten()
            .find(|pair| is_set(pair, "proxy_url"))
        else {
            return;
        };

        let Some(mut pairs) = self.parse_top_level_yaml_pairs() else {
            return;
        };
        let is_on = |value: &Node| matches!(value.kind, Kind::Bool(true, _));
        if !pairs.iter().any(|pair| {
            is_set(pair, "proxy_url") || is_set(pair, "proxy_from_environment") && is_on(&pair.1)
        }) {
            pairs.retain(|(key, _)| key.scalar_text() != Some("proxy_url"));
            pairs.push(proxy);
            self.set_top_level_yaml_pairs(pairs);
        }
    }

    /// Enables request signing with the `sigv4` settings, or with the default AWS credentials if
    /// there are none.
    pub(super) fn enable_sigv4(&mut self, sigv4: Option<&Node>) {
        self.1 = Some(SecretYaml(
            sigv4.map_or_else(|| "{}".into(), Node::to_flow_yaml),
        ));
    }

    /// Returns the `sigv4` block as YAML, or `None` if requests are not signed.
    pub fn sigv4_yaml(&self) -> Option<&str> {
        self.1.as_ref().map(|hidden| hidden.0.as_str())
    }

    /// Returns the `http_config` as YAML; `{}` if there is none.
    pub fn http_config_yaml(&self) -> &str {
        self.0.as_ref().map_or("{}", |hidden| &hidden.0)
    }
}

/// Returns `node` with its file paths resolved against the configuration directory `dir`.
fn resolve_relative_file_paths(node: &Node, dir: &Path) -> Node {
    let resolve = |value: &Node| match &value.kind {
        Kind::Text(path) if !path.is_empty() => Node {
            kind: Kind::Text(dir.join(path).to_string_lossy().into_owned()),
            ..value.clone()
        },
        _ => value.clone(),
    };

    let kind = match &node.kind {
        Kind::Map(pairs) => {
            let pair = |(name, value): &(Node, Node)| {
                let value = match (name.scalar_text().unwrap_or_default(), &value.kind) {
                    ("files", Kind::List(paths)) => Node {
                        kind: Kind::List(paths.iter().map(resolve).collect()),
                        ..value.clone()
                    },
                    (key, Kind::Text(_)) if key.ends_with("_file") => resolve(value),
                    _ => resolve_relative_file_paths(value, dir),
                };
                (name.clone(), value)
            };
            Kind::Map(pairs.iter().map(pair).collect())
        }
        other => other.clone(),
    };
    Node {
        kind,
        ..node.clone()
    }
}

/// The templates of a notification's texts, by configuration key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TemplateFields(pub(super) BTreeMap<&'static str, String>);

impl TemplateFields {
    pub(super) fn read_with_defaults(
        fields: &mut MappingReader<'_>,
        keys: &[(&'static str, &str)],
    ) -> Self {
        let text = |(key, default): &(&'static str, &str)| {
            (
                *key,
                fields
                    .read_template(key)
                    .unwrap_or_else(|| (*default).to_owned()),
            )
        };
        Self(keys.iter().map(text).collect())
    }

    /// Returns the template of `key`, or an empty string if there is none.
    pub fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }
}

/// A named destination of notifications.
#[derive(Clone, Debug, PartialEq)]
pub struct Receiver {
    /// The name by which routes refer to the receiver.
    pub name: String,
    /// The labels by which receivers can be filtered.
    pub labels: BTreeMap<String, String>,
    /// The receiver's integrations. Each notification is sent to all of them.
    pub integrations: Vec<Integration>,
}

/// One notification channel of a receiver.
#[derive(Clone, Debug, PartialEq)]
pub struct Integration {
    /// The kind and index of the integration, such as `slack[0]`.
    pub name: String,
    /// Whether to notify about resolved alerts.
    pub send_resolved: bool,
    /// The timeout of one delivery attempt in milliseconds.
    pub timeout: Option<i64>,
    /// The HTTP client settings (`http_config`) with which the integration sends notifications.
    pub http: HttpConfigYaml,
    /// The service that the integration notifies, such as Slack, with its settings.
    pub service: Service,
}

/// The service that an integration notifies, with its settings.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each is the service of that name")]
pub enum Service {
    Webhook(Webhook),
    Slack(Box<Slack>),
    PagerDuty(Box<PagerDuty>),
    Email(Box<Email>),
    Teams(Teams),
    Telegram(Telegram),
    Opsgenie(Box<Opsgenie>),
    Discord(Discord),
    Pushover(Box<Pushover>),
    VictorOps(Box<VictorOps>),
    Sns(Box<Sns>),
    Webex(Webex),
    Wechat(Box<Wechat>),
    OldTeams(LegacyTeams),
    Jira(Box<Jira>),
    RocketChat(Box<RocketChat>),
    Mattermost(Box<Mattermost>),
    IncidentIo(IncidentIo),
}

/// The settings of a generic webhook integration.
#[derive(Clone, Debug, PartialEq)]
pub struct Webhook {
    /// The template of the URL to post to.
    pub url: Source,
    /// The maximum number of alerts in a message; 0 = no limit.
    pub max_alerts: usize,
    /// A custom body that replaces the default one. Every string in it is a template.
    pub payload: Option<Payload>,
}

/// The settings of a Slack integration, which uses a webhook or an app.
#[derive(Clone, Debug, PartialEq)]
pub struct Slack {
    /// The Slack webhook or API URL to which messages are posted.
    pub url: Source,
    /// The token of the Slack app; `None` if no app token is used.
    pub token: Option<Source>,
    /// The templates for the keys in `SLACK_TEXTS`.
    pub texts: TemplateFields,
    /// The title and value pairs displayed in the Slack message's attachment.
    pub fields: Vec<SlackField>,
    /// The buttons below the Slack message.
    pub actions: Vec<SlackAction>,
    /// Whether channel and user names in the Slack message become links.
    pub link_names: bool,
    /// The fields that Slack formats as markup.
    pub mrkdwn_in: Vec<String>,
    /// Whether later notifications of an alert group update its Slack message; only for Slack apps.
    pub update_message: bool,
}

/// A field of a Slack attachment.
#[derive(Clone, Debug, PartialEq)]
pub struct SlackField {
    /// The templates for the `title` and `value` of the attachment field.
    pub texts: TemplateFields,
    /// Whether the attachment field may be displayed next to another field.
    pub short: bool,
}

/// A button below a Slack message.
#[derive(Clone, Debug, PartialEq)]
pub struct SlackAction {
    /// The templates for the Slack button's `type`, `text`, `url`, `style`, `name` and `value`.
    pub texts: TemplateFields,
    /// The templates for `title`, `text`, `ok_text` and `dismiss_text` of the confirmation dialog.
    pub confirm: Option<TemplateFields>,
}

/// The settings of a PagerDuty integration, which uses Events API v2, or v1 with a service key.
#[derive(Clone, Debug, PartialEq)]
pub struct PagerDuty {
    /// The URL of PagerDuty's Events API, to which events are posted.
    pub url: String,
    /// The PagerDuty routing key or service key.
    pub key: Source,
    /// Whether `key` is a service key, which selects API v1.
    pub is_v1: bool,
    /// The templates for the keys in `PAGERDUTY_TEXTS`.
    pub texts: TemplateFields,
    /// The custom details of the PagerDuty event. Every string in them is a template.
    pub details: BTreeMap<String, Payload>,
    /// The templates for `src`, `alt` and `href` of each image.
    pub images: Vec<TemplateFields>,
    /// The templates for `href` and `text` of each link.
    pub links: Vec<TemplateFields>,
}

/// The settings of an email integration.
#[derive(Clone, Debug, PartialEq)]
pub struct Email {
    /// The templates for the email's `to`, `from`, `html` and `text`.
    pub texts: TemplateFields,
    /// The host name sent in the SMTP greeting.
    pub hello: String,
    /// The host and port of the SMTP server.
    pub smarthost: Smarthost,
    /// The user name for SMTP authentication; empty to send without authentication.
    pub username: String,
    /// The password for the SMTP authentication mechanisms PLAIN and LOGIN.
    pub password: Option<Source>,
    /// The secret for the SMTP authentication mechanism CRAM-MD5.
    pub secret: Option<Source>,
    /// The authorization identity for the SMTP authentication mechanism PLAIN.
    pub identity: String,
    /// The templates of additional email headers, by header name.
    pub headers: BTreeMap<String, String>,
    /// Whether delivery fails if the server does not offer STARTTLS.
    pub require_tls: bool,
    /// Whether the SMTP connection uses TLS from the first byte; `None` means only on port 465.
    pub implicit_tls: Option<bool>,
    /// The TLS settings, or why they cannot be used.
    pub tls: Result<TlsConfig, String>,
    /// How the emails of an alert group are threaded.
    pub threading: EmailThreading,
}

/// How the emails of an alert group are threaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EmailThreading {
    /// Emails are not threaded.
    Off,
    /// All emails of a group form one thread.
    ByGroup,
    /// The emails of an alert group form one thread per day.
    Daily,
}

/// The settings of a Microsoft Teams integration, which uses a workflow's webhook.
#[derive(Clone, Debug, PartialEq)]
pub struct Teams {
    /// The webhook URL of the Teams workflow, to which messages are posted.
    pub url: Source,
    /// The templates for the Teams message's `title` and `text`.
    pub texts: TemplateFields,
}

/// The settings of a Telegram integration.
#[derive(Clone, Debug, PartialEq)]
pub struct Telegram {
    /// The base URL of the Telegram Bot API.
    pub url: String,
    /// The token of the Telegram bot.
    pub token: Source,
    /// The numeric ID of the Telegram chat that receives the messages.
    pub chat_id: Source,
    /// The ID of the topic within the Telegram chat; 0 = none.
    pub thread_id: i64,
    /// The template for the text of the Telegram message, under the key `message`.
    pub texts: TemplateFields,
    /// Whether the Telegram message is delivered without a sound.
    pub silent: bool,
    /// The markup in which Telegram parses the message: `Markdown`, `MarkdownV2`, `HTML` or empty.
    pub parse_mode: String,
}

/// The settings of an Opsgenie integration.
#[derive(Clone, Debug, PartialEq)]
pub struct Opsgenie {
    /// The base URL of the Opsgenie API, with a trailing `/`.
    pub url: String,
    /// The template of the Opsgenie API key.
    pub key: Source,
    /// The templates for the keys in `OPSGENIE_TEXTS`.
    pub texts: TemplateFields,
    /// The templates of the Opsgenie alert's custom details, by name.
    pub details: BTreeMap<String, String>,
    /// The templates for `id`, `name`, `username` and `type` of each responder.
    pub responders: Vec<TemplateFields>,
    /// Whether the texts of existing Opsgenie alerts are updated.
    pub update_alerts: bool,
}

/// The settings of a Discord integration.
#[derive(Clone, Debug, PartialEq)]
pub struct Discord {
    /// The Discord webhook URL to which messages are posted.
    pub url: Source,
    /// The templates for the Discord message's `title`, `message` and `content`.
    pub texts: TemplateFields,
    /// The name displayed as the author of the Discord message.
    pub username: String,
    /// The URL of the avatar displayed for the Discord message's author.
    pub avatar_url: String,
}

/// The settings of a Pushover integration. Durations are in seconds.
#[derive(Clone, Debug, PartialEq)]
pub struct Pushover {
    /// The Pushover user key of the recipient.
    pub user: Source,
    /// The API token of the Pushover application.
    pub token: Source,
    /// The templates for `title`, `message`, `url`, `url_title`, `device`, `sound` and `priority`.
    pub texts: TemplateFields,
    /// Whether Pushover renders the message as HTML.
    pub html: bool,
    /// Whether the Pushover message is displayed in a monospace font.
    pub monospace: bool,
    /// The interval in seconds at which Pushover repeats an emergency notification until it is
    /// acknowledged.
    pub retry: i64,
    /// How long Pushover keeps repeating an emergency notification, in seconds.
    pub expire: i64,
    /// The time in seconds after which Pushover deletes the message; 0 = never.
    pub ttl: i64,
}

/// The settings of a VictorOps (Splunk On-Call) integration.
#[derive(Clone, Debug, PartialEq)]
pub struct VictorOps {
    /// The base URL of the VictorOps API, to which the API key and the routing key are appended.
    pub url: String,
    /// The VictorOps API key.
    pub key: Source,
    /// The templates for `routing_key`, `message_type`, `state_message`, `entity_display_name` and
    /// `monitoring_tool`.
    pub texts: TemplateFields,
    /// The templates of the VictorOps alert's custom fields, by name.
    pub custom_fields: BTreeMap<String, String>,
}

/// The settings of a Webex integration. The bot's token is in `http_config`.
#[derive(Clone, Debug, PartialEq)]
pub struct Webex {
    /// The Webex API URL to which messages are posted.
    pub url: String,
    /// The templates for the Webex `message` and its `room_id`.
    pub texts: TemplateFields,
}

/// The settings of a WeChat Work integration.
#[derive(Clone, Debug, PartialEq)]
pub struct Wechat {
    /// The base URL of the WeChat Work API.
    pub url: String,
    /// The API secret of the WeChat Work application.
    pub secret: Source,
    /// The template of the WeChat Work corporation ID.
    pub corp_id: String,
    /// The templates for `message`, `to_user`, `to_party`, `to_tag` and `agent_id`.
    pub texts: TemplateFields,
    /// Whether the WeChat message is sent as Markdown instead of plain text.
    pub is_markdown: bool,
}

/// The settings of a Microsoft Teams integration that uses the legacy connectors.
#[derive(Clone, Debug, PartialEq)]
pub struct LegacyTeams {
    /// The webhook URL of the Teams connector, to which messages are posted.
    pub url: Source,
    /// The templates for the Teams message's `title`, `summary` and `text`.
    pub texts: TemplateFields,
}

/// The settings of an incident.io integration.
#[derive(Clone, Debug, PartialEq)]
pub struct IncidentIo {
    /// The URL of the incident.io alert source, to which alerts are posted.
    pub url: Source,
    /// The alert source's token, unless `http_config` provides the authorization.
    pub token: Option<Source>,
    /// The templates of the incident.io alert's additional metadata, by name.
    pub metadata: BTreeMap<String, String>,
    /// The maximum number of alerts in a message; 0 = no limit.
    pub max_alerts: usize,
}

/// The settings of a Rocket.Chat integration.
#[derive(Clone, Debug, PartialEq)]
pub struct RocketChat {
    /// The base URL of the Rocket.Chat server.
    pub url: String,
    /// The ID of the Rocket.Chat user that posts the messages (`token_id`).
    pub user: Source,
    /// The authentication token of the Rocket.Chat user.
    pub token: Source,
    /// The templates for `channel`, `color`, `title`, `title_link`, `text`, `emoji`, `icon_url`,
    /// `image_url`, `thumb_url` and `message_text`.
    pub texts: TemplateFields,
    /// The title and value pairs displayed in the Rocket.Chat message's attachment.
    pub fields: Vec<SlackField>,
    /// The buttons below the Rocket.Chat message.
    pub actions: Vec<RocketAction>,
}

/// A Rocket.Chat button, with the templates for `text`, `url` and `msg`.
#[derive(Clone, Debug, PartialEq)]
pub struct RocketAction(pub TemplateFields);

/// The settings of a Mattermost integration, which uses an incoming webhook.
#[derive(Clone, Debug, PartialEq)]
pub struct Mattermost {
    /// The Mattermost webhook URL to which messages are posted.
    pub url: Source,
    /// The templates for `channel`, `username`, `icon_url`, `icon_emoji` and `type`.
    pub texts: TemplateFields,
    /// The Mattermost attachment that is sent if `attachments` is empty.
    pub default_attachment: MattermostAttachment,
    /// The attachments of the Mattermost message, if the configuration lists any.
    pub attachments: Vec<MattermostAttachment>,
    /// The template of the card that can be opened next to the Mattermost message.
    pub card: String,
    /// The Mattermost message priority: its template, whether an acknowledgement is requested, and
    /// whether notifications persist until the message is acknowledged.
    pub priority: Option<(String, bool, bool)>,
}

/// An attachment of a Mattermost message.
#[derive(Clone, Debug, PartialEq)]
pub struct MattermostAttachment {
    /// The templates of the attachment's texts, by their Mattermost names.
    pub texts: TemplateFields,
    /// The title and value pairs displayed in the attachment.
    pub fields: Vec<SlackField>,
}

/// The settings of a Jira integration, which keeps one issue per alert group.
#[derive(Clone, Debug, PartialEq)]
pub struct Jira {
    /// The base URL of the Jira REST API, such as `https://HOST/rest/api/2`.
    pub url: String,
    /// Whether the server is Jira Cloud, which has a different search API.
    pub is_cloud: bool,
    /// The templates for `project`, `issue_type`, `priority`, `reopen_transition`,
    /// `resolve_transition` and `wont_fix_resolution`.
    pub texts: TemplateFields,
    /// The summary (title) of the Jira issue.
    pub summary: JiraText,
    /// The description of the Jira issue; with API v3, a JSON document.
    pub description: JiraText,
    /// The templates of the labels.
    pub labels: Vec<String>,
    /// An issue that was closed at most this many minutes ago is reopened.
    pub reopen_minutes: i64,
    /// The custom fields of the Jira issue. Every string in them is a template.
    pub custom_fields: BTreeMap<String, Payload>,
}

/// The summary or description of a Jira issue.
#[derive(Clone, Debug, PartialEq)]
pub struct JiraText {
    /// The template that renders the Jira issue's summary or description.
    pub template: String,
    /// Whether this text (summary or description) is also updated in an existing Jira issue.
    pub enable_update: bool,
}

/// The settings of an Amazon SNS integration.
#[derive(Clone, Debug, PartialEq)]
pub struct Sns {
    /// The templates for `api_url`, `topic_arn`, `phone_number`, `target_arn`, `subject` and
    /// `message`.
    pub texts: TemplateFields,
    /// The attributes of the SNS message. Their names and values are templates.
    pub attributes: BTreeMap<String, String>,
}
