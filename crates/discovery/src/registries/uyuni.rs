//! Exporters that Uyuni manages (`uyuni_sd_configs`), over XML-RPC. Source: upstream
//! `discovery/uyuni/uyuni.go`.

use std::collections::BTreeMap;
use std::time::Duration;

use http_client::Secret;
use http_client::api::{Api, ApiError, Request, json_scalar_to_string};
use http_client::retry::{Cause, Failure};
use http_client::xml::{self, escape_xml_text, xml_elements_at_path};
use serde_json::{Map, Value, json};

use crate::config::TargetGroup;
use crate::meta_labels::MetaLabels;

/// The lifetime of a Uyuni session in seconds.
const SESSION_SECONDS: u32 = 600;

/// The settings of one `uyuni_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Uyuni {
    /// The URL of the Uyuni server.
    pub server: Secret,
    /// The user name for the Uyuni API.
    pub username: String,
    /// The password for the Uyuni API.
    pub password: Secret,
    /// The Uyuni entitlement that a system must have to be discovered.
    pub entitlement: String,
    /// The separator between group names in the groups label.
    pub separator: String,
}

impl Uyuni {
    pub(crate) async fn fetch_targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let systems = self
            .call(
                api,
                "system.listSystemGroupsForSystemsWithEntitlement",
                &json!(self.entitlement),
            )
            .await?;
        let systems: BTreeMap<String, Value> = index_json_objects_by_field(systems, "id");
        let ids = Value::Array(
            systems
                .values()
                .map(|system| system["id"].clone())
                .collect(),
        );
        let endpoints = self
            .call(api, "system.monitoring.listEndpoints", &ids)
            .await?;
        let networks = self.call(api, "system.getNetworkForSystems", &ids).await?;
        let networks = index_json_objects_by_field(networks, "system_id");

        let target = |endpoint: &Value| {
            let id = json_scalar_to_string(&endpoint["system_id"]);
            let network = networks.get(&id).unwrap_or(&Value::Null);
            let groups = systems
                .get(&id)
                .and_then(|system| system["system_groups"].as_array());
            let groups: Vec<String> = groups
                .into_iter()
                .flatten()
                .map(|group| json_scalar_to_string(&group["name"]))
                .collect();

            let mut labels = MetaLabels::new("__meta_uyuni_");
            labels
                .set_labels_from_json_pointers(
                    network,
                    &[
                        ("minion_hostname", "/hostname"),
                        ("primary_fqdn", "/primary_fqdn"),
                    ],
                )
                .set_labels_from_json_pointers(
                    endpoint,
                    &[
                        ("system_id", "/system_id"),
                        ("endpoint_name", "/endpoint_name"),
                        ("exporter", "/exporter_name"),
                        ("proxy_module", "/module"),
                        ("metrics_path", "/path"),
                    ],
                )
                .set("groups", groups.join(&self.separator))
                .set(
                    "scheme",
                    if endpoint["tls_enabled"] == true {
                        "https"
                    } else {
                        "http"
                    },
                );
            labels.into_target_group(
                format!(
                    "{}:{}",
                    json_scalar_to_string(&network["hostname"]),
                    json_scalar_to_string(&endpoint["port"])
                ),
                "uyuni",
            )
        };
        Ok(endpoints
            .as_array()
            .into_iter()
            .flatten()
            .map(target)
            .collect())
    }

    /// Calls `method` with the session and `param`.
    async fn call(&self, api: &Api, method: &str, param: &Value) -> Result<Value, ApiError> {
        let attempt = || async {
            let session = api.cached_credentials(self.log_in(api)).await?;
            let request = self.xml_rpc_request(method, &[session, param.clone()]);
            let response = api.send_once(request).await?;
            // Uyuni reports an unknown session like any other fault, with status 200.
            parse_xml_rpc_response(method, &response.body).map_err(|error| {
                ApiError::from(Failure::new(Cause::Credentials, error.to_string()))
            })
        };
        api.retry(attempt).await
    }

    /// Returns a new session and how long to use it.
    async fn log_in(&self, api: &Api) -> Result<(Value, Duration), ApiError> {
        const METHOD: &str = "auth.login";
        let params = [
            json!(self.username),
            json!(self.password.expose()),
            json!(SESSION_SECONDS),
        ];
        let response = api.send_once(self.xml_rpc_request(METHOD, &params)).await?;
        let lifetime = Duration::from_secs(u64::from(SESSION_SECONDS) / 2);
        Ok((parse_xml_rpc_response(METHOD, &response.body)?, lifetime))
    }

    fn xml_rpc_request(&self, method: &str, params: &[Value]) -> Request {
        let params: String = params
            .iter()
            .map(|field| format!("<param>{}</param>", encode_xml_rpc_value(field)))
            .collect();
        let body = format!(
            "<?xml version=\"1.0\"?><methodCall><methodName>{method}</methodName><params>{params}</params></methodCall>"
        );
        let url = format!("{}/rpc/api", self.server.expose().trim_end_matches('/'));
        Request::post(url, "text/xml", body).with_accept("text/xml")
    }
}

