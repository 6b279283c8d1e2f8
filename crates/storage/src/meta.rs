//! The meta group's state: a small ordered key-value table, stored together with its mark (the Raft
//! state as of the last applied log entry).

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, OnceLock};

use model::LogIndex;
use parking_lot::Mutex;

use crate::StorageError;
use crate::codec::{
    Reader, decode_checksummed_record, encode_checksummed_record, put_length_prefixed_bytes,
    put_varint,
};
use crate::kv::{Batch, Family, Kv, for_each_key_with_prefix};
use crate::transfer::{IncomingState, Packer, PieceSink, Subject};

/// The database key under which the applied log index and Raft state are stored. The table's own
/// keys are prefixed with the byte 1.
const MARK_KEY: [u8; 1] = [0];
const VERSION: u8 = 1;

/// One change to the meta group's key-value table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetaWrite {
    /// Sets `key` to `value`.
    Put {
        /// The key to set.
        key: Vec<u8>,
        /// The value to store under the key.
        value: Vec<u8>,
    },
    /// Removes `key` if it exists.
    Delete {
        /// The key to remove.
        key: Vec<u8>,
    },
}

/// A key of the meta table and its value.
pub type MetaPair = (Vec<u8>, Vec<u8>);

/// The meta group's table. Applied changes are visible at once and durable after the next
/// [`MetaTable::flush`], or after any shard's flush that began later. Until then they can be
/// replayed from the log.
#[derive(Debug)]
pub struct MetaTable {
    kv: Arc<dyn Kv>,
    marks: Mutex<Marks>,
    /// A description of the first corrupt record that was found.
    first_corruption: OnceLock<String>,
    /// The number of changes under each key prefix whose count has been requested.
    change_counts: Mutex<BTreeMap<Vec<u8>, u64>>,
}

#[derive(Debug)]
struct Marks {
    /// Whether any entry was applied. The index alone cannot show that, because 0 is a valid index.
    has_applied: bool,
    applied: (u64, Vec<u8>),
    durable: (u64, Vec<u8>),
}

fn database_key_for_meta_table_key(key: &[u8]) -> Vec<u8> {
    [&[1], key].concat()
}

impl MetaTable {
    pub(crate) fn open(kv: Arc<dyn Kv>) -> Result<Self, StorageError> {
        let corruption_error = |e: crate::entry::DecodeError| {
            StorageError::corrupt("mark of the meta table", e.to_string())
        };
        let record = kv.get(Family::Meta, &MARK_KEY)?;
        let has_applied = record.is_some();
        let mark = match record {
            None => (0, Vec::new()),
            Some(record) => {
                let mut reader = Reader::new(
                    decode_checksummed_record(VERSION, &record).map_err(corruption_error)?,
                );
                (
                    reader.read_varint().map_err(corruption_error)?,
                    reader.read_bytes().map_err(corruption_error)?.to_vec(),
                )
            }
        };
        let marks = Mutex::new(Marks {
            has_applied,
            applied: mark.clone(),
            durable: mark,
        });
        Ok(Self {
            kv,
            marks,
            first_corruption: OnceLock::new(),
            change_counts: Mutex::default(),
        })
    }

    /// Counts the changes to records whose keys begin with `prefix`, from the first call with that
    /// prefix on. An unchanged count means that no such record has changed.
    pub fn change_count_for_key_prefix(&self, prefix: &[u8]) -> u64 {
        let mut counts = self.change_counts.lock();
        *counts.entry(prefix.to_vec()).or_default()
    }

    fn increment_change_counts(&self, is_changed: impl Fn(&[u8]) -> bool) {
        for (prefix, count) in &mut *self.change_counts.lock() {
            *count += u64::from(is_changed(prefix));
        }
    }

    /// Describes the first corrupt record that was found, if any.
    pub(crate) fn first_corruption(&self) -> Option<String> {
        self.first_corruption.get().cloned()
    }

    fn decode_value_and_record_corruption(
        &self,
        key: &[u8],
        record: &[u8],
    ) -> Result<Vec<u8>, StorageError> {
        decode_meta_record(key, record).inspect_err(|error| {
            self.kv.corruption_counter().inc();
            self.first_corruption.get_or_init(|| error.to_string());
        })
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        match self
            .kv
            .get(Family::Meta, &database_key_for_meta_table_key(key))?
        {
            None => Ok(None),
            Some(record) => self
                .decode_value_and_record_corruption(key, &record)
                .map(Some),
        }
    }

