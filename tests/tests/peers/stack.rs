//! Tests of the shipped Grafana dashboards and the Compose file, which run every panel query and
//! every command.

use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testkit::has_test_prerequisites;
use testkit::http::percent_encode;
use testkit::node::{LaunchOptions, Node};
use tests::packets::{self, PacketNetwork};
use tests::peer::script_path;
use tests::receivers::Receivers;
use tests::remote_write::{Series, Version, encode_remote_write_v1, send_write_request};

/// Metrics that only a cluster of several nodes exposes.
const MULTI_NODE_METRICS: [&str; 2] = [
    "isobar_peer_sent_bytes_total",
    "isobar_ingest_retries_total",
];

/// The data directory in the container image.
const CONTAINER_DATA_DIR: &str = "/var/lib/isobar";

fn run_command(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("running {command:?}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        text(&output.stderr)
    );
    Ok(text(&output.stdout))
}

fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

struct Panel {
    title: String,
    queries: Vec<String>,
    /// Whether the panel's queries return nothing on a healthy node, in which case it shows a
    /// placeholder text.
    may_be_empty: bool,
}

fn load_grafana_dashboard_panels() -> Result<Vec<Panel>> {
    let runbooks =
        std::fs::read_to_string(repository_path("docs/operate/runbooks.md"))?.to_lowercase();
    let mut panels = Vec::new();
    for file in std::fs::read_dir(repository_path("deploy/grafana"))? {
        let path = file?.path();
        let dashboard: Value = serde_json::from_str(&std::fs::read_to_string(&path)?)?;
        for panel in dashboard["panels"].as_array().context("panels")? {
            let title = format!(
                "{}: {}",
                path.display(),
                panel["title"].as_str().context("a title")?
            );
            for link in panel["links"].as_array().context("links")? {
                let url = link["url"].as_str().context("a URL")?;
                let anchor = url
                    .strip_prefix("${runbooks}")
                    .with_context(|| format!("{title}: {url}"))?;
                let heading = anchor
                    .strip_prefix('#')
                    .map_or("# ".to_owned(), |name| format!("\n## {name}\n"));
                ensure!(
                    runbooks.contains(&heading),
                    "{title}: docs/operate/runbooks.md has no section {anchor}"
                );
            }

            let defaults = &panel["fieldConfig"]["defaults"];
            ensure!(
                panel["description"].is_string(),
                "{title} has no description"
            );
            let queries = panel["targets"].as_array().context("targets")?.iter();
            let queries = queries
                .map(|target| target["expr"].as_str().map(str::to_owned))
                .collect::<Option<_>>();
            panels.push(Panel {
                queries: queries
                    .with_context(|| format!("{title} has a target without a query"))?,
                may_be_empty: defaults["noValue"] == "none" || defaults["noValue"] == "one node",
                title,
            });
        }
    }
    Ok(panels)
}

/// Replaces the variables in a query as Grafana does, for all nodes and a target that is scraped
/// every second.
fn substitute_grafana_variables(query: &str) -> String {
    query
        .replace("$instance", ".+")
        .replace("$__rate_interval", "5s")
}

/// Appends the metric names in a PromQL syntax tree to `found`.
fn collect_metric_names(tree: &Value, found: &mut Vec<String>) {
    match tree {
        Value::Object(fields) => {
            if fields
                .get("type")
                .is_some_and(|kind| kind == "vectorSelector" || kind == "matrixSelector")
            {
                found.extend(
                    fields
                        .get("name")
                        .and_then(Value::as_str)
                        .map(str::to_owned),
                );
            }
            fields
                .values()
                .for_each(|value| collect_metric_names(value, found));
        }
        Value::Array(values) => values
            .iter()
            .for_each(|value| collect_metric_names(value, found)),
        _ => {}
    }
}

/// Causes the errors that dashboard panels count: a rejected sample and rejected queries.
fn cause_write_and_query_errors(node: &Node) -> Result<()> {
    let now = node
        .query_value("vector(time()) * 1000", None)?
        .context("the time")?;
    #[allow(
        clippy::cast_possible_truncation,
        reason = "the current time in milliseconds fits"
    )]
    let timestamp = now as i64;
    let mut client = node.client();
    for (value, status) in [(1.0, 204), (2.0, 400)] {
        let body = encode_remote_write_v1(&[
            Series::from_labels(&[("__name__", "taken")]).with_float(timestamp, value)
        ]);
        let response = send_write_request(&mut client, Version::V1, None, &body)?;
        ensure!(
            response.status == status,
            "{}: {}",
            response.status,
            response.text
        );
    }

    for query in [
        "sum(",
        "isobar_replication_term%20*%20on()%20isobar_replication_term",
    ] {
        let (status, body) = node.http_get(&format!("/api/v1/query?query={query}"))?;
        ensure!((400..500).contains(&status), "{query}: {status} {body}");
    }
    Ok(())
}

