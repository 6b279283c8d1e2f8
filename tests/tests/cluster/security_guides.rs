//! Runs the steps of the security guides as they are printed, while samples are written: a first
//! secret, peer TLS, each rotation, and HTTPS.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use testkit::http::percent_encode;
use testkit::node::{LaunchOptions, Node, binary_path, free_loopback_address};
use tests::cluster::{poll_healthy, run_cluster_command};
use tests::launcher::Launcher;
use tests::oracle::Writer;

const PEER_GUIDE: &str = include_str!("../../../docs/operate/peer-security.md");
const WEB_GUIDE: &str = include_str!("../../../docs/operate/security.md");
/// The number of series in each write request.
const SERIES: u64 = 60;

/// Returns all code blocks of a section, without their indentation.
fn code_blocks<const N: usize>(guide: &str, heading: &str) -> Result<[String; N]> {
    let mut sections = guide.split("\n## ");
    let section = sections.find(|it| it.lines().next() == Some(heading));
    let parts = section.context(heading.to_owned())?.split("```");
    let unindent = |block: &str| {
        let lines = block.lines().skip(1);
        Vec::from_iter(lines.map(|line| line.strip_prefix("   ").unwrap_or(line))).join("\n")
    };
    let blocks = Vec::from_iter(parts.skip(1).step_by(2).map(unindent));
    (blocks.try_into()).map_err(|blocks| anyhow!("{heading}: expected {N} blocks: {blocks:?}"))
}

