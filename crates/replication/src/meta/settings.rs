//! Cluster-wide settings: one versioned document in the meta state.
//!
//! Flags and the configuration file seed it at bootstrap. Later it changes by command, or when the flags of most nodes
//! request the same value. A node's differing flag is drift: it is reported and has no effect. An unset flag requests
//! nothing.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use model::{size, time};

use crate::ReplicationError;

/// How long a new cluster keeps samples where nobody says anything, ms: 15 days.
pub const DEFAULT_RETENTION_MS: i64 = 15 * 86_400_000;

/// How long a deletion by retention that time alone would not have brought has to wait, ms: a day.
pub const RETENTION_DELAY_MS: i64 = 86_400_000;

/// The settings document: text lines `key value`, the version first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterSettings {
    /// Counts changes, from 1.
    pub version: u64,
    /// Values by key; keys are [`KEYS`].
    pub values: BTreeMap<String, String>,
}

/// The keys that there are, with whether an operator may change them once the cluster runs.
pub const KEYS: [(&str, bool); 7] = [
    ("maintenance-until", true),
    ("replication-factor", true),
    (RestoreMode::SETTING, true),
    ("retention", true),
    ("retention-delay", true),
    ("retention-size", true),
    ("shards", false),
];

/// Why a change of settings is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// No such key.
    #[error(
        "unknown setting {0:?}; valid settings: maintenance-until, replication-factor, restore-mode, retention, \
         retention-delay, retention-size, shards"
    )]
    Unknown(String),
    /// It cannot change any more.
    #[error("setting {0} is fixed when the cluster is bootstrapped")]
    Fixed(String),
    /// The value has no meaning.
    #[error("setting {key}: {value:?} is not {expected}")]
    Bad {
        /// The key.
        key: String,
        /// What was given.
        value: String,
        /// What would do.
        expected: &'static str,
    },
    /// A drill must never act as production.
    #[error("setting restore-mode: a drill stays a drill; restore the backup again without --drill")]
    Drill,
    /// There are too few nodes for so many copies.
    #[error(
        "setting replication-factor: {factor} replicas of each shard need {factor} nodes, and the cluster has {members}; add \
         nodes first (--cluster.join)"
    )]
    Nodes {
        /// The copies asked for.
        factor: usize,
        /// The members that there are.
        members: usize,
    },
}

/// What a restored cluster refrains from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RestoreMode {
    /// It holds each tenant's notifications until the tenant's samples arrive again.
    #[default]
    Hold,
    /// It never notifies, forwards or backs up.
    Drill,
}

impl RestoreMode {
    /// Its key among the settings, present only while it applies.
    pub const SETTING: &str = "restore-mode";

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Hold => "hold",
            Self::Drill => "drill",
        }
    }
}

/// The most that a node may keep of the cluster's data.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum SizeLimit {
    /// As much as there is.
    #[default]
    None,
    /// So many bytes.
    Bytes(u64),
    /// So many percent of the file system of the data folder.
    Percent(f64),
}

impl SizeLimit {
    /// The limit in bytes where the file system has `disk`; `None` = there is none.
    pub fn bytes(self, disk: u64) -> Option<u64> {
        match self {
            Self::None => None,
            Self::Bytes(bytes) => Some(bytes),
            Self::Percent(percent) => Some((disk as f64 * percent / 100.0) as u64),
        }
    }
}

impl FromStr for SizeLimit {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let limit = match text.strip_suffix('%') {
            Some(number) => Self::Percent(number.parse().map_err(|_| ())?),
            None => Self::Bytes(size::parse(text).map_err(|_| ())?),
        };
        match limit {
            Self::Bytes(0) => Ok(Self::None),
            Self::Percent(0.0) => Ok(Self::None),
            Self::Percent(percent) if !(0.0..=100.0).contains(&percent) => Err(()),
            limit => Ok(limit),
        }
    }
}

impl fmt::Display for SizeLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("0"),
            Self::Bytes(bytes) => f.write_str(&size::format(*bytes)),
            Self::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

