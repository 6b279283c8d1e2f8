//! Parses the text of a PromQL test script into commands.

use std::sync::LazyLock;

use model::time::parse_duration;
use model::{Histogram, Labels};
use promql::series::{SeriesValue, parse_start_timestamps};
use promql::{ParseOptions, parse_series_description};
use regex::Regex;

use super::nhcb;

/// A command of a test script.
pub(super) enum Command {
    Clear,
    Load(Load),
    Eval(Box<Eval>),
}

/// The labels of a series and its samples, each as timestamp, value and start timestamp (0 =
/// unknown).
pub(super) type LoadedSeries = (Labels, Vec<(i64, SeriesValue, i64)>);

/// A `load` or `load_with_nhcb` command.
pub(super) struct Load {
    pub(super) series: Vec<LoadedSeries>,
    pub(super) with_nhcb: bool,
}

impl Load {
    /// Returns the series to load. For `load_with_nhcb`, they include the native versions of
    /// classic histograms.
    pub(super) fn series_to_load(&self) -> Result<Vec<LoadedSeries>, String> {
        let mut series = self.series.clone();
        if self.with_nhcb {
            for (labels, time, histogram) in
                nhcb::convert_classic_histograms_to_native(&self.series)?
            {
                let value = SeriesValue::Histogram {
                    histogram: Box::new(histogram),
                    hint_set: false,
                };
                match series.last_mut() {
                    Some((last, samples)) if *last == labels => samples.push((time, value, 0)),
                    _ => series.push((labels, vec![(time, value, 0)])),
                }
            }
        }
        Ok(series)
    }
}

/// The message that an `expect` line matches, exactly or by regular expression.
pub(super) enum MessageMatcher {
    Exact(String),
    Pattern(Regex),
}

impl MessageMatcher {
    pub(super) fn matches(&self, text: &str) -> bool {
        match self {
            Self::Exact(exact) => exact == text,
            Self::Pattern(pattern) => pattern.is_match(text),
        }
    }

    pub(super) fn as_str(&self) -> &str {
        match self {
            Self::Exact(exact) => exact,
            Self::Pattern(pattern) => pattern.as_str(),
        }
    }
}

/// An expected series, with its values by step.
pub(super) struct ExpectedSeries {
    pub(super) labels: Labels,
    pub(super) values: Vec<SeriesValue>,
}

/// An `eval` command with its expectations.
pub(super) struct Eval {
    pub(super) line: usize,
    pub(super) expr: String,
    pub(super) is_range: bool,
    /// Evaluation time of an instant query.
    pub(super) eval_time: i64,
    /// The start, end and step in milliseconds of a range query, or of the expected range vector.
    pub(super) start: i64,
    pub(super) end: i64,
    pub(super) step: i64,
    pub(super) ordered: bool,
    pub(super) expected_errors: Option<Vec<MessageMatcher>>,
    pub(super) expects_any_warning: bool,
    pub(super) expects_any_info: bool,
    pub(super) warnings: Vec<MessageMatcher>,
    pub(super) infos: Vec<MessageMatcher>,
    pub(super) expects_no_warning: bool,
    pub(super) expects_no_info: bool,
    pub(super) scalar: Option<f64>,
    pub(super) string: Option<String>,
    pub(super) series: Vec<ExpectedSeries>,
    /// Whether the expected result is a range vector or a string. Such an instant query is not run
    /// again as a range query.
    pub(super) only_instant: bool,
}

/// Adds (or subtracts) histograms for sequences such as `{{…}}+{{…}}x3`.
fn combine_histograms(a: &Histogram, b: &Histogram, subtract: bool) -> Result<Histogram, String> {
    engine::histograms::add_or_subtract_histograms(a, b, subtract).map_err(|e| e.to_string())
}

fn parse_promqltest_series_line(line: &str) -> Result<(Labels, Vec<SeriesValue>), String> {
    let series = parse_series_description(line, &ParseOptions::ALL).map_err(|e| e.to_string())?;
    let values = series.expand_series_notation(&mut combine_histograms)?;
    Ok((series.labels, values))
}

