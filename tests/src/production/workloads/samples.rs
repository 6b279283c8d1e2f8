//! A workload that writes floats and native histograms with concurrent reads, like the other fault
//! scenarios but at a low rate. It checks the write and read invariants of
//! docs/internals/faults.md.

use std::sync::Arc;

use anyhow::{Result, ensure};
use model::seam::{Clock, SystemClock};
use testkit::eventually;

use super::Workload;
use crate::cluster::{CLUSTER_TIMEOUT, Cluster};
use crate::load::{Intensity, Load, ProgressMark};
use crate::oracle::{Reader, Writer};
use crate::production::client::Api;
use crate::production::wait::now_ms;
use crate::scenario::check_reads_against_write_histories;

const INTENSITY: Intensity = Intensity {
    writers: 1,
    readers: 1,
    slowdown: 25,
};

/// The test workload that writes and reads samples. Its writing client is replaced by one with new
/// series at each of the scenario's periodic data checks, which bounds the size of reads and adds
/// series churn.
pub(super) struct Samples {
    seed: u64,
    clock: Arc<dyn Clock>,
    addresses: Vec<String>,
    load: Option<Load>,
    /// The writing test clients that have finished, each with the time by which all its write
    /// requests were acknowledged.
    finished: Vec<(Writer, i64)>,
    reads: usize,
}

impl Samples {
    pub(super) fn new(seed: u64) -> Self {
        let clock = Arc::new(SystemClock::new());
        Self {
            seed,
            clock,
            addresses: Vec::new(),
            load: None,
            finished: Vec::new(),
            reads: 0,
        }
    }

    fn start_read_write_load(&mut self) -> Result<()> {
        let id = self.finished.len() as u64 + 1;
        self.addresses.rotate_left(1);
        self.load = Some(Load::start(
            &self.addresses,
            &self.clock,
            self.seed ^ id,
            id,
            INTENSITY,
        )?);
        Ok(())
    }

    fn stop_load_and_check_history(&mut self, api: &Api) -> Result<()> {
        let Some(load) = self.load.take() else {
            return Ok(());
        };
        let progressed = load.wait_for_progress(
            &ProgressMark {
                acked: vec![0; INTENSITY.writers],
                reads: 0,
            },
            1,
            0,
            CLUSTER_TIMEOUT,
        );
        let mut done = load.stop_clients()?;

        let mut reader = Reader::new(INTENSITY.readers, Arc::clone(&self.clock));
        for writer in &mut done.writers {
            eventually("all rounds are acknowledged and read", || {
                writer.retry_unacknowledged_writes(&api.address)?;
                ensure!(writer.unknown_outcome_write_count() == 0, "{writer:?}");
                reader.read_samples(writer.sample_generation_spec(), 0, &api.address)
            })?;
        }

        let reads: Vec<_> = done
            .readers
            .into_iter()
            .chain([reader])
            .flat_map(|reader| reader.reads)
            .collect();
        check_reads_against_write_histories(&done.writers, &reads)?;
        self.reads += reads.len();
        self.finished
            .extend(done.writers.into_iter().map(|writer| (writer, now_ms())));
        progressed
    }
}

impl Workload for Samples {
    fn start_sending_workload(&mut self, cluster: &Cluster) -> Result<()> {
        self.addresses.clone_from(&cluster.addresses);
        self.start_read_write_load()
    }

    fn wait_for_progress(&mut self, api: &Api) -> Result<()> {
        self.stop_load_and_check_history(api)?;
        self.start_read_write_load()
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        // Every written sample has a different value, so comparing sums detects lost samples, and
        // one query checks all writing clients that have finished.
        let query = "sum by (writer) (sum_over_time(oracle[1d]) or histogram_sum(sum_over_time(oracle_native[1d])))";
        let stored = api.instant_query(query, now_ms())?;

        for (writer, _) in self
            .finished
            .iter()
            .filter(|(_, finished_ms)| *finished_ms <= as_of_ms)
        {
            let spec = writer.sample_generation_spec();
            let id = spec.id.to_string();
            let expected: f64 = (0..writer.acked_write_count() as u64)
                .map(|round| spec.sum_of_round_values(round))
                .sum();
            let sum = stored
                .iter()
                .find(|series| series.labels["writer"] == id)
                .map(|series| series.samples[0].1);
            ensure!(
                sum == Some(expected),
                "I9 sums: writer {id} has {sum:?} instead of {expected}"
            );
        }
        Ok(())
    }

    fn finish_and_summarize(&mut self, api: &Api) -> Result<String> {
        self.stop_load_and_check_history(api)?;
        let samples: u64 = self
            .finished
            .iter()
            .map(|(writer, _)| {
                writer.acked_write_count() as u64 * writer.sample_generation_spec().series
            })
            .sum();
        Ok(format!(
            "remote write: {samples} samples acknowledged, {} reads checked",
            self.reads
        ))
    }
}

impl Drop for Samples {
    fn drop(&mut self) {
        if let Some(load) = self.load.take() {
            // Ignore errors: the run has already failed, and this only stops the client threads.
            let _ = load.stop_clients();
        }
    }
}
