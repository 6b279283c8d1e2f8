//! Prometheus Operator objects as part of a node's configuration: jobs, rules and routes are added,
//! updated and removed.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testkit::node::{LaunchOptions, Node};
use tests::mock_kubernetes::MockKubernetes;
use tests::scrape_targets::Stubs;

const GROUP: &str = "monitoring.coreos.com";

fn prometheus_operator_object(name: &str, spec: &Value) -> Value {
    json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec})
}

fn scrape_pool_names(node: &Node) -> Result<Vec<String>> {
    let pools = node.get_api_data("/api/v1/scrape_pools")?;
    let names = pools["scrapePools"].as_array().context("pools")?;
    Ok(names
        .iter()
        .filter_map(|name| Some(name.as_str()?.to_owned()))
        .collect())
}

fn has_one_rejected_object(node: &Node) -> Result<bool> {
    Ok(node
        .http_get("/metrics")?
        .1
        .contains("isobar_operator_objects{state=\"refused\"} 1"))
}

#[test]
fn failing_watches_are_shown_until_they_run() -> Result<()> {
    let api = MockKubernetes::start()?;
    api.add_pod("cart", "127.0.0.1:9")?;
    api.fail_requests(Some(403));
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("prometheus.yml");
    let server = format!("http://{}", api.address);
    let discovery = json!({"role": "pod", "api_server": server});
    let config = json!({
        "scrape_configs": [{"job_name": "pods", "kubernetes_sd_configs": [discovery]}],
        "isobar": {"prometheus_operator": {"api_server": server}},
    });
    std::fs::write(&file, config.to_string())?;
    // Each watch needs a connection, so the node must raise its limit of open files.
    let launch = LaunchOptions {
        wrapper: Vec::from(["sh", "-c", r#"ulimit -Sn 200 && exec "$@""#, "sh"].map(String::from)),
        ..LaunchOptions::default()
    };
    let mut node = Node::builder(&dir.path().join("data"))
        .flag(format!("--config.file={}", file.display()))
        .launch(&launch)
        .start()?;
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", node.pid()))?;
    let open_files = limits
        .lines()
        .find(|line| line.starts_with("Max open files"));
    let limit = Vec::from_iter(open_files.context("a limit")?.split_whitespace());
    ensure!(limit[3] == limit[4], "{limit:?}");

    let places_that_show = |node: &Node, text: &str| -> Result<usize> {
        let banners = node.get_api_data("/api/v1/notifications")?;
        let status = node.get_api_data("/api/v1/cluster/status")?;
        let places = [banners.to_string(), status["notes"].to_string()];
        Ok(places.iter().filter(|place| place.contains(text)).count())
    };
    node.wait_for_some("both failures are shown", |node| {
        let places = places_that_show(node, "Prometheus Operator objects, and 1 more")?;
        Ok((places == 2).then_some(()))
    })?;
    api.fail_requests(None);
    node.wait_for_some("the notice ends", |node| {
        Ok((places_that_show(node, "watches fail")? == 0).then_some(()))
    })
}

#[test]
fn operator_objects_add_update_and_remove_jobs_rules_and_routes() -> Result<()> {
    let api = MockKubernetes::start()?;
    let stubs = Stubs::start()?;
    api.add_pod("cart", &stubs.address)?;
    let port: u16 = stubs
        .address
        .rsplit_once(':')
        .context("a port")?
        .1
        .parse()?;
    let monitor = |interval: &str| {
        let endpoint = json!({
            "portNumber": port, "interval": interval, "path": "/cart",
            "basicAuth": {"username": {"name": "login", "key": "user"}, "password": {"name": "login", "key": "password"}},
        });
        prometheus_operator_object(
            "cart",
            &json!({"selector": {}, "podMetricsEndpoints": [endpoint]}),
        )
    };

    let monitors = format!("{GROUP}/v1/podmonitors");
    let rules = format!("{GROUP}/v1/prometheusrules");
    let probes = format!("{GROUP}/v1/probes");
    let routes = format!("{GROUP}/v1alpha1/alertmanagerconfigs");
    api.put_object(&monitors, monitor("1s"));
    api.put_object("v1/secrets", json!({"metadata": {"namespace": "shop", "name": "login"}, "data": {"user": "dQ==", "password": "cHc="}}));

    let rule = json!({"alert": "CartIsUp", "expr": "up{job='shop/cart'} == 1"});
    api.put_object(
        &rules,
        prometheus_operator_object(
            "cart",
            &json!({"groups": [{"name": "cart", "interval": "1s", "rules": [rule]}]}),
        ),
    );
    api.put_object(
        &probes,
        prometheus_operator_object("broken", &json!({"prober": {"url": "x"}})),
    );

    let alertmanager_config = json!({
        "route": {"receiver": "hook", "groupWait": "1s"},
        "receivers": [{"name": "hook", "webhookConfigs": [{"url": "http://127.0.0.1:9/"}]}],
    });
    api.put_object(
        &routes,
        prometheus_operator_object("cart", &alertmanager_config),
    );

    let dir = tempfile::tempdir()?;
    let file = dir.path().join("prometheus.yml");
    let config = format!(
        "scrape_configs:\n- job_name: fixed\nisobar:\n  prometheus_operator:\n    api_server: http://{}\n    namespaces: [shop]\n",
        api.address
    );
    std::fs::write(&file, &config)?;
    let mut node = Node::start(
        &dir.path().join("data"),
        &[&format!("--config.file={}", file.display())],
    )?;

    node.wait_for_some("the pod is scraped with the secret's password", |node| {
        let targets = node.get_api_data("/api/v1/targets?state=active")?;
        let target = &targets["activeTargets"][0];
        Ok((target["health"] == "up" && target["labels"]["job"] == "shop/cart").then_some(()))
    })?;
    ensure!(
        scrape_pool_names(&node)? == ["fixed", "podMonitor/shop/cart/0"],
        "{:?}",
        scrape_pool_names(&node)?
    );

    node.wait_for_some("the alert reaches the receiver of its namespace", |node| {
        let alerts: Value = serde_json::from_str(&node.http_get("/api/v2/alerts")?.1)?;
        let receivers = alerts[0]["receivers"].as_array().context("an alert")?;
        // The rule sets no `namespace` label; the alert inherits it from the target.
        Ok(receivers
            .iter()
            .any(|receiver| receiver["name"] == "shop/cart/hook")
            .then_some(()))
    })?;

    ensure!(
        has_one_rejected_object(&node)?,
        "the probe without targets is rejected and counted"
    );
    let log = node.read_log().join("\n");
    ensure!(
        log.contains("Probe shop/broken") && log.contains("neither staticConfig nor ingress"),
        "{log}"
    );
    let event = node.wait_for_some("the probe has an event", |_| {
        Ok(api.objects_of_kind("v1/events").pop())
    })?;
    ensure!(
        event["involvedObject"]["name"] == "broken"
            && event["message"]
                .to_string()
                .contains("neither staticConfig"),
        "{event}"
    );

    let shown = node.get_api_data("/api/v1/status/config")?["yaml"].to_string();
    for part in [
        "job_name: fixed",
        "job_name: podMonitor/shop/cart/0",
        "<secret>",
    ] {
        ensure!(
            shown.contains(part) && shown.matches("scrape_configs:").count() == 1,
            "{part}: {shown}"
        );
    }

    // An invalid configuration file does not block updates of Prometheus Operator objects.
    std::fs::write(&file, "typo: 1")?;
    // The node applies updates and deletions of Prometheus Operator objects.
    api.put_object(&monitors, monitor("2s"));
    node.wait_for_some("the new interval is in effect", |node| {
        let targets = node.get_api_data("/api/v1/targets?state=active")?;
        Ok((targets["activeTargets"][0]["scrapeInterval"] == "2s").then_some(()))
    })?;

    api.delete_object(&monitors, "shop", "cart");
    api.delete_object(&rules, "shop", "cart");
    node.wait_for_some("jobs and rules are removed with their objects", |node| {
        let groups = node.get_api_data("/api/v1/rules")?;
        Ok((scrape_pool_names(node)? == ["fixed"] && groups["groups"] == json!([])).then_some(()))
    })?;

    // Removing the `prometheus_operator` section from the configuration removes everything derived
    // from Prometheus Operator objects.
    api.put_object(&monitors, monitor("1s"));
    node.wait_for_some("the job is back", |node| {
        Ok((scrape_pool_names(node)?.len() == 2).then_some(()))
    })?;
    std::fs::write(&file, "scrape_configs:\n- job_name: fixed\n")?;
    node.send_signal("HUP")?;
    node.wait_for_some("only the job of the file remains", |node| {
        Ok((scrape_pool_names(node)? == ["fixed"]).then_some(()))
    })
}

#[test]
fn kubelet_targets_come_from_kubernetes_nodes_instead_of_stale_service_endpoints() -> Result<()> {
    let api = MockKubernetes::start()?;
    let status = json!({"addresses": [{"type": "InternalIP", "address": "127.0.0.3"}], "daemonEndpoints": {"kubeletEndpoint": {"Port": 9}}});
    api.put_object(
        "v1/nodes",
        json!({"metadata": {"name": "n1"}, "status": status}),
    );

    // The Service `other` is a control: its target appears once the endpoints have been discovered.
    for (name, kind, ip) in [
        ("kubelet", "Node", "127.0.0.4"),
        ("other", "Machine", "127.0.0.5"),
    ] {
        let metadata =
            json!({"namespace": "kube-system", "name": name, "labels": {"k8s-app": "kubelet"}});
        let subset = json!({"addresses": [{"ip": ip, "targetRef": {"kind": kind, "name": "gone"}}], "ports": [{"name": "https-metrics", "port": 9}]});
        api.put_object("v1/services", json!({"metadata": metadata}));
        api.put_object(
            "v1/endpoints",
            json!({"metadata": metadata, "subsets": [subset]}),
        );
    }

    let spec = json!({
        "selector": {"matchLabels": {"k8s-app": "kubelet"}}, "namespaceSelector": {"matchNames": ["kube-system"]},
        "jobLabel": "k8s-app", "endpoints": [{"port": "https-metrics"}],
    });
    api.put_object(
        &format!("{GROUP}/v1/servicemonitors"),
        prometheus_operator_object("kubelet", &spec),
    );

    let dir = tempfile::tempdir()?;
    let file = dir.path().join("prometheus.yml");
    let section = json!({"api_server": format!("http://{}", api.address), "kubelet_service": "kube-system/kubelet"});
    std::fs::write(
        &file,
        json!({"isobar": {"prometheus_operator": section}}).to_string(),
    )?;
    let mut node = Node::start(
        &dir.path().join("data"),
        &[&format!("--config.file={}", file.display())],
    )?;

    let kubelet = json!({
        "endpoint": "https-metrics", "instance": "127.0.0.3:9", "job": "kubelet", "namespace": "kube-system", "node": "n1", "service": "kubelet",
    });
    node.wait_for_some("the node is a target with the operator's labels", |node| {
        let targets = node.get_api_data("/api/v1/targets?state=active")?;
        let labels: Vec<_> = targets["activeTargets"]
            .as_array()
            .context("targets")?
            .iter()
            .map(|target| &target["labels"])
            .collect();
        ensure!(
            labels.len() == 2
                && labels.contains(&&kubelet)
                && labels.iter().any(|labels| labels["service"] == "other"),
            "{labels:?}"
        );
        Ok(Some(()))
    })
}
