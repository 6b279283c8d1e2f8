//! Rule metrics, named as in Prometheus.

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The label set of the metrics that are reported per rule group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct GroupLabel {
    /// The value of the `rule_group` label: `FILE;NAME`, prefixed with `TENANT/` unless the tenant
    /// is anonymous.
    pub(crate) rule_group: String,
}

type FloatGauge = Gauge<f64, AtomicU64>;

/// Handles to all rule metrics. Clones share the same metrics.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    pub(crate) evaluations: Family<GroupLabel, Counter>,
    pub(crate) failures: Family<GroupLabel, Counter>,
    pub(crate) iterations: Family<GroupLabel, Counter>,
    pub(crate) missed: Family<GroupLabel, Counter>,
    pub(crate) late_inputs: Family<GroupLabel, Counter>,
    pub(crate) ignored_inputs: Family<GroupLabel, Counter>,
    pub(crate) skipped_first_values: Family<GroupLabel, Counter>,
    pub(crate) revised_outputs: Family<GroupLabel, Counter>,
    pub(crate) retained_days: Family<GroupLabel, Gauge>,
    pub(crate) unconfirmed_alerts: Family<GroupLabel, Gauge>,
    pub(crate) held_rules: Family<GroupLabel, Gauge>,
    pub(crate) interval: Family<GroupLabel, FloatGauge>,
    pub(crate) last_evaluation: Family<GroupLabel, FloatGauge>,
    pub(crate) last_duration: Family<GroupLabel, FloatGauge>,
    pub(crate) rules: Family<GroupLabel, Gauge>,
    pub(crate) samples: Family<GroupLabel, Gauge>,
    pub(crate) duration: Histogram,
    pub(crate) retries: Counter,
    pub(crate) renewed: Counter,
    pub(crate) withheld: Counter,
    pub(crate) failed_adoptions: Counter,
    pub(crate) filled: Counter,
    pub(crate) unfilled: Counter,
    pub(crate) backfill_failures: Counter,
}

