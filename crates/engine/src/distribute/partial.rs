//! Partial results and their encoding. A partial is the result of a query's pushed-down parts on
//! one node, or merged over several nodes.
//!
//! Merging is commutative and associative, down to the encoded bytes: the order and grouping of
//! nodes make no difference. Rounding and everything else that needs the whole result come later
//! ([`super::Plan::evaluate_query_from_merged_partials`]).
//!
//! | bytes | content |
//! |---|---|
//! | 1 | version of this encoding |
//! | 1, text | 1 and an evaluation error; else 0 |
//! | varint, varint | samples read, peak memory in bytes |
//! | list | sample counts per query step (total, new); empty unless requested |
//! | list | for each part: series, columns or groups, sorted by labels; then annotations |
//! | varint | series read; only if the fragment requested it |
//! | list | history and sequence of the shards' versions; only if the fragment requested them and all are known |

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use model::message_markers::UNSUPPORTED_VERSION;
use model::seam::{DataVersion, QueryBudget, SeriesData};
use model::{Code, Failure, Labels};

use super::fragment::ENCODING_VERSION;
use super::source::TransferredSeries;
use super::{Part, PartKind, aggregation_operator_of_plan_node};
use crate::EvalError;
use crate::annotations::Annotations;
use crate::column::{ABSENT, Charge, Column, Columns, histogram_bytes};
use crate::encoding::{Reader, Writer};
use crate::eval::{RemoteResult, RemoteResults};
use crate::groups::{Accumulator, Groups, State};
use crate::histogram::ExactHistogram;
use crate::moments::Moments;
use crate::sum::{ExactSum, ExactSums};

/// The result of one pushed-down subexpression of a query.
#[derive(Debug)]
pub(super) enum PartResult {
    /// Raw series, each with the rank of its node. Of two samples with the same timestamp, the one
    /// with the lower rank wins.
    Series(Vec<(u32, SeriesData)>, Charge),
    /// Evaluated series (one value per step) or partial aggregates, which the querying node uses in
    /// place of evaluating the subexpression itself.
    Evaluated(RemoteResult),
}

/// The results of a query's pushed-down subexpressions from one node, or merged from several nodes.
#[derive(Debug)]
pub struct Partial {
    results: Vec<(PartResult, Annotations)>,
    error: Option<String>,
    samples: u64,
    peak_bytes: u64,
    /// The per-step sample counts of the node that computed this partial result. That node counts
    /// them in its own query budget, so the querying node learns them only from this field.
    samples_per_step: Vec<(u64, u64)>,
    transferred: (u64, u64),
}

/// Returns the memory size of a series in bytes.
pub(super) fn series_memory_bytes(data: &SeriesData) -> u64 {
    let histograms: usize = data
        .histograms
        .iter()
        .map(|(_, h)| histogram_bytes(h))
        .sum();
    (data.labels.as_bytes().len()
        + 16 * data.timestamps.len()
        + 8 * data.starts.len()
        + size_of::<SeriesData>()
        + histograms) as u64
}

impl Partial {
    pub(super) fn empty() -> Self {
        Self {
            results: Vec::new(),
            error: None,
            samples: 0,
            peak_bytes: 0,
            samples_per_step: Vec::new(),
            transferred: (0, 0),
        }
    }

    pub(super) fn push_subexpression_result(
        &mut self,
        result: PartResult,
        annotations: Annotations,
    ) {
        self.results.push((result, annotations));
    }

    pub(super) fn set_error(&mut self, error: String) {
        self.results.clear();
        self.error = Some(error);
    }

    /// Creates a partial result that only reports an evaluation error; see [`Partial::error`].
    pub fn from_error(error: String) -> Self {
        Self {
            error: Some(error),
            ..Self::empty()
        }
    }

    pub(super) fn set_stats(&mut self, samples: u64, peak_bytes: u64) {
        self.samples = samples;
        self.peak_bytes = peak_bytes;
    }

    /// Sets the per-step statistics: the total and new samples that the node saw at each query
    /// step.
    pub fn set_samples_per_step(&mut self, step_counts: Vec<(u64, u64)>) {
        self.samples_per_step = step_counts;
    }

