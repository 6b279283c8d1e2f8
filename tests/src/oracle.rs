//! Test clients for consistency checks: a remote write sender that records its responses, a reader
//! that records its results, and the comparison of the two.
//!
//! Each sample has a unique value (writer × 2^32 + round × 1000 + series), is sent as a new sample
//! at most once, and is acknowledged, permanently rejected, or of unknown outcome (5xx, broken
//! connection). Acknowledged samples must be stored exactly once with their value, samples of
//! unknown outcome may be stored, and samples that were not sent must not be. The rules are
//! implemented in [`crate::history`].

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use model::Labels;
use model::seam::{Clock, SystemClock};
use serde_json::Value;
use testkit::http::{Client, percent_encode};
use testkit::node::Node;

use crate::history::{
    self, MAX_ROUNDS, MAX_SERIES, Read, ReadResult, Round, WriterLog, WriterSpec,
};
use crate::native;
use crate::remote_write::{Series, Version, encode_remote_write_v1, encode_remote_write_v2};

/// The metric names of the float series and of the histogram series.
const FLOAT_METRIC: &str = "oracle";
const HISTOGRAM_METRIC: &str = "oracle_native";

/// The HTTP response to a write request.
#[derive(Clone, Debug)]
pub struct Reply {
    /// The HTTP status code.
    pub status: u16,
    /// The response's header lines, in lower case.
    pub headers: String,
    /// The response body, as text.
    pub body: String,
}

/// A remote write client that records the outcome of each request. Each request, called a round,
/// has one sample for each of the client's series.
pub struct Writer {
    log: WriterLog,
    instances: Vec<String>,
    unknown_rounds: BTreeSet<u64>,
    clock: Arc<dyn Clock>,
    timeout: Duration,
    connection: Option<(String, BufReader<TcpStream>)>,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let rounds = self.log.rounds.len();
        write!(
            f,
            "Writer({}: {rounds} rounds, {} acked, unknown {:?})",
            self.log.spec.id,
            self.acked_write_count(),
            self.unknown_rounds
        )
    }
}

