//! The pushdown table: where each construct may run. It is exhaustive: every kind of function
//! (declared in `promql::functions`), every aggregation and every other construct of the language
//! has exactly one row, and `planner.rs` pushes nothing that the table does not allow.
//!
//! A frontend treats a region as a region treats a node with its shards, so the same table applies
//! to both.

use promql::functions::{self, Function, Scope};

/// Where a PromQL construct is evaluated when the series that it needs are on several nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushdownRule {
    /// The construct reads no series, so it can be evaluated on any node.
    Anywhere,
    /// The construct is pushed down and evaluated per series; the resulting columns are
    /// transferred.
    EachSeries,
    /// The construct is pushed down, because the series that it combines have the same placement
    /// key and so are on one node; the resulting columns are transferred.
    Together,
    /// The aggregation is pushed down as partial aggregates, which the querying node merges and
    /// finishes.
    Partial,
    /// The aggregation is pushed down to select candidate series on each node, among which the
    /// querying node selects again.
    Candidates,
    /// The construct is evaluated on the querying node, over the results of its arguments.
    Root,
    /// The construct is evaluated on the querying node, over the raw series of its selectors.
    Series,
}

impl PushdownRule {
    /// Returns the display name of the pushdown rule.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Anywhere => "anywhere",
            Self::EachSeries => "each series",
            Self::Together => "together",
            Self::Partial => "partial",
            Self::Candidates => "candidates",
            Self::Root => "root",
            Self::Series => "series",
        }
    }
}

/// A row of the pushdown table.
#[derive(Clone, Copy, Debug)]
pub struct PushdownRow {
    /// The class of PromQL functions that this row of the pushdown table covers, if any.
    pub functions: Option<Scope>,
    /// The PromQL constructs other than functions that this row covers: aggregations by name, the
    /// rest by description.
    pub other_constructs: &'static [&'static str],
    /// The pushdown rule, which determines where the PromQL constructs of this row are evaluated.
    pub rule: PushdownRule,
    /// The explanation of why the pushdown rule yields exact results.
    pub justification: &'static str,
    /// An example query that uses one of the PromQL constructs in this row of the pushdown table.
    pub example: &'static str,
    /// The subexpressions of the example query that are pushed down.
    pub pushed: &'static [&'static str],
}

impl PushdownRow {
    /// Returns the display names of all PromQL constructs that this row of the pushdown table
    /// covers.
    pub fn promql_construct_names(&self) -> Vec<&'static str> {
        let functions = functions::all_promql_functions()
            .iter()
            .filter(|f| self.functions == Some(f.scope))
            .map(|f| f.name);
        self.other_constructs
            .iter()
            .copied()
            .chain(functions)
            .collect()
    }
}

/// Names of the constructs that are neither functions nor aggregations.
pub(crate) mod construct {
    pub(crate) const SELECTOR: &str = "instant selector";
    pub(crate) const RANGE: &str = "range selector";
    pub(crate) const SUBQUERY: &str = "subquery";
    pub(crate) const LITERAL: &str = "number, string";
    pub(crate) const SCALARS: &str = "scalar op scalar";
    pub(crate) const UNARY: &str = "unary minus and plus";
    pub(crate) const WITH_SCALAR: &str = "vector op scalar";
    pub(crate) const KEYED: &str = "vector op vector, matched on all labels but le and quantile";
    pub(crate) const MATCHED: &str = "vector op vector, matched otherwise";
}

