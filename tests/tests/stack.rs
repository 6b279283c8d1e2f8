//! Grafana's dashboards and the Compose file: every panel query and every command is run.

use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use benches::http::encoded;
use serde_json::Value;
use tests::cluster::PATIENCE;
use tests::node::{Launch, Node, binary};
use tests::packets::{self, Packets};
use tests::peer::script;
use tests::receivers::Receivers;
use tests::remote_write::{Series, Version, body_v1, send};
use tests::tier;

/// What only a cluster of several nodes has.
const OF_SEVERAL: [&str; 2] = ["isobar_peer_sent_bytes_total", "isobar_ingest_retries_total"];

/// Where the image has its data.
const VOLUME: &str = "/var/lib/isobar";

fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("running {command:?}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    ensure!(output.status.success(), "{command:?}: {}", text(&output.stderr));
    Ok(text(&output.stdout))
}

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

struct Panel {
    title: String,
    queries: Vec<String>,
    /// Whether its queries give nothing in good times, for which it has a text.
    may_be_empty: bool,
}

fn panels() -> Result<Vec<Panel>> {
    let runbooks = std::fs::read_to_string(repository("docs/operate/runbooks.md"))?.to_lowercase();
    let mut panels = Vec::new();
    for file in std::fs::read_dir(repository("deploy/grafana"))? {
        let path = file?.path();
        let board: Value = serde_json::from_str(&std::fs::read_to_string(&path)?)?;
        for panel in board["panels"].as_array().context("panels")? {
            let title = format!("{}: {}", path.display(), panel["title"].as_str().context("a title")?);
            for link in panel["links"].as_array().context("links")? {
                let url = link["url"].as_str().context("a URL")?;
                let anchor = url.strip_prefix("${runbooks}").with_context(|| format!("{title}: {url}"))?;
                let heading =
                    anchor.strip_prefix('#').map_or("# ".to_owned(), |name| format!("\n## {name}\n"));
                ensure!(
                    runbooks.contains(&heading),
                    "{title}: docs/operate/runbooks.md has no section {anchor}"
                );
            }
            let defaults = &panel["fieldConfig"]["defaults"];
            ensure!(panel["description"].is_string(), "{title} does not say what it shows");
            let queries = panel["targets"].as_array().context("targets")?.iter();
            let queries =
                queries.map(|target| target["expr"].as_str().map(str::to_owned)).collect::<Option<_>>();
            panels.push(Panel {
                queries: queries.with_context(|| format!("{title} has a target without a query"))?,
                may_be_empty: defaults["noValue"] == "none" || defaults["noValue"] == "one node",
                title,
            });
        }
    }
    Ok(panels)
}

/// The query as Grafana sends it, for all nodes and a target that is scraped every second.
fn filled_in(query: &str) -> String {
    query.replace("$instance", ".+").replace("$__rate_interval", "5s")
}

/// The names of the metrics in a syntax tree.
fn names(tree: &Value, found: &mut Vec<String>) {
    match tree {
        Value::Object(fields) => {
            if fields.get("type").is_some_and(|kind| kind == "vectorSelector" || kind == "matrixSelector") {
                found.extend(fields.get("name").and_then(Value::as_str).map(str::to_owned));
            }
            fields.values().for_each(|value| names(value, found));
        }
        Value::Array(values) => values.iter().for_each(|value| names(value, found)),
        _ => {}
    }
}

/// Something of everything that panels count: alerts that somebody takes and somebody does not, a sample and a query that are
/// refused.
fn make_trouble(node: &Node) -> Result<()> {
    let now = node.value("vector(time()) * 1000", None)?.context("the time")?;
    #[allow(clippy::cast_possible_truncation, reason = "milliseconds of today")]
    let at = now as i64;
    let mut client = node.client();
    for (value, status) in [(1.0, 204), (2.0, 400)] {
        let body = body_v1(&[Series::of(&[("__name__", "taken")]).float(at, value)]);
        let answer = send(&mut client, Version::V1, None, &body)?;
        ensure!(answer.status == status, "{}: {}", answer.status, answer.text);
    }
    for query in ["sum(", "isobar_replication_term%20*%20on()%20isobar_replication_term"] {
        let (status, body) = node.get(&format!("/api/v1/query?query={query}"))?;
        ensure!((400..500).contains(&status), "{query}: {status} {body}");
    }
    Ok(())
}

