//! Converts between the regions in which a silence mutes alerts and the region matchers that
//! express this.
//!
//! `__region__` restricts local and global alerts, and `__local_region__` only local ones. A
//! silence is listed with the matchers that would create it, wherever it was created.

use std::collections::BTreeSet;

use alert::{matcher_for_values, matches_label_value};
use model::scope::{GLOBAL, SCOPE_LABEL};
use model::{MatchOp, Matcher};
use query::REGION_LABEL;

const LOCAL_REGION_LABEL: &str = "__local_region__";

/// Returns whether `matcher` selects regions. A multi-region frontend interprets such matchers
/// itself, because no alert has these labels.
pub(crate) fn is_region_matcher(matcher: &Matcher) -> bool {
    [REGION_LABEL, LOCAL_REGION_LABEL].contains(&matcher.name())
}

/// Whether the region matchers among `matchers` select the local alerts of `region`.
pub(super) fn matchers_select_local_alerts_of_region(matchers: &[Matcher], region: &str) -> bool {
    matchers
        .iter()
        .filter(|matcher| is_region_matcher(matcher))
        .all(|matcher| matches_label_value(matcher, region))
}

/// Whether the region matchers among `matchers` select the global alerts (those of rules over
/// several regions) that concern `region`. `region` is empty for alerts that concern no single
/// region.
pub(super) fn matchers_select_global_alerts_of_region(matchers: &[Matcher], region: &str) -> bool {
    let mut region_matchers = matchers
        .iter()
        .filter(|matcher| matcher.name() == REGION_LABEL);
    // A negative region matcher never selects a global alert that concerns no single region,
    // because the excluded region may be the cause of that alert.
    let is_positive =
        |matcher: &Matcher| matches!(matcher.match_op(), MatchOp::Equal | MatchOp::Regex);
    region_matchers.all(|matcher| {
        matches_label_value(matcher, region) && (!region.is_empty() || is_positive(matcher))
    })
}

/// The subset of matching global alerts that a silence mutes.
#[derive(Debug)]
pub(super) enum MutedGlobalAlerts {
    /// The silence's matchers cannot match any global alert (an alert of a rule over several
    /// regions).
    NotApplicable,
    /// The silence mutes no global alerts, because it is stored only in regions that do not
    /// evaluate the rules of those alerts.
    Nothing,
    /// The silence mutes the global alerts with these values of `source_region`.
    SourceRegions(BTreeSet<String>),
    All,
}

/// Builds the region matchers of a silence that mutes the local alerts of the regions `local`, and
/// the global alerts in `global`. `is_everywhere` means that `local` contains all regions.
pub(super) fn build_silence_region_matchers(
    local: &[String],
    is_everywhere: bool,
    global: MutedGlobalAlerts,
) -> Option<Vec<Matcher>> {
    let local_matchers = |name| {
        if is_everywhere {
            Some(Vec::new())
        } else {
            Some(vec![matcher_for_values(name, local)?])
        }
    };
    match global {
        MutedGlobalAlerts::NotApplicable => local_matchers(REGION_LABEL),
        MutedGlobalAlerts::All => local_matchers(LOCAL_REGION_LABEL),
        MutedGlobalAlerts::Nothing => {
            let not_global = Matcher::new(SCOPE_LABEL, MatchOp::NotEqual, GLOBAL).ok()?;
            Some([vec![not_global], local_matchers(REGION_LABEL)?].concat())
        }
        MutedGlobalAlerts::SourceRegions(mut regions) => {
            let is_all_local = regions
                .iter()
                .all(|name| name.is_empty() || local.contains(name));
            let mut matchers = if is_all_local {
                Vec::new()
            } else {
                local_matchers(LOCAL_REGION_LABEL)?
            };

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

    fn regions_from_bitmask(bits: usize) -> Vec<String> {
        (0..4)
            .filter(|index| (bits >> index) & 1 == 1)
            .map(|index| REGIONS[index].to_owned())
            .collect()
    }

    #[test]
    fn region_matchers_select_exactly_the_alerts_that_a_silence_mutes() {
        for (local_bits, more_bits) in
            (0..8).flat_map(|local| (0..=16).map(move |more| (local, more)))
        {
            let local = regions_from_bitmask(local_bits);
            let source_regions = regions_from_bitmask(if more_bits == 16 {
                15
            } else {
                local_bits | more_bits
            });
            let global = match more_bits {
                16 => MutedGlobalAlerts::All,
                _ if source_regions.is_empty() => continue,
                _ => MutedGlobalAlerts::SourceRegions(source_regions.iter().cloned().collect()),
            };
            let matchers = build_silence_region_matchers(&local, local_bits == 7, global).unwrap();

            for region in REGIONS.map(str::to_owned) {
                assert_eq!(
                    matchers_select_global_alerts_of_region(&matchers, &region),
                    source_regions.contains(&region),
                    "{matchers:?} {region}"
                );
                let is_local_correct = matchers_select_local_alerts_of_region(&matchers, &region)
                    == local.contains(&region);
                assert!(
                    region.is_empty() || is_local_correct,
                    "{matchers:?} {region}"
                );
            }
        }
    }

    #[test]
    fn negative_region_matcher_does_not_select_global_alerts_without_source_region() {
        let matchers = alert::parse_matchers("__region__!=za").unwrap();
        assert_eq!(
            ["eu", "za", ""]
                .map(|region| matchers_select_global_alerts_of_region(&matchers, region)),
            [true, false, false]
        );
    }
}
