//! Templates in labels and annotations: the functions and variables of Prometheus on top of
//! [`golang::Templates`].
//!
//! A template may run queries, but expansion does no I/O: a query that is not yet in
//! [`TemplateQueryResults`] is recorded, the caller runs it, and the template is expanded again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use golang::humanize;
use golang::{
    Budget, Functions, Kind, Limits, Markup, Mode, Param, STRING_MAP, Signature, TemplateError,
    Templates, Value, regexp,
};
use model::Labels;

use crate::sample::{Sample, SampleValue};

/// The variable declarations that are prepended to each template, as in Prometheus. Positions in
/// error messages include them.
const PRELUDE: &str = "{{$labels := .Labels}}{{$externalLabels := .ExternalLabels}}{{$externalURL := .ExternalURL}}\
                       {{$value := .Value}}";

/// The limits for expanding one template. A million steps take about 100 ms.
const LIMITS: Limits = Limits {
    steps: 1_000_000,
    output: 1 << 20,
};

static DATA: Kind = Kind::new_type_without_methods(
    "struct { Labels map[string]string; ExternalLabels map[string]string; ExternalURL string; Value interface {} }",
    false,
);
static SAMPLE: Kind = Kind::new_type_without_methods("*template.sample", false);
/// The template type of a histogram. The result of its `String` method is precomputed into a field
/// of that name, which templates use like the method.
static HISTOGRAM: Kind = Kind {
    string_method: Some(|histogram| {
        histogram
            .get_struct_field("String")
            .and_then(Value::as_text)
            .unwrap_or_default()
            .to_owned()
    }),
    ..Kind::new_type_without_methods("*histogram.FloatHistogram", false)
};
static RESULT: Kind = Kind::new_type_without_methods("template.queryResult", false);

/// The results of template queries, by query text. Errors are human-readable messages.
pub type TemplateQueryResults = BTreeMap<String, Result<Vec<Sample>, String>>;

/// The server-wide data that alert templates can use in addition to the alert's labels and value.
#[derive(Clone, Debug, Default)]
pub struct TemplateEnvironment {
    /// The external URL of the server.
    pub external_url: String,
    /// The external labels, which the server adds to outgoing alerts.
    pub external_labels: Labels,
}

impl TemplateEnvironment {
    fn to_template_value(&self, value: &SampleValue) -> Value {
        let histogram = match value {
            SampleValue::Float(value) => return Value::Float(*value),
            SampleValue::Histogram(histogram) => histogram,
        };
        let fields = vec![
            ("Schema", "", Value::Named("int32", histogram.schema.into())),
            ("ZeroThreshold", "", Value::Float(histogram.zero_threshold)),
            ("ZeroCount", "", Value::Float(histogram.zero_count)),
            ("Count", "", Value::Float(histogram.count)),
            ("Sum", "", Value::Float(histogram.sum)),
            (
                "String",
                "",
                engine::histograms::format_histogram(histogram).into(),
            ),
        ];
        Value::new_struct(&HISTOGRAM, fields)
    }

    /// Returns the value of `.` in the templates of the alert for `sample`.
    pub(crate) fn template_data(&self, sample: &Sample) -> Value {
        let fields = vec![
            (
                "Labels",
                "",
                Value::new_string_map(&STRING_MAP, &sample.labels),
            ),
            (
                "ExternalLabels",
                "",
                Value::new_string_map(&STRING_MAP, &self.external_labels),
            ),
            ("ExternalURL", "", self.external_url.as_str().into()),
            ("Value", "", self.to_template_value(&sample.value)),
        ];
        Value::new_struct(&DATA, fields)
    }

    /// Returns the path of the external URL.
    fn path_prefix(&self) -> &str {
        let url = self
            .external_url
            .split(['?', '#'])
            .next()
            .unwrap_or_default();
        let host = url.split_once("://").map_or(url, |(_, rest)| rest);
        host.find('/').map_or("", |at| &host[at..])
    }
}

/// The value of a label or annotation, which is plain text or a template.
#[derive(Clone, Debug)]
pub struct TemplateText {
    text: String,
    template: Option<(String, Templates)>,
}

impl PartialEq for TemplateText {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl TemplateText {
    /// Parses `text` as a template of the alert named `alert`. Fails if the template is invalid.
    pub fn new(alert: &str, text: &str) -> Result<Self, TemplateError> {
        let mut template = None;
        if text.contains("{{") {
            let name = format!("__alert_{alert}");
            let mut templates = Templates::default();
            templates.add_templates(
                &name,
                &format!("{PRELUDE}{text}"),
                &TemplateFunctions::default(),
            )?;
            template = Some((name, templates));
        }
        Ok(Self {
            text: text.to_owned(),
            template,
        })
    }