#[test]
fn every_panel_has_an_answer() -> Result<()> {
    let panels = panels()?;
    ensure!(panels.len() > 20, "{} panels", panels.len());
    let receivers = Receivers::start()?;
    receivers.refuse("/refused", 400);
    let folder = tempfile::tempdir()?;
    let file = |name: &str, text: String| std::fs::write(folder.path().join(name), text);
    let at = &receivers.address;
    file(
        "alertmanager.yml",
        format!(
            "route: {{receiver: all, group_wait: 0s}}\n\
             receivers: [{{name: all, webhook_configs: [{{url: 'http://{at}/taken'}}, {{url: 'http://{at}/refused'}}]}}]\n"
        ),
    )?;
    let config = folder.path().join("prometheus.yml");
    let rules = repository("deploy/rules/isobar.yml").canonicalize()?;
    let configuration = |target: &str| {
        format!(
            "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\n\
             rule_files: ['{}']\n\
             isobar: {{alertmanager_file: alertmanager.yml}}\n\
             alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{at}']}}]}}]}}\n\
             scrape_configs: [{{job_name: isobar, static_configs: [{{targets: [{target}]}}]}}]\n",
            rules.display()
        )
    };
    std::fs::write(&config, configuration(""))?;
    let mut node =
        Node::start(&folder.path().join("data"), &[&format!("--config.file={}", config.display())])?;
    std::fs::write(&config, configuration(&format!("'{}'", node.address)))?;
    node.signal("HUP")?;
    node.eventually(PATIENCE, "it scrapes itself", |node| {
        node.value("isobar_replication_term{shard=\"1\"}", None)
    })?;
    make_trouble(&node)?;

    let listed = std::fs::read_to_string(repository("docs/reference/metrics.md"))?;
    let mut asked = 0;
    for panel in &panels {
        for query in panel.queries.iter().map(|query| filled_in(query)) {
            let about = format!("{}: {query}", panel.title);
            let tree = node.api(&format!("/api/v1/parse_query?query={}", encoded(&query)))?;
            let mut metrics = Vec::new();
            names(&tree, &mut metrics);
            ensure!(!metrics.is_empty(), "{about} asks for nothing");
            let mut several = false;
            for metric in &metrics {
                let family = ["_bucket", "_count", "_sum"].iter().find_map(|end| metric.strip_suffix(end));
                let known = |name: &str| listed.contains(&format!("| `{name}` |"));
                let made = ["up", "ALERTS"].contains(&metric.as_str());
                ensure!(made || known(metric) || family.is_some_and(known), "{about}: what is {metric}?");
                if OF_SEVERAL.contains(&metric.as_str()) {
                    several = true;
                    continue;
                }
                node.eventually(PATIENCE, &format!("{about}: {metric} is there"), |node| {
                    node.value(&format!("count({metric})"), None)
                })?;
            }
            if !panel.may_be_empty && !several {
                node.eventually(PATIENCE, &about, |node| {
                    Ok(node.query(&query, None)?.as_array().filter(|answer| !answer.is_empty()).map(Vec::len))
                })?;
            }
            asked += 1;
        }
    }
    ensure!(asked > panels.len(), "{asked} queries");
    Ok(())
}

/// A YAML file as JSON, or `None` where Python's packages cannot be had.
fn yaml(path: &Path) -> Result<Option<Value>> {
    let requirements = repository("deploy/helm/check/requirements.txt");
    let python = run(Command::new(script("python.sh")).arg(requirements).arg("helm"));
    if !tier("peers", python.as_ref().err().map(|error| format!("{error:#}"))) {
        return Ok(None);
    }
    let program = "import json, sys, yaml; json.dump(yaml.safe_load(open(sys.argv[1])), sys.stdout)";
    Ok(Some(serde_json::from_str(&run(Command::new(python?).args(["-c", program]).arg(path))?)?))
}

/// What a service mounts: the folder or volume, and its place in the container.
fn mounts(service: &Value) -> Result<Vec<(String, String)>> {
    let list = service["volumes"].as_array().context("volumes")?.iter();
    let parts = list.map(|mount| {
        let (from, to) = mount.as_str()?.split_once(':')?;
        Some((from.to_owned(), to.trim_end_matches(":ro").to_owned()))
    });
    parts.collect::<Option<_>>().context("a mount of two parts")
}

