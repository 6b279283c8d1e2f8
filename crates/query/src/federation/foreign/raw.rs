//! Fetches raw series, by remote read or by a range selector, and merges those of replicas.
//!
//! Chunks stay compressed until their series is evaluated, so a query holds about two bytes for each sample.

use std::iter::Peekable;

use formats::remote_read::{self, ChunkedSeries};
use formats::tsdb::MAX_DECODED_CHUNK;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Method};
use http_client::OutboundResponse;
use model::seam::{SelectRequest, SeriesData, SeriesIter};
use model::{Code, Failure, Labels, LabelsBuilder, Matcher, StepGrid, TimeRange};

use super::json::{invalid_response, selector};
use super::replica_label::split_by_replica_label;
use super::session::{Fields, Session};
use crate::StoreKind;
use crate::federation::download::{Charge, TRUNCATED};
use crate::federation::external::matches;
use crate::federation::link::RegionRequest;
use crate::federation::replicas;

const STREAMED_MEDIA_TYPE: &[u8] = b"application/x-streamed-protobuf";
/// A label that no series has.
const ABSENT_LABEL: &str = "isobar_warning_probe";

/// One series of one replica.
pub(super) enum RawSeries {
    Chunks(ChunkedSeries),
    Samples(SeriesData),
}

impl RawSeries {
    fn labels(&self) -> &Labels {
        match self {
            Self::Chunks(series) => &series.labels,
            Self::Samples(series) => &series.labels,
        }
    }

    fn set_labels(&mut self, labels: Labels) {
        match self {
            Self::Chunks(series) => series.labels = labels,
            Self::Samples(series) => series.labels = labels,
        }
    }

    fn decode(self, range: TimeRange) -> Result<SeriesData, Failure> {
        match self {
            Self::Chunks(series) => series.decode(MAX_DECODED_CHUNK, range).map_err(invalid_response),
            Self::Samples(series) => Ok(series),
        }
    }
}

/// What one server returned for a selector.
pub(super) struct Selection {
    pub(super) series: Vec<RawSeries>,
    pub(super) charge: Charge,
}

/// The series of all replicas, each once.
pub(super) struct MergedSeries {
    /// Sorted by labels, and then by preference.
    rest: Peekable<std::vec::IntoIter<RawSeries>>,
    range: TimeRange,
    _charges: Vec<Charge>,
}

impl MergedSeries {
    /// `replicas` are in order of preference.
    pub(super) fn new(replicas: Vec<Selection>, range: TimeRange) -> Self {
        let mut all = Vec::new();
        let mut charges = Vec::new();
        for Selection { series, charge } in replicas {
            all.extend(series);
            charges.push(charge);
        }
        all.sort_by(|a, b| a.labels().cmp(b.labels()));
        Self { rest: all.into_iter().peekable(), range, _charges: charges }
    }
}

impl SeriesIter for MergedSeries {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        let Some(preferred) = self.rest.next() else {
            out.clear();
            return Ok(false);
        };
        *out = preferred.decode(self.range)?;
        while let Some(other) = self.rest.next_if(|other| *other.labels() == out.labels) {
            replicas::merge(out, other.decode(self.range)?);
        }
        Ok(true)
    }
}

