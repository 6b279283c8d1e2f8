//! Tests of a frontend that belongs to no cluster, and of its Alertmanager API across regions.

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::node::Node;

use super::{
    REGIONS, build_remote_write_body_for_region, build_silence_json, region_config_entry,
    request_json, send_remote_write_to_node, start_single_node, start_standalone_frontend,
    write_frontend_config,
};

#[test]
fn a_standalone_frontend_stores_nothing_and_reloads_its_regions() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let region = start_single_node(dir.path(), "eu")?;
    let samples =
        build_remote_write_body_for_region(REGIONS[1], false, SystemClock::new().now_ms(), 1.0);
    send_remote_write_to_node(&region, &samples)?;
    let frontend = start_standalone_frontend(
        dir.path(),
        &[region_config_entry("eu", "127.0.0.1:1", "")],
        &["--web.enable-lifecycle"],
    )?;
    ensure!(frontend.http_get("/api/v1/query?query=mem")?.0 == 503);

    for (regions, status) in [
        (vec![region_config_entry("eu", &region.address, "")], 200),
        (Vec::new(), 500),
    ] {
        write_frontend_config(dir.path(), &regions)?;
        ensure!(request_json(&frontend, "", "POST", "/-/reload", &Value::Null)?.0 == status);
        ensure!(frontend.query_value("count(mem)", None)? == Some(20.0));
    }

    let error = send_remote_write_to_node(&frontend, &samples)
        .unwrap_err()
        .to_string();
    ensure!(
        error.starts_with("503") && error.contains("standalone frontend"),
        "{error}"
    );
    ensure!(frontend.stop()?.0.success() && !dir.path().join("unused").try_exists()?);
    Ok(())
}

#[test]
fn silences_reach_the_selected_regions_and_stay_with_their_tenant() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = |name: &str| -> Result<Node> {
        let mut node = Node::start(
            &dir.path().join(name),
            &["--config.file=/dev/null", "--tenancy.enabled"],
        )?;
        let alerts = json!([{"labels": {"alertname": "Down"}}]);
        node.wait_for_some("the node accepts alerts", |node| {
            Ok(
                (request_json(node, "a", "POST", "/api/v2/alerts", &alerts)?.0 == 200)
                    .then_some(()),
            )
        })?;
        Ok(node)
    };

    let eu = start("eu")?;
    let us = start("us")?;
    let regions = [
        region_config_entry("eu", &eu.address, ""),
        region_config_entry("us", &us.address, ""),
    ];
    let plain = start_standalone_frontend(dir.path(), &regions, &[])?;
    let inner = start_standalone_frontend(dir.path(), &regions, &["--tenancy.enabled"])?;
    let outer = start_standalone_frontend(
        dir.path(),
        &[region_config_entry(
            "west",
            &inner.address,
            "kind: federation",
        )],
        &["--tenancy.enabled"],
    )?;

    let list = |node: &Node, tenant: &str, path: &str| -> Result<Vec<Value>> {
        Ok(serde_json::from_value(
            request_json(
                node,
                tenant,
                "GET",
                &format!("/api/v2/{path}"),
                &Value::Null,
            )?
            .1,
        )?)
    };
    for (node, tenant, count) in [
        (&inner, "a", 2),
        (&inner, "", 2),
        (&inner, "b", 0),
        (&plain, "", 0),
        (&outer, "", 2),
        (&outer, "b", 0),
    ] {
        ensure!(
            list(node, tenant, "alerts")?.len() == count,
            "tenant {tenant:?}"
        );
    }

    for node in [&inner, &outer] {
        let post = |silence: &Value| request_json(node, "a", "POST", "/api/v2/silences", silence);
        let unsilenced_regions = || -> Result<Value> {
            Ok(list(node, "a", "alerts?silenced=false")?
                .iter()
                .map(|alert| alert["labels"]["__region__"].clone())
                .collect())
        };

        ensure!(
            post(&build_silence_json(&[
                ("alertname", "Down"),
                ("__region__", "nowhere")
            ]))?
            .0 == 404
        );
        post(&build_silence_json(&[
            ("alertname", "Down"),
            ("__region__", "eu"),
        ]))?;
        ensure!(unsilenced_regions()? == json!(["us"]));

        let mut silence = list(node, "a", "silences?expired=false")?.remove(0);
        silence["comment"] = "edited".into();
        ensure!(
            post(&silence)?.1["silenceID"] == silence["id"]
                && unsilenced_regions()? == json!(["us"])
        );
        silence["matchers"]
            .as_array_mut()
            .context("matchers")?
            .pop();
        let (_, widened) = post(&silence)?;
        ensure!(
            unsilenced_regions()? == json!([])
                && list(node, "a", "silences?expired=false")?.len() == 1,
            "{widened}"
        );

        let path = format!(
            "/api/v2/silence/{}",
            widened["silenceID"].as_str().context("an ID")?
        );
        ensure!(request_json(node, "b", "DELETE", &path, &Value::Null)?.0 == 404);
        ensure!(
            request_json(node, "a", "DELETE", &path, &Value::Null)?.0 == 200
                && unsilenced_regions()? == json!(["eu", "us"])
        );
    }

    eu.kill()?;
    let post = |pairs| {
        request_json(
            &outer,
            "a",
            "POST",
            "/api/v2/silences",
            &build_silence_json(pairs),
        )
    };
    ensure!(post(&[("alertname", "Down")])?.1["missingRegions"] == json!(["eu"]));
    ensure!(post(&[("__region__", "eu")])?.0 == 503);
    Ok(())
}

