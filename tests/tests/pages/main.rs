//! Tests the web UI in a real browser, used as a person would: each page shows its content;
//! completion, links, charts and filters work; no server data becomes markup; and the browser
//! reports no errors.

mod alerting;
mod browser;
mod catalogue;
mod cluster_tutorial;
mod dashboards;
mod diagnosis;
mod drill_down;
mod home;
mod incident;
mod new_alert;
mod products;
mod regions;
mod saved_dashboards;
mod services;
mod statuses;
mod teams;
mod terminal;
mod transformations;
mod tutorial;
mod verdicts;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use browser::{Browser, CTRL};
use model::histogram::Span;
use model::seam::{Clock as _, SystemClock};
use model::{Histogram, MetricKind};
use serde_json::{Value, json};
use testkit::node::Node;
use tests::launcher::Launcher;
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

/// A string with markup that would change the page title if it were executed, and with control
/// characters that would reverse or hide the surrounding text.
const HOSTILE: &str = "<img src=x onerror=\"document.title='owned'\">\u{202e}turned\u{7}";
/// The escaped form in which the UI displays the end of `HOSTILE`, without quotes.
const HOSTILE_ESCAPED: &str = "\\u202eturned\\u0007";

/// Returns a JavaScript expression for the first element that matches `selector`.
fn js_for_first_matching_element(selector: &str) -> String {
    format!("document.querySelector({})", json!(selector))
}

/// Returns a JavaScript expression for the first element that matches `selector` and whose text
/// begins with `text`.
fn js_for_element_with_text(selector: &str, text: &str) -> String {
    format!(
        "[...document.querySelectorAll({})].find((e) => e.textContent.startsWith({}))",
        json!(selector),
        json!(text)
    )
}

/// Opens the page `path` of a node. Fails unless it shows all `expected` strings as plain text,
/// without injected markup or browser errors.
fn open_and_check_page(
    browser: &mut Browser,
    node: &Node,
    path: &str,
    expected: &[&str],
) -> Result<()> {
    browser.open_url(&format!("http://{}/{path}", node.address))?;
    for text in expected {
        browser
            .wait_for_text(text)
            .with_context(|| path.to_owned())?;
    }

    let title = browser.eval_js("document.title")?;
    ensure!(
        title.as_str().is_some_and(|title| title.contains("Isobar")),
        "{path}: the title is {title}"
    );
    ensure!(
        browser
            .eval_js("document.querySelector('img[src=x], b b, script:not([src])')")?
            .is_null(),
        "{path}: markup"
    );
    browser.ensure_no_errors().with_context(|| path.to_owned())
}

fn write_config_file_and_build_flag(dir: &Path, yaml: &str) -> Result<String> {
    let config = dir.join("prometheus.yml");
    std::fs::write(&config, yaml)?;
    Ok(format!("--config.file={}", config.display()))
}

/// Returns ten minutes of samples up to `end`, at 15 s intervals: series that differ in two labels,
/// a histogram, and one sample with hostile labels.
fn build_web_ui_test_series(end: i64) -> Vec<Series> {
    let times = || (0..40).map(move |step| end - 600_000 + step * 15_000);
    let mut all_series: Vec<Series> = [("GET", "a:1"), ("POST", "a:1"), ("GET", "b:2")]
        .iter()
        .zip(1..)
        .map(|((method, instance), size)| {
            let labels = [
                ("__name__", "demo_requests_total"),
                ("instance", instance),
                ("job", "api"),
                ("method", method),
            ];
            times().fold(Series::from_labels(&labels), |series, time| {
                series.with_float(time, (time / 1000 % 1000 * size) as f64)
            })
        })
        .collect();
    all_series[0].metadata = Some((
        MetricKind::Counter,
        "Requests that were served.".into(),
        String::new(),
    ));

    let histogram = |round: i64| {
        let buckets = vec![1.0 + round as f64, 5.0, 2.0];
        Histogram {
            integer: true,
            count: buckets.iter().sum(),
            sum: 12.0,
            positive_spans: vec![Span {
                offset: -1,
                length: 3,
            }],
            positive_buckets: buckets,
            ..Histogram::default()
        }
    };

    let labels = [("__name__", "demo_latency_seconds"), ("job", "api")];
    all_series.push(
        times()
            .zip(0..)
            .fold(Series::from_labels(&labels), |series, (time, round)| {
                series.with_histogram(time, histogram(round))
            }),
    );
    all_series.push(
        Series::from_labels(&[("__name__", "demo_hostile"), ("le", HOSTILE), ("a\"b", "c")])
            .with_float(end, 4.5),
    );
    all_series
}

