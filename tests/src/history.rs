//! The history of clients' writes and reads, and the check of the reads against the writes.
//!
//! A round is one write request of a writer, with one sample for each of its series. A
//! [`WriterLog`] records when each round was first sent and when, if ever, it was acknowledged; a
//! [`Read`] records the time, node and result of a query. The check is set arithmetic over both,
//! linear in their size:
//!
//! | rule | invariant | when it is broken |
//! |---|---|---|
//! | acknowledged before the read began ⊆ read | I1, I5 | [`Violation::Lost`], [`Violation::Stale`] |
//! | read ⊆ sent before the read ended, each with its own value | I3 | [`Violation::Phantom`] |
//! | each (series, timestamp) once | I2 | [`Violation::Duplicate`] |
//! | a sample that a reader saw once stays visible to it | I6 | [`Violation::Shrunk`] |
//! | counts and sums lie between those of the two sets, and never fall | I1 to I6 by the aggregating path, I9 | [`Violation::Sums`] |
//! | a valid request is not rejected permanently | I4 | [`Violation::Rejected`] |
//!
//! If the outcome of a round is unknown (5xx, broken connection, timeout), each of its samples may
//! be present or absent independently.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::native;

/// The maximum number of series of a writer. Each takes one bit of a `u128`.
pub const MAX_SERIES: u64 = 128;
/// The maximum number of write requests of a writer: an hour of samples, 1 s apart.
pub const MAX_ROUNDS: u64 = 3_600;

/// The parameters of a writer, which determine every sample that it can send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriterSpec {
    /// The writer's id, which is part of its labels and values.
    pub id: u64,
    /// The number of series that the writer sends, at most [`MAX_SERIES`].
    pub series: u64,
    /// The timestamp of the samples in the writer's first request, in Unix milliseconds.
    pub start_ms: i64,
    /// Whether some series carry native histograms ([`native::is_histogram_series`]).
    pub histograms: bool,
}

impl WriterSpec {
    /// Returns whether the writer's series with this number carries native histograms.
    pub fn is_histogram_series(&self, series: u64) -> bool {
        self.histograms && native::is_histogram_series(series)
    }

    /// Returns the number of series that carry histograms.
    pub fn histogram_series_count(&self) -> u64 {
        (0..self.series)
            .filter(|series| self.is_histogram_series(*series))
            .count() as u64
    }

    /// Returns the value of a sample, or the sum of its histogram. It is unique among the samples
    /// of all writers.
    pub fn sample_value(&self, round: u64, series: u64) -> f64 {
        (self.id << 32 | (round * 1000 + series)) as f64
    }

    /// Returns the timestamp of the samples in write request number `round`, in milliseconds.
    pub fn round_timestamp_ms(&self, round: u64) -> i64 {
        self.start_ms + round as i64 * 1000
    }

    /// Returns a bit mask with one bit set for each of the writer's series.
    fn all_series_mask(&self) -> u128 {
        u128::MAX >> (128 - self.series.min(MAX_SERIES))
    }

    /// Returns the sum of all sample values in write request number `round`.
    pub(crate) fn sum_of_round_values(&self, round: u64) -> f64 {
        (0..self.series)
            .map(|series| self.sample_value(round, series))
            .sum()
    }
}

/// One write request of a writer, with one sample for each series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Round {
    /// The time at which the write request was first sent.
    pub invoked: Duration,
    /// The time at which the write request was acknowledged, if ever.
    pub acked: Option<Duration>,
    /// The number of times the write request was sent.
    pub attempts: u32,
}

/// The history of one test writer: its write requests and their outcomes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriterLog {
    /// The parameters that determine the writer's samples.
    pub spec: WriterSpec,
    /// The write requests that the writer has sent, in order.
    pub rounds: Vec<Round>,
    /// The responses that rejected a write request permanently (4xx).
    pub rejections: Vec<String>,
}

/// The data that a query for one writer's samples returned.
#[derive(Clone, Debug, PartialEq)]
pub enum ReadResult {
    /// For each write request of the writer, a bit mask of the series whose sample the query
    /// returned.
    Samples(Vec<u128>),
    /// The count and the sum of a writer's samples.
    Sums {
        /// The number of the writer's samples that the query counted.
        count: f64,
        /// The sum of the values of the writer's samples.
        sum: f64,
    },
}

