//! A slow reference evaluator for a subset of PromQL on floats. It evaluates each step separately,
//! scans all series for every selector, and keeps label sets as maps. It is written from the
//! language's description, not from the engine, so that the two can be compared.
//!
//! It supports selectors with `offset` and `@`, subqueries, range functions (`naive/window.rs`),
//! some instant functions, aggregations, arithmetic, comparisons, set operators and vector
//! matching. Metric names are dropped immediately. It does not support histograms, functions that
//! create labels, or functions that read several steps.

mod window;

use std::collections::{BTreeMap, BTreeSet};

use model::seam::fake::MemorySource;
use model::seam::{QueryBudget, SelectRequest, SeriesData, SeriesSource};
use model::{TenantId, TimeRange, is_stale};
use promql::ast::{
    Aggregate, AggregateOp, At, Binary, BinaryOp, Call, Cardinality, Expr, ExprKind, Modifiers,
    Selector, VectorMatching,
};

use window::{eval_range_function, interpolated_quantile};

/// A label set, as a map from label name to value.
pub type LabelMap = BTreeMap<String, String>;

/// The value of an expression at one time.
#[derive(Clone, Debug)]
enum Value {
    Scalar(f64),
    Vector(Vec<(LabelMap, f64)>),
}

/// The labels of a series, and its samples as (timestamp, value) pairs.
type Samples = (LabelMap, Vec<(i64, f64)>);

/// The step of subqueries that specify none.
const DEFAULT_SUBQUERY_STEP_MS: i64 = 60_000;

/// The reference evaluator, with a copy of all series.
#[derive(Debug)]
pub struct NaiveEvaluator {
    series: Vec<Samples>,
    lookback_ms: i64,
}

impl NaiveEvaluator {
    /// Creates an evaluator over the float series of `source`.
    pub fn from_source(source: &MemorySource, lookback_ms: i64) -> Self {
        let request = SelectRequest {
            tenant: TenantId::anonymous(),
            matchers: Vec::new(),
            range: TimeRange::ALL,
            budget: QueryBudget::unlimited(),
        };

        let mut iter = source.select(&request).expect("memory can be read");
        let mut series = Vec::new();
        let mut data = SeriesData::default();
        while iter.next_series(&mut data).expect("memory can be read") {
            let labels = data
                .labels
                .iter()
                .map(|(n, v)| (n.to_owned(), v.to_owned()))
                .collect();
            series.push((
                labels,
                data.timestamps
                    .iter()
                    .copied()
                    .zip(data.values.iter().copied())
                    .collect(),
            ));
        }
        Self {
            series,
            lookback_ms,
        }
    }

    /// Evaluates `expr` at each of `times`, and returns the points of each resulting series.
    ///
    /// # Errors
    /// The query fails or is not supported. The message is brief and does not match the engine's.
    pub fn evaluate_at_times(
        &self,
        expr: &Expr,
        times: impl Iterator<Item = i64>,
    ) -> Result<BTreeMap<LabelMap, Vec<(i64, f64)>>, String> {
        let mut result: BTreeMap<LabelMap, Vec<(i64, f64)>> = BTreeMap::new();
        for time in times {
            let vector = match self.eval_expr_at(expr, time)? {
                Value::Scalar(value) => vec![(LabelMap::new(), value)],
                Value::Vector(vector) => vector,
            };
            for (labels, value) in ensure_unique_label_sets(vector)? {
                result.entry(labels).or_default().push((time, value));
            }
        }
        Ok(result)
    }

