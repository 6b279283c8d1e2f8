//! The NODE file: the identity and the history of a data directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::time::UNIX_EPOCH;

use model::NodeId;

use super::{
    BootstrapAgreement, DataDirHistory, Identity, MembershipState, data_dir_rejected_error,
};
use crate::ReplicationError;
use crate::config::DATA_FORMAT;
use crate::legacy::OLDEST_FORMAT;
use crate::meta::members::Member;

pub(crate) fn fnv1a_checksum(text: &str) -> String {
    // 64-bit FNV-1a is enough to detect that a small text file was corrupted or edited.
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{hash:016x}")
}

/// Writes the NODE file of a directory that is not in use.
pub(crate) fn write_identity_to_node_file(
    dir: &Path,
    identity: &Identity,
) -> Result<(), ReplicationError> {
    write_node_file(dir, identity, DataDirHistory::default())
}

pub(super) fn write_node_file(
    dir: &Path,
    identity: &Identity,
    history: DataDirHistory,
) -> Result<(), ReplicationError> {
    let path = dir.join("NODE");
    let written = durable_file::replace_with(&path, |file| {
        let created_ns = creation_time_ns(file)?;
        file.write_all(encode_node_identity_file(identity, history, created_ns).as_bytes())
    });
    written.map_err(ReplicationError::io(path.display().to_string(), "write"))
}

/// Returns the creation time of a file in ns since the Unix epoch, or 0 if the file system does not
/// record it.
pub(super) fn creation_time_ns(file: &File) -> std::io::Result<u128> {
    let created = file.metadata()?.created();
    Ok(created
        .ok()
        .and_then(|at| at.duration_since(UNIX_EPOCH).ok())
        .map_or(0, |age| age.as_nanos()))
}

fn encode_node_identity_file(
    identity: &Identity,
    history: DataDirHistory,
    created_ns: u128,
) -> String {
    let Identity {
        cluster_name,
        has_configured_name: name_chosen,
        node,
        membership: membership_state,
    } = identity;
    let mut text = format!(
        "isobar-data {DATA_FORMAT}\nnode-id {:016x}\nname-chosen {name_chosen}\ncluster-name {cluster_name}\nage {}\n\
         born {created_ns}\ncopied {}\n",
        node.0, history.age, history.is_copy
    );

    match membership_state {
        MembershipState::Empty => text += "standing empty\n",
        MembershipState::Bootstrapping(BootstrapAgreement {
            cluster_id,
            initiator,
            founders,
        }) => {
            text += &format!(
                "standing forming\ncluster-id {cluster_id:016x}\ninitiator {:016x}\n",
                initiator.0
            );
            for (node, member) in founders {
                // Each founding member must fit on one line of the NODE file. Its encoded lines
                // contain no control characters, so tabs can replace the newlines.
                let record = String::from_utf8_lossy(&member.encode()).replace('\n', "\t");
                text += &format!("founder {:016x} {record}\n", node.0);
            }
        }
        MembershipState::Member {
            cluster_id,
            meta_replica,
        } => {
            text += &format!(
                "standing member\ncluster-id {cluster_id:016x}\nmeta-replica {meta_replica}\n"
            );
        }
    }

    text += &format!("checksum {}\n", fnv1a_checksum(&text));
    text
}

/// Returns the identity, the history and the data format of `dir`.
pub(crate) fn read_node_file(
    dir: &Path,
) -> Result<Option<(Identity, DataDirHistory, u32)>, ReplicationError> {
    let path = dir.join("NODE");
    let mut text = String::new();
    let read = File::open(&path).and_then(|file| {
        let created_ns = creation_time_ns(&file)?;
        file.take(1 << 16).read_to_string(&mut text)?;
        Ok(created_ns)
    });
    let created_ns = match read {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            return Err(data_dir_rejected_error(
                dir,
                "its NODE file is corrupt; restore it from a backup",
            ));
        }
        Err(error) => {
            return Err(ReplicationError::io(path.display().to_string(), "read")(
                error,
            ));
        }
        Ok(created_ns) => created_ns,
    };

    let (identity, format) =
        decode_node_identity_file(&text).map_err(|reason| data_dir_rejected_error(dir, reason))?;

    // The NODE file's lines `born` (its creation time), `age` and `copied` are optional.
    let value = |key: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))
    };
    let recorded_ns: u128 = value("born")
        .and_then(|text| text.parse().ok())
        .unwrap_or(0);
    let history = DataDirHistory {
        age: value("age").and_then(|text| text.parse().ok()).unwrap_or(0),
        is_copy: value("copied") == Some("true")
            || (recorded_ns != created_ns && recorded_ns != 0 && created_ns != 0),
    };
    Ok(Some((identity, history, format)))
}

fn decode_node_identity_file(text: &str) -> Result<(Identity, u32), String> {
    let corrupt = || "its NODE file is corrupt; restore it from a backup".to_owned();
    let value = |key: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))
            .map(str::to_owned)
            .ok_or_else(corrupt)
    };

    let format: u32 = value("isobar-data")?.parse().map_err(|_| corrupt())?;
    if format > DATA_FORMAT {
        return Err(format!(
            "it has format {format}, this binary reads up to {DATA_FORMAT}; use a newer binary"
        ));
    }
    if format < OLDEST_FORMAT {
        return Err(corrupt());
    }

    let body = text
        .rfind("checksum ")
        .map(|at| &text[..at])
        .ok_or_else(corrupt)?;
    if fnv1a_checksum(body) != value("checksum")? {
        return Err(corrupt());
    }

    let hex = |text: &str| u64::from_str_radix(text, 16).map_err(|_| corrupt());
    let membership_state = match value("standing")?.as_str() {
        "empty" => MembershipState::Empty,
        "forming" => {
            let mut founders = BTreeMap::new();
            for line in text
                .lines()
                .filter_map(|line| line.strip_prefix("founder "))
            {
                let (node, record) = line.split_once(' ').ok_or_else(corrupt)?;
                let member =
                    Member::decode(record.replace('\t', "\n").as_bytes()).ok_or_else(corrupt)?;
                founders.insert(NodeId(hex(node)?), member);
            }
            let initiator = NodeId(hex(&value("initiator")?)?);
            MembershipState::Bootstrapping(BootstrapAgreement {
                cluster_id: hex(&value("cluster-id")?)?,
                initiator,
                founders,
            })
        }
        "member" => MembershipState::Member {
            cluster_id: hex(&value("cluster-id")?)?,
            meta_replica: value("meta-replica")?.parse().map_err(|_| corrupt())?,
        },
        _ => return Err(corrupt()),
    };

    let identity = Identity {
        cluster_name: value("cluster-name")?,
        has_configured_name: value("name-chosen")? == "true",
        node: NodeId(hex(&value("node-id")?)?),
        membership: membership_state,
    };
    Ok((identity, format))
}
