//! Runs the uploads of three replicas against two collectors in virtual time, with seeded delays,
//! failures, crashes and lagging reads. No skeleton may ever lack its object.

mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::seam::BoxFuture;
use model::{Failure, ShardId};
use parking_lot::Mutex;
use replication::ColdUsage;
use storage::FileId;
use storage::cold::{ColdError, ColdObject, ColdRead, PART_BYTES};

use self::services::{Faults, MemoryBucket, MetaGroup, MetaReplica};
use crate::catalog::{Catalog, State};
use crate::client::BucketClient;
use crate::collector::{Cluster, collect};
use crate::heirs::{self, Heirs, Permission};
use crate::metrics::{Metrics, Operation};
use crate::upload::{Uploader, WholeFile};
use crate::{format_id, marker};

const SEEDS: u64 = 12;
/// Longer than the time after which a node takes over the upload of another.
const CALM_TIME: Duration = Duration::from_mins(12);
const OWNER: u64 = 1;
const NODES: usize = 3;
const DAYS: usize = 2;
/// Far shorter than the delays, so that the delay itself protects nothing.
const DELETION_DELAY_MS: i64 = 1000;

/// A replica's file of one day.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct File {
    /// Stands for its contents. Rewrites alternate between few versions, so that hashes return.
    version: u128,
    object: Option<ColdObject>,
}

#[derive(Default)]
struct Node {
    files: Mutex<[File; DAYS]>,
    announced: Mutex<BTreeSet<u128>>,
    installs: Mutex<u64>,
}

struct World {
    faults: Arc<Faults>,
    bucket: Arc<MemoryBucket>,
    client: BucketClient,
    meta: Arc<MetaGroup>,
    nodes: [Node; NODES],
    /// Leaves out a safeguard, to show that the simulation notices.
    ignores_announcements: bool,
    losses: Mutex<BTreeSet<String>>,
}

fn file_id(day: usize, version: u128) -> FileId {
    let hash = 10 * day as u128 + version;
    FileId {
        hash,
        size: 2 * PART_BYTES,
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let faults = Faults::new(seed);
        let bucket = MemoryBucket::new(&faults);
        Self {
            client: BucketClient::new(Arc::clone(&bucket) as _, String::new(), Metrics::default()),
            faults,
            bucket,
            meta: Arc::default(),
            nodes: Default::default(),
            ignores_announcements: false,
            losses: Mutex::default(),
        }
    }

    fn catalog(&self) -> Catalog {
        let replica = MetaReplica::new(&self.meta, &self.faults);
        Catalog {
            owner: OWNER,
            store: Box::new(replica),
        }
    }

    fn needed_keys(&self) -> BTreeSet<String> {
        let files = self.nodes.iter().flat_map(|node| *node.files.lock());
        let objects = Vec::from_iter(files.filter_map(|file| file.object));
        objects.iter().flat_map(ColdObject::part_keys).collect()
    }

    /// Runs `work` again and again. It is sometimes abandoned halfway, as by a crash.
    async fn repeat<F: Future>(&self, work: impl Fn() -> F) {
        loop {
            tokio::time::timeout(self.faults.time_until_crash(), work())
                .await
                .ok();
            tokio::time::sleep(Duration::from_millis(1 + self.faults.below(3000) as u64)).await;
        }
    }

    async fn move_days(&self, node: usize) {
        let catalog = self.catalog();
        let announced = &self.nodes[node].announced;
        let uploader = Uploader {
            node: node as u64,
            catalog: &catalog,
            announced,
        };
        let move_one = async || {
            let day = self.faults.below(DAYS);
            let file = self.nodes[node].files.lock()[day];
            if file.object.is_none() {
                let whole = Whole {
                    world: self,
                    catalog: &catalog,
                    node,
                    day,
                    file,
                };
                uploader.move_to_bucket(&whole, self.now_ms()).await.ok();
            }
        };
        self.repeat(move_one).await;
    }

    async fn collect(&self) {
        let catalog = self.catalog();
        self.repeat(|| collect(self, &catalog, &self.client, DELETION_DELAY_MS))
            .await;
    }

    /// Rewrites days, brings them back, and replaces a replica's state by another's.
    async fn change_days(&self) {
        while self.faults.is_active() {
            tokio::time::sleep(Duration::from_millis(self.faults.below(8000) as u64)).await;
            let [node, other] = [(); 2].map(|()| &self.nodes[self.faults.below(NODES)]);
            let (day, version) = (self.faults.below(DAYS), self.faults.below(2) as u128);
            if self.faults.below(2) == 0 {
                let transferred = *other.files.lock();
                *node.files.lock() = transferred;
                *node.installs.lock() += 1;
                other.files.lock()[day].object = None;
            } else {
                node.files.lock()[day] = File {
                    version,
                    object: None,
                };
            }
        }
    }

    async fn watch_for_losses(&self) {
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let stored = self.bucket.keys();
            (self.losses.lock()).extend(self.needed_keys().difference(&stored).cloned());
        }
    }

    /// Runs half an hour of faults, and then lets the cluster settle.
    async fn run(&self) {
        let movers = join_all((0..NODES).map(|node| self.move_days(node)));
        let collectors = join_all([self.collect(), self.collect()]);
        let all = async {
            tokio::join!(
                movers,
                collectors,
                self.change_days(),
                self.watch_for_losses()
            )
        };
        tokio::time::timeout(services::FAULTY_TIME + CALM_TIME, all)
            .await
            .unwrap_err();
    }
}

