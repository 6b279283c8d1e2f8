//! Explains a query without running it: its closed form, its fragments and the nodes that would evaluate them.

use engine::EvalContext;
use engine::distribute::{PartKind, Plan, plan};
use model::seam::ShardReader;
use model::{Failure, StepGrid};
use promql::ast::Expr;
use serde_json::{Value, json};

use super::fan_out::{Group, is_here, push_for, region_of};
use crate::error::QueryError;

/// The explanation as JSON, for a query over the shards of `groups`.
pub(crate) fn explain(
    reader: &dyn ShardReader,
    expr: &Expr,
    grid: StepGrid,
    context: &EvalContext,
    groups: &[Group],
    overlapping: bool,
) -> Result<Value, QueryError> {
    let push = push_for(reader, groups, overlapping);
    let plan = plan(expr, grid, context, push).map_err(Failure::from)?;
    let place = |(node, shards): &Group| {
        if let Some(region) = region_of(reader, shards) {
            return json!({"region": region, "sendsSeries": shards.iter().any(|shard| reader.has_copies(*shard))});
        }
        json!({
            "node": node.map(|node| node.0),
            "shards": shards.iter().map(|shard| shard.0).collect::<Vec<_>>(),
        })
    };
    Ok(json!({
        "query": expr.to_string(),
        "root": plan.root(),
        "parts": parts(&plan),
        "inputs": plan.inputs().map(|side| json!({"root": side.root(), "parts": parts(side)})).collect::<Vec<_>>(),
        "places": groups.iter().map(place).collect::<Vec<_>>(),
        "shards": groups.iter().map(|(_, shards)| shards.len()).sum::<usize>(),
        "overlapping": overlapping,
        // Over this node alone nothing has to be split: one evaluation reads the shards as one source.
        "distributed": !is_here(groups),
    }))
}

fn parts(plan: &Plan) -> Vec<Value> {
    let part = |(at, part): (usize, &engine::distribute::Part)| {
        let grid = part.grid();
        let mut shown = json!({
            "name": format!("part_{at}"),
            "kind": part.kind().as_str(),
            "query": part.text(),
            "start": grid.start,
            "end": grid.end(),
            "step": grid.step,
            "steps": grid.count,
        });
        if part.kind() == PartKind::Series {
            let range = part.range();
            shown["samples_after"] = range.after.into();
            shown["samples_until"] = range.until.into();
        }
        shown
    };
    plan.parts().iter().enumerate().map(part).collect()
}
