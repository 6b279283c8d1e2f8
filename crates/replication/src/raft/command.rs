//! Log entries of the meta group: conditional changes to a table of small keys and values.
//!
//! A command is a list of conditions (keys and their expected values) and the writes made if all
//! hold, so every change is a compare-and-set. `meta` defines the meaning of the keys.

use model::LogIndex;
use storage::{MetaTable, MetaWrite, StorageError};

const VERSION: u8 = 1;

/// A conditional change of the meta state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Command {
    /// The conditions: each key must have this value, or be absent if it is `None`.
    pub(crate) conditions: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// The writes that the command makes if all its conditions hold.
    pub(crate) writes: Vec<MetaWrite>,
}

pub(crate) fn key_of_write(write: &MetaWrite) -> &[u8] {
    match write {
        MetaWrite::Put { key, .. } | MetaWrite::Delete { key } => key,
    }
}

impl Command {
    /// Encodes the command as the payload of a log entry.
    pub(crate) fn encode(&self) -> Vec<u8> {
        fn write_optional_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
            out.push(u8::from(bytes.is_some()));
            let bytes = bytes.unwrap_or_default();
            out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
            out.extend_from_slice(bytes);
        }

        let mut out = vec![VERSION];
        out.extend_from_slice(&(self.conditions.len() as u32).to_le_bytes());
        for (key, value) in &self.conditions {
            write_optional_bytes(&mut out, Some(key));
            write_optional_bytes(&mut out, value.as_deref());
        }

        for write in &self.writes {
            match write {
                MetaWrite::Put { key, value } => {
                    write_optional_bytes(&mut out, Some(key));
                    write_optional_bytes(&mut out, Some(value));
                }
                MetaWrite::Delete { key } => {
                    write_optional_bytes(&mut out, Some(key));
                    write_optional_bytes(&mut out, None);
                }
            }
        }
        out
    }

    /// Decodes a command. Returns `None` if it is malformed or has another version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        fn read_u32(bytes: &mut &[u8]) -> Option<u32> {
            let (number, rest) = bytes.split_first_chunk()?;
            *bytes = rest;
            Some(u32::from_le_bytes(*number))
        }

        fn read_optional_bytes(bytes: &mut &[u8]) -> Option<Option<Vec<u8>>> {
            let (&is_present, rest) = bytes.split_first()?;
            *bytes = rest;
            let len = read_u32(bytes)? as usize;
            let value = bytes.get(..len)?;
            *bytes = &bytes[len..];
            Some((is_present != 0).then(|| value.to_vec()))
        }

        let (&version, mut rest) = bytes.split_first()?;
        if version != VERSION {
            return None;
        }

        let mut command = Self::default();
        for _ in 0..read_u32(&mut rest)? {
            command.conditions.push((
                read_optional_bytes(&mut rest)??,
                read_optional_bytes(&mut rest)?,
            ));
        }
        while !rest.is_empty() {
            let key = read_optional_bytes(&mut rest)??;
            command.writes.push(match read_optional_bytes(&mut rest)? {
                Some(value) => MetaWrite::Put { key, value },
                None => MetaWrite::Delete { key },
            });
        }
        Some(command)
    }
}

/// Applies the command in `entry`. Returns whether its conditions held.
pub(crate) fn apply_meta_group_command(
    table: &MetaTable,
    index: LogIndex,
    entry: &[u8],
    mark: &[u8],
) -> Result<bool, StorageError> {
    if let Some(found) = entry.first().filter(|found| **found != VERSION) {
        return Err(StorageError::Version {
            place: format!("log entry {index} of the meta group"),
            found: u32::from(*found),
            known: u32::from(VERSION),
        });
    }
    let command = Command::decode(entry).ok_or_else(|| {
        StorageError::corrupt(
            "meta command",
            format!("failed to decode at log index {index}"),
        )
    })?;

    let mut conditions_hold = true;
    for (key, value) in &command.conditions {
        conditions_hold &= table.get(key)? == *value;
    }
    table.apply_writes(
        index,
        if conditions_hold {
            &command.writes
        } else {
            &[]
        },
        mark,
    )?;
    Ok(conditions_hold)
}
