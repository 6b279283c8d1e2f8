//! Wire encoding of a batch of samples for one shard.
//!
//! The version byte and a byte of flags for the optional parts are followed by:
//!
//! 1. The header: tenant (optional), epoch, incarnation, check value of the known refs (16 bytes),
//!    sample time bounds, scrape mark (optional: target, time) and fencing token (optional: bucket,
//!    epoch, due time).
//! 2. The series. Each is either a ref, delta-encoded against the previous ref
//!    ([`super::encoding`]), or labels and key.
//! 3. For each series, the number of floats and whether it has histograms.
//! 4. The columns: timestamps (relative to the previous sample), floats (relative to the previous
//!    sample of the same series), start timestamps, histograms and their start timestamps,
//!    exemplars, metadata.
//! 5. In version 2, the HA replicas of the series, run-length encoded: length, flag, cluster
//!    labels, name.
//!
//! A series that is sent as a ref and has one float takes about 8 bytes.

use std::sync::Arc;

use model::seam::{FencingToken, HaReplica, ScrapeMark, ShardBatch, ShardSeries, WriteOrigin};
use model::{Epoch, Exemplar, Labels, MetricKind, MetricMetadata, Sample, SeriesRef, TenantId};

use super::encoding::{Malformed, REF_ABSENT, WireDecoder, WireEncoder};

const VERSION: u8 = 1;
/// The encoding version of batches with HA replicas. All other batches have version 1.
const VERSION_WITH_REPLICAS: u8 = 2;

const TENANT: u8 = 1;
const SCRAPE: u8 = 2;
const UNTRACKED: u8 = 4;
const STARTS: u8 = 8;
const HISTOGRAM_STARTS: u8 = 16;
const TOKEN: u8 = 32;
const IGNORES_WINDOW: u8 = 64;
/// The flag of a batch of delta samples. It takes the last free bit of the flags byte, so another
/// flag needs a new encoding version.
const DELTA: u8 = 128;

/// The flag that marks a write batch in which a relay (an intermediate remote write sender)
/// combined the series of several HA replicas. It is set in addition to bit 0 in the flags byte of
/// each run of series that have an HA replica.
const RELAYED: u8 = 2;

/// Returns the number that represents the write origin `origin` on the wire. It is sent separately
/// from the encoded batch.
pub(crate) fn encode_write_origin(origin: WriteOrigin) -> u32 {
    match origin {
        WriteOrigin::External => 0,
        WriteOrigin::Rule => 1,
        WriteOrigin::Scrape => 2,
        WriteOrigin::Import => 3,
    }
}

/// Decodes the number that represents a write origin on the wire. An unknown number, sent by a
/// newer node, counts as external.
pub(crate) fn decode_write_origin(number: u32) -> WriteOrigin {
    let known = [WriteOrigin::Rule, WriteOrigin::Scrape, WriteOrigin::Import];
    known
        .into_iter()
        .find(|origin| encode_write_origin(*origin) == number)
        .unwrap_or_default()
}

