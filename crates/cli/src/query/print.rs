//! Prints the results of `isobar query` as promtool does, in PromQL notation or as one line of
//! JSON. Control characters are escaped, so that series data cannot inject terminal escape
//! sequences.

use std::fmt::Write as _;

use model::regex::is_printable;
use promql::quote::{escape_for_terminal, quote_go_string};
use serde_json::{Map, Value};

/// Renders the `data` of an instant or range query response.
pub(super) fn render_query_result(data: &Value, json: bool) -> String {
    let result = &data["result"];
    if json {
        return render_json_line(result);
    }

    let mut out = match data["resultType"].as_str() {
        Some("scalar") => {
            format!(
                "scalar: {} @[{}]",
                escape_json_str_for_terminal(&result[1]),
                format_timestamp(&result[0])
            )
        }
        Some("string") => escape_for_terminal(json_str_or_empty(&result[1])),
        Some("vector") => join_lines(json_array_or_empty(result).iter().map(format_vector_sample)),
        _ => {
            let mut series_list: Vec<&Value> = json_array_or_empty(result).iter().collect();
            series_list.sort_by_cached_key(|item| parse_label_pairs(&item["metric"]));
            join_lines(series_list.into_iter().map(format_matrix_series))
        }
    };
    out.push('\n');
    out
}

/// Renders a list of label sets.
pub(super) fn render_label_sets(data: &Value, json: bool) -> String {
    if json {
        return render_json_line(data);
    }
    let format_set =
        |labels: &Value| format!("{{{}}}\n", format_labels(parse_label_pairs(labels).iter()));
    json_array_or_empty(data).iter().map(format_set).collect()
}

/// Renders a list of label values.
pub(super) fn render_label_values(data: &Value, json: bool) -> String {
    if json {
        return render_json_line(data);
    }
    json_array_or_empty(data)
        .iter()
        .map(|item| format!("{}\n", escape_json_str_for_terminal(item)))
        .collect()
}

fn json_array_or_empty(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn json_str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or("")
}

/// Returns a JSON string with its unprintable characters escaped.
fn escape_json_str_for_terminal(value: &Value) -> String {
    escape_for_terminal(json_str_or_empty(value))
}

/// Renders `value` as one line of JSON. Escapes all unprintable characters, which is more than JSON
/// requires.
pub(super) fn render_json_line(value: &Value) -> String {
    let mut out = String::new();
    for c in value.to_string().chars() {
        if c == ' ' || is_printable(c) {
            out.push(c);
        } else {
            for unit in c.encode_utf16(&mut [0; 2]) {
                // Writing into a String cannot fail.
                let _ = write!(out, "\\u{unit:04x}");
            }
        }
    }
    out.push('\n');
    out
}

fn format_timestamp(value: &Value) -> String {
    value
        .as_f64()
        .map(model::number::format_float)
        .unwrap_or_default()
}

fn join_lines(lines: impl Iterator<Item = String>) -> String {
    lines.collect::<Vec<_>>().join("\n")
}

fn parse_label_pairs(metric: &Value) -> Vec<(String, String)> {
    let empty = Map::new();
    let map = metric.as_object().unwrap_or(&empty);
    map.iter()
        .map(|(name, value)| (name.clone(), json_str_or_empty(value).to_owned()))
        .collect()
}

fn format_labels<'a>(pairs: impl Iterator<Item = &'a (String, String)>) -> String {
    let mut formatted: Vec<String> = pairs
        .map(|(name, value)| format!("{}={}", escape_for_terminal(name), quote_go_string(value)))
        .collect();
    formatted.sort_unstable();
    formatted.join(", ")
}

fn format_metric_name_and_labels(value: &Value) -> String {
    let pairs = parse_label_pairs(value);
    let name = pairs
        .iter()
        .find(|(name, _)| name == "__name__")
        .map_or("", |(_, value)| value);
    let labels = format_labels(pairs.iter().filter(|(name, _)| name != "__name__"));
    match (name, labels.as_str()) {
        ("", "") => "{}".into(),
        (name, "") => escape_for_terminal(name),
        (name, labels) => format!("{}{{{labels}}}", escape_for_terminal(name)),
    }
}

fn format_vector_sample(sample: &Value) -> String {
    let point = match sample.get("histogram") {
        Some(pair) => format_histogram_point(pair),
        None => format_float_point(&sample["value"]),
    };
    format!(
        "{} => {point}",
        format_metric_name_and_labels(&sample["metric"])
    )
}

fn format_matrix_series(series: &Value) -> String {
    let floats = json_array_or_empty(&series["values"])
        .iter()
        .map(format_float_point);
    let histograms = json_array_or_empty(&series["histograms"])
        .iter()
        .map(format_histogram_point);
    format!(
        "{} =>\n{}",
        format_metric_name_and_labels(&series["metric"]),
        join_lines(floats.chain(histograms))
    )
}

