//! `isobar tsdb dump`: writes the samples of a server as OpenMetrics, from which promtool creates
//! blocks. Exit codes: 0 success, 1 failure, 2 usage error.
//!
//! The command reads one metric at a time through remote read, in time windows that are resized to
//! keep each response below a size limit. `dump/openmetrics.rs` writes the text.

mod openmetrics;

use std::collections::BTreeMap;
use std::io::{BufWriter, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use formats::remote_write::DecodedRequest;
use formats::{DecodeError, remote_read};
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderValue, Method};
use model::message_markers::SAMPLE_LIMIT_EXCEEDED;
use model::seam::{Clock, SystemClock, WriteBatch};
use model::time::format_rfc3339;
use model::{Backoff, LabelsBuilder, METRIC_NAME, Matcher, TimeRange};
use promql::ParseOptions;
use promql::quote::escape_for_terminal;
use tokio::time::Instant;

use crate::backfill::parse_timestamp_flag;
use crate::query::client::{Client, Form};
use crate::query::{Server, format_ms_as_seconds};
use openmetrics::DumpWriter;

/// The default start time of a dump, in Unix milliseconds: the year 1, the earliest that RFC 3339
/// can express.
const EARLIEST_TIMESTAMP_MS: i64 = -62_135_596_800_000;
/// The maximum size of one remote read response, both compressed and decompressed.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// The length of the first time window that is read of each metric, in milliseconds.
const INITIAL_WINDOW_MS: i64 = 2 * 3_600_000;
/// The longest time window of a remote read request, in milliseconds. It limits the work that a
/// server wastes on an oversized request where dense data follows a long gap.
const MAX_WINDOW_MS: i64 = 32 * 86_400_000;
/// The factor by which the time window of remote read requests grows or shrinks.
const WINDOW_FACTOR: i64 = 4;
/// The maximum number of retries of a remote read request. With an exponential backoff that starts
/// at one second, the retries outlast a leader election or a restart.
const MAX_RETRIES: u32 = 5;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Parser, Debug)]
#[command(
    name = "isobar tsdb dump",
    about = "Write stored samples to standard output as OpenMetrics, for promtool tsdb create-blocks-from openmetrics",
    disable_version_flag = true
)]
struct Dump {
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
    /// Series selector; may be repeated. Defaults to all series.
    #[arg(long = "match", value_name = "SELECTOR", value_parser = parse_series_selector_flag)]
    selectors: Vec<Selector>,
    /// Start, inclusive (RFC 3339 or unix seconds); defaults to the oldest sample.
    #[arg(long, value_parser = parse_timestamp_flag, allow_hyphen_values = true)]
    start: Option<i64>,
    /// End, inclusive (RFC 3339 or unix seconds); defaults to now.
    #[arg(long, value_parser = parse_timestamp_flag, allow_hyphen_values = true)]
    end: Option<i64>,
}

/// A series selector from the `--match` flag. A selector without matchers selects all series.
#[derive(Clone, Debug, Default)]
struct Selector {
    text: String,
    matchers: Vec<Matcher>,
}

fn parse_series_selector_flag(text: &str) -> Result<Selector, String> {
    let matchers = promql::parse_selector(text, &ParseOptions::default())
        .map_err(|error| error.to_string())?;
    if matchers.iter().all(Matcher::matches_empty) {
        return Err("a selector must contain at least one non-empty matcher".to_owned());
    }
    Ok(Selector {
        text: text.to_owned(),
        matchers,
    })
}

/// Runs `isobar tsdb dump` with the arguments that follow the command name.
#[allow(clippy::print_stderr, reason = "this is the command line")]
pub(crate) fn run_dump_command(args: Vec<String>) -> ExitCode {
    let command: Dump = match crate::parse_command_args("isobar tsdb dump", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    let start = command.start.unwrap_or(EARLIEST_TIMESTAMP_MS);
    let end = command.end.unwrap_or_else(|| SystemClock::new().now_ms());
    if start > end {
        eprintln!("isobar: the start time is after the end time");
        return ExitCode::from(2);
    }

    match crate::block_on(dump_samples_as_openmetrics(command, start, end)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("isobar: {}", escape_for_terminal(&error));
            ExitCode::FAILURE
        }
    }
}

