//! Data planes of a Kuma mesh (`kuma_sd_configs`), by its monitoring assignments. Source: upstream `discovery/xds`.

use http_client::Secret;
use http_client::api::{Api, ApiError, Request, escape, text};
use serde_json::{Value, json};

use crate::config::TargetGroup;
use crate::meta_labels::MetaLabels;

/// What is asked for.
const ASSIGNMENT: &str = "type.googleapis.com/kuma.observability.v1.MonitoringAssignment";

/// Where to ask.
#[derive(Clone, Debug, PartialEq)]
pub struct Kuma {
    /// The URL of the control plane.
    pub server: Secret,
    /// How the control plane is told that we are called.
    pub client_id: String,
    /// How long the server may wait for news, as text.
    pub fetch_timeout: String,
}

impl Kuma {
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let server = self.server.expose().trim_end_matches('/');
        let timeout = escape(&self.fetch_timeout);
        let url = format!("{server}/v3/discovery:monitoringassignments?fetch-timeout={timeout}");
        // Without a version the answer is all that there is, at once.
        let body = json!({"type_url": ASSIGNMENT, "node": {"id": self.client_id}}).to_string();
        let all: Value = api.json(Request::post(url, "application/json", body)).await?;
        let kind = all.get("type_url").or(all.get("typeUrl")).map(text).unwrap_or_default();
        if kind != ASSIGNMENT {
            return Err(ApiError::other(format!(
                "the control plane returned {kind:?} instead of assignments"
            )));
        }
        Ok(all["resources"].as_array().into_iter().flatten().flat_map(of_assignment).collect())
    }
}

fn of_assignment(assignment: &Value) -> Vec<TargetGroup> {
    let target = |target: &Value| {
        let mut labels = MetaLabels::new("__meta_kuma_");
        labels
            .read_map("label_", &target["labels"])
            .read_map("label_", &assignment["labels"])
            .read(assignment, &[("mesh", "/mesh"), ("service", "/service")])
            .read(target, &[("dataplane", "/name")]);
        let path = target.get("metrics_path").or(target.get("metricsPath"));
        labels
            .set_plain("instance", text(&target["name"]))
            .set_plain("__scheme__", text(&target["scheme"]))
            .set_plain("__metrics_path__", path.map(text).unwrap_or_default());
        labels.target(text(&target["address"]), "kuma")
    };
    assignment["targets"].as_array().into_iter().flatten().map(target).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{found, service};

    #[tokio::test]
    async fn data_planes_are_found() {
        let server = service(&[
            (
                "/v3/discovery:monitoringassignments?fetch-timeout=2m",
                r#"{"version_info": "1", "type_url": "type.googleapis.com/kuma.observability.v1.MonitoringAssignment", "resources": [{
                    "@type": "type.googleapis.com/kuma.observability.v1.MonitoringAssignment", "mesh": "default", "service": "web",
                    "labels": {"kuma_io/zone": "z"},
                    "targets": [{"name": "web-1", "scheme": "http", "address": "10.0.0.1:1234", "metrics_path": "/m", "labels": {"v": "1"}}]}]}"#,
            ),
            ("/other/v3/discovery:monitoringassignments?fetch-timeout=2m", r#"{"type_url": "x"}"#),
        ])
        .await;
        let kuma = |path: &str| {
            let (server, fetch_timeout) = (Secret::new(server.url(path)), "2m".into());
            Kind::Kuma(Kuma { server, client_id: "me".into(), fetch_timeout })
        };
        assert_eq!(
            found(kuma("")).await,
            "10.0.0.1:1234 kuma_dataplane=web-1 kuma_label_kuma_io_zone=z kuma_label_v=1 kuma_mesh=default kuma_service=web \
             __metrics_path__=/m __scheme__=http instance=web-1\n"
        );
        assert!(found(kuma("/other")).await.contains("instead of assignments"));
    }
}
