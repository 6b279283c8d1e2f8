//! One query's part of the node's memory budget, from its evaluation until its result has been
//! sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use model::seam::MemoryAccount;
use model::{Code, Failure, TenantId};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::ledger::{Holder, Phase, memory_capacity_for_large_queries};
use super::{Shared, State};
use crate::error::QueryError;
use crate::scheduler::threads;

/// The granularity in which memory is granted to a query, in bytes. A query that needs no more than
/// this takes no lock and is never preempted.
pub(super) const GRANT_BYTES: u64 = 256 << 10;
/// The unused bytes that a query may keep reserved, so that it does not release and reacquire
/// memory for each series.
const MAX_UNUSED_BYTES: u64 = 4 * GRANT_BYTES;
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// The interval at which a preempted query checks whether it may restart. It has to poll, because
/// the available memory changes without an event.
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A bit that is set in a query's arrival sequence number while it waits for a slow region. The
/// query then counts as the newest, so any other query of its tenant may preempt it to get memory.
const STALLED: u64 = 1 << 63;

/// The signal that stops a query when it is preempted to free its memory.
#[derive(Debug, Default)]
pub(super) struct PreemptionSignal {
    /// Whether the query has been preempted. Compute threads poll this flag.
    is_raised: AtomicBool,
    /// Wakes the query's async tasks when it is preempted.
    token: CancellationToken,
    /// A lower bound on the memory that the query needs in bytes, from its usage when it was
    /// preempted.
    reached_bytes: AtomicU64,
}

impl PreemptionSignal {
    pub(super) fn signal_preemption(&self, reached_bytes: u64) {
        self.reached_bytes
            .fetch_max(reached_bytes, Ordering::Relaxed);
        self.is_raised.store(true, Ordering::Release);
        self.token.cancel();
    }
}

/// The memory that one attempt of a query holds in the node's budget. It is released on drop.
#[derive(Debug)]
pub(crate) struct Account {
    shared: Arc<Shared>,
    id: u64,
    arrival: AtomicU64,
    tenant: TenantId,
    is_rule: bool,
    signal: Arc<PreemptionSignal>,
    /// A copy of the number of bytes that this query has reserved in the node's memory budget,
    /// readable without the lock.
    granted: AtomicU64,
    /// The bytes set aside for encoding the result, see
    /// [`Account::reserve_memory_for_result_encoding`].
    encoding_bytes: AtomicU64,
    is_in_ledger: AtomicBool,
}

impl Account {
    pub(super) fn new(
        shared: Arc<Shared>,
        tenant: TenantId,
        is_rule: bool,
        arrival: Option<u64>,
    ) -> Arc<Self> {
        let id = shared.next_id();
        Arc::new(Self {
            shared,
            id,
            arrival: AtomicU64::new(arrival.unwrap_or(id)),
            tenant,
            is_rule,
            signal: Arc::default(),
            granted: AtomicU64::new(0),
            encoding_bytes: AtomicU64::new(0),
            is_in_ledger: AtomicBool::new(false),
        })
    }

