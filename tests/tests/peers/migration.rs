//! Follows `docs/get-started/migrate/prometheus.md` with a real HA pair: its code blocks are the
//! configuration and the commands.

#![allow(
    clippy::disallowed_methods,
    reason = "it polls real processes, and extends their PATH"
)]

mod incidents;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use model::time::format_rfc3339;
use serde_json::{Value, json};
use testkit::eventually;
use testkit::http::{Client, percent_encode};
use testkit::node::{Node, binary_path, free_loopback_address};
use tests::peer::{ChildGuard, debian_package_binary, prometheus3_binary, script_path};
use tests::sink::start_mock_server;

const HISTORY_MS: i64 = 3 * 3_600_000;
const RULES: &str = "groups: [{name: shop, interval: 1s, rules: [{alert: Lag, expr: 'max(db_lag_seconds) > 600'}]}]";

fn now_ms() -> i64 {
    SystemClock::new().now_ms()
}

/// Returns the samples that the target exposes at `ms`. Some of its own labels have names that are
/// typical of external labels.
fn mock_target_samples_at(ms: i64) -> [(&'static str, &'static str, i64); 4] {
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
    /// Reads the guide, with the addresses of Isobar, the first Prometheus and Alertmanager.
    fn read(dir: &Path, binaries: &[String], addresses: [&str; 3]) -> Result<Self> {
        std::fs::create_dir(dir.join("bin"))?;
        std::os::unix::fs::symlink(binary_path(), dir.join("bin/isobar"))?;
        std::os::unix::fs::symlink(&binaries[3], dir.join("bin/amtool"))?;
        let text =
            std::fs::read_to_string(script_path("../docs/get-started/migrate/prometheus.md"))?
                .replace("isobar:9090", addresses[0])
                .replace("prometheus:9090", addresses[1])
                .replace("alertmanager:9093", addresses[2]);
        Ok(Self {
            text,
            dir: dir.into(),
        })
    }

    /// Returns the code blocks of step `number` of the guide.
    fn code_blocks_of_step<const N: usize>(&self, number: usize) -> Result<[String; N]> {
        let section = self.text.split("\n## ").nth(number).context("a step")?;
        let blocks = section
            .split("```")
            .skip(1)
            .step_by(2)
            .filter_map(|block| block.split_once('\n'));
        // The closing fence of a block in a list has the indentation of all its lines.
        let unindent = |code: &str| {
            let indent = code.rsplit('\n').next().unwrap_or_default();
            format!("\n{code}")
                .replace(&format!("\n{indent}"), "\n")
                .split_off(1)
        };
        let blocks: Vec<_> = blocks.map(|(_, code)| unindent(code)).collect();
        blocks.try_into().map_err(|blocks| {
            anyhow::anyhow!("step {number} has unexpected code blocks: {blocks:#?}")
        })
    }

    /// Runs shell commands in the directory of the first Prometheus. Returns whether they
    /// succeeded, and their output.
    fn run_shell_commands(&self, commands: &str) -> Result<(bool, String)> {
        let output = Command::new("bash")
            .args(["-eo", "pipefail", "-c", commands])
            .current_dir(self.dir.join("a"))
            .env(
                "PATH",
                format!(
                    "{}:{}",
                    self.dir.join("bin").display(),
                    std::env::var("PATH")?
                ),
            )
            .output()?;
        Ok((
            output.status.success(),
            String::from_utf8([output.stdout, output.stderr].concat())?,
        ))
    }
}

/// Replaces the configuration of a Prometheus or of Isobar.
fn reload_config(address: &str, file: &Path, config: &str) -> Result<()> {
    std::fs::write(file, config)?;
    let (status, body) =
        Client::new(address).fetch_status_and_body("POST", "/-/reload", &[], &[])?;
    ensure!(
        status == 200,
        "{config}: {}",
        String::from_utf8_lossy(&body)
    );
    Ok(())
}

fn poll_until_json_response_matches(
    address: &str,
    path: &str,
    predicate: impl Fn(&Value) -> bool,
) -> Result<()> {
    eventually(&format!("{address}{path} matches"), || {
        let response: Value = serde_json::from_slice(&Client::new(address).get(path)?)?;
        ensure!(
            predicate(&response["data"]) || predicate(&response),
            "{response}"
        );
        Ok(())
    })
}

/// Waits until the query `condition` has a result at time `ms`, or at the current time if `ms` is
/// `None`.
fn wait_for_query_result(address: &str, condition: &str, ms: Option<i64>) -> Result<()> {
    let time = ms
        .map(|ms| format!("&time={}", format_rfc3339(ms)))
        .unwrap_or_default();
    poll_until_json_response_matches(
        address,
        &format!("/api/v1/query?query={}{time}", percent_encode(condition)),
        |data| data["result"][0].is_object(),
    )
}

