//! Tracks which slots (in-memory series) a scrape target writes, so that series missing from its
//! next scrape get staleness markers.
//!
//! The last target that wrote a slot owns it. A scrape older than the target's newest one changes
//! nothing.

use hashbrown::HashMap;

use super::is_far_future;
use super::slots::{has_bit, iter_set_bits};
use super::sources::Sources;
use crate::entry::SlotId;
use model::is_stale;

/// A scrape target, with the state that is needed to write staleness markers for its series.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) id: u64,
    /// The timestamp of the target's newest scrape, in ms.
    pub(crate) last_scrape: i64,
    /// The number of in-memory series that this scrape target owns, which means that it was the
    /// last target to write them.
    n_slots: u32,
    /// The sources (groups of series with the same tenant, job and instance) in which the scrape
    /// target may own series, ascending.
    sources: Vec<u32>,
}

/// The scrape targets that currently write to in-memory series. A series refers to its target by
/// the target's number, which starts at 1.
#[derive(Debug, Default)]
pub(crate) struct Targets {
    targets: Vec<Target>,
    free_numbers: Vec<u32>,
    by_id: HashMap<u64, u32>,
}

impl Targets {
    /// Returns the timestamp of the newest scrape of target `id`.
    pub(crate) fn last_scrape_time(&self, id: u64) -> Option<i64> {
        self.by_id
            .get(&id)
            .map(|at| self.targets[*at as usize - 1].last_scrape)
    }

