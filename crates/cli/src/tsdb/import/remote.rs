//! Reads a remote read endpoint as an import source, with one request for each time window and
//! selector.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use formats::remote_read::{self, ChunkedSeries};
use formats::tsdb::MAX_DECODED_CHUNK;
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Method};
use http_client::{Secret, StreamedResponse};
use model::seam::SeriesData;
use model::text::mask_url_passwords;
use model::{Labels, LabelsBuilder, MatchOp, Matcher, TimeRange};
use tokio::runtime::Handle;

use super::client::{Endpoint, RequestError, read_response_body};
use super::label_policy::REPLICA_LABELS;
use super::progress::Progress;
use super::retention::RetentionCheck;
use super::selection::{Selection, format_collision_error, format_series};
use super::source::{EmitSeries, Plan, PlanBuilder, Purpose, SeriesKey, Source, Window};

/// How many bytes of streamed chunks are buffered, so that their series can be sorted by target
/// before they are sent.
const BUFFER_BYTES: usize = 32 << 20;
/// The maximum decompressed size of a response from a server that cannot stream.
const MAX_SAMPLES_BYTES: usize = 256 << 20;

pub(super) struct RemoteRead {
    endpoint: Endpoint,
    url: String,
    selection: Selection,
    runtime: Handle,
    replica_labels: Vec<String>,
    has_warned: bool,
    /// Maps the hash of a series' labels after import relabelling to the hash of its original
    /// labels. Detects different series that would get the same labels, while import planning reads
    /// a time window.
    origins: Option<HashMap<u128, u128>>,
    /// The time windows that import planning did not have to read from the endpoint, so their
    /// samples have not been validated yet.
    unchecked_windows: Vec<Window>,
    /// The days of an earlier run, each with whether it is finished.
    earlier_days: BTreeMap<i64, bool>,
}

impl RemoteRead {
    pub(super) fn new(
        endpoint: Endpoint,
        url: &str,
        selection: Selection,
        replica_labels: Vec<String>,
        runtime: Handle,
    ) -> Self {
        Self {
            endpoint,
            url: url.to_owned(),
            selection,
            runtime,
            replica_labels,
            has_warned: false,
            origins: None,
            unchecked_windows: Vec::new(),
            earlier_days: BTreeMap::new(),
        }
    }

    fn format_remote_read_error(&self, problem: impl std::fmt::Display) -> String {
        format!(
            "remote read from {}: {problem}",
            mask_url_passwords(&self.url)
        )
    }

    /// Returns the matchers of selector `selector_index` that the remote read endpoint can
    /// evaluate. Matchers on labels that the import adds or removes are left out.
    fn matchers_to_send_to_endpoint(&self, selector_index: usize) -> Result<Vec<Matcher>, String> {
        let Selection {
            added,
            removed,
            selectors,
            ..
        } = &self.selection;
        let is_unchanged = |matcher: &&Matcher| {
            added.get(matcher.name()).is_none()
                && removed.iter().all(|pair| pair.0 != matcher.name())
                && self
                    .replica_labels
                    .iter()
                    .all(|name| name != matcher.name())
        };

        let mut matchers: Vec<Matcher> = selectors
            .get(selector_index)
            .into_iter()
            .flatten()
            .filter(is_unchanged)
            .cloned()
            .collect();
        if matchers
            .iter()
            .all(|matcher| matcher.name() != model::METRIC_NAME || matcher.matches_empty())
        {
            matchers.push(
                Matcher::new(model::METRIC_NAME, MatchOp::Regex, ".+")
                    .map_err(|error| error.to_string())?,
            );
        }
        Ok(matchers)
    }

    /// Returns the labels to import a series with. Returns `None` unless `selector_index` is the
    /// first `--match` selector that matches it, so that each series is imported once.
    fn relabel_if_selected(
        &mut self,
        original: &Labels,
        selector_index: usize,
    ) -> Result<Option<Labels>, String> {
        let labels = self
            .selection
            .relabel_series(original.clone(), &Labels::empty(), &self.replica_labels)?
            .labels;
        if self.selection.first_matching_selector(&labels) != Some(selector_index) {
            return Ok(None);
        }

        if let Some(origins) = &mut self.origins
            && origins
                .insert(labels.hash128(), original.hash128())
                .is_some_and(|other| other != original.hash128())
        {
            let remedy = "Remote read cannot merge replicas: import blocks instead, or leave the series out with --match";
            return Err(format_collision_error(
                &format_series(original),
                "another series",
                &labels,
                remedy,
            ));
        }

        if !self.has_warned
            && let Some((name, value)) = labels
                .iter()
                .find(|(name, _)| REPLICA_LABELS.contains(name))
        {
            self.has_warned = true;
            eprintln!(
                "warning: {} has the label {name}. If that is an external label that live writes lack, the history ends up in \
                 other series: remove it with --remove-label={name}={}",
                format_series(&labels),
                promql::quote::escape_for_terminal(value)
            );
        }
        Ok(Some(labels))
    }

