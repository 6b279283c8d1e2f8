//! Tests the web UI of nodes and frontends that query several regions.

use anyhow::{Result, ensure};
use testkit::node::{LaunchOptions, Node, free_loopback_address};

use super::browser::{self, Browser};
use super::{js_for_element_with_text, open_and_check_page, write_config_file_and_build_flag};

#[test]
fn a_frontend_shows_and_silences_the_alerts_of_all_regions() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let rules = "groups: [{name: g, interval: 1s, rules: [{alert: Down, expr: 'sum by (__region__) (vector(1))'}]}]";
    std::fs::write(dir.path().join("rules.yml"), rules)?;
    std::fs::write(
        dir.path().join("am.yml"),
        "route: {receiver: team}\nreceivers: [{name: team}]",
    )?;
    let flag = write_config_file_and_build_flag(
        dir.path(),
        "rule_files: [rules.yml]\nisobar: {alertmanager_file: am.yml}",
    )?;

    let eu = Node::start(&dir.path().join("eu"), &[&flag])?;
    let us = Node::start(&dir.path().join("us"), &[&flag])?;
    let regions = [("eu", &eu), ("us", &us)]
        .map(|(name, node)| format!("{{name: {name}, endpoints: ['http://{}']}}", node.address));
    let flag = write_config_file_and_build_flag(
        dir.path(),
        &format!(
            "isobar: {{federation: {{regions: [{}]}}}}",
            regions.join(", ")
        ),
    )?;
    let mut frontend = Node::start(&dir.path().join("unused"), &[&flag, "--role=query"])?;
    frontend.wait_for_some("both alerts fire", |node| {
        Ok((node.http_get("/api/v2/alerts")?.1.matches("Down").count() == 2).then_some(()))
    })?;

    let browser = &mut Browser::start()?;
    open_and_check_page(
        browser,
        &frontend,
        "rules",
        &["2 groups", "reads only its own cluster"],
    )?;
    open_and_check_page(browser, &frontend, "targets", &["All regions"])?;
    open_and_check_page(browser, &frontend, "alerts", &["2 firing"])?;
    open_and_check_page(browser, &frontend, "alerts?region=us", &["1 firing"])?;

    browser.click_element(&js_for_element_with_text("main button", "Silence"), 0)?;
    browser.wait_for_text("Silence 1 alert")?;
    browser.click_element(
        &js_for_element_with_text("dialog button", "Silence 1 alert"),
        0,
    )?;
    browser.wait_for_text("1 muted")?;
    ensure!(eu.http_get("/api/v2/silences")?.1 == "[]");
    open_and_check_page(
        browser,
        &frontend,
        "silences",
        &["Active (1)", "__region__"],
    )?;

    eu.kill()?;
    open_and_check_page(
        browser,
        &frontend,
        "alerts",
        &[
            "Region eu is not available",
            "in the regions that responded",
        ],
    )?;
    open_and_check_page(
        browser,
        &frontend,
        "silences?new=1&filter=alertname%3DDown",
        &["Silence 1 alert"],
    )?;
    browser.click_element(
        &js_for_element_with_text("dialog button", "Silence 1 alert"),
        0,
    )?;
    browser.wait_for_text("No effect in region eu")
}

#[test]
fn own_restricts_queries_to_the_series_that_local_rules_read() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = |name: &str, settings: &str| {
        let rules = format!(
            "groups: [{{name: g, interval: 1s, rules: [{{record: in_{name}, expr: vector(1)}}]}}]"
        );
        std::fs::write(dir.path().join(format!("{name}-rules.yml")), rules)?;
        let config = dir.path().join(format!("{name}.yml"));
        std::fs::write(
            &config,
            format!("rule_files: [{name}-rules.yml]\n{settings}"),
        )?;
        let flags = [
            format!("--config.file={}", config.display()),
            format!("--region={name}"),
        ];
        Node::start(&dir.path().join(name), &[&flags[0], &flags[1]])
    };
    let us = start("us", "")?;
    let regions = format!("[{{name: us, endpoints: ['http://{}']}}]", us.address);
    let mut eu = start(
        "eu",
        &format!("isobar: {{federation: {{regions: {regions}}}}}"),
    )?;

    let selector = "%7B__name__%3D~%22in_.%2B%22%7D";
    for path in [
        format!("query?query={selector}"),
        format!("series?match[]={selector}"),
        "label/__name__/values?".to_owned(),
    ] {
        eu.wait_for_some(&path, |node| {
            let all = node.http_get(&format!("/api/v1/{path}"))?.1;
            let own = node.http_get(&format!("/api/v1/{path}&own=true"))?.1;
            let is_restricted = own.contains("in_eu") && !own.contains("in_us");
            Ok((all.contains("in_us") && is_restricted).then_some(()))
        })?;
    }
    Ok(())
}

