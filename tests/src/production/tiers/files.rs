//! The files of the guide, with loopback addresses in place of its host names.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::hosts::{FRONTEND, Hosts, MEMBERS, PROMETHEUS, RULE_NODE, SPARES, US};
use super::targets::Targets;
use super::timers::{Timers, duration};
use crate::production::client::json_array_items;
use crate::production::config::merge_json;
use crate::production::guide;

pub(super) struct Files<'a> {
    pub(super) hosts: &'a Hosts,
    pub(super) targets: &'a Targets,
    pub(super) pager_address: &'a str,
    pub(super) timers: Timers,
}

impl Files<'_> {
    /// Gives each host only the files that the guide lists for it.
    pub(super) fn write_all(&self) -> Result<()> {
        let (config, routing) = (self.node_config()?, self.routing()?);
        for name in MEMBERS.into_iter().chain(SPARES) {
            self.hosts.write_file(name, "prometheus.yml", &config)?;
            self.hosts.write_file(name, "alertmanager.yml", &routing)?;
            self.hosts
                .write_file(name, "cluster.secret", &"the secret of the region eu")?;
        }
        self.hosts
            .write_file(RULE_NODE, "rules/isobar.yml", &self.shipped_rules()?)?;

        let frontend = self.guide_file("frontend.yml")?;
        self.hosts.write_file(FRONTEND, "frontend.yml", &frontend)?;

        let mut us = frontend;
        merge_json(
            &mut us,
            json!({
                "global": config["global"],
                "scrape_configs": [self.targets.static_job("search")],
                "isobar": {
                    "region": US,
                    "alertmanager_file": "alertmanager.yml",
                    "federation": {"rule_files": ["rules/*.yml"]},
                },
            }),
        );
        us["global"]["external_labels"]["region"] = US.into();
        self.hosts.write_file(US, "prometheus.yml", &us)?;
        self.hosts.write_file(US, "alertmanager.yml", &routing)?;
        self.hosts
            .write_file(PROMETHEUS, "prometheus.yml", &self.sender_config()?)
    }

    fn guide_file(&self, title: &str) -> Result<Value> {
        let mut text = guide::code_block(title)?
            .replace(
                "https://hooks.example",
                &format!("http://{}", self.pager_address),
            )
            .replace("inventory.example", &self.targets.discovery.address)
            .replace(
                "isobar.eu.example:9090",
                &self.hosts.api(MEMBERS[0]).address,
            )
            .replace("isobar.us.example:9090", &self.hosts.api(US).address);
        for name in MEMBERS {
            text = text.replace(
                &format!("{name}.eu.example:9090"),
                &self.hosts.api(name).address,
            );
        }
        ensure!(!text.contains(".example"), "an unknown host in {text}");
        serde_saphyr::from_str(&text).with_context(|| format!("parsing {title} of the guide"))
    }

    fn node_config(&self) -> Result<Value> {
        let mut config = self.guide_file("prometheus.yml")?;
        config["isobar"]["tenancy"] = json!({"enabled": true});

        // Nodes share a loopback target only if it has an `instance`, and a discovery only if its
        // URL is not on loopback. So the mock is the proxy for a reserved name.
        let jobs = &mut config["scrape_configs"];
        jobs[0]["static_configs"] = json_array_items(&jobs[0]["static_configs"][0]["targets"])
            .iter()
            .zip(MEMBERS)
            .filter(|(_, name)| self.hosts.members().contains(name))
            .map(|(address, name)| json!({"targets": [address], "labels": {"instance": name}}))
            .collect();
        let discovery = &mut jobs[1]["http_sd_configs"][0];
        discovery["proxy_url"] = format!("http://{}", self.targets.discovery.address).into();
        discovery["url"] = "http://inventory.invalid/targets".into();

        if self.timers.are_short {
            let interval = duration(self.timers.interval_ms);
            discovery["refresh_interval"] = json!(interval);
            jobs[0]["scrape_interval"] = duration(self.timers.lookback_ms / 2).into();
            merge_json(
                &mut config,
                json!({
                    "global": {
                        "scrape_interval": interval,
                        "evaluation_interval": interval,
                        "rule_query_offset": duration(self.timers.query_offset_ms),
                    },
                    "isobar": {"built_in_alerts": {"for": "20s"}},
                }),
            );
        }
        Ok(config)
    }

    fn routing(&self) -> Result<Value> {
        let mut routing = self.guide_file("alertmanager.yml")?;
        if self.timers.are_short {
            let route = &mut routing["route"];
            merge_json(route, json!({"group_wait": "0s", "group_interval": "2s"}));
            route["routes"][0]["repeat_interval"] = "3s".into();
        }
        Ok(routing)
    }

    fn shipped_rules(&self) -> Result<String> {
        let text = guide::read_repository_file("deploy/rules/isobar.yml")?;
        if !self.timers.are_short {
            return Ok(text);
        }

        // Only the watchdog gets the short interval, at which the others would take most of the CPU.
        let file: Value = serde_saphyr::from_str(&text)?;
        let (watchdog, others): (Vec<&Value>, Vec<&Value>) = json_array_items(&file["groups"])
            .iter()
            .flat_map(|group| json_array_items(&group["rules"]))
            .partition(|rule| rule["alert"] == "IsobarWatchdog");
        let groups = json!({"groups": [
            {"name": "watchdog", "rules": watchdog},
            {"name": "isobar", "interval": "20s", "rules": others},
        ]});
        Ok(groups.to_string())
    }

    fn sender_config(&self) -> Result<Value> {
        let mut config = self.guide_file("Prometheus")?;
        config["scrape_configs"] = json!([self.targets.static_job("billing")]);
        Ok(config)
    }
}
