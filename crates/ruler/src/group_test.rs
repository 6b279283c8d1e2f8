use std::collections::VecDeque;

use model::Matcher;
use model::seam::KeyValueStore;
use model::seam::fake::{ManualClock, MemoryKeyValueStore, RecordingSink};
use prometheus_client::registry::Registry;
use promql::ParseOptions;

use super::*;
use crate::evaluation::OutgoingAlert;
use crate::restore::LastSample;
use crate::sample::SampleValue;
use crate::templates::format_series_as_promql;
use crate::{Defaults, Manager, Peer};

type ScriptedResult = Result<Vec<(&'static str, f64)>, Failure>;

/// A mock query engine that returns scripted results and records the queries.
#[derive(Default)]
struct ScriptedQueries {
    results: Mutex<VecDeque<ScriptedResult>>,
    executed: Mutex<Vec<String>>,
}

impl Queries for ScriptedQueries {
    fn scan_series<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Vec<Matcher>>,
        _: TimeRange,
        _: crate::SeriesVisitor,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        unreachable!("only aggregations scan")
    }

    fn instant_query<'a>(
        &'a self,
        _: &'a TenantId,
        expr: &'a str,
        time: i64,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Sample>, Failure>> {
        self.executed.lock().push(format!("{expr}@{}", time / 1000));
        let result = self
            .results
            .lock()
            .pop_front()
            .unwrap_or_else(|| Ok(vec![("up{i=\"1\"}", 1.0)]));
        let sample = |(text, value): (&str, f64)| Sample {
            labels: promql::parse_metric(text, &ParseOptions::default()).unwrap(),
            value: SampleValue::Float(value),
        };
        Box::pin(async move { result.map(|samples| samples.into_iter().map(sample).collect()) })
    }

    fn query_last_sample_per_series<'a>(
        &'a self,
        _: &'a TenantId,
        _: Vec<Matcher>,
        _: TimeRange,
    ) -> BoxFuture<'a, Result<Vec<LastSample>, Failure>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

#[derive(Default)]
struct RecordingAlertSink(Mutex<Vec<OutgoingAlert>>);

impl AlertSink for RecordingAlertSink {
    fn send_alerts(&self, alerts: Vec<OutgoingAlert>) -> BoxFuture<'_, ()> {
        self.0.lock().extend(alerts);
        Box::pin(async {})
    }
}

/// A coordination store without peers, so that no group is scheduled and the tests trigger the
/// evaluations.
#[derive(Default)]
struct EmptyCoordinationStore(MemoryKeyValueStore);

impl CoordinationStore for EmptyCoordinationStore {
    fn local_peer(&self) -> Peer {
        Peer {
            node: 1,
            incarnation: 1,
            live_since: 0,
        }
    }

    fn live_peers(&self) -> Vec<Peer> {
        Vec::new()
    }

    fn records(&self) -> &dyn KeyValueStore {
        &self.0
    }

    fn watch_changes(&self) -> watch::Receiver<u64> {
        watch::channel(0).1
    }

    fn outages_since<'a>(&'a self, _: &'a TenantId, _: i64) -> BoxFuture<'a, Vec<crate::Outage>> {
        Box::pin(async { Vec::new() })
    }

