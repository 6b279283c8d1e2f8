//! The life of one target: wait for its phase, scrape at every interval, end.
//!
//! A failed scrape writes `up` 0 and nothing else: the batch is complete, so the leader marks the rest stale. A
//! removed target writes an empty complete batch, later, and only when it has not come back. At shutdown, and when another
//! node takes the target over, nothing is written.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use formats::negotiate::{accept_header, scrape_format};
use futures::FutureExt as _;
use http::header::{ACCEPT, ACCEPT_ENCODING};
use http::{HeaderName, HeaderValue};
use http_client::{FetchError, FetchRequest, FetchResponse, Url};
use model::MetricMetadata;
use model::seam::{FencingToken, RejectReason, ScrapeMark, WriteReport};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::append::{AppendError, AppendStats, ScrapeInput, append};
use crate::buffer::{Delivery, deliver};
use crate::cache::SeriesCache;
use crate::config::{DEFAULT_BODY_LIMIT, JobConfig};
use crate::job::{PoolShared, Runtime};
use crate::report::{ExtraReport, Report, ReportLabels, batch, ended_batch};
use crate::schedule::Schedule;
use crate::self_scrape::{OwnMetrics, SelfScrapeResponse};
use crate::share::{LEAD_MS, OwnedSince, Ownership, job_id};
use crate::shared::Shared;
use crate::target::Target;

/// Bodies up to this size are parsed where they arrive (about a millisecond); larger ones on a blocking thread.
const INLINE_BYTES: usize = 128 << 10;
/// Bodies over this size are parsed one at a time on a node.
const HUGE_BYTES: usize = 4 << 20;

/// Scrapes are stored at the same moments, so far apart at most: what an entry of the log, its way to the disk and the wake-ups of
/// threads cost is then shared by all that have come since.
const TOGETHER: Duration = Duration::from_secs(1);

/// Bytes that are read of a body while its target is known for bodies over the limit: more than most targets have.
const GLANCE_BYTES: u64 = 1 << 20;
/// Scrapes between the first body over the limit and the next reading up to the limit.
const FIRST_PAUSE: u32 = 8;
/// The most scrapes between two such readings.
const MAX_PAUSE: u32 = 32;

/// Whether a target is known for bodies over the limit, or for large ones that do not come in time. Reading so much at
/// each scrape would cost the scrapes of others, so of such a target that is done only once in a while; in between a
/// scrape fails as soon as the body is no small one.
#[derive(Debug, Default)]
struct Oversize {
    /// Large bodies in a row that did not come in time.
    late: u32,
    /// Scrapes between readings; 0 when it is not known for anything.
    pause: u32,
    /// Scrapes left until the next reading.
    left: u32,
    /// Why the last reading failed.
    why: String,
}

impl Oversize {
    /// How much of a body is read now, under the job's `limit`.
    fn limit(&self, limit: u64) -> u64 {
        if self.left > 0 { limit.min(GLANCE_BYTES) } else { limit }
    }

    /// Whether it is likely to be too large again.
    fn is_known(&self) -> bool {
        self.pause > 0
    }

    /// Takes note of a scrape that failed, and gives the text of its error. A single large body that is late may be one of
    /// a network that stalled, so it counts for nothing yet.
    fn failed(&mut self, error: &FetchError) -> String {
        let too_large = matches!(error, FetchError::TooLarge);
        let late =
            matches!(error, FetchError::Timeout { read, .. } if self.is_known() || *read > GLANCE_BYTES);
        if too_large && self.left > 0 {
            self.left -= 1;
            return self.why.clone();
        }
        if too_large || late {
            self.late += u32::from(late);
            self.why = error.to_string();
            self.pause = match self.pause {
                0 if too_large => FIRST_PAUSE,
                0 => u32::from(self.late > 1),
                pause => (pause * 2).min(MAX_PAUSE),
            };
            self.left = self.pause;
        }
        error.to_string()
    }
}

