//! `isobar tsdb import`: copies history from TSDB blocks or a remote read endpoint to a server, and
//! verifies it.
//!
//! A `source` (`blocks` or `remote`) is read in windows of two hours, oldest first, and target by
//! target within a window. Memory use therefore does not depend on the size of the source, the
//! samples of a series arrive in order, and one timestamp is enough to resume. `dry_run`, `send`
//! and `verify` all read the source this way.
//!
//! Before anything is written, a planning pass rejects label `collisions` and samples that the
//! `retention` would drop, and a second pass rejects corrupt samples.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]

mod batches;
mod block;
mod blocks;
mod catalog;
mod checkpoint;
pub(super) mod client;
mod collisions;
mod dry_run;
mod entries;
mod isolated_samples;
mod label_policy;
mod merge;
mod merge_check;
mod progress;
mod remote;
mod retention;
mod selection;
mod send;
mod source;
mod target_replicas;
mod verify;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use model::time::{self, format_rfc3339};
use model::{Matcher, TimeRange};
use promql::quote::escape_for_terminal;
use tokio::runtime::Runtime;

use crate::backfill::parse_timestamp_flag;
use batches::BatchPipeline;
use checkpoint::Checkpoint;
use client::{Client, Endpoint, Limits};
use label_policy::LabelPolicy;
use retention::RetentionCheck;
use selection::Selection;
use source::{Purpose, Source};
use verify::{Verdict, VerificationScope};

const HOUR_MS: i64 = 3_600_000;

#[derive(Parser, Debug)]
#[command(
    name = "isobar tsdb import",
    about = "Import history from Prometheus, Thanos or Mimir, and verify it",
    after_help = "Exit codes: 0 verified, 1 failure or missing samples, 2 usage error, 3 the server kept another sender's samples, 4 the source has samples that were left out.",
    disable_version_flag = true
)]
struct Import {
    /// A node of the cluster.
    #[arg(long, value_name = "URL", default_value_t = crate::connection::default_server())]
    server: String,
    /// Header to send, such as X-Scope-OrgID=TENANT; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's
    /// http_config.
    #[arg(long = "http.config.file", value_name = "FILE")]
    http_config: Option<PathBuf>,
    /// Label to add to series that lack it, as external_labels do; may be repeated.
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = selection::parse_label_flag)]
    labels: Vec<(String, String)>,
    /// Label to remove from series that have it with this value; may be repeated.
    #[arg(long = "remove-label", value_name = "NAME=VALUE", value_parser = selection::parse_label_flag)]
    removed: Vec<(String, String)>,
    /// Label of blocks or series that distinguishes replicas; may be repeated [default: replica,
    /// prometheus_replica, `__replica__`, receive_replica, rule_replica, thanos_ruler_replica].
    #[arg(long = "replica-label", value_name = "NAME")]
    replica_labels: Vec<String>,
    /// Let the external labels of a block replace a series' own, as Thanos Query does.
    #[arg(long = "prefer-external-labels")]
    prefer_external: bool,
    /// Import only the blocks of this tenant of Thanos Receive, without the tenant label.
    #[arg(long = "source.tenant", value_name = "NAME")]
    source_tenant: Option<String>,
    /// External label that names the tenant of a block.
    #[arg(
        long = "source.tenant-label",
        value_name = "NAME",
        default_value = "tenant_id"
    )]
    tenant_label: String,
    /// Leave out the samples that the server's retention drops, instead of rejecting the import.
    #[arg(long = "skip-expired")]
    skip_expired: bool,
    /// Import only series that match this selector, with the labels that they get; may be repeated.
    #[arg(long = "match", value_name = "SELECTOR", value_parser = parse_match_flag)]
    selectors: Vec<Selector>,
    /// First timestamp to import (RFC 3339 or unix seconds); required for remote read.
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp_flag)]
    start: Option<i64>,
    /// Last timestamp to import; required for remote read.
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp_flag)]
    end: Option<i64>,
    /// When live writes to the server began. From then on, other samples than the source's are
    /// expected there.
    #[arg(long = "live-since", value_name = "TIME", value_parser = parse_timestamp_flag)]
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
    #[arg(long = "retry-timeout", value_name = "DURATION", default_value = "10m", value_parser = parse_duration_flag)]
    retry_timeout: Duration,
    /// As --header, for the remote read endpoint.
    #[arg(long = "source.header", value_name = "NAME=VALUE")]
    source_headers: Vec<String>,
    /// As --http.config.file, for the remote read endpoint.
    #[arg(long = "source.http.config.file", value_name = "FILE")]
    source_http_config: Option<PathBuf>,
    /// A Prometheus data directory, snapshot or block, a directory of Thanos or Mimir blocks, or a
    /// remote read URL.
    source: String,
}

