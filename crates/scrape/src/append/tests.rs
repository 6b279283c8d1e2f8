//! Tests of body parsing. Each compares rendered `{labels} value@timestamp` lines and counts.

use model::relabel::{Action, RelabelConfig, Rule};

use super::*;
use formats::negotiate::ExpositionFormat::{OpenMetrics, Prometheus, Protobuf};

const NOW: i64 = 1_000_000;

struct Fixture {
    job: JobConfig,
    target: Labels,
    cache: SeriesCache,
    format: ExpositionFormat,
    histograms: HistogramOptions,
    type_and_unit_labels: bool,
}

impl Fixture {
    fn new(configure: impl FnOnce(&mut JobConfig)) -> Self {
        let mut job = JobConfig::new("j");
        configure(&mut job);
        let target = Labels::from_pairs([("job", "j"), ("instance", "i")]).unwrap();
        Self {
            job,
            target,
            cache: SeriesCache::default(),
            format: Prometheus,
            histograms: HistogramOptions::default(),
            type_and_unit_labels: false,
        }
    }

    /// Scrapes `body`. Returns one `series value` line per sample, then a line with the counts
    /// `scraped/after/added` and any error.
    fn scrape_and_format(&mut self, body: impl AsRef<[u8]>) -> Vec<String> {
        let input = ScrapeInput {
            body: body.as_ref(),
            format: self.format,
            timestamp: NOW,
            histograms: self.histograms,
            target: &self.target,
            features: Features {
                type_and_unit_labels: self.type_and_unit_labels,
                ..Features::default()
            },
        };
        let (out, result) = parse_scrape_into_samples(&input, &self.job, &mut self.cache);

        let mut lines = Vec::new();
        for series in &out.series {
            let region =
                &self.cache.label_bytes()[series.labels.start as usize..series.labels.end as usize];
            let labels = Labels::from_canonical_bytes(region).unwrap();
            let pairs: Vec<String> = labels
                .iter()
                .filter(|l| *l != ("job", "j") && *l != ("instance", "i"))
                .map(|(n, v)| format!("{n}={v}"))
                .collect();
            for sample in &out.samples[series.samples.start as usize..series.samples.end as usize] {
                let timestamp_suffix = if sample.timestamp == NOW {
                    String::new()
                } else {
                    format!("@{}", sample.timestamp)
                };
                let untracked = if series.untracked { " untracked" } else { "" };
                let exemplars = series.exemplars.len();
                let exemplars = if exemplars > 0 {
                    format!(" +{exemplars}")
                } else {
                    String::new()
                };
                lines.push(format!(
                    "{} {}{timestamp_suffix}{untracked}{exemplars}",
                    pairs.join(","),
                    sample.value
                ));
            }
            let histograms = series.histograms.start as usize..series.histograms.end as usize;
            for (_, h) in &out.histograms[histograms] {
                let exemplars = series.exemplars.len();
                let schema = h.schema;
                let buckets = h.positive_buckets.len();
                lines.push(format!(
                    "{} {schema}/{}/{buckets} +{exemplars}",
                    pairs.join(","),
                    h.count
                ));
            }
        }

        let error = result
            .as_ref()
            .err()
            .map(|e| format!(" {e}"))
            .unwrap_or_default();
        let skipped = match (out.duplicates, out.out_of_bounds) {
            (0, 0) => String::new(),
            (d, b) => format!(" dup={d} far={b}"),
        };
        lines.push(format!(
            "{}/{}/{}{skipped}{error}",
            out.scraped, out.after_relabelling, out.series_added
        ));
        self.cache.finish_scrape(result.is_ok());
        lines
    }
}

fn build_relabel_rule(configure: impl FnOnce(&mut RelabelConfig)) -> Rule {
    let mut config = RelabelConfig::default();
    configure(&mut config);
    Rule::new(config, NameScheme::Utf8).unwrap()
}

