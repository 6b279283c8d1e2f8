//! The inherited files from which a file was trimmed. They have exactly its samples, among those of
//! other shards, so a backup that has one of them needs no other.

use std::sync::Arc;

use model::seam::SeriesData;
use model::{ShardId, TenantId};

use super::{DayFile, DayWriter, FileId, FileLayout, FileRecord, SeriesScan};
use crate::StorageError;
use crate::codec::{DecodeError, Reader, put_varint};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The hash of the trimmed file. The origin says nothing about any other.
    pub(crate) hash: u128,
    /// The first and last placement key of the series that it has kept.
    pub(crate) keys: (u64, u64),
    /// Each file with the shard that has handed it down, newest first.
    pub(crate) ancestors: Vec<(FileId, ShardId)>,
}

impl Origin {
    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.hash.to_le_bytes());
        for number in [self.keys.0, self.keys.1, self.ancestors.len() as u64] {
            put_varint(out, number);
        }
        for (id, shard) in &self.ancestors {
            id.encode_into(out);
            put_varint(out, shard.0.into());
        }
    }

    pub(crate) fn decode_from(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut origin = Self {
            hash: reader.read_u128()?,
            keys: (reader.read_varint()?, reader.read_varint()?),
            ancestors: Vec::new(),
        };
        for _ in 0..reader.read_count(18)? {
            let id = FileId::decode_from(reader)?;
            (origin.ancestors).push((id, ShardId(reader.read_varint32("shard")?)));
        }
        Ok(origin)
    }

    /// Writes the trimmed file again, beside `ancestor`, which nothing else may be reading.
    pub(crate) fn trim_again(
        &self,
        ancestor: &Arc<DayFile>,
        tenants: &[TenantId],
    ) -> Result<Arc<DayFile>, StorageError> {
        ancestor.shard.set_owned_range(Some(self.keys), tenants);
        let mut id = None;
        // The origin does not say which data format the cluster had.
        for layout in FileLayout::ALL {
            let mut scan = SeriesScan::new(ancestor, &ancestor.tenant_numbers()?)?;
            let mut writer = DayWriter::new(&ancestor.shard, ancestor.day, layout)?;
            let mut data = SeriesData::default();
            while let Some(series) = scan.next(&mut data)? {
                writer.add_series(&series, &data)?;
            }
            id = writer.finish_day_file_with_hash(Some(self.hash))?;
            if id.is_some() {
                break;
            }
        }
        let reason = "this version does not write the same bytes; use the one that split the shard";
        let record = FileRecord {
            id: id.ok_or_else(|| model::Failure::internal(reason))?,
            inherited: None,
            ..ancestor.record
        };
        Ok(DayFile::new(&ancestor.shard, ancestor.day, record))
    }
}
