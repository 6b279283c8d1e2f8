//! Translates the names of metrics, labels and units as `prometheus/otlptranslator` does.

use std::borrow::Cow;

use model::text::truncate_for_message;

use super::{Settings, Strategy};

/// The metric types that affect the suffix of a translated name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SuffixKind {
    /// A gauge, whose name gets the suffix `_ratio` if its unit is `1`.
    Gauge,
    /// A monotonic sum, whose name gets the suffix `_total`.
    Counter,
    /// A metric that is neither a gauge nor a monotonic sum. Its name gets no type suffix.
    Other,
}

/// Returns the full name of a unit abbreviation, or `unit` itself if it is unknown.
fn expand_unit_abbreviation(unit: &str) -> &str {
    match unit {
        "d" => "days",
        "h" => "hours",
        "min" => "minutes",
        "s" => "seconds",
        "ms" => "milliseconds",
        "us" => "microseconds",
        "ns" => "nanoseconds",
        "By" => "bytes",
        "KiBy" => "kibibytes",
        "MiBy" => "mebibytes",
        "GiBy" => "gibibytes",
        "TiBy" => "tibibytes",
        "KBy" => "kilobytes",
        "MBy" => "megabytes",
        "GBy" => "gigabytes",
        "TBy" => "terabytes",
        "m" => "meters",
        "V" => "volts",
        "A" => "amperes",
        "J" => "joules",
        "W" => "watts",
        "g" => "grams",
        "Cel" => "celsius",
        "Hz" => "hertz",
        "1" => "",
        "%" => "percent",
        _ => unit,
    }
}

/// Returns the full name of the denominator of a unit, such as `second` for the `s` in `By/s`.
fn expand_denominator_unit(unit: &str) -> &str {
    match unit {
        "s" => "second",
        "m" => "minute",
        "h" => "hour",
        "d" => "day",
        "w" => "week",
        "mo" => "month",
        "y" => "year",
        _ => unit,
    }
}

/// Returns the name suffixes for the numerator and the denominator (`per_…`) of `unit`. A part in
/// braces yields an empty suffix.
fn unit_suffixes(unit: &str) -> (String, String) {
    let (main, per) = unit.split_once('/').unwrap_or((unit, ""));
    let is_plain = |text: &str| !text.is_empty() && !text.contains(['{', '}']);
    let main = main.trim();
    let per = per.trim();
    let main = if is_plain(main) {
        expand_unit_abbreviation(main).to_owned()
    } else {
        String::new()
    };
    let per = if is_plain(per) {
        format!("per_{}", expand_denominator_unit(per))
    } else {
        String::new()
    };
    (main, per)
}

fn is_ascii_alphanumeric_or_colon(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == ':'
}

/// Replaces each run of invalid characters in `unit` with one underscore, and removes a leading
/// underscore.
fn sanitize_unit(unit: &str) -> String {
    let mut out = String::with_capacity(unit.len());
    for c in unit.chars() {
        let c = if is_ascii_alphanumeric_or_colon(c) {
            c
        } else {
            '_'
        };
        if c != '_' || !out.ends_with('_') {
            out.push(c);
        }
    }
    out.strip_prefix('_').map(str::to_owned).unwrap_or(out)
}

/// Translates an OTLP unit to the unit stored in metadata.
pub(super) fn translate_otlp_unit(unit: &str) -> String {
    let (main, per) = unit_suffixes(unit);
    let main = sanitize_unit(&main);
    let per = sanitize_unit(&per);
    let separator = if main.is_empty() || per.is_empty() {
        ""
    } else {
        "_"
    };
    let joined = format!("{main}{separator}{per}");
    let joined = joined.strip_prefix('_').unwrap_or(&joined);
    joined.strip_suffix('_').unwrap_or(joined).to_owned()
}

/// Translates a metric name. Fails if the name is empty before or after normalization.
pub(super) fn translate_metric_name(
    name: &str,
    unit: &str,
    kind: SuffixKind,
    strategy: Strategy,
) -> Result<String, String> {
    if name.is_empty() {
        return Err("metric without a name".into());
    }
    if !strategy.escapes_names() {
        let adds_suffixes = strategy.adds_unit_and_type_suffixes();
        return Ok(if adds_suffixes {
            add_unit_and_type_suffixes(name, unit, kind)
        } else {
            name.to_owned()
        });
    }

    let mut out = if strategy.adds_unit_and_type_suffixes() {
        escape_metric_name_and_add_suffixes(name, unit, kind)
    } else {
        let parts = name
            .split(|c| !is_ascii_alphanumeric_or_colon(c) && c != '_')
            .filter(|part| !part.is_empty());
        parts.collect::<Vec<_>>().join("_")
    };
    if out.starts_with(|c: char| c.is_ascii_digit()) {
        out.insert(0, '_');
    }

    if out.is_empty() || (out != name && out.chars().all(|c| c == '_')) {
        return Err(format!(
            "metric {:?}: name is empty after normalization",
            truncate_for_message(name)
        ));
    }
    Ok(out)
}

