//! Stream aggregation. The outputs are a function of the stored inputs: an evaluation computes them
//! for a range of intervals, compares them with the stored outputs, and writes the difference. New
//! intervals, outages, history and late samples differ only in that range. Each configured
//! aggregation is scheduled as a rule group.
//!
//! | module | job |
//! |---|---|
//! | `evaluate`, `history` | chooses the ranges of one evaluation |
//! | `checkpoint`, `initial_checkpoint`, `relabeling` | progress and input summaries; the state that an edited aggregation inherits |
//! | `change_detection` | reads older inputs again, to find changes |
//! | `fold`, `first_sample`, `renamed`, `sum` | aggregates the input samples into values by interval |
//! | `outputs` | compares the values with the stored outputs and writes the changes |
//! | `expiry` | which inputs `keep_input_for` may delete |
//! | `legacy` | reads stored state that has another layout |
//! | `store`, `run` | the interface to the cluster, and its implementation |

mod change_detection;
mod checkpoint;
mod evaluate;
mod expiry;
mod first_sample;
mod fold;
mod history;
mod initial_checkpoint;
mod legacy;
mod new_targets;
mod outputs;
mod relabeling;
mod renamed;
mod run;
mod store;
mod sum;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use model::relabel::{self, Rule as RelabelRule};
use model::{Labels, LabelsBuilder, METRIC_NAME, MatchOp, Matcher, TenantId};
use promql::ParseOptions;

pub(crate) use self::evaluate::AggregationCache;
pub use self::expiry::warnings_for_rules_reading_expired_inputs;
use self::legacy::SETTLED_SUFFIX;
use crate::{Defaults, Group, GroupSpec, RuleFile, RuleSpec};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// The file name that is shown for the rule groups of aggregations.
const FILE: &str = "isobar.stream_aggregation";
/// How long a `total` output is still written after its last input sample, in ms, unless the
/// aggregation interval is longer.
const TOTAL_IDLE_TIMEOUT: i64 = 20 * MINUTE;

/// An output function of an aggregation. All but `SumLast` are defined by VictoriaMetrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the configuration")]
pub enum AggregationOutput {
    Total,
    TotalPrometheus,
    Increase,
    IncreasePrometheus,
    RateSum,
    RateAvg,
    SumSamples,
    CountSamples,
    CountSeries,
    Min,
    Max,
    Avg,
    Last,
    SumLast,
    Quantiles,
}

impl AggregationOutput {
    /// All outputs with their configuration names, in the order of the variants.
    pub const ALL: [(Self, &str); 15] = [
        (Self::Total, "total"),
        (Self::TotalPrometheus, "total_prometheus"),
        (Self::Increase, "increase"),
        (Self::IncreasePrometheus, "increase_prometheus"),
        (Self::RateSum, "rate_sum"),
        (Self::RateAvg, "rate_avg"),
        (Self::SumSamples, "sum_samples"),
        (Self::CountSamples, "count_samples"),
        (Self::CountSeries, "count_series"),
        (Self::Min, "min"),
        (Self::Max, "max"),
        (Self::Avg, "avg"),
        (Self::Last, "last"),
        (Self::SumLast, "sum_last"),
        (Self::Quantiles, "quantiles"),
    ];

    fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    fn is_running_total(self) -> bool {
        matches!(self, Self::Total | Self::TotalPrometheus)
    }

    fn sums_counter_increases(self) -> bool {
        self.is_running_total() || matches!(self, Self::Increase | Self::IncreasePrometheus)
    }

    fn requires_float_samples(self) -> bool {
        matches!(self, Self::Min | Self::Max | Self::Quantiles)
    }
}

/// An entry of `isobar.stream_aggregation`. Durations are in ms.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Aggregation {
    /// The name of the aggregation's rule group.
    pub name: String,
    /// The tenant whose series are aggregated, or `None` for the default tenant.
    pub tenant: Option<TenantId>,
    /// The input selectors, as PromQL text and as matchers; see [`Aggregation::input_selectors`].
    pub selectors: Vec<(String, Vec<Matcher>)>,
    /// The aggregation interval. Must be positive.
    pub interval: i64,
    /// The interval as written in the configuration, which is part of the output names.
    pub interval_text: String,
    /// The labels to keep, sorted and without the metric name. `None` keeps all labels except those
    /// in `without`.
    pub by: Option<Vec<String>>,
    /// The labels to aggregate away, sorted and without the metric name.
    pub without: Vec<String>,
    /// Labels that are removed from the inputs before relabeling.
    pub drop_input_labels: Vec<String>,
    /// Relabeling rules that are applied to the inputs before they are grouped.
    pub input_relabeling: Vec<RelabelRule>,
    /// Relabeling rules that are applied to the output series.
    pub output_relabeling: Vec<RelabelRule>,
    /// The output functions to compute, without duplicates.
    pub outputs: Vec<AggregationOutput>,
    /// The quantiles that [`AggregationOutput::Quantiles`] computes.
    pub quantiles: Vec<f64>,
    /// How long after the end of an aggregation interval its outputs are computed, in ms.
    pub delay: i64,
    /// How late an input sample may arrive and still be aggregated, in ms.
    pub settle: i64,
    /// Whether `settle`, the allowed lateness of input samples, is set explicitly in the
    /// configuration.
    pub is_settle_set: bool,
    /// An input series of the aggregation counts as a new series after a gap between its samples
    /// that is longer than this.
    pub staleness_interval: i64,
    /// If the first sample of an input counter is above this limit, its value counts as an increase
    /// from zero only if there is evidence that the counter has just started.
    pub max_initial_value: f64,
    /// The retention of the input series; 0 leaves their retention unchanged.
    pub keep_input_for: i64,
    /// The [IDs](Aggregation::output_settings_hash) of the other configured aggregations whose
    /// output metric names have the same suffix. Knowing them prevents mistaking one of those
    /// aggregations for an earlier version of this one.
    pub siblings: Vec<String>,
    /// For each other aggregation whose output series are inputs of this one: its output metric
    /// name suffix and its ID.
    pub upstream: Vec<(String, String)>,
}

