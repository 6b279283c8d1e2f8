//! `isobar tsdb import`: copies history from TSDB blocks or a remote read endpoint to a server, and
//! verifies it.
//!
//! A `source` (`blocks` or `remote`) is read in windows of two hours, oldest first, and target by
//! target within a window. Memory use therefore does not depend on the size of the source, the
//! samples of a series arrive in order, and one timestamp for each day is enough to resume. `dry_run`, `send`
//! and `verify` all read the source this way, and `jobs` alternates between the last two. Blocks are
//! `files` in a directory or a `bucket`.
//!
//! Before anything is written, a planning pass rejects label `collisions` and samples that the
//! `retention` would drop, and a second pass finds corrupt blocks, which are skipped.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]

mod batches;
mod block;
mod blocks;
mod bucket;
mod catalog;
mod checkpoint;
pub(super) mod client;
mod collisions;
mod dry_run;
mod entries;
mod files;
mod isolated_samples;
mod jobs;
mod label_policy;
mod merge;
mod merge_check;
mod prepare;
mod progress;
mod remote;
mod replaced;
mod retention;
mod selection;
mod send;
mod source;
mod target_replicas;
mod tenants;
mod verify;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use model::{Matcher, TimeRange, time};
use promql::quote::escape_for_terminal;
use replication::SizeLimit;

use crate::backfill::parse_timestamp_flag;
use client::Limits;
use label_policy::LabelPolicy;
use selection::Selection;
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
    /// Import every tenant of Mimir or Thanos Receive into the tenant of the same name.
    #[arg(long = "all-tenants", conflicts_with = "source_tenant")]
    all_tenants: bool,
    /// Header that names the tenant for the server, with --all-tenants.
    #[arg(
        long = "tenant-header",
        value_name = "NAME",
        default_value = "X-Scope-OrgID",
        requires = "all_tenants"
    )]
    tenant_header: String,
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
    /// How long a request is retried while a server or the bucket is unavailable.
    #[arg(long = "retry-timeout", value_name = "DURATION", default_value = "30m", value_parser = parse_duration_flag)]
    retry_timeout: Duration,
    /// As --header, for the remote read endpoint.
    #[arg(long = "source.header", value_name = "NAME=VALUE")]
    source_headers: Vec<String>,
    /// As --http.config.file, for the remote read endpoint.
    #[arg(long = "source.http.config.file", value_name = "FILE")]
    source_http_config: Option<PathBuf>,
    /// Read the blocks from the bucket that this file describes, in the format of Thanos.
    #[arg(long = "source.objstore.config-file", value_name = "FILE")]
    source_objstore_config: Option<PathBuf>,
    /// Disk space for the blocks of a bucket that are being read.
    #[arg(long = "source.buffer-size", value_name = "SIZE", default_value = "20GiB", value_parser = parse_size_flag)]
    buffer_bytes: u64,
    /// Directory for those blocks.
    #[arg(long = "source.buffer-dir", value_name = "DIR", default_value = ".")]
    buffer_dir: PathBuf,
    /// A Prometheus data directory, snapshot or block, a directory of Thanos or Mimir blocks,
    /// s3://BUCKET/PREFIX, or a remote read URL. With --source.objstore.config-file, an optional
    /// directory in that bucket.
    #[arg(
        required_unless_present = "source_objstore_config",
        default_value = "",
        hide_default_value = true
    )]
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

fn parse_size_flag(text: &str) -> Result<u64, &'static str> {
    match text.parse() {
        Ok(SizeLimit::Bytes(bytes)) => Ok(bytes),
        _ => Err("expected a size, such as 50GiB"),
    }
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
        if self.is_remote_read_source()
            && (self.all_tenants || self.source_objstore_config.is_some())
        {
            return Err("--all-tenants and --source.objstore.config-file select blocks, not a remote read URL".to_owned());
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
        prepare::import_and_verify_samples(&command, &selection).map_err(|error| (1, error))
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
