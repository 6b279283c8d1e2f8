//! Counting series by their labels: requested by `api`, computed by `cardinality`.

use std::collections::BTreeMap;

use crate::{Matcher, TenantId, TimeRange};

/// A request to count series: which ones to select, and which breakdowns to report.
#[derive(Clone, Debug)]
pub struct CardinalityRequest {
    /// The tenant whose series are counted.
    pub tenant: TenantId,
    /// The matchers that select the series; an empty list matches every series.
    pub matchers: Vec<Matcher>,
    /// A series is counted if it has a sample in this range.
    pub range: TimeRange,
    /// The label names for which [`CardinalityReport::by_value`] counts the series of each value.
    pub count_by: Vec<String>,
    /// Whether to report the series and value counts of every label name, in
    /// [`CardinalityReport::labels`].
    pub with_labels: bool,
    /// Whether to report the disk usage of each metric, in [`CardinalityReport::bytes_by_metric`].
    pub with_bytes: bool,
    /// The label to analyse in detail, in [`CardinalityReport::focus`].
    pub focus: Option<String>,
}

/// The result of a cardinality request. Every series counts once, regardless of its number of
/// replicas.
#[derive(Debug, Default)]
pub struct CardinalityReport {
    /// The number of matching series.
    pub series: u64,
    /// For each requested label, its values with their series counts, in no particular order.
    pub by_value: BTreeMap<String, Vec<(String, u64)>>,
    /// For each label name, the number of series that have it and the number of its distinct
    /// values.
    pub labels: BTreeMap<String, (u64, u64)>,
    /// The estimated size on disk of one replica of each metric.
    pub bytes_by_metric: BTreeMap<String, u64>,
    /// The detailed cardinality analysis of the label that [`CardinalityRequest::focus`] names.
    pub focus: LabelFocus,
}

/// The contribution of one label to the series count.
#[derive(Debug, Default)]
pub struct LabelFocus {
    /// The number of series that would remain distinct if the analysed label were dropped.
    pub series_without: u64,
    /// The number of distinct values of the analysed label in each job.
    pub values_by_job: BTreeMap<String, u64>,
    /// A few example values of the analysed label.
    pub examples: Vec<String>,
}
