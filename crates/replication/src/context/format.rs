//! Upgrades of the cluster's on-disk data format. The meta group records a format once all members
//! accept it, and never downgrades. Until then no node writes anything that the previous version
//! cannot read. Formats 3 and 7 are recorded automatically, and those between them once cold
//! storage, a split or a restore needs them.

use model::Failure;
use storage::{MetaTable, MetaWrite};

use super::Context;
use crate::config::{DAY_FILE_DATA_FORMAT, SERIES_TIMES_DATA_FORMAT};
use crate::error::RETRY_AFTER;
use crate::meta::members::node_accepts_data_format;
use crate::raft::command::Command;

/// The key under which the meta group's key-value table stores the version of the on-disk data
/// format. Present from version 3 on.
pub(crate) const FORMAT_KEY: &[u8] = b"format";

/// Returns the data format that a meta state records, or `None` before 3.
pub(crate) fn read_data_format(table: &MetaTable) -> Option<u32> {
    let recorded = table.get(FORMAT_KEY).ok()??;
    str::from_utf8(&recorded).ok()?.parse().ok()
}

impl Context {
    /// Returns the cluster's data format according to the local meta state, or `None` before 3.
    pub(crate) fn recorded_data_format(&self) -> Option<u32> {
        read_data_format(self.store.meta_table())
    }

    /// Returns whether the cluster writes day files, according to the local meta state.
    pub(crate) fn uses_day_files(&self) -> bool {
        self.recorded_data_format().is_some()
    }

    /// Returns the names of the members that do not accept the data format `format`.
    pub(crate) fn members_rejecting_data_format(&self, format: u32) -> Vec<String> {
        let Some(cluster) = self.cluster.load_full() else {
            return Vec::new();
        };
        cluster
            .members
            .values()
            .filter(|member| !node_accepts_data_format(&member.node_config, format))
            .map(|member| member.name.clone())
            .collect()
    }

    /// Returns whether this node and all other members accept the data format `format`.
    pub(crate) fn all_members_accept_data_format(&self, format: u32) -> bool {
        // This node's member record may date from its previous run.
        self.config.format >= format && self.members_rejecting_data_format(format).is_empty()
    }

    /// Commits the newest automatic format that all members accept, if this node leads the meta
    /// group, and switches the local storage to the committed format. The node must belong to a
    /// cluster.
    pub(crate) async fn upgrade_data_format_if_all_members_support_it(
        &self,
    ) -> Result<(), Failure> {
        let mut automatic = [SERIES_TIMES_DATA_FORMAT, DAY_FILE_DATA_FORMAT].into_iter();
        let mut result = Ok(());
        if let Some(format) = automatic.find(|it| self.all_members_accept_data_format(*it))
            && self.recorded_data_format() < Some(format)
            && self.meta_group()?.leader_term().is_some()
        {
            result = self.upgrade_to_data_format(format).await;
        }

        if let Some(format) = self.recorded_data_format() {
            self.data_dir.upgrade_format(format)?;
            if format >= SERIES_TIMES_DATA_FORMAT {
                self.store.enable_series_times();
            }
            self.store.enable_day_files();
        }
        result
    }

    /// Switches the cluster and this node's directory to `format`, unless they have a later one.
    /// Fails, with the reason, until that is possible.
    pub(crate) async fn upgrade_to_data_format(&self, format: u32) -> Result<(), Failure> {
        let not_yet = |reason: String| Err(Failure::unavailable(reason, RETRY_AFTER));
        if self.config.format < format {
            let format = self.config.format;
            return not_yet(format!("this node runs with --storage.format={format}"));
        }
        let recorded = self.recorded_data_format();
        if recorded < Some(format) {
            self.cluster_state()?;
            let outdated = self.members_rejecting_data_format(format);
            if !outdated.is_empty() {
                return not_yet(format!(
                    "these nodes must first run this version without --storage.format: {}",
                    outdated.join(", ")
                ));
            }
            let command = Command {
                conditions: vec![(
                    FORMAT_KEY.to_vec(),
                    recorded.map(|format| format.to_string().into_bytes()),
                )],
                writes: vec![MetaWrite::Put {
                    key: FORMAT_KEY.to_vec(),
                    value: format.to_string().into_bytes(),
                }],
            };
            if self.commit_meta_command(&command).await? {
                tracing::info!(format, "switched to a newer data format");
            } else if self.recorded_data_format() < Some(format) {
                return not_yet("the data format is being changed".to_owned());
            }
        }
        Ok(self.data_dir.upgrade_format(format)?)
    }
}
