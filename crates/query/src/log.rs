//! The query log: one JSON line per evaluated query, with upstream's fields (`promql/engine.go`,
//! `exec`).
//!
//! A dedicated thread writes the lines, so queries never wait for the disk. Lines that do not fit
//! into the queue are counted and dropped.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};

use model::time;
use parking_lot::RwLock;
use serde_json::{Map, Value, json};

use crate::error::QueryError;
use crate::metrics::Metrics;
use crate::stats::QueryStats;

/// The maximum number of query log lines that are queued for the writer thread.
const QUEUE_CAPACITY: usize = 4_096;

/// The HTTP request that a query came from, as recorded in the query log.
#[derive(Clone, Debug, Default)]
pub struct Origin {
    /// The IP address of the client, without the port.
    pub client: String,
    /// The HTTP method of the query request.
    pub method: String,
    /// The URL path of the query request.
    pub path: String,
    /// The authenticated user or the name in the client certificate; empty if there is neither.
    pub user: String,
}

/// The fields of one line of the query log.
pub(crate) struct LoggedQuery<'a> {
    pub(crate) now_ms: i64,
    pub(crate) query: &'a str,
    pub(crate) tenant: &'a str,
    pub(crate) start_ms: i64,
    pub(crate) end_ms: i64,
    pub(crate) step_ms: i64,
    pub(crate) origin: Option<&'a Origin>,
    pub(crate) error: Option<&'a QueryError>,
    pub(crate) stats: &'a QueryStats,
}

/// The query log, which is disabled until a file is set.
#[derive(Debug, Default)]
pub(crate) struct QueryLog {
    writer: RwLock<Option<LogWriter>>,
}

#[derive(Debug)]
struct LogWriter {
    path: PathBuf,
    lines: SyncSender<String>,
}

impl QueryLog {
    /// Writes to `path` from now on, or disables the log with `None`. The file is reopened even if
    /// the path is the same, to release a rotated file. If it cannot be opened, the call fails and
    /// the previous log stays in use.
    pub(crate) fn set_log_file(&self, path: Option<&Path>, metrics: &Metrics) -> io::Result<()> {
        let opened = match path {
            None => None,
            Some(path) => Some(spawn_query_log_writer(path, metrics)?),
        };
        *self.writer.write() = opened;
        Ok(())
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.writer.read().is_some()
    }

    /// Queues the log line of a query for the writer thread.
    pub(crate) fn enqueue_query_log_line(&self, logged: &LoggedQuery<'_>, metrics: &Metrics) {
        let writer = self.writer.read();
        let Some(writer) = writer.as_ref() else {
            return;
        };
        match writer.lines.try_send(format_log_line(logged)) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => {
                metrics.log_failures.inc();
            }
            Err(TrySendError::Disconnected(_)) => {
                metrics.log_failures.inc();
                tracing::debug!(file = %writer.path.display(), "the query log writer has stopped");
            }
        }
    }
}

fn spawn_query_log_writer(path: &Path, metrics: &Metrics) -> io::Result<LogWriter> {
    let file = OpenOptions::new().append(true).create(true).open(path)?;
    let (lines, queue) = sync_channel::<String>(QUEUE_CAPACITY);
    let failures = metrics.log_failures.clone();
    let file_path = path.to_owned();

    std::thread::Builder::new().name("query-log".into()).spawn(move || {
        let mut is_failing = false;
        while let Ok(line) = queue.recv() {
            match append_line(&file, &line) {
                Ok(()) => is_failing = false,
                Err(error) => {
                    failures.inc();
                    if !is_failing {
                        tracing::error!(file = %file_path.display(), %error, "failed to write the query log");
                    }
                    is_failing = true;
                }
            }
        }
    })?;
    Ok(LogWriter {
        path: path.to_owned(),
        lines,
    })
}

fn append_line(mut file: &File, line: &str) -> io::Result<()> {
    file.write_all(line.as_bytes())
}

