//! Notification templates: upstream's functions, the configured template files, and Isobar's defaults.

mod overlay;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use golang::{
    Budget, Functions, Limits, Location, Markup, Mode, Param, STRINGS, Signature, TemplateError, Templates,
    Time, Value, humanize, regexp,
};

use crate::data::TemplateData;

/// Our texts, by upstream's names.
const DEFAULT: &str = include_str!("../templates/default.tmpl");

/// What one notification's texts may cost together: 20 million steps are some seconds, for thousands of alerts.
const LIMITS: Limits = Limits { steps: 20_000_000, output: 4 << 20 };

/// Whether `text` is a template.
pub(crate) fn check(text: &str) -> Result<(), TemplateError> {
    if text.contains("{{") { golang::check("", text, &Tools::default()) } else { Ok(()) }
}

/// All templates that notifications may use.
#[derive(Clone, Debug, Default)]
pub struct NotificationTemplates(Templates);

impl NotificationTemplates {
    /// The default templates, then those of files (path, text) in order: later ones replace earlier ones of the same name. The
    /// text outside a file's definitions is a template that has the file's base name.
    pub fn new<'a>(files: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Self, TemplateError> {
        let (mut templates, tools) = (Templates::default(), Tools::default());
        templates.add("default.tmpl", DEFAULT, &tools)?;
        for (path, text) in files {
            let name = Path::new(path).file_name().and_then(|name| name.to_str()).unwrap_or(path);
            templates.add(name, text, &tools)?;
        }
        Ok(Self(templates))
    }

    /// The labels of the route, which are templates: they see the notification, and each other by `routeLabels`.
    pub(crate) fn route_labels(&self, told: &TemplateData<'_>) -> Result<BTreeMap<String, String>, String> {
        let mut rendered = told.route_labels.clone();
        if told.route_labels.values().all(|value| !value.contains("{{")) {
            return Ok(rendered);
        }
        // A chain is no longer than there are labels; what goes in a circle is still a template then.
        for _ in 0..=told.route_labels.len() {
            let renderer = self.renderer(
                TemplateData { route_labels: &rendered, ..told.clone() }.value(Vec::new()),
                told.now,
            );
            let text = |(name, value): (&String, &String)| {
                let text = renderer.text(value).map_err(|error| format!("route label {name}: {error}"))?;
                Ok((name.clone(), text))
            };
            let next = told.route_labels.iter().map(text).collect::<Result<BTreeMap<_, _>, String>>()?;
            if next == rendered {
                return Ok(rendered);
            }
            rendered = next;
        }
        Err("route label cycle detected".into())
    }

    /// What `text` gives for a notification, with values escaped for a page if `html`.
    pub fn render(&self, text: &str, html: bool, told: &TemplateData<'_>) -> Result<String, String> {
        let renderer = self.renderer(told.value(Vec::new()), told.now);
        if html { renderer.html(text) } else { renderer.text(text) }
    }

    /// As [`NotificationTemplates::render`], but the fields of the webhook payload `given` replace those derived from `data`.
    pub fn render_payload(
        &self,
        text: &str,
        html: bool,
        data: &TemplateData<'_>,
        given: &serde_json::Value,
    ) -> Result<String, String> {
        let renderer = self.renderer(overlay::overlay(&data.value(Vec::new()), given), data.now);
        if html { renderer.html(text) } else { renderer.text(text) }
    }

    /// Renders texts for one notification.
    pub(crate) fn renderer(&self, data: Value, now_ms: i64) -> Renderer<'_> {
        Renderer { texts: self, data, now_ms, budget: Budget::new(LIMITS), regexes: RefCell::default() }
    }
}

/// Renders texts for one notification; they share a budget.
pub(crate) struct Renderer<'a> {
    texts: &'a NotificationTemplates,
    /// What `.` is.
    pub(crate) data: Value,
    now_ms: i64,
    budget: Budget,
    regexes: RefCell<BTreeMap<String, regex::Regex>>,
}

