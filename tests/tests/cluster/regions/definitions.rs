//! Tests the definitions that regions share, with processes. The crate `definitions` simulates the
//! timing and the combinations of faults.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use serde_json::{Value, json};
use testkit::eventually;
use testkit::http::percent_encode;
use testkit::node::{LaunchOptions, Node, binary_path, free_loopback_address};

const FRONTEND: &str = "frontend";
const GROUPS: &str = "/config/v1/rules/shop";
const SLO: &str = "version: prometheus/v1\nservice: shop\nslos:\n- name: orders\n  objective: 99\n  sli: {raw: {error_ratio_query: 'max_over_time(failed[{{.window}}])'}}\n  alerting: {name: Orders}\n";
const ROUTES: &str = "alertmanager_config: |\n  route: {receiver: pager}\n  receivers: [{name: pager, pagerduty_configs: [{routing_key: the-secret}]}]\n";

/// The regions `eu` and `us`, and a standalone frontend. All have tenants and users.
struct Fleet {
    dir: tempfile::TempDir,
    addresses: BTreeMap<&'static str, String>,
    nodes: BTreeMap<&'static str, Node>,
}

fn authorization(user: &str) -> String {
    let credentials = base64::engine::general_purpose::STANDARD.encode(format!("{user}:test"));
    format!("Basic {credentials}")
}

fn group(name: &str, rules: usize) -> String {
    let rule = |at| json!({"alert": format!("{name}{at}"), "expr": "vector(1)"});
    json!({"name": name, "interval": "1s", "rules": Vec::from_iter((0..rules).map(rule))})
        .to_string()
}

