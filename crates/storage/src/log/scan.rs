//! Replays the WAL at startup: finds its end, truncates a torn tail, and attributes corruption to
//! the affected group.
//!
//! A torn tail is distinguished from corruption as follows. Every record carries the number of the
//! first record of its batch (the records written and fsynced together), and a batch is written
//! only after the previous one was fsynced. A bad record that is followed by a record of a *later
//! batch* was therefore fsynced, and is corrupt. A bad record in the last batch may be an
//! unfinished write, which was never acknowledged. It is truncated with the rest of that batch, but
//! only if it looks unfinished: files are preallocated with zeros and disks write whole sectors, so
//! either a sector of the record is all zero, or its non-zero end mark and everything after it is.
//! A flipped bit causes neither, so it is corruption there too. (A record body that contains a
//! whole zero sector *and* suffers a bit flip while it is the very last write would be mistaken for
//! torn; later batches, and the table written at a clean shutdown, rule that out.)
//!
//! A record with a corrupt body names its group in its header. One flipped bit in a header is
//! corrected from the header's checksum, and a lost header is identified by the next record. If
//! that fails too, all groups are suspect until a later table of groups (each segment begins with
//! one) accounts for them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::files::{LogFile, LogFiles};
use super::record::{
    self, Kind, RECORD_HEADER_LEN, RecordHeader, SEGMENT_HEADER_LEN, SegmentHeader,
    wal_record_size_on_disk,
};
use super::state::{EntrySlot, EntryStatus, GroupLog, RecordPosition};
use super::{GroupId, LogError, LogId, Vote, parse_segment_number, wal_segment_file_name};

/// The unit that a disk writes atomically, in bytes.
const SECTOR: usize = 512;

/// The end of the log, where writing continues.
pub(crate) struct Tail {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    /// The offset of the WAL's last batch of records. That batch is written again before any new
    /// record, because its fsync may not have completed.
    pub(crate) rewrite_from: u64,
    /// The end of the torn write. The bytes from `offset` up to here must be zeroed before writing
    /// continues.
    pub(crate) dirty_to: u64,
}

/// The state recovered by scanning the log.
#[derive(Default)]
pub(crate) struct ScanResult {
    pub(crate) groups: HashMap<GroupId, GroupLog>,
    pub(crate) segments: BTreeMap<u64, Arc<dyn LogFile>>,
    pub(crate) tail: Option<Tail>,
    /// An empty segment that was preallocated for later use.
    pub(crate) spare: Option<(u64, Arc<dyn LogFile>)>,
    /// The segment files after the end of the log that hold no valid record.
    pub(crate) unused_segments: Vec<u64>,
    /// The segments in which corruption was found.
    pub(crate) corrupt_segments: Vec<u64>,
    pub(crate) next_lsn: u64,
    pub(crate) last_group: Option<GroupId>,
    /// The number of bytes truncated from a torn tail.
    pub(crate) torn_bytes: u64,
    /// The number of corrupt records that the scan found.
    pub(crate) corrupt_records: u64,
    /// The number of headers in which a flipped bit was corrected.
    pub(crate) repaired_headers: u64,
    /// For each WAL segment that ends with a rollover record, the number of the segment in which
    /// the WAL continues.
    rolls: HashMap<u64, u64>,
    /// Whether the lost WAL records just before the next record were already attributed to a Raft
    /// group, so that the resulting gap in record sequence numbers is not reported as another
    /// corruption.
    is_gap_attributed: bool,
}

/// A record or an unreadable byte range of a segment.
#[derive(Debug)]
enum SegmentPart {
    Good {
        header: RecordHeader,
        at: usize,
    },
    /// A record whose header is valid but whose body is corrupt or incomplete.
    BadBody {
        header: RecordHeader,
        at: usize,
    },
    /// A byte range without a readable header.
    Bad {
        from: usize,
        to: usize,
    },
}

