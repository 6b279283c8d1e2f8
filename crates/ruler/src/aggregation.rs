//! Stream aggregation, computed from stored inputs. Storage has already removed retries, ordered the samples and survived
//! failovers, and each entry is scheduled as a rule group.
//!
//! A total is its *settled* part, which is stored as a series, plus the increase since then, which every evaluation computes
//! again. A sample that arrives before its time is settled therefore counts exactly once.
//!
//! `run` stores what `evaluate` computes; `fold` adds up the inputs, and `lookup` finds earlier samples.

mod evaluate;
mod fold;
mod lookup;
mod run;
mod sum;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use model::{Labels, METRIC_NAME, MatchOp, Matcher, TenantId};
use promql::ParseOptions;

use crate::{Defaults, Group, GroupSpec, RuleFile, RuleSpec};

/// Shown as the file of these groups.
const FILE: &str = "isobar.stream_aggregation";
/// Ends the name of the settled part of a total.
const SETTLED: &str = ":settled";

/// What an aggregation writes, as VictoriaMetrics defines it.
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
}

impl AggregationOutput {
    /// With their names, in the order of the variants.
    pub const ALL: [(Self, &str); 12] = [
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
    ];

    fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    fn is_total(self) -> bool {
        matches!(self, Self::Total | Self::TotalPrometheus)
    }
}

/// An entry of `isobar.stream_aggregation`. Durations are in ms.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Aggregation {
    /// The name of its rule group.
    pub name: String,
    /// `None` is the default tenant.
    pub tenant: Option<TenantId>,
    /// Its selectors as written, and their matchers; see [`Aggregation::inputs`].
    pub selectors: Vec<(String, Vec<Matcher>)>,
    /// Positive.
    pub interval: i64,
    /// The interval as written, for the names of outputs.
    pub interval_text: String,
    /// Sorted, without the metric name; `None` keeps all labels but those of `without`.
    pub by: Option<Vec<String>>,
    /// Sorted, without the metric name.
    pub without: Vec<String>,
    /// Each once.
    pub outputs: Vec<AggregationOutput>,
    /// How long after its end an interval is evaluated.
    pub delay: i64,
    /// How late a sample may arrive and still count in totals.
    pub settle: i64,
    /// After a longer gap a series counts as new.
    pub staleness_interval: i64,
    /// The retention of the inputs; 0 leaves it as it is.
    pub keep_input_for: i64,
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

    /// The selectors of its inputs. The output of an aggregation is an input only where a selector names it.
    pub fn inputs(&self) -> Vec<Vec<Matcher>> {
        let names = AggregationOutput::ALL.map(|(_, name)| name).join("|");
        let pattern = format!(".+:[0-9][0-9a-z]*(_(by|without)_.+)?_({names})({SETTLED})?");
        let no_output = Matcher::new(METRIC_NAME, MatchOp::NotRegex, pattern).ok();
        let narrowed = |(_, matchers): &(String, Vec<Matcher>)| {
            let is_named = matchers.iter().any(|m| m.name() == METRIC_NAME && m.op() == MatchOp::Equal);
            matchers.iter().chain(no_output.iter().filter(|_| !is_named)).cloned().collect()
        };
        self.selectors.iter().map(narrowed).collect()
    }

    /// The labels of an input that its outputs keep. A sum over the buckets of a histogram means nothing, so `by` keeps `le`.
    fn group_of(&self, labels: &Labels) -> Labels {
        labels.filtered(|name| match &self.by {
            Some(by) => name == METRIC_NAME || name == "le" || by.iter().any(|kept| kept == name),
            None => self.without.iter().all(|dropped| dropped != name),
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