impl Renderer<'_> {
    /// `text` with its templates executed.
    pub(crate) fn text(&self, text: &str) -> Result<String, String> {
        self.run(text, Mode::Text)
    }

    /// As [`Renderer::text`], with values escaped for a page.
    pub(crate) fn html(&self, text: &str) -> Result<String, String> {
        self.run(text, Mode::Html)
    }

    fn run(&self, text: &str, mode: Mode) -> Result<String, String> {
        let (out, error) = self.partial(text, mode);
        error.map_or(Ok(out), Err)
    }

    /// The output of `text` up to an error, and the error.
    pub(crate) fn partial(&self, text: &str, mode: Mode) -> (String, Option<String>) {
        // HTML is rewritten even if it has no actions.
        if !text.contains("{{") && !matches!(mode, Mode::Html) {
            return (text.to_owned(), None);
        }
        let tools = Tools { now_ms: self.now_ms, renderer: Some(self) };
        let (out, result) = self.texts.0.execute("", text, &self.data, &tools, mode, &self.budget);
        crate::metrics::TEMPLATE_FAILURES.inc_by(result.is_err().into());
        (out, result.err().map(|error| error.0))
    }

    /// A value in which every text is a template. What such a text gives is read as YAML: `1.50` becomes a number, as upstream
    /// has it.
    pub(crate) fn deep(&self, value: &Value) -> Result<Value, String> {
        Ok(match value {
            Value::Text(text) => {
                let text = self.text(text)?;
                match golang::yaml::parse_whole(&text).map(|node| node.to_payload()) {
                    Some(Value::Text(_)) | None => text.into(),
                    Some(value) => value,
                }
            }
            Value::List(list) => {
                Value::any_list(list.items.iter().map(|item| self.deep(item)).collect::<Result<_, _>>()?)
            }
            Value::Map(map) => {
                let pair = |(key, value): (&String, &Value)| Ok((self.text(key)?, self.deep(value)?));
                Value::any_map(map.entries.iter().map(pair).collect::<Result<_, String>>()?)
            }
            other => other.clone(),
        })
    }

    fn regex(&self, pattern: &str) -> Result<regex::Regex, String> {
        if let Some(regex) = self.regexes.borrow().get(pattern) {
            return Ok(regex.clone());
        }
        // Some 10 ms for a large one.
        self.budget.charge(20_000)?;
        let regex = regexp::compile(pattern).map_err(|error| error.0)?;
        self.regexes.borrow_mut().insert(pattern.to_owned(), regex.clone());
        Ok(regex)
    }
}

/// The functions.
#[derive(Default)]
struct Tools<'a> {
    now_ms: i64,
    renderer: Option<&'a Renderer<'a>>,
}

const TEXT: &[Param] = &[Param::Text];
const TEXT_AND_LIST: &[Param] = &[Param::Text, Param::Of(&STRINGS)];
const TWO: &[Param] = &[Param::Text, Param::Text];

