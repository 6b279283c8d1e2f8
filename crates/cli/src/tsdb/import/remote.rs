//! A remote read endpoint as a source: one request for each window and selector.

use std::collections::HashMap;

use bytes::Bytes;
use formats::remote_read::{self, ChunkedSeries};
use formats::tsdb::MAX_DECODED_CHUNK;
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Method};
use http_client::{Secret, StreamedResponse};
use model::seam::SeriesData;
use model::text::without_passwords;
use model::{Labels, LabelsBuilder, MatchOp, Matcher, TimeRange};
use tokio::runtime::Handle;

use super::client::{Endpoint, RequestError, read_body};
use super::label_policy::REPLICA_LABELS;
use super::progress::Progress;
use super::retention::RetentionCheck;
use super::selection::{Selection, collision_error, series_text};
use super::source::{Emit, Plan, Purpose, SeriesKey, Source, Survey, Window};

/// Chunks are collected up to this size, to send them by target.
const BUFFER_BYTES: usize = 32 << 20;
/// The largest response of a server that cannot stream, decompressed.
const MAX_SAMPLES_BYTES: usize = 256 << 20;

pub(super) struct RemoteRead {
    endpoint: Endpoint,
    url: String,
    selection: Selection,
    runtime: Handle,
    replica_labels: Vec<String>,
    has_warned: bool,
    /// During the survey: by the hash of the labels that a series of the window gets, the hash of those that it has.
    origins: Option<HashMap<u128, u128>>,
    /// The windows that the survey did not have to read.
    unchecked: Vec<Window>,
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
            unchecked: Vec::new(),
        }
    }

    fn error(&self, problem: impl std::fmt::Display) -> String {
        format!("remote read from {}: {problem}", without_passwords(&self.url))
    }

    /// What selector `number` can leave to the source, which does not know the labels that are added and removed here.
    fn matchers(&self, number: usize) -> Result<Vec<Matcher>, String> {
        let Selection { added, removed, selectors, .. } = &self.selection;
        let is_unchanged = |matcher: &&Matcher| {
            added.get(matcher.name()).is_none()
                && removed.iter().all(|pair| pair.0 != matcher.name())
                && self.replica_labels.iter().all(|name| name != matcher.name())
        };
        let mut matchers: Vec<Matcher> =
            selectors.get(number).into_iter().flatten().filter(is_unchanged).cloned().collect();
        if matchers.iter().all(|matcher| matcher.name() != model::METRIC_NAME || matcher.matches_empty()) {
            matchers.push(
                Matcher::new(model::METRIC_NAME, MatchOp::Regex, ".+").map_err(|error| error.to_string())?,
            );
        }
        Ok(matchers)
    }

    /// The labels to import a series with, unless it is not selected or an earlier selector than `number` has it.
    fn select(&mut self, own: &Labels, number: usize) -> Result<Option<Labels>, String> {
        let labels = self.selection.relabel(own.clone(), &Labels::empty(), &self.replica_labels)?.labels;
        if self.selection.selector_of(&labels) != Some(number) {
            return Ok(None);
        }
        if let Some(origins) = &mut self.origins
            && origins.insert(labels.hash128(), own.hash128()).is_some_and(|other| other != own.hash128())
        {
            let remedy = "Remote read cannot merge replicas: import blocks instead, or leave the series out with --match";
            return Err(collision_error(&series_text(own), "another series", &labels, remedy));
        }
        if !self.has_warned
            && let Some((name, value)) = labels.iter().find(|(name, _)| REPLICA_LABELS.contains(name))
        {
            self.has_warned = true;
            eprintln!(
                "warning: {} has the label {name}. If that is an external label that live writes lack, the history ends up in \
                 other series: remove it with --remove-label={name}={}",
                series_text(&labels),
                promql::quote::printable(value)
            );
        }
        Ok(Some(labels))
    }

    async fn request(&self, body: &Bytes) -> Result<StreamedResponse, RequestError> {
        let version =
            (HeaderName::from_static("x-prometheus-remote-read-version"), HeaderValue::from_static("0.1.0"));
        self.endpoint.send(Method::POST, &Secret::new(self.url.clone()), body.clone(), Some(version)).await
    }

    fn read_selector(&mut self, number: usize, range: TimeRange, emit: &mut Emit<'_>) -> Result<(), String> {
        let body = remote_read::streamed_request(range, &self.matchers(number)?)
            .map_err(|error| self.error(error))?;
        let body = Bytes::from(body);
        let response = self.runtime.block_on(self.endpoint.retry(|| self.request(&body)));
        let mut response = response.map_err(|error| self.error(error))?;
        let media = response.headers.get(CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
        if media.starts_with(b"application/x-streamed-protobuf") {
            self.read_chunks(&mut response, number, range, emit)
        } else {
            self.read_samples(&mut response, number, range, emit)
        }
    }

    /// A stream that breaks off is not retried, since part of it has been emitted and would count twice.
    fn read_chunks(
        &mut self,
        response: &mut StreamedResponse,
        number: usize,
        range: TimeRange,
        emit: &mut Emit<'_>,
    ) -> Result<(), String> {
        let (mut unread, mut buffered, mut bytes) = (Vec::new(), Vec::<ChunkedSeries>::new(), 0);
        while let Some(piece) = self.runtime.block_on(response.piece()).map_err(|error| self.error(error))? {
            unread.extend_from_slice(&piece);
            let mut at = 0;
            while let Some((frame, length)) =
                remote_read::read_frame(&unread[at..]).map_err(|error| self.error(error))?
            {
                at += length;
                for mut series in frame {
                    let Some(labels) = self.select(&series.labels, number)? else { continue };
                    if let Some(last) = buffered.last_mut().filter(|last| last.labels == labels) {
                        last.chunks.append(&mut series.chunks);
                        continue;
                    }
                    if bytes >= BUFFER_BYTES {
                        self.flush(&mut buffered, range, emit)?;
                        bytes = 0;
                    }
                    buffered.push(ChunkedSeries { labels, chunks: series.chunks });
                }
                bytes += length;
            }
            unread.drain(..at);
        }
        if !unread.is_empty() {
            // Prometheus appends the text of an error that occurs after the first frame.
            let rest = String::from_utf8_lossy(&unread);
            return Err(self.error(format!(
                "the response ends within a frame: {:?}",
                model::text::beginning(&rest, 200)
            )));
        }
        self.flush(&mut buffered, range, emit)
    }

    fn flush(
        &self,
        buffered: &mut Vec<ChunkedSeries>,
        range: TimeRange,
        emit: &mut Emit<'_>,
    ) -> Result<(), String> {
        buffered.sort_by_cached_key(|series| SeriesKey::of(&series.labels));
        for series in buffered.drain(..) {
            let data = series.decode(MAX_DECODED_CHUNK, range);
            emit(
                data.map_err(|error| self.error(format!("series {}: {error}", series_text(&series.labels))))?,
                0,
            )?;
        }
        Ok(())
    }

    fn read_samples(
        &mut self,
        response: &mut StreamedResponse,
        number: usize,
        range: TimeRange,
        emit: &mut Emit<'_>,
    ) -> Result<(), String> {
        let body = self.runtime.block_on(read_body(response, MAX_SAMPLES_BYTES));
        let decoded = body.and_then(|body| {
            remote_read::series(&body, MAX_SAMPLES_BYTES).map_err(|error| error.to_string())
        });
        let hint = "check the URL; if a response is too large, import in parts with --match";
        let batch = decoded.map_err(|error| self.error(format!("{error}; {hint}")))?.batch;
        let (mut builder, mut selected) = (LabelsBuilder::new(), Vec::new());
        for series in &batch.series {
            let own = batch.labels(series, &mut builder).map_err(|error| self.error(error))?;
            selected.extend(self.select(&own, number)?.map(|labels| (labels, series)));
        }
        selected.sort_by_cached_key(|(labels, _)| SeriesKey::of(labels));
        for (labels, series) in selected {
            emit(SeriesData { labels, ..formats::import::samples_of(&batch, series, range) }, 0)?;
        }
        Ok(())
    }
}

