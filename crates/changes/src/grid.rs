//! The steps into which the baseline and the period are divided.

use std::ops::Range;

use model::TimeRange;

pub(crate) const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
/// The last millisecond of the year 9999. The bound keeps the arithmetic on times from overflowing.
const MAX_TIME: i64 = 253_402_300_799_999;
const MAX_PERIOD_STEPS: i64 = 40;
const MAX_BASELINE_STEPS: i64 = 600;
/// How many times longer than the period the default baseline is.
const DEFAULT_BASELINE_FACTOR: i64 = 4;
const STEP_SECONDS: [i64; 12] = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800];
/// How far before a step its previous sample is looked for.
pub(crate) const LOOKBACK: i64 = 5 * MINUTE;

/// A range of time, with both ends included, in ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    /// The start.
    pub start: i64,
    /// The end.
    pub end: i64,
}

impl Period {
    fn length(self) -> i64 {
        self.end.saturating_sub(self.start)
    }

    /// Returns the baseline of this period. By default it ends where the period starts.
    pub fn baseline(self, start: Option<i64>, end: Option<i64>) -> Self {
        let end = end.unwrap_or(self.start);
        let length = self.length().saturating_mul(DEFAULT_BASELINE_FACTOR);
        let start = start.unwrap_or(end.saturating_sub(length).max(0));
        Self { start, end }
    }

    fn check(self, name: &str) -> Result<(), String> {
        if self.start < 0 || self.end > MAX_TIME {
            return Err(format!("the {name} must lie between 1970 and 9999"));
        }
        if self.length() < 1000 {
            return Err(format!(
                "the {name} must end at least a second after it starts"
            ));
        }
        Ok(())
    }
}

/// Steps that follow each other without a gap.
#[derive(Clone, Debug)]
pub(crate) struct Window {
    /// The time of the first step.
    pub(crate) first: i64,
    pub(crate) step: i64,
    /// The positions of the steps in the grid.
    pub(crate) steps: Range<usize>,
}

impl Window {
    pub(crate) fn last(&self) -> i64 {
        self.first + (self.steps.len() as i64 - 1) * self.step
    }

    pub(crate) fn range_to_read(&self) -> TimeRange {
        TimeRange::from_inclusive_bounds(self.first - self.step - LOOKBACK, self.last())
    }

    /// Returns the position in the grid of the step that contains `time`.
    pub(crate) fn step_of(&self, time: i64) -> Option<usize> {
        let offset = (time - self.first + self.step - 1).div_euclid(self.step);
        let position = self.steps.start + usize::try_from(offset).ok()?;
        self.steps.contains(&position).then_some(position)
    }
}

/// The steps of the baseline, followed by those of the period. A step ends at its time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grid {
    pub(crate) step: i64,
    pub(crate) baseline_steps: usize,
    pub(crate) period_steps: usize,
    baseline_first: i64,
    period_first: i64,
}

impl Grid {
    pub(crate) fn new(period: Period, baseline: Period) -> Result<Self, String> {
        period.check("period")?;
        baseline.check("baseline")?;
        if baseline.start < period.end && period.start < baseline.end {
            return Err("the baseline must not overlap the period".to_owned());
        }
        if baseline.length() / MAX_BASELINE_STEPS > period.length() {
            return Err(format!(
                "the baseline must not be more than {MAX_BASELINE_STEPS} times as long as the period"
            ));
        }

        let least =
            (period.length() / MAX_PERIOD_STEPS).max(baseline.length() / MAX_BASELINE_STEPS);
        let mut round_steps = STEP_SECONDS.iter().map(|seconds| seconds * 1000);
        let step = (round_steps.find(|step| *step >= least)).unwrap_or((least / HOUR + 1) * HOUR);
        let period_steps = period.length() / step + 1;
        let period_first = period.end - (period_steps - 1) * step;
        let baseline_last = match (0..step).contains(&(period.start - baseline.end)) {
            true => period_first - step,
            false => baseline.end,
        };
        let baseline_steps = ((baseline_last - baseline.start) / step).max(0) + 1;
        Ok(Self {
            step,
            baseline_steps: baseline_steps as usize,
            period_steps: period_steps as usize,
            baseline_first: baseline_last - (baseline_steps - 1) * step,
            period_first,
        })
    }