/// A successful query for one writer's samples, with its timing and result.
#[derive(Clone, Debug)]
pub struct Read {
    /// The number that identifies the reader that sent the query.
    pub reader: usize,
    /// The index of the queried node.
    pub node: usize,
    /// The id of the writer whose samples were queried.
    pub writer: u64,
    /// When the query was sent.
    pub invoked: Duration,
    /// The time at which the query's response arrived.
    pub completed: Duration,
    /// The data that the query returned.
    pub result: ReadResult,
    /// The consistency violations that are evident from this query result alone, without the write
    /// history.
    pub violations: Vec<Violation>,
}

/// A violation of a consistency invariant.
#[derive(Clone, Debug, PartialEq)]
pub enum Violation {
    /// An acknowledged sample is missing from a read and from all later reads.
    Lost {
        /// The writer id, write request number and series number of the lost sample.
        sample: (u64, u64, u64),
        /// The reader, node and time of the read that missed the sample.
        read: String,
    },
    /// A sample is missing from a read that began after its acknowledgement, but appears in a later
    /// read.
    Stale {
        /// The writer id, write request number and series number of the missing sample.
        sample: (u64, u64, u64),
        /// The reader, node and time of the read that missed the sample.
        read: String,
    },
    /// A sample that a reader saw in an earlier read is missing from a later one.
    Shrunk {
        /// The writer id, write request number and series number of the vanished sample.
        sample: (u64, u64, u64),
        /// The reader, node and time of the read that missed the sample.
        read: String,
    },
    /// A series has two samples at one timestamp.
    Duplicate {
        /// The writer id and series number of the series with the duplicate sample.
        series: (u64, u64),
        /// The timestamp that the two samples share, in milliseconds.
        timestamp: i64,
    },
    /// A read returned a sample that had not been sent.
    Phantom {
        /// The writer id and series number of the sample that was never sent.
        series: (u64, u64),
        /// The timestamp of the sample that was never sent, in milliseconds.
        timestamp: i64,
        /// The value of the sample, or the sum of its histogram.
        value: f64,
    },
    /// A count or sum is outside the bounds set by the acknowledged and the sent samples, or has
    /// decreased.
    Sums {
        /// The id of the writer whose samples were counted and summed.
        writer: u64,
        /// A description of the mismatch and of the read.
        details: String,
    },
    /// A valid request was rejected permanently.
    Rejected {
        /// The id of the writer whose request was rejected.
        writer: u64,
        /// The response that rejected the request.
        response: String,
    },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost {
                sample: (writer, round, series),
                read,
            } => {
                write!(
                    f,
                    "I1 lost: round {round} series {series} of writer {writer} was acknowledged; {read}"
                )
            }
            Self::Stale {
                sample: (writer, round, series),
                read,
            } => write!(
                f,
                "I5 stale read: round {round} series {series} of writer {writer} was acknowledged before; {read}"
            ),
            Self::Shrunk {
                sample: (writer, round, series),
                read,
            } => {
                write!(
                    f,
                    "I6 shrunk: round {round} series {series} of writer {writer} was seen before; {read}"
                )
            }
            Self::Duplicate {
                series: (writer, series),
                timestamp,
            } => {
                write!(
                    f,
                    "I2 doubled: series {series} of writer {writer} has two samples at {timestamp}"
                )
            }
            Self::Phantom {
                series: (writer, series),
                timestamp,
                value,
            } => write!(
                f,
                "I3 phantom: series {series} of writer {writer} has {value} at {timestamp}, which was never sent"
            ),
            Self::Sums { writer, details } => write!(f, "I9 sums of writer {writer}: {details}"),
            Self::Rejected { writer, response } => {
                write!(
                    f,
                    "I4 a valid request of writer {writer} was rejected permanently: {response}"
                )
            }
        }
    }
}

