//! Fuzz targets for YAML and Go templates.

use golang::yaml::{self, Version};
use golang::{Budget, Functions, Limits, Mode, Signature, Templates, Time, Value};

/// Checks that a valid YAML document round-trips through printing, and that every error has a
/// position.
pub(crate) fn fuzz_yaml(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    assert!(text.starts_with(yaml::first_yaml_document_text(text).0));
    for version in [Version::V2, Version::V3] {
        match yaml::parse_as_go_yaml_version(text, version).map(|node| node.to_flow_yaml()) {
            Ok(flow) => match yaml::parse_as_go_yaml_version(&flow, version) {
                Ok(reparsed) => assert_eq!(reparsed.to_flow_yaml(), flow, "{text:?}"),
                // Parsing the printed YAML may fail for two reasons: null keys print as empty
                // strings, and a YAML key without `?` has a limited length.
                Err(error) => assert!(
                    flow.contains("\"\": ") || flow.len() > 1024,
                    "{text:?}: {error}"
                ),
            },
            Err(error) => assert!(error.line > 0 && error.column > 0, "{text:?}"),
        }
    }
}

struct DateFunctions;

impl Functions for DateFunctions {
    fn function_signature(&self, name: &str) -> Option<Signature> {
        (name == "toDate").then_some(Signature::with_fixed_params(&[golang::Param::Text; 2]))
    }

    fn call_function(&self, _: &str, arguments: &[Value], _: &Budget) -> Result<Value, String> {
        let text = |i: usize| arguments[i].as_text().unwrap_or_default();
        Time::parse(text(0), text(1)).map(Value::Time)
    }
}

/// Checks that a Go template terminates within its limits, and that `Mode::Escaped`, which tracks
/// the `<` characters that come from the template's string constants, does not change its output.
pub(crate) fn fuzz_template(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let limits = Limits {
        steps: 20_000,
        output: 10_000,
    };
    let data = Value::new_untyped_map(
        [
            ("S", Value::new_text("<a href='x'>é")),
            (
                "L",
                Value::new_untyped_list(vec![Value::Float(1.5), Value::Nil]),
            ),
            ("T", Value::Time(Time::from_ms(1_766_080_513_120))),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .into(),
    );

    let [plain, html, tracked] =
        [Mode::Text, Mode::Html, Mode::Escaped(str::to_owned)].map(|mode| {
            Templates::default().parse_and_execute(
                "t",
                text,
                &data,
                &DateFunctions,
                mode,
                &Budget::new(limits),
            )
        });

    assert!(plain.0.len() <= limits.output && html.0.len() <= limits.output);
    // Skip the comparison if the output has U+FDD0, which `Mode::Escaped` reserves to mark a `<`
    // from a string constant.
    if plain.1.is_ok()
        && tracked.1.is_ok()
        && !plain.0.contains('\u{fdd0}')
        && !tracked.0.contains('\u{fffd}')
    {
        assert_eq!(plain.0, tracked.0, "{text:?}");
    }
}
