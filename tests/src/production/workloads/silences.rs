//! A user who signs in at a trusted proxy and has only the role `silence` creates a silence at each
//! progress check. Every silence keeps that user as its creator, and is in the audit log.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testkit::eventually;

use super::Workload;
use crate::cluster::Cluster;
use crate::production::client::{Api, Request, json_array_items};
use crate::production::wait::now_ms;
use crate::tls::{PROXY_USER, PROXY_USER_HEADER};

/// The creator that the client claims, which must not become `createdBy`.
const CLAIMED_CREATOR: &str = "somebody";

#[derive(Default)]
pub(super) struct Silences {
    /// The ID of each silence, and the time at which it was acknowledged.
    created: Vec<(String, i64)>,
}

/// Adds the proxy's header, which takes precedence over the operator's password in the request.
fn as_proxy_user(request: Request) -> Request {
    request.with_header(PROXY_USER_HEADER, PROXY_USER)
}

/// Creates a silence that matches no alert, and returns its ID.
fn create_silence(api: &Api) -> Result<String> {
    let silence = json!({
        "matchers": [{"name": "alertname", "value": "PlannedWork", "isRegex": false}],
        "startsAt": "2026-01-01T00:00:00Z",
        "endsAt": "2100-01-01T00:00:00Z",
        "createdBy": CLAIMED_CREATOR,
        "comment": "planned work",
    });
    let request = Request::post(
        "/api/v2/silences",
        "application/json",
        silence.to_string().into(),
    );
    let response: Value =
        serde_json::from_str(&api.send_expecting_success(&as_proxy_user(request))?)?;
    Ok(response["silenceID"].as_str().context("no ID")?.to_owned())
}

fn check_rule_group_is_forbidden(api: &Api) -> Result<()> {
    let group = json!({"name": "forbidden", "rules": [{"record": "forbidden", "expr": "1"}]});
    let path = "/prometheus/config/v1/rules/oncall";
    let request = Request::post(path, "application/yaml", group.to_string().into());
    let (status, body) = api.send_with_retries(&as_proxy_user(request))?;
    ensure!(
        status == 403,
        "a rule group from a user without the role `rules` got {status} {body}"
    );
    Ok(())
}

impl Silences {
    /// Ignores unknown silences, because a retried request can create a second one.
    fn fetch_silences_acknowledged_before(&self, api: &Api, time_ms: i64) -> Result<Vec<Value>> {
        let request = as_proxy_user(Request::get("/api/v2/silences"));
        let listed: Value = serde_json::from_str(&api.send_expecting_success(&request)?)?;
        self.created
            .iter()
            .filter(|(_, time)| *time < time_ms)
            .map(|(id, _)| {
                json_array_items(&listed)
                    .iter()
                    .find(|silence| silence["id"] == *id)
                    .cloned()
                    .with_context(|| format!("I1 lost: silence {id} is not among {listed}"))
            })
            .collect()
    }
}

impl Workload for Silences {
    fn wait_for_progress(&mut self, api: &Api) -> Result<()> {
        let id = create_silence(api)?;
        self.created.push((id, now_ms()));
        check_rule_group_is_forbidden(api)
    }

    fn wait_for_log_lines(&self, cluster: &mut Cluster) -> Result<()> {
        let (id, _) = self.created.last().context("no silence was created")?;
        let words = [
            "change requested",
            &format!("user={PROXY_USER} "),
            "tenant=shop ",
        ];
        eventually("the audit log names the user and the silence", || {
            let lines = cluster.log_lines_containing(id);
            let is_logged = lines
                .iter()
                .any(|(_, line)| words.iter().all(|word| line.contains(word)));
            ensure!(is_logged, "the lines about silence {id} are {lines:?}");
            Ok(())
        })
    }

    fn verify_acked_data_is_stored(&self, api: &Api, as_of_ms: i64) -> Result<()> {
        for silence in self.fetch_silences_acknowledged_before(api, as_of_ms)? {
            ensure!(
                silence["createdBy"] == PROXY_USER
                    && silence["annotations"]["on_behalf_of"] == CLAIMED_CREATOR
                    && silence["status"]["state"] == "active",
                "the silence has a wrong creator or state: {silence}"
            );
        }
        Ok(())
    }

    fn finish_and_summarize(&mut self, _api: &Api) -> Result<String> {
        Ok(format!(
            "single sign-on: {} silences attributed to their user and audited",
            self.created.len()
        ))
    }
}
