//! Fuzz targets for user-written text: PromQL, selectors, regular expressions, numbers and times,
//! and relabelling rules.

use model::relabel::{Action, NameScheme, RelabelConfig, Rule};
use model::{Labels, LabelsBuilder, number, time};
use promql::{
    ParseOptions, Style, format_expr_with_style, parse, parse_metric, parse_selector,
    parse_series_description, prettify,
};

pub(crate) const OPTIONS: ParseOptions = ParseOptions::ALL;

/// Checks that valid PromQL round-trips through printing and parsing.
pub(crate) fn fuzz_promql(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let Ok(expr) = parse(text, &OPTIONS) else {
        return;
    };
    let canonical = format_expr_with_style(&expr, Style::default());
    for printed in [&canonical, &prettify(&expr)] {
        // Printing may add parentheses and quotes, so the printed query may exceed the parser's
        // limits.
        match parse(printed, &OPTIONS) {
            Ok(reparsed) => {
                assert_eq!(
                    format_expr_with_style(&reparsed, Style::default()),
                    canonical,
                    "{text:?}"
                )
            }
            Err(errors) => assert!(
                errors.to_string().contains("limit"),
                "{text:?} → {printed:?}: {errors}"
            ),
        }
    }
}

/// Fuzzes the parsers of `match[]` selectors, metrics with labels, and series descriptions in test
/// scripts.
pub(crate) fn fuzz_selector(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    if let Ok(matchers) = parse_selector(text, &OPTIONS) {
        for matcher in &matchers {
            assert_eq!(matcher.matches_empty(), matcher.matches(""), "{matcher:?}");
        }
        // A selector also parses as an expression, unless all of its matchers match the empty
        // string.
        let parsed = parse(text, &OPTIONS);
        assert!(
            parsed.is_ok() || matchers.iter().all(model::Matcher::matches_empty),
            "{text:?}: {parsed:?}"
        );
    }

    if let Ok(labels) = parse_metric(text, &OPTIONS) {
        assert_eq!(
            Labels::from_canonical_bytes(labels.as_bytes()).as_ref(),
            Ok(&labels)
        );
    }

    // Skip the repeat notation (`x`) of series descriptions, which can expand to a huge number of
    // samples.
    if !text.contains('x') {
        let _ = parse_series_description(text, &OPTIONS);
    }
}

/// Fuzzes regular expressions. The first line of the input is the pattern, and the rest is the text
/// to match.
pub(crate) fn fuzz_regex(data: &[u8]) {
    let Ok(input) = std::str::from_utf8(data) else {
        return;
    };
    let (pattern, text) = input.split_once('\n').unwrap_or((input, ""));
    let Ok(regex) = model::regex::Regex::compile_anchored(pattern) else {
        return;
    };
    for text in [text, "", pattern] {
        let is_match = regex.is_match(text);
        assert_eq!(
            is_match,
            regex.captures(text).is_some(),
            "{pattern:?} {text:?}"
        );
        if let Some(set) = regex.matching_literal_set() {
            assert_eq!(
                is_match,
                set.iter().any(|candidate| candidate == text),
                "{pattern:?} {text:?}"
            );
        }
        assert!(
            !is_match || text.starts_with(regex.literal_prefix()),
            "{pattern:?} {text:?}"
        );
        assert!(
            is_match || !regex.matches_any_string(),
            "{pattern:?} {text:?}"
        );
    }
}

/// Checks that floats, durations and times round-trip through formatting and parsing.
pub(crate) fn fuzz_numbers_and_times(data: &[u8]) {
    if let Some(bits) = data.first_chunk::<8>() {
        let value = f64::from_le_bytes(*bits);
        let mut api_text = String::new();
        number::append_float_in_api_format(&mut api_text, value);
        for text in [
            number::format_float(value),
            number::format_float_in_go_g_format(value),
            api_text,
        ] {
            let parsed = number::parse_float(&text).expect("a formatted float parses");
            assert!(
                parsed == value || (parsed.is_nan() && value.is_nan()),
                "{value:?} → {text} → {parsed:?}"
            );
        }

        let ms = i64::from_le_bytes(*bits);
        if let Ok(parsed) = time::parse_signed_duration(&time::format_duration(ms)) {
            assert_eq!(parsed, ms);
        }
        if let Some(parsed) = time::parse_rfc3339(&time::format_rfc3339(ms)) {
            assert_eq!(parsed, ms);
        }
    }

    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    if let Ok(ms) = time::parse_signed_duration(text) {
        assert_eq!(
            time::parse_signed_duration(&time::format_duration(ms)),
            Ok(ms),
            "{text:?}"
        );
    }
    if let Some(ms) = time::parse_rfc3339(text) {
        assert_eq!(
            time::parse_rfc3339(&time::format_rfc3339(ms)),
            Some(ms),
            "{text:?}"
        );
    }
    let _ = number::parse_exposition_float(text);
    let _ = number::parse_int_with_base_prefix(text);
}

const ACTIONS: [Action; 11] = [
    Action::Replace,
    Action::Keep,
    Action::Drop,
    Action::KeepEqual,
    Action::DropEqual,
    Action::HashMod,
    Action::LabelMap,
    Action::LabelDrop,
    Action::LabelKeep,
    Action::Lowercase,
    Action::Uppercase,
];

/// Fuzzes relabelling. The first byte selects the action. The following lines are the source
/// labels, separator, regex, target label and replacement, and then alternating label names and
/// values.
pub(crate) fn fuzz_relabel(data: &[u8]) {
    let Some((action, rest)) = data.split_first() else {
        return;
    };
    let Ok(text) = std::str::from_utf8(rest) else {
        return;
    };

    let mut lines = text.split('\n').map(str::to_owned);
    let mut next_line = || lines.next().unwrap_or_default();
    let sources = next_line();
    let config = RelabelConfig {
        source_labels: sources
            .split(',')
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect(),
        separator: next_line(),
        regex: next_line(),
        modulus: u64::from(*action) + 1,
        target_label: next_line(),
        replacement: next_line(),
        action: ACTIONS[usize::from(*action) % ACTIONS.len()],
    };

    for scheme in [NameScheme::Utf8, NameScheme::Legacy] {
        let Ok(rule) = Rule::new(config.clone(), scheme) else {
            continue;
        };
        let mut builder = LabelsBuilder::new();
        builder
            .set("__name__", "up")
            .set("job", "a")
            .set("instance", "b:80");
        let rest: Vec<&str> = text.split('\n').skip(5).collect();
        for pair in rest.as_chunks::<2>().0 {
            builder.set(pair[0], pair[1]);
        }

        let Ok(before) = builder.build() else {
            continue;
        };
        let kept = rule.apply_to_labels(&mut builder);
        if matches!(
            rule.config().action,
            Action::Keep | Action::Drop | Action::KeepEqual | Action::DropEqual
        ) {
            assert_eq!(
                builder.build().as_ref(),
                Ok(&before),
                "a filtering action leaves the labels unchanged"
            );
        } else {
            assert!(kept, "a rewriting action keeps the series");
        }
        if let Ok(labels) = builder.build() {
            assert_eq!(
                Labels::from_canonical_bytes(labels.as_bytes()).as_ref(),
                Ok(&labels)
            );
        }
    }
}
