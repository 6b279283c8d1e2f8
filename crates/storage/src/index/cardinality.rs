//! Figures of an index in memory for the status page.

use model::METRIC_NAME;
use roaring::RoaringBitmap;

use super::MemIndex;

/// The largest of each kind, largest first, equal ones by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cardinality {
    /// Number of series.
    pub series: u64,
    /// Number of distinct label pairs.
    pub label_pairs: u64,
    /// Series by metric name.
    pub series_by_metric: Vec<(String, u64)>,
    /// Number of values by label name.
    pub values_by_label: Vec<(String, u64)>,
    /// Bytes of the values by label name.
    pub memory_by_label: Vec<(String, u64)>,
    /// Series by `name=value`.
    pub series_by_pair: Vec<(String, u64)>,
}

impl MemIndex {
    /// The `limit` largest of each kind (0 = all), of the series that are not `gone`.
    pub fn cardinality(&self, limit: usize, gone: &RoaringBitmap) -> Cardinality {
        let mut figures = Cardinality { series: self.len() - gone.len(), ..Cardinality::default() };
        let mut metrics: Vec<(&str, u64)> = Vec::new();
        let mut pairs: Vec<((&str, &str), u64)> = Vec::with_capacity(self.label_pairs());
        // Values and their bytes, by name.
        let mut by_name: Vec<(&str, u64, u64)> = Vec::new();
        for (number, name) in self.names_in_use() {
            by_name.resize(number as usize + 1, ("", 0, 0));
            by_name[number as usize].0 = &name.text;
        }
        for pair in self.pairs_in_use() {
            let series = pair.postings.len_without(gone);
            let Some((name, values, bytes)) = by_name.get_mut(pair.name as usize).filter(|_| series > 0)
            else {
                continue;
            };
            let (_, value) = self.texts(pair);
            *values += 1;
            *bytes += value.len() as u64;
            pairs.push(((*name, value), series));
            if *name == METRIC_NAME {
                metrics.push((value, series));
            }
        }
        figures.label_pairs = pairs.len() as u64;
        for (name, values, bytes) in by_name.into_iter().filter(|(_, values, _)| *values > 0) {
            figures.values_by_label.push((name.to_owned(), values));
            figures.memory_by_label.push((name.to_owned(), bytes));
        }
        figures.series_by_metric =
            largest(metrics, limit).into_iter().map(|(name, n)| (name.to_owned(), n)).collect();
        figures.series_by_pair = largest(pairs, limit)
            .into_iter()
            .map(|((name, value), n)| (format!("{name}={value}"), n))
            .collect();
        figures.values_by_label = largest(figures.values_by_label, limit);
        figures.memory_by_label = largest(figures.memory_by_label, limit);
        figures
    }
}

/// The `limit` largest (0 = all), in order.
fn largest<T: Ord>(mut all: Vec<(T, u64)>, limit: usize) -> Vec<(T, u64)> {
    let order = |a: &(T, u64), b: &(T, u64)| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0));
    if limit > 0 && limit < all.len() {
        all.select_nth_unstable_by(limit - 1, order);
        all.truncate(limit);
    }
    all.sort_unstable_by(order);
    all
}
