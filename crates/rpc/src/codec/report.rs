//! Wire encoding of the response to a batch write: a report, or the reason why nothing was
//! committed.

use std::collections::BTreeMap;

use model::seam::{Counts, RejectReason, RunningTotal, ShardReport, ShardWriteError};
use model::{Epoch, NodeId, Sample, SeriesRef};

use super::encoding::{Malformed, REF_ABSENT, WireDecoder, WireEncoder};
use super::status;

const VERSION: u8 = 1;

const REPORT: u8 = 0;
const UNKNOWN_REFS: u8 = 1;
const WRONG_OWNER: u8 = 2;
const NOT_LEADER: u8 = 3;
const FAILED: u8 = 4;
/// The wire tag of a write report that includes the cumulative values computed from delta samples.
/// It is only sent in response to a batch of delta samples.
const REPORT_WITH_TOTALS: u8 = 5;
/// The wire tag of [`ShardWriteError::NotCovered`] (an HA standby's sample is ahead of the active
/// replica). It is only sent in response to a batch from an HA pair.
const NOT_COVERED: u8 = 6;
/// The wire tag of a write report that describes an exceeded limit. It is only sent in a cluster
/// that uses version 3 of the data format.
const REPORT_WITH_LIMIT: u8 = 7;

const REASONS: [RejectReason; 12] = [
    RejectReason::InvalidLabels,
    RejectReason::LabelLimit,
    RejectReason::SeriesLimit,
    RejectReason::TooOld,
    RejectReason::TooFarAhead,
    RejectReason::DuplicateTimestamp,
    RejectReason::OutOfOrder,
    RejectReason::InvalidHistogram,
    RejectReason::Fenced,
    RejectReason::OutOfOrderExemplar,
    RejectReason::ExemplarWithoutSeries,
    RejectReason::ExemplarLabels,
];

/// The response to a batch write.
pub type WriteResponse = Result<ShardReport, ShardWriteError>;

/// Encodes the response to a batch write.
pub fn encode_shard_write_response(response: &WriteResponse) -> Vec<u8> {
    let mut out = WireEncoder(vec![VERSION]);
    match response {
        Ok(
            report @ ShardReport {
                exceeded_limit: Some(text),
                ..
            },
        ) => {
            out.write_byte(REPORT_WITH_LIMIT);
            out.write_bytes(text.as_bytes());
            encode_running_totals(&mut out, &report.totals);
            encode_shard_write_report(&mut out, report);
        }
        Ok(report) if report.totals.is_empty() => {
            out.write_byte(REPORT);
            encode_shard_write_report(&mut out, report);
        }
        Ok(report) => {
            out.write_byte(REPORT_WITH_TOTALS);
            encode_running_totals(&mut out, &report.totals);
            encode_shard_write_report(&mut out, report);
        }
        Err(ShardWriteError::NotLeader { leader }) => {
            out.write_byte(NOT_LEADER);
            out.write_fixed_u64(leader.map_or(0, |node| node.0));
        }
        Err(ShardWriteError::UnknownRefs) => out.write_byte(UNKNOWN_REFS),
        Err(ShardWriteError::NotCovered) => out.write_byte(NOT_COVERED),
        Err(ShardWriteError::WrongOwner { epoch }) => {
            out.write_byte(WRONG_OWNER);
            out.write_varint(epoch.0);
        }
        Err(ShardWriteError::Failed(failure)) => {
            out.write_byte(FAILED);
            out.write_bytes(&status::encode_rpc_failure(failure));
        }
    }
    out.0
}

/// Decodes the response to a batch write from the output of [`encode_shard_write_response`].
pub fn decode_shard_write_response(bytes: &[u8]) -> Result<WriteResponse, Malformed> {
    let mut bytes = WireDecoder(bytes);
    bytes.expect_version(VERSION)?;

    let response = match bytes.read_byte()? {
        REPORT => Ok(decode_shard_write_report(&mut bytes)?),
        REPORT_WITH_TOTALS => Ok(ShardReport {
            totals: decode_running_totals(&mut bytes)?,
            ..decode_shard_write_report(&mut bytes)?
        }),
        REPORT_WITH_LIMIT => Ok(ShardReport {
            exceeded_limit: Some(String::from_utf8_lossy(bytes.read_bytes()?).into_owned()),
            totals: decode_running_totals(&mut bytes)?,
            ..decode_shard_write_report(&mut bytes)?
        }),
        NOT_LEADER => {
            let leader = bytes.read_fixed_u64()?;
            Err(ShardWriteError::NotLeader {
                leader: (leader != 0).then_some(NodeId(leader)),
            })
        }
        UNKNOWN_REFS => Err(ShardWriteError::UnknownRefs),
        NOT_COVERED => Err(ShardWriteError::NotCovered),
        WRONG_OWNER => Err(ShardWriteError::WrongOwner {
            epoch: Epoch(bytes.read_varint()?),
        }),
        FAILED => Err(ShardWriteError::Failed(status::decode_rpc_failure(
            bytes.read_bytes()?,
        )?)),
        _ => return Err(Malformed("unknown response to a batch")),
    };

    bytes.expect_end()?;
    Ok(response)
}

