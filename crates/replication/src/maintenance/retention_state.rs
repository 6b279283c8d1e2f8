//! Computes the cluster's retention floor, the timestamp before which samples expire, from settings
//! and clock readings. No clock, disk or network access.
//!
//! Retention counts from a time that the cluster agrees on, which by itself advances no faster than
//! monotonic clocks. Wall clocks that are ahead of it, because they are wrong or because all nodes
//! were down, move it only after being ahead continuously for a day. A shorter retention or a
//! smaller size takes effect after `retention-delay`, and deletes nothing until then. A change that
//! keeps more data applies immediately.
//!
//! The record is in the meta state, so a new leader of the meta group continues where the previous
//! one stopped.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use model::time::format_duration;
use storage::{SelectorTable, SeriesFloors};

use super::retention_rules::RetentionRules;
use super::retention_watermarks::{HeldRule, Watermarks};
use crate::meta::settings::SizeLimit;
use crate::shard::day_digests::format_day;

const VERSION: &str = "1";
/// One day in ms.
pub(super) const DAY_MS: i64 = 86_400_000;
/// How long the nodes' wall clocks must have stayed ahead after a forward jump before retention
/// trusts them, in ms.
pub(super) const CLOCK_JUMP_DELAY_MS: i64 = DAY_MS;
/// How much the wall clocks may gain on monotonic time before that counts as a jump, in ms.
pub(crate) const JITTER_MS: i64 = 60_000;
/// How long a cluster restored from a backup must be within its retention size limit before that
/// limit is enforced again, in ms. The cluster starts with the settings of the backup, and the
/// nodes' configuration may have a lower limit.
const RESUME_LIMIT_MS: i64 = 60_000;
/// How long after an import an exceeded size limit is attributed to the import, in ms. The imported
/// days are sealed long before that.
const IMPORT_EFFECT_MS: i64 = DAY_MS;
/// How often the time of a running import is updated in the persisted retention state, in ms.
const IMPORT_RECORD_INTERVAL_MS: i64 = 3_600_000;

/// The cluster's retention state, from which the timestamps before which samples expire are
/// computed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RetentionState {
    /// The agreed current time from which retention is counted back, in ms.
    pub(crate) now: i64,
    /// The time according to the nodes' wall clocks, in ms. After the clocks jump forward, it is
    /// ahead of `now`, the time that retention uses, until the jump has lasted long enough to be
    /// trusted.
    pub(crate) wall_time: i64,
    /// The monotonic time since the wall clocks last jumped forward, in ms; at most
    /// [`CLOCK_JUMP_DELAY_MS`].
    pub(crate) since_clock_jump: i64,
    /// How long samples are kept, in ms; 0 = forever.
    pub(crate) retention: DelayedSetting<i64>,
    /// The limit on the size of each node's data (`retention-size`).
    pub(crate) limit: DelayedSetting<SizeLimit>,
    /// The size limit has deleted all samples before this time, in ms; 0 = none.
    pub(crate) size_cutoff: i64,
    /// For each retention period: the time before which samples were deleted to meet the retention
    /// size limit, in all series whose retention is at most that period.
    class_cutoffs: BTreeMap<i64, i64>,
    /// When samples were last deleted to meet the retention size limit, in ms; 0 = never.
    pub(crate) last_size_deletion_at: i64,
    /// The approximate time of the last import of historical data, in ms; 0 if there was none, or
    /// if an operator has lowered the retention size limit since.
    last_import_at: i64,
    /// Whether the retention size limit is not enforced until every node's data is within it. Set
    /// after a restore from a backup, or after an import that exceeded the limit.
    pub(crate) is_limit_suspended: bool,
    /// How long the data has been within the suspended size limit, in ms of monotonic time. Not
    /// persisted.
    within_limit_for: i64,
    /// The rules for series whose retention differs from the default.
    pub(crate) rules: RetentionRules,
    /// The progress of each stream aggregation whose input series have retention rules: the time up
    /// to which its inputs may expire. It is persisted separately from the rest of the retention
    /// state.
    pub(super) watermarks: Watermarks,
}

/// A setting whose changes are delayed if they delete data.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct DelayedSetting<T> {
    /// The value of the setting that is currently in force.
    pub(crate) value: T,
    /// The requested value of the setting, which takes effect after the delay for changes that
    /// delete data.
    pub(crate) next: T,
    /// How long the requested value `next` has been pending, in ms of monotonic time.
    pub(crate) waited: i64,
}

