//! Explains a query without running it: the parsed expression, the parts that are pushed down, and
//! the nodes that would evaluate them.

use engine::EvalContext;
use engine::distribute::{PartKind, Plan, plan_distributed_query};
use model::seam::ShardReader;
use model::{Failure, StepGrid};
use promql::ast::Expr;
use serde_json::{Value, json};

use super::fan_out::{
    NodeShards, are_all_shards_local, choose_initial_query_pushdown, region_name_of_shards,
};
use crate::error::QueryError;

/// Returns, as JSON, the plan of a query over the nodes and shards in `groups`.
pub(crate) fn explain_query_plan_as_json(
    reader: &dyn ShardReader,
    expr: &Expr,
    grid: StepGrid,
    context: &EvalContext,
    groups: &[NodeShards],
    overlapping: bool,
) -> Result<Value, QueryError> {
    let pushdown = choose_initial_query_pushdown(reader, groups, overlapping);
    let plan = plan_distributed_query(expr, grid, context, pushdown).map_err(Failure::from)?;

    let describe_group = |(node, shards): &NodeShards| {
        if let Some(region) = region_name_of_shards(reader, shards) {
            return json!({"region": region, "sendsSeries": shards.iter().any(|shard| reader.may_share_series_with_other_shards(*shard))});
        }
        json!({
            "node": node.map(|node| node.0),
            "shards": shards.iter().map(|shard| shard.0).collect::<Vec<_>>(),
        })
    };

    Ok(json!({
        "query": expr.to_string(),
        "root": plan.root_expression(),
        "parts": pushed_down_subexpressions_to_json(&plan),
        "inputs": plan.broadcast_join_operand_plans().map(|side| json!({"root": side.root_expression(), "parts": pushed_down_subexpressions_to_json(side)})).collect::<Vec<_>>(),
        "places": groups.iter().map(describe_group).collect::<Vec<_>>(),
        "shards": groups.iter().map(|(_, shards)| shards.len()).sum::<usize>(),
        "overlapping": overlapping,
        // A query that reads only this node's shards is not distributed: a single evaluation reads
        // all of them.
        "distributed": !are_all_shards_local(groups),
    }))
}

fn pushed_down_subexpressions_to_json(plan: &Plan) -> Vec<Value> {
    let describe_part = |(index, part): (usize, &engine::distribute::Part)| {
        let grid = part.step_grid();
        let mut description = json!({
            "name": format!("part_{index}"),
            "kind": part.kind().as_str(),
            "query": part.promql_text(),
            "start": grid.start,
            "end": grid.last_step_time(),
            "step": grid.step,
            "steps": grid.count,
        });
        if part.kind() == PartKind::Series {
            let range = part.range();
            description["samples_after"] = range.after.into();
            description["samples_until"] = range.until.into();
        }
        description
    };
    plan.pushed_down_subexpressions()
        .iter()
        .enumerate()
        .map(describe_part)
        .collect()
}
