//! Reads the keys `sigv4`, `azuread` and `google_iam`, which authenticate requests with cloud
//! credentials.

use std::path::PathBuf;

use http_client::auth::aws::{Account, Sigv4};
use http_client::auth::azure::{self, AzureAd, Certificate, Credential};
use http_client::auth::cloud::{CloudAuth, Provider};
use http_client::auth::google::{self, GoogleIam};
use http_client::{Auth, HttpConfig, Pem};

use crate::section::Section;

/// The name, login URL and Azure Monitor scope of each Azure cloud.
const AZURE_CLOUDS: [(&str, &str, &str); 3] = [
    (
        "AzurePublic",
        "https://login.microsoftonline.com",
        "https://monitor.azure.com//.default",
    ),
    (
        "AzureChina",
        "https://login.chinacloudapi.cn",
        "https://monitor.azure.cn//.default",
    ),
    (
        "AzureGovernment",
        "https://login.microsoftonline.us",
        "https://monitor.azure.us//.default",
    ),
];
/// The authentication blocks of `azuread`: key, name in error messages, and required keys.
const AZURE_METHODS: [(&str, &str, &[&str]); 5] = [
    ("managed_identity", "Managed Identity", &[]),
    (
        "workload_identity",
        "Workload Identity",
        &["client_id", "tenant_id"],
    ),
    (
        "oauth",
        "OAuth",
        &["client_id", "client_secret", "tenant_id"],
    ),
    ("sdk", "SDK", &[]),
    (
        "certificate",
        "Certificate",
        &["client_id", "tenant_id", "certificate_path"],
    ),
];

/// Adds the cloud credentials of a `remote_write` item to its HTTP client.
pub(crate) fn read_remote_write_auth(item: &mut Section<'_>, http: &mut HttpConfig) {
    let providers = [
        ("sigv4", read_sigv4(item)),
        ("azuread", read_azuread(item)),
        ("google_iam", read_google_iam(item)),
    ];
    let message = "at most one of basic_auth, authorization, oauth2, sigv4, azuread or google_iam must be configured";
    for (key, provider) in providers {
        set_http_client_cloud_auth(item, http, (key, provider), message);
    }
}

/// Adds the cloud credentials of an `alertmanagers` item to its HTTP client.
pub(crate) fn read_alertmanager_auth(item: &mut Section<'_>, http: &mut HttpConfig) {
    let provider = ("sigv4", read_sigv4(item));
    set_http_client_cloud_auth(
        item,
        http,
        provider,
        "at most one of basic_auth, authorization, oauth2, & sigv4 must be configured",
    );
}

fn set_http_client_cloud_auth(
    item: &Section<'_>,
    http: &mut HttpConfig,
    (key, provider): (&str, Option<Provider>),
    conflict_message: &str,
) {
    let Some(provider) = provider else { return };
    if http.auth != Auth::None {
        item.report_validation_error(key, conflict_message);
    }
    http.auth = provider.into_cloud_auth_with_env_proxy(item.reader.env);
}

fn read_sigv4(item: &mut Section<'_>) -> Option<Provider> {
    let mut section = item.subsection("sigv4")?;
    let sigv4 = read_sigv4_settings(&mut section);
    item.record_effective_value("sigv4", section.into_effective_config());
    Some(Provider::Aws(sigv4))
}

/// Adds the `sigv4` block of an SNS receiver to its HTTP client. Requests to STS use the same
/// client settings.
pub(crate) fn read_sns_auth(section: &mut Section<'_>, mut http: HttpConfig) -> HttpConfig {
    let sigv4 = read_sigv4_settings(section);
    let sigv4 = Sigv4 {
        service: "sns".into(),
        fips_sts: sigv4.fips_sts.filter(|fips| *fips),
        ..sigv4
    };
    http.tls.ca = http
        .tls
        .ca
        .or_else(|| sigv4.ca_bundle_path().map(Pem::File));
    http.auth = Auth::Cloud(Box::new(CloudAuth {
        provider: Provider::Aws(sigv4),
        http: http.clone(),
    }));
    http
}

fn read_sigv4_settings(section: &mut Section<'_>) -> Sigv4 {
    let region = section.read_text("region").unwrap_or_default();
    let access_key = section.read_text("access_key");
    let secret_key = section.read_secret("secret_key");
    if access_key.is_some() != secret_key.is_some() {
        let message = "must provide a AWS SigV4 Access key and Secret Key if credentials are specified in the SigV4 config";
        section.report_validation_error("", message);
    }
    let keys = access_key.map(http_client::Secret::new).zip(secret_key);

    let [profile, role_arn, external_id] = ["profile", "role_arn", "external_id"]
        .map(|key| section.read_text(key).unwrap_or_default());
    if role_arn.is_empty() && !external_id.is_empty() {
        section
            .report_validation_error("external_id", "external_id can only be used with role_arn");
    }

    Sigv4 {
        account: Account {
            region,
            keys,
            profile,
            role_arn,
            external_id,
            ..Account::new(section.reader.env)
        },
        fips_sts: Some(section.read_bool_or_false("use_fips_sts_endpoint")),
        // The default service, `aps`, is Amazon Managed Service for Prometheus.
        service: section
            .read_text("service_name")
            .unwrap_or_else(|| "aps".into()),
    }
}

