//! Computes the cluster's retention floor from settings and clock readings. No clock, disk or network access.
//!
//! Retention counts from a time that the cluster agrees on, which by itself advances no faster than monotonic clocks. Wall
//! clocks that are ahead of it, because they are wrong or because all nodes were down, move it only after being ahead
//! continuously for a day. A shorter retention or a smaller size takes effect after `retention-delay`, and deletes nothing
//! until then. A change that keeps more data applies immediately.
//!
//! The record is in the meta state, so a new leader of the meta group continues where the previous one stopped.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use model::time::format_duration;
use storage::{SelectorTable, SeriesFloors};

use super::retention_holds::{HeldRule, Watermarks};
use super::retention_rules::RetentionRules;
use crate::meta::settings::SizeLimit;
use crate::shard::contents::date;

const VERSION: &str = "1";
/// A day, ms.
pub(super) const DAY_MS: i64 = 86_400_000;
/// For how long wall clocks must have been ahead before the cluster's time follows them, ms.
pub(super) const LEAP_MS: i64 = DAY_MS;
/// How much wall clocks may gain on monotonic ones before that counts as a leap, ms.
pub(crate) const JITTER_MS: i64 = 60_000;
/// How long a restored cluster must be within its size limit before the suspension ends, ms. Its settings are those of the
/// backup at first, and the nodes' configuration may have a lower limit.
const RESUME_LIMIT_MS: i64 = 60_000;
/// For how long after an import an exceeded size limit is attributed to it, ms. Its days are sealed long before.
const IMPORT_EFFECT_MS: i64 = DAY_MS;
/// How often the time of a running import is recorded, ms.
const IMPORT_RECORD_INTERVAL_MS: i64 = 3_600_000;

/// What the cluster keeps.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RetentionState {
    /// The time that retention counts from, ms.
    pub(crate) now: i64,
    /// What the wall clocks say; ahead of `now` while it has to wait.
    pub(crate) clocks: i64,
    /// For how long they have said so, ms of monotonic time; [`LEAP_MS`] at most.
    pub(crate) waited: i64,
    /// How long samples are kept, ms; 0 = for ever.
    pub(crate) retention: HeldSetting<i64>,
    /// The size that no node's data exceeds.
    pub(crate) limit: HeldSetting<SizeLimit>,
    /// Samples before this are gone for want of space, ms; 0 = none are.
    pub(crate) cut: i64,
    /// The same for the series whose retention is at most the key.
    class_cuts: BTreeMap<i64, i64>,
    /// When the size limit last deleted samples, ms; 0 = never.
    pub(crate) last_cut_at: i64,
    /// About when history was last imported, ms; 0 = never, or the limit has been lowered on purpose since.
    last_import_at: i64,
    /// After a restore, or an import that exceeded it, no size limit takes effect until every node is within it.
    pub(crate) is_limit_suspended: bool,
    /// How long the data has been within the suspended limit, ms of monotonic time. Not stored.
    fitted_for: i64,
    /// The series that have another retention.
    pub(crate) rules: RetentionRules,
    /// Those that the rules wait for. They have records of their own.
    pub(super) watermarks: Watermarks,
}

/// A setting that may delete: what holds, and what is asked for instead.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct HeldSetting<T> {
    /// What holds.
    pub(crate) value: T,
    /// What will.
    pub(crate) next: T,
    /// For how long that has been asked for, ms of monotonic time.
    pub(crate) waited: i64,
}

impl<T: Copy + PartialEq> HeldSetting<T> {
    fn new(value: T) -> Self {
        Self { value, next: value, waited: 0 }
    }

    /// Follows what is asked for, `elapsed` ms later: at once where that deletes nothing, else after `delay` ms.
    fn follow(&mut self, asked: T, deletes: bool, delay: i64, elapsed: i64) {
        self.waited = if asked == self.next { self.waited.saturating_add(elapsed) } else { 0 };
        self.next = asked;
        if !deletes || self.waited >= delay || asked == self.value {
            *self = Self::new(asked);
        }
    }
}

/// What is asked for at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestedRetention {
    /// The wall clock that a majority of the members has reached, ms.
    pub(crate) now: i64,
    /// How long samples are to be kept, ms; 0 = for ever.
    pub(crate) retention: i64,
    /// The size that no node's data may exceed.
    pub(crate) limit: SizeLimit,
    /// Whether every node's data is within it.
    pub(crate) fits: bool,
    /// How long settings that delete have to wait, ms.
    pub(crate) delay: i64,
}

