//! Series that live for a part of a day must be found at exactly their times, wherever they are
//! indexed and whichever data format has indexed them.

use super::present::assert_label_queries_match_samples;
use super::*;

const DAY: i64 = 20_001 * DAY_MS;
const HOUR: i64 = 3_600_000;
/// More than the least number of series that leave memory during a day.
const PODS_PER_ROUND: u64 = 1100;
const ROUNDS: u64 = 5;

struct Reference {
    seed: u64,
    draws: u64,
    samples: BTreeMap<Labels, Vec<i64>>,
}

impl Reference {
    fn draw(&mut self, bound: i64) -> i64 {
        self.draws += 1;
        seeded_number(self.seed, self.draws, bound as u64) as i64
    }

    /// Returns a time within `span` from `start`, mostly at the edge of a period of the index.
    fn draw_time(&mut self, start: i64, span: i64) -> i64 {
        let time = start + self.draw(span);
        match self.draw(4) {
            0 => time,
            _ => time / 360_000 * 360_000 + self.draw(3) - 1,
        }
    }

    /// Writes a sample for each of `pods`, within `span` from `start`.
    fn write(
        &mut self,
        node: &mut Node,
        pods: impl Iterator<Item = u64>,
        (start, span): (i64, i64),
    ) {
        let mut series = Vec::new();
        for pod in pods {
            let (job, instance) = (format!("job-{}", pod % 7), format!("host-{}", pod / 400));
            let name = format!("m{pod}");
            let labels = [("__name__", &name), ("instance", &instance), ("job", &job)];
            let (labels, time) = (
                Labels::from_pairs(labels).unwrap(),
                self.draw_time(start, span),
            );
            let times = self.samples.entry(labels.clone()).or_default();
            if let Err(position) = times.binary_search(&time) {
                times.insert(position, time);
            }
            series.push((labels, vec![time]));
        }
        node.write_batch(batch_of_series(TenantId::anonymous(), &series));
    }

    fn check(&mut self, node: &Node) {
        for _ in 0..4 {
            let after = self.draw_time(DAY - HOUR, node.now.min(DAY + 30 * HOUR) - DAY + HOUR);
            let span = [HOUR / 5, 3 * HOUR, 12 * HOUR][self.draw(3) as usize];
            let until = self.draw_time(after, span).max(after + 1);
            let (range, job) = (TimeRange { after, until }, format!("job-{}", self.draw(7)));
            let mut expected = self.samples.clone();
            expected.retain(|labels, times| {
                times.retain(|time| range.contains(*time));
                !times.is_empty() && labels.get("job") == Some(&job)
            });
            let mut sorted_sample_counts = Vec::from_iter(expected.values().map(Vec::len));
            sorted_sample_counts.sort_unstable();
            let matchers = [Matcher::equal("job", &job)];
            let found = node.query_samples(matchers.to_vec(), range).into_iter();
            let found = found.map(|(labels, it)| (labels, it.iter().map(|it| it.0).collect()));
            assert_eq!(
                BTreeMap::from_iter(found),
                expected,
                "{range:?}, seed {}",
                self.seed
            );
            assert_eq!(
                sorted_sample_counts_with_only_job(node, &matchers, range),
                sorted_sample_counts
            );
            assert_label_queries_match_samples(node, range, &matchers[..self.draw(2) as usize]);
        }
    }
}

/// A series that has returned must be one series, also for a query that needs few of its labels.
fn sorted_sample_counts_with_only_job(
    node: &Node,
    matchers: &[Matcher],
    range: TimeRange,
) -> Vec<usize> {
    let projection = model::seam::Projection {
        labels: Some(vec!["job".to_owned()].into()),
        ..Default::default()
    };
    let (reader, request) = (
        node.shard.series_reader(),
        build_series_select_request(matchers.to_vec(), range),
    );
    let mut series = reader
        .select_with_projection(&request, &projection)
        .unwrap();
    let (mut data, mut counts) = (SeriesData::default(), Vec::new());
    while series.next_series(&mut data).unwrap() {
        counts.extend(Some(data.timestamps.len()).filter(|count| *count > 0));
    }
    counts.sort_unstable();
    counts
}

fn run_a_day_of_churn(seed: u64) {
    let mut reference = Reference {
        seed,
        draws: 0,
        samples: BTreeMap::new(),
    };
    let mut node = Node::new();
    for round in 0..=ROUNDS {
        // The last round crosses midnight, and the last seed keeps format 6 throughout.
        node.set_series_times(round >= 2 * seed);
        let start = DAY + round as i64 * 9 * HOUR / 2;
        node.now = start + 4 * HOUR;
        // Some pods of the previous round return, after they have left memory.
        let pods = (round * PODS_PER_ROUND).saturating_sub(100)..(round + 1) * PODS_PER_ROUND;
        for _ in 0..2 {
            reference.write(&mut node, pods.clone(), (start, 3 * HOUR));
        }
        reference.check(&node);
        node.shard.flush().unwrap();
        node.crash_and_recover();
        reference.check(&node);

        node.unload_idle_series(node.now);
        assert!(round == ROUNDS || node.shard.state.read().head.series.len() == 0);
        reference.check(&node);

        let name = format!("m{}", reference.draw(pods.end as i64));
        node.delete_metric(&name, TimeRange::ALL);
        (reference.samples).retain(|labels, _| labels.metric_name() != name);
        if reference.draw(2) == 0 {
            node.shard.flush().unwrap();
            assert_eq!(node.shard.purge_deleted_samples().unwrap().skipped_pages, 0);
        }
        reference.check(&node);
    }

    node.now += 2 * DAY_MS;
    for _ in 0..2 {
        node.advance_shard_clock();
        node.write_past_days_to_day_files();
        assert!(node.shard.is_fully_in_day_file(DAY / DAY_MS));
        reference.check(&node);
        reference.write(&mut node, 0..PODS_PER_ROUND, (DAY + HOUR, 22 * HOUR));
        reference.check(&node);
        node.unload_idle_series(node.now);
        reference.check(&node);
        node.now += DAY_MS;
    }
}

#[test]
fn series_are_found_at_their_times_in_segments_and_day_files() {
    (0..4).for_each(run_a_day_of_churn);
}

#[test]
fn series_that_a_query_keeps_in_memory_are_indexed_once() {
    let mut reference = Reference {
        seed: 0,
        draws: 0,
        samples: BTreeMap::new(),
    };
    let mut node = Node::new();
    node.now = DAY + 3 * HOUR;
    reference.write(&mut node, 0..PODS_PER_ROUND, (DAY + HOUR, HOUR));
    for _ in 0..2 {
        node.now += 60_000;
        let entry = (node.shard).build_evict_idle_series_entry(node.now, usize::MAX, node.now);
        node.apply_log_entry_unless_empty(entry);
    }
    node.shard.flush().unwrap();

    let query = node.shard.selection_lock.read();
    for _ in 0..3 {
        node.shard.run_maintenance_step(1 << 20).unwrap();
    }
    assert_eq!(
        node.shard.state.read().head.series.len() as u64,
        PODS_PER_ROUND
    );
    drop(query);
    node.run_all_shard_maintenance_steps();
    assert_eq!(node.shard.state.read().head.series.len(), 0);
    let indexes = node.shard.page_indexes(DAY / DAY_MS, 0, TimeRange::ALL);
    assert_eq!(indexes.unwrap().len(), 1);
}
