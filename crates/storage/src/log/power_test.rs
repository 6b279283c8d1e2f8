//! Tests that the WAL never loses acknowledged data: random sequences of operations on faulty
//! files, with power cuts and kills at random points, are checked against a simple model.
//!
//! After each power cut, every acknowledged entry is intact, no unwritten entry appears, votes
//! never go back, and the log accepts appends again. The same operations on a log without fsync
//! must lose data, or the harness would prove nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;

use super::log_test::{open_wal_with_config, small_wal_config, test_entry};
use super::*;

#[derive(Clone, Debug)]
enum Step {
    Append {
        group: u64,
        count: u64,
        size: usize,
        wait: bool,
    },
    Overwrite {
        group: u64,
        back: u64,
        size: usize,
    },
    Vote {
        group: u64,
        wait: bool,
    },
    Truncate {
        group: u64,
        back: u64,
    },
    Purge {
        group: u64,
        keep: u64,
    },
    Commit {
        group: u64,
    },
    PowerCut {
        seed: u64,
        keep: u8,
    },
    Kill,
    Reopen,
}

fn arbitrary_wal_operation() -> impl Strategy<Value = Step> {
    let group = 1..4_u64;
    let size = prop_oneof![0..40_usize, 400..700_usize, 3000..5000_usize];
    prop_oneof![
        6 => (group.clone(), 1..6_u64, size.clone(), any::<bool>())
            .prop_map(|(group, count, size, wait)| Step::Append { group, count, size, wait }),
        1 => (group.clone(), 0..4_u64, size).prop_map(|(group, back, size)| Step::Overwrite { group, back, size }),
        2 => (group.clone(), any::<bool>()).prop_map(|(group, wait)| Step::Vote { group, wait }),
        1 => (group.clone(), 0..3_u64).prop_map(|(group, back)| Step::Truncate { group, back }),
        2 => (group.clone(), 0..5_u64).prop_map(|(group, keep)| Step::Purge { group, keep }),
        1 => group.prop_map(|group| Step::Commit { group }),
        2 => (any::<u64>(), 0..=255_u8).prop_map(|(seed, keep)| Step::PowerCut { seed, keep }),
        1 => Just(Step::Kill),
        1 => Just(Step::Reopen),
    ]
}

/// The expected state of one group after a crash: the data that must survive, and the data that
/// may.
#[derive(Clone, Debug, Default)]
struct Model {
    /// The group's current entries by log index, whether acknowledged or not.
    entries: BTreeMap<u64, LogEntry>,
    purged: Option<LogId>,
    /// The acknowledged entries, which must survive.
    acked: BTreeMap<u64, LogEntry>,
    vote: Option<Vote>,
    acked_vote: Option<Vote>,
    /// For each log index, all entries that were ever written at it.
    written: BTreeMap<u64, Vec<LogEntry>>,
    term: u64,
}

impl Model {
    fn next_log_index(&self) -> u64 {
        self.entries
            .keys()
            .next_back()
            .map(|i| i + 1)
            .or(self.purged.map(|p| p.index + 1))
            .unwrap_or(0)
    }

    fn truncate_from(&mut self, from: u64) {
        self.entries.split_off(&from);
        self.acked.split_off(&from);
    }
}

