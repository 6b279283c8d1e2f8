//! Watches the Prometheus Operator objects that the configuration selects, and converts them.

mod events;
mod known;
mod reader;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use discovery::kubernetes::Access;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use crate::{ConversionSettings, ConvertedObject, Kind};
use events::Rejections;
use known::KnownObjects;
use reader::Reader;

/// The object kinds that produce scrape jobs. A process that evaluates no rules needs only these.
pub const SCRAPE_KINDS: [Kind; 4] = [
    Kind::ServiceMonitor,
    Kind::PodMonitor,
    Kind::Probe,
    Kind::ScrapeConfig,
];

/// How often Kubernetes Secrets and the installed custom resource kinds are polled: Secrets are not
/// watched, and kinds may be installed later.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// The delay before a failed request to the Kubernetes API server is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The debounce delay: how long changes to Prometheus Operator objects are collected before they
/// are applied.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(500);

/// The file in a node's data directory that has the known objects and their Secrets.
const FILE_NAME: &str = "operator-objects.json";

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct State {
    state: &'static str,
}

/// Where to find Prometheus Operator objects, and which of them to select.
#[derive(Clone, Debug, PartialEq)]
pub struct OperatorConfig {
    /// The address of the Kubernetes API server and the credentials for it.
    pub access: Access,
    /// The Kubernetes namespaces to select Operator objects from; empty means all namespaces.
    pub namespaces: Vec<String>,
    /// A Kubernetes label selector for the Prometheus Operator objects; empty selects all.
    pub selector: String,
    /// Further conditions for single kinds.
    pub kinds: BTreeMap<Kind, KindSelection>,
    /// What the objects mean.
    pub conversion: ConversionSettings,
}

/// Which objects of one kind are selected. The default selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KindSelection {
    /// Whether no object is selected.
    pub is_disabled: bool,
    /// A label selector for the objects.
    pub selector: String,
    /// A label selector for their namespaces.
    pub namespace_selector: String,
}

/// The outcome of merging the objects into a configuration.
#[derive(Debug, Default)]
pub struct MergedObjects {
    /// The fields that have no effect.
    pub unused_fields: Vec<String>,
    /// Whether objects may be missing, because they have not been read yet, or because there is no
    /// valid global `AlertmanagerConfig`.
    pub is_incomplete: bool,
}

/// Identifies the objects and Secrets that a node has, so that nodes can compare theirs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectsVersion {
    /// A digest of what the node selects. Only equal selections are comparable.
    pub selection: u64,
    /// A digest of the objects and their Secrets.
    pub contents: u64,
    /// Whether the API server has not confirmed them since the node started.
    pub is_from_disk: bool,
}

/// The Prometheus Operator objects that this node watches.
pub struct Operator {
    kinds: &'static [Kind],
    /// Shares Kubernetes watches with service discovery.
    discovery: discovery::Context,
    /// The section of the active configuration that selects Prometheus Operator objects.
    config: watch::Sender<Option<OperatorConfig>>,
    known: Mutex<Arc<KnownObjects>>,
    file: PathBuf,
    /// The Prometheus Operator objects that were skipped when the configuration was last loaded,
    /// with the reasons.
    rejected: watch::Sender<Rejections>,
    object_counts: Family<State, Gauge>,
    failed_saves: Counter,
}

impl Operator {
    /// Creates a watcher that starts with the objects that it has saved in `data_dir`. It watches
    /// nothing until its configuration is set.
    pub fn new(
        kinds: &'static [Kind],
        discovery: discovery::Context,
        data_dir: &std::path::Path,
        registry: &mut Registry,
    ) -> Self {
        let object_counts = Family::default();
        registry.register(
            "isobar_operator_objects",
            "Prometheus Operator objects that are part of the configuration, and those skipped as invalid",
            object_counts.clone(),
        );
        let failed_saves = Counter::default();
        registry.register(
            "isobar_operator_objects_save_failures",
            "Failed attempts to save the Prometheus Operator objects in the data directory",
            failed_saves.clone(),
        );

        let file = data_dir.join(FILE_NAME);
        Self {
            kinds,
            discovery,
            config: watch::Sender::default(),
            known: Mutex::new(Arc::new(KnownObjects::load(&file))),
            file,
            rejected: watch::Sender::default(),
            object_counts,
            failed_saves,
        }
    }

