//! Tracks which series of a shard were written by rules or by the scraper.
//!
//! A shard does not store the origin (rule, scrape or external write) of its series. Its leader
//! derives the origins from writes and saves them in the coordination store, so that the next
//! leader does not count rule output against the tenant's limits. An origin missing from the saved
//! record is restored by the next write.

use model::seam::WriteOrigin;
use model::{Failure, ShardId};
use roaring::RoaringTreemap;

/// The refs of the series written by rules and by the scraper. All other series count as written by
/// external senders.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SeriesOrigins {
    rules: RoaringTreemap,
    scrapes: RoaringTreemap,
}

impl SeriesOrigins {
    /// Returns the key under which the series origins of `shard` are saved in the coordination
    /// store.
    pub(super) fn coordination_store_key(shard: ShardId) -> Vec<u8> {
        replication::coordination::series_origins_key(shard)
    }

    pub(super) fn write_origin_of_series(&self, series_ref: u64) -> WriteOrigin {
        if self.rules.contains(series_ref) {
            WriteOrigin::Rule
        } else if self.scrapes.contains(series_ref) {
            WriteOrigin::Scrape
        } else {
            WriteOrigin::External
        }
    }

    pub(super) fn set_series_origin(&mut self, series_ref: u64, origin: WriteOrigin) {
        for (refs, refs_origin) in [
            (&mut self.rules, WriteOrigin::Rule),
            (&mut self.scrapes, WriteOrigin::Scrape),
        ] {
            if origin == refs_origin {
                refs.insert(series_ref);
            } else {
                refs.remove(series_ref);
            }
        }
    }

    pub(super) fn merge_series_write_origins(&mut self, other: &Self) {
        self.rules |= &other.rules;
        self.scrapes |= &other.scrapes;
    }

    pub(super) fn remove_series_write_origins(&mut self, other: &Self) {
        self.rules -= &other.rules;
        self.scrapes -= &other.scrapes;
    }

    pub(super) fn encode(mut self) -> Result<Vec<u8>, Failure> {
        let mut bytes = Vec::new();
        for refs in [&mut self.rules, &mut self.scrapes] {
            refs.optimize();
            refs.serialize_into(&mut bytes)
                .map_err(|error| Failure::internal(error.to_string()))?;
        }
        Ok(bytes)
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Result<Self, Failure> {
        let mut read_bitmap = || {
            RoaringTreemap::deserialize_from(&mut bytes).map_err(|error| {
                Failure::internal(format!("invalid record of series origins: {error}"))
            })
        };
        Ok(Self {
            rules: read_bitmap()?,
            scrapes: read_bitmap()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_write_origins_are_compact_and_keep_latest_per_series() {
        let mut origins = SeriesOrigins::default();
        (1..100_000).for_each(|reference| origins.set_series_origin(reference, WriteOrigin::Rule));
        origins.set_series_origin(2, WriteOrigin::Scrape);
        origins.set_series_origin(3, WriteOrigin::External);

        let record = origins.encode().unwrap();
        assert!(record.len() < 200, "{} bytes", record.len());
        let restored = SeriesOrigins::decode(&record).unwrap();
        let expected = [
            WriteOrigin::Rule,
            WriteOrigin::Scrape,
            WriteOrigin::External,
        ];
        assert_eq!(
            [1, 2, 3].map(|reference| restored.write_origin_of_series(reference)),
            expected
        );
        assert!(SeriesOrigins::decode(&record[..20]).is_err());
    }
}
