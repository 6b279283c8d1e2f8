//! Cluster flags: the node's identity, its peers and bootstrap.

use std::path::PathBuf;

use clap::Args;

use super::{Bytes, Millis, parse_byte_size};

/// `--node.*` and `--cluster.*`.
#[derive(Args, Debug, Clone)]
pub struct ClusterFlags {
    /// Unique, human-readable name of this node in the cluster. Defaults to a name derived from its
    /// ID.
    #[arg(long = "node.name", value_name = "NAME")]
    pub node_name: Option<String>,
    /// Zone of this node; replicas are spread across zones.
    #[arg(long = "node.zone", value_name = "NAME", default_value = "")]
    pub zone: String,
    /// Name of the cluster; can be set once per data directory. A new directory defaults to
    /// `isobar`.
    #[arg(long = "cluster.name", value_name = "NAME")]
    pub name: Option<String>,
    /// File with the secret that all nodes of the cluster share, at least 16 bytes. For rotation it
    /// may hold two valid secrets, separated by an empty line. Reloaded when it changes.
    #[arg(long = "cluster.secret-file", value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// Address to listen on for other nodes.
    #[arg(long = "cluster.listen-address", value_name = "ADDR", default_value = "127.0.0.1:9095", value_parser = super::parse_listen_address)]
    pub peer_listen: std::net::SocketAddr,
    /// Address at which other nodes reach this node, HOST:PORT; defaults to the listen address.
    #[arg(long = "cluster.advertise-address", value_name = "ADDR", value_parser = parse_host_port)]
    pub advertise: Option<String>,
    /// Nodes to bootstrap a cluster with or to join: HOST:PORT,… or dns+NAME:PORT for all addresses
    /// of a name; may be repeated. A node with this flag never bootstraps a cluster alone.
    #[arg(long = "cluster.join", value_name = "ADDRS", value_delimiter = ',', value_parser = parse_join_entry)]
    pub join: Vec<String>,
    /// Replace the lost node that had this node's name; its replicas are rebuilt from the other
    /// nodes with new IDs. Applies only to the first start with an empty data directory.
    #[arg(long = "cluster.replace")]
    pub replace: bool,
    /// The Kubernetes StatefulSet whose pod this storage node is; --node.name must be the pod's
    /// name. The node then delays its shutdown while a quorum depends on it, is drained on a
    /// scale-down, and replaces itself on an empty volume.
    #[arg(long = "cluster.statefulset", value_name = "NAMESPACE/NAME", value_parser = crate::operator::parse_namespaced_name)]
    pub statefulset: Option<(String, String)>,
    /// Kubeconfig file for --cluster.statefulset; defaults to the pod's service account.
    #[arg(long = "cluster.kubeconfig-file", value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Number of empty nodes that bootstrap the cluster together.
    #[arg(long = "cluster.bootstrap-expect", value_name = "N", default_value_t = 1, value_parser = parse_bootstrap_expect)]
    pub bootstrap_expect: usize,
    /// Replicas of each shard at bootstrap: 1, 3, 5, or auto (1 until the cluster has three storage
    /// nodes, then 3).
    #[arg(long = "cluster.replication-factor", value_name = "N", default_value = "auto", value_parser = parse_replication_factor)]
    pub replication_factor: ReplicationFactorFlag,
    /// Number of shards at bootstrap, or auto (8, which are split to keep two for each storage
    /// node).
    #[arg(long = "cluster.shards", value_name = "N", default_value = "8", value_parser = parse_shards)]
    pub shards: ShardsFlag,
    /// Peer certificate of this node, PEM; its DNS names must include the cluster name.
    #[arg(long = "cluster.tls.cert-file", value_name = "FILE", requires_all = ["tls_key", "tls_ca"])]
    pub tls_cert: Option<PathBuf>,
    /// Private key of the peer certificate, PEM.
    #[arg(
        long = "cluster.tls.key-file",
        value_name = "FILE",
        requires = "tls_cert"
    )]
    pub tls_key: Option<PathBuf>,
    /// CAs that sign the certificates of the cluster's nodes, PEM.
    #[arg(
        long = "cluster.tls.ca-file",
        value_name = "FILE",
        requires = "tls_cert"
    )]
    pub tls_ca: Option<PathBuf>,
    /// Allow unencrypted connections to nodes on other machines.
    #[arg(long = "cluster.insecure")]
    pub insecure: bool,
    /// While a running cluster turns on TLS or gets a secret, also work with the nodes that lack it:
    /// tls, secret or both. Remove the flag in a second rolling restart.
    #[arg(long = "cluster.transition", value_name = "WHAT", value_delimiter = ',', value_parser = parse_transition)]
    pub transition: Vec<Transition>,
    /// Maximum round-trip time between nodes; heartbeat, election and failure detection timeouts
    /// are derived from it. Must be the same on all nodes.
    #[arg(long = "cluster.round-trip", value_name = "DURATION", default_value = "150ms", value_parser = parse_round_trip_time)]
    pub round_trip: Millis,
    /// How long a storage node may be unreachable before its replicas are rebuilt on other nodes; 0
    /// = never. Must be the same on all nodes.
    #[arg(long = "cluster.repair-after", value_name = "DURATION", default_value = "15m", value_parser = super::parse_duration_flag)]
    pub repair_after: Millis,
    /// How long nodes and settings must be unchanged before replicas are rebalanced, and the
    /// interval of further checks; at least 1s. Must be the same on all nodes.
    #[arg(long = "cluster.rebalance-after", value_name = "DURATION", default_value = "1m", value_parser = super::parse_timer_flag)]
    pub rebalance_after: Millis,
    /// Bandwidth limit for snapshot transfers, in bytes per second; 0 = no limit.
    #[arg(long = "cluster.snapshot-rate", value_name = "SIZE", default_value = "64MiB", value_parser = parse_byte_size)]
    pub snapshot_rate: Bytes,
}