    fn fetch_rule_group_statuses(&self, _: Peer) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

fn rule_group_evaluation_due_at(eval_time: i64) -> DueEvaluation {
    DueEvaluation {
        eval_time,
        retry_until: eval_time + 60_000,
        is_resumed: false,
        adopts_alerts: false,
        claimed_at: Duration::MAX,
    }
}

struct Fixture {
    queries: Arc<ScriptedQueries>,
    sink: Arc<RecordingSink>,
    alerts: Arc<RecordingAlertSink>,
    clock: Arc<ManualClock>,
    manager: Manager,
}

fn new_rule_manager_fixture() -> Fixture {
    let queries = Arc::<ScriptedQueries>::default();
    let sink = Arc::<RecordingSink>::default();
    let alerts = Arc::<RecordingAlertSink>::default();
    let clock = Arc::new(ManualClock::new(1_000_000));
    let mut registry = Registry::default();
    let manager = Manager::new(
        Settings::default(),
        Arc::clone(&queries) as _,
        Arc::clone(&sink) as _,
        Arc::clone(&alerts) as _,
        Arc::new(EmptyCoordinationStore::default()),
        Arc::clone(&clock) as _,
        &mut registry,
    );
    Fixture {
        queries,
        sink,
        alerts,
        clock,
        manager,
    }
}

fn parse_test_rule_groups(rules: &str) -> Vec<Group> {
    let file = crate::parse_rule_file(
        &format!("groups:\n- name: g\n  rules:\n{rules}"),
        false,
        &ParseOptions::default(),
    )
    .unwrap();
    let defaults = Defaults {
        interval: 60_000,
        query_offset: 10_000,
    };
    Group::from_rule_file("f", &file, defaults, &ParseOptions::default()).unwrap()
}

impl Fixture {
    fn running_group(&self, rules: &str) -> RunningGroup {
        let group = parse_test_rule_groups(rules).remove(0);
        let state = GroupState::new(&group, true);
        RunningGroup::new(group, state, &self.manager.shared_state_for_tests())
    }

