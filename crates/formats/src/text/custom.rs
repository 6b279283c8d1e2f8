//! Converts classic histograms in the text formats to native histograms with custom buckets.
//!
//! The series of one histogram are consecutive. They are collected until a different series
//! appears, and are then converted. As upstream (`model/textparse/nhcbparse.go`), only series under
//! a matching `TYPE` line are converted, and a histogram whose buckets and count are inconsistent
//! is dropped.

use model::histogram::ResetHint;
use model::{Histogram, LabelsBuilder, METRIC_NAME, MetricKind};

use super::{Entry, ExemplarEntry, Parser, SeriesEntry, decode_series_labels};
use crate::DecodeError;
use crate::buckets::ClassicBuckets;
use crate::series_text::push_series_text;

/// An item returned by [`CustomBucketsParser`].
#[derive(Debug)]
pub enum ConvertedEntry<'a> {
    /// An entry of the exposition, passed through unchanged.
    Entry(Entry<'a>),
    /// A native histogram built from several classic series.
    Histogram {
        /// The histogram's metric name and labels, without `le`, in the syntax of the text format.
        series: String,
        /// The native histogram with custom buckets that the classic series were converted to.
        histogram: Histogram,
        /// The timestamp of the histogram's last series in milliseconds, if present.
        timestamp: Option<i64>,
        /// The exemplars of the histogram's buckets.
        exemplars: Vec<ExemplarEntry<'a>>,
    },
}

/// A parser that converts classic histograms to native histograms with custom buckets.
#[derive(Debug)]
pub struct CustomBucketsParser<'a> {
    parser: Parser<'a>,
    keep_classic: bool,
    /// The family name from the most recent `TYPE` line. `kind` is its type.
    family: String,
    kind: MetricKind,
    pending_histogram: Option<PendingHistogram<'a>>,
    /// An entry that was read but must wait until the preceding histogram has been returned.
    pending_entry: Option<Entry<'a>>,
    builder: LabelsBuilder,
}

/// The series of one classic histogram that have been read so far.
#[derive(Debug)]
struct PendingHistogram<'a> {
    series: String,
    classic: ClassicBuckets,
    timestamp: Option<i64>,
    exemplars: Vec<ExemplarEntry<'a>>,
}

/// The role of a series in a classic histogram.
enum ClassicSeriesRole {
    Bucket(f64),
    Count,
    Sum,
}

impl<'a> CustomBucketsParser<'a> {
    /// Creates a converter that reads entries from `parser`. With `keep_classic`, the classic
    /// histogram series are returned as well as the converted histograms.
    pub fn new(parser: Parser<'a>, keep_classic: bool) -> Self {
        Self {
            parser,
            keep_classic,
            family: String::new(),
            kind: MetricKind::Unknown,
            pending_histogram: None,
            pending_entry: None,
            builder: LabelsBuilder::new(),
        }
    }

