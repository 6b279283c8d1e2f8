//! Mounts the Secrets and ConfigMaps of the old pods at the same paths, and turns references to them
//! into files, so that the values contain no secret.

use serde_json::{Map, Value, json};

use super::{Migration, Source, items, push, text};
use crate::convert::Converter;
use crate::{SecretKind, Secrets};

/// The start of a value that stands for the contents of a file.
const FILE_MARKER: char = '\0';
/// The keys of configuration files that have a counterpart `KEY_file`.
const KEYS_WITH_FILE: &str = "bearer_token ca cert client_secret credentials key opsgenie_api_key password slack_api_url \
    smtp_auth_password smtp_auth_secret username";

/// Adds the keys of all references to Secrets and ConfigMaps in `value` to `keys`.
fn collect_keys<'v>(value: &'v Value, keys: &mut Vec<&'v str>) {
    keys.extend(value["key"].as_str());
    let fields = value.as_object().into_iter().flat_map(Map::values);
    items(value)
        .chain(fields)
        .for_each(|it| collect_keys(it, keys));
}

/// Replaces each `KEY: MARKER PATH` with `KEY_file: PATH`.
fn replace_markers(value: Value) -> Result<Value, String> {
    match value {
        Value::Array(items) => items.into_iter().map(replace_markers).collect(),
        Value::Object(map) => (map.into_iter())
            .map(
                |(key, value)| match text(&value).strip_prefix(FILE_MARKER) {
                    Some(path) if KEYS_WITH_FILE.split(' ').any(|it| it == key) => {
                        Ok((format!("{key}_file"), path.into()))
                    }
                    Some(_) => Err(format!("{key} cannot be read from a file")),
                    None => Ok((key, replace_markers(value)?)),
                },
            )
            .collect(),
        other if text(&other).starts_with(FILE_MARKER) => {
            Err("a list cannot refer to a Secret".into())
        }
        other => Ok(other),
    }
}

impl Migration {
    /// Mounts a Secret or ConfigMap as `directory`.
    pub(super) fn mount(&mut self, kind: SecretKind, name: &str, directory: &str) {
        let mounts = &mut self.values["extraVolumeMounts"];
        if items(mounts).any(|it| it["mountPath"] == directory) {
            return;
        }
        let volume = format!("migrated-{}", items(mounts).count());
        push(
            mounts,
            json!({"name": volume, "mountPath": directory, "readOnly": true}),
        );
        let volume = match kind {
            SecretKind::Secret => {
                json!({"name": volume, "secret": {"secretName": name, "defaultMode": 0o440}})
            }
            SecretKind::ConfigMap => json!({"name": volume, "configMap": {"name": name}}),
        };
        push(&mut self.values["extraVolumes"], volume);
    }

    /// Mounts a Secret or ConfigMap where the operator does for `source`, and returns the directory.
    pub(super) fn mount_like_operator(
        &mut self,
        source: &Source<'_>,
        kind: SecretKind,
        name: &str,
    ) -> String {
        let resource = if kind == SecretKind::Secret {
            "secret"
        } else {
            "configmap"
        };
        let directory = format!("/etc/{}/{resource}s/{name}", source.kind.to_lowercase());
        self.mount(kind, name, &directory);
        self.kept_objects.push(format!("{resource}/{name}"));
        directory
    }

    /// Mounts the Secrets and ConfigMaps that `source` lists, and returns their directories.
    pub(super) fn convert_mounts(&mut self, source: &mut Source<'_>) -> Vec<String> {
        let mut directories = Vec::new();
        for (key, kind) in [
            ("secrets", SecretKind::Secret),
            ("configMaps", SecretKind::ConfigMap),
        ] {
            for name in items(&source.take(key)) {
                directories.push(self.mount_like_operator(source, kind, text(name)));
            }
        }
        directories
    }

    /// Converts `value` to the form of a configuration file, in which its secrets are files.
    pub(super) fn convert_with_files(
        &mut self,
        source: &Source<'_>,
        value: &Value,
    ) -> Result<Value, String> {
        let (mut secrets, mut keys) = (Secrets::default(), Vec::new());
        collect_keys(value, &mut keys);
        loop {
            let converter = Converter {
                namespace: source.namespace,
                secrets: &secrets,
            };
            let converted = converter.convert_kubernetes_value_to_config(value)?;
            let missing = secrets.take_missing_secret_refs();
            if missing.is_empty() {
                return replace_markers(converted);
            }
            for reference in missing {
                let directory = self.mount_like_operator(source, reference.0, &reference.2);
                let file =
                    |key: &&str| ((*key).to_owned(), format!("{FILE_MARKER}{directory}/{key}"));
                secrets.insert(reference, Ok(keys.iter().map(file).collect()));
            }
        }
    }
}
