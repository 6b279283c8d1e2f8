//! Confines what an object can use of the node that reads it: its files and its cloud identity.
//!
//! The checks read the converted configuration, because only that has every setting under its final
//! key, and the paths that come from a Secret.

#[cfg(test)]
mod tests;

use std::io;
use std::path::{Component, Path, PathBuf};

use discovery::kubernetes::SERVICE_ACCOUNT_DIR;
use serde_json::{Map, Value, json};

/// The files of a service account that have the cluster's CA. The second is OpenShift's.
const CA_FILES: [&str; 2] = ["ca.crt", "service-ca.crt"];
/// The keys of maps whose own keys are chosen by the user, and so are no settings.
const FREE_FORM_KEYS: [&str; 11] = [
    "attributes",
    "custom_fields",
    "details",
    "endpoint_params",
    "fields",
    "headers",
    "labels",
    "node_meta",
    "params",
    "payload",
    "proxy_connect_header",
];

/// What objects may use of the node. The default allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeAccess {
    /// Whether objects may name files at all.
    pub allow_files: bool,
    /// The files and directories that objects may name, besides the cluster's CA.
    pub allowed_paths: Vec<PathBuf>,
    /// The token that scrapes send in place of the token of the node's service account.
    pub scrape_token_file: Option<PathBuf>,
    /// The namespaces whose objects may use the node's cloud identity.
    pub identity_namespaces: Vec<String>,
}

/// Returns the name of the file of the service account that `path` names, if any.
fn service_account_file_name(path: &Path) -> Option<&str> {
    // `/var/run` is a link to `/run`.
    let name = [SERVICE_ACCOUNT_DIR, &SERVICE_ACCOUNT_DIR["/var".len()..]]
        .into_iter()
        .find_map(|directory| path.strip_prefix(directory).ok());
    name?.to_str()
}

/// Whether `path` is where a pod finds the token of its service account.
pub fn is_service_account_token(path: &Path) -> bool {
    service_account_file_name(path) == Some("token")
}

/// Resolves the links in a path whose last components need not exist. Returns `None` if it is
/// unknown where the path leads, as with a link to a missing file.
fn resolve_links(path: &Path) -> Option<PathBuf> {
    match path.symlink_metadata() {
        Ok(_) => path.canonicalize().ok(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Some(resolve_links(path.parent()?)?.join(path.file_name()?))
        }
        Err(_) => None,
    }
}

impl NodeAccess {
    /// Checks the configuration of an object in `namespace`, and gives its scrapes the scrape token.
    pub(crate) fn confine(&self, config: &mut Value, namespace: &str) -> Result<(), String> {
        let confinement = Confinement {
            access: self,
            may_use_identity: self.identity_namespaces.iter().any(|it| it == namespace),
        };
        // Only such receivers may send the credentials of `alertmanager_file` to a URL of their own.
        let is_global = config.get("root_route").is_some();
        if config.get("receivers").is_some() && (confinement.may_use_identity || is_global) {
            config["trusted"] = true.into();
        }
        confinement.visit("", config)
    }

    /// Whether `path` is below one of the allowed paths, both as it is written and where it leads.
    fn is_listed(&self, path: &Path) -> bool {
        if !path.is_absolute() || path.components().any(|it| it == Component::ParentDir) {
            return false;
        }
        // Only listed paths are looked up, so that an object learns nothing about other files.
        let listed = self.allowed_paths.iter().filter(|it| path.starts_with(it));
        let roots = Vec::from_iter(listed.filter_map(|it| resolve_links(it)));
        if roots.is_empty() {
            return false;
        }
        let account = resolve_links(Path::new(SERVICE_ACCOUNT_DIR));
        resolve_links(path).is_some_and(|target| {
            roots.iter().any(|root| target.starts_with(root))
                && !account.is_some_and(|it| target.starts_with(it))
        })
    }
}

/// The limits of one object.
struct Confinement<'a> {
    access: &'a NodeAccess,
    may_use_identity: bool,
}