fn encode_shard_write_report(out: &mut WireEncoder, report: &ShardReport) {
    out.write_varint(report.incarnation);
    out.write_varint(report.refs.len() as u64);
    let mut previous_ref = 0;
    for reference in &report.refs {
        match reference {
            Some(SeriesRef(reference)) => out.write_series_ref(&mut previous_ref, *reference),
            None => out.write_byte(REF_ABSENT),
        }
    }

    let Counts {
        samples,
        histograms,
        exemplars,
    } = report.written;
    for number in [samples, histograms, exemplars] {
        out.write_varint(number);
    }

    out.write_varint(report.rejections.len() as u64);
    for (series, timestamp, reason) in &report.rejections {
        out.write_varint((*series).into());
        out.write_zigzag(*timestamp);
        out.write_byte(encode_reject_reason(*reason));
    }

    out.write_varint(report.rejected.len() as u64);
    for (reason, count) in &report.rejected {
        out.write_byte(encode_reject_reason(*reason));
        out.write_varint(*count);
    }
}

fn decode_shard_write_report(bytes: &mut WireDecoder<'_>) -> Result<ShardReport, Malformed> {
    let incarnation = bytes.read_varint()?;
    let count = bytes.read_count(1)?;
    let mut refs = Vec::with_capacity(count);
    let mut previous_ref = 0;
    for _ in 0..count {
        refs.push(bytes.read_series_ref(&mut previous_ref)?.map(SeriesRef));
    }

    let written = Counts {
        samples: bytes.read_varint()?,
        histograms: bytes.read_varint()?,
        exemplars: bytes.read_varint()?,
    };
    let mut rejections = Vec::new();
    for _ in 0..bytes.read_count(3)? {
        rejections.push((
            bytes.read_varint_u32()?,
            bytes.read_zigzag()?,
            decode_reject_reason(bytes.read_byte()?)?,
        ));
    }

    let mut rejected = BTreeMap::new();
    for _ in 0..bytes.read_count(2)? {
        let reason = decode_reject_reason(bytes.read_byte()?)?;
        rejected.insert(reason, bytes.read_varint()?);
    }

    Ok(ShardReport {
        incarnation,
        refs,
        written,
        rejections,
        rejected,
        ..ShardReport::default()
    })
}

fn encode_running_totals(out: &mut WireEncoder, totals: &[RunningTotal]) {
    out.write_varint(totals.len() as u64);
    for total in totals {
        out.write_varint(total.series.into());
        out.write_zigzag(total.sample.timestamp);
        out.write_xor_float(0, total.sample.value.to_bits());
        out.write_zigzag(total.start);
        out.write_byte(total.histogram.is_some().into());
        if let Some(histogram) = &total.histogram {
            out.write_histogram(histogram);
        }
    }
}

fn decode_running_totals(bytes: &mut WireDecoder<'_>) -> Result<Vec<RunningTotal>, Malformed> {
    let mut totals = Vec::new();
    for _ in 0..bytes.read_count(5)? {
        totals.push(RunningTotal {
            series: bytes.read_varint_u32()?,
            sample: Sample {
                timestamp: bytes.read_zigzag()?,
                value: f64::from_bits(bytes.read_xor_float(0)?),
            },
            start: bytes.read_zigzag()?,
            histogram: if bytes.read_byte()? == 0 {
                None
            } else {
                Some(bytes.read_histogram()?)
            },
        });
    }
    Ok(totals)
}

fn encode_reject_reason(reason: RejectReason) -> u8 {
    // Every `RejectReason` is in `REASONS`, which a test checks with an exhaustive match.
    REASONS
        .iter()
        .position(|known| *known == reason)
        .unwrap_or(REASONS.len()) as u8
}

fn decode_reject_reason(number: u8) -> Result<RejectReason, Malformed> {
    REASONS
        .get(usize::from(number))
        .copied()
        .ok_or(Malformed("unknown rejection reason"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reject_reason_round_trips() {
        for (number, reason) in REASONS.into_iter().enumerate() {
            // A new `RejectReason` makes this match fail to compile. Append it to the end of
            // `REASONS`.
            match reason {
                RejectReason::InvalidLabels
                | RejectReason::LabelLimit
                | RejectReason::SeriesLimit
                | RejectReason::TooOld
                | RejectReason::TooFarAhead
                | RejectReason::DuplicateTimestamp
                | RejectReason::OutOfOrder
                | RejectReason::InvalidHistogram
                | RejectReason::Fenced
                | RejectReason::OutOfOrderExemplar
                | RejectReason::ExemplarWithoutSeries
                | RejectReason::ExemplarLabels => {}
            }
            assert_eq!(usize::from(encode_reject_reason(reason)), number);
            assert_eq!(decode_reject_reason(number as u8), Ok(reason));
        }
    }
}
