//! Retention rules for the input series of aggregations. Such a rule expires only samples before
//! the aggregation's [`Watermark`], the time up to which it has processed its input.

use std::collections::BTreeMap;

use model::watermark::Watermark;
use model::{METRIC_NAME, MatchOp, Matcher};
use storage::{SelectorTable, SeriesSelector};

/// For each stream aggregation, by its key in the coordination store, the time up to which it has
/// processed its input.
pub(super) type Watermarks = BTreeMap<String, Watermark>;

pub(super) fn keys_of_aggregations_that_delay_retention(
    selector: &SeriesSelector,
) -> impl Iterator<Item = &str> {
    selector
        .matchers
        .iter()
        .filter_map(Watermark::watermark_key_from_matcher)
}

/// Returns `selector` without the special matchers that hold the keys of aggregation watermarks.
pub(crate) fn selector_without_watermark_matchers(selector: &SeriesSelector) -> SeriesSelector {
    let matchers = selector
        .matchers
        .iter()
        .filter(|matcher| Watermark::watermark_key_from_matcher(matcher).is_none());
    SeriesSelector {
        tenant: selector.tenant.clone(),
        matchers: matchers.cloned().collect(),
    }
}

/// A retention rule that expires only the samples which its aggregations have already processed,
/// according to their watermarks.
pub(super) struct HeldRule {
    pub(super) selector: SeriesSelector,
    /// The retention of the rule in ms.
    pub(super) retention_ms: i64,
    /// The time in ms up to which all of the rule's aggregations have processed their input (their
    /// lowest watermark). Samples from this time on are kept for `fallback_retention_ms`.
    held_from: i64,
    /// The retention that the series would have without this rule, in ms.
    fallback_retention_ms: i64,
}

impl HeldRule {
    /// Returns the timestamp before which this retention rule expires samples. `floor` maps a
    /// retention in ms to its expiry cutoff.
    pub(super) fn oldest_retained_timestamp(&self, floor: impl Fn(i64) -> i64) -> i64 {
        floor(self.retention_ms).min(self.held_from.max(floor(self.fallback_retention_ms)))
    }
}

/// Limits each retention rule in `table` to the samples that its aggregations have processed,
/// according to `watermarks`. The table must end with the default retention.
pub(super) fn limit_retention_rules_by_watermarks(
    table: &SelectorTable,
    watermarks: &Watermarks,
) -> Vec<HeldRule> {
    let held = |(position, (selector, time)): (usize, &(SeriesSelector, i64))| {
        let includes = |later: &SeriesSelector| {
            (later.tenant.is_none() || later.tenant == selector.tenant)
                && later
                    .matchers
                    .iter()
                    .all(|matcher| selector.matchers.contains(matcher))
                && keys_of_aggregations_that_delay_retention(later)
                    .next()
                    .is_none()
        };
        let fallback = table.0[position..]
            .iter()
            .find(|(later, _)| includes(later));
        let mut rule = HeldRule {
            selector: selector_without_watermark_matchers(selector),
            retention_ms: *time,
            held_from: i64::MAX,
            fallback_retention_ms: fallback.map_or(i64::MAX, |(_, time)| *time),
        };

        let unknown = Watermark::default();
        for watermark in keys_of_aggregations_that_delay_retention(selector)
            .map(|key| watermarks.get(key).unwrap_or(&unknown))
        {
            rule.held_from = rule.held_from.min(watermark.until);
            let names = watermark.protected_names.iter();
            rule.selector.matchers.extend(
                names.filter_map(|name| Matcher::new(METRIC_NAME, MatchOp::NotEqual, name).ok()),
            );
        }
        rule
    };
    table.0.iter().enumerate().map(held).collect()
}

#[cfg(test)]
mod tests {
    use model::{Labels, TenantId};
    use storage::SeriesFloors;

    use super::*;

    #[test]
    fn aggregation_inputs_keep_the_default_retention_until_all_aggregations_processed_them() {
        let shop = Matcher::equal("job", "shop");
        let waiting = [
            Some(shop),
            Watermark::matcher_for_watermark_key("a"),
            Watermark::matcher_for_watermark_key("b"),
        ];
        let inputs = SeriesSelector {
            tenant: None,
            matchers: waiting.into_iter().flatten().collect(),
        };
        let table = SelectorTable(vec![(inputs, 1), (SeriesSelector::default(), 15)]);
        let floor = |name: &str, until: &[(&str, i64)]| {
            let watermark = |until: i64| Watermark {
                until,
                protected_names: ["recorded".to_owned()].into(),
            };
            let stored = |until: i64| Watermark::decode(&watermark(until).encode()).unwrap();
            let watermarks = until
                .iter()
                .map(|(key, until)| ((*key).to_owned(), stored(*until)))
                .collect();
            let rules = limit_retention_rules_by_watermarks(&table, &watermarks).into_iter();
            let floors = rules
                .map(|rule| {
                    (
                        rule.selector.clone(),
                        rule.oldest_retained_timestamp(|time| 100 - time),
                    )
                })
                .collect();
            let labels = Labels::from_pairs([(METRIC_NAME, name), ("job", "shop")]).unwrap();
            SeriesFloors(vec![SelectorTable(floors)])
                .retention_floor_for_series(&TenantId::anonymous(), &labels)
        };

        assert_eq!(floor("m", &[]), 85);
        assert_eq!(floor("m", &[("a", 100)]), 85);
        assert_eq!(floor("m", &[("a", 100), ("b", 10)]), 85);
        assert_eq!(floor("m", &[("a", 100), ("b", 90)]), 90);
        assert_eq!(floor("m", &[("a", 100), ("b", 100)]), 99);
        assert_eq!(floor("recorded", &[("a", 100), ("b", 100)]), 85);
    }
}
