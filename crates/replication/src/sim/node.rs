//! A simulated node: the real node over an in-memory WAL and store, an externally set clock, and its own runtime with paused
//! time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use model::NodeId;
use model::seam::Clock;
use prometheus_client::registry::Registry;
use storage::kv::{Batch, Family, Faults, Kv as _, MemoryKv};
use storage::log::{Fault, FaultyFiles, LogFiles, Wal};
use storage::{Store, StoreConfig};
use tokio::runtime::Runtime;

use super::entropy::Rng;
use super::lease::{self, AcknowledgedCounts};
use super::net::Net;
use crate::context::Setup;
use crate::data_dir::{DataDir, MembershipState};
use crate::maintenance::Flushes;
use crate::metrics::Metrics;
use crate::node::NodeParts;
use crate::node::peer_service::{Fragments, PeerHandler};
use crate::raft::apply::ApplyPool;
use crate::raft::group::GroupContext;
use crate::timeouts::Timeouts;
use crate::{ReplicationConfig, membership};

/// A disk size that no run fills.
pub(crate) const LARGE_DISK: u64 = 1 << 40;

/// The clocks of a node, set by the simulation.
#[derive(Debug, Default)]
pub(crate) struct SimClock {
    monotonic_ms: AtomicU64,
    wall_ms: AtomicI64,
}

impl Clock for SimClock {
    fn now_ms(&self) -> i64 {
        self.wall_ms.load(Ordering::Relaxed)
    }

    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.monotonic_ms.load(Ordering::Relaxed))
    }
}

/// How a node's clocks go wrong.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockDrift {
    /// Per cent of real time that its monotonic clock makes.
    pub(crate) monotonic: u64,
    /// The same of its wall clock; 0 = it is frozen.
    pub(crate) wall: i64,
}

impl Default for ClockDrift {
    fn default() -> Self {
        Self { monotonic: 100, wall: 100 }
    }
}

/// How a life of a node ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShutdownKind {
    /// SIGKILL: what was written to files stays, synced or not.
    Kill,
    /// Power is cut: of what was not synced nothing is sure.
    PowerCut,
}

/// What runs of a node.
pub(crate) struct Incarnation {
    runtime: Runtime,
    pub(crate) parts: Arc<NodeParts>,
    flushes: Flushes,
    /// When the disk is done with what waits.
    disk_due: Option<u64>,
    upkeep_due: u64,
}

/// What a node's disk held once.
pub(crate) struct Backup {
    folder: BTreeMap<PathBuf, Vec<u8>>,
    files: FaultyFiles,
    kv: Arc<MemoryKv>,
}

/// All files below `dir`.
fn read_files(dir: &Path, into: &mut BTreeMap<PathBuf, Vec<u8>>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            read_files(&path, into)?;
        } else {
            into.insert(path.clone(), std::fs::read(path)?);
        }
    }
    Ok(())
}

/// A node, running or not.
pub(crate) struct SimNode {
    pub(crate) at: usize,
    config: ReplicationConfig,
    files: FaultyFiles,
    kv: Arc<MemoryKv>,
    pub(crate) clock: Arc<SimClock>,
    pub(crate) pace: ClockDrift,
    /// Hundredths of a millisecond of its monotonic clock that are owed.
    owed: u64,
    /// Milliseconds that a sync takes at least and at most.
    pub(crate) disk: (u64, u64),
    pub(crate) frozen: bool,
    /// Whether its database has no space.
    full: bool,
    /// Monotonic time that passed while it was frozen, ms.
    missed: u64,
    pub(crate) life: Option<Incarnation>,
    pub(crate) lives: u64,
    /// How often it took its disk for an older one, in lives that have ended.
    renewals: u64,
    /// Where it notes what it counted, if the nodes have that duty.
    pub(crate) counted: Option<AcknowledgedCounts>,
    /// Whether it takes whatever is on its disk for the latest: a defect that runs must find.
    pub(crate) trusts: bool,
    port: u16,
    rng: Rng,
}

/// Where node `at` listens in its life number `port`.
fn address(at: usize, port: u16) -> String {
    format!("n{at}:{port}")
}

impl SimNode {
    pub(crate) fn new(at: usize, config: ReplicationConfig, rng: Rng) -> Self {
        let clock = Arc::new(SimClock::default());
        clock.wall_ms.store(crate::node_test::START, Ordering::Relaxed);
        Self {
            at,
            config,
            files: FaultyFiles::new(),
            kv: Arc::new(MemoryKv::new()),
            clock,
            pace: ClockDrift::default(),
            owed: 0,
            disk: (0, 5),
            frozen: false,
            full: false,
            missed: 0,
            life: None,
            lives: 0,
            renewals: 0,
            counted: None,
            trusts: false,
            port: 1,
            rng,
        }
    }

