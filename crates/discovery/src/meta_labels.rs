//! Builds the `__meta_<kind>_…` labels of discovered targets, with one group per target.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use http_client::api::text;
use parking_lot::Mutex;
use serde_json::Value;

use crate::GroupLabels;
use crate::config::TargetGroup;

/// Names of labels that many targets have, each kept once.
#[derive(Debug, Default)]
pub(crate) struct LabelNameInterner(Mutex<HashSet<Arc<str>>>);

impl LabelNameInterner {
    fn shared(&self, name: &str) -> Arc<str> {
        let mut known = self.0.lock();
        if let Some(name) = known.get(name) {
            return Arc::clone(name);
        }
        let name: Arc<str> = name.into();
        known.insert(Arc::clone(&name));
        name
    }
}

/// Labels being put together. An empty value is no label, as everywhere.
#[derive(Clone, Debug)]
pub(crate) struct MetaLabels {
    /// What names begin with: `__meta_<kind>_`.
    prefix: &'static str,
    /// Where names are kept, for kinds with many targets.
    names: Option<Arc<LabelNameInterner>>,
    /// What all targets made of this have, once it is said: see [`MetaLabels::share`].
    common: Arc<[(Arc<str>, Arc<str>)]>,
    labels: BTreeMap<Arc<str>, Arc<str>>,
}

impl MetaLabels {
    /// No labels yet.
    pub(crate) fn new(prefix: &'static str) -> Self {
        Self { prefix, names: None, common: Arc::default(), labels: BTreeMap::new() }
    }

    /// No labels yet, and names kept in `names`.
    pub(crate) fn with_names(prefix: &'static str, names: &Arc<LabelNameInterner>) -> Self {
        Self { names: Some(Arc::clone(names)), ..Self::new(prefix) }
    }

    /// Has all clones keep the present labels together. They may be replaced afterwards, but not removed.
    pub(crate) fn share(&mut self) {
        debug_assert!(self.common.is_empty(), "shared once");
        self.common = std::mem::take(&mut self.labels).into_iter().collect();
    }

    /// Sets a label of the kind.
    pub(crate) fn set(&mut self, name: &str, value: impl AsRef<str>) -> &mut Self {
        self.set_plain(&format!("{}{name}", self.prefix), value)
    }

    /// Sets a label of the kind whose name ends with `key`, a name given by users.
    pub(crate) fn set_key(&mut self, front: &str, key: &str, value: impl AsRef<str>) -> &mut Self {
        self.set_plain(&format!("{}{front}{}", self.prefix, sanitized(key)), value)
    }

    /// Sets any label.
    pub(crate) fn set_plain(&mut self, name: &str, value: impl AsRef<str>) -> &mut Self {
        let value = value.as_ref();
        if value.is_empty() {
            self.labels.remove(name);
        } else {
            let name = self.names.as_ref().map_or_else(|| name.into(), |names| names.shared(name));
            self.labels.insert(name, value.into());
        }
        self
    }

    /// Sets labels from `object`: pairs of a name and the path of its value (RFC 6901).
    pub(crate) fn read(&mut self, object: &Value, table: &[(&str, &str)]) -> &mut Self {
        for (name, path) in table {
            self.set(name, object.pointer(path).map(text).unwrap_or_default());
        }
        self
    }

    /// Sets a label for each entry of an object whose keys are given by users.
    pub(crate) fn read_map(&mut self, front: &str, object: &Value) -> &mut Self {
        for (key, value) in object.as_object().into_iter().flatten() {
            self.set_key(front, key, text(value));
        }
        self
    }

    /// Takes the labels of `other` over; they win.
    pub(crate) fn merge(&mut self, other: &Self) -> &mut Self {
        let all = other.common.iter().map(|(name, value)| (name, value)).chain(&other.labels);
        self.labels.extend(all.map(|(name, value)| (Arc::clone(name), Arc::clone(value))));
        self
    }

    /// The target at `address` with these labels. `source` says where it comes from, in messages.
    pub(crate) fn target(self, address: impl Into<String>, source: impl Into<String>) -> TargetGroup {
        let labels = GroupLabels::beside(&self.common, self.labels);
        TargetGroup { targets: vec![address.into()], labels, source: source.into() }
    }
}

/// A list of scalars as texts.
pub(crate) fn texts(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().map(text).collect()
}

/// `name` with `_` for all that older label names may not hold, as upstream's `SanitizeLabelName`.
pub(crate) fn sanitized(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect()
}

/// `host:port`, with brackets around an IPv6 address.
pub(crate) fn join_host_port(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Texts with the separator between and around them, so that an expression finds the first and the last one like the others.
pub(crate) fn separated(texts: &[String], separator: &str) -> String {
    format!("{separator}{}{separator}", texts.join(separator))
}

/// The groups as text, a target a line, labels without `__meta_`: for tests.
#[cfg(test)]
pub(crate) fn shown(groups: &[TargetGroup]) -> String {
    let line = |group: &TargetGroup| {
        let labels =
            group.labels.iter().map(|(n, v)| format!(" {}={v}", n.strip_prefix("__meta_").unwrap_or(n)));
        format!("{}{}\n", group.targets.join(","), labels.collect::<String>())
    };
    groups.iter().map(line).collect()
}
