//! Templates in labels and annotations: upstream's functions and variables over [`golang::Templates`].
//!
//! A template may run queries, but expansion stays pure: a query that is not yet in [`TemplateQueryResults`] is recorded, the caller runs
//! it, and the template is expanded again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use golang::humanize;
use golang::{
    Budget, Functions, Kind, Limits, Markup, Mode, Param, STRING_MAP, Signature, TemplateError, Templates,
    Value, regexp,
};
use model::{Histogram, Labels};

use crate::sample::{Sample, SampleValue};

/// Declared before each text, as upstream does: places in messages count them.
const PRELUDE: &str = "{{$labels := .Labels}}{{$externalLabels := .ExternalLabels}}{{$externalURL := .ExternalURL}}\
                       {{$value := .Value}}";

/// What one text may cost: a million steps are some 100 ms.
const LIMITS: Limits = Limits { steps: 1_000_000, output: 1 << 20 };

static DATA: Kind = Kind::plain(
    "struct { Labels map[string]string; ExternalLabels map[string]string; ExternalURL string; Value interface {} }",
    false,
);
static SAMPLE: Kind = Kind::plain("*template.sample", false);
/// Its `String` is computed in advance and kept in a field of that name, which templates use as they would the method.
static HISTOGRAM: Kind = Kind {
    show: Some(|histogram| histogram.field("String").and_then(Value::as_text).unwrap_or_default().to_owned()),
    ..Kind::plain("*histogram.FloatHistogram", false)
};
static RESULT: Kind = Kind::plain("template.queryResult", false);

/// Answers to the queries of templates by their text; an error is worded for people.
pub type TemplateQueryResults = BTreeMap<String, Result<Vec<Sample>, String>>;

/// What templates can ask for beside their alert.
#[derive(Clone, Debug, Default)]
pub struct TemplateEnvironment {
    /// The server's URL as seen from outside.
    pub external_url: String,
    /// The labels that the server adds to what it sends.
    pub external_labels: Labels,
    /// Shows a native histogram.
    pub show_histogram: Option<fn(&Histogram) -> String>,
}

impl TemplateEnvironment {
    fn value(&self, value: &SampleValue) -> Value {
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
                self.show_histogram.map_or_else(|| "<histogram>".into(), |show| show(histogram).into()),
            ),
        ];
        Value::record(&HISTOGRAM, fields)
    }

    /// What `.` is in the templates of an alert.
    pub(crate) fn data(&self, sample: &Sample) -> Value {
        let fields = vec![
            ("Labels", "", Value::texts(&STRING_MAP, &sample.labels)),
            ("ExternalLabels", "", Value::texts(&STRING_MAP, &self.external_labels)),
            ("ExternalURL", "", self.external_url.as_str().into()),
            ("Value", "", self.value(&sample.value)),
        ];
        Value::record(&DATA, fields)
    }

    /// The path of the external URL.
    fn path(&self) -> &str {
        let url = self.external_url.split(['?', '#']).next().unwrap_or_default();
        let host = url.split_once("://").map_or(url, |(_, rest)| rest);
        host.find('/').map_or("", |at| &host[at..])
    }
}

/// A label or annotation: mostly just a text.
#[derive(Clone, Debug)]
pub struct Text {
    text: String,
    template: Option<(String, Templates)>,
}

impl PartialEq for Text {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Text {
    /// The text as a template of alert `alert`. Fails when it is none.
    pub fn new(alert: &str, text: &str) -> Result<Self, TemplateError> {
        let mut template = None;
        if text.contains("{{") {
            let name = format!("__alert_{alert}");
            let mut templates = Templates::default();
            templates.add(&name, &format!("{PRELUDE}{text}"), &TemplateFunctions::default())?;
            template = Some((name, templates));
        }
        Ok(Self { text: text.to_owned(), template })
    }

    /// A text in which nothing is a template.
    pub(crate) fn plain(text: &str) -> Self {
        Self { text: text.to_owned(), template: None }
    }

    /// As written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether its value depends on the alert.
    pub fn is_template(&self) -> bool {
        self.template.is_some()
    }

    /// Whether expanding it may run a query. Errs on the side of yes: the word may stand between two actions.
    pub(crate) fn may_query(&self) -> bool {
        let actions = self.text.find("{{").map_or("", |first| &self.text[first..]);
        self.is_template() && actions.split(|c: char| !c.is_alphanumeric()).any(|word| word == "query")
    }

