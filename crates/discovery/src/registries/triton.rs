//! Containers and compute nodes of Triton's container monitor (`triton_sd_configs`). Source:
//! upstream `discovery/triton/triton.go`.

use http_client::api::{Api, ApiError, json_scalar_to_string, percent_encode};
use serde_json::Value;

use super::super::hosting::set_comma_separated_label;
use crate::config::TargetGroup;
use crate::meta_labels::MetaLabels;

/// The settings of one `triton_sd_configs` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Triton {
    /// The base URL of the API: `https://host:port/v1`.
    pub server: String,
    /// Whether to discover Triton compute nodes instead of containers.
    pub compute_nodes: bool,
    /// The DNS suffix appended to a target's ID to form its host name.
    pub dns_suffix: String,
    /// The Triton groups whose containers are discovered. If empty, discovery is not filtered by
    /// group.
    pub groups: Vec<String>,
    /// The port on which the discovered machines are scraped.
    pub port: u16,
}

impl Triton {
    pub(crate) async fn fetch_targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let path = if self.compute_nodes {
            "gz/discover"
        } else {
            "discover"
        };
        let groups = match self.groups.is_empty() {
            true => String::new(),
            false => format!("?groups={}", percent_encode(&self.groups.join(","))),
        };
        let response: Value = api
            .get_json(&format!("{}/{path}{groups}", self.server))
            .await?;

        let (list_key, id_key, alias_pointer) = match self.compute_nodes {
            true => ("cns", "server_uuid", "/server_hostname"),
            false => ("containers", "vm_uuid", "/vm_alias"),
        };
        let target = |machine: &Value| {
            let mut labels = MetaLabels::new("__meta_triton_");
            labels
                .set("machine_id", json_scalar_to_string(&machine[id_key]))
                .set_labels_from_json_pointers(machine, &[("machine_alias", alias_pointer)]);
            if !self.compute_nodes {
                let table = [
                    ("machine_brand", "/vm_brand"),
                    ("machine_image", "/vm_image_uuid"),
                    ("server_id", "/server_uuid"),
                ];
                labels.set_labels_from_json_pointers(machine, &table);
                set_comma_separated_label(&mut labels, "groups", &machine["groups"]);
            }
            labels.into_target_group(
                format!(
                    "{}.{}:{}",
                    json_scalar_to_string(&machine[id_key]),
                    self.dns_suffix,
                    self.port
                ),
                "triton",
            )
        };

        Ok(response[list_key]
            .as_array()
            .into_iter()
            .flatten()
            .map(target)
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{discover_and_format_targets, start_mock_service};

    #[tokio::test]
    async fn triton_containers_and_compute_nodes_are_discovered() {
        let server = start_mock_service(&[
            (
                "/v1/discover?groups=a%2Cb",
                r#"{"containers": [{"groups": ["a"], "server_uuid": "s", "vm_alias": "web", "vm_brand": "lx", "vm_image_uuid": "i", "vm_uuid": "v"}]}"#,
            ),
            ("/v1/gz/discover", r#"{"cns": [{"server_uuid": "s", "server_hostname": "h"}]}"#),
        ])
        .await;

        let triton = |compute_nodes, groups: &[&str]| {
            Kind::Triton(Triton {
                server: server.url("/v1"),
                compute_nodes,
                dns_suffix: "cmon".into(),
                groups: groups.iter().map(|group| (*group).to_owned()).collect(),
                port: 9163,
            })
        };

        assert_eq!(
            discover_and_format_targets(triton(false, &["a", "b"])).await,
            "v.cmon:9163 triton_groups=,a, triton_machine_alias=web triton_machine_brand=lx triton_machine_id=v \
             triton_machine_image=i triton_server_id=s\n"
        );
        assert_eq!(
            discover_and_format_targets(triton(true, &[])).await,
            "s.cmon:9163 triton_machine_alias=h triton_machine_id=s\n"
        );
    }
}
