//! Tests clusters restored from a backup: with the shards split over several nodes (`--part`),
//! above the retention size limit, before the senders resume, and as a restore drill.

use std::path::Path;

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::json;
use testkit::node::Node;
use tests::cluster::{self, poll_healthy};
use tests::launcher::Launcher;
use tests::mock_kubernetes::MockKubernetes;
use tests::receivers::Receivers;
use tests::remote_write::Series;
use tests::sink::Sink;

use crate::history::backup::{
    ensure_error_message_contains, format_server_url_flag, run_tsdb_command,
    run_tsdb_restore_command,
};
use crate::history::support::*;

#[test]
fn nodes_that_each_restore_some_shards_form_one_cluster_and_replicate_again() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(3);
    let location = format!("file://{}/backups", dir.path().display());
    let flags = [ADMIN, "--cluster.shards=4"];
    std::fs::create_dir(dir.path().join("original"))?;
    let (original, _) = Launcher::new(&dir.path().join("original"), &flags).start()?;
    history.write_samples(&original[0])?;
    let expected = history.run_range_queries(&original[0])?;
    run_tsdb_command(&["backup", &format_server_url_flag(&original[0]), &location])?;
    drop(original);

    let backup = format!(
        "--backup={}",
        run_tsdb_command(&["restore", "--list", &location])?.trim()
    );
    let restore_into = |name: &str, part: &[&str]| {
        run_tsdb_restore_command(
            &dir.path().join(name),
            &[part, &[&backup, &location]].concat(),
        )
    };
    ensure_error_message_contains(restore_into("a", &["--part=4/3"]), "expected K/N")?;
    restore_into("a", &["--part=1/3"])?;
    restore_into("b", &["--part=2/3"])?;
    restore_into("c", &["--pod=isobar-2", "--pods=3"])?;
    ensure!(restore_into("c", &["--pod=isobar-2", "--pods=3"])?.contains("nothing to restore"));
    ensure!(restore_into("d", &["--pod=isobar-3", "--pods=3"])?.contains("nothing to restore"));

    // Two of the three restored nodes are a quorum, but they must wait for the third before they
    // bootstrap: it may be the only node that knows that their shards were already restored
    // earlier.
    let mut launcher = Launcher::new(dir.path(), &flags);
    let (first, address) = launcher.member("a").spawn_with_address()?;
    launcher.join.push(address);
    let mut second = launcher.member("b").serve()?;
    second.wait_for_some("only the third part is missing", |node| {
        Ok(node
            .http_get("/-/ready")?
            .1
            .contains("waiting for the other parts, restored-part-3")
            .then_some(()))
    })?;

    check_restore_onto_a_lost_volume(dir.path(), restore_into)?;

    let mut nodes = vec![first, second, launcher.member("c").spawn()?];
    nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
    ensure!(cluster::fetch_status(&nodes[0])?["settings"]["replication-factor"] == "3");
    nodes[1].wait_for_some("every shard has three replicas", poll_healthy)?;
    nodes.remove(0).stop()?;
    nodes[0].wait_for_some("the history is complete", |node| {
        history
            .verify_query_results_unchanged(node, &expected)
            .map(Some)
    })
}

/// The init container of a pod with a new volume runs again, although its part has been restored.
fn check_restore_onto_a_lost_volume(
    dir: &Path,
    restore_into: impl Fn(&str, &[&str]) -> Result<String>,
) -> Result<()> {
    let api = MockKubernetes::start()?;
    let kubeconfig = dir.join("kubeconfig");
    std::fs::write(&kubeconfig, api.kubeconfig())?;
    let kubeconfig = format!("--cluster.kubeconfig-file={}", kubeconfig.display());
    let flags = [
        "--pod=db-2",
        "--pods=3",
        "--cluster.statefulset=ns/db",
        &kubeconfig,
    ];
    let restore = || restore_into("lost", &flags);
    let put_pod = |name: &str, ready: &str, deleted: Option<&str>| {
        let metadata = json!({"namespace": "ns", "name": name, "deletionTimestamp": deleted});
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        api.put_object("v1/pods", json!({"metadata": metadata, "status": status}));
    };

    // Without a running cluster, this would be a second one from the same parts.
    ensure_error_message_contains(restore(), "has been restored before")?;
    let set = json!({"metadata": {"namespace": "ns", "name": "db"}, "spec": {"replicas": 3}});
    api.put_object("apps/v1/statefulsets", set);
    put_pod("db-0", "False", None);
    put_pod("db-1", "True", Some("2030-01-01T00:00:00Z"));
    put_pod("db-2", "True", None);
    ensure_error_message_contains(restore(), "has been restored before")?;

    // A single part has no peers that would detect it.
    let single = ["--pod=db-0", "--pods=1", flags[2], flags[3]];
    put_pod("db-2", "False", None);
    restore_into("single", &single)?;
    ensure_error_message_contains(restore_into("again", &single), "has been restored before")?;

    put_pod("db-0", "True", None);
    ensure!(restore()?.contains("db-0 is ready"));
    for entry in std::fs::read_dir(dir.join("lost"))? {
        ensure!(
            entry?.file_name() == "LOCK",
            "the rejected attempts left files"
        );
    }
    Ok(())
}

