//! Follows `docs/get-started/migrate/prometheus.md` with a real HA pair: its code blocks are the configuration and the commands.

#![allow(clippy::disallowed_methods, reason = "it polls real processes, and extends their PATH")]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use benches::http::{Client, encoded};
use model::seam::{Clock as _, SystemClock};
use model::time::format_rfc3339;
use serde_json::{Value, json};
use tests::node::{Node, binary, free_address};
use tests::peer::{Helper, of_package, of_prometheus3, script};
use tests::sink::mock;

/// Detects a hang.
const TIMEOUT: Duration = Duration::from_secs(120);
const HISTORY_MS: i64 = 3 * 3_600_000;
const RULES: &str =
    "groups: [{name: shop, interval: 1s, rules: [{alert: Lag, expr: 'max(db_lag_seconds) > 600'}]}]";

fn now_ms() -> i64 {
    SystemClock::new().now_ms()
}

/// What the target exposes at `ms`. It has labels of its own with the usual names of external ones.
fn exposition(ms: i64) -> [(&'static str, &'static str, i64); 4] {
    [
        ("orders_total", "", ms / 100),
        ("db_lag_seconds", r#"replica="1","#, 1),
        ("db_lag_seconds", r#"replica="2","#, 900),
        ("db_size_bytes", r#"cluster="main","#, 7),
    ]
}

struct Guide {
    text: String,
    dir: PathBuf,
}

impl Guide {
    /// The code blocks of a step.
    fn step<const N: usize>(&self, number: usize) -> Result<[String; N]> {
        let section = self.text.split("\n## ").nth(number).context("a step")?;
        let blocks = section.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
        let blocks: Vec<_> = blocks.map(|(_, code)| code.to_owned()).collect();
        blocks.try_into().map_err(|blocks| anyhow::anyhow!("step {number} has other blocks: {blocks:#?}"))
    }

    /// Whether the commands succeed in the directory of the first Prometheus, and their output.
    fn run(&self, commands: &str) -> Result<(bool, String)> {
        let output = Command::new("bash")
            .args(["-eo", "pipefail", "-c", commands])
            .current_dir(self.dir.join("a"))
            .env("PATH", format!("{}:{}", self.dir.join("bin").display(), std::env::var("PATH")?))
            .output()?;
        Ok((output.status.success(), String::from_utf8([output.stdout, output.stderr].concat())?))
    }
}

/// Replaces the configuration of a Prometheus or of Isobar.
fn reload(address: &str, file: &Path, config: &str) -> Result<()> {
    std::fs::write(file, config)?;
    let (status, body) = Client::new(address).request("POST", "/-/reload", &[], &[])?;
    ensure!(status == 200, "{config}: {}", String::from_utf8_lossy(&body));
    Ok(())
}

fn wait_until(address: &str, path: &str, holds: impl Fn(&Value) -> bool) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let response =
            Client::new(address).get(path).and_then(|body| Ok(serde_json::from_slice::<Value>(&body)?));
        if response.as_ref().is_ok_and(|response| holds(&response["data"]) || holds(response)) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{address}{path}: {response:?}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Waits until `condition` has a result at `ms`, or now.
fn expect(address: &str, condition: &str, ms: Option<i64>) -> Result<()> {
    let time = ms.map(|ms| format!("&time={}", format_rfc3339(ms))).unwrap_or_default();
    wait_until(address, &format!("/api/v1/query?query={}{time}", encoded(condition)), |data| {
        data["result"][0].is_object()
    })
}

/// Starts a Prometheus that has scraped `target` for some hours.
fn start_prometheus(
    binaries: &[String],
    dir: &Path,
    address: &str,
    target: &str,
    config: &str,
) -> Result<Helper> {
    std::fs::create_dir_all(dir.join("rules"))?;
    std::fs::write(dir.join("rules/shop.yml"), RULES)?;
    std::fs::write(dir.join("prometheus.yml"), config)?;
    let (mut history, now) = (String::new(), now_ms());
    for series in 0..4 {
        for ms in (now - HISTORY_MS..now).step_by(5000) {
            let (name, labels, value) = exposition(ms)[series];
            history += &format!(
                "{name}{{{labels}job=\"shop\",instance=\"{target}\"}} {value} {}\n",
                ms as f64 / 1e3
            );
        }
    }
    std::fs::write(dir.join("history.om"), history + "# EOF\n")?;
    let arguments = ["tsdb", "create-blocks-from", "openmetrics", "history.om", "data"];
    let created = Command::new(&binaries[1]).args(arguments).current_dir(dir).output()?;
    ensure!(created.status.success(), "{created:?}");
    let flags =
        ["--web.enable-admin-api", "--web.enable-lifecycle", &format!("--web.listen-address={address}")];
    let server =
        Helper(Command::new(&binaries[0]).args(flags).current_dir(dir).stderr(Stdio::null()).spawn()?);
    Ok(server)
}

#[test]
fn the_prometheus_guide_moves_a_pair_in_and_back() -> Result<()> {
    let alertmanager = |binary| of_package("prometheus-alertmanager", binary);
    let binaries = [
        of_prometheus3("prometheus"),
        of_prometheus3("promtool"),
        alertmanager("prometheus-alertmanager"),
        alertmanager("amtool"),
    ];
    let binaries: Result<Vec<_>, _> = binaries.into_iter().collect();
    if !tests::tier("peers", binaries.clone().err()) {
        return Ok(());
    }
    let (binaries, temporary) = (binaries.map_err(anyhow::Error::msg)?, tempfile::tempdir()?);
    let dir = temporary.path();
    std::fs::create_dir(dir.join("bin"))?;
    std::os::unix::fs::symlink(binary(), dir.join("bin/isobar"))?;
    std::os::unix::fs::symlink(&binaries[3], dir.join("bin/amtool"))?;

    let target = mock(|_, _| {
        (
            200,
            exposition(now_ms())
                .map(|(name, labels, value)| format!("{name}{{{labels}}} {value}\n"))
                .concat(),
        )
    })?;
    let job = format!(
        "scrape_configs:\n- job_name: shop\n  scrape_interval: 1s\n  fallback_scrape_protocol: PrometheusText0.0.4\n  \
         static_configs: [{{targets: ['{target}']}}]\n"
    );
    let (pair, old_alertmanager) = ([("a", free_address()?), ("b", free_address()?)], free_address()?);
    let mut running = Vec::new();
    for (name, address) in &pair {
        running.push(start_prometheus(&binaries, &dir.join(name), address, &target, &job)?);
    }
    let home = dir.join("a");
    std::fs::write(home.join("alertmanager.yml"), "{route: {receiver: team}, receivers: [{name: team}]}")?;
    let flags = ["--config.file=alertmanager.yml", "--storage.path=am", "--cluster.listen-address="];
    // Debian's reads its templates from /usr/share.
    let share = Path::new(&binaries[2]).parent().context("a directory")?.with_file_name("share");
    let mut command = Command::new("unshare");
    command.args(["--mount", "--map-root-user", "sh", "-c", "mount --bind \"$0\" /usr/share && exec \"$@\""]);
    command.arg(share).arg(&binaries[2]);
    command.args(flags).arg(format!("--web.listen-address={old_alertmanager}"));
    running.push(Helper(command.current_dir(&home).stderr(Stdio::null()).spawn()?));
    std::fs::create_dir(home.join("dashboards"))?;
    let panels = json!({"panels": [{"title": "Orders", "targets": [{"expr": "sum(rate(orders_total[5m]))"}, {"expr": "db_size_bytes"}]}]});
    std::fs::write(home.join("dashboards/shop.json"), panels.to_string())?;
    let config = home.join("isobar.yml");
    std::fs::write(&config, "{}")?;
    let node = Node::start(
        &dir.join("isobar"),
        &[&format!("--config.file={}", config.display()), "--web.enable-lifecycle"],
    )?;
    let isobar = node.address.as_str();
    for (_, address) in &pair {
        expect(address, "up == 1", None)?;
    }
    let (live_ms, past_ms) = (now_ms(), Some(now_ms() - HISTORY_MS / 2));
    let text = std::fs::read_to_string(script("../docs/get-started/migrate/prometheus.md"))?
        .replace("isobar:9090", isobar)
        .replace("prometheus:9090", &pair[0].1)
        .replace("alertmanager:9093", &old_alertmanager)
        .replace("2026-12-01T12:00:00Z", &format_rfc3339(live_ms));
    let guide = Guide { text, dir: dir.into() };

    // 1. New samples
    let [ha, remote_write] = guide.step(1)?;
    reload(isobar, &config, &ha)?;
    let reload_pair = |more: &str| {
        pair.iter().try_for_each(|(name, address)| {
            let own = remote_write.replace("prometheus_replica: a", &format!("prometheus_replica: {name}"));
            reload(address, &dir.join(name).join("prometheus.yml"), &(own + more))
        })
    };
    reload_pair(&job)?;
    wait_until(isobar, "/api/v1/status/ha", |data| data["pairs"][0]["replicas"][1].is_object())?;
    let is_whole = r#"count({job="shop", __name__=~"orders_total|db_.*"}) == 4 and sum(db_lag_seconds) == 901 and count(db_size_bytes{cluster="main"})"#;
    expect(isobar, is_whole, None)?;

    // 2. Historical data, both ways, and 3. Compare, which must notice that it is missing.
    let ([import, region], [compare]) = (guide.step(2)?, guide.step(3)?);
    let (is_equal, output) = guide.run(&compare)?;
    assert!(!is_equal && output.contains("orders_total"), "{output}");
    reload(isobar, &config, &(ha.clone() + region.trim_start_matches("isobar:\n")))?;
    expect(isobar, is_whole, past_ms)?;
    expect(isobar, is_whole, None)?;
    reload(isobar, &config, &ha)?;
    for commands in [&import, &compare] {
        let (is_done, output) = guide.run(commands)?;
        assert!(is_done, "{commands}: {output}");
    }
    expect(isobar, is_whole, past_ms)?;
    expect(isobar, r#"abs(rate(orders_total{cluster="eu"}[1h]) - 10) < 0.05"#, None)?;

    // 5. Rules and alerts
    let [rules, silences, built_in] = guide.step(5)?;
    reload(isobar, &config, &format!("{ha}{rules}"))?;
    wait_until(&old_alertmanager, "/api/v2/alerts", |alerts| alerts[0]["labels"]["alertname"] == "Lag")?;
    let rule_files = rules.lines().next().context("rule_files")?;
    let settled = format!("{ha}{}{rule_files}\n", built_in.trim_start_matches("isobar:\n"));
    reload(isobar, &config, &settled)?;
    let silence =
        format!("amtool --alertmanager.url=http://{old_alertmanager} silence add Lag -a ops -c known\n");
    let (is_done, output) = guide.run(&(silence + &silences))?;
    assert!(is_done, "{output}");
    wait_until(isobar, "/api/v2/alerts", |alerts| alerts[0]["status"]["state"] == "suppressed")?;

    // 6. Targets
    let [labels, remote_read] = guide.step(6)?;
    reload(isobar, &config, &format!("{settled}{job}{labels}"))?;
    reload_pair("")?;
    for (_, address) in &pair {
        expect(address, "absent_over_time(orders_total[2s])", None)?;
    }
    let stopped_ms = now_ms();
    expect(isobar, &format!("timestamp(orders_total) > {}", stopped_ms as f64 / 1e3), None)?;
    expect(isobar, is_whole, None)?;
    let moved_ms = now_ms();

    // And back. Only Isobar has samples in this range.
    let range = format!("[{}ms]", moved_ms - stopped_ms);
    let is_read = format!("count(last_over_time(orders_total{range})) == 1");
    reload_pair(&format!("{job}{remote_read}"))?;
    for (_, address) in &pair {
        expect(address, &is_read, Some(moved_ms))?;
        expect(address, "sum(db_lag_seconds) == 901", past_ms)?;
    }
    Ok(())
}
