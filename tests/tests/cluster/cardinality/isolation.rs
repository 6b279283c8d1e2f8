//! Tests tenant isolation and user roles in rules and alerting.

use anyhow::{Context as _, Result, ensure};
use model::time::format_rfc3339;
use serde_json::{Value, json};
use testkit::eventually;
use tests::endpoints::fetch_endpoints;
use tests::receivers::Receivers;

use crate::cardinality::support::{
    ApiClient, find_node_with_metric, generate_series, now_ms, start_cluster, start_node,
};

fn alerts_json(labels: &[Value]) -> String {
    Value::from_iter(
        labels.iter().map(
            |labels| json!({"labels": labels, "endsAt": format_rfc3339(now_ms() + 3_600_000)}),
        ),
    )
    .to_string()
}

fn silence_json(id: &str, alert_name: &str) -> String {
    let start = format_rfc3339(now_ms());
    let end = format_rfc3339(now_ms() + 3_600_000);
    let matchers = [json!({"name": "alertname", "value": alert_name, "isRegex": false})];
    json!({"id": id, "matchers": matchers, "startsAt": start, "endsAt": end, "createdBy": "a", "comment": "b"}).to_string()
}

/// Returns the alerts that are visible to a client, as sorted `tenant name state` lines.
fn list_alerts_visible_to_client(api: &ApiClient) -> Result<Vec<String>> {
    let line = |a: &Value| {
        format!(
            "{} {} {}",
            a["labels"]["tenant"], a["labels"]["alertname"], a["status"]["state"]
        )
        .replace('"', "")
    };
    let mut lines: Vec<String> = api
        .get_json("/api/v2/alerts")?
        .as_array()
        .context("a list")?
        .iter()
        .map(line)
        .collect();
    lines.sort();
    Ok(lines)
}

fn alertmanager_config(integrations: &str) -> String {
    format!(
        "route: {{receiver: r, group_wait: 0s, group_interval: 1s}}\nreceivers: [{{name: r, {integrations}}}]\n\
         inhibit_rules: [{{source_matchers: [alertname=Down], target_matchers: [alertname=Slow]}}]"
    )
}

fn tenant_config_json(integrations: &str) -> String {
    let templates = json!({"t.tmpl": "{{ define \"own\" }}from the template{{ end }}"});
    json!({"alertmanager_config": alertmanager_config(integrations), "template_files": templates})
        .to_string()
}