/// What is kept for `retention_ms` (0 = for ever) and up to `limit`, in upstream's words: `15d or 10GiB`; empty where nothing
/// is deleted.
pub(crate) fn words(retention_ms: i64, limit: SizeLimit) -> String {
    let time = (retention_ms != 0).then(|| time::format_duration(retention_ms));
    let size = (limit != SizeLimit::None).then(|| limit.to_string());
    time.into_iter().chain(size).collect::<Vec<_>>().join(" or ")
}

impl ClusterSettings {
    /// How many replicas a shard should have; 1 where nothing is said.
    pub fn replication_factor(&self) -> usize {
        self.values.get("replication-factor").and_then(|text| text.parse().ok()).unwrap_or(1)
    }

    /// How long samples are kept, ms (0 = for ever); `None` where nothing is said.
    pub fn retention_ms(&self) -> Option<i64> {
        self.values.get("retention").and_then(|text| time::parse_duration(text).ok())
    }

    /// How long samples are kept, ms; 0 = forever.
    pub(crate) fn retention_or_default(&self) -> i64 {
        self.retention_ms().unwrap_or(DEFAULT_RETENTION_MS)
    }

    /// The most that a node may keep of the cluster's data.
    pub fn size_limit(&self) -> SizeLimit {
        self.values.get("retention-size").and_then(|text| text.parse().ok()).unwrap_or_default()
    }

    /// How long a deletion has to wait that time alone would not have brought, ms.
    pub fn retention_delay_ms(&self) -> i64 {
        let given = self.values.get("retention-delay").and_then(|text| time::parse_duration(text).ok());
        given.unwrap_or(RETENTION_DELAY_MS)
    }

    /// Until when copies neither move nor are made anew by themselves, ms; 0 where nothing is said.
    pub fn maintenance_until(&self) -> i64 {
        self.values.get("maintenance-until").and_then(|text| time::parse_rfc3339(text)).unwrap_or(0)
    }

    /// The restrictions that are left from a restore.
    pub fn restore_mode(&self) -> Option<RestoreMode> {
        let value = self.values.get(RestoreMode::SETTING)?;
        [RestoreMode::Hold, RestoreMode::Drill].into_iter().find(|mode| mode.as_str() == value)
    }

    /// What is to be kept, in upstream's words.
    pub fn kept(&self) -> String {
        words(self.retention_ms().unwrap_or(0), self.size_limit())
    }

    /// The document with `changes` made, one version on.
    pub fn changed(&self, changes: &[(String, String)]) -> Result<Self, SettingError> {
        let mut new = self.clone();
        new.version += 1;
        for (key, value) in changes {
            let Some((_, free)) = KEYS.iter().find(|(known, _)| known == key) else {
                return Err(SettingError::Unknown(key.clone()));
            };
            if !free && self.values.get(key).is_some_and(|now| now != value) {
                return Err(SettingError::Fixed(key.clone()));
            }
            let bad = |expected| SettingError::Bad { key: key.clone(), value: value.clone(), expected };
            // Written as flags are told, so that the same value is no drift.
            let value = match key.as_str() {
                "replication-factor" => {
                    let factor: usize = value.parse().map_err(|_| bad("a number of replicas"))?;
                    if !matches!(factor, 1 | 3 | 5) {
                        return Err(bad(
                            "1, 3 or 5: an even number of replicas tolerates no more failures than one fewer",
                        ));
                    }
                    factor.to_string()
                }
                RestoreMode::SETTING if self.restore_mode() == Some(RestoreMode::Drill) => {
                    return Err(SettingError::Drill);
                }
                RestoreMode::SETTING if value == "off" => {
                    new.values.remove(key);
                    continue;
                }
                RestoreMode::SETTING => return Err(bad("off, the only value that can be set")),
                "maintenance-until" if value == "0" => {
                    new.values.remove(key);
                    continue;
                }
                "maintenance-until" => {
                    let until = time::parse_rfc3339(value);
                    time::format_rfc3339(
                        until.ok_or_else(|| bad("a time such as 2026-01-31T18:00:00Z, or 0"))?,
                    )
                }
                "retention" | "retention-delay" => {
                    let ms = time::parse_duration(value).map_err(|_| bad("a duration such as 15d"))?;
                    time::format_duration(ms)
                }
                "retention-size" => {
                    let limit: SizeLimit = value
                        .parse()
                        .map_err(|()| bad("a size such as 10GiB, a percentage such as 80%, or 0"))?;
                    limit.to_string()
                }
                _ => value.clone(),
            };
            new.values.insert(key.clone(), value);
        }
        Ok(new)
    }

