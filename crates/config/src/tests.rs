//! Tests that load configuration text and check the effective YAML, the scrape jobs, or the errors
//! and their positions.

use std::collections::BTreeMap;
use std::time::Duration;

use http_client::{Auth, Source};
use scrape::{Escaping, ScrapeProtocol};

use crate::*;

fn load_config_text(text: &str) -> Result<LoadedConfig, ConfigError> {
    load_config_from_str(text, "p.yml", Path::new("/etc/p"), &|name| {
        (name == "ZONE").then(|| "z1".to_owned())
    })
}

fn load_valid_config(text: &str) -> LoadedConfig {
    load_config_text(text).unwrap_or_else(|error| panic!("{error}"))
}

fn load_scrape_job(keys: &str) -> JobConfig {
    let indented = keys
        .lines()
        .map(|line| format!("  {line}\n"))
        .collect::<String>();
    load_valid_config(&format!("scrape_configs:\n- job_name: j\n{indented}"))
        .scrape
        .jobs
        .remove(0)
}

/// Asserts that loading `text` fails and that its first error, formatted as `line:column: message`,
/// is `want`.
fn assert_first_config_error(text: &str, want: &str) {
    let error = load_config_text(text).expect_err(text);
    let problem = &error.problems[0];
    let got = format!("{}:{}: {}", problem.line, problem.column, problem.message);
    assert_eq!(got, want, "{text}\nall: {error}");
}

#[test]
fn jobs_inherit_global_settings_and_defaults() {
    let loaded = load_valid_config(
        "global:\n  scrape_interval: 5s\n  sample_limit: 10\n  keep_dropped_targets: 3\nscrape_configs:\n- job_name: a\n- job_name: b\n  scrape_interval: 1m\n  scrape_timeout: 20s\n  sample_limit: 5\n",
    );

    let [a, b] = loaded.scrape.jobs.as_slice() else {
        panic!("two jobs")
    };
    let secs = Duration::from_secs;
    assert_eq!(
        (
            a.interval,
            a.timeout,
            a.sample_limit,
            a.keep_dropped_targets
        ),
        (secs(5), secs(5), 10, 3)
    );
    assert_eq!(
        (b.interval, b.timeout, b.sample_limit),
        (secs(60), secs(20), 5)
    );
    assert_eq!(
        *a,
        JobConfig {
            interval: secs(5),
            timeout: secs(5),
            sample_limit: 10,
            keep_dropped_targets: 3,
            ..JobConfig::new("a")
        }
    );

    for empty in ["", "global:\n", "scrape_configs:\n", "# nothing\n"] {
        let loaded = load_valid_config(empty);
        assert!(
            loaded.scrape.jobs.is_empty() && loaded.global == Global::default(),
            "{empty:?}"
        );
        assert_eq!(
            loaded.to_yaml(),
            "global:\n  scrape_interval: 1m\n  scrape_timeout: 10s\n  evaluation_interval: 1m\n"
        );
    }
}

