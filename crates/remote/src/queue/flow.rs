//! When a queue reads, when its records go into requests, and how it stops.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use formats::remote_write::encode::Version;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::{Queue, Stopped};
use crate::checkpoint;
use crate::cursor::QueueMark;
use crate::lookahead::{Lookahead, PendingRecord};
use crate::segment::Position;

/// How often it is looked at how many shards are needed.
const RESHARD: Duration = Duration::from_secs(10);
/// Bytes of records that are read ahead of what may be sent: about 100,000 samples.
const LOOKAHEAD: usize = 1 << 20;
/// Between two requests to other nodes while the queue keeps up, and at most while it waits for them.
const ROUND: Duration = Duration::from_millis(100);
/// The first pause while it waits for them.
const FIRST_PAUSE: Duration = Duration::from_millis(2);
/// For how long after a stop further records are sent, and when requests under way are given up. They are sent after the next start.
const STOP: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(4));
/// Pause after the queue could not be read.
const AGAIN: Duration = Duration::from_secs(5);

impl Queue {
    /// Sends until it is stopped, and for a few seconds more.
    pub(crate) async fn run(mut self) {
        let done = CancellationToken::new();
        let cursor = checkpoint::run(self.dir.clone(), Arc::clone(&self.sender), self.from, done.clone());
        let send = async {
            if self.follow().await.is_ok() {
                // What finds no place stays on the disk.
                let _ = self.finish().await;
            }
            self.close_shards().await;
            done.cancel();
        };
        tokio::join!(cursor, send);
    }

    /// Whether it was stopped long enough ago not to begin another record.
    fn is_closed(&self) -> bool {
        self.sender.stop.is_cancelled() && self.stopped.get_or_init(Instant::now).elapsed() >= STOP.0
    }

    /// Ends when requests under way are given up.
    pub(super) async fn out_of_time(&self) {
        self.sender.stop.cancelled().await;
        tokio::time::sleep_until(*self.stopped.get_or_init(Instant::now) + STOP.1).await;
    }

