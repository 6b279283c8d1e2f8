//! Parses receivers and their defaults from `global`. The less common integrations are in `other_receivers`.

use std::collections::BTreeMap;

use golang::yaml::Kind;
use http_client::{Secret, Source};

use super::email::{SmtpDefaults, email};
use super::other_receivers::{self, ReceiverGlobals};
use super::receiver::{
    Discord, HttpConfigYaml, Integration, Opsgenie, PagerDuty, Payload, Receiver, Service, Slack,
    SlackAction, SlackField, Teams, Telegram, TemplateFields, Webhook,
};
use crate::fields::MappingReader;

/// Where apps post.
pub(super) const SLACK_APP_URL: &str = "https://slack.com/api/chat.postMessage";

const SLACK_TEXTS: [(&str, &str); 15] = [
    ("channel", ""),
    ("username", r#"{{ template "slack.default.username" . }}"#),
    ("color", r#"{{ template "slack.default.color" . }}"#),
    ("title", r#"{{ template "slack.default.title" . }}"#),
    ("title_link", r#"{{ template "slack.default.titlelink" . }}"#),
    ("pretext", r#"{{ template "slack.default.pretext" . }}"#),
    ("text", r#"{{ template "slack.default.text" . }}"#),
    ("message_text", ""),
    ("footer", r#"{{ template "slack.default.footer" . }}"#),
    ("fallback", r#"{{ template "slack.default.fallback" . }}"#),
    ("callback_id", r#"{{ template "slack.default.callbackid" . }}"#),
    ("icon_emoji", r#"{{ template "slack.default.iconemoji" . }}"#),
    ("icon_url", r#"{{ template "slack.default.iconurl" . }}"#),
    ("image_url", ""),
    ("thumb_url", ""),
];

const PAGERDUTY_TEXTS: [(&str, &str); 8] = [
    ("description", r#"{{ template "pagerduty.default.description" .}}"#),
    ("client", r#"{{ template "pagerduty.default.client" . }}"#),
    ("client_url", r#"{{ template "pagerduty.default.clientURL" . }}"#),
    ("source", ""),
    ("severity", "error"),
    ("class", ""),
    ("component", ""),
    ("group", ""),
];

const PAGERDUTY_DETAILS: [(&str, &str); 4] = [
    ("firing", "{{ .Alerts.Firing | toJson }}"),
    ("resolved", "{{ .Alerts.Resolved | toJson }}"),
    ("num_firing", "{{ .Alerts.Firing | len }}"),
    ("num_resolved", "{{ .Alerts.Resolved | len }}"),
];

const OPSGENIE_TEXTS: [(&str, &str); 8] = [
    ("message", r#"{{ template "opsgenie.default.message" . }}"#),
    ("description", r#"{{ template "opsgenie.default.description" . }}"#),
    ("source", r#"{{ template "opsgenie.default.source" . }}"#),
    ("entity", ""),
    ("actions", ""),
    ("tags", ""),
    ("note", ""),
    ("priority", ""),
];

/// What receivers take that do not say otherwise.
pub(super) struct GlobalDefaults {
    pub(super) resolve_timeout: i64,
    http: HttpConfigYaml,
    slack_url: Option<Source>,
    slack_token: Option<Source>,
    slack_app_url: Option<String>,
    pagerduty_url: Option<String>,
    opsgenie_url: Option<String>,
    opsgenie_key: Option<Source>,
    telegram_url: String,
    telegram_token: Option<Source>,
    pub(super) smtp: SmtpDefaults,
    pub(super) more: ReceiverGlobals,
}

impl GlobalDefaults {
    pub(super) fn read(mut fields: MappingReader<'_>) -> Self {
        let slack_url = fields.secret_url("slack_api_url", "slack_api_url_file");
        let slack_token = fields.source("slack_app_token", "slack_app_token_file");
        let slack_app_url = fields.url_or("slack_app_url", SLACK_APP_URL);
        // Whoever had an app's token in `http_config` names the app's URL here.
        let is_app =
            matches!(&slack_url, Some(Source::Inline(url)) if Some(url.expose()) == slack_app_url.as_deref());
        if slack_url.is_some() && slack_token.is_some() && !is_app {
            let message = "at most one of slack_app_token/slack_app_token_file & slack_api_url/slack_api_url_file must be configured";
            fields.error("slack_app_token", message);
        }
        let mut resolve_timeout = fields.duration("resolve_timeout").unwrap_or(300_000);
        if fields.is_null("resolve_timeout") {
            resolve_timeout = 0;
            fields.warn(
                "resolve_timeout",
                "resolve_timeout has no value: alerts without an end resolve at once",
            );
        }
        let global = Self {
            slack_app_url,
            pagerduty_url: fields.url_or("pagerduty_url", "https://events.pagerduty.com/v2/enqueue"),
            opsgenie_url: fields.url_or("opsgenie_api_url", "https://api.opsgenie.com/"),
            telegram_url: fields.url("telegram_api_url").unwrap_or_else(|| "https://api.telegram.org".into()),
            slack_url,
            slack_token,
            resolve_timeout,
            http: HttpConfigYaml::read(&mut fields, "http_config"),
            opsgenie_key: fields.source("opsgenie_api_key", "opsgenie_api_key_file"),
            telegram_token: fields.source("telegram_bot_token", "telegram_bot_token_file"),
            smtp: SmtpDefaults::read(&mut fields),
            more: ReceiverGlobals::read(&mut fields),
        };
        fields.finish();
        global
    }
}

/// The URL of a service's API: the receiver's own, or the global one, which null may have removed.
pub(super) fn api_url(
    fields: &mut MappingReader<'_>,
    key: &str,
    global: Option<&String>,
    service: &str,
) -> String {
    fields.url(key).or(global.cloned()).unwrap_or_else(|| {
        fields.error(key, format!("no global {service} URL set"));
        String::new()
    })
}

/// What all integrations have.
pub(super) struct IntegrationOptions {
    send_resolved: bool,
    pub(super) timeout: Option<i64>,
    pub(super) http: HttpConfigYaml,
}

impl IntegrationOptions {
    fn read(fields: &mut MappingReader<'_>, global: &GlobalDefaults, send_resolved: bool) -> Self {
        Self {
            send_resolved: fields.bool_or("send_resolved", send_resolved),
            timeout: None,
            http: HttpConfigYaml::read(fields, "http_config").or(&global.http),
        }
    }
}

type ReadService = fn(&mut MappingReader<'_>, &GlobalDefaults, &mut IntegrationOptions) -> Option<Service>;

/// Key, upstream's type, whether it is told when alerts end unless it says otherwise, and how it is read.
const KINDS: [(&str, &str, bool, ReadService); 18] = [
    ("webhook_configs", "webhook.plain", true, webhook),
    ("slack_configs", "slack.plain", false, slack),
    ("pagerduty_configs", "pagerduty.plain", true, pagerduty),
    ("email_configs", "email.plain", false, email),
    ("msteamsv2_configs", "msteamsv2.plain", true, teams),
    ("telegram_configs", "telegram.plain", true, telegram),
    ("opsgenie_configs", "opsgenie.plain", true, opsgenie),
    ("discord_configs", "discord.plain", true, discord),
    ("pushover_configs", "pushover.plain", true, other_receivers::pushover),
    ("victorops_configs", "config.plain", true, other_receivers::victorops),
    ("sns_configs", "sns.plain", true, other_receivers::sns),
    ("webex_configs", "config.plain", true, other_receivers::webex),
    ("wechat_configs", "config.plain", false, other_receivers::wechat),
    ("msteams_configs", "msteams.plain", true, other_receivers::old_teams),
    ("jira_configs", "jira.plain", true, other_receivers::jira),
    ("rocketchat_configs", "rocketchat.plain", false, other_receivers::rocketchat),
    ("mattermost_configs", "mattermost.plain", true, other_receivers::mattermost),
    ("incidentio_configs", "incidentio.plain", true, other_receivers::incidentio),
];

impl Receiver {
    pub(super) fn read(mut fields: MappingReader<'_>, global: &GlobalDefaults) -> Self {
        let name = fields.text("name").unwrap_or_default();
        if name.is_empty() {
            fields.error("name", "missing name in receiver");
        }
        let mut labels = fields.text_map("labels");
        if labels.insert("name".into(), name.clone()).is_some_and(|old| old != name) {
            let quoted = golang::quote(&name);
            fields.error("labels", format!("receiver label \"name\" must match receiver name {quoted}"));
        }
        let mut integrations = Vec::new();
        for (key, kind, send_resolved, read) in KINDS {
            for (at, node) in fields.list(key).unwrap_or_default().iter().enumerate() {
                let service_name = key.trim_end_matches("_configs");
                // For these four, Alertmanager's loader takes null for the defaults.
                if node.kind == Kind::Null
                    && !["slack", "opsgenie", "wechat", "rocketchat"].contains(&service_name)
                {
                    fields.error_at(node, format!("missing {service_name} config"));
                    continue;
                }
                let mut inner = fields.inner(node, kind);
                let mut common = IntegrationOptions::read(&mut inner, global, send_resolved);
                let service = read(&mut inner, global, &mut common);
                inner.finish();
                let IntegrationOptions { send_resolved, timeout, http } = common;
                let name = format!("{service_name}[{at}]");
                integrations.extend(service.map(|service| Integration {
                    name,
                    send_resolved,
                    timeout,
                    http,
                    service,
                }));
            }
        }
        fields.finish();
        Self { name, labels, integrations }
    }
}

fn webhook(
    fields: &mut MappingReader<'_>,
    _: &GlobalDefaults,
    common: &mut IntegrationOptions,
) -> Option<Service> {
    common.timeout = fields.timeout("timeout");
    let max_alerts = usize::try_from(fields.int("max_alerts")).unwrap_or(0);
    let payload = fields.get("payload").map(|node| Payload::read(fields, "payload", node));
    let url = fields.secret_url("url", "url_file");
    if url.is_none() {
        fields.error("url", "one of url or url_file must be configured");
    }
    Some(Service::Webhook(Webhook { url: url?, max_alerts, payload }))
}

fn slack(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    common: &mut IntegrationOptions,
) -> Option<Service> {
    common.timeout = fields.timeout("timeout");
    let own_url = fields.secret_url("api_url", "api_url_file");
    let own_token = fields.source("app_token", "app_token_file");
    let app_url = api_url(fields, "app_url", global.slack_app_url.as_ref(), "Slack App");
    if own_url.is_some() && own_token.is_some() {
        let message = "at most one of api_url/api_url_file & app_token/app_token_file must be configured";
        fields.error("app_token", message);
    }
    let is_authorized = fields.has_authorization();
    if is_authorized && own_token.is_some() {
        fields.error("app_token", "http authorization can't be set when using Slack App tokens");
    }
    let others = global.slack_token.clone().filter(|_| own_url.is_none() && !is_authorized);
    let token = own_token.or(others);
    let url = match &token {
        Some(_) => Some(Source::Inline(Secret::new(app_url))),
        None => own_url.or(global.slack_url.clone()),
    };
    if url.is_none() {
        fields.error("api_url", "no Slack API URL nor App token set either inline or in a file");
    }
    let updates = fields.bool("update_message") == Some(true);
    let is_app = |url: &Source| matches!(url, Source::Inline(url) if url.expose() == SLACK_APP_URL);
    if updates && !url.as_ref().is_some_and(is_app) {
        let message = "update_message can only be used with bot tokens. api_url must be set to https://slack.com/api/chat.postMessage";
        fields.error("update_message", message);
    }
    if fields.bool_or("post_updates_to_thread", false) {
        fields.reader.not_active("slack_configs: post_updates_to_thread");
    }
    let short = fields.bool("short_fields").unwrap_or(false);
    let slack = Slack {
        token,
        texts: TemplateFields::read(fields, &SLACK_TEXTS),
        fields: items(fields, "fields", |inner| {
            let texts = TemplateFields::read(inner, &[("title", ""), ("value", "")]);
            for key in ["title", "value"].iter().filter(|key| texts.get(key).is_empty()) {
                inner.error(key, format!("missing {key} in Slack field configuration"));
            }
            SlackField { texts, short: inner.bool("short").unwrap_or(short) }
        }),
        actions: items(fields, "actions", slack_action),
        link_names: fields.bool("link_names").unwrap_or(false),
        mrkdwn_in: fields.texts("mrkdwn_in").unwrap_or_default(),
        url: url?,
        updates,
    };
    Some(Service::Slack(Box::new(slack)))
}

fn slack_action(inner: &mut MappingReader<'_>) -> SlackAction {
    let keys = [("type", ""), ("text", ""), ("url", ""), ("style", ""), ("name", ""), ("value", "")];
    let mut texts = TemplateFields::read(inner, &keys);
    for key in ["type", "text"].iter().filter(|key| texts.get(key).is_empty()) {
        inner.error(key, format!("missing {key} in Slack action configuration"));
    }
    let mut confirm = inner.section("confirm", "config.plain").map(|mut confirm| {
        let texts = TemplateFields::read(
            &mut confirm,
            &[("text", ""), ("title", ""), ("ok_text", ""), ("dismiss_text", "")],
        );
        if texts.get("text").is_empty() {
            confirm.error("text", "missing text in Slack confirmation configuration");
        }
        confirm.finish();
        texts
    });
    if !texts.get("url").is_empty() {
        // A link does nothing else.
        texts.0.retain(|key, _| !matches!(*key, "name" | "value"));
        confirm = None;
    } else if texts.get("name").is_empty() {
        inner.error("name", "missing name or url in Slack action configuration");
    }
    SlackAction { texts, confirm }
}

/// The mappings of a list, without null items.
pub(super) fn items<T>(
    fields: &mut MappingReader<'_>,
    key: &str,
    mut read: impl FnMut(&mut MappingReader<'_>) -> T,
) -> Vec<T> {
    let nodes = fields.list(key).unwrap_or_default();
    let item = |node| {
        let mut inner = fields.inner(node, "config.plain");
        let item = read(&mut inner);
        inner.finish();
        item
    };
    nodes.iter().filter(|node| node.kind != Kind::Null).map(item).collect()
}

fn pagerduty(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    common: &mut IntegrationOptions,
) -> Option<Service> {
    common.timeout = fields.timeout("timeout");
    let service = fields.source("service_key", "service_key_file");
    let routing = fields.source("routing_key", "routing_key_file");
    if service.is_none() && routing.is_none() {
        fields.error("routing_key", "missing service or routing key in PagerDuty config");
    }
    let mut texts = TemplateFields::read(fields, &PAGERDUTY_TEXTS);
    if texts.get("source").is_empty() {
        texts.0.insert("source", texts.get("client").to_owned());
    }
    let mut details: BTreeMap<String, Payload> =
        PAGERDUTY_DETAILS.iter().map(|(key, text)| ((*key).to_owned(), Payload((*text).into()))).collect();
    details.extend(Payload::read_map(fields, "details"));
    let is_v1 = service.is_some();
    Some(Service::PagerDuty(Box::new(PagerDuty {
        url: api_url(fields, "url", global.pagerduty_url.as_ref(), "PagerDuty"),
        is_v1,
        texts,
        details,
        images: items(fields, "images", |inner| {
            TemplateFields::read(inner, &[("src", ""), ("alt", ""), ("href", "")])
        }),
        links: items(fields, "links", |inner| TemplateFields::read(inner, &[("href", ""), ("text", "")])),
        key: service.or(routing)?,
    })))
}

pub(super) fn webhook_url(fields: &mut MappingReader<'_>) -> Option<Source> {
    let url = fields.secret_url("webhook_url", "webhook_url_file");
    if url.is_none() {
        fields.error("webhook_url", "one of webhook_url or webhook_url_file must be configured");
    }
    url
}

fn teams(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    common: &mut IntegrationOptions,
) -> Option<Service> {
    // Unlike all other integrations, this one adds the global proxy to its own `http_config`.
    common.http.inherit_proxy(&global.http);
    let keys = [
        ("title", r#"{{ template "msteamsv2.default.title" . }}"#),
        ("text", r#"{{ template "msteamsv2.default.text" . }}"#),
    ];
    let texts = TemplateFields::read(fields, &keys);
    Some(Service::Teams(Teams { texts, url: webhook_url(fields)? }))
}

fn discord(
    fields: &mut MappingReader<'_>,
    _: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let keys = [
        ("title", r#"{{ template "discord.default.title" . }}"#),
        ("message", r#"{{ template "discord.default.message" . }}"#),
        ("content", ""),
    ];
    let texts = TemplateFields::read(fields, &keys);
    let username = fields.text("username").unwrap_or_default();
    let avatar = fields.text("avatar_url").unwrap_or_default();
    Some(Service::Discord(Discord { texts, username, avatar, url: webhook_url(fields)? }))
}

fn telegram(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    common: &mut IntegrationOptions,
) -> Option<Service> {
    common.timeout = fields.timeout("timeout");
    let token = fields.source("bot_token", "bot_token_file").or(global.telegram_token.clone());
    if token.is_none() {
        fields.error("bot_token", "missing bot_token or bot_token_file on telegram_config");
    }
    let chat = chat_id(fields);
    let parse_mode = fields.text("parse_mode").unwrap_or_else(|| "HTML".into());
    if !matches!(parse_mode.as_str(), "" | "Markdown" | "MarkdownV2" | "HTML") {
        let message =
            "unknown parse_mode on telegram_config, must be Markdown, MarkdownV2, HTML or empty string";
        fields.error("parse_mode", message);
    }
    Some(Service::Telegram(Telegram {
        url: fields.url("api_url").unwrap_or_else(|| global.telegram_url.clone()),
        thread: fields.int("message_thread_id"),
        texts: TemplateFields::read(fields, &[("message", r#"{{ template "telegram.default.message" . }}"#)]),
        silent: fields.bool("disable_notifications").unwrap_or(false),
        parse_mode,
        token: token?,
        chat: chat?,
    }))
}

fn chat_id(fields: &mut MappingReader<'_>) -> Option<Source> {
    let quoted = fields.get("chat_id").and_then(|node| match &node.kind {
        Kind::Text(text) if text.is_empty() => Some(0),
        Kind::Text(text) => text.parse().ok(),
        _ => None,
    });
    match (quoted.unwrap_or_else(|| fields.int("chat_id")), fields.path("chat_id_file")) {
        (0, Some(file)) => return Some(Source::File(file)),
        (0, None) => fields.error("chat_id", "missing chat_id or chat_id_file on telegram_config"),
        (id, None) => return Some(Source::Inline(Secret::new(id.to_string()))),
        (_, Some(_)) => {
            fields.error("chat_id_file", "at most one of chat_id & chat_id_file must be configured")
        }
    }
    None
}

fn opsgenie(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let key = fields.source("api_key", "api_key_file").or(global.opsgenie_key.clone());
    if key.is_none() {
        fields.error("api_key", "no global OpsGenie API Key set either inline or in a file");
    }
    let mut url = api_url(fields, "api_url", global.opsgenie_url.as_ref(), "OpsGenie");
    if !url.ends_with('/') {
        url.push('/');
    }
    let details = fields.template_map("details");
    let responders = items(fields, "responders", |inner| {
        let texts = TemplateFields::read(inner, &[("id", ""), ("name", ""), ("username", ""), ("type", "")]);
        if ["id", "name", "username"].iter().all(|key| texts.get(key).is_empty()) {
            inner.error(
                "id",
                "opsGenieConfig responder has to have at least one of id, username or name specified",
            );
        }
        if let Err(error) = crate::templates::check(texts.get("type")) {
            inner.error(
                "type",
                format!("opsGenieConfig responder type contains invalid template syntax: {error}"),
            );
        }
        let kind = texts.get("type").to_lowercase();
        if !kind.contains("{{")
            && !matches!(kind.as_str(), "team" | "teams" | "user" | "escalation" | "schedule")
        {
            let message = "opsGenieConfig responder type does not match valid options ^(team|teams|user|escalation|schedule)$";
            inner.error("type", message);
        }
        texts
    });
    Some(Service::Opsgenie(Box::new(Opsgenie {
        url,
        texts: TemplateFields::read(fields, &OPSGENIE_TEXTS),
        details,
        responders,
        update: fields.bool("update_alerts").unwrap_or(false),
        key: key?,
    })))
}