#[test]
fn every_web_ui_page_shows_its_content() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    // Configure one target whose scrapes fail, and one that relabeling drops.
    let dropped =
        "relabel_configs: [{source_labels: [__address__], regex: 'gone:1', action: drop}]";
    let jobs =
        "static_configs: [{targets: ['127.0.0.1:1', 'gone:1'], labels: {evil: '<img src=x>'}}]";
    let flag = write_config_file_and_build_flag(
        dir.path(),
        &format!(
            "global: {{scrape_interval: 1s, scrape_failure_log_file: f}}\nrule_files: [r.yml]\nscrape_configs:\n- job_name: '<b>job</b>'\n  {jobs}\n  {dropped}\n"
        ),
    )?;
    std::fs::write(dir.path().join("r.yml"), "groups: []\n")?;

    let (mut nodes, _) = Launcher::new(dir.path(), &[&flag]).start()?;
    // Every node scrapes a target with a loopback address itself, as a separate target.
    nodes[0].wait_for_some("each node has scraped its own target", |node| {
        let names = node.instant_query("count by (instance) (up == 0)", None)?;
        let mut names: Vec<String> = names
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|series| series["metric"]["instance"].as_str().map(str::to_owned))
            .collect();
        names.sort();
        Ok((names == ["a:1", "b:1", "c:1"]).then_some(()))
    })?;

    let markup = "<img src=x>";
    let node = &nodes[0];
    let mut browser = Browser::start()?;
    let mut expect_shown = |node: &Node, path: &str, expected: &[&str]| {
        open_and_check_page(&mut browser, node, path, expected)
    };
    expect_shown(
        node,
        "graph?g0.expr=up&g0.tab=1",
        &[markup, "<b>job</b>", "not active yet"],
    )?;
    expect_shown(node, "graph?g0.expr=sum(%7B", &["parse error"])?;
    expect_shown(
        node,
        "cluster",
        &[
            "Cluster eu: 3 nodes, 8 shards",
            "healthy",
            "leader",
            "follower",
            "replication-factor",
        ],
    )?;
    expect_shown(
        node,
        "targets",
        &["0 of 3 up", "<b>job</b>", markup, "down"],
    )?;
    expect_shown(
        node,
        "service-discovery",
        &[
            "3 kept, 1 dropped",
            "dropped by relabeling",
            "__scrape_interval__",
        ],
    )?;

    expect_shown(node, "regions", &["isobar.federation"])?;
    expect_shown(node, "tsdb-status", &["Series by metric", markup])?;
    expect_shown(
        node,
        "cardinality",
        &[
            "since the day before",
            "Unread metrics",
            "scrape_series_added",
            "<b>job</b>",
        ],
    )?;
    expect_shown(
        node,
        "cardinality?selector=up&label=evil",
        &[
            "Values of evil",
            markup,
            "Drop these series",
            "saves 3 series",
        ],
    )?;

    node.client().fetch_status_and_body(
        "POST",
        "/api/v1/write",
        &[("User-Agent", markup)],
        b"not snappy",
    )?;
    expect_shown(&nodes[1], "rejections", &["bad_data", "127.0.0.1", markup])?;
    for replica in ["a", markup] {
        let series = Series::from_labels(&[
            ("__name__", "m"),
            ("cluster", markup),
            ("__replica__", replica),
        ]);
        let body = encode_remote_write_v2(&[series.with_float(SystemClock::new().now_ms(), 1.0)]);
        send_write_request(&mut node.client(), Version::V2, None, &body)?;
    }
    expect_shown(
        &nodes[1],
        "ha-pairs",
        &["not deduplicated", "sums double", markup],
    )?;

    expect_shown(node, "config", &["job_name", "<b>job"])?;
    expect_shown(
        node,
        "flags",
        &["--cluster.bootstrap-expect", "--storage.tsdb.path"],
    )?;
    expect_shown(
        node,
        "status",
        &["3.16.0", "Not active yet", "scrape_failure_log_file"],
    )?;

    // Kill one node, and check that the cluster page reports it as unreachable.
    nodes.pop().context("three nodes")?.kill()?;
    nodes[0].wait_for_some("the third node is reported as unreachable", |node| {
        let status = node.get_api_data("/api/v1/cluster/status")?;
        let members = status["members"].as_array().context("members")?;
        Ok(members
            .iter()
            .any(|member| member["answers"] == false)
            .then_some(()))
    })?;
    expect_shown(
        &nodes[0],
        "cluster",
        &["Node c is unreachable", "unreachable", "Under-replicated"],
    )
}

