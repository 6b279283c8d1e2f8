//! Whether a replica may lead and campaign, given the speed of its disk.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::timeouts::VOTE_TIMEOUT;

#[derive(Debug, Default)]
pub(crate) struct Participation {
    pub(super) bypassed: watch::Sender<bool>,
    next_campaign: Mutex<Option<Instant>>,
}

impl Participation {
    /// Whether the group works without this replica, because its node is stalled. The replica then
    /// sends no messages, and what it knows of the group may be frozen.
    pub(crate) fn is_bypassed(&self) -> bool {
        *self.bypassed.borrow()
    }

    pub(crate) fn set_bypassed(&self, is_bypassed: bool) {
        (self.bypassed).send_if_modified(|it| std::mem::replace(it, is_bypassed) != is_bypassed);
    }

    /// Runs `work`, but returns `None` as soon as the replica is bypassed.
    pub(crate) async fn unless_bypassed<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut bypassed = self.bypassed.subscribe();
        tokio::select! {
            biased;
            result = work => Some(result),
            _ = bypassed.wait_for(|it| *it) => None,
        }
    }

    /// Records how long storing a vote `took`. The election now waits for the disks of the others,
    /// which may need two such fsyncs, and a new campaign would only void it.
    pub(super) fn record_stored_vote(&self, took: Duration) {
        // After a hang, nobody waits for this vote any more.
        let pause = (took < VOTE_TIMEOUT).then(|| VOTE_TIMEOUT.min(took * 2));
        *self.next_campaign.lock() = pause.map(|pause| Instant::now() + pause);
    }

    pub(super) fn may_campaign(&self) -> bool {
        (self.next_campaign.lock()).is_none_or(|at| at <= Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_vote_delays_the_next_campaign_but_a_hang_does_not() {
        let participation = Participation::default();
        participation.record_stored_vote(Duration::from_secs(2));
        tokio::time::advance(Duration::from_secs(3)).await;
        assert!(!participation.may_campaign());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(participation.may_campaign());

        participation.record_stored_vote(Duration::from_secs(3600));
        assert!(participation.may_campaign());
    }
}
