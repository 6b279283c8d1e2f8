//! `isobar check metrics`: lints an exposition on standard input, with promtool's messages and exit
//! codes.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Read as _;
use std::process::ExitCode;

use clap::Parser;
use model::MetricKind;

use super::LINT_EXIT_CODE;
use super::families::{self, Family};

/// The units known to the metric name linter. Each entry is a base unit, followed by the units that
/// it should replace.
const UNITS: [&str; 10] = [
    "amperes",
    "bytes bits",
    "celsius fahrenheit rankine",
    "grams pounds ounces",
    "joules calories",
    "kelvin kelvins",
    "meters inches yards miles",
    "metres",
    "seconds minutes hours days weeks",
    "volts",
];
const UNIT_PREFIXES: &str =
    "pico nano micro milli centi deci deca hecto kilo kibi mega mibi giga gibi tera tebi peta pebi";
const UNIT_ABBREVIATIONS: &str = "s ms us ns sec b kb mb gb tb pb m h d";

/// Lint the metrics on standard input, for example: curl -s localhost:9100/metrics | isobar check
/// metrics
#[derive(Parser, Debug)]
#[command(name = "isobar check metrics", disable_version_flag = true)]
struct Options {
    /// Print the cardinality of each metric.
    #[arg(long)]
    extended: bool,
    /// Lint checks to apply.
    #[arg(long, default_value = "all", value_parser = ["all", "none"])]
    lint: String,
}

#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
pub(super) fn run_check_metrics(args: Vec<String>) -> ExitCode {
    let options: Options = match crate::parse_command_args("isobar check metrics", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    let should_lint = options.lint != "none";
    if !should_lint && !options.extended {
        eprintln!("error: at least one of --extended or linting must be enabled");
        return ExitCode::FAILURE;
    }

    let mut text = Vec::new();
    let read = std::io::stdin()
        .read_to_end(&mut text)
        .map_err(|error| error.to_string());
    let families = match read.and_then(|_| families::parse_metric_families(&text)) {
        Ok(families) => families,
        Err(error) => {
            eprintln!(
                "error while {}: {error}",
                if should_lint {
                    "linting"
                } else {
                    "parsing text to metric families"
                }
            );
            return ExitCode::FAILURE;
        }
    };

    let report = if should_lint {
        lint_metric_families(&families)
    } else {
        String::new()
    };
    eprint!("{report}");
    if options.extended {
        print!("{}", render_cardinality_table(&families));
    }
    if report.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(LINT_EXIT_CODE)
    }
}

/// Returns the lint report, with one line per problem.
fn lint_metric_families(families: &BTreeMap<String, Family>) -> String {
    let mut report = String::new();
    for (name, family) in families {
        let mut problems = find_metric_family_lint_problems(name, family);
        problems.sort();
        report.extend(problems.iter().map(|problem| format!("{name} {problem}\n")));
    }
    report
}

fn find_metric_family_lint_problems(name: &str, family: &Family) -> Vec<String> {
    let kind = family.kind.unwrap_or_default();
    let is_typed = kind != MetricKind::Unknown;
    let [is_counter, is_histogram, is_summary] = [
        MetricKind::Counter,
        MetricKind::Histogram,
        MetricKind::Summary,
    ]
    .map(|candidate| kind == candidate);
    let lowercase = name.to_lowercase();
    let has_word = |word: &str| lowercase.split('_').skip(1).any(|part| part == word);
    let mut problems = Vec::new();
    let mut report_if =
        |is_problem: bool, text: &str| problems.extend(is_problem.then(|| text.to_owned()));

    report_if(!family.has_help, "no help text");
    report_if(name.contains(':'), "metric names should not contain ':'");
    report_if(
        is_camel_case(name),
        "metric names should be written in 'snake_case' not 'camelCase'",
    );
    report_if(
        is_typed && has_word(kind.as_str()),
        &format!("metric name should not include type '{}'", kind.as_str()),
    );
    report_if(
        is_counter && !name.ends_with("_total"),
        "counter metrics should have \"_total\" suffix",
    );

    for (suffix, is_allowed, other_types) in [
        ("_total", is_counter, "non-counter"),
        ("_bucket", is_histogram, "non-histogram"),
        (
            "_count",
            is_histogram || is_summary,
            "non-histogram and non-summary",
        ),
        (
            "_sum",
            is_histogram || is_summary,
            "non-histogram and non-summary",
        ),
    ] {
        report_if(
            is_typed && !is_allowed && name.ends_with(suffix),
            &format!("{other_types} metrics should not have {suffix:?} suffix"),
        );
    }

    if let Some((unit, base)) = name
        .split('_')
        .find_map(|word| Some((word, find_base_unit_for_metric_name_word(word)?)))
    {
        report_if(
            unit != base,
            &format!("use base unit {base:?} instead of {unit:?}"),
        );
    }
    for abbreviation in UNIT_ABBREVIATIONS.split(' ') {
        report_if(
            has_word(abbreviation),
            "metric names should not contain abbreviated units",
        );
    }

    for (labels, count) in &family.label_set_counts {
        for repetition in 0..*count {
            report_if(repetition > 0, "metric not unique");
            for (label, _) in labels {
                report_if(
                    is_camel_case(label),
                    "label names should be written in 'snake_case' not 'camelCase'",
                );
                report_if(
                    is_typed && label == "le",
                    "non-histogram metrics should not have \"le\" label",
                );
                report_if(
                    is_typed && label == "quantile",
                    "non-summary metrics should not have \"quantile\" label",
                );
            }
        }
    }
    problems
}

