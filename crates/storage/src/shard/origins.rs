//! Stores the [`Origin`] of trimmed day files, and ends the sharing of files that have deleted samples.
//!
//! After a split, a shard keeps the samples of its sibling in being: in an inherited file, or in a
//! backup, which takes the origin of a trimmed file in its place. A deletion is sent to all shards, so
//! each extends it to what it shares.

use model::{Matcher, ShardId, TenantId, TimeRange};

use super::Shard;
use super::keys::{self, StateKind};
use super::persist::STATE_VERSION;
use super::read::selection::{ranges_overlap, time_range_of_day};
use crate::StorageError;
use crate::codec::{Reader, decode_checksummed_record, encode_checksummed_record};
use crate::day_file::{DayFile, DayReader, FileId, Origin};
use crate::head::day_number_of_timestamp;
use crate::index::SeriesIndex as _;
use crate::kv::{Batch, Family};

/// A ref that no series has. It makes an entry of a deletion that may only concern an origin, whose
/// series are unknown.
const REF_OF_ORIGINS: u64 = 0;

pub(super) fn origin_key(shard: ShardId, day: i64) -> Vec<u8> {
    keys::shard_state_key_with_u64_id(shard, StateKind::Origin, day.cast_unsigned())
}

impl Shard {
    pub(super) fn origin_of(&self, file: &DayFile) -> Result<Option<Origin>, StorageError> {
        let Some(record) = self.kv.get(Family::State, &origin_key(self.id, file.day))? else {
            return Ok(None);
        };
        let origin = decode_checksummed_record(STATE_VERSION, &record)
            .and_then(|body| Origin::decode_from(&mut Reader::new(body)))
            .map_err(|error| self.report_corruption("origin of a day file", error.to_string()))?;
        Ok(Some(origin).filter(|origin| origin.hash == file.whole_id().hash))
    }

    /// Returns the origin of `file`, unless that may have deleted or expired samples.
    pub(super) fn origin_for_backups(
        &self,
        file: &DayFile,
    ) -> Result<Option<Origin>, StorageError> {
        let may_have_expired = {
            let head = &self.state.read().head;
            let floor = |tenant| {
                day_number_of_timestamp(head.series_floors.highest_retention_floor(tenant))
            };
            head.tenants.iter().map(floor).any(|floor| file.day < floor)
        };
        match may_have_expired || self.has_deletion_since(file) {
            true => Ok(None),
            false => self.origin_of(file),
        }
    }

    /// Returns whether a deletion that `file` predates overlaps its day, whichever series it names.
    pub(super) fn has_deletion_since(&self, file: &DayFile) -> bool {
        self.state.read().head.tombstones.iter().any(|it| {
            it.index > file.record.sequence
                && !it.is_sample_replacement()
                && ranges_overlap(it.range, time_range_of_day(file.day))
        })
    }

    /// Returns the refs that a deletion needs so that it reaches the shared files of `range`.
    pub(super) fn refs_in_shared_files(
        &self,
        tenant: &TenantId,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<Vec<u64>, StorageError> {
        let mut refs = Vec::new();
        let Some(tenant) = self.state.read().head.find_tenant(tenant.as_str()) else {
            return Ok(refs);
        };
        for file in self.days_with_pages_and_day_files(range).1 {
            refs.extend(self.origin_of(&file)?.map(|_| REF_OF_ORIGINS));
            if file.record.inherited.is_some()
                && let Some(index) = file.load_index_of_all_shards(tenant)?
            {
                let mut reader = DayReader::new(&file)?;
                for matchers in selectors {
                    let found = index.select_series(matchers);
                    for ordinal in found.map_err(|error| file.report_index_error(error))? {
                        refs.push(reader.locate_series_by_ordinal(ordinal)?.2);
                    }
                }
            }
        }
        Ok(refs)
    }

    /// Records that the file `id` has all samples that the shard owns in `inherited`, and no others.
    pub(super) fn add_origin_to_batch(
        &self,
        id: FileId,
        inherited: &DayFile,
        batch: &mut Batch,
    ) -> Result<(), StorageError> {
        let keys = self.state.read().head.range;
        let Some((keys, parent)) = keys.zip(inherited.record.inherited) else {
            return Ok(());
        };
        let mut ancestors = vec![(inherited.whole_id(), parent)];
        ancestors
            .extend((self.origin_for_backups(inherited)?.into_iter()).flat_map(|it| it.ancestors));
        let (hash, mut body) = (id.hash, Vec::new());
        Origin {
            hash,
            keys,
            ancestors,
        }
        .encode_into(&mut body);
        let record = encode_checksummed_record(STATE_VERSION, &body);
        batch.put(Family::State, origin_key(self.id, inherited.day), record);
        Ok(())
    }

    pub(super) fn remove_origin(&self, day: i64) -> Result<(), StorageError> {
        let key = origin_key(self.id, day);
        if self.kv.get(Family::State, &key)?.is_none() {
            return Ok(());
        }
        let mut batch = Batch::default();
        batch.delete(Family::State, key);
        self.kv.write(batch)
    }
}
