//! Shares metric metadata among the targets of a job, which mostly expose the same families. A copy
//! per target would take a tenth of an agent's memory.

use std::collections::HashSet;
use std::sync::Arc;

use model::MetricMetadata;

/// The distinct metadata that the targets of a job have exposed.
#[derive(Default)]
pub(crate) struct MetadataPool {
    values: HashSet<Arc<MetricMetadata>>,
    len_after_last_sweep: usize,
}

impl MetadataPool {
    /// Replaces `value` with an equal one that other targets use, or offers it to them.
    pub(crate) fn deduplicate(&mut self, value: &mut Arc<MetricMetadata>) {
        if let Some(shared) = self.values.get(value) {
            *value = Arc::clone(shared);
            return;
        }
        if self.values.len() > 2 * self.len_after_last_sweep {
            self.values.retain(|value| Arc::strong_count(value) > 1);
            self.len_after_last_sweep = self.values.len();
        }
        self.values.insert(Arc::clone(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deduplicated(pool: &mut MetadataPool, help: usize) -> Arc<MetricMetadata> {
        let mut value = Arc::new(MetricMetadata {
            help: help.to_string(),
            ..MetricMetadata::default()
        });
        pool.deduplicate(&mut value);
        value
    }

    #[test]
    fn equal_metadata_is_shared_and_unused_metadata_is_freed() {
        let mut pool = MetadataPool::default();
        let kept = deduplicated(&mut pool, 0);
        for help in 1..1000 {
            assert_eq!(deduplicated(&mut pool, help).help, help.to_string());
        }
        assert!(Arc::ptr_eq(&kept, &deduplicated(&mut pool, 0)));
        assert!(pool.values.len() <= 3, "{}", pool.values.len());
    }
}
