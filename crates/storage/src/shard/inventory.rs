//! What a new cluster needs, besides the objects, to read the cold days of a lost shard: the names of
//! its tenants, its range and counters, and what hides deleted and expired samples.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::{LogIndex, ShardId, TenantId};

use super::keys::{self, StateKind};
use super::{DayFileHandle, Shard, persist};
use crate::StorageError;
use crate::codec::{
    DecodeError, Reader, decode_checksummed_record, encode_checksummed_record,
    put_length_prefixed_bytes, put_signed_varint, put_varint,
};
use crate::cold::ColdObject;
use crate::day_file::{DayFile, DayReader, FileId, FileRecord, Origin};
use crate::kv::Family;
use crate::transfer::IncomingState;

const VERSION: u8 = 1;

/// The key and the value of a state record.
type StateRecord = (Vec<u8>, Vec<u8>);

/// A cold day file of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColdFile {
    /// The object that has its samples.
    pub object: ColdObject,
    /// Whether the last read found a part of the object missing or corrupt.
    pub is_bad: bool,
    sequence: u64,
    origin: Option<Origin>,
}

impl ColdFile {
    /// Describes an object that no inventory lists. All known deletions apply to it.
    pub fn unconfirmed(object: ColdObject) -> Self {
        Self {
            object,
            is_bad: false,
            sequence: 0,
            origin: None,
        }
    }

    /// Returns the files from which this one can be written again.
    pub fn ancestors(&self) -> impl Iterator<Item = FileId> {
        let ancestors = self.origin.iter().flat_map(|origin| &origin.ancestors);
        ancestors.map(|(id, _)| *id)
    }

    fn encode_into(&self, out: &mut Vec<u8>) {
        let object = &self.object;
        object.file.encode_into(out);
        put_signed_varint(out, object.day);
        for number in [
            object.owner,
            object.nonce,
            object.shard.0.into(),
            self.sequence,
        ] {
            put_varint(out, number);
        }
        out.extend([u8::from(self.is_bad), u8::from(self.origin.is_some())]);
        self.origin.iter().for_each(|it| it.encode_into(out));
    }

    fn decode_from(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            object: ColdObject {
                file: FileId::decode_from(reader)?,
                day: reader.read_signed_varint()?,
                owner: reader.read_varint()?,
                nonce: reader.read_varint()?,
                shard: ShardId(reader.read_varint32("shard")?),
            },
            sequence: reader.read_varint()?,
            is_bad: reader.read_u8()? != 0,
            origin: (reader.read_u8()? != 0)
                .then(|| Origin::decode_from(reader))
                .transpose()?,
        })
    }
}

/// The cold days of one shard, and the state without which they cannot be read correctly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColdInventory {
    /// The shard.
    pub shard: ShardId,
    /// The tenants, by their numbers in the day files.
    pub tenants: Vec<TenantId>,
    /// The cold files, at most one per day.
    pub files: Vec<ColdFile>,
    /// The days with samples that are in no object. A cold day may be among them.
    pub local_days: BTreeSet<i64>,
    /// The time before which all samples have expired, in ms.
    pub floor: i64,
    /// Whether retention rules hide further samples.
    pub has_retention_rules: bool,
    /// The deletions whose samples may still be in the objects.
    tombstones: Vec<StateRecord>,
    series_floors: StateRecord,
    next_ref: u64,
    /// The records of the mark and of the retired sources, which change all the time.
    counters: Vec<StateRecord>,
    mark: (LogIndex, Vec<u8>),
}