/// A JavaScript expression for the text of the query field.
const QUERY_FIELD_TEXT: &str = "document.querySelector('textarea').value";
/// A JavaScript expression for the selected entry in the list of suggestions.
const SELECTED_SUGGESTION: &str = "document.querySelector('[role=option][aria-selected=true]')";

fn open_and_wait_for_focus(browser: &mut Browser, url: &str) -> Result<()> {
    browser.open_url(url)?;
    browser
        .wait_for_js("document.activeElement.localName === 'textarea'")
        .map(drop)
}

fn check_query_autocompletion(browser: &mut Browser, base_url: &str) -> Result<()> {
    open_and_wait_for_focus(browser, &format!("{base_url}/graph"))?;
    // The query field has the focus, so only the keyboard is used from here on.
    browser.type_text("sum by (")?;
    browser.wait_for_js(&js_for_element_with_text("[role=option]", "instance"))?;
    browser.type_text("met")?;
    browser.wait_for_js(&format!(
        "{SELECTED_SUGGESTION}?.textContent.startsWith('method') && {SELECTED_SUGGESTION}"
    ))?;
    browser.press_key("Enter", 0)?;
    browser.type_text(") (rat")?;
    browser.wait_for_js(&format!(
        "{SELECTED_SUGGESTION}?.textContent.startsWith('rate') && {SELECTED_SUGGESTION}"
    ))?;
    browser.press_key("Enter", 0)?;

    browser.type_text("demo_req")?;
    browser.wait_for_js(&format!(
        "{SELECTED_SUGGESTION}?.textContent.startsWith('demo_requests_totalcounter') && {SELECTED_SUGGESTION}"
    ))?;
    browser.wait_for_text("Requests that were served.")?;
    browser.press_key("Enter", 0)?;
    browser.type_text("{ins")?;
    browser.wait_for_js(&format!(
        "{SELECTED_SUGGESTION}?.textContent.startsWith('instance') && {SELECTED_SUGGESTION}"
    ))?;
    browser.press_key("Enter", 0)?;

    // Label values are suggested immediately after the label name, and only those of the selected
    // metric.
    browser.wait_for_js(&js_for_element_with_text("[role=option]", "b:2"))?;
    ensure!(browser.eval_js("document.querySelectorAll('[role=option]').length")? == 2);
    browser.press_key("ArrowDown", 0)?;
    browser.press_key("Enter", 0)?;
    browser.type_text("}[5m]))")?;

    let query = browser.eval_js(QUERY_FIELD_TEXT)?;
    ensure!(
        query == r#"sum by (method) (rate(demo_requests_total{instance="b:2"}[5m]))"#,
        "{query}"
    );
    browser.press_key("Enter", 0)?;
    browser.wait_for_js("location.search.includes('g0.expr=sum')")?;

    // A complete metric name has no suggestions, so Enter runs the query.
    open_and_wait_for_focus(browser, &format!("{base_url}/graph"))?;
    browser.type_text("demo_latency_seconds")?;
    browser.press_key("Enter", 0)?;
    browser.wait_for_text("count 47")?;

    // Suggested values are inserted as escaped text.
    open_and_wait_for_focus(browser, &format!("{base_url}/graph?g0.expr=demo_hostile"))?;
    browser.type_text("{le=\"")?;
    browser.wait_for_js(&js_for_element_with_text("[role=option]", "<img"))?;
    browser.press_key("Enter", 0)?;
    browser.type_text("}")?;
    browser.press_key("Enter", 0)?;
    browser.wait_for_js("location.search.includes('le%3D')")?;
    browser.wait_for_text("4.5")?;

    let query = browser.eval_js(QUERY_FIELD_TEXT)?;
    ensure!(
        query
            .as_str()
            .is_some_and(|text| text.ends_with(&format!("{HOSTILE_ESCAPED}\"}}"))),
        "{query}"
    );
    browser.ensure_no_errors()
}

