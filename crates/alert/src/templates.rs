//! Notification templates: Alertmanager's template functions, the configured template files, and
//! Isobar's defaults.

mod overlay;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use golang::{
    Budget, Functions, Limits, Location, Markup, Mode, Param, STRINGS, Signature, TemplateError,
    Templates, Time, Value, humanize, regexp,
};

use crate::template_data::TemplateData;

/// Isobar's default templates, under the names that Alertmanager uses.
const DEFAULT_TEMPLATES: &str = include_str!("../templates/default.tmpl");

/// The execution budget for all templates of one notification. 20 million steps take a few seconds
/// and suffice for thousands of alerts.
const LIMITS: Limits = Limits {
    steps: 20_000_000,
    output: 4 << 20,
};

/// Checks that `text` is a valid template.
pub(crate) fn check_template_syntax(text: &str) -> Result<(), TemplateError> {
    if text.contains("{{") {
        golang::validate_template_syntax("", text, &TemplateFunctions::default())
    } else {
        Ok(())
    }
}

/// All templates that notifications may use.
#[derive(Clone, Debug, Default)]
pub struct NotificationTemplates(Templates);

impl NotificationTemplates {
    /// Parses the default templates, then `files` (path and text) in order. A later template
    /// replaces an earlier one of the same name. The text outside a file's definitions becomes a
    /// template with the file's base name.
    pub fn new<'a>(
        files: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Self, TemplateError> {
        let mut templates = Templates::default();
        let functions = TemplateFunctions::default();
        templates.add_templates("default.tmpl", DEFAULT_TEMPLATES, &functions)?;
        for (path, text) in files {
            let name = Path::new(path)
                .file_name()
                .and_then(|name| name.to_str())
                .unwrap_or(path);
            templates.add_templates(name, text, &functions)?;
        }
        Ok(Self(templates))
    }

    /// Returns the names of the undefined templates that `text` calls, if its syntax is valid.
    pub(crate) fn undefined_names(&self, text: &str) -> impl Iterator<Item = String> + use<> {
        let names = self
            .0
            .undefined_template_names(text, &TemplateFunctions::default());
        names.into_iter().flatten()
    }

    /// Renders the route's labels. Their templates can use the notification data, and each other
    /// through `routeLabels`.
    pub(crate) fn render_route_labels(
        &self,
        data: &TemplateData<'_>,
    ) -> Result<BTreeMap<String, String>, String> {
        let mut rendered = data.route_labels.clone();
        if data
            .route_labels
            .values()
            .all(|value| !value.contains("{{"))
        {
            return Ok(rendered);
        }

        // Route labels are rendered repeatedly until they stop changing. A chain of references is
        // at most as long as the number of labels, so labels that still change after that many
        // rounds form a cycle.
        for _ in 0..=data.route_labels.len() {
            let renderer = self.new_renderer(
                TemplateData {
                    route_labels: &rendered,
                    ..data.clone()
                }
                .to_template_value(Vec::new()),
                data.now,
            );
            let render_label = |(name, value): (&String, &String)| {
                let text = renderer
                    .render_text(value)
                    .map_err(|error| format!("route label {name}: {error}"))?;
                Ok((name.clone(), text))
            };

            let next = data
                .route_labels
                .iter()
                .map(render_label)
                .collect::<Result<BTreeMap<_, _>, String>>()?;
            if next == rendered {
                return Ok(rendered);
            }
            rendered = next;
        }
        Err("route label cycle detected".into())
    }

    /// Renders the template `text` for a notification, with HTML escaping if `escape_html` is set.
    pub fn render_template(
        &self,
        text: &str,
        escape_html: bool,
        data: &TemplateData<'_>,
    ) -> Result<String, String> {
        let renderer = self.new_renderer(data.to_template_value(Vec::new()), data.now);
        if escape_html {
            renderer.render_html(text)
        } else {
            renderer.render_text(text)
        }
    }

    /// Like [`NotificationTemplates::render_template`], but the fields of the webhook `payload`
    /// replace those derived from `data`.
    pub fn render_template_with_webhook_payload(
        &self,
        text: &str,
        escape_html: bool,
        data: &TemplateData<'_>,
        payload: &serde_json::Value,
    ) -> Result<String, String> {
        let renderer = self.new_renderer(
            overlay::override_template_data_with_webhook_payload(
                &data.to_template_value(Vec::new()),
                payload,
            ),
            data.now,
        );
        if escape_html {
            renderer.render_html(text)
        } else {
            renderer.render_text(text)
        }
    }

    /// Creates a renderer for the templates of one notification.
    pub(crate) fn new_renderer(&self, data: Value, now_ms: i64) -> Renderer<'_> {
        Renderer {
            templates: self,
            data,
            now_ms,
            budget: Budget::new(LIMITS),
            regexes: RefCell::default(),
        }
    }
}

