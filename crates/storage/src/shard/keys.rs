//! Keys of the database: big-endian, so that related records are adjacent. Documented in
//! `FORMAT.md`.
//!
//! - Pages: retention class u8, day u32, shard u32, source u32, group u32, out-of-order flag u8,
//!   oldest time u64, newest time u64, number u64.
//! - Sealed indexes: class u8, day u32, shard u32, tenant u32, part u32.
//! - State: shard u32, kind u8, then a suffix that depends on the kind.

use model::ShardId;

/// The first byte of page and index keys. It names a retention class, of which there is only one so
/// far.
pub(crate) const RETENTION_CLASS: u8 = 0;

/// The kinds of records that store a shard's head in the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum StateKind {
    /// The shard's mark (applied log index and Raft state), counters and tenants. One record per
    /// shard.
    Mark = 0,
    /// The series slots and the open tile (recent samples not yet in chunks) of a source (the
    /// series of one target). One record per source.
    Source = 1,
    /// The labels of a series, its source (target) and its slot (position in that source). One
    /// record per series, keyed by series ref.
    Series = 2,
    /// The scrape targets. One record per shard.
    Targets = 3,
    /// The type, help and unit entries of a metric family. One record per tenant and family.
    Metadata = 4,
    /// The tombstone of a deletion. One record per deletion, keyed by its log index.
    Tombstone = 5,
    /// An exemplar. One database record per exemplar, keyed by tenant and number.
    Exemplar = 6,
    /// The fences that reject scrapes by former owners of scrape targets, for all buckets into
    /// which the targets are divided. One record per shard.
    Fences = 7,
    /// The next id for a source (the series of one target), and the retired sources. One record per
    /// shard.
    Retired = 8,
    /// The retention cutoffs of series that have a shorter retention than the shard. One record per
    /// shard.
    SeriesFloors = 9,
    /// The index of the log entry that froze the shard for a split. At most one record per shard.
    Split = 10,
    /// Marks the records and files of a shard as the incomplete copy that a split is preparing.
    Preparation = 11,
    /// An exemplar that arrived out of order, in the format of [`Self::Exemplar`].
    LateExemplar = 12,
    /// The files from which the file of a day was trimmed. One record per day, at most.
    Origin = 13,
}

fn sortable_day_bytes(day: i64) -> [u8; 4] {
    let day = day.clamp(i64::from(i32::MIN), i64::from(i32::MAX)) as i32;
    ((day as u32) ^ 1 << 31).to_be_bytes()
}

fn sortable_time_bytes(time: i64) -> [u8; 8] {
    ((time as u64) ^ 1 << 63).to_be_bytes()
}

/// Returns the key prefix of a shard's state records of one kind.
pub(crate) fn shard_state_key_prefix(shard: ShardId, kind: StateKind) -> Vec<u8> {
    let mut key = shard.0.to_be_bytes().to_vec();
    key.push(kind as u8);
    key
}

/// Returns the key of the state record of `kind` that is identified by the `u32` `number`, such as
/// a source id.
pub(crate) fn shard_state_key_with_u32_id(shard: ShardId, kind: StateKind, number: u32) -> Vec<u8> {
    let mut key = shard_state_key_prefix(shard, kind);
    key.extend_from_slice(&number.to_be_bytes());
    key
}

/// Returns the key of the state record of `kind` that is identified by the `u64` `number`, such as
/// a series ref.
pub(crate) fn shard_state_key_with_u64_id(shard: ShardId, kind: StateKind, number: u64) -> Vec<u8> {
    let mut key = shard_state_key_prefix(shard, kind);
    key.extend_from_slice(&number.to_be_bytes());
    key
}

/// Returns the key prefix of a shard's pages or indexes of one day.
pub(crate) fn shard_day_key_prefix(day: i64, shard: ShardId) -> Vec<u8> {
    let mut key = Vec::with_capacity(PAGE_KEY_LEN);
    key.push(RETENTION_CLASS);
    key.extend_from_slice(&sortable_day_bytes(day));
    key.extend_from_slice(&shard.0.to_be_bytes());
    key
}