    /// The changes that the members' own flags ask for, given that `changed` keys of the last of them changed just now: its
    /// new value takes effect once more than half of all members ask for the same, so that one that is gone holds nothing
    /// up. What nobody's flags changed stays.
    pub(crate) fn asked_by_all(
        &self,
        own: &[&BTreeMap<String, String>],
        changed: &[String],
    ) -> Vec<(String, String)> {
        let asked = changed.iter().filter_map(|key| {
            let value = own.last()?.get(key)?;
            let same = own.iter().filter(|own| own.get(key) == Some(value)).count();
            (same > own.len() / 2 && self.values.get(key) != Some(value))
                .then(|| (key.clone(), value.clone()))
        });
        asked.collect()
    }

    /// Keys of `own` whose values differ from the cluster's: (key, own value, the cluster's value).
    pub fn drift(&self, own: &BTreeMap<String, String>) -> Vec<(String, String, String)> {
        let differs = own.iter().filter_map(|(key, mine)| {
            let theirs = self.values.get(key)?;
            (mine != theirs).then(|| (key.clone(), mine.clone(), theirs.clone()))
        });
        differs.collect()
    }

    /// Reads the document; fails when it is damaged.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, ReplicationError> {
        let damaged = || ReplicationError::Meta("failed to decode the settings document".to_owned());
        let text = std::str::from_utf8(bytes).map_err(|_| damaged())?;
        let mut settings = Self::default();
        for line in text.lines() {
            let (key, value) = line.split_once(' ').ok_or_else(damaged)?;
            if key == "version" {
                settings.version = value.parse().map_err(|_| damaged())?;
            } else {
                settings.values.insert(key.to_owned(), value.to_owned());
            }
        }
        Ok(settings)
    }

    /// Its bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        self.to_string().into_bytes()
    }
}

