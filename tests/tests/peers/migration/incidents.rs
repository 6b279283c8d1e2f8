//! Follows the guide while incidents begin, last and end, and checks what PagerDuty gets.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tests::receivers::Receivers;

use super::*;

/// An alert for each pod, one on an aggregate, and one on a series that another group records.
const RULES: &str = "groups:
- name: records
  interval: 1s
  rules: [{record: 'pod:broken:sum', expr: 'sum by (pod) (pod_broken)'}]
- name: alerts
  interval: 1s
  rules:
  - {alert: Pod, expr: 'pod_broken > 0', for: 10s}
  - {alert: Aggregate, expr: 'sum by (pod) (pod_broken) > 0', for: 10s}
  - {alert: Recorded, expr: 'pod:broken:sum > 0', for: 10s}
";
const ALERT_NAMES: [&str; 3] = ["Aggregate", "Pod", "Recorded"];
const STEPS: usize = 7;
/// The old Alertmanager lets an alert of Prometheus expire after four times this delay.
const RESEND_DELAY: Duration = Duration::from_secs(8);

/// The pods that are broken. In each step, one breaks and another recovers.
struct Pods {
    broken: Arc<Mutex<BTreeSet<String>>>,
    step: usize,
}

impl Pods {
    fn new() -> Self {
        let ending = (0..STEPS).map(|step| format!("ends-{step}"));
        let broken = Arc::new(Mutex::new(ending.chain(["lasts".into()]).collect()));
        Self { broken, step: 0 }
    }

    /// Runs a step of the guide, and leaves its faults `time` to show.
    fn during(&mut self, time: Duration, step: impl FnOnce() -> Result<()>) -> Result<()> {
        assert!(self.broken.lock().remove(&format!("ends-{}", self.step)));
        self.broken.lock().insert(format!("begins-{}", self.step));
        self.step += 1;
        step()?;
        std::thread::sleep(time);
        Ok(())
    }

    fn wait_for_incidents(&self, pagerduty: &Receivers) -> Result<()> {
        let pods = self.broken.lock().clone();
        let summaries = |alert| pods.iter().map(move |pod| format!("{alert} {pod}"));
        let expected = Vec::from_iter(ALERT_NAMES.into_iter().flat_map(summaries));
        eventually("the broken pods have incidents, and no others", || {
            let open = pagerduty.open_incidents("/pagerduty");
            ensure!(open == expected, "{open:?}");
            Ok(())
        })
    }
}

/// Returns the summaries of the incidents that were resolved at some time.
fn resolved_incidents(pagerduty: &Receivers) -> BTreeSet<String> {
    let events = pagerduty.notifications_at("/pagerduty");
    let with_action = |action: &'static str| {
        let bodies = events.iter().map(|it| &it.body);
        bodies.filter(move |it| it["event_action"] == action)
    };
    with_action("trigger")
        .filter(|it| with_action("resolve").any(|end| end["dedup_key"] == it["dedup_key"]))
        .filter_map(|it| it["payload"]["summary"].as_str().map(String::from))
        .collect()
}

