//! A series source over the raw series that other nodes transferred to the querying node.

use model::seam::{
    Projection, SelectRequest, SeriesData, SeriesExemplars, SeriesIter, SeriesSource,
};
use model::{Code, Failure, Labels, Matcher, MetricMetadata, TenantId, TimeRange};

use super::Part;
use crate::EvalError;
use crate::column::Charge;

/// The transferred raw series that match one selector.
#[derive(Debug)]
struct SelectorSeries {
    matchers: Vec<Matcher>,
    range: TimeRange,
    series: Vec<SeriesData>,
    _charge: Charge,
}

/// The raw series that were transferred to the querying node, grouped by selector.
#[derive(Debug, Default)]
pub(super) struct TransferredSeries {
    selectors: Vec<SelectorSeries>,
}

impl TransferredSeries {
    /// Adds the raw series that nodes returned for the selector `part`, merging those with equal
    /// labels. Each series comes with its node's rank (merge priority); at equal timestamps, the
    /// lower rank wins.
    pub(super) fn add_selector_series(
        &mut self,
        part: &Part,
        mut ranked: Vec<(u32, SeriesData)>,
        charge: Charge,
    ) -> Result<(), EvalError> {
        let matchers = promql::parse_selector(part.promql_text(), &promql::ParseOptions::ALL)
            .map_err(|e| EvalError::Source(Failure::new(Code::Internal, e.to_string())))?;

        ranked.sort_by(|a, b| a.1.labels.cmp(&b.1.labels).then(a.0.cmp(&b.0)));
        let mut series: Vec<SeriesData> = Vec::with_capacity(ranked.len());
        for (_, data) in ranked {
            match series.last_mut() {
                Some(last) if last.labels == data.labels => last.merge_samples(&data),
                _ => series.push(data),
            }
        }

        self.selectors.push(SelectorSeries {
            matchers,
            range: part.range(),
            series,
            _charge: charge,
        });
        Ok(())
    }

    fn find_covering_selector(&self, request: &SelectRequest) -> Result<&SelectorSeries, Failure> {
        let covers_request = |s: &&SelectorSeries| {
            s.range.after <= request.range.after
                && s.range.until >= request.range.until
                && s.matchers.iter().all(|m| request.matchers.contains(m))
        };
        // Several transferred selectors may cover the request. Prefer the one with the most
        // matchers, because a selector without a metric name lacks the series that global
        // (cross-region) rules record.
        self.selectors
            .iter()
            .filter(covers_request)
            .max_by_key(|s| s.matchers.len())
            .ok_or_else(|| {
                Failure::new(
                    Code::Internal,
                    format!("series of {:?} did not move to the root", request.matchers),
                )
            })
    }
}

struct TransferredIter<'a> {
    remaining: std::slice::Iter<'a, SeriesData>,
    request: SelectRequest,
}

impl SeriesIter for TransferredIter<'_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        let matches = |data: &&SeriesData| {
            self.request
                .matchers
                .iter()
                .all(|m| m.matches(data.labels.get(m.name()).unwrap_or("")))
        };
        let Some(data) = self.remaining.find(matches) else {
            out.clear();
            return Ok(false);
        };

        let from = data
            .timestamps
            .partition_point(|t| *t <= self.request.range.after);
        let to = data
            .timestamps
            .partition_point(|t| *t <= self.request.range.until)
            .max(from);
        out.clear();
        out.labels = data.labels.clone();
        out.timestamps.extend_from_slice(&data.timestamps[from..to]);
        out.values.extend_from_slice(&data.values[from..to]);
        out.starts
            .extend_from_slice(data.starts.get(from..to).unwrap_or(&[]));
        let in_range = data
            .histograms
            .iter()
            .filter(|(position, _)| (from..to).contains(&(*position as usize)));
        out.histograms
            .extend(in_range.map(|(position, h)| (*position - from as u32, h.clone())));
        Ok(true)
    }
}

impl SeriesSource for TransferredSeries {
    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        _: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let selected = self.find_covering_selector(request)?;
        Ok(Box::new(TransferredIter {
            remaining: selected.series.iter(),
            request: request.clone(),
        }))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        let mut iter = self.select(request)?;
        let mut label_sets = Vec::new();
        let mut data = SeriesData::default();
        while (limit == 0 || label_sets.len() < limit) && iter.next_series(&mut data)? {
            label_sets.push(data.labels.clone());
        }
        Ok(label_sets)
    }

    fn label_names(&self, _: &SelectRequest, _: usize) -> Result<Vec<String>, Failure> {
        Err(lookup_unsupported_error())
    }

    fn label_values(&self, _: &SelectRequest, _: &str, _: usize) -> Result<Vec<String>, Failure> {
        Err(lookup_unsupported_error())
    }

    fn exemplars(&self, _: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        Err(lookup_unsupported_error())
    }

    fn metadata(&self, _: &TenantId, _: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
        Err(lookup_unsupported_error())
    }
}

fn lookup_unsupported_error() -> Failure {
    Failure::new(
        Code::Unimplemented,
        "series transferred for a query do not support lookups",
    )
}