    /// Returns the total and new samples that the node saw at each query step. Empty unless they
    /// were requested.
    pub fn samples_per_step(&self) -> &[(u64, u64)] {
        &self.samples_per_step
    }

    /// Creates the partial query result of a node that has no matching series.
    pub fn new_without_series(parts: &[Part], budget: &Arc<QueryBudget>) -> Self {
        let mut partial = Self::empty();
        for part in parts {
            let no_columns = || {
                let columns = Columns::new(part.step_grid.count, budget);
                PartResult::Evaluated(RemoteResult::Columns(columns))
            };
            let result =
                match part.kind {
                    PartKind::Series => PartResult::Series(Vec::new(), Charge::new(budget)),
                    PartKind::Columns => no_columns(),
                    PartKind::Groups => {
                        match part
                            .text
                            .to_plan_node()
                            .ok()
                            .as_ref()
                            .map(aggregation_operator_of_plan_node)
                        {
                            Some(Ok(op)) => PartResult::Evaluated(RemoteResult::Groups(
                                Groups::new(op, part.step_grid.count, budget),
                            )),
                            _ => no_columns(),
                        }
                    }
                };
            partial.push_subexpression_result(result, Annotations::default());
        }
        partial
    }

    /// Returns the evaluation error that a node reported. The query must then be planned again with
    /// [`super::Pushdown::Nothing`].
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Whether the selectors matched any sample, even if a filter then removed all of them.
    pub fn has_matched_samples(&self) -> bool {
        self.samples > 0
            || self.results.iter().any(|(result, _)| match result {
                PartResult::Series(raw, _) => {
                    raw.iter().any(|(_, series)| !series.timestamps.is_empty())
                }
                PartResult::Evaluated(RemoteResult::Columns(columns)) => !columns.list.is_empty(),
                PartResult::Evaluated(RemoteResult::Groups(groups)) => {
                    !groups.accumulators.is_empty()
                }
            })
    }

    /// Iterates over the raw series of each pushed-down subexpression of kind [`PartKind::Series`].
    pub(super) fn raw_series_mut(&mut self) -> impl Iterator<Item = &mut Vec<(u32, SeriesData)>> {
        self.results
            .iter_mut()
            .filter_map(|(result, _)| match result {
                PartResult::Series(series, _) => Some(series),
                PartResult::Evaluated(_) => None,
            })
    }

    /// Returns the number of samples that the nodes read to compute this result.
    pub fn samples_read(&self) -> u64 {
        self.samples
    }

    /// Returns the highest peak memory of any single node, in bytes.
    pub fn peak_bytes(&self) -> u64 {
        self.peak_bytes
    }

    /// Returns the number of raw series that were received from other nodes, and their encoded size
    /// in bytes.
    pub fn transferred_series_and_bytes(&self) -> (u64, u64) {
        self.transferred
    }

    /// Sets the rank (merge priority) of this result's raw series. Of two samples of a series with
    /// the same timestamp, the one with the lower rank wins.
    pub fn set_series_merge_priority(&mut self, rank: u32) {
        for (result, _) in &mut self.results {
            if let PartResult::Series(series, _) = result {
                series
                    .iter_mut()
                    .for_each(|(series_rank, _)| *series_rank = rank);
            }
        }
    }

    /// Calls `merge` to fold each raw series into the one with the same labels from a preferred
    /// node (one with a lower rank), instead of interleaving their samples.
    pub fn merge_duplicate_series(&mut self, merge: fn(&mut SeriesData, SeriesData)) {
        for series in self.raw_series_mut() {
            series.sort_by(|a, b| a.1.labels.cmp(&b.1.labels).then(a.0.cmp(&b.0)));
            series.dedup_by(|(_, other), (_, preferred)| {
                let is_replica = other.labels == preferred.labels;
                if is_replica {
                    merge(preferred, std::mem::take(other));
                }
                is_replica
            });
        }
    }

