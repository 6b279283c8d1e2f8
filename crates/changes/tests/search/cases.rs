//! Single behaviours of a search, on small sets of series.

use std::sync::Arc;

use changes::{Direction, EventKind, Field, Measure, RecordingRule, Relation, Report, Request};
use model::histogram::Span;
use model::seam::fake::MemorySource;
use model::{Histogram, Labels, MatchOp, Matcher};
use query::Config;

use crate::{DAY, MINUTE, START, frontend_over, request_for, search, summary};

/// Series with a sample in each minute. Their values are functions of the minute, which is 0 at the
/// start of the period. NaN is no sample.
#[derive(Default)]
struct Data {
    source: MemorySource,
    days: i64,
}

fn parse(series: &str) -> Labels {
    let pairs = series
        .split(',')
        .map(|it| it.split_once('=').unwrap_or(("__name__", it)));
    Labels::from_pairs(pairs).expect("valid labels")
}

impl Data {
    fn minutes(&self) -> impl Iterator<Item = i64> + use<> {
        (-self.days..=0).flat_map(|day| (-130..=30).map(move |it| day * DAY / MINUTE + it))
    }

    fn gauge(&mut self, series: &str, mut value: impl FnMut(i64) -> f64) {
        let labels = parse(series);
        for (minute, value) in self.minutes().map(|it| (it, value(it))) {
            if !value.is_nan() {
                self.source.push(&labels, START + minute * MINUTE, value);
            }
        }
    }

    /// `rate` is per second.
    fn counter(&mut self, series: &str, rate: impl Fn(i64) -> f64) {
        let mut total = 0.0;
        self.gauge(series, |minute| {
            total += (60.0 * rate(minute)).max(0.0);
            total + 0.0 * rate(minute)
        });
    }

    async fn search(self, request: &Request) -> Report {
        search(&frontend_over(self.source, Config::default()), request).await
    }
}

/// Returns a value that changes ten minutes into the period.
fn step(before: f64, after: f64) -> impl Fn(i64) -> f64 {
    move |minute| if minute <= 10 { before } else { after }
}

fn exprs(report: &Report) -> Vec<&str> {
    report.changes.iter().map(|it| it.expr.as_str()).collect()
}

const ABSENT: f64 = f64::NAN;

#[tokio::test]
async fn errors_are_traced_to_their_route_instance_and_version() {
    let mut data = Data::default();
    for (instance, route) in [("a", "/x"), ("a", "/y"), ("b", "/x"), ("b", "/y")] {
        let series = format!("requests_total,job=pay,instance={instance},route={route}");
        let errors = f64::from((instance, route) == ("b", "/y")) * 4.0;
        data.counter(&format!("{series},code=200"), step(10.0, 10.0 - errors));
        if errors > 0.0 {
            data.counter(&format!("{series},code=500"), step(ABSENT, errors));
        }
    }
    data.gauge("pay_build_info,job=pay,instance=a,version=1", |_| 1.0);
    data.gauge(
        "pay_build_info,job=pay,instance=b,version=1",
        step(1.0, ABSENT),
    );
    data.gauge(
        "pay_build_info,job=pay,instance=b,version=2",
        step(ABSENT, 1.0),
    );
    data.gauge("other,job=unrelated", step(1.0, 100.0));

    let ratio = r#"sum(rate(requests_total{code="500"}[2m])) / sum(rate(requests_total[2m]))"#;
    let report = data
        .search(&request_for(Some(&format!("{ratio} > 0.05"))))
        .await;
    let [change] = &report.changes[..] else {
        panic!("{}", summary(&report));
    };
    let labels = "requests_total,job=pay,instance=b,route=/y,code=500,version=2";
    assert_eq!(change.labels, parse(labels));
    assert_eq!(change.location, ["code", "instance", "route", "version"]);
    assert_eq!((change.before, change.after), (Some(0.0), Some(4.0)));
    assert_eq!(
        (change.direction, change.since),
        (Direction::Appeared, START + 12 * MINUTE)
    );
    assert_eq!(change.similar[0].labels.get("code"), Some("200"));

    let signal = report.signal.unwrap();
    assert_eq!(
        (signal.expr.as_str(), signal.threshold.unwrap().value),
        (ratio, 0.05)
    );
    let events = Vec::from_iter(report.events.iter().map(|it| (it.kind, &it.labels)));
    assert_eq!(
        events,
        [(EventKind::Version, &parse("job=pay,instance=b,version=2"))]
    );
}

