//! Tests of alertmanager.yml parsing and its error messages.

use std::path::Path;

use super::*;

fn collect_alertmanager_config_errors(text: &str) -> Vec<String> {
    Config::parse(text, Path::new("/etc/am")).unwrap_err().0
}

/// A configuration with every section, whose secrets all contain "canary".
const EXAMPLE: &str = r#"
templates: ['templates/*.tmpl']
time_intervals:
- name: stocktaking
  time_intervals:
  - {months: [january], days_of_month: ['2:3']}
route:
  receiver: mailbox
  group_by: [warehouse]
  repeat_interval: 8h
  routes:
  - matchers: [ service=~"cart|checkout" ]
    routes:
    - {matchers: [ severity="critical" ], receiver: on-call}
  - match: {owner: logistics}
    match_re: {service: 'a.*'}
    group_by: ['...']
    continue: true
    mute_time_intervals: [stocktaking]
inhibit_rules:
- source_matchers: [ alertname="PowerLost" ]
  target_matchers: [ alertname="ScannerOffline" ]
  equal: [warehouse]
global:
  slack_api_url: https://slack.example/canary-slack
  smtp_smarthost: 'mail.shop.example:587'
  smtp_from: alerts@shop.example
  smtp_auth_username: alerts
  smtp_auth_password: canary-mail
  http_config:
    basic_auth: {username: me, password: canary-http}
receivers:
- name: mailbox
  email_configs: [{to: operations@shop.example}]
