//! Simulates Kubernetes clusters as kube-state-metrics and the applications report them. The
//! simulation knows what it does to them, which is the reference for the facts of a search.

use std::collections::BTreeMap;

use model::seam::fake::MemorySource;
use model::{Labels, stale_nan};

use crate::{MINUTE, START};

const MIB: f64 = 1_048_576.0;
pub(crate) const NODES: [&str; 3] = ["node-a", "node-b", "node-c"];

/// What happens to the deployment `checkout`, or around it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Incident {
    None,
    /// A new image, of whose three pods two are killed for memory.
    OutOfMemory,
    MissingImage,
    LowerCpuLimit,
    HugeRequest,
    ScaledToZero,
    LostNode,
    Eviction,
    /// A new revision with the same image, whose pod exits.
    BadSetting,
    /// The database in another namespace is scaled to zero.
    LostDatabase,
}

/// How kube-state-metrics is run and scraped.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Exporter {
    Plain,
    /// Objects without a pod or namespace get those of the exporter, whose pod is replaced.
    WithTargetLabels,
    WithoutHonorLabels,
    Twice,
    /// It lacks the owners of ReplicaSets, and the times of creation.
    Minimal,
    /// Another shard has the deployments and nodes, and is down from the onset on.
    WithLostShard,
}

struct Pod {
    workload: &'static str,
    revision: &'static str,
    position: usize,
    born: i64,
    image: &'static str,
    cpu: f64,
}

/// One cluster, whose series have the labels `place`.
pub(crate) struct Cluster {
    pub(crate) place: &'static str,
    pub(crate) exporter: Exporter,
    pub(crate) incident: Incident,
    /// The minute of the period in which the incident begins.
    pub(crate) onset: i64,
}

/// The samples of one minute, by series.
type Scrape = BTreeMap<String, f64>;

impl Cluster {
    pub(crate) fn store(&self, source: &mut MemorySource) {
        let mut previous = Scrape::new();
        let mut labels = BTreeMap::new();
        for minute in -125..=30 {
            let scrape = self.scrape(minute);
            let ended = previous.keys().filter(|it| !scrape.contains_key(*it));
            let ended = ended.map(|it| (it, stale_nan()));
            for (series, value) in ended.chain(scrape.iter().map(|it| (it.0, *it.1))) {
                let labels = (labels.entry(series.clone())).or_insert_with(|| self.parse(series));
                source.push(labels, START + minute * MINUTE, value);
            }
            previous = scrape;
        }
    }

    fn parse(&self, series: &str) -> Labels {
        let pairs = series.split(',').chain(self.place.split_terminator(','));
        let pairs = pairs.map(|it| it.split_once('=').unwrap_or(("__name__", it)));
        Labels::from_pairs(pairs).expect("valid labels")
    }

    fn has(&self, incident: Incident, minute: i64) -> bool {
        self.incident == incident && minute >= self.onset
    }

    fn pods(&self, minute: i64) -> Vec<Pod> {
        let old = |workload, position| Pod {
            workload,
            revision: "6d4f7b9c8",
            position,
            born: -5000,
            image: "1.7.3",
            cpu: 1.0,
        };
        let new = |position| Pod {
            revision: "85c9b7d64",
            born: self.onset,
            ..old("checkout", position)
        };
        let image = "1.8.0";
        let three = || (0..3).map(|it| old("checkout", it));
        let mut pods: Vec<Pod> = match self.incident {
            _ if minute < self.onset => three().collect(),
            Incident::OutOfMemory => (0..3).map(|it| Pod { image, ..new(it) }).collect(),
            Incident::LowerCpuLimit => (0..3)
                .map(|it| Pod {
                    cpu: 0.25,
                    ..new(it)
                })
                .collect(),
            Incident::MissingImage => three().chain([Pod { image, ..new(0) }]).collect(),
            Incident::HugeRequest => three()
                .chain([Pod {
                    cpu: 64.0,
                    ..new(0)
                }])
                .collect(),
            Incident::BadSetting => three().chain([new(0)]).collect(),
            Incident::ScaledToZero => Vec::new(),
            _ => three().collect(),
        };
        pods.push(old("web", 1));
        pods.extend((!self.has(Incident::LostDatabase, minute)).then(|| old("db", 1)));
        pods
    }

    /// Adds a series of kube-state-metrics.
    fn report(&self, scrape: &mut Scrape, minute: i64, series: &str, value: f64) {
        let own = format!(
            "pod=ksm-7f9c6d8b5-{}",
            if minute < 5 { "aaaaa" } else { "bbbbb" }
        );
        let own = ["namespace=monitoring", "container=ksm", &own];
        let mut series = series.to_owned();
        let mut instances = vec![1];
        match self.exporter {
            Exporter::Plain => {}
            Exporter::Twice => instances.push(2),
            Exporter::Minimal if series.contains("replicaset_owner") => return,
            Exporter::Minimal if series.contains("_created") => return,
            Exporter::Minimal => {}
            Exporter::WithLostShard if series.starts_with("kube_pod_") => {}
            Exporter::WithLostShard if minute < self.onset => instances = vec![2],
            Exporter::WithLostShard => return,
            Exporter::WithTargetLabels | Exporter::WithoutHonorLabels => {
                instances = vec![1 + i32::from(minute >= 5)];
                for label in own {
                    let name = format!(",{}", &label[..=label.find('=').expect("a pair")]);
                    if self.exporter == Exporter::WithoutHonorLabels {
                        series = series.replace(&name, &name.replace(',', ",exported_"));
                    }
                    if !series.contains(&name) {
                        series += &format!(",{label}");
                    }
                }
            }
        }
        for instance in instances {
            scrape.insert(
                format!("{series},job=ksm,instance=10.0.0.{instance}:80"),
                value,
            );
        }
    }