#[tokio::test]
async fn replaced_and_added_pods_are_no_news() {
    let mut data = Data::default();
    for (pod, before, after) in [
        ("a", 6.0, 4.0),
        ("b", 6.0, ABSENT),
        ("c", ABSENT, 4.0),
        ("d", ABSENT, 4.0),
    ] {
        let exists = step(0.0 * before, 0.0 * after);
        data.counter(
            &format!("requests_total,job=j,instance={pod}"),
            step(before, after),
        );
        let memory = if before.is_nan() { 20.0 } else { 100.0 };
        data.gauge(&format!("memory_bytes,job=j,instance={pod}"), |it| {
            memory + exists(it)
        });
    }
    let report = data.search(&request_for(None)).await;
    assert!(report.changes.is_empty(), "{}", summary(&report));
    let kinds = Vec::from_iter(report.events.iter().map(|it| it.kind));
    assert_eq!(kinds, [EventKind::Start, EventKind::Start, EventKind::Stop]);
}

#[tokio::test]
async fn series_that_appear_or_vanish_are_news() {
    let mut data = Data::default();
    for instance in ["a", "b"] {
        data.gauge(&format!("up,job=j,instance={instance}"), |_| 1.0);
        let after = if instance == "a" { 5.0 } else { ABSENT };
        data.gauge(
            &format!("pool_size,job=j,instance={instance}"),
            step(5.0, after),
        );
    }
    data.gauge("breaker_open,job=j,instance=a", step(ABSENT, 1.0));
    data.gauge("new_and_zero,job=j,instance=a", step(ABSENT, 0.0));
    data.gauge("first,job=gone", step(3.0, ABSENT));
    data.counter("second_total,job=gone", step(3.0, ABSENT));

    let report = data.search(&request_for(None)).await;
    let mut found = Vec::from_iter(report.changes.iter().map(|it| {
        let labels = it.labels.without_label("__name__");
        (it.direction.as_str(), labels, it.similar.len())
    }));
    found.sort();
    let expected = [
        ("appeared", parse("job=j,instance=a"), 0),
        ("vanished", parse("job=j,instance=b"), 0),
        ("vanished", parse("job=gone"), 1),
    ];
    assert_eq!(found, expected);
}

