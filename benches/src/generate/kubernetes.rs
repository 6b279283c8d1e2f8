//! Generates the series of a Kubernetes cluster that replaces 30 % of its pods each hour.
//!
//! Every series has 25 labels of about 1 KB in all, and ends with a staleness marker. A pod has
//! series on its own target, on its node's kubelet, and on the one kube-state-metrics.

use testkit::Random;

use super::Request;
use super::request_writer::{RequestWriter, encode_labels, stale_marker};

/// The number of series of one pod.
pub const SERIES_PER_POD: usize = 50;
const LABELS_PER_SERIES: usize = 25;
const REPLACED_PER_HOUR: f64 = 0.3;
const PODS_PER_NODE: usize = 25;
const TEAMS: [&str; 6] = ["billing", "ledger", "media", "routing", "accounts", "maps"];
const BOUNDS: [&str; 10] = [
    "0.01", "0.025", "0.05", "0.1", "0.25", "0.5", "1.0", "2.5", "10.0", "+Inf",
];

#[derive(Clone, Copy, Debug)]
enum Values {
    /// Grows by this share of the pod's requests.
    Counter(f64),
    Gauge,
    One,
}

#[derive(Debug)]
struct Pod {
    series: Vec<(Vec<u8>, Values, f64)>,
    scrape_offset_ms: i64,
    started_ms: i64,
    ends_ms: i64,
}

/// Generates the samples of the cluster, period after period.
#[derive(Debug)]
pub struct KubernetesGenerator {
    pods: Vec<Pod>,
    nodes: usize,
    time_ms: i64,
    interval_ms: i64,
    rng: Random,
}

impl KubernetesGenerator {
    /// Starts a cluster of `pods` pods whose first scrapes are at `start_ms`.
    pub fn new(pods: usize, start_ms: i64, interval_ms: i64) -> Self {
        let mut generator = Self {
            pods: Vec::new(),
            nodes: pods.div_ceil(PODS_PER_NODE),
            time_ms: start_ms,
            interval_ms,
            rng: Random::new(7),
        };
        generator.pods = Vec::from_iter((0..pods).map(|_| generator.start_pod(start_ms)));
        generator
    }

    /// Returns the requests for the next `scrapes` scrapes. They may be sent in any order.
    pub fn next_requests(&mut self, scrapes: i64) -> Vec<Request> {
        let (from, interval) = (self.time_ms, self.interval_ms);
        self.time_ms += scrapes * interval;
        let mut writer = RequestWriter::default();
        let mut due = std::mem::take(&mut self.pods);
        while let Some(mut pod) = due.pop() {
            let times = from.max(pod.started_ms)..self.time_ms.min(pod.ends_ms + 1);
            let scrapes = Vec::from_iter(times.step_by(interval as usize).map(|time| {
                let requests = (200.0 + 100.0 * self.rng.fraction()).round();
                (time, requests)
            }));
            for (labels, values, value) in &mut pod.series {
                let samples = scrapes.iter().map(|(time, requests)| {
                    *value = match values {
                        _ if *time == pod.ends_ms => stale_marker(),
                        Values::Counter(share) => *value + (requests * *share).floor(),
                        Values::Gauge => 4096.0 * self.rng.in_range(60_000..60_200) as f64,
                        Values::One => 1.0,
                    };
                    (time + pod.scrape_offset_ms, *value)
                });
                writer.add_floats(labels, samples);
            }
            if pod.ends_ms < self.time_ms {
                due.push(self.start_pod(pod.ends_ms));
            } else {
                self.pods.push(pod);
            }
        }
        writer.finish()
    }

    fn start_pod(&mut self, started_ms: i64) -> Pod {
        let hours = -(1.0 - self.rng.fraction()).ln() / REPLACED_PER_HOUR;
        let scrapes = 2 + (hours * 3.6e6) as i64 / self.interval_ms;
        Pod {
            series: self.series_of_new_pod(),
            scrape_offset_ms: self.rng.in_range(0..self.interval_ms),
            started_ms,
            ends_ms: started_ms + scrapes * self.interval_ms,
        }
    }

    fn series_of_new_pod(&mut self) -> Vec<(Vec<u8>, Values, f64)> {
        let (team, node) = (self.rng.pick(&TEAMS), self.rng.below(self.nodes));
        let (uid, container) = (self.rng.hex_digits(32), self.rng.hex_digits(64));
        let workload = format!("{team}-backend-7c9d5f6b84");
        let pod = format!("{workload}-{}", &uid[..8]);
        let node_name = format!("gke-production-west-general-pool-4f1c9a2e-{node:04}");
        let image = format!(
            "images.example.com/{team}/backend@sha256:{:0>64}",
            team.len()
        );
        let cgroup = format!("/kubepods/burstable/pod{uid}/{container}");
        let shared = [
            ("namespace", team),
            ("pod", &pod),
            ("uid", &uid),
            ("node", &node_name),
            ("container", "backend"),
            ("container_id", &container),
            ("id", &cgroup),
            ("image", &image),
        ];
        // The labels of the pod and its node, as `labelmap` copies them.
        let mapped = Vec::from_iter((0..LABELS_PER_SERIES).map(|number| {
            let value = format!("{team}-production-{number}");
            (format!("label_example_com_key_{number}"), value)
        }));

        let mut series = Vec::new();
        let mut add = |name: &str, target: (&str, &str), own: &[(&str, &str)], values| {
            let mut labels = vec![
                ("__name__", name),
                ("job", target.0),
                ("instance", target.1),
            ];
            labels.extend(shared.iter().chain(own));
            labels.extend(mapped.iter().map(|(name, value)| (&**name, &**value)));
            series.push((encode_labels(&labels[..LABELS_PER_SERIES]), values, 0.0));
        };

        for route in ["/v3/customers/{id}/documents", "/v3/search"] {
            for (position, bound) in (1..).zip(BOUNDS) {
                let own = [("route", route), ("le", bound)];
                let values = Values::Counter(1.0 - 0.3_f64.powi(position));
                add("request_seconds_bucket", (team, &pod), &own, values);
            }
            for (code, share) in [("200", 0.95), ("404", 0.04), ("500", 0.0034)] {
                let own = [("route", route), ("code", code)];
                add("requests_total", (team, &pod), &own, Values::Counter(share));
            }
        }
        let kubelet = ("kubelet", &*node_name);
        let cpu = Values::Counter(0.05);
        add("container_cpu_usage_seconds_total", kubelet, &[], cpu);
        let memory = Values::Gauge;
        add("container_memory_working_set_bytes", kubelet, &[], memory);
        let state = ("kube-state-metrics", "kube-state-metrics:8080");
        let owner = [("owner_name", &*workload)];
        add("kube_pod_owner", state, &owner, Values::One);
        for number in 0..7 {
            let (gauge, counter) = (Values::Gauge, Values::Counter(f64::from(number)));
            add(&format!("runtime_{number}_bytes"), (team, &pod), &[], gauge);
            add(&format!("container_{number}_total"), kubelet, &[], counter);
            add(
                &format!("kube_pod_status_{number}"),
                state,
                &[],
                Values::One,
            );
        }
        series
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_keeps_its_size_while_it_replaces_pods() {
        let mut generator = KubernetesGenerator::new(100, 0, 600_000);
        let requests = generator.next_requests(12);
        let samples: u64 = requests.iter().map(|request| request.samples).sum();
        let stale_markers = samples as usize - 12 * 100 * SERIES_PER_POD;
        let replaced = stale_markers / SERIES_PER_POD;
        assert!((30..80).contains(&replaced), "{replaced}");
        assert_eq!(generator.pods.len(), 100);
    }
}
