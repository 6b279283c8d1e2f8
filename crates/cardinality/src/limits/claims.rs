//! Determines which limits a series counts against, and which new or reactivated series fit within
//! the remaining capacity (headroom) of these limits.

use hashbrown::HashMap;
use model::text::truncate_for_message;
use model::{Labels, TenantLimits};
use serde::{Deserialize, Serialize};

use super::candidates::Candidate;
use super::reserves::{Reserve, ReserveScope, metric_or_alert_name_for_series_limit};

/// The subset of a tenant's series or metadata that one limit counts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "WireScope", into = "WireScope")]
pub(super) enum Scope {
    All,
    Metric(String),
    LabelSet(String),
    CreatedToday,
    Reserve(ReserveScope),
    Metadata,
}

impl Scope {
    pub(super) fn from_label_set(set: &Labels) -> Self {
        let pairs: Vec<String> = set
            .iter()
            .map(|(name, value)| format!("{name}={value:?}"))
            .collect();
        Self::LabelSet(format!("{{{}}}", pairs.join(", ")))
    }

    /// Returns the configuration key of the limit that applies to this scope, such as `max_series`.
    pub(super) fn config_key(&self) -> &'static str {
        match self {
            Self::All => "max_series",
            Self::Metric(_) => "max_series_per_metric",
            Self::LabelSet(_) => "limits_per_label_set",
            Self::CreatedToday => "max_new_series_per_day",
            Self::Reserve(_) => "reserved_series",
            Self::Metadata => "max_metadata",
        }
    }

    /// Returns the name of the metric, label set or reserved category that the limit applies to.
    /// Returns an empty string for tenant-wide limits.
    pub(super) fn display_name(&self) -> String {
        match self {
            Self::All | Self::CreatedToday | Self::Metadata => String::new(),
            Self::Metric(name) => truncate_for_message(name).to_owned(),
            Self::LabelSet(labels) => labels.clone(),
            Self::Reserve(ReserveScope {
                reserve,
                metric,
                is_daily,
            }) => {
                let separator = if metric.is_empty() { "" } else { "/" };
                let period = if *is_daily { " today" } else { "" };
                format!(
                    "{}{separator}{}{period}",
                    reserve.name(),
                    truncate_for_message(metric)
                )
            }
        }
    }

    /// Returns the metric name if the limit counts only the series of one metric.
    pub(super) fn metric_name(&self) -> Option<&str> {
        match self {
            Self::Metric(metric) | Self::Reserve(ReserveScope { metric, .. })
                if !metric.is_empty() =>
            {
                Some(metric)
            }
            _ => None,
        }
    }

    /// Returns whether the limit counts the series created today instead of the active series.
    pub(super) fn is_daily_series_limit(&self) -> bool {
        matches!(
            self,
            Self::CreatedToday | Self::Reserve(ReserveScope { is_daily: true, .. })
        )
    }
}

/// The wire form of a limit's [`Scope`] (the series that it counts). Scopes without a variant of
/// their own are sent as pseudo label sets. Only a real label set starts with an opening brace.
#[derive(Serialize, Deserialize)]
enum WireScope {
    All,
    Metric(String),
    LabelSet(String),
    CreatedToday,
}

const METADATA: &str = "metadata";

impl From<Scope> for WireScope {
    fn from(scope: Scope) -> Self {
        match scope {
            Scope::All => Self::All,
            Scope::Metric(name) => Self::Metric(name),
            Scope::LabelSet(labels) => Self::LabelSet(labels),
            Scope::CreatedToday => Self::CreatedToday,
            Scope::Reserve(ReserveScope {
                reserve,
                metric,
                is_daily,
            }) => Self::LabelSet(format!("{}/{is_daily}/{metric}", reserve.name())),
            Scope::Metadata => Self::LabelSet(METADATA.to_owned()),
        }
    }
}

impl From<WireScope> for Scope {
    fn from(scope: WireScope) -> Self {
        match scope {
            WireScope::All => Self::All,
            WireScope::Metric(name) => Self::Metric(name),
            WireScope::LabelSet(text) if text == METADATA => Self::Metadata,
            WireScope::LabelSet(text) => {
                parse_reserved_capacity_scope(&text).map_or(Self::LabelSet(text), Self::Reserve)
            }
            WireScope::CreatedToday => Self::CreatedToday,
        }
    }
}

