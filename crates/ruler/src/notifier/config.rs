//! The `alerting` section of the configuration.

use std::time::Duration;

use discovery::Discovery;
use http_client::HttpConfig;
use model::relabel::Rule;

/// Who is told of alerts outside: the section `alerting`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AlertingSection {
    /// Rules for all alerts.
    pub relabel: Vec<Rule>,
    /// Alertmanagers, by what they have in common.
    pub sets: Vec<AlertmanagerSet>,
}

/// Alertmanagers that are found and reached in the same way.
#[derive(Clone, Debug, PartialEq)]
pub struct AlertmanagerSet {
    /// How to connect and authenticate.
    pub http: HttpConfig,
    /// `http` or `https`.
    pub scheme: String,
    /// Before `/api/v2/alerts`.
    pub path_prefix: String,
    /// How long a request may take.
    pub timeout: Duration,
    /// Rules for alertmanagers.
    pub relabel: Vec<Rule>,
    /// Rules for what they are told.
    pub alert_relabel: Vec<Rule>,
    /// Where they are.
    pub discovery: Vec<Discovery>,
}
