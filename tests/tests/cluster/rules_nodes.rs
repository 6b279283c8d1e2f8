//! Tests rule groups that are stored through the API of a cluster.

use anyhow::{Result, ensure};
use testkit::node::Node;
use tests::launcher::Launcher;

#[test]
fn rule_groups_stored_through_the_config_api_reach_all_nodes() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut nodes, _) = Launcher::new(dir.path(), &[]).start()?;
    let group = "name: api\ninterval: 1s\nrules:\n- {record: 'stored', expr: 'vector(5)'}\n";
    let request = |node: &Node, method: &str, path: &str, body: &str| -> Result<(u16, String)> {
        let (status, body) =
            node.client()
                .fetch_status_and_body(method, path, &[], body.as_bytes())?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    };

    let (status, body) = request(&nodes[1], "POST", "/config/v1/rules/team%2Fa", group)?;
    ensure!(status == 202, "{status} {body}");
    let (status, body) = request(
        &nodes[1],
        "POST",
        "/config/v1/rules/team%2Fa",
        "name: api\nrules: [{record: x}]",
    )?;
    ensure!(
        status == 400 && body.contains("field 'expr' must be set in rule"),
        "{status} {body}"
    );

    let listed = "team/a:\n  - name: api\n    interval: 1s\n    rules:\n      - record: stored\n        expr: \"vector(5)\"\n";
    for node in &mut nodes {
        node.wait_for_some("the group is listed", |node| {
            let (_, body) = request(node, "GET", "/config/v1/rules", "")?;
            ensure!(body == listed || body == "{}\n", "{body}");
            Ok((body == listed).then_some(()))
        })?;
    }
    nodes[2].wait_for_some("the group is evaluated", |node| {
        Ok(node
            .query_value("stored", None)?
            .filter(|value| *value == 5.0))
    })?;

    // The rule configuration API is also served under the prefix `/prometheus`, which Mimir's
    // clients use.
    let (status, body) = request(
        &nodes[2],
        "GET",
        "/prometheus/config/v1/rules/team%2Fa/api",
        "",
    )?;
    ensure!(
        status == 200 && body.starts_with("name: api\ninterval: 1s\n"),
        "{status} {body}"
    );
    ensure!(request(&nodes[2], "GET", "/config/v1/rules/team%2Fa/other", "")?.0 == 404);

    let (status, body) = request(&nodes[0], "DELETE", "/config/v1/rules/team%2Fa", "")?;
    ensure!(status == 202, "{status} {body}");
    ensure!(request(&nodes[0], "DELETE", "/config/v1/rules/team%2Fa", "")?.0 == 404);
    nodes[2].wait_for_some("the series of the group end", |node| {
        Ok(node.query_value("stored", None)?.is_none().then_some(()))
    })?;
    Ok(())
}