/// Incomplete expressions with `|` as the caret, each with the expected kind of completion and the
/// word being typed.
const CARET_CASES: [(&str, &str, &str); 24] = [
    ("ra|", "expression", "ra"),
    ("rate(no|", "expression", "no"),
    ("up == |", "expression", ""),
    ("a * on(x) b|", "expression", "b"),
    ("topk(3, u|)", "expression", "u"),
    ("up an|", "operator", "an"),
    ("sum(up) b|", "operator", "b"),
    ("up{job=\"x\"}|", "operator", ""),
    ("up{|", "label", ""),
    ("up{job=\"x\", ins|}", "label", "ins"),
    ("sum by (|", "label", ""),
    ("sum by (jo|) (up)", "label", "jo"),
    ("sum(rate(up[5m])) by (job, |)", "label", ""),
    ("a * on(x) group_left(|) b", "label", ""),
    ("{\"my.m|\"}", "label", "my.m"),
    ("up{job=\"|", "value", ""),
    ("up{job=|}", "value", ""),
    ("up{job=\"no|} / foo{x=\"y\"}", "value", "no"),
    ("x[5|]", "unit", "5"),
    ("up offset 5|", "unit", "5"),
    ("x[5m|]", "nothing", ""),
    ("up == 0|", "nothing", ""),
    ("# up|", "nothing", ""),
    ("label_replace(up, \"a|\"", "nothing", ""),
];

fn check_completion_context_at_caret(browser: &mut Browser, base_url: &str) -> Result<()> {
    browser.open_url(&format!("{base_url}/flags"))?;
    for (text, kind, word) in CARET_CASES {
        let (before, after) = text.split_once('|').context("a caret")?;
        let call = format!(
            "placeOf({}, {})",
            json!(format!("{before}{after}")),
            before.len()
        );
        let context = browser.eval_js(&format!(
            "import('/ui/promql.js').then(({{placeOf}}) => {call})"
        ))?;
        ensure!(
            context["kind"] == kind && context["word"] == word,
            "{text}: {context}"
        );
    }

    // Label values are looked up with the other matchers of the selector, without the incomplete
    // one.
    let text = json!("sum by (x) (rate(up{a=\"b\", job=\"\", c=~\"d.*\"}[5m]))");
    let context = browser.eval_js(&format!(
        "import('/ui/promql.js').then(({{placeOf}}) => placeOf({text}, 32))"
    ))?;
    ensure!(
        context["selectors"] == json!(["up{a=\"b\",c=~\"d.*\"}"]) && context["label"] == "job",
        "{context}"
    );
    browser.ensure_no_errors()
}