impl Metrics {
    /// Creates the rule evaluation metrics and registers them in `registry`.
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            evaluations: Family::default(),
            failures: Family::default(),
            iterations: Family::default(),
            missed: Family::default(),
            late_inputs: Family::default(),
            ignored_inputs: Family::default(),
            skipped_first_values: Family::default(),
            revised_outputs: Family::default(),
            retained_days: Family::default(),
            unconfirmed_alerts: Family::default(),
            held_rules: Family::default(),
            interval: Family::default(),
            last_evaluation: Family::default(),
            last_duration: Family::default(),
            rules: Family::default(),
            samples: Family::default(),
            duration: Histogram::new([0.01, 0.1, 1.0, 10.0]),
            retries: Counter::default(),
            renewed: Counter::default(),
            withheld: Counter::default(),
            failed_adoptions: Counter::default(),
            filled: Counter::default(),
            unfilled: Counter::default(),
            backfill_failures: Counter::default(),
        };

        registry.register(
            "isobar_slo_backfill_failures",
            "Failed attempts to backfill a time range of an SLO",
            metrics.backfill_failures.clone(),
        );

        let counters = [
            (
                "prometheus_rule_evaluations",
                "The total number of rule evaluations",
                &metrics.evaluations,
            ),
            (
                "prometheus_rule_evaluation_failures",
                "The total number of rule evaluation failures",
                &metrics.failures,
            ),
            (
                "prometheus_rule_group_iterations",
                "The total number of scheduled rule group evaluations, whether executed or missed",
                &metrics.iterations,
            ),
            (
                "prometheus_rule_group_iterations_missed",
                "The total number of rule group evaluations missed due to slow rule group evaluation",
                &metrics.missed,
            ),
            (
                "isobar_aggregation_late_samples",
                "Input samples that arrived too late for an aggregation",
                &metrics.late_inputs,
            ),
            (
                "isobar_aggregation_ignored_samples",
                "Input samples that are not finite or have the wrong type for an aggregation",
                &metrics.ignored_inputs,
            ),
            (
                "isobar_aggregation_skipped_first_values",
                "First values of counters that an aggregation left out because the counter seems older than its series",
                &metrics.skipped_first_values,
            ),
            (
                "isobar_aggregation_revised_series",
                "Output series whose samples were replaced because inputs arrived after their interval",
                &metrics.revised_outputs,
            ),
        ];
        for (name, help, family) in counters {
            registry.register(name, help, family.clone());
        }

        let gauges = [
            (
                "prometheus_rule_group_interval_seconds",
                "The interval of a rule group",
                &metrics.interval,
            ),
            (
                "prometheus_rule_group_last_evaluation_timestamp_seconds",
                "The timestamp of the last rule group evaluation in seconds",
                &metrics.last_evaluation,
            ),
            (
                "prometheus_rule_group_last_duration_seconds",
                "The duration of the last rule group evaluation",
                &metrics.last_duration,
            ),
        ];
        for (name, help, family) in gauges {
            registry.register(name, help, family.clone());
        }

        registry.register(
            "isobar_aggregation_retained_days",
            "Days of inputs that are kept beyond keep_input_for because some of them have no stored output",
            metrics.retained_days.clone(),
        );
        registry.register(
            "isobar_rule_unconfirmed_alerts",
            "Global alerts that keep their state because a region that they depend on is missing",
            metrics.unconfirmed_alerts.clone(),
        );

        registry.register(
            "prometheus_rule_group_rules",
            "The number of rules",
            metrics.rules.clone(),
        );
        registry.register(
            "prometheus_rule_group_last_evaluation_samples",
            "The number of samples returned during the last rule group evaluation",
            metrics.samples.clone(),
        );
        registry.register(
            "prometheus_rule_evaluation_duration_histogram_seconds",
            "The duration for a rule to execute",
            metrics.duration.clone(),
        );

        registry.register(
            "isobar_rule_query_retries",
            "Rule queries that were retried within their interval because some data was unavailable",
            metrics.retries.clone(),
        );
        registry.register(
            "isobar_rule_alerts_renewed",
            "Firing alerts that were resent unchanged because their rule could not be evaluated",
            metrics.renewed.clone(),
        );
        registry.register(
            "isobar_rule_alerts_withheld",
            "Updates of firing alerts that were not sent after an outage, because a later evaluation has to confirm them",
            metrics.withheld.clone(),
        );
        registry.register(
            "isobar_rule_adoption_failures",
            "Failed reads of ALERTS_FOR_STATE for new rules, whose alerts then start as pending",
            metrics.failed_adoptions.clone(),
        );
        registry.register(
            "isobar_rule_held_rules",
            "Rules with results that are held because samples are missing after an outage",
            metrics.held_rules.clone(),
        );
        registry.register(
            "isobar_rule_filled_samples",
            "Samples that recording rules wrote into the gap of an outage",
            metrics.filled.clone(),
        );
        registry.register("isobar_rule_unfilled_evaluations", "Evaluations of recording rules in the gap of an outage that failed or were too old to be filled", metrics.unfilled.clone());

        metrics
    }

    /// Removes all Prometheus metrics about one rule group.
    pub(crate) fn remove_group_metrics(&self, label: &GroupLabel) {
        for family in [
            &self.evaluations,
            &self.failures,
            &self.iterations,
            &self.missed,
            &self.late_inputs,
            &self.ignored_inputs,
            &self.skipped_first_values,
            &self.revised_outputs,
        ] {
            family.remove(label);
        }
        for family in [&self.interval, &self.last_evaluation, &self.last_duration] {
            family.remove(label);
        }
        self.retained_days.remove(label);
        self.unconfirmed_alerts.remove(label);
        self.held_rules.remove(label);
        self.rules.remove(label);
        self.samples.remove(label);
    }
}
