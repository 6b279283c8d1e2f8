//! Cluster-wide settings: one versioned document in the meta state.
//!
//! Flags and the configuration file seed it at bootstrap. Later it changes by command, or when the
//! flags of most nodes request the same value. A node's differing flag is drift: it is reported and
//! has no effect. An unset flag requests nothing.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use model::{size, time};
use topology::MAX_SHARDS;

use crate::ReplicationError;

/// The retention of a new cluster for which none is configured, in ms: 15 days.
pub const DEFAULT_RETENTION_MS: i64 = 15 * 86_400_000;

/// The default of `retention-delay` in ms, one day: how long deletions that are caused by a changed
/// setting or disk, rather than by the passing of time, are delayed.
pub const RETENTION_DELAY_MS: i64 = 86_400_000;

/// The key of the wanted number of shards, and the value with which it follows the number of nodes.
const SHARDS: &str = "shards";
const AUTO: &str = "auto";
/// The number of shards for each storage node with `shards=auto`.
const AUTO_SHARDS_PER_NODE: usize = 2;

/// The settings document: text lines `key value`, the version first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterSettings {
    /// The version of the document. Starts at 1 and increases with every change.
    pub version: u64,
    /// The values of the settings, by their key in [`KEYS`].
    pub values: BTreeMap<String, String>,
}

/// The valid setting keys, each with whether the nodes' flags change it after bootstrap. A split
/// cannot be undone, so only a command starts one.
pub const KEYS: [(&str, bool); 7] = [
    ("maintenance-until", true),
    ("replication-factor", true),
    (RestoreMode::SETTING, true),
    ("retention", true),
    ("retention-delay", true),
    ("retention-size", true),
    (SHARDS, false),
];

/// The reason why a change of settings is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// The key is not a known setting.
    #[error(
        "unknown setting {0:?}; valid settings: maintenance-until, replication-factor, restore-mode, retention, \
         retention-delay, retention-size, shards"
    )]
    Unknown(String),
    /// The number of shards is lower than the cluster has.
    #[error("setting shards: the cluster has {0} shards, and shards cannot be merged")]
    FewerShards(usize),
    /// The value is invalid for the setting.
    #[error("setting {key}: {value:?} is not {expected}")]
    InvalidValue {
        /// The key of the setting whose value was rejected.
        key: String,
        /// The rejected value.
        value: String,
        /// A description of the valid values.
        expected: &'static str,
    },
    /// The restore mode of a cluster that was restored as a drill (a test restore) cannot be
    /// changed, because it must never act as production.
    #[error(
        "setting restore-mode: a drill stays a drill; restore the backup again without --drill"
    )]
    Drill,
    /// The cluster has too few nodes for the replication factor.
    #[error(
        "setting replication-factor: {factor} replicas of each shard need {factor} nodes, and the cluster has {members}; add \
         nodes first (--cluster.join)"
    )]
    TooFewNodes {
        /// The requested replication factor.
        factor: usize,
        /// The number of members that can hold replicas.
        members: usize,
    },
}

/// The mode of a cluster that was restored from a backup or snapshot, which determines whether it
/// may send notifications, forward samples and make backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RestoreMode {
    /// The restored cluster withholds each tenant's notifications until the tenant's samples arrive
    /// again.
    #[default]
    Hold,
    /// The restored cluster is only a test: it never sends notifications, forwards samples or makes
    /// backups.
    Drill,
}

impl RestoreMode {
    /// The key of the restore mode in the settings, present only while a mode applies.
    pub const SETTING: &str = "restore-mode";

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Hold => "hold",
            Self::Drill => "drill",
        }
    }

    /// Returns the text for the cluster status and the banner of the web UI. It names no tenants,
    /// because all tenants see it.
    pub fn notice(self) -> &'static str {
        match self {
            Self::Hold => {
                "This cluster was restored: each tenant's notifications are held until its samples arrive again \
                 (isobar_restore_notifications_held). `isobar cluster settings restore-mode=off` releases them all. \
                 Samples that were deleted after the backup or snapshot are back; repeat those deletions."
            }
            Self::Drill => {
                "This cluster is a restore drill: it sends no notifications, forwards no samples and makes no backups."
            }
        }
    }
}

