//! Receivers and the settings of each integration, as plain data.

use std::collections::BTreeMap;
use std::path::Path;

use golang::yaml::{Kind, Node};
use http_client::{Source, TlsConfig};

use super::email::Smarthost;
pub(super) use super::payload::Payload;
use crate::fields::MappingReader;

/// The effective `http_config`, and the `sigv4` block of SNS, as YAML on one line, which the transport parses.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HttpConfigYaml(Option<Hidden>, Option<Hidden>);

/// It may hold passwords.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Hidden(String);

impl std::fmt::Debug for Hidden {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("<secret>")
    }
}

impl HttpConfigYaml {
    pub(super) fn read(fields: &mut MappingReader<'_>, key: &str) -> Self {
        let dir = &fields.reader.dir;
        Self(fields.get(key).map(|node| Hidden(with_whole_paths(node, dir).to_flow())), None)
    }

    pub(super) fn or(self, other: &Self) -> Self {
        if self.0.is_some() { self } else { other.clone() }
    }

    /// The keys and values. The text was written from a tree, so it parses.
    fn pairs(&self) -> Option<Vec<(Node, Node)>> {
        match golang::yaml::parse(self.yaml()).ok()?.kind {
            Kind::Map(pairs) => Some(pairs),
            _ => None,
        }
    }

    fn set_pairs(&mut self, pairs: Vec<(Node, Node)>) {
        self.0 = Some(Hidden(Node { kind: Kind::Map(pairs), line: 0, column: 0 }.to_flow()));
    }

    pub(super) fn remove(&mut self, keys: &[&str]) {
        let Some(mut pairs) = self.pairs() else { return };
        if pairs.extract_if(.., |(key, _)| keys.contains(&key.text().unwrap_or_default())).count() > 0 {
            self.set_pairs(pairs);
        }
    }

    /// Takes `proxy_url` from `global`, unless this configuration selects a proxy itself.
    pub(super) fn inherit_proxy(&mut self, global: &Self) {
        let is = |(key, value): &(Node, Node), name| key.text() == Some(name) && value.kind != Kind::Null;
        let Some(proxy) = global.pairs().into_iter().flatten().find(|pair| is(pair, "proxy_url")) else {
            return;
        };
        let Some(mut pairs) = self.pairs() else { return };
        let is_on = |value: &Node| matches!(value.kind, Kind::Bool(true, _));
        if !pairs
            .iter()
            .any(|pair| is(pair, "proxy_url") || is(pair, "proxy_from_environment") && is_on(&pair.1))
        {
            pairs.retain(|(key, _)| key.text() != Some("proxy_url"));
            pairs.push(proxy);
            self.set_pairs(pairs);
        }
    }

    /// Signs requests as `sigv4` says, or else with the default AWS credentials.
    pub(super) fn sign(&mut self, sigv4: Option<&Node>) {
        self.1 = Some(Hidden(sigv4.map_or_else(|| "{}".into(), Node::to_flow)));
    }

    /// The `sigv4` block as YAML, if requests are signed.
    pub fn sigv4(&self) -> Option<&str> {
        self.1.as_ref().map(|hidden| hidden.0.as_str())
    }

    /// The YAML; `{}` when there is nothing.
    pub fn yaml(&self) -> &str {
        self.0.as_ref().map_or("{}", |hidden| &hidden.0)
    }
}

/// `node` with the paths in it no longer relative to the configuration's directory.
fn with_whole_paths(node: &Node, dir: &Path) -> Node {
    let whole = |value: &Node| match &value.kind {
        Kind::Text(path) if !path.is_empty() => {
            Node { kind: Kind::Text(dir.join(path).to_string_lossy().into_owned()), ..value.clone() }
        }
        _ => value.clone(),
    };
    let kind = match &node.kind {
        Kind::Map(pairs) => {
            let pair = |(name, value): &(Node, Node)| {
                let value = match (name.text().unwrap_or_default(), &value.kind) {
                    ("files", Kind::List(paths)) => {
                        Node { kind: Kind::List(paths.iter().map(whole).collect()), ..value.clone() }
                    }
                    (key, Kind::Text(_)) if key.ends_with("_file") => whole(value),
                    _ => with_whole_paths(value, dir),
                };
                (name.clone(), value)
            };
            Kind::Map(pairs.iter().map(pair).collect())
        }
        other => other.clone(),
    };
    Node { kind, ..node.clone() }
}

