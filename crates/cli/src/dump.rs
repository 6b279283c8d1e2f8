//! `isobar tsdb dump`: writes the samples of a server as OpenMetrics, from which promtool creates blocks. Exit codes:
//! 0 success, 1 failure, 2 usage error.
//!
//! It reads one metric at a time through remote read, in time windows that adapt to a bound on the size of a response.
//! `dump/openmetrics.rs` writes the text.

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
use model::{LabelsBuilder, METRIC_NAME, Matcher, TimeRange};
use promql::ParseOptions;
use promql::quote::printable;
use tokio::time::Instant;

use crate::backfill::moment;
use crate::query::client::{Client, Form};
use crate::query::{Server, seconds};
use openmetrics::Writer;

/// The default start: the year 1, the earliest that RFC 3339 can express.
const EARLIEST: i64 = -62_135_596_800_000;
/// The most bytes of one response, compressed or not.
const RESPONSE_BYTES: usize = 64 << 20;
/// The first time window of each metric, ms.
const FIRST_WINDOW: i64 = 2 * 3_600_000;
/// The longest window, ms. It bounds the work that a server wastes where dense data follows a long gap.
const MAX_WINDOW: i64 = 32 * 86_400_000;
/// The factor by which a window grows and shrinks.
const WINDOW_FACTOR: i64 = 4;
/// Retries of a read, with a backoff from one second: together longer than a leader election or a restart.
const RETRIES: u32 = 5;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Parser, Debug)]
#[command(
    name = "isobar tsdb dump",
    about = "Write stored samples to standard output as OpenMetrics, for promtool tsdb create-blocks-from openmetrics",
    disable_version_flag = true
)]
struct Dump {
    /// A node of the cluster.
    #[arg(long, value_name = "URL", default_value = "http://localhost:9090")]
    server: String,
    /// Header to send, such as X-Scope-OrgID=TENANT; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's http_config.
    #[arg(long = "http.config.file", value_name = "FILE")]
    http_config: Option<PathBuf>,
    /// Series selector; may be repeated. Defaults to all series.
    #[arg(long = "match", value_name = "SELECTOR", value_parser = selector)]
    selectors: Vec<Selector>,
    /// Start, inclusive (RFC 3339 or unix seconds); defaults to the oldest sample.
    #[arg(long, value_parser = moment, allow_hyphen_values = true)]
    start: Option<i64>,
    /// End, inclusive (RFC 3339 or unix seconds); defaults to now.
    #[arg(long, value_parser = moment, allow_hyphen_values = true)]
    end: Option<i64>,
}

/// A `--match`; without matchers, all series.
#[derive(Clone, Debug, Default)]
struct Selector {
    text: String,
    matchers: Vec<Matcher>,
}

fn selector(text: &str) -> Result<Selector, String> {
    let matchers =
        promql::parse_selector(text, &ParseOptions::default()).map_err(|error| error.to_string())?;
    if matchers.iter().all(Matcher::matches_empty) {
        return Err("a selector must contain at least one non-empty matcher".to_owned());
    }
    Ok(Selector { text: text.to_owned(), matchers })
}

/// Runs the command with the arguments after it.
#[allow(clippy::print_stderr, reason = "this is the command line")]
pub(crate) fn run(args: Vec<String>) -> ExitCode {
    let command: Dump = match crate::parse("isobar tsdb dump", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let start = command.start.unwrap_or(EARLIEST);
    let end = command.end.unwrap_or_else(|| SystemClock::new().now_ms());
    if start > end {
        eprintln!("isobar: the start time is after the end time");
        return ExitCode::from(2);
    }
    match crate::block_on(dump(command, start, end)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("isobar: {}", printable(&error));
            ExitCode::FAILURE
        }
    }
}

