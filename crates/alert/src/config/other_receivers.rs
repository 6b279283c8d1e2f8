//! Parses the less common integrations: Pushover, VictorOps, Webex, WeChat, legacy Teams connectors, incident.io,
//! Rocket.Chat, Mattermost, Jira and SNS.

use golang::yaml::Kind;
use http_client::Source;

use super::receiver::{
    IncidentIo, Jira, JiraText, LegacyTeams, Mattermost, MattermostAttachment, Payload, Pushover,
    RocketAction, RocketChat, Service, SlackField, Sns, TemplateFields, VictorOps, Webex, Wechat,
};
use super::services::{GlobalDefaults, IntegrationOptions, api_url, items, webhook_url};
use crate::fields::{AUTHORIZATION, MappingReader};

/// What these receivers take from `global`.
pub(super) struct ReceiverGlobals {
    victorops_url: Option<String>,
    victorops_key: Option<Source>,
    webex_url: Option<String>,
    wechat_url: Option<String>,
    wechat_secret: Option<Source>,
    wechat_corp: Option<String>,
    rocketchat_url: String,
    rocketchat_token: Option<Source>,
    rocketchat_user: Option<Source>,
    mattermost_url: Option<Source>,
    jira_url: Option<String>,
}

impl ReceiverGlobals {
    pub(super) fn read(fields: &mut MappingReader<'_>) -> Self {
        Self {
            victorops_url: fields.url_or(
                "victorops_api_url",
                "https://alert.victorops.com/integrations/generic/20131114/alert/",
            ),
            webex_url: fields.url_or("webex_api_url", "https://webexapis.com/v1/messages"),
            wechat_url: fields.url_or("wechat_api_url", "https://qyapi.weixin.qq.com/cgi-bin/"),
            rocketchat_url: fields
                .url("rocketchat_api_url")
                .unwrap_or_else(|| "https://open.rocket.chat/".into()),
            jira_url: fields.url("jira_api_url"),
            victorops_key: fields.source("victorops_api_key", "victorops_api_key_file"),
            wechat_secret: fields.source("wechat_api_secret", "wechat_api_secret_file"),
            wechat_corp: fields.non_empty("wechat_api_corp_id"),
            rocketchat_token: rocketchat_token(fields, "rocketchat_token"),
            rocketchat_user: rocketchat_token(fields, "rocketchat_token_id"),
            mattermost_url: fields.secret_url("mattermost_webhook_url", "mattermost_webhook_url_file"),
        }
    }
}

/// A value that must be there.
fn needed<T>(fields: &MappingReader<'_>, key: &str, value: Option<T>, message: &str) -> Option<T> {
    if value.is_none() {
        fields.error(key, message);
    }
    value
}

