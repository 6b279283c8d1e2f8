//! Reads objects and their Secrets from the API server. Only a list or a watch shows that a known
//! object is gone.

use std::collections::{BTreeMap, BTreeSet};

use discovery::kubernetes::{CustomKind, Listing, Selection, Watch};
use serde_json::Value;

use super::OperatorConfig;
use super::events::ObjectRef;
use super::known::{KnownObjects, SecretData};
use crate::{ConversionSettings, Kind, SecretKind, SecretRef, Secrets};

const ALERTMANAGERS: CustomKind = ("monitoring.coreos.com/v1", "alertmanagers");

/// One selection of objects, with the indexes of its watches.
struct Source {
    kind: Kind,
    objects: usize,
    /// The watch of the namespaces that a label selector allows, if there is one.
    namespaces: Option<usize>,
    /// The only object that is selected, if there is one.
    name: Option<String>,
}

/// The running watches of a configuration.
pub(super) struct Reader {
    pub(super) watch: Watch,
    sources: Vec<Source>,
}

impl Reader {
    /// Watches the objects of `kinds` that `config` selects.
    pub(super) async fn start(
        discovery: &discovery::Context,
        config: &OperatorConfig,
        kinds: &[Kind],
        known: &KnownObjects,
    ) -> Result<Self, String> {
        let mut selections = Vec::new();
        let mut add = |selection| {
            selections.push(selection);
            selections.len() - 1
        };
        let mut sources = Vec::new();
        for &kind in kinds {
            let of_kind = Selection {
                kind: kind.api_resource(),
                is_expected: known.objects.iter().any(|(object, _)| object.kind == kind),
                ..Selection::default()
            };
            if let Some((namespace, name)) = &config.conversion.global_alertmanager_config
                && kind == Kind::AlertmanagerConfig
            {
                let objects = add(Selection {
                    namespaces: vec![namespace.clone()],
                    field_selector: format!("metadata.name={name}"),
                    ..of_kind.clone()
                });
                sources.push(Source {
                    kind,
                    objects,
                    namespaces: None,
                    name: Some(name.clone()),
                });
            }

            let own = config.kinds.get(&kind).cloned().unwrap_or_default();
            if own.is_disabled {
                continue;
            }
            let selectors = [config.selector.as_str(), &own.selector].into_iter();
            let objects = add(Selection {
                namespaces: config.namespaces.clone(),
                label_selector: Vec::from_iter(selectors.filter(|it| !it.is_empty())).join(","),
                ..of_kind
            });
            let namespaces = (!own.namespace_selector.is_empty()).then(|| {
                add(Selection {
                    kind: ("v1", "namespaces"),
                    label_selector: own.namespace_selector,
                    ..Selection::default()
                })
            });
            sources.push(Source {
                kind,
                objects,
                namespaces,
                name: None,
            });
        }
        let watch = Watch::start(discovery, &config.access, &selections).await?;
        Ok(Self { watch, sources })
    }

    /// Whether the cluster has any of the selected kinds.
    pub(super) fn has_any_kind(&self) -> bool {
        self.sources
            .iter()
            .any(|it| self.watch.is_served(it.objects))
    }

    /// Returns `known`, updated with what the API server has reported.
    pub(super) async fn update(
        &self,
        known: &KnownObjects,
        config: &OperatorConfig,
    ) -> KnownObjects {
        let (objects, has_all_objects) = self.update_objects(known);
        let (secrets, has_all_secrets) =
            self.read_secrets(&objects, known, &config.conversion).await;
        let has_routes = objects
            .iter()
            .any(|(it, _)| it.kind == Kind::AlertmanagerConfig);
        let ignored_fields = match has_routes {
            true => self.find_ignored_fields(config).await,
            false => Some(Vec::new()),
        };
        let has_all = has_all_objects && has_all_secrets;
        KnownObjects {
            is_complete: known.is_complete || has_all,
            objects,
            secrets,
            ignored_fields: ignored_fields.unwrap_or_else(|| known.ignored_fields.clone()),
            last_global_config: known.last_global_config.clone(),
            is_from_disk: known.is_from_disk && !has_all,
        }
    }

