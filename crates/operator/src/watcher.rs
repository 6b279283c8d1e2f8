//! Watches the Prometheus Operator objects that the configuration selects, and converts them.

mod events;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use discovery::kubernetes::{Access, CustomKind, CustomObject, Watch};
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use crate::{ConvertedObject, Kind, Object, SecretKind, SecretRef, Secrets};
use events::{ObjectRef, Rejections};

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

/// Each Prometheus Operator object with the configuration that it was converted to or the
/// conversion error, and with its fields that have no effect.
type ConvertedObjects = Vec<(ObjectRef, Result<ConvertedObject, String>, Vec<String>)>;

/// The contents of Secrets and ConfigMaps as they were last read.
type SecretCache = BTreeMap<SecretRef, BTreeMap<String, String>>;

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
    /// Whether Prometheus Operator objects may refer to files on the node that reads them.
    pub allow_files: bool,
    /// The namespace and name of the Service through which ServiceMonitors select the kubelets. It
    /// need not exist.
    pub kubelet_service: Option<(String, String)>,
}

/// The Prometheus Operator objects that this node watches.
pub struct Operator {
    kinds: &'static [Kind],
    /// Shares Kubernetes watches with service discovery.
    discovery: discovery::Context,
    /// The section of the active configuration that selects Prometheus Operator objects.
    config: watch::Sender<Option<OperatorConfig>>,
    objects: Mutex<ConvertedObjects>,
    /// The Prometheus Operator objects that were skipped when the configuration was last loaded,
    /// with the reasons.
    rejected: watch::Sender<Rejections>,
    secret_cache: Mutex<SecretCache>,
    object_counts: Family<State, Gauge>,
}

impl Operator {
    /// Creates a watcher of Prometheus Operator objects. It watches nothing until its configuration
    /// is set.
    pub fn new(
        kinds: &'static [Kind],
        discovery: discovery::Context,
        registry: &mut Registry,
    ) -> Self {
        let object_counts = Family::default();
        registry.register(
            "isobar_operator_objects",
            "Prometheus Operator objects that are part of the configuration, and those skipped as invalid",
            object_counts.clone(),
        );

        let (config, objects, rejected, secret_cache) = Default::default();
        Self {
            kinds,
            discovery,
            config,
            objects,
            rejected,
            secret_cache,
            object_counts,
        }
    }

