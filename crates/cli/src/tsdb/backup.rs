//! `isobar tsdb backup` and `isobar tsdb restore`. Exit codes: 0 success, 1 failure, 2 usage error,
//! 4 a restore has skipped samples.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]

mod client;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use backup::{
    BackupProgress, ClaimPolicy, ColdRepair, Destination, Repository, RestoreOptions,
    RestoreSettings,
};
use clap::{Args, Parser};
use cold_storage::offline::ColdRestore;
use config::backup::load_backup_destination;
use model::Failure;
use model::seam::{BackupSource as _, Clock as _, SystemClock};
use promql::quote::escape_for_terminal;
use replication::{RestoreDir, RestoreMode, RestorePart, RestoreTarget};
use statefulset::{StatefulSet, StatefulSetOptions};

pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
struct LocationArgs {
    /// Object storage configuration file in the format of Thanos, of type S3, GCS, AZURE or
    /// FILESYSTEM.
    #[arg(long = "objstore.config-file", value_name = "FILE")]
    objstore_config: Option<PathBuf>,
    /// Where the backups are: file:///PATH or s3://BUCKET/PREFIX [default: as
    /// in --objstore.config-file].
    location: Option<String>,
}

#[derive(Parser, Debug)]
#[command(
    name = "isobar tsdb backup",
    about = "Back up a cluster incrementally",
    disable_version_flag = true
)]
struct BackupCommand {
    /// A node of the cluster.
    #[arg(long, value_name = "URL", default_value_t = crate::connection::default_server())]
    server: String,
    /// HTTP client configuration file for the server (TLS, credentials, headers), in the format of
    /// Prometheus's http_config.
    #[arg(long = "http.config.file", value_name = "FILE")]
    http_config: Option<PathBuf>,
    /// Header to send to the server; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// The file operator.token in the data directory of that node. It is not needed if the node
    /// runs with --web.enable-admin-api and the client has the role admin.
    #[arg(long = "token-file", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Read back all backups, and upload corrupt objects again. Fails if an older backup cannot be
    /// repaired.
    #[arg(long)]
    verify: bool,
    /// Afterwards, delete all but this many backups; 0 keeps all.
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep: usize,
    #[command(flatten)]
    destination: LocationArgs,
}

