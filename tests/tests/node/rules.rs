//! Tests of the commands `isobar check rules` and `isobar test rules`.

use std::process::Command;

use anyhow::{Result, ensure};
use testkit::node::binary_path;
use tests::receivers::rule_file_with_threshold_alert;

#[test]
fn check_rules_and_test_rules_commands_report_their_results() -> Result<()> {
    let dir = tempfile::tempdir()?;
    std::fs::write(
        dir.path().join("rules.yml"),
        rule_file_with_threshold_alert(41),
    )?;
    let tests = "
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
- alert_rule_test:
  - eval_time: 5m
    alertname: High
    exp_alerts: [{exp_labels: {job: deep, severity: page}, exp_annotations: {summary: 'answer of deep is 42 <!channel>'}}]
  promql_expr_test:
  - {expr: answer, eval_time: 5m, exp_samples: [{labels: 'answer{job=\"deep\"}', value: VALUE}]}
";

    let run = |args: &[&str]| -> Result<(Option<i32>, String)> {
        let output = Command::new(binary_path())
            .args(args)
            .current_dir(dir.path())
            .output()?;
        let text = [output.stdout, output.stderr].concat();
        Ok((
            output.status.code(),
            String::from_utf8_lossy(&text).into_owned(),
        ))
    };
    let check_result = run(&["check", "rules", "rules.yml"])?;
    ensure!(
        check_result
            == (
                Some(0),
                "Checking rules.yml\n  SUCCESS: 2 rules found\n\n".into()
            ),
        "{check_result:?}"
    );

    for (value, code, part) in [
        ("42", 0, "  SUCCESS"),
        ("43", 1, "got: {__name__=\"answer\", job=\"deep\"} 4.2E+01"),
    ] {
        std::fs::write(dir.path().join("tests.yml"), tests.replace("VALUE", value))?;
        let (found, text) = run(&["test", "rules", "tests.yml"])?;
        ensure!(found == Some(code) && text.contains(part), "{text}");
    }
    Ok(())
}