    fn eval_expr_at(&self, expr: &Expr, time: i64) -> Result<Value, String> {
        Ok(match &expr.kind {
            ExprKind::Number { value, .. } => Value::Scalar(*value),
            ExprKind::Paren(inner) | ExprKind::Unary(false, inner) => {
                self.eval_expr_at(inner, time)?
            }
            ExprKind::Unary(true, inner) => match self.eval_expr_at(inner, time)? {
                Value::Scalar(value) => Value::Scalar(-value),
                Value::Vector(vector) => {
                    let negated = vector
                        .into_iter()
                        .map(|(labels, v)| (drop_metric_name(&labels), -v))
                        .collect();
                    Value::Vector(ensure_unique_label_sets(negated)?)
                }
            },
            ExprKind::Selector(selector) => {
                let eval_time = apply_at_and_offset_modifiers(&selector.modifiers, time);
                let mut vector = Vec::new();
                for (labels, samples) in self.matching_series(selector) {
                    let last = samples.iter().rfind(|(t, _)| *t <= eval_time);
                    match last {
                        Some((t, v)) if *t > eval_time - self.lookback_ms && !is_stale(*v) => {
                            vector.push((labels.clone(), *v));
                        }
                        _ => {}
                    }
                }
                Value::Vector(vector)
            }
            ExprKind::Call(call) => {
                Value::Vector(ensure_unique_label_sets(self.eval_call(call, time)?)?)
            }
            ExprKind::Aggregate(aggregate) => {
                let Value::Vector(vector) = self.eval_expr_at(&aggregate.expr, time)? else {
                    return Err("no vector".into());
                };
                let param = match &aggregate.param {
                    Some(param) => self.eval_scalar(param, time)?,
                    None => 0.0,
                };
                Value::Vector(eval_aggregation(aggregate, param, vector))
            }
            ExprKind::Binary(binary) => {
                let lhs = self.eval_expr_at(&binary.lhs, time)?;
                let rhs = self.eval_expr_at(&binary.rhs, time)?;
                eval_promql_binary_expr(binary, lhs, rhs)?
            }
            _ => return Err("unsupported expression".into()),
        })
    }

    fn eval_scalar(&self, expr: &Expr, time: i64) -> Result<f64, String> {
        match self.eval_expr_at(expr, time)? {
            Value::Scalar(value) => Ok(value),
            Value::Vector(_) => Err("no scalar".into()),
        }
    }

    fn eval_call(&self, call: &Call, time: i64) -> Result<Vec<(LabelMap, f64)>, String> {
        let name = call.function.name;
        let is_range =
            |arg: &&Expr| matches!(arg.kind, ExprKind::Matrix(_) | ExprKind::Subquery(_));
        let mut params = Vec::new();
        for arg in call
            .args
            .iter()
            .filter(|arg| matches!(arg.kind, ExprKind::Number { .. }))
        {
            params.push(self.eval_scalar(arg, time)?);
        }

        let mut vector = Vec::new();
        if let Some(arg) = call.args.iter().find(is_range) {
            let (start, end, windows) = self.eval_range_vector(arg, time)?;
            let keeps_name = matches!(name, "last_over_time" | "first_over_time");
            for (labels, window) in windows {
                if let Some(value) = eval_range_function(name, &params, &window, start, end)? {
                    vector.push((
                        if keeps_name {
                            labels
                        } else {
                            drop_metric_name(&labels)
                        },
                        value,
                    ));
                }
            }
            return Ok(vector);
        }

        let Value::Vector(inner) = self.eval_expr_at(&call.args[0], time)? else {
            return Err("no vector".into());
        };
        for (labels, value) in inner {
            let value = match name {
                "abs" => value.abs(),
                "sqrt" => value.sqrt(),
                "clamp_max" if value.is_nan() => value,
                "clamp_max" => value.min(params[0]),
                "round" => (value * 2.0 + 0.5).floor() / 2.0,
                "sgn" if value != 0.0 && !value.is_nan() => value.signum(),
                "sgn" => value,
                _ => return Err(format!("{name} is not supported")),
            };
            vector.push((drop_metric_name(&labels), value));
        }
        Ok(vector)
    }

