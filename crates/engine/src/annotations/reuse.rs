//! Derives the annotations of a range query from those of an earlier one with which it shares steps.

use super::{Annotation, Annotations, Detail};

impl Annotations {
    /// Returns the annotations of a query that consists of the steps of `self` for which
    /// `is_reused`, and of further steps with the annotations `fresh`. Returns `None` if they cannot
    /// be derived, because it is unknown which steps an annotation of `self` belongs to.
    ///
    /// `has_subquery` means that evaluation times may differ from the query's steps.
    pub fn combine_reused_steps_with(
        &self,
        fresh: Self,
        is_reused: impl Fn(i64) -> bool,
        has_subquery: bool,
    ) -> Option<Self> {
        let mut combined = fresh;
        for (key, annotation) in &self.by_message {
            match annotation.detail {
                // It makes no difference which reused steps have it if the fresh ones do.
                Detail::None if combined.by_message.get(key) == Some(annotation) => {}
                Detail::ForcedMonotonicity { samples, .. } if !has_subquery => {
                    let shares = self.forced_by_time.get(&annotation.text)?;
                    if shares.values().map(count_forced_samples).sum::<u64>() != samples {
                        return None;
                    }
                    let mut kept = shares.clone();
                    kept.retain(|time_ms, _| is_reused(*time_ms));
                    let mut total = kept.values().cloned().reduce(|earlier, mut share| {
                        share.merge_earlier_occurrence(earlier);
                        share
                    });
                    total
                        .iter_mut()
                        .for_each(|total| total.text.clone_from(&annotation.text));
                    combined.merge(Self {
                        by_message: total
                            .map(|total| (key.clone(), total))
                            .into_iter()
                            .collect(),
                        forced_by_time: [(annotation.text.clone(), kept)].into(),
                    });
                }
                _ => return None,
            }
        }
        Some(combined)
    }

    /// Returns the approximate memory of the annotations in bytes.
    pub fn memory_bytes(&self) -> usize {
        let shares: usize = self
            .forced_by_time
            .values()
            .map(|shares| shares.len())
            .sum();
        let texts: usize = self
            .iter()
            .map(|annotation| 3 * annotation.text.len())
            .sum();
        texts + 2 * size_of::<Annotation>() * (shares + self.by_message.len())
    }
}

fn count_forced_samples(annotation: &Annotation) -> u64 {
    match annotation.detail {
        Detail::ForcedMonotonicity { samples, .. } => samples,
        _ => 0,
    }
}
