//! Simulates a small shop: three services with noisy traffic and pods that are replaced, their
//! hosts, a database and queues.

use std::collections::HashMap;
use std::f64::consts::TAU;

use model::Labels;
use model::seam::SeriesData;
use model::seam::fake::MemorySource;
use testkit::Random;

use crate::{MINUTE, START};

const INTERVAL: i64 = 30_000;
const SECONDS: f64 = INTERVAL as f64 / 1000.0;
pub(crate) const JOBS: [&str; 3] = ["pay", "cart", "search"];
/// Each route with its share of the requests and its usual duration.
pub(crate) const ROUTES: [(&str, f64, f64); 4] = [
    ("/list", 0.55, 0.03),
    ("/get", 0.3, 0.015),
    ("/charge", 0.12, 0.12),
    ("/export", 0.03, 0.4),
];
pub(crate) const DEPENDENCIES: [&str; 2] = ["db", "cache"];
pub(crate) const QUEUES: [&str; 3] = ["orders", "mail", "audit"];
pub(crate) const HOSTS: usize = 5;
const BOUNDS: [f64; 7] = [0.01, 0.025, 0.1, 0.25, 1.0, 2.5, f64::INFINITY];

/// What goes wrong in the first job.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    None,
    /// Version 1.5.0 replaces this many pods, and does no harm.
    Deployment(usize),
    /// Version 1.5.0 replaces this many pods, and fails requests.
    Version(usize),
    Route(&'static str),
    Host(usize),
    Dependency(&'static str),
    /// The first pod leaks memory, and gets slower.
    Leak,
    Queue(&'static str),
}

struct Pod {
    name: String,
    host: usize,
    version: &'static str,
    born: i64,
    /// How much slower and larger than others it is.
    weight: f64,
    heap: f64,
}

pub(crate) struct World {
    random: Random,
    fault: Fault,
    onset: i64,
    time: i64,
    /// The value of each series so far, and its samples.
    series: HashMap<String, (f64, SeriesData)>,
}

fn normal(random: &mut Random) -> f64 {
    let radius = (-2.0 * (1.0 - random.fraction()).ln()).sqrt();
    radius * (TAU * random.fraction()).cos()
}

pub(crate) fn poisson(random: &mut Random, mean: f64) -> f64 {
    if mean > 20.0 {
        return (mean + mean.sqrt() * normal(random)).round().max(0.0);
    }
    let (mut count, mut product) = (0.0, random.fraction());
    while product > (-mean).exp() {
        (count, product) = (count + 1.0, product * random.fraction());
    }
    count
}

impl World {
    pub(crate) fn simulate(seed: u64, fault: Fault) -> MemorySource {
        let mut random = Random::new(seed);
        let mut world = Self {
            onset: START + random.in_range(3..20) * MINUTE,
            random,
            fault,
            time: START - 130 * MINUTE,
            series: HashMap::new(),
        };
        let mut jobs = JOBS.map(|job| {
            let count = 3 + world.random.below(3);
            let pods = Vec::from_iter((0..count).map(|it| world.new_pod(job, it, 0)));
            (job, pods, 5.0 + 80.0 * world.random.fraction())
        });
        let phase = TAU * world.random.fraction();
        while world.time <= START + 30 * MINUTE {
            let daily = 1.0 + 0.5 * (phase + TAU * world.time as f64 / 864e5).sin();
            for (job, pods, traffic) in &mut jobs {
                world.replace_pods(job, pods);
                let traffic = *traffic * daily * world.drift(job, 0.08) / pods.len() as f64;
                (pods.iter_mut().enumerate())
                    .for_each(|(at, it)| world.serve(job, at, it, traffic));
            }
            world.run_infrastructure(daily);
            world.time += INTERVAL;
        }
        let mut source = MemorySource::new();
        let series = world.series.into_values().map(|(_, series)| series);
        (series.filter(|it| !it.values.is_empty())).for_each(|it| source.insert(it));
        source
    }

    fn normal(&mut self) -> f64 {
        normal(&mut self.random)
    }

    fn poisson(&mut self, mean: f64) -> f64 {
        poisson(&mut self.random, mean)
    }

    /// Returns a factor around 1 that drifts slowly.
    fn drift(&mut self, name: &str, deviation: f64) -> f64 {
        let step = self.normal() * deviation * 0.3;
        let entry = self.series.entry(format!("drift {name}"));
        let (value, _) = entry.or_default();
        *value = 0.955 * *value + step;
        value.exp()
    }

    /// Returns a factor with noise and rare peaks.
    fn noise(&mut self, deviation: f64) -> f64 {
        let peak = if self.random.chance_one_in(150) {
            4.0
        } else {
            1.0
        };
        (self.normal() * deviation).exp() * peak
    }

    /// Stores a sample of the series `name,label=value,…`.
    fn update(&mut self, series: String, new_value: impl FnOnce(f64) -> f64) {
        let (value, data) = self.series.entry(series).or_insert_with_key(|text| {
            let pairs = (text.split(',')).map(|it| it.split_once('=').unwrap_or(("__name__", it)));
            let data = SeriesData {
                labels: Labels::from_pairs(pairs).expect("valid labels"),
                ..SeriesData::default()
            };
            (0.0, data)
        });
        *value = new_value(*value);
        if data.timestamps.last() != Some(&self.time) {
            data.timestamps.push(self.time);
            data.values.push(*value);
        }
    }

    fn set(&mut self, series: String, value: f64) {
        self.update(series, |_| value);
    }

    /// Adds to a counter, which exists from its first event on.
    fn add(&mut self, series: String, amount: f64) {
        if amount > 0.0 || self.series.contains_key(&series) {
            self.update(series, |value| value + amount);
        }
    }

    fn observe(&mut self, name: &str, labels: &str, count: f64, mean: f64) {
        let mean = mean * (self.normal() / (count + 1.0).sqrt()).exp();
        let (mut below, mut share_below) = (0.0, 0.0);
        for bound in BOUNDS {
            let share = 1.0 - (-bound / mean).exp();
            let expected = count * (share - share_below) + self.random.fraction();
            below = if share < 1.0 {
                count.min(below + expected.floor())
            } else {
                count
            };
            share_below = share;
            let series = format!("{name}_bucket,{labels},le={bound}");
            self.update(series.replace("=inf", "=+Inf"), |value| value + below);
        }
        self.update(format!("{name}_sum,{labels}"), |value| value + count * mean);
        self.update(format!("{name}_count,{labels}"), |value| value + count);
    }

    fn new_pod(&mut self, job: &str, host: usize, born: i64) -> Pod {
        Pod {
            name: format!("{job}-{}", self.random.hex_digits(5)),
            host: host % HOSTS,
            version: "1.4.2",
            born,
            weight: (self.normal() * 0.08).exp(),
            heap: 50e6,
        }
    }

    fn replace_pods(&mut self, job: &str, pods: &mut [Pod]) {
        let deployed = match self.fault {
            Fault::Deployment(count) | Fault::Version(count) if job == JOBS[0] => count,
            _ => 0,
        };
        for (position, pod) in pods.iter_mut().enumerate() {
            let is_turn = position < deployed && self.time == self.onset + position as i64 * MINUTE;
            let may_churn = position > 0 || self.time < START;
            if is_turn || may_churn && self.random.chance_one_in(400) {
                let version = if is_turn { "1.5.0" } else { pod.version };
                *pod = Pod {
                    version,
                    ..self.new_pod(job, pod.host, self.time)
                };
            }
        }
    }

    fn has(&self, fault: Fault) -> bool {
        self.fault == fault && self.time >= self.onset
    }

    fn serve(&mut self, job: &str, position: usize, pod: &mut Pod, traffic: f64) {
        let target = format!(
            "job={job},namespace=shop,instance={},node=n{}",
            pod.name, pod.host
        );
        let is_first = job == JOBS[0];
        let age = (self.time - pod.born) as f64 / MINUTE as f64;
        let leaked = match is_first && position == 0 && self.has(Fault::Leak) {
            true => (self.time - self.onset) as f64 / MINUTE as f64,
            false => 0.0,
        };
        let slowness = pod.weight
            * self.drift(&format!("{job} latency"), 0.05)
            * if age < 2.0 { 1.6 } else { 1.0 }
            * if self.has(Fault::Host(pod.host)) {
                4.0
            } else {
                1.0
            }
            * (1.0 + leaked / 4.0);

        let mut waiting = 0.0;
        for dependency in DEPENDENCIES {
            let is_slow = is_first && self.has(Fault::Dependency(dependency));
            let duration = if is_slow { 0.08 } else { 0.005 } * self.noise(0.1);
            let calls = self.poisson(2.0 * traffic * SECONDS);
            let labels = format!("{target},dependency={dependency}");
            self.observe("client_duration_seconds", &labels, calls, duration);
            waiting += duration;
        }
        for (route, share, duration) in ROUTES {
            let is_broken = self.has(Fault::Route(route))
                || matches!(self.fault, Fault::Version(_)) && pod.version == "1.5.0";
            let error_share = if is_first && is_broken { 0.2 } else { 0.002 };
            let expected = traffic * share * SECONDS;
            let mut count = 0.0;
            for (status, share) in [(200, 0.99 - error_share), (404, 0.01), (500, error_share)] {
                let requests = self.poisson(expected * share);
                let series = format!("http_requests_total,{target},route={route},status={status}");
                self.add(series, requests);
                count += requests;
            }
            let duration = duration * slowness * self.noise(0.1) + waiting;
            let labels = format!("{target},route={route}");
            self.observe("http_duration_seconds", &labels, count, duration);
        }

        pod.heap = if pod.heap > 150e6 {
            50e6
        } else {
            pod.heap + 2e7 * self.random.fraction()
        };
        let resident = pod.weight * 300e6 * (1.0 - 0.6 * (-age / 20.0).exp()) + leaked * 40e6;
        let cpu = SECONDS * traffic * 0.01 * self.noise(0.1) * if age < 3.0 { 2.5 } else { 1.0 };
        let in_flight = self.poisson(traffic * (0.05 * slowness + waiting));
        let goroutines = (40.0 * self.drift(&pod.name, 0.15)).round();
        self.set(format!("up,{target}"), 1.0);
        self.set(
            format!("app_build_info,{target},version={}", pod.version),
            1.0,
        );
        self.set(
            format!("go_memstats_heap_bytes,{target}"),
            pod.heap + leaked * 40e6,
        );
        self.set(format!("process_resident_memory_bytes,{target}"), resident);
        self.set(
            format!("process_uptime_seconds,{target}"),
            (age * 60.0).min(1e5 + age),
        );
        self.add(format!("process_cpu_seconds_total,{target}"), cpu);
        self.set(format!("http_in_flight,{target}"), in_flight);
        self.set(format!("go_goroutines,{target}"), goroutines);
    }

    fn run_infrastructure(&mut self, daily: f64) {
        for host in 0..HOSTS {
            let target = format!("job=node,instance=n{host}:9100,node=n{host}");
            let factor = if self.has(Fault::Host(host)) {
                6.0
            } else {
                1.0
            };
            let load = daily * factor * self.drift(&target, 0.25) * self.noise(0.1);
            self.set(format!("node_load1,{target}"), load);
            let written = 1e6 * self.random.fraction();
            self.update(format!("node_disk_used_bytes,{target}"), |it| {
                it.max(1e8) + written
            });
            // A job runs for four minutes of each hour.
            let is_busy = (self.time / MINUTE + 13 * host as i64) % 60 < 4;
            let read = self.poisson(if is_busy { 5e4 } else { 1e3 });
            self.add(format!("node_disk_reads_total,{target}"), read);
        }
        for queue in QUEUES {
            let labels = format!("job=broker,namespace=shop,instance=broker-0,queue={queue}");
            let published = self.poisson(5.0 * daily * SECONDS);
            let capacity = match self.has(Fault::Queue(queue)) {
                true => 0.0,
                false => self.poisson(5.3 * daily * SECONDS),
            };
            let mut consumed = 0.0;
            self.update(format!("queue_messages,{labels}"), |depth| {
                consumed = capacity.min(depth + published);
                depth + published - consumed
            });
            self.add(format!("queue_published_total,{labels}"), published);
            self.add(format!("queue_consumed_total,{labels}"), consumed);
        }
    }
}