    /// Returns the next entry or converted histogram, or `None` at the end. Fails if the underlying
    /// parser fails.
    #[allow(
        clippy::should_implement_trait,
        reason = "a fallible pull, not an iterator"
    )]
    pub fn next(&mut self) -> Result<Option<ConvertedEntry<'a>>, DecodeError> {
        loop {
            let entry = match self.pending_entry.take() {
                Some(entry) => entry,
                None => match self.parser.next()? {
                    Some(entry) => entry,
                    None => return Ok(self.finish_pending_histogram()),
                },
            };

            let part = match &entry {
                Entry::Series(series) => self.classify_histogram_series(series),
                _ => None,
            };
            let Some((key, part)) = part else {
                if let Some(converted) = self.finish_pending_histogram() {
                    self.pending_entry = Some(entry);
                    return Ok(Some(converted));
                }
                if let Entry::Type { family, kind } = entry {
                    self.family = family.to_unescaped().into_owned();
                    self.kind = kind;
                }
                return Ok(Some(ConvertedEntry::Entry(entry)));
            };

            if self
                .pending_histogram
                .as_ref()
                .is_some_and(|group| group.series != key)
                && let Some(converted) = self.finish_pending_histogram()
            {
                self.pending_entry = Some(entry);
                return Ok(Some(converted));
            }

            if let Entry::Series(series) = entry {
                self.add_to_pending_histogram(key, &part, &series);
            }
            if self.keep_classic {
                return Ok(Some(ConvertedEntry::Entry(entry)));
            }
        }
    }

    /// Converts the classic series collected so far to a native histogram. Returns `None` if there
    /// are none or they are inconsistent.
    fn finish_pending_histogram(&mut self) -> Option<ConvertedEntry<'a>> {
        let PendingHistogram {
            series,
            classic,
            timestamp,
            exemplars,
        } = self.pending_histogram.take()?;
        let mut histogram = classic.into_histogram()?;
        histogram.reset_hint = ResetHint::Unknown;
        Some(ConvertedEntry::Histogram {
            series,
            histogram,
            timestamp,
            exemplars,
        })
    }

    fn add_to_pending_histogram(
        &mut self,
        series: String,
        part: &ClassicSeriesRole,
        entry: &SeriesEntry<'a>,
    ) {
        let group = self
            .pending_histogram
            .get_or_insert_with(|| PendingHistogram {
                series,
                classic: ClassicBuckets::default(),
                timestamp: None,
                exemplars: Vec::new(),
            });
        group.timestamp = entry.timestamp;
        group.exemplars.extend(entry.exemplar);
        match part {
            ClassicSeriesRole::Bucket(boundary) => group.classic.add_bucket(*boundary, entry.value),
            ClassicSeriesRole::Count => group.classic.set_count(entry.value),
            ClassicSeriesRole::Sum => group.classic.set_sum(entry.value),
        }
    }

    /// Returns the series text of the histogram that `entry` belongs to, and the entry's role in
    /// it. Returns `None` if it belongs to no histogram.
    fn classify_histogram_series(
        &mut self,
        entry: &SeriesEntry<'_>,
    ) -> Option<(String, ClassicSeriesRole)> {
        if self.kind != MetricKind::Histogram {
            return None;
        }

        // Invalid series text is reported later, when the series is stored.
        decode_series_labels(entry.series, entry.kind, &mut self.builder).ok()?;
        let suffix = self
            .builder
            .get(METRIC_NAME)?
            .strip_prefix(self.family.as_str())?;
        let part = match suffix {
            "_count" => ClassicSeriesRole::Count,
            "_sum" => ClassicSeriesRole::Sum,
            "_bucket" => {
                let boundary = crate::parse_float(self.builder.get("le")?.as_bytes())?;
                ClassicSeriesRole::Bucket(if boundary.is_nan() {
                    return None;
                } else {
                    boundary
                })
            }
            _ => return None,
        };

        let mut key = String::new();
        let rest = self
            .builder
            .pairs()
            .filter(|(name, _)| ![METRIC_NAME, "le"].contains(name));
        let mut rest: Vec<(&str, &str)> = rest.collect();
        rest.sort_unstable();
        push_series_text(&mut key, &self.family, rest.into_iter());
        Some((key, part))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::TextFormat;

    fn assert_classic_histograms_convert_to(body: &str, keep_classic: bool, want: &[&str]) {
        let mut parser = CustomBucketsParser::new(
            Parser::new(body.as_bytes(), TextFormat::OpenMetrics),
            keep_classic,
        );
        let mut got = Vec::new();
        while let Some(converted) = parser.next().unwrap() {
            got.push(match converted {
                ConvertedEntry::Entry(Entry::Series(series)) => {
                    format!("{} {}", series.series, series.value)
                }
                ConvertedEntry::Entry(_) => continue,
                ConvertedEntry::Histogram {
                    series,
                    histogram,
                    timestamp,
                    exemplars,
                } => format!(
                    "{series} {}/{} {:?} {:?} {timestamp:?} +{}",
                    histogram.count,
                    histogram.sum,
                    histogram.custom_values.unwrap(),
                    histogram.positive_buckets,
                    exemplars.len()
                ),
            });
        }
        assert_eq!(got, want);
    }

    #[test]
    fn consecutive_classic_series_become_one_histogram() {
        let body = "# TYPE h histogram\n\
            h_bucket{le=\"1\",a=\"x\"} 2\nh_bucket{le=\"+Inf\",a=\"x\"} 5 # {id=\"1\"} 3\nh_sum{a=\"x\"} 7\nh_count{a=\"x\"} 5\n\
            h_bucket{a=\"y\",le=\"1\"} 0\nh_count{a=\"y\"} 1 10\n\
            # TYPE g gauge\ng 1\nh_bucket{le=\"1\"} 1\n# EOF\n";
        assert_classic_histograms_convert_to(
            body,
            false,
            &[
                "h{a=\"x\"} 5/7 [1.0] [2.0, 3.0] None +1",
                "h{a=\"y\"} 1/0 [1.0] [1.0] Some(10000) +0",
                "g 1",
                "h_bucket{le=\"1\"} 1",
            ],
        );

        assert_classic_histograms_convert_to(
            "# TYPE h histogram\nh_bucket{le=\"1\"} 2\nh_count 2\n# EOF\n",
            true,
            &[
                "h_bucket{le=\"1\"} 2",
                "h_count 2",
                "h 2/0 [1.0] [2.0] None +0",
            ],
        );

        // Two histograms whose count and buckets are inconsistent, followed by a valid one.
        assert_classic_histograms_convert_to(
            "# TYPE h histogram\nh_bucket{le=\"+Inf\"} 2\nh_count 3\nh_bucket{b=\"c\",le=\"1\"} 9\nh_count{b=\"c\"} 3\n\
             h_count{d=\"e\"} 3\n# EOF\n",
            false,
            &["h{d=\"e\"} 3/0 [] [3.0] None +0"],
        );
    }
}
