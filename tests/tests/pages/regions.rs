//! The pages of a standalone frontend over two regions.

use std::time::Duration;

use anyhow::{Result, ensure};
use tests::node::Node;

use super::browser::{self, Browser};
use super::{element_with_text, expect_page, write_config};

#[test]
fn a_frontend_shows_and_silences_the_alerts_of_all_regions() -> Result<()> {
    if !tests::tier("browser", browser::unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let rules =
        "groups: [{name: g, interval: 1s, rules: [{alert: Down, expr: 'sum by (__region__) (vector(1))'}]}]";
    std::fs::write(dir.path().join("rules.yml"), rules)?;
    std::fs::write(dir.path().join("am.yml"), "route: {receiver: team}\nreceivers: [{name: team}]")?;
    let flag = write_config(dir.path(), "rule_files: [rules.yml]\nisobar: {alertmanager_file: am.yml}")?;

    let eu = Node::start(&dir.path().join("eu"), &[&flag])?;
    let us = Node::start(&dir.path().join("us"), &[&flag])?;
    let regions = [("eu", &eu), ("us", &us)]
        .map(|(name, node)| format!("{{name: {name}, endpoints: ['http://{}']}}", node.address));
    let flag =
        write_config(dir.path(), &format!("isobar: {{federation: {{regions: [{}]}}}}", regions.join(", ")))?;
    let mut frontend = Node::start(&dir.path().join("unused"), &[&flag, "--role=query"])?;
    frontend.eventually(Duration::from_secs(60), "both alerts fire", |node| {
        Ok((node.get("/api/v2/alerts")?.1.matches("Down").count() == 2).then_some(()))
    })?;

    let browser = &mut Browser::start()?;
    expect_page(browser, &frontend, "rules", &["2 groups", "reads only its own cluster"])?;
    expect_page(browser, &frontend, "targets", &["All regions"])?;
    expect_page(browser, &frontend, "alerts", &["2 firing"])?;
    expect_page(browser, &frontend, "alerts?region=us", &["1 firing"])?;

    browser.click(&element_with_text("main button", "Silence"), 0)?;
    browser.wait_for_text("Silence 1 alert")?;
    browser.click(&element_with_text("dialog button", "Silence 1 alert"), 0)?;
    browser.wait_for_text("1 muted")?;
    ensure!(eu.get("/api/v2/silences")?.1 == "[]");
    expect_page(browser, &frontend, "silences", &["Active (1)", "__region__"])?;

    eu.kill()?;
    expect_page(
        browser,
        &frontend,
        "alerts",
        &["Region eu is not available", "in the regions that responded"],
    )?;
    expect_page(browser, &frontend, "silences?new=1&filter=alertname%3DDown", &["Silence 1 alert"])?;
    browser.click(&element_with_text("dialog button", "Silence 1 alert"), 0)?;
    browser.wait_for_text("No effect in region eu")
}
