//! The enabled PromQL features, with upstream's names, for `/api/v1/features`.

use promql::ast::{AggregateOp, BinaryOp};

use crate::Frontend;

impl Frontend {
    /// Returns every PromQL function, and whether it is enabled.
    pub fn promql_function_features(&self) -> Vec<(&'static str, bool)> {
        let experimental = self.config().parser.experimental_functions;
        promql::functions::all_promql_functions()
            .iter()
            .map(|f| (f.name, !f.experimental || experimental))
            .collect()
    }

    /// Returns every operator (including those of matchers and `@`) and aggregation, and whether it
    /// is enabled.
    pub fn promql_operator_features(&self) -> Vec<(&'static str, bool)> {
        let experimental = self.config().parser.experimental_functions;
        let operators = BinaryOp::ALL
            .map(BinaryOp::as_str)
            .into_iter()
            .chain(["=~", "!~", "@"]);
        let aggregations =
            AggregateOp::ALL.map(|op| (op.as_str(), !op.is_experimental() || experimental));
        operators
            .map(|name| (name, true))
            .chain(aggregations)
            .collect()
    }
}
