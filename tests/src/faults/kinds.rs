//! The list of faults, with the requirements of each, the invariants it tests and the faults it cannot be
//! combined with.

/// A fault that can be injected into a cluster. The F numbers refer to docs/internals/faults.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// F1: SIGKILL of the node that leads the most shards, called "the leader" in the other
    /// variants.
    KillLeader,
    /// F1: SIGKILL of the node that leads the fewest shards.
    KillFollower,
    /// F1: SIGKILL of two nodes. No quorum is left, so no write may be acknowledged.
    KillTwo,
    /// F1: SIGKILL of all nodes at once.
    KillAll,
    /// F2: power cut of the leader.
    PowerCutLeader,
    /// F2: simultaneous power cut of all nodes.
    PowerCutAll,
    /// F2 with F9: simultaneous power cut of all nodes while every fsync takes 300 ms longer, so
    /// that many writes are in flight.
    PowerCutSlowDisks,
    /// F3: the leader is frozen until other nodes take over, then resumed.
    FreezeLeader,
    /// F4: the leader is partitioned from the other nodes in both directions.
    IsolateLeader,
    /// F4: the leader can send to the other nodes, but receives nothing from them.
    InboundPartition,
    /// F4: the leader receives from the other nodes, but cannot send to them.
    OutboundPartition,
    /// F4: random nodes are isolated briefly, one after the other.
    Flapping,
    /// F4: the link between the leader and one other node is broken, in one or both directions. A
    /// third node reaches both.
    BrokenLink,
    /// F5: every message between nodes takes 75 ± 50 ms.
    SlowNetwork,
    /// F5: the network links of one node are limited to 1 Mbit/s and have a latency of 300 ms.
    NarrowLinks,
    /// F5: connections between nodes are reset at random, and in the middle of messages.
    Resets,
    /// F5: requests of clients are cut in the middle of their bodies.
    TruncatedBodies,
    /// F6: the leader's disk is full. Other nodes lead until it has space again.
    FullDiskLeader,
    /// F6: the disks of two nodes are full. Nodes with space lead until the disks are freed.
    FullDiskQuorum,
    /// F6: the disks of all nodes are full, then freed.
    FullDiskAll,
    /// F7: all fsyncs of the leader start to fail; then it is restarted.
    FsyncFails,
    /// F7: one fsync in each thread of the leader fails, and later ones succeed.
    FsyncFailsOnce,
    /// F7: reads of the leader's files fail; then it is restarted.
    ReadsFail,
    /// F7: a node is started while no file can be renamed.
    RenamesFail,
    /// F7: the leader's file system becomes read-only.
    ReadOnlyDisk,
    /// F12: the leader's data directory is rolled back, while the only other node with the writes
    /// acknowledged since then is down.
    StaleDirectory,
    /// F9: every fsync of the leader takes 300 ms longer.
    SlowFsync,
    /// F10: the wall clock of the leader, then of another node, is set an hour ahead and corrected
    /// again.
    ClockAhead,
    /// F10: the wall clock of the leader, then of another node, is an hour behind.
    ClockBehind,
    /// F10: the wall clock of the leader, then of another node, stands still.
    ClockFrozen,
    /// F10: the wall clock of the leader, then of another node, jumps back and forth by seconds,
    /// minutes and hours.
    ClockSteps,
    /// F10: the wall clock of the leader, then of another node, runs ten times as fast.
    ClockFast,
    /// F10: the leader, then all nodes, start with clocks 40 days ahead, which are corrected a few
    /// seconds later.
    ClockAheadAtStart,
    /// F15: clients send more than ten times the usual write load.
    WriteStorm,
    /// F15: thirty clients send expensive queries concurrently.
    QueryStorm,
    /// F15: clients that slowly send half a request, or do not read responses.
    SlowClients,
    /// F15: clients hold ten thousand idle connections open.
    IdleClients,
    /// F15: clients that connect for each request, and disconnect with or without a response.
    Reconnects,
    /// F16: a target whose scrape is larger than a Raft log entry and than a message between nodes.
    OversizedScrape,
    /// F16: each node gets a write request that is larger than a Raft log entry and than a message
    /// between nodes.
    OversizedWrites,
    /// F16: tens of thousands of series are deleted with one request.
    MassDelete,
    /// F17: the leader gets a fifth of the CPU time: it repeatedly runs for 20 ms and is frozen for
    /// 80 ms.
    StarvedLeader,
    /// F17: a cgroup quota gives the leader less CPU than it uses, at most a fifth of a core.
    CpuQuota,
    /// F17: a node gets less memory than it needs, is OOM-killed, and is restarted.
    OutOfMemory,
    /// F18: SIGTERM of the leader under load.
    Terminate,
    /// F18: SIGTERM of the leader while all other nodes are frozen, so that its pending operations
    /// cannot complete.
    TerminateStuck,
    /// F5 at the IP level: every node loses a fifth of the packets from other nodes.
    PacketLoss,
    /// F4 at the IP level: all packets between the leader and the other nodes are dropped.
    PacketPartition,
    /// F13: SIGKILL of a node while it evaluates a rule group.
    KillRulerAtEvaluation,
    /// F13: SIGKILL of a node while it stores rule results.
    KillRulerAtStore,
    /// F13: SIGKILL of a node while it records that an evaluation is complete.
    KillRulerAtNote,
    /// F3 with F13: a node that is about to store rule results is frozen until another node takes
    /// over, then resumed.
    FreezeRuler,
    /// F13: SIGKILL of the notifying node while it waits for a receiver's response.
    KillNotifierBefore,
    /// F13: SIGKILL of the notifying node after a receiver has sent its response, but before the
    /// node reads it.
    KillNotifierAfter,
    /// F3 with F13: the notifying node is frozen until another node takes over, then resumed.
    FreezeNotifier,
    /// F10: the clock of the notifying node is an hour ahead, then an hour behind.
    WrongClockNotifier,
    /// F13: a receiver takes three seconds for each response.
    SlowReceiver,
    /// F13: a receiver responds with 500.
    FailingReceiver,
    /// F13: a receiver responds with 429 and a `Retry-After` of three seconds.
    BusyReceiver,
    /// F13: a receiver responds with 200, but closes the connection before the body.
    CuttingReceiver,
    /// F13: the TLS of a receiver is broken.
    BrokenTlsReceiver,
    /// F1 with F13: SIGKILL of all nodes but one while alerts fire.
    QuorumLossWithAlerts,
    /// F18: the nodes restart one by one with tenancy, other rule files and another Alertmanager
    /// configuration, and then again with the original configuration.
    RollingConfiguration,
}

