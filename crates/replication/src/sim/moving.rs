//! Scenarios in which a node loses power at one step of a replica move, or is lost permanently.

use model::{NodeId, ReplicaId, ShardId};

use super::node::{ShutdownKind, SimNode};
use super::world::World;
use crate::meta::{Cluster, set_settings};
use crate::node::moves;
use crate::raft::group::Group;

/// How far a move is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// It is in the meta state.
    Noted,
    /// The new copy belongs to the group.
    Follows,
    /// It votes.
    Votes,
    /// The old one belongs to the group no more.
    Out,
    /// The meta state has it no more.
    Ended,
    /// Its data is deleted.
    Deleted,
}

impl Step {
    pub(super) const ALL: [Self; 6] =
        [Self::Noted, Self::Follows, Self::Votes, Self::Out, Self::Ended, Self::Deleted];
}

/// Whose power is cut.
#[derive(Clone, Copy, Debug)]
pub(super) enum Victim {
    /// Who has the old copy, which leads at the beginning.
    From,
    /// Who gets the new one.
    To,
    /// Who leads the meta group.
    Meta,
    /// All at once.
    All,
}

impl Victim {
    pub(super) const ALL: [Self; 4] = [Self::From, Self::To, Self::Meta, Self::All];
}

const SHARD: ShardId = ShardId(1);

impl World {
    fn clusters(&self) -> Vec<std::sync::Arc<Cluster>> {
        self.nodes.iter().filter_map(|node| node.parts()?.context.cluster.load_full()).collect()
    }

    /// The replica of the shard on a node, as any node knows it.
    fn copy_on(&self, node: NodeId) -> Option<ReplicaId> {
        let here = |cluster: &Cluster| {
            let all = cluster.replicas_on(node).into_iter();
            all.filter(|(shard, ..)| *shard == SHARD).map(|(_, replica, _)| replica).next()
        };
        self.clusters().iter().find_map(|cluster| here(cluster))
    }

    /// Whether the leader of the shard says so.
    fn leader_says(&self, what: impl Fn(&Group) -> bool) -> bool {
        let groups =
            self.nodes.iter().filter_map(SimNode::parts).flat_map(|parts| parts.context.running_shards());
        let mut led =
            groups.into_iter().filter(|(shard, group)| *shard == SHARD && group.leading().is_some());
        led.any(|(_, group)| what(&group))
    }

    /// Whether the copy `old` on node `from` has come to `step` of its way to the node `to`.
    fn has_come(&self, step: Step, old: ReplicaId, from: usize, to: NodeId) -> bool {
        let Some(new) = self.copy_on(to) else { return false };
        let ended = self.clusters().iter().any(|cluster| cluster.is_gone(old));
        match step {
            Step::Noted => true,
            Step::Follows => self.leader_says(|group| group.membership().get_node(&new.0).is_some()),
            Step::Votes => self.leader_says(|group| group.membership().voter_ids().any(|id| id == new.0)),
            Step::Out => ended || self.leader_says(|group| group.is_without(old.0)),
            Step::Ended => ended,
            Step::Deleted => self.nodes[from].parts().is_some_and(|parts| {
                ended && parts.context.store.replica_of(SHARD).is_ok_and(|replica| replica.is_none())
            }),
        }
    }

    /// Moves the copy that leads to the fourth node, and cuts the power of `victim` once the move has come to `step`. Fails unless
    /// it ends, and all is there once.
    pub(super) fn crash_while_moving(&mut self, step: Step, victim: Victim) -> Result<(), String> {
        self.form()?;
        self.start(3)?;
        self.settle()?;
        self.let_pass(3000)?;
        let leads = |node: &SimNode| {
            let parts = node.parts()?;
            let shards = parts.context.running_shards();
            shards
                .iter()
                .any(|(shard, group)| *shard == SHARD && group.leading().is_some())
                .then_some(node.at)
        };
        let from = self.nodes.iter().find_map(leads).ok_or("nobody leads")?;
        let (Some(source), Some(target)) = (self.nodes[from].node(), self.nodes[3].node()) else {
            return Err("a node has ended".to_owned());
        };
        let old = self.copy_on(source).ok_or("no copy")?;
        let parts = self.nodes[from].parts().cloned().ok_or("it has ended")?;
        self.nodes[from].spawn(async move {
            let moved = moves::move_copy(&parts.local, SHARD, &source.to_string(), &target.to_string()).await;
            assert!(moved.is_ok(), "a move in calm begins: {moved:?}");
        });
        self.wait("the move has come so far", |world| world.has_come(step, old, from, target))?;
        let leads_meta = |node: &SimNode| {
            let meta = node.parts()?.context.meta.load_full()?;
            meta.leading().map(|_| node.at)
        };
        let victims = match victim {
            Victim::From => vec![from],
            Victim::To => vec![3],
            Victim::Meta => self.nodes.iter().filter_map(leads_meta).collect(),
            Victim::All => (0..4).collect(),
        };
        let net = self.net.clone();
        for at in &victims {
            self.nodes[*at].end(&net, ShutdownKind::PowerCut);
        }
        self.let_pass(500)?;
        for at in victims {
            self.start(at)?;
        }
        self.wait("the move ends", |world| world.has_come(Step::Deleted, old, from, target))?;
        self.settle()?;
        let copies = self.clusters().first().map_or(0, |cluster| cluster.replicas[&SHARD].len());
        if copies == 3 { Ok(()) } else { Err(format!("{copies} copies")) }
    }

    /// A node with a copy is lost for good: the fourth one gets it, unless somebody asked for `quiet`.
    pub(super) fn lose_a_node(&mut self, quiet: bool) -> Result<(), String> {
        self.form()?;
        self.start(3)?;
        self.settle()?;
        if quiet {
            let parts = self.nodes[1].parts().cloned().ok_or("it has ended")?;
            self.nodes[1].spawn(async move {
                let cluster = parts.context.cluster().expect("a cluster");
                let until = [("maintenance-until".to_owned(), "2100-01-01T00:00:00Z".to_owned())];
                let new = cluster.changed_settings(&until).expect("a time");
                let set = parts.context.command(&set_settings(&cluster.settings, &new)).await;
                assert!(set.is_ok_and(|set| set), "a setting in calm is taken");
            });
            self.let_pass(2000)?;
        }
        let net = self.net.clone();
        self.nodes[2].end(&net, ShutdownKind::PowerCut);
        let target = self.nodes[3].node().ok_or("it has ended")?;
        if quiet {
            self.let_pass(20_000)?;
            return if self.copy_on(target).is_none() { Ok(()) } else { Err("a copy moved".to_owned()) };
        }
        self.wait("the fourth node has a copy that votes", |world| {
            let Some(new) = world.copy_on(target) else { return false };
            world.leader_says(|group| group.membership().voter_ids().any(|id| id == new.0))
        })?;
        // What comes back has nothing any more, and may get something.
        self.start(2)?;
        self.settle()
    }
}
