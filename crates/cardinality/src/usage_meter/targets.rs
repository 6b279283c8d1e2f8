//! Counts every tenant's targets by their `up` series, for the alert on stopped senders. A rule
//! could read only the series of its own tenant.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::seam::{Projection, QueryBudget, SelectRequest, SeriesData};
use model::text::truncate_for_message;
use model::{Failure, METRIC_NAME, Matcher, TimeRange, is_stale};
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use storage::Shard;

/// The age of its last sample from which a target has stopped, in ms: the default lookback delta.
const STOPPED_AFTER_MS: i64 = 300_000;
/// The age at which a target is no longer counted, in ms. The alert remembers it from then on.
const MAX_AGE_MS: i64 = 900_000;
/// The most jobs that are exported for a tenant, whose senders choose the names.
const MAX_PER_TENANT: usize = 1000;
const STATES: [&str; 2] = ["current", "stopped"];

/// The number of targets in each of the [`STATES`], by tenant and then by job.
#[derive(Debug, Default)]
pub(super) struct TargetCounts(BTreeMap<String, BTreeMap<String, [i64; 2]>>);

impl TargetCounts {
    /// Blocks the calling thread.
    pub(super) fn count_in_shard(shard: &Arc<Shard>, now_ms: i64) -> Result<Self, Failure> {
        let reader = shard.series_reader();
        let projection = Projection {
            labels: Some(["job".to_owned()].into()),
            newest: true,
            windows: None,
        };
        let (mut counts, mut up) = (Self::default(), SeriesData::default());
        for tenant in shard.tenants() {
            let jobs = counts.0.entry(tenant.to_string()).or_default();
            let request = SelectRequest {
                tenant,
                matchers: vec![Matcher::equal(METRIC_NAME, "up")],
                // The clock of a sender may be ahead.
                range: TimeRange {
                    after: now_ms - MAX_AGE_MS,
                    until: now_ms + MAX_AGE_MS,
                },
                budget: QueryBudget::unlimited(),
            };
            let mut series = reader.select_with_projection(&request, &projection)?;
            while series.next_series(&mut up)? {
                // A removed target has a staleness marker.
                if let (Some(time_ms), Some(value)) = (up.timestamps.last(), up.values.last())
                    && !is_stale(*value)
                {
                    let job = truncate_for_message(up.labels.get("job").unwrap_or_default());
                    let has_stopped = now_ms - time_ms > STOPPED_AFTER_MS;
                    jobs.entry(job.to_owned()).or_default()[usize::from(has_stopped)] += 1;
                }
            }
        }
        Ok(counts)
    }

    pub(super) fn add(&mut self, other: &Self) {
        for (tenant, jobs) in &other.0 {
            let totals = self.0.entry(tenant.clone()).or_default();
            for (job, [current, stopped]) in jobs {
                let total = totals.entry(job.clone()).or_default();
                *total = [total[0] + current, total[1] + stopped];
            }
        }
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> std::fmt::Result {
        let mut family = encoder.encode_descriptor(
            "isobar_sender_targets",
            "Targets whose up series is current or has recently stopped, in the shards that this node leads",
            None,
            MetricType::Gauge,
        )?;
        for (tenant, jobs) in &self.0 {
            for (job, counts) in jobs.iter().take(MAX_PER_TENANT) {
                for (state, count) in STATES
                    .into_iter()
                    .zip(counts)
                    .filter(|(_, count)| **count > 0)
                {
                    let labels = [
                        ("sender_tenant", tenant.as_str()),
                        ("scrape_job", job),
                        ("state", state),
                    ];
                    family.encode_family(&labels)?.encode_gauge(count)?;
                }
            }
        }
        Ok(())
    }
}
