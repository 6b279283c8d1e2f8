//! Fetches raw series, by remote read or by a range selector, and merges those of replicas.
//!
//! Chunks stay compressed until their series is evaluated, so a query holds about two bytes for
//! each sample.

use std::iter::Peekable;

use formats::remote_read::{self, ChunkedSeries};
use formats::tsdb::MAX_DECODED_CHUNK;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Method};
use http_client::OutboundResponse;
use model::seam::{SelectRequest, SeriesData, SeriesIter};
use model::{Code, Failure, Labels, LabelsBuilder, Matcher, StepGrid, TimeRange};

use super::json::{format_selector, invalid_response_error};
use super::replica_label::split_remote_read_by_replica_label;
use super::session::{Params, Session};
use crate::StoreKind;
use crate::federation::download::{MemoryCharge, TRUNCATED};
use crate::federation::external_labels::labels_match_all;
use crate::federation::link::RegionRequest;
use crate::federation::replicas;

const STREAMED_MEDIA_TYPE: &[u8] = b"application/x-streamed-protobuf";
/// A label name that no series has, used to build a query that selects nothing.
const ABSENT_LABEL: &str = "isobar_warning_probe";

/// One series as one replica returned it: compressed chunks or decoded samples.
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
            Self::Chunks(series) => series
                .decode_samples(MAX_DECODED_CHUNK, range)
                .map_err(invalid_response_error),
            Self::Samples(series) => Ok(series),
        }
    }
}

/// The series that one server returned for a selector, and the memory charged for them.
pub(super) struct Selection {
    pub(super) series: Vec<RawSeries>,
    pub(super) charge: MemoryCharge,
}

/// Iterates over the series of all replicas, merging those with equal labels.
pub(super) struct MergedSeries {
    /// The series not yet returned, sorted by labels and then by replica preference.
    remaining: Peekable<std::vec::IntoIter<RawSeries>>,
    range: TimeRange,
    _charges: Vec<MemoryCharge>,
}

impl MergedSeries {
    /// Creates an iterator over the series of `replicas`, which are in order of preference.
    pub(super) fn new(replicas: Vec<Selection>, range: TimeRange) -> Self {
        let mut all_series = Vec::new();
        let mut charges = Vec::new();
        for Selection { series, charge } in replicas {
            all_series.extend(series);
            charges.push(charge);
        }
        all_series.sort_by(|a, b| a.labels().cmp(b.labels()));
        Self {
            remaining: all_series.into_iter().peekable(),
            range,
            _charges: charges,
        }
    }
}

impl SeriesIter for MergedSeries {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        let Some(preferred) = self.remaining.next() else {
            out.clear();
            return Ok(false);
        };
        *out = preferred.decode(self.range)?;
        while let Some(other) = self
            .remaining
            .next_if(|other| *other.labels() == out.labels)
        {
            replicas::merge_replica_samples(out, other.decode(self.range)?);
        }
        Ok(true)
    }
}

