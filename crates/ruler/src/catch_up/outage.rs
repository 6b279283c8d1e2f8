//! An outage, and the times that follow from it. Times are in ms.

use model::time::format_rfc3339;

/// The longest time after a gap for which nothing resolves, and after a wait for which a group waits
/// for the groups that it reads.
pub(super) const LONGEST_HOLD: i64 = 5 * 60_000;
/// The time that a scraper needs to find its targets.
const DISCOVERY_TIME: i64 = 5_000;

/// The reason why samples are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutageCause {
    /// The cluster was stopped, had no quorum or could not write to its disks.
    Storage,
    /// No node scraped the targets.
    Scraping,
    /// No node evaluated rules.
    Rules,
    /// The cluster was restored from a backup, and the tenant's samples have not arrived yet.
    Restore,
}

/// A period whose samples may be missing, as it affects one tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    /// What failed.
    pub cause: OutageCause,
    /// The last time known to be before the outage, or 0 if none is known.
    pub start: i64,
    /// The time of the recovery, or `None` while the outage lasts.
    pub end: Option<i64>,
    /// The time until which rules wait for senders. It advances while their backlog arrives.
    pub waits_until: i64,
    /// The time beyond which no evaluation is postponed or skipped because of the outage.
    pub deadline: i64,
    /// The time beyond which no resolution is held because of the outage.
    pub holds_until: i64,
    /// The scrape interval, if the outage may have left a gap that no backlog fills.
    pub scrape_interval: Option<i64>,
}

/// How far a tenant has recovered from all outages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecoveryPhase {
    /// Rules can rely on the tenant's samples.
    Complete,
    /// Recent ranges cover a gap, so nothing resolves.
    Gap,
    /// The outage lasts, or its backlog or the first scrape is awaited.
    Waiting,
}

/// Formats a time for the operator.
pub(crate) fn format_time(time: i64) -> String {
    format_rfc3339(time - time.rem_euclid(1000))
}

impl Outage {
    /// Returns an outage after which nothing is awaited.
    pub fn new(cause: OutageCause, start: i64, end: Option<i64>) -> Self {
        Self {
            cause,
            start,
            end,
            waits_until: end.unwrap_or(i64::MAX),
            deadline: i64::MAX,
            holds_until: i64::MAX,
            scrape_interval: None,
        }
    }

    /// Whether the samples of senders are stored and rules run during the outage.
    pub(super) fn spares_senders(&self) -> bool {
        matches!(self.cause, OutageCause::Scraping | OutageCause::Restore)
    }

    /// Whether rules may have to wait for the outage. They do not for one that lasts and spares
    /// senders, because alerts on received samples must work.
    pub fn may_postpone_rules(&self) -> bool {
        self.end.is_some() || !self.spares_senders()
    }

    /// Shortens a `wait` after a very short outage of `length`. A sender's backoff doubles, so it
    /// retries within about that length.
    pub fn shorten_wait(wait: i64, length: i64) -> i64 {
        wait.min(3 * length)
    }

    /// Applies an operator's request at `time` to end the wait, unless the outage lasted longer.
    pub fn end_wait(&mut self, time: Option<i64>) {
        if let Some(time) = time.filter(|time| self.end.is_some_and(|end| end <= *time)) {
            self.deadline = self.deadline.min(time);
            self.holds_until = self.holds_until.min(time);
            self.waits_until = self.waits_until.min(time);
        }
    }

    /// Returns the time by which all targets have been scraped again.
    pub fn first_scrape_end(&self) -> i64 {
        let Some(end) = self.end else {
            return i64::MAX;
        };
        let scrape = self.scrape_interval.map_or(0, |it| it + DISCOVERY_TIME);
        (end + Self::shorten_wait(scrape, end - self.start)).min(self.deadline)
    }

    /// Returns the time from which the tenant's samples count as complete.
    pub fn complete_at(&self) -> i64 {
        self.waits_until.max(self.first_scrape_end())
    }

    /// Returns the time until which nothing resolves in a group that is evaluated every `interval`.
    pub(super) fn gap_hold_end(&self, interval: i64) -> Option<i64> {
        let (end, intervals) = (self.end?, 2 * self.scrape_interval?.max(interval));
        Some((end + LONGEST_HOLD.min(end - self.start + intervals)).min(self.holds_until))
    }

    /// Returns the phase of the recovery from this outage at `now`.
    pub fn phase(&self, now: i64) -> RecoveryPhase {
        if now < self.complete_at() {
            RecoveryPhase::Waiting
        } else if Some(now) <= self.gap_hold_end(0) {
            RecoveryPhase::Gap
        } else {
            RecoveryPhase::Complete
        }
    }

    /// Describes the outage for the operator, as the start of a sentence.
    pub(super) fn describe(&self) -> String {
        let what = match self.cause {
            OutageCause::Storage => "Isobar could not store samples",
            OutageCause::Scraping => "No node scraped targets",
            OutageCause::Rules => "No node evaluated rules",
            OutageCause::Restore => "This restored cluster had no samples",
        };
        let end = self.end.map_or_else(|| "now".to_owned(), format_time);
        match self.start {
            0 => format!("{what} until {end}"),
            start => format!("{what} from {} until {end}", format_time(start)),
        }
    }
}