/// Returns the sorted numbers of the segment files, and how many of them belong to the WAL. The WAL
/// ends with the last file that holds a header or a record; later ones are unused.
pub(crate) fn list_segments(files: &dyn LogFiles) -> Result<(Vec<u64>, usize), LogError> {
    let dir_name = files.display_name();
    let names = files
        .list_names()
        .map_err(LogError::map_io_error(&dir_name, "list"))?;
    let mut numbers: Vec<u64> = names
        .iter()
        .filter_map(|name| parse_segment_number(name))
        .collect();
    numbers.sort_unstable();

    let mut n_live = numbers.len();
    while let Some(&seq) = n_live.checked_sub(1).and_then(|at| numbers.get(at)) {
        if has_wal_segment_been_written(files, &dir_name, seq)? {
            break;
        }
        n_live -= 1;
    }
    Ok((numbers, n_live))
}

/// Reads and replays all WAL segments. With `ignore_missing`, missing segment files are not an
/// error.
pub(crate) fn replay_wal_segments(
    files: &dyn LogFiles,
    ignore_missing: bool,
) -> Result<ScanResult, LogError> {
    let dir_name = files.display_name();
    let (numbers, n_live) = list_segments(files)?;
    let mut result = ScanResult {
        next_lsn: 1,
        ..ScanResult::default()
    };

    for (position, &seq) in numbers[n_live..].iter().enumerate() {
        let file = open_wal_segment(files, &dir_name, seq)?;
        let expected = n_live
            .checked_sub(1)
            .and_then(|at| numbers.get(at))
            .map_or(1, |last| last + 1);
        let all_zero =
            len_without_trailing_zeros(&read_wal_segment_bytes(&*file, &dir_name, seq)?) == 0;
        if position == 0 && seq == expected && all_zero {
            result.spare = Some((seq, file));
        } else {
            result.unused_segments.push(seq);
        }
    }

    for (position, &seq) in numbers[..n_live].iter().enumerate() {
        if let Some(previous) = position.checked_sub(1).map(|at| numbers[at])
            && seq != previous + 1
            && !ignore_missing
        {
            return Err(LogError::SegmentMissing {
                place: dir_name,
                name: wal_segment_file_name(previous + 1),
            });
        }

        let file = open_wal_segment(files, &dir_name, seq)?;
        let bytes = read_wal_segment_bytes(&*file, &dir_name, seq)?;
        if let SegmentHeader::Newer(version) = record::decode_wal_segment_header(&bytes) {
            let known = record::VERSION;
            return Err(LogError::NewerFormat {
                place: dir_name,
                name: wal_segment_file_name(seq),
                version,
                known,
            });
        }
        let is_last = position + 1 == n_live;
        result.replay_segment(seq, &bytes, is_last, position == 0);
        result.segments.insert(seq, file);
    }

    if let Some(tail) = &result.tail
        && let Some(next) = result.next_segment_after_rollover(tail.segment)
        && result.spare.as_ref().is_none_or(|(seq, _)| *seq != next)
        && !result.unused_segments.contains(&next)
        && !ignore_missing
    {
        return Err(LogError::SegmentMissing {
            place: dir_name,
            name: wal_segment_file_name(next),
        });
    }
    Ok(result)
}

fn open_wal_segment(
    files: &dyn LogFiles,
    dir_name: &str,
    seq: u64,
) -> Result<Arc<dyn LogFile>, LogError> {
    let name = wal_segment_file_name(seq);
    files
        .open(&name)
        .map_err(LogError::map_io_error(format!("{dir_name}/{name}"), "open"))
}

fn read_wal_segment_bytes(
    file: &dyn LogFile,
    dir_name: &str,
    seq: u64,
) -> Result<Vec<u8>, LogError> {
    let name = || format!("{dir_name}/{}", wal_segment_file_name(seq));
    let len = file
        .len()
        .map_err(LogError::map_io_error(name(), "length"))?;
    let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
    file.read_at(0, &mut bytes)
        .map_err(LogError::map_io_error(name(), "read"))?;
    Ok(bytes)
}

/// Returns whether a segment was ever used, meaning that its header or any of its records is valid.
fn has_wal_segment_been_written(
    files: &dyn LogFiles,
    dir_name: &str,
    seq: u64,
) -> Result<bool, LogError> {
    let file = open_wal_segment(files, dir_name, seq)?;
    let mut head = [0; SEGMENT_HEADER_LEN];
    let is_valid = |head: &[u8]| {
        matches!(
            record::decode_wal_segment_header(head),
            SegmentHeader::Valid { .. } | SegmentHeader::Newer(_)
        )
    };
    if file.read_at(0, &mut head).is_ok() && is_valid(&head) {
        return Ok(true);
    }
    let bytes = read_wal_segment_bytes(&*file, dir_name, seq)?;
    Ok(find_next_record_header(&bytes, SEGMENT_HEADER_LEN, 0).is_some())
}

