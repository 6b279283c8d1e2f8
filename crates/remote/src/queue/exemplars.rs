//! Finds a sample for each exemplar, because remote write 2.0 has no series without samples.
//!
//! An exemplar joins the last sample of its series in the batch. One that arrives without a sample,
//! as those of Prometheus can, waits in memory for the next.

use std::collections::HashMap;
use std::time::Duration;

use formats::remote_write::encode::SeriesPosition;
use model::{Exemplar, Labels};
use tokio::time::Instant;

use super::OpenRequest;
use crate::lane::Lane;

/// How long an exemplar waits. A series without a sample for this long has ended.
const MAX_WAIT: Duration = Duration::from_secs(5 * 60);

/// The last samples in the batches of a queue, and the exemplars that wait. Series are identified
/// by the hash of their outgoing labels.
#[derive(Default)]
pub(super) struct ExemplarJoin {
    /// For each shard, the last sample of each series in its batch.
    last_samples: HashMap<usize, HashMap<u128, (Lane, SeriesPosition)>>,
    /// The waiting exemplars of each series, and since when the first has waited.
    waiting: HashMap<u128, (Instant, Vec<Exemplar>)>,
    waiting_count: usize,
    /// The number of exemplars that were dropped and not yet reported.
    dropped: u64,
}

impl OpenRequest {
    fn attach_exemplar(&mut self, position: SeriesPosition, exemplar: &Exemplar) {
        self.builder.attach_exemplar(position, exemplar);
        self.counts[2] += 1;
    }
}

impl ExemplarJoin {
    /// Records that a sample of `series` was added to `request`, and adds the exemplars that wait.
    pub(super) fn record_sample(
        &mut self,
        series: &Labels,
        (shard, lane, position): (usize, Lane, SeriesPosition),
        request: &mut OpenRequest,
    ) {
        let hash = series.hash128();
        let in_batch = self.last_samples.entry(shard).or_default();
        in_batch.insert(hash, (lane, position));
        for exemplar in self.waiting.remove(&hash).into_iter().flat_map(|it| it.1) {
            self.waiting_count -= 1;
            request.attach_exemplar(position, &exemplar);
        }
    }

    /// Adds `exemplar` to `batch`, which is that of `shard`, or lets it wait unless `max_waiting`
    /// others do.
    pub(super) fn add_exemplar(
        &mut self,
        series: &Labels,
        exemplar: &Exemplar,
        (shard, batch): (usize, &mut [OpenRequest]),
        max_waiting: usize,
    ) {
        let hash = series.hash128();
        let last_sample = self.last_samples.get(&shard).and_then(|it| it.get(&hash));
        if let Some((lane, position)) = last_sample {
            batch[*lane as usize].attach_exemplar(*position, exemplar);
        } else if self.waiting_count < max_waiting {
            let entry = self.waiting.entry(hash);
            let (_, waiting) = entry.or_insert_with(|| (Instant::now(), Vec::new()));
            waiting.push(exemplar.clone());
            self.waiting_count += 1;
        } else {
            self.dropped += 1;
        }
    }

    /// Records that the batch of `shard` was taken for sending.
    pub(super) fn end_batch(&mut self, shard: usize) {
        self.last_samples.entry(shard).and_modify(HashMap::clear);
    }

    /// Drops the exemplars that have waited too long, or all if the queue `is_stopping`. Returns
    /// the number dropped since the last call.
    pub(super) fn take_dropped_count(&mut self, is_stopping: bool) -> u64 {
        let is_over =
            |_: &u128, (since, _): &mut (Instant, _)| is_stopping || since.elapsed() > MAX_WAIT;
        let expired: usize = (self.waiting.extract_if(is_over))
            .map(|(_, (_, exemplars))| exemplars.len())
            .sum();
        self.waiting_count -= expired;
        std::mem::take(&mut self.dropped) + expired as u64
    }
}
