//! Describes for operators what runs out first, which failures the cluster can repair, what to add,
//! and why the load is uneven. `topology::moves` does the planning.

mod growth;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::NodeId;
use parking_lot::Mutex;
use topology::moves::{BalanceObstacle, Layout, LossOutcome, NodeCapacity};
use topology::space::HEADROOM;

use crate::meta::Cluster;
use crate::shard::LocalShards;
use crate::shard::placement::collect_replica_layout;
use growth::Growth;
pub(crate) use growth::spawn_growth_recorder;

/// For how long a description is reused. The status is polled every second, and each description
/// makes all nodes measure their replicas.
const MAX_AGE: Duration = Duration::from_secs(10);
/// The status must also respond while a disk hangs.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The last description, with what it is based on.
pub(crate) struct Description {
    cluster: Arc<Cluster>,
    reachable: BTreeSet<NodeId>,
    /// The monotonic time.
    made_at: Duration,
    lines: Vec<String>,
}

pub(crate) type CapacityCache = Mutex<Option<Description>>;

pub(crate) async fn describe_capacity(local: &LocalShards) -> Vec<String> {
    let context = &local.context;
    let Some(cluster) = context.cluster.load_full() else {
        return Vec::new();
    };
    let now = context.clock.monotonic_time();
    let reachable = context.reachable_members();
    if let Some(known) = &*local.capacity.lock()
        && Arc::ptr_eq(&known.cluster, &cluster)
        && known.reachable == reachable
        && now < known.made_at + MAX_AGE
    {
        return known.lines.clone();
    }

    let collected = tokio::time::timeout(TIMEOUT, collect_replica_layout(local, &cluster)).await;
    let lines = match (collected, growth::read_growth(context)) {
        (Ok((layout, _)), Ok(growth)) => describe_layout(&cluster, &layout, growth),
        (Err(_), _) => vec!["unknown: the nodes did not report their sizes in time".to_owned()],
        (_, Err(error)) => vec![format!("unknown: {error}")],
    };
    *local.capacity.lock() = Some(Description {
        cluster,
        reachable,
        made_at: now,
        lines: lines.clone(),
    });
    lines
}

/// The use of one resource of a node.
struct Usage {
    node: NodeId,
    resource: &'static str,
    share: f64,
    /// Infinite if it does not grow, or if that is unknown.
    days_left: f64,
}

fn list_usages(layout: &Layout, growth: Option<Growth>) -> Vec<Usage> {
    let usage = |node: &NodeId, resource, used: u64, room: f64, growth: Option<f64>| {
        let (used, left) = (used as f64, (room - used as f64).max(0.0));
        Usage {
            node: *node,
            resource,
            share: if left > 0.0 {
                used / room
            } else {
                (used / room.max(1.0)).max(1.0)
            },
            days_left: if left > 0.0 {
                left / (used * growth.unwrap_or(0.0))
            } else {
                0.0
            },
        }
    };
    let disks = layout
        .space
        .iter()
        .flat_map(|it| &it.nodes)
        .map(|(node, space)| {
            let (disk, growth) = (
                space.capacity as f64 / (1.0 + HEADROOM),
                growth.map(|it| it.bytes),
            );
            match space
                .limit
                .map(|limit| limit as f64)
                .filter(|limit| *limit < disk)
            {
                Some(limit) => usage(node, "retention-size", space.used, limit, growth),
                None => usage(node, "disk space", space.used, disk, growth),
            }
        });
    let memory = layout
        .memory
        .iter()
        .flat_map(|it| &it.nodes)
        .filter_map(|(node, space)| {
            let growth = growth.map(|it| it.series);
            let (resource, room) = match layout.memory_requests.get(node) {
                Some(request) => ("requested memory", *request),
                None => ("memory", space.limit?),
            };
            Some(usage(node, resource, space.used, room as f64, growth))
        });
    let is_in_use = |it: &Usage| layout.nodes[&it.node].1 < NodeCapacity::Drained;
    disks.chain(memory).filter(is_in_use).collect()
}

