//! The retention rules in force. Rules that were replaced keep their samples for the retention
//! delay, so a change applies at once where it keeps more, and after the delay where it keeps less.

use std::collections::BTreeSet;

use model::Matcher;
use storage::{SelectorTable, SeriesFloors, SeriesSelector};

use super::retention_watermarks::{self, HeldRule, Watermarks};

/// The current retention rules, and the replaced ones that still apply until the retention delay is
/// over. Times are in ms. In the methods, a `default` retention of 0 means forever.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RetentionRules {
    pub(super) current: SelectorTable,
    /// The replaced rule tables, oldest first, each with the monotonic time since it was replaced.
    replaced: Vec<(SelectorTable, i64)>,
}

/// Returns the matcher that marks a rule as a minimum retention. No series has this label.
fn minimum_retention_marker_matcher() -> Matcher {
    Matcher::equal("__retention__", "minimum")
}

/// Returns a retention rule that keeps the series of `selector` for at least `time` ms and shortens
/// no retention, whatever its position in the rule table.
pub fn new_minimum_retention_rule(
    mut selector: SeriesSelector,
    time: i64,
) -> (SeriesSelector, i64) {
    selector.matchers.push(minimum_retention_marker_matcher());
    (selector, time)
}

/// Returns a selector for the series that both a retention rule and a minimum retention rule
/// select, or `None` if they name different tenants.
fn intersect_retention_selectors(
    rule: &SeriesSelector,
    minimum: &SeriesSelector,
) -> Option<SeriesSelector> {
    if rule
        .tenant
        .as_ref()
        .zip(minimum.tenant.as_ref())
        .is_some_and(|(one, other)| one != other)
    {
        return None;
    }
    let marker = minimum_retention_marker_matcher();
    let matchers = rule
        .matchers
        .iter()
        .chain(&minimum.matchers)
        .filter(|matcher| **matcher != marker);
    let tenant = rule.tenant.clone().or_else(|| minimum.tenant.clone());
    Some(SeriesSelector {
        tenant,
        matchers: matchers.cloned().collect(),
    })
}

/// Returns the retention rules in the order in which they apply, ending with the default. Each
/// minimum retention becomes an exception that precedes every rule with a shorter retention.
pub(crate) fn expand_retention_rules(
    rules: &SelectorTable,
    default: i64,
) -> Vec<(SeriesSelector, i64)> {
    let default = (
        SeriesSelector::default(),
        if default == 0 { i64::MAX } else { default },
    );
    let marker = minimum_retention_marker_matcher();
    let (minimums, plain): (Vec<_>, Vec<_>) = rules
        .0
        .iter()
        .cloned()
        .partition(|(selector, _)| selector.matchers.contains(&marker));

    let mut rows = Vec::new();
    for (selector, time) in plain.into_iter().chain([default]) {
        // A retention rule for the input series of an aggregation needs no exceptions for minimum
        // retentions, because it already excludes the output series of recording rules.
        if retention_watermarks::keys_of_aggregations_that_delay_retention(&selector)
            .next()
            .is_none()
        {
            let longer = minimums
                .iter()
                .filter(|(_, minimum_time)| *minimum_time > time);
            rows.extend(longer.filter_map(|(minimum, minimum_time)| {
                Some((
                    intersect_retention_selectors(&selector, minimum)?,
                    *minimum_time,
                ))
            }));
        }
        rows.push((selector, time));
    }
    rows
}