    /// Passes each converted Prometheus Operator object, with its display name, to `add_object`. An
    /// object that is invalid, or that `add_object` rejects, is skipped and logged. Without a
    /// `config`, all objects are forgotten. Returns the fields of the added objects that have no
    /// effect.
    pub fn merge_operator_objects_into_config(
        &self,
        config: Option<&OperatorConfig>,
        mut add_object: impl FnMut(&str, ConvertedObject, &Access) -> Result<(), String>,
    ) -> Vec<String> {
        let Some(config) = config else {
            self.objects.lock().clear();
            self.rejected.send_replace(Rejections::new());
            self.object_counts.clear();
            return Vec::new();
        };

        let objects = self.objects.lock().clone();
        let count = objects.len();
        let mut rejected = BTreeMap::new();
        let mut inactive = Vec::new();
        for (object, converted, unused_fields) in objects {
            let title = object.to_string();
            let outcome =
                converted.and_then(|converted| add_object(&title, converted, &config.access));
            if let Err(reason) = outcome {
                let reason = self.redact_secrets(&object.namespace, reason);
                rejected.insert(object, reason);
            } else {
                inactive.extend(
                    unused_fields
                        .iter()
                        .map(|field| format!("{field} ({title})")),
                );
            }
        }

        for (state, count) in [
            ("used", count - rejected.len()),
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
        inactive
    }

    /// Redacts Secret values from `reason`. An error can quote them, and more users can read events
    /// than Secrets.
    fn redact_secrets(&self, namespace: &str, reason: String) -> String {
        let cache = self.secret_cache.lock();
        let secrets = cache.iter().filter(|((store, secret_namespace, _), _)| {
            *store == SecretKind::Secret && secret_namespace == namespace
        });
        // Redact only secret values of at least six bytes, because shorter ones would match parts
        // of words.
        let values = secrets
            .flat_map(|(_, data)| data.values())
            .map(|value| value.trim())
            .filter(|value| value.len() >= 6);
        values.fold(reason, |reason, value| {
            reason.replace(value, http_client::REDACTED).replace(
                format!("{value:?}").trim_matches('"'),
                http_client::REDACTED,
            )
        })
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
    ) -> Infallible {
        tokio::select! {
            never = Box::pin(self.reload_on_object_changes(reload)) => never,
            never = Box::pin(events::publish_kubernetes_events_for_rejected_objects(&self.rejected, &self.config)) => never,
        }
    }

    async fn reload_on_object_changes<F: Future<Output = Result<(), String>>>(
        &self,
        reload: impl Fn() -> F,
    ) -> Infallible {
        let mut config_updates = self.config.subscribe();
        let mut active_watch = None;
        loop {
            let config = config_updates.borrow_and_update().clone();
            let next = async {
                match &config {
                    Some(config) => {
                        self.wait_for_changed_objects(config, &mut active_watch)
                            .await
                    }
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                converted = next => {
                    *self.objects.lock() = converted;
                    // The result of the configuration reload can be ignored, because the `reload`
                    // callback logs and counts it.
                    let _ = reload().await;
                }
                // Waiting for a configuration change cannot fail, because the channel's sender
                // lives as long as `self`.
                _ = config_updates.changed() => active_watch = None,
            }
        }
    }

    /// Waits until the converted Prometheus Operator objects differ from those in use, and returns
    /// the new ones.
    async fn wait_for_changed_objects(
        &self,
        config: &OperatorConfig,
        active_watch: &mut Option<Watch>,
    ) -> ConvertedObjects {
        let failures = self.discovery.watch_failures();
        let status = failures.status_of("Prometheus Operator objects".into());
        loop {
            if let Some(watch) = active_watch {
                let is_change =
                    tokio::time::timeout(REFRESH_INTERVAL, watch.wait_for_object_change())
                        .await
                        .is_ok();
                if is_change {
                    tokio::time::sleep(DEBOUNCE_DELAY).await;
                }
            }

            let kinds: Vec<CustomKind> =
                self.kinds.iter().map(|kind| kind.api_resource()).collect();
            // Starting the watch again keeps the existing Kubernetes watches, and adds watches for
            // newly installed resource kinds.
            let started = Watch::start(
                &self.discovery,
                &config.access,
                &kinds,
                &config.namespaces,
                &config.selector,
            )
            .await;

            match started {
                Ok(watch) => {
                    status.record_start();
                    if active_watch.is_none() && watch.served_kubernetes_kinds().is_empty() {
                        tracing::warn!(
                            "the Kubernetes cluster has no Prometheus Operator objects yet"
                        );
                    }
                    let converted = self
                        .convert_operator_objects_to_config(active_watch.insert(watch), config)
                        .await;
                    if converted != *self.objects.lock() {
                        return converted;
                    }
                }
                Err(error) => {
                    status.record_failure(None);
                    tracing::error!(%error, "failed to read Prometheus Operator objects; keeping their last known state");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Converts the watched Prometheus Operator objects to configuration. Secrets that fail to load
    /// keep their last values.
    async fn convert_operator_objects_to_config(
        &self,
        watch: &Watch,
        config: &OperatorConfig,
    ) -> ConvertedObjects {
        let kind_of = |resource: CustomKind| {
            self.kinds
                .iter()
                .copied()
                .find(|kind| kind.api_resource() == resource)
        };
        let found = watch.snapshot_objects().into_iter().filter_map(
            |(
                resource,
                CustomObject {
                    namespace,
                    name,
                    uid,
                    spec,
                },
            )| {
                let kind = kind_of(resource)?;
                let reference = ObjectRef {
                    kind,
                    namespace: namespace.clone(),
                    name: name.clone(),
                    uid,
                };
                Some((
                    reference,
                    Object {
                        kind,
                        namespace,
                        name,
                        spec,
                    },
                ))
            },
        );
        let found = found.collect::<Vec<_>>();
        let mut secrets = Secrets::default();

        loop {
            let converted = found.iter().map(|(reference, object)| {
                (
                    reference.clone(),
                    object.convert_to_prometheus_or_alertmanager_config(
                        &secrets,
                        config.allow_files,
                        config.kubelet_service.as_ref(),
                    ),
                    object.unused_fields(),
                )
            });
            let converted = converted.collect();

            let wanted = secrets.take_missing_secret_refs();
            if wanted.is_empty() {
                return converted;
            }
            for secret_ref in wanted {
                let data = read_secret(watch, &secret_ref, &self.secret_cache).await;
                secrets.insert(secret_ref, data);
            }
        }
    }
}

async fn read_secret(
    watch: &Watch,
    secret_ref: &SecretRef,
    cache: &Mutex<SecretCache>,
) -> Result<BTreeMap<String, String>, String> {
    let (store, namespace, name) = secret_ref;
    let kind_name = if *store == SecretKind::Secret {
        "secret"
    } else {
        "config map"
    };
    match watch
        .fetch_secret_or_config_map(*store == SecretKind::Secret, namespace, name)
        .await
    {
        Ok(Some(data)) => {
            cache.lock().insert(secret_ref.clone(), data.clone());
            Ok(data)
        }
        Ok(None) => {
            cache.lock().remove(secret_ref);
            Err(format!(
                "there is no {kind_name} {name:?} in namespace {namespace:?}"
            ))
        }
        Err(error) => cache
            .lock()
            .get(secret_ref)
            .cloned()
            .ok_or_else(|| format!("{kind_name} {namespace}/{name}: {error}")),
    }
}
