//! The table of active queries, with the tenant, text, start time and a cancellation handle of
//! each.
//!
//! The table is mirrored in a file of fixed slots, so that the next start after a crash can log
//! which queries were running (upstream: `promql/query_logger.go`). The file is never fsynced: it
//! survives a crash of the process, not of the machine.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use model::TenantId;
use model::seam::QueryBudget;
use parking_lot::Mutex;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::config::Config;

/// The size in bytes of one slot of the active query file, which holds one query.
const SLOT_BYTES: usize = 1_000;
/// The maximum number of slots in the active query file. Queries, lookups and fragments have
/// separate permits, so no single setting bounds their total.
const MAX_SLOTS: usize = 4_096;

/// A query that is running or queued.
#[derive(Clone, Debug)]
pub struct ActiveQuery {
    /// The id of the query, unique on this node since it started.
    pub id: u64,
    /// The tenant that sent the query.
    pub tenant: TenantId,
    /// The kind of request, such as `instant`, `range`, `series`, `labels` or `label_values`.
    pub kind: &'static str,
    /// The query text, or the selectors of a lookup.
    pub text: String,
    /// The Unix time in ms at which the query arrived.
    pub started_ms: i64,
    /// The number of samples that the query has read so far.
    pub samples: u64,
    /// The peak memory usage of the query so far, in bytes.
    pub peak_bytes: u64,
}

#[derive(Debug)]
struct Entry {
    tenant: TenantId,
    kind: &'static str,
    text: String,
    started_ms: i64,
    budget: Arc<QueryBudget>,
    stopped: CancellationToken,
    /// The query's slot in the active query file, once it is written there.
    slot: Option<usize>,
}

/// The table of a node's active queries.
#[derive(Debug, Default)]
pub(crate) struct ActiveQueryTable {
    last_id: AtomicU64,
    entries: Mutex<BTreeMap<u64, Entry>>,
    file: Option<ActiveQueryFile>,
}

/// The active query file: fixed-size slots that hold JSON, or zeros if unused.
#[derive(Debug)]
struct ActiveQueryFile {
    file: File,
    free_slots: Mutex<Vec<usize>>,
}

impl ActiveQueryFile {
    /// Opens and truncates `path`, which then grows to at most `slots` slots. Also returns its
    /// previous entries as lines of JSON.
    fn open(path: &Path, slots: usize) -> io::Result<(Self, Vec<String>)> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
        // Limit how much is read, because a file written by another program may be of any size.
        let mut previous = vec![0; length.min(SLOT_BYTES * MAX_SLOTS)];
        let read = file.read_at(&mut previous, 0)?;

        let text = |slot: &[u8]| {
            let end = slot
                .iter()
                .position(|byte| *byte == 0)
                .unwrap_or(slot.len());
            let text = String::from_utf8_lossy(&slot[..end]).trim().to_owned();
            (!text.is_empty()).then_some(text)
        };
        let unfinished = previous[..read]
            .chunks(SLOT_BYTES)
            .filter_map(text)
            .collect();

        file.set_len(0)?;
        Ok((
            Self {
                file,
                free_slots: Mutex::new((0..slots).rev().collect()),
            },
            unfinished,
        ))
    }

    fn write_active_query_file_slot(&self, slot: usize, text: &[u8]) {
        let mut bytes = [0; SLOT_BYTES];
        let length = text.len().min(SLOT_BYTES);
        bytes[..length].copy_from_slice(&text[..length]);
        if let Err(error) = self.file.write_all_at(&bytes, (slot * SLOT_BYTES) as u64) {
            tracing::debug!(%error, "failed to record a query in the active query file");
        }
    }
}

/// Encodes a query as JSON that fits into a slot, truncating its text at a character boundary if
/// needed.
fn encode_active_query_entry(query: &str, tenant: &TenantId, started_ms: i64) -> Vec<u8> {
    let mut length = query.len().min(SLOT_BYTES);
    loop {
        length = query.floor_char_boundary(length);
        let entry = json!({"query": &query[..length], "timestamp_sec": started_ms / 1_000, "tenant": tenant.as_str()});
        let text = entry.to_string().into_bytes();
        if text.len() <= SLOT_BYTES || length == 0 {
            return text;
        }
        // The JSON is too long, so shorten the query text by at least a sixth of the excess: JSON
        // escaping expands one byte to at most six.
        length = length.saturating_sub((text.len() - SLOT_BYTES).div_ceil(6));
    }
}