/// Runs `block` in `dir`, and returns its output.
fn run_block(dir: &Path, block: &str) -> Result<String> {
    let output = Command::new("bash")
        .args(["-ec", &format!("isobar() {{ \"$0\" \"$@\"; }}\n{block}")])
        .arg(std::path::absolute(binary_path())?)
        .current_dir(dir)
        .output()?;
    ensure!(output.status.success(), "{block}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the flags of a block that starts a node.
fn flags_of(block: &str) -> Result<Vec<&str>> {
    let flags = block.strip_prefix("isobar ").context("a node's command")?;
    Ok(flags.split_whitespace().filter(|it| *it != "\\").collect())
}

/// A sender that writes to several nodes in turn, and retries as Prometheus does.
struct Load {
    stop: Sender<()>,
    thread: JoinHandle<Writer>,
}

impl Load {
    fn start(addresses: Vec<String>) -> Self {
        let (stop, stopped) = channel();
        let thread = std::thread::spawn(move || {
            let mut writer = Writer::new(1, SERIES);
            for address in addresses.iter().cycle() {
                // The writer records the outcome, and retries it with the next node.
                let _ = writer.retry_or_send_next_write(address);
                if stopped.recv_timeout(Duration::from_millis(200))
                    != Err(RecvTimeoutError::Timeout)
                {
                    break;
                }
            }
            writer
        });
        Self { stop, thread }
    }

    fn finish(self) -> Result<Writer> {
        drop(self.stop);
        let writer = (self.thread.join()).map_err(|_| anyhow!("the writer panicked"))?;
        ensure!(writer.acked_write_count() > 0, "{writer:?}");
        ensure!(writer.request_history().rejections.is_empty(), "{writer:?}");
        Ok(writer)
    }
}

fn wait_for_acknowledged_write(node: &mut Node, writer: &mut Writer) -> Result<()> {
    node.wait_for_some("the node acknowledges a write", |node| {
        Ok((writer.retry_or_send_next_write(&node.address)?.status == 204).then_some(()))
    })
}

/// The working directory of a node, and the addresses that it keeps across restarts.
struct Machine {
    name: &'static str,
    dir: PathBuf,
    address: String,
    peer_address: String,
}

impl Machine {
    fn new(parent: &Path, name: &'static str) -> Result<Self> {
        std::fs::create_dir(parent.join(name))?;
        Ok(Self {
            name,
            dir: parent.join(name),
            address: free_loopback_address()?,
            peer_address: free_loopback_address()?,
        })
    }

    fn spawn(&self, flags: &[impl AsRef<str>]) -> Result<Node> {
        let launch = LaunchOptions {
            listen: Some((self.address.clone(), self.peer_address.clone())),
            ..LaunchOptions::default()
        };
        Node::builder(&self.dir.join("data"))
            .launch(&launch)
            .flags(flags)
            .spawn()
    }

    fn start(&self, flags: &[impl AsRef<str>]) -> Result<Node> {
        let mut node = self.spawn(flags)?;
        node.wait_until_ready()?;
        Ok(node)
    }
}

/// Three nodes, and the directory in which their operator creates files.
struct Site {
    desk: PathBuf,
    machines: Vec<Machine>,
    nodes: Vec<Node>,
    probe: Writer,
}

impl Site {
    fn start(desk: &Path) -> Result<Self> {
        let machines = ["a", "b", "c"].map(|name| Machine::new(desk, name));
        let mut site = Self {
            desk: desk.to_owned(),
            machines: machines.into_iter().collect::<Result<_>>()?,
            nodes: Vec::new(),
            probe: Writer::new(2, SERIES),
        };
        for machine in &site.machines {
            site.nodes.push(machine.spawn(&site.flags(machine, &[]))?);
        }
        site.nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
        site.nodes[0].wait_for_some("the cluster is healthy", poll_healthy)?;
        Ok(site)
    }

    fn flags(&self, machine: &Machine, printed: &[&str]) -> Vec<String> {
        let peers = Vec::from_iter(self.machines.iter().map(|it| it.peer_address.as_str()));
        let common = ["--cluster.shards=3", "--web.enable-admin-api"];
        let cluster = Launcher::new(&self.desk, &common);
        let mut flags = cluster.member(machine.name).join(&peers).flags;
        flags.retain(|flag| !printed.contains(&flag.as_str()));
        flags.extend(printed.iter().map(|flag| (*flag).to_owned()));
        flags
    }

    fn copy_to_all(&self, files: &str) -> Result<()> {
        let copy =
            |machine: &Machine| run_block(&self.desk, &format!("cp {files} {}", machine.name));
        self.machines.iter().try_for_each(|it| copy(it).map(drop))
    }

    fn check_writes(&mut self) -> Result<()> {
        (self.nodes.iter_mut())
            .try_for_each(|node| wait_for_acknowledged_write(node, &mut self.probe))
    }

    /// Restarts one node at a time with the command in `block`, after which each must warn if and
    /// only if it is in transition.
    fn restart_all(&mut self, block: &str, warning: &str) -> Result<()> {
        let is_in_transition = block.contains("--cluster.transition");
        for index in 0..self.machines.len() {
            self.nodes.remove(index).stop()?;
            self.check_writes()?;
            let machine = &self.machines[index];
            let mut node = machine.start(&self.flags(machine, &flags_of(block)?))?;
            node.wait_for_some("the cluster is healthy", poll_healthy)?;

            let warns = [
                node.read_log().iter().any(|line| line.contains(warning)),
                run_cluster_command(&node, &["status"])?.contains(warning),
                (node.http_get("/metrics")?.1).contains("isobar_peer_transition_active 1"),
            ];
            ensure!(warns == [is_in_transition; 3], "{block}: {warns:?}");
            self.nodes.insert(index, node);
        }
        self.check_writes()
    }

    /// Runs `block` on one node at a time, and waits until that node logs `expected`.
    fn run_on_all(&mut self, block: &str, expected: &str) -> Result<()> {
        for index in 0..self.machines.len() {
            self.nodes[index].read_log();
            run_block(&self.machines[index].dir, block)?;
            self.nodes[index].wait_for_log(expected)?;
            self.check_writes()?;
        }
        Ok(())
    }
}

#[test]
fn a_cluster_gets_and_rotates_its_secret_and_certificates_under_load() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let desk = dir.path();
    let mut site = Site::start(desk)?;
    let load = Load::start(site.machines.iter().map(|it| it.address.clone()).collect());
    let [create_secret, create_ca, issue, _] = code_blocks(PEER_GUIDE, "Setup")?;

    run_block(desk, &create_secret)?;
    site.copy_to_all("cluster.secret")?;
    for block in code_blocks::<2>(PEER_GUIDE, "Add a secret to a running cluster")? {
        site.restart_all(&block, "still admits nodes without the secret")?;
    }

    run_block(desk, &create_ca)?;
    run_block(desk, &issue)?;
    site.copy_to_all("ca.pem node.pem node.key")?;
    for block in code_blocks::<2>(PEER_GUIDE, "Turn on TLS in a running cluster")? {
        site.restart_all(&block, "still admits plain text")?;
    }

    let (install, reloaded) = (
        "cp ../node.pem ../node.key .",
        "reloaded the peer certificate files",
    );
    run_block(desk, &issue.replace("DNS:eu", "DNS:us"))?;
    site.run_on_all(install, "certificate is valid for us, not eu")?;
    run_block(desk, &issue)?;
    site.run_on_all(install, reloaded)?;

    let [add_ca, remove_ca] = code_blocks(PEER_GUIDE, "Rotate certificates")?;
    let with_new_ca = |block: &str| block.replace(" ca.", " new-ca.");
    run_block(desk, &with_new_ca(&create_ca))?;
    site.copy_to_all("new-ca.pem")?;
    site.run_on_all(&add_ca, reloaded)?;
    run_block(desk, &with_new_ca(&issue))?;
    site.run_on_all(install, reloaded)?;
    site.run_on_all(&remove_ca, reloaded)?;

    // This comes last because it closes all connections, and so tries the new certificates. One
    // node's file lacks the final newline, as when a secret store has written it.
    let [create, add, remove] = code_blocks(PEER_GUIDE, "Rotate the secret")?;
    let reloaded = "reloaded the cluster secret file";
    run_block(&site.machines[0].dir, "truncate -s -1 cluster.secret")?;
    site.nodes[0].wait_for_log(reloaded)?;
    run_block(desk, &create)?;
    site.copy_to_all("new.secret")?;
    site.run_on_all(&add, reloaded)?;
    site.run_on_all(&remove, reloaded)?;

    site.nodes[0].wait_for_some("the cluster is healthy", poll_healthy)?;
    let writer = load.finish()?;
    for node in &site.nodes {
        writer.check_stored_samples(node)?;
        site.probe.check_stored_samples(node)?;
    }
    Ok(())
}

#[test]
fn a_node_switches_to_https_without_losing_the_samples_of_its_sender() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (central, edge) = (
        Machine::new(dir.path(), "central")?,
        Machine::new(dir.path(), "edge")?,
    );
    let guide = WEB_GUIDE.replace(
        "localhost:9090",
        &central.address.replace("127.0.0.1", "localhost"),
    );
    let [prepare, sender_config, restart, check] =
        code_blocks(&guide, "Switch a running node to HTTPS")?;

    let plain = ["--config.file=/dev/null"];
    let node = central.start(&plain)?;
    let config = edge.dir.join("agent.yml");
    let url = format!("http://{}/api/v1/write", central.address);
    std::fs::write(
        &config,
        format!("remote_write: [{{name: central, url: '{url}'}}]"),
    )?;
    let mut agent = edge.start(&["--agent", "--config.file=agent.yml"])?;
    let load = Load::start(vec![edge.address.clone()]);
    let mut probe = Writer::new(2, SERIES);
    wait_for_acknowledged_write(&mut agent, &mut probe)?;

    run_block(&central.dir, &prepare)?;
    run_block(&central.dir, "cp server.crt ../edge")?;
    std::fs::write(&config, sender_config)?;
    agent.send_signal("HUP")?;
    agent.wait_for_log("failed to send batch; retrying")?;
    wait_for_acknowledged_write(&mut agent, &mut probe)?;

    node.stop()?;
    let mut node = central.start(&[&plain[..], &flags_of(&restart)?].concat())?;
    ensure!(run_block(&central.dir, &check)?.contains("Ready"));
    let mut writer = load.finish()?;
    // This also retries the last request, if its outcome is unknown.
    wait_for_acknowledged_write(&mut agent, &mut writer)?;

    let sent = (writer.acked_write_count() + probe.acked_write_count()) as u64 * SERIES;
    let query = percent_encode("sum(count_over_time(oracle[3h]))");
    let count = check.replace("/-/ready", &format!("/api/v1/query?query={query}"));
    node.wait_for_some("all samples arrive", |_| {
        let response = run_block(&central.dir, &count)?;
        ensure!(
            response.contains(&format!("\"{sent}\"")),
            "{sent} were sent: {response}"
        );
        Ok(Some(()))
    })
}
