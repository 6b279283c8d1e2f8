//! The flags of `isobar serve` as typed values: Isobar's own and those of Prometheus.
//!
//! Prometheus flags that do not apply to Isobar are accepted with a warning
//! ([`normalize_prometheus_args`]); unknown flags are errors. The configuration file is loaded by
//! `config`, and the flags of the other commands are defined in `cli`.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;

use clap::Parser;

use crate::web::ROLE_NAMES;

pub use cluster::{ClusterFlags, ReplicationFactorFlag, ShardsFlag, Transition};
pub(crate) use from_file::validate_command_line_flag_value;
pub use from_file::{check_config_file_flags, merge_flags_from_config_file};
pub use prometheus_compat::normalize_prometheus_args;
pub use sizes::{NodeSizes, SizeFlags};

mod cluster;
mod from_file;
mod inactive;
mod prometheus_compat;
mod sizes;

/// The flags of `isobar serve`.
#[derive(Parser, Debug, Clone)]
#[command(
    name = "isobar serve",
    disable_version_flag = true,
    about = "Run a node"
)]
pub struct ServeFlags {
    /// Configuration file in Prometheus's format. Without it, and with no prometheus.yml in the
    /// working directory, a built-in configuration scrapes this node itself.
    #[arg(long = "config.file", value_name = "FILE")]
    pub config_file: Option<PathBuf>,
    /// Reload the configuration when its file, or a rule, scrape configuration or Alertmanager file
    /// changes.
    #[arg(long = "config.auto-reload")]
    pub auto_reload: bool,
    /// Interval between checks for configuration changes.
    #[arg(long = "config.auto-reload-interval", value_name = "DURATION", default_value = "30s", value_parser = parse_duration_flag)]
    pub auto_reload_interval: Millis,
    /// Data directory; created if missing.
    #[arg(
        long = "storage.tsdb.path",
        value_name = "DIR",
        default_value = "data/"
    )]
    pub data_dir: PathBuf,
    /// How long to retain samples, for example 30d; 0 = forever. If omitted, the cluster's setting
    /// is unchanged; a new cluster retains 15d, or as much as --storage.tsdb.retention.size allows.
    #[arg(long = "storage.tsdb.retention.time", value_name = "DURATION", value_parser = parse_duration_flag)]
    pub retention: Option<Millis>,
    /// Maximum number of bytes that a node retains, for example 512GB; the oldest whole days are
    /// deleted first. 0 = no limit.
    #[arg(long = "storage.tsdb.retention.size", value_name = "SIZE", value_parser = parse_byte_size)]
    pub retention_size: Option<Bytes>,
    /// Run in agent mode: store no samples and forward all of them to the remote_write endpoints.
    #[arg(long = "agent")]
    pub agent: bool,
    /// Directory for an agent's remote write queue; created if missing. A node that stores samples
    /// keeps the queue in its data directory.
    #[arg(
        long = "storage.agent.path",
        value_name = "DIR",
        default_value = "data-agent/"
    )]
    pub agent_dir: PathBuf,
    /// Maximum time that unsent samples stay in the remote write queue, with or without --agent.
    #[arg(long = "storage.agent.retention.max-time", value_name = "DURATION", default_value = "4h", value_parser = parse_duration_flag)]
    pub queue_age: Millis,
    /// Maximum size of the remote write queue; the oldest samples are dropped first.
    #[arg(long = "storage.agent.retention.size", value_name = "SIZE", default_value = "8GiB", value_parser = parse_byte_size)]
    pub queue_size: Bytes,
    /// Reject writes while free disk space is below this size, for example 5GiB. 0 means the
    /// smaller of 5 % and 5 GiB.
    #[arg(long = "storage.min-free", value_name = "SIZE", default_value = "0", value_parser = parse_byte_size)]
    pub min_free: Bytes,
    /// Interval at which all stored data is checked for corruption and compared with the replicas
    /// on other nodes; 0 = never.
    #[arg(long = "storage.scrub-interval", value_name = "DURATION", default_value = "7d", value_parser = parse_duration_flag)]
    pub scrub_interval: Millis,
    /// How long a past day must have received no samples before it is sealed into a day file; at
    /// least 1s. Must be the same on all nodes.
    #[arg(long = "storage.seal-delay", value_name = "DURATION", default_value = "10m", value_parser = parse_timer_flag)]
    pub seal_delay: Millis,
    /// Interval at which retention is applied, from 1s to 10s. The checks for days to seal or to
    /// move to cold storage scale with it.
    #[arg(long = "storage.maintenance-interval", value_name = "DURATION", default_value = "10s", value_parser = parse_maintenance_interval)]
    pub maintenance_interval: Millis,
    /// Data format that this node writes. Only 7 is accepted.
    #[arg(long = "storage.format", value_name = "N", default_value = "7", value_parser = parse_storage_format)]
    pub storage_format: u32,
    /// Caches, buffers and thread pools.
    #[command(flatten)]
    pub sizes: SizeFlags,
    /// Address to listen on for HTTP; may be repeated.
    #[arg(long = "web.listen-address", value_name = "ADDR", default_value = "0.0.0.0:9090", value_parser = parse_listen_address)]
    pub listen: Vec<SocketAddr>,
    /// URL under which the node is externally reachable.
    #[arg(long = "web.external-url", value_name = "URL", default_value = "")]
    pub external_url: String,
    /// Prefix of all HTTP paths; defaults to the path of --web.external-url.
    #[arg(long = "web.route-prefix", value_name = "PATH")]
    pub route_prefix: Option<String>,
    /// Web configuration file (TLS, users, headers), in exporter-toolkit's format.
    #[arg(long = "web.config.file", value_name = "FILE")]
    pub web_config: Option<PathBuf>,
    /// Additional address that serves only /-/healthy and /-/ready, without TLS or authentication.
    #[arg(long = "web.probe-address", value_name = "ADDR", value_parser = parse_listen_address)]
    pub probe_address: Option<SocketAddr>,
    /// Roles that clients without credentials have in addition to `read`: any of write, alerts,
    /// silence, rules, dashboards and admin. With ADDR= in front, they apply only to that listen address,
    /// where the lifecycle and admin flags then grant nothing. With @internal at the end, they do not
    /// apply to requests that a gateway has forwarded; with @only, no other flag grants more. May be repeated.
    #[arg(long = "web.anonymous-roles", value_name = "[ADDR=]ROLES", value_parser = parse_anonymous_roles)]
    pub anonymous_roles: Vec<api::AnonymousRoles>,
    /// Accept remote write from clients without credentials on other machines.
    #[arg(long = "web.enable-remote-write-receiver")]
    pub enable_remote_write_receiver: bool,
    /// Accept OTLP from clients without credentials on other machines.
    #[arg(long = "web.enable-otlp-receiver")]
    pub enable_otlp_receiver: bool,
    /// Enable POST /-/reload and /-/quit.
    #[arg(long = "web.enable-lifecycle")]
    pub enable_lifecycle: bool,
    /// Enable the admin API.
    #[arg(long = "web.enable-admin-api")]
    pub enable_admin_api: bool,
    /// Origins allowed by CORS, a fully anchored regular expression; empty = none.
    #[arg(long = "web.cors.origin", value_name = "REGEX", default_value = "")]
    pub cors_origin: String,
    /// Maximum number of simultaneous HTTP connections; at the limit, the longest-idle connection
    /// is closed.
    #[arg(long = "web.max-connections", value_name = "N", default_value_t = 512)]
    pub max_connections: usize,
    /// Timeout for reading request headers, and for closing idle connections.
    #[arg(long = "web.read-timeout", value_name = "DURATION", default_value = "5m", value_parser = parse_duration_flag)]
    pub read_timeout: Millis,
    /// Maximum size of a remote write or OTLP request, compressed or uncompressed.
    #[arg(long = "web.max-write-request-size", value_name = "SIZE", default_value = "32MiB", value_parser = parse_request_size)]
    pub max_write_size: Bytes,
    /// Comma-separated feature names, as in Prometheus; may be repeated.
    #[arg(long = "enable-feature", value_name = "NAMES", value_delimiter = ',')]
    pub features: Vec<String>,
    /// Maximum time that a query may take.
    #[arg(long = "query.timeout", value_name = "DURATION", default_value = "2m", value_parser = parse_duration_flag)]
    pub query_timeout: Millis,
    /// How far back an instant selector looks for a sample.
    #[arg(long = "query.lookback-delta", value_name = "DURATION", default_value = "5m", value_parser = parse_duration_flag)]
    pub lookback: Millis,
    /// Maximum number of queries executed concurrently; further queries wait.
    #[arg(long = "query.max-concurrency", value_name = "N", default_value_t = 20)]
    pub query_concurrency: usize,
    /// Maximum memory that one query may use.
    #[arg(long = "query.max-memory", value_name = "SIZE", default_value = "1GiB", value_parser = parse_byte_size)]
    pub query_memory: Bytes,
    /// Maximum length of a query or selector.
    #[arg(long = "query.max-length", value_name = "SIZE", default_value = "1MiB", value_parser = parse_byte_size)]
    pub query_length: Bytes,
    /// Maximum nesting depth of a query; the thread stack supports no more than the default.
    #[arg(long = "query.max-depth", value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u16).range(1..=200))]
    pub query_depth: u16,
    /// Maximum number of operators in a query; the thread stack supports no more than the default.
    #[arg(long = "query.max-operators", value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub query_operators: u16,
    /// Maximum number of samples in a non-streamed remote read response; 0 = no limit.
    #[arg(
        long = "storage.remote.read-sample-limit",
        value_name = "N",
        default_value_t = 50_000_000
    )]
    pub read_samples: u64,
    /// Maximum number of concurrent remote reads; further reads wait. 0 = no limit.
    #[arg(
        long = "storage.remote.read-concurrent-limit",
        value_name = "N",
        default_value_t = 10
    )]
    pub read_concurrency: usize,
    /// Target size of a frame in a streamed remote read response, in bytes.
    #[arg(long = "storage.remote.read-max-bytes-in-frame", value_name = "BYTES", default_value_t = 1 << 20)]
    pub read_frame_bytes: usize,
    /// Maximum outage after which the `for` state of an alert is still restored.
    #[arg(long = "rules.alert.for-outage-tolerance", value_name = "DURATION", default_value = "1h", value_parser = parse_duration_flag)]
    pub rules_outage_tolerance: Millis,
    /// Minimum duration between an alert and its restored `for` state after a restart.
    #[arg(long = "rules.alert.for-grace-period", value_name = "DURATION", default_value = "10m", value_parser = parse_duration_flag)]
    pub rules_grace_period: Millis,
    /// Maximum time for which rules wait for senders after an outage of this cluster, or for a
    /// clock that was set back. 0s disables all waits after an outage.
    #[arg(long = "rules.catch-up-timeout", value_name = "DURATION", default_value = "10m", value_parser = parse_duration_flag)]
    pub rules_catch_up_timeout: Millis,
    /// Minimum time to wait before resending an alert.
    #[arg(long = "rules.alert.resend-delay", value_name = "DURATION", default_value = "1m", value_parser = parse_duration_flag)]
    pub rules_resend_delay: Millis,
    /// Maximum number of independent rules evaluated concurrently.
    #[arg(long = "rules.max-concurrent-evals", value_name = "N", default_value_t = 4, value_parser = parse_positive_number)]
    pub rules_concurrency: usize,
    /// Capacity of the alert queue for each configured Alertmanager; when it is full, the oldest
    /// alerts are dropped.
    #[arg(long = "alertmanager.notification-queue-capacity", value_name = "N", default_value_t = 10_000, value_parser = parse_positive_number)]
    pub alert_queue: usize,
    /// Maximum number of alerts per request to an Alertmanager.
    #[arg(long = "alertmanager.notification-batch-size", value_name = "N", default_value_t = 256, value_parser = parse_positive_number)]
    pub alert_batch: usize,
    /// Roles of this node: `all`, or a list of `store`, `scrape`, `rule` and `alert`; every node
    /// has `query`. Without `store` the node keeps no data, may join and leave freely, and
    /// requires --cluster.join. `scrape` alone without --cluster.join is the same as --agent.
    #[arg(long = "role", value_name = "ROLES", default_value = "all")]
    pub role: String,
    /// Node identity and cluster membership.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Region name of this cluster; requests from a frontend that lists it under another name are
    /// rejected.
    #[arg(long, value_name = "NAME")]
    pub region: Option<String>,
    /// Enable multi-tenancy: read the tenant from the X-Scope-OrgID header.
    #[arg(long = "tenancy.enabled")]
    pub tenancy: bool,
    /// Log level: debug, info, warn or error.
    #[arg(long = "log.level", value_name = "LEVEL", default_value = "info", value_parser = ["debug", "info", "warn", "error"])]
    pub log_level: String,
    /// Log format: logfmt or json.
    #[arg(long = "log.format", value_name = "FORMAT", default_value = "logfmt", value_parser = ["logfmt", "json"])]
    pub log_format: String,
    /// The flag values that the configuration file had at startup, whether or not the command line
    /// overrides them.
    #[arg(skip)]
    pub file_values: BTreeMap<&'static str, String>,
    /// A warning for each flag or feature name that was accepted but has no effect.
    #[arg(skip)]
    pub inactive: Vec<String>,
}

