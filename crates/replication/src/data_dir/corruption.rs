//! Records of corrupt parts of the data directory, and of whether other nodes hold replicas of
//! their contents.
//!
//! ```text
//! data/OTHERS      whether peers have replicas of everything here, and their addresses, as last known
//!      DAMAGED     one line per corrupt part, until this node has replicas with new ids
//!      damaged/    the corrupt files, until the new replicas are complete
//! ```
//!
//! These are separate files because the WAL and the database are opened before any peer can be
//! contacted, and a database with inconsistent files cannot be read at all.

use std::path::PathBuf;
use std::sync::Arc;

use storage::log::{DiskFiles, LogError, LogFiles, Wal};

use super::{DataDir, MembershipState};
use crate::ReplicationError;

/// A subdirectory of the data directory (the WAL or the database) that can be quarantined as a
/// whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataDirPart {
    Log,
    Database,
}

impl DataDirPart {
    fn dir_name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Database => "db",
        }
    }
}

/// The other storage nodes, as last recorded by this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KnownPeers {
    /// Whether the peers can rebuild this node: each local shard and the meta group have enough
    /// other replicas.
    pub(crate) have_all_data: bool,
    pub(crate) addresses: Vec<String>,
}

/// One line of the DAMAGED file: the name of the corrupt part of the data directory, whether it was
/// moved aside, and the reason.
type CorruptPart = (String, bool, String);

impl DataDir {
    /// Durably records the peers' addresses, and whether the peers hold all of this node's data, in
    /// the OTHERS file.
    pub(crate) fn record_known_peers(&self, peers: &KnownPeers) -> Result<(), ReplicationError> {
        if self.known_peers() == *peers {
            return Ok(());
        }
        let first = if peers.have_all_data {
            "have all"
        } else {
            "lack some"
        };
        let lines: Vec<&str> = std::iter::once(first)
            .chain(peers.addresses.iter().map(String::as_str))
            .collect();
        let path = self.dir.join("OTHERS");
        durable_file::replace(&path, (lines.join("\n") + "\n").as_bytes())
            .map_err(ReplicationError::io(path.display().to_string(), "write"))
    }

    /// Reads the recorded peers from the OTHERS file. Returns no peers if the file is missing or
    /// truncated.
    pub(crate) fn known_peers(&self) -> KnownPeers {
        let text = std::fs::read_to_string(self.dir.join("OTHERS")).unwrap_or_default();
        let mut lines = text.strip_suffix('\n').unwrap_or_default().lines();
        let have_all_data = lines.next() == Some("have all");
        KnownPeers {
            have_all_data,
            addresses: lines.map(str::to_owned).collect(),
        }
    }

    /// Returns whether this node can recover from `error`, raised by opening a part of the
    /// directory, by fetching all data from peers.
    pub(crate) fn can_rebuild_from_peers(&self, error: &ReplicationError) -> bool {
        error.is_corruption()
            && matches!(self.identity().membership, MembershipState::Member { .. })
            && self.known_peers().have_all_data
    }

    /// Returns the files of the WAL, and whether the WAL is lost. A node creates its WAL before it
    /// enters a cluster, so a new one would have forgotten its votes and acknowledged entries.
    pub(crate) fn wal_files_and_whether_lost(
        &self,
    ) -> Result<(Arc<dyn LogFiles>, bool), ReplicationError> {
        let dir = self.log_dir();
        let files = DiskFiles::new(&dir)
            .map_err(ReplicationError::io(dir.display().to_string(), "open"))?;
        let is_lost = self.identity().membership != MembershipState::Empty && !Wal::exists(&files)?;
        Ok((Arc::new(files), is_lost))
    }

    /// Returns the files of the WAL. Fails if the WAL is lost, unless it is recorded as corrupt,
    /// which keeps the old replicas from starting.
    pub(crate) fn wal_files(&self) -> Result<Arc<dyn LogFiles>, ReplicationError> {
        let (files, is_lost) = self.wal_files_and_whether_lost()?;
        let records = self.read_corruption_records()?;
        if is_lost && (records.iter()).all(|(name, ..)| name != DataDirPart::Log.dir_name()) {
            let place = files.display_name();
            return Err(LogError::Missing { place }.into());
        }
        Ok(files)
    }

    /// Records that the WAL or the database is corrupt, so that the next start continues without
    /// it.
    pub(crate) fn record_corruption(
        &self,
        part: DataDirPart,
        reason: &str,
    ) -> Result<(), ReplicationError> {
        let mut lines = self.read_corruption_records()?;
        lines.retain(|(name, ..)| name != part.dir_name());
        lines.push((part.dir_name().to_owned(), false, reason.replace('\n', " ")));
        self.write_corruption_records(&lines)
    }

    /// Moves the WAL or the database to `damaged/` if it is recorded as corrupt. Must be called
    /// before either is opened.
    pub(crate) fn quarantine_corrupt_directories(&self) -> Result<(), ReplicationError> {
        let mut lines = self.read_corruption_records()?;
        let aside_dir = self.dir.join("damaged");
        for (part, moved, reason) in lines.iter_mut().filter(|(_, moved, _)| !moved) {
            let from = self.dir.join(&*part);
            let to = aside_dir.join(&*part);
            let result = std::fs::create_dir_all(&aside_dir).and_then(|()| {
                if to.try_exists()? {
                    // `damaged/` already holds a directory of this name, so keep that one and
                    // delete `from`. Either it is from an earlier corruption and is worth more than
                    // the data written since, or this same directory was moved and the move was not
                    // recorded.
                    remove_if_exists(&from)
                } else {
                    std::fs::rename(&from, &to)
                }
            });
            result.map_err(ReplicationError::io(
                from.display().to_string(),
                "move corrupt data",
            ))?;
            tracing::error!(%part, %reason, "part of the data directory is corrupt and was moved to `damaged/`; rebuilding this node's replicas from other \
                 nodes");
            *moved = true;
        }

        if lines.is_empty() {
            Ok(())
        } else {
            self.write_corruption_records(&lines)
        }
    }

