//! Tests that each kind of object is converted to the configuration that the Prometheus Operator
//! generates.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::*;

fn build_test_kubernetes_object(kind: Kind, spec: Value) -> Object {
    Object {
        kind,
        namespace: "shop".into(),
        name: "cart".into(),
        spec,
    }
}

fn build_test_kubernetes_secrets() -> Secrets {
    let mut secrets = Secrets::default();
    let texts = [
        ("user", "u"),
        ("password", "p\"w"),
        ("ca", "PEM"),
        ("url", " http://h/x\n"),
        ("empty", ""),
    ]
    .map(|(key, text)| (key.into(), text.into()));
    secrets.insert(
        (SecretKind::Secret, "shop".into(), "auth".into()),
        Ok(BTreeMap::from(texts)),
    );
    secrets
}

fn convert_operator_object_to_config_json(kind: Kind, spec: Value) -> Value {
    let mut settings = ConversionSettings::default();
    settings.node_access.identity_namespaces.push("shop".into());
    let text = match build_test_kubernetes_object(kind, spec)
        .convert_to_prometheus_or_alertmanager_config(&build_test_kubernetes_secrets(), &settings)
        .unwrap()
    {
        ConvertedObject::Jobs(text)
        | ConvertedObject::Rules(text)
        | ConvertedObject::Slos(text)
        | ConvertedObject::Alerting(text) => text,
    };
    serde_json::from_str(&text).unwrap()
}

