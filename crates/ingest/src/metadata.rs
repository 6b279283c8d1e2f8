//! Keeps the metadata of rejected metrics out of storage.
//!
//! Metadata goes to the shard of its family, which cannot know whether another shard admitted the family's series. So a request
//! that a series limit may reject sends its series first, and then the metadata of the families that were not rejected.

use std::collections::HashMap;
use std::sync::Arc;

use model::Failure;
use model::seam::{ShardReport, ShardSeries, WriteBatch};

use crate::part::Part;
use crate::report::WriteOutcome;
use crate::{Ingest, Settings};

/// The suffixes that a series name may add to the name of its metric family.
const SUFFIXES: [&str; 6] = ["_total", "_bucket", "_sum", "_count", "_created", "_info"];

/// For each family with series that were sent with their labels: whether any of them is stored.
#[derive(Debug, Default)]
pub(crate) struct StoredFamilies(HashMap<String, bool>);

impl StoredFamilies {
    pub(crate) fn add(&mut self, part: &Part, report: &ShardReport) {
        for (series, reference) in part.batch.series.iter().zip(&report.refs) {
            let ShardSeries::New { labels, .. } = series else { continue };
            let name = labels.metric_name();
            for family in SUFFIXES.iter().filter_map(|suffix| name.strip_suffix(suffix)).chain([name]) {
                match self.0.get_mut(family) {
                    Some(is_stored) => *is_stored |= reference.is_some(),
                    None => drop(self.0.insert(family.to_owned(), reference.is_some())),
                }
            }
        }
    }

    fn is_rejected(&self, family: &str) -> bool {
        self.0.get(family) == Some(&false)
    }
}

/// Whether the metadata of `batch` must be sent after its series, because a series limit may reject
/// them.
pub(crate) fn must_wait_for_series(batch: &WriteBatch, settings: &Settings, parts: &[Part]) -> bool {
    let is_new = |series: &ShardSeries| matches!(series, ShardSeries::New { .. });
    !batch.metadata.is_empty()
        && settings.tenants.for_tenant(batch.tenant.as_str()).has_series_limits()
        && parts.iter().any(|part| part.batch.series.iter().any(is_new))
}

impl Ingest {
    /// Commits the series of `parts`, and then the metadata of the families that were not rejected.
    pub(crate) async fn send_series_first(
        &self,
        batch: &WriteBatch,
        settings: &Settings,
        mut parts: Vec<Part>,
        outcome: &mut WriteOutcome,
    ) -> Result<(), Failure> {
        parts.retain(|part| !part.origins.is_empty());
        parts.iter_mut().for_each(|part| Arc::make_mut(&mut part.batch).metadata.clear());
        outcome.families = Some(StoredFamilies::default());
        self.send_all_parts(batch, settings, parts, outcome).await?;

        let families = outcome.families.take().unwrap_or_default();
        let metadata = batch.metadata.iter().filter(|entry| !families.is_rejected(&entry.family));
        let metadata_batch =
            WriteBatch { metadata: metadata.cloned().collect(), ..WriteBatch::new(batch.tenant.clone()) };
        let parts = self.plan_parts(&metadata_batch, settings, outcome)?;
        self.send_all_parts(&metadata_batch, settings, parts, outcome).await
    }
}
