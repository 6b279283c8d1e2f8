//! Runs a cluster under load through a list of faults, and checks that all reads were correct, that
//! every fault really happened, and that the cluster recovers fully after healing.
//!
//! The steps of [`run_fault_scenario`] are: bootstrap, start the load, inject the faults in
//! sequence (each waits until writes resume, or are rejected if they must be), heal, retry writes
//! with an unknown outcome, write to each shard, read everything back from each node, restart all
//! nodes, read everything back again, check the histories. The seed determines the targets and
//! timing of the faults but not thread or socket scheduling, so it does not determine their
//! outcome.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use model::seam::{Clock, SystemClock};
use model::{Labels, ShardId, TenantId};
use testkit::Random;
use topology::{ShardMap, placement_key};

use crate::alerts::NotificationStats;
use crate::cluster::{Cluster, Options, SHARDS};
use crate::faults::{BackgroundFault, Fault};
use crate::history::{self, Read, WriterSpec};
use crate::load::{Intensity, Load};
use crate::oracle::{Reader, Writer};

/// The time within which a cluster must recover fully after healing.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of readers in the background load.
const READERS: usize = 2;
/// The number of write rounds (one sample for each of a writer's series) that each writer sends
/// before the first fault.
const WARM_UP_ROUNDS: u64 = 5;
/// The ID of the reader that reads everything back at the end.
const FINAL_READER_ID: usize = 1_000;
/// The minimum number of write rounds that must be acknowledged while faults are active.
const MIN_ACKED_DURING_FAULTS: u64 = 10;

/// A running fault scenario.
pub struct Scenario {
    /// The name of the scenario, used in messages and file names.
    pub name: String,
    /// The random generator that chooses the targets and timing of faults.
    pub random: Random,
    /// The cluster under test.
    pub cluster: Cluster,
    /// The clock that timestamps the client histories.
    pub clock: Arc<dyn Clock>,
    /// The background writers and readers.
    pub load: Load,
    /// For each kind of fault, evidence that it took effect: the number of bytes held back,
    /// connections reset, processes ended or calls failed.
    pub fault_effects: BTreeMap<Fault, u64>,
    /// The query results that the scenario recorded in addition to those of the background readers.
    pub reads: Vec<Read>,
    /// The start, end and kind of each injected fault.
    fault_windows: Vec<(Duration, Duration, Fault)>,
    /// The start and end (Unix ms) of the disruption caused by the current fault, if the nodes were
    /// disrupted for only a part of the fault's duration.
    pub(crate) disruption_window: Option<(i64, i64)>,
    next_writer_id: u64,
}

/// Statistics of a successful scenario.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The number of observed effects of each fault.
    pub fault_effects: BTreeMap<Fault, u64>,
    /// The number of acknowledged write rounds. A round has one sample for each series of a writer.
    pub acked_rounds: u64,
    /// The number of write rounds acknowledged while a fault was active.
    pub acked_during_faults: u64,
    /// The number of samples in acknowledged write rounds.
    pub samples: u64,
    /// The number of acknowledged samples that are native histograms.
    pub histograms: u64,
    /// The number of reads that were checked against the history of writes.
    pub reads: u64,
    /// The number of writes that had to be retried.
    pub failed_writes: u64,
    /// The number of reads that returned no result.
    pub failed_reads: u64,
    /// The number of leader changes.
    pub leader_changes: u64,
    /// For each fault, the longest gap between two acknowledgements of one writer.
    pub longest_write_gaps: BTreeMap<Fault, Duration>,
    /// The time that the cluster took to recover fully after healing.
    pub recovery_time: Duration,
    /// Notification statistics, if the scenario had alerts.
    pub alerts: Option<NotificationStats>,
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} rounds ({} samples, {} of them histograms) acknowledged, {} of them during faults, {} writes sent again; {} reads checked, {} \
             without a response; leaders replaced {} times; healthy {:.1?} after healing; 0 samples lost, duplicated or stale",
            self.acked_rounds,
            self.samples,
            self.histograms,
            self.acked_during_faults,
            self.failed_writes,
            self.reads,
            self.failed_reads,
            self.leader_changes,
            self.recovery_time
        )?;

        if let Some(NotificationStats {
            notified,
            repeated,
            max_delay_ms,
        }) = self.alerts
        {
            write!(
                f,
                "\n  {notified} firing and resolved alerts notified, {repeated} of them twice with the same key, longest delay {:.1} s",
                max_delay_ms as f64 / 1000.0
            )?;
        }

        for (fault, effects) in &self.fault_effects {
            let pause = self
                .longest_write_gaps
                .get(fault)
                .copied()
                .unwrap_or_default();
            write!(
                f,
                "\n  {fault:?}: seen {effects}, longest pause of a writer {pause:.1?}"
            )?;
        }
        Ok(())
    }
}

