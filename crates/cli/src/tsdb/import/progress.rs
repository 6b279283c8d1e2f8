//! Reports the progress of a pass over the data to import on standard error, with the time
//! remaining.

use std::io::IsTerminal as _;
use std::time::Duration;

use model::time::{format_duration, format_rfc3339};
use tokio::time::Instant;

use super::source::{Plan, Window};

/// How often the progress line is rewritten on a terminal.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(500);
/// How often a progress line is printed if standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Progress {
    activity: &'static str,
    total: u64,
    done: u64,
    /// The value that `done` reaches when the import's current time window is complete.
    window_end: u64,
    /// The start time of the window being processed, in milliseconds.
    position: i64,
    samples: u64,
    started: Instant,
    last_printed: Instant,
    is_terminal: bool,
}

impl Progress {
    pub(super) fn new(activity: &'static str, plan: &Plan) -> Self {
        let total = plan.windows.iter().map(|window| window.work).sum();
        let now = Instant::now();
        let is_terminal = std::io::stderr().is_terminal();
        Self {
            activity,
            total,
            done: 0,
            window_end: 0,
            position: 0,
            samples: 0,
            started: now,
            last_printed: now,
            is_terminal,
        }
    }

    pub(super) fn begin_import_time_window(&mut self, window: &Window) {
        (self.done, self.position) = (self.window_end, window.range.after + 1);
        self.window_end += window.work;
    }

    pub(super) fn record_progress(&mut self, work: u64, samples: usize) {
        self.done = (self.done + work).min(self.window_end);
        self.samples += samples as u64;
        if self.last_printed.elapsed()
            >= if self.is_terminal {
                TERMINAL_INTERVAL
            } else {
                LOG_INTERVAL
            }
        {
            self.last_printed = Instant::now();
            // On a terminal, the cursor returns to the start of the line, so that any other message
            // overwrites the progress line.
            eprint!(
                "{}{}",
                self.format_progress_line(self.started.elapsed()),
                if self.is_terminal { "\x1b[K\r" } else { "\n" }
            );
        }
    }

    fn format_progress_line(&self, elapsed: Duration) -> String {
        let fraction = self.done as f64 / self.total.max(1) as f64;
        // No remaining time is estimated below 0.1% progress, because the scan of the first indexes
        // would dominate the estimate.
        let remaining = if fraction < 0.001 {
            "unknown time".to_owned()
        } else {
            format_duration(
                (elapsed.as_secs_f64() * (1.0 - fraction) / fraction).ceil() as i64 * 1000,
            )
        };

        // Passes that only scan indexes read no samples, so the sample count is omitted for them.
        let samples = match self.samples {
            0 => String::new(),
            count => format!(
                "{count} samples, {:.0} samples/s, ",
                count as f64 / elapsed.as_secs_f64()
            ),
        };

        format!(
            "{}: {:.0}%, at {}, {samples}{remaining} remaining",
            self.activity,
            (fraction * 100.0).floor(),
            format_rfc3339(self.position),
        )
    }

    /// Clears the progress line on a terminal, and returns how long the pass over the data to
    /// import took.
    pub(super) fn finish_progress_report(self) -> Duration {
        if self.is_terminal {
            eprint!("\x1b[K");
        }
        self.started.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use model::TimeRange;

    use super::*;

    #[test]
    fn remaining_import_time_is_estimated_from_completed_work() {
        let window = |work| Window {
            range: TimeRange::from_inclusive_bounds(0, 9),
            work,
        };
        let plan = Plan {
            windows: vec![window(10), window(90)],
        };
        let mut progress = Progress::new("importing", &plan);

        progress.begin_import_time_window(&plan.windows[0]);
        assert!(
            progress
                .format_progress_line(Duration::from_secs(1))
                .ends_with("unknown time remaining")
        );

        progress.begin_import_time_window(&plan.windows[1]);
        progress.record_progress(15, 6_000);
        assert_eq!(
            progress.format_progress_line(Duration::from_secs(60)),
            "importing: 25%, at 1970-01-01T00:00:00Z, 6000 samples, 100 samples/s, 3m remaining"
        );
    }
}
