//! Expands an SLO to recording rules with Sloth's metric and label names.
//!
//! They form one group with its alerts, so that an alert sees the ratios of its own evaluation.

use std::sync::Arc;

use model::Labels;
use promql::{Expr, ParseOptions};

use super::counting::{COUNTED_WINDOW, exact_rates, presence, selector_text};
use super::indicator::{Findings, Indicator, distinct, parse_query};
use super::{HOUR, History, MINUTE, SLO_ID_LABEL, Slo, Texts};
use crate::{Defaults, Group, GroupSpec, RuleFile, RuleScope, RuleSpec};

pub(super) const ERRORS: &str = "slo:sli_errors:rate5m";
pub(super) const EVENTS: &str = "slo:sli_events:rate5m";
/// Identifies the queries that the samples of the same time are from.
pub(super) const REVISION: &str = "slo:sli_revision:hash";
/// Followed by the window.
pub(super) const RATIO: &str = "slo:sli_error:ratio_rate";
pub(super) const ABSENT: &str = "slo:sli_absent:bool";
pub(super) const INVALID: &str = "slo:sli_invalid:info";
pub(super) const SELECTOR_ABSENT: &str = "slo:selector_absent:info";
pub(super) const COVERAGE: &str = "slo:period_coverage:ratio";
pub(super) const SHORT_WINDOWS: [&str; 3] = ["5m", "30m", "1h"];
pub(super) const LONG_WINDOWS: [&str; 4] = ["2h", "6h", "1d", "3d"];

/// A service without a sample in this time has no data, unless its SLO sets another one, ms.
pub(super) const NO_DATA_WINDOW: i64 = 5 * MINUTE;
/// Every evaluation reads this far back to bridge a gap, ms. Longer gaps are left to [`History`].
const MAX_GAP: i64 = HOUR;
/// Counters that are scraped at different times can leave the range of a ratio by this share.
const RATIO_TOLERANCE: f64 = 0.01;

