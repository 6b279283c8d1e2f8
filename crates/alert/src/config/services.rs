//! Parses receivers and their defaults from `global`. The less common integrations are in `other_receivers`.

use std::collections::BTreeMap;

use http_client::{Secret, Source};

use super::other_receivers::{self, ReceiverGlobals};
use super::receiver::{
    Discord, Email, EmailThreading, HttpConfigYaml, Integration, Opsgenie, PagerDuty, Payload, Receiver,
    Service, Slack, SlackAction, SlackField, Teams, Telegram, TemplateFields, Webhook,
};
use crate::fields::MappingReader;

/// Where apps post.
const SLACK_APP_URL: &str = "https://slack.com/api/chat.postMessage";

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
    slack_app_url: String,
    pagerduty_url: String,
    opsgenie_url: String,
    opsgenie_key: Option<Source>,
    telegram_url: String,
    telegram_token: Option<Source>,
    mail: Mail,
    pub(super) more: ReceiverGlobals,
}

/// What mails take that do not say otherwise.
struct Mail {
    from: String,
    hello: String,
    smarthost: Option<(String, u16)>,
    username: String,
    password: Option<Source>,
    secret: Option<Source>,
    identity: String,
    require_tls: bool,
    implicit_tls: Option<bool>,
    tls: HttpConfigYaml,
}

impl GlobalDefaults {
    pub(super) fn read(mut fields: MappingReader<'_>) -> Self {
        let slack_url = fields.secret_url("slack_api_url", "slack_api_url_file");
        let slack_token = fields.source("slack_app_token", "slack_app_token_file");
        let slack_app_url = fields.url("slack_app_url").unwrap_or_else(|| SLACK_APP_URL.into());
        // Whoever had an app's token in `http_config` names the app's URL here.
        let is_app = matches!(&slack_url, Some(Source::Inline(url)) if url.expose() == slack_app_url);
        if slack_url.is_some() && slack_token.is_some() && !is_app {
            let message = "at most one of slack_app_token/slack_app_token_file & slack_api_url/slack_api_url_file must be configured";
            fields.error("slack_app_token", message);
        }
        let mut url = |key: &str, default: &str| fields.url(key).unwrap_or_else(|| default.to_owned());
        let global = Self {
            slack_app_url,
            pagerduty_url: url("pagerduty_url", "https://events.pagerduty.com/v2/enqueue"),
            opsgenie_url: url("opsgenie_api_url", "https://api.opsgenie.com/"),
            telegram_url: url("telegram_api_url", "https://api.telegram.org"),
            slack_url,
            slack_token,
            resolve_timeout: fields.duration("resolve_timeout").unwrap_or(300_000),
            http: HttpConfigYaml::read(&mut fields, "http_config"),
            opsgenie_key: fields.source("opsgenie_api_key", "opsgenie_api_key_file"),
            telegram_token: fields.source("telegram_bot_token", "telegram_bot_token_file"),
            mail: Mail {
                from: fields.template("smtp_from").unwrap_or_default(),
                hello: fields.text("smtp_hello").unwrap_or_else(|| "localhost".into()),
                smarthost: host_port(&mut fields, "smtp_smarthost"),
                username: fields.text("smtp_auth_username").unwrap_or_default(),
                password: fields.source("smtp_auth_password", "smtp_auth_password_file"),
                secret: fields.source("smtp_auth_secret", "smtp_auth_secret_file"),
                identity: fields.text("smtp_auth_identity").unwrap_or_default(),
                require_tls: fields.bool("smtp_require_tls").unwrap_or(true),
                implicit_tls: fields.bool("smtp_force_implicit_tls"),
                tls: HttpConfigYaml::read(&mut fields, "smtp_tls_config"),
            },
            more: ReceiverGlobals::read(&mut fields),
        };
        fields.finish();
        global
    }
}

