//! A node's record in the meta state, and its text format.
//!
//! A record consists of `key value` lines, like the NODE file; a version ignores keys that it does
//! not know. The address and the values of the node's flags may change at any time; the rest is set
//! when the node joins.

use std::collections::BTreeMap;

use model::NodeId;
use storage::SelectorTable;

use crate::ReplicationConfig;
use crate::config::DATA_FORMAT;

/// The runtime information that a node publishes in addition to its flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// The age counter of the node's data directory at the time of publication. It grows over time,
    /// so a directory with a lower age is a stale copy. 0 = not published yet.
    pub age: u64,
    /// The unique id of the run of the node's process that published this information.
    pub incarnation: u64,
    /// The expiry of the node's peer certificate, in Unix seconds. 0 = no certificate.
    pub certificate_until: i64,
}

/// The key in a node's published configuration that is set to [`STATELESS_ROLE`] on a stateless
/// node.
const ROLE_KEY: &str = "role";
const STATELESS_ROLE: &str = "storeless";
/// Entries that every node publishes, because d66c025c reads them. Without the first, it stops
/// fencing scrapers and moving replicas. Without the second, it keeps the usage of all tenant
/// limits on the meta group's leader.
const CAPABILITIES: [(&str, &str); 2] = [("knows", "moves"), ("ledger-nodes", "true")];
/// The key in a node's published configuration that is present unless its flags pin the replication
/// factor to 1.
const ALLOWS_REPLICATION_KEY: &str = "replicates";
/// The key in a node's published configuration for its data format.
pub(crate) const FORMAT_KEY: &str = "format";
/// The key in a node's published configuration for the fingerprint of its retention rules, if it
/// has any.
const RETENTION_RULES_KEY: &str = "retention-rules";
/// The key in a node's published configuration that is present while it moves days to cold storage.
pub(crate) const COLD_STORAGE_KEY: &str = "cold-storage";

/// Returns the entry that publishes retention rules in a node's configuration, or `None` without
/// rules.
pub(crate) fn retention_rules_fingerprint_setting(
    rules: &SelectorTable,
) -> Option<(String, String)> {
    (!rules.0.is_empty()).then(|| {
        (
            RETENTION_RULES_KEY.to_owned(),
            format!("{:016x}", rules.fingerprint()),
        )
    })
}

/// Returns the configuration that a node publishes: the settings that its flags request, its role
/// and the features that it supports.
pub(crate) fn build_node_config_for_member_record(
    config: &ReplicationConfig,
    mut entries: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    entries.extend(CAPABILITIES.map(|(key, value)| (key.to_owned(), value.to_owned())));
    entries.insert(FORMAT_KEY.to_owned(), DATA_FORMAT.to_string());
    entries.extend(
        (!config.is_storage_node).then(|| (ROLE_KEY.to_owned(), STATELESS_ROLE.to_owned())),
    );
    entries.extend(
        (config.replication_factor != Some(1))
            .then(|| (ALLOWS_REPLICATION_KEY.to_owned(), "true".to_owned())),
    );
    entries
}

fn has_store_role(node_config: &BTreeMap<String, String>) -> bool {
    node_config
        .get(ROLE_KEY)
        .is_none_or(|role| role != STATELESS_ROLE)
}

/// The record of a cluster member in the meta state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The human-readable name of the node.
    pub name: String,
    /// The zone of the node; empty if none is configured.
    pub zone: String,
    /// The address at which peers reach the node, `HOST:PORT`.
    pub address: String,
    /// The id of the node's replica of the meta group.
    pub meta_replica: u64,
    /// The node's published configuration: the cluster settings that its flags request, and whether
    /// it is stateless.
    pub node_config: BTreeMap<String, String>,
    /// The runtime information that the node has published.
    pub facts: NodeFacts,
}

impl Member {
    /// Whether the node may hold shard replicas. A stateless node neither votes nor counts toward
    /// quorums.
    pub fn is_storage_node(&self) -> bool {
        has_store_role(&self.node_config)
    }

    /// Returns whether the fingerprint of the retention rules that the node has published matches
    /// `rules`.
    pub(crate) fn has_retention_rules(&self, rules: &SelectorTable) -> bool {
        self.node_config.get(RETENTION_RULES_KEY).cloned()
            == retention_rules_fingerprint_setting(rules).map(|(_, fingerprint)| fingerprint)
    }

    /// Whether the node's flags allow raising the replication factor.
    pub(crate) fn allows_raising_replication_factor(&self) -> bool {
        self.node_config.contains_key(ALLOWS_REPLICATION_KEY)
    }

