//! Salvages a closed store: reads every record and moves corrupt ones into the quarantine family, so that the rest can be
//! opened. If blocks of the database are unreadable, the readable data is copied into a new database.
//!
//! This is an operator's decision: data that was moved or unreadable is lost to queries, and the report lists it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use model::TimeRange;
use model::seam::SeriesData;

use crate::StorageError;
use crate::codec::open_record;
use crate::day_file::salvage::RecordedFile;
use crate::day_file::{self, FileRecord};
use crate::index::SealedIndex;
use crate::kv::{Batch, Family, Kv, RocksConfig, RocksKv};
use crate::page::{PageReader, PageScratch};
use crate::shard::{PageKey, RecordName, describe_state, file_key, file_of_key};

/// Bytes of one write while readable records are copied.
const BATCH: usize = 4 << 20;
/// Bytes of the front of an index key: class, day, shard.
const DAY: usize = 9;

/// A damaged record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SalvagedRecord {
    /// What it was.
    pub name: String,
    /// What is wrong with it, or why it had to go with another.
    pub reason: String,
    /// Whether it was moved; what a shard cannot live without stays, and the shard goes on refusing to open.
    pub moved: bool,
}

/// What a salvage found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SalvageReport {
    /// Records read.
    pub records: u64,
    /// Bytes read.
    pub bytes: u64,
    /// What was damaged.
    pub damaged: Vec<SalvagedRecord>,
    /// Stretches of records that the database cannot read, in words.
    pub unreadable: Vec<String>,
    /// Where the old database was put, if a new one was made.
    pub kept: Option<PathBuf>,
}

/// Reads everything in the closed database in `dir`, which must be there; with `repair`, moves what is damaged into
/// quarantine, and puts a new database into the place of one that has blocks that cannot be read.
pub fn salvage(dir: &Path, repair: bool) -> Result<SalvageReport, StorageError> {
    let config = RocksConfig::default();
    let old = RocksKv::open_damaged(dir, &config)?;
    let report = salvage_kv(&old, false)?;
    if !repair || report.damaged.is_empty() && report.unreadable.is_empty() {
        return Ok(report);
    }
    if report.unreadable.is_empty() {
        return salvage_kv(&old, true);
    }
    let io = |what: &str, path: &Path| {
        let what = format!("{what} {}", path.display());
        move |e: std::io::Error| StorageError::Io {
            what,
            message: e.to_string(),
            full: e.kind() == std::io::ErrorKind::StorageFull,
        }
    };
    let beside = |suffix: &str| {
        let mut name = dir.as_os_str().to_owned();
        name.push(suffix);
        PathBuf::from(name)
    };
    let new_dir = beside(".salvaged");
    if new_dir.try_exists().map_err(io("check existence", &new_dir))? {
        std::fs::remove_dir_all(&new_dir).map_err(io("remove", &new_dir))?;
    }
    let new = RocksKv::open(&new_dir, &config)?;
    let gaps = copy_readable(&old, &new)?;
    old.link_day_files(&new_dir)?;
    let rest_dir = beside(".rest");
    copy_covered(&old, &gaps, &rest_dir, &config, &new)?;
    std::fs::remove_dir_all(&rest_dir).map_err(io("remove", &rest_dir))?;
    let salvaged = salvage_records(&new, true, gaps.iter().any(|(family, _)| *family == Family::Index))?;
    drop((old, new));
    let mut number = 0;
    let kept = loop {
        let path = beside(&format!(".damaged-{number}"));
        if !path.try_exists().map_err(io("check existence", &path))? {
            break path;
        }
        number += 1;
    };
    std::fs::rename(dir, &kept).map_err(io("rename", dir))?;
    std::fs::rename(&new_dir, dir).map_err(io("rename", &new_dir))?;
    if let Some(parent) = dir.parent() {
        std::fs::File::open(parent).and_then(|parent| parent.sync_all()).map_err(io("fsync", parent))?;
    }
    Ok(SalvageReport { damaged: salvaged.damaged, kept: Some(kept), ..report })
}

/// Records that cannot be read: those after one key and before another.
#[derive(Debug)]
struct Gap {
    after: Option<Vec<u8>>,
    before: Option<Vec<u8>>,
    reason: String,
}

