//! Tests of the conversion of `Prometheus` and `Alertmanager` objects.

use super::*;

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"kind": kind, "metadata": {"namespace": "monitoring", "name": name}, "spec": spec})
}

fn secret(name: &str, key: &str, contents: &str) -> Value {
    let mut secret = object("Secret", name, &Value::Null);
    secret["data"] = json!({ key: base64::engine::general_purpose::STANDARD.encode(contents) });
    secret
}

fn migrate(objects: &[Value]) -> Result<Migration, String> {
    let options = MigrationOptions {
        service: "isobar".into(),
        ..MigrationOptions::default()
    };
    Migration::from_objects(objects, &options)
}

#[test]
fn every_field_of_a_prometheus_is_converted_or_named() {
    let reference = |name: &str| json!({"name": name, "key": "k"});
    let spec = json!({
        "serviceMonitorSelector": {"matchLabels": {"release": "a"}}, "serviceMonitorNamespaceSelector": {}, "ruleSelector": {},
        "externalLabels": {"cluster": "eu", "pod": "$(POD_NAME)"}, "scrapeInterval": "15s", "replicas": 2, "paused": false,
        "enforcedNamespaceLabel": "namespace", "fieldOfTomorrow": 1,
        "additionalScrapeConfigs": reference("jobs"), "additionalAlertRelabelConfigs": reference("relabel"),
        "alerting": {"alertmanagers": [{"name": "elsewhere"}]},
        "remoteWrite": [
            {"url": "https://cloud/push", "headers": {"X-Scope-OrgID": "a"}, "basicAuth": {"password": reference("login")},
             "queueConfig": {"retryOnRateLimit": true, "maxRetries": 3}},
            {"url": "http://isobar.monitoring.svc:9090/api/v1/write"},
            {"url": "https://aws", "sigv4": {"accessKey": reference("aws")}},
        ],
    });
    let migration = migrate(&[
        object("Prometheus", "main", &spec),
        secret(
            "jobs",
            "k",
            "---\n- job_name: a\n  sample_limit: 5\n  bearer_token: hidden\n",
        ),
        secret(
            "relabel",
            "k",
            "- {action: hashmod, modulus: 2, target_label: a}",
        ),
    ])
    .unwrap();

    let config = &migration.values["config"];
    let kinds = &config["isobar"]["prometheus_operator"]["kinds"];
    assert_eq!(
        kinds["ServiceMonitor"],
        json!({"selector": "release=a", "namespace_selector": ""})
    );
    assert_eq!(
        kinds["PrometheusRule"]["namespace_selector"],
        "kubernetes.io/metadata.name=monitoring"
    );
    assert_eq!(kinds["Probe"], json!({"enabled": false}));
    let labels = json!({"cluster": "eu", "prometheus": "monitoring/main"});
    assert_eq!(
        config["global"],
        json!({"scrape_interval": "15s", "evaluation_interval": "30s", "external_labels": labels})
    );
    assert_eq!(config["alerting"]["alert_relabel_configs"][0]["modulus"], 2);
    assert_eq!(
        migration.takeover_values["config"]["remote_write"],
        json!([{
            "url": "https://cloud/push", "headers": {"X-Scope-OrgID": "a"},
            "basic_auth": {"password_file": "/etc/prometheus/secrets/login/k"},
            "queue_config": {"retry_on_http_429": true},
        }])
    );
    assert_eq!(
        migration.secret["stringData"]["scrape-configs.yml"],
        "scrape_configs:\n  - job_name: a\n    sample_limit: 5\n    bearer_token: hidden\n"
    );
    assert!(!migration.values.to_string().contains("hidden"));

    let lost = migration
        .lost_fields
        .iter()
        .map(|it| it.trim_start_matches("Prometheus monitoring/main: spec."));
    assert_eq!(
        Vec::from_iter(lost),
        [
            "externalLabels.pod",
            "remoteWrite[0].queueConfig.maxRetries",
            "remoteWrite[1]: it leads to Isobar itself",
            "remoteWrite[2]: access_key cannot be read from a file",
            "alerting.alertmanagers[0]",
            "enforcedNamespaceLabel",
            "fieldOfTomorrow",
        ]
    );
    assert_eq!(
        migration.pod_fields,
        ["Prometheus monitoring/main: spec.{replicas}"]
    );
}

