//! Azure access tokens: by client secret, workload identity or managed identity.

use std::path::Path;

use serde_json::Value;

use super::environment::{Environment, read};
use crate::api::{Api, ApiError, Request, escape, query};
use crate::secret::Secret;

/// Where a machine asks for its own token.
const METADATA: &str = "http://169.254.169.254";

/// One of Azure's separate clouds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cloud {
    /// The server that knows resources.
    pub manager: String,
    /// The server that gives tokens.
    pub login: String,
}

impl Cloud {
    /// The cloud that configurations call `name`, in any case.
    pub fn named(name: &str) -> Option<Self> {
        let (manager, login) = match name.to_ascii_uppercase().as_str() {
            "AZURECLOUD" | "AZUREPUBLICCLOUD" | "AZUREGERMANCLOUD" => {
                ("https://management.azure.com", "https://login.microsoftonline.com")
            }
            "AZURECHINACLOUD" => ("https://management.chinacloudapi.cn", "https://login.chinacloudapi.cn"),
            "AZUREUSGOVERNMENT" | "AZUREUSGOVERNMENTCLOUD" => {
                ("https://management.usgovcloudapi.net", "https://login.microsoftonline.us")
            }
            _ => return None,
        };
        Some(Self { manager: manager.into(), login: login.into() })
    }
}

/// How to prove who asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// By the client's secret.
    OAuth,
    /// The machine is known.
    ManagedIdentity,
    /// By a token that the cluster gave.
    WorkloadIdentity,
    /// The first of these that the environment allows.
    Sdk,
}

/// The identity for which a token is requested. Empty fields are taken from the environment.
pub struct Credentials<'a> {
    /// The cloud.
    pub cloud: &'a Cloud,
    /// The directory that the client belongs to.
    pub tenant_id: &'a str,
    /// The client.
    pub client_id: &'a str,
    /// The client's secret.
    pub client_secret: &'a Secret,
    /// The authentication method.
    pub method: Method,
    /// The environment of the process.
    pub environment: &'a Environment,
}

/// The answer of the server that gives tokens.
pub async fn token(azure: &Credentials<'_>, api: &Api) -> Result<Value, ApiError> {
    let variable = |name: &str| azure.environment.get(name);
    match azure.method {
        Method::OAuth => by_secret(azure, api, azure.client_secret.expose()).await,
        Method::WorkloadIdentity => by_cluster(azure, api).await,
        Method::ManagedIdentity => by_machine(azure, api).await,
        Method::Sdk if !variable("AZURE_CLIENT_SECRET").is_empty() => {
            by_secret(azure, api, variable("AZURE_CLIENT_SECRET")).await
        }
        Method::Sdk if !variable("AZURE_FEDERATED_TOKEN_FILE").is_empty() => by_cluster(azure, api).await,
        Method::Sdk => by_machine(azure, api).await,
    }
}

/// What the configuration says, or else the environment.
fn either<'a>(azure: &'a Credentials<'_>, given: &'a str, variable: &str) -> &'a str {
    if given.is_empty() { azure.environment.get(variable) } else { given }
}

async fn by_secret(azure: &Credentials<'_>, api: &Api, secret: &str) -> Result<Value, ApiError> {
    ask(azure, api, &[("client_secret", secret)]).await
}

async fn by_cluster(azure: &Credentials<'_>, api: &Api) -> Result<Value, ApiError> {
    let file = azure.environment.get("AZURE_FEDERATED_TOKEN_FILE");
    if file.is_empty() {
        return Err(ApiError::other("workload identity needs AZURE_FEDERATED_TOKEN_FILE, which is not set"));
    }
    // Read each time: the cluster renews it.
    let assertion = read(Path::new(file)).await?;
    let kind = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
    ask(azure, api, &[("client_assertion_type", kind), ("client_assertion", assertion.trim())]).await
}

async fn ask(azure: &Credentials<'_>, api: &Api, proof: &[(&str, &str)]) -> Result<Value, ApiError> {
    let tenant = either(azure, azure.tenant_id, "AZURE_TENANT_ID");
    let login = match azure.environment.get("AZURE_AUTHORITY_HOST") {
        "" => &azure.cloud.login,
        given => given.trim_end_matches('/'),
    };
    let scope = format!("{}/.default", azure.cloud.manager);
    let common = [
        ("grant_type", "client_credentials"),
        ("client_id", either(azure, azure.client_id, "AZURE_CLIENT_ID")),
        ("scope", &scope),
    ];
    let form = query(common.into_iter().chain(proof.iter().copied()));
    let url = format!("{login}/{}/oauth2/v2.0/token", escape(tenant));
    api.json(Request::post(url, "application/x-www-form-urlencoded", form)).await
}

async fn by_machine(azure: &Credentials<'_>, api: &Api) -> Result<Value, ApiError> {
    let variable = |name: &str| azure.environment.get(name);
    let client = [("client_id", azure.client_id)].into_iter().filter(|(_, id)| !id.is_empty());
    // Hosted applications have a server of their own.
    let hosted = variable("IDENTITY_ENDPOINT");
    if !hosted.is_empty() {
        let options = [("api-version", "2019-08-01"), ("resource", &azure.cloud.manager)];
        let url = format!("{hosted}?{}", query(options.into_iter().chain(client)));
        return api.json(Request::get(url).header("x-identity-header", variable("IDENTITY_HEADER"))?).await;
    }
    let server = match variable("AZURE_POD_IDENTITY_AUTHORITY_HOST") {
        "" => METADATA,
        given => given.trim_end_matches('/'),
    };
    let options = [("api-version", "2018-02-01"), ("resource", &azure.cloud.manager)];
    let options = query(options.into_iter().chain(client));
    let request = Request::get(format!("{server}/metadata/identity/oauth2/token?{options}"));
    api.json(request.header("metadata", "true")?).await
}
