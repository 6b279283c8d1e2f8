//! A lease on simulated nodes, whose holder increments a counter record.
//!
//! Invariant: no number is acknowledged twice, whether through a lost write or two holders, and each holder continues from
//! all earlier ones. This is why alerting neither repeats nor loses notifications.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::coordination::{Coordinator, LeaseWriteError, State};

const NAME: &str = "count";
const KEY: &[u8] = b"count";
/// Between two numbers: now and then the groups come to rest.
const PAUSES: [Duration; 3] =
    [Duration::from_millis(50), Duration::from_millis(400), Duration::from_millis(1500)];

/// What was acknowledged.
pub(crate) type AcknowledgedCounts = Arc<Mutex<Count>>;

/// The numbers that were acknowledged, with the turn of the duty in which.
#[derive(Default)]
pub(crate) struct Count {
    turns: BTreeMap<u64, u64>,
    wrong: Option<String>,
}

impl Count {
    /// Acknowledgements may come late: what was counted meanwhile is there before them.
    fn add(&mut self, number: u64, turn: u64) {
        let before = self.turns.range(..number).next_back().map(|(_, turn)| *turn);
        let after = self.turns.range(number..).next().map(|(number, turn)| (*number, *turn));
        let is_right = before.is_none_or(|before| before <= turn)
            && after.is_none_or(|(next, later)| next != number && turn <= later);
        if !is_right {
            let what =
                format!("I24 a duty: number {number} in turn {turn}, after {before:?} and before {after:?}");
            self.wrong.get_or_insert(what);
        }
        self.turns.insert(number, turn);
    }

    /// How many were acknowledged.
    pub(crate) fn len(&self) -> usize {
        self.turns.len()
    }

    /// How often the duty changed hands.
    pub(crate) fn turns(&self) -> u64 {
        self.turns.last_key_value().map_or(0, |(_, turn)| *turn)
    }

    /// Fails with the first thing that was wrong.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.wrong.clone().map_or(Ok(()), Err)
    }
}

/// Has a node count whenever it is its turn, as long as it runs.
pub(crate) async fn count(state: std::sync::Weak<State>, counted: AcknowledgedCounts) {
    let duties = Coordinator(state);
    let mut offered = duties.offer(NAME);
    loop {
        let lease = offered.wait_for(Option::is_some).await.map(|lease| lease.clone());
        let Ok(Some(lease)) = lease else { return };
        let Ok(known) = duties.get(KEY) else { return };
        let known = known.and_then(|text| std::str::from_utf8(&text).ok()?.parse::<u64>().ok());
        let mut next = known.unwrap_or(0) + 1;
        while offered.borrow().as_ref() == Some(&lease) {
            let write = (KEY.to_vec(), Some(next.to_string().into_bytes()));
            match duties.write(&lease, vec![write]).await {
                Ok(()) => {
                    counted.lock().add(next, lease.number());
                    next += 1;
                }
                Err(LeaseWriteError::Lost) => break,
                // It may have been made; the same once more changes nothing.
                Err(LeaseWriteError::Failed(_)) => {}
            }
            tokio::time::sleep(PAUSES[next as usize % PAUSES.len()]).await;
        }
        // Until the state here knows it, too.
        if offered.wait_for(|now| now.as_ref() != Some(&lease)).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Count;

    #[test]
    fn numbers_that_come_twice_or_in_the_wrong_turn_are_found() {
        let check = |numbers: &[(u64, u64)]| {
            let mut count = Count::default();
            numbers.iter().for_each(|(number, turn)| count.add(*number, *turn));
            count.check()
        };
        assert_eq!(check(&[(1, 1), (4, 2), (2, 1), (5, 5)]), Ok(()));
        for wrong in [[(1, 1), (1, 1)], [(5, 2), (6, 1)], [(5, 1), (5, 2)], [(7, 2), (3, 3)]] {
            assert!(check(&wrong).is_err(), "{wrong:?}");
        }
    }
}