#[test]
fn another_frontend_syncs_missed_silence_changes_to_a_region() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let eu = start_single_node(dir.path(), "eu")?;
    let mut us = start_single_node(dir.path(), "us")?;
    for node in [&eu, &us] {
        ensure!(
            node.http_get("/api/v2/silences")?.0 == 200,
            "this waits for a lease holder"
        );
    }

    let frontend = |us_address: &str| {
        start_standalone_frontend(
            dir.path(),
            &[
                region_config_entry("eu", &eu.address, ""),
                region_config_entry("us", us_address, ""),
            ],
            &[],
        )
    };
    let get = |node: &Node, path: &str| {
        Ok::<_, anyhow::Error>(request_json(node, "", "GET", path, &Value::Null)?.1)
    };
    let create = |node: &Node| -> Result<String> {
        let (_, report) = request_json(
            node,
            "",
            "POST",
            "/api/v2/silences",
            &build_silence_json(&[("job", "db")]),
        )?;
        Ok(format!(
            "/api/v2/silence/{}",
            report["silenceID"].as_str().context("an ID")?
        ))
    };

    let connected_frontend = frontend(&us.address)?;
    let extended_path = create(&connected_frontend)?;
    let expired_path = create(&connected_frontend)?;
    connected_frontend.kill()?;

    let partitioned_frontend = frontend(&testkit::node::free_loopback_address()?)?;
    let created_path = create(&partitioned_frontend)?;
    let mut silence = get(&partitioned_frontend, &extended_path)?;
    silence["endsAt"] = "2101-01-01T00:00:00.000Z".into();
    let (_, report) = request_json(
        &partitioned_frontend,
        "",
        "POST",
        "/api/v2/silences",
        &silence,
    )?;
    ensure!(
        report["silenceID"] == silence["id"] && report["missingRegions"] == json!(["us"]),
        "{report}"
    );
    ensure!(
        request_json(
            &partitioned_frontend,
            "",
            "DELETE",
            &expired_path,
            &Value::Null
        )?
        .0 == 200
    );
    partitioned_frontend.kill()?;

    // The administrators of region `eu` could have written these silences, so the frontend uses its
    // credentials to copy them to region `us` only if `eu` has `trust_silences`.
    let with_credentials = |us: &Node, trust: &str| {
        let regions = [
            region_config_entry("eu", &eu.address, trust),
            region_config_entry("us", &us.address, "authorization: {credentials: x}"),
        ];
        start_standalone_frontend(dir.path(), &regions, &[])
    };
    let mut untrusting_frontend = with_credentials(&us, "")?;
    untrusting_frontend.wait_for_log("it lacks 2 silences")?;
    ensure!(get(&us, &expired_path)?["status"]["state"] == "expired");
    ensure!(
        us.http_get(&created_path)?.0 == 404
            && get(&us, &extended_path)?["endsAt"] != silence["endsAt"]
    );
    untrusting_frontend.kill()?;

    let trusting_frontend = with_credentials(&us, "trust_silences: true")?;
    us.wait_for_some("us has all three changes", |us| {
        let has_all = get(us, &created_path)?["status"]["state"] == "active"
            && get(us, &extended_path)?["endsAt"] == silence["endsAt"]
            && get(us, &expired_path)?["status"]["state"] == "expired";
        Ok(has_all.then_some(()))
    })?;
    let listed = get(&trusting_frontend, &extended_path)?;
    ensure!(
        listed["regions"] == json!(["eu", "us"]) && listed["matchers"] == silence["matchers"],
        "{listed}"
    );
    Ok(())
}

