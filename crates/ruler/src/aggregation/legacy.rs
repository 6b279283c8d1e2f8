//! Reads what earlier Isobar versions stored of an aggregation: its checkpoint, its `:settled`
//! series, and the digest of its rule group.

use model::{Failure, Labels, METRIC_NAME, TimeRange};

use super::checkpoint::Checkpoint;
use super::store::AggregationStore;
use super::{Aggregation, MINUTE};
use crate::Group;
use crate::sample::SampleValue;

/// The metric name suffix of a helper series. It holds the part of a `total` output that was final,
/// because late input samples could no longer change it.
pub(super) const SETTLED_SUFFIX: &str = ":settled";

/// Returns the coordination store key under which earlier versions stored the checkpoint.
pub(super) fn checkpoint_key(group: &Group) -> String {
    format!("aggregation/{:032x}", group.id_hash())
}

/// Returns the value at `time` of each of the `totals` that has a `:settled` series. Earlier versions
/// left late samples out of a `total` output, but included them in that series.
pub(super) async fn read_settled_totals(
    store: &dyn AggregationStore,
    totals: Vec<Labels>,
    time: i64,
) -> Result<Vec<(Labels, SampleValue)>, Failure> {
    let settled_labels = |labels: &Labels| {
        let name = format!("{}{SETTLED_SUFFIX}", labels.metric_name());
        labels.with_label(METRIC_NAME, &name)
    };
    let names = totals.iter().map(settled_labels).collect();
    let mut latest = store
        .newest_samples(names, TimeRange::from_inclusive_bounds(time, time))
        .await?;
    let values = totals.into_iter().filter_map(|labels| {
        let (_, value) = latest.remove(&settled_labels(&labels))?;
        Some((labels, value))
    });
    Ok(values.collect())
}

impl Aggregation {
    /// Returns the aggregation settings that go into the digest of its rule group
    /// ([`Group::content_digest`]), formatted as earlier Isobar versions format them. Nodes compare
    /// the remaining settings by [`Self::output_settings_hash`].
    pub(crate) fn settings_text_for_group_digest(&self) -> String {
        const EARLIER_DEFAULT_SETTLE: i64 = 15 * MINUTE;
        let settle = if self.is_settle_set {
            self.settle
        } else {
            EARLIER_DEFAULT_SETTLE
        };
        format!("{settle} {}", self.staleness_interval)
    }

    /// Converts an aggregation checkpoint (persisted progress) written by an earlier Isobar
    /// version, which holds only the time up to which the `total` outputs were final.
    pub(super) fn convert_legacy_checkpoint(
        &self,
        bytes: &[u8],
        time: i64,
    ) -> Result<Checkpoint, Failure> {
        let (settled_until, _): (i64, serde_json::Value) = serde_json::from_slice(bytes)
            .map_err(|error| Failure::internal(format!("invalid checkpoint: {error}")))?;
        Ok(Checkpoint {
            selectors: self
                .selectors
                .iter()
                .map(|(text, _)| text.clone())
                .collect(),
            relabeling: self.encode_relabeling(),
            aggregated_until: time - self.interval,
            settled_until: time,
            frozen_until: if self.has_running_total_outputs() {
                self.round_down_to_interval_boundary(settled_until)
            } else {
                0
            },
            ..Checkpoint::default()
        })
    }
}
