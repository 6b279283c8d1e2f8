//! Formats a series in the syntax of the text format: `name{label="value"}`, with names quoted
//! where necessary.

use model::relabel::NameScheme;

/// Appends the series text `name{label="value",…}` to `out`, keeping the order of `labels`.
pub(crate) fn push_series_text<'a>(
    out: &mut String,
    name: &str,
    labels: impl Iterator<Item = (&'a str, &'a str)>,
) {
    let is_legacy_name = NameScheme::Legacy.is_valid_metric_name(name);
    if is_legacy_name {
        out.push_str(name);
    } else {
        out.push('{');
        push_quoted(out, name);
    }

    let mut has_open_brace = !is_legacy_name;
    for (label, value) in labels {
        out.push(if has_open_brace { ',' } else { '{' });
        has_open_brace = true;
        if NameScheme::Legacy.is_valid_label_name(label) {
            out.push_str(label);
        } else {
            push_quoted(out, label);
        }
        out.push('=');
        push_quoted(out, value);
    }
    if has_open_brace {
        out.push('}');
    }
}

fn push_quoted(out: &mut String, text: &str) {
    out.push('"');
    for c in text.chars() {
        match c {
            '\\' => out.push_str("\\\\"),
            '"' => out.push_str("\\\""),
            '\n' => out.push_str("\\n"),
            _ => out.push(c),
        }
    }
    out.push('"');
}

#[cfg(test)]
mod tests {
    use model::{LabelsBuilder, MetricKind};
    use proptest::prelude::*;

    use super::*;

    fn format_series(name: &str, labels: &[(&str, &str)]) -> String {
        let mut out = String::new();
        push_series_text(&mut out, name, labels.iter().copied());
        out
    }

    #[test]
    fn series_are_formatted_as_in_the_text_format() {
        assert_eq!(format_series("a", &[]), "a");
        assert_eq!(format_series("a", &[("b", "c\"\n\\")]), r#"a{b="c\"\n\\"}"#);
        assert_eq!(format_series("a.b", &[]), r#"{"a.b"}"#);
        assert_eq!(
            format_series("a.b", &[("c", "d"), ("e.f", "g")]),
            r#"{"a.b",c="d","e.f"="g"}"#
        );
    }

    proptest! {
        #[test]
        fn formatted_series_parses_back_to_the_same_labels(name in "\\PC{1,8}", label in "\\PC{1,8}", value in "(\\PC|[\n\t\"\\\\\u{0}]){1,8}") {
            let text = format_series(&name, &[(&label, &value)]);
            let mut builder = LabelsBuilder::new();
            crate::text::decode_series_labels(&text, MetricKind::Unknown, &mut builder).unwrap();
            let want = [(model::METRIC_NAME, name.as_str()), (label.as_str(), value.as_str())];
            prop_assert_eq!(builder.pairs().collect::<Vec<_>>(), want);
        }
    }
}