#[allow(clippy::print_stderr, reason = "this is the command line")]
async fn dump_samples_as_openmetrics(command: Dump, start: i64, end: i64) -> Result<(), String> {
    let Dump {
        server,
        headers,
        http_config,
        mut selectors,
        ..
    } = command;
    let client = Client::new(&Server {
        http_config,
        server,
        headers,
    })?;
    if selectors.is_empty() {
        selectors.push(Selector::default());
    }

    // List the metric names since the earliest possible time rather than since `start`, because the
    // label API omits a series whose only sample in the requested range is a staleness marker.
    let mut metrics: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (index, selector) in selectors.iter().enumerate() {
        for name in fetch_metric_names(
            &client,
            selector,
            (start.min(EARLIEST_TIMESTAMP_MS), end),
            None,
        )
        .await?
        {
            metrics.entry(name).or_default().push(index);
        }
    }

    let data_start = find_approximate_oldest_sample_time(&client, start, end).await?;
    eprintln!(
        "dumping {} metrics up to {}",
        metrics.len(),
        format_rfc3339(end)
    );
    let mut writer = DumpWriter::new(BufWriter::with_capacity(1 << 20, std::io::stdout().lock()));
    let mut last_progress = Instant::now();

    for (done, (name, indexes)) in metrics.iter().enumerate() {
        for &index in indexes {
            let mut matchers = selectors[index].matchers.clone();
            matchers.push(Matcher::equal(METRIC_NAME, name));
            let mut reader = MetricReader {
                client: &client,
                matchers,
                from: start,
                data_start,
                end,
                window_ms: INITIAL_WINDOW_MS,
            };
            while let Some(batch) = reader
                .read_next_batch()
                .await
                .map_err(|error| format!("failed to read {name}: {error}"))?
            {
                write_series_batch_to_dump(&mut writer, &batch, &selectors[..index])?;
                if last_progress.elapsed() >= PROGRESS_INTERVAL {
                    last_progress = Instant::now();
                    let name = escape_for_terminal(name);
                    let read_until = format_rfc3339(reader.from - 1);
                    eprintln!(
                        "{done} of {} metrics, {} samples; {name} up to {read_until}",
                        metrics.len(),
                        writer.samples_written()
                    );
                }
            }
        }
    }

    for line in writer
        .finish_dump()
        .map_err(|error| format_write_error(&error))?
    {
        eprintln!("{}", escape_for_terminal(&line));
    }
    Ok(())
}

fn format_write_error(error: &std::io::Error) -> String {
    format!("failed to write the dump: {error}")
}

/// Writes the series of `batch` as OpenMetrics. Skips those that match one of the `earlier`
/// selectors, because they have been written already.
fn write_series_batch_to_dump(
    writer: &mut DumpWriter<impl Write>,
    batch: &WriteBatch,
    earlier: &[Selector],
) -> Result<(), String> {
    let mut builder = LabelsBuilder::new();
    for series in batch.series.iter() {
        let labels = batch
            .series_labels(series, &mut builder)
            .map_err(|error| format!("invalid labels in a response: {error}"))?;
        let matches = |matcher: &Matcher| matcher.matches(labels.get(matcher.name()).unwrap_or(""));
        if earlier
            .iter()
            .any(|selector| selector.matchers.iter().all(matches))
        {
            continue;
        }
        let samples = &batch.samples[series.samples.start as usize..series.samples.end as usize];
        let histograms =
            &batch.histograms[series.histograms.start as usize..series.histograms.end as usize];
        writer
            .write_series(&labels, samples, histograms)
            .map_err(|error| format_write_error(&error))?;
    }
    Ok(())
}

async fn fetch_metric_names(
    client: &Client,
    selector: &Selector,
    (start, end): (i64, i64),
    limit: Option<usize>,
) -> Result<Vec<String>, String> {
    let mut form = Form::default();
    form.append_form_parameter("own", "true");
    form.append_form_parameter("start", &format_ms_as_seconds(start));
    form.append_form_parameter("end", &format_ms_as_seconds(end));
    if !selector.matchers.is_empty() {
        form.append_form_parameter("match[]", &selector.text);
    }
    if let Some(limit) = limit {
        form.append_form_parameter("limit", &limit.to_string());
    }

    let format_error = |reason: &str| format!("failed to list the metrics: {reason}");
    let response = client
        .call_api(Method::GET, "label/__name__/values", &form)
        .await
        .map_err(|error| format_error(&error.message))?;
    if let (None, Some(warning)) = (limit, response["warnings"][0].as_str()) {
        return Err(format_error(&format!(
            "the list may be incomplete: {warning}"
        )));
    }
    serde_json::from_value(response["data"].clone())
        .map_err(|error| format_error(&error.to_string()))
}

/// Finds, by bisection, a time shortly before the oldest sample at or after `start`.
async fn find_approximate_oldest_sample_time(
    client: &Client,
    start: i64,
    end: i64,
) -> Result<i64, String> {
    let mut empty_until = start.max(EARLIEST_TIMESTAMP_MS);
    let mut has_data_by = end;
    while has_data_by.saturating_sub(empty_until) > INITIAL_WINDOW_MS {
        let middle = empty_until.midpoint(has_data_by);
        if fetch_metric_names(client, &Selector::default(), (empty_until, middle), Some(1))
            .await?
            .is_empty()
        {
            empty_until = middle;
        } else {
            has_data_by = middle;
        }
    }
    Ok(empty_until)
}

