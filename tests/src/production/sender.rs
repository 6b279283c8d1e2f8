//! A thread that sends one batch of samples (a round) per interval through all nodes in turn, and
//! records the acknowledgements.
//!
//! Like a remote write queue, it repeats a failed request and then sends its backlog in order.

use std::ops::Range;
use std::sync::{Arc, Weak};

use anyhow::{Result, bail, ensure};
use parking_lot::Mutex;
use testkit::eventually;

use super::client::{Api, Request};
use super::wait::{POLL_INTERVAL, now_ms};
use crate::cluster::Cluster;
use crate::tls::User;

pub(super) const INTERVAL_MS: i64 = 2_000;

#[derive(Clone, Copy)]
pub(super) struct Round {
    /// The zero-based sequence number of this batch of samples.
    pub(super) number: usize,
    pub(super) time_ms: i64,
}

#[derive(Default)]
struct Progress {
    sent: usize,
    /// The time at which each batch of samples was acknowledged, in Unix milliseconds.
    acknowledged_ms: Vec<i64>,
    is_stopped: bool,
    failure: Option<String>,
}

/// The handle of a sender thread, which ends when the handle is dropped.
#[derive(Default)]
pub(super) struct Sender {
    start_ms: i64,
    progress: Arc<Mutex<Progress>>,
    rounds_at_checkpoint: usize,
}

impl Sender {
    pub(super) fn start(
        cluster: &Cluster,
        user: User,
        start_ms: i64,
        encode: impl Fn(&[Round]) -> Result<Request> + Send + 'static,
    ) -> Self {
        let sender = Self {
            start_ms,
            ..Self::default()
        };
        let nodes: Vec<Api> = (0..cluster.len())
            .map(|node| Api::for_node(cluster, node).with_user(user))
            .collect();
        let progress = Arc::downgrade(&sender.progress);

        std::thread::spawn(move || {
            if let Err(error) = send_sample_batches(&nodes, start_ms, &progress, encode)
                && let Some(progress) = progress.upgrade()
            {
                progress.lock().failure = Some(format!("{error:#}"));
            }
        });
        sender
    }

    /// Returns the sample batches that were sent, and so may be stored.
    pub(super) fn sent_sample_batches(&self) -> Vec<Round> {
        sample_batches_in_range(self.start_ms, 0..self.progress.lock().sent)
    }

    /// Returns the sample batches that were acknowledged before `time_ms`, and so must be stored.
    pub(super) fn sample_batches_acknowledged_before(&self, time_ms: i64) -> Vec<Round> {
        sample_batches_in_range(
            self.start_ms,
            0..self
                .progress
                .lock()
                .acknowledged_ms
                .partition_point(|time| *time < time_ms),
        )
    }

    /// Waits until another batch of samples has been acknowledged since the previous call.
    pub(super) fn wait_for_next_acknowledged_batch(&mut self) -> Result<()> {
        self.rounds_at_checkpoint =
            self.wait_for_acknowledged_batches(self.rounds_at_checkpoint + 1)?;
        Ok(())
    }

    /// Stops sending new sample batches, waits until all sent ones are acknowledged, and returns
    /// their number.
    pub(super) fn stop_and_drain(&self) -> Result<usize> {
        self.progress.lock().is_stopped = true;
        self.wait_for_acknowledged_batches(self.sent_sample_batches().len())
    }

    fn wait_for_acknowledged_batches(&self, count: usize) -> Result<usize> {
        eventually("writes are acknowledged", || {
            let progress = self.progress.lock();
            ensure!(progress.failure.is_some() || progress.acknowledged_ms.len() >= count);
            Ok(())
        })?;

        let progress = self.progress.lock();
        match &progress.failure {
            Some(failure) => bail!("{failure}"),
            None => Ok(progress.acknowledged_ms.len()),
        }
    }

    /// Checks that a series has exactly one sample for each acknowledged batch, with the value that
    /// `value` returns for the batch's number.
    pub(super) fn verify_series_matches_sent_samples(
        &self,
        api: &Api,
        selector: &str,
        as_of_ms: i64,
        value: impl Fn(usize) -> f64,
    ) -> Result<()> {
        let stored = api.query_samples(&format!("{selector}[1d]"), now_ms())?;
        let required = self.sample_batches_acknowledged_before(as_of_ms).len();
        ensure!(
            stored.len() >= required,
            "I1 lost: {selector} has {} of {required} samples",
            stored.len()
        );

        let mut sent = self
            .sent_sample_batches()
            .into_iter()
            .map(|round| (round.time_ms, value(round.number)));
        for sample in stored {
            let expected = sent.next();
            ensure!(
                Some(sample) == expected,
                "I2 wrong sample: {selector} has {sample:?} instead of {expected:?}"
            );
        }
        Ok(())
    }
}

fn sample_batches_in_range(start_ms: i64, numbers: Range<usize>) -> Vec<Round> {
    numbers
        .map(|number| Round {
            number,
            time_ms: start_ms + number as i64 * INTERVAL_MS,
        })
        .collect()
}

fn send_sample_batches(
    nodes: &[Api],
    start_ms: i64,
    progress: &Weak<Mutex<Progress>>,
    encode: impl Fn(&[Round]) -> Result<Request>,
) -> Result<()> {
    let mut attempts = 0;
    while let Some(progress) = progress.upgrade() {
        let pending = {
            let mut progress = progress.lock();
            if progress.sent == progress.acknowledged_ms.len() && !progress.is_stopped {
                let due_rounds = (now_ms() - start_ms).div_euclid(INTERVAL_MS) + 1;
                progress.sent = progress.sent.max(due_rounds.max(0) as usize);
            }
            progress.acknowledged_ms.len()..progress.sent
        };

        if !pending.is_empty() {
            let request = encode(&sample_batches_in_range(start_ms, pending.clone()))?;
            attempts += 1;
            if let Ok((status, body)) = nodes[attempts % nodes.len()].try_send(&request) {
                ensure!(
                    status < 300,
                    "I4 rejected: rounds {pending:?}: {status} {body}"
                );
                progress
                    .lock()
                    .acknowledged_ms
                    .resize(pending.end, now_ms());
            }
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
    Ok(())
}
