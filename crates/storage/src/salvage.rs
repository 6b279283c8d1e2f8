//! Salvages a closed database: reads every record and moves corrupt ones into a quarantine column
//! family, so that the rest can be opened. If blocks of the database are unreadable, the readable
//! data is copied into a new database.
//!
//! This is an operator's decision: data that was moved or unreadable is lost to queries, and the
//! report lists it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use model::TimeRange;
use model::seam::SeriesData;

use crate::StorageError;
use crate::codec::decode_checksummed_record;
use crate::day_file::salvage::RecordedFile;
use crate::day_file::{self, FileRecord};
use crate::index::SealedIndex;
use crate::kv::{Batch, Family, Kv, RocksConfig, RocksKv};
use crate::page::{PageReader, PageScratch};
use crate::shard::page_index::{PART_LABELS, PARTS_PER_INDEX};
use crate::shard::{
    PageKey, StateRecordKind, classify_shard_state_key, day_file_key, parse_day_file_key,
};

/// The batch size in bytes when copying readable records.
const COPY_BATCH_BYTES: usize = 4 << 20;
/// The length in bytes of the prefix of a label index's database key, which identifies the
/// retention class, day and shard.
const DAY_PREFIX_LEN: usize = 9;

/// A corrupt record found by a salvage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SalvagedRecord {
    /// A human-readable description of the record.
    pub name: String,
    /// How the record is corrupt, or which other corrupt record makes it unusable.
    pub reason: String,
    /// Whether the record was quarantined. A record that the shard requires stays in place, and the
    /// shard still fails to open.
    pub moved: bool,
}

/// The findings of a salvage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SalvageReport {
    /// The number of database records that the salvage read.
    pub records: u64,
    /// The number of bytes of records and day files that the salvage checked.
    pub bytes: u64,
    /// The corrupt records that the salvage found.
    pub corrupt: Vec<SalvagedRecord>,
    /// Descriptions of the key ranges that the database cannot read.
    pub unreadable: Vec<String>,
    /// The path to which the old database was moved, if it was rebuilt.
    pub old_database: Option<PathBuf>,
}

/// Reads every record of the closed database in `dir`, which must exist. With `repair`, quarantines
/// corrupt records, and replaces the database with a rebuilt one if it has unreadable blocks.
pub fn salvage_database(dir: &Path, repair: bool) -> Result<SalvageReport, StorageError> {
    let config = RocksConfig::default();
    let old = RocksKv::open_for_salvage(dir, &config)?;
    let report = salvage_key_value_store(&old, false)?;
    if !repair || report.corrupt.is_empty() && report.unreadable.is_empty() {
        return Ok(report);
    }
    if report.unreadable.is_empty() {
        return salvage_key_value_store(&old, true);
    }

    let io_error = |action: &str, path: &Path| {
        let what = format!("{action} {}", path.display());
        move |e: std::io::Error| StorageError::Io {
            what,
            message: e.to_string(),
            full: e.kind() == std::io::ErrorKind::StorageFull,
        }
    };
    let sibling_path = |suffix: &str| {
        let mut name = dir.as_os_str().to_owned();
        name.push(suffix);
        PathBuf::from(name)
    };

    let new_dir = sibling_path(".salvaged");
    if new_dir
        .try_exists()
        .map_err(io_error("check existence", &new_dir))?
    {
        std::fs::remove_dir_all(&new_dir).map_err(io_error("remove", &new_dir))?;
    }
    let new = RocksKv::open(&new_dir, &config)?;
    let gaps = copy_readable_database_records(&old, &new)?;
    old.link_day_files(&new_dir)?;
    let intact_files_dir = sibling_path(".rest");
    recover_records_from_intact_database_files(&old, &gaps, &intact_files_dir, &config, &new)?;
    std::fs::remove_dir_all(&intact_files_dir).map_err(io_error("remove", &intact_files_dir))?;
    let salvaged = find_and_quarantine_corrupt_records(
        &new,
        true,
        gaps.iter().any(|(family, _)| *family == Family::Index),
    )?;

    drop((old, new));
    let mut number = 0;
    let old_database = loop {
        let path = sibling_path(&format!(".damaged-{number}"));
        if !path
            .try_exists()
            .map_err(io_error("check existence", &path))?
        {
            break path;
        }
        number += 1;
    };

    std::fs::rename(dir, &old_database).map_err(io_error("rename", dir))?;
    std::fs::rename(&new_dir, dir).map_err(io_error("rename", &new_dir))?;
    if let Some(parent) = dir.parent() {
        std::fs::File::open(parent)
            .and_then(|parent| parent.sync_all())
            .map_err(io_error("fsync", parent))?;
    }
    Ok(SalvageReport {
        corrupt: salvaged.corrupt,
        old_database: Some(old_database),
        ..report
    })
}

