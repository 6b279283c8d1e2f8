//! A running installation. Every wait also checks that the pager has received nothing wrong.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use testkit::{HANG_TIMEOUT, Random, Wait};

use super::TierPlan;
use super::files::Files;
use super::hosts::{FRONTEND, Hosts, Name, RULE_NODE, SCRAPERS, STORAGE, US};
use super::pager::{Incident, Pager};
use super::rules::{self, FROM_MISSING_DATA, LIVE, TARGET_DOWN, TENANT_ALERT};
use super::senders::{Senders, TENANT};
use super::targets::{PODS, Targets};
use super::timers::{PAGE_LIMIT_MS, Timers, duration};
use crate::cluster::is_healthy_status;
use crate::production::client::{Api, Request, json_array_items};
use crate::production::wait::{now_ms, sleep_until_ms};

pub(super) const QUORUM_LOST: &str = "IsobarQuorumLost";
pub(super) const CANNOT_STORE: &str = "IsobarCannotStore";
pub(super) const NO_NODE_FOR_ROLE: &str = "IsobarNoNodeForRole";
pub(super) const CLOCK_WRONG: &str = "IsobarClockWrong";
const SENDERS_MISSING: &str = "IsobarSendersMissing";
const BUILT_IN: [&str; 8] = [
    "IsobarSendersRejected",
    "IsobarNodeStalled",
    "IsobarNoProgress",
    QUORUM_LOST,
    CANNOT_STORE,
    NO_NODE_FOR_ROLE,
    CLOCK_WRONG,
    SENDERS_MISSING,
];

/// What the current action may cause.
#[derive(Default)]
pub(super) struct Allowed {
    /// The built-in alerts that may page, once each.
    pub(super) built_in: Vec<&'static str>,
    /// Whether shipped rules may page. This outlasts a failure, because they look back.
    pub(super) shipped_pages: bool,
    pub(super) missing_heartbeats: bool,
}

pub(super) struct Installation {
    pub(super) senders: Senders,
    pub(super) hosts: Hosts,
    pub(super) targets: Targets,
    pub(super) pager: Pager,
    pub(super) timers: Timers,
    pub(super) random: Random,
    pub(super) allowed: Allowed,
    /// The name of the current action.
    pub(super) action: &'static str,
    /// The default tenant's jobs that have an incident.
    pub(super) jobs: Vec<&'static str>,
    pub(super) prometheus: Option<String>,
    started_ms: i64,
}

impl Installation {
    pub(super) fn new(
        plan: &TierPlan,
        action: &'static str,
        timers: Timers,
        hosts: Hosts,
    ) -> Result<Self> {
        let mut jobs = vec!["shop", "checkout", "edge"];
        jobs.extend(plan.prometheus.as_ref().map(|_| "billing"));
        Ok(Self {
            senders: Senders::default(),
            hosts,
            targets: Targets::start()?,
            pager: Pager::start()?,
            timers,
            random: Random::xorshift_star(plan.seed),
            allowed: Allowed {
                // The tiers start one after the other.
                built_in: vec![NO_NODE_FOR_ROLE],
                missing_heartbeats: true,
                ..Allowed::default()
            },
            action,
            jobs,
            prometheus: plan.prometheus.clone(),
            started_ms: now_ms(),
        })
    }

    /// Follows the guide, and adds the users' rules once all their series exist.
    pub(super) fn start(&mut self) -> Result<()> {
        let files = Files {
            hosts: &self.hosts,
            targets: &self.targets,
            pager_address: &self.pager.server.address,
            timers: self.timers,
        };
        files.write_all()?;
        self.hosts.start_storage()?;
        self.hosts
            .start(&[SCRAPERS[0], SCRAPERS[1], RULE_NODE, US])?;
        if let Some(binary) = &self.prometheus {
            self.hosts.start_prometheus(binary)?;
        }
        self.hosts.start_frontend()?;
        let storage: Vec<Api> = self
            .hosts
            .storage
            .iter()
            .map(|name| self.hosts.api(name))
            .collect();
        self.senders.start(&storage, self.timers);

        self.wait_for("the frontend has a rate of every instance", |it| {
            let query = format!(
                "count(rate(requests_total[{}]) > 0.4)",
                duration(it.timers.lookback_ms)
            );
            let time_ms = now_ms() - it.timers.query_offset_ms;
            let count = it.hosts.api(FRONTEND).query_value(&query, time_ms)?;
            ensure!(
                count == Some(rules::instance_count(&it.jobs) as f64 + 1.0),
                "{count:?}"
            );
            Ok(())
        })?;

        self.load_rules(
            RULE_NODE,
            "services",
            &rules::local_rules(&self.jobs, self.timers),
        )?;
        if self.hosts.storage == STORAGE {
            self.load_rules(US, "global", &rules::global_rules(&self.jobs))?;
        } else {
            self.hosts.kill(&[US])?;
        }
        let group = rules::tenant_group().to_string().into_bytes();
        let request = Request::post(
            "/prometheus/config/v1/rules/team",
            "application/yaml",
            group,
        );
        self.api()
            .with_tenant(TENANT)
            .send_expecting_success(&request)?;
        self.wait_until_normal()
    }

