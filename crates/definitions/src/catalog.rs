//! The catalog of shared definitions, and the order of its copies.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The newest format of contents that this version understands. Raise it with a key that a reader
/// must not ignore, and set it on the entries that use the key.
pub(crate) const CONTENT_FORMAT: u32 = 1;

/// What a definition defines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A group of recording and alerting rules.
    RuleGroup,
    /// A service level objective.
    Slo,
    /// A saved dashboard.
    Dashboard,
    /// The mapping of a service.
    Mapping,
    /// A tenant's Alertmanager configuration.
    AlertmanagerConfig,
}

impl Kind {
    const ALL: [Self; 5] = [
        Self::RuleGroup,
        Self::Slo,
        Self::Dashboard,
        Self::Mapping,
        Self::AlertmanagerConfig,
    ];

    /// Returns the name in records and responses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::RuleGroup => "rule_group",
            Self::Slo => "slo",
            Self::Dashboard => "dashboard",
            Self::Mapping => "mapping",
            Self::AlertmanagerConfig => "alertmanager_config",
        }
    }

    /// Returns the kind with this name, if this version knows it.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name)
    }
}

/// The identity of a definition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Key {
    /// The tenant that owns it.
    pub tenant: String,
    /// The name of its [`Kind`], which may be one of a later version.
    pub kind: String,
    /// The namespace of a rule group; empty for other kinds.
    pub namespace: String,
    /// Its name, ID or UID; empty for an Alertmanager configuration.
    pub name: String,
}

impl Key {
    /// Returns the key of a definition without a namespace.
    pub fn new(tenant: &str, kind: Kind, name: &str) -> Self {
        Self {
            tenant: tenant.to_owned(),
            kind: kind.as_str().to_owned(),
            namespace: String::new(),
            name: name.to_owned(),
        }
    }

    /// Returns the key of a rule group.
    pub fn of_rule_group(tenant: &str, namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            ..Self::new(tenant, Kind::RuleGroup, name)
        }
    }

    /// Returns the kind, if this version knows it.
    pub fn kind(&self) -> Option<Kind> {
        Kind::parse(&self.kind)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.kind)?;
        match (self.namespace.as_str(), self.name.as_str()) {
            ("", "") => {}
            ("", name) => write!(formatter, " {name:?}")?,
            (namespace, name) => write!(formatter, " {:?}", format!("{namespace}/{name}"))?,
        }
        write!(formatter, " of tenant {}", self.tenant)
    }
}

/// The regions that a definition is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Regions {
    /// Every region, including those that are added later.
    All,
    /// These regions.
    #[serde(untagged)]
    Named(BTreeSet<String>),
}

impl Regions {
    /// Parses `all`, or names that are separated by commas. Returns `None` if there are none.
    pub fn parse(text: &str) -> Option<Self> {
        let names = text.split(',').map(str::trim).filter(|it| !it.is_empty());
        let names = BTreeSet::from_iter(names.map(str::to_owned));
        match Vec::from_iter(&names)[..] {
            [] => None,
            [only] if only == "all" => Some(Self::All),
            _ => Some(Self::Named(names)),
        }
    }

    pub(crate) fn contains(&self, region: &str) -> bool {
        *self == Self::All || self.names().any(|name| name == region)
    }

    pub(crate) fn includes(&self, other: &Self) -> bool {
        *self == Self::All || *other != Self::All && other.names().all(|name| self.contains(name))
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        match self {
            Self::All => None,
            Self::Named(names) => Some(names),
        }
        .into_iter()
        .flatten()
    }
}

/// A definition as its store keeps it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Content(pub Vec<u8>);

impl Serialize for Content {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?);
        bytes.map(Self).map_err(serde::de::Error::custom)
    }
}

/// Returns a digest that cannot be forged, so a content may come from any region.
pub(crate) fn digest_of(bytes: &[u8]) -> String {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    STANDARD.encode(digest)
}

