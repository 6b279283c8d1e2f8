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

use super::batches::Pipeline;
use super::client::Client;
use super::progress::Progress;
use super::selection::series_text;
use super::source::{NOTHING_SELECTED, Plan, Source, intersection};

const DAY_MS: i64 = 24 * super::HOUR_MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The server has every sample, or from `--live-since` on another sender's.
    Equal,
    /// It has other samples than the source's, before `--live-since`.
    OtherSender,
    Missing,
}

/// The result of a batch, a day or all days.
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
    live_since: Option<i64>,
) -> Result<Verdict, String> {
    let mut progress = Progress::new("verifying", plan);
    let (mut days, mut expired) = (BTreeMap::<i64, Tally>::new(), None);
    for window in &plan.windows {
        progress.begin(window);
        // The retention goes on deleting during a long import.
        let oldest = pipeline.runtime.block_on(client.limits())?.oldest.unwrap_or(i64::MIN);
        let retained = intersection(window.range, TimeRange::closed(oldest, i64::MAX));
        if retained != Some(window.range) {
            expired = Some(oldest);
        }
        let Some(range) = retained else { continue };
        let day = range.until.div_euclid(DAY_MS);
        let request = |batch| check(Arc::clone(client), batch);
        pipeline.window(source, range, &mut progress, request, |tally| {
            days.entry(day).or_default().add(&tally)
        })?;
    }
    progress.finish();
    if let Some(oldest) = expired {
        println!(
            "not verified: the samples before {}, which are older than the retention",
            format_rfc3339(oldest)
        );
    }
    if days.is_empty() {
        return Err(if expired.is_some() { "nothing is left to verify" } else { NOTHING_SELECTED }.to_owned());
    }
    Ok(report(&days, live_since))
}

async fn check(client: Arc<Client>, batch: Vec<Series>) -> Result<Tally, String> {
    // From its first to its last sample: what live writes have added after the source's end is no difference.
    let span = |Series { range, data }: &Series| Series {
        range: data
            .stamps
            .first()
            .zip(data.stamps.last())
            .map_or(*range, |(first, last)| TimeRange::closed(*first, *last)),
        data: SeriesData { labels: data.labels.clone(), ..SeriesData::default() },
    };
    let stored = client.checksums(&batch.iter().map(span).collect::<Vec<_>>()).await?;
    let (mut tally, mut differing) = (Tally::default(), Vec::new());
    for (series, stored) in batch.into_iter().zip(stored) {
        let expected = Digest::of(&series.data, series.range);
        tally.source += expected;
        tally.server += stored;
        if stored == expected {
            tally.comparison.identical += expected.samples;
        } else {
            differing.push(series);
        }
    }
    if !differing.is_empty() {
        for (series, comparison) in differing.iter().zip(client.compare(&differing).await?) {
            let (missing_example, other_example) = (series.data.labels.clone(), series.data.labels.clone());
            tally.add(&Tally { comparison, missing_example, other_example, ..Tally::default() });
        }
    }
    Ok(tally)
}

fn report(days: &BTreeMap<i64, Tally>, live_since: Option<i64>) -> Verdict {
    println!("day (UTC)   source samples  source checksum   server samples  server checksum   result");
    let mut total = Tally::default();
    for (day, tally) in days {
        let result = match tally.verdict(live_since) {
            Verdict::Missing => "MISSING SAMPLES",
            Verdict::OtherSender => "OTHER SAMPLES",
            Verdict::Equal if tally.comparison.first_other.is_some() => "overlaps live writes",
            Verdict::Equal => "equal",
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
    explain(&total, live_since);
    total.verdict(live_since)
}

fn explain(total: &Tally, live_since: Option<i64>) {
    let Comparison { identical, conflicting, covered, missing, extra, first_missing, first_other } =
        total.comparison;
    println!("{identical} of {} samples are identical on the server.", total.source.samples);
    if let Some(first) = first_other.map(format_rfc3339) {
        println!(
            "From {first} on, the server has at least {extra} samples of these series that the source lacks, and {conflicting} with \
             another value. It kept them, and left out {covered} of the source's samples next to them. The first is of {}.",
            series_text(&total.other_example)
        );
    }
    match (total.verdict(live_since), first_missing.or(first_other).map(format_rfc3339)) {
        (Verdict::Missing, Some(first)) => println!(
            "FAILED: {missing} samples are missing, the first at {first} of {}. The same command sends them again.",
            series_text(&total.missing_example)
        ),
        (Verdict::OtherSender, Some(first)) => println!(
            "DIFFERENT: there are no gaps, and everything before is identical. If live writes began at that time, this is \
             expected: --live-since={first} accepts it. Otherwise another sender or import uses the same labels: see --label."
        ),
        (_, Some(_)) => {
            println!("Verified: there are no gaps, and everything before the live writes is identical.")
        }
        (_, None) => println!("Verified."),
    }
}
