//! Compares the settings that all regions with global rules or shared definitions must agree on.
//! No I/O.
//!
//! A region reports them as `KEY=DIGEST,KEY=DIGEST` in its responses to probes. One with neither
//! reports nothing and is not compared.

use std::collections::BTreeMap;

pub(crate) const GLOBAL_RULES: &str = "global-rules";
pub(crate) const DEFINITION_HOMES: &str = "definition-homes";
pub(crate) const ALERTMANAGER_FILE: &str = "alertmanager-file";

/// Returns what a region with these `settings` reports.
pub(crate) fn encode_report(settings: &BTreeMap<&str, &str>) -> String {
    let pairs = settings.iter().map(|(key, value)| format!("{key}={value}"));
    match settings.contains_key(GLOBAL_RULES) || settings.contains_key(DEFINITION_HOMES) {
        true => Vec::from_iter(pairs).join(","),
        false => String::new(),
    }
}

/// Returns the key, this region's value and the other's, for each setting that both have and that
/// differs.
pub(crate) fn find_differences<'a>(own: &'a str, other: &'a str) -> Vec<[&'a str; 3]> {
    let decode = |text: &'a str| text.split(',').filter_map(|pair| pair.split_once('='));
    let other = BTreeMap::from_iter(decode(other));
    let both = decode(own).filter_map(|(key, value)| Some([key, value, other.get(key)?]));
    both.filter(|[_, own, other]| own != other).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_regions_with_global_rules_or_shared_definitions_are_compared() {
        let report = |pairs: &[(&str, &str)]| encode_report(&pairs.iter().copied().collect());
        let own = report(&[(GLOBAL_RULES, "a"), (ALERTMANAGER_FILE, "x")]);
        for (other, expected) in [
            (&[(ALERTMANAGER_FILE, "y")][..], vec![]),
            (
                &[(DEFINITION_HOMES, "h"), (ALERTMANAGER_FILE, "y")],
                vec![[ALERTMANAGER_FILE, "x", "y"]],
            ),
            (&[(GLOBAL_RULES, "b")], vec![[GLOBAL_RULES, "a", "b"]]),
            (
                &[(GLOBAL_RULES, "a"), (ALERTMANAGER_FILE, "y")],
                vec![[ALERTMANAGER_FILE, "x", "y"]],
            ),
        ] {
            assert_eq!(find_differences(&own, &report(other)), expected);
        }
    }
}