/// What the last scrape of a target was like.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    /// Start of the last scrape, ms; 0 = none yet.
    pub(crate) last_scrape_ms: i64,
    /// How long it took, seconds.
    pub(crate) duration: f64,
    /// How many samples the last good one had; `None` before there was one.
    pub(crate) samples: Option<u64>,
    /// What went wrong, empty when nothing did.
    pub(crate) error: String,
    /// What of it was not stored though it went well, and why; empty when all was.
    pub(crate) warning: String,
    /// Metadata of its families, by family.
    pub(crate) metadata: Vec<Arc<MetricMetadata>>,
}

/// A target that is being scraped.
pub(crate) struct TargetLoop {
    pub(crate) shared: Arc<Shared>,
    pub(crate) pool: Arc<PoolShared>,
    pub(crate) target: Arc<Target>,
    pub(crate) health: Arc<Mutex<Health>>,
    /// When it is this node's.
    pub(crate) tenure: Arc<OwnershipPeriod>,
    /// The target has been removed.
    pub(crate) stop: CancellationToken,
}

/// Since when and until when a target is this node's, and under which right it writes what it finds.
#[derive(Debug)]
pub(crate) struct OwnershipPeriod {
    /// The bucket of the target; `None` where no other node could have it.
    bucket: Option<u16>,
    from: i64,
    epoch: AtomicU64,
    until: AtomicI64,
}

impl OwnershipPeriod {
    /// That of a target which is this node's alone.
    pub(crate) fn own() -> Self {
        Self::new(None, OwnedSince { epoch: 0, from: i64::MIN })
    }

    /// One that begins as `since` says.
    pub(crate) fn new(bucket: Option<u16>, since: OwnedSince) -> Self {
        let (epoch, until) = (AtomicU64::new(since.epoch), AtomicI64::new(i64::MAX));
        Self { bucket, from: since.from, epoch, until }
    }

    /// The bucket was divided anew, and the target stayed.
    pub(crate) fn renew(&self, since: OwnedSince) {
        self.epoch.store(since.epoch, Ordering::Relaxed);
    }

    /// Another node has the target from `from` on, ms; at `now` it is heard of. A clock that is far ahead keeps nothing here.
    pub(crate) fn end(&self, from: i64, now: i64) {
        self.until.store(from.min(now.saturating_add(LEAD_MS)), Ordering::Relaxed);
    }

    /// Whether what is due then is another node's.
    fn has_ended(&self, due: i64) -> bool {
        due >= self.until.load(Ordering::Relaxed)
    }

    fn token(&self, due: i64) -> Option<FencingToken> {
        let epoch = self.epoch.load(Ordering::Relaxed);
        self.bucket.map(|bucket| FencingToken { bucket, epoch, due })
    }
}

impl TargetLoop {
    /// Scrapes until the target is removed, or another node has it. At shutdown it is dropped wherever it is.
    pub(crate) async fn run(self) {
        let clock = &self.shared.clock;
        let schedule =
            Schedule::new(self.target.interval, self.target.key, self.shared.seed(self.tenure.bucket));
        let mut next = schedule.first(self.tenure.from.max(clock.now_ms()));
        let mut scraper = match Scraper::new(&self) {
            Ok(scraper) => scraper,
            Err(error) => {
                self.health.lock().error = error;
                return;
            }
        };
        // Another node may have scraped it before.
        let mut scraped = self.tenure.bucket.is_some();
        loop {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => break,
                () = sleep_until(&self.shared, next) => {}
            }
            let now = clock.now_ms();
            let due = schedule.due(now);
            // A stop waits for scrapes that are being stored; new ones would only be cut off.
            if self.tenure.has_ended(due) || self.shared.storing.is_closed() {
                return;
            }
            let (timestamp, token) = (schedule.timestamp(now), self.tenure.token(due));
            let scrape = std::panic::AssertUnwindSafe(scraper.scrape(timestamp, token)).catch_unwind().await;
            (scraped, next) = (true, schedule.next(due, clock.now_ms()));
            if scrape.is_err() {
                self.shared.metrics.failures.inc();
                tracing::error!(job = %self.pool.name, url = %self.target.shown_url(), "a scrape panicked; its cache is dropped");
                self.health.lock().error = "internal error: the scrape panicked".into();
                scraper.cache = scraper.labels.cache();
            }
        }
        if scraped {
            end(&self.shared, &self.pool.name, &self.target, self.tenure.bucket).await;
        }
    }
}

