//! A simulated Kubernetes cluster: three deployments on three nodes, with the series of
//! kube-state-metrics, cAdvisor and the pods themselves.
//!
//! Eight minutes before the demo starts, `checkout` is rolled out from 1.7.3 to 1.8.0. The new
//! version needs more memory, and two of its three pods keep being killed at their limit. Times are
//! seconds since the start of the demo.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

use crate::{Histogram, Noise};

/// The job of the one target that serves all series. They keep their own `job` and `instance`
/// through `honor_labels`.
pub(crate) const JOB: &str = "kube-state-metrics";
pub(crate) const PORT: u16 = 8006;

/// The history and the live process both simulate from here, so that their counters agree.
pub(crate) const SIMULATED_FROM: i64 = -5_400;

const LATENCY: &str = "http_request_duration_seconds";
const NODES: [&str; 3] = ["node-a", "node-b", "node-c"];
/// The replicas of each deployment, one on each node.
const REPLICAS: usize = NODES.len();
const MEBIBYTE: f64 = 1_048_576.0;
const MEMORY_LIMIT: f64 = 256.0 * MEBIBYTE;

const LONG_AGO: i64 = -4 * 86_400;
/// With this time, no series ends between the history and the first scrapes, where nothing would
/// mark it stale: both crashing pods wait from half a minute before the start to four minutes after.
const ROLLOUT_AT: i64 = -480;
const SECONDS_UNTIL_READY: i64 = 10;
const SECONDS_UNTIL_KILLED: i64 = 20;

/// One version of a deployment, which is one ReplicaSet.
struct Revision {
    deployment: &'static str,
    version: &'static str,
    template_hash: &'static str,
    pod_suffixes: [&'static str; REPLICAS],
    created_at: i64,
    replaced_at: Option<i64>,
    endpoint: &'static str,
    requests_per_second: f64,
    base_latency: f64,
    memory: f64,
    /// The number of its last pods that need more memory than their limit.
    crashing_pods: usize,
}

const CHECKOUT: Revision = Revision {
    deployment: "checkout",
    version: "1.7.3",
    template_hash: "6b8f5c7d94",
    pod_suffixes: ["h2lqn", "t7wzc", "9dkxm"],
    created_at: LONG_AGO,
    replaced_at: Some(ROLLOUT_AT),
    endpoint: "/orders",
    requests_per_second: 18.0,
    base_latency: 0.015,
    memory: 140.0 * MEBIBYTE,
    crashing_pods: 0,
};

static REVISIONS: [Revision; 4] = [
    CHECKOUT,
    Revision {
        version: "1.8.0",
        template_hash: "7d4c9b6f58",
        pod_suffixes: ["b5rvp", "m4xjs", "q8zfw"],
        created_at: ROLLOUT_AT,
        replaced_at: None,
        memory: 225.0 * MEBIBYTE,
        crashing_pods: 2,
        ..CHECKOUT
    },
    Revision {
        deployment: "cart",
        version: "2.3.1",
        template_hash: "5f7b8d6c49",
        pod_suffixes: ["c6npt", "k9gsd", "w2hbl"],
        replaced_at: None,
        endpoint: "/items",
        requests_per_second: 30.0,
        base_latency: 0.01,
        memory: 90.0 * MEBIBYTE,
        ..CHECKOUT
    },
    Revision {
        deployment: "search",
        version: "4.0.6",
        template_hash: "84c6d5b7f9",
        pod_suffixes: ["f7jmr", "n5vqk", "x4tcz"],
        replaced_at: None,
        endpoint: "/products",
        requests_per_second: 24.0,
        base_latency: 0.03,
        memory: 170.0 * MEBIBYTE,
        ..CHECKOUT
    },
];

/// The state of a pod's only container at one time.
struct Container {
    restarts: u32,
    started_at: i64,
    is_running: bool,
    is_ready: bool,
}

/// The counters of a process, which a restart resets.
#[derive(Default)]
struct Requests {
    succeeded: u64,
    failed: u64,
    latency: Histogram,
}

struct Pod {
    revision: &'static Revision,
    /// Its position in the rollout, and the index of its node.
    replica: usize,
    /// Distinguishes its address and IDs from those of other pods.
    number: usize,
    requests: Requests,
    memory: f64,
}

impl Pod {
    /// A rolling update creates a pod when the previous one is ready.
    fn created_at(&self) -> i64 {
        self.revision.created_at + self.replica as i64 * SECONDS_UNTIL_READY
    }