impl ServeFlags {
    /// Returns the path of the configuration file: `--config.file`, or else `prometheus.yml` in the
    /// working directory if it exists.
    pub fn config_path(&self) -> Option<PathBuf> {
        let default = || {
            Some(PathBuf::from("prometheus.yml")).filter(|file| file.try_exists().unwrap_or(true))
        };
        self.config_file.clone().or_else(default)
    }
}

/// The value of a duration flag, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Millis(pub i64);

/// The value of a size flag, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bytes(pub u64);

fn parse_duration_flag(text: &str) -> Result<Millis, String> {
    model::time::parse_duration(text)
        .map(Millis)
        .map_err(|e| e.to_string())
}

/// Parses the period of background work, which would never pause at 0.
fn parse_timer_flag(text: &str) -> Result<Millis, String> {
    match parse_duration_flag(text)? {
        Millis(..1000) => Err("must be at least 1s".to_owned()),
        period => Ok(period),
    }
}

fn parse_storage_format(text: &str) -> Result<u32, &'static str> {
    (text.parse().ok().filter(|format| *format == 7))
        .ok_or("only format 7 is written; read docs/operate/upgrades.md, and remove this flag")
}

/// Retention relies on frequent checks to notice a full disk or a jump of the clock.
fn parse_maintenance_interval(text: &str) -> Result<Millis, String> {
    match parse_timer_flag(text)? {
        Millis(10_001..) => Err("must be at most 10s".to_owned()),
        interval => Ok(interval),
    }
}

