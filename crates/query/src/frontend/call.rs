//! One call of the frontend: its limits, its entry among the active queries, and its restarts after it has yielded its memory.

use std::sync::Arc;
use std::time::Duration;

use model::seam::{QueryBudget, QueryLimits, ReadLevel};
use model::{LimitTable, TenantId, TenantLimits};
use tokio::time::Instant;

use super::{Frontend, Options};
use crate::error::QueryError;
use crate::federation::missing_regions::MissingRegions;
use crate::memory::{Account, ResultMemory};
use crate::scheduler::active::ActiveGuard;
use crate::scheduler::threads::{self, Priority};

/// A query that has to yield more often fails.
const MAX_RESTARTS: u32 = 10;
/// How long a part of another node's query waits for memory. That node holds memory meanwhile, for which a part of a query of
/// this node may be waiting.
const PART_MEMORY_WAIT: Duration = Duration::from_secs(5);

/// The limits of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallLimits {
    pub(crate) timeout: Duration,
    /// The flag or key that set `timeout`.
    pub(crate) timeout_setting: &'static str,
    pub(crate) query: QueryLimits,
}

impl CallLimits {
    /// The same with no more memory than the node that sent a part allows; 0 is no limit.
    pub(crate) fn within(mut self, memory_bytes: u64) -> Self {
        if memory_bytes != 0 && !(1..memory_bytes).contains(&self.query.memory_bytes) {
            self.query.memory_bytes = memory_bytes;
        }
        self
    }
}

/// What one call carries through its stages.
pub(crate) struct CallContext {
    pub(crate) tenant: TenantId,
    pub(crate) level: ReadLevel,
    pub(crate) deadline: Instant,
    pub(super) started: Instant,
    pub(crate) limits: CallLimits,
    /// Of the current attempt, like `account`.
    pub(crate) budget: Arc<QueryBudget>,
    pub(crate) account: Arc<Account>,
    pub(crate) active: ActiveGuard,
    pub(super) per_step: bool,
    pub(super) lacks: Option<MissingRegions>,
    result: ResultMemory,
    /// Until when it may wait for memory.
    memory_deadline: Instant,
    restarts: u32,
}

fn cancelled() -> QueryError {
    QueryError::Cancelled("query was canceled in expression evaluation".into())
}

impl CallContext {
    /// The same as a part of a query of another node or region.
    pub(crate) fn into_part(mut self) -> Self {
        self.memory_deadline = self.deadline.min(self.started + PART_MEMORY_WAIT);
        self
    }

    /// Runs one attempt until it ends, an operator cancels it, or it has to yield its memory.
    pub(crate) async fn attempt<T>(
        &self,
        run: impl Future<Output = Result<T, QueryError>>,
    ) -> Result<T, QueryError> {
        let result = tokio::select! {
            biased;
            result = run => result,
            () = self.active.stopped.cancelled() => return Err(cancelled()),
            () = self.account.yielded() => return Err(self.account.shortage().into()),
        };
        // Whatever else the evaluation made of it.
        if self.account.has_yielded() {
            return Err(self.account.shortage().into());
        }
        let value = result?;
        self.budget.check_samples()?;
        self.account.keep_result(self.budget.used_bytes())?;
        self.result.set(Some(Arc::clone(&self.account)));
        Ok(value)
    }

    /// The outcome of the call, given the `result` of an attempt. `None` if that has yielded its memory, once the next may begin.
    pub(crate) async fn outcome<T>(
        &mut self,
        result: Result<T, QueryError>,
    ) -> Option<Result<T, QueryError>> {
        if result.is_ok() || !self.account.has_yielded() || self.restarts == MAX_RESTARTS {
            return Some(result);
        }
        self.restarts += 1;
        // The memory is freed when the threads of the last attempt have dropped its budget too.
        self.account = self.account.successor();
        self.budget = threads::budget(self.limits.query, Arc::clone(&self.account));
        self.active.replace_budget(Arc::clone(&self.budget));
        tokio::select! {
            () = self.account.restart() => None,
            () = self.active.stopped.cancelled() => Some(Err(cancelled())),
            () = tokio::time::sleep_until(self.memory_deadline) => Some(Err(self.account.shortage().into())),
        }
    }
}

impl Frontend {
    /// Applies the query limits of tenants from now on.
    pub fn set_limits(&self, limits: &Arc<LimitTable>) {
        self.inner.limits.store(Arc::clone(limits));
    }

    /// The limits of `tenant`: its own, or else the flags.
    pub(crate) fn limits(&self, tenant: &TenantId) -> CallLimits {
        let (table, mut limits) = (self.inner.limits.load(), self.node_limits());
        let TenantLimits { query_timeout_ms, max_query_samples, max_query_memory, .. } =
            *table.of(tenant.as_str());
        if query_timeout_ms > 0 {
            limits.timeout = Duration::from_millis(query_timeout_ms.unsigned_abs());
            limits.timeout_setting = "query_timeout";
        }
        if max_query_memory > 0 {
            (limits.query.memory_bytes, limits.query.memory_setting) = (max_query_memory, "max_query_memory");
        }
        limits.query.samples = max_query_samples;
        limits
    }

    /// The limits that the flags set.
    pub(crate) fn node_limits(&self) -> CallLimits {
        let config = &self.inner.config;
        let is_rule = self.priority == Priority::Normal;
        let query = QueryLimits { is_rule, ..QueryLimits::of_memory(config.max_memory_bytes) };
        CallLimits { timeout: config.timeout, timeout_setting: "--query.timeout", query }
    }

    /// A budget within that of the node, and its account there.
    pub(crate) fn budget(&self, tenant: &TenantId, limits: QueryLimits) -> (Arc<QueryBudget>, Arc<Account>) {
        let account = self.inner.config.memory.account(tenant, limits.is_rule);
        (threads::budget(limits, Arc::clone(&account)), account)
    }

    /// Begins a call under the limits of its tenant, and notes it in the file of active queries.
    pub(crate) fn admit(&self, kind: &'static str, text: String, options: &Options) -> CallContext {
        let call = self.admit_within(kind, text, options, self.limits(&options.tenant));
        call.active.mirror();
        call
    }

    /// Begins a call that is not yet in the file of active queries.
    pub(crate) fn admit_within(
        &self,
        kind: &'static str,
        text: String,
        options: &Options,
        limits: CallLimits,
    ) -> CallContext {
        // A caller with several requests must not wait for the memory of its own last result.
        options.memory.set(None);
        let (inner, started) = (&self.inner, Instant::now());
        let (budget, account) = self.budget(&options.tenant, limits.query);
        let active =
            inner.active.enter(options.tenant.clone(), kind, text, inner.clock.now_ms(), Arc::clone(&budget));
        let deadline = started + options.timeout.map_or(limits.timeout, |asked| asked.min(limits.timeout));
        CallContext {
            tenant: options.tenant.clone(),
            level: options.read_level,
            deadline,
            started,
            limits,
            budget,
            account,
            active,
            per_step: options.per_step,
            lacks: options.lacks.clone(),
            result: options.memory.clone(),
            memory_deadline: deadline,
            restarts: 0,
        }
    }
}