#[test]
fn a_silence_is_listed_with_its_scope_and_keeps_it_when_edited_or_recreated() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let za = start_single_node(dir.path(), "za")?;
    let address = testkit::node::free_loopback_address()?;
    let regions = [
        region_config_entry("eu", &address, ""),
        region_config_entry("za", &za.address, ""),
    ]
    .join(", ");
    std::fs::write(
        dir.path().join("global.yml"),
        "groups: [{name: g, rules: [{alert: E, expr: absent_metric}]}]",
    )?;
    let config =
        format!("isobar: {{federation: {{regions: [{regions}], rule_files: [global.yml]}}}}");
    std::fs::write(dir.path().join("eu.yml"), config)?;

    let mut eu = Node::start(
        &dir.path().join("eu"),
        &["--config.file=eu.yml", "--region=eu"],
    )?;
    let regions = [
        region_config_entry("eu", &eu.address, ""),
        region_config_entry("za", &za.address, ""),
    ];
    let frontend = start_standalone_frontend(dir.path(), &regions, &[])?;

    ensure!(
        za.http_get("/api/v2/silences")?.0 == 200,
        "this waits for a lease holder"
    );
    eu.wait_for_some("eu lists its global alerts", |eu| {
        Ok(eu
            .http_get("/api/v1/region/silences")?
            .1
            .contains(r#"["E"]"#)
            .then_some(()))
    })?;
    let create = |node: &Node, silence: &Value| -> Result<Value> {
        let (_, report) = request_json(node, "", "POST", "/api/v2/silences", silence)?;
        let id = report["silenceID"]
            .as_str()
            .with_context(|| report.to_string())?;
        Ok(request_json(
            &frontend,
            "",
            "GET",
            &format!("/api/v2/silence/{id}"),
            &Value::Null,
        )?
        .1)
    };

    for (node, matcher, added_matchers) in [
        (&eu, ("alertname", "E"), &["__local_region__=eu"][..]),
        (&eu, ("job", "db"), &["__region__=eu|"]),
        (&eu, ("alertname", "Local"), &["__region__=eu"]),
        (
            &za,
            ("alertname", "E"),
            &["__scope__=global", "__region__=za"],
        ),
        (&frontend, ("alertname", "E"), &[]),
    ] {
        let mut silence = create(node, &build_silence_json(&[matcher]))?;
        let format_matcher =
            |entry: &Value| format!("{}={}", entry["name"], entry["value"]).replace('"', "");
        let shown: Vec<_> = silence["matchers"].as_array().context("matchers")?[1..]
            .iter()
            .map(format_matcher)
            .collect();
        ensure!(shown == added_matchers, "{silence}");

        silence["comment"] = "edited".into();
        let edited = create(&frontend, &silence)?;
        ensure!(
            edited["id"] == silence["id"] && edited["matchers"] == silence["matchers"],
            "{edited}"
        );

        silence["id"] = "".into();
        let recreated = create(&frontend, &silence)?;
        ensure!(recreated["matchers"] == silence["matchers"], "{recreated}");
    }
    Ok(())
}

