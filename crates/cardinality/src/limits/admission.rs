//! Admission of a batch at a shard's leader: decides which of its series and metadata fit within
//! the memory limit and the tenant's limits.

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use model::limits::ACTIVE_MS;
use model::seam::{BoxFuture, ShardBatch, WriteOrigin};
use model::{Failure, TenantId};
use replication::{Exclusions, RejectedSeries, SeriesAdmission, SeriesRoom};
use storage::Shard;

use super::Limiter;
use super::backlog::{BacklogBatch, delivery_lag};
use super::candidates::{Candidate, ResolvedBatch};
use super::claims::Scope;
use super::growth::GrowthSketch;
use super::memory::describe_need;
use crate::upgrade_weak_ref_unless_node_is_stopping;

/// The memory pressure of a shard: `Some` if one of its replicas is above its memory limit, with
/// either the reason for rejecting new series and metadata, or a retryable failure.
type ShardMemoryPressure = Option<Result<String, Failure>>;

/// The rejected series of a batch, and the reason for the first rejection.
#[derive(Default)]
struct Rejections {
    positions: HashSet<usize>,
    reason: Option<String>,
    /// The metric name, if a per-metric limit caused the rejection.
    metric: Option<String>,
}

/// Takes room for as many of `new_series` as fit, and returns the others. The series of a classic
/// histogram or summary fit together or not at all.
fn take_room<'a>(
    room: &mut SeriesRoom,
    resolved: &ResolvedBatch<'_>,
    new_series: &'a [Candidate],
) -> Vec<&'a Candidate> {
    if room.try_take(new_series.iter().map(|it| resolved.memory_need(it)).sum()) {
        return Vec::new();
    }
    let mut needs = HashMap::<u64, u64>::new();
    for series in new_series {
        *needs.entry(series.key).or_default() += resolved.memory_need(series);
    }
    let mut fits = HashMap::new();
    let mut has_room = |key| {
        *fits
            .entry(key)
            .or_insert_with(|| room.try_take(needs[&key]))
    };
    Vec::from_iter(new_series.iter().filter(|series| !has_room(series.key)))
}