    async fn send_read_request(&self, body: &Bytes) -> Result<StreamedResponse, RequestError> {
        let version = (
            HeaderName::from_static("x-prometheus-remote-read-version"),
            HeaderValue::from_static("0.1.0"),
        );
        self.endpoint
            .send_without_retry(
                Method::POST,
                &Secret::new(self.url.clone()),
                body.clone(),
                Some(version),
            )
            .await
    }

    fn read_series_for_selector(
        &mut self,
        selector_index: usize,
        range: TimeRange,
        emit: &mut EmitSeries<'_>,
    ) -> Result<(), String> {
        let body = remote_read::encode_streamed_remote_read_request(
            range,
            &self.matchers_to_send_to_endpoint(selector_index)?,
        )
        .map_err(|error| self.format_remote_read_error(error))?;
        let body = Bytes::from(body);
        let response = self.runtime.block_on(
            self.endpoint
                .retry_with_backoff(|| self.send_read_request(&body)),
        );
        let mut response = response.map_err(|error| self.format_remote_read_error(error))?;

        let content_type = response
            .headers
            .get(CONTENT_TYPE)
            .map_or(&[][..], HeaderValue::as_bytes);
        if content_type.starts_with(b"application/x-streamed-protobuf") {
            self.read_streamed_response(&mut response, selector_index, range, emit)
        } else {
            self.read_samples_response(&mut response, selector_index, range, emit)
        }
    }

    /// Reads a streamed response. A broken stream is not retried, since part of it has been emitted
    /// and would count twice.
    fn read_streamed_response(
        &mut self,
        response: &mut StreamedResponse,
        selector_index: usize,
        range: TimeRange,
        emit: &mut EmitSeries<'_>,
    ) -> Result<(), String> {
        let mut unread = Vec::new();
        let mut buffered = Vec::<ChunkedSeries>::new();
        let mut bytes = 0;
        while let Some(piece) = self
            .runtime
            .block_on(response.next_chunk())
            .map_err(|error| self.format_remote_read_error(error))?
        {
            unread.extend_from_slice(&piece);
            let mut consumed = 0;
            while let Some((frame, length)) =
                remote_read::decode_remote_read_frame(&unread[consumed..])
                    .map_err(|error| self.format_remote_read_error(error))?
            {
                consumed += length;
                for mut series in frame {
                    let Some(labels) = self.relabel_if_selected(&series.labels, selector_index)?
                    else {
                        continue;
                    };
                    if let Some(last) = buffered.last_mut().filter(|last| last.labels == labels) {
                        last.chunks.append(&mut series.chunks);
                        continue;
                    }
                    if bytes >= BUFFER_BYTES {
                        self.emit_buffered_series(&mut buffered, range, emit)?;
                        bytes = 0;
                    }
                    buffered.push(ChunkedSeries {
                        labels,
                        chunks: series.chunks,
                    });
                }
                bytes += length;
            }
            unread.drain(..consumed);
        }

        if !unread.is_empty() {
            // The leftover bytes may be an error message: Prometheus appends the text of an error
            // that occurs after the first frame.
            let rest = String::from_utf8_lossy(&unread);
            return Err(self.format_remote_read_error(format!(
                "the response ends within a frame: {:?}",
                model::text::first_chars(&rest, 200)
            )));
        }
        self.emit_buffered_series(&mut buffered, range, emit)
    }

    fn emit_buffered_series(
        &self,
        buffered: &mut Vec<ChunkedSeries>,
        range: TimeRange,
        emit: &mut EmitSeries<'_>,
    ) -> Result<(), String> {
        buffered.sort_by_cached_key(|series| SeriesKey::from_labels(&series.labels));
        for series in buffered.drain(..) {
            let data = series.decode_samples(MAX_DECODED_CHUNK, range);
            emit(
                data.map_err(|error| {
                    self.format_remote_read_error(format!(
                        "series {}: {error}",
                        format_series(&series.labels)
                    ))
                })?,
                0,
            )?;
        }
        Ok(())
    }

