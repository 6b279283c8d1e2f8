//! The syntax tree as JSON in the shape that `/api/v1/parse_query` promises (upstream:
//! `web/api/v1/translate_ast.go`).

use model::{Matcher, number};
use promql::ast::{
    At, Cardinality, DurationExpr, DurationKind, Expr, ExprKind, Extended, Modifiers, Selector,
    VectorMatching,
};
use serde_json::{Value, json};

/// Converts `expr` to its JSON syntax tree. The recursion depth is bounded by the parser.
///
/// Subtrees are assigned, because `json!` would copy each of them once for every level above it.
pub(crate) fn expr_to_json(expr: &Expr) -> Value {
    match &expr.kind {
        ExprKind::Number { value, .. } => {
            json!({"type": "numberLiteral", "val": number::format_float(*value)})
        }
        ExprKind::String(text) => json!({"type": "stringLiteral", "val": text}),
        ExprKind::Bytes(bytes) => {
            json!({"type": "stringLiteral", "val": String::from_utf8_lossy(bytes)})
        }
        ExprKind::Selector(selector) => {
            let mut node = selector_to_json(selector);
            node["type"] = "vectorSelector".into();
            node
        }
        ExprKind::Matrix(matrix) => {
            let mut node = selector_to_json(&matrix.selector);
            node["type"] = "matrixSelector".into();
            node["range"] = matrix.range_ms.into();
            node["rangeExpr"] = optional_duration_to_json(matrix.range_expr.as_ref());
            node
        }
        ExprKind::Subquery(subquery) => {
            let mut node = offset_and_at_modifiers_to_json(&subquery.modifiers);
            node["type"] = "subquery".into();
            node["expr"] = expr_to_json(&subquery.expr);
            node["range"] = subquery.range_ms.into();
            node["rangeExpr"] = optional_duration_to_json(subquery.range_expr.as_ref());
            node["step"] = subquery.step_ms.into();
            node["stepExpr"] = optional_duration_to_json(subquery.step_expr.as_ref());
            node
        }
        ExprKind::Call(call) => {
            let function = call.function;
            let mut node = json!({
                "type": "call",
                "func": {
                    "name": function.name,
                    "argTypes": function.args.iter().map(|t| t.as_str()).collect::<Vec<_>>(),
                    "variadic": function.variadic,
                    "returnType": function.returns.as_str(),
                },
            });
            node["args"] = call.args.iter().map(expr_to_json).collect();
            node
        }
        ExprKind::Aggregate(aggregate) => {
            let mut node = json!({
                "type": "aggregation",
                "op": aggregate.op.as_str(),
                "grouping": aggregate.grouping,
                "without": aggregate.without,
            });
            node["expr"] = expr_to_json(&aggregate.expr);
            node["param"] = aggregate.param.as_ref().map(expr_to_json).into();
            node
        }
        ExprKind::Binary(binary) => {
            let mut node = json!({
                "type": "binaryExpr",
                "op": binary.op.as_str(),
                "matching": binary.matching.as_ref().map(vector_matching_to_json),
                "bool": binary.return_bool,
            });
            node["lhs"] = expr_to_json(&binary.lhs);
            node["rhs"] = expr_to_json(&binary.rhs);
            node
        }
        ExprKind::Unary(minus, inner) => {
            let mut node = json!({"type": "unaryExpr", "op": if *minus { "-" } else { "+" }});
            node["expr"] = expr_to_json(inner);
            node
        }
        ExprKind::Paren(inner) => {
            let mut node = json!({"type": "parenExpr"});
            node["expr"] = expr_to_json(inner);
            node
        }
    }
}

fn selector_to_json(selector: &Selector) -> Value {
    let mut node = offset_and_at_modifiers_to_json(&selector.modifiers);
    node["name"] = selector.name.as_str().into();
    let matcher =
        |m: &Matcher| json!({"name": m.name(), "value": m.value(), "type": m.match_op().as_str()});
    node["matchers"] = selector.matchers.iter().map(matcher).collect();
    node["anchored"] = (selector.extended == Extended::Anchored).into();
    node["smoothed"] = (selector.extended == Extended::Smoothed).into();
    node
}

