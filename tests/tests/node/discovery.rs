//! Service discovery across a restart of the node.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use serde_json::json;
use testkit::mock_http::{BackgroundServer, http_200_response, http_response};
use testkit::node::Node;

fn wait_for_targets(node: &mut Node, expected: &[&str]) -> Result<()> {
    node.wait_for_some(&format!("the targets are {expected:?}"), |node| {
        let targets = node.get_api_data("/api/v1/targets?state=active")?;
        let targets = targets["activeTargets"].as_array().context("targets")?;
        let instances = targets.iter().map(|it| it["labels"]["instance"].as_str());
        let mut instances = Vec::from_iter(instances.flatten());
        instances.sort_unstable();
        Ok((instances == expected).then_some(()))
    })
}

#[test]
fn a_service_whose_lookup_fails_keeps_its_targets_after_a_restart() -> Result<()> {
    // The port of each service's only instance. The others are forbidden.
    let ports = Arc::new(Mutex::new(BTreeMap::from([("a", 1), ("b", 2)])));
    let served = Arc::clone(&ports);
    let consul = BackgroundServer::start(move |request| {
        let name = request.path().rsplit('/').next().unwrap_or_default();
        Ok(match served.lock().get(name) {
            Some(port) => {
                let instance = json!({"Node": {"Address": "127.0.0.1"}, "Service": {"Port": port}});
                http_200_response("application/json", json!([instance]).to_string())
            }
            None => http_response(403, &[], ""),
        })
    })?;

    let dir = tempfile::tempdir()?;
    let file = dir.path().join("prometheus.yml");
    let services = ["a", "b", "never"];
    let source = json!({"server": consul.address, "services": services, "refresh_interval": "1s"});
    let job = json!({"job_name": "consul", "consul_sd_configs": [source]});
    std::fs::write(&file, json!({"scrape_configs": [job]}).to_string())?;
    let flag = format!("--config.file={}", file.display());
    let start = || Node::start(&dir.path().join("data"), &[&flag]);

    let mut node = start()?;
    wait_for_targets(&mut node, &["127.0.0.1:1", "127.0.0.1:2"])?;
    let scrape_state = dir.path().join("data/scrape");
    node.wait_for_some("the list is saved", |_| {
        let mut names = std::fs::read_dir(&scrape_state)?.flatten();
        Ok(names.find(|file| file.file_name().to_string_lossy().starts_with("targets-")))
    })?;
    node.stop()?;

    *ports.lock() = BTreeMap::from([("b", 3)]);
    let mut node = start()?;
    wait_for_targets(&mut node, &["127.0.0.1:1", "127.0.0.1:3"])?;
    ports.lock().insert("b", 4);
    wait_for_targets(&mut node, &["127.0.0.1:1", "127.0.0.1:4"])?;
    ports.lock().insert("a", 5);
    wait_for_targets(&mut node, &["127.0.0.1:4", "127.0.0.1:5"])
}
