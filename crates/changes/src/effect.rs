//! Compares how far two groups of series have moved, which decides whether a part is named.

use crate::grid::Grid;
use crate::shift::{Curve, Resolution, Shift};

/// The square root of a count of events has a standard deviation of a half, so these are three.
const ROOT_MARGIN: f64 = 1.5;

/// A measured number, with the least and the most that it may really be.
#[derive(Clone, Copy, Default)]
struct Estimate {
    value: f64,
    least: f64,
    most: f64,
}

/// Returns the least and the most events that are expected where `count` were seen.
fn bounds(count: f64) -> [f64; 2] {
    [-ROOT_MARGIN, ROOT_MARGIN].map(|it| (count.sqrt() + it).max(0.0).powi(2))
}

/// Returns the seconds in `steps`, over all replicas whose average rate a curve is.
fn exposure(curve: &Curve, steps: usize, grid: &Grid) -> f64 {
    let replicas = match curve.resolution {
        Resolution::Events(replicas) => replicas,
        _ => 1.0,
    };
    replicas * (steps as i64 * grid.step) as f64 / 1000.0
}

/// How far a group moved in the direction of a shift.
#[derive(Clone, Copy, Default)]
pub(crate) struct Effect {
    /// As a multiple of the lower of its two levels.
    relative: Estimate,
    /// In its unit, per series.
    absolute: f64,
    /// Whether `absolute` is comparable. A delay that all routes suffer is a large share of only the
    /// fast ones, and every rise from zero is an infinite share.
    is_absolute: bool,
    /// As a share of the events of any outcome, such as the share of requests with the status 500.
    share: Option<Estimate>,
    /// Whether its outcome has become more or less likely, and not only its traffic has changed.
    pub(crate) is_of_outcome: bool,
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
        let (floor, series) = match curve.resolution {
            // A fall to zero is as far for a quiet route as for a busy one.
            Resolution::Events(replicas) => {
                let series = members as f64 / replicas;
                ((series / 3600.0).max(before / 100.0), series)
            }
            _ => ((shift.before.abs() / 100.0).max(1e-12), 1.0),
        };
        let distance = shift.sign() * (after - before);
        let value = distance / (before.abs().min(after.abs()) + floor);
        let (mut least, mut most, mut is_from_zero) = (value, value, before == 0.0);

        // A few events in the baseline say little about how many are usual.
        if matches!(curve.resolution, Resolution::Events(_)) && shift.sign() > 0.0 {
            let usual = &curve.values[..shift.onset.min(grid.baseline_steps)];
            let usual = Vec::from_iter(usual.iter().copied().filter(|it| it.is_finite()));
            let rates = |rate: f64, steps| {
                let seconds = exposure(curve, steps, grid);
                bounds(rate * seconds).map(|it| it / seconds)
            };
            // `before` leaves out the highest steps, which may have had all of the few events.
            let mean = usual.iter().sum::<f64>() / usual.len() as f64;
            let [low, _] = rates(before, usual.len());
            let [_, high] = rates(before.max(mean), usual.len());
            let [certain, _] = rates(after, shift.steps.len());
            least = value.min((certain - high) / high);
            if certain > high {
                most = (after - low) / low;
            }
            is_from_zero = low == 0.0;
        }
        Some(Self {
            relative: Estimate { value, least, most },
            absolute: distance / series,
            is_absolute: is_distribution || is_from_zero,
            share: None,
            is_of_outcome: false,
        })
    }

    /// Adds the share that the events of `curve` have in `all`, the same series with any outcome.
    pub(crate) fn among(self, curve: &Curve, all: &Curve, shift: &Shift, grid: &Grid) -> Self {
        let Some(((before, after), (usual, total))) =
            curve.levels(shift, grid).zip(all.levels(shift, grid))
        else {
            return self;
        };
        let earlier = if usual > 0.0 { before / usual } else { 0.0 };
        let seconds = exposure(all, shift.steps.len(), grid);
        // In a fall, it is the events of the other outcomes that become more.
        let (events, earlier) = match shift.sign() > 0.0 {
            true => (after, earlier),
            false => ((total - after).max(0.0), 1.0 - earlier),
        };
        let [least, most] = bounds(events * seconds).map(|it| it / (total * seconds) - earlier);
        let value = events / total - earlier;
        Self {
            share: Some(Estimate { value, least, most }),
            is_of_outcome: least > 0.0 || value * total >= (after - before).abs() / 2.0,
            ..self
        }
    }

    /// Returns a number that orders the effects on one series.
    pub(crate) fn size(self) -> f64 {
        self.relative.value
    }

    /// Whether it is at least `factor` times `other` as measured.
    pub(crate) fn reaches(self, factor: f64, other: Self) -> bool {
        match other.share.filter(|_| other.is_of_outcome) {
            Some(share) => self
                .share
                .is_some_and(|it| it.value >= factor * share.value),
            None => {
                self.relative.value >= factor * other.relative.value
                    || other.is_absolute && self.absolute >= factor * other.absolute
            }
        }
    }

    /// Whether it may be at least `factor` times `other`. A part with few events or none was not
    /// spared for certain.
    pub(crate) fn may_reach(self, factor: f64, other: Self) -> bool {
        match other.share.filter(|_| other.is_of_outcome) {
            Some(share) => self.share.is_some_and(|it| it.most >= factor * share.least),
            None => {
                self.reaches(factor, other) || self.relative.most >= factor * other.relative.least
            }
        }
    }
}
