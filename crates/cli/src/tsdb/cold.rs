//! `isobar tsdb cold`: checks and repairs the objects of cold storage, and recovers a lost cluster from
//! them. Exit codes: 0 success, 1 failure or bad objects, 2 usage error.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use backup::{ColdRepair, Repository};
use clap::{Args, Parser, Subcommand};
use cold_storage::offline::{BadFile, OfflineBucket, Recovery, StoredCluster};
use config::backup::load_backup_destination;
use futures::StreamExt as _;
use model::Failure;
use model::seam::{Clock as _, SystemClock};
use promql::quote::escape_for_terminal;

use super::backup::{PROGRESS_INTERVAL, create_scratch_dir, run_with_destination};

const CONCURRENT_REPAIRS: usize = 4;

#[derive(Parser, Debug)]
#[command(
    name = "isobar tsdb cold",
    about = "Check, repair and recover the bucket of cold storage, without a node",
    disable_version_flag = true
)]
struct ColdCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Args, Debug)]
struct ClusterArgs {
    /// The objstore_config_file of isobar.cold_storage.
    #[arg(long = "objstore.config-file", value_name = "FILE")]
    objstore_config: PathBuf,
    /// The id of the cluster, if the bucket has several.
    #[arg(long, value_name = "ID", value_parser = parse_cluster_id)]
    cluster: Option<u64>,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Check all objects, name the bad ones, and repair them from a backup. The cluster keeps running.
    Verify {
        #[command(flatten)]
        of: ClusterArgs,
        /// Download every object, instead of checking that it exists with its size.
        #[arg(long)]
        read: bool,
        /// Repair from the backups at file:///PATH or s3://BUCKET/PREFIX.
        #[arg(long = "repair-from", value_name = "URL")]
        backups: Option<String>,
        /// Repair from the backups in the object storage that this file describes.
        #[arg(long = "repair-from.objstore.config-file", value_name = "FILE")]
        backups_config: Option<PathBuf>,
    },
    /// Create the data directory of a new cluster from the cold days of a lost one.
    Recover {
        #[command(flatten)]
        of: ClusterArgs,
        /// The data directory to create. It must be empty, or hold an interrupted recovery.
        #[arg(long = "storage.tsdb.path", value_name = "DIR")]
        data_dir: PathBuf,
        /// The id of the cluster, to confirm that it is lost. Without this, nothing is changed.
        #[arg(long, value_name = "ID", value_parser = parse_cluster_id)]
        confirm: Option<u64>,
        /// Also use objects that the cluster did not list. Deleted samples may come back.
        #[arg(long = "include-unconfirmed")]
        include_unconfirmed: bool,
    },
    /// Let a recovered cluster delete the adopted objects that it no longer needs.
    AllowDeletion {
        /// The objstore_config_file of isobar.cold_storage.
        #[arg(long = "objstore.config-file", value_name = "FILE")]
        objstore_config: PathBuf,
        /// The id of the new cluster.
        #[arg(long, value_name = "ID", value_parser = parse_cluster_id)]
        cluster: u64,
    },
}

fn parse_cluster_id(text: &str) -> Result<u64, &'static str> {
    u64::from_str_radix(text, 16).map_err(|_| "expected 16 hexadecimal digits, as in cold/ID/")
}

