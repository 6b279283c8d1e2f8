//! The Prometheus Operator objects of one team reach neither the objects of other teams nor the
//! credentials of the node.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use testkit::Random;
use testkit::mock_http::{BackgroundServer, prometheus_text_format_response};
use testkit::node::Node;
use tests::mock_kubernetes::MockKubernetes;
use tests::receivers::Receivers;

const RULES: &str = "monitoring.coreos.com/v1/prometheusrules";
const MONITORS: &str = "monitoring.coreos.com/v1/podmonitors";
const PROBES: &str = "monitoring.coreos.com/v1/probes";
const JOBS: &str = "monitoring.coreos.com/v1alpha1/scrapeconfigs";
const ROUTES: &str = "monitoring.coreos.com/v1alpha1/alertmanagerconfigs";
const TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
/// The team whose objects are valid.
const TEAM: &str = "shop";
/// The namespaces of the added objects, which are read before and after those of the team.
const OTHERS: [&str; 2] = ["a", "z"];
const SEEDS: u64 = 4;
const OBJECTS_PER_SEED: usize = 50;

fn put(api: &MockKubernetes, kind: &str, namespace: &str, name: &str, spec: &Value) {
    let metadata = json!({"namespace": namespace, "name": name});
    api.put_object(kind, json!({"metadata": metadata, "spec": spec}));
}

fn start_node(api: &MockKubernetes, dir: &Path) -> Result<Node> {
    let operator = json!({
        "api_server": format!("http://{}", api.address), "scrape_token_file": "token", "allowed_paths": ["mount"],
    });
    let global = json!({"scrape_interval": "1s", "evaluation_interval": "1s"});
    let config = json!({"global": global, "isobar": {"prometheus_operator": operator}});
    let file = dir.join("prometheus.yml");
    std::fs::write(&file, config.to_string())?;
    std::fs::write(dir.join("token"), "only-scrapes")?;
    let flag = format!("--config.file={}", file.display());
    Node::start(&dir.join("data"), &[&flag])
}

/// Waits until each of these objects has an event.
fn wait_for_events(node: &mut Node, api: &MockKubernetes, names: &[String]) -> Result<()> {
    node.wait_for_some("each invalid object has an event", |_| {
        let events = api.objects_of_kind("v1/events");
        let has_event = |name: &String| {
            events
                .iter()
                .any(|it| it["involvedObject"]["name"] == *name)
        };
        let missing = Vec::from_iter(names.iter().filter(|it| !has_event(it)));
        ensure!(missing.is_empty(), "{missing:?}");
        Ok(Some(()))
    })
}

#[test]
fn a_monitor_gets_the_scrape_token_and_no_other_file_of_the_node() -> Result<()> {
    let (api, dir) = (MockKubernetes::start()?, tempfile::tempdir()?);
    let (sender, tokens) = std::sync::mpsc::channel();
    let target = BackgroundServer::start(move |request| {
        // The test may have ended.
        let _ = sender.send(request.header("authorization").to_owned());
        Ok(prometheus_text_format_response("x 1\n"))
    })?;
    api.add_pod("cart", &target.address)?;
    let monitor =
        |file: Value| json!({"selector": {}, "podMetricsEndpoints": [{"bearerTokenFile": file}]});
    put(&api, MONITORS, TEAM, "stock", &monitor(json!(TOKEN)));
    let file = dir.path().join("data/operator.token");
    put(&api, MONITORS, TEAM, "greedy", &monitor(json!(file)));

    let mut node = start_node(&api, dir.path())?;
    wait_for_events(&mut node, &api, &["greedy".into()])?;
    let first = node.wait_for_some("the pod is scraped", |_| Ok(tokens.try_recv().ok()))?;
    assert_eq!(first, "Bearer only-scrapes");
    let pools = node.get_api_data("/api/v1/scrape_pools")?;
    assert_eq!(pools["scrapePools"], json!(["podMonitor/shop/stock/0"]));
    Ok(())
}

#[test]
fn a_copy_of_an_slo_does_not_displace_the_older_object() -> Result<()> {
    let (api, dir) = (MockKubernetes::start()?, tempfile::tempdir()?);
    let sli = json!({"raw": {"errorRatioQuery": "avg_over_time(errors[{{.window}}])"}});
    let slo = json!({"name": "up", "objective": 99, "sli": sli, "alerting": {"name": "Down"}});
    for (namespace, name, year) in [(TEAM, "original", 2020), (OTHERS[0], "copy", 2021)] {
        let created_at = format!("{year}-01-01T00:00:00Z");
        let metadata =
            json!({"namespace": namespace, "name": name, "creationTimestamp": created_at});
        let object = json!({"metadata": metadata, "spec": {"service": "cart", "slos": [slo]}});
        api.put_object("sloth.slok.dev/v1/prometheusservicelevels", object);
    }
    let mut node = start_node(&api, dir.path())?;
    wait_for_events(&mut node, &api, &["copy".into()])?;
    node.wait_for_some("the original is evaluated", |node| {
        Ok(objects_of_team(node)?
            .contains("PrometheusServiceLevel shop/original")
            .then_some(()))
    })
}

