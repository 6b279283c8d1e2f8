//! The verification pass of an import: reads the source again, and compares its sample counts and
//! checksums with the server's.
//!
//! Checksums are compared for each series and window, and reported for each day. Where they differ,
//! the samples are sent along for the server to compare, which distinguishes missing samples from
//! those of another sender.

use std::collections::BTreeMap;
use std::sync::Arc;

use formats::import::{Comparison, Digest, Series};
use model::seam::SeriesData;
use model::time::format_rfc3339;
use model::{Labels, TimeRange};
use promql::quote::escape_for_terminal;
use serde::{Deserialize, Serialize};

use super::batches::BatchPipeline;
use super::client::Client;
use super::merge::MergeReport;
use super::progress::Progress;
use super::selection::format_series;
use super::source::{DAY_MS, NOTHING_SELECTED, Source};

/// The result of an import, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    /// The server has every sample of the imported data, except that from `--live-since` on it may
    /// have another sender's samples instead.
    Equal,
    /// The server has every imported sample, but the import left out some selected samples.
    Incomplete,
    /// Before `--live-since`, the server has samples that differ from those of the imported data.
    OtherSender,
    Missing,
}

/// The information that the result of an import's verification depends on, apart from the
/// comparison of samples.
pub(super) struct VerificationScope {
    pub(super) live_since: Option<i64>,
    /// Messages about samples that were selected for the import, but that it leaves out.
    pub(super) omissions: Vec<String>,
    /// The command-line flags in use that restrict which of the input data is imported, such as
    /// `--match`.
    pub(super) selecting_flags: Vec<&'static str>,
}

/// The result of verifying the imported samples of a batch, a day or all days.
#[derive(Debug, Default)]
struct VerificationTotals {
    source: Digest,
    server: Digest,
    comparison: Comparison,
    /// The labels of two example series: the one with the first sample that the server lacks
    /// (`comparison.first_missing`), and the one with the first sample that another sender wrote
    /// (`comparison.first_other`).
    missing_example: Labels,
    other_example: Labels,
    witness: Option<Witness>,
}

/// One series of a day, and the checksum that the server had for it.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Witness {
    labels: Vec<(String, String)>,
    after: i64,
    until: i64,
    checksum: u64,
}

/// A day that the server has exactly as the source does.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FinishedDay {
    samples: u64,
    checksum: u64,
    merge_report: MergeReport,
    witness: Option<Witness>,
}

impl FinishedDay {
    /// Compares one series with the server, whose data may have been deleted or replaced since.
    pub(super) async fn is_still_stored(&self, client: &Client) -> Result<bool, String> {
        let Some(Witness {
            labels,
            after,
            until,
            checksum,
        }) = self.witness.clone()
        else {
            return Ok(true);
        };
        let data = SeriesData {
            labels: Labels::from_pairs(labels).map_err(|error| error.to_string())?,
            ..SeriesData::default()
        };
        let range = TimeRange { after, until };
        let stored = client.fetch_checksums(&[Series { range, data }]).await?;
        Ok(stored.first().is_some_and(|it| it.checksum == checksum))
    }
}

/// What a later run has to do for a day that was verified.
pub(super) enum DayOutcome {
    Finished(FinishedDay),
    /// The server has kept another sender's samples, which `--live-since` may accept.
    VerifyAgain,
    /// Samples are missing, or were beyond the retention.
    SendAgain,
}

impl VerificationTotals {
    fn add_verification_totals(&mut self, other: &Self) {
        let before = self.comparison;
        self.source += other.source;
        self.server += other.server;
        self.comparison += other.comparison;
        self.witness = self.witness.take().or_else(|| other.witness.clone());
        if self.comparison.first_missing != before.first_missing {
            self.missing_example = other.missing_example.clone();
        }
        if self.comparison.first_other != before.first_other {
            self.other_example = other.other_example.clone();
        }
    }

    fn determine_verification_verdict(&self, live_since: Option<i64>) -> Verdict {
        match self.comparison.first_other {
            _ if self.comparison.missing > 0 => Verdict::Missing,
            Some(first) if live_since.is_none_or(|since| first < since) => Verdict::OtherSender,
            _ => Verdict::Equal,
        }
    }
}