/// Returns the shortest retention that the `new` retention rules may give a series that the `old`
/// rules keep for longer, or `None` if no series' retention is shortened.
fn shortest_retention_reduced_by_rule_change(
    old: &SelectorTable,
    new: &SelectorTable,
    default: i64,
) -> Option<i64> {
    let old = expand_retention_rules(old, default);
    let new = expand_retention_rules(new, default);
    let contains = |rows: &[(SeriesSelector, i64)], selector: &SeriesSelector| {
        rows.iter().any(|row| row.0 == *selector)
    };
    // Whether a series can be governed by retention rule `from` of the old list and by rule `to` of
    // the new list. The first matching rule applies, so this is impossible if the selector of one
    // rule precedes the other rule in that rule's list.
    let may_move = |from: usize, to: usize| {
        let tenants = old[from].0.tenant.as_ref().zip(new[to].0.tenant.as_ref());
        tenants.is_none_or(|(a, b)| a == b)
            && !contains(&new[..to], &old[from].0)
            && !contains(&old[..from], &new[to].0)
    };
    let is_shorter =
        |to: &usize| (0..old.len()).any(|from| old[from].1 > new[*to].1 && may_move(from, *to));
    (0..new.len()).filter(is_shorter).map(|to| new[to].1).min()
}

impl RetentionRules {
    pub(super) fn current_and_replaced_retention_rules(
        &self,
    ) -> impl Iterator<Item = &SelectorTable> {
        [&self.current]
            .into_iter()
            .chain(self.replaced.iter().map(|(rules, _)| rules))
    }

    /// Switches to the `requested` rules, if the nodes agree on any, and drops replaced rules whose
    /// delay is over. `elapsed` is the time since the last call in ms.
    pub(super) fn switch_to_requested_retention_rules(
        &mut self,
        requested: Option<SelectorTable>,
        default: i64,
        delay: i64,
        elapsed: i64,
    ) {
        self.replaced
            .iter_mut()
            .for_each(|(_, waited)| *waited = waited.saturating_add(elapsed));
        if let Some(requested) = requested.filter(|requested| *requested != self.current) {
            self.replaced
                .push((std::mem::replace(&mut self.current, requested), 0));
        }
        self.replaced.retain(|(old, waited)| {
            *waited < delay
                && shortest_retention_reduced_by_rule_change(old, &self.current, default).is_some()
        });
    }

    /// Returns the shortest retention that a pending change of the rules gives any series, and how
    /// long the oldest change has been pending, both in ms.
    pub(super) fn pending_retention_reduction(&self, default: i64) -> Option<(i64, i64)> {
        let shortest = self
            .replaced
            .iter()
            .filter_map(|(old, _)| {
                shortest_retention_reduced_by_rule_change(old, &self.current, default)
            })
            .min()?;
        Some((shortest, self.replaced.first()?.1))
    }

    /// Returns the longest retention of any series in ms; 0 = forever.
    pub(super) fn longest_retention(&self, default: i64) -> i64 {
        let times = self
            .current_and_replaced_retention_rules()
            .flat_map(|rules| &rules.0)
            .map(|(_, time)| *time);
        if default == 0 {
            0
        } else {
            times.fold(default, i64::max)
        }
    }

    /// Returns the distinct retentions of all rules in ms, ascending; `i64::MAX` is forever. Never
    /// empty.
    pub(super) fn distinct_retention_periods(&self, default: i64) -> Vec<i64> {
        let rows = self
            .current_and_replaced_retention_rules()
            .flat_map(|rules| expand_retention_rules(rules, default));
        Vec::from_iter(rows.map(|(_, time)| time).collect::<BTreeSet<i64>>())
    }

    /// Returns the retention cutoff timestamp for each selector of the current and the replaced
    /// retention rules. `floor` converts a retention period into its cutoff timestamp.
    pub(super) fn per_series_retention_cutoffs(
        &self,
        default: i64,
        floor: impl Fn(i64) -> i64,
    ) -> SeriesFloors {
        if self
            .current_and_replaced_retention_rules()
            .all(|rules| rules.0.is_empty())
        {
            return SeriesFloors::default();
        }
        let floors = |rules| {
            expand_retention_rules(rules, default)
                .into_iter()
                .map(|(selector, time)| (selector, floor(time)))
        };
        SeriesFloors(
            self.current_and_replaced_retention_rules()
                .map(|rules| SelectorTable(floors(rules).collect()))
                .collect(),
        )
    }

