//! Reads regions through Prometheus's own APIs. Series from stores other than Isobar are evaluated here too, so every query
//! returns the same result as over Isobar regions.

mod pushdown;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderValue, Method};
use model::seam::{
    BoxFuture, ReadLevel, SelectRequest, SeriesData, SeriesExemplars, SeriesIter, SeriesSource, ShardReader,
};
use model::{
    Code, Exemplar, Failure, Labels, LabelsBuilder, Matcher, MetricKind, MetricMetadata, ShardId, TenantId,
    TimeRange,
};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::config::StoreKind;
use super::external::{ExternalLabels, matches};
use super::link::{Link, RegionRequest};
use crate::{Frontend, RegionTransport, Warnings};

/// The form that all stores take.
const FORM: &str = "application/x-www-form-urlencoded";
/// For how long the external labels of a Prometheus are used before they are read again.
const EXTERNAL_LABELS_AGE: Duration = Duration::from_secs(10);
/// Between two log lines with warnings that no response has a place for.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A region whose series are evaluated here.
pub(super) struct ForeignRegion {
    pub(super) frontend: Frontend,
    pub(super) store: Arc<Store>,
}

impl RegionTransport for ForeignRegion {
    fn ask<'a>(
        &'a self,
        tenant: &'a TenantId,
        request: Vec<u8>,
        warnings: &'a Warnings,
    ) -> BoxFuture<'a, Result<Vec<u8>, Failure>> {
        let store = Arc::new(Store { warnings: Some(warnings.clone()), ..Store::clone(&self.store) });
        let mut frontend = self.frontend.over(Arc::new(Reader { store: Arc::clone(&store) }));
        frontend.store = Some(store);
        Box::pin(async move {
            frontend
                .region(tenant.clone(), &request, warnings, Default::default())
                .await
                .map_err(Failure::from)
        })
    }
}

/// The store as the only shard of a cluster.
pub(super) struct Reader {
    pub(super) store: Arc<Store>,
}

/// A store that is asked over HTTP. Reading blocks: queries compute on threads of their own.
#[derive(Clone)]
pub(crate) struct Store {
    link: Arc<Link>,
    kind: StoreKind,
    runtime: Handle,
    /// Gets the store's warnings; without it they are logged.
    warnings: Option<Warnings>,
    logged: Arc<Mutex<Option<Instant>>>,
    /// With when they were read.
    external: Arc<Mutex<Option<(Instant, ExternalLabels)>>>,
    /// Whether it evaluates as Prometheus 3 does, and when that was checked.
    is_compatible: Arc<Mutex<Option<(Instant, bool)>>>,
}

impl ShardReader for Reader {
    fn shards(&self, _: &TenantId, _: &[Matcher], _: TimeRange) -> Vec<ShardId> {
        vec![ShardId(0)]
    }

    fn snapshot(&self, _: ShardId, _: ReadLevel) -> BoxFuture<'_, Result<Arc<dyn SeriesSource>, Failure>> {
        Box::pin(std::future::ready(Ok(Arc::clone(&self.store) as _)))
    }

    fn overlapping(&self, _: TimeRange) -> bool {
        false
    }

    fn called(&self, _: &[ShardId]) -> String {
        "the store is".to_owned()
    }

    fn patience(&self) -> Duration {
        Duration::ZERO
    }
}

/// What Prometheus's API answers.
#[derive(Deserialize)]
struct Answer<T> {
    data: T,
    /// VictoriaMetrics: some of its parts did not answer.
    #[serde(default, rename = "isPartial")]
    is_partial: bool,
    warnings: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Configuration {
    yaml: String,
}

#[derive(Deserialize)]
struct Matrix {
    result: Vec<ResultSeries>,
}

#[derive(Deserialize)]
struct ResultSeries {
    metric: BTreeMap<String, String>,
    #[serde(default)]
    values: Vec<(f64, String)>,
    #[serde(default)]
    histograms: Vec<serde::de::IgnoredAny>,
    /// These two instead, in the result of an instant query.
    value: Option<(f64, String)>,
    histogram: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
struct WithExemplars {
    #[serde(rename = "seriesLabels")]
    series: BTreeMap<String, String>,
    exemplars: Vec<OneExemplar>,
}

#[derive(Deserialize)]
struct OneExemplar {
    labels: BTreeMap<String, String>,
    value: String,
    timestamp: f64,
}

#[derive(Deserialize)]
struct Described {
    #[serde(rename = "type")]
    kind: String,
    help: String,
    #[serde(default)]
    unit: String,
}

fn broken(error: impl std::fmt::Display) -> Failure {
    Failure::new(Code::Unavailable, format!("failed to parse the response: {error}"))
}

fn is_plain(name: &str) -> bool {
    model::relabel::NameScheme::Legacy.is_valid_label_name(name)
}

/// A selector as the API reads it.
fn selector(matchers: &[Matcher]) -> String {
    let one = |matcher: &Matcher| {
        let name =
            if is_plain(matcher.name()) { matcher.name().to_owned() } else { golang::quote(matcher.name()) };
        format!("{name}{}{}", matcher.op().as_str(), golang::quote(matcher.value()))
    };
    format!("{{{}}}", matchers.iter().map(one).collect::<Vec<_>>().join(","))
}

fn ms(seconds: f64) -> i64 {
    (seconds * 1_000.0).round() as i64
}

fn seconds(ms: i64) -> String {
    format!("{}.{:03}", ms.div_euclid(1_000), ms.rem_euclid(1_000))
}

impl Store {
    /// Must be called inside a runtime.
    pub(super) fn new(link: Arc<Link>, kind: StoreKind) -> Self {
        Self {
            link,
            kind,
            runtime: Handle::current(),
            warnings: None,
            logged: Arc::default(),
            external: Arc::default(),
            is_compatible: Arc::default(),
        }
    }

