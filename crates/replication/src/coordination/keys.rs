//! Keys of the coordination store that both `replication` and another crate use.

use model::ShardId;

use super::DATA_PREFIX;
use crate::raft::command::{Command, key_of_write};

/// The prefix of the ruler's records.
pub const RULES_PREFIX: &str = "rules/";
/// The prefix of the rule groups that users have stored.
pub const STORED_RULES_PREFIX: &str = "rules/stored/";
/// The prefix of the records of tenant limits.
pub const LIMITS_PREFIX: &str = "limits/";
/// The prefix of the counts of each tenant's metric reads.
pub const METRIC_READS_PREFIX: &str = "reads/";

/// Whether `command` concerns only records that nodes write on their own schedule, at a rate that
/// grows with the cluster. No user waits for them.
pub(crate) fn concerns_only_periodic_records(command: &Command) -> bool {
    let conditions = command.conditions.iter().map(|(key, _)| key.as_slice());
    let mut keys = (conditions.chain(command.writes.iter().map(key_of_write))).peekable();
    keys.peek().is_some()
        && keys.all(|key| {
            let key = key.strip_prefix(DATA_PREFIX).unwrap_or_default();
            let is_under = |prefix: &str| key.starts_with(prefix.as_bytes());
            [RULES_PREFIX, LIMITS_PREFIX, METRIC_READS_PREFIX]
                .into_iter()
                .any(is_under)
                && !is_under(STORED_RULES_PREFIX)
        })
}

/// Returns the key under which the limits record which series of `shard` come from rules and
/// scrapes. The record names series by ref, so a split copies it for both children.
pub fn series_origins_key(shard: ShardId) -> Vec<u8> {
    format!("{LIMITS_PREFIX}origins/{}", shard.0).into_bytes()
}