    /// Returns the current and the replaced retention rules, each list ending with the default
    /// retention. Rules for the inputs of an aggregation are limited by `watermarks`, the times up
    /// to which the aggregations have processed their input.
    pub(super) fn rules_limited_by_aggregation_progress(
        &self,
        default: i64,
        watermarks: &Watermarks,
    ) -> Vec<Vec<HeldRule>> {
        if self
            .current_and_replaced_retention_rules()
            .all(|rules| rules.0.is_empty())
        {
            return Vec::new();
        }
        let complete = self
            .current_and_replaced_retention_rules()
            .map(|rules| SelectorTable(expand_retention_rules(rules, default)));
        complete
            .map(|rules| {
                retention_watermarks::limit_retention_rules_by_watermarks(&rules, watermarks)
            })
            .collect()
    }

    /// Encodes the retention rules as one line per rule table, current table first:
    /// `rules WAITED HEX`, with the ms since the table was replaced and the table in hex. Empty if
    /// there are no rules.
    pub(super) fn encode(&self) -> String {
        if *self == Self::default() {
            return String::new();
        }
        let waited = [0]
            .into_iter()
            .chain(self.replaced.iter().map(|(_, waited)| *waited));
        let hex = |rules: &SelectorTable| {
            rules
                .encode()
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<String>()
        };
        self.current_and_replaced_retention_rules()
            .zip(waited)
            .map(|(rules, waited)| format!("rules {waited} {}\n", hex(rules)))
            .collect()
    }