impl Session<'_> {
    /// With staleness markers and native histograms.
    pub(super) async fn select_by_remote_read(&self, request: &SelectRequest) -> Result<Selection, Failure> {
        if self.profile.has_remote_read {
            return self.select_with_remote_store(request).await;
        }

        let matchers = self.profile.external.widened(&request.matchers);
        let mut all = Vec::new();
        let mut charge = Charge::new(self.budget);
        for read in split_by_replica_label(&matchers, &self.profile.replica) {
            for mut series in self.read_series(&read.matchers, request.range, &mut charge).await? {
                series.set_labels(self.profile.without_replica(&read.without_added(series.labels())));
                if matches(&request.matchers, series.labels()) {
                    all.push(series);
                }
            }
        }
        Ok(Selection { series: all, charge })
    }

    /// The same from a Prometheus that has a `remote_read` itself.
    async fn select_with_remote_store(&self, request: &SelectRequest) -> Result<Selection, Failure> {
        // Prometheus would pass a matcher on the replica label to its remote store, and get the series of all replicas.
        let mut matchers = request.matchers.clone();
        matchers.retain(|matcher| self.profile.replica.get(matcher.name()).is_none());
        let matchers = self.profile.external.widened(&matchers);

        let mut charge = Charge::new(self.budget);
        let returned = self.read_series(&matchers, request.range, &mut charge).await?;
        // After the read, so that it knows every series that was returned.
        let stored = self.stored_labels(&matchers, request.range).await?;

        let mut all = Vec::new();
        for mut series in returned {
            if let Some(labels) = stored.resolve(series.labels(), &request.matchers)? {
                series.set_labels(labels);
                all.push(series);
            }
        }
        self.collect_warnings(matchers, request.range).await?;
        Ok(Selection { series: all, charge })
    }

    async fn read_series(
        &self,
        matchers: &[Matcher],
        range: TimeRange,
        charge: &mut Charge,
    ) -> Result<Vec<RawSeries>, Failure> {
        let streamed = remote_read::streamed_request(range, matchers).map_err(invalid_response)?;
        let (response, _body_charge) = match self.remote_read(streamed).await {
            // Prometheus can abort a stream whose range ends within deleted samples.
            Err(failure) if is_aborted(&failure) => {
                let unstreamed = remote_read::request(range, matchers).map_err(invalid_response)?;
                self.remote_read(unstreamed).await?
            }
            outcome => outcome?,
        };

        let media_type = response.headers.get(CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
        if media_type.starts_with(STREAMED_MEDIA_TYPE) {
            parse_frames(&response.body, charge)
        } else {
            self.parse_samples(&response.body, range, charge)
        }
    }

    async fn remote_read(&self, body: Vec<u8>) -> Result<(OutboundResponse, Charge), Failure> {
        let headers = vec![
            (CONTENT_TYPE, HeaderValue::from_static(remote_read::SAMPLES_CONTENT_TYPE)),
            (CONTENT_ENCODING, HeaderValue::from_static("snappy")),
            (HeaderName::from_static("x-prometheus-remote-read-version"), HeaderValue::from_static("0.1.0")),
        ];
        let path = "/api/v1/read";
        self.send(RegionRequest {
            method: Method::POST,
            path,
            headers,
            body: body.into(),
            ..Default::default()
        })
        .await
    }

    /// The response of a server that does not stream.
    fn parse_samples(
        &self,
        body: &[u8],
        range: TimeRange,
        charge: &mut Charge,
    ) -> Result<Vec<RawSeries>, Failure> {
        // The decompressed response and its samples are in memory together for a moment.
        let mut transient = Charge::new(self.budget);
        let declared_bytes = model::varint::read(body).map_or(0, |(length, _)| length as u32 as usize);
        let limit = self.server.link.common.max_answer;
        transient.add(2 * declared_bytes.min(limit))?;

        let batch = remote_read::series(body, limit).map_err(invalid_response)?.batch;
        let mut builder = LabelsBuilder::new();
        let mut all = Vec::with_capacity(batch.series.len());
        for series in &batch.series {
            let labels = batch.labels(series, &mut builder).map_err(invalid_response)?;
            let data = SeriesData { labels, ..formats::import::samples_of(&batch, series, range) };
            charge.add(formats::import::memory(&data))?;
            all.push(RawSeries::Samples(data));
        }
        Ok(all)
    }

    /// Remote read has no warnings, so a Prometheus whose own remote store is down returns less without a word. A query
    /// over the same range that selects nothing gets the warning.
    async fn collect_warnings(&self, mut matchers: Vec<Matcher>, range: TimeRange) -> Result<(), Failure> {
        matchers.push(Matcher::equal(ABSENT_LABEL, "1"));
        self.evaluate(range_selector(&matchers, range), StepGrid::instant(range.until), Vec::new()).await?;
        Ok(())
    }

    /// By the samples of a range selector.
    pub(super) async fn select_by_query(&self, request: &SelectRequest) -> Result<Selection, Failure> {
        let (all, charge) = self.query_samples(request).await?;
        Ok(self.selection(all, charge))
    }

    /// The parameters with which Thanos returns each replica by itself.
    pub(super) fn replica_fields(&self) -> Fields {
        let has_replicas = !self.profile.replica_names.is_empty();
        Vec::from_iter(has_replicas.then(|| ("dedup", "false".to_owned())))
    }

    /// The series of a range selector, with their replica labels.
    pub(super) async fn query_samples(
        &self,
        request: &SelectRequest,
    ) -> Result<(Vec<SeriesData>, Charge), Failure> {
        let query = range_selector(&request.matchers, request.range);
        let parsed =
            self.evaluate(query, StepGrid::instant(request.range.until), self.replica_fields()).await?;

        let mut all = Vec::with_capacity(parsed.data.result.len());
        for series in parsed.data.result {
            if series.has_histograms() {
                let reason = "the store has native histograms, which its API cannot return exactly";
                return Err(Failure::new(Code::Unimplemented, reason));
            }
            let labels = Labels::from_pairs(&series.metric).map_err(invalid_response)?;
            let mut data = SeriesData { labels, ..SeriesData::default() };

            // Older versions include the sample at the start of the range.
            for (timestamp, value) in
                series.floats().filter(|(timestamp, _)| request.range.contains(*timestamp))
            {
                // VictoriaMetrics stores no other NaN.
                let is_marker = self.store.kind() == StoreKind::VictoriaMetrics && value.is_nan();
                data.stamps.push(timestamp);
                data.values.push(if is_marker { model::stale_nan() } else { value });
            }
            all.push(data);
        }
        Ok((all, parsed.charge))
    }

    /// Removes the replica labels of `all`, so that replicas are merged. The first by name is preferred.
    pub(super) fn selection(&self, mut all: Vec<SeriesData>, charge: Charge) -> Selection {
        all.sort_by(|a, b| a.labels.cmp(&b.labels));
        let series = all.into_iter().map(|data| {
            RawSeries::Samples(SeriesData { labels: self.profile.without_replica(&data.labels), ..data })
        });
        Selection { series: series.collect(), charge }
    }
}

