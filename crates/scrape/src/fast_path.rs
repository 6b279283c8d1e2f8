//! The fast path for a scrape that differs from the previous one only in its sample values, as most
//! do. It reuses the parsed labels and shares the previous batch's series list, so that consumers
//! of the batch can tell that the series are unchanged.

use formats::negotiate::ExpositionFormat;
use formats::text::Template;
use model::Sample;
use model::seam::{BatchSeries, Shared};

use crate::append::{AppendStats, ScrapeInput};

/// The sample lines of a body in which no sample has a timestamp or an exemplar.
#[derive(Debug, Default)]
pub(crate) struct SampleLines {
    /// The byte offset in the scrape body at which each sample line ends.
    pub(crate) ends: Vec<u32>,
    /// Whether the sample of each line was appended.
    pub(crate) appended: Vec<bool>,
}

/// The template of a scrape body (its text without the sample values), and the sample counts from
/// parsing it.
#[derive(Clone, Debug)]
pub(crate) struct CachedBody {
    template: Template,
    format: ExpositionFormat,
    appended: Vec<bool>,
    scraped: u64,
    after_relabelling: u64,
    duplicates: u64,
}

/// The previous scrape's body without its sample values, and the series of its batch. With these,
/// the next scrape parses only values.
#[derive(Debug)]
pub(crate) struct FastPathTemplate {
    body: CachedBody,
    series: Shared<BatchSeries>,
}

impl CachedBody {
    /// Caches the text around the sample values of a scrape body that was parsed without error,
    /// given its sample `lines`.
    pub(crate) fn new(
        input: &ScrapeInput<'_>,
        lines: SampleLines,
        stats: &AppendStats,
    ) -> Option<Self> {
        let AppendStats {
            scraped,
            after_relabelling,
            duplicates,
            ..
        } = *stats;
        let template = Template::new(input.body, &lines.ends)?;
        let format = input.format;
        let appended = lines.appended;
        Some(Self {
            template,
            format,
            appended,
            scraped,
            after_relabelling,
            duplicates,
        })
    }

    /// Completes the fast-path template with the `series` of the whole batch, including report
    /// series such as `up`.
    pub(crate) fn into_fast_path_template(self, series: Shared<BatchSeries>) -> FastPathTemplate {
        FastPathTemplate { body: self, series }
    }
}

