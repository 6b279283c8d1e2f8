//! Records of corrupt parts of the data directory, and of whether other nodes hold replicas of their contents.
//!
//! ```text
//! data/OTHERS      whether peers have replicas of everything here, and their addresses, as last known
//!      DAMAGED     one line per corrupt part, until this node has replicas with new ids
//!      damaged/    the corrupt files, until the new replicas are complete
//! ```
//!
//! These are separate files because the WAL and the database are opened before any peer can be contacted, and a database
//! with inconsistent files cannot be read at all.

use std::path::PathBuf;

use super::{DataDir, MembershipState, write_synced};
use crate::ReplicationError;

/// A part of the folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataDirPart {
    Log,
    Database,
}

impl DataDirPart {
    fn name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Database => "db",
        }
    }
}

/// What this node knew of others when it last ran.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KnownPeers {
    /// Whether they can do without it: each shard here has enough other copies, and so has the meta group.
    pub(crate) have_all: bool,
    pub(crate) addresses: Vec<String>,
}

/// A line of DAMAGED: the part, whether it was moved aside, and what is wrong.
type Line = (String, bool, String);

impl DataDir {
    /// Takes note of what others have; on disk when it returns.
    pub(crate) fn note_others(&self, others: &KnownPeers) -> Result<(), ReplicationError> {
        if self.others() == *others {
            return Ok(());
        }
        let first = if others.have_all { "have all" } else { "lack some" };
        let lines: Vec<&str> =
            std::iter::once(first).chain(others.addresses.iter().map(String::as_str)).collect();
        let path = self.dir.join("OTHERS");
        write_synced(&self.dir, &path, (lines.join("\n") + "\n").as_bytes())
            .map_err(ReplicationError::io(path.display().to_string(), "write"))
    }

    /// What others have; nothing where that was never noted, or the note is cut short.
    pub(crate) fn others(&self) -> KnownPeers {
        let text = std::fs::read_to_string(self.dir.join("OTHERS")).unwrap_or_default();
        let mut lines = text.strip_suffix('\n').unwrap_or_default().lines();
        let have_all = lines.next() == Some("have all");
        KnownPeers { have_all, addresses: lines.map(str::to_owned).collect() }
    }

    /// Whether this node can go on after `error`, which came of opening a part of the folder, by getting everything from others.
    pub(crate) fn may_heal(&self, error: &ReplicationError) -> bool {
        error.is_damage()
            && matches!(self.identity().standing, MembershipState::Member { .. })
            && self.others().have_all
    }

    /// Notes that a part is damaged: the next start goes on without it.
    pub(crate) fn note_damage(&self, part: DataDirPart, reason: &str) -> Result<(), ReplicationError> {
        let mut lines = self.damaged()?;
        lines.retain(|(name, ..)| name != part.name());
        lines.push((part.name().to_owned(), false, reason.replace('\n', " ")));
        self.write_damaged(&lines)
    }

    /// Moves what is damaged aside. Before log and database are opened.
    pub(crate) fn set_aside(&self) -> Result<(), ReplicationError> {
        let mut lines = self.damaged()?;
        let aside = self.dir.join("damaged");
        for (part, moved, reason) in lines.iter_mut().filter(|(_, moved, _)| !moved) {
            let (from, to) = (self.dir.join(&*part), aside.join(&*part));
            let done = std::fs::create_dir_all(&aside).and_then(|()| {
                if to.try_exists()? {
                    // That of before is worth more than what has come since, or it was moved and that is not noted.
                    remove(&from)
                } else {
                    std::fs::rename(&from, &to)
                }
            });
            done.map_err(ReplicationError::io(from.display().to_string(), "move corrupt data"))?;
            tracing::error!(%part, %reason, "part of the data directory is corrupt and was moved to `damaged/`; rebuilding this node's replicas from other \
                 nodes");
            *moved = true;
        }
        if lines.is_empty() { Ok(()) } else { self.write_damaged(&lines) }
    }

