//! Tests `--cluster.statefulset` against a mock Kubernetes API server, with the test acting as
//! controller and kubelet. `make test-kubernetes` uses a real cluster.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testkit::node::{Node, binary_path};
use tests::cluster::{fetch_status, is_healthy_status, run_cluster_command};
use tests::launcher::Launcher;
use tests::mock_kubernetes::MockKubernetes;
use tests::oracle::Writer;

const STATEFULSETS_PATH: &str = "apps/v1/statefulsets";
const DAY: u64 = 86_400;

struct StatefulSet {
    dir: tempfile::TempDir,
    api: MockKubernetes,
    /// Running pods and their peer addresses, by ordinal.
    pods: BTreeMap<usize, (Node, String)>,
    /// Addresses that all pods join, besides those of the running pods.
    extra_peers: Vec<String>,
}

impl StatefulSet {
    fn new(replicas: usize) -> Result<Self> {
        let set = Self {
            dir: tempfile::tempdir()?,
            api: MockKubernetes::start()?,
            pods: BTreeMap::new(),
            extra_peers: Vec::new(),
        };
        std::fs::write(set.kubeconfig_path(), set.api.kubeconfig())?;
        set.set_replicas(replicas);
        Ok(set)
    }

    fn kubeconfig_path(&self) -> String {
        format!("{}/kubeconfig", self.dir.path().display())
    }

    fn set_replicas(&self, replicas: usize) {
        self.api.put_object(
            STATEFULSETS_PATH,
            json!({"metadata": {"namespace": "ns", "name": "db"}, "spec": {"replicas": replicas}}),
        );
    }

    /// Starts the node of the pod with `ordinal`. Each start uses a new address.
    fn start_pod(&mut self, ordinal: usize) -> Result<()> {
        let name = format!("db-{ordinal}");
        self.api.put_object(
            "v1/pods",
            json!({"metadata": {"namespace": "ns", "name": name}, "spec": {"nodeName": format!("m{ordinal}")}}),
        );
        let kubeconfig = format!("--cluster.kubeconfig-file={}", self.kubeconfig_path());
        let flags = [
            "--config.file=/dev/null",
            "--cluster.shards=3",
            "--cluster.statefulset=ns/db",
            &kubeconfig,
        ];
        let mut peers = self.extra_peers.clone();
        peers.extend(self.pods.values().map(|(_, address)| address.clone()));
        let member = Launcher::without_defaults(self.dir.path(), &flags).member(&name);
        self.pods
            .insert(ordinal, member.join(&peers).spawn_with_address()?);
        Ok(())
    }

    fn pod_node(&mut self, ordinal: usize) -> &mut Node {
        &mut self.pods.get_mut(&ordinal).expect("a running pod").0
    }

    fn delete_pods(&mut self, ordinals: &[usize], grace_seconds: u64) -> Result<()> {
        for ordinal in ordinals {
            let metadata = json!({
                "namespace": "ns", "name": format!("db-{ordinal}"),
                "deletionTimestamp": "2030-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace_seconds,
            });
            self.api
                .put_object("v1/pods", json!({"metadata": metadata}));
        }
        ordinals
            .iter()
            .try_for_each(|ordinal| self.pod_node(*ordinal).send_signal("TERM"))
    }

    /// Waits for a pod to exit, and returns its log.
    fn wait_for_exit(&mut self, ordinal: usize) -> Result<String> {
        let (_, log) = self
            .pods
            .remove(&ordinal)
            .context("a running pod")?
            .0
            .wait_for_exit()?;
        self.api
            .delete_object("v1/pods", "ns", &format!("db-{ordinal}"));
        Ok(log.join("\n"))
    }