    /// The external labels that its series are shown with.
    fn external_labels(&self, tenant: &TenantId) -> Result<ExternalLabels, Failure> {
        Ok(self.configured_labels(tenant)?.split_replica(&self.link.config.ha).0)
    }

    fn configured_labels(&self, tenant: &TenantId) -> Result<ExternalLabels, Failure> {
        if self.kind != StoreKind::Prometheus {
            return Ok(ExternalLabels::none());
        }
        if let Some((_, known)) =
            self.external.lock().clone().filter(|(read, _)| read.elapsed() < EXTERNAL_LABELS_AGE)
        {
            return Ok(known);
        }
        let question =
            RegionRequest { path: "/api/v1/status/config", optional: true, ..RegionRequest::default() };
        let labels = match self.ask(tenant, &question) {
            Ok(body) => serde_json::from_slice::<Answer<Configuration>>(&body)
                .map_or(ExternalLabels(None), |answer| ExternalLabels::of_config(&answer.data.yaml)),
            // It does not respond at all.
            Err(failure) if failure.code == Code::Unavailable && !failure.message.contains("HTTP status") => {
                return Err(failure);
            }
            Err(_) => ExternalLabels(None),
        };
        *self.external.lock() = Some((Instant::now(), labels.clone()));
        Ok(labels)
    }

    pub(super) fn is_isobar(&self) -> bool {
        self.kind.is_isobar()
    }

    fn may_log(&self) -> bool {
        let mut logged = self.logged.lock();
        let is_due = logged.is_none_or(|last| last.elapsed() >= LOG_INTERVAL);
        if is_due {
            *logged = Some(Instant::now());
        }
        is_due
    }

    /// Counts and logs that the region could not evaluate its part of a query.
    pub(super) fn note_fallback(&self, reason: &str) {
        self.link.figures.fallbacks.inc();
        if self.may_log() {
            tracing::warn!(region = %self.link.name(), reason, "a region cannot evaluate a query; fetching its raw series instead");
        }
    }

    fn warn(&self, text: &str) {
        let text = self.link.redactor.redact(text);
        if let Some(warnings) = &self.warnings {
            return warnings.add(&text);
        }
        if self.may_log() {
            tracing::warn!(region = %self.link.name(), warning = model::text::beginning(&text, 500), "a region returned a warning");
        }
    }

    fn ask(&self, tenant: &TenantId, question: &RegionRequest<'_>) -> Result<Vec<u8>, Failure> {
        self.runtime.block_on(self.link.ask(tenant, question))
    }

    /// The answer of a path of Prometheus's API, which is asked by a form or, where it takes none, by the query of its URL.
    fn api<T: DeserializeOwned>(
        &self,
        tenant: &TenantId,
        (method, path): (Method, &str),
        fields: &[(&str, String)],
    ) -> Result<T, Failure> {
        // A store that lacks some of its series says so by an error.
        let whole = ("partial_response", "false".to_owned());
        let fields = fields.iter().chain([&whole]);
        let body = fields.map(|(name, value)| format!("{name}={}", golang::query_escape(value)));
        let body = body.collect::<Vec<_>>().join("&");
        let headers = vec![(CONTENT_TYPE, HeaderValue::from_static(FORM))];
        let (path, body) = if method == Method::GET {
            (format!("{path}?{body}"), String::new())
        } else {
            (path.to_owned(), body)
        };
        let answer = self.ask(
            tenant,
            &RegionRequest { method, path: &path, headers, body: body.into(), ..RegionRequest::default() },
        )?;
        let answer: Answer<T> = serde_json::from_slice(&answer).map_err(broken)?;
        if answer.is_partial {
            return Err(Failure::new(Code::Unavailable, "some parts of the store are unavailable"));
        }
        answer.warnings.iter().flatten().for_each(|text| self.warn(text));
        Ok(answer.data)
    }