    /// Merges in another node's partial result for the same pushed-down subexpressions.
    ///
    /// # Errors
    /// Fails if the memory budget is exhausted, or the results belong to different subexpressions.
    pub fn merge(&mut self, other: Self) -> Result<(), EvalError> {
        self.samples += other.samples;
        self.transferred = (
            self.transferred.0 + other.transferred.0,
            self.transferred.1 + other.transferred.1,
        );
        self.peak_bytes = self.peak_bytes.max(other.peak_bytes);

        let errors = [self.error.take(), other.error];
        self.error = errors.into_iter().flatten().min();
        if self.error.is_some() {
            self.results.clear();
            return Ok(());
        }

        if self.results.len() != other.results.len() {
            return Err(partial_results_of_different_queries_error());
        }
        for ((result, annotations), (incoming, incoming_annotations)) in
            self.results.iter_mut().zip(other.results)
        {
            annotations.merge(incoming_annotations);
            match (result, incoming) {
                (
                    PartResult::Series(merged, charge),
                    PartResult::Series(mut series, incoming_charge),
                ) => {
                    merged.append(&mut series);
                    charge.absorb_memory_reservation(incoming_charge);
                }
                (
                    PartResult::Evaluated(RemoteResult::Columns(merged)),
                    PartResult::Evaluated(RemoteResult::Columns(incoming)),
                ) => {
                    merged.append(incoming);
                }
                (
                    PartResult::Evaluated(RemoteResult::Groups(merged)),
                    PartResult::Evaluated(RemoteResult::Groups(incoming)),
                ) => {
                    if merged.op != incoming.op || merged.steps != incoming.steps {
                        return Err(partial_results_of_different_queries_error());
                    }
                    merged.merge(incoming)?;
                }
                _ => return Err(partial_results_of_different_queries_error()),
            }
        }
        Ok(())
    }

    /// Converts the merged partial result into the inputs of the final evaluation on the querying
    /// node: the result of each pushed-down part, and a source of the raw series.
    pub(super) fn into_final_evaluation_inputs(
        self,
        parts: &[Part],
    ) -> Result<(RemoteResults, TransferredSeries), EvalError> {
        if self.error.is_some() || self.results.len() != parts.len() {
            return Err(partial_results_of_different_queries_error());
        }

        let mut transferred = TransferredSeries::default();
        let mut remote_results = Vec::with_capacity(parts.len());
        for (part, (result, annotations)) in parts.iter().zip(self.results) {
            remote_results.push(match result {
                PartResult::Series(series, charge) => {
                    transferred.add_selector_series(part, series, charge)?;
                    None
                }
                PartResult::Evaluated(evaluated) => Some((evaluated, annotations)),
            });
        }
        Ok((RefCell::new(remote_results), transferred))
    }

    /// Encodes the partial result. Equal results have equal encodings, regardless of the order in
    /// which they were merged.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        writer.write_u8(ENCODING_VERSION);
        writer.write_u8(u8::from(self.error.is_some()));
        if let Some(error) = &self.error {
            writer.write_text(error);
        }

        writer.write_varint(self.samples);
        writer.write_varint(self.peak_bytes);
        writer.write_varint(self.samples_per_step.len() as u64);
        for (total, new) in &self.samples_per_step {
            writer.write_varint(*total);
            writer.write_varint(*new);
        }