/// Returns the key prefix of one day's storage pages of a source (the series of one target).
pub(crate) fn page_key_prefix_for_target(day: i64, shard: ShardId, source: u32) -> Vec<u8> {
    let mut key = shard_day_key_prefix(day, shard);
    key.extend_from_slice(&source.to_be_bytes());
    key
}

/// Returns the key prefix of one day's storage pages of a group of adjacent series (slots) within a
/// source (the series of one target).
pub(crate) fn page_key_prefix_for_series_group(
    day: i64,
    shard: ShardId,
    source: u32,
    group: u32,
) -> Vec<u8> {
    let mut key = page_key_prefix_for_target(day, shard, source);
    key.extend_from_slice(&group.to_be_bytes());
    key
}

/// Returns the key at which to seek for the in-order or out-of-order storage pages that begin at
/// `min_time` or later. `group` is the key prefix of a group of series, from
/// [`page_key_prefix_for_series_group`].
pub(crate) fn storage_page_seek_key(group: &[u8], is_out_of_order: bool, min_time: i64) -> Vec<u8> {
    [
        group,
        &[u8::from(is_out_of_order)],
        &sortable_time_bytes(min_time),
    ]
    .concat()
}

/// The decoded database key of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PageKey {
    pub(crate) day: i64,
    pub(crate) shard: u32,
    pub(crate) source: u32,
    pub(crate) group: u32,
    pub(crate) is_out_of_order: bool,
    pub(crate) min_time: i64,
    pub(crate) max_time: i64,
    pub(crate) number: u64,
}

/// The length of a page key in bytes.
const PAGE_KEY_LEN: usize = 1 + 4 + 4 + 4 + 4 + 1 + 8 + 8 + 8;

impl PageKey {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut key = page_key_prefix_for_series_group(
            self.day,
            ShardId(self.shard),
            self.source,
            self.group,
        );
        key.push(u8::from(self.is_out_of_order));
        key.extend_from_slice(&sortable_time_bytes(self.min_time));
        key.extend_from_slice(&sortable_time_bytes(self.max_time));
        key.extend_from_slice(&self.number.to_be_bytes());
        key
    }

    pub(crate) fn decode(key: &[u8]) -> Option<Self> {
        if key.len() != PAGE_KEY_LEN || key[0] != RETENTION_CLASS {
            return None;
        }
        let read_u32 = |offset: usize| {
            key[offset..offset + 4]
                .iter()
                .fold(0u32, |w, b| w << 8 | u32::from(*b))
        };
        let read_u64 = |offset: usize| {
            key[offset..offset + 8]
                .iter()
                .fold(0u64, |w, b| w << 8 | u64::from(*b))
        };
        Some(Self {
            day: i64::from((read_u32(1) ^ 1 << 31) as i32),
            shard: read_u32(5),
            source: read_u32(9),
            group: read_u32(13),
            is_out_of_order: key[17] != 0,
            min_time: (read_u64(18) ^ 1 << 63) as i64,
            max_time: (read_u64(26) ^ 1 << 63) as i64,
            number: read_u64(34),
        })
    }
}

impl PageKey {
    /// Returns a human-readable description of the page.
    pub(crate) fn format_page_description(&self) -> String {
        format!(
            "page of day {}, shard {}, source {}, group {}, times {} to {}",
            self.day, self.shard, self.source, self.group, self.min_time, self.max_time
        )
    }
}

/// The kind of a database record of a shard's state, with the ids that are needed to salvage data
/// from a corrupt database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StateRecordKind {
    Mark,
    Source { shard: u32, source: u32 },
    Series { shard: u32 },
    Preparation,
    Other,
}

