//! Encodes a batch as a record: its accepted samples, and staleness markers for series that a target no longer has.

use formats::remote_write::encode;
use model::seam::{RejectReason, WriteBatch, WriteReport};
use model::{Sample, stale_nan};

use crate::record::{Item, Writer};
use crate::table::Table;

/// Texts of rejections that a report has.
const MAX_REASONS: usize = 3;

/// What became of a batch.
#[derive(Debug, Default)]
pub(crate) struct AppendOutcome {
    /// For whoever gave it.
    pub(crate) report: WriteReport,
    /// Samples and histograms in the record, markers too.
    pub(crate) samples: u32,
    /// Bytes that say what numbers mean.
    pub(crate) defining: u64,
    /// The newest timestamp, ms.
    pub(crate) newest: i64,
}

/// Writes `batch` to a record of `segment`.
pub(crate) fn put(batch: &WriteBatch, table: &mut Table, segment: u64, writer: &mut Writer) -> AppendOutcome {
    let mut taken = AppendOutcome::default();
    // First, so that it is known when the first samples are sent.
    for metadata in &batch.metadata {
        writer.put(&Item::Metadata(metadata.clone()));
    }
    let mut tracked = Vec::with_capacity(if batch.scrape.is_some() { batch.series.len() } else { 0 });
    let mut untracked = Vec::new();
    // Of a scrape that found the series of the one before.
    let known = batch.scrape.map_or(Vec::new(), |mark| table.known(mark.target, batch));
    for (at, of) in batch.series.iter().enumerate() {
        let range = |range: &std::ops::Range<u32>| range.start as usize..range.end as usize;
        let (samples, histograms) = (range(&of.samples), range(&of.histograms));
        let exemplars = &batch.exemplars[range(&of.exemplars)];
        let count = (samples.len() + histograms.len()) as u32;
        if count == 0 && exemplars.is_empty() {
            continue;
        }
        let series = match known.get(at).map_or_else(|| table.number(batch, of), |known| Ok(*known)) {
            Ok(series) => series,
            Err(error) => {
                *taken.report.rejected.entry(RejectReason::InvalidLabels).or_default() +=
                    u64::from(count).max(1);
                if taken.report.first_reasons.len() < MAX_REASONS {
                    taken.report.first_reasons.push(error.to_string());
                }
                continue;
            }
        };
        define(series, table, segment, writer, &mut taken);
        for at in samples {
            let (sample, start) = (batch.samples[at], batch.starts.get(at).copied().unwrap_or(0));
            taken.newest = taken.newest.max(sample.timestamp);
            writer.put(&Item::Float { series, sample, start });
            taken.report.written.samples += 1;
        }
        for at in histograms {
            let (timestamp, histogram) = &batch.histograms[at];
            let start = batch.histogram_starts.get(at).copied().unwrap_or(0);
            taken.newest = taken.newest.max(*timestamp);
            let encoded = &encode::histogram(*timestamp, histogram);
            writer.put(&Item::Histogram { series, timestamp: *timestamp, start, encoded });
            taken.report.written.histograms += 1;
        }
        for exemplar in exemplars {
            writer.put(&Item::Exemplar { series, exemplar: exemplar.clone() });
            taken.report.written.exemplars += 1;
        }
        taken.samples += count;
        if batch.scrape.is_some() {
            if of.untracked { &mut untracked } else { &mut tracked }.push(series);
        }
    }
    if let Some(mark) = batch.scrape {
        let sample = Sample { timestamp: mark.timestamp, value: stale_nan() };
        let list = (tracked.len() == batch.series.len()).then(|| batch.met_series());
        for series in table.scraped(mark, tracked, list) {
            define(series, table, segment, writer, &mut taken);
            writer.put(&Item::Float { series, sample, start: 0 });
            taken.samples += 1;
        }
        table.noted(mark.target, segment);
        writer.put(&Item::Scrape { target: mark.target, timestamp: mark.timestamp, untracked });
    }
    taken
}

/// Says what the number of a series means, where the segment does not yet.
fn define(number: u32, table: &mut Table, segment: u64, writer: &mut Writer, taken: &mut AppendOutcome) {
    if let Some(labels) = table.define(number, segment) {
        let before = writer.out.len();
        writer.put(&Item::Series { number, labels: labels.as_bytes() });
        taken.defining += (writer.out.len() - before) as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use model::seam::ScrapeMark;
    use model::{Labels, TenantId};

    use super::*;

    /// A scrape whose list of series is recognised gives the record that it gives otherwise.
    #[test]
    fn records_do_not_depend_on_what_is_recognised() {
        let names: [&[&str]; 4] = [&["a", "b", "c"], &["b", "a"], &["a", "a"], &[]];
        let sample = Sample { timestamp: 0, value: 1.5 };
        let lists = names.map(|names| {
            let mut list = WriteBatch::new(TenantId::anonymous());
            for name in names {
                list.push(&Labels::from_pairs([("__name__", name)]).unwrap(), [sample], []);
            }
            list
        });
        let mut random = 1_u64;
        let mut below = |limit: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (random >> 33) % limit
        };
        let mut tables = [Table::new(HashMap::new()), Table::new(HashMap::new())];
        let (mut segment, mut recognised) = (1, 0);
        for timestamp in 1..2_000 {
            if below(8) == 0 {
                segment += 1;
                tables.iter_mut().for_each(|table| table.clean(segment - 1, timestamp));
            }
            // Mostly the first list.
            let mut shared = lists[below(8).saturating_sub(4) as usize].clone();
            let mark = ScrapeMark { target: below(2), timestamp };
            shared.scrape = Some(mark);
            let own = WriteBatch {
                buffer: shared.buffer.to_vec().into(),
                series: shared.series.to_vec().into(),
                ..shared.clone()
            };
            recognised += usize::from(!tables[0].known(mark.target, &shared).is_empty());
            assert!(tables[1].known(mark.target, &own).is_empty());
            let [a, b] = [(&shared, 0), (&own, 1)].map(|(batch, table)| {
                let mut writer = Writer::default();
                let taken = put(batch, &mut tables[table], segment, &mut writer);
                (writer.out, taken.samples, taken.report.written)
            });
            assert_eq!(a, b);
        }
        assert!(recognised > 500, "{recognised}");
    }
}
