//! Fuzz targets for external input: expositions, remote write and read, OTLP, compression and
//! headers.

use formats::otlp::{Context, OtlpEncoding, Settings, Strategy, translate_otlp_request};
use formats::protobuf::{self, HistogramOptions, Item, Value};
use formats::text::custom::{ConvertedEntry, CustomBucketsParser};
use formats::text::{Entry, Parser, TextFormat, decode_series_labels};
use formats::{DecodeError, RequestLimits, gzip, negotiate, remote_read, remote_write, snappy};
use model::seam::WriteBatch;
use model::{Histogram, LabelsBuilder, TenantId};

/// Low request limits, so that small inputs can reach them.
const LIMITS: RequestLimits = RequestLimits::for_body(8 << 10);
/// The maximum decompressed size of an input in bytes.
const MAX_DECOMPRESSED: usize = 1 << 20;

/// Fuzzes the Prometheus text format, with and without conversion of classic histograms.
pub(crate) fn fuzz_text_exposition(data: &[u8]) {
    assert_exposition_parser_invariants(data, TextFormat::Prometheus);
}

/// Fuzzes the OpenMetrics text format.
pub(crate) fn fuzz_openmetrics(data: &[u8]) {
    assert_exposition_parser_invariants(data, TextFormat::OpenMetrics);
}

fn assert_exposition_parser_invariants(data: &[u8], format: TextFormat) {
    let mut builder = LabelsBuilder::new();
    let mut parser = Parser::new(data, format);
    let mut entries = 0;
    while let Ok(Some(entry)) = parser.next() {
        entries += 1;
        assert!(
            entries <= data.len() + 1,
            "every entry consumes at least one byte"
        );
        if let Entry::Series(series) = entry {
            assert!(
                !model::is_stale(series.value),
                "text never parses to a staleness marker"
            );
            let decoded = decode_series_labels(series.series, series.kind, &mut builder);
            assert!(
                decoded.is_ok(),
                "a parsed series must decode: {:?}",
                series.series
            );
            if let Some(exemplar) = series.exemplar {
                let _ = exemplar.decode(0);
            }
        }
    }

    let mut converted = CustomBucketsParser::new(Parser::new(data, format), true);
    while let Ok(Some(entry)) = converted.next() {
        if let ConvertedEntry::Histogram {
            series, histogram, ..
        } = entry
        {
            assert!(
                decode_series_labels(&series, model::MetricKind::Unknown, &mut builder).is_ok()
            );
            assert_histogram_is_well_formed(&histogram);
        }
    }
}

/// Fuzzes delimited `MetricFamily` messages with every combination of histogram options.
pub(crate) fn fuzz_protobuf_scrape(data: &[u8]) {
    let mut builder = LabelsBuilder::new();
    for bits in 0..8 {
        let histograms = HistogramOptions {
            native: bits & 1 != 0,
            keep_classic: bits & 2 != 0,
            convert: bits & 4 != 0,
        };
        let _: Result<(), DecodeError> = protobuf::parse_exposition(data, histograms, |item| {
            if let Item::Sample(sample) = item {
                let decoded =
                    decode_series_labels(sample.series, model::MetricKind::Unknown, &mut builder);
                assert!(
                    decoded.is_ok(),
                    "an emitted series must decode: {:?}",
                    sample.series
                );
                match sample.value {
                    Value::Float(value) => {
                        assert!(
                            !model::is_stale(value),
                            "a scrape never yields staleness markers"
                        )
                    }
                    Value::Histogram(histogram) => assert_histogram_is_well_formed(&histogram),
                }
            }
            Ok(())
        });
    }
}

/// Fuzzes decompressed remote write 1.0 requests.
pub(crate) fn fuzz_remote_write_v1(data: &[u8]) {
    if let Ok(decoded) = remote_write::decode_remote_write_v1_with_limits(
        data.to_vec(),
        TenantId::anonymous(),
        &LIMITS,
    ) {
        assert_write_batch_ranges_in_bounds(&decoded.batch);
    }
}

/// Fuzzes decompressed remote write 2.0 requests.
pub(crate) fn fuzz_remote_write_v2(data: &[u8]) {
    for typed in [false, true] {
        if let Ok(decoded) =
            remote_write::decode_remote_write_v2(data, TenantId::anonymous(), &LIMITS, typed)
        {
            assert_write_batch_ranges_in_bounds(&decoded.batch);
        }
    }
}

/// Fuzzes decompressed remote read requests.
pub(crate) fn fuzz_remote_read(data: &[u8]) {
    if let Ok(request) = remote_read::decode_remote_read_request(data) {
        assert!(request.queries.len() <= remote_read::MAX_QUERIES);
        assert!(
            request
                .queries
                .iter()
                .all(|query| query.matchers.len() <= remote_read::MAX_MATCHERS)
        );
    }
}

