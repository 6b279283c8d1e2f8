//! The encoding of one target's buffered scrapes. Consecutive scrapes share their series, as they
//! do in memory.

use std::sync::Arc;

use formats::remote_write::encode::{decode_histogram, encode_histogram};
use model::seam::{BatchSeries, FencingToken, ScrapeMark, WriteBatch};
use model::wire::Wire;
use model::{Exemplar, Sample, TenantId};

fn write_list<T, W: Wire>(items: &[T], out: &mut Vec<u8>, convert: impl Fn(&T) -> W) {
    items.iter().map(convert).collect::<Vec<W>>().write_to(out);
}

fn read_list<T, W: Wire>(input: &mut &[u8], convert: impl Fn(W) -> Option<T>) -> Option<Vec<T>> {
    let mut items: Vec<T> = Vec::read_from(input)?
        .into_iter()
        .map(convert)
        .collect::<Option<_>>()?;
    // Spare capacity would count against the buffer's limit.
    items.shrink_to_fit();
    Some(items)
}

pub(super) fn encode_scrapes<'a>(scrapes: impl Iterator<Item = &'a WriteBatch>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let out = &mut bytes;
    let mut previous = None;
    for batch in scrapes {
        batch.tenant.to_string().write_to(out);
        let has_same_series = previous
            .replace(batch.weak_series_ref())
            .is_some_and(|previous| batch.has_same_series(&previous));
        u8::from(has_same_series).write_to(out);
        if !has_same_series {
            batch.buffer.write_to(out);
            write_list(&batch.series, out, |series| {
                let [labels, samples, histograms, exemplars] = [
                    &series.labels,
                    &series.samples,
                    &series.histograms,
                    &series.exemplars,
                ]
                .map(|range| (range.start, range.end));
                (
                    labels,
                    (samples, histograms, exemplars),
                    u8::from(series.untracked),
                )
            });
        }

        batch
            .scrape
            .map(|mark| (mark.target, mark.timestamp))
            .write_to(out);
        batch
            .token
            .map(|token| (token.bucket, token.epoch, token.due))
            .write_to(out);
        write_list(&batch.samples, out, |sample| {
            (sample.timestamp, sample.value)
        });
        write_list(&batch.histograms, out, |(at, histogram)| {
            (*at, encode_histogram(*at, histogram))
        });
        write_list(&batch.exemplars, out, |exemplar| {
            (exemplar.labels.clone(), exemplar.value, exemplar.timestamp)
        });
        batch.starts.write_to(out);
        batch.histogram_starts.write_to(out);
        batch.metadata.write_to(out);
    }
    bytes
}

pub(super) fn decode_scrapes(input: &mut &[u8]) -> Option<Vec<WriteBatch>> {
    let range = |(start, end): (u32, u32)| start..end;
    let mut scrapes: Vec<WriteBatch> = Vec::new();
    while !input.is_empty() {
        let mut batch = WriteBatch::new(TenantId::new(&String::read_from(input)?).ok()?);
        if u8::read_from(input)? == 1 {
            let previous = scrapes.last()?;
            (batch.buffer, batch.series) = (previous.buffer.clone(), previous.series.clone());
        } else {
            batch.buffer = read_list(input, Some)?.into();
            let series = read_list(
                input,
                |(labels, (samples, histograms, exemplars), untracked): (_, _, u8)| {
                    Some(BatchSeries {
                        labels: range(labels),
                        samples: range(samples),
                        histograms: range(histograms),
                        exemplars: range(exemplars),
                        untracked: untracked == 1,
                    })
                },
            );
            batch.series = series?.into();
        }

        batch.scrape =
            Option::read_from(input)?.map(|(target, timestamp)| ScrapeMark { target, timestamp });
        batch.token = Option::read_from(input)?.map(|(bucket, epoch, due)| FencingToken {
            bucket,
            epoch,
            due,
        });
        batch.samples = read_list(input, |(timestamp, value)| {
            Some(Sample { timestamp, value })
        })?;
        batch.histograms = read_list(input, |(at, bytes): (i64, Vec<u8>)| {
            Some((at, Arc::new(decode_histogram(&bytes)?)))
        })?;
        batch.exemplars = read_list(input, |(labels, value, timestamp)| {
            Some(Exemplar {
                labels,
                value,
                timestamp,
            })
        })?;
        (batch.starts, batch.histogram_starts, batch.metadata) = Wire::read_from(input)?;
        scrapes.push(batch);
    }
    Some(scrapes)
}

#[cfg(test)]
mod tests {
    use model::{Histogram, Labels};

    use super::*;

    #[test]
    fn scrapes_round_trip_and_keep_sharing_their_series() {
        let labels = Labels::from_pairs([("__name__", "a")]).unwrap();
        let histogram = Histogram {
            integer: true,
            count: 2.0,
            zero_count: 2.0,
            sum: 0.5,
            ..Histogram::default()
        };
        let mut batch = WriteBatch::new(TenantId::new("team").unwrap());
        batch.push(
            &labels,
            [Sample {
                timestamp: 5,
                value: 1.5,
            }],
            [(6, Arc::new(histogram))],
        );
        batch.exemplars.push(Exemplar {
            labels,
            value: 2.5,
            timestamp: 4,
        });
        (batch.series[0].exemplars, batch.series[0].untracked) = (0..1, true);
        (batch.starts, batch.histogram_starts) = (vec![1], vec![2]);
        batch.scrape = Some(ScrapeMark {
            target: 9,
            timestamp: 5,
        });
        batch.token = Some(FencingToken {
            bucket: 1,
            epoch: 2,
            due: 3,
        });

        let scrapes = [batch.clone(), batch, WriteBatch::new(TenantId::anonymous())];
        let mut decoded = decode_scrapes(&mut &encode_scrapes(scrapes.iter())[..]).unwrap();
        for (decoded, original) in decoded.iter_mut().zip(&scrapes) {
            // One function can have several addresses.
            decoded.decode_labels = original.decode_labels;
        }
        assert_eq!(format!("{decoded:?}"), format!("{scrapes:?}"));
        assert!(decoded[1].has_same_series(&decoded[0].weak_series_ref()));
    }
}
