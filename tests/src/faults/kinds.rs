//! The list of faults, with the requirements of each, the invariants it tests and the faults it
//! cannot be combined with.

/// A fault that can be injected into a cluster. `docs/internals/faults.md` lists them by fault
/// class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// Fault: SIGKILL of the node that leads the most shards, called "the leader" in the other
    /// variants.
    KillLeader,
    /// Fault: SIGKILL of the node that leads the fewest shards.
    KillFollower,
    /// Fault: SIGKILL of two nodes. No quorum is left, so no write may be acknowledged.
    KillTwo,
    /// Fault: SIGKILL of all nodes at once.
    KillAll,
    /// Fault: power cut of the leader.
    PowerCutLeader,
    /// Fault: simultaneous power cut of all nodes.
    PowerCutAll,
    /// Fault: simultaneous power cut of all nodes while every fsync takes 300 ms longer, so that
    /// many writes are in flight.
    PowerCutSlowDisks,
    /// Fault: the leader is frozen until other nodes take over, then resumed.
    FreezeLeader,
    /// Fault: the leader is partitioned from the other nodes in both directions.
    IsolateLeader,
    /// Fault: the leader can send to the other nodes, but receives nothing from them.
    InboundPartition,
    /// Fault: the leader receives from the other nodes, but cannot send to them.
    OutboundPartition,
    /// Fault: random nodes are isolated briefly, one after the other.
    Flapping,
    /// Fault: the link between the leader and one other node is broken, in one or both directions.
    /// A third node reaches both.
    BrokenLink,
    /// Fault: every message between nodes takes 75 ± 50 ms.
    SlowNetwork,
    /// Fault: the network links of one node are limited to 1 Mbit/s and have a latency of 300 ms.
    NarrowLinks,
    /// Fault: connections between nodes are reset at random, and in the middle of messages.
    Resets,
    /// Fault: requests of clients are cut in the middle of their bodies.
    TruncatedBodies,
    /// Fault: the leader's disk is full. Other nodes lead until it has space again.
    FullDiskLeader,
    /// Fault: the disks of two nodes are full. Nodes with space lead until the disks are freed.
    FullDiskQuorum,
    /// Fault: the disks of all nodes are full, then freed.
    FullDiskAll,
    /// Fault: all fsyncs of the leader start to fail; then it is restarted.
    FsyncFails,
    /// Fault: one fsync in each thread of the leader fails, and later ones succeed.
    FsyncFailsOnce,
    /// Fault: reads of the leader's files fail; then it is restarted.
    ReadsFail,
    /// Fault: a node is started while no file can be renamed.
    RenamesFail,
    /// Fault: the leader's file system becomes read-only.
    ReadOnlyDisk,
    /// Fault: the leader's data directory is rolled back, while the only other node with the writes
    /// acknowledged since then is down.
    StaleDirectory,
    /// Fault: every fsync of the leader takes 300 ms longer.
    SlowFsync,
    /// Fault: the wall clock of the leader, then of another node, is set an hour ahead and
    /// corrected again.
    ClockAhead,
    /// Fault: the wall clock of the leader, then of another node, is an hour behind.
    ClockBehind,
    /// Fault: the wall clock of the leader, then of another node, stands still.
    ClockFrozen,
    /// Fault: the wall clock of the leader, then of another node, jumps back and forth by seconds,
    /// minutes and hours.
    ClockSteps,
    /// Fault: the wall clock of the leader, then of another node, runs ten times as fast.
    ClockFast,
    /// Fault: the leader, then all nodes, start with clocks 40 days ahead, which are corrected a
    /// few seconds later.
    ClockAheadAtStart,
    /// Fault: clients send more than ten times the usual write load.
    WriteStorm,
    /// Fault: thirty clients send expensive queries concurrently.
    QueryStorm,
    /// Fault: clients slowly send half a request, or do not read responses.
    SlowClients,
    /// Fault: clients hold ten thousand idle connections open.
    IdleClients,
    /// Fault: clients connect for each request, and disconnect with or without a response.
    Reconnects,
    /// Fault: the scrape of a target is larger than a Raft log entry and than a message between
    /// nodes.
    OversizedScrape,
    /// Fault: each node gets a write request that is larger than a Raft log entry and than a
    /// message between nodes.
    OversizedWrites,
    /// Fault: tens of thousands of series are deleted with one request.
    MassDelete,
    /// Fault: the leader gets a fifth of the CPU time: it repeatedly runs for 20 ms and is frozen
    /// for 80 ms.
    StarvedLeader,
    /// Fault: a cgroup quota gives the leader less CPU than it uses, at most a fifth of a core.
    CpuQuota,
    /// Fault: a node gets less memory than it needs, is OOM-killed, and is restarted.
    OutOfMemory,
    /// Fault: SIGTERM of the leader under load.
    Terminate,
    /// Fault: SIGTERM of the leader while all other nodes are frozen, so that its pending
    /// operations cannot complete.
    TerminateStuck,
    /// Fault: at the IP level, every node loses a fifth of the packets from other nodes.
    PacketLoss,
    /// Fault: at the IP level, all packets between the leader and the other nodes are dropped.
    PacketPartition,
    /// Fault: SIGKILL of a node while it evaluates a rule group.
    KillRulerAtEvaluation,
    /// Fault: SIGKILL of a node while it stores rule results.
    KillRulerAtStore,
    /// Fault: SIGKILL of a node while it records that an evaluation is complete.
    KillRulerAtNote,
    /// Fault: a node that is about to store rule results is frozen until another node takes over,
    /// then resumed.
    FreezeRuler,
    /// Fault: SIGKILL of the node that sends notifications while it waits for an alert receiver's
    /// response.
    KillNotifierBefore,
    /// Fault: SIGKILL of the node that sends notifications after an alert receiver has sent its
    /// response, but before the node reads it.
    KillNotifierAfter,
    /// Fault: the node that sends notifications is frozen until another node takes over, then
    /// resumed.
    FreezeNotifier,
    /// Fault: the clock of the node that sends notifications is an hour ahead, then an hour behind.
    WrongClockNotifier,
    /// Fault: an alert receiver takes three seconds for each response.
    SlowReceiver,
    /// Fault: an alert receiver responds with 500.
    FailingReceiver,
    /// Fault: an alert receiver responds with 429 and a `Retry-After` of three seconds.
    BusyReceiver,
    /// Fault: an alert receiver responds with 200, but closes the connection before the body.
    CuttingReceiver,
    /// Fault: the TLS of an alert receiver is broken.
    BrokenTlsReceiver,
    /// Fault: SIGKILL of all nodes but one while alerts fire.
    QuorumLossWithAlerts,
    /// Fault: the nodes restart one by one with tenancy, other rule files and another Alertmanager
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
    pub const ALL: [Self; 6] = [
        Self::Disks,
        Self::Strace,
        Self::Clocks,
        Self::Limits,
        Self::Namespaces,
        Self::Alerts,
    ];

    /// Returns whether this machine meets the requirement. If not, each call prints the reason
    /// ([`testkit::has_test_prerequisites`]).
    pub fn is_met_by_this_machine(self) -> bool {
        match self {
            Self::Disks => testkit::has_test_prerequisites(
                "root",
                testkit::power::missing_loop_mount_prerequisite(),
            ),
            Self::Strace => testkit::has_test_prerequisites(
                "tools",
                crate::trace::reason_fault_injection_is_unavailable(),
            ),
            Self::Clocks => {
                testkit::has_test_prerequisites("tools", crate::clock::missing_prerequisite())
            }
            Self::Limits => testkit::has_test_prerequisites(
                "root",
                crate::limits::missing_cgroup_prerequisite(),
            ),
            Self::Namespaces => testkit::has_test_prerequisites(
                "root",
                crate::packets::missing_network_namespace_prerequisite(),
            ),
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

    /// Returns the ids of the invariants in `docs/internals/faults.md` that this fault tests. Those
    /// on stored samples (I1 to I6) hold in every scenario, and those on rules and notifications
    /// (I22 to I24) in every scenario with alerts.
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
            Self::StaleDirectory => {
                "I1 to I6, I13 (a node with a stale data directory does not vote)"
            }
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
            Self::RollingConfiguration => {
                "I1 to I6, I22 to I24 (drift is shown; tenants stay apart)"
            }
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
    pub fn injection_requirements(self) -> &'static [Requirement] {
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
            Self::SlowNetwork => {
                self.needs_fault_injection_proxy() && self != Self::IsolateLeader
                    || self.is_overload_fault()
            }
            Self::SlowFsync => {
                self.injection_requirements().contains(&Requirement::Strace)
                    || self.is_overload_fault()
            }
            _ => self.injection_requirements().contains(&Requirement::Clocks),
        }
    }

    /// Whether this fault affects nodes or the links between them, so that a notification sent just
    /// before may be repeated.
    pub fn disrupts_nodes_or_network(self) -> bool {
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
    fn is_overload_fault(self) -> bool {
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

    /// Whether this fault needs the fault-injecting network proxy, which nodes in their own network
    /// namespaces bypass.
    pub fn needs_fault_injection_proxy(self) -> bool {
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
