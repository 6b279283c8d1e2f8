//! Expands an SLO to recording rules and multi-window burn-rate alerts, with Sloth's metric and label names.
//!
//! They form one group, so that an alert sees the ratios of its own evaluation.

use promql::ast::Extended;
use promql::{Expr, ExprKind, ParseOptions};

use super::{BurnRateAlert, Indicator, MINUTE, PERIOD_DAYS, SLO_ID_LABEL, Slo, Texts, query};
use crate::{Defaults, Group, GroupSpec, RuleFile, RuleScope, RuleSpec};

pub(super) const ERRORS: &str = "slo:sli_errors:rate5m";
pub(super) const EVENTS: &str = "slo:sli_events:rate5m";
/// Followed by the window.
pub(super) const RATIO: &str = "slo:sli_error:ratio_rate";
const SHORT_WINDOWS: [&str; 3] = ["5m", "30m", "1h"];
pub(super) const LONG_WINDOWS: [&str; 4] = ["2h", "6h", "1d", "3d"];

/// A burn rate, and the two windows that must both exceed it.
type Condition = (f64, [&'static str; 2]);

const SEVERITIES: [(&str, [Condition; 2]); 2] = [
    ("page", [(14.4, ["5m", "1h"]), (6.0, ["30m", "6h"])]),
    ("ticket", [(3.0, ["2h", "1d"]), (1.0, ["6h", "3d"])]),
];

fn texts(pairs: &[(&str, &str)]) -> Texts {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// Without extrapolation, consecutive windows count every increment of a counter equally often.
fn anchor(expr: &mut Expr) {
    if let ExprKind::Call(call) = &mut expr.kind
        && matches!(call.function.name, "rate" | "increase")
        && let [Expr { kind: ExprKind::Matrix(matrix), .. }] = &mut call.args[..]
    {
        matrix.selector.extended = Extended::Anchored;
    }
    expr.children_mut().into_iter().for_each(anchor);
}

/// No errors count as zero; without traffic there is no ratio.
fn ratio(errors: &str, total: &str) -> String {
    format!("(({errors}) or 0 * ({total})) / (({total}) > 0)")
}

impl Slo {
    /// The matchers of its own series. Another region may have a local SLO with the id of a global one.
    pub(super) fn selector(id: &str, scope: RuleScope) -> String {
        let region = if scope == RuleScope::Local { "" } else { r#", __region__="""# };
        format!("{{{SLO_ID_LABEL}={id:?}{region}}}")
    }

    /// Rounded, since 100 - 99.9 is not 0.1 in binary.
    fn budget(&self) -> f64 {
        ((100.0 - self.objective) * 1e12).round() / 1e14
    }

    /// Its rules, as in a rule file.
    pub fn rules(&self, scope: RuleScope, options: &ParseOptions) -> Result<GroupSpec, String> {
        let (id, period) = (self.id(), format!("{PERIOD_DAYS}d"));
        let own = Self::selector(&id, scope);
        let mut rules = Vec::new();
        let mut record = |name: &str, expr: String, more: &[(&str, &str)]| {
            let mut labels = self.labels.clone();
            labels.extend(texts(&[
                (SLO_ID_LABEL, &id),
                ("sloth_service", &self.service),
                ("sloth_slo", &self.name),
            ]));
            labels.extend(texts(more));
            rules.push(RuleSpec { record: name.to_owned(), expr, labels, ..RuleSpec::default() });
        };
        // The subquery weights each minute equally, however often it was recorded. Editing the SLO's labels starts new series,
        // which must not start a new budget.
        let configured: Vec<String> = self.labels.keys().map(|name| golang::quote(name)).collect();
        let by_minute =
            |name: &str| format!("max without ({}) ({name}{own})[{period}:1m]", configured.join(", "));
        let of_period = match &self.indicator {
            Indicator::Events { errors, total } => {
                for (name, template) in [(EVENTS, total), (ERRORS, errors)] {
                    let mut expr = query(template, "5m", options)?;
                    anchor(&mut expr);
                    record(name, format!("({expr}) < Inf"), &[]);
                }
                let [errors, total] =
                    [ERRORS, EVENTS].map(|name| format!("sum_over_time({})", by_minute(name)));
                ratio(&errors, &total)
            }
            Indicator::Ratio(_) => format!("avg_over_time({})", by_minute(&format!("{RATIO}5m"))),
        };
        for window in SHORT_WINDOWS.into_iter().chain(LONG_WINDOWS) {
            let text = |template| query(template, window, options).map(|expr| expr.to_string());
            let expr = match &self.indicator {
                Indicator::Events { errors, total } => ratio(&text(errors)?, &text(total)?),
                Indicator::Ratio(template) => format!("({}) < Inf", text(template)?),
            };
            record(&format!("{RATIO}{window}"), expr, &[("sloth_window", window)]);
        }
        record(&format!("{RATIO}{period}"), of_period, &[("sloth_window", &period)]);

        let budget = self.budget();
        let latest = |name: &str| format!("max without ({}) ({name}{own})", configured.join(", "));
        let burn_rate = |window: &str| format!("{} / {budget}", latest(&format!("{RATIO}{window}")));
        record("slo:current_burn_rate:ratio", burn_rate("5m"), &[]);
        record("slo:period_burn_rate:ratio", burn_rate(&period), &[]);
        record("slo:period_error_budget_remaining:ratio", format!("1 - {}", burn_rate(&period)), &[]);
        record("slo:objective:ratio", format!("vector(1 - {budget})"), &[]);
        record("slo:error_budget:ratio", format!("vector({budget})"), &[]);
        record("slo:time_period:days", format!("vector({PERIOD_DAYS})"), &[]);
        let objective = self.objective.to_string();
        let info = [
            ("sloth_objective", objective.as_str()),
            ("sloth_mode", "isobar"),
            ("sloth_spec", "prometheus/v1"),
        ];
        record("sloth_slo_info", "vector(1)".into(), &info);

        let alerts = self.alerts.iter().zip(SEVERITIES);
        rules.extend(
            alerts.filter_map(|(alert, severity)| Some(alert.as_ref()?.rule(severity, &own, budget))),
        );
        Ok(GroupSpec { name: format!("sloth-slo-{id}"), rules, ..GroupSpec::default() })
    }

    /// The group that evaluates and backfills it.
    pub fn group(
        &self,
        file: &str,
        scope: RuleScope,
        mut defaults: Defaults,
        options: &ParseOptions,
    ) -> Result<Group, String> {
        // The sums of the period need samples that are exactly one minute apart.
        if MINUTE % defaults.interval != 0 {
            defaults.interval = MINUTE;
        }
        let rules = RuleFile { groups: vec![self.rules(scope, options)?] };
        let group = Group::all_of(file, &rules, defaults, options)?.swap_remove(0);
        Ok(Group { slo: Some(self.id()), ..group }.in_scope(scope))
    }
}

impl BurnRateAlert {
    fn rule(&self, (severity, conditions): (&str, [Condition; 2]), own: &str, budget: f64) -> RuleSpec {
        let conditions = conditions.map(|(rate, windows)| {
            let exceeds =
                |window| format!("max without (sloth_window) ({RATIO}{window}{own} > {rate} * {budget})");
            format!("({})", windows.map(exceeds).join(" and "))
        });
        let summary =
            "{{ $labels.sloth_service }} is using the error budget of {{ $labels.sloth_slo }} too fast";
        let mut annotations = texts(&[("summary", summary), ("title", &format!("({severity}) {summary}"))]);
        annotations.extend(self.annotations.clone());
        let mut labels = texts(&[("sloth_severity", severity)]);
        labels.extend(self.labels.clone());
        RuleSpec {
            alert: self.name.clone(),
            expr: conditions.join(" or "),
            labels,
            annotations,
            ..RuleSpec::default()
        }
    }
}
