//! Runs PromQL test scripts against running nodes, in round-robin order. Samples are written by
//! remote write 2.0 with their timestamps from the script (counted from 1970), to a new tenant
//! after each `clear`. Queries are sent to `/api/v1/query` and `query_range`.

use std::collections::VecDeque;

use promql::series::SeriesValue;
use testkit::http::{Client, percent_encode};

use super::query_result::{self, QueryResult};
use super::run::{Outcome, Store, run_promql_script_on_store};
use super::script::{Eval, Load};
use crate::remote_write::{self, Series, Version};

/// The flags that nodes must be started with to run PromQL test scripts. The feature
/// `type-and-unit-labels` is off, as in Prometheus's own test runs: with it, `rate` recognizes
/// counters by their type, and would add an unexpected annotation in two `eval` commands whose
/// series have no type.
pub const FLAGS: &[&str] = &[
    "--tenancy.enabled",
    "--storage.tsdb.retention.time=0s",
    "--enable-feature=promql-experimental-functions,promql-binop-fill-modifiers,promql-delayed-name-removal",
    "--enable-feature=use-start-timestamps,promql-duration-expr,promql-extended-range-selectors",
    "--enable-feature=promql-unquoted-utf8-names,promql-per-step-stats,query-cost,st-storage",
];

/// The number of batched samples that triggers a remote write request.
const BATCH_SAMPLES: usize = 5_000;
/// The maximum number of points per series that the API returns for a range query.
const MAX_POINTS: i64 = 11_000;

/// Runs PromQL test scripts over HTTP against the nodes of a cluster.
#[derive(Debug)]
pub struct RemoteRunner {
    /// One HTTP client per node. The client at the front sends the next request.
    clients: VecDeque<Client>,
    /// The number of tenants used so far. The ID of the current tenant is derived from it.
    tenant_count: usize,
    /// The error of a rejected write, after which the current tenant's data no longer matches what
    /// the test script loaded.
    write_error: Option<String>,
}

impl RemoteRunner {
    /// Creates a runner for the nodes of one cluster at `addresses` (`host:port`), which were
    /// started with [`FLAGS`].
    pub fn new<'a>(addresses: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            clients: addresses.into_iter().map(Client::new).collect(),
            tenant_count: 0,
            write_error: None,
        }
    }

    /// Returns the client of the next node, in round-robin order.
    fn next_client(&mut self) -> &mut Client {
        self.clients.rotate_left(1);
        self.clients.back_mut().expect("there is a node")
    }

    /// Runs the script `text`. An error means that the script cannot be parsed, or that a node does
    /// not respond.
    pub fn run_promql_test_script(&mut self, text: &str) -> Result<Outcome, String> {
        run_promql_script_on_store(self, text)
    }

    fn current_tenant(&self) -> String {
        format!("script-{}", self.tenant_count)
    }

    fn write_series(&mut self, series: &[Series]) -> Result<(), String> {
        let tenant = self.current_tenant();
        let body = remote_write::encode_remote_write_v2(series);
        let response =
            remote_write::send_write_request(self.next_client(), Version::V2, Some(&tenant), &body)
                .map_err(|e| format!("{e:#}"))?;
        match response.status {
            204 => Ok(()),
            400 => {
                self.write_error = Some(response.text);
                Ok(())
            }
            code => Err(format!("remote write: {code} {}", response.text)),
        }
    }
}

impl Store for RemoteRunner {
    // The run in memory tries all of them, also on a simulated cluster.
    const TRIES_ALL_TIMES: bool = false;

    fn clear(&mut self) {
        self.tenant_count += 1;
        self.write_error = None;
    }

    fn load_series(&mut self, load: &Load) -> Result<(), String> {
        let mut batch: Vec<Series> = Vec::new();
        let mut batched_samples = 0;
        for (labels, samples) in load.series_to_load()? {
            for chunk in samples.chunks(BATCH_SAMPLES) {
                let mut series = Series {
                    labels: labels.clone(),
                    ..Series::default()
                };
                for (time, value, start) in chunk {
                    match value {
                        SeriesValue::Omitted => {}
                        SeriesValue::Float(value) => series.samples.push((*time, *value, *start)),
                        SeriesValue::Histogram { histogram, .. } => {
                            series
                                .histograms
                                .push((*time, (**histogram).clone().into(), *start));
                        }
                    }
                }

                if series.samples.is_empty() && series.histograms.is_empty() {
                    continue;
                }

                batched_samples += series.samples.len() + series.histograms.len();
                batch.push(series);
                if batched_samples >= BATCH_SAMPLES {
                    self.write_series(&batch)?;
                    batch.clear();
                    batched_samples = 0;
                }
            }
        }

        if batch.is_empty() {
            Ok(())
        } else {
            self.write_series(&batch)
        }
    }

    fn evaluate_query(
        &mut self,
        text: &str,
        start: i64,
        end: i64,
        step: Option<i64>,
    ) -> Result<Result<QueryResult, String>, String> {
        let seconds = |ms: i64| format!("{}", ms as f64 / 1000.0);
        let (path, time_params) = match step {
            None => ("/api/v1/query", format!("time={}", seconds(start))),
            Some(step) => (
                "/api/v1/query_range",
                format!(
                    "start={}&end={}&step={}",
                    seconds(start),
                    seconds(end),
                    seconds(step)
                ),
            ),
        };

        let form = format!("query={}&{time_params}", percent_encode(text));
        let tenant = self.current_tenant();
        let headers = [
            ("Content-Type", "application/x-www-form-urlencoded"),
            ("X-Scope-OrgID", tenant.as_str()),
        ];
        let (status, body) = self
            .next_client()
            .fetch_status_and_body("POST", path, &headers, form.as_bytes())
            .map_err(|e| format!("{e:#}"))?;

        let body = serde_json::from_slice(&body)
            .map_err(|e| format!("{status} {}: {e}", String::from_utf8_lossy(&body)))?;
        query_result::parse_query_api_response(&body)
    }

    fn skip_reason(&self, eval: &Eval) -> Option<String> {
        if let Some(reason) = &self.write_error {
            return Some(format!("its series cannot be written: {reason}"));
        }
        let points = if eval.is_range {
            (eval.end - eval.start).checked_div(eval.step).unwrap_or(0)
        } else {
            0
        };
        (points >= MAX_POINTS)
            .then(|| format!("{points} points are more than the API returns ({MAX_POINTS})"))
    }
}
