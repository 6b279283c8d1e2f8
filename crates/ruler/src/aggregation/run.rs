//! Stores an evaluation: the settled totals, then the checkpoint that makes them valid, then the outputs. After a crash at any
//! point, the next evaluation continues from the last checkpoint.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::seam::{RejectReason, WriteBatch};
use model::time::format_rfc3339;
use model::{Failure, Labels};

use super::Aggregation;
use super::evaluate::Checkpoint;
use super::lookup::SeriesReader;
use crate::group::{DueEvaluation, RunningGroup};
use crate::sample::SampleValue;

/// Reads by which one evaluation catches up after an outage.
const CATCH_UP_READS: usize = 24;

impl RunningGroup {
    /// Returns the number of output samples.
    pub(crate) async fn aggregate(&self, spec: &Arc<Aggregation>, due: DueEvaluation) -> usize {
        let shared = &self.shared;
        let (started, at) = (shared.clock.monotonic(), shared.clock.now_ms());
        shared.metrics.evaluations.get_or_create(&self.label).inc();
        let outcome = self.advance(spec, due).await;
        let error = outcome.as_ref().err().map(Failure::to_string).unwrap_or_default();
        self.report(0, at, shared.clock.monotonic().saturating_sub(started), due.slot, error);
        outcome.unwrap_or(0)
    }

    async fn advance(&self, spec: &Arc<Aggregation>, mut due: DueEvaluation) -> Result<usize, Failure> {
        let (shared, tenant, time) = (&self.shared, &self.group.tenant, due.slot - spec.delay);
        let key = format!("aggregation/{:032x}", self.group.hash());
        let mut checkpoint = shared.board.get(&key)?.as_deref().map(Checkpoint::decode).transpose()?;
        if let Some(ahead) = checkpoint.as_ref().filter(|known| known.settled_until > time) {
            let until = format_rfc3339(ahead.settled_until);
            return Err(Failure::internal(format!(
                "the inputs are already aggregated until {until}: a clock was ahead, or the delay has grown"
            )));
        }
        let mut rejected = None;
        for _ in 0..CATCH_UP_READS {
            let evaluate = || async {
                let _permit = shared.places.request(tenant).granted().await;
                spec.evaluate(SeriesReader(&*shared.queries, tenant), time, checkpoint.as_ref()).await
            };
            let result = self.persist(due.until, None, || Box::pin(evaluate())).await?;
            let replaced = || Failure::internal("another node has continued the aggregation");
            if !self.still_holds(&mut due).await {
                return Err(replaced());
            }
            rejected =
                rejected.or(self.write_settled(&result.settled, result.checkpoint.settled_until).await?);
            let before = checkpoint.as_ref().map(Checkpoint::encode);
            if !shared.board.change(key.clone(), before, Some(result.checkpoint.encode())).await? {
                return Err(replaced());
            }
            checkpoint = Some(result.checkpoint);
            self.count_lost(result.late, result.ignored);
            let Some(outputs) = result.outputs else { continue };
            rejected = rejected.or(self.write(&Vec::from_iter(&outputs), time, due.is_begun).await?);
            let series: Arc<BTreeSet<Labels>> =
                Arc::new(outputs.into_iter().map(|(labels, _)| labels).collect());
            let previous = std::mem::replace(&mut self.rules[0].lock().0.series, Arc::clone(&series));
            self.end(&previous.difference(&series).cloned().collect::<Vec<_>>(), time).await?;
            return rejected.map_or(Ok(series.len()), |reason| Err(Failure::invalid(reason)));
        }
        let until = format_rfc3339(checkpoint.map_or(0, |known| known.settled_until));
        Err(Failure::internal(format!(
            "catching up after an outage; the inputs are aggregated until {until}"
        )))
    }

    /// Returns why some were rejected. Those of an interrupted attempt stay.
    async fn write_settled(
        &self,
        samples: &[(Labels, SampleValue)],
        time: i64,
    ) -> Result<Option<String>, Failure> {
        // As a backfill they are not forwarded by remote write.
        let batch = WriteBatch {
            backfill: true,
            ..crate::store::batch(&self.group.tenant, &Vec::from_iter(samples), time)
        };
        let mut examples = self.shared.sink.write(batch).await?.examples;
        examples.remove(&RejectReason::DuplicateTimestamp);
        Ok(examples.into_values().next())
    }

    fn count_lost(&self, late: u64, ignored: u64) {
        let (metrics, group) = (&self.shared.metrics, &self.group.name);
        metrics.late_inputs.get_or_create(&self.label).inc_by(late);
        metrics.ignored_inputs.get_or_create(&self.label).inc_by(ignored);
        if late > 0 {
            tracing::warn!(%group, samples = late, "input samples arrived too late for an aggregation; raise its settle (totals) or delay (other outputs)");
        }
        if ignored > 0 {
            tracing::warn!(%group, samples = ignored, "an aggregation ignored input samples that are not finite or have the wrong type");
        }
    }
}