/// Builds the escaped name with unit and type suffixes. It splits the name into tokens, so that no
/// suffix appears twice.
fn escape_metric_name_and_add_suffixes(name: &str, unit: &str, kind: SuffixKind) -> String {
    let mut tokens: Vec<&str> = name
        .split(|c| !is_ascii_alphanumeric_or_colon(c))
        .filter(|part| !part.is_empty())
        .collect();

    let (main, per) = unit_suffixes(unit);
    let main = sanitize_unit(&main);
    let per = sanitize_unit(&per);
    let mut main = if tokens.contains(&main.as_str()) {
        ""
    } else {
        main.as_str()
    };
    let mut per = if per == "per_" {
        ""
    } else {
        per.strip_suffix('_').unwrap_or(&per)
    };
    if tokens.contains(&per) {
        per = "";
    }
    if !per.is_empty() {
        main = main.strip_suffix('_').unwrap_or(main);
    }
    tokens.extend([main, per].into_iter().filter(|suffix| !suffix.is_empty()));

    let mut move_to_end = |word: &'static str| {
        tokens.retain(|token| *token != word);
        tokens.push(word);
    };
    if kind == SuffixKind::Counter {
        move_to_end("total");
    }
    if kind == SuffixKind::Gauge && unit == "1" {
        move_to_end("ratio");
    }
    tokens.join("_")
}

/// Appends the unit and type suffixes to `name` without escaping it.
fn add_unit_and_type_suffixes(name: &str, unit: &str, kind: SuffixKind) -> String {
    let (main, per) = unit_suffixes(unit);
    let ratio = kind == SuffixKind::Gauge && unit == "1";
    let total = kind == SuffixKind::Counter;

    let mut out = name;
    if ratio {
        out = strip_metric_name_suffix(out, "ratio");
    }
    if total {
        out = strip_metric_name_suffix(out, "total");
    }
    if !per.is_empty() {
        out = strip_metric_name_suffix(out, &per);
    }

    let mut out = out.to_owned();
    if !main.is_empty() && !out.ends_with(&main) {
        out.push('_');
        out.push_str(&main);
    }
    for (wanted, suffix) in [
        (!per.is_empty(), per.as_str()),
        (total, "total"),
        (ratio, "ratio"),
    ] {
        if wanted {
            out.push('_');
            out.push_str(suffix);
        }
    }
    out
}

/// Removes `suffix` and the character before it from `name`, unless nothing would remain.
fn strip_metric_name_suffix<'a>(name: &'a str, suffix: &str) -> &'a str {
    let Some(front) = name.strip_suffix(suffix) else {
        return name;
    };
    let mut chars = front.chars();
    chars.next_back();
    if chars.as_str().is_empty() {
        name
    } else {
        chars.as_str()
    }
}

