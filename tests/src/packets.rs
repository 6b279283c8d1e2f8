//! A network for packet-level faults: each node has its own namespace on a bridge, with rules that
//! drop some or all packets from other nodes. Needs root, `ip` and `nft`. Clients connect from
//! outside and are not affected.

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;
use testkit::node::LaunchOptions;

/// The client port and the peer port of a node in its namespace.
const PORTS: (u16, u16) = (9090, 9095);
/// The last octet of the first node's IP address. The bridge's address ends in 1.
const FIRST_NODE_OCTET: u8 = 10;

/// Returns the prerequisite for network namespaces that this machine lacks, if any.
pub fn missing_network_namespace_prerequisite() -> Option<String> {
    if let Some(tool) = ["ip", "nft"]
        .iter()
        .find(|tool| run_command(&[tool, "-V"], None).is_err())
    {
        return Some(format!("it needs {tool}"));
    }
    let tried = PacketNetwork::new(1).and_then(|packets| packets.set_packet_loss(0, 50));
    tried
        .err()
        .map(|error| format!("it needs network namespaces with nftables: {error:#}"))
}

/// The network namespaces of a cluster's nodes and the bridge between them. They are removed on
/// drop.
#[derive(Debug)]
pub struct PacketNetwork {
    /// The name of the bridge, and the prefix of all other names. Interface names have at most 15
    /// bytes.
    name: String,
    subnet: [u8; 3],
    nodes: usize,
    /// The temporary directory that holds the cluster secret file.
    dir: TempDir,
}