/// Renders the templates of one notification, which share one execution budget.
pub(crate) struct Renderer<'a> {
    templates: &'a NotificationTemplates,
    /// The value of `.` in templates.
    pub(crate) data: Value,
    now_ms: i64,
    budget: Budget,
    regexes: RefCell<BTreeMap<String, regex::Regex>>,
}

impl Renderer<'_> {
    /// Renders the template `text` without escaping.
    pub(crate) fn render_text(&self, text: &str) -> Result<String, String> {
        self.render_with_escaping_mode(text, Mode::Text)
    }

    /// Renders the template `text` with HTML escaping.
    pub(crate) fn render_html(&self, text: &str) -> Result<String, String> {
        self.render_with_escaping_mode(text, Mode::Html)
    }

    fn render_with_escaping_mode(&self, text: &str, mode: Mode) -> Result<String, String> {
        let (out, error) = self.render_until_error(text, mode);
        error.map_or(Ok(out), Err)
    }

    /// Renders the template `text`. Returns the output up to the first error, and that error.
    pub(crate) fn render_until_error(&self, text: &str, mode: Mode) -> (String, Option<String>) {
        // Text without template actions is returned unchanged, except in HTML mode, where escaping
        // may still rewrite it.
        if !text.contains("{{") && !matches!(mode, Mode::Html) {
            return (text.to_owned(), None);
        }
        let functions = TemplateFunctions {
            now_ms: self.now_ms,
            renderer: Some(self),
        };
        let (out, result) = self.templates.0.parse_and_execute(
            "",
            text,
            &self.data,
            &functions,
            mode,
            &self.budget,
        );
        crate::metrics::TEMPLATE_FAILURES.inc_by(result.is_err().into());
        (out, result.err().map(|error| error.0))
    }

    /// Renders every string in `value` as a template, recursively. As in Alertmanager, each
    /// rendered value is parsed as YAML, so `1.50` becomes a number.
    pub(crate) fn render_nested_templates(&self, value: &Value) -> Result<Value, String> {
        Ok(match value {
            Value::Text(text) => {
                let text = self.render_text(text)?;
                match golang::yaml::parse_single_document(&text)
                    .map(|node| node.to_notification_payload_value())
                {
                    Some(Value::Text(_)) | None => text.into(),
                    Some(value) => value,
                }
            }
            Value::List(list) => Value::new_untyped_list(
                list.items
                    .iter()
                    .map(|item| self.render_nested_templates(item))
                    .collect::<Result<_, _>>()?,
            ),
            Value::Map(map) => {
                let render_entry = |(key, value): (&String, &Value)| {
                    Ok((self.render_text(key)?, self.render_nested_templates(value)?))
                };
                Value::new_untyped_map(
                    map.entries
                        .iter()
                        .map(render_entry)
                        .collect::<Result<_, String>>()?,
                )
            }
            other => other.clone(),
        })
    }

    fn cached_regex(&self, pattern: &str) -> Result<regex::Regex, String> {
        if let Some(regex) = self.regexes.borrow().get(pattern) {
            return Ok(regex.clone());
        }
        // Charges the template's execution budget, because compiling a large regular expression
        // takes about 10 ms.
        self.budget.charge_template_execution_steps(20_000)?;
        let regex = regexp::compile_unanchored(pattern).map_err(|error| error.0)?;
        self.regexes
            .borrow_mut()
            .insert(pattern.to_owned(), regex.clone());
        Ok(regex)
    }
}

/// Alertmanager's template functions.
#[derive(Default)]
struct TemplateFunctions<'a> {
    now_ms: i64,
    renderer: Option<&'a Renderer<'a>>,
}

const TEXT: &[Param] = &[Param::Text];
const TEXT_AND_LIST: &[Param] = &[Param::Text, Param::Of(&STRINGS)];
const TWO_TEXTS: &[Param] = &[Param::Text, Param::Text];

