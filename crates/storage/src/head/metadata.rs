//! Type, help and unit of metric families. Senders may disagree about a family, so each distinct
//! entry is kept.

use std::collections::BTreeMap;

use model::MetricMetadata;

/// The maximum number of metric families for which a shard keeps metadata. Further families are
/// ignored.
const MAX_FAMILIES: usize = 1 << 20;
/// The maximum number of distinct metadata entries per metric family, as in Mimir. A further entry
/// replaces the oldest.
const MAX_ENTRIES: usize = 10;

/// The metadata entries (type, help, unit) of each tenant's metric families, newest first.
#[derive(Debug, Default)]
pub(crate) struct MetadataTable {
    families: BTreeMap<(u32, String), Vec<MetricMetadata>>,
    /// The number of metadata entries of each tenant.
    counts: BTreeMap<u32, usize>,
}

impl MetadataTable {
    pub(crate) fn metadata_of_metric_family(&self, tenant: u32, family: &str) -> &[MetricMetadata] {
        self.families
            .get(&(tenant, family.to_owned()))
            .map_or(&[], Vec::as_slice)
    }

    pub(crate) fn metadata_of_tenant(&self, tenant: u32) -> impl Iterator<Item = &MetricMetadata> {
        self.families
            .range((tenant, String::new())..(tenant + 1, String::new()))
            .flat_map(|(_, entries)| entries)
    }

    /// Returns the number of metadata entries of a tenant.
    pub(crate) fn entry_count(&self, tenant: u32) -> usize {
        self.counts.get(&tenant).copied().unwrap_or(0)
    }

    pub(crate) fn contains(&self, tenant: u32, item: &MetricMetadata) -> bool {
        self.metadata_of_metric_family(tenant, &item.family)
            .contains(item)
    }

    /// Adds a metadata entry to its metric family, and returns whether the table changed.
    pub(crate) fn add_metric_metadata(&mut self, tenant: u32, item: MetricMetadata) -> bool {
        let existing = self.metadata_of_metric_family(tenant, &item.family);
        if existing.contains(&item) || (existing.is_empty() && self.families.len() >= MAX_FAMILIES)
        {
            return false;
        }
        let entries = self
            .families
            .entry((tenant, item.family.clone()))
            .or_default();
        *self.counts.entry(tenant).or_default() += usize::from(entries.len() < MAX_ENTRIES);
        entries.truncate(MAX_ENTRIES - 1);
        entries.reserve_exact(1);
        entries.insert(0, item);
        true
    }

    /// Restores the persisted metadata entries of a metric family, as returned by
    /// [`Self::metadata_of_metric_family`].
    pub(crate) fn restore_metric_family_metadata(
        &mut self,
        tenant: u32,
        family: &str,
        entries: Vec<MetricMetadata>,
    ) {
        let count = self.counts.entry(tenant).or_default();
        *count += entries.len();
        *count -= self
            .families
            .insert((tenant, family.to_owned()), entries)
            .map_or(0, |old| old.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_family_keeps_its_newest_distinct_metadata_entries() {
        let item = |help: usize| MetricMetadata {
            family: "a".into(),
            help: help.to_string(),
            ..Default::default()
        };
        let mut table = MetadataTable::default();
        assert!((0..12).all(|help| table.add_metric_metadata(1, item(help))));
        assert!(!table.add_metric_metadata(1, item(5)));
        assert_eq!(
            table.metadata_of_metric_family(1, "a"),
            (2..12).rev().map(item).collect::<Vec<_>>()
        );
        assert_eq!(
            [0, 1, 2].map(|tenant| table.metadata_of_tenant(tenant).count()),
            [0, 10, 0]
        );
        assert_eq!(
            [0, 1, 2].map(|tenant| table.entry_count(tenant)),
            [0, 10, 0]
        );
    }
}
