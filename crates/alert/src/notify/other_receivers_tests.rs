//! Tests of the messages and response handling of the less common integrations.

use serde_json::{Value as Json, json};

use super::tests::{
    NOW, alert_with_summary, build_receiver_message, build_single_notification_request, char_count,
    mock_notification_service_response, oversized_alerts,
};
use super::*;
use crate::alert::Alert;

fn decode_form(request: &Request) -> Vec<(String, String)> {
    let decode_pair = |pair: &str| {
        let (name, value) = pair.split_once('=').unwrap();
        (
            golang::query_unescape(name).unwrap(),
            golang::query_unescape(value).unwrap(),
        )
    };
    request.body.split('&').map(decode_pair).collect()
}

fn form_field_value<'p>(pairs: &'p [(String, String)], name: &str) -> &'p str {
    pairs
        .iter()
        .find(|(key, _)| key == name)
        .map_or("", |(_, value)| value)
}

/// Sends all requests of a notification to the mock `service`. Returns the outcome and the
/// requests.
fn send_notification_to_mock_service(
    receiver: &str,
    alerts: &[Alert],
    service: impl Fn(&Request) -> ServiceResponse,
) -> (RetryDecision, Vec<String>) {
    let (kind, message) = build_receiver_message(receiver, alerts);
    let mut message = message.unwrap();
    let mut response = None;
    let mut requests = Vec::new();
    loop {
        let request = match message.next_notification_request(response.as_ref()) {
            Ok(Some(request)) => request,
            Ok(None) => return (RetryDecision::Done, requests),
            Err(decision) => return (decision, requests),
        };
        requests.push(format!(
            "{} {} {}",
            request.method,
            request.url.expose(),
            request.body
        ));
        let service_response = service(&request);
        match classify_notification_response(&kind, &service_response) {
            RetryDecision::Done => response = Some(service_response),
            other => return (other, requests),
        }
    }
}

#[test]
fn pushover_form_respects_length_limits() {
    let receiver =
        "pushover_configs: [{user_key: u, token: t, retry: 10s, expire: 9h, html: true}]";
    for alerts in [
        vec![alert_with_summary("a<b", i64::MAX)],
        oversized_alerts(),
    ] {
        let (_, message) = build_receiver_message(receiver, &alerts);
        let Ok(Message::Http(requests)) = message else {
            panic!("{message:?}")
        };
        assert_eq!(
            requests[0].content_type,
            "application/x-www-form-urlencoded"
        );
        assert!(
            !requests[0].url.expose().contains('?'),
            "no URL contains a secret"
        );

        let pairs = decode_form(&requests[0]);
        let count = |name: &str| form_field_value(&pairs, name).chars().count();
        assert!(
            (1..=1024).contains(&count("message")) && count("title") <= 250 && count("url") <= 512
        );
        assert_eq!(
            (
                form_field_value(&pairs, "priority"),
                form_field_value(&pairs, "retry"),
                form_field_value(&pairs, "expire")
            ),
            ("2", "30", "10800")
        );
        assert_eq!(form_field_value(&pairs, "user"), "u");

        // Truncated HTML would be shown literally, so a long message is sent as plain text.
        let html = if alerts.len() == 1 { "1" } else { "" };
        assert_eq!(
            (
                form_field_value(&pairs, "html"),
                form_field_value(&pairs, "message").contains("&lt;")
            ),
            (html, html == "1")
        );
    }
}