/// Returns the length of `bytes` without trailing zeros.
fn len_without_trailing_zeros(bytes: &[u8]) -> usize {
    const STEP: usize = 4096;
    let mut end = bytes.len();
    // Skip whole blocks of zeros first. There is no early exit within a block, so this runs at
    // memory speed.
    while end >= STEP
        && bytes[end - STEP..end]
            .iter()
            .fold(0, |bits, byte| bits | byte)
            == 0
    {
        end -= STEP;
    }
    bytes[..end]
        .iter()
        .rposition(|&byte| byte != 0)
        .map_or(0, |last| last + 1)
}

/// Finds the next valid header at or after `from` whose sequence number is above `lsn`.
fn find_next_record_header(
    bytes: &[u8],
    mut from: usize,
    lsn: u64,
) -> Option<(usize, RecordHeader)> {
    loop {
        let offset = record::find_next_wal_record_magic_number(bytes, from)?;
        match RecordHeader::decode(&bytes[offset..]) {
            Some(header) if header.lsn > lsn => return Some((offset, header)),
            _ => from = offset + 8,
        }
    }
}

/// Returns whether the bytes in `from..to` can be the result of an unfinished write.
fn looks_like_torn_write(bytes: &[u8], from: usize, to: usize) -> bool {
    if to > bytes.len() {
        return true;
    }
    let mut offset = from;
    while offset < to {
        let end = ((offset / SECTOR + 1) * SECTOR).min(to);
        if bytes[offset..end].iter().all(|&byte| byte == 0) {
            return true;
        }
        offset = end;
    }
    bytes[to - 1..].iter().all(|&byte| byte == 0)
}

impl ScanResult {
    /// Returns the number of the segment in which the WAL continues, if `segment` ends with a
    /// rollover record.
    fn next_segment_after_rollover(&self, segment: u64) -> Option<u64> {
        self.rolls.get(&segment).copied()
    }

    fn replay_segment(&mut self, seq: u64, bytes: &[u8], is_last: bool, is_first: bool) {
        let (parts, end) = self.split_into_records(bytes, seq);
        // For each record or unreadable range of the WAL segment, finds the highest batch number
        // among the records after it. Each batch is fsynced before the next is written, so a record
        // of a later batch proves that the earlier bytes were fsynced.
        let mut later_batch = vec![0; parts.len()];
        let mut highest = if is_last { 0 } else { u64::MAX };
        for (position, part) in parts.iter().enumerate().rev() {
            later_batch[position] = highest;
            if let SegmentPart::Good { header, .. } | SegmentPart::BadBody { header, .. } = part {
                highest = highest.max(header.batch);
            }
        }

        let mut tail = Tail {
            segment: seq,
            offset: SEGMENT_HEADER_LEN as u64,
            rewrite_from: SEGMENT_HEADER_LEN as u64,
            dirty_to: 0,
        };
        let mut last_batch = 0;
        let mut tables = 0;

        for (position, part) in parts.iter().enumerate() {
            let lsn = self.next_lsn;
            match part {
                SegmentPart::Good { header, at: offset } => {
                    if header.kind == Kind::Table {
                        tables += 1;
                    }
                    self.replay_wal_record(header, seq, *offset, bytes);
                    if header.batch != last_batch {
                        last_batch = header.batch;
                        tail.rewrite_from = *offset as u64;
                    }
                    self.next_lsn = header.lsn + 1;
                    self.last_group = Some(header.group);
                    tail.offset = *offset as u64 + wal_record_size_on_disk(header.body_len);
                }
                SegmentPart::BadBody { header, at: offset } => {
                    let to = offset + wal_record_size_on_disk(header.body_len) as usize;
                    if header.lsn >= later_batch[position]
                        && looks_like_torn_write(bytes, *offset, to)
                    {
                        self.torn_bytes += (end - offset) as u64;
                        tail.dirty_to = end as u64;
                        break;
                    }
                    self.report_corrupt_record_body(header, seq, *offset);
                    self.next_lsn = header.lsn + 1;
                    self.last_group = Some(header.group);
                    tail.offset = to as u64;
                }
                SegmentPart::Bad { from, to } => {
                    if lsn >= later_batch[position]
                        && looks_like_torn_write(bytes, *from, *from + RECORD_HEADER_LEN)
                    {
                        self.torn_bytes += (end - from) as u64;
                        tail.dirty_to = end as u64;
                        break;
                    }
                    self.attribute_unreadable_range_to_groups(
                        seq,
                        *from,
                        *to,
                        parts.get(position + 1),
                    );
                    tail.offset = (*to as u64).next_multiple_of(8);
                }
            }
        }

        if is_first && tables == 0 && !parts.is_empty() {
            let reason: Arc<str> =
                format!("{}: the group table is corrupt", wal_segment_file_name(seq)).into();
            self.mark_all_groups_possibly_corrupt(&reason);
        }
        if is_last {
            self.tail = Some(tail);
        }
    }