fn parse_reserved_capacity_scope(text: &str) -> Option<ReserveScope> {
    let (name, rest) = text.split_once('/')?;
    let (is_daily, metric) = rest.split_once('/')?;
    let reserve = Reserve::ALL
        .into_iter()
        .find(|reserve| reserve.name() == name)?;
    Some(ReserveScope {
        reserve,
        metric: metric.to_owned(),
        is_daily: is_daily.parse().ok()?,
    })
}

/// Returns the scope and value of each limit that a series counts against. A series with a
/// `reserve` counts only against that reserved capacity, and not against the tenant's limits.
pub(super) fn limit_scopes_for_series(
    limits: &TenantLimits,
    labels: &Labels,
    reserve: Option<Reserve>,
) -> Vec<(Scope, u64)> {
    if let Some(reserve) = reserve {
        let scopes = ReserveScope::limit_scopes_for_metric(
            reserve,
            &metric_or_alert_name_for_series_limit(labels),
        )
        .map(|scope| (scope.series_limit(limits), scope));
        let limited = scopes.into_iter().filter(|(limit, _)| *limit > 0);
        return limited
            .map(|(limit, scope)| (Scope::Reserve(scope), limit))
            .collect();
    }

    let mut scopes = Vec::new();
    if limits.max_series_per_metric > 0 {
        scopes.push((
            Scope::Metric(labels.metric_name().to_owned()),
            limits.max_series_per_metric,
        ));
    }

    let sets = &limits.limits_per_label_set;
    let matches_set = |set: &Labels| {
        !set.is_empty()
            && set
                .iter()
                .all(|(name, value)| labels.get(name) == Some(value))
    };
    let matches_no_set = !sets.iter().any(|(set, _)| matches_set(set));
    let matching = sets.iter().filter(|(set, _)| {
        if matches_no_set {
            set.is_empty()
        } else {
            matches_set(set)
        }
    });
    scopes.extend(matching.map(|(set, limit)| (Scope::from_label_set(set), *limit)));

    scopes.extend([
        (Scope::All, limits.max_series),
        (Scope::CreatedToday, limits.max_new_series_per_day),
    ]);
    scopes.retain(|(_, limit)| *limit > 0);
    scopes
}

/// The capacity that the new and reactivated series of a batch request under each limit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Claims {
    /// Each limit that the new series count against, as the subset of series that it covers and its
    /// maximum.
    pub(super) scopes: Vec<(Scope, u64)>,
    /// One entry per set of series that is admitted or rejected together, such as those of a
    /// classic histogram. For each series in the set, the entry lists the index in `scopes` of
    /// every limit that the series counts against.
    pub(super) units: Vec<Vec<usize>>,
}

