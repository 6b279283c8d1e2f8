//! Completes a snapshot transfer although some of its day files and pieces (messages with database
//! records) are lost, to restore what is left of a corrupt backup.
//!
//! The content of a lost piece is unknown, but its neighbours bound it: a shard sends its days in
//! order, then the records of its day files, and then its state, which begins with the last applied
//! log id and membership. Only days can be left out.

use std::collections::BTreeSet;

use model::ShardId;

use super::{IncomingState, RECORDS, Subject, VERSION, column_family_number};
use crate::StorageError;
use crate::codec::{Reader, encode_checksummed_record, put_length_prefixed_bytes};
use crate::day_file::{FileRecord, format_day_as_date};
use crate::kv::Family;
use crate::shard::{StateRecordKind, classify_shard_state_key, day_file_key, parse_day_file_key};

/// The length in bytes of the prefix of a day's database keys: retention class, day and shard.
const DAY_PREFIX_LEN: usize = 9;
/// A reserved tenant number. After the prefix of a day's database keys, it identifies the record
/// that marks the day as sealed (completely indexed).
const SEAL_TENANT: [u8; 4] = [0xff; 4];

type Record<'a> = (&'a [u8], &'a [u8]);

impl IncomingState {
    /// Completes a Raft snapshot transfer from which data is missing, in place of receiving its
    /// final message. `lost_pieces` are the positions of the missing messages among those with
    /// database records, and `day_files` is the number of files that the snapshot should have.
    /// Returns descriptions of the lost data, or `None` if the rest is unusable.
    pub fn finish_incomplete_snapshot_transfer(
        &mut self,
        lost_pieces: &BTreeSet<usize>,
        day_files: usize,
    ) -> Result<Option<Vec<String>>, StorageError> {
        let Subject::Shard(shard) = self.subject else {
            return Ok(None);
        };
        let mut filter = LossFilter::new(shard);
        let mut pieces: Vec<Option<u128>> = self.order.drain(..).map(Some).collect();
        for position in lost_pieces {
            pieces.insert(*position, None);
        }

        let mut buffer = Vec::new();
        for piece in pieces {
            let Some(hash) = piece else {
                filter.follows_gap = true;
                buffer.clear();
                continue;
            };
            let (family, is_continued) = self.read_staged_snapshot_piece(hash, &mut buffer)?;
            if is_continued {
                continue;
            }

            match split_into_database_records(&buffer, family, shard) {
                Some(records) => {
                    let Some(kept) =
                        filter.drop_records_referring_to_lost_data(self, family, records)
                    else {
                        return Ok(None);
                    };
                    self.stage_snapshot_records(family, &kept)?;
                }
                // Skip the remainder of a database record that began in a lost piece of the
                // snapshot.
                None if filter.follows_gap => {}
                None => return Ok(None),
            }
            buffer.clear();
        }
        if filter.follows_gap || filter.file_records != day_files {
            return Ok(None);
        }

        self.write_snapshot_piece_order_file()?;
        self.is_complete = true;
        Ok(Some(filter.losses))
    }

    fn stage_snapshot_records(
        &mut self,
        family: Family,
        records: &[Record<'_>],
    ) -> Result<(), StorageError> {
        let mut body = vec![RECORDS, column_family_number(family), 0];
        for (key, value) in records {
            put_length_prefixed_bytes(&mut body, key);
            put_length_prefixed_bytes(&mut body, value);
        }
        self.receive_snapshot_piece(&encode_checksummed_record(VERSION, &body))
            .map(drop)
    }
}

/// Returns the day of a page or index key of `shard`. These keys have the same prefix as the key of
/// the day's file.
fn day_of_page_or_index_key(key: &[u8], shard: ShardId) -> Option<i64> {
    let mut probe_key = day_file_key(0, shard);
    probe_key[..DAY_PREFIX_LEN].copy_from_slice(key.get(..DAY_PREFIX_LEN)?);
    parse_day_file_key(&probe_key)
        .filter(|(found, _)| *found == shard)
        .map(|(_, day)| day)
}

/// Splits `bytes` into records. Returns `None` unless they consist of whole records of `shard`.
pub(super) fn split_into_database_records(
    bytes: &[u8],
    family: Family,
    shard: ShardId,
) -> Option<Vec<Record<'_>>> {
    let mut reader = Reader::new(bytes);
    let mut records = Vec::new();
    while !reader.is_empty() {
        let key = reader.read_bytes().ok()?;
        let is_of_shard = match family {
            Family::State => key.starts_with(&shard.0.to_be_bytes()),
            _ => day_of_page_or_index_key(key, shard).is_some(),
        };
        if !is_of_shard {
            return None;
        }
        records.push((key, reader.read_bytes().ok()?));
    }
    Some(records)
}

/// Filters a corrupt snapshot's database records, removing those that refer to its lost data.
struct LossFilter {
    shard: ShardId,
    follows_gap: bool,
    previous_day: Option<i64>,
    /// The day whose label index may be incomplete. The record that marks it as sealed is dropped,
    /// so that the day is indexed again.
    unsealed_day: Option<i64>,
    file_records: usize,
    losses: Vec<String>,
}

impl LossFilter {
    fn new(shard: ShardId) -> Self {
        Self {
            shard,
            follows_gap: false,
            previous_day: None,
            unsealed_day: None,
            file_records: 0,
            losses: Vec::new(),
        }
    }

    /// Returns those of a snapshot's `records` that do not refer to lost data, or `None` if the
    /// snapshot is unusable because earlier records of the shard's state are lost.
    fn drop_records_referring_to_lost_data<'a>(
        &mut self,
        incoming: &IncomingState,
        family: Family,
        records: Vec<Record<'a>>,
    ) -> Option<Vec<Record<'a>>> {
        let first_key = records.first()?.0;
        let day = day_of_page_or_index_key(first_key, self.shard)
            .filter(|_| family != Family::State && parse_day_file_key(first_key).is_none());
        if std::mem::take(&mut self.follows_gap) {
            if family == Family::State
                && classify_shard_state_key(first_key).1 != StateRecordKind::Mark
            {
                return None;
            }
            self.record_lost_days(day);
            self.unsealed_day = day.filter(|_| family == Family::Index);
        }

        self.previous_day = day;
        if family != Family::Index {
            return Some(records);
        }

        let mut kept = Vec::new();
        for (key, value) in records {
            if let Some((shard, day)) = parse_day_file_key(key) {
                self.file_records += 1;
                let id = FileRecord::decode(value).ok()?.id;
                if !incoming.has_complete_day_file(id) && !incoming.deferred.contains_key(&id.hash)
                {
                    self.losses.push(format!(
                        "shard {shard}: the day file of {}",
                        format_day_as_date(day)
                    ));
                    continue;
                }
            } else if day == self.unsealed_day && key[DAY_PREFIX_LEN..].starts_with(&SEAL_TENANT) {
                continue;
            }
            kept.push((key, value));
        }
        Some(kept)
    }

    fn record_lost_days(&mut self, next_day: Option<i64>) {
        let days = match (
            self.previous_day.map(format_day_as_date),
            next_day.map(format_day_as_date),
        ) {
            (Some(first), Some(last)) if first == last => format!(", of {first}"),
            (Some(first), Some(last)) => format!(", between {first} and {last}"),
            (Some(first), None) => format!(", of {first} or later"),
            (None, Some(last)) => format!(", of {last} or earlier"),
            (None, None) => String::new(),
        };
        self.losses.push(format!(
            "shard {}: samples that were not in a day file yet{days}",
            self.shard
        ));
    }
}
