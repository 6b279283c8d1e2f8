//! Tests of the notification integrations. Each message goes to a mock that validates it and
//! responds as the service's documentation specifies.

use std::collections::BTreeMap;
use std::path::Path;

use model::Labels;
use serde_json::{Value as Json, json};

use super::*;
use crate::alert::Alert;
use crate::config::Config;

pub(super) const NOW: i64 = 1_766_080_600_000;

pub(crate) fn alert_with_summary(summary: &str, ends_at: i64) -> Alert {
    Alert {
        labels: Labels::from_pairs([
            ("alertname", "HighLoad"),
            ("severity", "critical"),
            ("instance", summary),
        ])
        .unwrap(),
        annotations: Labels::from_pairs([("summary", summary)]).unwrap(),
        starts_at: NOW - 60_000,
        ends_at,
        updated_at: NOW,
        timeout: false,
        expiry: crate::Expiry::Unknown,
        owner: None,
        evidence: None,
        is_from_rule: false,
        generator_url: "http://prom/graph?g0.expr=up".into(),
    }
}

/// Parses a receiver's configuration. Returns its service and the message built for `alerts`.
pub(super) fn build_receiver_message(
    receiver: &str,
    alerts: &[Alert],
) -> (Service, Result<Message, String>) {
    let text = format!("route: {{receiver: a}}\nreceivers:\n- name: a\n  {receiver}\n");
    let config = Config::parse(&text, Path::new("")).unwrap_or_else(|error| panic!("{error}"));
    let integration = &config.receivers["a"].integrations[0];
    (
        integration.service.clone(),
        build_notification_for_integration(integration, alerts),
    )
}

/// Builds the message that `integration` sends for `alerts`.
pub(crate) fn build_notification_for_integration(
    integration: &Integration,
    alerts: &[Alert],
) -> Result<Message, String> {
    build_message_with_previous_id(integration, alerts, "")
}

/// Builds the message for `alerts`, as an update of the earlier message `message_id` unless that is
/// empty.
fn build_message_with_previous_id(
    integration: &Integration,
    alerts: &[Alert],
    message_id: &str,
) -> Result<Message, String> {
    let data = TemplateData {
        receiver: "a",
        group_labels: &Labels::from_pairs([("alertname", "HighLoad")]).unwrap(),
        route_labels: &BTreeMap::new(),
        reason: "first notification",
        external_url: "http://isobar",
        region: "",
        alerts,
        now: NOW,
        since: NOW,
        previous_message_id: message_id,
    };
    build_notification_message(
        integration,
        &data,
        "{}:{alertname=\"HighLoad\"}",
        &NotificationTemplates::new([]).unwrap(),
    )
}

fn build_notification_http_requests(
    receiver: &str,
    alerts: &[Alert],
) -> (Service, Vec<(Request, Json)>) {
    let (service, message) = build_receiver_message(receiver, alerts);
    let Ok(Message::Http(requests)) = message else {
        panic!("{message:?}")
    };
    let with_json = |request: Request| {
        let json = serde_json::from_str(&request.body).unwrap();
        (request, json)
    };
    (service, requests.into_iter().map(with_json).collect())
}

pub(super) fn build_single_notification_request(
    receiver: &str,
    alerts: &[Alert],
) -> (Service, Request, Json) {
    let (service, mut requests) = build_notification_http_requests(receiver, alerts);
    assert_eq!(requests.len(), 1);
    let (request, json) = requests.remove(0);
    (service, request, json)
}

pub(super) fn mock_notification_service_response(status: u16, body: &str) -> ServiceResponse {
    let content_type = if body.starts_with('{') {
        "application/json; charset=utf-8"
    } else {
        "text/plain"
    };
    ServiceResponse {
        status,
        content_type: content_type.into(),
        body: body.into(),
        ..ServiceResponse::default()
    }
}

pub(super) fn char_count(json: &Json) -> usize {
    json.as_str().unwrap_or_default().chars().count()
}

