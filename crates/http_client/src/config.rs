//! Settings of an HTTP client, validated and with defaults applied. They follow Prometheus's `http_config`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::secret::{Secret, Source};

/// How to connect to a server and authenticate there.
#[derive(Clone, Debug, PartialEq)]
pub struct HttpConfig {
    /// Credentials, sent to the configured host only.
    pub auth: Auth,
    /// TLS settings.
    pub tls: TlsConfig,
    /// Follow redirects.
    pub follow_redirects: bool,
    /// Offer HTTP/2 (over TLS).
    pub enable_http2: bool,
    /// Further headers, by name; sent to the configured host only.
    pub headers: BTreeMap<String, Vec<Source>>,
    /// Connect through this proxy.
    pub proxy: Option<ProxyConfig>,
    /// Connect to any one of the addresses that a name has, instead of to the first that answers.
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

/// Credentials.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Auth {
    /// None.
    #[default]
    None,
    /// HTTP basic authentication.
    Basic {
        /// User name.
        username: Source,
        /// Password.
        password: Source,
    },
    /// An `Authorization` header of another type, for example `Bearer`.
    Header {
        /// The first word of the header.
        kind: String,
        /// The rest.
        credentials: Source,
    },
    /// A token that a server gives for the client's credentials.
    OAuth2(Box<OAuth2>),
}

/// Where and how tokens are asked for.
#[derive(Clone, Debug, PartialEq)]
pub struct OAuth2 {
    /// The client's name.
    pub client_id: String,
    /// The client's secret.
    pub client_secret: Source,
    /// What the token shall be good for.
    pub scopes: Vec<String>,
    /// The token server.
    pub token_url: Secret,
    /// Further fields of the form that is sent there.
    pub endpoint_params: BTreeMap<String, Secret>,
    /// TLS to the token server.
    pub tls: TlsConfig,
    /// Reach the token server through this proxy.
    pub proxy: Option<ProxyConfig>,
}

/// A proxy for outgoing connections.
#[derive(Clone, Debug, PartialEq)]
pub struct ProxyConfig {
    /// The URL of the proxy for `http` targets, which may hold a user and a password; without one they are reached
    /// directly.
    pub http: Option<Secret>,
    /// The same for `https` targets.
    pub https: Option<Secret>,
    /// Hosts that are reached without it: names, `.suffixes`, addresses, networks, `*`, separated by commas. Where there are
    /// some, loopback hosts are too.
    pub no_proxy: String,
    /// It comes from the environment: loopback hosts are always reached without it.
    pub of_environment: bool,
    /// Headers of the CONNECT request, by name.
    pub connect_headers: BTreeMap<String, Vec<Secret>>,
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
    /// The name to expect in the server's certificate, and to send as SNI; empty = the URL's host.
    pub server_name: String,
    /// Accept any certificate.
    pub insecure_skip_verify: bool,
    /// Lowest version; `None` = TLS 1.2.
    pub min_version: Option<TlsVersion>,
    /// Highest version; `None` = TLS 1.3.
    pub max_version: Option<TlsVersion>,
}

/// PEM text that is no secret.
#[derive(Clone, Debug, PartialEq)]
pub enum Pem {
    /// It stands in the configuration.
    Inline(String),
    /// It is the content of a file, which may change.
    File(PathBuf),
}

/// A version of TLS. Below 1.2 nothing is spoken; such a lower bound means 1.2.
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
