//! Runs a discovery source as a task that sends its target groups whenever they change.

use http_client::{ClientError, HttpClient};
use model::Labels;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::config::{Discovery, TargetGroup};
use crate::context::Context;
use crate::source_health::SourceHealth;
use crate::{file, http, kubernetes, refresh};

/// The current target groups of one discovery source of a scrape job.
#[derive(Debug)]
pub struct Update {
    /// The index of the discovery source within its scrape job.
    pub source: usize,
    /// The complete list of the discovery source's target groups.
    pub groups: Vec<TargetGroup>,
    /// The parts of the source that have no result: file patterns without a file, and files, DNS
    /// names, services or servers that were never read. Another node may have their targets.
    pub missing_parts: Vec<MissingPart>,
}

/// A part of a discovery source that has no result.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MissingPart {
    /// The discovered label that the part's targets have, and its value, if they are known.
    pub label: Option<(&'static str, String)>,
}

impl MissingPart {
    /// Whether a target with these `discovered` labels belongs to this part.
    pub fn has_target(&self, discovered: &Labels) -> bool {
        (self.label.as_ref())
            .is_some_and(|(name, value)| discovered.get(name).unwrap_or_default() == value)
    }
}

/// A discovery source with its clients, ready to run.
pub struct Source(Kind);

enum Kind {
    Static(Vec<TargetGroup>),
    File(file::FileSource),
    Http(Box<http::HttpSource>),
    Kubernetes(Box<kubernetes::KubernetesSource>),
    Refreshed(Box<refresh::RefreshedSource>),
}

impl Source {
    /// Creates the discovery source that `config` describes, with the clients that it needs.
    pub fn new(config: &Discovery, context: &Context) -> Self {
        Self(match config {
            Discovery::Static(groups) => Kind::Static(groups.clone()),
            Discovery::File { patterns, refresh } => {
                let errors = context.metrics.file_errors.clone();
                Kind::File(file::FileSource::new(patterns.clone(), *refresh, errors))
            }
            Discovery::Http { url, refresh, http } => Kind::Http(Box::new(http::HttpSource::new(
                url,
                *refresh,
                HttpClient::new(http, &context.client),
                [
                    context.metrics.http_failures.clone(),
                    context.refresh_failures(http::MECHANISM),
                ],
            ))),
            Discovery::Kubernetes(config) => {
                Kind::Kubernetes(Box::new(kubernetes::KubernetesSource::new(config, context)))
            }
            Discovery::Refreshed(config) => {
                Kind::Refreshed(Box::new(refresh::RefreshedSource::new(config, context)))
            }
        })
    }

    /// Checks that the source's HTTP client settings, and the files that they name, are usable.
    /// Reads those files.
    pub fn check_client_config(&self) -> Result<(), ClientError> {
        if let Kind::Http(http) = &self.0 {
            http.check_client_config()
        } else {
            Ok(())
        }
    }

    /// Returns a handle to the health status of this discovery source.
    pub fn health(&self) -> SourceHealth {
        match &self.0 {
            Kind::Static(_) | Kind::File(_) => SourceHealth::default(),
            Kind::Http(http) => http.health.clone(),
            Kind::Kubernetes(cluster) => cluster.health.clone(),
            Kind::Refreshed(service) => service.health.clone(),
        }
    }

    /// Runs the discovery source and sends its target groups, tagged with the index `source`, until
    /// `stop` is cancelled.
    pub async fn run_service_discovery(
        self,
        source: usize,
        updates: mpsc::Sender<Update>,
        stop: CancellationToken,
    ) {
        let sender = Sender { source, updates };
        let work = async {
            match self.0 {
                Kind::Static(groups) => sender.send_target_groups(groups).await,
                Kind::File(file) => file.run(&sender).await,
                Kind::Http(http) => http.run(&sender).await,
                Kind::Kubernetes(cluster) => cluster.watch_and_send_targets(&sender).await,
                Kind::Refreshed(service) => {
                    service
                        .poll_discovery_and_send_changed_targets(&sender)
                        .await
                }
            }
        };

        tokio::select! {
            () = work => {}
            () = stop.cancelled() => {}
        }
    }
}

/// Sends the target groups of one discovery source, tagged with the index of the source.
pub(crate) struct Sender {
    source: usize,
    updates: mpsc::Sender<Update>,
}

impl Sender {
    pub(crate) async fn send_target_groups(&self, groups: Vec<TargetGroup>) {
        self.send_partial_target_groups(groups, Vec::new()).await;
    }

    pub(crate) async fn send_partial_target_groups(
        &self,
        groups: Vec<TargetGroup>,
        missing_parts: Vec<MissingPart>,
    ) {
        // A send error is ignored: the channel closes only when the scrape job has been stopped.
        let _ = self
            .updates
            .send(Update {
                source: self.source,
                groups,
                missing_parts,
            })
            .await;
    }
}
