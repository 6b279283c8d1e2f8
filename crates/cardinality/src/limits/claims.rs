//! Which limits a series counts against, and which new series fit into the room that these leave.

use hashbrown::HashMap;
use model::text::shortened;
use model::{Labels, TenantLimits};
use serde::{Deserialize, Serialize};

/// The series of a tenant that one limit counts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Scope {
    All,
    Metric(String),
    LabelSet(String),
    CreatedToday,
}

impl Scope {
    pub(super) fn of_label_set(set: &Labels) -> Self {
        let pairs: Vec<String> = set.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
        Self::LabelSet(format!("{{{}}}", pairs.join(", ")))
    }

    /// The configuration key, and the metric or label set.
    pub(super) fn names(&self) -> (&'static str, &str) {
        match self {
            Self::All => ("max_series", ""),
            Self::Metric(name) => ("max_series_per_metric", shortened(name)),
            Self::LabelSet(labels) => ("limits_per_label_set", labels),
            Self::CreatedToday => ("max_new_series_per_day", ""),
        }
    }
}

/// Series that report the health of targets and alerts are neither counted nor rejected.
pub(super) fn is_exempt(labels: &Labels) -> bool {
    let name = labels.metric_name();
    name == "up" || name.starts_with("scrape_") || name.starts_with("ALERTS")
}

/// The scopes of a series, with their limits.
pub(super) fn scopes_of(limits: &TenantLimits, labels: &Labels) -> Vec<(Scope, u64)> {
    let mut scopes = Vec::new();
    if limits.max_series_per_metric > 0 {
        scopes.push((Scope::Metric(labels.metric_name().to_owned()), limits.max_series_per_metric));
    }
    let sets = &limits.limits_per_label_set;
    let has =
        |set: &Labels| !set.is_empty() && set.iter().all(|(name, value)| labels.get(name) == Some(value));
    let is_rest = !sets.iter().any(|(set, _)| has(set));
    let own = sets.iter().filter(|(set, _)| if is_rest { set.is_empty() } else { has(set) });
    scopes.extend(own.map(|(set, limit)| (Scope::of_label_set(set), *limit)));
    scopes.extend([(Scope::All, limits.max_series), (Scope::CreatedToday, limits.max_new_series_per_day)]);
    scopes.retain(|(_, limit)| *limit > 0);
    scopes
}

/// A series that a batch would create.
pub(super) struct NewSeries<'a> {
    /// In the batch.
    pub(super) position: usize,
    pub(super) labels: &'a Labels,
    /// The placement key, which the series of a classic histogram or summary share.
    pub(super) key: u64,
}

/// The room that the new series of a batch need.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Claims {
    /// With their limits.
    pub(super) scopes: Vec<(Scope, u64)>,
    /// For each set of series that is admitted whole or not at all: the scopes of each of them, by position.
    pub(super) units: Vec<Vec<usize>>,
}

impl Claims {
    /// Also returns the unit of each series.
    pub(super) fn of(limits: &TenantLimits, series: &[NewSeries<'_>]) -> (Self, Vec<usize>) {
        let mut claims = Self::default();
        let (mut scopes, mut families, mut seen) = (HashMap::new(), HashMap::new(), HashMap::new());
        let mut units = Vec::with_capacity(series.len());
        for NewSeries { labels, key, .. } in series {
            units.push(*seen.entry(*labels).or_insert_with(|| {
                let name = labels.metric_name();
                let family = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
                let unit = *families.entry((family.unwrap_or(name), *key)).or_insert_with(|| {
                    claims.units.push(Vec::new());
                    claims.units.len() - 1
                });
                for (scope, limit) in scopes_of(limits, labels) {
                    claims.units[unit].push(*scopes.entry(scope).or_insert_with_key(|scope| {
                        claims.scopes.push((scope.clone(), limit));
                        claims.scopes.len() - 1
                    }));
                }
                unit
            }));
        }
        (claims, units)
    }

    /// Admits units in order while they fit into `rooms`, one for each scope. The ledger and the shard's leader both compute
    /// this, so only the rooms are sent.
    pub(super) fn allot(&self, rooms: &[u64]) -> Allotment {
        let mut granted = vec![0; self.scopes.len()];
        let fit = |unit: &Vec<usize>| {
            unit.iter().for_each(|scope| granted[*scope] += 1);
            let full = *unit.iter().find(|scope| granted[**scope] > rooms[**scope])?;
            unit.iter().for_each(|scope| granted[*scope] -= 1);
            Some(full)
        };
        Allotment { full: self.units.iter().map(fit).collect(), granted }
    }
}

/// The decision on [`Claims`].
pub(super) struct Allotment {
    /// For each unit that is rejected: a scope without room for it.
    pub(super) full: Vec<Option<usize>>,
    /// Admitted series, for each scope.
    pub(super) granted: Vec<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The key of the limit that rejects each series (name, `le`, placement key) in an empty cluster.
    fn verdicts(limits: &TenantLimits, series: &[(&str, &str, u64)]) -> Vec<&'static str> {
        let labels: Vec<_> =
            series.iter().map(|s| Labels::empty().with("__name__", s.0).with("le", s.1)).collect();
        let new: Vec<_> = (0..series.len())
            .map(|at| NewSeries { position: at, labels: &labels[at], key: series[at].2 })
            .collect();
        let (claims, units) = Claims::of(limits, &new);
        let full = claims.allot(&claims.scopes.iter().map(|(_, limit)| *limit).collect::<Vec<_>>()).full;
        units.iter().map(|unit| full[*unit].map_or("", |scope| claims.scopes[scope].0.names().0)).collect()
    }

    #[test]
    fn a_histogram_is_admitted_whole_and_a_repeated_series_counts_once() {
        let limits = TenantLimits { max_series: 3, ..TenantLimits::default() };
        let series = [
            ("a", "", 1),
            ("a", "", 1),
            ("h_bucket", "1", 1),
            ("b", "", 1),
            ("h_bucket", "2", 1),
            ("h_sum", "", 1),
            ("c", "", 1),
        ];
        assert_eq!(verdicts(&limits, &series), ["", "", "max_series", "", "max_series", "max_series", ""]);
    }

    #[test]
    fn a_series_that_one_limit_rejects_takes_no_room_from_another() {
        let limits =
            TenantLimits { max_series_per_metric: 1, max_new_series_per_day: 2, ..TenantLimits::default() };
        let series = [("a", "1", 1), ("a", "2", 2), ("b", "", 3), ("c", "", 4)];
        assert_eq!(verdicts(&limits, &series), ["", "max_series_per_metric", "", "max_new_series_per_day"]);
    }

    #[test]
    fn the_empty_label_set_counts_the_series_of_no_other() {
        let limits_per_label_set = vec![(Labels::empty(), 1), (Labels::empty().with("le", "1"), 0)];
        let limits = TenantLimits { limits_per_label_set, ..TenantLimits::default() };
        let series = [("a", "1", 1), ("b", "1", 2), ("c", "2", 3), ("d", "", 4)];
        assert_eq!(verdicts(&limits, &series), ["", "", "", "limits_per_label_set"]);
    }
}
