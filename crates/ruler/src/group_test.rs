use std::collections::VecDeque;

use model::Matcher;
use model::seam::fake::{ManualClock, RecordingSink};
use prometheus_client::registry::Registry;
use promql::ParseOptions;

use super::*;
use crate::restore::LastSample;
use crate::sample::SampleValue;
use crate::step::OutgoingAlert;
use crate::templates::metric_text;
use crate::{Defaults, Manager, Peer};

type Answer = Result<Vec<(&'static str, f64)>, Failure>;

/// Answers from a list, and keeps what was asked.
#[derive(Default)]
struct Script {
    answers: Mutex<VecDeque<Answer>>,
    asked: Mutex<Vec<String>>,
}

impl Queries for Script {
    fn scan<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Vec<Matcher>>,
        _: TimeRange,
        _: crate::SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        unreachable!("only aggregations scan")
    }

    fn instant<'a>(
        &'a self,
        _: &'a TenantId,
        expr: &'a str,
        time: i64,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>> {
        self.asked.lock().push(format!("{expr}@{}", time / 1000));
        let answer = self.answers.lock().pop_front().unwrap_or_else(|| Ok(vec![("up{i=\"1\"}", 1.0)]));
        let sample = |(text, value): (&str, f64)| Sample {
            labels: promql::parse_metric(text, &ParseOptions::default()).unwrap(),
            value: SampleValue::Float(value),
        };
        Box::pin(async move { answer.map(|samples| samples.into_iter().map(sample).collect()) })
    }

    fn last_samples<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Matcher>,
        _: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<LastSample>, Failure>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

#[derive(Default)]
struct Taken(Mutex<Vec<OutgoingAlert>>);

impl AlertSink for Taken {
    fn send(&self, notices: Vec<OutgoingAlert>) -> BoxFuture<'_, ()> {
        self.0.lock().extend(notices);
        Box::pin(async {})
    }
}

/// A table on which nobody evaluates rules: these tests do it themselves.
struct Nobody;

impl CoordinationStore for Nobody {
    fn me(&self) -> Peer {
        Peer { node: 1, life: 1, since: 0 }
    }

    fn peers(&self) -> Vec<Peer> {
        Vec::new()
    }

    fn read(&self, _: &str) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        Ok(Vec::new())
    }

    fn get(&self, _: &str) -> Result<Option<Vec<u8>>, Failure> {
        Ok(None)
    }

    fn change(
        &self,
        _: String,
        _: Option<Vec<u8>>,
        _: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        Box::pin(async { Ok(true) })
    }

    fn changes(&self) -> watch::Receiver<u64> {
        watch::channel(0).1
    }

    fn was_ingesting(&self, _: i64) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    fn ask(&self, _: Peer) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

fn due(slot: i64) -> DueEvaluation {
    DueEvaluation { slot, until: slot + 60_000, is_begun: false, claimed: Duration::MAX }
}

struct Bench {
    queries: Arc<Script>,
    sink: Arc<RecordingSink>,
    alerts: Arc<Taken>,
    clock: Arc<ManualClock>,
    manager: Manager,
}

fn bench() -> Bench {
    let (queries, sink, alerts) =
        (Arc::<Script>::default(), Arc::<RecordingSink>::default(), Arc::<Taken>::default());
    let clock = Arc::new(ManualClock::new(1_000_000));
    let mut registry = Registry::default();
    let manager = Manager::new(
        Settings::default(),
        Arc::clone(&queries) as _,
        Arc::clone(&sink) as _,
        Arc::clone(&alerts) as _,
        Arc::new(Nobody),
        Arc::clone(&clock) as _,
        &mut registry,
    );
    Bench { queries, sink, alerts, clock, manager }
}

fn groups(rules: &str) -> Vec<Group> {
    let file =
        crate::parse(&format!("groups:\n- name: g\n  rules:\n{rules}"), false, &ParseOptions::default())
            .unwrap();
    let defaults = Defaults { interval: 60_000, query_offset: 10_000 };
    Group::all_of("f", &file, defaults, &ParseOptions::default()).unwrap()
}

impl Bench {
    fn running(&self, rules: &str) -> RunningGroup {
        let group = groups(rules).remove(0);
        let state = GroupState::new(&group, true);
        RunningGroup::new(group, state, &self.manager.shared_for_tests())
    }

    fn written(&self) -> Vec<String> {
        let batches = self.sink.take();
        let floats = batches.iter().flat_map(RecordingSink::floats);
        floats.map(|(labels, at, value)| format!("{}={value}@{}", metric_text(&labels), at / 1000)).collect()
    }
}

