//! Salvages the day files of a closed store: a corrupt file is replaced by one with its intact series.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::ShardId;
use model::seam::SeriesData;

use super::{DayCache, DayFile, DayWriter, FileId, FileRecord, SUFFIX, SeriesScan, ShardFiles};
use crate::StorageError;
use crate::kv::{Batch, Family, Kv};
use crate::metrics::Metrics;
use crate::salvage::SalvagedRecord;
use crate::shard::file_key;

const CACHE_BYTES: usize = 64 << 20;
const STEP_BYTES: u64 = 4 << 20;

/// Shard, day and record of a file.
pub(crate) type RecordedFile = (ShardId, i64, FileRecord);

fn open(kv: &dyn Kv, (shard, day, record): RecordedFile) -> Arc<DayFile> {
    let metrics = Metrics::default();
    let cache = DayCache::new(CACHE_BYTES, CACHE_BYTES, &metrics);
    DayFile::new(&ShardFiles::new(shard, kv.files(), cache, metrics.corruptions), day, record)
}

/// Verifies a file. With `repair`, a corrupt one is rewritten, and kept under another name.
pub(crate) fn salvage(
    kv: &dyn Kv,
    recorded: RecordedFile,
    repair: bool,
) -> Result<Option<SalvagedRecord>, StorageError> {
    let file = open(kv, recorded);
    let mut offsets = (0..file.record.id.size.max(1)).step_by(STEP_BYTES as usize);
    let mut reason = match offsets.try_for_each(|offset| file.read_verified(offset, STEP_BYTES).map(drop)) {
        Err(StorageError::Corrupt { message, .. }) => message,
        verified => return verified.map(|()| None),
    };
    if repair {
        let (id, lost) = copy_intact(&file)?;
        reason += &lost.map_or("; all its series are lost".to_owned(), |lost| {
            format!("; {lost} of its series are lost")
        });
        let (key, mut batch) = (file_key(file.day, recorded.0), Batch::default());
        match id {
            Some(id) => batch.put(Family::Index, key, FileRecord { id, ..file.record }.encode()),
            None => batch.delete(Family::Index, key),
        }
        kv.write(batch)?;
        kv.flush()?;
        if id != Some(file.record.id) && kv.files().size(&file.name).is_ok() {
            let kept = kv.files().commit(&file.name, &format!("corrupt_{}.old", file.name));
            kept.map_err(|error| StorageError::io(format!("rename day file {}", file.name), &error))?;
        }
    }
    Ok(Some(SalvagedRecord { name: format!("day file {}", file.name), reason, moved: repair }))
}

/// `None` for corruption.
fn if_intact<T>(result: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    if matches!(result, Err(StorageError::Corrupt { .. })) { Ok(None) } else { result.map(Some) }
}

/// The new file, and the number of lost series unless the directory is lost too.
fn copy_intact(file: &Arc<DayFile>) -> Result<(Option<FileId>, Option<u64>), StorageError> {
    let Some(all) = if_intact(file.tenants())? else { return Ok((None, None)) };
    let mut tenants = Vec::new();
    for tenant in all {
        tenants.extend(if_intact(file.index(tenant))?.map(|_| tenant));
    }
    let (mut scan, mut writer) = (SeriesScan::new(file, &tenants)?, DayWriter::new(&file.shard, file.day)?);
    let (mut data, mut lost) = (SeriesData::default(), 0);
    loop {
        match if_intact(scan.next(&mut data))? {
            Some(Some(series)) => _ = writer.add(&series, &data)?,
            Some(None) => return Ok((writer.finish()?, Some(lost))),
            None => lost += 1,
        }
    }
}

/// The files of days that have none of the `recorded` ones, by their names. Every deletion that is still known applies to them.
pub(crate) fn unrecorded(kv: &dyn Kv, recorded: &[RecordedFile]) -> Result<Vec<RecordedFile>, StorageError> {
    let failed = |error| StorageError::io("list day files".to_owned(), &error);
    let mut days: BTreeSet<_> = recorded.iter().map(|(shard, day, _)| (*shard, *day)).collect();
    let mut found = Vec::new();
    for name in kv.files().list("").map_err(failed)? {
        let Some((shard, day, hash)) = parse_name(&name) else { continue };
        if days.insert((shard, day)) {
            let id = FileId { hash, size: kv.files().size(&name).map_err(failed)? };
            found.push((shard, day, FileRecord { id, sequence: 0 }));
        }
    }
    Ok(found)
}

fn parse_name(name: &str) -> Option<(ShardId, i64, u128)> {
    let mut parts = name.strip_suffix(SUFFIX)?.split('_');
    let shard = ShardId(parts.next()?.parse().ok()?);
    let day = crate::head::day_of(model::time::parse_rfc3339(&format!("{}T00:00:00Z", parts.next()?))?);
    Some((shard, day, u128::from_str_radix(parts.next()?, 16).ok()?))
}
