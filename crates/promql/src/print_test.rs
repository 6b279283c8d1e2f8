//! Tests of the prettifier, and of printing names in both styles.

use crate::{ParseOptions, Style, format_expr_with_style, parse, prettify};

/// Asserts that `text` is prettified as `expected`.
fn assert_prettifies_as(text: &str, expected: &str) {
    let expr = parse(text, &ParseOptions::ALL).unwrap();
    assert_eq!(prettify(&expr), expected, "{text}");
}

#[test]
fn prettifier_keeps_short_expressions_on_one_line() {
    assert_prettifies_as(
        "sum   by( a )(rate(foo [ 5m ]))+1",
        "sum by (a) (rate(foo[5m])) + 1",
    );
}

#[test]
fn prettifier_breaks_long_expressions_at_operators_and_parentheses() {
    let long = "a_metric_with_a_rather_long_name_that_fills_the_line{label=\"value\"}";
    assert_prettifies_as(
        &format!(
            "sum by (job) (rate({long}[5m])) / on (job) group_left () -(count by (job) ({long}))"
        ),
        &format!(
            "  sum by (job) (rate({long}[5m]))
/ on (job) group_left ()
  -(count by (job) ({long}))"
        ),
    );
    assert_prettifies_as(
        &format!(
            "topk(5, histogram_quantile(0.9, sum by (le) (rate({long}[5m] offset 1h)))) or vector(0)"
        ),
        &format!(
            "  topk(
    5,
    histogram_quantile(
      0.9,
      sum by (le) (
        rate({long}[5m] offset 1h)
      )
    )
  )
or
  vector(0)"
        ),
    );
    assert_prettifies_as(
        &format!(
            "-max_over_time(({long} + another_metric_that_is_long_too{{a=\"b\"}})[1h:5m] offset 1d)"
        ),
        &format!(
            "-max_over_time(
  (
      {long}
    +
      another_metric_that_is_long_too{{a=\"b\"}}
  )[1h:5m] offset 1d
)"
        ),
    );
}

#[test]
fn utf8_names_are_quoted_unless_the_style_allows_them_unquoted() {
    let expr = parse(
        "温度{a.b=\"c\"} + on (é) {\"x y\"=\"z\"}",
        &ParseOptions::ALL,
    )
    .unwrap();
    let unquoted = Style {
        unquoted_utf8_names: true,
    };
    assert_eq!(
        format_expr_with_style(&expr, unquoted),
        "温度{a.b=\"c\"} + on (é) {\"x y\"=\"z\"}"
    );
    assert_eq!(
        format_expr_with_style(&expr, Style::default()),
        "{\"a.b\"=\"c\",__name__=\"温度\"} + on (\"é\") {\"x y\"=\"z\"}"
    );
}
