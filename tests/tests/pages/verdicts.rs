//! Tests the states of services, and the alerts made from them, on series as untidy as real ones.

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::node::Node;
use tests::remote_write::Series;

use super::browser::{self, Browser};
use super::catalogue::load_rows;
use super::services::write_series;

/// The times of the first sample, of the change and of the last sample, in seconds from now. The
/// alert editor always looks at the present, so the samples outlast the test.
const FIRST: i64 = -3000;
const CHANGE: i64 = -720;
const LAST: i64 = 300;
/// The times of a change within the window of the rates, and of a single outlier.
const RECENT: i64 = -120;
const SPIKE: i64 = -1110;

/// Returns the series of a line of `verdicts.txt`.
fn series_of(line: &str, job: &str, now: i64) -> Result<Series> {
    let (selector, values) = line.rsplit_once(' ').context("no value")?;
    let labels = promql::parse_metric(selector, &promql::ParseOptions::default());
    let labels = labels.map_err(|error| anyhow::anyhow!("{selector}: {error}"))?;
    let labels = labels.with_label("job", job);
    let (values, spike) = values.split_once('^').unwrap_or((values, ""));
    let (separator, change) = if values.contains(">>") {
        (">>", RECENT)
    } else {
        (">", CHANGE)
    };
    let (before, after) = values.split_once(separator).unwrap_or((values, values));

    let (mut series, mut count) = (Series::from_labels(&Vec::from_iter(labels.iter())), 1000.0);
    for second in (FIRST..=LAST).step_by(30) {
        let text = if second < change { before } else { after };
        let is_spike = second == SPIKE && !spike.is_empty();
        let text = if is_spike { spike } else { text };
        let value = match text.strip_suffix("/s") {
            Some(rate) => {
                count += 30.0 * rate.parse::<f64>()?;
                count
            }
            None if text == "-" => continue,
            None => text.parse()?,
        };
        series = series.with_float(now + second * 1000, value);
    }
    Ok(series)
}

fn preview(browser: &mut Browser, node: &Node, job: &str, choices: &str) -> Result<String> {
    let page = format!("new-alert?history=1h&job={job}&template={choices}");
    browser.open_url(&format!("http://{}/{page}", node.address))?;
    let result = "document.querySelector('.alert-preview:not([aria-busy])')?.innerText";
    browser.wait_for_js(result)?;
    Ok(serde_json::from_value(browser.eval_js(result)?)?)
}

#[test]
fn untidy_series_get_the_right_state_and_alert() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let node = Node::start(dir.path(), &[])?;
    let browser = &mut Browser::start()?;
    browser.open_url(&format!("http://{}/status", node.address))?;

    let (mut states, mut alerts) = (Vec::new(), Vec::new());
    let now = SystemClock::new().now_ms();
    for case in include_str!("verdicts.txt").split("\n\n").skip(1) {
        let mut lines = case.lines().filter(|line| !line.starts_with('#'));
        let heading = lines.next().and_then(|line| line.split_once(": "));
        let (job, expected) = heading.with_context(|| format!("no job in {case}"))?;
        states.push((job, expected));
        let mut series = Vec::new();
        for line in lines {
            match line.strip_prefix("alert ") {
                Some(alert) => alerts.push((job, alert.split_once(": ").context("no text")?)),
                None => series.push(series_of(line, job, now)?),
            }
        }
        write_series(&node, None, &series)?;
    }

    let rows = load_rows(browser, now)?;
    for (job, expected) in states {
        let own = Vec::from_iter(rows.iter().filter(|row| row["job"] == job));
        let found = Vec::from_iter(own.iter().filter_map(|row| row["state"].as_str()));
        ensure!(found.join(", ") == expected, "{job}: {own:?}");
    }
    for (job, (choices, expected)) in alerts {
        let text = preview(browser, &node, job, choices)?;
        ensure!(text.contains(expected), "{job}, {choices}: {text}");
    }
    browser.ensure_no_errors()
}
