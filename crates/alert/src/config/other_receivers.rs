//! Parses the less common integrations: Pushover, VictorOps, Webex, WeChat, legacy Teams
//! connectors, incident.io, Rocket.Chat, Mattermost, Jira and SNS.

use golang::yaml::Kind;
use http_client::Source;

use super::receiver::{
    IncidentIo, Jira, JiraText, LegacyTeams, Mattermost, MattermostAttachment, Payload, Pushover,
    RocketAction, RocketChat, Service, SlackField, Sns, TemplateFields, VictorOps, Webex, Wechat,
};
use super::services::{
    GlobalDefaults, IntegrationOptions, read_receiver_or_global_api_url, read_webhook_url,
    read_yaml_list_of_mappings,
};
use crate::yaml_reader::{AUTHORIZATION_KEYS, MappingReader};

/// The defaults in `global` for the less common integrations.
#[derive(Clone)]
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
    pub(super) fn without_credentials(&self) -> Self {
        Self {
            victorops_key: None,
            wechat_secret: None,
            rocketchat_token: None,
            rocketchat_user: None,
            mattermost_url: None,
            ..self.clone()
        }
    }

    pub(super) fn read_from_yaml(fields: &mut MappingReader<'_>) -> Self {
        Self {
            victorops_url: fields.read_url_or_default(
                "victorops_api_url",
                "https://alert.victorops.com/integrations/generic/20131114/alert/",
            ),
            webex_url: fields
                .read_url_or_default("webex_api_url", "https://webexapis.com/v1/messages"),
            wechat_url: fields
                .read_url_or_default("wechat_api_url", "https://qyapi.weixin.qq.com/cgi-bin/"),
            rocketchat_url: fields
                .read_url("rocketchat_api_url")
                .unwrap_or_else(|| "https://open.rocket.chat/".into()),
            jira_url: fields.read_url("jira_api_url"),
            victorops_key: fields
                .read_inline_or_file_secret("victorops_api_key", "victorops_api_key_file"),
            wechat_secret: fields
                .read_inline_or_file_secret("wechat_api_secret", "wechat_api_secret_file"),
            wechat_corp: fields.read_non_empty_string("wechat_api_corp_id"),
            rocketchat_token: read_rocketchat_token(fields, "rocketchat_token"),
            rocketchat_user: read_rocketchat_token(fields, "rocketchat_token_id"),
            mattermost_url: fields
                .read_secret_url("mattermost_webhook_url", "mattermost_webhook_url_file"),
        }
    }
}

/// Passes `value` through, and reports the error `message` at `key` if it is missing.
fn report_error_if_config_value_missing<T>(
    fields: &MappingReader<'_>,
    key: &str,
    value: Option<T>,
    message: &str,
) -> Option<T> {
    if value.is_none() {
        fields.report_error(key, message);
    }
    value
}

