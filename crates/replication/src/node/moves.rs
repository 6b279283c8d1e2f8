//! Schedules replica moves, automatically or on an operator's request.
//!
//! The meta group's leader rebuilds the replicas of lost nodes, empties drained nodes, removes surplus replicas and balances
//! load, a few moves at a time ([`Mover`]). Operators can move replicas, drain nodes and start rebalancing. Either way a
//! move is only a change of the meta state, which the shard leaders carry out (`reconcile`), so it continues whichever node
//! stops. `topology::moves` decides the placement.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::seam::{MoveStatus, PlannedMove};
use model::{Failure, NodeId, ShardId};
use topology::moves::{NodeCapacity, ReplicaChange, ShardReplicas};

use crate::context::Context;
use crate::error::RETRY;
use crate::messages::status::OwnStatus;
use crate::meta::{self, Cluster};
use crate::shard::placement::{layout, survey};
use crate::shard::{LocalShards, placement_report};

/// Between two looks at who has what.
const LOOK: Duration = Duration::from_secs(1);
/// How often a change is tried again that others got ahead of.
const TRIES: usize = 10;

/// What balance depends on: nodes that may have copies, and how many copies there are.
type Around = (BTreeSet<NodeId>, usize);

/// What the meta group's leader remembers between two looks.
#[derive(Debug, Default)]
pub(super) struct Mover {
    looked: Option<Duration>,
    /// Since when all has been as it is.
    quiet: Option<(Around, Duration)>,
    /// When there was nothing to balance last.
    even: Option<Duration>,
}

impl Mover {
    /// Has copies move that should.
    pub(super) async fn look(&mut self, local: &LocalShards, cluster: &Cluster) -> Result<(), Failure> {
        let context = &local.context;
        let now = context.clock.monotonic();
        if self.looked.is_some_and(|at| now.saturating_sub(at) < LOOK) {
            return Ok(());
        }
        self.looked = Some(now);

        let balances = cluster.knows_moves() && self.is_quiet(context, cluster, now);
        if !balances && !layout(cluster).needs_changes() {
            return placement_report::publish_waiting(context, &[]).await;
        }

        let mut layout = survey(local, cluster).await.0;
        #[cfg(feature = "seeded_bugs")]
        crate::raft::seeded::distort_layout(&context.log, &mut layout);
        if let Some(command) = meta::add_replicas(cluster, &layout.add_missing()) {
            return context.command(&command).await.map(|_| ());
        }

        let begun = if cluster.knows_moves() { layout.begin(balances) } else { Vec::new() };
        placement_report::publish_waiting(context, &layout.waiting_for_space()).await?;
        if begun.is_empty() {
            let moves = layout.shards.values().any(ShardReplicas::moves);
            self.even = (balances && !moves).then_some(now);
            return Ok(());
        }
        begin(context, cluster, &begun).await.map(|_| ())
    }

    /// Whether nodes and settings have been the same for long enough, and nobody asked for quiet.
    fn is_quiet(&mut self, context: &Context, cluster: &Cluster, now: Duration) -> bool {
        let sites = cluster.sites().into_iter().map(|site| site.node);
        let around = (
            sites.filter(|node| !cluster.lost.contains(node)).collect(),
            cluster.settings.replication_factor(),
        );
        let after = context.config.balance_after;
        if self.quiet.as_ref().is_none_or(|(before, _)| *before != around) {
            (self.quiet, self.even) = (Some((around, now)), None);
        }
        let long = |since: Duration| now.saturating_sub(since) >= after;
        !is_maintained(context, cluster)
            && self.quiet.as_ref().is_some_and(|(_, since)| long(*since))
            && self.even.is_none_or(long)
    }

    /// Takes note that a node which stores is lost, after it was silent for too long, unless it may be this node that is cut off: more
    /// than half of all must answer, and none of them reach it.
    pub(super) async fn give_up(
        &mut self,
        local: &LocalShards,
        cluster: &Cluster,
        node: NodeId,
    ) -> Result<(), Failure> {
        let context = &local.context;
        if cluster.lost.contains(&node)
            || context.config.repair_after.is_zero()
            || is_maintained(context, cluster)
        {
            return Ok(());
        }
        let told = local.statuses().await;
        let stores = |node: &NodeId| cluster.members.get(node).is_some_and(meta::members::Member::stores);
        let answer = told.keys().filter(|node| stores(node)).count();
        let is_reached =
            told.values().any(|own| own.reached.as_ref().is_some_and(|reached| reached.contains(&node)));
        if is_reached || answer * 2 <= cluster.storing().count() {
            return Ok(());
        }
        let member = &cluster.members[&node];
        tracing::warn!(
            node = member.name,
            after = ?context.config.repair_after,
            "a node was unreachable for too long and is considered lost; rebuilding its replicas on other nodes, if there are \
             enough"
        );
        context.command(&meta::mark_lost(node, member)).await.map(|_| ())
    }
}

