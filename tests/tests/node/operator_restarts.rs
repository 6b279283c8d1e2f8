//! What a node does with Prometheus Operator objects that it cannot read at its start, and with the
//! settings that give them another meaning.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use testkit::node::Node;
use tests::launcher::{Launcher, Member};
use tests::mock_kubernetes::MockKubernetes;
use tests::receivers::Receivers;

const RULES: &str = "monitoring.coreos.com/v1/prometheusrules";
const MONITORS: &str = "monitoring.coreos.com/v1/podmonitors";
const ROUTES: &str = "monitoring.coreos.com/v1alpha1/alertmanagerconfigs";

fn object(namespace: &str, name: &str, spec: &Value) -> Value {
    json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec})
}

/// A team with a rule, a monitor and a route, whose webhook is in a Secret.
struct Setup {
    api: MockKubernetes,
    receivers: Receivers,
    dir: tempfile::TempDir,
}

impl Setup {
    fn new(mut operator: Value) -> Result<Self> {
        use base64::Engine as _;
        let (api, receivers, dir) = (
            MockKubernetes::start()?,
            Receivers::start()?,
            tempfile::tempdir()?,
        );
        let url = |path: &str| format!("http://{}/{path}", receivers.address);
        let rule = json!({"alert": "Team", "expr": "vector(1)", "labels": {"namespace": "shop"}});
        api.put_object(
            RULES,
            object(
                "shop",
                "pay",
                &json!({"groups": [{"name": "g", "rules": [rule]}]}),
            ),
        );
        api.put_object(
            MONITORS,
            object(
                "shop",
                "pay",
                &json!({"selector": {}, "podMetricsEndpoints": [{}]}),
            ),
        );
        let hook = json!({"urlSecret": {"name": "hook", "key": "url"}, "sendResolved": true});
        let routes = json!({
            "route": {"receiver": "team", "groupBy": ["alertname"], "groupWait": "1s"},
            "receivers": [{"name": "team", "webhookConfigs": [hook]}],
        });
        api.put_object(ROUTES, object("shop", "pay", &routes));
        let data = json!({"url": base64::engine::general_purpose::STANDARD.encode(url("team"))});
        api.put_object(
            "v1/secrets",
            json!({"metadata": {"namespace": "shop", "name": "hook"}, "data": data}),
        );

        operator["api_server"] = format!("http://{}", api.address).into();
        let alerts =
            ["Watchdog", "FromFile"].map(|name| json!({"alert": name, "expr": "vector(1)"}));
        for (name, contents) in [
            (
                "rules.yml",
                json!({"groups": [{"name": "own", "rules": alerts}]}),
            ),
            (
                "alertmanager.yml",
                json!({
                    "route": {"receiver": "all", "group_by": ["alertname"], "group_wait": "0s", "group_interval": "1s"},
                    "receivers": [{"name": "all", "webhook_configs": [{"url": url("all")}]}],
                }),
            ),
            (
                "prometheus.yml",
                json!({
                    "global": {"evaluation_interval": "1s"}, "rule_files": ["rules.yml"],
                    "isobar": {
                        "alertmanager_file": "alertmanager.yml", "prometheus_operator": operator,
                        "built_in_alerts": {"for": "1s"},
                    },
                }),
            ),
        ] {
            std::fs::write(dir.path().join(name), contents.to_string())?;
        }
        Ok(Self {
            api,
            receivers,
            dir,
        })
    }

    fn start_node(&self) -> Result<Node> {
        let config = format!(
            "--config.file={}",
            self.dir.path().join("prometheus.yml").display()
        );
        Node::start(&self.dir.path().join("data"), &[&config])
    }

    fn member(&self, name: &str) -> Member {
        let config = self.dir.path().join("prometheus.yml");
        let config = format!("--config.file={}", config.display());
        Launcher::without_defaults(self.dir.path(), &[&config]).member(name)
    }

    /// Returns the status of each notification of the alert `name` at `path`.
    fn notified(&self, path: &str, name: &str) -> Vec<String> {
        let all = self.receivers.notifications_at(path).into_iter();
        let own = all.filter(|it| it.body["groupLabels"]["alertname"] == name);
        own.map(|it| it.body["status"].as_str().unwrap_or_default().to_owned())
            .collect()
    }

    fn wait_for_page(&self, node: &mut Node, path: &str, name: &str) -> Result<()> {
        node.wait_for_some(&format!("{name} reaches {path}"), |_| {
            Ok((!self.notified(path, name).is_empty()).then_some(()))
        })
    }
}