#[test]
fn alerts_silences_and_configurations_stay_isolated_per_tenant_after_a_failover() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let receivers = Receivers::start()?;
    let webhook_config = |path: &str| {
        format!(
            "webhook_configs: [{{url: 'http://{}/{path}'}}]",
            receivers.address
        )
    };
    let file = dir.path().join("alertmanager.yml");
    std::fs::write(&file, alertmanager_config(&webhook_config("operator")))?;
    let limits = "limits: {max_alerts: 2, max_silences: 1}, overrides: {a: {allowed_receiver_networks: [127.0.0.0/8]}}";
    let mut cluster = start_cluster(&format!(
        "isobar: {{alertmanager_file: {file:?}, tenancy: {{{limits}}}}}"
    ))?;
    let holder = find_node_with_metric(&cluster, "isobar_alerting_here 1")?;
    let [operator, a, b, default] = ["", "a", "b", "anonymous"].map(|tenant| {
        ApiClient::for_tenant(cluster.running_node((holder + 1) % 3).unwrap(), tenant)
    });

    let tenant_config = tenant_config_json(&format!(
        "slack_configs: [{{api_url: 'http://{}/a', title: '{{{{ template \"own\" . }}}}'}}], {}",
        receivers.address,
        webhook_config("own")
    ));
    a.expect_status(201, "POST", "/api/v1/alerts", &tenant_config)?;
    for i in 0..3 {
        let api = ApiClient::for_tenant(cluster.running_node(i)?, "a");
        assert_eq!(api.get_json("/api/v2/receivers")?[0]["name"], "r");
        assert_eq!(
            api.with_header("Accept", "application/yaml")
                .expect_status(200, "GET", "/api/v1/alerts", "")?,
            tenant_config
        );
    }
    b.with_header("Accept", "application/yaml")
        .expect_status(404, "GET", "/api/v1/alerts", "")?;
    assert_eq!(b.get_json("/api/v2/receivers")?, json!([]));

    let post_alert = |api: &ApiClient, labels: Value| {
        api.expect_status(200, "POST", "/api/v2/alerts", &alerts_json(&[labels]))
    };
    post_alert(&a, json!({"alertname": "Slow", "tenant": "b"}))?;
    post_alert(&b, json!({"alertname": "Slow"}))?;
    post_alert(&default, json!({"alertname": "Down"}))?;
    eventually("the tenant is notified", || {
        receivers
            .find_notification_body("/a", |body| body.to_string().contains("from the template"))
            .context("the tenant's notification")
    })?;
    eventually("the notification is logged", || {
        b.get_json("/api/v1/notification_log")?["data"]
            .get(0)
            .map(drop)
            .context("an entry of the tenant")
    })?;
    assert!(
        !b.get_json("/api/v1/notification_log")?
            .to_string()
            .contains("slack")
    );

    let id = eventually("the silence is stored", || {
        Ok(serde_json::from_str::<Value>(&default.expect_status(
            200,
            "POST",
            "/api/v2/silences",
            &silence_json("", "Slow"),
        )?)?)
    })?;
    let id = id["silenceID"].as_str().unwrap();
    assert!(
        default
            .expect_status(400, "POST", "/api/v2/silences", &silence_json("", "X"))?
            .contains("max_silences is 1")
    );
    b.expect_status(404, "POST", "/api/v2/silences", &silence_json(id, "Slow"))?;
    b.expect_status(404, "DELETE", &format!("/api/v2/silence/{id}"), "")?;
    assert_eq!(b.get_json("/api/v2/silences")?, json!([]));
    a.expect_status(200, "POST", "/api/v2/silences", &silence_json("", "Slow"))?;

    cluster.kill_node(find_node_with_metric(&cluster, "isobar_alerting_here 1")?)?;
    let holder = find_node_with_metric(&cluster, "isobar_alerting_here 1")?;
    let [operator, a, b, default] =
        [operator, a, b, default].map(|api| api.with_node(cluster.running_node(holder).unwrap()));
    assert_eq!(
        list_alerts_visible_to_client(&operator)?,
        ["a Slow suppressed", "b Slow active", "null Down active"]
    );
    assert_eq!(
        (
            list_alerts_visible_to_client(&b)?,
            list_alerts_visible_to_client(&default)?
        ),
        (
            vec!["b Slow active".into()],
            vec!["null Down active".into()]
        )
    );

    let storm = alerts_json(&[
        json!({"alertname": "Second"}),
        json!({"alertname": "Third"}),
    ]);
    assert!(
        a.expect_status(503, "POST", "/api/v2/alerts", &storm)?
            .contains("1 new alerts were dropped: the tenant has reached max_alerts")
    );
    let has_second = |body: &Value| body.to_string().contains("Second");
    eventually("the tenant is notified again", || {
        receivers
            .find_notification_body("/own", has_second)
            .context("a notification from the new lease holder")
    })?;
    assert_eq!(
        receivers.find_notification_body("/operator", |body| body
            .to_string()
            .contains(r#""tenant":"a""#)),
        None
    );

    a.expect_status(200, "DELETE", "/api/v1/alerts", "")?;
    assert_eq!(a.get_json("/api/v2/receivers")?, json!([]));
    eventually("the operator is notified", || {
        receivers
            .find_notification_body("/operator", has_second)
            .map(drop)
            .context("the operator's route")
    })
}

#[test]
fn next_alert_follows_a_configuration_that_any_node_has_confirmed() -> Result<()> {
    let cluster = start_cluster("isobar: {tenancy: {limits: {max_alerts: 10}}}")?;
    let holder = find_node_with_metric(&cluster, "isobar_alerting_here 1")?;
    let at_holder = ApiClient::for_tenant(cluster.running_node(holder)?, "a");
    let receiver_of_next_alert = || -> Result<Value> {
        let alerts = alerts_json(&[json!({"alertname": "Next"})]);
        at_holder.expect_status(200, "POST", "/api/v2/alerts", &alerts)?;
        Ok(at_holder.get_json("/api/v2/alerts")?[0]["receivers"][0]["name"].clone())
    };

    for round in 0..9 {
        let api = ApiClient::for_tenant(cluster.running_node(round % 3)?, "a");
        let name = format!("r{round}");
        let config = format!("route: {{receiver: {name}}}\nreceivers: [{{name: {name}}}]");
        let document = json!({"alertmanager_config": config}).to_string();
        api.expect_status(201, "POST", "/api/v1/alerts", &document)?;
        assert_eq!(receiver_of_next_alert()?, name);
        api.expect_status(200, "DELETE", "/api/v1/alerts", "")?;
        assert_ne!(receiver_of_next_alert()?, name);
    }
    Ok(())
}

#[test]
fn operator_alerts_and_notification_failures_do_not_cross_tenants() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let receivers = Receivers::start()?;
    let webhook_config = |path: &str| {
        format!(
            "webhook_configs: [{{url: 'http://{}/{path}'}}]",
            receivers.address
        )
    };
    let group = json!({"name": "g", "interval": "1s", "rules": [{"alert": "Rule", "expr": "m"}]});
    std::fs::write(
        dir.path().join("alertmanager.yml"),
        alertmanager_config(&webhook_config("operator")),
    )?;
    std::fs::write(
        dir.path().join("rules.yml"),
        json!({"groups": [group]}).to_string(),
    )?;
    // Relabelling the `tenant` label must not move an alert to another tenant, even in the
    // operator's configuration.
    let config = "rule_files: [rules.yml]
alerting: {alert_relabel_configs: [{target_label: tenant, replacement: a}]}
isobar: {alertmanager_file: alertmanager.yml, tenancy: {enabled: true, limits: {allowed_receiver_networks: [127.0.0.0/8]}}}";
    let mut node = start_node(dir.path(), config, &[])?;
    let [operator, a, b] = ["", "a", "b"].map(|tenant| ApiClient::for_tenant(&node, tenant));

    receivers.set_status("/a", 400);
    eventually("the configuration is stored", || {
        a.expect_status(
            201,
            "POST",
            "/api/v1/alerts",
            &tenant_config_json(&webhook_config("a")),
        )
    })?;
    for name in ["Rule", "Posted"] {
        eventually("the silence is stored", || {
            a.expect_status(200, "POST", "/api/v2/silences", &silence_json("", name))
        })?;
    }

    operator.expect_status(
        200,
        "POST",
        "/api/v2/alerts",
        &alerts_json(&[json!({"alertname": "Posted", "tenant": "a"})]),
    )?;
    b.expect_status(202, "POST", "/config/v1/rules/n", &group.to_string())?;
    for api in [&operator, &b] {
        api.write_with_retry(&generate_series("m", 0..1, 1, now_ms()))?;
    }
    let has_all = |body: &Value| body["alerts"].as_array().is_some_and(|all| all.len() == 3);
    eventually("the operator is notified", || {
        receivers
            .find_notification_body("/operator", has_all)
            .context("three alerts, two with equal labels")
    })?;
    assert_eq!(
        (
            list_alerts_visible_to_client(&a)?,
            list_alerts_visible_to_client(&b)?
        ),
        (vec![], vec!["a Rule active".to_owned()])
    );
    assert!(receivers.notifications_at("/a").is_empty());

    a.expect_status(
        200,
        "POST",
        "/api/v2/alerts",
        &alerts_json(&[json!({"alertname": "Own"})]),
    )?;
    assert!(
        node.wait_for_log("failed to deliver a notification")?
            .contains("tenant=a")
    );
    let (_, metrics) = node.http_get("/metrics")?;
    assert!(metrics.contains(
        r#"isobar_alerting_tenant_notifications_failed_total{tenant="a",integration="webhook"}"#
    ));
    let counts_operator_failure = |line: &str| {
        line.starts_with("alertmanager_notifications_failed_total{") && !line.ends_with(" 0")
    };
    assert!(!metrics.lines().any(counts_operator_failure));
    Ok(())
}

