//! Starts, stops and advances the nodes.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::ReadyState;
use clap::Parser as _;
use config::ConfigSources;
use config::flags::ServeFlags;
use model::seam::{Clock, SampleSink};
use replication::node::in_memory::Network;
use testkit::simulation::set_log_context;
use tokio::task::JoinHandle;

use super::pager::Receivers;
use super::process::Process;
use super::{START, note, web};
use crate::role::flag_options::{api_settings, replication_config};
use crate::role::node::RunningNode;
use crate::role::node::wiring::PreparedNode;
use crate::role::roles::Roles;
use crate::role::start;

static NOW: AtomicI64 = AtomicI64::new(START);

/// Returns the true time.
pub(super) fn now() -> i64 {
    NOW.load(Relaxed)
}

/// The clocks of a machine, in ms.
#[derive(Default)]
pub(super) struct MachineClock {
    pub(super) error: AtomicI64,
    uptime: AtomicI64,
}

impl Clock for MachineClock {
    fn now_ms(&self) -> i64 {
        now() + self.error.load(Relaxed)
    }

    fn monotonic_time(&self) -> Duration {
        Duration::from_millis(self.uptime.load(Relaxed).unsigned_abs())
    }
}

/// One run of a node.
pub(super) struct Node {
    pub(super) process: Process,
    pub(super) running: Arc<RunningNode>,
    /// Where the API writes the samples of senders.
    pub(super) sink: Arc<dyn SampleSink>,
    pub(super) started_at: i64,
    is_ready: Arc<OnceLock<()>>,
    startup: JoinHandle<()>,
    shutdown: Option<JoinHandle<()>>,
}

pub(super) struct Machine {
    /// The name of the node, which is also its address and its data directory.
    pub(super) name: String,
    flags: Vec<String>,
    pub(super) clock: Arc<MachineClock>,
    pub(super) node: Option<Node>,
    pub(super) is_suspended: bool,
}

impl Machine {
    fn parse_flags(&self) -> ServeFlags {
        // Addresses in memory have no port, which the parser would require.
        const JOIN: &str = "--cluster.join=";
        let all = self.flags.iter().map(String::as_str);
        let others = all.clone().filter(|it| !it.starts_with(JOIN));
        let mut flags = ServeFlags::parse_from(["isobar"].into_iter().chain(others));
        let join = all.filter_map(|it| it.strip_prefix(JOIN));
        flags.cluster.join = (join.flat_map(|it| it.split(',')).map(str::to_owned)).collect();
        flags
    }

    /// Returns the node if it serves requests.
    pub(super) fn ready_node(&self) -> Option<&Node> {
        let is_ready = |node: &&Node| {
            node.is_ready.get().is_some()
                && node.shutdown.is_none()
                && node.running.replication.unready_reason().is_none()
        };
        (self.node.as_ref().filter(is_ready)).filter(|_| !self.is_suspended)
    }
}

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) machines: Vec<Machine>,
    pub(super) network: Arc<Network>,
    /// The models that get all alerts. Without them, nodes use and serve HTTP in memory.
    receivers: Option<Arc<Receivers>>,
}

