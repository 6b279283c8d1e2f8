//! Files with unit tests of rules, in promtool's format.

use std::collections::BTreeMap;

use golang::Decoder;
use golang::yaml::{self, Kind, Node};
use model::Labels;

use super::repeated;

/// A file with tests. Durations in ms.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TestFile {
    /// Rule files, as written: paths from the test file's folder, with `*`.
    pub rule_files: Vec<String>,
    /// The same for global rules.
    pub global_rule_files: Vec<String>,
    /// How often rules are evaluated.
    pub interval: i64,
    /// Names of groups in the order in which they are evaluated.
    pub order: Vec<String>,
    /// Floats that differ in the last bit are equal.
    pub fuzzy: bool,
    /// The tests.
    pub groups: Vec<TestGroup>,
}

/// Series, and what is expected of them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TestGroup {
    /// Its name, or empty.
    pub name: String,
    /// The distance of the series' samples; 0 = the file's interval.
    pub interval: i64,
    /// Metrics and their values, in the language of PromQL's tests.
    pub series: Vec<(String, String)>,
    /// Expected alerts.
    pub alerts: Vec<AlertTest>,
    /// Expected values.
    pub exprs: Vec<ExprTest>,
    /// For templates.
    pub external_labels: Labels,
    /// For templates.
    pub external_url: String,
    /// When the test begins, ms since 1970.
    pub start: i64,
}

/// The alerts of one name that shall fire at a time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AlertTest {
    /// Since the start.
    pub at: i64,
    /// The alerts' name.
    pub name: String,
    /// Labels without the name, and annotations.
    pub expected: Vec<(BTreeMap<String, String>, BTreeMap<String, String>)>,
}

/// What an expression shall give at a time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExprTest {
    /// PromQL.
    pub expr: String,
    /// Since the start.
    pub at: i64,
    /// The samples, in any order.
    pub expected: Vec<ExpectedSample>,
}

/// An expected sample.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExpectedSample {
    /// The metric.
    pub labels: String,
    /// The value, unless there is a histogram.
    pub value: f64,
    /// The histogram, or empty.
    pub histogram: String,
}

/// Reads a file with tests. Fails with all findings.
pub fn parse(text: &str) -> Result<TestFile, Vec<String>> {
    const TYPE: &str = "main.unitTestFile";
    let root = yaml::parse(text).map_err(|error| vec![error.to_string()])?;
    let mut decoder = Decoder::default();
    let mut file = TestFile::default();
    for (key, value) in decoder.pairs(&root, TYPE) {
        match key.text().unwrap_or_default() {
            "rule_files" => file.rule_files = decoder.strings(value),
            "global_rule_files" => file.global_rule_files = decoder.strings(value),
            "evaluation_interval" => file.interval = decoder.duration(value),
            "group_eval_order" => file.order = decoder.strings(value),
            "fuzzy_compare" => file.fuzzy = decoder.bool(value),
            "tests" => {
                let groups = decoder.items(value, "[]main.testGroup");
                file.groups = groups.iter().map(|group| test_group(&mut decoder, group)).collect();
            }
            _ => decoder.unknown(key, TYPE),
        }
    }
    if file.interval == 0 {
        file.interval = 60_000;
    }
    let mut errors = decoder.finish();
    if let Some(name) = repeated(&file.order) {
        errors.push(format!("group name repeated in evaluation order: {name}"));
    }
    if errors.is_empty() { Ok(file) } else { Err(errors) }
}

fn float(decoder: &mut Decoder, node: &Node) -> f64 {
    let text = node.text().unwrap_or("a mapping or list");
    match node.float().or_else(|| model::number::parse_float(text).ok()) {
        Some(value) => value,
        None if node.kind == Kind::Null => 0.0,
        None => {
            decoder.mismatch(node, "float64");
            0.0
        }
    }
}