- name: on-call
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
fn a_config_with_every_section_loads() {
    let config = Config::parse(EXAMPLE, Path::new("/etc/am")).unwrap();
    assert_eq!(config.templates, ["/etc/am/templates/*.tmpl"]);

    let routes = config.route.routes_by_id();
    // The route IDs have the format of upstream's `Route.ID`.
    let pager = routes[r#"{}/{service=~"cart|checkout"}/0/{severity="critical"}/0"#];
    assert_eq!(
        pager.key,
        r#"{}/{service=~"cart|checkout"}/{severity="critical"}"#
    );
    assert_eq!(pager.timers.repeat, 8 * 3_600_000);
    assert_eq!(
        routes[r#"{}/{owner="logistics",service=~"^(?:a.*)$"}/1"#].group_by,
        None
    );
    assert_eq!(routes.len(), 4);

    let pager = &config.receivers["on-call"];
    let names: Vec<&str> = pager
        .integrations
        .iter()
        .map(|integration| integration.name.as_str())
        .collect();
    assert_eq!(
        names,
        ["webhook[0]", "slack[0]", "pagerduty[0]", "victorops[0]"]
    );
    assert_eq!(pager.integrations[0].timeout, Some(1500));
    assert_eq!(
        pager.integrations[0].http.http_config_yaml(),
        r#"{"basic_auth": {"username": "me", "password": "canary-http"}}"#
    );
    assert!(!pager.integrations[1].send_resolved && pager.integrations[2].send_resolved);
    assert!(config.inactive_settings.is_empty());
}

#[test]
fn secrets_are_masked_in_yaml_and_debug_output() {
    let config = Config::parse(EXAMPLE, Path::new("/etc/am")).unwrap();
    for output in [config.masked_yaml.clone(), format!("{config:?}")] {
        assert!(!output.contains("canary"), "{output}");
    }
    assert!(
        config.masked_yaml.contains("slack_api_url: <secret>")
            && config.masked_yaml.contains("severity=\\\"critical\\\"")
    );
    assert_eq!(
        Config::parse(&config.masked_yaml, Path::new("/etc/am"))
            .unwrap()
            .route,
        config.route
    );
}

#[test]
fn masking_alertmanager_config_secrets_keeps_value_types_and_routes() {
    let text = r#"
global:
  http_config:
    proxy_url: http://canary
    proxy_connect_header: {A: [canary]}
    http_headers: {B: {values: [canary], secrets: [canary]}}
route:
  receiver: a
  routes:
  - match: {api_key: x, token: yes, version: 1.10, 'null': "\x7f<", url: 'http://u:p@h'}
  -
receivers:
- name: a
  telegram_configs: [{bot_token: canary, chat_id: '-100', message: null}]
  webhook_configs: [{url: 'http://canary', max_alerts: 2, payload: [[{token: canary}, []]]}]
  slack_configs: [{api_url: 'https://slack.com/api/chat.postMessage', update_message: true}]
event_recorder: {webhook_outputs: [{url: 'http://canary'}]}
tracing: {headers: {C: {secrets: [canary]}}}
"#;

    let config = Config::parse(text, Path::new("")).unwrap();
    let masked = &config.masked_yaml;
    for part in [
        "chat_id: -100\n",
        "max_alerts: 2\n",
        "message: null\n",
        "values:\n        - <secret>\n",
        "- {}\n",
    ] {
        assert!(
            masked.contains(part) && !masked.contains("canary"),
            "{part}\n{masked}"
        );
    }

    let reparsed = Config::parse(masked, Path::new("")).unwrap();
    assert_eq!(
        (reparsed.route, &reparsed.masked_yaml),
        (config.route, masked)
    );
    assert!(Config::parse(&Config::without_receivers().masked_yaml, Path::new("")).is_ok());
}

/// Builds a configuration with the given keys in `global` and in its only receiver.
fn build_alertmanager_config_yaml(global: &str, receiver: &str) -> String {
    format!("route: {{receiver: a}}\nreceivers:\n- name: a\n  {receiver}\nglobal: {{{global}}}\n")
}

fn parse_receiver_integration(global: &str, receiver: &str) -> Integration {
    let config = Config::parse(
        &build_alertmanager_config_yaml(global, receiver),
        Path::new("/etc/am"),
    );
    config
        .unwrap_or_else(|error| panic!("{receiver}: {error}"))
        .receivers["a"]
        .integrations[0]
        .clone()
}

fn parse_email_config(global: &str, keys: &str) -> Email {
    let global = format!("smtp_from: g@x, smtp_smarthost: 'g:25', {global}");
    let Service::Email(email) =
        parse_receiver_integration(&global, &format!("email_configs: [{{to: a@x, {keys}}}]"))
            .service
    else {
        panic!("{keys}")
    };
    *email
}

#[test]
fn yaml_null_replaces_a_config_default_with_the_zero_value() {
    assert!(
        !parse_receiver_integration(
            "",
            "webhook_configs: [{url: 'http://x', send_resolved: null}]"
        )
        .send_resolved
    );
    assert_eq!(parse_email_config("", "html: null").texts.get("html"), "");
    assert!(!parse_email_config("smtp_require_tls: ~", "").require_tls);
    let telegram = parse_receiver_integration(
        "",
        "telegram_configs: [{bot_token: x, chat_id: 0x10, parse_mode: null}]",
    );
    assert!(
        matches!(telegram.service, Service::Telegram(telegram) if telegram.parse_mode.is_empty())
    );
    let pushover = parse_receiver_integration(
        "",
        "pushover_configs: [{user_key: u, token: t, retry: null}]",
    );
    assert!(
        matches!(pushover.service, Service::Pushover(it) if (it.retry, it.expire) == (0, 3600))
    );
    let jira = "jira_configs: [{api_url: 'http://j', project: p, issue_type: t, summary: null}]";
    assert!(
        matches!(parse_receiver_integration("", jira).service, Service::Jira(jira) if jira.summary.template.is_empty())
    );
    let config = Config::parse(
        &build_alertmanager_config_yaml("resolve_timeout: null", ""),
        Path::new(""),
    )
    .unwrap();
    assert_eq!((config.resolve_timeout, config.warnings.len()), (0, 1));
}

#[test]
fn null_alertmanager_setting_inherits_like_an_absent_one() {
    let global = "smtp_hello: h, smtp_tls_config: {ca_file: ca.pem}, smtp_force_implicit_tls: true";
    let keys = "from: null, hello: null, smarthost: null, require_tls: null, tls_config: null, force_implicit_tls: ~";
    assert_eq!(
        parse_email_config(global, keys),
        parse_email_config(global, "")
    );
    assert_eq!(
        parse_email_config(global, "").tls.unwrap().ca,
        Some(http_client::Pem::File("/etc/am/ca.pem".into()))
    );
    let text = "route: {receiver: a, group_wait: 1s, group_by: [x], routes: [{receiver: ~, group_wait: ~, group_by: ~}]}";
    let root = Config::parse(&format!("{text}\nreceivers: [{{name: a}}]"), Path::new(""))
        .unwrap()
        .route;
    let child = &root.routes[0];
    assert_eq!(
        (&child.receiver, child.timers, &child.group_by),
        (&root.receiver, root.timers, &root.group_by)
    );
}

#[test]
fn unusual_receiver_configs_that_alertmanager_accepts_are_accepted() {
    for receiver in [
        "webhook_configs: [{url: 'HTTP://x'}]",
        "discord_configs: [{webhook_url: <secret>}]",
        "webex_configs: [{room_id: r, http_config: {bearer_token: t}}]",
        "incidentio_configs: [{url: 'http://x'}]",
        "telegram_configs: [{bot_token: x, chat_id: 0, chat_id_file: f, timeout: 1s}]",
        "rocketchat_configs: [{token: '', token_id: i, fields: [{title: a}], actions: [{iswebview: true}]}]",
        "slack_configs: [{app_token: t, update_message: true, post_updates_to_thread: true, fields: [null]}]",
    ] {
        parse_receiver_integration("", receiver);
    }

    for (smarthost, host, port) in [
        ("relay:smtp", "relay", "smtp"),
        ("[::1]:25", "::1", "25"),
        (":25", "localhost", "25"),
    ] {
        let parsed = parse_email_config("", &format!("smarthost: '{smarthost}'")).smarthost;
        assert_eq!((parsed.host(), parsed.port.as_str()), (host, port));
    }

    let password =
        parse_email_config("", "from: '', auth_password: a, auth_password_file: b").password;
    assert_eq!(
        password,
        Some(http_client::Source::File("/etc/am/b".into()))
    );
    assert_eq!(
        parse_email_config("", "tls_config: {ca_ref: a}").tls,
        Err("ca_ref: secret managers are not supported".into())
    );

    let text =
        "route: {receiver: b, matchers: [], match: {}, mute_time_intervals: [], group_by: ['...', '...']}
receivers: [{name: b}, null, {name: a}]\ntime_intervals: [null, {name: t, time_intervals: [{times: [null], months: [null]}]}]\ntemplates: ['']";
    let config = Config::parse(text, Path::new("/etc/am")).unwrap();
    assert!(
        config.receiver_names == ["b", "a"] && config.templates.is_empty(),
        "{config:?}"
    );
}

#[test]
fn invalid_template_in_a_receiver_config_is_only_a_warning() {
    let receiver = "slack_configs: [{api_url: 'http://x', title: '{{ nope }}'}]";
    let warnings = Config::parse(&build_alertmanager_config_yaml("", receiver), Path::new(""))
        .unwrap()
        .warnings;
    assert_eq!(
        warnings,
        ["4:48: title will fail to render: template: :1: function \"nope\" not defined"]
    );
}

#[test]
fn teams_and_incidentio_receivers_inherit_the_global_proxy_but_not_the_bearer_token() {
    let global = "http_config: {proxy_url: 'http://p', bearer_token: t}";
    let teams = parse_receiver_integration(
        global,
        "msteamsv2_configs: [{webhook_url: 'http://x', http_config: {}}]",
    );
    let incidentio = parse_receiver_integration(
        global,
        "incidentio_configs: [{url: 'http://x', alert_source_token: s}]",
    );
    assert_eq!(
        [
            teams.http.http_config_yaml(),
            incidentio.http.http_config_yaml()
        ],
        [r#"{"proxy_url": "http://p"}"#; 2]
    );
}

#[test]
fn custom_webhook_payloads_omit_non_string_keys() {
    let mut root = parse_yaml(&build_alertmanager_config_yaml(
        "",
        "webhook_configs: [{url: 'http://x', payload: {a: 1, b: 2}}]",
    ))
    .unwrap();
    let webhook = &mut get_or_insert_list(
        &mut get_or_insert_list(&mut root, "receivers")[0],
        "webhook_configs",
    )[0];
    let Kind::Map(pairs) = &mut mapping_value_mut(webhook, "payload").unwrap().kind else {
        panic!("a mapping")
    };
    pairs[1].0.kind = Kind::Bool(false, "n".into());
    let config = Config::from_yaml(&root, Path::new(""), &BTreeSet::new()).unwrap();
    let Service::Webhook(webhook) = &config.receivers["a"].integrations[0].service else {
        panic!("a webhook")
    };
    assert_eq!(
        golang::encode_go_value_as_json(&webhook.payload.as_ref().unwrap().0).unwrap(),
        r#"{"a":1}"#
    );
    assert_eq!(
        config.warnings,
        ["4:55: payload: the key !!bool `n` is omitted unless it is quoted"]
    );
}

#[test]
fn alerts_are_routed_to_their_receivers() {
    let config = Config::parse(EXAMPLE, Path::new("")).unwrap();
    let receivers = |pairs: &[(&str, &str)]| -> Vec<String> {
        let labels = model::Labels::from_pairs(pairs.iter().copied()).unwrap();
        config
            .route
            .matching_routes(&labels)
            .iter()
            .map(|route| route.receiver.clone())
            .collect()
    };
    assert_eq!(receivers(&[]), ["mailbox"]);
    assert_eq!(
        receivers(&[("service", "cart"), ("severity", "critical")]),
        ["on-call"]
    );
    assert_eq!(receivers(&[("service", "cart")]), ["mailbox"]);
}

#[test]
fn alertmanager_config_errors_match_amtool_and_include_line_and_column() {
    let with_receiver = |receiver: &str| build_alertmanager_config_yaml("", receiver);
    for (text, expected) in [
        ("", "1:1: no route provided in config"),
        (
            "route: {receiver: a}",
            "1:19: undefined receiver \"a\" used in route",
        ),
        (
            "rout: {}",
            "yaml: unmarshal errors:\n  line 1: field rout not found in type config.plain",
        ),
        (
            &with_receiver("slack_configs: [{channel: x}]"),
            "4:19: no Slack API URL nor App token set either inline or in a file",
        ),
        (
            &with_receiver("email_configs: [{to: x}]"),
            "4:19: no global SMTP from set",
        ),
        (
            &with_receiver("webhook_configs: [{url: 'ftp://x'}]"),
            "4:27: unsupported scheme \"ftp\" for URL",
        ),
        (
            &with_receiver("webhook_configs: [{url: 'http://x', url_file: y}]"),
            "4:49: at most one of url & url_file must be configured",
        ),
        (
            &with_receiver("telegram_configs: [{bot_token: x, chat_id: 1, parse_mode: RTF}]"),
            "4:61: unknown parse_mode on telegram_config, must be Markdown, MarkdownV2, HTML or empty string",
        ),
        (
            &with_receiver("webhook_configs: [{url: 'http://x/{{ end }}'}]"),
            "4:27: invalid template syntax",
        ),
        (
            &with_receiver("webhook_configs: [null]"),
            "4:21: missing webhook config",
        ),
        (
            &build_alertmanager_config_yaml(
                "pagerduty_url: null",
                "pagerduty_configs: [{routing_key: k}]",
            ),
            "4:23: no global PagerDuty URL set",
        ),
        (
            &build_alertmanager_config_yaml("smtp_smarthost: relay", ""),
            "5:26: address relay: missing port in address",
        ),
        (
            &build_alertmanager_config_yaml("smtp_tls_config: {min_version: TLS1}", ""),
            "5:41: unknown TLS version: TLS1",
        ),
        (
            &with_receiver("email_configs: [{tls_config: {insecure: true}}]"),
            "yaml: unmarshal errors:\n  line 4: field insecure not found in type config.plain",
        ),
        (
            "route: {receiver: ''}",
            "1:19: root route must specify a default receiver",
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
        let errors = collect_alertmanager_config_errors(text);
        assert!(
            errors.iter().any(|error| error == expected),
            "{text}\n  expected {expected}\n  got {errors:?}"
        );
    }
}

#[test]
fn alertmanager_config_fragments_are_merged_with_the_main_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("am.yml");
    let text = "global: {resolve_timeout: 1m}\nroute: {receiver: a, routes: [{receiver: a, matchers: [x=y]}]}\nreceivers: [{name: a}]\n";
    std::fs::write(&file, text).unwrap();

    let fragment = |name: &str| {
        format!(
            "{{route: {{receiver: {name}, continue: true, matchers: ['namespace={name}']}}, receivers: [{{name: {name}}}], \
             inhibit_rules: [{{source_matchers: [s=t], target_matchers: [u=v]}}], time_intervals: []}}"
        )
    };
    let receivers = |config: &Config| -> Vec<String> {
        config
            .route
            .routes
            .iter()
            .map(|route| route.receiver.clone())
            .collect()
    };

    let config = Config::load_with_fragments(
        Some(&file),
        &[fragment("b"), fragment("c")],
        Config::read_config_text,
    )
    .unwrap();
    assert_eq!(
        receivers(&config),
        ["b", "c", "a"],
        "added routes come first"
    );
    assert_eq!(
        (
            config.receivers.len(),
            config.inhibit_rules.len(),
            config.resolve_timeout
        ),
        (3, 2, 60_000)
    );

    let fragment_only =
        Config::load_with_fragments(None, &[fragment("b")], Config::read_config_text).unwrap();
    assert_eq!(
        (receivers(&fragment_only), fragment_only.receivers.len()),
        (vec!["b".to_owned()], 2)
    );
    assert!(
        Config::load_with_fragments(None, &[], Config::read_config_text)
            .unwrap()
            .receivers
            .is_empty()
    );

    let error = Config::load_with_fragments(
        Some(&file),
        &[fragment("b").replace("{name: b}", "{name: x}")],
        Config::read_config_text,
    )
    .unwrap_err();
    assert!(
        error.to_string().contains("undefined receiver \"b\""),
        "{error}"
    );
}

#[test]
fn a_fragment_cannot_send_global_credentials_to_a_destination_of_its_own() {
    const FILE: &str = "
global:
  opsgenie_api_key_file: /platform/opsgenie
  slack_api_url_file: /platform/slack
  smtp_smarthost: mail:25
  smtp_from: a@example.org
  smtp_auth_password_file: /platform/smtp
  http_config:
    proxy_url: http://proxy
    bearer_token_file: /platform/token
    tls_config: {ca_file: /ca, cert_file: /platform/cert, key_file: /platform/key}
route: {receiver: a}
receivers: [{name: a}]";
    let load = |keys: &str, integration: &str| {
        let fragment = format!("{{{keys} receivers: [{{name: team, {integration}}}]}}");
        let config =
            Config::load_with_fragments(Some(Path::new("a")), &[fragment], |_| Ok(FILE.into()))?;
        let integration = &config.receivers["team"].integrations[0];
        Ok::<_, ConfigError>(format!(
            "{integration:?} {}",
            integration.http.http_config_yaml()
        ))
    };
    for integration in [
        "opsgenie_configs: [{}]",
        "email_configs: [{to: b@example.org}]",
    ] {
        assert!(
            load("", integration).unwrap().contains("/platform/"),
            "{integration}"
        );
    }
    for (integration, is_rejected) in [
        ("webhook_configs: [{url: 'http://team'}]", false),
        (
            "email_configs: [{to: b@example.org, smarthost: 'team:25'}]",
            false,
        ),
        (
            "opsgenie_configs: [{api_url: 'http://team', api_key: own}]",
            false,
        ),
        ("opsgenie_configs: [{api_url: 'http://team'}]", true),
        (
            "slack_configs: [{http_config: {proxy_url: 'http://team'}}]",
            true,
        ),
    ] {
        assert!(
            load("trusted: true,", integration)
                .unwrap()
                .contains("/platform/"),
            "{integration}"
        );
        match load("", integration) {
            Ok(text) => assert!(!is_rejected && !text.contains("/platform/"), "{text}"),
            Err(error) => assert!(is_rejected, "{error}"),
        }
    }
    let webhook = load("", "webhook_configs: [{url: 'http://team'}]").unwrap();
    assert!(
        webhook.contains("http://proxy") && webhook.contains("/ca"),
        "{webhook}"
    );
}
