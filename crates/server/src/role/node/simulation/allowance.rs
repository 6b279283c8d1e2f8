//! The deviations from the ideal that the reference accepts.
//!
//! A run is checked again without each allowance that applied to it. The violations that this
//! finds are what the allowance has excused.

/// A cause for which Isobar may deviate from the ideal, for a limited time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Allowance {
    /// In its first minute, the cluster is being created and lacks samples.
    NewCluster,
    /// For a few seconds after a node has failed or begun to restart, others take over its work.
    Failover,
    /// While all disks are slow, writes are late and rules skip evaluations.
    SlowDisks,
    /// Slow disks prolong the filling of a gap to its limit, and alerts wait for it.
    SlowFill,
    /// An outage takes a few seconds to be noticed.
    OutageStart,
    /// The cluster takes a few seconds to work again, and then awaits its first scrape.
    OutageEnd,
    /// Pages and their ends are late by an outage and by the wait for senders.
    Wait,
    /// During an outage, a job whose samples are lost may keep a gap in its recorded series.
    LostSamples,
    /// Only the last six hours of the evaluations that did not run are filled.
    LongGap,
    /// The buffered scrapes of nodes that were cut off may arrive in time for their evaluations.
    BufferedScrapes,
    /// A clock that is set back during a wait hides when the outage ended.
    HiddenRecovery,
    /// The hold of resolutions is as long as the outage, whose length Isobar knows only roughly.
    HoldLength,
    /// While scrapers are out, series that end without staleness markers look like theirs.
    UnmarkedSeries,
    /// Pending alerts may start again after a long outage, as after a long stop of Prometheus.
    ForgottenPending,
    /// An alert expires at the external Alertmanager if no node can renew it.
    Expiry,
}

impl Allowance {
    pub(super) const ALL: [Self; 15] = [
        Self::NewCluster,
        Self::Failover,
        Self::SlowDisks,
        Self::SlowFill,
        Self::OutageStart,
        Self::OutageEnd,
        Self::Wait,
        Self::LostSamples,
        Self::LongGap,
        Self::BufferedScrapes,
        Self::HiddenRecovery,
        Self::HoldLength,
        Self::UnmarkedSeries,
        Self::ForgottenPending,
        Self::Expiry,
    ];

    /// Returns the name of the event that counts what this allowance has excused.
    pub(super) fn event(self) -> String {
        format!("violations excused by {self:?}")
    }
}