#[test]
fn receivers_of_a_tenant_do_not_reach_loopback() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let node = start_node(dir.path(), "", &["--tenancy.enabled"])?;
    let api = ApiClient::for_tenant(&node, "a");
    let port = listener.local_addr()?.port();
    let integrations = format!(
        "email_configs: [{{to: a@b.c, from: a@b.c, smarthost: 'localhost:{port}'}}], webhook_configs: [
           {{url: 'http://127.0.0.1:{port}'}}, {{url: 'http://localhost:{port}'}}, {{url: 'http://[::ffff:127.0.0.1]:{port}'}},
           {{url: 'http://a.invalid', http_config: {{proxy_url: 'http://127.0.0.1:{port}'}}}},
           {{url: 'http://localhost:{port}', http_config: {{oauth2: {{client_id: a, client_secret: b, token_url: 'http://127.0.0.1:{port}'}}}}}}]"
    );

    assert!(
        api.expect_status(
            400,
            "POST",
            "/api/v1/alerts",
            &tenant_config_json("webhook_configs: [{url_file: x}]")
        )?
        .contains("url_file is not allowed")
    );
    api.expect_status(
        201,
        "POST",
        "/api/v1/alerts",
        &tenant_config_json(&integrations),
    )?;
    api.expect_status(
        200,
        "POST",
        "/api/v2/alerts",
        &alerts_json(&[json!({"alertname": "A"})]),
    )?;

    eventually("every failure is logged", || {
        let log = api
            .get_json("/api/v1/notification_log?search=allowed_receiver_networks")?
            .to_string();
        ensure!(
            log.contains("email[0]") && (0..5).all(|i| log.contains(&format!("webhook[{i}]"))),
            "{log}"
        );
        Ok(())
    })?;

    listener.set_nonblocking(true)?;
    assert!(listener.accept().is_err(), "a connection was made");
    Ok(())
}

