//! Runs the commands of the recovery page, of the runbooks and of the status, as they are written.
//! The nodes lack the admin API unless the step names it.

use std::collections::VecDeque;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testkit::eventually;
use testkit::node::binary_path;

use super::deployment::*;
use super::objects::{day_objects_in_directory, directory_config};
use crate::history::backup::ensure_error_message_contains;
use crate::history::support::*;

const BACKUPS: &str = "file:///backup/isobar";
const EXAMPLE_ID: &str = "5d1c0e7a93b2f648";

fn read_page(name: &str) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/operate");
    Ok(std::fs::read_to_string(path.join(name))?.replace("\\\n", ""))
}

/// Returns the commands in the code blocks of `text`.
fn block_commands(text: &str) -> impl Iterator<Item = String> {
    let lines = text.lines().map(|it| it.trim().trim_start_matches("$ "));
    (lines.filter(|line| line.starts_with("isobar "))).map(str::to_owned)
}

fn inline_commands(text: &str) -> impl Iterator<Item = String> {
    let spans = text.lines().flat_map(|it| it.split('`').skip(1).step_by(2));
    (spans.filter(|span| span.starts_with("isobar "))).map(str::to_owned)
}

/// Runs `command` in a shell on the machine of node `a`, and returns its output.
fn run(cluster: &Deployment, command: &str) -> Result<String> {
    let data = cluster.data_dir("a");
    let dir = data.parent().context("a directory")?;
    // The deployments of one test are side by side, and share their backups.
    let backups = dir
        .ancestors()
        .nth(2)
        .context("the test's directory")?
        .join("backups");
    let command = command.replace(BACKUPS, &format!("file://{}", backups.display()));
    let mut shell = Command::new("bash");
    shell.args([
        "-c",
        &format!("isobar() {{ \"$BINARY\" \"$@\"; }}; {command} 2>&1"),
    ]);
    shell.current_dir(dir).env("BINARY", binary_path());
    if let Some(node) = cluster.nodes.get("a") {
        shell.env("ISOBAR_SERVER", format!("http://{}", node.address));
    }
    let output = shell.envs(cluster.environment.clone()).output()?;
    let text = String::from_utf8(output.stdout)?;
    ensure!(output.status.success(), "{command}: {text}");
    Ok(text)
}

fn run_with_token(cluster: &Deployment, command: &str) -> Result<String> {
    run(
        cluster,
        &format!("ISOBAR_TOKEN_FILE=data/operator.token {command}"),
    )
}

/// The commands of one section of the recovery page.
struct Procedure(VecDeque<String>);

impl Procedure {
    fn read(title: &str) -> Result<Self> {
        let page = read_page("recovery.md")?;
        let (_, rest) = page
            .split_once(&format!("# {title}\n"))
            .context("the section")?;
        let section = rest.split("\n#").next().unwrap_or_default();
        Ok(Self(block_commands(section).collect()))
    }

    fn next(&mut self) -> Result<String> {
        self.0.pop_front().context("a further command")
    }

    /// Repeats the next command until it succeeds and prints `text`.
    fn expect(&mut self, cluster: &Deployment, text: &str) -> Result<String> {
        let command = self.next()?;
        eventually(&command, || {
            let output = run(cluster, &command)?;
            ensure!(output.contains(text), "no {text:?} in {output}");
            Ok(output)
        })
    }

    /// Repeats the next command until it fails with `text`.
    fn expect_failure(&mut self, cluster: &Deployment, text: &str) -> Result<()> {
        let command = self.next()?;
        eventually(&command, || {
            ensure_error_message_contains(run(cluster, &command), text)
        })
    }

    fn replace(&mut self, placeholder: &str, value: &str) {
        (self.0.iter_mut()).for_each(|command| *command = command.replace(placeholder, value));
    }

    fn finish(self) -> Result<()> {
        ensure!(self.0.is_empty(), "not run: {:?}", self.0);
        Ok(())
    }
}

fn at_default_flags(deployment: Result<Deployment>) -> Result<Deployment> {
    let mut deployment = deployment?;
    deployment.has_admin_api = false;
    Ok(deployment)
}

fn lose_nodes(cluster: &mut Deployment, names: &[&str]) -> Result<()> {
    for name in names {
        cluster.take_node(name)?.kill()?;
        std::fs::remove_dir_all(cluster.data_dir(name))?;
    }
    Ok(())
}