    pub(super) fn api(&self) -> Api {
        self.hosts.api(STORAGE[0])
    }

    pub(super) fn load_rules(&self, name: Name, file: &str, rules: &Value) -> Result<()> {
        self.hosts
            .write_file(name, &format!("rules/{file}.yml"), rules)?;
        self.reload(name)
    }

    pub(super) fn reload(&self, name: Name) -> Result<()> {
        let request = Request::post("/-/reload", "text/plain", Vec::new());
        self.hosts
            .api(name)
            .send_expecting_success(&request)
            .map(drop)
    }

    /// Returns the pending and firing alerts of the rules.
    pub(super) fn active_alerts(&self) -> Result<Vec<Value>> {
        let data = self.hosts.node(RULE_NODE)?.get_api_data("/api/v1/alerts")?;
        Ok(json_array_items(&data["alerts"]).to_vec())
    }

    /// Returns the names and reasons of the held rules. It omits shipped rules that only keep firing,
    /// because their groups have long intervals.
    pub(super) fn held_rules(&self) -> Result<Vec<String>> {
        let data = self
            .hosts
            .node(RULE_NODE)?
            .get_api_data("/api/v1/rules?exclude_alerts=true")?;
        Ok(json_array_items(&data["groups"])
            .iter()
            .flat_map(|group| json_array_items(&group["rules"]))
            .filter_map(|rule| rule["name"].as_str().zip(rule["held"].as_str()))
            .filter(|(_, reason)| !reason.is_empty())
            .filter(|(name, reason)| {
                !(name.starts_with("Isobar") && reason.contains("no alert resolves"))
            })
            .map(|(name, reason)| format!("{name}: {reason}"))
            .collect())
    }

    fn check_incident(&self, incident: &Incident, earlier: &[Incident]) -> Result<()> {
        let (name, labels) = (incident.name(), &incident.labels);
        if LIVE.contains(&name) {
            ensure!(
                incident.resolved_ms.is_none(),
                "I32 resolved while it lasts: {labels}"
            );
        } else if FROM_MISSING_DATA.contains(&name) {
            anyhow::bail!("I32 paged for missing data: {labels}");
        } else if BUILT_IN.contains(&name) {
            ensure!(
                self.allowed.built_in.contains(&name),
                "I31 needless page: {labels} {}",
                incident.annotations
            );
            ensure!(
                earlier.iter().all(|other| other.name() != name),
                "I31 paged twice: {labels}"
            );
        } else if name.starts_with("Isobar") {
            ensure!(self.allowed.shipped_pages, "I31 needless page: {labels}");
        }
        Ok(())
    }

    fn check_invariants(&mut self) -> Result<()> {
        self.hosts.check_none_has_exited()?;
        self.senders.check_none_was_rejected()?;
        let incidents = self.pager.incidents();
        for (index, incident) in incidents.iter().enumerate() {
            self.check_incident(incident, &incidents[..index])?;
        }
        ensure!(
            self.timers.are_short
                || self.allowed.missing_heartbeats
                || !self.have_heartbeats_stopped(),
            "I31 needless page: the heartbeats stopped"
        );
        Ok(())
    }

    pub(super) fn have_heartbeats_stopped(&self) -> bool {
        now_ms() - self.pager.last_heartbeat_ms() > self.timers.heartbeat_timeout_ms()
    }

    /// Repeats `attempt` until it succeeds. A violated invariant ends the wait at once.
    #[track_caller]
    pub(super) fn wait_for<T>(
        &mut self,
        description: &str,
        attempt: impl Fn(&Self) -> Result<T>,
    ) -> Result<T> {
        // Short timers still include the wait for senders, which takes 75 s.
        let timeout = HANG_TIMEOUT * if self.timers.are_short { 2 } else { 8 };
        let interval = Duration::from_secs(if self.timers.are_short { 1 } else { 3 });
        let value =
            Wait::within(timeout)
                .every(interval)
                .until_ok(description, || match self.check_invariants() {
                    Ok(()) => attempt(self).map(Ok),
                    Err(violation) => Ok(Err(violation)),
                })??;
        self.print_progress(description);
        Ok(value)
    }

