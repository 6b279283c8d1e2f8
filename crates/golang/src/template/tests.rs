//! Tests that template results match Go's, and that the limits stop templates that would not
//! terminate.

mod differential;
mod generate;

use std::collections::BTreeMap;

use super::*;
use crate::value::{MAX_NESTING, Markup};
use crate::{STRING_MAP, Time};

struct TestFunctions;

impl Functions for TestFunctions {
    fn function_signature(&self, name: &str) -> Option<Signature> {
        match name {
            "up" | "fail" | "safe" | "safeUrl" => {
                Some(Signature::with_fixed_params(&[Param::Text]))
            }
            "list" => Some(Signature::with_variadic_params(&[Param::Any])),
            "tz" => Some(Signature::with_fixed_params(&[Param::Text, Param::Time])),
            "toDate" => Some(Signature::with_fixed_params(&[Param::Text, Param::Text])),
            _ => None,
        }
    }

    fn call_function(&self, name: &str, arguments: &[Value], _: &Budget) -> Result<Value, String> {
        let text = arguments
            .first()
            .and_then(Value::as_text)
            .unwrap_or_default();
        match name {
            "up" => Ok(crate::uppercase_like_go(text).into()),
            "safeUrl" => Ok(Value::Markup(Markup::Url, text.into())),
            "tz" if let Value::Time(time) = &arguments[1] => time.in_zone(text).map(Value::Time),
            "toDate" => Time::parse(text, arguments[1].as_text().unwrap()).map(Value::Time),
            "safe" => Ok(Value::Markup(Markup::Html, text.into())),
            "list" => Ok(Value::new_untyped_list(arguments.to_vec())),
            _ => Err(format!("no {text}")),
        }
    }
}

static KV: Kind = Kind {
    name: "main.KV",
    underlying: "map[string]string",
    methods: &[
        ("Size", &[], |kv, _| {
            Ok(Value::Int(
                kv.as_map_entries().map_or(0, BTreeMap::len) as i64
            ))
        }),
        ("Without", &[Param::Text], |kv, args| {
            let mut entries = kv.as_map_entries().cloned().unwrap_or_default();
            entries.remove(args[0].as_text().unwrap_or_default());
            Ok(Value::new_map(&KV, entries))
        }),
    ],
    string_method: None,
    has_string_elements: true,
};
static ITEMS: Kind = Kind {
    name: "main.Items",
    underlying: "[]main.Item",
    methods: &[("Last", &[], |items, _| {
        let last = items.as_list_items().and_then(<[Value]>::last).cloned();
        Ok(Value::new_list(&SOME_ITEMS, last.into_iter().collect()))
    })],
    string_method: None,
    has_string_elements: false,
};
static SOME_ITEMS: Kind = Kind::new_type_without_methods("[]main.Item", false);
static ITEM: Kind = Kind::new_type_without_methods("main.Item", false);
static DATA: Kind = Kind::new_type_without_methods("*main.Data", false);

