//! Makes a corrupt WAL usable again on an operator's request: intact entries are kept, and the rest
//! is discarded and reported.
//!
//! An intact WAL is left unchanged. The old segments are copied to the quarantine before any
//! change, and removed only after everything kept has been written to new segments and fsynced.

use std::sync::Arc;

use model::seam::SystemClock;
use prometheus_client::registry::Registry;

use super::record::Kind;
use super::shared::PendingRecord;
use super::state::{EntrySlot, EntryStatus};
use super::{
    GroupId, LogConfig, LogError, LogFiles, LogId, Vote, scan, wal_segment_file_name, writer,
};

/// The result of salvaging the corrupt log of one Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SalvagedGroup {
    /// The Raft group whose log was salvaged.
    pub group: GroupId,
    /// A description of the corruption that was found in the group's log.
    pub reason: String,
    /// The index of the first discarded entry, or `None` if all entries are intact.
    pub lost_from: Option<u64>,
    /// The group's last entry that is known to have existed before the salvage.
    pub known_last: Option<LogId>,
    /// The group's last entry after the salvage.
    pub kept_last: Option<LogId>,
}

pub(crate) fn salvage_wal(
    files: &Arc<dyn LogFiles>,
    config: LogConfig,
    durable: &[(GroupId, LogId)],
    record_losses: &dyn Fn(&[SalvagedGroup]) -> std::io::Result<()>,
) -> Result<Vec<SalvagedGroup>, LogError> {
    let dir_name = files.display_name();
    let mut scanned = scan::replay_wal_segments(&**files, true)?;
    let old_segments: Vec<u64> = scanned.segments.keys().copied().collect();

    let mut report = Vec::new();
    for &(id, durable) in durable {
        let group = scanned.groups.entry(id).or_default();
        if group
            .last_log_id()
            .is_none_or(|last| last.index < durable.index)
        {
            let reason = format!(
                "the log ends at {}, the stored state at {}",
                group
                    .last_log_id()
                    .map_or("nothing".to_owned(), |last| last.index.to_string()),
                durable.index
            );
            let kept_last = Some(durable);
            report.push(SalvagedGroup {
                group: id,
                reason,
                lost_from: Some(durable.index + 1),
                known_last: kept_last,
                kept_last,
            });
        }
        group.purge(durable);
    }

    for (id, group) in &mut scanned.groups {
        let Err(error) = group.ensure_log_not_corrupt(*id) else {
            continue;
        };
        let known_last = group.last_log_id();
        let lost_from = group.truncate_log_to_intact_entries();
        let kept_last = group.last_log_id();
        report.push(SalvagedGroup {
            group: *id,
            reason: error.to_string(),
            lost_from,
            known_last,
            kept_last,
        });
    }

    // The newest vote may be among the losses, and Raft rejects a vote that is older than the log.
    for salvaged in &report {
        if let Some(group) = scanned.groups.get_mut(&salvaged.group)
            && let Some(last) = group.last_log_id()
            && group.vote.is_none_or(|vote| vote.term < last.term)
        {
            group.vote = Some(Vote {
                term: last.term,
                voted_for: salvaged.group.0,
                committed: false,
            });
        }
    }

    report.sort_by_key(|group| group.group);
    if report.is_empty() {
        return Ok(report);
    }

    record_losses(&report).map_err(LogError::map_io_error(&dir_name, "record the losses"))?;
    for &seq in &old_segments {
        files
            .copy_to_quarantine(&wal_segment_file_name(seq))
            .map_err(LogError::map_io_error(&dir_name, "copy to quarantine"))?;
    }

    // Write all kept data into a new segment: first the group table, then the entries.
    let first_seq = old_segments.last().map_or(1, |last| last + 2);
    scanned.tail = None;
    let spare = scanned.spare.take().map(|(seq, _)| seq);
    scanned.unused_segments.extend(spare);
    let mut registry = Registry::default();
    let clock = Arc::new(SystemClock::new());
    let (shared, mut writer) = writer::open_wal_from_scan(
        Arc::clone(files),
        config,
        clock,
        &mut registry,
        scanned,
        first_seq,
    )?;

    let groups: Vec<(GroupId, u64, u64)> = {
        let state = shared.state.lock();
        state
            .groups
            .iter()
            .map(|(id, group)| {
                (
                    *id,
                    group.first_index(),
                    group.log_index_after_retained_entries(),
                )
            })
            .collect()
    };
    for (group, first, end) in groups {
        let mut next_index = first;
        while next_index < end {
            let entries = shared.read_entries(group, next_index, end, 4 << 20)?;
            let Some(last) = entries.last().map(|entry| entry.id.index) else {
                break;
            };
            let mut batch = Vec::with_capacity(entries.len());
            {
                let mut state = shared.state.lock();
                for entry in entries {
                    let append_id = state.next_append_id();
                    if let Some(slot) = state
                        .groups
                        .get_mut(&group)
                        .and_then(|g| g.log_entry_at_mut(entry.id.index))
                    {
                        *slot = EntrySlot {
                            append_id,
                            status: EntryStatus::Queued,
                            bytes: Some(entry.bytes.clone()),
                            ..slot.clone()
                        };
                    }
                    let kind = Kind::Entry;
                    batch.push(PendingRecord {
                        kind,
                        tag: entry.tag,
                        group,
                        id: entry.id,
                        append_id,
                        body: entry.bytes,
                        on_flushed: None,
                    });
                }
            }
            writer.write_batch(&shared, &mut batch)?;
            next_index = last + 1;
        }
    }

    // The writer has already removed the segments from which nothing was kept.
    let remaining = Vec::from_iter(shared.state.lock().segments.keys().copied());
    for seq in remaining.into_iter().filter(|seq| *seq < first_seq) {
        files
            .remove(&wal_segment_file_name(seq))
            .map_err(LogError::map_io_error(&dir_name, "remove salvaged segment"))?;
    }
    files
        .sync_dir()
        .map_err(LogError::map_io_error(&dir_name, "fsync"))?;
    Ok(report)
}