fn post_alert(node: &mut Node, name: &str, namespace: &str) -> Result<()> {
    let body = json!([{"labels": {"alertname": name, "namespace": namespace}}]).to_string();
    let headers = [("Content-Type", "application/json")];
    node.wait_for_some("the alert is accepted", |node| {
        let response = (node.client()).fetch_status_and_body(
            "POST",
            "/api/v2/alerts",
            &headers,
            body.as_bytes(),
        )?;
        Ok((response.0 == 200).then_some(()))
    })
}

fn shows(node: &Node, path: &str, text: &str) -> Result<bool> {
    Ok(node.get_api_data(path)?.to_string().contains(text))
}

fn wait_until_shown(node: &mut Node, path: &str, text: &str, is_shown: bool) -> Result<()> {
    node.wait_for_some(&format!("{path} shows {text}: {is_shown}"), |node| {
        Ok((shows(node, path, text)? == is_shown).then_some(()))
    })
}

fn file_mode(path: &Path) -> Result<u32> {
    Ok(std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(path)?) & 0o777)
}

#[test]
fn a_restart_keeps_all_objects_whatever_the_api_server_answers() -> Result<()> {
    let setup = Setup::new(json!({}))?;
    let mut node = setup.start_node()?;
    setup.wait_for_page(&mut node, "/team", "Team")?;
    ensure!(file_mode(&setup.dir.path().join("data/operator-objects.json"))? == 0o600);

    for status in [503, 404, 403] {
        setup.api.fail_requests(Some(status));
        node.kill()?;
        node = setup.start_node()?;
        wait_until_shown(&mut node, "/api/v1/notifications", "watches fail", true)?;
        let name = format!("During{status}");
        post_alert(&mut node, &name, "shop")?;
        setup.wait_for_page(&mut node, "/team", &name)?;
        ensure!(shows(&node, "/api/v1/rules", "PrometheusRule shop/pay")?);
        ensure!(shows(
            &node,
            "/api/v1/scrape_pools",
            "podMonitor/shop/pay/0"
        )?);
    }
    ensure!(setup.notified("/all", "Team").is_empty());
    ensure!(
        setup
            .notified("/team", "Team")
            .iter()
            .all(|it| it == "firing")
    );

    setup.api.delete_object(RULES, "shop", "pay");
    setup.api.fail_requests(None);
    wait_until_shown(&mut node, "/api/v1/rules", "PrometheusRule shop/pay", false)
}

#[test]
fn a_secret_is_gone_only_when_the_api_server_says_so() -> Result<()> {
    let setup = Setup::new(json!({}))?;
    let mut node = setup.start_node()?;
    setup.wait_for_page(&mut node, "/team", "Team")?;
    // A node reads the Secrets again whenever an object changes.
    let put_rule = |name: &str| {
        let rule = json!({"alert": name, "expr": "vector(1)", "labels": {"namespace": "shop"}});
        let groups = json!({"groups": [{"name": "g", "rules": [rule]}]});
        setup.api.put_object(RULES, object("shop", "pay", &groups));
    };

    for status in [404, 403, 503] {
        setup.api.fail_requests_for("/secrets/", Some(status));
        let name = format!("During{status}");
        put_rule(&name);
        setup.wait_for_page(&mut node, "/team", &name)?;
    }

    setup.api.fail_requests(None);
    setup.api.delete_object("v1/secrets", "shop", "hook");
    put_rule("Later");
    node.wait_for_log("there is no secret")?;
    Ok(())
}

#[test]
fn without_any_objects_rule_files_page_and_the_watchdog_stops() -> Result<()> {
    let setup = Setup::new(json!({}))?;
    setup.api.fail_requests(Some(503));
    let mut node = setup.start_node()?;
    setup.wait_for_page(&mut node, "/all", "FromFile")?;
    ensure!(shows(
        &node,
        "/api/v1/notifications",
        "has the Prometheus Operator objects"
    )?);
    wait_until_shown(&mut node, "/api/v1/alerts", "Watchdog", false)?;

    setup.api.fail_requests(None);
    setup.wait_for_page(&mut node, "/team", "Team")?;
    wait_until_shown(&mut node, "/api/v1/alerts", "Watchdog", true)?;
    ensure!(setup.notified("/all", "Team").is_empty());
    Ok(())
}

