//! The scrape loop of one target: waits for its offset, scrapes at every interval, and marks the
//! target's series stale after its removal.
//!
//! A failed scrape writes only the report series, with `up` 0. The batch counts as a complete
//! scrape, so the shard's leader marks the other series stale. A removed target writes an empty
//! complete batch (its end marker) after a delay, unless it has come back. At shutdown, and when
//! another node takes the target over, nothing is written.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use formats::negotiate::{build_scrape_accept_header, detect_scrape_format};
use futures::FutureExt as _;
use http::header::{ACCEPT, ACCEPT_ENCODING};
use http::{HeaderName, HeaderValue};
use http_client::{FetchError, FetchRequest, FetchResponse, Url};
use model::MetricMetadata;
use model::seam::{FencingToken, RejectReason, ScrapeMark, WriteReport};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::append::{AppendError, AppendStats, ScrapeInput, Skipped, parse_scrape_into_samples};
use crate::buffer::{Delivery, store_and_forward_scraped_samples};
use crate::cache::SeriesCache;
use crate::config::{DEFAULT_BODY_LIMIT, JobConfig};
use crate::job::{JobRuntime, PoolShared};
use crate::metrics::GaugeShare;
use crate::report::{
    ExtraReport, Report, ReportLabels, build_scrape_batch, build_target_staleness_batch,
};
use crate::schedule::Schedule;
use crate::self_scrape::{OwnMetrics, SelfScrapeResponse};
use crate::sharding::{HANDOVER_DELAY_MS, OwnedSince, Ownership, scrape_job_id};
use crate::shared::Shared;
use crate::target::Target;

/// Bodies up to this size are parsed inline (about a millisecond); larger ones on a blocking
/// thread.
const INLINE_BYTES: usize = 128 << 10;
/// Each node parses only one scrape body over this size, in bytes, at a time.
const HUGE_BYTES: usize = 4 << 20;

/// The maximum time between the ticks at which finished scrapes are written to storage together, so
/// that they share the cost of a log entry, its disk write and the thread wake-ups.
const MAX_WRITE_TICK_INTERVAL: Duration = Duration::from_secs(1);

/// The body limit in bytes while a target is in backoff for oversized bodies. Most targets expose
/// less.
const BACKOFF_BODY_LIMIT: u64 = 1 << 20;
/// The initial backoff after an oversized body: the number of scrapes until the body is read up to
/// the job's full limit again.
const INITIAL_BACKOFF_SCRAPES: u32 = 8;
/// The maximum backoff for oversized bodies: the number of scrapes between two attempts to read the
/// whole body.
const MAX_BACKOFF_SCRAPES: u32 = 32;

/// The backoff for a target whose bodies exceed the limit, or are large and time out. Reading such
/// a body at every scrape would harm the scrapes of other targets, so it is read in full only
/// occasionally. In between, a scrape fails as soon as the body exceeds `BACKOFF_BODY_LIMIT`.
#[derive(Debug, Default)]
struct OversizeBackoff {
    /// The number of consecutive scrapes that timed out while reading a large body.
    timeouts: u32,
    /// The number of scrapes between two attempts to read the whole body; 0 if there is no backoff.
    backoff_scrapes: u32,
    /// The number of scrapes left until the next attempt to read the whole body.
    remaining_scrapes: u32,
    /// The error of the last attempt to read the whole body, which is reported again during the
    /// backoff.
    last_error: String,
}

impl OversizeBackoff {
    /// Returns the body limit for the next scrape, given the job's `limit`.
    fn effective_body_limit(&self, limit: u64) -> u64 {
        if self.remaining_scrapes > 0 {
            limit.min(BACKOFF_BODY_LIMIT)
        } else {
            limit
        }
    }

    /// Returns whether the target is in backoff, so that its body is likely to be too large again.
    fn is_backing_off(&self) -> bool {
        self.backoff_scrapes > 0
    }