impl Limiter {
    async fn enforce_limits_on_write_batch(
        &self,
        shard: &Arc<Shard>,
        term: u64,
        batch: &ShardBatch,
    ) -> Result<Exclusions, Failure> {
        let Some(tenant) = &batch.tenant else {
            return Ok(Exclusions::default());
        };
        let replication = upgrade_weak_ref_unless_node_is_stopping(&self.replication)?;
        let mut room = replication.memory().room_for_series();
        let pressure = self.shard_memory_pressure(shard.id());
        let is_limited = self.has_series_limits(batch);

        let resolved = ResolvedBatch::new(shard, tenant, batch);
        self.check_memory_for_existing_series(shard.id(), batch, &resolved, room.as_mut())?;
        let (new_series, mut marker_only_series) = resolved.find_new_series();
        let memory_limit = replication.memory().limits().map_or(0, |it| it.ingest);
        let (without_memory, reason) = match (&pressure, &mut room) {
            (Some(reason), _) => (Vec::from_iter(&new_series), reason.clone()),
            (None, Some(room)) => (
                take_room(room, &resolved, &new_series),
                Ok(describe_need(&replication, memory_limit)),
            ),
            (None, None) => (Vec::new(), Ok(String::new())),
        };
        if !is_limited && pressure.is_none() && without_memory.is_empty() {
            return Ok(Exclusions {
                room,
                ..Exclusions::default()
            });
        }

        let metadata = self.find_metadata_over_limits(shard, tenant, batch, &pressure)?;
        let mut rejections =
            self.reject_series_without_memory(tenant, &without_memory, memory_limit, reason)?;

        if is_limited {
            let led = self.get_or_create_shard_leader_state(shard.id());
            resolved.record_series_write_origins(&led.known);
            resolved.record_empty_scrape(&led.known);
            let failed = resolved.find_first_failed_scrapes(&led.known);
            if !failed.is_empty() {
                let now = self.clock.monotonic_time();
                self.failed_scrapes.lock().insert_and_share(&failed, now);
            }
            let now_ms = self.clock.now_ms();
            let since = now_ms - ACTIVE_MS;
            let returning = resolved.find_reactivated_series(&led.known, term, since);
            // Reactivated series are admitted before new ones, because dashboards and alerts rely
            // on their history.
            let candidates = returning
                .iter()
                .chain(&new_series)
                .filter(|series| !rejections.positions.contains(&series.position));
            let candidates: Vec<_> = candidates.collect();
            if !candidates.is_empty() {
                let has_failed = |time| self.failed_scrapes.lock().contains(tenant, time);
                let backlog = delivery_lag(batch, now_ms).map(|lag_ms| BacklogBatch {
                    lag_ms,
                    is_scrape: batch.origin == WriteOrigin::Scrape,
                    ending_series: resolved.find_ending_series(&candidates, since, has_failed),
                });
                let exceeded = self
                    .reserve_series_capacity(&led, shard, term, tenant, candidates, backlog)
                    .await?;
                self.reject_series_over_limits(tenant, exceeded, &mut rejections);
            }
        }

        if !marker_only_series.is_empty() {
            // A sender may list a series twice, once with its samples and once with its staleness
            // marker. Keep the marker if the series is created.
            let created = new_series
                .iter()
                .filter(|series| !rejections.positions.contains(&series.position));
            let created: HashSet<_> = created.map(|series| &series.labels).collect();
            marker_only_series.retain(|series| !created.contains(&series.labels));
            self.lone_staleness_markers
                .inc_by(marker_only_series.len() as u64);
        }
        let lone_markers = marker_only_series
            .iter()
            .map(|series| series.position)
            .collect();
        Ok(Exclusions {
            rejected: self.track_new_series_and_explain_rejections(tenant, &new_series, rejections),
            stale_marker_only_series: lone_markers,
            metadata,
            room,
        })
    }

    fn has_series_limits(&self, batch: &ShardBatch) -> bool {
        let limits = self.limits.load();
        (batch.tenant.as_ref()).is_some_and(|it| limits.for_tenant(it.as_str()).has_series_limits())
    }

    /// Rejects `new_series` with `reason`, except for those that the reserves have room for.
    fn reject_series_without_memory(
        &self,
        tenant: &TenantId,
        new_series: &[&Candidate],
        memory_limit: u64,
        reason: Result<String, Failure>,
    ) -> Result<Rejections, Failure> {
        let mut allowance = self.pressure_allowance.lock();
        let mut is_allowed = |series: &Candidate| {
            series
                .reserved_series_quota_category()
                .is_some_and(|reserve| {
                    allowance.try_admit_reserved_series(
                        memory_limit,
                        tenant,
                        reserve,
                        &series.labels,
                    )
                })
        };
        let positions: HashSet<_> = new_series
            .iter()
            .filter(|series| !is_allowed(series))
            .map(|series| series.position)
            .collect();
        if positions.is_empty() {
            return Ok(Rejections::default());
        }

        let reason = Some(reason?);
        self.record_rejections(tenant.as_str(), "memory", positions.len());
        Ok(Rejections {
            positions,
            reason,
            metric: None,
        })
    }

    fn reject_series_over_limits(
        &self,
        tenant: &TenantId,
        exceeded: Vec<(usize, Scope, u64)>,
        rejections: &mut Rejections,
    ) {
        for same_scope in exceeded.chunk_by(|a, b| a.1 == b.1) {
            self.record_rejections(
                tenant.as_str(),
                same_scope[0].1.config_key(),
                same_scope.len(),
            );
        }
        rejections
            .positions
            .extend(exceeded.iter().map(|(position, ..)| *position));

        if let Some((_, scope, limit)) = exceeded
            .into_iter()
            .next()
            .filter(|_| rejections.reason.is_none())
        {
            let key = scope.config_key();
            let name = scope.display_name();
            let separator = if name.is_empty() { "" } else { " for " };
            rejections.reason = Some(format!(
                "tenant {tenant} has reached {key} of {limit}{separator}{name}"
            ));
            rejections.metric = scope.metric_name().map(str::to_owned);
        }
    }

