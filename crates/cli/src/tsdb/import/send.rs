//! The pass that writes: sends each window, and records it in the progress file once all of it is acknowledged.

use std::collections::BTreeMap;
use std::sync::Arc;

use formats::import::Series;
use promql::quote::escape_for_terminal;

use super::batches::Pipeline;
use super::checkpoint::Checkpoint;
use super::client::{Client, StoreResult};
use super::progress::Progress;
use super::retention::Retention;
use super::source::{Plan, Source};

pub(super) fn run(
    source: &mut dyn Source,
    plan: &Plan,
    pipeline: &Pipeline<'_>,
    client: &Arc<Client>,
    retention: &Retention,
    checkpoint: &Checkpoint,
) -> Result<(), String> {
    let Some(first) = plan.windows.first() else { return Ok(()) };
    // Fails before anything is sent if the file is not writable.
    checkpoint.save(first.range.after)?;

    let mut progress = Progress::new("importing", plan);
    let mut written = 0;
    let mut skipped = 0;
    let mut rejected = BTreeMap::<String, u64>::new();
    let request = |batch: Vec<Series>| {
        let client = Arc::clone(client);
        async move { client.store_series(&batch).await }
    };

    for window in &plan.windows {
        progress.begin_window(window);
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

        let sent =
            pipeline.process_window(source, window.range, retention, &mut progress, request, on_stored);
        sent.map_err(|error| {
            format!(
                "{}. Once that is fixed, the same command resumes the import",
                error.trim_end_matches('.')
            )
        })?;
        checkpoint.save(window.range.until)?;
    }

    let seconds = progress.finish().as_secs_f64();
    println!(
        "imported {written} samples in {seconds:.1} s ({:.0} samples/s); skipped {skipped} where the server had samples",
        written as f64 / seconds
    );
    for (reason, samples) in rejected {
        println!("the server rejected {samples} samples: {}", escape_for_terminal(&reason));
    }
    Ok(())
}