fn format_log_line(logged: &LoggedQuery<'_>) -> String {
    let mut fields = Map::new();
    fields.insert("time".into(), time::format_rfc3339(logged.now_ms).into());
    fields.insert("level".into(), "INFO".into());
    fields.insert("msg".into(), "promql query logged".into());

    let params = json!({
        "query": logged.query,
        "start": format_rfc3339_millis(logged.start_ms),
        "end": format_rfc3339_millis(logged.end_ms),
        "step": logged.step_ms / 1_000,
    });
    fields.insert("params".into(), params);
    if let Some(error) = logged.error {
        fields.insert("error".into(), error.to_string().into());
    }
    fields.insert("stats".into(), query_stats_to_json(logged.stats));

    // Queries are not traced. Prometheus writes all-zero ids for untraced queries.
    fields.insert("spanID".into(), "0".repeat(16).into());
    fields.insert("traceID".into(), "0".repeat(32).into());
    if let Some(origin) = logged.origin {
        let request =
            json!({"clientIP": origin.client, "method": origin.method, "path": origin.path});
        fields.insert("httpRequest".into(), request);
        if !origin.user.is_empty() {
            fields.insert("user".into(), origin.user.as_str().into());
        }
    }
    fields.insert("tenant".into(), logged.tenant.into());
    format!("{}\n", Value::Object(fields))
}

/// Formats a time with exactly three fractional digits, as Prometheus writes the times of a query.
fn format_rfc3339_millis(ms: i64) -> String {
    let text = time::format_rfc3339(ms);
    let Some(body) = text.strip_suffix('Z') else {
        return text;
    };
    match body.split_once('.') {
        Some((head, fraction)) => format!("{head}.{fraction:0<3}Z"),
        None => format!("{body}.000Z"),
    }
}

fn query_stats_to_json(stats: &QueryStats) -> Value {
    let timings = &stats.timings;
    json!({
        "timings": {
            "evalTotalTime": timings.eval_total,
            "resultSortTime": timings.result_sort,
            "queryPreparationTime": timings.preparation,
            "innerEvalTime": timings.inner_eval,
            "execQueueTime": timings.queue,
            "execTotalTime": timings.exec_total,
        },
        "samples": {
            "totalQueryableSamples": stats.samples,
            "samplesRead": stats.samples,
            "peakSamples": stats.peak_bytes / 16,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::registry::Registry;

    #[test]
    fn query_log_has_prometheus_fields_and_rejects_an_unopenable_file() {
        let metrics = Metrics::register(&mut Registry::default(), 1);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("queries.log");
        let log = QueryLog::default();
        let origin = Origin {
            client: "127.0.0.1".into(),
            method: "GET".into(),
            path: "/api/v1/query".into(),
            user: "alice".into(),
        };
        let error = QueryError::Execution("no".into());
        let logged = LoggedQuery {
            now_ms: 1_000,
            query: "up == \"x\n\"",
            tenant: "anonymous",
            start_ms: 1_500,
            end_ms: 2_000,
            step_ms: 5_000,
            origin: Some(&origin),
            error: Some(&error),
            stats: &QueryStats::default(),
        };

        log.enqueue_query_log_line(&logged, &metrics);
        assert!(!path.try_exists().unwrap());
        log.set_log_file(Some(&path), &metrics).unwrap();
        log.enqueue_query_log_line(&logged, &metrics);
        log.enqueue_query_log_line(&logged, &metrics);

        // Disabling the log stops the writer once the queue is drained.
        log.set_log_file(None, &metrics).unwrap();
        let contents = std::iter::repeat_with(|| std::fs::read_to_string(&path).unwrap());
        let text = contents
            .take(1_000_000)
            .find(|text| text.lines().count() == 2)
            .unwrap();

        let first: Value = serde_json::from_str(text.lines().next().unwrap()).unwrap();
        assert_eq!(first["params"]["query"], "up == \"x\n\"");
        assert_eq!(first["params"]["start"], "1970-01-01T00:00:01.500Z");
        assert_eq!(first["params"]["end"], "1970-01-01T00:00:02.000Z");
        assert_eq!(first["params"]["step"], 5);
        assert_eq!(first["error"], "no");
        assert_eq!(first["httpRequest"]["clientIP"], "127.0.0.1");
        assert_eq!(first["user"], "alice");
        assert!(first["stats"]["timings"]["execTotalTime"].is_number());
        assert_eq!(metrics.log_failures.get(), 0);

        assert!(
            log.set_log_file(Some(dir.path()), &metrics).is_err(),
            "a directory cannot be opened as the log"
        );
        assert!(!log.is_enabled());
    }
}
