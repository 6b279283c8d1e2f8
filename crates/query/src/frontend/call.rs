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

/// The maximum number of restarts after yielding memory. Beyond it, the query fails.
const MAX_RESTARTS: u32 = 10;
/// How long a part of another node's query waits for memory. That node holds memory in the
/// meantime, for which a part of a local query may be waiting.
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
    /// Lowers the memory limit to `memory_bytes`, the limit of the node that sent a part. 0 means
    /// no limit.
    pub(crate) fn cap_memory(mut self, memory_bytes: u64) -> Self {
        if memory_bytes != 0 && !(1..memory_bytes).contains(&self.query.memory_bytes) {
            self.query.memory_bytes = memory_bytes;
        }
        self
    }
}

/// The state of one frontend call across its attempts.
pub(crate) struct CallContext {
    pub(crate) tenant: TenantId,
    pub(crate) level: ReadLevel,
    pub(crate) deadline: Instant,
    pub(super) started: Instant,
    pub(crate) limits: CallLimits,
    /// The budget of the current attempt. `account` is also replaced for each attempt.
    pub(crate) budget: Arc<QueryBudget>,
    pub(crate) account: Arc<Account>,
    pub(crate) active: ActiveGuard,
    pub(super) per_step: bool,
    pub(super) missing_regions: Option<MissingRegions>,
    result_memory: ResultMemory,
    /// The deadline for waiting for memory.
    memory_deadline: Instant,
    restarts: u32,
}

fn cancelled_error() -> QueryError {
    QueryError::Cancelled("query was canceled in expression evaluation".into())
}

impl CallContext {
    /// Marks the call as a part of another node's or region's query, which shortens its wait for
    /// memory.
    pub(crate) fn into_part(mut self) -> Self {
        self.memory_deadline = self.deadline.min(self.started + PART_MEMORY_WAIT);
        self
    }

    /// Runs one attempt until it ends, an operator cancels it, or it has to yield its memory.
    pub(crate) async fn run_attempt<T>(
        &self,
        run: impl Future<Output = Result<T, QueryError>>,
    ) -> Result<T, QueryError> {
        let result = tokio::select! {
            biased;
            result = run => result,
            () = self.active.stopped.cancelled() => return Err(cancelled_error()),
            () = self.account.wait_for_yield() => return Err(self.account.out_of_memory_error().into()),
        };

        // Having yielded takes precedence over any result or error of the evaluation.
        if self.account.has_yielded() {
            return Err(self.account.out_of_memory_error().into());
        }
        let value = result?;
        self.budget.check_sample_limit()?;
        self.account.keep_result(self.budget.used_bytes())?;
        self.result_memory.set(Some(Arc::clone(&self.account)));
        Ok(value)
    }

    /// Returns the final result of the call, given the `result` of an attempt. If the attempt has
    /// yielded its memory, waits until the next may begin and returns `None`.
    pub(crate) async fn finish_or_restart<T>(
        &mut self,
        result: Result<T, QueryError>,
    ) -> Option<Result<T, QueryError>> {
        if result.is_ok() || !self.account.has_yielded() || self.restarts == MAX_RESTARTS {
            return Some(result);
        }

        self.restarts += 1;
        // The memory is freed when the threads of the last attempt have dropped its budget too.
        self.account = self.account.next_attempt();
        self.budget = threads::cooperative_budget(self.limits.query, Arc::clone(&self.account));
        self.active.replace_budget(Arc::clone(&self.budget));

        tokio::select! {
            () = self.account.wait_for_restart() => None,
            () = self.active.stopped.cancelled() => Some(Err(cancelled_error())),
            () = tokio::time::sleep_until(self.memory_deadline) => Some(Err(self.account.out_of_memory_error().into())),
        }
    }
}

impl Frontend {
    /// Sets the query limits of tenants for subsequent calls.
    pub fn set_limits(&self, limits: &Arc<LimitTable>) {
        self.inner.limits.store(Arc::clone(limits));
    }

    /// Returns the limits of `tenant`: its overrides, or else those of the flags.
    pub(crate) fn tenant_limits(&self, tenant: &TenantId) -> CallLimits {
        let table = self.inner.limits.load();
        let mut limits = self.node_limits();
        let TenantLimits { query_timeout_ms, max_query_samples, max_query_memory, .. } =
            *table.for_tenant(tenant.as_str());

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

    /// Returns the limits that the command-line flags set.
    pub(crate) fn node_limits(&self) -> CallLimits {
        let config = &self.inner.config;
        let is_rule = self.priority == Priority::Normal;
        let query = QueryLimits { is_rule, ..QueryLimits::from_memory_limit(config.max_memory_bytes) };
        CallLimits { timeout: config.timeout, timeout_setting: "--query.timeout", query }
    }

    /// Creates the budget of a query, and its account in the node's memory budget.
    pub(crate) fn new_budget(
        &self,
        tenant: &TenantId,
        limits: QueryLimits,
    ) -> (Arc<QueryBudget>, Arc<Account>) {
        let account = self.inner.config.memory.open_account(tenant, limits.is_rule);
        (threads::cooperative_budget(limits, Arc::clone(&account)), account)
    }

    /// Begins a call under the limits of its tenant, and records it in the active query file.
    pub(crate) fn begin_call(&self, kind: &'static str, text: String, options: &Options) -> CallContext {
        let call = self.begin_call_with_limits(kind, text, options, self.tenant_limits(&options.tenant));
        call.active.write_to_file();
        call
    }

    /// Begins a call under `limits`, without recording it in the active query file yet.
    pub(crate) fn begin_call_with_limits(
        &self,
        kind: &'static str,
        text: String,
        options: &Options,
        limits: CallLimits,
    ) -> CallContext {
        // A caller with several requests must not wait for the memory of its own last result.
        options.memory.set(None);

        let inner = &self.inner;
        let started = Instant::now();
        let (budget, account) = self.new_budget(&options.tenant, limits.query);
        let active = inner.active.register_query(
            options.tenant.clone(),
            kind,
            text,
            inner.clock.now_ms(),
            Arc::clone(&budget),
        );
        let deadline =
            started + options.timeout.map_or(limits.timeout, |requested| requested.min(limits.timeout));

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
            missing_regions: options.missing_regions.clone(),
            result_memory: options.memory.clone(),
            memory_deadline: deadline,
            restarts: 0,
        }
    }
}
