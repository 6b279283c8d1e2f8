//! Decides whether a node may rely on its Prometheus Operator objects.
//!
//! A node that reads a change from the API server records a digest of its objects in the meta group,
//! under `operator-objects/SELECTION`. Objects from a node's disk are outdated if they differ from
//! that record, which outlasts the node that wrote it. Outdated objects count as none.

use std::time::Duration;

use config::{LoadedConfig, ObjectsVersion};
use model::Failure;
use parking_lot::Mutex;
use replication::coordination::Coordinator;
use tokio::sync::watch;

use crate::compare::{ComparisonResult, OperatorObjects};

/// How long a role may be without the objects before the cluster alerts without them.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What a node does with the Prometheus Operator objects that it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectsUse {
    /// Nothing newer is known, so it uses them.
    Current,
    /// They are outdated, so it leaves their work to other nodes.
    Withheld,
    /// They are outdated, but no other node does their work.
    LastResort,
}

pub(crate) struct ObjectsJudge {
    coordinator: Coordinator,
    /// The version that this node last read from the API server, and whether it has been recorded.
    last_read: Mutex<Option<(ObjectsVersion, bool)>>,
    /// The monotonic time since which a role of this node has had no node with the objects.
    awaited_since: Mutex<Option<Duration>>,
    objects_use: watch::Sender<ObjectsUse>,
}

fn record_key(version: &ObjectsVersion) -> Vec<u8> {
    format!("operator-objects/{:016x}", version.selection).into_bytes()
}

fn record_value(version: &ObjectsVersion) -> Vec<u8> {
    version.contents.to_be_bytes().into()
}

impl ObjectsJudge {
    pub(crate) fn new(coordinator: Coordinator) -> Self {
        Self {
            coordinator,
            last_read: Mutex::default(),
            awaited_since: Mutex::default(),
            objects_use: watch::Sender::new(ObjectsUse::Current),
        }
    }

    pub(crate) fn watch_use(&self) -> watch::Receiver<ObjectsUse> {
        self.objects_use.subscribe()
    }

    pub(crate) fn decide_use(
        &self,
        version: Option<ObjectsVersion>,
        comparison: &ComparisonResult,
    ) -> ObjectsUse {
        // The record is unreadable only while the node stops.
        let is_outdated = version.filter(|it| it.is_from_disk).is_some_and(|it| {
            let record = self.coordinator.get(&record_key(&it));
            record.is_ok_and(|record| record.is_some_and(|record| record != record_value(&it)))
        });
        match (is_outdated, comparison.is_last_resort) {
            (false, _) => ObjectsUse::Current,
            (true, false) => ObjectsUse::Withheld,
            (true, true) => ObjectsUse::LastResort,
        }
    }

    /// Takes note of the active configuration, and returns the state to publish.
    pub(crate) fn observe(
        &self,
        loaded: &LoadedConfig,
        comparison: &ComparisonResult,
        now: Duration,
    ) -> OperatorObjects {
        let version = loaded.operator_objects_version;
        if let Some(version) = version.filter(|it| !it.is_from_disk) {
            let mut last_read = self.last_read.lock();
            if last_read.is_none_or(|(last, _)| last != version) {
                *last_read = Some((version, false));
            }
        }
        let decided = self.decide_use(version, comparison);
        (self.objects_use).send_if_modified(|it| std::mem::replace(it, decided) != decided);

        let lacks_objects = loaded.lacks_operator_objects || decided != ObjectsUse::Current;
        let mut since = self.awaited_since.lock();
        *since =
            (lacks_objects && comparison.awaits_operator_objects).then(|| since.unwrap_or(now));
        match *since {
            _ if !lacks_objects => OperatorObjects::Known,
            Some(since) if now >= since + TIMEOUT => OperatorObjects::Missing,
            _ => OperatorObjects::Awaited,
        }
    }

    /// Records each version once. A node that has lost the API server must not restore its old one.
    pub(crate) async fn record_last_read(&self) -> Result<(), Failure> {
        let Some((version, false)) = *self.last_read.lock() else {
            return Ok(());
        };
        let (key, value) = (record_key(&version), Some(record_value(&version)));
        let before = self.coordinator.get(&key)?;
        let is_recorded = before == value
            || (self.coordinator)
                .compare_and_set(vec![(key.clone(), before)], vec![(key, value)])
                .await?;
        let mut last_read = self.last_read.lock();
        if *last_read == Some((version, false)) {
            *last_read = Some((version, is_recorded));
        }
        Ok(())
    }
}
