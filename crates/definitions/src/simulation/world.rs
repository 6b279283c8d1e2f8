//! Regions with stores in memory, on a network that can fail, in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use model::Failure;
use model::seam::{BoxFuture, Clock};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use testkit::Random;
use tokio::time::{Instant, sleep};

use crate::records::{decode, encode};
use crate::{
    Cluster, Config, Edit, Key, LocalChange, Peers, Plan, Regions, Request, Routes, Sharing, Store,
    Transaction, unavailable,
};

pub(super) const TENANT: &str = "team";
pub(super) const FRONTEND: &str = "frontend";
const LATENCY: Duration = Duration::from_millis(125);
const LOCAL_PREFIX: &str = "local/";

pub(super) type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// A change of the content in force: the key, and the contents before and after.
pub(super) type Transition = (Key, Option<Vec<u8>>, Option<Vec<u8>>);

pub(super) struct MemoryStore {
    pub(super) records: Mutex<Records>,
    /// Stands for the limits: it rejects longer contents.
    pub(super) max_bytes: Mutex<usize>,
    pub(super) routes: Mutex<Routes>,
    pub(super) transitions: Mutex<Vec<Transition>>,
    /// While set, some commits fail, and the responses to some are lost.
    pub(super) faults: Mutex<Option<Random>>,
}

fn local_key(key: &Key) -> Vec<u8> {
    [LOCAL_PREFIX.as_bytes(), &encode(key)].concat()
}

impl MemoryStore {
    pub(super) fn store_local(&self, key: &Key, content: Option<&str>) {
        let mut records = self.records.lock();
        match content {
            Some(content) => records.insert(local_key(key), content.into()),
            None => records.remove(&local_key(key)),
        };
    }

    pub(super) fn in_force(&self, key: &Key) -> Option<String> {
        (self.read_local(key).unwrap()).map(|it| String::from_utf8(it).unwrap())
    }
}

impl Store for MemoryStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        Ok(self.records.lock().get(key).cloned())
    }

    fn list(&self, prefix: &[u8]) -> Result<Vec<Vec<u8>>, Failure> {
        let records = self.records.lock();
        let found = records.iter().filter(|(key, _)| key.starts_with(prefix));
        Ok(found.map(|(_, value)| value.clone()).collect())
    }

    fn catch_up<'a>(&'a self, _: &'a [u8]) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async { Ok(()) })
    }

    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<bool, Failure>> {
        Box::pin(async move {
            sleep(Duration::from_millis(10)).await;
            let fault = self.faults.lock().as_mut().map(|it| it.below(12));
            if fault == Some(0) {
                return Err(unavailable("no quorum"));
            }
            let mut records = self.records.lock();
            if (transaction.conditions.iter()).any(|(key, it)| records.get(key) != it.as_ref()) {
                return Ok(false);
            }
            for (key, after) in transaction.writes {
                let before = match after.clone() {
                    Some(value) => records.insert(key.clone(), value),
                    None => records.remove(&key),
                };
                if let Some(key) = key.strip_prefix(LOCAL_PREFIX.as_bytes()) {
                    self.transitions.lock().push((decode(key)?, before, after));
                }
            }
            Ok(fault != Some(1))
        })
    }

    fn read_local(&self, key: &Key) -> Result<Option<Vec<u8>>, Failure> {
        self.get(&local_key(key))
    }

    fn plan_local(&self, changes: &[LocalChange]) -> Result<Plan, Failure> {
        let mut plan = Plan::default();
        for (key, content) in changes {
            let is_too_long = content.as_ref().map_or(0, Vec::len) > *self.max_bytes.lock();
            (plan.rejections).push(is_too_long.then(|| "over the limit".to_owned()));
            (plan.transaction.conditions).push((local_key(key), self.read_local(key)?));
            if !is_too_long {
                (plan.transaction.writes).push((local_key(key), content.clone()));
            }
        }
        Ok(plan)
    }

    fn receiver_networks(&self, _: &str) -> BTreeSet<String> {
        BTreeSet::new()
    }

    fn routes(&self, _: &str) -> Result<Routes, Failure> {
        Ok(*self.routes.lock())
    }
}

struct VirtualClock(Instant);

impl Clock for VirtualClock {
    fn now_ms(&self) -> i64 {
        1_700_000_000_000 + self.0.elapsed().as_millis() as i64
    }

    fn monotonic_time(&self) -> Duration {
        self.0.elapsed()
    }
}

pub(super) struct Process {
    pub(super) store: Arc<MemoryStore>,
    pub(super) config: Arc<Mutex<Config>>,
    pub(super) default_tenant: Option<String>,
    /// Empty while it is down.
    nodes: Vec<Arc<Sharing>>,
}

pub(super) struct World {
    pub(super) processes: Mutex<BTreeMap<&'static str, Process>>,
    /// The processes whose requests to and from all others get no response.
    pub(super) isolated: Mutex<BTreeSet<&'static str>>,
    /// The receiver and the bytes of everything that was sent.
    pub(super) traffic: Mutex<Vec<(String, Vec<u8>)>>,
    clock: Arc<VirtualClock>,
}

