//! Tests of the planned moves.

use super::*;
use crate::space::{HEADROOM, NodeSpace};

/// Builds a layout with nodes 1, 2, … in `zones` and `factor` replicas per shard, placed as in
/// a new cluster.
fn build_initial_replica_layout(zones: &[&str], weights: &[u64], factor: usize) -> Layout {
    let sites: Vec<Site> = (1..)
        .zip(zones)
        .map(|(node, zone)| Site {
            node: NodeId(node),
            zone: (*zone).to_owned(),
        })
        .collect();
    let shards = (1..)
        .zip(weights)
        .map(|(shard, _)| (ShardId(shard), ShardReplicas::default()))
        .collect();
    let empty = (1..)
        .zip(weights)
        .map(|(shard, _)| (ShardId(shard), Vec::new()))
        .collect();
    let nodes = sites
        .iter()
        .map(|site| (site.node, (site.clone(), NodeCapacity::Open)))
        .collect();

    let mut layout = Layout {
        nodes,
        shards,
        replication_factor: factor,
        max_incoming_transfers: 2,
        ..Layout::default()
    };
    for (shard, node) in crate::replicas::place_missing_replicas(&sites, &empty, factor) {
        layout.apply_replica_change_to_layout(
            &ReplicaChange {
                shard,
                from: None,
                to: Some(node),
            },
            true,
        );
    }
    layout.set_shard_weights(
        &(1..)
            .zip(weights)
            .map(|(shard, bytes)| (ShardId(shard), (*bytes, *bytes)))
            .collect(),
    );
    layout
}

fn add_node_to_replica_layout(layout: &mut Layout, node: u64, zone: &str) {
    let site = Site {
        node: NodeId(node),
        zone: zone.to_owned(),
    };
    layout.nodes.insert(site.node, (site, NodeCapacity::Open));
}

fn layout_after_replica_changes(layout: &Layout, plan: &[ReplicaChange]) -> Layout {
    let mut after = layout.clone();
    plan.iter()
        .for_each(|change| after.apply_replica_change_to_layout(change, true));
    after
}

#[test]
fn new_node_gets_its_share_of_replicas_with_few_extra_moves() {
    for count in [3, 4, 7, 11_usize] {
        for seed in 0..4_u64 {
            // Some shards are five times as large as others.
            let weights: Vec<u64> = (0..64)
                .map(|n| 100 + (n * 7919 + seed * 104_729) % 400)
                .collect();
            let mut layout = build_initial_replica_layout(&vec![""; count], &weights, 3);
            // Balance the replicas by shard size first, as a running cluster would have done.
            layout =
                layout_after_replica_changes(&layout, &layout.clone().plan_all_replica_changes());
            assert_eq!(
                layout.clone().plan_all_replica_changes(),
                [],
                "the layout is balanced"
            );

            add_node_to_replica_layout(&mut layout, 100, "");
            let plan = layout.clone().plan_all_replica_changes();
            let moved: f64 = plan
                .iter()
                .map(|change| layout.shards[&change.shard].weight)
                .sum();
            assert!(
                moved / 3.0 <= 1.2 / count as f64,
                "{count} nodes, seed {seed}: {moved}"
            );

            let after = layout_after_replica_changes(&layout, &plan);
            let mean = 3.0 / (count + 1) as f64;
            assert!(
                after
                    .node_loads()
                    .values()
                    .all(|load| (0.75 * mean..1.25 * mean).contains(load)),
                "{after:?}"
            );
            assert_eq!(after.plan_all_replica_changes(), []);
        }
    }
}