    pub(super) fn decode(record: &str) -> Option<Self> {
        let mut lines = record
            .lines()
            .filter_map(|line| line.strip_prefix("rules "))
            .map(|line| {
                let (waited, hex) = line.split_once(' ')?;
                let bytes = (0..hex.len())
                    .step_by(2)
                    .map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok());
                Some((
                    SelectorTable::decode(&bytes.collect::<Option<Vec<u8>>>()?).ok()?,
                    waited.parse().ok()?,
                ))
            });
        let Some(first) = lines.next() else {
            return Some(Self::default());
        };
        Some(Self {
            current: first?.0,
            replaced: lines.collect::<Option<_>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use model::{Labels, TenantId};

    use super::*;
    use crate::maintenance::retention_state::DAY_MS;

    const DEFAULT: i64 = 15 * DAY_MS;
    const NOW: i64 = 20_000 * DAY_MS;

    fn retention_rules_by_job(days: &[(&str, i64)]) -> SelectorTable {
        let selector = |job: &str| SeriesSelector {
            tenant: None,
            matchers: vec![Matcher::equal("job", job)],
        };
        SelectorTable(
            days.iter()
                .map(|(job, days)| (selector(job), days * DAY_MS))
                .collect(),
        )
    }

    /// Configures the per-job retention periods `days`, lets `hours` pass, and returns for how many
    /// days the jobs a, b and c then keep their samples.
    fn retained_days_after_retention_change(
        rules: &mut RetentionRules,
        days: &[(&str, i64)],
        hours: i64,
    ) -> [i64; 3] {
        rules.switch_to_requested_retention_rules(
            Some(retention_rules_by_job(days)),
            DEFAULT,
            DAY_MS,
            hours * 3_600_000,
        );
        assert_eq!(
            RetentionRules::decode(&rules.encode()).as_ref(),
            Some(&*rules)
        );
        ["a", "b", "c"].map(|job| {
            let labels = Labels::from_pairs([("job", job)]).unwrap();
            let floor = rules
                .per_series_retention_cutoffs(DEFAULT, |time| NOW - time)
                .retention_floor_for_series(&TenantId::anonymous(), &labels);
            (NOW - floor.max(NOW - rules.longest_retention(DEFAULT))) / DAY_MS
        })
    }

    #[test]
    fn longer_retentions_apply_at_once_and_shorter_ones_after_a_delay() {
        let mut rules = RetentionRules::default();
        assert_eq!(
            retained_days_after_retention_change(&mut rules, &[("a", 400), ("b", 2)], 0),
            [400, 15, 15]
        );
        assert_eq!(
            retained_days_after_retention_change(&mut rules, &[("a", 400), ("b", 2)], 23),
            [400, 15, 15]
        );
        assert_eq!(
            rules.pending_retention_reduction(DEFAULT),
            Some((2 * DAY_MS, 23 * 3_600_000))
        );
        assert_eq!(
            retained_days_after_retention_change(&mut rules, &[("a", 400), ("b", 2)], 1),
            [400, 2, 15]
        );
        assert_eq!(
            retained_days_after_retention_change(&mut rules, &[], 100),
            [400, 15, 15],
            "removing a longer rule waits too"
        );
        assert_eq!(
            retained_days_after_retention_change(&mut rules, &[], 24),
            [15, 15, 15]
        );
        assert_eq!(rules, RetentionRules::default());
    }

    #[test]
    fn each_retention_rule_change_is_fully_delayed_and_reverting_it_deletes_nothing() {
        let mut rules = RetentionRules::default();
        retained_days_after_retention_change(&mut rules, &[("a", 400), ("b", 2)], 0);
        retained_days_after_retention_change(&mut rules, &[("b", 2)], 23);
        assert_eq!(
            retained_days_after_retention_change(&mut rules, &[("b", 2)], 23),
            [400, 2, 15]
        );
        assert_eq!(
            retained_days_after_retention_change(&mut rules, &[("a", 400), ("b", 2)], 0),
            [400, 2, 15]
        );
        assert_eq!(rules.pending_retention_reduction(DEFAULT), None);
    }

    #[test]
    fn minimum_retention_extends_shorter_retentions_and_shortens_none() {
        let slo = SeriesSelector {
            tenant: Some(TenantId::anonymous()),
            matchers: vec![Matcher::equal("slo", "yes")],
        };
        let plain = retention_rules_by_job(&[("a", 400), ("b", 2)]);
        let mut requested = plain.clone();
        requested
            .0
            .push(new_minimum_retention_rule(slo, 31 * DAY_MS));
        let rules = RetentionRules {
            current: requested.clone(),
            replaced: Vec::new(),
        };
        let days = |default: i64, tenant: &TenantId, slo: &str| {
            ["a", "b", "c"].map(|job| {
                let labels = Labels::from_pairs([("job", job), ("slo", slo)]).unwrap();
                rules
                    .per_series_retention_cutoffs(default * DAY_MS, |time| time / DAY_MS)
                    .retention_floor_for_series(tenant, &labels)
            })
        };

        let tenant = TenantId::anonymous();
        assert_eq!(days(15, &tenant, "yes"), [400, 31, 31]);
        assert_eq!(days(90, &tenant, "yes"), [400, 31, 90]);
        assert_eq!(days(0, &tenant, "yes"), [400, 31, i64::MAX / DAY_MS]);
        assert_eq!(days(15, &tenant, "no"), [400, 2, 15]);
        assert_eq!(
            days(15, &TenantId::new("other").unwrap(), "yes"),
            [400, 2, 15]
        );
        assert_eq!(
            shortest_retention_reduced_by_rule_change(&plain, &requested, DEFAULT),
            None
        );
        assert!(shortest_retention_reduced_by_rule_change(&requested, &plain, DEFAULT).is_some());
    }

    #[test]
    fn only_rule_changes_that_can_shorten_a_retention_are_delayed() {
        let shortened = |old, new| {
            shortest_retention_reduced_by_rule_change(
                &retention_rules_by_job(old),
                &retention_rules_by_job(new),
                DEFAULT,
            )
            .map(|ms| ms / DAY_MS)
        };
        assert_eq!(shortened(&[("a", 400)], &[("a", 400), ("b", 90)]), None);
        assert_eq!(shortened(&[("a", 2)], &[("a", 3)]), None);
        assert_eq!(shortened(&[("a", 400)], &[("b", 90), ("a", 400)]), Some(90));
        assert_eq!(shortened(&[("a", 400)], &[]), Some(15));
    }
}