    fn is_crashing(&self) -> bool {
        self.replica + self.revision.crashing_pods >= REPLICAS
    }

    /// Returns `None` while the pod does not exist.
    fn container_at(&self, now: i64) -> Option<Container> {
        let successor_ready_after = (self.replica as i64 + 1) * SECONDS_UNTIL_READY;
        let is_deleted =
            (self.revision.replaced_at).is_some_and(|at| now >= at + successor_ready_after);
        if now < self.created_at() || is_deleted {
            return None;
        }

        // The kubelet doubles its backoff after each crash, up to five minutes.
        let (mut started_at, mut restarts, mut backoff) = (self.created_at(), 0, 10);
        while self.is_crashing() && started_at + SECONDS_UNTIL_KILLED + backoff <= now {
            started_at += SECONDS_UNTIL_KILLED + backoff;
            restarts += 1;
            backoff = (backoff * 2).min(300);
        }
        let is_running = !self.is_crashing() || now < started_at + SECONDS_UNTIL_KILLED;
        Some(Container {
            restarts,
            started_at,
            is_running,
            is_ready: is_running && now >= started_at + SECONDS_UNTIL_READY,
        })
    }

    /// Simulates one second, in which `ready_pods` share the requests of the deployment.
    fn simulate_second(&mut self, now: i64, ready_pods: usize, noise: &mut Noise) {
        let Some(container) = self.container_at(now).filter(|it| it.is_running) else {
            self.requests = Requests::default();
            return;
        };
        let age = (now - container.started_at) as f64;
        self.memory = if self.is_crashing() {
            MEMORY_LIMIT * (0.4 + 0.6 * age / SECONDS_UNTIL_KILLED as f64)
        } else {
            self.revision.memory * (1.0 - 0.5 * (-age / 20.0).exp() + 0.03 * noise.next_fraction())
        };
        if !container.is_ready {
            return;
        }

        // A pod that is left alone is slower and fails some requests, but stays below the
        // thresholds of the other alerts, so that this incident pages once.
        let overload = REPLICAS as f64 / ready_pods as f64;
        let error_ratio = if ready_pods == 1 { 0.015 } else { 0.0002 };
        let wave = 1.0 + 0.05 * (now as f64 / 300.0 + self.revision.requests_per_second).sin();
        let rate = self.revision.requests_per_second * wave / ready_pods as f64;
        for _ in 0..(rate * (0.5 + noise.next_fraction())).round() as u32 {
            if noise.next_fraction() < error_ratio {
                self.requests.failed += 1;
            } else {
                self.requests.succeeded += 1;
            }
            let spread = 0.3 - (1.0 - noise.next_fraction()).ln();
            (self.requests.latency).observe(self.revision.base_latency * overload * spread);
        }
    }