impl RetentionState {
    /// The first record of a cluster, which has data up to `newest` ms, if it has any: that much time has passed for sure.
    pub(crate) fn new(asked: &RequestedRetention, newest: Option<i64>) -> Self {
        let now = newest.map_or(asked.now, |newest| newest.min(asked.now));
        Self {
            now,
            clocks: now,
            waited: LEAP_MS,
            retention: HeldSetting::new(asked.retention),
            limit: HeldSetting::new(if asked.fits { asked.limit } else { SizeLimit::None }),
            cut: 0,
            class_cuts: BTreeMap::new(),
            last_cut_at: 0,
            last_import_at: 0,
            is_limit_suspended: false,
            fitted_for: 0,
            rules: RetentionRules::default(),
            watermarks: Watermarks::new(),
        }
    }

    /// Goes on with a record that another node, or an earlier life of this one, stored: what passed since then nobody here
    /// measured, and the clocks are believed for no more than `most` ms of it.
    pub(crate) fn resume(&mut self, now: i64, most: i64) {
        let passed = now.saturating_sub(self.clocks).clamp(0, most);
        self.clocks += passed;
        self.now += passed;
    }

    /// Follows what is asked for, `elapsed` ms of monotonic time after the last look.
    pub(crate) fn follow(&mut self, asked: &RequestedRetention, elapsed: i64) {
        if asked.now > self.clocks.saturating_add(elapsed + JITTER_MS) {
            // A leap waits from here on, whatever waited before.
            (self.clocks, self.waited) = (asked.now, 0);
        } else {
            self.clocks = asked.now.min(self.clocks.saturating_add(elapsed));
            self.waited = self.waited.saturating_add(elapsed).min(LEAP_MS);
        }
        self.now = if self.waited >= LEAP_MS {
            self.clocks
        } else {
            self.now.saturating_add(elapsed).min(self.clocks)
        };
        let shorter = is_longer(self.retention.value, asked.retention);
        let retention = self.retention.value;
        self.retention.follow(asked.retention, shorter, asked.delay, elapsed);
        if self.retention.value != retention {
            self.class_cuts.clear();
        }

        let limit = self.limit.value;
        if self.is_limit_suspended {
            self.follow_suspended_limit(asked, elapsed);
        } else {
            self.limit.follow(asked.limit, !asked.fits, asked.delay, elapsed);
            if self.limit.value != limit && !asked.fits {
                self.last_import_at = 0;
            }
        }
        if self.limit.value != limit {
            // What had to go for the old limit says nothing about the new one.
            self.cut = 0;
            self.class_cuts.clear();
        }
    }

    fn follow_suspended_limit(&mut self, asked: &RequestedRetention, elapsed: i64) {
        self.limit = HeldSetting::new(if asked.fits { asked.limit } else { SizeLimit::None });
        self.fitted_for = if asked.fits { self.fitted_for.saturating_add(elapsed) } else { 0 };
        if self.fitted_for >= RESUME_LIMIT_MS {
            self.is_limit_suspended = false;
            self.fitted_for = 0;
        }
    }

    /// Follows the `requested` rules, `elapsed` ms after the last call.
    pub(super) fn follow_rules(&mut self, requested: Option<SelectorTable>, delay: i64, elapsed: i64) {
        let before = self.rules.clone();
        self.rules.follow(requested, self.retention.value, delay, elapsed);
        if self.rules.tables().ne(before.tables()) {
            // The cuts were made for the series that had these retentions before.
            self.class_cuts.clear();
        }
    }

    /// Lifts the size limit until every node is within it.
    pub(super) fn suspend_limit(&mut self) {
        self.limit = HeldSetting::new(SizeLimit::None);
        self.is_limit_suspended = true;
    }

    /// Records that an import is running, and returns whether the record has changed.
    pub(super) fn record_import(&mut self) -> bool {
        let is_due = self.now - self.last_import_at >= IMPORT_RECORD_INTERVAL_MS;
        if is_due {
            self.last_import_at = self.now;
        }
        is_due
    }

    pub(super) fn has_recent_import(&self) -> bool {
        self.last_import_at > 0 && self.now - self.last_import_at < IMPORT_EFFECT_MS
    }

    /// Deletes the days before `until` of the series whose retention is at most `class`.
    pub(super) fn apply_size_cut(&mut self, class: i64, until: i64) {
        let floor = until.saturating_mul(DAY_MS);
        if self.rules.classes(self.retention.value).last() == Some(&class) {
            self.cut = floor;
        } else {
            self.class_cuts.insert(class, floor);
        }
        self.last_cut_at = self.clocks;
    }

