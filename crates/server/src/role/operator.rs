//! Watches the Prometheus Operator objects that the configuration selects, and merges them into it.

mod events;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use config::{LoadedConfig, OperatorConfig};
use discovery::kubernetes::{Custom, CustomKind, Watch};
use operator::{ConvertedObject, Kind, Object, SecretRef, Secrets, Store};
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use promql::ParseOptions;
use tokio::sync::watch;

use events::{ObjectRef, Rejections};

/// Kinds that make scrape jobs: all that matters to who has no rules.
pub(super) const JOBS: [Kind; 4] = [Kind::ServiceMonitor, Kind::PodMonitor, Kind::Probe, Kind::ScrapeConfig];

/// Secrets change without a word, and kinds may be installed later: so often both are looked at.
const REFRESH: Duration = Duration::from_secs(60);
/// Before a cluster that does not answer is asked again.
const RETRY: Duration = Duration::from_secs(10);
/// Changes are collected for so long.
const SETTLE: Duration = Duration::from_millis(500);

/// What objects are as configuration, or why they are not.
type All = Vec<(ObjectRef, Result<ConvertedObject, String>)>;

/// The texts of secrets and config maps as they were last read.
type Texts = BTreeMap<SecretRef, BTreeMap<String, String>>;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct State {
    state: &'static str,
}

/// The objects of a node.
pub(super) struct Operator {
    kinds: &'static [Kind],
    scraper: Arc<scrape::Manager>,
    options: ParseOptions,
    /// What the configuration in force asks for.
    wanted: watch::Sender<Option<OperatorConfig>>,
    all: Mutex<All>,
    /// Objects that were left out, and why, when the configuration was last loaded.
    rejected: watch::Sender<Rejections>,
    texts: Mutex<Texts>,
    figures: Family<State, Gauge>,
}

impl Operator {
    /// Follows nothing yet.
    pub(super) fn new(
        kinds: &'static [Kind],
        scraper: &Arc<scrape::Manager>,
        options: ParseOptions,
        registry: &mut Registry,
    ) -> Self {
        let figures = Family::default();
        registry.register(
            "isobar_operator_objects",
            "Prometheus Operator objects that are part of the configuration, and those skipped as invalid",
            figures.clone(),
        );
        let scraper = Arc::clone(scraper);
        let (wanted, all, rejected, texts) = Default::default();
        Self { kinds, scraper, options, wanted, all, rejected, texts, figures }
    }

    /// Adds to `loaded` what the objects say that it names. An object with something wrong is left out, and named in the log.
    pub(super) fn add_to(&self, loaded: &mut LoadedConfig) {
        let Some(config) = loaded.isobar.operator.clone() else {
            self.all.lock().clear();
            self.rejected.send_replace(Rejections::new());
            self.figures.clear();
            return;
        };
        #[allow(clippy::disallowed_methods, reason = "server reads the environment")]
        let env = |name: &str| std::env::var(name).ok();
        let all = self.all.lock().clone();
        let (count, mut rejected) = (all.len(), BTreeMap::new());
        for (object, made) in all {
            let title = object.to_string();
            let outcome = made.and_then(|made| match made {
                ConvertedObject::Jobs(text) => loaded.add_jobs(&title, &text, &config.access, &env),
                ConvertedObject::Rules(text) => {
                    ruler::parse(&text, false, &self.options).map_err(|errors| errors.join("; "))?;
                    loaded.rule_texts.push((title.clone(), text));
                    Ok(())
                }
                ConvertedObject::Slos(text) => loaded.add_slos(&title, &text, &self.options),
                ConvertedObject::Alerting(text) => {
                    let file = loaded.isobar.alertmanager_file.as_deref();
                    config::alertmanager::read_from(&loaded.sources, file, std::slice::from_ref(&text))?;
                    loaded.alerting_parts.push(text);
                    Ok(())
                }
            });
            if let Err(reason) = outcome {
                let reason = self.without_secrets(&object.namespace, reason);
                rejected.insert(object, reason);
            }
        }
        for (state, count) in [("used", count - rejected.len()), ("refused", rejected.len())] {
            self.figures.get_or_create(&State { state }).set(i64::try_from(count).unwrap_or(i64::MAX));
        }
        self.rejected.send_if_modified(|before| {
            for (object, reason) in
                rejected.iter().filter(|(object, reason)| before.get(*object) != Some(*reason))
            {
                tracing::warn!(%object, %reason, "skipping a Prometheus Operator object");
            }
            std::mem::replace(before, rejected) != *before
        });
    }