/// Appends a protobuf varint.
fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn put_bytes_field(out: &mut Vec<u8>, number: u64, bytes: &[u8]) {
    put_varint(out, number << 3 | 2);
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

impl Writer {
    /// Creates a writer of `series` series with a unique `id`. Its samples are 1 s apart and start
    /// two and a half hours ago, so that none is in the future for a node whose clock is an hour
    /// behind.
    pub fn new(id: u64, series: u64) -> Self {
        let instances = (0..7).map(|n| format!("host-{n}")).collect();
        Self::with_instances(id, series, instances, Arc::new(SystemClock::new()))
    }

    /// Creates a writer whose series are assigned to `instances` in turn, and which timestamps its
    /// history with `clock`. See [`Writer::new`].
    pub fn with_instances(
        id: u64,
        series: u64,
        instances: Vec<String>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        assert!(
            series <= MAX_SERIES && !instances.is_empty(),
            "a writer of {series} series"
        );
        let spec = WriterSpec {
            id,
            series,
            start_ms: clock.now_ms() - 9_000_000,
            histograms: false,
        };
        Self {
            log: WriterLog {
                spec,
                rounds: Vec::new(),
                rejections: Vec::new(),
            },
            instances,
            unknown_rounds: BTreeSet::new(),
            clock,
            timeout: Duration::from_secs(60),
            connection: None,
        }
    }

    /// Makes some series carry native histograms ([`native::is_histogram_series`]). The writer's
    /// requests then alternate between remote write 2.0 and 1.0.
    #[must_use]
    pub fn with_histograms(mut self) -> Self {
        self.log.spec.histograms = true;
        self
    }

    /// Sets the response timeout, which is 60 s by default. The outcome of a write request that
    /// times out is unknown.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Returns the parameters that determine the writer's samples.
    pub fn sample_generation_spec(&self) -> WriterSpec {
        self.log.spec
    }

    /// Returns the history of the writer's requests and their outcomes so far.
    pub fn request_history(&self) -> &WriterLog {
        &self.log
    }

    /// Returns the sorted labels of series number `n`.
    fn series_labels(&self, n: u64) -> Vec<(&'static str, String)> {
        let name = if self.log.spec.is_histogram_series(n) {
            HISTOGRAM_METRIC
        } else {
            FLOAT_METRIC
        };
        vec![
            ("__name__", name.to_owned()),
            (
                "instance",
                self.instances[n as usize % self.instances.len()].clone(),
            ),
            ("job", "oracle".to_owned()),
            ("n", n.to_string()),
            ("writer", self.log.spec.id.to_string()),
        ]
    }

    /// Returns the protocol version and the compressed body of write request number `round`.
    fn encode_round_request(&self, round: u64) -> Result<(Version, Vec<u8>)> {
        let spec = self.log.spec;
        let timestamp = spec.round_timestamp_ms(round);
        if !spec.histograms {
            let series = (0..spec.series).map(|n| {
                (
                    self.series_labels(n),
                    vec![(timestamp, spec.sample_value(round, n))],
                )
            });
            return Ok((Version::V1, encode_remote_write_v1_request(series)));
        }

        let series = |n: u64| -> Result<Series> {
            let labels = Labels::from_pairs(self.series_labels(n))?;
            let series = Series {
                labels,
                ..Series::default()
            };
            Ok(if spec.is_histogram_series(n) {
                series.with_histogram(
                    timestamp,
                    native::build_test_writer_histogram(&spec, round, n),
                )
            } else {
                series.with_float(timestamp, spec.sample_value(round, n))
            })
        };

        let all_series: Vec<Series> = (0..spec.series).map(series).collect::<Result<_>>()?;
        let (version, body) = match round % 2 {
            0 => (Version::V2, encode_remote_write_v2(&all_series)),
            _ => (Version::V1, encode_remote_write_v1(&all_series)),
        };
        Ok((version, snappy_uncompressed(&body)))
    }

    /// Sends the next write request to `address` and records the outcome. Fails if the connection
    /// breaks or the request is rejected permanently.
    pub fn send_next_write(&mut self, address: &str) -> Result<Reply> {
        let round = self.log.rounds.len() as u64;
        ensure!(
            round < MAX_ROUNDS,
            "writer {} has reached its round limit",
            self.log.spec.id
        );
        self.log.rounds.push(Round {
            invoked: self.clock.monotonic_time(),
            acked: None,
            attempts: 0,
        });
        self.send_write_for_round(address, round)
    }

    /// Resends all write requests with an unknown outcome, as a real sender would.
    pub fn retry_unacknowledged_writes(&mut self, address: &str) -> Result<()> {
        for round in self.unknown_rounds.clone() {
            self.send_write_for_round(address, round)?;
        }
        Ok(())
    }

    /// Resends the oldest write request with an unknown outcome, or sends the next request if there
    /// is none.
    pub fn retry_or_send_next_write(&mut self, address: &str) -> Result<Reply> {
        match self.unknown_rounds.first().copied() {
            Some(round) => self.send_write_for_round(address, round),
            None => self.send_next_write(address),
        }
    }

    fn send_write_for_round(&mut self, address: &str, round: u64) -> Result<Reply> {
        self.unknown_rounds.insert(round);
        self.log.rounds[round as usize].attempts += 1;

        let (version, body) = self.encode_round_request(round)?;
        let reply = match self.post_write_request(address, version, &body) {
            Ok(reply) => reply,
            Err(error) => {
                self.connection = None;
                return Err(error);
            }
        };

        if (200..300).contains(&reply.status) {
            self.unknown_rounds.remove(&round);
            self.log.rounds[round as usize].acked = Some(self.clock.monotonic_time());
            self.check_written_headers(round, version, &reply);
        } else if (400..500).contains(&reply.status) {
            let rejection = format!("round {round}: {} {}", reply.status, reply.body);
            self.log.rejections.push(rejection);
            bail!(
                "a valid request was rejected permanently: {} {}",
                reply.status,
                reply.body
            );
        }
        Ok(reply)
    }

    /// Records a failure unless the headers of a remote write 2.0 success response report all
    /// samples of the request as written, including those that were already stored.
    fn check_written_headers(&mut self, round: u64, version: Version, reply: &Reply) {
        let spec = self.log.spec;
        let reports_count = |kind: &str, count: u64| {
            reply.headers.contains(&format!(
                "x-prometheus-remote-write-{kind}-written: {count}\r\n"
            ))
        };
        let is_complete = reports_count("samples", spec.series - spec.histogram_series_count())
            && reports_count("histograms", spec.histogram_series_count());
        if version == Version::V2 && !is_complete {
            let rejection = format!(
                "round {round} was acknowledged, but not all samples were reported as written: {}",
                reply.headers
            );
            self.log.rejections.push(rejection);
        }
    }

    fn post_write_request(
        &mut self,
        address: &str,
        version: Version,
        body: &[u8],
    ) -> Result<Reply> {
        if self.connection.as_ref().is_none_or(|(to, _)| to != address) {
            let stream =
                TcpStream::connect(address).with_context(|| format!("connecting to {address}"))?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(self.timeout))?;
            self.connection = Some((address.to_owned(), BufReader::new(stream)));
        }
        let Some((_, reader)) = &mut self.connection else {
            bail!("no connection")
        };

        let (content_type, version_header) = version.header_values();
        let head = format!(
            "POST /api/v1/write HTTP/1.1\r\nHost: {address}\r\nContent-Type: {content_type}\r\n\
             Content-Encoding: snappy\r\nX-Prometheus-Remote-Write-Version: {version_header}\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        reader.get_mut().write_all(head.as_bytes())?;
        reader.get_mut().write_all(body)?;

        let mut line = String::new();
        reader.read_line(&mut line)?;
        let status = line
            .split(' ')
            .nth(1)
            .and_then(|s| s.parse().ok())
            .context("the response has no status line")?;

        let mut headers = String::new();
        let mut length = 0;
        loop {
            line.clear();
            if reader.read_line(&mut line)? == 0 || line.trim_end().is_empty() {
                break;
            }
            let header = line.to_ascii_lowercase();
            if let Some(value) = header.strip_prefix("content-length:") {
                length = value.trim().parse()?;
            }
            headers.push_str(&header);
        }

        let mut body = vec![0; length];
        reader.read_exact(&mut body)?;
        Ok(Reply {
            status,
            headers,
            body: String::from_utf8_lossy(&body).into_owned(),
        })
    }

    /// Returns the number of acknowledged write requests.
    pub fn acked_write_count(&self) -> usize {
        self.log
            .rounds
            .iter()
            .filter(|round| round.acked.is_some())
            .count()
    }

    /// Returns the number of write requests with an unknown outcome.
    pub fn unknown_outcome_write_count(&self) -> usize {
        self.unknown_rounds.len()
    }

    /// Returns the timestamp of the samples in the newest write request, in seconds.
    pub fn last_timestamp_seconds(&self) -> f64 {
        let last = self.log.rounds.len().saturating_sub(1);
        self.log.spec.round_timestamp_ms(last as u64) as f64 / 1000.0
    }

    /// Reads all samples of this writer from `node` and checks them against its history. Returns
    /// the number of stored samples.
    pub fn check_stored_samples(&self, node: &Node) -> Result<usize> {
        let mut reader = Reader::new(0, Arc::clone(&self.clock));
        reader.read_samples(self.log.spec, 0, &node.address)?;
        let violations = history::find_consistency_violations(&self.log, &reader.reads);
        if !violations.is_empty() {
            let first: Vec<String> = violations.iter().take(5).map(ToString::to_string).collect();
            bail!(
                "writer {}: {} wrong samples, the first: {first:#?}",
                self.log.spec.id,
                violations.len()
            );
        }

        let Some(ReadResult::Samples(bits)) = reader.reads.first().map(|read| &read.result) else {
            bail!("no read")
        };
        Ok(bits.iter().map(|round| round.count_ones() as usize).sum())
    }
}

/// A client that queries the samples of writers and records the results.
pub struct Reader {
    number: usize,
    clock: Arc<dyn Clock>,
    timeout: Duration,
    /// The successful reads so far.
    pub reads: Vec<Read>,
    /// The number of reads that got an error or no response.
    pub failed: u64,
    client: Option<(String, Client)>,
}

impl Reader {
    /// Creates a reader that is identified by `number` and timestamps its history with `clock`.
    pub fn new(number: usize, clock: Arc<dyn Clock>) -> Self {
        let timeout = Duration::from_secs(60);
        Self {
            number,
            clock,
            timeout,
            reads: Vec::new(),
            failed: 0,
            client: None,
        }
    }

    /// Sets the response timeout, which is 60 s by default.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    fn instant_query(&mut self, address: &str, expression: &str, time_ms: i64) -> Result<Value> {
        if self.client.as_ref().is_none_or(|(to, _)| to != address) {
            self.client = Some((
                address.to_owned(),
                Client::new(address).with_read_timeout(self.timeout),
            ));
        }
        let Some((_, client)) = &mut self.client else {
            bail!("no client")
        };

        let time = time_ms as f64 / 1000.0;
        let path = format!(
            "/api/v1/query?nocache=1&query={}&time={time}",
            percent_encode(expression)
        );
        let response: Value = serde_json::from_slice(&client.get(&path)?)?;
        ensure!(response["status"] == "success", "{expression}: {response}");
        Ok(response["data"]["result"].clone())
    }

    fn record_read(
        &mut self,
        spec: WriterSpec,
        node: usize,
        query: impl FnOnce(&mut Self) -> Result<(ReadResult, Vec<history::Violation>)>,
    ) -> Result<()> {
        let invoked = self.clock.monotonic_time();
        match query(self) {
            Ok((result, violations)) => {
                let reader = self.number;
                let writer = spec.id;
                let completed = self.clock.monotonic_time();
                self.reads.push(Read {
                    reader,
                    node,
                    writer,
                    invoked,
                    completed,
                    result,
                    violations,
                });
                Ok(())
            }
            Err(error) => {
                self.failed += 1;
                Err(error)
            }
        }
    }

    /// Reads all samples of a writer from node `node` at `address`, and records the result. A
    /// failed read violates no invariant.
    pub fn read_samples(&mut self, spec: WriterSpec, node: usize, address: &str) -> Result<()> {
        self.record_read(spec, node, |this| {
            let expression = format!(
                "{{__name__=~\"{FLOAT_METRIC}|{HISTOGRAM_METRIC}\",writer=\"{}\"}}[3h]",
                spec.id
            );
            let result = this.instant_query(address, &expression, spec.start_ms + 2 * 3_600_000)?;
            let (bits, violations) =
                history::parse_query_result_into_sample_bitmasks(spec, &result)?;
            Ok((ReadResult::Samples(bits), violations))
        })
    }

    /// Queries the count and the sum of a writer's samples from node `node` at `address`, and
    /// records the result.
    pub fn read_count_and_sum(
        &mut self,
        spec: WriterSpec,
        node: usize,
        address: &str,
    ) -> Result<()> {
        self.record_read(spec, node, |this| {
            let writer = format!("writer=\"{}\"", spec.id);
            let with_label =
                |label: &str, expression: String| format!("label_replace({expression}, \"is\", \"{label}\", \"\", \"\")");

            // Histograms with different bucket kinds cannot be added, so take the sum of each
            // series first.
            let expressions = [
                with_label(
                    "count",
                    format!("sum(count_over_time({{__name__=~\"{FLOAT_METRIC}|{HISTOGRAM_METRIC}\",{writer}}}[3h]))"),
                ),
                with_label("sum", format!("sum(sum_over_time({FLOAT_METRIC}{{{writer}}}[3h]))")),
                with_label(
                    "natives",
                    format!("sum(histogram_sum(sum by (n) (sum_over_time({HISTOGRAM_METRIC}{{{writer}}}[3h]))))"),
                ),
            ];

            let result = this.instant_query(address, &expressions.join(" or "), spec.start_ms + 2 * 3_600_000)?;
            let value = |label: &str| -> Result<f64> {
                let vector = result.as_array().context("a vector")?;
                match vector.iter().find(|series| series["metric"]["is"] == label) {
                    None => Ok(0.0),
                    Some(series) => Ok(series["value"][1].as_str().context("a value")?.parse()?),
                }
            };

            let sum = value("sum")? + value("natives")?;
            Ok((ReadResult::Sums { count: value("count")?, sum }, Vec::new()))
        })
    }
}

