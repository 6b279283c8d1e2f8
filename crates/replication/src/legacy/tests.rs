//! Tests of members and directories below the current format, on real nodes over loopback.

use std::path::PathBuf;

use testkit::eventually_async;
use tokio::net::TcpListener;

use super::*;
use crate::Replication;
use crate::cluster_test::{Site, start_three_nodes, wait_until_ready};
use crate::data_dir::node_file::fnv1a_checksum;
use crate::membership::collect_cluster_status_messages;
use crate::node::in_memory::Network;
use crate::node_test::run_async_test;
use crate::raft::command::Command;

/// Changes the format that `node` announces, as a restart with another flag would.
async fn announce_format(node: &Replication, format: u32) {
    let settings = &node.parts.context.published_settings;
    (settings.lock()).insert(FORMAT_KEY.to_owned(), format.to_string());
    node.parts.membership.exchange_hellos().await;
}

fn mark_with_format(dir: &Path, format: u32) {
    let text = std::fs::read_to_string(dir.join("NODE")).unwrap();
    let body = text[..text.rfind("checksum ").unwrap()]
        .replace("isobar-data 7", &format!("isobar-data {format}"));
    let text = format!("{body}checksum {}\n", fnv1a_checksum(&body));
    std::fs::write(dir.join("NODE"), text).unwrap();
}

fn format_of(dir: &Path) -> u32 {
    read_node_file(dir).unwrap().unwrap().2
}

fn hash_files(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let mut hashes = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            hashes.extend(hash_files(&path));
        } else {
            let hash = xxhash_rust::xxh3::xxh3_64(&std::fs::read(&path).unwrap());
            hashes.insert(path, hash);
        }
    }
    hashes
}

async fn try_start(config: ReplicationConfig) -> Result<Arc<Replication>, ReplicationError> {
    Site::try_start_node(TcpListener::bind("127.0.0.1:0").await.unwrap(), config).await
}

#[test]
fn older_directory_is_untouched_while_a_held_member_runs_and_upgraded_after_a_full_stop() {
    run_async_test(async {
        let (sites, _, nodes) = start_three_nodes(3).await;
        // The copy is what a killed node leaves: only the WAL has the members. No flag names them.
        let (config, parent) = (sites[0].node_config(&[], 3), tempfile::tempdir().unwrap());
        let dir = parent.path().join("data");
        let mut copy = std::process::Command::new("cp");
        let status = copy.arg("-r").arg(&config.data_dir).arg(&dir).status();
        assert!(status.unwrap().success());
        mark_with_format(&dir, 3);
        announce_format(&nodes[2], 6).await;

        let before = hash_files(&dir);
        let killed = ReplicationConfig {
            data_dir: dir.clone(),
            ..config.clone()
        };
        let error = try_start(killed).await.unwrap_err().to_string();
        assert!(
            error.contains("but node c is such a member. Nothing"),
            "{error}"
        );
        assert_eq!(hash_files(&dir), before);

        for node in nodes {
            node.shutdown().await.unwrap();
        }
        mark_with_format(&config.data_dir, 3);
        let before = hash_files(&config.data_dir);
        let error = Replication::salvage_corrupt_wal(&config).unwrap_err();
        assert!(error.to_string().contains("has data format 3"), "{error}");
        assert_eq!(hash_files(&config.data_dir), before);

        let first = try_start(config).await.unwrap();
        let join = [first.parts.context.local_node.address.clone()];
        let mut nodes = vec![first];
        for site in &sites[1..] {
            let config = site.node_config(&join, 3);
            mark_with_format(&config.data_dir, 3);
            nodes.push(try_start(config).await.unwrap());
        }
        wait_until_ready(&Vec::from_iter(&nodes)).await;
        for node in nodes {
            assert_eq!(format_of(&node.parts.context.config.data_dir), 7);
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn held_member_is_rejected_until_it_announces_the_current_format() {
    run_async_test(async {
        let (_sites, _, nodes) = start_three_nodes(3).await;
        let (a, c) = (&nodes[0].parts, nodes[2].node_id());
        let admit = || a.context.check_peer_admission(c, rpc::AdmissionKind::Raft);

        announce_format(&nodes[2], 6).await;
        eventually_async("the member is rejected", async || {
            collect_cluster_status_messages(&a.membership).contains(&rejection_of("c"))
        })
        .await;
        assert!(admit().is_err());
        assert!(a.context.metrics.rejected_hellos.get() > 0);
        wait_until_ready(&[&nodes[0], &nodes[1]]).await;

        let mut indexes = Vec::new();
        for _ in 0..20 {
            let commit =
                async || (a.context.commit_meta_command(&Command::default()).await).is_ok();
            eventually_async("the others commit an entry", commit).await;
            indexes.push(Network::meta_log_index(&nodes[0]));
        }
        let has_entries = async || Network::meta_log_index(&nodes[2]) >= indexes[5];
        assert!(!has_entries().await, "a rejected member gets entries");

        let (site, listener) = Site::new("d").await;
        let join = [nodes[2].parts.context.local_node.address.clone()];
        let new = Site::try_start_node(listener, site.node_config(&join, 1));
        let new = new.await.unwrap();
        eventually_async("a new node says why it does not join", async || {
            (new.parts.context.waiting_reason.lock()).contains(&rejection_of("c"))
        })
        .await;
        new.shutdown().await.unwrap();

        announce_format(&nodes[2], 7).await;
        eventually_async("the member is admitted", async || admit().is_ok()).await;
        eventually_async("the member catches up", has_entries).await;
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn member_with_a_stale_record_is_admitted_only_after_its_hello() {
    let peer = |format: &str| Candidate {
        node: NodeId(1),
        name: "a".to_owned(),
        zone: String::new(),
        address: String::new(),
        node_config: BTreeMap::from([(FORMAT_KEY.to_owned(), format.to_owned())]),
    };
    for member in [Member::default(), peer("6").into_member(1)] {
        let formats = MemberFormats::default();
        let cluster = Cluster {
            id: 1,
            name: "eu".to_owned(),
            map: topology::ShardMap::new_placeholder(1),
            members: BTreeMap::from([(NodeId(1), member)]),
            removed: BTreeMap::new(),
            lost: BTreeSet::new(),
            drained: BTreeSet::new(),
            replicas: BTreeMap::new(),
            next_replica: 1,
            settings: Default::default(),
            split: None,
        };
        formats.cluster.store(Some(Arc::new(cluster)));
        assert!(formats.admit(NodeId(1)).is_err());
        formats.record(&peer("7")).unwrap();
        assert!(formats.admit(NodeId(1)).is_ok());
    }
}
