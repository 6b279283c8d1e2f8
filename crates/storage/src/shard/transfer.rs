//! Exports a shard's state as a snapshot for another node, and installs snapshots from other nodes.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use model::{ReplicaId, ShardId};

use super::days::{Days, days_with_records};
use super::keys::{self, StateKind};
use super::{Shard, State, load, persist};
use crate::StorageError;
use crate::codec::{Reader, decode_checksummed_record, encode_checksummed_record, put_varint};
use crate::day_file::{
    DayFile, FileRecord, cold_temp_file_name, day_file_name, restored_temp_file_name,
    shard_file_name_prefix,
};
use crate::kv::{Batch, Family, Kv, key_prefix_exclusive_upper_bound};
use crate::transfer::{
    IncomingState, Packer, PieceSink, Subject, record_for_receiver, send_day_file,
    send_day_file_of_snapshot, write_snapshot_records,
};

/// The column families in which a shard has records.
const FAMILIES: [Family; 3] = [Family::State, Family::Pages, Family::Index];

impl Shard {
    /// Flushes the shard and sends a consistent snapshot of its state to `sink` in pieces: day by
    /// day from the oldest, then the state records. For pieces in `known_hashes`, only the hash is
    /// sent. Writes and flushes continue meanwhile. Stops early if `sink` returns false.
    pub fn export_snapshot(
        &self,
        known_hashes: &HashSet<u128>,
        sink: &mut PieceSink<'_>,
    ) -> Result<(), StorageError> {
        // Send the large day files first and only then capture the rest of the shard's state, so
        // that the snapshot's Raft log index is still recent when the transfer ends.
        let record_of = |file: &DayFile| {
            record_for_receiver(file, self.origin_for_backups(file)?, known_hashes)
        };
        let mut sent = HashSet::new();
        for file in self
            .stored_days()
            .into_iter()
            .filter_map(|day| self.days.get(day).file)
        {
            let record = record_of(&file)?;
            if !send_day_file_of_snapshot((&file, &record), known_hashes, sink)? {
                return Ok(());
            }
            sent.insert((record.id, record.pending));
        }

        // Block flushes and compaction while the cursors are created, so that all of them see the
        // same state.
        let maintenance = self.maintenance.lock();
        self.flush()?;
        let flush_guard = self.flush_lock.lock();
        let mark = self.durable_raft_state();
        let days = self.stored_days();
        let with_record = |file: Arc<DayFile>| Ok((record_of(&file)?, file));
        let files = self.days.day_files().into_iter().map(with_record);
        let files = files.collect::<Result<Vec<_>, StorageError>>()?;
        let [mut state, mut pages, mut index] =
            FAMILIES.map(|family| self.kv.open_uncached_cursor(family));
        drop((flush_guard, maintenance));

        let mut packer = Packer::begin_snapshot(Subject::Shard(self.id), &mark, known_hashes, sink);
        for day in days {
            let prefix = keys::shard_day_key_prefix(day, self.id);
            let file_key = keys::day_file_key(day, self.id);
            for (family, cursor) in [(Family::Pages, &mut pages), (Family::Index, &mut index)] {
                packer.begin_column_family_section(family);
                cursor.seek(&prefix);
                while let Some((key, value)) = cursor.current_record_with_prefix(&prefix)?
                    && key != file_key
                {
                    packer.add_key_value_to_snapshot(key, value);
                    if !packer.receiver_accepts_more_snapshot_pieces() {
                        return Ok(());
                    }
                    cursor.move_to_next_key();
                }
            }
        }

        // Send the database records that describe the day files together, in one piece of the
        // snapshot. With a piece per day, the cost of a transfer would grow with the retention
        // period.
        packer.begin_column_family_section(Family::Index);
        for (record, file) in &files {
            let key = keys::day_file_key(file.day, self.id);
            packer.add_key_value_to_snapshot(&key, &record.encode());
        }

        packer.begin_column_family_section(Family::State);
        let prefix = self.id.0.to_be_bytes();
        state.seek(&prefix);
        while let Some((key, value)) = state.current_record_with_prefix(&prefix)? {
            packer.add_key_value_to_snapshot(key, value);
            if !packer.receiver_accepts_more_snapshot_pieces() {
                return Ok(());
            }
            state.move_to_next_key();
        }

        let mut ids = Vec::new();
        for (record, file) in files.iter().filter(|(record, _)| record.pending.is_none()) {
            if !sent.contains(&(record.id, None)) {
                packer.send_day_file((file, record))?;
            }
            ids.push(record.id);
        }
        packer.send_day_file_list(&ids);
        packer.finish_snapshot();
        Ok(())
    }

