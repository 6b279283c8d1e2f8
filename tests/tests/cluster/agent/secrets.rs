//! Passwords and tokens in URLs are sent to their servers and appear nowhere else, except in the
//! saved configuration.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use testkit::node::Node;
use tests::sink::start_mock_server;

/// The prefix of every secret in the test configuration.
const SECRET_PREFIX: &str = "hush";

fn files_contain_secret(path: &Path) -> Result<bool> {
    if !path.is_dir() {
        return Ok(std::fs::read(path)?
            .windows(SECRET_PREFIX.len())
            .any(|bytes| bytes == SECRET_PREFIX.as_bytes()));
    }
    std::fs::read_dir(path)?.try_fold(false, |found, entry| {
        Ok(found || files_contain_secret(&entry?.path())?)
    })
}

#[test]
fn url_secrets_are_redacted_even_when_an_error_page_echoes_them() -> Result<()> {
    let dir = tempfile::tempdir()?;
    // A scrape error quotes the response body only if the body cannot be parsed.
    let address = start_mock_server(|head, _| {
        (
            if head.contains("/metrics") { 200 } else { 500 },
            format!("Cannot {head}"),
        )
    })?;
    let config = format!(
        "global: {{scrape_interval: 200ms}}
remote_write: [{{url: 'http://u:hush1@{address}/hush0inthepath/w?t=hush2', queue_config: {{batch_send_deadline: 100ms}}}}]
remote_read: [{{url: 'http://hush3@{address}/r?p=hush4', proxy_url: 'u:hush5@{address}'}}]
isobar: {{federation: {{regions: [{{name: eu, endpoints: ['http://u:hush6@{address}/?k=hush7']}}]}}}}
scrape_configs:
- job_name: j
  params: {{token: [hush8], module: [shown]}}
  static_configs: [{{targets: ['{address}'], labels: {{__param_api_key: hush9}}}}]
  relabel_configs: [{{target_label: __param_password, replacement: hushA}}]
  http_sd_configs: [{{url: 'http://u:hushB@{address}/sd?x=hushC'}}]
  eureka_sd_configs: [{{server: 'http://u:hushD@{address}/eureka?x=hushE'}}]
"
    );

    let file = dir.path().join("prometheus.yml");
    let data = dir.path().join("data");
    std::fs::write(&file, config)?;
    let mut node = Node::start(
        &data,
        &[
            &format!("--config.file={}", file.display()),
            "--log.level=debug",
        ],
    )?;
    for failure in [
        "Cannot POST /xxxxx/w?t=xxxxx",
        "scrape failed",
        "/sd?x=xxxxx",
        "Cannot GET /eureka",
    ] {
        if !node.read_log().iter().any(|line| line.contains(failure)) {
            node.wait_for_log(failure)?;
        }
    }

    for (path, expected) in [
        ("/api/v1/status/config", "shown"),
        ("/api/v1/scrape_pools/config?scrapePool=j", "shown"),
        ("/api/v1/targets?own=true", "module=shown"),
        (
            "/api/v1/targets/relabel_steps?scrapePool=j&labels=%7B%7D",
            "xxxxx",
        ),
        (
            "/api/v1/federation/status",
            "Cannot GET /api/v1/region?k=xxxxx",
        ),
        ("/api/v1/query?query=up", "Cannot POST"),
        ("/metrics", "/xxxxx/w?t=xxxxx"),
    ] {
        let (_, response) = node.http_get(path)?;
        ensure!(
            response.contains(expected) && !response.contains(SECRET_PREFIX),
            "{path}: {response}"
        );
    }

    let (_, log) = node.stop()?;
    // The saved copy of the last valid configuration must contain the secrets, so only the file's
    // owner may read it.
    let saved = data.join("last-good-config.json");
    ensure!(saved.metadata()?.permissions().mode() & 0o077 == 0);
    std::fs::remove_file(saved)?;
    let leaks: Vec<&String> = log
        .iter()
        .filter(|line| line.contains(SECRET_PREFIX))
        .collect();
    ensure!(
        leaks.is_empty() && !files_contain_secret(&data)?,
        "{leaks:?}"
    );
    Ok(())
}
