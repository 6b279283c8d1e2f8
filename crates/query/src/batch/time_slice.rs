//! Bounds how long the expressions of a batch share one thread. They run in turn, so a slow one
//! would otherwise make all later ones time out.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::error::QueryError;
use crate::frontend::CallContext;
use crate::scheduler::pool::{Permit, PermitPool};

/// Beside this much evaluation, the overhead of separate queries is negligible.
const MAX_TIME_SLICE: Duration = Duration::from_secs(1);
/// The longest time slice, as a fraction of the query timeout.
const SLICES_PER_TIMEOUT: u32 = 16;
/// The error with which a node responds for each expression that it did not finish in time.
pub(crate) const TIME_SLICE_ENDED: &str = "the batch's time slice has ended";

/// Applies `evaluate` to each of `items` on a compute thread, and returns the results that are ready
/// when the time slice ends. The caller must then cancel the budgets of the other items.
pub(crate) async fn evaluate_within_time_slice<I: Send + 'static, T: Send + 'static>(
    (pool, permit): (&PermitPool, Permit),
    call: &CallContext,
    items: Vec<I>,
    evaluate: impl FnMut(I) -> T + Send + 'static,
) -> Result<Vec<T>, QueryError> {
    let results = Arc::new(Mutex::new(Vec::with_capacity(items.len())));
    let receiver = Arc::downgrade(&results);
    let work = move || {
        for result in items.into_iter().map(evaluate) {
            let Some(results) = receiver.upgrade() else {
                break;
            };
            results.lock().push(result);
        }
        Ok(())
    };

    let slice = MAX_TIME_SLICE.min(call.limits.timeout / SLICES_PER_TIMEOUT);
    let run = pool.run_on_compute_thread(permit, call.deadline, &call.budget, work);
    if let Ok(outcome) = tokio::time::timeout(slice, run).await {
        outcome?;
    }
    Ok(std::mem::take(&mut *results.lock()))
}