    fn get_or_create_memory_ledger_entry<'s>(&self, state: &'s mut State) -> &'s mut Holder {
        self.is_in_ledger.store(true, Ordering::Relaxed);
        state
            .ledger
            .holders
            .entry(self.id)
            .or_insert_with(|| Holder {
                tenant: self.tenant.clone(),
                is_rule: self.is_rule,
                arrival: self.arrival.load(Ordering::Relaxed),
                bytes: 0,
                phase: Phase::Running,
                signal: Arc::clone(&self.signal),
            })
    }

    fn set_reserved_memory_bytes(&self, state: &mut State, bytes: u64) {
        if std::mem::replace(
            &mut self.get_or_create_memory_ledger_entry(state).bytes,
            bytes,
        ) > bytes
        {
            self.shared.changed.notify_all();
        }
        self.granted.store(bytes, Ordering::Relaxed);
        self.shared.record_memory_usage(state);
    }

    fn acquire_memory(&self, needed: u64) -> Result<(), Failure> {
        let limit = memory_capacity_for_large_queries(self.shared.budget);
        if needed > limit {
            let message = format!(
                "query processing would load too much data into memory: limit {limit} bytes (7/8 of --query.memory-budget)"
            );
            return Err(Failure::new(Code::TooMany, message));
        }

        let bytes = needed.next_multiple_of(GRANT_BYTES).min(limit);
        let mut state = self.shared.lock_and_update_memory_capacity();
        self.fail_if_preempted_for_memory()?;
        // Another thread of the query may have acquired the memory already.
        if self.get_or_create_memory_ledger_entry(&mut state).bytes >= bytes {
            return Ok(());
        }

        let Some(victims) = state
            .ledger
            .select_queries_to_preempt(self.id, bytes, Instant::now())
        else {
            self.signal.signal_preemption(bytes);
            self.shared
                .preempt_query_to_free_memory(&mut state, self.id);
            return self.fail_if_preempted_for_memory();
        };
        victims
            .into_iter()
            .for_each(|victim| self.shared.preempt_query_to_free_memory(&mut state, victim));
        self.set_reserved_memory_bytes(&mut state, bytes);

        // Wait for the preempted queries to free their memory, but only on a query compute thread.
        // Async runtime threads must not block, and they reserve only memory that is small or
        // already allocated.
        while threads::is_compute_thread()
            && !self.is_preempted()
            && let Some(until) = state.ledger.memory_release_deadline(0)
        {
            match until.saturating_duration_since(Instant::now()) {
                Duration::ZERO if self.is_rule => break,
                Duration::ZERO => self
                    .shared
                    .preempt_query_to_free_memory(&mut state, self.id),
                remaining => _ = self.shared.changed.wait_for(&mut state, remaining),
            }
        }

        if threads::is_compute_thread() {
            self.shared.purge_allocator_if_due(state);
        }
        self.fail_if_preempted_for_memory()
    }

    /// Reserves `bytes` of the node's memory budget for encoding the query result, until the query
    /// ends. They do not count against the per-query memory limit.
    pub(crate) fn reserve_memory_for_result_encoding(&self, bytes: u64) -> Result<(), Failure> {
        self.encoding_bytes.fetch_add(bytes, Ordering::Relaxed);
        let needed = self.granted.load(Ordering::Relaxed) + bytes;
        if needed <= GRANT_BYTES {
            Ok(())
        } else {
            self.acquire_memory(needed)
        }
    }

    /// Records that the query's evaluation has ended, and resizes its memory reservation to the
    /// `bytes` that its result takes. Fails if the query has been preempted.
    pub(crate) fn reserve_memory_for_query_result(&self, bytes: u64) -> Result<(), Failure> {
        if bytes <= GRANT_BYTES && !self.is_in_ledger.load(Ordering::Relaxed) {
            return Ok(());
        }
        let mut state = self.shared.state.lock();
        self.fail_if_preempted_for_memory()?;
        self.get_or_create_memory_ledger_entry(&mut state).phase = Phase::Delivering {
            since: Instant::now(),
        };
        self.set_reserved_memory_bytes(&mut state, bytes);
        Ok(())
    }

    /// Sets whether the query is waiting for a slow region. Any other query of its tenant may
    /// preempt such a query, also after it has restarted.
    pub(crate) fn set_waiting_for_slow_region(&self, is_stalled: bool) {
        let before = self.arrival.load(Ordering::Relaxed);
        let arrival = if is_stalled {
            before | STALLED
        } else {
            before & !STALLED
        };
        if arrival != before {
            self.arrival.store(arrival, Ordering::Relaxed);
            self.get_or_create_memory_ledger_entry(&mut self.shared.state.lock())
                .arrival = arrival;
        }
    }

    pub(crate) fn is_preempted(&self) -> bool {
        self.signal.is_raised.load(Ordering::Acquire)
    }

    /// Waits until the query is preempted to free its memory.
    pub(crate) async fn wait_for_preemption(&self) {
        self.signal.token.cancelled().await;
    }

    /// Returns the retryable error for the client of a query that was preempted to free memory.
    pub(crate) fn out_of_memory_error(&self) -> Failure {
        let message = "not enough memory for this query at the moment: the node's query memory is in use \
                       (--query.memory-budget); retry later, or select fewer series or a larger step";
        Failure::unavailable(message, RETRY_AFTER)
    }

    /// Creates the memory account for the next attempt of a preempted query, queued for
    /// [`Account::wait_for_memory_to_restart_query`].
    pub(crate) fn open_account_for_query_retry(&self) -> Arc<Self> {
        let arrival = self.arrival.load(Ordering::Relaxed);
        let next = Self::new(
            Arc::clone(&self.shared),
            self.tenant.clone(),
            self.is_rule,
            Some(arrival),
        );
        let reached = self.signal.reached_bytes.load(Ordering::Relaxed);
        next.signal.reached_bytes.store(reached, Ordering::Relaxed);
        next.get_or_create_memory_ledger_entry(&mut self.shared.state.lock())
            .phase = Phase::Waiting {
            reached,
            since: Instant::now(),
        };
        next
    }

    /// Waits until there is enough memory to restart a query that was preempted to free its memory.
    pub(crate) async fn wait_for_memory_to_restart_query(&self) {
        loop {
            tokio::time::sleep(RESTART_POLL_INTERVAL).await;
            if self.try_restart_preempted_query() {
                return;
            }
        }
    }

    pub(super) fn try_restart_preempted_query(&self) -> bool {
        let mut state = self.shared.lock_and_update_memory_capacity();
        let may_restart = state
            .ledger
            .may_restart_preempted_query(self.id, Instant::now());
        if may_restart {
            self.get_or_create_memory_ledger_entry(&mut state).phase = Phase::Restarted;
        }
        may_restart
    }
}