    /// Gives a wrong notification until `time_ms` to arrive.
    pub(super) fn watch_until(&mut self, time_ms: i64) -> Result<()> {
        while now_ms() < time_ms {
            self.check_invariants()?;
            sleep_until_ms(time_ms.min(now_ms() + 1_000));
        }
        self.check_invariants()
    }

    /// Waits until `count` alerts of a name have paged, and returns the last. At default settings,
    /// that must be within five minutes of `cause_ms`.
    pub(super) fn wait_for_pages(
        &mut self,
        name: &str,
        count: usize,
        cause_ms: i64,
    ) -> Result<Incident> {
        let last = self.wait_for(&format!("{name} pages"), |it| {
            let mut open = it.pager.open_incidents(name);
            ensure!(
                open.len() >= count,
                "I31 no page: {} of {count} are open",
                open.len()
            );
            Ok(open.swap_remove(count - 1))
        })?;
        let delay_ms = last.opened_ms - cause_ms;
        ensure!(
            self.timers.are_short || delay_ms <= PAGE_LIMIT_MS,
            "I31 {name} paged after {delay_ms} ms"
        );
        Ok(last)
    }

    /// Starts an incident in each tenant, waits for the pages and ends the incidents. The default
    /// tenant's is `up == 0`, and the other's a low sum.
    pub(super) fn check_new_incidents_page(&mut self) -> Result<()> {
        let set_incidents = |it: &Self, are_on| {
            it.targets.state.are_canaries_down.store(are_on, Relaxed);
            it.senders.tenant.lock().has_no_workers = are_on;
        };
        let start_ms = now_ms();
        set_incidents(self, true);
        self.wait_for_pages(TARGET_DOWN, PODS, start_ms)?;
        self.wait_for_pages(TENANT_ALERT, 1, start_ms)?;
        set_incidents(self, false);
        Ok(())
    }

    /// Checks the rules' own state, because the pager does not notice an alert that is forgotten.
    pub(super) fn check_live_alerts_fire(&self) -> Result<()> {
        let alerts = self.active_alerts()?;
        for name in LIVE {
            let is_firing =
                |it: &&Value| it["labels"]["alertname"] == name && it["state"] == "firing";
            let firing = alerts.iter().filter(is_firing).count();
            let open = self.pager.open_incidents(name).len();
            ensure!(
                firing == self.jobs.len() && open == firing,
                "I32 {name} fires for {firing} and has paged for {open} of {:?}",
                self.jobs
            );
        }
        Ok(())
    }

    pub(super) fn wait_until_healthy(&mut self) -> Result<()> {
        self.wait_for("the cluster is healthy", |it| {
            let status = it.api().cluster_status()?;
            ensure!(
                is_healthy_status(&status, it.hosts.members().len()),
                "{status}"
            );
            Ok(())
        })
    }

    /// Waits until nothing is held, the heartbeats arrive and only the lasting incidents are open.
    /// From then on, no built-in alert may page.
    pub(super) fn wait_until_normal(&mut self) -> Result<()> {
        let start_ms = now_ms();
        self.wait_until_healthy()?;
        self.wait_for("alerting is normal", |it| {
            ensure!(it.pager.last_heartbeat_ms() > start_ms, "I31 no heartbeat");
            for name in BUILT_IN
                .iter()
                .chain(&FROM_MISSING_DATA)
                .chain(&[TARGET_DOWN, TENANT_ALERT])
            {
                ensure!(
                    it.pager.open_incidents(name).is_empty(),
                    "{name} is not resolved"
                );
            }
            it.check_live_alerts_fire()?;
            let held = it.held_rules()?;
            ensure!(held.is_empty(), "still held: {held:?}");
            Ok(())
        })?;

        let checked_ms = now_ms();
        self.check_invariants()?;
        self.pager.forget_resolved(checked_ms);
        self.allowed = Allowed {
            shipped_pages: self.allowed.shipped_pages,
            ..Allowed::default()
        };
        ensure!(
            !self.hosts.logs().contains("panicked at"),
            "a node panicked"
        );
        Ok(())
    }

    /// Returns the steps and notifications so far, and the logs of all processes.
    pub(super) fn logs(&mut self) -> String {
        format!("{}\n{}", self.pager.log(), self.hosts.logs())
    }

    #[allow(clippy::print_stdout, reason = "a long run shows its progress")]
    pub(super) fn print_progress(&self, text: &str) {
        let text = format!("{}: {text}", self.action);
        self.pager.note(&text);
        println!("{:>5} s  {text}", (now_ms() - self.started_ms) / 1000);
    }
}
