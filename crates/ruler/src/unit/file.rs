//! Parses rule unit test files in promtool's format.

use std::collections::BTreeMap;

use golang::Decoder;
use golang::yaml::{self, Kind, Node};
use model::Labels;

use super::first_duplicate_name;

/// A rule unit test file. Durations are in ms.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TestFile {
    /// The rule files as written: paths relative to the directory of the test file, which may
    /// contain `*`.
    pub rule_files: Vec<String>,
    /// The files of global rules, in the same form as `rule_files`.
    pub global_rule_files: Vec<String>,
    /// The interval at which the rules are evaluated, in ms.
    pub interval: i64,
    /// The names of rule groups, in the order in which they are evaluated.
    pub order: Vec<String>,
    /// Whether floats that differ only in the last bit count as equal.
    pub fuzzy: bool,
    /// The test groups, in file order.
    pub groups: Vec<TestGroup>,
}

/// A set of input series, with the alerts and query results that are expected for them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TestGroup {
    /// The name of the test group, or empty.
    pub name: String,
    /// The interval between the samples of the input series, or 0 for the file's evaluation
    /// interval.
    pub interval: i64,
    /// The input series and their values, in the notation of PromQL tests.
    pub series: Vec<(String, String)>,
    /// The assertions about firing alerts (`alert_rule_test`).
    pub alerts: Vec<AlertTest>,
    /// The assertions about query results (`promql_expr_test`).
    pub exprs: Vec<ExprTest>,
    /// The external labels that templates see.
    pub external_labels: Labels,
    /// The external URL that templates see.
    pub external_url: String,
    /// The start time of the test, in ms since the Unix epoch.
    pub start: i64,
}

/// The alerts of one name that are expected to fire at a given time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AlertTest {
    /// The evaluation time, in ms since the start of the test.
    pub eval_time: i64,
    /// The `alertname` to check.
    pub name: String,
    /// The labels (without `alertname`) and the annotations of each expected alert.
    pub expected: Vec<(BTreeMap<String, String>, BTreeMap<String, String>)>,
}

/// The expected result of an expression at a given time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExprTest {
    /// The PromQL expression whose result is checked.
    pub expr: String,
    /// The evaluation time, in ms since the start of the test.
    pub eval_time: i64,
    /// The expected samples, in any order.
    pub expected: Vec<ExpectedSample>,
}

/// A sample that a rule unit test expects in a query result.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExpectedSample {
    /// The series in PromQL notation, such as `up{job="a"}`.
    pub labels: String,
    /// The expected float value. Ignored if `histogram` is set.
    pub value: f64,
    /// The expected native histogram in the notation of input series, or empty if a float is
    /// expected.
    pub histogram: String,
}

/// Parses a rule unit test file. On failure, returns all errors that were found.
pub fn parse_rule_unit_test_file(text: &str) -> Result<TestFile, Vec<String>> {
    const TYPE: &str = "main.unitTestFile";
    let root = yaml::parse_yaml_document(text).map_err(|error| vec![error.to_string()])?;
    let mut decoder = Decoder::default();
    let mut file = TestFile::default();

    for (key, value) in decoder.mapping_pairs(&root, TYPE) {
        match key.scalar_text().unwrap_or_default() {
            "rule_files" => file.rule_files = decoder.decode_string_list(value),
            "global_rule_files" => file.global_rule_files = decoder.decode_string_list(value),
            "evaluation_interval" => file.interval = decoder.decode_duration(value),
            "group_eval_order" => file.order = decoder.decode_string_list(value),
            "fuzzy_compare" => file.fuzzy = decoder.decode_bool(value),
            "tests" => {
                let groups = decoder.list_items(value, "[]main.testGroup");
                file.groups = groups
                    .iter()
                    .map(|group| read_rule_unit_test_group(&mut decoder, group))
                    .collect();
            }
            _ => decoder.record_unknown_field(key, TYPE),
        }
    }

    if file.interval == 0 {
        file.interval = 60_000;
    }

    let mut errors = decoder.into_errors();
    if let Some(name) = first_duplicate_name(&file.order) {
        errors.push(format!("group name repeated in evaluation order: {name}"));
    }
    if errors.is_empty() {
        Ok(file)
    } else {
        Err(errors)
    }
}

fn read_yaml_float(decoder: &mut Decoder, node: &Node) -> f64 {
    let text = node.scalar_text().unwrap_or("a mapping or list");
    match node
        .as_float()
        .or_else(|| model::number::parse_float(text).ok())
    {
        Some(value) => value,
        None if node.kind == Kind::Null => 0.0,
        None => {
            decoder.record_type_mismatch(node, "float64");
            0.0
        }
    }
}

