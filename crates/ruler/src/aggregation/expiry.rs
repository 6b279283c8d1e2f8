//! Decides which input samples of a stream aggregation may be deleted after `keep_input_for`: only
//! those whose outputs are stored, and never scrape report series (such as `up`) or rule outputs.

use std::collections::BTreeSet;

use model::time::format_duration;
use model::watermark::Watermark;
use model::{Failure, METRIC_NAME, MatchOp, Matcher, SCRAPE_REPORT_NAMES, TenantId};
use promql::{Expr, ExprKind};

use super::checkpoint::Checkpoint;
use super::store::AggregationStore;
use super::{
    Aggregation, DAY, aggregation_output_name_regex, exact_metric_name, hex_hash,
    selectors_may_overlap,
};
use crate::Group;

impl Aggregation {
    /// Returns the selectors of the aggregation's input series that expire after `keep_input_for`.
    /// Matching series that a recording rule writes are exempt.
    pub fn selectors_of_expiring_input_series(&self) -> Vec<Vec<Matcher>> {
        let reports = SCRAPE_REPORT_NAMES.join("|");
        let narrowed = |(_, matchers): &(String, Vec<Matcher>)| {
            // By convention, only recording rules, in Isobar or in a sender, write metric names
            // with a colon.
            let recorded = if exact_metric_name(matchers).is_some() {
                aggregation_output_name_regex()
            } else {
                ".*:.*".to_owned()
            };
            let others = format!("{reports}|ALERTS|ALERTS_FOR_STATE|{recorded}");
            let narrowed = [
                &matchers[..],
                &[Matcher::new(METRIC_NAME, MatchOp::NotRegex, others).ok()?],
            ]
            .concat();
            selectors_may_overlap(matchers, &narrowed).then_some(narrowed)
        };
        self.selectors.iter().filter_map(narrowed).collect()
    }

    /// Returns whether the aggregation may read a series that `matchers` select, or write one
    /// through output relabeling.
    pub fn may_read_or_write_series(&self, matchers: &[Matcher]) -> bool {
        !self.output_relabeling.is_empty()
            || self
                .input_selectors()
                .iter()
                .any(|own| selectors_may_overlap(own, matchers))
    }

    /// Returns the key of the aggregation's [`Watermark`] in the ruler's part of the coordination
    /// store.
    pub fn input_expiry_watermark_key(&self, tenant: &TenantId) -> String {
        format!(
            "watermarks/{}",
            hex_hash(&format!("{tenant} {}", self.output_settings_hash()))
        )
    }

    /// Publishes the time up to which the aggregation's input samples may expire. `recorded` are
    /// the metric names that the tenant's rules write, and `relabeled` the names of this
    /// aggregation's relabeled outputs.
    pub(super) async fn publish_input_expiry_watermark(
        &self,
        store: &dyn AggregationStore,
        tenant: &TenantId,
        checkpoint: &Checkpoint,
        (recorded, relabeled): (&BTreeSet<String>, BTreeSet<String>),
    ) -> Result<(), Failure> {
        let key = self.input_expiry_watermark_key(tenant);
        let stored = store.get(&key)?;

        // Metric names that were already exempt from `keep_input_for` stay exempt, so a rule's
        // output is still protected after the rule is removed.
        let mut watermark = stored
            .as_deref()
            .and_then(Watermark::decode)
            .unwrap_or_default();
        watermark.protected_names.extend(relabeled);
        if self.keep_input_for > 0 {
            let inputs = self.selectors_of_expiring_input_series();
            let may_expire = |name: &&String| {
                let on_name = |matchers: &Vec<Matcher>| {
                    matchers
                        .iter()
                        .filter(|m| m.name() == METRIC_NAME)
                        .all(|m| m.matches(name))
                };
                inputs.iter().any(on_name)
            };
            watermark
                .protected_names
                .extend(recorded.iter().filter(may_expire).cloned());
        }

        // Keep a margin of older input samples, because computing a counter's increase needs the
        // sample before the first unaggregated one.
        let until = checkpoint
            .earliest_time_with_missing_output()
            .unwrap_or(i64::MAX)
            .min(checkpoint.settled_until)
            - self.lookback_ms().max(self.staleness_interval);
        watermark.until = until.div_euclid(DAY) * DAY;

        let bytes = watermark.encode();
        if stored.as_ref() != Some(&bytes) {
            store.compare_and_set(key, stored, bytes).await?;
        }
        Ok(())
    }
}

