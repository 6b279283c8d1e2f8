//! Expands an SLO to recording rules with Sloth's metric and label names.
//!
//! They form one group with its alerts, so that an alert sees the ratios of its own evaluation.

use std::sync::Arc;

use model::Labels;
use model::scope::{REGION_LABEL, SOURCE_REGION_LABEL};
use promql::{Expr, ParseOptions};

use super::counting::{COUNTED_WINDOW, exact_rates, pending_rates, presence, selector_text};
use super::expiry::count_series;
use super::filters::label_list;
use super::indicator::{Findings, Indicator, parse_query};
use super::inputs::Inputs;
use super::operands::OPERAND_LABEL;
use super::{DAY, HOUR, History, MINUTE, SLO_ID_LABEL, Slo, Texts};
use crate::{Defaults, Group, GroupSpec, RuleFile, RuleScope, RuleSpec};

pub(super) const ERRORS: &str = "slo:sli_errors:rate5m";
pub(super) const EVENTS: &str = "slo:sli_events:rate5m";
/// What the next four minutes will add to their sums for the events until now.
pub(super) const PENDING_ERRORS: &str = "slo:sli_errors_pending:rate5m";
pub(super) const PENDING_EVENTS: &str = "slo:sli_events_pending:rate5m";
/// Identifies the queries that the samples of the same time are from.
pub(super) const REVISION: &str = "slo:sli_revision:hash";
/// Followed by the window.
pub(super) const RATIO: &str = "slo:sli_error:ratio_rate";
pub(super) const ABSENT: &str = "slo:sli_absent:bool";
pub(super) const GROUP_ABSENT: &str = "slo:group_absent:info";
pub(super) const INVALID: &str = "slo:sli_invalid:info";
pub(super) const SELECTOR_ABSENT: &str = "slo:selector_absent:info";
pub(super) const SELECTOR_SERIES: &str = "slo:selector_series:count";
pub(super) const COVERAGE: &str = "slo:period_coverage:ratio";
pub(super) const SHORT_WINDOWS: [&str; 3] = ["5m", "30m", "1h"];
pub(super) const LONG_WINDOWS: [&str; 4] = ["2h", "6h", "1d", "3d"];

/// The labels of [`SELECTOR_ABSENT`] and [`SELECTOR_SERIES`].
pub(super) const QUERY_LABEL: &str = "sloth_query";
pub(super) const SELECTOR_LABEL: &str = "sloth_selector";

/// How long a group without data is missed, unless its SLO sets another time, ms. It may have ended for good.
pub(super) const GROUP_TIMEOUT: i64 = DAY;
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
            scope,
            own: self.matchers(scope),
            revision: self.revision(options)?,
            rules: Vec::new(),
        };
        recorder.record_counts(&indicator, options)?;
        recorder.record_windows(options)?;
        recorder.record_budget();
        recorder.record_constants();
        recorder.record_absence();
        recorder.record_selectors();
        recorder.record_validity();

        let alerts = self.alerting_rules(&recorder);
        let mut rules = recorder.rules;
        rules.extend(alerts);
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

/// Collects the recording rules of an SLO, and writes expressions over their series.
pub(super) struct Recorder<'s> {
    slo: &'s Slo,
    findings: &'s Findings,
    scope: RuleScope,
    /// The matchers of its series.
    pub(super) own: String,
    revision: u64,
    rules: Vec<RuleSpec>,
}

