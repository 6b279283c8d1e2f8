//! Which sources tell every node the same, and cost something to ask: one node asks these for all.

use super::kubernetes::Access;
use super::refresh::Kind;
use crate::config::{Discovery, JobConfig};
use crate::target::is_loopback_address;

impl JobConfig {
    /// Whether one node can find the targets for all. Where there are files too, each node reads its own.
    pub(crate) fn is_found_once(&self) -> bool {
        let is_static = |source: &&Discovery| matches!(source, Discovery::Static(_));
        let mut others = self.discovery.iter().filter(|source| !is_static(source)).peekable();
        others.peek().is_some() && others.all(Discovery::is_common)
    }
}

impl Discovery {
    /// Whom it asks, as far as the configuration names servers.
    pub(crate) fn servers(&self) -> Vec<&str> {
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

    fn is_common(&self) -> bool {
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
    pub(super) fn servers(&self) -> Vec<&str> {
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
    use std::time::Duration;

    use super::*;
    use crate::{HttpConfig, Secret};

    #[test]
    fn one_node_asks_what_answers_all_alike() {
        let http = |url: &str| Discovery::Http {
            url: Secret::new(url),
            refresh: Duration::from_secs(1),
            http: Box::new(HttpConfig::default()),
        };
        let (fixed, file) = (
            Discovery::Static(Vec::new()),
            Discovery::File { patterns: Vec::new(), refresh: Duration::from_secs(1) },
        );
        let there = http("https://u:p@sd.example.org:80/targets?a=b");
        for (sources, is_once) in [
            (vec![], false),
            (vec![fixed.clone()], false),
            (vec![file.clone()], false),
            (vec![there.clone()], true),
            (vec![fixed.clone(), there.clone()], true),
            (vec![there.clone(), file], false),
            (vec![there, http("http://localhost:8080/")], false),
            (vec![http("http://u:p@127.0.0.1/x")], false),
        ] {
            let mut job = JobConfig::new("j");
            job.discovery = sources;
            assert_eq!(job.is_found_once(), is_once, "{:?}", job.discovery);
        }
        assert!(!is_elsewhere("unix:///var/run/docker.sock") && is_elsewhere("tcp://10.0.0.1:2375"));
    }
}