#[test]
fn stored_rules_are_limited_and_slow_ones_do_not_block_other_tenants() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config =
        "isobar: {tenancy: {enabled: true, limits: {max_rule_groups: 2, max_rules_per_group: 50}}}";
    let node = start_node(dir.path(), config, &["--rules.max-concurrent-evals=1"])?;
    let a = ApiClient::for_tenant(&node, "a");
    let b = ApiClient::for_tenant(&node, "b");
    let store_group =
        |api: &ApiClient, status, name: &str, interval: &str, count: usize, expr: &str| {
            let rules = Value::from_iter(
                (0..count).map(|i| json!({"record": format!("{name}{i}"), "expr": expr})),
            );
            api.expect_status(
                status,
                "POST",
                "/config/v1/rules/n",
                &json!({"name": name, "interval": interval, "rules": rules}).to_string(),
            )
        };

    assert!(
        store_group(&a, 400, "g", "1ms", 1, "1")?.contains("1ms is below min_rule_interval of 1s")
    );
    assert!(
        store_group(&a, 400, "g", "1s", 51, "1")?
            .contains("51 rules exceed max_rules_per_group of 50")
    );
    let slow = "sum_over_time(quantile_over_time(0.5, vector(time() % 7)[1d:1s])[1d:1s])";
    store_group(&a, 202, "first", "1h", 1, "1")?;
    store_group(&a, 202, "slow", "1s", 50, slow)?;
    assert!(
        store_group(&a, 400, "third", "1s", 1, "1")?.contains("max_rule_groups of 2 is reached")
    );

    // The batch, whose text joins its expressions with semicolons, soon becomes separate queries.
    let running_query_id = || {
        let active = a.get_json("/api/v1/status/active_queries")?;
        let queries = active["data"].as_array().into_iter().flatten();
        queries
            .filter(|query| !query.to_string().contains(';'))
            .filter_map(|query| query["id"].as_u64())
            .min()
            .context("no evaluation")
    };
    let slow_query_id = eventually("the slow rule runs", running_query_id)?;
    store_group(&a, 202, "slow", "1s", 49, slow)?;
    store_group(&b, 202, "beat", "1s", 1, "1")?;
    eventually("the other tenant's rule runs", || {
        (b.query_value("count_over_time(beat0[1h])")? >= 3.0)
            .then_some(())
            .context("three evaluations")
    })?;
    assert_eq!(
        running_query_id()?,
        slow_query_id,
        "the slow evaluation has held the only permit all the time"
    );
    Ok(())
}

