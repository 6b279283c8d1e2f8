//! Compares the engine with a naive reference evaluator, on random queries over random series.
//!
//! `ISOBAR_QUERIES` sets the number of queries (default 500), and `ISOBAR_SEED` varies them.

#![allow(clippy::print_stdout, reason = "a random run prints its seed")]

use std::collections::BTreeMap;

use engine::{EvalContext, Value};
use model::seam::QueryBudget;
use model::{StepGrid, TenantId};
use promql::{ParseOptions, parse};
use testkit::Random;
use tests::naive::{LabelMap, NaiveEvaluator};
use tests::random_join::{is_error_about_duplicates, may_leave_out_series};
use tests::random_query::{QueryGenerator, TIME_RANGE_MS, random_series};

/// Whether two values are equal up to rounding. NaNs are equal to each other.
fn is_approximately_equal(a: f64, b: f64) -> bool {
    if !a.is_finite() || !b.is_finite() {
        return a == b || a.is_nan() && b.is_nan();
    }
    (a - b).abs() <= 1e-9 * a.abs().max(b.abs()).max(1e-3)
}

fn samples_by_labels(value: &Value) -> BTreeMap<LabelMap, Vec<(i64, f64)>> {
    let Value::Matrix(series) = value else {
        return BTreeMap::new();
    };
    let to_entry = |s: &engine::Series| {
        let labels = s
            .labels
            .iter()
            .map(|(n, v)| (n.to_owned(), v.to_owned()))
            .collect();
        (
            labels,
            s.floats.iter().map(|p| (p.timestamp, p.value)).collect(),
        )
    };
    series.iter().map(to_entry).collect()
}

fn describe_first_query_result_difference(
    expected: &BTreeMap<LabelMap, Vec<(i64, f64)>>,
    actual: &BTreeMap<LabelMap, Vec<(i64, f64)>>,
) -> Option<String> {
    if !expected.keys().eq(actual.keys()) {
        let e: Vec<_> = expected.keys().collect();
        let a: Vec<_> = actual.keys().collect();
        return Some(format!("series:\n  naive  {e:?}\n  engine {a:?}"));
    }
    expected
        .iter()
        .zip(actual.values())
        .find_map(|((labels, e), a)| {
            let same = e.len() == a.len()
                && e.iter()
                    .zip(a)
                    .all(|(e, a)| e.0 == a.0 && is_approximately_equal(e.1, a.1));
            (!same).then(|| format!("{labels:?}:\n  naive  {e:?}\n  engine {a:?}"))
        })
}

#[allow(
    clippy::disallowed_methods,
    reason = "environment variables configure longer runs"
)]
pub(crate) fn env_var_as_number(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .ok()
        .map_or(default, |text| text.parse().expect("a number"))
}

#[test]
fn the_engine_agrees_with_the_naive_evaluator() {
    let count = env_var_as_number("ISOBAR_QUERIES", 500);
    let first_seed = 1 + testkit::seed_offset();
    let queries_per_dataset = 100;
    let mut failed = 0;
    let mut empty = 0;
    let mut mismatches = Vec::new();

    for block in 0..count.div_ceil(queries_per_dataset) {
        let seed = first_seed + block;
        let mut random = Random::xorshift_star(seed ^ 0x5eed);
        let source = random_series(&mut random);
        let naive = NaiveEvaluator::from_source(&source, 300_000);
        let mut queries = QueryGenerator::new(seed, false);

        for _ in 0..queries_per_dataset.min(count - block * queries_per_dataset) {
            let text = queries.next_query();
            let expr = parse(&text, &ParseOptions::ALL)
                .unwrap_or_else(|e| panic!("seed {seed}: {text}: {e}"));
            let grid = StepGrid::for_range_query(
                random.below(TIME_RANGE_MS.1 as usize) as i64,
                TIME_RANGE_MS.1 + 60_000,
                47_000,
            );
            let ctx = EvalContext::for_range_query(
                TenantId::anonymous(),
                grid.last_step_time(),
                QueryBudget::unlimited(),
            );
            let expected =
                naive.evaluate_at_times(&expr, (0..grid.count).map(|step| grid.time_at_step(step)));
            let mut narrowed = expr.clone();
            engine::narrow_joins(&mut narrowed);
            let actual = engine::evaluate_promql_query(&narrowed, grid, &source, &ctx);

            let difference = match (&expected, &actual) {
                (Err(_), Err(_)) => {
                    failed += 1;
                    None
                }
                (Err(error), Ok(_))
                    if is_error_about_duplicates(error) && may_leave_out_series(&text) =>
                {
                    failed += 1;
                    None
                }
                (Ok(expected), Ok(actual)) => {
                    empty += u64::from(expected.is_empty());
                    describe_first_query_result_difference(
                        expected,
                        &samples_by_labels(&actual.value),
                    )
                }
                (e, a) => Some(format!(
                    "naive {:?}, engine {:?}",
                    e.as_ref().err(),
                    a.as_ref().err()
                )),
            };
            if let Some(difference) = difference {
                mismatches.push(format!("seed {seed}, {grid:?}: {text}\n{difference}"));
            }
        }
    }

    println!(
        "seeds from {first_seed}: {count} queries, {failed} failed alike, {empty} empty, {} wrong",
        mismatches.len()
    );
    let shown: Vec<String> = mismatches
        .iter()
        .take(5)
        .map(|w| w.chars().take(2500).collect())
        .collect();
    assert!(
        mismatches.is_empty(),
        "{} wrong:\n{}",
        mismatches.len(),
        shown.join("\n\n")
    );
    assert!(
        failed * 2 < count && empty * 2 < count,
        "{failed} failed, {empty} empty of {count}"
    );
}
