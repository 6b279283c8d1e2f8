//! The refresh loop for services that are polled for all their targets. It keeps the last targets
//! when a request fails. Each mechanism has a file with its configuration and a pure function from
//! response to targets.
//!
//! Source: upstream `discovery/refresh/refresh.go`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http_client::HttpConfig;
use http_client::api::{Api, ApiError};
use prometheus_client::metrics::counter::Counter;

use crate::config::TargetGroup;
use crate::context::Context;
use crate::{
    Sender, SourceHealth, aws, azure, consul, dns, docker, gce, hosting, nomad, openstack,
    registries,
};

/// The settings of a discovery mechanism that is polled for its targets.
#[derive(Clone, Debug, PartialEq)]
pub struct Refreshed {
    /// The discovery mechanism, with the settings that are specific to it.
    pub kind: Kind,
    /// The interval between two polls of the discovery service.
    pub refresh: Duration,
    /// The settings of the HTTP client that queries the discovery service.
    pub http: HttpConfig,
}

/// The discovery mechanisms that are polled, each with its settings.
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

/// An API filter that selects the items whose field `name` has one of `values`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    /// The name of the field to filter on.
    pub name: String,
    /// The field values that pass the filter.
    pub values: Vec<String>,
}

/// The targets that each request of a service discovery refresh found, keyed by Consul service or
/// DNS name. A request that fails keeps its last targets without affecting the others.
pub(crate) type TargetsByQuery = Vec<(String, Result<Vec<TargetGroup>, ApiError>)>;

impl Kind {
    /// Returns the name of the mechanism, as in `<name>_sd_configs`.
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

    /// Whether the mechanism adds credentials to its requests that are not part of the HTTP client
    /// settings.
    fn discovery_mechanism_adds_own_credentials(&self) -> bool {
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

    /// Fetches the current targets, with one result per Consul service or DNS name, and a single
    /// result for the other mechanisms.
    async fn fetch_discovered_target_groups(&self, api: &Api) -> Result<TargetsByQuery, ApiError> {
        let fetch: BoxFuture<'_, _> = match self {
            Self::Consul(kind) => return kind.fetch_targets_by_service(api).await,
            Self::Dns(kind) => return kind.fetch_targets_by_dns_name().await,
            Self::Azure(kind) => kind.fetch_targets(api).boxed(),
            Self::DigitalOcean(kind) => kind.fetch_digitalocean_targets(api).boxed(),
            Self::Docker(kind) => kind.fetch_container_targets(api).boxed(),
            Self::DockerSwarm(kind) => kind.fetch_targets(api).boxed(),
            Self::Ec2(kind) => kind.fetch_targets(api).boxed(),
            Self::Eureka(kind) => kind.fetch_eureka_targets(api).boxed(),
            Self::Gce(kind) => kind.fetch_targets(api).boxed(),
            Self::Hetzner(kind) => kind.fetch_targets(api).boxed(),
            Self::Ionos(kind) => kind.fetch_ionos_targets(api).boxed(),
            Self::Kuma(kind) => kind.fetch_targets(api).boxed(),
            Self::Lightsail(kind) => kind.fetch_targets(api).boxed(),
            Self::Linode(kind) => kind.fetch_linode_targets(api).boxed(),
            Self::Marathon(kind) => kind.fetch_targets(api).boxed(),
            Self::Nomad(kind) => kind.fetch_targets(api).boxed(),
            Self::OpenStack(kind) => kind.fetch_targets(api).boxed(),
            Self::OvhCloud(kind) => kind.fetch_targets(api).boxed(),
            Self::PuppetDb(kind) => kind.fetch_puppetdb_targets(api).boxed(),
            Self::Scaleway(kind) => kind.fetch_targets(api).boxed(),
            Self::Triton(kind) => kind.fetch_targets(api).boxed(),
            Self::Uyuni(kind) => kind.fetch_targets(api).boxed(),
            Self::Vultr(kind) => kind.fetch_targets(api).boxed(),
        };
        Ok(vec![(String::new(), Ok(fetch.await?))])
    }
}

/// A source that polls a discovery mechanism at its refresh interval.
pub(crate) struct RefreshedSource {
    config: Refreshed,
    api: Api,
    failures: Counter,
    pub(crate) health: SourceHealth,
}

impl RefreshedSource {
    pub(crate) fn new(config: &Refreshed, context: &Context) -> Self {
        let refresh = config.refresh.max(Duration::from_millis(100));
        let config = Refreshed {
            refresh,
            ..config.clone()
        };

        // Do not follow redirects if the discovery mechanism adds its own credentials, which could
        // otherwise leak to another server.
        let follow_redirects =
            config.http.follow_redirects && !config.kind.discovery_mechanism_adds_own_credentials();
        let mut http = HttpConfig {
            follow_redirects,
            ..config.http.clone()
        };
        if matches!(
            config.kind,
            Kind::Azure(_) | Kind::Ec2(_) | Kind::Lightsail(_)
        ) {
            // These discovery mechanisms set `Authorization` themselves, so the credentials in the
            // HTTP client settings are dropped. The configuration reports them as having no effect.
            http.auth = http_client::Auth::None;
        }

        Self {
            api: Api::new(&http, &context.client.connection, refresh),
            failures: context.refresh_failures(config.kind.name()),
            config,
            health: SourceHealth::default(),
        }
    }