    /// Records the tenant's new series in its [`GrowthSketch`]. If series were rejected, returns
    /// them with a reason that names the label causing the growth in cardinality.
    fn track_new_series_and_explain_rejections(
        &self,
        tenant: &TenantId,
        new_series: &[Candidate],
        rejections: Rejections,
    ) -> Option<RejectedSeries> {
        let Rejections {
            positions,
            reason,
            metric,
        } = rejections;
        if new_series.is_empty() && reason.is_none() {
            return None;
        }

        let mut sketches = self.growth_sketches.lock();
        let sketch = sketches
            .entry(tenant.clone())
            .or_insert_with(|| GrowthSketch::new(self.clock.monotonic_time()));
        new_series.iter().for_each(|series| {
            sketch.add_series(&series.labels, positions.contains(&series.position))
        });

        let reason = reason?;
        let cause = sketch
            .describe_highest_cardinality_label(metric.as_deref())
            .map(|cause| format!(": {cause}"));
        let mut positions = Vec::from_iter(positions);
        positions.sort_unstable();
        Some(RejectedSeries {
            positions,
            reason: reason + &cause.unwrap_or_default(),
        })
    }

    /// Returns the positions in the batch of the metric metadata entries that exceed a limit.
    /// Metric families are distributed over the shards by hash, so each shard enforces its
    /// share of the limit without querying the tenant's cluster-wide usage.
    fn find_metadata_over_limits(
        &self,
        shard: &Shard,
        tenant: &TenantId,
        batch: &ShardBatch,
        pressure: &ShardMemoryPressure,
    ) -> Result<Vec<usize>, Failure> {
        if batch.metadata.is_empty() {
            return Ok(Vec::new());
        }
        let mut excess = shard.find_metric_metadata_not_yet_stored(tenant, &batch.metadata);
        if excess.is_empty() {
            return Ok(excess);
        }

        let limit = self
            .limits
            .load()
            .for_tenant(tenant.as_str())
            .metadata_limit();
        let share = if limit == 0 {
            u64::MAX
        } else {
            self.share_of_limit(shard.id(), limit)?
        };
        let (key, headroom) = match (share.saturating_sub(shard.metadata_count(tenant)), pressure) {
            (1.., Some(reason)) => reason.clone().map(|_| ("memory", 0))?,
            (headroom, _) => ("max_metadata", headroom),
        };

        // A batch may repeat a metadata entry, so count only distinct entries against the room left
        // under the limit.
        let mut ranks = HashMap::new();
        excess.retain(|position| {
            let entry = &batch.metadata[*position];
            let next = ranks.len() as u64;
            *ranks
                .entry((&entry.family, entry.kind as u8, &entry.help, &entry.unit))
                .or_insert(next)
                >= headroom
        });

        if let Some(first) = excess.first() {
            self.record_rejections(tenant.as_str(), key, excess.len());
            if let Some(entries) = self.metadata_log.record_events_and_take_count_to_log(
                excess.len(),
                tokio::time::Instant::now().into_std(),
            ) {
                let family = model::text::truncate_for_message(&batch.metadata[*first].family);
                tracing::warn!(%tenant, limit = key, family, entries, "dropped metric metadata beyond a limit");
            }
        }
        Ok(excess)
    }
}

impl SeriesAdmission for Limiter {
    fn needs_admission_for_existing_series(&self, batch: &ShardBatch) -> bool {
        self.has_series_limits(batch) || self.may_defer_existing_series(batch)
    }

    fn find_inadmissible_series_and_metadata<'a>(
        &'a self,
        shard: &'a Arc<Shard>,
        term: u64,
        batch: &'a ShardBatch,
    ) -> BoxFuture<'a, Result<Exclusions, Failure>> {
        Box::pin(self.enforce_limits_on_write_batch(shard, term, batch))
    }
}
