//! Tests of evaluations and alerts during outages and restarts.

use super::*;

impl World {
    /// Stops `node`, which must have the id 0, and starts it again after `downtime`.
    pub(super) async fn restart_node(
        self: &Arc<Self>,
        node: &Manager,
        downtime: Duration,
        rules: &str,
    ) -> Arc<Manager> {
        node.shutdown().await;
        self.remove_peer(0);
        sleep(downtime).await;
        self.start_node(0, 2, rules).await
    }

    /// Asserts that the alert has so far neither resolved nor expired before it was resent.
    fn assert_alert_fired_continuously(&self) {
        let sent = self.sent_alerts.lock();
        let next = sent
            .iter()
            .skip(1)
            .map(|(at, _)| *at)
            .chain([self.clock.now_ms()]);
        assert!(!sent.is_empty());
        assert!(
            sent.iter()
                .zip(next)
                .all(|((_, alert), next)| alert.ends_at > next),
            "{sent:#?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn evaluations_during_an_ingestion_outage_are_not_caught_up() {
    let world = World::new();
    let mut nodes = vec![
        world.start_node(0, 1, RULES).await,
        world.start_node(1, 1, RULES).await,
    ];
    sleep(SECOND * 11).await;
    let owner = nodes_evaluating_rule_groups(&nodes)[0];

    nodes.remove(owner).kill_for_tests();
    let outage = world.clock.now_ms() + 10_000..world.clock.now_ms() + 30_000;
    *world.outage.lock() = outage.clone();
    sleep(SECOND * 40).await;
    world.remove_peer(owner as u64);
    sleep(SECOND * 10).await;

    let writes = world.series_write_counts_by_timestamp(r#"r{i="1"}"#);
    let (before, after): (Vec<_>, Vec<_>) = writes.iter().partition(|(at, _)| *at < outage.start);
    assert_no_gap_between_samples(&before, 5_000);
    assert_no_gap_between_samples(&after, 5_000);
    assert!(
        before.last().unwrap().0 >= outage.start - 5_000,
        "{writes:?}"
    );
    assert!(
        (outage.end..outage.end + 5_000).contains(&after[0].0),
        "{writes:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn evaluation_delayed_by_an_ingestion_outage_writes_no_samples() {
    let rules = "groups: [{name: g, interval: 1m, rules: [{record: r, expr: x}]}]";
    for waits_for_claim in [false, true] {
        let world = World::new();
        let _node = world.start_node(0, 1, rules).await;
        sleep(SECOND * 61).await;

        let next = world
            .series_write_counts_by_timestamp(r#"r{i="1"}"#)
            .last()
            .unwrap()
            .0
            + 60_000;
        *world.outage.lock() = next - 1..next + 30_000;
        if waits_for_claim {
            *world.lost_response.lock() = Some((0, "begun", false));
        } else {
            *world.failing_until.lock() = next + 30_000;
        }
        sleep(Duration::from_millis(
            (next + 30_000 - world.clock.now_ms()) as u64,
        ))
        .await;
        *world.lost_response.lock() = None;
        sleep(SECOND * 40).await;

        let later: Vec<i64> = world
            .series_write_counts_by_timestamp(r#"r{i="1"}"#)
            .iter()
            .map(|(at, _)| *at)
            .filter(|at| *at >= next)
            .collect();
        assert_eq!(later, [next + 60_000]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_alert_stays_firing_while_its_rule_cannot_be_evaluated() {
    for cause in ["query fails", "query hangs", "no quorum"] {
        let world = World::new();
        *world.resend_delay.lock() = 10_000;
        let node = world.start_node(0, 1, RULES).await;
        sleep(SECOND * 120).await;
        assert_eq!(node.shared_state_for_tests().metrics.renewed.get(), 0);

        let broken_at = world.clock.now_ms();
        match cause {
            "query fails" => *world.failing_until.lock() = broken_at + 300_000,
            "query hangs" => *world.next_query_delay.lock() = Some(SECOND * 300),
            _ => *world.lost_response.lock() = Some((0, "begun", false)),
        }
        sleep(SECOND * 290).await;

        assert!(
            world
                .series_write_counts_by_timestamp(r#"r{i="1"}"#)
                .last()
                .unwrap()
                .0
                <= broken_at,
            "{cause}"
        );
        world.assert_alert_fired_continuously();
        assert_eq!(
            world
                .sent_alerts
                .lock()
                .last()
                .unwrap()
                .1
                .annotations
                .get("i"),
            Some("of 1")
        );
    }
}

#[tokio::test(start_paused = true)]
async fn alerts_unreadable_at_takeover_do_not_become_pending_again() {
    let world = World::new();
    let node = world.start_node(0, 1, RULES).await;
    sleep(SECOND * 61).await;

    let recovery_time = world.clock.now_ms() + 90_000;
    (*world.unreadable_until.lock(), *world.failing_until.lock()) = (recovery_time, recovery_time);
    let node = world.restart_node(&node, SECOND, RULES).await;
    sleep(SECOND * 101).await;

    let alerts = node
        .local_group_views()
        .remove(0)
        .rules
        .remove(1)
        .alerting
        .unwrap()
        .alerts;
    assert_eq!(
        (alerts[0].state, alerts[0].annotations.get("i")),
        (crate::AlertState::Firing, Some("of 1"))
    );
}

#[tokio::test(start_paused = true)]
async fn keep_firing_for_keeps_its_deadline_and_annotations_across_a_restart() {
    let end = START + 60_000;
    let rules = format!(
        "groups:
- name: g
  rules: [{{alert: A, expr: 'x * 7 and on() vector(time()) < {}', keep_firing_for: 20m, annotations: {{v: '{{{{ $value }}}}'}}}}]
- name: same name
  rules: [{{alert: A, expr: x < 0, keep_firing_for: 20m}}]",
        end / 1000
    );

    for downtime in [1, 600] {
        let world = World::new();
        let node = world.start_node(0, 1, &rules).await;
        sleep(SECOND * 180).await;
        let alerts = |node: &Manager| {
            let rules = node
                .local_group_views()
                .into_iter()
                .flat_map(|group| group.rules);
            rules
                .flat_map(|rule| rule.alerting.unwrap().alerts)
                .collect::<Vec<_>>()
        };
        let before = alerts(&node);
        assert_eq!(before[0].annotations.get("v"), Some("7"));

        let node = world.restart_node(&node, SECOND * downtime, &rules).await;
        sleep(SECOND * 6).await;
        assert_eq!(alerts(&node), before);

        sleep(SECOND * 1_200).await;
        let (_, resolved) = world.sent_alerts.lock().pop().unwrap();
        assert_eq!(
            resolved.ends_at,
            before[0].keep_firing_since.unwrap() + 1_200_000
        );
        assert_eq!(resolved.annotations.get("v"), Some("7"));
        assert!(
            !world
                .table
                .entries()
                .keys()
                .any(|key| key.starts_with("kept/"))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_does_not_wait_for_a_query_that_hangs() {
    let world = World::new();
    let node = world.start_node(0, 1, RULES).await;
    *world.next_query_delay.lock() = Some(SECOND * 300);
    sleep(SECOND * 6).await;
    assert!(world.next_query_delay.lock().is_none());
    tokio::time::timeout(SECOND * 5, node.shutdown())
        .await
        .unwrap();
}
