//! Counting series by their labels: requested by `api`, computed by `cardinality`.

use std::collections::BTreeMap;

use crate::{Matcher, TenantId, TimeRange};

/// Which series to count, and how.
#[derive(Clone, Debug)]
pub struct CardinalityRequest {
    /// Whose.
    pub tenant: TenantId,
    /// None match every series.
    pub matchers: Vec<Matcher>,
    /// A series counts if it has a sample in it.
    pub range: TimeRange,
    /// The labels for [`CardinalityReport::by_value`].
    pub count_by: Vec<String>,
    /// Whether to fill [`CardinalityReport::labels`].
    pub with_labels: bool,
    /// Whether to fill [`CardinalityReport::bytes_by_metric`].
    pub with_bytes: bool,
    /// The label for [`CardinalityReport::focus`].
    pub focus: Option<String>,
}

/// Every series counts once, however many replicas it has.
#[derive(Debug, Default)]
pub struct CardinalityReport {
    /// All that match.
    pub series: u64,
    /// By requested label: its values with their series, in no order.
    pub by_value: BTreeMap<String, Vec<(String, u64)>>,
    /// By label name: the series that have it, and its distinct values.
    pub labels: BTreeMap<String, (u64, u64)>,
    /// The estimated size of one replica on disk.
    pub bytes_by_metric: BTreeMap<String, u64>,
    /// About the requested label.
    pub focus: LabelFocus,
}

/// What one label contributes.
#[derive(Debug, Default)]
pub struct LabelFocus {
    /// The series that remain distinct without it.
    pub series_without: u64,
    /// Its distinct values in each job.
    pub values_by_job: BTreeMap<String, u64>,
    /// A few of its values.
    pub examples: Vec<String>,
}
