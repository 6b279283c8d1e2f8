//! Which inputs `keep_input_for` may delete: never the series of scrapes and rules, and only those whose outputs are stored.

use std::collections::BTreeSet;

use model::time::format_duration;
use model::watermark::Watermark;
use model::{Failure, METRIC_NAME, MatchOp, Matcher, SCRAPE_REPORT_NAMES, TenantId};
use promql::{Expr, ExprKind};

use super::checkpoint::Checkpoint;
use super::store::Store;
use super::{Aggregation, DAY, exact_name, hash_of, may_overlap, output_name_pattern};
use crate::Group;

impl Aggregation {
    /// The selectors of the series that `keep_input_for` applies to, unless a rule records them.
    pub fn expiring_inputs(&self) -> Vec<Vec<Matcher>> {
        let reports = SCRAPE_REPORT_NAMES.join("|");
        let narrowed = |(_, matchers): &(String, Vec<Matcher>)| {
            // By convention only rules, here or in a sender, write names with a colon.
            let recorded =
                if exact_name(matchers).is_some() { output_name_pattern() } else { ".*:.*".to_owned() };
            let others = format!("{reports}|ALERTS|ALERTS_FOR_STATE|{recorded}");
            let narrowed =
                [&matchers[..], &[Matcher::new(METRIC_NAME, MatchOp::NotRegex, others).ok()?]].concat();
            may_overlap(matchers, &narrowed).then_some(narrowed)
        };
        self.selectors.iter().filter_map(narrowed).collect()
    }

    /// Whether it may read or, under a name from relabeling, write a series that `matchers` select.
    pub fn may_use(&self, matchers: &[Matcher]) -> bool {
        !self.output_relabeling.is_empty() || self.inputs().iter().any(|own| may_overlap(own, matchers))
    }

    /// The key of its [`Watermark`] among those of rules in the coordination store.
    pub fn watermark_key(&self, tenant: &TenantId) -> String {
        format!("watermarks/{}", hash_of(&format!("{tenant} {}", self.id())))
    }

    /// Publishes how far inputs may expire. `recorded` are the metrics that the tenant's rules write, and `relabeled` its own.
    pub(super) async fn publish_watermark(
        &self,
        store: &dyn Store,
        tenant: &TenantId,
        checkpoint: &Checkpoint,
        (recorded, relabeled): (&BTreeSet<String>, BTreeSet<String>),
    ) -> Result<(), Failure> {
        let key = self.watermark_key(tenant);
        let stored = store.get(&key)?;
        // The output of a rule stays protected when the rule is removed.
        let mut watermark = stored.as_deref().and_then(Watermark::decode).unwrap_or_default();
        watermark.protected_names.extend(relabeled);
        if self.keep_input_for > 0 {
            let inputs = self.expiring_inputs();
            let may_expire = |name: &&String| {
                let on_name = |matchers: &Vec<Matcher>| {
                    matchers.iter().filter(|m| m.name() == METRIC_NAME).all(|m| m.matches(name))
                };
                inputs.iter().any(on_name)
            };
            watermark.protected_names.extend(recorded.iter().filter(may_expire).cloned());
        }
        // The next sample of a counter needs its previous one.
        let until = checkpoint.first_gap().unwrap_or(i64::MAX).min(checkpoint.settled)
            - self.lookback().max(self.staleness_interval);
        watermark.until = until.div_euclid(DAY) * DAY;

        let bytes = watermark.encode();
        if stored.as_ref() != Some(&bytes) {
            store.change(key, stored, bytes).await?;
        }
        Ok(())
    }
}

impl Checkpoint {
    /// The time from which some inputs have no stored output.
    pub(super) fn first_gap(&self) -> Option<i64> {
        if self.history_until.is_some() {
            return Some(0);
        }
        let first = self
            .buckets
            .iter()
            .find(|bucket| bucket.lacks_outputs() || bucket.range.until <= self.unread_until);
        first.map(|bucket| bucket.range.after)
    }
}

/// Calls `each` with the selectors of an expression, and how far back each reads in ms.
fn visit_selectors(expr: &Expr, outer: i64, each: &mut impl FnMut(&[Matcher], i64)) {
    match &expr.kind {
        ExprKind::Selector(selector) => {
            each(&selector.matchers, outer.saturating_add(selector.modifiers.offset_ms))
        }
        ExprKind::Matrix(matrix) => {
            let own = matrix.range_ms.saturating_add(matrix.selector.modifiers.offset_ms);
            each(&matrix.selector.matchers, outer.saturating_add(own));
        }
        ExprKind::Subquery(subquery) => {
            let own = subquery.range_ms.saturating_add(subquery.modifiers.offset_ms);
            visit_selectors(&subquery.expr, outer.saturating_add(own), each);
        }
        _ => expr.children().into_iter().for_each(|child| visit_selectors(child, outer, each)),
    }
}

/// A warning for each rule that reads the inputs of an aggregation further back than they are kept.
pub fn retention_warnings(groups: &[Group]) -> Vec<String> {
    let mut warnings = Vec::new();
    for entry in groups {
        let Some(spec) = entry.aggregation.as_ref().filter(|spec| spec.keep_input_for > 0) else { continue };
        let inputs = spec.expiring_inputs();
        let readers =
            groups.iter().filter(|group| group.tenant == entry.tenant && group.aggregation.is_none());
        let rules = || readers.clone().flat_map(|group| group.rules.iter().map(move |rule| (group, rule)));
        let recorded: BTreeSet<&str> =
            rules().filter(|(_, rule)| !rule.is_alerting()).map(|(_, rule)| rule.name.as_str()).collect();

        for (group, rule) in rules() {
            let mut furthest = 0;
            visit_selectors(&rule.tree, group.query_offset, &mut |matchers, back| {
                let is_recorded = exact_name(matchers).is_some_and(|name| recorded.contains(name));
                if !is_recorded && inputs.iter().any(|input| may_overlap(input, matchers)) {
                    furthest = furthest.max(back);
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
