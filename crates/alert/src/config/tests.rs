//! Tests of alertmanager.yml parsing and its error messages.

use std::path::Path;

use super::*;

fn errors(text: &str) -> Vec<String> {
    Config::parse(text, Path::new("/etc/am")).unwrap_err().0
}

/// The configuration of upstream's documentation, with secrets.
const EXAMPLE: &str = r#"
global:
  smtp_smarthost: 'localhost:25'
  smtp_from: 'alertmanager@example.org'
  smtp_auth_username: 'alertmanager'
  smtp_auth_password: canary-mail
  slack_api_url: https://hooks.slack.com/services/canary-slack
  http_config:
    basic_auth: {username: me, password: canary-http}
templates: ['templates/*.tmpl']
route:
  group_by: ['alertname', 'cluster', 'service']
  group_wait: 30s
  group_interval: 5m
  repeat_interval: 3h
  receiver: team-X-mails
  routes:
  - matchers: [ service=~"foo1|foo2|baz" ]
    receiver: team-X-mails
    routes:
    - matchers: [ severity="critical" ]
      receiver: team-X-pager
  - match: {owner: team-X}
    match_re: {service: 'a.*'}
    group_by: ['...']
    continue: true
    mute_time_intervals: [offhours]
inhibit_rules:
- source_matchers: [ severity="critical" ]
  target_matchers: [ severity="warning" ]
  equal: ['alertname', 'cluster']
time_intervals:
- name: offhours
  time_intervals:
  - weekdays: ['saturday', 'sunday']
receivers:
- name: team-X-mails
  email_configs:
  - to: 'team-X+alerts@example.org'
- name: team-X-pager
  pagerduty_configs:
  - service_key: canary-pager
  slack_configs:
  - channel: '#x'
    fields: [{title: a, value: b, short: true}]
  webhook_configs:
  - url: 'http://u:canary-user@127.0.0.1/canary-path'
    timeout: 1.5s
    payload: {a: ['{{ .Status }}', 1]}
  victorops_configs:
  - {api_key: canary-vo, routing_key: r}
"#;

