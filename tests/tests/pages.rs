//! The web UI in a real browser, used as a person would: each page shows its content; completion, links,
//! charts and filters work; no server data becomes markup; and the browser reports no errors.

#[path = "pages/alerting.rs"]
mod alerting;
#[path = "pages/browser.rs"]
mod browser;
#[path = "pages/dashboards.rs"]
mod dashboards;
#[path = "pages/diagnosis.rs"]
mod diagnosis;
#[path = "pages/regions.rs"]
mod regions;
#[path = "pages/transformations.rs"]
mod transformations;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use browser::{Browser, CTRL};
use model::histogram::Span;
use model::seam::{Clock as _, SystemClock};
use model::{Histogram, MetricKind};
use serde_json::{Value, json};
use tests::node::Node;
use tests::remote_write::{Series, Version, body_v2, send};
use tests::three;

/// What would run if it were taken for markup (it would show in the title), and what would turn or hide the text around it.
const HOSTILE: &str = "<img src=x onerror=\"document.title='owned'\">\u{202e}turned\u{7}";
/// How that is shown, without its quotes.
const SHOWN: &str = "\\u202eturned\\u0007";

/// An expression for the first element that a selector finds.
fn first(selector: &str) -> String {
    format!("document.querySelector({})", json!(selector))
}

/// An expression for the first of the elements that a selector finds whose text begins with `text`.
fn named(selector: &str, text: &str) -> String {
    format!(
        "[...document.querySelectorAll({})].find((e) => e.textContent.startsWith({}))",
        json!(selector),
        json!(text)
    )
}

/// Opens page `path` of a node and fails unless it shows all of `wanted`, as text, and nothing else happens.
fn shows(browser: &mut Browser, node: &Node, path: &str, wanted: &[&str]) -> Result<()> {
    browser.open(&format!("http://{}/{path}", node.address))?;
    for text in wanted {
        browser.shows(text).with_context(|| path.to_owned())?;
    }
    let title = browser.js("document.title")?;
    ensure!(title.as_str().is_some_and(|title| title.contains("Isobar")), "{path}: the title is {title}");
    ensure!(
        browser.js("document.querySelector('img[src=x], b b, script:not([src])')")?.is_null(),
        "{path}: markup"
    );
    browser.is_content().with_context(|| path.to_owned())
}

fn config(folder: &Path, yaml: &str) -> Result<String> {
    let config = folder.join("prometheus.yml");
    std::fs::write(&config, yaml)?;
    Ok(format!("--config.file={}", config.display()))
}

/// Samples of ten minutes up to `end`, one each 15 s, of series that differ in two of their labels, and a histogram.
fn demo(end: i64) -> Vec<Series> {
    let times = || (0..40).map(move |step| end - 600_000 + step * 15_000);
    let mut all: Vec<Series> = [("GET", "a:1"), ("POST", "a:1"), ("GET", "b:2")]
        .iter()
        .zip(1..)
        .map(|((method, instance), size)| {
            let labels = [
                ("__name__", "demo_requests_total"),
                ("instance", instance),
                ("job", "api"),
                ("method", method),
            ];
            times().fold(Series::of(&labels), |series, time| {
                series.float(time, (time / 1000 % 1000 * size) as f64)
            })
        })
        .collect();
    all[0].metadata = Some((MetricKind::Counter, "Requests that were served.".into(), String::new()));
    let histogram = |round: i64| {
        let buckets = vec![1.0 + round as f64, 5.0, 2.0];
        Histogram {
            integer: true,
            count: buckets.iter().sum(),
            sum: 12.0,
            positive_spans: vec![Span { offset: -1, length: 3 }],
            positive_buckets: buckets,
            ..Histogram::default()
        }
    };
    let labels = [("__name__", "demo_latency_seconds"), ("job", "api")];
    all.push(
        times()
            .zip(0..)
            .fold(Series::of(&labels), |series, (time, round)| series.histogram(time, histogram(round))),
    );
    all.push(Series::of(&[("__name__", "demo_hostile"), ("le", HOSTILE), ("a\"b", "c")]).float(end, 4.5));
    all
}