fn describe_layout(cluster: &Cluster, layout: &Layout, growth: Option<Growth>) -> Vec<String> {
    let usages = list_usages(layout, growth);
    let scarcest = (usages.iter()).min_by(|a, b| {
        a.days_left
            .total_cmp(&b.days_left)
            .then(b.share.total_cmp(&a.share))
    });
    let mut lines = Vec::from_iter(scarcest.map(|it| {
        let outlook = match it.days_left {
            0.0 => "nothing is left".to_owned(),
            ..2.0 => "at the growth of the last day, the rest lasts less than two days".to_owned(),
            days if days.is_finite() => {
                format!("at the growth of the last day, the rest lasts about {days:.0} days")
            }
            _ if growth.is_some() => "nothing has grown in the last day".to_owned(),
            _ => "a forecast needs a day of measurements".to_owned(),
        };
        let (node, percent) = (cluster.display_name(it.node), 100.0 * it.share);
        format!(
            "node {node} runs out of {} first: {percent:.0}% is used, and {outlook}",
            it.resource
        )
    }));

    let zones = layout.nodes_by_zone();
    let nodes = zones.values().flatten().copied();
    let unmeasured = nodes
        .clone()
        .filter(|node| usages.iter().filter(|it| it.node == *node).count() < 2);
    let unmeasured = cluster.sorted_names(unmeasured);
    if !unmeasured.is_empty() {
        lines.push(format!(
            "the usage of {} is unknown",
            join_words(&unmeasured, "and")
        ));
    }

    let losses = nodes.map(|node| (cluster.display_name(node), BTreeSet::from([node])));
    lines.push(describe_losses(layout, "node", losses));
    if zones.len() > 1 && !zones.contains_key("") {
        let losses = (zones.iter()).map(|(zone, nodes)| ((*zone).to_owned(), nodes.clone()));
        lines.push(describe_losses(layout, "zone", losses));
    }
    lines.extend(
        scarcest.map(|it| format!("for more capacity, {}", describe_addition(layout, it.node))),
    );
    lines
}

/// Describes the loss of each `kind` of unit, given as its name and its nodes.
fn describe_losses(
    layout: &Layout,
    kind: &str,
    units: impl Iterator<Item = (String, BTreeSet<NodeId>)>,
) -> String {
    // A replica that is corrupt or behind has no vote to rely on. During a move, the old one has.
    let loses_quorum = |lost: &BTreeSet<NodeId>| {
        let mut settled = layout.shards.values().filter(|it| !it.is_moving());
        settled.any(|it| {
            let healthy = it.nodes.difference(&it.impaired);
            healthy.filter(|node| !lost.contains(node)).count() * 2 <= it.nodes.len()
        })
    };
    let mut outcomes = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, nodes) in units {
        let outcome = match loses_quorum(&nodes) {
            true => LossOutcome::QuorumLost,
            false => layout.outcome_of_losing(&nodes),
        };
        outcomes.entry(outcome).or_default().insert(name);
    }
    let parts = outcomes.iter().rev().map(|(outcome, names)| {
        let subject = match outcomes.len() {
            1 => format!("any one {kind}"),
            _ => format!("{kind} {}", join_words(&Vec::from_iter(names), "or")),
        };
        let effect = match outcome {
            LossOutcome::Repaired => "can be repaired",
            LossOutcome::Degraded => "keeps every quorum, but the other nodes cannot repair it",
            LossOutcome::QuorumLost => "makes shards unavailable",
        };
        format!("the loss of {subject} {effect}")
    });
    Vec::from_iter(parts).join("; ")
}

fn describe_addition(layout: &Layout, fullest: NodeId) -> String {
    match &layout.zones_to_extend(fullest)[..] {
        [] => "add a node".to_owned(),
        [zone] => format!("add a node in zone {zone}"),
        zones => format!(
            "add one node in each of the zones {}",
            join_words(zones, "and")
        ),
    }
}