#[test]
fn every_grafana_panel_query_returns_data() -> Result<()> {
    let panels = load_grafana_dashboard_panels()?;
    ensure!(panels.len() > 20, "{} panels", panels.len());

    let receivers = Receivers::start()?;
    receivers.set_status("/refused", 400);
    let dir = tempfile::tempdir()?;
    let write_file = |name: &str, text: String| std::fs::write(dir.path().join(name), text);
    let address = &receivers.address;
    write_file(
        "alertmanager.yml",
        format!(
            "route: {{receiver: all, group_wait: 0s}}\n\
             receivers: [{{name: all, webhook_configs: [{{url: 'http://{address}/taken'}}, {{url: 'http://{address}/refused'}}]}}]\n"
        ),
    )?;

    let config = dir.path().join("prometheus.yml");
    let rules = repository_path("deploy/rules/isobar.yml").canonicalize()?;
    let configuration = |target: &str| {
        format!(
            "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\n\
             rule_files: ['{}']\n\
             isobar: {{alertmanager_file: alertmanager.yml}}\n\
             alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{address}']}}]}}]}}\n\
             scrape_configs: [{{job_name: isobar, static_configs: [{{targets: [{target}]}}]}}]\n",
            rules.display()
        )
    };

    std::fs::write(&config, configuration(""))?;
    let mut node = Node::start(
        &dir.path().join("data"),
        &[&format!("--config.file={}", config.display())],
    )?;
    std::fs::write(&config, configuration(&format!("'{}'", node.address)))?;
    node.send_signal("HUP")?;
    node.wait_for_some("the node scrapes itself", |node| {
        node.query_value("isobar_replication_term{shard=\"1\"}", None)
    })?;
    cause_write_and_query_errors(&node)?;

    let metrics_reference = std::fs::read_to_string(repository_path("docs/reference/metrics.md"))?;
    let mut query_count = 0;
    for panel in &panels {
        for query in panel
            .queries
            .iter()
            .map(|query| substitute_grafana_variables(query))
        {
            let context = format!("{}: {query}", panel.title);
            let tree = node.get_api_data(&format!(
                "/api/v1/parse_query?query={}",
                percent_encode(&query)
            ))?;
            let mut metrics = Vec::new();
            collect_metric_names(&tree, &mut metrics);
            ensure!(!metrics.is_empty(), "{context} selects no metric");

            let mut needs_cluster = false;
            for metric in &metrics {
                let family = ["_bucket", "_count", "_sum"]
                    .iter()
                    .find_map(|end| metric.strip_suffix(end));
                let is_documented =
                    |name: &str| metrics_reference.contains(&format!("| `{name}` |"));
                let is_synthetic = ["up", "ALERTS"].contains(&metric.as_str());
                ensure!(
                    is_synthetic || is_documented(metric) || family.is_some_and(is_documented),
                    "{context}: undocumented metric {metric}?"
                );
                if MULTI_NODE_METRICS.contains(&metric.as_str()) {
                    needs_cluster = true;
                    continue;
                }
                node.wait_for_some(&format!("{context}: {metric} exists"), |node| {
                    node.query_value(&format!("count({metric})"), None)
                })?;
            }

            if !panel.may_be_empty && !needs_cluster {
                node.wait_for_some(&context, |node| {
                    Ok(node
                        .instant_query(&query, None)?
                        .as_array()
                        .filter(|series| !series.is_empty())
                        .map(Vec::len))
                })?;
            }
            query_count += 1;
        }
    }
    ensure!(query_count > panels.len(), "{query_count} queries");
    Ok(())
}

/// Reads a YAML file as JSON. Returns `None` if the Python packages are unavailable.
fn read_yaml(path: &Path) -> Result<Option<Value>> {
    let requirements = repository_path("deploy/helm/check/requirements.txt");
    let python = run_command(
        Command::new(script_path("install/python.sh"))
            .arg(requirements)
            .arg("helm"),
    );
    if !has_test_prerequisites(
        "peers",
        python.as_ref().err().map(|error| format!("{error:#}")),
    ) {
        return Ok(None);
    }
    let program =
        "import json, sys, yaml; json.dump(yaml.safe_load(open(sys.argv[1])), sys.stdout)";
    Ok(Some(serde_json::from_str(&run_command(
        Command::new(python?).args(["-c", program]).arg(path),
    )?)?))
}

/// Returns the mounts of a service: the directory or volume, and its path in the container.
fn compose_service_volume_mounts(service: &Value) -> Result<Vec<(String, String)>> {
    let list = service["volumes"].as_array().context("volumes")?.iter();
    let parts = list.map(|mount| {
        let (from, to) = mount.as_str()?.split_once(':')?;
        Some((from.to_owned(), to.trim_end_matches(":ro").to_owned()))
    });
    parts.collect::<Option<_>>().context("a mount of two parts")
}