    /// Records a failed scrape request and returns the error message to report. A single timeout
    /// while reading a large body does not start the backoff for oversized bodies, since the
    /// network may have stalled.
    fn record_failed_fetch(&mut self, error: &FetchError) -> String {
        let too_large = matches!(error, FetchError::TooLarge);
        let timed_out = matches!(error, FetchError::Timeout { read, .. } if self.is_backing_off() || *read > BACKOFF_BODY_LIMIT);

        if too_large && self.remaining_scrapes > 0 {
            self.remaining_scrapes -= 1;
            return self.last_error.clone();
        }

        if too_large || timed_out {
            self.timeouts += u32::from(timed_out);
            self.last_error = error.to_string();
            self.backoff_scrapes = match self.backoff_scrapes {
                0 if too_large => INITIAL_BACKOFF_SCRAPES,
                0 => u32::from(self.timeouts > 1),
                scrapes => (scrapes * 2).min(MAX_BACKOFF_SCRAPES),
            };
            self.remaining_scrapes = self.backoff_scrapes;
        }
        error.to_string()
    }
}

/// The result of a target's last scrape.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    /// The start time of the last scrape in milliseconds; 0 before the first scrape.
    pub(crate) last_scrape_ms: i64,
    /// The duration of the last scrape in seconds.
    pub(crate) duration: f64,
    /// The number of samples in the last successful scrape; `None` before the first.
    pub(crate) samples: Option<u64>,
    /// The error of the last scrape; empty if it succeeded.
    pub(crate) error: String,
    /// Describes the samples of a successful scrape that were not stored; empty if all were.
    pub(crate) warning: String,
    /// The metadata of the target's metric families, sorted by family name.
    pub(crate) metadata: Vec<Arc<MetricMetadata>>,
}

/// The task that scrapes one target at every interval.
pub(crate) struct TargetLoop {
    pub(crate) shared: Arc<Shared>,
    pub(crate) pool: Arc<PoolShared>,
    pub(crate) target: Arc<Target>,
    pub(crate) health: Arc<Mutex<Health>>,
    /// The period during which this node owns the target.
    pub(crate) ownership: Arc<OwnershipPeriod>,
    /// A token that is cancelled when the target is removed, which ends the scrape loop.
    pub(crate) stop: CancellationToken,
}

/// The period during which this node owns a target, and the epoch under which it writes the
/// samples.
#[derive(Debug)]
pub(crate) struct OwnershipPeriod {
    /// The bucket (group of scrape targets) through which the target is assigned to a node; `None`
    /// if no other node can scrape the target.
    bucket: Option<u16>,
    from: i64,
    epoch: AtomicU64,
    until: AtomicI64,
}

impl OwnershipPeriod {
    /// Creates the ownership period of a node-local target, which has no start and no end.
    pub(crate) fn for_node_local_target() -> Self {
        Self::new(
            None,
            OwnedSince {
                epoch: 0,
                from: i64::MIN,
            },
        )
    }

    /// Creates an open-ended period in which this node owns a scrape target. `since` gives the
    /// start time and the ownership epoch, with which shards reject writes of earlier owners.
    pub(crate) fn new(bucket: Option<u16>, since: OwnedSince) -> Self {
        let epoch = AtomicU64::new(since.epoch);
        let until = AtomicI64::new(i64::MAX);
        Self {
            bucket,
            from: since.from,
            epoch,
            until,
        }
    }

    /// Updates the ownership epoch after the target's sharding bucket was reassigned but stayed on
    /// this node.
    pub(crate) fn update_ownership_epoch(&self, since: OwnedSince) {
        self.epoch.store(since.epoch, Ordering::Relaxed);
    }

    /// Ends this node's ownership of the scrape target at `from` (in milliseconds), when another
    /// node takes over. The end is at most `HANDOVER_DELAY_MS` after `now`, so that another node's
    /// clock that is far ahead cannot keep the target on this node.
    pub(crate) fn end_ownership_at(&self, from: i64, now: i64) {
        self.until.store(
            from.min(now.saturating_add(HANDOVER_DELAY_MS)),
            Ordering::Relaxed,
        );
    }

    /// Returns whether the scrape scheduled for `due` belongs to another node.
    fn has_ownership_ended_by(&self, due: i64) -> bool {
        due >= self.until.load(Ordering::Relaxed)
    }

