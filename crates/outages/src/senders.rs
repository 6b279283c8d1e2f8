//! Observes writes, to learn which tenants have senders and whether a backlog is arriving.
//!
//! Senders have no reliable identity, so the series stand in for them. A backlog is arriving while
//! a series gets samples that were stamped since the outage began, are late, and are less late than
//! its previous ones. Times are in ms.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use model::seam::{BatchSeries, BoxFuture, SampleSink, WriteBatch, WriteOrigin, WriteReport};
use model::{Failure, LabelsBuilder, TenantId};
use parking_lot::{Mutex, RwLock};

use crate::Tracker;
use crate::records::{self, BACKLOG_PREFIX, Backlog, backlog_key, senders_key};
use crate::waits::{BACKLOG_SILENCE, RETRY_TIME, SENDERS_RECORD_INTERVAL};

/// The time that a sample of a healthy sender may take to arrive.
const DELIVERY_TIME: i64 = 15_000;
/// The smallest gain on the clock that is no jitter. Prometheus sends a batch at least this often.
const SMALLEST_GAIN: i64 = 5_000;
/// The number of series whose delay a node remembers.
const MAX_SERIES: usize = 100_000;

/// What this node has seen of senders, and has yet to record.
#[derive(Default)]
pub(crate) struct Senders {
    seen_at: RwLock<HashMap<TenantId, i64>>,
    unrecorded: Mutex<BTreeMap<TenantId, i64>>,
    /// The smallest delay of some late series, by a hash of their outage, tenant and labels.
    delays: Mutex<HashMap<u64, i64>>,
    gains: Mutex<BTreeMap<TenantId, Backlog>>,
}

/// The newest sample of a late series.
struct LateSample {
    series: u64,
    delay: i64,
    /// Whether the sample starts a backlog even if its series has no previous delay.
    is_first_retry: bool,
    backlog: Backlog,
}

struct ObservingSink {
    tracker: Arc<Tracker>,
    inner: Arc<dyn SampleSink>,
}

impl SampleSink for ObservingSink {
    fn write(&self, batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        let (tracker, now) = (&self.tracker, self.tracker.clock.now_ms());
        let is_new_sender = batch.effective_write_origin() == WriteOrigin::External
            && (tracker.senders.seen_at.read().get(&batch.tenant))
                .is_none_or(|at| (now - at).abs() > SENDERS_RECORD_INTERVAL / 4);
        let late = (tracker.is_recovering.load(Ordering::Relaxed) && !batch.backfill)
            .then(|| tracker.find_late_sample(&batch, now))
            .flatten();
        if !is_new_sender && late.is_none() {
            return self.inner.write(batch);
        }

        let tenant = batch.tenant.clone();
        let write = self.inner.write(batch);
        Box::pin(async move {
            let report = write.await?;
            if is_new_sender {
                tracker.senders.seen_at.write().insert(tenant.clone(), now);
                tracker
                    .senders
                    .unrecorded
                    .lock()
                    .insert(tenant.clone(), now);
            }
            if let Some(late) = late {
                tracker
                    .senders
                    .note_late_sample(tenant, late, tracker.clock.now_ms());
            }
            Ok(report)
        })
    }
}

fn newest_timestamp(batch: &WriteBatch, series: &BatchSeries) -> Option<i64> {
    let last = |range: &std::ops::Range<u32>| range.clone().next_back().map(|it| it as usize);
    let float = last(&series.samples).and_then(|it| Some(batch.samples.get(it)?.timestamp));
    float.max(last(&series.histograms).and_then(|it| Some(batch.histograms.get(it)?.0)))
}

fn describe_target(batch: &WriteBatch, series: &BatchSeries) -> String {
    // The write reports invalid labels.
    let labels = batch
        .series_labels(series, &mut LabelsBuilder::new())
        .unwrap_or_default();
    let pairs = labels
        .iter()
        .filter(|(name, _)| ["cluster", "job", "instance"].contains(name));
    let pairs =
        pairs.map(|(name, value)| format!("{name}={:?}", model::text::truncate_for_message(value)));
    format!("{{{}}}", Vec::from_iter(pairs).join(", "))
}

impl Senders {
    fn note_late_sample(&self, tenant: TenantId, late: LateSample, now: i64) {
        let mut delays = self.delays.lock();
        if delays.len() >= MAX_SERIES {
            delays.clear();
        }
        let previous = delays.get(&late.series).copied();
        let has_gained = previous.is_some_and(|it| late.delay < it - SMALLEST_GAIN);
        if has_gained || previous.is_none() {
            delays.insert(late.series, late.delay);
        }
        if has_gained || previous.is_none() && late.is_first_retry {
            let backlog = Backlog {
                gained_at: now,
                ..late.backlog
            };
            self.gains.lock().insert(tenant, backlog);
        }
    }

    pub(crate) fn forget_delays(&self) {
        *self.delays.lock() = HashMap::new();
    }
}

impl Tracker {
    /// Wraps the sink of received or scraped samples. The output of rules must bypass the wrapper.
    pub fn observe_writes(self: &Arc<Self>, inner: Arc<dyn SampleSink>) -> Arc<dyn SampleSink> {
        let tracker = Arc::clone(self);
        Arc::new(ObservingSink { tracker, inner })
    }