#[derive(Clone, Debug)]
struct Selector(Vec<Matcher>);

fn parse_match_flag(text: &str) -> Result<Selector, String> {
    promql::parse_selector(text, &promql::ParseOptions::default())
        .map(Selector)
        .map_err(|error| error.to_string())
}

fn parse_duration_flag(text: &str) -> Result<Duration, String> {
    let ms = time::parse_duration(text).map_err(|error| error.to_string())?;
    Ok(Duration::from_millis(ms.unsigned_abs()))
}

impl Import {
    fn is_remote_read_source(&self) -> bool {
        self.source.starts_with("http://") || self.source.starts_with("https://")
    }

    fn build_label_policy(&self, server: Option<&Limits>) -> LabelPolicy {
        LabelPolicy {
            replica_labels: self.replica_labels.clone(),
            server_replica_labels: server
                .map(|limits| limits.replica_labels.clone())
                .unwrap_or_default(),
            tenant_label: self.tenant_label.clone(),
            tenant: self.source_tenant.clone(),
            server_has_tenants: server.map(|limits| limits.has_tenants),
        }
    }

    fn build_import_verification_scope(&self, omissions: Vec<String>) -> VerificationScope {
        let flags = [
            self.start.map(|_| "--start"),
            self.end.map(|_| "--end"),
            self.selectors.first().map(|_| "--match"),
            self.source_tenant.as_ref().map(|_| "--source.tenant"),
        ];
        VerificationScope {
            live_since: self.live_since,
            omissions,
            selecting_flags: flags.into_iter().flatten().collect(),
        }
    }

    /// Builds the selection of series and time range to import from the command-line flags. Fails
    /// if the flags contradict each other.
    fn series_and_time_selection_from_flags(&self) -> Result<Selection, String> {
        if self.is_remote_read_source() && (self.start.is_none() || self.end.is_none()) {
            return Err("a remote read source requires --start and --end".to_owned());
        }
        if self.is_remote_read_source() && self.source_tenant.is_some() {
            return Err(
                "--source.tenant selects blocks; for remote read, use --source.header".to_owned(),
            );
        }
        let start = self.start.unwrap_or(i64::MIN);
        let end = self.end.unwrap_or(i64::MAX);
        if end < start {
            return Err("--end is before --start".to_owned());
        }

        let added = model::Labels::from_pairs(self.labels.iter().cloned());
        Ok(Selection {
            range: TimeRange::from_inclusive_bounds(start, end),
            added: added.map_err(|error| format!("--label: {error}"))?,
            removed: self.removed.clone(),
            prefer_external: self.prefer_external,
            selectors: self
                .selectors
                .iter()
                .map(|selector| selector.0.clone())
                .collect(),
        })
    }
}

