//! The `count_values` aggregation, which counts how many series of a group have each value.

use model::LabelsBuilder;
use promql::quote::{quote_bytes, quote_go_string};

use super::Evaluator;
use super::aggregate::Grouping;
use crate::EvalError;
use crate::column::is_missing_value_marker;
use crate::groups::{Groups, State};
use crate::histogram::format_histogram;
use crate::plan::{AggregateNode, Kind};

impl Evaluator<'_> {
    /// Evaluates `count_values`, with one output group for each distinct value in an input group.
    pub(super) fn count_values(&self, aggregation: &AggregateNode) -> Result<Groups, EvalError> {
        let invalid =
            |name: String| Err(EvalError::Execution(format!("invalid label name {name}")));
        let label = match aggregation.param.as_ref().map(|p| &p.kind) {
            Some(Kind::Text(label)) if !label.is_empty() => label,
            Some(Kind::Text(label)) => return invalid(quote_go_string(label)),
            Some(Kind::Bytes(bytes)) => return invalid(quote_bytes(bytes)),
            _ => {
                return Err(EvalError::Invalid(
                    "expected a label name in count_values".into(),
                ));
            }
        };

        let mut names = aggregation.labels.clone();
        if !aggregation.without {
            names.push(label.clone());
        }
        let grouping = Grouping {
            labels: &names,
            without: aggregation.without,
        };
        let steps = self.num_steps();
        let mut groups = Groups::new(aggregation.op, steps, &self.ctx.budget);
        let mut key = Vec::new();

        self.evaluate_vector_to_sink(&aggregation.inner, &mut |column| {
            let labels = self.labels_after_name_removal(column).into_owned();
            let mut builder = LabelsBuilder::from_labels(&labels);
            let mut previous_bits: Option<u64> = None;
            for step in column.steps() {
                let (text, bits) = match column.histogram_at(step) {
                    Some(h) => (format_histogram(h), None),
                    None if is_missing_value_marker(column.float_at(step)) => continue,
                    None => {
                        let bits = column.float_at(step).to_bits();
                        if previous_bits == Some(bits) {
                            increment_aggregation_group_series_count(&mut groups, &key, step)?;
                            continue;
                        }
                        (
                            model::number::format_float(column.float_at(step)),
                            Some(bits),
                        )
                    }
                };

                builder.set(label, &text);
                let labels_with_value = builder
                    .build()
                    .map_err(|e| EvalError::Execution(e.to_string()))?;
                grouping.write_group_key(&labels_with_value, true, &mut key);
                increment_aggregation_group_series_count(&mut groups, &key, step)?;
                previous_bits = bits;
            }
            Ok(())
        })?;
        Ok(groups)
    }
}

/// Increments the series count of the aggregation group `key` at the query step `step`.
fn increment_aggregation_group_series_count(
    groups: &mut Groups,
    key: &[u8],
    step: usize,
) -> Result<(), EvalError> {
    let group = groups.get_or_create_group_accumulator(key, step..step + 1)?;
    if let State::Count(counts) = &mut group.state {
        counts[step - group.first_step] += 1;
    }
    Ok(())
}