    /// Returns all pairs whose key begins with `prefix`, in ascending order.
    pub fn scan_by_prefix(&self, prefix: &[u8]) -> Result<Vec<MetaPair>, StorageError> {
        let mut pairs = Vec::new();
        for_each_key_with_prefix(
            &*self.kv,
            Family::Meta,
            &database_key_for_meta_table_key(prefix),
            |key, record| {
                pairs.push((
                    key[1..].to_vec(),
                    self.decode_value_and_record_corruption(&key[1..], record)?,
                ));
                Ok(())
            },
        )?;
        Ok(pairs)
    }

    /// Applies `writes` atomically, and stores the entry's `index` and the encoded Raft state
    /// `mark` with them. Replaying an index that is already applied changes nothing.
    pub fn apply_writes(
        &self,
        index: LogIndex,
        writes: &[MetaWrite],
        mark: &[u8],
    ) -> Result<(), StorageError> {
        let mut marks = self.marks.lock();
        if marks.has_applied && index.0 <= marks.applied.0 {
            return Ok(());
        }

        let mut batch = Batch::default();
        for write in writes {
            match write {
                MetaWrite::Put { key, value } => {
                    batch.put(
                        Family::Meta,
                        database_key_for_meta_table_key(key),
                        encode_checksummed_record(VERSION, value),
                    );
                }
                MetaWrite::Delete { key } => {
                    batch.delete(Family::Meta, database_key_for_meta_table_key(key))
                }
            }
        }

        let mut body = Vec::new();
        put_varint(&mut body, index.0);
        put_length_prefixed_bytes(&mut body, mark);
        batch.put(
            Family::Meta,
            MARK_KEY.to_vec(),
            encode_checksummed_record(VERSION, &body),
        );

        self.kv.write(batch)?;
        marks.has_applied = true;
        marks.applied = (index.0, mark.to_vec());
        self.increment_change_counts(|prefix| {
            writes.iter().any(|write| match write {
                MetaWrite::Put { key, .. } | MetaWrite::Delete { key } => key.starts_with(prefix),
            })
        });
        Ok(())
    }

    /// Stages a snapshot of a table that has only `pairs`, at the given log index and Raft state.
    pub fn stage_snapshot_of_pairs(
        incoming: &mut IncomingState,
        mark: &(LogIndex, Vec<u8>),
        pairs: &[MetaPair],
    ) -> Result<(), StorageError> {
        let mut body = Vec::new();
        put_varint(&mut body, mark.0.0);
        put_length_prefixed_bytes(&mut body, &mark.1);
        let record =
            |key, value: &[u8]| (Family::Meta, key, encode_checksummed_record(VERSION, value));
        let mut records = vec![record(MARK_KEY.to_vec(), &body)];
        for (key, value) in pairs {
            records.push(record(database_key_for_meta_table_key(key), value));
        }
        incoming.stage_records(mark, &records)
    }

    /// Exports a snapshot of the table to `sink` in pieces, for transfer to another replica.
    pub fn export_snapshot(
        &self,
        known: &HashSet<u128>,
        sink: &mut PieceSink<'_>,
    ) -> Result<(), StorageError> {
        // The lock keeps Raft entries from being applied during the export, which is acceptable
        // because the meta table is small.
        let marks = self.marks.lock();
        let mark = (LogIndex(marks.applied.0), marks.applied.1.clone());
        let mut packer = Packer::begin_snapshot(Subject::Meta, &mark, known, sink);
        packer.begin_column_family_section(Family::Meta);
        for_each_key_with_prefix(&*self.kv, Family::Meta, &[], |key, record| {
            packer.add_key_value_to_snapshot(key, record);
            Ok(())
        })?;
        packer.finish_snapshot();
        Ok(())
    }

    /// Atomically replaces the table with the content of `incoming`. It is durable when this
    /// returns.
    pub(crate) fn install_snapshot(&self, incoming: &IncomingState) -> Result<(), StorageError> {
        let mut marks = self.marks.lock();
        let mut batch = Batch::default();
        batch.delete_range(Family::Meta, Vec::new(), vec![0xff; 16]);
        incoming.for_each_snapshot_record(|family, key, record| {
            if family != Family::Meta {
                return Err(StorageError::corrupt(
                    "meta state from another node",
                    "a record of another family",
                ));
            }
            batch.put(family, key.to_vec(), record.to_vec());
            Ok(())
        })?;

        self.kv.write(batch)?;
        self.kv.flush()?;
        if let Some((index, mark)) = incoming.snapshot_index_and_raft_state() {
            marks.has_applied = true;
            marks.applied = (index.0, mark.clone());
            marks.durable = marks.applied.clone();
        }
        self.increment_change_counts(|_| true);
        Ok(())
    }