impl<T: Copy + PartialEq> DelayedSetting<T> {
    fn new(value: T) -> Self {
        Self {
            value,
            next: value,
            waited: 0,
        }
    }

    /// Applies the `requested` value of the setting: after `delay` ms if it `deletes` data,
    /// otherwise immediately. `elapsed` is the time since the last call in ms.
    fn adopt_requested_value_when_due(
        &mut self,
        requested: T,
        deletes: bool,
        delay: i64,
        elapsed: i64,
    ) {
        self.waited = if requested == self.next {
            self.waited.saturating_add(elapsed)
        } else {
            0
        };
        self.next = requested;
        if !deletes || self.waited >= delay || requested == self.value {
            *self = Self::new(requested);
        }
    }
}

/// The settings and clock reading that one retention check works with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestedRetention {
    /// The wall clock time that a quorum of the members has reached, in ms.
    pub(crate) now: i64,
    /// How long samples are to be kept, in ms; 0 = forever.
    pub(crate) retention: i64,
    /// The requested limit on the size of each node's data.
    pub(crate) limit: SizeLimit,
    /// Whether the size of every node's data is within the retention size limit `limit`.
    pub(crate) is_within_limit: bool,
    /// How long a change of the retention settings that would delete data waits before it takes
    /// effect, in ms.
    pub(crate) delay: i64,
}

impl RetentionState {
    /// Creates the first retention state of a cluster. `newest` is the time in ms up to which the
    /// cluster has data, if any. The retention time starts no later than that, because the clocks
    /// may be ahead.
    pub(crate) fn new(requested: &RequestedRetention, newest: Option<i64>) -> Self {
        let now = newest.map_or(requested.now, |newest| newest.min(requested.now));
        Self {
            now,
            wall_time: now,
            since_clock_jump: CLOCK_JUMP_DELAY_MS,
            retention: DelayedSetting::new(requested.retention),
            limit: DelayedSetting::new(if requested.is_within_limit {
                requested.limit
            } else {
                SizeLimit::None
            }),
            size_cutoff: 0,
            class_cutoffs: BTreeMap::new(),
            last_size_deletion_at: 0,
            last_import_at: 0,
            is_limit_suspended: false,
            within_limit_for: 0,
            rules: RetentionRules::default(),
            watermarks: Watermarks::new(),
        }
    }

    /// Continues from a retention state that another node, or this node before a restart, has
    /// stored. This node has not measured the time that has passed since, so it takes that from the
    /// wall clocks, but at most `max_elapsed` ms.
    pub(crate) fn resume_from_stored_retention_state(&mut self, now: i64, max_elapsed: i64) {
        let passed = now.saturating_sub(self.wall_time).clamp(0, max_elapsed);
        self.wall_time += passed;
        self.now += passed;
    }

    /// Advances the time from which retention is counted back by up to `elapsed` ms of monotonic
    /// time, and applies the `requested` retention settings once their delays have passed.
    pub(crate) fn update_retention_time_and_settings(
        &mut self,
        requested: &RequestedRetention,
        elapsed: i64,
    ) {
        if requested.now > self.wall_time.saturating_add(elapsed + JITTER_MS) {
            // Each forward jump of the wall clocks restarts the delay after which they are trusted.
            (self.wall_time, self.since_clock_jump) = (requested.now, 0);
        } else {
            self.wall_time = requested.now.min(self.wall_time.saturating_add(elapsed));
            self.since_clock_jump = self
                .since_clock_jump
                .saturating_add(elapsed)
                .min(CLOCK_JUMP_DELAY_MS);
        }
        self.now = if self.since_clock_jump >= CLOCK_JUMP_DELAY_MS {
            self.wall_time
        } else {
            self.now.saturating_add(elapsed).min(self.wall_time)
        };

        let is_shorter = is_longer_retention(self.retention.value, requested.retention);
        let retention = self.retention.value;
        self.retention.adopt_requested_value_when_due(
            requested.retention,
            is_shorter,
            requested.delay,
            elapsed,
        );
        if self.retention.value != retention {
            self.class_cutoffs.clear();
        }

        let limit = self.limit.value;
        if self.is_limit_suspended {
            self.update_size_limit_suspension(requested, elapsed);
        } else {
            self.limit.adopt_requested_value_when_due(
                requested.limit,
                !requested.is_within_limit,
                requested.delay,
                elapsed,
            );
            if self.limit.value != limit && !requested.is_within_limit {
                self.last_import_at = 0;
            }
        }
        if self.limit.value != limit {
            // The retention size limit has changed, so forget the times up to which samples were
            // deleted to meet the old limit.
            self.size_cutoff = 0;
            self.class_cutoffs.clear();
        }
    }