    /// Splits a segment into records and unreadable ranges. Also returns its length without
    /// trailing zeros.
    fn split_into_records(&mut self, bytes: &[u8], seq: u64) -> (Vec<SegmentPart>, usize) {
        let end = len_without_trailing_zeros(bytes);
        let mut parts = Vec::new();
        let mut lsn = self.next_lsn.saturating_sub(1);
        let mut at = SEGMENT_HEADER_LEN;

        while at < end {
            let mut header = RecordHeader::decode(&bytes[at..]).filter(|header| header.lsn > lsn);
            if header.is_none() {
                header = RecordHeader::decode_with_bit_repair(&bytes[at..])
                    .filter(|header| header.lsn == lsn + 1);
                if header.is_some() {
                    self.repaired_headers += 1;
                    tracing::warn!(segment = %wal_segment_file_name(seq), offset = at, "corrected a flipped bit in a WAL record");
                }
            }

            let Some(header) = header else {
                let next =
                    find_next_record_header(bytes, at + 8, lsn).map_or(end, |(next, _)| next);
                parts.push(SegmentPart::Bad { from: at, to: next });
                at = next;
                continue;
            };

            lsn = header.lsn;
            let to = at + wal_record_size_on_disk(header.body_len) as usize;
            if bytes
                .get(at..to)
                .is_some_and(|record| header.record_body_if_checksum_matches(record).is_some())
            {
                parts.push(SegmentPart::Good { header, at });
            } else {
                parts.push(SegmentPart::BadBody { header, at });
            }
            at = to;
        }
        (parts, end)
    }

    /// Applies a record to the state of the groups.
    fn replay_wal_record(&mut self, header: &RecordHeader, seq: u64, offset: usize, bytes: &[u8]) {
        if header.lsn > self.next_lsn {
            let reason: Arc<str> = format!(
                "{} at {offset}: records {} to {} are missing before it",
                wal_segment_file_name(seq),
                self.next_lsn,
                header.lsn - 1
            )
            .into();
            // WAL records are missing before this one. Unless the preceding unreadable bytes
            // already revealed which Raft group they belonged to, any group may have lost entries.
            if !self.is_gap_attributed {
                self.corrupt_records += 1;
                self.mark_all_groups_possibly_corrupt(&reason);
            }
        }

        self.is_gap_attributed = false;
        let id = LogId {
            term: header.term,
            index: header.index,
        };
        match header.kind {
            Kind::Entry => {
                let slot = EntrySlot {
                    append_id: 0,
                    term: header.term,
                    tag: header.tag,
                    len: header.body_len,
                    status: EntryStatus::Stored(RecordPosition {
                        segment: seq,
                        offset: offset as u64,
                    }),
                    bytes: None,
                };
                let gap_reason: Arc<str> = format!(
                    "entries before the one in {} at {offset} are missing",
                    wal_segment_file_name(seq)
                )
                .into();
                self.raft_group_log_mut(header.group)
                    .append_recovered_log_entry(header.index, slot, &gap_reason);
            }
            Kind::Vote => {
                let vote = Vote {
                    term: header.term,
                    voted_for: header.index,
                    committed: header.tag == 1,
                };
                self.raft_group_log_mut(header.group).vote = Some(vote);
            }
            Kind::Truncate => self.raft_group_log_mut(header.group).truncate(header.index),
            Kind::Purge => self.raft_group_log_mut(header.group).purge(id),
            Kind::Committed => self.raft_group_log_mut(header.group).committed = Some(id),
            Kind::Forget => {
                self.groups.remove(&header.group);
            }
            Kind::Table => self.replay_raft_group_table(header, seq, offset, bytes),
            Kind::Roll => {
                self.rolls.insert(seq, header.index);
            }
        }
    }

