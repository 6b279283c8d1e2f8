//! Distributed evaluation gives bit-identical results to a local evaluation over all series, for
//! every row of the pushdown table and for random queries over random series.
//!
//! `ISOBAR_QUERIES` sets the number of random queries (default 300), and `ISOBAR_SEED` varies
//! them.

#![allow(clippy::print_stdout, reason = "a random run prints its seed")]

use engine::distribute::{Pushdown, TABLE, plan_distributed_query};
use engine::{EvalContext, Features};
use model::seam::QueryBudget;
use model::seam::fake::MemorySource;
use model::{Labels, StepGrid, TenantId};
use promql::{ParseOptions, parse};
use testkit::Random;
use tests::random_query::{QueryGenerator, TIME_RANGE_MS, random_series};
use tests::simulated_cluster::{
    SimulatedCluster, check_query_results_and_annotations_match,
    check_query_values_match_or_both_fail, evaluate_query_without_distribution,
};

fn build_promql_eval_context(end_ms: i64, is_instant: bool, features: Features) -> EvalContext {
    EvalContext {
        end_ms,
        is_instant,
        features,
        ..EvalContext::for_instant_query(TenantId::anonymous(), end_ms, QueryBudget::unlimited())
    }
}

/// Returns test series for four instances: `target_info`, and the metrics `x` and `y`, each as a
/// plain series and as classic histogram buckets.
fn source_with_two_metrics_and_target_info() -> MemorySource {
    let mut source = MemorySource::new();
    for (metric_index, name) in ["x", "y", "target_info"].into_iter().enumerate() {
        for instance in 0..4 {
            // A target has only one `target_info` series, so that metric gets no buckets.
            let bounds: &[&str] = if name == "target_info" {
                &[""]
            } else {
                &["", "1", "+Inf"]
            };
            for le in bounds.iter().copied() {
                let instance_name = format!("i{instance}");
                let labels = [
                    ("__name__", name),
                    ("job", "j"),
                    ("instance", &instance_name),
                    ("le", le),
                ];
                let labels = Labels::from_pairs(labels).expect("labels that form a set");
                for step in 0..60i64 {
                    let value = (step * (instance + 1) % 17 + metric_index as i64) as f64;
                    source.push(&labels, step * 15_000, value);
                }
            }
        }
    }
    source
}

#[test]
fn every_pushdown_rule_pushes_the_listed_subexpressions_and_matches_local_evaluation() {
    let source = source_with_two_metrics_and_target_info();
    for row in TABLE {
        let expr = parse(row.example, &ParseOptions::ALL)
            .unwrap_or_else(|e| panic!("{}: {e}", row.example));
        for instant in [false, true] {
            let grid = if instant {
                StepGrid::for_instant_query(60_000)
            } else {
                StepGrid::for_range_query(60_000, 840_000, 30_000)
            };
            let ctx =
                build_promql_eval_context(grid.last_step_time(), instant, Features::default());
            let plan = plan_distributed_query(&expr, grid, &ctx, Pushdown::Everything).unwrap();
            let pushed: Vec<&str> = plan
                .pushed_down_subexpressions()
                .iter()
                .filter(|p| p.kind() != engine::distribute::PartKind::Series)
                .map(engine::distribute::Part::promql_text)
                .collect();
            assert_eq!(pushed, row.pushed, "{:?}", row.promql_construct_names());

            let expected = evaluate_query_without_distribution(&expr, grid, &source, &ctx);
            assert!(expected.is_ok(), "{}: {expected:?}", row.example);
            for (shards, nodes) in [(1, 1), (2, 2), (3, 3), (8, 3)] {
                let distributed = SimulatedCluster::from_source(&source, shards, nodes)
                    .evaluate(&expr, grid, &ctx);
                check_query_results_and_annotations_match(&expected, &distributed, row.example)
                    .unwrap_or_else(|e| panic!("{} on {shards} shards: {e}", row.example));
            }
        }
    }
}

#[test]
fn the_documentation_shows_the_pushdown_table() {
    let mut expected = String::from("| what | where | why |\n|---|---|---|\n");
    for row in TABLE {
        let constructs = row.promql_construct_names().join("`, `");
        let pushed = row.pushed.join("`, `");
        let pushed = if pushed.is_empty() {
            "nothing".to_owned()
        } else {
            format!("`{pushed}`")
        };
        expected += &format!(
            "| `{constructs}` | {} | {}. Of `{}`: {pushed} |\n",
            row.rule.as_str(),
            row.justification,
            row.example.replace('|', "\\|")
        );
    }

    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/internals/promql-distributed.md"
    );
    let page = std::fs::read_to_string(path).expect("the page");
    let shown = page
        .split("<!-- table -->\n")
        .nth(1)
        .and_then(|rest| rest.split("\n<!-- end").next());
    assert_eq!(
        shown.map(str::trim),
        Some(expected.trim()),
        "the table of {path} should be:\n{expected}"
    );
}

