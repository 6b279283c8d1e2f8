//! Stream aggregation. Its outputs are a function of the stored inputs: an evaluation computes them for a range of intervals,
//! compares them with the stored outputs, and writes the difference. New intervals, outages, history and samples that arrive
//! late differ only in that range. Each entry is scheduled as a rule group.
//!
//! | module | job |
//! |---|---|
//! | `evaluate`, `history` | chooses the ranges of one evaluation |
//! | `checkpoint`, `succession`, `relabeling` | what is aggregated from which inputs; what a new entry inherits |
//! | `sweep` | reads older inputs again, to find changes |
//! | `fold`, `first_sample`, `renamed`, `sum` | inputs → values by interval |
//! | `outputs` | values → changes of the stored outputs |
//! | `expiry` | which inputs `keep_input_for` may delete |
//! | `store`, `run` | the cluster, as the others see it; its implementation |

mod checkpoint;
mod evaluate;
mod expiry;
mod first_sample;
mod fold;
mod history;
mod outputs;
mod relabeling;
mod renamed;
mod run;
mod store;
mod succession;
mod sum;
mod sweep;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use model::relabel::{self, Rule as RelabelRule};
use model::{Labels, LabelsBuilder, METRIC_NAME, MatchOp, Matcher, TenantId};
use promql::ParseOptions;

pub(crate) use self::evaluate::Memory;
pub use self::expiry::retention_warnings;
use crate::{Defaults, Group, GroupSpec, RuleFile, RuleSpec};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// Shown as the file of these groups.
const FILE: &str = "isobar.stream_aggregation";
/// Ends the name of the series in which earlier versions kept the final part of a total.
const SETTLED: &str = ":settled";
/// How long a total continues without an input sample, unless its interval is longer.
const LINGER: i64 = 20 * MINUTE;

/// What an aggregation writes. All but `SumLast` are defined by VictoriaMetrics.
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
    /// With their names, in the order of the variants.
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

    fn is_total(self) -> bool {
        matches!(self, Self::Total | Self::TotalPrometheus)
    }

    fn counts_increases(self) -> bool {
        self.is_total() || matches!(self, Self::Increase | Self::IncreasePrometheus)
    }

    fn needs_floats(self) -> bool {
        matches!(self, Self::Min | Self::Max | Self::Quantiles)
    }
}

/// An entry of `isobar.stream_aggregation`. Durations are in ms.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Aggregation {
    /// The name of its rule group.
    pub name: String,
    /// `None` is the default tenant.
    pub tenant: Option<TenantId>,
    /// Its selectors as PromQL, and their matchers; see [`Aggregation::inputs`].
    pub selectors: Vec<(String, Vec<Matcher>)>,
    /// Positive.
    pub interval: i64,
    /// The interval as written, for the names of outputs.
    pub interval_text: String,
    /// Sorted, without the metric name; `None` keeps all labels but those of `without`.
    pub by: Option<Vec<String>>,
    /// Sorted, without the metric name.
    pub without: Vec<String>,
    /// Removed from the inputs first.
    pub drop_input_labels: Vec<String>,
    /// Applied to the inputs before they are grouped.
    pub input_relabeling: Vec<RelabelRule>,
    /// Applied to the outputs.
    pub output_relabeling: Vec<RelabelRule>,
    /// Each once.
    pub outputs: Vec<AggregationOutput>,
    /// Those of [`AggregationOutput::Quantiles`].
    pub quantiles: Vec<f64>,
    /// How long after its end an interval is evaluated.
    pub delay: i64,
    /// How late a sample may arrive and still count.
    pub settle: i64,
    /// Whether the configuration sets `settle`.
    pub is_settle_set: bool,
    /// After a longer gap a series counts as new.
    pub staleness_interval: i64,
    /// A larger first value of a counter counts only with evidence that the counter is new.
    pub max_initial_value: f64,
    /// The retention of the inputs; 0 leaves it as it is.
    pub keep_input_for: i64,
    /// The [ids](Aggregation::id) of the other configured entries with the same suffix. It does not succeed those.
    pub siblings: Vec<String>,
    /// The suffixes and ids of the entries whose outputs it reads.
    pub upstream: Vec<(String, String)>,
}