#[allow(clippy::print_stderr, reason = "this is the command line")]
async fn dump(command: Dump, start: i64, end: i64) -> Result<(), String> {
    let Dump { server, headers, http_config, mut selectors, .. } = command;
    let client = Client::new(&Server { http_config, server, headers })?;
    if selectors.is_empty() {
        selectors.push(Selector::default());
    }
    // Of all time, because the label endpoints ignore series that have only a staleness marker in a range.
    let mut metrics: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (index, selector) in selectors.iter().enumerate() {
        for name in metric_names(&client, selector, (start.min(EARLIEST), end), None).await? {
            metrics.entry(name).or_default().push(index);
        }
    }
    let first = skip_empty_past(&client, start, end).await?;
    eprintln!("dumping {} metrics up to {}", metrics.len(), format_rfc3339(end));
    let mut writer = Writer::new(BufWriter::with_capacity(1 << 20, std::io::stdout().lock()));
    let mut reported = Instant::now();
    for (done, (name, indexes)) in metrics.iter().enumerate() {
        for &index in indexes {
            let mut matchers = selectors[index].matchers.clone();
            matchers.push(Matcher::equal(METRIC_NAME, name));
            let mut reader =
                Reader { client: &client, matchers, from: start, first, end, window: FIRST_WINDOW };
            while let Some(batch) =
                reader.next().await.map_err(|why| format!("failed to read {name}: {why}"))?
            {
                write_batch(&mut writer, &batch, &selectors[..index])?;
                if reported.elapsed() >= PROGRESS_INTERVAL {
                    reported = Instant::now();
                    let (name, at) = (printable(name), format_rfc3339(reader.from - 1));
                    eprintln!(
                        "{done} of {} metrics, {} samples; {name} up to {at}",
                        metrics.len(),
                        writer.samples()
                    );
                }
            }
        }
    }
    for line in writer.finish().map_err(|error| write_failed(&error))? {
        eprintln!("{}", printable(&line));
    }
    Ok(())
}

fn write_failed(error: &std::io::Error) -> String {
    format!("failed to write the dump: {error}")
}

/// Writes the series of `batch`, except those that were written for one of the `earlier` selectors.
fn write_batch(
    writer: &mut Writer<impl Write>,
    batch: &WriteBatch,
    earlier: &[Selector],
) -> Result<(), String> {
    let mut builder = LabelsBuilder::new();
    for series in batch.series.iter() {
        let labels = batch
            .labels(series, &mut builder)
            .map_err(|error| format!("invalid labels in a response: {error}"))?;
        let matches = |matcher: &Matcher| matcher.matches(labels.get(matcher.name()).unwrap_or(""));
        if earlier.iter().any(|selector| selector.matchers.iter().all(matches)) {
            continue;
        }
        let samples = &batch.samples[series.samples.start as usize..series.samples.end as usize];
        let histograms = &batch.histograms[series.histograms.start as usize..series.histograms.end as usize];
        writer.series(&labels, samples, histograms).map_err(|error| write_failed(&error))?;
    }
    Ok(())
}

async fn metric_names(
    client: &Client,
    selector: &Selector,
    (start, end): (i64, i64),
    limit: Option<usize>,
) -> Result<Vec<String>, String> {
    let mut form = Form::default();
    form.add("own", "true");
    form.add("start", &seconds(start));
    form.add("end", &seconds(end));
    if !selector.matchers.is_empty() {
        form.add("match[]", &selector.text);
    }
    if let Some(limit) = limit {
        form.add("limit", &limit.to_string());
    }
    let failed = |why: &str| format!("failed to list the metrics: {why}");
    let response = client
        .call(Method::GET, "label/__name__/values", &form)
        .await
        .map_err(|error| failed(&error.message))?;
    if let (None, Some(warning)) = (limit, response["warnings"][0].as_str()) {
        return Err(failed(&format!("the list may be incomplete: {warning}")));
    }
    serde_json::from_value(response["data"].clone()).map_err(|error| failed(&error.to_string()))
}

/// A time shortly before the oldest sample from `start` on, found by bisection.
async fn skip_empty_past(client: &Client, start: i64, end: i64) -> Result<i64, String> {
    let (mut empty, mut filled) = (start.max(EARLIEST), end);
    while filled.saturating_sub(empty) > FIRST_WINDOW {
        let middle = empty.midpoint(filled);
        if metric_names(client, &Selector::default(), (empty, middle), Some(1)).await?.is_empty() {
            empty = middle;
        } else {
            filled = middle;
        }
    }
    Ok(empty)
}