    /// Returns the start and the end of the window of a range selector or subquery, and each
    /// series' samples in it.
    fn eval_range_vector(&self, arg: &Expr, time: i64) -> Result<(i64, i64, Vec<Samples>), String> {
        match &arg.kind {
            ExprKind::Matrix(matrix) => {
                let end = apply_at_and_offset_modifiers(&matrix.selector.modifiers, time);
                let start = end - matrix.range_ms;
                let samples_in_window = |samples: &[(i64, f64)]| -> Vec<(i64, f64)> {
                    let window = samples
                        .iter()
                        .filter(|(t, v)| *t > start && *t <= end && !is_stale(*v));
                    window.copied().collect()
                };
                let series = self.matching_series(&matrix.selector);
                Ok((
                    start,
                    end,
                    series
                        .map(|(labels, samples)| (labels.clone(), samples_in_window(samples)))
                        .collect(),
                ))
            }
            ExprKind::Subquery(subquery) => {
                let end = apply_at_and_offset_modifiers(&subquery.modifiers, time);
                let start = end - subquery.range_ms;
                let step = if subquery.step_ms == 0 {
                    DEFAULT_SUBQUERY_STEP_MS
                } else {
                    subquery.step_ms
                };
                let first = (start.div_euclid(step) + 1) * step;
                let times = (0..).map(|n| first + n * step).take_while(|t| *t <= end);

                let mut series: BTreeMap<LabelMap, Vec<(i64, f64)>> = BTreeMap::new();
                for step_time in times {
                    let Value::Vector(vector) = self.eval_expr_at(&subquery.expr, step_time)?
                    else {
                        return Err("no vector".into());
                    };
                    for (labels, value) in ensure_unique_label_sets(vector)? {
                        series.entry(labels).or_default().push((step_time, value));
                    }
                }
                Ok((start, end, series.into_iter().collect()))
            }
            _ => Err("no range".into()),
        }
    }

    fn matching_series<'s>(&'s self, selector: &'s Selector) -> impl Iterator<Item = &'s Samples> {
        self.series.iter().filter(|(labels, _)| {
            selector
                .matchers
                .iter()
                .all(|m| m.matches(labels.get(m.name()).map_or("", String::as_str)))
        })
    }
}

fn apply_at_and_offset_modifiers(modifiers: &Modifiers, time: i64) -> i64 {
    let base = match modifiers.at {
        Some(At::Time(at)) => at,
        _ => time,
    };
    base - modifiers.offset_ms
}

fn drop_metric_name(labels: &LabelMap) -> LabelMap {
    let mut labels = labels.clone();
    ["__name__", "__type__", "__unit__"]
        .into_iter()
        .for_each(|name| drop(labels.remove(name)));
    labels
}

fn ensure_unique_label_sets(vector: Vec<(LabelMap, f64)>) -> Result<Vec<(LabelMap, f64)>, String> {
    let mut seen = BTreeSet::new();
    if vector.iter().all(|(labels, _)| seen.insert(labels.clone())) {
        return Ok(vector);
    }
    Err("two series with the same labelset".into())
}

