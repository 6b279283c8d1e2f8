//! `--cluster.statefulset` against a mock API server, with the test acting as controller and
//! kubelet. `make test-kubernetes` uses a real cluster.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tests::cluster::{self, CLUSTER_TIMEOUT, fetch_status, is_healthy_status};
use tests::node::{Node, binary_path};
use tests::oracle::Writer;
use tests::pods::MockKubernetes;

const KIND: &str = "apps/v1/statefulsets";
const DAY: u64 = 86_400;

struct StatefulSet {
    dir: tempfile::TempDir,
    api: MockKubernetes,
    /// Running pods and their peer addresses, by ordinal.
    pods: BTreeMap<usize, (Node, String)>,
}

impl StatefulSet {
    fn new(replicas: usize) -> Result<Self> {
        let set = Self { dir: tempfile::tempdir()?, api: MockKubernetes::start()?, pods: BTreeMap::new() };
        let kubeconfig = json!({
            "current-context": "a", "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "clusters": [{"name": "a", "cluster": {"server": format!("http://{}", set.api.address)}}], "users": [{"name": "a", "user": {}}],
        });
        std::fs::write(set.kubeconfig(), kubeconfig.to_string())?;
        set.scale(replicas);
        Ok(set)
    }

    fn kubeconfig(&self) -> String {
        format!("{}/kubeconfig", self.dir.path().display())
    }

    fn scale(&self, replicas: usize) {
        self.api.put(
            KIND,
            json!({"metadata": {"namespace": "ns", "name": "db"}, "spec": {"replicas": replicas}}),
        );
    }

    /// Starts a pod, at a new address.
    fn start_pod(&mut self, ordinal: usize) -> Result<()> {
        let name = format!("db-{ordinal}");
        self.api.put("v1/pods", json!({"metadata": {"namespace": "ns", "name": name}}));
        let mut flags = ["--config.file=/dev/null", "--cluster.shards=3", "--cluster.statefulset=ns/db"]
            .map(String::from)
            .to_vec();
        flags.extend([
            format!("--node.name={name}"),
            format!("--cluster.kubeconfig-file={}", self.kubeconfig()),
        ]);
        flags.extend(self.pods.values().map(|(_, address)| format!("--cluster.join={address}")));
        self.pods.insert(ordinal, cluster::spawn(&self.dir.path().join(name), &flags)?);
        Ok(())
    }

    fn node(&mut self, ordinal: usize) -> &mut Node {
        &mut self.pods.get_mut(&ordinal).expect("a running pod").0
    }

    fn delete_pods(&mut self, ordinals: &[usize], grace_seconds: u64) -> Result<()> {
        for ordinal in ordinals {
            let metadata = json!({
                "namespace": "ns", "name": format!("db-{ordinal}"),
                "deletionTimestamp": "2030-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace_seconds,
            });
            self.api.put("v1/pods", json!({"metadata": metadata}));
        }
        ordinals.iter().try_for_each(|ordinal| self.node(*ordinal).signal("TERM"))
    }

    /// Waits for a pod to exit, and returns its log.
    fn wait_for_exit(&mut self, ordinal: usize) -> Result<String> {
        let (_, log) = self.pods.remove(&ordinal).context("a running pod")?.0.wait_for_exit()?;
        self.api.delete("v1/pods", "ns", &format!("db-{ordinal}"));
        Ok(log.join("\n"))
    }

