//! Builds the label sets of OTLP series from point attributes, promoted resource attributes, `job`,
//! `instance` and the scope, and encodes them in canonical form.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use model::METRIC_NAME;
use model::labels::push_label_pair;

use super::Settings;
use super::names::translate_label_name;
use super::value::{Attribute, Attributes};

const SERVICE_NAME: &str = "service.name";
const SERVICE_NAMESPACE: &str = "service.namespace";
const SERVICE_INSTANCE: &str = "service.instance.id";

/// The labels of an OTLP series, sorted by name, without `__name__`.
pub(super) type LabelSet<'a> = BTreeMap<Cow<'a, str>, Cow<'a, str>>;

/// The labels that an OTLP resource adds to its series: `job`, `instance` and the promoted
/// attributes.
pub(super) struct Resource<'a> {
    job: Option<String>,
    instance: Option<String>,
    promoted: Vec<(Cow<'a, str>, Cow<'a, str>)>,
}

impl<'a> Resource<'a> {
    pub(super) fn new(attributes: &Attributes<'a>, settings: &Settings) -> Result<Self, String> {
        let job =
            attributes
                .get(SERVICE_NAME)
                .map(|name| match attributes.get(SERVICE_NAMESPACE) {
                    Some(namespace) => format!("{namespace}/{name}"),
                    None => name.to_owned(),
                });
        let mut promoted = Vec::new();
        for (name, value) in &attributes.list {
            if settings.promote.is_attribute_promoted(name) {
                promoted.push((translate_label_name(name, settings)?, value.clone()));
            }
        }
        Ok(Self {
            job,
            instance: attributes.get(SERVICE_INSTANCE).map(str::to_owned),
            promoted,
        })
    }

    /// Returns the labels of `target_info`, or `None` if the resource has only identifying
    /// attributes or the labels include neither `job` nor `instance`.
    pub(super) fn target_info_labels(
        &self,
        attributes: &Attributes<'a>,
        settings: &Settings,
    ) -> Result<Option<LabelSet<'a>>, String> {
        let is_identifying =
            |name: &str| [SERVICE_NAME, SERVICE_NAMESPACE, SERVICE_INSTANCE].contains(&name);
        if attributes.list.iter().all(|(name, _)| is_identifying(name)) {
            return Ok(None);
        }

        let mut set = LabelSet::new();
        let is_kept = |name: &str| settings.keep_identifying || !is_identifying(name);
        add_attributes_as_labels(&mut set, &attributes.list, settings, is_kept)?;
        self.add_job_and_instance(&mut set);
        Ok((set.contains_key("job") || set.contains_key("instance")).then_some(set))
    }

    fn add_job_and_instance(&self, set: &mut LabelSet<'a>) {
        for (name, value) in [("job", &self.job), ("instance", &self.instance)] {
            if let Some(value) = value.as_ref().filter(|value| !value.is_empty()) {
                set.insert(Cow::Borrowed(name), Cow::Owned(value.clone()));
            }
        }
    }
}

/// The labels that an instrumentation scope adds to its series.
#[derive(Default)]
pub(super) struct Scope<'a> {
    labels: Vec<(Cow<'a, str>, Cow<'a, str>)>,
}

impl<'a> Scope<'a> {
    pub(super) fn new(
        (name, version, schema_url): (&'a str, &'a str, &'a str),
        attributes: &Attributes<'a>,
        settings: &Settings,
    ) -> Result<Self, String> {
        if !settings.promote_scope || name.is_empty() {
            return Ok(Self::default());
        }

        let mut labels = Vec::new();
        for (key, value) in &attributes.list {
            let prefixed = format!("otel_scope_{key}");
            labels.push((
                Cow::Owned(translate_label_name(&prefixed, settings)?.into_owned()),
                value.clone(),
            ));
        }
        for (key, value) in [
            ("name", name),
            ("version", version),
            ("schema_url", schema_url),
        ] {
            labels.push((
                Cow::Owned(format!("otel_scope_{key}")),
                Cow::Borrowed(value),
            ));
        }
        Ok(Self { labels })
    }
}

/// Builds the labels of a data point's series.
pub(super) fn build_otlp_data_point_labels<'a>(
    attributes: &Attributes<'a>,
    resource: &Resource<'a>,
    scope: &Scope<'a>,
    settings: &Settings,
) -> Result<LabelSet<'a>, String> {
    let mut set = LabelSet::new();
    add_attributes_as_labels(&mut set, &attributes.list, settings, |name| {
        name != METRIC_NAME
    })?;

    for (name, value) in &resource.promoted {
        if set.get(name).is_none_or(|existing| existing.is_empty()) {
            set.insert(name.clone(), value.clone());
        }
    }

    resource.add_job_and_instance(&mut set);
    for (name, value) in &scope.labels {
        set.insert(name.clone(), value.clone());
    }
    Ok(set)
}

/// Adds the `attributes` that pass the filter `is_wanted`. Values of attributes that translate to
/// the same label name are joined with `;`, ordered by their original names.
fn add_attributes_as_labels<'a>(
    set: &mut LabelSet<'a>,
    attributes: &[Attribute<'a>],
    settings: &Settings,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<(), String> {
    let mut sorted: Vec<&Attribute<'a>> = attributes
        .iter()
        .filter(|(name, _)| is_wanted(name))
        .collect();
    sorted.sort_by_key(|(name, _)| *name);

    for (name, value) in sorted {
        match set.entry(translate_label_name(name, settings)?) {
            Entry::Vacant(entry) => {
                entry.insert(value.clone());
            }
            Entry::Occupied(mut entry) if entry.get().is_empty() => {
                entry.insert(value.clone());
            }
            Entry::Occupied(mut entry) => {
                let joined = entry.get_mut().to_mut();
                joined.push(';');
                joined.push_str(value);
            }
        }
    }
    Ok(())
}

/// Appends the canonical encoding of `set` plus the metric name and an optional `extra` label. Both
/// override labels of the same name in `set`.
pub(super) fn push_canonical_labels(
    out: &mut Vec<u8>,
    set: &LabelSet<'_>,
    metric: &str,
    extra: Option<(&str, &str)>,
) {
    let mut added = [Some((METRIC_NAME, metric)), extra];
    added.sort_by_key(|pair| pair.map(|(name, _)| name));
    let mut added = added.into_iter().flatten().peekable();

    for (name, value) in set {
        while let Some((added_name, added_value)) =
            added.next_if(|(added_name, _)| *added_name < name.as_ref())
        {
            push_label_pair(out, added_name, added_value);
        }
        let replaced =
            name == METRIC_NAME || extra.is_some_and(|(added_name, _)| added_name == name);
        if !replaced && !value.is_empty() {
            push_label_pair(out, name, value);
        }
    }

    for (added_name, added_value) in added {
        push_label_pair(out, added_name, added_value);
    }
}
