//! The result of a search. Times are Unix times in ms.

use model::Labels;

use crate::entity::Entity;

/// What a search has found.
#[derive(Clone, Debug)]
pub struct Report {
    /// The resolution in ms.
    pub step: i64,
    /// The signal, if the request had one and it has values.
    pub signal: Option<SignalSummary>,
    /// The fields that all entities of the signal share.
    pub subject: Entity,
    /// What happened to workloads and nodes. The facts of one follow each other in order, and the
    /// most relevant one is first.
    pub facts: Vec<Fact>,
    /// What the facts cannot cover.
    pub missing_sources: Vec<MissingSource>,
    /// The changes, the most relevant first.
    pub changes: Vec<Change>,
    /// The changes that also happened at this time on the previous days.
    pub daily: Vec<Change>,
    /// Starts, restarts, new versions and reloads, in order.
    pub events: Vec<Event>,
    /// The selectors of the series that were searched.
    pub selectors: Vec<String>,
    /// How many series were searched.
    pub series: usize,
    /// The first step with a sample of the signal's metrics, or else of any series.
    pub first_sample: Option<i64>,
    /// What was not searched, and why. It is empty if the search is complete.
    pub warnings: Vec<String>,
}

/// The series of the signal that changed most.
#[derive(Clone, Debug)]
pub struct SignalSummary {
    /// The expression without its threshold.
    pub expr: String,
    /// The labels of the series.
    pub labels: Labels,
    /// The threshold of the request's expression.
    pub threshold: Option<Threshold>,
    /// When the series began to change, if it did.
    pub since: Option<i64>,
    /// How it moves, if that is steady and did not change.
    pub trend: Option<Trend>,
    /// Whether the request's expression is a condition that was met in the period.
    pub meets_condition: bool,
    /// Whether it also changed at this time on the previous days.
    pub is_daily: bool,
}

/// A steady rise or fall.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Trend {
    /// The slope.
    pub per_second: f64,
    /// The threshold or else zero, and when it gets there, if it moves towards either.
    pub reaches: Option<(f64, i64)>,
}

/// How an entity relates to what the signal is about, the closest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Relation {
    /// The signal is about it.
    Own,
    /// The subject or a dependency runs on this node, or needs one.
    Node,
    /// The subject calls it, directly or through others.
    Dependency,
    /// It is in the subject's namespace, or runs on the node that the signal is about.
    Neighbour,
    /// No relation is known.
    Elsewhere,
    /// It is in another region, tenant, cluster or environment.
    Foreign,
}

impl Relation {
    /// Returns the name in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Own => "own",
            Self::Node => "node",
            Self::Dependency => "dependency",
            Self::Neighbour => "neighbour",
            Self::Elsewhere => "elsewhere",
            Self::Foreign => "foreign",
        }
    }
}

/// What a fact is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FactKind {
    /// A new image, limit, request or revision.
    Rollout,
    /// An edit of another object or setting.
    Configuration,
    /// More requests, or more use of a node.
    Load,
    /// Another number of replicas.
    Scaling,
    /// The state of a node.
    Node,
    /// A volume that is full or not bound.
    Volume,
    /// A quota that is used up.
    Quota,
    /// Pods that cannot be created or scheduled.
    Unschedulable,
    /// Containers that cannot be pulled or started.
    Waiting,
    /// Containers, pods or jobs that were killed or have failed.
    Termination,
    /// Pods that are not ready.
    Readiness,
}

impl FactKind {
    /// Returns the name in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Rollout => "rollout",
            Self::Configuration => "configuration",
            Self::Load => "load",
            Self::Scaling => "scaling",
            Self::Node => "node",
            Self::Volume => "volume",
            Self::Quota => "quota",
            Self::Unschedulable => "unschedulable",
            Self::Waiting => "waiting",
            Self::Termination => "termination",
            Self::Readiness => "readiness",
        }
    }
}