    /// Starts it; after a crash what its disk holds is read back. Gives why it cannot.
    pub(crate) fn start(&mut self, net: &Arc<Net>, now: u64, elsewhere: bool) -> Result<(), String> {
        assert!(self.life.is_none(), "it runs");
        if elsewhere {
            self.port += 1;
        }
        let address = address(self.at, self.port);
        net.arrive(self.at, &address);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let entered = runtime.enter();
        let parts = self.assemble(net, &runtime, address).map_err(|error| error.to_string())?;
        parts.membership.trusts.store(self.trusts, Ordering::Relaxed);
        membership::start(&parts.membership);
        if let Some(counted) = &self.counted {
            runtime.spawn(lease::count(Arc::downgrade(&parts.duties), Arc::clone(counted)));
        }
        drop(entered);
        self.lives += 1;
        self.frozen = false;
        let upkeep_due = now + self.rng.between(200, 1200);
        self.life =
            Some(Incarnation { runtime, parts, flushes: Flushes::default(), disk_due: None, upkeep_due });
        Ok(())
    }

    fn assemble(
        &mut self,
        net: &Arc<Net>,
        runtime: &Runtime,
        address: String,
    ) -> Result<Arc<NodeParts>, crate::ReplicationError> {
        let config = self.config.clone();
        let folder = DataDir::open(&config.data_dir, config.cluster_name.as_deref())?;
        let mut registry = Registry::default();
        let kv = Arc::clone(&self.kv);
        let clock: Arc<dyn Clock> = self.clock.clone();
        let files = Arc::new(self.files.clone());
        let log = Wal::open_stepped(files, config.log.clone(), Arc::clone(&clock), &mut registry)?;
        let stored = StoreConfig { log: Some(Arc::clone(&log)), ..StoreConfig::default() };
        let store = Store::with_kv(kv, stored, &mut registry)?;
        let known = folder.identity();
        let cluster_id = match known.standing {
            MembershipState::Member { cluster_id, .. } => cluster_id,
            MembershipState::Empty | MembershipState::Forming(_) => 0,
        };
        let (node, cluster_name) = (known.node, known.cluster_name);
        let me: rpc::LocalIdentity =
            Arc::new(ArcSwap::from_pointee(rpc::Identity { cluster_name, cluster_id, node }));
        let handle = runtime.handle().clone();
        let raft = GroupContext {
            log,
            pool: ApplyPool::inline(),
            peers: net.calls(self.at, Arc::clone(&me)),
            full_disks: Arc::default(),
            control: handle.clone(),
            data: handle.clone(),
            metrics: Arc::new(Metrics::new(&mut registry)),
            times: Timeouts::of(config.round_trip),
        };
        let identity = Arc::clone(&me);
        let parts = NodeParts::new(Setup { config, folder, store, clock, raft, identity, address })?;
        let service = Arc::new(PeerHandler::new(&parts, Arc::new(Fragments::default())));
        net.listen(self.at, service, handle, me);
        Ok(parts)
    }

    /// Ends its life.
    pub(crate) fn end(&mut self, net: &Net, how: ShutdownKind) {
        let Some(life) = self.life.take() else { return };
        net.leave(self.at, how == ShutdownKind::PowerCut);
        let Incarnation { runtime, parts, .. } = life;
        self.renewals += parts.membership.renewals.load(Ordering::Relaxed);
        parts.context.log.abandon();
        self.files = match how {
            ShutdownKind::Kill => self.files.killed(),
            ShutdownKind::PowerCut => {
                let seed = self.rng.next();
                let share = self.rng.below(4);
                self.files.power_cut(seed, |random| random % 4 < share)
            }
        };
        // What the database did not flush is in memory only, whoever ends.
        self.kv.cut_power();
        let gone = Arc::downgrade(&parts.context);
        drop(parts);
        drop(runtime);
        assert!(gone.upgrade().is_none(), "something holds on to a node that ended");
        self.missed = 0;
        self.frozen = false;
    }

    /// How often it took its disk for an older one.
    pub(crate) fn renewals(&self) -> u64 {
        self.renewals + self.parts().map_or(0, |parts| parts.membership.renewals.load(Ordering::Relaxed))
    }