/// Returns the same data that `tests/oracle/main.go` passes to its templates.
fn example_template_data() -> Value {
    let item = |name: &str, value: f64| {
        Value::new_struct(
            &ITEM,
            vec![
                ("Name", "Name", name.into()),
                ("Value", "Value", Value::Float(value)),
            ],
        )
    };
    let any = Value::new_untyped_list(vec![Value::Int(1), "s".into()]);
    let fields = vec![
        ("Name", "web".into()),
        (
            "Labels",
            Value::new_string_map(&KV, [("job", "api"), ("a", "<b>")]),
        ),
        ("Plain", Value::new_string_map(&STRING_MAP, [("x", "1")])),
        (
            "Items",
            Value::new_list(&ITEMS, vec![item("one", 1.0), item("two", 2.5)]),
        ),
        ("N", Value::Int(3)),
        ("F", Value::Float(1_234_567.0)),
        ("At", Value::Time(Time::from_ms(1_766_080_513_120))),
        ("For", Value::Duration(90_000_000_000)),
        (
            "Any",
            Value::new_untyped_map([("k".to_owned(), any)].into()),
        ),
        ("Bad", r#""><script>alert('x')</script> a+b&c"#.into()),
    ];
    Value::new_struct(
        &DATA,
        fields
            .into_iter()
            .map(|(name, value)| (name, name, value))
            .collect(),
    )
}

fn execute_template_with_test_data(text: &str, mode: Mode) -> (String, Result<(), TemplateError>) {
    let budget = Budget::new(Limits {
        steps: 1_000_000,
        output: 100_000,
    });
    Templates::default().parse_and_execute(
        "t",
        text,
        &example_template_data(),
        &TestFunctions,
        mode,
        &budget,
    )
}

fn render_template(text: &str, mode: Mode) -> Result<String, String> {
    let (out, result) = execute_template_with_test_data(text, mode);
    result.map(|()| out).map_err(|error| error.0)
}

#[test]
fn template_output_matches_results_recorded_from_go() {
    let cases = include_str!("../../tests/oracle/cases.txt");
    let mut mismatches = Vec::new();
    let mut count = 0;

    for case in cases.split("=== ").skip(1) {
        let (mode, rest) = case.split_once('\n').unwrap();
        let (text, rest) = rest.split_once("\n--- ").unwrap();
        let (outcome, expected) = rest.split_once('\n').unwrap();
        let expected = expected.strip_suffix('\n').unwrap();
        let expected = if outcome == "ok" {
            Ok(expected.to_owned())
        } else {
            Err(expected.to_owned())
        };

        let got = render_template(
            text,
            if mode == "html" {
                Mode::Html
            } else {
                Mode::Text
            },
        );
        count += 1;
        if got != expected {
            mismatches.push(format!(
                "{text}\n  got      {got:?}\n  expected {expected:?}"
            ));
        }
    }

    assert!(count > 100, "{count}");
    assert!(
        mismatches.is_empty(),
        "{} of {count} differ:\n{}",
        mismatches.len(),
        mismatches.join("\n")
    );
}

/// Runs `test` on a stack as small as those of the server's threads.
fn run_on_small_stack(test: impl FnOnce() + Send + 'static) {
    std::thread::Builder::new()
        .stack_size(2 << 20)
        .spawn(test)
        .unwrap()
        .join()
        .unwrap();
}

#[test]
fn runaway_templates_are_stopped() {
    run_on_small_stack(|| {
        let assert_render_fails = |text: &str, expected: &str| {
            let error = render_template(text, Mode::Text).unwrap_err();
            assert!(
                error.contains(expected),
                "{}: {error}",
                &text[..text.len().min(80)]
            );
        };

        assert_render_fails(
            r#"{{define "a"}}{{template "a" .}}{{end}}{{template "a" .}}"#,
            "exceeded maximum template depth (300)",
        );
        assert_render_fails(
            r#"{{define "a"}}{{if .}}{{with .}}{{template "a" (print (print .))}}{{end}}{{end}}{{end}}{{template "a" 1}}"#,
            "exceeded maximum",
        );

        assert_render_fails(
            "{{range 1000000000}}{{end}}",
            "the template takes more than 1000000 steps",
        );
        assert_render_fails(
            "{{range 1000000000}}aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa{{end}}",
            "the output is longer than 100000 bytes",
        );
        assert_render_fails(
            r#"{{$x := "aaaa"}}{{range 100}}{{$x = print $x $x}}{{end}}"#,
            "the text is longer than 100000 bytes",
        );
        assert_render_fails(
            "{{$x := 1}}{{range 1000}}{{$x = list $x $x}}{{end}}",
            &format!("nest deeper than {MAX_NESTING}"),
        );
        assert_render_fails(
            "{{$x := 1}}{{range 60}}{{$x = list $x $x}}{{end}}{{$x}}",
            "longer than 100000 bytes",
        );

        assert_render_fails(&"{{if .}}".repeat(10_000), "nest deeper");
        assert_render_fails(
            &format!("{{{{{}1{}}}}}", "(".repeat(10_000), ")".repeat(10_000)),
            "nest deeper",
        );
        assert_render_fails(r#"{{printf "%1000000d" 1}}"#, "longer than 100000 bytes");
        assert_render_fails(
            r#"{{printf "%.200000e %.200000[1]f" 1.5}}"#,
            "longer than 100000 bytes",
        );

        let ranges = format!("{}{}", "{{range .}}".repeat(90), "{{end}}".repeat(90));
        assert!(
            render_template(&ranges, Mode::Html)
                .unwrap_err()
                .contains("more than 1000000 steps")
        );
        let calls: String = (0..1000)
            .map(|n| {
                format!(
                    r#"{{{{define "{n}"}}}}{{{{if .}}}}{{{{template "{}"}}}}{{{{end}}}}{{{{end}}}}"#,
                    n + 1
                )
            })
            .collect();
        assert!(
            render_template(&(calls + r#"{{template "0"}}"#), Mode::Html)
                .unwrap_err()
                .contains("maximum template depth")
        );

        let shared = r#"{{$x := "<"}}{{range 60}}{{$x = list $x $x}}{{end}}"#;
        assert!(
            render_template(shared, Mode::Escaped(str::to_owned))
                .unwrap_err()
                .contains("more than 1000000 steps")
        );
    });
}

#[test]
fn deeply_nested_templates_fit_a_small_stack() {
    run_on_small_stack(|| {
        let deep = format!("{}x{}", "{{if .}}".repeat(100), "{{end}}".repeat(100));
        let chain = format!(
            "{{{{if 0}}}}{}{{{{else}}}}x{{{{end}}}}",
            "{{else if 0}}".repeat(5_000)
        );
        for mode in [Mode::Text, Mode::Html] {
            assert_eq!(
                [
                    render_template(&deep, mode).unwrap(),
                    render_template(&chain, mode).unwrap()
                ],
                ["x", "x"]
            );
        }
        let parentheses = format!("{{{{{}1{}}}}}", "(".repeat(100), ")".repeat(100));
        assert_eq!(render_template(&parentheses, Mode::Text).unwrap(), "1");
    });
}

#[test]
fn later_nonempty_template_definition_replaces_earlier_one() {
    let mut templates = Templates::default();
    templates
        .add_templates("a.tmpl", r#"{{define "x"}}1{{end}}"#, &TestFunctions)
        .unwrap();
    templates
        .add_templates(
            "b.tmpl",
            r#"{{define "x"}}2{{end}}{{define "y"}}{{template "x"}}{{end}}"#,
            &TestFunctions,
        )
        .unwrap();
    templates
        .add_templates("c.tmpl", r#"{{define "x"}}{{end}}"#, &TestFunctions)
        .unwrap();

    let budget = Budget::new(Limits::default());
    let text = r#"{{define "y"}} {{end}}{{template "y"}}"#;
    assert_eq!(
        templates.parse_and_execute("", text, &Value::Nil, &TestFunctions, Mode::Text, &budget),
        ("2".into(), Ok(()))
    );
}

#[test]
fn only_angle_brackets_from_template_constants_stay_unescaped() {
    let mode = Mode::Escaped(|text| text.replace('<', "&lt;"));
    for (text, expected) in [
        (
            r#"<{{.Labels.a}}{{"<"}}{{$x := "<c>"}}{{$x}}"#,
            "<&lt;b><<c>",
        ),
        (
            r#"{{printf "<%s|%5s>" .Labels.a "<" | up}}"#,
            "<&lt;B>|    <>",
        ),
        (
            r#"{{range list "<c>" .Labels.a}}{{.}}{{end}}{{index (list "<d>") 0}}"#,
            "<c>&lt;b><d>",
        ),
        (
            r#"{{define "x"}}{{.}}{{end}}{{template "x" "<c>"}}{{.At.Format "<2006>"}}"#,
            "<c><2025>",
        ),
        (
            r#"{{eq .Labels.a "<b>"}} {{len "<"}} {{urlquery "<"}} {{html "<"}} {{lt "<" "="}}"#,
            "true 1 %3C &lt; true",
        ),
        // A `<` is escaped if it cannot be traced to a string constant of the template.
        (r#"{{slice (print "<" .Labels.a) 1}}"#, "&lt;b>"),
        (r#"{{printf "%c" 0xfdd0}}"#, "\u{fffd}"),
    ] {
        assert_eq!(
            render_template(text, mode).as_deref(),
            Ok(expected),
            "{text}"
        );
    }

    let forged = Value::new_string_list(&crate::STRINGS, [format!("{CONSTANT_BRACKET}!here>")]);
    let budget = Budget::new(Limits::default());
    assert_eq!(
        Templates::default()
            .parse_and_execute("", "{{.}}", &forged, &TestFunctions, mode, &budget)
            .0,
        "[\u{fffd}!here>]"
    );
}