#[test]
fn scrape_series_added_counts_only_series_absent_from_the_previous_scrape() {
    let mut fixture = Fixture::new(|_| ());
    let body = "# TYPE a counter\na{x=\"1\"} 1\na{x=\"2\"} 2\nb 3\n";
    assert_eq!(
        fixture.scrape_and_format(body),
        [
            "__name__=a,x=1 1",
            "__name__=a,x=2 2",
            "__name__=b 3",
            "3/3/3"
        ]
    );
    assert_eq!(
        fixture.scrape_and_format(body),
        [
            "__name__=a,x=1 1",
            "__name__=a,x=2 2",
            "__name__=b 3",
            "3/3/0"
        ]
    );
    assert_eq!(
        fixture.scrape_and_format("c 1\nb 3\n"),
        ["__name__=c 1", "__name__=b 3", "2/2/1"]
    );
    assert_eq!(
        fixture.scrape_and_format("a{x=\"1\"} 1\n"),
        ["__name__=a,x=1 1", "1/1/1"]
    );
}

#[test]
fn colliding_labels_get_exported_prefix_unless_honoured() {
    let body = "m{job=\"own\",exported_job=\"older\",instance=\"i2\"} 1\n";
    let mut fixture = Fixture::new(|_| ());
    assert_eq!(
        fixture.scrape_and_format(body)[0],
        "__name__=m,exported_exported_job=own,exported_instance=i2,exported_job=older 1"
    );
    let mut fixture = Fixture::new(|job| job.honor_labels = true);
    assert_eq!(
        fixture.scrape_and_format(body)[0],
        "__name__=m,exported_job=older,instance=i2,job=own 1"
    );
}

#[test]
fn empty_scraped_label_suppresses_target_label_with_honor_labels() {
    let body = "m{job=\"\",x=\"1\"} 1\n";
    let labels = |honor: bool| {
        let mut fixture = Fixture::new(|job| job.honor_labels = honor);
        assert_eq!(fixture.scrape_and_format(body)[0], "__name__=m,x=1 1");
        let labels = Labels::from_canonical_bytes(fixture.cache.label_bytes()).unwrap();
        (
            labels.get("job").map(str::to_owned),
            labels.get("instance").map(str::to_owned),
        )
    };
    assert_eq!(labels(true), (None, Some("i".into())));
    assert_eq!(labels(false), (Some("j".into()), Some("i".into())));
}

#[test]
fn type_and_unit_are_added_as_labels() {
    let mut fixture = Fixture::new(|_| ());
    (fixture.type_and_unit_labels, fixture.format) = (true, OpenMetrics);
    let body = "# TYPE a_seconds counter\n# UNIT a_seconds seconds\na_seconds_total{__type__=\"own\"} 1\n\
                # TYPE b gauge\nb{__unit__=\"own\"} 2\n# TYPE c unknown\nc 3\n# EOF\n";
    let want = [
        "__name__=a_seconds_total,__type__=counter,__unit__=seconds 1",
        "__name__=b,__type__=gauge,__unit__=own 2",
        "__name__=c 3",
        "3/3/3",
    ];

    assert_eq!(fixture.scrape_and_format(body), want);
    assert_eq!(fixture.scrape_and_format(body)[3], "3/3/0");

    let other = body.replace("TYPE b gauge", "TYPE b info");
    assert_eq!(
        fixture.scrape_and_format(other)[1],
        "__name__=b,__type__=info,__unit__=own 2",
        "the type is part of the cache key"
    );
}

#[test]
fn exposed_timestamps_follow_job_settings() {
    let body = "a 1 5000\na 2 6000\nb 1\nfar 1 9999999999\n";
    let mut fixture = Fixture::new(|_| ());
    let want = [
        "__name__=a 1@5000 untracked",
        "__name__=a 2@6000 untracked",
        "__name__=b 1",
        "4/4/2 dup=0 far=1",
    ];
    assert_eq!(fixture.scrape_and_format(body), want);
    let mut fixture = Fixture::new(|job| job.track_timestamps_staleness = true);
    assert_eq!(fixture.scrape_and_format(body)[0], "__name__=a 1@5000");
    let mut fixture = Fixture::new(|job| job.honor_timestamps = false);
    assert_eq!(
        fixture.scrape_and_format(body),
        [
            "__name__=a 1",
            "__name__=b 1",
            "__name__=far 1",
            "4/4/3 dup=1 far=0"
        ]
    );
}