fn hash_of(text: &str) -> String {
    format!("{:032x}", Labels::empty().with("text", text).hash128())
}

fn matches_all(matchers: &[Matcher], labels: &Labels) -> bool {
    matchers.iter().all(|matcher| matcher.matches(labels.get(matcher.name()).unwrap_or_default()))
}

/// False if no series can match both selectors.
fn may_overlap(a: &[Matcher], b: &[Matcher]) -> bool {
    let excludes = |exact: &[Matcher], others: &[Matcher]| {
        exact.iter().filter(|matcher| matcher.op() == MatchOp::Equal).any(|exact| {
            others.iter().any(|other| other.name() == exact.name() && !other.matches(exact.value()))
        })
    };
    !excludes(a, b) && !excludes(b, a)
}

/// The metric that a selector names.
fn exact_name(matchers: &[Matcher]) -> Option<&str> {
    let is_exact = |matcher: &&Matcher| matcher.name() == METRIC_NAME && matcher.op() == MatchOp::Equal;
    matchers.iter().find(is_exact).map(Matcher::value)
}

/// Matches the names that aggregations give their outputs.
fn output_name_pattern() -> String {
    let names = AggregationOutput::ALL.map(|(_, name)| name).join("|");
    format!(".+:[0-9][0-9a-z]*(_(by|without)_.+)?_({names})({SETTLED})?")
}

/// The output of an aggregation is an input only where a selector names it.
fn without_outputs(matchers: &[Matcher]) -> Vec<Matcher> {
    let no_output = || Matcher::new(METRIC_NAME, MatchOp::NotRegex, output_name_pattern()).ok();
    matchers.iter().cloned().chain(exact_name(matchers).is_none().then(no_output).flatten()).collect()
}

fn relabeled(rules: &[RelabelRule], labels: Labels) -> Option<Labels> {
    if rules.is_empty() {
        return Some(labels);
    }
    let mut builder = LabelsBuilder::from_labels(&labels);
    relabel::relabel(rules, &mut builder)
        .then(|| builder.build().ok())
        .flatten()
        .filter(|labels| !labels.is_empty())
}

impl Aggregation {
    /// What follows the name of an input in those of its outputs: `:1m_without_instance_pod`.
    pub fn suffix(&self) -> String {
        let part = |word: &str, names: &[String]| {
            if names.is_empty() { String::new() } else { format!("_{word}_{}", names.join("_")) }
        };
        format!(
            ":{}{}{}",
            self.interval_text,
            part("by", self.by.as_deref().unwrap_or_default()),
            part("without", &self.without)
        )
    }

    /// A hash of all that decides its outputs. It names the stored state, which therefore survives any other edit.
    pub fn id(&self) -> String {
        let selectors = Vec::from_iter(self.selectors.iter().map(|(text, _)| text));
        let outputs = Vec::from_iter(self.outputs.iter().map(|output| output.name()));
        hash_of(
            &serde_json::json!([
                selectors,
                self.suffix(),
                hash_of(&self.encode_relabeling().to_string()),
                outputs,
                self.quantiles,
                self.staleness_interval,
                self.max_initial_value
            ])
            .to_string(),
        )
    }

    /// Its part of [`Group::digest`], as earlier versions compute it. Nodes compare the rest by [`Self::id`].
    pub(crate) fn comparable_text(&self) -> String {
        const EARLIER_DEFAULT_SETTLE: i64 = 15 * MINUTE;
        let settle = if self.is_settle_set { self.settle } else { EARLIER_DEFAULT_SETTLE };
        format!("{settle} {}", self.staleness_interval)
    }

