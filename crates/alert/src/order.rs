//! Alertmanager's order of alerts and groups, in notifications and in the API.

use std::cmp::{Ordering, Reverse};

use model::Labels;

/// By job and instance, those without one last, and then by all labels.
pub(crate) fn of_alerts(a: &Labels, b: &Labels) -> Ordering {
    let by = |name: &str| {
        let (a, b) = (a.get(name), b.get(name));
        (a.is_none(), a).cmp(&(b.is_none(), b))
    };
    by("job").then_with(|| by("instance")).then_with(|| of_labels(a, b))
}

/// Smaller sets first. Otherwise the first label that differs decides, and a missing one comes first.
pub(crate) fn of_labels(a: &Labels, b: &Labels) -> Ordering {
    let key = |(name, value)| (Reverse(name), value);
    a.len().cmp(&b.len()).then_with(|| a.iter().map(key).cmp(b.iter().map(key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alerts_are_sorted_as_by_alertmanager() {
        let sorted =
            ["job=a z=1", "instance=1 job=b", "job=b", "instance=0", "z=9", "b=1 c=1", "a=1 c=1", "a=2 b=1"]
                .map(|text| {
                    Labels::from_pairs(text.split(' ').filter_map(|pair| pair.split_once('='))).unwrap()
                });
        let mut alerts = sorted.clone();
        alerts.reverse();
        alerts.sort_by(of_alerts);
        assert_eq!(alerts, sorted);
    }
}
