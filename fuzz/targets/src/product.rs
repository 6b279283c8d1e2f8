//! Fuzz targets that need the whole product or a reference implementation: PromQL evaluation, HTTP
//! parameters, JSON and configuration files.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use engine::{EvalContext, Value};
use model::seam::QueryBudget;
use model::seam::fake::MemorySource;
use model::{StepGrid, TenantId};
use promql::parse;
use testkit::Random;
use tests::naive::{LabelMap, NaiveEvaluator};
use tests::random_query::{TIME_RANGE_MS, random_series};

use crate::text::OPTIONS;

static SERIES: LazyLock<(MemorySource, NaiveEvaluator)> = LazyLock::new(|| {
    let source = random_series(&mut Random::xorshift_star(1));
    let naive = NaiveEvaluator::from_source(&source, 300_000);
    (source, naive)
});

/// Checks that the engine agrees with the naive evaluator on every query that both can evaluate.
pub(crate) fn fuzz_promql_eval(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };

    // Skip large queries, so that the naive evaluator finishes, and the features it lacks: duration
    // expressions and modifiers.
    let mut ranges = text
        .split('[')
        .skip(1)
        .map(|rest| rest.split(']').next().unwrap_or(""));
    let is_plain = |range: &str| {
        range
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b':')
    };
    if text.len() > 200 || text.matches('[').count() > 1 || !ranges.all(is_plain) {
        return;
    }
    if ["offset", "@", "anchored", "smoothed", "fill"]
        .iter()
        .any(|word| text.contains(word))
    {
        return;
    }

    let Ok(expr) = parse(text, &OPTIONS) else {
        return;
    };
    let grid = StepGrid::for_range_query(TIME_RANGE_MS.1 / 2, TIME_RANGE_MS.1, TIME_RANGE_MS.1 / 8);
    let ctx = EvalContext::for_range_query(
        TenantId::anonymous(),
        grid.last_step_time(),
        QueryBudget::unlimited(),
    );
    let (source, naive) = &*SERIES;
    let Ok(result) = engine::evaluate_promql_query(&expr, grid, source, &ctx) else {
        return;
    };
    let Ok(expected) =
        naive.evaluate_at_times(&expr, (0..grid.count).map(|step| grid.time_at_step(step)))
    else {
        return;
    };

    let Value::Matrix(actual) = &result.value else {
        return;
    };
    // The naive evaluator does not support histograms.
    if actual.iter().any(|series| !series.histograms.is_empty()) {
        return;
    }

    let to_points = |series: &engine::Series| -> (LabelMap, Vec<(i64, f64)>) {
        let labels = series
            .labels
            .iter()
            .map(|(n, v)| (n.to_owned(), v.to_owned()))
            .collect();
        (
            labels,
            series
                .floats
                .iter()
                .map(|point| (point.timestamp, point.value))
                .collect(),
        )
    };
    let actual: BTreeMap<LabelMap, Vec<(i64, f64)>> = actual.iter().map(to_points).collect();

    assert!(
        actual.keys().eq(expected.keys()),
        "{text:?}: {actual:?}, expected {expected:?}"
    );
    for (labels, expected_points) in &expected {
        let is_equal = expected_points
            .iter()
            .zip(&actual[labels])
            .all(|(a, b)| a.0 == b.0 && is_approx_equal(a.1, b.1));
        assert!(
            is_equal && expected_points.len() == actual[labels].len(),
            "{text:?} {labels:?}: {actual:?}, {expected:?}"
        );
    }
}

/// Returns whether two floats are equal up to rounding. Two NaNs count as equal.
fn is_approx_equal(a: f64, b: f64) -> bool {
    (a.is_nan() && b.is_nan()) || a == b || (a - b).abs() <= 1e-9 * a.abs().max(b.abs()).max(1e-3)
}

/// Fuzzes query strings and forms, including the times, durations and limits in them.
pub(crate) fn fuzz_http_params(data: &[u8]) {
    api::fuzz::fuzz_http_parameter_parsing(data);
}

/// Fuzzes the encoding of text as a JSON string.
pub(crate) fn fuzz_json_text(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    api::fuzz::fuzz_json_string(text);
}

/// Checks that a valid `prometheus.yml` round-trips through its displayed YAML.
pub(crate) fn fuzz_config(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    // Skip configurations with `scrape_config_files`, because loading them would read files on this
    // machine.
    if text.contains("scrape_config_files") {
        return;
    }

    let load =
        |text: &str| config::load_config_from_str(text, "f.yml", Path::new("/nowhere"), &|_| None);
    match load(text) {
        Ok(loaded) => {
            let reloaded = load(loaded.to_yaml());
            let reloaded = reloaded.unwrap_or_else(|error| panic!("{}\n{error}", loaded.to_yaml()));
            assert_eq!(reloaded.to_yaml(), loaded.to_yaml());
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Fuzzes the loading of the `--web.config.file` file.
pub(crate) fn fuzz_web_config(data: &[u8]) {
    let Ok(file) = tempfile::NamedTempFile::new() else {
        return;
    };
    if std::fs::write(file.path(), data).is_ok() {
        let _ = config::load_web_config(file.path());
    }
}

/// Fuzzes email address lists. An accepted address must not be able to break an SMTP command or a
/// header, and must round-trip.
pub(crate) fn fuzz_email_addresses(data: &[u8]) {
    for address in
        alert::parse_email_address_list(&String::from_utf8_lossy(data)).unwrap_or_default()
    {
        let text = format!("{}@{}", address.local, address.domain);
        assert!(
            !text.contains(['\r', '\n', '\0']) && !address.name.contains(['\r', '\n', '\0']),
            "{address:?}"
        );
        let bare = alert::EmailAddress {
            name: String::new(),
            ..address
        };
        assert_eq!(alert::parse_email_address_list(&text), Ok(vec![bare]));
    }
}

/// Fuzzes the parser of the AWS shared config and credentials files. Values become parts of
/// requests, so none may span lines.
pub(crate) fn fuzz_aws_profiles(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    for (key, value) in http_client::auth::aws::parse_ini(&text).values().flatten() {
        assert!(
            !key.contains('\n') && !value.contains('\n') && text.contains(value),
            "{key:?} = {value:?}"
        );
    }
}
