//! The SALVAGED file: the ids of the replicas whose log or database a salvage has changed, one per line.
//!
//! Such a replica may lack data that it acknowledged, or a vote that it cast. With a lagging
//! replica it could elect a leader that overrules an intact one, so it never starts under its id.

use std::collections::BTreeSet;
use std::io;

use super::DataDir;
use crate::ReplicationError;

const FILE: &str = "SALVAGED";

/// Stands for all replicas while the database is being salvaged. No replica has this id.
pub(crate) const UNLISTED_REPLICAS: u64 = 0;

/// The reason why a salvaged replica does not start.
pub(crate) const SALVAGED_REASON: &str = "it was salvaged and may lack acknowledged writes, so it does not vote; \
     bring the other replicas back, or accept the loss: stop this node and run \
     `isobar cluster recover --storage.tsdb.path=DIR`";

impl DataDir {
    pub(crate) fn salvaged_replicas(&self) -> Result<BTreeSet<u64>, ReplicationError> {
        self.read_salvaged_file()
            .map_err(self.salvaged_file_error("read"))
    }

    /// Durably adds `replicas`.
    pub(crate) fn mark_salvaged(&self, replicas: impl Iterator<Item = u64>) -> io::Result<()> {
        let mut all = self.read_salvaged_file()?;
        all.extend(replicas);
        self.write_salvaged_file(&all)
    }

    /// The same, with an error that names the file.
    pub(crate) fn mark_replicas_salvaged(
        &self,
        replicas: impl IntoIterator<Item = u64>,
    ) -> Result<(), ReplicationError> {
        self.mark_salvaged(replicas.into_iter())
            .map_err(self.salvaged_file_error("write"))
    }

    pub(crate) fn reject_interrupted_salvage(&self) -> Result<(), ReplicationError> {
        if self.salvaged_replicas()?.contains(&UNLISTED_REPLICAS) {
            let reason = "its salvage was interrupted: run `isobar tsdb salvage` again";
            return Err(self.data_dir_rejected_error(reason));
        }
        Ok(())
    }

    /// Durably removes the replicas for which `keep` returns false, and returns the others.
    pub(crate) fn retain_salvaged(
        &self,
        keep: impl Fn(u64) -> bool,
    ) -> Result<BTreeSet<u64>, ReplicationError> {
        let mut replicas = self.salvaged_replicas()?;
        if replicas.extract_if(.., |id| !keep(*id)).count() > 0 {
            self.write_salvaged_file(&replicas)
                .map_err(self.salvaged_file_error("write"))?;
        }
        Ok(replicas)
    }

    fn salvaged_file_error(
        &self,
        action: &'static str,
    ) -> impl FnOnce(io::Error) -> ReplicationError + use<> {
        ReplicationError::io(self.dir.join(FILE).display().to_string(), action)
    }

    fn read_salvaged_file(&self) -> io::Result<BTreeSet<u64>> {
        match std::fs::read_to_string(self.dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            text => (text?.lines())
                .map(|line| line.parse().map_err(io::Error::other))
                .collect(),
        }
    }

    fn write_salvaged_file(&self, replicas: &BTreeSet<u64>) -> io::Result<()> {
        let text = String::from_iter(replicas.iter().map(|id| format!("{id}\n")));
        durable_file::replace(&self.dir.join(FILE), text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_accumulate_and_an_unreadable_file_is_an_error() {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(temp.path(), None).unwrap();
        assert_eq!(data_dir.salvaged_replicas().unwrap(), [].into());
        data_dir.mark_salvaged([7, 8].into_iter()).unwrap();
        data_dir.mark_salvaged([9].into_iter()).unwrap();
        data_dir.retain_salvaged(|id| id != 8).unwrap();
        assert_eq!(data_dir.salvaged_replicas().unwrap(), [7, 9].into());

        data_dir.reject_interrupted_salvage().unwrap();
        data_dir
            .mark_replicas_salvaged([UNLISTED_REPLICAS])
            .unwrap();
        data_dir.reject_interrupted_salvage().unwrap_err();

        std::fs::write(temp.path().join(FILE), "7\n?\n").unwrap();
        data_dir.salvaged_replicas().unwrap_err();
    }
}
