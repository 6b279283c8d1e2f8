//! Builds the `__meta_<kind>_…` labels of discovered targets, with one group per target.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use http_client::api::json_scalar_to_string;
use parking_lot::Mutex;
use serde_json::Value;

use crate::GroupLabels;
use crate::config::TargetGroup;

/// Interns label names, so that a name used by many targets is stored once.
#[derive(Debug, Default)]
pub(crate) struct LabelNameInterner(Mutex<HashSet<Arc<str>>>);

impl LabelNameInterner {
    fn intern(&self, name: &str) -> Arc<str> {
        let mut names = self.0.lock();
        if let Some(name) = names.get(name) {
            return Arc::clone(name);
        }
        let name: Arc<str> = name.into();
        names.insert(Arc::clone(&name));
        name
    }
}

/// A builder for the labels of a target. As everywhere in Prometheus, an empty value means no
/// label.
#[derive(Clone, Debug)]
pub(crate) struct MetaLabels {
    /// The prefix of the label names: `__meta_<kind>_`.
    prefix: &'static str,
    /// The interner for label names, used by discovery mechanisms with many targets.
    interner: Option<Arc<LabelNameInterner>>,
    /// The labels shared by all clones of this builder; see
    /// [`MetaLabels::share_labels_with_clones`].
    common: Arc<[(Arc<str>, Arc<str>)]>,
    labels: BTreeMap<Arc<str>, Arc<str>>,
}

impl MetaLabels {
    /// Creates an empty builder whose label names start with `prefix`.
    pub(crate) fn new(prefix: &'static str) -> Self {
        Self {
            prefix,
            interner: None,
            common: Arc::default(),
            labels: BTreeMap::new(),
        }
    }

    /// Creates an empty builder that interns its label names in `interner`.
    pub(crate) fn with_interner(prefix: &'static str, interner: &Arc<LabelNameInterner>) -> Self {
        Self {
            interner: Some(Arc::clone(interner)),
            ..Self::new(prefix)
        }
    }

    /// Moves the current labels into storage that all clones share. These labels can be overridden
    /// afterwards, but not removed.
    pub(crate) fn share_labels_with_clones(&mut self) {
        debug_assert!(self.common.is_empty(), "labels can be shared only once");
        self.common = std::mem::take(&mut self.labels).into_iter().collect();
    }

    /// Sets the label `<prefix><name>`.
    pub(crate) fn set(&mut self, name: &str, value: impl AsRef<str>) -> &mut Self {
        self.set_unprefixed_label(&format!("{}{name}", self.prefix), value)
    }

    /// Sets the label `<prefix><name_prefix><key>`, sanitizing the user-defined `key`.
    pub(crate) fn set_label_with_sanitized_name(
        &mut self,
        name_prefix: &str,
        key: &str,
        value: impl AsRef<str>,
    ) -> &mut Self {
        self.set_unprefixed_label(
            &format!("{}{name_prefix}{}", self.prefix, sanitize_label_name(key)),
            value,
        )
    }

    /// Sets the label `name` without adding the prefix. An empty value removes the label.
    pub(crate) fn set_unprefixed_label(&mut self, name: &str, value: impl AsRef<str>) -> &mut Self {
        let value = value.as_ref();
        if value.is_empty() {
            self.labels.remove(name);
        } else {
            let name = self
                .interner
                .as_ref()
                .map_or_else(|| name.into(), |interner| interner.intern(name));
            self.labels.insert(name, value.into());
        }
        self
    }

    /// Sets labels from `object`. `table` pairs each label name with the JSON pointer (RFC 6901) of
    /// its value.
    pub(crate) fn set_labels_from_json_pointers(
        &mut self,
        object: &Value,
        table: &[(&str, &str)],
    ) -> &mut Self {
        for (name, path) in table {
            self.set(
                name,
                object
                    .pointer(path)
                    .map(json_scalar_to_string)
                    .unwrap_or_default(),
            );
        }
        self
    }

    /// Sets a label for each entry of a JSON object with user-defined keys.
    pub(crate) fn set_labels_from_json_map(
        &mut self,
        name_prefix: &str,
        object: &Value,
    ) -> &mut Self {
        for (key, value) in object.as_object().into_iter().flatten() {
            self.set_label_with_sanitized_name(name_prefix, key, json_scalar_to_string(value));
        }
        self
    }

    /// Copies the labels of `other`, overriding labels with the same name.
    pub(crate) fn merge_labels_from(&mut self, other: &Self) -> &mut Self {
        let pairs = other
            .common
            .iter()
            .map(|(name, value)| (name, value))
            .chain(&other.labels);
        self.labels
            .extend(pairs.map(|(name, value)| (Arc::clone(name), Arc::clone(value))));
        self
    }

    /// Builds a target group with the single target `address` and these labels. `source` names the
    /// group's origin in messages.
    pub(crate) fn into_target_group(
        self,
        address: impl Into<String>,
        source: impl Into<String>,
    ) -> TargetGroup {
        let labels = GroupLabels::with_common_labels(&self.common, self.labels);
        TargetGroup {
            targets: vec![address.into()],
            labels,
            source: source.into(),
        }
    }
}

/// Converts a JSON array of scalars to strings.
pub(crate) fn json_array_to_strings(value: &Value) -> Vec<String> {
    value
        .as_array()
        .into_iter()
        .flatten()
        .map(json_scalar_to_string)
        .collect()
}

/// Replaces each character that is invalid in a legacy label name with `_`, like upstream's
/// `SanitizeLabelName`.
pub(crate) fn sanitize_label_name(name: &str) -> String {
    name.chars()
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '_' })
        .collect()
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub(crate) fn join_host_port(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Joins `values` with the separator between and around them, so that a regex can match the first
/// and last value like any other.
pub(crate) fn join_with_enclosing_separators(values: &[String], separator: &str) -> String {
    format!("{separator}{}{separator}", values.join(separator))
}

/// Formats groups for tests: one target per line, with label names stripped of `__meta_`.
#[cfg(test)]
pub(crate) fn format_target_groups(groups: &[TargetGroup]) -> String {
    let line = |group: &TargetGroup| {
        let labels = group
            .labels
            .iter()
            .map(|(n, v)| format!(" {}={v}", n.strip_prefix("__meta_").unwrap_or(n)));
        format!(
            "{}{}\n",
            group.targets.join(","),
            labels.collect::<String>()
        )
    };
    groups.iter().map(line).collect()
}
