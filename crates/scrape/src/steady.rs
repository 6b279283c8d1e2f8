//! The fast path for a scrape that differs from the previous one only in its values, as most do. The parsed series are
//! reused, and so is the series list, which consumers of the batch recognise.

use formats::negotiate::ExpositionFormat;
use formats::text::Template;
use model::Sample;
use model::seam::{BatchSeries, Shared};

use crate::append::{AppendStats, ScrapeInput};

/// The lines of samples in a body, where none has a timestamp or an exemplar.
#[derive(Debug, Default)]
pub(crate) struct Lines {
    /// Where each ends.
    pub(crate) ends: Vec<u32>,
    /// Whether its value was taken.
    pub(crate) taken: Vec<bool>,
}

/// A body without its values, and what was made of it.
#[derive(Clone, Debug)]
pub(crate) struct CachedBody {
    template: Template,
    format: ExpositionFormat,
    taken: Vec<bool>,
    scraped: u64,
    after_relabelling: u64,
    duplicates: u64,
}

/// The same with the series of its batch.
#[derive(Debug)]
pub(crate) struct SteadyScrape {
    known: CachedBody,
    series: Shared<BatchSeries>,
}

impl CachedBody {
    /// What is known from a body with these `lines`, of which all was `appended`.
    pub(crate) fn new(scraped: &ScrapeInput<'_>, lines: Lines, appended: &AppendStats) -> Option<Self> {
        let AppendStats { scraped: count, after_relabelling, duplicates, .. } = *appended;
        let template = Template::new(scraped.body, &lines.ends)?;
        let (format, taken) = (scraped.format, lines.taken);
        Some(Self { template, format, taken, scraped: count, after_relabelling, duplicates })
    }

    /// `series` are those of the whole batch, the report's too.
    pub(crate) fn with(self, series: Shared<BatchSeries>) -> SteadyScrape {
        SteadyScrape { known: self, series }
    }
}

impl SteadyScrape {
    /// What was `scraped`, if it differs in the values alone.
    pub(crate) fn read(&self, scraped: &ScrapeInput<'_>) -> Option<AppendStats> {
        let known = &self.known;
        if scraped.format != known.format {
            return None;
        }
        let mut samples = Vec::with_capacity(self.series.len());
        let mut taken = known.taken.iter();
        let is_same = known.template.read(scraped.body, |value| {
            if taken.next() == Some(&true) {
                samples.push(Sample { timestamp: scraped.timestamp, value });
            }
        });
        is_same.then(|| AppendStats {
            series: self.series.clone(),
            samples,
            scraped: known.scraped,
            after_relabelling: known.after_relabelling,
            duplicates: known.duplicates,
            is_steady: true,
            ..AppendStats::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use formats::protobuf::Histograms;
    use model::relabel::{Action, NameScheme, RelabelConfig, Rule};
    use model::seam::{ScrapeMark, WriteBatch};
    use model::{Labels, TenantId};
    use proptest::prelude::*;

    use super::*;
    use crate::append::append;
    use crate::cache::SeriesCache;
    use crate::config::JobConfig;
    use crate::report::{Report, ReportLabels, batch};

    /// A target as its loop scrapes it.
    struct Scraper {
        job: JobConfig,
        target: Labels,
        labels: ReportLabels,
        cache: SeriesCache,
        /// Scrapes that were recognised.
        steady: usize,
    }

    impl Scraper {
        fn new() -> Self {
            let mut job = JobConfig::new("j");
            let dropped =
                RelabelConfig { regex: "d.*".into(), action: Action::Drop, ..RelabelConfig::default() };
            let name = RelabelConfig { source_labels: vec!["__name__".into()], ..dropped };
            job.metric_relabel = vec![Rule::new(name, NameScheme::Utf8).unwrap()];
            let target = Labels::from_pairs([("job", "j"), ("instance", "i")]).unwrap();
            let labels = ReportLabels::new(&target).unwrap();
            Self { job, target, cache: labels.cache(), labels, steady: 0 }
        }

        /// What a scrape's batch has, with what is known of metadata then; and the batch.
        fn scrape(&mut self, body: &str, timestamp: i64) -> (String, WriteBatch) {
            let scraped = ScrapeInput {
                body: body.as_bytes(),
                format: ExpositionFormat::Prometheus,
                timestamp,
                histograms: Histograms::default(),
                target: &self.target,
                typed: false,
            };
            let (mut appended, result) = append(&scraped, &self.job, &mut self.cache);
            self.steady += usize::from(appended.is_steady);
            if result.is_err() {
                appended = AppendStats::default();
            }
            let known = appended.known.take();
            let report = Report {
                up: result.is_ok(),
                scraped: appended.scraped,
                after_relabelling: appended.after_relabelling,
                series_added: appended.series_added,
                ..Report::default()
            };
            let left_out = appended.duplicates;
            let mark = ScrapeMark { target: 1, timestamp };
            let tenant = TenantId::anonymous();
            let batch =
                batch(&tenant, (mark, None), self.cache.label_bytes(), appended, &self.labels, &report);
            if let Some(known) = known {
                self.cache.keep_steady(known, &batch.series);
            }
            self.cache.finish(report.up);
            (format!("{} {left_out} {:?}", shown(&batch), self.cache.metadata()), batch)
        }
    }

    fn shown(batch: &WriteBatch) -> String {
        let series = batch.series.iter().map(|series| {
            let region = &batch.buffer[series.labels.start as usize..series.labels.end as usize];
            let samples = &batch.samples[series.samples.start as usize..series.samples.end as usize];
            format!("{:?} {samples:?}", Labels::from_canonical(region).unwrap())
        });
        series.collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn the_second_scrape_is_recognised_and_has_the_list_of_the_first() {
        let mut scraper = Scraper::new();
        let mut scrape = |body: &str| {
            let (_, batch) = scraper.scrape(body, 5);
            (scraper.steady, batch)
        };
        let (_, first) = scrape("a 1\nb 2\n");
        let (steady, second) = scrape("a 3\nb 2e1\n");
        assert!(steady == 1 && second.has_series(&first.met_series()));
        assert_eq!(scrape("a 3\n").0, 1);
    }

    proptest! {
        /// A scrape comes to the same whether it is recognised or read.
        #[test]
        fn recognised_scrapes_are_as_if_they_were_read(
            texts in proptest::collection::vec(
                proptest::collection::vec("a|b|da|a\\{x=\"[12]\"\\}|# TYPE a (counter|gauge)|# HELP [ab] [xy]", 0..6),
                2,
            ),
            scrapes in proptest::collection::vec((0..8usize, proptest::collection::vec("[0-9]{1,3}|NaN|1e3|x", 6)), 1..12),
        ) {
            let (mut steady, mut read) = (Scraper::new(), Scraper::new());
            for (at, (text, values)) in scrapes.into_iter().enumerate() {
                // Mostly the same text again.
                let lines = texts[text / 7].iter().zip(&values);
                let line = |(text, value): (&String, &String)| match text.starts_with('#') {
                    true => format!("{text}\n"),
                    false => format!("{text} {value}\n"),
                };
                let body: String = lines.map(line).collect();
                read.cache.forget_steady();
                prop_assert_eq!(steady.scrape(&body, at as i64).0, read.scrape(&body, at as i64).0);
            }
            prop_assert_eq!(read.steady, 0);
        }
    }
}