/// Waits until the clock shows `at`, ms.
async fn sleep_until(shared: &Shared, at: i64) {
    tokio::time::sleep(Duration::from_millis((at - shared.clock.now_ms()).max(0).unsigned_abs())).await;
}

/// Writes the mark of an ended target of `job`, as upstream a little more than two intervals later: until then it may come
/// back. Where it is in a `bucket` of the cluster's, only the node does so that has this by then.
pub(crate) async fn end(shared: &Arc<Shared>, job: &str, target: &Target, bucket: Option<u16>) {
    let interval = target.interval;
    let schedule = Schedule::new(interval, target.key, shared.seed(bucket));
    sleep_until(shared, schedule.first(schedule.due(shared.clock.now_ms()) + 1)).await;
    let timestamp = shared.clock.now_ms();
    tokio::time::sleep(interval + interval / 10).await;
    if shared.is_active(target.id) {
        return;
    }
    let token = match bucket.map(|bucket| (bucket, shared.share.holds().whose(job_id(job), bucket))) {
        None => None,
        Some((bucket, Ownership::Own(since))) => {
            Some(FencingToken { bucket, epoch: since.epoch, due: timestamp })
        }
        Some((_, Ownership::Unsettled | Ownership::Other(_))) => return,
    };
    let mark = ScrapeMark { target: target.id, timestamp };
    deliver(shared, target.id, ended_batch(&shared.options.tenant, mark, token), interval).await;
}

/// What one target needs for a scrape, kept from scrape to scrape.
pub(crate) struct Scraper {
    shared: Arc<Shared>,
    pool: Arc<PoolShared>,
    target: Arc<Target>,
    health: Arc<Mutex<Health>>,
    runtime: Arc<Runtime>,
    /// Or why its address cannot be one.
    url: Result<Url, String>,
    headers: Vec<(HeaderName, HeaderValue)>,
    labels: ReportLabels,
    cache: SeriesCache,
    oversize: Oversize,
    /// For which reasons samples of the last scrape were not stored: another set is worth a line in the log.
    lost: Vec<RejectReason>,
}

/// A body as read, or why there is none, and how large it was.
struct Outcome {
    appended: AppendStats,
    error: Option<String>,
    body_bytes: f64,
}

impl Scraper {
    /// A scraper with an empty cache; fails on a target whose labels cannot be used at all.
    pub(crate) fn new(of: &TargetLoop) -> Result<Self, String> {
        let runtime = of.pool.runtime.load_full();
        let labels = ReportLabels::new(&of.target.labels).map_err(|e| e.to_string())?;
        Ok(Self {
            shared: Arc::clone(&of.shared),
            pool: Arc::clone(&of.pool),
            target: Arc::clone(&of.target),
            health: Arc::clone(&of.health),
            url: Url::parse(&of.target.url),
            headers: headers(&runtime.job, of.target.timeout)?,
            cache: labels.cache(),
            labels,
            oversize: Oversize::default(),
            lost: Vec::new(),
            runtime,
        })
    }

