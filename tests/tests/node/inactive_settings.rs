//! Flags and keys that are accepted without effect are logged and listed.

use anyhow::{Result, ensure};
use testkit::node::Node;

#[test]
fn flags_features_and_keys_without_effect_are_logged_and_listed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("prometheus.yml");
    let config = "storage: {tsdb: {retention: {time: 90d, size: 1TB}}}\n\
        isobar: {alertmanager_file: alertmanager.yml}\n";
    std::fs::write(&file, config)?;
    std::fs::write(
        dir.path().join("alertmanager.yml"),
        "route: {receiver: a}\n\
         receivers: [{name: a, webhook_configs: [{url: 'http://127.0.0.1:1', http_config: \
         {oauth2: {client_id: c, client_secret: s, token_url: 'http://127.0.0.1:1', audience: x}}}]}]",
    )?;
    let mut node = Node::start(
        &dir.path().join("data"),
        &[
            "--tenancy.enabled",
            "--enable-feature=native-histograms,no-such-feature,exemplar-storage",
            "--storage.tsdb.wal-compression",
            "--storage.tsdb.retention.time=3d",
            "--web.enable-remote-write-receiver",
        ],
    )?;

    let flags = node.get_api_data("/api/v1/status/flags")?;
    ensure!(
        flags["storage.tsdb.retention.time"] == "90d"
            && flags["storage.tsdb.retention.size"] == "1TiB",
        "{flags}"
    );

    let tenant_config =
        "alertmanager_config: '{route: {receiver: a}, receivers: [{name: a}], tracing: {}}'";
    let headers = [
        ("X-Scope-OrgID", "shop"),
        ("Content-Type", "application/yaml"),
    ];
    let (status, body) = node.client().fetch_status_and_body(
        "POST",
        "/api/v1/alerts",
        &headers,
        tenant_config.as_bytes(),
    )?;
    ensure!(status == 201, "{status} {}", String::from_utf8_lossy(&body));
    std::fs::write(&file, format!("{config}runtime: {{gogc: 50}}"))?;
    node.send_signal("HUP")?;
    node.wait_for_log("runtime.gogc")?;

    let expected = [
        "set scrape_native_histograms",
        "no-such-feature",
        "--storage.tsdb.wal-compression",
        "--storage.tsdb.retention.time",
        "runtime.gogc",
        "oauth2.audience",
        "tracing",
    ];
    let listed = node.wait_for_some("the list", |node| {
        let listed = node.get_api_data("/api/v1/status/not_active")?;
        let count = listed.as_array().map(Vec::len);
        ensure!(count == Some(expected.len()), "{listed:#}");
        Ok(Some(listed.to_string()))
    })?;
    let log = node.read_log().join("\n");
    for setting in expected {
        ensure!(
            listed.contains(setting) && log.contains(setting),
            "{setting}: {listed}\n{log}"
        );
    }
    Ok(())
}