#[test]
fn replicas_of_lost_nodes_move_first_and_no_move_is_wasted() {
    let mut layout = build_initial_replica_layout(&[""; 6], &[1; 12], 3);
    layout.nodes.get_mut(&NodeId(1)).unwrap().1 = NodeCapacity::Drained;
    layout.nodes.get_mut(&NodeId(2)).unwrap().1 = NodeCapacity::Lost;

    let lost = |layout: &Layout| {
        layout
            .shards
            .values()
            .filter(|replicas| replicas.nodes.contains(&NodeId(2)))
            .count()
    };
    let mut moves = 0;
    while lost(&layout) > 0 {
        let next = layout.next_required_replica_changes();
        assert!(
            next.len() == 1 && next[0].from == Some(NodeId(2)),
            "{next:?}"
        );
        layout.apply_replica_change_to_layout(&next[0], true);
        moves += 1;
    }
    assert_eq!(moves, 6);

    let plan = layout.clone().plan_all_replica_changes();
    let after = layout_after_replica_changes(&layout, &plan);
    assert!(
        after
            .shards
            .values()
            .all(|replicas| replicas.nodes.len() == 3 && replicas.nodes.iter().all(|n| n.0 > 2))
    );

    // With one of four nodes lost, there is a target for its replica. If the spare node is lost
    // too, there is none.
    for (capacity, has_target) in [(NodeCapacity::Open, true), (NodeCapacity::Lost, false)] {
        let mut few = build_initial_replica_layout(&[""; 4], &[1], 3);
        let replica_nodes = few.shards[&ShardId(1)].nodes.clone();
        few.nodes.get_mut(replica_nodes.first().unwrap()).unwrap().1 = NodeCapacity::Lost;
        let spare = few
            .nodes
            .keys()
            .copied()
            .find(|node| !replica_nodes.contains(node))
            .unwrap();
        few.nodes.get_mut(&spare).unwrap().1 = capacity;
        assert_eq!(!few.next_required_replica_changes().is_empty(), has_target);
    }

    // If a shard loses a replica while another of its replicas is being moved, the source node
    // of that move is chosen to host the replacement. A shard without a leader gets no replica
    // changes.
    let mut lost = build_initial_replica_layout(&[""; 5], &[1], 3);
    let replica_nodes = lost.shards[&ShardId(1)].nodes.clone();
    lost.nodes
        .get_mut(replica_nodes.first().unwrap())
        .unwrap()
        .1 = NodeCapacity::Lost;
    let replicas = lost.shards.get_mut(&ShardId(1)).unwrap();
    let leaving_node = NodeId(replicas.nodes.last().unwrap().0 % 5 + 1);
    replicas.leaving.insert(leaving_node);
    assert_eq!(
        lost.next_required_replica_changes()[0].to,
        Some(leaving_node),
        "the node that still holds the replica keeps it"
    );
    lost.shards.get_mut(&ShardId(1)).unwrap().is_leaderless = true;
    assert_eq!(lost.next_required_replica_changes(), []);
}

#[test]
fn concurrent_replica_transfers_to_a_node_are_limited() {
    let mut layout = build_initial_replica_layout(&[""; 3], &[1; 12], 3);
    add_node_to_replica_layout(&mut layout, 4, "");
    assert_eq!(layout.start_replica_changes(false), []);
    assert_eq!(layout.start_replica_changes(true).len(), 2);
    assert_eq!(layout.start_replica_changes(true), []);
}

#[test]
fn replica_placement_prefers_zone_spread_to_load_and_drops_surplus_from_drained_nodes() {
    let mut layout = build_initial_replica_layout(&["a", "a", "b"], &[1; 6], 3);
    add_node_to_replica_layout(&mut layout, 4, "c");
    let spread_out =
        layout_after_replica_changes(&layout, &layout.clone().plan_all_replica_changes());
    for replicas in spread_out.shards.values() {
        assert!(
            replicas.nodes.contains(&NodeId(3)) && replicas.nodes.contains(&NodeId(4)),
            "{replicas:?}"
        );
    }

    layout.replication_factor = 1;
    layout.nodes.get_mut(&NodeId(3)).unwrap().1 = NodeCapacity::Drained;
    let unreplicated =
        layout_after_replica_changes(&layout, &layout.clone().plan_all_replica_changes());
    assert!(
        unreplicated
            .shards
            .values()
            .all(|replicas| replicas.nodes.len() == 1 && !replicas.nodes.contains(&NodeId(3)))
    );
    assert!(
        unreplicated.node_loads().values().all(|load| *load < 0.51),
        "{unreplicated:?}"
    );
}