#[test]
fn only_the_routes_of_silences_create_silences_in_regions() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let region = start_single_node(dir.path(), "eu")?;
    let regions = [region_config_entry("eu", &region.address, "")];
    let frontend = super::start_frontend(dir.path(), "frontend", &regions)?;
    let silence = build_silence_json(&[("alertname", "Down")]);
    let count = || -> Result<usize> {
        let (_, listed) = request_json(&region, "", "GET", "/api/v2/silences", &Value::Null)?;
        Ok(listed.as_array().context("no list")?.len())
    };

    for path in ["v1/receivers/test", "v2/alerts", "v1/region/silences"] {
        let path = format!("/api/{path}?all_regions=true&receiver=r");
        request_json(&frontend, "", "POST", &path, &silence)?;
        ensure!(count()? == 0, "{path}");
    }
    for path in [
        "/api/v2/silences?all_regions=true",
        "/federation/api/v2/silences",
    ] {
        let before = count()?;
        ensure!(request_json(&frontend, "", "POST", path, &silence)?.0 == 200);
        ensure!(count()? == before + 1, "{path}");
    }
    Ok(())
}

#[test]
fn a_store_without_tenants_has_no_series_of_a_team() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = ["--config.file=/dev/null", "--tenancy.enabled"];
    let region = Node::start(&dir.path().join("eu"), &flags)?;
    let regions = [
        region_config_entry("eu", &region.address, ""),
        region_config_entry("old", "127.0.0.1:1", "kind: prometheus"),
    ];
    let frontend = start_standalone_frontend(dir.path(), &regions, &flags[1..])?;
    for path in [
        "v1/query?query=up",
        "v1/labels",
        "v1/metadata",
        "v1/rules",
        "v2/alerts",
    ] {
        let path = format!("/api/{path}");
        for (tenant, needs_store) in [("shop", false), ("shop|pay", false), ("anonymous", true)] {
            let headers = [("X-Scope-OrgID", tenant)];
            let response = frontend
                .client()
                .send_request("GET", &path, &headers, &[])?;
            let is_complete =
                response.status == 200 && response.header("x-isobar-missing-regions").is_none();
            ensure!(
                is_complete != needs_store,
                "{tenant} {path}: {}",
                String::from_utf8_lossy(&response.body)
            );
        }
    }
    Ok(())
}

#[test]
fn regions_that_share_a_pager_have_incidents_and_links_of_their_own() -> Result<()> {
    let (dir, pager) = (tempfile::tempdir()?, tests::receivers::Receivers::start()?);
    let start = |name: &str, keys: &str| {
        let hook = json!({"url": format!("http://{}/{name}", pager.address)});
        let routes = json!({
            "route": {"receiver": "pager", "group_by": ["alertname"], "group_wait": "0s"},
            "receivers": [{"name": "pager", "webhook_configs": [hook]}],
        });
        let rule = json!({"alert": "Down", "expr": "vector(1)"});
        let rules = json!({"groups": [{"name": "g", "interval": "1s", "rules": [rule]}]});
        let own = json!({"alertmanager_file": "am.yml", "alerting": {"incident_keys": keys}});
        let config = json!({"rule_files": ["rules.yml"], "isobar": own});
        let dir = dir.path().join(name);
        std::fs::create_dir(&dir)?;
        for (file, contents) in [("am.yml", routes), ("rules.yml", rules), ("p.yml", config)] {
            std::fs::write(dir.join(file), contents.to_string())?;
        }
        let config = format!("--config.file={}", dir.join("p.yml").display());
        Node::start(&dir.join("data"), &[&config, &format!("--region={name}")])
    };
    for (name, keys, prefix) in [("eu", "region", "region=eu/"), ("us", "alertmanager", "")] {
        let page = start(name, keys)?
            .wait_for_some("a page", |_| {
                Ok(pager.notifications_at(&format!("/{name}")).pop())
            })?
            .body;
        ensure!(
            page["groupKey"] == format!(r#"{prefix}{{}}:{{alertname="Down"}}"#),
            "{page}"
        );
        ensure!(page["alerts"][0]["labels"] == json!({"alertname": "Down"}));
        ensure!(
            page["incidentURL"]
                .to_string()
                .contains(&format!("label=__region__%3D{name}"))
        );
        ensure!(
            page["alerts"][0]["generatorURL"]
                .to_string()
                .contains(&format!("&region={name}"))
        );
    }
    Ok(())
}