#[test]
fn pages_show_what_they_are_for() -> Result<()> {
    if !tests::tier("browser", browser::missing()) {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    // One target that is scraped in vain, and one that is dropped.
    let dropped = "relabel_configs: [{source_labels: [__address__], regex: 'gone:1', action: drop}]";
    let jobs = "static_configs: [{targets: ['127.0.0.1:1', 'gone:1'], labels: {evil: '<img src=x>'}}]";
    let flag = config(
        folder.path(),
        &format!(
            "global: {{scrape_interval: 1s, scrape_failure_log_file: f}}\nrule_files: [r.yml]\nscrape_configs:\n- job_name: '<b>job</b>'\n  {jobs}\n  {dropped}\n"
        ),
    )?;
    std::fs::write(folder.path().join("r.yml"), "groups: []\n")?;
    let (mut nodes, _) = three::start(folder.path(), &[&flag])?;
    // Each node has a loopback of its own.
    nodes[0].eventually(Duration::from_secs(20), "three nodes tried their own target", |node| {
        let names = node.query("count by (instance) (up == 0)", None)?;
        let mut names: Vec<String> = names
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|one| one["metric"]["instance"].as_str().map(str::to_owned))
            .collect();
        names.sort();
        Ok((names == ["a:1", "b:1", "c:1"]).then_some(()))
    })?;

    let text = "<img src=x>";
    let (node, mut browser) = (&nodes[0], Browser::start()?);
    let mut shows = |node: &Node, path: &str, wanted: &[&str]| shows(&mut browser, node, path, wanted);
    shows(node, "graph?g0.expr=up&g0.tab=1", &[text, "<b>job</b>", "not active yet"])?;
    shows(node, "graph?g0.expr=sum(%7B", &["parse error"])?;
    shows(
        node,
        "cluster",
        &["Cluster eu: 3 nodes, 8 shards", "healthy", "leader", "follower", "replication-factor"],
    )?;
    shows(node, "targets", &["0 of 3 up", "<b>job</b>", text, "down"])?;
    shows(node, "service-discovery", &["3 kept, 1 dropped", "dropped by relabeling", "__scrape_interval__"])?;
    shows(node, "regions", &["isobar.federation"])?;
    shows(node, "tsdb-status", &["Series by metric", text])?;
    shows(
        node,
        "cardinality",
        &["since the day before", "Unread metrics", "scrape_series_added", "<b>job</b>"],
    )?;
    shows(
        node,
        "cardinality?selector=up&label=evil",
        &["Values of evil", text, "Drop these series", "saves 3 series"],
    )?;
    node.client().request("POST", "/api/v1/write", &[("User-Agent", text)], b"not snappy")?;
    shows(&nodes[1], "rejections", &["bad_data", "127.0.0.1", text])?;
    for replica in ["a", text] {
        let series = Series::of(&[("__name__", "m"), ("cluster", text), ("__replica__", replica)]);
        let body = body_v2(&[series.float(SystemClock::new().now_ms(), 1.0)]);
        send(&mut node.client(), Version::V2, None, &body)?;
    }
    shows(&nodes[1], "ha-pairs", &["not deduplicated", "sums double", text])?;
    shows(node, "config", &["job_name", "<b>job"])?;
    shows(node, "flags", &["--cluster.bootstrap-expect", "--storage.tsdb.path"])?;
    shows(node, "status", &["3.16.0", "Not active yet", "scrape_failure_log_file"])?;

    // A node less.
    nodes.pop().context("three nodes")?.kill()?;
    nodes[0].eventually(Duration::from_secs(20), "the third is known to be silent", |node| {
        let status = node.api("/api/v1/cluster/status")?;
        let members = status["members"].as_array().context("members")?;
        Ok(members.iter().any(|member| member["answers"] == false).then_some(()))
    })?;
    shows(&nodes[0], "cluster", &["Node c is unreachable", "unreachable", "Under-replicated"])
}