/// Checks that links from Prometheus 2 and 3 keep their meaning, and that Isobar's links have the
/// parameters that both versions read.
fn check_prometheus_graph_link_compatibility(browser: &mut Browser, base_url: &str) -> Result<()> {
    let prometheus2_link = "g0.expr=demo_requests_total&g0.tab=0&g0.stacked=1&g0.range_input=30m&g0.end_input=2026-01-02%2003%3A04%3A05\
               &g0.moment_input=2026-01-02%2003%3A04%3A05&g0.step_input=20&g1.expr=up&g1.tab=1";
    let prometheus3_link = "g0.expr=up&g0.show_tree=0&g0.tab=graph&g0.end_input=2026-01-02+03%3A04%3A05&g0.moment_input=2026-01-02+03%3A04%3A05\
                 &g0.range_input=2w&g0.res_type=fixed&g0.res_step=3600&g0.display_mode=lines&g0.y_axis_min=0&g0.show_exemplars=1";
    let parse_link = |link: &str| {
        format!(
            "import('/ui/link.js').then(({{fromLink, toLink}}) => {{ const {{panels, problems}} = fromLink({}); return [panels, problems, toLink(panels)]; }})",
            json!(link)
        )
    };

    browser.open_url(&format!("{base_url}/flags"))?;
    let found = browser.eval_js(&parse_link(prometheus2_link))?;
    let end = 1_767_323_045_000_i64;
    let expected = json!({"expr": "demo_requests_total", "tab": "graph", "end": end, "range": 1_800_000, "density": "medium",
        "step": 20_000, "mode": "stacked", "yMin": null, "exemplars": false, "title": "", "tree": false, "live": false, "instant": false});
    ensure!(
        found[0][0] == expected && found[0][1]["expr"] == "up" && found[1] == json!([]),
        "{found}"
    );

    let isobar_link = found[2].as_str().context("a link")?;
    for part in [
        "g0.tab=0",
        "g0.end_input=2026-01-02+03%3A04%3A05",
        "g0.step_input=20",
        "g0.res_step=20",
        "g1.tab=1",
    ] {
        ensure!(isobar_link.contains(part), "{isobar_link} lacks {part}");
    }

    let found = browser.eval_js(&parse_link(prometheus3_link))?;
    let expected = json!({"expr": "up", "title": "", "tab": "graph", "end": end, "range": 1_209_600_000, "density": "medium",
        "step": 3_600_000, "mode": "lines", "yMin": 0, "exemplars": true, "tree": false, "live": false, "instant": false});
    ensure!(found[0] == json!([expected]), "{found}");

    // Both query panels of the link appear, also in a time zone other than UTC. Adding a third
    // panel updates the URL.
    browser.open_url(&format!("{base_url}/graph?{prometheus2_link}"))?;
    browser.wait_for_js("document.querySelectorAll('.panel').length === 2")?;
    browser.wait_for_js("document.querySelector('input.long').value === '2026-01-02 03:04:05'")?;
    browser.click_element(&js_for_element_with_text("button", "Add query"), 0)?;
    browser.type_text("demo_hostile")?;
    browser.press_key("Enter", 0)?;
    browser.wait_for_js("location.search.includes('g2.expr=demo_hostile')")?;
    browser.click_element(&js_for_element_with_text("button", "Remove"), 0)?;
    browser.wait_for_js(
        "location.search.includes('g1.expr=demo_hostile') && !location.search.includes('g2')",
    )?;
    browser.ensure_no_errors()
}

/// Checks that a page reloads itself if one of its scripts failed to load.
fn check_page_reloads_after_failed_script_load(
    browser: &mut Browser,
    base_url: &str,
) -> Result<()> {
    browser.block_urls(Some("*/why.js"))?;
    browser.start_loading(&format!("{base_url}/graph?g0.expr=up"))?;
    browser.wait_for_js("sessionStorage.getItem('isobar.tries') > 0")?;
    browser.block_urls(None)?;
    browser.wait_for_text("broken")?;
    browser.ensure_no_errors()
}

/// Checks that an empty result shows which selector, and which of its matchers, matches no series.
fn check_empty_result_explanation(browser: &mut Browser, base_url: &str) -> Result<()> {
    open_and_wait_for_focus(browser, &format!("{base_url}/graph"))?;
    browser.type_text("sum(demo_requests_total{job=\"api\", method=\"PATCH\"}) > on () up")?;
    browser.press_key("Escape", 0)?;
    browser.press_key("Enter", 0)?;

    let lines = browser.wait_for_js("document.querySelector('.why')?.innerText.split('\\n')")?;
    let expected = [
        "demo_requests_total{job=\"api\", method=\"PATCH\"}: no series",
        "without method=\"PATCH\": 3 series",
        "up: 2 series",
    ];
    ensure!(lines == json!(expected), "{lines}");

    browser.click_element(&js_for_element_with_text(".why a", "3 series"), 0)?;
    browser.wait_for_js("document.querySelectorAll('.output tbody tr').length === 3")?;
    browser.ensure_no_errors()
}

