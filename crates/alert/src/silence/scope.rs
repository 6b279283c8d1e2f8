//! The regional scope of a silence, which determines the global alerts that it mutes.
//!
//! The scope is stored as an annotation. A silence for specific regions also has the matcher
//! `__scope__!="global"`, so that its matchers alone mute too few global alerts rather than too
//! many.

use std::sync::Arc;

use model::scope::{GLOBAL, SCOPE_LABEL, SOURCE_REGION_LABEL, has_global_rule_scope_label};
use model::{Labels, MatchOp, Matcher};
use serde::{Deserialize, Serialize};

use super::Silence;
use crate::matcher::{all_matchers_match, matches_label_value};
use crate::state::COPIED_FROM;

/// The annotation that holds a [`SilenceScope`] as JSON.
const SCOPE_ANNOTATION: &str = "isobar_scope";

/// The regions and the tenant to which a silence applies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SilenceScope {
    /// The regions for which a frontend created the silence. Empty if it was created directly in a
    /// region.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub regions: Vec<String>,
    /// If set, the silence mutes only those global alerts whose `source_region` is one of these
    /// values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_regions: Option<Vec<String>>,
    /// The tenant that owns the silence on the multi-region frontend that created it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Whether the silence's author wrote the matcher `__scope__="global"`. If not, Isobar added
    /// that matcher when it copied the silence from another region.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    only_global: bool,
    /// The latest end time of any version of the silence, in ms. A stored silence may lack it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) latest_end: Option<i64>,
}

fn global_scope_matcher() -> Matcher {
    Matcher::equal(SCOPE_LABEL, GLOBAL)
}

/// Returns a matcher that matches exactly these values of the label `name`. Returns `None` only if
/// there are too many for a regular expression.
pub fn matcher_for_values(name: &str, values: &[String]) -> Option<Matcher> {
    let escape_value = |value: &String| -> String {
        let escape = |c: char| {
            r"\.+*?()|[]{}^$"
                .contains(c)
                .then_some('\\')
                .into_iter()
                .chain([c])
        };
        value.chars().flat_map(escape).collect()
    };
    match values {
        [] => Some(Matcher::equal(name, "")),
        [only] => Some(Matcher::equal(name, only.as_str())),
        _ => Matcher::new(
            name,
            MatchOp::Regex,
            values
                .iter()
                .map(escape_value)
                .collect::<Vec<_>>()
                .join("|"),
        )
        .ok(),
    }
}

fn excludes_global_alerts(matcher: &Matcher) -> bool {
    matcher.name() == SCOPE_LABEL
        && matcher.match_op() == MatchOp::NotEqual
        && matcher.value() == GLOBAL
}

impl Silence {
    /// Returns the scope from the silence's annotation, or the default scope if there is none.
    pub fn scope(&self) -> SilenceScope {
        let text = self.annotations.get(SCOPE_ANNOTATION);
        // A stored annotation may hold any text, so invalid JSON is ignored.
        text.and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }

    pub(super) fn set_scope_annotation(&mut self, scope: &SilenceScope) {
        self.annotations.insert(
            SCOPE_ANNOTATION.to_owned(),
            serde_json::json!(scope).to_string(),
        );
    }

    /// Removes the annotations `isobar_scope` and `copied_from_region`. Clients must not set them,
    /// but may have copied them from another silence.
    pub fn remove_scope_annotations(&mut self) {
        self.annotations.remove(SCOPE_ANNOTATION);
        self.annotations.remove(COPIED_FROM);
    }

    /// Scopes the silence to `regions`. With `source_regions`, it mutes only the global alerts
    /// about those regions.
    pub fn scope_silence_to_regions(
        &mut self,
        regions: Vec<String>,
        source_regions: Option<Vec<String>>,
        tenant: Option<String>,
    ) {
        let source_regions =
            source_regions.filter(|_| self.allows_label_value(SCOPE_LABEL, GLOBAL));
        let is_restricted = source_regions.is_some();
        let scope = SilenceScope {
            source_regions,
            regions,
            tenant,
            only_global: self.matchers.contains(&global_scope_matcher()),
            latest_end: Some(self.ends_at),
        };

        self.set_scope_annotation(&scope);
        if is_restricted {
            self.matchers
                .extend(Matcher::new(SCOPE_LABEL, MatchOp::NotEqual, GLOBAL));
        }
    }

    /// Scopes a silence that is created directly in `region`: it mutes global alerts about other
    /// regions only if its matchers name them explicitly.
    pub fn scope_to_local_region(&mut self, region: &str) {
        let names_alerts = |matcher: &Matcher| match (matcher.name(), matcher.match_op()) {
            (SCOPE_LABEL | SOURCE_REGION_LABEL, _) | ("alertname", MatchOp::Equal) => true,
            // A catch-all regex such as `.+` does not count as naming specific alerts.
            ("alertname", MatchOp::Regex) => !matches_label_value(matcher, "?"),
            _ => false,
        };
        let excludes_other_regions = !self.matchers.iter().any(names_alerts);
        self.set_scope_annotation(&SilenceScope {
            source_regions: excludes_other_regions.then(|| vec![region.to_owned(), String::new()]),
            latest_end: Some(self.ends_at),
            ..SilenceScope::default()
        });
    }

