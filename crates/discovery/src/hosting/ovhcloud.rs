//! OVHcloud servers (`ovhcloud_sd_configs`). Source: upstream `discovery/ovhcloud`; request signing
//! is described in OVHcloud's "First steps with the API".

use std::net::IpAddr;

use aws_lc_rs::digest;
use http_client::Secret;
use http_client::api::{
    Api, ApiError, Request, json_scalar_to_string, parse_json_response, percent_encode,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::config::TargetGroup;
use crate::lookups::{ItemKind, Lookups};
use crate::meta_labels::{MetaLabels, json_array_to_strings};

const SERVER: ItemKind = ItemKind {
    name: "server",
    label: "instance",
};

/// Returns the API URL for a configured endpoint, which is a well-known name or a URL.
pub fn resolve_endpoint(name: &str) -> Option<String> {
    let endpoint = match name {
        "ovh-eu" => "https://eu.api.ovh.com/1.0",
        "ovh-ca" => "https://ca.api.ovh.com/1.0",
        "ovh-us" => "https://api.us.ovhcloud.com/1.0",
        "kimsufi-eu" => "https://eu.api.kimsufi.com/1.0",
        "kimsufi-ca" => "https://ca.api.kimsufi.com/1.0",
        "soyoustart-eu" => "https://eu.api.soyoustart.com/1.0",
        "soyoustart-ca" => "https://ca.api.soyoustart.com/1.0",
        url if url.contains("://") => url.trim_end_matches('/'),
        _ => return None,
    };
    Some(endpoint.to_owned())
}

/// The kind of OVHcloud server to discover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// Discovers OVHcloud's virtual private servers.
    Vps,
    /// Discovers OVHcloud's dedicated servers.
    DedicatedServer,
}

/// The settings of one `ovhcloud_sd_configs` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OvhCloud {
    /// The base URL of the API; see [`resolve_endpoint`].
    pub server: String,
    /// The kind of server to discover.
    pub service: Service,
    /// The key that identifies the application to the OVHcloud API.
    pub application_key: Secret,
    /// The application's secret, used to sign requests.
    pub application_secret: Secret,
    /// The key that identifies the application's user to the OVHcloud API.
    pub consumer_key: Secret,
}

impl OvhCloud {
    pub(crate) async fn fetch_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let path = match self.service {
            Service::Vps => "vps",
            Service::DedicatedServer => "dedicated/server",
        };

        // Request signatures must use the time of the OVHcloud API server, not the local clock.
        let offset = async {
            let time: i64 = api.get_json(&format!("{}/auth/time", self.server)).await?;
            Ok(time.saturating_sub(api.now_ms() / 1000))
        };
        let offset = lookups.look_up("time", offset).await?;
        let names = self.send_signed_get(api, offset, path).await?;

