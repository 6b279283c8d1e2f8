//! Prints how evenly scrape targets are assigned, and how many move when a scraper joins or leaves.

use std::io::Write as _;

use model::NodeId;
use topology::buckets::{
    BUCKETS, assign_target_buckets_to_nodes, scrape_target_bucket_of_placement_key,
};

const TARGETS: usize = 10_000;
const RUNS: usize = 100;

fn main() -> std::io::Result<()> {
    for scrapers in [2, 3, 5, 10, 30] {
        // xorshift64, so that every run prints the same results.
        let mut state = 88_172_645_463_325_252_u64;
        let mut random = || {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state
        };

        let (mut busiest, mut joined, mut left) = (0, 0, 0);
        for _ in 0..RUNS {
            let nodes: Vec<NodeId> = (0..=scrapers).map(|_| NodeId(random())).collect();
            let mut loads = vec![0; BUCKETS];
            for _ in 0..TARGETS {
                loads[usize::from(scrape_target_bucket_of_placement_key(random()))] += 1;
            }
            let owners = assign_target_buckets_to_nodes(&[], &nodes[..scrapers], &loads);
            let targets_in = |is_selected: &dyn Fn(&usize) -> bool| -> u64 {
                (0..BUCKETS)
                    .filter(is_selected)
                    .map(|bucket| loads[bucket])
                    .sum()
            };
            let moved = |nodes| {
                let next = assign_target_buckets_to_nodes(&owners, nodes, &loads);
                targets_in(&|bucket| next[*bucket] != owners[*bucket])
            };
            let shares = nodes
                .iter()
                .map(|node| targets_in(&|bucket| owners[*bucket] == *node));
            busiest += shares.max().unwrap_or(0) * scrapers as u64;
            joined += moved(&nodes[..]);
            left += moved(&nodes[1..scrapers]);
        }

        let [busiest, joined, left] =
            [busiest, joined, left].map(|sum| 100.0 * sum as f64 / (TARGETS * RUNS) as f64);
        writeln!(
            std::io::stdout(),
            "| {scrapers} | {busiest:.1} % | {joined:.1} % | {left:.1} % |"
        )?;
    }
    Ok(())
}