    /// Returns the listed objects, and the known ones wherever there is no list. The flag says
    /// whether the API server has answered everywhere.
    fn update_objects(&self, known: &KnownObjects) -> (Vec<(ObjectRef, Value)>, bool) {
        let mut objects = BTreeMap::new();
        let mut is_complete = true;
        for source in &self.sources {
            let namespaces = source
                .namespaces
                .and_then(|it| self.watch.listings(it).pop());
            let (allowed, has_namespaces) = match namespaces {
                None => (None, true),
                Some((_, Listing::Objects(found))) => (
                    Some(BTreeSet::from_iter(found.into_iter().map(|it| it.name))),
                    true,
                ),
                Some(_) => (None, false),
            };
            let selects = |object: &ObjectRef| {
                object.kind == source.kind
                    && source.name.as_ref().is_none_or(|name| *name == object.name)
                    && allowed
                        .as_ref()
                        .is_none_or(|it| it.contains(&object.namespace))
            };

            for (namespace, listing) in self.watch.listings(source.objects) {
                is_complete &= has_namespaces && listing != Listing::Unknown;
                let found = match listing {
                    Listing::Objects(listed) if has_namespaces => {
                        Vec::from_iter(listed.into_iter().map(|it| {
                            let reference = ObjectRef {
                                kind: source.kind,
                                namespace: it.namespace,
                                name: it.name,
                                uid: it.uid,
                            };
                            (reference, it.spec, (it.created_at, 0))
                        }))
                    }
                    _ => (known.objects.iter().enumerate())
                        .filter(|(_, it)| namespace.is_none_or(|name| name == it.0.namespace))
                        .map(|(index, it)| (it.0.clone(), it.1.clone(), (String::new(), index)))
                        .collect(),
                };
                for (object, spec, age) in found.into_iter().filter(|it| selects(&it.0)) {
                    let key = (object.kind, object.namespace.clone(), object.name.clone());
                    objects.entry(key).or_insert((object, spec, age));
                }
            }
        }
        // Of two objects that define the same SLO, the second is rejected. That must be the newer.
        let mut objects = Vec::from_iter(objects.into_values());
        objects.sort_by_cached_key(|(object, _, age)| {
            (object.kind == Kind::PrometheusServiceLevel).then(|| age.clone())
        });
        let objects = objects.into_iter().map(|(object, spec, _)| (object, spec));
        (objects.collect(), is_complete)
    }

    /// Reads the Secrets and ConfigMaps that `objects` refer to. One that cannot be read keeps its
    /// known data. The flag says whether the API server has answered for all.
    async fn read_secrets(
        &self,
        objects: &[(ObjectRef, Value)],
        known: &KnownObjects,
        settings: &ConversionSettings,
    ) -> (Vec<(SecretRef, SecretData)>, bool) {
        let (mut secrets, mut read, mut is_complete) = (Secrets::default(), Vec::new(), true);
        loop {
            for (object, spec) in objects {
                // Only the references matter here. Errors are reported when the object is used.
                let object = object.with_spec(spec);
                let _ = object.convert_to_prometheus_or_alertmanager_config(&secrets, settings);
            }
            let wanted = secrets.take_missing_secret_refs();
            if wanted.is_empty() {
                return (read, is_complete);
            }

            for reference in wanted {
                let (store, namespace, name) = &reference;
                let is_secret = *store == SecretKind::Secret;
                let kind = if is_secret { "secret" } else { "config map" };
                let data = match (self
                    .watch
                    .fetch_secret_or_config_map(is_secret, namespace, name))
                .await
                {
                    Ok(Some(data)) => Ok(data),
                    Ok(None) => Err(format!(
                        "there is no {kind} {name:?} in namespace {namespace:?}"
                    )),
                    Err(error) => {
                        is_complete &= matches!(error.status(), Some(403 | 404));
                        let last = known.secret(&reference).and_then(|it| it.clone().ok());
                        last.ok_or_else(|| format!("{kind} {namespace}/{name}: {error}"))
                    }
                };
                secrets.insert(reference.clone(), data.clone());
                read.push((reference, data));
            }
        }
    }

    /// Returns the fields with which an `Alertmanager` object gives `AlertmanagerConfig` objects the
    /// alerts of all namespaces, unless `config` has settings for that. Returns `None` on an error.
    async fn find_ignored_fields(&self, config: &OperatorConfig) -> Option<Vec<String>> {
        let settings = &config.conversion;
        if settings.matcher_strategy.is_some() || settings.global_alertmanager_config.is_some() {
            return Some(Vec::new());
        }
        let selection = Selection {
            kind: ALERTMANAGERS,
            namespaces: config.namespaces.clone(),
            ..Selection::default()
        };
        // The permission for this is optional.
        let alertmanagers = (self.watch.fetch_objects(&selection).await)
            .inspect_err(|error| tracing::debug!(%error, "failed to list Alertmanager objects"))
            .ok()?;

        let mut fields = Vec::new();
        for object in alertmanagers {
            let strategy = object.spec["alertmanagerConfigMatcherStrategy"]["type"].as_str();
            let global = &object.spec["alertmanagerConfiguration"]["name"];
            for (is_set, field, key) in [
                (
                    global.is_string(),
                    "alertmanagerConfiguration",
                    "global_alertmanager_config",
                ),
                (
                    strategy.is_some_and(|it| it != "OnNamespace"),
                    "alertmanagerConfigMatcherStrategy",
                    "alertmanager_config_matcher_strategy",
                ),
            ] {
                fields.extend(is_set.then(|| format!(
                    "spec.{field} (Alertmanager {}/{}): each AlertmanagerConfig gets only the alerts of its namespace unless you set isobar.prometheus_operator.{key}",
                    object.namespace, object.name
                )));
            }
        }
        Some(fields)
    }
}
