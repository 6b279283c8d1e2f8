//! Accepts batches for the remote write queue, and writes all waiting batches to disk together.

use std::sync::{Arc, Weak};
use std::time::Duration;

use model::Failure;
use model::seam::{WriteBatch, WriteReport};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use crate::cursor::Progress;
use crate::journal::{Journal, QueueEnd};
use crate::metrics::Metrics;

/// The maximum number of batches waiting to be written to the queue. Further writers block until
/// there is capacity.
const MAX_PENDING_BATCHES: usize = 256;
/// How long scrape batches wait for further batches, so that they share one `fdatasync`. The delay
/// is harmless because no client waits for a scrape to be written.
const LINGER: Duration = Duration::from_millis(50);
/// How often to check for targets that have not been scraped since the restart.
const MISSING_TARGET_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The retry delay suggested to writers when the queue cannot accept a batch.
const RETRY_AFTER: Duration = Duration::from_secs(5);

struct AppendJob {
    batch: WriteBatch,
    done: oneshot::Sender<Result<WriteReport, String>>,
}

/// The send progress of every endpoint. Data that all endpoints have received can be deleted.
pub(crate) type EndpointProgressList = Arc<Mutex<Vec<Weak<Progress>>>>;

/// A handle for appending write batches to the on-disk remote write queue.
#[derive(Clone)]
pub(crate) struct Intake(mpsc::Sender<AppendJob>);

impl Intake {
    /// Starts the task that appends batches to `journal`, the on-disk remote write queue. It runs
    /// until the last clone of the handle is dropped. The returned receiver tracks the end of the
    /// queue.
    pub(crate) fn start(
        journal: Journal,
        endpoint_progress: EndpointProgressList,
        metrics: Metrics,
    ) -> (Self, watch::Receiver<QueueEnd>) {
        let (jobs, incoming) = mpsc::channel(MAX_PENDING_BATCHES);
        let (end_sender, end_receiver) = watch::channel(journal.queue_end());
        tokio::spawn(run_queue_append_loop(
            journal,
            incoming,
            end_sender,
            endpoint_progress,
            metrics,
        ));
        (Self(jobs), end_receiver)
    }

    /// Appends `batch` to the remote write queue. On success, the batch is on disk.
    pub(crate) async fn enqueue(&self, batch: WriteBatch) -> Result<WriteReport, Failure> {
        let (done, response) = oneshot::channel();
        let closed = || Failure::unavailable("the remote write queue is closed", RETRY_AFTER);
        self.0
            .send(AppendJob { batch, done })
            .await
            .map_err(|_| closed())?;
        let written = response.await.map_err(|_| closed())?;
        written.map_err(|error| {
            Failure::unavailable(format!("remote write queue: {error}"), RETRY_AFTER)
        })
    }
}

async fn run_queue_append_loop(
    mut journal: Journal,
    mut incoming: mpsc::Receiver<AppendJob>,
    end: watch::Sender<QueueEnd>,
    endpoint_progress: EndpointProgressList,
    metrics: Metrics,
) {
    let mut jobs = Vec::new();
    loop {
        let check_timer = async {
            match journal.may_have_targets_unscraped_since_restart() {
                true => tokio::time::sleep(MISSING_TARGET_CHECK_INTERVAL).await,
                false => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            count = incoming.recv_many(&mut jobs, MAX_PENDING_BATCHES) => if count == 0 { return },
            () = check_timer => {}
        }

        if !jobs.is_empty() && jobs.iter().all(|job| job.batch.scrape.is_some()) {
            tokio::time::sleep(LINGER).await;
            while jobs.len() < MAX_PENDING_BATCHES
                && let Ok(job) = incoming.try_recv()
            {
                jobs.push(job);
            }
        }

        let (batches, responders): (Vec<_>, Vec<_>) =
            jobs.drain(..).map(|job| (job.batch, job.done)).unzip();
        let min_cursor = {
            let mut endpoint_progress = endpoint_progress.lock();
            endpoint_progress.retain(|progress| progress.strong_count() > 0);
            endpoint_progress
                .iter()
                .filter_map(|progress| Some(progress.upgrade()?.queue_resume_position().position))
                .min()
        };

        let work = tokio::task::spawn_blocking(move || {
            let written = journal.append(&batches);
            if let Some(Err(error)) =
                min_cursor.map(|min_cursor| journal.remove_sent_segments(min_cursor))
            {
                tracing::warn!(%error, "failed to remove sent samples from the remote write queue");
            }
            (journal, written)
        });
        let Ok((returned_journal, written)) = work.await else {
            tracing::error!("internal error: remote write is stopped until a restart");
            return;
        };
        journal = returned_journal;

        metrics.queue_bytes.set(journal.total_bytes() as i64);
        end.send_replace(journal.queue_end());
        match written {
            Ok(reports) => {
                let sum = |field: fn(&WriteReport) -> u64| reports.iter().map(field).sum();
                let counts = [
                    sum(|r| r.written.samples),
                    sum(|r| r.written.histograms),
                    sum(|r| r.written.exemplars),
                ];
                metrics.record_enqueued_counts(counts, journal.queue_end().max_timestamp);
                for (report, responder) in reports.into_iter().zip(responders) {
                    // A send error is ignored, because the caller may no longer be waiting for the
                    // report.
                    let _ = responder.send(Ok(report));
                }
            }
            Err(error) => responders.into_iter().for_each(|responder| {
                let _ = responder.send(Err(error.to_string()));
            }),
        }
    }
}
