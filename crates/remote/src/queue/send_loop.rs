//! The main loop of an endpoint's send queue: reads records, puts them into requests, and drains
//! the queue on shutdown.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use formats::remote_write::encode::Version;
use model::Backoff;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::{Queue, Stopped};
use crate::checkpoint;
use crate::cursor::QueueMark;
use crate::lookahead::{Lookahead, PendingRecord};
use crate::segment::Position;

/// How often the required number of shards is recomputed.
const RESHARD_INTERVAL: Duration = Duration::from_secs(10);
/// How many bytes of the on-disk remote write queue are read ahead of sending: about 100,000
/// samples.
const MAX_LOOKAHEAD_BYTES: usize = 1 << 20;
/// The interval between status requests to other nodes while the queue keeps up, and the maximum
/// backoff while it waits for them.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The initial backoff while the remote write queue waits for other nodes to send their older
/// samples.
const INITIAL_BACKOFF: Duration = Duration::from_millis(2);
/// Two durations that count from the stop signal: until no further records are sent, and until
/// in-flight requests are abandoned. Abandoned requests are sent after the next start.
const SHUTDOWN_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(4));
/// The delay before retrying after the queue could not be read.
const READ_RETRY_DELAY: Duration = Duration::from_secs(5);

impl Queue {
    /// Sends records until the queue is stopped, and drains for a few seconds more.
    pub(crate) async fn run_send_loop(mut self) {
        let done = CancellationToken::new();
        let checkpoints = checkpoint::persist_remote_write_cursor_periodically(
            self.dir.clone(),
            Arc::clone(&self.sender),
            self.start_mark,
            done.clone(),
        );
        let send = async {
            if self.send_until_stopped().await.is_ok() {
                // A timeout is ignored: records that cannot be sent before shutdown stay on disk.
                let _ = self.drain_queue_on_shutdown().await;
            }
            self.report_dropped_exemplars(true);
            self.close_shards().await;
            done.cancel();
        };
        tokio::join!(checkpoints, send);
    }

    /// Whether the drain period after the stop signal is over, so that no further record may be
    /// sent.
    fn is_past_drain_deadline(&self) -> bool {
        self.sender.stop.is_cancelled()
            && self.stopped_at.get_or_init(Instant::now).elapsed() >= SHUTDOWN_TIMEOUTS.0
    }

    /// Completes when the shutdown timeout expires and in-flight requests must be abandoned.
    pub(super) async fn wait_for_shutdown_timeout(&self) {
        self.sender.stop.cancelled().await;
        tokio::time::sleep_until(*self.stopped_at.get_or_init(Instant::now) + SHUTDOWN_TIMEOUTS.1)
            .await;
    }