    /// The samples that the size limit has deleted within their retention, in words; empty if there are none.
    pub(super) fn describe_size_cuts(&self) -> String {
        let longest = self.rules.longest(self.retention.value);
        let of_all = (self.cut > 0 && (longest == 0 || self.cut > self.now - longest))
            .then(|| format!("all samples before {}", date(day_of(self.cut))));
        let cuts = self.class_cuts.iter().filter(|(class, cut)| **cut > self.cut.max(self.now - **class));
        let of_classes = cuts.map(|(class, cut)| {
            let retention = format_duration(*class);
            format!(
                "the samples before {} of series with a retention of up to {retention}",
                date(day_of(*cut))
            )
        });
        of_all.into_iter().chain(of_classes).collect::<Vec<_>>().join(", and ")
    }

    /// The lowest floor at `now` of the series with the retention `class`: the beginning of a day, or `i64::MIN`.
    pub(super) fn class_floor(&self, now: i64, class: i64) -> i64 {
        let tables = self.rules.held(self.retention.value, &self.watermarks);
        let of_rules =
            tables.iter().flatten().filter(|rule| rule.time == class).map(|rule| self.rule_floor(now, rule));
        of_rules.min().unwrap_or_else(|| self.after_cuts(class, age_floor(now, class)))
    }

    /// The state for a forecast: aggregations that are up to date stay so for `days` more.
    pub(super) fn assuming_progress(&self, days: i64) -> Self {
        let mut later = self.clone();
        for watermark in
            later.watermarks.values_mut().filter(|watermark| watermark.until >= self.now - 2 * DAY_MS)
        {
            watermark.until += days * DAY_MS;
        }
        later
    }

    fn rule_floor(&self, now: i64, rule: &HeldRule) -> i64 {
        self.after_cuts(rule.time, rule.floor(|time| age_floor(now, time)))
    }

    fn after_cuts(&self, class: i64, floor: i64) -> i64 {
        self.class_cuts.range(class..).map(|(_, cut)| *cut).fold(floor, i64::max)
    }

    /// The floors of series that are in force.
    pub(super) fn series_floors(&self) -> SeriesFloors {
        let floors = |rules: Vec<HeldRule>| {
            SelectorTable(
                rules.iter().map(|rule| (rule.selector.clone(), self.rule_floor(self.now, rule))).collect(),
            )
        };
        SeriesFloors(
            self.rules.held(self.retention.value, &self.watermarks).into_iter().map(floors).collect(),
        )
    }

    /// The floor in force, ms: samples before it are refused, and whole days before it go. `i64::MIN` = all are kept.
    pub(crate) fn floor(&self) -> i64 {
        self.floor_at(self.now, self.rules.longest(self.retention.value))
    }

    /// The floor where the time is `now` and samples are kept for `retention` ms.
    pub(crate) fn floor_at(&self, now: i64, retention: i64) -> i64 {
        let aged = if retention == 0 { 0 } else { now.saturating_sub(retention) };
        match aged.max(self.cut) {
            ..=0 => i64::MIN,
            floor => floor,
        }
    }

    /// Whether a shard's floor is ahead of everything that settings and clocks ask for: a clock was wrong when it was set, or
    /// a longer retention came since. Then it is lowered.
    pub(crate) fn is_ahead(&self, floor: i64) -> bool {
        floor > self.floor_at(self.clocks, self.rules.longest(self.retention.value)).saturating_add(JITTER_MS)
    }

    /// Whether the record must be stored again, `stored` being what is: others follow it, and go on from it.
    pub(crate) fn differs(&self, stored: &Self) -> bool {
        const HOUR_MS: i64 = 3_600_000;
        let far = |a: i64, b: i64| a.abs_diff(b) >= HOUR_MS.unsigned_abs();
        (self.retention.value, self.retention.next, self.cut)
            != (stored.retention.value, stored.retention.next, stored.cut)
            || (self.limit.value, self.limit.next) != (stored.limit.value, stored.limit.next)
            || self.rules.tables().ne(stored.rules.tables())
            || self.is_limit_suspended != stored.is_limit_suspended
            || far(self.now, stored.now)
            || far(self.clocks, stored.clocks)
    }

