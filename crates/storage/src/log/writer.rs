//! The flusher, which is the only thread that writes the WAL. This module also opens the log,
//! because that determines where writing continues.
//!
//! A batch consists of all queued records up to a size limit: one write, one `fdatasync`, then the
//! callbacks. When a batch does not fit into the current segment, a roll record ends that segment.
//! The next one (preallocated, with its name already fsynced) begins with its header and a table of
//! the log state of every Raft group.

use std::collections::HashMap;
use std::sync::Arc;

use model::seam::Clock;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;

use super::metrics::LogMetrics;
use super::record::{
    self, Kind, NO_GROUP, RECORD_HEADER_LEN, RecordHeader, SEGMENT_HEADER_LEN, TableRow,
    wal_record_size_on_disk,
};
use super::scan::{self, ScanResult};
use super::shared::{PendingRecord, Shared, State};
use super::state::RecordPosition;
use super::{GroupId, LogConfig, LogError, LogFile, LogFiles, LogId, Vote, wal_segment_file_name};

/// The state of the WAL's flusher: the current segment and write position. It is not shared with
/// callers.
pub(crate) struct Writer {
    seq: u64,
    file: Arc<dyn LogFile>,
    offset: u64,
    next_lsn: u64,
    last_group: GroupId,
    spare: Option<(u64, Arc<dyn LogFile>)>,
    /// The log state of each Raft group as written to disk. The shared in-memory state may be ahead
    /// of it by the queued records.
    table_rows: HashMap<GroupId, TableRow>,
    buffer: Vec<u8>,
}

/// Opens the WAL: replays it, fsyncs its last records, and prepares for appending.
pub(crate) fn open_wal(
    files: Arc<dyn LogFiles>,
    config: LogConfig,
    clock: Arc<dyn Clock>,
    registry: &mut Registry,
) -> Result<(Arc<Shared>, Writer), LogError> {
    let scanned = scan::replay_wal_segments(&*files, false)?;
    open_wal_from_scan(files, config, clock, registry, scanned, 1)
}

/// Prepares for appending to the WAL after the last record in `scanned`, or in segment number
/// `first_seq` if the scan found nowhere to continue.
pub(crate) fn open_wal_from_scan(
    files: Arc<dyn LogFiles>,
    mut config: LogConfig,
    clock: Arc<dyn Clock>,
    registry: &mut Registry,
    mut scanned: ScanResult,
    first_seq: u64,
) -> Result<(Arc<Shared>, Writer), LogError> {
    config.segment_bytes = config.segment_bytes.max(64 << 10);
    let metrics = LogMetrics::new(registry);
    metrics.corrupt_records.inc_by(scanned.corrupt_records);
    #[cfg(any(test, feature = "seeded_bugs"))]
    if config.seeded_bug == Some(super::SeededBug::CutAtDamage) {
        scanned.groups.values_mut().for_each(|group| {
            group.truncate_log_to_intact_entries();
        });
    }

    let dir_name = files.display_name();
    if scanned.torn_bytes > 0 {
        tracing::info!(
            bytes = scanned.torn_bytes,
            "truncated the incomplete end of the WAL"
        );
    }
    for &seq in &scanned.unused_segments {
        files
            .remove(&wal_segment_file_name(seq))
            .map_err(LogError::map_io_error(&dir_name, "remove unused segment"))?;
    }

    let table_rows = scanned
        .groups
        .iter()
        .map(|(id, group)| (*id, group.to_persisted_group_state()))
        .collect();
    let state = State {
        groups: std::mem::take(&mut scanned.groups),
        segments: std::mem::take(&mut scanned.segments),
        ..State::default()
    };
    let shared = Shared {
        files,
        config,
        clock,
        metrics,
        state: Mutex::new(state),
        work_available: parking_lot::Condvar::new(),
        syncs: 0.into(),
    };

    let mut writer = match scanned.tail {
        Some(tail) => {
            let state = shared.state.lock();
            let file = state.segments.get(&tail.segment).map(Arc::clone);
            drop(state);
            let Some(file) = file else {
                let name = wal_segment_file_name(tail.segment);
                return Err(LogError::SegmentMissing {
                    place: dir_name,
                    name,
                });
            };
            let tail_error = || {
                LogError::map_io_error(
                    format!("{dir_name}/{}", wal_segment_file_name(tail.segment)),
                    "finalize last segment",
                )
            };
            rewrite_and_fsync_wal_tail(&*file, &tail).map_err(tail_error())?;
            Writer {
                seq: tail.segment,
                file,
                offset: tail.offset,
                next_lsn: scanned.next_lsn,
                last_group: scanned.last_group.unwrap_or(NO_GROUP),
                spare: scanned.spare,
                table_rows,
                buffer: Vec::new(),
            }
        }
        None => {
            let file = match scanned.spare {
                Some((seq, file)) if seq == first_seq => file,
                _ => create_wal_segment(&shared, first_seq)?,
            };
            let mut writer = Writer {
                seq: first_seq,
                file,
                offset: 0,
                next_lsn: scanned.next_lsn,
                last_group: NO_GROUP,
                spare: None,
                table_rows,
                buffer: Vec::new(),
            };
            writer.start_segment(&shared)?;
            writer
        }
    };

    writer.write_raft_log_states_if_possible(&shared)?;
    writer.preallocate_next_segment(&shared);
    writer.update_space_stats(&shared);
    writer.remove_unneeded_segments(&shared);
    Ok((Arc::new(shared), writer))
}