/// Whether an operator asked that nothing moves by itself.
fn is_maintained(context: &Context, cluster: &Cluster) -> bool {
    cluster.settings.maintenance_until() > context.clock.now_ms()
}

/// The copies that are on their way, as the meta state and the nodes that get them say; `told` = what nodes see of themselves.
pub(super) fn under_way(cluster: &Cluster, told: &BTreeMap<NodeId, Option<OwnStatus>>) -> Vec<MoveStatus> {
    let own = |node: NodeId| told.get(&node).and_then(Option::as_ref);
    let mut all = Vec::new();
    for (shard, of_shard) in &cluster.replicas {
        let mut leaving: Vec<_> = of_shard.iter().filter(|(_, placed)| placed.leaving).collect();
        let newest_that_leaves = leaving.last().map(|(replica, _)| **replica);
        for (replica, placed) in cluster.staying(*shard) {
            // One that has its vote still counts as long as the one leaves whose place it has.
            let votes =
                own(placed.node).and_then(|own| own.replicas.get(&replica.0)).is_some_and(|view| view.votes);
            let takes_over = newest_that_leaves.is_some_and(|old| replica > old);
            if placed.founder || votes && !takes_over {
                continue;
            }
            let arriving = own(placed.node).and_then(|own| own.arriving.get(shard)).copied();
            let arriving = arriving.unwrap_or_default();
            all.push(MoveStatus {
                shard: *shard,
                from: leaving.pop().map(|(_, placed)| cluster.called(placed.node)).unwrap_or_default(),
                to: cluster.called(placed.node),
                bytes: arriving.bytes,
                total: arriving.total,
                seconds_left: Some(arriving.seconds_left).filter(|seconds| *seconds > 0),
            });
        }
        all.extend(leaving.into_iter().map(|(_, placed)| MoveStatus {
            shard: *shard,
            from: cluster.called(placed.node),
            to: String::new(),
            bytes: 0,
            total: 0,
            seconds_left: None,
        }));
    }
    all
}

/// Has `changes` begin; false when the state has changed meanwhile.
async fn begin(context: &Context, cluster: &Cluster, changes: &[ReplicaChange]) -> Result<bool, Failure> {
    let Some(command) = meta::rearrange(cluster, changes) else { return Ok(false) };
    let name = |node: Option<NodeId>| node.map_or_else(|| "-".to_owned(), |node| cluster.called(node));
    for ReplicaChange { shard, from, to } in changes {
        tracing::info!(shard = shard.0, from = name(*from), to = name(*to), "moving a replica");
    }
    let begun = context.command(&command).await?;
    context.meta_changed(cluster).await;
    Ok(begun)
}

fn late() -> Failure {
    Failure::unavailable("the cluster state is being changed concurrently; try again", RETRY)
}

/// The state, if all nodes know of moves.
fn movable(context: &Context) -> Result<std::sync::Arc<Cluster>, Failure> {
    let cluster = context.cluster()?;
    let old = cluster.members.values().find(|member| !member.knows_moves());
    match old {
        Some(member) => Err(Failure::invalid(format!(
            "replicas can move only once all nodes run this version, and node {} does not yet",
            member.name
        ))),
        None => Ok(cluster),
    }
}

/// Has the copy of a shard on node `from` move to node `to`.
pub(crate) async fn move_copy(
    local: &LocalShards,
    shard: ShardId,
    from: &str,
    to: &str,
) -> Result<(), Failure> {
    for _ in 0..TRIES {
        let cluster = movable(&local.context)?;
        let nodes = (cluster.named(from)?, cluster.named(to)?);
        let mut layout = survey(local, &cluster).await.0;
        let copies = layout.shards.get(&shard);
        let copies = copies.ok_or_else(|| Failure::invalid(format!("there is no shard {shard}")))?;
        if !copies.on.contains(&nodes.0) {
            return Err(Failure::invalid(format!(
                "node {from} has no replica of shard {shard}, or it is already leaving"
            )));
        }
        if copies.on.contains(&nodes.1) {
            return Err(Failure::invalid(format!("node {to} already has a replica of shard {shard}")));
        }
        match layout.nodes.get(&nodes.1).map(|(_, room)| room) {
            Some(NodeCapacity::Open) => {}
            Some(NodeCapacity::Closed) => {
                let reason = format!("node {to} is unreachable, or its disk is full");
                return Err(Failure::unavailable(reason, RETRY));
            }
            Some(NodeCapacity::Drained) => {
                let reason = format!("node {to} is drained: run isobar cluster undrain {to} to use it again");
                return Err(Failure::invalid(reason));
            }
            Some(NodeCapacity::Lost) => {
                return Err(Failure::invalid(format!("node {to} is considered lost")));
            }
            None => return Err(Failure::invalid(format!("node {to} stores no data (--role)"))),
        }
        if copies.stuck {
            return Err(Failure::unavailable(format!("shard {shard} currently has no leader"), RETRY));
        }

        // The operator has chosen this node, so only the limit itself applies.
        if let Some(target) = layout.space.as_mut().and_then(|space| space.nodes.get_mut(&nodes.1)) {
            target.headroom = 0.0;
        }
        if !layout.accepts(shard, nodes.1) {
            let reason = format!(
                "node {to} is not known to have room for shard {shard} on its disk and within retention-size"
            );
            return Err(Failure::unavailable(reason, RETRY));
        }

        let change = ReplicaChange { shard, from: Some(nodes.0), to: Some(nodes.1) };
        if begin(&local.context, &cluster, &[change]).await? {
            return Ok(());
        }
    }
    Err(late())
}

