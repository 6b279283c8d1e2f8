//! Tests of queries and rule groups that read several tenants.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use testkit::eventually;
use testkit::http::percent_encode;
use testkit::node::Node;
use tests::cluster::{Cluster, Options};
use tests::remote_write::Series;

use crate::cardinality::support::{ApiClient, generate_series, now_ms, reload_config, start_node};

/// Writes the same series to `a`, `b` and `hidden`: 10, 20 and 40 of them. Also writes their union
/// to the tenant `model`, with the label that a query across `a` and `b` must add.
fn write_tenants_and_model(node: &Node, time: i64) -> Result<()> {
    for (tenant, count) in [("a", 10), ("b", 20), ("hidden", 40)] {
        let series = |tenant_label: Option<&str>| -> Vec<Series> {
            let build = |number: u32| {
                let instance = (number / 2).to_string();
                let mut labels = vec![("__name__", ["m", "n"][number as usize % 2])];
                labels.extend(tenant_label.map(|tenant| ("__tenant_id__", tenant)));
                labels.extend([("instance", instance.as_str()), ("job", "shop")]);
                Series::from_labels(&labels)
                    .with_float(time - 30_000, 1.0)
                    .with_float(time, f64::from(number + count))
            };
            (0..count).map(build).collect()
        };
        ensure!(
            ApiClient::for_tenant(node, tenant)
                .write_with_retry(&series(None))?
                .is_empty()
        );
        if tenant != "hidden" {
            let model = ApiClient::for_tenant(node, "model");
            ensure!(model.write_with_retry(&series(Some(tenant)))?.is_empty());
        }
    }
    Ok(())
}

/// Checks that reading `a|b` through `node` gives the same responses as reading `model`.
fn ensure_union_equals_model(node: &Node, time: i64) -> Result<()> {
    let queries = [
        "m",
        "sum(m)",
        "sum by (__tenant_id__) (rate(m[1m]))",
        "count without (__tenant_id__) (m)",
        "m / n",
        "topk(2, m)",
        "quantile(0.3, n)",
        "count({__tenant_id__=\"b\"})",
        "m{__tenant_id__!=\"b\"}",
        "m{__tenant_id__=\"a\"} - ignoring (__tenant_id__) m{__tenant_id__=\"b\"}",
        "sum by (__tenant_id__) (m * on (__tenant_id__) group_left max by (__tenant_id__) (n))",
        "absent(m{__tenant_id__=\"hidden\"})",
    ];
    let seconds = time as f64 / 1000.0;
    let query_paths =
        queries.map(|query| format!("query?time={seconds}&query={}", percent_encode(query)));
    let lookup_paths = [
        "series?match[]=m",
        "labels",
        "label/__tenant_id__/values",
        "label/instance/values?match[]=%7B__tenant_id__%3D%22a%22%7D",
    ];

    for path in query_paths.iter().map(String::as_str).chain(lookup_paths) {
        let read = |tenant| -> Result<Vec<String>> {
            let response =
                ApiClient::for_tenant(node, tenant).get_json(&format!("/api/v1/{path}"))?;
            let data = &response["data"];
            let items = data.as_array().or(data["result"].as_array());
            let mut items = Vec::from_iter(items.into_iter().flatten().map(Value::to_string));
            items.sort();
            Ok(items)
        };
        let (union, model) = (read("b|a")?, read("model")?);
        ensure!(
            union == model && !model.is_empty(),
            "{path}: {union:?} != {model:?}"
        );
    }
    Ok(())
}