impl Session<'_> {
    /// Selects series by remote read, which preserves staleness markers and native histograms.
    pub(super) async fn select_by_remote_read(
        &self,
        request: &SelectRequest,
    ) -> Result<Selection, Failure> {
        if self.profile.has_remote_read {
            return self.select_by_chained_remote_read(request).await;
        }

        let matchers = self
            .profile
            .external
            .translate_to_superset_selector(&request.matchers);
        let mut selected = Vec::new();
        let mut charge = MemoryCharge::new(self.budget);
        for read in split_remote_read_by_replica_label(&matchers, &self.profile.replica) {
            for mut series in self
                .remote_read_series(&read.matchers, request.range, &mut charge)
                .await?
            {
                series.set_labels(
                    self.profile
                        .without_replica_labels(&read.strip_added_replica_labels(series.labels())),
                );
                if labels_match_all(&request.matchers, series.labels()) {
                    selected.push(series);
                }
            }
        }
        Ok(Selection {
            series: selected,
            charge,
        })
    }

    /// Selects series by remote read from a Prometheus that has `remote_read` configured itself.
    async fn select_by_chained_remote_read(
        &self,
        request: &SelectRequest,
    ) -> Result<Selection, Failure> {
        // Matchers on the replica label are removed: Prometheus would pass them to its remote
        // store, and get the series of all replicas.
        let mut matchers = request.matchers.clone();
        matchers.retain(|matcher| self.profile.replica.get(matcher.name()).is_none());
        let matchers = self
            .profile
            .external
            .translate_to_superset_selector(&matchers);

        let mut charge = MemoryCharge::new(self.budget);
        let returned = self
            .remote_read_series(&matchers, request.range, &mut charge)
            .await?;
        // Fetch the label sets as the server stores them only after the remote read, so that they
        // cover every series that it returned.
        let stored = self.fetch_stored_labels(&matchers, request.range).await?;

        let mut selected = Vec::new();
        for mut series in returned {
            if let Some(labels) =
                stored.restore_stored_labels(series.labels(), &request.matchers)?
            {
                series.set_labels(labels);
                selected.push(series);
            }
        }
        self.collect_server_warnings(matchers, request.range)
            .await?;
        Ok(Selection {
            series: selected,
            charge,
        })
    }

    async fn remote_read_series(
        &self,
        matchers: &[Matcher],
        range: TimeRange,
        charge: &mut MemoryCharge,
    ) -> Result<Vec<RawSeries>, Failure> {
        let streamed = remote_read::encode_streamed_remote_read_request(range, matchers)
            .map_err(invalid_response_error)?;
        let (response, _body_charge) = match self.send_remote_read(streamed).await {
            // Prometheus can abort a streamed response whose range ends within deleted samples, so
            // retry without streaming.
            Err(failure) if is_aborted_remote_read_stream(&failure) => {
                let unstreamed = remote_read::encode_remote_read_request(range, matchers)
                    .map_err(invalid_response_error)?;
                self.send_remote_read(unstreamed).await?
            }
            outcome => outcome?,
        };

        let media_type = response
            .headers
            .get(CONTENT_TYPE)
            .map_or(&[][..], HeaderValue::as_bytes);
        if media_type.starts_with(STREAMED_MEDIA_TYPE) {
            parse_streamed_response(&response.body, charge)
        } else {
            self.parse_unstreamed_response(&response.body, range, charge)
        }
    }

    async fn send_remote_read(
        &self,
        body: Vec<u8>,
    ) -> Result<(OutboundResponse, MemoryCharge), Failure> {
        let headers = vec![
            (
                CONTENT_TYPE,
                HeaderValue::from_static(remote_read::SAMPLES_CONTENT_TYPE),
            ),
            (CONTENT_ENCODING, HeaderValue::from_static("snappy")),
            (
                HeaderName::from_static("x-prometheus-remote-read-version"),
                HeaderValue::from_static("0.1.0"),
            ),
        ];
        let path = "/api/v1/read";
        self.send_request(RegionRequest {
            method: Method::POST,
            path,
            headers,
            body: body.into(),
            ..Default::default()
        })
        .await
    }

    /// Parses the remote read response of a server that does not stream.
    fn parse_unstreamed_response(
        &self,
        body: &[u8],
        range: TimeRange,
        charge: &mut MemoryCharge,
    ) -> Result<Vec<RawSeries>, Failure> {
        // Charge twice the decompressed size to the query's memory budget, because the response and
        // the samples decoded from it are briefly in memory together.
        let mut transient = MemoryCharge::new(self.budget);
        let declared_bytes =
            model::varint::read_varint(body).map_or(0, |(length, _)| length as u32 as usize);
        let limit = self.server.link.context.max_response_bytes;
        transient.charge_bytes_to_query_budget(2 * declared_bytes.min(limit))?;

        let batch = remote_read::decode_remote_read_response(body, limit)
            .map_err(invalid_response_error)?
            .batch;
        let mut builder = LabelsBuilder::new();
        let mut parsed = Vec::with_capacity(batch.series.len());
        for series in &batch.series {
            let labels = batch
                .series_labels(series, &mut builder)
                .map_err(invalid_response_error)?;
            let data = SeriesData {
                labels,
                ..formats::import::extract_series_samples_from_batch(&batch, series, range)
            };
            charge.charge_bytes_to_query_budget(formats::import::estimate_memory_bytes(&data))?;
            parsed.push(RawSeries::Samples(data));
        }
        Ok(parsed)
    }

    /// Collects the server's warnings with a query over the same range that selects nothing. Remote
    /// read has no warnings, so a Prometheus whose own remote store is down silently returns less
    /// data.
    async fn collect_server_warnings(
        &self,
        mut matchers: Vec<Matcher>,
        range: TimeRange,
    ) -> Result<(), Failure> {
        matchers.push(Matcher::equal(ABSENT_LABEL, "1"));
        self.evaluate_query(
            format_range_selector(&matchers, range),
            StepGrid::for_instant_query(range.until),
            Vec::new(),
        )
        .await?;
        Ok(())
    }

    /// Selects series by querying the samples of a range selector.
    pub(super) async fn select_by_range_selector(
        &self,
        request: &SelectRequest,
    ) -> Result<Selection, Failure> {
        let (series, charge) = self.query_samples(request).await?;
        Ok(self.strip_replica_labels_from_series(series, charge))
    }

    /// Returns the parameters that make Thanos return each replica separately.
    pub(super) fn params_disabling_thanos_dedup(&self) -> Params {
        let has_replicas = !self.profile.replica_label_names.is_empty();
        Vec::from_iter(has_replicas.then(|| ("dedup", "false".to_owned())))
    }

    /// Queries the samples of a range selector. The series keep their replica labels.
    pub(super) async fn query_samples(
        &self,
        request: &SelectRequest,
    ) -> Result<(Vec<SeriesData>, MemoryCharge), Failure> {
        let query = format_range_selector(&request.matchers, request.range);
        let parsed = self
            .evaluate_query(
                query,
                StepGrid::for_instant_query(request.range.until),
                self.params_disabling_thanos_dedup(),
            )
            .await?;

        let mut results = Vec::with_capacity(parsed.data.result.len());
        for series in parsed.data.result {
            if series.has_histograms() {
                let reason = "the store has native histograms, which its API cannot return exactly";
                return Err(Failure::new(Code::Unimplemented, reason));
            }
            let labels = Labels::from_pairs(&series.metric).map_err(invalid_response_error)?;
            let mut data = SeriesData {
                labels,
                ..SeriesData::default()
            };

            // Filter by the time range, because older engines include the sample at the start of
            // the range.
            for (timestamp, value) in series
                .float_samples()
                .filter(|(timestamp, _)| request.range.contains(*timestamp))
            {
                // A NaN from VictoriaMetrics is always a staleness marker, because it stores no
                // other NaN.
                let is_marker =
                    self.store.store_kind() == StoreKind::VictoriaMetrics && value.is_nan();
                data.timestamps.push(timestamp);
                data.values
                    .push(if is_marker { model::stale_nan() } else { value });
            }
            results.push(data);
        }
        Ok((results, parsed.charge))
    }

    /// Removes the replica labels from `replica_series`, so that the series of different replicas
    /// are merged. The replica whose name sorts first is preferred.
    pub(super) fn strip_replica_labels_from_series(
        &self,
        mut replica_series: Vec<SeriesData>,
        charge: MemoryCharge,
    ) -> Selection {
        replica_series.sort_by(|a, b| a.labels.cmp(&b.labels));
        let series = replica_series.into_iter().map(|data| {
            RawSeries::Samples(SeriesData {
                labels: self.profile.without_replica_labels(&data.labels),
                ..data
            })
        });
        Selection {
            series: series.collect(),
            charge,
        }
    }
}