    pub(crate) fn len(&self) -> usize {
        self.baseline_steps + self.period_steps
    }

    pub(crate) fn time(&self, position: usize) -> i64 {
        match position.checked_sub(self.baseline_steps) {
            Some(offset) => self.period_first + offset as i64 * self.step,
            None => self.baseline_first + position as i64 * self.step,
        }
    }

    /// Returns the time at which the first step of the period begins.
    pub(crate) fn period_start(&self) -> i64 {
        self.period_first - self.step
    }

    /// Returns the range in which facts are looked for: the period, and the baseline if that leads
    /// up to it.
    pub(crate) fn objects_range(&self) -> TimeRange {
        let mut ranges = self.windows().into_iter().map(|it| it.range_to_read());
        ranges.next_back().unwrap_or(self.whole_range())
    }

    /// Whether the period follows the baseline directly.
    pub(crate) fn is_contiguous(&self) -> bool {
        self.time(self.baseline_steps - 1) + self.step == self.period_first
    }

    pub(crate) fn windows(&self) -> Vec<Window> {
        let window = |steps: Range<usize>| Window {
            first: self.time(steps.start),
            step: self.step,
            steps,
        };
        let border = self.baseline_steps;
        match self.is_contiguous() {
            true => vec![window(0..self.len())],
            false => vec![window(0..border), window(border..self.len())],
        }
    }

    /// Returns the range from the earliest to the latest sample that is read.
    pub(crate) fn whole_range(&self) -> TimeRange {
        let first = self.baseline_first.min(self.period_first);
        let last = (self.time(self.baseline_steps - 1)).max(self.time(self.len() - 1));
        TimeRange::from_inclusive_bounds(first - self.step, last)
    }

    /// Returns how many steps it takes to cover `duration`.
    pub(crate) fn steps_in(&self, duration: i64) -> usize {
        ((duration + self.step - 1) / self.step) as usize
    }

    pub(crate) fn days_earlier(&self, days: i64) -> Self {
        let offset = days * 24 * HOUR;
        Self {
            baseline_first: self.baseline_first - offset,
            period_first: self.period_first - offset,
            ..*self
        }
    }

    /// Returns a grid of two hours and half an hour, in steps of a minute.
    #[cfg(test)]
    pub(crate) fn example() -> Self {
        let period = Period {
            start: 121 * MINUTE,
            end: 151 * MINUTE,
        };
        Self::new(period, period.baseline(None, None)).expect("the period is valid")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes(start: i64, end: i64) -> Period {
        Period {
            start: start * MINUTE,
            end: end * MINUTE,
        }
    }

    #[test]
    fn the_default_baseline_precedes_the_period_without_a_gap() {
        let grid = Grid::example();
        assert_eq!(
            (grid.step, grid.baseline_steps, grid.period_steps),
            (MINUTE, 120, 31)
        );
        let [window] = &grid.windows()[..] else {
            panic!("{grid:?}");
        };
        assert_eq!(window.step_of(MINUTE), Some(0));
        assert_eq!(window.step_of(MINUTE + 1), Some(1));
        assert_eq!(window.step_of(0), None);
        assert_eq!(window.step_of(151 * MINUTE + 1), None);
    }

    #[test]
    fn a_long_baseline_widens_the_steps() {
        let grid = Grid::new(minutes(5000, 5020), minutes(0, 2880)).unwrap();
        assert_eq!((grid.step, grid.period_steps), (5 * MINUTE, 5));
        assert_eq!(grid.windows().len(), 2);
    }

    #[test]
    fn invalid_times_are_rejected() {
        let extreme = Period {
            start: i64::MIN,
            end: i64::MAX,
        };
        for (period, baseline, reason) in [
            (minutes(20, 10), minutes(0, 5), "period must end"),
            (minutes(10, 20), minutes(0, 11), "overlap"),
            (minutes(9000, 9001), minutes(0, 9000), "600 times"),
            (extreme, extreme.baseline(None, None), "1970"),
        ] {
            assert!(Grid::new(period, baseline).unwrap_err().contains(reason));
        }
    }
}
