//! Recognises series of one target that differ only in a label `replica`, such as the lag of each
//! replica of a database.
//!
//! The replicas of an HA pair scrape at different times. Series with the same timestamps but
//! different values come from one scrape, and merging them would drop all but one.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use model::seam::SeriesData;

use super::label_policy::AMBIGUOUS_LABEL;
use super::selection::{Relabeled, format_series};

/// Detects series in one block whose `replica` label belongs to the target rather than to an HA
/// pair.
#[derive(Default)]
pub(super) struct TargetReplicaCheck {
    /// Maps the hash of a series' other labels and of its first chunk's timestamps to the hash of
    /// that chunk's values.
    first_chunks: HashMap<u64, u64>,
}

impl TargetReplicaCheck {
    pub(super) fn fail_if_replica_label_is_not_from_ha_pair(
        &mut self,
        series: &Relabeled,
        first_chunk: &SeriesData,
    ) -> Result<(), String> {
        // Series written by rules are exempt, because the replicas of an HA pair evaluate rules at
        // the same timestamps.
        let name = series.original.metric_name();
        let is_from_rule = name.contains(':') || name.starts_with("ALERTS");
        if series.replica.get(AMBIGUOUS_LABEL).is_none() || is_from_rule {
            return Ok(());
        }

        let mut identity = DefaultHasher::new();
        (series.original.hash128(), &first_chunk.timestamps).hash(&mut identity);
        let mut values = DefaultHasher::new();
        first_chunk
            .values
            .iter()
            .for_each(|value| values.write_u64(value.to_bits()));

        match self.first_chunks.insert(identity.finish(), values.finish()) {
            Some(other) if other != values.finish() => Err(format!(
                "the series {} that differ in the label {AMBIGUOUS_LABEL} have the same timestamps and other values, so they \
                 are not replicas of an HA pair. To keep that label, do not name it with --replica-label; if it is the \
                 server's isobar.ha.replica_label, name any other",
                format_series(&series.original)
            )),
            _ => Ok(()),
        }
    }
}