/// Gives all records of a family that can be read, ascending, and tells where some are that cannot.
fn scan_readable(
    kv: &dyn Kv,
    family: Family,
    mut each: impl FnMut(&[u8], &[u8]) -> Result<(), StorageError>,
) -> Result<Vec<Gap>, StorageError> {
    let mut gaps = Vec::new();
    let mut last: Option<Vec<u8>> = None;
    let mut cursor = kv.cursor(family);
    cursor.seek(&[]);
    loop {
        while let Some((key, value)) = cursor.entry() {
            each(key, value)?;
            last = Some(key.to_vec());
            cursor.advance();
        }
        let Err(error) = cursor.check() else { return Ok(gaps) };
        let next = next_readable(kv, family, last.as_deref().unwrap_or(&[]));
        cursor = kv.cursor(family);
        let mut before = None;
        if let Some(next) = &next {
            cursor.seek(next);
            before = cursor.entry().map(|(key, _)| key.to_vec());
        }
        gaps.push(Gap { after: last.clone(), before: before.clone(), reason: error.to_string() });
        if before.is_none() {
            return Ok(gaps);
        }
    }
}

/// About the lowest key above `from` from which on the database can be read; `None` when there is none.
fn next_readable(kv: &dyn Kv, family: Family, from: &[u8]) -> Option<Vec<u8>> {
    let is_readable = |key: &[u8]| {
        let mut cursor = kv.cursor(family);
        cursor.seek(key);
        cursor.check().is_ok()
    };
    // The smallest steps first: a byte of the key after the other grows, the last one first.
    for at in (0..=from.len()).rev() {
        let first = from.get(at).map_or(0, |byte| usize::from(*byte) + 1);
        let with = |byte: usize| [&from[..at], &[byte as u8]].concat();
        let Some(mut high) = (first..256).find(|byte| is_readable(&with(*byte))) else { continue };
        if high == first {
            return Some(with(high));
        }
        // What lies just below is finer than this byte: find its next ones by halving.
        let mut key = with(high);
        let mut below = with(high - 1);
        for _ in 0..from.len().max(16) {
            let (mut low, mut top) = (0usize, 256usize);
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
            let Some(under) = high.checked_sub(1) else { break };
            below.push(under as u8);
        }
        return Some(key);
    }
    None
}

/// Gives where records are left out that cannot be read.
fn copy_readable(from: &dyn Kv, to: &dyn Kv) -> Result<Vec<(Family, Gap)>, StorageError> {
    let mut gaps = Vec::new();
    for family in Family::ALL {
        let (mut batch, mut bytes) = (Batch::default(), 0);
        let unread = scan_readable(from, family, |key, value| {
            bytes += key.len() + value.len();
            batch.put(family, key.to_vec(), value.to_vec());
            if bytes >= BATCH {
                bytes = 0;
                to.write(std::mem::take(&mut batch))?;
            }
            Ok(())
        })?;
        to.write(batch)?;
        gaps.extend(unread.into_iter().map(|gap| (family, gap)));
    }
    to.flush()?;
    Ok(gaps)
}

/// Copies the records in `gaps` that newer files than the damaged ones hold. A scan stops at a damaged block whatever else there
/// is; looking a key up does not, if a newer file has it. Which keys there are tells a copy without the damaged files, in `dir`.
fn copy_covered(
    from: &RocksKv,
    gaps: &[(Family, Gap)],
    dir: &Path,
    config: &RocksConfig,
    to: &dyn Kv,
) -> Result<(), StorageError> {
    let rest =
        from.without_files(dir, config, |name| gaps.iter().any(|(_, gap)| gap.reason.contains(name)))?;
    for (family, gap) in gaps {
        let mut cursor = rest.cursor(*family);
        cursor.seek(gap.after.as_deref().unwrap_or(&[]));
        while let Some((key, _)) = cursor.entry() {
            if gap.before.as_deref().is_some_and(|before| key >= before) {
                break;
            }
            // Where the damaged block would have to say whether a record was replaced, it stays given up.
            if let Ok(Some(value)) = from.get(*family, key) {
                let mut batch = Batch::default();
                batch.put(*family, key.to_vec(), value);
                to.write(batch)?;
            }
            cursor.advance();
        }
    }
    to.flush()
}