/// What the field for the expression holds.
const FIELD: &str = "document.querySelector('textarea').value";
/// Whether an entry of the list of suggestions is marked.
const MARKED: &str = "document.querySelector('[role=option][aria-selected=true]')";

fn completes(browser: &mut Browser, base: &str) -> Result<()> {
    browser.open(&format!("{base}/graph"))?;
    // The field has the focus: nothing but keys from here on.
    browser.write("sum by (")?;
    browser.until(&named("[role=option]", "instance"))?;
    browser.write("met")?;
    browser.until(&format!("{MARKED}?.textContent.startsWith('method') && {MARKED}"))?;
    browser.press("Enter", 0)?;
    browser.write(") (rat")?;
    browser.until(&format!("{MARKED}?.textContent.startsWith('rate') && {MARKED}"))?;
    browser.press("Enter", 0)?;
    browser.write("demo_req")?;
    browser.until(&format!("{MARKED}?.textContent.startsWith('demo_requests_totalcounter') && {MARKED}"))?;
    browser.shows("Requests that were served.")?;
    browser.press("Enter", 0)?;
    browser.write("{ins")?;
    browser.until(&format!("{MARKED}?.textContent.startsWith('instance') && {MARKED}"))?;
    browser.press("Enter", 0)?;
    // The values follow at once, only those of this metric.
    browser.until(&named("[role=option]", "b:2"))?;
    ensure!(browser.js("document.querySelectorAll('[role=option]').length")? == 2);
    browser.press("ArrowDown", 0)?;
    browser.press("Enter", 0)?;
    browser.write("}[5m]))")?;
    let written = browser.js(FIELD)?;
    ensure!(written == r#"sum by (method) (rate(demo_requests_total{instance="b:2"}[5m]))"#, "{written}");
    browser.press("Enter", 0)?;
    browser.until("location.search.includes('g0.expr=sum')")?;
    // Nothing is offered for what is whole: Enter runs it.
    browser.open(&format!("{base}/graph"))?;
    browser.write("demo_latency_seconds")?;
    browser.press("Enter", 0)?;
    browser.shows("count 47")?;
    // Values come as text, escaped.
    browser.open(&format!("{base}/graph?g0.expr=demo_hostile"))?;
    browser.write("{le=\"")?;
    browser.until(&named("[role=option]", "<img"))?;
    browser.press("Enter", 0)?;
    browser.write("}")?;
    browser.press("Enter", 0)?;
    browser.until("location.search.includes('le%3D')")?;
    browser.shows("4.5")?;
    let written = browser.js(FIELD)?;
    ensure!(written.as_str().is_some_and(|text| text.ends_with(&format!("{SHOWN}\"}}"))), "{written}");
    browser.is_content()
}

/// What may stand at the caret (a bar) of expressions that are being written.
const PLACES: [(&str, &str, &str); 24] = [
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

fn reads_expressions(browser: &mut Browser, base: &str) -> Result<()> {
    browser.open(&format!("{base}/flags"))?;
    for (text, kind, word) in PLACES {
        let (before, after) = text.split_once('|').context("a caret")?;
        let call = format!("placeOf({}, {})", json!(format!("{before}{after}")), before.len());
        let place = browser.js(&format!("import('/ui/promql.js').then(({{placeOf}}) => {call})"))?;
        ensure!(place["kind"] == kind && place["word"] == word, "{text}: {place}");
    }
    // What a label's values are asked of: the other matchers, and nothing that is not whole.
    let text = json!("sum by (x) (rate(up{a=\"b\", job=\"\", c=~\"d.*\"}[5m]))");
    let place = browser.js(&format!("import('/ui/promql.js').then(({{placeOf}}) => placeOf({text}, 32))"))?;
    ensure!(place["selectors"] == json!(["up{a=\"b\",c=~\"d.*\"}"]) && place["label"] == "job", "{place}");
    browser.is_content()
}

/// Links as Prometheus 2 and 3 write them open as they were meant there, and ours hold what both read.
fn opens_links(browser: &mut Browser, base: &str) -> Result<()> {
    let two = "g0.expr=demo_requests_total&g0.tab=0&g0.stacked=1&g0.range_input=30m&g0.end_input=2026-01-02%2003%3A04%3A05\
               &g0.moment_input=2026-01-02%2003%3A04%3A05&g0.step_input=20&g1.expr=up&g1.tab=1";
    let three = "g0.expr=up&g0.show_tree=0&g0.tab=graph&g0.end_input=2026-01-02+03%3A04%3A05&g0.moment_input=2026-01-02+03%3A04%3A05\
                 &g0.range_input=2w&g0.res_type=fixed&g0.res_step=3600&g0.display_mode=lines&g0.y_axis_min=0&g0.show_exemplars=1";
    let read = |link: &str| {
        format!(
            "import('/ui/link.js').then(({{fromLink, toLink}}) => {{ const {{panels, problems}} = fromLink({}); return [panels, problems, toLink(panels)]; }})",
            json!(link)
        )
    };
    browser.open(&format!("{base}/flags"))?;
    let found = browser.js(&read(two))?;
    let end = 1_767_323_045_000_i64;
    let wanted = json!({"expr": "demo_requests_total", "tab": "graph", "end": end, "range": 1_800_000, "density": "medium",
        "step": 20_000, "mode": "stacked", "yMin": null, "exemplars": false, "tree": false, "live": false, "instant": false});
    ensure!(found[0][0] == wanted && found[0][1]["expr"] == "up" && found[1] == json!([]), "{found}");
    let ours = found[2].as_str().context("a link")?;
    for part in
        ["g0.tab=0", "g0.end_input=2026-01-02+03%3A04%3A05", "g0.step_input=20", "g0.res_step=20", "g1.tab=1"]
    {
        ensure!(ours.contains(part), "{ours} lacks {part}");
    }
    let found = browser.js(&read(three))?;
    let wanted = json!({"expr": "up", "tab": "graph", "end": end, "range": 1_209_600_000, "density": "medium",
        "step": 3_600_000, "mode": "lines", "yMin": 0, "exemplars": true, "tree": false, "live": false, "instant": false});
    ensure!(found[0] == json!([wanted]), "{found}");
    // Both panels are there, in a zone that is not UTC, too; a third is added, and the address has it.
    browser.open(&format!("{base}/graph?{two}"))?;
    browser.until("document.querySelectorAll('.panel').length === 2")?;
    browser.until("document.querySelector('input.long').value === '2026-01-02 03:04:05'")?;
    browser.click(&named("button", "Add query"), 0)?;
    browser.write("demo_hostile")?;
    browser.press("Enter", 0)?;
    browser.until("location.search.includes('g2.expr=demo_hostile')")?;
    browser.click(&named("button", "Remove"), 0)?;
    browser.until("location.search.includes('g1.expr=demo_hostile') && !location.search.includes('g2')")?;
    browser.is_content()
}

/// A page that did not get all of its scripts opens itself again.
fn comes_back_without_help(browser: &mut Browser, base: &str) -> Result<()> {
    browser.give_up(Some("*/ui/why.js"))?;
    browser.open(&format!("{base}/graph?g0.expr=up"))?;
    browser.until("sessionStorage.getItem('isobar.tries') > 0")?;
    browser.give_up(None)?;
    browser.shows("broken")?;
    browser.is_content()
}

/// An empty result says which selector, and which of its matchers, finds nothing.
fn says_why_a_result_is_empty(browser: &mut Browser, base: &str) -> Result<()> {
    browser.open(&format!("{base}/graph"))?;
    browser.write("sum(demo_requests_total{job=\"api\", method=\"PATCH\"}) > on () up")?;
    browser.press("Escape", 0)?;
    browser.press("Enter", 0)?;
    let lines = browser.until("document.querySelector('.why')?.innerText.split('\\n')")?;
    let wanted = [
        "demo_requests_total{job=\"api\", method=\"PATCH\"}: no series",
        "without method=\"PATCH\": 3 series",
        "up: 2 series",
    ];
    ensure!(lines == json!(wanted), "{lines}");
    browser.click(&named(".why a", "3 series"), 0)?;
    browser.until("document.querySelectorAll('.output tbody tr').length === 3")?;
    browser.is_content()
}

fn draws_series(browser: &mut Browser, base: &str) -> Result<()> {
    browser.open(&format!("{base}/graph?g0.expr=demo_requests_total&g0.tab=0&g0.range_input=15m"))?;
    // What all series have stands once, the others show where they differ.
    browser.shows("All: demo_requests_total{job=\"api\"}")?;
    let legend = "[...document.querySelectorAll('.legend .row')]";
    let names = format!("{legend}.map((row) => row.querySelector('.mono').textContent)");
    let rows = browser.js(&names)?;
    let own = [("a:1", "GET"), ("a:1", "POST"), ("b:2", "GET")];
    let own = own.map(|(instance, method)| format!("{{instance=\"{instance}\", method=\"{method}\"}}"));
    ensure!(rows == json!(own), "{rows}");
    // The values grow from one to the next.
    browser.click(&named(".heads button", "Max"), 0)?;
    let rows = browser.js(&names)?;
    ensure!(rows == json!([&own[2], &own[1], &own[0]]), "{rows}");
    browser.click(&named(".heads button", "Series"), 0)?;
    browser.point(&first(".chart"), (0.7, 0.4))?;
    let tip = browser.until("document.querySelector('.tip:not([hidden])')?.innerText")?;
    let tip = tip.as_str().context("a tip")?;
    ensure!(tip.contains("UTC") && tip.contains("method=") && !tip.contains("job="), "{tip}");
    // A click shows one alone, another all; with Ctrl one is hidden.
    let shown = format!("{legend}.map((row) => row.getAttribute('aria-pressed') === 'true').join()");
    for (row, modifiers, wanted) in [
        (1, 0, "false,true,false"),
        (1, 0, "true,true,true"),
        (0, CTRL, "false,true,true"),
        (0, CTRL, "true,true,true"),
        (1, 0, "false,true,false"),
    ] {
        browser.click(&format!("{legend}[{row}]"), modifiers)?;
        browser.until(&format!("{shown} === '{wanted}'"))?;
    }
    // A quarter of the width is drawn over; the range is about that much of a quarter of an hour.
    browser.draw(&first(".chart"), 0.4, 0.65)?;
    browser.until("location.search.includes('end_input')")?;
    let range = browser
        .js("import('/ui/link.js').then(({fromLink}) => fromLink(location.search).panels[0].range)")?;
    ensure!(range.as_i64().is_some_and(|range| (200_000..260_000).contains(&range)), "{range}");
    // What was chosen stays.
    browser.until(&format!("!document.querySelector('.old') && {shown} === 'false,true,false'"))?;
    browser.is_content()
}

/// The share of pixels of the first drawing that have a colour of its own.
const INK: &str = "(() => { const c = document.createElement('canvas'); const from = document.querySelector('figure canvas');
    [c.width, c.height] = [from.width, from.height]; const ink = c.getContext('2d', {willReadFrequently: true}); ink.drawImage(from, 0, 0);
    const {data} = ink.getImageData(0, 0, c.width, c.height);
    let n = 0; for (let at = 0; at < data.length; at += 4) if (data[at + 3] > 0 && data[at] > data[at + 2] + 40) n++; return n / data.length * 4; })()";

