//! The memory budget that all queries of a node share.
//!
//! A query reserves memory as it grows, through its [`Account`]. If the budget is exhausted, the
//! [`ledger`] selects queries to preempt (they "yield", in metrics and logs), which may include the
//! requesting one. Those stop, free all their memory, and wait to be restarted
//! (`frontend/call.rs`). A query that holds memory waits only for queries that are already
//! stopping, so there is no deadlock.

mod account;
mod ledger;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use model::{LogLimit, TenantId};
use parking_lot::{Condvar, Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

pub(crate) use self::account::Account;
pub use self::account::{HeldResult, ResultMemory};
use self::ledger::{Ledger, Phase};

/// How long a measurement of the process's memory is cached.
const MEASUREMENT_MAX_AGE: Duration = Duration::from_millis(20);
/// The interval between checks of whether the rest of the process needs memory that queries hold.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);
/// The window over which peak usage is tracked. It is longer than the allocator takes to return
/// freed memory to the kernel.
const PEAK_WINDOW: Duration = Duration::from_secs(3);

/// The memory budget of a node's queries. Clones share the same budget.
#[derive(Clone, Debug)]
pub struct QueryMemory(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    budget: u64,
    /// The resident size of the process, in bytes, up to which queries may allocate memory.
    max_process_bytes: u64,
    resident_bytes: fn() -> Option<u64>,
    /// Returns the allocator's unused pages to the kernel.
    purge: fn(),
    state: Mutex<State>,
    /// Notified when memory is freed, or when a query is preempted to free its memory.
    changed: Condvar,
    next_id: AtomicU64,
    held: Gauge,
    capacity: Gauge,
    preemptions: Family<[(&'static str, String); 2], Counter>,
    log: LogLimit,
}

#[derive(Debug)]
struct State {
    ledger: Ledger,
    measured_at: Option<Instant>,
    /// The peak bytes held by queries in the current `PEAK_WINDOW` and in the previous one.
    peaks: [u64; 2],
    window_start: Instant,
    /// The bytes that queries have reserved or freed since the allocator last returned its unused
    /// pages to the kernel.
    turnover: u64,
}

/// The default query memory budget is unlimited.
impl Default for QueryMemory {
    fn default() -> Self {
        Self::with_memory_probe(1 << 60, u64::MAX, || None, || ())
    }
}

impl QueryMemory {
    /// Creates a memory budget of `budget` bytes for all queries. It shrinks while using it all
    /// would take the process above 90 % of `node_bytes`. `purge` returns the allocator's unused
    /// pages to the kernel.
    pub fn new(budget: u64, node_bytes: u64, purge: fn()) -> Self {
        Self::with_memory_probe(
            budget,
            node_bytes / 10 * 9,
            model::size::resident_bytes,
            purge,
        )
    }

    fn with_memory_probe(
        budget: u64,
        ceiling: u64,
        resident_bytes: fn() -> Option<u64>,
        purge: fn(),
    ) -> Self {
        let state = State {
            ledger: Ledger::new(budget),
            measured_at: None,
            peaks: [0; 2],
            window_start: Instant::now(),
            turnover: 0,
        };
        Self(Arc::new(Shared {
            budget,
            max_process_bytes: ceiling,
            resident_bytes,
            purge,
            state: Mutex::new(state),
            changed: Condvar::new(),
            next_id: AtomicU64::new(0),
            held: Gauge::default(),
            capacity: Gauge::default(),
            preemptions: Family::default(),
            log: LogLimit::default(),
        }))
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let Shared {
            held,
            capacity,
            preemptions: yields,
            ..
        } = &*self.0;
        let help = "Memory that queries and their unsent results hold";
        registry.register("isobar_query_memory_bytes", help, held.clone());
        let help = "Memory that queries may hold now: --query.memory-budget, or less if the node is short of memory";
        registry.register("isobar_query_memory_budget_bytes", help, capacity.clone());
        let help =
            "Evaluations that were stopped and responses that were aborted to free query memory";
        registry.register("isobar_query_memory_yields", help, yields.clone());
        drop(self.0.lock_and_update_memory_capacity());
    }

    /// Opens the memory account of a new query. Rule queries take precedence over all other
    /// queries.
    pub(crate) fn open_query_memory_account(
        &self,
        tenant: &TenantId,
        is_rule: bool,
    ) -> Arc<Account> {
        Account::new(Arc::clone(&self.0), tenant.clone(), is_rule, None)
    }

    /// Returns an upper estimate of the process's resident memory that is due to queries, in bytes.
    /// The allocator briefly retains the memory that one query has freed, while the next query may
    /// already have allocated as much again.
    pub fn resident_bytes_estimate(&self) -> u64 {
        let mut state = self.0.state.lock();
        self.0.record_memory_usage(&mut state);
        2 * state.peaks[0].max(state.peaks[1])
    }

    /// Periodically preempts queries if the rest of the process needs the memory that they hold.
    /// Never returns.
    pub async fn watch_memory_pressure(self) {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            self.0.preempt_queries_over_capacity();
        }
    }
}

impl Shared {
    fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Locks the state, first updating the capacity from the process's memory if the last
    /// measurement is too old.
    fn lock_and_update_memory_capacity(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let now = Instant::now();
        if state
            .measured_at
            .is_none_or(|measured_at| now - measured_at >= MEASUREMENT_MAX_AGE)
        {
            state.measured_at = Some(now);
            let non_query_bytes = (self.resident_bytes)()
                .unwrap_or(0)
                .saturating_sub(state.ledger.total_query_memory_bytes());
            // However much memory the rest of the process uses, queries keep at least an eighth of
            // their budget, because they are needed to investigate a node that is short of memory.
            state.ledger.capacity = self
                .max_process_bytes
                .saturating_sub(non_query_bytes)
                .clamp(self.budget / 8, self.budget);
            self.capacity.set(state.ledger.capacity.cast_signed());
        }
        state
    }

    fn preempt_queries_over_capacity(&self) {
        let mut state = self.lock_and_update_memory_capacity();
        for id in state.ledger.select_queries_over_memory_capacity() {
            self.preempt_query_to_free_memory(&mut state, id);
        }
    }

    /// Updates the query memory gauge, the peak usage, and the count of bytes reserved or freed
    /// since the allocator was last purged. Must be called after each change to the memory that
    /// queries hold.
    fn record_memory_usage(&self, state: &mut State) {
        let total = state.ledger.total_query_memory_bytes();
        let now = Instant::now();
        if now - state.window_start >= PEAK_WINDOW {
            (state.peaks, state.window_start) = ([0, state.peaks[0]], now);
        }
        let before = self.held.set(total.cast_signed()).cast_unsigned();
        state.peaks[0] = state.peaks[0].max(total).max(before);
        state.turnover += before.abs_diff(total);
    }

    /// Returns the allocator's unused pages to the kernel once queries have reserved or freed an
    /// eighth of the budget since the last purge. Must be called before a query allocates memory
    /// that others have freed.
    ///
    /// The allocator keeps freed pages for a second and reuses them only for threads of the same
    /// arena, so consecutive queries on different threads would occupy several times the budget.
    /// Reserving memory also counts towards the next purge, because a purge skips an arena that the
    /// allocator's background thread is working on.
    fn purge_allocator_if_due(&self, mut state: MutexGuard<'_, State>) {
        if state.turnover >= self.budget / 8 {
            state.turnover = 0;
            drop(state);
            (self.purge)();
        }
    }

    fn preempt_query_to_free_memory(&self, state: &mut State, id: u64) {
        let Some(holder) = state.ledger.holders.get_mut(&id) else {
            return;
        };
        let stage = if holder.is_sending_result() {
            "response"
        } else {
            "evaluation"
        };
        let now = Instant::now();
        holder.phase = Phase::Preempted { since: now };
        holder.signal.signal_preemption(holder.bytes);
        self.changed.notify_all();

        let tenant = holder.tenant.as_str();
        let bytes = holder.bytes;
        self.preemptions
            .get_or_create(&[("tenant", tenant.to_owned()), ("stage", stage.to_owned())])
            .inc();
        if let Some(count) = self
            .log
            .record_events_and_take_count_to_log(1, now.into_std())
        {
            tracing::warn!(
                count,
                tenant,
                stage,
                bytes,
                "queries had to yield their memory (--query.memory-budget)"
            );
        }
    }
}