impl Recorder<'_> {
    pub(super) fn inputs(&self) -> &Inputs {
        &self.findings.inputs
    }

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

    /// The labels that its series have in addition to those of a group.
    pub(super) fn own_labels(&self) -> String {
        let generated = [SLO_ID_LABEL, "sloth_service", "sloth_slo", "sloth_window"].map(str::to_owned);
        label_list(self.slo.labels.keys().chain(&generated))
    }

    /// `expr`, over its own series or those of the service, with only the labels that its groups are recorded with.
    fn by_group(&self, expr: &str) -> String {
        let own = self.own_labels();
        if self.scope == RuleScope::Local {
            return format!("max without ({own}) ({expr})");
        }
        let renamed =
            format!(r#"label_replace({expr}, "{SOURCE_REGION_LABEL}", "$1", "{REGION_LABEL}", "(.+)")"#);
        format!("max without ({own}, {REGION_LABEL}) ({renamed})")
    }

    /// A series that has a value for each group that is counted.
    fn counted_groups(&self) -> String {
        match self.slo.indicator {
            Indicator::Events { .. } => self.counted(EVENTS),
            Indicator::Ratio(_) => self.counted(&format!("{RATIO}5m")),
        }
    }

    /// The error ratio of a window, from what is recorded. The subqueries weight each minute equally, however often it was.
    fn recorded_ratio(&self, window: &str) -> String {
        if matches!(self.slo.indicator, Indicator::Ratio(_)) {
            return format!("avg_over_time({}[{window}:1m])", self.counted_groups());
        }

        let at_last_minute = |name| format!("last_over_time({}[1m:1m])", self.counted(name));
        let sum = |name, pending| {
            let minutes = format!("sum_over_time({}[{window}:1m])", self.counted(name));
            // The backfill records nothing as pending, so the present takes its place in the first minute.
            let first = format!("{} unless on () {}", self.counted(pending), at_last_minute(PENDING_EVENTS));
            let pending = format!("{} or {first}", at_last_minute(pending));
            let pending = format!(r#"label_replace({pending}, "{OPERAND_LABEL}", "pending", "", "")"#);
            format!("sum without ({OPERAND_LABEL}) ({minutes} or {pending})")
        };
        ratio(&sum(ERRORS, PENDING_ERRORS), &sum(EVENTS, PENDING_EVENTS))
    }

    fn no_data_window(&self) -> i64 {
        self.slo.no_data.as_ref().map_or(NO_DATA_WINDOW, |alert| alert.window)
    }

    /// An expression that is 1 for each group that was counted recently and has no samples in the range. `None` if no group is
    /// ever missed.
    pub(super) fn missing_groups(&self, range_ms: i64, offset_ms: i64) -> Option<String> {
        let timeout = self.slo.no_data.as_ref().map_or(GROUP_TIMEOUT, |alert| alert.group_timeout);
        let reporting = self.inputs().reporting_groups(range_ms, offset_ms).filter(|_| timeout > 0)?;
        let recently = model::time::format_duration(self.no_data_window().saturating_add(timeout));
        let known = self.by_group(&format!("present_over_time({}[{recently}:1m])", self.counted_groups()));
        // A series without labels is from a guard, and no group.
        Some(format!("({known} unless {} unless vector(1))", self.by_group(&reporting)))
    }

    /// Below this, the ratio of the period is impossible.
    fn lowest_ratio(&self) -> f64 {
        -RATIO_TOLERANCE * self.slo.budget()
    }

    fn record_counts(&mut self, indicator: &Indicator<Expr>, options: &ParseOptions) -> Result<(), String> {
        if let Indicator::Events { errors, total } = indicator {
            for (name, pending, query) in [(EVENTS, PENDING_EVENTS, total), (ERRORS, PENDING_ERRORS, errors)]
            {
                let rates = [
                    (name, exact_rates(query, MAX_GAP, options)?),
                    (pending, pending_rates(query, options)?),
                ];
                for (name, rates) in rates {
                    self.record(name, self.inputs().where_buckets_exist(rates, COUNTED_WINDOW), &[]);
                }
            }
        }
        self.record(REVISION, format!("vector({})", self.revision), &[]);
        Ok(())
    }

    fn record_windows(&mut self, options: &ParseOptions) -> Result<(), String> {
        for window in SHORT_WINDOWS.into_iter().chain(LONG_WINDOWS) {
            let of_window = match self.slo.indicator.normalized(window, options)?.0 {
                Indicator::Events { errors, total } => ratio(&errors.to_string(), &total.to_string()),
                Indicator::Ratio(ratio) => format!("({ratio}) < Inf"),
            };
            let window_ms = model::time::parse_duration(window).map_err(|error| error.to_string())?;
            let mut expr = self.inputs().where_buckets_exist(of_window.clone(), window_ms);
            // A window that reaches back to before a bucket existed has the ratio of the time that could be counted.
            if window_ms > COUNTED_WINDOW && !self.inputs().buckets.is_empty() {
                let mut of_counted_time = self.by_group(&self.recorded_ratio(window));
                if self.findings.is_ratio_filtered {
                    of_counted_time = format!("{of_counted_time} and {}", self.by_group(&of_window));
                }
                expr = format!("{} or {of_counted_time}", self.by_group(&expr));
            }
            self.record(&format!("{RATIO}{window}"), expr, &[("sloth_window", window)]);
        }
        Ok(())
    }

    fn record_budget(&mut self) {
        let period = self.slo.period.window();
        self.record(&format!("{RATIO}{period}"), self.recorded_ratio(&period), &[("sloth_window", &period)]);
        let data = self.counted_groups();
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

    fn record_absence(&mut self) {
        // This reads no recorded series, so it holds however long ago the service was last seen.
        if let Some(present) = self.inputs().presence(self.no_data_window(), 0) {
            self.record(ABSENT, format!("0 * {present} or vector(1)"), &[]);
        }
        if let Some(missing) = self.missing_groups(self.no_data_window(), 0) {
            self.record(GROUP_ABSENT, missing, &[]);
        }
    }

    fn record_selectors(&mut self) {
        for (key, selector) in &self.findings.selectors {
            let text = selector_text(selector);
            let labels = [(QUERY_LABEL, *key), (SELECTOR_LABEL, &text)];
            self.record(SELECTOR_SERIES, count_series(&text, COUNTED_WINDOW), &labels);
            if let Some(present) = presence(std::slice::from_ref(selector), self.no_data_window(), 0) {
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

        // Without any data, its own alert says so.
        let with_data = format!("unless on () {ABSENT}{{{}}} == 1", self.own);
        if let Some(lacking) = self.inputs().groups_lacking_buckets() {
            self.record(INVALID, format!("{lacking} {with_data}"), &[("sloth_problem", "missing_bucket")]);
        }
        if !self.findings.absent_subtrahends.is_empty() {
            let errors = match self.slo.indicator {
                Indicator::Events { .. } => self.latest(ERRORS),
                Indicator::Ratio(_) => self.latest_ratio("5m"),
            };
            let absent = self.findings.absent_subtrahends.join(" or ");
            let uncounted = format!("({absent}) unless on () {errors} {with_data}");
            self.record(INVALID, uncounted, &[("sloth_problem", "missing_good_events")]);
        }
    }
}