#[test]
fn two_clusters_restored_from_one_backup_cannot_share_a_backup_destination() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let location = format!("file://{}/backups", dir.path().display());
    let original = Node::start(
        &dir.path().join("original"),
        &[NO_CONFIG, ADMIN, TWO_SHARDS],
    )?;
    run_tsdb_command(&["backup", &format_server_url_flag(&original), &location])?;
    let backup = format!(
        "--backup={}",
        run_tsdb_command(&["restore", "--list", &location])?.trim()
    );

    let restore_and_back_up = |cluster_name: &str| -> Result<String> {
        let root = dir.path().join(cluster_name);
        for (name, part) in [
            ("a", "--part=1/3"),
            ("b", "--part=2/3"),
            ("c", "--part=3/3"),
        ] {
            let id = format!("--restore-id={cluster_name}");
            run_tsdb_restore_command(&root.join(name), &[part, &id, &backup, &location])?;
        }
        let (mut nodes, _) = Launcher::new(&root, &[ADMIN, TWO_SHARDS]).start()?;
        nodes[0].wait_for_some("every shard has three replicas", poll_healthy)?;
        run_tsdb_command(&[
            "backup",
            &format_server_url_flag(&nodes[0]),
            "--keep=1",
            &format!("{location}-new"),
        ])
    };
    restore_and_back_up("production")?;
    ensure_error_message_contains(restore_and_back_up("staging"), "another cluster")
}

#[test]
fn size_limit_is_suspended_after_a_restore_until_the_data_fits() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(3);
    let location = format!("file://{}/backups", dir.path().display());
    let original = history
        .start_node_with_day_files(&dir.path().join("data"), &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    cluster::run_cluster_command(
        &original,
        &["settings", "retention-size=1GB", "retention-delay=0s"],
    )?;
    run_tsdb_command(&["backup", &format_server_url_flag(&original), &location])?;

    run_tsdb_restore_command(&dir.path().join("copy"), &[&location])?;
    let mut restored = Node::start(
        &dir.path().join("copy"),
        &[NO_CONFIG, ADMIN, "--storage.tsdb.retention.size=10KB"],
    )?;
    wait_for_ui_banner(&mut restored, "is suspended after a restore")?;
    cluster::run_cluster_command(&restored, &["settings", "retention-size=1GB"])?;
    restored.wait_for_some("the limit applies again", |node| {
        Ok(
            (scrape_node_metric_value(node, "isobar_retention_size_limit_bytes")? > 1e9)
                .then_some(()),
        )
    })?;
    history.verify_query_results_unchanged(&restored, &history.run_range_queries(&original)?)
}

const RULES: &str = "groups: [{name: g, interval: 1s, rules: [\
    {alert: Outage, expr: 'last_over_time(errors[20s]) > 0'}, {alert: NoSamples, expr: 'absent_over_time(errors[20s])'}]}]";