/// Rewrites the last batch of WAL records, zeroes the bytes after it, and fsyncs both. The batch's
/// original fsync may have failed, in which case the page cache differs from the disk.
fn rewrite_and_fsync_wal_tail(file: &dyn LogFile, tail: &scan::Tail) -> std::io::Result<()> {
    let len = file.len()?;
    let end = tail.offset.min(len);
    let mut last_batch = vec![
        0;
        usize::try_from(end.saturating_sub(tail.rewrite_from))
            .map_err(std::io::Error::other)?
    ];
    file.read_at(tail.rewrite_from, &mut last_batch)?;
    file.write_at(tail.rewrite_from, &last_batch)?;

    const CHUNK: u64 = 1 << 20;
    let zeros = vec![0; CHUNK.min(tail.dirty_to.saturating_sub(end)) as usize];
    let mut offset = end;
    while offset < tail.dirty_to {
        let step = CHUNK.min(tail.dirty_to - offset);
        file.write_at(offset, &zeros[..step as usize])?;
        offset += step;
    }
    file.sync()
}

/// Creates segment `seq` and makes its directory entry durable.
fn create_wal_segment(shared: &Shared, seq: u64) -> Result<Arc<dyn LogFile>, LogError> {
    let name = wal_segment_file_name(seq);
    let path = format!("{}/{name}", shared.files.display_name());
    let file = shared
        .files
        .create(&name, shared.config.segment_bytes)
        .map_err(LogError::map_io_error(&path, "create"))?;
    file.sync()
        .map_err(LogError::map_io_error(&path, "fsync"))?;
    shared.count_sync();
    shared
        .files
        .sync_dir()
        .map_err(LogError::map_io_error(shared.files.display_name(), "fsync"))?;
    shared.count_sync();
    Ok(file)
}

impl Writer {
    /// Writes queued records to the WAL until it is closed or abandoned, or a write fails.
    pub(crate) fn run_flush_loop(mut self, shared: &Shared) {
        loop {
            let mut state = shared.state.lock();
            while state.queue.is_empty()
                && !state.wants_new_segment
                && !state.closing
                && !state.abandoned
            {
                shared.work_available.wait(&mut state);
            }
            drop(state);
            if !self.flush_next_batch(shared, usize::MAX) {
                return;
            }
        }
    }