    /// Creates a label or annotation value that is used literally and never expanded as a template.
    pub(crate) fn from_literal(text: &str) -> Self {
        Self {
            text: text.to_owned(),
            template: None,
        }
    }

    /// Returns the label or annotation value as written, without template expansion.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether the text is a template, so that its value can depend on the alert.
    pub fn is_template(&self) -> bool {
        self.template.is_some()
    }

    /// Returns whether expanding the text may run a query. It can be a false positive, because the
    /// word `query` may occur between two actions.
    pub(crate) fn may_run_query(&self) -> bool {
        let actions = self.text.find("{{").map_or("", |first| &self.text[first..]);
        self.is_template()
            && actions
                .split(|c: char| !c.is_alphanumeric())
                .any(|word| word == "query")
    }

    /// Expands the template for one alert. As in Prometheus, an error is returned as the text
    /// itself: a broken annotation is better than no alert.
    pub(crate) fn expand_for_alert(
        &self,
        data: &Value,
        functions: &TemplateFunctions<'_>,
    ) -> String {
        let Some((name, templates)) = &self.template else {
            return self.text.clone();
        };
        match templates.execute_by_name(name, data, functions, Mode::Text, &Budget::new(LIMITS)) {
            Ok(text) => text,
            Err(error) => {
                format!("<error expanding template: error executing template {name}: {error}>")
            }
        }
    }
}

/// The template functions for one rule evaluation.
#[derive(Default)]
pub(crate) struct TemplateFunctions<'a> {
    now_ms: i64,
    template_env: Option<&'a TemplateEnvironment>,
    query_results: Option<&'a TemplateQueryResults>,
    missing_queries: RefCell<BTreeSet<String>>,
    regexes: RefCell<BTreeMap<String, regex::Regex>>,
}

impl<'a> TemplateFunctions<'a> {
    /// Creates the template functions for a rule evaluation at `now_ms`.
    pub(crate) fn new(
        now_ms: i64,
        template_env: &'a TemplateEnvironment,
        query_results: &'a TemplateQueryResults,
    ) -> Self {
        Self {
            now_ms,
            template_env: Some(template_env),
            query_results: Some(query_results),
            ..Self::default()
        }
    }

    /// Returns the queries that templates requested, but that have no result yet.
    pub(crate) fn into_unresolved_template_queries(self) -> BTreeSet<String> {
        self.missing_queries.into_inner()
    }

    fn lookup_query_result(&self, text: &str) -> Result<Value, String> {
        let result = self.query_results.and_then(|results| results.get(text));
        let Some(result) = result else {
            self.missing_queries.borrow_mut().insert(text.to_owned());
            return Err("not queried yet".into());
        };

        let samples = result.as_ref().map_err(Clone::clone)?;
        let value = |sample: &Sample| {
            let value = self
                .template_env
                .map_or(Value::Nil, |env| env.to_template_value(&sample.value));
            Value::new_struct(
                &SAMPLE,
                vec![
                    (
                        "Labels",
                        "Labels",
                        Value::new_string_map(&STRING_MAP, &sample.labels),
                    ),
                    ("Value", "Value", value),
                ],
            )
        };
        Ok(Value::new_list(
            &RESULT,
            samples.iter().map(value).collect(),
        ))
    }

    fn cached_regex(&self, pattern: &str, budget: &Budget) -> Result<regex::Regex, String> {
        if let Some(regex) = self.regexes.borrow().get(pattern) {
            return Ok(regex.clone());
        }
        // Charge the template's step budget, because compiling a large regex takes about 10 ms.
        budget.charge_template_execution_steps(20_000)?;
        let regex = regexp::compile_unanchored(pattern).map_err(|error| error.0)?;
        self.regexes
            .borrow_mut()
            .insert(pattern.to_owned(), regex.clone());
        Ok(regex)
    }
}

const TEXT: &[Param] = &[Param::Text];
const ANY: &[Param] = &[Param::Any];
const RESULTS: &[Param] = &[Param::Of(&RESULT)];
const ONE_SAMPLE: &[Param] = &[Param::Of(&SAMPLE)];
const NAME_AND_SAMPLE: &[Param] = &[Param::Text, Param::Of(&SAMPLE)];
const NAME_AND_RESULTS: &[Param] = &[Param::Text, Param::Of(&RESULT)];

