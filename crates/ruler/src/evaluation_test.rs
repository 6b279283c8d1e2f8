use std::fmt::Write as _;

use model::Matcher;
use promql::ParseOptions;

use super::*;
use crate::restore::{GroupState, alerts_for_state_matchers, restore_pending_alert_start_times};
use crate::templates::format_series_as_promql;
use crate::{Defaults, SampleValue};

/// A group with a single rule, together with the rule's state and template environment.
struct Fixture {
    group: Group,
    state: RuleState,
    template_env: TemplateEnvironment,
}

fn build_group_with_one_rule(rule: &str, limit: usize) -> Group {
    let text =
        format!("groups:\n- name: g\n  interval: 1m\n  limit: {limit}\n  rules:\n  - {{{rule}}}\n");
    let file = crate::parse_rule_file(&text, false, &ParseOptions::default()).unwrap();
    let defaults = Defaults {
        interval: 60_000,
        query_offset: 0,
    };
    Group::from_rule_file("f", &file, defaults, &ParseOptions::default())
        .unwrap()
        .remove(0)
}

fn parse_labels(text: &str) -> Labels {
    promql::parse_metric(text, &ParseOptions::default()).unwrap()
}

impl Fixture {
    fn new(rule: &str) -> Self {
        let state = RuleState {
            restored: true,
            ..RuleState::default()
        };
        Self {
            group: build_group_with_one_rule(rule, 0),
            state,
            template_env: TemplateEnvironment::default(),
        }
    }

    fn evaluate_rule_at_minute(&mut self, minute: i64, result: &[(&str, f64)]) -> Outcome {
        let result: Vec<Sample> = result
            .iter()
            .map(|(text, value)| Sample {
                labels: parse_labels(text),
                value: SampleValue::Float(*value),
            })
            .collect();

        let timing = EvaluationTime {
            eval_time: minute * 60_000,
            resend_delay: 60_000,
            coverage: None,
            hold: None,
        };
        let rule = &self.group.rules[0];
        let step_result = evaluate_rule(
            &self.group,
            rule,
            &self.state,
            timing,
            &result,
            &self.template_env,
            &TemplateQueryResults::new(),
        );
        let Step::Done(outcome) = step_result else {
            panic!("{step_result:?}")
        };

        self.state = outcome.state.clone();
        self.state.series = Arc::new(
            outcome
                .samples
                .iter()
                .map(|(labels, _)| labels.clone())
                .collect(),
        );
        outcome
    }

    /// Evaluates the rule, and describes its samples, staleness markers, sent alerts and error in
    /// one line.
    fn evaluate_rule_and_format_outcome(&mut self, minute: i64, result: &[(&str, f64)]) -> String {
        let outcome = self.evaluate_rule_at_minute(minute, result);
        let mut out = String::new();
        for (labels, value) in &outcome.samples {
            let _ = write!(
                out,
                "{}={} ",
                format_series_as_promql(labels),
                value.float_or_zero()
            );
        }
        for labels in &outcome.stale_series {
            let _ = write!(out, "-{} ", format_series_as_promql(labels));
        }
        for alert in &outcome.alerts_to_send {
            let _ = write!(
                out,
                "> {}..{} ",
                alert.starts_at / 60_000,
                alert.ends_at / 60_000
            );
        }
        out + &outcome.error.unwrap_or_default()
    }
}