    fn known(&self) -> Arc<KnownObjects> {
        Arc::clone(&self.known.lock())
    }

    /// Returns the version of the objects, or `None` if some have never been read.
    pub fn version(&self, config: &OperatorConfig) -> Option<ObjectsVersion> {
        let known = self.known();
        let selection = (
            self.kinds,
            (&config.namespaces, &config.selector, &config.kinds),
            &config.conversion.global_alertmanager_config,
        );
        known.is_complete.then(|| ObjectsVersion {
            selection: known::digest(&format!("{selection:?}")),
            contents: known.digest(),
            is_from_disk: known.is_from_disk,
        })
    }

    /// Passes each converted Prometheus Operator object, with its display name, to `add_object`. An
    /// object that is invalid, or that `add_object` rejects, is skipped and logged.
    pub fn merge_operator_objects_into_config(
        &self,
        config: Option<&OperatorConfig>,
        mut add_object: impl FnMut(&str, ConvertedObject, &Access) -> Result<(), String>,
    ) -> MergedObjects {
        let Some(config) = config else {
            self.rejected.send_replace(Rejections::new());
            self.object_counts.clear();
            return MergedObjects::default();
        };

        let (known, settings) = (self.known(), &config.conversion);
        let mut rejected = BTreeMap::new();
        let mut unused_fields = known.ignored_fields.clone();
        let mut global_text = None;
        for (reference, object, converted) in known.convert(settings) {
            let title = reference.to_string();
            let text = match &converted {
                Ok(ConvertedObject::Alerting(text))
                    if settings.is_global(object.kind, &object.namespace, &object.name) =>
                {
                    Some(text.clone())
                }
                _ => None,
            };
            match converted.and_then(|converted| add_object(&title, converted, &config.access)) {
                Ok(()) => {
                    let fields = object.unused_fields().into_iter();
                    unused_fields.extend(fields.map(|field| format!("{field} ({title})")));
                    global_text = global_text.or(text);
                }
                Err(reason) => {
                    let reason = known.redact_secrets(&object.namespace, reason);
                    rejected.insert(reference.clone(), reason);
                }
            }
        }

        let mut is_incomplete = !known.is_complete;
        let global = settings.global_alertmanager_config.as_ref();
        if let Some(name) = global.filter(|_| self.kinds.contains(&Kind::AlertmanagerConfig)) {
            if let Some(text) = global_text {
                Arc::make_mut(&mut self.known.lock()).last_global_config =
                    Some((name.clone(), text));
            } else {
                // All pages depend on this object, so its last valid version stays in effect.
                let title = format!("AlertmanagerConfig {}/{}", name.0, name.1);
                let last = known.last_global_config.clone().filter(|it| it.0 == *name);
                let has_last = last.is_some_and(|(_, text)| {
                    add_object(&title, ConvertedObject::Alerting(text), &config.access).is_ok()
                });
                is_incomplete |= !has_last;
                unused_fields.push(format!(
                    "isobar.prometheus_operator.global_alertmanager_config: {title} is missing or invalid; {}",
                    if has_last { "its last valid version is in effect" } else { "its routes are not in effect" }
                ));
            }
        }

        self.report_rejections(known.objects.len(), rejected);
        MergedObjects {
            unused_fields,
            is_incomplete,
        }
    }

    fn report_rejections(&self, object_count: usize, rejected: Rejections) {
        for (state, count) in [
            ("used", object_count - rejected.len()),
            ("refused", rejected.len()),
        ] {
            self.object_counts
                .get_or_create(&State { state })
                .set(i64::try_from(count).unwrap_or(i64::MAX));
        }

        self.rejected.send_if_modified(|before| {
            for (object, reason) in rejected
                .iter()
                .filter(|(object, reason)| before.get(*object) != Some(*reason))
            {
                tracing::warn!(%object, %reason, "skipping a Prometheus Operator object");
            }
            std::mem::replace(before, rejected) != *before
        });
    }