/// The limit on the size of the data that a node keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum SizeLimit {
    /// The size of a node's data is not limited.
    #[default]
    None,
    /// A node's data is limited to this many bytes.
    Bytes(u64),
    /// A node's data is limited to this percentage of the data directory's file system.
    Percent(f64),
}

impl SizeLimit {
    /// Returns the limit in bytes on a file system of `disk_bytes`, or `None` if there is no limit.
    pub fn to_bytes(self, disk_bytes: u64) -> Option<u64> {
        match self {
            Self::None => None,
            Self::Bytes(bytes) => Some(bytes),
            Self::Percent(percent) => Some((disk_bytes as f64 * percent / 100.0) as u64),
        }
    }
}

impl FromStr for SizeLimit {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let limit = match text.strip_suffix('%') {
            Some(number) => Self::Percent(number.parse().map_err(|_| ())?),
            None => Self::Bytes(size::parse_byte_size(text).map_err(|_| ())?),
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
            Self::Bytes(bytes) => f.write_str(&size::format_byte_size(*bytes)),
            Self::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

/// Formats a retention time (0 = forever) and a size limit as Prometheus does: `15d or 10GiB`.
/// Returns an empty string if nothing is ever deleted.
pub(crate) fn format_retention(retention_ms: i64, limit: SizeLimit) -> String {
    let time = (retention_ms != 0).then(|| time::format_duration(retention_ms));
    let size = (limit != SizeLimit::None).then(|| limit.to_string());
    time.into_iter()
        .chain(size)
        .collect::<Vec<_>>()
        .join(" or ")
}

impl ClusterSettings {
    /// Returns the number of replicas that a shard should have; 1 if it is not set.
    pub fn replication_factor(&self) -> usize {
        self.values
            .get("replication-factor")
            .and_then(|text| text.parse().ok())
            .unwrap_or(1)
    }

    /// Returns the number of shards that the settings name, or `None` for `auto`.
    pub(crate) fn shard_count(&self) -> Option<usize> {
        self.values.get(SHARDS)?.parse().ok()
    }

    /// Returns the number of shards up to which a cluster with `nodes` storage nodes splits.
    pub(crate) fn wanted_shard_count(&self, nodes: usize) -> usize {
        match self.values.get(SHARDS) {
            Some(value) if value == AUTO => (nodes * AUTO_SHARDS_PER_NODE).min(MAX_SHARDS),
            _ => self.shard_count().unwrap_or(0),
        }
    }

    /// Returns the retention in ms (0 = forever), or `None` if it is not set.
    pub fn retention_ms(&self) -> Option<i64> {
        self.values
            .get("retention")
            .and_then(|text| time::parse_duration(text).ok())
    }

    /// Returns the retention in ms (0 = forever), or the default if it is not set.
    pub(crate) fn retention_or_default(&self) -> i64 {
        self.retention_ms().unwrap_or(DEFAULT_RETENTION_MS)
    }

    /// Returns the limit on the size of the data that a node keeps.
    pub fn size_limit(&self) -> SizeLimit {
        self.values
            .get("retention-size")
            .and_then(|text| text.parse().ok())
            .unwrap_or_default()
    }

    /// Returns `retention-delay` in ms: how long deletions that are caused by a changed setting or
    /// disk, rather than by the passing of time, are delayed.
    pub fn retention_delay_ms(&self) -> i64 {
        let configured = self
            .values
            .get("retention-delay")
            .and_then(|text| time::parse_duration(text).ok());
        configured.unwrap_or(RETENTION_DELAY_MS)
    }