    /// Its bytes: lines `key value`, the version first.
    pub(crate) fn encode(&self) -> Vec<u8> {
        fn held<T: Display>(key: &str, held: &HeldSetting<T>) -> String {
            format!("{key} {}\n{key}-next {}\n{key}-waited {}\n", held.value, held.next, held.waited)
        }
        let Self {
            now,
            clocks,
            waited,
            retention,
            limit,
            cut,
            class_cuts,
            last_cut_at,
            last_import_at,
            is_limit_suspended,
            fitted_for: _,
            rules,
            watermarks: _,
        } = self;
        let times = format!("version {VERSION}\nnow {now}\nclocks {clocks}\nwaited {waited}\ncut {cut}\n");
        let mut size = format!(
            "last-cut-at {last_cut_at}\nlast-import-at {last_import_at}\nlimit-suspended {is_limit_suspended}\n"
        );
        size.extend(class_cuts.iter().map(|(class, cut)| format!("class-cut {class} {cut}\n")));
        (times + &size + &held("retention", retention) + &held("limit", limit) + &rules.encode()).into_bytes()
    }

    /// Reads it back; `None` when it is damaged or of a version that is not known. Lines that are not known are left out.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        fn value<T: FromStr>(text: &str, key: &str) -> Option<T> {
            text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))?.parse().ok()
        }
        fn held<T: FromStr>(text: &str, key: &str) -> Option<HeldSetting<T>> {
            Some(HeldSetting {
                value: value(text, key)?,
                next: value(text, &format!("{key}-next"))?,
                waited: value(text, &format!("{key}-waited"))?,
            })
        }
        let text = std::str::from_utf8(bytes).ok()?;
        if value::<String>(text, "version")? != VERSION {
            return None;
        }
        let class_cuts = text.lines().filter_map(|line| line.strip_prefix("class-cut ")).map(|line| {
            let (class, cut) = line.split_once(' ')?;
            Some((class.parse().ok()?, cut.parse().ok()?))
        });
        Some(Self {
            class_cuts: class_cuts.collect::<Option<_>>()?,
            last_cut_at: value(text, "last-cut-at").unwrap_or(0),
            last_import_at: value(text, "last-import-at").unwrap_or(0),
            is_limit_suspended: value(text, "limit-suspended").unwrap_or(false),
            fitted_for: 0,
            now: value(text, "now")?,
            clocks: value(text, "clocks")?,
            waited: value(text, "waited")?,
            retention: held(text, "retention")?,
            limit: held(text, "limit")?,
            cut: value(text, "cut")?,
            rules: RetentionRules::decode(text)?,
            watermarks: Watermarks::new(),
        })
    }
}

/// The beginning of the oldest day that `retention` keeps at `now`, or `i64::MIN`.
fn age_floor(now: i64, retention: i64) -> i64 {
    if retention >= now { i64::MIN } else { day_of(now - retention) * DAY_MS }
}

/// Whether the retention `a` keeps more than `b`; 0 is for ever.
pub(super) fn is_longer(a: i64, b: i64) -> bool {
    b != 0 && (a == 0 || a > b)
}

/// The time that a majority of `members` clocks has reached, ms; `None` when too few of them are known.
pub(crate) fn majority(mut clocks: Vec<i64>, members: usize) -> Option<i64> {
    clocks.sort_unstable_by_key(|now| std::cmp::Reverse(*now));
    clocks.get(members / 2).copied()
}