    /// Writes a batch of up to `max_records`. Returns `false` if it was the last one: the
    /// WAL is closed or abandoned, or a write failed.
    pub(crate) fn flush_next_batch(&mut self, shared: &Shared, max_records: usize) -> bool {
        let mut batch = Vec::new();
        let (closing, wants_new_segment) = {
            let mut state = shared.state.lock();
            if state.abandoned {
                let (unwritten, barriers) = state.take_queued_records_and_barriers();
                state.closed = true;
                drop(state);
                run_flush_callbacks(unwritten, &Err(LogError::Closed));
                barriers
                    .into_iter()
                    .for_each(|waiter| waiter(Err(LogError::Closed)));
                return false;
            }
            take_batch_of_queued_wal_records(
                &mut state,
                &mut batch,
                shared.config.batch_bytes,
                max_records,
            );
            (
                state.closing && state.queue.is_empty(),
                std::mem::take(&mut state.wants_new_segment),
            )
        };

        #[cfg(any(test, feature = "seeded_bugs"))]
        inject_early_acknowledgement_bug(shared, &mut batch);
        let rolled = match wants_new_segment && self.create_spare_segment(shared) {
            true => self.roll_segment(shared),
            false => Ok(()),
        };
        if let Err(error) = rolled.and_then(|()| self.write_batch(shared, &mut batch)) {
            self.fail_permanently(shared, batch, &error);
            return false;
        }

        let n_removals = batch.iter().filter(|op| removes_log_entries(op)).count();
        // Count only the WAL records that came from the write queue. Records of Raft commit indexes
        // were added directly to the batch.
        let records = batch.iter().filter(|op| op.kind != Kind::Committed).count();
        run_flush_callbacks(batch.drain(..), &Ok(()));
        let barriers = shared.state.lock().mark_records_durable(records);
        barriers.into_iter().for_each(|waiter| waiter(Ok(())));

        if n_removals > 0 || wants_new_segment {
            shared.state.lock().pending_removals -= n_removals;
            self.remove_unneeded_segments(shared);
        }
        self.preallocate_next_segment(shared);
        self.update_space_stats(shared);
        if closing {
            self.write_raft_log_states_and_close(shared);
        }
        !closing
    }

    /// Finishes a clean shutdown by writing the group table (the log state of every Raft group),
    /// which proves that all earlier WAL records were fsynced.
    fn write_raft_log_states_and_close(&mut self, shared: &Shared) {
        let result = self.write_raft_log_states_if_possible(shared);
        let mut state = shared.state.lock();
        state.closed = true;
        if let Err(error) = result {
            state.fatal_error = Some(error);
        }
    }

    /// Stops the WAL permanently after `error`, and fails the callbacks of all unwritten records
    /// and barriers.
    fn fail_permanently(&mut self, shared: &Shared, batch: Vec<PendingRecord>, error: &LogError) {
        tracing::error!(%error, "the WAL failed: nothing more is written until the process is restarted");
        let place = shared.files.display_name();
        let failed = LogError::Failed {
            place,
            reason: error.to_string().into(),
        };
        let (unwritten, barriers) = {
            let mut state = shared.state.lock();
            state.fatal_error = Some(failed.clone());
            state.available_bytes = 0;
            state.take_queued_records_and_barriers()
        };

        shared.metrics.failed.set(1);
        run_flush_callbacks(batch, &Err(failed.clone()));
        run_flush_callbacks(unwritten, &Err(failed.clone()));
        barriers
            .into_iter()
            .for_each(|waiter| waiter(Err(failed.clone())));
    }

    /// Writes and fsyncs a batch of WAL records, and then records the file position of each Raft
    /// log entry in it.
    pub(crate) fn write_batch(
        &mut self,
        shared: &Shared,
        batch: &mut [PendingRecord],
    ) -> Result<(), LogError> {
        if batch.is_empty() {
            return Ok(());
        }
        let size: u64 = batch
            .iter()
            .map(|op| wal_record_size_on_disk(op.body.len() as u32))
            .sum();
        if self.offset + size + RECORD_HEADER_LEN as u64 > self.segment_len(shared) {
            self.roll_segment(shared)?;
        }

        let started = shared.clock.monotonic_time();
        let batch_lsn = self.next_lsn;
        let mut positions = Vec::with_capacity(batch.len());
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        buffer.reserve(size as usize);
        for record in batch.iter() {
            positions.push(RecordPosition {
                segment: self.seq,
                offset: self.offset + buffer.len() as u64,
            });
            self.encode_record(
                record.kind,
                record.tag,
                record.group,
                record.id,
                &record.body,
                batch_lsn,
                &mut buffer,
            );
            self.apply_record_to_raft_log_state(record);
        }

        let should_sync = self.sync_needed(shared, batch);
        self.append_bytes(shared, &buffer, should_sync)?;
        shared.metrics.records.inc_by(batch.len() as u64);
        shared
            .metrics
            .flush_seconds
            .observe((shared.clock.monotonic_time().saturating_sub(started)).as_secs_f64());

        buffer.clear();
        buffer.shrink_to(shared.config.batch_bytes);
        self.buffer = buffer;

        let mut state = shared.state.lock();
        for (record, position) in batch.iter().zip(positions) {
            if record.kind == Kind::Entry {
                state.mark_log_entry_stored(record, position, shared.config.cache_bytes);
            }
        }
        Ok(())
    }