    /// One scrape: fetches, reads, reports, writes, with `token` where other nodes could have the target.
    pub(crate) async fn scrape(&mut self, timestamp: i64, token: Option<FencingToken>) {
        self.follow_reload();
        let shared = Arc::clone(&self.shared);
        let started = shared.clock.monotonic();
        let mut outcome = self.fetch_and_append(timestamp).await;
        let duration = (shared.clock.monotonic() - started).as_secs_f64();
        shared.metrics.scrapes.inc();
        shared.metrics.duration.observe(duration);
        let left_out = match outcome.error {
            None => (outcome.appended.duplicates, outcome.appended.out_of_bounds),
            Some(_) => (0, 0),
        };
        shared.metrics.duplicates.inc_by(left_out.0);
        shared.metrics.out_of_bounds.inc_by(left_out.1);
        shared.metrics.rejected.inc_by(left_out.0 + left_out.1);

        let job = &self.runtime.job;
        let report = Report {
            up: outcome.error.is_none(),
            duration,
            scraped: outcome.appended.scraped,
            after_relabelling: outcome.appended.after_relabelling,
            series_added: outcome.appended.series_added,
            extra: job.extra_scrape_metrics.then(|| ExtraReport {
                timeout: self.target.timeout.as_secs_f64(),
                sample_limit: job.sample_limit,
                body_bytes: outcome.body_bytes,
            }),
        };
        if let Some(error) = &mut outcome.error {
            *error = self.target.redact(error, job);
            shared.metrics.failures.inc();
            tracing::debug!(job = %self.pool.name, url = %self.target.shown_url(), %error, "scrape failed");
            outcome.appended = AppendStats::default();
        }
        let known = outcome.appended.known.take();
        {
            let mut health = self.health.lock();
            (health.last_scrape_ms, health.duration) = (timestamp, duration);
            health.samples = if report.up { Some(report.scraped) } else { health.samples };
            health.error = outcome.error.take().unwrap_or_default();
        }
        let mark = ScrapeMark { target: self.target.id, timestamp };
        let mut batch = batch(
            &shared.options.tenant,
            (mark, token),
            self.cache.label_bytes(),
            outcome.appended,
            &self.labels,
            &report,
        );
        if report.up {
            batch.metadata = self.cache.take_unsent();
        }
        if let Some(known) = known {
            self.cache.keep_steady(known, &batch.series);
        }
        // The cache is settled only now: the batch has the labels that it is about to move.
        if self.cache.finish(report.up) {
            shared.metrics.cache_flushes.inc();
        }
        if !batch.metadata.is_empty() || self.health.lock().metadata.len() != self.cache.metadata_len() {
            let metadata = self.cache.metadata();
            self.health.lock().metadata = metadata;
        }
        let sent = (batch.samples.len() + batch.histograms.len()) as u64;
        let _storing = shared.storing.token();
        self.gather().await;
        let warning = match deliver(&shared, self.target.id, batch, self.target.interval).await {
            Delivery::Stored(written) => {
                // A limit that rejects series may have dropped their metadata too.
                if written.rejected.contains_key(&RejectReason::SeriesLimit) {
                    self.cache.resend_metadata();
                }
                self.lost_samples(written, sent, left_out)
            }
            Delivery::Held(why) => format!("the scrape is held until it can be stored: {why}"),
            Delivery::Fenced => {
                self.cache.resend_metadata();
                "nothing of the scrape was stored: another node has the target now".to_owned()
            }
            Delivery::Dropped(why) => {
                self.cache.resend_metadata();
                format!("nothing of the scrape was stored: {why}")
            }
        };
        self.health.lock().warning = warning;
    }

