//! Generates joins whose sides have matchers, over the series of [`crate::random_query`]. The sides
//! pass through every kind of operation that keeps, changes or drops the matched labels.

use promql::ast::{BinaryOp, Expr, ExprKind, ValueType};
use promql::{ParseOptions, parse};
use testkit::Random;

const MATCHERS: &[&str] = &[
    "",
    "",
    "",
    "job='j0'",
    "job!='j0'",
    "job='none'",
    "instance=~'i[0-2]'",
    "instance=''",
    "code='500'",
    "zone!='z1',job='j1'",
    "le='5'",
];

/// Each has `X` for its operand.
const OPERATIONS: &[&str] = &[
    "sum by (job, instance) (X)",
    "max by (job, code) (X)",
    "count without (code, zone) (X)",
    "min without (job) (X)",
    "count(X)",
    "topk(3, X)",
    "topk by (job) (1, X)",
    "limitk(4, X)",
    "limitk without (code, zone) (1, X)",
    "limit_ratio(0.5, X)",
    "count_values by (job) ('code', sgn(X))",
    "count_values without (zone) ('job', sgn(X))",
    "label_replace(X, 'job', 'j0', 'code', '500')",
    "label_replace(X, 'zone', '$1', 'job', '(.*)')",
    "label_join(X, 'instance', '', 'zone', 'code')",
    "histogram_quantile(0.5, X)",
    "absent(X)",
    "vector(scalar(count(X)))",
    "(X) * scalar(count(g))",
    "info(X)",
    "max_over_time((X)[3m:1m])",
    "sort_desc(X)",
    "-(X)",
    "(X) > 40",
];

const MATCHINGS: &[&str] = &[
    "",
    "on (job, instance, code)",
    "on (job, instance)",
    "on (job)",
    "on (__name__, job, instance, code)",
    "on (le, instance)",
    "ignoring (zone)",
    "ignoring (job, zone)",
    "ignoring (code, zone, le)",
];

/// Returns a join of up to four sides.
pub fn random_join(random: &mut Random) -> String {
    join(random, 2)
}

fn join(random: &mut Random, depth: usize) -> String {
    let matching = random.pick(MATCHINGS);
    let (mut left, mut right) = (side(random, depth - 1), side(random, depth - 1));
    if random.chance_one_in(2) {
        let operator = random.pick(&["and", "and", "unless", "or"]);
        return format!("({left}) {operator} {matching} ({right})");
    }

    // Most joins would fail if their "one" side were not aggregated.
    let clause = matching
        .replace("on ", "by ")
        .replace("ignoring", "without");
    let aggregate = |side: &mut String, random: &mut Random| {
        if !matching.is_empty() && !random.chance_one_in(6) {
            *side = format!("max {clause} ({side})");
        }
    };
    let included = random.pick(&["", "", "version", "zone"]);
    let group = match random.below(if matching.is_empty() { 1 } else { 3 }) {
        0 => {
            aggregate(&mut left, random);
            aggregate(&mut right, random);
            String::new()
        }
        1 => {
            aggregate(&mut right, random);
            format!("group_left ({included})")
        }
        _ => {
            aggregate(&mut left, random);
            format!("group_right ({included})")
        }
    };
    let operator = random.pick(&["+", "*", ">", "< bool"]);
    let fill = random.pick(&["", "", "", "fill (1)", "fill_left (1)", "fill_right (1)"]);
    format!("({left}) {operator} {matching} {group} {fill} ({right})")
}

fn side(random: &mut Random, depth: usize) -> String {
    let mut text = if depth > 0 && random.chance_one_in(3) {
        join(random, depth)
    } else {
        let name = random.pick(&["c_total", "c_total", "d_total", "b_bucket", "target_info"]);
        let selector = format!("{name}{{{}}}", random.pick(MATCHERS));
        match random.chance_one_in(4) {
            true => format!("count_over_time({selector}[2m])"),
            false => selector,
        }
    };
    for _ in 0..random.below(5) / 2 {
        text = random.pick(OPERATIONS).replace('X', &text);
    }
    text
}

/// Whether `message` is an error of PromQL about duplicate series.
pub fn is_error_about_duplicates(message: &str) -> bool {
    ["duplicate series", "multiple matches", "same labelset"]
        .iter()
        .any(|part| message.contains(part))
}

/// Whether `query` has a join in which series without a partner do not matter.
pub fn may_leave_out_series(query: &str) -> bool {
    fn has_join(expr: &Expr) -> bool {
        let children = expr.children();
        matches!(&expr.kind, ExprKind::Binary(binary) if binary.op != BinaryOp::Or)
            && (children.iter()).all(|it| it.value_type() == ValueType::Vector)
            || children.into_iter().any(has_join)
    }
    parse(query, &ParseOptions::ALL).is_ok_and(|expr| has_join(&expr))
}