/// A range of unreadable records, between two readable keys.
#[derive(Debug)]
struct UnreadableRange {
    after: Option<Vec<u8>>,
    before: Option<Vec<u8>>,
    reason: String,
}

impl UnreadableRange {
    fn contains(&self, key: &[u8]) -> bool {
        self.after.as_deref().is_none_or(|after| after < key)
            && self.before.as_deref().is_none_or(|before| key < before)
    }
}

/// Calls `visit` for each readable record of a column family in key order. Returns the unreadable
/// ranges.
fn scan_readable_database_records(
    kv: &dyn Kv,
    family: Family,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StorageError>,
) -> Result<Vec<UnreadableRange>, StorageError> {
    let mut gaps = Vec::new();
    let mut last: Option<Vec<u8>> = None;
    let mut cursor = kv.open_cursor(family);
    cursor.seek(&[]);

    loop {
        let error = match cursor.current_record() {
            Ok(Some((key, value))) => {
                visit(key, value)?;
                last = Some(key.to_vec());
                cursor.move_to_next_key();
                continue;
            }
            Ok(None) => return Ok(gaps),
            Err(error) => error,
        };

        let mut before = None;
        if let Some(next) = next_readable_key(kv, family, last.as_deref().unwrap_or(&[])) {
            cursor.seek(&next);
            before = cursor.current_record()?.map(|(key, _)| key.to_vec());
        }
        gaps.push(UnreadableRange {
            after: last.clone(),
            before: before.clone(),
            reason: error.to_string(),
        });
        if before.is_none() {
            return Ok(gaps);
        }
    }
}

/// Returns approximately the lowest key above `from` at which the database is readable again, or
/// `None` if there is no such key.
fn next_readable_key(kv: &dyn Kv, family: Family, from: &[u8]) -> Option<Vec<u8>> {
    let is_readable = |key: &[u8]| {
        let mut cursor = kv.open_cursor(family);
        cursor.seek(key);
        cursor.current_record().is_ok()
    };

    // Look for the nearest readable key first: increment one byte of the start key at a time,
    // beginning with the last byte.
    for position in (0..=from.len()).rev() {
        let first = from.get(position).map_or(0, |byte| usize::from(*byte) + 1);
        let key_with_byte = |byte: usize| [&from[..position], &[byte as u8]].concat();
        let Some(mut high) = (first..256).find(|byte| is_readable(&key_with_byte(*byte))) else {
            continue;
        };
        if high == first {
            return Some(key_with_byte(high));
        }

        // A readable key was found, but longer keys that sort just before it may be readable too.
        // Find the lowest by a binary search for each further byte.
        let mut key = key_with_byte(high);
        let mut below = key_with_byte(high - 1);
        for _ in 0..from.len().max(16) {
            let mut low = 0usize;
            let mut top = 256usize;
            while low < top {
                let middle = low.midpoint(top);
                if is_readable(&[&below[..], &[middle as u8]].concat()) {
                    top = middle;
                } else {
                    low = middle + 1;
                }
            }
            high = low;
            if high == 256 {
                break;
            }
            key = [&below[..], &[high as u8]].concat();
            let Some(under) = high.checked_sub(1) else {
                break;
            };
            below.push(under as u8);
        }
        return Some(key);
    }
    None
}

/// Copies all readable records. Returns the unreadable ranges that were skipped.
fn copy_readable_database_records(
    from: &dyn Kv,
    to: &dyn Kv,
) -> Result<Vec<(Family, UnreadableRange)>, StorageError> {
    let mut gaps = Vec::new();
    for family in Family::ALL {
        let mut batch = Batch::default();
        let mut bytes = 0;
        let unreadable = scan_readable_database_records(from, family, |key, value| {
            bytes += key.len() + value.len();
            batch.put(family, key.to_vec(), value.to_vec());
            if bytes >= COPY_BATCH_BYTES {
                bytes = 0;
                to.write(std::mem::take(&mut batch))?;
            }
            Ok(())
        })?;
        to.write(batch)?;
        gaps.extend(unreadable.into_iter().map(|gap| (family, gap)));
    }

    to.flush()?;
    Ok(gaps)
}

