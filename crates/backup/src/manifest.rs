//! The layout of a repository, and the manifest that names the objects of one backup.
//!
//! ```text
//! backups/NAME.json                 a complete backup
//! backups/ID.ACTIVITY.running       a backup, restore or deletion in progress; renewed every minute
//! backups/MARKER.TIME.expired       notes that such a marker seems to be abandoned
//! groups/N/days/HASH-SIZE-OFFSET    a part of a day file
//! groups/N/records/HASH             a piece with records of the database
//! restores/ID/part-K                keeps two restores in parts from creating the same cluster
//! ```

use std::collections::{BTreeMap, HashSet};
use std::fmt;

use bucket::ObjectInfo;
use serde::{Deserialize, Serialize};
use storage::FileId;
use xxhash_rust::xxh3::xxh3_64;

/// The version of the manifests that are written.
pub(crate) const VERSION: u32 = 3;
pub(crate) const BACKUPS: &str = "backups";
pub(crate) const GROUPS: &str = "groups";
/// The size in bytes of the parts into which a day file is split. The parts are separate objects
/// because, unlike a multipart upload, separate objects can be resumed and pruned.
pub(crate) const PART_BYTES: u64 = 16 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    version: u32,
    /// The checksum of the manifest's text, computed with this field empty. It may be missing.
    #[serde(default)]
    checksum: String,
    #[serde(flatten)]
    pub(crate) header: Header,
    pub(crate) groups: Vec<GroupManifest>,
}

/// The manifest fields that order a backup relative to other backups. A stored manifest may have
/// only the cluster id.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) cluster_id: String,
    /// The sequence number that orders the backups, starting at 1.
    #[serde(default)]
    pub(crate) sequence: u64,
    /// The number of other backups that were running when this one began. It orders backups with
    /// the same sequence number.
    #[serde(default)]
    pub(crate) running_predecessors: usize,
    /// The names of the backups without a sequence number that
    /// existed when this backup began.
    #[serde(default)]
    pub(crate) unnumbered_predecessors: Vec<String>,
    /// Each backup verifies a part of the repository's objects, selected by content hash. This is
    /// the position in the hash range at which the next backup continues.
    #[serde(default)]
    pub(crate) verify_position: u32,
}

pub(crate) enum ManifestError {
    Corrupt(String),
    Version(u64),
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupManifest {
    pub(crate) group: u64,
    /// The first message of the Raft group's snapshot stream, in base64.
    pub(crate) begin: String,
    /// The hashes of the snapshot stream's messages that hold database records, in stream order.
    pub(crate) records: Vec<PieceName>,
    /// The last message of the Raft group's snapshot stream, in base64.
    pub(crate) end: String,
    pub(crate) days: Vec<DayName>,
    /// The group in whose directory a day file is, by its hash, unless it is this one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) stored_with: BTreeMap<PieceName, u64>,
}

/// The hash of a day file, or of a snapshot stream message that holds database records, serialized in
/// hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct PieceName(pub(crate) u128);

impl From<PieceName> for String {
    fn from(PieceName(hash): PieceName) -> Self {
        format!("{hash:032x}")
    }
}

impl TryFrom<String> for PieceName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        u128::from_str_radix(&text, 16)
            .map(Self)
            .map_err(|_| format!("invalid hash {text:?}"))
    }
}

/// The id of a day file, serialized as `HASH-SIZE`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct DayName(pub(crate) FileId);

impl From<DayName> for String {
    fn from(DayName(id): DayName) -> Self {
        format!("{:032x}-{}", id.hash, id.size)
    }
}

impl TryFrom<String> for DayName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let id = |(hash, size): (&str, &str)| {
            Some(FileId {
                hash: u128::from_str_radix(hash, 16).ok()?,
                size: size.parse().ok()?,
            })
        };
        let id = text
            .split_once('-')
            .and_then(id)
            .filter(|id| id.size < 1 << 44);
        id.map(Self)
            .ok_or_else(|| format!("invalid day file {text:?}"))
    }
}

/// Returns the name prefix of a backup started at `timestamp_ms`, such as `20260131T120000.000Z`.
pub(crate) fn backup_name_prefix(timestamp_ms: i64) -> String {
    let time: String = model::time::format_rfc3339(timestamp_ms)
        .chars()
        .take(19)
        .filter(|c| !"-:".contains(*c))
        .collect();
    format!("{time}.{:03}Z", timestamp_ms.rem_euclid(1000))
}

/// Returns whether `name` starts with a timestamp in the format of [`backup_name_prefix`].
pub(crate) fn is_generated_backup_name(name: &str) -> bool {
    name.replace(|c: char| c.is_ascii_digit(), "0")
        .starts_with("00000000T000000.000Z")
}

pub(crate) fn backup_manifest_key(name: &str) -> String {
    format!("{BACKUPS}/{name}.json")
}

/// Extracts the backup name from a key built by [`backup_manifest_key`].
pub(crate) fn backup_name_from_key(key: &str) -> Option<&str> {
    key.strip_prefix("backups/")?
        .strip_suffix(".json")
        .filter(|name| !name.contains('/'))
}

pub(crate) fn snapshot_records_object_key(group: u64, hash: u128) -> String {
    format!("{GROUPS}/{group}/records/{hash:032x}")
}

pub(crate) fn day_file_part_key(group: u64, id: FileId, offset: u64) -> String {
    format!(
        "{GROUPS}/{group}/days/{}-{offset}",
        String::from(DayName(id))
    )
}

