//! The list of faults, with the requirements of each, the invariants it tests and the faults it cannot be
//! combined with.

/// What can go wrong. Names of the list in docs/internals/faults.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// F1: SIGKILL of the node that leads most.
    KillLeader,
    /// F1: SIGKILL of the node that leads least.
    KillFollower,
    /// F1: SIGKILL of two nodes: no majority is left, so nothing may be acknowledged.
    KillTwo,
    /// F1: SIGKILL of all nodes at once.
    KillAll,
    /// F2: power cut of the node that leads most.
    PowerCutLeader,
    /// F2: power cut of all nodes at one moment.
    PowerCutAll,
    /// F2 with F9: power cut of all nodes at one moment while every fsync takes 300 ms longer, so that much is under way.
    PowerCutSlowDisks,
    /// F3: the node that leads most is frozen until others lead, and wakes up.
    FreezeLeader,
    /// F4: nothing passes between the node that leads most and the others.
    IsolateLeader,
    /// F4: the node that leads most hears nobody; it is heard.
    DeafLeader,
    /// F4: nobody hears the node that leads most; it hears.
    MuteLeader,
    /// F4: now this node is alone, now that one.
    Flapping,
    /// F4: nothing passes between the node that leads most and one other, one way or both; a third one reaches both.
    BrokenLink,
    /// F5: every message between nodes takes 75 ± 50 ms.
    SlowNetwork,
    /// F5: the links of one node carry 1 Mbit/s and take 300 ms.
    NarrowLinks,
    /// F5: connections between nodes are reset at random, and in the middle of messages.
    Resets,
    /// F5: requests of clients are cut in the middle of their bodies.
    CutBodies,
    /// F6: the disk of the node that leads most is full: others lead, until it has space again.
    FullDiskLeader,
    /// F6: the disks of two nodes are full: those with space lead, until there is space again.
    FullDiskMajority,
    /// F6: the disks of all nodes are full, and get space again.
    FullDiskAll,
    /// F7: every fsync of the node that leads most fails from one moment on; then the node is restarted.
    FsyncFails,
    /// F7: one fsync of each thread of the node that leads most fails, later ones succeed.
    FsyncFailsOnce,
    /// F7: reads of the files of the node that leads most fail; then it is restarted.
    ReadsFail,
    /// F7: a node is started while no file can be renamed.
    RenamesFail,
    /// F7: the file system of the node that leads most becomes read-only.
    ReadOnlyDisk,
    /// F12: the data folder of the node that leads most is replaced by a copy from before, while the only other node that has what
    /// was acknowledged since is away.
    OldFolder,
    /// F9: every fsync of the node that leads most takes 300 ms longer.
    SlowFsync,
    /// F10: the wall clock of the node that leads most, then that of another one, is an hour ahead, and right again.
    ClockAhead,
    /// F10: the same, an hour late.
    ClockBehind,
    /// F10: the same, standing still.
    ClockFrozen,
    /// F10: the same, stepping forth and back, by seconds, minutes and hours.
    ClockSteps,
    /// F10: the same, ten times as fast.
    ClockFast,
    /// F10: the node that leads most, then all nodes, start 40 days ahead, and are set right some seconds later.
    ClockAheadAtStart,
    /// F15: more than ten times the writes.
    WriteStorm,
    /// F15: thirty clients with large queries.
    QueryStorm,
    /// F15: clients that send half a request, and slowly, or do not read answers.
    SlowClients,
    /// F15: ten thousand connections that do nothing.
    IdleClients,
    /// F15: clients that connect for each request, and hang up, with or without an answer.
    Reconnects,
    /// F16: a target whose scrape is larger than an entry of the log and than a message between nodes.
    GiantScrape,
    /// F16: requests of that size, to each node.
    GiantWrites,
    /// F16: tens of thousands of series are deleted with one request.
    MassDelete,
    /// F17: the node that leads most gets a fifth of the CPU: it runs for 20 ms, is frozen for 80 ms, again and again.
    StarvedLeader,
    /// F17: it gets less CPU than it uses, at most a fifth of a core, by a quota of its control group.
    CpuQuota,
    /// F17: a node gets less memory than it needs, is killed for that, and started again.
    OutOfMemory,
    /// F18: SIGTERM of the node that leads most, under load.
    Terminate,
    /// F18: the same while all other nodes are frozen: nothing that it has begun can end.
    TerminateStuck,
    /// F5 below TCP: every node loses a fifth of the packets of the others.
    PacketLoss,
    /// F4 below TCP: no packet passes between the node that leads most and the others.
    PacketPartition,
    /// F13: SIGKILL of a node that evaluates the slot of a rule group.
    KillRulerAtEvaluation,
    /// F13: the same while it stores what the rules gave.
    KillRulerAtStore,
    /// F13: the same while it notes that the slot is done.
    KillRulerAtNote,
    /// F3 with F13: a node that is about to store what rules gave is frozen until others have gone on, and wakes up.
    FreezeRuler,
    /// F13: SIGKILL of the node that tells people, while it waits for an answer.
    KillNotifierBefore,
    /// F13: the same after the answer was sent, which it never reads.
    KillNotifierAfter,
    /// F3 with F13: the node that tells people is frozen until another one does, and wakes up.
    FreezeNotifier,
    /// F10: the clock of the node that tells people is an hour ahead, then an hour late.
    WrongClockNotifier,
    /// F13: a receiver takes three seconds for each answer.
    SlowReceiver,
    /// F13: a receiver answers 500.
    FailingReceiver,
    /// F13: a receiver answers 429, and that it wants to be left alone for three seconds.
    BusyReceiver,
    /// F13: a receiver answers 200, and the connection ends before the body.
    CuttingReceiver,
    /// F13: the TLS of a receiver is broken.
    BrokenTlsReceiver,
    /// F1 with F13: SIGKILL of all nodes but one while alerts fire.
    QuorumLossWithAlerts,
    /// F18: one node after the other restarts with tenancy, other rule files and another Alertmanager configuration, and back.
    RollingConfiguration,
}