    fn fencing_token(&self, due: i64) -> Option<FencingToken> {
        let epoch = self.epoch.load(Ordering::Relaxed);
        self.bucket
            .map(|bucket| FencingToken { bucket, epoch, due })
    }
}

impl TargetLoop {
    /// Scrapes until the target is removed or another node owns it. At shutdown, the future is
    /// dropped at any await point.
    pub(crate) async fn run_scrape_loop(self) {
        let clock = &self.shared.clock;
        let schedule = Schedule::new(
            self.target.interval,
            self.target.key,
            self.shared.scrape_offset_seed(self.ownership.bucket),
        );
        let mut next = schedule.first_scrape_at_or_after(self.ownership.from.max(clock.now_ms()));
        let mut scraper = match Scraper::new(&self) {
            Ok(scraper) => scraper,
            Err(error) => {
                self.health.lock().error = error;
                return;
            }
        };

        // If the target can move between nodes, its series must be marked stale on its removal even
        // if this loop never scrapes it, because another node may have scraped it before.
        let mut needs_end_marker = self.ownership.bucket.is_some();
        let intervals = self.shared.metrics.interval_lengths(self.target.interval);
        let mut last_started = None;
        let mut earliest = next;
        loop {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => break,
                () = sleep_until(&self.shared, next) => {}
            }

            let now = clock.now_ms();
            let due = schedule.scheduled_scrape_time_for(now);
            // Start no scrape after ownership has ended or during a shutdown. A shutdown waits only
            // for scrapes that are being stored, so a new one would be cancelled.
            if self.ownership.has_ownership_ended_by(due) || self.shared.pending_writes.is_closed()
            {
                return;
            }

            if schedule.must_wait_for(earliest, now) {
                next = earliest;
                continue;
            }
            earliest = schedule.first_scrape_at_or_after(due + 1);

            let started = clock.monotonic_time();
            if let Some(last) = last_started.replace(started) {
                intervals.observe(started.saturating_sub(last).as_secs_f64());
            }

            let timestamp = schedule.aligned_scrape_timestamp(now);
            let token = self.ownership.fencing_token(due);
            let scrape = std::panic::AssertUnwindSafe(scraper.scrape_and_store(timestamp, token))
                .catch_unwind()
                .await;
            (needs_end_marker, next) = (true, schedule.next_scrape_time(due, clock.now_ms()));
            if scrape.is_err() {
                self.shared.metrics.failures.inc();
                tracing::error!(job = %self.pool.name, url = %self.target.redacted_url(), "a scrape panicked; its cache is dropped");
                self.health.lock().error = "internal error: the scrape panicked".into();
                scraper.cache = scraper.new_series_cache();
            }
        }

        if needs_end_marker {
            mark_removed_target_stale(
                &self.shared,
                &self.pool.name,
                &self.target,
                self.ownership.bucket,
            )
            .await;
        }
    }
}

/// Sleeps until the wall clock reaches `deadline_ms`.
async fn sleep_until(shared: &Shared, deadline_ms: i64) {
    tokio::time::sleep(Duration::from_millis(
        (deadline_ms - shared.clock.now_ms()).max(0).unsigned_abs(),
    ))
    .await;
}

/// Marks the series of a removed target of `job` stale by writing an empty scrape. As in
/// Prometheus, it first waits a little over two scrape intervals, since the target may come back.
/// If the target is in a `bucket` (a group of targets assigned to one node), only the node that
/// owns the bucket by then writes.
pub(crate) async fn mark_removed_target_stale(
    shared: &Arc<Shared>,
    job: &str,
    target: &Target,
    bucket: Option<u16>,
) {
    let interval = target.interval;
    let schedule = Schedule::new(interval, target.key, shared.scrape_offset_seed(bucket));
    sleep_until(
        shared,
        schedule.first_scrape_at_or_after(
            schedule.scheduled_scrape_time_for(shared.clock.now_ms()) + 1,
        ),
    )
    .await;
    let timestamp = shared.clock.now_ms();
    tokio::time::sleep(interval + interval / 10).await;
    if shared.is_target_active(target.id) {
        return;
    }

    let token = match bucket.map(|bucket| {
        (
            bucket,
            shared
                .share
                .owned_buckets()
                .target_ownership(scrape_job_id(job), bucket),
        )
    }) {
        None => None,
        Some((bucket, Ownership::Local(since))) => Some(FencingToken {
            bucket,
            epoch: since.epoch,
            due: timestamp,
        }),
        Some((_, Ownership::Pending | Ownership::Remote(_))) => return,
    };

    let mark = ScrapeMark {
        target: target.id,
        timestamp,
    };
    store_and_forward_scraped_samples(
        shared,
        target.id,
        build_target_staleness_batch(&shared.options.tenant, mark, token),
        interval,
    )
    .await;
}