impl Checkpoint {
    /// Returns the earliest time from which the aggregation has input samples without stored
    /// output.
    pub(super) fn earliest_time_with_missing_output(&self) -> Option<i64> {
        if self.history_until.is_some() {
            return Some(0);
        }
        let first = self.buckets.iter().find(|bucket| {
            bucket.has_unaggregated_inputs() || bucket.range.until <= self.unread_until
        });
        first.map(|bucket| bucket.range.after)
    }
}

/// Calls `visit` with each selector of an expression and how far back it reads, in ms.
fn visit_selectors(expr: &Expr, outer_lookback: i64, visit: &mut impl FnMut(&[Matcher], i64)) {
    match &expr.kind {
        ExprKind::Selector(selector) => visit(
            &selector.matchers,
            outer_lookback.saturating_add(selector.modifiers.offset_ms),
        ),
        ExprKind::Matrix(matrix) => {
            let lookback = matrix
                .range_ms
                .saturating_add(matrix.selector.modifiers.offset_ms);
            visit(
                &matrix.selector.matchers,
                outer_lookback.saturating_add(lookback),
            );
        }
        ExprKind::Subquery(subquery) => {
            let lookback = subquery
                .range_ms
                .saturating_add(subquery.modifiers.offset_ms);
            visit_selectors(
                &subquery.expr,
                outer_lookback.saturating_add(lookback),
                visit,
            );
        }
        _ => expr
            .children()
            .into_iter()
            .for_each(|child| visit_selectors(child, outer_lookback, visit)),
    }
}

/// Returns a warning for each rule that reads the inputs of an aggregation further back than they
/// are kept.
pub fn warnings_for_rules_reading_expired_inputs(groups: &[Group]) -> Vec<String> {
    let mut warnings = Vec::new();
    for entry in groups {
        let Some(spec) = entry
            .aggregation
            .as_ref()
            .filter(|spec| spec.keep_input_for > 0)
        else {
            continue;
        };
        let inputs = spec.selectors_of_expiring_input_series();
        let readers = groups
            .iter()
            .filter(|group| group.tenant == entry.tenant && group.aggregation.is_none());
        let rules = || {
            readers
                .clone()
                .flat_map(|group| group.rules.iter().map(move |rule| (group, rule)))
        };
        let recorded: BTreeSet<&str> = rules()
            .filter(|(_, rule)| !rule.is_alerting())
            .map(|(_, rule)| rule.name.as_str())
            .collect();

        for (group, rule) in rules() {
            let mut furthest = 0;
            visit_selectors(&rule.tree, group.query_offset, &mut |matchers, lookback| {
                let is_recorded =
                    exact_metric_name(matchers).is_some_and(|name| recorded.contains(name));
                if !is_recorded
                    && inputs
                        .iter()
                        .any(|input| selectors_may_overlap(input, matchers))
                {
                    furthest = furthest.max(lookback);
                }
            });
            if furthest > spec.keep_input_for {
                warnings.push(format!(
                    "{}: group {:?}, rule {:?} reads {} of series that the aggregation {:?} may keep for only {}; raise its \
                     keep_input_for, or read its outputs",
                    group.file,
                    group.name,
                    rule.name,
                    format_duration(furthest),
                    spec.name,
                    format_duration(spec.keep_input_for)
                ));
            }
        }
    }
    warnings
}