    pub(crate) fn reuse_local_day_files_for_incoming_snapshot(
        &self,
        incoming: &mut IncomingState,
    ) -> Result<(), StorageError> {
        // If any corruption is known, files that were not read yet may be corrupt too, so verify
        // them.
        let is_suspect = self.first_corruption_message().is_some();
        for file in self.days.day_files() {
            if file.is_pending() || incoming.has_complete_day_file(file.record.id) {
                continue;
            }
            if is_suspect && let Err(error) = send_day_file(&file, &HashSet::new(), &mut |_| true) {
                tracing::warn!(%error, "failed to verify a local day file; transferring it");
                continue;
            }
            incoming.link_local_day_file(&*self.files.files, &file)?;
        }
        Ok(())
    }

    /// Replaces the shard's state with the snapshot in `incoming`, as `replica`. Reads and writes
    /// wait meanwhile. Durable on return. After a failure the shard is unusable until the
    /// installation is repeated, which the next start does.
    pub(crate) fn install_snapshot(
        &self,
        replica: ReplicaId,
        incoming: &IncomingState,
    ) -> Result<(), StorageError> {
        self.modify_stored_state_and_reload(
            replica,
            None,
            "failed to install state from another node",
            || replace_shard_records_with_snapshot(&*self.kv, self.id, replica, incoming),
        )
    }

    /// Deletes all data of the shard, durably. From then on reads, including those in progress,
    /// fail with `reason`. Returns the days that had data.
    pub(crate) fn delete_all_data(
        &self,
        replica: ReplicaId,
        reason: String,
    ) -> Result<HashSet<i64>, StorageError> {
        let mut days = HashSet::new();
        self.modify_stored_state_and_reload(
            replica,
            Some(reason),
            "failed to delete the state",
            || {
                self.files.is_removed.store(true, Ordering::SeqCst);
                days = remove_shard_data(&*self.kv, self.id)?;
                Ok(())
            },
        )?;
        Ok(days)
    }

    /// Discards the in-memory state and reloads the durable state, after a failed apply. The log
    /// must then be replayed from [`Shard::durable_raft_state`]. Reads and writes wait meanwhile.
    /// After a failure the shard stays unusable.
    pub fn reload_state_from_disk(&self, replica: ReplicaId) -> Result<(), StorageError> {
        // Loaded data counts as durable, so first flush anything that a failed flush left in the
        // database's memory.
        self.modify_stored_state_and_reload(
            replica,
            None,
            "failed to reload the stored state",
            || self.kv.flush(),
        )
    }

    fn modify_stored_state_and_reload(
        &self,
        replica: ReplicaId,
        read_block_reason: Option<String>,
        error_context: &str,
        modify_stored_state: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut maintenance = self.maintenance.lock();
        *maintenance = super::compact::merge::MaintenanceState::default();
        let _no_flush = self.flush_lock.lock();
        let _no_selects = self.selection_lock.write();
        let mut planner = self.planner.lock();
        let mut state = self.state.write();

        let loaded = modify_stored_state()
            .and_then(|()| load::load_head(&*self.kv, self.id, replica, &self.exemplars))
            .and_then(|loaded| Ok((loaded, Days::load(&*self.kv, &self.files)?)));
        let ((head, mark), days) = match loaded {
            Ok(loaded) => loaded,
            Err(error) => {
                state.apply_error = Some(format!("{error_context}: {error}"));
                return Err(error);
            }
        };

        self.metrics
            .series
            .inc_by(head.active_series_count() as i64 - state.head.active_series_count() as i64);
        self.files.set_owned_series(&head);
        (self.split_index).store(head.split_index.unwrap_or(0), Ordering::SeqCst);
        self.days.replace_all_day_partitions(days);
        self.invalidate_page_label_indexes(|_| true);
        self.days.record_shard_loaded_at_log_index(
            mark.index,
            &head
                .sources
                .iter()
                .flat_map(|s| s.tile.iter().flat_map(|t| t.days_with_samples()))
                .collect(),
        );
        *self.durable.lock() = (mark.index, mark.bytes.clone());

        *self.files.corruption.lock() = None;
        self.files.corrupt_files.lock().clear();
        self.newly_flushed_pages.lock().clear();

        *planner = super::Planner::default();
        *self.changes.lock() = super::changes::ChangeHistory::default();
        *state = State {
            read_block_reason,
            ..State::new(head, mark, &self.days)
        };
        Ok(())
    }
}

