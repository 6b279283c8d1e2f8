//! The write pass of an import: sends each time window, and records it in the progress file once
//! all of its samples are acknowledged.

use std::collections::BTreeMap;
use std::sync::Arc;

use formats::import::Series;
use promql::quote::escape_for_terminal;

use super::batches::BatchPipeline;
use super::checkpoint::Checkpoint;
use super::client::{Client, StoreResult};
use super::progress::Progress;
use super::retention::Retention;
use super::source::{Plan, Source};

pub(super) fn import_time_windows(
    source: &mut dyn Source,
    plan: &Plan,
    pipeline: &BatchPipeline<'_>,
    client: &Arc<Client>,
    retention: &Retention,
    checkpoint: &Checkpoint,
) -> Result<(), String> {
    let Some(first) = plan.windows.first() else {
        return Ok(());
    };
    // Write the progress file first, so that the import fails before anything is sent if the file
    // is not writable.
    checkpoint.save_imported_until(first.range.after)?;

    let mut progress = Progress::new("importing", plan);
    let mut written = 0;
    let mut skipped = 0;
    let mut rejected = BTreeMap::<String, u64>::new();
    let request = |batch: Vec<Series>| {
        let client = Arc::clone(client);
        async move { client.store_series(&batch).await }
    };

    for window in &plan.windows {
        progress.begin_import_time_window(window);
        let on_stored = |stored: StoreResult| {
            (written, skipped) = (written + stored.written, skipped + stored.skipped);
            for (reason, samples, example) in stored.rejected {
                if !rejected.contains_key(&reason) {
                    eprintln!(
                        "{}",
                        escape_for_terminal(&format!(
                            "warning: the server rejects samples ({reason}): {example}"
                        ))
                    );
                }
                *rejected.entry(reason).or_default() += samples;
            }
        };

        let result = pipeline.send_time_window_in_batches(
            source,
            window.range,
            retention,
            &mut progress,
            request,
            on_stored,
        );
        result.map_err(|error| {
            format!(
                "{}. Once that is fixed, the same command resumes the import",
                error.trim_end_matches('.')
            )
        })?;
        checkpoint.save_imported_until(window.range.until)?;
    }

    let seconds = progress.finish_progress_report().as_secs_f64();
    println!(
        "imported {written} samples in {seconds:.1} s ({:.0} samples/s); skipped {skipped} where the server had samples",
        written as f64 / seconds
    );
    for (reason, samples) in rejected {
        println!(
            "the server rejected {samples} samples: {}",
            escape_for_terminal(&reason)
        );
    }
    Ok(())
}
