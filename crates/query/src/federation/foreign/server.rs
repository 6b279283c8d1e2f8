//! One server of a third-party store, and its configuration as reported by its status API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use model::time::{format_duration, parse_duration};
use model::{Code, Failure, Labels, TenantId};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::json::Envelope;
use crate::federation::external_labels::ExternalLabels;
use crate::federation::identity::RegionIdentity;
use crate::federation::link::{Link, RegionRequest};
use crate::{StoreKind, StorePushdown};

/// How long a server's configuration ([`Profile`]) is cached.
const PROFILE_MAX_AGE: Duration = Duration::from_secs(10);
/// How long a status request for a region waits for the configuration of one of its servers.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The label that names an HA replica in Thanos's documentation. Scrape targets also expose labels
/// of this name, so it counts as a replica label only when it is an external label of a Prometheus
/// HA pair.
const THANOS_REPLICA_LABEL: &str = "replica";

/// One replica of a Prometheus HA pair, or all endpoints of any other third-party store.
pub(super) struct Server {
    pub(super) link: Arc<Link>,
    /// The index of the server in its store.
    position: usize,
    /// The identity of the server's region.
    identity: Arc<RegionIdentity>,
    /// The server's cached configuration, and the time at which it was read.
    profile: Mutex<Option<(Instant, Arc<Profile>)>>,
    /// Whether the server evaluates PromQL as Prometheus 3 does, and the time at which that was
    /// checked.
    pub(super) is_compatible: Mutex<Option<(Instant, bool)>>,
    /// Whether the last read skipped this server, because it took much longer than another replica.
    pub(super) is_lagging: AtomicBool,
}

/// The parts of a server's configuration that affect how it is read.
pub(super) struct Profile {
    /// The external labels that are added to the server's series.
    pub(super) external: ExternalLabels,
    /// The external labels that identify the replica. Prometheus adds them only to remote read
    /// responses, from which they are removed again.
    pub(super) replica: Labels,
    /// The names of labels that identify a replica, and are removed from series whatever their
    /// value.
    pub(super) replica_label_names: Vec<String>,
    /// Whether the server itself reads from remote stores.
    pub(super) has_remote_read: bool,
    /// Whether the server has a `remote_read` entry with `filter_external_labels` disabled, whose
    /// series therefore keep their replica label.
    pub(super) has_unfiltered_remote_read: bool,
}

impl Profile {
    fn without_external_or_replica_labels() -> Self {
        Self {
            external: ExternalLabels::empty(),
            replica: Labels::empty(),
            replica_label_names: Vec::new(),
            has_remote_read: false,
            has_unfiltered_remote_read: false,
        }
    }

    /// Returns `labels` without the replica labels that [`Self::replica_label_names`] lists.
    pub(super) fn without_replica_labels(&self, labels: &Labels) -> Labels {
        labels.filter_labels_by_name(|name| {
            self.replica_label_names
                .iter()
                .all(|replica| replica != name)
        })
    }
}

#[derive(Deserialize)]
struct Configuration {
    yaml: String,
}

/// The start time (in nanoseconds) and working directory, which together identify a Prometheus
/// process.
#[derive(Deserialize)]
struct RuntimeInfo {
    #[serde(rename = "startTime")]
    start_time: String,
    #[serde(rename = "CWD")]
    directory: String,
}

impl Server {
    pub(super) fn new(link: Arc<Link>, position: usize, identity: &Arc<RegionIdentity>) -> Self {
        Self {
            link,
            position,
            identity: Arc::clone(identity),
            profile: Mutex::default(),
            is_compatible: Mutex::default(),
            is_lagging: AtomicBool::new(false),
        }
    }

    pub(super) fn redacted_url(&self) -> String {
        self.identity.redacted_url(self.position)
    }