/// Returns alerts whose text exceeds the size limits of the services.
pub(super) fn oversized_alerts() -> Vec<Alert> {
    (0..50)
        .map(|i| alert_with_summary(&format!("{i} {}", "ü<&".repeat(1000)), i64::MAX))
        .collect()
}

#[test]
fn webhook_payload_matches_alertmanager() {
    let alerts = [
        alert_with_summary("a", i64::MAX),
        alert_with_summary("b", NOW - 1000),
    ];
    let (service, request, json) = build_single_notification_request(
        "webhook_configs: [{url: 'http://w/{{ .Status }}', max_alerts: 1}]",
        &alerts,
    );

    assert_eq!(request.url.expose(), "http://w/firing");
    let expected = json!({
        "receiver": "a", "status": "firing", "version": "4", "truncatedAlerts": 1,
        "notification_reason": "first notification",
        "groupKey": "{}:{alertname=\"HighLoad\"}", "externalURL": "http://isobar",
        "incidentURL": "http://isobar/incident?time=1766080540&label=alertname%3DHighLoad&label=instance%3Da&label=severity%3Dcritical",
        "groupLabels": {"alertname": "HighLoad"}, "routeLabels": {},
        "commonLabels": {"alertname": "HighLoad", "severity": "critical", "instance": "a"},
        "commonAnnotations": {"summary": "a"},
        "alerts": [{
            "status": "firing", "labels": {"alertname": "HighLoad", "severity": "critical", "instance": "a"},
            "annotations": {"summary": "a"}, "startsAt": "2025-12-18T17:55:40Z", "endsAt": "0001-01-01T00:00:00Z",
            "generatorURL": "http://prom/graph?g0.expr=up", "fingerprint": json["alerts"][0]["fingerprint"],
        }],
    });
    assert_eq!(json, expected);

    assert_eq!(
        classify_notification_response(&service, &mock_notification_service_response(204, "")),
        RetryDecision::Done
    );
    assert!(
        matches!(classify_notification_response(&service, &mock_notification_service_response(503, "busy")), RetryDecision::Retry(None, error) if error == "unexpected status code 503: busy")
    );
    assert!(matches!(
        classify_notification_response(&service, &mock_notification_service_response(404, "")),
        RetryDecision::Failed(_)
    ));
    let rate_limited = ServiceResponse {
        retry_after: "7".into(),
        ..mock_notification_service_response(429, "")
    };
    assert!(matches!(
        classify_notification_response(&service, &rate_limited),
        RetryDecision::Retry(Some(7000), _)
    ));

    let (.., json) = build_single_notification_request(
        "webhook_configs: [{url: 'http://w', max_alerts: 1, payload: {s: '{{ .Status }}', count: '{{ len .Alerts }}'}}]",
        &alerts,
    );
    assert_eq!(json, json!({"s": "firing", "count": 1}));
}