        let fetch = |name: String| async move {
            let path = format!("{path}/{}", percent_encode(&name));
            let machine: Value = self.send_signed_get(api, offset, &path).await?;
            let addresses: Value = self
                .send_signed_get(api, offset, &format!("{path}/ips"))
                .await?;
            Ok(self.build_target(&machine, &json_array_to_strings(&addresses)))
        };
        let servers = lookups.look_up_each(SERVER, names, fetch).await;
        Ok(servers
            .into_iter()
            .filter_map(|(_, target)| target)
            .collect())
    }

    /// Fetches `path`. The server's clock is `offset` seconds ahead of the local one.
    async fn send_signed_get<T: DeserializeOwned>(
        &self,
        api: &Api,
        offset: i64,
        path: &str,
    ) -> Result<T, ApiError> {
        let url = format!("{}/{path}", self.server);
        let sign =
            || async { self.signed_request(&url, offset.saturating_add(api.now_ms() / 1000)) };
        parse_json_response(&url, &api.send_authorized(sign).await?.body)
    }

    fn signed_request(&self, url: &str, time: i64) -> Result<Request, ApiError> {
        let secret = self.application_secret.expose();
        let consumer = self.consumer_key.expose();
        let text = format!("{secret}+{consumer}+GET+{url}++{time}");
        let hash = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, text.as_bytes());
        let hash: String = hash
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        Request::get(url)
            .with_header("x-ovh-application", self.application_key.expose())?
            .with_header("x-ovh-consumer", consumer)?
            .with_header("x-ovh-timestamp", &time.to_string())?
            .with_header("x-ovh-signature", &format!("$1${hash}"))
    }

    /// Builds the target of a server. Returns `None` if the server has no address.
    fn build_target(&self, machine: &Value, addresses: &[String]) -> Option<TargetGroup> {
        // Skip network ranges, but accept a single address written as a `/32`.
        let ips = addresses
            .iter()
            .filter_map(|text| text.trim_end_matches("/32").parse::<IpAddr>().ok());
        let ips: Vec<IpAddr> = ips.filter(|ip| !ip.is_unspecified()).collect();
        let last_ip = |is_wanted: fn(&IpAddr) -> bool| {
            ips.iter()
                .rfind(|ip| is_wanted(ip))
                .map(ToString::to_string)
        };
        let v4 = last_ip(IpAddr::is_ipv4);
        let v6 = last_ip(IpAddr::is_ipv6);
        let address = v4.clone().or_else(|| v6.clone())?;

        let mut labels;
        let source = match self.service {
            Service::Vps => {
                labels = MetaLabels::new("__meta_ovhcloud_vps_");
                labels.set_labels_from_json_pointers(
                    machine,
                    &[
                        ("offer", "/model/offer"),
                        ("model_vcore", "/model/vcore"),
                        ("maximum_additional_ip", "/model/maximumAdditionnalIp"),
                        ("version", "/model/version"),
                        ("model_name", "/model/name"),
                        ("disk", "/model/disk"),
                        ("memory", "/model/memory"),
                        ("zone", "/zone"),
                        ("display_name", "/displayName"),
                        ("cluster", "/cluster"),
                        ("state", "/state"),
                        ("name", "/name"),
                        ("netboot_mode", "/netbootMode"),
                        ("memory_limit", "/memoryLimit"),
                        ("offer_type", "/offerType"),
                        ("vcore", "/vcore"),
                    ],
                );
                // Format the list of data centres as Go prints a slice: `[a b]`.
                labels.set(
                    "datacenter",
                    format!(
                        "[{}]",
                        json_array_to_strings(&machine["model"]["datacenter"]).join(" ")
                    ),
                );
                "ovhcloud_vps"
            }
            Service::DedicatedServer => {
                labels = MetaLabels::new("__meta_ovhcloud_dedicated_server_");
                labels.set_labels_from_json_pointers(
                    machine,
                    &[
                        ("state", "/state"),
                        ("commercial_range", "/commercialRange"),
                        ("rack", "/rack"),
                        ("no_intervention", "/noIntervention"),
                        ("os", "/os"),
                        ("support_level", "/supportLevel"),
                        ("server_id", "/serverId"),
                        ("reverse", "/reverse"),
                        ("datacenter", "/datacenter"),
                        ("name", "/name"),
                    ],
                );
                // The speed may be null, which is 0 in Prometheus.
                let speed = machine["linkSpeed"].as_u64().unwrap_or(0);
                labels.set("link_speed", speed.to_string());
                "ovhcloud_dedicated_server"
            }
        };

        labels
            .set("ipv4", v4.unwrap_or_default())
            .set("ipv6", v6.unwrap_or_default())
            .set_unprefixed_label("instance", json_scalar_to_string(&machine["name"]));
        Some(labels.into_target_group(address, source))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{discover_and_format_targets, start_mock_service};

    async fn assert_discovered_ovhcloud_targets(service_kind: Service, want: &str) {
        let server = start_mock_service(&[
            ("/auth/time", "1700000000"),
            ("/vps", r#"["v 1", "bare"]"#),
            (
                "/vps/v%201",
                r#"{"name": "v 1", "zone": "z", "state": "running", "displayName": "d", "vcore": 1, "memoryLimit": 2048, "netbootMode": "local",
                    "offerType": "ssd", "cluster": "c", "model": {"offer": "VPS", "datacenter": ["a", "b"], "vcore": 1, "version": "2019v1",
                    "name": "m", "disk": 40, "memory": 2048, "maximumAdditionnalIp": 16}}"#,
            ),
            ("/vps/v%201/ips", r#"["192.0.2.1", "2001:db8::1"]"#),
            ("/vps/bare", r#"{"name": "bare"}"#),
            ("/vps/bare/ips", "[]"),
            ("/dedicated/server", r#"["ns1"]"#),
            (
                "/dedicated/server/ns1",
                r#"{"name": "ns1", "state": "ok", "commercialRange": "adv", "linkSpeed": null, "rack": "r", "noIntervention": false, "os": "debian",
                    "supportLevel": "pro", "serverId": 12, "reverse": "x.example", "datacenter": "gra2"}"#,
            ),
            ("/dedicated/server/ns1/ips", r#"["192.0.2.2/32", "2001:db8::/64"]"#),
        ])
        .await;

        let ovh = OvhCloud {
            server: server.url(""),
            service: service_kind,
            application_key: Secret::new("app"),
            application_secret: Secret::new("CANARY1"),
            consumer_key: Secret::new("user"),
        };
        assert_eq!(
            discover_and_format_targets(Kind::OvhCloud(ovh))
                .await
                .replace("ovhcloud_", ""),
            want
        );

        let requests = server.take_requests();
        assert!(requests[1].header("x-ovh-timestamp").starts_with("1700000"));
        let signature = requests[1].header("x-ovh-signature");
        assert!(
            signature.starts_with("$1$") && signature.len() == 43,
            "{signature}"
        );
    }

    #[tokio::test]
    async fn ovhcloud_virtual_and_dedicated_servers_are_discovered() {
        assert_discovered_ovhcloud_targets(
            Service::Vps,
            "192.0.2.1 vps_cluster=c vps_datacenter=[a b] vps_disk=40 vps_display_name=d vps_ipv4=192.0.2.1 vps_ipv6=2001:db8::1 \
             vps_maximum_additional_ip=16 vps_memory=2048 vps_memory_limit=2048 vps_model_name=m vps_model_vcore=1 vps_name=v 1 \
             vps_netboot_mode=local vps_offer=VPS vps_offer_type=ssd vps_state=running vps_vcore=1 vps_version=2019v1 vps_zone=z \
             instance=v 1\n",
        )
        .await;
        assert_discovered_ovhcloud_targets(
            Service::DedicatedServer,
            "192.0.2.2 dedicated_server_commercial_range=adv dedicated_server_datacenter=gra2 dedicated_server_ipv4=192.0.2.2 \
             dedicated_server_link_speed=0 dedicated_server_name=ns1 dedicated_server_no_intervention=false \
             dedicated_server_os=debian dedicated_server_rack=r dedicated_server_reverse=x.example dedicated_server_server_id=12 \
             dedicated_server_state=ok dedicated_server_support_level=pro instance=ns1\n",
        )
        .await;
    }

    #[test]
    fn endpoint_names_resolve_to_urls() {
        assert_eq!(
            resolve_endpoint("ovh-eu").unwrap(),
            "https://eu.api.ovh.com/1.0"
        );
        assert_eq!(resolve_endpoint("http://x/"), Some("http://x".into()));
        assert_eq!(resolve_endpoint("other"), None);
    }
}