fn host_port(fields: &mut MappingReader<'_>, key: &str) -> Option<(String, u16)> {
    let text = fields.text(key).filter(|text| !text.is_empty())?;
    let found = text.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    match found {
        Some((host, port)) if !host.contains(':') || host.starts_with('[') && host.ends_with(']') => {
            Some((host.trim_matches(['[', ']']).to_owned(), port))
        }
        _ => {
            fields.error(key, format!("address {text}: expected a host and a numeric port"));
            None
        }
    }
}

/// What all integrations have.
pub(super) struct IntegrationOptions {
    send_resolved: bool,
    pub(super) timeout: Option<i64>,
    http: HttpConfigYaml,
}

impl IntegrationOptions {
    fn read(fields: &mut MappingReader<'_>, global: &GlobalDefaults, send_resolved: bool) -> Self {
        Self {
            send_resolved: fields.bool("send_resolved").unwrap_or(send_resolved),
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
                let mut inner = fields.inner(node, kind);
                let mut common = IntegrationOptions::read(&mut inner, global, send_resolved);
                let service = read(&mut inner, global, &mut common);
                inner.finish();
                let IntegrationOptions { send_resolved, timeout, http } = common;
                let name = format!("{}[{at}]", key.trim_end_matches("_configs"));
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
    let payload = fields.get("payload").map(|node| Payload(node.to_value()));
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
    let app_url = fields.url("app_url").unwrap_or_else(|| global.slack_app_url.clone());
    if own_url.is_some() && own_token.is_some() {
        let message = "at most one of api_url/api_url_file & app_token/app_token_file must be configured";
        fields.error("app_token", message);
    }
    let is_authorized = fields.get("http_config").is_some_and(|http| http.get("authorization").is_some());
    if is_authorized && own_token.is_some() {
        fields.error("app_token", "http authorization can't be set when using Slack App tokens");
    }
    let updates = fields.bool("update_message") == Some(true);
    let is_app = |url: &Source| matches!(url, Source::Inline(url) if url.expose() == SLACK_APP_URL);
    if updates && !own_url.as_ref().is_some_and(is_app) {
        let message = "update_message can only be used with bot tokens. api_url must be set to https://slack.com/api/chat.postMessage";
        fields.error("update_message", message);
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

/// The mappings of a list.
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
    nodes.iter().map(item).collect()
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
    if let Some(node) = fields.get("details") {
        let given = node.to_value();
        details.extend(
            given.entries().into_iter().flatten().map(|(key, value)| (key.clone(), Payload(value.clone()))),
        );
    }
    let is_v1 = service.is_some();
    Some(Service::PagerDuty(Box::new(PagerDuty {
        url: fields.url("url").unwrap_or_else(|| global.pagerduty_url.clone()),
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

fn email(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    common: &mut IntegrationOptions,
) -> Option<Service> {
    let mail = &global.mail;
    common.http = HttpConfigYaml::read(fields, "tls_config").or(&mail.tls);
    let texts = TemplateFields::read(
        fields,
        &[
            ("to", ""),
            ("from", &mail.from),
            ("html", r#"{{ template "email.default.html" . }}"#),
            ("text", ""),
        ],
    );
    if texts.get("to").is_empty() {
        fields.error("to", "missing to address in email config");
    }
    if texts.get("from").is_empty() {
        fields.error("from", "no global SMTP from set");
    }
    let mut headers = BTreeMap::new();
    for (name, value) in fields.text_map("headers") {
        let name = canonical_header(&name);
        if let Err(error) = crate::templates::check(&value) {
            fields.error("headers", format!("{name}: {error}"));
        }
        if headers.insert(name.clone(), value).is_some() {
            fields.error("headers", format!("duplicate header {} in email config", golang::quote(&name)));
        }
    }
    let threading = threading(fields, &headers);
    let smarthost = host_port(fields, "smarthost").or(mail.smarthost.clone());
    if smarthost.is_none() {
        fields.error("smarthost", "no global SMTP smarthost set");
    }
    let or = |text: Option<String>, other: &str| {
        text.filter(|text| !text.is_empty()).unwrap_or_else(|| other.to_owned())
    };
    Some(Service::Email(Box::new(Email {
        texts,
        headers,
        threading,
        hello: or(fields.text("hello"), &mail.hello),
        username: or(fields.text("auth_username"), &mail.username),
        password: fields.source("auth_password", "auth_password_file").or(mail.password.clone()),
        secret: fields.source("auth_secret", "auth_secret_file").or(mail.secret.clone()),
        identity: or(fields.text("auth_identity"), &mail.identity),
        require_tls: fields.bool("require_tls").unwrap_or(mail.require_tls),
        implicit_tls: fields.bool("force_implicit_tls").or(mail.implicit_tls),
        smarthost: smarthost?,
    })))
}

/// `message-id` as `Message-Id`.
fn canonical_header(name: &str) -> String {
    let word = |word: &str| {
        let mut chars = word.chars();
        let first = chars.next().map(|c| c.to_ascii_uppercase());
        first.into_iter().chain(chars.map(|c| c.to_ascii_lowercase())).collect::<String>()
    };
    name.split('-').map(word).collect::<Vec<_>>().join("-")
}

fn threading(fields: &mut MappingReader<'_>, headers: &BTreeMap<String, String>) -> EmailThreading {
    let Some(mut inner) = fields.section("threading", "config.ThreadingConfig") else {
        return EmailThreading::Off;
    };
    let enabled = inner.bool("enabled").unwrap_or(false);
    let by = inner.text("thread_by_date").unwrap_or_default();
    if enabled {
        for header in ["References", "In-Reply-To"].iter().filter(|header| headers.contains_key(**header)) {
            let message =
                format!("conflicting configuration: threading.enabled conflicts with custom {header} header");
            inner.error("enabled", message);
        }
        if !matches!(by.as_str(), "none" | "daily") {
            inner.error("thread_by_date", "threading.thread_by_date must be either 'none' or 'daily'");
        }
    }
    inner.finish();
    match (enabled, by.as_str()) {
        (false, _) => EmailThreading::Off,
        (true, "daily") => EmailThreading::Daily,
        (true, _) => EmailThreading::ByGroup,
    }
}

pub(super) fn webhook_url(fields: &mut MappingReader<'_>) -> Option<Source> {
    let url = fields.secret_url("webhook_url", "webhook_url_file");
    if url.is_none() {
        fields.error("webhook_url", "one of webhook_url or webhook_url_file must be configured");
    }
    url
}

fn teams(fields: &mut MappingReader<'_>, _: &GlobalDefaults, _: &mut IntegrationOptions) -> Option<Service> {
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
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let token = fields.source("bot_token", "bot_token_file").or(global.telegram_token.clone());
    if token.is_none() {
        fields.error("bot_token", "missing bot_token or bot_token_file on telegram_config");
    }
    let chat = fields.source("chat_id", "chat_id_file");
    match &chat {
        None => fields.error("chat_id", "missing chat_id or chat_id_file on telegram_config"),
        Some(Source::Inline(id)) if id.expose().parse::<i64>().is_err() => {
            fields.error("chat_id", "chat_id must be an integer");
        }
        Some(_) => {}
    }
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

fn opsgenie(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let key = fields.source("api_key", "api_key_file").or(global.opsgenie_key.clone());
    if key.is_none() {
        fields.error("api_key", "no global OpsGenie API Key set either inline or in a file");
    }
    let mut url = fields.url("api_url").unwrap_or_else(|| global.opsgenie_url.clone());
    if !url.ends_with('/') {
        url.push('/');
    }
    let details = fields.text_map("details");
    for (name, text) in &details {
        if let Err(error) = crate::templates::check(text) {
            fields.error("details", format!("{name}: {error}"));
        }
    }
    let responders = items(fields, "responders", |inner| {
        let texts = TemplateFields::read(inner, &[("id", ""), ("name", ""), ("username", ""), ("type", "")]);
        if ["id", "name", "username"].iter().all(|key| texts.get(key).is_empty()) {
            inner.error(
                "id",
                "opsGenieConfig responder has to have at least one of id, username or name specified",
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
