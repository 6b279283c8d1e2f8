//! Cardinality statistics of an in-memory index, for the status page.

use roaring::RoaringBitmap;

use super::MemIndex;

impl MemIndex {
    /// Returns the name, value and series count of every label pair, not counting the `excluded`
    /// series.
    pub fn series_counts_by_label_pair<'a>(
        &'a self,
        excluded: &'a RoaringBitmap,
    ) -> impl Iterator<Item = (&'a str, &'a str, u64)> {
        self.label_pairs_in_use().filter_map(|pair| {
            let (name, value) = self.label_name_and_value(pair);
            let series = pair.postings.count_series_excluding(excluded);
            (series > 0).then_some((name, value, series))
        })
    }
}
