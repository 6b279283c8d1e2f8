//! The regions that a silence is about, and which global alerts it therefore mutes.
//!
//! The scope is an annotation, so that regions of an earlier version store it too. They do not understand it: a silence of
//! certain regions also has the matcher `__scope__!="global"`, so that it mutes too few global alerts there and not too many.

use std::sync::Arc;

use model::scope::{GLOBAL, SCOPE_LABEL, SOURCE_REGION_LABEL, is_global};
use model::{Labels, MatchOp, Matcher};
use serde::{Deserialize, Serialize};

use super::Silence;
use crate::matcher::{matches, matches_value};
use crate::state::COPIED_FROM;

/// The annotation that holds a [`SilenceScope`] as JSON.
const SCOPE_ANNOTATION: &str = "isobar_scope";

/// Where a silence applies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SilenceScope {
    /// The regions for which a frontend created it; none if it was created in a region itself.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub regions: Vec<String>,
    /// It mutes only global alerts with one of these values of `source_region`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_regions: Option<Vec<String>>,
    /// Its tenant on that frontend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Whether its author wrote `__scope__="global"`, which otherwise marks a copy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    only_global: bool,
    /// The latest end of any of its versions, ms. Silences of earlier versions of Isobar have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) latest_end: Option<i64>,
}

fn only_global() -> Matcher {
    Matcher::equal(SCOPE_LABEL, GLOBAL)
}

/// A matcher of exactly these values of a label. `None` only if they are too many for a regular expression.
pub fn matcher_of_any(name: &str, values: &[String]) -> Option<Matcher> {
    let escaped = |value: &String| -> String {
        let escape = |c: char| r"\.+*?()|[]{}^$".contains(c).then_some('\\').into_iter().chain([c]);
        value.chars().flat_map(escape).collect()
    };
    match values {
        [] => Some(Matcher::equal(name, "")),
        [only] => Some(Matcher::equal(name, only.as_str())),
        _ => {
            Matcher::new(name, MatchOp::Regex, values.iter().map(escaped).collect::<Vec<_>>().join("|")).ok()
        }
    }
}

fn is_not_global(matcher: &Matcher) -> bool {
    matcher.name() == SCOPE_LABEL && matcher.op() == MatchOp::NotEqual && matcher.value() == GLOBAL
}