fn eval_aggregation(
    aggregate: &Aggregate,
    param: f64,
    vector: Vec<(LabelMap, f64)>,
) -> Vec<(LabelMap, f64)> {
    let mut groups: BTreeMap<LabelMap, Vec<(LabelMap, f64)>> = BTreeMap::new();
    for (labels, value) in vector {
        let is_listed = |name: &String| aggregate.grouping.contains(name);
        let key = if aggregate.without {
            drop_metric_name(&labels)
                .into_iter()
                .filter(|(name, _)| !is_listed(name))
                .collect()
        } else {
            labels
                .clone()
                .into_iter()
                .filter(|(name, _)| is_listed(name))
                .collect()
        };
        groups.entry(key).or_default().push((labels, value));
    }

    if let AggregateOp::Topk | AggregateOp::Bottomk = aggregate.op {
        let mut picked = Vec::new();
        for mut group in groups.into_values() {
            // NaN sorts last for both `topk` and `bottomk`. Ties are broken by labels.
            group.sort_by(|(a_labels, a), (b_labels, b)| {
                let order = if aggregate.op == AggregateOp::Topk {
                    b.partial_cmp(a)
                } else {
                    a.partial_cmp(b)
                };
                let order = order.unwrap_or_else(|| a.is_nan().cmp(&b.is_nan()));
                order.then_with(|| a_labels.cmp(b_labels))
            });
            group.truncate(param as usize);
            picked.extend(group);
        }
        return picked;
    }

    let reduce = |group: Vec<(LabelMap, f64)>| {
        let values: Vec<f64> = group.into_iter().map(|(_, value)| value).collect();
        let count = values.len() as f64;
        let mean = window::compensated_sum(values.iter().copied()) / count;
        match aggregate.op {
            AggregateOp::Sum => window::compensated_sum(values.iter().copied()),
            AggregateOp::Avg => mean,
            AggregateOp::Min => {
                window::min_or_max_value(values.iter().copied(), |v, best| v < best)
            }
            AggregateOp::Max => {
                window::min_or_max_value(values.iter().copied(), |v, best| v > best)
            }
            AggregateOp::Count => count,
            AggregateOp::Stddev => window::population_variance(&values).sqrt(),
            AggregateOp::Stdvar => window::population_variance(&values),
            AggregateOp::Quantile => interpolated_quantile(param, values),
            _ => 1.0,
        }
    };
    groups
        .into_iter()
        .map(|(labels, values)| (labels, reduce(values)))
        .collect()
}

/// Applies a binary operator. Returns the value and whether the comparison holds, which is always
/// true for arithmetic.
fn apply_binary_operator(op: BinaryOp, l: f64, r: f64) -> (f64, bool) {
    match op {
        BinaryOp::Add => (l + r, true),
        BinaryOp::Sub => (l - r, true),
        BinaryOp::Mul => (l * r, true),
        BinaryOp::Div => (l / r, true),
        BinaryOp::Mod => (l % r, true),
        BinaryOp::Pow => (l.powf(r), true),
        BinaryOp::Atan2 => (l.atan2(r), true),
        BinaryOp::Eq => (l, l == r),
        BinaryOp::Ne => (l, l != r),
        BinaryOp::Gt => (l, l > r),
        BinaryOp::Lt => (l, l < r),
        BinaryOp::Ge => (l, l >= r),
        _ => (l, l <= r),
    }
}

fn eval_promql_binary_expr(binary: &Binary, lhs: Value, rhs: Value) -> Result<Value, String> {
    let bool_to_float = |holds: bool| f64::from(u8::from(holds));
    let with_scalar = |vector: Vec<(LabelMap, f64)>, f: &dyn Fn(f64) -> (f64, bool)| {
        let mut out = Vec::new();
        for (labels, value) in vector {
            let (result, holds) = f(value);
            if binary.return_bool {
                out.push((drop_metric_name(&labels), bool_to_float(holds)));
            } else if binary.op.is_comparison() && holds {
                out.push((labels, value));
            } else if !binary.op.is_comparison() {
                out.push((drop_metric_name(&labels), result));
            }
        }
        ensure_unique_label_sets(out).map(Value::Vector)
    };

    match (lhs, rhs) {
        (Value::Scalar(l), Value::Scalar(r)) => {
            let (result, holds) = apply_binary_operator(binary.op, l, r);
            Ok(Value::Scalar(if binary.op.is_comparison() {
                bool_to_float(holds)
            } else {
                result
            }))
        }
        (Value::Vector(vector), Value::Scalar(r)) => {
            with_scalar(vector, &|l| apply_binary_operator(binary.op, l, r))
        }
        (Value::Scalar(l), Value::Vector(vector)) => {
            with_scalar(vector, &|r| apply_binary_operator(binary.op, l, r))
        }
        (Value::Vector(lhs), Value::Vector(rhs)) => {
            let matching = binary.matching.as_ref().ok_or("no matching")?;
            if binary.op.is_set_operator() {
                return Ok(Value::Vector(eval_promql_set_operator(
                    binary.op, matching, lhs, rhs,
                )));
            }
            eval_vector_binary(binary, matching, lhs, rhs).map(Value::Vector)
        }
    }
}

