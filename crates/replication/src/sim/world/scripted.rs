//! Runs with one scripted situation instead of random faults: leader balancing, a diverged replica, and a stale disk.

use std::collections::BTreeMap;

use model::LogIndex;

use super::{CheckResult, World};
use crate::sim::node::{ShutdownKind, SimNode};

impl World {
    /// Leaderships are spread over nodes of which each sees some of the shards, and then stay where they are; fails unless they
    /// do.
    pub(crate) fn spread_leaders(&mut self) -> CheckResult {
        self.form()?;
        self.settle()?;
        let leaders = |world: &Self| {
            let nodes = world.nodes.iter().filter_map(SimNode::parts).map(|parts| {
                let led =
                    parts.context.running_shards().into_iter().filter(|(_, group)| group.leading().is_some());
                led.map(|(shard, group)| (shard, group.leading())).collect()
            });
            nodes.collect::<Vec<BTreeMap<_, _>>>()
        };
        let shards = self.options.shards as usize;
        self.wait("every shard is led", |world| {
            leaders(world).iter().map(BTreeMap::len).sum::<usize>() == shards
        })?;
        for _ in 0..120 {
            self.let_pass(500)?;
        }
        let before = leaders(self);
        for _ in 0..60 {
            self.let_pass(500)?;
        }
        let after = leaders(self);
        if before != after {
            return Err(format!("leaderships move: {before:?}, then {after:?}"));
        }
        let even = after.iter().all(|led| (1..=3).contains(&led.len()));
        if even { Ok(()) } else { Err(format!("leaderships are not spread: {after:?}")) }
    }

    /// One replica, the leader or another, applies an entry that no other has. Fails unless it goes into quarantine and is
    /// as the others afterwards, also when its node ends in between.
    pub(crate) fn let_one_differ(&mut self, leader: bool) -> CheckResult {
        self.form()?;
        self.settle()?;
        self.astray = true;
        let victim = self.nodes.iter().find_map(|node| {
            let (_, handle) = node
                .parts()?
                .local
                .ready_shards()
                .into_iter()
                .find(|(_, h)| h.group.leading().is_some() == leader)?;
            Some((node.at, handle))
        });
        let (at, handle) = victim.ok_or("no replica is as wanted")?;
        // What the others apply there is another floor: what comes after it fits both. The leader plans it first.
        let leader = self.nodes.iter().find_map(|node| {
            let led = node.parts()?.local.ready_shards().into_iter();
            led.filter_map(|(_, led)| Some((node.at, led.group.leading()?, led))).next()
        });
        let (leads_at, term, leads) = leader.ok_or("nobody leads")?;
        let right = leads.shard.plan_retention(1, 1);
        let (index, mark) = handle.shard.applied();
        let entry = handle.shard.plan_retention(2, 1);
        let applied = handle.shard.apply(LogIndex(index.0 + 1), &entry, &mark);
        applied.map_err(|error| error.to_string())?;
        drop(handle);
        self.nodes[leads_at].spawn(async move {
            leads.propose(term, right).await.expect("a leader in calm proposes");
        });
        let quarantined = |world: &Self| {
            let own = world.nodes[at].parts().map(|parts| crate::shard::status::own(&parts.local));
            own.is_some_and(|own| own.replicas.values().any(|view| view.quarantined && view.failed))
        };
        self.wait("it is in quarantine", |world| quarantined(world))?;
        let parts = self.nodes[at].parts().ok_or("it has ended")?;
        if crate::shard::ready::unready(&parts.local).is_none_or(|reason| !reason.contains("quarantine")) {
            return Err("its node is ready".to_owned());
        }
        if parts
            .local
            .ready_shards()
            .iter()
            .any(|(_, h)| h.shard.reader().label_names(&crate::node_test::everything(), 0).is_ok())
        {
            return Err("it is read".to_owned());
        }
        let differing = parts.context.metrics.differing.get();
        if differing != 1 {
            return Err(format!("{differing} replicas differ by the metric"));
        }
        self.nodes[at].end(&self.net, ShutdownKind::PowerCut);
        self.start(at)?;
        self.settle()?;
        if quarantined(self) {
            return Err("it is in quarantine still".to_owned());
        }
        let parts = self.nodes[at].parts().ok_or("it has ended")?;
        let kept =
            std::fs::read_dir(parts.context.folder.dir().join("quarantine")).map_err(|e| e.to_string())?;
        let kept: Vec<_> = kept.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
        match kept.as_slice() {
            [one] if one.starts_with("state-") => Ok(()),
            _ => Err(format!("kept of it: {kept:?}")),
        }
    }

    /// A node is put back to a state from before what it acknowledged with a second one, while the third was away; then the
    /// second goes and the third comes. Fails when anything acknowledged is missing then, or afterwards.
    pub(crate) fn forget_with_the_witness_away(&mut self, trusts: bool) -> CheckResult {
        self.form()?;
        self.settle()?;
        let [old, witness, behind] = [0, 1, 2];
        self.nodes[old].trusts = trusts;
        self.nodes[old].end(&self.net, ShutdownKind::PowerCut);
        let backup = self.nodes[old].back_up();
        self.start(old)?;
        self.settle()?;
        self.nodes[behind].end(&self.net, ShutdownKind::PowerCut);
        let acked = self.history.acked;
        self.let_pass(10_000)?;
        if self.history.acked < acked + 10 {
            return Err(format!(
                "only {} writes were acknowledged by two of three",
                self.history.acked - acked
            ));
        }
        self.nodes[old].end(&self.net, ShutdownKind::PowerCut);
        self.nodes[old].put_back(backup);
        self.backup = Some((old, None));
        self.nodes[witness].end(&self.net, ShutdownKind::PowerCut);
        self.start(old)?;
        self.start(behind)?;
        // Long enough for two of three to elect each other, and to be read.
        self.let_pass(10_000)?;
        self.start(witness)?;
        self.settle()?;
        match self.nodes[old].renewals() {
            0 => Err("the old disk was taken for the latest".to_owned()),
            _ => Ok(()),
        }
    }
}
