//! The pushdown table: where each construct may run. It is exhaustive: every kind of function (declared in
//! `promql::functions`), every aggregation and every other construct of the language has exactly one row, and
//! `planner.rs` pushes nothing that the table does not allow.
//!
//! A frontend treats a region as a region treats a node with its shards, so the same table applies to both.

use promql::functions::{self, Function, Scope};

/// Where a construct is evaluated when the series that it needs are on several nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// On any node, because the construct reads no series.
    Anywhere,
    /// Pushed down and evaluated per series; the resulting columns are transferred.
    EachSeries,
    /// Pushed down, because the series that it combines have the same placement key; the resulting
    /// columns are transferred.
    Together,
    /// Pushed down as partial aggregates, which the root merges and finishes.
    Partial,
    /// Pushed down to select candidates, among which the root selects again.
    Candidates,
    /// At the root, over the results of its arguments.
    Root,
    /// At the root, over the raw series of its selectors.
    Series,
}

impl Rule {
    /// Returns the name of the rule for display.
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
pub struct Row {
    /// The scope of the functions that this row covers.
    pub functions: Option<Scope>,
    /// The other constructs that this row covers: aggregations by name, the rest by description.
    pub other_constructs: &'static [&'static str],
    /// Where the row's constructs are evaluated.
    pub rule: Rule,
    /// Why the rule yields exact results.
    pub justification: &'static str,
    /// An example query that uses one of the row's constructs.
    pub example: &'static str,
    /// The subexpressions of the example that are pushed down.
    pub pushed: &'static [&'static str],
}