fn secret(key: &str) -> Value {
    json!({"name": "keys", "key": key})
}

/// Returns a valid object of each kind. None of them has a target or matches an alert.
fn valid_objects() -> Vec<(&'static str, Value)> {
    let tls = json!({"serverName": "a", "minVersion": "TLS12", "maxVersion": "TLS13"});
    let login = json!({"username": secret("text"), "password": secret("text")});
    let relabelings =
        json!([{"action": "replace", "sourceLabels": ["a"], "regex": "(.*)", "targetLabel": "b"}]);
    let matchers = json!([{"name": "never", "value": "1", "matchType": "="}]);
    let url = "http://127.0.0.1:9/";
    let receiver = json!({
        "name": "r",
        "webhookConfigs": [{"url": url, "httpConfig": {"tlsConfig": tls, "basicAuth": login, "proxyURL": url}}],
        "emailConfigs": [{
            "to": "a@b", "from": "a@b", "smarthost": "127.0.0.1:9", "threading": {"threadByDate": "Daily"},
            "headers": [{"key": "Subject", "value": "a"}],
        }],
    });
    let rules = json!([
        {"record": "a:b", "expr": "absent(vector(1))", "labels": {"a": "b"}},
        {"alert": "Never", "expr": "absent(vector(1))", "for": "1h", "annotations": {"a": "{{ $value }}"}},
    ]);
    let endpoint = json!({"port": "none", "interval": "1m", "tlsConfig": tls, "basicAuth": login, "relabelings": relabelings});
    let child = json!({"receiver": "r", "matchers": matchers, "muteTimeIntervals": ["m"]});
    let times = json!([{"weekdays": ["monday"], "daysOfMonth": [{"start": 1, "end": 2}]}]);
    vec![
        (
            RULES,
            json!({"groups": [{"name": "g", "interval": "1m", "limit": 1, "rules": rules}]}),
        ),
        (
            MONITORS,
            json!({"selector": {"matchLabels": {"a": "b"}}, "sampleLimit": 1, "podMetricsEndpoints": [endpoint]}),
        ),
        (
            PROBES,
            json!({"prober": {"url": "127.0.0.1:9"}, "targets": {"staticConfig": {"static": []}}, "tlsConfig": tls}),
        ),
        (
            JOBS,
            json!({"scrapeInterval": "1m", "staticConfigs": [{"labels": {"a": "b"}}], "metricRelabelings": relabelings}),
        ),
        (
            ROUTES,
            json!({
                "route": {"receiver": "r", "groupBy": ["a"], "groupWait": "1h", "matchers": matchers, "routes": [child]},
                "receivers": [receiver],
                "inhibitRules": [{"sourceMatch": matchers, "targetMatch": matchers, "equal": ["a"]}],
                "muteTimeIntervals": [{"name": "m", "timeIntervals": times}],
            }),
        ),
    ]
}

/// Returns objects that are well-formed, but cannot be applied.
fn unusable_objects(dir: &Path) -> Vec<(&'static str, Value)> {
    let route = |tls: &Value| {
        let hook = json!({"url": "http://127.0.0.1:9/", "httpConfig": {"tlsConfig": tls}});
        let receivers = json!([{"name": "r", "webhookConfigs": [hook]}]);
        (
            ROUTES,
            json!({"route": {"receiver": "r"}, "receivers": receivers}),
        )
    };
    let mut objects = vec![
        route(&json!({"caFile": dir.join("mount/missing")})),
        (RULES, json!({"groups": ["g"]})),
        (
            RULES,
            json!({"groups": [{"name": "g", "source_tenants": ["a"], "rules": []}]}),
        ),
    ];
    for tls in [
        json!({"ca": {"secret": secret("text")}}),
        json!({"cert": {"secret": secret("text")}, "keySecret": secret("text")}),
        json!({"maxVersion": "TLS10"}),
        json!({"ca": {"secret": {"name": "not/a/name", "key": "text"}}}),
    ] {
        objects.extend([route(&tls), (JOBS, json!({ "tlsConfig": tls }))]);
    }
    objects
}

/// Replaces a random value somewhere in `value` with one that is probably wrong there.
fn damage(value: &mut Value, random: &mut Random) {
    let mut children: Vec<&mut Value> = match value {
        Value::Array(items) => items.iter_mut().collect(),
        Value::Object(fields) => fields.values_mut().collect(),
        _ => Vec::new(),
    };
    if !children.is_empty() && !random.chance_one_in(8) {
        let index = random.below(children.len());
        return damage(children.swap_remove(index), random);
    }
    let wrong = json!([
        null, true, -1, 1e30, "", "(", "{{", "0s", "TLS10", "a\nb", "\u{85}", [], ["("], [null], {}, {"a": 1},
        secret("text"), secret("missing"), {"name": "..", "key": "a"}, {"caFile": "/"}, {"ca": {"secret": secret("text")}},
    ]);
    *value = wrong[random.below(wrong.as_array().map_or(1, Vec::len))].clone();
}