fn hex_hash(text: &str) -> String {
    format!(
        "{:032x}",
        Labels::empty().with_label("text", text).hash128()
    )
}

fn labels_match_all_matchers(matchers: &[Matcher], labels: &Labels) -> bool {
    matchers
        .iter()
        .all(|matcher| matcher.matches(labels.get(matcher.name()).unwrap_or_default()))
}

/// Returns `false` if no series can match both selectors.
fn selectors_may_overlap(a: &[Matcher], b: &[Matcher]) -> bool {
    let excludes = |exact: &[Matcher], others: &[Matcher]| {
        exact
            .iter()
            .filter(|matcher| matcher.match_op() == MatchOp::Equal)
            .any(|exact| {
                others
                    .iter()
                    .any(|other| other.name() == exact.name() && !other.matches(exact.value()))
            })
    };
    !excludes(a, b) && !excludes(b, a)
}

/// Returns the metric name that a selector matches by equality, if any.
fn exact_metric_name(matchers: &[Matcher]) -> Option<&str> {
    let is_exact =
        |matcher: &&Matcher| matcher.name() == METRIC_NAME && matcher.match_op() == MatchOp::Equal;
    matchers.iter().find(is_exact).map(Matcher::value)
}

/// Returns a regex that matches the metric names of aggregation outputs.
fn aggregation_output_name_regex() -> String {
    let names = AggregationOutput::ALL.map(|(_, name)| name).join("|");
    format!(".+:[0-9][0-9a-z]*(_(by|without)_.+)?_({names})({SETTLED_SUFFIX})?")
}

/// Adds a matcher that excludes aggregation outputs, unless the selector has an exact metric name.
fn exclude_aggregation_outputs(matchers: &[Matcher]) -> Vec<Matcher> {
    let no_output = || {
        Matcher::new(
            METRIC_NAME,
            MatchOp::NotRegex,
            aggregation_output_name_regex(),
        )
        .ok()
    };
    matchers
        .iter()
        .cloned()
        .chain(
            exact_metric_name(matchers)
                .is_none()
                .then(no_output)
                .flatten(),
        )
        .collect()
}

fn apply_relabeling(rules: &[RelabelRule], labels: Labels) -> Option<Labels> {
    if rules.is_empty() {
        return Some(labels);
    }
    let mut builder = LabelsBuilder::from_labels(&labels);
    relabel::apply_relabel_rules(rules, &mut builder)
        .then(|| builder.build().ok())
        .flatten()
        .filter(|labels| !labels.is_empty())
}

impl Aggregation {
    /// Returns the suffix that the aggregation appends to an input metric name to name its output,
    /// such as `:1m_without_instance_pod`.
    pub fn output_metric_name_suffix(&self) -> String {
        let part = |word: &str, names: &[String]| {
            if names.is_empty() {
                String::new()
            } else {
                format!("_{word}_{}", names.join("_"))
            }
        };
        format!(
            ":{}{}{}",
            self.interval_text,
            part("by", self.by.as_deref().unwrap_or_default()),
            part("without", &self.without)
        )
    }

    /// Returns the aggregation's ID: a hash of the settings that determine the outputs. The stored
    /// state is keyed by it, and therefore survives edits of other settings.
    pub fn output_settings_hash(&self) -> String {
        let selectors = Vec::from_iter(self.selectors.iter().map(|(text, _)| text));
        let outputs = Vec::from_iter(self.outputs.iter().map(|output| output.name()));
        hex_hash(
            &serde_json::json!([
                selectors,
                self.output_metric_name_suffix(),
                hex_hash(&self.encode_relabeling().to_string()),
                outputs,
                self.quantiles,
                self.staleness_interval,
                self.max_initial_value
            ])
            .to_string(),
        )
    }

