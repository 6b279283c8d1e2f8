//! Runs a scenario: applies its faults, and lets the senders and nodes act.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures::FutureExt as _;
use model::seam::SeriesData;
use model::{Labels, METRIC_NAME, MatchOp, Matcher, TenantId, TimeRange};
use parking_lot::Mutex;
use replication::node::in_memory::Network;
use ruler::Queries as _;
use testkit::Random;

use super::cluster::{Cluster, now};
use super::pager::{Periods, Receivers};
use super::scenario::{Fault, Scenario};
use super::senders::Sender;
use super::services::Transport;
use super::{MINUTE, SECOND, START, note, rules};
use crate::role::rules::queries::RuleQueries;

/// The samples of each series, with staleness markers.
pub(super) type Samples = BTreeMap<Labels, BTreeMap<i64, f64>>;

/// What a run has shown to the outside.
pub(super) struct History {
    pub(super) stored: Samples,
    pub(super) pager: Periods,
    pub(super) external: Periods,
    /// The periods in which a sender had a backlog.
    pub(super) backlogs: Vec<(Transport, Range<i64>)>,
    /// The periods from the stop of a node in a rolling restart until its start.
    pub(super) restarts: Vec<Range<i64>>,
}

pub(super) struct World<'a> {
    scenario: &'a Scenario,
    /// A script leaves nothing to chance.
    random: Option<Random>,
    restarts: Vec<Range<i64>>,
    cluster: Cluster,
    senders: Vec<Sender<'a>>,
    receivers: Arc<Receivers>,
}

impl<'a> World<'a> {
    pub(super) fn new(scenario: &'a Scenario) -> Self {
        rules::write_config_files(scenario);
        let mut random = scenario.seed.map(|seed| Random::new(seed + 1));
        let senders = (scenario.services.iter())
            .map(|it| Sender::new(it, random.as_mut().map(Random::next_u64)));
        let receivers = Arc::<Receivers>::default();
        Self {
            scenario,
            senders: senders.collect(),
            random,
            restarts: Vec::new(),
            cluster: Cluster::new(scenario.topology, Arc::clone(&receivers)),
            receivers,
        }
    }

    pub(super) fn run(mut self) -> Result<History, String> {
        self.start_missing_nodes();
        for (number, (fault, period)) in self.scenario.faults.iter().enumerate() {
            self.run_until(period.start);
            note(now(), format!("FAULT {fault:?} begins"));
            self.apply_fault(number, *fault, period);
            note(now(), format!("FAULT {fault:?} ends"));
            self.start_missing_nodes();
        }
        self.run_until(self.scenario.end);
        for (index, machine) in self.cluster.machines.iter().enumerate() {
            machine
                .ready_node()
                .ok_or(format!("n{index} is not ready at the end"))?;
        }

        let stored = self.read_stored_samples()?;
        let backlogs = self.senders.iter().flat_map(|sender| {
            (sender.backlogs.iter()).map(|period| (sender.service.transport, period.clone()))
        });
        let history = History {
            stored,
            pager: self.receivers.pager.lock().clone(),
            external: self.receivers.external.lock().clone(),
            backlogs: backlogs.collect(),
            restarts: self.restarts,
        };
        self.cluster.kill_all();
        Ok(history)
    }

    fn run_until(&mut self, time: i64) {
        let step = if self.scenario.topology.len() == 1 {
            50
        } else {
            25
        };
        while now() < time {
            let is_running = self.cluster.is_any_node_running();
            // Senders must still fail and back off.
            (self.cluster).advance(if is_running {
                step
            } else {
                SECOND.min(time - now())
            });
            for sender in &mut self.senders {
                sender.act(&self.cluster);
            }
        }
    }

    fn start_missing_nodes(&mut self) {
        for index in 0..self.cluster.machines.len() {
            if self.cluster.machines[index].node.is_none() {
                self.cluster.start(index);
            }
        }
    }

    fn stop_nodes(&mut self, indexes: &[usize]) {
        indexes.iter().for_each(|index| self.cluster.stop(*index));
        let deadline = now() + 30 * SECOND;
        while (indexes.iter()).any(|index| self.cluster.machines[*index].node.is_some()) {
            assert!(now() < deadline, "a node does not stop");
            self.run_until(now() + 100);
        }
    }

    /// Applies `fault` until the end of `period`. The caller restarts the nodes.
    fn apply_fault(&mut self, number: usize, fault: Fault, period: &Range<i64>) {
        let mut victims = self.cluster.with_role(match fault {
            Fault::QuorumLost | Fault::StorageAway | Fault::DisksFull | Fault::CrashOne => "store",
            Fault::DisksHang | Fault::OneSlowDisk | Fault::OneHungDisk => "store",
            Fault::ScrapersDie | Fault::ScrapersCutOff => "scrape",
            Fault::RuleNodeDies => "rule",
            _ => "",
        });
        let chosen = match (&mut self.random, fault) {
            (Some(random), _) => victims[random.below(victims.len())],
            // A script crashes the nodes in turn. Its other faults choose the leader.
            (None, Fault::CrashOne) => victims[number % victims.len()],
            (None, _) => self.cluster.meta_leader().unwrap_or(victims[0]),
        };
        match fault {
            Fault::QuorumLost => victims.retain(|index| *index != chosen),
            Fault::DisksHang if victims.len() > 1 => victims.retain(|index| *index != chosen),
            Fault::CrashOne | Fault::OneWrongClock => victims = vec![chosen],
            Fault::OneSlowDisk | Fault::OneHungDisk => {
                let leader = self
                    .cluster
                    .meta_leader()
                    .filter(|_| self.random.as_mut().is_none_or(|it| !it.chance_one_in(3)));
                victims = vec![leader.unwrap_or(chosen)];
            }
            _ => {}
        }
        match fault {
            Fault::StopAll => self.stop_nodes(&victims),
            Fault::RollingRestart => return self.restart_in_turn(&victims, period),
            _ => {}
        }
        if let Some(time) = self.choose_sync_time(fault) {
            return self.slow_down_disks(&victims, time, period);
        }
        for is_active in [true, false] {
            for index in &victims {
                self.set_fault_of_machine(*index, fault, period, is_active);
            }
            if fault == Fault::QuorumLost && now() + 3 * MINUTE < period.end {
                // The operator tries a restart of the survivor.
                self.run_until(now() + 90 * SECOND);
                self.cluster.kill(chosen);
                self.cluster.start(chosen);
            }
            self.run_until(period.end);
        }
    }