/// Replaces a shard's records in the database with a snapshot. Durable on return; after a crash it
/// must be repeated from the beginning.
pub(crate) fn replace_shard_records_with_snapshot(
    kv: &dyn Kv,
    shard: ShardId,
    replica: ReplicaId,
    incoming: &IncomingState,
) -> Result<(), StorageError> {
    delete_shard_records(kv, shard)?;
    let prefix = shard.0.to_be_bytes().to_vec();
    let mark_key = keys::shard_state_key_prefix(shard, StateKind::Mark);

    write_snapshot_records(kv, incoming, &FAMILIES, |family, key, value| {
        if family == Family::State && key == mark_key {
            return replace_replica_id_in_raft_state(value, replica);
        }
        let shard_bytes = if family == Family::State {
            key.get(..4)
        } else {
            key.get(5..9)
        };
        if shard_bytes != Some(&prefix[..]) {
            return Err(StorageError::corrupt(
                "state from another node",
                "a record of another shard",
            ));
        }

        if let Some((_, day)) = keys::parse_day_file_key(key).filter(|_| family == Family::Index) {
            let record = FileRecord::decode(value).map_err(|error| {
                StorageError::corrupt("state from another node", error.to_string())
            })?;
            let (path, record) = incoming.resolve_staged_day_file(record)?;
            if record.pending.is_some() {
                return Ok(record.encode());
            }
            let name = day_file_name(shard, day, record.id);
            kv.day_files()
                .import_by_hard_link(&path, &name)
                .map_err(|error| {
                    StorageError::from_io_error(format!("install day file {name}"), &error)
                })?;
            return Ok(record.encode());
        }
        Ok(value.to_vec())
    })?;
    kv.flush()
}

/// Deletes the files that a crash has left in the middle of replacing a day file.
pub(super) fn remove_temporary_day_files(
    files: &dyn crate::kv::Files,
    shard: ShardId,
) -> std::io::Result<()> {
    files.remove(&cold_temp_file_name(shard))?;
    files.remove(&restored_temp_file_name(shard))
}

/// Durably deletes a shard's day files and database records. Returns the days that had records.
pub(crate) fn remove_shard_data(kv: &dyn Kv, shard: ShardId) -> Result<HashSet<i64>, StorageError> {
    // Delete the day files first: after a crash, the shard's remaining database records trigger the
    // removal again.
    let files = kv.day_files();
    let removed = files
        .list_file_names(&shard_file_name_prefix(shard))
        .and_then(|names| names.iter().try_for_each(|name| files.remove(name)))
        .and_then(|()| remove_temporary_day_files(&*files, shard));
    removed.map_err(|error| {
        StorageError::from_io_error(format!("remove the day files of shard {shard}"), &error)
    })?;
    let days = delete_shard_records(kv, shard)?;
    kv.flush()?;
    Ok(days)
}