#[derive(Parser, Debug)]
#[command(
    name = "isobar tsdb restore",
    about = "Restore a backup into a data directory that starts as a single node",
    after_help = "Exit codes: 0 restored, 1 failure, 2 usage error, 4 restored without the samples that --skip-corrupt has skipped.",
    disable_version_flag = true
)]
struct RestoreCommand {
    /// The data directory to create. It must be empty, or hold an interrupted restore.
    #[arg(
        long = "storage.tsdb.path",
        value_name = "DIR",
        required_unless_present_any = ["list", "cold_objects"]
    )]
    data_dir: Option<PathBuf>,
    /// The backup to restore [default: the newest].
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Skip and name the days whose objects are corrupt, missing or archived, instead of failing.
    #[arg(long = "skip-corrupt", conflicts_with = "list")]
    skip_corrupt: bool,
    /// Restore only part K of N of the shards. The nodes of all parts form one cluster.
    #[arg(long, value_name = "K/N", requires = "backup")]
    part: Option<RestorePart>,
    /// For an init container: restore the part of this StatefulSet pod, unless its directory is in
    /// use.
    #[arg(long, value_name = "NAME", requires_all = ["pods", "backup"], conflicts_with = "part", value_parser = parse_pod_ordinal)]
    pod: Option<u32>,
    /// The number of parts, with --pod. Further pods restore nothing.
    #[arg(long, value_name = "N", requires = "pod", value_parser = clap::value_parser!(u32).range(1..))]
    pods: Option<u32>,
    /// The StatefulSet of --pod. If another of its pods is ready, nothing is restored, so that the
    /// running cluster rebuilds this one.
    #[arg(long = "cluster.statefulset", value_name = "NAMESPACE/NAME", requires = "pod", value_parser = config::parse_namespaced_name)]
    statefulset: Option<(String, String)>,
    /// Kubeconfig file for --cluster.statefulset; defaults to the pod's service account.
    #[arg(
        long = "cluster.kubeconfig-file",
        value_name = "FILE",
        requires = "statefulset"
    )]
    kubeconfig: Option<PathBuf>,
    /// Any text, the same for all parts, that distinguishes this restore from others of the backup.
    #[arg(long = "restore-id", value_name = "TEXT", conflicts_with = "list")]
    restore_id: Option<String>,
    /// Leave the past days to the nodes, which download them while they run. They must be able to
    /// read the backup as this command does.
    #[arg(long, conflicts_with_all = ["list", "drill"])]
    background: bool,
    /// Create a cluster that never notifies, forwards samples or backs up.
    #[arg(long, conflicts_with = "list")]
    drill: bool,
    /// The objstore_config_file of the new cluster's isobar.cold_storage. Old days go straight to that
    /// bucket, and need no disk space.
    #[arg(
        long = "cold-storage.objstore.config-file",
        value_name = "FILE",
        conflicts_with = "list"
    )]
    cold_config: Option<PathBuf>,
    /// How long after its end a day counts as old, as in isobar.cold_storage.
    #[arg(long = "cold-storage.after", value_name = "DURATION", default_value = "35d", requires = "cold_config", value_parser = model::time::parse_duration)]
    cold_after_ms: i64,
    /// Instead of restoring a backup, upload this missing or corrupt object of cold storage again; may
    /// be repeated. The cluster keeps running.
    #[arg(long = "cold-storage.repair", value_name = "KEY", requires = "cold_config", conflicts_with_all = ["data_dir", "backup", "list", "skip_corrupt", "drill", "background"])]
    cold_objects: Vec<String>,
    /// Print the names of the complete backups, oldest first, instead of restoring one.
    #[arg(long, conflicts_with_all = ["data_dir", "backup"])]
    list: bool,
    #[command(flatten)]
    source: LocationArgs,
}

fn parse_pod_ordinal(name: &str) -> Result<u32, &'static str> {
    name.rsplit_once('-')
        .and_then(|(_, ordinal)| ordinal.parse().ok())
        .ok_or("expected a pod's name, such as isobar-0")
}

