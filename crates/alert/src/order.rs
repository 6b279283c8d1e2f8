//! Alertmanager's order of alerts and groups, in notifications and in the API.

use std::cmp::{Ordering, Reverse};

use model::Labels;

/// Compares alerts by `job`, then by `instance`, then by all labels. An alert without `job` or
/// `instance` sorts last.
pub(crate) fn compare_alerts(a: &Labels, b: &Labels) -> Ordering {
    let by_label = |name: &str| {
        let a = a.get(name);
        let b = b.get(name);
        (a.is_none(), a).cmp(&(b.is_none(), b))
    };
    by_label("job")
        .then_with(|| by_label("instance"))
        .then_with(|| compare_labels(a, b))
}

/// Compares label sets. Smaller sets sort first. Otherwise the first label that differs decides,
/// and a missing label sorts first.
pub(crate) fn compare_labels(a: &Labels, b: &Labels) -> Ordering {
    let key = |(name, value)| (Reverse(name), value);
    a.len()
        .cmp(&b.len())
        .then_with(|| a.iter().map(key).cmp(b.iter().map(key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alert_order_matches_alertmanager() {
        let sorted = [
            "job=a z=1",
            "instance=1 job=b",
            "job=b",
            "instance=0",
            "z=9",
            "b=1 c=1",
            "a=1 c=1",
            "a=2 b=1",
        ]
        .map(|text| {
            Labels::from_pairs(text.split(' ').filter_map(|pair| pair.split_once('='))).unwrap()
        });
        let mut alerts = sorted.clone();
        alerts.reverse();
        alerts.sort_by(compare_alerts);
        assert_eq!(alerts, sorted);
    }
}