    /// Returns the index of the last applied log entry, and the encoded Raft state stored with it.
    pub fn applied_index_and_raft_state(&self) -> (LogIndex, Vec<u8>) {
        let marks = self.marks.lock();
        (LogIndex(marks.applied.0), marks.applied.1.clone())
    }

    /// Returns the last applied log index that survives a crash, and the encoded Raft state stored
    /// with it.
    pub fn durable_index_and_raft_state(&self) -> (LogIndex, Vec<u8>) {
        let marks = self.marks.lock();
        (LogIndex(marks.durable.0), marks.durable.1.clone())
    }

    /// Makes all applied changes durable and returns the durable index.
    pub fn flush(&self) -> Result<LogIndex, StorageError> {
        let applied = self.raft_state_to_flush();
        self.kv.flush()?;
        self.record_flushed_raft_state(applied);
        Ok(self.durable_index_and_raft_state().0)
    }

    /// Returns the log index and Raft state that the next flush of the database makes durable.
    pub(crate) fn raft_state_to_flush(&self) -> (u64, Vec<u8>) {
        self.marks.lock().applied.clone()
    }

    /// Records that `mark`, the log index and Raft state that [`Self::raft_state_to_flush`]
    /// returned before a successful flush, is now durable.
    pub(crate) fn record_flushed_raft_state(&self, mark: (u64, Vec<u8>)) {
        let mut marks = self.marks.lock();
        if mark.0 >= marks.durable.0 {
            marks.durable = mark;
        }
    }
}

fn decode_meta_record(key: &[u8], record: &[u8]) -> Result<Vec<u8>, StorageError> {
    let place = || format!("meta record {:?}", String::from_utf8_lossy(key));
    decode_checksummed_record(VERSION, record)
        .map(<[u8]>::to_vec)
        .map_err(|e| StorageError::corrupt(place(), e.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::MemoryKv;

    #[test]
    fn applied_writes_are_visible_at_once_and_durable_after_a_flush() {
        let kv = Arc::new(MemoryKv::new());
        let table = MetaTable::open(kv.clone()).unwrap();
        let put = |k: &str, v: &str| MetaWrite::Put {
            key: k.into(),
            value: v.into(),
        };
        let prefixes = ["a/", "a/2", "a/3", "c"];
        let counts = || prefixes.map(|it| table.change_count_for_key_prefix(it.as_bytes()));
        assert_eq!(counts(), [0; 4]);

        table
            .apply_writes(
                LogIndex(3),
                &[put("a/1", "x"), put("a/2", "y"), put("b", "z")],
                b"m3",
            )
            .unwrap();
        assert_eq!(table.get(b"a/1").unwrap(), Some(b"x".to_vec()));
        assert_eq!(table.scan_by_prefix(b"a/").unwrap().len(), 2);
        assert_eq!(counts(), [1, 1, 0, 0]);
        assert_eq!(table.durable_index_and_raft_state().0, LogIndex(0));

        assert_eq!(table.flush().unwrap(), LogIndex(3));
        table
            .apply_writes(
                LogIndex(4),
                &[MetaWrite::Delete { key: b"b".to_vec() }],
                b"m4",
            )
            .unwrap();
        table
            .apply_writes(LogIndex(4), &[put("b", "again")], b"m4")
            .unwrap();
        assert_eq!(table.get(b"b").unwrap(), None);

        kv.cut_power();
        let table = MetaTable::open(kv.clone()).unwrap();
        assert_eq!(
            table.applied_index_and_raft_state(),
            (LogIndex(3), b"m3".to_vec())
        );
        assert_eq!(table.get(b"b").unwrap(), Some(b"z".to_vec()));

        kv.corrupt_value(Family::Meta, &database_key_for_meta_table_key(b"b"), |v| {
            *v.last_mut().unwrap() ^= 1
        });
        assert!(matches!(table.get(b"b"), Err(StorageError::Corrupt { .. })));
    }
}