    /// Describes the recorded corruption for operators. Returns `None` after
    /// [`DataDir::clear_corruption`].
    pub(crate) fn corruption_reason(&self) -> Result<Option<String>, ReplicationError> {
        let reasons: Vec<String> = self
            .read_corruption_records()?
            .into_iter()
            .map(|(.., reason)| reason)
            .collect();
        Ok((!reasons.is_empty()).then(|| reasons.join("; ")))
    }

    /// Deletes the DAMAGED file, which records a corrupt WAL or database, once this node has new
    /// replicas.
    pub(crate) fn clear_corruption(&self) -> Result<(), ReplicationError> {
        let path = self.dir.join("DAMAGED");
        remove_if_exists(&path).map_err(ReplicationError::io(path.display().to_string(), "remove"))
    }

    /// Deletes the `damaged/` directory with the corrupt WAL or database that was moved aside, if
    /// it exists.
    pub(crate) fn delete_quarantined_directories(&self) -> std::io::Result<()> {
        remove_if_exists(&self.dir.join("damaged"))
    }

    fn read_corruption_records(&self) -> Result<Vec<CorruptPart>, ReplicationError> {
        let path = self.dir.join("DAMAGED");
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            read => read.map_err(ReplicationError::io(path.display().to_string(), "read"))?,
        };
        let parse_line = |parse_line: &str| -> Option<CorruptPart> {
            let (part, rest) = parse_line.split_once(' ')?;
            let (moved, reason) = rest.split_once(' ')?;
            Some((part.to_owned(), moved == "moved", reason.to_owned()))
        };
        Ok(text.lines().filter_map(parse_line).collect())
    }

    fn write_corruption_records(&self, lines: &[CorruptPart]) -> Result<(), ReplicationError> {
        let path = self.dir.join("DAMAGED");
        let format_line = |(part, moved, reason): &CorruptPart| {
            format!(
                "{part} {} {reason}\n",
                if *moved { "moved" } else { "here" }
            )
        };
        let text: String = lines.iter().map(format_line).collect();
        durable_file::replace(&path, text.as_bytes())
            .map_err(ReplicationError::io(path.display().to_string(), "write"))
    }
}

/// Removes a file or directory if it exists.
pub(super) fn remove_if_exists(path: &PathBuf) -> std::io::Result<()> {
    let removed = if path.is_dir() {
        std::fs::remove_dir_all(path)
    } else {
        std::fs::remove_file(path)
    };
    match removed {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_database_is_quarantined_once_and_the_first_quarantined_copy_is_kept() {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(temp.path(), None).unwrap();
        let corrupt = ReplicationError::Corrupt {
            group: "g".into(),
            reason: "gone".into(),
        };
        data_dir
            .set_membership_state(MembershipState::Member {
                cluster_id: 1,
                meta_replica: 2,
            })
            .unwrap();
        assert!(
            !data_dir.can_rebuild_from_peers(&corrupt),
            "no peers are recorded"
        );

        let peers = KnownPeers {
            have_all_data: true,
            addresses: vec!["h:1".into(), "h:2".into()],
        };
        data_dir.record_known_peers(&peers).unwrap();
        assert_eq!(data_dir.known_peers(), peers);
        assert!(
            data_dir.can_rebuild_from_peers(&corrupt)
                && !data_dir.can_rebuild_from_peers(&ReplicationError::Meta("x".into()))
        );
        data_dir.quarantine_corrupt_directories().unwrap();
        assert_eq!(data_dir.corruption_reason().unwrap(), None);

        let write_db_file = |text: &str| {
            std::fs::create_dir_all(data_dir.database_dir()).unwrap();
            std::fs::write(data_dir.database_dir().join("file"), text).unwrap();
        };
        let read_moved_file =
            || std::fs::read_to_string(temp.path().join("damaged/db/file")).unwrap();
        for (text, reason) in [("first", "a bit\nflipped"), ("second", "another one")] {
            write_db_file(text);
            data_dir
                .record_corruption(DataDirPart::Database, reason)
                .unwrap();
            data_dir.quarantine_corrupt_directories().unwrap();
            assert!(!data_dir.database_dir().try_exists().unwrap());
            assert_eq!(read_moved_file(), "first");
            // A second quarantine does not move aside the new database that replaced the corrupt
            // one.
            write_db_file("new");
            data_dir.quarantine_corrupt_directories().unwrap();
            assert!(data_dir.database_dir().try_exists().unwrap());
        }

        data_dir
            .record_corruption(DataDirPart::Log, "torn")
            .unwrap();
        assert_eq!(
            data_dir.corruption_reason().unwrap().as_deref(),
            Some("another one; torn")
        );
        data_dir.clear_corruption().unwrap();
        assert_eq!(data_dir.corruption_reason().unwrap(), None);
        data_dir.delete_quarantined_directories().unwrap();
        data_dir.delete_quarantined_directories().unwrap();
        assert!(!temp.path().join("damaged").try_exists().unwrap());
    }
}