impl Shard {
    /// Describes the shard's cold days. Blocks.
    pub fn cold_inventory(&self) -> Result<ColdInventory, StorageError> {
        let mut local_days = self.days_with_samples_in_memory();
        let key = |kind| keys::shard_state_key_prefix(self.id, kind);
        // The lock keeps a tombstone from being dropped between a rewrite and this listing.
        let state = self.lock_state_unless_reads_blocked()?;
        let head = &state.head;
        let mut cold_files = Vec::new();
        for (day, stored) in self.days.stored.read().iter() {
            let file = stored.file.clone().filter(|it| it.record.cold.is_some());
            if stored.has_pages || file.is_none() {
                local_days.insert(*day);
            }
            cold_files.extend(file);
        }
        // The new samples of a replacement are lost with the disks, so the old ones stay.
        let deletions = head
            .tombstones
            .iter()
            .filter(|it| !it.is_sample_replacement());
        let tombstones = Vec::from_iter(deletions.cloned());
        let mark = persist::encode_raft_state_and_head_counters(head, head.range, &state.mark);
        let mut inventory = ColdInventory {
            shard: self.id,
            tenants: head.tenants.clone(),
            files: Vec::new(),
            local_days,
            floor: head.floor,
            has_retention_rules: !head.series_floors.0.is_empty(),
            tombstones: Vec::new(),
            series_floors: (
                key(StateKind::SeriesFloors),
                persist::encode_series_retention_floors(head),
            ),
            next_ref: head.next_ref,
            counters: vec![
                (key(StateKind::Mark), mark),
                (
                    key(StateKind::Retired),
                    persist::encode_next_source_id(head),
                ),
            ],
            mark: (LogIndex(state.mark.index), state.mark.bytes.clone()),
        };
        drop(state);

        for tombstone in tombstones {
            let key =
                keys::shard_state_key_with_u64_id(self.id, StateKind::Tombstone, tombstone.index);
            (inventory.tombstones).push((key, persist::encode_tombstone(&tombstone)));
        }
        for file in cold_files {
            inventory.files.extend(self.describe_cold_file(&file)?);
        }
        Ok(inventory)
    }

    fn describe_cold_file(&self, file: &DayFile) -> Result<Option<ColdFile>, StorageError> {
        let origin = self.origin_of(file)?;
        let bad_parts = self.files.cold.bad_parts.lock();
        Ok(file.cold_object().map(|object| ColdFile {
            object,
            is_bad: !bad_parts.is_empty()
                && object.part_keys().any(|key| bad_parts.contains_key(&key)),
            sequence: file.record.sequence,
            origin,
        }))
    }
}

fn put_records(out: &mut Vec<u8>, records: &[StateRecord]) {
    put_varint(out, records.len() as u64);
    for (key, value) in records {
        put_length_prefixed_bytes(out, key);
        put_length_prefixed_bytes(out, value);
    }
}

