//! Fuzz targets for on-disk data. Checksums are corrected first so that the input reaches the
//! decoders: a checksum detects corruption, but not a bug in the writer.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use model::seam::Terms;
use model::seam::fake::ManualClock;
use model::seam::{SeriesData, ShardBatch};
use model::{Labels, LogIndex, Matcher, ReplicaId, ShardId, TimeRange};
use prometheus_client::registry::Registry;
use storage::index::{MemIndex, SealedIndex, SeriesIndex};
use storage::kv::{Kv, MemoryKv};
use storage::log::{FaultyFiles, GroupId, LogConfig, LogEntry, LogError, LogFiles, LogId, Wal};
use storage::page::{PageReader, PageScratch};
use storage::{IncomingState, Shard, Store, StoreConfig, Subject};

/// Fuzzes the page reader. The input is a page without its checksum.
pub(crate) fn fuzz_storage_page_reader(data: &[u8]) {
    let mut bytes = data.to_vec();
    bytes.extend_from_slice(&crc32c::crc32c(data).to_le_bytes());
    let Ok(page) = PageReader::open(bytes) else {
        return;
    };
    assert!(page.min_time() <= page.max_time());

    let mut scratch = PageScratch::new();
    let mut series = SeriesData::default();
    let entries: Vec<_> = page.iter_series().collect();
    for (i, entry) in entries.iter().enumerate() {
        assert_eq!(page.series_position_of_slot(entry.slot), Some(i));
        series.clear();
        if page
            .read_series(i, TimeRange::ALL, &mut scratch, &mut series)
            .is_ok()
        {
            assert!(series.timestamps.len() <= entry.rows);
            assert_eq!(series.timestamps.len(), series.values.len());
        }
    }
}

/// Fuzzes the sealed index. The input is an index block, whose length and checksum are corrected
/// first.
pub(crate) fn fuzz_sealed_label_index(data: &[u8]) {
    let mut bytes = data.to_vec();
    if bytes.len() >= 12 {
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        bytes[8..12].copy_from_slice(&length.to_le_bytes());
        let sum = crc32c::crc32c(&bytes[8..]);
        bytes[4..8].copy_from_slice(&sum.to_le_bytes());
    }

    let Ok(index) = SealedIndex::open(bytes) else {
        return;
    };
    let _ = index.find_label_names_or_values(Terms::Names, None, &|_| true);
    let _ = index.find_label_names_or_values(Terms::ValuesOf("job"), None, &|_| true);
    let _ = index.series_with_label_name_or_value(Terms::Names, "job");
    for matcher in [Matcher::equal("job", "a"), Matcher::equal("job", "")] {
        if let Ok(found) = index.select_series(&[matcher]) {
            let _ = index.find_label_names_or_values(Terms::Names, Some(&found), &|_| true);
        }
    }

    let mut visited = 0u64;
    if let Ok(everything) = index.select_series(&[])
        && index
            .visit_labels(&everything, &mut |_, _| count_visited_series(&mut visited))
            .is_ok()
    {
        assert!(visited <= index.len());
    }
}

fn count_visited_series(counter: &mut u64) -> bool {
    *counter += 1;
    true
}

/// Returns a sealed label index of a few series, as a fuzzing seed.
pub(crate) fn sealed_label_index_fuzz_seed() -> Vec<u8> {
    let mut index = MemIndex::new();
    for (ordinal, job) in (0..).zip(["a", "a", "b"]) {
        let labels = Labels::from_pairs([("__name__", "up"), ("job", job)]).expect("a label set");
        index.insert(ordinal, &labels);
    }
    let mut out = Vec::new();
    index
        .serialize_index_into(&mut out)
        .expect("writing to memory succeeds");
    out
}

/// Returns the encoded log entry that writes `batch` to an empty shard, from which a fuzzing seed
/// is built.
pub(crate) fn encode_batch_as_log_entry(batch: ShardBatch) -> Vec<u8> {
    let shard = empty_shard();
    shard.begin_term(1);
    shard
        .plan_raft_write_entry(&[Arc::new(batch)], 1_700_000_000_000)
        .entry
}

/// Returns a fuzzing seed with the exported state of a shard that holds `batch`, in the input
/// format of `fuzz_receiving_shard_snapshot`.
pub(crate) fn shard_snapshot_fuzz_seed(batch: ShardBatch) -> Vec<u8> {
    let shard = empty_shard();
    shard.begin_term(1);
    let plan = shard.plan_raft_write_entry(&[Arc::new(batch)], 1_700_000_000_000);
    shard
        .apply_entry(LogIndex(1), &plan.entry, b"mark")
        .expect("a planned entry applies");

    let mut out = Vec::new();
    let mut append_piece = |mut piece: Vec<u8>| {
        piece.drain(1..5);
        out.extend_from_slice(&(piece.len() as u16).to_le_bytes());
        out.append(&mut piece);
        true
    };
    shard
        .export_snapshot(&HashSet::new(), &mut append_piece)
        .expect("reading from memory succeeds");
    out
}

fn empty_shard() -> Arc<Shard> {
    let kv = Arc::new(MemoryKv::new()) as Arc<dyn Kv>;
    let store =
        Store::open_on_key_value_backend(kv, StoreConfig::default(), &mut Registry::default());
    store
        .and_then(|store| store.get_or_open_shard(ShardId(0), ReplicaId(1)))
        .expect("an in-memory store opens")
}

