//! Tests saved dashboards: through the API on three nodes, and with the buttons of the web UI.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use testkit::Random;
use testkit::node::Node;
use tests::launcher::Launcher;

use super::browser::{self, Browser};
use super::{js_for_element_with_text, js_for_first_matching_element, open_and_check_page};

fn request(node: &Node, tenant: &str, line: &str, body: &str) -> Result<(u16, Value)> {
    let (method, query) = line.split_once(' ').unwrap_or((line, ""));
    let (status, body) = node.client().fetch_status_and_body(
        method,
        &format!("/api/v1/dashboards?{query}"),
        &[("X-Scope-OrgID", tenant)],
        body.as_bytes(),
    )?;
    Ok((status, serde_json::from_slice(&body)?))
}

fn expect_rejection(node: &Node, line: &str, body: &str, status: u16, reason: &str) -> Result<()> {
    let response = request(node, "a", line, body)?;
    let error = response.1["error"].as_str().unwrap_or_default();
    ensure!(
        response.0 == status && error.contains(reason),
        "{line}: {response:?}"
    );
    Ok(())
}

fn dashboard(uid: &str, title: &str) -> String {
    json!({"uid": uid, "title": title, "panels": []}).to_string()
}

/// Returns `length` hexadecimal digits that do not compress to less than half.
fn random_digits(length: usize) -> String {
    let mut random = Random::new(1);
    (0..length / 8)
        .map(|_| format!("{:08x}", random.next_u64() >> 32))
        .collect()
}

#[test]
fn saved_dashboards_are_replicated_private_and_limited() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut nodes, _) = Launcher::new(dir.path(), &["--tenancy.enabled"]).start()?;
    let first = dashboard("a/b ü", "First");
    let read = "GET uid=a%2Fb+%C3%BC";
    for _repeated in 0..2 {
        let (status, response) = request(&nodes[0], "a", "POST", &format!("\u{feff}{first}"))?;
        assert_eq!((status, &response["data"]["uid"]), (200, &json!("a/b ü")));
    }

    let node = &nodes[0];
    expect_rejection(
        node,
        "POST",
        &dashboard("a/b ü", "Second"),
        400,
        "overwrite=true",
    )?;
    expect_rejection(
        node,
        "POST",
        &dashboard("isobar-overview", "Mine"),
        400,
        "overwrite=true",
    )?;
    expect_rejection(node, "POST", "{\n  \"panels\": [,", 400, "line 2")?;
    expect_rejection(node, "POST", "{\"panels\": []}", 400, "the parameter name")?;
    let large =
        |uid: &str, digits| json!({"uid": uid, "panels": [random_digits(digits)]}).to_string();
    expect_rejection(
        node,
        "POST",
        &large("large", 2 << 20),
        400,
        "the limit is 512 KiB",
    )?;
    expect_rejection(
        node,
        "DELETE uid=isobar-overview",
        "",
        404,
        "no saved dashboard",
    )?;

    assert_eq!(request(node, "b", read, "")?.0, 400);
    assert_eq!(request(node, "b", "DELETE uid=a%2Fb+%C3%BC", "")?.0, 404);
    assert!(
        !request(node, "b", "GET", "")?
            .1
            .to_string()
            .contains("First")
    );

    // Behind a load balancer, each request goes to another node.
    for round in 0..30 {
        let node = |step: usize| &nodes[(round + step) % nodes.len()];
        let body = dashboard("brief", &round.to_string());
        assert_eq!(request(node(0), "c", "POST", &body)?.0, 200);
        assert_eq!(request(node(1), "c", "GET uid=brief", "")?.0, 200);
        assert_eq!(request(node(2), "c", "DELETE uid=brief", "")?.0, 200);
    }

    // The tenant `full` reaches its limit, which does not affect the others.
    let rejection = (0..50).find_map(|number| {
        let response = request(node, "full", "POST", &large(&number.to_string(), 800 << 10));
        response
            .map(|(status, body)| (status != 200).then_some(body))
            .transpose()
    });
    let rejection = rejection.transpose()?.unwrap_or_default().to_string();
    assert!(rejection.contains("16 MiB"), "{rejection}");
    assert_eq!(request(node, "full", "DELETE uid=0", "")?.0, 200);
    let second = dashboard("a/b ü", "Second");
    assert_eq!(request(node, "a", "POST overwrite=true", &second)?.0, 200);

    nodes.remove(0).kill()?;
    for node in &mut nodes {
        node.wait_for_some("the dashboard is replicated", |node| {
            Ok((request(node, "a", read, "")?.1["data"]["title"] == "Second").then_some(()))
        })?;
        let list = request(node, "a", "GET", "")?.1;
        let saved = json!({"uid": "a/b ü", "title": "Second", "tags": null, "source": "saved"});
        assert_eq!(list["data"][0], saved);
    }

    // Without a quorum, a node cannot tell that a dashboard does not exist.
    nodes.remove(0).kill()?;
    assert_eq!(request(&nodes[0], "a", read, "")?.0, 200);
    assert_eq!(request(&nodes[0], "a", "GET uid=unknown", "")?.0, 503);
    Ok(())
}

#[test]
fn dashboards_are_saved_from_the_query_page_and_from_a_file() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let node = Node::start(dir.path(), &[])?;
    let browser = &mut Browser::start()?;
    let click = |browser: &mut Browser, text| {
        browser.click_element(&js_for_element_with_text("button", text), 0)
    };

    open_and_check_page(browser, &node, "graph?g0.expr=vector(42)", &["42"])?;
    for (label, text) in [
        ("Title", "<b>Answer"),
        ("Title of the dashboard", "My board"),
    ] {
        let input = js_for_first_matching_element(&format!("input[aria-label='{label}']"));
        browser.click_element(&input, 0)?;
        browser.type_text(text)?;
    }
    click(browser, "Save as dashboard")?;
    browser.wait_for_js(
        "document.querySelector('.dashboard-panel')?.innerText.match(/<b>Answer[^]*42/)",
    )?;

    open_and_check_page(browser, &node, "dashboards", &["My board"])?;
    let text_panel = json!({"type": "text", "options": {"content": "Uploaded text"}});
    let file = json!({"uid": "My board", "title": "From a file", "panels": [text_panel]});
    browser.eval_js(&format!(
        "{{ const files = new DataTransfer(), input = document.querySelector('input[type=file]');
           files.items.add(new File([{}], 'board.json'));
           input.files = files.files; input.dispatchEvent(new Event('change')); }}",
        json!(file.to_string())
    ))?;
    browser.wait_for_text("“My board” exists already")?;
    click(browser, "Replace")?;
    browser.wait_for_text("Uploaded text")?;

    browser.open_url(&format!("http://{}/dashboards", node.address))?;
    browser.wait_for_text("From a file")?;
    click(browser, "Delete")?;
    click(browser, "Really delete")?;
    browser.wait_for_js(
        "document.querySelector('tbody') && !document.body.innerText.includes('From a file')",
    )?;
    Ok(())
}
