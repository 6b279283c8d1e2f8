//! Spans of consecutive evaluation steps. Columns, accumulators and sets of steps have entries only
//! for the span in which their series exist, so a short-lived series costs little in a long query.

use std::ops::Range;

/// Returns the smallest span that contains both. An empty span adds nothing.
pub(crate) fn span_containing(a: Range<usize>, b: Range<usize>) -> Range<usize> {
    match (a.is_empty(), b.is_empty()) {
        (true, _) => b,
        (_, true) => a,
        _ => a.start.min(b.start)..a.end.max(b.end),
    }
}

/// Returns the steps that are in both spans.
pub(crate) fn common_steps(a: Range<usize>, b: Range<usize>) -> Range<usize> {
    let start = a.start.max(b.start);
    start..a.end.min(b.end).max(start)
}

/// The entries to add at each end of a list that has one entry per step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Growth {
    /// The first step of the list after it has grown.
    pub(crate) first_step: usize,
    front: usize,
    back: usize,
}

impl Growth {
    /// Returns how a list for the steps `current` must grow to include `wanted`, or `None` if it
    /// already does.
    #[inline]
    pub(crate) fn to_include(current: Range<usize>, wanted: Range<usize>) -> Option<Self> {
        if wanted.is_empty() || (current.start <= wanted.start && wanted.end <= current.end) {
            return None;
        }
        let current = if current.is_empty() {
            wanted.start..wanted.start
        } else {
            current
        };
        // Growing at the front moves all entries, so it leaves room for more.
        let front = match current.start.saturating_sub(wanted.start) {
            0 => 0,
            needed => needed.max(current.len() / 2).min(current.start),
        };
        Some(Self {
            first_step: current.start - front,
            front,
            back: wanted.end.saturating_sub(current.end),
        })
    }

    /// Returns the number of added steps.
    pub(crate) fn added_steps(self) -> usize {
        self.front + self.back
    }

    /// Adds `filler` for each new step.
    pub(crate) fn apply<T: Clone>(self, list: &mut Vec<T>, filler: T) {
        if list.is_empty() {
            list.reserve_exact(self.added_steps());
        }
        list.resize(list.len() + self.added_steps(), filler);
        list.rotate_right(self.front);
    }
}

/// A set of steps.
#[derive(Debug, Default)]
pub(crate) struct StepSet {
    first_step: usize,
    members: Vec<bool>,
}

impl StepSet {
    pub(crate) fn contains(&self, step: usize) -> bool {
        self.members.get(step.wrapping_sub(self.first_step)) == Some(&true)
    }

    /// Adds the steps of `span` for which `is_member` holds. Returns whether the set already had one
    /// of them.
    pub(crate) fn insert_where(
        &mut self,
        span: Range<usize>,
        is_member: impl Fn(usize) -> bool,
    ) -> bool {
        let current = self.first_step..self.first_step + self.members.len();
        if let Some(growth) = Growth::to_include(current, span.clone()) {
            growth.apply(&mut self.members, false);
            self.first_step = growth.first_step;
        }
        let mut had_any = false;
        for step in span.filter(|step| is_member(*step)) {
            had_any |= std::mem::replace(&mut self.members[step - self.first_step], true);
        }
        had_any
    }
}

/// Finds, for ascending steps, the series whose span contains the step.
pub(crate) struct Sweep {
    /// The series that have not begun, with the next one last.
    waiting: Vec<(usize, Range<usize>)>,
    /// The series that have begun, each with the end of its span, in ascending order of index.
    active: Vec<(usize, usize)>,
}

impl Sweep {
    /// Creates a sweep over series, each given as its index and its span.
    pub(crate) fn new(series: impl Iterator<Item = (usize, Range<usize>)>) -> Self {
        let mut waiting: Vec<_> = series.filter(|(_, span)| !span.is_empty()).collect();
        waiting.sort_unstable_by_key(|(index, span)| std::cmp::Reverse((span.start, *index)));
        Self {
            waiting,
            active: Vec::new(),
        }
    }

    /// Returns the ascending indices of the series whose span contains `step`. It must not be less
    /// than in the previous call.
    pub(crate) fn series_at(&mut self, step: usize) -> impl ExactSizeIterator<Item = usize> {
        let old_len = self.active.len();
        while let Some((index, span)) = self.waiting.pop_if(|(_, span)| span.start <= step) {
            self.active.push((index, span.end));
        }
        if self.active.len() > old_len {
            // A stable sort merges the sorted runs in linear time.
            self.active.sort();
        }
        self.active.retain(|(_, end)| *end > step);
        self.active.iter().map(|(index, _)| *index)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn spans() -> impl Strategy<Value = Vec<Range<usize>>> {
        let span = (0usize..60, 0usize..12).prop_map(|(start, len)| start..start + len);
        prop::collection::vec(span, 0..12)
    }

    proptest! {
        #[test]
        fn step_set_agrees_with_a_tree_set(spans in spans()) {
            let (mut set, mut expected) = (StepSet::default(), BTreeSet::new());
            for span in spans {
                let steps = span.clone().filter(|step| step % 3 != 0);
                let repeated = steps.filter(|step| !expected.insert(*step)).count();
                prop_assert_eq!(set.insert_where(span, |step| step % 3 != 0), repeated > 0);
            }
            prop_assert!((0..80).all(|step| set.contains(step) == expected.contains(&step)));
        }

        #[test]
        fn sweep_finds_the_series_of_each_step(spans in spans(), stride in 1usize..4) {
            let mut sweep = Sweep::new(spans.iter().cloned().enumerate());
            for step in (0..80).step_by(stride) {
                let expected = (0..spans.len()).filter(|index| spans[*index].contains(&step));
                prop_assert!(sweep.series_at(step).eq(expected));
            }
        }
    }
}