impl fmt::Display for ClusterSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "version {}", self.version)?;
        for (key, value) in &self.values {
            writeln!(f, "{key} {value}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use model::{NodeId, ReplicaId, ShardId};

    use super::*;
    use crate::meta::members::Member;
    use crate::meta::{Cluster, PlacedReplica};

    fn seeded() -> ClusterSettings {
        let values = [("replication-factor", "1"), ("shards", "8"), ("retention", "15d")];
        let values = values.map(|(key, value)| (key.to_owned(), value.to_owned()));
        ClusterSettings { version: 1, values: values.into() }
    }

    fn change(key: &str, value: &str) -> Result<ClusterSettings, SettingError> {
        seeded().changed(&[(key.to_owned(), value.to_owned())])
    }

    #[test]
    fn changes_are_checked_and_counted() {
        let grown = change("replication-factor", "3").unwrap();
        assert_eq!((grown.version, grown.replication_factor()), (2, 3));
        let fewer = grown.changed(&[("replication-factor".into(), "1".into())]).unwrap();
        assert_eq!((fewer.version, fewer.replication_factor()), (3, 1));
        let until = |text: &str| change("maintenance-until", text).unwrap().maintenance_until();
        assert_eq!((until("2023-11-14T22:13:20Z"), until("0")), (1_700_000_000_000, 0));
        for (key, bad) in [
            ("replication-factor", "2"),
            ("retention", "soon"),
            ("maintenance-until", "2h"),
            ("retention-delay", "-1d"),
            ("retention-size", "10"),
            ("retention-size", "101%"),
        ] {
            assert!(matches!(change(key, bad), Err(SettingError::Bad { .. })), "{key}={bad}");
        }
        assert_eq!(change("shards", "9"), Err(SettingError::Fixed("shards".into())));
        assert_eq!(change("colour", "red"), Err(SettingError::Unknown("colour".into())));
    }

    #[test]
    fn what_is_kept_is_told_as_upstream_tells_it() {
        let kept = |retention: &str, size: &str| {
            let changes = [("retention", retention), ("retention-size", size)];
            let changes = changes.map(|(key, value)| (key.to_owned(), value.to_owned()));
            let changed = seeded().changed(&changes).unwrap();
            (changed.kept(), changed.size_limit())
        };
        assert_eq!(seeded().kept(), "15d");
        assert_eq!(kept("360h", "10240MB"), ("15d or 10GiB".into(), SizeLimit::Bytes(10 << 30)));
        assert_eq!(kept("0", "80%"), ("80%".into(), SizeLimit::Percent(80.0)));
        assert_eq!(kept("0s", "0"), (String::new(), SizeLimit::None));
        assert_eq!(SizeLimit::Percent(12.5).bytes(1000), Some(125));
        assert_eq!(seeded().retention_delay_ms(), 86_400_000);
    }

    #[test]
    fn copies_need_nodes_and_a_number_that_came_to_nothing_is_taken_back() {
        let member = |n: u64| (NodeId(n), Member { name: format!("n{n}"), ..Member::default() });
        let placed =
            |n: u64| (ReplicaId(n), PlacedReplica { node: NodeId(n), founder: true, leaving: false });
        let mut cluster = Cluster {
            id: 7,
            name: "eu".into(),
            map: topology::ShardMap::initial(1),
            members: (1..=3).map(member).collect(),
            removed: BTreeMap::new(),
            lost: BTreeSet::new(),
            drained: BTreeSet::new(),
            replicas: BTreeMap::from([(ShardId(0), BTreeMap::from([placed(1)]))]),
            next_replica: 9,
            settings: seeded(),
        };
        let ask = |cluster: &Cluster, factor: &str| {
            cluster.changed_settings(&[("replication-factor".to_owned(), factor.to_owned())])
        };
        let refused = ask(&cluster, "5").unwrap_err();
        assert_eq!(refused, SettingError::Nodes { factor: 5, members: 3 });
        assert!(refused.to_string().contains("need 5 nodes, and the cluster has 3"), "{refused}");
        assert_eq!(ask(&cluster, "3").unwrap().replication_factor(), 3);
        // Stored by a version that took it: other settings can change, and it can go back.
        cluster.settings.values.insert("replication-factor".into(), "5".into());
        cluster.changed_settings(&[("retention".into(), "30d".into())]).unwrap();
        assert_eq!(ask(&cluster, "1").unwrap().replication_factor(), 1);
        cluster.replicas.get_mut(&ShardId(0)).unwrap().extend((2..=3).map(placed));
        assert_eq!(ask(&cluster, "1").unwrap().replication_factor(), 1, "copies can be taken away");
        cluster.settings.values.insert("replication-factor".into(), "1".into());
        cluster.drained.insert(NodeId(1));
        assert_eq!(ask(&cluster, "3").unwrap_err(), SettingError::Nodes { factor: 3, members: 2 });
    }

    #[test]
    fn documents_come_back_and_drift_is_seen() {
        let settings = seeded();
        assert_eq!(ClusterSettings::decode(&settings.encode()).unwrap(), settings);
        assert!(ClusterSettings::decode(b"nonsense").is_err());
        assert_eq!(settings.retention_ms(), Some(15 * 86_400_000));
        let own = BTreeMap::from([("retention".to_owned(), "30d".to_owned()), ("shards".into(), "8".into())]);
        assert_eq!(settings.drift(&own), [("retention".to_owned(), "30d".to_owned(), "15d".to_owned())]);
    }

    #[test]
    fn flags_change_a_setting_once_most_nodes_have_them() {
        let with = |value: &str| BTreeMap::from([("retention".to_owned(), value.to_owned())]);
        let (old, new, nothing) = (with("15d"), with("30d"), BTreeMap::new());
        let changed = ["retention".to_owned()];
        let settings = seeded();
        let month = [("retention".to_owned(), "30d".to_owned())];
        assert_eq!(settings.asked_by_all(&[&new], &changed), month);
        assert_eq!(settings.asked_by_all(&[&old, &nothing, &new], &changed), []);
        assert_eq!(settings.asked_by_all(&[&old, &new, &new], &changed), month, "one is away");
        assert_eq!(settings.asked_by_all(&[&old, &new], &changed), []);
        assert_eq!(settings.asked_by_all(&[&new, &new], &[]), []);
        assert_eq!(settings.asked_by_all(&[&old, &old], &changed), [], "it is the setting already");
        assert_eq!(settings.asked_by_all(&[&new, &new, &nothing], &changed), [], "no flag asks for nothing");
    }
}
