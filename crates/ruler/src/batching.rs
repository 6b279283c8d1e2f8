//! Determines which rules of a group can be evaluated concurrently with the same results as in
//! sequence.
//!
//! All rules of a batch read before any of them writes. A rule therefore goes in a later batch than
//! every earlier rule whose output it may read, and in no earlier batch than an earlier rule that
//! may read its output or write the same series.

use std::collections::HashMap;

use model::{METRIC_NAME, MatchOp, Matcher};
use promql::{Expr, ExprKind};

use crate::fixed_labels::{self, FixedLabels};
use crate::rule::{Rule, RuleKind};

/// A batch: the indexes of the rules of a group that may be evaluated concurrently, once all
/// earlier batches are done.
pub(crate) type Batch = Vec<usize>;

/// The metric names that alerting rules write.
pub(crate) const ALERT_SERIES: [&str; 2] = ["ALERTS", "ALERTS_FOR_STATE"];

/// The series that a rule writes.
struct Output<'r>(FixedLabels<'r>);

impl<'r> Output<'r> {
    fn metric_name(&self) -> &'r str {
        self.0[METRIC_NAME]
    }

    fn may_overlap(&self, other: &Self) -> bool {
        (self.0.iter()).all(|(name, value)| other.0.get(name).is_none_or(|other| other == value))
    }
}

/// The series that a rule may read. Without matchers, these are all series.
#[derive(Clone, Copy, Default)]
struct Input<'r>(&'r [Matcher]);

impl<'r> Input<'r> {
    fn exact_metric_name(&self) -> Option<&'r str> {
        (self.0.iter())
            .find(|matcher| matcher.name() == METRIC_NAME && matcher.match_op() == MatchOp::Equal)
            .map(Matcher::value)
    }

    fn may_match_rule_output(&self, output: &Output<'_>) -> bool {
        (self.0.iter()).all(|matcher| {
            (output.0.get(matcher.name())).is_none_or(|value| matcher.matches(value))
        })
    }
}

/// Splits the rules of a group into batches whose rules may be evaluated concurrently. Within a
/// batch, rules keep the order of the group.
pub(crate) fn split_rules_into_concurrent_batches(rules: &[Rule]) -> Vec<Batch> {
    let mut batches: Vec<Batch> = Vec::new();
    // The series that the preceding rules write and read, each with the index of that rule's batch.
    // They are indexed by metric name, which most selectors have, so that large groups take linear
    // time.
    let mut written: HashMap<&str, Vec<(Output<'_>, usize)>> = HashMap::new();
    let mut read: HashMap<Option<&str>, Vec<(Input<'_>, usize)>> = HashMap::new();

    for (index, rule) in rules.iter().enumerate() {
        let inputs = series_read_by_rule(rule);
        let outputs = series_written_by_rule(rule);
        let mut batch = 0;
        for input in &inputs {
            let candidates: Vec<_> = match input.exact_metric_name() {
                Some(name) => written.get(name).into_iter().collect(),
                None => written.values().collect(),
            };
            let sources = candidates
                .into_iter()
                .flatten()
                .filter(|(output, _)| input.may_match_rule_output(output));
            batch = sources.fold(batch, |batch, (_, source)| batch.max(source + 1));
        }

        for output in &outputs {
            let readers = [Some(output.metric_name()), None]
                .into_iter()
                .filter_map(|name| read.get(&name))
                .flatten();
            let readers = readers
                .filter(|(input, _)| input.may_match_rule_output(output))
                .map(|(_, batch_index)| *batch_index);
            let writers = written.get(output.metric_name()).into_iter().flatten();
            let writers = writers
                .filter(|(other, _)| other.may_overlap(output))
                .map(|(_, batch_index)| *batch_index);
            batch = readers.chain(writers).fold(batch, usize::max);
        }

        for input in inputs {
            read.entry(input.exact_metric_name())
                .or_default()
                .push((input, batch));
        }
        for output in outputs {
            written
                .entry(output.metric_name())
                .or_default()
                .push((output, batch));
        }
        batches.resize_with(batches.len().max(batch + 1), Vec::new);
        batches[batch].push(index);
    }
    batches
}

/// Returns whether `reader` may select a series that `writer` writes.
pub(crate) fn may_read_output_of_rule(reader: &Rule, writer: &Rule) -> bool {
    let outputs = series_written_by_rule(writer);
    (series_read_by_rule(reader).iter()).any(|input| {
        outputs
            .iter()
            .any(|output| input.may_match_rule_output(output))
    })
}

fn series_written_by_rule(rule: &Rule) -> Vec<Output<'_>> {
    match rule.kind {
        RuleKind::Recording => vec![Output(fixed_labels::of_recorded_series(rule))],
        RuleKind::Alerting { .. } => ALERT_SERIES
            .map(|name| Output([(METRIC_NAME, name), ("alertname", &rule.name)].into()))
            .into(),
    }
}

fn series_read_by_rule(rule: &Rule) -> Vec<Input<'_>> {
    if rule
        .label_and_annotation_texts()
        .any(|text| text.may_run_query())
        || calls_info_function(&rule.tree)
    {
        return vec![Input::default()];
    }
    let selectors = rule.tree.all_selectors().into_iter();
    Vec::from_iter(selectors.map(|(selector, _)| Input(&selector.matchers)))
}