/// The state of one target that is kept between scrapes.
pub(crate) struct Scraper {
    shared: Arc<Shared>,
    pool: Arc<PoolShared>,
    target: Arc<Target>,
    health: Arc<Mutex<Health>>,
    runtime: Arc<JobRuntime>,
    /// The scrape URL, or the error from parsing it.
    url: Result<Url, String>,
    headers: Vec<(HeaderName, HeaderValue)>,
    report_labels: ReportLabels,
    cache: SeriesCache,
    oversize_backoff: OversizeBackoff,
    /// The reasons why samples of the last scrape were rejected. A change is logged.
    last_reject_reasons: Vec<RejectReason>,
    /// This target's part of the job's number of metadata entries.
    metadata_entries: GaugeShare,
}

/// The parsed samples or the error of one fetch, and the size of the body.
struct ScrapeOutcome {
    appended: AppendStats,
    error: Option<String>,
    body_bytes: f64,
}

impl Scraper {
    /// Creates a scraper with an empty cache. Fails if the target's labels are unusable.
    pub(crate) fn new(target_loop: &TargetLoop) -> Result<Self, String> {
        let runtime = target_loop.pool.runtime.load_full();
        let report_labels =
            ReportLabels::new(&target_loop.target.labels).map_err(|e| e.to_string())?;
        Ok(Self {
            shared: Arc::clone(&target_loop.shared),
            pool: Arc::clone(&target_loop.pool),
            target: Arc::clone(&target_loop.target),
            health: Arc::clone(&target_loop.health),
            url: Url::parse(&target_loop.target.url),
            headers: build_scrape_request_headers(&runtime.job, target_loop.target.timeout)?,
            cache: report_labels.new_series_cache(&target_loop.shared.options.series_budget),
            report_labels,
            oversize_backoff: OversizeBackoff::default(),
            last_reject_reasons: Vec::new(),
            metadata_entries: GaugeShare::new(&target_loop.pool.metadata_entries),
            runtime,
        })
    }

    fn new_series_cache(&self) -> SeriesCache {
        (self.report_labels).new_series_cache(&self.shared.options.series_budget)
    }

    /// Performs one scrape: fetches and parses the body, adds the report series such as `up`, and
    /// writes the batch. The fencing `token` is set if other nodes could own the target.
    pub(crate) async fn scrape_and_store(&mut self, timestamp: i64, token: Option<FencingToken>) {
        self.apply_reloaded_config();
        let shared = Arc::clone(&self.shared);
        let started = shared.clock.monotonic_time();
        let mut outcome = self.fetch_and_parse_scrape(timestamp).await;
        let duration = (shared.clock.monotonic_time() - started).as_secs_f64();

        shared.metrics.scrapes.inc();
        shared.metrics.duration.observe(duration);
        let skipped = match outcome.error {
            None => outcome.appended.skipped(),
            Some(_) => Skipped::default(),
        };
        shared.metrics.duplicates.inc_by(skipped.duplicates);
        shared.metrics.out_of_bounds.inc_by(skipped.out_of_bounds);
        shared.metrics.rejected.inc_by(skipped.total());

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
            *error = self.target.redact_error(error, job);
            shared.metrics.failures.inc();
            tracing::debug!(job = %self.pool.name, url = %self.target.redacted_url(), %error, "scrape failed");
            outcome.appended = AppendStats::default();
        }

