//! Identifies sources that return the same targets to every node and are costly to query. One node queries these for all.

use crate::address::is_loopback_address;
use crate::config::Discovery;
use crate::kubernetes::Access;
use crate::refresh::Kind;

impl Discovery {
    /// Whom it asks, as far as the configuration names servers.
    pub fn servers(&self) -> Vec<&str> {
        match self {
            Self::Static(_) | Self::File { .. } => Vec::new(),
            Self::Http { url, .. } => vec![url.expose()],
            Self::Kubernetes(cluster) => match &cluster.access {
                Access::Server { url, .. } => vec![url.expose()],
                Access::InCluster { .. } | Access::KubeConfig(_) => Vec::new(),
            },
            Self::Refreshed(service) => service.kind.servers(),
        }
    }

    /// Whether every node gets the same targets from it, so that one node can query it for all.
    pub fn is_common(&self) -> bool {
        let is_alike = match self {
            Self::Static(_) | Self::File { .. } => false,
            Self::Http { .. } | Self::Kubernetes(_) => true,
            Self::Refreshed(service) => match &service.kind {
                // A question costs next to nothing, and resolvers may differ.
                Kind::Dns(_) => false,
                // Without a region it is that of the machine.
                Kind::Ec2(kind) => !kind.account.region.is_empty(),
                Kind::Lightsail(kind) => !kind.account.region.is_empty(),
                _ => true,
            },
        };
        is_alike && self.servers().into_iter().all(is_elsewhere)
    }
}

impl Kind {
    pub(crate) fn servers(&self) -> Vec<&str> {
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

/// Whether `url` is the same server for every node, and not one on a node's own loopback or socket.
fn is_elsewhere(url: &str) -> bool {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let host = rest.split(['/', '?']).next().unwrap_or("");
    let host = host.rsplit('@').next().unwrap_or("");
    scheme != "unix" && !is_loopback_address(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unix_socket_is_local_to_each_node() {
        assert!(!is_elsewhere("unix:///var/run/docker.sock") && is_elsewhere("tcp://10.0.0.1:2375"));
    }
}