        for (result, annotations) in &self.results {
            match result {
                PartResult::Series(series, _) => encode_raw_series(series, &mut writer),
                PartResult::Evaluated(RemoteResult::Columns(columns)) => {
                    encode_evaluated_series(columns, &mut writer)
                }
                PartResult::Evaluated(RemoteResult::Groups(groups)) => {
                    encode_aggregation_groups(groups, &mut writer)
                }
            }
            annotations.encode_into(&mut writer);
        }
        writer.bytes
    }

    /// Decodes a node's partial query result for the pushed-down subexpressions `parts`. Its memory
    /// is reserved from `budget` before it is allocated, and its sample count is added to `budget`.
    ///
    /// # Errors
    /// [`Code::Invalid`] if the bytes are not a partial result for these subexpressions;
    /// [`Code::TooMany`] if the budget is exhausted.
    pub fn decode(
        bytes: &[u8],
        parts: &[Part],
        budget: &Arc<QueryBudget>,
    ) -> Result<Self, Failure> {
        let mut reader = Reader::new(bytes);
        if bytes.first() == Some(&super::fragment::COLD_READS_TAG) {
            reader.read_u8()?;
            budget.count_cold_reads(reader.read_varint()?, reader.read_varint()?);
        }
        let partial = Self::decode_results(&mut reader, parts, budget)?;
        if reader.remaining_len() > 0 && budget.limits().counts_series() {
            budget.count_series(reader.read_varint()?);
        }
        if reader.remaining_len() > 0 && budget.records_versions() {
            for _ in 0..reader.read_list_len(2)? {
                let version = DataVersion {
                    history: reader.read_varint()?,
                    sequence: reader.read_varint()?,
                };
                budget.read_versions().record(Some(version));
            }
        } else {
            budget.read_versions().record(None);
        }
        reader.ensure_no_trailing_bytes()?;
        Ok(partial)
    }

    /// Decodes the output of [`Self::encode`], which a node's response begins with.
    pub(super) fn decode_results(
        reader: &mut Reader<'_>,
        parts: &[Part],
        budget: &Arc<QueryBudget>,
    ) -> Result<Self, Failure> {
        let version = reader.read_u8()?;
        if version != ENCODING_VERSION {
            return Err(Failure::new(
                Code::Unimplemented,
                format!(
                    "partial result has{UNSUPPORTED_VERSION}{version}, this node supports {ENCODING_VERSION}"
                ),
            ));
        }

        let error = if reader.read_flag()? {
            Some(reader.read_text()?)
        } else {
            None
        };
        let samples = reader.read_varint()?;
        let peak_bytes = reader.read_varint()?;
        let mut partial = Self {
            results: Vec::new(),
            error,
            samples,
            peak_bytes,
            ..Self::empty()
        };
        budget.count_samples(samples);
        for _ in 0..reader.read_list_len(2)? {
            partial
                .samples_per_step
                .push((reader.read_varint()?, reader.read_varint()?));
        }

        if partial.error.is_none() {
            for part in parts {
                budget.check_cancellation_and_limits()?;
                let result = match part.kind {
                    PartKind::Series => {
                        let remaining_before = reader.remaining_len();
                        let (series, charge) = decode_raw_series(reader, budget)?;
                        partial.transferred.0 += series.len() as u64;
                        partial.transferred.1 += (remaining_before - reader.remaining_len()) as u64;
                        PartResult::Series(series, charge)
                    }
                    PartKind::Columns => PartResult::Evaluated(RemoteResult::Columns(
                        decode_evaluated_series(reader, part.step_grid.count, budget)?,
                    )),
                    PartKind::Groups => {
                        let node = part
                            .text
                            .to_plan_node()
                            .map_err(|e| reader.corruption_error(&e))?;
                        let groups = Groups::new(
                            aggregation_operator_of_plan_node(&node)?,
                            part.step_grid.count,
                            budget,
                        );
                        PartResult::Evaluated(RemoteResult::Groups(decode_aggregation_groups(
                            reader, groups, budget,
                        )?))
                    }
                };
                let annotations = Annotations::decode_from(reader)?;
                partial.results.push((result, annotations));
            }
        }

        Ok(partial)
    }
}

fn partial_results_of_different_queries_error() -> EvalError {
    EvalError::Source(Failure::new(
        Code::Internal,
        "partial results of different queries were merged",
    ))
}

/// Checks that `bytes` fit into the budget, before they are allocated.
fn fail_if_over_query_memory_budget(budget: &QueryBudget, bytes: u64) -> Result<(), Failure> {
    let result = budget.charge_memory(bytes);
    budget.release_memory(bytes);
    result
}

fn encode_raw_series(series: &[(u32, SeriesData)], writer: &mut Writer) {
    let mut sorted: Vec<&(u32, SeriesData)> = series.iter().collect();
    sorted.sort_by(|a, b| a.1.labels.cmp(&b.1.labels).then(a.0.cmp(&b.0)));
    writer.write_varint(sorted.len() as u64);

    let mut previous = Labels::empty();
    for (rank, data) in sorted {
        writer.write_labels(&data.labels, &previous);
        previous = data.labels.clone();
        writer.write_varint((*rank).into());

        writer.write_varint(data.timestamps.len() as u64);
        let mut last = 0i64;
        let mut last_delta = 0i64;
        for timestamp in &data.timestamps {
            let delta = timestamp.wrapping_sub(last);
            writer.write_signed_varint(delta.wrapping_sub(last_delta));
            (last, last_delta) = (*timestamp, delta);
        }
        writer.write_floats(&data.values);

        writer.write_varint(data.histograms.len() as u64);
        let mut next = 0;
        for (position, h) in &data.histograms {
            writer.write_varint(u64::from(*position - next));
            next = position + 1;
            writer.write_histogram(h);
        }

        writer.write_u8(u8::from(!data.starts.is_empty()));
        let mut last = 0i64;
        for start in &data.starts {
            writer.write_signed_varint(start.wrapping_sub(last));
            last = *start;
        }
    }
}