#[test]
fn an_alertmanager_keeps_its_global_configuration_and_its_service() {
    let global = json!({"slackApiUrl": {"name": "slack", "key": "url"}, "smtp": {"from": "a@b"}, "jira": {"apiURL": "x"}});
    let templates = json!([{"configMap": {"name": "texts", "key": "a.tmpl"}}]);
    let spec = json!({"alertmanagerConfiguration": {"name": "routes", "global": global, "templates": templates}});
    let service = |name: &str, owner: &str| {
        let selector = json!({"app.kubernetes.io/name": "alertmanager", "alertmanager": owner});
        let ports = json!([{"port": 8080, "targetPort": "reloader"}, {"name": "web", "port": 80, "targetPort": 9093}]);
        object(
            "Service",
            name,
            &json!({"selector": selector, "ports": ports}),
        )
    };
    let ingress = |name: &str| {
        let path = json!({"backend": {"service": {"name": name}}});
        object(
            "Ingress",
            name,
            &json!({"rules": [{"http": {"paths": [path]}}]}),
        )
    };
    let migration = migrate(&[
        object(
            "Prometheus",
            "main",
            &json!({"alerting": {"alertmanagers": [{"name": "alerts"}]}}),
        ),
        object("Alertmanager", "main", &spec),
        service("alerts", "main"),
        service("foreign", "other"),
        ingress("alerts"),
        ingress("foreign"),
    ])
    .unwrap();

    let file: Value =
        serde_json::from_str(text(&migration.values["files"]["alertmanager.yml"])).unwrap();
    assert_eq!(
        file["global"],
        json!({"slack_api_url_file": "/etc/alertmanager/secrets/slack/url", "smtp_from": "a@b"})
    );
    assert_eq!(
        file["templates"],
        json!(["/etc/alertmanager/configmaps/texts/a.tmpl"])
    );
    assert_eq!(
        migration.takeover_values["service"]["aliases"],
        json!([{"name": "alerts", "port": 80, "portName": "web", "access": "alertmanager"}])
    );
    assert_eq!(
        migration.kept_objects,
        [
            "configmap/texts",
            "ingress/alerts",
            "secret/slack",
            "service/alerts"
        ]
    );
    assert_eq!(
        migration.lost_fields,
        ["Alertmanager monitoring/main: spec.alertmanagerConfiguration.global.jira"]
    );
}

#[test]
fn the_services_of_prometheus_take_samples_only_if_it_did() {
    let service = json!({"selector": {"app.kubernetes.io/name": "prometheus"}, "ports": [{"port": 9090, "targetPort": "web"}]});
    for (spec, flags) in [
        (json!({}), Value::Null),
        (json!({"enableRemoteWriteReceiver": false}), Value::Null),
        (
            json!({"enableRemoteWriteReceiver": true}),
            json!(["--web.enable-remote-write-receiver"]),
        ),
        (
            json!({"enableOTLPReceiver": true}),
            json!(["--web.enable-otlp-receiver"]),
        ),
        (
            json!({"enableFeatures": ["remote-write-receiver"]}),
            json!(["--web.enable-remote-write-receiver"]),
        ),
    ] {
        let objects = [
            object("Prometheus", "main", &spec),
            object("Service", "old", &service),
        ];
        let migration = migrate(&objects).unwrap();
        assert_eq!(migration.values["extraArgs"], flags, "{spec}");
        assert_eq!(migration.values["web"]["externalRoles"], Value::Null);
        let alias = &migration.takeover_values["service"]["aliases"][0];
        assert_eq!(alias["access"], "external");
    }
}

#[test]
fn objects_may_name_only_the_mounts_that_prometheus_lists() {
    let password = json!({"password": {"name": "cloud", "key": "k"}});
    let spec = json!({"secrets": ["etcd"], "remoteWrite": [{"url": "https://cloud", "basicAuth": password}]});
    let migration = migrate(&[
        object("Prometheus", "main", &spec),
        object("Alertmanager", "main", &json!({"secrets": ["pager"]})),
    ])
    .unwrap();
    assert_eq!(
        migration.values["config"]["isobar"]["prometheus_operator"]["allowed_paths"],
        json!(["/etc/prometheus/secrets/etcd"])
    );
}

#[test]
fn missing_and_ambiguous_objects_are_errors() {
    let prometheus = |name| {
        object(
            "Prometheus",
            name,
            &json!({"additionalScrapeConfigs": {"name": "jobs", "key": "k"}}),
        )
    };
    for (objects, message) in [
        (vec![], "no Prometheus object"),
        (
            vec![prometheus("a"), prometheus("b")],
            "choose one with --prometheus",
        ),
        (
            vec![prometheus("a")],
            "spec.additionalScrapeConfigs: the input has no Secret \"jobs\"",
        ),
    ] {
        let error = migrate(&objects).unwrap_err();
        assert!(error.contains(message), "{error}");
    }
}