#[test]
fn metric_relabelling_drops_and_renames_series() {
    let mut fixture = Fixture::new(|job| {
        job.metric_relabel = vec![
            build_relabel_rule(|r| {
                (r.source_labels, r.regex, r.action) =
                    (vec!["__name__".into()], "go_.*".into(), Action::Drop);
            }),
            build_relabel_rule(|r| {
                (r.source_labels, r.target_label, r.regex, r.replacement) = (
                    vec!["__name__".into()],
                    "__name__".into(),
                    "old_(.*)".into(),
                    "new_$1".into(),
                );
            }),
        ];
    });

    let body = "go_gc 1\nold_x 2\n";
    assert_eq!(
        fixture.scrape_and_format(body),
        ["__name__=new_x 2", "2/1/1"]
    );
    assert_eq!(
        fixture.scrape_and_format(body),
        ["__name__=new_x 2", "2/1/0"]
    );

    let mut fixture = Fixture::new(|job| {
        job.metric_relabel = vec![build_relabel_rule(|r| {
            (r.regex, r.action) = ("__name__".into(), Action::LabelDrop)
        })];
    });
    assert_eq!(
        fixture.scrape_and_format("a 1\n"),
        ["1/0/0 missing metric name (__name__ label)"]
    );
}

#[test]
fn sample_and_label_limits_fail_the_scrape() {
    let mut fixture = Fixture::new(|job| job.sample_limit = 2);
    assert_eq!(
        fixture.scrape_and_format("a 1\nb 1\n").last().unwrap(),
        "2/2/2"
    );
    assert_eq!(
        fixture
            .scrape_and_format("a 1\nb 1\nc 1\nd 1\n")
            .last()
            .unwrap(),
        "4/4/0 sample limit exceeded"
    );

    let mut fixture = Fixture::new(|job| job.label_limit = 3);
    assert_eq!(fixture.scrape_and_format("a 1\n").last().unwrap(), "1/1/1");
    assert_eq!(
        fixture.scrape_and_format("a{x=\"1\"} 1\n").last().unwrap(),
        "1/0/0 label_limit exceeded (metric: a, number of labels: 4, limit: 3)"
    );

    let mut fixture = Fixture::new(|job| job.label_name_length_limit = 8);
    assert_eq!(
        fixture
            .scrape_and_format("a{too_long_a_name=\"1\"} 1\n")
            .last()
            .unwrap(),
        "1/0/0 label_name_length_limit exceeded (metric: a, label name: too_long_a_name, length: 15, limit: 8)"
    );

    let mut fixture = Fixture::new(|job| job.label_value_length_limit = 3);
    assert_eq!(
        fixture
            .scrape_and_format("a{x=\"12345\"} 1\n")
            .last()
            .unwrap(),
        "1/0/0 label_value_length_limit exceeded (metric: a, label name: x, value: \"12345\", length: 5, limit: 3)"
    );
}

#[test]
fn legacy_name_scheme_rejects_utf8_names() {
    let body = "{\"a.b\",\"x.y\"=\"1\"} 1\n";
    assert_eq!(
        Fixture::new(|_| ()).scrape_and_format(body)[0],
        "__name__=a.b,x.y=1 1"
    );
    let mut fixture = Fixture::new(|job| job.name_scheme = NameScheme::Legacy);
    assert!(fixture.scrape_and_format(body)[0].contains("invalid metric name or label names"));
}

#[test]
fn a_series_stays_listed_while_its_start_timestamp_is_synthesized() {
    let input = ScrapeInput {
        body: b"# TYPE c_total counter\nc_total 7\n",
        format: Prometheus,
        timestamp: NOW,
        histograms: HistogramOptions::default(),
        target: &Labels::empty(),
        features: Features {
            synthesize_starts: true,
            ..Features::default()
        },
    };
    let (out, result) =
        parse_scrape_into_samples(&input, &JobConfig::new("j"), &mut SeriesCache::default());
    assert!(result.is_ok());
    assert_eq!((out.series.len(), out.samples.len()), (1, 0));
}

#[test]
fn malformed_body_fails_the_scrape() {
    let mut fixture = Fixture::new(|_| ());
    assert!(fixture.scrape_and_format("a 1\n<html>\n")[1].starts_with("1/1/1 "));
    assert!(fixture.scrape_and_format("a{x=\"1\",x=\"2\"} 1\n")[0].contains("\"x\" appears twice"));
}