fn draws_histograms(browser: &mut Browser, base: &str) -> Result<()> {
    browser.open(&format!("{base}/graph?g0.expr=demo_latency_seconds&g0.tab=0&g0.range_input=15m"))?;
    browser.until(&format!("{INK} > 0.2 && {INK} < 0.95"))?;
    browser.point(&first("figure .chart"), (0.6, 0.5))?;
    browser.until("document.querySelector('figure .tip')?.innerText.includes('in total')")?;
    // In a table they are bars, the longest for the fullest bucket.
    browser.click(&named("[role=tab]", "Table"), 0)?;
    browser.until("document.querySelectorAll('.bars i').length === 3")?;
    let widths = browser.js(
        "[...document.querySelectorAll('.bars i')].map((bar) => Math.round(parseFloat(bar.style.width)))",
    )?;
    ensure!(widths == json!([100, 13, 5]), "{widths}");
    browser.is_content()
}

fn says_what_is_no_time(browser: &mut Browser, base: &str) -> Result<()> {
    browser.open(&format!("{base}/graph?g0.expr=up&g0.end_input=tomorrow"))?;
    browser.shows("g0.end_input=tomorrow, which is not a time")?;
    browser.click(&first("input.long"), 0)?;
    browser.write("2026-02-31 10:00")?;
    browser.press("Enter", 0)?;
    browser.shows("“2026-02-31 10:00” is not a time. Times in UTC look like this: 2026-11-22 10:11:12")?;
    ensure!(browser.js("document.querySelector('input.long').getAttribute('aria-invalid')")? == "true");
    let times = browser.js(
        "import('/ui/time.js').then(({parseTime}) => ['1767323045', '2026-01-02T04:04:05+01:00', '2026-01-02 03:04', '', 'then', '25:00', '2026-13-01']
           .map((text) => parseTime(text, true)).map((time) => Number.isNaN(time) ? 'none' : time))",
    )?;
    let whole = 1_767_323_045_000_i64;
    let wanted = json!([whole, whole, whole - 5000, null, "none", "none", "none"]);
    ensure!(times == wanted, "{times}");
    browser.is_content()
}