/// Runs `steps` against a WAL, followed by a power cut. Returns a description of the lost data as
/// the error.
fn run_wal_operations_against_model(steps: &[Step], config: &LogConfig) -> Result<(), String> {
    let mut files = FaultyFiles::new();
    let open = |files: &FaultyFiles| {
        open_wal_with_config(files, config.clone()).map_err(|e| format!("does not open: {e}"))
    };
    let mut log = open(&files)?;
    let mut models: BTreeMap<u64, Model> = BTreeMap::new();

    for step in steps.iter().chain([&Step::PowerCut { seed: 3, keep: 0 }]) {
        match *step {
            Step::Append {
                group,
                count,
                size,
                wait,
            } => {
                let model = models.entry(group).or_default();
                let entries: Vec<_> = (0..count)
                    .map(|i| test_entry(model.term, model.next_log_index() + i, size))
                    .collect();
                append_to_wal_and_update_model(&log, group, model, entries, wait)?;
            }
            Step::Overwrite { group, back, size } => {
                let model = models.entry(group).or_default();
                let first = model.purged.map_or(0, |p| p.index + 1);
                model.term += 1;
                let entries = vec![test_entry(
                    model.term,
                    model.next_log_index().saturating_sub(back).max(first),
                    size,
                )];
                append_to_wal_and_update_model(&log, group, model, entries, true)?;
            }
            Step::Vote { group, wait } => {
                let model = models.entry(group).or_default();
                model.term += 1;
                let vote = Vote {
                    term: model.term,
                    voted_for: group,
                    committed: group == 1,
                };
                model.vote = Some(vote);
                if wait {
                    log.save_vote_blocking(GroupId(group), vote)
                        .map_err(|e| e.to_string())?;
                    model.acked_vote = Some(vote);
                } else {
                    log.save_vote(GroupId(group), vote, Box::new(|_| {}))
                        .map_err(|e| e.to_string())?;
                }
            }
            Step::Truncate { group, back } => {
                let model = models.entry(group).or_default();
                let first = model.purged.map_or(0, |p| p.index + 1);
                let from = model.next_log_index().saturating_sub(back).max(first);
                model.truncate_from(from);
                log.wait_for_flush(|f| log.truncate(GroupId(group), from, f))
                    .map_err(|e| e.to_string())?;
            }
            Step::Purge { group, keep } => {
                let model = models.entry(group).or_default();
                let Some(upto) = model.next_log_index().checked_sub(keep + 1) else {
                    continue;
                };
                let Some(id) = model.entries.get(&upto).map(|e| e.id) else {
                    continue;
                };
                // As in production, the test purges only WAL entries that are acknowledged and
                // durable elsewhere.
                log.purge_blocking(GroupId(group), id)
                    .map_err(|e| e.to_string())?;
                model.purged = Some(id);
                model.entries = model.entries.split_off(&(upto + 1));
                model.acked = model.acked.split_off(&(upto + 1));
            }
            Step::Commit { group } => {
                let model = models.entry(group).or_default();
                if let Some(last) = model.entries.values().next_back() {
                    log.save_commit_index(GroupId(group), last.id)
                        .map_err(|e| e.to_string())?;
                }
            }
            Step::PowerCut { seed, keep } => {
                log.stop_without_flushing();
                files = files.simulate_power_cut(seed, |random| (random >> 56) < u64::from(keep));
                log = open(&files)?;
                check_recovered_wal_against_models(&log, &mut models)?;
            }
            Step::Kill => {
                log.stop_without_flushing();
                files = files.simulate_process_kill();
                log = open(&files)?;
                check_recovered_wal_against_models(&log, &mut models)?;
            }
            Step::Reopen => {
                log.close().map_err(|e| e.to_string())?;
                for model in models.values_mut() {
                    model.acked = model.entries.clone();
                    model.acked_vote = model.vote;
                }
                files = files.independent_copy();
                log = open(&files)?;
                check_recovered_wal_against_models(&log, &mut models)?;
            }
        }
    }
    Ok(())
}

fn append_to_wal_and_update_model(
    log: &Wal,
    group: u64,
    model: &mut Model,
    entries: Vec<LogEntry>,
    wait: bool,
) -> Result<(), String> {
    let Some(first) = entries.first().map(|e| e.id.index) else {
        return Ok(());
    };
    model.truncate_from(first);
    for entry in &entries {
        model
            .written
            .entry(entry.id.index)
            .or_default()
            .push(entry.clone());
        model.entries.insert(entry.id.index, entry.clone());
    }

    if wait {
        log.append_blocking(GroupId(group), entries)
            .map_err(|e| e.to_string())?;
        // The WAL flushes records in order, so all earlier records of this group are durable too.
        model.acked = model.entries.clone();
        model.acked_vote = model.vote;
        return Ok(());
    }
    log.append(GroupId(group), entries, Box::new(|_| {}))
        .map_err(|e| e.to_string())
}