impl Functions for TemplateFunctions<'_> {
    fn function_signature(&self, name: &str) -> Option<Signature> {
        Some(match name {
            "query" | "safeHtml" | "title" | "toUpper" | "toLower" | "graphLink" | "tableLink"
            | "stripPort" | "stripDomain" | "parseDuration" | "urlQueryEscape" => {
                Signature::with_fixed_params(TEXT)
            }
            "first" => Signature::with_fixed_params(RESULTS),
            "label" => Signature::with_fixed_params(NAME_AND_SAMPLE),
            "value" | "strvalue" => Signature::with_fixed_params(ONE_SAMPLE),
            "sortByLabel" => Signature::with_fixed_params(NAME_AND_RESULTS),
            "args" => Signature::with_variadic_params(ANY),
            "reReplaceAll" => {
                Signature::with_fixed_params(&[Param::Text, Param::Text, Param::Text])
            }
            "match" => Signature::with_fixed_params(&[Param::Text, Param::Text]),
            "humanize" | "humanize1024" | "humanizeDuration" | "humanizePercentage"
            | "humanizeTimestamp" | "toTime" | "toDuration" => Signature::with_fixed_params(ANY),
            "now" | "pathPrefix" | "externalURL" => Signature::with_fixed_params(&[]),
            _ => return None,
        })
    }

    fn call_function(
        &self,
        name: &str,
        arguments: &[Value],
        budget: &Budget,
    ) -> Result<Value, String> {
        let text = |index: usize| {
            arguments
                .get(index)
                .and_then(Value::as_text)
                .unwrap_or_default()
        };
        let number = || humanize::template_value_to_float(arguments.first().unwrap_or(&Value::Nil));
        let label = |sample: &Value, name: &str| -> String {
            let labels = sample
                .get_struct_field("Labels")
                .and_then(Value::as_map_entries);
            labels
                .and_then(|labels| labels.get(name))
                .and_then(Value::as_text)
                .unwrap_or_default()
                .to_owned()
        };
        let sample = |index: usize| match arguments.get(index) {
            Some(sample @ Value::Struct(_)) => Ok(sample),
            _ => Err("runtime error: invalid memory address or nil pointer dereference".to_owned()),
        };
        let link = |tab: u8| {
            format!(
                "/graph?g0.expr={}&g0.tab={tab}",
                golang::query_escape(text(0))
            )
        };

        Ok(match name {
            "query" => self.lookup_query_result(text(0))?,
            "first" => match arguments.first().and_then(Value::as_list_items) {
                Some([first, ..]) => first.clone(),
                _ => return Err("first() called on vector with no elements".into()),
            },
            "label" => label(sample(1)?, text(0)).into(),
            "value" => sample(0)?
                .get_struct_field("Value")
                .cloned()
                .unwrap_or_default(),
            "strvalue" => label(sample(0)?, "__value__").into(),
            "args" => {
                let named = arguments
                    .iter()
                    .enumerate()
                    .map(|(index, value)| (format!("arg{index}"), value.clone()));
                Value::new_untyped_map(named.collect())
            }
            "reReplaceAll" => regexp::replace_all_regex_matches(
                &self.cached_regex(text(0), budget)?,
                text(2),
                text(1),
            )
            .into(),
            "match" => Value::Bool(self.cached_regex(text(0), budget)?.is_match(text(1))),
            "safeHtml" => Value::Markup(Markup::Html, text(0).into()),
            "title" => golang::to_title_case(text(0), false).into(),
            "toUpper" => golang::uppercase_like_go(text(0)).into(),
            "toLower" => golang::lowercase_like_go(text(0)).into(),
            "graphLink" => link(0).into(),
            "tableLink" => link(1).into(),
            "urlQueryEscape" => golang::query_escape(text(0)).into(),
            "sortByLabel" => {
                let mut items = arguments
                    .get(1)
                    .and_then(Value::as_list_items)
                    .unwrap_or_default()
                    .to_vec();
                items.sort_by_cached_key(|item| label(item, text(0)));
                Value::new_list(&RESULT, items)
            }
            "stripPort" => split_host_port(text(0))
                .map_or(text(0), |(host, _)| host)
                .into(),
            "stripDomain" => strip_domain_from_host(text(0)).into(),
            "humanize" => humanize::humanize_with_si_prefix(number()?).into(),
            "humanize1024" => humanize::humanize_1024(number()?).into(),
            "humanizeDuration" => humanize::humanize_duration(number()?).into(),
            "humanizePercentage" => humanize::humanize_percentage(number()?).into(),
            "humanizeTimestamp" => humanize::humanize_timestamp(number()?)?.into(),
            "toTime" => Value::Time(humanize::unix_seconds_to_time(number()?)?),
            // The cast to nanoseconds saturates if the duration is out of range.
            "toDuration" => Value::Duration((number()? * 1e9) as i64),
            "now" => Value::Float(self.now_ms as f64 / 1000.0),
            "pathPrefix" => self
                .template_env
                .map_or("", TemplateEnvironment::path_prefix)
                .into(),
            "externalURL" => self.template_env.map_or("", |env| &env.external_url).into(),
            "parseDuration" => {
                let ms = model::time::parse_signed_duration(text(0))
                    .map_err(|error| error.to_string())?;
                Value::Float(ms as f64 / 1000.0)
            }
            _ => return Err(format!("{name} is not known")),
        })
    }
}