/// Deletes a shard's database records without flushing. Returns the days that had records.
fn delete_shard_records(kv: &dyn Kv, shard: ShardId) -> Result<HashSet<i64>, StorageError> {
    let mut days = HashSet::new();
    for family in [Family::Pages, Family::Index] {
        days.extend(days_with_records(kv, family, shard)?);
    }

    let mut batch = Batch::default();
    for (family, from, until) in days.iter().flat_map(|day| day_key_ranges(shard, *day)) {
        batch.delete_range(family, from, until);
    }
    let prefix = shard.0.to_be_bytes().to_vec();
    let until = prefix_upper_bound(&prefix);
    batch.delete_range(Family::State, prefix, until);
    kv.write(batch)?;
    Ok(days)
}

fn prefix_upper_bound(prefix: &[u8]) -> Vec<u8> {
    key_prefix_exclusive_upper_bound(prefix).unwrap_or_else(|| vec![0xff; 16])
}

/// Returns the key ranges of a shard's day in the page and index families.
pub(crate) fn day_key_ranges(shard: ShardId, day: i64) -> [(Family, Vec<u8>, Vec<u8>); 2] {
    let prefix = keys::shard_day_key_prefix(day, shard);
    [Family::Pages, Family::Index]
        .map(|family| (family, prefix.clone(), prefix_upper_bound(&prefix)))
}

/// Returns the id of the replica that the shard's stored state belongs to, or `None` if no state is
/// stored.
pub(crate) fn stored_replica_id(
    kv: &dyn Kv,
    shard: ShardId,
) -> Result<Option<ReplicaId>, StorageError> {
    let Some(record) = kv.get(
        Family::State,
        &keys::shard_state_key_prefix(shard, StateKind::Mark),
    )?
    else {
        return Ok(None);
    };
    let read = decode_checksummed_record(persist::STATE_VERSION, &record)
        .and_then(|body| Reader::new(body).read_varint());
    read.map(|replica| Some(ReplicaId(replica)))
        .map_err(|error| StorageError::corrupt(format!("mark of shard {shard}"), error.to_string()))
}