/// Raw series, each with the rank (merge priority) of the node that sent it, and the reservation
/// for their memory.
type ChargedSeries = (Vec<(u32, SeriesData)>, Charge);

fn decode_raw_series(
    reader: &mut Reader<'_>,
    budget: &Arc<QueryBudget>,
) -> Result<ChargedSeries, Failure> {
    let mut charge = Charge::new(budget);
    let n_series = reader.read_list_len(5)?;
    let mut series = Vec::with_capacity(n_series);
    let mut labels = Labels::empty();
    for _ in 0..n_series {
        labels = reader.read_labels(&labels)?;
        let rank = u32::try_from(reader.read_varint()?)
            .map_err(|_| reader.corruption_error("invalid order"))?;
        let count = reader.read_list_len(1)?;
        let mut data = SeriesData {
            labels: labels.clone(),
            ..SeriesData::default()
        };

        fail_if_over_query_memory_budget(budget, 16 * count as u64)?;
        data.timestamps.reserve_exact(count);
        let mut last = 0i64;
        let mut delta = 0i64;
        for position in 0..count {
            delta = delta.wrapping_add(reader.read_signed_varint()?);
            if position > 0 && (delta <= 0 || last.checked_add(delta).is_none()) {
                return Err(reader.corruption_error("timestamps do not ascend"));
            }
            last = last.wrapping_add(delta);
            data.timestamps.push(last);
        }
        data.values = reader.read_floats(count)?;

        let n_histograms = reader.read_list_len(5)?;
        let mut next = 0u64;
        for _ in 0..n_histograms {
            let position = next.saturating_add(reader.read_varint()?);
            if position >= count as u64 {
                return Err(reader.corruption_error("a histogram without a timestamp"));
            }
            next = position + 1;
            data.histograms
                .push((position as u32, Arc::new(reader.read_histogram()?)));
        }

        if reader.read_flag()? {
            let mut last = 0i64;
            for _ in 0..count {
                last = last.wrapping_add(reader.read_signed_varint()?);
                data.starts.push(last);
            }
        }

        charge.reserve_memory(series_memory_bytes(&data))?;
        series.push((rank, data));
    }
    Ok((series, charge))
}

fn encode_evaluated_series(columns: &Columns, writer: &mut Writer) {
    let mut sorted: Vec<&Column> = columns.list.iter().collect();
    sorted.sort_by(|a, b| {
        a.labels
            .cmp(&b.labels)
            .then_with(|| a.drop_name.cmp(&b.drop_name))
            .then_with(|| a.first_step.cmp(&b.first_step))
            .then_with(|| {
                let bits = |c: &Column| c.floats.iter().map(|v| v.to_bits()).collect::<Vec<_>>();
                bits(a).cmp(&bits(b))
            })
    });

    writer.write_varint(sorted.len() as u64);
    let mut previous = Labels::empty();
    for column in sorted {
        writer.write_labels(&column.labels, &previous);
        previous = column.labels.clone();
        let histogram_count = column.histograms.iter().flatten().count();
        writer.write_u8(u8::from(column.drop_name) | u8::from(histogram_count > 0) << 1);
        writer.write_padded_floats(columns.steps, (column.first_step, &column.floats), ABSENT);
        if histogram_count == 0 {
            continue;
        }

        writer.write_varint(histogram_count as u64);
        let mut next = 0;
        let mut previous_histogram: Option<&Arc<model::Histogram>> = None;
        for (step, h) in column.histograms_by_step() {
            writer.write_varint((step - next) as u64);
            next = step + 1;
            let repeats_previous = previous_histogram.is_some_and(|previous_histogram| {
                Arc::ptr_eq(previous_histogram, h) || previous_histogram.is_bitwise_equal(h)
            });
            writer.write_u8(u8::from(repeats_previous));
            if !repeats_previous {
                writer.write_histogram(h);
            }
            previous_histogram = Some(h);
        }
    }
}

