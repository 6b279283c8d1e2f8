//! Ten times as many series that cannot affect a result must not double the work of a query: the
//! series that it decodes, the bytes of indexes that it loads, and its samples.

use super::cold::ColdNode;
use super::*;

const DAY: i64 = 20_001 * DAY_MS;
const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const FEW: u64 = 2_000;
/// Each returned series may need a block of its own, which a small index shares among several.
const LIMIT: usize = 3;
const SEEDS: u64 = 2;

/// The labels of a series, and the times of its samples.
type Series = (Labels, Vec<i64>);

/// Why the added series cannot affect the result.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Difference {
    Label,
    Lifetime,
    Tenant,
    BeyondLimit,
}

/// Where all series are when the queries run.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Head,
    Ended,
    Sealed,
    Cold,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    seed: u64,
    difference: Difference,
    place: Place,
    has_series_times: bool,
}

impl Case {
    /// Returns the time at which the wanted series live.
    fn time(self) -> i64 {
        DAY + 10 * HOUR + seeded_number(self.seed, 0, 4 * HOUR as u64) as i64
    }

    fn pod(self, namespace: &str, workload: &str, number: u64, born: i64) -> Series {
        let pod = format!(
            "{workload}-{:010x}",
            seeded_number(self.seed, number, 1 << 40)
        );
        let labels = [
            ("__name__", "pod_info"),
            ("instance", "exporter"),
            ("namespace", namespace),
            ("pod", &pod),
        ];
        (
            Labels::from_pairs(labels).unwrap(),
            vec![born, born + MINUTE],
        )
    }

    /// Returns a replica with the wanted series and `count` others.
    fn build(self, count: u64) -> ColdNode {
        let mut node = Node::new();
        node.set_series_times(self.has_series_times);
        let (time, own) = (self.time(), TenantId::anonymous);
        if self.difference == Difference::Lifetime {
            let born = |it: u64| DAY + HOUR + (it * 7 * HOUR as u64 / count) as i64;
            let earlier = (0..count / 2).map(|it| self.pod("shop", "job", it, born(2 * it)));
            self.write(&mut node, vec![(own(), earlier.collect())]);
        }

        let wanted = 100 + seeded_number(self.seed, 1, 200);
        let mut series = Vec::from_iter((0..wanted).map(|it| self.pod("shop", "api", it, time)));
        // Series leave memory only if there are enough of them.
        series.extend((0..1000).map(|it| self.pod("system", "agent", it, time)));
        let others = |namespace| (0..count).map(move |it| self.pod(namespace, "job", it, time));
        let mut batches = vec![(own(), series)];
        batches.extend(match self.difference {
            Difference::Label => Some((own(), others("batch").collect())),
            Difference::Tenant => Some((TenantId::new("other").unwrap(), others("shop").collect())),
            Difference::BeyondLimit => Some((own(), others("shop").collect())),
            Difference::Lifetime => None,
        });
        if self.seed % 2 == 1 {
            batches.reverse();
        }
        self.write(&mut node, batches);

        if self.difference == Difference::Lifetime {
            let born = |it: u64| DAY + 8 * HOUR + (it * 14 * HOUR as u64 / count) as i64;
            let later = (count / 2..count).map(|it| self.pod("shop", "job", it, born(it)));
            self.write(&mut node, vec![(own(), later.collect())]);
        }

        if matches!(self.place, Place::Sealed | Place::Cold) {
            node.now += 2 * DAY_MS;
            node.advance_shard_clock();
            node.write_past_days_to_day_files();
            assert!(node.shard.is_fully_in_day_file(DAY / DAY_MS));
        }
        let cold = ColdNode::new(node, Arc::default());
        if self.place == Place::Cold {
            cold.move_files().unwrap();
            assert!(cold.node.shard.has_cold_days());
        }
        cold.node.kv.flush().unwrap();
        cold
    }

    /// Writes series that live at about the same time, each with an out-of-order sample.
    fn write(self, node: &mut Node, batches: Vec<(TenantId, Vec<Series>)>) {
        for (tenant, mut series) in batches {
            node.now = series.iter().map(|(_, times)| times[1]).max().unwrap();
            node.write_batch(batch_of_series(tenant.clone(), &series));
            (series.iter_mut()).for_each(|(_, times)| *times = vec![times[0] - MINUTE / 2]);
            let report = node.write_batch(batch_of_series(tenant, &series));
            assert_eq!(report.written.samples, series.len() as u64);
        }
        node.now += 20 * MINUTE;
        if self.place != Place::Head {
            node.unload_idle_series(node.now);
            assert_eq!(node.shard.state.read().head.series.len(), 0);
        } else if self.seed % 2 == 1 {
            node.shard.flush().unwrap();
        }
    }

