//! The commands of `isobar`: `serve` (the default), `query`, `alert`, `cluster`, `federation`,
//! `check`, `migrate`, `test`, `backfill`, `tsdb`, `version`.
//!
//! # Import
//!
//! 1. `tsdb/import.rs` reads the block indexes and checks all chunks before the first write.
//! 2. It reads TSDB blocks or remote read in windows of two hours, oldest first, and sends each
//!    window target by target (`formats/src/import.rs`). `formats/src/import/replicas.rs` merges
//!    replicas.
//! 3. A second pass compares checksums per series and window, and the samples themselves where
//!    these differ (`tsdb/import/verify.rs`).

pub mod alert;
pub mod backfill;
pub mod check;
pub mod cluster;
mod connection;
mod container;
mod dump;
mod logging;
mod migrate;
pub mod query;
pub mod rules;
pub mod tsdb;

use std::process::ExitCode;

use clap::Parser;
use config::flags::{ServeFlags, merge_flags_from_config_file, normalize_prometheus_args};

/// The Prometheus version whose interfaces this release matches.
pub const PROMETHEUS_VERSION: &str = "3.16.0";

/// The version of Isobar.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns one line with the Isobar version, the Prometheus version that it matches, and the
/// `revision` that the binary was built from.
fn version_text(revision: &str) -> String {
    format!("isobar {VERSION} (matches Prometheus {PROMETHEUS_VERSION}), revision {revision}")
}

/// A function that runs a node until it stops.
pub type Serve = fn(ServeFlags) -> anyhow::Result<()>;

const USAGE: &str = "\
isobar [serve] [flags]             run a node (isobar serve --help lists the flags)
isobar query instant SERVER EXPR   evaluate an expression (also: range, series, labels)
isobar query compare OLD NEW FILE  compare the results of rule files or dashboards on two servers
isobar alert query                 show alerts (also: silence, routes, add, log, check-config; amtool's arguments)
isobar alert compare OLD NEW       list the alerts and rules that would page differently than with an Alertmanager
isobar migrate operator FILE       convert the Prometheus Operator's Prometheus and Alertmanager to values of the Helm chart
isobar cluster status              show nodes, shards, leaders and lag (also: targets, settings, transfer-leader, move,
                                   drain, undrain, rebalance, maintenance, replace, remove, recover, create-secret,
                                   erasure, release-snapshot)
isobar federation status           show the regions that a node queries, and their availability
isobar federation definitions      show where each shared definition is in force (also: appoint)
isobar check config FILE...        check configuration files (also: web-config, rules, slos, metrics, healthy, ready)
isobar test rules FILE...          run unit tests of rules
isobar backfill rules FILE...      backfill recording rules over a past time range
isobar tsdb import SOURCE          import the history of Prometheus, Thanos or Mimir
isobar tsdb dump                   write stored samples as OpenMetrics, from which promtool creates blocks
isobar tsdb analyze                show which metrics, labels and jobs have grown, and which metrics are unread
isobar tsdb backup DESTINATION     back up a cluster incrementally, to a directory or to S3
isobar tsdb restore SOURCE         create a data directory from a backup
isobar tsdb check-bucket           try a bucket with each kind of request that backups and cold storage need
isobar tsdb salvage DIR            quarantine corrupt records of a stopped node, so that it starts
isobar version                     print the version

Commands that contact a node take --server URL and --http.config.file FILE. Every command has --help.
";

/// Parses the arguments of the command `name`. The error is the exit code: 0 after printing help,
/// `usage_code` after printing a usage error.
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
fn parse_command_args<T: Parser>(
    name: &str,
    args: Vec<String>,
    usage_code: u8,
) -> Result<T, ExitCode> {
    T::try_parse_from(std::iter::once(name.to_owned()).chain(args)).map_err(|error| {
        if error.use_stderr() {
            eprint!("{error}");
            return ExitCode::from(usage_code);
        }
        print!("{error}");
        ExitCode::SUCCESS
    })
}

fn is_help_argument(arg: &str) -> bool {
    matches!(arg, "help" | "-h" | "--help")
}

/// Runs the future `work` to completion on a single-threaded Tokio runtime.
fn block_on<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime
        .map_err(|error| format!("starting: {error}"))?
        .block_on(work)
}