#[test]
fn a_lower_replication_factor_keeps_intact_replicas_or_waits() {
    for (impaired, expected) in [
        (vec![1, 2], vec![3]),
        (vec![2, 3], vec![1]),
        (vec![1, 2, 3], vec![1, 2, 3]),
    ] {
        let mut layout = build_initial_replica_layout(&["a", "b", "c"], &[1; 3], 3);
        layout.replication_factor = 1;
        for replicas in layout.shards.values_mut() {
            replicas.impaired = impaired.iter().copied().map(NodeId).collect();
        }
        let after =
            layout_after_replica_changes(&layout, &layout.clone().apply_all_replica_changes(false));
        for replicas in after.shards.values() {
            assert_eq!(
                Vec::from_iter(replicas.nodes.iter().map(|it| it.0)),
                expected
            );
        }
    }
}

const SIX_NODES_IN_THREE_ZONES: [&str; 6] = ["a", "b", "c", "a", "b", "c"];

fn set_node_capacity(layout: &mut Layout, node: u64, capacity: NodeCapacity) {
    layout.nodes.get_mut(&NodeId(node)).unwrap().1 = capacity;
}

/// Returns a copy of `layout` with 100 bytes per shard, and with the disk capacity `capacity`
/// and the size limit `limit` on every node.
fn replica_layout_with_disk_sizes(layout: &Layout, capacity: u64, limit: Option<u64>) -> Layout {
    let empty = NodeSpace {
        used: 0,
        capacity,
        limit,
        headroom: HEADROOM,
    };
    let mut space = Space {
        nodes: layout.nodes.keys().map(|node| (*node, empty)).collect(),
        shards: layout.shards.keys().map(|shard| (*shard, 100)).collect(),
    };
    for (shard, replicas) in &layout.shards {
        replicas
            .nodes
            .iter()
            .for_each(|node| space.reserve_replica_space(*shard, *node));
    }
    space.allow_nodes_to_match_fullest_node();
    Layout {
        space: Some(space),
        ..layout.clone()
    }
}

#[test]
fn replica_move_waits_until_a_node_in_its_zone_can_receive_it() {
    for capacity in [NodeCapacity::Drained, NodeCapacity::Lost] {
        let mut layout = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES, &[1; 24], 3);
        set_node_capacity(&mut layout, 1, capacity);
        set_node_capacity(&mut layout, 4, NodeCapacity::Closed);
        assert_eq!(layout.start_replica_changes(false), []);

        set_node_capacity(&mut layout, 4, NodeCapacity::Open);
        let targets: Vec<_> = layout
            .start_replica_changes(false)
            .iter()
            .map(|change| change.to)
            .collect();
        assert_eq!(targets, [Some(NodeId(4)); 2]);
        assert_eq!(layout.shards_waiting_for_space(), []);
        assert_eq!(layout.shards_with_quorum_in_one_zone(), []);
    }
}

#[test]
fn replacing_lost_replicas_reserves_disk_space_for_running_moves_and_headroom() {
    // Each node holds four replicas of 100 bytes, so it starts with 400 bytes in use.
    let mut layout = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES, &[1; 8], 3);
    set_node_capacity(&mut layout, 3, NodeCapacity::Lost);
    set_node_capacity(&mut layout, 6, NodeCapacity::Lost);

    for (capacity, limit, moves) in [
        (9000, Some(500), 0),
        (9000, Some(600), 4),
        (520, None, 0),
        (600, None, 4),
        (9000, None, 8),
    ] {
        let mut layout = replica_layout_with_disk_sizes(&layout, capacity, limit);
        assert_eq!(
            layout.start_replica_changes(true).len(),
            moves,
            "{capacity} {limit:?}"
        );
        assert_eq!(layout.shards_waiting_for_space().len(), 8 - moves);
        assert_eq!(layout.shards_with_quorum_in_one_zone().len(), moves);
    }
}

#[test]
fn replica_moves_wait_while_node_or_shard_sizes_are_unknown() {
    let mut layout = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES, &[1; 8], 3);
    set_node_capacity(&mut layout, 1, NodeCapacity::Lost);
    let Space { nodes, shards } = replica_layout_with_disk_sizes(&layout, 9000, None)
        .space
        .unwrap();

    for space in [
        Space {
            nodes,
            ..Space::default()
        },
        Space {
            shards,
            ..Space::default()
        },
    ] {
        layout.space = Some(space);
        assert_eq!(layout.start_replica_changes(true), []);
        assert_eq!(layout.shards_waiting_for_space().len(), 4);
    }
}