    /// A copy of its disk; it does not run.
    pub(crate) fn back_up(&self) -> Backup {
        assert!(self.life.is_none(), "it runs");
        let mut folder = BTreeMap::new();
        read_files(&self.config.data_dir, &mut folder).expect("the folder of a node can be read");
        let kv = Arc::new(MemoryKv::new());
        let mut batch = Batch::default();
        for family in Family::ALL {
            for key in self.kv.keys(family) {
                let value = self.kv.get(family, &key).expect("a store in memory can be read");
                batch.put(family, key, value.expect("a key that is there"));
            }
        }
        kv.write(batch).and_then(|()| kv.flush()).expect("a store in memory takes a copy");
        Backup { folder, files: self.files.killed_copy(), kv }
    }

    /// Puts a copy of its disk back, as one copies files; it does not run.
    pub(crate) fn put_back(&mut self, backup: Backup) {
        assert!(self.life.is_none(), "it runs");
        std::fs::remove_dir_all(&self.config.data_dir).expect("the folder of a node goes");
        for (path, bytes) in backup.folder {
            std::fs::create_dir_all(path.parent().expect("a file is in a folder")).expect("a folder");
            std::fs::write(path, bytes).expect("a file is put back");
        }
        self.files = backup.files;
        self.kv = backup.kv;
        self.fill(self.full);
    }

    /// From its next start on it passes for one of the version before, or for one of this.
    pub(crate) fn set_older(&mut self, is_older: bool) {
        self.config.is_older = is_older;
    }

    /// Sets the disk size that it reports to placement.
    pub(crate) fn set_disk_size(&self, bytes: u64) {
        self.config.simulated_disk.store(bytes, Ordering::Relaxed);
    }

    /// Gives it an empty disk; it does not run.
    pub(crate) fn wipe(&mut self) {
        self.put_back(Backup {
            folder: BTreeMap::new(),
            files: FaultyFiles::new(),
            kv: Arc::new(MemoryKv::new()),
        });
    }

    /// Whether pages are stored in its database.
    pub(crate) fn has_pages(&self) -> bool {
        !self.kv.keys(Family::Pages).is_empty()
    }

    /// Its database loses a page, as if it had never been written.
    pub(crate) fn lose_page(&self) {
        let mut batch = Batch::default();
        batch.delete(Family::Pages, self.kv.keys(Family::Pages).swap_remove(0));
        self.kv.write(batch).and_then(|()| self.kv.flush()).expect("a store in memory loses a page");
    }

    /// A bit flips in each record of `family`, of all of them but the shard's mark.
    pub(crate) fn flip_records(&self, family: Family) {
        for key in self.kv.keys(family).into_iter().filter(|key| key.len() > 5) {
            self.kv.damage(family, &key, |value| {
                let middle = value.len() / 2;
                value[middle] ^= 1;
            });
        }
    }

    /// A bit flips in the newest entry of its log that is as long as those of writes; it does not run.
    pub(crate) fn flip_entry(&self) {
        assert!(self.life.is_none(), "it runs");
        let files: &dyn LogFiles = &self.files;
        let mut names = files.list().expect("a folder in memory can be listed");
        names.sort_unstable();
        for name in names.iter().rev() {
            let file = files.open(name).expect("a file that is there");
            let mut bytes = vec![0; usize::try_from(file.len().expect("its length")).expect("a small file")];
            file.read_at(0, &mut bytes).expect("a file in memory can be read");
            let records = (0..bytes.len().saturating_sub(72)).rev().step_by(1);
            let is_long = |at: &usize| {
                bytes[*at..].starts_with(b"iREC")
                    && u32::from_le_bytes([8, 9, 10, 11].map(|b| bytes[at + b])) > 100
            };
            if let Some(at) = records.into_iter().find(is_long) {
                file.write_at(at as u64 + 90, &[bytes[at + 90] ^ 0x10])
                    .expect("a file in memory takes a byte");
                return file.sync().expect("a file in memory is synced");
            }
        }
        panic!("no entry is long enough: {names:?}");
    }

    /// The next sync of its log fails.
    pub(crate) fn fail_sync(&self) {
        self.files.plan(Fault::Sync(0));
    }

    /// Its disk is as fast as ever, and fails no more than it has.
    pub(crate) fn heal_disk(&mut self) {
        self.disk = (0, 5);
        self.files.heal();
    }

    /// Sets whether its database has no space.
    pub(crate) fn fill(&mut self, full: bool) {
        self.full = full;
        self.kv.set_faults(Faults { full, half: self.halves(), ..Faults::default() });
    }

    /// Whether its database has no space.
    pub(crate) fn is_full(&self) -> bool {
        self.full
    }

