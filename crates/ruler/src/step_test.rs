use std::fmt::Write as _;

use model::Matcher;
use promql::ParseOptions;

use super::*;
use crate::restore::{GroupState, restore, wanted};
use crate::templates::metric_text;
use crate::{Defaults, SampleValue};

/// A group of one rule, the state it is in, and what its expression will give.
struct Bench {
    group: Group,
    state: RuleState,
    around: TemplateEnvironment,
}

fn group(rule: &str, limit: usize) -> Group {
    let text = format!("groups:\n- name: g\n  interval: 1m\n  limit: {limit}\n  rules:\n  - {{{rule}}}\n");
    let file = crate::parse(&text, false, &ParseOptions::default()).unwrap();
    let defaults = Defaults { interval: 60_000, query_offset: 0 };
    Group::all_of("f", &file, defaults, &ParseOptions::default()).unwrap().remove(0)
}

fn labels(text: &str) -> Labels {
    promql::parse_metric(text, &ParseOptions::default()).unwrap()
}

impl Bench {
    fn new(rule: &str) -> Self {
        let state = RuleState { restored: true, ..RuleState::default() };
        Self { group: group(rule, 0), state, around: TemplateEnvironment::default() }
    }

    fn outcome(&mut self, minute: i64, result: &[(&str, f64)]) -> Outcome {
        let result: Vec<Sample> = result
            .iter()
            .map(|(text, value)| Sample { labels: labels(text), value: SampleValue::Float(*value) })
            .collect();
        let moment = EvaluationTime { slot: minute * 60_000, resend_delay: 60_000, coverage: None };
        let rule = &self.group.rules[0];
        let done =
            step(&self.group, rule, &self.state, moment, &result, &self.around, &TemplateQueryResults::new());
        let Step::Done(outcome) = done else { panic!("{done:?}") };
        self.state = outcome.state.clone();
        self.state.series = Arc::new(outcome.samples.iter().map(|(labels, _)| labels.clone()).collect());
        outcome
    }

    /// What an evaluation does, in one line.
    fn run(&mut self, minute: i64, result: &[(&str, f64)]) -> String {
        let outcome = self.outcome(minute, result);
        let mut out = String::new();
        for (labels, value) in &outcome.samples {
            let _ = write!(out, "{}={} ", metric_text(labels), value.float());
        }
        for labels in &outcome.ended {
            let _ = write!(out, "-{} ", metric_text(labels));
        }
        for notice in &outcome.notices {
            let _ = write!(out, "> {}..{} ", notice.starts_at / 60_000, notice.ends_at / 60_000);
        }
        out + &outcome.error.unwrap_or_default()
    }
}

