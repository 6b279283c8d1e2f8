//! One evaluation of an aggregation, without effects.

use std::sync::Arc;

use model::histogram::ResetHint;
use model::{Failure, Labels, METRIC_NAME, Matcher, TimeRange};

use super::fold::{InputFold, OutputGroup, Spans};
use super::lookup::{SeriesReader, off_runtime};
use super::{Aggregation, AggregationOutput as Output, SETTLED};
use crate::sample::SampleValue;

/// Inputs are read from so long before they count, which finds the previous sample of nearly all, ms.
const LOOKBACK: i64 = 5 * 60_000;
/// After an outage, so much is settled by one read, ms.
const CATCH_UP: i64 = 3_600_000;
/// A total whose inputs return within this time continues where it was, ms.
const RESUMES_WITHIN: i64 = 30 * 86_400_000;

/// How far an aggregation is.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Checkpoint {
    /// The settled totals include the increases up to this time, and have a sample at it.
    pub(super) settled_until: i64,
    /// Ranges that are final, with the input samples that they had.
    counted: Vec<(TimeRange, u64)>,
}

impl Checkpoint {
    pub(super) fn encode(&self) -> Vec<u8> {
        let counted: Vec<_> =
            self.counted.iter().map(|(range, count)| (range.after, range.until, count)).collect();
        serde_json::json!([self.settled_until, counted]).to_string().into_bytes()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Failure> {
        let (settled_until, counted): (i64, Vec<(i64, i64, u64)>) = serde_json::from_slice(bytes)
            .map_err(|error| Failure::internal(format!("invalid checkpoint: {error}")))?;
        Ok(Self {
            settled_until,
            counted: counted
                .into_iter()
                .map(|(after, until, count)| (TimeRange { after, until }, count))
                .collect(),
        })
    }
}

/// To be stored in this order.
pub(super) struct Evaluated {
    /// At the time of the checkpoint.
    pub(super) settled: Vec<(Labels, SampleValue)>,
    pub(super) checkpoint: Checkpoint,
    /// `None` while it catches up.
    pub(super) outputs: Option<Vec<(Labels, SampleValue)>>,
    /// Input samples that have appeared in final ranges.
    pub(super) late: u64,
    pub(super) ignored: u64,
}

impl Aggregation {
    fn has_totals(&self) -> bool {
        self.outputs.iter().any(|output| output.is_total())
    }

    fn spans(&self, time: i64, checkpoint: Option<&Checkpoint>) -> Spans {
        let (due, checkpoint) =
            if self.has_totals() { (time - self.settle, checkpoint) } else { (time, None) };
        let (after, step) =
            (checkpoint.map_or(due, |known| known.settled_until), CATCH_UP.max(2 * self.interval));
        // Not all at once after an outage: senders have yet to deliver their backlog.
        let until =
            if due - after > step { after + step } else { due.clamp(after, after + 2 * self.interval) };
        let end = if due - after > step { until } else { time };
        Spans {
            settling: TimeRange { after, until },
            unsettled: TimeRange { after: until, until: end },
            window: TimeRange { after: end - self.interval, until: end },
        }
    }

    /// Evaluates the interval that ends at `time`.
    pub(super) async fn evaluate(
        self: &Arc<Self>,
        reader: SeriesReader<'_>,
        time: i64,
        checkpoint: Option<&Checkpoint>,
    ) -> Result<Evaluated, Failure> {
        let spans = self.spans(time, checkpoint);
        let range =
            TimeRange { after: spans.start() - LOOKBACK.max(self.interval), until: spans.window.until };
        let mut before = checkpoint.map(|known| known.counted.clone()).unwrap_or_default();
        before.retain(|(counted, _)| range.after <= counted.after && counted.until <= range.until);
        let settled_until = spans.settling.until;
        let finals = [
            self.has_totals().then_some(TimeRange { after: settled_until - LOOKBACK, until: settled_until }),
            self.outputs.iter().any(|output| !output.is_total()).then_some(spans.window),
        ];
        let counted = before.iter().map(|(range, _)| *range).chain(finals.into_iter().flatten());
        let mut fold =
            self.read_inputs(reader, spans, range, counted.map(|range| (range, 0)).collect()).await?;
        let checkpoint = Checkpoint { settled_until, counted: fold.counted.split_off(before.len()) };
        let late =
            before.iter().zip(&fold.counted).map(|((_, then), (_, now))| now.saturating_sub(*then)).sum();

        let (suffix, mut totals, mut outputs) = (self.suffix(), Vec::new(), Vec::new());
        for (labels, group) in &fold.groups {
            for output in &self.outputs {
                let labels = renamed(labels, &format!("{suffix}_{}", output.name()));
                if output.is_total() {
                    totals.push((labels, *output, group));
                } else {
                    outputs.extend(
                        group.of_window(*output).map(|value| (labels, value.with_hint(ResetHint::Gauge))),
                    );
                }
            }
        }
        let settled = add_totals(reader, &spans, totals, &mut outputs).await?;
        Ok(Evaluated {
            settled,
            checkpoint,
            outputs: (range.until == time).then_some(outputs),
            late,
            ignored: fold.ignored,
        })
    }