/// Formats a label set as Prometheus prints it: `{__name__="up", job="a"}`.
pub(crate) fn format_label_set(labels: &Labels) -> String {
    let is_legacy_name = |name: &str| {
        let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        name.chars().all(word) && !name.starts_with(|c: char| c.is_ascii_digit())
    };
    let pair = |(name, value): (&str, &str)| {
        let name = if is_legacy_name(name) {
            name.to_owned()
        } else {
            golang::quote_go_string(name)
        };
        format!("{name}={}", golang::quote_go_string(value))
    };
    format!(
        "{{{}}}",
        labels.iter().map(pair).collect::<Vec<_>>().join(", ")
    )
}

/// Formats a series in the usual PromQL notation: `up{job="a"}`.
#[cfg(test)]
pub(crate) fn format_series_as_promql(labels: &Labels) -> String {
    let name = labels.get("__name__").unwrap_or_default();
    let rest = Labels::from_pairs(labels.iter().filter(|(name, _)| *name != "__name__"))
        .unwrap_or_default();
    if rest.is_empty() {
        name.to_owned()
    } else {
        format!("{name}{}", format_label_set(&rest))
    }
}

/// Splits `host:port` or `[host]:port`, like Go's `net.SplitHostPort`. Returns `None` for anything
/// else.
fn split_host_port(text: &str) -> Option<(&str, &str)> {
    if let Some(rest) = text.strip_prefix('[') {
        let (host, port) = rest.split_once(']')?;
        return port
            .strip_prefix(':')
            .filter(|port| !port.contains(':'))
            .map(|port| (host, port));
    }
    text.split_once(':')
        .filter(|(host, port)| !port.contains([':', '[', ']']) && !host.contains(['[', ']']))
}