#[test]
fn recording_rule_writes_series_and_marks_missing_ones_stale() {
    let mut fixture = Fixture::new("record: r, expr: up, labels: {x: '{{ y }}', job: ''}");
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(
            1,
            &[(r#"up{a="1",job="j"}"#, 1.0), (r#"up{a="2"}"#, 2.0)]
        ),
        r#"r{a="1", x="{{ y }}"}=1 r{a="2", x="{{ y }}"}=2 "#
    );
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(2, &[(r#"up{a="1"}"#, 3.0)]),
        r#"r{a="1", x="{{ y }}"}=3 -r{a="2", x="{{ y }}"} "#
    );

    let error = "vector contains metrics with the same labelset after applying rule labels";
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(3, &[(r#"a{a="1"}"#, 3.0), (r#"b{a="1"}"#, 3.0)]),
        error
    );
    fixture.group.limit = 1;
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(4, &[("{a=\"1\"}", 1.0), ("{a=\"2\"}", 1.0)]),
        "exceeded limit of 1 with 2 series"
    );
}

#[test]
fn alert_is_pending_then_fires_is_resent_and_resolves() {
    let mut fixture = Fixture::new("alert: A, expr: up, for: 2m, labels: {l: '{{ $value }}'}");
    let up = [(r#"up{i="1"}"#, 7.0)];
    let series = |state: &str, since: i64| {
        format!(
            r#"ALERTS{{alertname="A", alertstate="{state}", i="1", l="7"}}=1 ALERTS_FOR_STATE{{alertname="A", i="1", l="7"}}={since} "#
        )
    };

    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(10, &up),
        series("pending", 600)
    );
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(11, &up),
        series("pending", 600)
    );
    let pending = r#"-ALERTS{alertname="A", alertstate="pending", i="1", l="7"} "#;
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(12, &up),
        format!("{}{pending}> 12..16 ", series("firing", 600))
    );

    // The alert is resent only once more than the resend delay has passed.
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(13, &up),
        series("firing", 600)
    );
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(14, &up),
        format!("{}> 12..18 ", series("firing", 600))
    );

    let ended = r#"-ALERTS{alertname="A", alertstate="firing", i="1", l="7"} -ALERTS_FOR_STATE{alertname="A", i="1", l="7"} "#;
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(15, &[]),
        format!("{ended}> 12..15 ")
    );
    assert_eq!(fixture.evaluate_rule_and_format_outcome(16, &[]), "");
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(17, &[]),
        "> 12..15 "
    );

    // A resolved alert is dropped after 15 minutes. If it returns, it starts as pending.
    assert_eq!(fixture.evaluate_rule_and_format_outcome(31, &[]), "");
    assert!(fixture.state.alerts.is_empty());
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(40, &up),
        series("pending", 2400)
    );

    // A pending alert whose condition clears is never sent.
    assert!(
        !fixture
            .evaluate_rule_and_format_outcome(41, &[])
            .contains('>')
    );
}

#[test]
fn keep_firing_for_keeps_an_alert_firing_through_short_gaps() {
    let mut fixture = Fixture::new("alert: A, expr: up, keep_firing_for: 3m");
    let up = [("up", 1.0)];
    let state = |bench: &Fixture| bench.state.alerts.values().next().unwrap().state;

    fixture.evaluate_rule_and_format_outcome(1, &up);
    for minute in 2..5 {
        fixture.evaluate_rule_and_format_outcome(minute, &[]);
        assert_eq!(state(&fixture), AlertState::Firing, "{minute}");
    }
    fixture.evaluate_rule_and_format_outcome(5, &[]);
    assert_eq!(state(&fixture), AlertState::Inactive);

    fixture.evaluate_rule_and_format_outcome(6, &up);
    fixture.evaluate_rule_and_format_outcome(7, &[]);
    fixture.evaluate_rule_and_format_outcome(8, &up);
    fixture.evaluate_rule_and_format_outcome(9, &[]);
    fixture.evaluate_rule_and_format_outcome(11, &[]);
    assert_eq!(
        state(&fixture),
        AlertState::Firing,
        "keep_firing_for restarts with each gap"
    );
}

#[test]
fn exceeding_the_rule_group_alert_limit_clears_all_alerts() {
    let mut fixture = Fixture::new("alert: A, expr: up");
    fixture.evaluate_rule_and_format_outcome(1, &[("{i=\"1\"}", 1.0)]);
    fixture.group.limit = 1;
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(2, &[("{i=\"1\"}", 1.0), ("{i=\"2\"}", 1.0)]),
        "exceeded limit of 1 with 2 alerts"
    );
    assert!(fixture.state.alerts.is_empty());
    let error = "vector contains metrics with the same labelset after applying alert labels";
    assert_eq!(
        fixture.evaluate_rule_and_format_outcome(3, &[("a", 1.0), ("b", 1.0)]),
        error
    );
}

