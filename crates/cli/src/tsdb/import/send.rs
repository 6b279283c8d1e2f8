//! The write pass of an import: sends time windows, and adds up what the server has stored.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use formats::import::Series;
use model::TimeRange;
use promql::quote::escape_for_terminal;
use tokio::time::Instant;

use super::batches::BatchPipeline;
use super::client::{Client, StoreResult};
use super::progress::Progress;
use super::retention::Retention;
use super::source::Source;

/// What an import has sent so far.
#[derive(Debug, Default)]
pub(super) struct Sent {
    written: u64,
    skipped: u64,
    rejected: BTreeMap<String, u64>,
    duration: Duration,
}

impl Sent {
    /// Returns once all samples in `range` are acknowledged.
    pub(super) fn send_window(
        &mut self,
        (source, range): (&mut dyn Source, TimeRange),
        (pipeline, client): (&BatchPipeline<'_>, &Arc<Client>),
        retention: &Retention,
        progress: &mut Progress,
    ) -> Result<(), String> {
        let started = Instant::now();
        let request = |batch: Vec<Series>| {
            let client = Arc::clone(client);
            async move { client.store_series(&batch).await }
        };
        let on_stored = |stored| self.add(stored);
        let sent = pipeline
            .send_time_window_in_batches(source, range, retention, progress, request, on_stored);
        self.duration += started.elapsed();
        sent.map(drop).map_err(|error| {
            let error = error.trim_end_matches('.');
            format!("{error}. Once that is fixed, the same command resumes the import")
        })
    }

    fn add(&mut self, stored: StoreResult) {
        self.written += stored.written;
        self.skipped += stored.skipped;
        for (reason, samples, example) in stored.rejected {
            if !self.rejected.contains_key(&reason) {
                let warning = format!("warning: the server rejects samples ({reason}): {example}");
                eprintln!("{}", escape_for_terminal(&warning));
            }
            *self.rejected.entry(reason).or_default() += samples;
        }
    }

    /// Prints the totals, unless nothing was left to send.
    pub(super) fn print_summary(&self) {
        let Self {
            written,
            skipped,
            rejected,
            duration,
        } = self;
        if duration.is_zero() {
            return;
        }
        let seconds = duration.as_secs_f64();
        println!(
            "imported {written} samples in {seconds:.1} s ({:.0} samples/s); skipped {skipped} where the server had samples",
            *written as f64 / seconds
        );
        for (reason, samples) in rejected {
            println!(
                "the server rejected {samples} samples: {}",
                escape_for_terminal(reason)
            );
        }
    }
}