fn decode_evaluated_series(
    reader: &mut Reader<'_>,
    steps: usize,
    budget: &Arc<QueryBudget>,
) -> Result<Columns, Failure> {
    let mut columns = Columns::new(steps, budget);
    let count = reader.read_list_len(3)?;
    let mut labels = Labels::empty();
    for _ in 0..count {
        labels = reader.read_labels(&labels)?;
        let flags = reader.read_u8()?;
        if flags > 3 {
            return Err(reader.corruption_error("a column of an unknown kind"));
        }

        fail_if_over_query_memory_budget(budget, 16 * steps as u64)?;
        let (first_step, floats) = reader.read_padded_floats(steps, ABSENT)?;
        let mut column = Column {
            labels: labels.clone(),
            drop_name: flags & 1 != 0,
            first_step,
            floats,
            histograms: Vec::new(),
        };

        if flags & 2 != 0 {
            let n_histograms = reader.read_list_len(2)?;
            let mut next = 0u64;
            let mut previous_histogram: Option<Arc<model::Histogram>> = None;
            for _ in 0..n_histograms {
                let step = next.saturating_add(reader.read_varint()?);
                if step >= steps as u64 {
                    return Err(reader.corruption_error("a histogram beyond the last step"));
                }
                next = step + 1;
                let h = match (reader.read_flag()?, previous_histogram.take()) {
                    (true, Some(same)) => same,
                    (true, None) => {
                        return Err(reader.corruption_error("reference to a missing histogram"));
                    }
                    (false, _) => Arc::new(reader.read_histogram()?),
                };
                column.set_histogram(step as usize, Arc::clone(&h));
                previous_histogram = Some(h);
            }
        }
        columns.push(column)?;
    }
    Ok(columns)
}

fn encode_aggregation_groups(groups: &Groups, writer: &mut Writer) {
    let mut sorted: Vec<&Accumulator> = groups.accumulators.iter().collect();
    sorted.sort_by(|a, b| a.labels.cmp(&b.labels));
    writer.write_varint(sorted.len() as u64);

    let mut previous = Labels::empty();
    for group in sorted {
        writer.write_labels(&group.labels, &previous);
        previous = group.labels.clone();
        let [exponential, custom] = &group.histogram_metric_names;
        writer.write_u8(
            u8::from(group.drop_name)
                | u8::from(exponential.is_some()) << 1
                | u8::from(custom.is_some()) << 2,
        );
        group
            .histogram_metric_names
            .iter()
            .flatten()
            .for_each(|name| writer.write_text(name));
        encode_aggregation_accumulator(group, groups.steps, writer);

        writer.write_varint(group.histograms.len() as u64);
        let mut next = 0;
        for (step, sum) in &group.histograms {
            writer.write_varint((step - next) as u64);
            next = step + 1;
            sum.write(writer);
        }
    }
}

fn decode_aggregation_groups(
    reader: &mut Reader<'_>,
    mut groups: Groups,
    budget: &QueryBudget,
) -> Result<Groups, Failure> {
    let steps = groups.steps;
    let count = reader.read_list_len(3)?;
    let mut labels = Labels::empty();
    for _ in 0..count {
        labels = reader.read_labels(&labels)?;
        let flags = reader.read_u8()?;
        if flags > 7 {
            return Err(reader.corruption_error("a group of an unknown kind"));
        }
        let read_name = |reader: &mut Reader<'_>, bit: u8| {
            if flags & bit == 0 {
                Ok(None)
            } else {
                reader.read_text().map(Some)
            }
        };
        let names = [read_name(reader, 2)?, read_name(reader, 4)?];

        fail_if_over_query_memory_budget(budget, 16 * steps as u64)?;
        let group = groups
            .get_or_create_group_accumulator(labels.as_bytes(), 0..0)
            .map_err(Failure::from)?;
        group.drop_name = flags & 1 != 0;
        group.histogram_metric_names = names;
        group.first_step = decode_aggregation_accumulator(&mut group.state, steps, reader)?;

        let n_histograms = reader.read_list_len(3)?;
        let mut next = 0u64;
        let mut histograms = BTreeMap::new();
        let mut bytes = group.state.memory_bytes();
        for _ in 0..n_histograms {
            let step = next.saturating_add(reader.read_varint()?);
            if step >= steps as u64 {
                return Err(reader.corruption_error("a histogram beyond the last step"));
            }
            next = step + 1;
            let sum = ExactHistogram::read(reader)?;
            bytes += sum.memory_bytes();
            histograms.insert(step as usize, sum);
        }
        group.histograms = histograms;
        groups.reserve_memory(bytes)?;
    }
    Ok(groups)
}

