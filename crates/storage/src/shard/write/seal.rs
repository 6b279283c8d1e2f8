//! Turns closed tiles into pages. This is slow and invisible to queries and the log, so it runs outside the shard's lock: on
//! a dedicated thread, on the applying thread if there is none or it lags, during background work, and before a flush.

use parking_lot::RwLockWriteGuard;

use crate::head::source::{BuiltPage, ClosedTile, TileWork};
use crate::shard::{Shard, State};

/// Samples and slots of tiles that are looked at together.
const STEP: usize = 1 << 15;
/// Times that a flush tries to find no closed tile before it has the lock.
const TRIES: usize = 16;

impl Shard {
    /// Turns closed tiles into pages. From the first call on, apply leaves that to this thread and unparks it for them.
    pub fn seal_for_apply(&self) {
        self.sealer.get_or_init(std::thread::current);
        self.seal_closed(usize::MAX, true);
    }

    /// Turns closed tiles into pages, at least `enough` samples and slots of them if there are so many. Returns at once
    /// while somebody else does, unless told to `wait`.
    pub(in crate::shard) fn seal_closed(&self, enough: usize, wait: bool) {
        let work = if wait { Some(self.sealing.lock()) } else { self.sealing.try_lock() };
        let Some(mut work) = work else { return };
        let mut done = 0;
        while done < enough {
            let tiles = {
                let state = self.state.read();
                let mut tiles: Vec<(u32, ClosedTile)> = Vec::new();
                let mut size = 0;
                for (id, nth) in nth_of_each(state.head.closed.iter().copied()) {
                    let Some(tile) = state.head.sources[id].closed.get(nth) else { break };
                    size += tile.tile.samples() + tile.tile.slots();
                    tiles.push((id, tile.clone()));
                    if size >= STEP {
                        break;
                    }
                }
                done += size;
                tiles
            };
            if tiles.is_empty() {
                return;
            }
            let pages: Vec<Vec<BuiltPage>> = tiles.iter().map(|(_, tile)| tile.pages(&mut work)).collect();
            let mut state = self.state.write();
            for ((id, tile), pages) in tiles.iter().zip(pages) {
                // State that was taken over meanwhile has other tiles.
                if !state.head.seal(*id, &tile.tile, pages) {
                    break;
                }
            }
            drop(state);
            // The tiles are freed here, outside the lock.
            drop(tiles);
        }
    }

    /// The state, with no closed tile in it.
    pub(in crate::shard) fn sealed_state(&self) -> RwLockWriteGuard<'_, State> {
        for _ in 0..TRIES {
            self.seal_closed(usize::MAX, true);
            let state = self.state.write();
            if state.head.closed.is_empty() {
                return state;
            }
        }
        // Each entry closes some: what came since the last look is little.
        let mut state = self.state.write();
        let mut work = TileWork::default();
        while let Some(id) = state.head.closed.front().copied() {
            let Some(tile) = state.head.sources[id].closed.first().cloned() else { break };
            let pages = tile.pages(&mut work);
            if !state.head.seal(id, &tile.tile, pages) {
                break;
            }
        }
        state
    }
}

/// Each id with how often it came before.
fn nth_of_each(ids: impl Iterator<Item = u32>) -> impl Iterator<Item = (u32, usize)> {
    let mut seen: hashbrown::HashMap<u32, usize> = hashbrown::HashMap::new();
    ids.map(move |id| {
        let count = seen.entry(id).or_default();
        *count += 1;
        (id, *count - 1)
    })
}
