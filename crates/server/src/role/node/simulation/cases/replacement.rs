//! Tests the loss, the removal and the replacement of nodes, with the default delays (F11, I19).

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::super::cluster::now;
use super::super::harness::{Harness, simulate};
use super::super::{MINUTE, SECOND};
use super::FOUNDERS;

const FLAGS: [&str; 2] = ["--cluster.shards=3", "--web.enable-admin-api"];
/// Enough series for all shards.
const SERIES: usize = 20;

fn join(sim: &mut Harness, name: &str) -> Result<()> {
    sim.add_node(name, &[&FLAGS[..], &["--cluster.join=a,b,c"]].concat());
    sim.wait_until_ready(name)
}

/// Waits until `node` sees `count` members that respond, and a leader and all replicas of each shard.
pub(super) fn wait_until_healthy(sim: &mut Harness, node: &str, count: usize) -> Result<()> {
    sim.wait_for("the cluster is healthy", MINUTE, |it| {
        let status = it.get(node, "cluster/status")?;
        let members = status["members"].as_array().context("members")?;
        ensure!(
            status["shardsWithoutLeader"] == 0
                && status["underReplicatedShards"] == 0
                && members.iter().filter(|it| it["answers"] == true).count() == count,
            "{status}"
        );
        Ok(())
    })
}

fn replicas_of(sim: &mut Harness, name: &str) -> Result<u64> {
    let members = sim.members("a")?;
    let member = members.iter().find(|it| it["name"] == name);
    (member.and_then(|it| it["replicas"].as_u64())).context("no such member")
}

/// Writes rounds of samples whose value is the number of the round.
#[derive(Default)]
struct Writer {
    rounds: u32,
}

impl Writer {
    fn try_round(&mut self, sim: &mut Harness, node: &str) -> Result<()> {
        let series = (0..SERIES).map(|id| (format!("m{{id='{id}'}}"), f64::from(self.rounds)));
        let (status, text) = sim.write(node, None, series)?;
        ensure!(status == 204, "{status} {text}");
        self.rounds += 1;
        Ok(())
    }

    /// Fails unless `node` returns each acknowledged sample once, and no other.
    fn check(&self, sim: &mut Harness, node: &str) -> Result<()> {
        let found = sim.query(node, "m[1d]")?;
        ensure!(found.len() == SERIES, "{node} has {} series", found.len());
        for series in found {
            let values = series["values"].as_array().context("samples")?.iter();
            let expected = (0..self.rounds).map(|it| Value::from(it.to_string()));
            let is_whole = values.map(|it| it[1].clone()).eq(expected);
            ensure!(is_whole, "{node} has {series}");
        }
        Ok(())
    }
}

#[test]
fn replicas_of_a_dead_node_are_rebuilt_after_a_quarter_of_an_hour() {
    simulate(|sim| {
        sim.start_cluster(&FOUNDERS, &FLAGS)?;
        let mut writer = Writer::default();
        writer.try_round(sim, "a")?;
        join(sim, "d")?;
        sim.wait_for("the new node has its share", 3 * MINUTE, |it| {
            ensure!(replicas_of(it, "d")? >= 2);
            Ok(())
        })?;

        let killed_at = now();
        sim.kill("b");
        sim.wait_for("the dead node has no replicas", 17 * MINUTE, |it| {
            writer.try_round(it, "a")?;
            it.run_for(15 * SECOND);
            ensure!(replicas_of(it, "b")? == 0);
            Ok(())
        })?;
        ensure!(now() - killed_at >= 15 * MINUTE, "the repair began early");
        wait_until_healthy(sim, "c", 3)?;
        for node in ["a", "c", "d"] {
            writer.check(sim, node)?;
        }

        sim.erase_disk("b")?;
        sim.restart("b");
        sim.wait_until_ready("b")?;
        sim.call("a", "POST /api/v1/cluster/rebalance", "")?;
        sim.wait_for("the empty node has replicas again", MINUTE, |it| {
            ensure!(replicas_of(it, "b")? > 0);
            Ok(())
        })?;
        writer.check(sim, "b")
    });
}

#[test]
fn a_removed_node_rejects_requests_and_reports_its_removal() {
    simulate(|sim| {
        sim.start_cluster(&FOUNDERS, &FLAGS)?;
        let mut writer = Writer::default();
        writer.try_round(sim, "a")?;
        join(sim, "d")?;
        writer.try_round(sim, "d")?;
        writer.check(sim, "d")?;

        sim.call("a", "POST /api/v1/cluster/remove?node=d", "")?;
        sim.wait_for("the node knows of its removal", MINUTE, |it| {
            let (status, reason) = it.send("d", "GET /-/ready", &[], "")?;
            ensure!(status == 503 && reason.contains("permanently"), "{reason}");
            it.ensure_logged("d", "no longer participates in its cluster")
        })?;
        let reason = sim.get("d", "cluster/status")?["waitsFor"].to_string();
        ensure!(reason.contains("was permanently removed"), "{reason}");
        ensure!(sim.send("d", "GET /api/v1/query?query=up", &[], "")?.0 == 503);
        ensure!(writer.try_round(sim, "d").is_err(), "it accepts writes");

        writer.try_round(sim, "a")?;
        writer.check(sim, "b")
    });
}

#[test]
fn voters_change_only_if_a_quorum_of_the_new_ones_responds() {
    fn wait_for_voters(sim: &mut Harness, node: &str, count: usize) -> Result<()> {
        sim.wait_for(&format!("{count} nodes vote"), MINUTE, |it| {
            let members = it.members(node)?;
            ensure!(members.iter().filter(|it| it["metaVoter"] == true).count() == count);
            Ok(())
        })
    }
    simulate(|sim| {
        // All shards stay on the founders.
        let flags = [&FLAGS[..], &["--cluster.rebalance-after=1h"]].concat();
        sim.start_cluster(&FOUNDERS, &flags)?;
        for name in ["d", "e"] {
            sim.add_node(name, &[&flags[..], &["--cluster.join=a,b,c"]].concat());
        }
        let mut by_id = Vec::new();
        for name in ["a", "b", "c", "d", "e"] {
            wait_for_voters(sim, name, 5)?;
            by_id.push((sim.get(name, "cluster/status")?["node"].to_string(), name));
        }
        // Of four nodes, the three with the lowest ids vote.
        by_id.sort();
        let by_id = Vec::from_iter(by_id.into_iter().map(|(_, name)| name));
        let (killed, running) = by_id.split_at(2);
        killed.iter().for_each(|it| sim.kill(it));
        sim.run_for(30 * SECOND);

        let drain = format!("POST /api/v1/cluster/drain?node={}", running[2]);
        sim.call(running[0], &drain, "")?;
        sim.wait_for("the leader says why the voters stay", MINUTE, |it| {
            let notes = |node| Ok(it.get(node, "cluster/status")?["notes"].to_string());
            let notes: String = running.iter().copied().map(notes).collect::<Result<_>>()?;
            let is_explained = notes.contains("the voters of meta group do not change until");
            ensure!(is_explained, "{notes}");
            Ok(())
        })?;
        let change = "POST /api/v1/cluster/settings?retention=20d";
        sim.call(running[0], change, "")?;

        killed.iter().for_each(|it| sim.restart(it));
        wait_for_voters(sim, running[0], 3)
    });
}