impl Confinement<'_> {
    /// Checks `value`, which is the value of `key` or an item of it.
    fn visit(&self, key: &str, value: &mut Value) -> Result<(), String> {
        match value {
            Value::Array(items) => items.iter_mut().try_for_each(|it| self.visit(key, it)),
            _ if key.ends_with("_file") || key == "files" => self.check_file(key, value),
            Value::Object(_) if FREE_FORM_KEYS.contains(&key) => Ok(()),
            // A header can have any name, including those of `FREE_FORM_KEYS`.
            Value::Object(headers) if key == "http_headers" => {
                headers.values_mut().try_for_each(|it| self.visit("", it))
            }
            Value::Object(section) => {
                if key == "scrape_configs" {
                    self.check_scrape_token(section)?;
                }
                self.check_socket(key, section)?;
                if !self.may_use_identity {
                    require_own_credentials(key, section)?;
                }
                (section.iter_mut()).try_for_each(|(key, value)| self.visit(key, value))
            }
            _ => Ok(()),
        }
    }

    /// Replaces the token of the service account with the scrape token, as the credentials of `job`.
    fn check_scrape_token(&self, job: &mut Map<String, Value>) -> Result<(), String> {
        let Some(file) = job.get_mut("bearer_token_file") else {
            return Ok(());
        };
        if self.access.allow_files
            && (file.as_str()).is_some_and(|it| is_service_account_token(Path::new(it)))
        {
            let token = self.access.scrape_token_file.as_ref().ok_or(
                "bearerTokenFile names the token of the service account, which can read Secrets; \
                 Isobar needs isobar.prometheus_operator.scrape_token_file to send another one",
            )?;
            *file = token.to_string_lossy().into();
        }
        Ok(())
    }

    /// Checks the Unix socket through which Docker's discovery can reach its server.
    fn check_socket(&self, key: &str, section: &Map<String, Value>) -> Result<(), String> {
        let host = section.get("host").and_then(Value::as_str);
        match host.and_then(|it| it.strip_prefix("unix://")) {
            Some(socket) if key.ends_with("_sd_configs") => self.check_file("host", &socket.into()),
            _ => Ok(()),
        }
    }

    fn check_file(&self, key: &str, value: &Value) -> Result<(), String> {
        let access = self.access;
        if !access.allow_files {
            return Err(format!(
                "{key} refers to a file on the node, which allow_files: false forbids"
            ));
        }
        let text = value.as_str().unwrap_or_default();
        let path = Path::new(text);
        let is_ca = service_account_file_name(path).is_some_and(|it| CA_FILES.contains(&it));
        let is_token =
            key == "bearer_token_file" && access.scrape_token_file.as_deref() == Some(path);
        // The files of file discovery are patterns.
        let matches_only_listed_files = || {
            key != "files"
                || golang::glob::expand_file_glob(text)
                    .is_ok_and(|files| files.iter().all(|it| access.is_listed(it)))
        };
        if is_ca || is_token || access.is_listed(path) && matches_only_listed_files() {
            return Ok(());
        }
        Err(format!(
            "{key} refers to {value}, which is outside of isobar.prometheus_operator.allowed_paths; \
             refer to a Secret instead"
        ))
    }
}

/// Fails if the discovery or integration `section`, an item of `key`, would fall back to the
/// credentials of the node.
fn require_own_credentials(key: &str, section: &mut Map<String, Value>) -> Result<(), String> {
    let has_text = |value: Option<&Value>| {
        (value.and_then(Value::as_str)).is_some_and(|it| !it.trim().is_empty())
    };
    let has_aws_keys = |account: &Map<String, Value>| {
        has_text(account.get("access_key"))
            && has_text(account.get("secret_key"))
            && !account.contains_key("profile")
    };
    let has_own_credentials = match key {
        "aws_sd_configs" | "ec2_sd_configs" | "lightsail_sd_configs" => has_aws_keys(section),
        "sns_configs" => {
            (section.get("sigv4").and_then(Value::as_object)).is_some_and(has_aws_keys)
        }
        "azure_sd_configs" => (section.get("authentication_method")).is_none_or(|it| it == "OAuth"),
        "gce_sd_configs" => false,
        "openstack_sd_configs" => has_text(section.get("identity_endpoint")),
        "consul_sd_configs" => {
            // Consul needs no token. A header without values keeps that of the environment out.
            let headers = section.entry("http_headers").or_insert_with(|| json!({}));
            if let Some(headers) = headers.as_object_mut() {
                headers.insert("X-Consul-Token".into(), json!({"values": []}));
            }
            true
        }
        _ => true,
    };
    match has_own_credentials {
        true => Ok(()),
        false => Err(format!(
            "{key} would use the cloud identity of the node; give it credentials of its own, or list \
             its namespace in isobar.prometheus_operator.identity_namespaces"
        )),
    }
}
