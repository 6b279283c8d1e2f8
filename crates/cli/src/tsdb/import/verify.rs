//! The pass that verifies: reads the source again, and compares counts and checksums with the server's.
//!
//! Checksums are compared for each series and window, and reported for each day. Where they differ, the samples are sent
//! along for the server to compare, which distinguishes missing samples from those of another sender.

use std::collections::BTreeMap;
use std::sync::Arc;

use formats::import::{Comparison, Digest, Series};
use model::seam::SeriesData;
use model::time::format_rfc3339;
use model::{Labels, TimeRange};
use promql::quote::escape_for_terminal;

use super::batches::Pipeline;
use super::client::Client;
use super::progress::Progress;
use super::selection::format_series;
use super::source::{NOTHING_SELECTED, Plan, Source};

const DAY_MS: i64 = 24 * super::HOUR_MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The server has every sample, or from `--live-since` on another sender's.
    Equal,
    /// The server has samples that differ from the source's, before `--live-since`.
    OtherSender,
    Missing,
    /// The server has everything that was imported, but the source has more.
    Incomplete,
}

/// The inputs to the verdict other than the comparison.
pub(super) struct VerificationScope {
    pub(super) live_since: Option<i64>,
    /// Messages about selected samples of the source that the import leaves out.
    pub(super) omissions: Vec<String>,
    /// The flags that select a part of the source.
    pub(super) selecting_flags: Vec<&'static str>,
}

/// The verification result of a batch, a day or all days.
#[derive(Debug, Default)]
struct Tally {
    source: Digest,
    server: Digest,
    comparison: Comparison,
    /// The series of `comparison.first_missing` and of `comparison.first_other`.
    missing_example: Labels,
    other_example: Labels,
}

impl Tally {
    fn add(&mut self, other: &Self) {
        let before = self.comparison;
        self.source += other.source;
        self.server += other.server;
        self.comparison += other.comparison;
        if self.comparison.first_missing != before.first_missing {
            self.missing_example = other.missing_example.clone();
        }
        if self.comparison.first_other != before.first_other {
            self.other_example = other.other_example.clone();
        }
    }

    fn verdict(&self, live_since: Option<i64>) -> Verdict {
        match self.comparison.first_other {
            _ if self.comparison.missing > 0 => Verdict::Missing,
            Some(first) if live_since.is_none_or(|since| first < since) => Verdict::OtherSender,
            _ => Verdict::Equal,
        }
    }
}

pub(super) fn run(
    source: &mut dyn Source,
    plan: &Plan,
    pipeline: &Pipeline<'_>,
    client: &Arc<Client>,
    mut scope: VerificationScope,
) -> Result<Verdict, String> {
    let mut progress = Progress::new("verifying", plan);
    let mut days = BTreeMap::<i64, Tally>::new();
    let mut expired = 0;
    // Discard the report of the write pass, which counted the same samples.
    source.take_report();

    for window in &plan.windows {
        progress.begin_window(window);
        // Fetch the retention for each window, because it keeps deleting samples during a long
        // import.
        let retention = pipeline.runtime.block_on(client.fetch_limits())?.retention;
        let day = window.range.until.div_euclid(DAY_MS);
        let request = |batch| verify_batch(Arc::clone(client), batch);
        expired +=
            pipeline.process_window(source, window.range, &retention, &mut progress, request, |tally| {
                days.entry(day).or_default().add(&tally)
            })?;
    }
    progress.finish();
    if days.is_empty() && expired == 0 {
        return Err(NOTHING_SELECTED.to_owned());
    }

    let total = print_days(&days, scope.live_since);
    let merged = source.take_report();
    if merged.deduplicated > 0 {
        println!("{} samples were left out in favour of another replica's.", merged.deduplicated);
    }
    scope.omissions.extend(merged.omissions());
    if expired > 0 {
        scope.omissions.push(format!("{expired} samples are older than the server's retention"));
    }
    Ok(print_verdict(&total, &scope))
}