        let cached_body = outcome.appended.cached_body.take();
        {
            let mut health = self.health.lock();
            (health.last_scrape_ms, health.duration) = (timestamp, duration);
            health.samples = if report.up {
                Some(report.scraped)
            } else {
                health.samples
            };
            health.error = outcome.error.take().unwrap_or_default();
        }

        let mark = ScrapeMark {
            target: self.target.id,
            timestamp,
        };
        let mut batch = build_scrape_batch(
            &shared.options.tenant,
            (mark, token),
            self.cache.label_bytes(),
            outcome.appended,
            &self.report_labels,
            &report,
        );
        if report.up {
            batch.metadata = self.cache.take_unsent_metadata(&self.pool.metadata_pool);
        }

        if let Some(cached_body) = cached_body {
            self.cache
                .save_scrape_for_fast_parsing(cached_body, &batch.series);
        }
        // Call `finish_scrape` only after the write batch is built: it may evict series from the
        // scrape cache, which moves the label bytes that the batch refers to.
        if self.cache.finish_scrape(report.up) {
            shared.metrics.cache_flushes.inc();
        }
        if !batch.metadata.is_empty()
            || self.health.lock().metadata.len() != self.cache.metadata_family_count()
        {
            let metadata = self.cache.all_metadata();
            self.metadata_entries.set(metadata.len());
            self.health.lock().metadata = metadata;
        }