/// Encodes a write batch for sending to a peer. The batch's origin is not included.
pub fn encode_shard_batch(batch: &ShardBatch) -> Vec<u8> {
    let mut out = WireEncoder(Vec::with_capacity(
        64 + batch.series.len() * 3 + batch.samples.len() * 8,
    ));
    out.write_byte(if batch.replicas.is_empty() {
        VERSION
    } else {
        VERSION_WITH_REPLICAS
    });
    let flag = |set: bool, flag: u8| if set { flag } else { 0 };
    out.write_byte(
        flag(batch.tenant.is_some(), TENANT)
            | flag(batch.scrape.is_some(), SCRAPE)
            | flag(!batch.untracked.is_empty(), UNTRACKED)
            | flag(!batch.starts.is_empty(), STARTS)
            | flag(!batch.histogram_starts.is_empty(), HISTOGRAM_STARTS)
            | flag(batch.token.is_some(), TOKEN)
            | flag(batch.ignores_window, IGNORES_WINDOW)
            | flag(batch.is_delta, DELTA),
    );

    if let Some(tenant) = &batch.tenant {
        out.write_bytes(tenant.as_str().as_bytes());
    }
    out.write_varint(batch.epoch.0);
    out.write_varint(batch.incarnation);
    out.0
        .extend_from_slice(&batch.known_series_checksum.to_le_bytes());
    out.write_zigzag(batch.min_timestamp);
    out.write_zigzag(batch.max_timestamp);
    if let Some(mark) = batch.scrape {
        out.write_fixed_u64(mark.target);
        out.write_zigzag(mark.timestamp);
    }
    if let Some(token) = batch.token {
        out.write_varint(token.bucket.into());
        out.write_varint(token.epoch);
        out.write_zigzag(token.due);
    }

    out.write_varint(batch.series.len() as u64);
    let mut previous = 0;
    for series in &batch.series {
        match series {
            ShardSeries::Known(SeriesRef(reference)) => {
                out.write_series_ref(&mut previous, *reference)
            }
            ShardSeries::New { labels, key } => {
                out.write_byte(REF_ABSENT);
                out.write_bytes(labels.as_bytes());
                out.write_fixed_u64(*key);
            }
        }
    }

    let mut previous_ends = (0, 0);
    for &(samples, histograms) in &batch.ends {
        let floats = samples.wrapping_sub(previous_ends.0);
        let histogram_count = histograms.wrapping_sub(previous_ends.1);
        out.write_varint(u64::from(floats) << 1 | u64::from(histogram_count != 0));
        if histogram_count != 0 {
            out.write_varint(histogram_count.into());
        }
        previous_ends = (samples, histograms);
    }
    if !batch.untracked.is_empty() {
        out.0
            .extend(batch.untracked.iter().map(|&untracked| u8::from(untracked)));
    }

    encode_float_samples(&mut out, batch);
    let mut previous = 0_i64;
    for start in &batch.starts {
        out.write_zigzag(start.wrapping_sub(previous));
        previous = *start;
    }

    let mut previous = 0_i64;
    for (timestamp, histogram) in &batch.histograms {
        out.write_zigzag(timestamp.wrapping_sub(previous));
        previous = *timestamp;
        out.write_histogram(histogram);
    }
    let mut previous = 0_i64;
    for start in &batch.histogram_starts {
        out.write_zigzag(start.wrapping_sub(previous));
        previous = *start;
    }

    out.write_varint(batch.exemplars.len() as u64);
    for (series, exemplar) in &batch.exemplars {
        out.write_varint((*series).into());
        out.write_bytes(exemplar.labels.as_bytes());
        out.write_xor_float(0, exemplar.value.to_bits());
        out.write_zigzag(exemplar.timestamp);
    }
    out.write_varint(batch.metadata.len() as u64);
    for metadata in &batch.metadata {
        out.write_metadata(metadata);
    }

    for run in batch.replicas.chunk_by(|a, b| a == b) {
        out.write_varint(run.len() as u64);
        out.write_byte(flag(run[0].is_some(), 1 | flag(batch.is_relayed, RELAYED)));
        if let Some(replica) = &run[0] {
            out.write_bytes(replica.pair.as_bytes());
            out.write_bytes(replica.name.as_bytes());
        }
    }
    out.0
}

fn encode_float_samples(out: &mut WireEncoder, batch: &ShardBatch) {
    let mut time = 0_i64;
    let mut start = 0;
    for &(end, _) in &batch.ends {
        let mut previous_bits = 0;
        for sample in batch.samples.get(start..end as usize).unwrap_or_default() {
            out.write_zigzag(sample.timestamp.wrapping_sub(time));
            time = sample.timestamp;
            out.write_xor_float(previous_bits, sample.value.to_bits());
            previous_bits = sample.value.to_bits();
        }
        start = end as usize;
    }
}