/// Parses the result of a range selector over the series of one test client. Returns, for each of
/// its write requests, a bit mask of the series whose sample is present, and the consistency
/// violations that are evident from this result alone.
pub fn parse_query_result_into_sample_bitmasks(
    spec: WriterSpec,
    result: &Value,
) -> Result<(Vec<u128>, Vec<Violation>)> {
    let mut bits: Vec<u128> = Vec::new();
    let mut violations = Vec::new();

    for series in result.as_array().context("a matrix")? {
        let n: u64 = series["metric"]["n"]
            .as_str()
            .context("a label n")?
            .parse()?;
        ensure!(n < MAX_SERIES, "a series with n={n}");
        let samples_of_kind = |kind: &str| series[kind].as_array().cloned().unwrap_or_default();
        let floats = samples_of_kind("values");
        let histograms = samples_of_kind("histograms");
        ensure!(
            !floats.is_empty() || !histograms.is_empty(),
            "a series without samples"
        );

        let mut previous = None;
        for (pair, is_native) in floats
            .iter()
            .map(|pair| (pair, false))
            .chain(histograms.iter().map(|pair| (pair, true)))
        {
            let timestamp = (pair[0].as_f64().context("a timestamp")? * 1000.0).round() as i64;
            let value = if is_native { &pair[1]["sum"] } else { &pair[1] };
            let value: f64 = value.as_str().context("a value")?.parse()?;

            if previous.is_some_and(|previous| previous >= timestamp) {
                violations.push(Violation::Duplicate {
                    series: (spec.id, n),
                    timestamp,
                });
            }
            previous = Some(timestamp);

            let round = u64::try_from((timestamp - spec.start_ms) / 1000).unwrap_or(u64::MAX);
            let is_valid = n < spec.series
                && round < MAX_ROUNDS
                && spec.round_timestamp_ms(round) == timestamp
                && spec.is_histogram_series(n) == is_native
                && spec.sample_value(round, n).to_bits() == value.to_bits()
                && (!is_native
                    || native::histogram_matches_response(
                        &native::build_test_writer_histogram(&spec, round, n),
                        &pair[1],
                    )?);
            if !is_valid {
                violations.push(Violation::Phantom {
                    series: (spec.id, n),
                    timestamp,
                    value,
                });
                continue;
            }

            let index = round as usize;
            if bits.len() <= index {
                bits.resize(index + 1, 0);
            }
            if bits[index] >> n & 1 == 1 {
                violations.push(Violation::Duplicate {
                    series: (spec.id, n),
                    timestamp,
                });
            }
            bits[index] |= 1 << n;
        }
    }
    Ok((bits, violations))
}

fn lowest_set_bit(bits: u128) -> u64 {
    u64::from(bits.trailing_zeros())
}

impl Read {
    fn format_reader_node_and_time(&self) -> String {
        format!(
            "reader {} queried node {} from {:?} to {:?}",
            self.reader, self.node, self.invoked, self.completed
        )
    }
}

/// Checks the reads of one writer's samples against its log, and returns all violations.
pub fn find_consistency_violations(log: &WriterLog, reads: &[Read]) -> Vec<Violation> {
    let spec = log.spec;
    let mut violations: Vec<Violation> = log
        .rejections
        .iter()
        .map(|response| Violation::Rejected {
            writer: spec.id,
            response: response.clone(),
        })
        .collect();
    let mut reads: Vec<&Read> = reads.iter().filter(|read| read.writer == spec.id).collect();
    reads.sort_by_key(|read| read.completed);

    // For each read, collect the samples that any later read saw, to distinguish lost samples from
    // stale reads.
    let mut seen_later: Vec<Vec<u128>> = vec![Vec::new(); reads.len()];
    let mut union: Vec<u128> = Vec::new();
    for (index, read) in reads.iter().enumerate().rev() {
        seen_later[index].clone_from(&union);
        if let ReadResult::Samples(bits) = &read.result {
            union.resize(union.len().max(bits.len()), 0);
            union
                .iter_mut()
                .zip(bits)
                .for_each(|(merged, mask)| *merged |= mask);
        }
    }

    let mut last_bits: BTreeMap<usize, &[u128]> = BTreeMap::new();
    let mut last_sums: BTreeMap<usize, (f64, f64)> = BTreeMap::new();
    for (index, read) in reads.iter().enumerate() {
        violations.extend(read.violations.iter().cloned());
        match &read.result {
            ReadResult::Samples(bits) => {
                check_read_samples_against_write_history(
                    log,
                    read,
                    bits,
                    &seen_later[index],
                    &mut violations,
                );
                let previous = last_bits.insert(read.reader, bits).unwrap_or_default();
                for (round, seen) in previous.iter().enumerate() {
                    let gone = seen & !bits.get(round).copied().unwrap_or(0);
                    if gone != 0 {
                        let sample = (spec.id, round as u64, lowest_set_bit(gone));
                        violations.push(Violation::Shrunk {
                            sample,
                            read: read.format_reader_node_and_time(),
                        });
                    }
                }
            }
            ReadResult::Sums { count, sum } => {
                check_read_totals_against_write_history(log, read, *count, *sum, &mut violations);
                let previous = last_sums
                    .insert(read.reader, (*count, *sum))
                    .unwrap_or((0.0, 0.0));
                if *count < previous.0 || *sum < previous.1 {
                    let details = format!(
                        "count {count} and sum {sum} after {previous:?}; {}",
                        read.format_reader_node_and_time()
                    );
                    violations.push(Violation::Sums {
                        writer: spec.id,
                        details,
                    });
                }
            }
        }
    }
    violations
}