#[test]
fn the_compose_file_starts_a_node_that_watches_itself() -> Result<()> {
    let folder = repository("deploy/compose");
    let Some(compose) = yaml(&folder.join("compose.yml"))? else { return Ok(()) };
    let services = compose["services"].as_object().context("services")?;
    for (name, service) in services {
        for (from, to) in mounts(service)? {
            let there = if from.starts_with('.') {
                folder.join(&from).is_dir()
            } else {
                compose["volumes"].as_object().is_some_and(|volumes| volumes.contains_key(&from))
            };
            ensure!(there, "{name} mounts {from} at {to}, which is not there");
        }
    }
    // Grafana finds the node by its service's name, and the dashboards where they are mounted.
    let sources = yaml(&folder.join("grafana/datasources/isobar.yml"))?.context("data sources")?;
    for source in sources["datasources"].as_array().context("data sources")? {
        ensure!(source["url"] == "http://isobar:9090", "{source}");
    }
    let boards = yaml(&folder.join("grafana/dashboards/isobar.yml"))?.context("dashboards")?;
    let path = boards["providers"][0]["options"]["path"].as_str().context("a path")?;
    let mounted = mounts(&services["grafana"])?.into_iter().find(|(_, to)| to == path);
    let (from, _) = mounted.with_context(|| format!("nothing is mounted at {path}"))?;
    let home = services["grafana"]["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"].as_str();
    let home = home.and_then(|home| home.strip_prefix(path)).context("a first page")?;
    ensure!(folder.join(from).join(home.trim_start_matches('/')).is_file(), "there is no {home}");

    if !tier("root", packets::missing()) {
        return Ok(());
    }
    let temporary = tempfile::tempdir()?;
    let archive = run(Command::new(script("image.sh")).arg(binary()).arg(temporary.path()))?;
    let service = &services["isobar"];
    let image = service["image"].as_str().context("an image")?;
    let version = image.strip_prefix("isobar:").context("a version")?;
    ensure!(archive.contains(&format!("isobar_{version}_")), "{image}, but `make image` makes {archive}");
    run(Command::new(script("image-run.sh")).args(["unpack", &archive]).arg(temporary.path().join("image")))?;

    // What an engine adds to the image.
    let pod = temporary.path().join("pod");
    let files = pod.join("files");
    for (from, to) in mounts(service)?.iter().filter(|(_, to)| to != VOLUME) {
        let place = files.join(to.trim_start_matches('/'));
        std::fs::create_dir_all(&place)?;
        run(Command::new("cp").arg("-r").arg(folder.join(from).join(".")).arg(place))?;
    }
    let words = service["command"].as_array().context("a command")?.iter().filter_map(Value::as_str);
    std::fs::write(pod.join("arguments"), words.collect::<Vec<_>>().join("\n"))?;
    std::fs::write(pod.join("hosts"), "127.0.0.1 localhost\n")?;
    let volume = pod.join("volume");
    std::fs::create_dir_all(&volume)?;
    chown(&volume, Some(65532), Some(65532))?;

    let network = Packets::new(1)?;
    let mut how = network.launch(0);
    let words = [script("image-run.sh"), temporary.path().join("image"), pod];
    how.under.extend(words.map(|word| word.display().to_string()));
    let mut node = Node::launch(&volume, &[], &Launch { listen: None, ..how })?;
    node.wait_until_ready()?;
    node.address = network.addresses(0).0;
    node.eventually(PATIENCE, "it scrapes itself", |node| node.value("isobar_cluster_members", None))?;
    node.eventually(PATIENCE, "its rules are evaluated", |node| {
        let recorded = node.value("job:up:ratio{job=\"isobar\"}", None)?;
        let own = node.value("ALERTS{alertname=\"IsobarWatchdog\"}", None)?;
        Ok(recorded.zip(own))
    })?;
    let receivers = node.client().request("GET", "/api/v2/receivers", &[], &[])?;
    ensure!(receivers.0 == 200 && String::from_utf8_lossy(&receivers.1).contains("team"), "{receivers:?}");
    let (status, log) = node.stop()?;
    ensure!(status.success(), "{status}: {}", log.join("\n"));
    Ok(())
}