    /// Returns the server's configuration ([`Profile`]), fetching it again if the cached one has
    /// expired. Fails if the server does not respond.
    pub(super) async fn get_or_fetch_server_config(
        &self,
        tenant: &TenantId,
    ) -> Result<Arc<Profile>, Failure> {
        let cached = self.profile.lock().clone();
        let previous = match cached {
            Some((read_at, profile)) if read_at.elapsed() < PROFILE_MAX_AGE => return Ok(profile),
            cached => cached.map(|(_, profile)| profile),
        };

        let profile = match self.link.config.kind {
            StoreKind::Prometheus => self.fetch_prometheus_config(tenant).await?,
            StoreKind::Thanos => self.fetch_thanos_config(tenant).await?,
            _ => Some(Profile::without_external_or_replica_labels()),
        };

        // A server that is starting returns errors. The previous profile is kept meanwhile, so that
        // its series keep their labels.
        let Some(profile) = profile.map(Arc::new).or(previous) else {
            return Ok(Arc::new(self.fallback_server_config()));
        };
        *self.profile.lock() = Some((Instant::now(), Arc::clone(&profile)));
        Ok(profile)
    }

    /// Returns the default configuration profile for a server that does not expose its
    /// configuration.
    fn fallback_server_config(&self) -> Profile {
        if self.link.config.kind != StoreKind::Prometheus {
            return Profile::without_external_or_replica_labels();
        }
        let config = self.identity.config();
        let replica_names = config
            .ha
            .replica_labels()
            .filter(|_| config.is_prometheus_ha_pair())
            .map(str::to_owned);
        Profile {
            external: ExternalLabels(None),
            replica_label_names: replica_names.collect(),
            ..Profile::without_external_or_replica_labels()
        }
    }

    /// Fetches the configuration profile of a Prometheus from its status API. Returns `None` on a
    /// transient error.
    async fn fetch_prometheus_config(&self, tenant: &TenantId) -> Result<Option<Profile>, Failure> {
        let yaml = match self
            .fetch_from_status_api::<Configuration>(tenant, "/api/v1/status/config")
            .await?
        {
            StatusResponse::Available(configuration) => configuration.yaml,
            StatusResponse::Hidden => return Ok(Some(self.fallback_server_config())),
            StatusResponse::Failing => return Ok(None),
        };
        let ExternalLabels(Some(external)) = ExternalLabels::from_config(&yaml) else {
            return Ok(Some(self.fallback_server_config()));
        };

        let visible = external.filter_labels_by_name(|name| !self.is_replica_label(name));
        let process = match self
            .fetch_from_status_api::<RuntimeInfo>(tenant, "/api/v1/status/runtimeinfo")
            .await?
        {
            StatusResponse::Available(info) => {
                Some(format!("{} {}", info.start_time, info.directory))
            }
            StatusResponse::Hidden | StatusResponse::Failing => None,
        };
        self.identity
            .record_prometheus_identity(self.position, visible.clone(), process);

        Ok(Some(Profile {
            external: ExternalLabels(Some(visible)),
            replica: external.filter_labels_by_name(|name| self.is_replica_label(name)),
            replica_label_names: Vec::new(),
            has_remote_read: remote_read_config_lines(&yaml).next().is_some(),
            has_unfiltered_remote_read: has_remote_read_without_external_label_filter(&yaml),
        }))
    }

    /// Whether `name` is a replica label. This depends only on the frontend's configuration, so
    /// that series keep their labels while a replica is down.
    fn is_replica_label(&self, name: &str) -> bool {
        let config = self.identity.config();
        let is_listed = config.ha.replica_labels().any(|replica| replica == name);
        if config.is_prometheus_ha_pair() {
            is_listed || name == THANOS_REPLICA_LABEL && config.ha.replica_label.is_none()
        } else {
            is_listed && config.ha.enabled
        }
    }

