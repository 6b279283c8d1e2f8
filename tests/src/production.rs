//! The production scenario: six nodes in three zones with all features enabled, under faults and
//! operator actions.
//!
//! Each feature is covered by a [`workloads::Workload`], which configures it, sends its input and
//! checks its results. Each fault or operator procedure is an entry of [`ACTIONS`]. Every workload
//! is checked during and after every action.
//!
//! [`tiers`] is a second stage, in which whole tiers of the installation of the [`guide`] fail.

mod actions;
mod backups;
mod client;
mod cold_storage;
mod config;
mod erasure;
mod expiry;
mod frozen_scraper;
pub mod guide;
mod import;
mod placement;
mod recovery;
mod region_link;
mod second_region;
mod sender;
mod size_limit;
mod split;
pub mod tiers;
mod wait;
mod workloads;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::bucket::MockBucket;
use testkit::{Random, eventually};

use crate::cluster::{Cluster, Options};
use crate::tls::Security;

pub use actions::{ACTIONS, Action};
use client::Api;
use config::Config;
use size_limit::SizeLimit;
use wait::now_ms;
use workloads::Workload;

const NODES: usize = 6;
const ZONES: usize = 3;
/// The initial number of shards. It gives each node three replicas, one more than can be transferred to a
/// node at once.
const SHARDS: u32 = 6;
/// Makes all nodes, including restored ones, apply retention and seal days promptly.
const MAINTENANCE_FLAG: &str = "--storage.maintenance-interval=2s";
/// The feature flags of all nodes, including restored ones.
const FEATURES_FLAG: &str = "--enable-feature=created-timestamp-zero-ingestion";

/// The parameters of one run of the production scenario.
pub struct Plan {
    /// The random seed, which determines the order of the actions and the nodes that they affect.
    pub seed: u64,
    /// The actions to run. Each runs at least once, after the initial rolling restart.
    pub actions: Vec<Action>,
    /// The minimum duration of the run. The actions are repeated until it has passed.
    pub duration: Duration,
    /// The path of a Prometheus binary that remote-writes to the cluster, if one is available.
    pub prometheus: Option<String>,
}

impl Plan {
    /// Returns whether old days move to a bucket. Only a run without them can detect a wrong
    /// deletion by `retention-size`, which deletes nothing while cold storage is on.
    fn has_cold_storage(&self) -> bool {
        self.actions.iter().any(|action| action.needs_bucket)
    }
}

/// The state of a running production scenario: the cluster, its configuration and the workloads.
struct Production {
    workloads: Vec<Box<dyn Workload>>,
    cluster: Cluster,
    config: Config,
    security: Arc<Security>,
    size_limit: SizeLimit,
    bucket: MockBucket,
    has_cold_storage: bool,
    /// The day on which the run began, from which the days of the history are counted.
    start_day: i64,
    random: Random,
    clock: SystemClock,
}

/// Runs the production scenario and prints its progress. An error includes the seed and the path of
/// the nodes' logs.
pub fn run_production_like_fault_test(plan: &Plan) -> Result<()> {
    let mut production =
        Production::start_production_cluster(plan).context("starting the cluster")?;
    let Err(error) = production.run_workloads_with_random_faults(plan) else {
        return Ok(());
    };

    let logs = crate::scenario::save_failed_scenario_logs(
        "production",
        plan.seed,
        &production.cluster.all_node_logs(),
    )?;
    Err(error.context(format!(
        "production with seed {}; the logs are in {}",
        plan.seed,
        logs.display()
    )))
}

impl Production {
    fn start_production_cluster(plan: &Plan) -> Result<Self> {
        let clock = SystemClock::new();
        let security = Arc::new(Security::new()?);
        let bucket = MockBucket::start()?;
        let start_day = now_ms() / workloads::history::DAY_MS;
        let history = workloads::history::History::new(plan, start_day, bucket.clone());
        let workloads = workloads::create_production_test_workloads(plan, &security, history)?;

        let mut config = Config::new()?;
        backups::configure_backups(&mut config);
        if plan.has_cold_storage() {
            cold_storage::configure_cold_storage(&mut config, &bucket)?;
        }
        for workload in &workloads {
            workload.add_workload_config(&mut config)?;
        }

        let cluster = Cluster::start(Options {
            nodes: NODES,
            zones: Some(ZONES),
            shards: SHARDS,
            security: Some(Arc::clone(&security)),
            config: config.document.to_string(),
            disk_megabytes: plan
                .actions
                .iter()
                .any(|action| action.needs_disks)
                .then_some(1_000),
            flags: [
                "--cluster.repair-after=10s",
                "--cluster.rebalance-after=30s",
                "--cluster.round-trip=500ms",
                "--storage.seal-delay=10s",
                MAINTENANCE_FLAG,
                FEATURES_FLAG,
            ]
            .map(str::to_owned)
            .into(),
            ..Options::new(plan.seed)
        })?;
        Ok(Self {
            workloads,
            cluster,
            config,
            security,
            size_limit: SizeLimit::default(),
            bucket,
            has_cold_storage: plan.has_cold_storage(),
            start_day,
            random: Random::xorshift_star(plan.seed),
            clock,
        })
    }

