//! Adds up the input series of one evaluation, by output group.

use std::collections::HashMap;

use model::seam::SeriesData;
use model::{Labels, TimeRange};

use super::sum::{ValueSum, samples};
use super::{Aggregation, AggregationOutput as Output};
use crate::sample::SampleValue::{self, Float, Histogram};

/// The times of one evaluation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spans {
    /// Added to the settled totals now.
    pub(super) settling: TimeRange,
    /// From there to the evaluation.
    pub(super) unsettled: TimeRange,
    /// The interval of all other outputs.
    pub(super) window: TimeRange,
}

impl Spans {
    /// Increases count after this.
    pub(super) fn start(&self) -> i64 {
        self.settling.after.min(self.window.after)
    }
}

/// The increase of counters in a span.
#[derive(Debug, Default)]
pub(super) struct Increase {
    between_samples: ValueSum,
    /// The first values of new series.
    from_zero: ValueSum,
}

impl Increase {
    /// `base` plus the parts that `output` counts.
    pub(super) fn added_to(&self, base: SampleValue, output: Output) -> SampleValue {
        let from_zero =
            self.from_zero.value.iter().filter(|_| matches!(output, Output::Total | Output::Increase));
        self.between_samples
            .value
            .iter()
            .chain(from_zero)
            .fold(base, |sum, part| sum.plus(part).unwrap_or(sum))
    }
}

/// The inputs with the same output labels.
#[derive(Debug, Default)]
pub(super) struct OutputGroup {
    /// Zero in the type of its first sample; samples of another type are ignored.
    zero: Option<SampleValue>,
    pub(super) settling: Increase,
    pub(super) unsettled: Increase,
    increase: Increase,
    rates: ValueSum,
    samples: ValueSum,
    series: u64,
    extremes: Option<(f64, f64)>,
}

impl OutputGroup {
    pub(super) fn zero(&self) -> SampleValue {
        self.zero.clone().unwrap_or(Float(0.0))
    }

    fn accepts(&mut self, value: &SampleValue) -> bool {
        value.is_finite()
            && match (self.zero.get_or_insert_with(|| value.increase_since(value)), value) {
                (Float(_), Float(_)) => true,
                (Histogram(a), Histogram(b)) => a.has_custom_buckets() == b.has_custom_buckets(),
                _ => false,
            }
    }

    /// Adds the increase up to a sample, and returns it. Without a `previous` value the series is new.
    pub(super) fn add_increase(
        &mut self,
        spans: &Spans,
        (at, value): &(i64, SampleValue),
        previous: Option<&SampleValue>,
    ) -> SampleValue {
        let increase = previous.map_or_else(|| value.clone(), |previous| value.increase_since(previous));
        for (span, sum) in [
            (spans.settling, &mut self.settling),
            (spans.unsettled, &mut self.unsettled),
            (spans.window, &mut self.increase),
        ] {
            if span.contains(*at) {
                if previous.is_some() { &mut sum.between_samples } else { &mut sum.from_zero }.add(&increase);
            }
        }
        increase
    }

    /// The value of an output for the window; `None` without samples in it, and for totals.
    pub(super) fn of_window(&self, output: Output) -> Option<SampleValue> {
        match output {
            _ if self.series == 0 => None,
            Output::Total | Output::TotalPrometheus => None,
            Output::Increase | Output::IncreasePrometheus => {
                Some(self.increase.added_to(self.zero(), output))
            }
            Output::RateSum => self.rates.value.clone(),
            Output::RateAvg => self.rates.mean(),
            Output::SumSamples => self.samples.value.clone(),
            Output::Avg => self.samples.mean(),
            Output::CountSamples => Some(Float(self.samples.terms as f64)),
            Output::CountSeries => Some(Float(self.series as f64)),
            Output::Min => self.extremes.map(|(min, _)| Float(min)),
            Output::Max => self.extremes.map(|(_, max)| Float(max)),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct InputFold {
    pub(super) groups: HashMap<Labels, OutputGroup>,
    /// Series whose first sample that was read counts: they are new, or had a gap.
    pub(super) firsts: Vec<(Labels, (i64, SampleValue))>,
    /// Ranges whose samples are counted, to notice those that arrive too late.
    pub(super) counted: Vec<(TimeRange, u64)>,
    /// Samples of the window that an output cannot use.
    pub(super) ignored: u64,
}

impl InputFold {
    pub(super) fn add(&mut self, spec: &Aggregation, spans: &Spans, series: &SeriesData) {
        let up_to = |time: i64| series.stamps.partition_point(|at| *at <= time) as u64;
        self.counted.iter_mut().for_each(|(range, count)| *count += up_to(range.until) - up_to(range.after));
        let group = self.groups.entry(spec.group_of(&series.labels)).or_default();
        let (mut previous, mut in_window) = (None::<(i64, SampleValue)>, false);
        let (mut increase, mut elapsed) = (ValueSum::default(), 0);
        for sample in samples(series) {
            let (at, value) = (sample.0, &sample.1);
            if !group.accepts(value) {
                self.ignored += u64::from(spans.window.contains(at));
                continue;
            }
            in_window = spans.window.contains(at);
            match &previous {
                _ if at <= spans.start() => {}
                None => self.firsts.push((series.labels.clone(), sample.clone())),
                Some((before, _)) if at - before > spec.staleness_interval => {
                    drop(group.add_increase(spans, &sample, None))
                }
                Some((before, previous)) => {
                    let step = group.add_increase(spans, &sample, Some(previous));
                    if in_window {
                        increase.add(&step);
                        elapsed += at - before;
                    }
                }
            }
            if in_window {
                group.samples.add(value);
                match *value {
                    Float(v) => {
                        group.extremes =
                            Some(group.extremes.map_or((v, v), |(min, max)| (min.min(v), max.max(v))))
                    }
                    Histogram(_) => {
                        self.ignored +=
                            u64::from(spec.outputs.iter().any(|o| matches!(o, Output::Min | Output::Max)))
                    }
                }
            }
            previous = Some(sample);
        }
        group.series += u64::from(in_window);
        if let Some(increase) = increase.value {
            group.rates.add(&increase.divided(elapsed as f64 / 1000.0));
        }
    }

    /// Removes the groups without a usable sample, whose type is unknown.
    pub(super) fn finish(mut self) -> Self {
        self.groups.retain(|_, group| group.zero.is_some());
        self
    }
}