fn check_read_samples_against_write_history(
    log: &WriterLog,
    read: &Read,
    bits: &[u128],
    seen_later: &[u128],
    violations: &mut Vec<Violation>,
) {
    let spec = log.spec;
    for (number, round) in log.rounds.iter().enumerate() {
        let seen = bits.get(number).copied().unwrap_or(0);
        if round.acked.is_some_and(|acked| acked < read.invoked) {
            let missing = spec.all_series_mask() & !seen;
            if missing != 0 {
                let sample = (spec.id, number as u64, lowest_set_bit(missing));
                let came_later = missing & !seen_later.get(number).copied().unwrap_or(0) == 0;
                let read = read.format_reader_node_and_time();
                violations.push(if came_later {
                    Violation::Stale { sample, read }
                } else {
                    Violation::Lost { sample, read }
                });
            }
        }
        if seen != 0 && round.invoked > read.completed {
            violations.push(unsent_sample_violation(spec, number as u64, seen));
        }
    }

    for (number, seen) in bits.iter().enumerate().skip(log.rounds.len()) {
        if *seen != 0 {
            violations.push(unsent_sample_violation(spec, number as u64, *seen));
        }
    }
}

fn unsent_sample_violation(spec: WriterSpec, round: u64, bits: u128) -> Violation {
    let series = lowest_set_bit(bits);
    Violation::Phantom {
        series: (spec.id, series),
        timestamp: spec.round_timestamp_ms(round),
        value: spec.sample_value(round, series),
    }
}

