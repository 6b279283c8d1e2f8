//! The sources of targets that a configuration can name, and the target groups that they produce.

use std::time::Duration;

use http_client::{HttpConfig, Secret};

use crate::kubernetes::{Access, Kubernetes};
use crate::labels::GroupLabels;
use crate::refresh::Refreshed;

/// Where targets come from.
#[derive(Clone, Debug, PartialEq)]
pub enum Discovery {
    /// The configuration itself.
    Static(Vec<TargetGroup>),
    /// Files with target groups, JSON or YAML by their ending.
    File {
        /// Paths; `*` and `?` may stand in the last part.
        patterns: Vec<String>,
        /// Read again at least this often; changes are noticed within seconds.
        refresh: Duration,
    },
    /// An HTTP server that gives target groups as JSON.
    Http {
        /// Its URL, which may hold a user and a password.
        url: Secret,
        /// Asked this often.
        refresh: Duration,
        /// How to ask.
        http: Box<HttpConfig>,
    },
    /// A Kubernetes cluster.
    Kubernetes(Box<Kubernetes>),
    /// A service that is asked for all its targets after each interval.
    Refreshed(Box<Refreshed>),
}

impl Discovery {
    /// How a server is asked, where there is one that the configuration names.
    pub fn http(&self) -> Option<&HttpConfig> {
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

/// Targets with labels in common.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetGroup {
    /// Values of `__address__`.
    pub targets: Vec<String>,
    /// Labels of all of them.
    pub labels: GroupLabels,
    /// Where the group comes from, for messages.
    pub source: String,
}
