//! Narrows each side of a join by the matchers of the other, so that series which cannot have a
//! partner are not read.
//!
//! In `a{namespace="x"} * on (namespace) b`, every series on the left has `namespace="x"`, so only
//! such series on the right matter. One pass finds what is known about the result of each
//! expression ([`Known`]), and another carries that down to the selectors. Both follow a label only
//! through operations that keep it ([`flow_of_label`]).

use model::Matcher;
use model::scope::REGION_LABEL;
use promql::ast::{
    Aggregate, AggregateOp, Binary, BinaryOp, Call, Cardinality, Expr, ExprKind, Extended,
    Selector, ValueType,
};
use promql::functions::{Action, RangeFn};

/// The maximum number of matchers that are known about one expression, or carried into it.
const MAX_MATCHERS: usize = 16;
/// The maximum number of labels whose matchers are carried into both sides of `or`, `unless` and `fill`.
const MAX_LABELS: usize = 16;
/// How much a query may grow, in bytes. Each selector could otherwise get the matchers of all others.
const MAX_ADDED_BYTES: usize = 1 << 20;

/// Adds matchers to the selectors of `expr` that change no value of its result. Errors about
/// duplicates among the series that are left out disappear, and so do annotations about them.
pub fn narrow_joins(expr: &mut Expr) {
    if has_join(expr) {
        let originals = expr.clone();
        let (mut labels, mut room) = (Vec::new(), MAX_ADDED_BYTES);
        collect_labels(&originals, &mut labels);
        if narrow(expr, &Known::of(&originals, &labels), &[], &mut room).is_none() {
            *expr = originals;
        }
    }
}

/// Adds the first labels that have portable matchers to `labels`.
fn collect_labels<'e>(expr: &'e Expr, labels: &mut Vec<&'e str>) {
    for matcher in selector_of(expr).into_iter().flat_map(portable_matchers) {
        if labels.len() < MAX_LABELS && !labels.contains(&matcher.name()) {
            labels.push(matcher.name());
        }
    }
    (expr.children().into_iter()).for_each(|child| collect_labels(child, labels));
}

fn selector_of(expr: &Expr) -> Option<&Selector> {
    match &expr.kind {
        ExprKind::Selector(selector) => Some(selector),
        ExprKind::Matrix(matrix) => Some(&matrix.selector),
        _ => None,
    }
}

fn has_join(expr: &Expr) -> bool {
    as_join(expr).is_some() || expr.children().into_iter().any(has_join)
}

/// Returns the operation if it is one between two vectors.
fn as_join(expr: &Expr) -> Option<&Binary> {
    let ExprKind::Binary(binary) = &expr.kind else {
        return None;
    };
    // The right operand of a long chain is the smaller one.
    let mut operands = [&binary.rhs, &binary.lhs].into_iter();
    (operands.all(|it| it.value_type() == ValueType::Vector)).then_some(binary)
}

/// The matchers that every series in the result of an expression satisfies.
struct Known<'e> {
    expr: &'e Expr,
    matchers: Vec<&'e Matcher>,
    /// The labels for which a matcher that is carried into the expression removes every result
    /// that fails it.
    filterable: Vec<&'e str>,
    /// In the order of [`Expr::children`].
    operands: Vec<Self>,
    /// The operation, if it is one between two vectors.
    join: Option<&'e Binary>,
}

impl<'e> Known<'e> {
    fn of(expr: &'e Expr, labels: &[&'e str]) -> Self {
        let mut known = Self {
            expr,
            matchers: Vec::new(),
            filterable: Vec::new(),
            operands: Vec::from_iter(expr.children().into_iter().map(|it| Self::of(it, labels))),
            join: as_join(expr),
        };
        let matchers = match (&expr.kind, &known.operands[..]) {
            (ExprKind::Selector(selector), _) => portable_matchers(selector),
            (ExprKind::Matrix(matrix), _) => portable_matchers(&matrix.selector),
            (ExprKind::Binary(binary), [left, right]) if binary.op == BinaryOp::Or => {
                let common = left
                    .matchers
                    .iter()
                    .filter(|it| right.matchers.contains(it));
                common.copied().collect()
            }
            (_, operands) => {
                distinct(operands.iter().enumerate().flat_map(|(position, operand)| {
                    let known = &known;
                    (operand.matchers.iter().copied())
                        .filter(move |it| flow_of_label(known, position, it.name()).is_kept)
                }))
            }
        };
        known.matchers = matchers;

        let is_filterable = |label: &&str| match selector_of(expr) {
            Some(selector) => selector.extended == Extended::None,
            None => known.operands.iter().enumerate().any(|(position, it)| {
                it.filterable.contains(label) && flow_of_label(&known, position, label).is_separable
            }),
        };
        known.filterable = labels.iter().copied().filter(is_filterable).collect();
        known
    }
}