/// Has a node have no copies, or have some again.
pub(crate) async fn drain(
    local: &LocalShards,
    node: &str,
    drained: bool,
    fewer_zones: bool,
) -> Result<(), Failure> {
    let context = &local.context;
    for _ in 0..TRIES {
        let cluster = if drained { movable(context)? } else { context.cluster()? };
        let id = cluster.named(node)?;
        if cluster.drained.contains(&id) == drained {
            return Ok(());
        }
        let refused = drained.then(|| layout(&cluster).cannot_drain(id, fewer_zones)).flatten();
        if let Some(reason) = refused {
            return Err(Failure::invalid(format!("node {node} cannot be drained: {reason}")));
        }
        let done = context.command(&meta::set_drained(id, &cluster.members[&id], drained)).await?;
        context.meta_changed(&cluster).await;
        if done {
            return Ok(());
        }
    }
    Err(late())
}

/// What would move until all is as it should be; or, if not only asked for, what begins to at once.
pub(crate) async fn rebalance(local: &LocalShards, dry_run: bool) -> Result<Vec<PlannedMove>, Failure> {
    for _ in 0..TRIES {
        let cluster = movable(&local.context)?;
        let (mut layout, loads) = survey(local, &cluster).await;
        let changes = if dry_run { layout.plan() } else { layout.begin(true) };
        let name = |node: Option<NodeId>| node.map(|node| cluster.called(node)).unwrap_or_default();
        let told = changes.iter().map(|ReplicaChange { shard, from, to }| PlannedMove {
            shard: *shard,
            from: name(*from),
            to: name(*to),
            bytes: loads.get(shard).map_or(0, |load| load.0),
        });
        let told = told.collect();
        if dry_run || changes.is_empty() || begin(&local.context, &cluster, &changes).await? {
            return Ok(told);
        }
    }
    Err(late())
}

#[cfg(test)]
mod tests {
    use model::ReplicaId;
    use model::seam::ReplicaView;

    use super::*;
    use crate::context::transfers::IncomingSnapshot;
    use crate::meta::tests::cluster_of;

    #[test]
    fn what_moves_is_told_until_the_old_copy_is_gone() {
        let mut cluster = cluster_of(4, 3);
        let told = |votes: bool, cluster: &Cluster| -> BTreeMap<NodeId, Option<OwnStatus>> {
            let own = |node: NodeId| {
                let mut own = OwnStatus::default();
                for (_, replica, placed) in cluster.replicas_on(node) {
                    own.replicas.insert(
                        replica.0,
                        ReplicaView { votes: votes || placed.founder, ..ReplicaView::default() },
                    );
                }
                own.arriving.insert(ShardId(1), IncomingSnapshot { bytes: 5, total: 10, seconds_left: 7 });
                own
            };
            cluster.members.keys().map(|node| (*node, Some(own(*node)))).collect()
        };
        assert_eq!(under_way(&cluster, &told(true, &cluster)), []);
        let shard = ShardId(1);
        let here: Vec<NodeId> = cluster.staying(shard).map(|(_, placed)| placed.node).collect();
        let free = *cluster.members.keys().find(|node| !here.contains(node)).unwrap();
        let of_shard = cluster.replicas.get_mut(&shard).unwrap();
        of_shard.values_mut().next().unwrap().leaving = true;
        of_shard.insert(ReplicaId(999), meta::PlacedReplica { node: free, founder: false, leaving: false });
        let expected = MoveStatus {
            shard,
            from: cluster.called(here[0]),
            to: cluster.called(free),
            bytes: 5,
            total: 10,
            seconds_left: Some(7),
        };
        for votes in [false, true] {
            assert_eq!(under_way(&cluster, &told(votes, &cluster)), std::slice::from_ref(&expected));
        }
        cluster.replicas.get_mut(&shard).unwrap().retain(|_, placed| !placed.leaving);
        assert_eq!(under_way(&cluster, &told(true, &cluster)), []);
        // A copy less.
        cluster.replicas.get_mut(&shard).unwrap().get_mut(&ReplicaId(999)).unwrap().leaving = true;
        let told = under_way(&cluster, &told(true, &cluster));
        assert_eq!((told.len(), told[0].to.as_str()), (1, ""));
    }
}