fn read_azuread(item: &mut Section<'_>) -> Option<Provider> {
    let mut section = item.subsection("azuread")?;
    let mut methods = Vec::new();
    for (key, name, required) in AZURE_METHODS {
        let Some(mut method) = section.subsection(key) else {
            continue;
        };
        for key in required.iter().filter(|key| !method.has_value(key)) {
            method.report_validation_error(
                key,
                format!("must provide an Azure {name} {key} in the Azure AD config"),
            );
        }
        let client_id = if key == "sdk" {
            None
        } else {
            method.read_text("client_id")
        };
        let tenant_id = if key == "managed_identity" {
            None
        } else {
            method.read_text("tenant_id")
        };
        methods.push((
            client_id.unwrap_or_default(),
            tenant_id.unwrap_or_default(),
            read_azure_credential(key, &mut method),
        ));
        section.record_effective_value(key, method.into_effective_config());
    }

    match methods.len() {
        0 => section.report_validation_error(
            "",
            "must provide an Azure Managed Identity, Azure Workload Identity, Azure OAuth, Azure Certificate or Azure SDK \
             in the Azure AD config",
        ),
        1 => {}
        _ => section.report_validation_error("", "cannot provide multiple authentication methods in the Azure AD config"),
    }

    let name = section
        .read_text("cloud")
        .unwrap_or_else(|| AZURE_CLOUDS[0].0.into());
    let cloud = AZURE_CLOUDS
        .into_iter()
        .find(|(cloud_name, ..)| *cloud_name == name);
    if cloud.is_none() {
        section.report_validation_error(
            "cloud",
            "must provide a cloud in the Azure AD config: AzurePublic, AzureChina, AzureGovernment",
        );
    }
    let scope = section.read_text("scope");
    item.record_effective_value("azuread", section.into_effective_config());

    let (_, login_url, monitor_scope) = cloud?;
    let (client_id, tenant_id, credential) = methods.pop()?;
    let scope = scope.unwrap_or_else(|| monitor_scope.into());
    let environment = azure::read_azure_environment_variables(item.reader.env);
    Some(Provider::Azure(AzureAd {
        login: login_url.into(),
        scope,
        tenant_id,
        client_id,
        credential,
        environment,
    }))
}

fn read_azure_credential(key: &str, method: &mut Section<'_>) -> Credential {
    match key {
        "managed_identity" => Credential::ManagedIdentity,
        "workload_identity" => {
            Credential::WorkloadIdentity(read_credentials_path(method, "token_file_path"))
        }
        "oauth" => Credential::Secret(method.read_secret("client_secret").unwrap_or_default()),
        "sdk" => Credential::Sdk,
        _ => {
            let files = ["certificate_path", "certificate_key_path"]
                .map(|key| read_credentials_path(method, key));
            let password_key = "certificate_password";
            let has_password = method.read_secret(password_key).is_some();
            if has_password {
                let message = format!("{}: {}", method.key_path(password_key), azure::NO_PKCS12);
                method
                    .reader
                    .report_unsupported(method.value_position(password_key), &message);
            }

            let files = files.into_iter().flatten().collect();
            let send_chain = method.read_bool_or_false("send_certificate_chain");
            Credential::Certificate(Certificate {
                files,
                has_password,
                send_chain,
            })
        }
    }
}

fn read_google_iam(item: &mut Section<'_>) -> Option<Provider> {
    let mut section = item.subsection("google_iam")?;
    let credentials_file = read_credentials_path(&mut section, "credentials_file");
    item.record_effective_value("google_iam", section.into_effective_config());
    let scope = "https://www.googleapis.com/auth/monitoring.write";
    let environment = google::read_google_sdk_environment(item.reader.env);
    Some(Provider::Google(GoogleIam {
        credentials_file,
        scope,
        environment,
    }))
}

/// Reads the path of a credentials file. As in Prometheus, and unlike other paths, it is relative
/// to the working directory and need not exist for a configuration check.
fn read_credentials_path(section: &mut Section<'_>, key: &str) -> Option<PathBuf> {
    section.read_text(key).map(PathBuf::from)
}

#[cfg(test)]
mod tests;