    fn write_metrics(&self, out: &mut String, now: i64, demo_start: u64) {
        let Some(container) = self.container_at(now) else {
            return;
        };
        let Revision {
            deployment,
            version,
            template_hash,
            endpoint,
            ..
        } = self.revision;
        let replica_set = format!("{deployment}-{template_hash}");
        let name = format!("{replica_set}-{}", self.revision.pod_suffixes[self.replica]);
        let (node, host) = (NODES[self.replica], node_address(self.replica));
        let address = format!("10.244.{}.{}", self.replica, 20 + self.number);
        let image = format!("registry.example/shop/{deployment}:{version}");
        let id = scramble(self.number as u64);
        let uid = format!("{:08x}-5c1e-4b7a-9d20-{:012x}", id >> 32, id >> 16);
        let container_id = format!("{:016x}", scramble(id + u64::from(container.restarts)));
        let pod = format!(r#"namespace="shop",pod="{name}""#);

        // kube-state-metrics, about the pod.
        let mut write = |metric: &str, labels: &str, value: i64| {
            let labels = format!(r#"{pod},uid="{uid}"{labels}"#);
            write_sample(out, &format!("kube_pod_{metric}"), &labels, value);
        };
        let info = format!(
            r#",node="{node}",host_ip="{host}",pod_ip="{address}",host_network="false",created_by_kind="ReplicaSet",created_by_name="{replica_set}""#
        );
        write("info", &info, 1);
        let owner = format!(
            r#",owner_kind="ReplicaSet",owner_name="{replica_set}",owner_is_controller="true""#
        );
        write("owner", &owner, 1);
        write("created", "", demo_start as i64 + self.created_at());
        for phase in ["Pending", "Running", "Succeeded", "Failed", "Unknown"] {
            let labels = format!(r#",phase="{phase}""#);
            write("status_phase", &labels, (phase == "Running").into());
        }
        for (condition, holds) in condition_states(container.is_ready) {
            let labels = format!(r#",condition="{condition}""#);
            write("status_ready", &labels, holds.into());
        }

        // kube-state-metrics, about its container.
        let mut write = |metric: &str, labels: &str, value: i64| {
            let labels = format!(r#",container="{deployment}"{labels}"#);
            write(&format!("container_{metric}"), &labels, value);
        };
        let info = format!(
            r#",image="{image}",image_spec="{image}",container_id="containerd://{container_id}""#
        );
        write("info", &info, 1);
        let memory = format!(r#",node="{node}",resource="memory",unit="byte""#);
        write("resource_limits", &memory, MEMORY_LIMIT as i64);
        write("status_restarts_total", "", container.restarts.into());
        if !container.is_running {
            write("status_waiting_reason", r#",reason="CrashLoopBackOff""#, 1);
        }
        if !container.is_running || container.restarts > 0 {
            write("status_last_terminated_reason", r#",reason="OOMKilled""#, 1);
        }

        // cAdvisor.
        if container.is_running {
            let labels = format!(
                r#"job="kubelet",instance="{host}:10250",metrics_path="/metrics/cadvisor",node="{node}",{pod},container="{deployment}",image="{image}",name="{container_id}",id="/kubepods/burstable/pod{uid}/{container_id}""#
            );
            let bytes = self.memory.round();
            write_sample(out, "container_memory_working_set_bytes", &labels, bytes);
        }

        // The pod itself, which is a target only while it is ready.
        if container.is_ready {
            let target = format!(
                r#"job="{deployment}",instance="{address}:8080",{pod},container="{deployment}""#
            );
            write_sample(out, "up", &target, 1);
            let labels = format!(r#"{target},endpoint="{endpoint}""#);
            let requests = &self.requests;
            for (status, count) in [(200, requests.succeeded), (500, requests.failed)] {
                let labels = format!(r#"{labels},status="{status}""#);
                write_sample(out, "http_requests_total", &labels, count);
            }
            (requests.latency).write_exposition(out, LATENCY, &labels);
        }
    }
}

/// The simulated cluster. What it renders for a time does not depend on earlier calls.
pub(crate) struct Cluster {
    /// The Unix time at which the demo starts.
    demo_start: u64,
    now: i64,
    noise: Noise,
    pods: Vec<Pod>,
}

impl Cluster {
    pub(crate) fn new(demo_start: u64) -> Self {
        let pods = (0..REVISIONS.len() * REPLICAS).map(|number| Pod {
            revision: &REVISIONS[number / REPLICAS],
            replica: number % REPLICAS,
            number,
            requests: Requests::default(),
            memory: 0.0,
        });
        Self {
            demo_start,
            now: SIMULATED_FROM - 1,
            noise: Noise::new(PORT.into()),
            pods: pods.collect(),
        }
    }

    fn count_ready_pods(&self, deployment: &str) -> usize {
        (self.pods.iter())
            .filter(|pod| pod.revision.deployment == deployment)
            .filter_map(|pod| pod.container_at(self.now))
            .filter(|container| container.is_ready)
            .count()
    }

    /// Simulates the cluster up to `now`, in steps of a second.
    pub(crate) fn simulate_until(&mut self, now: i64) {
        while self.now < now {
            self.now += 1;
            let ready = (REVISIONS.each_ref()).map(|it| self.count_ready_pods(it.deployment));
            for pod in &mut self.pods {
                pod.simulate_second(self.now, ready[pod.number / REPLICAS], &mut self.noise);
            }
        }
    }

    pub(crate) fn render_metrics(&self) -> String {
        let mut text = String::with_capacity(64 << 10);
        let out = &mut text;
        for (index, node) in NODES.iter().enumerate() {
            let labels = format!(
                r#"node="{node}",internal_ip="{}",kubelet_version="v1.34.1""#,
                node_address(index)
            );
            write_sample(out, "kube_node_info", &labels, 1);
            for (status, holds) in condition_states(true) {
                let labels = format!(r#"node="{node}",condition="Ready",status="{status}""#);
                write_sample(out, "kube_node_status_condition", &labels, u8::from(holds));
            }
        }

        for revision in REVISIONS.iter().filter(|it| it.created_at <= self.now) {
            let (deployment, hash) = (revision.deployment, revision.template_hash);
            let labels = format!(
                r#"namespace="shop",replicaset="{deployment}-{hash}",owner_kind="Deployment",owner_name="{deployment}",owner_is_controller="true""#
            );
            write_sample(out, "kube_replicaset_owner", &labels, 1);

            if revision.replaced_at.is_none_or(|at| self.now < at) {
                let labels = format!(r#"namespace="shop",deployment="{deployment}""#);
                write_sample(out, "kube_deployment_spec_replicas", &labels, REPLICAS);
                let name = "kube_deployment_status_replicas_available";
                write_sample(out, name, &labels, self.count_ready_pods(deployment));
            }
        }

        for pod in &self.pods {
            pod.write_metrics(out, self.now, self.demo_start);
        }
        group_into_families(&text)
    }
}

/// Gives each metric family one block with its type, as the text format requires. Without the type,
/// a scrape would not normalize the bucket bounds as the history does.
fn group_into_families(samples: &str) -> String {
    let mut families: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for line in samples.lines() {
        let family = match line.split_once('{').map_or(line, |(name, _)| name) {
            name if name.starts_with(LATENCY) => (LATENCY, "histogram"),
            name if name.ends_with("_total") => (name, "counter"),
            name => (name, "gauge"),
        };
        families.entry(family).or_default().push(line);
    }
    let mut out = String::with_capacity(samples.len());
    for ((name, kind), lines) in families {
        let _ = writeln!(out, "# TYPE {name} {kind}\n{}", lines.join("\n"));
    }
    out
}

fn write_sample(out: &mut String, name: &str, labels: &str, value: impl Display) {
    let _ = writeln!(out, "{name}{{{labels}}} {value}");
}

/// kube-state-metrics has a series for each of the three states of a condition.
fn condition_states(is_true: bool) -> [(&'static str, bool); 3] {
    [("true", is_true), ("false", !is_true), ("unknown", false)]
}

fn node_address(index: usize) -> String {
    format!("10.0.0.{}", 11 + index)
}

/// Turns a small number into one that looks like a generated ID.
fn scramble(number: u64) -> u64 {
    (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
