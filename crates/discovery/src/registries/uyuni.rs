//! Exporters that Uyuni manages (`uyuni_sd_configs`), over XML-RPC. Source: upstream `discovery/uyuni/uyuni.go`.

use std::collections::BTreeMap;
use std::time::Duration;

use http_client::Secret;
use http_client::api::{Api, ApiError, Request, text};
use http_client::xml::{self, escaped, items};
use serde_json::{Map, Value, json};

use crate::config::TargetGroup;
use crate::meta_labels::MetaLabels;

/// How long a session lasts, seconds.
const SESSION: u32 = 600;

/// Where and what to ask.
#[derive(Clone, Debug, PartialEq)]
pub struct Uyuni {
    /// The URL of the server.
    pub server: Secret,
    /// Who asks.
    pub username: String,
    /// The password.
    pub password: Secret,
    /// What systems must be entitled to.
    pub entitlement: String,
    /// Stands between names of groups.
    pub separator: String,
}

impl Uyuni {
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let session = api.cached(async {
            let fields = [json!(self.username), json!(self.password.expose()), json!(SESSION)];
            Ok((self.call(api, "auth.login", &fields).await?, Duration::from_secs(u64::from(SESSION) / 2)))
        });
        let session = Box::pin(session).await?;
        let fields = [session.clone(), json!(self.entitlement)];
        let systems = self.call(api, "system.listSystemGroupsForSystemsWithEntitlement", &fields).await?;
        let systems: BTreeMap<String, Value> = by(systems, "id");
        let ids = Value::Array(systems.values().map(|system| system["id"].clone()).collect());
        let endpoints =
            self.call(api, "system.monitoring.listEndpoints", &[session.clone(), ids.clone()]).await?;
        let networks = by(self.call(api, "system.getNetworkForSystems", &[session, ids]).await?, "system_id");
        let target = |endpoint: &Value| {
            let id = text(&endpoint["system_id"]);
            let network = networks.get(&id).unwrap_or(&Value::Null);
            let groups = systems.get(&id).and_then(|system| system["system_groups"].as_array());
            let groups: Vec<String> =
                groups.into_iter().flatten().map(|group| text(&group["name"])).collect();
            let mut labels = MetaLabels::new("__meta_uyuni_");
            labels
                .read(network, &[("minion_hostname", "/hostname"), ("primary_fqdn", "/primary_fqdn")])
                .read(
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
                .set("scheme", if endpoint["tls_enabled"] == true { "https" } else { "http" });
            labels.target(format!("{}:{}", text(&network["hostname"]), text(&endpoint["port"])), "uyuni")
        };
        Ok(endpoints.as_array().into_iter().flatten().map(target).collect())
    }

    async fn call(&self, api: &Api, method: &str, fields: &[Value]) -> Result<Value, ApiError> {
        let fields: String =
            fields.iter().map(|field| format!("<param>{}</param>", written(field))).collect();
        let body = format!(
            "<?xml version=\"1.0\"?><methodCall><methodName>{method}</methodName><params>{fields}</params></methodCall>"
        );
        let url = format!("{}/rpc/api", self.server.expose().trim_end_matches('/'));
        let page = api.send(Request::post(url, "text/xml", body).accept("text/xml")).await?;
        let failed = |reason: String| ApiError::other(format!("uyuni: {method}: {reason}"));
        let answer = xml::parse(&String::from_utf8_lossy(&page.body)).map_err(failed)?;
        if let Some(fault) = answer.pointer("/fault/value") {
            return Err(failed(text(&read(fault)["faultString"])));
        }
        let value = answer.pointer("/params/param/value").ok_or_else(|| failed("no response".into()))?;
        Ok(read(value))
    }
}

/// Objects by one of their fields.
fn by(objects: Value, key: &str) -> BTreeMap<String, Value> {
    let Value::Array(objects) = objects else { return BTreeMap::new() };
    objects.into_iter().map(|object| (text(&object[key]), object)).collect()
}

fn written(value: &Value) -> String {
    let inner = match value {
        Value::Number(number) => format!("<int>{number}</int>"),
        Value::Array(items) => {
            format!("<array><data>{}</data></array>", items.iter().map(written).collect::<String>())
        }
        other => format!("<string>{}</string>", escaped(&text(other))),
    };
    format!("<value>{inner}</value>")
}

/// A `value` of XML-RPC as plain JSON.
fn read(value: &Value) -> Value {
    let Some((kind, inner)) = value.as_object().and_then(|object| object.iter().next()) else {
        return value.clone();
    };
    match kind.as_str() {
        "struct" => {
            let members = items(inner, "/member").iter();
            Value::Object(members.map(|one| (text(&one["name"]), read(&one["value"]))).collect::<Map<_, _>>())
        }
        "array" => Value::Array(items(inner, "/data/value").iter().map(read).collect()),
        "int" | "i4" | "i8" => text(inner).parse::<i64>().map_or(Value::Null, Value::from),
        "boolean" => Value::Bool(text(inner) == "1"),
        _ => inner.clone(),
    }
}

#[cfg(test)]
mod tests {
    use http_client::test_server::{Server, answer};

    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::found;

    fn member(name: &str, value: &str) -> String {
        format!("<member><name>{name}</name><value>{value}</value></member>")
    }

    fn object(members: &[(&str, &str)]) -> String {
        let members: String = members.iter().map(|(name, value)| member(name, value)).collect();
        format!("<value><struct>{members}</struct></value>")
    }

    fn respond(body: &str) -> String {
        let list = |items: &str| format!("<value><array><data>{items}</data></array></value>");
        let method =
            body.split("<methodName>").nth(1).and_then(|rest| rest.split('<').next()).unwrap_or_default();
        let value = match method {
            "auth.login" if !body.contains("<string>p&amp;w</string>") => {
                let fault = object(&[("faultCode", "<int>2950</int>"), ("faultString", "wrong password")]);
                return format!("<methodResponse><fault>{fault}</fault></methodResponse>");
            }
            "auth.login" => "<value><string>tok</string></value>".to_owned(),
            "system.listSystemGroupsForSystemsWithEntitlement" => {
                let groups = list(&(object(&[("name", "a")]) + &object(&[("name", "b")])));
                let groups = groups.trim_start_matches("<value>").trim_end_matches("</value>").to_owned();
                list(&object(&[("id", "<int>7</int>"), ("system_groups", &groups)]))
            }
            "system.monitoring.listEndpoints" => list(&object(&[
                ("system_id", "<int>7</int>"),
                ("endpoint_name", "node"),
                ("port", "<int>9100</int>"),
                ("path", "/metrics"),
                ("exporter_name", "node_exporter"),
                ("tls_enabled", "<boolean>1</boolean>"),
            ])),
            _ => list(&object(&[
                ("system_id", "<int>7</int>"),
                ("hostname", "h.example"),
                ("primary_fqdn", "f.example"),
            ])),
        };
        format!("<methodResponse><params><param>{value}</param></params></methodResponse>")
    }

    #[tokio::test]
    async fn exporters_are_found() {
        let server =
            Server::start(|asked| answer("text/xml", respond(&String::from_utf8_lossy(&asked.body)))).await;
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
            found(uyuni("p&w")).await.replace("uyuni_", ""),
            "h.example:9100 endpoint_name=node exporter=node_exporter groups=a,b metrics_path=/metrics minion_hostname=h.example \
             primary_fqdn=f.example scheme=https system_id=7\n"
        );
        assert_eq!(found(uyuni("x")).await, "uyuni: auth.login: wrong password");
    }
}
