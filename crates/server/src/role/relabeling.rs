//! Attaches a tenant's `metric_relabel_configs` to the batches that it sends.

use std::sync::Arc;

use model::Failure;
use model::seam::{BoxFuture, SampleSink, WriteBatch, WriteOrigin, WriteReport};
use query::Frontend;

struct RelabelingSink {
    inner: Arc<dyn SampleSink>,
    /// The holder of the current tenant limits.
    frontend: Frontend,
}

/// Wraps `sink`, so that it relabels what arrives by remote write or OTLP. Scrapes have their own
/// `metric_relabel_configs`, and imports and rule output are stored as they are.
pub(super) fn with_tenant_relabeling(
    sink: Arc<dyn SampleSink>,
    frontend: &Frontend,
) -> Arc<dyn SampleSink> {
    Arc::new(RelabelingSink {
        inner: sink,
        frontend: frontend.clone(),
    })
}

impl SampleSink for RelabelingSink {
    fn write(&self, mut batch: WriteBatch) -> BoxFuture<'_, Result<WriteReport, Failure>> {
        if batch.effective_write_origin() == WriteOrigin::External {
            let table = self.frontend.tenant_limit_table();
            let limits = table.for_tenant(batch.tenant.as_str());
            batch.relabeling.clone_from(&limits.relabeling);
        }
        self.inner.write(batch)
    }
}