    /// Returns whether these settings may delete samples that `old` keeps, or delete them sooner. A
    /// return to `limit_in_force` only cancels a pending deletion.
    pub(crate) fn may_keep_less_than(&self, old: &Self, limit_in_force: Option<SizeLimit>) -> bool {
        let retention = |settings: &Self| match settings.retention_or_default() {
            0 => i64::MAX,
            ms => ms,
        };
        let keeps_size = match (self.size_limit(), old.size_limit()) {
            (SizeLimit::None, _) => true,
            (SizeLimit::Bytes(new), SizeLimit::Bytes(old)) => new >= old,
            (SizeLimit::Percent(new), SizeLimit::Percent(old)) => new >= old,
            // The disks differ, so bytes and percentages cannot be compared.
            (new, _) => Some(new) == limit_in_force,
        };
        !keeps_size
            || retention(self) < retention(old)
            || self.retention_delay_ms() < old.retention_delay_ms()
    }

    /// Returns the time, in ms, until which replicas are neither moved nor rebuilt automatically; 0
    /// if it is not set.
    pub fn maintenance_until(&self) -> i64 {
        self.values
            .get("maintenance-until")
            .and_then(|text| time::parse_rfc3339(text))
            .unwrap_or(0)
    }

    /// Returns the mode that withholds this cluster's notifications after a restore from a backup,
    /// if one is still in effect.
    pub fn restore_mode(&self) -> Option<RestoreMode> {
        let value = self.values.get(RestoreMode::SETTING)?;
        [RestoreMode::Hold, RestoreMode::Drill]
            .into_iter()
            .find(|mode| mode.as_str() == value)
    }

    /// Returns the configured retention time and size, formatted as Prometheus does.
    pub fn describe_retention(&self) -> String {
        format_retention(self.retention_ms().unwrap_or(0), self.size_limit())
    }

    /// Returns the next version of the cluster settings, with `changes` validated and applied.
    pub fn with_changes(&self, changes: &[(String, String)]) -> Result<Self, SettingError> {
        let mut new = self.clone();
        new.version += 1;
        for (key, value) in changes {
            if !KEYS.iter().any(|(setting, _)| setting == key) {
                return Err(SettingError::Unknown(key.clone()));
            }

            let invalid = |expected| SettingError::InvalidValue {
                key: key.clone(),
                value: value.clone(),
                expected,
            };
            // The new value of a cluster setting is normalized like a command-line flag, so that a
            // node whose flag has an equivalent value is not reported as configuration drift.
            let value = match key.as_str() {
                "replication-factor" => {
                    let factor: usize =
                        value.parse().map_err(|_| invalid("a number of replicas"))?;
                    if !matches!(factor, 1 | 3 | 5) {
                        return Err(invalid(
                            "1, 3 or 5: an even number of replicas tolerates no more failures than one fewer",
                        ));
                    }
                    factor.to_string()
                }
                SHARDS if value != AUTO && self.values.get(key) != Some(value) => {
                    let count = value.parse().ok().filter(|n| (1..=MAX_SHARDS).contains(n));
                    (count.ok_or_else(|| invalid("a number up to 256, or auto"))?).to_string()
                }
                RestoreMode::SETTING if self.restore_mode() == Some(RestoreMode::Drill) => {
                    return Err(SettingError::Drill);
                }
                RestoreMode::SETTING if value == "off" => {
                    new.values.remove(key);
                    continue;
                }
                RestoreMode::SETTING => return Err(invalid("off, the only value that can be set")),
                "maintenance-until" if value == "0" => {
                    new.values.remove(key);
                    continue;
                }
                "maintenance-until" => {
                    let until = time::parse_rfc3339(value);
                    time::format_rfc3339(
                        until
                            .ok_or_else(|| invalid("a time such as 2026-01-31T18:00:00Z, or 0"))?,
                    )
                }
                "retention" | "retention-delay" => {
                    let ms = time::parse_duration(value)
                        .map_err(|_| invalid("a duration such as 15d"))?;
                    time::format_duration(ms)
                }
                "retention-size" => {
                    let limit: SizeLimit = value.parse().map_err(|()| {
                        invalid("a size such as 10GiB, a percentage such as 80%, or 0")
                    })?;
                    limit.to_string()
                }
                _ => value.clone(),
            };

            new.values.insert(key.clone(), value);
        }
        Ok(new)
    }