/// Damaged records, and what is to be done with them.
#[derive(Default)]
struct Findings {
    report: SalvageReport,
    batch: Batch,
    files: Vec<RecordedFile>,
}

impl Findings {
    fn count(&mut self, value: &[u8]) {
        self.report.records += 1;
        self.report.bytes += value.len() as u64;
    }

    /// Takes note of a damaged record, which is moved into quarantine unless the shard cannot live without it.
    fn damaged(
        &mut self,
        (family, key, value): (Family, &[u8], &[u8]),
        name: String,
        reason: String,
        moved: bool,
    ) {
        self.report.damaged.push(SalvagedRecord { name, reason, moved });
        if moved {
            let mut place = vec![family as u8];
            place.extend_from_slice(key);
            self.batch.put(Family::Quarantine, place, value.to_vec());
            self.batch.delete(family, key.to_vec());
        }
    }

    fn gaps(&mut self, family: Family, gaps: &[Gap]) {
        for Gap { after, before, reason } in gaps {
            let name = |key: &Option<Vec<u8>>, none: &str| {
                key.as_deref().map_or(none.into(), |key| name_of(family, key))
            };
            let (after, before) = (name(after, "the beginning"), name(before, "the end"));
            let family = family.name();
            self.report.unreadable.push(format!("{family}: data between {after} and {before}: {reason}"));
        }
    }
}

/// What people call a record.
pub(crate) fn name_of(family: Family, key: &[u8]) -> String {
    match family {
        Family::Pages => PageKey::decode(key).map_or_else(|| format!("page {key:02x?}"), |k| k.name()),
        Family::State => describe_state(key).0,
        Family::Index => format!("label index {key:02x?}"),
        Family::Meta => format!("meta record {:?}", String::from_utf8_lossy(key)),
        Family::Quarantine => format!("quarantined record {key:02x?}"),
    }
}

/// The same over any key-value store; what cannot be read is told and left.
pub fn salvage_kv(kv: &dyn Kv, repair: bool) -> Result<SalvageReport, StorageError> {
    salvage_records(kv, repair, false)
}

/// `has_lost_records`: records of day files may be missing.
fn salvage_records(kv: &dyn Kv, repair: bool, has_lost_records: bool) -> Result<SalvageReport, StorageError> {
    let mut found = Findings::default();
    let gaps = scan_readable(kv, Family::Pages, |key, value| {
        found.count(value);
        if let Err(reason) = check_page(value) {
            found.damaged((Family::Pages, key, value), name_of(Family::Pages, key), reason, true);
        }
        Ok(())
    })?;
    found.gaps(Family::Pages, &gaps);
    check_state(kv, &mut found)?;
    check_indexes(kv, &mut found)?;
    let gaps = scan_readable(kv, Family::Meta, |key, value| {
        found.count(value);
        if let Err(error) = open_record(1, value) {
            let name = name_of(Family::Meta, key);
            found.damaged((Family::Meta, key, value), name, error.to_string(), key != [0]);
        }
        Ok(())
    })?;
    found.gaps(Family::Meta, &gaps);
    let Findings { mut report, mut batch, mut files } = found;
    if has_lost_records || batch.changes.iter().any(|change| change.family() == Family::Index) {
        // Otherwise they would be deleted as unused.
        for file @ (shard, day, record) in day_file::salvage::unrecorded(kv, &files)? {
            batch.put(Family::Index, file_key(day, shard), record.encode());
            files.push(file);
        }
    }
    if repair && !batch.changes.is_empty() {
        kv.write(batch)?;
        kv.flush()?;
    } else if !repair {
        report.damaged.iter_mut().for_each(|record| record.moved = false);
    }
    for file in files {
        report.bytes += file.2.id.size;
        report.damaged.extend(day_file::salvage::salvage(kv, file, repair)?);
    }
    Ok(report)
}