/// Starts a cluster with `options`, injects `faults` in sequence and checks the outcome. On
/// failure, the error includes the seed and the path of a file with the logs of all nodes.
pub fn run_fault_scenario(name: &str, options: Options, faults: &[Fault]) -> Result<Report> {
    let seed = options.seed;
    let cluster = Cluster::start(options).with_context(|| format!("{name}: bootstrapping"))?;
    run_fault_scenario_on_cluster(name, seed, cluster, 1, faults).map(|(report, _)| report)
}

/// Like [`run_fault_scenario`], but with `background` faults active throughout. [`BackgroundFault`]
/// must support each of them.
pub fn run_scenario_with_background_faults(
    name: &str,
    options: Options,
    background: &[Fault],
    faults: &[Fault],
) -> Result<Report> {
    let seed = options.seed;
    let cluster = Cluster::start(options).with_context(|| format!("{name}: bootstrapping"))?;
    run_scenario_on_cluster_with_background_faults(name, seed, cluster, 1, background, faults)
        .map(|(report, _)| report)
}

/// Like [`run_fault_scenario`], but uses an existing cluster and returns it. Writer IDs start at
/// `first_writer_id`.
pub fn run_fault_scenario_on_cluster(
    name: &str,
    seed: u64,
    cluster: Cluster,
    first_writer_id: u64,
    faults: &[Fault],
) -> Result<(Report, Cluster)> {
    run_scenario_on_cluster_with_background_faults(
        name,
        seed,
        cluster,
        first_writer_id,
        &[],
        faults,
    )
}

/// Like [`run_fault_scenario_on_cluster`], but with `background` faults active throughout.
pub fn run_scenario_on_cluster_with_background_faults(
    name: &str,
    seed: u64,
    cluster: Cluster,
    first_writer_id: u64,
    background: &[Fault],
    faults: &[Fault],
) -> Result<(Report, Cluster)> {
    let mut scenario = Scenario::start(name, seed, cluster, first_writer_id)?;
    let injected = scenario.inject_faults(background, faults);

    let Scenario {
        mut cluster,
        load,
        reads,
        fault_effects,
        fault_windows,
        next_writer_id,
        clock,
        name,
        ..
    } = scenario;
    let outcome = match injected {
        Ok(()) => {
            let checks = FinalChecks {
                name: &name,
                reads,
                fault_effects,
                fault_windows,
                next_writer_id,
                clock,
            };
            checks.heal_cluster_and_verify_data(&mut cluster, load, faults)
        }
        Err(error) => Err(add_consistency_violations_to_error(error, load, reads)),
    };

    match outcome {
        Ok(report) => Ok((report, cluster)),
        Err(error) => {
            let log_path = save_failed_scenario_logs(&name, seed, &cluster.all_node_logs())?;
            Err(error.context(format!(
                "{name} with seed {seed}; the logs are in {}",
                log_path.display()
            )))
        }
    }
}

/// Adds the consistency violations that clients have observed so far to an error that ended a
/// scenario early.
fn add_consistency_violations_to_error(
    error: anyhow::Error,
    load: Load,
    mut reads: Vec<Read>,
) -> anyhow::Error {
    let finished_load = match load.stop_clients() {
        Ok(done) => done,
        Err(load_error) => return error.context(load_error),
    };
    reads.extend(
        finished_load
            .readers
            .into_iter()
            .flat_map(|reader| reader.reads),
    );
    match check_reads_against_write_histories(&finished_load.writers, &reads) {
        Ok(()) => error,
        Err(violations) => error.context(violations),
    }
}

/// Checks `reads` against the writers' histories. The error lists the first ten violations.
pub(crate) fn check_reads_against_write_histories(
    writers: &[Writer],
    reads: &[Read],
) -> Result<()> {
    let violations: Vec<String> = writers
        .iter()
        .flat_map(|writer| history::find_consistency_violations(writer.request_history(), reads))
        .map(|violation| violation.to_string())
        .collect();
    let first_violations: Vec<&String> = violations.iter().take(10).collect();
    ensure!(
        violations.is_empty(),
        "{} consistency violations, starting with: {first_violations:#?}",
        violations.len()
    );
    Ok(())
}