    /// Restarts the nodes either in quick succession, or spread over `period`, so that the
    /// reference requires pages between the restarts.
    fn restart_in_turn(&mut self, indexes: &[usize], period: &Range<i64>) {
        let is_quick = self.random.as_mut().is_some_and(|it| it.chance_one_in(2));
        let turn = if is_quick {
            0
        } else {
            (period.end - period.start) / indexes.len() as i64
        };
        for (number, index) in (1..).zip(indexes) {
            let stopped_at = now();
            self.stop_nodes(&[*index]);
            self.run_until(now() + 3 * SECOND);
            self.cluster.start(*index);
            self.restarts.push(stopped_at..now());
            self.run_until((now() + 20 * SECOND).max(period.start + number * turn));
        }
        self.run_until(period.end);
    }

    /// Returns how many ms an fsync takes, if `fault` slows down disks.
    fn choose_sync_time(&mut self, fault: Fault) -> Option<i64> {
        match fault {
            Fault::OneSlowDisk => Some(5 * SECOND),
            Fault::OneHungDisk | Fault::DisksHang => Some(i64::MAX),
            Fault::AllDisksSlow => Some(
                self.random
                    .as_mut()
                    .map_or(2000, |it| [500, 1200, 2000, 2000][it.below(4)]),
            ),
            _ => None,
        }
    }

    fn slow_down_disks(&mut self, victims: &[usize], time: i64, period: &Range<i64>) {
        note(now(), format!("an fsync takes {time} ms on {victims:?}"));
        victims
            .iter()
            .for_each(|index| self.cluster.set_sync_time(*index, time));
        let has_three_replicas = self.cluster.with_role("store").len() == 3;
        if time <= 2 * SECOND && has_three_replicas && now() + 2 * MINUTE < period.end {
            self.run_until(now() + 30 * SECOND);
            let leader = self
                .cluster
                .meta_leader()
                .expect("the meta group has a leader");
            self.cluster.kill(leader);
            self.cluster.start(leader);
        }
        if let ([victim], true) = (victims, has_three_replicas) {
            self.run_until(period.end.min(now() + 30 * SECOND));
            while now() < period.end {
                assert_eq!(self.cluster.work_of(*victim), None, "n{victim} is stalled");
                self.run_until(now() + SECOND);
            }
        }
        self.run_until(period.end);
        victims
            .iter()
            .for_each(|index| self.cluster.set_sync_time(*index, 0));
    }

    fn set_fault_of_machine(
        &mut self,
        index: usize,
        fault: Fault,
        period: &Range<i64>,
        is_active: bool,
    ) {
        let machine = &mut self.cluster.machines[index];
        let Some(node) = &machine.node else {
            return;
        };
        let replication = &node.running.replication;
        match fault {
            Fault::Suspend => machine.is_suspended = is_active,
            Fault::DisksFull => Network::set_disk_full(replication, is_active),
            // The cluster may have removed the node meanwhile, which then restarts.
            Fault::ScrapersCutOff if !is_active && period.end - period.start > 100 * SECOND => {
                self.cluster.kill(index)
            }
            Fault::ScrapersCutOff => self.cluster.network.set_isolated(replication, is_active),
            Fault::ClockBack | Fault::OneWrongClock => {
                let error = period.start - period.end - 10 * SECOND;
                machine
                    .clock
                    .error
                    .store(if is_active { error } else { 0 }, Relaxed);
            }
            _ => self.cluster.kill(index),
        }
    }

    fn read_stored_samples(&mut self) -> Result<Samples, String> {
        let node = self.cluster.machines[0].ready_node().unwrap();
        let (running, stored) = (Arc::clone(&node.running), Arc::<Mutex<Samples>>::default());
        let found = Arc::clone(&stored);
        let visit = Box::new(move |_, series: &SeriesData| {
            let samples = series
                .timestamps
                .iter()
                .copied()
                .zip(series.values.iter().copied());
            found
                .lock()
                .entry(series.labels.clone())
                .or_default()
                .extend(samples);
        });
        let read = node.process.runtime.spawn(async move {
            let (regions, clock) = (running.regions.shard_reader(), Arc::clone(&running.clock));
            let queries =
                RuleQueries::new(&running.frontend, regions, clock, &mut Default::default());
            let all = Matcher::new(METRIC_NAME, MatchOp::Regex, ".+").unwrap();
            let (tenant, range) = (
                TenantId::anonymous(),
                TimeRange::from_inclusive_bounds(START, now()),
            );
            queries
                .scan_series(&tenant, vec![vec![all]], range, visit)
                .await
        });
        let deadline = now() + MINUTE;
        while !read.is_finished() && now() < deadline {
            self.run_until(now() + 100);
        }
        match read.now_or_never() {
            Some(Ok(Ok(()))) => Ok(std::mem::take(&mut stored.lock())),
            outcome => Err(format!("the samples cannot be read: {outcome:?}")),
        }
    }
}
