//! Containers and compute nodes of Triton's container monitor (`triton_sd_configs`). Source: upstream
//! `discovery/triton/triton.go`.

use http_client::api::{Api, ApiError, escape, text};
use serde_json::Value;

use super::super::hosting::set_list;
use crate::config::TargetGroup;
use crate::meta_labels::MetaLabels;

/// Where and what to ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Triton {
    /// `https://host:port/v1`.
    pub server: String,
    /// Compute nodes instead of containers.
    pub compute_nodes: bool,
    /// What follows the ids of targets in their names.
    pub dns_suffix: String,
    /// Only targets of these groups; none = all.
    pub groups: Vec<String>,
    /// The port of targets.
    pub port: u16,
}

impl Triton {
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let path = if self.compute_nodes { "gz/discover" } else { "discover" };
        let groups = match self.groups.is_empty() {
            true => String::new(),
            false => format!("?groups={}", escape(&self.groups.join(","))),
        };
        let all: Value = api.get(&format!("{}/{path}{groups}", self.server)).await?;
        let (name, id, alias) = match self.compute_nodes {
            true => ("cns", "server_uuid", "/server_hostname"),
            false => ("containers", "vm_uuid", "/vm_alias"),
        };
        let target = |one: &Value| {
            let mut labels = MetaLabels::new("__meta_triton_");
            labels.set("machine_id", text(&one[id])).read(one, &[("machine_alias", alias)]);
            if !self.compute_nodes {
                let table = [
                    ("machine_brand", "/vm_brand"),
                    ("machine_image", "/vm_image_uuid"),
                    ("server_id", "/server_uuid"),
                ];
                labels.read(one, &table);
                set_list(&mut labels, "groups", &one["groups"]);
            }
            labels.target(format!("{}.{}:{}", text(&one[id]), self.dns_suffix, self.port), "triton")
        };
        Ok(all[name].as_array().into_iter().flatten().map(target).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{found, service};

    #[tokio::test]
    async fn containers_and_compute_nodes_are_found() {
        let server = service(&[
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
            found(triton(false, &["a", "b"])).await,
            "v.cmon:9163 triton_groups=,a, triton_machine_alias=web triton_machine_brand=lx triton_machine_id=v \
             triton_machine_image=i triton_server_id=s\n"
        );
        assert_eq!(
            found(triton(true, &[])).await,
            "s.cmon:9163 triton_machine_alias=h triton_machine_id=s\n"
        );
    }
}
