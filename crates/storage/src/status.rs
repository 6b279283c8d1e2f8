//! The TSDB status over several shards. A label value may be in any number of them, so each shard
//! lists all of its label pairs and the lists are merged: neither distinct values nor the largest
//! counts follow from the shards' own totals.
//!
//! A shard's status is encoded, since it may come from another node: version u8, series varint,
//! chunks varint, oldest and newest timestamp zigzag, and then the name, value and series count of
//! each label pair until the end.

use hashbrown::HashMap;
use model::METRIC_NAME;
use model::seam::StorageStatus;

use crate::StorageError;
use crate::codec::{DecodeError, Reader, put_length_prefixed_bytes, put_signed_varint, put_varint};

const VERSION: u8 = 1;

/// The series count, chunk count and time range of a TSDB status.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Totals {
    pub(crate) series: u64,
    pub(crate) chunks: u64,
    pub(crate) min_time: i64,
    pub(crate) max_time: i64,
}

impl Default for Totals {
    fn default() -> Self {
        Self {
            series: 0,
            chunks: 0,
            min_time: i64::MAX,
            max_time: i64::MIN,
        }
    }
}

/// Encodes the TSDB status of one shard: its totals, and the series count of each label pair.
pub(crate) fn encode_shard_tsdb_status<'a>(
    totals: Totals,
    pairs: impl Iterator<Item = (&'a str, &'a str, u64)>,
) -> Vec<u8> {
    let mut out = vec![VERSION];
    put_varint(&mut out, totals.series);
    put_varint(&mut out, totals.chunks);
    put_signed_varint(&mut out, totals.min_time);
    put_signed_varint(&mut out, totals.max_time);
    for (name, value, series) in pairs {
        put_length_prefixed_bytes(&mut out, name.as_bytes());
        put_length_prefixed_bytes(&mut out, value.as_bytes());
        put_varint(&mut out, series);
    }
    out
}

/// Merges the results of [`crate::Shard::tsdb_status`] from several shards.
#[derive(Debug, Default)]
pub struct StatusSum {
    totals: Totals,
    /// The number of series by label name and value.
    labels: HashMap<String, HashMap<String, u64>>,
}

impl StatusSum {
    /// Adds the encoded TSDB status of a shard to the sum. After an error the sum is invalid.
    pub fn add_shard_status(&mut self, status: &[u8]) -> Result<(), StorageError> {
        self.decode_and_add_shard_status(&mut Reader::new(status))
            .map_err(|error| StorageError::corrupt("the status of a shard", error.to_string()))
    }

    fn decode_and_add_shard_status(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        match reader.read_u8()? {
            VERSION => {}
            other => return Err(DecodeError::Version(other)),
        }

        let totals = &mut self.totals;
        totals.series = totals.series.saturating_add(reader.read_varint()?);
        totals.chunks = totals.chunks.saturating_add(reader.read_varint()?);
        totals.min_time = totals.min_time.min(reader.read_signed_varint()?);
        totals.max_time = totals.max_time.max(reader.read_signed_varint()?);

        while !reader.is_empty() {
            let name = reader.read_str()?;
            let value = reader.read_str()?;
            let series = self
                .labels
                .entry_ref(name)
                .or_default()
                .entry_ref(value)
                .or_default();
            *series = series.saturating_add(reader.read_varint()?);
        }
        Ok(())
    }

    /// Returns the most memory in bytes that the sum takes until it is turned into a status.
    pub fn memory_bytes(&self) -> u64 {
        /// An entry of a table that is being doubled, and one of the list that is sorted.
        const PAIR_BYTES: usize = 160;
        let values = self.labels.values().flat_map(HashMap::keys);
        values.map(|value| (PAIR_BYTES + value.len()) as u64).sum()
    }

    /// Returns the merged status, with each list truncated to `limit` entries.
    pub fn into_tsdb_status(self, limit: usize) -> StorageStatus {
        let Totals {
            series,
            chunks,
            min_time,
            max_time,
        } = self.totals;
        let owned = |list: Vec<(&String, u64)>| {
            list.into_iter()
                .map(|(name, n)| (name.clone(), n))
                .collect()
        };
        let by_label = |count: fn(&HashMap<String, u64>) -> usize| {
            owned(top_entries_by_count(
                self.labels
                    .iter()
                    .map(|(name, values)| (name, count(values) as u64)),
                limit,
            ))
        };

        let metrics = self
            .labels
            .get(METRIC_NAME)
            .into_iter()
            .flatten()
            .map(|(name, n)| (name, *n));
        let pairs = self
            .labels
            .iter()
            .flat_map(|(name, values)| values.iter().map(move |(value, n)| ((name, value), *n)));
        let pairs = top_entries_by_count(pairs, limit).into_iter();

        StorageStatus {
            series,
            label_pairs: self.labels.values().map(|values| values.len() as u64).sum(),
            chunks,
            min_time,
            max_time,
            series_by_metric: owned(top_entries_by_count(metrics, limit)),
            values_by_label: by_label(HashMap::len),
            memory_by_label: by_label(|values| values.keys().map(String::len).sum()),
            series_by_pair: pairs
                .map(|((name, value), n)| (format!("{name}={value}"), n))
                .collect(),
            warnings: Vec::new(),
        }
    }
}

/// Returns the `limit` largest counts, largest first. Ties are ordered by name.
fn top_entries_by_count<T: Ord>(
    counts: impl Iterator<Item = (T, u64)>,
    limit: usize,
) -> Vec<(T, u64)> {
    let order = |a: &(T, u64), b: &(T, u64)| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0));
    let mut counts: Vec<_> = counts.collect();
    if limit < counts.len() {
        counts.select_nth_unstable_by(limit, order);
        counts.truncate(limit);
    }
    counts.sort_unstable_by(order);
    counts
}
