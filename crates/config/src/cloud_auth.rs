//! The keys `sigv4`, `azuread` and `google_iam`, which authenticate requests with cloud credentials.

use std::path::PathBuf;

use http_client::auth::aws::{Account, Sigv4};
use http_client::auth::azure::{self, AzureAd, Certificate, Credential};
use http_client::auth::cloud::{CloudAuth, Provider};
use http_client::auth::google::{self, GoogleIam};
use http_client::{Auth, HttpConfig, Pem};

use crate::section::Section;

/// Name, authority and Azure Monitor scope of each cloud.
const AZURE_CLOUDS: [(&str, &str, &str); 3] = [
    ("AzurePublic", "https://login.microsoftonline.com", "https://monitor.azure.com//.default"),
    ("AzureChina", "https://login.chinacloudapi.cn", "https://monitor.azure.cn//.default"),
    ("AzureGovernment", "https://login.microsoftonline.us", "https://monitor.azure.us//.default"),
];
/// The blocks of `azuread`, with their names in messages and their required keys.
const AZURE_METHODS: [(&str, &str, &[&str]); 5] = [
    ("managed_identity", "Managed Identity", &[]),
    ("workload_identity", "Workload Identity", &["client_id", "tenant_id"]),
    ("oauth", "OAuth", &["client_id", "client_secret", "tenant_id"]),
    ("sdk", "SDK", &[]),
    ("certificate", "Certificate", &["client_id", "tenant_id", "certificate_path"]),
];

/// Adds the cloud credentials of a `remote_write` item to its client.
pub(crate) fn remote_write(item: &mut Section<'_>, http: &mut HttpConfig) {
    let providers = [("sigv4", sigv4(item)), ("azuread", azuread(item)), ("google_iam", google_iam(item))];
    let message =
        "at most one of basic_auth, authorization, oauth2, sigv4, azuread or google_iam must be configured";
    for (key, provider) in providers {
        set(item, http, (key, provider), message);
    }
}

/// Adds the cloud credentials of an `alertmanagers` item to its client.
pub(crate) fn alertmanager(item: &mut Section<'_>, http: &mut HttpConfig) {
    let provider = ("sigv4", sigv4(item));
    set(item, http, provider, "at most one of basic_auth, authorization, oauth2, & sigv4 must be configured");
}

fn set(item: &Section<'_>, http: &mut HttpConfig, (key, provider): (&str, Option<Provider>), conflict: &str) {
    let Some(provider) = provider else { return };
    if http.auth != Auth::None {
        item.problem(key, conflict);
    }
    http.auth = provider.into_auth(item.reader.env);
}

fn sigv4(item: &mut Section<'_>) -> Option<Provider> {
    let mut section = item.section("sigv4")?;
    let sigv4 = sigv4_keys(&mut section);
    item.put("sigv4", section.finish());
    Some(Provider::Aws(sigv4))
}

/// Reads the `sigv4` block of an SNS receiver into its client, through which STS is reached too.
pub(crate) fn sns(section: &mut Section<'_>, mut http: HttpConfig) -> HttpConfig {
    let sigv4 = sigv4_keys(section);
    let sigv4 = Sigv4 { service: "sns".into(), fips_sts: sigv4.fips_sts.filter(|fips| *fips), ..sigv4 };
    http.tls.ca = http.tls.ca.or_else(|| sigv4.ca_bundle().map(Pem::File));
    http.auth = Auth::Cloud(Box::new(CloudAuth { provider: Provider::Aws(sigv4), http: http.clone() }));
    http
}

fn sigv4_keys(section: &mut Section<'_>) -> Sigv4 {
    let region = section.text("region").unwrap_or_default();
    let (id, secret) = (section.text("access_key"), section.secret("secret_key"));
    if id.is_some() != secret.is_some() {
        let message = "must provide a AWS SigV4 Access key and Secret Key if credentials are specified in the SigV4 config";
        section.problem("", message);
    }
    let keys = id.map(http_client::Secret::new).zip(secret);
    let [profile, role_arn, external_id] =
        ["profile", "role_arn", "external_id"].map(|key| section.text(key).unwrap_or_default());
    if role_arn.is_empty() && !external_id.is_empty() {
        section.problem("external_id", "external_id can only be used with role_arn");
    }
    Sigv4 {
        account: Account { region, keys, profile, role_arn, external_id, ..Account::new(section.reader.env) },
        fips_sts: Some(section.flag("use_fips_sts_endpoint")),
        // Amazon Managed Service for Prometheus.
        service: section.text("service_name").unwrap_or_else(|| "aps".into()),
    }
}