    /// Fetches the configuration profile of a Thanos querier from its status API. Returns `None` on
    /// a transient error.
    async fn fetch_thanos_config(&self, tenant: &TenantId) -> Result<Option<Profile>, Failure> {
        let list = match self
            .fetch_command_line_flag(tenant, "query.replica-label")
            .await?
        {
            StatusResponse::Available(list) => list,
            StatusResponse::Hidden => String::new(),
            StatusResponse::Failing => return Ok(None),
        };
        let names = list
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty());
        Ok(Some(Profile {
            replica_label_names: names.map(str::to_owned).collect(),
            ..Profile::without_external_or_replica_labels()
        }))
    }

    async fn fetch_command_line_flag(
        &self,
        tenant: &TenantId,
        name: &str,
    ) -> Result<StatusResponse<String>, Failure> {
        Ok(
            match self
                .fetch_from_status_api::<BTreeMap<String, String>>(tenant, "/api/v1/status/flags")
                .await?
            {
                StatusResponse::Available(mut flags) => flags
                    .remove(name)
                    .map_or(StatusResponse::Hidden, StatusResponse::Available),
                StatusResponse::Hidden => StatusResponse::Hidden,
                StatusResponse::Failing => StatusResponse::Failing,
            },
        )
    }

    /// Fetches a `path` of the status API. Fails only if the server does not respond at all.
    async fn fetch_from_status_api<T: DeserializeOwned>(
        &self,
        tenant: &TenantId,
        path: &str,
    ) -> Result<StatusResponse<T>, Failure> {
        let request = RegionRequest {
            path,
            is_path_optional: true,
            ..RegionRequest::default()
        };
        match self
            .link
            .fetch_response_body_from_region(tenant, &request)
            .await
        {
            Ok(body) => Ok(serde_json::from_slice::<Envelope<T>>(&body)
                .map_or(StatusResponse::Hidden, |envelope| {
                    StatusResponse::Available(envelope.data)
                })),
            Err(failure) if failure.code != Code::Unavailable || failure.is_http_rejection() => {
                Ok(StatusResponse::Hidden)
            }
            Err(failure) if failure.http_status.is_some() => Ok(StatusResponse::Failing),
            Err(failure) => Err(failure),
        }
    }

    /// Returns warnings about the server's settings that make query results through this frontend
    /// differ from querying the server directly. `lookback_ms` is the frontend's lookback delta.
    pub(super) async fn collect_server_config_warnings(
        &self,
        tenant: &TenantId,
        lookback_ms: i64,
    ) -> Vec<String> {
        let inspection = async {
            let profile = self.get_or_fetch_server_config(tenant).await.ok()?;
            let mut findings = Vec::new();
            if profile.external.0.is_none() {
                findings.push(format!(
                    "{} does not show /api/v1/status/config, so it evaluates no aggregations and fills no gaps",
                    self.redacted_url()
                ));
            }

            let config = self.identity.config();
            if config.is_prometheus_ha_pair() && config.pushdown == StorePushdown::Always {
                findings.push(
                    "`pushdown: always` has no effect on a pair, which returns raw series"
                        .to_owned(),
                );
            }

            let has_flags = matches!(
                self.link.config.kind,
                StoreKind::Prometheus | StoreKind::Thanos
            );
            if has_flags
                && let Ok(StatusResponse::Available(text)) = self
                    .fetch_command_line_flag(tenant, "query.lookback-delta")
                    .await
                && let Ok(store_lookback_ms) = parse_duration(&text)
                && store_lookback_ms > lookback_ms
            {
                findings.push(format!(
                    "the store's lookback delta is {}, but queries here use {}, so series with rare samples can be \
                     missing: raise --query.lookback-delta",
                    format_duration(store_lookback_ms),
                    format_duration(lookback_ms)
                ));
            }
            Some(findings)
        };

        // If reading the server's configuration times out, return no warnings, because the health
        // probes already report an unresponsive server.
        tokio::time::timeout(INSPECTION_TIMEOUT, inspection)
            .await
            .ok()
            .flatten()
            .unwrap_or_default()
    }
}

/// Returns the lines of the `remote_read` section of a configuration, as Prometheus formats it.
fn remote_read_config_lines(yaml: &str) -> impl Iterator<Item = &str> {
    let following = yaml
        .lines()
        .skip_while(|line| !line.starts_with("remote_read:"))
        .skip(1);
    following.take_while(|line| line.is_empty() || line.starts_with([' ', '-']))
}

/// Whether any `remote_read` entry has `filter_external_labels` disabled, in which case Prometheus
/// omits the key.
fn has_remote_read_without_external_label_filter(yaml: &str) -> bool {
    let count = |text: &str| {
        remote_read_config_lines(yaml)
            .filter(|line| line.contains(text))
            .count()
    };
    count("filter_external_labels: true") < count("- url:")
}

/// The outcome of a request to a server's status API.
enum StatusResponse<T> {
    Available(T),
    /// The server or a proxy does not have this status path, or denies access to it.
    Hidden,
    /// The status request failed with a transient error.
    Failing,
}