/// Parses a size as Prometheus does (`512MiB`, `5GB`), or a plain number of bytes (`1024`).
fn parse_byte_size(text: &str) -> Result<Bytes, String> {
    text.parse()
        .or_else(|_| model::size::parse_byte_size(text))
        .map(Bytes)
}

/// Parses the size limit of a write request, which is capped because offsets into a request have 32
/// bits.
fn parse_request_size(text: &str) -> Result<Bytes, String> {
    let size = parse_byte_size(text)?;
    if (1 << 10..=1 << 30).contains(&size.0) {
        Ok(size)
    } else {
        Err(format!("{text:?} is not between 1KiB and 1GiB"))
    }
}

fn parse_positive_number(text: &str) -> Result<usize, String> {
    text.parse()
        .ok()
        .filter(|n| *n > 0)
        .ok_or_else(|| format!("{text:?} is not a positive number"))
}

/// Parses `write,silence`, `:9091=write` or `admin@internal`.
fn parse_anonymous_roles(text: &str) -> Result<api::AnonymousRoles, String> {
    let qualifier = (api::Qualifier::ALL.into_iter()).find(|it| text.ends_with(it.suffix()));
    let text = &text[..text.len() - qualifier.map_or(0, |it| it.suffix().len())];
    let (address, names) = match text.rsplit_once('=') {
        Some((address, names)) => (Some(parse_listen_address(address)?), names),
        None => (None, text),
    };
    let parse_role = |name: &str| {
        api::web::Role::from_name(name.trim())
            .ok_or_else(|| format!("{name:?} is not one of the roles {ROLE_NAMES}"))
    };
    let roles = names.split(',').map(parse_role).collect::<Result<_, _>>()?;
    Ok(api::AnonymousRoles {
        address,
        roles,
        qualifier,
    })
}

