//! Which limits a series counts against, and which candidates fit into the room that these leave.

use hashbrown::HashMap;
use model::text::shortened;
use model::{Labels, TenantLimits};
use serde::{Deserialize, Serialize};

use super::candidates::Candidate;
use super::reserves::{Reserve, ReserveScope, share_of};

/// What one limit counts of a tenant.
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
    pub(super) fn of_label_set(set: &Labels) -> Self {
        let pairs: Vec<String> = set.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
        Self::LabelSet(format!("{{{}}}", pairs.join(", ")))
    }

    /// The configuration key.
    pub(super) fn key(&self) -> &'static str {
        match self {
            Self::All => "max_series",
            Self::Metric(_) => "max_series_per_metric",
            Self::LabelSet(_) => "limits_per_label_set",
            Self::CreatedToday => "max_new_series_per_day",
            Self::Reserve(_) => "reserved_series",
            Self::Metadata => "max_metadata",
        }
    }

    /// The metric, label set or reserve; empty if the key has one scope.
    pub(super) fn name(&self) -> String {
        match self {
            Self::All | Self::CreatedToday | Self::Metadata => String::new(),
            Self::Metric(name) => shortened(name).to_owned(),
            Self::LabelSet(labels) => labels.clone(),
            Self::Reserve(ReserveScope { reserve, metric, is_daily }) => {
                let separator = if metric.is_empty() { "" } else { "/" };
                let period = if *is_daily { " today" } else { "" };
                format!("{}{separator}{}{period}", reserve.name(), shortened(metric))
            }
        }
    }

    /// The metric, if it counts the series of only one.
    pub(super) fn metric(&self) -> Option<&str> {
        match self {
            Self::Metric(metric) | Self::Reserve(ReserveScope { metric, .. }) if !metric.is_empty() => {
                Some(metric)
            }
            _ => None,
        }
    }

    /// Whether it counts created series instead of active ones.
    pub(super) fn is_daily(&self) -> bool {
        matches!(self, Self::CreatedToday | Self::Reserve(ReserveScope { is_daily: true, .. }))
    }
}

/// The scopes that the ledger of an older node knows. It adds up any label set, so the other scopes are sent as such; the text
/// of a real one begins with a brace.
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
            Scope::Reserve(ReserveScope { reserve, metric, is_daily }) => {
                Self::LabelSet(format!("{}/{is_daily}/{metric}", reserve.name()))
            }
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
            WireScope::LabelSet(text) => parse_reserve(&text).map_or(Self::LabelSet(text), Self::Reserve),
            WireScope::CreatedToday => Self::CreatedToday,
        }
    }
}

fn parse_reserve(text: &str) -> Option<ReserveScope> {
    let (name, rest) = text.split_once('/')?;
    let (is_daily, metric) = rest.split_once('/')?;
    let reserve = Reserve::ALL.into_iter().find(|reserve| reserve.name() == name)?;
    Some(ReserveScope { reserve, metric: metric.to_owned(), is_daily: is_daily.parse().ok()? })
}

/// The scopes of a series, with their limits. One in a `reserve` counts against nothing else.
pub(super) fn scopes_of(
    limits: &TenantLimits,
    labels: &Labels,
    reserve: Option<Reserve>,
) -> Vec<(Scope, u64)> {
    if let Some(reserve) = reserve {
        let scopes = ReserveScope::all(reserve, &share_of(labels)).map(|scope| (scope.limit(limits), scope));
        let limited = scopes.into_iter().filter(|(limit, _)| *limit > 0);
        return limited.map(|(limit, scope)| (Scope::Reserve(scope), limit)).collect();
    }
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

/// The room that the candidates of a batch need.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Claims {
    /// With their limits.
    pub(super) scopes: Vec<(Scope, u64)>,
    /// For each set of series that is admitted whole or not at all: the scopes of each of them, by position.
    pub(super) units: Vec<Vec<usize>>,
}