#[allow(
    clippy::disallowed_methods,
    reason = "environment variables request longer runs"
)]
fn env_var_as_number(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .ok()
        .map_or(default, |text| text.parse().expect("a number"))
}

#[test]
fn random_distributed_queries_match_local_evaluation() {
    let count = env_var_as_number("ISOBAR_QUERIES", 300);
    let first_seed = 1 + testkit::seed_offset();
    let queries_per_data_set = 100;
    let mut failed_queries = 0;
    let mut pushed = 0;
    let mut empty = 0;
    let mut mismatches = Vec::new();

    for block in 0..count.div_ceil(queries_per_data_set) {
        let seed = first_seed + block;
        let mut random = Random::xorshift_star(seed);
        let source = random_series(&mut random);
        let clusters = [(1, 1), (2, 2), (3, 3), (8, 3), (8, 2)]
            .map(|(shards, nodes)| SimulatedCluster::from_source(&source, shards, nodes));
        let reordered = SimulatedCluster::from_source(&source, 8, 1);
        let mut queries = QueryGenerator::new(seed, true);

        for _ in 0..queries_per_data_set.min(count - block * queries_per_data_set) {
            let text = queries.next_query();
            let expr = parse(&text, &ParseOptions::ALL)
                .unwrap_or_else(|e| panic!("seed {seed}: {text}: {e}"));

            let instant = random.chance_one_in(4);
            let start = random.below(TIME_RANGE_MS.1 as usize) as i64;
            let step = [15_000, 30_000, 61_000][random.below(3)];
            let grid = if instant {
                StepGrid::for_instant_query(start)
            } else {
                StepGrid::for_range_query(start, TIME_RANGE_MS.1 + 60_000, step)
            };
            let features = Features {
                delayed_name_removal: random.chance_one_in(2),
                type_and_unit_labels: random.chance_one_in(3),
                use_start_timestamps: random.chance_one_in(3),
            };
            let ctx = build_promql_eval_context(
                if instant {
                    start
                } else {
                    TIME_RANGE_MS.1 + 60_000
                },
                instant,
                features,
            );

            let expected = evaluate_query_without_distribution(&expr, grid, &source, &ctx);
            match &expected {
                Err(_) => failed_queries += 1,
                Ok(result) => {
                    empty += usize::from(match &result.value {
                        engine::Value::Vector(samples) => samples.is_empty(),
                        engine::Value::Matrix(series_list) => series_list.is_empty(),
                        _ => false,
                    });
                    let plan =
                        plan_distributed_query(&expr, grid, &ctx, Pushdown::Everything).unwrap();
                    let is_pushed = |p: &engine::distribute::Part| {
                        p.kind() != engine::distribute::PartKind::Series
                    };
                    pushed += usize::from(plan.pushed_down_subexpressions().iter().any(is_pushed));
                }
            }

            // The printed query parses to the same expression, both on one line and prettified.
            for printed in [expr.to_string(), promql::prettify(&expr)] {
                let reparsed = parse(&printed, &ParseOptions::ALL)
                    .unwrap_or_else(|e| panic!("{printed}: {e}"));
                assert_eq!(reparsed.to_string(), expr.to_string(), "{text}");
                if let Err(difference) = check_query_values_match_or_both_fail(
                    &expected,
                    &evaluate_query_without_distribution(&reparsed, grid, &source, &ctx),
                ) {
                    mismatches.push(format!(
                        "seed {seed}: {text}\nprinted: {printed}\n{difference}"
                    ));
                }
            }

            let mut check = |layout: &str, outcome| {
                if let Err(difference) =
                    check_query_results_and_annotations_match(&expected, &outcome, &text)
                {
                    mismatches.push(format!(
                        "seed {seed}, {layout}, {features:?}, {grid:?}: {text}\n{difference}"
                    ));
                }
            };
            check(
                "in another order",
                evaluate_query_without_distribution(
                    &expr,
                    grid,
                    &reordered.first_node_series_source(),
                    &ctx,
                ),
            );
            for cluster in &clusters {
                check(
                    &cluster.format_shard_and_node_counts(),
                    cluster.evaluate(&expr, grid, &ctx),
                );
            }
        }
    }

    println!(
        "seeds from {first_seed}: {count} queries, {failed_queries} failed alike, {empty} empty, {pushed} with pushed parts, \
         {} wrong",
        mismatches.len()
    );

    let shown: Vec<String> = mismatches
        .iter()
        .take(5)
        .map(|w| w.chars().take(3000).collect())
        .collect();
    assert!(
        mismatches.is_empty(),
        "{} wrong:\n{}",
        mismatches.len(),
        shown.join("\n\n")
    );
    // Check the query generator: the test would prove little if most random queries failed or
    // returned nothing.
    assert!(
        failed_queries * 2 < count,
        "{failed_queries} of {count} queries failed"
    );
    assert!(
        empty * 2 < count as usize && pushed * 2 > count as usize,
        "{empty} empty, {pushed} pushed"
    );
}

