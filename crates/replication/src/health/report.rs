//! Describes the health of the nodes for the status and the built-in alerts. Sends no request.

use model::NodeId;

use super::{Evaluations, Progress};
use crate::Replication;
use crate::context::Context;

impl Progress {
    /// Returns what follows "node NAME" in a sentence about its stall, if it has one.
    pub(crate) fn describe_stall(&self) -> Option<String> {
        let cause = match self.fsync_wait.max(self.apply_wait) {
            _ if !self.is_slow() => {
                "it is fast again, and returns if that lasts for a minute".to_owned()
            }
            _ if self.is_out_of_memory => "it is about to run out of memory".to_owned(),
            wait if wait == self.fsync_wait => {
                format!("an fsync has taken {:.0} s", wait.as_secs_f64().ceil())
            }
            wait => format!(
                "applying an entry has taken {:.0} s",
                wait.as_secs_f64().ceil()
            ),
        };
        let consequence = match self.is_relieved {
            true => "other nodes do its work",
            false => "it keeps the work that no healthy node can take over",
        };
        (self.is_stalled).then(|| format!("is stalled ({cause}); {consequence}"))
    }
}

impl Context {
    /// Returns the name and the report of each reachable node.
    fn health_reports(&self) -> Vec<(String, Progress)> {
        let reports = self.health().reports.read().clone().into_iter();
        let reachable = reports.filter(|(node, _): &(NodeId, _)| self.is_reachable(*node));
        let mut named = Vec::from_iter(reachable.map(|(node, it)| (self.node_name(node), it)));
        named.sort_by(|a, b| a.0.cmp(&b.0));
        named
    }

    /// Returns a sentence for each stalled node.
    pub(crate) fn describe_stalled_nodes(&self) -> Vec<String> {
        let reports = self.health_reports().into_iter();
        Vec::from_iter(
            reports.filter_map(|(name, it)| Some(format!("node {name} {}", it.describe_stall()?))),
        )
    }

    /// Returns a sentence for each node whose WAL or database has failed.
    pub(crate) fn describe_nodes_with_failed_storage(&self) -> Vec<String> {
        let reports = self.health_reports().into_iter();
        let failed = reports.filter(|(_, it)| !it.out_of_service_for.is_zero() && !it.is_hung());
        Vec::from_iter(failed.map(|(name, _)| {
            format!("the WAL or database of node {name} has failed, and its log has the error: fix the disk and restart the node")
        }))
    }

    /// Returns a sentence if writes keep failing, and one if no node evaluates its rules.
    pub(crate) fn describe_failing_work(&self) -> Vec<String> {
        let reports = self.health_reports();
        let writes = reports.iter().find_map(|(name, it)| {
            Some(format!(
                "writes on node {name} keep failing: {}",
                it.write_failure.as_ref()?
            ))
        });
        let evaluations = reports.iter().find_map(|(name, it)| {
            Some(format!(
                "no rule is evaluated; on node {name}, {}",
                it.evaluation_failure.as_ref()?
            ))
        });
        let is_evaluating = reports.iter().any(|(_, it)| it.is_evaluating);
        Vec::from_iter(
            writes
                .into_iter()
                .chain(evaluations.filter(|_| !is_evaluating)),
        )
    }
}

impl Replication {
    /// Whether a reachable node is stalled and still slow, rather than waiting to return.
    pub fn is_any_stall_ongoing(&self) -> bool {
        let reports = self.parts.context.health_reports();
        reports.iter().any(|(_, it)| it.is_stalled && it.is_slow())
    }

    /// Whether other nodes serve all shards without this one, which has no memory for their entries.
    pub fn is_bypassed_for_lack_of_memory(&self) -> bool {
        let context = &self.parts.context;
        context.health().of(context.node).is_out_of_memory
            && (context.running_shards().iter()).all(|(_, group)| group.participation.is_bypassed())
    }

    /// Returns a sentence if some node's writes keep failing, and one if no node evaluates its rules.
    pub fn describe_failing_work(&self) -> Vec<String> {
        self.parts.context.describe_failing_work()
    }

    /// Publishes whether this node evaluates its rules.
    pub fn report_evaluations(&self, evaluations: Evaluations) {
        *self.parts.context.health().evaluations.lock() = evaluations;
    }

    /// Forgets the writes that have failed so far, because their cause is known.
    pub fn forget_failed_writes(&self) {
        self.parts.context.health().failing_writes.clear();
    }
}
