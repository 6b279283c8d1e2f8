//! Decodes and validates the labels of a series that is not in the cache. The rules are
//! Prometheus's: a metric name, UTF-8, no empty or repeated label names, and the label limits.

use model::limits::is_scrape_report_or_alert_state_name;
use model::seam::{DecodeLabels, RejectReason, WriteOrigin};
use model::{LabelError, Labels, LabelsBuilder, TenantLimits};

use crate::limits::RESERVED_LABEL;
use crate::text::{format_labels, truncate_text};

/// The maximum size in bytes of a series' encoded labels. Larger label sets are rejected without
/// decoding, regardless of the configured limits.
const MAX_LABEL_BYTES: usize = 1 << 20;

/// The number of labels by which rule output and synthetic series such as `ALERTS` or
/// `scrape_duration_seconds` may exceed `max_label_names`, because they add labels to those of an
/// accepted series.
const EXTRA_LABELS: u64 = 32;
/// The number of bytes by which rule output and synthetic series such as `ALERTS` may exceed the
/// label length limits, because the labels of an alert are expanded from templates.
const EXTRA_LENGTH: u64 = 4096;

/// The reason why a series is rejected, with a message for the sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    pub(crate) reason: RejectReason,
    pub(crate) text: String,
}

/// Decodes the label set in `bytes`. `builder` is scratch space.
pub(crate) fn decode_labels(
    bytes: &[u8],
    decode: DecodeLabels,
    builder: &mut LabelsBuilder,
) -> Result<Labels, Rejection> {
    if bytes.len() > MAX_LABEL_BYTES {
        return Err(label_limit_rejection(format!(
            "a series has {} bytes of labels, the limit is {MAX_LABEL_BYTES}",
            bytes.len()
        )));
    }

    decode(bytes, builder)
        .and_then(|()| builder.build())
        .map_err(|error| invalid_labels_rejection(&error, builder))
}

/// Checks that the labels under which a series would be stored have a metric name and no reserved
/// label.
pub(crate) fn check_label_names(labels: &Labels) -> Result<(), Rejection> {
    if labels.metric_name().is_empty() {
        let text = format!("series {} has no metric name", format_labels(labels));
        return Err(Rejection {
            reason: RejectReason::InvalidLabels,
            text,
        });
    }
    if labels.get(RESERVED_LABEL).is_some() {
        let text = format!(
            "series {} has the reserved label {RESERVED_LABEL}",
            format_labels(labels)
        );
        return Err(Rejection {
            reason: RejectReason::InvalidLabels,
            text,
        });
    }

    Ok(())
}

/// Checks the labels under which a series would be stored against the limits of its tenant.
pub(crate) fn check_label_limits(
    labels: &Labels,
    limits: &TenantLimits,
    origin: WriteOrigin,
) -> Result<(), Rejection> {
    let exceeded_limit = |size: usize, limit: u64, extra: u64| {
        if limit == 0 || size as u64 <= limit {
            None
        } else if origin == WriteOrigin::Rule
            || is_scrape_report_or_alert_state_name(labels.metric_name())
        {
            (size as u64 - limit > extra).then(|| format!("{limit} plus a reserve of {extra}"))
        } else {
            Some(limit.to_string())
        }
    };

    let n_labels = labels.len();
    if let Some(limit) = exceeded_limit(n_labels, limits.max_label_names, EXTRA_LABELS) {
        return Err(label_limit_rejection(format!(
            "series {} has {n_labels} labels, the limit is {limit} (max_label_names)",
            format_labels(labels)
        )));
    }

    for (name, value) in labels {
        for (kind, text, limit) in [
            ("name", name, limits.max_label_name_length),
            ("value", value, limits.max_label_value_length),
        ] {
            if let Some(limit) = exceeded_limit(text.len(), limit, EXTRA_LENGTH) {
                return Err(label_limit_rejection(format!(
                    "series {} has a label {kind} of {} bytes ({}), the limit is {limit} (max_label_{kind}_length)",
                    truncate_text(labels.metric_name(), 60),
                    text.len(),
                    truncate_text(name, 60),
                )));
            }
        }
    }

    Ok(())
}

fn label_limit_rejection(text: String) -> Rejection {
    Rejection {
        reason: RejectReason::LabelLimit,
        text,
    }
}