/// Returns whether `expr` calls `info`, which reads series that no selector names.
fn calls_info_function(expr: &Expr) -> bool {
    matches!(&expr.kind, ExprKind::Call(call) if call.function.name == "info")
        || expr.children().into_iter().any(calls_info_function)
}

#[cfg(test)]
mod tests {
    use promql::ParseOptions;

    use crate::{Defaults, Group};

    #[track_caller]
    fn assert_concurrent_rule_batches(rules: &[&str], expected: &[&[usize]]) {
        let rules: Vec<String> = rules
            .iter()
            .map(|rule| format!("  - {{{rule}}}\n"))
            .collect();
        let text = format!("groups:\n- name: g\n  rules:\n{}", rules.concat());
        let options = ParseOptions {
            experimental_functions: true,
            ..ParseOptions::default()
        };
        let file = crate::parse_rule_file(&text, false, &options).unwrap();
        let defaults = Defaults {
            interval: 1000,
            query_offset: 0,
        };
        assert_eq!(
            Group::from_rule_file("f", &file, defaults, &options).unwrap()[0].batches,
            expected
        );
    }

    #[test]
    fn a_rule_waits_for_the_earlier_rules_that_it_reads() {
        assert_concurrent_rule_batches(&["record: a, expr: up", "record: b, expr: up"], &[&[0, 1]]);
        assert_concurrent_rule_batches(
            &[
                "record: a, expr: up",
                "record: b, expr: a * 2",
                "record: c, expr: b + a",
                "record: d, expr: up",
            ],
            &[&[0, 3], &[1], &[2]],
        );
        assert_concurrent_rule_batches(
            &[
                "alert: A, expr: up",
                "record: n, expr: 'count(ALERTS{alertname=\"A\"})'",
            ],
            &[&[0], &[1]],
        );
        assert_concurrent_rule_batches(
            &[
                "alert: A, expr: up",
                "record: n, expr: 'count(ALERTS{alertname=\"B\"})'",
            ],
            &[&[0, 1]],
        );
        assert_concurrent_rule_batches(
            &["record: a, expr: up", "record: b, expr: '{job=\"x\"}'"],
            &[&[0], &[1]],
        );
        assert_concurrent_rule_batches(
            &[
                "record: a, expr: up",
                "record: b, expr: '{__name__=~\"a|c\"}'",
            ],
            &[&[0], &[1]],
        );
        assert_concurrent_rule_batches(
            &[
                "record: target_info, expr: up",
                "record: b, expr: 'info(up)'",
            ],
            &[&[0], &[1]],
        );
    }

    #[test]
    fn rules_for_other_label_values_do_not_wait_for_each_other() {
        assert_concurrent_rule_batches(
            &[
                r#"record: r, expr: 'sum by (job) (up{job="a"})'"#,
                r#"alert: A, expr: 'r{job="a"}'"#,
                r#"record: r, expr: 'up{job="a"}', labels: {job: b}"#,
                r#"alert: B, expr: 'r{job="b"}'"#,
                r#"alert: C, expr: 'r{job!~"a|b"}'"#,
                r#"record: r, expr: 'up{job="c"}', labels: {job: ''}"#,
                r#"alert: D, expr: 'r{job=""}'"#,
            ],
            &[&[0, 2, 4], &[1, 3, 5], &[6]],
        );
    }

    #[test]
    fn rule_never_runs_before_an_earlier_reader_or_writer_of_its_output() {
        assert_concurrent_rule_batches(&["record: b, expr: a", "record: a, expr: up"], &[&[0, 1]]);
        assert_concurrent_rule_batches(
            &[
                "record: a, expr: up",
                "record: b, expr: a - c",
                "record: c, expr: up",
            ],
            &[&[0], &[1, 2]],
        );
        assert_concurrent_rule_batches(
            &[
                "record: a, expr: up",
                "record: b, expr: a",
                "record: b, expr: up",
            ],
            &[&[0], &[1, 2]],
        );
        assert_concurrent_rule_batches(
            &[
                "record: a, expr: up",
                "record: b, expr: a + count(ALERTS)",
                "alert: A, expr: up",
            ],
            &[&[0], &[1, 2]],
        );
    }

    #[test]
    fn alert_with_a_template_query_depends_on_all_earlier_rules() {
        for texts in ["labels", "annotations"] {
            let alert = |text: &str| format!("alert: A, expr: up, {texts}: {{x: '{text}'}}");
            let check_between_records = |alert: &str, expected: &[&[usize]]| {
                assert_concurrent_rule_batches(
                    &["record: a, expr: up", alert, "record: b, expr: up"],
                    expected,
                );
            };
            check_between_records(&alert(r#"{{ "a" | query | len }}"#), &[&[0], &[1, 2]]);
            check_between_records(
                &alert("a slow query of {{ $labels.job | urlquery }}"),
                &[&[0, 1, 2]],
            );
        }
    }
}
