//! Instances registered with a Eureka server (`eureka_sd_configs`). Source: upstream
//! `discovery/eureka`.

use http_client::Secret;
use http_client::api::{Api, ApiError, Request, json_scalar_to_string};
use http_client::xml::{self, xml_elements_at_path};
use serde_json::Value;

use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port};

/// The settings of one `eureka_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Eureka {
    /// The URL of the Eureka server, including the path of its API.
    pub server: Secret,
}

impl Eureka {
    pub(crate) async fn fetch_eureka_targets(
        &self,
        api: &Api,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let url = format!("{}/apps", self.server.expose().trim_end_matches('/'));
        let page = api
            .send(Request::get(url).with_accept("application/xml"))
            .await?;
        let apps = xml::parse_xml_to_json(&String::from_utf8_lossy(&page.body));
        let apps = apps.map_err(|reason| ApiError::from_message(format!("eureka: {reason}")))?;
        let app_targets = |app: &Value| {
            let name = json_scalar_to_string(&app["name"]);
            xml_elements_at_path(app, "/instance")
                .iter()
                .map(move |instance| build_eureka_instance_target(instance, &name))
                .collect::<Vec<_>>()
        };
        Ok(xml_elements_at_path(&apps, "/application")
            .iter()
            .flat_map(app_targets)
            .collect())
    }
}

/// Returns the text of an XML element, with or without attributes.
fn xml_element_text(element: &Value) -> String {
    json_scalar_to_string(element.get("$").unwrap_or(element))
}

fn build_eureka_instance_target(instance: &Value, app: &str) -> TargetGroup {
    let mut labels = MetaLabels::new("__meta_eureka_app_");
    labels.set("name", app).set_labels_from_json_pointers(
        instance,
        &[
            ("instance_hostname", "/hostName"),
            ("instance_homepage_url", "/homePageUrl"),
            ("instance_statuspage_url", "/statusPageUrl"),
            ("instance_healthcheck_url", "/healthCheckUrl"),
            ("instance_ip_addr", "/ipAddr"),
            ("instance_vip_address", "/vipAddress"),
            ("instance_secure_vip_address", "/secureVipAddress"),
            ("instance_status", "/status"),
            ("instance_id", "/instanceId"),
            ("instance_datacenterinfo_name", "/dataCenterInfo/name"),
        ],
    );

    let country = json_scalar_to_string(&instance["countryId"]);
    labels.set(
        "instance_country_id",
        if country.is_empty() {
            "0".to_owned()
        } else {
            country
        },
    );
    for (element, name) in [
        ("port", "instance_port"),
        ("securePort", "instance_secure_port"),
    ] {
        if let Some(port) = instance.get(element) {
            labels.set(name, xml_element_text(port));
            let enabled = json_scalar_to_string(&port["@enabled"]).eq_ignore_ascii_case("true");
            labels.set(&format!("{name}_enabled"), enabled.to_string());
        }
    }

    let metadata = [
        (
            "instance_datacenterinfo_metadata_",
            &instance["dataCenterInfo"]["metadata"],
        ),
        ("instance_metadata_", &instance["metadata"]),
    ];
    for (name_prefix, entries) in metadata {
        for (key, value) in entries
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(key, _)| !key.starts_with(['@', '$']))
        {
            labels.set_label_with_sanitized_name(name_prefix, key, xml_element_text(value));
        }
    }

    labels.set_unprefixed_label("instance", json_scalar_to_string(&instance["instanceId"]));
    let port = instance
        .get("port")
        .map_or_else(|| "80".to_owned(), xml_element_text);
    labels.into_target_group(
        join_host_port(&json_scalar_to_string(&instance["hostName"]), port),
        "eureka",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{discover_and_format_targets, start_mock_service};

    #[tokio::test]
    async fn eureka_instances_are_discovered() {
        let server = start_mock_service(&[(
            "/eureka/apps",
            r#"<applications><versions__delta>1</versions__delta>
                <application><name>WEB</name>
                  <instance><instanceId>web:1</instanceId><hostName>a.example</hostName><app>WEB</app><ipAddr>10.0.0.1</ipAddr><status>UP</status>
                    <port enabled="true">8080</port><securePort enabled="false">443</securePort><countryId>1</countryId>
                    <dataCenterInfo class="x"><name>MyOwn</name></dataCenterInfo>
                    <metadata><management.port>8090</management.port></metadata></instance>
                  <instance><instanceId>web:2</instanceId><hostName>b.example</hostName><metadata class="java.util.EmptyMap"/></instance>
                </application></applications>"#,
        )])
        .await;

        let eureka = Kind::Eureka(Eureka {
            server: Secret::new(server.url("/eureka/")),
        });
        assert_eq!(
            discover_and_format_targets(eureka)
                .await
                .replace("eureka_app_", ""),
            "a.example:8080 instance_country_id=1 instance_datacenterinfo_name=MyOwn instance_hostname=a.example instance_id=web:1 \
             instance_ip_addr=10.0.0.1 instance_metadata_management_port=8090 instance_port=8080 instance_port_enabled=true \
             instance_secure_port=443 instance_secure_port_enabled=false instance_status=UP name=WEB instance=web:1\n\
             b.example:80 instance_country_id=0 instance_hostname=b.example instance_id=web:2 name=WEB instance=web:2\n"
        );
    }
}