#[test]
fn replicas_move_to_an_empty_node_even_at_the_size_limit() {
    let mut layout = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES[..3], &[1; 8], 3);
    add_node_to_replica_layout(&mut layout, 4, "a");
    assert_eq!(
        replica_layout_with_disk_sizes(&layout, 1000, Some(801))
            .plan_all_replica_changes()
            .len(),
        4
    );

    set_node_capacity(&mut layout, 1, NodeCapacity::Drained);
    assert_eq!(
        replica_layout_with_disk_sizes(&layout, 1000, Some(801))
            .plan_all_replica_changes()
            .len(),
        8
    );
}

#[test]
fn raising_the_replication_factor_adds_only_replicas_that_fit_on_disk() {
    let layout = Layout {
        replication_factor: 3,
        ..build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES[..3], &[1; 6], 1)
    };
    assert_eq!(
        replica_layout_with_disk_sizes(&layout, 9000, None)
            .add_missing_replicas()
            .len(),
        12
    );

    let mut layout = replica_layout_with_disk_sizes(&layout, 9000, Some(500));
    assert_eq!(layout.add_missing_replicas().len(), 6);
    assert_eq!(layout.shards_waiting_for_space().len(), 3);
}

#[test]
fn rejected_node_drain_reports_too_few_zones_or_nodes() {
    let layout = build_initial_replica_layout(&["a", "b", "c", "c"], &[1; 4], 3);
    assert!(
        layout
            .drain_rejection_reason(NodeId(1), false)
            .unwrap()
            .contains("in 3 zones and would be in 2")
    );
    assert_eq!(layout.drain_rejection_reason(NodeId(1), true), None);
    assert_eq!(layout.drain_rejection_reason(NodeId(4), false), None);

    let three = build_initial_replica_layout(&[""; 3], &[1], 3);
    assert!(
        three
            .drain_rejection_reason(NodeId(1), true)
            .unwrap()
            .contains("3 replicas, which need 3 nodes, and 2 would be left")
    );
}

/// Gives every replica 100 bytes of memory, and every node the memory limit `limit`.
fn with_memory_limit(layout: &Layout, limit: u64) -> Layout {
    let mut memory = replica_layout_with_disk_sizes(layout, 0, None)
        .space
        .unwrap();
    for node in memory.nodes.values_mut() {
        *node = NodeSpace::of_memory(node.used, limit);
    }
    Layout {
        memory: Some(memory),
        ..layout.clone()
    }
}

#[test]
fn memory_requests_choose_among_nodes_but_prevent_no_repair() {
    let mut layout = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES, &[1; 8], 3);
    layout.nodes.values_mut().for_each(|it| it.0.zone.clear());
    set_node_capacity(&mut layout, 1, NodeCapacity::Lost);
    let targets = |requests: &[u64]| {
        let mut layout = with_memory_limit(&layout, 10_000);
        layout.memory_requests = requests.iter().map(|node| (NodeId(*node), 1)).collect();
        let plan = layout.plan_all_replica_changes();
        let repairs = plan.iter().filter(|it| it.from == Some(NodeId(1)));
        Vec::from_iter(repairs.map(|it| it.to.unwrap().0))
    };
    let usual = targets(&[]);
    assert!(!targets(&usual[..1]).contains(&usual[0]));
    assert_eq!(targets(&[2, 3, 4, 5, 6]), usual);
}

#[test]
fn repairs_and_drains_stay_within_the_memory_limit() {
    for capacity in [NodeCapacity::Lost, NodeCapacity::Drained] {
        // Each node holds four replicas, and node 4 is the other node in the zone of node 1.
        let mut layout = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES, &[1; 8], 3);
        set_node_capacity(&mut layout, 1, capacity);
        for (limit, moves) in [(500, 0), (700, 2), (900, 4)] {
            let layout = with_memory_limit(&layout, limit);
            let plan = layout.clone().plan_all_replica_changes();
            assert_eq!(plan.len(), moves, "{limit}");
            let after = layout_after_replica_changes(&layout, &plan);
            assert_eq!(after.shards_waiting_for_space().len(), 4 - moves);
        }

        layout.memory = Some(Space::default());
        assert_eq!(
            layout.start_replica_changes(true),
            [],
            "unknown memory is no room"
        );
    }
}