fn run_command(command_line: &[&str], input: Option<&str>) -> Result<String> {
    let (program, arguments) = command_line.split_first().context("a program")?;
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("running {program}"))?;
    if let (Some(input), Some(mut stdin)) = (input, child.stdin.take()) {
        stdin.write_all(input.as_bytes())?;
    }

    let output = child.wait_with_output()?;
    ensure!(
        output.status.success(),
        "{}: {}",
        command_line.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl PacketNetwork {
    /// Creates namespaces for `nodes` nodes, which can reach each other and the test's own
    /// namespace.
    pub fn new(nodes: usize) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let pid = std::process::id();

        // Use a separate subnet, because other tests may run on this machine at the same time.
        let subnet_index = (pid.wrapping_mul(31) + number) % (1 << 14);
        let network = Self {
            name: format!("ib{pid:x}{number}"),
            subnet: [10, 64 | (subnet_index >> 8) as u8, subnet_index as u8],
            nodes,
            dir: tempfile::tempdir()?,
        };
        std::fs::write(
            network.dir.path().join("secret"),
            "a secret of the tests, long enough",
        )?;

        let bridge = &network.name;
        let ip = |line: &str| {
            run_command(
                &["ip"]
                    .into_iter()
                    .chain(line.split(' '))
                    .collect::<Vec<_>>(),
                None,
            )
        };
        ip(&format!("link add {bridge} type bridge"))?;
        ip(&format!(
            "addr add {}/24 dev {bridge}",
            network.host_address(1)
        ))?;
        ip(&format!("link set {bridge} up"))?;

        for index in 0..nodes {
            let namespace = network.namespace_name(index);
            let link = format!("{bridge}{}", (b'a' + index as u8) as char);
            ip(&format!("netns add {namespace}"))?;
            ip(&format!(
                "link add {link} type veth peer name eth0 netns {namespace}"
            ))?;
            ip(&format!("link set {link} master {bridge} up"))?;
            ip(&format!(
                "-n {namespace} addr add {}/24 dev eth0",
                network.node_ip(index)
            ))?;
            ip(&format!("-n {namespace} link set eth0 up"))?;
            ip(&format!("-n {namespace} link set lo up"))?;
        }
        Ok(network)
    }

    fn host_address(&self, last_octet: u8) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, last_octet)
    }

    fn node_ip(&self, index: usize) -> Ipv4Addr {
        self.host_address(FIRST_NODE_OCTET + index as u8)
    }

    fn namespace_name(&self, index: usize) -> String {
        format!("{}n{index}", self.name)
    }

    /// Returns the client address and the peer address of a node.
    pub fn client_and_peer_addresses(&self, index: usize) -> (String, String) {
        let node = self.node_ip(index);
        (format!("{node}:{}", PORTS.0), format!("{node}:{}", PORTS.1))
    }

    /// Returns the flags that nodes need to listen on non-loopback addresses.
    pub(crate) fn node_flags(&self) -> Vec<String> {
        let secret = self.dir.path().join("secret");
        vec![
            "--cluster.insecure".to_owned(),
            "--web.anonymous-roles=admin".to_owned(),
            format!("--cluster.secret-file={}", secret.display()),
        ]
    }

    /// Returns the launch options that start a node in its namespace.
    pub fn launch_options(&self, index: usize) -> LaunchOptions {
        let wrapper = ["ip", "netns", "exec", &self.namespace_name(index)]
            .map(str::to_owned)
            .to_vec();
        LaunchOptions {
            wrapper,
            listen: Some(self.client_and_peer_addresses(index)),
            ..LaunchOptions::default()
        }
    }

    /// Makes a node drop `percent` percent of the packets from other nodes.
    pub fn set_packet_loss(&self, index: usize, percent: u8) -> Result<()> {
        self.install_drop_rules(
            index,
            &format!(
                "ip saddr {} numgen random mod 100 < {percent}",
                self.node_address_range()
            ),
            "",
        )
    }

    /// Drops all packets between a node and the others, in both directions.
    pub fn isolate_node(&self, index: usize) -> Result<()> {
        let others = self.node_address_range();
        self.install_drop_rules(
            index,
            &format!("ip saddr {others}"),
            &format!("ip daddr {others} drop;"),
        )
    }

    /// Returns the address range of all nodes, in nftables syntax.
    fn node_address_range(&self) -> String {
        format!(
            "{}-{}",
            self.node_ip(0),
            self.node_ip(self.nodes.max(2) - 1)
        )
    }

    fn install_drop_rules(&self, index: usize, input_match: &str, output_rule: &str) -> Result<()> {
        let rules = format!(
            "table inet faults {{\n\
             chain arriving {{ type filter hook input priority 0; iif \"eth0\" {input_match} counter drop; }}\n\
             chain leaving {{ type filter hook output priority 0; {output_rule} }}\n}}\n"
        );
        run_command(
            &[
                "ip",
                "netns",
                "exec",
                &self.namespace_name(index),
                "nft",
                "-f",
                "-",
            ],
            Some(&rules),
        )
        .map(|_| ())
    }

    /// Returns the number of incoming packets that a node's rules have dropped.
    pub fn dropped_packets(&self, index: usize) -> Result<u64> {
        let text = run_command(
            &[
                "ip",
                "netns",
                "exec",
                &self.namespace_name(index),
                "nft",
                "list",
                "table",
                "inet",
                "faults",
            ],
            None,
        )?;
        let count = text
            .split("counter packets ")
            .nth(1)
            .and_then(|rest| rest.split(' ').next());
        Ok(count.context("a rule that counts")?.parse()?)
    }

    /// Removes the rules that drop a node's packets.
    pub fn remove_drop_rules(&self, index: usize) -> Result<()> {
        let line = [
            "ip",
            "netns",
            "exec",
            &self.namespace_name(index),
            "nft",
            "delete",
            "table",
            "inet",
            "faults",
        ];
        run_command(&line, None).map(|_| ())
    }
}

impl Drop for PacketNetwork {
    fn drop(&mut self) {
        // Errors are ignored because setup may have been incomplete. Deleting a namespace also
        // deletes its links.
        for index in 0..self.nodes {
            let _ = run_command(&["ip", "netns", "del", &self.namespace_name(index)], None);
        }
        let _ = run_command(&["ip", "link", "del", &self.name], None);
    }
}
