//! The alerts of an SLO: multi-window burn rates as in Sloth, missing data, and an invalid
//! indicator.

use super::counting::selector_text;
use super::filters::format_label_list;
use super::rules::{ABSENT, GROUP_ABSENT, INVALID, RATIO, Recorder, string_map_from_pairs};
use super::{AlertSettings, MINUTE, NoDataAlert, SLO_ID_LABEL, Slo, SloPeriod, StringMap};
use crate::RuleSpec;

/// The name of the no-data alert, as in Pyrra.
pub(super) const NO_DATA_ALERT: &str = "SLOMetricAbsent";
const INVALID_ALERT: &str = "SLOIndicatorInvalid";
/// The `for` duration of the [`INVALID_ALERT`] alert, in ms.
const INVALID_ALERT_FOR: i64 = 15 * MINUTE;

/// The range and offset of the check whether a service reports, in ms. With them, a stopped service
/// counts as absent before the shortest burn rate window has too few samples for a rate, and as
/// present again once that window has enough.
pub(super) const REPORTING_RANGE: i64 = 2 * MINUTE;
pub(super) const REPORTING_OFFSET: i64 = MINUTE;

const SEVERITY_LABEL: &str = "sloth_severity";
pub(super) const SEVERITIES: [&str; 2] = ["page", "ticket"];
/// For each alert severity, the pairs of a short and a long window that must both exceed a burn
/// rate threshold.
const WINDOWS: [[[&str; 2]; 2]; 2] = [[["5m", "1h"], ["30m", "6h"]], [["2h", "1d"], ["6h", "3d"]]];

/// The values of the `sloth_problem` label, each with its wording in the alert summary.
const PROBLEMS: [(&str, &str); 4] = [
    ("impossible_ratio", "its error ratio is below 0 or above 1"),
    (
        "unmatched_errors",
        "the labels of its errors match no total",
    ),
    (
        "missing_bucket",
        "some series of its histogram lack the bucket",
    ),
    (
        "missing_good_events",
        "it has traffic, but its good events have no series, which may be an outage",
    ),
];

const SERVICE: &str = "{{ $labels.sloth_service }}";
const NAME: &str = "{{ $labels.sloth_slo }}";

impl SloPeriod {
    /// Returns the burn rate thresholds for [`WINDOWS`]. The values come from Sloth: its built-in
    /// ones for 28 and 30 days, and its example for 7 days.
    fn slo_burn_rate_thresholds(self) -> [[f64; 2]; 2] {
        match self {
            Self::Week => [[13.44, 3.5], [1.4, 0.98]],
            Self::FourWeeks => [[13.44, 5.6], [2.8, 28.0 / 30.0]],
            Self::Month => [[14.4, 6.0], [3.0, 1.0]],
        }
    }
}

/// Escapes `text` as an alert template that expands to exactly `text`.
fn escape_as_template_literal(text: &str) -> String {
    if text.contains("{{") {
        format!("{{{{ {} }}}}", golang::quote_go_string(text))
    } else {
        text.to_owned()
    }
}

impl Slo {
    pub(super) fn alerting_rules(&self, recorder: &Recorder<'_>) -> Vec<RuleSpec> {
        let mut rules: Vec<RuleSpec> = (0..SEVERITIES.len())
            .filter_map(|severity| self.burn_rate_rule(severity, recorder))
            .collect();
        if let Some(alert) = self
            .no_data
            .as_ref()
            .filter(|_| !recorder.analyzed_sli_query_inputs().traffic.is_empty())
        {
            rules.extend(self.build_no_data_alerting_rules(alert, recorder));
        }
        rules.extend(self.build_invalid_sli_alerting_rule(&recorder.slo_matchers));
        rules
    }