/// Returns a copy of the mark record (the shard's stored Raft state) with its replica id replaced
/// by `replica`.
fn replace_replica_id_in_raft_state(
    record: &[u8],
    replica: ReplicaId,
) -> Result<Vec<u8>, StorageError> {
    let corrupt = |e: crate::codec::DecodeError| {
        StorageError::corrupt("mark from another node", e.to_string())
    };
    let body = decode_checksummed_record(persist::STATE_VERSION, record).map_err(corrupt)?;
    let mut reader = Reader::new(body);
    reader.read_varint().map_err(corrupt)?;
    let mut new_body = Vec::with_capacity(body.len() + 8);
    put_varint(&mut new_body, replica.0);
    new_body.extend_from_slice(&body[body.len() - reader.remaining_len()..]);
    Ok(encode_checksummed_record(persist::STATE_VERSION, &new_body))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use model::{LogIndex, TimeRange};
    use prometheus_client::registry::Registry;

    use super::super::tests::{
        Node, SERIES, START, all_series_matchers, build_shard_write_batch, read_samples,
    };
    use super::*;
    use crate::head::DAY_MS;
    use crate::kv::{Faults, MemoryKv};
    use crate::{Store, StoreConfig};

    /// Returns a shard with two days of samples, partly flushed.
    fn node_with_samples() -> Node {
        let mut node = Node::new();
        for step in 0..150_i64 {
            let timestamp = START + step * 1_000_000;
            let samples: Vec<_> = (0..SERIES)
                .map(|i| (i, vec![(timestamp, (step * 31 + i as i64) as u64)]))
                .collect();
            node.write_batch(build_shard_write_batch(&samples, None));
            if step == 70 {
                node.shard.flush().unwrap();
            }
        }
        node
    }

    fn export_snapshot_pieces(shard: &Shard, known_hashes: &HashSet<u128>) -> Vec<Vec<u8>> {
        let mut pieces = Vec::new();
        shard
            .export_snapshot(known_hashes, &mut |piece| {
                pieces.push(piece);
                true
            })
            .unwrap();
        pieces
    }

    fn receive_snapshot_pieces(dir: &Path, pieces: &[Vec<u8>]) -> IncomingState {
        let mut incoming = IncomingState::open(dir, Subject::Shard(ShardId(3))).unwrap();
        incoming.restart_snapshot_transfer().unwrap();
        for (at, piece) in pieces.iter().enumerate() {
            assert_eq!(
                incoming.receive_snapshot_piece(piece).unwrap(),
                at + 1 == pieces.len()
            );
        }
        incoming
    }

    fn open_store(kv: &Arc<MemoryKv>) -> Arc<Store> {
        let kv = Arc::clone(kv) as Arc<dyn Kv>;
        Store::open_on_key_value_backend(kv, StoreConfig::default(), &mut Registry::default())
            .unwrap()
    }

    #[test]
    fn installed_snapshot_matches_the_source_shard() {
        let source = node_with_samples();
        let dir = tempfile::tempdir().unwrap();
        let sent = export_snapshot_pieces(&source.shard, &HashSet::new());
        let incoming = receive_snapshot_pieces(dir.path(), &sent);

        let kv = Arc::new(MemoryKv::new());
        let store = open_store(&kv);
        let shard = store.get_or_open_shard(ShardId(3), ReplicaId(8)).unwrap();
        // Installing a snapshot discards the receiving replica's previous state.
        let other = Node::new();
        drop(other);
        store
            .install_snapshot(Subject::Shard(ShardId(3)), ReplicaId(8), &incoming)
            .unwrap();

        assert_eq!(shard.state_hash(), source.shard.state_hash());
        assert_eq!(
            shard.durable_raft_state(),
            source.shard.durable_raft_state()
        );
        let read_all = |shard: &Arc<Shard>| {
            read_samples(
                &*shard.series_reader(),
                all_series_matchers(),
                TimeRange::ALL,
            )
            .unwrap()
        };
        assert_eq!(read_all(&shard), read_all(&source.shard));
        assert_eq!(read_all(&shard).len(), SERIES);

        // The installed state is durable, and belongs to the receiving replica.
        kv.cut_power();
        let reopened = open_store(&kv);
        assert!(
            reopened
                .get_or_open_shard(ShardId(3), ReplicaId(1))
                .is_err(),
            "the state belongs to another replica"
        );
        let reopened = reopened
            .get_or_open_shard(ShardId(3), ReplicaId(8))
            .unwrap();
        assert_eq!(read_all(&reopened), read_all(&source.shard));

        // The next log entry has the same effect on the source shard and on the installed copy.
        let entry = source
            .shard
            .build_retention_floor_entry(START - 90 * DAY_MS, START + DAY_MS);
        let index = LogIndex(source.shard.state_hash().0.0 + 1);
        source.shard.apply_entry(index, &entry, b"m").unwrap();
        reopened.apply_entry(index, &entry, b"m").unwrap();
        assert_eq!(reopened.state_hash(), source.shard.state_hash());
    }

    #[test]
    fn removed_shard_fails_open_readers_and_leaves_no_data() {
        let source = node_with_samples();
        let dir = tempfile::tempdir().unwrap();
        let incoming = receive_snapshot_pieces(
            dir.path(),
            &export_snapshot_pieces(&source.shard, &HashSet::new()),
        );
        let kv = Arc::new(MemoryKv::new());
        let store = open_store(&kv);
        let three = ShardId(3);
        let four = ShardId(4);
        store
            .install_snapshot(Subject::Shard(three), ReplicaId(8), &incoming)
            .unwrap();
        store
            .get_or_open_shard(four, ReplicaId(9))
            .unwrap()
            .advance_applied_raft_state(LogIndex(1), b"m");
        let shard = store.get_or_open_shard(three, ReplicaId(8)).unwrap();
        let reader = shard.series_reader();
        assert!(shard.resource_usage().0 > 0 && shard.resource_usage().1 == SERIES as u64);

        store
            .remove_replica(three, ReplicaId(7), "not this one")
            .unwrap();
        assert_eq!(store.local_replica_id(three).unwrap(), Some(ReplicaId(8)));
        store
            .remove_replica(three, ReplicaId(8), "it moved")
            .unwrap();
        let error = read_samples(&*reader, all_series_matchers(), TimeRange::ALL).unwrap_err();
        assert!(error.to_string().contains("it moved"), "{error}");

        // Flushing the removed shard writes nothing to the database, and a new replica of it starts
        // empty.
        shard.flush().unwrap();
        kv.cut_power();
        let reopened = open_store(&kv);
        assert_eq!(reopened.local_replica_id(three).unwrap(), None);
        assert!(kv.list_keys(Family::Pages).is_empty() && kv.list_keys(Family::Index).is_empty());
        let next = reopened.get_or_open_shard(three, ReplicaId(10)).unwrap();
        assert_eq!(next.applied_raft_state(), (LogIndex(0), Vec::new()));

        // A shard that is not open can be removed too.
        reopened
            .install_snapshot(Subject::Shard(three), ReplicaId(10), &incoming)
            .unwrap();
        drop((next, reopened));
        let reopened = open_store(&kv);
        reopened.remove_replica(three, ReplicaId(10), "").unwrap();
        assert_eq!(reopened.local_replica_id(three).unwrap(), None);
    }

    #[test]
    fn interrupted_snapshot_transfer_resumes_without_resending_received_data() {
        let mut source = node_with_samples();
        let dir = tempfile::tempdir().unwrap();
        let sent = export_snapshot_pieces(&source.shard, &HashSet::new());
        assert!(sent.len() > 4, "{} pieces", sent.len());

        let mut incoming = IncomingState::open(dir.path(), Subject::Shard(ShardId(3))).unwrap();
        for piece in &sent[..sent.len() - 1] {
            assert!(!incoming.receive_snapshot_piece(piece).unwrap());
        }
        drop(incoming);

        source.advance_shard_clock();
        let mut incoming = IncomingState::open(dir.path(), Subject::Shard(ShardId(3))).unwrap();
        assert!(!incoming.is_complete());
        let known: HashSet<u128> = incoming
            .hashes_of_received_snapshot_data()
            .into_iter()
            .collect();
        let resent = export_snapshot_pieces(&source.shard, &known);
        let bytes = |pieces: &[Vec<u8>]| pieces.iter().map(Vec::len).sum::<usize>();
        assert!(
            bytes(&resent) < bytes(&sent),
            "{} of {} bytes again",
            bytes(&resent),
            bytes(&sent)
        );

        incoming.restart_snapshot_transfer().unwrap();
        for piece in &resent {
            incoming.receive_snapshot_piece(piece).unwrap();
        }
        assert!(incoming.is_complete());
        assert!(
            IncomingState::open(dir.path(), Subject::Shard(ShardId(3)))
                .unwrap()
                .is_complete()
        );
        assert!(
            !IncomingState::open(dir.path(), Subject::Shard(ShardId(4)))
                .unwrap()
                .is_complete()
        );

        let kv = Arc::new(MemoryKv::new());
        let store = open_store(&kv);
        store
            .install_snapshot(Subject::Shard(ShardId(3)), ReplicaId(2), &incoming)
            .unwrap();
        let shard = store.get_or_open_shard(ShardId(3), ReplicaId(2)).unwrap();
        assert_eq!(shard.state_hash(), source.shard.state_hash());
        incoming.remove_staging_dir().unwrap();
        assert!(!dir.path().try_exists().unwrap());
    }

    #[test]
    fn corrupt_missing_and_foreign_snapshot_pieces_are_rejected() {
        let source = node_with_samples();
        let sent = export_snapshot_pieces(&source.shard, &HashSet::new());
        for bad_piece in 0..sent.len() {
            let dir = tempfile::tempdir().unwrap();
            let mut incoming = IncomingState::open(dir.path(), Subject::Shard(ShardId(3))).unwrap();
            let mut failed = false;
            for (number, piece) in sent.iter().enumerate() {
                let mut piece = piece.clone();
                if number == bad_piece {
                    let middle = piece.len() / 2;
                    piece[middle] ^= 1;
                }
                failed |= incoming.receive_snapshot_piece(&piece).is_err();
                if failed {
                    break;
                }
            }
            assert!(failed && !incoming.is_complete(), "piece {bad_piece}");

            // A missing snapshot piece is detected by the end of the transfer.
            let dir = tempfile::tempdir().unwrap();
            let mut incoming = IncomingState::open(dir.path(), Subject::Shard(ShardId(3))).unwrap();
            let results: Vec<bool> = sent
                .iter()
                .enumerate()
                .filter(|(number, _)| *number != bad_piece)
                .map(|(_, piece)| incoming.receive_snapshot_piece(piece).is_ok())
                .collect();
            assert!(
                results.contains(&false) || !incoming.is_complete(),
                "piece {bad_piece} left out"
            );
        }

        let dir = tempfile::tempdir().unwrap();
        let mut other = IncomingState::open(dir.path(), Subject::Shard(ShardId(4))).unwrap();
        assert!(
            other
                .receive_snapshot_piece(&sent[0])
                .unwrap_err()
                .to_string()
                .contains("another shard")
        );
    }

    #[test]
    fn interrupted_snapshot_installation_can_be_repeated() {
        let source = node_with_samples();
        let dir = tempfile::tempdir().unwrap();
        let incoming = receive_snapshot_pieces(
            dir.path(),
            &export_snapshot_pieces(&source.shard, &HashSet::new()),
        );
        let kv = Arc::new(MemoryKv::new());

        {
            let store = open_store(&kv);
            let shard = store.get_or_open_shard(ShardId(3), ReplicaId(2)).unwrap();
            let before = shard.state_hash();
            kv.set_injected_faults(Faults {
                flush_fails: true,
                ..Faults::default()
            });
            store
                .install_snapshot(Subject::Shard(ShardId(3)), ReplicaId(2), &incoming)
                .unwrap_err();
            // After a failed installation, the shard rejects further entries.
            assert!(
                shard
                    .apply_entry(LogIndex(before.0.0 + 1), b"", b"")
                    .is_err()
            );
        }

        kv.set_injected_faults(Faults::default());
        // Simulate an interrupted snapshot installation that reached the disk only in part: the
        // record with the shard's Raft state, but not the samples.
        kv.flush().unwrap();
        kv.corrupt_value(
            Family::State,
            &keys::shard_state_key_prefix(ShardId(3), StateKind::Mark),
            |value| value.clear(),
        );

        let store = open_store(&kv);
        store
            .install_snapshot(Subject::Shard(ShardId(3)), ReplicaId(2), &incoming)
            .unwrap();
        let shard = store.get_or_open_shard(ShardId(3), ReplicaId(2)).unwrap();
        assert_eq!(shard.state_hash(), source.shard.state_hash());
    }

    #[test]
    fn cluster_metadata_table_is_transferred_by_snapshot() {
        let from = open_store(&Arc::new(MemoryKv::new()));
        let put = |key: &str, value: &str| crate::MetaWrite::Put {
            key: key.into(),
            value: value.into(),
        };
        from.meta_table()
            .apply_writes(LogIndex(7), &[put("a", "1"), put("b", "2")], b"mark")
            .unwrap();

        let dir = tempfile::tempdir().unwrap();
        let mut incoming = IncomingState::open(dir.path(), Subject::Meta).unwrap();
        from.meta_table()
            .export_snapshot(&HashSet::new(), &mut |piece| {
                incoming.receive_snapshot_piece(&piece).is_ok()
            })
            .unwrap();
        assert!(incoming.is_complete());

        let kv = Arc::new(MemoryKv::new());
        let to = open_store(&kv);
        to.meta_table()
            .apply_writes(LogIndex(1), &[put("old", "x")], b"old")
            .unwrap();
        to.install_snapshot(Subject::Meta, ReplicaId(1), &incoming)
            .unwrap();

        kv.cut_power();
        let to = open_store(&kv);
        assert_eq!(
            to.meta_table().scan_by_prefix(b"").unwrap(),
            from.meta_table().scan_by_prefix(b"").unwrap()
        );
        assert_eq!(
            to.meta_table().durable_index_and_raft_state(),
            (LogIndex(7), b"mark".to_vec())
        );
    }
}