#[test]
fn openmetrics_exemplars_and_metadata_are_ingested() {
    let mut fixture = Fixture::new(|_| ());
    fixture.format = OpenMetrics;
    let body = "# TYPE req counter\n# UNIT req \n# HELP req Requests.\nreq_total 5 # {id=\"x\"} 1\n# EOF\n";
    assert_eq!(
        fixture.scrape_and_format(body),
        ["__name__=req_total 5 +1", "1/1/1"]
    );
    let metadata = fixture
        .cache
        .take_unsent_metadata(&parking_lot::Mutex::default());
    assert_eq!(
        (metadata[0].family.as_str(), metadata[0].help.as_str()),
        ("req", "Requests.")
    );
    assert!(fixture.scrape_and_format("a 1\n")[0].len() > 3);
    fixture.format = Prometheus;
    assert_eq!(
        fixture.scrape_and_format("# TYPE h histogram\nh_bucket{le=\"1\"} 2\n")[0],
        "__name__=h_bucket,le=1.0 2"
    );
}

/// Encodes a length-delimited metric family `h` with one histogram made of `fields`.
fn encode_histogram_family(fields: &[u8]) -> Vec<u8> {
    let field = |number: u8, bytes: &[u8]| {
        let mut out = vec![number << 3 | 2];
        out.extend(encode_varint(bytes.len() as u64));
        out.extend_from_slice(bytes);
        out
    };
    let family = [field(1, b"h"), vec![0x18, 4], field(4, &field(7, fields))].concat();
    [encode_varint(family.len() as u64), family].concat()
}

fn encode_varint(mut value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
    out
}

/// A native histogram of schema 8 with 100 buckets of one observation each, created at 5 s.
fn hundred_bucket_histogram() -> Vec<u8> {
    // The protobuf fields: sample_count, schema, one span of 100 buckets, the deltas 1, 0, 0 …, and
    // the created timestamp.
    let mut fields = vec![0x08, 100, 0x28, 16, 0x62, 4, 0x08, 0, 0x10, 100];
    fields.extend([0x6a, 100, 2]);
    fields.extend([0; 99]);
    fields.extend([0x7a, 2, 0x08, 5]);
    fields
}

#[test]
fn protobuf_histograms_follow_native_histogram_settings_and_limits() {
    let body = encode_histogram_family(&hundred_bucket_histogram());
    let scrape = |native: bool, change: fn(&mut JobConfig)| {
        let mut fixture = Fixture::new(change);
        fixture.format = Protobuf;
        fixture.histograms.native = native;
        fixture.scrape_and_format(&body)
    };

    assert_eq!(scrape(true, |_| ()), ["__name__=h 8/100/100 +0", "1/1/1"]);
    let classic = [
        "__name__=h_count 100",
        "__name__=h_sum 0",
        "__name__=h_bucket,le=+Inf 100",
        "3/3/3",
    ];
    assert_eq!(scrape(false, |_| ()), classic);
    let limit = |job: &mut JobConfig| job.native_histogram_bucket_limit = 30;
    assert_eq!(scrape(true, limit)[0], "__name__=h 6/100/26 +0");
    let factor = |job: &mut JobConfig| job.native_histogram_min_bucket_factor = 1.1;
    assert_eq!(scrape(true, factor)[0], "__name__=h 2/100/3 +0");
    let samples = |job: &mut JobConfig| job.sample_limit = 2;
    assert_eq!(scrape(false, samples)[2], "3/3/2 sample limit exceeded");

    let mut fixture = Fixture::new(|_| ());
    fixture.format = Protobuf;
    fixture.histograms = HistogramOptions {
        native: true,
        keep_classic: false,
        convert: true,
    };
    fixture.cache.begin_scrape();
    let body = [
        encode_histogram_family(&hundred_bucket_histogram()),
        encode_histogram_family(&[0x08, 1]),
    ]
    .concat();
    let input = ScrapeInput {
        body: &body,
        format: Protobuf,
        timestamp: NOW,
        histograms: fixture.histograms,
        target: &fixture.target,
        features: Features::default(),
    };

    let (out, result) = parse_scrape_into_samples(&input, &fixture.job, &mut fixture.cache);
    result.unwrap();
    assert_eq!(
        (out.histograms.len(), out.duplicates, out.starts.len()),
        (1, 1, 0)
    );
    assert_eq!(
        fixture
            .cache
            .take_unsent_metadata(&parking_lot::Mutex::default())[0]
            .kind,
        MetricKind::Histogram
    );
    assert!(
        scrape(true, |_| ()).len() == 2
            && fixture.scrape_and_format([9, 1])[0].contains("length beyond the end")
    );
}