fn finds_targets(browser: &mut Browser, base: &str) -> Result<()> {
    browser.open(&format!("{base}/targets"))?;
    for text in [
        "self 1 of 1 up",
        "broken 0 of 1 up",
        "nothing (no targets)",
        "cloud (no targets)",
        "rds_sd_configs has no effect",
        "picky (no targets)",
        "Relabeling dropped all 1 discovered targets",
    ] {
        browser.shows(text)?;
    }
    // Badges stay on one line.
    ensure!(
        browser.js(
            "Math.max(...[...document.querySelectorAll('.badge, .pill')].map((one) => one.offsetHeight)) < 26"
        )? == true
    );
    browser.click(&first("input[type=checkbox]"), 0)?;
    browser.until(
        "!document.body.innerText.includes('1 of 1 up') && document.body.innerText.includes('0 of 1 up')",
    )?;
    browser.until("location.search === '?health=unknown&health=down'")?;
    // "/" leads to the search.
    browser.write("/refused brok")?;
    browser.until("document.querySelectorAll('section.card').length === 1")?;
    browser.open(&format!("{base}/targets?search=nowhere"))?;
    browser.shows("No targets match.")?;
    browser.open(&format!("{base}/service-discovery?pool=picky"))?;
    browser.click(&named("button", "Steps"), 0)?;
    for text in ["regex: \"gone.*\"", "host=\"gone\"", "drops the target"] {
        browser.shows(text)?;
    }
    browser.is_content()
}