    /// Returns a template that prints the labels of the SLO group that the alert is about, each
    /// preceded by a space.
    fn slo_group_labels_template(&self) -> String {
        let configured: String = self
            .labels
            .keys()
            .map(|name| format!(" {}", golang::quote_go_string(name)))
            .collect();
        let is_slo_label = format!(r#"or (match "^(__|sloth_)" $name) (eq $name ""{configured})"#);
        let label = "{{ $name }}={{ $value }}";
        format!(
            "{{{{ range $name, $value := $labels }}}}{{{{ if not ({is_slo_label}) }}}} {label}{{{{ end }}}}{{{{ end }}}}"
        )
    }

    /// Returns the labels and runbook of the SLO's first enabled burn rate alert among
    /// `severities`, for another alert, `name`, that should be routed to the same people.
    fn inherit_alert_labels_and_runbook(
        &self,
        severities: &[usize],
        name: &str,
    ) -> Option<AlertSettings> {
        let (severity, alert) = severities
            .iter()
            .find_map(|&severity| Some((severity, self.alerts[severity].as_ref()?)))?;
        let mut labels = string_map_from_pairs(&[(SEVERITY_LABEL, SEVERITIES[severity])]);
        labels.extend(alert.labels.clone());
        let mut annotations = alert.annotations.clone();
        annotations.retain(|name, _| name.starts_with("runbook"));
        Some(AlertSettings {
            name: name.to_owned(),
            labels,
            annotations,
        })
    }

    /// Builds an alerting rule. `settings` override the default `severity` and `annotations`.
    fn build_alerting_rule(
        &self,
        settings: &AlertSettings,
        severity: &str,
        mut annotations: StringMap,
        expr: String,
    ) -> RuleSpec {
        let url = format!(
            "{{{{ $externalURL }}}}/slos?slo={SLO_ID_LABEL}%3D{}{}",
            self.id(),
            self.link_suffix
        );
        annotations.insert("slo_url".to_owned(), url);
        if !self.description.is_empty() {
            annotations.insert(
                "slo_description".to_owned(),
                escape_as_template_literal(&self.description),
            );
        }
        annotations.extend(settings.annotations.clone());

        let mut labels = string_map_from_pairs(&[(SEVERITY_LABEL, severity)]);
        labels.extend(settings.labels.clone());
        RuleSpec {
            alert: settings.name.clone(),
            expr,
            labels,
            annotations,
            ..RuleSpec::default()
        }
    }

    /// Returns the condition of a burn rate alert. `ratio` returns the error ratio of a window.
    pub(super) fn burn_rate_condition<E>(
        &self,
        severity: usize,
        ratio: impl Fn(&str) -> Result<String, E>,
    ) -> Result<String, E> {
        let budget = self.error_budget();
        let limits = self.period.slo_burn_rate_thresholds()[severity];
        let mut conditions = Vec::new();
        for (limit, [short, long]) in limits.into_iter().zip(WINDOWS[severity]) {
            let exceeds =
                |ratio| format!("max without (sloth_window) ({ratio} > {limit} * {budget})");
            let (short, long) = (exceeds(ratio(short)?), exceeds(ratio(long)?));
            conditions.push(format!("({short} and {long})"));
        }
        Ok(conditions.join(" or "))
    }

    fn burn_rate_rule(&self, severity: usize, recorder: &Recorder<'_>) -> Option<RuleSpec> {
        let slo_matchers = &recorder.slo_matchers;
        let settings = self.alerts[severity].as_ref()?;
        let budget = self.error_budget();
        let Ok(condition) = self.burn_rate_condition::<!>(severity, |window| {
            Ok(format!("{RATIO}{window}{{{slo_matchers}}}"))
        });

        let annotations = burn_rate_annotations(SEVERITIES[severity], budget);
        let mut rule =
            self.build_alerting_rule(settings, SEVERITIES[severity], annotations, condition);
        if self.no_data.is_some() {
            extend_rule_to_keep_firing_without_data(&mut rule, recorder);
        }
        Some(rule)
    }

    /// Returns the SLO's no-data alerting rules: a paging alert if all data is missing, and only a
    /// ticket alert if one label group is missing, because groups such as HTTP routes also vanish
    /// when a service restarts.
    fn build_no_data_alerting_rules(
        &self,
        alert: &NoDataAlert,
        recorder: &Recorder<'_>,
    ) -> Vec<RuleSpec> {
        let slo_matchers = &recorder.slo_matchers;
        let service_absent = format!("{ABSENT}{{{slo_matchers}}} == 1");
        let mut rules =
            vec![self.build_no_data_alerting_rule(alert, &[0, 1], recorder, service_absent)];
        if recorder.analyzed_sli_query_inputs().grouped_query.is_some() {
            let mut rule = self.build_no_data_alerting_rule(alert, &[1], recorder, String::new());
            // Aggregate away the labels that the alerting rule overwrites, because two SLO groups
            // that differ only in those would produce alerts with the same labels.
            rule.expr = format!(
                "max without ({}) ({GROUP_ABSENT}{{{slo_matchers}}})",
                format_label_names_set_by_alert(&rule)
            );
            rules.push(rule);
        }
        rules
    }

    fn build_no_data_alerting_rule(
        &self,
        alert: &NoDataAlert,
        severities: &[usize],
        recorder: &Recorder<'_>,
        expr: String,
    ) -> RuleSpec {
        let inputs = recorder.analyzed_sli_query_inputs();
        let mut settings = alert.settings.clone();
        if let Some(mut inherited) =
            self.inherit_alert_labels_and_runbook(severities, &settings.name)
        {
            inherited.labels.extend(settings.labels);
            inherited.annotations.extend(settings.annotations);
            settings = inherited;
        }

        let selectors = inputs
            .traffic
            .iter()
            .cloned()
            .chain(inputs.histogram_bucket_selectors().flatten());
        let selectors: Vec<String> = selectors.map(|selector| selector_text(&selector)).collect();
        let summary = format!(
            "The SLO {NAME} of {SERVICE}{} has no data: no series matches {}",
            self.slo_group_labels_template(),
            escape_as_template_literal(&selectors.join(" or "))
        );

        let rule = self.build_alerting_rule(
            &settings,
            SEVERITIES[severities[0]],
            string_map_from_pairs(&[("summary", &summary)]),
            expr,
        );
        RuleSpec {
            for_duration: alert.for_duration,
            ..rule
        }
    }

    fn build_invalid_sli_alerting_rule(&self, slo_matchers: &str) -> Option<RuleSpec> {
        let settings = self.inherit_alert_labels_and_runbook(&[1, 0], INVALID_ALERT)?;
        let problem = PROBLEMS
            .map(|(name, text)| {
                format!(r#"{{{{ if eq $labels.sloth_problem "{name}" }}}}{text}{{{{ end }}}}"#)
            })
            .concat();
        let summary = format!(
            "The SLO {NAME} of {SERVICE}{} is invalid: {problem}",
            self.slo_group_labels_template()
        );
        let expr = format!("{INVALID}{{{slo_matchers}}}");
        let rule = self.build_alerting_rule(
            &settings,
            SEVERITIES[1],
            string_map_from_pairs(&[("summary", &summary)]),
            expr,
        );
        Some(RuleSpec {
            for_duration: INVALID_ALERT_FOR,
            ..rule
        })
    }
}

/// Returns the annotations of a burn rate alert. `$value` is the error ratio of the short window,
/// as in Sloth, or 0 while the alert fires without data.
fn burn_rate_annotations(severity: &str, budget: f64) -> StringMap {
    // Alert templates have no arithmetic, so the template runs a PromQL query to divide the error
    // ratio by the error budget.
    let divided = format!(
        r#"{{{{ printf "vector(%g / {budget})" $value | query | first | value | printf "%.1f" }}}}"#
    );
    let burn_rate = |unknown: &str| {
        format!("{{{{ if gt $value 0.0 }}}}{divided}{{{{ else }}}}{unknown}{{{{ end }}}}")
    };

    let headline = format!("{SERVICE} is using the error budget of {NAME} too fast");
    string_map_from_pairs(&[
        ("title", &format!("({severity}) {headline}")),
        (
            "summary",
            &format!(
                "{headline}: burn rate {}",
                burn_rate("unknown, as its metrics have disappeared")
            ),
        ),
        ("burn_rate", &burn_rate("unknown")),
    ])
}

/// Returns the list of label names that an alert sets, except those that it copies from its series.
fn format_label_names_set_by_alert(rule: &RuleSpec) -> String {
    let is_copied =
        |name: &str, text: &str| text.replace(' ', "") == format!("{{{{$labels.{name}}}}}");
    format_label_list(
        rule.labels
            .iter()
            .filter(|(name, text)| !is_copied(name, text))
            .map(|(name, _)| name),
    )
}

/// Extends a burn rate rule to keep firing when a failing service or group stops reporting, which
/// empties its windows.
fn extend_rule_to_keep_firing_without_data(rule: &mut RuleSpec, recorder: &Recorder<'_>) {
    let Some(is_reporting) = recorder
        .analyzed_sli_query_inputs()
        .build_slo_inputs_present_expr(REPORTING_RANGE, REPORTING_OFFSET)
    else {
        return;
    };

    let severity = rule
        .labels
        .get(SEVERITY_LABEL)
        .map(|severity| golang::quote_go_string(severity))
        .unwrap_or_default();
    let name = golang::quote_go_string(&rule.alert);
    let slo_matchers = &recorder.slo_matchers;
    let firing = format!(
        r#"ALERTS{{{slo_matchers}, alertname={name}, alertstate="firing", {SEVERITY_LABEL}={severity}}}"#
    );
    let firing = format!("0 * max without (alertstate) ({firing})");
    let added = format_label_names_set_by_alert(rule);

    let mut keep_firing_expr = format!("{firing} unless on () {is_reporting}");
    if let Some(missing) =
        recorder.expr_for_slo_label_sets_without_data(REPORTING_RANGE, REPORTING_OFFSET)
    {
        let ignored = recorder.slo_label_list();
        keep_firing_expr = format!(
            "{keep_firing_expr} or {firing} and ignoring (alertname, {ignored}, {added}) {missing}"
        );
    }
    rule.expr = format!(
        "{} or ignoring (alertname, {added}) ({keep_firing_expr})",
        rule.expr
    );
}
