//! Identifies discovery sources that return the same targets to every node and are costly to query.
//! One node queries such a source for the whole cluster.

use crate::address::is_loopback_address;
use crate::config::Discovery;
use crate::kubernetes::Access;
use crate::refresh::Kind;

impl Discovery {
    /// Returns the URLs of the servers that this service discovery queries, as far as its
    /// configuration names them.
    pub fn server_urls(&self) -> Vec<&str> {
        match self {
            Self::Static(_) | Self::File { .. } => Vec::new(),
            Self::Http { url, .. } => vec![url.expose()],
            Self::Kubernetes(cluster) => match &cluster.access {
                Access::Server { url, .. } => vec![url.expose()],
                Access::InCluster { .. } | Access::KubeConfig(_) => Vec::new(),
            },
            Self::Refreshed(service) => service.kind.server_urls(),
        }
    }

    /// Whether this service discovery returns the same targets to every node, so that one node can
    /// run it for the whole cluster.
    pub fn yields_same_targets_on_all_nodes(&self) -> bool {
        let is_shareable = match self {
            Self::Static(_) | Self::File { .. } => false,
            Self::Http { .. } | Self::Kubernetes(_) => true,
            Self::Refreshed(service) => match &service.kind {
                // DNS discovery is not shared between nodes: its queries are cheap, and nodes may
                // use different resolvers.
                Kind::Dns(_) => false,
                // Without a configured AWS region, each node uses the region of its own machine, so
                // nodes may discover different targets.
                Kind::Ec2(kind) => !kind.account.region.is_empty(),
                Kind::Lightsail(kind) => !kind.account.region.is_empty(),
                _ => true,
            },
        };
        is_shareable && self.server_urls().into_iter().all(is_remote_server)
    }
}

impl Kind {
    pub(crate) fn server_urls(&self) -> Vec<&str> {
        let server = match self {
            Self::Consul(kind) => &kind.server,
            Self::Docker(kind) => kind.host.expose(),
            Self::DockerSwarm(kind) => kind.host.expose(),
            Self::Eureka(kind) => kind.server.expose(),
            Self::Kuma(kind) => kind.server.expose(),
            Self::Marathon(kind) => return kind.servers.iter().map(String::as_str).collect(),
            Self::Nomad(kind) => kind.server.expose(),
            Self::OpenStack(kind) => &kind.identity.endpoint,
            Self::PuppetDb(kind) => kind.url.expose(),
            Self::Triton(kind) => &kind.server,
            Self::Uyuni(kind) => kind.server.expose(),
            Self::Azure(_)
            | Self::DigitalOcean(_)
            | Self::Dns(_)
            | Self::Ec2(_)
            | Self::Gce(_)
            | Self::Hetzner(_)
            | Self::Ionos(_)
            | Self::Lightsail(_)
            | Self::Linode(_)
            | Self::OvhCloud(_)
            | Self::Scaleway(_)
            | Self::Vultr(_) => return Vec::new(),
        };
        vec![server]
    }
}

/// Whether `url` refers to the same server on every node, rather than to a loopback address or a
/// Unix socket.
fn is_remote_server(url: &str) -> bool {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let host = rest.split(['/', '?']).next().unwrap_or("");
    let host = host.rsplit('@').next().unwrap_or("");
    scheme != "unix" && !is_loopback_address(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovery_server_on_a_unix_socket_does_not_count_as_remote() {
        assert!(
            !is_remote_server("unix:///var/run/docker.sock")
                && is_remote_server("tcp://10.0.0.1:2375")
        );
    }
}
