//! Decides on one batch at a shard's leader: which of its series and metadata fit under the memory limit and the tenant's limits.

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use model::limits::ACTIVE_MS;
use model::seam::{BoxFuture, ShardBatch};
use model::{Failure, TenantId};
use replication::{Exclusions, RejectedSeries, SeriesAdmission};
use storage::Shard;

use super::Limiter;
use super::candidates::{Candidate, ResolvedBatch};
use super::claims::Scope;
use super::growth::GrowthSketch;

/// If a replica lacks memory: the reason for rejecting what is new, or a failure to retry.
type Pressure = Option<Result<String, Failure>>;

/// The rejected series of a batch, and what rejected the first of them.
#[derive(Default)]
struct Rejections {
    positions: HashSet<usize>,
    reason: Option<String>,
    /// The metric, if its own limit is the reason.
    metric: Option<String>,
}

impl Limiter {
    async fn admit_batch(
        &self,
        shard: &Arc<Shard>,
        term: u64,
        batch: &ShardBatch,
    ) -> Result<Exclusions, Failure> {
        let (pressure, is_limited) = (self.pressure_on(shard.id()), self.checks_known_series(batch));
        let Some(tenant) = batch.tenant.as_ref().filter(|_| is_limited || pressure.is_some()) else {
            return Ok(Exclusions::default());
        };
        let metadata = self.excess_metadata(shard, tenant, batch, &pressure)?;
        let resolved = ResolvedBatch::new(shard, tenant, batch);
        let (new, mut markers) = resolved.new_series();
        let mut rejections = self.reject_for_memory(tenant, &new, pressure)?;

        if is_limited {
            let led = self.led_shard(shard.id());
            resolved.note_origins(&led.known);
            resolved.note_empty_scrape(&led.known);
            let returning = resolved.returning_series(&led.known, term, self.clock.now_ms() - ACTIVE_MS);
            // Returning series come first: unlike new ones, they have a history that dashboards and alerts rely on.
            let wanted = returning
                .iter()
                .chain(&new)
                .filter(|series| !rejections.positions.contains(&series.position));
            let wanted: Vec<_> = wanted.collect();
            if !wanted.is_empty() {
                let exceeded = self.reserve(&led, shard, term, tenant, wanted).await?;
                self.reject_for_limits(tenant, exceeded, &mut rejections);
            }
        }

        if !markers.is_empty() {
            // A sender may list the samples of a series and its marker separately.
            let created = new.iter().filter(|series| !rejections.positions.contains(&series.position));
            let created: HashSet<_> = created.map(|series| &series.labels).collect();
            markers.retain(|series| !created.contains(&series.labels));
            self.lone_markers.inc_by(markers.len() as u64);
        }
        let lone_markers = markers.iter().map(|series| series.position).collect();
        Ok(Exclusions { rejected: self.explain(tenant, &new, rejections), lone_markers, metadata })
    }

    fn reject_for_memory(
        &self,
        tenant: &TenantId,
        new: &[Candidate],
        pressure: Pressure,
    ) -> Result<Rejections, Failure> {
        let Some(reason) = pressure else { return Ok(Rejections::default()) };
        let mut allowance = self.allowance.lock();
        let mut fits = |series: &Candidate| {
            series
                .reserve()
                .is_some_and(|reserve| allowance.take(self.memory_limit, tenant, reserve, &series.labels))
        };
        let positions: HashSet<_> =
            new.iter().filter(|series| !fits(series)).map(|series| series.position).collect();
        if positions.is_empty() {
            return Ok(Rejections::default());
        }
        let reason = Some(reason?);
        self.count_rejected(tenant.as_str(), "memory", positions.len());
        Ok(Rejections { positions, reason, metric: None })
    }