/// Texts of a notification by their keys in the configuration: all templates.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TemplateFields(pub(super) BTreeMap<&'static str, String>);

impl TemplateFields {
    pub(super) fn read(fields: &mut MappingReader<'_>, keys: &[(&'static str, &str)]) -> Self {
        let text = |(key, default): &(&'static str, &str)| {
            (*key, fields.template(key).unwrap_or_else(|| (*default).to_owned()))
        };
        Self(keys.iter().map(text).collect())
    }

    /// The template of `key`.
    pub fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }
}

/// Who is told.
#[derive(Clone, Debug, PartialEq)]
pub struct Receiver {
    /// Its name.
    pub name: String,
    /// For filters.
    pub labels: BTreeMap<String, String>,
    /// The ways in which it is told, all of them each time.
    pub integrations: Vec<Integration>,
}

/// One way of telling.
#[derive(Clone, Debug, PartialEq)]
pub struct Integration {
    /// Its kind and place: `slack[0]`.
    pub name: String,
    /// Whether it is told when alerts end.
    pub send_resolved: bool,
    /// The most time for one attempt, ms.
    pub timeout: Option<i64>,
    /// How to reach the server.
    pub http: HttpConfigYaml,
    /// What is sent where.
    pub service: Service,
}

/// What is sent where.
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

/// A generic webhook.
#[derive(Clone, Debug, PartialEq)]
pub struct Webhook {
    /// A template.
    pub url: Source,
    /// The most alerts in a message; 0 = any number.
    pub max_alerts: usize,
    /// Instead of the usual body: every text in it is a template.
    pub payload: Option<Payload>,
}

/// Slack, by a webhook or as an app.
#[derive(Clone, Debug, PartialEq)]
pub struct Slack {
    /// Where to post.
    pub url: Source,
    /// The app's token.
    pub token: Option<Source>,
    /// The texts that `SLACK_TEXTS` names.
    pub texts: TemplateFields,
    /// Fields of the attachment.
    pub fields: Vec<SlackField>,
    /// Buttons.
    pub actions: Vec<SlackAction>,
    /// Names of channels and people become links.
    pub link_names: bool,
    /// Which texts are markup.
    pub mrkdwn_in: Vec<String>,
    /// Later notifications of a group change its message; apps only.
    pub updates: bool,
}

/// A field of a Slack attachment.
#[derive(Clone, Debug, PartialEq)]
pub struct SlackField {
    /// `title` and `value`.
    pub texts: TemplateFields,
    /// It may stand beside another.
    pub short: bool,
}

/// A button below a Slack message.
#[derive(Clone, Debug, PartialEq)]
pub struct SlackAction {
    /// `type`, `text`, `url`, `style`, `name`, `value`.
    pub texts: TemplateFields,
    /// `title`, `text`, `ok_text`, `dismiss_text` of the question before it acts.
    pub confirm: Option<TemplateFields>,
}

/// PagerDuty, by its Events API v2, or v1 with a service key.
#[derive(Clone, Debug, PartialEq)]
pub struct PagerDuty {
    /// Where to post.
    pub url: String,
    /// The key.
    pub key: Source,
    /// The key is a service key: API v1.
    pub is_v1: bool,
    /// The texts that `PAGERDUTY_TEXTS` names.
    pub texts: TemplateFields,
    /// Details: every text in them is a template.
    pub details: BTreeMap<String, Payload>,
    /// `src`, `alt`, `href` each.
    pub images: Vec<TemplateFields>,
    /// `href`, `text` each.
    pub links: Vec<TemplateFields>,
}

