//! Compares narrowed joins with the plain plan.
//!
//! `ISOBAR_QUERIES` sets the number of queries (default 2,000), and `ISOBAR_SEED` varies them.

use anyhow::{Result, ensure};
use engine::{EvalContext, EvalError, EvalResult};
use model::seam::QueryBudget;
use model::seam::fake::MemorySource;
use model::{Labels, StepGrid, TenantId};
use promql::ast::Expr;
use promql::{ParseOptions, parse};
use testkit::Random;
use tests::random_join::{is_error_about_duplicates, random_join};
use tests::random_query::random_series;

use crate::naive::env_var_as_number;

/// Returns the outcome, and the number of samples that were read.
fn evaluate(
    expr: &Expr,
    grid: StepGrid,
    source: &MemorySource,
) -> (Result<EvalResult, EvalError>, u64) {
    let (end, budget) = (grid.last_step_time(), QueryBudget::unlimited());
    let context = EvalContext {
        is_instant: grid.count == 1,
        ..EvalContext::for_range_query(TenantId::anonymous(), end, budget)
    };
    let outcome = engine::evaluate_promql_query(expr, grid, source, &context);
    (outcome, context.budget.samples_read())
}

fn parse_and_narrow(text: &str) -> Result<(Expr, Expr)> {
    let plain = parse(text, &ParseOptions::ALL)?;
    let mut narrowed = plain.clone();
    engine::narrow_joins(&mut narrowed);
    Ok((plain, narrowed))
}

#[test]
fn narrowed_joins_have_the_results_of_the_plain_plan() -> Result<()> {
    let datasets = env_var_as_number("ISOBAR_QUERIES", 2000).div_ceil(200);
    let first_seed = 1 + testkit::seed_offset();
    let mut narrowed_with_result = 0;
    for seed in first_seed..first_seed + datasets {
        let mut random = Random::xorshift_star(seed);
        let source = random_series(&mut random);
        for _ in 0..200 {
            let text = random_join(&mut random);
            let (plain, narrowed) = parse_and_narrow(&text)?;
            let grid = match random.chance_one_in(2) {
                true => StepGrid::for_instant_query(500_000),
                false => StepGrid::for_range_query(100_000, 1_200_000, 170_000),
            };
            let outcomes = [&plain, &narrowed].map(|expr| evaluate(expr, grid, &source).0);
            let is_right = match &outcomes {
                [Ok(expected), Ok(actual)] => {
                    // NaN equals itself only as text.
                    let values = [expected, actual].map(|it| format!("{:?}", it.value));
                    let has_result = values[0].contains("labels");
                    narrowed_with_result += u64::from(plain != narrowed && has_result);
                    values[0] == values[1]
                }
                [Err(error), Ok(_)] => is_error_about_duplicates(&error.to_string()),
                [expected, Err(_)] => expected.is_err(),
            };
            ensure!(is_right, "seed {seed}: {text}\n{narrowed}\n{outcomes:#?}");
        }
    }
    ensure!(
        narrowed_with_result > datasets * 10,
        "only {narrowed_with_result} narrowed queries had a result"
    );
    Ok(())
}

/// Returns `used` and two `info` series for the pod of team `0`, and for `others` more teams.
fn pods(others: usize) -> Result<MemorySource> {
    let mut source = MemorySource::new();
    for team in (0..=others).map(|it| it.to_string()) {
        for (name, node) in [("used", ""), ("info", "a"), ("info", "b")] {
            let labels = [("__name__", name), ("team", &team), ("node", node)];
            source.push(&Labels::from_pairs(labels)?, 0, 1.0);
        }
    }
    Ok(source)
}

#[test]
fn series_that_cannot_have_a_partner_are_not_read() -> Result<()> {
    for (text, samples) in [
        ("used{team='0'} * on (team) topk by (team) (1, info)", 3),
        ("used and on (team) info{team='0'}", 3),
        // The right side is skipped.
        ("used{team='0'} > 1 and on () info", 1),
        ("(used{team='0'} > 1) * on (node) group_left info", 1),
    ] {
        let (_, narrowed) = parse_and_narrow(text)?;
        let (outcome, read) = evaluate(&narrowed, StepGrid::for_instant_query(0), &pods(100)?);
        ensure!(outcome.is_ok() && read == samples, "{text}: {read}");
    }
    Ok(())
}

#[test]
fn only_errors_about_duplicates_without_a_partner_disappear() -> Result<()> {
    for (text, error) in [
        ("used{team='0'} * on (team) info", "duplicate series"),
        ("used{team='0'} * on (team) group_left info{node='a'}", ""),
        ("none and on () topk(NaN, info)", "NaN"),
        (
            "none and on () label_replace(info, 'a', '', 'b', '(')",
            "regular",
        ),
        (
            "none{team='x'} and double_exponential_smoothing(info[1m], 2, 2)",
            "factor",
        ),
    ] {
        let (_, narrowed) = parse_and_narrow(text)?;
        let (outcome, _) = evaluate(&narrowed, StepGrid::for_instant_query(0), &pods(3)?);
        let message = outcome.err().map(|it| it.to_string()).unwrap_or_default();
        ensure!(
            message.contains(error) && message.is_empty() == error.is_empty(),
            "{text}: {message}"
        );
    }
    Ok(())
}