/// A value of `--cluster.transition`: a protection that not all nodes have yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    /// Peers may use plain text.
    Tls,
    /// Peers may have no secret, if they are processes of the same user.
    Secret,
}

impl Transition {
    fn name(self) -> &'static str {
        match self {
            Self::Tls => "tls",
            Self::Secret => "secret",
        }
    }
}

fn parse_transition(text: &str) -> Result<Transition, String> {
    [Transition::Tls, Transition::Secret]
        .into_iter()
        .find(|transition| transition.name() == text)
        .ok_or_else(|| format!("{text:?} is not tls or secret"))
}

/// The value of `--cluster.replication-factor`; `None` means `auto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationFactorFlag(pub Option<usize>);

/// The value of `--cluster.shards`; `None` stands for `auto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardsFlag(pub Option<u32>);

fn parse_shards(text: &str) -> Result<ShardsFlag, String> {
    match text.parse() {
        Ok(count @ 1..=1024) => Ok(ShardsFlag(Some(count))),
        _ if text == "auto" => Ok(ShardsFlag(None)),
        _ => Err(format!("{text:?} is not a number from 1 to 1024, or auto")),
    }
}

fn parse_replication_factor(text: &str) -> Result<ReplicationFactorFlag, String> {
    match text {
        "auto" => Ok(ReplicationFactorFlag(None)),
        "1" | "3" | "5" => Ok(ReplicationFactorFlag(text.parse().ok())),
        _ => Err(format!("{text:?} is not 1, 3, 5 or auto")),
    }
}

fn parse_round_trip_time(text: &str) -> Result<Millis, String> {
    let Millis(ms) = super::parse_duration_flag(text)?;
    if (15..=2000).contains(&ms) {
        Ok(Millis(ms))
    } else {
        Err(format!("{text:?} is not between 15ms and 2s"))
    }
}

fn parse_bootstrap_expect(text: &str) -> Result<usize, String> {
    let number: usize = text
        .parse()
        .map_err(|_| format!("{text:?} is not a number of nodes"))?;
    if (1..=1000).contains(&number) {
        Ok(number)
    } else {
        Err(format!("{number} is not between 1 and 1000"))
    }
}

/// Validates the syntax of `HOST:PORT` without resolving the host.
fn parse_host_port(text: &str) -> Result<String, String> {
    let (host, port) = text
        .rsplit_once(':')
        .ok_or_else(|| format!("{text:?} is not of the form HOST:PORT"))?;
    match port.parse::<u16>() {
        Ok(port) if port > 0 && !host.is_empty() => Ok(text.to_owned()),
        _ => Err(format!("{text:?} is not of the form HOST:PORT")),
    }
}

fn parse_join_entry(text: &str) -> Result<String, String> {
    parse_host_port(text.strip_prefix("dns+").unwrap_or(text))?;
    Ok(text.to_owned())
}

impl ClusterFlags {
    /// Returns the flags as `/api/v1/status/flags` shows them.
    pub fn flag_values(&self) -> Vec<(&'static str, String)> {
        let path = |path: &Option<PathBuf>| {
            path.as_ref()
                .map_or(String::new(), |p| p.display().to_string())
        };
        vec![
            ("node.name", self.node_name.clone().unwrap_or_default()),
            ("node.zone", self.zone.clone()),
            ("cluster.name", self.name.clone().unwrap_or_default()),
            ("cluster.secret-file", path(&self.secret_file)),
            ("cluster.listen-address", self.peer_listen.to_string()),
            (
                "cluster.advertise-address",
                self.advertise.clone().unwrap_or_default(),
            ),
            ("cluster.join", self.join.join(",")),
            ("cluster.replace", self.replace.to_string()),
            (
                "cluster.statefulset",
                self.statefulset
                    .as_ref()
                    .map_or(String::new(), |(namespace, name)| {
                        format!("{namespace}/{name}")
                    }),
            ),
            ("cluster.kubeconfig-file", path(&self.kubeconfig)),
            (
                "cluster.bootstrap-expect",
                self.bootstrap_expect.to_string(),
            ),
            (
                "cluster.replication-factor",
                self.replication_factor
                    .0
                    .map_or("auto".into(), |n| n.to_string()),
            ),
            (
                "cluster.shards",
                self.shards.0.map_or("auto".into(), |n| n.to_string()),
            ),
            ("cluster.tls.cert-file", path(&self.tls_cert)),
            ("cluster.tls.key-file", path(&self.tls_key)),
            ("cluster.tls.ca-file", path(&self.tls_ca)),
            ("cluster.insecure", self.insecure.to_string()),
            (
                "cluster.transition",
                Vec::from_iter(self.transition.iter().map(|it| it.name())).join(","),
            ),
            (
                "cluster.round-trip",
                model::time::format_duration(self.round_trip.0),
            ),
            (
                "cluster.repair-after",
                model::time::format_duration(self.repair_after.0),
            ),
            (
                "cluster.rebalance-after",
                model::time::format_duration(self.rebalance_after.0),
            ),
            ("cluster.snapshot-rate", self.snapshot_rate.0.to_string()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_range_round_trip_times_are_rejected() {
        assert!(
            ["15ms", "150ms", "2s"]
                .into_iter()
                .all(|text| parse_round_trip_time(text).is_ok())
        );
        for text in ["10ms", "5s", "soon"] {
            assert!(parse_round_trip_time(text).is_err(), "{text}");
        }
    }
}