fn read_list<T, C: FromIterator<T>>(
    reader: &mut Reader<'_>,
    read: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<C, DecodeError> {
    (0..reader.read_count(1)?).map(|_| read(reader)).collect()
}

fn read_record(reader: &mut Reader<'_>) -> Result<StateRecord, DecodeError> {
    Ok((reader.read_bytes()?.to_vec(), reader.read_bytes()?.to_vec()))
}

impl ColdInventory {
    /// Returns bytes that change only if a recovery would then have another result.
    pub fn encode_essentials(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_varint(&mut out, self.shard.0.into());
        put_varint(&mut out, self.tenants.len() as u64);
        for tenant in &self.tenants {
            put_length_prefixed_bytes(&mut out, tenant.as_str().as_bytes());
        }
        put_varint(&mut out, self.files.len() as u64);
        self.files.iter().for_each(|it| it.encode_into(&mut out));
        put_varint(&mut out, self.local_days.len() as u64);
        (self.local_days.iter()).for_each(|day| put_signed_varint(&mut out, *day));
        put_signed_varint(&mut out, self.floor);
        out.push(self.has_retention_rules.into());
        put_records(&mut out, &self.tombstones);
        put_length_prefixed_bytes(&mut out, &self.series_floors.0);
        put_length_prefixed_bytes(&mut out, &self.series_floors.1);
        out
    }

    /// Encodes the inventory, with a version and a checksum.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.encode_essentials();
        put_varint(&mut out, self.next_ref);
        put_records(&mut out, &self.counters);
        put_varint(&mut out, self.mark.0.0);
        put_length_prefixed_bytes(&mut out, &self.mark.1);
        encode_checksummed_record(VERSION, &out)
    }

    /// Decodes the result of [`ColdInventory::encode`].
    pub fn decode(record: &[u8]) -> Result<Self, StorageError> {
        let decode = || {
            let reader = &mut Reader::new(decode_checksummed_record(VERSION, record)?);
            Ok(Self {
                shard: ShardId(reader.read_varint32("shard")?),
                tenants: read_list(reader, |reader| {
                    TenantId::new(reader.read_str()?).map_err(|_| reader.invalid_field("tenant"))
                })?,
                files: read_list(reader, ColdFile::decode_from)?,
                local_days: read_list(reader, |reader| reader.read_signed_varint())?,
                floor: reader.read_signed_varint()?,
                has_retention_rules: reader.read_u8()? != 0,
                tombstones: read_list(reader, read_record)?,
                series_floors: read_record(reader)?,
                next_ref: reader.read_varint()?,
                counters: read_list(reader, read_record)?,
                mark: (
                    LogIndex(reader.read_varint()?),
                    reader.read_bytes()?.to_vec(),
                ),
            })
        };
        decode()
            .map_err(|error: DecodeError| StorageError::corrupt("an inventory", error.to_string()))
    }

    /// Returns whether the shard knew all tenants and series of an unconfirmed file. New ones would
    /// otherwise get their numbers. Blocks.
    pub fn covers(&self, DayFileHandle(file): &DayFileHandle) -> Result<bool, StorageError> {
        let mut reader = DayReader::new(file)?;
        for ordinal in 0..reader.series_count() {
            if reader.locate_series_by_ordinal(ordinal)?.2 >= self.next_ref {
                return Ok(false);
            }
        }
        let numbers = file.tenant_numbers()?;
        Ok(numbers.iter().all(|it| (*it as usize) < self.tenants.len()))
    }

    /// Returns the tenants that have series in a file of this shard. Blocks.
    pub fn tenants_of(&self, file: &DayFileHandle) -> Result<Vec<TenantId>, StorageError> {
        let numbers = file.0.tenant_numbers()?.into_iter();
        Ok(Vec::from_iter(
            numbers.filter_map(|it| self.tenants.get(it as usize).cloned()),
        ))
    }

    /// Writes `file` again from one of its [`ColdFile::ancestors`]. Blocks.
    pub fn trim_again(
        &self,
        file: &ColdFile,
        DayFileHandle(ancestor): &DayFileHandle,
    ) -> Result<DayFileHandle, StorageError> {
        let trim = |origin: &Origin| origin.trim_again(ancestor, &self.tenants);
        let trimmed = file.origin.as_ref().map(trim).transpose()?;
        Ok(DayFileHandle(
            trimmed.unwrap_or_else(|| Arc::clone(ancestor)),
        ))
    }

    /// Stages a snapshot of the shard that has only its cold days. Their skeletons must be staged.
    pub fn stage_snapshot(&self, incoming: &mut IncomingState) -> Result<(), StorageError> {
        let mut records = Vec::new();
        for ColdFile {
            object, sequence, ..
        } in &self.files
        {
            let record = FileRecord {
                id: object.file,
                sequence: *sequence,
                cold: None,
                inherited: Some(object.shard).filter(|shard| *shard != self.shard),
                pending: None,
            };
            let key = keys::day_file_key(object.day, self.shard);
            records.push((Family::Index, key, record.encode()));
        }
        let state = self.counters.iter().chain(&self.tombstones);
        for (key, value) in state.chain([&self.series_floors]) {
            records.push((Family::State, key.clone(), value.clone()));
        }
        incoming.stage_records(&self.mark, &records)
    }
}