impl Functions for Tools<'_> {
    fn signature(&self, name: &str) -> Option<Signature> {
        Some(match name {
            "toUpper" | "toLower" | "title" | "trimSpace" | "safeHtml" | "safeUrl" | "urlUnescape"
            | "routeLabels" | "base64encode" | "base64decode" => Signature::of(TEXT),
            "join" => Signature::of(TEXT_AND_LIST),
            "match" | "toDate" | "mustToDate" => Signature::of(TWO),
            "reReplaceAll" => Signature::of(&[Param::Text, Param::Text, Param::Text]),
            "stringSlice" => Signature::many(TEXT),
            "date" | "tz" => Signature::of(&[Param::Text, Param::Time]),
            "since" => Signature::of(&[Param::Time]),
            "now" => Signature::of(&[]),
            "humanizeDuration" | "toJson" => Signature::of(&[Param::Any]),
            "list" | "dict" => Signature::many(&[Param::Any]),
            "append" => Signature::many(&[Param::Any, Param::Any]),
            _ => return None,
        })
    }

    fn call(&self, name: &str, arguments: &[Value], _: &Budget) -> Result<Value, String> {
        let text = |at: usize| arguments.get(at).and_then(Value::as_text).unwrap_or_default();
        let time = |at: usize| match arguments.get(at) {
            Some(Value::Time(time)) => time.clone(),
            _ => Time::ZERO,
        };
        let regex = |pattern: &str| match self.renderer {
            Some(renderer) => renderer.regex(pattern),
            None => regexp::compile(pattern).map_err(|error| error.0),
        };
        Ok(match name {
            "toUpper" => golang::to_upper(text(0)).into(),
            "toLower" => golang::to_lower(text(0)).into(),
            "title" => golang::title(text(0), true).into(),
            "trimSpace" => text(0).trim().into(),
            "join" => {
                let words = arguments.get(1).and_then(Value::items).unwrap_or_default();
                words.iter().filter_map(Value::as_text).collect::<Vec<_>>().join(text(0)).into()
            }
            "match" => Value::Bool(regex(text(0))?.is_match(text(1))),
            "reReplaceAll" => regexp::replace_all(&regex(text(0))?, text(2), text(1)).into(),
            "safeHtml" => Value::Markup(Markup::Html, text(0).into()),
            "safeUrl" => Value::Markup(Markup::Url, text(0).into()),
            "urlUnescape" => golang::query_unescape(text(0))?.into(),
            "stringSlice" => Value::strings(&STRINGS, arguments.iter().filter_map(Value::as_text)),
            // They have been rendered before.
            "routeLabels" => {
                let labels = self.renderer.and_then(|renderer| renderer.data.field("RouteLabels"));
                labels
                    .and_then(Value::entries)
                    .and_then(|labels| labels.get(text(0)))
                    .cloned()
                    .unwrap_or_else(|| "".into())
            }
            "date" => time(1).format(text(0)).into(),
            "tz" => Value::Time(time(1).in_zone(text(0))?),
            "now" => Value::Time(Time::from_ms(self.now_ms).at(Location::local())),
            "since" => Value::Duration(Time::from_ms(self.now_ms).since(&time(0))),
            "toDate" => Value::Time(Time::parse(text(0), text(1)).unwrap_or(Time::ZERO)),
            "mustToDate" => Value::Time(Time::parse(text(0), text(1))?),
            "humanizeDuration" => {
                humanize::humanize_duration(humanize::to_float(arguments.first().unwrap_or(&Value::Nil))?)
                    .into()
            }
            "toJson" => golang::to_json(arguments.first().unwrap_or(&Value::Nil))?.into(),
            "base64encode" => URL_SAFE.encode(text(0)).into(),
            "base64decode" => golang::base64_url_decode(text(0))?.into(),
            "list" => Value::any_list(arguments.to_vec()),
            "append" => {
                let (list, more) = match arguments {
                    [Value::List(list), more @ ..] => (list.items.as_slice(), more),
                    [Value::Nil, more @ ..] => (&[][..], more),
                    _ => return Err("append requires a list".into()),
                };
                Value::any_list([list, more].concat())
            }
            "dict" => {
                if !arguments.len().is_multiple_of(2) {
                    return Err("dict requires an even number of arguments".into());
                }
                let pair = |pair: &[Value]| match pair {
                    [Value::Text(key), value] => Ok((key.to_string(), value.clone())),
                    _ => Err("dict keys must be strings".to_owned()),
                };
                Value::any_map(arguments.chunks(2).map(pair).collect::<Result<_, _>>()?)
            }
            _ => return Err(format!("{name} is not known")),
        })
    }
}

#[cfg(test)]
mod tests {
    use model::Labels;

    use super::*;
    use crate::alert::Alert;
    use crate::data::TemplateData;

    fn render(text: &str, html: bool) -> Result<String, String> {
        let alert = |labels: &[(&str, &str)], ends_at: i64| Alert {
            labels: Labels::from_pairs(labels.iter().copied()).unwrap(),
            annotations: Labels::from_pairs([("summary", "it's <bad>")]).unwrap(),
            starts_at: 1_766_080_513_000,
            ends_at,
            updated_at: 0,
            timeout: false,
            expiry: crate::Expiry::Unknown,
            owner: None,
            evidence: None,
            generator_url: "http://p/graph".into(),
        };
        let alerts = [
            alert(&[("alertname", "A"), ("job", "j"), ("i", "1")], i64::MAX),
            alert(&[("alertname", "A"), ("job", "j"), ("i", "2")], 1_766_080_514_000),
        ];
        let told = TemplateData {
            receiver: "web.ops",
            group_labels: &Labels::from_pairs([("alertname", "A")]).unwrap(),
            route_labels: &BTreeMap::from([("team".to_owned(), "x".to_owned())]),
            reason: "first notification",
            external_url: "http://am",
            alerts: &alerts,
            now: 1_766_080_600_000,
            since: 1_766_080_600_000,
            message: "",
        };
        let texts = NotificationTemplates::new([(
            "/etc/own.tmpl",
            r#"file{{ define "own" }}own {{ .Status }}{{ end }}"#,
        )])
        .unwrap();
        let renderer = texts.renderer(told.value(vec![]), 1_766_080_600_000);
        if html { renderer.html(text) } else { renderer.text(text) }
    }

