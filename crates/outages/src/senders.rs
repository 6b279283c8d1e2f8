//! Observes writes, to learn which tenants have senders and whether a backlog is arriving.
//!
//! A request is as late as its newest sample, because some targets expose old timestamps. A backlog
//! is arriving while a sender's requests were stamped since the outage began, are late, and are less
//! late than its previous ones. Senders have no reliable identity, so a series stands in for each.
//! Times are in ms.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use model::seam::{BatchSeries, BoxFuture, SampleSink, WriteBatch, WriteOrigin, WriteReport};
use model::{Failure, LabelsBuilder, TenantId};
use parking_lot::{Mutex, RwLock};

use crate::Tracker;
use crate::records::{self, BACKLOG_PREFIX, Backlog, SenderKind, backlog_key, senders_key};
use crate::waits::{BACKLOG_SILENCE, RETRY_TIME, SENDERS_RECORD_INTERVAL, find_awaited};

/// The time that a sample of a healthy sender may take to arrive.
const DELIVERY_TIME: i64 = 15_000;
/// The smallest gain on the clock that is no jitter. Prometheus sends a batch at least this often.
const SMALLEST_GAIN: i64 = 5_000;
/// The number of series whose delay a node remembers.
const MAX_SERIES: usize = 100_000;

/// What this node has seen of senders, and has yet to record.
#[derive(Default)]
pub(crate) struct Senders {
    seen_at: RwLock<HashMap<(TenantId, SenderKind), i64>>,
    /// The new values of the records of senders.
    unrecorded: Mutex<BTreeMap<String, i64>>,
    /// The smallest delay of some late series and its time, by a hash of their outage, tenant and labels.
    delays: Mutex<HashMap<u64, (i64, i64)>>,
    gains: Mutex<BTreeMap<TenantId, Backlog>>,
}

struct LateRequest {
    series: u64,
    delay: i64,
    /// Whether the request starts a backlog even if its series has no previous delay.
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
        let kind = match batch.is_remote_write {
            true => SenderKind::RemoteWrite,
            false => SenderKind::Other,
        };
        let sender = (batch.tenant.clone(), kind);
        let is_new_sender = batch.effective_write_origin() == WriteOrigin::External
            && (tracker.senders.seen_at.read().get(&sender))
                .is_none_or(|at| (now - at).abs() > SENDERS_RECORD_INTERVAL / 4);
        let late = (tracker.is_recovering.load(Ordering::Relaxed) && !batch.backfill)
            .then(|| tracker.find_late_request(&batch, now))
            .flatten();
        if !is_new_sender && late.is_none() {
            return self.inner.write(batch);
        }

        let write = self.inner.write(batch);
        Box::pin(async move {
            let (report, senders) = (write.await?, &tracker.senders);
            if is_new_sender {
                let key = senders_key(&sender.0, kind);
                senders.seen_at.write().insert(sender.clone(), now);
                senders.unrecorded.lock().insert(key, now);
            }
            if let Some(late) = late {
                senders.note_late_request(sender.0, late, tracker.clock.now_ms());
            }
            Ok(report)
        })
    }
}