/// The pushdown table, which assigns a [`PushdownRule`] to every PromQL construct.
pub static TABLE: &[PushdownRow] = &[
    PushdownRow {
        functions: Some(Scope::Nothing),
        other_constructs: &[construct::LITERAL, construct::SCALARS],
        rule: PushdownRule::Anywhere,
        justification: "reads no series",
        example: "sum(x * max_of(time(), 2))",
        pushed: &["sum(x * max_of(time(), 2))"],
    },
    PushdownRow {
        functions: Some(Scope::QueryTimes),
        other_constructs: &[],
        rule: PushdownRule::Anywhere,
        justification: "evaluated to a number before pushdown: the root substitutes it",
        example: "sum(x - start())",
        pushed: &["sum(x - 60)"],
    },
    PushdownRow {
        functions: None,
        other_constructs: &[construct::SELECTOR],
        rule: PushdownRule::EachSeries,
        justification: "a sample for each step of each series",
        example: "x offset 1m",
        pushed: &["x offset 1m"],
    },
    PushdownRow {
        functions: None,
        other_constructs: &[construct::RANGE],
        rule: PushdownRule::Series,
        justification: "pushed down with the enclosing function; on its own, its samples are the result",
        example: "scalar(x) + quantile_over_time(scalar(y), x[5m])",
        pushed: &["x", "y"],
    },
    PushdownRow {
        functions: None,
        other_constructs: &[construct::SUBQUERY],
        rule: PushdownRule::EachSeries,
        justification: "pushed down with the enclosing function if its inner expression is: each column yields one series of samples",
        example: "max_over_time(rate(x[5m])[10m:1m])",
        pushed: &["max_over_time(rate(x[5m])[10m:1m])"],
    },
    PushdownRow {
        functions: Some(Scope::EachWindow),
        other_constructs: &[],
        rule: PushdownRule::EachSeries,
        justification: "a window over one series; series that differ only in their names have the same placement key, so series that \
             collide once the name is dropped are on one node",
        example: "rate(x[5m])",
        pushed: &["rate(x[5m])"],
    },
    PushdownRow {
        functions: Some(Scope::EachValue),
        other_constructs: &[],
        rule: PushdownRule::EachSeries,
        justification: "evaluated per value; stays at the root if a scalar argument reads series",
        example: "clamp_max(abs(x), 3)",
        pushed: &["clamp_max(abs(x), 3)"],
    },
    PushdownRow {
        functions: None,
        other_constructs: &[construct::UNARY, construct::WITH_SCALAR],
        rule: PushdownRule::EachSeries,
        justification: "evaluated per value; a scalar computed from series keeps it at the root",
        example: "-x * 2 + scalar(y)",
        pushed: &["(-x) * 2", "y"],
    },
    PushdownRow {
        functions: None,
        other_constructs: &[construct::KEYED],
        rule: PushdownRule::Together,
        justification: "matching series have the same labels except name, le and quantile, which are not in the placement key; if a node \
             finds a duplicate, the query is re-evaluated over raw series",
        example: "x / y",
        pushed: &["x / y"],
    },
    PushdownRow {
        functions: None,
        other_constructs: &[construct::MATCHED],
        rule: PushdownRule::Root,
        justification: "matching series may be on different nodes, or results take labels from other series",
        example: "rate(x[5m]) / on (job, instance, le) y",
        pushed: &["rate(x[5m])", "y"],
    },
    PushdownRow {
        functions: Some(Scope::Buckets),
        other_constructs: &[],
        rule: PushdownRule::Together,
        justification: "buckets of a classic histogram differ only in le and have the same placement key",
        example: "histogram_quantile(0.9, rate(x[5m]))",
        pushed: &["histogram_quantile(0.9, rate(x[5m]))"],
    },
    PushdownRow {
        functions: Some(Scope::BucketsToLabel),
        other_constructs: &[],
        rule: PushdownRule::Root,
        justification: "its label may overwrite a label that distinguishes series",
        example: r#"histogram_quantiles(sum by (le) (rate(x[5m])), "q", 0.5, 0.9)"#,
        pushed: &["sum by (le) (rate(x[5m]))"],
    },
    PushdownRow {
        functions: None,
        other_constructs: &[
            "sum",
            "avg",
            "count",
            "min",
            "max",
            "group",
            "stddev",
            "stdvar",
            "count_values",
        ],
        rule: PushdownRule::Partial,
        justification: "accumulators merge in any order: exact sums of values and squares and of histograms by layout, counts, extremes; \
             rounding, layouts and mixed types are resolved once, at the end",
        example: "histogram_quantile(0.9, sum by (le) (rate(x[5m])))",
        pushed: &["sum by (le) (rate(x[5m]))"],
    },
    PushdownRow {
        functions: None,
        other_constructs: &["topk", "bottomk", "limitk"],
        rule: PushdownRule::Candidates,
        justification: "a series selected overall is also selected on its node; ties are broken by labels; a k computed from series keeps \
             it at the root",
        example: "topk(2, x)",
        pushed: &["topk(2, x)"],
    },
    PushdownRow {
        functions: None,
        other_constructs: &["limit_ratio"],
        rule: PushdownRule::EachSeries,
        justification: "the hash of its labels decides whether a series is kept",
        example: "limit_ratio(0.5, x)",
        pushed: &["limit_ratio(0.5, x)"],
    },
    PushdownRow {
        functions: None,
        other_constructs: &["quantile"],
        rule: PushdownRule::Root,
        justification: "needs every value: columns are transferred",
        example: "quantile(0.9, x)",
        pushed: &["x"],
    },
    PushdownRow {
        functions: Some(Scope::NewSeries),
        other_constructs: &[],
        rule: PushdownRule::Root,
        justification: "creates a series from no input, so it must be evaluated only once",
        example: "sum(x) or vector(0)",
        pushed: &["sum(x)"],
    },
    PushdownRow {
        functions: Some(Scope::AllSeries),
        other_constructs: &[],
        rule: PushdownRule::Root,
        justification: "needs all series at once",
        example: "sort(x) or absent(y)",
        pushed: &["x", "y"],
    },
    PushdownRow {
        functions: Some(Scope::NewLabels),
        other_constructs: &[],
        rule: PushdownRule::Root,
        justification: "series of different nodes may get the same labels",
        example: r#"label_replace(x, "a", "b", "job", "c")"#,
        pushed: &["x"],
    },
    PushdownRow {
        functions: Some(Scope::InfoSeries),
        other_constructs: &[],
        rule: PushdownRule::Series,
        justification: "joins with series that the query does not select; those are transferred raw, its argument as columns",
        example: "info(x)",
        pushed: &["x"],
    },
    PushdownRow {
        functions: Some(Scope::AllSamples),
        other_constructs: &[],
        rule: PushdownRule::Series,
        justification: "needs the samples of all series at once",
        example: "absent_over_time(x[5m])",
        pushed: &[],
    },
];