    #[cfg(any(test, feature = "seeded_bugs"))]
    #[allow(
        clippy::unused_self,
        reason = "the variant without the feature has the same signature"
    )]
    fn sync_needed(&self, shared: &Shared, batch: &[PendingRecord]) -> bool {
        use super::SeededBug;
        match shared.config.seeded_bug {
            None => true,
            Some(SeededBug::UnsyncedAppend) => !batch.iter().any(|op| op.kind == Kind::Entry),
            Some(SeededBug::UnsyncedVote) => batch.iter().any(|op| op.kind != Kind::Vote),
            Some(
                SeededBug::EarlyFlushed
                | SeededBug::CutAtDamage
                | SeededBug::EarlyPurge
                | SeededBug::UnprovenReads
                | SeededBug::ConfirmsOldTerm
                | SeededBug::PartialAnswers
                | SeededBug::ClockInApply
                | SeededBug::HalfWrittenBatch
                | SeededBug::RetryAppendsTwice
                | SeededBug::UncheckedFence
                | SeededBug::RepairIgnoresSizeLimit
                | SeededBug::ThrottleOverridesZones
                | SeededBug::RestoreEnforcesSizeLimit
                | SeededBug::MissingSplitFilter
                | SeededBug::LostSplitFence,
            ) => true,
        }
    }

    #[cfg(not(any(test, feature = "seeded_bugs")))]
    #[allow(
        clippy::unused_self,
        reason = "the variant with the feature has the same signature"
    )]
    fn sync_needed(&self, _shared: &Shared, _batch: &[PendingRecord]) -> bool {
        true
    }

    /// Writes `bytes` at the end of the log, and fsyncs them if `sync` is set.
    fn append_bytes(&mut self, shared: &Shared, bytes: &[u8], sync: bool) -> Result<(), LogError> {
        let path = || {
            format!(
                "{}/{}",
                shared.files.display_name(),
                wal_segment_file_name(self.seq)
            )
        };
        self.file
            .write_at(self.offset, bytes)
            .map_err(LogError::map_io_error(path(), "write"))?;
        if sync {
            self.file
                .sync()
                .map_err(LogError::map_io_error(path(), "fsync"))?;
        }
        self.offset += bytes.len() as u64;
        shared.count_sync();
        shared.metrics.flushes.inc();
        shared.metrics.bytes.inc_by(bytes.len() as u64);
        Ok(())
    }

    #[allow(clippy::too_many_arguments, reason = "the fields of one record")]
    fn encode_record(
        &mut self,
        kind: Kind,
        tag: u8,
        group: GroupId,
        id: LogId,
        body: &[u8],
        batch: u64,
        out: &mut Vec<u8>,
    ) {
        let header = RecordHeader {
            kind,
            tag,
            body_len: 0,
            body_crc: 0,
            lsn: self.next_lsn,
            batch,
            group,
            index: id.index,
            term: id.term,
            prev_group: self.last_group,
        };
        header.encode(body, out);
        self.next_lsn += 1;
        self.last_group = group;
    }

    /// Applies a written WAL record to the log state of its Raft group, so that the next table of
    /// all groups' states includes it.
    fn apply_record_to_raft_log_state(&mut self, record: &PendingRecord) {
        if record.kind == Kind::Forget {
            self.table_rows.remove(&record.group);
            return;
        }
        let row = self.table_rows.entry(record.group).or_default();
        match record.kind {
            Kind::Entry => row.last = Some(record.id),
            Kind::Vote => {
                row.vote = Some(Vote {
                    term: record.id.term,
                    voted_for: record.id.index,
                    committed: record.tag == 1,
                });
            }
            Kind::Truncate if row.last.is_some_and(|last| last.index >= record.id.index) => {
                let last_kept = record.id.index.checked_sub(1).filter(|_| record.tag == 0);
                row.last = last_kept.map(|index| LogId {
                    term: record.id.term,
                    index,
                });
            }
            Kind::Purge => {
                row.purged = row.purged.max(Some(record.id));
                row.last = if row.last.is_some_and(|last| last.index > record.id.index) {
                    row.last
                } else {
                    Some(record.id)
                };
            }
            Kind::Committed => row.committed = Some(record.id),
            Kind::Truncate | Kind::Forget | Kind::Table | Kind::Roll => {}
        }
    }

    fn segment_len(&self, shared: &Shared) -> u64 {
        shared.config.segment_bytes
    }

    /// Ends the current WAL segment file and continues in the next one.
    fn roll_segment(&mut self, shared: &Shared) -> Result<(), LogError> {
        let next = self.seq + 1;
        let file = match self.spare.take() {
            Some((seq, file)) if seq == next => file,
            _ => create_wal_segment(shared, next)?,
        };

        let mut record = Vec::with_capacity(RECORD_HEADER_LEN);
        let lsn = self.next_lsn;
        self.encode_record(
            Kind::Roll,
            0,
            NO_GROUP,
            LogId {
                term: 0,
                index: next,
            },
            &[],
            lsn,
            &mut record,
        );
        self.append_bytes(shared, &record, true)?;

        self.seq = next;
        self.file = file;
        self.offset = 0;
        self.start_segment(shared)
    }

    /// Writes the header of a new WAL segment and the table of every Raft group's log state. The
    /// table is written twice, so that no single fault loses it.
    fn start_segment(&mut self, shared: &Shared) -> Result<(), LogError> {
        let mut bytes = record::encode_wal_segment_header(self.seq, self.next_lsn).to_vec();
        debug_assert_eq!(
            bytes.len(),
            SEGMENT_HEADER_LEN,
            "layout of the segment header"
        );
        let batch_lsn = self.next_lsn;
        let table = self.encode_raft_log_states();
        for _ in 0..2 {
            self.encode_record(
                Kind::Table,
                0,
                NO_GROUP,
                LogId::default(),
                &table,
                batch_lsn,
                &mut bytes,
            );
        }
        self.append_bytes(shared, &bytes, true)?;
        shared
            .state
            .lock()
            .segments
            .insert(self.seq, Arc::clone(&self.file));
        Ok(())
    }

    fn encode_raft_log_states(&self) -> Vec<u8> {
        let mut rows: Vec<_> = self
            .table_rows
            .iter()
            .map(|(group, row)| (*group, *row))
            .collect();
        rows.sort_by_key(|(group, _)| *group);
        record::encode_raft_group_states(&rows)
    }

    /// Writes the group table (the log state of every Raft group) in the middle of a segment, which
    /// proves that all earlier records were fsynced. Skipped if it does not fit, or while a group
    /// is corrupt, because the table would declare that group intact.
    fn write_raft_log_states_if_possible(&mut self, shared: &Shared) -> Result<(), LogError> {
        let has_corrupt_group = {
            let state = shared.state.lock();
            state
                .groups
                .iter()
                .any(|(id, group)| group.ensure_log_not_corrupt(*id).is_err())
        };
        let table = self.encode_raft_log_states();
        let size = wal_record_size_on_disk(table.len() as u32) + RECORD_HEADER_LEN as u64;
        if has_corrupt_group || self.offset + size > self.segment_len(shared) {
            return Ok(());
        }

        let mut bytes = Vec::new();
        let batch_lsn = self.next_lsn;
        self.encode_record(
            Kind::Table,
            0,
            NO_GROUP,
            LogId::default(),
            &table,
            batch_lsn,
            &mut bytes,
        );
        self.append_bytes(shared, &bytes, true)
    }

    /// Preallocates the next WAL segment once the current one is half full, so that switching to it
    /// needs no space from the file system.
    fn preallocate_next_segment(&mut self, shared: &Shared) {
        if self.offset * 2 >= self.segment_len(shared) {
            self.create_spare_segment(shared);
        }
    }

    /// Returns whether the next segment exists.
    fn create_spare_segment(&mut self, shared: &Shared) -> bool {
        if self.spare.is_none() {
            match create_wal_segment(shared, self.seq + 1) {
                Ok(file) => self.spare = Some((self.seq + 1, file)),
                Err(error) => tracing::warn!(%error, "failed to preallocate the next WAL segment"),
            }
        }
        self.spare.is_some()
    }

    /// Updates the stats and metrics of the WAL's disk usage and remaining preallocated space.
    fn update_space_stats(&self, shared: &Shared) {
        let spare = u64::from(self.spare.is_some());
        let remaining = self.segment_len(shared).saturating_sub(self.offset);
        let mut state = shared.state.lock();
        state.disk_bytes = (state.segments.len() as u64 + spare) * shared.config.segment_bytes;
        state.available_bytes = remaining + spare * shared.config.segment_bytes;
        shared
            .metrics
            .segments
            .set(i64::try_from(state.segments.len()).unwrap_or(i64::MAX));
        shared
            .metrics
            .disk_bytes
            .set(i64::try_from(state.disk_bytes).unwrap_or(i64::MAX));
    }

    /// Removes the WAL segments that no Raft group needs any more.
    fn remove_unneeded_segments(&mut self, shared: &Shared) {
        let unneeded: Vec<u64> = {
            let state = shared.state.lock();
            // While the log of a Raft group is corrupt, the old WAL segments are kept, so that its
            // entries can be salvaged.
            let has_corrupt_group = state
                .groups
                .iter()
                .any(|(id, group)| group.ensure_log_not_corrupt(*id).is_err());
            if state.pending_removals > 0 || has_corrupt_group {
                return;
            }
            let needed = state
                .oldest_needed_wal_segment()
                .unwrap_or(self.seq)
                .min(self.seq);
            state
                .segments
                .range(..needed)
                .map(|(seq, _)| *seq)
                .collect()
        };

        for &seq in &unneeded {
            if let Err(error) = shared.files.remove(&wal_segment_file_name(seq)) {
                tracing::warn!(%error, segment = %wal_segment_file_name(seq), "failed to remove an old WAL segment; will retry");
                break;
            }
            shared.state.lock().segments.remove(&seq);
        }

        if unneeded.is_empty() {
            return;
        }
        match shared.files.sync_dir() {
            Ok(()) => shared.count_sync(),
            Err(error) => {
                tracing::warn!(%error, "failed to fsync the WAL directory after removing segments")
            }
        }
    }
}