    fn update_size_limit_suspension(&mut self, requested: &RequestedRetention, elapsed: i64) {
        self.limit = DelayedSetting::new(if requested.is_within_limit {
            requested.limit
        } else {
            SizeLimit::None
        });
        self.within_limit_for = if requested.is_within_limit {
            self.within_limit_for.saturating_add(elapsed)
        } else {
            0
        };
        if self.within_limit_for >= RESUME_LIMIT_MS {
            self.is_limit_suspended = false;
            self.within_limit_for = 0;
        }
    }

    /// Switches to the `requested` retention rules and drops the replaced rules whose `delay` has
    /// passed. `elapsed` is the time since the last call in ms.
    pub(super) fn update_retention_rules(
        &mut self,
        requested: Option<SelectorTable>,
        delay: i64,
        elapsed: i64,
    ) {
        let before = self.rules.clone();
        self.rules.switch_to_requested_retention_rules(
            requested,
            self.retention.value,
            delay,
            elapsed,
        );
        if self
            .rules
            .current_and_replaced_retention_rules()
            .ne(before.current_and_replaced_retention_rules())
        {
            // The retention rules have changed, so a retention period may now cover other series.
            // Forget the times up to which each period's samples were deleted to meet the size
            // limit.
            self.class_cutoffs.clear();
        }
    }

    /// Stops enforcing the retention size limit until every node's data is within it.
    pub(super) fn suspend_retention_size_limit(&mut self) {
        self.limit = DelayedSetting::new(SizeLimit::None);
        self.is_limit_suspended = true;
    }

    /// Records that an import is running, and returns whether the retention state has changed.
    pub(super) fn record_last_import_time(&mut self) -> bool {
        let is_due = self.now - self.last_import_at >= IMPORT_RECORD_INTERVAL_MS;
        if is_due {
            self.last_import_at = self.now;
        }
        is_due
    }

    pub(super) fn has_recent_import(&self) -> bool {
        self.last_import_at > 0 && self.now - self.last_import_at < IMPORT_EFFECT_MS
    }

    /// Records that the days before `until` were deleted to meet the retention size limit, in the
    /// series whose retention is at most `class` ms.
    pub(super) fn record_size_limit_deletion(&mut self, class: i64, until: i64) {
        let floor = until.saturating_mul(DAY_MS);
        if self
            .rules
            .distinct_retention_periods(self.retention.value)
            .last()
            == Some(&class)
        {
            self.size_cutoff = floor;
        } else {
            self.class_cutoffs.insert(class, floor);
        }
        self.last_size_deletion_at = self.wall_time;
    }

    /// Describes the samples that the size limit has deleted within their retention. Empty if there
    /// are none.
    pub(super) fn format_size_limit_deletions(&self) -> String {
        let longest = self.rules.longest_retention(self.retention.value);
        let global_cut = (self.size_cutoff > 0
            && (longest == 0 || self.size_cutoff > self.now - longest))
            .then(|| {
                format!(
                    "all samples before {}",
                    format_day(day_number(self.size_cutoff))
                )
            });
        let cuts = self
            .class_cutoffs
            .iter()
            .filter(|(class, cut)| **cut > self.size_cutoff.max(self.now - **class));
        let class_cuts = cuts.map(|(class, cut)| {
            let retention = format_duration(*class);
            format!(
                "the samples before {} of series with a retention of up to {retention}",
                format_day(day_number(*cut))
            )
        });
        global_cut
            .into_iter()
            .chain(class_cuts)
            .collect::<Vec<_>>()
            .join(", and ")
    }