#[test]
fn the_page_of_an_alert_reads_only_its_region() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }
    let browser = &mut Browser::start()?;
    let dir = tempfile::tempdir()?;
    let rules = "groups: [{name: g, interval: 1s, rules: [{alert: Down, expr: vector(1)}]}]";
    std::fs::write(dir.path().join("rules.yml"), rules)?;
    let start = |name: &str, settings: &str| {
        let config = dir.path().join(format!("{name}.yml"));
        std::fs::write(&config, settings)?;
        let flags = [
            format!("--config.file={}", config.display()),
            format!("--region={name}"),
        ];
        Node::start(&dir.path().join(name), &[&flags[0], &flags[1]])
    };
    let mut us = start("us", "rule_files: [rules.yml]")?;
    us.wait_for_some("the alert fires", |node| {
        Ok(node
            .http_get("/api/v2/alerts")?
            .1
            .contains("Down")
            .then_some(()))
    })?;
    let regions = format!(
        "[{{name: us, endpoints: ['http://{}']}}, {{name: ap, endpoints: ['http://127.0.0.1:1']}}]",
        us.address
    );
    let eu = start(
        "eu",
        &format!("isobar: {{federation: {{regions: {regions}}}}}"),
    )?;

    let link =
        |region: &str| format!("incident?label=__region__%3D{region}&label=alertname%3DDown");
    for node in [&us, &eu] {
        open_and_check_page(browser, node, &link("us"), &["Silence", "Timeline"])?;
    }
    open_and_check_page(browser, &eu, &link("eu"), &["not firing", "Timeline"])?;
    open_and_check_page(browser, &eu, "services", &["region ap is not available"])?;
    browser.open_url(&format!("http://{}/{}", us.address, link("eu")))?;
    browser.wait_for_text("which this node does not reach")
}

#[test]
fn a_rule_group_is_shared_from_a_frontend_and_its_page_shows_where_it_is_in_force() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let (eu, us) = (free_loopback_address()?, free_loopback_address()?);
    let config = write_config_file_and_build_flag(
        dir.path(),
        &format!(
            "isobar: {{federation: {{definitions: {{homes: [eu], accept_forwarded_edits: true}}, regions: [
               {{name: eu, endpoints: ['http://{eu}']}}, {{name: us, endpoints: ['http://{us}']}}]}}}}"
        ),
    )?;
    let start = |name: &str, address: &str| {
        let launch = LaunchOptions {
            listen: Some((address.to_owned(), "127.0.0.1:0".to_owned())),
            ..LaunchOptions::default()
        };
        let node = Node::builder(&dir.path().join(name)).launch(&launch);
        node.flag(&config).flag(format!("--region={name}")).start()
    };
    let (_eu, us) = (start("eu", &eu)?, start("us", &us)?);
    let frontend = Node::start(&dir.path().join("unused"), &[&config, "--role=query"])?;
    let local = b"{name: example, rules: [{record: own, expr: up}]}";
    let (status, _) =
        (us.client()).fetch_status_and_body("POST", "/config/v1/rules/shared", &[], local)?;
    ensure!(status == 202);

    let browser = &mut Browser::start()?;
    open_and_check_page(
        browser,
        &frontend,
        "definitions",
        &["Nothing is shared yet"],
    )?;
    browser.click_element(
        &js_for_element_with_text("main button", "New rule group"),
        0,
    )?;
    browser.wait_for_js("document.querySelector('dialog textarea')?.value")?;
    browser.click_element(&js_for_element_with_text("dialog button", "Store"), 0)?;
    browser.wait_for_text("Not in force in region us")?;
    let states = [
        "eu: in force",
        "us: clash",
        "a local definition has the same name",
    ];
    open_and_check_page(browser, &frontend, "definitions", &states)?;
    open_and_check_page(
        browser,
        &us,
        "dashboards",
        &["all regions", "stays in this cluster"],
    )
}