async fn verify_batch(client: Arc<Client>, batch: Vec<Series>) -> Result<Tally, String> {
    // Compare each series only from its first to its last sample, so that live writes after the
    // source's end are no difference.
    let span = |Series { range, data }: &Series| Series {
        range: data
            .timestamps
            .first()
            .zip(data.timestamps.last())
            .map_or(*range, |(first, last)| TimeRange::closed(*first, *last)),
        data: SeriesData { labels: data.labels.clone(), ..SeriesData::default() },
    };
    let stored = client.fetch_checksums(&batch.iter().map(span).collect::<Vec<_>>()).await?;

    let mut tally = Tally::default();
    let mut differing = Vec::new();
    for (series, stored) in batch.into_iter().zip(stored) {
        let expected = Digest::from_samples(&series.data, series.range);
        tally.source += expected;
        tally.server += stored;
        if stored == expected {
            tally.comparison.identical += expected.samples;
        } else {
            differing.push(series);
        }
    }

    if !differing.is_empty() {
        for (series, comparison) in differing.iter().zip(client.compare_series(&differing).await?) {
            let missing_example = series.data.labels.clone();
            let other_example = series.data.labels.clone();
            tally.add(&Tally { comparison, missing_example, other_example, ..Tally::default() });
        }
    }
    Ok(tally)
}

/// Prints one line per day, and returns the total.
fn print_days(days: &BTreeMap<i64, Tally>, live_since: Option<i64>) -> Tally {
    println!("day (UTC)   source samples  source checksum   server samples  server checksum   result");
    let mut total = Tally::default();
    for (day, tally) in days {
        let result = match tally.verdict(live_since) {
            Verdict::Missing => "MISSING SAMPLES",
            Verdict::OtherSender => "OTHER SAMPLES",
            _ if tally.comparison.first_other.is_some() => "overlaps live writes",
            _ => "equal",
        };
        let Tally { source, server, .. } = tally;
        let date = format_rfc3339(day * DAY_MS);
        println!(
            "{}  {:>14}  {:016x}  {:>14}  {:016x}  {result}",
            date.split('T').next().unwrap_or_default(),
            source.samples,
            source.checksum,
            server.samples,
            server.checksum
        );
        total.add(tally);
    }
    total
}

fn print_verdict(total: &Tally, scope: &VerificationScope) -> Verdict {
    let Comparison { identical, conflicting, covered, missing, extra, first_missing, first_other } =
        total.comparison;
    println!("{identical} of {} samples are identical on the server.", total.source.samples);
    if let Some(first) = first_other.map(format_rfc3339) {
        println!(
            "From {first} on, the server has at least {extra} samples of these series that the source lacks, and {conflicting} with \
             another value. It kept them, and left out {covered} of the source's samples next to them. The first is of {}.",
            format_series(&total.other_example)
        );
    }
    for omission in &scope.omissions {
        println!("not verified: {}", escape_for_terminal(omission));
    }

    let verdict = match total.verdict(scope.live_since) {
        Verdict::Equal if !scope.omissions.is_empty() => Verdict::Incomplete,
        verdict => verdict,
    };
    match (verdict, first_missing.or(first_other).map(format_rfc3339)) {
        (Verdict::Missing, Some(first)) => println!(
            "FAILED: {missing} samples are missing, the first at {first} of {}. The same command sends them again.",
            format_series(&total.missing_example)
        ),
        (Verdict::OtherSender, Some(first)) => println!(
            "DIFFERENT: there are no gaps, and everything before is identical. If live writes began at that time, this is \
             expected: --live-since={first} accepts it. Otherwise another sender or import uses the same labels: see --label."
        ),
        (Verdict::Incomplete, _) => {
            println!("INCOMPLETE: the source has samples that the server lacks. Keep it if you need them.")
        }
        (_, Some(_)) => {
            println!("Verified: there are no gaps, and everything before the live writes is identical.")
        }
        (_, None) => println!("Verified."),
    }
    if verdict == Verdict::Equal && !scope.selecting_flags.is_empty() {
        println!("That covers only the samples selected by {}.", scope.selecting_flags.join(", "));
    }
    verdict
}