    /// The text for one alert. What goes wrong stands in the text itself, as upstream has it: better a broken annotation than
    /// no alert.
    pub(crate) fn expand(&self, data: &Value, tools: &TemplateFunctions<'_>) -> String {
        let Some((name, templates)) = &self.template else { return self.text.clone() };
        match templates.run(name, data, tools, Mode::Text, &Budget::new(LIMITS)) {
            Ok(text) => text,
            Err(error) => format!("<error expanding template: error executing template {name}: {error}>"),
        }
    }
}

/// The functions for one evaluation.
#[derive(Default)]
pub(crate) struct TemplateFunctions<'a> {
    now_ms: i64,
    around: Option<&'a TemplateEnvironment>,
    answers: Option<&'a TemplateQueryResults>,
    wanted: RefCell<BTreeSet<String>>,
    regexes: RefCell<BTreeMap<String, regex::Regex>>,
}

impl<'a> TemplateFunctions<'a> {
    /// Functions whose present is `now_ms`.
    pub(crate) fn new(
        now_ms: i64,
        around: &'a TemplateEnvironment,
        answers: &'a TemplateQueryResults,
    ) -> Self {
        Self { now_ms, around: Some(around), answers: Some(answers), ..Self::default() }
    }

    /// The queries that had no answer yet.
    pub(crate) fn into_wanted(self) -> BTreeSet<String> {
        self.wanted.into_inner()
    }

    fn query(&self, text: &str) -> Result<Value, String> {
        let answer = self.answers.and_then(|answers| answers.get(text));
        let Some(answer) = answer else {
            self.wanted.borrow_mut().insert(text.to_owned());
            return Err("not queried yet".into());
        };
        let samples = answer.as_ref().map_err(Clone::clone)?;
        let value = |sample: &Sample| {
            let value = self.around.map_or(Value::Nil, |around| around.value(&sample.value));
            Value::record(
                &SAMPLE,
                vec![
                    ("Labels", "Labels", Value::texts(&STRING_MAP, &sample.labels)),
                    ("Value", "Value", value),
                ],
            )
        };
        Ok(Value::list(&RESULT, samples.iter().map(value).collect()))
    }

    fn regex(&self, pattern: &str, budget: &Budget) -> Result<regex::Regex, String> {
        if let Some(regex) = self.regexes.borrow().get(pattern) {
            return Ok(regex.clone());
        }
        // Some 10 ms for a large one.
        budget.charge(20_000)?;
        let regex = regexp::compile(pattern).map_err(|error| error.0)?;
        self.regexes.borrow_mut().insert(pattern.to_owned(), regex.clone());
        Ok(regex)
    }
}

const TEXT: &[Param] = &[Param::Text];
const ANY: &[Param] = &[Param::Any];
const RESULTS: &[Param] = &[Param::Of(&RESULT)];
const ONE: &[Param] = &[Param::Of(&SAMPLE)];
const NAME_AND_ONE: &[Param] = &[Param::Text, Param::Of(&SAMPLE)];
const NAME_AND_RESULTS: &[Param] = &[Param::Text, Param::Of(&RESULT)];