impl Cluster for World {
    fn now_ms(&self) -> i64 {
        self.faults.now_ms()
    }

    fn query_all_nodes(&self) -> BoxFuture<'_, Result<Vec<ColdUsage>, Failure>> {
        let query = async |node: &Node| {
            self.faults
                .delay_or_fail()
                .await
                .map_err(Failure::internal)?;
            let mut hashes = node.announced.lock().clone();
            hashes.retain(|_| !self.ignores_announcements);
            let files = *node.files.lock();
            hashes.extend(files.iter().filter_map(|file| Some(file.object?.file.hash)));
            let installs = *node.installs.lock();
            Ok(ColdUsage {
                hashes,
                placement: 0,
                installs,
            })
        };
        Box::pin(async move {
            let responses = join_all(Vec::from_iter(self.nodes.iter().map(&query))).await;
            responses.into_iter().collect()
        })
    }

    fn publish_manifest(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async { self.faults.delay_or_fail().await.map_err(Failure::internal) })
    }
}

struct Whole<'a> {
    world: &'a World,
    catalog: &'a Catalog,
    node: usize,
    day: usize,
    file: File,
}

impl WholeFile for Whole<'_> {
    fn identity(&self) -> (ShardId, i64, FileId) {
        (
            ShardId(1),
            self.day as i64,
            file_id(self.day, self.file.version),
        )
    }

    fn prepare(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async {
            (marker::read_or_create_marker(self.catalog, &self.world.client).await).map(drop)
        })
    }

    fn upload(&self, object: ColdObject) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            for key in object.part_keys() {
                self.world
                    .client
                    .put(Operation::Put, &key, "".into())
                    .await?;
            }
            Ok(())
        })
    }

    fn replace_by_skeleton(&self, object: ColdObject) -> BoxFuture<'_, Result<bool, ColdError>> {
        Box::pin(async move {
            for key in object.part_keys() {
                self.world
                    .client
                    .read(ColdRead { key, range: None })
                    .await?;
            }
            // The skeleton is written.
            self.world
                .faults
                .delay_or_fail()
                .await
                .map_err(Failure::internal)?;
            let file = &mut self.world.nodes[self.node].files.lock()[self.day];
            let is_current = *file == self.file;
            file.object = file.object.or(is_current.then_some(object));
            Ok(is_current)
        })
    }
}