impl ActiveQueryTable {
    /// Creates the table, mirrored in a file if `config` names one, and logs the queries that did
    /// not finish in the previous run. Queries are still served if the file is unusable, for
    /// example on a full disk.
    pub(crate) fn from_config(config: &Config) -> Self {
        let Some(path) = &config.active_file else {
            return Self::default();
        };
        match Self::with_active_query_file(path, MAX_SLOTS) {
            Ok((table, unfinished)) => {
                if !unfinished.is_empty() {
                    let queries = format!("[{}]", unfinished.join(","));
                    tracing::info!(%queries, "these queries did not finish in the last run");
                }
                table
            }
            Err(error) => {
                tracing::warn!(file = %path.display(), %error, "active queries are not recorded in the active query file");
                Self::default()
            }
        }
    }

    /// Creates a table that is mirrored in the file `path` with `slots` slots. Also returns the
    /// queries that were active when the previous process ended, as lines of JSON.
    fn with_active_query_file(path: &Path, slots: usize) -> io::Result<(Self, Vec<String>)> {
        let (file, unfinished) = ActiveQueryFile::open(path, slots)?;
        Ok((
            Self {
                file: Some(file),
                ..Self::default()
            },
            unfinished,
        ))
    }

    /// Registers a query. Dropping the returned guard removes and cancels it.
    pub(crate) fn register_query(
        self: &Arc<Self>,
        tenant: TenantId,
        kind: &'static str,
        text: String,
        started_ms: i64,
        budget: Arc<QueryBudget>,
    ) -> ActiveQueryGuard {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let stopped = CancellationToken::new();
        let guard = ActiveQueryGuard {
            table: Arc::clone(self),
            id,
            budget: Arc::clone(&budget),
            stopped: stopped.clone(),
        };
        self.entries.lock().insert(
            id,
            Entry {
                tenant,
                kind,
                text,
                started_ms,
                budget,
                stopped,
                slot: None,
            },
        );
        guard
    }

    /// Returns all active queries, oldest first.
    pub(crate) fn list_queries(&self) -> Vec<ActiveQuery> {
        let entries = self.entries.lock();
        let to_active_query = |(id, entry): (&u64, &Entry)| ActiveQuery {
            id: *id,
            tenant: entry.tenant.clone(),
            kind: entry.kind,
            text: entry.text.clone(),
            started_ms: entry.started_ms,
            samples: entry.budget.samples_read(),
            peak_bytes: entry.budget.peak_bytes(),
        };
        entries.iter().map(to_active_query).collect()
    }

    /// Cancels the active query `id`. Returns false if there is no such query.
    pub(crate) fn cancel_query(&self, id: u64) -> bool {
        let entries = self.entries.lock();
        let Some(entry) = entries.get(&id) else {
            return false;
        };
        entry.budget.cancel();
        entry.stopped.cancel();
        true
    }
}

/// Keeps a query in the table of active queries. Dropping the guard, for example because the
/// connection closed, stops the query.
#[derive(Debug)]
pub(crate) struct ActiveQueryGuard {
    table: Arc<ActiveQueryTable>,
    id: u64,
    budget: Arc<QueryBudget>,
    /// Triggered when an administrator cancels the query, to wake its async tasks. Compute threads
    /// check the query's budget instead.
    pub(crate) stopped: CancellationToken,
}

impl ActiveQueryGuard {
    /// Replaces the query's resource budget with the budget of its next attempt, when the query is
    /// restarted.
    pub(crate) fn replace_query_resource_budget(&mut self, budget: Arc<QueryBudget>) {
        if let Some(entry) = self.table.entries.lock().get_mut(&self.id) {
            entry.budget = Arc::clone(&budget);
        }
        self.budget = budget;
    }