#[tokio::test]
async fn results_are_written_at_the_time_they_are_of() {
    let bench = bench();
    let group = bench.running("  - {record: r, expr: up}\n");
    group.evaluate(due(1_000_000), &mut []).await;
    assert_eq!(*bench.queries.asked.lock(), ["up@990"]);
    assert_eq!(bench.written(), [r#"r{i="1"}=1@990"#]);
    bench.queries.answers.lock().push_back(Ok(vec![]));
    group.evaluate(due(1_060_000), &mut []).await;
    assert_eq!(bench.written(), [r#"r{i="1"}=NaN@1050"#]);
    group.evaluate(due(1_120_000), &mut []).await;
    assert_eq!(group.view().rules[0].health, Health::Ok);
    assert_eq!(group.state().last_slot, Some(1_120_000));
}

#[tokio::test]
async fn alerts_carry_external_labels_and_answers_to_their_templates() {
    let bench = bench();
    let around = TemplateEnvironment {
        external_labels: Labels::from_pairs([("region", "eu"), ("i", "x")]).unwrap(),
        ..TemplateEnvironment::default()
    };
    *bench.manager.shared_for_tests().around.write() = Arc::new(around);
    let rule = r#"  - {alert: A, expr: up, annotations: {a: '{{ with query "load" }}{{ . | first | value }}{{ end }}'}}"#;
    let group = bench.running(rule);
    bench.queries.answers.lock().extend([Ok(vec![("up{i=\"1\"}", 1.0)]), Ok(vec![("load", 7.5)])]);
    group.evaluate(due(1_000_000), &mut []).await;
    assert_eq!(*bench.queries.asked.lock(), ["up@990", "load@1000"]);
    let notice = bench.alerts.0.lock().pop().unwrap();
    assert_eq!(metric_text(&notice.labels), r#"{alertname="A", i="1", region="eu"}"#);
    assert_eq!(notice.annotations.get("a"), Some("7.5"));
    assert_eq!(bench.written().len(), 2);
}

#[tokio::test]
async fn the_tenant_of_a_group_wins_over_the_label_of_a_series_or_rule() {
    let bench = bench();
    for (labels, series, expected) in [
        ("{}", "up", r#"{alertname="A", tenant="a"}"#),
        ("{}", r#"up{tenant="a"}"#, r#"{alertname="A", tenant="a"}"#),
        ("{}", r#"up{tenant="b"}"#, r#"{alertname="A", exported_tenant="b", tenant="a"}"#),
        (
            "{tenant: c}",
            r#"up{exported_tenant="b"}"#,
            r#"{alertname="A", exported_exported_tenant="c", exported_tenant="b", tenant="a"}"#,
        ),
    ] {
        let group = groups(&format!("  - {{alert: A, expr: up, labels: {labels}}}")).remove(0);
        let group = group.of(TenantId::new("a").unwrap());
        let state = GroupState::new(&group, true);
        bench.queries.answers.lock().push_back(Ok(vec![(series, 1.0)]));
        RunningGroup::new(group, state, &bench.manager.shared_for_tests())
            .evaluate(due(1_000_000), &mut [])
            .await;
        assert_eq!(metric_text(&bench.alerts.0.lock().pop().unwrap().labels), expected);
    }
}

#[tokio::test]
async fn a_query_without_all_data_is_asked_again_and_then_fails() {
    let bench = bench();
    let group = bench.running("  - {record: r, expr: up}\n");
    let missing = || Err(Failure::unavailable("shard 3 has no leader", Duration::from_millis(1)));
    bench.queries.answers.lock().extend([missing(), missing(), Ok(vec![("up", 1.0)])]);
    group.evaluate(due(1_000_000), &mut []).await;
    assert_eq!(bench.written(), ["r=1@990"]);
    // The slot is over.
    bench.clock.advance(Duration::from_secs(60));
    bench.queries.answers.lock().extend([missing(), Ok(vec![("up", 1.0)])]);
    group.evaluate(due(1_000_000), &mut []).await;
    assert_eq!(bench.written(), Vec::<String>::new());
    let rule = group.view().rules.remove(0);
    assert_eq!((rule.health, rule.last_error.as_str()), (Health::Err, "shard 3 has no leader"));
}

#[tokio::test]
async fn groups_run_by_themselves_and_reload() {
    let bench = bench();
    let rules = "  - {record: r, expr: up}\n";
    bench.manager.apply(groups(rules), TemplateEnvironment::default()).await;
    assert_eq!(bench.manager.groups()[0].rules[0].health, Health::Unknown);
    let before = Arc::clone(&bench.manager.running_for_tests()[0]);
    bench.manager.apply(groups(rules), TemplateEnvironment::default()).await;
    assert!(Arc::ptr_eq(&before, &bench.manager.running_for_tests()[0]), "an unchanged group goes on");
    before.evaluate(due(1_000_000), &mut []).await;
    bench.manager.apply(groups("  - {record: s, expr: up}\n"), TemplateEnvironment::default()).await;
    let after = Arc::clone(&bench.manager.running_for_tests()[0]);
    bench.written();
    after.evaluate(due(1_060_000), &mut []).await;
    assert_eq!(bench.written(), [r#"s{i="1"}=1@1050"#, r#"r{i="1"}=NaN@1050"#]);
    bench.manager.apply(Vec::new(), TemplateEnvironment::default()).await;
    assert!(bench.manager.groups().is_empty());
    bench.manager.shutdown().await;
}