fn azuread(item: &mut Section<'_>) -> Option<Provider> {
    let mut section = item.section("azuread")?;
    let mut methods = Vec::new();
    for (key, name, required) in AZURE_METHODS {
        let Some(mut method) = section.section(key) else { continue };
        for key in required.iter().filter(|key| !method.has(key)) {
            method.problem(key, format!("must provide an Azure {name} {key} in the Azure AD config"));
        }
        let client_id = if key == "sdk" { None } else { method.text("client_id") };
        let tenant_id = if key == "managed_identity" { None } else { method.text("tenant_id") };
        methods.push((
            client_id.unwrap_or_default(),
            tenant_id.unwrap_or_default(),
            azure_credential(key, &mut method),
        ));
        section.put(key, method.finish());
    }
    match methods.len() {
        0 => section.problem(
            "",
            "must provide an Azure Managed Identity, Azure Workload Identity, Azure OAuth, Azure Certificate or Azure SDK \
             in the Azure AD config",
        ),
        1 => {}
        _ => section.problem("", "cannot provide multiple authentication methods in the Azure AD config"),
    }
    let name = section.text("cloud").unwrap_or_else(|| AZURE_CLOUDS[0].0.into());
    let cloud = AZURE_CLOUDS.into_iter().find(|(known, ..)| *known == name);
    if cloud.is_none() {
        section.problem(
            "cloud",
            "must provide a cloud in the Azure AD config: AzurePublic, AzureChina, AzureGovernment",
        );
    }
    let scope = section.text("scope");
    item.put("azuread", section.finish());
    let ((_, login, monitor), (client_id, tenant_id, credential)) = (cloud?, methods.pop()?);
    let (scope, environment) = (scope.unwrap_or_else(|| monitor.into()), azure::environment(item.reader.env));
    Some(Provider::Azure(AzureAd {
        login: login.into(),
        scope,
        tenant_id,
        client_id,
        credential,
        environment,
    }))
}

fn azure_credential(key: &str, method: &mut Section<'_>) -> Credential {
    match key {
        "managed_identity" => Credential::ManagedIdentity,
        "workload_identity" => Credential::WorkloadIdentity(path(method, "token_file_path")),
        "oauth" => Credential::Secret(method.secret("client_secret").unwrap_or_default()),
        "sdk" => Credential::Sdk,
        _ => {
            let files = ["certificate_path", "certificate_key_path"].map(|key| path(method, key));
            let password = "certificate_password";
            let has_password = method.secret(password).is_some();
            if has_password {
                let message = format!("{}: {}", method.path_of(password), azure::NO_PKCS12);
                method.reader.unsupported(method.place(password), &message);
            }
            let (files, send_chain) =
                (files.into_iter().flatten().collect(), method.flag("send_certificate_chain"));
            Credential::Certificate(Certificate { files, has_password, send_chain })
        }
    }
}

fn google_iam(item: &mut Section<'_>) -> Option<Provider> {
    let mut section = item.section("google_iam")?;
    let credentials_file = path(&mut section, "credentials_file");
    item.put("google_iam", section.finish());
    let (scope, environment) =
        ("https://www.googleapis.com/auth/monitoring.write", google::environment(item.reader.env));
    Some(Provider::Google(GoogleIam { credentials_file, scope, environment }))
}

/// Unlike other paths, these are relative to the working directory in Prometheus, and need not exist for a check.
fn path(section: &mut Section<'_>, key: &str) -> Option<PathBuf> {
    section.text(key).map(PathBuf::from)
}

#[cfg(test)]
mod tests;