/// Mail.
#[derive(Clone, Debug, PartialEq)]
pub struct Email {
    /// `to`, `from`, `html`, `text`.
    pub texts: TemplateFields,
    /// Name in the greeting.
    pub hello: String,
    /// Host and port of the server.
    pub smarthost: Smarthost,
    /// User name; empty = without authentication.
    pub username: String,
    /// Password for PLAIN and LOGIN.
    pub password: Option<Source>,
    /// Secret for CRAM-MD5.
    pub secret: Option<Source>,
    /// Identity for PLAIN.
    pub identity: String,
    /// Further headers: templates.
    pub headers: BTreeMap<String, String>,
    /// Fails without STARTTLS.
    pub require_tls: bool,
    /// TLS from the first byte; `None` = on port 465.
    pub implicit_tls: Option<bool>,
    /// The TLS settings, or why they cannot be used.
    pub tls: Result<TlsConfig, String>,
    /// Whether mails of a group are one thread.
    pub threading: EmailThreading,
}

/// Whether mails of a group are one thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EmailThreading {
    /// No.
    Off,
    /// Yes.
    ByGroup,
    /// Those of one day.
    Daily,
}

/// Microsoft Teams, by a workflow's webhook.
#[derive(Clone, Debug, PartialEq)]
pub struct Teams {
    /// Where to post.
    pub url: Source,
    /// `title` and `text`.
    pub texts: TemplateFields,
}

/// Telegram.
#[derive(Clone, Debug, PartialEq)]
pub struct Telegram {
    /// The API.
    pub url: String,
    /// The bot's token.
    pub token: Source,
    /// A number.
    pub chat: Source,
    /// The topic within the chat; 0 = none.
    pub thread: i64,
    /// `message`.
    pub texts: TemplateFields,
    /// Without a sound.
    pub silent: bool,
    /// `Markdown`, `MarkdownV2`, `HTML` or empty.
    pub parse_mode: String,
}

/// Opsgenie.
#[derive(Clone, Debug, PartialEq)]
pub struct Opsgenie {
    /// The API, with a `/` at its end.
    pub url: String,
    /// A template.
    pub key: Source,
    /// The texts that `OPSGENIE_TEXTS` names.
    pub texts: TemplateFields,
    /// Templates.
    pub details: BTreeMap<String, String>,
    /// `id`, `name`, `username`, `type` each.
    pub responders: Vec<TemplateFields>,
    /// Known alerts get new texts.
    pub update: bool,
}

/// Discord.
#[derive(Clone, Debug, PartialEq)]
pub struct Discord {
    /// Where to post.
    pub url: Source,
    /// `title`, `message`, `content`.
    pub texts: TemplateFields,
    /// Shown as the author.
    pub username: String,
    /// A picture of the author.
    pub avatar: String,
}

/// Pushover. Durations in s.
#[derive(Clone, Debug, PartialEq)]
pub struct Pushover {
    /// Who gets it.
    pub user: Source,
    /// The application's token.
    pub token: Source,
    /// `title`, `message`, `url`, `url_title`, `device`, `sound`, `priority`.
    pub texts: TemplateFields,
    /// The message is a page.
    pub html: bool,
    /// In a fixed-width font.
    pub monospace: bool,
    /// An emergency is shown again so often until somebody confirms it.
    pub retry: i64,
    /// Until when.
    pub expire: i64,
    /// The message is deleted after so long; 0 = never.
    pub ttl: i64,
}

/// VictorOps (Splunk On-Call).
#[derive(Clone, Debug, PartialEq)]
pub struct VictorOps {
    /// Where to post; the key and the routing key follow.
    pub url: String,
    /// The key.
    pub key: Source,
    /// `routing_key`, `message_type`, `state_message`, `entity_display_name`, `monitoring_tool`.
    pub texts: TemplateFields,
    /// Further fields: templates.
    pub custom: BTreeMap<String, String>,
}

/// Webex, by a bot whose token stands in `http_config`.
#[derive(Clone, Debug, PartialEq)]
pub struct Webex {
    /// Where to post.
    pub url: String,
    /// `message` and `room_id`.
    pub texts: TemplateFields,
}