/// Starts a Prometheus that has scraped `target` for some hours.
fn start_prometheus(
    binaries: &[String],
    dir: &Path,
    address: &str,
    target: &str,
    config: &str,
) -> Result<ChildGuard> {
    std::fs::create_dir_all(dir.join("rules"))?;
    std::fs::write(dir.join("rules/shop.yml"), RULES)?;
    std::fs::write(dir.join("prometheus.yml"), config)?;

    let mut history = String::new();
    let now = now_ms();
    for series in 0..4 {
        for ms in (now - HISTORY_MS..now).step_by(5000) {
            let (name, labels, value) = mock_target_samples_at(ms)[series];
            history += &format!(
                "{name}{{{labels}job=\"shop\",instance=\"{target}\"}} {value} {}\n",
                ms as f64 / 1e3
            );
        }
    }

    std::fs::write(dir.join("history.om"), history + "# EOF\n")?;
    let arguments = [
        "tsdb",
        "create-blocks-from",
        "openmetrics",
        "history.om",
        "data",
    ];
    let created = Command::new(&binaries[1])
        .args(arguments)
        .current_dir(dir)
        .output()?;
    ensure!(created.status.success(), "{created:?}");

    spawn_prometheus(binaries, dir, address, &["--web.enable-admin-api"])
}

fn spawn_prometheus(
    binaries: &[String],
    dir: &Path,
    address: &str,
    flags: &[&str],
) -> Result<ChildGuard> {
    let mut command = Command::new(&binaries[0]);
    command.args([
        "--web.enable-lifecycle",
        &format!("--web.listen-address={address}"),
    ]);
    Ok(ChildGuard(
        command
            .args(flags)
            .current_dir(dir)
            .stderr(Stdio::null())
            .spawn()?,
    ))
}

fn start_alertmanager(binaries: &[String], dir: &Path, address: &str) -> Result<ChildGuard> {
    let flags = [
        "--config.file=alertmanager.yml",
        "--storage.path=am",
        "--cluster.listen-address=",
    ];
    // Debian's Alertmanager reads its templates from /usr/share.
    let share = Path::new(&binaries[2])
        .parent()
        .context("a directory")?
        .with_file_name("share");
    let mut command = Command::new("unshare");
    command.args([
        "--mount",
        "--map-root-user",
        "sh",
        "-c",
        "mount --bind \"$0\" /usr/share && exec \"$@\"",
    ]);
    command.arg(share).arg(&binaries[2]);
    command
        .args(flags)
        .arg(format!("--web.listen-address={address}"));
    Ok(ChildGuard(
        command.current_dir(dir).stderr(Stdio::null()).spawn()?,
    ))
}

fn scrape_job(target: &str) -> String {
    format!(
        "scrape_configs:\n- job_name: shop\n  scrape_interval: 1s\n  fallback_scrape_protocol: PrometheusText0.0.4\n  \
         static_configs: [{{targets: ['{target}']}}]\n"
    )
}

/// Returns the paths of Prometheus, promtool, Alertmanager and amtool, or `None` to skip the test.
fn find_binaries() -> Result<Option<Vec<String>>> {
    let alertmanager = |binary| debian_package_binary("prometheus-alertmanager", binary);
    let binaries = [
        prometheus3_binary("prometheus"),
        prometheus3_binary("promtool"),
        alertmanager("prometheus-alertmanager"),
        alertmanager("amtool"),
    ];
    let binaries: Result<Vec<_>, _> = binaries.into_iter().collect();
    if !testkit::has_test_prerequisites("peers", binaries.clone().err()) {
        return Ok(None);
    }
    binaries.map(Some).map_err(anyhow::Error::msg)
}