/// What a fault needs of the machine and of the cluster's [`Options`](crate::cluster::Options).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Nodes with disks of their own.
    Disks,
    /// strace.
    Strace,
    /// Nodes with wall clocks of their own.
    Clocks,
    /// Control groups.
    Limits,
    /// Nodes with networks of their own.
    Namespaces,
    /// Alerts, and people who are told.
    Alerts,
}

impl Need {
    /// All of them.
    pub const ALL: [Self; 6] =
        [Self::Disks, Self::Strace, Self::Clocks, Self::Limits, Self::Namespaces, Self::Alerts];

    /// Whether this machine has it; says so, once for each call, when not ([`crate::tier`]).
    pub fn met(self) -> bool {
        match self {
            Self::Disks => crate::tier("root", crate::power::missing()),
            Self::Strace => crate::tier("tools", crate::trace::missing()),
            Self::Clocks => crate::tier("tools", crate::clock::missing()),
            Self::Limits => crate::tier("root", crate::limits::missing()),
            Self::Namespaces => crate::tier("root", crate::packets::missing()),
            Self::Alerts => true,
        }
    }
}

impl Fault {
    /// All of them.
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
        Self::DeafLeader,
        Self::MuteLeader,
        Self::Flapping,
        Self::BrokenLink,
        Self::SlowNetwork,
        Self::NarrowLinks,
        Self::Resets,
        Self::CutBodies,
        Self::FullDiskLeader,
        Self::FullDiskMajority,
        Self::FullDiskAll,
        Self::FsyncFails,
        Self::FsyncFailsOnce,
        Self::ReadsFail,
        Self::RenamesFail,
        Self::ReadOnlyDisk,
        Self::OldFolder,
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
        Self::GiantScrape,
        Self::GiantWrites,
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