/// Saves the logs of a failed scenario to a temporary file and returns its path.
pub(crate) fn save_failed_scenario_logs(name: &str, seed: u64, logs: &str) -> Result<PathBuf> {
    let path = std::env::temp_dir().join(format!("isobar-{name}-{seed}.log"));
    std::fs::write(&path, logs).with_context(|| format!("writing {}", path.display()))?;
    Ok(path)
}

/// Returns the shard of the series that a [`Writer`] sends for `instance`.
pub fn shard_for_instance_label(instance: &str) -> Result<ShardId> {
    let labels = Labels::from_pairs([
        ("__name__", "oracle"),
        ("instance", instance),
        ("job", "oracle"),
    ])?;
    Ok(ShardMap::new_with_equal_key_ranges(SHARDS)
        .shard_for_key(placement_key(&TenantId::anonymous(), &labels)))
}

/// Returns an `instance` label value whose series all belong to `shard` and are distinct from those
/// of the background load.
pub fn find_instance_label_routed_to_shard(shard: ShardId) -> Result<String> {
    for n in 0..1_000 {
        let instance = format!("probe-{n}");
        if shard_for_instance_label(&instance)? == shard {
            return Ok(instance);
        }
    }
    bail!("no instance belongs to shard {shard}")
}

/// Returns the IDs of all shards of a test cluster.
pub fn all_test_cluster_shard_ids() -> Vec<ShardId> {
    ShardMap::new_with_equal_key_ranges(SHARDS).all_shards()
}

impl Scenario {
    fn start(name: &str, seed: u64, cluster: Cluster, first_writer_id: u64) -> Result<Self> {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let intensity = Intensity {
            writers: cluster.len(),
            readers: READERS,
            slowdown: cluster.load_slowdown(),
        };
        let load = Load::start(&cluster.addresses, &clock, seed, first_writer_id, intensity)?;
        let next_writer_id = first_writer_id + cluster.len() as u64;

        let scenario = Self {
            name: name.to_owned(),
            random: Random::xorshift_star(seed),
            cluster,
            clock,
            load,
            fault_effects: BTreeMap::new(),
            reads: Vec::new(),
            fault_windows: Vec::new(),
            disruption_window: None,
            next_writer_id,
        };
        scenario.load.wait_for_progress(
            &scenario.load.progress_snapshot(),
            WARM_UP_ROUNDS,
            1,
            testkit::HANG_TIMEOUT,
        )?;
        Ok(scenario)
    }

    /// Creates a writer separate from the background load. If `shard` is set, all its series belong
    /// to that shard.
    pub fn new_probe_writer(&mut self, shard: Option<ShardId>) -> Result<Writer> {
        let id = self.next_writer_id;
        self.next_writer_id += 1;
        create_probe_writer(id, shard, &self.clock)
    }

    /// Injects `faults` in sequence while the `background` faults stay active.
    fn inject_faults(&mut self, background: &[Fault], faults: &[Fault]) -> Result<()> {
        let start_ms = self.clock.now_ms();
        let active_faults = background
            .iter()
            .map(|fault| BackgroundFault::start_background_fault(self, *fault))
            .collect::<Result<Vec<_>>>()?;

        for fault in faults {
            self.inject_fault(*fault)
                .with_context(|| format!("{fault:?} ({})", fault.tested_invariants()))?;
        }

        for active in active_faults {
            let (fault, effects) = active.end_background_fault(self)?;
            *self.fault_effects.entry(fault).or_default() += effects;
            if let Some(alerts) = &mut self.cluster.alerts {
                alerts.record_fault(start_ms, self.clock.now_ms(), false);
            }
        }
        Ok(())
    }

    /// Injects a fault and records when it was active.
    fn inject_fault(&mut self, fault: Fault) -> Result<()> {
        let started_at = self.clock.monotonic_time();
        let from = self.clock.now_ms();
        let effects = crate::faults::inject_fault(self, fault)?;

        let (from, to) = self
            .disruption_window
            .take()
            .unwrap_or((from, self.clock.now_ms()));
        if let Some(alerts) = &mut self.cluster.alerts
            && fault.disrupts_nodes_or_network()
        {
            alerts.record_fault(from, to, fault.causes_outage());
        }
        self.fault_windows
            .push((started_at, self.clock.monotonic_time(), fault));
        *self.fault_effects.entry(fault).or_default() += effects;
        Ok(())
    }
}