/// Parses the commands of a script. An error includes the line number.
pub(super) fn parse_promqltest_script(text: &str) -> Result<Vec<Command>, String> {
    let lines: Vec<&str> = text
        .lines()
        .map(str::trim)
        .map(|l| if l.starts_with('#') { "" } else { l })
        .collect();
    let mut commands = Vec::new();
    let mut index = 0;

    while index < lines.len() {
        let line = lines[index];
        let keyword = line.split_whitespace().next().unwrap_or("").to_lowercase();
        let body_end = (index + 1..lines.len())
            .find(|i| lines[*i].is_empty())
            .unwrap_or(lines.len());
        let body = &lines[index + 1..body_end];
        let with_line_number = |e: String| format!("line {}: {e}", index + 1);

        if keyword.is_empty() {
            index += 1;
        } else if keyword == "clear" {
            commands.push(Command::Clear);
            index += 1;
        } else if keyword.starts_with("load") {
            commands.push(Command::Load(
                parse_promqltest_load_command(line, body).map_err(with_line_number)?,
            ));
            index = body_end;
        } else if keyword.starts_with("eval") {
            let (eval, lines_used) =
                parse_promqltest_eval_command(line, body, index + 1).map_err(with_line_number)?;
            commands.push(Command::Eval(Box::new(eval)));
            index += 1 + lines_used;
        } else {
            return Err(with_line_number(format!("invalid command {line:?}")));
        }
    }
    Ok(commands)
}

fn parse_promqltest_load_command(line: &str, body: &[&str]) -> Result<Load, String> {
    let (keyword, step) = line
        .split_once(char::is_whitespace)
        .ok_or("invalid load command")?;
    let step = parse_duration(step.trim()).map_err(|e| e.to_string())?;

    let mut series: Vec<LoadedSeries> = Vec::new();
    let mut pending_start_offsets: Option<(Labels, Vec<Option<i64>>)> = None;
    for line in body {
        if let Some(starts) = parse_start_timestamps(line, &ParseOptions::ALL) {
            let starts = starts?;
            pending_start_offsets = Some((starts.labels, starts.offsets));
            continue;
        }

        let (labels, values) = parse_promqltest_series_line(line)?;
        let offsets = match pending_start_offsets.take() {
            None => Vec::new(),
            Some((start_labels, offsets))
                if start_labels == labels && offsets.len() == values.len() =>
            {
                offsets
            }
            Some(_) => return Err(format!("@st line does not fit the line after it: {line}")),
        };

        let samples = values.into_iter().enumerate().map(|(index, value)| {
            let time = index as i64 * step;
            let start = offsets
                .get(index)
                .copied()
                .flatten()
                .map_or(0, |offset| time + offset);
            (time, value, start)
        });

        // If a `load` command lists a series twice, the last line wins.
        series.retain(|(other, _)| *other != labels);
        series.push((labels, samples.collect()));
    }
    Ok(Load {
        series,
        with_nhcb: keyword == "load_with_nhcb",
    })
}

/// Parses an `eval` command. Also returns how many lines of `body` belong to it.
fn parse_promqltest_eval_command(
    line: &str,
    body: &[&str],
    line_number: usize,
) -> Result<(Eval, usize), String> {
    static INSTANT: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r"^eval(?:_(fail|warn|ordered|info))?\s+instant\s+(?:at\s+(.+?))?\s+(.+)$")
            .expect("a valid pattern")
    });
    static RANGE: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(
            r"^eval(?:_(fail|warn|info))?\s+range\s+from\s+(.+)\s+to\s+(.+)\s+step\s+(.+?)\s+(.+)$",
        )
        .expect("a valid pattern")
    });
    let parse_time = |text: &str| parse_duration(text).map_err(|e| e.to_string());

    let mut eval = Eval {
        line: line_number,
        expr: String::new(),
        is_range: false,
        eval_time: 0,
        start: 0,
        end: 0,
        step: 0,
        ordered: false,
        expected_errors: None,
        expects_any_warning: false,
        expects_any_info: false,
        warnings: Vec::new(),
        infos: Vec::new(),
        expects_no_warning: false,
        expects_no_info: false,
        scalar: None,
        string: None,
        series: Vec::new(),
        only_instant: false,
    };

    let suffix;
    if let Some(parts) = INSTANT.captures(line) {
        suffix = parts.get(1).map(|m| m.as_str().to_owned());
        eval.eval_time = parse_time(parts.get(2).map_or("", |m| m.as_str()))?;
        eval.expr = parts[3].to_owned();
        (eval.start, eval.end) = (eval.eval_time, eval.eval_time);
    } else if let Some(parts) = RANGE.captures(line) {
        suffix = parts.get(1).map(|m| m.as_str().to_owned());
        eval.is_range = true;
        (eval.start, eval.end, eval.step) = (
            parse_time(&parts[2])?,
            parse_time(&parts[3])?,
            parse_time(&parts[4])?,
        );
        eval.expr = parts[5].to_owned();
    } else {
        return Err(format!("invalid evaluation command {line:?}"));
    }

    match suffix.as_deref() {
        Some("ordered") => eval.ordered = true,
        Some("fail") => eval.expected_errors = Some(Vec::new()),
        Some("warn") => eval.expects_any_warning = true,
        Some("info") => eval.expects_any_info = true,
        _ => {}
    }

    for (index, line) in body.iter().enumerate() {
        if parse_promqltest_expect_line(&mut eval, line)? {
            continue;
        }
        if let Some(value) = parse_expected_scalar_line(line) {
            eval.scalar = Some(value);
            return Ok((eval, index + 1));
        }

        let (labels, values) = parse_promqltest_series_line(line)?;
        if values.len() > 1 && !eval.is_range && !eval.only_instant {
            return Err(format!(
                "more than one value in an instant evaluation: {line}"
            ));
        }
        eval.series.push(ExpectedSeries { labels, values });
    }
    Ok((eval, body.len()))
}

