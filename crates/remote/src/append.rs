//! Encodes a write batch as a record of the remote write queue: its accepted samples, and staleness
//! markers for series that a scrape target no longer has.

use formats::remote_write::encode;
use model::histogram::find_histogram_validation_error;
use model::seam::{Counts, RejectReason, WriteBatch, WriteReport};
use model::{Labels, Sample, stale_nan};

use crate::record::{Item, Writer};
use crate::series_table::{SeriesTable, UNTRACKED};

/// The maximum number of rejection messages in a `WriteReport`.
const MAX_REJECTION_REASONS: usize = 3;

/// The result of encoding one write batch as a queue record.
#[derive(Debug, Default)]
pub(crate) struct AppendOutcome {
    /// The counts of written and rejected samples, returned to the sender of the batch.
    pub(crate) report: WriteReport,
    /// The number of samples and histograms in the record, including staleness markers.
    pub(crate) samples: u32,
    /// The number of bytes in the queue record that hold the labels of series rather than samples.
    pub(crate) definition_bytes: u64,
    /// The newest timestamp in the batch, in milliseconds.
    pub(crate) max_timestamp: i64,
}

/// Encodes `batch` into `writer` as one record of the remote write queue, for the segment file with
/// the number `segment`.
pub(crate) fn encode_batch_for_remote_write_queue(
    batch: &WriteBatch,
    table: &mut SeriesTable,
    segment: u64,
    writer: &mut Writer,
) -> AppendOutcome {
    let mut outcome = AppendOutcome::default();

    // Metadata is written before the samples, so that it is available when the first samples are
    // sent.
    for metadata in &batch.metadata {
        writer.write_item(&Item::Metadata(metadata.clone()));
    }

    let mut tracked = vec![UNTRACKED; batch.scrape.map_or(0, |_| batch.series.len())];
    let mut untracked = Vec::new();
    // If a scrape has the same series as the target's previous scrape, reuse the numbers that
    // identify them in the remote write queue, without hashing their labels.
    let cached_numbers = batch.scrape.map_or(Vec::new(), |mark| {
        table.series_numbers_if_same_as_last_scrape(mark.target, batch)
    });
    for (index, batch_series) in batch.series.iter().enumerate() {
        let range = |range: &std::ops::Range<u32>| range.start as usize..range.end as usize;
        let samples = range(&batch_series.samples);
        let histograms = range(&batch_series.histograms);
        let exemplars = &batch.exemplars[range(&batch_series.exemplars)];
        let mut count = (samples.len() + histograms.len()) as u32;
        if count == 0 && exemplars.is_empty() {
            continue;
        }

        let cached = cached_numbers
            .get(index)
            .filter(|number| **number != UNTRACKED);
        let series = match cached.map_or_else(
            || table.get_or_assign_series_number(batch, batch_series),
            |number| Ok(Some(*number)),
        ) {
            Ok(Some(series)) => series,
            Ok(None) => {
                outcome.report.written += Counts {
                    samples: samples.len() as u64,
                    histograms: histograms.len() as u64,
                    exemplars: exemplars.len() as u64,
                };
                continue;
            }
            Err(error) => {
                let count = u64::from(count).max(1);
                outcome.reject(RejectReason::InvalidLabels, count, error.to_string());
                continue;
            }
        };

        if table.mark_series_defined_in_segment(series, segment) {
            outcome.write_definition(series, &table.labels_of(batch, batch_series), writer);
        }
        for index in samples {
            let sample = batch.samples[index];
            let start = batch.starts.get(index).copied().unwrap_or(0);
            outcome.max_timestamp = outcome.max_timestamp.max(sample.timestamp);
            writer.write_item(&Item::Float {
                series,
                sample,
                start,
            });
            outcome.report.written.samples += 1;
        }
        for index in histograms {
            let (timestamp, histogram) = &batch.histograms[index];
            // An agent has no storage that would have rejected it.
            if let Some(problem) = find_histogram_validation_error(histogram) {
                let name = table.labels_of(batch, batch_series);
                let message = format!(
                    "histogram at {timestamp} of {} {problem}",
                    name.metric_name()
                );
                outcome.reject(RejectReason::InvalidHistogram, 1, message);
                count -= 1;
                continue;
            }
            let start = batch.histogram_starts.get(index).copied().unwrap_or(0);
            outcome.max_timestamp = outcome.max_timestamp.max(*timestamp);
            let encoded = &encode::encode_histogram(*timestamp, histogram);
            writer.write_item(&Item::Histogram {
                series,
                timestamp: *timestamp,
                start,
                encoded,
            });
            outcome.report.written.histograms += 1;
        }
        for exemplar in exemplars {
            writer.write_item(&Item::Exemplar {
                series,
                exemplar: exemplar.clone(),
            });
            outcome.report.written.exemplars += 1;
        }

        outcome.samples += count;
        match tracked.get_mut(index) {
            Some(_) if batch_series.untracked => untracked.push(series),
            Some(number) => *number = series,
            None => {}
        }
    }

    if let Some(mark) = batch.scrape {
        let sample = Sample {
            timestamp: mark.timestamp,
            value: stale_nan(),
        };
        for (series, labels) in table.record_scrape(mark, tracked, batch) {
            if table.mark_series_defined_in_segment(series, segment) {
                outcome.write_definition(series, &labels, writer);
            }
            writer.write_item(&Item::Float {
                series,
                sample,
                start: 0,
            });
            outcome.samples += 1;
        }
        table.set_queue_segment_of_last_scrape(mark.target, segment);
        writer.write_item(&Item::Scrape {
            target: mark.target,
            timestamp: mark.timestamp,
            untracked,
        });
    }
    outcome
}