/// Runs `isobar tsdb import` with the arguments that follow the command name.
pub(super) fn run_import_command(args: Vec<String>) -> ExitCode {
    let command: Import = match crate::parse_command_args("isobar tsdb import", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let result = command
        .series_and_time_selection_from_flags()
        .map_err(|error| (2, error));
    match result.and_then(|selection| {
        import_and_verify_samples(&command, selection).map_err(|error| (1, error))
    }) {
        Ok(Verdict::Equal) => ExitCode::SUCCESS,
        Ok(Verdict::Missing) => ExitCode::FAILURE,
        Ok(Verdict::OtherSender) => ExitCode::from(3),
        Ok(Verdict::Incomplete) => ExitCode::from(4),
        Err((code, error)) => {
            eprintln!("isobar: {}", escape_for_terminal(&error));
            ExitCode::from(code)
        }
    }
}

fn import_and_verify_samples(command: &Import, selection: Selection) -> Result<Verdict, String> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let runtime = runtime.map_err(|error| format!("starting: {error}"))?;
    if command.dry_run {
        let (mut source, _) = open_import_source(
            command,
            selection,
            &command.build_label_policy(None),
            &runtime,
        )?;
        let plan = source.plan_import_time_windows(&mut RetentionCheck::default())?;
        source.check_samples_are_decodable(Purpose::Read)?;
        return dry_run::run_tsdb_import_dry_run(&mut *source, &plan).map(|()| Verdict::Equal);
    }

    let http_config =
        crate::connection::http_config_file_for(&command.server, command.http_config.as_deref());
    let endpoint = Endpoint::new(
        http_config.as_deref(),
        &command.headers,
        command.retry_timeout,
    )?;
    let client = Arc::new(Client::new(endpoint, &command.server));
    let limits = runtime.block_on(client.fetch_limits_without_retry())?;
    let pipeline = BatchPipeline::new(
        &runtime,
        command.concurrency.into(),
        limits.max_request_bytes,
    );

    let policy = command.build_label_policy(Some(&limits));
    let identity = format!(
        "{} {:?} {} {} {}",
        command.server,
        command.headers,
        command.skip_expired,
        selection.import_checkpoint_identity(),
        policy.progress_file_identity()
    );
    let (mut source, omissions) = open_import_source(command, selection, &policy, &runtime)?;
    let scope = command.build_import_verification_scope(omissions);
    if command.verify_only {
        let plan = source.plan_import_time_windows(&mut RetentionCheck::default())?;
        source.check_samples_are_decodable(Purpose::Read)?;
        return verify::verify_import(&mut *source, &plan, &pipeline, &client, scope);
    }

    let checkpoint = Checkpoint::new(
        command.progress_file.clone(),
        &format!("{identity} {}", source.source_id_for_progress_file()),
    );
    let imported_until = checkpoint.load_imported_until()?;
    if let Some(imported_until) = imported_until {
        eprintln!(
            "resuming after {}, as recorded in {checkpoint}",
            format_rfc3339(imported_until)
        );
    }

    let mut retention_check = if command.skip_expired {
        RetentionCheck::default()
    } else {
        RetentionCheck::new(limits.retention.clone(), imported_until)
    };
    let plan = source.plan_import_time_windows(&mut retention_check)?;
    retention_check.fail_if_retention_drops_samples()?;
    source.check_samples_are_decodable(Purpose::Write).map_err(|error| {
        format!(
            "{}. Nothing was written. --match, --start and --end can leave out a part of the source",
            error.trim_end_matches('.')
        )
    })?;

    let remaining_plan = imported_until.map_or_else(
        || plan.clone(),
        |imported_until| plan.windows_after_timestamp(imported_until),
    );
    send::import_time_windows(
        &mut *source,
        &remaining_plan,
        &pipeline,
        &client,
        &limits.retention,
        &checkpoint,
    )?;
    let verdict = verify::verify_import(&mut *source, &plan, &pipeline, &client, scope)?;
    // Keep the import's progress file if the server has samples from another sender, so that a
    // rerun with --live-since only has to verify. If samples are missing, remove it, because a
    // rerun has to send them again.
    if verdict != Verdict::OtherSender {
        checkpoint.remove_progress_file()?;
    }
    Ok(verdict)
}

/// Opens the import source: TSDB blocks or a remote read endpoint. Also returns descriptions of the
/// source data that will not be imported.
fn open_import_source(
    command: &Import,
    selection: Selection,
    policy: &LabelPolicy,
    runtime: &Runtime,
) -> Result<(Box<dyn Source>, Vec<String>), String> {
    if command.is_remote_read_source() {
        let config = command.source_http_config.as_deref();
        let endpoint = Endpoint::new(config, &command.source_headers, command.retry_timeout)?;
        let replica_labels = policy.configured_replica_labels();
        let source = remote::RemoteRead::new(
            endpoint,
            &command.source,
            selection,
            replica_labels,
            runtime.handle().clone(),
        );
        return Ok((Box::new(source), Vec::new()));
    }

    let source_catalog = catalog::find_blocks(command.source.as_ref(), policy, selection.range)?;
    for note in &source_catalog.notes {
        eprintln!("{}", escape_for_terminal(note));
    }
    for omission in &source_catalog.omissions {
        eprintln!("warning: {}", escape_for_terminal(omission));
    }
    Ok((
        Box::new(blocks::BlockSource::new(source_catalog.blocks, selection)),
        source_catalog.omissions,
    ))
}
