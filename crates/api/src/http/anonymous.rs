//! Decides the roles of a client without credentials, on a node that requires none.
//!
//! A direct client on the same machine is an administrator. Any other can read, as with Prometheus,
//! and has what the flags grant.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use axum::extract::Request;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, Version, header};

use super::listen::{ClientAddress, ListenAddress};
use super::web::Role;
use crate::error::{ApiError, ErrorKind};
use crate::state::{ApiState, Settings};
use crate::write_protocol::Protocol;

/// The paths that `--web.enable-lifecycle` opens in Prometheus.
const LIFECYCLE_PATHS: [&str; 2] = ["/-/reload", "/-/quit"];
/// The paths that `--web.enable-admin-api` opens in Prometheus.
const ADMIN_PATHS: [&str; 3] = [
    "/api/v1/admin/tsdb/delete_series",
    "/api/v1/admin/tsdb/clean_tombstones",
    "/api/v1/admin/tsdb/snapshot",
];

/// One value of `--web.anonymous-roles`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnonymousRoles {
    /// The listen address to which the roles apply; `None` for those without a value of their own.
    pub address: Option<SocketAddr>,
    /// The roles in addition to `read`.
    pub roles: Vec<Role>,
    /// What follows the roles.
    pub qualifier: Option<Qualifier>,
}

/// Narrows a value of `--web.anonymous-roles`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Qualifier {
    /// A request that has come through a gateway lacks the roles.
    Internal,
    /// None of Prometheus's flags grants more.
    Only,
}

impl Qualifier {
    /// Every qualifier.
    pub const ALL: [Self; 2] = [Self::Internal, Self::Only];

    /// Returns how it is written after the roles.
    pub fn suffix(self) -> &'static str {
        match self {
            Self::Internal => "@internal",
            Self::Only => "@only",
        }
    }
}

impl std::fmt::Display for AnonymousRoles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(address) = self.address {
            write!(f, "{address}=")?;
        }
        f.write_str(&Vec::from_iter(self.roles.iter().map(|it| it.as_str())).join(","))?;
        f.write_str(self.qualifier.map_or("", Qualifier::suffix))
    }
}

impl Settings {
    /// Whether clients without credentials are admitted even if the rest of the cluster requires
    /// them. No guide names the role `read` for another reason, because every client has it anyway.
    pub fn is_open_on_purpose(&self) -> bool {
        (self.anonymous_roles.iter()).any(|it| it.roles.contains(&Role::Read))
    }
}

/// A client without credentials that is not a direct client on the same machine.
#[derive(Clone, Debug)]
pub(crate) struct Guest {
    /// Why the client does not count as local.
    cause: &'static str,
    /// Its listen address, if that has roles of its own.
    own_address: Option<SocketAddr>,
    /// Whether the rest of the cluster requires credentials, and no flag admits guests here.
    is_locked_out: bool,
    /// Whether the receiver flags can admit it.
    has_flags: bool,
    /// Those of Prometheus's flags that apply to it.
    flags: PrometheusFlags,
}

/// Whether each flag is set with which Prometheus opens some endpoints to everyone.
#[derive(Clone, Copy, Debug, Default)]
struct PrometheusFlags {
    remote_write: bool,
    otlp: bool,
    lifecycle: bool,
    admin: bool,
}

/// Returns the roles of a client without credentials, and a [`Guest`] unless it is local.
pub(super) fn admit(state: &ApiState, request: &Request) -> (Vec<Role>, Option<Guest>) {
    let settings = &state.settings;
    let Some(cause) = why_not_local(settings, request) else {
        return (vec![Role::Admin], None);
    };
    let values = &settings.anonymous_roles;
    let listener = request.extensions().get::<ListenAddress>().map(|it| it.0);
    let own_address = listener.filter(|_| values.iter().any(|it| it.address == listener));
    let is_external = is_from_gateway(request.headers());
    let of_address = || values.iter().filter(|it| it.address == own_address);
    let granted =
        of_address().filter(|it| !is_external || it.qualifier != Some(Qualifier::Internal));
    let mut roles = Vec::from_iter(granted.flat_map(|it| it.roles.iter().copied()));

    let is_locked_out =
        state.readiness.cluster_requires_credentials() && !roles.contains(&Role::Read);
    roles.push(Role::Read);
    if is_locked_out {
        roles.clear();
    }
    let has_flags = !is_locked_out && !of_address().any(|it| it.qualifier == Some(Qualifier::Only));
    // An address with roles of its own may be published, so deletion and shutdown stay closed there.
    let is_general = has_flags && own_address.is_none();
    let flags = PrometheusFlags {
        remote_write: settings.remote_write_receiver_enabled && has_flags,
        otlp: settings.otlp_receiver_enabled && has_flags,
        lifecycle: settings.lifecycle_enabled && is_general,
        admin: settings.admin_enabled && is_general,
    };
    let guest = Guest {
        flags,
        cause,
        own_address,
        is_locked_out,
        has_flags,
    };
    (roles, Some(guest))
}