    /// Returns the cluster settings to change after one node, the last in `node_configs`, has
    /// changed its flags for `changed_keys`. A new value takes effect once the flags of more than
    /// half of the nodes have it, so that an unreachable node blocks nothing. Other settings stay
    /// as they are.
    pub(crate) fn setting_changes_requested_by_majority(
        &self,
        node_configs: &[&BTreeMap<String, String>],
        changed_keys: &[String],
    ) -> Vec<(String, String)> {
        let requested = changed_keys.iter().filter_map(|key| {
            let value = node_configs.last()?.get(key)?;
            let agreeing = node_configs
                .iter()
                .filter(|config| config.get(key) == Some(value))
                .count();
            (agreeing > node_configs.len() / 2 && self.values.get(key) != Some(value))
                .then(|| (key.clone(), value.clone()))
        });
        requested.collect()
    }

    /// Returns the settings in which a node differs from the cluster, as (key, node's value,
    /// cluster's value).
    pub fn find_settings_drift(
        &self,
        node_config: &BTreeMap<String, String>,
    ) -> Vec<(String, String, String)> {
        let differs = node_config.iter().filter_map(|(key, node_value)| {
            let cluster_value = self.values.get(key)?;
            // The flag names the number of shards at bootstrap, which splits may have raised.
            let has_grown = key == SHARDS
                && (self.shard_count())
                    .is_none_or(|count| node_value.parse().is_ok_and(|flag: usize| flag < count));
            (node_value != cluster_value && !has_grown)
                .then(|| (key.clone(), node_value.clone(), cluster_value.clone()))
        });
        differs.collect()
    }

    /// Decodes the settings document. Fails if it is corrupt.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, ReplicationError> {
        let corrupt =
            || ReplicationError::Meta("failed to decode the settings document".to_owned());
        let text = std::str::from_utf8(bytes).map_err(|_| corrupt())?;
        let mut settings = Self::default();
        for line in text.lines() {
            let (key, value) = line.split_once(' ').ok_or_else(corrupt)?;
            if key == "version" {
                settings.version = value.parse().map_err(|_| corrupt())?;
            } else {
                settings.values.insert(key.to_owned(), value.to_owned());
            }
        }
        Ok(settings)
    }

    /// Encodes the settings document as text.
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

    fn initial_cluster_settings() -> ClusterSettings {
        let values = [
            ("replication-factor", "1"),
            ("shards", "8"),
            ("retention", "15d"),
        ];
        let values = values.map(|(key, value)| (key.to_owned(), value.to_owned()));
        ClusterSettings {
            version: 1,
            values: values.into(),
        }
    }

    fn initial_cluster_settings_with_change(
        key: &str,
        value: &str,
    ) -> Result<ClusterSettings, SettingError> {
        initial_cluster_settings().with_changes(&[(key.to_owned(), value.to_owned())])
    }