pub(super) fn texts(pairs: &[(&str, &str)]) -> Texts {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// No errors count as zero; without traffic there is no ratio.
fn ratio(errors: &str, total: &str) -> String {
    format!("(({errors}) or 0 * ({total})) / (({total}) > 0)")
}

impl Slo {
    /// The matchers of its own series. Another region may have a local SLO with the id of a global one.
    pub(super) fn matchers(&self, scope: RuleScope) -> String {
        let region = if scope == RuleScope::Local { "" } else { r#", __region__="""# };
        format!("{SLO_ID_LABEL}={:?}{region}", self.id())
    }

    /// Rounded, since 100 - 99.9 is not 0.1 in binary.
    pub(super) fn budget(&self) -> f64 {
        ((100.0 - self.objective) * 1e12).round() / 1e14
    }

    /// A positive hash of its queries that a float holds exactly. It is stored, so it must not depend on the rewrites.
    pub(super) fn revision(&self, options: &ParseOptions) -> Result<u64, String> {
        let mut queries = Labels::empty();
        for (key, template) in self.indicator.queries() {
            queries = queries.with(key, &parse_query(template, "5m", options)?.to_string());
        }
        Ok((queries.hash128() >> 88) as u64 + 1)
    }

    /// Its rules, as in a rule file.
    pub fn rules(&self, scope: RuleScope, options: &ParseOptions) -> Result<GroupSpec, String> {
        let (indicator, findings) = self.indicator.normalized("5m", options)?;
        let mut recorder = Recorder {
            slo: self,
            findings: &findings,
            own: self.matchers(scope),
            revision: self.revision(options)?,
            rules: Vec::new(),
        };
        recorder.record_counts(&indicator, options)?;
        recorder.record_windows(options)?;
        recorder.record_budget();
        recorder.record_constants();
        recorder.record_absence(&indicator);
        recorder.record_validity();

        let mut rules = recorder.rules;
        rules.extend(self.alerting_rules(scope, &findings.inputs));
        Ok(GroupSpec { name: format!("sloth-slo-{}", self.id()), rules, ..GroupSpec::default() })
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
        let history = History::new(self, scope, options)?;
        Ok(Group { slo: Some(Arc::new(history)), ..group }.in_scope(scope))
    }
}

/// Collects the recording rules of an SLO.
struct Recorder<'s> {
    slo: &'s Slo,
    findings: &'s Findings,
    own: String,
    revision: u64,
    rules: Vec<RuleSpec>,
}

impl Recorder<'_> {
    fn record(&mut self, name: &str, expr: String, more: &[(&str, &str)]) {
        let slo = self.slo;
        let mut labels = slo.labels.clone();
        labels.extend(texts(&[
            (SLO_ID_LABEL, &slo.id()),
            ("sloth_service", &slo.service),
            ("sloth_slo", &slo.name),
        ]));
        labels.extend(texts(more));
        self.rules.push(RuleSpec { record: name.to_owned(), expr, labels, ..RuleSpec::default() });
    }

    /// One of its own metrics. Editing the SLO's labels starts new series, which must not start a new budget.
    fn latest(&self, name: &str) -> String {
        let configured: Vec<String> = self.slo.labels.keys().map(|name| golang::quote(name)).collect();
        format!("max without ({}) ({name}{{{}}})", configured.join(", "), self.own)
    }

    fn latest_ratio(&self, window: &str) -> String {
        self.latest(&format!("{RATIO}{window}"))
    }

    /// The same, unless it is from other queries. Their samples are kept, so that an edit can be reverted.
    fn counted(&self, name: &str) -> String {
        format!("({} unless on () {REVISION}{{{}}} != {})", self.latest(name), self.own, self.revision)
    }

    /// Below this, the ratio of the period is impossible.
    fn lowest_ratio(&self) -> f64 {
        -RATIO_TOLERANCE * self.slo.budget()
    }

    fn record_counts(&mut self, indicator: &Indicator<Expr>, options: &ParseOptions) -> Result<(), String> {
        if let Indicator::Events { errors, total } = indicator {
            for (name, query) in [(EVENTS, total), (ERRORS, errors)] {
                let rates = exact_rates(query, MAX_GAP, options)?;
                self.record(name, self.findings.inputs.where_buckets_exist(rates, COUNTED_WINDOW), &[]);
            }
        }
        self.record(REVISION, format!("vector({})", self.revision), &[]);
        Ok(())
    }

    fn record_windows(&mut self, options: &ParseOptions) -> Result<(), String> {
        for window in SHORT_WINDOWS.into_iter().chain(LONG_WINDOWS) {
            let expr = match self.slo.indicator.normalized(window, options)?.0 {
                Indicator::Events { errors, total } => ratio(&errors.to_string(), &total.to_string()),
                Indicator::Ratio(ratio) => format!("({ratio}) < Inf"),
            };
            let window_ms = model::time::parse_duration(window).map_err(|error| error.to_string())?;
            let expr = self.findings.inputs.where_buckets_exist(expr, window_ms);
            self.record(&format!("{RATIO}{window}"), expr, &[("sloth_window", window)]);
        }
        Ok(())
    }

    fn record_budget(&mut self) {
        let period = self.slo.period.window();
        // The subqueries weight each minute equally, however often it was recorded.
        let (of_period, data) = match self.slo.indicator {
            Indicator::Events { .. } => {
                let sum = |name| format!("sum_over_time({}[{period}:1m])", self.counted(name));
                (ratio(&sum(ERRORS), &sum(EVENTS)), self.counted(EVENTS))
            }
            Indicator::Ratio(_) => {
                let ratios = self.counted(&format!("{RATIO}5m"));
                (format!("avg_over_time({ratios}[{period}:1m])"), ratios)
            }
        };
        self.record(&format!("{RATIO}{period}"), of_period, &[("sloth_window", &period)]);
        let hours = self.slo.period.ms() / HOUR;
        self.record(
            COVERAGE,
            format!("count_over_time(group({data})[{period}:1h]) / {hours} or vector(0)"),
            &[],
        );

        let budget = self.slo.budget();
        self.record("slo:current_burn_rate:ratio", format!("{} / {budget}", self.latest_ratio("5m")), &[]);
        // More good events than events must not show as a budget above 100 %.
        let burn_rate = format!("({} >= {}) / {budget}", self.latest_ratio(&period), self.lowest_ratio());
        self.record("slo:period_burn_rate:ratio", burn_rate.clone(), &[]);
        self.record("slo:period_error_budget_remaining:ratio", format!("1 - {burn_rate}"), &[]);
    }

    fn record_constants(&mut self) {
        let budget = self.slo.budget();
        self.record("slo:objective:ratio", format!("vector(1 - {budget})"), &[]);
        self.record("slo:error_budget:ratio", format!("vector({budget})"), &[]);
        self.record("slo:time_period:days", format!("vector({})", self.slo.period.days()), &[]);

        let objective = self.slo.objective.to_string();
        let info = [
            ("sloth_objective", objective.as_str()),
            ("sloth_mode", "isobar"),
            ("sloth_spec", "prometheus/v1"),
        ];
        self.record("sloth_slo_info", "vector(1)".into(), &info);
    }

    /// These read no recorded series, so they hold however long ago the service was last seen.
    fn record_absence(&mut self, indicator: &Indicator<Expr>) {
        let window = self.slo.no_data.as_ref().map_or(NO_DATA_WINDOW, |alert| alert.window);
        if let Some(present) = self.findings.inputs.presence(window, 0) {
            self.record(ABSENT, format!("0 * {present} or vector(1)"), &[]);
        }

        for (key, query) in indicator.queries() {
            for selector in distinct(query.selectors()) {
                let text = selector_text(&selector);
                let Some(present) = presence(&[selector], window, 0) else { continue };
                let labels = [("sloth_query", key), ("sloth_selector", &text)];
                self.record(SELECTOR_ABSENT, format!("vector(1) unless {present}"), &labels);
            }
        }
    }

    fn record_validity(&mut self) {
        let highest = 1.0 + RATIO_TOLERANCE;
        let outside = |window: &str, lowest: f64| {
            let ratio = self.latest_ratio(window);
            format!("{ratio} < {lowest} or {ratio} > {highest}")
        };
        let recent = outside("1h", -RATIO_TOLERANCE);
        let of_period = outside(&self.slo.period.window(), self.lowest_ratio());
        let impossible = format!("group without (sloth_window) ({recent} or {of_period})");
        self.record(INVALID, impossible, &[("sloth_problem", "impossible_ratio")]);

        if matches!(self.slo.indicator, Indicator::Events { .. }) && !self.findings.is_total_filtered {
            let unmatched = format!("group({} > 0 unless {})", self.latest(ERRORS), self.latest(EVENTS));
            self.record(INVALID, unmatched, &[("sloth_problem", "unmatched_errors")]);
        }
    }
}