#[test]
fn every_scrape_config_key_is_parsed() {
    let got = load_scrape_job(
        "honor_labels: yes
honor_timestamps: false
track_timestamps_staleness: true
params: {module: [http_2xx, x], n: [1.10]}
scrape_interval: 30s
scrape_timeout: 7s
scrape_protocols: [OpenMetricsText1.0.0, PrometheusText0.0.4]
fallback_scrape_protocol: PrometheusText0.0.4
metrics_path: /m
scheme: https
enable_compression: false
body_size_limit: 10MB
sample_limit: 1
target_limit: 2
label_limit: 3
label_name_length_limit: 4
label_value_length_limit: 5
keep_dropped_targets: 6
metric_name_validation_scheme: legacy
metric_name_escaping_scheme: dots
extra_scrape_metrics: true
basic_auth: {username: u, password_file: pw}
follow_redirects: false
enable_http2: false
tls_config: {ca_file: ca.pem, server_name: s, insecure_skip_verify: true, min_version: TLS12}
http_headers: {X-A: {values: [v], secrets: [s], files: [f]}}
proxy_url: http://u:p@proxy:3128
no_proxy: a.org
relabel_configs:
- {source_labels: [a, b], separator: '-', regex: (.+), target_label: t, replacement: $1x}
metric_relabel_configs:
- {regex: x, action: labeldrop}
static_configs:
- targets: ['h:1', h2]
  labels: {env: prod, v: 1.10, on: true}
file_sd_configs:
- {files: [t/*.json], refresh_interval: 1m}
http_sd_configs:
- {url: 'http://sd/', refresh_interval: 2m, bearer_token: tok}",
    );

    let text = |s: &str| s.to_owned();
    assert!(
        got.honor_labels
            && !got.honor_timestamps
            && got.track_timestamps_staleness
            && !got.enable_compression
    );
    assert_eq!(
        got.params,
        BTreeMap::from([
            (text("module"), vec![text("http_2xx"), text("x")]),
            (text("n"), vec![text("1.10")])
        ])
    );

    assert_eq!(
        (got.interval, got.timeout),
        (Duration::from_secs(30), Duration::from_secs(7))
    );
    assert_eq!(
        got.protocols,
        [
            ScrapeProtocol::OpenMetricsText1_0_0,
            ScrapeProtocol::PrometheusText0_0_4
        ]
    );
    assert_eq!(
        got.fallback_protocol,
        Some(ScrapeProtocol::PrometheusText0_0_4)
    );
    assert_eq!(
        (
            got.metrics_path.as_str(),
            got.scheme.as_str(),
            got.body_size_limit
        ),
        ("/m", "https", 10 << 20)
    );

    let limits = [
        got.sample_limit,
        got.target_limit,
        got.label_limit,
        got.label_name_length_limit,
        got.label_value_length_limit,
        got.keep_dropped_targets,
    ];
    assert_eq!(limits, [1, 2, 3, 4, 5, 6]);
    assert_eq!(
        (got.name_scheme, got.escaping),
        (model::relabel::NameScheme::Legacy, Escaping::Dots)
    );
    assert!(got.extra_scrape_metrics);

    let Auth::Basic {
        username: Source::Inline(user),
        password: Source::File(file),
    } = &got.http.auth
    else {
        panic!("basic")
    };
    assert_eq!((user.expose(), file.to_str()), ("u", Some("/etc/p/pw")));
    assert!(
        !got.http.follow_redirects && !got.http.enable_http2 && got.http.tls.insecure_skip_verify
    );
    assert_eq!(
        got.http.tls.ca,
        Some(http_client::Pem::File("/etc/p/ca.pem".into()))
    );
    assert_eq!(got.http.headers["X-A"].len(), 3);
    assert_eq!(
        got.http
            .proxy
            .as_ref()
            .map(|p| (p.https.as_ref().unwrap().expose(), p.no_proxy.as_str())),
        Some(("http://u:p@proxy:3128", "a.org"))
    );

    assert_eq!((got.relabel.len(), got.metric_relabel.len()), (1, 1));
    assert_eq!(got.relabel[0].config().replacement, "$1x");
    assert_eq!(got.discovery.len(), 3);
    let Discovery::Static(groups) = &got.discovery[2] else {
        panic!("static")
    };
    assert_eq!(&groups[0].labels["v"], "1.10");
    let Discovery::File { patterns, refresh } = &got.discovery[0] else {
        panic!("file")
    };
    assert_eq!(
        (patterns[0].as_str(), refresh.as_secs()),
        ("/etc/p/t/*.json", 60)
    );
    let Discovery::Http { url, http, .. } = &got.discovery[1] else {
        panic!("http")
    };
    assert_eq!(url.expose(), "http://sd/");
    assert!(matches!(&http.auth, Auth::Header { kind, .. } if kind == "Bearer"));
}

#[test]
fn config_errors_report_line_and_column() {
    assert_first_config_error(
        "globl:\n",
        "1:1: field globl not found in the configuration, did you mean global?",
    );
    assert_first_config_error(
        "global:\n  scrape_intervall: 1s\n",
        "2:3: field scrape_intervall not found in global, did you mean scrape_interval?",
    );
    assert_first_config_error(
        "global:\n  scrape_interval: 1.5h\n",
        "2:20: unknown unit \".\" in duration \"1.5h\"",
    );
    assert_first_config_error(
        "global: {scrape_interval: 5s, scrape_timeout: 6s}\n",
        "1:47: global scrape timeout greater than scrape interval",
    );

    assert_first_config_error(
        "scrape_configs:\n- job_name: a\n- job_name: a\n",
        "3:13: found multiple scrape configs with job name \"a\" in p.yml",
    );
    assert_first_config_error(
        "scrape_configs:\n- honor_labels: true\n",
        "2:3: job_name is empty",
    );
    assert_first_config_error(
        "scrape_configs:\n-\n",
        "2:2: empty or null scrape config section",
    );
    assert_first_config_error(
        "scrape_configs:\n- job_name: a\n  static_configs:\n  - targets: [\"http://a/m\"]\n",
        "4:14: \"http://a/m\" is not a valid hostname",
    );

    assert_first_config_error(
        "scrape_configs:\n- job_name: a\n  relabel_configs:\n  - action: nope\n",
        "4:13: unknown relabel action \"nope\"",
    );
    assert_first_config_error(
        "scrape_configs:\n- job_name: a\n  relabel_configs:\n  - regex: '('\n    target_label: b\n",
        &format!(
            "4:12: {}",
            model::regex::Regex::compile_anchored("(").unwrap_err()
        ),
    );
    assert_first_config_error(
        "scrape_configs:\n- job_name: a\n  scrape_interval: 5s\n  scrape_timeout: 10s\n",
        "4:19: scrape timeout greater than scrape interval for scrape config with job name \"a\"",
    );

    assert_first_config_error(
        "scrape_configs:\n- job_name: a\n  sample_limit: -1\n",
        "3:17: scrape_configs[job_name=\"a\"].sample_limit must be a non-negative integer",
    );
    assert_first_config_error(
        "scrape_configs:\n- job_name: a\n  body_size_limit: 10Q\n",
        "3:20: units: unknown unit \"Q\" in \"10Q\"",
    );

    assert_first_config_error(
        "scrape_configs: {}\n",
        "1:17: scrape_configs must be a list",
    );
    assert_first_config_error("a: 1\na: 2\n", "2:1: duplicate mapping key: a");
    assert_first_config_error("a: [\n", "1:4: unclosed bracket '['");
    assert_first_config_error(
        "isobar:\n  regoin: eu\n",
        "2:3: field regoin not found in isobar, did you mean region?",
    );
    assert_first_config_error(
        "scrape_configs:\n- job_name: a\n  consul_sd_configs:\n  - sever: x\n",
        "4:5: field sever not found in scrape_configs[job_name=\"a\"].consul_sd_configs[0], did you mean server?",
    );
    assert_first_config_error(
        "remote_write:\n- name: x\n",
        "2:3: url for remote_write is empty",
    );

    let several =
        load_config_text("globl: 1\nscrape_configs:\n- job_name: a\n  nope: 1\n").unwrap_err();
    assert_eq!(several.problems.len(), 2);
    assert!(several.to_string().starts_with("p.yml:1:1: field globl"));
}

#[test]
fn conflicting_or_invalid_http_client_keys_are_rejected() {
    let job_with = |keys: &str| format!("scrape_configs:\n- job_name: a\n  {keys}\n");
    let conflict_message = "at most one of basic_auth, authorization, oauth2, bearer_token, bearer_token_file is allowed";
    for (keys, want) in [
        (
            "bearer_token: x\n  bearer_token_file: y",
            "4:22: bearer_token and bearer_token_file are configured together",
        ),
        (
            "authorization: {credentials: b}\n  basic_auth: {username: a}",
            "3:18: basic_auth and authorization are configured together",
        ),
        (
            "oauth2: {client_id: a}\n  bearer_token: b",
            "4:17: oauth2 and bearer_token are configured together",
        ),
    ] {
        assert_first_config_error(&job_with(keys), &format!("{want}: {conflict_message}"));
        assert_eq!(
            load_config_text(&job_with(keys))
                .unwrap_err()
                .problems
                .len(),
            1,
            "{keys}"
        );
    }

    load_valid_config(&job_with(
        "basic_auth: {username: a}\n  bearer_token: ''\n  authorization:",
    ));
    assert_first_config_error(
        &job_with("authorization: {type: Basic}"),
        "3:25: authorization type cannot be set to \"basic\", use \"basic_auth\" instead",
    );
    assert_first_config_error(
        &job_with("tls_config: {cert_file: x}"),
        "3:15: exactly one of key or key_file must be configured when a client certificate is configured",
    );

    assert_first_config_error(
        &job_with("http_headers: {Host: {values: [x]}}"),
        "3:24: setting header \"Host\" is not allowed",
    );
    assert_first_config_error(
        &job_with("no_proxy: x"),
        "3:13: if no_proxy is configured, proxy_url must also be configured",
    );
    assert_first_config_error(
        "remote_write: [{url: 'http://a/', headers: {Host: x}}]\n",
        "1:51: Host is a reserved header. It must not be changed",
    );

    let Auth::Header { kind, credentials } = load_scrape_job("bearer_token_file: t").http.auth
    else {
        panic!("header")
    };
    assert_eq!(
        (kind.as_str(), credentials),
        ("Bearer", Source::File("/etc/p/t".into()))
    );
}

#[test]
fn null_extra_scrape_metrics_is_inherited_but_null_otlp_option_is_false() {
    let text = "global: {extra_scrape_metrics: true}\nscrape_configs: [{job_name: j, extra_scrape_metrics: }]\n\
                otlp: {label_name_underscore_sanitization: }\n";
    let loaded = load_config_text(text).unwrap();
    assert!(loaded.scrape.jobs[0].extra_scrape_metrics);
    assert!(!loaded.otlp.sanitize_underscore && loaded.otlp.keep_underscores);
}

/// The expected meaning of a key without a value is taken from `/api/v1/status/config` of
/// Prometheus 3.16.
#[test]
fn null_config_values_load_as_empty_zero_or_false() {
    let got = load_scrape_job(
        "honor_timestamps:
follow_redirects: ~
enable_http2: null
enable_compression:
metrics_path:
scheme:
sample_limit:
scrape_interval:
scrape_timeout:
scrape_protocols:
fallback_scrape_protocol:
scrape_native_histograms:
body_size_limit:
basic_auth:
tls_config:
proxy_url:
params: {a: , b: [~, x]}
relabel_configs:
- {source_labels: [team], separator: , target_label: team, replacement: }
- {source_labels: [team], regex: , target_label: x, modulus: }
static_configs:
- {targets: ['h:1'], labels: {a: , b: ~, c: 'null'}}
- {targets: , labels: }
file_sd_configs:
- {files: [x.json], refresh_interval: }",
    );

    let want = JobConfig::new("j");
    assert!(
        !got.honor_timestamps
            && !got.enable_compression
            && !got.http.follow_redirects
            && !got.http.enable_http2
    );
    assert_eq!((got.metrics_path.as_str(), got.scheme.as_str()), ("", ""));
    assert_eq!(
        (got.interval, got.timeout, &got.protocols),
        (want.interval, want.timeout, &want.protocols)
    );
    assert_eq!(
        (
            got.sample_limit,
            got.body_size_limit,
            got.scrape_native_histograms
        ),
        (0, 0, false)
    );
    assert_eq!(
        (&got.http.auth, &got.http.tls, &got.http.proxy),
        (&Auth::None, &http_client::TlsConfig::default(), &None)
    );
    assert_eq!(
        (got.params["a"].len(), got.params["b"].join(",").as_str()),
        (0, ",x")
    );

    let rules: Vec<_> = got
        .relabel
        .iter()
        .map(model::relabel::Rule::config)
        .collect();
    assert_eq!(
        (rules[0].separator.as_str(), rules[0].replacement.as_str()),
        ("", "")
    );
    assert_eq!(
        (rules[1].regex.as_str(), rules[1].replacement.as_str()),
        ("", "$1")
    );
    let Discovery::Static(groups) = &got.discovery[1] else {
        panic!("static")
    };
    assert_eq!(
        (&groups[0].labels["a"], &groups[0].labels["c"]),
        ("", "null")
    );
    assert!(groups[1].targets.is_empty() && groups[1].labels.iter().next().is_none());
    assert!(
        matches!(&got.discovery[0], Discovery::File { refresh, .. } if refresh.as_secs() == 300)
    );

    assert_first_config_error(
        "scrape_configs:\n- job_name: a\n  relabel_configs: [{action: }]\n",
        "3:28: relabel action cannot be empty",
    );
    assert_first_config_error("scrape_configs:\n- job_name:\n", "2:3: job_name is empty");
}

/// The expected values are those that Prometheus shows after loading the same configuration.
#[test]
fn numbers_and_strings_parse_as_in_go_yaml() {
    for (written, want) in [
        ("1e3", 1_000),
        ("1.5", 1),
        ("10_000", 10_000),
        ("0x10", 16),
        ("010", 8),
        ("0b11", 3),
        ("+5", 5),
    ] {
        assert_eq!(
            load_scrape_job(&format!("sample_limit: {written}")).sample_limit,
            want,
            "{written}"
        );
    }

    for written in ["'100'", "1,000", "-1", "true", "''"] {
        let text = format!("scrape_configs:\n- job_name: a\n  sample_limit: {written}\n");
        assert_first_config_error(
            &text,
            "3:17: scrape_configs[job_name=\"a\"].sample_limit must be a non-negative integer",
        );
    }

    for written in [
        "1.10",
        "010",
        "1_000",
        "12e4567",
        ".inf",
        "yes",
        "2020-01-01",
        "1:30",
    ] {
        let got = load_scrape_job(&format!("static_configs: [{{labels: {{v: {written}}}}}]"));
        let Discovery::Static(groups) = &got.discovery[0] else {
            panic!("static")
        };
        assert_eq!(&groups[0].labels["v"], written);
    }
}

#[test]
fn large_realistic_config_files_hit_no_yaml_parser_limit() {
    let comments = "      # - old:9100\n".repeat(5_000);
    let hosts = |n: usize| {
        (0..n)
            .map(|i| format!("    - {{targets: ['h{i}:1'], labels: *l}}\n"))
            .collect::<String>()
    };
    let text = format!(
        "scrape_configs:\n- job_name: a\n  static_configs:\n    - targets:\n{comments}      - new:9100\n      labels: &l {{team: shop}}\n{}",
        hosts(25_000)
    );
    let loaded = load_valid_config(&text);
    let Discovery::Static(groups) = &loaded.scrape.jobs[0].discovery[0] else {
        panic!("static")
    };
    assert_eq!(
        (groups.len(), &groups[25_000].labels["team"]),
        (25_001, "shop")
    );
}

#[test]
fn unset_environment_variables_cause_a_warning() {
    let loaded =
        load_valid_config("global:\n  external_labels:\n    zone: ${ZONE}\n    host: x$HOSTNAME\n");
    assert_eq!(loaded.global.external_labels["host"], "x");
    assert_eq!(
        loaded.warnings,
        [
            "p.yml: line 4: external label \"host\": the environment variable \"HOSTNAME\" is not set; it expands to an empty \
             string"
        ]
    );
}

#[test]
fn an_error_selector_that_the_web_ui_cannot_use_causes_a_warning() {
    let config =
        |errors| format!("isobar:\n  services:\n  - {{requests: a, errors: '{errors}'}}\n");
    for errors in ["{}", r#"{__name__=~"errors.*"}"#] {
        let warnings = load_valid_config(&config(errors)).warnings.concat();
        assert!(warnings.contains("line 3: errors is ignored"), "{warnings}");
    }
    assert!(load_config_text(&config("rate(errors_total[5m])")).is_err());
}

#[test]
fn passwords_in_addresses_are_rejected_and_masked() {
    let job_with = |extra_keys: &str| {
        format!(
            "scrape_configs:\n- job_name: a\n{extra_keys}  static_configs: [{{targets: ['u:geheim@h:1']}}]\n"
        )
    };
    let error = load_config_text(&job_with("")).unwrap_err().to_string();
    assert!(
        error.contains("\"xxxxx@h:1\" contains a user or password") && !error.contains("geheim"),
        "{error}"
    );

    let probed =
        job_with("  relabel_configs: [{target_label: __address__, replacement: 'prober:1'}]\n");
    let yaml = load_valid_config(&probed.replace("u:geheim@h:1", "https://u:geheim@h/"))
        .to_yaml()
        .to_owned();
    assert!(
        yaml.contains("https://u:xxxxx@h/") && !yaml.contains("geheim"),
        "{yaml}"
    );
}

#[test]
fn config_keys_without_effect_are_listed_as_inactive() {
    let loaded = load_valid_config(
        "global: {external_labels: {zone: $ZONE}, scrape_protocols: [PrometheusProto, PrometheusText0.0.4]}
rule_files: [r.yml]
alerting: {alertmanagers: [{static_configs: [{targets: [a]}]}]}
remote_write: [{url: 'http://x/'}]
storage: {tsdb: {out_of_order_time_window: 30m, retention: {time: 1d, size: 1GB}}, exemplars: {max_exemplars: 5}}
runtime: {gogc: 50, log_level: warn}
otlp: {promote_resource_attributes: [a]}
tracing: {endpoint: x}
isobar: {region: eu, tenancy: {enabled: true, default: team-a}}
scrape_configs:
- job_name: a
  scrape_native_histograms: true
  convert_classic_histograms_to_nhcb: false
  rds_sd_configs: [{region: r}]
  oauth2: {client_id: x, token_url: 'http://t/', iss: me}
",
    );

    assert_eq!(
        loaded.inactive_keys,
        [
            "runtime.gogc",
            "runtime.log_level",
            "scrape_configs[job_name=\"a\"].oauth2.iss",
            "scrape_configs[job_name=\"a\"].rds_sd_configs",
            "tracing",
        ]
    );

    assert_eq!(loaded.global.external_labels["zone"], "z1");
    let retention = FileRetention {
        time_ms: 86_400_000,
        size_bytes: 1 << 30,
        percentage: 0.0,
    };
    assert_eq!(
        loaded.storage,
        Storage {
            retention: Some(retention),
            max_exemplars: 5,
            out_of_order_window_ms: Some(1_800_000)
        }
    );
    assert_eq!(
        (
            loaded.isobar.tenancy_enabled,
            loaded.isobar.region.as_deref()
        ),
        (Some(true), Some("eu"))
    );
    assert_eq!(loaded.isobar.default_tenant.unwrap().as_str(), "team-a");
    assert_eq!(loaded.rule_files, ["/etc/p/r.yml"]);
}

#[test]
fn the_effective_configuration_round_trips() {
    let loaded = load_valid_config(
        "scrape_configs:\n- job_name: a\n  static_configs: [{targets: ['h:1'], labels: {a: b}}]\n  relabel_configs: [{target_label: x, replacement: 'yes'}]\n",
    );
    let want = "global:
  scrape_interval: 1m
  scrape_timeout: 10s
  evaluation_interval: 1m
scrape_configs:
- job_name: a
  honor_timestamps: true
  track_timestamps_staleness: false
  scrape_interval: 1m
  scrape_timeout: 10s
  scrape_native_histograms: false
  convert_classic_histograms_to_nhcb: false
  always_scrape_classic_histograms: false
  scrape_protocols:
  - OpenMetricsText1.0.0
  - OpenMetricsText0.0.1
  - PrometheusText1.0.0
  - PrometheusText0.0.4
  metrics_path: /metrics
  scheme: http
  enable_compression: true
  metric_name_validation_scheme: utf8
  metric_name_escaping_scheme: allow-utf-8
  extra_scrape_metrics: false
  follow_redirects: true
  enable_http2: true
  relabel_configs:
  - separator: ;
    target_label: x
    replacement: \"yes\"
    action: replace
  static_configs:
  - targets:
    - h:1
    labels:
      a: b
";

    assert_eq!(loaded.to_yaml(), want);
    let reloaded = load_valid_config(loaded.to_yaml());
    assert_eq!(reloaded.scrape, loaded.scrape);
    assert_eq!(reloaded.to_yaml(), loaded.to_yaml());
}

#[test]
fn secrets_never_appear_in_yaml_debug_output_or_errors() {
    let text = "
global: {external_labels: {a: b}}
alerting:
  alertmanagers:
  - basic_auth: {username: u, password: CANARY01}
    static_configs: [{targets: [a]}]
remote_write:
- url: http://u:CANARY02@h/x
  headers: {X-Key: CANARY03}
  authorization: {credentials: CANARY04}
- url: http://h/
  name: two
  sigv4: {access_key: a, secret_key: CANARY05}
- url: http://h/
  name: three
  azuread: {oauth: {client_id: c, tenant_id: t, client_secret: CANARY06}}
remote_read:
- url: http://h/
  bearer_token: CANARY07
tracing: {endpoint: x, headers: {k: CANARY08}, tls_config: {cert: c, key: CANARY09}}
scrape_configs:
- job_name: a
  basic_auth: {username: u, password: CANARY10}
  proxy_url: http://u:CANARY11@p:1
  proxy_connect_header: {X: [CANARY12]}
  http_headers: {X-B: {secrets: [CANARY13]}}
  tls_config: {cert: c, key: CANARY14}
- job_name: b
  bearer_token: CANARY15
  http_sd_configs: [{url: 'http://u:CANARY16@h/'}]
- job_name: c
  oauth2: {client_id: x, client_secret: CANARY17, token_url: 'http://u:CANARY18@t/', endpoint_params: {password: CANARY19}}
  consul_sd_configs: [{server: h, token: CANARY20, password: CANARY21}]
  ec2_sd_configs: [{secret_key: CANARY22, access_key: CANARY23}]
  openstack_sd_configs: [{role: instance, region: r, identity_endpoint: 'http://h', application_credential_secret: CANARY24}]
  ovhcloud_sd_configs: [{service: vps, application_key: CANARY30, application_secret: CANARY25, consumer_key: CANARY26}]
  marathon_sd_configs: [{servers: [s], auth_token: CANARY27}]
  stackit_sd_configs: [{private_key: CANARY28, service_account_key: CANARY29}]
";

    let loaded = load_valid_config(text);
    let shown = format!("{}\n{loaded:?}\n{:?}", loaded.to_yaml(), loaded.scrape);
    let leaked: Vec<&str> = shown
        .match_indices("CANARY")
        .map(|(offset, _)| &shown[offset..offset + 8])
        .collect();
    assert!(leaked.is_empty(), "{leaked:?}\n{}", loaded.to_yaml());
    assert!(loaded.to_yaml().matches("<secret>").count() >= 20);

    // Syntax and type errors next to a secret must not leak the secret either.
    for text in [
        "scrape_configs:\n- job_name: a\n  bearer_token: CANARY01\n  x: [\n",
        "scrape_configs:\n- job_name: a\n  basic_auth: {password: [CANARY01]}\n",
        "scrape_configs:\n- job_name: a\n  basic_auth: CANARY01\n",
    ] {
        let error = load_config_text(text).unwrap_err();
        assert!(!format!("{error} {error:?}").contains("CANARY"), "{error}");
    }
}

#[test]
fn scrape_config_files_add_jobs() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    write(
        "p.yml",
        "global: {scrape_interval: 7s}\nscrape_config_files: ['more/*.yml']\nscrape_configs:\n- job_name: a\n",
    );
    std::fs::create_dir(dir.path().join("more")).unwrap();
    write(
        "more/1.yml",
        "scrape_configs:\n- job_name: b\n  bearer_token_file: tok\n",
    );

    let load = || load_config_file(&dir.path().join("p.yml"), &|_| None);
    let loaded = load().unwrap();
    assert_eq!(loaded.scrape.jobs[1].interval, Duration::from_secs(7));
    assert_eq!(
        loaded.files,
        [("bearer token", dir.path().join("more/tok"))]
    );

    write("more/2.yml", "scrape_configs:\n- job_name: a\n");
    let error = load().unwrap_err().to_string();
    assert!(
        error.contains("more/2.yml:2:13: found multiple scrape configs with job name \"a\""),
        "{error}"
    );
    assert!(
        load_config_file(&dir.path().join("none.yml"), &|_| None)
            .unwrap_err()
            .to_string()
            .contains("none.yml: ")
    );
}

#[test]
fn the_builtin_configuration_scrapes_the_node_itself() {
    let loaded = builtin_config("http", 9091, FeatureDefaults::default()).unwrap();
    assert_eq!(loaded.scrape.jobs[0].interval, Duration::from_secs(5));
    assert!(loaded.inactive_keys.is_empty());
    let Discovery::Static(groups) = &loaded.scrape.jobs[0].discovery[0] else {
        panic!("static")
    };
    assert_eq!(groups[0].targets, ["localhost:9091"]);
}

#[test]
fn alias_bombs_and_deep_nesting_are_rejected() {
    let mut bomb = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
    for i in 1..12 {
        let previous_alias = format!("*a{}", i - 1);
        bomb.push_str(&format!(
            "a{i}: &a{i} [{}]\n",
            vec![previous_alias; 10].join(", ")
        ));
    }
    assert!(load_config_text(&bomb).is_err());
    assert!(
        load_config_text(&format!(
            "a: {}{}\n",
            "[".repeat(10_000),
            "]".repeat(10_000)
        ))
        .is_err()
    );
}

#[test]
fn oauth2_is_read_and_its_secrets_are_masked() {
    let text = "scrape_configs:\n- job_name: j\n  oauth2: {client_id: me, client_secret_file: cs, scopes: [a, b], token_url: 'http://u:p@t/x', \
                endpoint_params: {audience: api, password: canary}, tls_config: {server_name: s}, proxy_url: 'http://proxy:1'}\n";
    let loaded = load_valid_config(text);
    let Auth::OAuth2(got) = loaded.scrape.jobs[0].http.auth.clone() else {
        panic!("oauth2")
    };
    assert_eq!(
        (got.client_id.as_str(), got.client_secret),
        ("me", Source::File("/etc/p/cs".into()))
    );
    assert_eq!(
        (got.scopes.join(","), got.token_url.expose()),
        ("a,b".into(), "http://u:p@t/x")
    );
    assert_eq!(
        (
            got.endpoint_params["audience"].expose(),
            got.tls.server_name.as_str()
        ),
        ("api", "s")
    );
    assert_eq!(got.proxy.unwrap().http.unwrap().expose(), "http://proxy:1");
    assert!(
        loaded.inactive_keys.is_empty(),
        "{:?}",
        loaded.inactive_keys
    );

    let yaml = loaded.to_yaml();
    assert!(
        !yaml.contains("canary") && !yaml.contains("u:p@") && yaml.contains("audience: api"),
        "{yaml}"
    );
    assert_first_config_error(
        "scrape_configs:\n- job_name: j\n  oauth2: {client_id: me}\n",
        "3:11: oauth2 token_url must be configured",
    );
}

#[test]
fn a_standalone_http_client_config_is_loaded() {
    let load = |text: &str| load_http_client(text, Path::new("/etc/p"), &|_| None);
    let client =
        load("{basic_auth: {username: u, password_file: pw}, follow_redirects: false}").unwrap();
    assert!(
        matches!(client.auth, Auth::Basic { password: Source::File(file), .. } if file == Path::new("/etc/p/pw"))
    );
    assert!(!client.follow_redirects && client.enable_http2);
    assert_eq!(
        load("{nothing: 1}").unwrap_err().to_string(),
        "http_config:1:2: field nothing not found in the configuration"
    );
}

#[test]
fn proxy_from_environment_reads_the_proxy_variables() {
    let text = "scrape_configs:\n- job_name: j\n  proxy_from_environment: true\n";
    let proxy_with = |variables: &[(&str, &str)]| {
        let env = |name: &str| {
            variables
                .iter()
                .find(|(n, _)| *n == name)
                .map(|(_, v)| (*v).to_owned())
        };
        let loaded = load_config_from_str(text, "p.yml", Path::new("/"), &env).unwrap();
        assert!(loaded.inactive_keys.is_empty());
        loaded.scrape.jobs[0].http.proxy.clone()
    };

    assert_eq!(proxy_with(&[]), None);
    let got = proxy_with(&[
        ("HTTP_PROXY", "proxy:3128"),
        ("https_proxy", "http://u:p@other"),
        ("NO_PROXY", "a.org"),
    ])
    .unwrap();
    assert!(got.of_environment);
    assert_eq!(got.http.unwrap().expose(), "proxy:3128");
    assert_eq!(
        (got.https.unwrap().expose(), got.no_proxy.as_str()),
        ("http://u:p@other", "a.org")
    );
}

#[test]
fn scraping_native_histograms_prefers_the_protobuf_protocol() {
    let got = load_scrape_job(
        "scrape_native_histograms: true\nnative_histogram_bucket_limit: 100\nnative_histogram_min_bucket_factor: 1.1",
    );
    assert!(got.scrape_native_histograms);
    assert_eq!(got.protocols, ScrapeProtocol::PROTOBUF_FIRST);
    assert_eq!(
        (
            got.native_histogram_bucket_limit,
            got.native_histogram_min_bucket_factor
        ),
        (100, 1.1)
    );

    let got =
        load_scrape_job("scrape_native_histograms: true\nscrape_protocols: [PrometheusText1.0.0]");
    assert_eq!(got.protocols, [ScrapeProtocol::PrometheusText1_0_0]);

    let loaded = load_valid_config(
        "global: {scrape_native_histograms: true, convert_classic_histograms_to_nhcb: true, always_scrape_classic_histograms: true}\nscrape_configs:\n- job_name: a\n- job_name: b\n  scrape_native_histograms: false\n",
    );
    let [a, b] = loaded.scrape.jobs.as_slice() else {
        panic!("two jobs")
    };
    assert!(
        a.scrape_native_histograms
            && a.convert_classic_histograms
            && a.always_scrape_classic_histograms
    );
    assert_eq!(
        (
            a.protocols.len(),
            b.protocols.len(),
            b.scrape_native_histograms
        ),
        (5, 4, false)
    );
    assert!(loaded.inactive_keys.is_empty());
}

#[test]
fn every_otlp_config_key_is_parsed() {
    use api::{OtlpPromote, OtlpSettings, OtlpStrategy};
    assert_eq!(load_valid_config("").otlp, OtlpSettings::default());

    let otlp = |keys: &str| load_valid_config(&format!("otlp: {{{keys}}}\n")).otlp;
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let got = otlp(
        "translation_strategy: NoTranslation, promote_resource_attributes: [a.b, ' c '], \
         keep_identifying_resource_attributes: true, convert_histograms_to_nhcb: true, promote_scope_metadata: true, \
         label_name_underscore_sanitization: false, label_name_preserve_multiple_underscores: false",
    );
    let want = OtlpSettings {
        strategy: OtlpStrategy::NoTranslation,
        promote: OtlpPromote::Only(names(&["a.b", "c"])),
        keep_identifying: true,
        convert_histograms: true,
        promote_scope: true,
        sanitize_underscore: false,
        keep_underscores: false,
        ..OtlpSettings::default()
    };
    assert_eq!(got, want);

    let got = otlp("promote_all_resource_attributes: true, ignore_resource_attributes: [x]");
    assert_eq!(got.promote, OtlpPromote::AllExcept(names(&["x"])));

    assert_first_config_error(
        "global: {metric_name_validation_scheme: legacy}\notlp: {translation_strategy: NoTranslation}\n",
        "2:30: OTLP translation strategy \"NoTranslation\" is not allowed when UTF8 is disabled",
    );
    assert_first_config_error(
        "otlp: {ignore_resource_attributes: [x]}\n",
        "1:36: 'ignore_resource_attributes' cannot be configured unless 'promote_all_resource_attributes' is true",
    );
}

#[test]
fn fallback_receivers_and_delivery_modes_are_read() {
    let text = "isobar: {alerting: {fallback: {pager: [mail, hook], after: 90s}, delivery: {hook: no_duplicate, mail: fail_open}}}";
    let extras = load_valid_config(text).isobar.alerting;
    assert_eq!(
        (extras.fallback["pager"].as_slice(), extras.fallback_after),
        (&["mail".into(), "hook".into()][..], 90_000)
    );
    assert_eq!(
        extras.no_duplicate.into_iter().collect::<Vec<_>>(),
        ["hook"]
    );
    assert_first_config_error(
        "isobar: {alerting: {fallback: {pager: []}}}",
        "1:39: \"pager\" lists no fallback receiver",
    );
}

#[test]
fn region_settings_take_effect_or_are_rejected() {
    let config = |own: &str, third: &str| {
        format!(
            "isobar:
  federation:
    {own}
    regions:
    - {{name: a, endpoints: ['http://a']}}
    - {{name: b, endpoints: ['http://b'], copies_of: [a]}}
    - {{name: c, endpoints: ['http://c'], {third}}}
"
        )
    };
    let loaded = load_valid_config(&config("", ""));
    let regions = &loaded.isobar.regions;
    let labels = regions.iter().filter_map(|region| region.label.as_deref());
    assert!(labels.eq(["a", "a", "c"]) && loaded.inactive_keys.is_empty());
    assert_eq!(regions[0].timeout, Duration::from_secs(30));

    for (text, key) in [
        (config("region_label: site", ""), "region_label"),
        (config("", "copies_of: [a, b]"), "copies_of"),
        (config("", "copies_of: [nobody]"), "copies_of"),
        (config("", "policy: a"), "policy"),
    ] {
        let loaded = load_config_from_str(&text, "p.yml", "/etc".as_ref(), &|_| None);
        let error = loaded.unwrap_err().to_string();
        assert!(error.contains(key), "{error}");
    }
}

#[test]
fn zero_durations_of_isobar_keys_are_honoured_or_rejected_at_their_position() {
    let aggregation = "stream_aggregation: [{match: a, interval: 1m, outputs: [total], KEY}]";
    let region = "federation: {regions: [{name: a, endpoints: ['http://a'], KEY}]}";
    let with_zero = |section: &str, key: &str| {
        format!("isobar: {{{section}}}").replace("KEY", &format!("{key}: 0s"))
    };
    for (section, keys) in [
        (aggregation, "settle staleness_interval keep_input_for"),
        (region, "timeout hedge_after"),
        (
            "cold_storage: {objstore_config_file: b.yml, KEY}",
            "after deletion_delay",
        ),
        ("backup: {destination: 'file:///b', KEY}", "interval"),
        ("alerting: {fallback: {KEY}}", "after"),
        ("query: {KEY}", "timeout lookback_delta"),
        ("KEY", "slo_period"),
    ] {
        for key in keys.split(' ') {
            let text = with_zero(section, key);
            let error = load_config_text(&text).expect_err(&text);
            let position = format!("1:{}", text.find("0s").unwrap() + 1);
            assert!(
                error
                    .problems
                    .iter()
                    .any(|problem| problem.message.contains(key)
                        && format!("{}:{}", problem.line, problem.column) == position),
                "{text}: {error}"
            );
        }
    }

    let loaded = load_valid_config(&with_zero(aggregation, "delay"));
    assert_eq!(loaded.isobar.aggregations[0].delay, 0);
    let loaded = load_valid_config("global: {scrape_interval: 0s}");
    assert_eq!(loaded.global.scrape_interval, 60_000);
}

#[test]
fn built_in_alerts_have_defaults_and_are_validated() {
    let load = |keys: &str| {
        let loaded = load_config_text(&format!("isobar: {{built_in_alerts: {{{keys}}}}}")).ok()?;
        let settings = loaded.isobar.built_in_alerts;
        Some((settings.severity, settings.for_duration))
    };
    assert_eq!(load(""), Some(("critical".into(), 60_000)));
    assert_eq!(load("severity: page, for: 0s"), Some(("page".into(), 0)));
    for invalid in ["severity: ''", "for: soon", "labels: {}"] {
        assert_eq!(load(invalid), None, "{invalid}");
    }
}