    async fn read_inputs(
        self: &Arc<Self>,
        reader: SeriesReader<'_>,
        spans: Spans,
        range: TimeRange,
        counted: Vec<(TimeRange, u64)>,
    ) -> Result<InputFold, Failure> {
        let (spec, selectors) = (Arc::clone(self), self.inputs());
        let read = reader.fold(
            selectors.clone(),
            range,
            InputFold { counted, ..InputFold::default() },
            move |fold, at, series| {
                let matches = |matcher: &Matcher| {
                    matcher.matches(series.labels.get(matcher.name()).unwrap_or_default())
                };
                if !selectors[..at].iter().any(|earlier| earlier.iter().all(matches)) {
                    fold.add(&spec, &spans, series);
                }
            },
        );
        let mut fold = read.await?.finish();
        if !self.outputs.iter().any(|output| {
            output.is_total() || matches!(output, Output::Increase | Output::IncreasePrometheus)
        }) {
            return Ok(fold);
        }
        // Taken for new, a counter that returns after a gap would add its whole value again.
        let earlier = TimeRange { after: spans.start() - self.staleness_interval, until: range.after };
        let found =
            reader.newest(fold.firsts.iter().map(|(labels, _)| labels.clone()).collect(), earlier).await?;
        let spec = Arc::clone(self);
        off_runtime(move || {
            for (labels, sample) in fold.firsts.drain(..) {
                let previous = found.get(&labels).filter(|(at, _)| sample.0 - at <= spec.staleness_interval);
                let group = fold.groups.entry(spec.group_of(&labels)).or_default();
                group.add_increase(&spans, &sample, previous.map(|(_, value)| value));
            }
            fold
        })
        .await
    }
}

fn renamed(labels: &Labels, suffix: &str) -> Labels {
    labels.with(METRIC_NAME, &format!("{}{suffix}", labels.metric_name()))
}

/// Adds the values of `totals` to `outputs`, and returns their new settled parts.
async fn add_totals(
    reader: SeriesReader<'_>,
    spans: &Spans,
    totals: Vec<(Labels, Output, &OutputGroup)>,
    outputs: &mut Vec<(Labels, SampleValue)>,
) -> Result<Vec<(Labels, SampleValue)>, Failure> {
    // Later samples are those of an evaluation that did not reach its checkpoint.
    let known = spans.settling.after;
    let names: Vec<Labels> = totals.iter().map(|(labels, ..)| renamed(labels, SETTLED)).collect();
    let mut bases = reader.newest(names.clone(), TimeRange::closed(known, known)).await?;
    let idle = names.iter().filter(|labels| !bases.contains_key(*labels)).cloned().collect();
    bases.extend(reader.newest(idle, TimeRange::closed(known - RESUMES_WITHIN, known)).await?);
    let published = totals.iter().map(|(labels, ..)| labels.clone()).collect();
    let mut published = reader.newest(published, TimeRange::closed(known, spans.window.until - 1)).await?;

    let mut settled = Vec::new();
    for ((labels, output, group), name) in totals.into_iter().zip(names) {
        // It starts again if the inputs have changed their type.
        let base =
            bases.get(&name).and_then(|(_, base)| base.plus(&group.zero())).unwrap_or_else(|| group.zero());
        let base = group.settling.added_to(base, output);
        let total = group.unsettled.added_to(base.clone(), output);
        // Rounding, or a deletion of inputs, must not look like a counter reset.
        let floor = published.remove(&labels).map(|(_, last)| last).filter(|last| total.is_below(last));
        outputs.push((labels, floor.unwrap_or(total).with_hint(ResetHint::Unknown)));
        settled.extend((spans.settling.until > known).then(|| (name, base.with_hint(ResetHint::Unknown))));
    }
    Ok(settled)
}
