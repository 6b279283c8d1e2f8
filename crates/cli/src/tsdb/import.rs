//! `isobar tsdb import`: copies history from TSDB blocks or a remote read endpoint to a server, and verifies it.
//!
//! A `source` (`blocks`, or `remote`) is read in windows of two hours, oldest first, and within a window target by target. So
//! memory does not depend on its size, samples of a series arrive in order, and one timestamp is enough to resume. The same
//! pass serves `dry_run`, `send` and `verify`.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is the command line")]

mod batches;
mod block;
mod blocks;
mod catalog;
mod checkpoint;
pub(super) mod client;
mod dry_run;
mod progress;
mod remote;
mod selection;
mod send;
mod source;
mod verify;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use model::time::{self, format_rfc3339};
use model::{Matcher, TimeRange};
use promql::quote::printable;
use tokio::runtime::Runtime;

use crate::backfill::moment;
use batches::Pipeline;
use checkpoint::Checkpoint;
use client::{Client, Endpoint, Limits};
use selection::Selection;
use source::{Plan, Source};
use verify::Verdict;

const HOUR_MS: i64 = 3_600_000;

#[derive(Parser, Debug)]
#[command(
    name = "isobar tsdb import",
    about = "Import history from Prometheus, Thanos or Mimir, and verify it",
    after_help = "Exit codes: 0 verified, 1 failure or missing samples, 2 usage error, 3 the server kept another sender's samples.",
    disable_version_flag = true
)]
struct Import {
    /// A node of the cluster.
    #[arg(long, value_name = "URL", default_value = "http://localhost:9090")]
    server: String,
    /// Header to send, such as X-Scope-OrgID=TENANT; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's http_config.
    #[arg(long = "http.config.file", value_name = "FILE")]
    http_config: Option<PathBuf>,
    /// Label to add to series that lack it, as external_labels do; may be repeated.
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = selection::pair)]
    labels: Vec<(String, String)>,
    /// Label to remove from series that have it with this value; may be repeated.
    #[arg(long = "remove-label", value_name = "NAME=VALUE", value_parser = selection::pair)]
    removed: Vec<(String, String)>,
    /// External label of Thanos blocks that distinguishes replicas; may be repeated.
    #[arg(long = "replica-label", value_name = "NAME", default_values = catalog::REPLICA_LABELS)]
    replica_labels: Vec<String>,
    /// Import only series that match this selector, with the labels that they get; may be repeated.
    #[arg(long = "match", value_name = "SELECTOR", value_parser = selector)]
    selectors: Vec<Selector>,
    /// First timestamp to import (RFC 3339 or unix seconds); required for remote read.
    #[arg(long, value_name = "TIME", value_parser = moment)]
    start: Option<i64>,
    /// Last timestamp to import; required for remote read.
    #[arg(long, value_name = "TIME", value_parser = moment)]
    end: Option<i64>,
    /// When live writes to the server began. From then on, other samples than the source's are expected there.
    #[arg(long = "live-since", value_name = "TIME", value_parser = moment)]
    live_since: Option<i64>,
    /// Read the source and print its series, samples and time range, without contacting the server.
    #[arg(long = "dry-run")]
    dry_run: bool,
    /// Compare the server with the source, without writing.
    #[arg(long = "verify-only", conflicts_with = "dry_run")]
    verify_only: bool,
    /// File that records how far the import has come [default: isobar-import-HASH.progress].
    #[arg(long = "progress-file", value_name = "FILE")]
    progress_file: Option<PathBuf>,
    /// Requests in flight.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=64))]
    concurrency: u8,
    /// How long a request is retried while a server is unavailable.
    #[arg(long = "retry-timeout", value_name = "DURATION", default_value = "10m", value_parser = duration)]
    retry_timeout: Duration,
    /// As --header, for the remote read endpoint.
    #[arg(long = "source.header", value_name = "NAME=VALUE")]
    source_headers: Vec<String>,
    /// As --http.config.file, for the remote read endpoint.
    #[arg(long = "source.http.config.file", value_name = "FILE")]
    source_http_config: Option<PathBuf>,
    /// A Prometheus data directory, snapshot or block, a directory of Thanos or Mimir blocks, or a remote read URL.
    source: String,
}

#[derive(Clone, Debug)]
struct Selector(Vec<Matcher>);

fn selector(text: &str) -> Result<Selector, String> {
    promql::parse_selector(text, &promql::ParseOptions::default())
        .map(Selector)
        .map_err(|error| error.to_string())
}

fn duration(text: &str) -> Result<Duration, String> {
    let ms = time::parse_duration(text).map_err(|error| error.to_string())?;
    Ok(Duration::from_millis(ms.unsigned_abs()))
}

impl Import {
    fn is_remote(&self) -> bool {
        self.source.starts_with("http://") || self.source.starts_with("https://")
    }