fn check_series_chart(browser: &mut Browser, base_url: &str) -> Result<()> {
    browser.open_url(&format!(
        "{base_url}/graph?g0.expr=demo_requests_total&g0.tab=0&g0.range_input=15m"
    ))?;
    // Labels common to all series are shown once; each legend row shows only the labels that
    // differ.
    browser.wait_for_text("All: demo_requests_total{job=\"api\"}")?;
    let legend = "[...document.querySelectorAll('.legend .row')]";
    let names = format!("{legend}.map((row) => row.querySelector('.mono').textContent)");
    let rows = browser.eval_js(&names)?;
    let distinct_labels = [("a:1", "GET"), ("a:1", "POST"), ("b:2", "GET")];
    let distinct_labels = distinct_labels
        .map(|(instance, method)| format!("{{instance=\"{instance}\", method=\"{method}\"}}"));
    ensure!(rows == json!(distinct_labels), "{rows}");

    // Sort the legend by maximum. Each series has larger values than the previous one, so the order
    // is reversed.
    browser.click_element(&js_for_element_with_text(".heads button", "Max"), 0)?;
    let rows = browser.eval_js(&names)?;
    ensure!(
        rows == json!([
            &distinct_labels[2],
            &distinct_labels[1],
            &distinct_labels[0]
        ]),
        "{rows}"
    );
    browser.click_element(&js_for_element_with_text(".heads button", "Series"), 0)?;

    browser.hover_over_element(&js_for_first_matching_element(".chart"), (0.7, 0.4))?;
    let tooltip = browser.wait_for_js("document.querySelector('.tip:not([hidden])')?.innerText")?;
    let tooltip = tooltip.as_str().context("a tooltip")?;
    ensure!(
        tooltip.contains("UTC") && tooltip.contains("method=") && !tooltip.contains("job="),
        "{tooltip}"
    );

    // A click on a legend row shows only that series, and a second click shows all series.
    // Ctrl-click hides a series.
    let shown =
        format!("{legend}.map((row) => row.getAttribute('aria-pressed') === 'true').join()");
    for (row, modifiers, expected) in [
        (1, 0, "false,true,false"),
        (1, 0, "true,true,true"),
        (0, CTRL, "false,true,true"),
        (0, CTRL, "true,true,true"),
        (1, 0, "false,true,false"),
    ] {
        browser.click_element(&format!("{legend}[{row}]"), modifiers)?;
        browser.wait_for_js(&format!("{shown} === '{expected}'"))?;
    }

    // Dragging over a quarter of the width selects about a quarter of the 15-minute range.
    browser.drag_across(&js_for_first_matching_element(".chart"), 0.4, 0.65)?;
    browser.wait_for_js("location.search.includes('end_input')")?;
    let range = browser.eval_js(
        "import('/ui/link.js').then(({fromLink}) => fromLink(location.search).panels[0].range)",
    )?;
    ensure!(
        range
            .as_i64()
            .is_some_and(|range| (200_000..260_000).contains(&range)),
        "{range}"
    );

    // The series selected in the legend stays selected after zooming.
    browser.wait_for_js(&format!(
        "!document.querySelector('.old') && {shown} === 'false,true,false'"
    ))?;
    browser.ensure_no_errors()
}

/// A JavaScript expression for the fraction of colored pixels in the first canvas.
const COLORED_PIXEL_FRACTION: &str = "(() => { const c = document.createElement('canvas'); const from = document.querySelector('figure canvas');
    [c.width, c.height] = [from.width, from.height]; const ink = c.getContext('2d', {willReadFrequently: true}); ink.drawImage(from, 0, 0);
    const {data} = ink.getImageData(0, 0, c.width, c.height);
    let n = 0; for (let at = 0; at < data.length; at += 4) if (data[at + 3] > 0 && data[at] > data[at + 2] + 40) n++; return n / data.length * 4; })()";

fn check_histogram_chart(browser: &mut Browser, base_url: &str) -> Result<()> {
    browser.open_url(&format!(
        "{base_url}/graph?g0.expr=demo_latency_seconds&g0.tab=0&g0.range_input=15m"
    ))?;
    browser.wait_for_js(&format!(
        "{COLORED_PIXEL_FRACTION} > 0.2 && {COLORED_PIXEL_FRACTION} < 0.95"
    ))?;
    browser.hover_over_element(&js_for_first_matching_element("figure .chart"), (0.6, 0.5))?;
    browser.wait_for_js("document.querySelector('figure .tip')?.innerText.includes('in total')")?;

    // The table shows buckets as bars, with the longest bar for the highest count.
    browser.click_element(&js_for_element_with_text("[role=tab]", "Table"), 0)?;
    browser.wait_for_js("document.querySelectorAll('.bars i').length === 3")?;
    let widths = browser.eval_js(
        "[...document.querySelectorAll('.bars i')].map((bar) => Math.round(parseFloat(bar.style.width)))",
    )?;
    ensure!(widths == json!([100, 13, 5]), "{widths}");
    browser.ensure_no_errors()
}