    /// Returns one late sample of `batch` that may belong to the backlog of an outage.
    fn find_late_sample(&self, batch: &WriteBatch, now: i64) -> Option<LateSample> {
        let late = batch.series.iter().filter_map(|series| {
            let timestamp = newest_timestamp(batch, series)?;
            (timestamp < now - DELIVERY_TIME).then_some((series, timestamp))
        });
        late.clone().next()?;

        let outages = self.known_outages(&batch.tenant, now);
        let awaited = Vec::from_iter(outages.iter().filter(|it| now <= it.complete_at()));
        let (since, deadline) = match awaited.first().zip(awaited.last()) {
            Some((first, last)) => (
                first.start,
                last.deadline.min(now.saturating_add(self.timeout)),
            ),
            // The timeout has passed, or this node was cut off and has not seen the outage.
            None => (self.read_arriving_backlog(&batch.tenant, now))
                .map(|it| (it.since, it.deadline))?,
        };
        let hashed = late
            .filter(|(_, timestamp)| *timestamp > since)
            .map(|(series, timestamp)| {
                let mut hasher = DefaultHasher::new();
                (since, batch.tenant.as_str(), batch.raw_label_bytes(series)).hash(&mut hasher);
                (hasher.finish(), series, timestamp)
            });
        // The series with the lowest hash is likely to be chosen from its next batch too.
        let (hash, series, timestamp) = hashed.min_by_key(|(hash, ..)| *hash)?;
        let is_retry_time = |end: i64| timestamp <= end && now <= end + RETRY_TIME;
        Some(LateSample {
            series: hash,
            delay: now - timestamp,
            is_first_retry: awaited.iter().any(|it| it.end.is_some_and(is_retry_time)),
            backlog: Backlog {
                since,
                gained_at: now,
                deadline,
                target: describe_target(batch, series),
            },
        })
    }

    /// Returns the backlog of `tenant` if it is still arriving, and no operator has ended its wait.
    fn read_arriving_backlog(&self, tenant: &TenantId, now: i64) -> Option<Backlog> {
        let facts = self.read_tenant_facts(tenant);
        let is_arriving =
            |it: &Backlog| now < it.gained_at + BACKLOG_SILENCE && facts.ended_at < Some(it.since);
        facts.backlog.clone().filter(is_arriving)
    }

    /// Returns a late target of each tenant whose backlog is still arriving after the timeout.
    pub(crate) fn find_overdue_senders(
        &self,
        now: i64,
    ) -> Result<BTreeMap<String, BTreeSet<String>>, Failure> {
        let mut by_tenant = BTreeMap::new();
        if self.is_recovering.load(Ordering::Relaxed) && self.timeout > 0 {
            for (key, value) in self.records.list_prefix(BACKLOG_PREFIX)? {
                let backlog: Backlog = records::decode(&key, &value)?;
                if backlog.deadline < backlog.gained_at && now < backlog.gained_at + BACKLOG_SILENCE
                {
                    by_tenant.insert(
                        key[BACKLOG_PREFIX.len()..].to_owned(),
                        [backlog.target].into(),
                    );
                }
            }
        }
        Ok(by_tenant)
    }

    /// Whether the backlog of any tenant is arriving.
    pub(crate) fn is_any_backlog_arriving(&self, now: i64) -> bool {
        let is_arriving = |(key, value): &(String, Vec<u8>)| {
            records::decode(key, value)
                .is_ok_and(|it: Backlog| now < it.gained_at + BACKLOG_SILENCE)
        };
        // `find_overdue_senders` reports the errors.
        (self.records.list_prefix(BACKLOG_PREFIX)).is_ok_and(|it| it.iter().any(is_arriving))
    }

    /// Records what this node has seen of senders, unless the records say nearly the same.
    pub(crate) async fn record_senders(&self) {
        let (records, senders) = (&*self.records, &self.senders);
        let gains = std::mem::take(&mut *senders.gains.lock());
        let gains = gains.into_iter().map(|(tenant, backlog)| async move {
            let key = backlog_key(&tenant);
            let is_recorded = records::read(records, &key, None).is_some_and(|it: Backlog| {
                it.since == backlog.since && backlog.gained_at < it.gained_at + SMALLEST_GAIN
            });
            if !is_recorded && !records::write(records, &key, &backlog).await {
                senders.gains.lock().entry(tenant).or_insert(backlog);
            }
        });
        let seen = std::mem::take(&mut *senders.unrecorded.lock());
        let seen = seen.into_iter().map(|(tenant, at)| async move {
            let key = senders_key(&tenant);
            let is_recorded =
                records::read(records, &key, None) > Some(at - SENDERS_RECORD_INTERVAL);
            if !is_recorded && !records::write(records, &key, &at).await {
                senders.unrecorded.lock().entry(tenant).or_insert(at);
            }
        });
        futures::join!(
            futures::future::join_all(gains),
            futures::future::join_all(seen)
        );
    }
}