/// The identity of one edit: a random number of the process that made it, and a count.
///
/// A process that continues from a restored catalog has another number, so its edits are never
/// taken for those that the backup lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    pub(crate) writer: u64,
    pub(crate) count: u64,
}

/// The edits that a catalog contains, as the last count of each writer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Version(BTreeMap<u64, u64>);

impl Version {
    pub(crate) fn count_of(&self, writer: u64) -> u64 {
        self.0.get(&writer).copied().unwrap_or(0)
    }

    pub(crate) fn has(&self, stamp: Stamp) -> bool {
        self.count_of(stamp.writer) >= stamp.count
    }

    pub(crate) fn contains(&self, other: &Self) -> bool {
        (other.0.iter()).all(|(&writer, &count)| self.has(Stamp { writer, count }))
    }

    pub(crate) fn add(&mut self, stamp: Stamp) {
        self.0.insert(stamp.writer, stamp.count);
    }
}

/// What a region states about its copy of the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    /// `None` until the first edit or appointment.
    pub(crate) home: Option<String>,
    /// When an operator appointed the home, in ms; 0 if none has.
    pub(crate) appointed_at: i64,
    pub(crate) version: Version,
    /// Whether the entries are still being written, and so lack some of `version`.
    pub(crate) is_partial: bool,
    /// A region with a catalog that this one is behind. While it is set, a home accepts no edits.
    pub(crate) behind: Option<String>,
}

impl Head {
    pub(crate) fn home<'a>(&'a self, homes: &'a [String]) -> &'a str {
        self.home.as_ref().or(homes.first()).map_or("", |it| it)
    }

    /// The name decides between two appointments in the same millisecond.
    fn appointment(&self) -> (i64, Option<&String>) {
        let home = self.home.as_ref().filter(|_| self.appointed_at > 0);
        (self.appointed_at, home)
    }

    /// Whether an operator has chosen this catalog over `other`, or it has all the edits of `other`.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let (own, theirs) = (self.appointment(), other.appointment());
        own > theirs || own == theirs && self.version.contains(&other.version)
    }

    /// A catalog that covers another has at least its rank.
    pub(crate) fn rank(&self) -> impl Ord + '_ {
        let edits: u128 = self.version.0.values().map(|&it| u128::from(it)).sum();
        (self.appointment(), edits, !self.is_partial)
    }
}

/// The latest edit of a shared definition, without its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) key: Key,
    pub(crate) regions: Regions,
    pub(crate) digest: String,
    pub(crate) size: usize,
    pub(crate) format: u32,
    pub(crate) stamp: Stamp,
    pub(crate) author: String,
    pub(crate) edited_at: i64,
    /// The region and the digest of the local definition that its author turned into this one.
    pub(crate) replaces: Option<(String, String)>,
}

/// A copy of the catalog, without contents.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Index {
    pub(crate) head: Head,
    pub(crate) entries: Vec<Entry>,
}

impl Index {
    pub(crate) fn by_key(&self) -> BTreeMap<&Key, &Entry> {
        self.entries.iter().map(|it| (&it.key, it)).collect()
    }

    /// Returns the edits that replacing this catalog by `other` would undo: the key, and the entry
    /// unless the edit was a deletion.
    pub(crate) fn edits_missing_from<'a>(
        &'a self,
        other: &'a Self,
    ) -> Vec<(&'a Key, Option<&'a Entry>)> {
        let (own, theirs) = (self.by_key(), other.by_key());
        let is_repeated = |entry: &Entry| {
            let same = theirs.get(&entry.key);
            same.is_some_and(|it| (&it.digest, &it.regions) == (&entry.digest, &entry.regions))
        };
        let stored = (self.entries.iter())
            .filter(|entry| !other.head.version.has(entry.stamp) && !is_repeated(entry))
            .map(|entry| (&entry.key, Some(entry)));
        let deleted = (other.entries.iter())
            .filter(|entry| self.head.version.has(entry.stamp) && !own.contains_key(&entry.key))
            .filter(|_| !self.head.is_partial)
            .map(|entry| (&entry.key, None));
        stored.chain(deleted).collect()
    }
}
