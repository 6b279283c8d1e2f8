//! Charges memory to a query's budget for as long as it is held.

use std::sync::Arc;

use model::Failure;
use model::seam::QueryBudget;

/// Memory charged to a query's budget, released on drop.
#[derive(Debug)]
pub(crate) struct MemoryCharge {
    pub(crate) budget: Arc<QueryBudget>,
    bytes: u64,
}

impl MemoryCharge {
    pub(crate) fn new(budget: &Arc<QueryBudget>, bytes: u64) -> Result<Self, Failure> {
        let charge = Self {
            budget: Arc::clone(budget),
            bytes,
        };
        charge.budget.charge_memory(bytes)?;
        Ok(charge)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn set_bytes(&mut self, bytes: u64) -> Result<(), Failure> {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes > before {
            return self.budget.charge_memory(bytes - before);
        }
        self.budget.release_memory(before - bytes);
        Ok(())
    }

    pub(crate) fn add_bytes(&mut self, bytes: u64) -> Result<(), Failure> {
        self.set_bytes(self.bytes + bytes)
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.budget.release_memory(self.bytes);
    }
}