pub(super) fn run_backup(args: Vec<String>) -> ExitCode {
    let command: BackupCommand = match crate::parse_command_args("isobar tsdb backup", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    run_with_backup_location(&command.destination, async |destination| {
        let token = crate::connection::token_header(&command.server, command.token_file.as_deref());
        let mut headers = command.headers.clone();
        headers.extend(token.map_err(Failure::invalid)?);
        let server =
            client::BackupClient::new(&command.server, command.http_config.as_deref(), &headers)?;
        let repository = Repository::open_or_create(destination)?;
        let verify_fraction = if command.verify { 1.0 } else { 0.0 };
        let now_ms = SystemClock::new().now_ms();

        let result = backup::create_backup(
            &server,
            &repository,
            now_ms,
            verify_fraction,
            &mut new_progress_printer(),
        )
        .await?;
        println!(
            "backup {} is complete: {}",
            result.progress.name, result.progress
        );
        server.record_manual_backup().await?;

        let pruned = (repository.prune_backups(&result.progress.name, command.keep)).await;
        for name in &pruned.deleted {
            println!("deleted backup {}", escape_for_terminal(name));
        }
        if let Some(failure) = pruned.failure {
            let reason = escape_for_terminal(&failure.message);
            eprintln!("warning: old backups or unused objects are kept: {reason}");
        }

        if command.verify {
            let problems = result
                .verify_other_backups(&repository, &mut new_progress_printer())
                .await?;
            if !problems.is_empty() {
                let problems = problems.join("; ");
                return Err(Failure::internal(format!(
                    "the new backup is intact, but older ones cannot be repaired: {problems}"
                )));
            }
            println!("all backups are intact");
        }
        Ok(())
    })
}

/// What a restore does, given the other pods of its StatefulSet.
enum Verdict {
    Restore(ClaimPolicy),
    /// This pod is ready. No restored node is ready before all parts have started, so the part has
    /// been restored before, and its volume was lost since.
    LeaveToCluster(String),
}

async fn check_other_pods(command: &RestoreCommand) -> Result<Verdict, Failure> {
    let Some(ordinal) = command.pod else {
        return Ok(Verdict::Restore(ClaimPolicy::IfInParts));
    };
    let Some((namespace, name)) = command.statefulset.clone() else {
        return Ok(Verdict::Restore(ClaimPolicy::IfAllowed));
    };
    let set = StatefulSet::new(StatefulSetOptions {
        pod: format!("{name}-{ordinal}"),
        namespace,
        name,
        kubeconfig: command.kubeconfig.clone(),
        bootstrap_expect: 1,
    });
    let overview = match set.fetch_overview().await {
        Ok(overview) => overview,
        // A disaster recovery must not need the API server, so the claim decides alone.
        Err(error) => {
            eprintln!("warning: failed to check whether the cluster runs already: {error}");
            return Ok(Verdict::Restore(ClaimPolicy::Required));
        }
    };
    if let Some(other) = overview.other_ready_pod {
        return Ok(Verdict::LeaveToCluster(other));
    }
    if overview.ordinals.start != 0 {
        return Err(Failure::invalid(
            "--pod does not support a StatefulSet with spec.ordinals.start; use --part",
        ));
    }
    // One of several parts waits for the others, which detect that it is old. A single one would
    // serve as a cluster of its own, beside the other pods.
    Ok(Verdict::Restore(
        match command.pods == Some(1) && overview.ordinals.len() > 1 {
            true => ClaimPolicy::Required,
            false => ClaimPolicy::IfAllowed,
        },
    ))
}

pub(super) fn run_restore(args: Vec<String>) -> ExitCode {
    let command: RestoreCommand = match crate::parse_command_args("isobar tsdb restore", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    let pod = command.pod.zip(command.pods);
    if let Some((ordinal, pods)) = pod
        && (ordinal >= pods
            || command
                .data_dir
                .as_deref()
                .is_some_and(RestoreDir::holds_existing_node_data))
    {
        println!("nothing to restore: this pod has data already, or no part of the backup");
        return ExitCode::SUCCESS;
    }

    let mut has_skipped = false;
    let code = run_with_backup_location(&command.source, async |source| {
        let claim = match check_other_pods(&command).await? {
            Verdict::Restore(claim) => claim,
            Verdict::LeaveToCluster(other) => {
                if let Some(dir) = &command.data_dir {
                    RestoreDir::open(dir)?.discard()?;
                }
                println!("nothing to restore: {other} is ready, so its cluster rebuilds this pod");
                return Ok(());
            }
        };

        let repository = Repository::open(source)?;
        let open_cold_storage = |file| {
            let (destination, _) = load_backup_destination(None, Some(file))?;
            ColdRestore::open(
                &destination,
                SystemClock::new().now_ms(),
                command.cold_after_ms,
            )
        };
        let cold = command.cold_config.as_deref().map(open_cold_storage);
        let cold = cold.transpose().map_err(Failure::invalid)?;
        if let Some(cold) = cold.as_ref().filter(|_| !command.cold_objects.is_empty()) {
            return repair_cold_objects(&repository, cold, &command.cold_objects).await;
        }
        let Some(dir) = &command.data_dir else {
            repository
                .list_backups()
                .await?
                .iter()
                .for_each(|name| println!("{}", escape_for_terminal(name)));
            return Ok(());
        };

        let part = match pod {
            Some((ordinal, pods)) => {
                RestorePart::new(ordinal + 1, pods).map_err(Failure::invalid)?
            }
            None => command.part.unwrap_or_default(),
        };
        let mode = if command.drill {
            RestoreMode::Drill
        } else {
            RestoreMode::Hold
        };
        let file = command.source.objstore_config.as_deref();
        let settings = RestoreSettings {
            source: command.source.location.clone(),
            // The node has another working directory.
            objstore_config_file: (file.map(std::path::absolute).transpose())
                .map_err(|error| Failure::invalid(format!("--objstore.config-file: {error}")))?,
            skip_corrupt: command.skip_corrupt,
        };
        let name = command.restore_id.as_deref().unwrap_or_default();
        let options = RestoreOptions {
            claim,
            cold: cold.as_ref(),
            backup: command.backup.as_deref(),
            skip_corrupt: command.skip_corrupt,
            target: RestoreTarget { part, mode, name },
            background: command.background.then_some(&settings),
        };
        let result =
            backup::restore_backup(&repository, options, dir, &mut new_progress_printer()).await?;

        has_skipped = !result.skipped.is_empty();
        let extent = if has_skipped { " IN PART" } else { "" };
        println!(
            "backup {} is restored{extent}: {result}",
            escape_for_terminal(&result.name)
        );
        for skipped in &result.skipped {
            println!("skipped in {skipped}");
        }
        if command.background {
            println!(
                "{} day files stay in {source}: keep it readable for all storage nodes until isobar cluster status no longer names the backup",
                result.pending_files
            );
        } else if let Some(ColdRestore { bucket, .. }) = &cold {
            println!("old days are in {bucket:?}; isobar.cold_storage must name the same bucket");
        }
        println!(
            "warning: samples that were deleted after this backup began are back; repeat those deletions"
        );
        println!("retention-size, if it is set, deletes nothing until every node is within it");
        let join_hint = if part.restore_directory_count() > 1 {
            "with --cluster.join of the other parts"
        } else {
            "without --cluster.join"
        };
        println!(
            "start one node with --storage.tsdb.path={} and the cluster's configuration, {join_hint}",
            dir.display()
        );
        Ok(())
    });
    if has_skipped { ExitCode::from(4) } else { code }
}

async fn repair_cold_objects(
    repository: &Repository,
    cold: &ColdRestore,
    keys: &[String],
) -> Result<(), Failure> {
    let repair = ColdRepair::new(repository, &cold.bucket).await?;
    for key in keys {
        repair.repair_key(key, create_scratch_dir()?.path()).await?;
        println!("repaired {}", escape_for_terminal(key));
    }
    Ok(())
}

pub(super) fn create_scratch_dir() -> Result<tempfile::TempDir, Failure> {
    tempfile::tempdir().map_err(|error| {
        Failure::internal(format!("failed to create a temporary directory: {error}"))
    })
}

fn run_with_backup_location(
    location: &LocationArgs,
    command: impl AsyncFnOnce(&Destination) -> Result<(), Failure>,
) -> ExitCode {
    let (url, file) = (&location.location, &location.objstore_config);
    run_with_destination(url.as_deref(), file.as_deref(), command)
}

/// Runs `command` in a runtime, on the object storage of `url` and `--objstore.config-file`.
pub(super) fn run_with_destination(
    url: Option<&str>,
    file: Option<&Path>,
    command: impl AsyncFnOnce(&Destination) -> Result<(), Failure>,
) -> ExitCode {
    let fail = |code: u8, error: &str| {
        eprintln!("isobar: {}", escape_for_terminal(error));
        ExitCode::from(code)
    };

    let (destination, ignored) = match load_backup_destination(url, file) {
        Ok(found) => found,
        Err(error) => return fail(2, &error),
    };
    if !ignored.is_empty() {
        eprintln!(
            "warning: these keys of --objstore.config-file have no effect: {}",
            ignored.join(", ")
        );
    }

    crate::logging::init_logging("warn", "logfmt");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    match runtime.map(|runtime| runtime.block_on(command(&destination))) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(failure)) => fail(1, &failure.message),
        Err(error) => fail(1, &format!("starting: {error}")),
    }
}

fn new_progress_printer() -> impl FnMut(&BackupProgress) + Send {
    let clock = SystemClock::new();
    let mut last_printed = clock.monotonic_time();
    move |progress| {
        if clock.monotonic_time() >= last_printed + PROGRESS_INTERVAL {
            last_printed = clock.monotonic_time();
            eprintln!("{progress}");
        }
    }
}
