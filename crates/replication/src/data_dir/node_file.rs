//! The NODE file: the identity and the history of a data directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::time::UNIX_EPOCH;

use model::NodeId;

use super::{BootstrapAgreement, DataDirHistory, Identity, MembershipState, refused};
use crate::ReplicationError;
use crate::config::DATA_FORMAT;
use crate::meta::members::Member;

/// What the file says of a directory in data format 1 or 2.
pub(super) const OLD_FORMAT: u32 = 2;

fn checksum(text: &str) -> String {
    // FNV-1a, 64 bits: enough to see that a small text file was damaged or edited.
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{hash:016x}")
}

/// Writes the NODE file of a folder that is not in use.
pub(crate) fn write_identity(dir: &Path, identity: &Identity, format: u32) -> Result<(), ReplicationError> {
    write_node(dir, identity, DataDirHistory::default(), format)
}

pub(super) fn write_node(
    dir: &Path,
    identity: &Identity,
    past: DataDirHistory,
    format: u32,
) -> Result<(), ReplicationError> {
    let path = dir.join("NODE");
    let written = write_synced_as(dir, &path, |file| {
        let born = born(file)?;
        Ok(encode_identity(identity, past, born, format).into_bytes())
    });
    written.map_err(ReplicationError::io(path.display().to_string(), "write"))
}

/// When a file was made, ns since 1970; 0 where the file system does not say.
pub(super) fn born(file: &File) -> std::io::Result<u128> {
    let created = file.metadata()?.created();
    Ok(created.ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()).map_or(0, |age| age.as_nanos()))
}

fn encode_identity(identity: &Identity, past: DataDirHistory, born: u128, format: u32) -> String {
    let Identity { cluster_name, name_chosen, node, standing } = identity;
    let mut text = format!(
        "isobar-data {format}\nnode-id {:016x}\nname-chosen {name_chosen}\ncluster-name {cluster_name}\nage {}\n\
         born {born}\ncopied {}\n",
        node.0, past.age, past.copied
    );
    match standing {
        MembershipState::Empty => text += "standing empty\n",
        MembershipState::Forming(BootstrapAgreement { cluster_id, initiator, founders }) => {
            text +=
                &format!("standing forming\ncluster-id {cluster_id:016x}\ninitiator {:016x}\n", initiator.0);
            for (node, member) in founders {
                // A record is lines without control characters of their own.
                let record = String::from_utf8_lossy(&member.encode()).replace('\n', "\t");
                text += &format!("founder {:016x} {record}\n", node.0);
            }
        }
        MembershipState::Member { cluster_id, meta_replica } => {
            text += &format!("standing member\ncluster-id {cluster_id:016x}\nmeta-replica {meta_replica}\n");
        }
    }
    text += &format!("checksum {}\n", checksum(&text));
    text
}

/// Makes the file `path` in `dir` hold `bytes`: those or what it held before, whatever happens, and those once it returns.
pub(crate) fn write_synced(dir: &Path, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    write_synced_as(dir, path, |_| Ok(bytes.to_vec()))
}

/// The same with what `make` makes of the new file, which is empty then.
fn write_synced_as(
    dir: &Path,
    path: &Path,
    make: impl FnOnce(&File) -> std::io::Result<Vec<u8>>,
) -> std::io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(&make(&file)?)?;
    file.sync_all()?;
    std::fs::rename(&new, path)?;
    File::open(dir)?.sync_all()
}

pub(super) fn read_identity(dir: &Path) -> Result<Option<(Identity, DataDirHistory, u32)>, ReplicationError> {
    let path = dir.join("NODE");
    let mut text = String::new();
    let read = File::open(&path).and_then(|file| {
        let born = born(&file)?;
        file.take(1 << 16).read_to_string(&mut text)?;
        Ok(born)
    });
    let born = match read {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            return Err(refused(dir, "its NODE file is corrupt; restore it from a backup"));
        }
        Err(error) => return Err(ReplicationError::io(path.display().to_string(), "read")(error)),
        Ok(born) => born,
    };
    let identity = decode_identity(&text).map_err(|reason| refused(dir, reason))?;
    // Lines that earlier versions did not write.
    let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
    let noted: u128 = value("born").and_then(|text| text.parse().ok()).unwrap_or(0);
    let past = DataDirHistory {
        age: value("age").and_then(|text| text.parse().ok()).unwrap_or(0),
        copied: value("copied") == Some("true") || (noted != born && noted != 0 && born != 0),
    };
    Ok(Some((identity, past, value("isobar-data").and_then(|text| text.parse().ok()).unwrap_or(OLD_FORMAT))))
}

fn decode_identity(text: &str) -> Result<Identity, String> {
    let damaged = || "its NODE file is corrupt; restore it from a backup".to_owned();
    let value = |key: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))
            .map(str::to_owned)
            .ok_or_else(damaged)
    };
    let format: u32 = value("isobar-data")?.parse().map_err(|_| damaged())?;
    if format > DATA_FORMAT {
        return Err(format!(
            "it has format {format}, this binary reads up to {DATA_FORMAT}; use a newer binary"
        ));
    }
    if format < OLD_FORMAT {
        return Err(format!(
            "it has format {format}, from before the first release; this binary reads {OLD_FORMAT} to {DATA_FORMAT}"
        ));
    }
    let body = text.rfind("checksum ").map(|at| &text[..at]).ok_or_else(damaged)?;
    if checksum(body) != value("checksum")? {
        return Err(damaged());
    }
    let hex = |text: &str| u64::from_str_radix(text, 16).map_err(|_| damaged());
    let standing = match value("standing")?.as_str() {
        "empty" => MembershipState::Empty,
        "forming" => {
            let mut founders = BTreeMap::new();
            for line in text.lines().filter_map(|line| line.strip_prefix("founder ")) {
                let (node, record) = line.split_once(' ').ok_or_else(damaged)?;
                let member = Member::decode(record.replace('\t', "\n").as_bytes()).ok_or_else(damaged)?;
                founders.insert(NodeId(hex(node)?), member);
            }
            let initiator = NodeId(hex(&value("initiator")?)?);
            MembershipState::Forming(BootstrapAgreement {
                cluster_id: hex(&value("cluster-id")?)?,
                initiator,
                founders,
            })
        }
        "member" => MembershipState::Member {
            cluster_id: hex(&value("cluster-id")?)?,
            meta_replica: value("meta-replica")?.parse().map_err(|_| damaged())?,
        },
        _ => return Err(damaged()),
    };
    Ok(Identity {
        cluster_name: value("cluster-name")?,
        name_chosen: value("name-chosen")? == "true",
        node: NodeId(hex(&value("node-id")?)?),
        standing,
    })
}