    #[test]
    fn data_and_functions_as_upstream_documents_them() {
        for (text, expected) in [
            (r#"{{ template "__subject" . }}"#, "[FIRING:1] A (j)"),
            (r#"{{ template "__alertmanagerURL" . }}"#, r"http://am/alerts?receiver=web%5C.ops"),
            (
                r#"{{ template "own" . }} {{ .NotificationReason }} {{ routeLabels "team" }}"#,
                "own firing first notification x",
            ),
            (
                "{{ .CommonLabels }}|{{ .GroupLabels.Names }}|{{ .CommonLabels.SortedPairs.Values.Join \"+\" }}",
                "alertname=A, job=j|[alertname]|A+j",
            ),
            (
                "{{ range .Alerts.Resolved }}{{ .Labels.i }} {{ .EndsAt.Unix }}{{ end }} {{ (index .Alerts 0).EndsAt.IsZero }}",
                "2 1766080514 true",
            ),
            (r#"{{ (index .Alerts 0).StartsAt | tz "Europe/Berlin" | date "15:04 MST" }}"#, "18:55 CET"),
            (r#"{{ since (index .Alerts 0).StartsAt | humanizeDuration }}"#, "1m 27s"),
            (
                r#"{{ title "aB c" }} {{ reReplaceAll "a(.)" "$1" "xab" }} {{ match "^a" "ba" }} {{ " x " | trimSpace }}"#,
                "Ab C xb false x",
            ),
            (
                r#"{{ (dict "a" (list 1 "b")).a | toJson }} {{ append (list 1) 2 }} {{ base64encode "a?>" }} {{ urlUnescape "a%20b" }}"#,
                r#"[1,"b"] [1 2] YT8- a b"#,
            ),
            (
                r#"{{ join "," (stringSlice "a" "b") }} {{ (toDate "2006-01-02" "2026-12-18").Year }}"#,
                "a,b 2026",
            ),
            (r#"{{ template "own.tmpl" }} {{ toUpper "ß" }} {{ append nil 1 }}"#, "file ß [1]"),
        ] {
            assert_eq!(render(text, false).as_deref(), Ok(expected), "{text}");
        }
        assert!(render(r#"{{ dict "a" }}"#, false).unwrap_err().contains("even number"));
    }

    #[test]
    fn every_default_text_renders() {
        let texts = NotificationTemplates::new([]).unwrap();
        let names: Vec<String> =
            texts.0.names().filter(|name| name.contains(".default.")).map(str::to_owned).collect();
        assert!(names.len() > 50, "{names:?}");
        for name in names {
            // This one is given a list of alerts.
            let data = if name == "pagerduty.default.instances" { ".Alerts.Firing" } else { "." };
            for html in [false, true] {
                let text = render(&format!("{{{{ template {name:?} {data} }}}}"), html);
                assert!(text.is_ok(), "{name}: {text:?}");
            }
        }
        let mail = render(r#"{{ template "email.default.html" . }}"#, true).unwrap();
        assert!(
            mail.contains("it&#39;s &lt;bad&gt;") && mail.contains(r#"<a href="http://p/graph">"#),
            "{mail}"
        );
        assert!(mail.contains("receiver=web%5C.ops"), "the link is escaped once: {mail}");
        assert_eq!(render("free < 10%", true).unwrap(), "free &lt; 10%");
        let list = render(r#"{{ template "__text_alert_list" .Alerts.Firing }}"#, false).unwrap();
        assert_eq!(
            list,
            "it's <bad>\nLabels: alertname=A, i=1, job=j\nSince: 2025-12-18 17:55:13 UTC\nSource: http://p/graph\n\n"
        );
    }

    #[test]
    fn texts_of_a_payload_are_read_again() {
        let texts = NotificationTemplates::new([]).unwrap();
        let renderer = texts.renderer(Value::Nil, 0);
        let payload = golang::yaml::parse(
            r#"{a: '{{ printf "1.50" }}', '{{ print "k" }}': ['{x: z, 1: omitted}', '[a] b'], n: 3}"#,
        )
        .unwrap();
        let deep = renderer.deep(&payload.to_value()).unwrap();
        assert_eq!(golang::to_json(&deep).unwrap(), r#"{"a":1.5,"k":[{"x":"z"},"[a] b"],"n":3}"#);
    }
}