impl Functions for TemplateFunctions<'_> {
    fn signature(&self, name: &str) -> Option<Signature> {
        Some(match name {
            "query" | "safeHtml" | "title" | "toUpper" | "toLower" | "graphLink" | "tableLink"
            | "stripPort" | "stripDomain" | "parseDuration" | "urlQueryEscape" => Signature::of(TEXT),
            "first" => Signature::of(RESULTS),
            "label" => Signature::of(NAME_AND_ONE),
            "value" | "strvalue" => Signature::of(ONE),
            "sortByLabel" => Signature::of(NAME_AND_RESULTS),
            "args" => Signature::many(ANY),
            "reReplaceAll" => Signature::of(&[Param::Text, Param::Text, Param::Text]),
            "match" => Signature::of(&[Param::Text, Param::Text]),
            "humanize" | "humanize1024" | "humanizeDuration" | "humanizePercentage" | "humanizeTimestamp"
            | "toTime" | "toDuration" => Signature::of(ANY),
            "now" | "pathPrefix" | "externalURL" => Signature::of(&[]),
            _ => return None,
        })
    }

    fn call(&self, name: &str, arguments: &[Value], budget: &Budget) -> Result<Value, String> {
        let text = |at: usize| arguments.get(at).and_then(Value::as_text).unwrap_or_default();
        let number = || humanize::to_float(arguments.first().unwrap_or(&Value::Nil));
        let label = |sample: &Value, name: &str| -> String {
            let labels = sample.field("Labels").and_then(Value::entries);
            labels.and_then(|labels| labels.get(name)).and_then(Value::as_text).unwrap_or_default().to_owned()
        };
        let sample = |at: usize| match arguments.get(at) {
            Some(sample @ Value::Struct(_)) => Ok(sample),
            _ => Err("runtime error: invalid memory address or nil pointer dereference".to_owned()),
        };
        let link = |tab: u8| format!("/graph?g0.expr={}&g0.tab={tab}", golang::query_escape(text(0)));
        Ok(match name {
            "query" => self.query(text(0))?,
            "first" => match arguments.first().and_then(Value::items) {
                Some([first, ..]) => first.clone(),
                _ => return Err("first() called on vector with no elements".into()),
            },
            "label" => label(sample(1)?, text(0)).into(),
            "value" => sample(0)?.field("Value").cloned().unwrap_or_default(),
            "strvalue" => label(sample(0)?, "__value__").into(),
            "args" => {
                let named =
                    arguments.iter().enumerate().map(|(at, value)| (format!("arg{at}"), value.clone()));
                Value::any_map(named.collect())
            }
            "reReplaceAll" => regexp::replace_all(&self.regex(text(0), budget)?, text(2), text(1)).into(),
            "match" => Value::Bool(self.regex(text(0), budget)?.is_match(text(1))),
            "safeHtml" => Value::Markup(Markup::Html, text(0).into()),
            "title" => golang::title(text(0), false).into(),
            "toUpper" => golang::to_upper(text(0)).into(),
            "toLower" => golang::to_lower(text(0)).into(),
            "graphLink" => link(0).into(),
            "tableLink" => link(1).into(),
            "urlQueryEscape" => golang::query_escape(text(0)).into(),
            "sortByLabel" => {
                let mut items = arguments.get(1).and_then(Value::items).unwrap_or_default().to_vec();
                items.sort_by_cached_key(|item| label(item, text(0)));
                Value::list(&RESULT, items)
            }
            "stripPort" => split_host(text(0)).map_or(text(0), |(host, _)| host).into(),
            "stripDomain" => strip_domain(text(0)).into(),
            "humanize" => humanize::humanize(number()?).into(),
            "humanize1024" => humanize::humanize_1024(number()?).into(),
            "humanizeDuration" => humanize::humanize_duration(number()?).into(),
            "humanizePercentage" => humanize::humanize_percentage(number()?).into(),
            "humanizeTimestamp" => humanize::humanize_timestamp(number()?)?.into(),
            "toTime" => Value::Time(humanize::to_time(number()?)?),
            // Out of range saturates.
            "toDuration" => Value::Duration((number()? * 1e9) as i64),
            "now" => Value::Float(self.now_ms as f64 / 1000.0),
            "pathPrefix" => self.around.map_or("", TemplateEnvironment::path).into(),
            "externalURL" => self.around.map_or("", |around| &around.external_url).into(),
            "parseDuration" => {
                let ms = model::time::parse_signed_duration(text(0)).map_err(|error| error.to_string())?;
                Value::Float(ms as f64 / 1000.0)
            }
            _ => return Err(format!("{name} is not known")),
        })
    }
}

/// A label set as Go prints it: `{__name__="up", job="a"}`.
pub(crate) fn labels_text(labels: &Labels) -> String {
    let legacy = |name: &str| {
        let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        name.chars().all(word) && !name.starts_with(|c: char| c.is_ascii_digit())
    };
    let pair = |(name, value): (&str, &str)| {
        let name = if legacy(name) { name.to_owned() } else { golang::quote(name) };
        format!("{name}={}", golang::quote(value))
    };
    format!("{{{}}}", labels.iter().map(pair).collect::<Vec<_>>().join(", "))
}