/// Copies the records in the unreadable key ranges `gaps` that are stored in database files newer
/// than the corrupt ones. A scan always stops at a corrupt block, but a point lookup succeeds if a
/// newer file has the key. The keys are listed from a copy of the database without the corrupt
/// files, created in `dir`.
fn recover_records_from_intact_database_files(
    from: &RocksKv,
    gaps: &[(Family, UnreadableRange)],
    dir: &Path,
    config: &RocksConfig,
    to: &dyn Kv,
) -> Result<(), StorageError> {
    let intact = from.clone_without_files(dir, config, |name| {
        gaps.iter().any(|(_, gap)| gap.reason.contains(name))
    })?;

    for family in BTreeSet::from_iter(gaps.iter().map(|(family, _)| *family)) {
        // What is unreadable here too lies in a gap, which the report lists.
        scan_readable_database_records(&intact, family, |key, _| {
            // If looking the key up in the corrupt database fails, the record is not copied: the
            // corrupt block may hold a newer value than the intact files.
            if (gaps.iter()).any(|(of, gap)| *of == family && gap.contains(key))
                && let Ok(Some(value)) = from.get(family, key)
            {
                let mut batch = Batch::default();
                batch.put(family, key.to_vec(), value);
                to.write(batch)?;
            }
            Ok(())
        })?;
    }
    to.flush()
}

/// The corrupt records found so far, and the batch that quarantines them.
#[derive(Default)]
struct Findings {
    report: SalvageReport,
    batch: Batch,
    files: Vec<RecordedFile>,
}

impl Findings {
    fn count_checked_record(&mut self, value: &[u8]) {
        self.report.records += 1;
        self.report.bytes += value.len() as u64;
    }

    /// Adds a corrupt database record to the salvage report and, if `should_quarantine` is set,
    /// moves it to the quarantine column family. Records that the shard cannot do without are not
    /// moved.
    fn add_corrupt_record(
        &mut self,
        (family, key, value): (Family, &[u8], &[u8]),
        name: String,
        reason: String,
        should_quarantine: bool,
    ) {
        self.report.corrupt.push(SalvagedRecord {
            name,
            reason,
            moved: should_quarantine,
        });
        if should_quarantine {
            let mut quarantine_key = vec![family as u8];
            quarantine_key.extend_from_slice(key);
            self.batch
                .put(Family::Quarantine, quarantine_key, value.to_vec());
            self.batch.delete(family, key.to_vec());
        }
    }

    fn add_unreadable_ranges(&mut self, family: Family, gaps: &[UnreadableRange]) {
        for UnreadableRange {
            after,
            before,
            reason,
        } in gaps
        {
            let name = |key: &Option<Vec<u8>>, fallback: &str| {
                key.as_deref()
                    .map_or(fallback.into(), |key| describe_database_record(family, key))
            };
            let after = name(after, "the beginning");
            let before = name(before, "the end");
            let family = family.name();
            self.report.unreadable.push(format!(
                "{family}: data between {after} and {before}: {reason}"
            ));
        }
    }
}

/// Returns a human-readable description of the record with this key.
pub(crate) fn describe_database_record(family: Family, key: &[u8]) -> String {
    match family {
        Family::Pages => PageKey::decode(key).map_or_else(
            || format!("page {key:02x?}"),
            |k| k.format_page_description(),
        ),
        Family::State => classify_shard_state_key(key).0,
        Family::Index => format!("label index {key:02x?}"),
        Family::Meta => format!("meta record {:?}", String::from_utf8_lossy(key)),
        Family::Quarantine => format!("quarantined record {key:02x?}"),
    }
}

/// Like [`salvage_database`], but for any key-value store. Unreadable ranges are reported and left
/// in place.
pub fn salvage_key_value_store(kv: &dyn Kv, repair: bool) -> Result<SalvageReport, StorageError> {
    find_and_quarantine_corrupt_records(kv, repair, false)
}