/// Fuzzes applying a log entry to an empty shard, twice. The input is an entry without its
/// checksum: {version, kind, body}.
pub(crate) fn fuzz_applying_raft_log_entry(data: &[u8]) {
    let Some((head, body)) = data.split_first_chunk::<2>() else {
        return;
    };
    let mut bytes = head.to_vec();
    bytes.extend_from_slice(&crc32c::crc32c_append(crc32c::crc32c(head), body).to_le_bytes());
    bytes.extend_from_slice(body);

    let shard = empty_shard();
    if shard.apply_entry(LogIndex(1), &bytes, b"").is_ok() {
        let hash = shard.state_hash();
        assert!(
            shard
                .apply_entry(LogIndex(1), &bytes, b"")
                .is_ok_and(|reports| reports.is_empty()),
            "an entry is applied only once"
        );
        assert_eq!(shard.state_hash(), hash);
        let _ = shard.apply_entry(LogIndex(2), &bytes, b"");
    }
}

const GROUPS: [GroupId; 2] = [GroupId(7), GroupId(9)];

fn deterministic_test_wal_entry(group: GroupId, index: u64) -> LogEntry {
    let bytes: Vec<u8> = (0..index * 9 + group.0)
        .map(|i| (i * index) as u8)
        .collect();
    LogEntry {
        id: LogId {
            term: 1 + index / 3,
            index,
        },
        tag: 1,
        bytes: Bytes::from(bytes),
    }
}

/// Corrupts a WAL with the entries of two Raft groups, and checks that it never returns a corrupt
/// entry. The input is a list of patches: {offset (2 bytes), length (1 byte), bytes}.
pub(crate) fn fuzz_wal_corruption(data: &[u8]) {
    let config = LogConfig {
        segment_bytes: 16 << 10,
        ..LogConfig::default()
    };
    let open = |files: &FaultyFiles| {
        Wal::open(
            Arc::new(files.clone()),
            config.clone(),
            Arc::new(ManualClock::new(0)),
            &mut Registry::default(),
        )
    };

    let files = FaultyFiles::new();
    let log = open(&files).expect("an empty log opens");
    for index in 1..6 {
        for group in GROUPS {
            log.append_blocking(group, vec![deterministic_test_wal_entry(group, index)])
                .expect("writing to memory succeeds");
        }
    }
    log.close().expect("writing to memory succeeds");

    let files = files.simulate_process_kill();
    let name = files
        .list_names()
        .expect("listing in-memory files succeeds")
        .into_iter()
        .max()
        .unwrap_or_default();
    files.corrupt_file(&name, |bytes| {
        let mut rest = data;
        while let [low, high, length, tail @ ..] = rest {
            let (patch, after) = tail.split_at(usize::from(*length).min(tail.len()));
            let offset = usize::from(u16::from_le_bytes([*low, *high])) % bytes.len().max(1);
            let end = (offset + patch.len()).min(bytes.len());
            bytes[offset..end].copy_from_slice(&patch[..end - offset]);
            rest = after;
        }
    });

    let log = match open(&files) {
        Ok(log) => log,
        Err(error) => return assert!(!error.to_string().is_empty()),
    };

    for group in GROUPS {
        for index in 1..6 {
            match log.read_entries(group, index, index + 1, 1 << 20) {
                Ok(entries) => {
                    for entry in entries {
                        assert_eq!(
                            entry,
                            deterministic_test_wal_entry(group, index),
                            "an entry is returned intact or not at all"
                        );
                    }
                }
                Err(LogError::Failed { .. }) => panic!("the log failed while it was read"),
                Err(_) => {}
            }
        }
    }
    let _ = log.close();
}

/// Fuzzes the receipt of a shard's state from another node. The input is a list of snapshot pieces
/// without their checksums, each prefixed with its length (2 bytes).
pub(crate) fn fuzz_receiving_shard_snapshot(data: &[u8]) {
    let Ok(dir) = tempfile::tempdir() else { return };
    let subject = Subject::Shard(ShardId(0));
    let Ok(mut incoming) = IncomingState::open(&dir.path().join("in"), subject) else {
        return;
    };

    let mut rest = data;
    let mut accepted = 0;
    while let [low, high, tail @ ..] = rest {
        let length = usize::from(u16::from_le_bytes([*low, *high]));
        let (piece, after) = tail.split_at(length.min(tail.len()));
        rest = after;

        let Some((version, body)) = piece.split_first() else {
            continue;
        };
        let mut with_checksum = vec![*version];
        with_checksum.extend_from_slice(
            &crc32c::crc32c_append(crc32c::crc32c(&[*version]), body).to_le_bytes(),
        );
        with_checksum.extend_from_slice(body);

        match incoming.receive_snapshot_piece(&with_checksum) {
            Ok(is_complete) => assert_eq!(is_complete, incoming.is_complete()),
            Err(_) => break,
        }
        accepted += 1;
    }

    assert!(incoming.hashes_of_received_snapshot_data().len() <= accepted);
    if incoming.is_complete() {
        let reopened = IncomingState::open(&dir.path().join("in"), subject)
            .expect("the received state reopens");
        assert!(reopened.is_complete());
        let kv = Arc::new(MemoryKv::new()) as Arc<dyn Kv>;
        let store =
            Store::open_on_key_value_backend(kv, StoreConfig::default(), &mut Registry::default());
        let store = store.expect("an in-memory store opens");
        if store
            .install_snapshot(subject, ReplicaId(2), &reopened)
            .is_ok()
        {
            let _ = store.get_or_open_shard(ShardId(0), ReplicaId(2));
        }
    }
}