    /// Returns the earliest timestamp that is retained at `now` for any series whose retention is
    /// `class` ms: the beginning of a day, or `i64::MIN`.
    pub(super) fn lowest_floor_for_retention_period(&self, now: i64, class: i64) -> i64 {
        let tables = self
            .rules
            .rules_limited_by_aggregation_progress(self.retention.value, &self.watermarks);
        let rule_floors = tables
            .iter()
            .flatten()
            .filter(|rule| rule.retention_ms == class)
            .map(|rule| self.retention_floor_of_rule(now, rule));
        rule_floors.min().unwrap_or_else(|| {
            self.raise_retention_floor_to_size_limit_cutoff(
                class,
                oldest_retained_day_start(now, class),
            )
        })
    }

    /// Returns a copy of the retention state for a forecast `days` days ahead. It assumes that the
    /// stream aggregations that are up to date stay so, and their input samples keep expiring.
    pub(super) fn with_aggregation_watermarks_advanced(&self, days: i64) -> Self {
        let mut later = self.clone();
        for watermark in later
            .watermarks
            .values_mut()
            .filter(|watermark| watermark.until >= self.now - 2 * DAY_MS)
        {
            watermark.until += days * DAY_MS;
        }
        later
    }

    fn retention_floor_of_rule(&self, now: i64, rule: &HeldRule) -> i64 {
        self.raise_retention_floor_to_size_limit_cutoff(
            rule.retention_ms,
            rule.oldest_retained_timestamp(|time| oldest_retained_day_start(now, time)),
        )
    }

    fn raise_retention_floor_to_size_limit_cutoff(&self, class: i64, floor: i64) -> i64 {
        self.class_cutoffs
            .range(class..)
            .map(|(_, cut)| *cut)
            .fold(floor, i64::max)
    }

    /// Returns the per-series retention floors that are currently in force.
    pub(super) fn per_series_retention_floors(&self) -> SeriesFloors {
        let floors = |rules: Vec<HeldRule>| {
            SelectorTable(
                rules
                    .iter()
                    .map(|rule| {
                        (
                            rule.selector.clone(),
                            self.retention_floor_of_rule(self.now, rule),
                        )
                    })
                    .collect(),
            )
        };
        SeriesFloors(
            self.rules
                .rules_limited_by_aggregation_progress(self.retention.value, &self.watermarks)
                .into_iter()
                .map(floors)
                .collect(),
        )
    }

    /// Returns the current retention floor, in ms: older samples are rejected, and whole days
    /// before it are deleted. `i64::MIN` means that all samples are kept.
    pub(crate) fn retention_floor(&self) -> i64 {
        self.retention_floor_at(self.now, self.rules.longest_retention(self.retention.value))
    }

    /// Returns the timestamp before which samples have expired at the time `now`, given a retention
    /// of `retention` ms and the size limit's cutoff.
    pub(crate) fn retention_floor_at(&self, now: i64, retention: i64) -> i64 {
        let age_cutoff = if retention == 0 {
            0
        } else {
            now.saturating_sub(retention)
        };
        match age_cutoff.max(self.size_cutoff) {
            ..=0 => i64::MIN,
            floor => floor,
        }
    }

    /// Returns whether a shard's retention floor (its oldest retained timestamp) is later than the
    /// settings and clocks justify, because a clock was wrong when it was set or the retention has
    /// been lengthened since. Such a floor is lowered.
    pub(crate) fn is_retention_floor_too_high(&self, floor: i64) -> bool {
        floor
            > self
                .retention_floor_at(
                    self.wall_time,
                    self.rules.longest_retention(self.retention.value),
                )
                .saturating_add(JITTER_MS)
    }

    /// Returns whether this retention state differs enough from `stored` to be persisted again.
    /// Other nodes follow the persisted state, and a new leader resumes from it.
    pub(crate) fn differs_enough_to_persist(&self, stored: &Self) -> bool {
        const HOUR_MS: i64 = 3_600_000;
        let is_far_apart = |a: i64, b: i64| a.abs_diff(b) >= HOUR_MS.unsigned_abs();
        (self.retention.value, self.retention.next, self.size_cutoff)
            != (
                stored.retention.value,
                stored.retention.next,
                stored.size_cutoff,
            )
            || (self.limit.value, self.limit.next) != (stored.limit.value, stored.limit.next)
            || self
                .rules
                .current_and_replaced_retention_rules()
                .ne(stored.rules.current_and_replaced_retention_rules())
            || self.is_limit_suspended != stored.is_limit_suspended
            || is_far_apart(self.now, stored.now)
            || is_far_apart(self.wall_time, stored.wall_time)
    }

