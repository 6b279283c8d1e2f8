//! The RENEW file, which makes the next start discard the directory's Raft state and node id.

use std::path::Path;

use model::NodeId;

use super::corruption::remove_if_exists;
use super::{DataDir, Identity, MembershipState, random_nonzero_id};
use crate::ReplicationError;

const FILE: &str = "RENEW";

impl DataDir {
    pub(crate) fn mark_for_new_identity(&self) -> Result<(), ReplicationError> {
        let path = self.dir.join(FILE);
        durable_file::replace(&path, b"")
            .map_err(ReplicationError::io(path.display().to_string(), "write"))
    }

    /// Must precede the opening of the WAL and the database. A crash repeats it.
    pub(crate) fn renew_identity_if_marked(&self) -> Result<(), ReplicationError> {
        let failed =
            || ReplicationError::io(self.dir.display().to_string(), "discard the former node");
        if !self.dir.join(FILE).try_exists().map_err(failed())? {
            return Ok(());
        }
        remove_durably(&self.dir, &["log", "db", "incoming", "OTHERS", "SALVAGED"])
            .map_err(failed())?;
        self.set_identity(Identity {
            node: NodeId(random_nonzero_id()),
            membership: MembershipState::Empty,
            ..self.identity()
        })?;
        remove_durably(&self.dir, &[FILE]).map_err(failed())
    }
}

fn remove_durably(dir: &Path, names: &[&str]) -> std::io::Result<()> {
    (names.iter()).try_for_each(|name| remove_if_exists(&dir.join(name)))?;
    std::fs::File::open(dir)?.sync_all()
}
