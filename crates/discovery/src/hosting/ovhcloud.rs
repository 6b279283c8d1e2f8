//! Machines of OVHcloud (`ovhcloud_sd_configs`). Source: upstream `discovery/ovhcloud`; the signature of requests is described in
//! the service's "First steps with the API".

use std::net::IpAddr;

use aws_lc_rs::digest;
use http_client::Secret;
use http_client::api::{Api, ApiError, Request, escape, text};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, texts};

/// The server that configurations call `name`; a URL is one.
pub fn server(name: &str) -> Option<String> {
    let known = match name {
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
    Some(known.to_owned())
}

/// What becomes a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// Virtual machines.
    Vps,
    /// Dedicated ones.
    DedicatedServer,
}

/// Where and what to ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OvhCloud {
    /// Where: see [`server`].
    pub server: String,
    /// What becomes a target.
    pub service: Service,
    /// The application's name.
    pub application_key: Secret,
    /// Its secret.
    pub application_secret: Secret,
    /// Who uses it.
    pub consumer_key: Secret,
}

impl OvhCloud {
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let path = match self.service {
            Service::Vps => "vps",
            Service::DedicatedServer => "dedicated/server",
        };
        // Signatures go by the service's own clock.
        let time: i64 = api.get(&format!("{}/auth/time", self.server)).await?;
        let names: Vec<String> = self.ask(api, time, path).await?;
        let mut found = Vec::new();
        for name in names {
            let path = format!("{path}/{}", escape(&name));
            let machine: Value = self.ask(api, time, &path).await?;
            let addresses: Value = self.ask(api, time, &format!("{path}/ips")).await?;
            found.extend(self.target(&machine, &texts(&addresses)));
        }
        Ok(found)
    }

    async fn ask<T: DeserializeOwned>(&self, api: &Api, time: i64, path: &str) -> Result<T, ApiError> {
        let url = format!("{}/{path}", self.server);
        let (secret, consumer) = (self.application_secret.expose(), self.consumer_key.expose());
        let text = format!("{secret}+{consumer}+GET+{url}++{time}");
        let hash = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, text.as_bytes());
        let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let request = Request::get(url)
            .header("x-ovh-application", self.application_key.expose())?
            .header("x-ovh-consumer", consumer)?
            .header("x-ovh-timestamp", &time.to_string())?
            .header("x-ovh-signature", &format!("$1${hash}"))?;
        api.json(request).await
    }

    /// `None` for a machine without an address.
    fn target(&self, machine: &Value, addresses: &[String]) -> Option<TargetGroup> {
        // Networks are none; an address may be written as a network of one.
        let ips = addresses.iter().filter_map(|text| text.trim_end_matches("/32").parse::<IpAddr>().ok());
        let ips: Vec<IpAddr> = ips.filter(|ip| !ip.is_unspecified()).collect();
        let last =
            |is_wanted: fn(&IpAddr) -> bool| ips.iter().rfind(|ip| is_wanted(ip)).map(ToString::to_string);
        let (v4, v6) = (last(IpAddr::is_ipv4), last(IpAddr::is_ipv6));
        let address = v4.clone().or_else(|| v6.clone())?;
        let mut labels;
        let source = match self.service {
            Service::Vps => {
                labels = MetaLabels::new("__meta_ovhcloud_vps_");
                labels.read(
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
                // As Go prints a list.
                labels.set("datacenter", format!("[{}]", texts(&machine["model"]["datacenter"]).join(" ")));
                "ovhcloud_vps"
            }
            Service::DedicatedServer => {
                labels = MetaLabels::new("__meta_ovhcloud_dedicated_server_");
                labels.read(
                    machine,
                    &[
                        ("state", "/state"),
                        ("commercial_range", "/commercialRange"),
                        ("link_speed", "/linkSpeed"),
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
                "ovhcloud_dedicated_server"
            }
        };
        labels
            .set("ipv4", v4.unwrap_or_default())
            .set("ipv6", v6.unwrap_or_default())
            .set_plain("instance", text(&machine["name"]));
        Some(labels.target(address, source))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{found, service};

    async fn check(service_kind: Service, want: &str) {
        let server = service(&[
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
                r#"{"name": "ns1", "state": "ok", "commercialRange": "adv", "linkSpeed": 1000, "rack": "r", "noIntervention": false, "os": "debian",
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
        assert_eq!(found(Kind::OvhCloud(ovh)).await.replace("ovhcloud_", ""), want);
        let asked = server.take();
        assert_eq!(asked[1].header("x-ovh-timestamp"), "1700000000");
        let signature = asked[1].header("x-ovh-signature");
        assert!(signature.starts_with("$1$") && signature.len() == 43, "{signature}");
    }

    #[tokio::test]
    async fn virtual_and_dedicated_machines_are_found() {
        check(
            Service::Vps,
            "192.0.2.1 vps_cluster=c vps_datacenter=[a b] vps_disk=40 vps_display_name=d vps_ipv4=192.0.2.1 vps_ipv6=2001:db8::1 \
             vps_maximum_additional_ip=16 vps_memory=2048 vps_memory_limit=2048 vps_model_name=m vps_model_vcore=1 vps_name=v 1 \
             vps_netboot_mode=local vps_offer=VPS vps_offer_type=ssd vps_state=running vps_vcore=1 vps_version=2019v1 vps_zone=z \
             instance=v 1\n",
        )
        .await;
        check(
            Service::DedicatedServer,
            "192.0.2.2 dedicated_server_commercial_range=adv dedicated_server_datacenter=gra2 dedicated_server_ipv4=192.0.2.2 \
             dedicated_server_link_speed=1000 dedicated_server_name=ns1 dedicated_server_no_intervention=false \
             dedicated_server_os=debian dedicated_server_rack=r dedicated_server_reverse=x.example dedicated_server_server_id=12 \
             dedicated_server_state=ok dedicated_server_support_level=pro instance=ns1\n",
        )
        .await;
    }

    #[test]
    fn servers_have_names() {
        assert_eq!(server("ovh-eu").unwrap(), "https://eu.api.ovh.com/1.0");
        assert_eq!(server("http://x/"), Some("http://x".into()));
        assert_eq!(server("other"), None);
    }
}