/// Returns a description and the kind of the shard state record at the database `key`.
pub(crate) fn classify_shard_state_key(key: &[u8]) -> (String, StateRecordKind) {
    let read_u32 = |offset: usize| {
        Some(u32::from_be_bytes(
            key.get(offset..offset + 4)?.try_into().ok()?,
        ))
    };
    let (Some(shard), Some(kind)) = (read_u32(0), key.get(4)) else {
        return (format!("state record {key:02x?}"), StateRecordKind::Other);
    };

    let rest = &key[5..];
    match *kind {
        k if k == StateKind::Mark as u8 => {
            (format!("mark of shard {shard}"), StateRecordKind::Mark)
        }
        k if k == StateKind::Source as u8 => {
            let source = read_u32(5).unwrap_or(0);
            (
                format!("source {source} of shard {shard}"),
                StateRecordKind::Source { shard, source },
            )
        }
        k if k == StateKind::Series as u8 => (
            format!("series {rest:02x?} of shard {shard}"),
            StateRecordKind::Series { shard },
        ),
        k if k == StateKind::Targets as u8 => (
            format!("scrape targets of shard {shard}"),
            StateRecordKind::Other,
        ),
        k if k == StateKind::Metadata as u8 => (
            format!("metadata {rest:02x?} of shard {shard}"),
            StateRecordKind::Other,
        ),
        k if k == StateKind::Tombstone as u8 => (
            format!("deletion {rest:02x?} of shard {shard} (the deleted samples reappear)"),
            StateRecordKind::Other,
        ),
        k if k == StateKind::Exemplar as u8 || k == StateKind::LateExemplar as u8 => (
            format!("exemplar {rest:02x?} of shard {shard}"),
            StateRecordKind::Other,
        ),
        k if k == StateKind::Fences as u8 => (
            format!("owners of scrape targets in shard {shard}"),
            StateRecordKind::Other,
        ),
        k if k == StateKind::Retired as u8 => (
            format!("retired sources of shard {shard}"),
            StateRecordKind::Other,
        ),
        k if k == StateKind::SeriesFloors as u8 => (
            format!("retention rules of shard {shard}"),
            StateRecordKind::Other,
        ),
        k if k == StateKind::Split as u8 => {
            (format!("split of shard {shard}"), StateRecordKind::Other)
        }
        k if k == StateKind::Preparation as u8 => (
            format!("preparation of shard {shard}"),
            StateRecordKind::Preparation,
        ),
        _ => (format!("state record {key:02x?}"), StateRecordKind::Other),
    }
}

/// Returns the day at the start of a page or index key.
pub(crate) fn day_of_database_key(key: &[u8]) -> Option<i64> {
    let bytes: [u8; 4] = key.get(1..5)?.try_into().ok()?;
    Some(i64::from((u32::from_be_bytes(bytes) ^ 1 << 31) as i32))
}

/// Returns the database key of one record of a day's index. `part` selects the record, such as the
/// label index or the series locations.
pub(crate) fn day_index_key(day: i64, shard: ShardId, tenant: u32, part: u32) -> Vec<u8> {
    let mut key = shard_day_key_prefix(day, shard);
    key.extend_from_slice(&tenant.to_be_bytes());
    key.extend_from_slice(&part.to_be_bytes());
    key
}

/// Returns the key of the record of a day file. It sorts after the day's other index keys.
pub(crate) fn day_file_key(day: i64, shard: ShardId) -> Vec<u8> {
    day_index_key(day, shard, u32::MAX, 2)
}

/// Returns the shard and day of a key built by [`day_file_key`], or `None` for any other key.
pub(crate) fn parse_day_file_key(key: &[u8]) -> Option<(ShardId, i64)> {
    let day = day_of_database_key(key)?;
    let shard = ShardId(u32::from_be_bytes(key.get(5..9)?.try_into().ok()?));
    (key == day_file_key(day, shard)).then_some((shard, day))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_page_keys_keep_their_order_and_round_trip() {
        let mut keys = Vec::new();
        for day in [-3, 0, 20_000] {
            for is_out_of_order in [false, true] {
                for min_time in [i64::MIN, -1, 0, 1, i64::MAX] {
                    keys.push(PageKey {
                        day,
                        shard: 7,
                        source: 1,
                        group: 2,
                        is_out_of_order,
                        min_time,
                        max_time: 5,
                        number: 9,
                    });
                }
            }
        }

        let encoded: Vec<_> = keys.iter().map(PageKey::encode).collect();
        assert!(encoded.is_sorted());
        for (key, bytes) in keys.iter().zip(&encoded) {
            assert_eq!(PageKey::decode(bytes), Some(*key));
            assert_eq!(day_of_database_key(bytes), Some(key.day));
        }
    }
}
