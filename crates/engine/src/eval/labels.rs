//! The PromQL functions `label_replace` and `label_join`, and the result labels of `absent`.

use model::{Labels, LabelsBuilder, MatchOp, Matcher};

use super::name_removal::is_metadata_label;
use super::sorting::promql_string_literal_value;
use super::{Evaluator, Sink};
use crate::EvalError;
use crate::plan::Call;

/// Returns the labels for the result of `absent`: those that the selector matches exactly once with
/// `=`, except the metric name.
pub(super) fn result_labels_of_promql_absent(matchers: &[Matcher]) -> Result<Labels, EvalError> {
    let mut builder = LabelsBuilder::new();
    let mut seen: Vec<&str> = Vec::new();
    for matcher in matchers.iter().filter(|m| !is_metadata_label(m.name())) {
        if matcher.match_op() == MatchOp::Equal && !seen.contains(&matcher.name()) {
            builder.set(matcher.name(), matcher.value());
            seen.push(matcher.name());
        } else {
            builder.remove(matcher.name());
        }
    }
    builder
        .build()
        .map_err(|e| EvalError::Execution(e.to_string()))
}

/// Replaces `$1`, `$name`, `${name}` and `$$` in a template, as Go's `Regexp.Expand` does.
fn expand_replacement_template(template: &str, captures: &regex::Captures<'_>, out: &mut String) {
    let mut rest = template;
    while let Some(dollar) = rest.find('$') {
        out.push_str(&rest[..dollar]);
        rest = &rest[dollar + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            out.push('$');
            rest = after;
            continue;
        }

        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        let (name, after) = match rest.strip_prefix('{') {
            Some(inner) => match inner.split_once('}') {
                Some((name, after)) if !name.is_empty() && name.chars().all(is_word) => {
                    (name, after)
                }
                _ => {
                    out.push('$');
                    continue;
                }
            },
            None => {
                let end = rest.find(|c| !is_word(c)).unwrap_or(rest.len());
                if end == 0 {
                    out.push('$');
                    continue;
                }
                rest.split_at(end)
            }
        };

        let capture = match name.parse::<usize>() {
            Ok(number) => captures.get(number),
            Err(_) => captures.name(name),
        };
        out.push_str(capture.map_or("", |m| m.as_str()));
        rest = after;
    }
    out.push_str(rest);
}

impl Evaluator<'_> {
    pub(super) fn evaluate_label_replace(
        &self,
        call: &Call,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let [vector, rest @ ..] = call.args.as_slice() else {
            return fail_with_invalid_string_arguments(call);
        };
        let texts: Vec<&str> = rest
            .iter()
            .filter_map(promql_string_literal_value)
            .collect();
        let [destination, replacement, source_label, pattern] = texts[..] else {
            return fail_with_invalid_string_arguments(call);
        };
        let Ok(regex) = model::regex::Regex::compile_anchored(pattern) else {
            let text = format!("invalid regular expression in label_replace(): {pattern}");
            return Err(EvalError::Execution(text));
        };
        if destination.is_empty() {
            return Err(EvalError::Execution(format!(
                "invalid destination label name in label_replace(): {destination}"
            )));
        }

        let mut value = String::new();
        self.set_label_on_each_series(vector, sink, |labels| {
            let source = labels.get(source_label).unwrap_or("");
            let captures = regex.captures(source)?;
            value.clear();
            expand_replacement_template(replacement, &captures, &mut value);
            Some((destination, value.clone()))
        })
    }

    pub(super) fn evaluate_label_join(
        &self,
        call: &Call,
        sink: &mut Sink<'_>,
    ) -> Result<(), EvalError> {
        let [vector, rest @ ..] = call.args.as_slice() else {
            return fail_with_invalid_string_arguments(call);
        };
        let texts: Vec<&str> = rest
            .iter()
            .filter_map(promql_string_literal_value)
            .collect();
        let [destination, separator, sources @ ..] = &texts[..] else {
            return fail_with_invalid_string_arguments(call);
        };
        if let Some(invalid) = sources.iter().find(|name| name.is_empty()) {
            return Err(EvalError::Execution(format!(
                "invalid source label name in label_join(): {invalid}"
            )));
        }
        if destination.is_empty() {
            return Err(EvalError::Execution(format!(
                "invalid destination label name in label_join(): {destination}"
            )));
        }

        self.set_label_on_each_series(vector, sink, |labels| {
            let values: Vec<&str> = sources
                .iter()
                .map(|name| labels.get(name).unwrap_or(""))
                .collect();
            Some((destination, values.join(separator)))
        })
    }

    /// Sets one label, whose name and value `change` returns, on each series of `vector`. Then
    /// merges series that now have the same labels.
    fn set_label_on_each_series<'t>(
        &self,
        vector: &crate::plan::Node,
        sink: &mut Sink<'_>,
        mut change: impl FnMut(&Labels) -> Option<(&'t str, String)>,
    ) -> Result<(), EvalError> {
        let mut relabeled = self.new_columns();
        self.evaluate_vector_to_sink(vector, &mut |column| {
            let labels = self.labels_after_name_removal(column).into_owned();
            let mut column = std::mem::take(column);
            if !self.is_metric_name_removal_delayed() {
                column.drop_name = false;
            }

            if let Some((name, value)) = change(&labels) {
                let mut builder = LabelsBuilder::from_labels(&labels);
                builder.set(name, &value);
                column.labels = builder
                    .build()
                    .map_err(|e| EvalError::Execution(e.to_string()))?;
                if name == model::METRIC_NAME {
                    column.drop_name = false;
                }
            } else {
                column.labels = labels;
            }
            Ok(relabeled.push(column)?)
        })?;
        self.merge_equal_label_sets(relabeled)?
            .list
            .iter_mut()
            .try_for_each(sink)
    }
}

fn fail_with_invalid_string_arguments(call: &Call) -> Result<(), EvalError> {
    let bytes = call.args.iter().find_map(|arg| match &arg.kind {
        crate::plan::Kind::Bytes(bytes) => Some(promql::quote::quote_bytes(bytes)),
        _ => None,
    });
    if let Some(bytes) = bytes {
        return Err(EvalError::Execution(format!(
            "invalid label name or value in {}(): {bytes}",
            call.function.name
        )));
    }
    Err(EvalError::Invalid(format!(
        "expected string arguments in call to function {:?}",
        call.function.name
    )))
}