#[test]
fn each_sample_of_a_scraped_protobuf_histogram_gets_its_start_timestamp() {
    let mut fixture = Fixture::new(|_| ());
    fixture.cache.begin_scrape();
    let body = encode_histogram_family(&hundred_bucket_histogram());
    let input = ScrapeInput {
        body: &body,
        format: Protobuf,
        timestamp: NOW,
        histograms: HistogramOptions::default(),
        target: &fixture.target,
        features: Features::default(),
    };

    let (out, result) = parse_scrape_into_samples(&input, &fixture.job, &mut fixture.cache);
    result.unwrap();
    assert_eq!(out.starts, [5000; 3]);
}

#[test]
fn classic_histograms_are_converted_to_custom_buckets() {
    let body = "# TYPE h histogram\nh_bucket{le=\"1\"} 2\nh_bucket{le=\"+Inf\"} 5\nh_sum 7\nh_count 5\n# TYPE g gauge\ng 1\n";
    let mut fixture = Fixture::new(|_| ());
    fixture.histograms.convert = true;
    assert_eq!(
        fixture.scrape_and_format(body),
        ["__name__=h -53/5/2 +0", "__name__=g 1", "2/2/2"]
    );
    assert_eq!(
        fixture.scrape_and_format(body),
        ["__name__=h -53/5/2 +0", "__name__=g 1", "2/2/0"]
    );
    fixture.histograms.keep_classic = true;
    let kept = fixture.scrape_and_format(body);
    assert_eq!(kept.len(), 7, "{kept:?}");
    assert_eq!(kept[4], "__name__=h -53/5/2 +0");
    let mut fixture = Fixture::new(|job| job.native_histogram_bucket_limit = 1);
    fixture.histograms.convert = true;
    assert_eq!(
        fixture.scrape_and_format(body),
        ["__name__=g 1", "2/2/1 histogram bucket limit exceeded"]
    );
}

#[test]
fn without_memory_new_series_are_skipped_and_existing_ones_continue() {
    let budget = crate::SeriesBudget::new(500);
    let mut fixture = Fixture::new(|_| ());
    fixture.cache = SeriesCache::new(&[], &budget);
    let mut stored = |body: &str| fixture.scrape_and_format(body).len() - 1;
    assert_eq!(stored("a 1\nb 1\nc 1\n"), 2);
    assert_eq!(stored("c 1\na 1\nb 1\n"), 2);
    // The room of `b` is free after the first scrape without it.
    assert_eq!(stored("a 1\nc 1\n"), 1);
    assert_eq!(stored("a 1\nc 1\n"), 2);
    drop(fixture);
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn the_limit_on_labels_counts_only_the_current_scrape() {
    let mut fixture = Fixture::new(|_| ());
    fixture.target = fixture.target.with_label("job", &"j".repeat(1_000_000));
    let mut scrape = |series: std::ops::Range<u32>, body_size_limit| {
        fixture.job.body_size_limit = body_size_limit;
        let body = String::from_iter(series.map(|it| format!("m{it} 1\n")));
        let input = ScrapeInput {
            body: body.as_bytes(),
            format: Prometheus,
            timestamp: NOW,
            histograms: fixture.histograms,
            target: &fixture.target,
            features: Features::default(),
        };
        let (_, result) = parse_scrape_into_samples(&input, &fixture.job, &mut fixture.cache);
        fixture.cache.finish_scrape(result.is_ok());
        result.map_err(|error| error.to_string())
    };
    assert_eq!(scrape(0..170, 0), Ok(()));
    assert_eq!(scrape(120..290, 0), Ok(()));
    let error = scrape(120..390, 0).unwrap_err();
    assert!(error.contains("268435456 bytes") && error.contains("body_size_limit"));
    assert_eq!(scrape(120..390, 65 << 20), Ok(()));
}