#[test]
fn aggregation_pushdown_transfers_far_fewer_bytes_than_raw_series() {
    let mut source = MemorySource::new();
    for instance in 0..200 {
        let name = format!("i{instance}");
        let labels = [
            ("__name__", "c_total"),
            ("job", "j"),
            ("instance", name.as_str()),
        ];
        let labels = Labels::from_pairs(labels).unwrap();
        for step in 0..240i64 {
            source.push(
                &labels,
                step * 15_000 + instance * 7,
                (step * (instance + 3)) as f64 * 1.1,
            );
        }
    }

    let cluster = SimulatedCluster::from_source(&source, 8, 3);
    let grid = StepGrid::for_range_query(300_000, 3_600_000, 15_000);
    let ctx = build_promql_eval_context(3_600_000, false, Features::default());
    let expr = parse("sum by (job) (rate(c_total[5m]))", &ParseOptions::ALL).unwrap();

    let (fragments, partials) = cluster
        .measure_query_transfer_bytes(&expr, grid, &ctx, Pushdown::Everything)
        .unwrap();
    let (_, moved) = cluster
        .measure_query_transfer_bytes(&expr, grid, &ctx, Pushdown::Nothing)
        .unwrap();
    println!(
        "sum by (job) of 200 series, {} steps, 3 nodes: {fragments} bytes of fragments, {partials} of partials; \
         {moved} bytes when the series move",
        grid.count
    );
    assert!(
        (fragments + partials) * 20 < moved,
        "{fragments} + {partials} against {moved}"
    );
}

#[test]
fn joins_broadcast_their_small_side_only_if_the_result_stays_exact() {
    let source = source_with_two_metrics_and_target_info();
    let cluster = SimulatedCluster::from_source(&source, 8, 3);
    let grid = StepGrid::for_range_query(60_000, 840_000, 30_000);
    for (text, is_sent) in [
        (
            "sum by (le) (rate(x[5m]) * on (instance) group_left () target_info)",
            true,
        ),
        (
            "avg(topk by (instance) (1, target_info) / on (instance) group_right () x)",
            true,
        ),
        (
            "max by (a) (x > on (instance) group_left (a) label_replace(target_info, 'a', '$1', 'instance', '(.*)'))",
            true,
        ),
        (
            "sum(x / on () group_left () sum(y)) - count(y - on (le) group_left () max by (le) (x))",
            true,
        ),
        (
            "max_over_time(sum(x * on (instance) group_left () target_info)[3m:1m])",
            true,
        ),
        // The small side of a join is not broadcast to the nodes if matches are not unique, if
        // different nodes produce the same labels, or if a series may have no match.
        ("sum(x * on (job) group_left () target_info)", false),
        (
            "sum(x * on (job) group_left (instance) topk(1, target_info))",
            false,
        ),
        (
            "sum(x * on (instance) group_left () fill (1) target_info)",
            false,
        ),
    ] {
        let expr = parse(text, &ParseOptions::ALL).unwrap();
        for delayed_name_removal in [false, true] {
            let ctx = build_promql_eval_context(
                grid.last_step_time(),
                false,
                Features {
                    delayed_name_removal,
                    ..Features::default()
                },
            );
            let has_input = plan_distributed_query(&expr, grid, &ctx, Pushdown::Joins)
                .unwrap()
                .broadcast_join_operand_plans()
                .len()
                > 0;
            let sent = has_input
                && cluster
                    .evaluate_with_pushdown(&expr, grid, &ctx, Pushdown::Joins)
                    .unwrap()
                    .is_some();
            assert_eq!(sent, is_sent, "{text}");
            assert_eq!(
                check_query_results_and_annotations_match(
                    &evaluate_query_without_distribution(&expr, grid, &source, &ctx),
                    &cluster.evaluate(&expr, grid, &ctx),
                    text
                ),
                Ok(()),
                "{text}"
            );
        }
    }
}

#[test]
fn a_parallel_query_fits_the_memory_budget_of_a_single_threaded_one() {
    let source = source_with_two_metrics_and_target_info();
    let expr = parse("stddev by (le) (rate(x[5m]))", &ParseOptions::ALL).unwrap();
    let grid = StepGrid::for_range_query(60_000, 840_000, 100);
    let ctx = build_promql_eval_context(grid.last_step_time(), false, Features::default());
    let expected = evaluate_query_without_distribution(&expr, grid, &source, &ctx);
    let tight = EvalContext {
        budget: QueryBudget::new(ctx.budget.peak_bytes()),
        ..ctx
    };
    assert_eq!(
        check_query_results_and_annotations_match(
            &expected,
            &evaluate_query_without_distribution(
                &expr,
                grid,
                &SimulatedCluster::from_source(&source, 8, 1).first_node_series_source(),
                &tight
            ),
            ""
        ),
        Ok(())
    );
}