struct Network(Weak<World>, &'static str);

impl Peers for Network {
    fn names(&self) -> Vec<String> {
        let Some(world) = self.0.upgrade() else {
            return Vec::new();
        };
        let others = world.regions().into_iter().filter(|it| *it != self.1);
        others.map(str::to_owned).collect()
    }

    fn send<'a>(
        &'a self,
        to: &'a str,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let world = self.0.upgrade().ok_or_else(|| unavailable("the end"))?;
            let transmit = async |to: &str, bytes: Vec<u8>| {
                sleep(LATENCY).await;
                let isolated = world.isolated.lock().clone();
                if isolated.contains(to) || isolated.contains(self.1) {
                    sleep(Duration::from_secs(30)).await;
                    return Err(unavailable("timeout"));
                }
                world.traffic.lock().push((to.to_owned(), bytes.clone()));
                Ok(bytes)
            };
            let request = decode(&transmit(to, encode(request)).await?)?;
            let node = world
                .nodes(to)
                .pop()
                .ok_or_else(|| unavailable("refused"))?;
            transmit(self.1, node.serve(request).await?).await
        })
    }
}

impl World {
    /// Starts a frontend, and regions that may all be the home if `homes` names them.
    pub(super) fn start(regions: &[&'static str], homes: &[&str]) -> Arc<Self> {
        let world = Arc::new(Self {
            processes: Mutex::default(),
            isolated: Mutex::default(),
            traffic: Mutex::default(),
            clock: Arc::new(VirtualClock(Instant::now())),
        });
        for name in regions.iter().chain(&[FRONTEND]) {
            world.add(name, homes);
        }
        world
    }

    pub(super) fn add(self: &Arc<Self>, name: &'static str, homes: &[&str]) {
        let process = Process {
            store: Arc::new(MemoryStore {
                records: Mutex::default(),
                max_bytes: Mutex::new(usize::MAX),
                routes: Mutex::new(Routes::Operator),
                transitions: Mutex::default(),
                faults: Mutex::default(),
            }),
            config: Arc::new(Mutex::new(Config {
                homes: homes.iter().map(|it| it.to_string()).collect(),
                accept_forwarded_edits: true,
                alertmanager_configs: false,
            })),
            default_tenant: Some("anonymous".to_owned()),
            nodes: Vec::new(),
        };
        self.processes.lock().insert(name, process);
        self.restart(name);
    }

    pub(super) fn regions(&self) -> Vec<&'static str> {
        let processes = self.processes.lock();
        processes
            .keys()
            .copied()
            .filter(|it| *it != FRONTEND)
            .collect()
    }

    pub(super) fn with<T>(&self, name: &str, change: impl FnOnce(&mut Process) -> T) -> T {
        change(self.processes.lock().get_mut(name).unwrap())
    }

    pub(super) fn store(&self, name: &str) -> Arc<MemoryStore> {
        self.with(name, |it| Arc::clone(&it.store))
    }

    pub(super) fn nodes(&self, name: &str) -> Vec<Arc<Sharing>> {
        let processes = self.processes.lock();
        processes
            .get(name)
            .map_or(Vec::new(), |it| it.nodes.clone())
    }

    pub(super) fn node(&self, name: &str) -> Arc<Sharing> {
        self.nodes(name).swap_remove(0)
    }

    pub(super) fn stop(&self, name: &str) {
        self.with(name, |it| it.nodes.clear());
    }

    /// Starts two nodes, which both sync, as they do around an election.
    pub(super) fn restart(self: &Arc<Self>, name: &'static str) {
        self.with(name, |process| {
            let start_node = |_| {
                let cluster = (name != FRONTEND).then(|| Cluster {
                    name: Some(name.to_owned()),
                    default_tenant: process.default_tenant.clone(),
                    store: Arc::clone(&process.store) as _,
                });
                let config = Arc::clone(&process.config);
                let node = Sharing::new(
                    cluster,
                    Arc::new(Network(Arc::downgrade(self), name)),
                    Arc::new(move || config.lock().clone()),
                    Arc::clone(&self.clock) as _,
                    &mut Registry::default(),
                );
                tokio::spawn(Sharing::run(Arc::downgrade(&node), || true));
                node
            };
            process.nodes = (0..2).map(start_node).collect();
        });
    }

    pub(super) fn backup(&self, name: &str) -> Records {
        self.store(name).records.lock().clone()
    }

    /// Starts the region with other data. What its former nodes still do goes to the former store.
    pub(super) fn restore(self: &Arc<Self>, name: &'static str, records: Records) {
        self.with(name, |process| {
            let former = Arc::clone(&process.store);
            process.store = Arc::new(MemoryStore {
                records: Mutex::new(records),
                max_bytes: Mutex::new(*former.max_bytes.lock()),
                routes: Mutex::new(*former.routes.lock()),
                transitions: Mutex::default(),
                faults: Mutex::default(),
            });
        });
        self.restart(name);
    }

    pub(super) async fn edit(
        &self,
        at: &str,
        key: &Key,
        content: Option<&str>,
        regions: &str,
    ) -> Result<Vec<String>, Failure> {
        let content = content.map(Vec::from);
        let edit = Edit::new(key.clone(), content, Regions::parse(regions), "user");
        let node = self.nodes(at).into_iter().next();
        let warnings = node
            .ok_or_else(|| unavailable("refused"))?
            .edit(edit)
            .await?;
        Ok(warnings.unwrap_or_default())
    }
}