    fn wait_for_status(
        &mut self,
        ordinal: usize,
        description: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Result<()> {
        self.pod_node(ordinal).wait_for_some(description, |node| {
            Ok(predicate(&fetch_status(node)?).then_some(()))
        })
    }

    fn wait_for_note_in_cluster_status(&mut self, ordinal: usize, note: &str) -> Result<()> {
        self.wait_for_status(ordinal, note, |status| {
            status["notes"].to_string().contains(note)
        })
    }

    fn wait_until_healthy(&mut self) -> Result<()> {
        self.pods
            .values_mut()
            .filter(|(node, _)| node.address.is_empty())
            .try_for_each(|(node, _)| node.wait_until_ready())?;
        let count = self.pods.len();
        self.wait_for_status(0, "the cluster is healthy", |status| {
            is_healthy_status(status, count)
        })
    }

    fn wait_for_zones(&mut self, expected: &[&str]) -> Result<()> {
        self.wait_for_status(0, &format!("the zones are {expected:?}"), |status| {
            let members = status["members"].as_array().into_iter().flatten();
            let mut zones = Vec::from_iter(members.filter_map(|it| it["zone"].as_str()));
            zones.sort_unstable();
            zones == expected
        })
    }

    fn kill_pod(&mut self, ordinal: usize) -> Result<()> {
        self.pod_node(ordinal).send_signal("KILL")?;
        self.wait_for_exit(ordinal).map(drop)
    }

    fn write_sample_round(&mut self, writer: &mut Writer) -> Result<()> {
        self.pod_node(0).wait_for_some("a write succeeds", |node| {
            Ok((writer.retry_or_send_next_write(&node.address)?.status < 300).then_some(()))
        })
    }
}

#[test]
fn deleted_pods_keep_the_quorum_and_a_lost_volume_is_replaced() -> Result<()> {
    // Scale the StatefulSet down to one pod before the cluster bootstraps, then up to three.
    let mut set = StatefulSet::new(3)?;
    let mut writer = Writer::new(1, 30);
    set.start_pod(0)?;
    set.set_replicas(1);
    set.pod_node(0).wait_until_ready()?;
    set.write_sample_round(&mut writer)?;
    let address = fetch_status(set.pod_node(0))?["members"][0]["address"]
        .as_str()
        .context("an address")?
        .to_owned();
    set.pods.get_mut(&0).context("a pod")?.1 = address;

    set.set_replicas(3);
    (1..3).try_for_each(|ordinal| set.start_pod(ordinal))?;
    set.wait_until_healthy()?;
    ensure!(fetch_status(set.pod_node(0))?["settings"]["replication-factor"] == "3");

    set.delete_pods(&[1, 2], DAY)?;
    set.wait_for_exit(1)?;
    set.wait_for_note_in_cluster_status(2, "would lose its quorum; waiting for db-1")?;
    set.write_sample_round(&mut writer)?;
    ensure!(
        set.pod_node(2)
            .http_get("/metrics")?
            .1
            .contains("\nisobar_cluster_shutdown_delayed 1")
    );

    std::fs::remove_dir_all(set.dir.path().join("db-1"))?;
    set.start_pod(1)?;
    set.pod_node(1).wait_until_ready()?;
    set.wait_for_exit(2)?;
    set.write_sample_round(&mut writer)?;
    set.pod_node(1)
        .wait_for_some("the new volume has every sample", |node| {
            writer.check_stored_samples(node).map(Some)
        })?;

    // A pod does not wait for the quorum before exiting if its grace period is short or the
    // StatefulSet is deleted.
    set.delete_pods(&[1], 30)?;
    ensure!(set.wait_for_exit(1)?.contains("grace period is ending"));
    set.api.delete_object(STATEFULSETS_PATH, "ns", "db");
    set.delete_pods(&[0], DAY)?;
    ensure!(set.wait_for_exit(0)?.contains("the StatefulSet is deleted"));
    Ok(())
}

#[test]
fn a_scale_down_drains_and_removes_nodes_unless_too_few_would_remain() -> Result<()> {
    let mut set = StatefulSet::new(5)?;
    let mut writer = Writer::new(1, 30);
    (0..5).try_for_each(|ordinal| set.start_pod(ordinal))?;
    set.wait_until_healthy()?;
    set.write_sample_round(&mut writer)?;

    let drained = |count| {
        move |status: &Value| status.to_string().matches("\"drained\":true").count() == count
    };
    set.set_replicas(4);
    set.wait_for_status(0, "one node is drained", drained(1))?;

    // Restart all pods and revert the scale-down while they are down, so that no running process
    // remembers the lower replica count.
    (0..5).try_for_each(|ordinal| set.kill_pod(ordinal))?;
    set.set_replicas(5);
    (0..5).try_for_each(|ordinal| set.start_pod(ordinal))?;
    (0..5).try_for_each(|ordinal| set.pod_node(ordinal).wait_until_ready())?;
    for ordinal in [0, 4] {
        set.wait_for_status(ordinal, "the reverted scale-down undrains it", drained(0))?;
    }
    set.wait_until_healthy()?;

    // In a scale-down to two pods, one surplus pod is down, and another must delay its shutdown
    // because of the replication factor.
    set.kill_pod(4)?;
    set.set_replicas(2);
    set.delete_pods(&[3], DAY)?;
    set.wait_for_note_in_cluster_status(3, "delays its shutdown: the replication factor is 3")?;
    set.wait_for_note_in_cluster_status(0, "the scale-down is blocked")?;

    // A restarting API server does not end that wait.
    set.api.fail_requests(Some(403));
    set.wait_for_note_in_cluster_status(3, "or lower the factor; failed to read the StatefulSet")?;
    set.api.fail_requests(None);

    set.set_replicas(3);
    set.wait_for_exit(3)?;
    set.wait_until_healthy()?;
    writer.check_stored_samples(set.pod_node(0))?;

    // The drained volume is reused. The other may have data, because its pod was down meanwhile.
    set.set_replicas(5);
    (3..5).try_for_each(|ordinal| set.start_pod(ordinal))?;
    set.pod_node(4).wait_for_http()?;
    set.wait_for_note_in_cluster_status(4, "was permanently removed")?;
    set.wait_for_status(0, "the pod has joined again", |status| {
        is_healthy_status(status, 4)
    })?;
    ensure!(
        fetch_status(set.pod_node(4))?["notes"]
            .to_string()
            .contains("was permanently removed")
    );
    (3..5).try_for_each(|ordinal| set.kill_pod(ordinal))?;

    set.set_replicas(0);
    set.delete_pods(&[0, 1, 2], DAY)?;
    for ordinal in 0..3 {
        ensure!(!set.wait_for_exit(ordinal)?.contains("delays its shutdown"));
    }
    Ok(())
}

#[test]
fn without_the_api_server_a_pod_waits_for_its_quorum_unless_all_pods_stop() -> Result<()> {
    let mut set = StatefulSet::new(3)?;
    (0..3).try_for_each(|ordinal| set.start_pod(ordinal))?;
    set.wait_until_healthy()?;

    set.api.fail_requests(Some(403));
    set.delete_pods(&[2], DAY)?;
    set.wait_for_exit(2)?;
    set.delete_pods(&[1], DAY)?;
    set.wait_for_note_in_cluster_status(1, "waiting for db-2; failed to read the StatefulSet")?;
    set.write_sample_round(&mut Writer::new(1, 30))?;

    set.delete_pods(&[0], DAY)?;
    for ordinal in 0..2 {
        ensure!(
            set.wait_for_exit(ordinal)?
                .contains("no other pod keeps running")
        );
    }
    Ok(())
}

#[test]
fn a_pod_bootstraps_only_once_it_knows_that_no_other_pod_can_be_a_member() -> Result<()> {
    let mut set = StatefulSet::new(1)?;
    set.extra_peers = vec![testkit::node::free_loopback_address()?];
    let surplus = json!({"metadata": {"namespace": "ns", "name": "db-1"}});
    set.api.put_object("v1/pods", surplus);
    let waits = |status: &Value| status["waitsFor"].to_string().contains("--cluster.join");

    set.api.fail_requests(Some(403));
    set.start_pod(0)?;
    set.pod_node(0).wait_for_http()?;
    set.wait_for_status(0, "it waits without the API server", waits)?;

    set.kill_pod(0)?;
    set.api.fail_requests(None);
    set.start_pod(0)?;
    set.pod_node(0).wait_for_http()?;
    set.wait_for_status(0, "it waits beside a surplus pod", waits)?;

    set.api.delete_object("v1/pods", "ns", "db-1");
    set.pod_node(0).wait_until_ready()
}

#[test]
fn pods_read_their_zones_or_the_status_warns() -> Result<()> {
    let mut set = StatefulSet::new(4)?;
    let add_machine = |set: &StatefulSet, name, labels: Value| {
        set.api.put_object(
            "v1/nodes",
            json!({"metadata": {"namespace": "", "name": name, "labels": labels}}),
        );
    };
    add_machine(&set, "m0", json!({"topology.kubernetes.io/zone": "a"}));
    add_machine(&set, "m1", json!({"topology.kubernetes.io/zone": "b"}));
    add_machine(&set, "m2", json!({}));
    (0..4).try_for_each(|ordinal| set.start_pod(ordinal))?;
    set.wait_until_healthy()?;
    set.wait_for_zones(&["", "a", "b", "unlabelled"])?;
    set.wait_for_note_in_cluster_status(0, "the zone of nodes db-3 is unknown")?;
    set.pod_node(0)
        .wait_for_some("the gauge counts the shards at risk", |node| {
            let metrics = node.http_get("/metrics")?.1;
            let gauge = metrics
                .lines()
                .find_map(|it| it.strip_prefix("isobar_cluster_shards_with_quorum_in_one_zone "));
            Ok(gauge.is_some_and(|shards| shards != "0").then_some(()))
        })?;

    // A pod that can no longer read its zone keeps it.
    set.api.delete_object("v1/nodes", "", "m1");
    add_machine(&set, "m3", json!({"topology.kubernetes.io/zone": "c"}));
    for ordinal in [1, 3] {
        set.kill_pod(ordinal)?;
        set.start_pod(ordinal)?;
        set.wait_until_healthy()?;
    }
    set.wait_for_zones(&["a", "b", "c", "unlabelled"])?;
    ensure!(
        !fetch_status(set.pod_node(0))?["notes"]
            .to_string()
            .contains("is unknown")
    );
    Ok(())
}

#[test]
fn a_lost_quorum_is_recovered_without_a_restart_or_the_admin_api() -> Result<()> {
    let mut set = StatefulSet::new(3)?;
    let mut writer = Writer::new(1, 30);
    (0..3).try_for_each(|ordinal| set.start_pod(ordinal))?;
    set.wait_until_healthy()?;
    set.write_sample_round(&mut writer)?;
    set.wait_for_status(0, "the survivor has all entries", |status| {
        let shards = status["shards"].as_array().into_iter().flatten();
        shards
            .flat_map(|it| it["replicas"].as_array())
            .flatten()
            .all(|it| it["lag"] == 0)
    })?;

    (1..3).try_for_each(|ordinal| set.kill_pod(ordinal))?;
    for ordinal in 1..3 {
        std::fs::remove_dir_all(set.dir.path().join(format!("db-{ordinal}")))?;
        set.start_pod(ordinal)?;
    }
    set.wait_for_status(0, "no shard has a leader", |status| {
        status["shardsWithoutLeader"] == 3
    })?;

    let token = format!(
        "--token-file={}/db-0/operator.token",
        set.dir.path().display()
    );
    let recover = ["recover", "--lost=db-1,db-2", "--accept-data-loss", &token];
    let error =
        run_cluster_command(set.pod_node(0), &recover[..3]).expect_err("it needs the token");
    ensure!(error.to_string().contains("--token-file"), "{error}");
    run_cluster_command(set.pod_node(0), &recover)?;
    set.wait_until_healthy()?;
    writer.check_stored_samples(set.pod_node(2)).map(drop)
}

#[test]
fn create_secret_command_creates_the_kubernetes_peer_secret_only_once() -> Result<()> {
    let set = StatefulSet::new(3)?;
    let create = |cluster: &str| {
        let arguments = [
            "cluster",
            "create-secret",
            "peers",
            "--namespace=ns",
            "--cluster.name",
            cluster,
        ];
        Command::new(binary_path())
            .args(arguments)
            .args(["--kubeconfig", &set.kubeconfig_path()])
            .output()
    };
    ensure!(create("eu")?.stdout.starts_with(b"created"));
    ensure!(create("eu")?.stdout.ends_with(b"unchanged\n"));
    let other = create("us")?;
    ensure!(
        !other.status.success()
            && String::from_utf8(other.stderr)?.contains("belongs to cluster \"eu\"")
    );
    Ok(())
}