/// Fuzzes the parsing of the `Accept` and `Content-Type` headers.
pub(crate) fn fuzz_negotiation_headers(data: &[u8]) {
    let Ok(header) = std::str::from_utf8(data) else {
        return;
    };
    let _ = negotiate::negotiate_text_format(header);
    let fallback = negotiate::ScrapeProtocol::PrometheusText0_0_4;
    assert!(
        negotiate::detect_scrape_format(header, Some(fallback)).is_ok(),
        "the fallback always applies"
    );
    for result in [
        negotiate::detect_scrape_format(header, None).err(),
        negotiate::parse_write_protocol(header).err(),
    ] {
        assert!(
            result.is_none_or(|error| error.to_string().len() < 2_000),
            "messages are short"
        );
    }
}

/// Fuzzes OTLP requests in protobuf encoding.
pub(crate) fn fuzz_otlp_protobuf(data: &[u8]) {
    assert_otlp_translation_invariants(data, OtlpEncoding::Protobuf);
}

/// Fuzzes OTLP requests in JSON encoding.
pub(crate) fn fuzz_otlp_json(data: &[u8]) {
    assert_otlp_translation_invariants(data, OtlpEncoding::Json);
}

fn assert_otlp_translation_invariants(data: &[u8], encoding: OtlpEncoding) {
    for (strategy, convert_histograms) in [
        (Strategy::UnderscoreEscapingWithSuffixes, false),
        (Strategy::NoTranslation, true),
    ] {
        let settings = Settings {
            strategy,
            convert_histograms,
            promote_scope: true,
            ..Settings::default()
        };
        let context = Context {
            tenant: TenantId::anonymous(),
            now_ms: 1_700_000_000_000,
            limits: LIMITS,
        };
        let Ok(translated) = translate_otlp_request(data, encoding, &context, &settings) else {
            continue;
        };

        assert!(translated.rejected <= translated.points);
        assert_write_batch_ranges_in_bounds(&translated.batch);

        let mut builder = LabelsBuilder::new();
        for series in &translated.batch.series {
            let region =
                &translated.batch.buffer[series.labels.start as usize..series.labels.end as usize];
            assert!(
                (translated.batch.decode_labels)(region, &mut builder).is_ok(),
                "labels are canonical"
            );
            assert!(
                builder.get(model::METRIC_NAME).is_some(),
                "every series has a name"
            );
        }
    }
}

/// Fuzzes the decompression of snappy blocks.
pub(crate) fn fuzz_snappy(data: &[u8]) {
    if let Ok(out) = snappy::decompress_snappy_block(data, MAX_DECOMPRESSED) {
        assert!(out.len() <= MAX_DECOMPRESSED);
    }
}

/// Fuzzes the decompression of gzip streams.
pub(crate) fn fuzz_gzip(data: &[u8]) {
    if let Ok(out) = gzip::decompress_gzip_with_limit(data, MAX_DECOMPRESSED) {
        assert!(out.len() <= MAX_DECOMPRESSED);
    }
    let _ = gzip::uncompressed_length_from_gzip_trailer(data);
}

/// Checks that all ranges of a batch are in bounds, and that the batch is within the request
/// limits.
fn assert_write_batch_ranges_in_bounds(batch: &WriteBatch) {
    let assert_in_bounds = |range: &std::ops::Range<u32>, length: usize| {
        assert!(
            range.start <= range.end && range.end as usize <= length,
            "{range:?} of {length}"
        );
    };

    for series in &batch.series {
        assert_in_bounds(&series.labels, batch.buffer.len());
        assert_in_bounds(&series.samples, batch.samples.len());
        assert_in_bounds(&series.histograms, batch.histograms.len());
        assert_in_bounds(&series.exemplars, batch.exemplars.len());
        let _ = batch.series_labels(series, &mut LabelsBuilder::new());
    }

    assert!(batch.starts.is_empty() || batch.starts.len() == batch.samples.len());
    assert!(
        16 * (batch.series.len() + batch.samples.len() + batch.histograms.len())
            <= LIMITS.max_decoded_bytes()
    );
}

/// Checks that a histogram's spans match its bucket counts, and that it is not a staleness marker.
fn assert_histogram_is_well_formed(histogram: &Histogram) {
    for (spans, counts) in [
        (&histogram.positive_spans, &histogram.positive_buckets),
        (&histogram.negative_spans, &histogram.negative_buckets),
    ] {
        let covered: u64 = spans.iter().map(|span| u64::from(span.length)).sum();
        assert_eq!(covered, counts.len() as u64);
    }
    assert!(
        !model::is_stale(histogram.sum),
        "a scrape never yields staleness markers"
    );
}