fn check_invalid_time_errors(browser: &mut Browser, base_url: &str) -> Result<()> {
    browser.open_url(&format!(
        "{base_url}/graph?g0.expr=up&g0.end_input=tomorrow"
    ))?;
    browser.wait_for_text("g0.end_input=tomorrow, which is not a time")?;

    browser.click_element(&js_for_first_matching_element("input.long"), 0)?;
    browser.type_text("2026-02-31 10:00")?;
    browser.press_key("Enter", 0)?;
    browser.wait_for_text(
        "“2026-02-31 10:00” is not a time. Times in UTC look like this: 2026-11-22 10:11:12",
    )?;
    ensure!(
        browser.eval_js("document.querySelector('input.long').getAttribute('aria-invalid')")?
            == "true"
    );

    let times = browser.eval_js(
        "import('/ui/time.js').then(({parseTime}) => ['1767323045', '2026-01-02T04:04:05+01:00', '2026-01-02 03:04', '', 'then', '25:00', '2026-13-01']
           .map((text) => parseTime(text, true)).map((time) => Number.isNaN(time) ? 'none' : time))",
    )?;
    let expected_ms = 1_767_323_045_000_i64;
    let expected = json!([
        expected_ms,
        expected_ms,
        expected_ms - 5000,
        null,
        "none",
        "none",
        "none"
    ]);
    ensure!(times == expected, "{times}");
    browser.ensure_no_errors()
}

fn check_targets_page(browser: &mut Browser, base_url: &str) -> Result<()> {
    browser.open_url(&format!("{base_url}/targets"))?;
    for text in [
        "self 1 of 1 up",
        "broken 0 of 1 up",
        "nothing (no targets)",
        "cloud (no targets)",
        "rds_sd_configs has no effect",
        "picky (no targets)",
        "Relabeling dropped all 1 discovered targets",
    ] {
        browser.wait_for_text(text)?;
    }

    // The badges on the targets page must not wrap onto a second line.
    ensure!(
        browser.eval_js(
            "Math.max(...[...document.querySelectorAll('.badge, .pill')].map((one) => one.offsetHeight)) < 26"
        )? == true
    );

    browser.click_element(&js_for_first_matching_element("input[type=checkbox]"), 0)?;
    browser.wait_for_js(
        "!document.body.innerText.includes('1 of 1 up') && document.body.innerText.includes('0 of 1 up')",
    )?;
    browser.wait_for_js("location.search === '?health=unknown&health=down'")?;

    // Typing "/" focuses the search field.
    browser.type_text("/refused brok")?;
    browser.wait_for_js("document.querySelectorAll('section.card').length === 1")?;
    browser.open_url(&format!("{base_url}/targets?search=nowhere"))?;
    browser.wait_for_text("No targets match.")?;

    browser.open_url(&format!("{base_url}/service-discovery?pool=picky"))?;
    browser.click_element(&js_for_element_with_text("button", "Steps"), 0)?;
    for text in ["regex: \"gone.*\"", "host=\"gone\"", "drops the target"] {
        browser.wait_for_text(text)?;
    }
    browser.ensure_no_errors()
}

fn check_configuration_page(browser: &mut Browser, base_url: &str) -> Result<()> {
    browser.open_url(&format!("{base_url}/config"))?;
    browser.wait_for_text("job_name: cloud")?;
    ensure!(browser.eval_js("(() => { const text = document.querySelector('pre.text'); return text.scrollHeight <= text.clientHeight; })()")? == true);

    browser.eval_js("document.addEventListener('copy', () => { window.copied = document.activeElement.value ?? String(getSelection()); })")?;
    browser.eval_js("Object.defineProperty(window, 'isSecureContext', {value: false}), 1")?;
    browser.click_element(&js_for_element_with_text("button", "Copy"), 0)?;
    browser.wait_for_text("Copied")?;
    browser.wait_for_js("window.copied?.includes('job_name: cloud')")?;
    browser.ensure_no_errors()
}