#[test]
fn the_compose_file_starts_a_node_that_monitors_itself() -> Result<()> {
    let dir = repository_path("deploy/compose");
    let Some(compose) = read_yaml(&dir.join("compose.yml"))? else {
        return Ok(());
    };
    let services = compose["services"].as_object().context("services")?;
    for (name, service) in services {
        for (from, to) in compose_service_volume_mounts(service)? {
            let exists = if from.starts_with('.') {
                dir.join(&from).is_dir()
            } else {
                compose["volumes"]
                    .as_object()
                    .is_some_and(|volumes| volumes.contains_key(&from))
            };
            ensure!(exists, "{name} mounts {from} at {to}, which does not exist");
        }
    }

    // Grafana's provisioning refers to the node by its service name, and to the dashboards by their
    // mount path.
    let sources =
        read_yaml(&dir.join("grafana/datasources/isobar.yml"))?.context("data sources")?;
    for source in sources["datasources"].as_array().context("data sources")? {
        ensure!(source["url"] == "http://isobar:9090", "{source}");
    }

    let dashboards =
        read_yaml(&dir.join("grafana/dashboards/isobar.yml"))?.context("dashboards")?;
    let path = dashboards["providers"][0]["options"]["path"]
        .as_str()
        .context("a path")?;
    let mounted = compose_service_volume_mounts(&services["grafana"])?
        .into_iter()
        .find(|(_, to)| to == path);
    let (from, _) = mounted.with_context(|| format!("nothing is mounted at {path}"))?;
    let home =
        services["grafana"]["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"].as_str();
    let home = home
        .and_then(|home| home.strip_prefix(path))
        .context("a home dashboard")?;
    ensure!(
        dir.join(from).join(home.trim_start_matches('/')).is_file(),
        "there is no {home}"
    );

    if !has_test_prerequisites("root", packets::missing_network_namespace_prerequisite()) {
        return Ok(());
    }

    let temp_dir = tempfile::tempdir()?;
    let archive = crate::image::build_and_unpack(temp_dir.path())?;
    let service = &services["isobar"];
    let image = service["image"].as_str().context("an image")?;
    let version = image.strip_prefix("isobar:").context("a version")?;
    ensure!(
        archive.contains(&format!("isobar_{version}_")),
        "{image}, but `make image` makes {archive}"
    );

    // Prepare the mounts, arguments and hosts file that a container engine adds to the image.
    let pod = temp_dir.path().join("pod");
    let files = pod.join("files");
    for (from, to) in compose_service_volume_mounts(service)?
        .iter()
        .filter(|(_, to)| to != CONTAINER_DATA_DIR)
    {
        let target = files.join(to.trim_start_matches('/'));
        std::fs::create_dir_all(&target)?;
        run_command(
            Command::new("cp")
                .arg("-r")
                .arg(dir.join(from).join("."))
                .arg(target),
        )?;
    }

    let arguments = service["command"]
        .as_array()
        .context("a command")?
        .iter()
        .filter_map(Value::as_str);
    std::fs::write(
        pod.join("arguments"),
        arguments.collect::<Vec<_>>().join("\n"),
    )?;
    std::fs::write(pod.join("hosts"), "127.0.0.1 localhost\n")?;
    let volume = pod.join("volume");
    std::fs::create_dir_all(&volume)?;
    chown(&volume, Some(65532), Some(65532))?;

    let network = PacketNetwork::new(1)?;
    let mut options = network.launch_options(0);
    let arguments = [
        script_path("release/image-run.sh"),
        temp_dir.path().join("image"),
        pod,
    ];
    options
        .wrapper
        .extend(arguments.map(|word| word.display().to_string()));
    let mut node = Node::builder(&volume)
        .launch(&LaunchOptions {
            listen: None,
            ..options
        })
        .start()?;
    node.address = network.client_and_peer_addresses(0).0;

    node.wait_for_some("the node scrapes itself", |node| {
        node.query_value("isobar_cluster_members", None)
    })?;
    node.wait_for_some("the node's rules are evaluated", |node| {
        let recorded = node.query_value("job:up:ratio{job=\"isobar\"}", None)?;
        let watchdog = node.query_value("ALERTS{alertname=\"IsobarWatchdog\"}", None)?;
        Ok(recorded.zip(watchdog))
    })?;
    let receivers = node
        .client()
        .fetch_status_and_body("GET", "/api/v2/receivers", &[], &[])?;
    ensure!(
        receivers.0 == 200 && String::from_utf8_lossy(&receivers.1).contains("team"),
        "{receivers:?}"
    );
    let (status, log) = node.stop()?;
    ensure!(status.success(), "{status}: {}", log.join("\n"));
    Ok(())
}