/// Reads the series of one metric, window after window.
struct Reader<'a> {
    client: &'a Client,
    matchers: Vec<Matcher>,
    /// The first timestamp that has not been read.
    from: i64,
    /// Next to nothing is expected before this, so that time does not count towards the window.
    first: i64,
    end: i64,
    window: i64,
}

enum ReadError {
    /// A shorter window may succeed.
    TooLarge(String),
    /// A retry may succeed.
    Transient(String),
    Final(String),
}

impl Reader<'_> {
    #[allow(clippy::print_stderr, reason = "this is the command line")]
    async fn next(&mut self) -> Result<Option<WriteBatch>, String> {
        let (mut retries, mut has_shrunk) = (0, false);
        while self.from <= self.end {
            let begin = self.from.max(self.first).min(self.end);
            let until = begin.saturating_add(self.window - 1).min(self.end);
            match self.read(TimeRange::closed(self.from, until)).await {
                Ok(read) => {
                    let bytes = read.batch.buffer.len() as i64;
                    if !has_shrunk && bytes * 2 * WINDOW_FACTOR < RESPONSE_BYTES as i64 {
                        // An end in the far future must not take a request for each month.
                        let most = if until > SystemClock::new().now_ms() { i64::MAX } else { MAX_WINDOW };
                        self.window = self.window.saturating_mul(WINDOW_FACTOR).min(most);
                    }
                    self.from = until + 1;
                    return Ok(Some(read.batch));
                }
                Err(ReadError::TooLarge(why)) if until == begin => {
                    let at = format_rfc3339(until);
                    return Err(format!("too many series at {at}; dump them in parts with --match: {why}"));
                }
                Err(ReadError::TooLarge(_)) => {}
                Err(ReadError::Transient(why)) if retries < RETRIES => {
                    eprintln!("read failed; will retry: {}", printable(&why));
                    tokio::time::sleep(Duration::from_secs(1 << retries)).await;
                    retries += 1;
                }
                Err(ReadError::Transient(why) | ReadError::Final(why)) => return Err(why),
            }
            // Also after a transient failure, which may have been a timeout.
            self.window = ((until - begin + 1) / WINDOW_FACTOR).max(1);
            has_shrunk = true;
        }
        Ok(None)
    }

    async fn read(&self, range: TimeRange) -> Result<DecodedRequest, ReadError> {
        let request = remote_read::request(range, &self.matchers)
            .map_err(|error| ReadError::Final(error.to_string()))?;
        let headers = vec![
            (CONTENT_TYPE, HeaderValue::from_static(remote_read::SAMPLES_CONTENT_TYPE)),
            (CONTENT_ENCODING, HeaderValue::from_static("snappy")),
        ];
        // With `own`, series come as they are stored: without external labels, and not from other regions.
        let url = self.client.url("read?own=true");
        let sent = self.client.request(&Method::POST, &url, headers, request.into(), RESPONSE_BYTES).await;
        let (status, body) = sent.map_err(ReadError::Transient)?;
        if !status.is_success() {
            let why =
                format!("{status}: {}", model::text::beginning(String::from_utf8_lossy(&body).trim(), 1000));
            return Err(match status.as_u16() {
                400 if why.contains(SAMPLE_LIMIT_EXCEEDED) => ReadError::TooLarge(why),
                422 => ReadError::TooLarge(why),
                429 | 500.. => ReadError::Transient(why),
                _ => ReadError::Final(why),
            });
        }
        if body.len() >= RESPONSE_BYTES {
            return Err(ReadError::TooLarge(format!("the response exceeds {RESPONSE_BYTES} bytes")));
        }
        remote_read::series(&body, RESPONSE_BYTES).map_err(|error| match error {
            DecodeError::TooLarge { .. } | DecodeError::Expansion { .. } => {
                ReadError::TooLarge(error.to_string())
            }
            // The client returns a body that broke off as it is.
            DecodeError::Snappy(_) => ReadError::Transient(error.to_string()),
            _ => ReadError::Final(error.to_string()),
        })
    }
}
