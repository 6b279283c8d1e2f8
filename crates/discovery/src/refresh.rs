//! The refresh loop for services that are polled for all their targets. It keeps the last targets when a request fails. Each
//! mechanism has a file with its configuration and a pure function from response to targets.
//!
//! Source: upstream `discovery/refresh/refresh.go`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http_client::HttpConfig;
use http_client::api::{Api, ApiError};

use crate::config::TargetGroup;
use crate::context::Context;
use crate::metrics::MechanismLabel;
use crate::{
    Sender, SourceHealth, aws, azure, consul, dns, docker, gce, hosting, nomad, openstack, registries,
};

/// A service that is asked for its targets.
#[derive(Clone, Debug, PartialEq)]
pub struct Refreshed {
    /// Which kind, and where.
    pub kind: Kind,
    /// Asked this often.
    pub refresh: Duration,
    /// How to ask.
    pub http: HttpConfig,
}

/// The kinds.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each is described where it is defined")]
pub enum Kind {
    Azure(azure::Azure),
    Consul(consul::Consul),
    DigitalOcean(hosting::digitalocean::DigitalOcean),
    Dns(dns::Dns),
    Docker(docker::Docker),
    DockerSwarm(docker::swarm::DockerSwarm),
    Ec2(aws::ec2::Ec2),
    Eureka(registries::eureka::Eureka),
    Gce(gce::Gce),
    Hetzner(hosting::hetzner::Hetzner),
    Ionos(hosting::ionos::Ionos),
    Kuma(registries::kuma::Kuma),
    Lightsail(aws::lightsail::Lightsail),
    Linode(hosting::linode::Linode),
    Marathon(registries::marathon::Marathon),
    Nomad(nomad::Nomad),
    OpenStack(openstack::OpenStack),
    OvhCloud(hosting::ovhcloud::OvhCloud),
    PuppetDb(registries::puppetdb::PuppetDb),
    Scaleway(hosting::scaleway::Scaleway),
    Triton(registries::triton::Triton),
    Uyuni(registries::uyuni::Uyuni),
    Vultr(hosting::vultr::Vultr),
}

/// Restricts a list: only what has one of the values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    /// What is compared.
    pub name: String,
    /// The values.
    pub values: Vec<String>,
}

/// Targets by what they were asked for with: a part that fails keeps its last targets, the others go on.
pub(crate) type Parts = Vec<(String, Result<Vec<TargetGroup>, ApiError>)>;

impl Kind {
    /// Its name in configurations: `<name>_sd_configs`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Azure(_) => "azure",
            Self::Consul(_) => "consul",
            Self::DigitalOcean(_) => "digitalocean",
            Self::Dns(_) => "dns",
            Self::Docker(_) => "docker",
            Self::DockerSwarm(_) => "dockerswarm",
            Self::Ec2(_) => "ec2",
            Self::Eureka(_) => "eureka",
            Self::Gce(_) => "gce",
            Self::Hetzner(_) => "hetzner",
            Self::Ionos(_) => "ionos",
            Self::Kuma(_) => "kuma",
            Self::Lightsail(_) => "lightsail",
            Self::Linode(_) => "linode",
            Self::Marathon(_) => "marathon",
            Self::Nomad(_) => "nomad",
            Self::OpenStack(_) => "openstack",
            Self::OvhCloud(_) => "ovhcloud",
            Self::PuppetDb(_) => "puppetdb",
            Self::Scaleway(_) => "scaleway",
            Self::Triton(_) => "triton",
            Self::Uyuni(_) => "uyuni",
            Self::Vultr(_) => "vultr",
        }
    }

    /// Whether its requests have credentials that are not in the configuration of the client.
    fn signs(&self) -> bool {
        matches!(
            self,
            Self::Azure(_)
                | Self::Ec2(_)
                | Self::Gce(_)
                | Self::Lightsail(_)
                | Self::Marathon(_)
                | Self::OpenStack(_)
                | Self::OvhCloud(_)
                | Self::Uyuni(_)
        )
    }

    /// All targets as they are now.
    async fn parts(&self, api: &Api) -> Result<Parts, ApiError> {
        let whole: BoxFuture<'_, _> = match self {
            Self::Consul(kind) => return kind.parts(api).await,
            Self::Dns(kind) => return kind.parts().await,
            Self::Azure(kind) => kind.targets(api).boxed(),
            Self::DigitalOcean(kind) => kind.targets(api).boxed(),
            Self::Docker(kind) => kind.targets(api).boxed(),
            Self::DockerSwarm(kind) => kind.targets(api).boxed(),
            Self::Ec2(kind) => kind.targets(api).boxed(),
            Self::Eureka(kind) => kind.targets(api).boxed(),
            Self::Gce(kind) => kind.targets(api).boxed(),
            Self::Hetzner(kind) => kind.targets(api).boxed(),
            Self::Ionos(kind) => kind.targets(api).boxed(),
            Self::Kuma(kind) => kind.targets(api).boxed(),
            Self::Lightsail(kind) => kind.targets(api).boxed(),
            Self::Linode(kind) => kind.targets(api).boxed(),
            Self::Marathon(kind) => kind.targets(api).boxed(),
            Self::Nomad(kind) => kind.targets(api).boxed(),
            Self::OpenStack(kind) => kind.targets(api).boxed(),
            Self::OvhCloud(kind) => kind.targets(api).boxed(),
            Self::PuppetDb(kind) => kind.targets(api).boxed(),
            Self::Scaleway(kind) => kind.targets(api).boxed(),
            Self::Triton(kind) => kind.targets(api).boxed(),
            Self::Uyuni(kind) => kind.targets(api).boxed(),
            Self::Vultr(kind) => kind.targets(api).boxed(),
        };
        Ok(vec![(String::new(), Ok(whole.await?))])
    }
}

