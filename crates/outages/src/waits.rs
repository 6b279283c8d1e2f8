//! Computes how long a tenant's rules wait after each outage. Times are in ms.

use ruler::{Outage, OutageCause};

use crate::records::Backlog;

/// The time within which every sender retries. It exceeds the longest backoff of vmagent.
pub(crate) const RETRY_TIME: i64 = 75_000;
/// The time without a gain after which a backlog has arrived.
pub(crate) const BACKLOG_SILENCE: i64 = 30_000;
/// How often the time at which a tenant had a sender is recorded.
pub(crate) const SENDERS_RECORD_INTERVAL: i64 = 3_600_000;

/// What is known of one tenant.
#[derive(Debug, Default)]
pub(crate) struct TenantFacts {
    /// The last recorded time at which the tenant had a sender.
    pub(crate) had_senders_at: Option<i64>,
    /// The same for the senders that may drop samples.
    pub(crate) had_other_senders_at: Option<i64>,
    /// No senders were recorded before this time.
    pub(crate) recorded_since: i64,
    pub(crate) backlog: Option<Backlog>,
    /// The last time at which an operator ended the wait.
    pub(crate) ended_at: Option<i64>,
}

impl TenantFacts {
    /// Whether the tenant may have had senders before `outage`, if the last was seen at `seen_at`.
    pub(crate) fn may_have_had(&self, seen_at: Option<i64>, outage: &Outage) -> bool {
        outage.cause == OutageCause::Restore
            || outage.start < self.recorded_since
            || seen_at > Some(outage.start - 2 * SENDERS_RECORD_INTERVAL)
    }
}

/// Sets the waits of `outages`, which are sorted by their start.
pub(crate) fn set_waits(outages: &mut [Outage], facts: &TenantFacts, timeout: i64) {
    // The previous outage, its length together with those whose wait it interrupted, and whether
    // the tenant had senders.
    let mut previous: Option<(Outage, i64, bool)> = None;
    for outage in outages {
        let Some(end) = outage.end else {
            continue;
        };
        let (mut length, mut deadline) = (end - outage.start, end.saturating_add(timeout));
        outage.holds_until = deadline;
        let mut had_senders = facts.may_have_had(facts.had_senders_at, outage);
        if let Some((previous, previous_length, previous_had_senders)) = previous
            && outage.start < previous.complete_at()
        {
            // Senders could not deliver meanwhile, and back off again. Yet outages in quick succession
            // must not stop rules for good.
            let is_in_quick_succession = previous.end > Some(outage.start - RETRY_TIME);
            let earliest = end
                + if is_in_quick_succession {
                    0
                } else {
                    RETRY_TIME
                };
            deadline = deadline.min(previous.deadline.saturating_add(length).max(earliest));
            length += previous_length;
            had_senders |= previous_had_senders;
        }

        let retry_time = if had_senders {
            Outage::shorten_wait(RETRY_TIME, length)
        } else {
            0
        };
        let backlog =
            (facts.backlog.as_ref()).filter(|it| it.since <= outage.start && end <= it.gained_at);
        let arrival = backlog.map_or(end, |it| it.gained_at + BACKLOG_SILENCE);
        outage.waits_until = arrival.max(end + retry_time).min(deadline);
        outage.deadline = deadline;
        outage.end_wait(facts.ended_at);
        previous = Some((*outage, length, had_senders));
    }
}

/// Returns the outages whose backlog is awaited at `now`, with those whose wait they interrupted.
pub(crate) fn find_awaited(outages: &[Outage], now: i64) -> &[Outage] {
    let (mut first, mut time) = (outages.len(), now);
    for (index, outage) in outages.iter().enumerate().rev() {
        if time <= outage.complete_at() {
            (first, time) = (index, outage.start);
        }
    }
    &outages[first..]
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1000;

    /// Returns the end of each wait. Times are in seconds, and the timeout is 600.
    fn waits(periods: &[(i64, i64)], facts: &TenantFacts) -> Vec<i64> {
        let outage = |(start, end): &(i64, i64)| {
            Outage::new(OutageCause::Storage, start * SECOND, Some(end * SECOND))
        };
        let mut outages = Vec::from_iter(periods.iter().map(outage));
        set_waits(&mut outages, facts, 600 * SECOND);
        outages.iter().map(|it| it.waits_until / SECOND).collect()
    }

    fn with_senders() -> TenantFacts {
        TenantFacts {
            had_senders_at: Some(0),
            ..TenantFacts::default()
        }
    }

    #[test]
    fn only_a_tenant_with_recent_senders_waits_and_less_after_a_short_outage() {
        let periods = [(100, 105), (1000, 1100), (9000, 9100)];
        assert_eq!(waits(&periods, &with_senders()), [120, 1175, 9100]);
        assert_eq!(waits(&periods, &TenantFacts::default()), [105, 1100, 9100]);
    }

    #[test]
    fn a_backlog_extends_only_its_own_wait_and_not_beyond_the_timeout_or_an_operators_end() {
        let periods = [(100, 200), (500, 600)];
        let facts = |gained_at, ended_at: Option<i64>| TenantFacts {
            backlog: Some(Backlog {
                since: 500 * SECOND,
                gained_at: gained_at * SECOND,
                ..Backlog::default()
            }),
            ended_at: ended_at.map(|it| it * SECOND),
            ..with_senders()
        };
        assert_eq!(waits(&periods, &facts(700, None)), [275, 730]);
        assert_eq!(waits(&periods, &facts(5000, None)), [275, 1200]);
        assert_eq!(waits(&periods, &facts(700, Some(620))), [275, 620]);
        assert_eq!(waits(&periods, &facts(700, Some(550))), [275, 730]);
    }

    #[test]
    fn the_backlog_of_an_interrupted_wait_is_awaited_after_the_next_outage() {
        let mut outages = [(100, 200), (1000, 1100), (1150, 2000)].map(|(start, end)| {
            Outage::new(OutageCause::Storage, start * SECOND, Some(end * SECOND))
        });
        set_waits(&mut outages, &with_senders(), 600 * SECOND);
        assert_eq!(find_awaited(&outages, 2010 * SECOND), &outages[1..]);
        assert_eq!(find_awaited(&outages, 2080 * SECOND), []);
    }

    #[test]
    fn senders_can_retry_after_an_outage_that_begins_just_before_the_timeout() {
        let backlog = Backlog {
            gained_at: 5000 * SECOND,
            ..Backlog::default()
        };
        let facts = TenantFacts {
            backlog: Some(backlog),
            ..with_senders()
        };
        let periods = [(100, 200), (798, 900), (970, 980)];
        assert_eq!(waits(&periods, &facts), [800, 975, 985]);
    }

    #[test]
    fn an_outage_restarts_the_wait_that_it_interrupts_but_not_the_timeout() {
        assert_eq!(
            waits(&[(100, 200), (250, 255)], &with_senders()),
            [275, 330]
        );
        let after_a_night = [(100, 30_000), (30_020, 30_140)];
        assert_eq!(waits(&after_a_night, &with_senders()), [30_075, 30_215]);
        let stalls = Vec::from_iter((0..12).map(|index| (100 + 60 * index, 130 + 60 * index)));
        let many = Vec::from_iter((0..40).map(|index| (100 + 60 * index, 130 + 60 * index)));
        assert_eq!(waits(&stalls, &with_senders()).last(), Some(&(790 + 75)));
        let ends = waits(&many, &with_senders());
        assert!(
            ends.iter()
                .zip(&many[1..])
                .any(|(end, next)| *end <= next.0)
        );
    }
}