#[test]
fn each_role_permits_only_the_matching_requests() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let web = "isobar:
      bearer_tokens:
        reader: sha256:454349e422f05297191ead13e21d3db520e5abef52055e4964b82fb213f593a1
        sender: sha256:50e721e49c013f00c62cf59f2163542a9d8df02464efeb615d31051b0fddc326
        owner: sha256:ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb
      user_roles: {reader: [read], sender: [write], owner: [admin]}
      user_tenants: {sender: [a], reader: all, owner: all}";
    std::fs::write(dir.path().join("web.yml"), web)?;
    let file = format!("--web.config.file={}", dir.path().join("web.yml").display());
    let node = start_node(
        dir.path(),
        "",
        &["--tenancy.enabled", "--web.enable-admin-api", &file],
    )?;
    let [reader, sender, owner, unknown] = ["Bearer r", "Bearer w", "Bearer a", "Bearer x"]
        .map(|token| ApiClient::for_tenant(&node, "a").with_header("Authorization", token));

    unknown.expect_status(401, "GET", "/-/ready", "")?;
    ApiClient::for_tenant(&node, "a").expect_status(401, "GET", "/-/ready", "")?;
    assert_eq!(
        sender.write_with_retry(&generate_series("m", 0..1, 1, now_ms()))?,
        ""
    );
    assert_eq!(
        ApiClient::for_tenant(&node, "b")
            .with_header("Authorization", "Bearer w")
            .write_without_retry(&[])?
            .0,
        403
    );
    assert_eq!(
        (reader.query_value("m")?, reader.write_without_retry(&[])?.0),
        (1.0, 403)
    );
    reader
        .with_header("Accept", "application/yaml")
        .expect_status(403, "GET", "/api/v1/alerts", "")?;
    reader.expect_status(403, "POST", "/api/v2/silences", &silence_json("", "A"))?;
    eventually("the silence is stored", || {
        owner.expect_status(200, "POST", "/api/v2/silences", &silence_json("", "A"))
    })?;

    let write_paths = [
        "/write",
        "/push",
        "/receive",
        "/v1/metrics",
        "/import/samples",
        "/v2/alerts",
    ];
    for endpoint in fetch_endpoints(
        &node,
        &[("Authorization", "Bearer a"), ("X-Scope-OrgID", "a")],
    )?
    .iter()
    .filter(|endpoint| !["/-/ready", "/-/healthy"].contains(&&*endpoint.path))
    {
        let path = endpoint.path.replace(['{', '}'], "");
        let method = endpoint.method.as_str();
        let is_write = method == "POST" && write_paths.iter().any(|suffix| path.ends_with(suffix));
        assert_eq!(
            sender.send_request(method, &path, &[])?.0 != 403,
            is_write,
            "{method} {path}"
        );
        if is_write || matches!(method, "DELETE" | "PUT") || path.contains("/admin/") {
            reader.expect_status(403, method, &path, "")?;
        }
    }
    Ok(())
}
