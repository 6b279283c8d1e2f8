//! Tasks of Marathon (`marathon_sd_configs`). Source: upstream `discovery/marathon/marathon.go`.

use http_client::Source;
use http_client::api::{Api, ApiError, Request, text};
use http_client::auth::environment::read;
use serde_json::Value;

use crate::config::TargetGroup;
use crate::meta_labels::{MetaLabels, join_host_port};

/// Where to ask.
#[derive(Clone, Debug, PartialEq)]
pub struct Marathon {
    /// URLs of servers; any of them will do.
    pub servers: Vec<String>,
    /// The token of DC/OS.
    pub token: Option<Source>,
}

impl Marathon {
    pub(crate) async fn targets(&self, api: &Api) -> Result<Vec<TargetGroup>, ApiError> {
        let token = match &self.token {
            None => None,
            Some(Source::Inline(token)) => Some(token.expose().to_owned()),
            Some(Source::File(path)) => Some(read(path).await?.trim().to_owned()),
        };
        let mut failure = ApiError::other("there is no Marathon server");
        for server in &self.servers {
            let mut request =
                Request::get(format!("{}/v2/apps/?embed=apps.tasks", server.trim_end_matches('/')));
            if let Some(token) = &token {
                request = request.header("authorization", &format!("token={token}"))?;
            }
            match api.json::<Value>(request).await {
                Ok(all) => {
                    return Ok(all["apps"].as_array().into_iter().flatten().flat_map(of_app).collect());
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn of_app(app: &Value) -> Vec<TargetGroup> {
    let mut common = MetaLabels::new("__meta_marathon_");
    common
        .read(app, &[("app", "/id"), ("image", "/container/docker/image")])
        .read_map("app_label_", &app["labels"]);
    let in_network = app["networks"][0]["mode"] == "container";
    let mappings = [&app["container"]["portMappings"], &app["container"]["docker"]["portMappings"]];
    let mapped = mappings.into_iter().map(list).find(|mappings| !mappings.is_empty());
    let definitions = list(&app["portDefinitions"]);
    // What describes each port, and the port itself where it is fixed.
    let (front, described, port_key) = match mapped {
        Some(mapped) if in_network => ("port_mapping_label_", mapped, "containerPort"),
        Some(mapped) => ("port_mapping_label_", mapped, "hostPort"),
        None if app["requirePorts"] == true => ("port_definition_label_", definitions, "port"),
        None => ("port_definition_label_", definitions, ""),
    };
    let mut found = Vec::new();
    for task in list(&app["tasks"]) {
        let own = list(&task["ports"]);
        let count = if described.is_empty() { own.len() } else { described.len() };
        let inner = text(&task["ipAddresses"][0]["ipAddress"]);
        let host = if in_network && !inner.is_empty() { inner } else { text(&task["host"]) };
        for i in 0..count {
            let fixed = described.get(i).and_then(|one| one[port_key].as_u64()).filter(|port| *port != 0);
            let given = own.get(i).filter(|_| own.len() == count).and_then(Value::as_u64);
            let mut labels = common.clone();
            labels.read(task, &[("task", "/id")]).set("port_index", i.to_string());
            if let Some(described) = described.get(i) {
                labels.read_map(front, &described["labels"]);
            }
            let port = fixed.or(given).unwrap_or(0);
            found.push(labels.target(join_host_port(&host, port), text(&app["id"])));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use http_client::Secret;

    use super::*;
    use crate::refresh::Kind;
    use crate::refresh::tests::{found, service};

    #[tokio::test]
    async fn tasks_are_found_by_the_ports_of_their_apps() {
        let server = service(&[(
            "/v2/apps/?embed=apps.tasks",
            r#"{"apps": [
                {"id": "/host", "labels": {"team-a": "t"}, "container": {"docker": {"image": "web:1"}},
                 "portDefinitions": [{"port": 0, "labels": {"prometheus": "yes"}}, {"port": 0}],
                 "tasks": [{"id": "t1", "host": "a", "ports": [31000, 31001]}, {"id": "t2", "host": "b", "ports": [31005, 31006]}]},
                {"id": "/net", "networks": [{"mode": "container", "name": "dcos"}],
                 "container": {"portMappings": [{"containerPort": 8080, "hostPort": 0, "labels": {"x": "y"}}]},
                 "tasks": [{"id": "t3", "host": "c", "ports": [], "ipAddresses": [{"ipAddress": "10.0.0.1", "protocol": "IPv4"}]}]},
                {"id": "/idle", "tasks": []}]}"#,
        )])
        .await;
        let token = Some(Source::Inline(Secret::new("tok")));
        let marathon = Marathon { servers: vec![server.url("/gone"), server.url("/")], token };
        let host = "marathon_app=/host marathon_app_label_team_a=t marathon_image=web:1";
        assert_eq!(
            found(Kind::Marathon(marathon)).await,
            format!(
                "a:31000 {host} marathon_port_definition_label_prometheus=yes marathon_port_index=0 marathon_task=t1\n\
                 a:31001 {host} marathon_port_index=1 marathon_task=t1\n\
                 b:31005 {host} marathon_port_definition_label_prometheus=yes marathon_port_index=0 marathon_task=t2\n\
                 b:31006 {host} marathon_port_index=1 marathon_task=t2\n\
                 10.0.0.1:8080 marathon_app=/net marathon_port_index=0 marathon_port_mapping_label_x=y marathon_task=t3\n"
            )
        );
        assert_eq!(server.take()[1].header("authorization"), "token=tok");
    }
}