    /// Returns the sources (groups of series with the same tenant, job and instance) in which
    /// scrape target `id` may own series.
    pub(crate) fn series_group_ids_of_scrape_target(
        &self,
        id: u64,
    ) -> impl Iterator<Item = u32> + '_ {
        self.by_id
            .get(&id)
            .into_iter()
            .flat_map(|at| self.targets[*at as usize - 1].sources.iter().copied())
    }

    /// Returns the number, id and newest scrape timestamp of each target, ordered by number.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, u64, i64)> + '_ {
        (1..)
            .zip(&self.targets)
            .filter(|(_, t)| t.n_slots > 0)
            .map(|(at, t)| (at, t.id, t.last_scrape))
    }

    /// Restores a persisted scrape target under its previous number.
    pub(crate) fn restore_scrape_target(&mut self, number: u32, id: u64, last_scrape: i64) {
        while (self.targets.len() as u32) < number {
            self.targets.push(Target::default());
        }
        self.targets[number as usize - 1] = Target {
            id,
            last_scrape,
            ..Target::default()
        };
        self.by_id.insert(id, number);
    }

    /// Records, while the head is loaded from disk, that scrape target `number` owns (was the last
    /// to write) one series of the series group `source`. Must be called after all targets are
    /// loaded, in ascending order of `source`. Returns `false` if `number` is out of range.
    pub(crate) fn restore_target_ownership_of_series(&mut self, number: u32, source: u32) -> bool {
        let Some(target) = (number as usize)
            .checked_sub(1)
            .and_then(|at| self.targets.get_mut(at))
        else {
            return false;
        };
        target.n_slots += 1;
        if target.sources.last() != Some(&source) {
            target.sources.push(source);
        }
        true
    }

    /// Finishes loading by freeing the numbers of the targets that own no slot. The lowest number
    /// is last in the free list.
    pub(crate) fn free_unused_target_numbers_after_load(&mut self) {
        self.free_numbers = (1..)
            .zip(&self.targets)
            .filter(|(_, t)| t.n_slots == 0)
            .map(|(at, _)| at)
            .collect();
        self.free_numbers.reverse();
        for number in &self.free_numbers {
            let id = self.targets[*number as usize - 1].id;
            if self.by_id.get(&id) == Some(number) {
                self.by_id.remove(&id);
            }
        }
    }

    /// Records that scrape target `number` no longer owns one of its series. Does nothing for 0,
    /// which stands for no target.
    pub(crate) fn release_target_ownership_of_series(&mut self, number: u32) {
        let Some(index) = (number as usize).checked_sub(1) else {
            return;
        };
        let target = &mut self.targets[index];
        target.n_slots -= 1;
        if target.n_slots == 0 {
            self.by_id.remove(&target.id);
            *target = Target::default();
            // The list of unused target numbers is sorted in descending order, so that the lowest
            // is reused first, as it is after the head is loaded from disk.
            let position = self.free_numbers.partition_point(|f| *f > number);
            self.free_numbers.insert(position, number);
        }
    }

    fn get_or_assign_target_number(&mut self, id: u64) -> u32 {
        if let Some(number) = self.by_id.get(&id) {
            return *number;
        }
        let number = self.free_numbers.pop().unwrap_or_else(|| {
            self.targets.push(Target::default());
            self.targets.len() as u32
        });
        self.targets[number as usize - 1] = Target {
            id,
            last_scrape: i64::MIN,
            ..Target::default()
        };
        self.by_id.insert(id, number);
        number
    }

    /// Returns whether a scrape of target `id` at `timestamp` is its newest. A recorded scrape that
    /// a wrong clock put far ahead of `clock`, the newest leader time in the applied log entries,
    /// is ignored.
    pub(crate) fn is_newest_scrape(&self, id: u64, timestamp: i64, clock: i64) -> bool {
        self.last_scrape_time(id)
            .is_none_or(|last| last < timestamp || is_far_future(last, clock))
    }

    /// Records a complete scrape of target `id` at `timestamp`, and returns the slots of the series
    /// that need a staleness marker, ascending. `clock` is the newest leader time in the applied
    /// log entries. `seen` has a bitmap of the scraped series for each source (the series of one
    /// tenant, job and instance), ascending by source.
    pub(crate) fn record_scrape(
        &mut self,
        id: u64,
        (timestamp, clock): (i64, i64),
        seen: &[(u32, Vec<u64>)],
        sources: &mut Sources,
    ) -> Vec<SlotId> {
        if !self.is_newest_scrape(id, timestamp, clock) {
            return Vec::new();
        }
        let nothing_seen = seen.iter().all(|(_, bits)| bits.iter().all(|w| *w == 0));
        if nothing_seen && !self.by_id.contains_key(&id) {
            return Vec::new();
        }

        let number = self.get_or_assign_target_number(id);
        self.targets[number as usize - 1].last_scrape = timestamp;

        let mut n_seen = 0;
        for (source, bits) in seen {
            let mut has_slots = false;
            for slot in iter_set_bits(bits) {
                let Some(state) = sources[*source].slots.get_mut(slot as usize) else {
                    continue;
                };
                n_seen += 1;
                has_slots = true;
                if state.target != number {
                    let previous_owner = std::mem::replace(&mut state.target, number);
                    self.targets[number as usize - 1].n_slots += 1;
                    self.release_target_ownership_of_series(previous_owner);
                }
            }
            let target = &mut self.targets[number as usize - 1];
            if has_slots && let Err(at) = target.sources.binary_search(source) {
                target.sources.insert(at, *source);
            }
        }

        let mut missing = Vec::new();
        if self.targets[number as usize - 1].n_slots != n_seen {
            let mut owned_sources = Vec::new();
            for source in std::mem::take(&mut self.targets[number as usize - 1].sources) {
                let bits = seen
                    .iter()
                    .find(|(s, _)| *s == source)
                    .map_or(&[][..], |(_, bits)| bits);
                let mut owns_slots = false;
                let Some(source_state) = sources.get_mut(source) else {
                    continue;
                };
                for (slot, state) in (0u32..).zip(&mut source_state.slots) {
                    if state.target != number {
                        continue;
                    }
                    if has_bit(bits, slot) {
                        owns_slots = true;
                        continue;
                    }
                    state.target = 0;
                    self.targets[number as usize - 1].n_slots -= 1;
                    missing.push((
                        source,
                        slot,
                        state.last_timestamp < timestamp && !is_stale(f64::from_bits(state.bits)),
                    ));
                }
                if owns_slots {
                    owned_sources.push(source);
                }
            }

            let target = &mut self.targets[number as usize - 1];
            target.sources = owned_sources;
            if target.n_slots == 0 {
                target.n_slots = 1;
                self.release_target_ownership_of_series(number);
            }
        }

        missing
            .into_iter()
            .filter(|(.., needs_marker)| *needs_marker)
            .map(|(source, slot, _)| (source, slot))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_missing_from_a_scrape_gets_one_staleness_marker() {
        let mut sources = Sources::default();
        for id in 0..2 {
            sources.insert(id, crate::head::source::Source::new(0, id.into()));
            let source = &mut sources[id];
            source.ensure_series_slot_exists(69);
            for slot in &mut source.slots {
                slot.last_timestamp = 100;
            }
        }

        let mut targets = Targets::default();
        let both = [(0, vec![0b111, 1]), (1, vec![1])];
        assert_eq!(
            targets.record_scrape(9, (100, 100), &both, &mut sources),
            []
        );
        assert_eq!(
            targets.record_scrape(9, (115, 115), &[(0, vec![0b101])], &mut sources),
            [(0, 1), (0, 64), (1, 0)]
        );
        assert_eq!(
            targets.record_scrape(9, (115, 115), &[], &mut sources),
            [],
            "a scrape that is not newer is ignored"
        );
        assert_eq!(
            targets.record_scrape(7, (116, 116), &[(0, vec![0b1])], &mut sources),
            [],
            "another target takes a slot over"
        );

        assert_eq!(
            targets.record_scrape(9, (130, 130), &[], &mut sources),
            [(0, 2)],
            "an empty scrape marks the remaining slots stale"
        );
        assert_eq!(targets.last_scrape_time(9), None);
        assert_eq!(targets.iter().collect::<Vec<_>>(), [(2, 7, 116)]);
        assert_eq!(
            targets.record_scrape(11, (140, 140), &[(1, vec![2])], &mut sources),
            []
        );
        assert_eq!(
            targets.iter().map(|t| t.0).collect::<Vec<_>>(),
            [1, 2],
            "numbers are reused"
        );
    }
}
