//! The records in this node's remote write queue that one endpoint has not yet confirmed. Other
//! nodes request them to keep samples in order.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use model::seam::Clock;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::message::{Status, StatusRequest};
use super::window::{RecordSummary, Window};
use crate::cursor::Progress;
use crate::journal::QueueEnd;
use crate::segment::Position;

/// How long remote write stops waiting for batches to fill up, after a flush was requested or
/// another node reported that it is waiting for these samples.
const URGENT_MODE_DURATION: Duration = Duration::from_secs(1);
/// Samples count as a backlog once they have waited this much longer than `batch_send_deadline`.
const BACKLOG_GRACE: Duration = Duration::from_secs(5);
/// The limit on the number of series listed in a remote write queue status response to another
/// node. Once it is reached, no further queue record is added.
const MAX_RESPONSE_KEYS: usize = 200_000;

/// The part of the remote write queue that one endpoint has not yet confirmed.
pub(crate) struct UnconfirmedRecords {
    pub(crate) progress: Arc<Progress>,
    pub(crate) end: watch::Receiver<QueueEnd>,
    /// Notifies the remote write queue that a flush or another node is waiting for its samples to
    /// be sent.
    pub(crate) urgency_signal: Notify,
    session: u64,
    clock: Arc<dyn Clock>,
    backlog_age_ms: i64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    window: Window,
    /// The position in the remote write queue up to which records have been read and added to the
    /// unconfirmed ones in `window`.
    scanned_up_to: Position,
    confirmed_up_to: Position,
    /// The time at which a request last failed or the queue started, as a Unix timestamp in
    /// milliseconds.
    interrupted_at: i64,
    cannot_connect: bool,
    urgent_until: Option<Instant>,
}

impl UnconfirmedRecords {
    /// Creates the state of a queue that has not been read yet. `deadline` is the endpoint's
    /// `batch_send_deadline`.
    pub(crate) fn new(
        end: watch::Receiver<QueueEnd>,
        clock: Arc<dyn Clock>,
        deadline: Duration,
    ) -> Self {
        Self {
            progress: Arc::default(),
            end,
            urgency_signal: Notify::new(),
            session: RandomState::new().hash_one(0) | 1,
            backlog_age_ms: i64::try_from((deadline + BACKLOG_GRACE).as_millis())
                .unwrap_or(i64::MAX),
            state: Mutex::new(State {
                interrupted_at: clock.now_ms(),
                ..State::default()
            }),
            clock,
        }
    }

    /// Adds `records` to those that the remote write endpoint has not confirmed yet. `scanned` is
    /// the position up to which the queue has been read.
    pub(crate) fn add_unconfirmed_records(
        &self,
        records: impl Iterator<Item = Arc<RecordSummary>>,
        scanned: Position,
    ) {
        let mut state = self.state.lock();
        records.for_each(|record| state.window.push(record));
        state.scanned_up_to = scanned;
    }

    /// Marks the remote write queue's records before the position `cursor` as confirmed by the
    /// endpoint, so that other nodes no longer wait for them. The position must be saved to disk
    /// first; otherwise a restart would resend these samples after other nodes have sent newer
    /// ones.
    pub(crate) fn confirm_queue_records_before(&self, cursor: Position) {
        let mut state = self.state.lock();
        state.window.remove_queue_records_before(cursor);
        state.confirmed_up_to = cursor;
    }

    /// Records whether a remote write request got a response, and whether that response was final,
    /// so that no retry follows.
    pub(crate) fn record_send_attempt(&self, has_response: bool, is_final: bool) {
        let mut state = self.state.lock();
        state.cannot_connect = !has_response;
        if !is_final {
            state.interrupted_at = self.clock.now_ms();
        }
    }

    /// Makes the remote write queue send and confirm samples without delay for a short time.
    pub(crate) fn suspend_batching(&self) {
        self.state.lock().urgent_until = Some(Instant::now() + URGENT_MODE_DURATION);
        self.urgency_signal.notify_one();
        self.progress.advanced.notify_one();
    }

    pub(crate) fn is_batching_suspended(&self) -> bool {
        self.state
            .lock()
            .urgent_until
            .is_some_and(|until| Instant::now() < until)
    }

    pub(super) fn has_backlog(&self) -> bool {
        let state = self.state.lock();
        let limit = state
            .interrupted_at
            .max(self.clock.now_ms().saturating_sub(self.backlog_age_ms));
        state
            .window
            .records
            .front()
            .is_some_and(|first| first.received_at < limit)
    }

    /// Calls `read` with the remote write queue's unconfirmed records that have been read so far,
    /// and with whether more records follow them.
    pub(super) fn with_unconfirmed_records_locked<T>(
        &self,
        read: impl FnOnce(&Window, bool) -> T,
    ) -> T {
        let end = self.end.borrow().position;
        let state = self.state.lock();
        read(&state.window, state.scanned_up_to < end)
    }

    /// Builds the response to another node's status request.
    pub(crate) fn build_queue_status_response(&self, request: &StatusRequest) -> Status {
        if request.is_urgent {
            self.suspend_batching();
        }

        let end = self.end.borrow().position;
        let has_backlog = self.has_backlog();
        let state = self.state.lock();
        let window_records = &state.window.records;
        let known_count = window_records.partition_point(|record| {
            request.session == self.session && record.position <= request.after
        });

        let mut keys = 0;
        let fits = |record: &&Arc<RecordSummary>| {
            let has_room = keys < MAX_RESPONSE_KEYS;
            keys += record.keys.len() + 2;
            has_room
        };
        let records: Vec<_> = window_records
            .range(known_count..)
            .take_while(fits)
            .cloned()
            .collect();

        Status {
            session: self.session,
            confirmed: state.confirmed_up_to,
            has_more: state.scanned_up_to < end
                || known_count + records.len() < window_records.len(),
            has_backlog,
            cannot_connect: state.cannot_connect,
            records,
        }
    }
}