    /// Sends records until the queue is stopped. Returns `Ok` if it stopped between two records.
    async fn send_until_stopped(&mut self) -> Result<(), Stopped> {
        let stop = self.sender.stop.clone();
        let outstanding = Arc::clone(&self.sender.outstanding);
        let mut reshard =
            tokio::time::interval_at(Instant::now() + RESHARD_INTERVAL, RESHARD_INTERVAL);
        reshard.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let metadata = self
            .sender
            .destination
            .settings
            .metadata
            .filter(|_| self.sender.destination.settings.version == Version::V1);
        let interval = metadata.map_or(Duration::MAX / 4, |(interval, _)| interval);
        let mut next_metadata_at = Instant::now().checked_add(interval);
        let mut next_read_at = Some(Instant::now());
        let mut next_release_at = Instant::now();
        let mut backoff = Backoff::new(INITIAL_BACKOFF, PEER_POLL_INTERVAL).with_growth_percent(50);
        let mut delay = Duration::ZERO;

        loop {
            let next_batch_deadline = self
                .shards
                .iter()
                .filter(|shard| shard.pending_request.is_some())
                .map(|shard| shard.send_deadline)
                .min();
            let has_capacity = self.has_space_in_read_ahead_buffer();
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                _ = reshard.tick() => {
                    self.report_dropped_exemplars(false);
                    self.adjust_shard_count().await?;
                }
                () = sleep_until_optional_deadline(next_metadata_at) => {
                    next_metadata_at = Instant::now().checked_add(interval);
                    self.send_metadata().await?;
                }
                () = sleep_until_optional_deadline(next_batch_deadline) => self.flush_shards(Some(Instant::now())).await?,
                () = sleep_until_optional_deadline(Some(next_release_at)), if !self.pending_records.is_empty() => {
                    let is_behind = !has_capacity || self.scanned.1.is_none();
                    let count = self.move_sendable_records_into_requests().await?;
                    delay = if count > 0 {
                        backoff.reset();
                        Duration::ZERO
                    } else {
                        backoff.advance()
                    };
                    let should_batch = self.pending_records.is_empty() && !is_behind && self.has_peers() && !outstanding.is_batching_suspended();
                    next_release_at = Instant::now() + if should_batch { PEER_POLL_INTERVAL.min(self.sender.destination.settings.batch_send_deadline) } else { delay };
                    // Read more of the remote write queue, because other nodes order their samples
                    // against it and may be waiting to learn about its later records.
                    if next_read_at.is_some_and(|due| due <= Instant::now()) {
                        next_read_at = self.fill_read_ahead_buffer().await;
                    }
                }
                () = outstanding.urgency_signal.notified() => {
                    next_release_at = next_release_at.min(Instant::now() + delay);
                    self.flush_shards(None).await?;
                }
                () = sleep_until_optional_deadline(next_read_at), if has_capacity => next_read_at = self.fill_read_ahead_buffer().await,
                changed = self.end.changed(), if next_read_at.is_none() => {
                    // If the task that appends to the queue has ended, keep sending the remaining
                    // records until the stop signal.
                    next_read_at = Some(Instant::now() + changed.map_or(READ_RETRY_DELAY, |()| Duration::ZERO));
                }
            }
        }
    }

    /// Sends the remaining records after the stop signal, so that other nodes do not send newer
    /// samples ahead of them.
    async fn drain_queue_on_shutdown(&mut self) -> Result<(), Stopped> {
        while !self.is_past_drain_deadline() {
            self.sender.outstanding.suspend_batching();
            self.fill_read_ahead_buffer().await;
            if self.pending_records.is_empty() {
                break;
            }
            if self.move_sendable_records_into_requests().await? == 0 {
                tokio::time::sleep(INITIAL_BACKOFF * 5).await;
            }
        }
        self.flush_shards(None).await
    }

    fn has_peers(&self) -> bool {
        self.order
            .as_ref()
            .is_some_and(|order| !order.is_only_node())
    }

    fn has_space_in_read_ahead_buffer(&self) -> bool {
        self.pending_bytes < MAX_LOOKAHEAD_BYTES
    }

    /// Reads from the on-disk remote write queue until the read-ahead buffer is full or the queue
    /// ends. Returns when to read again, or `None` to wait until the queue grows.
    async fn fill_read_ahead_buffer(&mut self) -> Option<Instant> {
        let end = *self.end.borrow_and_update();
        self.scanned.1 = None;

        while self.scanned.0 < end.position {
            if !self.has_space_in_read_ahead_buffer() {
                return Some(Instant::now());
            }
            let mut records = match self.read_next_queued_records(end.position).await {
                Ok(records) => records,
                Err(error) => {
                    tracing::error!(dir = %self.dir.display(), %error, "failed to read the remote write queue");
                    return Some(Instant::now() + READ_RETRY_DELAY);
                }
            };

            let previous_position = self.scanned.0;
            self.scanned.0 = records
                .last()
                .map_or(end.position, |last| last.record.end_position())
                .max(previous_position);
            records.retain(|pending| pending.record.position >= previous_position);

            let unsent = records
                .iter()
                .filter(|pending| pending.record.position >= self.start_mark.position);
            self.sender.outstanding.add_unconfirmed_records(
                unsent.map(|pending| Arc::clone(&pending.summary)),
                self.scanned.0,
            );
            self.pending_bytes += records
                .iter()
                .map(|pending| pending.record.payload.len())
                .sum::<usize>();
            self.pending_records.extend(records);
        }

        self.scanned.1 = Some(QueueMark {
            position: end.position,
            samples: end.samples,
        });
        self.advance_read_position_if_idle();
        None
    }

    async fn read_next_queued_records(&mut self, end: Position) -> io::Result<Vec<PendingRecord>> {
        // The reader is created on the first read, and again after a panic.
        let new_lookahead = || {
            Lookahead::new(
                self.dir.clone(),
                self.scanned.0.segment,
                self.order.is_some(),
            )
        };
        let mut lookahead = self.lookahead.take().unwrap_or_else(new_lookahead);
        let with_keys = self.has_peers();
        let read = tokio::task::spawn_blocking(move || {
            (lookahead.read_next_records(end, with_keys), lookahead)
        });
        let (records, lookahead) = read.await?;
        self.lookahead = Some(lookahead);
        records
    }

    /// Moves the read position to the end of the remote write queue if all its records have been
    /// put into requests.
    fn advance_read_position_if_idle(&mut self) {
        if let Some(end) = self.scanned.1.filter(|_| self.pending_records.is_empty()) {
            self.read_mark = end;
            self.sender
                .outstanding
                .progress
                .set_queue_read_position(end);
        }
    }

    /// Puts the queued records that need not wait for older samples on other nodes into remote
    /// write requests, and returns their number.
    async fn move_sendable_records_into_requests(&mut self) -> Result<usize, Stopped> {
        let mut count = self.pending_records.len();
        if let Some(order) = &mut self.order {
            let unsent = self
                .pending_records
                .iter()
                .filter(|pending| pending.record.position >= self.start_mark.position);
            let unsent: Vec<_> = unsent.map(|pending| Arc::clone(&pending.summary)).collect();
            if !unsent.is_empty() {
                count = count - unsent.len() + order.count_sendable_records(&unsent).await;
            }
        }

        for _ in 0..count {
            // Stop only between two records, so that no sample is sent twice.
            let may_send = !self.is_past_drain_deadline();
            let Some(pending) = self.pending_records.pop_front_if(|_| may_send) else {
                break;
            };
            self.pending_bytes -= pending.record.payload.len();
            self.batch_queue_record_for_sending(&pending).await?;
        }

        self.advance_read_position_if_idle();
        if self.sender.outstanding.is_batching_suspended() {
            self.flush_shards(None).await?;
        }
        Ok(count)
    }
}

/// Completes at `time`, or never if it is `None`.
async fn sleep_until_optional_deadline(time: Option<Instant>) {
    match time {
        // Do not sleep for a time in the past, because the timer would round up to the next
        // millisecond.
        Some(time) if time <= Instant::now() => tokio::task::coop::consume_budget().await,
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}