fn relabel_rule_summaries(job: &Value) -> Vec<String> {
    let text = |rule: &Value| {
        let part = |key: &str| rule[key].as_str().unwrap_or_default().to_owned();
        let from: Vec<&str> = rule["source_labels"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        format!(
            "{} {}~{}>{}={}",
            part("action"),
            from.join(";"),
            part("regex"),
            part("target_label"),
            part("replacement")
        )
    };
    job["relabel_configs"]
        .as_array()
        .unwrap()
        .iter()
        .map(text)
        .collect()
}

#[test]
fn service_monitor_yields_one_job_per_endpoint() {
    let converted = convert_operator_object_to_config_json(
        Kind::ServiceMonitor,
        json!({
            "jobLabel": "app.kubernetes.io/name",
            "targetLabels": ["team"],
            "selector": {
                "matchLabels": {"app": "cart"},
                "matchExpressions": [{"key": "tier", "operator": "NotIn", "values": ["a", "b"]}, {"key": "x", "operator": "Exists"}],
            },
            "sampleLimit": 5,
            "endpoints": [
                {
                    "port": "web", "interval": "15s", "scrapeTimeout": "5s", "path": "/m", "scheme": "HTTPS",
                    "params": {"Format[]": ["a"]},
                    "basicAuth": {"username": {"name": "auth", "key": "user"}, "password": {"name": "auth", "key": "password"}},
                    "tlsConfig": {"ca": {"secret": {"name": "auth", "key": "ca"}}, "cert": {}, "serverName": "s"},
                    "bearerTokenSecret": {"key": ""},
                    "relabelings": [{"action": "Replace", "sourceLabels": ["a"], "targetLabel": "b", "regex": "(.*)", "replacement": ""}],
                    "metricRelabelings": [{"action": "drop", "sourceLabels": ["__name__"], "regex": "go_.*", "modulus": 0}],
                },
                {"targetPort": 8080, "filterRunning": false},
            ],
        }),
    );

    let jobs = &converted["scrape_configs"];
    assert_eq!(jobs.as_array().unwrap().len(), 2);
    let mut first = jobs[0].clone();
    assert_eq!(
        relabel_rule_summaries(&first),
        [
            " job~>__tmp_prometheus_job_name=",
            "keep __meta_kubernetes_service_label_app;__meta_kubernetes_service_labelpresent_app~(cart);true>=",
            "drop __meta_kubernetes_service_label_tier;__meta_kubernetes_service_labelpresent_tier~(a|b);true>=",
            "keep __meta_kubernetes_service_labelpresent_x~true>=",
            "keep __meta_kubernetes_endpoint_port_name~web>=",
            " __meta_kubernetes_endpoint_address_target_kind;__meta_kubernetes_endpoint_address_target_name~Node;(.*)>node=${1}",
            " __meta_kubernetes_endpoint_address_target_kind;__meta_kubernetes_endpoint_address_target_name~Pod;(.*)>pod=${1}",
            " __meta_kubernetes_namespace~>namespace=",
            " __meta_kubernetes_service_name~>service=",
            " __meta_kubernetes_pod_name~>pod=",
            " __meta_kubernetes_pod_container_name~>container=",
            "drop __meta_kubernetes_pod_phase~(Failed|Succeeded)>=",
            " __meta_kubernetes_service_label_team~(.+)>team=${1}",
            " __meta_kubernetes_service_name~>job=${1}",
            " __meta_kubernetes_service_label_app_kubernetes_io_name~(.+)>job=${1}",
            " ~>endpoint=web",
            "replace a~(.*)>b=",
        ]
    );

    first.as_object_mut().unwrap().remove("relabel_configs");
    assert_eq!(
        first,
        json!({
            "job_name": "serviceMonitor/shop/cart/0",
            "sample_limit": 5,
            "params": {"Format[]": ["a"]},
            "scheme": "https",
            "scrape_timeout": "5s",
            "basic_auth": {"username": "u", "password": "p\"w"},
            "tls_config": {"ca": "PEM", "server_name": "s"},
            "scrape_interval": "15s",
            "metrics_path": "/m",
            "kubernetes_sd_configs": [{"role": "endpoints", "namespaces": {"names": ["shop"]}}],
            "metric_relabel_configs": [{"action": "drop", "source_labels": ["__name__"], "regex": "go_.*"}],
        })
    );

    let second = relabel_rule_summaries(&jobs[1]);
    assert!(
        second.contains(&"keep __meta_kubernetes_pod_container_port_number~8080>=".into()),
        "{second:?}"
    );
    assert!(
        second.contains(&" ~>endpoint=8080".into())
            && !second.iter().any(|rule| rule.contains("phase"))
    );
}

#[test]
fn pod_monitor_selects_and_labels_pods() {
    let converted = convert_operator_object_to_config_json(
        Kind::PodMonitor,
        json!({
            "selector": {},
            "namespaceSelector": {"any": true},
            "podTargetLabels": ["zone.x/y"],
            "attachMetadata": {"node": true},
            "podMetricsEndpoints": [{"portNumber": 9, "authorization": {"credentials": {"name": "auth", "key": "user"}}}],
        }),
    );

    let job = &converted["scrape_configs"][0];
    assert_eq!(
        job["kubernetes_sd_configs"],
        json!([{"role": "pod", "attach_metadata": {"node": true}}])
    );
    assert_eq!(job["authorization"], json!({"credentials": "u"}));
    assert_eq!(
        relabel_rule_summaries(job),
        [
            " job~>__tmp_prometheus_job_name=",
            "drop __meta_kubernetes_pod_phase~(Failed|Succeeded)>=",
            "keep __meta_kubernetes_pod_container_port_number~9>=",
            " __meta_kubernetes_namespace~>namespace=",
            " __meta_kubernetes_pod_container_name~>container=",
            " __meta_kubernetes_pod_name~>pod=",
            " __meta_kubernetes_pod_label_zone_x_y~(.+)>zone_x_y=${1}",
            " ~>job=shop/cart",
        ]
    );
}

#[test]
fn probe_scrapes_the_prober_for_each_target() {
    let probe = |targets: Value| {
        let spec = json!({
            "module": "http_2xx", "jobName": "outside", "interval": "1m",
            "prober": {"url": "blackbox:9115"}, "targets": targets,
        });
        convert_operator_object_to_config_json(Kind::Probe, spec)["scrape_configs"][0].clone()
    };

    let static_job =
        probe(json!({"staticConfig": {"static": ["https://a"], "labels": {"e": "p"}}}));
    assert_eq!(
        static_job["static_configs"],
        json!([{"targets": ["https://a"], "labels": {"e": "p", "namespace": "shop"}}])
    );
    assert_eq!(
        (&static_job["metrics_path"], &static_job["params"]),
        (&json!("/probe"), &json!({"module": ["http_2xx"]}))
    );
    assert_eq!(
        relabel_rule_summaries(&static_job),
        [
            " job~>__tmp_prometheus_job_name=",
            " ~>job=outside",
            " __address__~>__param_target=",
            " __param_target~>instance=",
            " ~>__address__=blackbox:9115",
        ]
    );

    let ingress = probe(json!({"ingress": {"selector": {"matchLabels": {"a": "b"}}}}));
    assert_eq!(ingress["kubernetes_sd_configs"][0]["role"], "ingress");

    let error = build_test_kubernetes_object(Kind::Probe, json!({"prober": {"url": "x"}}))
        .convert_to_prometheus_or_alertmanager_config(
            &build_test_kubernetes_secrets(),
            &ConversionSettings::default(),
        )
        .unwrap_err();
    assert!(
        error.contains("neither staticConfig nor ingress"),
        "{error}"
    );
}

#[test]
fn scrape_config_crd_fields_map_to_prometheus_config_keys() {
    let converted = convert_operator_object_to_config_json(
        Kind::ScrapeConfig,
        json!({
            "jobName": "vm", "metricsPath": "/m", "scrapeInterval": "30s", "enableHTTP2": false,
            "staticConfigs": [{"targets": ["a:1"], "labels": {"fooBar": "x"}}],
            "httpSDConfigs": [{"url": "http://sd", "refreshInterval": "1m", "basicAuth": {"username": {"name": "auth", "key": "user"}}}],
            "consulSDConfigs": [{"server": "c:8500", "tokenRef": {"name": "auth", "key": "password"}, "nodeMeta": {"aB": "c"}}],
            "kubernetesSDConfigs": [{"role": "Pod", "attachMetadata": {"node": true}}],
            "relabelings": [{"targetLabel": "x", "replacement": "y"}],
        }),
    );

    let mut job = converted["scrape_configs"][0].clone();
    assert_eq!(
        relabel_rule_summaries(&job),
        [" job~>__tmp_prometheus_job_name=", " ~>job=vm", " ~>x=y"]
    );
    job.as_object_mut().unwrap().remove("relabel_configs");
    assert_eq!(
        job,
        json!({
            "job_name": "scrapeConfig/shop/cart", "metrics_path": "/m", "scrape_interval": "30s", "enable_http2": false,
            "static_configs": [{"targets": ["a:1"], "labels": {"fooBar": "x"}}],
            "http_sd_configs": [{"url": "http://sd", "refresh_interval": "1m", "basic_auth": {"username": "u"}}],
            "consul_sd_configs": [{"server": "c:8500", "token": "p\"w", "node_meta": {"aB": "c"}}],
            "kubernetes_sd_configs": [{"role": "pod", "attach_metadata": {"node": true}}],
        })
    );
}

#[test]
fn prometheus_rule_converts_to_a_rule_file() {
    let spec = json!({"groups": [
        {"name": "g", "partial_response_strategy": "warn", "rules": [{"record": "one", "expr": 1}]},
    ]});
    assert_eq!(
        convert_operator_object_to_config_json(Kind::PrometheusRule, spec),
        json!({"groups": [{"name": "g", "rules": [{"record": "one", "expr": "1"}]}]})
    );
    assert_eq!(
        convert_operator_object_to_config_json(Kind::PrometheusRule, json!({})),
        json!({"groups": []})
    );
}

#[test]
fn alertmanager_config_crd_routes_are_restricted_to_their_namespace() {
    let converted = convert_operator_object_to_config_json(
        Kind::AlertmanagerConfig,
        json!({
            "route": {
                "receiver": "pager", "groupBy": ["job"], "repeatInterval": "1h",
                "matchers": [{"name": "severity", "value": "a\"b", "matchType": "!="}],
                "routes": [{"receiver": "chat", "matchers": [{"name": "x", "value": "y.*", "regex": true}], "muteTimeIntervals": ["night"]}],
            },
            "receivers": [
                {"name": "pager", "pagerdutyConfigs": [{
                    "routingKey": {"name": "auth", "key": "user"}, "details": [{"key": "aB", "value": "c"}],
                    "pagerDutyLinkConfigs": [{"href": "h", "alt": "t"}],
                    "httpConfig": {"proxyURL": "http://p"},
                }]},
                {"name": "chat", "discordConfigs": [{"apiURL": {"name": "auth", "key": "password"}, "sendResolved": false}]},
            ],
            "inhibitRules": [{"sourceMatch": [{"name": "a", "value": "1"}], "targetMatch": [], "equal": ["job"]}],
            "muteTimeIntervals": [{"name": "night", "timeIntervals": [
                {"times": [{"startTime": "00:00", "endTime": "06:00"}], "daysOfMonth": [{"start": 1, "end": 5}]},
            ]}],
        }),
    );

    let namespace_matcher = "namespace=\"shop\"";
    assert_eq!(
        converted,
        json!({
            "trusted": true,
            "route": {
                "receiver": "shop/cart/pager", "group_by": ["job"], "repeat_interval": "1h", "continue": true,
                "matchers": ["severity!=\"a\\\"b\"", namespace_matcher],
                "routes": [{
                    "receiver": "shop/cart/chat", "matchers": ["x=~\"y.*\""], "routes": [],
                    "mute_time_intervals": ["shop/cart/night"],
                }],
            },
            "receivers": [
                {"name": "shop/cart/pager", "pagerduty_configs": [{
                    "routing_key": "u", "details": {"aB": "c"}, "links": [{"href": "h", "text": "t"}],
                    "http_config": {"proxy_url": "http://p"},
                }]},
                {"name": "shop/cart/chat", "discord_configs": [{"webhook_url": "p\"w", "send_resolved": false}]},
            ],
            "inhibit_rules": [{"source_matchers": ["a=\"1\"", namespace_matcher], "target_matchers": [namespace_matcher], "equal": ["job"]}],
            "time_intervals": [{"name": "shop/cart/night", "time_intervals": [
                {"times": [{"start_time": "00:00", "end_time": "06:00"}], "days_of_month": ["1:5"]},
            ]}],
        })
    );
}

#[test]
fn service_monitor_requests_unloaded_secrets_and_reports_missing_keys() {
    let monitor = |key: &str| {
        let endpoint = json!({"basicAuth": {"username": {"name": "later", "key": key}}});
        build_test_kubernetes_object(Kind::ServiceMonitor, json!({"endpoints": [endpoint]}))
    };

    let mut secrets = Secrets::default();
    monitor("k")
        .convert_to_prometheus_or_alertmanager_config(&secrets, &ConversionSettings::default())
        .unwrap();
    let reference = (SecretKind::Secret, "shop".to_owned(), "later".to_owned());
    assert_eq!(
        secrets
            .take_missing_secret_refs()
            .into_iter()
            .collect::<Vec<_>>(),
        std::slice::from_ref(&reference)
    );

    secrets.insert(
        reference.clone(),
        Ok(BTreeMap::from([("k".into(), "v".into())])),
    );
    assert!(
        monitor("k")
            .convert_to_prometheus_or_alertmanager_config(&secrets, &ConversionSettings::default())
            .is_ok()
            && secrets.take_missing_secret_refs().is_empty()
    );
    let error = monitor("other")
        .convert_to_prometheus_or_alertmanager_config(&secrets, &ConversionSettings::default())
        .unwrap_err();
    assert_eq!(
        error,
        "\"later\" in namespace \"shop\" has no key \"other\""
    );

    secrets.insert(reference, Err("forbidden".into()));
    assert_eq!(
        monitor("k")
            .convert_to_prometheus_or_alertmanager_config(&secrets, &ConversionSettings::default())
            .unwrap_err(),
        "forbidden"
    );
}

#[test]
fn a_scrape_class_is_rejected() {
    let error = build_test_kubernetes_object(Kind::ScrapeConfig, json!({"scrapeClass": "x"}))
        .convert_to_prometheus_or_alertmanager_config(
            &build_test_kubernetes_secrets(),
            &ConversionSettings::default(),
        )
        .unwrap_err();
    assert!(error.contains("scrapeClass"), "{error}");
}

#[test]
fn alert_receivers_are_converted_as_by_the_prometheus_operator() {
    let secret = |key: &str| json!({"name": "auth", "key": key});
    let http = json!({"proxyURL": "http://a", "proxyUrl": "http://b", "authorization": {"type": "X", "credentials": secret("empty")}});
    let receiver = json!({
        "name": "r",
        "slackConfigs": [{"apiURL": secret("url"), "title": "", "httpConfig": {}}],
        "discordConfigs": [{"apiURL": secret("url"), "httpConfig": http}],
        "webhookConfigs": [{"url": "http://other", "urlSecret": secret("url")}],
        "emailConfigs": [{"html": "", "from": "", "threading": {"threadByDate": "Daily"}, "headers": [{"key": "A", "value": ""}]}],
        "snsConfigs": [{"useAWSHTTPClient": true, "sigv4": {"useFIPSSTSEndpoint": true, "roleArn": "r", "externalId": "e"}}],
        "telegramConfigs": [{"botToken": secret("user"), "botTokenFile": "/f", "messageThreadID": 1}],
    });

    assert_eq!(
        convert_operator_object_to_config_json(
            Kind::AlertmanagerConfig,
            json!({"route": {"receiver": "r"}, "receivers": [receiver]})
        )["receivers"][0],
        json!({
            "name": "shop/cart/r",
            "slack_configs": [{"api_url": "http://h/x", "http_config": {}}],
            "discord_configs": [{"webhook_url": "http://h/x", "http_config": {"proxy_url": "http://a"}}],
            "webhook_configs": [{"url": "http://h/x"}],
            "email_configs": [{"html": "", "threading": {"enabled": true, "thread_by_date": "daily"}, "headers": {"A": ""}}],
            "sns_configs": [{"use_aws_http_client": true, "sigv4": {"use_fips_sts_endpoint": true, "role_arn": "r", "external_id": "e"}}],
            "telegram_configs": [{"bot_token": "u", "message_thread_id": 1}],
        })
    );
}

#[test]
fn alertmanager_child_routes_are_decoded_as_by_the_prometheus_operator() {
    let spec = |child: Value| {
        let intervals =
            json!([{"name": "m", "timeIntervals": [{"weekdays": [], "years": ["2030"]}]}]);
        json!({"route": {"receiver": "r", "routes": [child]}, "muteTimeIntervals": intervals})
    };
    let child = json!({
        "groupby": [], "GroupWait": "0s", "groupInterval": "0m0s", "repeatInterval": "0h10m",
        "matchers": [{"Name": "a", "value": "b", "matchtype": "!~"}],
    });

    let converted = convert_operator_object_to_config_json(Kind::AlertmanagerConfig, spec(child));
    assert_eq!(
        converted["route"]["routes"][0],
        json!({"group_wait": "0s", "repeat_interval": "0h10m", "matchers": ["a!~\"b\""], "routes": []})
    );
    assert_eq!(
        converted["time_intervals"][0]["time_intervals"],
        json!([{"years": ["2030"]}])
    );

    let error =
        build_test_kubernetes_object(Kind::AlertmanagerConfig, spec(json!({"match": {"a": "b"}})))
            .convert_to_prometheus_or_alertmanager_config(
                &build_test_kubernetes_secrets(),
                &ConversionSettings::default(),
            );
    assert_eq!(error.unwrap_err(), "unknown field \"match\" in a route");
}

#[test]
fn role_selector_monitors_filter_by_kubernetes_sd_selectors_instead_of_relabeling() {
    let expressions = json!([{"key": "b", "operator": "NotIn", "values": ["x", "y"]}, {"key": "c", "operator": "DoesNotExist"}]);
    let spec = json!({
        "selectorMechanism": "RoleSelector", "selector": {"matchLabels": {"a": "1"}, "matchExpressions": expressions},
        "endpoints": [{}], "podMetricsEndpoints": [{}],
    });
    let selector = |role: &str| json!({"role": role, "label": "a=1,b notin (x,y),!c"});

    for (kind, expected) in [
        (
            Kind::ServiceMonitor,
            json!([selector("endpoints"), selector("service")]),
        ),
        (Kind::PodMonitor, json!([selector("pod")])),
    ] {
        let job = &convert_operator_object_to_config_json(kind, spec.clone())["scrape_configs"][0];
        assert_eq!(job["kubernetes_sd_configs"][0]["selectors"], expected);
        assert!(
            relabel_rule_summaries(job)
                .iter()
                .all(|rule| !rule.contains("labelpresent"))
        );
    }
}

#[test]
fn scrape_config_crd_quantities_enums_and_empty_values_are_normalized() {
    let spec = json!({
        "nativeHistogramMinBucketFactor": "1100m", "scrapeTimeout": "", "scrapeProtocols": [],
        "openstackSDConfigs": [{"availability": "Internal"}],
        "ionosSDConfigs": [{"authorization": {"type": "Bearer"}, "oauth2": {"tokenUrl": "http://t"}}],
    });

    let mut job =
        convert_operator_object_to_config_json(Kind::ScrapeConfig, spec)["scrape_configs"][0]
            .take();
    job.as_object_mut().unwrap().remove("relabel_configs");
    assert_eq!(
        job,
        json!({
            "job_name": "scrapeConfig/shop/cart", "native_histogram_min_bucket_factor": 1.1,
            "openstack_sd_configs": [{"availability": "internal"}], "ionos_sd_configs": [{"oauth2": {"token_url": "http://t"}}],
        })
    );

    let error = build_test_kubernetes_object(
        Kind::Probe,
        json!({"prober": {"url": "p"}, "nativeHistogramMinBucketFactor": "x"}),
    );
    assert!(
        error
            .convert_to_prometheus_or_alertmanager_config(
                &build_test_kubernetes_secrets(),
                &ConversionSettings::default()
            )
            .unwrap_err()
            .contains("is not a quantity")
    );
}

#[test]
fn the_matcher_strategy_and_the_global_object_decide_which_alerts_a_config_gets() {
    let spec = json!({
        "route": {"receiver": "a"}, "receivers": [{"name": "a"}], "inhibitRules": [{"equal": ["x"]}],
    });
    let object = build_test_kubernetes_object(Kind::AlertmanagerConfig, spec);
    let convert = |matcher_strategy, global: &str| {
        let settings = ConversionSettings {
            matcher_strategy,
            global_alertmanager_config: Some((object.namespace.clone(), global.to_owned())),
            ..ConversionSettings::default()
        };
        match object.convert_to_prometheus_or_alertmanager_config(&Secrets::default(), &settings) {
            Ok(ConvertedObject::Alerting(text)) => serde_json::from_str::<Value>(&text).unwrap(),
            other => panic!("{other:?}"),
        }
    };

    let except = |namespace: &str| Some(MatcherStrategy::OnNamespaceExceptFor(namespace.into()));
    let own = json!(["namespace=\"shop\""]);
    for (strategy, matchers) in [
        (None, &own),
        (except("monitoring"), &own),
        (except("shop"), &json!([])),
        (Some(MatcherStrategy::None), &json!([])),
    ] {
        let parts = convert(strategy, "other");
        assert_eq!(&parts["route"]["matchers"], matchers);
        assert_eq!(&parts["inhibit_rules"][0]["target_matchers"], matchers);
        assert_eq!(parts["route"]["continue"], true);
        assert!(parts["trusted"].is_null());
    }

    let parts = convert(None, &object.name);
    assert_eq!(parts["trusted"], true);
    assert_eq!(parts["inhibit_rules"][0]["source_matchers"], json!([]));
    assert_eq!(parts["root_route"]["matchers"], json!([]));
    assert!(parts["route"].is_null() && parts["root_route"]["continue"].is_null());
}
