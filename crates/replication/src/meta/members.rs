//! A node's record in the meta state, and its text format.
//!
//! A record consists of `key value` lines, like the NODE file; a version ignores keys that it does
//! not know. The address and the values of the node's flags may change at any time; the rest is set
//! when the node joins.

use std::collections::BTreeMap;

use crate::config::NEWEST_DATA_FORMAT;
use model::NodeId;
use model::message_markers::CLUSTER_USES_FORMAT;
use storage::SelectorTable;

use crate::ReplicationConfig;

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
/// The key in a node's published configuration for the meta state features that it supports. Older
/// versions preserve the entry when they rewrite the record.
const FEATURES_KEY: &str = "knows";
const FEATURE_MOVES: &str = "moves";
/// The key in a node's published configuration that is present unless its version expects the usage
/// of all tenant limits on the meta group's leader.
const LEDGER_NODES_KEY: &str = "ledger-nodes";
/// The key in a node's published configuration that is present unless its flags pin the replication
/// factor to 1.
const ALLOWS_REPLICATION_KEY: &str = "replicates";
/// The key in a node's published configuration for the newest data format that it accepts. Versions
/// before format 3 do not publish it.
const FORMAT_KEY: &str = "format";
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

/// Whether a node with this published configuration accepts the data format `format`.
pub(crate) fn node_accepts_data_format(
    node_config: &BTreeMap<String, String>,
    format: u32,
) -> bool {
    node_config
        .get(FORMAT_KEY)
        .and_then(|format| format.parse().ok())
        >= Some(format)
}

/// If a cluster has rejected a node with this published configuration only because of its
/// `--storage.format`, returns the entry with which the node may join. The flag holds back a switch
/// of the format, and protects nothing after it.
///
/// The joining node decides this, because members of earlier versions would not.
pub(crate) fn data_format_entry_after_rejection(
    node_config: &BTreeMap<String, String>,
    rejection: &str,
) -> Option<(String, String)> {
    let (format, _) = rejection
        .strip_prefix(CLUSTER_USES_FORMAT)?
        .split_once(';')?;
    let format: u32 = format.parse().ok()?;
    let accepted: u32 = node_config.get(FORMAT_KEY)?.parse().ok()?;
    (accepted < format && format <= NEWEST_DATA_FORMAT)
        .then(|| (FORMAT_KEY.to_owned(), format.to_string()))
}

/// Returns the configuration that a node publishes: the settings that its flags request, its role
/// and the features that it supports.
pub(crate) fn build_node_config_for_member_record(
    config: &ReplicationConfig,
    mut entries: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    entries.insert(FEATURES_KEY.to_owned(), FEATURE_MOVES.to_owned());
    entries.insert(LEDGER_NODES_KEY.to_owned(), "true".to_owned());
    entries.insert(FORMAT_KEY.to_owned(), config.format.to_string());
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

    pub(crate) fn supports_ledger_nodes(&self) -> bool {
        self.node_config.contains_key(LEDGER_NODES_KEY)
    }

    /// Whether the node's version supports replica moves.
    pub(crate) fn supports_replica_moves(&self) -> bool {
        self.node_config
            .get(FEATURES_KEY)
            .is_some_and(|features| features == FEATURE_MOVES)
    }

    /// Returns whether the fingerprint of the retention rules that the node has published matches
    /// `rules`.
    pub(crate) fn has_retention_rules(&self, rules: &SelectorTable) -> bool {
        self.node_config.get(RETENTION_RULES_KEY).cloned()
            == retention_rules_fingerprint_setting(rules).map(|(_, fingerprint)| fingerprint)
    }

    /// Whether the node's flags allow raising the replication factor. False for versions that do
    /// not publish this.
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

        // Conditional updates of the meta state compare member records byte by byte, so all
        // versions must encode a record alike: fields that older versions lack are written only if
        // they are set.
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
        let legacy_record =
            "name a b\nzone \naddress [::1]:9095\nmeta-replica 7\nown retention 15d\n";
        assert_eq!(
            member.encode(),
            legacy_record.as_bytes(),
            "as versions without facts wrote it"
        );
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
    fn rejected_node_adopts_only_a_data_format_that_its_binary_supports() {
        let config = BTreeMap::from([("format".to_owned(), "2".to_owned())]);
        let adopted = |format: u32| {
            let rejection = format!("the cluster uses data format {format}; upgrade this node");
            data_format_entry_after_rejection(&config, &rejection).map(|(_, format)| format)
        };
        for format in 3..=NEWEST_DATA_FORMAT {
            assert_eq!(adopted(format), Some(format.to_string()));
        }
        assert_eq!(adopted(2), None);
        assert_eq!(adopted(NEWEST_DATA_FORMAT + 1), None);
        assert_eq!(
            data_format_entry_after_rejection(&config, "the name is taken"),
            None
        );
    }
}