fn parse_xml_rpc_response(method: &str, body: &[u8]) -> Result<Value, ApiError> {
    let call_error = |reason: String| ApiError::from_message(format!("uyuni: {method}: {reason}"));
    let response = xml::parse_xml_to_json(&String::from_utf8_lossy(body)).map_err(call_error)?;
    if let Some(fault) = response.pointer("/fault/value") {
        return Err(call_error(json_scalar_to_string(
            &decode_xml_rpc_value(fault)["faultString"],
        )));
    }
    let value = response
        .pointer("/params/param/value")
        .ok_or_else(|| call_error("no response".into()))?;
    Ok(decode_xml_rpc_value(value))
}

/// Indexes a JSON array of objects by their field `key`.
fn index_json_objects_by_field(objects: Value, key: &str) -> BTreeMap<String, Value> {
    let Value::Array(objects) = objects else {
        return BTreeMap::new();
    };
    objects
        .into_iter()
        .map(|object| (json_scalar_to_string(&object[key]), object))
        .collect()
}

fn encode_xml_rpc_value(value: &Value) -> String {
    let inner = match value {
        Value::Number(number) => format!("<int>{number}</int>"),
        Value::Array(items) => {
            format!(
                "<array><data>{}</data></array>",
                items.iter().map(encode_xml_rpc_value).collect::<String>()
            )
        }
        other => format!(
            "<string>{}</string>",
            escape_xml_text(&json_scalar_to_string(other))
        ),
    };
    format!("<value>{inner}</value>")
}

