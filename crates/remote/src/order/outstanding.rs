//! This node's unconfirmed records for one endpoint, as published to its peers.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use model::seam::Clock;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::message::{Status, StatusRequest};
use super::window::{Summary, Window};
use crate::cursor::Progress;
use crate::journal::End;
use crate::segment::Position;

/// For how long after an urgent request nothing is held back for batching.
const URGENT_FOR: Duration = Duration::from_secs(1);
/// Samples that have waited so much longer than `batch_send_deadline` are a backlog.
const LATE: Duration = Duration::from_secs(5);
/// A response takes no further record once it has so many keys.
const RESPONSE_KEYS: usize = 200_000;

/// The unconfirmed part of the queue for one receiver.
pub(crate) struct Outstanding {
    pub(crate) progress: Arc<Progress>,
    pub(crate) end: watch::Receiver<End>,
    /// Tells the queue that somebody waits for it.
    pub(crate) urged: Notify,
    session: u64,
    clock: Arc<dyn Clock>,
    late_ms: i64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    window: Window,
    /// How far the window reaches.
    scanned: Position,
    confirmed: Position,
    /// When a request last failed, or the queue started, ms.
    interrupted: i64,
    cannot_connect: bool,
    urgent_until: Option<Instant>,
}

impl Outstanding {
    /// Nothing has been read yet. `deadline` is the receiver's `batch_send_deadline`.
    pub(crate) fn new(end: watch::Receiver<End>, clock: Arc<dyn Clock>, deadline: Duration) -> Self {
        Self {
            progress: Arc::default(),
            end,
            urged: Notify::new(),
            session: RandomState::new().hash_one(0) | 1,
            late_ms: i64::try_from((deadline + LATE).as_millis()).unwrap_or(i64::MAX),
            state: Mutex::new(State { interrupted: clock.now_ms(), ..State::default() }),
            clock,
        }
    }

    /// Adds the records that were read before `scanned`.
    pub(crate) fn extend(&self, records: impl Iterator<Item = Arc<Summary>>, scanned: Position) {
        let mut state = self.state.lock();
        records.for_each(|record| state.window.push(record));
        state.scanned = scanned;
    }

    /// Lets other nodes pass what comes before `cursor`. It must be on the disk: else a restart would repeat older samples after
    /// their newer ones.
    pub(crate) fn confirm(&self, cursor: Position) {
        let mut state = self.state.lock();
        state.window.confirm(cursor);
        state.confirmed = cursor;
    }

    /// Notes the outcome of a request.
    pub(crate) fn attempted(&self, has_response: bool, is_final: bool) {
        let mut state = self.state.lock();
        state.cannot_connect = !has_response;
        if !is_final {
            state.interrupted = self.clock.now_ms();
        }
    }

    /// Has samples sent and confirmed without delay for a moment.
    pub(crate) fn urge(&self) {
        self.state.lock().urgent_until = Some(Instant::now() + URGENT_FOR);
        self.urged.notify_one();
        self.progress.advanced.notify_one();
    }

    pub(crate) fn is_urgent(&self) -> bool {
        self.state.lock().urgent_until.is_some_and(|until| Instant::now() < until)
    }

    pub(super) fn has_backlog(&self) -> bool {
        let state = self.state.lock();
        let limit = state.interrupted.max(self.clock.now_ms().saturating_sub(self.late_ms));
        state.window.records.front().is_some_and(|first| first.received < limit)
    }

    /// Gives `read` the window, and whether the queue goes on after it.
    pub(super) fn with_window<T>(&self, read: impl FnOnce(&Window, bool) -> T) -> T {
        let end = self.end.borrow().position;
        let state = self.state.lock();
        read(&state.window, state.scanned < end)
    }

    /// The response to another node.
    pub(crate) fn status(&self, request: &StatusRequest) -> Status {
        if request.urgent {
            self.urge();
        }
        let (end, has_backlog) = (self.end.borrow().position, self.has_backlog());
        let state = self.state.lock();
        let all = &state.window.records;
        let known =
            all.partition_point(|record| request.session == self.session && record.at <= request.after);
        let mut keys = 0;
        let fits = |record: &&Arc<Summary>| {
            let has_room = keys < RESPONSE_KEYS;
            keys += record.keys.len() + 2;
            has_room
        };
        let records: Vec<_> = all.range(known..).take_while(fits).cloned().collect();
        Status {
            session: self.session,
            confirmed: state.confirmed,
            has_more: state.scanned < end || known + records.len() < all.len(),
            has_backlog,
            cannot_connect: state.cannot_connect,
            records,
        }
    }
}