pub(super) fn run_cold_command(args: Vec<String>) -> ExitCode {
    let ColdCommand { action } = match crate::parse_command_args("isobar tsdb cold", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let (file, id) = match &action {
        Action::Verify { of, .. } => (&of.objstore_config, of.cluster),
        Action::Recover { of, confirm, .. } => (&of.objstore_config, of.cluster.or(*confirm)),
        Action::AllowDeletion {
            objstore_config,
            cluster,
        } => (objstore_config, Some(*cluster)),
    };
    run_with_destination(None, Some(file), async |destination| {
        let bucket = OfflineBucket::open(destination).map_err(Failure::invalid)?;
        let cluster = StoredCluster::read(&bucket, id).await?;
        match &action {
            Action::Verify {
                read,
                backups,
                backups_config,
                ..
            } => {
                let backups = open_backups(backups.as_deref(), backups_config.as_deref())?;
                verify((&bucket, &cluster), *read, backups.as_ref()).await
            }
            Action::Recover {
                data_dir,
                confirm,
                include_unconfirmed,
                ..
            } => {
                let recovery = Recovery::plan(&cluster, *include_unconfirmed);
                recover(recovery, (&cluster, *confirm), data_dir).await
            }
            Action::AllowDeletion { .. } => {
                let others = Vec::from_iter(cluster.allow_deletion_of_adopted_objects().await?);
                println!(
                    "the cluster {:016x} now deletes the adopted objects that it does not need; never start these clusters again: {}",
                    cluster.id,
                    escape_for_terminal(&others.join(", "))
                );
                Ok(())
            }
        }
    })
}

fn open_backups(url: Option<&str>, file: Option<&Path>) -> Result<Option<Repository>, Failure> {
    if url.is_none() && file.is_none() {
        return Ok(None);
    }
    let loaded = load_backup_destination(url, file);
    let (destination, _) =
        loaded.map_err(|error| Failure::invalid(format!("--repair-from: {error}")))?;
    Repository::open(&destination).map(Some)
}

fn new_progress_printer(activity: &'static str) -> impl FnMut(usize, usize) {
    let clock = SystemClock::new();
    let mut last_printed = clock.monotonic_time();
    move |done, total| {
        if clock.monotonic_time() >= last_printed + PROGRESS_INTERVAL {
            last_printed = clock.monotonic_time();
            eprintln!("{done} of {total} day files {activity}");
        }
    }
}

fn format_prefixes(cluster: &StoredCluster<'_>) -> String {
    let owners = cluster.owners().into_iter();
    Vec::from_iter(owners.map(|owner| format!("cold/{owner:016x}/"))).join(" and ")
}

async fn verify(
    (bucket, cluster): (&OfflineBucket, &StoredCluster<'_>),
    reads_all: bool,
    backups: Option<&Repository>,
) -> Result<(), Failure> {
    println!("{}", escape_for_terminal(&cluster.describe()));
    println!("its objects are below {}", format_prefixes(cluster));
    let mut on_progress = new_progress_printer("checked");
    let (total, bad) = cluster.find_bad_files(reads_all, &mut on_progress).await?;
    for BadFile { problem, .. } in &bad {
        println!("{}", escape_for_terminal(problem));
    }
    if bad.is_empty() {
        let extent = if reads_all {
            "are intact"
        } else {
            "exist with their size; --read checks their contents"
        };
        println!("all {total} day files {extent}");
        return Ok(());
    }
    let summary = format!("{} of {total} day files are missing or corrupt", bad.len());
    let Some(backups) = backups else {
        return Err(Failure::invalid(format!(
            "{summary}; --repair-from uploads them from a backup"
        )));
    };

    let repair = &ColdRepair::new(backups, bucket).await?;
    let repairs = bad.iter().map(async |bad| {
        repair
            .repair_file(bad, create_scratch_dir()?.path())
            .await?;
        Ok::<_, Failure>(bad.file.object.part_key(0))
    });
    let mut repairs = futures::stream::iter(repairs).buffered(CONCURRENT_REPAIRS);
    let mut failures = 0;
    while let Some(repaired) = repairs.next().await {
        match repaired {
            Ok(key) => println!("repaired {key}"),
            Err(failure) => {
                println!("NOT repaired: {}", escape_for_terminal(&failure.message));
                failures += 1;
            }
        }
    }
    if failures > 0 {
        return Err(Failure::invalid(format!(
            "{summary}, and {failures} were not repaired"
        )));
    }
    println!(
        "repaired {} of {total} day files; the others needed no repair",
        bad.len()
    );
    Ok(())
}

async fn recover(
    mut recovery: Recovery<'_>,
    (cluster, confirmed): (&StoredCluster<'_>, Option<u64>),
    dir: &Path,
) -> Result<(), Failure> {
    let print_report = |recovery: &Recovery<'_>| {
        (recovery.report().iter()).for_each(|line| println!("{}", escape_for_terminal(line)));
    };
    let id = cluster.id;
    if confirmed != Some(id) {
        print_report(&recovery);
        return Err(Failure::invalid(format!(
            "nothing was changed. A cluster that is only cut off from the bucket looks like a lost one. If all its nodes are gone or stopped for good, add --confirm={id:016x}"
        )));
    }
    let new_id = recovery
        .run(dir, &mut new_progress_printer("recovered"))
        .await?;
    print_report(&recovery);
    println!(
        "start one node with --storage.tsdb.path={} and the cluster's configuration, without --cluster.join",
        dir.display()
    );
    let prefixes = format_prefixes(cluster);
    println!(
        "the new cluster {new_id:016x} reads its days from {prefixes}, so delete nothing there"
    );
    println!(
        "it keeps all their objects until you run: isobar tsdb cold allow-deletion --cluster={new_id:016x}"
    );
    Ok(())
}