/// Converts an XML-RPC `value` element to plain JSON.
fn decode_xml_rpc_value(value: &Value) -> Value {
    let Some((kind, inner)) = value.as_object().and_then(|object| object.iter().next()) else {
        return value.clone();
    };
    match kind.as_str() {
        "struct" => {
            let members = xml_elements_at_path(inner, "/member").iter();
            Value::Object(
                members
                    .map(|member| {
                        (
                            json_scalar_to_string(&member["name"]),
                            decode_xml_rpc_value(&member["value"]),
                        )
                    })
                    .collect::<Map<_, _>>(),
            )
        }
        "array" => Value::Array(
            xml_elements_at_path(inner, "/data/value")
                .iter()
                .map(decode_xml_rpc_value)
                .collect(),
        ),
        "int" | "i4" | "i8" => json_scalar_to_string(inner)
            .parse::<i64>()
            .map_or(Value::Null, Value::from),
        "boolean" => Value::Bool(json_scalar_to_string(inner) == "1"),
        _ => inner.clone(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use testkit::mock_http::{MockServer, http_200_response};

    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::discover_and_format_targets;

    fn format_xml_rpc_member(name: &str, value: &str) -> String {
        format!("<member><name>{name}</name><value>{value}</value></member>")
    }

    fn format_xml_rpc_struct(members: &[(&str, &str)]) -> String {
        let members: String = members
            .iter()
            .map(|(name, value)| format_xml_rpc_member(name, value))
            .collect();
        format!("<value><struct>{members}</struct></value>")
    }

    fn mock_uyuni_response(body: &str) -> String {
        let list = |items: &str| format!("<value><array><data>{items}</data></array></value>");
        let method = body
            .split("<methodName>")
            .nth(1)
            .and_then(|rest| rest.split('<').next())
            .unwrap_or_default();

        let value = match method {
            "auth.login" if !body.contains("<string>p&amp;w</string>") => {
                let fault = format_xml_rpc_struct(&[
                    ("faultCode", "<int>2950</int>"),
                    ("faultString", "wrong password"),
                ]);
                return format!("<methodResponse><fault>{fault}</fault></methodResponse>");
            }
            "auth.login" => "<value><string>tok</string></value>".to_owned(),
            "system.listSystemGroupsForSystemsWithEntitlement" => {
                let groups = list(
                    &(format_xml_rpc_struct(&[("name", "a")])
                        + &format_xml_rpc_struct(&[("name", "b")])),
                );
                let groups = groups
                    .trim_start_matches("<value>")
                    .trim_end_matches("</value>")
                    .to_owned();
                list(&format_xml_rpc_struct(&[
                    ("id", "<int>7</int>"),
                    ("system_groups", &groups),
                ]))
            }
            "system.monitoring.listEndpoints" => list(&format_xml_rpc_struct(&[
                ("system_id", "<int>7</int>"),
                ("endpoint_name", "node"),
                ("port", "<int>9100</int>"),
                ("path", "/metrics"),
                ("exporter_name", "node_exporter"),
                ("tls_enabled", "<boolean>1</boolean>"),
            ])),
            _ => list(&format_xml_rpc_struct(&[
                ("system_id", "<int>7</int>"),
                ("hostname", "h.example"),
                ("primary_fqdn", "f.example"),
            ])),
        };
        format!("<methodResponse><params><param>{value}</param></params></methodResponse>")
    }

    #[tokio::test]
    async fn uyuni_exporters_are_discovered() {
        let server = MockServer::start(|request| {
            http_200_response(
                "text/xml",
                mock_uyuni_response(&String::from_utf8_lossy(&request.body)),
            )
        })
        .await;
        let uyuni = |password: &str| {
            Kind::Uyuni(Uyuni {
                server: Secret::new(server.url("")),
                username: "u".into(),
                password: Secret::new(password),
                entitlement: "monitoring_entitled".into(),
                separator: ",".into(),
            })
        };

        assert_eq!(
            discover_and_format_targets(uyuni("p&w"))
                .await
                .replace("uyuni_", ""),
            "h.example:9100 endpoint_name=node exporter=node_exporter groups=a,b metrics_path=/metrics minion_hostname=h.example \
             primary_fqdn=f.example scheme=https system_id=7\n"
        );
        assert_eq!(
            discover_and_format_targets(uyuni("x")).await,
            "uyuni: auth.login: wrong password"
        );
    }

    #[tokio::test]
    async fn unknown_session_is_replaced_within_the_refresh() {
        let has_restarted = AtomicBool::new(false);
        let server = MockServer::start(move |request| {
            let body = String::from_utf8_lossy(&request.body);
            if body.contains("listEndpoints") && !has_restarted.swap(true, Ordering::SeqCst) {
                let fault = format_xml_rpc_struct(&[("faultString", "Could not find session")]);
                return http_200_response(
                    "text/xml",
                    format!("<methodResponse><fault>{fault}</fault></methodResponse>"),
                );
            }
            http_200_response("text/xml", mock_uyuni_response(&body))
        })
        .await;
        let found = discover_and_format_targets(Kind::Uyuni(Uyuni {
            server: Secret::new(server.url("")),
            username: "u".into(),
            password: Secret::new("p&w"),
            entitlement: "monitoring_entitled".into(),
            separator: ",".into(),
        }))
        .await;
        assert!(found.starts_with("h.example:9100 "), "{found}");
        let requests = server.take_requests();
        let logins = requests
            .iter()
            .filter(|request| String::from_utf8_lossy(&request.body).contains("auth.login"));
        assert_eq!(logins.count(), 2);
    }
}