    /// What is damaged, for people, until [`DataDir::end_damage`].
    pub(crate) fn damage(&self) -> Result<Option<String>, ReplicationError> {
        let reasons: Vec<String> = self.damaged()?.into_iter().map(|(.., reason)| reason).collect();
        Ok((!reasons.is_empty()).then(|| reasons.join("; ")))
    }

    /// This node has new replicas: nothing of what was damaged counts any more.
    pub(crate) fn end_damage(&self) -> Result<(), ReplicationError> {
        let path = self.dir.join("DAMAGED");
        remove(&path).map_err(ReplicationError::io(path.display().to_string(), "remove"))
    }

    /// Deletes what was moved aside, if there is something.
    pub(crate) fn remove_aside(&self) -> std::io::Result<()> {
        remove(&self.dir.join("damaged"))
    }

    fn damaged(&self) -> Result<Vec<Line>, ReplicationError> {
        let path = self.dir.join("DAMAGED");
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            read => read.map_err(ReplicationError::io(path.display().to_string(), "read"))?,
        };
        let line = |line: &str| -> Option<Line> {
            let (part, rest) = line.split_once(' ')?;
            let (moved, reason) = rest.split_once(' ')?;
            Some((part.to_owned(), moved == "moved", reason.to_owned()))
        };
        Ok(text.lines().filter_map(line).collect())
    }

    fn write_damaged(&self, lines: &[Line]) -> Result<(), ReplicationError> {
        let path = self.dir.join("DAMAGED");
        let line = |(part, moved, reason): &Line| {
            format!("{part} {} {reason}\n", if *moved { "moved" } else { "here" })
        };
        let text: String = lines.iter().map(line).collect();
        write_synced(&self.dir, &path, text.as_bytes())
            .map_err(ReplicationError::io(path.display().to_string(), "write"))
    }
}

/// Removes a file or folder, if it is there.
fn remove(path: &PathBuf) -> std::io::Result<()> {
    let removed = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_damaged_goes_aside_once_and_the_first_of_it_stays() {
        let temp = tempfile::tempdir().unwrap();
        let folder = DataDir::open(temp.path(), None).unwrap();
        let corrupt = ReplicationError::Damaged { group: "g".into(), reason: "gone".into() };
        folder.set_standing(MembershipState::Member { cluster_id: 1, meta_replica: 2 }).unwrap();
        assert!(!folder.may_heal(&corrupt), "nobody knows what others have");
        let others = KnownPeers { have_all: true, addresses: vec!["h:1".into(), "h:2".into()] };
        folder.note_others(&others).unwrap();
        assert_eq!(folder.others(), others);
        assert!(folder.may_heal(&corrupt) && !folder.may_heal(&ReplicationError::Meta("x".into())));
        folder.set_aside().unwrap();
        assert_eq!(folder.damage().unwrap(), None);

        let put = |text: &str| {
            std::fs::create_dir_all(folder.store_dir()).unwrap();
            std::fs::write(folder.store_dir().join("file"), text).unwrap();
        };
        let aside = || std::fs::read_to_string(temp.path().join("damaged/db/file")).unwrap();
        for (text, reason) in [("first", "a bit\nflipped"), ("second", "another one")] {
            put(text);
            folder.note_damage(DataDirPart::Database, reason).unwrap();
            folder.set_aside().unwrap();
            assert!(!folder.store_dir().try_exists().unwrap());
            assert_eq!(aside(), "first");
            // What is made in its place stays.
            put("new");
            folder.set_aside().unwrap();
            assert!(folder.store_dir().try_exists().unwrap());
        }
        folder.note_damage(DataDirPart::Log, "torn").unwrap();
        assert_eq!(folder.damage().unwrap().as_deref(), Some("another one; torn"));
        folder.end_damage().unwrap();
        assert_eq!(folder.damage().unwrap(), None);
        folder.remove_aside().unwrap();
        folder.remove_aside().unwrap();
        assert!(!temp.path().join("damaged").try_exists().unwrap());
    }
}