/// A service that is being asked.
pub(crate) struct RefreshedSource {
    config: Refreshed,
    api: Api,
    context: Context,
    pub(crate) condition: SourceHealth,
}

impl RefreshedSource {
    pub(crate) fn new(config: &Refreshed, context: &Context) -> Self {
        let refresh = config.refresh.max(Duration::from_millis(100));
        let config = Refreshed { refresh, ..config.clone() };
        // Credentials that a kind makes itself must not go elsewhere.
        let follow_redirects = config.http.follow_redirects && !config.kind.signs();
        let mut http = HttpConfig { follow_redirects, ..config.http.clone() };
        if matches!(config.kind, Kind::Azure(_) | Kind::Ec2(_) | Kind::Lightsail(_)) {
            // These set `Authorization` themselves. The configuration lists the client's credentials as inactive.
            http.auth = http_client::Auth::None;
        }
        Self {
            api: Api::new(&http, &context.client.common, refresh),
            config,
            context: context.clone(),
            condition: SourceHealth::default(),
        }
    }

    /// Sends the targets after each answer that differs from the one before; never ends.
    pub(crate) async fn run(self, sender: &Sender) {
        let mut ticks = tokio::time::interval(self.config.refresh);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut known: Option<BTreeMap<String, Vec<TargetGroup>>> = None;
        loop {
            ticks.tick().await;
            let parts = match self.config.kind.parts(&self.api).await {
                Ok(parts) => parts,
                Err(error) => {
                    self.condition.bad();
                    self.failed(&error).await;
                    continue;
                }
            };
            self.condition.good();
            let mut new = BTreeMap::new();
            for (name, outcome) in parts {
                match outcome {
                    Ok(groups) => {
                        new.insert(name, groups);
                    }
                    Err(error) => {
                        self.failed(&error).await;
                        let last = known.as_ref().and_then(|known| known.get(&name));
                        new.extend(last.map(|groups| (name, groups.clone())));
                    }
                }
            }
            if known.as_ref() != Some(&new) {
                sender.send(new.values().flatten().cloned().collect()).await;
                known = Some(new);
            }
        }
    }

    async fn failed(&self, error: &ApiError) {
        self.api.forget().await;
        let mechanism = self.config.kind.name();
        self.context.metrics.refresh_failures.get_or_create(&MechanismLabel { mechanism }).inc();
        let error = http_client::Redactor::new(self.config.kind.servers(), &self.config.http)
            .redact(&error.to_string());
        tracing::error!(%mechanism, %error, "unable to refresh target groups; keeping the known targets");
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU16, Ordering};

    use http_client::test_server::{Server, answer, common};
    use tokio::sync::mpsc;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Source;
    use crate::config::Discovery;
    use crate::meta_labels::shown;

    /// A service that knows these paths (with their queries) and answers others with 404.
    pub(crate) async fn service(pages: &'static [(&'static str, &'static str)]) -> Server {
        Server::start(|asked| {
            let page = pages.iter().find(|(path, _)| *path == asked.uri);
            let mut page = answer("application/json", page.map_or("", |(_, body)| body));
            if !pages.iter().any(|(path, _)| *path == asked.uri) {
                *page.status_mut() = http::StatusCode::NOT_FOUND;
            }
            page
        })
        .await
    }

    /// What a kind finds: a target a line with its labels, or the error.
    pub(crate) async fn found(kind: Kind) -> String {
        let api = Api::new(&HttpConfig::default(), &common(), Duration::from_secs(20));
        match kind.parts(&api).await {
            Err(error) => error.to_string(),
            Ok(parts) => parts
                .into_iter()
                .map(|(_, outcome)| {
                    outcome.map_or_else(|error| format!("{error}\n"), |groups| shown(&groups))
                })
                .collect(),
        }
    }

    #[tokio::test]
    async fn the_last_good_targets_stay_whatever_a_service_answers() {
        let status = Arc::new(AtomicU16::new(200));
        let now = Arc::clone(&status);
        let server = Server::start(move |_| {
            let mut reply = answer(
                "application/json",
                r#"[{"ID": "1", "Names": ["/a"], "HostConfig": {"NetworkMode": "host"}}]"#,
            );
            *reply.status_mut() = http::StatusCode::from_u16(now.load(Ordering::SeqCst)).unwrap();
            reply
        })
        .await;
        let docker =
            docker::Docker { host: http_client::Secret::new(server.url("")), ..docker::Docker::default() };
        let refresh = Duration::from_millis(100);
        let config = Refreshed { kind: Kind::Docker(docker), refresh, http: HttpConfig::default() };
        let context = Context::for_tests();
        let source = Source::new(&Discovery::Refreshed(Box::new(config)), &context);
        let ((sender, mut updates), stop) = (mpsc::channel(1), CancellationToken::new());
        let running = tokio::spawn(source.run(0, sender, stop.clone()));
        assert_eq!(updates.recv().await.unwrap().groups.len(), 0, "a container without a network is none");
        let label = MechanismLabel { mechanism: "docker" };
        let failures = || context.metrics.refresh_failures.get_or_create(&label).get();
        for bad in [429, 500, 503] {
            status.store(bad, Ordering::SeqCst);
            let before = failures();
            while failures() < before + 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        assert!(updates.try_recv().is_err());
        stop.cancel();
        running.await.unwrap();
    }
}
