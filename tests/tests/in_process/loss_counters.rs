//! Every counter of dropped, failed or rejected things has a shipped alert, or a reason in
//! `loss_counters.txt` why it needs none.
//!
//! The counters are those in the metrics reference, which `end_to_end.rs` compares with a node.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;

const REFERENCE: &str = include_str!("../../../docs/reference/metrics.md");
const RULES: &str = include_str!("../../../deploy/helm/isobar/rules/isobar.yml");
const EXEMPTIONS: &str = include_str!("loss_counters.txt");

/// Matches the name or the description of a counter that may count a loss.
const LOSS: &str = "(?i)drop|fail|reject|refus|denied|blocked|lost|loss|discard|\
    ignor|skip|miss(ed|ing)|error|invalid|corrupt|damage|exceed|too.late|withheld|panic|timeout|\
    delet|(not|never) (stored|sent|created)";

/// Returns the documented counters that may count a loss.
fn loss_counters(reference: &str) -> BTreeSet<&str> {
    let loss = Regex::new(LOSS).expect("the pattern is valid");
    let rows = reference.lines().filter_map(|row| row.strip_prefix("| `"));
    rows.filter(|row| loss.is_match(row))
        .filter_map(|row| Some(row.split_once("` | counter |")?.0))
        .collect()
}

/// Returns the words in the expressions of the shipped alerts.
fn words_in_alert_expressions() -> BTreeSet<&'static str> {
    // An expression continues on the lines that are indented more than its key.
    let pattern = Regex::new(r"(?m)^    expr: .*(\n     .*)*").expect("the pattern is valid");
    let expressions = pattern.find_iter(RULES).map(|found| found.as_str());
    expressions
        .flat_map(|expr| expr.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'))
        .collect()
}

/// Returns each exempt counter with the comment above its paragraph.
fn exemptions() -> BTreeMap<&'static str, String> {
    let mut exempt = BTreeMap::new();
    for paragraph in EXEMPTIONS.split("\n\n") {
        let (reason, names): (Vec<&str>, Vec<&str>) =
            paragraph.lines().partition(|line| line.starts_with('#'));
        exempt.extend(names.into_iter().map(|name| (name, reason.concat())));
    }
    exempt
}

fn unwatched_counters(reference: &str) -> Vec<&str> {
    let (alerted, exempt) = (words_in_alert_expressions(), exemptions());
    let counters = loss_counters(reference).into_iter();
    counters
        .filter(|name| !alerted.contains(name) && !exempt.contains_key(name))
        .collect()
}

#[test]
fn every_counter_of_lost_data_has_an_alert_or_a_reason() {
    let unwatched = unwatched_counters(REFERENCE);
    assert!(
        unwatched.is_empty(),
        "add an alert to deploy/rules/isobar.yml, or a reason to tests/tests/in_process/loss_counters.txt: {unwatched:#?}"
    );

    let new_counters = "| `isobar_a_dropped_total` | counter | Things |\n\
        | `isobar_b_total` | counter | Samples that were not stored |\n\
        | `isobar_c_total` | counter | Samples stored |";
    assert_eq!(
        unwatched_counters(new_counters),
        ["isobar_a_dropped_total", "isobar_b_total"]
    );
}

#[test]
fn exemptions_have_reasons_and_name_existing_counters_and_alerts() {
    let alerted = words_in_alert_expressions();
    let alert_name = Regex::new("Isobar[A-Z][A-Za-z]+").unwrap();
    let mut mistakes = Vec::new();
    for (name, reason) in exemptions() {
        if reason.is_empty() {
            mistakes.push(format!("{name} has no reason"));
        }
        if !REFERENCE.contains(&format!("| `{name}` | counter |")) {
            mistakes.push(format!("{name} is not a documented counter"));
        }
        if alerted.contains(name) {
            mistakes.push(format!("{name} has an alert, and needs no reason"));
        }
        for alert in alert_name.find_iter(&reason).map(|found| found.as_str()) {
            if !RULES.contains(&format!("- alert: {alert}\n")) {
                mistakes.push(format!(
                    "the reason for {name} names the unknown alert {alert}"
                ));
            }
        }
    }
    assert!(mistakes.is_empty(), "{mistakes:#?}");
}