#[test]
fn the_prometheus_guide_migrates_an_ha_pair_and_rolls_back() -> Result<()> {
    let Some(binaries) = find_binaries()? else {
        return Ok(());
    };
    let temp_dir = tempfile::tempdir()?;
    let dir = temp_dir.path();

    let target = start_mock_server(|_, _| {
        (
            200,
            mock_target_samples_at(now_ms())
                .map(|(name, labels, value)| format!("{name}{{{labels}}} {value}\n"))
                .concat(),
        )
    })?;
    let job = scrape_job(&target);

    let pair = [
        ("a", free_loopback_address()?),
        ("b", free_loopback_address()?),
    ];
    let old_alertmanager = free_loopback_address()?;
    let mut running = Vec::new();
    for (name, address) in &pair {
        running.push(start_prometheus(
            &binaries,
            &dir.join(name),
            address,
            &target,
            &job,
        )?);
    }

    let home = dir.join("a");
    std::fs::write(
        home.join("alertmanager.yml"),
        "{route: {receiver: team}, receivers: [{name: team}]}",
    )?;
    running.push(start_alertmanager(&binaries, &home, &old_alertmanager)?);

    std::fs::create_dir(home.join("dashboards"))?;
    let panels = json!({"panels": [{"title": "Orders", "targets": [{"expr": "sum(rate(orders_total[5m]))"}, {"expr": "db_size_bytes"}]}]});
    std::fs::write(home.join("dashboards/shop.json"), panels.to_string())?;

    let config = home.join("isobar.yml");
    std::fs::write(&config, "{}")?;
    let node = Node::start(
        &dir.join("isobar"),
        &[
            &format!("--config.file={}", config.display()),
            "--web.enable-lifecycle",
        ],
    )?;
    let isobar = node.address.as_str();
    for (_, address) in &pair {
        wait_for_query_result(address, "up == 1", None)?;
    }

    let live_ms = now_ms();
    let past_ms = Some(now_ms() - HISTORY_MS / 2);
    let mut guide = Guide::read(dir, &binaries, [isobar, &pair[0].1, &old_alertmanager])?;
    guide.text = (guide.text).replace("2026-12-01T12:00:00Z", &format_rfc3339(live_ms));

    // Step 1 of the migration guide: forward new samples to Isobar by remote write.
    let [ha, remote_write] = guide.code_blocks_of_step(1)?;
    reload_config(isobar, &config, &ha)?;
    let reload_pair = |extra_config: &str| {
        pair.iter().try_for_each(|(name, address)| {
            let replica_config = remote_write.replace(
                "prometheus_replica: a",
                &format!("prometheus_replica: {name}"),
            );
            reload_config(
                address,
                &dir.join(name).join("prometheus.yml"),
                &(replica_config + extra_config),
            )
        })
    };
    reload_pair(&job)?;
    poll_until_json_response_matches(isobar, "/api/v1/status/ha", |data| {
        data["pairs"][0]["replicas"][1].is_object()
    })?;
    let all_series_present = r#"count({job="shop", __name__=~"orders_total|db_.*"}) == 4 and sum(db_lag_seconds) == 901 and count(db_size_bytes{cluster="main"})"#;
    wait_for_query_result(isobar, all_series_present, None)?;

    // Steps 2 and 3 of the migration guide: make historical data available by both methods
    // (federation and import), and compare the results. The comparison must first detect that the
    // history is missing.
    let [import, region] = guide.code_blocks_of_step(2)?;
    let [compare] = guide.code_blocks_of_step(3)?;
    let (is_equal, output) = guide.run_shell_commands(&compare)?;
    assert!(!is_equal && output.contains("orders_total"), "{output}");

    reload_config(
        isobar,
        &config,
        &(ha.clone() + region.trim_start_matches("isobar:\n")),
    )?;
    wait_for_query_result(isobar, all_series_present, past_ms)?;
    wait_for_query_result(isobar, all_series_present, None)?;
    let (is_equal, output) = guide.run_shell_commands(&compare)?;
    assert!(is_equal, "{output}");

    reload_config(isobar, &config, &ha)?;
    for commands in [&import, &compare] {
        let (succeeded, output) = guide.run_shell_commands(commands)?;
        assert!(succeeded, "{commands}: {output}");
    }
    wait_for_query_result(isobar, all_series_present, past_ms)?;
    wait_for_query_result(
        isobar,
        r#"abs(rate(orders_total{cluster="eu"}[1h]) - 10) < 0.05"#,
        None,
    )?;

    // Step 5 of the migration guide: move rules and alerts to Isobar.
    let [rules, silences, built_in, _] = guide.code_blocks_of_step(5)?;
    reload_config(isobar, &config, &format!("{ha}{rules}"))?;
    poll_until_json_response_matches(&old_alertmanager, "/api/v2/alerts", |alerts| {
        alerts[0]["labels"]["alertname"] == "Lag"
    })?;

    let rule_files = rules
        .lines()
        .find(|it| it.starts_with("rule_files"))
        .context("rule_files")?;
    let built_in_config = format!(
        "{ha}{}{rule_files}\n",
        built_in.trim_start_matches("isobar:\n")
    );
    reload_config(isobar, &config, &built_in_config)?;

    let silence = format!(
        "amtool --alertmanager.url=http://{old_alertmanager} silence add Lag -a ops -c known\n"
    );
    let (succeeded, output) = guide.run_shell_commands(&(silence + &silences))?;
    assert!(succeeded, "{output}");
    poll_until_json_response_matches(isobar, "/api/v2/alerts", |alerts| {
        alerts[0]["status"]["state"] == "suppressed"
    })?;

    // Step 6 of the migration guide: move the scrape targets to Isobar.
    let [labels, remote_read] = guide.code_blocks_of_step(6)?;
    reload_config(isobar, &config, &format!("{built_in_config}{job}{labels}"))?;
    reload_pair("")?;
    for (_, address) in &pair {
        wait_for_query_result(address, "absent_over_time(orders_total[2s])", None)?;
    }

    let stopped_ms = now_ms();
    wait_for_query_result(
        isobar,
        &format!("timestamp(orders_total) > {}", stopped_ms as f64 / 1e3),
        None,
    )?;
    wait_for_query_result(isobar, all_series_present, None)?;
    let moved_ms = now_ms();

    // Roll back to Prometheus. Only Isobar has samples in this time range, so Prometheus must get
    // them by remote read.
    let range = format!("[{}ms]", moved_ms - stopped_ms);
    let remote_read_check = format!("count(last_over_time(orders_total{range})) == 1");
    reload_pair(&format!("{job}{remote_read}"))?;
    for (_, address) in &pair {
        wait_for_query_result(address, &remote_read_check, Some(moved_ms))?;
        wait_for_query_result(address, "sum(db_lag_seconds) == 901", past_ms)?;
    }
    Ok(())
}