/// Decodes a write batch from the output of [`encode_shard_batch`]. The result is consistent: every
/// series has an end offset in `ends`, these offsets cover all samples, and exemplars refer to
/// existing series.
pub fn decode_shard_batch(bytes: &[u8]) -> Result<ShardBatch, Malformed> {
    let has_replicas = bytes.first() == Some(&VERSION_WITH_REPLICAS);
    let mut bytes = WireDecoder(bytes);
    bytes.expect_version(if has_replicas {
        VERSION_WITH_REPLICAS
    } else {
        VERSION
    })?;
    let flags = bytes.read_byte()?;
    let ignores_window = flags & IGNORES_WINDOW != 0;
    let is_delta = flags & DELTA != 0;
    let mut batch = ShardBatch {
        ignores_window,
        is_delta,
        ..ShardBatch::default()
    };

    if flags & TENANT != 0 {
        batch.tenant = Some(decode_tenant(bytes.read_str()?)?);
    }
    batch.epoch = Epoch(bytes.read_varint()?);
    batch.incarnation = bytes.read_varint()?;
    let low = bytes.read_fixed_u64()?;
    let high = bytes.read_fixed_u64()?;
    batch.known_series_checksum = u128::from(high) << 64 | u128::from(low);
    batch.min_timestamp = bytes.read_zigzag()?;
    batch.max_timestamp = bytes.read_zigzag()?;
    if flags & SCRAPE != 0 {
        batch.scrape = Some(ScrapeMark {
            target: bytes.read_fixed_u64()?,
            timestamp: bytes.read_zigzag()?,
        });
    }
    if flags & TOKEN != 0 {
        let bucket =
            u16::try_from(bytes.read_varint()?).map_err(|_| Malformed("invalid target bucket"))?;
        batch.token = Some(FencingToken {
            bucket,
            epoch: bytes.read_varint()?,
            due: bytes.read_zigzag()?,
        });
    }

    decode_batch_series(&mut bytes, &mut batch)?;
    let (floats, histograms) = decode_sample_end_offsets_per_series(&mut bytes, &mut batch)?;
    if flags & UNTRACKED != 0 {
        batch.untracked = bytes
            .read_slice(batch.series.len())?
            .iter()
            .map(|&byte| byte != 0)
            .collect();
    }
    if bytes.0.len() < floats * 2 + histograms * 2 {
        return Err(Malformed("a batch declares more samples than it has"));
    }

    batch.samples.reserve_exact(floats);
    let mut time = 0_i64;
    let mut sample_index = 0;
    for &(end, _) in &batch.ends {
        let mut value = 0;
        while sample_index < end {
            time = time.wrapping_add(bytes.read_zigzag()?);
            value = bytes.read_xor_float(value)?;
            batch.samples.push(Sample {
                timestamp: time,
                value: f64::from_bits(value),
            });
            sample_index += 1;
        }
    }

    if flags & STARTS != 0 {
        let mut previous = 0_i64;
        for _ in 0..floats {
            previous = previous.wrapping_add(bytes.read_zigzag()?);
            batch.starts.push(previous);
        }
    }

    let mut previous = 0_i64;
    for _ in 0..histograms {
        previous = previous.wrapping_add(bytes.read_zigzag()?);
        batch.histograms.push((previous, bytes.read_histogram()?));
    }
    if flags & HISTOGRAM_STARTS != 0 {
        let mut previous = 0_i64;
        for _ in 0..histograms {
            previous = previous.wrapping_add(bytes.read_zigzag()?);
            batch.histogram_starts.push(previous);
        }
    }

    for _ in 0..bytes.read_count(4)? {
        let series = bytes.read_varint_u32()?;
        if series as usize >= batch.series.len() {
            return Err(Malformed(
                "an exemplar of a series that is not in the batch",
            ));
        }
        let labels = decode_labels(bytes.read_bytes()?)?;
        let value = f64::from_bits(bytes.read_xor_float(0)?);
        batch.exemplars.push((
            series,
            Exemplar {
                labels,
                value,
                timestamp: bytes.read_zigzag()?,
            },
        ));
    }
    for _ in 0..bytes.read_count(4)? {
        batch.metadata.push(bytes.read_metadata()?);
    }

    if has_replicas {
        decode_ha_replicas(&mut bytes, &mut batch)?;
    }
    bytes.expect_end()?;
    Ok(batch)
}