#[derive(Debug, Default)]
struct VerifiedDay {
    totals: VerificationTotals,
    expired: u64,
    merge_report: MergeReport,
}

/// What an import has verified so far.
#[derive(Debug, Default)]
pub(super) struct Verified {
    days: BTreeMap<i64, VerifiedDay>,
    /// How many of them an earlier run has verified.
    earlier_days: usize,
}

impl Verified {
    pub(super) fn verify_window(
        &mut self,
        (source, range): (&mut dyn Source, TimeRange),
        (pipeline, client): (&BatchPipeline<'_>, &Arc<Client>),
        progress: &mut Progress,
    ) -> Result<(), String> {
        // Fetch the server's retention cutoff again for each time window, because retention keeps
        // deleting samples during a long import.
        let retention = pipeline.runtime.block_on(client.fetch_limits())?.retention;
        let day = self.days.entry(range.until.div_euclid(DAY_MS)).or_default();
        let request = |batch| verify_imported_series_batch(Arc::clone(client), batch);
        let on_result = |tally| day.totals.add_verification_totals(&tally);

        // Only this pass counts the merged samples, because the one that sends sees the same ones.
        source.replace_merge_report(std::mem::take(&mut day.merge_report));
        day.expired += pipeline
            .send_time_window_in_batches(source, range, &retention, progress, request, on_result)?;
        day.merge_report = source.replace_merge_report(MergeReport::default());
        Ok(())
    }

    /// Returns `None` if no window of `day` was verified.
    pub(super) fn outcome_of_day(&self, day: i64) -> Option<DayOutcome> {
        let VerifiedDay {
            totals,
            expired,
            merge_report,
        } = self.days.get(&day)?;
        Some(if totals.comparison.missing > 0 || *expired > 0 {
            DayOutcome::SendAgain
        } else if totals.source != totals.server {
            DayOutcome::VerifyAgain
        } else {
            DayOutcome::Finished(FinishedDay {
                samples: totals.source.samples,
                checksum: totals.source.checksum,
                merge_report: merge_report.clone(),
                witness: totals.witness.clone(),
            })
        })
    }

    pub(super) fn add_finished_day(&mut self, day: i64, finished: &FinishedDay) {
        let FinishedDay {
            samples, checksum, ..
        } = *finished;
        let verified = self.days.entry(day).or_default();
        verified.totals.source = Digest { samples, checksum };
        verified.totals.server = verified.totals.source;
        verified.totals.comparison.identical = samples;
        verified.merge_report = finished.merge_report.clone();
        self.earlier_days += 1;
    }

    pub(super) fn print_verdict(self, mut scope: VerificationScope) -> Result<Verdict, String> {
        let (mut days, mut expired, mut merge_report) =
            (BTreeMap::new(), 0, MergeReport::default());
        for (day, verified) in self.days {
            expired += verified.expired;
            merge_report.add(verified.merge_report);
            if verified.totals.source.samples > 0 {
                days.insert(day, verified.totals);
            }
        }
        if days.is_empty() && expired == 0 && scope.omissions.is_empty() {
            return Err(NOTHING_SELECTED.to_owned());
        }
        let total = print_daily_verification_results(&days, scope.live_since);
        if self.earlier_days > 0 {
            println!(
                "{} of these days are shown as an earlier run has verified them; --verify-only compares them again.",
                self.earlier_days
            );
        }
        if merge_report.deduplicated > 0 {
            println!(
                "{} samples were left out in favour of another replica's.",
                merge_report.deduplicated
            );
        }
        (scope.omissions).extend(merge_report.into_omission_messages());
        if expired > 0 {
            (scope.omissions).push(format!(
                "{expired} samples are older than the server's retention"
            ));
        }
        Ok(print_import_verification_verdict(&total, &scope))
    }
}

async fn verify_imported_series_batch(
    client: Arc<Client>,
    batch: Vec<Series>,
) -> Result<VerificationTotals, String> {
    // Compare each series only from its first to its last imported sample, so that later live
    // writes do not count as a difference.
    let without_samples = |Series { range, data }: &Series| Series {
        range: data
            .timestamps
            .first()
            .zip(data.timestamps.last())
            .map_or(*range, |(first, last)| {
                TimeRange::from_inclusive_bounds(*first, *last)
            }),
        data: SeriesData {
            labels: data.labels.clone(),
            ..SeriesData::default()
        },
    };
    let stored = client
        .fetch_checksums(&batch.iter().map(without_samples).collect::<Vec<_>>())
        .await?;

    let mut tally = VerificationTotals::default();
    let mut differing = Vec::new();
    for (series, stored) in batch.into_iter().zip(stored) {
        let expected = Digest::from_samples(&series.data, series.range);
        tally.source += expected;
        tally.server += stored;
        tally.witness.get_or_insert_with(|| {
            let labels = series.data.labels.iter();
            let TimeRange { after, until } = without_samples(&series).range;
            Witness {
                labels: labels
                    .map(|(name, value)| (name.to_owned(), value.to_owned()))
                    .collect(),
                after,
                until,
                checksum: stored.checksum,
            }
        });
        if stored == expected {
            tally.comparison.identical += expected.samples;
        } else {
            differing.push(series);
        }
    }

    if !differing.is_empty() {
        for (series, comparison) in differing
            .iter()
            .zip(client.compare_with_stored_series(&differing).await?)
        {
            let missing_example = series.data.labels.clone();
            let other_example = series.data.labels.clone();
            tally.add_verification_totals(&VerificationTotals {
                comparison,
                missing_example,
                other_example,
                ..VerificationTotals::default()
            });
        }
    }
    Ok(tally)
}

/// Prints the verification result of each day on one line, and returns the totals over all days.
fn print_daily_verification_results(
    days: &BTreeMap<i64, VerificationTotals>,
    live_since: Option<i64>,
) -> VerificationTotals {
    println!(
        "day (UTC)   source samples  source checksum   server samples  server checksum   result"
    );
    let mut total = VerificationTotals::default();
    for (day, tally) in days {
        let result = match tally.determine_verification_verdict(live_since) {
            Verdict::Missing => "MISSING SAMPLES",
            Verdict::OtherSender => "OTHER SAMPLES",
            _ if tally.comparison.first_other.is_some() => "overlaps live writes",
            _ => "equal",
        };
        let VerificationTotals { source, server, .. } = tally;
        let date = format_rfc3339(day * DAY_MS);
        println!(
            "{}  {:>14}  {:016x}  {:>14}  {:016x}  {result}",
            date.split('T').next().unwrap_or_default(),
            source.samples,
            source.checksum,
            server.samples,
            server.checksum
        );
        total.add_verification_totals(tally);
    }
    total
}

fn print_import_verification_verdict(
    total: &VerificationTotals,
    scope: &VerificationScope,
) -> Verdict {
    let Comparison {
        identical,
        conflicting,
        covered,
        missing,
        extra,
        first_missing,
        first_other,
    } = total.comparison;
    println!(
        "{identical} of {} samples are identical on the server.",
        total.source.samples
    );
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

    let verdict = match total.determine_verification_verdict(scope.live_since) {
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
             expected: --live-since={first} accepts it. Otherwise another sender or import uses the same labels: see --label. \
             After a block was repaired, they can also be the samples of the replica that an earlier run has taken instead."
        ),
        (Verdict::Incomplete, _) => {
            println!(
                "INCOMPLETE: the source has samples that the server lacks. Keep it if you need them."
            )
        }
        (_, Some(_)) => {
            println!(
                "Verified: there are no gaps, and everything before the live writes is identical."
            )
        }
        (_, None) => println!("Verified."),
    }
    if verdict == Verdict::Equal && !scope.selecting_flags.is_empty() {
        println!(
            "That covers only the samples selected by {}.",
            scope.selecting_flags.join(", ")
        );
    }
    verdict
}