/// Something that happened to a workload, a service, a node or a namespace.
#[derive(Clone, Debug)]
pub struct Fact {
    /// What it is about.
    pub kind: FactKind,
    /// What it happened to.
    pub entity: Entity,
    /// The name of that for people.
    pub name: String,
    /// How that relates to the signal.
    pub relation: Relation,
    /// What happened, without the name and the time.
    pub text: String,
    /// When it began, unless that was before the baseline.
    pub time: Option<i64>,
    /// When it ended, if it lasted and is over.
    pub until: Option<i64>,
    /// Whether it is a state, and not a single event.
    pub is_lasting: bool,
    /// Whether something went wrong, and was not only done.
    pub is_failure: bool,
}

/// A metric that lacks samples in the period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissingSource {
    /// Its name.
    pub metric: &'static str,
    /// What is unknown without it.
    pub shows: &'static str,
}

/// The comparison of a signal with a constant.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Threshold {
    /// The operator, with the signal on its left.
    pub operator: &'static str,
    /// The constant.
    pub value: f64,
}

/// What is measured of a group of series.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Measure {
    /// The average of gauges.
    Value,
    /// The per-second rate of counters.
    Rate,
    /// The mean of a histogram's or summary's observations.
    Mean,
    /// The 95th percentile of a histogram.
    P95,
    /// The median of a histogram.
    Median,
    /// Whether gauges have samples.
    Presence,
}

impl Measure {
    /// Returns the name in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Value | Self::Presence => "value",
            Self::Rate => "rate",
            Self::Mean => "mean",
            Self::P95 => "p95",
            Self::Median => "median",
        }
    }
}

/// How a group of series changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Its measure is higher than in the baseline.
    Rose,
    /// Its measure is lower than in the baseline.
    Fell,
    /// It had no samples in the baseline.
    Appeared,
    /// Its samples have ended.
    Vanished,
}

impl Direction {
    /// Returns the name in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Rose => "rose",
            Self::Fell => "fell",
            Self::Appeared => "appeared",
            Self::Vanished => "vanished",
        }
    }
}

/// One change of a group of series.
#[derive(Clone, Debug)]
pub struct Change {
    /// The metric name, the labels that all the series share, and their version.
    pub labels: Labels,
    /// The names of those labels that tell the series from the others of their job.
    pub location: Vec<String>,
    /// What all the series belong to.
    pub entity: Entity,
    /// How that relates to the signal.
    pub relation: Relation,
    /// What `before` and `after` are.
    pub measure: Measure,
    /// How it changed.
    pub direction: Direction,
    /// The median of the baseline. A gauge that appeared has none.
    pub before: Option<f64>,
    /// The mean during the change. A gauge that vanished has none.
    pub after: Option<f64>,
    /// The end of the step in which the change began.
    pub since: i64,
    /// When it ended, if that is within the period.
    pub until: Option<i64>,
    /// Whether the series are too new for a baseline, so that `before` is that of their peers.
    pub is_compared_with_peers: bool,
    /// Whether the signal is computed from this metric.
    pub is_signal_input: bool,
    /// Whether it says no more than the signal does.
    pub repeats_signal: bool,
    /// Whether it says no more than the facts about its entity do.
    pub repeats_fact: bool,
    /// A PromQL expression that draws the change.
    pub expr: String,
    /// The relevance, which is comparable only within one report.
    pub score: f64,
    /// The near-duplicates that were merged into this change.
    pub similar: Vec<Change>,
}

/// What happened to a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventKind {
    /// It began to run a version that it or its job did not run before.
    Version,
    /// Its process restarted.
    Restart,
    /// It reloaded its configuration.
    Reload,
    /// It had its first samples.
    Start,
    /// It had its last samples.
    Stop,
}

impl EventKind {
    /// Returns the name in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Version => "version",
            Self::Restart => "restart",
            Self::Reload => "reload",
            Self::Start => "start",
            Self::Stop => "stop",
        }
    }
}

/// An entry of the timeline.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Event {
    /// When it happened.
    pub time: i64,
    /// What happened.
    pub kind: EventKind,
    /// The labels of the target, and `version` for a new version.
    pub labels: Labels,
    /// What the target belongs to.
    pub entity: Entity,
}