#[test]
fn objects_that_missed_a_change_count_as_none() -> Result<()> {
    const OUTDATED: &str = "Operator objects are outdated";
    const LACKING: &str = "has the Prometheus Operator objects";
    let setup = Setup::new(json!({}))?;
    let store = setup.member("store").flag("--role=store,query,scrape");
    let (mut store, address) = store.spawn_with_address()?;
    store.wait_until_ready()?;
    let ruler = |name| {
        setup
            .member(name)
            .flag("--role=rule,alert")
            .join(&[&address])
    };
    let mut outdated = ruler("outdated").start()?;
    setup.wait_for_page(&mut outdated, "/team", "Team")?;
    outdated.stop()?;

    let rule = json!({"alert": "New", "expr": "vector(1)", "labels": {"namespace": "shop"}});
    let groups = json!({"groups": [{"name": "g", "rules": [rule]}]});
    setup.api.put_object(RULES, object("shop", "pay", &groups));
    let mut current = ruler("current").start()?;
    setup.wait_for_page(&mut current, "/team", "New")?;
    setup.api.fail_requests(Some(503));
    let mut outdated = ruler("outdated").start()?;
    ensure!(outdated.wait_for_log(OUTDATED)?.contains("in_use=false"));

    current.kill()?;
    wait_until_shown(&mut store, "/api/v1/notifications", LACKING, true)?;
    outdated.wait_for_log("in_use=true")?;
    setup.wait_for_page(&mut store, "/all", "IsobarNoNodeForRole")?;
    wait_until_shown(&mut outdated, "/api/v1/alerts", "FromFile", true)?;
    wait_until_shown(&mut outdated, "/api/v1/alerts", "Watchdog", false)?;

    let mut current = ruler("current").start()?;
    wait_until_shown(&mut store, "/api/v1/notifications", LACKING, false)?;
    wait_until_shown(&mut current, "/api/v1/alerts", "Watchdog", true)?;
    wait_until_shown(&mut outdated, "/api/v1/alerts", "Team", false)?;
    ensure!(!current.read_log().iter().any(|it| it.contains(OUTDATED)));
    Ok(())
}

#[test]
fn the_global_config_routes_all_alerts_and_outlasts_a_mistake() -> Result<()> {
    let kinds = json!({"PodMonitor": {"enabled": false}, "PrometheusRule": {"namespace_selector": "team=a"}});
    let setup = Setup::new(json!({"global_alertmanager_config": "shop/pay", "kinds": kinds}))?;
    // The mock ignores selectors, so it has only the namespaces that match.
    setup
        .api
        .put_object("v1/namespaces", json!({"metadata": {"name": "other"}}));
    let mut node = setup.start_node()?;
    setup.wait_for_page(&mut node, "/team", "FromFile")?;
    ensure!(!shows(&node, "/api/v1/scrape_pools", "podMonitor")?);
    ensure!(!shows(&node, "/api/v1/rules", "PrometheusRule")?);
    setup
        .api
        .put_object("v1/namespaces", json!({"metadata": {"name": "shop"}}));
    setup.wait_for_page(&mut node, "/team", "Team")?;

    setup.api.put_object(
        ROUTES,
        object("shop", "pay", &json!({"route": {"receiver": "typo"}})),
    );
    wait_until_shown(
        &mut node,
        "/api/v1/status/not_active",
        "last valid version",
        true,
    )?;
    node.kill()?;
    node = setup.start_node()?;
    post_alert(&mut node, "Later", "kube-system")?;
    setup.wait_for_page(&mut node, "/team", "Later")?;
    ensure!(setup.receivers.notifications_at("/all").is_empty());
    Ok(())
}

#[test]
fn an_alertmanager_object_with_another_matcher_strategy_is_reported() -> Result<()> {
    let setup = Setup::new(json!({}))?;
    let spec = json!({"alertmanagerConfigMatcherStrategy": {"type": "None"}});
    setup.api.put_object(
        "monitoring.coreos.com/v1/alertmanagers",
        object("monitoring", "main", &spec),
    );
    let mut node = setup.start_node()?;
    wait_until_shown(
        &mut node,
        "/api/v1/status/not_active",
        "Alertmanager monitoring/main",
        true,
    )
}

#[test]
fn a_monitor_holds_no_targets_of_the_pods_that_it_does_not_select() -> Result<()> {
    let setup = Setup::new(json!({}))?;
    let selector = json!({"matchLabels": {"app.kubernetes.io/name": "pay"}});
    setup.api.put_object(
        MONITORS,
        object(
            "shop",
            "pay",
            &json!({"selector": selector, "podMetricsEndpoints": [{}]}),
        ),
    );
    for name in ["pay", "cart"] {
        setup.api.put_object("v1/pods", json!({
            "metadata": {"namespace": "shop", "name": name, "labels": {"app.kubernetes.io/name": name}},
            "spec": {"containers": [{"name": "c", "ports": [{"containerPort": 9}]}]}, "status": {"podIP": "127.0.0.1"},
        }));
    }
    let mut node = setup.start_node()?;
    wait_until_shown(&mut node, "/api/v1/targets", r#""pod":"pay""#, true)?;
    ensure!(!shows(&node, "/api/v1/targets", "cart")?);
    Ok(())
}