impl Functions for TemplateFunctions<'_> {
    fn function_signature(&self, name: &str) -> Option<Signature> {
        Some(match name {
            "toUpper" | "toLower" | "title" | "trimSpace" | "safeHtml" | "safeUrl"
            | "urlUnescape" | "routeLabels" | "base64encode" | "base64decode" => {
                Signature::with_fixed_params(TEXT)
            }
            "join" => Signature::with_fixed_params(TEXT_AND_LIST),
            "match" | "toDate" | "mustToDate" => Signature::with_fixed_params(TWO_TEXTS),
            "reReplaceAll" => {
                Signature::with_fixed_params(&[Param::Text, Param::Text, Param::Text])
            }
            "stringSlice" => Signature::with_variadic_params(TEXT),
            "date" | "tz" => Signature::with_fixed_params(&[Param::Text, Param::Time]),
            "since" => Signature::with_fixed_params(&[Param::Time]),
            "now" => Signature::with_fixed_params(&[]),
            "humanizeDuration" | "toJson" => Signature::with_fixed_params(&[Param::Any]),
            "list" | "dict" => Signature::with_variadic_params(&[Param::Any]),
            "append" => Signature::with_variadic_params(&[Param::Any, Param::Any]),
            _ => return None,
        })
    }

    fn call_function(&self, name: &str, arguments: &[Value], _: &Budget) -> Result<Value, String> {
        let text = |index: usize| {
            arguments
                .get(index)
                .and_then(Value::as_text)
                .unwrap_or_default()
        };
        let time = |index: usize| match arguments.get(index) {
            Some(Value::Time(time)) => time.clone(),
            _ => Time::ZERO,
        };
        let regex = |pattern: &str| match self.renderer {
            Some(renderer) => renderer.cached_regex(pattern),
            None => regexp::compile_unanchored(pattern).map_err(|error| error.0),
        };

        Ok(match name {
            "toUpper" => golang::uppercase_like_go(text(0)).into(),
            "toLower" => golang::lowercase_like_go(text(0)).into(),
            "title" => golang::to_title_case(text(0), true).into(),
            "trimSpace" => text(0).trim().into(),
            "join" => {
                let words = arguments
                    .get(1)
                    .and_then(Value::as_list_items)
                    .unwrap_or_default();
                words
                    .iter()
                    .filter_map(Value::as_text)
                    .collect::<Vec<_>>()
                    .join(text(0))
                    .into()
            }
            "match" => Value::Bool(regex(text(0))?.is_match(text(1))),
            "reReplaceAll" => {
                regexp::replace_all_regex_matches(&regex(text(0))?, text(2), text(1)).into()
            }
            "safeHtml" => Value::Markup(Markup::Html, text(0).into()),
            "safeUrl" => Value::Markup(Markup::Url, text(0).into()),
            "urlUnescape" => golang::query_unescape(text(0))?.into(),
            "stringSlice" => {
                Value::new_string_list(&STRINGS, arguments.iter().filter_map(Value::as_text))
            }
            // The route labels in the data are already rendered.
            "routeLabels" => {
                let labels = self
                    .renderer
                    .and_then(|renderer| renderer.data.get_struct_field("RouteLabels"));
                labels
                    .and_then(Value::as_map_entries)
                    .and_then(|labels| labels.get(text(0)))
                    .cloned()
                    .unwrap_or_else(|| "".into())
            }
            "date" => time(1).format(text(0)).into(),
            "tz" => Value::Time(time(1).in_zone(text(0))?),
            "now" => Value::Time(Time::from_ms(self.now_ms).in_location(Location::local())),
            "since" => Value::Duration(Time::from_ms(self.now_ms).nanos_since(&time(0))),
            "toDate" => Value::Time(Time::parse(text(0), text(1)).unwrap_or(Time::ZERO)),
            "mustToDate" => Value::Time(Time::parse(text(0), text(1))?),
            "humanizeDuration" => humanize::humanize_duration(humanize::template_value_to_float(
                arguments.first().unwrap_or(&Value::Nil),
            )?)
            .into(),
            "toJson" => {
                golang::encode_go_value_as_json(arguments.first().unwrap_or(&Value::Nil))?.into()
            }
            "base64encode" => URL_SAFE.encode(text(0)).into(),
            "base64decode" => golang::base64_url_decode(text(0))?.into(),
            "list" => Value::new_untyped_list(arguments.to_vec()),
            "append" => {
                let (list, more) = match arguments {
                    [Value::List(list), more @ ..] => (list.items.as_slice(), more),
                    [Value::Nil, more @ ..] => (&[][..], more),
                    _ => return Err("append requires a list".into()),
                };
                Value::new_untyped_list([list, more].concat())
            }
            "dict" => {
                if !arguments.len().is_multiple_of(2) {
                    return Err("dict requires an even number of arguments".into());
                }
                let pair = |pair: &[Value]| match pair {
                    [Value::Text(key), value] => Ok((key.to_string(), value.clone())),
                    _ => Err("dict keys must be strings".to_owned()),
                };
                Value::new_untyped_map(arguments.chunks(2).map(pair).collect::<Result<_, _>>()?)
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
    use crate::template_data::TemplateData;

    fn render_test_template(text: &str, html: bool) -> Result<String, String> {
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
            is_from_rule: false,
            generator_url: "http://p/graph".into(),
        };
        let alerts = [
            alert(&[("alertname", "A"), ("job", "j"), ("i", "1")], i64::MAX),
            alert(
                &[("alertname", "A"), ("job", "j"), ("i", "2")],
                1_766_080_514_000,
            ),
        ];

        let data = TemplateData {
            receiver: "web.ops",
            group_labels: &Labels::from_pairs([("alertname", "A")]).unwrap(),
            route_labels: &BTreeMap::from([("team".to_owned(), "x".to_owned())]),
            reason: "first notification",
            external_url: "http://am",
            region: "",
            alerts: &alerts,
            now: 1_766_080_600_000,
            since: 1_766_080_600_000,
            previous_message_id: "",
        };

        let templates = NotificationTemplates::new([(
            "/etc/own.tmpl",
            r#"file{{ define "own" }}own {{ .Status }}{{ end }}"#,
        )])
        .unwrap();
        let renderer = templates.new_renderer(data.to_template_value(vec![]), 1_766_080_600_000);
        if html {
            renderer.render_html(text)
        } else {
            renderer.render_text(text)
        }
    }

    #[test]
    fn template_data_and_functions_match_alertmanager_docs() {
        for (text, expected) in [
            (r#"{{ template "__subject" . }}"#, "[FIRING:1] A (j)"),
            (
                r#"{{ template "__alertmanagerURL" . }}"#,
                "http://am/incident?time=1766080513&alerts=2&differ=i&label=alertname%3DA&label=i%3D1&label=job%3Dj",
            ),
            (
                r#"{{ template "isobar.alerts_link" . }}"#,
                r"http://am/alerts?receiver=web%5C.ops",
            ),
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
            (
                r#"{{ (index .Alerts 0).StartsAt | tz "Europe/Berlin" | date "15:04 MST" }}"#,
                "18:55 CET",
            ),
            (
                r#"{{ since (index .Alerts 0).StartsAt | humanizeDuration }}"#,
                "1m 27s",
            ),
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
            (
                r#"{{ template "own.tmpl" }} {{ toUpper "ß" }} {{ append nil 1 }}"#,
                "file ß [1]",
            ),
        ] {
            assert_eq!(
                render_test_template(text, false).as_deref(),
                Ok(expected),
                "{text}"
            );
        }
        assert!(
            render_test_template(r#"{{ dict "a" }}"#, false)
                .unwrap_err()
                .contains("even number")
        );
    }

    #[test]
    fn every_default_template_renders() {
        let templates = NotificationTemplates::new([]).unwrap();
        let names: Vec<String> = templates
            .0
            .template_names()
            .filter(|name| name.contains(".default."))
            .map(str::to_owned)
            .collect();
        assert!(names.len() > 50, "{names:?}");
        for name in names {
            // `pagerduty.default.instances` takes a list of alerts as its data.
            let data = if name == "pagerduty.default.instances" {
                ".Alerts.Firing"
            } else {
                "."
            };
            for html in [false, true] {
                let text =
                    render_test_template(&format!("{{{{ template {name:?} {data} }}}}"), html);
                assert!(text.is_ok(), "{name}: {text:?}");
            }
        }

        let mail = render_test_template(r#"{{ template "email.default.html" . }}"#, true).unwrap();
        assert!(
            mail.contains("it&#39;s &lt;bad&gt;") && mail.contains(r#"<a href="http://p/graph">"#),
            "{mail}"
        );
        assert!(
            mail.contains("&amp;label=alertname%3DA"),
            "the link is escaped once: {mail}"
        );
        assert_eq!(
            render_test_template("free < 10%", true).unwrap(),
            "free &lt; 10%"
        );

        let list = render_test_template(
            r#"{{ template "__text_alert_list" .Alerts.Firing }}"#,
            false,
        )
        .unwrap();
        assert_eq!(
            list,
            "Labels:\n - alertname = A\n - i = 1\n - job = j\nAnnotations:\n - summary = it's <bad>\nSource: http://p/graph\n"
        );
    }

    #[test]
    fn rendered_payload_strings_are_parsed_as_yaml() {
        let templates = NotificationTemplates::new([]).unwrap();
        let renderer = templates.new_renderer(Value::Nil, 0);
        let payload = golang::yaml::parse_yaml_document(
            r#"{a: '{{ printf "1.50" }}', '{{ print "k" }}': ['{x: z, 1: omitted}', '[a] b'], n: 3}"#,
        )
        .unwrap();
        let rendered = renderer
            .render_nested_templates(&payload.to_value())
            .unwrap();
        assert_eq!(
            golang::encode_go_value_as_json(&rendered).unwrap(),
            r#"{"a":1.5,"k":[{"x":"z"},"[a] b"],"n":3}"#
        );
    }
}
