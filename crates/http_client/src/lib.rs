//! The HTTP client for all outgoing requests: scrapes, service discovery, remote write,
//! notifications, regions and the CLI.
//!
//! [`HttpClient`] fetches scrapes, [`RequestClient`] sends single requests, and [`api`] queries
//! JSON and XML APIs. All of them use a `session` (credentials, redirects) over a `transport`
//! (connections, `tls`, `proxy`). [`auth`] obtains and renews credentials and signs requests, and
//! [`retry`] repeats failed ones. [`Secret`] and [`Redactor`] keep secrets out of logs and errors.
//!
//! This crate does not parse YAML (see `config`) or interpret responses.

pub mod api;
pub mod auth;
mod client;
mod common;
mod config;
mod error;
mod firewall;
#[doc(hidden)]
pub mod in_memory;
mod no_proxy;
mod proxy;
mod redact;
mod request_client;
mod resolver;
pub mod retry;
mod secret;
mod session;
mod socks;
mod tls;
mod tls_client;
mod token_servers;
mod transport;
mod url;
pub mod xml;

pub use auth::jwt::JWT_BEARER;
pub use client::{BodyBudget, ClientContext, FetchError, FetchRequest, FetchResponse, HttpClient};
pub use common::{ConnectionContext, format_error_chain, user_agent};
pub use config::{Auth, HttpConfig, JwtGrant, OAuth2, Pem, ProxyConfig, TlsConfig, TlsVersion};
pub use error::ClientError;
pub use firewall::Firewall;
pub use no_proxy::parse_cidr_network;
pub use redact::{
    MASK, Redactor, is_secret_parameter, is_secret_url_parameter_label, redact_relabel_replacement,
    redact_url, redact_url_and_path_tokens, redact_urls, tokens_in_url_path,
};
pub use request_client::{
    CallError, OutboundRequest, OutboundResponse, RequestClient, StreamedResponse,
};
pub use secret::{REDACTED, Secret, Source, redacted_address};
pub use tls_client::TlsClient;
pub use url::Url;

/// The `User-Agent` of outgoing requests.
pub const USER_AGENT: &str = concat!("isobar/", env!("CARGO_PKG_VERSION"));