/// Mocks Pushover's messages API for an application that is within its monthly quota.
fn mock_pushover(request: &Request) -> ServiceResponse {
    let pairs = decode_form(request);
    let count = |name: &str| form_field_value(&pairs, name).chars().count();
    let number = |name: &str| form_field_value(&pairs, name).parse::<i64>().ok();
    let is_key = |name: &str| {
        count(name) == 30
            && form_field_value(&pairs, name)
                .chars()
                .all(char::is_alphanumeric)
    };
    let is_emergency = form_field_value(&pairs, "priority") == "2";
    let is_flag = |name: &str| ["", "1"].contains(&form_field_value(&pairs, name));

    let errors: Vec<&str> = [
        (is_key("token"), "application token is invalid"),
        (
            is_key("user"),
            "user identifier is not a valid user, group, or subscribed user key",
        ),
        (count("message") > 0, "message cannot be blank"),
        (count("message") <= 1024, "message is too long"),
        (count("title") <= 250, "title is too long"),
        (
            count("url") <= 512 && count("url_title") <= 100,
            "url is too long",
        ),
        (
            ["", "-2", "-1", "0", "1", "2"].contains(&form_field_value(&pairs, "priority")),
            "priority is invalid",
        ),
        (
            !is_emergency || number("retry").is_some_and(|s| s >= 30),
            "retry must be at least 30 seconds",
        ),
        (
            !is_emergency || number("expire").is_some_and(|s| (1..=10_800).contains(&s)),
            "expire must be supplied with priority=2, and at most 10800 seconds",
        ),
        (
            count("ttl") == 0 || number("ttl").is_some_and(|s| s > 0),
            "ttl must be positive",
        ),
        (
            is_flag("html") && is_flag("monospace") && count("html") + count("monospace") < 2,
            "html or monospace",
        ),
    ]
    .into_iter()
    .filter_map(|(is_valid, error)| (!is_valid).then_some(error))
    .collect();

    match errors.as_slice() {
        [] if is_emergency => {
            mock_notification_service_response(200, r#"{"status":1,"request":"r","receipt":"e"}"#)
        }
        [] => mock_notification_service_response(200, r#"{"status":1,"request":"r"}"#),
        errors => mock_notification_service_response(
            400,
            &json!({"status": 0, "request": "r", "errors": errors}).to_string(),
        ),
    }
}

#[test]
fn pushover_requests_satisfy_the_api_constraints() {
    let keys = format!("user_key: {}, token: {}", "u".repeat(30), "T1".repeat(15));
    let long_text = format!("'{}'", "ü<".repeat(2000));
    let long_fields = format!("title: {long_text}, url: {long_text}, url_title: {long_text}");
    for extras in [
        "",
        "retry: 1s, expire: 1s",
        "retry: 2h, expire: 30h, ttl: 1h",
        "html: true",
        "monospace: true, priority: '-1', sound: bike, device: phone",
        "message: '{{ \"\" }}'",
        &long_fields,
    ] {
        let receiver = format!("pushover_configs: [{{{keys}, {extras}}}]");
        for alerts in [
            vec![alert_with_summary("a<b", i64::MAX)],
            vec![alert_with_summary("a", NOW - 1)],
            oversized_alerts(),
        ] {
            assert_eq!(
                send_notification_to_mock_service(&receiver, &alerts, mock_pushover).0,
                RetryDecision::Done,
                "{extras}"
            );
        }
    }

    let is_emergency = |alerts: &[Alert]| {
        let (_, requests) = send_notification_to_mock_service(
            &format!("pushover_configs: [{{{keys}}}]"),
            alerts,
            mock_pushover,
        );
        requests[0].contains("priority=2")
    };
    assert!(
        is_emergency(&[alert_with_summary("a", i64::MAX)])
            && !is_emergency(&[alert_with_summary("a", NOW - 1)]),
        "emergency priority is used only for firing alerts"
    );

    let decision_for = |receiver: &str, service: &dyn Fn(&Request) -> ServiceResponse| {
        send_notification_to_mock_service(receiver, &[alert_with_summary("a", i64::MAX)], service).0
    };
    let decision = decision_for(
        "pushover_configs: [{user_key: u, token: t, priority: high}]",
        &mock_pushover,
    );
    let error = "unexpected status code 400: application token is invalid, user identifier is not a valid user, group, or subscribed user key, priority is invalid";
    assert_eq!(decision, RetryDecision::Failed(error.into()));

    // An exhausted monthly quota (429) is retried after a minute, and a server error after five
    // seconds.
    let receiver = format!("pushover_configs: [{{{keys}}}]");
    let quota_exceeded = r#"{"status":0,"errors":["application has reached its limit"]}"#;
    let retry_after = |after, error: &str| {
        RetryDecision::Retry(Some(after), format!("unexpected status code {error}"))
    };
    assert_eq!(
        decision_for(&receiver, &|_| mock_notification_service_response(
            429,
            quota_exceeded
        )),
        retry_after(60_000, "429: application has reached its limit")
    );
    assert_eq!(
        decision_for(&receiver, &|_| mock_notification_service_response(
            502, "<html>"
        )),
        retry_after(5_000, "502")
    );
}

#[test]
fn victorops_and_chat_payloads_have_the_expected_json() {
    let alerts = [alert_with_summary("a", i64::MAX)];
    let (_, request, json) = build_single_notification_request(
        "victorops_configs: [{api_key: k, routing_key: team, message_type: loud, custom_fields: {x: '{{ .Status }}'}}]",
        &alerts,
    );
    assert!(request.url.expose().ends_with("/alert/k/team"));
    assert_eq!(
        (&json["message_type"], &json["x"]),
        (&json!("CRITICAL"), &json!("firing"))
    );

    let webex = "webex_configs: [{room_id: r, http_config: {authorization: {credentials: x}}}]";
    for alerts in [alerts.to_vec(), oversized_alerts()] {
        let (.., json) = build_single_notification_request(webex, &alerts);
        assert!(json["markdown"].as_str().unwrap().len() <= 7439 && json["roomId"] == "r");
        let (_, request, json) = build_single_notification_request(
            "msteams_configs: [{webhook_url: 'http://t'}]",
            &alerts,
        );
        assert!(
            request.body.len() <= 28_000 && json["@type"] == "MessageCard",
            "{}",
            request.body.len()
        );
        let (.., json) = build_single_notification_request(
            "mattermost_configs: [{webhook_url: 'http://m', channel: c, priority: {priority: urgent, requested_ack: true}}]",
            &alerts,
        );
        assert!(char_count(&json["attachments"][0]["text"]) <= 16_383);
        assert_eq!(
            json["priority"],
            json!({"priority": "urgent", "requested_ack": true, "persistent_notifications": false})
        );
    }

    let (service, request, json) = build_single_notification_request(
        "rocketchat_configs: [{token: t, token_id: u, channel: '#x', api_url: 'http://r/'}]",
        &alerts,
    );
    assert_eq!(request.url.expose(), "http://r/api/v1/chat.postMessage");
    assert_eq!(
        request.headers,
        [
            ("x-auth-token", Secret::new("t")),
            ("x-user-id", Secret::new("u"))
        ]
    );
    assert_eq!(
        (&json["channel"], &json["attachments"][0]["color"]),
        (&json!("#x"), &json!("red"))
    );

    assert_eq!(
        classify_notification_response(
            &service,
            &mock_notification_service_response(200, r#"{"success":true}"#)
        ),
        RetryDecision::Done
    );
    let rejected = classify_notification_response(
        &service,
        &mock_notification_service_response(
            200,
            r#"{"success":false,"error":"error-not-allowed"}"#,
        ),
    );
    assert_eq!(
        rejected,
        RetryDecision::Failed("error response from Rocketchat: error-not-allowed".into())
    );
}

#[test]
fn oversized_incidentio_event_is_reduced_to_one_alert() {
    let receiver = "incidentio_configs: [{url: 'http://i', alert_source_token: t}]";
    let many_alerts: Vec<Alert> = (0..200)
        .flat_map(|_| oversized_alerts().into_iter().take(1))
        .collect();
    let (service, request, json) = build_single_notification_request(receiver, &many_alerts);
    assert!(request.body.len() <= 512 << 10);
    assert_eq!(
        (
            json["alerts"].as_array().map(Vec::len),
            &json["truncatedAlerts"]
        ),
        (Some(1), &json!(199))
    );
    assert_eq!(
        request.headers,
        [("authorization", Secret::new("Bearer t"))]
    );
    let rejected = classify_notification_response(
        &service,
        &mock_notification_service_response(401, r#"{"message":"no","errors":["a","b"]}"#),
    );
    assert_eq!(
        rejected,
        RetryDecision::Failed("unexpected status code 401: no: a, b".into())
    );
}

#[test]
fn wechat_notification_requests_an_access_token_first() {
    let receiver = "wechat_configs: [{api_secret: s, corp_id: c, to_user: '@all', agent_id: '1', api_url: 'http://w/'}]";
    let service = |request: &Request| match request.method {
        "GET" => mock_notification_service_response(
            200,
            r#"{"errcode":0,"errmsg":"ok","access_token":"T+"}"#,
        ),
        _ => mock_notification_service_response(200, r#"{"errcode":0,"errmsg":"ok"}"#),
    };

    let (decision, requests) =
        send_notification_to_mock_service(receiver, &oversized_alerts(), service);
    assert_eq!(
        (decision, requests[0].as_str()),
        (
            RetryDecision::Done,
            "GET http://w/gettoken?corpid=c&corpsecret=s "
        )
    );

    let (url, body) = requests[1].split_once(" {").unwrap();
    assert_eq!(url, "POST http://w/message/send?access_token=T%2B");
    let json: Json = serde_json::from_str(&format!("{{{body}")).unwrap();
    assert!(json["text"]["content"].as_str().unwrap().len() <= 2048 && json["touser"] == "@all");

    let (decision, _) = send_notification_to_mock_service(receiver, &oversized_alerts(), |_| {
        mock_notification_service_response(
            200,
            r#"{"errcode":40001,"errmsg":"invalid credential"}"#,
        )
    });
    assert_eq!(
        decision,
        RetryDecision::Failed("40001: invalid credential".into())
    );
}

#[test]
fn jira_creates_resolves_and_reopens_one_issue_per_group() {
    let receiver = "jira_configs: [{api_url: 'http://j/rest/api/2', project: OPS, issue_type: Bug, labels: [x], resolve_transition: Done, reopen_transition: Reopen, reopen_duration: 1h, summary: {enable_update: false}, fields: {customfield_1: {value: '{{ .Status }}'}}}]";
    let service = |search_result: &'static str| {
        move |request: &Request| match (
            request.method,
            request.url.expose().ends_with("/transitions"),
        ) {
            ("GET", _) => mock_notification_service_response(
                200,
                r#"{"transitions":[{"id":"5","name":"Done"},{"id":"6","name":"Reopen"}]}"#,
            ),
            ("PUT", _) | (_, true) => mock_notification_service_response(204, ""),
            _ if request.url.expose().ends_with("/search") => {
                mock_notification_service_response(200, search_result)
            }
            _ => mock_notification_service_response(201, r#"{"key":"OPS-1"}"#),
        }
    };

    let firing = [alert_with_summary("a", i64::MAX)];
    let resolved = [alert_with_summary("a", NOW - 1)];
    let (decision, requests) =
        send_notification_to_mock_service(receiver, &firing, service(r#"{"issues":[]}"#));
    assert_eq!((decision, requests.len()), (RetryDecision::Done, 2));
    assert!(
        requests[0].contains(r"resolutiondate \u003e= -60m")
            && requests[1].starts_with("POST http://j/rest/api/2/issue {")
    );
    assert!(
        requests[1].contains(r#""customfield_1":{"value":"firing"}"#)
            && requests[1].contains("ALERT{"),
        "{}",
        requests[1]
    );

    let open =
        r#"{"issues":[{"key":"OPS-1","fields":{"status":{"statusCategory":{"key":"new"}}}}]}"#;
    let (decision, requests) =
        send_notification_to_mock_service(receiver, &resolved, service(open));
    assert_eq!(decision, RetryDecision::Done);
    assert!(
        requests[1].starts_with("PUT http://j/rest/api/2/issue/OPS-1 {")
            && !requests[1].contains("\"summary\"")
    );
    assert_eq!(
        requests[3],
        r#"POST http://j/rest/api/2/issue/OPS-1/transitions {"transition":{"id":"5"}}"#
    );

    let closed =
        r#"{"issues":[{"key":"OPS-1","fields":{"status":{"statusCategory":{"key":"done"}}}}]}"#;
    assert!(
        send_notification_to_mock_service(receiver, &firing, service(closed)).1[3]
            .ends_with(r#"{"id":"6"}}"#)
    );
    assert_eq!(
        send_notification_to_mock_service(receiver, &resolved, service(r#"{"issues":[]}"#))
            .1
            .len(),
        1
    );
}

#[test]
fn sns_request_is_a_form_encoded_publish_action() {
    let sigv4 = "sigv4: {region: eu-west-1, access_key: A, secret_key: canary}";
    let receiver = format!(
        "sns_configs: [{{topic_arn: 'arn:aws:sns:x:t.fifo', attributes: {{a: b}}, {sigv4}}}]"
    );
    let (service, message) =
        build_receiver_message(&receiver, &[alert_with_summary("a", i64::MAX)]);
    let mut message = message.unwrap();
    let request = message.next_notification_request(None).unwrap().unwrap();

    assert!(request.url.is_empty(), "the transport selects the endpoint");
    let pairs = decode_form(&request);
    for (name, expected) in [
        ("Action", "Publish"),
        ("TopicArn", "arn:aws:sns:x:t.fifo"),
        ("Subject", "[FIRING:1] HighLoad (a critical)"),
        ("MessageAttributes.entry.1.Value.StringValue", "b"),
    ] {
        assert_eq!(form_field_value(&pairs, name), expected, "{name}");
    }
    assert!(!form_field_value(&pairs, "MessageDeduplicationId").is_empty());
    assert_eq!(message.next_notification_request(None), Ok(None));

    let error = "<ErrorResponse><Error><Code>NotFound</Code><Message>Topic does not exist</Message></Error></ErrorResponse>";
    let rejected = RetryDecision::Failed("unexpected status code 404: Topic does not exist".into());
    assert_eq!(
        classify_notification_response(&service, &mock_notification_service_response(404, error)),
        rejected
    );
}

#[test]
fn sns_truncates_an_sms_at_1600_bytes() {
    for (full_text, expected) in [
        ("a".repeat(1601), "a".repeat(1600)),
        ("€".repeat(600), "€".repeat(533)),
    ] {
        let receiver = format!("sns_configs: [{{phone_number: '+1', message: {full_text}}}]");
        let message = build_receiver_message(&receiver, &[alert_with_summary("a", i64::MAX)]).1;
        let Ok(Message::Http(requests)) = message else {
            panic!("{message:?}")
        };
        let pairs = decode_form(&requests[0]);
        assert_eq!(form_field_value(&pairs, "Message"), expected);
        assert_eq!(
            form_field_value(&pairs, "MessageAttributes.entry.1.Name"),
            "truncated"
        );
    }
}

/// Mocks the action `Publish` of SNS, by <https://docs.aws.amazon.com/sns/latest/api/API_Publish.html>
/// and `API_MessageAttributeValue.html` beside it.
fn mock_sns(request: &Request) -> ServiceResponse {
    let pairs = decode_form(request);
    let value = |name: &str| form_field_value(&pairs, name);
    let is_attribute = |name: &str| name.starts_with("MessageAttributes.");
    let attributes = Vec::from_iter(pairs.iter().filter(|(name, _)| is_attribute(name)));
    let size = value("Message").len() + attributes.iter().map(|it| it.1.len()).sum::<usize>();
    let count = |part: &str| {
        let found = attributes.iter().filter(|(name, _)| name.ends_with(part));
        found.filter(|(_, value)| !value.is_empty()).count()
    };
    let is_valid = size <= 262_144
        && !value("Message").is_empty()
        && value("Subject").chars().count() < 100
        && !value("Subject").contains(char::is_control)
        && [".Name", ".StringValue"].map(count) == [count(".DataType"); 2];
    match is_valid {
        true => mock_notification_service_response(200, "<PublishResponse/>"),
        false => mock_notification_service_response(400, "<Message>Invalid parameter</Message>"),
    }
}

#[test]
fn sns_accepts_messages_of_any_size_with_their_attributes() {
    for settings in [
        "message: '{{ range .Alerts }}{{ .Labels }}{{ .Annotations }}{{ end }}'",
        "subject: '{{ .Alerts }}', attributes: {long: '{{ (index .Alerts 0).Labels.instance }}'}",
        "message: '{{ .CommonLabels.none }}', attributes: {team: '{{ .CommonLabels.team }}'}",
    ] {
        let receiver = format!("sns_configs: [{{topic_arn: t, {settings}}}]");
        let (decision, _) =
            send_notification_to_mock_service(&receiver, &oversized_alerts(), mock_sns);
        assert_eq!(decision, RetryDecision::Done, "{settings}");
    }
}

/// The bodies follow Microsoft's "Create and send messages" on rate limits of connectors, the errors
/// of Slack's `chat.postMessage`, and WeCom's "Send application messages".
#[test]
fn errors_are_recognized_whatever_the_status_says() {
    let teams = |status: u16| {
        format!(
            "Webhook message delivery failed with error: Microsoft Teams endpoint returned HTTP error {status} with ContextId x"
        )
    };
    let (connector, workflow) = (
        "msteams_configs: [{webhook_url: 'http://t'}]",
        "msteamsv2_configs: [{webhook_url: 'http://t'}]",
    );
    let slack = "slack_configs: [{app_token: t}]";
    let wechat = "wechat_configs: [{api_secret: s, corp_id: c}]";
    let victorops = "victorops_configs: [{api_key: k, routing_key: r}]";
    let sns = "sns_configs: [{topic_arn: t}]";
    for (receiver, status, body, expected) in [
        (connector, 200, "1", "Done"),
        (connector, 200, &teams(429), "Retry"),
        (connector, 200, &teams(413), "Failed"),
        (
            connector,
            200,
            "Webhook message delivery failed with error: x",
            "Retry",
        ),
        (workflow, 202, "", "Done"),
        (workflow, 200, &teams(502), "Retry"),
        (
            slack,
            200,
            r#"{"ok":false,"error":"internal_error"}"#,
            "Retry",
        ),
        (
            slack,
            200,
            r#"{"ok":false,"error":"is_archived"}"#,
            "Failed",
        ),
        (wechat, 200, r#"{"errcode":0,"invaliduser":""}"#, "Done"),
        (
            wechat,
            200,
            r#"{"errcode":0,"invaliduser":"ann"}"#,
            "Unconfirmed",
        ),
        (victorops, 200, r#"{"result":"success"}"#, "Done"),
        (
            victorops,
            200,
            r#"{"result":"failure","message":"x"}"#,
            "Failed",
        ),
        (sns, 400, "<Error><Code>Throttling</Code></Error>", "Retry"),
    ] {
        let (service, _) = build_receiver_message(receiver, &[alert_with_summary("a", i64::MAX)]);
        let response = mock_notification_service_response(status, body);
        let found = format!("{:?}", classify_notification_response(&service, &response));
        assert!(found.starts_with(expected), "{receiver} {body}: {found}");
    }
}