fn strip_domain_from_host(text: &str) -> String {
    let (host, port) = split_host_port(text).unwrap_or((text, ""));
    let address = host.split('%').next().unwrap_or_default();
    if address.parse::<std::net::IpAddr>().is_ok() {
        return text.to_owned();
    }
    let host = host.split('.').next().unwrap_or_default();
    match (port, host.contains(':')) {
        ("", _) => host.to_owned(),
        (port, true) => format!("[{host}]:{port}"),
        (port, false) => format!("{host}:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_up_metric_sample(instance: &str, value: f64) -> Sample {
        let labels =
            Labels::from_pairs([("__name__", "up"), ("instance", instance), ("job", "a")]).unwrap();
        Sample {
            labels,
            value: SampleValue::Float(value),
        }
    }

    fn expand_test_alert_template(text: &str) -> String {
        let template_env = TemplateEnvironment {
            external_url: "http://prom.example/sub".into(),
            external_labels: Labels::from_pairs([("region", "eu")]).unwrap(),
        };
        let query_results = TemplateQueryResults::from([
            (
                "up".to_owned(),
                Ok(vec![
                    example_up_metric_sample("b:1", 1.0),
                    example_up_metric_sample("a:1", 0.5),
                ]),
            ),
            ("none".to_owned(), Ok(vec![])),
            ("bad(".to_owned(), Err("parse error".to_owned())),
        ]);
        let functions = TemplateFunctions::new(1_500_000, &template_env, &query_results);
        TemplateText::new("A", text).unwrap().expand_for_alert(
            &template_env.template_data(&example_up_metric_sample("x.y:9", 1234.5)),
            &functions,
        )
    }

    #[test]
    fn all_documented_alert_template_functions_and_variables_work() {
        for (text, expected) in [
            ("plain }}", "plain }}"),
            (
                "{{ $labels.instance }} {{ .Labels.job }} {{ $labels.__name__ }} {{ $value }}",
                "x.y:9 a up 1234.5",
            ),
            (
                "{{ $externalLabels.region }} {{ $externalURL }} {{ externalURL }} {{ pathPrefix }}",
                "eu http://prom.example/sub http://prom.example/sub /sub",
            ),
            (
                r#"{{ range query "up" | sortByLabel "instance" }}{{ .Labels.instance }}={{ .Value }} {{ end }}"#,
                "a:1=0.5 b:1=1 ",
            ),
            (
                r#"{{ with query "up" }}{{ . | first | value | humanize }} {{ . | first | label "job" }}{{ end }}{{ with query "none" }}x{{ end }}"#,
                "1 a",
            ),
            (
                "{{ humanize $value }} {{ humanize1024 2048.0 }} {{ humanizeDuration $value }} {{ humanizePercentage 0.5 }}",
                "1.234k 2ki 20m 34s 50%",
            ),
            (
                "{{ humanizeTimestamp 0 }} {{ (toTime 60).Minute }} {{ toDuration 90 }} {{ parseDuration \"1h\" }} {{ now }}",
                "1970-01-01 00:00:00 +0000 UTC 1 1m30s 3600 1500",
            ),
            (
                r#"{{ title "aB c" }} {{ toUpper "a" }}{{ toLower "B" }} {{ match "a.c" "xabcx" }} {{ reReplaceAll "(.)b" "$1-" "abb" }}"#,
                "AB C Ab true a-b",
            ),
            (
                r#"{{ stripPort "a.b:9" }} {{ stripDomain "a.b:9" }} {{ stripDomain "10.0.0.1:9" }} {{ stripDomain "a.b" }} {{ stripPort "[::1]:9" }}"#,
                "a.b a:9 10.0.0.1:9 a ::1",
            ),
            (
                r#"{{ graphLink "a + b" }} {{ tableLink "up" }} {{ urlQueryEscape "a b" }}"#,
                "/graph?g0.expr=a+%2B+b&g0.tab=0 /graph?g0.expr=up&g0.tab=1 a+b",
            ),
            (
                r#"{{ define "t" }}{{ .arg0 }}-{{ .arg1 }}{{ end }}{{ template "t" (args 1 "b") }}"#,
                "1-b",
            ),
        ] {
            assert_eq!(expand_test_alert_template(text), expected, "{text}");
        }
    }

    #[test]
    fn alert_template_errors_appear_in_the_expanded_text() {
        assert_eq!(
            expand_test_alert_template("{{ gt $value 1 }}"),
            "<error expanding template: error executing template __alert_A: template: __alert_A:1:115: executing \"__alert_A\" \
             at <gt $value 1>: error calling gt: incompatible types for comparison: float64 and int>"
        );
        assert!(
            expand_test_alert_template(r#"{{ query "none" | first }}"#)
                .contains("first() called on vector with no elements")
        );
        assert!(
            expand_test_alert_template("{{ call .Value }}")
                .contains("error calling call: non-function .Value of type float64")
        );
        assert!(expand_test_alert_template(r#"{{ query "bad(" }}"#).contains("parse error"));
        assert!(
            expand_test_alert_template("{{ range 100000000 }}{{ end }}")
                .contains("more than 1000000 steps")
        );
        assert!(
            expand_test_alert_template(r#"{{ match "(a{1000}){1000}" "a" }}"#)
                .contains("error calling match")
        );
    }

    #[test]
    fn alert_template_exposes_count_and_sum_of_a_histogram_value() {
        let environment = TemplateEnvironment::default();
        let histogram = model::Histogram {
            count: 4.0,
            sum: 2500.0,
            ..Default::default()
        };
        let data = environment.template_data(&Sample {
            labels: Labels::default(),
            value: SampleValue::Histogram(histogram.into()),
        });
        let text = TemplateText::new(
            "A",
            "{{ $value }} {{ $value.Count }} {{ humanize $value.Sum }}",
        )
        .unwrap();
        assert_eq!(
            text.expand_for_alert(&data, &TemplateFunctions::default()),
            "{count:4, sum:2500} 4 2.5k"
        );
    }

    #[test]
    fn template_queries_without_a_cached_result_are_reported_as_unresolved() {
        let template_env = TemplateEnvironment::default();
        let query_results = TemplateQueryResults::new();
        let functions = TemplateFunctions::new(0, &template_env, &query_results);
        let data = template_env.template_data(&example_up_metric_sample("a", 1.0));
        for text in [r#"{{ query "a" }}"#, r#"{{ query "b" }}{{ query "c" }}"#] {
            TemplateText::new("A", text)
                .unwrap()
                .expand_for_alert(&data, &functions);
        }
        assert_eq!(
            functions
                .into_unresolved_template_queries()
                .into_iter()
                .collect::<Vec<_>>(),
            ["a", "b"]
        );
    }
}
