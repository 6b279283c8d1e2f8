//! Caches selections shared by expressions at the same evaluation time, because rules of a group often select the same
//! series.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use model::seam::{SelectRequest, SeriesData, SeriesExemplars, SeriesIter, SeriesSource};
use model::{Failure, Labels, Matcher, MetricMetadata, TenantId, TimeRange};
use parking_lot::Mutex;

use crate::distributed::candidates::SelectorNeeds;

/// The most that is kept of all selectors together, bytes; what is more is read again.
const MOST: usize = 16 << 20;

/// Series by the matchers and times that selected them.
type CachedSelections = HashMap<(String, TimeRange), Arc<[SeriesData]>>;

/// What is kept for expressions that come later. They must read the same snapshots.
#[derive(Debug, Default)]
pub(crate) struct SelectCache {
    /// Matchers that several selectors have.
    wanted: HashSet<String>,
    found: Mutex<CachedSelections>,
    bytes: AtomicUsize,
}

impl SelectCache {
    /// For the selectors `needs` of all expressions.
    pub(crate) fn of<'n>(needs: impl Iterator<Item = &'n SelectorNeeds<'n>>) -> Self {
        let (mut seen, mut wanted) = (HashSet::new(), HashSet::new());
        for need in needs {
            let key = (text(need.matchers), need.range);
            if seen.contains(&key) {
                wanted.insert(key.0);
            } else {
                seen.insert(key);
            }
        }
        Self { wanted, ..Self::default() }
    }
}

fn text(matchers: &[Matcher]) -> String {
    let mut text = String::new();
    for matcher in matchers {
        // Writing into a String cannot fail.
        let _ = write!(text, "{matcher},");
    }
    text
}

/// What a series takes in memory, about.
fn size(data: &SeriesData) -> usize {
    let samples = 8 * (data.stamps.len() + data.values.len() + data.starts.len());
    let histograms: usize = data.histograms.iter().map(|(_, h)| 256 + 8 * h.positive_buckets.len()).sum();
    size_of::<SeriesData>() + data.labels.as_bytes().len() + samples + histograms
}

/// `source` for one of the expressions.
pub(crate) struct CachingSource<S> {
    pub(crate) source: S,
    pub(crate) repeats: Arc<SelectCache>,
}

impl<S: SeriesSource> SeriesSource for CachingSource<S> {
    fn select<'a>(&'a self, request: &SelectRequest) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let repeats = &*self.repeats;
        if repeats.wanted.is_empty() {
            return self.source.select(request);
        }
        let key = (text(&request.matchers), request.range);
        if !repeats.wanted.contains(&key.0) {
            return self.source.select(request);
        }
        let found = repeats.found.lock().get(&key).cloned();
        if let Some(all) = found {
            return Ok(Box::new(Again { all, next: 0, request: request.clone() }));
        }
        let source = self.source.select(request)?;
        Ok(Box::new(First { source, repeats, key: Some(key), kept: Vec::new(), bytes: 0 }))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        self.source.series(request, limit)
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        self.source.label_names(request, limit)
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        self.source.label_values(request, name, limit)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        self.source.exemplars(request)
    }

    fn metadata(&self, tenant: &TenantId, family: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
        self.source.metadata(tenant, family)
    }
}

/// Reads, and keeps what it reads.
struct First<'a> {
    source: Box<dyn SeriesIter + 'a>,
    repeats: &'a SelectCache,
    /// None once it is kept, or too much.
    key: Option<(String, TimeRange)>,
    kept: Vec<SeriesData>,
    /// Of `kept`, counted in `repeats`.
    bytes: usize,
}

impl First<'_> {
    fn forget(&mut self) {
        self.key = None;
        self.kept = Vec::new();
        self.repeats.bytes.fetch_sub(std::mem::take(&mut self.bytes), Ordering::Relaxed);
    }
}

impl Drop for First<'_> {
    fn drop(&mut self) {
        // Who reads may stop before the end.
        self.forget();
    }
}

impl SeriesIter for First<'_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        if self.source.next_series(out)? {
            if self.key.is_some() {
                let more = size(out);
                self.bytes += more;
                if self.repeats.bytes.fetch_add(more, Ordering::Relaxed) + more > MOST {
                    self.forget();
                } else {
                    self.kept.push(out.clone());
                }
            }
            return Ok(true);
        }
        if let Some(key) = self.key.take() {
            self.bytes = 0;
            self.repeats.found.lock().insert(key, std::mem::take(&mut self.kept).into());
        }
        Ok(false)
    }
}

/// Gives what was kept.
struct Again {
    all: Arc<[SeriesData]>,
    next: usize,
    request: SelectRequest,
}

