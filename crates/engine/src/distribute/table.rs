//! The pushdown table: where each construct may run. It is exhaustive: every kind of function (declared in
//! `promql::functions`), every aggregation and every other construct of the language has exactly one row, and
//! `walk.rs` pushes nothing that the table does not allow.
//!
//! A frontend treats a region as a region treats a node with its shards, so the same table applies to both.

use promql::functions::{self, Function, Scope};

/// Where a construct is evaluated when the series that it needs are on several nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Wherever it is needed: it reads no series.
    Anywhere,
    /// Where the series are, each by itself; their columns travel.
    EachSeries,
    /// Where the series are: those that it brings together have the same placement key; columns travel.
    Together,
    /// Where the series are, as accumulators of groups, which are joined and finished at the root.
    Partial,
    /// Where the series are, as candidates, among which the root picks again.
    Candidates,
    /// At the root, over what its arguments give.
    Root,
    /// At the root, over the raw series of its selectors.
    Series,
}

impl Rule {
    /// The word by which it is shown.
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

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// The functions of this kind.
    pub functions: Option<Scope>,
    /// Other constructs: aggregations by their names, the rest by what they are.
    pub others: &'static [&'static str],
    /// Where they are evaluated.
    pub rule: Rule,
    /// Why that is exact.
    pub why: &'static str,
    /// A query with one of them.
    pub example: &'static str,
    /// What of the example is evaluated where the series are.
    pub pushed: &'static [&'static str],
}