#[test]
fn a_full_node_is_relieved_first_and_within_its_zone() {
    let mut layout = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES[..3], &[1; 8], 3);
    (1..=3).for_each(|node| set_node_capacity(&mut layout, node, NodeCapacity::Full));
    add_node_to_replica_layout(&mut layout, 4, "b");
    layout.trimming.insert(NodeId(2));
    let started = layout.clone().start_replica_changes(true);
    assert_eq!(
        Vec::from_iter(started.iter().map(|it| it.from)),
        [Some(NodeId(2))]
    );

    layout.trimming.clear();
    let full = [1, 3].map(|node| BalanceObstacle::Full(NodeId(node)));
    assert_eq!(layout.balance_obstacles()[..2], full);

    // The load is even, so only its fullness moves a replica.
    let mut even = build_initial_replica_layout(&[""; 4], &[1; 8], 3);
    assert_eq!(even.start_replica_changes(true), []);
    set_node_capacity(&mut even, 3, NodeCapacity::Full);
    assert_eq!(even.next_balancing_move().unwrap().from, Some(NodeId(3)));
}

#[test]
fn an_unreachable_or_trimming_node_keeps_only_its_own_shards_from_moving() {
    let mut layout = build_initial_replica_layout(&[""; 6], &[1; 24], 3);
    add_node_to_replica_layout(&mut layout, 7, "");
    let (mut unreachable, mut trimming) = (layout.clone(), layout.clone());
    set_node_capacity(&mut unreachable, 1, NodeCapacity::Closed);
    trimming.trimming.insert(NodeId(1));

    for mut hindered in [unreachable.clone(), trimming] {
        let started = hindered.start_replica_changes(true);
        assert!(!started.is_empty());
        assert!(
            started
                .iter()
                .all(|it| !layout.shards[&it.shard].nodes.contains(&NodeId(1)))
        );
    }
    assert_eq!(
        unreachable.balance_obstacles(),
        [BalanceObstacle::Unreachable(NodeId(1))]
    );
}

#[test]
fn an_uneven_load_is_explained_by_zones_or_room() {
    let mut layout = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES[..3], &[1; 10], 3);
    assert_eq!(layout.clone().balance_obstacles(), []);
    assert_eq!(layout.zones_to_extend(NodeId(3)), ["a", "b", "c"]);

    add_node_to_replica_layout(&mut layout, 4, "a");
    add_node_to_replica_layout(&mut layout, 5, "b");
    assert_eq!(
        layout.clone().balance_obstacles(),
        [BalanceObstacle::Zone(NodeId(3))]
    );
    assert_eq!(layout.zones_to_extend(NodeId(3)), ["c"]);

    add_node_to_replica_layout(&mut layout, 6, "c");
    assert_eq!(layout.clone().balance_obstacles(), []);
    let obstacles = with_memory_limit(&layout, 200).balance_obstacles();
    assert_eq!(obstacles, [BalanceObstacle::NoRoom(NodeId(4))]);
}

#[test]
fn the_outcome_of_a_loss_depends_on_quorums_nodes_and_room() {
    let lose = |layout: &Layout, nodes: &[u64]| {
        layout.outcome_of_losing(&nodes.iter().copied().map(NodeId).collect())
    };
    let three = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES[..3], &[1; 8], 3);
    assert_eq!(lose(&three, &[1]), LossOutcome::Degraded);
    assert_eq!(lose(&three, &[1, 2]), LossOutcome::QuorumLost);

    let six = build_initial_replica_layout(&SIX_NODES_IN_THREE_ZONES, &[1; 8], 3);
    assert_eq!(lose(&six, &[1, 4]), LossOutcome::Repaired);
    assert_eq!(
        lose(&with_memory_limit(&six, 900), &[1]),
        LossOutcome::Repaired
    );
    assert_eq!(
        lose(&with_memory_limit(&six, 800), &[1]),
        LossOutcome::Degraded
    );
}

#[test]
fn an_unknown_zone_may_be_that_of_any_other_node() {
    for (zones, at_risk) in [(["a", "b", "c"], 0), (["a", "b", ""], 2), (["", "", ""], 2)] {
        let layout = build_initial_replica_layout(&zones, &[1; 2], 3);
        assert_eq!(
            layout.shards_at_risk_from_unknown_zones().len(),
            at_risk,
            "{zones:?}"
        );
    }
}
