//! `isobar query changes`: lists what changed in a period.

use std::fmt::Write as _;

use clap::Args;
use model::time::format_rfc3339;
use promql::quote::escape_for_terminal;
use serde_json::Value;

use super::client::Form;
use super::{TimeRangeFlags, format_ms_as_seconds, parse_time_or_default};

const DEFAULT_PERIOD_MS: i64 = 30 * 60_000;

#[derive(Args, Debug)]
pub(super) struct Search {
    /// PromQL expression of the signal to explain, such as that of an alert.
    #[arg(allow_hyphen_values = true)]
    expr: Option<String>,
    #[command(flatten)]
    range: TimeRangeFlags,
    /// Start of the baseline; defaults to four periods before its end.
    #[arg(long)]
    baseline_start: Option<String>,
    /// End of the baseline; defaults to the start of the period.
    #[arg(long)]
    baseline_end: Option<String>,
    /// Series to search; may be repeated. Defaults to those related to the signal, or else all.
    #[arg(long = "match")]
    selectors: Vec<String>,
    /// Selector for the series of the signal, if it has several.
    #[arg(long)]
    filter: Option<String>,
    /// Rank the values of this label instead of metrics.
    #[arg(long, value_name = "LABEL")]
    by: Option<String>,
    /// Maximum number of changes.
    #[arg(long, default_value_t = 10)]
    limit: usize,
}

impl Search {
    pub(super) fn add_parameters(&self, form: &mut Form, now_ms: i64) -> Result<(), String> {
        let TimeRangeFlags { start, end } = &self.range;
        let end = parse_time_or_default(end.as_deref(), now_ms, "end time")?;
        let start = parse_time_or_default(start.as_deref(), end - DEFAULT_PERIOD_MS, "start time")?;
        form.append_form_parameter("start", &format_ms_as_seconds(start));
        form.append_form_parameter("end", &format_ms_as_seconds(end));
        form.append_form_parameter("limit", &self.limit.to_string());
        for selector in &self.selectors {
            form.append_form_parameter("match[]", selector);
        }
        for (name, value) in [
            ("query", &self.expr),
            ("baseline_start", &self.baseline_start),
            ("baseline_end", &self.baseline_end),
            ("filter", &self.filter),
            ("by", &self.by),
        ] {
            value
                .iter()
                .for_each(|it| form.append_form_parameter(name, it));
        }
        Ok(())
    }
}

fn text(value: &Value) -> String {
    escape_for_terminal(value.as_str().unwrap_or_default())
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn time(seconds: &Value) -> String {
    format_rfc3339(seconds.as_f64().unwrap_or_default() as i64 * 1000)
}

fn label_pairs<'n>(labels: &Value, names: impl Iterator<Item = &'n str>) -> String {
    let pairs = names.filter(|name| labels[name].is_string());
    let pairs = pairs.map(|name| format!(" {}={}", escape_for_terminal(name), text(&labels[name])));
    pairs.collect()
}

fn render_change(out: &mut String, number: usize, change: &Value) {
    let labels = &change["labels"];
    let names = items(&change["where"]).iter().filter_map(Value::as_str);
    let location = label_pairs(labels, ["job"].into_iter().chain(names));
    let (measure, direction) = (text(&change["measure"]), text(&change["change"]));
    let _ = writeln!(out, "{number}. {}{location}", text(&labels["__name__"]));
    let _ = write!(out, "   {measure} {direction}");
    for (word, key) in [("from", "before"), ("to", "after")] {
        if let Some(value) = change[key].as_f64() {
            let _ = write!(out, " {word} {value}");
        }
    }
    let _ = write!(out, " at {}", time(&change["since"]));
    if !change["until"].is_null() {
        let _ = write!(out, ", until {}", time(&change["until"]));
    }
    if change["isComparedWithPeers"] == true {
        out.push_str(", compared with its peers");
    }
    let _ = writeln!(out, "\n   {}", text(&change["expr"]));
}