    /// Returns the silence as it is sent to other regions that evaluate global rules. If it was
    /// created directly in a region, it gets a `source_region` matcher for the regions that it
    /// applies to, because frontends list a copy by its matchers alone, and recreating it from that
    /// list would mute too many alerts.
    pub(crate) fn to_silence_for_peer_regions(self: &Arc<Self>) -> Arc<Self> {
        let scope = self.scope();
        let is_direct = scope.regions.is_empty() && !self.is_copy_from_peer_region();
        let Some(regions) = scope.source_regions.filter(|_| is_direct) else {
            return Arc::clone(self);
        };

        let mut shared = Self::clone(self);
        // The new matcher is prepended, because the tenant matcher must stay last.
        shared
            .matchers
            .splice(..0, matcher_for_values(SOURCE_REGION_LABEL, &regions));
        Arc::new(shared)
    }

    /// Whether the silence is a copy from another region, which mutes only global alerts.
    pub fn is_copy_from_peer_region(&self) -> bool {
        self.annotations.contains_key(COPIED_FROM)
    }

    /// Returns a copy of this silence that mutes only global alerts, for a region that is outside
    /// its scope but evaluates global rules. `region` is recorded as the origin of the copy.
    pub(crate) fn copy_that_mutes_only_global_alerts(&self, region: &str) -> Self {
        let mut copy = self.clone();
        if !copy.matchers.contains(&global_scope_matcher()) {
            copy.matchers.insert(0, global_scope_matcher());
        }
        copy.annotations
            .entry(COPIED_FROM.to_owned())
            .or_insert_with(|| region.to_owned());
        copy
    }

    /// Reverts [`Self::copy_that_mutes_only_global_alerts`]: returns a silence that a multi-region
    /// frontend created, as it is stored in the regions that it was created for.
    pub(crate) fn undo_copy_for_peer_region(&self) -> Self {
        let mut original = self.clone();
        if original.annotations.remove(COPIED_FROM).is_some() && !self.scope().only_global {
            original
                .matchers
                .retain(|matcher| *matcher != global_scope_matcher());
        }
        original
    }

    /// Returns the silence's matchers without the `__scope__` matchers that Isobar added to scope
    /// or copy it.
    pub fn user_written_matchers(&self) -> Vec<Matcher> {
        let scope = self.scope();
        if scope.regions.is_empty() {
            return self.matchers.clone();
        }
        let mut matchers = self.undo_copy_for_peer_region().matchers;
        matchers
            .retain(|matcher| scope.source_regions.is_none() || !excludes_global_alerts(matcher));
        matchers
    }

    fn allows_label_value(&self, name: &str, value: &str) -> bool {
        self.matchers
            .iter()
            .all(|matcher| matcher.name() != name || matches_label_value(matcher, value))
    }

    /// Whether the silence may mute a global alert with one of these names.
    pub fn may_mute_global_alerts<'n>(&self, names: impl IntoIterator<Item = &'n String>) -> bool {
        self.is_applicable_to_global_alerts()
            && names
                .into_iter()
                .any(|name| self.allows_label_value("alertname", name))
    }

    /// Whether the silence's author has not excluded global alerts.
    pub fn is_applicable_to_global_alerts(&self) -> bool {
        self.allows_label_value(SCOPE_LABEL, GLOBAL) || self.scope().source_regions.is_some()
    }

    /// Whether `matchers`, which must be this silence's, match an alert with `labels` within the
    /// silence's scope.
    pub(super) fn matches_within_scope(&self, matchers: &[Matcher], labels: &Labels) -> bool {
        let Some(regions) = has_global_rule_scope_label(labels)
            .then(|| self.scope().source_regions)
            .flatten()
        else {
            return all_matchers_match(matchers, labels);
        };
        let label = |name: &str| labels.get(name).unwrap_or_default();
        regions
            .iter()
            .any(|region| region == label(SOURCE_REGION_LABEL))
            && matchers.iter().all(|matcher| {
                excludes_global_alerts(matcher)
                    || matches_label_value(matcher, label(matcher.name()))
            })
    }

    /// Copies the annotations `isobar_scope` and `copied_from_region` from `existing`, because an
    /// in-place update of a silence must not change them.
    pub fn copy_scope_annotations_from(&mut self, existing: &Self) {
        for name in [SCOPE_ANNOTATION, COPIED_FROM] {
            match existing.annotations.get(name) {
                Some(value) => self.annotations.insert(name.to_owned(), value.clone()),
                None => self.annotations.remove(name),
            };
        }
        self.extend_latest_end_time(existing.ends_at);
    }

    /// Returns the `updated_at` for the next version of the silence. For a scoped silence it always
    /// increases, because regions keep the latest version and their clocks may differ.
    pub(crate) fn next_update_timestamp(&self, now: i64) -> i64 {
        if self.annotations.contains_key(SCOPE_ANNOTATION) {
            now.max(self.updated_at + 1)
        } else {
            now
        }
    }
}