    /// The fields that ask about the series of `selectors` in `range`.
    fn about(&self, selectors: &[Vec<Matcher>], range: TimeRange) -> Vec<(&'static str, String)> {
        let mut fields: Vec<_> = selectors.iter().map(|matchers| ("match[]", selector(matchers))).collect();
        let start = range.after.saturating_add(1);
        if self.kind == StoreKind::VictoriaMetrics {
            // Without a start after 1970 it looks at the last five minutes only.
            fields.push(("start", seconds(start.max(1_000))));
        } else if range.after > TimeRange::ALL.after {
            fields.push(("start", seconds(start)));
        }
        if range.until < TimeRange::ALL.until {
            fields.push(("end", seconds(range.until)));
        }
        fields
    }

    /// The label names that the series of `selectors` are stored with.
    fn stored_names(
        &self,
        request: &SelectRequest,
        selectors: &[Vec<Matcher>],
    ) -> Result<Vec<String>, Failure> {
        self.api(&request.tenant, (Method::POST, "/api/v1/labels"), &self.about(selectors, request.range))
    }

    /// By remote read: with staleness markers and native histograms.
    fn read(&self, request: &SelectRequest) -> Result<Vec<SeriesData>, Failure> {
        let (external, replica) =
            self.configured_labels(&request.tenant)?.split_replica(&self.link.config.ha);
        let matchers = external.widened(&request.matchers);
        let body = formats::remote_read::request(request.range, &matchers).map_err(broken)?;
        let headers = vec![
            (CONTENT_TYPE, HeaderValue::from_static(formats::remote_read::SAMPLES_CONTENT_TYPE)),
            (CONTENT_ENCODING, HeaderValue::from_static("snappy")),
        ];
        let path = "/api/v1/read";
        let question = RegionRequest {
            method: Method::POST,
            path,
            headers,
            body: body.into(),
            ..RegionRequest::default()
        };
        let answer = self.ask(&request.tenant, &question)?;
        let batch = formats::remote_read::series(&answer, self.link.common.max_answer).map_err(broken)?.batch;
        let mut builder = LabelsBuilder::new();
        let mut all = Vec::with_capacity(batch.series.len());
        for series in batch.series.iter() {
            let mut labels = batch.labels(series, &mut builder).map_err(broken)?;
            for (name, value) in &replica {
                if labels.get(name) == Some(value) {
                    labels = labels.without(name);
                }
            }
            if !matches(&request.matchers, &labels) {
                continue;
            }
            let samples = &batch.samples[series.samples.start as usize..series.samples.end as usize];
            let histograms =
                &batch.histograms[series.histograms.start as usize..series.histograms.end as usize];
            let mut data = SeriesData { labels, ..SeriesData::default() };
            let mut histograms = histograms.iter().peekable();
            for sample in samples {
                while let Some((at, histogram)) = histograms.next_if(|(at, _)| *at < sample.timestamp) {
                    put_histogram(&mut data, *at, histogram);
                }
                data.stamps.push(sample.timestamp);
                data.values.push(sample.value);
            }
            histograms.for_each(|(at, histogram)| put_histogram(&mut data, *at, histogram));
            all.push(data);
        }
        Ok(all)
    }

