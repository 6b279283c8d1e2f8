//! One query over no series when the process starts: the first use of the parser, the engine and a thread for computing takes more
//! time in page faults than a small query does in all.

use engine::EvalContext;
use model::seam::QueryBudget;
use model::{StepGrid, TenantId};

use crate::union::Union;

/// Has what most queries have.
const QUERY: &str =
    r#"topk(1, sum by (job) (rate(up{job=~"a.*[0-9]+.*"}[1m])) / on (job) max by (job) (up))"#;

/// Begins it on a thread for computing, which then stays for the first real query. It reads no data and counts nowhere.
pub(crate) fn begin() {
    crate::threads::prepare(|| {
        if let Err(error) = evaluate() {
            tracing::debug!(%error, "the first query may be slower than later ones");
        }
    });
}

fn evaluate() -> Result<engine::Answer, Box<dyn std::error::Error>> {
    let expr = promql::parse(QUERY, &promql::ParseOptions::default())?;
    let context = EvalContext::range(TenantId::anonymous(), 1, QueryBudget::unlimited());
    Ok(engine::evaluate(&expr, StepGrid::range(0, 1, 1), &Union::new(Vec::new(), false), &context)?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_query_is_evaluated_to_its_end() {
        let value = super::evaluate().unwrap().value;
        assert!(matches!(value, engine::Value::Matrix(series) if series.is_empty()));
    }
}