impl Fleet {
    /// `settings` returns the keys `definitions` and `tenancy` of a process.
    fn start(settings: impl Fn(&str) -> (Value, Value)) -> Result<Self> {
        let mut fleet = Self {
            dir: tempfile::tempdir()?,
            addresses: BTreeMap::new(),
            nodes: BTreeMap::new(),
        };
        let hash = bcrypt::hash("test", 4)?;
        let web = json!({
            "basic_auth_users": {"operator": hash, "author": hash, "other": hash},
            "isobar": {
                "user_tenants": {"operator": "all", "author": ["shop"], "other": ["bank"]},
                "user_roles": {"operator": ["admin"], "author": ["read", "rules"], "other": ["admin"]},
            },
        });
        std::fs::write(fleet.path("web.yml"), web.to_string())?;
        let client = json!({"basic_auth": {"username": "operator", "password": "test"}});
        std::fs::write(fleet.path("client.yml"), client.to_string())?;

        for name in ["eu", "us", FRONTEND] {
            fleet.addresses.insert(name, free_loopback_address()?);
        }
        let regions = ["eu", "us"].map(|name| {
            let endpoint = format!("http://{}", fleet.addresses[name]);
            json!({"name": name, "endpoints": [endpoint], "basic_auth": client["basic_auth"]})
        });
        for name in ["eu", "us", FRONTEND] {
            let (definitions, tenancy) = settings(name);
            let federation = json!({"regions": regions, "definitions": definitions});
            let config = json!({"isobar": {"federation": federation, "tenancy": tenancy}});
            std::fs::write(fleet.path(&format!("{name}.yml")), config.to_string())?;
            fleet.restart(name, name)?;
        }
        Ok(fleet)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn kill(&mut self, name: &str) -> Result<()> {
        self.nodes.remove(name).map_or(Ok(()), Node::kill)
    }

    fn restart(&mut self, name: &'static str, data: &str) -> Result<()> {
        self.kill(name)?;
        let role = match name {
            FRONTEND => "--role=query".to_owned(),
            _ => format!("--region={name}"),
        };
        let flags = [
            role,
            format!(
                "--config.file={}",
                self.path(&format!("{name}.yml")).display()
            ),
            format!("--web.config.file={}", self.path("web.yml").display()),
            "--tenancy.enabled".to_owned(),
        ];
        let launch = LaunchOptions {
            listen: Some((self.addresses[name].clone(), "127.0.0.1:0".to_owned())),
            ..LaunchOptions::default()
        };
        let mut node = Node::builder(&self.path(data))
            .launch(&launch)
            .flags(&flags)
            .spawn()?;
        node.address.clone_from(&self.addresses[name]);
        self.nodes.insert(name, node);
        self.expect(200, name, "operator", "GET /-/ready", "")
            .map(drop)
    }

    /// Sends `request`, a method and a path, for the tenant `shop`, or for its own as `other`.
    /// Like a client, it repeats it after a 503.
    fn expect(
        &self,
        status: u16,
        at: &str,
        user: &str,
        request: &str,
        body: &str,
    ) -> Result<String> {
        let (method, path) = request.split_once(' ').context("method")?;
        let (credentials, tenant) = (
            authorization(user),
            if user == "other" { "bank" } else { "shop" },
        );
        let headers = [("Authorization", &*credentials), ("X-Scope-OrgID", tenant)];
        let (actual, text) = eventually("the request gets no unexpected 503", || {
            let mut client = self.nodes[at].client();
            let (actual, text) =
                client.fetch_status_and_body(method, path, &headers, body.as_bytes())?;
            ensure!(
                actual != 503 || status == 503,
                "{request} at {at}: {}",
                String::from_utf8_lossy(&text)
            );
            Ok((actual, text))
        })?;
        let text = String::from_utf8(text)?;
        ensure!(actual == status, "{request} at {at}: {actual} {text}");
        Ok(text)
    }

    fn store_group(&self, at: &str, regions: &str, group: &str) -> Result<String> {
        self.expect(
            202,
            at,
            "author",
            &format!("POST {GROUPS}?regions={regions}"),
            group,
        )
    }

    /// Waits until the regions can reach each other. Until then, a breaker can be open.
    fn wait_for_states(&self, at: &str, states: [&str; 2]) -> Result<()> {
        eventually("the regions have their states", || {
            let text = self.expect(200, at, "author", "GET /api/v1/definitions", "")?;
            let regions = &serde_json::from_str::<Value>(&text)?["data"]["regions"];
            ensure!(
                [0, 1].map(|at| &regions[at]["state"]) == states,
                "{regions}"
            );
            Ok(())
        })
    }

    fn wait_until_connected(&self, states: [&str; 2]) -> Result<()> {
        (self.nodes.keys()).try_for_each(|at| self.wait_for_states(at, states))
    }

    /// Waits until the Alertmanager of a region has exactly these alerts firing.
    fn wait_for_alerts(&self, at: &str, names: &[&str]) -> Result<()> {
        eventually(&format!("{at} fires {names:?}"), || {
            let alerts: Vec<Value> =
                serde_json::from_str(&self.expect(200, at, "author", "GET /api/v2/alerts", "")?)?;
            let firing = alerts
                .iter()
                .filter_map(|it| it["labels"]["alertname"].as_str());
            let mut firing = Vec::from_iter(firing);
            firing.sort_unstable();
            ensure!(firing == names, "{firing:?}");
            Ok(())
        })
    }

    /// Waits until a region rejects its appointment for `reason`. It must never accept it.
    fn wait_for_refusal(&self, at: &str, data: &str, reason: &str) -> Result<()> {
        let is_appointed = eventually("the command gives its reason", || {
            let (is_appointed, text) = self.run_command(at, data, &["appoint"])?;
            ensure!(is_appointed || text.contains(reason), "{text}");
            Ok(is_appointed)
        })?;
        ensure!(!is_appointed, "{at} is appointed");
        Ok(())
    }

    /// Runs `isobar federation` against a region, and returns whether it succeeded and its output.
    fn run_command(&self, at: &str, data: &str, arguments: &[&str]) -> Result<(bool, String)> {
        let output = Command::new(binary_path())
            .arg("federation")
            .args(arguments)
            .arg(format!("--server=http://{}", self.addresses[at]))
            .arg(format!(
                "--http.config.file={}",
                self.path("client.yml").display()
            ))
            .arg(format!(
                "--token-file={}/operator.token",
                self.path(data).display()
            ))
            .output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        Ok((output.status.success(), text))
    }
}

#[test]
fn every_kind_is_shared_from_a_frontend_within_its_tenant_and_the_limits_of_each_region()
-> Result<()> {
    let fleet = Fleet::start(|name| {
        let definitions = json!({
            "homes": ["eu"], "accept_forwarded_edits": true, "alertmanager_configs": name != "us",
        });
        let limits = match name {
            "us" => json!({"max_rules_per_group": 50}),
            _ => json!({"allowed_source_tenants": ["bank"]}),
        };
        (definitions, json!({"overrides": {"shop": limits}}))
    })?;
    fleet.wait_until_connected(["home", "following"])?;

    let error = fleet.expect(
        400,
        FRONTEND,
        "author",
        &format!("POST {GROUPS}"),
        &group("A", 1),
    )?;
    ensure!(error.contains("regions=all"), "{error}");
    fleet.store_group("us", "", &group("Local", 1))?;
    fleet.store_group(FRONTEND, "all", &group("A", 1))?;
    fleet.wait_for_alerts("eu", &["A0"])?;
    fleet.wait_for_alerts("us", &["A0", "Local0"])?;
    let listed = fleet.expect(200, FRONTEND, "author", "GET /config/v1/rules", "")?;
    ensure!(
        listed.contains("A0") && !listed.contains("Local"),
        "{listed}"
    );

    // Each is accepted by the home, and leaves us as it was.
    fleet.store_group("us", "", &group("A", 51))?;
    fleet.store_group("eu", "all", &group("Local", 2))?;
    let across =
        r#"{"name": "B", "source_tenants": ["bank"], "rules": [{"record": "b", "expr": "up"}]}"#;
    let request = format!("POST {GROUPS}?regions=all");
    fleet.expect(403, FRONTEND, "author", &request, across)?;
    fleet.expect(202, FRONTEND, "operator", &request, across)?;
    fleet.expect(
        201,
        FRONTEND,
        "operator",
        "POST /api/v1/alerts?regions=all",
        ROUTES,
    )?;
    eventually("the author sees why", || {
        let (_, text) = fleet.run_command(FRONTEND, "eu", &["definitions"])?;
        for reason in [
            "max_rules_per_group of 50; an earlier version stays in force",
            "a local definition has the same name",
            "allowed_source_tenants",
            "alertmanager_configs is not enabled",
        ] {
            ensure!(
                text.contains(reason) && !text.contains("the-secret"),
                "{text}"
            );
        }
        Ok(())
    })?;
    fleet.wait_for_alerts("us", &["A0", "Local0"])?;
    fleet.expect(404, "us", "operator", "GET /mimir/api/v1/alerts", "")?;
    ensure!(fleet.expect(200, FRONTEND, "operator", "GET /mimir/api/v1/alerts", "")? == ROUTES);

    let dashboard = r#"{"uid": "orders", "title": "Orders", "panels": []}"#;
    let mapping = percent_encode(r#"{"requests": "orders_total"}"#);
    let slo = format!("slos?slo={}", percent_encode(SLO));
    fleet.expect(
        403,
        FRONTEND,
        "author",
        "POST /api/v1/dashboards?regions=all",
        dashboard,
    )?;
    for (store, body, list, delete) in [
        (
            "dashboards?",
            dashboard,
            "dashboards",
            "dashboards?uid=orders",
        ),
        (
            &format!("mappings?name=orders&mapping={mapping}"),
            "",
            "mappings",
            "mappings?name=orders",
        ),
        (&slo, "", "stored_rules", "slos?id=shop-orders"),
    ] {
        let wait_until_listed = |is_expected| {
            eventually(&format!("orders is in {list}: {is_expected}"), || {
                fleet.nodes.keys().try_for_each(|at| {
                    let request = format!("GET /api/v1/{list}");
                    let text = fleet.expect(200, at, "author", &request, "")?;
                    ensure!(text.contains("orders") == is_expected, "{at}: {text}");
                    ensure!(
                        !fleet
                            .expect(200, at, "other", &request, "")?
                            .contains("orders")
                    );
                    Ok(())
                })
            })
        };
        fleet.expect(
            200,
            FRONTEND,
            "operator",
            &format!("POST /api/v1/{store}&regions=all"),
            body,
        )?;
        wait_until_listed(true)?;
        fleet.expect(
            404,
            FRONTEND,
            "other",
            &format!("DELETE /api/v1/{delete}"),
            "",
        )?;
        fleet.expect(
            200,
            "us",
            "operator",
            &format!("DELETE /api/v1/{delete}"),
            "",
        )?;
        wait_until_listed(false)?;
    }

    // A client that always names regions can delete a local group, which then makes room.
    fleet.expect(
        202,
        "us",
        "author",
        &format!("DELETE {GROUPS}/Local?regions=all"),
        "",
    )?;
    eventually("us has the shared group", || {
        let text = fleet.expect(200, "us", "author", "GET /api/v1/rules?own=true", "")?;
        ensure!(text.contains("Local1"), "{text}");
        Ok(())
    })?;

    // The endpoints between regions give a user no more than the others do.
    ensure!(
        !fleet
            .expect(
                200,
                "us",
                "other",
                "GET /api/v1/definitions?all_tenants=true",
                ""
            )?
            .contains("shop")
    );
    let key = |kind| json!({"tenant": "shop", "kind": kind, "namespace": "", "name": ""});
    let read = |kind| json!({"read": {"pattern": key(kind), "first_lines": false}});
    let edit = |kind| json!({"edit": {"key": key(kind), "author": ""}});
    for (status, user, path, request) in [
        (403, "other", "catalog", json!("index")),
        (403, "other", "catalog", json!({"entry": key("slo")})),
        (
            403,
            "other",
            "catalog",
            json!({"contents": [key("alertmanager_config")]}),
        ),
        (
            403,
            "other",
            "definitions",
            json!({"report": {"with_contents": true}}),
        ),
        (403, "other", "definitions", read("rule_group")),
        (200, "author", "definitions", read("rule_group")),
        (403, "author", "definitions", read("alertmanager_config")),
        (
            400,
            "other",
            "edits/alertmanager",
            edit("alertmanager_config"),
        ),
        (
            403,
            "author",
            "edits/alertmanager",
            edit("alertmanager_config"),
        ),
        (400, "author", "edits/rules", edit("alertmanager_config")),
    ] {
        let path = format!("POST /api/v1/region/{path}");
        fleet.expect(status, "eu", user, &path, &request.to_string())?;
    }
    Ok(())
}

#[test]
fn regions_keep_their_alerts_while_the_home_is_lost_replaced_or_empty() -> Result<()> {
    let mut fleet = Fleet::start(|name| {
        // With only itself as a home, eu cannot catch up from us.
        let homes = if name == "eu" {
            json!(["eu"])
        } else {
            json!(["eu", "us"])
        };
        (
            json!({"homes": homes, "accept_forwarded_edits": true}),
            json!({}),
        )
    })?;
    fleet.wait_until_connected(["home", "following"])?;
    fleet.store_group(FRONTEND, "all", &group("A", 1))?;
    fleet.wait_for_alerts("us", &["A0"])?;

    fleet.restart("eu", "empty")?;
    fleet.wait_until_connected(["out_of_sync", "out_of_sync"])?;
    let edit = format!("POST {GROUPS}?regions=all");
    fleet.expect(503, "eu", "author", &edit, &group("B", 1))?;
    fleet.wait_for_refusal(
        "eu",
        "empty",
        "us loses the last edit of the rule_group \"shop/A\"",
    )?;
    fleet.wait_for_alerts("us", &["A0"])?;

    // Those that have seen eu's other cluster would take its endpoint for a load balancer.
    fleet.kill("us")?;
    fleet.restart("eu", "eu")?;
    fleet.restart(FRONTEND, FRONTEND)?;
    let only_in_eu = "{name: OnlyInEu, rules: [{record: only_in_eu, expr: up}]}";
    let warnings = fleet.store_group("eu", "all", only_in_eu)?;
    ensure!(warnings.contains("not in force in region us"), "{warnings}");
    fleet.kill("eu")?;
    fleet.restart("us", "us")?;
    fleet.wait_for_alerts("us", &["A0"])?;
    fleet.wait_until_connected(["unavailable", "out_of_sync"])?;
    for at in ["us", FRONTEND] {
        let error = fleet.expect(503, at, "author", &edit, &group("B", 1))?;
        ensure!(error.contains("home region eu"), "{error}");
    }
    fleet.store_group("us", "", &group("Local", 1))?;
    ensure!(!fleet.run_command("us", "us", &["appoint"])?.0);
    ensure!(
        fleet
            .run_command("us", "us", &["appoint", "--accept-loss"])?
            .0
    );
    fleet.store_group(FRONTEND, "all", &group("B", 1))?;

    fleet.restart("eu", "eu")?;
    fleet.wait_for_states("eu", ["out_of_sync", "home"])?;
    fleet.expect(503, "eu", "author", &edit, &group("C", 1))?;
    std::fs::copy(fleet.path("us.yml"), fleet.path("eu.yml"))?;
    fleet.restart("eu", "eu")?;
    fleet.wait_until_connected(["following", "home"])?;
    fleet.wait_for_alerts("eu", &["A0", "B0"])?;
    eventually("eu drops the lost group", || {
        fleet.expect(404, "eu", "author", &format!("GET {GROUPS}/OnlyInEu"), "")
    })?;
    fleet.wait_for_alerts("us", &["A0", "B0", "Local0"])?;
    let (_, text) = fleet.run_command(FRONTEND, "us", &["definitions", "--json"])?;
    let lost = &serde_json::from_str::<Value>(&text)?["lost"];
    ensure!(
        lost[0]["author"] == "author" && lost[0]["region"] == "eu" && lost[1].is_null(),
        "{lost}"
    );
    ensure!(
        lost[0]["text"]
            .as_str()
            .is_some_and(|it| it.contains("only_in_eu")),
        "{lost}"
    );
    Ok(())
}

#[test]
fn a_proxy_without_a_route_to_a_region_does_not_vouch_for_it() -> Result<()> {
    let mut fleet = Fleet::start(|_| (json!({"homes": ["eu", "us"]}), json!({})))?;
    // Below this path, a frontend responds with 404 as an ingress's default backend does.
    let config = std::fs::read_to_string(fleet.path("us.yml"))?;
    let elsewhere = format!("{}/nowhere", fleet.addresses[FRONTEND]);
    std::fs::write(
        fleet.path("us.yml"),
        config.replace(&fleet.addresses["eu"], &elsewhere),
    )?;
    fleet.restart("us", "us")?;
    fleet.wait_for_refusal(
        "us",
        "us",
        "region eu may have newer edits: HTTP status 404",
    )
}

#[test]
fn the_author_of_routes_is_warned_of_a_region_that_may_block_their_receivers() -> Result<()> {
    let fleet = Fleet::start(|name| {
        let networks = Vec::from_iter((name == "eu").then_some("10.0.0.0/8"));
        let definitions = json!({"homes": ["eu"], "alertmanager_configs": true});
        (
            definitions,
            json!({"limits": {"allowed_receiver_networks": networks}}),
        )
    })?;
    fleet.wait_until_connected(["home", "following"])?;
    eventually("the response has a warning", || {
        let text = fleet.expect(
            201,
            "eu",
            "operator",
            "POST /api/v1/alerts?regions=all",
            ROUTES,
        )?;
        ensure!(
            text.contains("in region us, its receivers may be blocked"),
            "{text}"
        );
        Ok(())
    })?;
    fleet
        .expect(200, "us", "operator", "GET /mimir/api/v1/alerts", "")
        .map(drop)
}