/// Parses `0.0.0.0:9090`, `:9090`, `localhost:9090` or `[::1]:9090`, and resolves other host names.
fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    let host_port = if text.starts_with(':') {
        format!("0.0.0.0{text}")
    } else {
        text.to_owned()
    };
    let host_port = host_port.replacen("localhost:", "127.0.0.1:", 1);
    if let Ok(address) = host_port.parse() {
        return Ok(address);
    }

    let port = host_port
        .rsplit_once(':')
        .filter(|(host, _)| !host.is_empty())
        .map(|(_, port)| port.parse::<u16>());
    if !matches!(port, Some(Ok(_))) {
        return Err(format!("{text:?} is not an address of the form HOST:PORT"));
    }

    let mut addresses = host_port
        .to_socket_addrs()
        .map_err(|error| format!("resolving {text:?}: {error}"))?;
    addresses
        .next()
        .ok_or_else(|| format!("{text:?} has no address"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_serve_flags(args: &[&str]) -> Result<ServeFlags, String> {
        let argv = std::iter::once("isobar").chain(args.iter().copied());
        ServeFlags::try_parse_from(argv).map_err(|e| e.to_string())
    }

    #[test]
    fn flag_defaults_match_prometheus() {
        let flags = parse_serve_flags(&[]).unwrap();
        assert_eq!(flags.listen, ["0.0.0.0:9090".parse().unwrap()]);
        assert_eq!(
            (flags.retention, flags.retention_size),
            (None, None),
            "omitted retention flags stay unset"
        );
        assert_eq!(flags.query_timeout, Millis(120_000));
        assert_eq!(flags.query_memory, Bytes(1 << 30));
    }

    #[test]
    fn flags_reference_lists_every_flag() {
        use clap::CommandFactory as _;
        let page = include_str!("../../../docs/reference/flags.md");
        let command = ServeFlags::command();
        let defined: Vec<&str> = command
            .get_arguments()
            .filter_map(clap::Arg::get_long)
            .collect();
        let rows = page.lines().filter_map(|line| line.strip_prefix("| `--"));
        let documented: Vec<&str> = rows
            .filter_map(|row| row.split(['=', '`']).next())
            .collect();

        let difference = |left: &[&str], right: &[&str]| -> Vec<String> {
            left.iter()
                .filter(|flag| **flag != "help" && !right.contains(flag))
                .map(|f| (*f).to_owned())
                .collect()
        };
        assert_eq!(
            (
                difference(&defined, &documented),
                difference(&documented, &defined)
            ),
            (Vec::new(), Vec::new())
        );
    }

    #[test]
    fn address_size_and_list_flags_are_parsed() {
        let flags = parse_serve_flags(&[
            "--web.listen-address=:9091",
            "--web.listen-address=localhost:9092",
            "--storage.min-free=5GiB",
            "--enable-feature=a,b",
            "--enable-feature=c",
        ])
        .unwrap();

        assert_eq!(flags.listen.len(), 2);
        assert_eq!(flags.min_free, Bytes(5 << 30));
        assert_eq!(flags.features, ["a", "b", "c"]);
        assert_eq!(
            parse_serve_flags(&["--storage.tsdb.retention.size=1.5GB"])
                .unwrap()
                .retention_size,
            Some(Bytes(3 << 29))
        );

        assert!(
            parse_serve_flags(&["--storage.min-free=5X"])
                .unwrap_err()
                .contains("unknown unit")
        );
        assert!(
            parse_serve_flags(&["--web.listen-address=nowhere"])
                .unwrap_err()
                .contains("HOST:PORT")
        );
        assert!(
            parse_serve_flags(&["--web.max-write-request-size=0"])
                .unwrap_err()
                .contains("between 1KiB and 1GiB")
        );
        assert!(parse_serve_flags(&["--no.such.flag"]).is_err());
    }

    #[test]
    fn anonymous_roles_are_for_one_address_or_for_all() {
        let parse = |value: &str| {
            let flags = parse_serve_flags(&[&format!("--web.anonymous-roles={value}")])?;
            Ok::<_, String>(flags.anonymous_roles[0].to_string())
        };
        assert_eq!(parse("write, silence").unwrap(), "write,silence");
        assert_eq!(parse(":9091=read").unwrap(), "0.0.0.0:9091=read");
        assert_eq!(parse(":1=alerts@only").unwrap(), "0.0.0.0:1=alerts@only");
        assert_eq!(parse("[::1]:9091=admin").unwrap(), "[::1]:9091=admin");
        assert_eq!(
            parse("rules,admin@internal").unwrap(),
            "rules,admin@internal"
        );
        for bad in [
            "",
            "root",
            "@internal",
            "admin@other",
            ":9091=",
            "write=:9091",
            "9091=write",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn cluster_flags_are_parsed_and_validated() {
        let flags = parse_serve_flags(&[
            "--cluster.join=a:1,dns+b:2",
            "--cluster.join=[::1]:3",
            "--cluster.replication-factor=3",
        ]);
        let cluster = flags.unwrap().cluster;
        assert_eq!(cluster.join, ["a:1", "dns+b:2", "[::1]:3"]);
        assert_eq!(cluster.replication_factor, ReplicationFactorFlag(Some(3)));
        assert_eq!(
            parse_serve_flags(&[]).unwrap().cluster.replication_factor,
            ReplicationFactorFlag(None)
        );

        for bad in [
            "--cluster.join=nowhere",
            "--cluster.join=a:0",
            "--cluster.replication-factor=2",
            "--cluster.bootstrap-expect=0",
            "--cluster.tls.cert-file=a",
        ] {
            assert!(parse_serve_flags(&[bad]).is_err(), "{bad}");
        }
    }

    #[test]
    fn timer_flags_reject_values_out_of_range() {
        for flag in [
            "storage.seal-delay",
            "storage.maintenance-interval",
            "cluster.rebalance-after",
        ] {
            parse_serve_flags(&[&format!("--{flag}=1s")]).unwrap();
            let error = parse_serve_flags(&[&format!("--{flag}=0s")]).unwrap_err();
            assert!(error.contains("at least 1s"), "{error}");
        }
        assert!(parse_serve_flags(&["--storage.maintenance-interval=11s"]).is_err());
    }
}
