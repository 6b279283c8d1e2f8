//! The layout of a repository, and the manifest that names the objects of one backup.
//!
//! ```text
//! backups/NAME.json                 a complete backup
//! backups/NAME.running              a backup in progress; renewed every minute
//! groups/N/days/HASH-SIZE-OFFSET    a part of a day file
//! groups/N/records/HASH             a piece with records of the database
//! ```

use serde::{Deserialize, Serialize};
use storage::FileId;

pub(crate) const VERSION: u32 = 1;
pub(crate) const BACKUPS: &str = "backups";
pub(crate) const GROUPS: &str = "groups";
/// Bytes of a part of a day file. Separate objects, unlike a multipart upload, can be resumed and pruned.
pub(crate) const PART_BYTES: u64 = 16 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) version: u32,
    pub(crate) cluster_id: String,
    pub(crate) groups: Vec<GroupManifest>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupManifest {
    pub(crate) group: u64,
    /// The first piece of the transfer, in base64.
    pub(crate) begin: String,
    /// The hashes of the pieces with records, in order.
    pub(crate) records: Vec<String>,
    /// The last piece.
    pub(crate) end: String,
    pub(crate) days: Vec<DayName>,
}

/// A day file as `HASH-SIZE`.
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
            Some(FileId { hash: u128::from_str_radix(hash, 16).ok()?, size: size.parse().ok()? })
        };
        let id = text.split_once('-').and_then(id).filter(|id| id.size < 1 << 44);
        id.map(Self).ok_or_else(|| format!("invalid day file {text:?}"))
    }
}

pub(crate) fn manifest_key(name: &str) -> String {
    format!("{BACKUPS}/{name}.json")
}

/// The inverse of [`manifest_key`].
pub(crate) fn backup_name(key: &str) -> Option<&str> {
    key.strip_prefix("backups/")?.strip_suffix(".json")
}

pub(crate) fn record_key(group: u64, hash: &str) -> String {
    format!("{GROUPS}/{group}/records/{hash}")
}

pub(crate) fn part_key(group: u64, id: FileId, offset: u64) -> String {
    format!("{GROUPS}/{group}/days/{}-{offset}", String::from(DayName(id)))
}

pub(crate) fn part_offsets(id: FileId) -> impl Iterator<Item = u64> {
    (0..id.size).step_by(PART_BYTES as usize)
}

/// What an object below `groups/` holds.
pub(crate) enum ObjectKind {
    Records(u128),
    Part(FileId, u64),
}

impl ObjectKind {
    /// `None` for an object that no backup has written.
    pub(crate) fn of(key: &str) -> Option<Self> {
        match key.split('/').collect::<Vec<_>>()[..] {
            [GROUPS, _, "records", hash] if hash.len() == 32 => {
                u128::from_str_radix(hash, 16).ok().map(Self::Records)
            }
            [GROUPS, _, "days", part] => {
                let (day, offset) = part.rsplit_once('-')?;
                Some(Self::Part(DayName::try_from(day.to_owned()).ok()?.0, offset.parse().ok()?))
            }
            _ => None,
        }
    }
}

impl Manifest {
    /// The keys of all its objects.
    pub(crate) fn keys(&self) -> Vec<String> {
        let mut keys = Vec::new();
        for GroupManifest { group, records, days, .. } in &self.groups {
            keys.extend(records.iter().map(|hash| record_key(*group, hash)));
            keys.extend(
                days.iter().flat_map(|day| part_offsets(day.0).map(|offset| part_key(*group, day.0, offset))),
            );
        }
        keys
    }
}