    /// Encodes the retention record as `key value` lines, starting with the version.
    pub(crate) fn encode(&self) -> Vec<u8> {
        fn encode_delayed_setting<T: Display>(key: &str, held: &DelayedSetting<T>) -> String {
            format!(
                "{key} {}\n{key}-next {}\n{key}-waited {}\n",
                held.value, held.next, held.waited
            )
        }

        let Self {
            now,
            wall_time: clocks,
            since_clock_jump: waited,
            retention,
            limit,
            size_cutoff: cut,
            class_cutoffs: class_cuts,
            last_size_deletion_at: last_cut_at,
            last_import_at,
            is_limit_suspended,
            within_limit_for: _,
            rules,
            watermarks: _,
        } = self;

        let times =
            format!("version {VERSION}\nnow {now}\nclocks {clocks}\nwaited {waited}\ncut {cut}\n");
        let mut size = format!(
            "last-cut-at {last_cut_at}\nlast-import-at {last_import_at}\nlimit-suspended {is_limit_suspended}\n"
        );
        size.extend(
            class_cuts
                .iter()
                .map(|(class, cut)| format!("class-cut {class} {cut}\n")),
        );
        (times
            + &size
            + &encode_delayed_setting("retention", retention)
            + &encode_delayed_setting("limit", limit)
            + &rules.encode())
            .into_bytes()
    }

    /// Decodes a record, ignoring unknown lines. Returns `None` if it is corrupt or has an unknown
    /// version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        fn parse_value_of_key<T: FromStr>(text: &str, key: &str) -> Option<T> {
            text.lines()
                .find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))?
                .parse()
                .ok()
        }
        fn parse_delayed_setting<T: FromStr>(text: &str, key: &str) -> Option<DelayedSetting<T>> {
            Some(DelayedSetting {
                value: parse_value_of_key(text, key)?,
                next: parse_value_of_key(text, &format!("{key}-next"))?,
                waited: parse_value_of_key(text, &format!("{key}-waited"))?,
            })
        }

        let text = std::str::from_utf8(bytes).ok()?;
        if parse_value_of_key::<String>(text, "version")? != VERSION {
            return None;
        }

        let class_cuts = text
            .lines()
            .filter_map(|line| line.strip_prefix("class-cut "))
            .map(|line| {
                let (class, cut) = line.split_once(' ')?;
                Some((class.parse().ok()?, cut.parse().ok()?))
            });
        Some(Self {
            class_cutoffs: class_cuts.collect::<Option<_>>()?,
            last_size_deletion_at: parse_value_of_key(text, "last-cut-at").unwrap_or(0),
            last_import_at: parse_value_of_key(text, "last-import-at").unwrap_or(0),
            is_limit_suspended: parse_value_of_key(text, "limit-suspended").unwrap_or(false),
            within_limit_for: 0,
            now: parse_value_of_key(text, "now")?,
            wall_time: parse_value_of_key(text, "clocks")?,
            since_clock_jump: parse_value_of_key(text, "waited")?,
            retention: parse_delayed_setting(text, "retention")?,
            limit: parse_delayed_setting(text, "limit")?,
            size_cutoff: parse_value_of_key(text, "cut")?,
            rules: RetentionRules::decode(text)?,
            watermarks: Watermarks::new(),
        })
    }
}

/// Returns the start in ms of the oldest day that `retention` keeps at `now`, or `i64::MIN` if it
/// keeps all days.
fn oldest_retained_day_start(now: i64, retention: i64) -> i64 {
    if retention >= now {
        i64::MIN
    } else {
        day_number(now - retention) * DAY_MS
    }
}

/// Returns whether the retention `a` keeps more than `b`; 0 means forever.
pub(super) fn is_longer_retention(a: i64, b: i64) -> bool {
    b != 0 && (a == 0 || a > b)
}

/// Returns the time in ms that a quorum of `members` clocks has reached, or `None` if too few
/// clocks are known.
pub(crate) fn time_reached_by_quorum_of_clocks(
    mut clocks: Vec<i64>,
    members: usize,
) -> Option<i64> {
    clocks.sort_unstable_by_key(|now| std::cmp::Reverse(*now));
    clocks.get(members / 2).copied()
}

