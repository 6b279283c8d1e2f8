//! The health of a source, for nodes that could query it instead.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Cloning shares it.
#[derive(Clone, Debug, Default)]
pub struct SourceHealth(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    bad_since: Option<Instant>,
    /// It is as bad as the worst of these, too.
    others: Vec<SourceHealth>,
}

impl SourceHealth {
    /// The source has answered.
    pub(crate) fn good(&self) {
        self.0.lock().bad_since = None;
    }

    /// It has not.
    pub(crate) fn bad(&self) {
        self.0.lock().bad_since.get_or_insert_with(Instant::now);
    }

    /// It is read by way of `others`.
    pub(crate) fn depend_on(&self, others: Vec<Self>) {
        self.0.lock().others = others;
    }

    /// Whether it has not answered for so long.
    pub fn is_bad_for(&self, time: Duration) -> bool {
        let state = self.0.lock();
        state.bad_since.is_some_and(|since| since.elapsed() >= time)
            || state.others.iter().any(|other| other.is_bad_for(time))
    }
}