impl Row {
    /// All constructs of the row, by the names under which they are shown.
    pub fn constructs(&self) -> Vec<&'static str> {
        let functions = functions::all().iter().filter(|f| self.functions == Some(f.scope)).map(|f| f.name);
        self.others.iter().copied().chain(functions).collect()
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

/// The table.
pub static TABLE: &[Row] = &[
    Row {
        functions: Some(Scope::Nothing),
        others: &[construct::LITERAL, construct::SCALARS],
        rule: Rule::Anywhere,
        why: "reads no series",
        example: "sum(x * max_of(time(), 2))",
        pushed: &["sum(x * max_of(time(), 2))"],
    },
    Row {
        functions: Some(Scope::QueryTimes),
        others: &[],
        rule: Rule::Anywhere,
        why: "evaluated to a number before pushdown: the root substitutes it",
        example: "sum(x - start())",
        pushed: &["sum(x - 60)"],
    },
    Row {
        functions: None,
        others: &[construct::SELECTOR],
        rule: Rule::EachSeries,
        why: "a sample for each step of each series",
        example: "x offset 1m",
        pushed: &["x offset 1m"],
    },
    Row {
        functions: None,
        others: &[construct::RANGE],
        rule: Rule::Series,
        why: "pushed down with the enclosing function; on its own, its samples are the result",
        example: "scalar(x) + quantile_over_time(scalar(y), x[5m])",
        pushed: &["x", "y"],
    },
    Row {
        functions: None,
        others: &[construct::SUBQUERY],
        rule: Rule::EachSeries,
        why: "pushed down with the enclosing function if its inner expression is: each column yields one series of samples",
        example: "max_over_time(rate(x[5m])[10m:1m])",
        pushed: &["max_over_time(rate(x[5m])[10m:1m])"],
    },
    Row {
        functions: Some(Scope::EachWindow),
        others: &[],
        rule: Rule::EachSeries,
        why: "a window over one series; series that differ only in their names have the same placement key, so series that \
             collide once the name is dropped are on one node",
        example: "rate(x[5m])",
        pushed: &["rate(x[5m])"],
    },
    Row {
        functions: Some(Scope::EachValue),
        others: &[],
        rule: Rule::EachSeries,
        why: "evaluated per value; stays at the root if a scalar argument reads series",
        example: "clamp_max(abs(x), 3)",
        pushed: &["clamp_max(abs(x), 3)"],
    },
    Row {
        functions: None,
        others: &[construct::UNARY, construct::WITH_SCALAR],
        rule: Rule::EachSeries,
        why: "evaluated per value; a scalar computed from series keeps it at the root",
        example: "-x * 2 + scalar(y)",
        pushed: &["(-x) * 2", "y"],
    },
    Row {
        functions: None,
        others: &[construct::KEYED],
        rule: Rule::Together,
        why: "matching series have the same labels except name, le and quantile, which are not in the placement key; if a node \
             finds a duplicate, the query is re-evaluated over raw series",
        example: "x / y",
        pushed: &["x / y"],
    },
    Row {
        functions: None,
        others: &[construct::MATCHED],
        rule: Rule::Root,
        why: "matching series may be on different nodes, or results take labels from other series",
        example: "rate(x[5m]) / on (job, instance, le) y",
        pushed: &["rate(x[5m])", "y"],
    },
    Row {
        functions: Some(Scope::Buckets),
        others: &[],
        rule: Rule::Together,
        why: "buckets of a classic histogram differ only in le and have the same placement key",
        example: "histogram_quantile(0.9, rate(x[5m]))",
        pushed: &["histogram_quantile(0.9, rate(x[5m]))"],
    },
    Row {
        functions: Some(Scope::BucketsToLabel),
        others: &[],
        rule: Rule::Root,
        why: "its label may overwrite a label that distinguishes series",
        example: r#"histogram_quantiles(sum by (le) (rate(x[5m])), "q", 0.5, 0.9)"#,
        pushed: &["sum by (le) (rate(x[5m]))"],
    },
    Row {
        functions: None,
        others: &["sum", "avg", "count", "min", "max", "group", "stddev", "stdvar", "count_values"],
        rule: Rule::Partial,
        why: "accumulators merge in any order: exact sums of values and squares and of histograms by layout, counts, extremes; \
             rounding, layouts and mixed types are resolved once, at the end",
        example: "histogram_quantile(0.9, sum by (le) (rate(x[5m])))",
        pushed: &["sum by (le) (rate(x[5m]))"],
    },
    Row {
        functions: None,
        others: &["topk", "bottomk", "limitk"],
        rule: Rule::Candidates,
        why: "a series selected overall is also selected on its node; ties are broken by labels; a k computed from series keeps \
             it at the root",
        example: "topk(2, x)",
        pushed: &["topk(2, x)"],
    },
    Row {
        functions: None,
        others: &["limit_ratio"],
        rule: Rule::EachSeries,
        why: "the hash of its labels decides whether a series is kept",
        example: "limit_ratio(0.5, x)",
        pushed: &["limit_ratio(0.5, x)"],
    },
    Row {
        functions: None,
        others: &["quantile"],
        rule: Rule::Root,
        why: "needs every value: columns are transferred",
        example: "quantile(0.9, x)",
        pushed: &["x"],
    },
    Row {
        functions: Some(Scope::NewSeries),
        others: &[],
        rule: Rule::Root,
        why: "creates a series from no input, so it must be evaluated only once",
        example: "sum(x) or vector(0)",
        pushed: &["sum(x)"],
    },
    Row {
        functions: Some(Scope::AllSeries),
        others: &[],
        rule: Rule::Root,
        why: "needs all series at once",
        example: "sort(x) or absent(y)",
        pushed: &["x", "y"],
    },
    Row {
        functions: Some(Scope::NewLabels),
        others: &[],
        rule: Rule::Root,
        why: "series of different nodes may get the same labels",
        example: r#"label_replace(x, "a", "b", "job", "c")"#,
        pushed: &["x"],
    },
    Row {
        functions: Some(Scope::InfoSeries),
        others: &[],
        rule: Rule::Series,
        why: "joins with series that the query does not select; those are transferred raw, its argument as columns",
        example: "info(x)",
        pushed: &["x"],
    },
    Row {
        functions: Some(Scope::AllSamples),
        others: &[],
        rule: Rule::Series,
        why: "needs the samples of all series at once",
        example: "absent_over_time(x[5m])",
        pushed: &[],
    },
];

/// The rule for the construct called `name`, which is no function. What is in no row stays at the root.
pub(crate) fn rule_of(name: &str) -> Rule {
    TABLE.iter().find(|row| row.others.contains(&name)).map_or(Rule::Root, |row| row.rule)
}

/// The same for a function.
pub(crate) fn rule_of_function(function: &Function) -> Rule {
    TABLE.iter().find(|row| row.functions == Some(function.scope)).map_or(Rule::Root, |row| row.rule)
}

#[cfg(test)]
mod tests {
    use super::*;
    use promql::ast::AggregateOp;
    use std::collections::BTreeMap;

    #[test]
    fn the_table_is_closed() {
        let mut rows: BTreeMap<&str, usize> = BTreeMap::new();
        TABLE.iter().flat_map(Row::constructs).for_each(|name| *rows.entry(name).or_default() += 1);
        let twice: Vec<_> = rows.iter().filter(|(_, n)| **n > 1).collect();
        assert!(twice.is_empty(), "in several rows: {twice:?}");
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
        let all: Vec<&str> = functions::all()
            .iter()
            .map(|f| f.name)
            .chain(ops.map(AggregateOp::as_str))
            .chain(others)
            .collect();
        let missing: Vec<_> = all.iter().filter(|name| !rows.contains_key(*name)).collect();
        assert!(missing.is_empty(), "in no row: {missing:?}");
        assert_eq!(rows.len(), all.len(), "rows of nothing");
    }
}