    fn replay_raft_group_table(
        &mut self,
        header: &RecordHeader,
        seq: u64,
        offset: usize,
        bytes: &[u8],
    ) {
        let rows = header
            .record_body_if_checksum_matches(&bytes[offset..])
            .and_then(record::decode_raft_group_states);
        let Some(rows) = rows else {
            // The record's checksum matched, so its table of Raft group states was written
            // incorrectly rather than corrupted later.
            let reason: Arc<str> = format!(
                "{} at {offset}: failed to decode the group table",
                wal_segment_file_name(seq)
            )
            .into();
            self.mark_all_groups_possibly_corrupt(&reason);
            return;
        };

        let gap_reason: Arc<str> = format!(
            "the table in {} at {offset} counts entries that are missing before it",
            wal_segment_file_name(seq)
        )
        .into();
        self.groups
            .retain(|group, _| rows.iter().any(|(row, _)| row == group));
        for (group, row) in &rows {
            self.raft_group_log_mut(*group)
                .apply_persisted_group_state(row, &gap_reason);
        }
    }

    fn raft_group_log_mut(&mut self, group: GroupId) -> &mut GroupLog {
        self.groups.entry(group).or_default()
    }

    fn record_corruption(&mut self, seq: u64) {
        self.corrupt_records += 1;
        if self.corrupt_segments.last() != Some(&seq) {
            self.corrupt_segments.push(seq);
        }
    }

    /// Handles a record with a valid header and a corrupt body, which loses a log entry or one copy
    /// of the group table.
    fn report_corrupt_record_body(&mut self, header: &RecordHeader, seq: u64, offset: usize) {
        self.record_corruption(seq);
        let what: Arc<str> = format!(
            "{} at {offset}: the checksum of record {} is wrong",
            wal_segment_file_name(seq),
            header.lsn
        )
        .into();
        tracing::error!(group = header.group.0, index = header.index, %what, "corrupt WAL record");

        if header.kind == Kind::Entry {
            let group = self.raft_group_log_mut(header.group);
            let slot = EntrySlot {
                append_id: 0,
                term: header.term,
                tag: header.tag,
                len: 0,
                status: EntryStatus::Lost,
                bytes: None,
            };
            group.append_recovered_log_entry(header.index, slot, &what);
            group.loss_reason.get_or_insert(what);
        }
    }

    /// Handles a byte range without a readable header.
    fn attribute_unreadable_range_to_groups(
        &mut self,
        seq: u64,
        from: usize,
        to: usize,
        next: Option<&SegmentPart>,
    ) {
        self.record_corruption(seq);
        let what: Arc<str> = format!(
            "{} at {from}: {} bytes are not a valid record",
            wal_segment_file_name(seq),
            to - from
        )
        .into();
        tracing::error!(%what, "corrupt WAL record");

        let affected_group = match next {
            Some(SegmentPart::Good { header, .. } | SegmentPart::BadBody { header, .. })
                if header.lsn == self.next_lsn + 1 =>
            {
                Some(header.prev_group)
            }
            _ => None,
        };

        self.is_gap_attributed = true;
        match affected_group {
            // The lost WAL record belongs to no single Raft group. The table of all groups' states,
            // which such a record holds, is stored twice, so losing one copy is harmless.
            Some(group) if group == record::NO_GROUP => {}
            Some(group) => self.raft_group_log_mut(group).suspect_reason = Some(what),
            None => self.mark_all_groups_possibly_corrupt(&what),
        }
    }

    fn mark_all_groups_possibly_corrupt(&mut self, reason: &Arc<str>) {
        for group in self.groups.values_mut() {
            group.suspect_reason = Some(Arc::clone(reason));
        }
    }
}
