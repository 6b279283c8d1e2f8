//! A node's record in the meta state, and its text format.
//!
//! A record consists of `key value` lines, like the NODE file; a version ignores keys that it does not know. The address and
//! the values of the node's flags may change at any time; the rest is set when the node joins.

use std::collections::BTreeMap;

use model::NodeId;
use storage::SelectorTable;

use crate::ReplicationConfig;
use crate::config::DATA_FORMAT;

/// What a node tells of itself that no flag says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// The age of its data folder when it said so: a folder that is younger is one from before. 0 = not told yet.
    pub age: u64,
    /// The run of its process that said so: a number that no other run has.
    pub life: u64,
    /// When its certificate for other nodes runs out, s since 1970; 0 = it has none.
    pub certificate_until: i64,
}

/// Among what a node's flags say: [`STORELESS`] where it never has copies of shards.
const ROLE: &str = "role";
const STORELESS: &str = "storeless";
/// The same: what of the meta state the node knows that earlier versions did not. These keep it as it is when they write the
/// record anew.
const KNOWS: &str = "knows";
const MOVES: &str = "moves";
/// Present on a node whose flags do not pin the replication factor to 1.
const REPLICATES: &str = "replicates";
/// The newest data format that the node agrees to. Versions before format 3 do not publish it.
const FORMAT: &str = "format";
/// The fingerprint of its retention rules, if it has any.
const RETENTION_RULES: &str = "retention-rules";

/// The entry that publishes retention rules among the settings of a node.
pub(crate) fn rules_entry(rules: &SelectorTable) -> Option<(String, String)> {
    (!rules.0.is_empty()).then(|| (RETENTION_RULES.to_owned(), format!("{:016x}", rules.fingerprint())))
}

/// Whether a node with these settings agrees to the newest data format.
pub(crate) fn accepts_format(own: &BTreeMap<String, String>) -> bool {
    own.get(FORMAT).and_then(|format| format.parse().ok()) >= Some(DATA_FORMAT)
}

/// What a node's flags say: the settings that they ask for, and whether it stores; with what it knows.
pub(crate) fn said(
    config: &ReplicationConfig,
    mut asked: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    asked.insert(KNOWS.to_owned(), MOVES.to_owned());
    asked.insert(FORMAT.to_owned(), config.format.to_string());
    asked.extend((!config.stores).then(|| (ROLE.to_owned(), STORELESS.to_owned())));
    asked.extend((config.replication_factor != Some(1)).then(|| (REPLICATES.to_owned(), "true".to_owned())));
    asked
}

fn stores(own: &BTreeMap<String, String>) -> bool {
    own.get(ROLE).is_none_or(|role| role != STORELESS)
}

/// A node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Its name, for people.
    pub name: String,
    /// Its zone, empty when none was given.
    pub zone: String,
    /// Where its peers reach it, `HOST:PORT`.
    pub address: String,
    /// Its replica of the meta group.
    pub meta_replica: u64,
    /// What its own flags say: of the settings that must agree, and that it stores nothing.
    pub own: BTreeMap<String, String>,
    /// What it tells besides.
    pub facts: NodeFacts,
}

impl Member {
    /// Whether it may have copies of shards. Who may not comes and goes: it neither votes nor counts.
    pub fn stores(&self) -> bool {
        stores(&self.own)
    }

    /// Whether it knows of copies that leave their nodes.
    pub(crate) fn knows_moves(&self) -> bool {
        self.own.get(KNOWS).is_some_and(|known| known == MOVES)
    }

    /// Whether its configuration has these retention rules.
    pub(crate) fn has_rules(&self, rules: &SelectorTable) -> bool {
        self.own.get(RETENTION_RULES).cloned() == rules_entry(rules).map(|(_, fingerprint)| fingerprint)
    }

    /// Whether its flags allow the replication factor to rise. Not so for versions that do not publish this.
    pub(crate) fn allows_replication(&self) -> bool {
        self.own.contains_key(REPLICATES)
    }

    /// The record's bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self { name, zone, address, meta_replica, own, facts } = self;
        let mut text = format!("name {name}\nzone {zone}\naddress {address}\nmeta-replica {meta_replica}\n");
        for (key, value) in own {
            text += &format!("own {key} {value}\n");
        }
        // Commands expect records byte by byte: what earlier versions did not know stands only where it says something.
        let facts = [
            ("age", facts.age.to_string()),
            ("life", facts.life.to_string()),
            ("certificate-until", facts.certificate_until.to_string()),
        ];
        for (key, value) in facts.into_iter().filter(|(_, value)| value != "0") {
            text += &format!("{key} {value}\n");
        }
        text.into_bytes()
    }

    /// Reads it back; `None` when it is damaged.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(bytes).ok()?;
        let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
        Some(Self {
            name: value("name")?.to_owned(),
            zone: value("zone")?.to_owned(),
            address: value("address")?.to_owned(),
            meta_replica: value("meta-replica")?.parse().ok()?,
            own: text
                .lines()
                .filter_map(|line| line.strip_prefix("own ")?.split_once(' '))
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
            facts: NodeFacts {
                age: value("age").map_or(Some(0), |text| text.parse().ok())?,
                life: value("life").map_or(Some(0), |text| text.parse().ok())?,
                certificate_until: value("certificate-until").map_or(Some(0), |text| text.parse().ok())?,
            },
        })
    }
}

/// A node as it introduces itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) node: NodeId,
    pub(crate) name: String,
    pub(crate) zone: String,
    pub(crate) address: String,
    pub(crate) own: BTreeMap<String, String>,
}

impl Candidate {
    /// As [`Member::stores`].
    pub(crate) fn stores(&self) -> bool {
        stores(&self.own)
    }

    /// Its record once it is a member.
    pub(crate) fn into_member(self, meta_replica: u64) -> Member {
        let Self { node: _, name, zone, address, own } = self;
        Member { name, zone, address, meta_replica, own, facts: NodeFacts::default() }
    }

    /// Whether what it says can stand in records.
    pub(crate) fn is_plain(&self) -> bool {
        let own = self.own.iter().flat_map(|(key, value)| [key, value]);
        [&self.name, &self.zone, &self.address].into_iter().chain(own).all(|text| is_plain(text))
    }
}

/// Whether `text` can stand in a record: names, zones and addresses come from flags and from peers.
fn is_plain(text: &str) -> bool {
    text.len() <= 255 && !text.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_come_back() {
        let member = Member {
            name: "a b".into(),
            zone: String::new(),
            address: "[::1]:9095".into(),
            meta_replica: 7,
            own: BTreeMap::from([("retention".into(), "15d".into())]),
            facts: NodeFacts::default(),
        };
        let before = "name a b\nzone \naddress [::1]:9095\nmeta-replica 7\nown retention 15d\n";
        assert_eq!(member.encode(), before.as_bytes(), "as versions without facts wrote it");
        assert_eq!(Member::decode(&member.encode()), Some(member.clone()));
        let member = Member {
            facts: NodeFacts { age: 3, life: u64::MAX, certificate_until: 1_800_000_000 },
            ..member
        };
        assert_eq!(Member::decode(&member.encode()), Some(member.clone()));
        let mut newer = member.encode();
        newer.extend_from_slice(b"weight 3\n");
        assert_eq!(Member::decode(&newer), Some(member));
        assert_eq!(Member::decode(b"name x\n"), None);
        assert_eq!(Member::decode(&[0xff]), None);
        assert!(is_plain("zone-1") && !is_plain("a\nb"));
    }
}