/// Decodes the number of series at each step. Returns them from the first step that has any.
fn decode_series_counts(
    steps: usize,
    reader: &mut Reader<'_>,
) -> Result<(usize, Vec<u32>), Failure> {
    let (first_step, values) = reader.read_padded_floats(steps, 0.0)?;
    let is_count =
        |value: &f64| value.fract() == 0.0 && (0.0..=f64::from(u32::MAX)).contains(value);
    if !values.iter().all(is_count) {
        return Err(reader.corruption_error("invalid count"));
    }
    Ok((first_step, values.iter().map(|n| *n as u32).collect()))
}

fn encode_exact_sums(sums: &ExactSums, counts: &[u32], writer: &mut Writer) {
    (0..counts.len())
        .filter(|step| counts[*step] > 0)
        .for_each(|step| sums.exact_sum_at_step(step).write(writer));
}

fn decode_exact_sums(counts: &[u32], reader: &mut Reader<'_>) -> Result<ExactSums, Failure> {
    let mut sums = ExactSums::new(counts.len());
    for step in (0..counts.len()).filter(|step| counts[*step] > 0) {
        sums.add_exact_sum_at_step(step, &ExactSum::read(reader)?);
    }
    Ok(sums)
}

/// Encodes the state of `group` at all `steps` steps of the grid.
fn encode_aggregation_accumulator(group: &Accumulator, steps: usize, writer: &mut Writer) {
    let encode_counts = |counts: &[u32], writer: &mut Writer| {
        let counts: Vec<f64> = counts.iter().map(|n| f64::from(*n)).collect();
        writer.write_padded_floats(steps, (group.first_step, &counts), 0.0);
    };
    match &group.state {
        State::Sum { sums, count } => {
            encode_counts(count, writer);
            encode_exact_sums(sums, count, writer);
        }
        State::Extreme(best) => writer.write_padded_floats(steps, (group.first_step, best), ABSENT),
        State::Count(count) => encode_counts(count, writer),
        State::Moments(moments) => {
            encode_counts(moments.value_counts_per_step(), writer);
            moments.encode_sums_and_squares(writer);
        }
        State::Values(values) => {
            for step in 0..steps {
                let at_step = values.get(step.wrapping_sub(group.first_step));
                let mut sorted = at_step.cloned().unwrap_or_default();
                sorted.sort_unstable_by(f64::total_cmp);
                writer.write_varint(sorted.len() as u64);
                writer.write_floats(&sorted);
            }
        }
    }
}

/// Replaces `state` by a decoded one of the same kind, and returns the step of its first entry.
fn decode_aggregation_accumulator(
    state: &mut State,
    steps: usize,
    reader: &mut Reader<'_>,
) -> Result<usize, Failure> {
    let mut first_step = 0;
    match state {
        State::Sum { sums, count } => {
            (first_step, *count) = decode_series_counts(steps, reader)?;
            *sums = decode_exact_sums(count, reader)?;
        }
        State::Extreme(best) => (first_step, *best) = reader.read_padded_floats(steps, ABSENT)?,
        State::Count(count) => (first_step, *count) = decode_series_counts(steps, reader)?,
        State::Moments(moments) => {
            let count;
            (first_step, count) = decode_series_counts(steps, reader)?;
            *moments = Moments::decode_sums_and_squares(count, reader)?;
        }
        State::Values(values) => {
            values.clear();
            for step in 0..steps {
                let at_step = reader.read_float_list(crate::encoding::MAX_BUCKETS)?;
                if at_step.is_empty() {
                    continue;
                }
                if values.is_empty() {
                    first_step = step;
                }
                values.resize(step - first_step, Vec::new());
                values.push(at_step);
            }
        }
    }
    Ok(first_step)
}