impl Row {
    /// Returns the display names of all constructs that the row covers.
    pub fn constructs(&self) -> Vec<&'static str> {
        let functions =
            functions::all_functions().iter().filter(|f| self.functions == Some(f.scope)).map(|f| f.name);
        self.other_constructs.iter().copied().chain(functions).collect()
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

/// The pushdown table, which assigns a [`Rule`] to every PromQL construct.
pub static TABLE: &[Row] = &[
    Row {
        functions: Some(Scope::Nothing),
        other_constructs: &[construct::LITERAL, construct::SCALARS],
        rule: Rule::Anywhere,
        justification: "reads no series",
        example: "sum(x * max_of(time(), 2))",
        pushed: &["sum(x * max_of(time(), 2))"],
    },
    Row {
        functions: Some(Scope::QueryTimes),
        other_constructs: &[],
        rule: Rule::Anywhere,
        justification: "evaluated to a number before pushdown: the root substitutes it",
        example: "sum(x - start())",
        pushed: &["sum(x - 60)"],
    },
    Row {
        functions: None,
        other_constructs: &[construct::SELECTOR],
        rule: Rule::EachSeries,
        justification: "a sample for each step of each series",
        example: "x offset 1m",
        pushed: &["x offset 1m"],
    },
    Row {
        functions: None,
        other_constructs: &[construct::RANGE],
        rule: Rule::Series,
        justification: "pushed down with the enclosing function; on its own, its samples are the result",
        example: "scalar(x) + quantile_over_time(scalar(y), x[5m])",
        pushed: &["x", "y"],
    },
    Row {
        functions: None,
        other_constructs: &[construct::SUBQUERY],
        rule: Rule::EachSeries,
        justification: "pushed down with the enclosing function if its inner expression is: each column yields one series of samples",
        example: "max_over_time(rate(x[5m])[10m:1m])",
        pushed: &["max_over_time(rate(x[5m])[10m:1m])"],
    },
    Row {
        functions: Some(Scope::EachWindow),
        other_constructs: &[],
        rule: Rule::EachSeries,
        justification: "a window over one series; series that differ only in their names have the same placement key, so series that \
             collide once the name is dropped are on one node",
        example: "rate(x[5m])",
        pushed: &["rate(x[5m])"],
    },
    Row {
        functions: Some(Scope::EachValue),
        other_constructs: &[],
        rule: Rule::EachSeries,
        justification: "evaluated per value; stays at the root if a scalar argument reads series",
        example: "clamp_max(abs(x), 3)",
        pushed: &["clamp_max(abs(x), 3)"],
    },
    Row {
        functions: None,
        other_constructs: &[construct::UNARY, construct::WITH_SCALAR],
        rule: Rule::EachSeries,
        justification: "evaluated per value; a scalar computed from series keeps it at the root",
        example: "-x * 2 + scalar(y)",
        pushed: &["(-x) * 2", "y"],
    },
    Row {
        functions: None,
        other_constructs: &[construct::KEYED],
        rule: Rule::Together,
        justification: "matching series have the same labels except name, le and quantile, which are not in the placement key; if a node \
             finds a duplicate, the query is re-evaluated over raw series",
        example: "x / y",
        pushed: &["x / y"],
    },
    Row {
        functions: None,
        other_constructs: &[construct::MATCHED],
        rule: Rule::Root,
        justification: "matching series may be on different nodes, or results take labels from other series",
        example: "rate(x[5m]) / on (job, instance, le) y",
        pushed: &["rate(x[5m])", "y"],
    },
    Row {
        functions: Some(Scope::Buckets),
        other_constructs: &[],
        rule: Rule::Together,
        justification: "buckets of a classic histogram differ only in le and have the same placement key",
        example: "histogram_quantile(0.9, rate(x[5m]))",
        pushed: &["histogram_quantile(0.9, rate(x[5m]))"],
    },
    Row {
        functions: Some(Scope::BucketsToLabel),
        other_constructs: &[],
        rule: Rule::Root,
        justification: "its label may overwrite a label that distinguishes series",
        example: r#"histogram_quantiles(sum by (le) (rate(x[5m])), "q", 0.5, 0.9)"#,
        pushed: &["sum by (le) (rate(x[5m]))"],
    },
    Row {
        functions: None,
        other_constructs: &["sum", "avg", "count", "min", "max", "group", "stddev", "stdvar", "count_values"],
        rule: Rule::Partial,
        justification: "accumulators merge in any order: exact sums of values and squares and of histograms by layout, counts, extremes; \
             rounding, layouts and mixed types are resolved once, at the end",
        example: "histogram_quantile(0.9, sum by (le) (rate(x[5m])))",
        pushed: &["sum by (le) (rate(x[5m]))"],
    },
    Row {
        functions: None,
        other_constructs: &["topk", "bottomk", "limitk"],
        rule: Rule::Candidates,
        justification: "a series selected overall is also selected on its node; ties are broken by labels; a k computed from series keeps \
             it at the root",
        example: "topk(2, x)",
        pushed: &["topk(2, x)"],
    },
    Row {
        functions: None,
        other_constructs: &["limit_ratio"],
        rule: Rule::EachSeries,
        justification: "the hash of its labels decides whether a series is kept",
        example: "limit_ratio(0.5, x)",
        pushed: &["limit_ratio(0.5, x)"],
    },
    Row {
        functions: None,
        other_constructs: &["quantile"],
        rule: Rule::Root,
        justification: "needs every value: columns are transferred",
        example: "quantile(0.9, x)",
        pushed: &["x"],
    },
    Row {
        functions: Some(Scope::NewSeries),
        other_constructs: &[],
        rule: Rule::Root,
        justification: "creates a series from no input, so it must be evaluated only once",
        example: "sum(x) or vector(0)",
        pushed: &["sum(x)"],
    },
    Row {
        functions: Some(Scope::AllSeries),
        other_constructs: &[],
        rule: Rule::Root,
        justification: "needs all series at once",
        example: "sort(x) or absent(y)",
        pushed: &["x", "y"],
    },
    Row {
        functions: Some(Scope::NewLabels),
        other_constructs: &[],
        rule: Rule::Root,
        justification: "series of different nodes may get the same labels",
        example: r#"label_replace(x, "a", "b", "job", "c")"#,
        pushed: &["x"],
    },
    Row {
        functions: Some(Scope::InfoSeries),
        other_constructs: &[],
        rule: Rule::Series,
        justification: "joins with series that the query does not select; those are transferred raw, its argument as columns",
        example: "info(x)",
        pushed: &["x"],
    },
    Row {
        functions: Some(Scope::AllSamples),
        other_constructs: &[],
        rule: Rule::Series,
        justification: "needs the samples of all series at once",
        example: "absent_over_time(x[5m])",
        pushed: &[],
    },
];

/// Returns the rule for the construct `name`, which is not a function. A construct without a row
/// stays at the root.
pub(crate) fn rule_for_construct(name: &str) -> Rule {
    TABLE.iter().find(|row| row.other_constructs.contains(&name)).map_or(Rule::Root, |row| row.rule)
}

/// Returns the rule for a function. A function without a row stays at the root.
pub(crate) fn rule_for_function(function: &Function) -> Rule {
    TABLE.iter().find(|row| row.functions == Some(function.scope)).map_or(Rule::Root, |row| row.rule)
}

#[cfg(test)]
mod tests {
    use super::*;
    use promql::ast::AggregateOp;
    use std::collections::BTreeMap;

    #[test]
    fn every_construct_has_exactly_one_row() {
        let mut rows: BTreeMap<&str, usize> = BTreeMap::new();
        TABLE.iter().flat_map(Row::constructs).for_each(|name| *rows.entry(name).or_default() += 1);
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
        let constructs: Vec<&str> = functions::all_functions()
            .iter()
            .map(|f| f.name)
            .chain(ops.map(AggregateOp::as_str))
            .chain(others)
            .collect();

        let missing: Vec<_> = constructs.iter().filter(|name| !rows.contains_key(*name)).collect();
        assert!(missing.is_empty(), "in no row: {missing:?}");
        assert_eq!(rows.len(), constructs.len(), "rows for unknown constructs");
    }
}