fn is_aborted(failure: &Failure) -> bool {
    failure.message.contains(TRUNCATED)
        || failure.message.contains("connection closed before message completed")
}

fn range_selector(matchers: &[Matcher], range: TimeRange) -> String {
    format!("{}[{}ms]", selector(matchers), range.until.saturating_sub(range.after))
}

fn parse_frames(mut body: &[u8], charge: &mut Charge) -> Result<Vec<RawSeries>, Failure> {
    let mut all = Vec::new();
    while let Some((frame, length)) = remote_read::read_frame(body).map_err(invalid_response)? {
        charge.add(length + frame.len() * size_of::<RawSeries>())?;
        body = &body[length..];
        for mut series in frame {
            match all.last_mut() {
                Some(RawSeries::Chunks(last)) if last.labels == series.labels => {
                    last.chunks.append(&mut series.chunks);
                }
                _ => all.push(RawSeries::Chunks(series)),
            }
        }
    }

    if !body.is_empty() {
        // Prometheus appends the text of an error that occurs after the first frame.
        let rest = String::from_utf8_lossy(&body[..body.len().min(200)]);
        return Err(invalid_response(format!("it ends within a frame: {rest:?}")));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use model::seam::QueryBudget;

    use super::*;

    #[test]
    fn a_series_may_span_frames_and_a_truncated_frame_is_an_error() {
        let data = SeriesData {
            labels: Labels::from_pairs([("__name__", "up")]).unwrap(),
            stamps: (1..=1_000).collect(),
            values: vec![1.0; 1_000],
            ..SeriesData::default()
        };
        let mut body = Vec::new();
        remote_read::put_frames(&mut body, &[("__name__", "up")], &remote_read::chunks(&data), 0, 1);

        let budget = QueryBudget::unlimited();
        let mut charge = Charge::new(&budget);
        assert!(parse_frames(&body[..body.len() - 1], &mut charge).is_err());

        let series = parse_frames(&body, &mut charge).unwrap();
        assert_eq!(series.len(), 1);
        let mut merged = MergedSeries::new(vec![Selection { series, charge }], TimeRange::ALL);
        let mut out = SeriesData::default();
        assert!(merged.next_series(&mut out).unwrap());
        assert_eq!(out.stamps, data.stamps);

        drop(merged);
        assert_eq!(budget.used_bytes(), 0);
    }
}