#[tokio::test]
async fn a_change_of_every_day_is_listed_apart() {
    let mut data = Data {
        days: 2,
        ..Data::default()
    };
    let on_days = |days: i64| {
        move |minute: i64| match (minute + 200).rem_euclid(1440) > 210 && minute > -days * 1440 {
            true => 50.0,
            false => 1.0,
        }
    };
    data.gauge("backup,job=j", on_days(3));
    data.gauge("since_yesterday,job=j", on_days(1));
    let report = data.search(&request_for(Some("backup"))).await;
    assert_eq!(exprs(&report), [r#"avg(since_yesterday{job="j"})"#]);
    assert_eq!(report.daily[0].labels.metric_name(), "backup");
    assert!(report.signal.unwrap().is_daily);
}

#[tokio::test]
async fn a_native_histogram_is_a_distribution() {
    let mut data = Data::default();
    let mut counts = [0.0, 0.0];
    for minute in data.minutes() {
        counts[usize::from(minute > 10)] += 100.0;
        let histogram = Histogram {
            schema: 3,
            count: counts[0] + counts[1],
            sum: counts[0] + 8.0 * counts[1],
            positive_spans: [0, 23].map(|offset| Span { offset, length: 1 }).into(),
            positive_buckets: counts.into(),
            ..Histogram::default()
        };
        let (labels, time) = (parse("duration_seconds,job=j"), START + minute * MINUTE);
        data.source
            .push_histogram(&labels, time, Arc::new(histogram));
    }
    let report = data.search(&request_for(None)).await;
    let expr = r#"histogram_avg(sum(rate(duration_seconds{job="j"}[4m])))"#;
    assert_eq!(exprs(&report), [expr]);
    assert_eq!(report.changes[0].after.map(f64::round), Some(8.0));
}

#[tokio::test]
async fn a_longer_tail_is_found_although_the_mean_stays() {
    let mut data = Data::default();
    for (bound, before, after) in [
        ("0.1", 0.0, 8.0),
        ("1", 10.0, 9.0),
        ("10", 10.0, 10.0),
        ("+Inf", 10.0, 10.0),
    ] {
        data.counter(
            &format!("wait_bucket,job=j,le={bound}"),
            step(before, after),
        );
    }
    data.counter("wait_sum,job=j", |_| 5.0);
    data.counter("wait_count,job=j", |_| 10.0);
    let report = data.search(&request_for(None)).await;
    assert_eq!(report.changes.len(), 1, "{}", summary(&report));
    assert!(matches!(
        report.changes[0].measure,
        Measure::P95 | Measure::Median
    ));
}

#[tokio::test]
async fn by_ranks_the_values_of_a_label() {
    let mut data = Data::default();
    for (zone, after) in [
        ("a", 20.0),
        ("b", 80.0),
        ("c", 10.0),
        ("d", 30.0),
        ("e", 40.0),
    ] {
        data.counter(&format!("calls_total,job=j,zone={zone}"), step(10.0, after));
    }
    data.gauge("without_zone,job=j", step(1.0, 100.0));
    let request = Request {
        by: Some("zone".to_owned()),
        ..request_for(None)
    };
    let report = data.search(&request).await;
    let zones = Vec::from_iter(report.changes.iter().filter_map(|it| it.labels.get("zone")));
    assert_eq!(zones, ["b", "e", "d", "a"]);
}

#[tokio::test]
async fn the_scope_follows_rules_filters_hosts_and_called_jobs() {
    let mut data = Data::default();
    for job in ["pay", "cart"] {
        data.gauge(&format!("slo:ratio,id={job}"), step(0.0, 0.5));
        data.gauge(
            &format!("waiting,job={job},instance={job}1:80,to={job}-db:5432"),
            |_| 1.0,
        );
        data.gauge(&format!("locks,job={job}-db"), step(1.0, 50.0));
        data.gauge(
            &format!("node_load,job=node,instance={job}1:9100"),
            step(1.0, 9.0),
        );
    }
    let rule = |job: &str| RecordingRule {
        name: "slo:ratio".to_owned(),
        labels: parse(&format!("id={job}")),
        expr: format!(r#"sum(waiting{{job="{job}"}})"#),
    };
    let request = Request {
        filter: vec![
            Matcher::equal("id", "pay"),
            Matcher::equal("severity", "page"),
        ],
        recording_rules: vec![rule("pay"), rule("cart")],
        ..request_for(Some("slo:ratio > 0.1"))
    };
    let report = data.search(&request).await;
    let places = Vec::from_iter(report.changes.iter().map(|it| it.labels.clone()));
    let expected = ["locks,job=pay-db", "node_load,job=node,instance=pay1:9100"];
    assert_eq!(places, expected.map(parse));
}

#[tokio::test]
async fn what_was_not_searched_is_reported() {
    let mut data = Data::default();
    data.gauge("small,job=j", step(1.0, 9.0));
    (0..3000).for_each(|id| data.gauge(&format!("large,job=j,path={id}"), |_| 1.0));
    let config = Config {
        max_memory_bytes: 2 << 20,
        ..Config::default()
    };
    let report = search(&frontend_over(data.source, config), &request_for(None)).await;
    assert_eq!((report.changes.len(), report.series), (1, 1));
    assert_eq!(
        report.warnings,
        ["not searched within the memory limit of a query: large"]
    );

    let mut data = Data::default();
    data.gauge("new,job=j", step(ABSENT, 1.0));
    let report = data.search(&request_for(Some("missing"))).await;
    assert!(report.changes.is_empty());
    assert!(report.warnings[0].contains("no values") && report.warnings[1].contains("baseline"));
}

#[tokio::test]
async fn ignored_parts_of_a_query_are_reported() {
    let terms =
        |count, operator| Vec::from_iter((0..count).map(|n| format!("m{n}"))).join(operator);
    let conditions = terms(7, " > 1 or ") + " > 1";
    for (query, recorded, warning) in [
        (&*conditions, "m0", "only the first 6 conditions"),
        (
            "recorded",
            &terms(101, " + "),
            "only the first 100 selectors",
        ),
        ("recorded", "m0 +", "rule recorded was not followed"),
    ] {
        let mut data = Data::default();
        data.gauge("m0,job=j", step(1.0, 9.0));
        let request = Request {
            recording_rules: vec![RecordingRule {
                name: "recorded".to_owned(),
                labels: Labels::empty(),
                expr: recorded.to_owned(),
            }],
            ..request_for(Some(query))
        };
        let warnings = data.search(&request).await.warnings;
        assert!(warnings.join("").contains(warning), "{warnings:?}");
    }
}

#[tokio::test]
async fn a_restart_does_not_excuse_what_the_signal_shows() {
    let mut data = Data::default();
    let restarted_at = (START + 10 * MINUTE) as f64 / 1000.0;
    data.gauge(
        "process_start_time_seconds,job=j,instance=a",
        step(1.0, restarted_at),
    );
    data.gauge("hit_ratio,job=j,instance=a", step(0.9, 0.1));
    data.gauge("heap_bytes,job=j,instance=a", step(900.0, 100.0));
    let report = data.search(&request_for(Some("hit_ratio < 0.5"))).await;
    assert_eq!(exprs(&report), [r#"avg(hit_ratio{job="j"})"#]);
}

#[tokio::test]
async fn the_side_of_a_condition_that_moved_is_the_signal() {
    for (query, signal, changed) in [
        ("wanted != ready", "ready", "avg(ready"),
        (
            "wanted > ready and changes(wanted[5m]) == 0",
            "ready",
            "avg(ready",
        ),
        ("wanted > 1 and ready < 5", "ready", "avg(ready"),
        (
            "rate(untyped[5m]) > 1",
            "rate(untyped[5m])",
            "sum(rate(untyped",
        ),
    ] {
        let mut data = Data::default();
        data.gauge("wanted,job=j", |_| 5.0);
        data.gauge("ready,job=j", step(5.0, 4.0));
        data.counter("untyped,job=k", step(0.1, 10.0));
        let report = data.search(&request_for(Some(query))).await;
        assert!(
            exprs(&report)[0].starts_with(changed),
            "{}",
            summary(&report)
        );
        let found = report.signal.unwrap();
        assert_eq!((found.expr.as_str(), found.meets_condition), (signal, true));
    }
}

#[tokio::test]
async fn an_alert_of_one_cluster_is_explained_with_its_series() {
    let mut data = Data::default();
    data.gauge("lag,job=j,cluster=eu", step(1.0, 900.0));
    data.gauge("lag,job=j,cluster=us", step(1.0, 20.0));
    data.gauge("lag,job=j", |_| 0.0);
    let request = Request {
        filter: vec![Matcher::equal("cluster", "us")],
        ..request_for(Some("sum by (job) (lag) > 10"))
    };
    let report = data.search(&request).await;
    assert_eq!(exprs(&report), [r#"avg(lag{cluster="us", job="j"})"#]);
}

#[tokio::test]
async fn an_expression_selects_only_the_changed_series() {
    let mut data = Data::default();
    data.counter("cpu_total,job=j,container=app", |_| 1.0);
    for route in ["/a", "/b", "/c"] {
        data.counter(&format!("cpu_total,job=j,route={route}"), step(1.0, 9.0));
    }
    let report = data.search(&request_for(None)).await;
    assert_eq!(
        exprs(&report),
        [r#"sum(rate(cpu_total{job="j", container=""}[4m]))"#]
    );
}

#[tokio::test]
async fn a_brief_outage_is_news() {
    let mut data = Data::default();
    data.gauge("up,job=j", |minute| f64::from(!(10..14).contains(&minute)));
    let report = data.search(&request_for(None)).await;
    assert_eq!(report.changes[0].until, Some(START + 13 * MINUTE));
}

#[tokio::test]
async fn missing_data_is_no_quiet_period() {
    for (minutes, query, warning) in [
        (-130..-50, None, "no series has samples in the period"),
        (-3..31, None, "the baseline has too few samples"),
        (-130..31, Some("up == 0"), "met during the baseline too"),
    ] {
        let mut data = Data::default();
        data.gauge(
            "up,job=j",
            |it| if minutes.contains(&it) { 0.0 } else { ABSENT },
        );
        let warnings = data.search(&request_for(query)).await.warnings;
        assert!(warnings.join("").contains(warning), "{warnings:?}");
    }
}

#[tokio::test]
async fn the_origin_of_an_alert_also_restricts_absent_and_the_inputs_of_rules() {
    for query in ["sum by (job) (job:lag) > 10", "absent(ready == 1)"] {
        let mut data = Data::default();
        for (cluster, lag, ready) in [("eu", 900.0, 1.0), ("us", 20.0, 0.0)] {
            data.gauge(&format!("lag,job=j,cluster={cluster}"), step(1.0, lag));
            data.gauge(&format!("job:lag,job=j,cluster={cluster}"), step(1.0, lag));
            data.gauge(&format!("ready,job=j,cluster={cluster}"), step(1.0, ready));
        }
        let request = Request {
            filter: vec![Matcher::equal("cluster", "us")],
            recording_rules: vec![RecordingRule {
                name: "job:lag".to_owned(),
                labels: Labels::empty(),
                expr: "lag".to_owned(),
            }],
            ..request_for(Some(query))
        };
        let report = data.search(&request).await;
        let clusters = Vec::from_iter(report.changes.iter().map(|it| it.labels.get("cluster")));
        let is_only_us = clusters.len() >= 2 && clusters.iter().all(|it| *it == Some("us"));
        assert!(is_only_us, "{query}{}", summary(&report));
    }
}

#[tokio::test]
async fn an_environment_that_only_target_info_names_is_kept_apart() {
    let mut data = Data::default();
    for (environment, errors) in [("production", 5.0), ("staging", 50.0)] {
        let target = format!("job=shop,instance={environment}-1");
        let attribute = format!("deployment_environment_name={environment}");
        data.gauge(&format!("target_info,{target},{attribute}"), |_| 1.0);
        data.counter(&format!("errors_total,{target}"), step(1.0, errors));
    }
    let production = r#"target_info{deployment_environment_name="production"}"#;
    let query = format!("sum(rate(errors_total[2m]) * on (job, instance) {production}) > 2");
    let report = data.search(&request_for(Some(&query))).await;
    let [expr] = exprs(&report)[..] else {
        panic!("{}", summary(&report));
    };
    assert!(expr.contains(r#"instance="production-1""#), "{expr}");
    assert_eq!(report.subject.get(Field::Environment), "production");
}

#[tokio::test]
async fn a_twin_without_the_label_is_never_the_alerts_own() {
    for label in ["cluster", "region", "env"] {
        for metrics in 0..16 {
            // Each of the two targets has or lacks each of these metrics.
            let has = |bit: usize| metrics & 1 << bit != 0;
            let mut data = Data::default();
            let own = format!("job=shop,instance=web:80,{label}=prod");
            let twin = "job=shop,instance=web:80";
            for (bit, series) in [
                format!("up,{own}"),
                format!("up,{twin}"),
                format!("target_info,{own}"),
                format!("target_info,{twin}"),
            ]
            .iter()
            .enumerate()
            {
                if has(bit) {
                    data.gauge(series, |_| 1.0);
                }
            }
            data.counter(&format!("errors_total,{own}"), step(1.0, 5.0));
            data.gauge(&format!("twin_waiting,{twin}"), step(1.0, 50.0));
            let query = format!(r#"sum(rate(errors_total{{{label}="prod"}}[2m])) > 2"#);
            let report = data.search(&request_for(Some(&query))).await;

            // With these samples, there may as well be one target, of which some metrics have the label.
            let may_be_one_target = !has(0) && !has(3) && (has(1) || has(2));
            let is_listed = exprs(&report).iter().any(|it| it.contains("twin_waiting"));
            let case = format!("{label}, {metrics:04b}");
            assert_eq!(is_listed, may_be_one_target, "{case}{}", summary(&report));
        }
    }
}

#[tokio::test]
async fn a_fallback_without_labels_does_not_replace_the_signal() {
    let regex = Matcher::new("queue", MatchOp::Regex, "a|b").unwrap();
    for matcher in [Matcher::equal("queue", "a"), regex] {
        let mut data = Data::default();
        data.gauge("waiting,job=w,queue=a", step(1.0, 50.0));
        let request = Request {
            filter: vec![matcher],
            ..request_for(Some("waiting or vector(0)"))
        };
        let signal = data.search(&request).await.signal.unwrap();
        assert_eq!(signal.labels.get("queue"), Some("a"));
    }
}

#[tokio::test]
async fn a_slow_callee_precedes_the_services_that_wait_for_it() {
    let mut data = Data::default();
    for (job, callee, before) in [
        ("web", "http://cart.shop.svc/items", 0.01),
        ("cart", "outbound|5432||db.shop.svc", 0.1),
        ("db", "", 0.5),
    ] {
        let after = before + 1.0;
        data.counter(
            &format!("duration_seconds_sum,job={job}"),
            step(10.0 * before, 10.0 * after),
        );
        data.counter(&format!("duration_seconds_count,job={job}"), |_| 10.0);
        data.gauge(&format!("connections,job={job},peer={callee}"), |_| 1.0);
    }
    let query = r#"rate(duration_seconds_sum{job="web"}[2m]) > 5"#;
    let report = data.search(&request_for(Some(query))).await;
    let order = report
        .changes
        .iter()
        .map(|it| (it.entity.get(Field::Job), it.relation));
    let (own, dependency) = (Relation::Own, Relation::Dependency);
    assert_eq!(
        Vec::from_iter(order),
        [("db", dependency), ("cart", dependency), ("web", own)]
    );
}

#[tokio::test]
async fn a_trend_has_its_time_left_and_names_the_missing_sources() {
    let mut data = Data::default();
    data.gauge("free,job=j,namespace=shop", |minute| 90.0 - minute as f64);
    let report = data.search(&request_for(Some("free < 70"))).await;
    let (limit, time) = report.signal.unwrap().trend.unwrap().reaches.unwrap();
    assert_eq!((limit, (time - START + 500) / 1000), (0.0, 90 * 60));
    assert!(report.missing_sources.iter().any(|it| it.shows == "images"));
}

#[tokio::test]
async fn more_requests_and_the_workload_that_fills_a_node_are_facts() {
    let mut data = Data::default();
    data.counter("http_requests_total,job=web", step(60.0, 180.0));
    let report = data
        .search(&request_for(Some("rate(http_requests_total[2m])")))
        .await;
    assert_eq!(report.facts[0].text, "requests rose from 60/s to 180/s");

    let mut data = Data::default();
    let gib = f64::from(1 << 30);
    data.gauge("node_memory_used,job=node,node=a", step(3.0, 11.0));
    for (pod, after) in [
        ("export-6d4f7b9c8-x7k2p", 9.0),
        ("web-85c9b7d64-m3n4q", 1.5),
    ] {
        let labels = format!("job=kubelet,node=a,namespace=shop,pod={pod},container=app");
        data.gauge(
            &format!("container_memory_working_set_bytes,{labels}"),
            step(gib, after * gib),
        );
    }
    let report = data
        .search(&request_for(Some("node_memory_used > 10")))
        .await;
    let facts = Vec::from_iter(report.facts.iter().map(|it| (&*it.name, &*it.text)));
    assert_eq!(
        facts,
        [("a", "memory use of shop/export rose from 1 GiB to 9 GiB")]
    );
}

#[tokio::test]
async fn targets_that_the_rule_excludes_by_any_label_are_not_its_own() {
    let mut data = Data::default();
    for (stage, after) in [("prod", 5.0), ("test", 500.0)] {
        data.gauge(&format!("up,job=j,instance={stage}1,stage={stage}"), |_| {
            1.0
        });
        data.gauge(
            &format!("waiting,job=j,instance={stage}1,stage={stage}"),
            step(1.0, 2.0 * after),
        );
        data.gauge(
            &format!("errors,job=j,instance={stage}1,stage={stage}"),
            step(1.0, after),
        );
    }
    let report = data
        .search(&request_for(Some(r#"errors{stage="prod"} > 2"#)))
        .await;
    let stages = Vec::from_iter(report.changes.iter().map(|it| it.labels.get("stage")));
    assert!(
        !stages.is_empty() && !stages.contains(&Some("test")),
        "{}",
        summary(&report)
    );
}
