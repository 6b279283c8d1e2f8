//! One query's part of the node's memory budget, from its evaluation until its result has been sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use model::seam::MemoryAccount;
use model::{Code, Failure, TenantId};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::ledger::{Holder, Phase, for_large_queries};
use super::{Shared, State};
use crate::error::QueryError;
use crate::scheduler::threads;

/// Memory is taken in these steps. A query that stays within the first takes no lock and never yields.
pub(super) const STEP: u64 = 256 << 10;
/// What a query may keep beyond its use, so that it does not give memory back and take it again for each series.
const SLACK: u64 = 4 * STEP;
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Between two checks of whether a query may restart. Polled, because the capacity changes without an event.
const RESTART_CHECK: Duration = Duration::from_millis(20);

/// Set in the arrival of a stalled query, which thus counts as younger than all others.
const STALLED: u64 = 1 << 63;

/// Stops a query that has to yield.
#[derive(Debug, Default)]
pub(super) struct YieldSignal {
    /// For threads that compute.
    is_raised: AtomicBool,
    /// For tasks that wait.
    token: CancellationToken,
    /// The query needs at least this, bytes.
    reached: AtomicU64,
}

impl YieldSignal {
    pub(super) fn raise(&self, reached: u64) {
        self.reached.fetch_max(reached, Ordering::Relaxed);
        self.is_raised.store(true, Ordering::Release);
        self.token.cancel();
    }
}

/// The memory of one attempt of a query. Dropping it frees what it holds.
#[derive(Debug)]
pub(crate) struct Account {
    shared: Arc<Shared>,
    id: u64,
    arrival: AtomicU64,
    tenant: TenantId,
    is_rule: bool,
    signal: Arc<YieldSignal>,
    /// A copy of its bytes in the ledger.
    granted: AtomicU64,
    /// See [`Account::reserve`].
    reserved: AtomicU64,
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
            reserved: AtomicU64::new(0),
            is_in_ledger: AtomicBool::new(false),
        })
    }

    fn holder<'s>(&self, state: &'s mut State) -> &'s mut Holder {
        self.is_in_ledger.store(true, Ordering::Relaxed);
        state.ledger.holders.entry(self.id).or_insert_with(|| Holder {
            tenant: self.tenant.clone(),
            is_rule: self.is_rule,
            arrival: self.arrival.load(Ordering::Relaxed),
            bytes: 0,
            phase: Phase::Running,
            signal: Arc::clone(&self.signal),
        })
    }

    fn set(&self, state: &mut State, bytes: u64) {
        if std::mem::replace(&mut self.holder(state).bytes, bytes) > bytes {
            self.shared.changed.notify_all();
        }
        self.granted.store(bytes, Ordering::Relaxed);
        self.shared.record_total(state);
    }

    fn acquire(&self, needed: u64) -> Result<(), Failure> {
        let limit = for_large_queries(self.shared.budget);
        if needed > limit {
            let message = format!(
                "query processing would load too much data into memory: limit {limit} bytes (7/8 of --query.memory-budget)"
            );
            return Err(Failure::new(Code::TooMany, message));
        }
        let bytes = needed.next_multiple_of(STEP).min(limit);
        let mut state = self.shared.measured();
        self.check()?;
        // Another thread of the query may have been first.
        if self.holder(&mut state).bytes >= bytes {
            return Ok(());
        }
        let Some(victims) = state.ledger.victims(self.id, bytes, Instant::now()) else {
            self.signal.raise(bytes);
            self.shared.make_yield(&mut state, self.id);
            return self.check();
        };
        victims.into_iter().for_each(|victim| self.shared.make_yield(&mut state, victim));
        self.set(&mut state, bytes);

        // Threads of the runtime must not wait. They only account for memory that is small or already allocated.
        while threads::is_computing()
            && !self.has_yielded()
            && let Some(until) = state.ledger.awaited_until(0)
        {
            match until.saturating_duration_since(Instant::now()) {
                Duration::ZERO if self.is_rule => break,
                Duration::ZERO => self.shared.make_yield(&mut state, self.id),
                left => _ = self.shared.changed.wait_for(&mut state, left),
            }
        }
        if threads::is_computing() {
            self.shared.purge_freed(state);
        }
        self.check()
    }

    /// Takes `bytes` more until the query ends, which do not count against its own limit: for the encoding of its result.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<(), Failure> {
        self.reserved.fetch_add(bytes, Ordering::Relaxed);
        let needed = self.granted.load(Ordering::Relaxed) + bytes;
        if needed <= STEP { Ok(()) } else { self.acquire(needed) }
    }

    /// The evaluation has ended, and its result takes `bytes`. Fails if the query has had to yield.
    pub(crate) fn keep_result(&self, bytes: u64) -> Result<(), Failure> {
        if bytes <= STEP && !self.is_in_ledger.load(Ordering::Relaxed) {
            return Ok(());
        }
        let mut state = self.shared.state.lock();
        self.check()?;
        self.holder(&mut state).phase = Phase::Delivering { since: Instant::now() };
        self.set(&mut state, bytes);
        Ok(())
    }

    /// A stalled query waits for a slow region, and yields to all others of its tenant. So does its successor.
    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        let before = self.arrival.load(Ordering::Relaxed);
        let arrival = if is_stalled { before | STALLED } else { before & !STALLED };
        if arrival != before {
            self.arrival.store(arrival, Ordering::Relaxed);
            self.holder(&mut self.shared.state.lock()).arrival = arrival;
        }
    }

    pub(crate) fn has_yielded(&self) -> bool {
        self.signal.is_raised.load(Ordering::Acquire)
    }

    /// Returns when the query has to yield.
    pub(crate) async fn yielded(&self) {
        self.signal.token.cancelled().await;
    }

    /// What the client of a query that has yielded gets.
    pub(crate) fn shortage(&self) -> Failure {
        let message = "not enough memory for this query at the moment: the node's query memory is in use \
                       (--query.memory-budget); retry later, or select fewer series or a larger step";
        Failure::unavailable(message, RETRY_AFTER)
    }

    /// The account of the next attempt of a query that has yielded. It is queued for [`Account::restart`].
    pub(crate) fn successor(&self) -> Arc<Self> {
        let arrival = self.arrival.load(Ordering::Relaxed);
        let next = Self::new(Arc::clone(&self.shared), self.tenant.clone(), self.is_rule, Some(arrival));
        let reached = self.signal.reached.load(Ordering::Relaxed);
        next.signal.reached.store(reached, Ordering::Relaxed);
        next.holder(&mut self.shared.state.lock()).phase = Phase::Waiting { reached, since: Instant::now() };
        next
    }

    /// Waits until a [successor](Account::successor) may start.
    pub(crate) async fn restart(&self) {
        loop {
            tokio::time::sleep(RESTART_CHECK).await;
            if self.try_restart() {
                return;
            }
        }
    }

    pub(super) fn try_restart(&self) -> bool {
        let mut state = self.shared.measured();
        let may_restart = state.ledger.may_restart(self.id, Instant::now());
        if may_restart {
            self.holder(&mut state).phase = Phase::Restarted;
        }
        may_restart
    }
}