/// Reads the series of one metric, one time window at a time.
struct MetricReader<'a> {
    client: &'a Client,
    matchers: Vec<Matcher>,
    /// The timestamp in ms at which the next remote read request starts.
    from: i64,
    /// The approximate time of the metric's oldest sample. Hardly any data is expected before it,
    /// so earlier time does not count towards the length of a remote read window.
    data_start: i64,
    end: i64,
    window_ms: i64,
}

enum ReadError {
    /// The response was too large; a request for a shorter time window may succeed.
    TooLarge(String),
    /// The read failed temporarily; a retry may succeed.
    Transient(String),
    Permanent(String),
}

impl MetricReader<'_> {
    #[allow(clippy::print_stderr, reason = "this is the command line")]
    async fn read_next_batch(&mut self) -> Result<Option<WriteBatch>, String> {
        let mut retries = 0;
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::MAX);
        let mut has_shrunk = false;
        while self.from <= self.end {
            let begin = self.from.max(self.data_start).min(self.end);
            let until = begin.saturating_add(self.window_ms - 1).min(self.end);
            match self
                .remote_read_range(TimeRange::from_inclusive_bounds(self.from, until))
                .await
            {
                Ok(response) => {
                    let bytes = response.batch.buffer.len() as i64;
                    if !has_shrunk && bytes * 2 * WINDOW_FACTOR < MAX_RESPONSE_BYTES as i64 {
                        // Once reading has passed the current time, let the time window of a
                        // request grow without limit, so that an end time in the far future does
                        // not cost one request per month.
                        let max_window = if until > SystemClock::new().now_ms() {
                            i64::MAX
                        } else {
                            MAX_WINDOW_MS
                        };
                        self.window_ms =
                            self.window_ms.saturating_mul(WINDOW_FACTOR).min(max_window);
                    }
                    self.from = until + 1;
                    return Ok(Some(response.batch));
                }
                Err(ReadError::TooLarge(reason)) if until == begin => {
                    let timestamp = format_rfc3339(until);
                    return Err(format!(
                        "too many series at {timestamp}; dump them in parts with --match: {reason}"
                    ));
                }
                Err(ReadError::TooLarge(_)) => {}
                Err(ReadError::Transient(reason)) if retries < MAX_RETRIES => {
                    eprintln!("read failed; will retry: {}", escape_for_terminal(&reason));
                    tokio::time::sleep(backoff.advance()).await;
                    retries += 1;
                }
                Err(ReadError::Transient(reason) | ReadError::Permanent(reason)) => {
                    return Err(reason);
                }
            }

            // Shrink the window after a transient failure too, because it may have been a timeout.
            self.window_ms = ((until - begin + 1) / WINDOW_FACTOR).max(1);
            has_shrunk = true;
        }
        Ok(None)
    }

    async fn remote_read_range(&self, range: TimeRange) -> Result<DecodedRequest, ReadError> {
        let request = remote_read::encode_remote_read_request(range, &self.matchers)
            .map_err(|error| ReadError::Permanent(error.to_string()))?;
        let headers = vec![
            (
                CONTENT_TYPE,
                HeaderValue::from_static(remote_read::SAMPLES_CONTENT_TYPE),
            ),
            (CONTENT_ENCODING, HeaderValue::from_static("snappy")),
        ];

        // With `own=true`, the server returns only the series of its own region, as they are
        // stored, without external labels.
        let url = self.client.api_url("read?own=true");
        let result = self
            .client
            .send_request(
                &Method::POST,
                &url,
                headers,
                request.into(),
                MAX_RESPONSE_BYTES,
            )
            .await;
        let (status, body) = result.map_err(ReadError::Transient)?;

        if !status.is_success() {
            let reason = format!(
                "{status}: {}",
                model::text::first_chars(String::from_utf8_lossy(&body).trim(), 1000)
            );
            return Err(match status.as_u16() {
                400 if reason.contains(SAMPLE_LIMIT_EXCEEDED) => ReadError::TooLarge(reason),
                422 => ReadError::TooLarge(reason),
                429 | 500.. => ReadError::Transient(reason),
                _ => ReadError::Permanent(reason),
            });
        }

        if body.len() >= MAX_RESPONSE_BYTES {
            return Err(ReadError::TooLarge(format!(
                "the response exceeds {MAX_RESPONSE_BYTES} bytes"
            )));
        }
        remote_read::decode_remote_read_response(&body, MAX_RESPONSE_BYTES).map_err(|error| {
            match error {
                DecodeError::TooLarge { .. } | DecodeError::Expansion { .. } => {
                    ReadError::TooLarge(error.to_string())
                }
                // The HTTP client does not report a truncated body as an error, so invalid Snappy data
                // may be transient and is retried.
                DecodeError::Snappy(_) => ReadError::Transient(error.to_string()),
                _ => ReadError::Permanent(error.to_string()),
            }
        })
    }
}
