//! The meta group's record of the cluster's data format.

use model::Failure;
use storage::{MetaPair, MetaWrite};

use super::Context;
use crate::config::DATA_FORMAT;
use crate::raft::command::Command;

/// Returns the key and the value of the record.
pub(crate) fn data_format_record() -> MetaPair {
    (b"format".to_vec(), DATA_FORMAT.to_string().into_bytes())
}

impl Context {
    /// Commits the record, if this node leads the meta group and the record is missing or lower.
    pub(crate) async fn record_data_format(&self) -> Result<(), Failure> {
        let (key, value) = data_format_record();
        let recorded = self.store.meta_table().get(&key)?;
        let format = (recorded.as_deref()).and_then(|it| str::from_utf8(it).ok()?.parse().ok());
        if format < Some(DATA_FORMAT) && self.meta_group()?.leader_term().is_some() {
            let command = Command {
                conditions: vec![(key.clone(), recorded)],
                writes: vec![MetaWrite::Put { key, value }],
            };
            self.commit_meta_command(&command).await?;
        }
        Ok(())
    }
}