fn check_read_totals_against_write_history(
    log: &WriterLog,
    read: &Read,
    count: f64,
    sum: f64,
    violations: &mut Vec<Violation>,
) {
    let spec = log.spec;
    // All values and sums are integers below 2^53, so the arithmetic is exact.
    let mut min = (0.0, 0.0);
    let mut max = (0.0, 0.0);
    for (number, round) in log.rounds.iter().enumerate() {
        let round_totals = (spec.series as f64, spec.sum_of_round_values(number as u64));
        if round.acked.is_some_and(|acked| acked < read.invoked) {
            min = (min.0 + round_totals.0, min.1 + round_totals.1);
        }
        if round.invoked <= read.completed {
            max = (max.0 + round_totals.0, max.1 + round_totals.1);
        }
    }

    if count < min.0 || count > max.0 || sum < min.1 || sum > max.1 {
        let details = format!(
            "count {count} and sum {sum}, at least {min:?} was acknowledged and at most {max:?} sent; {}",
            read.format_reader_node_and_time()
        );
        violations.push(Violation::Sums {
            writer: spec.id,
            details,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn duration_from_ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Builds the history of a writer with two series. Each entry of `rounds` is the time at which
    /// a write request was sent and acknowledged, in milliseconds.
    fn build_write_history(rounds: &[(u64, Option<u64>)]) -> WriterLog {
        let rounds = rounds.iter().map(|(invoked, acked)| Round {
            invoked: duration_from_ms(*invoked),
            acked: acked.map(duration_from_ms),
            attempts: 1,
        });
        let spec = WriterSpec {
            id: 1,
            series: 2,
            start_ms: 10_000,
            histograms: false,
        };
        WriterLog {
            spec,
            rounds: rounds.collect(),
            rejections: Vec::new(),
        }
    }

    fn mock_read_with_samples(from: u64, to: u64, bits: &[u128]) -> Read {
        Read {
            reader: 0,
            node: 0,
            writer: 1,
            invoked: duration_from_ms(from),
            completed: duration_from_ms(to),
            result: ReadResult::Samples(bits.to_vec()),
            violations: Vec::new(),
        }
    }

    fn mock_read_with_count_and_sum(from: u64, to: u64, count: f64, sum: f64) -> Read {
        Read {
            result: ReadResult::Sums { count, sum },
            ..mock_read_with_samples(from, to, &[])
        }
    }

    fn format_consistency_violations(violations: &[Violation]) -> String {
        violations.iter().map(|v| format!("{v}\n")).collect()
    }

    #[test]
    fn consistency_checker_accepts_valid_histories() {
        let log = build_write_history(&[(0, Some(10)), (20, None), (40, Some(60))]);
        let spec = log.spec;
        let first_round_sum = spec.sum_of_round_values(0);
        let acked_sum = spec.sum_of_round_values(0) + spec.sum_of_round_values(2);
        let reads = [
            mock_read_with_samples(5, 8, &[0b01]),
            mock_read_with_samples(15, 25, &[0b11]),
            mock_read_with_samples(30, 35, &[0b11, 0b10]),
            // This read may miss the third write request, which was not yet acknowledged when the
            // read began.
            mock_read_with_samples(45, 70, &[0b11, 0b10]),
            mock_read_with_samples(80, 90, &[0b11, 0b10, 0b11]),
            mock_read_with_count_and_sum(15, 25, 2.0, first_round_sum),
            mock_read_with_count_and_sum(80, 90, 4.0, acked_sum),
        ];
        assert_eq!(
            format_consistency_violations(&find_consistency_violations(&log, &reads)),
            ""
        );
    }

    #[test]
    fn lost_acknowledged_sample_is_detected() {
        let log = build_write_history(&[(0, Some(10)), (20, Some(30))]);
        let violations = find_consistency_violations(
            &log,
            &[
                mock_read_with_samples(12, 15, &[0b11]),
                mock_read_with_samples(40, 50, &[0b11, 0b01]),
            ],
        );
        assert!(
            matches!(
                violations[..],
                [Violation::Lost {
                    sample: (1, 1, 1),
                    ..
                }]
            ),
            "{}",
            format_consistency_violations(&violations)
        );
    }

    #[test]
    fn consistency_checker_distinguishes_a_stale_read_from_a_lost_sample() {
        let log = build_write_history(&[(0, Some(10)), (20, Some(30))]);
        let mut other = mock_read_with_samples(60, 70, &[0b11, 0b11]);
        other.reader = 1;
        let violations =
            find_consistency_violations(&log, &[mock_read_with_samples(40, 50, &[0b11]), other]);
        assert!(
            matches!(
                violations[..],
                [Violation::Stale {
                    sample: (1, 1, 0),
                    ..
                }]
            ),
            "{}",
            format_consistency_violations(&violations)
        );
    }

    #[test]
    fn non_monotonic_read_is_detected_even_for_unacknowledged_samples() {
        let log = build_write_history(&[(0, None)]);
        let violations = find_consistency_violations(
            &log,
            &[
                mock_read_with_samples(5, 8, &[0b11]),
                mock_read_with_samples(9, 12, &[0b01]),
            ],
        );
        assert!(
            matches!(
                violations[..],
                [Violation::Shrunk {
                    sample: (1, 0, 1),
                    ..
                }]
            ),
            "{}",
            format_consistency_violations(&violations)
        );

        let mut other = mock_read_with_samples(9, 12, &[0b01]);
        other.reader = 1;
        assert_eq!(
            format_consistency_violations(&find_consistency_violations(
                &log,
                &[mock_read_with_samples(5, 8, &[0b11]), other]
            )),
            "",
            "reads are only monotonic per reader"
        );
    }

    #[test]
    fn consistency_checker_detects_samples_that_were_never_sent() {
        let log = build_write_history(&[(0, Some(10)), (50, Some(60))]);
        let early =
            find_consistency_violations(&log, &[mock_read_with_samples(20, 30, &[0b11, 0b01])]);
        assert!(
            matches!(early[..], [Violation::Phantom { .. }]),
            "sent later: {}",
            format_consistency_violations(&early)
        );
        let never = find_consistency_violations(
            &log,
            &[mock_read_with_samples(70, 80, &[0b11, 0b11, 0b10])],
        );
        assert!(
            matches!(never[..], [Violation::Phantom { series: (1, 1), .. }]),
            "{}",
            format_consistency_violations(&never)
        );
    }

    #[test]
    fn duplicate_and_altered_samples_are_detected_in_a_result() {
        let spec = WriterSpec {
            id: 1,
            series: 2,
            start_ms: 10_000,
            histograms: false,
        };
        let value = |round| spec.sample_value(round, 0).to_string();
        let result = |values: Value| json!([{"metric": {"n": "0"}, "values": values}]);

        let (bits, violations) = parse_query_result_into_sample_bitmasks(
            spec,
            &result(json!([[10.0, value(0)], [11.0, value(1)]])),
        )
        .unwrap();
        assert_eq!(
            (bits, format_consistency_violations(&violations)),
            (vec![1, 1], String::new())
        );

        let (_, violations) = parse_query_result_into_sample_bitmasks(
            spec,
            &result(json!([[10.0, value(0)], [10.0, value(0)]])),
        )
        .unwrap();
        assert!(
            matches!(
                violations[0],
                Violation::Duplicate {
                    series: (1, 0),
                    timestamp: 10_000
                }
            ),
            "{}",
            format_consistency_violations(&violations)
        );

        let (_, violations) =
            parse_query_result_into_sample_bitmasks(spec, &result(json!([[10.0, value(1)]])))
                .unwrap();
        assert!(
            matches!(violations[..], [Violation::Phantom { .. }]),
            "another value: {}",
            format_consistency_violations(&violations)
        );
        let (_, violations) =
            parse_query_result_into_sample_bitmasks(spec, &result(json!([[10.5, value(0)]])))
                .unwrap();
        assert!(
            matches!(violations[..], [Violation::Phantom { .. }]),
            "another time: {}",
            format_consistency_violations(&violations)
        );

        let two_series = json!([{"metric": {"n": "0"}, "values": [[10.0, value(0)]]},
            {"metric": {"n": "0", "x": "y"}, "values": [[10.0, value(0)]]}]);
        let (_, violations) = parse_query_result_into_sample_bitmasks(spec, &two_series).unwrap();
        assert!(
            matches!(violations[..], [Violation::Duplicate { .. }]),
            "in two series: {}",
            format_consistency_violations(&violations)
        );
    }

    #[test]
    fn consistency_checker_detects_a_float_in_place_of_a_histogram() {
        let spec = WriterSpec {
            id: 1,
            series: 3,
            start_ms: 10_000,
            histograms: true,
        };
        let value = spec.sample_value(0, 2).to_string();
        let result = json!([{"metric": {"n": "2"}, "values": [[10.0, value]]}]);
        let (_, violations) = parse_query_result_into_sample_bitmasks(spec, &result).unwrap();
        assert!(
            matches!(violations[..], [Violation::Phantom { .. }]),
            "{}",
            format_consistency_violations(&violations)
        );

        let other = json!({"count": "1", "sum": value});
        let result = json!([{"metric": {"n": "2"}, "histograms": [[10.0, other]]}]);
        let (_, violations) = parse_query_result_into_sample_bitmasks(spec, &result).unwrap();
        assert!(
            matches!(violations[..], [Violation::Phantom { .. }]),
            "without buckets: {}",
            format_consistency_violations(&violations)
        );
    }

    #[test]
    fn consistency_checker_detects_out_of_bounds_and_decreasing_sums() {
        let log = build_write_history(&[(0, Some(10)), (20, Some(30))]);
        let total = log.spec.sum_of_round_values(0) + log.spec.sum_of_round_values(1);
        let partial =
            find_consistency_violations(&log, &[mock_read_with_count_and_sum(40, 50, 3.0, total)]);
        assert!(
            matches!(partial[..], [Violation::Sums { .. }]),
            "{}",
            format_consistency_violations(&partial)
        );
        let too_much = find_consistency_violations(
            &log,
            &[mock_read_with_count_and_sum(40, 50, 4.0, total + 1.0)],
        );
        assert!(
            matches!(too_much[..], [Violation::Sums { .. }]),
            "{}",
            format_consistency_violations(&too_much)
        );

        let unacked = build_write_history(&[(0, None)]);
        let falling = find_consistency_violations(
            &unacked,
            &[
                mock_read_with_count_and_sum(5, 6, 2.0, unacked.spec.sum_of_round_values(0)),
                mock_read_with_count_and_sum(7, 8, 1.0, 0.0),
            ],
        );
        assert!(
            matches!(falling[..], [Violation::Sums { .. }]),
            "{}",
            format_consistency_violations(&falling)
        );
    }

    #[test]
    fn consistency_checker_reports_a_permanently_rejected_write() {
        let mut log = build_write_history(&[(0, None)]);
        log.rejections.push("400 no".into());
        let violations = find_consistency_violations(&log, &[]);
        assert!(
            matches!(violations[..], [Violation::Rejected { .. }]),
            "{}",
            format_consistency_violations(&violations)
        );
    }
}
