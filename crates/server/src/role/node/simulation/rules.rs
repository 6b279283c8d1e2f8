//! The rules, in the shapes that people use, and the other configuration files.

use serde_json::json;
use testkit::Random;

use super::scenario::Scenario;
use super::services::Transport;
use super::{MINUTE, SECOND, START};

pub(super) const WATCHDOG: &str = "Watchdog";
pub(super) const GROUP_INTERVAL: i64 = 15 * SECOND;
/// The longest time that a write takes while the cluster is healthy.
const WRITE_TIME: i64 = 3 * SECOND;
/// All intervals are multiples of this.
const PERIOD: i64 = 15 * SECOND;

pub(super) struct AlertingRule {
    pub(super) name: &'static str,
    pub(super) expr: String,
    pub(super) for_duration: i64,
    pub(super) keep_firing_for: i64,
}

/// A group of recording rules, and a group of alerting rules that reads their output.
pub(super) struct RuleGroups {
    pub(super) interval: i64,
    pub(super) query_offset: i64,
    /// The name and the expression of each recording rule.
    pub(super) records: Vec<(&'static str, String)>,
    pub(super) alerts: Vec<AlertingRule>,
    pub(super) first_recording_at: i64,
    pub(super) first_alerting_at: i64,
    recording_group: String,
}

fn error_ratio(range: &str) -> String {
    let rate = |filter| format!("sum by (job) (rate(requests_total{filter}[{range}]))");
    format!("{} / {}", rate("{code='500'}"), rate(""))
}

fn first_evaluation_time(group: &str, interval: i64) -> i64 {
    let text = format!("groups: [{{name: {group}}}]");
    let defaults = ruler::Defaults {
        interval,
        query_offset: 0,
    };
    let groups =
        ruler::load_rule_groups_from_text("rules.yml", &text, defaults, &Default::default());
    groups.unwrap()[0].eval_time_at_or_before(START) + interval
}

/// Whether what is written at `time` is stored before any evaluation in step with `evaluation`.
fn is_stored_before(time: i64, evaluation: i64) -> bool {
    (evaluation - time).rem_euclid(PERIOD) > WRITE_TIME
}

impl RuleGroups {
    pub(super) fn new(interval: i64, query_offset: i64, jobs: &[(&str, Transport)]) -> Self {
        let rule = |name, expr: &str, for_duration, keep_firing_for| AlertingRule {
            name,
            expr: expr.to_owned(),
            for_duration,
            keep_firing_for,
        };
        let burn = format!(
            "{} > 0.031 and {} > 0.031",
            error_ratio("1h"),
            error_ratio("2m")
        );
        let mut alerts = vec![
            rule("Down", "up == 0", MINUTE, 0),
            rule("Errors", &(error_ratio("2m") + " > 0.11"), MINUTE, MINUTE),
            rule("Burn", &burn, 0, 0),
            rule("Recorded", "job:errors:ratio > 0.11", 2 * MINUTE, 0),
            rule(
                "RecordedRange",
                "max_over_time(job:errors:ratio[3m]) > 0.31",
                0,
                0,
            ),
        ];
        for (job, transport) in jobs {
            if *transport == Transport::Scrape || transport.is_lossless() {
                alerts.push(rule("Absent", &format!("absent(up{{job='{job}'}})"), 0, 0));
            }
        }

        // In Prometheus too, the result depends on timing if a write and an evaluation coincide.
        let first_alerting_at = first_evaluation_time("alerts", interval);
        let is_apart = |name: &String| {
            is_stored_before(first_evaluation_time(name, interval), first_alerting_at)
        };
        let mut names = (0..100).map(|number| format!("records{number}"));
        let recording_group = names.find(is_apart).unwrap();
        Self {
            interval,
            query_offset,
            records: vec![
                ("job:errors:ratio", error_ratio("2m")),
                (
                    "job:requests:rate",
                    "sum by (job) (rate(requests_total[2m]))".into(),
                ),
                ("all:requests:rate", "sum(job:requests:rate)".into()),
            ],
            alerts,
            first_recording_at: first_evaluation_time(&recording_group, interval),
            first_alerting_at,
            recording_group,
        }
    }

    pub(super) fn read_job(job: &str, transport: Transport) -> bool {
        transport.is_lossless() || transport == Transport::Scrape || job == "mail"
    }

    fn is_between_evaluations(&self, time: i64) -> bool {
        let evaluations = [self.first_recording_at, self.first_alerting_at];
        evaluations.iter().all(|it| is_stored_before(time, *it))
    }

    pub(super) fn random_time_between_evaluations(&self, random: &mut Random) -> i64 {
        let mut times = std::iter::repeat_with(|| START + random.in_range(0..PERIOD));
        times.find(|it| self.is_between_evaluations(*it)).unwrap()
    }

    /// Returns the time of a first sample that is only just stored before the recording rules run.
    pub(super) fn last_time_before_evaluations(&self) -> i64 {
        let times = (1..).map(|step| self.first_recording_at - step * 100);
        let mut times = times.map(|time| START + (time - START).rem_euclid(PERIOD));
        times.find(|it| self.is_between_evaluations(*it)).unwrap()
    }
}

/// Writes the configuration to the current directory.
pub(super) fn write_config_files(scenario: &Scenario) {
    let (rules, ms) = (&scenario.rules, |ms: i64| format!("{ms}ms"));
    let records = rules.records.iter();
    let records = Vec::from_iter(records.map(|(name, expr)| json!({"record": name, "expr": expr})));
    let mut alerts = vec![json!({"alert": WATCHDOG, "expr": "vector(1)"})];
    alerts.extend(rules.alerts.iter().map(|it| {
        json!({"alert": it.name, "expr": it.expr, "for": ms(it.for_duration),
            "keep_firing_for": ms(it.keep_firing_for)})
    }));
    let groups = json!({"groups": [
        {"name": rules.recording_group, "rules": records},
        {"name": "alerts", "rules": alerts},
    ]});

    let mut group_by = vec!["job"];
    group_by.extend(scenario.groups_by_alertname.then_some("alertname"));
    let alertmanager = json!({
        "route": {"receiver": "pager", "group_by": group_by, "group_wait": "5s",
            "group_interval": ms(GROUP_INTERVAL)},
        "receivers": [{"name": "pager", "webhook_configs": [{"url": "http://pager.invalid/"}]}],
    });
    // The job has no targets, because the model of the scraper writes its samples.
    let jobs = Vec::from_iter(
        scenario
            .has(Transport::Scrape)
            .then(|| json!({"job_name": "shop"})),
    );
    let config = json!({
        "global": {"scrape_interval": ms(scenario.scrape_interval),
            "evaluation_interval": ms(rules.interval), "rule_query_offset": ms(rules.query_offset)},
        "scrape_configs": jobs,
        "rule_files": ["rules.yml"],
        "alerting": {"alertmanagers": [{"static_configs": [{"targets": ["external.invalid:9093"]}]}]},
        "isobar": {"alertmanager_file": "alertmanager.yml"},
    });
    for (name, content) in [
        ("rules", groups),
        ("alertmanager", alertmanager),
        ("prometheus", config),
    ] {
        std::fs::write(format!("{name}.yml"), content.to_string()).unwrap();
    }
}
