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
use crate::{Ingest, Rules};

/// What the name of a series may add to that of its family.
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

/// Whether the metadata of `batch` may be that of series which a limit rejects.
pub(crate) fn waits_for_series(batch: &WriteBatch, rules: &Rules, parts: &[Part]) -> bool {
    let is_new = |series: &ShardSeries| matches!(series, ShardSeries::New { .. });
    !batch.metadata.is_empty()
        && rules.tenants.of(batch.tenant.as_str()).limits_series()
        && parts.iter().any(|part| part.batch.series.iter().any(is_new))
}

impl Ingest {
    /// Commits the series of `parts`, and then the metadata of the families that were not rejected.
    pub(crate) async fn send_series_first(
        &self,
        batch: &WriteBatch,
        rules: &Rules,
        mut parts: Vec<Part>,
        outcome: &mut WriteOutcome,
    ) -> Result<(), Failure> {
        parts.retain(|part| !part.origins.is_empty());
        parts.iter_mut().for_each(|part| Arc::make_mut(&mut part.batch).metadata.clear());
        outcome.families = Some(StoredFamilies::default());
        self.send_all(batch, rules, parts, outcome).await?;

        let families = outcome.families.take().unwrap_or_default();
        let metadata = batch.metadata.iter().filter(|entry| !families.is_rejected(&entry.family));
        let rest =
            WriteBatch { metadata: metadata.cloned().collect(), ..WriteBatch::new(batch.tenant.clone()) };
        let parts = self.plan(&rest, rules, outcome)?;
        self.send_all(&rest, rules, parts, outcome).await
    }
}
