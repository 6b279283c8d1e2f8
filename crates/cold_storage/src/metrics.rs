//! The metrics of cold storage.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use storage::cold::ColdAccess;

use crate::Activity;

type Labelled<M> = Family<[(&'static str, &'static str); 1], M>;

/// The purpose of a request to the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Get,
    Put,
    Delete,
    /// Reads or writes an object that records who owns the others.
    Marker,
    Manifest,
    List,
    /// Finds out whether the bucket responds, also during an outage.
    Probe,
}

/// The label of each [`Operation`], in its order.
const OPERATIONS: [&str; 7] = [
    "get", "put", "delete", "marker", "manifest", "list", "probe",
];

#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) files: Gauge,
    pub(crate) file_bytes: Gauge,
    pub(crate) waiting_files: Gauge,
    pub(crate) cache_bytes: Gauge,
    pub(crate) deleted_objects: Counter,
    problems: Labelled<Gauge>,
    requests: Labelled<Counter>,
    failures: Labelled<Counter>,
    bytes: Labelled<Counter>,
}

impl Metrics {
    pub(crate) fn new(registry: &mut Registry, access: &ColdAccess) -> Self {
        let metrics = Self::default();
        let registry = registry.sub_registry_with_prefix("isobar_cold_storage");
        for (name, help, gauge) in [
            (
                "files",
                "Day files of this node whose samples are in the bucket",
                &metrics.files,
            ),
            (
                "file_bytes",
                "Size of the day files of this node that are in the bucket",
                &metrics.file_bytes,
            ),
            (
                "waiting_files",
                "Day files of this node that are due to move to or from the bucket",
                &metrics.waiting_files,
            ),
            (
                "cache_bytes",
                "Size of the disk cache of cold storage",
                &metrics.cache_bytes,
            ),
        ] {
            registry.register(name, help, gauge.clone());
        }
        for (name, help, counter) in [
            (
                "deleted_objects",
                "Day files deleted from the bucket because no node needed them",
                &metrics.deleted_objects,
            ),
            (
                "bad_objects",
                "Reads that found an object missing or corrupt",
                &access.bad_objects,
            ),
            (
                "unchecked_samples",
                "Lookups for written samples that missed the cache, and found no stored sample",
                &access.unchecked_samples,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
        for (name, help, family) in [
            (
                "requests",
                "Requests to the bucket, without retries",
                &metrics.requests,
            ),
            (
                "request_failures",
                "Requests to the bucket that failed after their retries",
                &metrics.failures,
            ),
            (
                "transferred_bytes",
                "Bytes read from and written to the bucket",
                &metrics.bytes,
            ),
        ] {
            registry.register(name, help, family.clone());
            for operation in OPERATIONS {
                family.get_or_create(&[("operation", operation)]).inc_by(0);
            }
        }
        let help = "Whether an activity of cold storage has a problem, which the log and the web UI describe";
        registry.register("problem", help, metrics.problems.clone());
        for activity in Activity::ALL {
            metrics.set_problem(activity, false);
        }
        metrics
    }

    pub(crate) fn set_problem(&self, activity: Activity, has_problem: bool) {
        let labels = [("activity", activity.as_label())];
        self.problems.get_or_create(&labels).set(has_problem.into());
    }

    /// Counts a request that has transferred `bytes`, or has failed if that is `None`.
    pub(crate) fn count_request(&self, operation: Operation, bytes: Option<usize>) {
        let labels = [("operation", OPERATIONS[operation as usize])];
        self.requests.get_or_create(&labels).inc();
        match bytes {
            Some(bytes) => self.bytes.get_or_create(&labels).inc_by(bytes as u64),
            None => self.failures.get_or_create(&labels).inc(),
        };
    }
}