    /// By the samples of a range selector. Thanos leaves out where series end.
    fn query(&self, request: &SelectRequest) -> Result<Vec<SeriesData>, Failure> {
        let TimeRange { after, until } = request.range;
        let text = format!("{}[{}ms]", selector(&request.matchers), until.saturating_sub(after));
        let fields = [("query", text), ("time", seconds(until))];
        let matrix: Matrix = self.api(&request.tenant, (Method::POST, "/api/v1/query"), &fields)?;
        let series = matrix.result.into_iter().map(|found| {
            if !found.histograms.is_empty() {
                let why = "the store has native histograms, which its API cannot return exactly";
                return Err(Failure::new(Code::Unimplemented, why));
            }
            let mut data = SeriesData {
                labels: Labels::from_pairs(&found.metric).map_err(broken)?,
                ..SeriesData::default()
            };
            for (time, value) in found.values {
                let stamp = ms(time);
                // Older versions give the sample at the very beginning too.
                if request.range.contains(stamp) {
                    data.stamps.push(stamp);
                    let value = model::number::parse_float(&value).map_err(broken)?;
                    // It stores no other NaN.
                    let is_marker = self.kind == StoreKind::VictoriaMetrics && value.is_nan();
                    data.values.push(if is_marker { model::stale_nan() } else { value });
                }
            }
            Ok(data)
        });
        series.collect()
    }
}

fn put_histogram(data: &mut SeriesData, at: i64, histogram: &Arc<model::Histogram>) {
    data.histograms.push((data.stamps.len() as u32, Arc::clone(histogram)));
    data.stamps.push(at);
    data.values.push(0.0);
}

struct Series(std::vec::IntoIter<SeriesData>);

impl SeriesIter for Series {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        let next = self.0.next();
        let is_one = next.is_some();
        *out = next.unwrap_or_default();
        Ok(is_one)
    }
}

impl SeriesSource for Store {
    fn select<'a>(&'a self, request: &SelectRequest) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        request.budget.check()?;
        let all = match self.kind {
            StoreKind::Thanos | StoreKind::VictoriaMetrics => self.query(request)?,
            _ => self.read(request)?,
        };
        let samples: usize = all.iter().map(|series| series.stamps.len()).sum();
        request.budget.charge(16 * samples as u64)?;
        Ok(Box::new(Series(all.into_iter())))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        let external = self.external_labels(&request.tenant)?;
        let fields = self.about(&external.exact(&request.matchers), request.range);
        let found: Vec<BTreeMap<String, String>> =
            self.api(&request.tenant, (Method::POST, "/api/v1/series"), &fields)?;
        let labels =
            found.iter().map(|labels| Ok(external.added_to(Labels::from_pairs(labels).map_err(broken)?)));
        labels.take(if limit == 0 { usize::MAX } else { limit }).collect()
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        let external = self.external_labels(&request.tenant)?;
        let mut names = self.stored_names(request, &external.exact(&request.matchers))?;
        if !names.is_empty() {
            names.extend(external.iter().map(|(name, _)| name.to_owned()));
        }
        names.sort_unstable();
        names.dedup();
        names.truncate(if limit == 0 { usize::MAX } else { limit });
        Ok(names)
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        let mut values: Vec<String> = if is_plain(name) {
            let path = format!("/api/v1/label/{name}/values");
            let external = self.external_labels(&request.tenant)?;
            let mut selectors = external.exact(&request.matchers);
            let mut values: Vec<String> =
                self.api(&request.tenant, (Method::GET, &path), &self.about(&selectors, request.range))?;
            if let Some((_, value)) = external.iter().find(|(external, _)| *external == name) {
                selectors.iter_mut().for_each(|selector| selector.push(Matcher::equal(name, "")));
                if !self.stored_names(request, &selectors)?.is_empty() {
                    values.push(value.to_owned());
                }
            }
            values
        } else {
            // Such a name cannot stand in a path in a way that all stores know.
            let found = self.series(request, 0)?;
            found.iter().filter_map(|labels| labels.get(name).map(str::to_owned)).collect()
        };
        values.sort_unstable();
        values.dedup();
        values.truncate(if limit == 0 { usize::MAX } else { limit });
        Ok(values)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        let external = self.external_labels(&request.tenant)?;
        let mut fields = self.about(&[], request.range);
        fields.push(("query", selector(&external.widened(&request.matchers))));
        // VictoriaMetrics has none, and says null.
        let found: Option<Vec<WithExemplars>> =
            self.api(&request.tenant, (Method::POST, "/api/v1/query_exemplars"), &fields)?;
        let one = |found: OneExemplar| -> Result<Exemplar, Failure> {
            let labels = Labels::from_pairs(&found.labels).map_err(broken)?;
            let value = model::number::parse_float(&found.value).map_err(broken)?;
            Ok(Exemplar { labels, value, timestamp: ms(found.timestamp) })
        };
        let series = found.into_iter().flatten().map(|WithExemplars { series, exemplars }| {
            let exemplars = exemplars.into_iter().map(one).collect::<Result<_, _>>()?;
            Ok(SeriesExemplars {
                labels: external.added_to(Labels::from_pairs(&series).map_err(broken)?),
                exemplars,
            })
        });
        let series: Vec<SeriesExemplars> = series.collect::<Result<_, Failure>>()?;
        Ok(series.into_iter().filter(|one| matches(&request.matchers, &one.labels)).collect())
    }

    fn metadata(&self, tenant: &TenantId, family: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
        let fields: Vec<_> = family.map(|family| ("metric", family.to_owned())).into_iter().collect();
        let found: BTreeMap<String, Vec<Described>> =
            self.api(tenant, (Method::GET, "/api/v1/metadata"), &fields)?;
        let all = found.into_iter().flat_map(|(family, described)| {
            described.into_iter().map(move |Described { kind, help, unit }| {
                let kind = (1..=7).map(MetricKind::from_number).find(|known| known.as_str() == kind);
                MetricMetadata { family: family.clone(), kind: kind.unwrap_or_default(), help, unit }
            })
        });
        Ok(all.collect())
    }
}
