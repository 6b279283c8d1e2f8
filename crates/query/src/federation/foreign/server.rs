//! One server of a store, and what its status API shows of its configuration.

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
use crate::federation::external::ExternalLabels;
use crate::federation::identity::Identity;
use crate::federation::link::{Link, RegionRequest};
use crate::{StoreKind, StorePushdown};

/// For how long a [`Profile`] is used before it is read again.
const PROFILE_AGE: Duration = Duration::from_secs(10);
/// How long the status of a region waits for the configuration of a server.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The replica label in Thanos's documentation. Targets use the name too, so it counts only as an external label of a pair.
const THANOS_REPLICA_LABEL: &str = "replica";

/// One replica of a pair, or all endpoints of any other store.
pub(super) struct Server {
    pub(super) link: Arc<Link>,
    /// Among the servers of its store.
    position: usize,
    /// That of the region.
    identity: Arc<Identity>,
    /// With when it was read.
    profile: Mutex<Option<(Instant, Arc<Profile>)>>,
    /// Whether it evaluates as Prometheus 3 does, and when that was checked.
    pub(super) is_compatible: Mutex<Option<(Instant, bool)>>,
    /// Whether the last read went on without it, because it took much longer than another replica.
    pub(super) is_lagging: AtomicBool,
}

/// What a server's configuration means for reading it.
pub(super) struct Profile {
    /// The external labels that its series are shown with.
    pub(super) external: ExternalLabels,
    /// The external labels that name the replica. Only remote read adds them, and they are removed again.
    pub(super) replica: Labels,
    /// Labels that name a replica, and are removed whatever their value.
    pub(super) replica_names: Vec<String>,
    /// Whether it reads other stores itself.
    pub(super) has_remote_read: bool,
    /// Whether series from one of those keep their replica label.
    pub(super) has_unfiltered_remote_read: bool,
}

impl Profile {
    fn plain() -> Self {
        Self {
            external: ExternalLabels::none(),
            replica: Labels::empty(),
            replica_names: Vec::new(),
            has_remote_read: false,
            has_unfiltered_remote_read: false,
        }
    }

    /// `labels` without the [`Self::replica_names`].
    pub(super) fn without_replica(&self, labels: &Labels) -> Labels {
        labels.filtered(|name| self.replica_names.iter().all(|replica| replica != name))
    }
}

#[derive(Deserialize)]
struct Configuration {
    yaml: String,
}

/// Together they identify a Prometheus process: the time has nanoseconds.
#[derive(Deserialize)]
struct RuntimeInfo {
    #[serde(rename = "startTime")]
    start_time: String,
    #[serde(rename = "CWD")]
    directory: String,
}

impl Server {
    pub(super) fn new(link: Arc<Link>, position: usize, identity: &Arc<Identity>) -> Self {
        Self {
            link,
            position,
            identity: Arc::clone(identity),
            profile: Mutex::default(),
            is_compatible: Mutex::default(),
            is_lagging: AtomicBool::new(false),
        }
    }

    pub(super) fn url(&self) -> String {
        self.identity.url(self.position)
    }

    /// Fails if the server does not respond.
    pub(super) async fn profile(&self, tenant: &TenantId) -> Result<Arc<Profile>, Failure> {
        let known = self.profile.lock().clone();
        let previous = match known {
            Some((read_at, profile)) if read_at.elapsed() < PROFILE_AGE => return Ok(profile),
            known => known.map(|(_, profile)| profile),
        };

        let profile = match self.link.config.kind {
            StoreKind::Prometheus => self.prometheus_profile(tenant).await?,
            StoreKind::Thanos => self.thanos_profile(tenant).await?,
            _ => Some(Profile::plain()),
        };

        // A server that is starting returns errors. Its series must keep their labels meanwhile.
        let Some(profile) = profile.map(Arc::new).or(previous) else {
            return Ok(Arc::new(self.hidden_profile()));
        };
        *self.profile.lock() = Some((Instant::now(), Arc::clone(&profile)));
        Ok(profile)
    }

    /// That of a server which does not show its configuration.
    fn hidden_profile(&self) -> Profile {
        if self.link.config.kind != StoreKind::Prometheus {
            return Profile::plain();
        }
        let config = self.identity.config();
        let replica_names = config.ha.replica_labels().filter(|_| config.is_pair()).map(str::to_owned);
        Profile { external: ExternalLabels(None), replica_names: replica_names.collect(), ..Profile::plain() }
    }

    /// `None` if the server returns an error that may pass.
    async fn prometheus_profile(&self, tenant: &TenantId) -> Result<Option<Profile>, Failure> {
        let yaml = match self.status::<Configuration>(tenant, "/api/v1/status/config").await? {
            Status::Shown(configuration) => configuration.yaml,
            Status::Hidden => return Ok(Some(self.hidden_profile())),
            Status::Failing => return Ok(None),
        };
        let ExternalLabels(Some(all)) = ExternalLabels::of_config(&yaml) else {
            return Ok(Some(self.hidden_profile()));
        };

        let shown = all.filtered(|name| !self.is_replica_label(name));
        let process = match self.status::<RuntimeInfo>(tenant, "/api/v1/status/runtimeinfo").await? {
            Status::Shown(info) => Some(format!("{} {}", info.start_time, info.directory)),
            Status::Hidden | Status::Failing => None,
        };
        self.identity.note_prometheus(self.position, shown.clone(), process);

        Ok(Some(Profile {
            external: ExternalLabels(Some(shown)),
            replica: all.filtered(|name| self.is_replica_label(name)),
            replica_names: Vec::new(),
            has_remote_read: remote_read_lines(&yaml).next().is_some(),
            has_unfiltered_remote_read: has_unfiltered_remote_read(&yaml),
        }))
    }