impl MemoryAccount for Account {
    fn grow_memory_usage_to(&self, used: u64) -> Result<(), Failure> {
        let needed = used.saturating_add(self.encoding_bytes.load(Ordering::Relaxed));
        if needed <= GRANT_BYTES.max(self.granted.load(Ordering::Relaxed)) {
            Ok(())
        } else {
            self.acquire_memory(needed)
        }
    }

    fn shrink_memory_usage_to(&self, used: u64) {
        let needed = used.saturating_add(self.encoding_bytes.load(Ordering::Relaxed));
        if self.granted.load(Ordering::Relaxed) <= needed.saturating_add(MAX_UNUSED_BYTES) {
            return;
        }
        let mut state = self.shared.state.lock();
        let holder = self.get_or_create_memory_ledger_entry(&mut state);
        if !holder.is_sending_result() {
            let bytes = holder.bytes.min(needed.next_multiple_of(GRANT_BYTES));
            self.set_reserved_memory_bytes(&mut state, bytes);
        }
    }

    fn fail_if_preempted_for_memory(&self) -> Result<(), Failure> {
        if self.is_preempted() {
            Err(self.out_of_memory_error())
        } else {
            Ok(())
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        if *self.is_in_ledger.get_mut() {
            let mut state = self.shared.state.lock();
            state.ledger.holders.remove(&self.id);
            self.shared.record_memory_usage(&mut state);
            self.shared.changed.notify_all();
        }
    }
}

/// Keeps a query result charged to the node's memory budget until all clones of this handle are
/// dropped. It holds the result of the last query that was run with the same
/// [`Options`](crate::Options).
#[derive(Clone, Debug, Default)]
pub struct ResultMemory(Arc<Mutex<Option<Arc<Account>>>>);

impl ResultMemory {
    pub(crate) fn set_query_memory_account(&self, account: Option<Arc<Account>>) {
        *self.0.lock() = account;
    }

    /// Hands the memory reservation of a query result over to its HTTP response, adding
    /// `buffer_bytes` for the response's buffers. `encoded_bytes` is the size of the encoded
    /// response, if that has replaced the result in memory. Returns `None` if there is no result.
    ///
    /// # Errors
    /// Fails if the result has already been preempted to free its memory.
    pub fn transfer_result_memory_to_response(
        &self,
        encoded_bytes: Option<u64>,
        buffer_bytes: u64,
    ) -> Result<Option<HeldResult>, QueryError> {
        let Some(account) = self.0.lock().take() else {
            return Ok(None);
        };
        let bytes = encoded_bytes.unwrap_or_else(|| account.granted.load(Ordering::Relaxed));
        account.reserve_memory_for_query_result(bytes + buffer_bytes)?;
        Ok(Some(HeldResult(account)))
    }
}

/// The memory reservation of a query response that is being sent to the client.
#[derive(Debug)]
pub struct HeldResult(Arc<Account>);

impl HeldResult {
    /// Waits until the response has to be aborted and dropped, because other queries need its
    /// memory.
    pub async fn wait_for_preemption(&self) {
        self.0.wait_for_preemption().await;
    }
}
