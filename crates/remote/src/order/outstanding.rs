//! This node's unconfirmed records for one endpoint, as published to its peers.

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

/// How long after an urgent request samples are sent without waiting for a batch to fill.
const URGENT_FOR: Duration = Duration::from_secs(1);
/// Samples count as a backlog once they have waited this much longer than `batch_send_deadline`.
const BACKLOG_GRACE: Duration = Duration::from_secs(5);
/// No further record is added to a status response once it has this many keys.
const MAX_RESPONSE_KEYS: usize = 200_000;

/// The unconfirmed part of the queue for one endpoint.
pub(crate) struct Outstanding {
    pub(crate) progress: Arc<Progress>,
    pub(crate) end: watch::Receiver<QueueEnd>,
    /// Notifies the queue that a flush or another node is waiting for it.
    pub(crate) urgency_signal: Notify,
    session: u64,
    clock: Arc<dyn Clock>,
    backlog_age_ms: i64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    window: Window,
    /// The queue position up to which the window extends.
    scanned: Position,
    confirmed: Position,
    /// When a request last failed or the queue started, in milliseconds.
    interrupted: i64,
    cannot_connect: bool,
    urgent_until: Option<Instant>,
}

impl Outstanding {
    /// Creates the state of a queue that has not been read yet. `deadline` is the endpoint's
    /// `batch_send_deadline`.
    pub(crate) fn new(end: watch::Receiver<QueueEnd>, clock: Arc<dyn Clock>, deadline: Duration) -> Self {
        Self {
            progress: Arc::default(),
            end,
            urgency_signal: Notify::new(),
            session: RandomState::new().hash_one(0) | 1,
            backlog_age_ms: i64::try_from((deadline + BACKLOG_GRACE).as_millis()).unwrap_or(i64::MAX),
            state: Mutex::new(State { interrupted: clock.now_ms(), ..State::default() }),
            clock,
        }
    }

    /// Adds the records that were read before `scanned`.
    pub(crate) fn extend_window(&self, records: impl Iterator<Item = Arc<RecordSummary>>, scanned: Position) {
        let mut state = self.state.lock();
        records.for_each(|record| state.window.push(record));
        state.scanned = scanned;
    }

    /// Lets other nodes overtake the records before `cursor`. The cursor must be on disk first;
    /// otherwise a restart would resend older samples after newer ones from other nodes.
    pub(crate) fn confirm_before(&self, cursor: Position) {
        let mut state = self.state.lock();
        state.window.remove_before(cursor);
        state.confirmed = cursor;
    }

    /// Records the outcome of a request attempt.
    pub(crate) fn record_attempt(&self, has_response: bool, is_final: bool) {
        let mut state = self.state.lock();
        state.cannot_connect = !has_response;
        if !is_final {
            state.interrupted = self.clock.now_ms();
        }
    }

    /// Makes the queue send and confirm samples without delay for a short time.
    pub(crate) fn mark_urgent(&self) {
        self.state.lock().urgent_until = Some(Instant::now() + URGENT_FOR);
        self.urgency_signal.notify_one();
        self.progress.advanced.notify_one();
    }

    pub(crate) fn is_urgent(&self) -> bool {
        self.state.lock().urgent_until.is_some_and(|until| Instant::now() < until)
    }

    pub(super) fn has_backlog(&self) -> bool {
        let state = self.state.lock();
        let limit = state.interrupted.max(self.clock.now_ms().saturating_sub(self.backlog_age_ms));
        state.window.records.front().is_some_and(|first| first.received_at < limit)
    }

    /// Calls `read` with the window and with whether the queue has more records after it.
    pub(super) fn with_window<T>(&self, read: impl FnOnce(&Window, bool) -> T) -> T {
        let end = self.end.borrow().position;
        let state = self.state.lock();
        read(&state.window, state.scanned < end)
    }

    /// Builds the response to another node's status request.
    pub(crate) fn build_status(&self, request: &StatusRequest) -> Status {
        if request.is_urgent {
            self.mark_urgent();
        }

        let end = self.end.borrow().position;
        let has_backlog = self.has_backlog();
        let state = self.state.lock();
        let window_records = &state.window.records;
        let known_count = window_records
            .partition_point(|record| request.session == self.session && record.position <= request.after);

        let mut keys = 0;
        let fits = |record: &&Arc<RecordSummary>| {
            let has_room = keys < MAX_RESPONSE_KEYS;
            keys += record.keys.len() + 2;
            has_room
        };
        let records: Vec<_> = window_records.range(known_count..).take_while(fits).cloned().collect();

        Status {
            session: self.session,
            confirmed: state.confirmed,
            has_more: state.scanned < end || known_count + records.len() < window_records.len(),
            has_backlog,
            cannot_connect: state.cannot_connect,
            records,
        }
    }
}