#[test]
fn restored_cluster_delays_notifications_until_samples_arrive_and_a_restore_drill_sends_none()
-> Result<()> {
    let dir = tempfile::tempdir()?;
    let receivers = Receivers::start()?;
    let sink = Sink::start()?;
    let location = format!("file://{}/backups", dir.path().display());
    std::fs::write(dir.path().join("rules.yml"), RULES)?;

    let start_node = |name: &str| {
        let root = dir.path().display();
        let hook = &receivers.address;
        let routes = format!(
            "route: {{receiver: r, group_by: [alertname], group_wait: 0s, group_interval: 1s}}\n\
             receivers: [{{name: r, webhook_configs: [{{url: 'http://{hook}/{name}'}}]}}]"
        );
        let config = format!(
            "global: {{scrape_interval: 3s}}\nrule_files: [rules.yml]\n\
             alerting: {{alertmanagers: [{{path_prefix: /{name}, static_configs: [{{targets: ['{hook}']}}]}}]}}\n\
             scrape_configs: [{{job_name: down, static_configs: [{{targets: ['{hook}']}}]}}]\n\
             remote_write: [{{url: 'http://{}/write', write_relabel_configs: [{{target_label: from, replacement: {name}}}]}}]\n\
             isobar: {{alertmanager_file: {name}-routes.yml, backup: {{destination: 'file://{root}/{name}-backups'}}}}",
            sink.address
        );
        std::fs::write(dir.path().join(format!("{name}-routes.yml")), routes)?;
        std::fs::write(dir.path().join(format!("{name}.yml")), config)?;
        Node::start(
            &dir.path().join(name),
            &[
                &format!("--config.file={root}/{name}.yml"),
                ADMIN,
                TWO_SHARDS,
            ],
        )
    };

    let write_errors = |node: &Node, errors| {
        remote_write_series_to_node(
            node,
            &[Series::from_labels(&[("__name__", "errors")])
                .with_float(SystemClock::new().now_ms(), errors)],
        )
    };
    let outage_notification = |path: &str, status: &str| {
        receivers.find_notification_body(path, |body| {
            body["groupLabels"]["alertname"] == "Outage" && body["status"] == status
        })
    };
    let is_quiet = |path: &str| {
        receivers.notifications_at(path).is_empty()
            && receivers
                .notifications_at(&format!("{path}/api/v2/alerts"))
                .is_empty()
    };

    let mut original = start_node("original")?;
    original.wait_for_some("the outage has paged, and that is recorded", |node| {
        write_errors(node, 1.0)?;
        let is_recorded = node
            .http_get("/api/v1/notification_log")?
            .1
            .contains("Outage");
        Ok(outage_notification("/original", "firing").filter(|_| is_recorded))
    })?;
    // That entry is listed before it is durable. A confirmed silence persists all earlier changes.
    let (status, _) = original.client().fetch_status_and_body(
        "POST",
        "/api/v2/silences",
        &[("content-type", "application/json")],
        br#"{"matchers": [{"name": "alertname", "value": "Other", "isRegex": false}], "comment": "work",
            "createdBy": "me", "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z"}"#,
    )?;
    ensure!(status == 200);
    run_tsdb_command(&["backup", &format_server_url_flag(&original), &location])?;
    drop(original);

    run_tsdb_restore_command(&dir.path().join("copy"), &[&location])?;
    run_tsdb_restore_command(&dir.path().join("drill"), &["--drill", &location])?;
    let mut restored = start_node("copy")?;
    let mut drill = start_node("drill")?;
    wait_for_ui_banner(&mut restored, "notifications are held")?;
    wait_for_ui_banner(&mut drill, "restore drill")?;
    restored.wait_for_some("the restored node has missed its samples for several evaluations", |node| {
        node.query_value("count_over_time(ALERTS{alertname='NoSamples', alertstate='pending'}[15s]) >= 4 and on () ALERTS{alertname='Outage'}", None)
    })?;
    ensure!(is_quiet("/copy"));
    ensure!(
        scrape_node_metric_value(
            &restored,
            "isobar_restore_notifications_held{tenant=\"anonymous\"}"
        )? == 1.0
    );
    ensure!(scrape_node_metric_value(&restored, "isobar_restore_withheld_alerts_total")? >= 1.0);

    restored.wait_for_some(
        "the restored node resolves the outage and forwards samples",
        |node| {
            write_errors(node, 0.0)?;
            write_errors(&drill, 0.0)?;
            Ok(outage_notification("/copy", "resolved").filter(|_| {
                !sink
                    .accepted_samples("errors", &[("from", "copy")])
                    .is_empty()
            }))
        },
    )?;
    restored.wait_for_log("notifications are no longer held")?;
    ensure!(
        receivers
            .find_notification_body("/copy", |body| body["status"] == "firing")
            .is_none()
    );

    ensure!(
        is_quiet("/drill")
            && sink
                .accepted_samples("errors", &[("from", "drill")])
                .is_empty()
    );
    ensure!(
        dir.path().join("copy-backups").try_exists()?
            && !dir.path().join("drill-backups").try_exists()?
    );
    ensure_error_message_contains(
        cluster::run_cluster_command(&drill, &["settings", "restore-mode=off"]),
        "a drill stays a drill",
    )
}