    #[test]
    fn cluster_setting_changes_are_validated_and_increment_the_settings_version() {
        let grown = initial_cluster_settings_with_change("replication-factor", "3").unwrap();
        assert_eq!((grown.version, grown.replication_factor()), (2, 3));
        let fewer = grown
            .with_changes(&[("replication-factor".into(), "1".into())])
            .unwrap();
        assert_eq!((fewer.version, fewer.replication_factor()), (3, 1));

        let until = |text: &str| {
            initial_cluster_settings_with_change("maintenance-until", text)
                .unwrap()
                .maintenance_until()
        };
        assert_eq!(
            (until("2023-11-14T22:13:20Z"), until("0")),
            (1_700_000_000_000, 0)
        );

        for (key, bad) in [
            ("replication-factor", "2"),
            ("retention", "soon"),
            ("maintenance-until", "2h"),
            ("retention-delay", "-1d"),
            ("retention-size", "10"),
            ("retention-size", "101%"),
            ("shards", "0"),
            ("shards", "257"),
        ] {
            assert!(
                matches!(
                    initial_cluster_settings_with_change(key, bad),
                    Err(SettingError::InvalidValue { .. })
                ),
                "{key}={bad}"
            );
        }

        for (value, wanted) in [("09", 9), ("auto", 12)] {
            let settings = initial_cluster_settings_with_change("shards", value).unwrap();
            assert_eq!(settings.wanted_shard_count(6), wanted);
            let flags = [("shards".to_owned(), "8".to_owned())];
            assert_eq!(settings.find_settings_drift(&flags.into()), []);
        }
        assert_eq!(
            initial_cluster_settings_with_change("colour", "red"),
            Err(SettingError::Unknown("colour".into()))
        );
    }

    #[test]
    fn a_change_is_judged_by_its_direction() {
        for (key, old, new, keeps_less) in [
            ("retention", "2d", "15d", false),
            ("retention", "2d", "0s", false),
            ("retention", "2d", "2d", false),
            ("retention", "15d", "2d", true),
            ("retention", "0s", "9y", true),
            ("retention-delay", "1m", "1d", false),
            ("retention-delay", "1d", "0s", true),
            ("retention-size", "1GiB", "2GiB", false),
            ("retention-size", "1GiB", "0", false),
            ("retention-size", "1GiB", "80%", false),
            ("retention-size", "1GiB", "90%", true),
            ("retention-size", "0", "9TiB", true),
            ("retention-size", "90%", "80%", true),
            ("restore-mode", "off", "off", false),
        ] {
            let [old, new] =
                [old, new].map(|it| initial_cluster_settings_with_change(key, it).unwrap());
            let in_force = Some(SizeLimit::Percent(80.0));
            assert_eq!(
                new.may_keep_less_than(&old, in_force),
                keeps_less,
                "{old}{new}"
            );
        }
    }

    #[test]
    fn retention_is_formatted_like_prometheus() {
        let describe = |retention: &str, size: &str| {
            let changes = [("retention", retention), ("retention-size", size)];
            let changes = changes.map(|(key, value)| (key.to_owned(), value.to_owned()));
            let changed = initial_cluster_settings().with_changes(&changes).unwrap();
            (changed.describe_retention(), changed.size_limit())
        };

        assert_eq!(initial_cluster_settings().describe_retention(), "15d");
        assert_eq!(
            describe("360h", "10240MB"),
            ("15d or 10GiB".into(), SizeLimit::Bytes(10 << 30))
        );
        assert_eq!(
            describe("0", "80%"),
            ("80%".into(), SizeLimit::Percent(80.0))
        );
        assert_eq!(describe("0s", "0"), (String::new(), SizeLimit::None));
        assert_eq!(SizeLimit::Percent(12.5).to_bytes(1000), Some(125));
        assert_eq!(initial_cluster_settings().retention_delay_ms(), 86_400_000);
    }