    fn run_workloads_with_random_faults(&mut self, plan: &Plan) -> Result<()> {
        self.print_progress(&format!("starting the workloads with seed {}", plan.seed));
        self.size_limit
            .raise_retention_size_to_default(&self.cluster)?;
        for workload in &mut self.workloads {
            workload.start_sending_workload(&self.cluster)?;
        }
        // Every run has one rolling restart. As the first action, it overlaps the seal delay.
        self.run_action_and_verify_recovery(actions::ROLLING_RESTART)?;

        let mut remaining = Vec::new();
        let mut completed = 0;
        while completed < plan.actions.len() || self.clock.monotonic_time() < plan.duration {
            if remaining.is_empty() {
                ensure!(!plan.actions.is_empty(), "no action is selected");
                remaining.clone_from(&plan.actions);
            }
            let action = remaining.swap_remove(self.random.below(remaining.len()));
            self.run_action_and_verify_recovery(action)?;
            completed += 1;
        }

        self.finish_and_verify_workloads()?;
        self.print_progress(&format!("passed {} actions", completed + 1));
        Ok(())
    }

    fn run_action_and_verify_recovery(&mut self, action: Action) -> Result<()> {
        self.print_progress(action.name);
        (action.run)(self).with_context(|| format!("during {}", action.name))?;
        self.verify_cluster_recovered()
            .with_context(|| format!("after {}", action.name))
    }

    fn verify_cluster_recovered(&mut self) -> Result<()> {
        placement::rebalance_cluster_and_wait(&self.random_node_api())?;
        eventually("the history is sealed", || {
            workloads::history::check_days_are_sealed(&self.cluster, self.start_day)
        })?;
        if self.has_cold_storage {
            eventually("the old days are cold", || {
                workloads::history::check_old_days_are_cold(&self.cluster, self.start_day)
            })?;
        }
        self.size_limit
            .lower_retention_size_to_fit_data(&self.cluster)?;

        self.await_progress_and_verify_workloads()?;
        backups::check_newest_backup_is_restorable(&self.config)
    }

    /// Checks that all workloads make progress and that their results are correct. The scenario's
    /// actions call this while their fault is active.
    fn await_progress_and_verify_workloads(&mut self) -> Result<()> {
        let api = self.random_node_api();
        for workload in &mut self.workloads {
            workload.wait_for_progress(&api)?;
            workload.wait_for_log_lines(&mut self.cluster)?;
        }
        self.verify_workload_data(&api, now_ms())
    }

    fn verify_workload_data(&mut self, api: &Api, as_of_ms: i64) -> Result<()> {
        let panics = self.cluster.logged_panics();
        ensure!(panics.is_empty(), "panics: {panics:#?}");
        self.workloads
            .iter()
            .try_for_each(|workload| workload.verify_acked_data_is_stored(api, as_of_ms))
    }

    fn finish_and_verify_workloads(&mut self) -> Result<()> {
        let api = self.random_node_api();
        for index in 0..self.workloads.len() {
            let summary = self.workloads[index].finish_and_summarize(&api)?;
            self.print_progress(&summary);
        }

        for node in 0..NODES {
            self.verify_workload_data(&Api::for_node(&self.cluster, node), now_ms())
                .with_context(|| {
                    format!(
                        "in the final check of node {}",
                        self.cluster.node_name(node)
                    )
                })?;
        }
        Ok(())
    }

    /// Returns the API of a random running node.
    fn random_node_api(&mut self) -> Api {
        let running = self.cluster.running_node_indexes();
        Api::for_node(&self.cluster, running[self.random.below(running.len())])
    }

    #[allow(clippy::print_stdout, reason = "a long run shows its progress")]
    fn print_progress(&self, text: &str) {
        println!("{:>5} s  {text}", self.clock.monotonic_time().as_secs());
    }
}
