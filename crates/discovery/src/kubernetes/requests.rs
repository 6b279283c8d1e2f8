//! Single requests to the Kubernetes API, for callers that need no watch.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http_client::ConnectionContext;
use http_client::api::{Api, ApiError, Request};
use model::seam::SystemClock;
use serde_json::Value;

use super::Access;

const TIMEOUT: Duration = Duration::from_secs(5);

/// A client for single requests to one Kubernetes API server.
pub struct ApiClient {
    url: String,
    api: Api,
}

impl ApiClient {
    /// Creates a client and reads its credentials, without sending a request.
    pub fn new(access: &Access) -> Result<Self, ApiError> {
        let server = access.resolve_api_server()?;
        let connection_context = ConnectionContext {
            firewall: http_client::Firewall::default(),
            user_agent: http_client::user_agent("isobar"),
            clock: Arc::new(SystemClock::new()),
        };
        Ok(Self {
            api: Api::new(&server.http, &connection_context, TIMEOUT),
            url: server.url,
        })
    }

    /// Creates a client for the cluster in `kubeconfig`, or for the cluster that this process runs
    /// in if it is `None`.
    pub fn from_environment(kubeconfig: Option<&Path>) -> Result<Self, ApiError> {
        #[allow(
            clippy::disallowed_methods,
            reason = "this is how a pod finds its API server"
        )]
        let env = |name: &str| std::env::var(name).ok();
        let service = env("KUBERNETES_SERVICE_HOST").zip(env("KUBERNETES_SERVICE_PORT"));
        Self::new(&kubeconfig.map_or(Access::InCluster { service }, |file| {
            Access::KubeConfig(file.to_owned())
        }))
    }

    /// Fetches the object or list at `path`.
    pub async fn get(&self, path: &str) -> Result<Value, ApiError> {
        self.api.get_json(&format!("{}{path}", self.url)).await
    }

    /// Creates `object` in the collection at `path`. Returns false if its name is taken.
    pub async fn create_kubernetes_object(
        &self,
        path: &str,
        object: &Value,
    ) -> Result<bool, ApiError> {
        let request = Request::post(
            format!("{}{path}", self.url),
            "application/json",
            object.to_string(),
        );
        match self.api.send(request).await {
            Err(error) if error.status() == Some(409) => Ok(false),
            outcome => outcome.map(|_| true),
        }
    }
}