fn format_float_point(pair: &Value) -> String {
    format!(
        "{} @[{}]",
        escape_json_str_for_terminal(&pair[1]),
        format_timestamp(&pair[0])
    )
}

fn format_histogram_point(pair: &Value) -> String {
    let histogram = &pair[1];
    let float =
        |value: &Value| model::number::parse_float(json_str_or_empty(value)).unwrap_or(f64::NAN);
    let format_bucket = |bucket: &Value| {
        let bounds = bucket[0].as_u64().unwrap_or(0);
        let open = if bounds == 1 || bounds == 3 { '[' } else { '(' };
        let close = if bounds == 0 || bounds == 3 { ']' } else { ')' };
        format!(
            "{open}{},{}{close}:{}",
            escape_json_str_for_terminal(&bucket[1]),
            escape_json_str_for_terminal(&bucket[2]),
            escape_json_str_for_terminal(&bucket[3])
        )
    };

    let buckets: Vec<String> = json_array_or_empty(&histogram["buckets"])
        .iter()
        .map(format_bucket)
        .collect();
    format!(
        "Count: {}, Sum: {}, Buckets: [{}] @[{}]",
        model::number::format_float_with_fixed_decimals(float(&histogram["count"]), 6),
        model::number::format_float_with_fixed_decimals(float(&histogram["sum"]), 6),
        buckets.join(" "),
        format_timestamp(&pair[0])
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_print_as_promtool_prints_them() {
        let check =
            |data: Value, expected: &str| assert_eq!(render_query_result(&data, false), expected);
        check(
            json!({"resultType": "scalar", "result": [1.5, "2"]}),
            "scalar: 2 @[1.5]\n",
        );
        check(
            json!({"resultType": "string", "result": [1, "a b"]}),
            "a b\n",
        );
        check(json!({"resultType": "vector", "result": []}), "\n");
        check(
            json!({"resultType": "vector", "result": [
                {"metric": {"__name__": "up", "job": "x", "a": "q\"\n"}, "value": [1_700_000_000.5, "1"]},
                {"metric": {}, "value": [1, "NaN"]},
                {"metric": {"__name__": "n"}, "histogram": [1, {"count": "3", "sum": "1.5", "buckets": [[3, "-1", "1", "3"]]}]},
            ]}),
            "up{a=\"q\\\"\\n\", job=\"x\"} => 1 @[1700000000.5]\n{} => NaN @[1]\n\
             n => Count: 3.000000, Sum: 1.500000, Buckets: [[-1,1]:3] @[1]\n",
        );
        check(
            json!({"resultType": "matrix", "result": [
                {"metric": {"job": "b"}, "values": [[1, "1"], [2, "2"]]},
                {"metric": {"job": "a"}, "values": [[1, "3"]]},
            ]}),
            "{job=\"a\"} =>\n3 @[1]\n{job=\"b\"} =>\n1 @[1]\n2 @[2]\n",
        );
        assert_eq!(
            render_query_result(&json!({"resultType": "scalar", "result": [1, "2"]}), true),
            "[1,\"2\"]\n"
        );
    }

    #[test]
    fn series_and_label_values_print_one_per_line() {
        assert_eq!(
            render_label_sets(&json!([{"__name__": "up", "a": "1"}]), false),
            "{__name__=\"up\", a=\"1\"}\n"
        );
        assert_eq!(render_label_values(&json!(["a", "b"]), false), "a\nb\n");
        assert_eq!(render_label_values(&json!(["a"]), true), "[\"a\"]\n");
    }

    #[test]
    fn control_characters_from_the_server_are_escaped() {
        let hostile = "\u{1b}]0;x\u{7}\u{9b}2J\u{7f}\u{202e}\n";
        let metric = json!({"__name__": hostile, hostile: hostile});
        let vector =
            json!({"resultType": "vector", "result": [{"metric": metric, "value": [1, hostile]}]});
        for json in [false, true] {
            for printed in [
                render_query_result(&vector, json),
                render_query_result(
                    &json!({"resultType": "string", "result": [1, hostile]}),
                    json,
                ),
                render_label_sets(&json!([metric]), json),
                render_label_values(&json!([hostile]), json),
            ] {
                let line = printed.strip_suffix('\n').unwrap();
                assert!(
                    line.chars().all(|c| c == ' ' || is_printable(c)),
                    "{line:?}"
                );
                if json {
                    assert!(
                        serde_json::from_str::<Value>(line)
                            .unwrap()
                            .to_string()
                            .contains('\u{202e}')
                    );
                }
            }
        }
    }
}