/// The day of a time in ms, counted from the epoch in UTC.
pub(super) fn day_of(ms: i64) -> i64 {
    ms.div_euclid(DAY_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 60_000;
    const HOUR: i64 = 60 * MINUTE;
    const START: i64 = 1_765_000_000_000;

    /// A cluster whose clocks can be wrong, looked at each minute.
    struct World {
        kept: RetentionState,
        asked: RequestedRetention,
        /// The true time.
        now: i64,
    }

    impl World {
        fn new() -> Self {
            let asked = RequestedRetention {
                now: START,
                retention: 15 * DAY_MS,
                limit: SizeLimit::None,
                fits: true,
                delay: DAY_MS,
            };
            Self { kept: RetentionState::new(&asked, None), asked, now: START }
        }

        /// Goes on for `ms` with clocks that are `wrong` ms ahead.
        fn run(&mut self, ms: i64, wrong: i64) {
            for _ in 0..ms / MINUTE {
                self.now += MINUTE;
                self.asked.now = self.now + wrong;
                self.kept.follow(&self.asked, MINUTE);
                assert!(self.kept.now <= self.now.max(self.asked.now));
                // Whoever leads next goes on with what is stored.
                self.kept = RetentionState::decode(&self.kept.encode()).unwrap();
            }
        }

        /// How far the floor is behind the true time.
        fn kept(&self) -> i64 {
            self.now - self.kept.floor()
        }
    }

    #[test]
    fn clocks_that_are_ahead_for_less_than_a_day_take_nothing() {
        let mut world = World::new();
        world.run(DAY_MS - MINUTE, 40 * DAY_MS);
        assert_eq!(world.kept(), 15 * DAY_MS);
        world.run(MINUTE, 0);
        assert_eq!((world.kept(), world.kept.clocks), (15 * DAY_MS, world.now));
        assert!(world.kept.is_ahead(world.now), "a floor that was set by such a clock is lowered");
        assert!(!world.kept.is_ahead(world.now - 15 * DAY_MS) && !world.kept.is_ahead(i64::MIN));
        // Again and again, and each time further: no wait adds up with another.
        for days in 1..40 {
            world.run(20 * HOUR, days * DAY_MS);
            assert_eq!(world.kept(), 15 * DAY_MS, "{days} days ahead");
        }
        world.run(MINUTE, 0);
        // They tick ten times too fast.
        for tick in 1..600 {
            world.run(MINUTE, tick * 9 * MINUTE);
            assert_eq!(world.kept(), 15 * DAY_MS);
        }
    }

    #[test]
    fn a_first_start_with_a_clock_that_is_ahead_refuses_nothing_afterwards() {
        let mut world = World::new();
        world.asked.now += 40 * DAY_MS;
        world.kept = RetentionState::new(&world.asked, None);
        world.run(MINUTE, 40 * DAY_MS);
        world.run(MINUTE, 0);
        assert_eq!(world.kept(), 15 * DAY_MS);
        // With data of before, as of a version that had no record, or of a copy that was made long ago.
        world.asked.now += 40 * DAY_MS;
        world.kept = RetentionState::new(&world.asked, Some(world.now));
        world.run(DAY_MS, 40 * DAY_MS);
        assert_eq!(world.kept(), 15 * DAY_MS);
        world.run(MINUTE, 40 * DAY_MS);
        assert_eq!(world.kept(), -25 * DAY_MS, "for more than a day: this is the time");
    }

    #[test]
    fn a_new_leader_goes_on_where_the_last_one_stopped() {
        let mut world = World::new();
        world.run(20 * HOUR, 40 * DAY_MS);
        // It was ten minutes ago that the record was stored.
        world.now += 10 * MINUTE;
        world.asked.now += 10 * MINUTE;
        world.kept.resume(world.asked.now, 11 * MINUTE);
        world.run(MINUTE, 40 * DAY_MS);
        assert_eq!((world.kept(), world.kept.waited), (15 * DAY_MS, 20 * HOUR));
        // Clocks that are ahead when it starts gain no more than that.
        let mut world = World::new();
        world.kept.resume(world.now + 40 * DAY_MS, 11 * MINUTE);
        assert_eq!(world.kept(), 15 * DAY_MS - 11 * MINUTE);
    }

    #[test]
    fn clocks_that_are_behind_keep_more_for_a_while() {
        let mut world = World::new();
        world.run(10 * MINUTE, -30 * DAY_MS);
        assert_eq!(world.kept(), 45 * DAY_MS);
        world.run(DAY_MS, 0);
        assert_eq!(world.kept(), 45 * DAY_MS);
        world.run(MINUTE, 0);
        assert_eq!(world.kept(), 15 * DAY_MS);
    }

    #[test]
    fn a_shorter_retention_waits_and_can_be_taken_back() {
        let mut world = World::new();
        world.asked.retention = DAY_MS;
        world.run(DAY_MS, 0);
        assert_eq!(
            (world.kept(), world.kept.retention.next != world.kept.retention.value),
            (15 * DAY_MS, true)
        );
        // Shorter still waits anew.
        world.asked.retention = HOUR;
        world.run(DAY_MS, 0);
        assert_eq!(world.kept(), 15 * DAY_MS);
        world.asked.retention = 15 * DAY_MS;
        world.run(2 * DAY_MS, 0);
        assert_eq!(
            (world.kept(), world.kept.retention.next != world.kept.retention.value),
            (15 * DAY_MS, false)
        );
        // Not taken back, and with a delay of its own.
        (world.asked.retention, world.asked.delay) = (DAY_MS, 10 * MINUTE);
        world.run(10 * MINUTE, 0);
        assert_eq!(world.kept(), 15 * DAY_MS);
        world.run(MINUTE, 0);
        assert_eq!(world.kept(), DAY_MS);
        assert!(!world.kept.is_ahead(world.kept.floor()));
        // Longer holds at once, and shows again what is still there.
        let floor = world.kept.floor();
        world.asked.retention = 0;
        world.run(MINUTE, 0);
        assert_eq!(world.kept.floor(), i64::MIN);
        assert!(world.kept.is_ahead(floor));
        world.asked.retention = 15 * DAY_MS;
        world.run(MINUTE, 0);
        assert!(
            world.kept.retention.next != world.kept.retention.value,
            "a retention where there was none is a shorter one"
        );
    }

    #[test]
    fn a_smaller_size_waits_where_it_deletes() {
        let mut world = World::new();
        let limit = |text: &str| text.parse::<SizeLimit>().unwrap();
        world.asked.limit = limit("10GiB");
        world.run(MINUTE, 0);
        assert_eq!(world.kept.limit.value, limit("10GiB"), "everything fits");
        (world.asked.limit, world.asked.fits) = (limit("1GiB"), false);
        world.run(DAY_MS, 0);
        assert_eq!(world.kept.limit.value, limit("10GiB"));
        world.run(MINUTE, 0);
        assert_eq!(world.kept.limit.value, limit("1GiB"));
        world.kept.cut = world.now - DAY_MS;
        assert_eq!(world.kept(), DAY_MS);
        (world.asked.limit, world.asked.fits) = (SizeLimit::None, true);
        world.run(MINUTE, 0);
        assert_eq!((world.kept.limit.value, world.kept()), (SizeLimit::None, 15 * DAY_MS));
        (world.asked.limit, world.asked.fits) = (limit("1GiB"), false);
        assert_eq!(RetentionState::new(&world.asked, None).limit.value, SizeLimit::None);
    }

    #[test]
    fn one_wrong_clock_of_three_says_nothing() {
        assert_eq!(majority(vec![5], 1), Some(5));
        assert_eq!(majority(vec![900, 5, 6], 3), Some(6));
        assert_eq!(majority(vec![1, 5, 6], 3), Some(5));
        assert_eq!(majority(vec![900, 5], 3), Some(5), "one is silent");
        assert_eq!(majority(vec![900], 3), None);
        assert_eq!(majority(vec![900, 5], 2), Some(5));
    }

    #[test]
    fn a_suspended_limit_applies_only_once_the_data_fits() {
        let mut world = World::new();
        world.asked.limit = SizeLimit::Bytes(1000);
        world.run(MINUTE, 0);

        world.kept.suspend_limit();
        world.asked.fits = false;
        world.run(3 * DAY_MS, 0);
        assert_eq!(world.kept.limit.value, SizeLimit::None);

        world.asked.fits = true;
        world.run(MINUTE, 0);
        assert_eq!(world.kept.limit.value, SizeLimit::Bytes(1000));
    }

    #[test]
    fn a_lower_limit_in_the_configuration_of_a_restored_node_is_suspended_too() {
        let mut world = World::new();
        world.kept.suspend_limit();
        world.kept.follow(&world.asked, 10_000);

        world.asked.limit = SizeLimit::Bytes(1000);
        world.asked.fits = false;
        world.run(3 * DAY_MS, 0);
        assert_eq!(world.kept.limit.value, SizeLimit::None);
    }

    #[test]
    fn an_import_counts_for_a_day_unless_the_limit_is_lowered_on_purpose() {
        let mut world = World::new();
        assert!(world.kept.record_import() && !world.kept.record_import());
        world.run(DAY_MS - MINUTE, 0);
        assert!(world.kept.has_recent_import());
        world.run(MINUTE, 0);
        assert!(!world.kept.has_recent_import());

        assert!(world.kept.record_import());
        world.asked =
            RequestedRetention { limit: SizeLimit::Bytes(1000), fits: false, delay: 0, ..world.asked };
        world.run(MINUTE, 0);
        assert!(!world.kept.has_recent_import());
    }

    #[test]
    fn records_come_back_and_damaged_ones_do_not() {
        let mut kept = World::new().kept;
        kept.limit.next = SizeLimit::Percent(12.5);
        let mut bytes = kept.encode();
        bytes.extend_from_slice(b"colour red\n");
        assert_eq!(RetentionState::decode(&bytes), Some(kept.clone()));
        assert!(kept.differs(&World::new().kept) && !kept.differs(&kept));
        assert_eq!(RetentionState::decode(b"version 2\n"), None);
        assert_eq!(RetentionState::decode(b""), None);
    }
}