/// WeChat Work.
#[derive(Clone, Debug, PartialEq)]
pub struct Wechat {
    /// The API.
    pub url: String,
    /// The application's secret.
    pub secret: Source,
    /// The company: a template.
    pub corp: String,
    /// `message`, `to_user`, `to_party`, `to_tag`, `agent_id`.
    pub texts: TemplateFields,
    /// The message is Markdown.
    pub is_markdown: bool,
}

/// Microsoft Teams by the old connectors.
#[derive(Clone, Debug, PartialEq)]
pub struct LegacyTeams {
    /// Where to post.
    pub url: Source,
    /// `title`, `summary`, `text`.
    pub texts: TemplateFields,
}

/// incident.io.
#[derive(Clone, Debug, PartialEq)]
pub struct IncidentIo {
    /// Where to post.
    pub url: Source,
    /// The alert source's token, unless `http_config` authorizes.
    pub token: Option<Source>,
    /// Additional values: templates.
    pub metadata: BTreeMap<String, String>,
    /// The most alerts in a message; 0 = any number.
    pub max_alerts: usize,
}

/// Rocket.Chat.
#[derive(Clone, Debug, PartialEq)]
pub struct RocketChat {
    /// The server.
    pub url: String,
    /// The user's id.
    pub user: Source,
    /// The user's token.
    pub token: Source,
    /// `channel`, `color`, `title`, `title_link`, `text`, `emoji`, `icon_url`, `image_url`, `thumb_url`, `message_text`.
    pub texts: TemplateFields,
    /// Fields of the attachment.
    pub fields: Vec<SlackField>,
    /// Buttons.
    pub actions: Vec<RocketAction>,
}

/// A button: `text`, `url`, `msg`.
#[derive(Clone, Debug, PartialEq)]
pub struct RocketAction(pub TemplateFields);

/// Mattermost, by an incoming webhook.
#[derive(Clone, Debug, PartialEq)]
pub struct Mattermost {
    /// Where to post.
    pub url: Source,
    /// `channel`, `username`, `icon_url`, `icon_emoji`, `type`.
    pub texts: TemplateFields,
    /// The attachment when no others are listed.
    pub own: MattermostAttachment,
    /// Attachments.
    pub attachments: Vec<MattermostAttachment>,
    /// Shown beside the message on demand: a template.
    pub card: String,
    /// Priority (a template), whether somebody must confirm it, whether it is shown until then.
    pub priority: Option<(String, bool, bool)>,
}

/// An attachment of Mattermost.
#[derive(Clone, Debug, PartialEq)]
pub struct MattermostAttachment {
    /// By the names that Mattermost has for them.
    pub texts: TemplateFields,
    /// Its fields.
    pub fields: Vec<SlackField>,
}

/// Jira: an issue for each group.
#[derive(Clone, Debug, PartialEq)]
pub struct Jira {
    /// The API, `https://HOST/rest/api/2`.
    pub url: String,
    /// It is Atlassian's, which searches otherwise.
    pub is_cloud: bool,
    /// `project`, `issue_type`, `priority`, `reopen_transition`, `resolve_transition`, `wont_fix_resolution`.
    pub texts: TemplateFields,
    /// The title.
    pub summary: JiraText,
    /// Its text; with API v3 a document as JSON.
    pub description: JiraText,
    /// Templates.
    pub labels: Vec<String>,
    /// An issue that was closed no longer ago is opened again, minutes.
    pub reopen_minutes: i64,
    /// Further fields: every text in them is a template.
    pub custom: BTreeMap<String, Payload>,
}

/// A text of an issue.
#[derive(Clone, Debug, PartialEq)]
pub struct JiraText {
    /// A template.
    pub template: String,
    /// A known issue gets the new text.
    pub update: bool,
}

/// Amazon SNS.
#[derive(Clone, Debug, PartialEq)]
pub struct Sns {
    /// `api_url`, `topic_arn`, `phone_number`, `target_arn`, `subject`, `message`.
    pub texts: TemplateFields,
    /// Attributes of the message: names and values are templates.
    pub attributes: BTreeMap<String, String>,
}