/// A prerequisite for injecting a fault, which the machine and the cluster's
/// [`Options`](crate::cluster::Options) must meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// The fault needs a separate disk for each node.
    Disks,
    /// The fault needs `strace`, to inject system call errors and delays.
    Strace,
    /// The fault needs a separate fake wall clock for each node.
    Clocks,
    /// The fault needs control groups, to limit memory and CPU.
    Limits,
    /// The fault needs a network namespace for each node.
    Namespaces,
    /// The fault needs the scheduled test alerts, and a receiver for their notifications.
    Alerts,
}

impl Requirement {
    /// Every prerequisite that a fault can have.
    pub const ALL: [Self; 6] =
        [Self::Disks, Self::Strace, Self::Clocks, Self::Limits, Self::Namespaces, Self::Alerts];

    /// Returns whether this machine meets the requirement. If not, each call prints the reason
    /// ([`crate::can_run_tier`]).
    pub fn is_met(self) -> bool {
        match self {
            Self::Disks => crate::can_run_tier("root", crate::power::missing_prerequisite()),
            Self::Strace => crate::can_run_tier("tools", crate::trace::missing_prerequisite()),
            Self::Clocks => crate::can_run_tier("tools", crate::clock::missing_prerequisite()),
            Self::Limits => crate::can_run_tier("root", crate::limits::missing_prerequisite()),
            Self::Namespaces => crate::can_run_tier("root", crate::packets::missing_prerequisite()),
            Self::Alerts => true,
        }
    }
}

