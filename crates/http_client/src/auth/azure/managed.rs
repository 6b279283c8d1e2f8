//! Requests access tokens for an Azure managed identity. Each kind of Azure host has its own
//! protocol, which is detected from environment variables.

use std::path::Path;
use std::time::Duration;

use http::header::WWW_AUTHENTICATE;

use super::AzureAd;
use crate::api::{Api, ApiError, Request, encode_url_query_string};
use crate::auth::environment::{first_non_empty_string, read_credentials_file};
use crate::auth::token::{
    FORM_CONTENT_TYPE, Token, fetch_access_token, read_access_token, transient_error,
};
use crate::transport::ConnectionUse;

const IMDS: &str = "http://169.254.169.254";
const TOKEN_PATH: &str = "/metadata/identity/oauth2/token";
/// The Azure Arc agent's binary, endpoint, and directory of challenge files.
const ARC_AGENT: &str = "/opt/azcmagent/bin/himds";
const ARC_SERVER: &str = "http://127.0.0.1:40342";
const ARC_KEYS: &str = "/var/opt/azcmagent/tokens";
const TIMEOUT: Duration = Duration::from_secs(10);

/// Requests a token for the user-assigned identity `client`, or for the system-assigned one if
/// `client` is empty.
pub(super) async fn request_managed_identity_token(
    azure: &AzureAd,
    api: &Api,
    client: &str,
) -> Result<Token, ApiError> {
    let api = &api.cloud_metadata_client(TIMEOUT);
    let variable = |name: &str| azure.environment.get(name);
    let resource = azure
        .scope
        .strip_suffix("/.default")
        .unwrap_or(&azure.scope);
    let get = |url: &str, version: &str, identity: (&str, &str)| {
        let fields = [("api-version", version), ("resource", resource), identity];
        let fields =
            encode_url_query_string(fields.into_iter().filter(|(_, value)| !value.is_empty()));
        Request::get(format!(
            "{url}{}{fields}",
            if url.contains('?') { '&' } else { '?' }
        ))
    };
    let require_system_identity = |host: &str| match client {
        "" => Ok(()),
        _ => Err(ApiError::from_message(format!(
            "{host} cannot select a user-assigned identity by client ID"
        ))),
    };

    let [endpoint, header, msi_endpoint, msi_secret, pod_host] = [
        "IDENTITY_ENDPOINT",
        "IDENTITY_HEADER",
        "MSI_ENDPOINT",
        "MSI_SECRET",
        "AZURE_POD_IDENTITY_AUTHORITY_HOST",
    ]
    .map(variable);

    let identity = ("client_id", client);
    let request = if !endpoint.is_empty() && !header.is_empty() {
        if variable("IDENTITY_SERVER_THUMBPRINT").is_empty() {
            // Use the managed identity protocol of Azure App Service and Container Apps.
            get(endpoint, "2019-08-01", identity).with_header("x-identity-header", header)?
        } else {
            require_system_identity("Service Fabric")?;
            get(endpoint, "2019-07-01-preview", identity).with_header("secret", header)?
        }
    } else if !msi_endpoint.is_empty() && !msi_secret.is_empty() {
        // Use the managed identity protocol of Azure Machine Learning.
        let identity = (
            "clientid",
            first_non_empty_string([client, variable("DEFAULT_IDENTITY_CLIENT_ID")]),
        );
        get(msi_endpoint, "2017-09-01", identity).with_header("secret", msi_secret)?
    } else if !msi_endpoint.is_empty() {
        require_system_identity("Cloud Shell")?;
        Request::post(
            msi_endpoint,
            FORM_CONTENT_TYPE,
            encode_url_query_string([("resource", resource)]),
        )
        .with_header("metadata", "true")?
    } else if (!endpoint.is_empty() && !variable("IMDS_ENDPOINT").is_empty())
        || (pod_host.is_empty() && tokio::fs::try_exists(ARC_AGENT).await.unwrap_or(false))
    {
        require_system_identity("Azure Arc")?;
        let request = get(
            first_non_empty_string([endpoint, &format!("{ARC_SERVER}{TOKEN_PATH}")]),
            "2020-06-01",
            identity,
        );
        return token_from_arc_challenge(
            api,
            request.with_header("metadata", "true")?,
            Path::new(ARC_KEYS),
        )
        .await;
    } else {
        let server = first_non_empty_string([pod_host, IMDS]).trim_end_matches('/');
        // Without a secret header, `IDENTITY_ENDPOINT` is another URL of the same service.
        let url = format!("{server}{TOKEN_PATH}");
        let request = get(
            first_non_empty_string([endpoint, &url]),
            "2018-02-01",
            identity,
        );
        return match api
            .send_once_for_json(request.with_header("metadata", "true")?)
            .await
        {
            // The instance metadata service responds so while it is being updated.
            Err(error) if matches!(error.status(), Some(404 | 410)) => {
                Err(transient_error(error.to_string()))
            }
            response => read_access_token(&response?, api.now_ms()),
        };
    };

    fetch_access_token(api, request, &[header, msi_secret]).await
}

/// Requests a token from the Arc agent, which first challenges the client with a key file that only
/// privileged users can read. Files outside `directory` are never sent.
pub(super) async fn token_from_arc_challenge(
    api: &Api,
    request: Request,
    directory: &Path,
) -> Result<Token, ApiError> {
    let (response, _) = api
        .send_without_status_check(request.clone(), ConnectionUse::Shared)
        .await?;
    let challenge = response
        .headers()
        .get(WWW_AUTHENTICATE)
        .and_then(|value| value.to_str().ok());
    let file = challenge
        .and_then(|challenge| challenge.strip_prefix("Basic realm="))
        .map(Path::new);
    let is_key = |file: &&Path| {
        file.parent() == Some(directory) && file.extension().is_some_and(|e| e == "key")
    };
    let Some(file) = file.filter(is_key) else {
        let status = response.status();
        let directory = directory.display();
        return Err(ApiError::from_message(format!(
            "the Azure Arc agent returned {status} without a key file in {directory}"
        )));
    };

    let key = read_credentials_file(file).await?;
    fetch_access_token(
        api,
        request.with_header("authorization", &format!("Basic {}", key.trim()))?,
        &[key.trim()],
    )
    .await
}
