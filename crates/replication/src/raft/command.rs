//! Log entries of the meta group: conditional changes to a table of small keys and values.
//!
//! A command is a list of conditions (keys and their expected values) and the writes made if all hold, so every change is a
//! compare-and-set. `meta` defines the meaning of the keys.

use model::LogIndex;
use storage::{MetaTable, MetaWrite, StorageError};

const VERSION: u8 = 1;

/// A change of the meta state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Command {
    /// Each key must have this value (`None` = not be there).
    pub(crate) expect: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// Made when all conditions hold.
    pub(crate) writes: Vec<MetaWrite>,
}

impl Command {
    /// Its bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        fn put(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
            out.push(u8::from(bytes.is_some()));
            let bytes = bytes.unwrap_or_default();
            out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
            out.extend_from_slice(bytes);
        }
        let mut out = vec![VERSION];
        out.extend_from_slice(&(self.expect.len() as u32).to_le_bytes());
        for (key, value) in &self.expect {
            put(&mut out, Some(key));
            put(&mut out, value.as_deref());
        }
        for write in &self.writes {
            match write {
                MetaWrite::Put { key, value } => {
                    put(&mut out, Some(key));
                    put(&mut out, Some(value));
                }
                MetaWrite::Delete { key } => {
                    put(&mut out, Some(key));
                    put(&mut out, None);
                }
            }
        }
        out
    }

    /// Reads it back.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        fn number(bytes: &mut &[u8]) -> Option<u32> {
            let (number, rest) = bytes.split_first_chunk()?;
            *bytes = rest;
            Some(u32::from_le_bytes(*number))
        }
        fn take(bytes: &mut &[u8]) -> Option<Option<Vec<u8>>> {
            let (&some, rest) = bytes.split_first()?;
            *bytes = rest;
            let len = number(bytes)? as usize;
            let value = bytes.get(..len)?;
            *bytes = &bytes[len..];
            Some((some != 0).then(|| value.to_vec()))
        }
        let (&version, mut rest) = bytes.split_first()?;
        if version != VERSION {
            return None;
        }
        let mut command = Self::default();
        for _ in 0..number(&mut rest)? {
            command.expect.push((take(&mut rest)??, take(&mut rest)?));
        }
        while !rest.is_empty() {
            let key = take(&mut rest)??;
            command.writes.push(match take(&mut rest)? {
                Some(value) => MetaWrite::Put { key, value },
                None => MetaWrite::Delete { key },
            });
        }
        Some(command)
    }
}

/// Applies the command in `entry`; whether its conditions held.
pub(crate) fn apply(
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
        StorageError::corrupt("meta command", format!("failed to decode at log index {index}"))
    })?;
    let mut holds = true;
    for (key, value) in &command.expect {
        holds &= table.get(key)? == *value;
    }
    table.apply(index, if holds { &command.writes } else { &[] }, mark)?;
    Ok(holds)
}