/// Checks all database records and day files (files with samples of one day) for corruption.
/// `has_lost_records` means that the database records which register the day files may be missing.
fn find_and_quarantine_corrupt_records(
    kv: &dyn Kv,
    repair: bool,
    has_lost_records: bool,
) -> Result<SalvageReport, StorageError> {
    let mut findings = Findings::default();
    let gaps = scan_readable_database_records(kv, Family::Pages, |key, value| {
        findings.count_checked_record(value);
        if let Err(reason) = verify_page_decodes(value) {
            findings.add_corrupt_record(
                (Family::Pages, key, value),
                describe_database_record(Family::Pages, key),
                reason,
                true,
            );
        }
        Ok(())
    })?;
    findings.add_unreadable_ranges(Family::Pages, &gaps);

    find_corrupt_shard_state_records(kv, &mut findings)?;
    find_corrupt_label_index_records(kv, &mut findings)?;

    let gaps = scan_readable_database_records(kv, Family::Meta, |key, value| {
        findings.count_checked_record(value);
        if let Err(error) = decode_checksummed_record(1, value) {
            let name = describe_database_record(Family::Meta, key);
            findings.add_corrupt_record(
                (Family::Meta, key, value),
                name,
                error.to_string(),
                key != [0],
            );
        }
        Ok(())
    })?;
    findings.add_unreadable_ranges(Family::Meta, &gaps);

    let Findings {
        mut report,
        mut batch,
        mut files,
    } = findings;
    if has_lost_records
        || batch
            .changes
            .iter()
            .any(|change| change.column_family() == Family::Index)
    {
        // Register again each day file (a file with samples of one day) whose database record was
        // lost. Otherwise the file would be deleted as unused.
        for file @ (shard, day, record) in
            day_file::salvage::find_day_files_missing_from_database(kv, &files)?
        {
            batch.put(Family::Index, day_file_key(day, shard), record.encode());
            files.push(file);
        }
    }

    if repair && !batch.changes.is_empty() {
        kv.write(batch)?;
        kv.flush()?;
    } else if !repair {
        report
            .corrupt
            .iter_mut()
            .for_each(|record| record.moved = false);
    }

    for file in files {
        report.bytes += file.2.id.size;
        report
            .corrupt
            .extend(day_file::salvage::verify_and_salvage_day_file(
                kv, file, repair,
            )?);
    }
    Ok(report)
}

fn find_corrupt_shard_state_records(
    kv: &dyn Kv,
    findings: &mut Findings,
) -> Result<(), StorageError> {
    let mut marks: BTreeSet<u32> = BTreeSet::new();
    let mut without_mark: BTreeSet<u32> = BTreeSet::new();
    let mut sources: BTreeSet<(u32, u32)> = BTreeSet::new();

    // The scan sees a shard's records in key order: first its Raft state (`Mark`), then one record
    // per scrape target, then its series.
    let gaps = scan_readable_database_records(kv, Family::State, |key, value| {
        findings.count_checked_record(value);
        let (name, kind) = classify_shard_state_key(key);
        let shard = key
            .first_chunk()
            .map_or(0, |shard| u32::from_be_bytes(*shard));
        if kind == StateRecordKind::Mark {
            marks.insert(shard);
        } else if !marks.contains(&shard) {
            without_mark.insert(shard);
        }

        let record = (Family::State, key, value);
        if let Err(error) = decode_checksummed_record(crate::shard::STATE_VERSION, value) {
            findings.add_corrupt_record(
                record,
                name,
                error.to_string(),
                kind != StateRecordKind::Mark,
            );
            return Ok(());
        }
        match kind {
            StateRecordKind::Source { shard, source } => {
                sources.insert((shard, source));
            }
            // A split copies the series of a child before its sources and its mark.
            StateRecordKind::Series { shard } if marks.contains(&shard) => {
                let source = crate::shard::scrape_source_id_of_series_record(value);
                if let Some(source) = source.filter(|source| !sources.contains(&(shard, *source))) {
                    findings.add_corrupt_record(
                        record,
                        name,
                        format!("its source {source} is lost"),
                        true,
                    );
                }
            }
            // The last record of a shard that a split has not built yet.
            StateRecordKind::Preparation => drop(without_mark.remove(&shard)),
            StateRecordKind::Mark | StateRecordKind::Series { .. } | StateRecordKind::Other => {}
        }
        Ok(())
    })?;
    findings.add_unreadable_ranges(Family::State, &gaps);

    for shard in without_mark {
        let name = format!("mark of shard {shard}");
        let reason = "it is lost: the shard cannot be opened".to_owned();
        findings.report.corrupt.push(SalvagedRecord {
            name,
            reason,
            moved: false,
        });
    }
    Ok(())
}

