//! Data planes of a Kuma mesh (`kuma_sd_configs`), discovered from its monitoring assignments.
//! Source: upstream `discovery/xds`.

use http_client::Secret;
use http_client::api::{Api, ApiError, Request, json_scalar_to_string, percent_encode};
use serde_json::{Value, json};

use crate::config::TargetGroup;
use crate::meta_labels::MetaLabels;

/// The xDS type URL of the requested resources.
const ASSIGNMENT_TYPE_URL: &str = "type.googleapis.com/kuma.observability.v1.MonitoringAssignment";

/// The settings of one `kuma_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Kuma {
    /// The URL of the Kuma control plane.
    pub server: Secret,
    /// The ID that identifies this client to the control plane.
    pub client_id: String,
    /// How long the Kuma control plane may wait for changes before it responds, as a duration
    /// string.
    pub fetch_timeout: String,
}

impl Kuma {
    pub(crate) async fn fetch_targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let server = self.server.expose().trim_end_matches('/');
        let timeout = percent_encode(&self.fetch_timeout);
        let url = format!("{server}/v3/discovery:monitoringassignments?fetch-timeout={timeout}");

        // The xDS request has no version, so the control plane immediately returns all monitoring
        // assignments.
        let body =
            json!({"type_url": ASSIGNMENT_TYPE_URL, "node": {"id": self.client_id}}).to_string();
        let response: Value = api
            .send_for_json(Request::post(url, "application/json", body))
            .await?;

        let type_url = response
            .get("type_url")
            .or(response.get("typeUrl"))
            .map(json_scalar_to_string)
            .unwrap_or_default();
        if type_url != ASSIGNMENT_TYPE_URL {
            return Err(ApiError::from_message(format!(
                "the control plane returned {type_url:?} instead of assignments"
            )));
        }
        Ok(response["resources"]
            .as_array()
            .into_iter()
            .flatten()
            .flat_map(build_kuma_target_groups)
            .collect())
    }
}

fn build_kuma_target_groups(assignment: &Value) -> Vec<TargetGroup> {
    let target = |target: &Value| {
        let mut labels = MetaLabels::new("__meta_kuma_");
        labels
            .set_labels_from_json_map("label_", &target["labels"])
            .set_labels_from_json_map("label_", &assignment["labels"])
            .set_labels_from_json_pointers(
                assignment,
                &[("mesh", "/mesh"), ("service", "/service")],
            )
            .set_labels_from_json_pointers(target, &[("dataplane", "/name")]);
        let path = target.get("metrics_path").or(target.get("metricsPath"));
        labels
            .set_unprefixed_label("instance", json_scalar_to_string(&target["name"]))
            .set_unprefixed_label("__scheme__", json_scalar_to_string(&target["scheme"]))
            .set_unprefixed_label(
                "__metrics_path__",
                path.map(json_scalar_to_string).unwrap_or_default(),
            );
        labels.into_target_group(json_scalar_to_string(&target["address"]), "kuma")
    };
    assignment["targets"]
        .as_array()
        .into_iter()
        .flatten()
        .map(target)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{discover_and_format_targets, start_mock_service};

    #[tokio::test]
    async fn kuma_data_planes_are_discovered() {
        let server = start_mock_service(&[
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
            let server = Secret::new(server.url(path));
            let fetch_timeout = "2m".into();
            Kind::Kuma(Kuma {
                server,
                client_id: "me".into(),
                fetch_timeout,
            })
        };

        assert_eq!(
            discover_and_format_targets(kuma("")).await,
            "10.0.0.1:1234 kuma_dataplane=web-1 kuma_label_kuma_io_zone=z kuma_label_v=1 kuma_mesh=default kuma_service=web \
             __metrics_path__=/m __scheme__=http instance=web-1\n"
        );
        assert!(
            discover_and_format_targets(kuma("/other"))
                .await
                .contains("instead of assignments")
        );
    }
}