    /// Returns the selectors of the input series.
    pub fn input_selectors(&self) -> Vec<Vec<Matcher>> {
        self.selectors
            .iter()
            .map(|(_, matchers)| exclude_aggregation_outputs(matchers))
            .collect()
    }

    fn has_running_total_outputs(&self) -> bool {
        self.outputs.iter().any(|output| output.is_running_total())
    }

    fn total_idle_timeout_ms(&self) -> i64 {
        TOTAL_IDLE_TIMEOUT.max(self.interval)
    }

    /// Returns how far before a time range the aggregation's input samples are read, in ms. This is
    /// far enough to detect the running totals (`total` outputs) whose input series stop within the
    /// range.
    fn lookback_ms(&self) -> i64 {
        self.total_idle_timeout_ms() + self.interval
    }

    /// Rounds `time` down to a multiple of the aggregation interval, which is the end of the last
    /// complete interval.
    fn round_down_to_interval_boundary(&self, time: i64) -> i64 {
        time - time.rem_euclid(self.interval)
    }

    /// Returns whether `by` or `without` keeps a label. `by` always keeps `le`, because a sum over
    /// histogram buckets is meaningless.
    fn keeps_label(&self, name: &str) -> bool {
        match &self.by {
            Some(by) => name == METRIC_NAME || name == "le" || by.iter().any(|kept| kept == name),
            None => self.without.iter().all(|dropped| dropped != name),
        }
    }

    /// Returns whether one of this aggregation's input selectors names an output metric of the
    /// aggregation `other`.
    pub fn reads_output_of_aggregation(&self, other: &Self) -> bool {
        let is_output = |name: &str| {
            other.outputs.iter().any(|output| {
                name.ends_with(&format!(
                    "{}_{}",
                    other.output_metric_name_suffix(),
                    output.name()
                ))
            })
        };
        self.selectors
            .iter()
            .filter_map(|(_, matchers)| exact_metric_name(matchers))
            .any(is_output)
    }

    /// Returns the labels of an input series that its outputs keep, or `None` if relabeling drops
    /// the series.
    fn grouping_labels_of_input(&self, labels: &Labels) -> Option<Labels> {
        let is_kept = |name: &str| self.keeps_label(name);
        if self.drop_input_labels.is_empty() && self.input_relabeling.is_empty() {
            return Some(labels.filter_labels_by_name(is_kept));
        }
        let labels = labels.filter_labels_by_name(|name| {
            self.drop_input_labels.iter().all(|dropped| dropped != name)
        });
        Some(apply_relabeling(&self.input_relabeling, labels)?.filter_labels_by_name(is_kept))
    }

    /// Returns the labels of the series that the aggregation function `output` produces for the
    /// grouping labels `group`, or `None` if relabeling drops it.
    fn output_labels(&self, group: &Labels, output: AggregationOutput) -> Option<Labels> {
        let name = format!(
            "{}{}_{}",
            group.metric_name(),
            self.output_metric_name_suffix(),
            output.name()
        );
        apply_relabeling(
            &self.output_relabeling,
            group.with_label(METRIC_NAME, &name),
        )
    }

    /// Returns whether the aggregation's relabeling rules give an output series the metric name of
    /// its input, as far as that can be determined from the configuration alone.
    pub fn output_reuses_input_name(&self) -> bool {
        self.selectors.iter().any(|(_, matchers)| {
            let input = Labels::empty()
                .with_label(METRIC_NAME, exact_metric_name(matchers).unwrap_or("metric"));
            let outputs = self.outputs.iter().filter_map(|output| {
                self.output_labels(&self.grouping_labels_of_input(&input)?, *output)
            });
            outputs
                .into_iter()
                .any(|output| output.metric_name() == input.metric_name())
        })
    }

    /// Builds the rule group as which the aggregation is scheduled. Its single rule only serves to
    /// display the aggregation's inputs, outputs and health.
    pub fn to_rule_group(&self, default_tenant: &TenantId) -> Result<Group, String> {
        let mut rule = RuleSpec::default();
        let mut spec = GroupSpec::default();
        let outputs: Vec<&str> = self.outputs.iter().map(|output| output.name()).collect();
        rule.record = format!(
            "*{}_{}",
            self.output_metric_name_suffix(),
            outputs.join("|")
        );
        rule.expr = self
            .selectors
            .iter()
            .map(|(text, _)| text.as_str())
            .collect::<Vec<_>>()
            .join("\nor ");
        (spec.name, spec.rules) = (self.name.clone(), vec![rule]);

        let defaults = Defaults {
            interval: self.interval,
            query_offset: self.delay,
        };
        let mut groups = Group::from_rule_file(
            FILE,
            &RuleFile { groups: vec![spec] },
            defaults,
            &ParseOptions::default(),
        )?;
        let tenant = self.tenant.as_ref().unwrap_or(default_tenant).clone();
        Ok(Group {
            tenant,
            aggregation: Some(Arc::new(self.clone())),
            ..groups.remove(0)
        })
    }
}