    /// How many batches found no space so far.
    pub(crate) fn refused(&self) -> u64 {
        self.kv.refused()
    }

    #[cfg(feature = "seeded_bugs")]
    fn halves(&self) -> bool {
        self.config.log.seeded_bug == Some(storage::log::SeededBug::HalfWrittenBatch)
    }

    #[cfg(not(feature = "seeded_bugs"))]
    #[allow(clippy::unused_self, reason = "the twin with the feature has the same shape")]
    fn halves(&self) -> bool {
        false
    }

    pub(crate) fn jump_wall(&self, ms: i64) {
        self.clock.wall_ms.fetch_add(ms, Ordering::Relaxed);
    }

    pub(crate) fn parts(&self) -> Option<&Arc<NodeParts>> {
        self.life.as_ref().map(|life| &life.parts)
    }

    /// Evaluated in the node's runtime: outside it, the age of the last contact with a leader would be measured in real time.
    pub(crate) fn progress(&self) -> Option<crate::Progress> {
        let Incarnation { runtime, parts, .. } = self.life.as_ref()?;
        let _entered = runtime.enter();
        Some(parts.local.progress())
    }

    /// Its id, while it runs.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.parts().map(|parts| parts.context.node)
    }

    /// Whether its log has failed for good.
    pub(crate) fn has_failed(&self) -> bool {
        self.parts().is_some_and(|parts| parts.context.log.failure().is_some())
    }

    /// Runs `work` on it.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        if let Some(life) = &self.life {
            life.runtime.spawn(work);
        }
    }

    /// Lets it run for `tick` ms of real time, which ends at `now`.
    pub(crate) fn run(&mut self, now: u64, tick: u64) {
        self.clock.wall_ms.fetch_add(tick as i64 * self.pace.wall / 100, Ordering::Relaxed);
        self.owed += tick * self.pace.monotonic;
        let mut passes = self.owed / 100;
        self.owed %= 100;
        self.clock.monotonic_ms.fetch_add(passes, Ordering::Relaxed);
        let Some(life) = &mut self.life else { return };
        if self.frozen {
            self.missed += passes;
            return;
        }
        if life.parts.context.log.waits() {
            let (least, most) = self.disk;
            let due = *life.disk_due.get_or_insert_with(|| now + self.rng.between(least, most));
            if due <= now {
                life.disk_due = None;
                life.parts.context.log.step();
            }
        }
        let woken = std::mem::take(&mut self.missed);
        passes += woken;
        let Incarnation { runtime, parts, flushes, upkeep_due, .. } = life;
        if now >= *upkeep_due {
            *upkeep_due = now + 1000;
            let _entered = runtime.enter();
            flushes.look(&parts.context, runtime.handle(), &|| false);
            if self.rng.chance(50) {
                for (_, handle) in parts.local.ready_shards() {
                    // What fails is tried again; a full disk makes it.
                    let _ = handle.shard.merge_step(1 << 20);
                }
            }
            if self.rng.chance(10) {
                let parts = Arc::clone(parts);
                runtime.spawn(async move { crate::maintenance::sweep(&parts.local).await });
            }
        }
        runtime.block_on(async {
            if woken > 0 {
                // As for a process that was stopped: all of the time is over at once.
                tokio::time::advance(Duration::from_millis(passes)).await;
            } else {
                tokio::time::sleep(Duration::from_millis(passes)).await;
            }
        });
    }
}

/// The configuration of node `at` of `nodes`, of which `expect` form the cluster.
pub(crate) fn config(dir: &Path, at: usize, expect: usize, shards: u32) -> ReplicationConfig {
    ReplicationConfig {
        node_name: format!("n{at}"),
        // One that has others to join never forms alone.
        join: (0..expect).filter(|_| expect > 1).map(|other| address(other, 1)).collect(),
        bootstrap_expect: expect,
        simulated_disk: Arc::new(AtomicU64::new(LARGE_DISK)),
        shards,
        hibernate_after: Duration::from_millis(1000),
        compare_every: Duration::from_secs(2),
        scrub_every: Duration::from_secs(4),
        repair_after: Duration::from_secs(3),
        balance_after: Duration::from_secs(1),
        flush_age: Duration::from_secs(3),
        flush_bytes: 16 << 10,
        log_bytes: 192 << 10,
        log: storage::log::LogConfig {
            segment_bytes: 64 << 10,
            cache_bytes: 16 << 10,
            ..storage::log::LogConfig::default()
        },
        ..crate::node_test::config(dir)
    }
}