fn offset_and_at_modifiers_to_json(modifiers: &Modifiers) -> Value {
    let (timestamp, edge) = match modifiers.at {
        Some(At::Time(time)) => (Some(time), None),
        Some(At::Start) => (None, Some("start")),
        Some(At::End) => (None, Some("end")),
        None => (None, None),
    };
    json!({
        "offset": modifiers.offset_ms,
        "offsetExpr": optional_duration_to_json(modifiers.offset_expr.as_ref()),
        "timestamp": timestamp,
        "startOrEnd": edge,
    })
}

fn vector_matching_to_json(matching: &VectorMatching) -> Value {
    let cardinality = match matching.cardinality {
        Cardinality::OneToOne => "one-to-one",
        Cardinality::ManyToOne => "many-to-one",
        Cardinality::OneToMany => "one-to-many",
        Cardinality::ManyToMany => "many-to-many",
    };
    json!({
        "card": cardinality,
        "labels": matching.labels,
        "on": matching.on,
        "include": matching.include,
        "fillValues": {"lhs": matching.fill_left, "rhs": matching.fill_right},
    })
}

fn optional_duration_to_json(duration: Option<&DurationExpr>) -> Value {
    duration.map_or(Value::Null, duration_expr_to_json)
}

fn duration_expr_to_json(duration: &DurationExpr) -> Value {
    let node = |op: &str, lhs: Value, rhs: Value| {
        let mut node = json!({"type": "durationExpr", "op": op, "wrapped": false});
        (node["lhs"], node["rhs"]) = (lhs, rhs);
        node
    };
    match &duration.kind {
        DurationKind::Number(value, is_duration) => {
            json!({"type": "numberLiteral", "val": number::format_float(*value), "duration": is_duration})
        }
        DurationKind::Step => node("step", Value::Null, Value::Null),
        DurationKind::Range => node("range", Value::Null, Value::Null),
        DurationKind::Unary(minus, inner) => node(
            if *minus { "-" } else { "+" },
            Value::Null,
            duration_expr_to_json(inner),
        ),
        DurationKind::Binary(op, lhs, rhs) => node(
            op.as_str(),
            duration_expr_to_json(lhs),
            duration_expr_to_json(rhs),
        ),
        DurationKind::Paren(inner) => {
            let mut wrapped = duration_expr_to_json(inner);
            // As in Prometheus, a duration literal in parentheses is represented as a unary plus
            // around the literal.
            if let DurationKind::Number(..) = inner.kind {
                wrapped = node("+", Value::Null, wrapped);
            }
            wrapped["wrapped"] = true.into();
            wrapped
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_promql_syntax_tree_json(text: &str, expected: &Value) {
        let expr = promql::parse(text, &promql::ParseOptions::ALL).unwrap();
        assert_eq!(&expr_to_json(&expr), expected, "{text}");
    }

    #[test]
    fn syntax_tree_json_has_the_shape_that_clients_expect() {
        assert_promql_syntax_tree_json("1", &json!({"type": "numberLiteral", "val": "1"}));

        let selector = |name: &str| {
            json!({
                "type": "vectorSelector", "name": name, "offset": 60_000, "offsetExpr": null, "timestamp": null,
                "startOrEnd": null, "anchored": false, "smoothed": false,
                "matchers": [
                    {"name": "job", "type": "=~", "value": "a.*"},
                    {"name": "__name__", "type": "=", "value": name},
                ],
            })
        };
        assert_promql_syntax_tree_json(r#"up{job=~"a.*"} offset 1m"#, &selector("up"));

        assert_promql_syntax_tree_json(
            "a + on (x) group_left (y) -b",
            &json!({
                "type": "binaryExpr", "op": "+", "bool": false,
                "matching": {"card": "many-to-one", "labels": ["x"], "on": true, "include": ["y"],
                             "fillValues": {"lhs": null, "rhs": null}},
                "lhs": {"type": "vectorSelector", "name": "a", "offset": 0, "offsetExpr": null, "timestamp": null,
                        "startOrEnd": null, "anchored": false, "smoothed": false,
                        "matchers": [{"name": "__name__", "type": "=", "value": "a"}]},
                "rhs": {"type": "unaryExpr", "op": "-", "expr":
                    {"type": "vectorSelector", "name": "b", "offset": 0, "offsetExpr": null, "timestamp": null,
                     "startOrEnd": null, "anchored": false, "smoothed": false,
                     "matchers": [{"name": "__name__", "type": "=", "value": "b"}]}},
            }),
        );
    }

    /// Returns the JSON node of a selector for the metric `x`, with `changes` applied.
    fn expected_selector_ast_json(kind: &str, changes: &Value) -> Value {
        let mut node = json!({
            "type": kind, "name": "x", "offset": 0, "offsetExpr": null, "timestamp": null, "startOrEnd": null,
            "anchored": false, "smoothed": false, "matchers": [{"name": "__name__", "type": "=", "value": "x"}],
        });
        let changes = changes.as_object().unwrap().clone();
        node.as_object_mut().unwrap().extend(changes);
        node
    }

    fn expected_number_literal_ast_json(value: &str, written_as_duration: bool) -> Value {
        json!({"type": "numberLiteral", "val": value, "duration": written_as_duration})
    }

    fn expected_duration_expr_ast_json(op: &str, lhs: &Value, rhs: &Value, wrapped: bool) -> Value {
        json!({"type": "durationExpr", "op": op, "lhs": lhs, "rhs": rhs, "wrapped": wrapped})
    }

    /// Checks each kind of syntax tree node and each field against `translate_ast.go` of Prometheus
    /// 3.14.
    #[test]
    fn json_of_every_ast_node_kind_matches_prometheus() {
        let null = Value::Null;
        let plain = expected_selector_ast_json("vectorSelector", &json!({}));
        assert_promql_syntax_tree_json("\"a\\n\"", &json!({"type": "stringLiteral", "val": "a\n"}));
        assert_promql_syntax_tree_json(
            "-1e-7",
            &json!({"type": "numberLiteral", "val": "-0.0000001"}),
        );
        assert_promql_syntax_tree_json("Inf", &json!({"type": "numberLiteral", "val": "+Inf"}));
        assert_promql_syntax_tree_json("1m", &json!({"type": "numberLiteral", "val": "60"}));
        assert_promql_syntax_tree_json("(x)", &json!({"type": "parenExpr", "expr": plain}));
        assert_promql_syntax_tree_json(
            "-x",
            &json!({"type": "unaryExpr", "op": "-", "expr": plain}),
        );
        assert_promql_syntax_tree_json(
            "+x",
            &json!({"type": "unaryExpr", "op": "+", "expr": plain}),
        );
        assert_promql_syntax_tree_json(
            "x @ 1.5 offset -1m",
            &expected_selector_ast_json(
                "vectorSelector",
                &json!({"timestamp": 1500, "offset": -60_000}),
            ),
        );
        assert_promql_syntax_tree_json(
            "x @ end()",
            &expected_selector_ast_json("vectorSelector", &json!({"startOrEnd": "end"})),
        );

        let range = |changes: &Value| {
            let mut node = expected_selector_ast_json("matrixSelector", changes);
            for (name, value) in [("range", json!(300_000)), ("rangeExpr", Value::Null)] {
                node.as_object_mut().unwrap().entry(name).or_insert(value);
            }
            node
        };
        assert_promql_syntax_tree_json("x[5m]", &range(&json!({})));
        assert_promql_syntax_tree_json(
            "x[5m] smoothed @ start()",
            &range(&json!({"smoothed": true, "startOrEnd": "start"})),
        );

        let step = expected_duration_expr_ast_json("step", &null, &null, false);
        let sum = expected_duration_expr_ast_json(
            "+",
            &step,
            &expected_number_literal_ast_json("60", true),
            false,
        );
        assert_promql_syntax_tree_json(
            "x[step() + 1m] anchored",
            &range(&json!({"range": 0, "rangeExpr": sum, "anchored": true})),
        );
        let wrapped = expected_duration_expr_ast_json(
            "+",
            &null,
            &expected_number_literal_ast_json("5", false),
            true,
        );
        assert_promql_syntax_tree_json(
            "x offset -(5)",
            &expected_selector_ast_json(
                "vectorSelector",
                &json!({"offsetExpr": expected_duration_expr_ast_json("-", &null, &wrapped, false)}),
            ),
        );
        assert_promql_syntax_tree_json(
            "x offset +step()",
            &expected_selector_ast_json(
                "vectorSelector",
                &json!({"offsetExpr": expected_duration_expr_ast_json("+", &null, &step, false)}),
            ),
        );
        let least = expected_duration_expr_ast_json(
            "min_of",
            &expected_duration_expr_ast_json("range", &null, &null, false),
            &expected_number_literal_ast_json("10", true),
            false,
        );
        assert_promql_syntax_tree_json(
            "x offset min_of(range(), 10s)",
            &expected_selector_ast_json("vectorSelector", &json!({"offsetExpr": least})),
        );

        assert_promql_syntax_tree_json(
            "(x)[1h:(step() * 2)] offset 1m",
            &json!({
                "type": "subquery", "expr": {"type": "parenExpr", "expr": plain}, "range": 3_600_000, "rangeExpr": null,
                "offset": 60_000, "offsetExpr": null, "step": 0,
                "stepExpr": expected_duration_expr_ast_json("*", &step, &expected_number_literal_ast_json("2", false), true), "timestamp": null, "startOrEnd": null,
            }),
        );

        assert_promql_syntax_tree_json(
            "label_join(x, \"a\", \",\")",
            &json!({
                "type": "call",
                "func": {"name": "label_join", "argTypes": ["vector", "string", "string", "string"], "variadic": -1,
                         "returnType": "vector"},
                "args": [plain, {"type": "stringLiteral", "val": "a"}, {"type": "stringLiteral", "val": ","}],
            }),
        );
        assert_promql_syntax_tree_json(
            "time()",
            &json!({"type": "call", "args": [],
            "func": {"name": "time", "argTypes": [], "variadic": 0, "returnType": "scalar"}}),
        );

        assert_promql_syntax_tree_json(
            "limitk without (a) (2, x)",
            &json!({"type": "aggregation", "op": "limitk", "expr": plain, "grouping": ["a"], "without": true,
                    "param": {"type": "numberLiteral", "val": "2"}}),
        );
        assert_promql_syntax_tree_json(
            "sum(x)",
            &json!({"type": "aggregation", "op": "sum", "expr": plain, "grouping": [], "without": false, "param": null}),
        );

        let matching = |card: &str, lhs: Value, rhs: Value| json!({"card": card, "labels": [], "on": false, "include": [], "fillValues": {"lhs": lhs, "rhs": rhs}});
        let binary = |op: &str, matching: Value, rhs: Value, returns_bool: bool| json!({"type": "binaryExpr", "op": op, "lhs": plain, "rhs": rhs, "matching": matching, "bool": returns_bool});
        assert_promql_syntax_tree_json(
            "x </ 1",
            &binary(
                "</",
                null.clone(),
                json!({"type": "numberLiteral", "val": "1"}),
                false,
            ),
        );
        assert_promql_syntax_tree_json(
            "x == bool x",
            &binary(
                "==",
                matching("one-to-one", null.clone(), null.clone()),
                plain.clone(),
                true,
            ),
        );
        assert_promql_syntax_tree_json(
            "x unless x",
            &binary(
                "unless",
                matching("many-to-many", null.clone(), null.clone()),
                plain.clone(),
                false,
            ),
        );
        assert_promql_syntax_tree_json(
            "x + fill_right(0.5) x",
            &binary(
                "+",
                matching("one-to-one", null.clone(), json!(0.5)),
                plain.clone(),
                false,
            ),
        );
        assert_promql_syntax_tree_json(
            "x * fill(-1) x",
            &binary(
                "*",
                matching("one-to-one", json!(-1.0), json!(-1.0)),
                plain.clone(),
                false,
            ),
        );
    }
}