fn read_rule_unit_test_group(decoder: &mut Decoder, node: &Node) -> TestGroup {
    const TYPE: &str = "main.testGroup";
    let mut group = TestGroup::default();
    for (key, value) in decoder.mapping_pairs(node, TYPE) {
        match key.scalar_text().unwrap_or_default() {
            "name" => group.name = decoder.decode_string(value),
            "interval" => group.interval = decoder.decode_duration(value),
            "input_series" => {
                let series = decoder.list_items(value, "[]main.series");
                group.series = series
                    .iter()
                    .map(|series| read_unit_test_input_series(decoder, series))
                    .collect();
            }
            "alert_rule_test" => {
                let tests = decoder.list_items(value, "[]main.alertTestCase");
                group.alerts = tests
                    .iter()
                    .map(|test| read_alert_rule_test_case(decoder, test))
                    .collect();
            }
            "promql_expr_test" => {
                let tests = decoder.list_items(value, "[]main.promqlTestCase");
                group.exprs = tests
                    .iter()
                    .map(|test| read_promql_expr_test_case(decoder, test))
                    .collect();
            }
            "external_labels" => {
                let labels = decoder.decode_string_map(value);
                group.external_labels = Labels::from_pairs(&labels).unwrap_or_default();
            }
            "external_url" => group.external_url = decoder.decode_string(value),
            "start_timestamp" => group.start = read_yaml_timestamp(decoder, value),
            _ => decoder.record_unknown_field(key, TYPE),
        }
    }
    group
}

/// Reads a timestamp in RFC 3339 format or in seconds since the Unix epoch, and returns it in ms.
fn read_yaml_timestamp(decoder: &mut Decoder, node: &Node) -> i64 {
    if node.kind == Kind::Null {
        return 0;
    }
    let text = node.scalar_text().unwrap_or_default();
    let seconds = || {
        model::number::parse_float(text)
            .ok()
            .filter(|seconds| seconds.abs() < 9e15)
    };
    match model::time::parse_rfc3339(text)
        .or_else(|| seconds().map(|seconds| (seconds * 1000.0).round() as i64))
    {
        Some(ms) => ms,
        None => {
            decoder.record_invalid_value(
                node,
                format!(
                    "cannot parse {} to a valid timestamp",
                    golang::quote_go_string(text)
                ),
            );
            0
        }
    }
}

fn read_unit_test_input_series(decoder: &mut Decoder, node: &Node) -> (String, String) {
    const TYPE: &str = "main.series";
    let mut pair = (String::new(), String::new());
    for (key, value) in decoder.mapping_pairs(node, TYPE) {
        match key.scalar_text().unwrap_or_default() {
            "series" => pair.0 = decoder.decode_string(value),
            "values" => pair.1 = decoder.decode_string(value),
            _ => decoder.record_unknown_field(key, TYPE),
        }
    }
    pair
}

fn read_alert_rule_test_case(decoder: &mut Decoder, node: &Node) -> AlertTest {
    const TYPE: &str = "main.alertTestCase";
    let mut test = AlertTest::default();
    for (key, value) in decoder.mapping_pairs(node, TYPE) {
        match key.scalar_text().unwrap_or_default() {
            "eval_time" => test.eval_time = decoder.decode_duration(value),
            "alertname" => test.name = decoder.decode_string(value),
            "exp_alerts" => {
                let alerts = decoder.list_items(value, "[]main.alert");
                test.expected = alerts
                    .iter()
                    .map(|alert| read_expected_alert(decoder, alert))
                    .collect();
            }
            _ => decoder.record_unknown_field(key, TYPE),
        }
    }
    test
}

fn read_expected_alert(
    decoder: &mut Decoder,
    node: &Node,
) -> (BTreeMap<String, String>, BTreeMap<String, String>) {
    const TYPE: &str = "main.alert";
    let mut alert = (BTreeMap::new(), BTreeMap::new());
    for (key, value) in decoder.mapping_pairs(node, TYPE) {
        match key.scalar_text().unwrap_or_default() {
            "exp_labels" => alert.0 = decoder.decode_string_map(value),
            "exp_annotations" => alert.1 = decoder.decode_string_map(value),
            _ => decoder.record_unknown_field(key, TYPE),
        }
    }
    alert
}

fn read_promql_expr_test_case(decoder: &mut Decoder, node: &Node) -> ExprTest {
    const TYPE: &str = "main.promqlTestCase";
    let mut test = ExprTest::default();
    for (key, value) in decoder.mapping_pairs(node, TYPE) {
        match key.scalar_text().unwrap_or_default() {
            "expr" => test.expr = decoder.decode_string(value),
            "eval_time" => test.eval_time = decoder.decode_duration(value),
            "exp_samples" => {
                let samples = decoder.list_items(value, "[]main.sample");
                test.expected = samples
                    .iter()
                    .map(|sample| read_unit_test_expected_sample(decoder, sample))
                    .collect();
            }
            _ => decoder.record_unknown_field(key, TYPE),
        }
    }
    test
}

fn read_unit_test_expected_sample(decoder: &mut Decoder, node: &Node) -> ExpectedSample {
    const TYPE: &str = "main.sample";
    let mut sample = ExpectedSample::default();
    for (key, value) in decoder.mapping_pairs(node, TYPE) {
        match key.scalar_text().unwrap_or_default() {
            "labels" => sample.labels = decoder.decode_string(value),
            "value" => sample.value = read_yaml_float(decoder, value),
            "histogram" => sample.histogram = decoder.decode_string(value),
            _ => decoder.record_unknown_field(key, TYPE),
        }
    }
    sample
}