#[test]
fn slack_message_respects_limits_and_responses_are_classified() {
    let receiver = "slack_configs: [{api_url: 'http://s/', channel: '#ops', text: '{{ range .Alerts }}{{ .Annotations.summary }}{{ end }}', actions: [{type: button, text: go, url: 'http://x'}]}]";
    let (service, request, json) = build_single_notification_request(
        receiver,
        &[alert_with_summary("<!channel> a<b", i64::MAX)],
    );
    let attachment = &json["attachments"][0];
    assert_eq!(
        attachment["title"],
        "[FIRING:1] HighLoad (<!channel> a<b critical)".replace('<', "&lt;")
    );
    assert_eq!(attachment["text"], "&lt;!channel> a&lt;b");
    assert_eq!(
        (&json["channel"], &attachment["color"]),
        (&json!("#ops"), &json!("danger"))
    );
    assert!(request.headers.is_empty());

    let (.., json) = build_single_notification_request(receiver, &oversized_alerts());
    assert!(
        char_count(&json["attachments"][0]["text"]) <= 40_000
            && char_count(&json["attachments"][0]["title"]) <= 1024
    );

    for (response, expected) in [
        (
            mock_notification_service_response(200, "ok"),
            RetryDecision::Done,
        ),
        (
            mock_notification_service_response(200, r#"{"ok": true, "ts": "1"}"#),
            RetryDecision::Done,
        ),
        (
            mock_notification_service_response(
                200,
                r#"{"ok": false, "error": "channel_not_found"}"#,
            ),
            RetryDecision::Failed("error response from Slack: channel_not_found".into()),
        ),
        (
            mock_notification_service_response(200, "no_text"),
            RetryDecision::Unconfirmed("unexpected response with status code 200: no_text".into()),
        ),
        (
            mock_notification_service_response(404, "no_service"),
            RetryDecision::Failed("unexpected status code 404: no_service".into()),
        ),
    ] {
        assert_eq!(
            classify_notification_response(&service, &response),
            expected
        );
    }

    let (_, request, _) = build_single_notification_request(
        "slack_configs: [{app_token: xoxb-1}]",
        &[alert_with_summary("a", i64::MAX)],
    );
    assert_eq!(
        request.url.expose(),
        "https://slack.com/api/chat.postMessage"
    );
    assert_eq!(
        request.headers,
        [("authorization", Secret::new("Bearer xoxb-1"))]
    );
}

#[test]
fn slack_updates_the_previous_message() {
    let receiver = "slack_configs: [{api_url: 'https://slack.com/api/chat.postMessage', channel: '#a', update_message: true, http_config: {authorization: {credentials: xoxb-1}}}]";
    let (service, request, json) =
        build_single_notification_request(receiver, &[alert_with_summary("a", i64::MAX)]);
    assert!(request.url.expose().ends_with("/chat.postMessage") && json["channel"] == "#a");

    let message_id = accepted_notification_message_id(
        &service,
        &mock_notification_service_response(200, r#"{"ok": true, "channel": "C1", "ts": "17.5"}"#),
    );
    assert_eq!(message_id, "C1 17.5");

    let text = format!("route: {{receiver: a}}\nreceivers:\n- name: a\n  {receiver}\n");
    let config = Config::parse(&text, Path::new("")).unwrap();
    let update = build_message_with_previous_id(
        &config.receivers["a"].integrations[0],
        &[alert_with_summary("a", NOW - 1)],
        &message_id,
    );
    let Ok(Message::Http(requests)) = update else {
        panic!("{update:?}")
    };

    let json: Json = serde_json::from_str(&requests[0].body).unwrap();
    assert_eq!(
        requests[0].url.expose(),
        "https://slack.com/api/chat.update"
    );
    assert_eq!(
        (&json["channel"], &json["ts"]),
        (&json!("C1"), &json!("17.5"))
    );
}

/// Mocks PagerDuty's Events API v2: validates an event and returns the response. Follows
/// <https://github.com/PagerDuty/api-schema/blob/main/reference/events-v2/openapiv3.json>.
fn mock_pagerduty(request: &Request, event: &Json) -> ServiceResponse {
    let mut errors = Vec::new();
    let payload = &event["payload"];
    for (is_valid, error) in [
        (
            char_count(&event["routing_key"]) == 32,
            "Length of 'routing_key' is incorrect (should be 32 characters)",
        ),
        (
            ["trigger", "resolve"].contains(&event["event_action"].as_str().unwrap_or("")),
            "'event_action' is invalid",
        ),
        (
            (1..=255).contains(&char_count(&event["dedup_key"])),
            "'dedup_key' is invalid",
        ),
        (
            (1..=1024).contains(&char_count(&payload["summary"])),
            "'payload.summary' is missing, blank or too long",
        ),
        (
            char_count(&payload["source"]) > 0,
            "'payload.source' is missing or blank",
        ),
        (
            ["critical", "error", "warning", "info"]
                .contains(&payload["severity"].as_str().unwrap_or("")),
            "'payload.severity' is invalid",
        ),
        (request.body.len() <= 512_000, "event too large"),
    ] {
        if !is_valid {
            errors.push(error);
        }
    }

    if errors.is_empty() {
        return mock_notification_service_response(
            202,
            r#"{"status":"success","message":"Event processed","dedup_key":"x"}"#,
        );
    }
    mock_notification_service_response(
        400,
        &json!({"status": "invalid event", "message": "Event object is invalid", "errors": errors})
            .to_string(),
    )
}

#[test]
fn pagerduty_events_pass_api_validation() {
    let receiver = "pagerduty_configs: [{routing_key: 0123456789abcdef0123456789abcdef, severity: '{{ .CommonLabels.severity }}', links: [{href: 'http://x', text: y}, {text: none}]}]";
    let (service, request, trigger_event) =
        build_single_notification_request(receiver, &[alert_with_summary("a", i64::MAX)]);
    assert_eq!(
        classify_notification_response(&service, &mock_pagerduty(&request, &trigger_event)),
        RetryDecision::Done
    );
    assert_eq!(trigger_event["payload"]["custom_details"]["num_firing"], 1);
    assert_eq!(
        trigger_event["payload"]["custom_details"]["firing"][0]["labels"]["instance"],
        "a"
    );
    assert_eq!(
        trigger_event["links"],
        json!([{"href": "http://x", "text": "y"}])
    );

    let (_, request, resolved) =
        build_single_notification_request(receiver, &[alert_with_summary("a", NOW - 1)]);
    assert_eq!(
        classify_notification_response(&service, &mock_pagerduty(&request, &resolved)),
        RetryDecision::Done
    );
    assert_eq!(
        (&resolved["event_action"], &resolved["dedup_key"]),
        (&json!("resolve"), &trigger_event["dedup_key"])
    );

    let invalid_severity = receiver.replace("{{ .CommonLabels.severity }}", "page");
    for alerts in [oversized_alerts(), vec![alert_with_summary("", i64::MAX)]] {
        let (_, request, event) = build_single_notification_request(&invalid_severity, &alerts);
        assert_eq!(
            classify_notification_response(&service, &mock_pagerduty(&request, &event)),
            RetryDecision::Done
        );
    }

    let (service, request, event) = build_single_notification_request(
        "pagerduty_configs: [{routing_key: short}]",
        &[alert_with_summary("a", i64::MAX)],
    );
    let error = "unexpected status code 400: Event object is invalid: Length of 'routing_key' is incorrect (should be 32 characters)";
    assert_eq!(
        classify_notification_response(&service, &mock_pagerduty(&request, &event)),
        RetryDecision::Failed(error.into())
    );

    let (service, request, event) = build_single_notification_request(
        "pagerduty_configs: [{service_key: k}]",
        &[alert_with_summary("a", i64::MAX)],
    );
    assert!(
        request.url.expose().ends_with("create_event.json")
            && event["incident_key"] == trigger_event["dedup_key"]
    );
    assert!(matches!(
        classify_notification_response(&service, &mock_notification_service_response(403, "")),
        RetryDecision::Retry(..)
    ));
}

#[test]
fn template_errors_fail_the_same_notifications_as_in_alertmanager() {
    let firing = [alert_with_summary("a", i64::MAX)];
    let resolved = [alert_with_summary("a", NOW - 1)];
    let pagerduty = "pagerduty_configs: [{service_key: k, client: '{{ nope }}'}]";
    assert!(
        build_receiver_message(pagerduty, &firing)
            .1
            .unwrap_err()
            .contains("\"nope\" not defined")
    );
    assert_eq!(
        build_single_notification_request(pagerduty, &resolved).2["event_type"],
        "resolve"
    );

    let (.., webex) = build_single_notification_request(
        "webex_configs: [{room_id: '{{ nope }}', http_config: {bearer_token: t}}]",
        &firing,
    );
    assert!(webex.get("roomId").is_none() && char_count(&webex["markdown"]) > 0);

    assert!(
        build_receiver_message(
            "discord_configs: [{webhook_url: 'http://d', content: '{{ nope }}'}]",
            &firing
        )
        .1
        .is_err()
    );
}

#[test]
fn incidentio_metadata_and_rocketchat_message_text_are_rendered() {
    let alerts = [alert_with_summary("a", i64::MAX)];
    let (.., json) = build_single_notification_request(
        "incidentio_configs: [{url: 'http://i', metadata: {s: '{{ .Status }}'}}]",
        &alerts,
    );
    assert_eq!(json["metadata"], json!({"s": "firing"}));

    let (.., json) = build_single_notification_request(
        "rocketchat_configs: [{token: t, token_id: i, message_text: '{{ .Status }}'}]",
        &alerts,
    );
    assert_eq!(json["text"], "firing");
}

#[test]
fn teams_cards_respect_the_size_limit() {
    for alerts in [vec![alert_with_summary("a", i64::MAX)], oversized_alerts()] {
        let (_, request, json) = build_single_notification_request(
            "msteamsv2_configs: [{webhook_url: 'http://t/'}]",
            &alerts,
        );
        assert!(request.body.len() <= 28_000, "{}", request.body.len());
        let card = &json["attachments"][0]["content"];
        assert_eq!(
            json["attachments"][0]["contentType"],
            "application/vnd.microsoft.card.adaptive"
        );
        assert_eq!(
            (&card["type"], &card["body"][0]["color"]),
            (&json!("AdaptiveCard"), &json!("Attention"))
        );
        assert!(char_count(&card["body"][1]["text"]) > 0);
    }
}

#[test]
fn telegram_messages_are_truncated_and_escaped() {
    let receiver = "telegram_configs: [{bot_token: '1:a', chat_id: -100, message_thread_id: 3}]";
    let (service, request, json) =
        build_single_notification_request(receiver, &[alert_with_summary("a<b>&", i64::MAX)]);
    assert_eq!(
        request.url.expose(),
        "https://api.telegram.org/bot1:a/sendMessage"
    );
    assert_eq!(
        (&json["chat_id"], &json["parse_mode"]),
        (&json!(-100), &json!("HTML"))
    );
    assert!(json["text"].as_str().unwrap().contains("a&lt;b&gt;&amp;"));

    let (.., json) = build_single_notification_request(receiver, &oversized_alerts());
    assert!((1..=4096).contains(&char_count(&json["text"])) && json.get("parse_mode").is_none());
    assert!(!json["text"].as_str().unwrap().contains("&lt;"));

    let rate_limited = r#"{"ok":false,"error_code":429,"description":"Too Many Requests: retry after 5","parameters":{"retry_after":5}}"#;
    assert!(
        matches!(classify_notification_response(&service, &mock_notification_service_response(429, rate_limited)), RetryDecision::Retry(Some(5000), error) if error.contains("Too Many Requests"))
    );
    assert_eq!(
        classify_notification_response(
            &service,
            &mock_notification_service_response(200, r#"{"ok":true,"result":{}}"#)
        ),
        RetryDecision::Done
    );
}

#[test]
fn discord_embeds_respect_length_limits() {
    let (service, _, json) = build_single_notification_request(
        "discord_configs: [{webhook_url: 'http://d/', content: '{{ len .Alerts }}'}]",
        &oversized_alerts(),
    );
    let embed = &json["embeds"][0];
    assert!(
        char_count(&embed["title"]) <= 256
            && char_count(&embed["description"]) <= 4096
            && char_count(&json["content"]) <= 2000
    );
    assert!(char_count(&embed["title"]) + char_count(&embed["description"]) <= 6000);

    assert!(matches!(
        classify_notification_response(
            &service,
            &mock_notification_service_response(429, r#"{"retry_after": 0.25, "global": false}"#)
        ),
        RetryDecision::Retry(Some(250), _)
    ));
    assert_eq!(
        classify_notification_response(&service, &mock_notification_service_response(204, "")),
        RetryDecision::Done
    );
}

#[test]
fn opsgenie_alerts_respect_length_limits() {
    let receiver = "opsgenie_configs: [{api_key: k, tags: 'a,b,,c', priority: P9, update_alerts: true, details: {x: '{{ .Status }}'}, responders: [{name: 'x,y', type: teams}, {name: '{{ .CommonLabels.nobody }}', type: user}]}]";
    for alerts in [vec![alert_with_summary("a", i64::MAX)], oversized_alerts()] {
        let (_, requests) = build_notification_http_requests(receiver, &alerts);
        let json = &requests[0].1;
        for (key, limit) in [
            ("message", 130),
            ("alias", 512),
            ("description", 15_000),
            ("source", 100),
            ("note", 25_000),
        ] {
            assert!(char_count(&json[key]) <= limit, "{key}");
        }

        let details: usize = json["details"]
            .as_object()
            .unwrap()
            .iter()
            .map(|(k, v)| k.chars().count() + char_count(v))
            .sum();
        assert!(details <= 8000 && json.get("priority").is_none());
        assert_eq!(json["tags"], json!(["a", "b", "c"]));
        assert_eq!(
            json["responders"],
            json!([{"name": "x", "type": "team"}, {"name": "y", "type": "team"}])
        );

        let methods: Vec<&str> = requests.iter().map(|(request, _)| request.method).collect();
        assert_eq!(methods, ["POST", "PUT", "PUT"]);
        assert_eq!(
            requests[2].0.headers,
            [("authorization", Secret::new("GenieKey k"))]
        );
    }

    let (_, requests) =
        build_notification_http_requests(receiver, &[alert_with_summary("a", NOW - 1)]);
    let url = requests[0].0.url.expose();
    assert!(
        url.starts_with("https://api.opsgenie.com/v2/alerts/")
            && url.ends_with("/close?identifierType=alias"),
        "{url}"
    );
}

#[test]
fn emails_have_all_headers_and_parts() {
    let receiver = "email_configs: [{to: 'a@x.org, Ops <b@x.org>', from: c@x.org, smarthost: 'm:25', text: '{{ .Status }}', headers: {x-team: 'ö', subject: \"a\\nb {{ .Status }}\"}, threading: {enabled: true, thread_by_date: daily}}]";
    let (_, message) = build_receiver_message(receiver, &[alert_with_summary("ü<b>", i64::MAX)]);
    let Ok(Message::Mail(mail)) = message else {
        panic!("{message:?}")
    };
    let text = String::from_utf8(mail.to_wire_format()).unwrap();

    for part in [
        "From: c@x.org\r\n",
        "To: a@x.org, Ops <b@x.org>\r\n",
        "Subject: a b firing\r\n",
        "X-Team: =?utf-8?",
        "References: <alert-",
        "Content-Type: multipart/alternative;",
        "Date: Thu, 18 Dec 2025 17:56:40 +0000",
        "\r\n\r\nfiring\r\n",
    ] {
        assert!(text.contains(part), "{part}\n{text}");
    }

    assert_eq!(
        build_receiver_message(receiver, &[alert_with_summary("ü<b>", i64::MAX)]).1,
        Ok(Message::Mail(mail)),
        "every attempt builds the same email"
    );

    let invalid_recipient = "email_configs: [{to: 'nobody', from: c@x.org, smarthost: 'm:25'}]";
    assert!(
        build_receiver_message(invalid_recipient, &[alert_with_summary("a", i64::MAX)])
            .1
            .unwrap_err()
            .starts_with("parse 'to' addresses")
    );
}

#[test]
fn notification_errors_name_the_broken_template_or_file() {
    let alerts = [alert_with_summary("a", i64::MAX)];
    let error = |receiver: &str| build_receiver_message(receiver, &alerts).1.unwrap_err();
    assert!(
        error("discord_configs: [{webhook_url_file: /none, title: x}]")
            .starts_with("read webhook_url_file: /none: ")
    );
    assert!(
        error("discord_configs: [{webhook_url: 'http://x', title: '{{ .Nope }}'}]")
            .starts_with("title: template: :1:3")
    );
    assert!(
        error("webhook_configs: [{url: 'http://x', payload: '{{ range 1000000000 }}{{ end }}'}]")
            .contains("it may not terminate")
    );
}