    #[test]
    fn replication_factor_needs_enough_nodes_and_can_be_lowered() {
        let member = |n: u64| {
            (
                NodeId(n),
                Member {
                    name: format!("n{n}"),
                    ..Member::default()
                },
            )
        };
        let placed = |n: u64| {
            (
                ReplicaId(n),
                PlacedReplica {
                    node: NodeId(n),
                    is_initial: true,
                    leaving: false,
                },
            )
        };
        let mut cluster = Cluster {
            id: 7,
            name: "eu".into(),
            map: topology::ShardMap::new_with_equal_key_ranges(1),
            members: (1..=3).map(member).collect(),
            removed: BTreeMap::new(),
            lost: BTreeSet::new(),
            drained: BTreeSet::new(),
            replicas: BTreeMap::from([(ShardId(0), BTreeMap::from([placed(1)]))]),
            next_replica: 9,
            split: None,
            settings: initial_cluster_settings(),
        };
        let set_factor = |cluster: &Cluster, factor: &str| {
            cluster.settings_with_changes(&[("replication-factor".to_owned(), factor.to_owned())])
        };

        let error = set_factor(&cluster, "5").unwrap_err();
        assert_eq!(
            error,
            SettingError::TooFewNodes {
                factor: 5,
                members: 3
            }
        );
        assert!(
            error
                .to_string()
                .contains("need 5 nodes, and the cluster has 3"),
            "{error}"
        );
        assert_eq!(set_factor(&cluster, "3").unwrap().replication_factor(), 3);

        // A stored replication factor may exceed the number of nodes.
        // Other settings can still change, and the factor can be lowered.
        cluster
            .settings
            .values
            .insert("replication-factor".into(), "5".into());
        cluster
            .settings_with_changes(&[("retention".into(), "30d".into())])
            .unwrap();
        assert_eq!(set_factor(&cluster, "1").unwrap().replication_factor(), 1);
        cluster
            .replicas
            .get_mut(&ShardId(0))
            .unwrap()
            .extend((2..=3).map(placed));
        assert_eq!(
            set_factor(&cluster, "1").unwrap().replication_factor(),
            1,
            "replicas can be removed"
        );

        cluster
            .settings
            .values
            .insert("replication-factor".into(), "1".into());
        cluster.drained.insert(NodeId(1));
        assert_eq!(
            set_factor(&cluster, "3").unwrap_err(),
            SettingError::TooFewNodes {
                factor: 3,
                members: 2
            }
        );
    }

    #[test]
    fn settings_round_trip_and_drift_is_detected() {
        let settings = initial_cluster_settings();
        assert_eq!(
            ClusterSettings::decode(&settings.encode()).unwrap(),
            settings
        );
        assert!(ClusterSettings::decode(b"nonsense").is_err());
        assert_eq!(settings.retention_ms(), Some(15 * 86_400_000));
        let node_config = BTreeMap::from([
            ("retention".to_owned(), "30d".to_owned()),
            ("shards".into(), "8".into()),
        ]);
        assert_eq!(
            settings.find_settings_drift(&node_config),
            [("retention".to_owned(), "30d".to_owned(), "15d".to_owned())]
        );
    }

    #[test]
    fn a_cluster_setting_changes_once_a_majority_of_nodes_requests_it() {
        let with_retention =
            |value: &str| BTreeMap::from([("retention".to_owned(), value.to_owned())]);
        let (old, new, unset) = (
            with_retention("15d"),
            with_retention("30d"),
            BTreeMap::new(),
        );
        let changed = ["retention".to_owned()];
        let settings = initial_cluster_settings();
        let month = [("retention".to_owned(), "30d".to_owned())];

        assert_eq!(
            settings.setting_changes_requested_by_majority(&[&new], &changed),
            month
        );
        assert_eq!(
            settings.setting_changes_requested_by_majority(&[&old, &unset, &new], &changed),
            []
        );
        assert_eq!(
            settings.setting_changes_requested_by_majority(&[&old, &new, &new], &changed),
            month,
            "one node is unreachable"
        );
        assert_eq!(
            settings.setting_changes_requested_by_majority(&[&old, &new], &changed),
            []
        );
        assert_eq!(
            settings.setting_changes_requested_by_majority(&[&new, &new], &[]),
            []
        );
        assert_eq!(
            settings.setting_changes_requested_by_majority(&[&old, &old], &changed),
            [],
            "the value is already set"
        );
        assert_eq!(
            settings.setting_changes_requested_by_majority(&[&new, &new, &unset], &changed),
            [],
            "an unset flag requests nothing"
        );
    }
}