fn portable_matchers(selector: &Selector) -> Vec<&Matcher> {
    distinct(selector.matchers.iter().filter(|matcher| {
        // Functions drop the metric name, and matchers on other reserved labels select more than
        // their text says: one that accepts no region selects the series of global rules.
        let is_plain = !matcher.name().starts_with("__")
            || matcher.name() == REGION_LABEL && !matcher.matches_empty();
        let accepts_all = matcher.matches_empty()
            && (matcher.regex()).is_some_and(|regex| regex.matches_any_string());
        is_plain && !accepts_all
    }))
}

fn distinct<'e>(matchers: impl Iterator<Item = &'e Matcher>) -> Vec<&'e Matcher> {
    let mut kept = Vec::new();
    for matcher in matchers {
        if kept.len() < MAX_MATCHERS && !kept.contains(&matcher) {
            kept.push(matcher);
        }
    }
    kept
}

/// Narrows `expr`, of whose result only the series that satisfy `wanted` are needed. Returns
/// `None` if that takes more than `room` bytes.
fn narrow<'e>(
    expr: &mut Expr,
    known: &Known<'e>,
    wanted: &[&'e Matcher],
    room: &mut usize,
) -> Option<()> {
    match &mut expr.kind {
        ExprKind::Selector(selector) => return add_matchers(selector, wanted, room),
        ExprKind::Matrix(matrix) => return add_matchers(&mut matrix.selector, wanted, room),
        _ => {}
    }
    for (position, operand) in expr.children_mut().into_iter().enumerate() {
        let inherited = (wanted.iter().copied())
            .filter(|it| flow_of_label(known, position, it.name()).is_separable);
        let of_partners = known.join.into_iter().flat_map(|join| {
            (known.operands[1 - position].matchers.iter().copied())
                .filter(move |it| needs_partner(join, position) && is_matched(join, it.name()))
        });
        let wanted = distinct(inherited.chain(of_partners));
        narrow(operand, &known.operands[position], &wanted, room)?;
    }
    Some(())
}

fn add_matchers(selector: &mut Selector, wanted: &[&Matcher], room: &mut usize) -> Option<()> {
    // These modifiers fail on histograms, which must not go unnoticed.
    if selector.extended != Extended::None {
        return Some(());
    }
    for matcher in wanted {
        if !selector.matchers.contains(matcher) {
            *room = room.checked_sub(matcher.name().len() + matcher.value().len())?;
            // The metric name stays last.
            selector.matchers.insert(0, (*matcher).clone());
        }
    }
    Some(())
}

/// What an operation does with one label of one operand.
#[derive(Clone, Copy)]
struct Flow {
    /// Each result has the value that a series of the operand has.
    is_kept: bool,
    /// Without the operand's series of one value, exactly the results with that value disappear.
    /// Results that nobody needs must not appear or change either, because they could be duplicates.
    is_separable: bool,
}

impl Flow {
    fn new(is_kept: bool, is_separable: bool) -> Self {
        Self {
            is_kept,
            is_separable,
        }
    }

    fn unchanged_if(is_unchanged: bool) -> Self {
        Self::new(is_unchanged, is_unchanged)
    }
}