#[test]
fn longer_for_duration_makes_a_firing_alert_pending_again() {
    let mut fixture = Fixture::new("alert: A, expr: up, for: 1m");
    fixture.evaluate_rule_and_format_outcome(1, &[("up", 1.0)]);
    fixture.evaluate_rule_and_format_outcome(2, &[("up", 1.0)]);

    let old = std::mem::replace(
        &mut fixture.group,
        build_group_with_one_rule("alert: A, expr: up > 0, for: 5m", 0),
    );
    let before = GroupState {
        rules: vec![fixture.state.clone()],
        ..GroupState::default()
    };
    fixture.state = before
        .carry_rule_state_over_reload(&old, &fixture.group)
        .rules
        .remove(0);
    fixture.evaluate_rule_and_format_outcome(3, &[("up", 1.0)]);

    let alert = fixture.state.alerts.values().next().unwrap();
    assert_eq!(
        (alert.state, alert.active_at),
        (AlertState::Pending, 60_000)
    );
}

#[test]
fn series_of_a_removed_rule_are_queued_for_staleness_markers() {
    let mut fixture = Fixture::new("record: r, expr: up");
    fixture.evaluate_rule_and_format_outcome(1, &[("up", 1.0)]);
    let new = build_group_with_one_rule("record: s, expr: up", 0);
    let state = GroupState {
        rules: vec![fixture.state.clone()],
        ..GroupState::default()
    };
    let state = state.carry_rule_state_over_reload(&fixture.group, &new);
    assert_eq!(
        state.removed_rule_series.into_iter().collect::<Vec<_>>(),
        [parse_labels("r")]
    );
    assert_eq!(
        state.rules,
        [RuleState {
            restored: true,
            ..RuleState::default()
        }]
    );
}

#[test]
fn alert_pending_time_is_restored_after_a_restart_excluding_the_downtime() {
    const MINUTE: i64 = 60_000;
    let grace = 10 * MINUTE;
    let check = |for_duration: &str, down_at: i64, active_since: i64, now: i64, expected: i64| {
        let mut fixture = Fixture::new(&format!(
            "alert: A, expr: up, for: {for_duration}, labels: {{s: p, t: '{{{{ 1 }}}}'}}"
        ));
        fixture.state.restored = false;
        assert_eq!(
            fixture.evaluate_rule_and_format_outcome(now, &[("up{i=\"1\"}", 1.0)]),
            "",
            "no alert series is written before the `for` state is restored"
        );

        let matchers = alerts_for_state_matchers(&fixture.group.rules[0]).unwrap();
        let names: Vec<&str> = matchers.iter().map(Matcher::name).collect();
        assert_eq!(names, ["__name__", "alertname", "s"]);

        let last = parse_labels(r#"ALERTS_FOR_STATE{alertname="A",i="1",s="p",t="1"}"#);
        let last_samples = [(last, down_at * MINUTE, (active_since * 60) as f64)];
        restore_pending_alert_start_times(
            &fixture.group.rules[0],
            &mut fixture.state,
            now * MINUTE,
            grace,
            &last_samples,
        );
        assert!(fixture.state.restored);
        assert_eq!(
            fixture.state.alerts.values().next().unwrap().active_at,
            expected * MINUTE
        );
    };

    // The alert had been pending for 5 of 30 minutes, and the node was down for 20.
    check("30m", 105, 100, 125, 120);
    // An alert that was already firing before the restart keeps its start time.
    check("30m", 140, 100, 150, 100);
    check("5m", 140, 100, 150, 100);
    // Only 5 minutes of `for` were left, so the alert stays pending for the 10-minute grace period
    // instead.
    check("30m", 125, 100, 130, 110);
    // If `for` is shorter than the grace period, the alert's pending time restarts from zero.
    check("5m", 102, 100, 130, 130);
    assert!(
        alerts_for_state_matchers(&build_group_with_one_rule("record: a, expr: up", 0).rules[0])
            .is_none()
    );
}