impl MemoryAccount for Account {
    fn grow_to(&self, used: u64) -> Result<(), Failure> {
        let needed = used.saturating_add(self.reserved.load(Ordering::Relaxed));
        if needed <= STEP.max(self.granted.load(Ordering::Relaxed)) { Ok(()) } else { self.acquire(needed) }
    }

    fn shrink_to(&self, used: u64) {
        let needed = used.saturating_add(self.reserved.load(Ordering::Relaxed));
        if self.granted.load(Ordering::Relaxed) <= needed.saturating_add(SLACK) {
            return;
        }
        let mut state = self.shared.state.lock();
        let holder = self.holder(&mut state);
        if !holder.is_delivering() {
            let bytes = holder.bytes.min(needed.next_multiple_of(STEP));
            self.set(&mut state, bytes);
        }
    }

    fn check(&self) -> Result<(), Failure> {
        if self.has_yielded() { Err(self.shortage()) } else { Ok(()) }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        if *self.is_in_ledger.get_mut() {
            let mut state = self.shared.state.lock();
            state.ledger.holders.remove(&self.id);
            self.shared.record_total(&mut state);
            self.shared.changed.notify_all();
        }
    }
}

/// Keeps the result of the last request with some [`Options`](crate::Options) in the node's budget, until all clones are dropped.
#[derive(Clone, Debug, Default)]
pub struct ResultMemory(Arc<Mutex<Option<Arc<Account>>>>);

impl ResultMemory {
    pub(crate) fn set(&self, account: Option<Arc<Account>>) {
        *self.0.lock() = account;
    }

    /// Hands the memory over to a response with `buffer_bytes` of its own. `encoded_bytes` is the size of an encoding that has
    /// replaced the result. `None` if there is no result.
    ///
    /// # Errors
    /// The result has had to yield its memory already.
    pub fn hold(
        &self,
        encoded_bytes: Option<u64>,
        buffer_bytes: u64,
    ) -> Result<Option<HeldResult>, QueryError> {
        let Some(account) = self.0.lock().take() else { return Ok(None) };
        let bytes = encoded_bytes.unwrap_or_else(|| account.granted.load(Ordering::Relaxed));
        account.keep_result(bytes + buffer_bytes)?;
        Ok(Some(HeldResult(account)))
    }
}

/// The memory of a response that is being sent.
#[derive(Debug)]
pub struct HeldResult(Arc<Account>);

impl HeldResult {
    /// Returns when the response has to be aborted and dropped, because others need its memory.
    pub async fn yielded(&self) {
        self.0.yielded().await;
    }
}