/// Returns what `operation` does with `label` of its operand at `position`. A scalar has no known
/// matchers and passes none on, because `scalar()` loses every label.
fn flow_of_label(operation: &Known<'_>, position: usize, label: &str) -> Flow {
    match (&operation.expr.kind, operation.join) {
        (_, Some(join)) => {
            let mut sides = operation.operands.iter();
            let are_filterable = sides.all(|it| it.filterable.contains(&label));
            flow_through_join(join, position, (label, are_filterable))
        }
        (ExprKind::Aggregate(aggregate), _) => flow_through_aggregation(aggregate, label),
        (ExprKind::Call(call), _) => Flow::unchanged_if(does_function_keep(call, label)),
        _ => Flow::unchanged_if(true),
    }
}

fn flow_through_aggregation(aggregate: &Aggregate, label: &str) -> Flow {
    use AggregateOp::{Bottomk, CountValues, LimitRatio, Limitk, Topk};
    let is_grouped = aggregate.grouping.iter().any(|it| it == label) != aggregate.without;
    match aggregate.op {
        Topk | Bottomk | Limitk | LimitRatio => Flow::new(true, is_grouped),
        CountValues => {
            Flow::unchanged_if(is_grouped && names_other_label(aggregate.param.as_ref(), label))
        }
        _ => Flow::unchanged_if(is_grouped),
    }
}

fn does_function_keep(call: &Call, label: &str) -> bool {
    let sets_other_label = || names_other_label(call.args.get(1), label);
    match call.function.action {
        // It fails on invalid factors only if it has a series.
        Action::Range(RangeFn::DoubleExponentialSmoothing) => false,
        Action::Float(_)
        | Action::Date(_)
        | Action::Histogram(_)
        | Action::Range(_)
        | Action::Clamp
        | Action::ClampMax
        | Action::ClampMin
        | Action::Round
        | Action::Sort
        | Action::SortDesc
        | Action::SortByLabel
        | Action::SortByLabelDesc
        | Action::StartTimestamp
        | Action::Timestamp => true,
        Action::HistogramFraction | Action::HistogramQuantile => label != "le",
        Action::HistogramQuantiles => label != "le" && sets_other_label(),
        Action::LabelJoin | Action::LabelReplace => sets_other_label(),
        Action::Absent
        | Action::AbsentOverTime
        | Action::Info
        | Action::Query(_)
        | Action::Scalar(_)
        | Action::Vector => false,
    }
}

/// Whether `argument` is a string other than `label`.
fn names_other_label(argument: Option<&Expr>, label: &str) -> bool {
    match argument.map(|it| &it.kind) {
        Some(ExprKind::Paren(inner)) => names_other_label(Some(inner), label),
        Some(ExprKind::String(name)) => name != label,
        _ => false,
    }
}

fn flow_through_join(
    join: &Binary,
    position: usize,
    (label, are_both_filterable): (&str, bool),
) -> Flow {
    let is_left = position == 0;
    let matching = join.matching.as_ref();
    let is_included = matching.is_some_and(|it| it.include.iter().any(|name| name == label));
    if is_included {
        return Flow::unchanged_if(false);
    }
    if is_matched(join, label) {
        // Match groups are independent, and a result has the value of its group.
        let is_in_every_result = match join.op {
            BinaryOp::Or => false,
            BinaryOp::Unless => is_left,
            _ => needs_partner(join, 1 - position),
        };
        // If only one side of `or` lost a group, the other would fill in for it.
        return Flow::new(
            is_in_every_result,
            is_in_every_result || are_both_filterable,
        );
    }
    let has_fill = matching.is_some_and(|it| it.has_fill());
    match (join.op, matching.map(|it| it.cardinality)) {
        (BinaryOp::And | BinaryOp::Unless, _) => Flow::unchanged_if(is_left),
        (_, Some(Cardinality::ManyToOne)) => Flow::unchanged_if(is_left && !has_fill),
        (_, Some(Cardinality::OneToMany)) => Flow::unchanged_if(!is_left && !has_fill),
        _ => Flow::unchanged_if(false),
    }
}

/// Whether partners have the same value of `label`.
fn is_matched(join: &Binary, label: &str) -> bool {
    (join.matching.as_ref()).is_none_or(|it| it.labels.iter().any(|name| name == label) == it.on)
}