    /// Sends until the stop; `Ok` when that comes between two records.
    async fn follow(&mut self) -> Result<(), Stopped> {
        let (stop, outstanding) = (self.sender.stop.clone(), Arc::clone(&self.sender.outstanding));
        let mut reshard = tokio::time::interval_at(Instant::now() + RESHARD, RESHARD);
        reshard.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let metadata =
            self.sender.to.settings.metadata.filter(|_| self.sender.to.settings.version == Version::V1);
        let interval = metadata.map_or(Duration::MAX / 4, |(interval, _)| interval);
        let mut metadata_due = Instant::now().checked_add(interval);
        let (mut read_due, mut round_due, mut pause) = (Some(Instant::now()), Instant::now(), Duration::ZERO);
        loop {
            let due = self.shards.iter().filter(|shard| shard.open.is_some()).map(|shard| shard.due).min();
            let has_room = self.has_room();
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                _ = reshard.tick() => self.reshard().await?,
                () = until(metadata_due) => {
                    metadata_due = Instant::now().checked_add(interval);
                    self.send_metadata().await?;
                }
                () = until(due) => self.flush(Some(Instant::now())).await?,
                () = until(Some(round_due)), if !self.waiting.is_empty() => {
                    let is_behind = !has_room || self.scanned.1.is_none();
                    let count = self.release().await?;
                    pause = if count > 0 { Duration::ZERO } else { (pause * 3 / 2).clamp(FIRST_PAUSE, ROUND) };
                    let gathers = self.waiting.is_empty() && !is_behind && self.has_peers() && !outstanding.is_urgent();
                    round_due = Instant::now() + if gathers { ROUND.min(self.sender.to.settings.deadline) } else { pause };
                    // Others may wait to see more of this queue.
                    if read_due.is_some_and(|due| due <= Instant::now()) {
                        read_due = self.read_ahead().await;
                    }
                }
                () = outstanding.urged.notified() => {
                    round_due = round_due.min(Instant::now() + pause);
                    self.flush(None).await?;
                }
                () = until(read_due), if has_room => read_due = self.read_ahead().await,
                changed = self.end.changed(), if read_due.is_none() => {
                    // Without a writer, what is there is sent until the stop.
                    read_due = Some(Instant::now() + changed.map_or(AGAIN, |()| Duration::ZERO));
                }
            }
        }
    }

    /// After the stop: sends the last records, so that other nodes do not overtake them.
    async fn finish(&mut self) -> Result<(), Stopped> {
        while !self.is_closed() {
            self.sender.outstanding.urge();
            self.read_ahead().await;
            if self.waiting.is_empty() {
                break;
            }
            if self.release().await? == 0 {
                tokio::time::sleep(FIRST_PAUSE * 5).await;
            }
        }
        self.flush(None).await
    }

    fn has_peers(&self) -> bool {
        self.order.as_ref().is_some_and(|order| !order.is_alone())
    }

    fn has_room(&self) -> bool {
        self.waiting_bytes < LOOKAHEAD
    }

    /// Reads as far as there is room; gives when to go on, if not only once the queue has grown.
    async fn read_ahead(&mut self) -> Option<Instant> {
        let end = *self.end.borrow_and_update();
        self.scanned.1 = None;
        while self.scanned.0 < end.position {
            if !self.has_room() {
                return Some(Instant::now());
            }
            let mut records = match self.read_chunk(end.position).await {
                Ok(records) => records,
                Err(error) => {
                    tracing::error!(dir = %self.dir.display(), %error, "failed to read the remote write queue");
                    return Some(Instant::now() + AGAIN);
                }
            };
            let known = self.scanned.0;
            self.scanned.0 = records.last().map_or(end.position, |last| last.record.end()).max(known);
            records.retain(|waiting| waiting.record.at >= known);
            let unsent = records.iter().filter(|waiting| waiting.record.at >= self.from.at);
            self.sender
                .outstanding
                .extend(unsent.map(|waiting| Arc::clone(&waiting.summary)), self.scanned.0);
            self.waiting_bytes += records.iter().map(|waiting| waiting.record.payload.len()).sum::<usize>();
            self.waiting.extend(records);
        }
        self.scanned.1 = Some(QueueMark { at: end.position, samples: end.samples });
        self.note_end();
        None
    }

    async fn read_chunk(&mut self, end: Position) -> io::Result<Vec<PendingRecord>> {
        // At the start, and after a panic.
        let fresh = || Lookahead::new(self.dir.clone(), self.scanned.0.segment, self.order.is_some());
        let (mut lookahead, with_keys) = (self.lookahead.take().unwrap_or_else(fresh), self.has_peers());
        let read = tokio::task::spawn_blocking(move || (lookahead.next(end, with_keys), lookahead));
        let (records, lookahead) = read.await?;
        self.lookahead = Some(lookahead);
        records
    }

    /// Moves the cursor to the end of the queue, if everything is in requests.
    fn note_end(&mut self) {
        if let Some(end) = self.scanned.1.filter(|_| self.waiting.is_empty()) {
            self.read = end;
            self.sender.outstanding.progress.read(end);
        }
    }

    /// Puts the records that need not wait for other nodes into requests; gives how many these were.
    async fn release(&mut self) -> Result<usize, Stopped> {
        let mut count = self.waiting.len();
        if let Some(order) = &mut self.order {
            let unsent = self.waiting.iter().filter(|waiting| waiting.record.at >= self.from.at);
            let unsent: Vec<_> = unsent.map(|waiting| Arc::clone(&waiting.summary)).collect();
            if !unsent.is_empty() {
                count = count - unsent.len() + order.sendable(&unsent).await;
            }
        }
        for _ in 0..count {
            // Ending between two records leaves nothing to be sent twice.
            let is_open = !self.is_closed();
            let Some(waiting) = self.waiting.pop_front_if(|_| is_open) else { break };
            self.waiting_bytes -= waiting.record.payload.len();
            self.record(&waiting).await?;
        }
        self.note_end();
        if self.sender.outstanding.is_urgent() {
            self.flush(None).await?;
        }
        Ok(count)
    }
}

/// Ends at `time`, or never.
async fn until(time: Option<Instant>) {
    match time {
        // A timer would round up to the next millisecond.
        Some(time) if time <= Instant::now() => tokio::task::coop::consume_budget().await,
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}