    fn reject_for_limits(
        &self,
        tenant: &TenantId,
        exceeded: Vec<(usize, Scope, u64)>,
        rejections: &mut Rejections,
    ) {
        for run in exceeded.chunk_by(|a, b| a.1 == b.1) {
            self.count_rejected(tenant.as_str(), run[0].1.key(), run.len());
        }
        rejections.positions.extend(exceeded.iter().map(|(position, ..)| *position));
        if let Some((_, scope, limit)) = exceeded.into_iter().next().filter(|_| rejections.reason.is_none()) {
            let (key, name) = (scope.key(), scope.name());
            let separator = if name.is_empty() { "" } else { " for " };
            rejections.reason =
                Some(format!("tenant {tenant} has reached {key} of {limit}{separator}{name}"));
            rejections.metric = scope.metric().map(str::to_owned);
        }
    }

    /// Records the tenant's new series, and adds the label that they come from to the reason of a rejection.
    fn explain(
        &self,
        tenant: &TenantId,
        new: &[Candidate],
        rejections: Rejections,
    ) -> Option<RejectedSeries> {
        let Rejections { positions, reason, metric } = rejections;
        if new.is_empty() && reason.is_none() {
            return None;
        }
        let mut sketches = self.growth.lock();
        let sketch =
            sketches.entry(tenant.clone()).or_insert_with(|| GrowthSketch::new(self.clock.monotonic()));
        new.iter().for_each(|series| sketch.add(&series.labels, positions.contains(&series.position)));

        let reason = reason?;
        let cause = sketch.describe(metric.as_deref()).map(|cause| format!(": {cause}"));
        let mut positions = Vec::from_iter(positions);
        positions.sort_unstable();
        Some(RejectedSeries { positions, reason: reason + &cause.unwrap_or_default() })
    }

    /// The entries of metadata without room. Families are spread over the shards by their hash, so each shard has an equal share
    /// of the limit and needs no ledger.
    fn excess_metadata(
        &self,
        shard: &Shard,
        tenant: &TenantId,
        batch: &ShardBatch,
        pressure: &Pressure,
    ) -> Result<Vec<usize>, Failure> {
        if batch.metadata.is_empty() {
            return Ok(Vec::new());
        }
        let mut excess = shard.unknown_metadata(tenant, &batch.metadata);
        if excess.is_empty() {
            return Ok(excess);
        }
        let limit = self.limits.load().of(tenant.as_str()).metadata_limit();
        let share = if limit == 0 { u64::MAX } else { limit.div_ceil(self.n_shards()? as u64) };
        let (key, room) = match (share.saturating_sub(shard.metadata_count(tenant)), pressure) {
            (1.., Some(reason)) => reason.clone().map(|_| ("memory", 0))?,
            (room, _) => ("max_metadata", room),
        };
        // A batch may repeat an entry.
        let mut ranks = HashMap::new();
        excess.retain(|at| {
            let (entry, next) = (&batch.metadata[*at], ranks.len() as u64);
            *ranks.entry((&entry.family, entry.kind as u8, &entry.help, &entry.unit)).or_insert(next) >= room
        });
        if let Some(first) = excess.first() {
            self.count_rejected(tenant.as_str(), key, excess.len());
            if let Some(entries) = self.metadata_log.due(excess.len(), tokio::time::Instant::now().into_std())
            {
                let family = model::text::shortened(&batch.metadata[*first].family);
                tracing::warn!(%tenant, limit = key, family, entries, "dropped metric metadata beyond a limit");
            }
        }
        Ok(excess)
    }
}

impl SeriesAdmission for Limiter {
    fn checks_known_series(&self, batch: &ShardBatch) -> bool {
        batch.tenant.as_ref().is_some_and(|tenant| self.limits.load().of(tenant.as_str()).limits_series())
    }

    fn admit<'a>(
        &'a self,
        shard: &'a Arc<Shard>,
        term: u64,
        batch: &'a ShardBatch,
    ) -> BoxFuture<'a, Result<Exclusions, Failure>> {
        Box::pin(self.admit_batch(shard, term, batch))
    }
}
