//! Merges `keep_input_for` into the retention rules.
//!
//! `keep_input_for` shortens the default and tenant-wide retention of a stream aggregation's input
//! series. A retention rule with a `match` and a longer time takes precedence over it.

use model::{Matcher, TenantId};
use ruler::Aggregation;

use crate::isobar::RetentionRule;

fn is_overridden_by_keep_input_for(rule: &RetentionRule, keep_input_for: i64) -> bool {
    rule.matchers.is_empty() || rule.time_ms <= keep_input_for
}

/// Returns the retention rules, including those derived from `keep_input_for`, in order of
/// precedence.
pub(crate) fn merge_retention_rules(
    entries: &[Aggregation],
    rules: &[RetentionRule],
    default_tenant: &TenantId,
) -> Vec<RetentionRule> {
    let tenant_of = |entry: &Aggregation| {
        entry
            .tenant
            .clone()
            .unwrap_or_else(|| default_tenant.clone())
    };
    let mut inputs = Vec::new();
    for entry in entries.iter().filter(|entry| entry.keep_input_for > 0) {
        let tenant = tenant_of(entry);
        for matchers in entry.selectors_of_expiring_input_series() {
            let readers = entries.iter().filter(|reader| {
                tenant_of(reader) == tenant && reader.may_read_or_write_series(&matchers)
            });
            let waits_for = readers
                .map(|reader| reader.input_expiry_watermark_key(&tenant))
                .collect();
            inputs.push(RetentionRule {
                tenant: Some(tenant.clone()),
                matchers,
                time_ms: entry.keep_input_for,
                waits_for,
            });
        }
    }
    inputs.sort_by_key(|rule| -rule.time_ms);

    let mut merged = Vec::new();
    for rule in rules {
        let tenant_inputs = inputs
            .iter()
            .filter(|input| rule.tenant.is_none() || rule.tenant == input.tenant);
        merged.extend(
            tenant_inputs
                .filter(|input| is_overridden_by_keep_input_for(rule, input.time_ms))
                .map(|input| RetentionRule {
                    matchers: [&input.matchers[..], &rule.matchers].concat(),
                    ..input.clone()
                }),
        );
        merged.push(rule.clone());
    }
    merged.extend(inputs);
    merged
}

/// Returns a warning if the `keep_input_for` setting of the stream aggregation `entry` would delete
/// no series.
pub(super) fn ineffective_retention_warning(
    entry: &Aggregation,
    rules: &[RetentionRule],
) -> Option<String> {
    let is_kept = |input: &Vec<Matcher>| {
        rules.iter().any(|rule| {
            (rule.tenant.is_none() || rule.tenant == entry.tenant)
                && !is_overridden_by_keep_input_for(rule, entry.keep_input_for)
                && rule.matchers.iter().all(|matcher| input.contains(matcher))
        })
    };
    (entry.keep_input_for > 0 && entry.selectors_of_expiring_input_series().iter().all(is_kept)).then(|| {
        "keep_input_for has no effect: it never applies to scrape reports, the output of rules, or series with a longer rule in \
         isobar.retention"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use model::Labels;

    use super::*;

    const DAY: i64 = 86_400_000;

    #[test]
    fn keep_input_for_skips_generated_series_and_longer_retention_rules() {
        let text = r#"
isobar:
  retention:
  - {match: '{tier="gold"}', time: 30d}
  - {match: '{tier="test"}', time: 1d}
  - {tenant: anonymous, time: 90d}
  stream_aggregation:
  - {match: '{job="shop"}', interval: 1m, outputs: [total], keep_input_for: 2d}
  - {match: orders, interval: 5m, outputs: [total]}
  - {match: '{job="search"}', interval: 1h, outputs: [total]}
  - {match: 'up{job="db"}', interval: 2m, outputs: [min], keep_input_for: 2d}
"#;

        let loaded = crate::load_config_from_str(text, "f", "".as_ref(), &|_| None).unwrap();
        let rules = loaded.isobar.retention_rules(&TenantId::anonymous());
        let days_and_watermarks = |name: &str, tier: &str| {
            let labels = Labels::empty()
                .with_label("__name__", name)
                .with_label("job", "shop")
                .with_label("tier", tier);
            let matches =
                |matcher: &Matcher| matcher.matches(labels.get(matcher.name()).unwrap_or_default());
            let rule = rules
                .iter()
                .find(|rule| rule.matchers.iter().all(matches))
                .unwrap();
            (rule.time_ms / DAY, rule.waits_for.len())
        };

        assert_eq!(days_and_watermarks("orders", "basic"), (2, 2));
        assert_eq!(days_and_watermarks("scrape_pages_total", "basic"), (2, 2));
        assert_eq!(days_and_watermarks("orders", "test"), (2, 2));
        assert_eq!(days_and_watermarks("orders", "gold"), (30, 0));
        for name in [
            "up",
            "scrape_duration_seconds",
            "ALERTS",
            "job:errors:rate5m",
            "orders:1m_total",
        ] {
            assert_eq!(days_and_watermarks(name, "basic"), (90, 0), "{name}");
        }
        assert!(
            matches!(&loaded.warnings[..], [only] if only.contains("keep_input_for has no effect")),
            "{:?}",
            loaded.warnings
        );
    }
}