/// Writes the facts, each with the name of what it is about, and the sources that were missing.
fn render_facts(out: &mut String, data: &Value) {
    let facts = items(&data["facts"]);
    if !facts.is_empty() {
        out.push_str("Facts:\n");
    }
    for fact in facts {
        let place = ["region", "location", "cluster", "environment", "namespace"].into_iter();
        let mut place = label_pairs(&fact["entity"], place);
        if fact["relation"] != "own" && !data["signal"].is_null() {
            let _ = write!(place, " ({})", text(&fact["relation"]));
        }
        let _ = write!(
            out,
            "- {}{place}: {}",
            text(&fact["name"]),
            text(&fact["text"])
        );
        let start = if fact["isLasting"] == true {
            "since"
        } else {
            "at"
        };
        for (word, key) in [(start, "time"), ("until", "until")] {
            if !fact[key].is_null() {
                let _ = write!(out, " {word} {}", time(&fact[key]));
            }
        }
        out.push('\n');
    }
    for source in items(&data["searched"]["missingSources"]) {
        let (shows, metric) = (text(&source["shows"]), text(&source["metric"]));
        let _ = writeln!(out, "Not checked: {shows}, because {metric} is missing.");
    }
}

/// Renders the `data` of a response.
pub(super) fn render_changes(data: &Value) -> String {
    let mut out = String::new();
    let signal = &data["signal"];
    if !signal["since"].is_null() {
        let daily = match signal["isDaily"] == true {
            true => ", as on the previous days",
            false => "",
        };
        let _ = writeln!(
            out,
            "The signal changed at {}{daily}.",
            time(&signal["since"])
        );
    } else if let Some(slope) = signal["trend"]["perSecond"].as_f64() {
        let _ = write!(out, "The signal is a trend of {slope:+e} per second");
        let reaches = &signal["trend"]["reaches"];
        if !reaches.is_null() {
            let _ = write!(
                out,
                ", and reaches {} at {}",
                reaches["value"],
                time(&reaches["time"])
            );
        }
        out.push_str(".\n");
    } else if !signal.is_null() {
        out.push_str("The signal did not change clearly.\n");
    }
    render_facts(&mut out, data);

    let (changes, searched) = (items(&data["changes"]), &data["searched"]);
    let is_signal_unusual = signal["meetsCondition"] == true || !signal["since"].is_null();
    let _ = match (changes.is_empty(), searched["isComplete"] == true) {
        (true, true) if !items(&data["facts"]).is_empty() => {
            writeln!(out, "No other change in {} series.", searched["series"])
        }
        (true, true) if is_signal_unusual => writeln!(
            out,
            "Nothing in {} series explains the signal. Try an earlier --start, or --match.",
            searched["series"]
        ),
        (true, true) => writeln!(out, "Nothing unusual in {} series.", searched["series"]),
        (true, false) => writeln!(out, "Found no changes, but the search is incomplete."),
        (false, _) => writeln!(out, "Changes in {} series:", searched["series"]),
    };
    (changes.iter().zip(1..)).for_each(|(change, number)| render_change(&mut out, number, change));
    if let Some(count @ 1..) = data["omittedChanges"].as_u64() {
        let _ = writeln!(out, "and {count} more; see --limit");
    }
    for (change, number) in items(&data["daily"]).iter().zip(1..) {
        if number == 1 {
            out.push_str("\nAlso at this time on the previous days:\n");
        }
        render_change(&mut out, number, change);
    }

    let is_in_period = |event: &&Value| event["time"].as_f64() >= data["start"].as_f64();
    for (position, event) in items(&data["events"])
        .iter()
        .filter(is_in_period)
        .enumerate()
    {
        if position == 0 {
            out.push_str("\nEvents:\n");
        }
        let names = ["job", "instance", "pod", "version"].into_iter();
        let target = label_pairs(&event["labels"], names);
        let _ = writeln!(
            out,
            "{} {}{target}",
            time(&event["time"]),
            text(&event["type"])
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_fact_of_another_workload_has_its_relation() {
        let fact = json!({"name": "db", "entity": {"namespace": "data"}, "relation": "elsewhere",
            "text": "scaled from 1 to 0", "time": 0});
        let text = render_changes(&json!({"signal": {}, "facts": [fact]}));
        let line = "- db namespace=data (elsewhere): scaled from 1 to 0 at 1970-01-01T00:00:00Z\n";
        assert!(text.contains(line), "{text}");
    }

    #[test]
    fn an_incomplete_search_is_no_good_news() {
        let render = |is_complete| {
            render_changes(
                &json!({"changes": [], "searched": {"series": 7, "isComplete": is_complete}}),
            )
        };
        assert_eq!(render(true), "Nothing unusual in 7 series.\n");
        assert!(render(false).contains("incomplete"));
    }
}