fn find_corrupt_label_index_records(
    kv: &dyn Kv,
    findings: &mut Findings,
) -> Result<(), StorageError> {
    let mut lost_days: BTreeSet<Vec<u8>> = BTreeSet::new();
    let gaps = scan_readable_database_records(kv, Family::Index, |key, value| {
        findings.count_checked_record(value);
        if let Err(reason) = verify_label_index_record(key, value) {
            lost_days.insert(key.get(..DAY_PREFIX_LEN).unwrap_or(key).to_vec());
            findings.add_corrupt_record(
                (Family::Index, key, value),
                describe_database_record(Family::Index, key),
                reason,
                true,
            );
        }
        if let (Some((shard, day)), Ok(record)) =
            (parse_day_file_key(key), FileRecord::decode(value))
        {
            findings.files.push((shard, day, record));
        }
        Ok(())
    })?;
    findings.add_unreadable_ranges(Family::Index, &gaps);

    // Mark each day whose label index is corrupt or may be incomplete as not sealed, so that the
    // index is rebuilt from the day's sample pages.
    let day_of = |key: &Option<Vec<u8>>| {
        key.as_deref()
            .map(|key| key.get(..DAY_PREFIX_LEN).unwrap_or(key).to_vec())
    };
    let is_lost = |day: &[u8]| {
        let in_gap = |gap: &UnreadableRange| {
            day_of(&gap.after).is_none_or(|after| *after <= *day)
                && day_of(&gap.before).is_none_or(|before| *day <= *before)
        };
        lost_days.contains(day) || gaps.iter().any(in_gap)
    };

    scan_readable_database_records(kv, Family::Index, |key, value| {
        let is_seal = key.get(DAY_PREFIX_LEN..DAY_PREFIX_LEN + 4) == Some(&[0xff; 4][..])
            && parse_day_file_key(key).is_none();
        if is_seal && decode_checksummed_record(1, value).is_ok() && is_lost(&key[..DAY_PREFIX_LEN])
        {
            let name_and_reason = (
                format!("seal of a day {key:02x?}"),
                "an index of the day is corrupt".to_owned(),
            );
            findings.add_corrupt_record(
                (Family::Index, key, value),
                name_and_reason.0,
                name_and_reason.1,
                true,
            );
        }
        Ok(())
    })?;
    Ok(())
}

/// Checks a database record of a day's label index for corruption.
pub(crate) fn verify_label_index_record(key: &[u8], value: &[u8]) -> Result<(), String> {
    // The key layout is: day prefix of 9 bytes, tenant as `u32`, part as `u32`.
    let is_index = key.len() == DAY_PREFIX_LEN + 8
        && (key.last_chunk())
            .is_some_and(|it| u32::from_be_bytes(*it) % PARTS_PER_INDEX == PART_LABELS)
        && key[DAY_PREFIX_LEN..DAY_PREFIX_LEN + 4] != [0xff; 4];
    if is_index {
        SealedIndex::open(value.to_vec())
            .map(|_| ())
            .map_err(|e| e.to_string())
    } else if parse_day_file_key(key).is_some() {
        FileRecord::decode(value)
            .map(|_| ())
            .map_err(|e| e.to_string())
    } else {
        decode_checksummed_record(1, value)
            .map(|_| ())
            .map_err(|e| e.to_string())
    }
}

/// Checks a page by decoding all its series.
pub(crate) fn verify_page_decodes(value: &[u8]) -> Result<(), String> {
    let page = PageReader::open(value).map_err(|e| e.to_string())?;
    let mut scratch = PageScratch::new();
    let mut data = SeriesData::default();
    for position in 0..page.len() {
        data.clear();
        page.read_series(position, TimeRange::ALL, &mut scratch, &mut data)
            .map_err(|e| e.to_string())?;
    }
    Ok(())
}