impl Claims {
    /// Also returns the unit of each series.
    pub(super) fn of(limits: &TenantLimits, series: &[&Candidate]) -> (Self, Vec<usize>) {
        let mut claims = Self::default();
        let (mut scopes, mut families, mut seen) = (HashMap::new(), HashMap::new(), HashMap::new());
        let mut units = Vec::with_capacity(series.len());
        for candidate in series {
            let Candidate { labels, key, returning, .. } = *candidate;
            units.push(*seen.entry(labels).or_insert_with(|| {
                let name = labels.metric_name();
                let family = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
                let unit = *families.entry((family.unwrap_or(name), *key)).or_insert_with(|| {
                    claims.units.push(Vec::new());
                    claims.units.len() - 1
                });
                let mut own = scopes_of(limits, labels, candidate.reserve());
                own.retain(|(scope, _)| returning.is_none() || !scope.is_daily());
                for (scope, limit) in own {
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
    use model::seam::WriteOrigin;

    use super::*;
    use crate::limits::candidates::Returning;

    fn candidate(&(name, le, key): &(&str, &str, u64)) -> Candidate {
        let labels = Labels::empty().with("__name__", name).with("le", le);
        Candidate { position: 0, labels, key, origin: WriteOrigin::External, returning: None }
    }

    /// The key of the limit that rejects each series in an empty cluster.
    fn verdicts_of(limits: &TenantLimits, series: &[Candidate]) -> Vec<&'static str> {
        let (claims, units) = Claims::of(limits, &Vec::from_iter(series));
        let full = claims.allot(&claims.scopes.iter().map(|(_, limit)| *limit).collect::<Vec<_>>()).full;
        units.iter().map(|unit| full[*unit].map_or("", |scope| claims.scopes[scope].0.key())).collect()
    }

    /// The same for new series of a client: name, `le` and placement key.
    fn verdicts(limits: &TenantLimits, series: &[(&str, &str, u64)]) -> Vec<&'static str> {
        verdicts_of(limits, &series.iter().map(candidate).collect::<Vec<_>>())
    }

    #[test]
    fn a_runaway_rule_takes_room_from_no_other_rule_reserve_or_limit() {
        let limits = TenantLimits {
            max_series: 1,
            max_series_per_metric: 1,
            max_new_series_per_day: 1,
            limits_per_label_set: vec![(Labels::empty(), 1)],
            reserved_series: 4,
            ..TenantLimits::default()
        };
        let of_rule = |series| Candidate { origin: WriteOrigin::Rule, ..candidate(&series) };
        let rules =
            [("r", "1", 1), ("r", "2", 2), ("r", "3", 3), ("s", "1", 4), ("t", "1", 5), ("u", "1", 6)];
        let mut series = Vec::from(rules.map(of_rule));
        series.extend([of_rule(("ALERTS", "", 7)), candidate(&("up", "", 8)), candidate(&("m", "", 9))]);
        assert_eq!(
            verdicts_of(&limits, &series),
            ["", "", "reserved_series", "", "", "reserved_series", "", "", ""]
        );
    }

    #[test]
    fn a_runaway_alerting_rule_leaves_room_for_the_state_of_others() {
        let limits = TenantLimits { max_series: 1, reserved_series: 4, ..TenantLimits::default() };
        let state = |(key, (name, alert)): (u64, (&str, &str))| {
            let series = candidate(&(name, &key.to_string(), key));
            Candidate { origin: WriteOrigin::Rule, labels: series.labels.with("alertname", alert), ..series }
        };
        let pair = |alert| [("ALERTS", alert), ("ALERTS_FOR_STATE", alert)];
        let series =
            Vec::from_iter((0..).zip([pair("Noisy"), pair("Noisy"), pair("Down")].concat()).map(state));
        assert_eq!(verdicts_of(&limits, &series), ["", "", "reserved_series", "reserved_series", "", ""]);
    }

    #[test]
    fn a_returning_series_is_active_but_not_new() {
        let limits = TenantLimits { max_series: 2, max_new_series_per_day: 1, ..TenantLimits::default() };
        let returning = Some(Returning { reference: 1, last_ms: 0 });
        let series = [("a", "", 1), ("b", "", 2), ("c", "", 3)]
            .map(|series| Candidate { returning, ..candidate(&series) });
        assert_eq!(verdicts_of(&limits, &series), ["", "", "max_series"]);
    }

    #[test]
    fn an_older_ledger_decodes_every_scope() {
        let reserves = ReserveScope::all(Reserve::Rules, "a/b").map(Scope::Reserve);
        let label_set = Scope::of_label_set(&Labels::empty().with("a", "/true/"));
        for scope in reserves.into_iter().chain([Scope::Metadata, label_set]) {
            let text = serde_json::to_string(&scope).unwrap();
            assert!(text.starts_with(r#"{"LabelSet":""#), "{text}");
            assert_eq!(serde_json::from_str::<Scope>(&text).unwrap(), scope);
        }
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