impl SeriesIter for Again {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        self.request.budget.check()?;
        out.clear();
        let Some(data) = self.all.get(self.next) else { return Ok(false) };
        self.next += 1;
        out.labels = data.labels.clone();
        out.stamps.extend_from_slice(&data.stamps);
        out.values.extend_from_slice(&data.values);
        out.histograms.extend_from_slice(&data.histograms);
        out.starts.extend_from_slice(&data.starts);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::seam::QueryBudget;
    use model::seam::fake::MemorySource;

    /// Counts what it is asked.
    struct Counting(MemorySource, AtomicUsize);

    impl SeriesSource for &Counting {
        fn select<'a>(&'a self, request: &SelectRequest) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
            self.1.fetch_add(1, Ordering::Relaxed);
            self.0.select(request)
        }

        fn series(&self, _: &SelectRequest, _: usize) -> Result<Vec<Labels>, Failure> {
            Ok(Vec::new())
        }

        fn label_names(&self, _: &SelectRequest, _: usize) -> Result<Vec<String>, Failure> {
            Ok(Vec::new())
        }

        fn label_values(&self, _: &SelectRequest, _: &str, _: usize) -> Result<Vec<String>, Failure> {
            Ok(Vec::new())
        }

        fn exemplars(&self, _: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
            Ok(Vec::new())
        }

        fn metadata(&self, _: &TenantId, _: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
            Ok(Vec::new())
        }
    }

    fn counting(series: usize) -> Counting {
        let mut source = MemorySource::new();
        for at in 0..series {
            let at = at.to_string();
            let labels = Labels::from_pairs([("__name__", "a"), ("at", at.as_str())]).unwrap();
            source.push(&labels, 1, 10.0);
            source.push(&labels, 2, 20.0);
        }
        Counting(source, AtomicUsize::new(0))
    }

    /// How many series the selector has, or the first `most` of them.
    fn read(source: &dyn SeriesSource, matcher: &Matcher, until: i64, most: usize) -> usize {
        let request = SelectRequest {
            tenant: TenantId::anonymous(),
            matchers: vec![matcher.clone()],
            range: TimeRange { after: 0, until },
            budget: QueryBudget::unlimited(),
        };
        let mut series = source.select(&request).unwrap();
        let mut data = SeriesData::default();
        let mut count = 0;
        while count < most && series.next_series(&mut data).unwrap() {
            assert_eq!(data.stamps, (1..=until.min(2)).collect::<Vec<_>>());
            assert_eq!(data.values.last(), Some(&(10.0 * until.min(2) as f64)));
            count += 1;
        }
        count
    }

    #[test]
    fn only_what_several_ask_alike_is_read_once() {
        let counting = counting(3);
        let (a, b) = ([Matcher::equal("__name__", "a")], [Matcher::equal("__name__", "b")]);
        let range = TimeRange { after: 0, until: 2 };
        let needs = [&a, &b, &a].map(|matchers| SelectorNeeds { matchers, range });
        let repeats = Arc::new(SelectCache::of(needs.iter()));
        let source = || CachingSource { source: &counting, repeats: Arc::clone(&repeats) };
        let asked = || counting.1.swap(0, Ordering::Relaxed);
        assert_eq!(read(&source(), &a[0], 2, 1), 1);
        assert_eq!(
            (read(&source(), &a[0], 2, 9), asked()),
            (3, 2),
            "what was not read to its end is not kept"
        );
        assert_eq!((read(&source(), &a[0], 2, 9), asked()), (3, 0));
        assert_eq!((read(&source(), &a[0], 1, 9), asked()), (3, 1), "another range");
        assert_eq!((read(&source(), &b[0], 2, 9), read(&source(), &b[0], 2, 9), asked()), (0, 0, 2));
    }

    #[test]
    fn what_is_too_much_is_read_again() {
        let counting = counting(2);
        let a = [Matcher::equal("__name__", "a")];
        let range = TimeRange { after: 0, until: 2 };
        let repeats = Arc::new(SelectCache::of(
            [SelectorNeeds { matchers: &a, range }, SelectorNeeds { matchers: &a, range }].iter(),
        ));
        repeats.bytes.store(MOST - 200, Ordering::Relaxed);
        let source = CachingSource { source: &counting, repeats: Arc::clone(&repeats) };
        assert_eq!((read(&source, &a[0], 2, 9), read(&source, &a[0], 2, 9)), (2, 2));
        assert_eq!(counting.1.load(Ordering::Relaxed), 2);
        assert_eq!(repeats.bytes.load(Ordering::Relaxed), MOST - 200, "nothing is held");
    }
}