fn removes_log_entries(record: &PendingRecord) -> bool {
    matches!(record.kind, Kind::Purge | Kind::Truncate | Kind::Forget)
}

/// Moves queued records, up to `limit` bytes, into `batch`. If that empties the queue, also adds a
/// record for each commit index that changed.
fn take_batch_of_queued_wal_records(
    state: &mut State,
    batch: &mut Vec<PendingRecord>,
    limit: usize,
    max_records: usize,
) {
    let mut bytes = 0;
    while let Some(record) = state.queue.front() {
        bytes += record.body.len() + RECORD_HEADER_LEN;
        if bytes > limit && !batch.is_empty() || batch.len() == max_records {
            break;
        }
        batch.extend(state.queue.pop_front());
    }

    if !state.queue.is_empty() {
        return;
    }
    for (id, group) in &mut state.groups {
        if !std::mem::take(&mut group.committed_dirty) {
            continue;
        }
        if let Some(committed) = group.committed {
            batch.push(PendingRecord::without_body(
                Kind::Committed,
                0,
                *id,
                committed,
                None,
            ));
        }
    }
}

/// Implements the seeded bug that acknowledges entries before they are written.
#[cfg(any(test, feature = "seeded_bugs"))]
fn inject_early_acknowledgement_bug(shared: &Shared, batch: &mut [PendingRecord]) {
    if shared.config.seeded_bug == Some(super::SeededBug::EarlyFlushed) {
        for record in batch.iter_mut().filter(|record| record.kind == Kind::Entry) {
            if let Some(on_flushed) = record.on_flushed.take() {
                on_flushed(Ok(()));
            }
        }
    }
}

fn run_flush_callbacks(
    records: impl IntoIterator<Item = PendingRecord>,
    result: &Result<(), LogError>,
) {
    for record in records {
        if let Some(on_flushed) = record.on_flushed {
            on_flushed(result.clone());
        }
    }
}