/// A metric as people write it: `up{job="a"}`.
#[cfg(test)]
pub(crate) fn metric_text(labels: &Labels) -> String {
    let name = labels.get("__name__").unwrap_or_default();
    let rest = Labels::from_pairs(labels.iter().filter(|(name, _)| *name != "__name__")).unwrap_or_default();
    if rest.is_empty() { name.to_owned() } else { format!("{name}{}", labels_text(&rest)) }
}

/// `host:port` and `[host]:port` in two; `None` for anything else (`net.SplitHostPort`).
fn split_host(text: &str) -> Option<(&str, &str)> {
    if let Some(rest) = text.strip_prefix('[') {
        let (host, port) = rest.split_once(']')?;
        return port.strip_prefix(':').filter(|port| !port.contains(':')).map(|port| (host, port));
    }
    text.split_once(':').filter(|(host, port)| !port.contains([':', '[', ']']) && !host.contains(['[', ']']))
}

fn strip_domain(text: &str) -> String {
    let (host, port) = split_host(text).unwrap_or((text, ""));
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

    fn sample(instance: &str, value: f64) -> Sample {
        let labels = Labels::from_pairs([("__name__", "up"), ("instance", instance), ("job", "a")]).unwrap();
        Sample { labels, value: SampleValue::Float(value) }
    }

    fn expand(text: &str) -> String {
        let around = TemplateEnvironment {
            external_url: "http://prom.example/sub".into(),
            external_labels: Labels::from_pairs([("region", "eu")]).unwrap(),
            show_histogram: None,
        };
        let answers = TemplateQueryResults::from([
            ("up".to_owned(), Ok(vec![sample("b:1", 1.0), sample("a:1", 0.5)])),
            ("none".to_owned(), Ok(vec![])),
            ("bad(".to_owned(), Err("parse error".to_owned())),
        ]);
        let tools = TemplateFunctions::new(1_500_000, &around, &answers);
        Text::new("A", text).unwrap().expand(&around.data(&sample("x.y:9", 1234.5)), &tools)
    }

    #[test]
    fn every_function_and_variable_of_the_documentation() {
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
            (r#"{{ define "t" }}{{ .arg0 }}-{{ .arg1 }}{{ end }}{{ template "t" (args 1 "b") }}"#, "1-b"),
        ] {
            assert_eq!(expand(text), expected, "{text}");
        }
    }

    #[test]
    fn what_goes_wrong_stands_in_the_text() {
        assert_eq!(
            expand("{{ gt $value 1 }}"),
            "<error expanding template: error executing template __alert_A: template: __alert_A:1:115: executing \"__alert_A\" \
             at <gt $value 1>: error calling gt: incompatible types for comparison: float64 and int>"
        );
        assert!(
            expand(r#"{{ query "none" | first }}"#).contains("first() called on vector with no elements")
        );
        assert!(
            expand("{{ call .Value }}").contains("error calling call: non-function .Value of type float64")
        );
        assert!(expand(r#"{{ query "bad(" }}"#).contains("parse error"));
        assert!(expand("{{ range 100000000 }}{{ end }}").contains("more than 1000000 steps"));
        assert!(expand(r#"{{ match "(a{1000}){1000}" "a" }}"#).contains("error calling match"));
    }

    #[test]
    fn a_histogram_value_has_fields() {
        let environment =
            TemplateEnvironment { show_histogram: Some(|_| "{shown}".into()), ..Default::default() };
        let histogram = Histogram { count: 4.0, sum: 2500.0, ..Histogram::default() };
        let data = environment
            .data(&Sample { labels: Labels::default(), value: SampleValue::Histogram(histogram.into()) });
        let text = Text::new("A", "{{ $value }} {{ $value.Count }} {{ humanize $value.Sum }}").unwrap();
        assert_eq!(text.expand(&data, &TemplateFunctions::default()), "{shown} 4 2.5k");
    }

    #[test]
    fn queries_without_an_answer_are_asked_for() {
        let (around, answers) = (TemplateEnvironment::default(), TemplateQueryResults::new());
        let tools = TemplateFunctions::new(0, &around, &answers);
        let data = around.data(&sample("a", 1.0));
        for text in [r#"{{ query "a" }}"#, r#"{{ query "b" }}{{ query "c" }}"#] {
            Text::new("A", text).unwrap().expand(&data, &tools);
        }
        assert_eq!(tools.into_wanted().into_iter().collect::<Vec<_>>(), ["a", "b"]);
    }
}
