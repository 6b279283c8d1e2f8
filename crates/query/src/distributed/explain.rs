//! Explains a query without running it: the parsed expression, the parts that are pushed down, and
//! the nodes that would evaluate them.

use engine::EvalContext;
use engine::distribute::{PartKind, Plan, plan_query};
use model::seam::ShardReader;
use model::{Failure, StepGrid};
use promql::ast::Expr;
use serde_json::{Value, json};

use super::fan_out::{NodeShards, are_all_shards_local, initial_pushdown, region_name};
use crate::error::QueryError;

/// Returns, as JSON, the plan of a query over the nodes and shards in `groups`.
pub(crate) fn explain_plan(
    reader: &dyn ShardReader,
    expr: &Expr,
    grid: StepGrid,
    context: &EvalContext,
    groups: &[NodeShards],
    overlapping: bool,
) -> Result<Value, QueryError> {
    let pushdown = initial_pushdown(reader, groups, overlapping);
    let plan = plan_query(expr, grid, context, pushdown).map_err(Failure::from)?;

    let describe_group = |(node, shards): &NodeShards| {
        if let Some(region) = region_name(reader, shards) {
            return json!({"region": region, "sendsSeries": shards.iter().any(|shard| reader.may_have_duplicates(*shard))});
        }
        json!({
            "node": node.map(|node| node.0),
            "shards": shards.iter().map(|shard| shard.0).collect::<Vec<_>>(),
        })
    };

    Ok(json!({
        "query": expr.to_string(),
        "root": plan.root_expression(),
        "parts": plan_parts_to_json(&plan),
        "inputs": plan.broadcast_plans().map(|side| json!({"root": side.root_expression(), "parts": plan_parts_to_json(side)})).collect::<Vec<_>>(),
        "places": groups.iter().map(describe_group).collect::<Vec<_>>(),
        "shards": groups.iter().map(|(_, shards)| shards.len()).sum::<usize>(),
        "overlapping": overlapping,
        // A query over local shards only is not split: one evaluation reads them as a single
        // source.
        "distributed": !are_all_shards_local(groups),
    }))
}

fn plan_parts_to_json(plan: &Plan) -> Vec<Value> {
    let describe_part = |(index, describe_part): (usize, &engine::distribute::Part)| {
        let grid = describe_part.grid();
        let mut description = json!({
            "name": format!("part_{index}"),
            "kind": describe_part.kind().as_str(),
            "query": describe_part.text(),
            "start": grid.start,
            "end": grid.end(),
            "step": grid.step,
            "steps": grid.count,
        });
        if describe_part.kind() == PartKind::Series {
            let range = describe_part.range();
            description["samples_after"] = range.after.into();
            description["samples_until"] = range.until.into();
        }
        description
    };
    plan.parts().iter().enumerate().map(describe_part).collect()
}
