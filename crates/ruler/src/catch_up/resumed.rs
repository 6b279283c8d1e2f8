//! Finds the targets whose scraper was down during an outage and has resumed. It has no backlog,
//! and writes no staleness markers for the pods that were removed meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use model::Labels;

use super::check::keep_labels;
use super::selector::TARGET_LABELS;

/// `up_series` are those from before the outage, each with whether it has resumed after a gap.
/// Unless `were_scrapers_down` is known, such a gap may be that of one sender among several.
pub(super) fn find_targets_of_resumed_scrapers<'a>(
    up_series: impl Iterator<Item = (&'a Labels, bool)>,
    were_scrapers_down: bool,
) -> BTreeSet<Labels> {
    // A sender can have a job of the same name, but its series also have external labels.
    let mut jobs = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
    for (up, has_resumed) in up_series {
        let names = Vec::from_iter(up.iter().map(|(name, _)| name));
        let job = keep_labels(up, &TARGET_LABELS[..2]);
        let (all, resumed) = jobs.entry((job, names)).or_default();
        all.push(up);
        resumed.extend(has_resumed.then_some(up));
    }

    let (mut found, mut others) = (BTreeSet::new(), BTreeSet::new());
    for (all, resumed) in jobs.into_values() {
        let mut common = Vec::from_iter(resumed.iter().take(1).flat_map(|up| up.iter()));
        common.retain(|(name, value)| resumed.iter().all(|up| up.get(name) == Some(value)));
        let has_same_scraper = |up: &Labels| match were_scrapers_down {
            true => !resumed.is_empty(),
            false => {
                2 * resumed.len() > all.len()
                    && (common.iter()).all(|(name, value)| up.get(name) == Some(value))
            }
        };
        for up in &all {
            let targets = if has_same_scraper(up) {
                &mut found
            } else {
                &mut others
            };
            targets.insert(keep_labels(up, &TARGET_LABELS));
        }
    }
    &found - &others
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sender_that_lost_its_buffer_does_not_vouch_for_others() {
        let up =
            [("a", "1"), ("b", "1"), ("c", "1"), ("d", "1"), ("e", "2")].map(|(instance, dc)| {
                Labels::from_pairs([("instance", instance), ("dc", dc)]).unwrap()
            });
        let find = |resumed, were_scrapers_down| {
            let series = up.iter().zip((0..).map(|index| index < resumed));
            let found = find_targets_of_resumed_scrapers(series, were_scrapers_down);
            String::from_iter(found.iter().map(|target| target.get("instance").unwrap()))
        };
        assert_eq!([find(0, true), find(1, true)], ["", "abcde"]);
        assert_eq!([find(2, false), find(3, false)], ["", "abcd"]);
    }
}
