//! Keeps the metadata of rejected metrics out of storage.
//!
//! Metadata goes to the shard of its family, which cannot know whether another shard admitted the
//! family's series. So a request that a series limit may reject sends its series first, and then
//! the metadata of the families that were not rejected.

use std::collections::HashMap;
use std::sync::Arc;

use model::Failure;
use model::seam::{ShardReport, ShardSeries, WriteBatch};

use crate::part::Part;
use crate::report::WriteOutcome;
use crate::{Ingest, Settings};

/// The suffixes that a series name may add to the name of its metric family.
const SERIES_NAME_SUFFIXES: [&str; 6] =
    ["_total", "_bucket", "_sum", "_count", "_created", "_info"];

/// Records for each metric family of a write whether any of its series was stored. Covers only
/// series that were sent to a shard with full labels, rather than by series ref.
#[derive(Debug, Default)]
pub(crate) struct StoredFamilies(HashMap<String, bool>);

impl StoredFamilies {
    pub(crate) fn record_stored_metric_families(&mut self, part: &Part, report: &ShardReport) {
        for (series, series_ref) in part.batch.series.iter().zip(&report.refs) {
            let ShardSeries::New { labels, .. } = series else {
                continue;
            };
            let name = labels.metric_name();
            for family in SERIES_NAME_SUFFIXES
                .iter()
                .filter_map(|suffix| name.strip_suffix(suffix))
                .chain([name])
            {
                match self.0.get_mut(family) {
                    Some(is_stored) => *is_stored |= series_ref.is_some(),
                    None => drop(self.0.insert(family.to_owned(), series_ref.is_some())),
                }
            }
        }
    }

    fn is_metric_family_rejected(&self, family: &str) -> bool {
        self.0.get(family) == Some(&false)
    }
}

/// Whether the metadata of `batch` must be sent after its series, because a series limit may reject
/// some of the series.
pub(crate) fn must_send_series_before_metadata(
    batch: &WriteBatch,
    settings: &Settings,
    parts: &[Part],
) -> bool {
    let is_new = |series: &ShardSeries| matches!(series, ShardSeries::New { .. });
    !batch.metadata.is_empty()
        && settings
            .tenants
            .for_tenant(batch.tenant.as_str())
            .has_series_limits()
        && parts
            .iter()
            .any(|part| part.batch.series.iter().any(is_new))
}

impl Ingest {
    /// Commits the series of the per-shard batches `parts`, and then the metadata of the metric
    /// families that were not rejected.
    pub(crate) async fn send_series_then_metadata(
        &self,
        batch: &WriteBatch,
        settings: &Settings,
        mut parts: Vec<Part>,
        outcome: &mut WriteOutcome,
    ) -> Result<(), Failure> {
        parts.retain(|part| !part.origins.is_empty());
        parts
            .iter_mut()
            .for_each(|part| Arc::make_mut(&mut part.batch).metadata.clear());
        outcome.families = Some(StoredFamilies::default());
        self.send_to_all_shards(batch, settings, parts, outcome)
            .await?;

        let families = outcome.families.take().unwrap_or_default();
        let metadata = batch
            .metadata
            .iter()
            .filter(|entry| !families.is_metric_family_rejected(&entry.family));
        let metadata_batch = WriteBatch {
            metadata: metadata.cloned().collect(),
            ..WriteBatch::new(batch.tenant.clone())
        };
        let parts = self.split_by_shard(&metadata_batch, settings, outcome)?;
        self.send_to_all_shards(&metadata_batch, settings, parts, outcome)
            .await
    }
}
