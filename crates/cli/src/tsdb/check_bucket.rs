//! `isobar tsdb check-bucket`: tries a bucket before backups or cold storage depend on it. Exit
//! codes: 0 every request works, 1 a request has failed or the check is interrupted, 2 usage error.
#![allow(clippy::print_stdout, reason = "this is the command line")]

use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;
use std::process::ExitCode;

use bucket::{BucketCheck, CheckOutcome, CheckStop, Destination};
use clap::Parser;
use model::Failure;
use promql::quote::escape_for_terminal;
use tokio::signal::unix::{SignalKind, signal};

use super::backup::run_with_destination;

#[derive(Parser, Debug)]
#[command(
    name = "isobar tsdb check-bucket",
    about = "Make each kind of request that backups and cold storage need, on temporary objects",
    disable_version_flag = true
)]
struct CheckBucketCommand {
    /// Object storage configuration file in the format of Thanos, of type S3, GCS, AZURE or
    /// FILESYSTEM.
    #[arg(
        long = "objstore.config-file",
        value_name = "FILE",
        required_unless_present = "location"
    )]
    objstore_config: Option<PathBuf>,
    /// What to check: file:///PATH or s3://BUCKET/PREFIX [default: as in --objstore.config-file].
    location: Option<String>,
}

pub(super) fn run_check_bucket_command(args: Vec<String>) -> ExitCode {
    match crate::parse_command_args("isobar tsdb check-bucket", args, 2) {
        Ok(CheckBucketCommand {
            objstore_config,
            location,
        }) => run_with_destination(
            location.as_deref(),
            objstore_config.as_deref(),
            check_bucket,
        ),
        Err(code) => code,
    }
}

async fn check_bucket(destination: &Destination) -> Result<(), Failure> {
    let root = escape_for_terminal(destination.to_string().trim_end_matches('/'));
    let directory = format!("check-{:016x}", RandomState::new().hash_one(0));
    let (mut total, mut failed) = (0, 0);
    let mut print = |request, outcome| {
        total += 1;
        match outcome {
            CheckOutcome::Passed => println!("ok       {request}"),
            CheckOutcome::Skipped => println!("skipped  {request}"),
            CheckOutcome::Failed { error, advice } => {
                failed += 1;
                println!("FAILED   {request}: {}", escape_for_terminal(&error));
                println!("         check {advice}");
            }
        }
    };
    let check = BucketCheck::new(destination, &directory, &mut print).map_err(Failure::invalid)?;
    let listen = |kind| {
        signal(kind).map_err(|error| Failure::invalid(format!("failed to handle signals: {error}")))
    };
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let signalled = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        println!("removing the temporary objects");
    };
    println!("checking with temporary objects in {root}/{directory}/");
    let (left, stop) = check.run(signalled).await;

    for key in &left {
        println!(
            "NOT removed, if it exists: {root}/{}",
            escape_for_terminal(key)
        );
    }
    match (stop, failed, left.len()) {
        (Some(CheckStop::NoResponse), ..) => Err(Failure::invalid(
            "the check has stopped, because a request got no response",
        )),
        (Some(CheckStop::Interrupted), ..) => Err(Failure::invalid("the check was interrupted")),
        (None, 0, 0) => {
            println!("all {total} kinds of request work, and the temporary objects are removed");
            Ok(())
        }
        (None, 0, _) => Err(Failure::invalid("failed to remove the temporary objects")),
        _ => Err(Failure::invalid(format!(
            "{failed} of {total} kinds of request failed"
        ))),
    }
}