impl Source for RemoteRead {
    fn identity(&self) -> String {
        format!("{} {}", self.url, self.endpoint.identity())
    }

    fn survey(&mut self, retention: &mut RetentionCheck) -> Result<Plan, String> {
        let mut survey = Survey::default();
        survey.add(self.selection.range)?;
        let plan = survey.finish()?;

        // There is no index, so the checks have to read the samples.
        let can_collide = !(self.selection.added.is_empty()
            && self.selection.removed.is_empty()
            && self.replica_labels.is_empty());
        let mut progress = Progress::new("checking labels", &plan);
        for window in &plan.windows {
            progress.begin(window);
            if !can_collide && !retention.applies_to(window.range) {
                self.unchecked.push(*window);
                continue;
            }
            self.origins = can_collide.then(HashMap::new);
            self.read(window.range, &mut |data, work| {
                progress.advance(work, data.stamps.len());
                if let Some((first, last)) = data.stamps.first().zip(data.stamps.last()) {
                    retention.add(&data.labels, TimeRange::closed(*first, *last));
                }
                Ok(())
            })?;
        }
        progress.finish();
        self.origins = None;
        Ok(plan)
    }

    fn check_samples(&mut self, purpose: Purpose) -> Result<(), String> {
        if purpose == Purpose::Read {
            return Ok(());
        }

        let plan = Plan { windows: std::mem::take(&mut self.unchecked) };
        let mut progress = Progress::new("checking samples", &plan);
        for window in &plan.windows {
            progress.begin(window);
            self.read(window.range, &mut |data, work| {
                progress.advance(work, data.stamps.len());
                Ok(())
            })?;
        }
        progress.finish();
        Ok(())
    }

    fn read(&mut self, range: TimeRange, emit: &mut Emit<'_>) -> Result<(), String> {
        (0..self.selection.selectors.len().max(1))
            .try_for_each(|number| self.read_selector(number, range, emit))
    }
}