    fn read_samples_response(
        &mut self,
        response: &mut StreamedResponse,
        selector_index: usize,
        range: TimeRange,
        emit: &mut EmitSeries<'_>,
    ) -> Result<(), String> {
        let body = self
            .runtime
            .block_on(read_response_body(response, MAX_SAMPLES_BYTES));
        let decoded = body.and_then(|body| {
            remote_read::decode_remote_read_response(&body, MAX_SAMPLES_BYTES)
                .map_err(|error| error.to_string())
        });
        let hint = "check the URL; if a response is too large, import in parts with --match";
        let batch = decoded
            .map_err(|error| self.format_remote_read_error(format!("{error}; {hint}")))?
            .batch;

        let mut builder = LabelsBuilder::new();
        let mut selected = Vec::new();
        for series in &batch.series {
            let original = batch
                .series_labels(series, &mut builder)
                .map_err(|error| self.format_remote_read_error(error))?;
            selected.extend(
                self.relabel_if_selected(&original, selector_index)?
                    .map(|labels| (labels, series)),
            );
        }

        selected.sort_by_cached_key(|(labels, _)| SeriesKey::from_labels(labels));
        for (labels, series) in selected {
            emit(
                SeriesData {
                    labels,
                    ..formats::import::extract_series_samples_from_batch(&batch, series, range)
                },
                0,
            )?;
        }
        Ok(())
    }
}

impl Source for RemoteRead {
    fn source_id_for_progress_file(&self) -> String {
        format!("{} {}", self.url, self.endpoint.progress_file_identity())
    }

    fn leave_out_finished_days(&mut self, days: &BTreeMap<i64, bool>) {
        self.earlier_days.clone_from(days);
    }

    fn plan_import_time_windows(&mut self, retention: &mut RetentionCheck) -> Result<Plan, String> {
        let mut plan_builder = PlanBuilder::default();
        plan_builder.add_sample_time_range(self.selection.range)?;
        let mut plan = plan_builder.build_import_plan();
        (plan.windows).retain(|window| self.earlier_days.get(&window.day()) != Some(&true));

        // Remote read offers no index of series, so the import has to read the samples to check for
        // colliding labels and for samples outside the retention.
        let can_collide = !(self.selection.added.is_empty()
            && self.selection.removed.is_empty()
            && self.replica_labels.is_empty());
        let mut progress = Progress::new("checking labels", &plan);
        for window in &plan.windows {
            progress.begin_import_time_window(window);
            if !can_collide && !retention.needs_retention_check_for_range(window.range) {
                self.unchecked_windows.push(*window);
                continue;
            }
            self.origins = can_collide.then(HashMap::new);
            self.read_series_in_time_window(window.range, &mut |data, work| {
                progress.record_progress(work, data.timestamps.len());
                if let Some((first, last)) = data.timestamps.first().zip(data.timestamps.last()) {
                    retention.check_series_against_retention(
                        &data.labels,
                        TimeRange::from_inclusive_bounds(*first, *last),
                    );
                }
                Ok(())
            })?;
        }
        progress.finish_progress_report();
        self.origins = None;
        Ok(plan)
    }

    fn check_samples_are_decodable(&mut self, purpose: Purpose) -> Result<(), String> {
        if purpose == Purpose::Read {
            return Ok(());
        }

        let plan = Plan {
            windows: std::mem::take(&mut self.unchecked_windows),
        };
        let mut progress = Progress::new("checking samples", &plan);
        for window in &plan.windows {
            progress.begin_import_time_window(window);
            self.read_series_in_time_window(window.range, &mut |data, work| {
                progress.record_progress(work, data.timestamps.len());
                Ok(())
            })?;
        }
        progress.finish_progress_report();
        Ok(())
    }

    fn read_series_in_time_window(
        &mut self,
        range: TimeRange,
        emit: &mut EmitSeries<'_>,
    ) -> Result<(), String> {
        (0..self.selection.selectors.len().max(1))
            .try_for_each(|index| self.read_series_for_selector(index, range, emit))
    }
}