fn test_group(decoder: &mut Decoder, node: &Node) -> TestGroup {
    const TYPE: &str = "main.testGroup";
    let mut group = TestGroup::default();
    for (key, value) in decoder.pairs(node, TYPE) {
        match key.text().unwrap_or_default() {
            "name" => group.name = decoder.text(value),
            "interval" => group.interval = decoder.duration(value),
            "input_series" => {
                let series = decoder.items(value, "[]main.series");
                group.series = series.iter().map(|series| series_pair(decoder, series)).collect();
            }
            "alert_rule_test" => {
                let tests = decoder.items(value, "[]main.alertTestCase");
                group.alerts = tests.iter().map(|test| alert_test(decoder, test)).collect();
            }
            "promql_expr_test" => {
                let tests = decoder.items(value, "[]main.promqlTestCase");
                group.exprs = tests.iter().map(|test| expr_test(decoder, test)).collect();
            }
            "external_labels" => {
                let labels = decoder.texts(value);
                group.external_labels = Labels::from_pairs(&labels).unwrap_or_default();
            }
            "external_url" => group.external_url = decoder.text(value),
            "start_timestamp" => group.start = time(decoder, value),
            _ => decoder.unknown(key, TYPE),
        }
    }
    group
}

/// RFC 3339 or seconds since 1970.
fn time(decoder: &mut Decoder, node: &Node) -> i64 {
    if node.kind == Kind::Null {
        return 0;
    }
    let text = node.text().unwrap_or_default();
    let seconds = || model::number::parse_float(text).ok().filter(|seconds| seconds.abs() < 9e15);
    match model::time::parse_rfc3339(text)
        .or_else(|| seconds().map(|seconds| (seconds * 1000.0).round() as i64))
    {
        Some(ms) => ms,
        None => {
            decoder.error(node, format!("cannot parse {} to a valid timestamp", golang::quote(text)));
            0
        }
    }
}

fn series_pair(decoder: &mut Decoder, node: &Node) -> (String, String) {
    const TYPE: &str = "main.series";
    let mut pair = (String::new(), String::new());
    for (key, value) in decoder.pairs(node, TYPE) {
        match key.text().unwrap_or_default() {
            "series" => pair.0 = decoder.text(value),
            "values" => pair.1 = decoder.text(value),
            _ => decoder.unknown(key, TYPE),
        }
    }
    pair
}

fn alert_test(decoder: &mut Decoder, node: &Node) -> AlertTest {
    const TYPE: &str = "main.alertTestCase";
    let mut test = AlertTest::default();
    for (key, value) in decoder.pairs(node, TYPE) {
        match key.text().unwrap_or_default() {
            "eval_time" => test.at = decoder.duration(value),
            "alertname" => test.name = decoder.text(value),
            "exp_alerts" => {
                let alerts = decoder.items(value, "[]main.alert");
                test.expected = alerts.iter().map(|alert| expected_alert(decoder, alert)).collect();
            }
            _ => decoder.unknown(key, TYPE),
        }
    }
    test
}

fn expected_alert(
    decoder: &mut Decoder,
    node: &Node,
) -> (BTreeMap<String, String>, BTreeMap<String, String>) {
    const TYPE: &str = "main.alert";
    let mut alert = (BTreeMap::new(), BTreeMap::new());
    for (key, value) in decoder.pairs(node, TYPE) {
        match key.text().unwrap_or_default() {
            "exp_labels" => alert.0 = decoder.texts(value),
            "exp_annotations" => alert.1 = decoder.texts(value),
            _ => decoder.unknown(key, TYPE),
        }
    }
    alert
}

fn expr_test(decoder: &mut Decoder, node: &Node) -> ExprTest {
    const TYPE: &str = "main.promqlTestCase";
    let mut test = ExprTest::default();
    for (key, value) in decoder.pairs(node, TYPE) {
        match key.text().unwrap_or_default() {
            "expr" => test.expr = decoder.text(value),
            "eval_time" => test.at = decoder.duration(value),
            "exp_samples" => {
                let samples = decoder.items(value, "[]main.sample");
                test.expected = samples.iter().map(|sample| expected_sample(decoder, sample)).collect();
            }
            _ => decoder.unknown(key, TYPE),
        }
    }
    test
}

fn expected_sample(decoder: &mut Decoder, node: &Node) -> ExpectedSample {
    const TYPE: &str = "main.sample";
    let mut sample = ExpectedSample::default();
    for (key, value) in decoder.pairs(node, TYPE) {
        match key.text().unwrap_or_default() {
            "labels" => sample.labels = decoder.text(value),
            "value" => sample.value = float(decoder, value),
            "histogram" => sample.histogram = decoder.text(value),
            _ => decoder.unknown(key, TYPE),
        }
    }
    sample
}