fn create_probe_writer(id: u64, shard: Option<ShardId>, clock: &Arc<dyn Clock>) -> Result<Writer> {
    let instance = match shard {
        Some(shard) => find_instance_label_routed_to_shard(shard)?,
        None => "probe".to_owned(),
    };
    let writer = Writer::with_instances(id, 3, vec![instance], Arc::clone(clock));
    Ok(writer.with_timeout(RECOVERY_TIMEOUT).with_histograms())
}

/// The state of a scenario after its faults have ended.
struct FinalChecks<'a> {
    name: &'a str,
    reads: Vec<Read>,
    fault_effects: BTreeMap<Fault, u64>,
    fault_windows: Vec<(Duration, Duration, Fault)>,
    next_writer_id: u64,
    clock: Arc<dyn Clock>,
}

impl FinalChecks<'_> {
    /// Heals the cluster, reads all data back before and after a full restart, and checks the
    /// histories.
    fn heal_cluster_and_verify_data(
        mut self,
        cluster: &mut Cluster,
        load: Load,
        faults: &[Fault],
    ) -> Result<Report> {
        cluster.proxy.heal_links();
        cluster.restart_stopped_nodes()?;
        let recovery_time = cluster
            .wait_until_healthy(RECOVERY_TIMEOUT)
            .context("after healing")?;
        let alerts = wait_for_and_verify_alert_notifications(cluster, &load, &*self.clock)?;

        let finished_load = load.stop_clients()?;
        let mut writers = finished_load.writers;
        for writer in &mut writers {
            self.retry_unacknowledged_writes(writer, cluster)?;
        }

        for (i, shard) in all_test_cluster_shard_ids().into_iter().enumerate() {
            let mut writer =
                create_probe_writer(self.next_writer_id + i as u64, Some(shard), &self.clock)?;
            for address in &cluster.addresses {
                let reply = writer.send_next_write(address)?;
                ensure!(
                    reply.status < 300,
                    "a fresh write to shard {shard} after healing: {reply:?}"
                );
            }
            writers.push(writer);
        }

        let writer_specs: Vec<WriterSpec> =
            writers.iter().map(Writer::sample_generation_spec).collect();
        let mut final_reader =
            Reader::new(FINAL_READER_ID, Arc::clone(&self.clock)).with_timeout(RECOVERY_TIMEOUT);
        read_written_samples_from_all_nodes(&mut final_reader, &writer_specs, cluster)?;

        let outage_start_ms = self.clock.now_ms();
        for node in cluster.running_node_indexes() {
            cluster.stop_node(node)?;
        }
        cluster.restart_stopped_nodes()?;
        if let Some(alerts) = &mut cluster.alerts {
            alerts.record_fault(outage_start_ms, self.clock.now_ms(), true);
        }
        read_written_samples_from_all_nodes(&mut final_reader, &writer_specs, cluster)?;

        let failed_reads = finished_load
            .readers
            .iter()
            .map(|reader| reader.failed)
            .sum();
        self.reads.extend(
            finished_load
                .readers
                .into_iter()
                .flat_map(|reader| reader.reads),
        );
        self.reads.append(&mut final_reader.reads);
        check_reads_against_write_histories(&writers, &self.reads)?;
        let panics = cluster.logged_panics();
        ensure!(panics.is_empty(), "panics: {panics:#?}");

        let mut report = self.into_scenario_report(
            &writers,
            failed_reads,
            finished_load.failed_writes,
            finished_load.leader_changes,
            recovery_time,
        );
        report.alerts = alerts;

        for fault in faults {
            let effects = report.fault_effects.get(fault).copied().unwrap_or(0);
            ensure!(effects > 0, "{fault:?} had no observed effect");
        }
        let needs_leaders = faults.iter().any(|fault| fault.causes_leader_change());
        ensure!(
            !needs_leaders || report.leader_changes > 0,
            "no leader was ever replaced"
        );
        ensure!(report.histograms > 0, "no histogram was acknowledged");
        ensure!(
            faults.is_empty() || report.acked_during_faults >= MIN_ACKED_DURING_FAULTS,
            "{} rounds were acknowledged while faults were active",
            report.acked_during_faults
        );
        Ok(report)
    }

    /// Retries the write rounds whose outcome is unknown until all are acknowledged.
    fn retry_unacknowledged_writes(&self, writer: &mut Writer, cluster: &Cluster) -> Result<()> {
        let timeout = cluster.timeout_for_latency_limit(RECOVERY_TIMEOUT);
        let deadline = self.clock.monotonic_time() + timeout;
        while writer.unknown_outcome_write_count() > 0
            && writer.request_history().rejections.is_empty()
        {
            // If the retry fails, the outcome of the write stays unknown, and the loop tries again
            // until the deadline.
            let _ = writer.retry_unacknowledged_writes(&cluster.addresses[0]);
            ensure!(
                self.clock.monotonic_time() < deadline,
                "{}: {writer:?} still has unacknowledged rounds {timeout:?} after healing",
                self.name
            );
        }
        Ok(())
    }

    fn into_scenario_report(
        self,
        writers: &[Writer],
        failed_reads: u64,
        failed_writes: u64,
        leader_changes: u64,
        recovery_time: Duration,
    ) -> Report {
        let mut report = Report {
            fault_effects: self.fault_effects,
            reads: self.reads.len() as u64,
            failed_writes,
            failed_reads,
            leader_changes,
            recovery_time,
            ..Report::default()
        };

        for writer in writers {
            let log = writer.request_history();
            let mut acked: Vec<Duration> =
                log.rounds.iter().filter_map(|round| round.acked).collect();
            acked.sort_unstable();
            report.acked_rounds += acked.len() as u64;
            report.samples += acked.len() as u64 * log.spec.series;
            report.histograms += acked.len() as u64 * log.spec.histogram_series_count();

            let is_during_fault = |at: &&Duration| {
                self.fault_windows
                    .iter()
                    .any(|(from, to, _)| (from..=to).contains(at))
            };
            report.acked_during_faults += acked.iter().filter(is_during_fault).count() as u64;

            for (from, to, fault) in &self.fault_windows {
                let pairs = acked
                    .windows(2)
                    .filter(|pair| pair[1] > *from && pair[0] < *to);
                let longest = pairs
                    .map(|pair| pair[1] - pair[0])
                    .max()
                    .unwrap_or_default();
                let gap = report.longest_write_gaps.entry(*fault).or_default();
                *gap = (*gap).max(longest);
            }
        }
        report
    }
}