impl AppendOutcome {
    fn write_definition(&mut self, number: u32, labels: &Labels, writer: &mut Writer) {
        let len_before = writer.out.len();
        writer.write_item(&Item::Series {
            number,
            labels: labels.as_bytes(),
        });
        self.definition_bytes += (writer.out.len() - len_before) as u64;
    }

    fn reject(&mut self, reason: RejectReason, count: u64, message: String) {
        *self.report.rejected.entry(reason).or_default() += count;
        if self.report.first_reasons.len() < MAX_REJECTION_REASONS {
            self.report.first_reasons.push(message);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use model::seam::ScrapeMark;
    use model::{Labels, TenantId};
    use testkit::Random;

    use super::*;

    /// A scrape must be encoded as the same queue record whether or not its list of series is
    /// cached.
    #[test]
    fn remote_write_queue_records_are_identical_with_and_without_the_series_list_cache() {
        let names: [&[&str]; 4] = [&["a", "b", "c"], &["b", "a"], &["a", "a"], &[]];
        let sample = Sample {
            timestamp: 0,
            value: 1.5,
        };
        let lists = names.map(|names| {
            let mut list = WriteBatch::new(TenantId::anonymous());
            for name in names {
                list.push(
                    &Labels::from_pairs([("__name__", name)]).unwrap(),
                    [sample],
                    [],
                );
            }
            list
        });

        let mut random = Random::new(1);

        let mut tables = [
            SeriesTable::new(HashMap::new()),
            SeriesTable::new(HashMap::new()),
        ];
        let mut segment = 1;
        let mut cache_hits = 0;
        for timestamp in 1..2_000 {
            if random.below_u64(8) == 0 {
                segment += 1;
                tables.iter_mut().for_each(|table| {
                    table.remove_unused_series_and_targets(segment - 1, timestamp)
                });
            }

            // Pick the first series list most of the time, so that the cache gets hits.
            let mut shared = lists[random.below_u64(8).saturating_sub(4) as usize].clone();
            let mark = ScrapeMark {
                target: random.below_u64(2),
                timestamp,
            };
            shared.scrape = Some(mark);
            let unshared = WriteBatch {
                buffer: shared.buffer.to_vec().into(),
                series: shared.series.to_vec().into(),
                ..shared.clone()
            };

            cache_hits += usize::from(
                !tables[0]
                    .series_numbers_if_same_as_last_scrape(mark.target, &shared)
                    .is_empty(),
            );
            assert!(
                tables[1]
                    .series_numbers_if_same_as_last_scrape(mark.target, &unshared)
                    .is_empty()
            );
            let [cached_record, uncached_record] =
                [(&shared, 0), (&unshared, 1)].map(|(batch, table)| {
                    let mut writer = Writer::default();
                    let outcome = encode_batch_for_remote_write_queue(
                        batch,
                        &mut tables[table],
                        segment,
                        &mut writer,
                    );
                    (writer.out, outcome.samples, outcome.report.written)
                });
            assert_eq!(cached_record, uncached_record);
        }
        assert!(cache_hits > 500, "{cache_hits}");
    }
}