#[test]
fn queries_across_tenants_are_exact_over_nodes_and_regions() -> Result<()> {
    let flags = ["--tenancy.enabled", "--cluster.replication-factor=1"];
    let cluster = Cluster::start(Options {
        flags: flags.map(str::to_owned).into(),
        ..Options::new(1)
    })?;
    let node = cluster.running_node(0)?;
    let time = now_ms();
    write_tenants_and_model(node, time)?;
    ensure_union_equals_model(node, time)?;

    let both = ApiClient::for_tenant(node, "a|b");
    let stats = both.get_json("/api/v1/query?query=sum(m)&stats=all")?;
    ensure!(stats.to_string().contains(r#""movedSeries":0"#), "{stats}");
    let (status, text) = both.write_without_retry(&generate_series("m", 0..1, 1, time))?;
    ensure!(
        status == 400 && text.contains("takes one tenant"),
        "{status} {text}"
    );
    both.expect_status(400, "GET", "/config/v1/rules", "")?;

    // The second frontend reads raw series, as from Mimir.
    let start_frontend = |dir: &std::path::Path, keys: &str| {
        let region = format!(
            "{{name: eu, endpoints: ['http://{}'], {keys}}}",
            node.address
        );
        let config = format!("isobar: {{federation: {{regions: [{region}]}}}}");
        start_node(dir, &config, &["--tenancy.enabled"])
    };
    for keys in ["kind: isobar", "kind: mimir, tenants: true"] {
        let dir = tempfile::tempdir()?;
        ensure_union_equals_model(&start_frontend(dir.path(), keys)?, time)?;
    }

    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let plain = start_frontend(dirs[0].path(), "kind: mimir, tenants: false")?;
    ensure!(ApiClient::for_tenant(&plain, "a").query_value("count(m)")? == 0.0);
    let undeclared = start_frontend(dirs[1].path(), "kind: mimir")?;
    for path in ["query?query=m", "query?query=sum(rate(m[5m]))", "labels"] {
        let path = format!("/api/v1/{path}");
        ApiClient::for_tenant(&undeclared, "").expect_status(200, "GET", &path, "")?;
        for tenant in ["a", "a|anonymous"] {
            let api = ApiClient::for_tenant(&undeclared, tenant);
            let error = api.expect_status(503, "GET", &path, "")?;
            ensure!(error.contains("set tenants to true or false"), "{error}");
        }
    }
    Ok(())
}

#[test]
fn a_region_with_one_tenant_serves_it_in_queries_across_tenants() -> Result<()> {
    let dirs = [
        tempfile::tempdir()?,
        tempfile::tempdir()?,
        tempfile::tempdir()?,
    ];
    let plain = start_node(dirs[0].path(), "{}", &[])?;
    let fixed = start_node(dirs[1].path(), "{}", &["--tenancy.enabled"])?;
    for (node, count) in [(&plain, 1), (&fixed, 2)] {
        let series = generate_series("m", 0..count, 1, now_ms());
        ensure!(
            ApiClient::for_tenant(node, "a")
                .write_with_retry(&series)?
                .is_empty()
        );
    }
    let url = |node: &Node| [format!("http://{}", node.address)];
    let header = json!({"X-Scope-OrgID": {"values": ["a"]}});
    let config = json!({"isobar": {
        "tenancy": {"enabled": true, "default": "a"},
        "federation": {"regions": [
            {"name": "plain", "endpoints": url(&plain)},
            {"name": "fixed", "endpoints": url(&fixed), "http_headers": header},
        ]},
    }});
    let frontend = start_node(dirs[2].path(), &config.to_string(), &[])?;

    let both = ApiClient::for_tenant(&frontend, "a|b");
    assert_eq!(both.query_value("count(m)")?, 3.0);
    assert_eq!(both.query_value("count(m{__tenant_id__='a'})")?, 3.0);
    assert_eq!(both.query_value("count(m{__tenant_id__='b'})")?, 0.0);
    let tenants = both.get_json("/api/v1/label/__tenant_id__/values")?;
    assert_eq!(tenants["data"], json!(["a"]));
    ApiClient::for_tenant(&frontend, "b|c").expect_status(
        503,
        "GET",
        "/api/v1/query?query=m",
        "",
    )?;
    Ok(())
}

#[test]
fn rule_groups_read_only_source_tenants_that_their_author_may_read() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let web_file = dir.path().join("web.yml");
    let hash = bcrypt::hash("test", 4)?;
    let web = json!({
        "basic_auth_users": {"shop": hash, "operator": hash},
        "isobar": {"user_tenants": {"operator": "all", "shop": ["platform", "a", "b"]}},
    });
    std::fs::write(&web_file, web.to_string())?;
    let web_flag = format!("--web.config.file={}", web_file.display());
    let config =
        "isobar: {tenancy: {overrides: {platform: {allowed_source_tenants: [a, b, hidden]}}}}";
    let node = start_node(dir.path(), config, &["--tenancy.enabled", &web_flag])?;
    let client = |user: tests::tls::User, tenant| {
        ApiClient::for_tenant(&node, tenant)
            .with_header("Authorization", user.authorization_header())
    };
    let restricted = |tenant| client(tests::tls::User::Shop, tenant);
    let unrestricted = |tenant| client(tests::tls::User::Operator, tenant);
    for (tenant, count) in [("a", 1), ("b", 2), ("hidden", 4), ("platform", 8)] {
        let series = generate_series("m", 0..count, 1, now_ms());
        ensure!(unrestricted(tenant).write_with_retry(&series)?.is_empty());
    }
    restricted("a|hidden").expect_status(403, "GET", "/api/v1/query?query=m", "")?;

    let path = "/config/v1/rules/n";
    let group = |sources: &[&str]| {
        let rules = json!([
            {"record": "tenant:m:count", "expr": "count by (__tenant_id__) (m)"},
            {"alert": "Many", "expr": "count by (__tenant_id__) (m) > 1"},
        ]);
        json!({"name": "g", "interval": "1s", "source_tenants": sources, "rules": rules})
            .to_string()
    };
    restricted("platform").expect_status(403, "POST", path, &group(&["a", "hidden"]))?;
    // Such a request may come from a proxy that confines its user to the tenant in the header.
    for api in [unrestricted("a"), restricted("a")] {
        let error = api.expect_status(403, "POST", path, &group(&["b"]))?;
        ensure!(error.contains("allowed_source_tenants"), "{error}");
    }

    let platform = restricted("platform");
    platform.expect_status(202, "POST", path, &group(&["a", "b"]))?;
    eventually("the rules see all tenants", || {
        ensure!(platform.query_value("sum(tenant:m:count)")? == 3.0);
        let alerts = platform.get_json("/api/v1/alerts")?["data"]["alerts"].take();
        let expected = json!({"alertname": "Many", "__tenant_id__": "b"});
        ensure!(
            alerts[0]["labels"] == expected && alerts[1].is_null(),
            "{alerts}"
        );
        Ok(())
    })?;
    assert_eq!(
        restricted("b").query_value("count({__name__=~'tenant.*|ALERTS'})")?,
        0.0
    );
    let stored = platform.expect_status(200, "GET", "/config/v1/rules/n/g", "")?;
    ensure!(stored.contains(r#"source_tenants: ["a", "b"]"#), "{stored}");

    unrestricted("platform").expect_status(202, "POST", path, &group(&["hidden"]))?;
    eventually("the rule sees the hidden tenant", || {
        ensure!(platform.query_value("tenant:m:count{__tenant_id__='hidden'}")? == 4.0);
        Ok(())
    })
}

#[test]
fn stored_groups_fail_once_their_source_tenants_are_withdrawn_except_the_operators() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let allowing = "isobar: {tenancy: {limits: {allowed_source_tenants: [a]}}}";
    let mut node = start_node(dir.path(), allowing, &["--tenancy.enabled"])?;
    // The second and third group both belong to the default tenant.
    let groups = [("platform", "p"), ("anonymous", "t"), ("", "operator")];
    for (tenant, name) in groups {
        let rules = json!([{"record": name, "expr": "count(m)"}]);
        let group =
            json!({"name": name, "interval": "1s", "source_tenants": ["a"], "rules": rules});
        let api = ApiClient::for_tenant(&node, tenant);
        api.expect_status(202, "POST", "/config/v1/rules/n", &group.to_string())?;
    }
    let wait_for_health = |node: &Node, is_allowed: bool| {
        groups.into_iter().try_for_each(|(tenant, name)| {
            eventually("the rule has the expected health", || {
                let path = format!("/api/v1/rules?rule_group[]={name}");
                let rules = ApiClient::for_tenant(node, tenant).get_json(&path)?;
                let rule = &rules["data"]["groups"][0]["rules"][0];
                let is_expected = match is_allowed || tenant.is_empty() {
                    true => rule["health"] == "ok",
                    false => (rule["lastError"].to_string()).contains("allowed_source_tenants"),
                };
                ensure!(is_expected, "{name}: {rule}");
                Ok(())
            })
        })
    };
    wait_for_health(&node, true)?;
    reload_config(&node, dir.path(), "{}")?;
    wait_for_health(&node, false)?;

    node.stop()?;
    node = start_node(dir.path(), "{}", &["--tenancy.enabled"])?;
    wait_for_health(&node, false)?;
    reload_config(&node, dir.path(), allowing)?;
    wait_for_health(&node, true)
}

#[test]
fn the_rule_api_honours_or_rejects_every_key() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = start_node(dir.path(), "{}", &[])?;
    let api = ApiClient::for_tenant(&node, "");
    let store = |status, keys: &str| {
        let group = format!(
            "{{name: g, interval: 2s, {keys}, rules: [{{record: t, expr: vector(time())}}]}}"
        );
        api.expect_status(status, "POST", "/config/v1/rules/n", &group)
    };

    ensure!(store(400, "intervall: 1m")?.contains("intervall"));
    ensure!(store(400, "source_tenants: [a]")?.contains("requires multi-tenancy"));
    store(
        202,
        "evaluation_delay: 1m, align_evaluation_time_on_interval: true",
    )?;
    let stored = api.expect_status(200, "GET", "/config/v1/rules/n/g", "")?;
    ensure!(stored.contains("evaluation_delay: 1m"), "{stored}");
    let evaluated_at = eventually("the rule is evaluated", || {
        let seconds = api.query_value("t")?;
        ensure!(seconds > 0.0);
        Ok(seconds)
    })?;
    ensure!(evaluated_at % 2.0 == 0.0 && evaluated_at <= (now_ms() / 1000 - 60) as f64);

    let rules = "groups: [{name: g, source_tenants: [a], rules: []}]";
    std::fs::write(dir.path().join("rules.yml"), rules)?;
    let error = reload_config(&node, dir.path(), "rule_files: [rules.yml]").err();
    ensure!(
        format!("{error:?}").contains("requires multi-tenancy"),
        "{error:?}"
    );
    Ok(())
}

#[test]
fn without_tenancy_all_nodes_accept_the_same_one_tenant() -> Result<()> {
    let cluster = Cluster::start(Options::new(1))?;
    let series = generate_series("m", 0..1, 1, now_ms());
    let first = ApiClient::for_tenant(cluster.running_node(0)?, "a");
    ensure!(first.write_with_retry(&series)?.is_empty());
    for index in [1, 2, 0] {
        let node = cluster.running_node(index)?;
        let second = ApiClient::for_tenant(node, "b");
        let (status, text) = second.write_without_retry(&series)?;
        ensure!(status == 503, "{status} {text}");
        let error = second.expect_status(503, "GET", "/api/v1/query?query=m", "")?;
        ensure!(error.contains("--tenancy.enabled"), "{error}");
        ensure!((ApiClient::for_tenant(node, "a").write_with_retry(&series)?).is_empty());
    }
    Ok(())
}
