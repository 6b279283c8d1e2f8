//! Locates a cluster's API server: from the configuration, from inside the cluster, or from a
//! kubeconfig file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_client::api::ApiError;
use http_client::{Auth, HttpConfig, Pem, ProxyConfig, Secret, Source, TlsConfig};
use serde::Deserialize;

use crate::meta_labels::join_host_port;

/// The directory in which a pod finds the credentials of its service account.
pub const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// How to locate the API server and authenticate to it.
#[derive(Clone, Debug, PartialEq)]
pub enum Access {
    /// An API server whose URL is given in the configuration.
    Server {
        /// The URL of the API server.
        url: Secret,
        /// The settings of the HTTP client that queries the API server.
        http: Box<HttpConfig>,
    },
    /// The Kubernetes cluster that this node runs in, accessed with the pod's service account.
    InCluster {
        /// The values of the environment variables `KUBERNETES_SERVICE_HOST` and
        /// `KUBERNETES_SERVICE_PORT`, which every pod has.
        service: Option<(String, String)>,
    },
    /// The API server of the current context in a kubeconfig file.
    KubeConfig(PathBuf),
}

/// An API server and the client settings needed to query it.
#[derive(Debug, PartialEq)]
pub(super) struct Server {
    /// The URL of the API server, without a trailing slash.
    pub(super) url: String,
    pub(super) http: HttpConfig,
    /// The namespace that this node's pod is in.
    pub(super) namespace: Option<String>,
}

impl Access {
    /// Resolves the API server and its credentials, reading the kubeconfig or service account files
    /// if needed.
    pub(super) fn resolve_api_server(&self) -> Result<Server, ApiError> {
        match self {
            Self::Server { url, http } => Ok(Server {
                url: url.expose().trim_end_matches('/').to_owned(),
                http: (**http).clone(),
                namespace: None,
            }),
            Self::InCluster {
                service: Some((host, port)),
            } => load_in_cluster_config(host, port, Path::new(SERVICE_ACCOUNT_DIR)),
            Self::InCluster { service: None } => Err(ApiError::from_message(
                "unable to load in-cluster configuration, KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT must be defined; \
                 outside of a cluster, set api_server or kubeconfig_file",
            )),
            Self::KubeConfig(path) => {
                let text = std::fs::read_to_string(path);
                let text = text.map_err(|error| {
                    ApiError::from_message(format!("{}: {error}", path.display()))
                })?;
                parse_kubeconfig(&text, path.parent().unwrap_or(Path::new(""))).map_err(|reason| {
                    ApiError::from_message(format!("{}: {reason}", path.display()))
                })
            }
        }
    }
}