#[tokio::test(start_paused = true)]
async fn no_needed_object_is_deleted_and_all_others_are() {
    for seed in testkit::vary_seeds(0..SEEDS) {
        let world = World::new(seed);
        world.run().await;
        assert_eq!(*world.losses.lock(), BTreeSet::new(), "seed {seed}");
        let (deletions, failures) = (
            world.client.metrics.deleted_objects.get(),
            world.faults.failures(),
        );
        assert!(
            deletions > 5 && failures > 50,
            "seed {seed}: {deletions}, {failures}"
        );

        let files = Vec::from_iter(world.nodes.iter().flat_map(|node| *node.files.lock()));
        assert!(
            files.iter().all(|file| file.object.is_some()),
            "seed {seed}"
        );
        let objects = Vec::from_iter(
            world
                .catalog()
                .list()
                .unwrap()
                .into_iter()
                .map(|it| it.object),
        );
        let listed = BTreeSet::from_iter(objects.iter().flat_map(ColdObject::part_keys));
        assert_eq!(listed, world.needed_keys(), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_simulation_notices_a_missing_safeguard() {
    for seed in testkit::vary_seeds(0..4 * SEEDS) {
        let mut world = World::new(seed);
        world.ignores_announcements = true;
        world.run().await;
        if !world.losses.lock().is_empty() {
            return;
        }
    }
    panic!("no object was lost");
}

/// Enters an unneeded object of the cluster `owner`, without faults.
async fn world_with_unneeded_object(owner: u64) -> (World, Catalog, ColdObject) {
    let world = World::new(0);
    tokio::time::sleep(services::FAULTY_TIME).await;
    let (catalog, file) = (world.catalog(), file_id(0, 0));
    let object = ColdObject {
        owner,
        shard: ShardId(1),
        day: 0,
        file,
        nonce: 7,
    };
    for id in [OWNER, owner] {
        marker::create_marker(id, &world.client).await.unwrap();
    }
    world
        .client
        .put(Operation::Put, &object.part_key(0), "".into())
        .await
        .unwrap();
    catalog.add_objects(&[object]).await.unwrap();
    (world, catalog, object)
}

/// Runs enough rounds for a deletion. Returns the problem of the last one, unless the object is deleted.
async fn reason_for_keeping(
    world: &World,
    catalog: &Catalog,
    object: ColdObject,
) -> Option<String> {
    let mut problem = None;
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_secs(5)).await;
        problem = collect(world, catalog, &world.client, DELETION_DELAY_MS)
            .await
            .err();
    }
    let is_kept = world.bucket.keys().contains(&object.part_key(0));
    let states = BTreeMap::from_iter(
        catalog
            .list()
            .unwrap()
            .into_iter()
            .map(|it| (it.object.day, it.state)),
    );
    assert_eq!(
        states.get(&0).is_some_and(|it| *it != State::Deleting),
        is_kept
    );
    is_kept.then(|| problem.unwrap().message)
}

#[tokio::test(start_paused = true)]
async fn an_adopted_object_is_deleted_only_with_permission_and_while_its_owner_stays_silent() {
    const FORMER: u64 = 9;
    let (world, catalog, object) = world_with_unneeded_object(FORMER).await;
    let reason = async || reason_for_keeping(&world, &catalog, object).await;
    let allow = async |heir, token: &str| {
        let (cluster, token) = (format_id(heir), Some(token.to_owned()));
        let deleting = Some(Permission { cluster, token });
        let heirs = Heirs {
            deleting,
            ..Heirs::default()
        };
        heirs.write(FORMER, &world.client).await.unwrap();
    };
    heirs::adopt(FORMER, OWNER, &world.client).await.unwrap();
    assert!(reason().await.unwrap().contains("allow-deletion"));
    allow(OWNER + 1, "").await;
    assert!(reason().await.unwrap().contains("allow-deletion"));
    allow(OWNER, "an earlier token").await;
    assert!(reason().await.unwrap().contains("has run again"));
    allow(OWNER, "").await;
    assert_eq!(reason().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_cluster_whose_objects_were_adopted_deletes_nothing_even_without_the_conflict() {
    let (world, catalog, object) = world_with_unneeded_object(OWNER).await;
    heirs::adopt(OWNER, 5, &world.client).await.unwrap();
    let conflict = ColdObject::key_prefix(OWNER) + "conflict";
    world.client.delete(&conflict).await.unwrap();
    let reason = reason_for_keeping(&world, &catalog, object).await;
    assert!(reason.unwrap().contains("was recovered from"));
}
