//! A second region, `us`, joins the cluster, which is the region `eu`. Both evaluate a global rule.
//! The link between them becomes slow, is partitioned and recovers, while incidents begin and end
//! in both, and a user of `eu` edits a rule group that they share.

mod incidents;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::eventually;
use testkit::node::Node;

use self::incidents::{ALERT, Incidents};
use super::client::{Api, Request, json_array_items};
use super::config::merge_json;
use super::region_link::{LinkState, RegionLink};
use super::wait::{now_ms, sleep_until_ms};
use super::{NODES, Production};
use crate::receivers::Receivers;

const EU: usize = 0;
const US: usize = 1;
const NAMES: [&str; 2] = ["eu", "us"];
/// How long to watch for a wrong notification: two rule evaluations and a notification flush.
const OBSERVATION_MS: i64 = 3_000;

struct TwoRegions {
    us: Node,
    /// The API clients of the regions `eu` and `us`.
    apis: [Api; 2],
    /// The links to `eu` and to `us`, each from the other region.
    links: [RegionLink; 2],
    incidents: Incidents,
    _directory: TempDir,
}

pub(super) fn degrade_and_restore_network_between_regions(
    production: &mut Production,
) -> Result<()> {
    let mut regions = TwoRegions::start(production)?;
    let outcome = regions.run_region_link_fault_scenario(production);
    let us_log = regions.us.kill_and_take_log()?.join("\n");
    outcome.with_context(|| format!("with a second region, whose log is:\n{us_log}"))?;

    write_and_reload_config_on_all_nodes(production, &production.config.document)
}

fn write_and_reload_config_on_all_nodes(production: &Production, document: &Value) -> Result<()> {
    (0..NODES).try_for_each(|node| {
        production
            .cluster
            .write_and_reload_config(node, &document.to_string())
    })
}

/// Writes the global rule file and a copy of the cluster's `alertmanager.yml` with a route to
/// `receivers`. Returns the configuration fragment that loads them in both regions.
fn write_global_alerting_config(production: &Production, receivers: &Receivers) -> Result<Value> {
    let config = &production.config;
    let rule = json!({"alert": ALERT, "expr": "region_incident == 1"});
    let rules = json!({"groups": [{"name": "global", "interval": "1s", "rules": [rule]}]});
    let rule_file =
        json!({"path": config.write_file("global-rules.yml", &rules)?, "partial_response": true});

    let mut routing: Value =
        serde_json::from_slice(&std::fs::read(config.file_path("alertmanager.yml"))?)?;
    let url = format!("http://{}{}", receivers.address, incidents::PATH);
    merge_json(
        &mut routing,
        json!({
            "route": {"routes": [{"matchers": [format!("alertname={ALERT}")], "receiver": "global"}]},
            "receivers": [{"name": "global", "webhook_configs": [{"url": url}]}],
        }),
    );
    let routing = config.write_file("global-alertmanager.yml", &routing)?;
    Ok(json!({"isobar": {"alertmanager_file": routing, "federation": {"rule_files": [rule_file]}}}))
}

/// Returns the configuration fragment that lists both regions, for the region `local_region` at
/// `address`.
fn regions_config(local_region: usize, address: &str, links: &[RegionLink; 2]) -> Value {
    let regions = [EU, US].map(|region| {
        let name = NAMES[region];
        if region == local_region {
            return json!({"name": name, "endpoints": [format!("http://{address}")]});
        }
        let endpoint = format!("http://{}", links[region].address);
        json!({"name": name, "endpoints": [endpoint], "required": false, "timeout": "3s"})
    });
    json!({"isobar": {"federation": {"regions": regions, "definitions": {"homes": ["eu"]}}}})
}

impl TwoRegions {
    fn start(production: &mut Production) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let us_file = production.config.write_file("us.yml", &json!({}))?;
        let config_flag = format!("--config.file={}", us_file.display());
        let us = Node::start(
            &directory.path().join("data"),
            &[
                &config_flag,
                "--cluster.shards=1",
                "--web.enable-lifecycle",
                "--region=us",
            ],
        )?;
        let apis = [production.random_node_api(), Api::new(&us.address)];
        let links = [
            RegionLink::start(&apis[EU].address)?,
            RegionLink::start(&apis[US].address)?,
        ];

        let receivers = Receivers::start()?;
        let alerting = write_global_alerting_config(production, &receivers)?;
        let mut documents = [production.config.document.clone(), json!({})];
        for (region, document) in documents.iter_mut().enumerate() {
            merge_json(document, alerting.clone());
            merge_json(
                document,
                regions_config(region, &apis[region].address, &links),
            );
        }
        write_and_reload_config_on_all_nodes(production, &documents[EU])?;
        production.config.write_file("us.yml", &documents[US])?;
        apis[US].send_expecting_success(&Request::post("/-/reload", "text/plain", Vec::new()))?;