    /// Runs each query with empty caches. Returns the size of its result, and its work.
    fn measure(self, count: u64) -> Vec<(&'static str, usize, [u64; 3])> {
        let mut cold = self.build(count);
        let range =
            TimeRange::from_inclusive_bounds(self.time() - 5 * MINUTE, self.time() + MINUTE);
        let shop = [("__name__", "pod_info"), ("namespace", "shop")];
        let request = build_series_select_request(
            Vec::from(shop.map(|(name, value)| Matcher::equal(name, value))),
            range,
        );
        let (queries, limit) = match self.difference {
            Difference::BeyondLimit => (&["series", "values"][..], LIMIT),
            Difference::Lifetime => (
                &["samples", "series", "values", "names", "all values"][..],
                0,
            ),
            _ => (&["samples", "series", "values", "names"][..], 0),
        };

        let mut results = Vec::new();
        for query in queries {
            if self.place != Place::Head || results.is_empty() {
                cold.restart_with_empty_cache();
            }
            let node = &cold.node;
            if self.place == Place::Ended
                && matches!(self.difference, Difference::Label | Difference::BeyondLimit)
            {
                // A segment is loaded whole, once for all queries of its time.
                node.query_samples(vec![Matcher::equal("pod", "none")], range);
            }
            let (reader, metrics) = (node.shard.series_reader(), &node.shard.metrics);
            let counters = [
                &metrics.queried_series,
                &metrics.loaded_index_bytes,
                &metrics.queried_samples,
            ];
            let before = counters.map(|counter| counter.get());
            let size = match *query {
                "samples" => sample_counts(node, &request).unwrap().values().sum(),
                "series" => reader.series(&request, limit).unwrap().len(),
                "values" => reader.label_values(&request, "pod", limit).unwrap().len(),
                "all values" => {
                    let request = build_series_select_request(Vec::new(), range);
                    reader.label_values(&request, "pod", 0).unwrap().len()
                }
                _ => reader.label_names(&request, 0).unwrap().len(),
            };
            let work = [0, 1, 2].map(|it| counters[it].get() - before[it]);
            assert!(size > 0 && work[0] > 0, "{query} in {self:?}");
            results.push((*query, size, work));
        }
        results
    }

    /// Describes each query whose work more than doubles.
    fn find_violations(self) -> Vec<String> {
        let pairs = self.measure(FEW).into_iter().zip(self.measure(10 * FEW));
        let mut violations = Vec::new();
        for ((query, expected, few), (_, size, many)) in pairs {
            assert_eq!(size, expected, "{query} in {self:?}");
            if few.iter().zip(many).any(|(few, many)| many > 2 * few) {
                violations.push(format!("{query}: {few:?} became {many:?} in {self:?}"));
            }
        }
        violations
    }
}

fn assert_irrelevant_series_add_little_work(place: Place) {
    use Difference::*;
    let mut violations = Vec::new();
    for seed in testkit::vary_seeds(0..SEEDS) {
        for difference in [Label, Lifetime, Tenant, BeyondLimit] {
            let case = Case {
                seed: seed + SEEDS * place as u64,
                difference,
                place,
                has_series_times: true,
            };
            violations.extend(case.find_violations());
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn irrelevant_series_in_the_head_add_little_work() {
    assert_irrelevant_series_add_little_work(Place::Head);
}

#[test]
fn irrelevant_series_that_ended_today_add_little_work() {
    assert_irrelevant_series_add_little_work(Place::Ended);
}

#[test]
fn irrelevant_series_of_a_sealed_day_add_little_work() {
    assert_irrelevant_series_add_little_work(Place::Sealed);
}

#[test]
fn irrelevant_series_of_a_cold_day_add_little_work() {
    assert_irrelevant_series_add_little_work(Place::Cold);
}

/// Shows that the counters see the work that data format 7 saves.
#[test]
fn irrelevant_series_multiply_the_work_in_data_format_6() {
    for (difference, place) in [
        (Difference::Label, Place::Sealed),
        (Difference::Lifetime, Place::Ended),
    ] {
        let case = Case {
            seed: 0,
            difference,
            place,
            has_series_times: false,
        };
        assert!(case.find_violations().len() >= 4, "{case:?}");
    }
}

#[test]
fn label_names_of_whole_days_need_only_the_names() {
    let case = Case {
        seed: 0,
        difference: Difference::Label,
        place: Place::Sealed,
        has_series_times: true,
    };
    let mut cold = case.build(FEW);
    cold.restart_with_empty_cache();
    let request = build_series_select_request(Vec::new(), TimeRange::ALL);
    let shard = &cold.node.shard;
    let names = shard.series_reader().label_names(&request, 0).unwrap();
    assert_eq!(names, ["__name__", "instance", "namespace", "pod"]);
    assert!(shard.metrics.loaded_index_bytes.get() < 200);
}
