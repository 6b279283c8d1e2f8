//! The silences that regions copy from each other, so that a global alert is muted wherever it is evaluated.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::Matcher;
use model::scope::{GLOBAL, SCOPE_LABEL};

use super::{MAX_SILENCES, State};
use crate::{Silence, SilenceState, matches_value};

/// The annotation of a silence that was copied from another region, and mutes only global alerts.
pub const COPIED_FROM: &str = "copied_from_region";

impl State {
    /// The visible silences that may match a global alert with one of these names.
    pub(super) fn shared_silences(
        &self,
        names: &BTreeSet<String>,
        is_visible: impl Fn(&Silence) -> bool,
    ) -> Vec<Arc<Silence>> {
        let may_match = |silence: &&Arc<Silence>| {
            let allows = |name: &str, value: &str| {
                silence.matchers.iter().all(|one| one.name() != name || matches_value(one, value))
            };
            is_visible(silence)
                && allows(SCOPE_LABEL, GLOBAL)
                && names.iter().any(|name| allows("alertname", name))
        };
        self.silences.values().filter(may_match).cloned().collect()
    }

    /// Takes over the silences that are newer in `region`. Returns the number for which there is no room.
    pub(super) fn merge_silences(&mut self, region: &str, silences: &[Arc<Silence>], now: i64) -> usize {
        let mut left_out = 0;
        for silence in silences {
            let mut copy = Silence::clone(silence);
            match self.silences.get(&silence.id) {
                Some(own) if own.updated_at >= silence.updated_at => continue,
                Some(own) => {
                    (copy.matchers, copy.annotations) = (own.matchers.clone(), own.annotations.clone())
                }
                None if silence.span(now) == SilenceState::Expired => continue,
                None if self.silences.len() >= MAX_SILENCES => {
                    left_out += 1;
                    continue;
                }
                None => {
                    let scope = Matcher::equal(SCOPE_LABEL, GLOBAL);
                    if !copy.matchers.contains(&scope) {
                        copy.matchers.insert(0, scope);
                    }
                    copy.annotations.entry(COPIED_FROM.to_owned()).or_insert_with(|| region.to_owned());
                }
            }
            self.silences.insert(copy.id.clone(), Arc::new(copy));
            self.index.reset();
        }
        left_out
    }
}
