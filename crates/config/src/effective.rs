//! The effective configuration as a tree and as YAML. Secrets are never stored in the tree: readers
//! insert `<secret>` instead. Secrets in URLs can occur in any string and are masked on output.

use http_client::{
    MASK, is_secret_parameter, is_secret_url_parameter_label, redact_relabel_replacement,
    redact_urls,
};
use serde::ser::{Serialize, SerializeMap as _, SerializeSeq as _, Serializer};

/// A node in the tree of the effective configuration, which is the loaded configuration as the API
/// shows it.
#[derive(Clone, PartialEq)]
pub(crate) enum EffectiveValue {
    /// A YAML string. Secrets in URLs are masked when it is serialised.
    Text(String),
    /// A YAML boolean, such as the value of `honor_labels`.
    Bool(bool),
    /// A non-negative YAML integer, such as the value of `sample_limit`.
    Number(u64),
    /// A YAML floating-point number, such as the retention `percentage`.
    Float(f64),
    /// A YAML mapping that keeps the order of its keys.
    Map(Vec<(String, EffectiveValue)>),
    /// A YAML sequence, such as the list of `scrape_configs`.
    List(Vec<EffectiveValue>),
}

/// Formats the value as YAML, because secrets in URLs are masked only in the YAML output.
impl std::fmt::Debug for EffectiveValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.to_yaml())
    }
}

impl EffectiveValue {
    /// Appends each list in the map `other` to the list with the same key in this map. Other
    /// entries are added.
    pub(crate) fn append_lists(&mut self, other: Self) {
        let (Self::Map(entries), Self::Map(other)) = (self, other) else {
            return;
        };
        for (key, value) in other {
            match (
                entries
                    .iter_mut()
                    .find(|(existing_key, _)| *existing_key == key),
                value,
            ) {
                (Some((_, Self::List(items))), Self::List(added)) => items.extend(added),
                (_, value) => entries.push((key, value)),
            }
        }
    }

    /// Builds a YAML sequence with one string item for each of `texts`.
    pub(crate) fn from_string_list<S: AsRef<str>>(texts: impl IntoIterator<Item = S>) -> Self {
        Self::List(
            texts
                .into_iter()
                .map(|t| Self::Text(t.as_ref().to_owned()))
                .collect(),
        )
    }

    /// Renders the effective configuration as YAML.
    pub(crate) fn to_yaml(&self) -> String {
        // Serialising strings, numbers, lists and maps cannot fail.
        serde_saphyr::to_string(self).unwrap_or_default()
    }
}

/// Returns `value` with secret scrape URL parameters masked, or `None` if `key` cannot hold any.
/// They can occur in `params`, in a `__param_` label, or in the `replacement` of a relabelling rule
/// that writes such a label. `siblings` is the mapping that contains `key`.
fn mask_secret_parameters(
    siblings: &[(String, EffectiveValue)],
    key: &str,
    value: &EffectiveValue,
) -> Option<EffectiveValue> {
    match (key, value) {
        ("params", EffectiveValue::Map(params)) => {
            let mask_parameter = |(name, values): &(String, EffectiveValue)| {
                (
                    name.clone(),
                    if is_secret_parameter(name) {
                        EffectiveValue::from_string_list([MASK])
                    } else {
                        values.clone()
                    },
                )
            };
            Some(EffectiveValue::Map(
                params.iter().map(mask_parameter).collect(),
            ))
        }
        ("replacement", EffectiveValue::Text(text)) => {
            match siblings.iter().find(|(key, _)| key == "target_label")? {
                (_, EffectiveValue::Text(label)) => Some(EffectiveValue::Text(
                    redact_relabel_replacement(label, text).into_owned(),
                )),
                _ => None,
            }
        }
        _ => is_secret_url_parameter_label(key).then(|| EffectiveValue::Text(MASK.into())),
    }
}

impl Serialize for EffectiveValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Text(text) => serializer.serialize_str(&redact_urls(text)),
            Self::Bool(value) => serializer.serialize_bool(*value),
            Self::Number(value) => serializer.serialize_u64(*value),
            Self::Float(value) => serializer.serialize_f64(*value),
            Self::Map(pairs) => {
                let mut map = serializer.serialize_map(Some(pairs.len()))?;
                for (key, value) in pairs {
                    map.serialize_entry(
                        key,
                        mask_secret_parameters(pairs, key, value)
                            .as_ref()
                            .unwrap_or(value),
                    )?;
                }
                map.end()
            }
            Self::List(items) => {
                let mut list = serializer.serialize_seq(Some(items.len()))?;
                for item in items {
                    list.serialize_element(item)?;
                }
                list.end()
            }
        }
    }
}