        let sent = (batch.samples.len() + batch.histograms.len()) as u64;
        let _storing = shared.pending_writes.token();
        self.wait_for_batched_write_time().await;
        let warning = match store_and_forward_scraped_samples(
            &shared,
            self.target.id,
            batch,
            self.target.interval,
        )
        .await
        {
            Delivery::Stored(written) => {
                // Series that were rejected by the series limit may have lost their metadata
                // too, so send it again.
                if written.rejected.contains_key(&RejectReason::SeriesLimit) {
                    self.cache.mark_metadata_unsent();
                }
                self.report_rejected_samples(*written, sent, skipped)
            }
            Delivery::Buffered(reason) => {
                format!("the scrape is held until it can be stored: {reason}")
            }
            Delivery::Fenced => {
                self.cache.mark_metadata_unsent();
                "nothing of the scrape was stored: another node has the target now".to_owned()
            }
            Delivery::Dropped(reason) => {
                self.cache.mark_metadata_unsent();
                format!("nothing of the scrape was stored: {reason}")
            }
        };
        self.health.lock().warning = warning;
    }

    /// Waits for the next periodic tick at which the finished scrapes of all targets are written
    /// together.
    async fn wait_for_batched_write_time(&self) {
        let tick_ms = MAX_WRITE_TICK_INTERVAL
            .min(self.target.interval / 15)
            .as_millis()
            .max(1) as i64;
        let remaining_ms = tick_ms - self.shared.clock.now_ms().rem_euclid(tick_ms);
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(remaining_ms.unsigned_abs())) => {}
            () = self.shared.draining.cancelled() => {}
        }
    }

    /// Switches to the job's new configuration after a reload. Resets the cache if the series
    /// labels may differ.
    fn apply_reloaded_config(&mut self) {
        let runtime = self.pool.runtime.load_full();
        if Arc::ptr_eq(&runtime, &self.runtime) {
            return;
        }

        self.cache.force_full_parse_of_next_scrape();
        if !scrape_configs_yield_same_series_labels(&runtime.job, &self.runtime.job) {
            self.cache = self.new_series_cache();
        }
        if runtime.job.body_size_limit != self.runtime.job.body_size_limit {
            self.oversize_backoff = OversizeBackoff::default();
        }

        match build_scrape_request_headers(&runtime.job, self.target.timeout) {
            Ok(headers) => self.headers = headers,
            Err(error) => {
                tracing::warn!(job = %self.pool.name, %error, "failed to build the headers of a scrape")
            }
        }
        self.runtime = runtime;
    }

    async fn fetch_and_parse_scrape(&mut self, timestamp: i64) -> ScrapeOutcome {
        let failed = |error: String, body_bytes: f64| ScrapeOutcome {
            appended: AppendStats::default(),
            error: Some(error),
            body_bytes,
        };

        if let Some(error) = self
            .target
            .unsupported_reason
            .clone()
            .or_else(|| self.pool.job_wide_scrape_error())
        {
            return failed(error, 0.0);
        }
        let url = match &self.url {
            Ok(url) => url,
            Err(error) => return failed(format!("the address cannot be scraped: {error}"), 0.0),
        };

        let job = Arc::clone(&self.runtime.job);
        let body_limit = if job.body_size_limit == 0 {
            DEFAULT_BODY_LIMIT
        } else {
            job.body_size_limit
        };
        let fetch = FetchRequest {
            url,
            headers: &self.headers,
            body_limit: self.oversize_backoff.effective_body_limit(body_limit),
            paced: self.oversize_backoff.is_backing_off(),
            timeout: self.target.timeout,
        };
        let fetched = match self.shared.options.own_metrics.as_ref().filter(|_| job.own) {
            Some(own_metrics) => self.fetch_own_metrics(own_metrics),
            None => self.runtime.client.fetch(&fetch).await,
        };

        let response = match fetched {
            Ok(response) => {
                self.oversize_backoff = OversizeBackoff::default();
                response
            }
            Err(error) => {
                let too_large = matches!(error, FetchError::TooLarge);
                let mut message = self.oversize_backoff.record_failed_fetch(&error);
                if too_large && job.body_size_limit == 0 {
                    message.push_str(&format!(
                        ": {} MiB when the job sets no body_size_limit",
                        DEFAULT_BODY_LIMIT >> 20
                    ));
                }
                self.shared.metrics.body_limit.inc_by(u64::from(too_large));
                return failed(message, if too_large { -1.0 } else { 0.0 });
            }
        };

        let body_bytes = response.body.len() as f64;
        match self.parse_scrape_response(response, timestamp, job).await {
            Ok((appended, error)) => ScrapeOutcome {
                appended,
                error,
                body_bytes,
            },
            Err(error) => failed(error, body_bytes),
        }
    }

    /// Scrapes this node's `/metrics` in-process.
    fn fetch_own_metrics(&self, own_metrics: &OwnMetrics) -> Result<FetchResponse, FetchError> {
        let accept = self.headers.iter().find(|(name, _)| name == ACCEPT);
        let accept = accept
            .and_then(|(_, value)| value.to_str().ok())
            .unwrap_or("");
        let SelfScrapeResponse { content_type, body } = own_metrics
            .render_response(accept)
            .map_err(FetchError::SelfScrape)?;
        Ok(FetchResponse::from_local_body(content_type, body))
    }

    /// Parses a body: inline if it is small, otherwise on a blocking thread so that it does not
    /// delay other targets.
    async fn parse_scrape_response(
        &mut self,
        response: FetchResponse,
        timestamp: i64,
        job: Arc<JobConfig>,
    ) -> Result<(AppendStats, Option<String>), String> {
        if response.body.is_empty() {
            // An empty body is a complete scrape without series.
            self.cache.begin_scrape();
            return Ok((AppendStats::default(), None));
        }

        let (format, warning) = detect_scrape_format(&response.content_type, job.fallback_protocol)
            .map_err(|e| e.to_string())?;
        if let Some(warning) = warning {
            tracing::debug!(job = %self.pool.name, url = %self.target.redacted_url(), %warning, "unusual content type");
        }

        let metrics = self.shared.metrics.clone();
        let features = self.shared.options.features;
        let parse = move |cache: &mut SeriesCache, target: &Target, response: &FetchResponse| {
            let input = ScrapeInput {
                body: &response.body,
                format,
                timestamp,
                histograms: target.histograms,
                target: &target.labels,
                features,
            };
            let (appended, result) = parse_scrape_into_samples(&input, &job, cache);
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

        if response.body.len() <= INLINE_BYTES {
            return Ok(parse(&mut self.cache, &self.target, &response));
        }

        let is_huge = response.body.len() > HUGE_BYTES;
        let permits = if is_huge {
            &self.shared.huge_parse_permits
        } else {
            &self.shared.large_parse_permits
        };
        let _permit = permits.acquire().await.map_err(|e| e.to_string())?;
        let mut cache = std::mem::take(&mut self.cache);
        let target = Arc::clone(&self.target);
        let work = tokio::task::spawn_blocking(move || {
            let outcome = parse(&mut cache, &target, &response);
            (cache, outcome)
        });

        let (cache, outcome) = match work.await {
            Ok((cache, outcome)) => (cache, Ok(outcome)),
            Err(error) => (
                self.new_series_cache(),
                Err(format!("internal error: {error}")),
            ),
        };
        self.cache = cache;
        outcome
    }

    /// Returns the warning for the targets page about samples that were not stored; empty if all
    /// were. `sent` samples went to the sink, and `skipped` counts those skipped before. Logs the warning when the reasons change. Exemplars are
    /// ignored, since targets keep exposing old ones.
    fn report_rejected_samples(
        &mut self,
        written: WriteReport,
        sent: u64,
        skipped: Skipped,
    ) -> String {
        let mut rejected = written.rejected;
        let mut texts = written.first_reasons;
        let no_memory = match skipped.without_memory {
            0 => String::new(),
            _ => format!(
                "the series of all targets have used up the {}MiB that this node has for scraping; give it more memory",
                self.shared.options.series_budget.limit() >> 20
            ),
        };
        for (reason, count, text) in [
            (
                RejectReason::DuplicateTimestamp,
                skipped.duplicates,
                "a series appears more than once in the scrape",
            ),
            (
                RejectReason::TooFarAhead,
                skipped.out_of_bounds,
                "a timestamp is more than 10 minutes ahead",
            ),
            (
                RejectReason::SeriesLimit,
                skipped.without_memory,
                &no_memory,
            ),
        ] {
            if count > 0 {
                *rejected.entry(reason).or_default() += count;
                texts.push(text.into());
            }
        }
        rejected.retain(|reason, _| !reason.is_exemplar_reason());

        let reasons: Vec<RejectReason> = rejected.keys().copied().collect();
        let changed = std::mem::replace(&mut self.last_reject_reasons, reasons.clone()) != reasons;
        if reasons.is_empty() {
            return String::new();
        }

        let lost = rejected.values().sum::<u64>();
        let total = sent + skipped.total();
        let names: Vec<&str> = reasons.iter().map(|reason| reason.as_str()).collect();
        let first = texts
            .iter()
            .find(|text| !text.starts_with("exemplar"))
            .map_or("", String::as_str);
        let colon = if first.is_empty() { "" } else { ": " };
        let text = format!(
            "{lost} of {total} samples were not stored ({}){colon}{first}",
            names.join(", ")
        );
        if changed {
            tracing::warn!(job = %self.pool.name, url = %self.target.redacted_url(), "{text}");
        }
        text
    }
}