fn shows_the_configuration(browser: &mut Browser, base: &str) -> Result<()> {
    browser.open(&format!("{base}/config"))?;
    browser.shows("job_name: cloud")?;
    ensure!(browser.js("(() => { const text = document.querySelector('pre.text'); return text.scrollHeight <= text.clientHeight; })()")? == true);
    browser.js("document.addEventListener('copy', () => { window.copied = document.activeElement.value ?? String(getSelection()); })")?;
    browser.js("Object.defineProperty(window, 'isSecureContext', {value: false}), 1")?;
    browser.click(&named("button", "Copy"), 0)?;
    browser.shows("Copied")?;
    browser.until("window.copied?.includes('job_name: cloud')")?;
    browser.is_content()
}

/// Every page that the navigation names is there, fits a small window, and can be left by keys.
fn fits_small_windows(browser: &mut Browser, base: &str) -> Result<()> {
    browser.open(&format!("{base}/graph?g0.expr=demo_hostile&g0.tab=0"))?;
    let links = browser.until("[...document.querySelectorAll('nav .menu a')].map((link) => link.href)")?;
    let links = links.as_array().context("links")?;
    ensure!(links.len() >= 10);
    browser.size(400, 800)?;
    for link in links.iter().filter_map(Value::as_str) {
        browser.open(link)?;
        browser.until("document.querySelector('main').innerText.length > 10")?;
        ensure!(
            browser.js("document.documentElement.scrollWidth <= innerWidth")? == true,
            "{link} is wider than the window"
        );
        ensure!(browser.js("document.querySelectorAll('nav [aria-current=page]').length")? == 1, "{link}");
        browser.is_content().with_context(|| link.to_owned())?;
    }
    browser.size(1280, 900)
}

