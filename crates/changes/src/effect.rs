//! Compares how far two groups of series have moved, which decides whether a part is named.

use crate::grid::Grid;
use crate::shift::{Curve, Resolution, Shift};

/// The square root of a count of events has a standard deviation of a half, so these are three.
const ROOT_MARGIN: f64 = 1.5;

/// How far a group moved in the direction of a shift.
#[derive(Clone, Copy, Default)]
pub(crate) struct Effect {
    /// As a multiple of the lower of its two levels.
    pub(crate) relative: f64,
    /// The least and the most that `relative` may be. A few events in the baseline say little about
    /// how many are usual, so one pod that happened to have none is not worse off than the others.
    least: f64,
    most: f64,
    /// In its unit.
    absolute: f64,
    /// Whether `absolute` is comparable. A delay that all routes suffer is a large share of only the
    /// fast ones, and every rise from zero is an infinite share.
    is_absolute: bool,
}

impl Effect {
    /// Returns `None` if `curve`, that of `members` series, had no values in the steps of `shift`.
    pub(crate) fn of(
        curve: &Curve,
        members: usize,
        is_distribution: bool,
        shift: &Shift,
        grid: &Grid,
    ) -> Option<Self> {
        let (before, after) = curve.levels(shift, grid)?;
        // Rises from zero are compared by their size per series.
        let floor = match curve.resolution {
            Resolution::Events(replicas) => members as f64 / replicas / 3600.0,
            _ => (shift.before.abs() / 100.0).max(1e-12),
        };
        let distance = shift.sign() * (after - before);
        let relative = distance / (before.abs().min(after.abs()) + floor);
        let mut effect = Self {
            relative,
            least: relative,
            most: relative,
            absolute: distance,
            is_absolute: is_distribution || before == 0.0 && curve.resolution == Resolution::Exact,
        };
        if let Resolution::Events(replicas) = curve.resolution
            && shift.sign() > 0.0
        {
            let bounds = |rate: f64, steps: usize| {
                let seconds = replicas * (steps as i64 * grid.step) as f64 / 1000.0;
                let root = (rate * seconds).sqrt();
                [-ROOT_MARGIN, ROOT_MARGIN].map(|it| (root + it).max(0.0).powi(2) / seconds)
            };
            let usual = &curve.values[..shift.onset.min(grid.baseline_steps)];
            let usual = Vec::from_iter(usual.iter().filter(|it| it.is_finite()));
            // `before` leaves out the highest steps, which may have had all of the few events.
            let mean = usual.iter().copied().sum::<f64>() / usual.len() as f64;
            let (low, high) = (
                bounds(before, usual.len())[0],
                bounds(before.max(mean), usual.len())[1],
            );
            let certain = bounds(after, shift.steps.len())[0];
            effect.least = relative.min((certain - high) / high);
            if certain > high {
                effect.most = (after - low) / low;
            }
        }
        Some(effect)
    }

    /// Whether it is at least `factor` times `other` as measured.
    pub(crate) fn reaches(self, factor: f64, other: Self) -> bool {
        self.relative >= factor * other.relative
            || other.is_absolute && self.absolute >= factor * other.absolute
    }

    /// Whether it may be at least `factor` times `other`.
    pub(crate) fn may_reach(self, factor: f64, other: Self) -> bool {
        self.reaches(factor, other) || self.most >= factor * other.least
    }
}