/// Lets a command end like other programs when the reader of its output, such as `head`, has gone.
/// The signal SIGPIPE cannot do that, because a closed connection raises it too.
fn exit_quietly_on_closed_output() {
    const KILLED_BY_SIGPIPE: i32 = 141;
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let message = panic.payload_as_str().unwrap_or_default();
        if message.starts_with("failed printing to") && message.contains("Broken pipe") {
            std::process::exit(KILLED_BY_SIGPIPE);
        }
        report(panic);
    }));
}

/// Runs the command in `args`, whose first element is the name of the binary.
///
/// Returns the exit code: 0 on success, 1 on failure, 2 on a usage error (1 for `query` and
/// `alert`), and 3 for lint findings of `check`, as in promtool.
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
pub fn run_command_line(args: &[String], revision: &str, run_node: Serve) -> ExitCode {
    let command = args.get(1).map_or("serve", String::as_str).to_owned();
    let args_from = |skip: usize| args.iter().skip(skip).cloned().collect::<Vec<_>>();
    if command != "serve" && !command.starts_with('-') {
        exit_quietly_on_closed_output();
    }
    match command.as_str() {
        "migrate" => migrate::run_migrate_command(args_from(2)),
        "query" => query::run_query_command(args_from(2)),
        "alert" => alert::run_alert_command(args_from(2)),
        "cluster" => cluster::run_cluster_command(args_from(2)),
        "federation" => cluster::federation::run_federation_command(args_from(2)),
        "check" => check::run_check_command(args_from(2)),
        "tsdb" if args.get(2).is_some_and(|subcommand| subcommand == "dump") => {
            dump::run_dump_command(args_from(3))
        }
        "tsdb" => tsdb::run_tsdb_command(&args_from(2)),
        "test" if args.get(2).is_some_and(|subcommand| subcommand == "rules") => {
            rules::run_rule_tests(args_from(3))
        }
        "backfill" if args.get(2).is_some_and(|subcommand| subcommand == "rules") => {
            backfill::run_backfill_command(args_from(3))
        }
        "test" if args.get(2).is_some_and(|arg| is_help_argument(arg)) => {
            rules::run_rule_tests(vec!["--help".into()])
        }
        "backfill" if args.get(2).is_some_and(|arg| is_help_argument(arg)) => {
            backfill::run_backfill_command(vec!["--help".into()])
        }
        "version" if args.get(2).is_some_and(|arg| is_help_argument(arg)) => {
            println!("Print the version\n\nUsage: isobar version");
            ExitCode::SUCCESS
        }
        "version" | "--version" => {
            println!("{}", version_text(revision));
            ExitCode::SUCCESS
        }
        help if is_help_argument(help) => {
            print!("{USAGE}");
            ExitCode::SUCCESS
        }
        "serve" => run_serve_command(args_from(2), run_node),
        flag if flag.starts_with('-') => run_serve_command(args_from(1), run_node),
        other => {
            eprint!("isobar: unknown command {other:?}\n\n{USAGE}");
            ExitCode::from(2)
        }
    }
}

#[allow(clippy::print_stderr, reason = "this is the command line")]
fn run_serve_command(args: Vec<String>, run_node: Serve) -> ExitCode {
    let (mut kept_args, warnings) = normalize_prometheus_args(args);
    let mut flags: ServeFlags = match parse_command_args("isobar serve", kept_args.clone(), 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    logging::init_logging(&flags.log_level, &flags.log_format);
    flags.inactive = warnings;

    match container::apply_image_defaults(&mut flags, &mut kept_args)
        .and_then(|()| merge_flags_from_config_file(flags, &kept_args).map_err(anyhow::Error::msg))
        .and_then(run_node)
    {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("isobar: {error:#}");
            ExitCode::FAILURE
        }
    }
}
