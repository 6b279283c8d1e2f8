//! Describes an erasure to the operator.

use std::collections::BTreeSet;
use std::time::Duration;

use model::Failure;
use model::seam::{CompleteErasure, ErasureStatus};
use model::time::{format_duration, format_rfc3339, parse_compact_time};

use crate::progress::Progress;
use crate::survey::{self, NodeState};
use crate::{Erasure, Stored};

/// How often the record is read while this node lags behind the meta group.
const READ_ATTEMPTS: usize = 20;
const READ_INTERVAL: Duration = Duration::from_millis(100);

impl Erasure {
    /// Returns the status, which covers every deletion that was acknowledged before the call.
    /// `backups` lists the scheduled backups, if there is a schedule.
    pub async fn status(
        &self,
        backups: impl Future<Output = Option<Result<Vec<String>, Failure>>>,
    ) -> Result<ErasureStatus, Failure> {
        let stored = self.read_current().await.map_err(|failure| {
            let message = format!(
                "the status of the erasure needs a quorum: {}",
                failure.message
            );
            Failure::unavailable(message, READ_INTERVAL)
        })?;
        let (progress, unrequested_ms) =
            (&stored.progress, self.find_unrequested_deletion(&stored)?);
        let request = stored.request.filter(|_| unrequested_ms.is_none());
        let round = request.and_then(|it| progress.round_for(it));
        let mut status = ErasureStatus {
            round: round.map_or(progress.next_number(), |it| it.number),
            requested_ms: unrequested_ms.or(request.map(|it| it.time_ms)),
            complete: progress.complete_round().and_then(|it| {
                Some(CompleteErasure {
                    round: it.number,
                    requested_ms: it.requested_ms,
                    completed_ms: it.completed_ms?,
                })
            }),
            ..ErasureStatus::default()
        };

        let (replication, erased_ms) = (&self.replication, round.and_then(|it| it.erased_ms));
        let pass = progress.round_on_nodes().map(|it| it.request_id);
        let query = |members| survey::query_nodes(replication, members, pass, erased_ms);
        let (storage, stateless) = (
            replication.storage_members()?,
            replication.stateless_members()?,
        );
        let (nodes, stateless) = futures::join!(query(storage), query(stateless));
        if status.requested_ms.is_none() {
            // A recovery from the bucket loses the record, but not the objects that it waited for.
            self.describe_cold_objects(progress, &nodes, &mut status)
                .await?;
            return Ok(status);
        }
        for NodeState { name, pass, .. } in nodes.iter().filter(|_| erased_ms.is_none()) {
            (status.waiting_for).extend(
                pass.as_ref()
                    .err()
                    .map(|reason| format!("node {name}: {reason}")),
            );
        }
        for NodeState { name, copies, .. } in nodes.iter().chain(&stateless) {
            status
                .copies
                .extend(copies.iter().map(|copy| format!("node {name}: {copy}")));
        }
        self.describe_cold_objects(progress, &nodes, &mut status)
            .await?;
        status
            .copies
            .extend(describe_backups(backups.await, erased_ms));
        if !status.is_complete() && status.waiting_for.is_empty() {
            status
                .waiting_for
                .push("the nodes are confirming that they are done".to_owned());
        }
        Ok(status)
    }

    /// A replica that lags would report the erasure before the latest deletion as complete.
    async fn read_current(&self) -> Result<Stored, Failure> {
        for _ in 0..READ_ATTEMPTS {
            let stored = self.read()?;
            let expected = vec![
                stored.request_record.clone(),
                stored.progress_record.clone(),
            ];
            if (self.replication.coordinator())
                .compare_and_set(expected, Vec::new())
                .await?
            {
                return Ok(stored);
            }
            tokio::time::sleep(READ_INTERVAL).await;
        }
        Err(Failure::unavailable(
            "this node lags behind the meta group",
            READ_INTERVAL,
        ))
    }

    async fn describe_cold_objects(
        &self,
        progress: &Progress,
        nodes: &[NodeState],
        status: &mut ErasureStatus,
    ) -> Result<(), Failure> {
        let (unused, pins) = self.find_unused_objects(nodes)?;
        let count = |nonces: &BTreeSet<u64>| {
            nonces
                .iter()
                .filter(|it| progress.may_have_erased_samples(**it))
                .count()
        };
        let collectable = count(&unused.collectable);
        if collectable > 0 {
            let delay = (self.cold.deletion_delay_ms())
                .map_or_else(String::new, |ms| format!(" of {}", format_duration(ms)));
            let line = format!(
                "cold storage: {collectable} replaced day files are deleted after the deletion_delay{delay}, unless isobar cluster status shows a problem"
            );
            match status.is_complete() {
                // A snapshot that kept them has been released since.
                true => status.copies.push(line),
                false => status.waiting_for.push(line),
            }
        }
        for (name, count) in pins
            .iter()
            .map(|(name, it)| (name, count(it)))
            .filter(|it| it.1 > 0)
        {
            (status.copies).push(format!("cold storage: {count} day files that are kept until isobar cluster release-snapshot {name}"));
        }

        let used = survey::used_objects(nodes);
        for (prefix, count) in self.cold.count_objects_of_earlier_clusters(&used).await? {
            status.copies.extend(match count {
                Ok(0) => None,
                Ok(count) => Some(format!("cold storage: {count} day files of an earlier cluster below {prefix} that this one does not use")),
                Err(error) => Some(format!("cold storage: unknown day files of an earlier cluster below {prefix}: {}", error.message)),
            });
        }
        Ok(())
    }
}

fn describe_backups(
    scheduled: Option<Result<Vec<String>, Failure>>,
    erased_ms: Option<i64>,
) -> Vec<String> {
    let began = erased_ms.map_or_else(
        || "begins before the nodes are done".to_owned(),
        |ms| format!("began before {}", format_rfc3339(ms)),
    );
    let is_older = |name: &&String| {
        parse_compact_time(name)
            .zip(erased_ms)
            .is_none_or(|(start, erased)| start <= erased)
    };
    match scheduled {
        None => vec![format!("backups: any that {began}")],
        Some(Err(error)) => vec![format!(
            "backups: any that {began}; the scheduled ones cannot be listed: {}",
            error.message
        )],
        Some(Ok(names)) => (names.iter().filter(is_older))
            .map(|name| format!("backups: {name}"))
            .chain([format!("backups: any at another destination that {began}")])
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_are_listed_unless_they_began_after_the_nodes_were_done() {
        let names = [
            "19700101T000001.000Z-a",
            "19700101T000003.000Z-b",
            "renamed",
        ]
        .map(String::from);
        assert_eq!(
            describe_backups(Some(Ok(names.to_vec())), Some(2000))[..2],
            ["backups: 19700101T000001.000Z-a", "backups: renamed"]
        );
        assert_eq!(describe_backups(Some(Ok(names.to_vec())), None).len(), 4);
        let failed = describe_backups(Some(Err(Failure::internal("denied"))), Some(2000));
        assert!(failed[0].ends_with("cannot be listed: denied"));
    }
}