impl Claims {
    /// Builds the capacity claims for `series`. Also returns, for each series, the index of the
    /// admission unit that it belongs to.
    pub(super) fn from_candidate_series(
        limits: &TenantLimits,
        series: &[&Candidate],
    ) -> (Self, Vec<usize>) {
        let mut claims = Self::default();
        let mut scopes = HashMap::new();
        let mut families = HashMap::new();
        let mut seen = HashMap::new();
        let mut units = Vec::with_capacity(series.len());

        for candidate in series {
            let Candidate {
                labels,
                key,
                reactivated: returning,
                ..
            } = *candidate;
            units.push(*seen.entry(labels).or_insert_with(|| {
                let name = labels.metric_name();
                let family = ["_bucket", "_sum", "_count"]
                    .iter()
                    .find_map(|suffix| name.strip_suffix(suffix));
                let unit = *families
                    .entry((family.unwrap_or(name), *key))
                    .or_insert_with(|| {
                        claims.units.push(Vec::new());
                        claims.units.len() - 1
                    });

                let mut series_scopes = limit_scopes_for_series(
                    limits,
                    labels,
                    candidate.reserved_series_quota_category(),
                );
                series_scopes
                    .retain(|(scope, _)| returning.is_none() || !scope.is_daily_series_limit());
                for (scope, limit) in series_scopes {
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

    /// Admits each set of new series that belong together, in order, if it fits within `headroom`,
    /// the remaining capacity of each limit. The node that tracks the cluster's usage and the
    /// shard's leader both run this computation, so only `headroom` is sent between them.
    pub(super) fn admit_series_within_remaining_capacity(
        &self,
        headroom: &[u64],
    ) -> AdmissionDecision {
        let mut granted = vec![0; self.scopes.len()];
        let try_admit = |unit: &Vec<usize>| {
            unit.iter().for_each(|scope| granted[*scope] += 1);
            let exceeded_scope = *unit
                .iter()
                .find(|scope| granted[**scope] > headroom[**scope])?;
            unit.iter().for_each(|scope| granted[*scope] -= 1);
            Some(exceeded_scope)
        };
        AdmissionDecision {
            exceeded_scopes: self.units.iter().map(try_admit).collect(),
            granted,
        }
    }
}

/// Which of the new series in [`Claims`] the tenant's limits admit.
pub(super) struct AdmissionDecision {
    /// For each set of series that is admitted or rejected together, the index of a limit that it
    /// would exceed, or `None` if it is admitted.
    pub(super) exceeded_scopes: Vec<Option<usize>>,
    /// The number of admitted series under each limit, in the order of [`Claims::scopes`].
    pub(super) granted: Vec<u64>,
}

#[cfg(test)]
mod tests {
    use model::seam::WriteOrigin;

    use super::*;
    use crate::limits::candidates::ReactivatedSeries;

    fn build_series_awaiting_admission(&(name, le, key): &(&str, &str, u64)) -> Candidate {
        let labels = Labels::empty()
            .with_label("__name__", name)
            .with_label("le", le);
        Candidate {
            position: 0,
            labels,
            key,
            origin: WriteOrigin::External,
            reactivated: None,
        }
    }

    /// For each series, returns the key of the limit that rejects it in an empty cluster, or an
    /// empty string.
    fn exceeded_limit_name_per_series(
        limits: &TenantLimits,
        series: &[Candidate],
    ) -> Vec<&'static str> {
        let (claims, units) = Claims::from_candidate_series(limits, &Vec::from_iter(series));
        let full = claims
            .admit_series_within_remaining_capacity(
                &claims
                    .scopes
                    .iter()
                    .map(|(_, limit)| *limit)
                    .collect::<Vec<_>>(),
            )
            .exceeded_scopes;
        units
            .iter()
            .map(|unit| full[*unit].map_or("", |scope| claims.scopes[scope].0.config_key()))
            .collect()
    }

    /// Builds new series from (metric name, `le`, placement key) triples. Returns for each the
    /// configuration key of the limit that rejects it, or an empty string.
    fn exceeded_limit_name_per_new_series(
        limits: &TenantLimits,
        series: &[(&str, &str, u64)],
    ) -> Vec<&'static str> {
        exceeded_limit_name_per_series(
            limits,
            &series
                .iter()
                .map(build_series_awaiting_admission)
                .collect::<Vec<_>>(),
        )
    }

    #[test]
    fn runaway_rule_does_not_block_other_rules_alerts_or_external_series() {
        let limits = TenantLimits {
            max_series: 1,
            max_series_per_metric: 1,
            max_new_series_per_day: 1,
            limits_per_label_set: vec![(Labels::empty(), 1)],
            reserved_series: 4,
            ..TenantLimits::default()
        };

        let rule_candidate = |series| Candidate {
            origin: WriteOrigin::Rule,
            ..build_series_awaiting_admission(&series)
        };
        let rules = [
            ("r", "1", 1),
            ("r", "2", 2),
            ("r", "3", 3),
            ("s", "1", 4),
            ("t", "1", 5),
            ("u", "1", 6),
        ];
        let mut series = Vec::from(rules.map(rule_candidate));
        series.extend([
            rule_candidate(("ALERTS", "", 7)),
            build_series_awaiting_admission(&("up", "", 8)),
            build_series_awaiting_admission(&("m", "", 9)),
        ]);

        assert_eq!(
            exceeded_limit_name_per_series(&limits, &series),
            [
                "",
                "",
                "reserved_series",
                "",
                "",
                "reserved_series",
                "",
                "",
                ""
            ]
        );
    }

    #[test]
    fn runaway_alerting_rule_leaves_headroom_for_other_alerts() {
        let limits = TenantLimits {
            max_series: 1,
            reserved_series: 4,
            ..TenantLimits::default()
        };
        let state = |(key, (name, alert)): (u64, (&str, &str))| {
            let series = build_series_awaiting_admission(&(name, &key.to_string(), key));
            Candidate {
                origin: WriteOrigin::Rule,
                labels: series.labels.with_label("alertname", alert),
                ..series
            }
        };
        let pair = |alert| [("ALERTS", alert), ("ALERTS_FOR_STATE", alert)];
        let series = Vec::from_iter(
            (0..)
                .zip([pair("Noisy"), pair("Noisy"), pair("Down")].concat())
                .map(state),
        );
        assert_eq!(
            exceeded_limit_name_per_series(&limits, &series),
            ["", "", "reserved_series", "reserved_series", "", ""]
        );
    }

    #[test]
    fn reactivated_series_counts_against_the_active_series_limit_but_not_the_daily_one() {
        let limits = TenantLimits {
            max_series: 2,
            max_new_series_per_day: 1,
            ..TenantLimits::default()
        };
        let returning = Some(ReactivatedSeries {
            series_ref: 1,
            last_ms: 0,
        });
        let series = [("a", "", 1), ("b", "", 2), ("c", "", 3)].map(|series| Candidate {
            reactivated: returning,
            ..build_series_awaiting_admission(&series)
        });
        assert_eq!(
            exceeded_limit_name_per_series(&limits, &series),
            ["", "", "max_series"]
        );
    }

    #[test]
    fn every_limit_scope_has_backward_compatible_encoding() {
        let reserves =
            ReserveScope::limit_scopes_for_metric(Reserve::Rules, "a/b").map(Scope::Reserve);
        let label_set = Scope::from_label_set(&Labels::empty().with_label("a", "/true/"));
        for scope in reserves.into_iter().chain([Scope::Metadata, label_set]) {
            let text = serde_json::to_string(&scope).unwrap();
            assert!(text.starts_with(r#"{"LabelSet":""#), "{text}");
            assert_eq!(serde_json::from_str::<Scope>(&text).unwrap(), scope);
        }
    }

    #[test]
    fn histogram_is_admitted_atomically_and_duplicate_series_counts_once() {
        let limits = TenantLimits {
            max_series: 3,
            ..TenantLimits::default()
        };
        let series = [
            ("a", "", 1),
            ("a", "", 1),
            ("h_bucket", "1", 1),
            ("b", "", 1),
            ("h_bucket", "2", 1),
            ("h_sum", "", 1),
            ("c", "", 1),
        ];
        assert_eq!(
            exceeded_limit_name_per_new_series(&limits, &series),
            ["", "", "max_series", "", "max_series", "max_series", ""]
        );
    }

    #[test]
    fn series_rejected_by_one_limit_does_not_count_against_another() {
        let limits = TenantLimits {
            max_series_per_metric: 1,
            max_new_series_per_day: 2,
            ..TenantLimits::default()
        };
        let series = [("a", "1", 1), ("a", "2", 2), ("b", "", 3), ("c", "", 4)];
        assert_eq!(
            exceeded_limit_name_per_new_series(&limits, &series),
            ["", "max_series_per_metric", "", "max_new_series_per_day"]
        );
    }

    #[test]
    fn series_limit_for_the_empty_label_set_counts_only_series_that_match_no_other_set() {
        let limits_per_label_set = vec![
            (Labels::empty(), 1),
            (Labels::empty().with_label("le", "1"), 0),
        ];
        let limits = TenantLimits {
            limits_per_label_set,
            ..TenantLimits::default()
        };
        let series = [("a", "1", 1), ("b", "1", 2), ("c", "2", 3), ("d", "", 4)];
        assert_eq!(
            exceeded_limit_name_per_new_series(&limits, &series),
            ["", "", "", "limits_per_label_set"]
        );
    }
}