pub(super) fn pushover(
    fields: &mut MappingReader<'_>,
    _: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let user = fields.source("user_key", "user_key_file");
    let user = needed(fields, "user_key", user, "one of user_key or user_key_file must be configured");
    let token = fields.source("token", "token_file");
    let token = needed(fields, "token", token, "one of token or token_file must be configured");
    let (html, monospace) = (fields.bool("html").unwrap_or(false), fields.bool("monospace").unwrap_or(false));
    if html && monospace {
        fields.error("monospace", "at most one of monospace & html must be configured");
    }
    let texts = TemplateFields::read(
        fields,
        &[
            ("title", r#"{{ template "pushover.default.title" . }}"#),
            ("message", r#"{{ template "pushover.default.message" . }}"#),
            ("url", r#"{{ template "pushover.default.url" . }}"#),
            ("url_title", ""),
            ("device", ""),
            ("sound", ""),
            ("priority", r#"{{ if eq .Status "firing" }}2{{ else }}0{{ end }}"#),
        ],
    );
    Some(Service::Pushover(Box::new(Pushover {
        texts,
        html,
        monospace,
        retry: fields.go_duration("retry").unwrap_or(60_000) / 1000,
        expire: fields.go_duration("expire").unwrap_or(3_600_000) / 1000,
        ttl: fields.timeout("ttl").unwrap_or(0) / 1000,
        user: user?,
        token: token?,
    })))
}

/// Keys of a VictorOps event that the configuration's own fields may not have.
const VICTOROPS_RESERVED: [&str; 7] = [
    "routing_key",
    "message_type",
    "state_message",
    "entity_display_name",
    "monitoring_tool",
    "entity_id",
    "entity_state",
];

pub(super) fn victorops(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let key = fields.source("api_key", "api_key_file").or(global.more.victorops_key.clone());
    let key = needed(fields, "api_key", key, "no global VictorOps API Key set");
    let texts = TemplateFields::read(
        fields,
        &[
            ("routing_key", ""),
            ("message_type", "CRITICAL"),
            ("state_message", r#"{{ template "victorops.default.state_message" . }}"#),
            ("entity_display_name", r#"{{ template "victorops.default.entity_display_name" . }}"#),
            ("monitoring_tool", r#"{{ template "victorops.default.monitoring_tool" . }}"#),
        ],
    );
    if texts.get("routing_key").is_empty() {
        fields.error("routing_key", "missing Routing key in VictorOps config");
    }
    let custom = fields.template_map("custom_fields");
    for name in VICTOROPS_RESERVED.iter().filter(|name| custom.contains_key(**name)) {
        let message = format!(
            "victorOps config contains custom field {name} which cannot be used as it conflicts with the fixed/static fields"
        );
        fields.error("custom_fields", message);
    }
    let url = api_url(fields, "api_url", global.more.victorops_url.as_ref(), "VictorOps");
    Some(Service::VictorOps(Box::new(VictorOps { url, texts, custom, key: key? })))
}

pub(super) fn webex(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let texts = TemplateFields::read(
        fields,
        &[("message", r#"{{ template "webex.default.message" . }}"#), ("room_id", "")],
    );
    if texts.get("room_id").is_empty() {
        fields.error("room_id", "missing room_id on webex_config");
    }
    if !fields.has_authorization() {
        fields.error("http_config", "missing webex_configs.http_config.authorization");
    }
    let url = api_url(fields, "api_url", global.more.webex_url.as_ref(), "Webex");
    Some(Service::Webex(Webex { url, texts }))
}

pub(super) fn wechat(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let secret = fields.source("api_secret", "api_secret_file").or(global.more.wechat_secret.clone());
    let missing = "no global Wechat Api Secret set either inline or in a file";
    let secret = needed(fields, "api_secret", secret, missing);
    let corp = fields.non_empty("corp_id").or(global.more.wechat_corp.clone());
    let corp = needed(fields, "corp_id", corp, "no global Wechat CorpID set");
    let texts = TemplateFields::read(
        fields,
        &[
            ("message", r#"{{ template "wechat.default.message" . }}"#),
            ("to_user", r#"{{ template "wechat.default.to_user" . }}"#),
            ("to_party", r#"{{ template "wechat.default.to_party" . }}"#),
            ("to_tag", r#"{{ template "wechat.default.to_tag" . }}"#),
            ("agent_id", r#"{{ template "wechat.default.agent_id" . }}"#),
        ],
    );
    let kind = fields.non_empty("message_type").unwrap_or_else(|| "text".into());
    if !matches!(kind.as_str(), "text" | "markdown") {
        let quoted = golang::quote(&kind);
        let message = format!("weChat message type {quoted} does not match valid options ^(text|markdown)$");
        fields.error("message_type", message);
    }
    let url = api_url(fields, "api_url", global.more.wechat_url.as_ref(), "Wechat");
    let is_markdown = kind == "markdown";
    Some(Service::Wechat(Box::new(Wechat { url, texts, is_markdown, secret: secret?, corp: corp? })))
}

pub(super) fn old_teams(
    fields: &mut MappingReader<'_>,
    _: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let keys = [
        ("title", r#"{{ template "msteams.default.title" . }}"#),
        ("summary", r#"{{ template "msteams.default.summary" . }}"#),
        ("text", r#"{{ template "msteams.default.text" . }}"#),
    ];
    let texts = TemplateFields::read(fields, &keys);
    Some(Service::OldTeams(LegacyTeams { texts, url: webhook_url(fields)? }))
}

pub(super) fn incidentio(
    fields: &mut MappingReader<'_>,
    _: &GlobalDefaults,
    common: &mut IntegrationOptions,
) -> Option<Service> {
    common.timeout = fields.timeout("timeout");
    let max_alerts = usize::try_from(fields.int("max_alerts")).unwrap_or(0);
    let url = fields.secret_url("url", "url_file");
    let url = needed(fields, "url", url, "one of url or url_file must be configured");
    let token = fields.source("alert_source_token", "alert_source_token_file");
    match (fields.has_authorization(), &token) {
        (true, Some(_)) => fields.error(
            "alert_source_token",
            "cannot specify alert_source_token or alert_source_token_file when using http_config.authorization",
        ),
        // The global `http_config` may authorize.
        (false, None) if fields.get("http_config").is_some() => fields.error(
            "alert_source_token",
            "at least one of alert_source_token, alert_source_token_file or http_config.authorization must be configured",
        ),
        (false, Some(_)) => common.http.remove(&AUTHORIZATION),
        _ => {}
    }
    let metadata = fields.template_map("metadata");
    Some(Service::IncidentIo(IncidentIo { token, metadata, max_alerts, url: url? }))
}

/// A field of an attachment. `short` is the default of the key of that name.
fn attachment_field(inner: &mut MappingReader<'_>, short: bool) -> SlackField {
    let texts = TemplateFields::read(inner, &[("title", ""), ("value", "")]);
    SlackField { texts, short: inner.bool("short").unwrap_or(short) }
}

fn mattermost_fields(fields: &mut MappingReader<'_>) -> Vec<SlackField> {
    items(fields, "fields", |inner| {
        let field = attachment_field(inner, false);
        for key in ["title", "value"].iter().filter(|key| field.texts.get(key).is_empty()) {
            inner.error(key, format!("missing {key} in Mattermost field configuration"));
        }
        field
    })
}

/// A token of Rocket.Chat. Unlike other secrets, an empty one counts as set.
fn rocketchat_token(fields: &mut MappingReader<'_>, key: &str) -> Option<Source> {
    let source = fields.source(key, &format!("{key}_file"));
    source.or_else(|| fields.get(key).map(|_| Source::Inline(http_client::Secret::default())))
}

pub(super) fn rocketchat(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let user = fields
        .source("token_id", "token_id_file")
        .or(global.more.rocketchat_user.clone())
        .or_else(|| rocketchat_token(fields, "token_id"));
    let missing = "no global Rocketchat TokenID set either inline or in a file";
    let user = needed(fields, "token_id", user, missing);
    let token = fields
        .source("token", "token_file")
        .or(global.more.rocketchat_token.clone())
        .or_else(|| rocketchat_token(fields, "token"));
    let missing = "no global Rocketchat Token set either inline or in a file";
    let token = needed(fields, "token", token, missing);
    let texts = TemplateFields::read(
        fields,
        &[
            ("channel", ""),
            ("color", r#"{{ if eq .Status "firing" }}red{{ else }}green{{ end }}"#),
            ("title", r#"{{ template "rocketchat.default.title" . }}"#),
            ("title_link", r#"{{ template "rocketchat.default.titlelink" . }}"#),
            ("text", r#"{{ template "rocketchat.default.text" . }}"#),
            ("emoji", r#"{{ template "rocketchat.default.emoji" . }}"#),
            ("icon_url", r#"{{ template "rocketchat.default.iconurl" . }}"#),
            ("image_url", ""),
            ("thumb_url", ""),
            ("message_text", ""),
        ],
    );
    let short = fields.bool("short_fields").unwrap_or(false);
    // Alertmanager accepts and ignores it too.
    fields.get("link_names");
    let actions = items(fields, "actions", |inner| {
        // Alertmanager ignores these. Its documentation spells them with underscores, and its loader without.
        for key in [
            "type",
            "image_url",
            "is_webview",
            "webview_height_ratio",
            "msg_in_chat_window",
            "msg_processing_type",
        ] {
            inner.get(key);
            inner.get(&key.replace('_', ""));
        }
        RocketAction(TemplateFields::read(inner, &[("text", ""), ("url", ""), ("msg", "")]))
    });
    Some(Service::RocketChat(Box::new(RocketChat {
        url: fields.url("api_url").unwrap_or_else(|| global.more.rocketchat_url.clone()),
        texts,
        fields: items(fields, "fields", |inner| attachment_field(inner, short)),
        actions,
        user: user?,
        token: token?,
    })))
}

const MATTERMOST_ATTACHMENT: [(&str, &str); 13] = [
    ("text", ""),
    ("fallback", ""),
    ("color", ""),
    ("pretext", ""),
    ("author_name", ""),
    ("author_link", ""),
    ("author_icon", ""),
    ("title", ""),
    ("title_link", ""),
    ("thumb_url", ""),
    ("footer", ""),
    ("footer_icon", ""),
    ("image_url", ""),
];

pub(super) fn mattermost(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let url = fields.secret_url("webhook_url", "webhook_url_file").or(global.more.mattermost_url.clone());
    let missing = "missing webhook_url or webhook_url_file on mattermost_config";
    let url = needed(fields, "webhook_url", url, missing);
    let texts = TemplateFields::read(
        fields,
        &[
            ("channel", ""),
            ("username", r#"{{ template "mattermost.default.username" . }}"#),
            ("icon_url", ""),
            ("icon_emoji", ""),
            ("type", ""),
        ],
    );
    let own = MATTERMOST_ATTACHMENT.map(|(key, default)| {
        let default = match key {
            "text" => r#"{{ template "mattermost.default.text" . }}"#,
            "fallback" => r#"{{ template "mattermost.default.fallback" . }}"#,
            "color" => r#"{{ template "mattermost.default.color" . }}"#,
            "title" => r#"{{ template "mattermost.default.title" . }}"#,
            "title_link" => r#"{{ template "mattermost.default.titlelink" . }}"#,
            _ => default,
        };
        (key, default)
    });
    let own =
        MattermostAttachment { texts: TemplateFields::read(fields, &own), fields: mattermost_fields(fields) };
    let attachments = items(fields, "attachments", |inner| MattermostAttachment {
        texts: TemplateFields::read(inner, &MATTERMOST_ATTACHMENT),
        fields: mattermost_fields(inner),
    });
    let card = fields.section("props", "config.plain").map(|mut props| {
        let card = props.template("card").unwrap_or_default();
        props.finish();
        card
    });
    let priority = fields.section("priority", "config.plain").map(|mut priority| {
        let text = priority.template("priority").unwrap_or_default();
        let (ack, persistent) = (priority.bool("requested_ack"), priority.bool("persistent_notifications"));
        priority.finish();
        (text, ack == Some(true), persistent == Some(true))
    });
    Some(Service::Mattermost(Box::new(Mattermost {
        texts,
        own,
        attachments,
        card: card.unwrap_or_default(),
        priority: priority.filter(|(text, ..)| !text.is_empty()),
        url: url?,
    })))
}

/// A text of an issue: in place, or with `enable_update: false` when it stays as people have changed it.
fn jira_text(fields: &mut MappingReader<'_>, key: &'static str, default: &str) -> JiraText {
    let is_section = fields.get(key).is_some_and(|node| matches!(node.kind, Kind::Map(_)));
    if !is_section {
        return JiraText {
            template: fields.template(key).unwrap_or_else(|| default.to_owned()),
            update: true,
        };
    }
    let mut text = JiraText { template: default.to_owned(), update: true };
    if let Some(mut inner) = fields.section(key, "config.plain") {
        text.template = inner.template("template").unwrap_or(text.template);
        text.update = inner.bool("enable_update").unwrap_or(true);
        inner.finish();
    }
    text
}

pub(super) fn jira(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let url = fields.url("api_url").or(global.more.jira_url.clone());
    let url = needed(fields, "api_url", url, "no global Jira Cloud URL set");
    let texts = TemplateFields::read(
        fields,
        &[
            ("project", ""),
            ("issue_type", ""),
            ("priority", r#"{{ template "jira.default.priority" . }}"#),
            ("reopen_transition", ""),
            ("resolve_transition", ""),
            ("wont_fix_resolution", ""),
        ],
    );
    for key in ["project", "issue_type"].iter().filter(|key| texts.get(key).is_empty()) {
        fields.error(key, format!("missing {key} in jira_config"));
    }
    let kind = fields.text("api_type").unwrap_or_else(|| "auto".into());
    if !matches!(kind.as_str(), "auto" | "cloud" | "datacenter") {
        fields.error("api_type", "unknown api_type on jira_config, must be auto, cloud or datacenter");
    }
    let labels = fields.texts("labels").unwrap_or_default();
    labels.iter().for_each(|label| fields.check_template("labels", "labels", label));
    let url = url?;
    let host = url.split("://").nth(1).and_then(|rest| rest.split('/').next()).unwrap_or_default().to_owned();
    Some(Service::Jira(Box::new(Jira {
        is_cloud: kind == "cloud" || kind == "auto" && host.ends_with("atlassian.net"),
        url,
        texts,
        summary: jira_text(fields, "summary", r#"{{ template "jira.default.summary" . }}"#),
        description: jira_text(fields, "description", r#"{{ template "jira.default.description" . }}"#),
        labels,
        reopen_minutes: fields.duration("reopen_duration").unwrap_or(0) / 60_000,
        custom: Payload::read_map(fields, "fields"),
    })))
}

pub(super) fn sns(
    fields: &mut MappingReader<'_>,
    _: &GlobalDefaults,
    common: &mut IntegrationOptions,
) -> Option<Service> {
    let texts = TemplateFields::read(
        fields,
        &[
            ("api_url", ""),
            ("topic_arn", ""),
            ("phone_number", ""),
            ("target_arn", ""),
            ("subject", r#"{{ template "sns.default.subject" . }}"#),
            ("message", r#"{{ template "sns.default.message" . }}"#),
        ],
    );
    let targets = ["topic_arn", "phone_number", "target_arn"];
    // Alertmanager also loads a receiver with all three.
    if matches!(targets.iter().filter(|key| !texts.get(key).is_empty()).count(), 0 | 2) {
        let message = "must provide either a Target ARN, Topic ARN, or Phone Number for SNS config";
        fields.error("topic_arn", message);
    }
    // There is one HTTP client here.
    fields.get("use_aws_http_client");
    let sigv4 = fields.get("sigv4");
    common.http.sign(sigv4);
    if sigv4.is_some_and(|sigv4| sigv4.get("service_name").is_some()) {
        fields.reader.not_active("sns_configs: sigv4.service_name");
    }
    // The signature occupies the Authorization header.
    for key in ["basic_auth", "authorization", "oauth2", "bearer_token", "bearer_token_file"] {
        if fields.get("http_config").is_some_and(|http| http.get(key).is_some()) {
            fields.reader.not_active(format!("sns_configs: http_config.{key}"));
        }
    }
    let attributes = fields.template_map("attributes");
    Some(Service::Sns(Box::new(Sns { texts, attributes })))
}