#[test]
fn upstreams_example_is_taken_whole() {
    let config = Config::parse(EXAMPLE, Path::new("/etc/am")).unwrap();
    assert_eq!(config.templates, ["/etc/am/templates/*.tmpl"]);
    let routes = config.route.all();
    // As upstream's `Route.ID`.
    let pager = routes[r#"{}/{service=~"foo1|foo2|baz"}/0/{severity="critical"}/0"#];
    assert_eq!(pager.key, r#"{}/{service=~"foo1|foo2|baz"}/{severity="critical"}"#);
    assert_eq!(pager.timers.repeat, 3 * 3_600_000);
    assert_eq!(routes[r#"{}/{owner="team-X",service=~"^(?:a.*)$"}/1"#].group_by, None);
    assert_eq!(routes.len(), 4);
    let pager = &config.receivers["team-X-pager"];
    let names: Vec<&str> = pager.integrations.iter().map(|integration| integration.name.as_str()).collect();
    assert_eq!(names, ["webhook[0]", "slack[0]", "pagerduty[0]", "victorops[0]"]);
    assert_eq!(pager.integrations[0].timeout, Some(1500));
    assert_eq!(
        pager.integrations[0].http.yaml(),
        r#"{"basic_auth": {"username": "me", "password": "canary-http"}}"#
    );
    assert!(!pager.integrations[1].send_resolved && pager.integrations[2].send_resolved);
    assert!(config.not_active.is_empty());
}

#[test]
fn secrets_are_never_shown() {
    let config = Config::parse(EXAMPLE, Path::new("/etc/am")).unwrap();
    for shown in [config.shown.clone(), format!("{config:?}")] {
        assert!(!shown.contains("canary"), "{shown}");
    }
    assert!(
        config.shown.contains("slack_api_url: <secret>")
            && config.shown.contains("severity=\\\"critical\\\"")
    );
    // What is shown is a configuration again.
    let again = config.shown.replace("<secret>", "\"http://x/\"");
    assert_eq!(Config::parse(&again, Path::new("/etc/am")).unwrap().route, config.route);
}

#[test]
fn alerts_find_their_receivers() {
    let config = Config::parse(EXAMPLE, Path::new("")).unwrap();
    let receivers = |pairs: &[(&str, &str)]| -> Vec<String> {
        let labels = model::Labels::from_pairs(pairs.iter().copied()).unwrap();
        config.route.find(&labels).iter().map(|route| route.receiver.clone()).collect()
    };
    assert_eq!(receivers(&[]), ["team-X-mails"]);
    assert_eq!(receivers(&[("service", "foo1"), ("severity", "critical")]), ["team-X-pager"]);
    assert_eq!(receivers(&[("service", "foo1")]), ["team-X-mails"]);
}

#[test]
fn findings_have_amtools_words_and_a_place() {
    let with = |receiver: &str| format!("route: {{receiver: a}}\nreceivers:\n- name: a\n  {receiver}\n");
    for (text, expected) in [
        ("", "1:1: no route provided in config"),
        ("route: {receiver: a}", "1:19: undefined receiver \"a\" used in route"),
        ("rout: {}", "yaml: unmarshal errors:\n  line 1: field rout not found in type config.plain"),
        (
            &with("slack_configs: [{channel: x}]"),
            "4:19: no Slack API URL nor App token set either inline or in a file",
        ),
        (&with("email_configs: [{to: x}]"), "4:19: no global SMTP from set"),
        (&with("webhook_configs: [{url: 'ftp://x'}]"), "4:27: unsupported scheme \"ftp\" for URL"),
        (
            &with("webhook_configs: [{url: 'http://x', url_file: y}]"),
            "4:49: at most one of url & url_file must be configured",
        ),
        (
            &with("telegram_configs: [{bot_token: x, chat_id: 1, parse_mode: RTF}]"),
            "4:61: unknown parse_mode on telegram_config, must be Markdown, MarkdownV2, HTML or empty string",
        ),
        (
            &with("slack_configs: [{api_url: 'http://x', title: '{{ nope }}'}]"),
            "4:48: title: template: :1: function \"nope\" not defined",
        ),
        (
            "route: {receiver: a, group_wait: 1.5s}\nreceivers: [{name: a}]",
            "1:34: unknown unit \".\" in duration \"1.5s\"",
        ),
        (
            "route: {receiver: a, repeat_interval: 0s}\nreceivers: [{name: a}]",
            "1:39: repeat_interval cannot be zero",
        ),
        (
            "route: {receiver: a, matchers: [a=b]}\nreceivers: [{name: a}]",
            "1:32: root route must not have any matchers",
        ),
        (
            "route: {receiver: a, routes: [{matchers: ['a']}]}\nreceivers: [{name: a}]",
            "1:42: bad matcher format: a",
        ),
        (
            "route: {receiver: a, routes: [{match_re: {b: }}]}\nreceivers: [{name: a}]",
            "1:43: invalid regexp value for \"b\"",
        ),
        (
            "route: {receiver: a}\nreceivers: [{name: a}, {name: a}]",
            "2:24: notification config name \"a\" is not unique",
        ),
    ] {
        let found = errors(text);
        assert!(
            found.iter().any(|error| error == expected),
            "{text}\n  expected {expected}\n  got {found:?}"
        );
    }
}

#[test]
fn parts_of_others_are_added() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("am.yml");
    let text = "global: {resolve_timeout: 1m}\nroute: {receiver: a, routes: [{receiver: a, matchers: [x=y]}]}\nreceivers: [{name: a}]\n";
    std::fs::write(&file, text).unwrap();
    let part = |name: &str| {
        format!(
            "{{route: {{receiver: {name}, continue: true, matchers: ['namespace={name}']}}, receivers: [{{name: {name}}}], \
             inhibit_rules: [{{source_matchers: [s=t], target_matchers: [u=v]}}], time_intervals: []}}"
        )
    };
    let told = |config: &Config| -> Vec<String> {
        config.route.routes.iter().map(|route| route.receiver.clone()).collect()
    };
    let config = Config::load_with(Some(&file), &[part("b"), part("c")]).unwrap();
    assert_eq!(told(&config), ["b", "c", "a"], "those of others come first");
    assert_eq!((config.receivers.len(), config.inhibit_rules.len(), config.resolve_timeout), (3, 2, 60_000));
    let alone = Config::load_with(None, &[part("b")]).unwrap();
    assert_eq!((told(&alone), alone.receivers.len()), (vec!["b".to_owned()], 2));
    assert!(Config::load_with(None, &[]).unwrap().receivers.is_empty());
    let wrong = Config::load_with(Some(&file), &[part("b").replace("{name: b}", "{name: x}")]).unwrap_err();
    assert!(wrong.to_string().contains("undefined receiver \"b\""), "{wrong}");
}