impl Silence {
    /// Its scope; the default if it has none.
    pub fn scope(&self) -> SilenceScope {
        let text = self.annotations.get(SCOPE_ANNOTATION);
        // Clients of an earlier version could write any annotation.
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    pub(super) fn set_scope(&mut self, scope: &SilenceScope) {
        self.annotations.insert(SCOPE_ANNOTATION.to_owned(), serde_json::json!(scope).to_string());
    }

    /// Removes what a client has taken over from another silence, and must not choose.
    pub fn clear_scope(&mut self) {
        self.annotations.remove(SCOPE_ANNOTATION);
        self.annotations.remove(COPIED_FROM);
    }

    /// Makes it a silence of `regions`. With `source_regions`, it mutes only the global alerts about those.
    pub fn assign_to_regions(
        &mut self,
        regions: Vec<String>,
        source_regions: Option<Vec<String>>,
        tenant: Option<String>,
    ) {
        let source_regions = source_regions.filter(|_| self.allows(SCOPE_LABEL, GLOBAL));
        let is_restricted = source_regions.is_some();
        let scope = SilenceScope {
            source_regions,
            regions,
            tenant,
            only_global: self.matchers.contains(&only_global()),
            latest_end: Some(self.ends_at),
        };
        self.set_scope(&scope);
        if is_restricted {
            self.matchers.extend(Matcher::new(SCOPE_LABEL, MatchOp::NotEqual, GLOBAL));
        }
    }

    /// For a silence that is created in `region` itself: it mutes global alerts about other regions only if it names them.
    pub fn spare_other_regions(&mut self, region: &str) {
        let names_alerts = |matcher: &Matcher| match (matcher.name(), matcher.op()) {
            (SCOPE_LABEL | SOURCE_REGION_LABEL, _) | ("alertname", MatchOp::Equal) => true,
            // Not `.+`.
            ("alertname", MatchOp::Regex) => !matches_value(matcher, "?"),
            _ => false,
        };
        let spares_others = !self.matchers.iter().any(names_alerts);
        self.set_scope(&SilenceScope {
            source_regions: spares_others.then(|| vec![region.to_owned(), String::new()]),
            latest_end: Some(self.ends_at),
            ..SilenceScope::default()
        });
    }

    /// What other evaluating regions get. If it was created in a region, a matcher repeats which global alerts it spares:
    /// an earlier version ignores the scope, and would mute more than this region does.
    pub(crate) fn for_peers(self: &Arc<Self>) -> Arc<Self> {
        let scope = self.scope();
        let is_direct = scope.regions.is_empty() && !self.is_copy();
        let Some(regions) = scope.source_regions.filter(|_| is_direct) else { return Arc::clone(self) };

        let mut shared = Self::clone(self);
        // The matcher on the tenant must stay last.
        shared.matchers.splice(..0, matcher_of_any(SOURCE_REGION_LABEL, &regions));
        Arc::new(shared)
    }

    /// Whether it is a copy, which mutes only global alerts.
    pub fn is_copy(&self) -> bool {
        self.annotations.contains_key(COPIED_FROM)
    }

    /// Its copy for a region that only evaluates global rules.
    pub(crate) fn copied_from(&self, region: &str) -> Self {
        let mut copy = self.clone();
        if !copy.matchers.contains(&only_global()) {
            copy.matchers.insert(0, only_global());
        }
        copy.annotations.entry(COPIED_FROM.to_owned()).or_insert_with(|| region.to_owned());
        copy
    }

    /// What a frontend's silence is in the regions of its scope, even if this is a copy.
    pub(crate) fn original(&self) -> Self {
        let mut original = self.clone();
        if original.annotations.remove(COPIED_FROM).is_some() && !self.scope().only_global {
            original.matchers.retain(|matcher| *matcher != only_global());
        }
        original
    }

    /// The matchers that its author wrote, apart from those on the region.
    pub fn authored_matchers(&self) -> Vec<Matcher> {
        let scope = self.scope();
        if scope.regions.is_empty() {
            return self.matchers.clone();
        }
        let mut matchers = self.original().matchers;
        matchers.retain(|matcher| scope.source_regions.is_none() || !is_not_global(matcher));
        matchers
    }

    fn allows(&self, name: &str, value: &str) -> bool {
        self.matchers.iter().all(|matcher| matcher.name() != name || matches_value(matcher, value))
    }

    /// Whether it may mute a global alert with one of these names.
    pub fn may_mute_global<'n>(&self, names: impl IntoIterator<Item = &'n String>) -> bool {
        self.allows_global() && names.into_iter().any(|name| self.allows("alertname", name))
    }

    /// Whether its author has not excluded global alerts.
    pub fn allows_global(&self) -> bool {
        self.allows(SCOPE_LABEL, GLOBAL) || self.scope().source_regions.is_some()
    }

    /// Whether `matchers`, which are this silence's, select an alert within its scope.
    pub(super) fn selects(&self, matchers: &[Matcher], labels: &Labels) -> bool {
        let Some(regions) = is_global(labels).then(|| self.scope().source_regions).flatten() else {
            return matches(matchers, labels);
        };
        let label = |name: &str| labels.get(name).unwrap_or_default();
        regions.iter().any(|region| region == label(SOURCE_REGION_LABEL))
            && matchers.iter().all(|one| is_not_global(one) || matches_value(one, label(one.name())))
    }

    /// Takes over from `known` what an update in place must not change.
    pub fn keep_scope_of(&mut self, known: &Self) {
        for name in [SCOPE_ANNOTATION, COPIED_FROM] {
            match known.annotations.get(name) {
                Some(value) => self.annotations.insert(name.to_owned(), value.clone()),
                None => self.annotations.remove(name),
            };
        }
        self.note_end(known.ends_at);
    }

    /// The `updated_at` of its next version. The latest version wins between regions, whose clocks may differ.
    pub(crate) fn next_update(&self, now: i64) -> i64 {
        if self.annotations.contains_key(SCOPE_ANNOTATION) { now.max(self.updated_at + 1) } else { now }
    }
}