#[test]
fn a_recording_rule_writes_and_ends_series() {
    let mut bench = Bench::new("record: r, expr: up, labels: {x: '{{ y }}', job: ''}");
    assert_eq!(
        bench.run(1, &[(r#"up{a="1",job="j"}"#, 1.0), (r#"up{a="2"}"#, 2.0)]),
        r#"r{a="1", x="{{ y }}"}=1 r{a="2", x="{{ y }}"}=2 "#
    );
    assert_eq!(bench.run(2, &[(r#"up{a="1"}"#, 3.0)]), r#"r{a="1", x="{{ y }}"}=3 -r{a="2", x="{{ y }}"} "#);
    let error = "vector contains metrics with the same labelset after applying rule labels";
    assert_eq!(bench.run(3, &[(r#"a{a="1"}"#, 3.0), (r#"b{a="1"}"#, 3.0)]), error);
    bench.group.limit = 1;
    assert_eq!(bench.run(4, &[("{a=\"1\"}", 1.0), ("{a=\"2\"}", 1.0)]), "exceeded limit of 1 with 2 series");
}

#[test]
fn an_alert_waits_fires_is_sent_again_and_resolves() {
    let mut bench = Bench::new("alert: A, expr: up, for: 2m, labels: {l: '{{ $value }}'}");
    let up = [(r#"up{i="1"}"#, 7.0)];
    let series = |state: &str, since: i64| {
        format!(
            r#"ALERTS{{alertname="A", alertstate="{state}", i="1", l="7"}}=1 ALERTS_FOR_STATE{{alertname="A", i="1", l="7"}}={since} "#
        )
    };
    assert_eq!(bench.run(10, &up), series("pending", 600));
    assert_eq!(bench.run(11, &up), series("pending", 600));
    let pending = r#"-ALERTS{alertname="A", alertstate="pending", i="1", l="7"} "#;
    assert_eq!(bench.run(12, &up), format!("{}{pending}> 12..16 ", series("firing", 600)));
    // Only after more than the resend delay.
    assert_eq!(bench.run(13, &up), series("firing", 600));
    assert_eq!(bench.run(14, &up), format!("{}> 12..18 ", series("firing", 600)));
    let ended = r#"-ALERTS{alertname="A", alertstate="firing", i="1", l="7"} -ALERTS_FOR_STATE{alertname="A", i="1", l="7"} "#;
    assert_eq!(bench.run(15, &[]), format!("{ended}> 12..15 "));
    assert_eq!(bench.run(16, &[]), "");
    assert_eq!(bench.run(17, &[]), "> 12..15 ");
    // Forgotten a quarter of an hour later; back, it begins anew.
    assert_eq!(bench.run(31, &[]), "");
    assert!(bench.state.alerts.is_empty());
    assert_eq!(bench.run(40, &up), series("pending", 2400));
    // A pending one ends without a word.
    assert!(!bench.run(41, &[]).contains('>'));
}

#[test]
fn keep_firing_for_bridges_gaps() {
    let mut bench = Bench::new("alert: A, expr: up, keep_firing_for: 3m");
    let up = [("up", 1.0)];
    let state = |bench: &Bench| bench.state.alerts.values().next().unwrap().state;
    bench.run(1, &up);
    for minute in 2..5 {
        bench.run(minute, &[]);
        assert_eq!(state(&bench), AlertState::Firing, "{minute}");
    }
    bench.run(5, &[]);
    assert_eq!(state(&bench), AlertState::Inactive);
    bench.run(6, &up);
    bench.run(7, &[]);
    bench.run(8, &up);
    bench.run(9, &[]);
    bench.run(11, &[]);
    assert_eq!(state(&bench), AlertState::Firing, "the gap is counted from its own beginning");
}

#[test]
fn too_many_alerts_clear_them_all() {
    let mut bench = Bench::new("alert: A, expr: up");
    bench.run(1, &[("{i=\"1\"}", 1.0)]);
    bench.group.limit = 1;
    assert_eq!(bench.run(2, &[("{i=\"1\"}", 1.0), ("{i=\"2\"}", 1.0)]), "exceeded limit of 1 with 2 alerts");
    assert!(bench.state.alerts.is_empty());
    let error = "vector contains metrics with the same labelset after applying alert labels";
    assert_eq!(bench.run(3, &[("a", 1.0), ("b", 1.0)]), error);
}

#[test]
fn a_longer_for_turns_a_firing_alert_back() {
    let mut bench = Bench::new("alert: A, expr: up, for: 1m");
    bench.run(1, &[("up", 1.0)]);
    bench.run(2, &[("up", 1.0)]);
    let old = std::mem::replace(&mut bench.group, group("alert: A, expr: up > 0, for: 5m", 0));
    let before = GroupState { rules: vec![bench.state.clone()], ..GroupState::default() };
    bench.state = before.carried_over(&old, &bench.group).rules.remove(0);
    bench.run(3, &[("up", 1.0)]);
    let alert = bench.state.alerts.values().next().unwrap();
    assert_eq!((alert.state, alert.active_at), (AlertState::Pending, 60_000));
}

#[test]
fn series_of_a_removed_rule_end() {
    let mut bench = Bench::new("record: r, expr: up");
    bench.run(1, &[("up", 1.0)]);
    let new = group("record: s, expr: up", 0);
    let state = GroupState { rules: vec![bench.state.clone()], ..GroupState::default() };
    let state = state.carried_over(&bench.group, &new);
    assert_eq!(state.orphans.into_iter().collect::<Vec<_>>(), [labels("r")]);
    assert_eq!(state.rules, [RuleState { restored: true, ..RuleState::default() }]);
}

#[test]
fn pending_time_survives_a_restart_without_the_time_in_between() {
    const MINUTE: i64 = 60_000;
    let grace = 10 * MINUTE;
    let check = |hold: &str, down_at: i64, since: i64, now: i64, expected: i64| {
        let mut bench =
            Bench::new(&format!("alert: A, expr: up, for: {hold}, labels: {{s: p, t: '{{{{ 1 }}}}'}}"));
        bench.state.restored = false;
        assert_eq!(bench.run(now, &[("up{i=\"1\"}", 1.0)]), "", "nothing is written before it is restored");
        let matchers = wanted(&bench.group.rules[0]).unwrap();
        let names: Vec<&str> = matchers.iter().map(Matcher::name).collect();
        assert_eq!(names, ["__name__", "alertname", "s"]);
        let last = labels(r#"ALERTS_FOR_STATE{alertname="A",i="1",s="p",t="1"}"#);
        let found = [(last, down_at * MINUTE, (since * 60) as f64)];
        restore(&bench.group.rules[0], &mut bench.state, now * MINUTE, grace, &found);
        assert!(bench.state.restored);
        assert_eq!(bench.state.alerts.values().next().unwrap().active_at, expected * MINUTE);
    };
    // 5 of 30 minutes had passed; it was down for 20.
    check("30m", 105, 100, 125, 120);
    // It fired already.
    check("30m", 140, 100, 150, 100);
    check("5m", 140, 100, 150, 100);
    // 5 were left: it waits for the grace period.
    check("30m", 125, 100, 130, 110);
    // A short one begins anew.
    check("5m", 102, 100, 130, 130);
    assert!(wanted(&group("record: a, expr: up", 0).rules[0]).is_none());
}
