//! Measures waits by polling a counter of completed work, and decides whether a node is stalled.
//!
//! Checks are counted rather than timed, so the time for which the process was frozen or short of
//! CPU is not blamed on its disk.

use std::time::Duration;

use super::{RECOVERY, SLOW, STALL};

pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The waits for one kind of work, which is done a piece at a time.
#[derive(Debug, Default)]
pub(super) struct Wait {
    completed: u64,
    was_pending: bool,
    pub(super) current: Duration,
    previous: Duration,
}

impl Wait {
    /// Records how many pieces are `completed`, and whether another one `is_pending`.
    pub(super) fn check(&mut self, (completed, is_pending): (u64, bool)) {
        match completed - std::mem::replace(&mut self.completed, completed) {
            0 if self.was_pending && is_pending => self.current += CHECK_INTERVAL,
            0 => self.current = Duration::ZERO,
            1 => self.previous = std::mem::take(&mut self.current),
            _ => (self.previous, self.current) = Default::default(),
        }
        self.was_pending = is_pending;
    }

    /// Returns the current wait, or the previous one if that is longer.
    pub(super) fn recent(&self) -> Duration {
        self.current.max(self.previous)
    }
}

/// Whether a node is stalled.
#[derive(Debug, Default)]
pub(super) struct Stall {
    pub(super) is_stalled: bool,
    /// For how long the checks have contradicted `is_stalled`.
    contradicted_for: Duration,
}

impl Stall {
    pub(super) fn check(&mut self, is_slow: bool) {
        self.contradicted_for = match is_slow == self.is_stalled {
            true => Duration::ZERO,
            false => self.contradicted_for + CHECK_INTERVAL,
        };
        // A node is found slow only after it has been so for a while.
        if self.contradicted_for > if is_slow { STALL - SLOW } else { RECOVERY } {
            (self.is_stalled, self.contradicted_for) = (is_slow, Duration::ZERO);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs fsyncs of the given seconds one after the other, and returns the seconds at which the
    /// node has stalled or recovered.
    fn changes(fsyncs: &[f64]) -> Vec<f64> {
        let ends = Vec::from_iter(fsyncs.iter().scan(0.1, |time, took| {
            *time += took;
            Some(*time)
        }));
        let (mut wait, mut stall) = (Wait::default(), Stall::default());
        let checks = (1..).map(|check| f64::from(check) / 2.0);
        Vec::from_iter(
            checks
                .take_while(|now| now < ends.last().unwrap())
                .filter(|now| {
                    wait.check((ends.partition_point(|end| end <= now) as u64, true));
                    let before = stall.is_stalled;
                    stall.check(wait.recent() >= SLOW);
                    stall.is_stalled != before
                }),
        )
    }

    #[test]
    fn only_lasting_slowness_is_a_stall() {
        assert_eq!(changes(&[2.0; 100]), [0.0; 0]);
        assert_eq!(
            changes(&[&[8.0][..], &[0.01; 3000], &[8.0, 0.01, 1.0]].concat()),
            [0.0; 0]
        );
        assert_eq!(changes(&[5.0; 100]), [10.5]);
        assert_eq!(changes(&[3600.0]), [10.5]);
    }

    #[test]
    fn a_node_recovers_only_after_a_minute_without_a_slow_fsync() {
        let (hang, fast) = (&[20.0][..], &[0.25; 200][..]);
        let fsyncs = [hang, fast, &[5.0], fast, fast].concat();
        assert_eq!(changes(&fsyncs), [10.5, 135.5]);
    }

    #[test]
    fn an_idle_disk_is_not_waited_for() {
        let mut wait = Wait::default();
        for check in [(3, false), (3, false), (3, true), (4, true), (5, false)] {
            wait.check(check);
            assert_eq!(wait.recent(), Duration::ZERO);
        }
    }
}