/// Returns `None` for a direct request over loopback to a local host name.
fn why_not_local(settings: &Settings, request: &Request) -> Option<&'static str> {
    let peer = request.extensions().get::<ClientAddress>();
    // A page of another site can point its own name at loopback, but not change that name.
    let mut hosts = (request.headers().get_all(header::HOST).iter())
        .map(|value| value.to_str().unwrap_or("?"))
        .chain(request.uri().authority().map(Authority::as_str));
    if is_from_gateway(request.headers()) {
        Some("a gateway has forwarded it")
    } else if !peer.is_some_and(|it| it.0.ip().is_loopback()) {
        Some("it does not come over loopback")
    } else if request.headers().keys().any(is_set_by_proxies) {
        Some("a proxy has forwarded it")
    } else if request.version() < Version::HTTP_11 {
        // That is the only trace that nginx leaves by default.
        Some("it uses HTTP/1.0, as proxies do")
    } else if !hosts.all(is_local_host) {
        Some("it is not addressed to localhost")
    } else if settings.is_published {
        Some("--web.external-url names a host that is not local")
    } else {
        None
    }
}

/// Ingress controllers, gateways and load balancers report the client and what it has asked for. The
/// proxy of Grafana's data sources reports only the client, and a service mesh only the protocol.
fn is_from_gateway(headers: &HeaderMap) -> bool {
    let has = |name| headers.contains_key(name);
    has("forwarded")
        || has("x-forwarded-for") && (has("x-forwarded-proto") || has("x-forwarded-host"))
}

fn is_set_by_proxies(name: &HeaderName) -> bool {
    let name = name.as_str();
    name.starts_with("x-forwarded-") || ["forwarded", "via", "x-real-ip"].contains(&name)
}

/// Whether `HOST[:PORT]` names this machine on every machine.
pub fn is_local_host(authority: &str) -> bool {
    let Ok(authority) = authority.parse::<Authority>() else {
        return false;
    };
    let host = authority.host().trim_matches(['[', ']']);
    match host.parse::<IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback() || address.is_unspecified(),
        Err(_) => (host.trim_end_matches('.').rsplit('.').next())
            .is_some_and(|domain| domain.eq_ignore_ascii_case("localhost")),
    }
}

impl Guest {
    /// Whether this guest may use the route at `path` without its role. `protocol` is set if the
    /// route receives samples or alerts.
    pub(super) fn is_admitted_without_role(&self, path: &str, protocol: Option<Protocol>) -> bool {
        let flags = self.flags;
        match protocol {
            Some(Protocol::RemoteWrite) => flags.remote_write,
            Some(Protocol::Otlp) => flags.otlp,
            Some(Protocol::Alerts) => false,
            // The node's own metrics reveal no samples, and its monitoring needs them.
            None if path == "/metrics" => true,
            None => {
                flags.lifecycle && LIFECYCLE_PATHS.contains(&path)
                    || flags.admin && ADMIN_PATHS.contains(&path)
            }
        }
    }

    /// Says why this client has only some roles.
    pub(crate) fn describe(&self) -> String {
        format!("the request has no credentials, and {}", self.cause)
    }

    /// Returns the error for a request that needs `role`. Senders retry that for a `protocol`, so
    /// nothing is lost if the operator changes the flags in time.
    pub(super) fn reject(&self, role: Role, protocol: Option<Protocol>) -> ApiError {
        const RETRY_AFTER: Duration = Duration::from_secs(1);
        if self.is_locked_out {
            let message = "this node requires no credentials, but its cluster does: give it the \
                           same --web.config.file, or admit clients with --web.anonymous-roles=read";
            return ApiError::unavailable(message, RETRY_AFTER);
        }
        let role = role.as_str();
        let flag = match (self.own_address, protocol.filter(|_| self.has_flags)) {
            (_, Some(Protocol::RemoteWrite)) => "--web.enable-remote-write-receiver".to_owned(),
            (_, Some(Protocol::Otlp)) => "--web.enable-otlp-receiver".to_owned(),
            (Some(address), _) => format!("--web.anonymous-roles={address}={role}"),
            (None, _) => format!("--web.anonymous-roles={role}"),
        };
        let message = format!(
            "this client lacks the role {role}, because {}: start the node with {flag}, or \
             configure users with --web.config.file",
            self.describe()
        );
        match protocol {
            Some(_) => ApiError::unavailable(message, RETRY_AFTER),
            None => ApiError::new(ErrorKind::Forbidden, message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_no_name_server_controls_are_local() {
        for host in [
            "localhost",
            "LocalHost.:9090",
            "eu.localhost:9090",
            "127.0.0.1:9090",
            "127.3.2.1",
            "0.0.0.0:9090",
            "[::1]:9090",
            "[::ffff:127.0.0.1]",
        ] {
            assert!(is_local_host(host), "{host}");
        }
        for host in [
            "",
            "isobar:9090",
            "notlocalhost",
            "localhost.example.org",
            "127.0.0.1.example.org",
            "localhost@example.org",
            "192.0.2.1:9090",
            "[2001:db8::1]",
        ] {
            assert!(!is_local_host(host), "{host}");
        }
    }
}