    fn take_written_samples(&self) -> Vec<String> {
        let batches = self.sink.take_batches();
        let floats = batches.iter().flat_map(RecordingSink::float_samples);
        floats
            .map(|(labels, at, value)| {
                format!("{}={value}@{}", format_series_as_promql(&labels), at / 1000)
            })
            .collect()
    }
}

#[tokio::test]
async fn recording_rule_results_are_written_at_the_evaluation_time_minus_the_query_offset() {
    let fixture = new_rule_manager_fixture();
    let group = fixture.running_group("  - {record: r, expr: up}\n");

    group
        .evaluate_group(rule_group_evaluation_due_at(1_000_000), &mut [])
        .await;
    assert_eq!(*fixture.queries.executed.lock(), ["up@990"]);
    assert_eq!(fixture.take_written_samples(), [r#"r{i="1"}=1@990"#]);

    fixture.queries.results.lock().push_back(Ok(vec![]));
    group
        .evaluate_group(rule_group_evaluation_due_at(1_060_000), &mut [])
        .await;
    assert_eq!(fixture.take_written_samples(), [r#"r{i="1"}=NaN@1050"#]);

    group
        .evaluate_group(rule_group_evaluation_due_at(1_120_000), &mut [])
        .await;
    assert_eq!(group.to_rules_api_view().rules[0].health, Health::Ok);
    assert_eq!(group.snapshot_state().last_eval_time, Some(1_120_000));
}

#[tokio::test]
async fn alerts_carry_external_labels_and_template_query_results() {
    let fixture = new_rule_manager_fixture();
    let template_env = TemplateEnvironment {
        external_labels: Labels::from_pairs([("region", "eu"), ("i", "x")]).unwrap(),
        ..TemplateEnvironment::default()
    };
    *fixture
        .manager
        .shared_state_for_tests()
        .template_env
        .write() = Arc::new(template_env);
    let rule = r#"  - {alert: A, expr: up, annotations: {a: '{{ with query "load" }}{{ . | first | value }}{{ end }}'}}"#;
    let group = fixture.running_group(rule);
    fixture
        .queries
        .results
        .lock()
        .extend([Ok(vec![("up{i=\"1\"}", 1.0)]), Ok(vec![("load", 7.5)])]);

    group
        .evaluate_group(rule_group_evaluation_due_at(1_000_000), &mut [])
        .await;
    assert_eq!(*fixture.queries.executed.lock(), ["up@990", "load@1000"]);
    let alert = fixture.alerts.0.lock().pop().unwrap();
    assert_eq!(
        format_series_as_promql(&alert.labels),
        r#"{alertname="A", i="1", region="eu"}"#
    );
    assert_eq!(alert.annotations.get("a"), Some("7.5"));
    assert_eq!(fixture.take_written_samples().len(), 2);
}

#[tokio::test]
async fn group_tenant_overrides_the_tenant_label_of_a_series_or_rule() {
    let fixture = new_rule_manager_fixture();
    for (labels, series, expected) in [
        ("{}", "up", r#"{alertname="A", tenant="a"}"#),
        ("{}", r#"up{tenant="a"}"#, r#"{alertname="A", tenant="a"}"#),
        (
            "{}",
            r#"up{tenant="b"}"#,
            r#"{alertname="A", exported_tenant="b", tenant="a"}"#,
        ),
        (
            "{tenant: c}",
            r#"up{exported_tenant="b"}"#,
            r#"{alertname="A", exported_exported_tenant="c", exported_tenant="b", tenant="a"}"#,
        ),
    ] {
        let group =
            parse_test_rule_groups(&format!("  - {{alert: A, expr: up, labels: {labels}}}"))
                .remove(0);
        let group = group.with_tenant(TenantId::new("a").unwrap());
        let state = GroupState::new(&group, true);
        fixture
            .queries
            .results
            .lock()
            .push_back(Ok(vec![(series, 1.0)]));

        RunningGroup::new(group, state, &fixture.manager.shared_state_for_tests())
            .evaluate_group(rule_group_evaluation_due_at(1_000_000), &mut [])
            .await;
        assert_eq!(
            format_series_as_promql(&fixture.alerts.0.lock().pop().unwrap().labels),
            expected
        );
    }
}

#[tokio::test]
async fn rule_query_with_unavailable_data_is_retried_until_the_deadline() {
    let fixture = new_rule_manager_fixture();
    let group = fixture.running_group("  - {record: r, expr: up}\n");
    let unavailable = || {
        Err(Failure::unavailable(
            "shard 3 has no leader",
            Duration::from_millis(1),
        ))
    };

    fixture
        .queries
        .results
        .lock()
        .extend([unavailable(), unavailable(), Ok(vec![("up", 1.0)])]);
    group
        .evaluate_group(rule_group_evaluation_due_at(1_000_000), &mut [])
        .await;
    assert_eq!(fixture.take_written_samples(), ["r=1@990"]);

    // After the evaluation's deadline, the query is not retried.
    fixture.clock.advance(Duration::from_secs(60));
    fixture
        .queries
        .results
        .lock()
        .extend([unavailable(), Ok(vec![("up", 1.0)])]);
    group
        .evaluate_group(rule_group_evaluation_due_at(1_000_000), &mut [])
        .await;
    assert_eq!(fixture.take_written_samples(), Vec::<String>::new());
    let rule = group.to_rules_api_view().rules.remove(0);
    assert_eq!(
        (rule.health, rule.last_error.as_str()),
        (Health::Err, "shard 3 has no leader")
    );
}

#[tokio::test]
async fn reload_keeps_unchanged_rule_groups_and_marks_series_of_removed_rules_stale() {
    let fixture = new_rule_manager_fixture();
    let rules = "  - {record: r, expr: up}\n";
    fixture
        .manager
        .replace_running_rule_groups(
            parse_test_rule_groups(rules),
            TemplateEnvironment::default(),
        )
        .await;
    assert_eq!(
        fixture.manager.local_group_views()[0].rules[0].health,
        Health::Unknown
    );

    let before = Arc::clone(&fixture.manager.running_groups_for_tests()[0]);
    fixture
        .manager
        .replace_running_rule_groups(
            parse_test_rule_groups(rules),
            TemplateEnvironment::default(),
        )
        .await;
    assert!(
        Arc::ptr_eq(&before, &fixture.manager.running_groups_for_tests()[0]),
        "an unchanged group keeps running"
    );

    before
        .evaluate_group(rule_group_evaluation_due_at(1_000_000), &mut [])
        .await;
    fixture
        .manager
        .replace_running_rule_groups(
            parse_test_rule_groups("  - {record: s, expr: up}\n"),
            TemplateEnvironment::default(),
        )
        .await;
    let after = Arc::clone(&fixture.manager.running_groups_for_tests()[0]);
    fixture.take_written_samples();
    after
        .evaluate_group(rule_group_evaluation_due_at(1_060_000), &mut [])
        .await;
    assert_eq!(
        fixture.take_written_samples(),
        [r#"s{i="1"}=1@1050"#, r#"r{i="1"}=NaN@1050"#]
    );

    fixture
        .manager
        .replace_running_rule_groups(Vec::new(), TemplateEnvironment::default())
        .await;
    assert!(fixture.manager.local_group_views().is_empty());
    fixture.manager.shutdown().await;
}
