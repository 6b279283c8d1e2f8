//! Translates between the regions in which a silence mutes alerts and the matchers that state them.
//!
//! `__region__` restricts local and global alerts, and `__local_region__` only local ones. A silence is listed with the
//! matchers that would create it, wherever it was created.

use std::collections::BTreeSet;

use alert::{matcher_of_any, matches_value};
use model::scope::{GLOBAL, SCOPE_LABEL};
use model::{MatchOp, Matcher};
use query::REGION_LABEL;

const LOCAL_REGION_LABEL: &str = "__local_region__";

/// Whether it is a matcher for frontends, on a label that no alert has.
pub(crate) fn is_region_matcher(matcher: &Matcher) -> bool {
    [REGION_LABEL, LOCAL_REGION_LABEL].contains(&matcher.name())
}

/// Whether `matchers` allow the local alerts of `region`.
pub(super) fn allows_local(matchers: &[Matcher], region: &str) -> bool {
    matchers.iter().filter(|one| is_region_matcher(one)).all(|one| matches_value(one, region))
}

/// Whether `matchers` allow the global alerts about `region`, which is empty for those about no single region.
pub(super) fn allows_global(matchers: &[Matcher], region: &str) -> bool {
    let mut on_region = matchers.iter().filter(|one| one.name() == REGION_LABEL);
    // An alert about no single region may be due to the one that a negative matcher spares.
    let is_positive = |one: &Matcher| matches!(one.op(), MatchOp::Equal | MatchOp::Regex);
    on_region.all(|one| matches_value(one, region) && (!region.is_empty() || is_positive(one)))
}

/// Which of the global alerts that a silence's own matchers select it mutes.
#[derive(Debug)]
pub(super) enum GlobalReach {
    /// There are no such alerts.
    NotApplicable,
    /// None: it is stored only where they are not evaluated.
    Nothing,
    /// Those with these values of `source_region`.
    About(BTreeSet<String>),
    All,
}

/// The matchers for a silence that mutes the local alerts of `local`, which `is_everywhere` or not, and `global`.
pub(super) fn region_matchers(
    local: &[String],
    is_everywhere: bool,
    global: GlobalReach,
) -> Option<Vec<Matcher>> {
    let on_local =
        |name| if is_everywhere { Some(Vec::new()) } else { Some(vec![matcher_of_any(name, local)?]) };
    match global {
        GlobalReach::NotApplicable => on_local(REGION_LABEL),
        GlobalReach::All => on_local(LOCAL_REGION_LABEL),
        GlobalReach::Nothing => {
            let not_global = Matcher::new(SCOPE_LABEL, MatchOp::NotEqual, GLOBAL).ok()?;
            Some([vec![not_global], on_local(REGION_LABEL)?].concat())
        }
        GlobalReach::About(mut regions) => {
            let is_all_local = regions.iter().all(|name| name.is_empty() || local.contains(name));
            let mut matchers = if is_all_local { Vec::new() } else { on_local(LOCAL_REGION_LABEL)? };

            regions.extend(local.iter().cloned());
            let mut regions = Vec::from_iter(regions);
            regions.sort_by_key(String::is_empty);
            matchers.push(matcher_of_any(REGION_LABEL, &regions)?);
            Some(matchers)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGIONS: [&str; 4] = ["eu", "eu.2", "eux2", ""];

    fn subset(bits: usize) -> Vec<String> {
        (0..4).filter(|at| (bits >> at) & 1 == 1).map(|at| REGIONS[at].to_owned()).collect()
    }

    #[test]
    fn the_listed_matchers_allow_exactly_what_a_silence_mutes() {
        for (local_bits, more_bits) in (0..8).flat_map(|local| (0..=16).map(move |more| (local, more))) {
            let local = subset(local_bits);
            let about = subset(if more_bits == 16 { 15 } else { local_bits | more_bits });
            let global = match more_bits {
                16 => GlobalReach::All,
                _ if about.is_empty() => continue,
                _ => GlobalReach::About(about.iter().cloned().collect()),
            };
            let matchers = region_matchers(&local, local_bits == 7, global).unwrap();

            for region in REGIONS.map(str::to_owned) {
                assert_eq!(
                    allows_global(&matchers, &region),
                    about.contains(&region),
                    "{matchers:?} {region}"
                );
                let is_local_right = allows_local(&matchers, &region) == local.contains(&region);
                assert!(region.is_empty() || is_local_right, "{matchers:?} {region}");
            }
        }
    }

    #[test]
    fn sparing_a_region_spares_the_alerts_about_no_single_region() {
        let matchers = alert::parse_matchers("__region__!=za").unwrap();
        assert_eq!(["eu", "za", ""].map(|region| allows_global(&matchers, region)), [true, false, false]);
    }
}
