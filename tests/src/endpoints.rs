//! Lists a node's HTTP endpoints from its OpenAPI document, which is generated from the same table as
//! its router.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::Value;
use testkit::node::Node;

/// One method of one path.
#[derive(Debug)]
pub struct Endpoint {
    /// The method, in upper case.
    pub method: String,
    /// The URL path, with path parameters in braces.
    pub path: String,
    /// The parameters of the path and the query string.
    pub parameters: Vec<Parameter>,
    /// The status of the response to a valid request.
    pub code: u16,
    /// Whether the response is an endless stream of server-sent events.
    pub is_event_stream: bool,
    /// What bounds the work of its requests, such as `query`.
    pub bound: String,
}

/// A parameter of an endpoint.
#[derive(Debug, Deserialize)]
pub struct Parameter {
    /// The name, such as `match[]`.
    pub name: String,
    /// `path` or `query`.
    #[serde(rename = "in")]
    pub location: String,
    /// Whether a valid request must have it.
    pub required: bool,
    /// A valid value.
    pub example: String,
}

#[derive(Deserialize)]
struct Document {
    paths: BTreeMap<String, BTreeMap<String, Operation>>,
}

#[derive(Deserialize)]
struct Operation {
    #[serde(rename = "operationId")]
    id: String,
    #[serde(rename = "x-bound")]
    bound: String,
    #[serde(default)]
    parameters: Vec<Parameter>,
    responses: BTreeMap<String, Value>,
}

/// Returns every endpoint of `node`, in the order of its route table. `headers` authenticate the
/// request.
pub fn fetch_endpoints(node: &Node, headers: &[(&str, &str)]) -> Result<Vec<Endpoint>> {
    let (status, body) =
        node.client()
            .fetch_status_and_body("GET", "/api/v1/openapi.yaml", headers, &[])?;
    let text = String::from_utf8(body)?;
    ensure!(status == 200, "{status} {text}");

    let mut endpoints = Vec::new();
    for (path, operations) in serde_saphyr::from_str::<Document>(&text)?.paths {
        for (method, operation) in operations {
            let (code, response) = operation
                .responses
                .iter()
                .find_map(|(code, response)| Some((code.parse().ok()?, response)))
                .with_context(|| format!("{method} {path} has no status"))?;
            let endpoint = Endpoint {
                method: method.to_ascii_uppercase(),
                path: path.clone(),
                parameters: operation.parameters,
                code,
                bound: operation.bound,
                is_event_stream: response["content"]["text/event-stream"].is_object(),
            };
            endpoints.push((text.find(&format!("\"{}\"", operation.id)), endpoint));
        }
    }
    ensure!(endpoints.len() > 100, "only {} endpoints", endpoints.len());

    // In alphabetical order, `admin` would delete a test's data before other endpoints could leak it.
    endpoints.sort_by_key(|(position, _)| *position);
    Ok(endpoints
        .into_iter()
        .map(|(_, endpoint)| endpoint)
        .collect())
}