/// Returns the team's jobs, rule groups and receivers.
fn objects_of_team(node: &Node) -> Result<BTreeSet<String>> {
    let pools = node.get_api_data("/api/v1/scrape_pools")?["scrapePools"].take();
    let groups = node.get_api_data("/api/v1/rules")?["groups"].take();
    let receivers: Value = serde_json::from_str(&node.http_get("/api/v2/receivers")?.1)?;
    let lists = [&pools, &groups, &receivers];
    let items = lists.into_iter().filter_map(Value::as_array).flatten();
    let names = items.filter_map(|it| it.as_str().or(it["file"].as_str()).or(it["name"].as_str()));
    let is_own = |name: &&str| name.contains(&format!("{TEAM}/"));
    Ok(names.filter(is_own).map(String::from).collect())
}

#[test]
fn adding_any_invalid_object_changes_nothing_for_the_others() -> Result<()> {
    let (api, receivers) = (MockKubernetes::start()?, Receivers::start()?);
    let dir = tempfile::tempdir()?;
    // As a real API server does, for a name that is no path segment.
    api.fail_requests_for("/secrets/not", Some(400));
    for namespace in OTHERS.into_iter().chain([TEAM]) {
        let metadata = json!({"namespace": namespace, "name": "keys"});
        let data = json!({"text": STANDARD.encode("no certificate")});
        api.put_object("v1/secrets", json!({"metadata": metadata, "data": data}));
    }
    for (kind, spec) in valid_objects() {
        put(&api, kind, TEAM, "valid", &spec);
    }
    let hook = json!({"url": format!("http://{}/team", receivers.address)});
    let route = json!({
        "route": {"receiver": "r", "groupBy": ["alertname"], "groupWait": "0s"},
        "receivers": [{"name": "r", "webhookConfigs": [hook]}],
    });
    put(&api, ROUTES, TEAM, "pager", &route);
    let mut unusable = Vec::new();
    for (index, (kind, spec)) in unusable_objects(dir.path()).into_iter().enumerate() {
        let name = format!("unusable-{index}");
        put(&api, kind, OTHERS[index % 2], &name, &spec);
        unusable.push(name);
    }

    let mut node = start_node(&api, dir.path())?;
    wait_for_events(&mut node, &api, &unusable)?;
    let expected = [
        "PrometheusRule shop/pager",
        "PrometheusRule shop/valid",
        "podMonitor/shop/valid/0",
        "probe/shop/valid",
        "scrapeConfig/shop/valid",
        "shop/pager/r",
        "shop/valid/r",
    ];
    for seed in 1..=SEEDS {
        let mut random = Random::new(seed + testkit::seed_offset());
        for index in 0..OBJECTS_PER_SEED {
            let mut objects = valid_objects();
            let (kind, mut spec) = objects.swap_remove(random.below(objects.len()));
            damage(&mut spec, &mut random);
            put(
                &api,
                kind,
                OTHERS[index % 2],
                &format!("o{seed}-{index}"),
                &spec,
            );
        }
        let total = valid_objects().len() + 1 + usize::from(seed > 1) + unusable.len();
        let total = total + OBJECTS_PER_SEED * usize::try_from(seed)?;
        node.wait_for_some(&format!("seed {seed}: all objects are read"), |node| {
            let metrics = node.http_get("/metrics")?.1;
            let counts = metrics
                .lines()
                .filter(|it| it.starts_with("isobar_operator_objects{"));
            let counts = counts.filter_map(|it| it.rsplit(' ').next()?.parse::<usize>().ok());
            Ok((counts.sum::<usize>() == total).then_some(()))
        })?;

        // A later change of the team must take effect, and page through its receiver.
        let alert = format!("Seed{seed}");
        let rule = json!({"alert": alert, "expr": "vector(1)", "labels": {"namespace": TEAM}});
        put(
            &api,
            RULES,
            TEAM,
            "pager",
            &json!({"groups": [{"name": "g", "rules": [rule]}]}),
        );
        node.wait_for_some(&format!("seed {seed}: the team is paged"), |node| {
            let found = objects_of_team(node)?;
            ensure!(found.iter().eq(expected), "{found:?}");
            let mut pages = receivers.notifications_at("/team").into_iter();
            let page = pages.find(|it| it.body["groupLabels"]["alertname"] == alert);
            page.context("no page").map(|_| Some(()))
        })?;
    }
    let log = node.read_log().join("\n");
    ensure!(!log.contains("failed to reload"), "{log}");
    Ok(())
}
