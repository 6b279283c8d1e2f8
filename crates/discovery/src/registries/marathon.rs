//! Tasks of Marathon (`marathon_sd_configs`). Source: upstream `discovery/marathon/marathon.go`.

use http_client::Source;
use http_client::api::{Api, ApiError, Request, json_scalar_to_string};
use http_client::auth::environment::read_credentials_file;
use serde_json::Value;

use crate::config::TargetGroup;
use crate::lookups::Lookups;
use crate::meta_labels::{MetaLabels, join_host_port};

/// The key under which a refresh leaves the index of the server that responded.
const WORKING_SERVER: &str = "working server";

/// The settings of one `marathon_sd_configs` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Marathon {
    /// The URLs of the Marathon servers, tried in order until one responds.
    pub servers: Vec<String>,
    /// The DC/OS authentication token.
    pub token: Option<Source>,
}

impl Marathon {
    pub(crate) async fn fetch_targets(
        &self,
        api: &Api,
        lookups: &Lookups<'_>,
    ) -> Result<Vec<TargetGroup>, ApiError> {
        let token = match &self.token {
            None => None,
            Some(Source::Inline(token)) => Some(token.expose().to_owned()),
            Some(Source::File(path)) => Some(read_credentials_file(path).await?.trim().to_owned()),
        };

        // Starting with the server that responded last, one that is down delays only one refresh.
        let first = lookups.last_result::<usize>(WORKING_SERVER).unwrap_or(0);
        let mut last_error = None;
        for index in (first..self.servers.len()).chain(0..first) {
            if let Some(error) = last_error.take() {
                lookups.record_failure("one of the servers", error);
            }
            let server = &self.servers[index];
            let mut request = Request::get(format!(
                "{}/v2/apps/?embed=apps.tasks",
                server.trim_end_matches('/')
            ));
            if let Some(token) = &token {
                request = request.with_header("authorization", &format!("token={token}"))?;
            }
            match api.send_for_json::<Value>(request).await {
                Ok(response) => {
                    lookups.record_result(WORKING_SERVER, index);
                    return Ok(response["apps"]
                        .as_array()
                        .into_iter()
                        .flatten()
                        .flat_map(build_marathon_app_targets)
                        .collect());
                }
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.unwrap_or_else(|| ApiError::from_message("there is no Marathon server")))
    }
}

fn json_array_items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn build_marathon_app_targets(app: &Value) -> Vec<TargetGroup> {
    let mut app_labels = MetaLabels::new("__meta_marathon_");
    app_labels
        .set_labels_from_json_pointers(app, &[("app", "/id"), ("image", "/container/docker/image")])
        .set_labels_from_json_map("app_label_", &app["labels"]);

    let uses_container_network = app["networks"][0]["mode"] == "container";
    let mappings = [
        &app["container"]["portMappings"],
        &app["container"]["docker"]["portMappings"],
    ];
    let mapped = mappings
        .into_iter()
        .map(json_array_items)
        .find(|mappings| !mappings.is_empty());
    let definitions = json_array_items(&app["portDefinitions"]);

    // Choose the list that describes the app's ports (mappings or definitions), and the JSON key
    // that holds a fixed port number, if any.
    let (label_prefix, port_specs, port_key) = match mapped {
        Some(mapped) if uses_container_network => ("port_mapping_label_", mapped, "containerPort"),
        Some(mapped) => ("port_mapping_label_", mapped, "hostPort"),
        None if app["requirePorts"] == true => ("port_definition_label_", definitions, "port"),
        None => ("port_definition_label_", definitions, ""),
    };

    let mut targets = Vec::new();
    for task in json_array_items(&app["tasks"]) {
        let task_ports = json_array_items(&task["ports"]);
        let count = if port_specs.is_empty() {
            task_ports.len()
        } else {
            port_specs.len()
        };
        let container_ip = json_scalar_to_string(&task["ipAddresses"][0]["ipAddress"]);
        let host = if uses_container_network && !container_ip.is_empty() {
            container_ip
        } else {
            json_scalar_to_string(&task["host"])
        };
        for i in 0..count {
            let fixed_port = port_specs
                .get(i)
                .and_then(|spec| spec[port_key].as_u64())
                .filter(|port| *port != 0);
            let assigned_port = task_ports
                .get(i)
                .filter(|_| task_ports.len() == count)
                .and_then(Value::as_u64);
            let mut labels = app_labels.clone();
            labels
                .set_labels_from_json_pointers(task, &[("task", "/id")])
                .set("port_index", i.to_string());
            if let Some(port_spec) = port_specs.get(i) {
                labels.set_labels_from_json_map(label_prefix, &port_spec["labels"]);
            }
            let port = fixed_port.or(assigned_port).unwrap_or(0);
            targets.push(labels.into_target_group(
                join_host_port(&host, port),
                json_scalar_to_string(&app["id"]),
            ));
        }
    }
    targets
}

#[cfg(test)]
mod tests {
    use http_client::Secret;

    use super::*;
    use crate::refresh::tests::start_mock_service;
    use crate::refresh::{Kind, RefreshedSource};

    #[tokio::test]
    async fn marathon_tasks_yield_one_target_per_app_port() {
        let server = start_mock_service(&[(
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
        let marathon = Marathon {
            servers: vec![server.url("/gone"), server.url("/")],
            token,
        };
        let host = "marathon_app=/host marathon_app_label_team_a=t marathon_image=web:1";
        let source = RefreshedSource::for_tests(Kind::Marathon(marathon));
        let first = source.refresh_and_format().await;
        let (failure, targets) = first.split_once('\n').unwrap();
        assert!(
            failure.contains("/gone/") && failure.contains("404"),
            "{failure}"
        );
        assert_eq!(
            source.refresh_and_format().await,
            targets,
            "starts with the working server"
        );
        assert_eq!(
            targets,
            format!(
                "a:31000 {host} marathon_port_definition_label_prometheus=yes marathon_port_index=0 marathon_task=t1\n\
                 a:31001 {host} marathon_port_index=1 marathon_task=t1\n\
                 b:31005 {host} marathon_port_definition_label_prometheus=yes marathon_port_index=0 marathon_task=t2\n\
                 b:31006 {host} marathon_port_index=1 marathon_task=t2\n\
                 10.0.0.1:8080 marathon_app=/net marathon_port_index=0 marathon_port_mapping_label_x=y marathon_task=t3\n"
            )
        );
        assert_eq!(
            server.take_requests()[1].header("authorization"),
            "token=tok"
        );
    }
}