/// Checks the recovered WAL against each group's model, and then updates the models to the
/// recovered state.
fn check_recovered_wal_against_models(
    log: &Wal,
    models: &mut BTreeMap<u64, Model>,
) -> Result<(), String> {
    for (&group, model) in models {
        let state = log
            .group_state(GroupId(group))
            .map_err(|e| format!("group {group}: {e}"))?;
        let first = state.purged.map_or(0, |p| p.index + 1);
        let recovered = log
            .read_entries(GroupId(group), first, u64::MAX, usize::MAX)
            .map_err(|e| format!("group {group}: {e}"))?;
        let recovered: BTreeMap<u64, LogEntry> =
            recovered.into_iter().map(|e| (e.id.index, e)).collect();

        for (index, entry) in &model.acked {
            if recovered.get(index) != Some(entry) {
                return Err(format!(
                    "group {group}: acknowledged entry {index} is {:?}",
                    recovered.get(index).map(|e| e.id)
                ));
            }
        }
        for (index, entry) in &recovered {
            if !model
                .written
                .get(index)
                .is_some_and(|written| written.contains(entry))
            {
                return Err(format!("group {group}: entry {index} was never written"));
            }
        }

        if state.vote.map(|v| v.term) < model.acked_vote.map(|v| v.term) {
            return Err(format!(
                "group {group}: vote {:?} after {:?}",
                state.vote, model.acked_vote
            ));
        }
        if state.purged != model.purged && model.purged.is_some() && state.purged < model.purged {
            return Err(format!(
                "group {group}: purged {:?} after {:?}",
                state.purged, model.purged
            ));
        }

        model.purged = state.purged;
        model.vote = state.vote;
        model.acked_vote = state.vote;
        model.acked.clone_from(&recovered);
        model.entries = recovered;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn i1_acknowledged_wal_entries_and_votes_survive_crashes(steps in prop::collection::vec(arbitrary_wal_operation(), 1..60)) {
        prop_assert_eq!(run_wal_operations_against_model(&steps, &small_wal_config()), Ok(()));
    }
}

#[test]
fn wal_crash_test_detects_a_missing_fsync() {
    let cut = Step::PowerCut { seed: 1, keep: 0 };
    let append = [
        Step::Append {
            group: 1,
            count: 1,
            size: 30,
            wait: true,
        },
        cut.clone(),
    ];
    let vote = [
        Step::Vote {
            group: 2,
            wait: true,
        },
        cut,
    ];
    for (bug, history) in [
        (SeededBug::UnsyncedAppend, &append),
        (SeededBug::UnsyncedVote, &vote),
    ] {
        let config = LogConfig {
            seeded_bug: Some(bug),
            ..small_wal_config()
        };
        let lost = run_wal_operations_against_model(history, &config)
            .expect_err("the missing fsync must be detected");
        assert!(
            lost.contains("acknowledged entry") || lost.contains("vote"),
            "{bug:?}: {lost}"
        );
        assert_eq!(
            run_wal_operations_against_model(history, &small_wal_config()),
            Ok(())
        );
    }
}

#[test]
fn wal_reads_do_not_block_writes() {
    let files = FaultyFiles::new();
    let log = open_wal_with_config(&files, small_wal_config()).expect("opens");
    let writer = Arc::clone(&log);
    let thread = std::thread::spawn(move || {
        for index in 0..300 {
            writer
                .append_blocking(GroupId(1), vec![test_entry(1, index, 2000)])
                .expect("appends");
        }
    });

    let mut next_index = 0;
    while next_index < 300 {
        for e in log
            .read_entries(GroupId(1), next_index, u64::MAX, 10_000)
            .expect("reads")
        {
            assert_eq!(e, test_entry(1, next_index, 2000));
            next_index += 1;
        }
    }
    thread.join().expect("writes");
}
