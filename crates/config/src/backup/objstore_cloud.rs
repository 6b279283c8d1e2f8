//! The types `GCS` and `AZURE` of object storage configuration files.

use std::collections::BTreeMap;

use bucket::{CloudConfig, CloudCredentials, CloudProvider};
use http_client::Secret;
use http_client::auth::environment::Environment;

use super::objstore::{mark_config_keys_as_ignored, read_http_config};
use crate::section::Section;

const AZURE_DOMAIN: &str = "blob.core.windows.net";

/// Reads a value without the newline in which one from a Kubernetes Secret often ends.
fn read_trimmed(config: &mut Section<'_>, key: &str) -> Option<String> {
    let text = config.read_raw_text(key)?.trim().to_owned();
    (!text.is_empty()).then_some(text)
}

fn read_common_settings(
    config: &mut Section<'_>,
    provider: CloudProvider,
    (bucket_key, prefix): (&str, String),
) -> CloudConfig {
    let bucket = read_trimmed(config, bucket_key).unwrap_or_default();
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || ".-_$".contains(c);
    if bucket.is_empty() || !bucket.chars().all(is_name_char) {
        config.report_validation_error(bucket_key, format!("{bucket_key} is missing or invalid"));
    }
    CloudConfig {
        provider,
        environment: Environment::default(),
        bucket,
        prefix,
        account: String::new(),
        endpoint: None,
        credentials: CloudCredentials::Default,
        max_retries: (config.read_raw_number("max_retries")).filter(|retries| *retries > 0),
        http: read_http_config(config),
    }
}

pub(super) fn read_gcs_config(config: &mut Section<'_>, prefix: String) -> CloudConfig {
    let mut gcs = read_common_settings(config, CloudProvider::Gcs, ("bucket", prefix));
    if let Some(key) = read_trimmed(config, "service_account") {
        gcs.credentials = CloudCredentials::ServiceAccountKey(Secret::new(key));
    }
    mark_config_keys_as_ignored(
        config,
        &["use_grpc", "grpc_conn_pool_size", "chunk_size_bytes"],
    );
    gcs
}

pub(super) fn read_azure_config(config: &mut Section<'_>, prefix: String) -> CloudConfig {
    let mut azure = read_common_settings(config, CloudProvider::Azure, ("container", prefix));
    let [
        account,
        key,
        connection,
        domain,
        identity,
        tenant,
        client,
        secret,
    ] = [
        "storage_account",
        "storage_account_key",
        "storage_connection_string",
        "endpoint",
        "user_assigned_id",
        "az_tenant_id",
        "client_id",
        "client_secret",
    ]
    .map(|key| read_trimmed(config, key));
    azure.account = account.unwrap_or_default();
    let domain = domain.as_deref().unwrap_or(AZURE_DOMAIN);
    azure.endpoint = Some(format!("https://{}.{domain}", azure.account));

    // The order of precedence is that of Thanos.
    let credentials = match (connection, key, (tenant, client, secret)) {
        (Some(connection), ..) => apply_connection_string(&mut azure, &connection)
            .map_err(|problem| ("storage_connection_string", problem)),
        (_, Some(key), _) => Ok(CloudCredentials::AccountKey(Secret::new(key))),
        (.., (Some(tenant), Some(client), Some(secret))) => Ok(CloudCredentials::Application {
            tenant,
            client,
            secret: Secret::new(secret),
        }),
        (.., (None, None, None)) => {
            Ok(identity.map_or(CloudCredentials::Default, CloudCredentials::ManagedIdentity))
        }
        _ => Err((
            "client_id",
            "az_tenant_id, client_id and client_secret must be set together",
        )),
    };
    match credentials {
        Ok(credentials) => azure.credentials = credentials,
        Err((key, problem)) => config.report_validation_error(key, problem),
    }
    if azure.account.is_empty() {
        config.report_validation_error("storage_account", "storage_account is required");
    }

    let ignored = [
        "msi_resource",
        "pipeline_config",
        "reader_config",
        "storage_account_type",
        "storage_create_container",
    ];
    mark_config_keys_as_ignored(config, &ignored);
    azure
}

/// Takes the account and the endpoint from a connection string, and returns its credential.
fn apply_connection_string(
    azure: &mut CloudConfig,
    text: &str,
) -> Result<CloudCredentials, &'static str> {
    let fields = BTreeMap::from_iter(
        text.split(';')
            .filter_map(|pair| pair.trim().split_once('=')),
    );
    let field = |name: &str| fields.get(name).copied();
    if let Some(account) = field("AccountName") {
        account.clone_into(&mut azure.account);
    }
    let default_endpoint = format!(
        "{}://{}.blob.{}",
        field("DefaultEndpointsProtocol").unwrap_or("https"),
        azure.account,
        field("EndpointSuffix").unwrap_or("core.windows.net")
    );
    azure.endpoint = Some(field("BlobEndpoint").map_or(default_endpoint, str::to_owned));
    match (field("AccountKey"), field("SharedAccessSignature")) {
        (Some(key), _) => Ok(CloudCredentials::AccountKey(Secret::new(key))),
        (_, Some(signature)) => Ok(CloudCredentials::SharedAccessSignature(Secret::new(
            signature,
        ))),
        _ => Err("storage_connection_string needs AccountKey or SharedAccessSignature"),
    }
}
