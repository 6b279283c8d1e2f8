//! Simulated loss or corruption of a node's data. The data is rebuilt from peers, or left as it is if there are none.

use storage::kv::Family;

use super::node::{ShutdownKind, SimNode};
use super::world::World;

/// What of a copy.
#[derive(Clone, Copy, Debug)]
pub(super) enum LostPart {
    /// An entry of the log that was acknowledged and that the database does not have.
    Entry,
    /// A page, which nothing that has a checksum tells.
    Page,
    /// Bits of all pages.
    Pages,
    /// Bits of what is stored beside the pages, while the node does not run.
    State,
}

impl LostPart {
    pub(super) const ALL: [Self; 4] = [Self::Entry, Self::Page, Self::Pages, Self::State];
}

/// Two days, ms: then today is over.
const LATER: i64 = 2 * 86_400_000;
const VICTIM: usize = 1;

fn healed(node: &SimNode) -> u64 {
    node.parts().map_or(0, |parts| parts.context.metrics.healed.get())
}

impl World {
    /// Fails where a copy stepped out though no data was changed.
    pub(super) fn expect_no_damage(&self) -> Result<(), String> {
        match self.nodes.iter().find(|node| healed(node) > 0) {
            Some(node) => Err(format!("I17: node {} took sound data for damaged", node.at)),
            None => Ok(()),
        }
    }

    /// Loses `part` of what a node has. Fails unless its copies are whole again, and only one was made anew.
    pub(super) fn lose(&mut self, part: LostPart) -> Result<(), String> {
        self.form()?;
        self.settle()?;
        let net = self.net.clone();
        match part {
            LostPart::Entry => {
                self.let_pass(1000)?;
                self.nodes[VICTIM].end(&net, ShutdownKind::Kill);
                self.nodes[VICTIM].flip_entry();
                self.start(VICTIM)?;
            }
            LostPart::Page | LostPart::Pages | LostPart::State => {
                self.nodes.iter().for_each(|node| node.jump_wall(LATER));
                // What is written now tells the shards that the day is over.
                self.settle()?;
                self.wait("pages are stored", |world| world.nodes[VICTIM].has_pages())?;
                self.wait("all agree on what the day holds", |world| {
                    world
                        .nodes
                        .iter()
                        .filter_map(SimNode::parts)
                        .any(|parts| parts.local.digests.any_agreed())
                })?;
                if self.nodes.iter().any(|node| healed(node) > 0) {
                    return Err("equal copies were taken for different".to_owned());
                }
                match part {
                    LostPart::Page => self.nodes[VICTIM].lose_page(),
                    LostPart::Pages => self.nodes[VICTIM].flip_records(Family::Pages),
                    LostPart::State | LostPart::Entry => {
                        self.nodes[VICTIM].end(&net, ShutdownKind::Kill);
                        self.nodes[VICTIM].flip_records(Family::State);
                        self.start(VICTIM)?;
                    }
                }
            }
        }
        self.wait("the copy steps out", |world| healed(&world.nodes[VICTIM]) > 0)?;
        self.settle()?;
        let told: Vec<u64> = self.nodes.iter().map(healed).collect();
        if told == [0, 1, 0] { Ok(()) } else { Err(format!("copies were made anew: {told:?}")) }
    }

    /// Damages what only one node has. Fails unless that is said, and nothing is done.
    pub(super) fn damage_the_only_copy(&mut self) -> Result<(), String> {
        self.form()?;
        self.settle()?;
        self.nodes[0].jump_wall(LATER);
        self.settle()?;
        self.wait("pages are stored", |world| world.nodes[0].has_pages())?;
        self.nodes[0].flip_records(Family::Pages);
        self.wait("it is said", |world| {
            let told = world.nodes[0].parts().map(|parts| parts.local.damages.told()).unwrap_or_default();
            told.iter().any(|line| line.contains("no other replica"))
        })?;
        for _ in 0..20 {
            self.let_pass(500)?;
        }
        if healed(&self.nodes[0]) == 0 { Ok(()) } else { Err("the only copy was given up".to_owned()) }
    }
}
