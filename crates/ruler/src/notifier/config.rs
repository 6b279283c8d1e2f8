//! The `alerting` section of the configuration.

use std::time::Duration;

use discovery::Discovery;
use http_client::HttpConfig;
use model::relabel::Rule;

/// The `alerting` section, which configures the external Alertmanagers that receive alerts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AlertingSection {
    /// The `alert_relabel_configs` that apply to all alerts.
    pub relabel: Vec<Rule>,
    /// The Alertmanagers, grouped by their shared settings.
    pub sets: Vec<AlertmanagerSet>,
}

/// A set of Alertmanagers that share their discovery and HTTP settings.
#[derive(Clone, Debug, PartialEq)]
pub struct AlertmanagerSet {
    /// The HTTP client settings for connecting and authenticating to the Alertmanagers.
    pub http: HttpConfig,
    /// The URL scheme: `http` or `https`.
    pub scheme: String,
    /// The path prefix that precedes `/api/v2/alerts`.
    pub path_prefix: String,
    /// The timeout of one request to an Alertmanager.
    pub timeout: Duration,
    /// The relabelling rules for the discovered Alertmanagers.
    pub relabel: Vec<Rule>,
    /// The relabelling rules for the alerts that are sent to this set.
    pub alert_relabel: Vec<Rule>,
    /// The service discovery configurations that find the Alertmanagers.
    pub discovery: Vec<Discovery>,
}
