//! Settings of an HTTP client, validated and with defaults applied. They follow Prometheus's
//! `http_config`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use crate::auth::cloud::CloudAuth;
use crate::secret::{Secret, Source};

/// The settings with which an HTTP client connects to a server and authenticates.
#[derive(Clone, Debug, PartialEq)]
pub struct HttpConfig {
    /// Credentials, sent to the configured host only.
    pub auth: Auth,
    /// The TLS settings for connections to the server.
    pub tls: TlsConfig,
    /// Whether to follow redirects.
    pub follow_redirects: bool,
    /// Whether to offer HTTP/2 (over TLS).
    pub enable_http2: bool,
    /// Additional headers by name, sent to the configured host only.
    pub headers: BTreeMap<String, Vec<Source>>,
    /// The proxy to connect through.
    pub proxy: Option<ProxyConfig>,
    /// Whether to connect to a random address of a host name, instead of to the first that
    /// responds.
    pub any_address: bool,
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            auth: Auth::None,
            tls: TlsConfig::default(),
            follow_redirects: true,
            enable_http2: true,
            headers: BTreeMap::new(),
            proxy: None,
            any_address: false,
        }
    }
}

/// The authentication method of a client, with its credentials.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Auth {
    /// No authentication.
    #[default]
    None,
    /// HTTP basic authentication.
    Basic {
        /// The user name for basic authentication.
        username: Source,
        /// The password for basic authentication.
        password: Source,
    },
    /// An `Authorization` header with a scheme other than `Basic`, for example `Bearer`.
    Header {
        /// The authentication scheme, which is the first word of the header.
        kind: String,
        /// The credentials that follow the scheme in the `Authorization` header.
        credentials: Source,
    },
    /// An OAuth 2 token that is obtained with the client's credentials.
    OAuth2(Box<OAuth2>),
    /// Authentication with a cloud provider's credentials: `sigv4`, `azuread` or `google_iam`.
    Cloud(Box<CloudAuth>),
}

/// The settings for requesting OAuth 2 tokens.
#[derive(Clone, PartialEq)]
pub struct OAuth2 {
    /// The OAuth 2 client ID.
    pub client_id: String,
    /// The OAuth 2 client secret.
    pub client_secret: Source,
    /// The OAuth 2 scopes to request for the token.
    pub scopes: Vec<String>,
    /// The URL of the token server.
    pub token_url: Secret,
    /// Additional form fields of the token request.
    pub endpoint_params: BTreeMap<String, Secret>,
    /// The TLS settings for the token server.
    pub tls: TlsConfig,
    /// The proxy for the token server.
    pub proxy: Option<ProxyConfig>,
    /// If set, the client authenticates with a signed assertion instead of its secret.
    pub jwt: Option<JwtGrant>,
}

// `Debug` is written by hand because nodes of different versions compare its output, so the `jwt`
// field must appear only when it is set.
impl fmt::Debug for OAuth2 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("OAuth2");
        out.field("client_id", &self.client_id)
            .field("client_secret", &self.client_secret)
            .field("scopes", &self.scopes)
            .field("token_url", &self.token_url)
            .field("endpoint_params", &self.endpoint_params)
            .field("tls", &self.tls)
            .field("proxy", &self.proxy);
        if let Some(jwt) = &self.jwt {
            out.field("jwt", jwt);
        }
        out.finish()
    }
}

/// The JWT bearer grant (RFC 7523).
#[derive(Clone, Debug, PartialEq)]
pub struct JwtGrant {
    /// The RSA private key (PEM) that signs the JWT.
    pub key: Source,
    /// The key ID for the JWT's `kid` header; may be empty.
    pub key_id: String,
    /// The JWT signature algorithm: `RS256`, `RS384` or `RS512`.
    pub algorithm: String,
    /// The JWT's `iss` claim; defaults to the client ID if empty.
    pub issuer: String,
    /// The JWT's `aud` claim; defaults to the token URL if empty.
    pub audience: String,
    /// Additional JWT claims as a JSON object, or empty. They override the standard claims.
    pub claims: Secret,
}

/// A proxy for outgoing connections.
#[derive(Clone, Debug, PartialEq)]
pub struct ProxyConfig {
    /// The URL of the proxy for `http` targets, which may contain a user and a password. If `None`,
    /// these targets are reached directly.
    pub http: Option<Secret>,
    /// The URL of the proxy for `https` targets. If `None`, these targets are reached directly.
    pub https: Option<Secret>,
    /// The hosts that bypass the proxy: names, `.suffixes`, addresses, networks or `*`, separated
    /// by commas. If the list is not empty, loopback hosts bypass the proxy too.
    pub no_proxy: String,
    /// Whether these settings come from the environment, in which case loopback hosts always bypass
    /// the proxy.
    pub of_environment: bool,
    /// Headers of the CONNECT request, by name.
    pub connect_headers: BTreeMap<String, Vec<Secret>>,
}

impl ProxyConfig {
    /// Reads `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, in upper or lower case. Returns `None` if
    /// no proxy is set.
    pub fn from_environment(look_up: &dyn Fn(&str) -> Option<String>) -> Option<Self> {
        let non_empty = |name: &str| look_up(name).filter(|value| !value.is_empty());
        let variable =
            |name: &str| non_empty(name).or_else(|| non_empty(&name.to_ascii_lowercase()));
        let http = variable("HTTP_PROXY").map(Secret::new);
        let https = variable("HTTPS_PROXY").map(Secret::new);
        let no_proxy = variable("NO_PROXY").unwrap_or_default();
        let has_proxy = http.is_some() || https.is_some();
        has_proxy.then_some(Self {
            http,
            https,
            no_proxy,
            of_environment: true,
            connect_headers: BTreeMap::new(),
        })
    }
}

/// TLS settings of a client.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TlsConfig {
    /// The certificate authorities to trust (PEM) instead of the system's.
    pub ca: Option<Pem>,
    /// The client's certificate chain (PEM).
    pub cert: Option<Pem>,
    /// The client's key (PEM).
    pub key: Option<Source>,
    /// The name to expect in the server's certificate, and to send as SNI. Defaults to the URL's
    /// host if empty.
    pub server_name: String,
    /// Whether to accept any server certificate.
    pub insecure_skip_verify: bool,
    /// The minimum TLS version; defaults to 1.2.
    pub min_version: Option<TlsVersion>,
    /// The maximum TLS version; defaults to 1.3.
    pub max_version: Option<TlsVersion>,
}

/// PEM text that is not secret.
#[derive(Clone, Debug, PartialEq)]
pub enum Pem {
    /// The PEM text is given inline in the configuration.
    Inline(String),
    /// The PEM text is read from a file, whose content may change at run time.
    File(PathBuf),
}

/// A TLS version. Versions below 1.2 are not supported; as a minimum they mean 1.2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// TLS 1.0.
    Tls10,
    /// TLS 1.1.
    Tls11,
    /// TLS 1.2.
    Tls12,
    /// TLS 1.3.
    Tls13,
}
