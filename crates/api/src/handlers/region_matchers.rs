//! Translates between the regions in which a silence mutes alerts and the matchers that state them.
//!
//! `__region__` restricts local and global alerts, and `__local_region__` only local ones. A silence is listed with the
//! matchers that would create it, wherever it was created.

use std::collections::BTreeSet;

use alert::{matcher_for_values, matches_value};
use model::scope::{GLOBAL, SCOPE_LABEL};
use model::{MatchOp, Matcher};
use query::REGION_LABEL;

const LOCAL_REGION_LABEL: &str = "__local_region__";

/// Returns whether `matcher` selects regions. Frontends interpret such matchers; no alert has their
/// labels.
pub(crate) fn is_region_matcher(matcher: &Matcher) -> bool {
    [REGION_LABEL, LOCAL_REGION_LABEL].contains(&matcher.name())
}

/// Whether `matchers` allow the local alerts of `region`.
pub(super) fn allows_local(matchers: &[Matcher], region: &str) -> bool {
    matchers.iter().filter(|matcher| is_region_matcher(matcher)).all(|matcher| matches_value(matcher, region))
}

/// Whether `matchers` allow the global alerts about `region`, which is empty for those about no single region.
pub(super) fn allows_global(matchers: &[Matcher], region: &str) -> bool {
    let mut region_matchers = matchers.iter().filter(|matcher| matcher.name() == REGION_LABEL);
    // An alert that is about no single region may be caused by the region that a negative matcher
    // excludes.
    let is_positive = |matcher: &Matcher| matches!(matcher.op(), MatchOp::Equal | MatchOp::Regex);
    region_matchers
        .all(|matcher| matches_value(matcher, region) && (!region.is_empty() || is_positive(matcher)))
}

/// The subset of matching global alerts that a silence mutes.
#[derive(Debug)]
pub(super) enum GlobalReach {
    /// No global alert can match the silence.
    NotApplicable,
    /// The silence mutes no global alerts, because it is stored only in regions that do not
    /// evaluate them.
    Nothing,
    /// The silence mutes the global alerts with these values of `source_region`.
    SourceRegions(BTreeSet<String>),
    All,
}

/// Returns the region matchers of a silence that mutes the local alerts of the regions `local`, and
/// the global alerts in `global`. `is_everywhere` means that `local` has all regions.
pub(super) fn region_matchers(
    local: &[String],
    is_everywhere: bool,
    global: GlobalReach,
) -> Option<Vec<Matcher>> {
    let local_matchers =
        |name| if is_everywhere { Some(Vec::new()) } else { Some(vec![matcher_for_values(name, local)?]) };
    match global {
        GlobalReach::NotApplicable => local_matchers(REGION_LABEL),
        GlobalReach::All => local_matchers(LOCAL_REGION_LABEL),
        GlobalReach::Nothing => {
            let not_global = Matcher::new(SCOPE_LABEL, MatchOp::NotEqual, GLOBAL).ok()?;
            Some([vec![not_global], local_matchers(REGION_LABEL)?].concat())
        }
        GlobalReach::SourceRegions(mut regions) => {
            let is_all_local = regions.iter().all(|name| name.is_empty() || local.contains(name));
            let mut matchers = if is_all_local { Vec::new() } else { local_matchers(LOCAL_REGION_LABEL)? };

            regions.extend(local.iter().cloned());
            let mut regions = Vec::from_iter(regions);
            regions.sort_by_key(String::is_empty);
            matchers.push(matcher_for_values(REGION_LABEL, &regions)?);
            Some(matchers)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGIONS: [&str; 4] = ["eu", "eu.2", "eux2", ""];

    fn region_subset(bits: usize) -> Vec<String> {
        (0..4).filter(|index| (bits >> index) & 1 == 1).map(|index| REGIONS[index].to_owned()).collect()
    }

    #[test]
    fn the_listed_matchers_allow_exactly_what_a_silence_mutes() {
        for (local_bits, more_bits) in (0..8).flat_map(|local| (0..=16).map(move |more| (local, more))) {
            let local = region_subset(local_bits);
            let source_regions = region_subset(if more_bits == 16 { 15 } else { local_bits | more_bits });
            let global = match more_bits {
                16 => GlobalReach::All,
                _ if source_regions.is_empty() => continue,
                _ => GlobalReach::SourceRegions(source_regions.iter().cloned().collect()),
            };
            let matchers = region_matchers(&local, local_bits == 7, global).unwrap();

            for region in REGIONS.map(str::to_owned) {
                assert_eq!(
                    allows_global(&matchers, &region),
                    source_regions.contains(&region),
                    "{matchers:?} {region}"
                );
                let is_local_correct = allows_local(&matchers, &region) == local.contains(&region);
                assert!(region.is_empty() || is_local_correct, "{matchers:?} {region}");
            }
        }
    }

    #[test]
    fn excluding_a_region_excludes_alerts_without_source_region() {
        let matchers = alert::parse_matchers("__region__!=za").unwrap();
        assert_eq!(["eu", "za", ""].map(|region| allows_global(&matchers, region)), [true, false, false]);
    }
}
