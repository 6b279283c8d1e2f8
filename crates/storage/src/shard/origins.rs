//! Stores the [`Origin`] of trimmed day files.

use model::ShardId;

use super::Shard;
use super::keys::{self, StateKind};
use super::persist::STATE_VERSION;
use crate::StorageError;
use crate::codec::{Reader, decode_checksummed_record, encode_checksummed_record};
use crate::day_file::{DayFile, FileId, Origin};
use crate::kv::{Batch, Family};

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
        ancestors.extend((self.origin_of(inherited)?.into_iter()).flat_map(|it| it.ancestors));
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