    /// An error can quote a value from a Secret, and more users can read events than Secrets.
    fn without_secrets(&self, namespace: &str, reason: String) -> String {
        let texts = self.texts.lock();
        let secrets = texts.iter().filter(|((store, of, _), _)| *store == Store::Secret && of == namespace);
        // Shorter values would match parts of words.
        let values = secrets
            .flat_map(|(_, data)| data.values())
            .map(|value| value.trim())
            .filter(|value| value.len() >= 6);
        values.fold(reason, |reason, value| {
            reason
                .replace(value, http_client::REDACTED)
                .replace(format!("{value:?}").trim_matches('"'), http_client::REDACTED)
        })
    }

    /// Has [`Operator::follow`] follow what the configuration in force names.
    pub(super) fn want(&self, config: Option<&OperatorConfig>) {
        self.wanted.send_if_modified(|known| {
            let changes = known.as_ref() != config;
            if changes {
                *known = config.cloned();
            }
            changes
        });
    }

    /// Calls `reload` whenever the objects say something else than before. Never ends.
    pub(super) async fn follow<F: Future<Output = Result<(), String>>>(
        &self,
        reload: impl Fn() -> F,
    ) -> Infallible {
        tokio::select! {
            never = Box::pin(self.follow_objects(reload)) => never,
            never = Box::pin(events::publish(&self.rejected, &self.wanted)) => never,
        }
    }

    async fn follow_objects<F: Future<Output = Result<(), String>>>(
        &self,
        reload: impl Fn() -> F,
    ) -> Infallible {
        let mut wanted = self.wanted.subscribe();
        let mut objects = None;
        loop {
            let config = wanted.borrow_and_update().clone();
            let next = async {
                match &config {
                    Some(config) => self.next(config, &mut objects).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                all = next => {
                    *self.all.lock() = all;
                    // The outcome is logged and counted by who loads.
                    let _ = reload().await;
                }
                // The sender lives as long as this.
                _ = wanted.changed() => objects = None,
            }
        }
    }

    /// Waits until the objects say something else than what is in force.
    async fn next(&self, config: &OperatorConfig, objects: &mut Option<Watch>) -> All {
        loop {
            if let Some(watch) = objects {
                let is_change = tokio::time::timeout(REFRESH, watch.changed()).await.is_ok();
                if is_change {
                    tokio::time::sleep(SETTLE).await;
                }
            }
            let kinds: Vec<CustomKind> = self.kinds.iter().map(|kind| kind.resource()).collect();
            // What is followed already goes on; kinds that are new are followed too.
            let begun = Watch::begin(
                self.scraper.discovery(),
                &config.access,
                &kinds,
                &config.namespaces,
                &config.selector,
            )
            .await;
            match begun {
                Ok(watch) => {
                    if objects.is_none() && watch.kinds().is_empty() {
                        tracing::warn!("the Kubernetes cluster has no Prometheus Operator objects yet");
                    }
                    let all = self.make(objects.insert(watch), config).await;
                    if all != *self.all.lock() {
                        return all;
                    }
                }
                Err(error) => {
                    tracing::error!(%error, "failed to read Prometheus Operator objects; keeping their last known state");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// What the objects say now. Secrets that fail to load keep their last values.
    async fn make(&self, watch: &Watch, config: &OperatorConfig) -> All {
        let kind_of =
            |resource: CustomKind| self.kinds.iter().copied().find(|kind| kind.resource() == resource);
        let found =
            watch.objects().into_iter().filter_map(|(resource, Custom { namespace, name, uid, spec })| {
                let kind = kind_of(resource)?;
                let reference = ObjectRef { kind, namespace: namespace.clone(), name: name.clone(), uid };
                Some((reference, Object { kind, namespace, name, spec }))
            });
        let (found, mut secrets) = (found.collect::<Vec<_>>(), Secrets::default());
        loop {
            let made = found.iter().map(|(reference, object)| {
                (
                    reference.clone(),
                    object.make(&secrets, config.allow_files, config.kubelet_service.as_ref()),
                )
            });
            let made = made.collect();
            let wanted = secrets.take_wanted();
            if wanted.is_empty() {
                return made;
            }
            for place in wanted {
                let read = read(watch, &place, &self.texts).await;
                secrets.insert(place, read);
            }
        }
    }
}

async fn read(
    watch: &Watch,
    place: &SecretRef,
    texts: &Mutex<Texts>,
) -> Result<BTreeMap<String, String>, String> {
    let (store, namespace, name) = place;
    let what = if *store == Store::Secret { "secret" } else { "config map" };
    match watch.texts(*store == Store::Secret, namespace, name).await {
        Ok(Some(read)) => {
            texts.lock().insert(place.clone(), read.clone());
            Ok(read)
        }
        Ok(None) => {
            texts.lock().remove(place);
            Err(format!("there is no {what} {name:?} in namespace {namespace:?}"))
        }
        Err(error) => {
            texts.lock().get(place).cloned().ok_or_else(|| format!("{what} {namespace}/{name}: {error}"))
        }
    }
}