    /// This depends on the configuration alone, so that series keep their labels while a replica is down.
    fn is_replica_label(&self, name: &str) -> bool {
        let config = self.identity.config();
        let is_listed = config.ha.replica_labels().any(|replica| replica == name);
        if config.is_pair() {
            is_listed || name == THANOS_REPLICA_LABEL && config.ha.replica_label.is_none()
        } else {
            is_listed && config.ha.enabled
        }
    }

    /// `None` if the server returns an error that may pass.
    async fn thanos_profile(&self, tenant: &TenantId) -> Result<Option<Profile>, Failure> {
        let list = match self.flag(tenant, "query.replica-label").await? {
            Status::Shown(list) => list,
            Status::Hidden => String::new(),
            Status::Failing => return Ok(None),
        };
        let names = list.split(',').map(str::trim).filter(|name| !name.is_empty());
        Ok(Some(Profile { replica_names: names.map(str::to_owned).collect(), ..Profile::plain() }))
    }

    async fn flag(&self, tenant: &TenantId, name: &str) -> Result<Status<String>, Failure> {
        Ok(match self.status::<BTreeMap<String, String>>(tenant, "/api/v1/status/flags").await? {
            Status::Shown(mut flags) => flags.remove(name).map_or(Status::Hidden, Status::Shown),
            Status::Hidden => Status::Hidden,
            Status::Failing => Status::Failing,
        })
    }

    /// Fails if the server does not respond at all.
    async fn status<T: DeserializeOwned>(&self, tenant: &TenantId, path: &str) -> Result<Status<T>, Failure> {
        let request = RegionRequest { path, optional: true, ..RegionRequest::default() };
        match self.link.ask(tenant, &request).await {
            Ok(body) => Ok(serde_json::from_slice::<Envelope<T>>(&body)
                .map_or(Status::Hidden, |envelope| Status::Shown(envelope.data))),
            Err(failure) if failure.code != Code::Unavailable || failure.is_http_rejection() => {
                Ok(Status::Hidden)
            }
            Err(failure) if failure.http_status.is_some() => Ok(Status::Failing),
            Err(failure) => Err(failure),
        }
    }

    /// The settings of the server that make results differ from its own. `lookback_ms` is that of the frontend.
    pub(super) async fn inspect(&self, tenant: &TenantId, lookback_ms: i64) -> Vec<String> {
        let inspection = async {
            let profile = self.profile(tenant).await.ok()?;
            let mut findings = Vec::new();
            if profile.external.0.is_none() {
                findings.push(format!(
                    "{} does not show /api/v1/status/config, so it evaluates no aggregations and fills no gaps",
                    self.url()
                ));
            }

            let config = self.identity.config();
            if config.is_pair() && config.pushdown == StorePushdown::Always {
                findings
                    .push("`pushdown: always` has no effect on a pair, which returns raw series".to_owned());
            }

            let has_flags = matches!(self.link.config.kind, StoreKind::Prometheus | StoreKind::Thanos);
            if has_flags
                && let Ok(Status::Shown(text)) = self.flag(tenant, "query.lookback-delta").await
                && let Ok(own_ms) = parse_duration(&text)
                && own_ms > lookback_ms
            {
                findings.push(format!(
                    "the store's lookback delta is {}, but queries here use {}, so series with rare samples can be \
                     missing: raise --query.lookback-delta",
                    format_duration(own_ms),
                    format_duration(lookback_ms)
                ));
            }
            Some(findings)
        };

        // The probes of the status report a server that does not respond.
        tokio::time::timeout(INSPECTION_TIMEOUT, inspection).await.ok().flatten().unwrap_or_default()
    }
}

/// The section `remote_read` of a configuration, in the form in which Prometheus shows it.
fn remote_read_lines(yaml: &str) -> impl Iterator<Item = &str> {
    let following = yaml.lines().skip_while(|line| !line.starts_with("remote_read:")).skip(1);
    following.take_while(|line| line.is_empty() || line.starts_with([' ', '-']))
}

/// Prometheus omits `filter_external_labels` where it is false.
fn has_unfiltered_remote_read(yaml: &str) -> bool {
    let count = |text: &str| remote_read_lines(yaml).filter(|line| line.contains(text)).count();
    count("filter_external_labels: true") < count("- url:")
}

/// The response of a path of the status API.
enum Status<T> {
    Shown(T),
    /// The server or a proxy lacks the path, or denies access.
    Hidden,
    /// An error that may pass.
    Failing,
}
