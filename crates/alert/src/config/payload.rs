//! Free-form values with templates: a webhook's `payload`, PagerDuty's `details` and Jira's
//! `fields`.

use std::collections::BTreeMap;

use golang::Value;
use golang::yaml::{Kind, Node};

use crate::yaml_reader::MappingReader;

/// A YAML value in which every string is a template.
#[derive(Clone, Debug)]
pub struct Payload(pub Value);

impl PartialEq for Payload {
    fn eq(&self, other: &Self) -> bool {
        golang::encode_go_value_as_json(&self.0) == golang::encode_go_value_as_json(&other.0)
    }
}

impl Payload {
    /// Converts the YAML `node` to a payload and checks its templates. Errors and warnings are
    /// reported under `key`.
    pub(super) fn read_from_yaml(fields: &MappingReader<'_>, key: &str, node: &Node) -> Self {
        let read = |node: &Node| Self::read_from_yaml(fields, key, node).0;
        Self(match &node.kind {
            Kind::List(items) => Value::new_untyped_list(items.iter().map(read).collect()),
            Kind::Map(pairs) => {
                let mut entries = BTreeMap::new();
                for (name, value) in pairs {
                    if let Kind::Text(name) = &name.kind {
                        entries.insert(name.clone(), read(value));
                    } else {
                        let message = format!(
                            "{key}: the key {} is omitted unless it is quoted",
                            name.describe_for_error()
                        );
                        fields.reader.report_warning_at(name, message);
                    }
                }
                Value::new_untyped_map(entries)
            }
            _ => {
                fields.warn_if_template_invalid(key, key, node.scalar_text().unwrap_or_default());
                node.to_value()
            }
        })
    }

    /// Reads a mapping whose top-level keys are treated as strings, whatever their YAML type.
    pub(super) fn read_yaml_map_of_templates(
        fields: &mut MappingReader<'_>,
        key: &str,
    ) -> BTreeMap<String, Self> {
        let pairs = fields.read_key_value_pairs(key).iter();
        pairs
            .map(|(name, value)| {
                (
                    name.scalar_text().unwrap_or_default().to_owned(),
                    Self::read_from_yaml(fields, key, value),
                )
            })
            .collect()
    }
}
