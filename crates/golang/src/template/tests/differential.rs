//! Compares the output and errors of generated templates with those of Go's own packages.

use std::io::{Seek as _, Write as _};
use std::process::Command;

use super::generate::Generator;
use super::{Mode, execute_template_with_test_data};

/// The oldest Go version to compare with. It includes the patch number, because patch releases of
/// Go change the HTML escaper.
const OLDEST_GO: [u32; 3] = [1, 27, 5];

fn go_command(arguments: &[&str]) -> Command {
    let mut command = Command::new("go");
    command.args(arguments).env("GOTOOLCHAIN", "local");
    // As in `scripts/install/prometheus3.sh`, so that Go compiles its standard library only once.
    command.env(
        "GOFLAGS",
        "-buildvcs=false -trimpath -gcflags=all=-dwarf=false",
    );
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/oracle"));
    command
}

fn is_recent_go_installed() -> bool {
    let output = go_command(&["env", "GOVERSION"])
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();
    let version = String::from_utf8_lossy(&output);
    version
        .split(|c: char| !c.is_ascii_digit())
        .filter_map(|part| part.parse::<u32>().ok())
        .ge(OLDEST_GO)
}

/// Executes each test template with Go's own packages, and returns its output and error message.
fn execute_test_templates_with_go(cases: &[(&str, String)]) -> Vec<(String, String)> {
    let mut input = tempfile::tempfile().unwrap();
    input
        .write_all(&serde_json::to_vec(cases).unwrap())
        .unwrap();
    input.rewind().unwrap();
    let output = go_command(&["run", "main.go"])
        .stdin(input)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Normalizes an error for comparison. Values have no static types here, so an error names the
/// actual type where Go's names `interface {}`.
fn normalize_error(error: &str) -> String {
    let error = error
        .replace("invalid value;", "wrong type for value;")
        .replace("; got interface {}", "");
    error
        .split(" in type ")
        .next()
        .unwrap_or_default()
        .to_owned()
}

#[test]
fn random_templates_produce_the_same_output_as_in_go() {
    let oldest = OLDEST_GO.map(|n| n.to_string()).join(".");
    let missing =
        (!is_recent_go_installed()).then(|| format!("Go {oldest} or newer is not installed"));
    if !testkit::has_test_prerequisites("peers", missing) {
        return;
    }

    let mut generator = Generator::new(1 + testkit::seed_offset());
    let mut cases = Vec::new();
    for _ in 0..2_000 {
        cases.extend(
            [
                generator.random_text_template(),
                generator.random_printf(),
                generator.random_time_action(),
            ]
            .map(|text| ("text", text)),
        );
        cases.push(("text", generator.random_mutated_template()));
        cases.extend(
            [
                generator.random_html_page(),
                generator.random_malformed_markup(),
            ]
            .map(|text| ("html", text)),
        );
    }

    let expected = execute_test_templates_with_go(&cases);
    assert_eq!(expected.len(), cases.len());

    let mut differences = Vec::new();
    for ((mode, text), (go_output, go_error)) in cases.iter().zip(&expected) {
        let (output, result) = execute_template_with_test_data(
            text,
            if *mode == "html" {
                Mode::Html
            } else {
                Mode::Text
            },
        );
        let error = result.err().map(|error| error.0).unwrap_or_default();
        if output != *go_output || normalize_error(&error) != normalize_error(go_error) {
            differences.push(format!(
                "{mode} {text:?}\n  here {output:?} {error}\n  Go   {go_output:?} {go_error}"
            ));
        }
    }

    differences.sort_by_key(String::len);
    let shortest = differences[..differences.len().min(40)].join("\n");
    assert!(
        differences.is_empty(),
        "{} of {} differ:\n{shortest}",
        differences.len(),
        cases.len()
    );
    let rendered = expected
        .iter()
        .filter(|(_, error)| error.is_empty())
        .count();
    assert!(
        rendered > cases.len() / 2,
        "only {rendered} templates rendered without an error"
    );
}