impl Cluster {
    /// Describes one cluster with a machine for each list of roles.
    pub(super) fn new(roles: &[&'static str], receivers: Arc<Receivers>) -> Self {
        let mut cluster = Self {
            receivers: Some(receivers),
            ..Self::default()
        };
        let storage = (0..roles.len()).filter(|index| roles[*index].contains("store"));
        let storage = Vec::from_iter(storage.map(|index| format!("n{index}")));
        for (index, roles) in roles.iter().enumerate() {
            let name = format!("n{index}");
            let mut flags = vec![
                "--config.file=prometheus.yml".to_owned(),
                "--web.external-url=http://isobar.example".to_owned(),
                "--cluster.shards=2".to_owned(),
                format!("--role={roles}"),
            ];
            if storage != [name.as_str()] {
                flags.push(format!("--cluster.bootstrap-expect={}", storage.len()));
                flags.push(format!("--cluster.join={}", storage.join(",")));
            }
            cluster.add_machine(name, flags);
        }
        cluster
    }

    /// Adds a machine whose node is not started yet.
    pub(super) fn add_machine(&mut self, name: String, mut flags: Vec<String>) {
        flags.push(format!("--storage.tsdb.path={name}"));
        flags.push(format!("--node.name={name}"));
        self.machines.push(Machine {
            name,
            flags,
            clock: Arc::default(),
            node: None,
            is_suspended: false,
        });
    }

    /// Returns the indexes of the machines whose `--role` has `role`.
    pub(super) fn with_role(&self, role: &str) -> Vec<usize> {
        let has_role = |flag: &String| {
            flag.strip_prefix("--role=")
                .is_some_and(|it| it.contains(role))
        };
        let indexes = 0..self.machines.len();
        Vec::from_iter(indexes.filter(|index| self.machines[*index].flags.iter().any(has_role)))
    }

    pub(super) fn start(&mut self, index: usize) {
        let name = self.machines[index].name.clone();
        note(now(), format!("{name} starts"));
        set_log_context(now() - START, index);
        web::set_caller(&name);
        let mut flags = self.machines[index].parse_flags();
        let roles = Roles::from_flags(&flags).unwrap();
        let web = crate::role::web::load_initial_web_config(None).unwrap();
        let loaded = start::load_config(&flags, &web, ConfigSources::default()).unwrap();
        let settings = api_settings(&flags, "", &loaded).unwrap();
        flags.tenancy = settings.tenancy_enabled;
        let mut config =
            replication_config(&flags, roles, &loaded, &settings.default_tenant).unwrap();
        (config.log.segment_bytes, config.log.cache_bytes) = (1 << 20, 1 << 20);
        config.memory_limits = None;
        // The objects of an earlier run may still hold the lock, which a real process would not.
        let lock = config.data_dir.join("LOCK");
        if lock.try_exists().unwrap() {
            std::fs::remove_file(lock).unwrap();
        }

        let prepared = PreparedNode {
            enabled: config::features::parse_feature_flags(&flags.features).0,
            flags,
            roles,
            settings,
            loaded,
            web,
            initial_fingerprint: None,
            statefulset: None,
            notification_transport: self.receivers.clone().map(|it| it as _),
            local_clock: Arc::clone(&self.machines[index].clock) as _,
            start_ms: now(),
        };
        let (process, clock) = (Process::new(), Arc::clone(&self.machines[index].clock));
        let (running, sink) = process.runtime.block_on(async {
            let replication = self.network.start_node(config, clock).unwrap();
            Network::set_disk_full(&replication, false);
            let built = Box::pin(prepared.build(replication, Default::default()));
            let (running, parts, _) = built.await.unwrap();
            let state = running.start_api(parts);
            let sink = Arc::clone(&state.sink);
            if self.receivers.is_none() {
                web::listen(&name, state);
            }
            (running, sink)
        });
        if let Some(receivers) = self.receivers.clone() {
            let notifier = running.rules.external_alertmanagers();
            notifier.set_alert_hold_back_predicate(Arc::new(move |alert| {
                receivers.post_to_external_alertmanager(alert);
                true
            }));
        }

        let is_ready = Arc::<OnceLock<()>>::default();
        let (node, ready) = (Arc::clone(&running), Arc::clone(&is_ready));
        let startup = process.runtime.spawn(async move {
            // Retention is not simulated, so nothing would signal that its horizon is known.
            let (_, horizon_known) = tokio::sync::oneshot::channel();
            node.become_ready(horizon_known).await.unwrap();
            note(now(), format!("{name} is ready"));
            ready.get_or_init(|| ());
            match Box::pin(node.run_background_tasks()).await {}
        });
        self.machines[index].node = Some(Node {
            process,
            running,
            sink,
            started_at: now(),
            is_ready,
            startup,
            shutdown: None,
        });
    }

    /// Begins a clean shutdown.
    pub(super) fn stop(&mut self, index: usize) {
        note(now(), format!("{} stops", self.machines[index].name));
        let node = self.machines[index].node.as_mut().unwrap();
        node.startup.abort();
        let running = Arc::clone(&node.running);
        node.shutdown = Some(node.process.runtime.spawn(async move {
            running.readiness.set_lifecycle_state(ReadyState::Stopping);
            running.rules.stop_built_in_alerts();
            Box::pin(running.stop_work(tokio::time::Instant::now())).await;
            Network::hand_over(&running.replication).await;
        }));
    }

    pub(super) fn kill(&mut self, index: usize) {
        note(now(), format!("{} is down", self.machines[index].name));
        web::close(&self.machines[index].name);
        let node = self.machines[index].node.take().unwrap();
        self.network.kill(&node.running.replication);
        node.process.kill();
    }

    /// Ends all processes without a trace.
    pub(super) fn kill_all(&mut self) {
        let nodes = self.machines.iter_mut().filter_map(|it| it.node.take());
        nodes.for_each(|node| node.process.kill());
    }

    pub(super) fn set_sync_time(&self, index: usize, ms: i64) {
        (self.network).set_sync_time(
            &self.machines[index].name,
            Duration::from_millis(ms.unsigned_abs()),
        );
    }

    /// Returns the index of a machine that considers itself the leader of the meta group.
    pub(super) fn meta_leader(&self) -> Option<usize> {
        self.machines.iter().position(|machine| {
            let replication = machine.node.as_ref().map(|it| &it.running.replication);
            replication.is_some_and(|it| {
                it.meta_leader()
                    .is_some_and(|(node, _)| node == it.node_id())
            })
        })
    }

    /// Returns something that a machine still does for the cluster.
    pub(super) fn work_of(&self, index: usize) -> Option<&'static str> {
        let node = self.machines[index].node.as_ref()?;
        let holds_lease = |other: &Node, name| {
            other.running.replication.coordinator().lease_holder(name)
                == Some(node.running.replication.node_id())
        };
        let others = self
            .machines
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != index);
        let mut others = others.filter_map(|(_, it)| it.ready_node());
        if self.machines[index].ready_node().is_some() {
            Some("it is ready")
        } else if Network::leads_any_group(&node.running.replication) {
            Some("it leads a group")
        } else {
            let is_holder = others.any(|other| {
                ["alerting", "rules"]
                    .iter()
                    .any(|name| holds_lease(other, *name))
            });
            is_holder.then_some("it holds a lease")
        }
    }

    pub(super) fn is_any_node_running(&self) -> bool {
        (self.machines.iter()).any(|it| it.node.is_some() && !it.is_suspended)
    }

    /// Lets each node run for `ms`. Messages between nodes take about that long.
    pub(super) fn advance(&mut self, ms: i64) {
        NOW.fetch_add(ms, Relaxed);
        self.network.sync_disks();
        for index in 0..self.machines.len() {
            let machine = &mut self.machines[index];
            let Some(node) = machine.node.as_mut().filter(|_| !machine.is_suspended) else {
                continue;
            };
            set_log_context(now() - START, index);
            web::set_caller(&machine.name);
            machine.clock.uptime.fetch_add(ms, Relaxed);
            node.process.advance(ms);
            if node.shutdown.as_ref().is_some_and(JoinHandle::is_finished) {
                self.kill(index);
            }
        }
    }
}