pub(crate) fn day_file_part_offsets(id: FileId) -> impl Iterator<Item = u64> {
    (0..id.size).step_by(PART_BYTES as usize)
}

pub(crate) fn day_file_part_size(id: FileId, offset: u64) -> u64 {
    PART_BYTES.min(id.size - offset)
}

/// A unit of backed-up data that one hash identifies: a snapshot stream message with database
/// records, or a day file. Each variant also has the number of the group in whose directory it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Content {
    Records(u64, u128),
    DayFile(u64, FileId),
}

impl Content {
    pub(crate) fn content_hash(self) -> u128 {
        let (Self::Records(_, hash) | Self::DayFile(_, FileId { hash, .. })) = self;
        hash
    }

    /// Returns the key and byte offset of each repository object that stores this day file or these
    /// snapshot records.
    pub(crate) fn object_keys_and_offsets(self) -> Vec<(String, u64)> {
        match self {
            Self::Records(group, hash) => vec![(snapshot_records_object_key(group, hash), 0)],
            Self::DayFile(group, id) => day_file_part_offsets(id)
                .map(|offset| (day_file_part_key(group, id, offset), offset))
                .collect(),
        }
    }

    /// Returns the byte offset of the first repository object of this day file or these snapshot
    /// records that is missing from the listing `stored` or has the wrong size.
    pub(crate) fn first_missing_backup_object_offset(
        self,
        stored: &BTreeMap<String, ObjectInfo>,
    ) -> Option<u64> {
        self.object_keys_and_offsets()
            .into_iter()
            .find_map(|(key, offset)| {
                let size = stored.get(&key).map_or(0, |object| object.size);
                let is_missing = match self {
                    Self::Records(..) => size == 0,
                    Self::DayFile(_, id) => size != day_file_part_size(id, offset),
                };
                is_missing.then_some(offset)
            })
    }

    pub(crate) fn is_completely_stored(self, stored: &BTreeMap<String, ObjectInfo>) -> bool {
        self.first_missing_backup_object_offset(stored).is_none()
    }
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Records(group, hash) => f.write_str(&snapshot_records_object_key(group, hash)),
            Self::DayFile(group, id) if id.size <= PART_BYTES => {
                f.write_str(&day_file_part_key(group, id, 0))
            }
            Self::DayFile(group, id) => {
                write!(f, "{} or a later part", day_file_part_key(group, id, 0))
            }
        }
    }
}

impl Content {
    /// Returns what the object `key` belongs to, and its offset in that. Returns `None` for an object
    /// that was not written by a backup.
    pub(crate) fn from_object_key(key: &str) -> Option<(Self, u64)> {
        match key.split('/').collect::<Vec<_>>()[..] {
            [GROUPS, group, "records", hash] if hash.len() == 32 => {
                let hash = u128::from_str_radix(hash, 16).ok()?;
                Some((Self::Records(group.parse().ok()?, hash), 0))
            }
            [GROUPS, group, "days", part] => {
                let (day, offset) = part.rsplit_once('-')?;
                let DayName(id) = DayName::try_from(day.to_owned()).ok()?;
                Some((Self::DayFile(group.parse().ok()?, id), offset.parse().ok()?))
            }
            _ => None,
        }
    }
}

impl GroupManifest {
    /// Returns each day file with the group in whose directory it is.
    pub(crate) fn day_files(&self) -> impl Iterator<Item = (FileId, u64)> {
        self.days.iter().map(|DayName(id)| {
            let other = self.stored_with.get(&PieceName(id.hash));
            (*id, other.copied().unwrap_or(self.group))
        })
    }

    /// Returns the day files of the Raft group, followed by its snapshot records in stream order.
    pub(crate) fn day_files_and_snapshot_records(&self) -> Vec<Content> {
        let days = self
            .day_files()
            .map(|(id, group)| Content::DayFile(group, id));
        let records = self.records.iter();
        (days.chain(records.map(|piece| Content::Records(self.group, piece.0)))).collect()
    }
}

impl Manifest {
    pub(crate) fn new(header: Header) -> Self {
        Self {
            version: VERSION,
            checksum: String::new(),
            header,
            groups: Vec::new(),
        }
    }

    /// Returns each content once.
    pub(crate) fn day_files_and_snapshot_records(&self) -> Vec<Content> {
        let (groups, mut seen) = (self.groups.iter(), HashSet::new());
        let contents = groups.flat_map(GroupManifest::day_files_and_snapshot_records);
        contents.filter(|content| seen.insert(*content)).collect()
    }

    pub(crate) fn encode(mut self) -> serde_json::Result<Vec<u8>> {
        self.checksum.clear();
        self.checksum = compute_manifest_checksum(&serde_json::to_string_pretty(&self)?);
        serde_json::to_vec_pretty(&self)
    }

    pub(crate) fn decode(text: &str) -> Result<Self, ManifestError> {
        let corrupt = |error: serde_json::Error| ManifestError::Corrupt(error.to_string());
        let json: serde_json::Value = serde_json::from_str(text).map_err(corrupt)?;
        if json["checksum"].as_str().is_some_and(|stated| {
            stated != compute_manifest_checksum(&text.replacen(stated, "", 1))
        }) {
            return Err(ManifestError::Corrupt(
                "its content does not match its checksum".to_owned(),
            ));
        }

        match json["version"].as_u64() {
            Some(version) if version > VERSION.into() => Err(ManifestError::Version(version)),
            _ => serde_json::from_value(json).map_err(corrupt),
        }
    }
}

fn compute_manifest_checksum(text: &str) -> String {
    format!("{:016x}", xxh3_64(text.as_bytes()))
}