#[test]
fn pages_do_their_work() -> Result<()> {
    if !tests::tier("browser", browser::missing()) {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("self.json");
    std::fs::write(&file, "[]")?;
    let flag = config(
        folder.path(),
        "global: {scrape_interval: 1s}\nscrape_configs:\n\
         - {job_name: self, file_sd_configs: [{files: [self.json], refresh_interval: 1s}]}\n\
         - {job_name: broken, static_configs: [{targets: ['127.0.0.1:1'], labels: {note: a label value with spaces that is rather long}}]}\n\
         - {job_name: nothing, file_sd_configs: [{files: [none.json]}]}\n\
         - {job_name: cloud, rds_sd_configs: [{region: r}]}\n\
         - {job_name: picky, static_configs: [{targets: ['gone:1']}], relabel_configs: [\
           {source_labels: [__address__], regex: '(.*):.*', target_label: host},\
           {source_labels: [host], regex: gone.*, action: drop}]}\n",
    )?;
    let mut node = Node::start(&folder.path().join("data"), &[&flag])?;
    std::fs::write(&file, json!([{"targets": [node.address]}]).to_string())?;
    // Charts end at the last step of their grid.
    let series = demo(SystemClock::new().now_ms() - 30_000);
    ensure!(send(&mut node.client(), Version::V2, None, &body_v2(&series))?.status == 204);
    node.eventually(Duration::from_secs(30), "both targets were tried", |node| {
        Ok((node.value("count(up)", None)? == Some(2.0) && node.value("sum(up)", None)? == Some(1.0))
            .then_some(()))
    })?;

    let base = format!("http://{}", node.address);
    let mut browser = Browser::start()?;
    shows(&mut browser, &node, "graph?g0.expr=demo_hostile", &[SHOWN, "<img src=x", "4.5"])?;
    shows(&mut browser, &node, "graph?g0.expr=demo_hostile&g0.tab=0", &[SHOWN])?;
    type Part = fn(&mut Browser, &str) -> Result<()>;
    let parts: [(&str, Part); 11] = [
        ("expressions", reads_expressions),
        ("completion", completes),
        ("links", opens_links),
        ("empty results", says_why_a_result_is_empty),
        ("series", draws_series),
        ("histograms", draws_histograms),
        ("times", says_what_is_no_time),
        ("targets", finds_targets),
        ("configuration", shows_the_configuration),
        ("small windows", fits_small_windows),
        ("missing scripts", comes_back_without_help),
    ];
    for (name, part) in parts {
        part(&mut browser, &base).context(name)?;
    }
    Ok(())
}
