//! Aggregations that return one series per group. Each input series is streamed, as a column with
//! one value per step, into its group's accumulator (`groups.rs`).

use model::Labels;
use promql::ast::{AggregateOp, Span};

use super::name_removal::is_metadata_label;
use super::{Evaluator, Sink};
use crate::EvalError;
use crate::groups::{AggregationSite, Groups};
use crate::label_set::raw_label_pairs;
use crate::plan::AggregateNode;

/// The `by` or `without` clause of an aggregation.
pub(super) struct Grouping<'g> {
    pub(super) labels: &'g [String],
    pub(super) without: bool,
}

impl<'g> Grouping<'g> {
    pub(super) fn from_aggregation(aggregation: &'g AggregateNode) -> Self {
        Self {
            labels: &aggregation.labels,
            without: aggregation.without,
        }
    }

    fn keeps_label(&self, name: &[u8], has_name: bool) -> bool {
        let listed = self.labels.iter().any(|l| l.as_bytes() == name);
        if self.without {
            !listed && !is_metadata_label(name)
        } else {
            listed && (has_name || !is_metadata_label(name))
        }
    }

    /// Writes the group key of a series to `bytes`: the canonical encoding of its grouping labels.
    /// `has_name` is false if the series' metric name has been dropped.
    pub(super) fn write_group_key(&self, labels: &Labels, has_name: bool, bytes: &mut Vec<u8>) {
        bytes.clear();
        if !self.without && self.labels.is_empty() {
            return;
        }
        for (name, _, pair) in raw_label_pairs(labels) {
            if self.keeps_label(name, has_name) {
                bytes.extend_from_slice(pair);
            }
        }
    }
}

impl Evaluator<'_> {
    /// Evaluates an aggregation and passes each output series, with one value per step, to `sink`.
    pub(super) fn evaluate_aggregation_to_sink(
        &self,
        aggregation: &AggregateNode,
        span: Span,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        match aggregation.op {
            AggregateOp::Topk
            | AggregateOp::Bottomk
            | AggregateOp::Limitk
            | AggregateOp::LimitRatio => {
                self.evaluate_topk_like_aggregation(aggregation, span, sink)
            }
            AggregateOp::CountValues => {
                let groups = self.count_values(aggregation)?;
                self.emit_final_aggregation_values(aggregation, groups, sink)
            }
            _ => {
                let groups = self.accumulate_aggregation_groups(aggregation)?;
                self.emit_final_aggregation_values(aggregation, groups, sink)
            }
        }
    }

    /// Computes the partial aggregation state of each group, which a node returns for a pushed-down
    /// aggregation.
    pub(crate) fn compute_partial_aggregates(
        &self,
        aggregation: &AggregateNode,
    ) -> Result<Groups, EvalError> {
        if aggregation.op == AggregateOp::CountValues {
            self.count_values(aggregation)
        } else {
            self.accumulate_aggregation_groups(aggregation)
        }
    }

    fn accumulate_aggregation_groups(
        &self,
        aggregation: &AggregateNode,
    ) -> Result<Groups, EvalError> {
        let labels = self.labels_needed_by_aggregation(aggregation);

        let steps = self.num_steps();
        self.evaluate_by_shard(
            // `quantile` keeps every value, so merging per-shard results would hold them in memory
            // twice.
            (aggregation.op != AggregateOp::Quantile).then_some(&aggregation.inner),
            |ctx| Groups::new(aggregation.op, steps, &ctx.budget),
            |eval, groups| {
                eval.with_needed_labels(labels.as_ref())
                    .add_series_to_aggregation_groups(aggregation, groups)
            },
            Groups::merge,
        )
    }

    fn add_series_to_aggregation_groups(
        &self,
        aggregation: &AggregateNode,
        groups: &mut Groups,
    ) -> Result<(), EvalError> {
        let grouping = Grouping::from_aggregation(aggregation);
        let site = AggregationSite {
            span: aggregation.inner.span,
        };
        let mut key = Vec::new();
        self.evaluate_vector_to_sink(&aggregation.inner, &mut |column| {
            let has_name = self.is_metric_name_removal_delayed() || !column.drop_name;
            grouping.write_group_key(&column.labels, has_name, &mut key);
            // The metric name is needed only for PromQL warnings and infos about histograms.
            let name = if has_name && !column.histograms.is_empty() {
                column.labels.metric_name()
            } else {
                ""
            };
            groups.add_series_to_aggregation_group(
                &key,
                column,
                name,
                site,
                &mut self.annotations.borrow_mut(),
            )
        })
    }

    /// Computes the final values of an aggregation from its fully merged accumulators, and passes
    /// the output series to `sink`.
    pub(crate) fn emit_final_aggregation_values(
        &self,
        aggregation: &AggregateNode,
        groups: Groups,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let quantiles = match (&aggregation.param, aggregation.op) {
            (Some(param), AggregateOp::Quantile) => {
                let values = self.evaluate_scalar(param)?;
                self.annotate_invalid_quantile_bounds(&values, param.span);
                values
            }
            _ => Vec::new(),
        };

        let site = AggregationSite {
            span: aggregation.inner.span,
        };
        for mut column in groups.into_aggregation_result_series(&quantiles, site, self.annotations)
        {
            if !column.is_empty() {
                sink(&mut column)?;
            }
        }
        Ok(())
    }

    fn annotate_invalid_quantile_bounds(&self, values: &[f64], span: Span) {
        let (low, high) = values
            .iter()
            .fold((f64::MAX, f64::MIN), |(l, h), v| (l.min(*v), h.max(*v)));
        self.with_annotations(|annotations| {
            if values.iter().any(|v| v.is_nan()) {
                annotations.add_invalid_quantile_warning(f64::NAN, span);
            }
            if high > 1.0 {
                annotations.add_invalid_quantile_warning(high, span);
            }
            if low < 0.0 {
                annotations.add_invalid_quantile_warning(low, span);
            }
        });
    }
}
