//! Tests that each product of the catalogue is green when healthy and red when broken, ten minutes
//! after its first sample.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::node::Node;
use tests::remote_write::Series;

use super::browser::{self, Browser};
use super::services::write_series;

const SECONDS: i64 = 600;

/// Imports `loadOverview`. A module that a test imports is not the page's instance of it, so it lacks the settings.
pub(super) const IMPORT_OVERVIEW: &str = "(async () => {
    const { data } = await (await fetch('api/v1/status/ui')).json();
    (await import('./ui/entity.js')).setEntityLabels(data.entityLabels);
    return import('./ui/services/overview.js');
  })()";

/// Returns the rows of `/services` at `end`, each with its `job`, `product`, `level`, `state` and `reason`.
pub(super) fn load_rows(browser: &mut Browser, end: i64) -> Result<Vec<Value>> {
    let rows = browser.eval_js(&format!(
        "{IMPORT_OVERVIEW}.then(async ({{ loadOverview }}) => {{
           const {{ rows, failures }} = await loadOverview({{ range: {{ start: {end}, end: {end} }} }}, {{ withAlerts: false }});
           if (failures.length) throw new Error(failures[0]);
           return rows.map(({{ job, subject, level, state, reason }}) => ({{ job, product: subject?.product.id, level, state, reason }}));
         }})"
    ))?;
    Ok(serde_json::from_value(rows)?)
}

fn series_of(selector: &str, value: &str, job: &str, end: i64) -> Result<Series> {
    let labels = promql::parse_metric(selector, &promql::ParseOptions::default());
    let labels = labels.map_err(|error| anyhow::anyhow!("{selector}: {error}"))?;
    let labels = labels.with_label("job", job).with_label("instance", "a:1");
    let (first, rate) = match value.strip_suffix("/s") {
        Some(rate) => (1000.0, rate.parse()?),
        None => (value.parse()?, 0.0),
    };
    let empty = Series::from_labels(&Vec::from_iter(labels.iter()));
    Ok((0..=SECONDS).step_by(15).fold(empty, |series, second| {
        series.with_float(
            end - (SECONDS - second) * 1000,
            first + rate * second as f64,
        )
    }))
}

/// Writes a case as the jobs `ID healthy` and `ID broken`. Returns the ID and the level of the first.
fn write_case<'c>(node: &Node, case: &'c str, end: i64) -> Result<(&'c str, &'c str)> {
    let mut lines = case.lines().filter(|line| !line.starts_with('#'));
    let product = lines.next().and_then(|it| it.strip_prefix("product "));
    let product = product.with_context(|| format!("no product in {case}"))?;
    let (id, level) = product.split_once(' ').unwrap_or((product, "good"));
    let has_source = lines.next().is_some_and(|it| it.starts_with("source "));
    ensure!(has_source, "{id} names no source");

    let mut series = Vec::new();
    for line in lines.chain(["up 1 1"]) {
        let (selector, values) = line.split_once(' ').context("no values")?;
        for (value, state) in values.split(' ').zip(["healthy", "broken"]) {
            if value != "-" {
                series.push(series_of(selector, value, &format!("{id} {state}"), end)?);
            }
        }
    }
    write_series(node, None, &series)?;
    Ok((id, level))
}

#[test]
fn every_product_is_green_when_healthy_and_red_when_broken() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let node = Node::start(dir.path(), &[])?;
    let end = SystemClock::new().now_ms();
    let cases = include_str!("catalogue.txt").split("\n\n").skip(1);
    let cases: Vec<_> = (cases.map(|case| write_case(&node, case, end))).collect::<Result<_>>()?;

    let browser = &mut Browser::start()?;
    browser.open_url(&format!("http://{}/status", node.address))?;
    let ids = "import('./ui/services/catalogue.js').then((it) => Object.keys(it.CATALOGUE).sort())";
    let tested = BTreeSet::from_iter(cases.iter().map(|(id, _)| id));
    assert_eq!(browser.eval_js(ids)?, json!(tested));

    let rows = load_rows(browser, end)?;
    for (id, healthy_level) in cases {
        let [healthy, broken] = ["healthy", "broken"].map(|state| {
            Vec::from_iter(
                rows.iter()
                    .filter(|row| row["job"] == format!("{id} {state}"))
                    // The outbound calls of a target say nothing about itself.
                    .filter(|row| id != "istio-outbound" || !row["product"].is_null()),
            )
        });
        let is_healthy = |row: &&Value| row["product"] == id && row["level"] == healthy_level;
        ensure!(
            !healthy.is_empty() && healthy.iter().all(is_healthy),
            "{id}: {healthy:?}"
        );
        let is_broken = |row: &&Value| row["product"] == id && row["level"] == "bad";
        ensure!(broken.iter().any(is_broken), "{id}: {broken:?}");
    }
    Ok(())
}
