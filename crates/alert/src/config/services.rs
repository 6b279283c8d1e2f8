//! Parses receivers and their defaults from `global`. The less common integrations are in
//! `other_receivers`.

use std::collections::BTreeMap;

use golang::yaml::{Kind, Node};
use http_client::{Secret, Source};

use super::email::{SmtpDefaults, read_email_config};
use super::other_receivers::{self, ReceiverGlobals};
use super::receiver::{
    Discord, HttpConfigYaml, Integration, Opsgenie, PagerDuty, Payload, Receiver, Service, Slack,
    SlackAction, SlackField, Teams, Telegram, TemplateFields, Webhook,
};
use crate::yaml_reader::MappingReader;

/// The URL to which Slack apps post messages.
pub(super) const SLACK_APP_URL: &str = "https://slack.com/api/chat.postMessage";

const SLACK_TEXTS: [(&str, &str); 15] = [
    ("channel", ""),
    ("username", r#"{{ template "slack.default.username" . }}"#),
    ("color", r#"{{ template "slack.default.color" . }}"#),
    ("title", r#"{{ template "slack.default.title" . }}"#),
    (
        "title_link",
        r#"{{ template "slack.default.titlelink" . }}"#,
    ),
    ("pretext", r#"{{ template "slack.default.pretext" . }}"#),
    ("text", r#"{{ template "slack.default.text" . }}"#),
    ("message_text", ""),
    ("footer", r#"{{ template "slack.default.footer" . }}"#),
    ("fallback", r#"{{ template "slack.default.fallback" . }}"#),
    (
        "callback_id",
        r#"{{ template "slack.default.callbackid" . }}"#,
    ),
    (
        "icon_emoji",
        r#"{{ template "slack.default.iconemoji" . }}"#,
    ),
    ("icon_url", r#"{{ template "slack.default.iconurl" . }}"#),
    ("image_url", ""),
    ("thumb_url", ""),
];

const PAGERDUTY_TEXTS: [(&str, &str); 8] = [
    (
        "description",
        r#"{{ template "pagerduty.default.description" .}}"#,
    ),
    ("client", r#"{{ template "pagerduty.default.client" . }}"#),
    (
        "client_url",
        r#"{{ template "pagerduty.default.clientURL" . }}"#,
    ),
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
    (
        "description",
        r#"{{ template "opsgenie.default.description" . }}"#,
    ),
    ("source", r#"{{ template "opsgenie.default.source" . }}"#),
    ("entity", ""),
    ("actions", ""),
    ("tags", ""),
    ("note", ""),
    ("priority", ""),
];

/// The `global` section: defaults for the settings that receivers omit.
#[derive(Clone)]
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
    pub(super) other_receivers: ReceiverGlobals,
}

impl GlobalDefaults {
    pub(super) fn read_from_yaml(mut fields: MappingReader<'_>) -> Self {
        let slack_url = fields.read_secret_url("slack_api_url", "slack_api_url_file");
        let slack_token =
            fields.read_inline_or_file_secret("slack_app_token", "slack_app_token_file");
        let slack_app_url = fields.read_url_or_default("slack_app_url", SLACK_APP_URL);
        // `slack_api_url` may accompany a Slack app token if it equals `slack_app_url`, because
        // configurations that keep the token in `http_config` set it to that value.
        let is_app = matches!(&slack_url, Some(Source::Inline(url)) if Some(url.expose()) == slack_app_url.as_deref());
        if slack_url.is_some() && slack_token.is_some() && !is_app {
            let message = "at most one of slack_app_token/slack_app_token_file & slack_api_url/slack_api_url_file must be configured";
            fields.report_error("slack_app_token", message);
        }

        let mut resolve_timeout = fields.read_duration("resolve_timeout").unwrap_or(300_000);
        if fields.is_null("resolve_timeout") {
            resolve_timeout = 0;
            fields.report_warning(
                "resolve_timeout",
                "resolve_timeout has no value: alerts without an end resolve at once",
            );
        }

        let global = Self {
            slack_app_url,
            pagerduty_url: fields
                .read_url_or_default("pagerduty_url", "https://events.pagerduty.com/v2/enqueue"),
            opsgenie_url: fields
                .read_url_or_default("opsgenie_api_url", "https://api.opsgenie.com/"),
            telegram_url: fields
                .read_url("telegram_api_url")
                .unwrap_or_else(|| "https://api.telegram.org".into()),
            slack_url,
            slack_token,
            resolve_timeout,
            http: HttpConfigYaml::read_from_yaml(&mut fields, "http_config"),
            opsgenie_key: fields
                .read_inline_or_file_secret("opsgenie_api_key", "opsgenie_api_key_file"),
            telegram_token: fields
                .read_inline_or_file_secret("telegram_bot_token", "telegram_bot_token_file"),
            smtp: SmtpDefaults::read_from_yaml(&mut fields),
            other_receivers: ReceiverGlobals::read_from_yaml(&mut fields),
        };
        fields.report_unknown_keys();
        global
    }

    /// Returns these defaults without anything that authenticates.
    pub(super) fn without_credentials(&self) -> Self {
        Self {
            http: self.http.without_credentials(),
            slack_url: None,
            slack_token: None,
            opsgenie_key: None,
            telegram_token: None,
            smtp: self.smtp.without_credentials(),
            other_receivers: self.other_receivers.without_credentials(),
            ..self.clone()
        }
    }
}

/// Whether the settings of an integration decide who gets or can read its requests.
fn chooses_destination(integration: &Node) -> bool {
    const KEYS: [&str; 9] = [
        "url",
        "url_file",
        "api_url",
        "api_url_file",
        "app_url",
        "webhook_url",
        "webhook_url_file",
        "smarthost",
        "tls_config",
    ];
    let has_any = |node: &Node, keys: &[&str]| keys.iter().any(|key| node.get(key).is_some());
    has_any(integration, &KEYS)
        || (integration.get("http_config"))
            .is_some_and(|http| has_any(http, &["proxy_url", "tls_config", "http_headers"]))
}

/// Reads the URL of a service's API: the receiver's own, or else the global one. Reports an error
/// if the global one is needed but was set to null.
pub(super) fn read_receiver_or_global_api_url(
    fields: &mut MappingReader<'_>,
    key: &str,
    global: Option<&String>,
    service: &str,
) -> String {
    fields.read_url(key).or(global.cloned()).unwrap_or_else(|| {
        fields.report_error(key, format!("no global {service} URL set"));
        String::new()
    })
}

/// The settings common to all integrations.
pub(super) struct IntegrationOptions {
    send_resolved: bool,
    pub(super) timeout: Option<i64>,
    pub(super) http: HttpConfigYaml,
}

impl IntegrationOptions {
    fn read_from_yaml(
        fields: &mut MappingReader<'_>,
        global: &GlobalDefaults,
        default_send_resolved: bool,
    ) -> Self {
        Self {
            send_resolved: fields.read_bool_or_default("send_resolved", default_send_resolved),
            timeout: None,
            http: HttpConfigYaml::read_from_yaml(fields, "http_config")
                .or_global_http_config(&global.http),
        }
    }
}

type ReadService =
    fn(&mut MappingReader<'_>, &GlobalDefaults, &mut IntegrationOptions) -> Option<Service>;

/// For each kind of integration: its configuration key, upstream's type name, the default of
/// `send_resolved`, and its parser.
const INTEGRATION_KINDS: [(&str, &str, bool, ReadService); 18] = [
    (
        "webhook_configs",
        "webhook.plain",
        true,
        read_webhook_config,
    ),
    ("slack_configs", "slack.plain", false, read_slack_config),
    (
        "pagerduty_configs",
        "pagerduty.plain",
        true,
        read_pagerduty_config,
    ),
    ("email_configs", "email.plain", false, read_email_config),
    (
        "msteamsv2_configs",
        "msteamsv2.plain",
        true,
        read_teams_config,
    ),
    (
        "telegram_configs",
        "telegram.plain",
        true,
        read_telegram_config,
    ),
    (
        "opsgenie_configs",
        "opsgenie.plain",
        true,
        read_opsgenie_config,
    ),
    (
        "discord_configs",
        "discord.plain",
        true,
        read_discord_config,
    ),
    (
        "pushover_configs",
        "pushover.plain",
        true,
        other_receivers::read_pushover_config,
    ),
    (
        "victorops_configs",
        "config.plain",
        true,
        other_receivers::read_victorops_config,
    ),
    (
        "sns_configs",
        "sns.plain",
        true,
        other_receivers::read_sns_config,
    ),
    (
        "webex_configs",
        "config.plain",
        true,
        other_receivers::read_webex_config,
    ),
    (
        "wechat_configs",
        "config.plain",
        false,
        other_receivers::read_wechat_config,
    ),
    (
        "msteams_configs",
        "msteams.plain",
        true,
        other_receivers::read_legacy_teams_config,
    ),
    (
        "jira_configs",
        "jira.plain",
        true,
        other_receivers::read_jira_config,
    ),
    (
        "rocketchat_configs",
        "rocketchat.plain",
        false,
        other_receivers::read_rocketchat_config,
    ),
    (
        "mattermost_configs",
        "mattermost.plain",
        true,
        other_receivers::read_mattermost_config,
    ),
    (
        "incidentio_configs",
        "incidentio.plain",
        true,
        other_receivers::read_incidentio_config,
    ),
];

impl Receiver {
    /// Reads a receiver. Its integrations that choose their destination inherit from `for_own_destination`.
    pub(super) fn read_from_yaml(
        mut fields: MappingReader<'_>,
        global: &GlobalDefaults,
        for_own_destination: &GlobalDefaults,
    ) -> Self {
        let name = fields.read_string("name").unwrap_or_default();
        if name.is_empty() {
            fields.report_error("name", "missing name in receiver");
        }
        let mut labels = fields.read_string_map("labels");
        if labels
            .insert("name".into(), name.clone())
            .is_some_and(|old| old != name)
        {
            let quoted = golang::quote_go_string(&name);
            fields.report_error(
                "labels",
                format!("receiver label \"name\" must match receiver name {quoted}"),
            );
        }

        let mut integrations = Vec::new();
        for (key, go_type, send_resolved, read) in INTEGRATION_KINDS {
            for (index, node) in fields.read_list(key).unwrap_or_default().iter().enumerate() {
                let service_name = key.trim_end_matches("_configs");
                // A null entry is an error, except for Slack, Opsgenie, WeChat and Rocket.Chat,
                // where Alertmanager's loader treats it as an entry with default values.
                if node.kind == Kind::Null
                    && !["slack", "opsgenie", "wechat", "rocketchat"].contains(&service_name)
                {
                    fields.report_error_at(node, format!("missing {service_name} config"));
                    continue;
                }

                let global = match chooses_destination(node) {
                    true => for_own_destination,
                    false => global,
                };
                let mut inner = fields.nested_reader(node, go_type);
                let mut options =
                    IntegrationOptions::read_from_yaml(&mut inner, global, send_resolved);
                let service = read(&mut inner, global, &mut options);
                inner.report_unknown_keys();

                let IntegrationOptions {
                    send_resolved,
                    timeout,
                    http,
                } = options;
                let name = format!("{service_name}[{index}]");
                integrations.extend(service.map(|service| Integration {
                    name,
                    send_resolved,
                    timeout,
                    http,
                    service,
                }));
            }
        }

        fields.report_unknown_keys();
        Self {
            name,
            labels,
            integrations,
        }
    }
}

fn read_webhook_config(
    fields: &mut MappingReader<'_>,
    _: &GlobalDefaults,
    options: &mut IntegrationOptions,
) -> Option<Service> {
    options.timeout = fields.read_timeout("timeout");
    let max_alerts = usize::try_from(fields.read_int("max_alerts")).unwrap_or(0);
    let payload = fields
        .take_non_null_value("payload")
        .map(|node| Payload::read_from_yaml(fields, "payload", node));
    let url = fields.read_secret_url("url", "url_file");
    if url.is_none() {
        fields.report_error("url", "one of url or url_file must be configured");
    }
    Some(Service::Webhook(Webhook {
        url: url?,
        max_alerts,
        payload,
    }))
}

fn read_slack_config(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    options: &mut IntegrationOptions,
) -> Option<Service> {
    options.timeout = fields.read_timeout("timeout");
    let own_url = fields.read_secret_url("api_url", "api_url_file");
    let own_token = fields.read_inline_or_file_secret("app_token", "app_token_file");
    let app_url = read_receiver_or_global_api_url(
        fields,
        "app_url",
        global.slack_app_url.as_ref(),
        "Slack App",
    );
    if own_url.is_some() && own_token.is_some() {
        let message =
            "at most one of api_url/api_url_file & app_token/app_token_file must be configured";
        fields.report_error("app_token", message);
    }
    let is_authorized = fields.has_authorization();
    if is_authorized && own_token.is_some() {
        fields.report_error(
            "app_token",
            "http authorization can't be set when using Slack App tokens",
        );
    }

    let global_token = global
        .slack_token
        .clone()
        .filter(|_| own_url.is_none() && !is_authorized);
    let token = own_token.or(global_token);
    let url = match &token {
        Some(_) => Some(Source::Inline(Secret::new(app_url))),
        None => own_url.or(global.slack_url.clone()),
    };
    if url.is_none() {
        fields.report_error(
            "api_url",
            "no Slack API URL nor App token set either inline or in a file",
        );
    }

    let update_message = fields.read_bool("update_message") == Some(true);
    let is_app = |url: &Source| matches!(url, Source::Inline(url) if url.expose() == SLACK_APP_URL);
    if update_message && !url.as_ref().is_some_and(is_app) {
        let message = "update_message can only be used with bot tokens. api_url must be set to https://slack.com/api/chat.postMessage";
        fields.report_error("update_message", message);
    }
    if fields.read_bool_or_default("post_updates_to_thread", false) {
        fields
            .reader
            .record_setting_without_effect("slack_configs: post_updates_to_thread");
    }

    let short = fields.read_bool("short_fields").unwrap_or(false);
    let slack = Slack {
        token,
        texts: TemplateFields::read_with_defaults(fields, &SLACK_TEXTS),
        fields: read_yaml_list_of_mappings(fields, "fields", |inner| {
            let texts = TemplateFields::read_with_defaults(inner, &[("title", ""), ("value", "")]);
            for key in ["title", "value"]
                .iter()
                .filter(|key| texts.get(key).is_empty())
            {
                inner.report_error(key, format!("missing {key} in Slack field configuration"));
            }
            SlackField {
                texts,
                short: inner.read_bool("short").unwrap_or(short),
            }
        }),
        actions: read_yaml_list_of_mappings(fields, "actions", read_slack_action),
        link_names: fields.read_bool("link_names").unwrap_or(false),
        mrkdwn_in: fields.read_string_list("mrkdwn_in").unwrap_or_default(),
        url: url?,
        update_message,
    };
    Some(Service::Slack(Box::new(slack)))
}

fn read_slack_action(inner: &mut MappingReader<'_>) -> SlackAction {
    let keys = [
        ("type", ""),
        ("text", ""),
        ("url", ""),
        ("style", ""),
        ("name", ""),
        ("value", ""),
    ];
    let mut texts = TemplateFields::read_with_defaults(inner, &keys);
    for key in ["type", "text"]
        .iter()
        .filter(|key| texts.get(key).is_empty())
    {
        inner.report_error(key, format!("missing {key} in Slack action configuration"));
    }

    let mut confirm = inner
        .read_section("confirm", "config.plain")
        .map(|mut confirm| {
            let texts = TemplateFields::read_with_defaults(
                &mut confirm,
                &[
                    ("text", ""),
                    ("title", ""),
                    ("ok_text", ""),
                    ("dismiss_text", ""),
                ],
            );
            if texts.get("text").is_empty() {
                confirm.report_error("text", "missing text in Slack confirmation configuration");
            }
            confirm.report_unknown_keys();
            texts
        });

    if !texts.get("url").is_empty() {
        // A link button has no name, value or confirmation.
        texts.0.retain(|key, _| !matches!(*key, "name" | "value"));
        confirm = None;
    } else if texts.get("name").is_empty() {
        inner.report_error("name", "missing name or url in Slack action configuration");
    }
    SlackAction { texts, confirm }
}

/// Reads each mapping of the list at `key` with `read`, skipping null items.
pub(super) fn read_yaml_list_of_mappings<T>(
    fields: &mut MappingReader<'_>,
    key: &str,
    mut read: impl FnMut(&mut MappingReader<'_>) -> T,
) -> Vec<T> {
    let nodes = fields.read_list(key).unwrap_or_default();
    let item = |node| {
        let mut inner = fields.nested_reader(node, "config.plain");
        let item = read(&mut inner);
        inner.report_unknown_keys();
        item
    };
    nodes
        .iter()
        .filter(|node| node.kind != Kind::Null)
        .map(item)
        .collect()
}

fn read_pagerduty_config(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    options: &mut IntegrationOptions,
) -> Option<Service> {
    options.timeout = fields.read_timeout("timeout");
    let service_key = fields.read_inline_or_file_secret("service_key", "service_key_file");
    let routing_key = fields.read_inline_or_file_secret("routing_key", "routing_key_file");
    if service_key.is_none() && routing_key.is_none() {
        fields.report_error(
            "routing_key",
            "missing service or routing key in PagerDuty config",
        );
    }

    let mut texts = TemplateFields::read_with_defaults(fields, &PAGERDUTY_TEXTS);
    if texts.get("source").is_empty() {
        texts.0.insert("source", texts.get("client").to_owned());
    }
    let mut details: BTreeMap<String, Payload> = PAGERDUTY_DETAILS
        .iter()
        .map(|(key, text)| ((*key).to_owned(), Payload((*text).into())))
        .collect();
    details.extend(Payload::read_yaml_map_of_templates(fields, "details"));

    let is_v1 = service_key.is_some();
    Some(Service::PagerDuty(Box::new(PagerDuty {
        url: read_receiver_or_global_api_url(
            fields,
            "url",
            global.pagerduty_url.as_ref(),
            "PagerDuty",
        ),
        is_v1,
        texts,
        details,
        images: read_yaml_list_of_mappings(fields, "images", |inner| {
            TemplateFields::read_with_defaults(inner, &[("src", ""), ("alt", ""), ("href", "")])
        }),
        links: read_yaml_list_of_mappings(fields, "links", |inner| {
            TemplateFields::read_with_defaults(inner, &[("href", ""), ("text", "")])
        }),
        key: service_key.or(routing_key)?,
    })))
}

pub(super) fn read_webhook_url(fields: &mut MappingReader<'_>) -> Option<Source> {
    let url = fields.read_secret_url("webhook_url", "webhook_url_file");
    if url.is_none() {
        fields.report_error(
            "webhook_url",
            "one of webhook_url or webhook_url_file must be configured",
        );
    }
    url
}

fn read_teams_config(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    options: &mut IntegrationOptions,
) -> Option<Service> {
    // Microsoft Teams is the only integration whose own `http_config` inherits the proxy of the
    // global `http_config`.
    options.http.inherit_proxy(&global.http);
    let keys = [
        ("title", r#"{{ template "msteamsv2.default.title" . }}"#),
        ("text", r#"{{ template "msteamsv2.default.text" . }}"#),
    ];
    let texts = TemplateFields::read_with_defaults(fields, &keys);
    Some(Service::Teams(Teams {
        texts,
        url: read_webhook_url(fields)?,
    }))
}

fn read_discord_config(
    fields: &mut MappingReader<'_>,
    _: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let keys = [
        ("title", r#"{{ template "discord.default.title" . }}"#),
        ("message", r#"{{ template "discord.default.message" . }}"#),
        ("content", ""),
    ];
    let texts = TemplateFields::read_with_defaults(fields, &keys);
    let username = fields.read_string("username").unwrap_or_default();
    let avatar_url = fields.read_string("avatar_url").unwrap_or_default();
    Some(Service::Discord(Discord {
        texts,
        username,
        avatar_url,
        url: read_webhook_url(fields)?,
    }))
}

fn read_telegram_config(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    options: &mut IntegrationOptions,
) -> Option<Service> {
    options.timeout = fields.read_timeout("timeout");
    let token = fields
        .read_inline_or_file_secret("bot_token", "bot_token_file")
        .or(global.telegram_token.clone());
    if token.is_none() {
        fields.report_error(
            "bot_token",
            "missing bot_token or bot_token_file on telegram_config",
        );
    }

    let chat_id = read_telegram_chat_id(fields);
    let parse_mode = fields
        .read_string("parse_mode")
        .unwrap_or_else(|| "HTML".into());
    if !matches!(parse_mode.as_str(), "" | "Markdown" | "MarkdownV2" | "HTML") {
        let message = "unknown parse_mode on telegram_config, must be Markdown, MarkdownV2, HTML or empty string";
        fields.report_error("parse_mode", message);
    }

    Some(Service::Telegram(Telegram {
        url: fields
            .read_url("api_url")
            .unwrap_or_else(|| global.telegram_url.clone()),
        thread_id: fields.read_int("message_thread_id"),
        texts: TemplateFields::read_with_defaults(
            fields,
            &[("message", r#"{{ template "telegram.default.message" . }}"#)],
        ),
        silent: fields.read_bool("disable_notifications").unwrap_or(false),
        parse_mode,
        token: token?,
        chat_id: chat_id?,
    }))
}

fn read_telegram_chat_id(fields: &mut MappingReader<'_>) -> Option<Source> {
    let quoted = fields
        .take_non_null_value("chat_id")
        .and_then(|node| match &node.kind {
            Kind::Text(text) if text.is_empty() => Some(0),
            Kind::Text(text) => text.parse().ok(),
            _ => None,
        });
    match (
        quoted.unwrap_or_else(|| fields.read_int("chat_id")),
        fields.read_path("chat_id_file"),
    ) {
        (0, Some(file)) => return Some(Source::File(file)),
        (0, None) => fields.report_error(
            "chat_id",
            "missing chat_id or chat_id_file on telegram_config",
        ),
        (id, None) => return Some(Source::Inline(Secret::new(id.to_string()))),
        (_, Some(_)) => fields.report_error(
            "chat_id_file",
            "at most one of chat_id & chat_id_file must be configured",
        ),
    }
    None
}

fn read_opsgenie_config(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let key = fields
        .read_inline_or_file_secret("api_key", "api_key_file")
        .or(global.opsgenie_key.clone());
    if key.is_none() {
        fields.report_error(
            "api_key",
            "no global OpsGenie API Key set either inline or in a file",
        );
    }

    let mut url = read_receiver_or_global_api_url(
        fields,
        "api_url",
        global.opsgenie_url.as_ref(),
        "OpsGenie",
    );
    if !url.ends_with('/') {
        url.push('/');
    }

    let details = fields.read_template_map("details");
    let responders = read_yaml_list_of_mappings(fields, "responders", |inner| {
        let texts = TemplateFields::read_with_defaults(
            inner,
            &[("id", ""), ("name", ""), ("username", ""), ("type", "")],
        );
        if ["id", "name", "username"]
            .iter()
            .all(|key| texts.get(key).is_empty())
        {
            inner.report_error(
                "id",
                "opsGenieConfig responder has to have at least one of id, username or name specified",
            );
        }

        if let Err(error) = crate::templates::check_template_syntax(texts.get("type")) {
            inner.report_error(
                "type",
                format!("opsGenieConfig responder type contains invalid template syntax: {error}"),
            );
        }

        let kind = texts.get("type").to_lowercase();
        if !kind.contains("{{")
            && !matches!(
                kind.as_str(),
                "team" | "teams" | "user" | "escalation" | "schedule"
            )
        {
            let message = "opsGenieConfig responder type does not match valid options ^(team|teams|user|escalation|schedule)$";
            inner.report_error("type", message);
        }
        texts
    });

    Some(Service::Opsgenie(Box::new(Opsgenie {
        url,
        texts: TemplateFields::read_with_defaults(fields, &OPSGENIE_TEXTS),
        details,
        responders,
        update_alerts: fields.read_bool("update_alerts").unwrap_or(false),
        key: key?,
    })))
}