    fn wait_for_status(
        &mut self,
        ordinal: usize,
        description: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Result<()> {
        self.node(ordinal).eventually(CLUSTER_TIMEOUT, description, |node| {
            Ok(predicate(&fetch_status(node)?).then_some(()))
        })
    }

    fn wait_for_note(&mut self, ordinal: usize, note: &str) -> Result<()> {
        self.wait_for_status(ordinal, note, |status| status["notes"].to_string().contains(note))
    }

    fn wait_healthy(&mut self) -> Result<()> {
        self.pods
            .values_mut()
            .filter(|(node, _)| node.address.is_empty())
            .try_for_each(|(node, _)| node.wait_until_ready())?;
        let count = self.pods.len();
        self.wait_for_status(0, "the cluster is healthy", |status| is_healthy_status(status, count))
    }

    fn write_round(&mut self, writer: &mut Writer) -> Result<()> {
        self.node(0).eventually(CLUSTER_TIMEOUT, "a write succeeds", |node| {
            Ok((writer.send_or_retry(&node.address)?.status < 300).then_some(()))
        })
    }
}

#[test]
fn deleted_pods_keep_the_quorum_and_a_lost_volume_is_replaced() -> Result<()> {
    // The size changes before the bootstrap, and the cluster then grows.
    let mut set = StatefulSet::new(3)?;
    let mut writer = Writer::new(1, 30);
    set.start_pod(0)?;
    set.scale(1);
    set.node(0).wait_until_ready()?;
    set.write_round(&mut writer)?;
    let address =
        fetch_status(set.node(0))?["members"][0]["address"].as_str().context("an address")?.to_owned();
    set.pods.get_mut(&0).context("a pod")?.1 = address;

    set.scale(3);
    (1..3).try_for_each(|ordinal| set.start_pod(ordinal))?;
    set.wait_healthy()?;
    ensure!(fetch_status(set.node(0))?["settings"]["replication-factor"] == "3");

    set.delete_pods(&[1, 2], DAY)?;
    set.wait_for_exit(1)?;
    set.wait_for_note(2, "would lose its quorum; waiting for db-1")?;
    set.write_round(&mut writer)?;
    ensure!(set.node(2).get("/metrics")?.1.contains("\nisobar_cluster_shutdown_delayed 1"));

    std::fs::remove_dir_all(set.dir.path().join("db-1"))?;
    set.start_pod(1)?;
    set.node(1).wait_until_ready()?;
    set.wait_for_exit(2)?;
    set.write_round(&mut writer)?;
    set.node(1).eventually(CLUSTER_TIMEOUT, "the new volume has every sample", |node| {
        writer.check_stored_samples(node).map(Some)
    })?;

    // A short grace period overrides the wait, and so does an uninstall.
    set.delete_pods(&[1], 30)?;
    ensure!(set.wait_for_exit(1)?.contains("grace period is ending"));
    set.api.delete(KIND, "ns", "db");
    set.delete_pods(&[0], DAY)?;
    ensure!(set.wait_for_exit(0)?.contains("the StatefulSet is deleted"));
    Ok(())
}

#[test]
fn a_scale_down_drains_and_removes_nodes_unless_too_few_would_remain() -> Result<()> {
    let mut set = StatefulSet::new(5)?;
    let mut writer = Writer::new(1, 30);
    (0..5).try_for_each(|ordinal| set.start_pod(ordinal))?;
    set.wait_healthy()?;
    set.write_round(&mut writer)?;

    let drained =
        |count| move |status: &Value| status.to_string().matches("\"drained\":true").count() == count;
    set.scale(4);
    set.wait_for_status(0, "one node is drained", drained(1))?;

    // Restart all pods, so that no running process has seen the smaller size.
    let mut kill =
        |ordinal| set.node(ordinal).signal("KILL").and_then(|()| set.wait_for_exit(ordinal)).map(drop);
    (0..5).try_for_each(&mut kill)?;
    set.scale(5);
    (0..5).try_for_each(|ordinal| set.start_pod(ordinal))?;
    (0..5).try_for_each(|ordinal| set.node(ordinal).wait_until_ready())?;
    set.wait_for_status(0, "the reverted scale-down undrains it", drained(0))?;
    set.wait_healthy()?;

    // One surplus pod is down, and the other must wait.
    set.node(4).signal("KILL")?;
    set.wait_for_exit(4)?;
    set.scale(2);
    set.delete_pods(&[3], DAY)?;
    set.wait_for_note(3, "delays its shutdown: the replication factor is 3")?;
    set.wait_for_note(0, "the scale-down is blocked")?;

    set.scale(3);
    set.wait_for_exit(3)?;
    set.wait_healthy()?;
    writer.check_stored_samples(set.node(0))?;

    set.scale(0);
    set.delete_pods(&[0, 1, 2], DAY)?;
    for ordinal in 0..3 {
        ensure!(!set.wait_for_exit(ordinal)?.contains("delays its shutdown"));
    }
    Ok(())
}

#[test]
fn the_peer_secret_is_created_once() -> Result<()> {
    let set = StatefulSet::new(3)?;
    let create = |cluster: &str| {
        let arguments = ["cluster", "create-secret", "peers", "--namespace=ns", "--cluster.name", cluster];
        Command::new(binary_path()).args(arguments).args(["--kubeconfig", &set.kubeconfig()]).output()
    };
    ensure!(create("eu")?.stdout.starts_with(b"created"));
    ensure!(create("eu")?.stdout.ends_with(b"unchanged\n"));
    let other = create("us")?;
    ensure!(
        !other.status.success() && String::from_utf8(other.stderr)?.contains("belongs to cluster \"eu\"")
    );
    Ok(())
}