    /// Writes the query to the active query file, at most once. Call this before work that could
    /// crash the process; until then the query is only listed in memory.
    pub(crate) fn record_in_active_query_file(&self) {
        let Some(file) = &self.table.file else { return };
        let mut entries = self.table.entries.lock();
        let Some(entry) = entries
            .get_mut(&self.id)
            .filter(|entry| entry.slot.is_none())
        else {
            return;
        };
        let Some(slot) = file.free_slots.lock().pop() else {
            return;
        };

        entry.slot = Some(slot);
        let text = encode_active_query_entry(&entry.text, &entry.tenant, entry.started_ms);
        drop(entries);
        file.write_active_query_file_slot(slot, &text);
    }
}

impl Drop for ActiveQueryGuard {
    fn drop(&mut self) {
        self.budget.cancel();
        let entry = self.table.entries.lock().remove(&self.id);
        if let (Some(file), Some(slot)) = (&self.table.file, entry.and_then(|entry| entry.slot)) {
            file.write_active_query_file_slot(slot, &[]);
            file.free_slots.lock().push(slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_listed_until_its_guard_drops_and_can_be_cancelled() {
        let table = Arc::new(ActiveQueryTable::default());
        let budget = QueryBudget::unlimited();
        let guard = table.register_query(
            TenantId::anonymous(),
            "instant",
            "up".into(),
            5,
            Arc::clone(&budget),
        );
        let listed = table.list_queries();
        assert_eq!(
            (listed.len(), listed[0].text.as_str(), listed[0].started_ms),
            (1, "up", 5)
        );

        assert!(!table.cancel_query(listed[0].id + 1));
        assert!(budget.check_cancellation_and_limits().is_ok());
        assert!(table.cancel_query(listed[0].id));
        assert!(budget.check_cancellation_and_limits().is_err());

        drop(guard);
        assert!(table.list_queries().is_empty());
        assert!(!table.cancel_query(listed[0].id));
    }

    #[test]
    fn active_query_file_records_more_queries_than_max_concurrency() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("queries.active");
        let config = Config {
            active_file: Some(path.clone()),
            max_concurrency: 1,
            ..Config::default()
        };
        let table = Arc::new(ActiveQueryTable::from_config(&config));
        let register = |kind| {
            table.register_query(
                TenantId::anonymous(),
                kind,
                "up".into(),
                0,
                QueryBudget::unlimited(),
            )
        };
        let guards = ["instant", "series", "fragment"].map(register);
        guards
            .iter()
            .for_each(ActiveQueryGuard::record_in_active_query_file);
        assert_eq!(ActiveQueryFile::open(&path, 0).unwrap().1.len(), 3);
    }

    #[test]
    fn unfinished_queries_are_found_after_a_crash_but_not_after_a_clean_exit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("queries.active");
        let open = || {
            let (table, unfinished) = ActiveQueryTable::with_active_query_file(&path, 2).unwrap();
            (Arc::new(table), unfinished)
        };
        let (table, unfinished) = open();
        assert!(unfinished.is_empty());

        let register = |table: &Arc<ActiveQueryTable>, text: String| {
            let guard = table.register_query(
                TenantId::anonymous(),
                "instant",
                text,
                7_000,
                QueryBudget::unlimited(),
            );
            guard.record_in_active_query_file();
            guard
        };
        let long = format!("\"{}\"", "é\u{1}".repeat(2_000));
        let short = register(&table, "up".into());
        let truncated = register(&table, long.clone());
        let without_slot = register(&table, "x".into());

        // Reopening without dropping the guards simulates a crash.
        let (_, unfinished) = open();
        assert_eq!(unfinished.len(), 2);
        let read: Vec<serde_json::Value> = unfinished
            .iter()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(
            (&read[0]["query"], &read[0]["timestamp_sec"]),
            (&json!("up"), &json!(7))
        );
        let shown = read[1]["query"].as_str().unwrap();
        assert!(long.starts_with(shown) && shown.len() > 100, "{shown}");
        drop((short, truncated, without_slot));

        let (table, _) = open();
        drop(register(&table, "gone".into()));
        let (_, unfinished) = open();
        assert!(unfinished.is_empty(), "{unfinished:?}");

        std::fs::write(&path, [0xff; 3_333]).unwrap();
        assert_eq!(
            open().1.len(),
            4,
            "a corrupt file is reported and does not prevent opening"
        );
    }
}