fn vector_matching_labels(labels: &LabelMap, matching: &VectorMatching) -> LabelMap {
    let is_listed = |name: &String| matching.labels.contains(name);
    if matching.on {
        labels
            .clone()
            .into_iter()
            .filter(|(name, _)| is_listed(name))
            .collect()
    } else {
        drop_metric_name(labels)
            .into_iter()
            .filter(|(name, _)| !is_listed(name))
            .collect()
    }
}

fn eval_promql_set_operator(
    op: BinaryOp,
    matching: &VectorMatching,
    lhs: Vec<(LabelMap, f64)>,
    rhs: Vec<(LabelMap, f64)>,
) -> Vec<(LabelMap, f64)> {
    let signatures = |vector: &[(LabelMap, f64)]| -> BTreeSet<LabelMap> {
        vector
            .iter()
            .map(|(labels, _)| vector_matching_labels(labels, matching))
            .collect()
    };
    let left = signatures(&lhs);
    let right = signatures(&rhs);
    if op == BinaryOp::Or {
        let right_only = rhs
            .into_iter()
            .filter(|(labels, _)| !left.contains(&vector_matching_labels(labels, matching)));
        return lhs.into_iter().chain(right_only).collect();
    }
    let keep_matches = op == BinaryOp::And;
    lhs.into_iter()
        .filter(|(labels, _)| {
            right.contains(&vector_matching_labels(labels, matching)) == keep_matches
        })
        .collect()
}

fn eval_vector_binary(
    binary: &Binary,
    matching: &VectorMatching,
    lhs: Vec<(LabelMap, f64)>,
    rhs: Vec<(LabelMap, f64)>,
) -> Result<Vec<(LabelMap, f64)>, String> {
    if lhs.is_empty() || rhs.is_empty() {
        return Ok(Vec::new());
    }

    let swapped = matching.cardinality == Cardinality::OneToMany;
    let (many, one) = if swapped { (rhs, lhs) } else { (lhs, rhs) };
    let mut one_side = BTreeMap::new();
    for (labels, value) in one {
        if one_side
            .insert(vector_matching_labels(&labels, matching), (labels, value))
            .is_some()
        {
            return Err("duplicate series on the one side".into());
        }
    }

    let mut matched_signatures = BTreeSet::new();
    let mut output_labels = BTreeSet::new();
    let mut out = Vec::new();
    for (labels, value) in many {
        let key = vector_matching_labels(&labels, matching);
        let Some((other, other_value)) = one_side.get(&key) else {
            continue;
        };
        let (l, r) = if swapped {
            (*other_value, value)
        } else {
            (value, *other_value)
        };
        let (result, holds) = apply_binary_operator(binary.op, l, r);

        let mut result_labels = labels.clone();
        if !binary.op.is_comparison() || binary.return_bool {
            result_labels = drop_metric_name(&result_labels);
        }
        if matching.cardinality == Cardinality::OneToOne {
            result_labels.retain(|name, _| matching.labels.contains(name) == matching.on);
            if !matched_signatures.insert(key) {
                return Err("multiple matches in a one-to-one join".into());
            }
        }

        for name in &matching.include {
            match other.get(name) {
                Some(value) => drop(result_labels.insert(name.clone(), value.clone())),
                None => drop(result_labels.remove(name)),
            }
        }
        if matching.cardinality != Cardinality::OneToOne
            && !output_labels.insert(result_labels.clone())
        {
            return Err("multiple matches with equal grouping labels".into());
        }

        if binary.return_bool {
            out.push((result_labels, f64::from(u8::from(holds))));
        } else if holds {
            out.push((result_labels, result));
        }
    }
    ensure_unique_label_sets(out)
}