fn decode_ha_replicas(
    bytes: &mut WireDecoder<'_>,
    batch: &mut ShardBatch,
) -> Result<(), Malformed> {
    while batch.replicas.len() < batch.series.len() {
        let run_length = bytes.read_varint_u32()? as usize;
        if run_length > batch.series.len() - batch.replicas.len() {
            return Err(Malformed("a batch has more HA replicas than series"));
        }
        let flags = bytes.read_byte()?;
        batch.is_relayed |= flags & RELAYED != 0;
        let replica = match flags {
            0 => None,
            _ => Some(Arc::new(HaReplica {
                pair: decode_labels(bytes.read_bytes()?)?,
                name: bytes.read_str()?.to_owned(),
            })),
        };
        batch
            .replicas
            .extend(std::iter::repeat_n(replica, run_length));
    }
    Ok(())
}

fn decode_batch_series(
    bytes: &mut WireDecoder<'_>,
    batch: &mut ShardBatch,
) -> Result<(), Malformed> {
    let count = bytes.read_count(2)?;
    batch.series.reserve_exact(count);
    let mut previous_ref = 0;
    for _ in 0..count {
        let series = match bytes.read_series_ref(&mut previous_ref)? {
            Some(reference) => ShardSeries::Known(SeriesRef(reference)),
            None => ShardSeries::New {
                labels: decode_labels(bytes.read_bytes()?)?,
                key: bytes.read_fixed_u64()?,
            },
        };
        batch.series.push(series);
    }
    Ok(())
}

/// Decodes `batch.ends`, the offsets at which each series' samples end. Returns the total numbers
/// of floats and histograms.
fn decode_sample_end_offsets_per_series(
    bytes: &mut WireDecoder<'_>,
    batch: &mut ShardBatch,
) -> Result<(usize, usize), Malformed> {
    let too_many = || Malformed("a batch has more than 2^32 samples");
    let mut totals = (0_u32, 0_u32);
    batch.ends.reserve_exact(batch.series.len());
    for _ in 0..batch.series.len() {
        let number = bytes.read_varint()?;
        let floats = u32::try_from(number >> 1).map_err(|_| too_many())?;
        let histograms = if number & 1 != 0 {
            bytes.read_varint_u32()?
        } else {
            0
        };
        totals.0 = totals.0.checked_add(floats).ok_or_else(too_many)?;
        totals.1 = totals.1.checked_add(histograms).ok_or_else(too_many)?;
        batch.ends.push(totals);
    }
    Ok((totals.0 as usize, totals.1 as usize))
}

pub(crate) fn decode_tenant(name: &str) -> Result<TenantId, Malformed> {
    TenantId::new(name).map_err(|_| Malformed("invalid tenant name"))
}

pub(crate) fn decode_labels(bytes: &[u8]) -> Result<Labels, Malformed> {
    Labels::from_canonical_bytes(bytes).map_err(|_| Malformed("labels are not canonical"))
}

impl WireEncoder {
    fn write_metadata(&mut self, metadata: &MetricMetadata) {
        self.write_bytes(metadata.family.as_bytes());
        self.write_byte(metadata.kind as u8);
        self.write_bytes(metadata.help.as_bytes());
        self.write_bytes(metadata.unit.as_bytes());
    }
}

impl WireDecoder<'_> {
    fn read_metadata(&mut self) -> Result<MetricMetadata, Malformed> {
        Ok(MetricMetadata {
            family: self.read_str()?.to_owned(),
            kind: MetricKind::from_number(self.read_byte()?.into()),
            help: self.read_str()?.to_owned(),
            unit: self.read_str()?.to_owned(),
        })
    }
}