fn newest_timestamp(batch: &WriteBatch) -> Option<i64> {
    let floats = batch.samples.iter().map(|it| it.timestamp);
    floats.chain(batch.histograms.iter().map(|it| it.0)).max()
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
    fn note_late_request(&self, tenant: TenantId, late: LateRequest, now: i64) {
        let mut delays = self.delays.lock();
        if delays.len() >= MAX_SERIES {
            delays.clear();
        }
        let has_gained = match delays.get(&late.series) {
            None => late.is_first_retry,
            Some((delay, _)) if delay - late.delay <= SMALLEST_GAIN => return,
            // Jitter sets records too, but ever more rarely.
            Some((delay, at)) => {
                (delay - late.delay) * BACKLOG_SILENCE >= SMALLEST_GAIN * (now - at)
            }
        };
        delays.insert(late.series, (late.delay, now));
        if has_gained {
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

    /// Returns `batch` as a late request if it may belong to the backlog of an outage.
    fn find_late_request(&self, batch: &WriteBatch, now: i64) -> Option<LateRequest> {
        let timestamp = newest_timestamp(batch).filter(|it| *it < now - DELIVERY_TIME)?;
        let outages = self.known_outages(&batch.tenant, now);
        let awaited = find_awaited(&outages, now);
        let (since, deadline) = match awaited.first().zip(awaited.last()) {
            Some((first, last)) => (
                first.start,
                last.deadline.min(now.saturating_add(self.timeout)),
            ),
            // The timeout has passed, or this node was cut off and has not seen the outage.
            None => (self.read_arriving_backlog(&batch.tenant, now))
                .map(|it| (it.since, it.deadline))?,
        };
        if timestamp <= since {
            return None;
        }
        // Each outage sets senders back.
        let recovered_at = outages.iter().filter_map(|it| it.end).max();
        let hashed = batch.series.iter().map(|series| {
            let mut hasher = DefaultHasher::new();
            (
                recovered_at,
                batch.tenant.as_str(),
                batch.raw_label_bytes(series),
            )
                .hash(&mut hasher);
            (hasher.finish(), series)
        });
        // The series with the lowest hash is likely to be chosen from its next batch too.
        let (hash, series) = hashed.min_by_key(|(hash, _)| *hash)?;
        let is_retry_time = |end: i64| timestamp <= end && now <= end + RETRY_TIME;
        Some(LateRequest {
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
        let seen = seen.into_iter().map(|(key, at)| async move {
            let is_recorded =
                records::read(records, &key, None) > Some(at - SENDERS_RECORD_INTERVAL);
            if !is_recorded && !records::write(records, &key, &at).await {
                senders.unrecorded.lock().entry(key).or_insert(at);
            }
        });
        futures::join!(
            futures::future::join_all(gains),
            futures::future::join_all(seen)
        );
    }
}

#[cfg(test)]
mod tests {
    use model::{Labels, Sample};

    use super::*;

    /// Returns the second at which the wait ends, if each of 200 senders writes every 30 s.
    fn wait_end(delay_at: impl Fn(u64, i64) -> i64) -> Option<i64> {
        let senders = Senders::default();
        let has_arrived = |&now: &i64| {
            let series = (now / 150 % 200) as u64;
            let late = LateRequest {
                series,
                delay: delay_at(series, now),
                is_first_retry: false,
                backlog: Backlog::default(),
            };
            senders.note_late_request(TenantId::anonymous(), late, now);
            now > RETRY_TIME
                && now > senders.gains.lock()[&TenantId::anonymous()].gained_at + BACKLOG_SILENCE
        };
        (0..600_000)
            .step_by(150)
            .find(has_arrived)
            .map(|now| now / 1000)
    }

    #[test]
    fn a_slow_backlog_keeps_gaining_and_jitter_does_not() {
        assert_eq!(wait_end(|_, now| 600_000 - now / 5), None);
        let jitter = |series, now| {
            let mut hasher = DefaultHasher::new();
            (series, now).hash(&mut hasher);
            60_000 + (hasher.finish() % 30_000) as i64
        };
        let end = wait_end(jitter).unwrap();
        assert!(end < 300, "{end}");
    }

    #[test]
    fn old_timestamps_of_some_series_do_not_make_a_request_late() {
        let mut batch = WriteBatch::new(TenantId::anonymous());
        for (name, timestamp) in [("container_cpu", 70), ("up", 100), ("container_rss", 80)] {
            let labels = Labels::empty().with_label(model::METRIC_NAME, name);
            batch.push(
                &labels,
                [Sample {
                    timestamp,
                    value: 1.0,
                }],
                [],
            );
        }
        assert_eq!(newest_timestamp(&batch), Some(100));
    }
}
