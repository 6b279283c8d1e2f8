//! Upgrades of the cluster's on-disk data format. The meta group records the newest format once all
//! members accept it, and never downgrades. Until then no node writes anything that the previous
//! version cannot read.

use model::Failure;
use storage::MetaWrite;

use super::Context;
use crate::config::DATA_FORMAT;
use crate::meta::members::node_accepts_newest_data_format;
use crate::raft::command::Command;

/// The key under which the meta group's key-value table stores the version of the on-disk data
/// format. Present from version 3 on.
const FORMAT_KEY: &[u8] = b"format";

impl Context {
    /// Returns whether the cluster writes the newest format, according to the local meta state.
    pub(crate) fn uses_newest_data_format(&self) -> bool {
        matches!(self.store.meta_table().get(FORMAT_KEY), Ok(Some(_)))
    }

    /// Returns the names of the members that do not accept the newest data format, and so keep the
    /// cluster on the previous one.
    pub(crate) fn members_on_old_data_format(&self) -> Vec<String> {
        let Some(cluster) = self.cluster.load_full() else {
            return Vec::new();
        };
        cluster
            .members
            .values()
            .filter(|member| !node_accepts_newest_data_format(&member.node_config))
            .map(|member| member.name.clone())
            .collect()
    }

    /// Commits the upgrade to the newest data format if this node leads the meta group and all
    /// members accept that format. Once the upgrade is committed, switches the local storage to it.
    /// The node must belong to a cluster.
    pub(crate) async fn upgrade_data_format_if_all_members_support_it(
        &self,
    ) -> Result<(), Failure> {
        // Check the local configuration too, because this node's member record may date from its
        // previous run.
        let is_agreed =
            || self.config.format >= DATA_FORMAT && self.members_on_old_data_format().is_empty();
        if !self.uses_newest_data_format()
            && self.meta_group()?.leader_term().is_some()
            && is_agreed()
        {
            let writes = vec![MetaWrite::Put {
                key: FORMAT_KEY.to_vec(),
                value: DATA_FORMAT.to_string().into_bytes(),
            }];
            if self
                .commit_meta_command(&Command {
                    conditions: vec![(FORMAT_KEY.to_vec(), None)],
                    writes,
                })
                .await?
            {
                tracing::info!(
                    format = DATA_FORMAT,
                    "all nodes support the newest data format; using it"
                );
            }
        }

        if self.uses_newest_data_format() {
            self.data_dir.upgrade_format()?;
            self.store.enable_day_files();
        }
        Ok(())
    }
}