impl Fault {
    /// Every fault that the tests can inject.
    pub const ALL: [Self; 63] = [
        Self::KillLeader,
        Self::KillFollower,
        Self::KillTwo,
        Self::KillAll,
        Self::PowerCutLeader,
        Self::PowerCutAll,
        Self::PowerCutSlowDisks,
        Self::FreezeLeader,
        Self::IsolateLeader,
        Self::InboundPartition,
        Self::OutboundPartition,
        Self::Flapping,
        Self::BrokenLink,
        Self::SlowNetwork,
        Self::NarrowLinks,
        Self::Resets,
        Self::TruncatedBodies,
        Self::FullDiskLeader,
        Self::FullDiskQuorum,
        Self::FullDiskAll,
        Self::FsyncFails,
        Self::FsyncFailsOnce,
        Self::ReadsFail,
        Self::RenamesFail,
        Self::ReadOnlyDisk,
        Self::StaleDirectory,
        Self::SlowFsync,
        Self::ClockAhead,
        Self::ClockBehind,
        Self::ClockFrozen,
        Self::ClockSteps,
        Self::ClockFast,
        Self::ClockAheadAtStart,
        Self::WriteStorm,
        Self::QueryStorm,
        Self::SlowClients,
        Self::IdleClients,
        Self::Reconnects,
        Self::OversizedScrape,
        Self::OversizedWrites,
        Self::MassDelete,
        Self::StarvedLeader,
        Self::CpuQuota,
        Self::OutOfMemory,
        Self::Terminate,
        Self::TerminateStuck,
        Self::PacketLoss,
        Self::PacketPartition,
        Self::KillRulerAtEvaluation,
        Self::KillRulerAtStore,
        Self::KillRulerAtNote,
        Self::FreezeRuler,
        Self::KillNotifierBefore,
        Self::KillNotifierAfter,
        Self::FreezeNotifier,
        Self::WrongClockNotifier,
        Self::SlowReceiver,
        Self::FailingReceiver,
        Self::BusyReceiver,
        Self::CuttingReceiver,
        Self::BrokenTlsReceiver,
        Self::QuorumLossWithAlerts,
        Self::RollingConfiguration,
    ];