/// Whether a series of the operand at `position` affects the result only if it has a partner.
fn needs_partner(join: &Binary, position: usize) -> bool {
    let matching = join.matching.as_ref();
    match (join.op, position) {
        (BinaryOp::Or, _) | (BinaryOp::Unless, 0) => false,
        (_, 0) => matching.is_none_or(|it| it.fill_right.is_none()),
        _ => matching.is_none_or(|it| it.fill_left.is_none()),
    }
}

#[cfg(test)]
mod tests {
    use promql::{ParseOptions, parse};

    use super::*;

    /// In `query`, `{!}` stands for `{n="1"}`, and `{+}` for a selector that must gain that matcher.
    #[track_caller]
    fn assert_narrowed(query: &str) {
        let with = |added| {
            let text = query.replace("{!}", "{n='1'}").replace("{+}", added);
            parse(&text, &ParseOptions::ALL).unwrap()
        };
        let mut expr = with("");
        narrow_joins(&mut expr);
        assert_eq!(expr.to_string(), with("{n='1'}").to_string());
    }

    #[test]
    fn a_matcher_reaches_the_selectors_whose_other_series_cannot_matter() {
        for query in [
            "a{!} * b{+}",
            "a{+} and on (n) b{!}",
            "a{!} unless ignoring (m) b{+}",
            "rate(a{!}[5m]) * on (n, p) group_left (m) topk by (n, p) (1, max by (n, p, m) (b{+}))",
            "topk(1, a{!}) / (b{+} + -c{+} > 2)",
            "(a{!} or b{!}) + max_over_time(c{+}[1h:])",
            "a{!} + fill_right (0) b{+}",
            "a{!} and (b{+} * on (m) group_left c)",
            "a{!} and (b{+} unless c{+})",
            "a{!} and (b{+} unless on (m) c)",
            "a{!} and (b{+} + fill (0) c{+})",
            "a{!} and histogram_quantile(scalar(q), sum without (m) (b{+}))",
            "a{!} and label_replace(b{+}, 'm', '$1', 'n', '(.*)')",
            "absent(a{!} and b{+})",
            "a{!} * (b{+} or sum by (n) (c{+} or d{+}))",
        ] {
            assert_narrowed(query);
        }
    }

    #[test]
    fn a_matcher_stops_where_other_series_can_matter() {
        for query in [
            "a{!} or b",
            "a or b{!}",
            "a unless b{!}",
            "a{!} + fill_left (0) b",
            "a + fill_right (0) b{!}",
            "a{!} * ignoring (n) b",
            "a{!} * on (m) b",
            "sum(a{!}) * b",
            "(a{!} or b) * c",
            "a{!} * (topk(1, b) or c)",
            "a{!} * (b or c or vector(0))",
            "a{!} * (b or on (m) c)",
            "a{!} and (topk(1, b) unless c)",
            "a{!} * (topk(1, b) + fill (0) c)",
            "a{!} * topk(1, b)",
            "a{!} * limitk by (m) (1, b)",
            "a{!} * count_values by (n) ('n', b)",
            "a{!} * label_replace(b, ('n'), '1', '', '')",
            "label_join(a{!}, 'n', '-', 'm') * b",
            "a{!} * absent(b)",
            "absent(a{!}) * b",
            "a{!} * vector(scalar(b))",
            "a{!} * info(b)",
            "a{!} and (b * on (m) group_left (n) c)",
            "a{!} * rate(b[5m] anchored)",
            "a{le='1'} and histogram_quantile(0.5, b)",
            "a and on (__name__) {m='1'}",
            "a{__region__=''} * b",
            "a{n=~'.*'} * b",
        ] {
            assert_narrowed(query);
        }
    }

    #[test]
    fn a_query_grows_by_a_bounded_size() {
        let value = "x".repeat(1000);
        let selectors = Vec::from_iter((0..300).map(|it| format!("a{{n{it}='{value}'}}")));
        let mut expr = parse(&selectors.join(" * "), &ParseOptions::ALL).unwrap();
        let before = expr.to_string().len();
        narrow_joins(&mut expr);
        let added = expr.to_string().len() - before;
        assert!(added <= MAX_ADDED_BYTES);
    }
}