/// Checks that every page in the navigation loads, fits a small window, and is marked as current in
/// the navigation.
fn check_pages_in_small_window(browser: &mut Browser, base_url: &str) -> Result<()> {
    browser.open_url(&format!("{base_url}/graph?g0.expr=demo_hostile&g0.tab=0"))?;
    browser.wait_for_js(&js_for_first_matching_element("nav .menu a"))?;
    let links = browser
        .eval_js("[...document.querySelectorAll('nav .menu a')].map((link) => link.href)")?;
    let links = links.as_array().context("links")?;
    ensure!(links.len() >= 10);

    browser.set_viewport(400, 800)?;
    for link in links.iter().filter_map(Value::as_str) {
        browser.open_url(link)?;
        browser.wait_for_js("document.querySelector('nav a') && document.querySelector('main').innerText.length > 10")?;
        ensure!(
            browser.eval_js("document.documentElement.scrollWidth <= innerWidth")? == true,
            "{link} is wider than the window"
        );
        ensure!(
            browser.eval_js("document.querySelectorAll('nav [aria-current=page]').length")? == 1,
            "{link}"
        );
        browser
            .ensure_no_errors()
            .with_context(|| link.to_owned())?;
    }

    browser.set_viewport(1280, 900)
}

#[test]
fn query_targets_and_config_pages_respond_to_user_input() -> Result<()> {
    if !testkit::has_test_prerequisites("browser", browser::chromium_unavailable_reason()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let file = dir.path().join("self.json");
    std::fs::write(&file, "[]")?;
    let flag = write_config_file_and_build_flag(
        dir.path(),
        "global: {scrape_interval: 1s}\nscrape_configs:\n\
         - {job_name: self, file_sd_configs: [{files: [self.json], refresh_interval: 1s}]}\n\
         - {job_name: broken, static_configs: [{targets: ['127.0.0.1:1'], labels: {note: a label value with spaces that is rather long}}]}\n\
         - {job_name: nothing, file_sd_configs: [{files: [none.json]}]}\n\
         - {job_name: cloud, rds_sd_configs: [{region: r}]}\n\
         - {job_name: picky, static_configs: [{targets: ['gone:1']}], relabel_configs: [\
           {source_labels: [__address__], regex: '(.*):.*', target_label: host},\
           {source_labels: [host], regex: gone.*, action: drop}]}\n",
    )?;

    let mut node = Node::start(&dir.path().join("data"), &[&flag])?;
    std::fs::write(&file, json!([{"targets": [node.address]}]).to_string())?;

    // End the samples 30 s ago, because a chart ends at the last step of its range query, which may
    // be before now.
    let series = build_web_ui_test_series(SystemClock::new().now_ms() - 30_000);
    ensure!(
        send_write_request(
            &mut node.client(),
            Version::V2,
            None,
            &encode_remote_write_v2(&series)
        )?
        .status
            == 204
    );
    node.wait_for_some("both targets were scraped", |node| {
        Ok((node.query_value("count(up)", None)? == Some(2.0)
            && node.query_value("sum(up)", None)? == Some(1.0))
        .then_some(()))
    })?;

    let base_url = format!("http://{}", node.address);
    let mut browser = Browser::start()?;
    open_and_check_page(
        &mut browser,
        &node,
        "graph?g0.expr=demo_hostile",
        &[HOSTILE_ESCAPED, "<img src=x", "4.5"],
    )?;
    open_and_check_page(
        &mut browser,
        &node,
        "graph?g0.expr=demo_hostile&g0.tab=0",
        &[HOSTILE_ESCAPED],
    )?;

    type PageCheck = fn(&mut Browser, &str) -> Result<()>;
    let checks: [(&str, PageCheck); 11] = [
        ("expressions", check_completion_context_at_caret),
        ("completion", check_query_autocompletion),
        ("links", check_prometheus_graph_link_compatibility),
        ("empty results", check_empty_result_explanation),
        ("series", check_series_chart),
        ("histograms", check_histogram_chart),
        ("times", check_invalid_time_errors),
        ("targets", check_targets_page),
        ("configuration", check_configuration_page),
        ("small windows", check_pages_in_small_window),
        (
            "missing scripts",
            check_page_reloads_after_failed_script_load,
        ),
    ];
    for (name, check) in checks {
        check(&mut browser, &base_url).context(name)?;
    }
    Ok(())
}