fn is_camel_case(name: &str) -> bool {
    name.as_bytes()
        .windows(2)
        .any(|pair| pair[0].is_ascii_lowercase() && pair[1].is_ascii_uppercase())
}

fn find_base_unit_for_metric_name_word(word: &str) -> Option<&'static str> {
    let unit = UNIT_PREFIXES
        .split(' ')
        .find_map(|prefix| word.strip_prefix(prefix))
        .unwrap_or(word);
    UNITS
        .iter()
        .find(|units| units.split(' ').any(|known| known == unit))?
        .split(' ')
        .next()
}

/// Renders the cardinality table of `--extended`, largest family first.
fn render_cardinality_table(families: &BTreeMap<String, Family>) -> String {
    let total: usize = families.values().map(|family| family.sample_count).sum();
    let mut sorted: Vec<_> = families.iter().collect();
    sorted.sort_by_key(|(_, family)| std::cmp::Reverse(family.sample_count));

    let mut rows = vec![["Metric", "Cardinality", "Percentage"].map(String::from)];
    for (
        name,
        Family {
            sample_count: series,
            ..
        },
    ) in sorted
    {
        rows.push([
            name.clone(),
            series.to_string(),
            format!("{:.2}%", *series as f64 / total as f64 * 100.0),
        ]);
    }
    rows.push(["Total".into(), total.to_string(), "100%".into()]);

    let widths = [0, 1, 2].map(|column| {
        rows.iter()
            .map(|row| row[column].chars().count() + 4)
            .max()
            .unwrap_or(0)
    });
    let mut table = String::new();
    for row in &rows {
        for (cell, width) in row.iter().zip(widths) {
            let _ = write!(table, "{cell:width$}");
        }
        table.push('\n');
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histograms_and_summaries_are_one_family_each() {
        let text = "# HELP a_seconds A.\n# TYPE a_seconds histogram\na_seconds_bucket{le=\"1\"} 1\n\
            a_seconds_bucket{le=\"+Inf\"} 1\na_seconds_sum 1\na_seconds_count 1\n\
            # HELP b B.\n# TYPE b summary\nb{quantile=\"0.5\"} 1\n# TYPE without_samples counter\n";
        let families = families::parse_metric_families(text.as_bytes()).unwrap();
        assert_eq!(lint_metric_families(&families), "");
        let table = render_cardinality_table(&families);
        let rows: Vec<&str> = table.lines().map(str::trim_end).collect();
        assert_eq!(
            rows[1..],
            [
                "a_seconds    4              80.00%",
                "b            1              20.00%",
                "Total        5              100%"
            ]
        );
    }

    #[test]
    fn lint_problems_are_sorted_by_metric_name_and_message() {
        let text = "# TYPE z_counter_ms counter\nz_counter_ms{podName=\"a\",le=\"1\"} 1\n# HELP a_kilobits A.\na_kilobits 1\na_kilobits 2\n";
        let expected = "a_kilobits metric not unique\n\
            a_kilobits use base unit \"bytes\" instead of \"kilobits\"\n\
            z_counter_ms counter metrics should have \"_total\" suffix\n\
            z_counter_ms label names should be written in 'snake_case' not 'camelCase'\n\
            z_counter_ms metric name should not include type 'counter'\n\
            z_counter_ms metric names should not contain abbreviated units\n\
            z_counter_ms no help text\n\
            z_counter_ms non-histogram metrics should not have \"le\" label\n";
        assert_eq!(
            lint_metric_families(&families::parse_metric_families(text.as_bytes()).unwrap()),
            expected
        );
    }

    #[test]
    fn metrics_exposition_parse_errors_include_line_number() {
        for (text, expected) in [
            ("a 1\n# TYPE a gauge\n", "line 2: second TYPE line"),
            ("# HELP a b\n\n# HELP a c\n", "line 3: second HELP line"),
            (
                "# TYPE a histogram\na_bucket{le=\"x\"} 1\n",
                "line 2: expected float as value for 'le' label",
            ),
            (
                "a 1\nb{c=\"1\",c=\"2\"} 1\n",
                "line 2: label name \"c\" appears twice",
            ),
            ("a 1\nb x\n", "line 2: "),
            ("a 1\nb 1", "line 2: unexpected end of input stream"),
        ] {
            let error = families::parse_metric_families(text.as_bytes()).unwrap_err();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }
}