/// Returns the number of the UTC day that contains the timestamp `ms`, counted from the Unix epoch.
pub(super) fn day_number(ms: i64) -> i64 {
    ms.div_euclid(DAY_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 60_000;
    const HOUR: i64 = 60 * MINUTE;
    const START: i64 = 1_765_000_000_000;

    /// A simulated cluster whose clocks can be wrong, with one retention check per minute.
    struct SimulatedCluster {
        state: RetentionState,
        requested: RequestedRetention,
        /// The true simulated time in ms, unaffected by clock skew.
        now: i64,
    }

    impl SimulatedCluster {
        fn new() -> Self {
            let requested = RequestedRetention {
                now: START,
                retention: 15 * DAY_MS,
                limit: SizeLimit::None,
                is_within_limit: true,
                delay: DAY_MS,
            };
            Self {
                state: RetentionState::new(&requested, None),
                requested,
                now: START,
            }
        }

        /// Simulates `ms` milliseconds with wall clocks that are `skew` ms ahead.
        fn run_with_clock_skew(&mut self, ms: i64, skew: i64) {
            for _ in 0..ms / MINUTE {
                self.now += MINUTE;
                self.requested.now = self.now + skew;
                self.state
                    .update_retention_time_and_settings(&self.requested, MINUTE);
                assert!(self.state.now <= self.now.max(self.requested.now));
                // Round-trip the state through its encoding, as when the next leader resumes from
                // the stored record.
                self.state = RetentionState::decode(&self.state.encode()).unwrap();
            }
        }

        /// Returns the effective retention in ms: how far the retention floor is behind the true
        /// time.
        fn effective_retention_ms(&self) -> i64 {
            self.now - self.state.retention_floor()
        }
    }

    #[test]
    fn retention_deletes_nothing_early_while_clocks_are_ahead_for_less_than_a_day() {
        let mut world = SimulatedCluster::new();
        world.run_with_clock_skew(DAY_MS - MINUTE, 40 * DAY_MS);
        assert_eq!(world.effective_retention_ms(), 15 * DAY_MS);
        world.run_with_clock_skew(MINUTE, 0);
        assert_eq!(
            (world.effective_retention_ms(), world.state.wall_time),
            (15 * DAY_MS, world.now)
        );
        assert!(
            world.state.is_retention_floor_too_high(world.now),
            "a floor that was set by such a clock is lowered"
        );
        assert!(
            !world
                .state
                .is_retention_floor_too_high(world.now - 15 * DAY_MS)
                && !world.state.is_retention_floor_too_high(i64::MIN)
        );

        // Repeated, ever larger clock jumps delete nothing, because each jump restarts the delay.
        for days in 1..40 {
            world.run_with_clock_skew(20 * HOUR, days * DAY_MS);
            assert_eq!(
                world.effective_retention_ms(),
                15 * DAY_MS,
                "{days} days ahead"
            );
        }
        world.run_with_clock_skew(MINUTE, 0);

        // Wall clocks that run ten times too fast delete nothing early.
        for tick in 1..600 {
            world.run_with_clock_skew(MINUTE, tick * 9 * MINUTE);
            assert_eq!(world.effective_retention_ms(), 15 * DAY_MS);
        }
    }

    #[test]
    fn retention_recovers_when_a_clock_that_was_ahead_at_first_start_is_corrected() {
        let mut world = SimulatedCluster::new();
        world.requested.now += 40 * DAY_MS;
        world.state = RetentionState::new(&world.requested, None);
        world.run_with_clock_skew(MINUTE, 40 * DAY_MS);
        world.run_with_clock_skew(MINUTE, 0);
        assert_eq!(world.effective_retention_ms(), 15 * DAY_MS);

        // Start again with a clock that is ahead, this time with existing samples but no stored
        // retention state, as after an upgrade or a start from an old copy of the data.
        world.requested.now += 40 * DAY_MS;
        world.state = RetentionState::new(&world.requested, Some(world.now));
        world.run_with_clock_skew(DAY_MS, 40 * DAY_MS);
        assert_eq!(world.effective_retention_ms(), 15 * DAY_MS);
        world.run_with_clock_skew(MINUTE, 40 * DAY_MS);
        assert_eq!(
            world.effective_retention_ms(),
            -25 * DAY_MS,
            "clocks that stay ahead for more than a day are trusted"
        );
    }

    #[test]
    fn new_leader_resumes_from_the_stored_retention_state() {
        let mut world = SimulatedCluster::new();
        world.run_with_clock_skew(20 * HOUR, 40 * DAY_MS);

        // A new leader resumes from a retention record that was stored ten minutes ago.
        world.now += 10 * MINUTE;
        world.requested.now += 10 * MINUTE;
        world
            .state
            .resume_from_stored_retention_state(world.requested.now, 11 * MINUTE);
        world.run_with_clock_skew(MINUTE, 40 * DAY_MS);
        assert_eq!(
            (world.effective_retention_ms(), world.state.since_clock_jump),
            (15 * DAY_MS, 20 * HOUR)
        );

        // Wall clocks that are ahead when a new leader resumes advance the retention time by at
        // most `max_elapsed`.
        let mut world = SimulatedCluster::new();
        world
            .state
            .resume_from_stored_retention_state(world.now + 40 * DAY_MS, 11 * MINUTE);
        assert_eq!(world.effective_retention_ms(), 15 * DAY_MS - 11 * MINUTE);
    }

    #[test]
    fn clocks_that_are_behind_temporarily_extend_the_retention() {
        let mut world = SimulatedCluster::new();
        world.run_with_clock_skew(10 * MINUTE, -30 * DAY_MS);
        assert_eq!(world.effective_retention_ms(), 45 * DAY_MS);
        world.run_with_clock_skew(DAY_MS, 0);
        assert_eq!(world.effective_retention_ms(), 45 * DAY_MS);
        world.run_with_clock_skew(MINUTE, 0);
        assert_eq!(world.effective_retention_ms(), 15 * DAY_MS);
    }

    #[test]
    fn shorter_retention_is_delayed_and_can_be_reverted() {
        let mut world = SimulatedCluster::new();
        world.requested.retention = DAY_MS;
        world.run_with_clock_skew(DAY_MS, 0);
        assert_eq!(
            (
                world.effective_retention_ms(),
                world.state.retention.next != world.state.retention.value
            ),
            (15 * DAY_MS, true)
        );

        // Requesting an even shorter retention restarts the delay before it takes effect.
        world.requested.retention = HOUR;
        world.run_with_clock_skew(DAY_MS, 0);
        assert_eq!(world.effective_retention_ms(), 15 * DAY_MS);

        world.requested.retention = 15 * DAY_MS;
        world.run_with_clock_skew(2 * DAY_MS, 0);
        assert_eq!(
            (
                world.effective_retention_ms(),
                world.state.retention.next != world.state.retention.value
            ),
            (15 * DAY_MS, false)
        );

        // A shorter retention that is not reverted takes effect after the configured delay.
        (world.requested.retention, world.requested.delay) = (DAY_MS, 10 * MINUTE);
        world.run_with_clock_skew(10 * MINUTE, 0);
        assert_eq!(world.effective_retention_ms(), 15 * DAY_MS);
        world.run_with_clock_skew(MINUTE, 0);
        assert_eq!(world.effective_retention_ms(), DAY_MS);
        assert!(
            !world
                .state
                .is_retention_floor_too_high(world.state.retention_floor())
        );

        // A longer retention applies immediately and reveals the samples that are still stored.
        let floor = world.state.retention_floor();
        world.requested.retention = 0;
        world.run_with_clock_skew(MINUTE, 0);
        assert_eq!(world.state.retention_floor(), i64::MIN);
        assert!(world.state.is_retention_floor_too_high(floor));

        world.requested.retention = 15 * DAY_MS;
        world.run_with_clock_skew(MINUTE, 0);
        assert!(
            world.state.retention.next != world.state.retention.value,
            "any finite retention is shorter than an unlimited one"
        );
    }

    #[test]
    fn lower_size_limit_is_delayed_if_it_would_delete_data() {
        let mut world = SimulatedCluster::new();
        let limit = |text: &str| text.parse::<SizeLimit>().unwrap();
        world.requested.limit = limit("10GiB");
        world.run_with_clock_skew(MINUTE, 0);
        assert_eq!(world.state.limit.value, limit("10GiB"), "everything fits");

        (world.requested.limit, world.requested.is_within_limit) = (limit("1GiB"), false);
        world.run_with_clock_skew(DAY_MS, 0);
        assert_eq!(world.state.limit.value, limit("10GiB"));
        world.run_with_clock_skew(MINUTE, 0);
        assert_eq!(world.state.limit.value, limit("1GiB"));

        world.state.size_cutoff = world.now - DAY_MS;
        assert_eq!(world.effective_retention_ms(), DAY_MS);
        (world.requested.limit, world.requested.is_within_limit) = (SizeLimit::None, true);
        world.run_with_clock_skew(MINUTE, 0);
        assert_eq!(
            (world.state.limit.value, world.effective_retention_ms()),
            (SizeLimit::None, 15 * DAY_MS)
        );

        (world.requested.limit, world.requested.is_within_limit) = (limit("1GiB"), false);
        assert_eq!(
            RetentionState::new(&world.requested, None).limit.value,
            SizeLimit::None
        );
    }

    #[test]
    fn cluster_retention_time_ignores_one_wrong_clock_of_three() {
        assert_eq!(time_reached_by_quorum_of_clocks(vec![5], 1), Some(5));
        assert_eq!(
            time_reached_by_quorum_of_clocks(vec![900, 5, 6], 3),
            Some(6)
        );
        assert_eq!(time_reached_by_quorum_of_clocks(vec![1, 5, 6], 3), Some(5));
        assert_eq!(
            time_reached_by_quorum_of_clocks(vec![900, 5], 3),
            Some(5),
            "one node is unreachable"
        );
        assert_eq!(time_reached_by_quorum_of_clocks(vec![900], 3), None);
        assert_eq!(time_reached_by_quorum_of_clocks(vec![900, 5], 2), Some(5));
    }

    #[test]
    fn suspended_retention_size_limit_applies_again_only_once_the_data_fits() {
        let mut world = SimulatedCluster::new();
        world.requested.limit = SizeLimit::Bytes(1000);
        world.run_with_clock_skew(MINUTE, 0);

        world.state.suspend_retention_size_limit();
        world.requested.is_within_limit = false;
        world.run_with_clock_skew(3 * DAY_MS, 0);
        assert_eq!(world.state.limit.value, SizeLimit::None);

        world.requested.is_within_limit = true;
        world.run_with_clock_skew(MINUTE, 0);
        assert_eq!(world.state.limit.value, SizeLimit::Bytes(1000));
    }

    #[test]
    fn retention_size_limit_lowered_after_a_restore_is_not_enforced_while_exceeded() {
        let mut world = SimulatedCluster::new();
        world.state.suspend_retention_size_limit();
        world
            .state
            .update_retention_time_and_settings(&world.requested, 10_000);

        world.requested.limit = SizeLimit::Bytes(1000);
        world.requested.is_within_limit = false;
        world.run_with_clock_skew(3 * DAY_MS, 0);
        assert_eq!(world.state.limit.value, SizeLimit::None);
    }

    #[test]
    fn retention_remembers_an_import_for_a_day_or_until_the_size_limit_is_lowered() {
        let mut world = SimulatedCluster::new();
        assert!(world.state.record_last_import_time() && !world.state.record_last_import_time());
        world.run_with_clock_skew(DAY_MS - MINUTE, 0);
        assert!(world.state.has_recent_import());
        world.run_with_clock_skew(MINUTE, 0);
        assert!(!world.state.has_recent_import());

        assert!(world.state.record_last_import_time());
        world.requested = RequestedRetention {
            limit: SizeLimit::Bytes(1000),
            is_within_limit: false,
            delay: 0,
            ..world.requested
        };
        world.run_with_clock_skew(MINUTE, 0);
        assert!(!world.state.has_recent_import());
    }

    #[test]
    fn retention_state_round_trips_and_corrupt_encodings_are_rejected() {
        let mut state = SimulatedCluster::new().state;
        state.limit.next = SizeLimit::Percent(12.5);
        let mut bytes = state.encode();
        bytes.extend_from_slice(b"colour red\n");
        assert_eq!(RetentionState::decode(&bytes), Some(state.clone()));
        assert!(
            state.differs_enough_to_persist(&SimulatedCluster::new().state)
                && !state.differs_enough_to_persist(&state)
        );
        assert_eq!(RetentionState::decode(b"version 2\n"), None);
        assert_eq!(RetentionState::decode(b""), None);
    }
}