fn check_state(kv: &dyn Kv, found: &mut Findings) -> Result<(), StorageError> {
    let mut marks: BTreeSet<u32> = BTreeSet::new();
    let mut without_mark: BTreeSet<u32> = BTreeSet::new();
    let mut sources: BTreeSet<(u32, u32)> = BTreeSet::new();
    // A shard's mark comes first, then its sources, then its series.
    let gaps = scan_readable(kv, Family::State, |key, value| {
        found.count(value);
        let (name, kind) = describe_state(key);
        let shard = key.first_chunk().map_or(0, |shard| u32::from_be_bytes(*shard));
        if kind == RecordName::Mark {
            marks.insert(shard);
        } else if !marks.contains(&shard) {
            without_mark.insert(shard);
        }
        let record = (Family::State, key, value);
        if let Err(error) = open_record(crate::shard::STATE_VERSION, value) {
            found.damaged(record, name, error.to_string(), kind != RecordName::Mark);
            return Ok(());
        }
        match kind {
            RecordName::Source { shard, source } => {
                sources.insert((shard, source));
            }
            RecordName::Series { shard } => {
                let source = crate::shard::source_of_series(value);
                if let Some(source) = source.filter(|source| !sources.contains(&(shard, *source))) {
                    found.damaged(record, name, format!("its source {source} is lost"), true);
                }
            }
            RecordName::Mark | RecordName::Other => {}
        }
        Ok(())
    })?;
    found.gaps(Family::State, &gaps);
    for shard in without_mark {
        let (name, reason) =
            (format!("mark of shard {shard}"), "it is lost: the shard cannot be opened".to_owned());
        found.report.damaged.push(SalvagedRecord { name, reason, moved: false });
    }
    Ok(())
}

fn check_indexes(kv: &dyn Kv, found: &mut Findings) -> Result<(), StorageError> {
    let mut lost_days: BTreeSet<Vec<u8>> = BTreeSet::new();
    let gaps = scan_readable(kv, Family::Index, |key, value| {
        found.count(value);
        if let Err(reason) = check_index(key, value) {
            lost_days.insert(key.get(..DAY).unwrap_or(key).to_vec());
            found.damaged((Family::Index, key, value), name_of(Family::Index, key), reason, true);
        }
        if let (Some((shard, day)), Ok(record)) = (file_of_key(key), FileRecord::decode(value)) {
            found.files.push((shard, day, record));
        }
        Ok(())
    })?;
    found.gaps(Family::Index, &gaps);
    // A day whose index is damaged or may lack parts is no longer sealed: it is indexed anew from its pages.
    let day_of = |key: &Option<Vec<u8>>| key.as_deref().map(|key| key.get(..DAY).unwrap_or(key).to_vec());
    let is_lost = |day: &[u8]| {
        let in_gap = |gap: &Gap| {
            day_of(&gap.after).is_none_or(|after| *after <= *day)
                && day_of(&gap.before).is_none_or(|before| *day <= *before)
        };
        lost_days.contains(day) || gaps.iter().any(in_gap)
    };
    scan_readable(kv, Family::Index, |key, value| {
        let seal = key.get(DAY..DAY + 4) == Some(&[0xff; 4][..]) && file_of_key(key).is_none();
        if seal && open_record(1, value).is_ok() && is_lost(&key[..DAY]) {
            let text = (format!("seal of a day {key:02x?}"), "an index of the day is corrupt".to_owned());
            found.damaged((Family::Index, key, value), text.0, text.1, true);
        }
        Ok(())
    })?;
    Ok(())
}

/// Checks a record of a day's label index.
pub(crate) fn check_index(key: &[u8], value: &[u8]) -> Result<(), String> {
    // {day prefix of 9 bytes, tenant u32, part u32}
    let is_index = key.len() == DAY + 8 && key[DAY + 4..] == [0; 4] && key[DAY..DAY + 4] != [0xff; 4];
    if is_index {
        SealedIndex::open(value).map(|_| ()).map_err(|e| e.to_string())
    } else {
        open_record(1, value).map(|_| ()).map_err(|e| e.to_string())
    }
}

/// Reads a page to its end.
pub(crate) fn check_page(value: &[u8]) -> Result<(), String> {
    let page = PageReader::open(value).map_err(|e| e.to_string())?;
    let mut scratch = PageScratch::new();
    let mut data = SeriesData::default();
    for at in 0..page.len() {
        data.clear();
        page.read(at, TimeRange::ALL, &mut scratch, &mut data).map_err(|e| e.to_string())?;
    }
    Ok(())
}
