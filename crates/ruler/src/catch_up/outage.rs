//! The cause and period of an outage. Times are in ms.

use model::time::format_rfc3339;

const MINUTE: i64 = 60_000;
/// Senders back off exponentially, so they return within a few times the length of an outage.
const WAIT_PER_OUTAGE: i64 = 10;
/// The length that an outage with an uncertain start is assumed to have at least. The resulting
/// wait is twice the longest backoff of vmagent.
const UNCERTAIN_LENGTH: i64 = 12_000;
/// The shortest and the longest wait for a region.
const REGION_WAIT: (i64, i64) = (2 * MINUTE, 30 * MINUTE);

/// The reason why samples are missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutageCause {
    /// The cluster was stopped, had no quorum or could not write to its disks.
    Storage,
    /// No node scraped the targets.
    Scraping,
    /// No node evaluated the rule group.
    Rules,
    /// The cluster was restored from a backup, and the tenant's samples have not arrived yet.
    Restore,
    /// The named region was unreachable, or had an outage of its own.
    Region(String),
}

/// A period whose samples may be missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// What failed.
    pub cause: OutageCause,
    /// The last time known to be before the outage, or [`Outage::UNKNOWN_START`].
    pub start: i64,
    /// The first time known to be within the outage, or [`Outage::UNKNOWN_START`].
    pub confirmed_at: i64,
    /// The time of the recovery, or `None` while the outage lasts.
    pub end: Option<i64>,
}

impl Outage {
    /// The start of an outage that began before any running node did.
    pub const UNKNOWN_START: i64 = i64::MIN;

    pub(crate) fn region(&self) -> Option<&str> {
        match &self.cause {
            OutageCause::Region(name) => Some(name),
            _ => None,
        }
    }

    /// Whether both describe the same outage, possibly as seen at different times.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.cause == other.cause
            && other.end.is_none_or(|end| self.start <= end)
            && self.end.is_none_or(|end| other.start <= end)
    }

    /// Returns the end of the outage if that is before `time`.
    pub(super) fn end_before(&self, time: i64) -> Option<i64> {
        self.end.filter(|end| *end < time)
    }

    /// Returns the time after which a sample proves, at `time`, that its sender gets through.
    pub(super) fn samples_expected_since(&self, time: i64) -> Option<i64> {
        let spares_senders = matches!(self.cause, OutageCause::Scraping | OutageCause::Restore);
        let during = (spares_senders && self.confirmed_at < time).then_some(self.confirmed_at);
        self.end_before(time).or(during)
    }

    /// Returns the time until which rules wait for senders. `timeout` applies to local outages.
    pub(super) fn deadline(&self, timeout: i64) -> i64 {
        let Some(end) = self.end else {
            return i64::MAX;
        };
        let length = (end - self.confirmed_at).max((end - self.start).min(UNCERTAIN_LENGTH));
        end.saturating_add(match self.cause {
            OutageCause::Region(_) => (2 * (end - self.start)).clamp(REGION_WAIT.0, REGION_WAIT.1),
            OutageCause::Restore => timeout,
            _ => timeout.min(WAIT_PER_OUTAGE * length),
        })
    }

    /// Returns the time until which global rules wait for senders after an outage of this cluster.
    pub(crate) fn deadline_for_own_region(&self, timeout: i64) -> i64 {
        self.end.map_or(i64::MAX, |end| {
            let wait = WAIT_PER_OUTAGE * (end - self.start);
            end.saturating_add(wait.max(REGION_WAIT.0).min(timeout))
        })
    }

    /// Describes the outage for the operator, as the start of a sentence.
    pub(super) fn describe(&self) -> String {
        let what = match &self.cause {
            OutageCause::Storage => "Isobar could not store samples".to_owned(),
            OutageCause::Scraping => "No node scraped targets".to_owned(),
            OutageCause::Rules => "No node evaluated this group".to_owned(),
            OutageCause::Restore => "This restored cluster had no samples".to_owned(),
            OutageCause::Region(name) => format!("Region {name} was unavailable"),
        };
        let format = |time: i64| format_rfc3339(time - time.rem_euclid(1000));
        let end = self.end.map_or_else(|| "now".to_owned(), format);
        format!("{what} from {} until {end}", format(self.start))
    }
}
