//! The sources of targets that a configuration can name, and the target groups that they produce.

use std::time::Duration;

use http_client::{HttpConfig, Secret};

use crate::kubernetes::{Access, Kubernetes};
use crate::labels::GroupLabels;
use crate::refresh::Refreshed;

/// The configuration of one source of scrape targets.
#[derive(Clone, Debug, PartialEq)]
pub enum Discovery {
    /// Targets listed in the configuration.
    Static(Vec<TargetGroup>),
    /// Files with target groups, in JSON or YAML depending on the file extension.
    File {
        /// File paths; the last component may contain `*` and `?`.
        patterns: Vec<String>,
        /// The interval at which all files are read again. Changes are detected within seconds
        /// regardless.
        refresh: Duration,
    },
    /// An HTTP server that returns target groups as JSON.
    Http {
        /// The URL of the server, which may contain a user and a password.
        url: Secret,
        /// The interval at which the HTTP server is polled.
        refresh: Duration,
        /// The settings of the HTTP client that polls the server.
        http: Box<HttpConfig>,
    },
    /// Targets discovered by watching a Kubernetes cluster.
    Kubernetes(Box<Kubernetes>),
    /// A service that is polled for all its targets at each refresh interval.
    Refreshed(Box<Refreshed>),
}

impl Discovery {
    /// Returns the HTTP client settings of this service discovery mechanism, if its configuration
    /// has any.
    pub fn http_config(&self) -> Option<&HttpConfig> {
        match self {
            Self::Static(_) | Self::File { .. } => None,
            Self::Http { http, .. } => Some(http),
            Self::Kubernetes(cluster) => match &cluster.access {
                Access::Server { http, .. } => Some(http),
                Access::InCluster { .. } | Access::KubeConfig(_) => None,
            },
            Self::Refreshed(service) => Some(&service.http),
        }
    }
}

/// A group of scrape targets that share a set of labels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetGroup {
    /// The target addresses, which become the `__address__` label.
    pub targets: Vec<String>,
    /// The labels shared by all targets of the group.
    pub labels: GroupLabels,
    /// The origin of the group, for use in messages.
    pub source: String,
}