/// Starts one node with cold days in `dir/bucket` and a backup. Returns the results of queries.
fn start_with_bucket_and_backup(dir: &Path, history: &History) -> Result<(Deployment, Vec<Value>)> {
    let bucket = directory_config(&dir.join("bucket"));
    let mut node = Deployment::single_node(&dir.join("old"), &bucket)?;
    let expected = node.start_with_cold_history(history)?;
    run(&node, &format!("isobar tsdb backup {BACKUPS}"))?;
    node.has_admin_api = false;
    node.restart()?;
    node.wait_for_collections()?;
    Ok((node, expected))
}

#[test]
fn the_recovery_page_replaces_a_disk_and_recovers_a_quorum() -> Result<()> {
    let (dir, history) = (tempfile::tempdir()?, History::new(DAYS));
    let mut cluster = at_default_flags(Deployment::cluster(&dir.path().join("eu"), &Value::Null))?;
    let expected = cluster.start_with_history(&history)?;

    let mut steps = Procedure::read("A disk or a node")?;
    lose_nodes(&mut cluster, &["b"])?;
    steps.expect(&cluster, "1 unreachable; 2 shards, 0 without leader")?;
    steps.expect(&cluster, "b is considered lost")?;
    cluster.start(&["b"])?;
    steps.expect(&cluster, "(healthy): 3 nodes")?;
    steps.finish()?;
    cluster.verify_results(&history, &expected)?;

    let mut steps = Procedure::read("A quorum")?;
    let plan = steps.0[0].clone();
    lose_nodes(&mut cluster, &["b", "c"])?;
    steps.expect_failure(&cluster, "Nothing was changed")?;
    steps.expect(&cluster, "all shards have a quorum")?;
    steps.finish()?;
    cluster.start(&["b", "c"])?;
    cluster.verify_results(&history, &expected)?;

    let mut steps = Procedure::read("A survivor that does not start")?;
    lose_nodes(&mut cluster, &["b", "c"])?;
    cluster.take_node("a")?.kill()?;
    cluster.spawn("a", &[])?;
    (cluster.nodes.get_mut("a").context("the survivor")?).wait_for_http()?;
    Procedure([plan].into()).expect_failure(&cluster, "has not finished starting")?;
    cluster.take_node("a")?.stop()?;
    steps.expect(&cluster, "node a is now a single-node cluster")?;
    steps.finish()?;
    cluster.start(&["a"])?;
    cluster.verify_results(&history, &expected)
}

#[test]
fn the_recovery_page_replaces_the_bucket_and_all_disks() -> Result<()> {
    let (dir, history) = (tempfile::tempdir()?, History::new(DAYS));
    let (mut old, expected) = start_with_bucket_and_backup(dir.path(), &history)?;

    let (mut steps, id) = (Procedure::read("The bucket")?, old.cluster_id()?);
    let (second, marker) = (dir.path().join("second"), format!("cold/{id}/marker"));
    let bucket = directory_config(&second);
    old.set_bucket(&bucket)?;
    steps.expect(&old, &format!("lacks {marker}"))?;
    ensure_error_message_contains(history.run_range_queries(old.node()), "is missing")?;
    std::fs::create_dir_all(second.join("cold").join(&id))?;
    std::fs::write(second.join(marker), "")?;
    steps.expect(&old, &format!("repaired {FILES} of {FILES}"))?;
    steps.finish()?;
    old.verify_results(&history, &expected)?;
    old.wait_for_collections()?;

    let mut steps = Procedure::read("All disks")?;
    lose_nodes(&mut old, &["a"])?;
    let mut restored = at_default_flags(Deployment::single_node(
        &dir.path().join("restored"),
        &bucket,
    ))?;
    steps.expect(&restored, "Z-")?;
    steps.expect(&restored, "repeat those deletions")?;
    restored.start(&["a"])?;
    let status = steps.expect(&restored, "This cluster was restored")?;
    steps.finish()?;
    restored.verify_results(&history, &expected)?;
    run_with_token(
        &restored,
        &inline_commands(&status).next().context("a remedy")?,
    )?;
    restored.wait_until("the hold has ended", |node| {
        Ok(!node
            .http_get("/api/v1/notifications")?
            .1
            .contains("was restored"))
    })?;
    restored.stop()?;

    let mut steps = Procedure::read("All disks and backups")?;
    let mut heir = at_default_flags(Deployment::single_node(&dir.path().join("heir"), &bucket))?;
    steps.expect_failure(&heir, &format!("--confirm={id}"))?;
    steps.replace(EXAMPLE_ID, &id);
    steps.expect(&heir, "repeat them")?;
    heir.configure_cold_storage(ON)?;
    heir.start(&["a"])?;
    steps.replace("NEW_ID", &heir.cluster_id()?);
    steps.expect(&heir, "now deletes the adopted objects")?;
    steps.finish()?;
    heir.verify_results_from_bucket(&history, &expected)?;

    // A move of only the cluster's own prefix leaves the adopted days behind, which no query has to find.
    let adopted = format!("were adopted, and are read from cold/{id}/");
    Procedure(["isobar cluster status".to_owned()].into()).expect(&heir, &adopted)?;
    let (third, own) = (dir.path().join("third"), heir.cluster_id()?);
    run(
        &heir,
        &format!("mkdir -p ../../third/cold && cp -r ../../second/cold/{own} ../../third/cold"),
    )?;
    ensure!(day_objects_in_directory(&third)?.is_empty());
    heir.set_bucket(&directory_config(&third))?;
    heir.wait_until("the days are missed", |node| {
        has_problem(node, "verification")
    })?;
    let verified = run(
        &heir,
        "isobar tsdb cold verify --objstore.config-file=bucket.yml",
    );
    ensure_error_message_contains(
        verified,
        &format!("{FILES} of {FILES} day files are missing"),
    )
}