#[test]
fn the_prometheus_guide_loses_no_page_and_resolves_no_live_incident() -> Result<()> {
    let Some(binaries) = find_binaries()? else {
        return Ok(());
    };
    let temp_dir = tempfile::tempdir()?;
    let (dir, home) = (temp_dir.path(), temp_dir.path().join("a"));
    let (mut pods, pagerduty) = (Pods::new(), Receivers::start()?);
    let broken = Arc::clone(&pods.broken);
    let target = start_mock_server(move |_, _| {
        let broken = broken.lock();
        let names = (0..STEPS).flat_map(|it| [format!("begins-{it}"), format!("ends-{it}")]);
        let line = |pod| {
            format!(
                "pod_broken{{pod=\"{pod}\"}} {}\n",
                u8::from(broken.contains(&pod))
            )
        };
        (200, names.chain(["lasts".into()]).map(line).collect())
    })?;

    let (old_alertmanager, isobar_dir) = (free_loopback_address()?, dir.join("isobar"));
    let pair = [
        ("a", free_loopback_address()?),
        ("b", free_loopback_address()?),
    ];
    let config = dir.join("isobar.yml");
    std::fs::write(&config, "{}")?;
    let config_flag = format!("--config.file={}", config.display());
    let node = Node::start(&isobar_dir, &[&config_flag, "--web.enable-lifecycle"])?;
    let isobar = node.address.as_str();
    let mut guide = Guide::read(dir, &binaries, [isobar, &pair[0].1, &old_alertmanager])?;
    // The offset keeps its proportion to the time after which alerts expire.
    guide.text = guide.text.replace("offset: 30s", "offset: 10s");
    let [ha, forwarding] = guide.code_blocks_of_step(1)?;
    let [rules, silences, built_in, compare] = guide.code_blocks_of_step(5)?;
    let [labels, _] = guide.code_blocks_of_step(6)?;

    let receiver = json!({
        "url": format!("http://{}/pagerduty", pagerduty.address), "routing_key": "k".repeat(32),
        "description": "{{ .GroupLabels.alertname }} {{ .GroupLabels.pod }}",
    });
    let routes = json!({
        "route": {"receiver": "pager", "group_by": ["..."], "group_wait": "1s", "group_interval": "2s"},
        "receivers": [{"name": "pager", "pagerduty_configs": [receiver]}],
    });
    let own_rules = RULES.replacen("  interval", "  labels: {cluster: eu}\n  interval", 1);
    for (dir, rules) in [(dir, &*own_rules), (&home, RULES), (&dir.join("b"), RULES)] {
        std::fs::create_dir_all(dir.join("rules"))?;
        std::fs::write(dir.join("rules/shop.yml"), rules)?;
        std::fs::write(dir.join("alertmanager.yml"), routes.to_string())?;
    }
    let alertmanager = start_alertmanager(&binaries, &home, &old_alertmanager)?;

    let job = scrape_job(&target);
    let to_alertmanager = rules.lines().last().context("alertmanagers")?;
    let forwarding = forwarding.replace(
        "remote_write:",
        &format!("{to_alertmanager}\nremote_write:"),
    );
    let for_replica =
        |name: &str, config: &str| config.replace("replica: a", &format!("replica: {name}"));
    let start_replica = |(name, address): &(&str, String), config: &str| {
        std::fs::write(
            dir.join(name).join("prometheus.yml"),
            for_replica(name, config),
        )?;
        let delay = format!("--rules.alert.resend-delay={}s", RESEND_DELAY.as_secs());
        let server = spawn_prometheus(&binaries, &dir.join(name), address, &[&delay])?;
        wait_for_query_result(address, "timestamp(up) > time() - 1", None)?;
        anyhow::Ok(server)
    };
    let reload_pair = |config: &str| {
        pair.iter().try_for_each(|(name, address)| {
            reload_config(
                address,
                &dir.join(name).join("prometheus.yml"),
                &for_replica(name, config),
            )
        })
    };
    let (before, _) = forwarding
        .split_once("remote_write:")
        .context("remote_write")?;
    let old_work = format!("rule_files: [rules/*.yml]\n{job}");
    let servers = pair
        .iter()
        .map(|it| start_replica(it, &format!("{before}{old_work}")));
    let mut servers = servers.collect::<Result<Vec<_>>>()?;
    pods.wait_for_incidents(&pagerduty)?;

    let pause = Duration::from_secs(8);
    pods.during(pause, || {
        reload_config(isobar, &config, &ha)?;
        reload_pair(&format!("{forwarding}{old_work}"))?;
        wait_for_query_result(isobar, "ALERTS_FOR_STATE offset 10s", None)
    })?;
    pods.during(Duration::ZERO, || {
        let moved_at = now_ms() / 1000 - 20;
        reload_config(isobar, &config, &format!("{ha}{rules}"))?;
        poll_until_json_response_matches(isobar, "/api/v1/alerts", |data| {
            let alerts = data["alerts"].as_array().into_iter().flatten();
            let is_continued =
                |it: &&Value| it["activeAt"].as_str() < Some(&format_rfc3339(moved_at * 1000 + 1));
            alerts
                .filter(|it| it["labels"]["pod"] == "lasts")
                .filter(is_continued)
                .count()
                == ALERT_NAMES.len()
        })
    })?;
    pods.during(4 * RESEND_DELAY, || {
        for replica in &pair {
            drop(servers.remove(0));
            servers.push(start_replica(replica, &format!("{forwarding}{job}"))?);
        }
        Ok(())
    })?;

    let run = |commands: &str| {
        let (succeeded, output) = guide.run_shell_commands(commands)?;
        ensure!(succeeded, "{commands}: {output}");
        Ok(())
    };
    let both = format!("{ha}{}{rules}", built_in.trim_start_matches("isobar:\n"));
    pods.during(pause, || {
        run(&silences)?;
        reload_config(isobar, &config, &both)?;
        // An alert can end between the two requests of the comparison.
        eventually("the same receivers are notified", || run(&compare))
    })?;
    let alone = both.replace(to_alertmanager, "");
    pods.during(pause, || {
        drop(alertmanager);
        reload_config(isobar, &config, &alone)
    })?;
    pods.during(Duration::ZERO, || {
        reload_config(isobar, &config, &format!("{alone}{job}{labels}"))?;
        poll_until_json_response_matches(isobar, "/api/v1/targets", |data| {
            data["activeTargets"][0]["health"] == "up"
        })
    })?;
    pods.during(pause, || reload_pair(&forwarding))?;

    assert_eq!(pods.step, STEPS);
    pods.wait_for_incidents(&pagerduty)?;
    let resolved = resolved_incidents(&pagerduty);
    let has_ended = |summary: &String| summary.contains(" ends-");
    assert!(resolved.iter().all(has_ended), "{resolved:?}");
    assert_eq!(resolved.len(), STEPS * ALERT_NAMES.len());
    Ok(())
}