/// Returns a sentence for each reason why the load stays uneven after all possible moves.
pub(crate) fn describe_balance_obstacles(cluster: &Cluster, layout: &Layout) -> Vec<String> {
    let describe = |obstacle| match obstacle {
        BalanceObstacle::Unreachable(node) => {
            format!(
                "node {} does not respond or its storage has failed, so its shards do not move",
                cluster.display_name(node)
            )
        }
        BalanceObstacle::Full(node) => format!(
            "node {} is full, and no node can take one of its replicas: {}",
            cluster.display_name(node),
            describe_addition(layout, node)
        ),
        BalanceObstacle::NoRoom(node) => format!(
            "node {} lacks the disk space or memory for its share of the replicas",
            cluster.display_name(node)
        ),
        BalanceObstacle::Zone(node) => format!(
            "node {} has more than its share, because its zone has too few nodes: {}",
            cluster.display_name(node),
            describe_addition(layout, node)
        ),
    };
    let leaderless = layout.shards.iter().filter(|(_, it)| it.is_leaderless);
    let leaderless =
        leaderless.map(|(shard, _)| format!("shard {shard} has no leader, so it does not move"));
    let obstacles = layout.clone().balance_obstacles().into_iter().map(describe);
    obstacles.chain(leaderless).collect()
}

/// Joins words as in "a, b and c".
fn join_words(words: &[impl AsRef<str>], conjunction: &str) -> String {
    match &Vec::from_iter(words.iter().map(AsRef::as_ref))[..] {
        [first @ .., last] if !first.is_empty() => {
            format!("{} {conjunction} {last}", first.join(", "))
        }
        words => words.concat(),
    }
}

#[cfg(test)]
mod tests {
    use topology::space::{NodeSpace, Space};

    use super::*;
    use crate::meta::tests::build_test_cluster_state;
    use crate::shard::placement::replica_layout_from_cluster_state;

    #[test]
    fn the_resource_that_lasts_the_fewest_days_is_named_with_a_remedy() {
        let mut cluster = build_test_cluster_state(3, 3);
        for (member, zone) in cluster.members.values_mut().zip(["a", "b", "c"]) {
            (member.name, member.zone) = (format!("{zone}1"), zone.to_owned());
        }
        let mut layout = replica_layout_from_cluster_state(&cluster);
        let space = |used: [u64; 3]| Space {
            nodes: (cluster.members.keys().copied())
                .zip(used.map(|it| NodeSpace::of_memory(it, 100)))
                .collect(),
            ..Space::default()
        };
        (layout.space, layout.memory) = (Some(space([40, 50, 40])), Some(space([60, 60, 80])));

        let growth = Growth {
            bytes: 0.1,
            series: 0.01,
        };
        assert_eq!(
            describe_layout(&cluster, &layout, Some(growth)),
            [
                "node b1 runs out of retention-size first: 50% is used, and at the growth of the last day, the rest lasts about 10 days",
                "the loss of any one node keeps every quorum, but the other nodes cannot repair it",
                "the loss of any one zone keeps every quorum, but the other nodes cannot repair it",
                "for more capacity, add one node in each of the zones a, b and c",
            ]
        );
        assert_eq!(
            describe_layout(&cluster, &layout, None)[0],
            "node c1 runs out of memory first: 80% is used, and a forecast needs a day of measurements"
        );

        layout.memory = None;
        assert_eq!(
            describe_layout(&cluster, &layout, None)[1],
            "the usage of a1, b1 and c1 is unknown"
        );
    }

    #[test]
    fn a_replica_that_is_not_healthy_does_not_count_towards_a_quorum() {
        let cluster = build_test_cluster_state(3, 3);
        let mut layout = replica_layout_from_cluster_state(&cluster);
        let nodes = Vec::from_iter(layout.nodes.keys().copied());
        layout.shards.values_mut().next().unwrap().impaired = [nodes[0]].into();
        let units = (["a", "b", "c"].into_iter().zip(nodes))
            .map(|(name, node)| (name.to_owned(), [node].into()));
        let text = describe_losses(&layout, "node", units);
        assert!(
            text.starts_with("the loss of node b or c makes shards unavailable; "),
            "{text}"
        );
    }
}
