//! A lease on simulated nodes, whose holder increments a counter record.
//!
//! Invariant: no number is acknowledged twice, whether through a lost write or two holders, and
//! each holder continues from all earlier ones. This is why alerting neither repeats nor loses
//! notifications.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::coordination::{Coordinator, CoordinatorInner, LeaseWriteError};

pub(super) const LEASE_NAME: &str = "count";
const COUNTER_KEY: &[u8] = b"count";
/// The delays between two increments of the counter, used in turn. The longest one lets the Raft
/// groups hibernate.
const INCREMENT_DELAYS: [Duration; 3] = [
    Duration::from_millis(50),
    Duration::from_millis(400),
    Duration::from_millis(1500),
];

/// The acknowledged counter values, shared by all nodes of a run.
pub(crate) type AcknowledgedCounts = Arc<Mutex<CounterHistory>>;

/// The counter values that lease holders have acknowledged, and the first invariant violation among
/// them.
#[derive(Default)]
pub(crate) struct CounterHistory {
    /// The lease's handover count at the time each counter value was acknowledged, by counter
    /// value.
    lease_by_value: BTreeMap<u64, u64>,
    violation: Option<String>,
}

impl CounterHistory {
    /// Records that the counter value `number` was acknowledged under the lease `lease_number`.
    /// Acknowledgements may arrive late, so higher values may be recorded already.
    fn record_acknowledged_counter_value(&mut self, number: u64, lease_number: u64) {
        let before = self
            .lease_by_value
            .range(..number)
            .next_back()
            .map(|(_, lease_number)| *lease_number);
        let after = self
            .lease_by_value
            .range(number..)
            .next()
            .map(|(number, lease_number)| (*number, *lease_number));
        let is_valid = before.is_none_or(|before| before <= lease_number)
            && after.is_none_or(|(next, next_lease_number)| {
                next != number && lease_number <= next_lease_number
            });
        if !is_valid {
            let message = format!(
                "I24 lease: counter value {number} under lease {lease_number}, after {before:?} and before {after:?}"
            );
            self.violation.get_or_insert(message);
        }
        self.lease_by_value.insert(number, lease_number);
    }

    /// Returns the number of acknowledged counter values.
    pub(crate) fn len(&self) -> usize {
        self.lease_by_value.len()
    }

    /// Returns how often the lease changed hands, up to the last acknowledged value.
    pub(crate) fn lease_handover_count(&self) -> u64 {
        self.lease_by_value
            .last_key_value()
            .map_or(0, |(_, lease_number)| *lease_number)
    }

    /// Fails with the first recorded violation of the lease invariant, if there was one.
    pub(crate) fn check_lease_invariant(&self) -> Result<(), String> {
        self.violation.clone().map_or(Ok(()), Err)
    }
}

/// Increments the counter whenever this node holds the lease, until the node stops.
pub(crate) async fn increment_counter_while_holding_lease(
    state: std::sync::Weak<CoordinatorInner>,
    acknowledged: AcknowledgedCounts,
) {
    let coordinator = Coordinator(state);
    let mut lease_watch = coordinator.offer_to_hold_lease(LEASE_NAME);
    loop {
        let lease = lease_watch
            .wait_for(Option::is_some)
            .await
            .map(|lease| lease.clone());
        let Ok(Some(lease)) = lease else { return };
        let Ok(stored) = coordinator.get(COUNTER_KEY) else {
            return;
        };
        let stored = stored.and_then(|text| std::str::from_utf8(&text).ok()?.parse::<u64>().ok());
        let mut next = stored.unwrap_or(0) + 1;

        while lease_watch.borrow().as_ref() == Some(&lease) {
            let write = (COUNTER_KEY.to_vec(), Some(next.to_string().into_bytes()));
            match coordinator
                .write_if_lease_is_held(&lease, vec![write])
                .await
            {
                Ok(()) => {
                    acknowledged
                        .lock()
                        .record_acknowledged_counter_value(next, lease.lease_handover_count());
                    next += 1;
                }
                Err(LeaseWriteError::Lost) => break,
                // The write may have been committed; repeating it is idempotent.
                Err(LeaseWriteError::Failed(_)) => {}
            }
            tokio::time::sleep(INCREMENT_DELAYS[next as usize % INCREMENT_DELAYS.len()]).await;
        }

        // A rejected write can reveal the loss of the lease before `lease_watch` does, so wait
        // until `lease_watch` shows it too.
        if lease_watch
            .wait_for(|current| current.as_ref() != Some(&lease))
            .await
            .is_err()
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::CounterHistory;

    #[test]
    fn duplicate_values_and_values_out_of_lease_order_are_detected() {
        let check = |numbers: &[(u64, u64)]| {
            let mut history = CounterHistory::default();
            numbers.iter().for_each(|(number, lease_number)| {
                history.record_acknowledged_counter_value(*number, *lease_number)
            });
            history.check_lease_invariant()
        };
        assert_eq!(check(&[(1, 1), (4, 2), (2, 1), (5, 5)]), Ok(()));
        for invalid in [
            [(1, 1), (1, 1)],
            [(5, 2), (6, 1)],
            [(5, 1), (5, 2)],
            [(7, 2), (3, 3)],
        ] {
            assert!(check(&invalid).is_err(), "{invalid:?}");
        }
    }
}