impl FastPathTemplate {
    /// Parses `input` on the fast path. Returns `None` if it differs from the cached body in more
    /// than its values.
    pub(crate) fn try_parse_sample_values_only(
        &self,
        input: &ScrapeInput<'_>,
    ) -> Option<AppendStats> {
        let cached = &self.body;
        if input.format != cached.format {
            return None;
        }

        let mut samples = Vec::with_capacity(self.series.len());
        let mut appended = cached.appended.iter();
        let matches_template =
            cached
                .template
                .read_sample_values_if_matching(input.body, |value| {
                    if appended.next() == Some(&true) {
                        samples.push(Sample {
                            timestamp: input.timestamp,
                            value,
                        });
                    }
                });

        matches_template.then(|| AppendStats {
            series: self.series.clone(),
            samples,
            scraped: cached.scraped,
            after_relabelling: cached.after_relabelling,
            duplicates: cached.duplicates,
            used_fast_path: true,
            ..AppendStats::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use formats::protobuf::HistogramOptions;
    use model::relabel::{Action, NameScheme, RelabelConfig, Rule};
    use model::seam::{ScrapeMark, WriteBatch};
    use model::{Labels, TenantId};
    use proptest::prelude::*;

    use super::*;
    use crate::append::parse_scrape_into_samples;
    use crate::cache::SeriesCache;
    use crate::config::JobConfig;
    use crate::report::{Report, ReportLabels, build_scrape_batch};

    /// A test helper that turns response bodies of one target into write batches, with the same
    /// steps as a real scrape loop.
    struct Scraper {
        job: JobConfig,
        target: Labels,
        labels: ReportLabels,
        cache: SeriesCache,
        /// The number of scrapes that took the fast path.
        fast_path_scrapes: usize,
    }

    impl Scraper {
        fn new() -> Self {
            let mut job = JobConfig::new("j");
            let dropped = RelabelConfig {
                regex: "d.*".into(),
                action: Action::Drop,
                ..RelabelConfig::default()
            };
            let name = RelabelConfig {
                source_labels: vec!["__name__".into()],
                ..dropped
            };
            job.metric_relabel = vec![Rule::new(name, NameScheme::Utf8).unwrap()];
            let target = Labels::from_pairs([("job", "j"), ("instance", "i")]).unwrap();
            let labels = ReportLabels::new(&target).unwrap();
            Self {
                job,
                target,
                cache: labels.new_series_cache(&crate::SeriesBudget::default()),
                labels,
                fast_path_scrapes: 0,
            }
        }

        /// Scrapes `body`. Returns a text rendering of the batch and the cached metadata, and the
        /// batch itself.
        fn scrape_into_batch(&mut self, body: &str, timestamp: i64) -> (String, WriteBatch) {
            let input = ScrapeInput {
                body: body.as_bytes(),
                format: ExpositionFormat::Prometheus,
                timestamp,
                histograms: HistogramOptions::default(),
                target: &self.target,
                features: crate::Features::default(),
            };

            let (mut appended, result) =
                parse_scrape_into_samples(&input, &self.job, &mut self.cache);
            self.fast_path_scrapes += usize::from(appended.used_fast_path);
            if result.is_err() {
                appended = AppendStats::default();
            }

            let cached_body = appended.cached_body.take();
            let report = Report {
                up: result.is_ok(),
                scraped: appended.scraped,
                after_relabelling: appended.after_relabelling,
                series_added: appended.series_added,
                ..Report::default()
            };
            let duplicates = appended.duplicates;

            let mark = ScrapeMark {
                target: 1,
                timestamp,
            };
            let tenant = TenantId::anonymous();
            let batch = build_scrape_batch(
                &tenant,
                (mark, None),
                self.cache.label_bytes(),
                appended,
                &self.labels,
                &report,
            );

            if let Some(cached_body) = cached_body {
                self.cache
                    .save_scrape_for_fast_parsing(cached_body, &batch.series);
            }
            self.cache.finish_scrape(report.up);
            (
                format!(
                    "{} {duplicates} {:?}",
                    format_write_batch_as_text(&batch),
                    self.cache.all_metadata()
                ),
                batch,
            )
        }
    }

    fn format_write_batch_as_text(batch: &WriteBatch) -> String {
        let series = batch.series.iter().map(|series| {
            let region = &batch.buffer[series.labels.start as usize..series.labels.end as usize];
            let samples =
                &batch.samples[series.samples.start as usize..series.samples.end as usize];
            format!(
                "{:?} {samples:?}",
                Labels::from_canonical_bytes(region).unwrap()
            )
        });
        series.collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn second_scrape_takes_fast_path_and_reuses_series_list() {
        let mut scraper = Scraper::new();
        let mut scrape = |body: &str| {
            let (_, batch) = scraper.scrape_into_batch(body, 5);
            (scraper.fast_path_scrapes, batch)
        };
        let (_, first) = scrape("a 1\nb 2\n");
        let (fast_path_scrapes, second) = scrape("a 3\nb 2e1\n");
        assert!(fast_path_scrapes == 1 && second.has_same_series(&first.weak_series_ref()));
        assert_eq!(scrape("a 3\n").0, 1);
    }

    proptest! {
        /// The fast path gives the same result as a full parse.
        #[test]
        fn values_only_scrape_parsing_matches_a_full_parse(
            texts in proptest::collection::vec(
                proptest::collection::vec("a|b|da|a\\{x=\"[12]\"\\}|# TYPE a (counter|gauge)|# HELP [ab] [xy]", 0..6),
                2,
            ),
            scrapes in proptest::collection::vec((0..8usize, proptest::collection::vec("[0-9]{1,3}|NaN|1e3|x", 6)), 1..12),
        ) {
            let mut fast_scraper = Scraper::new();
            let mut full_scraper = Scraper::new();
            for (timestamp, (text, values)) in scrapes.into_iter().enumerate() {
                // Use the first of the two generated bodies in 7 of 8 scrapes, so that the fast
                // path often applies.
                let lines = texts[text / 7].iter().zip(&values);
                let line = |(text, value): (&String, &String)| match text.starts_with('#') {
                    true => format!("{text}\n"),
                    false => format!("{text} {value}\n"),
                };
                let body: String = lines.map(line).collect();
                full_scraper.cache.force_full_parse_of_next_scrape();
                prop_assert_eq!(fast_scraper.scrape_into_batch(&body, timestamp as i64).0, full_scraper.scrape_into_batch(&body, timestamp as i64).0);
            }
            prop_assert_eq!(full_scraper.fast_path_scrapes, 0);
        }
    }
}
