//! Cardinality statistics of an in-memory index, for the status page.

use roaring::RoaringBitmap;

use super::MemIndex;

impl MemIndex {
    /// Name, value and number of series of every label pair, without the series that are `gone`.
    pub fn pair_counts<'a>(
        &'a self,
        gone: &'a RoaringBitmap,
    ) -> impl Iterator<Item = (&'a str, &'a str, u64)> {
        self.pairs_in_use().filter_map(|pair| {
            let ((name, value), series) = (self.texts(pair), pair.postings.len_without(gone));
            (series > 0).then_some((name, value, series))
        })
    }
}
