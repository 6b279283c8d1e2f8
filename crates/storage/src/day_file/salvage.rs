//! Salvages the day files of a closed store: a corrupt file is replaced by one with its intact
//! series.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::ShardId;
use model::seam::SeriesData;

use super::skeleton::ColdRecord;
use super::{DayCache, DayFile, DayWriter, FileId, FileRecord, SUFFIX, SeriesScan, ShardFiles};
use crate::StorageError;
use crate::kv::{Batch, Family, Kv};
use crate::metrics::Metrics;
use crate::salvage::SalvagedRecord;
use crate::shard::day_file_key;

const CACHE_BYTES: usize = 64 << 20;
const STEP_BYTES: u64 = 4 << 20;

/// The shard, day and database record of a day file.
pub(crate) type RecordedFile = (ShardId, i64, FileRecord);

fn open_day_file(kv: &dyn Kv, (shard, day, record): RecordedFile) -> Arc<DayFile> {
    let metrics = Metrics::default();
    let cache = DayCache::new(CACHE_BYTES, CACHE_BYTES, &metrics);
    DayFile::new(
        &ShardFiles::new(
            shard,
            kv.day_files(),
            cache,
            Arc::default(),
            metrics.corruptions,
        ),
        day,
        record,
    )
}

/// Verifies the checksums of a day file. With `repair`, a corrupt file is rewritten, and the
/// original is kept under another name.
pub(crate) fn verify_and_salvage_day_file(
    kv: &dyn Kv,
    recorded: RecordedFile,
    repair: bool,
) -> Result<Option<SalvagedRecord>, StorageError> {
    let file = open_day_file(kv, recorded);
    if file.is_pending() {
        return Ok(None);
    }
    let mut offsets = (0..file.record.id.size.max(1)).step_by(STEP_BYTES as usize);
    let mut reason = match offsets.try_for_each(|offset| {
        file.read_checksum_verified_bytes(offset, STEP_BYTES)
            .map(drop)
    }) {
        Err(StorageError::Corrupt { message, .. }) => message,
        verified => return verified.map(|()| None),
    };

    // Its samples are intact in the bucket, and rewriting the skeleton would lose them.
    let repair = repair && file.record.cold.is_none();
    if file.record.cold.is_some() {
        reason += "; the running node downloads it from cold storage";
    }
    if repair {
        let (id, lost) = copy_intact_series_to_new_day_file(&file)?;
        reason += &lost.map_or("; all its series are lost".to_owned(), |lost| {
            format!("; {lost} of its series are lost")
        });

        let key = day_file_key(file.day, recorded.0);
        let mut batch = Batch::default();
        match id {
            Some(id) => batch.put(
                Family::Index,
                key,
                FileRecord { id, ..file.record }.encode(),
            ),
            None => batch.delete(Family::Index, key),
        }
        kv.write(batch)?;
        kv.flush()?;

        if id != Some(file.record.id) && kv.day_files().file_size(&file.name).is_ok() {
            let renamed = kv
                .day_files()
                .rename_durably(&file.name, &format!("corrupt_{}.old", file.name));
            renamed.map_err(|error| {
                StorageError::from_io_error(format!("rename day file {}", file.name), &error)
            })?;
        }
    }

    Ok(Some(SalvagedRecord {
        name: format!("day file {}", file.name),
        reason,
        moved: repair,
    }))
}

/// Maps a corruption error to `None`.
fn none_if_corrupt<T>(result: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    if matches!(result, Err(StorageError::Corrupt { .. })) {
        Ok(None)
    } else {
        result.map(Some)
    }
}

/// Copies the intact series to a new file. Returns its id and the number of lost series, which is
/// `None` if the file's directory is corrupt too.
fn copy_intact_series_to_new_day_file(
    file: &Arc<DayFile>,
) -> Result<(Option<FileId>, Option<u64>), StorageError> {
    let Some(all_tenants) = none_if_corrupt(file.tenant_numbers())? else {
        return Ok((None, None));
    };
    let mut tenants = Vec::new();
    for tenant in all_tenants {
        tenants.extend(none_if_corrupt(file.load_index(tenant, None))?.map(|_| tenant));
    }

    let mut scan = SeriesScan::new(file, &tenants)?;
    let layout = file.get_or_load_block_directory()?.layout;
    let mut writer = DayWriter::new(&file.shard, file.day, layout)?;
    let mut data = SeriesData::default();
    let mut lost = 0;
    loop {
        match none_if_corrupt(scan.next(&mut data))? {
            Some(Some(series)) => _ = writer.add_series(&series, &data)?,
            Some(None) => return Ok((writer.finish_day_file()?, Some(lost))),
            None => lost += 1,
        }
    }
}

/// Finds the day files on disk that the database has no record of: those whose shard and day, taken
/// from the file name, are not in `recorded`. All sample deletions that the database still holds
/// are treated as applying to these files.
pub(crate) fn find_day_files_missing_from_database(
    kv: &dyn Kv,
    recorded: &[RecordedFile],
) -> Result<Vec<RecordedFile>, StorageError> {
    let list_error = |error| StorageError::from_io_error("list day files".to_owned(), &error);
    let mut days: BTreeSet<_> = recorded
        .iter()
        .map(|(shard, day, _)| (*shard, *day))
        .collect();
    let mut found = Vec::new();
    for name in kv.day_files().list_file_names("").map_err(list_error)? {
        let Some((shard, day, hash)) = parse_file_name(&name) else {
            continue;
        };
        if days.insert((shard, day)) {
            let id = FileId {
                hash,
                size: kv.day_files().file_size(&name).map_err(list_error)?,
            };
            let cold = ColdRecord::read_from_skeleton(&*kv.day_files(), &name, id.size);
            let mut record = FileRecord {
                id,
                sequence: 0,
                cold,
                inherited: None,
                pending: None,
            };
            // A file with a corrupt directory is salvaged afterwards.
            let directory = open_day_file(kv, (shard, day, record)).read_block_directory();
            let writer = none_if_corrupt(directory)?.map(|directory| ShardId(directory.shard));
            record.inherited = writer.filter(|writer| *writer != shard);
            found.push((shard, day, record));
        }
    }
    Ok(found)
}

fn parse_file_name(name: &str) -> Option<(ShardId, i64, u128)> {
    let mut parts = name.strip_suffix(SUFFIX)?.split('_');
    let shard = ShardId(parts.next()?.parse().ok()?);
    let day = super::parse_date_as_day(parts.next()?)?;
    Some((shard, day, u128::from_str_radix(parts.next()?, 16).ok()?))
}