/// Returns the in-cluster API server at `host`, with the service account credentials in `dir`.
fn load_in_cluster_config(host: &str, port: &str, dir: &Path) -> Result<Server, ApiError> {
    let file = |name: &str| dir.join(name);
    let namespace = std::fs::read_to_string(file("namespace"));
    let namespace = namespace.map_err(|error| {
        ApiError::from_message(format!("{}: {error}", file("namespace").display()))
    })?;
    let http = HttpConfig {
        auth: Auth::Header {
            kind: "Bearer".into(),
            credentials: Source::File(file("token")),
        },
        tls: TlsConfig {
            ca: Some(Pem::File(file("ca.crt"))),
            ..TlsConfig::default()
        },
        ..HttpConfig::default()
    };
    let url = format!("https://{}", join_host_port(host, port));
    Ok(Server {
        url,
        http,
        namespace: Some(namespace.trim().to_owned()),
    })
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct KubeConfig {
    current_context: String,
    contexts: Option<Vec<Named<Context>>>,
    clusters: Option<Vec<Named<ClusterEntry>>>,
    users: Option<Vec<Named<User>>>,
}

#[derive(Deserialize)]
struct Named<T> {
    name: String,
    #[serde(alias = "context", alias = "cluster", alias = "user")]
    value: T,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Context {
    cluster: String,
    user: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct ClusterEntry {
    server: String,
    certificate_authority: Option<String>,
    certificate_authority_data: Option<String>,
    insecure_skip_tls_verify: bool,
    tls_server_name: Option<String>,
    proxy_url: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct User {
    client_certificate: Option<String>,
    client_certificate_data: Option<String>,
    client_key: Option<String>,
    client_key_data: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    token_file: Option<String>,
    username: Option<String>,
    password: Option<String>,
    #[serde(rename = "as")]
    as_user: Option<String>,
    as_uid: Option<String>,
    as_groups: Option<Vec<String>>,
    as_user_extra: Option<BTreeMap<String, Vec<String>>>,
    exec: Option<serde_json::Value>,
    auth_provider: Option<serde_json::Value>,
}

/// Parses a kubeconfig and returns the server of its current context. Relative paths are resolved
/// against `dir`.
fn parse_kubeconfig(text: &str, dir: &Path) -> Result<Server, String> {
    let config: KubeConfig =
        serde_saphyr::from_str_with_options(text, golang::yaml::serde_yaml_parser_options())
            // Omit the YAML parser's message: it may quote a line that contains a secret key.
            .map_err(|error| match error.location() {
                Some(location) => format!("line {}: invalid kubeconfig", location.line()),
                None => "invalid kubeconfig".to_owned(),
            })?;

    let name = &config.current_context;
    let context = find_by_name(config.contexts, name)
        .ok_or_else(|| format!("there is no context {name:?}"))?;
    let cluster = find_by_name(config.clusters, &context.cluster)
        .ok_or_else(|| format!("there is no cluster {:?}", context.cluster))?;
    if cluster.server.is_empty() {
        return Err(format!("cluster {:?} has no server", context.cluster));
    }

    let user = find_by_name(config.users, &context.user).unwrap_or_default();
    if user.exec.is_some() || user.auth_provider.is_some() {
        return Err(format!(
            "user {:?} gets credentials from a plugin (exec or auth-provider), which is not supported; use a service account \
             token (token, tokenFile)",
            context.user
        ));
    }

    let pem = |data: Option<String>, file: Option<String>, field: &str| match data {
        Some(data) => decode_base64_pem(&data, field).map(|text| Some(Pem::Inline(text))),
        None => Ok(file.map(|file| Pem::File(dir.join(file)))),
    };
    let key = match pem(user.client_key_data, user.client_key, "client-key-data")? {
        Some(Pem::Inline(text)) => Some(Source::Inline(Secret::new(text))),
        Some(Pem::File(path)) => Some(Source::File(path)),
        None => None,
    };

    let tls = TlsConfig {
        ca: pem(
            cluster.certificate_authority_data,
            cluster.certificate_authority,
            "certificate-authority-data",
        )?,
        cert: pem(
            user.client_certificate_data,
            user.client_certificate,
            "client-certificate-data",
        )?,
        key,
        server_name: cluster.tls_server_name.unwrap_or_default(),
        insecure_skip_verify: cluster.insecure_skip_tls_verify,
        ..TlsConfig::default()
    };

    let inline = |text: String| Source::Inline(Secret::new(text));
    let token = user
        .token_file
        .map(|file| Source::File(dir.join(file)))
        .or(user.token.map(inline));
    let auth = match (token, user.username) {
        (Some(credentials), _) => Auth::Header {
            kind: "Bearer".into(),
            credentials,
        },
        (None, Some(username)) => Auth::Basic {
            username: inline(username),
            password: inline(user.password.unwrap_or_default()),
        },
        (None, None) => Auth::None,
    };

    let impersonated = [
        ("User".to_owned(), Vec::from_iter(user.as_user)),
        ("Uid".to_owned(), Vec::from_iter(user.as_uid)),
        ("Group".to_owned(), user.as_groups.unwrap_or_default()),
    ];
    let extra = user.as_user_extra.into_iter().flatten();
    let extra = extra.map(|(key, values)| {
        (
            format!("Extra-{}", http_client::api::percent_encode(&key)),
            values,
        )
    });
    let headers = impersonated
        .into_iter()
        .chain(extra)
        .filter(|(_, values)| values.iter().any(|value| !value.is_empty()))
        .map(|(name, values)| {
            (
                format!("Impersonate-{name}"),
                values.into_iter().map(inline).collect(),
            )
        })
        .collect();

    let proxy = cluster.proxy_url.map(Secret::new).map(|url| ProxyConfig {
        http: Some(url.clone()),
        https: Some(url),
        no_proxy: String::new(),
        of_environment: false,
        connect_headers: BTreeMap::new(),
    });
    Ok(Server {
        url: cluster.server.trim_end_matches('/').to_owned(),
        http: HttpConfig {
            auth,
            tls,
            proxy,
            headers,
            ..HttpConfig::default()
        },
        namespace: None,
    })
}

fn find_by_name<T>(entries: Option<Vec<Named<T>>>, name: &str) -> Option<T> {
    entries
        .into_iter()
        .flatten()
        .find(|entry| entry.name == *name)
        .map(|entry| entry.value)
}

fn decode_base64_pem(data: &str, field: &str) -> Result<String, String> {
    let bytes = STANDARD
        .decode(data.trim())
        .map_err(|_| format!("{field} is not valid base64"))?;
    String::from_utf8(bytes).map_err(|_| format!("{field} contains no PEM data"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_cluster_config_uses_the_service_account() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("namespace"), "monitoring\n").unwrap();
        let server = load_in_cluster_config("fd00::1", "443", dir.path()).unwrap();
        assert_eq!(
            (server.url.as_str(), server.namespace.as_deref()),
            ("https://[fd00::1]:443", Some("monitoring"))
        );
        let credentials = Source::File(dir.path().join("token"));
        assert_eq!(
            server.http.auth,
            Auth::Header {
                kind: "Bearer".into(),
                credentials
            }
        );
        assert_eq!(
            server.http.tls.ca,
            Some(Pem::File(dir.path().join("ca.crt")))
        );
        let outside = Access::InCluster { service: None }
            .resolve_api_server()
            .unwrap_err()
            .to_string();
        assert!(outside.contains("KUBERNETES_SERVICE_HOST"), "{outside}");
    }

    const CONFIG: &str = "
apiVersion: v1
kind: Config
current-context: main
contexts:
- {name: other, context: {cluster: x, user: x}}
- {name: main, context: {cluster: c, user: u, namespace: n}}
clusters:
- name: c
  cluster: {server: 'https://k:6443/', certificate-authority-data: Q0E=, tls-server-name: api}
users:
- name: u
  user: {client-certificate: c.pem, client-key-data: S0VZ, token: CANARY}
";

    #[test]
    fn kubeconfig_files_are_read() {
        let server = parse_kubeconfig(CONFIG, Path::new("/etc/k")).unwrap();
        assert_eq!(server.url, "https://k:6443");
        let TlsConfig {
            ca,
            cert,
            key,
            server_name,
            ..
        } = server.http.tls;
        assert_eq!(ca, Some(Pem::Inline("CA".into())));
        assert_eq!(cert, Some(Pem::File("/etc/k/c.pem".into())));
        assert_eq!(key, Some(Source::Inline(Secret::new("KEY"))));
        assert_eq!(server_name, "api");
        let credentials = Source::Inline(Secret::new("CANARY"));
        assert_eq!(
            server.http.auth,
            Auth::Header {
                kind: "Bearer".into(),
                credentials
            }
        );
    }

    #[test]
    fn a_kubeconfig_user_can_impersonate_another() {
        let text = CONFIG.replace(
            "token: CANARY",
            "as: reader, as-groups: [a, b], as-user-extra: {x/y: [z]}",
        );
        let headers = parse_kubeconfig(&text, Path::new("")).unwrap().http.headers;
        let counts: Vec<_> = headers
            .iter()
            .map(|(name, values)| (name.as_str(), values.len()))
            .collect();
        assert_eq!(
            counts,
            [
                ("Impersonate-Extra-x%2Fy", 1),
                ("Impersonate-Group", 2),
                ("Impersonate-User", 1)
            ]
        );
    }

    #[test]
    fn kubeconfig_errors_name_the_problem_without_leaking_secrets() {
        let error = |text: &str| parse_kubeconfig(text, Path::new("")).unwrap_err();
        assert_eq!(
            error(&CONFIG.replace("context: main", "context: none")),
            "there is no context \"none\""
        );
        assert_eq!(
            error(&CONFIG.replace("cluster: c,", "cluster: z,")),
            "there is no cluster \"z\""
        );
        assert!(
            error(&CONFIG.replace("token: CANARY", "exec: {command: aws}"))
                .contains("not supported")
        );
        assert!(error("clusters: null").contains("there is no context"));
        let broken = error(&CONFIG.replace("CANARY}", "CANARY"));
        assert!(!broken.contains("CANARY"), "{broken}");
    }
}