/// Translates an attribute name to a label name. Fails if the name is empty or only underscores
/// remain after escaping.
pub(super) fn translate_label_name<'a>(
    name: &'a str,
    settings: &Settings,
) -> Result<Cow<'a, str>, String> {
    if name.is_empty() {
        return Err("label name is empty".into());
    }
    if !settings.strategy.escapes_names() {
        return Ok(Cow::Borrowed(name));
    }

    let mut out = String::with_capacity(name.len());
    let is_reserved = name.len() >= 4 && name.starts_with("__") && name.ends_with("__");
    let inner = if is_reserved && !settings.keep_underscores {
        &name[2..name.len() - 2]
    } else {
        name
    };
    for c in inner.chars() {
        if c.is_ascii_alphanumeric() {
            out.push(c);
        } else if settings.keep_underscores || !out.ends_with('_') {
            out.push('_');
        }
    }
    if is_reserved && !settings.keep_underscores {
        out = format!("__{out}__");
    }

    if out.starts_with(|c: char| c.is_ascii_digit()) {
        out.insert_str(0, "key_");
    } else if settings.sanitize_underscore && out.starts_with('_') && !out.starts_with("__") {
        out.insert_str(0, "key");
    }

    if out.chars().all(|c| c == '_') {
        return Err(format!(
            "label name {:?}: only underscores remain after normalization",
            truncate_for_message(name)
        ));
    }
    Ok(if out == name {
        Cow::Borrowed(name)
    } else {
        Cow::Owned(out)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_names_follow_translation_strategy() {
        use Strategy::{
            NoTranslation, NoUTF8EscapingWithSuffixes, UnderscoreEscapingWithSuffixes,
            UnderscoreEscapingWithoutSuffixes,
        };
        use SuffixKind::{Counter, Gauge, Other};
        let check = |strategy, name: &str, unit: &str, kind, want: &str| {
            assert_eq!(
                translate_metric_name(name, unit, kind, strategy).as_deref(),
                Ok(want),
                "{name} {unit}"
            );
        };

        let with_suffixes = UnderscoreEscapingWithSuffixes;
        check(
            with_suffixes,
            "http.server.duration",
            "s",
            Other,
            "http_server_duration_seconds",
        );
        check(
            with_suffixes,
            "http.server.duration_seconds",
            "s",
            Other,
            "http_server_duration_seconds",
        );
        check(
            with_suffixes,
            "system.io",
            "By",
            Counter,
            "system_io_bytes_total",
        );
        check(
            with_suffixes,
            "total.system.io",
            "By/s",
            Counter,
            "system_io_bytes_per_second_total",
        );
        check(
            with_suffixes,
            "cpu.utilization",
            "1",
            Gauge,
            "cpu_utilization_ratio",
        );
        check(
            with_suffixes,
            "requests",
            "{request}",
            Counter,
            "requests_total",
        );
        check(with_suffixes, "requests", "1", Counter, "requests_total");
        check(with_suffixes, "speed", "m/{thing}", Gauge, "speed_meters");
        check(with_suffixes, "__a__b", "", Gauge, "a_b");
        check(with_suffixes, "2xx", "", Gauge, "_2xx");
        check(with_suffixes, "a:b", "foo/bar", Gauge, "a:b_foo_per_bar");
        check(with_suffixes, "temp", "°C", Gauge, "temp_C");

        let without_suffixes = UnderscoreEscapingWithoutSuffixes;
        check(
            without_suffixes,
            "http.server.duration",
            "s",
            Other,
            "http_server_duration",
        );
        check(without_suffixes, "a__b..c", "s", Counter, "a__b_c");
        check(without_suffixes, "2.x", "s", Counter, "_2_x");

        let utf8 = NoUTF8EscapingWithSuffixes;
        check(
            utf8,
            "http.server.duration",
            "s",
            Other,
            "http.server.duration_seconds",
        );
        check(
            utf8,
            "system.io.total",
            "By/s",
            Counter,
            "system.io_bytes_per_second_total",
        );
        check(utf8, "cpu.ratio", "1", Gauge, "cpu_ratio");
        check(utf8, "x", "°C", Other, "x_°C");

        check(
            NoTranslation,
            "http.server.duration",
            "s",
            Counter,
            "http.server.duration",
        );
        for bad in ["", "...", "é"] {
            assert!(
                translate_metric_name(bad, "", Other, with_suffixes).is_err(),
                "{bad}"
            );
        }

        assert_eq!(translate_otlp_unit("By/s"), "bytes_per_second");
        assert_eq!(translate_otlp_unit("{x}/s"), "per_second");
        assert_eq!(translate_otlp_unit("1"), "");
    }

    #[test]
    fn label_names_are_sanitized() {
        let check = |keep: bool, sanitize: bool, name: &str, want: &str| {
            let settings = Settings {
                keep_underscores: keep,
                sanitize_underscore: sanitize,
                ..Settings::default()
            };
            assert_eq!(
                translate_label_name(name, &settings).as_deref(),
                Ok(want),
                "{name}"
            );
        };

        check(true, true, "http.status", "http_status");
        check(true, true, "a..b", "a__b");
        check(false, true, "a..b", "a_b");
        check(true, true, "2xx", "key_2xx");
        check(true, true, "_x", "key_x");
        check(true, false, "_x", "_x");
        check(true, true, "__x", "__x");
        check(false, true, "__a..b__", "__a_b__");
        check(true, true, "ünique", "key_nique");

        let is_rejected = |name: &str| translate_label_name(name, &Settings::default()).is_err();
        assert!(is_rejected("") && is_rejected("__"));
        let utf8 = Settings {
            strategy: Strategy::NoTranslation,
            ..Settings::default()
        };
        assert_eq!(translate_label_name("a.b", &utf8).as_deref(), Ok("a.b"));
    }
}
