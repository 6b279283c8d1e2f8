//! The PromQL functions `sort`, `sort_desc`, `sort_by_label` and `sort_by_label_desc`, which only
//! reorder an instant vector.

use std::cmp::Ordering;

use promql::ast::Span;

use super::{Evaluator, Sink};
use crate::EvalError;
use crate::column::is_missing_value_marker;
use crate::plan::{Call, Kind, Node};

/// The key by which an instant vector is sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SortKey {
    /// Sorts by sample value. Histograms are dropped.
    Value,
    /// Sorts by the labels that the function's remaining arguments name.
    Labels,
}

/// Compares strings in natural order: runs of digits as numbers, and the rest as text.
fn compare_natural(a: &str, b: &str) -> Ordering {
    let mut left = split_into_digit_and_non_digit_runs(a);
    let mut right = split_into_digit_and_non_digit_runs(b);
    loop {
        match (left.next(), right.next()) {
            (None, None) => return Ordering::Equal,
            (None, Some(_)) => return Ordering::Less,
            (Some(_), None) => return Ordering::Greater,
            (Some(x), Some(y)) => {
                let order = match (x.parse::<i64>(), y.parse::<i64>()) {
                    (Ok(x), Ok(y)) => x.cmp(&y),
                    _ => x.cmp(y),
                };
                if order != Ordering::Equal {
                    return order;
                }
            }
        }
    }
}

/// Splits `text` into maximal runs of digits and of other characters.
fn split_into_digit_and_non_digit_runs(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = text;
    std::iter::from_fn(move || {
        let starts_with_digit = rest.chars().next()?.is_ascii_digit();
        let end = rest
            .find(|c: char| c.is_ascii_digit() != starts_with_digit)
            .unwrap_or(rest.len());
        let (chunk, after) = rest.split_at(end);
        rest = after;
        Some(chunk)
    })
}

impl Evaluator<'_> {
    pub(super) fn stream_sorted(
        &self,
        call: &Call,
        key: SortKey,
        descending: bool,
        span: Span,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        if !self.ctx.is_instant || self.num_steps() > 1 {
            self.with_annotations(|n| n.add_sort_in_range_query_warning(span));
        }

        let mut columns = self.evaluate_and_collect_in_order(&call.args[0])?;
        let by_value = key == SortKey::Value;
        if by_value {
            columns.list.iter_mut().for_each(|c| c.histograms.clear());
            columns.list.retain(|c| !c.is_empty());
        }

        if self.num_steps() == 1 && by_value {
            columns.list.sort_by(|a, b| {
                let a = a.float_at(0);
                let b = b.float_at(0);
                let order = match (a.is_nan(), b.is_nan()) {
                    (false, false) => a.partial_cmp(&b).unwrap_or(Ordering::Equal),
                    (x, y) => return x.cmp(&y),
                };
                if descending { order.reverse() } else { order }
            });
        } else if self.num_steps() == 1 {
            let names: Vec<&str> = call.args[1..]
                .iter()
                .filter_map(promql_string_literal_value)
                .collect();
            columns.list.sort_by(|a, b| {
                let a = self.labels_after_name_removal(a);
                let b = self.labels_after_name_removal(b);
                let value = |l: &model::Labels, name: &str| l.get(name).unwrap_or("").to_owned();
                let order = names
                    .iter()
                    .map(|name| compare_natural(&value(&a, name), &value(&b, name)))
                    .find(|order| *order != Ordering::Equal)
                    .unwrap_or_else(|| a.cmp(&b));
                if descending { order.reverse() } else { order }
            });
        }

        debug_assert!(
            columns
                .list
                .iter()
                .all(|c| !by_value || c.floats.iter().any(|v| !is_missing_value_marker(*v)))
        );
        columns.list.iter_mut().try_for_each(sink)
    }
}

/// Returns the value of a string argument.
pub(super) fn promql_string_literal_value(node: &Node) -> Option<&str> {
    match &node.kind {
        Kind::Text(text) => Some(text),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digit_runs_sort_numerically() {
        let mut values = ["a10", "a2", "b", "a", "10", "9", "a2b"];
        values.sort_by(|a, b| compare_natural(a, b));
        assert_eq!(values, ["9", "10", "a", "a2", "a2b", "a10", "b"]);
    }
}
