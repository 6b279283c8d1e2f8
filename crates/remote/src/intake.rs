//! The entry to the queue: waiting batches are written together.

use std::sync::{Arc, Weak};
use std::time::Duration;

use model::Failure;
use model::seam::{WriteBatch, WriteReport};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use crate::cursor::Progress;
use crate::journal::{End, Journal};
use crate::metrics::Metrics;

/// Batches that wait at most; who has one more waits itself.
const WAITING: usize = 256;
/// Nobody waits for the end of a scrape: others may join it in one `fdatasync`.
const LINGER: Duration = Duration::from_millis(50);
/// How often it is looked for targets that nobody scrapes any more since the start.
const LOOK: Duration = Duration::from_secs(5);
/// When to try again what the disk did not take.
const AGAIN: Duration = Duration::from_secs(5);

struct Job {
    batch: WriteBatch,
    done: oneshot::Sender<Result<WriteReport, String>>,
}

/// Receivers that have not got everything; what all have got may go.
pub(crate) type Readers = Arc<Mutex<Vec<Weak<Progress>>>>;

/// Takes batches.
#[derive(Clone)]
pub(crate) struct Intake(mpsc::Sender<Job>);

impl Intake {
    /// Begins to write to `journal`. It ends with the last clone of this; `end` follows it.
    pub(crate) fn start(
        journal: Journal,
        readers: Readers,
        metrics: Metrics,
    ) -> (Self, watch::Receiver<End>) {
        let (jobs, incoming) = mpsc::channel(WAITING);
        let (end, ends) = watch::channel(journal.end());
        tokio::spawn(write(journal, incoming, end, readers, metrics));
        (Self(jobs), ends)
    }

    /// Puts `batch` into the queue; it is on the disk when this returns well.
    pub(crate) async fn put(&self, batch: WriteBatch) -> Result<WriteReport, Failure> {
        let (done, answer) = oneshot::channel();
        let closed = || Failure::unavailable("the remote write queue is closed", AGAIN);
        self.0.send(Job { batch, done }).await.map_err(|_| closed())?;
        let written = answer.await.map_err(|_| closed())?;
        written.map_err(|error| Failure::unavailable(format!("remote write queue: {error}"), AGAIN))
    }
}

async fn write(
    mut journal: Journal,
    mut incoming: mpsc::Receiver<Job>,
    end: watch::Sender<End>,
    readers: Readers,
    metrics: Metrics,
) {
    let mut jobs = Vec::new();
    loop {
        let look = async {
            match journal.may_miss() {
                true => tokio::time::sleep(LOOK).await,
                false => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            count = incoming.recv_many(&mut jobs, WAITING) => if count == 0 { return },
            () = look => {}
        }
        if !jobs.is_empty() && jobs.iter().all(|job| job.batch.scrape.is_some()) {
            tokio::time::sleep(LINGER).await;
            while jobs.len() < WAITING
                && let Ok(job) = incoming.try_recv()
            {
                jobs.push(job);
            }
        }
        let (batches, answers): (Vec<_>, Vec<_>) = jobs.drain(..).map(|job| (job.batch, job.done)).unzip();
        let sent = {
            let mut readers = readers.lock();
            readers.retain(|reader| reader.strong_count() > 0);
            readers.iter().filter_map(|reader| Some(reader.upgrade()?.cursor().at)).min()
        };
        let work = tokio::task::spawn_blocking(move || {
            let written = journal.append(&batches);
            if let Some(Err(error)) = sent.map(|sent| journal.sent(sent)) {
                tracing::warn!(%error, "failed to remove sent samples from the remote write queue");
            }
            (journal, written)
        });
        let Ok((own, written)) = work.await else {
            tracing::error!("internal error: remote write is stopped until a restart");
            return;
        };
        journal = own;
        metrics.queue_bytes.set(journal.bytes() as i64);
        end.send_replace(journal.end());
        match written {
            Ok(reports) => {
                let sum = |of: fn(&WriteReport) -> u64| reports.iter().map(of).sum();
                let counts =
                    [sum(|r| r.written.samples), sum(|r| r.written.histograms), sum(|r| r.written.exemplars)];
                metrics.came(counts, journal.end().newest);
                for (report, answer) in reports.into_iter().zip(answers) {
                    // Who asked may have gone away.
                    let _ = answer.send(Ok(report));
                }
            }
            Err(error) => answers.into_iter().for_each(|answer| {
                let _ = answer.send(Err(error.to_string()));
            }),
        }
    }
}