/// Returns the pushdown rule for the PromQL construct `name`, which is not a function. A construct
/// that is not in the table is evaluated on the querying node.
pub(crate) fn pushdown_rule_for_promql_construct(name: &str) -> PushdownRule {
    TABLE
        .iter()
        .find(|row| row.other_constructs.contains(&name))
        .map_or(PushdownRule::Root, |row| row.rule)
}

/// Returns the pushdown rule for a PromQL function. A function that is not in the table is
/// evaluated on the querying node.
pub(crate) fn pushdown_rule_for_function(function: &Function) -> PushdownRule {
    TABLE
        .iter()
        .find(|row| row.functions == Some(function.scope))
        .map_or(PushdownRule::Root, |row| row.rule)
}

#[cfg(test)]
mod tests {
    use super::*;
    use promql::ast::AggregateOp;
    use std::collections::BTreeMap;

    #[test]
    fn every_promql_construct_has_exactly_one_row_in_the_pushdown_table() {
        let mut rows: BTreeMap<&str, usize> = BTreeMap::new();
        TABLE
            .iter()
            .flat_map(PushdownRow::promql_construct_names)
            .for_each(|name| *rows.entry(name).or_default() += 1);
        let duplicates: Vec<_> = rows.iter().filter(|(_, n)| **n > 1).collect();
        assert!(duplicates.is_empty(), "in several rows: {duplicates:?}");

        use AggregateOp::*;
        let ops = [
            Sum,
            Avg,
            Min,
            Max,
            Count,
            Group,
            Stddev,
            Stdvar,
            Topk,
            Bottomk,
            Quantile,
            CountValues,
            Limitk,
            LimitRatio,
        ];
        let others = [
            construct::SELECTOR,
            construct::RANGE,
            construct::SUBQUERY,
            construct::LITERAL,
            construct::SCALARS,
            construct::UNARY,
            construct::WITH_SCALAR,
            construct::KEYED,
            construct::MATCHED,
        ];
        let constructs: Vec<&str> = functions::all_promql_functions()
            .iter()
            .map(|f| f.name)
            .chain(ops.map(AggregateOp::as_str))
            .chain(others)
            .collect();

        let missing: Vec<_> = constructs
            .iter()
            .filter(|name| !rows.contains_key(*name))
            .collect();
        assert!(missing.is_empty(), "in no row: {missing:?}");
        assert_eq!(rows.len(), constructs.len(), "rows for unknown constructs");
    }
}