/// Returns whether the same exposed text yields the same labels under both configurations.
fn scrape_configs_yield_same_series_labels(a: &JobConfig, b: &JobConfig) -> bool {
    (a.honor_labels, a.name_scheme, &a.metric_relabel)
        == (b.honor_labels, b.name_scheme, &b.metric_relabel)
        && (
            a.label_limit,
            a.label_name_length_limit,
            a.label_value_length_limit,
        ) == (
            b.label_limit,
            b.label_name_length_limit,
            b.label_value_length_limit,
        )
}

fn build_scrape_request_headers(
    job: &JobConfig,
    timeout: Duration,
) -> Result<Vec<(HeaderName, HeaderValue)>, String> {
    let value = |text: &str| HeaderValue::from_str(text).map_err(|e| e.to_string());
    Ok(vec![
        (
            ACCEPT,
            value(&build_scrape_accept_header(
                &job.protocols,
                job.escaping.as_str(),
            ))?,
        ),
        (
            ACCEPT_ENCODING,
            HeaderValue::from_static(if job.enable_compression {
                "gzip"
            } else {
                "identity"
            }),
        ),
        (
            HeaderName::from_static("x-prometheus-scrape-timeout-seconds"),
            value(&model::number::format_float(timeout.as_secs_f64()))?,
        ),
    ])
}

#[cfg(test)]
mod tests;