    /// Fails on flags that contradict each other.
    fn selection(&self) -> Result<Selection, String> {
        if self.is_remote() && (self.start.is_none() || self.end.is_none()) {
            return Err("a remote read source requires --start and --end".to_owned());
        }
        let (start, end) = (self.start.unwrap_or(i64::MIN), self.end.unwrap_or(i64::MAX));
        if end < start {
            return Err("--end is before --start".to_owned());
        }
        let added = model::Labels::from_pairs(self.labels.iter().cloned());
        Ok(Selection {
            range: TimeRange::closed(start, end),
            added: added.map_err(|error| format!("--label: {error}"))?,
            removed: self.removed.clone(),
            selectors: self.selectors.iter().map(|selector| selector.0.clone()).collect(),
        })
    }
}

/// Runs the command with the arguments after it.
pub(super) fn run(args: Vec<String>) -> ExitCode {
    let command: Import = match crate::parse("isobar tsdb import", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let result = command.selection().map_err(|error| (2, error));
    match result.and_then(|selection| import(&command, selection).map_err(|error| (1, error))) {
        Ok(Verdict::Equal) => ExitCode::SUCCESS,
        Ok(Verdict::Missing) => ExitCode::FAILURE,
        Ok(Verdict::OtherSender) => ExitCode::from(3),
        Err((code, error)) => {
            eprintln!("isobar: {}", printable(&error));
            ExitCode::from(code)
        }
    }
}

fn import(command: &Import, selection: Selection) -> Result<Verdict, String> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(|error| format!("starting: {error}"))?;
    let identity = format!("{} {:?} {}", command.server, command.headers, selection.identity());
    let (mut source, omissions) = open(command, selection, &runtime)?;
    let warn = || omissions.iter().for_each(|omission| eprintln!("warning: {}", printable(omission)));
    warn();
    if command.dry_run {
        let plan = source.survey()?;
        return dry_run::run(&mut *source, &plan).map(|()| Verdict::Equal);
    }
    let endpoint = Endpoint::new(command.http_config.as_deref(), &command.headers, command.retry_timeout)?;
    let client = Arc::new(Client::new(endpoint, &command.server));
    // Before the survey, which can take minutes, so that a wrong URL or password shows at once.
    let limits = runtime.block_on(client.first_limits())?;
    let plan = source.survey()?;
    let pipeline = Pipeline::new(&runtime, command.concurrency.into(), limits.max_request_bytes);
    let verify = |source: &mut dyn Source| verify::run(source, &plan, &pipeline, &client, command.live_since);
    if command.verify_only {
        return verify(&mut *source);
    }

    let identity = format!("{identity} {}", source.identity());
    let checkpoint = Checkpoint::new(command.progress_file.clone(), &identity);
    let done = checkpoint.load()?;
    if let Some(done) = done {
        eprintln!("resuming after {}, as recorded in {checkpoint}", format_rfc3339(done));
    }
    let rest = done.map_or_else(|| plan.clone(), |done| plan.after(done));
    check_retention(&rest, &runtime.block_on(client.limits())?)?;
    send::run(&mut *source, &rest, &pipeline, &client, &checkpoint)?;
    let verdict = verify(&mut *source)?;
    // With --live-since the next run only has to verify. After missing samples it has to send again.
    if verdict != Verdict::OtherSender {
        checkpoint.remove()?;
    }
    // Again, since hours of progress may have buried them.
    warn();
    Ok(verdict)
}

/// The source, and what it has that will not be imported.
fn open(
    command: &Import,
    selection: Selection,
    runtime: &Runtime,
) -> Result<(Box<dyn Source>, Vec<String>), String> {
    if command.is_remote() {
        let config = command.source_http_config.as_deref();
        let endpoint = Endpoint::new(config, &command.source_headers, command.retry_timeout)?;
        let source = remote::RemoteRead::new(endpoint, &command.source, selection, runtime.handle().clone());
        return Ok((Box::new(source), Vec::new()));
    }
    let found = catalog::find(command.source.as_ref(), &command.replica_labels, selection.range)?;
    for note in &found.notes {
        eprintln!("{}", printable(note));
    }
    Ok((Box::new(blocks::Blocks::new(found.blocks, selection)), found.omissions))
}

fn check_retention(plan: &Plan, limits: &Limits) -> Result<(), String> {
    let Some((first, oldest)) = plan.windows.first().map(|window| window.range.after + 1).zip(limits.oldest)
    else {
        return Ok(());
    };
    if first >= oldest {
        return Ok(());
    }
    // The floor moves on while the import starts.
    let accepted = (oldest.div_euclid(HOUR_MS) + 2) * HOUR_MS;
    Err(format!(
        "the source begins at {}, but the server's retention ({}) drops samples before {}. Nothing was written. Raise it \
         with `isobar cluster settings retention=DURATION`, or leave out the older samples with --start={}",
        format_rfc3339(first),
        limits.retention,
        format_rfc3339(oldest),
        format_rfc3339(accepted),
    ))
}
