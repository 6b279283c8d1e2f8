//! Tracks which series of a shard were written by rules or by the scraper.
//!
//! A shard does not store origins. Its leader derives them from writes and saves them in the
//! coordination store, so that the next leader does not count rule output against the tenant's
//! limits. An origin missing from the saved record is restored by the next write.

use model::seam::WriteOrigin;
use model::{Failure, ShardId};
use roaring::RoaringTreemap;

/// The refs of the series written by rules and by the scraper. All other series are external.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SeriesOrigins {
    rules: RoaringTreemap,
    scrapes: RoaringTreemap,
}

impl SeriesOrigins {
    /// Returns the key of the shard's record in the coordination store.
    pub(super) fn store_key(shard: ShardId) -> Vec<u8> {
        format!("limits/origins/{}", shard.0).into_bytes()
    }

    pub(super) fn get(&self, reference: u64) -> WriteOrigin {
        if self.rules.contains(reference) {
            WriteOrigin::Rule
        } else if self.scrapes.contains(reference) {
            WriteOrigin::Scrape
        } else {
            WriteOrigin::External
        }
    }

    pub(super) fn set(&mut self, reference: u64, origin: WriteOrigin) {
        for (refs, refs_origin) in
            [(&mut self.rules, WriteOrigin::Rule), (&mut self.scrapes, WriteOrigin::Scrape)]
        {
            if origin == refs_origin {
                refs.insert(reference);
            } else {
                refs.remove(reference);
            }
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.rules |= &other.rules;
        self.scrapes |= &other.scrapes;
    }

    pub(super) fn remove_all(&mut self, other: &Self) {
        self.rules -= &other.rules;
        self.scrapes -= &other.scrapes;
    }

    pub(super) fn encode(mut self) -> Result<Vec<u8>, Failure> {
        let mut bytes = Vec::new();
        for refs in [&mut self.rules, &mut self.scrapes] {
            refs.optimize();
            refs.serialize_into(&mut bytes).map_err(|error| Failure::internal(error.to_string()))?;
        }
        Ok(bytes)
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Result<Self, Failure> {
        let mut read_bitmap = || {
            RoaringTreemap::deserialize_from(&mut bytes)
                .map_err(|error| Failure::internal(format!("invalid record of series origins: {error}")))
        };
        Ok(Self { rules: read_bitmap()?, scrapes: read_bitmap()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_is_small_and_restores_the_last_origin_of_each_series() {
        let mut origins = SeriesOrigins::default();
        (1..100_000).for_each(|reference| origins.set(reference, WriteOrigin::Rule));
        origins.set(2, WriteOrigin::Scrape);
        origins.set(3, WriteOrigin::External);

        let record = origins.encode().unwrap();
        assert!(record.len() < 200, "{} bytes", record.len());
        let restored = SeriesOrigins::decode(&record).unwrap();
        let expected = [WriteOrigin::Rule, WriteOrigin::Scrape, WriteOrigin::External];
        assert_eq!([1, 2, 3].map(|reference| restored.get(reference)), expected);
        assert!(SeriesOrigins::decode(&record[..20]).is_err());
    }
}