    /// The selectors of its inputs.
    pub fn inputs(&self) -> Vec<Vec<Matcher>> {
        self.selectors.iter().map(|(_, matchers)| without_outputs(matchers)).collect()
    }

    fn has_totals(&self) -> bool {
        self.outputs.iter().any(|output| output.is_total())
    }

    fn linger(&self) -> i64 {
        LINGER.max(self.interval)
    }

    /// How far before a range its inputs are read: far enough to see the totals that end in it.
    fn lookback(&self) -> i64 {
        self.linger() + self.interval
    }

    /// The end of the last interval that is over at `time`.
    fn align(&self, time: i64) -> i64 {
        time - time.rem_euclid(self.interval)
    }

    /// Whether `by` or `without` keeps a label. A sum over the buckets of a histogram means nothing, so `by` keeps `le`.
    fn keeps(&self, name: &str) -> bool {
        match &self.by {
            Some(by) => name == METRIC_NAME || name == "le" || by.iter().any(|kept| kept == name),
            None => self.without.iter().all(|dropped| dropped != name),
        }
    }

    /// Whether a selector names an output of `other`.
    pub fn reads_output_of(&self, other: &Self) -> bool {
        let is_output = |name: &str| {
            other
                .outputs
                .iter()
                .any(|output| name.ends_with(&format!("{}_{}", other.suffix(), output.name())))
        };
        self.selectors.iter().filter_map(|(_, matchers)| exact_name(matchers)).any(is_output)
    }

    /// The labels of an input that its outputs keep; `None` if relabeling drops it.
    fn group_of(&self, labels: &Labels) -> Option<Labels> {
        let is_kept = |name: &str| self.keeps(name);
        if self.drop_input_labels.is_empty() && self.input_relabeling.is_empty() {
            return Some(labels.filtered(is_kept));
        }
        let labels = labels.filtered(|name| self.drop_input_labels.iter().all(|dropped| dropped != name));
        Some(relabeled(&self.input_relabeling, labels)?.filtered(is_kept))
    }

    /// The labels of an output of a group; `None` if relabeling drops it.
    fn output_labels(&self, group: &Labels, output: AggregationOutput) -> Option<Labels> {
        let name = format!("{}{}_{}", group.metric_name(), self.suffix(), output.name());
        relabeled(&self.output_relabeling, group.with(METRIC_NAME, &name))
    }

    /// Whether relabeling gives an output the name of its input, as far as the configuration shows.
    pub fn restores_input_name(&self) -> bool {
        self.selectors.iter().any(|(_, matchers)| {
            let input = Labels::empty().with(METRIC_NAME, exact_name(matchers).unwrap_or("metric"));
            let outputs =
                self.outputs.iter().filter_map(|output| self.output_labels(&self.group_of(&input)?, *output));
            outputs.into_iter().any(|output| output.metric_name() == input.metric_name())
        })
    }

    /// Its rule group, whose one rule shows the inputs, the outputs and the health.
    pub fn group(&self, default_tenant: &TenantId) -> Result<Group, String> {
        let (mut rule, mut spec) = (RuleSpec::default(), GroupSpec::default());
        let outputs: Vec<&str> = self.outputs.iter().map(|output| output.name()).collect();
        rule.record = format!("*{}_{}", self.suffix(), outputs.join("|"));
        rule.expr = self.selectors.iter().map(|(text, _)| text.as_str()).collect::<Vec<_>>().join("\nor ");
        (spec.name, spec.rules) = (self.name.clone(), vec![rule]);
        let defaults = Defaults { interval: self.interval, query_offset: self.delay };
        let mut groups =
            Group::all_of(FILE, &RuleFile { groups: vec![spec] }, defaults, &ParseOptions::default())?;
        let tenant = self.tenant.as_ref().unwrap_or(default_tenant).clone();
        Ok(Group { tenant, aggregation: Some(Arc::new(self.clone())), ..groups.remove(0) })
    }
}