    /// The invariants that it puts to the test beside I1 to I6, which hold in every scenario, and I22 to I24, which hold wherever
    /// there are alerts.
    pub fn invariants(self) -> &'static str {
        match self {
            Self::KillLeader | Self::KillFollower | Self::Terminate => "I1 to I6, I12",
            Self::KillTwo => "I1 to I6, I13",
            Self::KillAll | Self::PowerCutLeader | Self::PowerCutAll | Self::PowerCutSlowDisks => {
                "I1 to I6, I14"
            }
            Self::FreezeLeader => "I1 to I6, I12 (a leader that wakes shows nothing old)",
            Self::IsolateLeader | Self::DeafLeader | Self::MuteLeader | Self::PacketPartition => {
                "I1 to I6, I12, I13"
            }
            Self::Flapping => "I1 to I6, I13",
            Self::BrokenLink => "I1 to I6, I12 (through each node)",
            Self::SlowNetwork
            | Self::NarrowLinks
            | Self::TerminateStuck
            | Self::PacketLoss
            | Self::SlowFsync
            | Self::StarvedLeader
            | Self::CpuQuota => "I1 to I6, I11",
            Self::Resets | Self::CutBodies => "I1 to I6",
            Self::OldFolder => "I1 to I6, I13 (what a node has forgotten it does not vote on)",
            Self::FullDiskLeader | Self::FullDiskMajority | Self::FullDiskAll => "I1 to I6, I15",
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
            Self::OutOfMemory | Self::GiantScrape | Self::GiantWrites => "I1 to I6, I25",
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

    /// Whether it makes others lead, surely.
    pub fn replaces_leaders(self) -> bool {
        matches!(
            self,
            Self::KillLeader
                | Self::PowerCutLeader
                | Self::FreezeLeader
                | Self::IsolateLeader
                | Self::MuteLeader
                | Self::FullDiskLeader
                | Self::Terminate
                | Self::PacketPartition
        )
    }

    /// What it needs.
    pub fn needs(self) -> &'static [Need] {
        match self {
            Self::PowerCutLeader
            | Self::PowerCutAll
            | Self::FullDiskLeader
            | Self::FullDiskMajority
            | Self::FullDiskAll
            | Self::ReadOnlyDisk => &[Need::Disks],
            Self::PowerCutSlowDisks => &[Need::Disks, Need::Strace],
            Self::FsyncFails
            | Self::FsyncFailsOnce
            | Self::ReadsFail
            | Self::RenamesFail
            | Self::SlowFsync => &[Need::Strace],
            Self::ClockAhead
            | Self::ClockBehind
            | Self::ClockFrozen
            | Self::ClockSteps
            | Self::ClockFast
            | Self::ClockAheadAtStart => &[Need::Clocks],
            Self::CpuQuota | Self::OutOfMemory => &[Need::Limits],
            Self::PacketLoss | Self::PacketPartition => &[Need::Namespaces],
            Self::WrongClockNotifier => &[Need::Alerts, Need::Clocks],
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
            | Self::RollingConfiguration => &[Need::Alerts],
            _ => &[],
        }
    }

    /// Whether it cannot be made while `standing` goes on: both are done to the same thing, or waiting takes too long.
    pub fn disturbs(self, standing: Self) -> bool {
        match standing {
            Self::SlowNetwork => self.needs_relay() && self != Self::IsolateLeader || self.is_storm(),
            Self::SlowFsync => self.needs().contains(&Need::Strace) || self.is_storm(),
            _ => self.needs().contains(&Need::Clocks),
        }
    }

    /// Whether it is done to nodes, or between them: what one of them had just sent may come once more then.
    pub fn strikes_nodes(self) -> bool {
        !matches!(
            self,
            Self::SlowReceiver
                | Self::FailingReceiver
                | Self::BusyReceiver
                | Self::CuttingReceiver
                | Self::BrokenTlsReceiver
        )
    }

    /// Whether no quorum is there for some of it, or no node knows the time.
    pub fn ends_all(self) -> bool {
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

    /// Whether it is made by many clients.
    fn is_storm(self) -> bool {
        matches!(
            self,
            Self::WriteStorm
                | Self::QueryStorm
                | Self::SlowClients
                | Self::IdleClients
                | Self::Reconnects
                | Self::GiantScrape
                | Self::GiantWrites
                | Self::MassDelete
        )
    }

    /// Whether it is made by the relay between nodes, which those with networks of their own do not have.
    pub fn needs_relay(self) -> bool {
        matches!(
            self,
            Self::IsolateLeader
                | Self::DeafLeader
                | Self::MuteLeader
                | Self::Flapping
                | Self::BrokenLink
                | Self::SlowNetwork
                | Self::NarrowLinks
                | Self::Resets
                | Self::CutBodies
                | Self::KillRulerAtEvaluation
                | Self::KillRulerAtStore
                | Self::KillRulerAtNote
                | Self::FreezeRuler
        )
    }
}