pub(crate) fn invalid_labels_rejection(error: &LabelError, builder: &LabelsBuilder) -> Rejection {
    let name = builder
        .get(model::METRIC_NAME)
        .unwrap_or("without a metric name");
    let error = truncate_text(&error.to_string(), 120);
    Rejection {
        reason: RejectReason::InvalidLabels,
        text: format!("series {}: {error}", truncate_text(name, 60)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::labels::push_label_pair;
    use model::seam::decode_canonical_labels;

    fn assert_validation_result(pairs: &[(&str, &str)], expected: &str) {
        let mut bytes = Vec::new();
        for (name, value) in pairs {
            push_label_pair(&mut bytes, name, value);
        }
        let limits = TenantLimits {
            max_label_names: 3,
            max_label_name_length: 8,
            max_label_value_length: 9,
            ..TenantLimits::default()
        };

        let checked = decode_labels(&bytes, decode_canonical_labels, &mut LabelsBuilder::new())
            .and_then(|labels| {
                check_label_names(&labels)?;
                check_label_limits(&labels, &limits, WriteOrigin::External).map(|()| labels)
            });
        let actual = match checked {
            Ok(labels) => format!("{labels:?}"),
            Err(rejection) => format!("{}: {}", rejection.reason.as_str(), rejection.text),
        };
        assert_eq!(actual, expected);
    }

    #[test]
    fn invalid_and_oversized_labels_are_rejected() {
        assert_validation_result(
            &[("__name__", "up"), ("é", "x\n")],
            r#"{"__name__": "up", "é": "x\n"}"#,
        );
        assert_validation_result(
            &[("a", "b")],
            r#"invalid_labels: series {a="b"} has no metric name"#,
        );
        assert_validation_result(&[], "invalid_labels: series {} has no metric name");
        assert_validation_result(
            &[("__name__", "m"), ("a", "1"), ("a", "2")],
            "invalid_labels: series without a metric name: label name \"a\" appears twice",
        );
        assert_validation_result(
            &[("__name__", "m"), ("a", "1"), ("b", "2"), ("c", "3")],
            r#"label_limit: series m{a="1", b="2", c="3"} has 4 labels, the limit is 3 (max_label_names)"#,
        );
        assert_validation_result(
            &[("__name__", "m"), ("long_name", "1")],
            "label_limit: series m has a label name of 9 bytes (long_name), the limit is 8 (max_label_name_length)",
        );
        assert_validation_result(
            &[("__name__", "m"), ("b", "1234567890")],
            "label_limit: series m has a label value of 10 bytes (b), the limit is 9 (max_label_value_length)",
        );

        let big = vec![0; MAX_LABEL_BYTES + 1];
        let rejection =
            decode_labels(&big, decode_canonical_labels, &mut LabelsBuilder::new()).unwrap_err();
        assert_eq!(
            rejection.text,
            "a series has 1048577 bytes of labels, the limit is 1048576"
        );
    }

    #[test]
    fn rule_output_and_synthetic_series_may_exceed_label_limits_by_a_margin() {
        let limits = TenantLimits {
            max_label_names: 2,
            max_label_value_length: 4,
            ..TenantLimits::default()
        };
        let fits = |name: &str, origin, more_labels: usize| {
            let named = Labels::empty().with_label("__name__", name);
            let labels = (0..more_labels).fold(named, |labels, i| {
                labels.with_label(&format!("l{i}"), "a long value")
            });
            check_label_limits(&labels, &limits, origin).is_ok()
        };

        assert!(fits("job:m", WriteOrigin::Rule, 33) && !fits("job:m", WriteOrigin::Rule, 34));
        assert!(
            fits("ALERTS", WriteOrigin::External, 5)
                && fits("scrape_duration_seconds", WriteOrigin::Scrape, 5)
        );
        assert!(!fits("scrape_pages_total", WriteOrigin::Scrape, 0));
    }

    #[test]
    fn reserved_region_label_is_rejected() {
        let labels = Labels::from_pairs([("__name__", "m"), (RESERVED_LABEL, "eu")]).unwrap();
        assert_eq!(
            check_label_names(&labels).unwrap_err().text,
            r#"series m{__region__="eu"} has the reserved label __region__"#
        );
    }
}