    /// Returns the invariants that this fault tests. I1 to I6 hold in every scenario, and I22 to
    /// I24 in every scenario with alerts.
    pub fn tested_invariants(self) -> &'static str {
        match self {
            Self::KillLeader | Self::KillFollower | Self::Terminate => "I1 to I6, I12",
            Self::KillTwo => "I1 to I6, I13",
            Self::KillAll | Self::PowerCutLeader | Self::PowerCutAll | Self::PowerCutSlowDisks => {
                "I1 to I6, I14"
            }
            Self::FreezeLeader => "I1 to I6, I12 (a resumed leader serves no stale reads)",
            Self::IsolateLeader
            | Self::InboundPartition
            | Self::OutboundPartition
            | Self::PacketPartition => "I1 to I6, I12, I13",
            Self::Flapping => "I1 to I6, I13",
            Self::BrokenLink => "I1 to I6, I12 (through each node)",
            Self::SlowNetwork
            | Self::NarrowLinks
            | Self::TerminateStuck
            | Self::PacketLoss
            | Self::SlowFsync
            | Self::StarvedLeader
            | Self::CpuQuota => "I1 to I6, I11",
            Self::Resets | Self::TruncatedBodies => "I1 to I6",
            Self::StaleDirectory => "I1 to I6, I13 (a node with a stale data directory does not vote)",
            Self::FullDiskLeader | Self::FullDiskQuorum | Self::FullDiskAll => "I1 to I6, I15",
            Self::FsyncFails | Self::FsyncFailsOnce | Self::ReadOnlyDisk => "I1 to I6, I16",
            Self::ReadsFail | Self::RenamesFail => "I1 to I6, I16, I17",
            Self::ClockAhead
            | Self::ClockBehind
            | Self::ClockFrozen
            | Self::ClockSteps
            | Self::ClockFast
            | Self::ClockAheadAtStart => "I1 to I6, I18",
            Self::WriteStorm
            | Self::QueryStorm
            | Self::SlowClients
            | Self::IdleClients
            | Self::Reconnects => "I1 to I6, I11, I25",
            Self::MassDelete => "I1 to I6, I11",
            Self::OutOfMemory | Self::OversizedScrape | Self::OversizedWrites => "I1 to I6, I25",
            Self::KillRulerAtEvaluation
            | Self::KillRulerAtStore
            | Self::KillRulerAtNote
            | Self::FreezeRuler => "I1 to I6, I22, I23",
            Self::KillNotifierBefore
            | Self::KillNotifierAfter
            | Self::FreezeNotifier
            | Self::WrongClockNotifier
            | Self::SlowReceiver
            | Self::FailingReceiver
            | Self::BusyReceiver
            | Self::CuttingReceiver
            | Self::BrokenTlsReceiver => "I1 to I6, I24",
            Self::QuorumLossWithAlerts => {
                "I1 to I6, I23, I24 (no incident is resolved; the loss is reported)"
            }
            Self::RollingConfiguration => "I1 to I6, I22 to I24 (drift is shown; tenants stay apart)",
        }
    }

    /// Whether this fault always causes a leader change.
    pub fn causes_leader_change(self) -> bool {
        matches!(
            self,
            Self::KillLeader
                | Self::PowerCutLeader
                | Self::FreezeLeader
                | Self::IsolateLeader
                | Self::OutboundPartition
                | Self::FullDiskLeader
                | Self::Terminate
                | Self::PacketPartition
        )
    }

    /// Returns the requirements for injecting this fault.
    pub fn requirements(self) -> &'static [Requirement] {
        match self {
            Self::PowerCutLeader
            | Self::PowerCutAll
            | Self::FullDiskLeader
            | Self::FullDiskQuorum
            | Self::FullDiskAll
            | Self::ReadOnlyDisk => &[Requirement::Disks],
            Self::PowerCutSlowDisks => &[Requirement::Disks, Requirement::Strace],
            Self::FsyncFails
            | Self::FsyncFailsOnce
            | Self::ReadsFail
            | Self::RenamesFail
            | Self::SlowFsync => &[Requirement::Strace],
            Self::ClockAhead
            | Self::ClockBehind
            | Self::ClockFrozen
            | Self::ClockSteps
            | Self::ClockFast
            | Self::ClockAheadAtStart => &[Requirement::Clocks],
            Self::CpuQuota | Self::OutOfMemory => &[Requirement::Limits],
            Self::PacketLoss | Self::PacketPartition => &[Requirement::Namespaces],
            Self::WrongClockNotifier => &[Requirement::Alerts, Requirement::Clocks],
            Self::KillRulerAtEvaluation
            | Self::KillRulerAtStore
            | Self::KillRulerAtNote
            | Self::FreezeRuler
            | Self::KillNotifierBefore
            | Self::KillNotifierAfter
            | Self::FreezeNotifier
            | Self::SlowReceiver
            | Self::FailingReceiver
            | Self::BusyReceiver
            | Self::CuttingReceiver
            | Self::BrokenTlsReceiver
            | Self::QuorumLossWithAlerts
            | Self::RollingConfiguration => &[Requirement::Alerts],
            _ => &[],
        }
    }

    /// Whether this fault cannot be injected during the fault `background`, because both use the
    /// same mechanism or the combination would take too long.
    pub fn conflicts_with(self, background: Self) -> bool {
        match background {
            Self::SlowNetwork => self.needs_proxy() && self != Self::IsolateLeader || self.is_overload(),
            Self::SlowFsync => self.requirements().contains(&Requirement::Strace) || self.is_overload(),
            _ => self.requirements().contains(&Requirement::Clocks),
        }
    }

    /// Whether this fault affects nodes or the links between them, so that a notification sent just
    /// before may be repeated.
    pub fn affects_nodes(self) -> bool {
        !matches!(
            self,
            Self::SlowReceiver
                | Self::FailingReceiver
                | Self::BusyReceiver
                | Self::CuttingReceiver
                | Self::BrokenTlsReceiver
        )
    }

    /// Whether the cluster has no quorum, or no node has the correct time, for part of this fault.
    pub fn causes_outage(self) -> bool {
        matches!(
            self,
            Self::KillTwo
                | Self::QuorumLossWithAlerts
                | Self::FullDiskAll
                | Self::TerminateStuck
                | Self::KillAll
                | Self::PowerCutAll
                | Self::PowerCutSlowDisks
                | Self::ClockAheadAtStart
        )
    }

    /// Whether this fault consists of heavy client load.
    fn is_overload(self) -> bool {
        matches!(
            self,
            Self::WriteStorm
                | Self::QueryStorm
                | Self::SlowClients
                | Self::IdleClients
                | Self::Reconnects
                | Self::OversizedScrape
                | Self::OversizedWrites
                | Self::MassDelete
        )
    }

    /// Whether this fault needs the proxy, which nodes in their own network namespaces bypass.
    pub fn needs_proxy(self) -> bool {
        matches!(
            self,
            Self::IsolateLeader
                | Self::InboundPartition
                | Self::OutboundPartition
                | Self::Flapping
                | Self::BrokenLink
                | Self::SlowNetwork
                | Self::NarrowLinks
                | Self::Resets
                | Self::TruncatedBodies
                | Self::KillRulerAtEvaluation
                | Self::KillRulerAtStore
                | Self::KillRulerAtNote
                | Self::FreezeRuler
        )
    }
}