    fn scrape(&self, minute: i64) -> Scrape {
        let mut scrape = Scrape::new();
        let mut report = |series: String, value| self.report(&mut scrape, minute, &series, value);
        for node in NODES {
            let is_lost = node == NODES[0] && self.has(Incident::LostNode, minute);
            report(format!("kube_node_info,node={node}"), 1.0);
            report(
                format!("kube_node_status_allocatable,node={node},resource=cpu"),
                8.0,
            );
            for (status, holds) in [("true", !is_lost), ("unknown", is_lost)] {
                let series = format!("kube_node_status_condition,node={node},condition=Ready");
                report(format!("{series},status={status}"), f64::from(holds));
            }
        }
        let pods = self.pods(minute);
        for workload in ["checkout", "web", "db"] {
            let own = pods.iter().filter(|it| it.workload == workload);
            let labels = format!("namespace={},deployment={workload}", namespace_of(workload));
            let ready = own.clone().filter(|it| self.is_ready(it, minute)).count();
            report(
                format!("kube_deployment_spec_replicas,{labels}"),
                own.count().min(3) as f64,
            );
            report(
                format!("kube_deployment_status_replicas_available,{labels}"),
                ready as f64,
            );
        }
        pods.iter()
            .for_each(|pod| self.report_pod(pod, minute, &mut report));

        for pod in pods.iter().filter(|it| self.is_ready(it, minute)) {
            let (job, name) = (pod.workload, name_of(pod));
            let target = format!(
                "job={job},namespace={},pod={name},instance={name}",
                namespace_of(job)
            );
            scrape.insert(format!("up,{target}"), 1.0);
            let is_failing = job == "checkout" && self.has(self.incident, minute);
            let is_failing = is_failing && self.incident != Incident::None;
            scrape.insert(format!("error_ratio,{target}"), f64::from(is_failing));
        }
        scrape
    }

    /// Returns why the container of a pod keeps ending.
    fn crash_of(&self, pod: &Pod) -> Option<(&'static str, f64)> {
        match self.incident {
            _ if pod.born < self.onset => None,
            Incident::OutOfMemory if pod.position < 2 => Some(("OOMKilled", 137.0)),
            Incident::BadSetting => Some(("Error", 2.0)),
            _ => None,
        }
    }

    fn is_ready(&self, pod: &Pod, minute: i64) -> bool {
        let is_first = pod.workload == "checkout" && pod.position == 0 && minute >= self.onset;
        match self.incident {
            Incident::MissingImage | Incident::HugeRequest => pod.born < self.onset,
            Incident::LostNode | Incident::Eviction => !is_first,
            _ => self.crash_of(pod).is_none(),
        }
    }

    fn report_pod(&self, pod: &Pod, minute: i64, report: &mut impl FnMut(String, f64)) {
        let (name, namespace) = (name_of(pod), namespace_of(pod.workload));
        let (set, is_new) = (&name[..name.len() - 6], pod.born >= self.onset);
        let is_pending = is_new && self.incident == Incident::HugeRequest;
        let is_ready = self.is_ready(pod, minute);
        let owner = format!("owner_kind=Deployment,owner_name={}", pod.workload);
        report(
            format!("kube_replicaset_owner,namespace={namespace},replicaset={set},{owner}"),
            1.0,
        );
        let mut add = |metric: &str, labels: &str, value| {
            report(
                format!("kube_pod_{metric},namespace={namespace},pod={name}{labels}"),
                value,
            );
        };
        let node = if is_pending { "" } else { NODES[pod.position] };
        add("info", &format!(",node={node}"), 1.0);
        add(
            "owner",
            &format!(",owner_kind=ReplicaSet,owner_name={set}"),
            1.0,
        );
        add("created", "", ((START + pod.born * MINUTE) / 1000) as f64);
        add("status_phase", ",phase=Pending", f64::from(is_pending));
        add("status_ready", ",condition=true", f64::from(is_ready));
        let is_evicted = self.incident == Incident::Eviction && !is_ready;
        add("status_reason", ",reason=Evicted", f64::from(is_evicted));
        for bound in ["limits", "requests"] {
            let metric = format!("container_resource_{bound}");
            let cpu = if (bound == "requests") == is_pending {
                pod.cpu
            } else {
                1.0
            };
            add(&metric, ",container=app,resource=cpu", cpu);
            add(&metric, ",container=app,resource=memory", 256.0 * MIB);
        }
        if is_pending {
            return add("status_unschedulable", "", 1.0);
        }

        let image = format!(
            ",container=app,image=registry:5000/{}:{}",
            pod.workload, pod.image
        );
        add("container_info", &image, 1.0);
        let crash = self.crash_of(pod).filter(|_| minute > pod.born);
        let restarts = crash.map_or(0, |_| (minute - pod.born).min(3));
        add(
            "container_status_restarts_total",
            ",container=app",
            restarts as f64,
        );
        let mut waiting =
            (is_new && self.incident == Incident::MissingImage).then_some("ImagePullBackOff");
        if let Some((reason, code)) = crash {
            add(
                "container_status_last_terminated_reason",
                &format!(",container=app,reason={reason}"),
                1.0,
            );
            add(
                "container_status_last_terminated_exitcode",
                ",container=app",
                code,
            );
            waiting = Some("CrashLoopBackOff");
        }
        if let Some(reason) = waiting {
            add(
                "container_status_waiting_reason",
                &format!(",container=app,reason={reason}"),
                1.0,
            );
        }
    }
}

fn namespace_of(workload: &str) -> &'static str {
    if workload == "db" { "data" } else { "shop" }
}

fn name_of(pod: &Pod) -> String {
    format!("{}-{}-pod0{}", pod.workload, pod.revision, pod.position)
}