pub(super) fn read_pushover_config(
    fields: &mut MappingReader<'_>,
    _: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let user = fields.read_inline_or_file_secret("user_key", "user_key_file");
    let user = report_error_if_config_value_missing(
        fields,
        "user_key",
        user,
        "one of user_key or user_key_file must be configured",
    );
    let token = fields.read_inline_or_file_secret("token", "token_file");
    let token = report_error_if_config_value_missing(
        fields,
        "token",
        token,
        "one of token or token_file must be configured",
    );

    let html = fields.read_bool("html").unwrap_or(false);
    let monospace = fields.read_bool("monospace").unwrap_or(false);
    if html && monospace {
        fields.report_error(
            "monospace",
            "at most one of monospace & html must be configured",
        );
    }

    let texts = TemplateFields::read_with_defaults(
        fields,
        &[
            ("title", r#"{{ template "pushover.default.title" . }}"#),
            ("message", r#"{{ template "pushover.default.message" . }}"#),
            ("url", r#"{{ template "pushover.default.url" . }}"#),
            ("url_title", ""),
            ("device", ""),
            ("sound", ""),
            (
                "priority",
                r#"{{ if eq .Status "firing" }}2{{ else }}0{{ end }}"#,
            ),
        ],
    );

    Some(Service::Pushover(Box::new(Pushover {
        texts,
        html,
        monospace,
        retry: fields.read_go_duration("retry").unwrap_or(60_000) / 1000,
        expire: fields.read_go_duration("expire").unwrap_or(3_600_000) / 1000,
        ttl: fields.read_timeout("ttl").unwrap_or(0) / 1000,
        user: user?,
        token: token?,
    })))
}

/// The keys of a VictorOps event that `custom_fields` must not use.
const VICTOROPS_RESERVED: [&str; 7] = [
    "routing_key",
    "message_type",
    "state_message",
    "entity_display_name",
    "monitoring_tool",
    "entity_id",
    "entity_state",
];

pub(super) fn read_victorops_config(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let key = fields
        .read_inline_or_file_secret("api_key", "api_key_file")
        .or(global.other_receivers.victorops_key.clone());
    let key = report_error_if_config_value_missing(
        fields,
        "api_key",
        key,
        "no global VictorOps API Key set",
    );

    let texts = TemplateFields::read_with_defaults(
        fields,
        &[
            ("routing_key", ""),
            ("message_type", "CRITICAL"),
            (
                "state_message",
                r#"{{ template "victorops.default.state_message" . }}"#,
            ),
            (
                "entity_display_name",
                r#"{{ template "victorops.default.entity_display_name" . }}"#,
            ),
            (
                "monitoring_tool",
                r#"{{ template "victorops.default.monitoring_tool" . }}"#,
            ),
        ],
    );
    if texts.get("routing_key").is_empty() {
        fields.report_error("routing_key", "missing Routing key in VictorOps config");
    }

    let custom = fields.read_template_map("custom_fields");
    for name in VICTOROPS_RESERVED
        .iter()
        .filter(|name| custom.contains_key(**name))
    {
        let message = format!(
            "victorOps config contains custom field {name} which cannot be used as it conflicts with the fixed/static fields"
        );
        fields.report_error("custom_fields", message);
    }

    let url = read_receiver_or_global_api_url(
        fields,
        "api_url",
        global.other_receivers.victorops_url.as_ref(),
        "VictorOps",
    );
    Some(Service::VictorOps(Box::new(VictorOps {
        url,
        texts,
        custom_fields: custom,
        key: key?,
    })))
}

pub(super) fn read_webex_config(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let texts = TemplateFields::read_with_defaults(
        fields,
        &[
            ("message", r#"{{ template "webex.default.message" . }}"#),
            ("room_id", ""),
        ],
    );
    if texts.get("room_id").is_empty() {
        fields.report_error("room_id", "missing room_id on webex_config");
    }
    if !fields.has_authorization() {
        fields.report_error(
            "http_config",
            "missing webex_configs.http_config.authorization",
        );
    }
    let url = read_receiver_or_global_api_url(
        fields,
        "api_url",
        global.other_receivers.webex_url.as_ref(),
        "Webex",
    );
    Some(Service::Webex(Webex { url, texts }))
}

pub(super) fn read_wechat_config(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let secret = fields
        .read_inline_or_file_secret("api_secret", "api_secret_file")
        .or(global.other_receivers.wechat_secret.clone());
    let missing = "no global Wechat Api Secret set either inline or in a file";
    let secret = report_error_if_config_value_missing(fields, "api_secret", secret, missing);
    let corp = fields
        .read_non_empty_string("corp_id")
        .or(global.other_receivers.wechat_corp.clone());
    let corp = report_error_if_config_value_missing(
        fields,
        "corp_id",
        corp,
        "no global Wechat CorpID set",
    );

    let texts = TemplateFields::read_with_defaults(
        fields,
        &[
            ("message", r#"{{ template "wechat.default.message" . }}"#),
            ("to_user", r#"{{ template "wechat.default.to_user" . }}"#),
            ("to_party", r#"{{ template "wechat.default.to_party" . }}"#),
            ("to_tag", r#"{{ template "wechat.default.to_tag" . }}"#),
            ("agent_id", r#"{{ template "wechat.default.agent_id" . }}"#),
        ],
    );

    let kind = fields
        .read_non_empty_string("message_type")
        .unwrap_or_else(|| "text".into());
    if !matches!(kind.as_str(), "text" | "markdown") {
        let quoted = golang::quote_go_string(&kind);
        let message =
            format!("weChat message type {quoted} does not match valid options ^(text|markdown)$");
        fields.report_error("message_type", message);
    }

    let url = read_receiver_or_global_api_url(
        fields,
        "api_url",
        global.other_receivers.wechat_url.as_ref(),
        "Wechat",
    );
    let is_markdown = kind == "markdown";
    Some(Service::Wechat(Box::new(Wechat {
        url,
        texts,
        is_markdown,
        secret: secret?,
        corp_id: corp?,
    })))
}

pub(super) fn read_legacy_teams_config(
    fields: &mut MappingReader<'_>,
    _: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let keys = [
        ("title", r#"{{ template "msteams.default.title" . }}"#),
        ("summary", r#"{{ template "msteams.default.summary" . }}"#),
        ("text", r#"{{ template "msteams.default.text" . }}"#),
    ];
    let texts = TemplateFields::read_with_defaults(fields, &keys);
    Some(Service::OldTeams(LegacyTeams {
        texts,
        url: read_webhook_url(fields)?,
    }))
}

pub(super) fn read_incidentio_config(
    fields: &mut MappingReader<'_>,
    _: &GlobalDefaults,
    options: &mut IntegrationOptions,
) -> Option<Service> {
    options.timeout = fields.read_timeout("timeout");
    let max_alerts = usize::try_from(fields.read_int("max_alerts")).unwrap_or(0);
    let url = fields.read_secret_url("url", "url_file");
    let url = report_error_if_config_value_missing(
        fields,
        "url",
        url,
        "one of url or url_file must be configured",
    );

    let token = fields.read_inline_or_file_secret("alert_source_token", "alert_source_token_file");
    match (fields.has_authorization(), &token) {
        (true, Some(_)) => fields.report_error(
            "alert_source_token",
            "cannot specify alert_source_token or alert_source_token_file when using http_config.authorization",
        ),
        // Without an `http_config` of its own, the integration may get its authorization from the
        // global one.
        (false, None) if fields.take_non_null_value("http_config").is_some() => fields.report_error(
            "alert_source_token",
            "at least one of alert_source_token, alert_source_token_file or http_config.authorization must be configured",
        ),
        (false, Some(_)) => options.http.remove_http_config_keys(&AUTHORIZATION_KEYS),
        _ => {}
    }

    let metadata = fields.read_template_map("metadata");
    Some(Service::IncidentIo(IncidentIo {
        token,
        metadata,
        max_alerts,
        url: url?,
    }))
}

/// Reads a field of a Rocket.Chat or Mattermost message attachment. `default_short` applies if the
/// field has no `short` key.
fn read_chat_attachment_field_config(
    inner: &mut MappingReader<'_>,
    default_short: bool,
) -> SlackField {
    let texts = TemplateFields::read_with_defaults(inner, &[("title", ""), ("value", "")]);
    SlackField {
        texts,
        short: inner.read_bool("short").unwrap_or(default_short),
    }
}

fn read_mattermost_fields(fields: &mut MappingReader<'_>) -> Vec<SlackField> {
    read_yaml_list_of_mappings(fields, "fields", |inner| {
        let field = read_chat_attachment_field_config(inner, false);
        for key in ["title", "value"]
            .iter()
            .filter(|key| field.texts.get(key).is_empty())
        {
            inner.report_error(
                key,
                format!("missing {key} in Mattermost field configuration"),
            );
        }
        field
    })
}

/// Reads a Rocket.Chat token. Unlike other secrets, an empty one counts as set.
fn read_rocketchat_token(fields: &mut MappingReader<'_>, key: &str) -> Option<Source> {
    let source = fields.read_inline_or_file_secret(key, &format!("{key}_file"));
    source.or_else(|| {
        fields
            .take_non_null_value(key)
            .map(|_| Source::Inline(http_client::Secret::default()))
    })
}

pub(super) fn read_rocketchat_config(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let user = fields
        .read_inline_or_file_secret("token_id", "token_id_file")
        .or(global.other_receivers.rocketchat_user.clone())
        .or_else(|| read_rocketchat_token(fields, "token_id"));
    let missing = "no global Rocketchat TokenID set either inline or in a file";
    let user = report_error_if_config_value_missing(fields, "token_id", user, missing);

    let token = fields
        .read_inline_or_file_secret("token", "token_file")
        .or(global.other_receivers.rocketchat_token.clone())
        .or_else(|| read_rocketchat_token(fields, "token"));
    let missing = "no global Rocketchat Token set either inline or in a file";
    let token = report_error_if_config_value_missing(fields, "token", token, missing);

    let texts = TemplateFields::read_with_defaults(
        fields,
        &[
            ("channel", ""),
            (
                "color",
                r#"{{ if eq .Status "firing" }}red{{ else }}green{{ end }}"#,
            ),
            ("title", r#"{{ template "rocketchat.default.title" . }}"#),
            (
                "title_link",
                r#"{{ template "rocketchat.default.titlelink" . }}"#,
            ),
            ("text", r#"{{ template "rocketchat.default.text" . }}"#),
            ("emoji", r#"{{ template "rocketchat.default.emoji" . }}"#),
            (
                "icon_url",
                r#"{{ template "rocketchat.default.iconurl" . }}"#,
            ),
            ("image_url", ""),
            ("thumb_url", ""),
            ("message_text", ""),
        ],
    );
    let short = fields.read_bool("short_fields").unwrap_or(false);
    // Alertmanager also accepts and ignores `link_names`.
    if fields.take_non_null_value("link_names").is_some() {
        fields
            .reader
            .record_setting_without_effect("rocketchat_configs: link_names");
    }

    let actions = read_yaml_list_of_mappings(fields, "actions", |inner| {
        // Accept and ignore these keys of a Rocket.Chat action, as Alertmanager does. Its
        // documentation spells them with underscores, and its loader without.
        for key in [
            "type",
            "image_url",
            "is_webview",
            "webview_height_ratio",
            "msg_in_chat_window",
            "msg_processing_type",
        ] {
            for key in [key, &key.replace('_', "")] {
                if inner.take_non_null_value(key).is_some() {
                    let setting = format!("rocketchat_configs: actions.{key}");
                    inner.reader.record_setting_without_effect(setting);
                }
            }
        }
        RocketAction(TemplateFields::read_with_defaults(
            inner,
            &[("text", ""), ("url", ""), ("msg", "")],
        ))
    });

    Some(Service::RocketChat(Box::new(RocketChat {
        url: fields
            .read_url("api_url")
            .unwrap_or_else(|| global.other_receivers.rocketchat_url.clone()),
        texts,
        fields: read_yaml_list_of_mappings(fields, "fields", |inner| {
            read_chat_attachment_field_config(inner, short)
        }),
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

pub(super) fn read_mattermost_config(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let url = fields
        .read_secret_url("webhook_url", "webhook_url_file")
        .or(global.other_receivers.mattermost_url.clone());
    let missing = "missing webhook_url or webhook_url_file on mattermost_config";
    let url = report_error_if_config_value_missing(fields, "webhook_url", url, missing);

    let texts = TemplateFields::read_with_defaults(
        fields,
        &[
            ("channel", ""),
            (
                "username",
                r#"{{ template "mattermost.default.username" . }}"#,
            ),
            ("icon_url", ""),
            ("icon_emoji", ""),
            ("type", ""),
        ],
    );

    let default_texts = MATTERMOST_ATTACHMENT.map(|(key, default)| {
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
    let default_attachment = MattermostAttachment {
        texts: TemplateFields::read_with_defaults(fields, &default_texts),
        fields: read_mattermost_fields(fields),
    };
    let attachments =
        read_yaml_list_of_mappings(fields, "attachments", |inner| MattermostAttachment {
            texts: TemplateFields::read_with_defaults(inner, &MATTERMOST_ATTACHMENT),
            fields: read_mattermost_fields(inner),
        });

    let card = fields
        .read_section("props", "config.plain")
        .map(|mut props| {
            let card = props.read_template("card").unwrap_or_default();
            props.report_unknown_keys();
            card
        });
    let priority = fields
        .read_section("priority", "config.plain")
        .map(|mut priority| {
            let text = priority.read_template("priority").unwrap_or_default();
            let ack = priority.read_bool("requested_ack");
            let persistent = priority.read_bool("persistent_notifications");
            priority.report_unknown_keys();
            (text, ack == Some(true), persistent == Some(true))
        });

    Some(Service::Mattermost(Box::new(Mattermost {
        texts,
        default_attachment,
        attachments,
        card: card.unwrap_or_default(),
        priority: priority.filter(|(text, ..)| !text.is_empty()),
        url: url?,
    })))
}

/// Reads the summary or description of a Jira issue: a plain template, or a section in which
/// `enable_update: false` preserves manual edits.
fn read_jira_summary_or_description(
    fields: &mut MappingReader<'_>,
    key: &'static str,
    default: &str,
) -> JiraText {
    let is_section = fields
        .take_non_null_value(key)
        .is_some_and(|node| matches!(node.kind, Kind::Map(_)));
    if !is_section {
        return JiraText {
            template: fields
                .read_template(key)
                .unwrap_or_else(|| default.to_owned()),
            enable_update: true,
        };
    }

    let mut text = JiraText {
        template: default.to_owned(),
        enable_update: true,
    };
    if let Some(mut inner) = fields.read_section(key, "config.plain") {
        text.template = inner.read_template("template").unwrap_or(text.template);
        text.enable_update = inner.read_bool("enable_update").unwrap_or(true);
        inner.report_unknown_keys();
    }
    text
}

pub(super) fn read_jira_config(
    fields: &mut MappingReader<'_>,
    global: &GlobalDefaults,
    _: &mut IntegrationOptions,
) -> Option<Service> {
    let url = fields
        .read_url("api_url")
        .or(global.other_receivers.jira_url.clone());
    let url = report_error_if_config_value_missing(
        fields,
        "api_url",
        url,
        "no global Jira Cloud URL set",
    );

    let texts = TemplateFields::read_with_defaults(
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
    for key in ["project", "issue_type"]
        .iter()
        .filter(|key| texts.get(key).is_empty())
    {
        fields.report_error(key, format!("missing {key} in jira_config"));
    }

    let kind = fields
        .read_string("api_type")
        .unwrap_or_else(|| "auto".into());
    if !matches!(kind.as_str(), "auto" | "cloud" | "datacenter") {
        fields.report_error(
            "api_type",
            "unknown api_type on jira_config, must be auto, cloud or datacenter",
        );
    }
    let labels = fields.read_string_list("labels").unwrap_or_default();
    labels
        .iter()
        .for_each(|label| fields.warn_if_template_invalid("labels", "labels", label));

    let url = url?;
    let host = url
        .split("://")
        .nth(1)
        .and_then(|rest| rest.split('/').next())
        .unwrap_or_default()
        .to_owned();
    Some(Service::Jira(Box::new(Jira {
        is_cloud: kind == "cloud" || kind == "auto" && host.ends_with("atlassian.net"),
        url,
        texts,
        summary: read_jira_summary_or_description(
            fields,
            "summary",
            r#"{{ template "jira.default.summary" . }}"#,
        ),
        description: read_jira_summary_or_description(
            fields,
            "description",
            r#"{{ template "jira.default.description" . }}"#,
        ),
        labels,
        reopen_minutes: fields.read_duration("reopen_duration").unwrap_or(0) / 60_000,
        custom_fields: Payload::read_yaml_map_of_templates(fields, "fields"),
    })))
}

pub(super) fn read_sns_config(
    fields: &mut MappingReader<'_>,
    _: &GlobalDefaults,
    options: &mut IntegrationOptions,
) -> Option<Service> {
    let texts = TemplateFields::read_with_defaults(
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
    // An SNS receiver must set one of its three destination keys. Setting two is an error, but
    // setting all three is accepted, because Alertmanager accepts it too.
    if matches!(
        targets
            .iter()
            .filter(|key| !texts.get(key).is_empty())
            .count(),
        0 | 2
    ) {
        let message = "must provide either a Target ARN, Topic ARN, or Phone Number for SNS config";
        fields.report_error("topic_arn", message);
    }

    // `use_aws_http_client` is accepted and ignored, since Isobar has only one HTTP client.
    if fields.take_non_null_value("use_aws_http_client").is_some() {
        fields
            .reader
            .record_setting_without_effect("sns_configs: use_aws_http_client");
    }
    let sigv4 = fields.take_non_null_value("sigv4");
    options.http.enable_sigv4(sigv4);
    if sigv4.is_some_and(|sigv4| sigv4.get("service_name").is_some()) {
        fields
            .reader
            .record_setting_without_effect("sns_configs: sigv4.service_name");
    }
    // These HTTP authentication settings have no effect, because the SigV4 signature occupies the
    // Authorization header.
    for key in [
        "basic_auth",
        "authorization",
        "oauth2",
        "bearer_token",
        "bearer_token_file",
    ] {
        if fields
            .take_non_null_value("http_config")
            .is_some_and(|http| http.get(key).is_some())
        {
            fields
                .reader
                .record_setting_without_effect(format!("sns_configs: http_config.{key}"));
        }
    }

    let attributes = fields.read_template_map("attributes");
    Some(Service::Sns(Box::new(Sns { texts, attributes })))
}