    /// Sets the configuration that selects which objects
    /// [`Operator::watch_objects_and_report_rejections`] watches.
    pub fn set_config(&self, config: Option<&OperatorConfig>) {
        self.config.send_if_modified(|current| {
            let has_changed = current.as_ref() != config;
            if has_changed {
                *current = config.cloned();
            }
            has_changed
        });
    }

    /// Calls `reload` whenever the converted objects change, and reports rejected ones as
    /// Kubernetes events. Never returns.
    pub async fn watch_objects_and_report_rejections<F: Future<Output = Result<(), String>>>(
        &self,
        reload: impl Fn() -> F,
    ) -> ! {
        tokio::select! {
            never = Box::pin(self.reload_on_object_changes(reload)) => never,
            never = Box::pin(events::publish_kubernetes_events_for_rejected_objects(&self.rejected, &self.config)) => never,
        }
    }

    async fn reload_on_object_changes<F: Future<Output = Result<(), String>>>(
        &self,
        reload: impl Fn() -> F,
    ) -> ! {
        let mut config_updates = self.config.subscribe();
        let mut reader = None;
        loop {
            let config = config_updates.borrow_and_update().clone();
            if config.is_none() {
                *self.known.lock() = Arc::default();
            }
            self.save().await;
            let next = async {
                match &config {
                    Some(config) => self.wait_for_changed_objects(config, &mut reader).await,
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                changed = next => {
                    *self.known.lock() = Arc::new(changed);
                    // The reload may wait for a quorum.
                    self.save().await;
                    // The result of the configuration reload can be ignored, because the `reload`
                    // callback logs and counts it.
                    let _ = reload().await;
                }
                // Waiting for a configuration change cannot fail, because the channel's sender
                // lives as long as `self`.
                _ = config_updates.changed() => reader = None,
            }
        }
    }

    async fn save(&self) {
        let (known, file) = (self.known(), self.file.clone());
        let saved = tokio::task::spawn_blocking(move || known.save(&file)).await;
        if let Err(error) = saved.unwrap_or_else(|error| Err(error.into())) {
            self.failed_saves.inc();
            tracing::error!(file = %self.file.display(), %error, "failed to save the Prometheus Operator objects");
        }
    }

    /// Waits until the API server reports something other than what is known, and returns the result.
    async fn wait_for_changed_objects(
        &self,
        config: &OperatorConfig,
        reader: &mut Option<Reader>,
    ) -> KnownObjects {
        let failures = self.discovery.watch_failures();
        let status = failures.status_of("Prometheus Operator objects".into());
        let mut has_failed = false;
        loop {
            let refresh_after = if self.known().is_complete {
                REFRESH_INTERVAL
            } else {
                RETRY_DELAY
            };
            if let Some(Reader { watch, .. }) = reader
                && !std::mem::take(&mut has_failed)
                && (tokio::time::timeout(refresh_after, watch.wait_for_object_change()).await)
                    .is_ok()
            {
                tokio::time::sleep(DEBOUNCE_DELAY).await;
            }

            // Starting again keeps the existing watches, and adds those of newly installed kinds.
            match Reader::start(&self.discovery, config, self.kinds, &self.known()).await {
                Ok(started) => {
                    status.record_start();
                    if reader.is_none() && !started.has_any_kind() {
                        tracing::warn!(
                            "the Kubernetes cluster has no Prometheus Operator objects yet"
                        );
                    }
                    let known = self.known();
                    let updated = reader.insert(started).update(&known, config).await;
                    if updated != *known {
                        return updated;
                    }
                }
                Err(error) => {
                    status.record_failure(None);
                    tracing::error!(%error, "failed to read Prometheus Operator objects; keeping their last known state");
                    tokio::time::sleep(RETRY_DELAY).await;
                    has_failed = reader.is_some();
                }
            }
        }
    }
}