    /// Waits for the next moment at which scrapes are stored.
    async fn gather(&self) {
        let every = TOGETHER.min(self.target.interval / 15).as_millis().max(1) as i64;
        let left = every - self.shared.clock.now_ms().rem_euclid(every);
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(left.unsigned_abs())) => {}
            () = self.shared.hurry.cancelled() => {}
        }
    }

    /// Takes over the job's configuration when it was reloaded. Labels may now differ, so the cache starts anew.
    fn follow_reload(&mut self) {
        let runtime = self.pool.runtime.load_full();
        if Arc::ptr_eq(&runtime, &self.runtime) {
            return;
        }
        self.cache.forget_steady();
        if !same_labels(&runtime.job, &self.runtime.job) {
            self.cache = self.labels.cache();
        }
        if runtime.job.body_size_limit != self.runtime.job.body_size_limit {
            self.oversize = Oversize::default();
        }
        match headers(&runtime.job, self.target.timeout) {
            Ok(headers) => self.headers = headers,
            Err(error) => {
                tracing::warn!(job = %self.pool.name, %error, "failed to build the headers of a scrape")
            }
        }
        self.runtime = runtime;
    }

    async fn fetch_and_append(&mut self, timestamp: i64) -> Outcome {
        let failed = |error: String, body_bytes: f64| Outcome {
            appended: AppendStats::default(),
            error: Some(error),
            body_bytes,
        };
        if let Some(error) = self.target.unsupported.clone().or_else(|| self.pool.forced_error()) {
            return failed(error, 0.0);
        }
        let url = match &self.url {
            Ok(url) => url,
            Err(error) => return failed(format!("the address cannot be scraped: {error}"), 0.0),
        };
        let job = Arc::clone(&self.runtime.job);
        let body_limit = if job.body_size_limit == 0 { DEFAULT_BODY_LIMIT } else { job.body_size_limit };
        let fetch = FetchRequest {
            url,
            headers: &self.headers,
            body_limit: self.oversize.limit(body_limit),
            paced: self.oversize.is_known(),
            timeout: self.target.timeout,
        };
        let fetched = match self.shared.options.own.as_ref().filter(|_| job.own) {
            Some(own) => self.ask(own),
            None => self.runtime.client.fetch(&fetch).await,
        };
        let answer = match fetched {
            Ok(answer) => {
                self.oversize = Oversize::default();
                answer
            }
            Err(error) => {
                let too_large = matches!(error, FetchError::TooLarge);
                let mut text = self.oversize.failed(&error);
                if too_large && job.body_size_limit == 0 {
                    text.push_str(&format!(
                        ": {} MiB when the job sets no body_size_limit",
                        DEFAULT_BODY_LIMIT >> 20
                    ));
                }
                self.shared.metrics.body_limit.inc_by(u64::from(too_large));
                return failed(text, if too_large { -1.0 } else { 0.0 });
            }
        };
        let body_bytes = answer.body.len() as f64;
        match self.append(answer, timestamp, job).await {
            Ok((appended, error)) => Outcome { appended, error, body_bytes },
            Err(error) => failed(error, body_bytes),
        }
    }

    /// What the node's own `/metrics` shows.
    fn ask(&self, own: &OwnMetrics) -> Result<FetchResponse, FetchError> {
        let accept = self.headers.iter().find(|(name, _)| name == ACCEPT);
        let accept = accept.and_then(|(_, value)| value.to_str().ok()).unwrap_or("");
        let SelfScrapeResponse { content_type, body } = own.ask(accept).map_err(FetchError::Own)?;
        Ok(FetchResponse::own(content_type, body))
    }

    /// Reads a body: at once when it is small, else on a blocking thread, so that it delays no other target.
    async fn append(
        &mut self,
        answer: FetchResponse,
        timestamp: i64,
        job: Arc<JobConfig>,
    ) -> Result<(AppendStats, Option<String>), String> {
        if answer.body.is_empty() {
            // A whole scrape without series.
            self.cache.begin();
            return Ok((AppendStats::default(), None));
        }
        let (format, warning) =
            scrape_format(&answer.content_type, job.fallback_protocol).map_err(|e| e.to_string())?;
        if let Some(warning) = warning {
            tracing::debug!(job = %self.pool.name, url = %self.target.shown_url(), %warning, "unusual content type");
        }
        let metrics = self.shared.metrics.clone();
        let typed = self.shared.options.type_and_unit_labels;
        let read = move |cache: &mut SeriesCache, target: &Target, answer: &FetchResponse| {
            let scraped = ScrapeInput {
                body: &answer.body,
                format,
                timestamp,
                histograms: target.histograms,
                target: &target.labels,
                typed,
            };
            let (appended, result) = append(&scraped, &job, cache);
            let error = result.err().map(|error| {
                match error {
                    AppendError::SampleLimit => metrics.sample_limit.inc(),
                    AppendError::BucketLimit => metrics.bucket_limit.inc(),
                    AppendError::LabelLimit(_) => metrics.label_limit.inc(),
                    _ => 0,
                };
                error.to_string()
            });
            (appended, error)
        };
        if answer.body.len() <= INLINE_BYTES {
            return Ok(read(&mut self.cache, &self.target, &answer));
        }
        let huge = answer.body.len() > HUGE_BYTES;
        let slots = if huge { &self.shared.huge_slots } else { &self.shared.parse_slots };
        let _slot = slots.acquire().await.map_err(|e| e.to_string())?;
        let mut cache = std::mem::take(&mut self.cache);
        let target = Arc::clone(&self.target);
        let work = tokio::task::spawn_blocking(move || {
            let outcome = read(&mut cache, &target, &answer);
            (cache, outcome)
        });
        let (cache, outcome) = match work.await {
            Ok((cache, outcome)) => (cache, Ok(outcome)),
            Err(error) => (self.labels.cache(), Err(format!("internal error: {error}"))),
        };
        self.cache = cache;
        outcome
    }

    /// What the targets page says of samples that were not stored, `sent` of them to the sink and others `left_out` before
    /// (repeated, too far ahead); empty when none is lost. The log says it when the reasons change. Exemplars do not count:
    /// targets give old ones again and again.
    fn lost_samples(&mut self, written: WriteReport, sent: u64, left_out: (u64, u64)) -> String {
        let (mut rejected, mut texts) = (written.rejected, written.first_reasons);
        for (reason, count, text) in [
            (RejectReason::DuplicateTimestamp, left_out.0, "a series appears more than once in the scrape"),
            (RejectReason::TooFarAhead, left_out.1, "a timestamp is more than 10 minutes ahead"),
        ] {
            if count > 0 {
                *rejected.entry(reason).or_default() += count;
                texts.push(text.into());
            }
        }
        rejected.retain(|reason, _| !reason.is_of_exemplars());
        let reasons: Vec<RejectReason> = rejected.keys().copied().collect();
        let changed = std::mem::replace(&mut self.lost, reasons.clone()) != reasons;
        if reasons.is_empty() {
            return String::new();
        }
        let (lost, all) = (rejected.values().sum::<u64>(), sent + left_out.0 + left_out.1);
        let names: Vec<&str> = reasons.iter().map(|reason| reason.as_str()).collect();
        let first = texts.iter().find(|text| !text.starts_with("exemplar")).map_or("", String::as_str);
        let colon = if first.is_empty() { "" } else { ": " };
        let text = format!("{lost} of {all} samples were not stored ({}){colon}{first}", names.join(", "));
        if changed {
            tracing::warn!(job = %self.pool.name, url = %self.target.shown_url(), "{text}");
        }
        text
    }
}

/// Whether the same exposed text gives the same labels under both configurations.
fn same_labels(a: &JobConfig, b: &JobConfig) -> bool {
    (a.honor_labels, a.name_scheme, &a.metric_relabel) == (b.honor_labels, b.name_scheme, &b.metric_relabel)
        && (a.label_limit, a.label_name_length_limit, a.label_value_length_limit)
            == (b.label_limit, b.label_name_length_limit, b.label_value_length_limit)
}

fn headers(job: &JobConfig, timeout: Duration) -> Result<Vec<(HeaderName, HeaderValue)>, String> {
    let value = |text: &str| HeaderValue::from_str(text).map_err(|e| e.to_string());
    Ok(vec![
        (ACCEPT, value(&accept_header(&job.protocols, job.escaping.as_str()))?),
        (ACCEPT_ENCODING, HeaderValue::from_static(if job.enable_compression { "gzip" } else { "identity" })),
        (
            HeaderName::from_static("x-prometheus-scrape-timeout-seconds"),
            value(&model::number::format_float(timeout.as_secs_f64()))?,
        ),
    ])
}

#[cfg(test)]
mod tests;