/// A series to send: sorted labels, and samples ascending in time.
pub type SeriesToSend = (Vec<(&'static str, String)>, Vec<(i64, f64)>);

/// Encodes `series` as a compressed remote write 1.0 body.
pub fn encode_remote_write_v1_request(series: impl IntoIterator<Item = SeriesToSend>) -> Vec<u8> {
    let mut message = Vec::new();
    for (labels, samples) in series {
        let mut time_series = Vec::new();
        for (name, value) in labels {
            let mut label = Vec::new();
            put_bytes_field(&mut label, 1, name.as_bytes());
            put_bytes_field(&mut label, 2, value.as_bytes());
            put_bytes_field(&mut time_series, 1, &label);
        }

        for (timestamp, value) in samples {
            let mut sample = vec![1 << 3 | 1];
            sample.extend_from_slice(&value.to_le_bytes());
            sample.push(2 << 3);
            put_varint(&mut sample, timestamp as u64);
            put_bytes_field(&mut time_series, 2, &sample);
        }
        put_bytes_field(&mut message, 1, &time_series);
    }
    snappy_uncompressed(&message)
}

/// Encodes `bytes` in Snappy's block format with literals only, because no actual compression is
/// needed.
fn snappy_uncompressed(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len() + bytes.len() / 1000 + 16);
    put_varint(&mut out, bytes.len() as u64);
    for part in bytes.chunks(1 << 16) {
        let last = part.len() - 1;
        out.extend_from_slice(&[61 << 2, last as u8, (last >> 8) as u8]);
        out.extend_from_slice(part);
    }
    out
}