    /// Encodes the member record as `key value` lines.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self {
            name,
            zone,
            address,
            meta_replica,
            node_config,
            facts,
        } = self;
        let mut text =
            format!("name {name}\nzone {zone}\naddress {address}\nmeta-replica {meta_replica}\n");
        for (key, value) in node_config {
            text += &format!("own {key} {value}\n");
        }

        // Conditional updates of the meta state compare member records byte by byte, so a record
        // that lacks one of these lines must be encoded without it.
        let facts = [
            ("age", facts.age.to_string()),
            ("life", facts.incarnation.to_string()),
            ("certificate-until", facts.certificate_until.to_string()),
        ];
        for (key, value) in facts.into_iter().filter(|(_, value)| value != "0") {
            text += &format!("{key} {value}\n");
        }
        text.into_bytes()
    }

    /// Decodes a member record. Returns `None` if it is corrupt.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(bytes).ok()?;
        let value = |key: &str| {
            text.lines()
                .find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))
        };
        Some(Self {
            name: value("name")?.to_owned(),
            zone: value("zone")?.to_owned(),
            address: value("address")?.to_owned(),
            meta_replica: value("meta-replica")?.parse().ok()?,
            node_config: text
                .lines()
                .filter_map(|line| line.strip_prefix("own ")?.split_once(' '))
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
            facts: NodeFacts {
                age: value("age").map_or(Some(0), |text| text.parse().ok())?,
                incarnation: value("life").map_or(Some(0), |text| text.parse().ok())?,
                certificate_until: value("certificate-until")
                    .map_or(Some(0), |text| text.parse().ok())?,
            },
        })
    }
}

/// The identity and configuration that a node presents to its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) node: NodeId,
    pub(crate) name: String,
    pub(crate) zone: String,
    pub(crate) address: String,
    pub(crate) node_config: BTreeMap<String, String>,
}

impl Candidate {
    /// Whether the node may hold shard replicas; see [`Member::is_storage_node`].
    pub(crate) fn is_storage_node(&self) -> bool {
        has_store_role(&self.node_config)
    }

    /// Converts this description of a joining node into a member record with the given meta group
    /// replica.
    pub(crate) fn into_member(self, meta_replica: u64) -> Member {
        let Self {
            node: _,
            name,
            zone,
            address,
            node_config,
        } = self;
        Member {
            name,
            zone,
            address,
            meta_replica,
            node_config,
            facts: NodeFacts::default(),
        }
    }

    /// Returns whether the node's name, zone, address and configuration can all be stored in a
    /// member record.
    pub(crate) fn has_valid_fields(&self) -> bool {
        let config_texts = self
            .node_config
            .iter()
            .flat_map(|(key, value)| [key, value]);
        [&self.name, &self.zone, &self.address]
            .into_iter()
            .chain(config_texts)
            .all(|text| is_valid_member_record_field(text))
    }
}

/// Whether `text` can be stored in a member record. Names, zones and addresses come from flags and
/// from peers.
fn is_valid_member_record_field(text: &str) -> bool {
    text.len() <= 255 && !text.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_records_round_trip() {
        let member = Member {
            name: "a b".into(),
            zone: String::new(),
            address: "[::1]:9095".into(),
            meta_replica: 7,
            node_config: BTreeMap::from([("retention".into(), "15d".into())]),
            facts: NodeFacts::default(),
        };
        let record = "name a b\nzone \naddress [::1]:9095\nmeta-replica 7\nown retention 15d\n";
        assert_eq!(member.encode(), record.as_bytes());
        assert_eq!(Member::decode(&member.encode()), Some(member.clone()));

        let member = Member {
            facts: NodeFacts {
                age: 3,
                incarnation: u64::MAX,
                certificate_until: 1_800_000_000,
            },
            ..member
        };
        assert_eq!(Member::decode(&member.encode()), Some(member.clone()));

        let mut newer = member.encode();
        newer.extend_from_slice(b"weight 3\n");
        assert_eq!(Member::decode(&newer), Some(member));

        assert_eq!(Member::decode(b"name x\n"), None);
        assert_eq!(Member::decode(&[0xff]), None);
        assert!(is_valid_member_record_field("zone-1") && !is_valid_member_record_field("a\nb"));
    }

    #[test]
    fn node_publishes_the_entries_that_the_release_reads() {
        let published =
            build_node_config_for_member_record(&ReplicationConfig::default(), BTreeMap::new());
        assert_eq!(
            format!("{published:?}"),
            r#"{"format": "7", "knows": "moves", "ledger-nodes": "true", "replicates": "true"}"#
        );
    }
}
