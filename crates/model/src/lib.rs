//! The values shared by all crates: labels, samples, histograms, matchers, ids, failure codes, and
//! the seams (traits with two real implementations) at which the crates meet.
//!
//! This crate does no I/O, reads no clock, and depends on no async runtime. It also has the small
//! encodings that several crates share: `varint`, `wire`, `percent` and `quote`.

mod backoff;
pub mod code;
pub mod digest;
mod fair_semaphore;
pub mod histogram;
pub mod ids;
pub mod labels;
pub mod limits;
mod log_limit;
pub mod matcher;
pub mod message_markers;
pub mod metadata;
pub mod number;
pub mod percent;
pub mod quote;
pub mod regex;
pub mod relabel;
mod restriction;
pub mod sample;
pub mod scope;
pub mod seam;
pub mod size;
pub mod strings;
mod tenant_counts;
pub mod text;
pub mod time;
pub mod varint;
pub mod watermark;
pub mod wire;

pub use backoff::Backoff;
pub use code::{Code, Failure, Reason};
pub use fair_semaphore::{FairPermit, FairSemaphore};
pub use histogram::Histogram;
pub use ids::{Epoch, LogIndex, NodeId, ReplicaId, SeriesRef, ShardId, TenantId};
pub use labels::{
    LabelError, Labels, LabelsBuilder, METRIC_NAME, SCRAPE_REPORT_NAMES, TYPE_LABEL, UNIT_LABEL,
};
pub use limits::{LimitTable, TenantLimits};
pub use log_limit::LogLimit;
pub use matcher::{MatchOp, Matcher};
pub use metadata::{MetricKind, MetricMetadata};
pub use restriction::Restriction;
pub use sample::{Exemplar, STALE_NAN_BITS, Sample, is_stale, stale_nan};
pub use strings::{StringList, StringSet};
pub use tenant_counts::TenantCounts;
pub use time::{StepGrid, TimeRange};
