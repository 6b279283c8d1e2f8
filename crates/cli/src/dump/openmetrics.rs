//! Writes samples as OpenMetrics text that promtool reads back exactly, and counts the samples that
//! cannot be written exactly.
//!
//! The dump has no `TYPE` lines, because they would make promtool rewrite the values of the labels
//! `le` and `quantile`.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::Arc;

use formats::text::write::TextWriter;
use formats::{NORMAL_NAN, format_float};
use model::{Histogram, Labels, METRIC_NAME, Sample, is_stale};

/// The maximum number of metric names that are reported for each kind of sample that an OpenMetrics
/// dump omits or alters.
const MAX_LISTED_METRICS: usize = 10;

/// The number and the metric names of the samples that the dump omits or alters for one reason.
#[derive(Default)]
struct LostSamples {
    samples: u64,
    metrics: BTreeSet<String>,
}

impl LostSamples {
    fn record_lost_sample(&mut self, metric: &str) {
        self.samples += 1;
        if !self.metrics.contains(metric) {
            self.metrics.insert(metric.to_owned());
        }
    }

    fn format_report_line(&self, description: &str) -> Option<String> {
        let mut names: Vec<&str> = self
            .metrics
            .iter()
            .take(MAX_LISTED_METRICS)
            .map(String::as_str)
            .collect();
        let more = format!(
            "and {} more",
            self.metrics.len().saturating_sub(MAX_LISTED_METRICS)
        );
        if self.metrics.len() > MAX_LISTED_METRICS {
            names.push(&more);
        }
        (self.samples > 0)
            .then(|| format!("{description}: {} ({})", self.samples, names.join(", ")))
    }
}

/// Writes one dump, and counts the samples that it omits or alters.
pub(super) struct DumpWriter<W> {
    out: W,
    samples: u64,
    stale_markers: LostSamples,
    histograms: LostSamples,
    before_epoch: LostSamples,
    nan_payloads: LostSamples,
}

impl<W: Write> DumpWriter<W> {
    pub(super) fn new(out: W) -> Self {
        let [stale_markers, histograms, before_epoch, nan_payloads] = Default::default();
        Self {
            out,
            samples: 0,
            stale_markers,
            histograms,
            before_epoch,
            nan_payloads,
        }
    }

    /// Returns the number of samples written to the dump so far, excluding omitted ones.
    pub(super) fn samples_written(&self) -> u64 {
        self.samples
    }

    /// Writes samples of a series, which must be newer than those written for it before.
    pub(super) fn write_series(
        &mut self,
        labels: &Labels,
        samples: &[Sample],
        histograms: &[(i64, Arc<Histogram>)],
    ) -> io::Result<()> {
        let name = labels.metric_name();
        for (_, histogram) in histograms {
            if histogram.is_stale() {
                &mut self.stale_markers
            } else {
                &mut self.histograms
            }
            .record_lost_sample(name);
        }

        // OpenMetrics and the Prometheus text format use the same syntax for a metric name and its
        // labels, so take that text from a line in the Prometheus format.
        let mut line = TextWriter::new();
        line.write_sample(
            name,
            labels.iter().filter(|(label, _)| *label != METRIC_NAME),
            0.0,
            None,
        );
        let line = line.into_text();
        let series = line.rsplit_once(' ').map_or(&*line, |(series, _)| series);

        for &Sample { timestamp, value } in samples {
            if is_stale(value) {
                self.stale_markers.record_lost_sample(name);
            } else if timestamp < 0 {
                self.before_epoch.record_lost_sample(name);
            } else {
                if value.is_nan() && value.to_bits() != NORMAL_NAN.to_bits() {
                    self.nan_payloads.record_lost_sample(name);
                }
                let seconds = timestamp / 1000;
                let ms = timestamp % 1000;
                let extra_digit = extra_digit_to_prevent_timestamp_truncation(timestamp);
                writeln!(
                    self.out,
                    "{series} {} {seconds}.{ms:03}{extra_digit}",
                    format_float(value)
                )?;
                self.samples += 1;
            }
        }
        Ok(())
    }

    /// Writes the closing `# EOF` line, without which promtool rejects the dump. Returns the lines
    /// of the report on written and lost samples.
    pub(super) fn finish_dump(mut self) -> io::Result<Vec<String>> {
        self.out.write_all(b"# EOF\n")?;
        self.out.flush()?;
        let lines = [
            Some(format!(
                "wrote {} samples; a dump has no exemplars, metadata or start timestamps",
                self.samples
            )),
            self.stale_markers
                .format_report_line("omitted staleness markers, which OpenMetrics cannot carry"),
            self.histograms.format_report_line(
                "omitted native histogram samples, which OpenMetrics cannot carry",
            ),
            self.before_epoch
                .format_report_line("omitted samples before 1970, which promtool would drop"),
            self.nan_payloads
                .format_report_line("NaN values written without their payload bits"),
        ];
        Ok(lines.into_iter().flatten().collect())
    }
}

/// Returns an extra digit to append to a timestamp in seconds, if one is needed. promtool
/// multiplies by 1000 and truncates, so it would read 1.001 as 1000 ms.
fn extra_digit_to_prevent_timestamp_truncation(timestamp: i64) -> &'static str {
    if (timestamp as f64 / 1000.0 * 1000.0) as i64 == timestamp {
        ""
    } else {
        "1"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dumped_timestamps_parse_back_exactly_whether_truncated_or_rounded() {
        for base in [0, 1_080_000_000_000, 1_790_000_000_000, 2_150_000_000_000] {
            for timestamp in base..base + 3000 {
                let text = format!(
                    "{}.{:03}{}",
                    timestamp / 1000,
                    timestamp % 1000,
                    extra_digit_to_prevent_timestamp_truncation(timestamp)
                );
                let read = text.parse::<f64>().unwrap() * 1000.0;
                assert_eq!(
                    (read as i64, read.round() as i64),
                    (timestamp, timestamp),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn loss_report_lists_only_the_first_metrics() {
        let mut loss = LostSamples::default();
        assert_eq!(loss.format_report_line("lost"), None);
        ('a'..='l')
            .chain(['a'])
            .for_each(|name| loss.record_lost_sample(&name.to_string()));
        assert_eq!(
            loss.format_report_line("lost").unwrap(),
            "lost: 13 (a, b, c, d, e, f, g, h, i, j, and 2 more)"
        );
    }
}