    /// Polls the mechanism and sends the targets whenever they differ from the previous result.
    /// Runs until it is cancelled.
    pub(crate) async fn poll_discovery_and_send_changed_targets(self, sender: &Sender) {
        let mut ticks = tokio::time::interval(self.config.refresh);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut previous: Option<BTreeMap<String, Vec<TargetGroup>>> = None;
        let mut previous_missing = 0;

        loop {
            ticks.tick().await;
            let results = match self
                .config
                .kind
                .fetch_discovered_target_groups(&self.api)
                .await
            {
                Ok(results) => results,
                Err(error) => {
                    self.health.record_discovery_failure();
                    self.report_discovery_failure_and_clear_cached_credentials(&error)
                        .await;
                    continue;
                }
            };
            let queries = results.len();
            let has_failed = queries > 0 && results.iter().all(|(_, outcome)| outcome.is_err());

            let mut current = BTreeMap::new();
            for (name, outcome) in results {
                match outcome {
                    Ok(groups) => {
                        current.insert(name, groups);
                    }
                    Err(error) => {
                        self.report_discovery_failure_and_clear_cached_credentials(&error)
                            .await;
                        let last = previous.as_ref().and_then(|previous| previous.get(&name));
                        current.extend(last.map(|groups| (name, groups.clone())));
                    }
                }
            }

            if !has_failed {
                self.health.record_discovery_success();
            } else {
                self.health.record_discovery_failure();
                if previous.is_none() {
                    // The targets are unknown, which an empty list would conceal.
                    continue;
                }
            }

            let missing = queries - current.len();
            if previous.as_ref() != Some(&current) || missing != previous_missing {
                sender
                    .send_partial_target_groups(
                        current.values().flatten().cloned().collect(),
                        missing,
                    )
                    .await;
                previous_missing = missing;
                previous = Some(current);
            }
        }
    }

    async fn report_discovery_failure_and_clear_cached_credentials(&self, error: &ApiError) {
        self.api.clear_credentials().await;
        let mechanism = self.config.kind.name();
        self.failures.inc();
        let error = http_client::Redactor::new(self.config.kind.server_urls(), &self.config.http)
            .redact_secrets(&error.to_string());
        tracing::error!(%mechanism, %error, "unable to refresh target groups; keeping the known targets");
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU16, Ordering};

    use testkit::mock_http::{MockServer, http_200_response};
    use tokio::sync::mpsc;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Source;
    use crate::config::Discovery;
    use crate::context::test_connection_context;
    use crate::meta_labels::format_target_groups;

    /// Starts a mock server that serves `pages`, keyed by path and query, and responds with 404
    /// otherwise.
    pub(crate) async fn start_mock_service(
        pages: &'static [(&'static str, &'static str)],
    ) -> MockServer {
        MockServer::start(|request| {
            let page = pages.iter().find(|(path, _)| *path == request.uri);
            let mut page = http_200_response("application/json", page.map_or("", |(_, body)| body));
            if !pages.iter().any(|(path, _)| *path == request.uri) {
                *page.status_mut() = http::StatusCode::NOT_FOUND;
            }
            page
        })
        .await
    }

    /// Runs one refresh of `kind`. Returns one line per target with its labels, or the error
    /// message.
    pub(crate) async fn discover_and_format_targets(kind: Kind) -> String {
        let api = Api::new(
            &HttpConfig::default(),
            &test_connection_context(),
            Duration::from_secs(20),
        );
        match kind.fetch_discovered_target_groups(&api).await {
            Err(error) => error.to_string(),
            Ok(results) => results
                .into_iter()
                .map(|(_, outcome)| {
                    outcome.map_or_else(
                        |error| format!("{error}\n"),
                        |groups| format_target_groups(&groups),
                    )
                })
                .collect(),
        }
    }

    #[tokio::test]
    async fn service_discovery_keeps_the_last_targets_on_error_responses() {
        let status = Arc::new(AtomicU16::new(200));
        let server_status = Arc::clone(&status);
        let server = MockServer::start(move |_| {
            let mut response = http_200_response(
                "application/json",
                r#"[{"ID": "1", "Names": ["/a"], "HostConfig": {"NetworkMode": "host"}}]"#,
            );
            *response.status_mut() =
                http::StatusCode::from_u16(server_status.load(Ordering::SeqCst)).unwrap();
            response
        })
        .await;

        let docker = docker::Docker {
            host: http_client::Secret::new(server.url("")),
            ..docker::Docker::default()
        };
        let refresh = Duration::from_millis(100);
        let config = Refreshed {
            kind: Kind::Docker(docker),
            refresh,
            http: HttpConfig::default(),
        };
        let context = Context::for_tests();
        let source = Source::new(&Discovery::Refreshed(Box::new(config)), &context);
        let (sender, mut updates) = mpsc::channel(1);
        let stop = CancellationToken::new();
        let running = tokio::spawn(source.run_service_discovery(0, sender, stop.clone()));
        assert_eq!(
            updates.recv().await.unwrap().groups.len(),
            0,
            "a container without a network is none"
        );

        let failures = || context.refresh_failures("docker").get();
        for error_status in [429, 500, 503] {
            status.store(error_status, Ordering::SeqCst);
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
