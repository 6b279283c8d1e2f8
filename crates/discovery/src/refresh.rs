//! The refresh loop for services that are polled for all their targets. It keeps the last targets
//! when a request fails. Each mechanism has a file with its configuration and a pure function from
//! response to targets.
//!
//! Source: upstream `discovery/refresh/refresh.go`.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http_client::HttpConfig;
use http_client::api::{Api, ApiError};
use http_client::retry::Cause;
use prometheus_client::metrics::counter::Counter;

use crate::config::TargetGroup;
use crate::context::Context;
use crate::lookups::{LastResults, Lookups, Report};
use crate::{
    Sender, SourceHealth, aws, azure, consul, dns, docker, gce, hosting, nomad, openstack,
    registries,
};

/// A request may take the refresh interval, but at least this long: a short interval does not make
/// a service faster.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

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

    /// Fetches the current targets.
    fn fetch_targets<'a>(
        &'a self,
        api: &'a Api,
        lookups: &'a Lookups<'a>,
    ) -> BoxFuture<'a, Result<Vec<TargetGroup>, ApiError>> {
        match self {
            Self::Azure(kind) => kind.fetch_targets(api, lookups).boxed(),
            Self::Consul(kind) => kind.fetch_targets(api, lookups).boxed(),
            Self::DigitalOcean(kind) => kind.fetch_digitalocean_targets(api).boxed(),
            Self::Dns(kind) => kind.fetch_targets(lookups).boxed(),
            Self::Docker(kind) => kind.fetch_container_targets(api, lookups).boxed(),
            Self::DockerSwarm(kind) => kind.fetch_targets(api, lookups).boxed(),
            Self::Ec2(kind) => kind.fetch_targets(api, lookups).boxed(),
            Self::Eureka(kind) => kind.fetch_eureka_targets(api).boxed(),
            Self::Gce(kind) => kind.fetch_targets(api).boxed(),
            Self::Hetzner(kind) => kind.fetch_targets(api, lookups).boxed(),
            Self::Ionos(kind) => kind.fetch_ionos_targets(api).boxed(),
            Self::Kuma(kind) => kind.fetch_targets(api).boxed(),
            Self::Lightsail(kind) => kind.fetch_targets(api).boxed(),
            Self::Linode(kind) => kind.fetch_linode_targets(api, lookups).boxed(),
            Self::Marathon(kind) => kind.fetch_targets(api, lookups).boxed(),
            Self::Nomad(kind) => kind.fetch_targets(api, lookups).boxed(),
            Self::OpenStack(kind) => kind.fetch_targets(api, lookups).boxed(),
            Self::OvhCloud(kind) => kind.fetch_targets(api, lookups).boxed(),
            Self::PuppetDb(kind) => kind.fetch_puppetdb_targets(api).boxed(),
            Self::Scaleway(kind) => kind.fetch_targets(api, lookups).boxed(),
            Self::Triton(kind) => kind.fetch_targets(api).boxed(),
            Self::Uyuni(kind) => kind.fetch_targets(api).boxed(),
            Self::Vultr(kind) => kind.fetch_targets(api).boxed(),
        }
    }
}

/// A source that polls a discovery mechanism at its refresh interval.
pub(crate) struct RefreshedSource {
    config: Refreshed,
    api: Api,
    last_results: Arc<LastResults>,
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

        if matches!(config.kind, Kind::Gce(_) | Kind::OvhCloud(_)) {
            // These have no keys for a proxy. In Prometheus, their SDKs use Go's default transport,
            // which follows the environment.
            http.proxy.clone_from(&context.environment_proxy);
        }

        let timeout = refresh.max(MIN_REQUEST_TIMEOUT);
        Self {
            api: Api::new(&http, &context.client.connection, timeout).with_retries(),
            last_results: context.last_results(&config),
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
        let mut previous: Option<(Vec<TargetGroup>, Vec<_>)> = None;

        loop {
            ticks.tick().await;
            let (outcome, report) = self.refresh().await;
            self.log_and_count_failures(outcome.as_ref().err(), &report);

            // If lookups left the first list empty, the targets are unknown, which sending it would
            // conceal.
            let groups = outcome.ok().filter(|groups| {
                !groups.is_empty() || report.missing.is_empty() || previous.is_some()
            });
            if groups.is_none() || report.has_every_item_failed() {
                self.health.record_discovery_failure();
            } else {
                self.health.record_discovery_success();
            }

            let Some(groups) = groups else { continue };
            let current = (groups, report.missing);
            if previous.as_ref() != Some(&current) {
                sender
                    .send_partial_target_groups(current.0.clone(), current.1.clone())
                    .await;
                previous = Some(current);
            }
        }
    }

    async fn refresh(&self) -> (Result<Vec<TargetGroup>, ApiError>, Report) {
        let lookups = Lookups::new(&self.last_results, self.config.refresh);
        let outcome = self.config.kind.fetch_targets(&self.api, &lookups).await;
        if outcome
            .as_ref()
            .is_err_and(|error| matches!(error.cause(), Cause::Permanent))
        {
            // Corrected permissions or keys take effect with the next refresh.
            self.api.clear_credentials().await;
        }
        let report = lookups.finish(outcome.is_ok());
        (outcome, report)
    }

    fn log_and_count_failures(&self, error: Option<&ApiError>, report: &Report) {
        let mechanism = self.config.kind.name();
        let redact = |error: &ApiError| {
            http_client::Redactor::new(self.config.kind.server_urls(), &self.config.http)
                .redact_secrets(&error.to_string())
        };
        for (lookup, error) in &report.failures {
            self.failures.inc();
            let error = redact(error);
            tracing::error!(%mechanism, %lookup, %error, "unable to refresh target groups completely; keeping what is known of this part");
        }
        if let Some(error) = error {
            self.failures.inc();
            let error = redact(error);
            tracing::error!(%mechanism, %error, "unable to refresh target groups; keeping the known targets");
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
