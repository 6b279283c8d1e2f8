//! Tracks the health of a service discovery source, so that another node can take over querying it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A handle to the health of a discovery source. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct SourceHealth(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    bad_since: Option<Instant>,
    /// The health of the discovery sources that this one depends on. It counts as failing when any
    /// of them is failing.
    others: Vec<SourceHealth>,
}

impl SourceHealth {
    /// Records that the service discovery source responded.
    pub(crate) fn record_discovery_success(&self) {
        self.0.lock().bad_since = None;
    }

    /// Records that a request to the service discovery source failed.
    pub(crate) fn record_discovery_failure(&self) {
        self.0.lock().bad_since.get_or_insert_with(Instant::now);
    }

    /// Replaces the dependencies of this service discovery source. It counts as failing when any of
    /// them is failing.
    pub(crate) fn set_health_dependencies(&self, dependencies: Vec<Self>) {
        self.0.lock().others = dependencies;
    }

    /// Whether the service discovery source or one of its dependencies has been failing for at
    /// least `duration`.
    pub fn has_been_failing_for(&self, duration: Duration) -> bool {
        let state = self.0.lock();
        state
            .bad_since
            .is_some_and(|since| since.elapsed() >= duration)
            || state
                .others
                .iter()
                .any(|dependency| dependency.has_been_failing_for(duration))
    }
}