/// Parses a line that contains only a number, which is the expected scalar.
fn parse_expected_scalar_line(line: &str) -> Option<f64> {
    model::number::parse_int_with_base_prefix(line)
        .map(|n| n as f64)
        .or_else(|| model::number::parse_float(line).ok())
}

/// Applies an `expect…` line to `eval`. Returns false if the line is not an expectation.
fn parse_promqltest_expect_line(eval: &mut Eval, line: &str) -> Result<bool, String> {
    if let Some(message) = line.strip_prefix("expected_fail_message") {
        eval.expected_errors
            .get_or_insert_default()
            .push(MessageMatcher::Exact(message.trim().to_owned()));
        return Ok(true);
    }

    if let Some(pattern) = line.strip_prefix("expected_fail_regexp") {
        let pattern = Regex::new(pattern.trim()).map_err(|e| e.to_string())?;
        eval.expected_errors
            .get_or_insert_default()
            .push(MessageMatcher::Pattern(pattern));
        return Ok(true);
    }

    if let Some(rest) = line.strip_prefix("expect range vector") {
        let words: Vec<&str> = rest.split_whitespace().collect();
        let ["from", from, "to", to, "step", step] = words[..] else {
            return Err(format!("invalid range vector definition {line:?}"));
        };
        let parse_time = |text: &str| parse_duration(text).map_err(|e| e.to_string());
        (eval.start, eval.end, eval.step) = (parse_time(from)?, parse_time(to)?, parse_time(step)?);
        eval.eval_time = eval.end;
        eval.only_instant = true;
        return Ok(true);
    }

    if let Some(text) = line.strip_prefix("expect string ") {
        let ast = promql::parse(text, &ParseOptions::ALL).map_err(|e| e.to_string())?;
        let promql::ExprKind::String(text) = ast.kind else {
            return Err("expected a string literal".into());
        };
        eval.string = Some(text);
        eval.only_instant = true;
        return Ok(true);
    }

    let mut words = line.splitn(2, char::is_whitespace);
    if words.next() != Some("expect") {
        return Ok(false);
    }

    let rest = words.next().unwrap_or("").trim();
    let (kind, rest) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    let rest = rest.trim();
    let matcher = if let Some(message) = rest.strip_prefix("msg:") {
        MessageMatcher::Exact(message.trim().to_owned())
    } else {
        let pattern = rest.strip_prefix("regex:").map_or("^.*$", str::trim);
        MessageMatcher::Pattern(Regex::new(pattern).map_err(|e| e.to_string())?)
    };

    match kind {
        "ordered" => eval.ordered = true,
        "fail" => eval.expected_errors.get_or_insert_default().push(matcher),
        "warn" => eval.warnings.push(matcher),
        "info" => eval.infos.push(matcher),
        "no_warn" => eval.expects_no_warning = true,
        "no_info" => eval.expects_no_info = true,
        _ => return Err(format!("invalid expect statement {line:?}")),
    }
    Ok(true)
}