        let incidents = Incidents::new(apis.clone(), receivers);
        Ok(Self {
            us,
            apis,
            links,
            incidents,
            _directory: directory,
        })
    }

    fn run_region_link_fault_scenario(&mut self, production: &mut Production) -> Result<()> {
        for (name, region) in [
            ("eu-lasting", EU),
            ("us-lasting", US),
            ("eu-ending", EU),
            ("us-ending", US),
        ] {
            self.incidents.begin_incident(name, region);
        }
        self.wait_until_regions_agree()?;
        self.store_shared_group("before_partition")?;
        self.wait_until_us_evaluates("before_partition")?;

        production.print_progress("us is slow");
        self.set_link_states(LinkState::Slow)?;
        self.incidents.begin_incident("eu-while-slow", EU);
        self.incidents.wait_for_firing_notifications()?;

        production.print_progress("the regions are partitioned");
        self.set_link_states(LinkState::Partitioned)?;
        self.incidents.begin_incident("us-while-partitioned", US);
        let silence = self.create_silence()?;
        let response = self.store_shared_group("while_partitioned")?;
        ensure!(response.contains("not in force in region us"), "{response}");
        self.wait_until_us_evaluates("before_partition")?;
        production.await_progress_and_verify_workloads()?;
        self.incidents.wait_for_firing_notifications()?;
        self.check_each_region_reports_the_other_missing(production)?;

        // Each region keeps firing the alert for the other region's ended incident, and must not
        // send a notification for it when the link recovers.
        production.print_progress("two incidents end");
        self.incidents.end_incident("eu-ending")?;
        self.incidents.end_incident("us-ending")?;
        self.wait_and_verify_received_notifications()?;

        production.print_progress("us returns");
        self.set_link_states(LinkState::Healthy)?;
        self.wait_until_regions_agree()?;
        eventually("us has the silence that it missed", || {
            self.apis[US].send_expecting_success(&Request::get(&silence))
        })?;

        self.wait_until_us_evaluates("while_partitioned")?;

        production.print_progress("all incidents end");
        self.incidents.end_all_incidents()?;
        self.wait_until_regions_agree()?;
        self.wait_and_verify_received_notifications()
    }

    /// Stores a rule group for `us` in `eu`, and returns the response.
    fn store_shared_group(&self, record: &str) -> Result<String> {
        let group = json!({"name": "shared", "rules": [{"record": record, "expr": "vector(1)"}]});
        let path = "/config/v1/rules/regions?regions=us";
        let request = Request::post(path, "application/yaml", group.to_string().into_bytes());
        self.apis[EU].send_expecting_success(&request)
    }

    fn wait_until_us_evaluates(&self, record: &str) -> Result<()> {
        eventually("us has the shared rule group", || {
            let request = Request::get("/api/v1/rules?own=true");
            let rules = self.apis[US].send_expecting_success(&request)?;
            ensure!(rules.contains(record), "{rules}");
            Ok(())
        })
    }

    /// Sets the state of the links in both directions. For a fault, waits until it has affected
    /// traffic on both.
    fn set_link_states(&self, state: LinkState) -> Result<()> {
        self.links
            .iter()
            .for_each(|link| link.set_link_state(state));
        if state == LinkState::Healthy {
            return Ok(());
        }
        eventually("the fault takes effect", || {
            self.links
                .iter()
                .try_for_each(RegionLink::ensure_link_fault_affected_traffic)
        })
    }

    /// Waits until both regions fire alerts for exactly the ongoing simulated incidents, and all
    /// notifications have arrived.
    fn wait_until_regions_agree(&self) -> Result<()> {
        for (api, region) in self.apis.iter().zip(NAMES) {
            self.incidents
                .wait_for_condition_failing_on_wrong_notification(
                    &format!("{region} fires for the live incidents"),
                    || {
                        let path = format!("/api/v2/alerts?filter=alertname%3D{ALERT}");
                        let alerts: Value = serde_json::from_str(
                            &api.send_expecting_success(&Request::get(&path))?,
                        )?;
                        let mut firing: Vec<&str> = json_array_items(&alerts)
                            .iter()
                            .filter_map(|alert| alert["labels"]["instance"].as_str())
                            .collect();
                        firing.sort_unstable();
                        ensure!(
                            firing == self.incidents.ongoing_incident_names(),
                            "it fires for {firing:?}"
                        );
                        Ok(())
                    },
                )?;
        }
        self.incidents.wait_for_firing_notifications()?;
        self.incidents.wait_for_resolved_notifications()
    }

    fn check_each_region_reports_the_other_missing(&self, production: &Production) -> Result<()> {
        let has_missed = |api: &Api, region: &str| {
            api.scrape_node_metric_value(&format!(
                "isobar_rule_missing_regions_total{{region=\"{region}\"}}"
            ))
            .is_ok_and(|count| count > 0.0)
        };
        ensure!(
            has_missed(&self.apis[US], "eu"),
            "the rule of us has not missed eu"
        );
        let mut nodes = (0..NODES).map(|node| Api::for_node(&production.cluster, node));
        ensure!(
            nodes.any(|api| has_missed(&api, "us")),
            "the rule of eu has not missed us"
        );
        Ok(())
    }

    /// Creates a silence for all regions that reaches only `eu`, and returns its URL path. It
    /// matches no alert.
    fn create_silence(&self) -> Result<String> {
        let silence = json!({
            "matchers": [{"name": "alertname", "value": "Maintenance", "isRegex": false}],
            "startsAt": "2026-01-01T00:00:00Z",
            "endsAt": "2100-01-01T00:00:00Z",
            "createdBy": "scenario",
            "comment": "",
        });
        let request = Request::post(
            "/api/v2/silences?all_regions=true",
            "application/json",
            silence.to_string().into_bytes(),
        );
        let report: Value = serde_json::from_str(&self.apis[EU].send_expecting_success(&request)?)?;
        ensure!(report["missingRegions"] == json!(["us"]), "{report}");
        Ok(format!(
            "/api/v2/silence/{}",
            report["silenceID"].as_str().context("no ID")?
        ))
    }

    fn wait_and_verify_received_notifications(&self) -> Result<()> {
        sleep_until_ms(now_ms() + OBSERVATION_MS);
        self.incidents.ensure_no_wrong_notification_received()
    }
}