#[test]
fn the_operator_token_cancels_a_deletion_but_starts_none() -> Result<()> {
    let (dir, history) = (tempfile::tempdir()?, History::new(DAYS));
    let mut node = at_default_flags(Deployment::single_node(
        &dir.path().join("eu"),
        &Value::Null,
    ))?;
    node.start_with_history(&history)?;
    for change in ["retention=1d", "retention-size=1KiB", "retention-delay=1m"] {
        let rejected = run_with_token(&node, &format!("isobar cluster settings {change}"));
        ensure_error_message_contains(rejected, ADMIN)?;
    }

    for flag in [
        "--storage.tsdb.retention.time=1d",
        "--storage.tsdb.retention.size=1KiB",
    ] {
        node.stop()?;
        node.spawn("a", &[flag])?;
        node.wait_until_healthy()?;
        let find_remedy = || -> Result<Option<String>> {
            let status = run(&node, "isobar cluster status")?;
            let pending = status
                .lines()
                .find(|line| line.contains("before then keeps them"));
            Ok(pending.and_then(|line| inline_commands(line).next()))
        };
        let remedy = eventually("a deletion is pending", || {
            find_remedy()?.context("no remedy")
        })?;
        run_with_token(&node, &remedy)?;
        eventually("it is cancelled", || {
            ensure!(find_remedy()?.is_none());
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn the_commands_of_the_runbooks_work_with_the_flags_that_their_step_names() -> Result<()> {
    /// These only name a command, or need other regions.
    const NAMES_ONLY: [&str; 6] = [
        "isobar check rules FILE",
        "isobar check web-config",
        "isobar federation definitions",
        "isobar federation status",
        "isobar tsdb check-bucket",
        "isobar tsdb import",
    ];
    let (dir, history) = (tempfile::tempdir()?, History::new(DAYS));
    let (mut default, _) = start_with_bucket_and_backup(dir.path(), &history)?;
    default.stop()?;
    default.spawn(
        "a",
        &[
            "--storage.tsdb.retention.size=100GiB",
            "--storage.tsdb.retention.time=15d",
        ],
    )?;
    default.wait_until_healthy()?;
    run(
        &default,
        "cp config.yml prometheus.yml && echo '{route: {receiver: r}, receivers: [{name: r}]}' > alertmanager.yml",
    )?;
    let backups = directory_config(&dir.path().join("admin-backups"));
    let mut admin = Deployment::single_node(&dir.path().join("admin"), &backups)?;
    admin.start(&["a"])?;

    let mut steps = vec![String::new()];
    for line in read_page("runbooks.md")?.lines() {
        let is_first = line.starts_with(|first: char| first == '#' || first.is_ascii_digit());
        steps.extend(is_first.then(String::new));
        *steps.last_mut().context("a step")? += &format!("{line}\n");
    }
    let (mut count, mut failures) = (0, Vec::new());
    for step in steps.iter().skip(2) {
        for command in block_commands(step).chain(inline_commands(step)) {
            let words = command.split(' ').take_while(|word| *word != "|");
            let words = words.filter(|word| *word != "--watch").map(|word| {
                match word.starts_with("--server=") {
                    true => "--server=$ISOBAR_SERVER",
                    false => word,
                }
            });
            let mut command = Vec::from_iter(words).join(" ");
            if NAMES_ONLY.contains(&command.as_str()) {
                command += " --help";
            }
            let node = if step.contains(ADMIN) {
                &admin
            } else {
                &default
            };
            failures.extend(run_with_token(node, &command).err());
            count += 1;
        }
    }
    ensure!(
        failures.is_empty() && count > 50,
        "{count} commands: {failures:#?}"
    );
    Ok(())
}