fn is_aborted_remote_read_stream(failure: &Failure) -> bool {
    failure.message.contains(TRUNCATED)
        || failure
            .message
            .contains("connection closed before message completed")
}

fn format_range_selector(matchers: &[Matcher], range: TimeRange) -> String {
    format!(
        "{}[{}ms]",
        format_selector(matchers),
        range.until.saturating_sub(range.after)
    )
}

fn parse_streamed_response(
    mut body: &[u8],
    charge: &mut MemoryCharge,
) -> Result<Vec<RawSeries>, Failure> {
    let mut parsed = Vec::new();
    while let Some((frame, length)) =
        remote_read::decode_remote_read_frame(body).map_err(invalid_response_error)?
    {
        charge.charge_bytes_to_query_budget(length + frame.len() * size_of::<RawSeries>())?;
        body = &body[length..];
        for mut series in frame {
            match parsed.last_mut() {
                Some(RawSeries::Chunks(last)) if last.labels == series.labels => {
                    last.chunks.append(&mut series.chunks);
                }
                _ => parsed.push(RawSeries::Chunks(series)),
            }
        }
    }

    if !body.is_empty() {
        // Prometheus appends the text of an error that occurs after the first frame.
        let rest = String::from_utf8_lossy(&body[..body.len().min(200)]);
        return Err(invalid_response_error(format!(
            "it ends within a frame: {rest:?}"
        )));
    }
    Ok(parsed)
}

#[cfg(test)]
mod tests {
    use model::seam::QueryBudget;

    use super::*;

    #[test]
    fn remote_read_series_may_span_frames_and_a_truncated_frame_is_an_error() {
        let data = SeriesData {
            labels: Labels::from_pairs([("__name__", "up")]).unwrap(),
            timestamps: (1..=1_000).collect(),
            values: vec![1.0; 1_000],
            ..SeriesData::default()
        };
        let mut body = Vec::new();
        remote_read::write_chunked_frames(
            &mut body,
            &[("__name__", "up")],
            &remote_read::encode_samples_as_chunks(&data),
            0,
            1,
        );

        let budget = QueryBudget::unlimited();
        let mut charge = MemoryCharge::new(&budget);
        assert!(parse_streamed_response(&body[..body.len() - 1], &mut charge).is_err());

        let series = parse_streamed_response(&body, &mut charge).unwrap();
        assert_eq!(series.len(), 1);
        let mut merged = MergedSeries::new(vec![Selection { series, charge }], TimeRange::ALL);
        let mut out = SeriesData::default();
        assert!(merged.next_series(&mut out).unwrap());
        assert_eq!(out.timestamps, data.timestamps);

        drop(merged);
        assert_eq!(budget.used_bytes(), 0);
    }
}