/// Waits until the alerts have run long enough to be checked and all expected notifications have
/// arrived. Fails if an invariant is violated or a notification is missing.
fn wait_for_and_verify_alert_notifications(
    cluster: &Cluster,
    load: &Load,
    clock: &dyn Clock,
) -> Result<Option<NotificationStats>> {
    let Some(alerts) = &cluster.alerts else {
        return Ok(None);
    };
    while clock.now_ms() < alerts.earliest_notification_check_time_ms() {
        load.run_for(Duration::from_millis(200));
    }

    let until = clock.now_ms();
    let timeout = cluster.timeout_for_latency_limit(RECOVERY_TIMEOUT);
    let deadline = clock.monotonic_time() + timeout;
    loop {
        match alerts.check_rules_and_notifications(&cluster.addresses[0], until) {
            Ok(stats) => {
                ensure!(stats.notified > 0, "no alert was checked");
                return Ok(Some(stats));
            }
            Err(error) if clock.monotonic_time() > deadline => return Err(error),
            // Keep waiting, because the missing alert notifications may still arrive.
            Err(_) => load.run_for(Duration::from_millis(500)),
        }
    }
}

/// Reads every writer's samples and sums from every node.
fn read_written_samples_from_all_nodes(
    reader: &mut Reader,
    writer_specs: &[WriterSpec],
    cluster: &Cluster,
) -> Result<()> {
    for (node, address) in cluster.addresses.iter().enumerate() {
        for spec in writer_specs {
            reader
                .read_samples(*spec, node, address)
                .with_context(|| format!("reading back from node {node}"))?;
            reader
                .read_count_and_sum(*spec, node, address)
                .with_context(|| format!("summing up on node {node}"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_labels_of_test_writers_map_to_every_shard() -> Result<()> {
        for shard in all_test_cluster_shard_ids() {
            assert_eq!(
                shard_for_instance_label(&find_instance_label_routed_to_shard(shard)?)?,
                shard
            );
        }

        let reached = (0..14)
            .map(|n| shard_for_instance_label(&format!("host-{n}")))
            .collect::<Result<std::collections::BTreeSet<_>>>()?;
        assert_eq!(reached.len(), SHARDS as usize);
        Ok(())
    }
}
