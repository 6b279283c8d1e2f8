//! Tests of rules and targets that move from a Prometheus with the external label `cluster="eu"`.

use super::*;

fn labels(name: &str, pairs: &[(&str, &str)]) -> Labels {
    Labels::from_pairs(pairs.iter().copied().chain([("__name__", name)])).unwrap()
}

fn world_with_external_label() -> Arc<World> {
    let world = World::new();
    *world.external_labels.lock() = Labels::from_pairs([("cluster", "eu")]).unwrap();
    world
}

#[tokio::test(start_paused = true)]
async fn moved_rules_continue_their_for_despite_external_labels_and_markers() {
    let world = world_with_external_label();
    // The name of the alert, and how many seconds ago it began and was last written.
    for (name, began, written) in [
        ("Firing", 900, 20),
        ("Pending", 200, 20),
        ("Ended", 900, 400),
    ] {
        let series = labels(
            "ALERTS_FOR_STATE",
            &[("alertname", name), ("cluster", "eu")],
        );
        let mut data = world.data.lock();
        data.push(
            &series,
            START - written * 1000,
            (START / 1000 - began) as f64,
        );
        data.push(&series, START - written * 1000 + 5_000, model::stale_nan());
    }
    let node = world.start_node(0, 1, "groups: []").await;
    let rules = ["Firing", "Pending", "Ended"]
        .map(|name| format!("{{alert: {name}, expr: sum(x), for: 5m}}"));
    world
        .reload_rules(
            &node,
            &format!("groups: [{{name: g, rules: [{}]}}]", rules.join(",")),
        )
        .await;
    sleep(SECOND * 320).await;

    let sent = world.sent_alerts.lock();
    let fired = sent.iter().map(|(at, alert)| {
        (
            alert.labels.get("alertname").unwrap(),
            (at - START) / 10_000,
        )
    });
    assert_eq!(
        Vec::from_iter(fired),
        [("Firing", 0), ("Pending", 10), ("Ended", 30)]
    );
}

#[tokio::test(start_paused = true)]
async fn an_alert_stays_firing_when_its_series_loses_the_external_label() {
    for overlap_seconds in [0, 20] {
        let world = world_with_external_label();
        let (old, new) = (labels("y", &[("cluster", "eu")]), labels("y", &[]));
        {
            let mut data = world.data.lock();
            data.push(&old, START, 1.0);
            data.push(
                &old,
                START + 100_000 + overlap_seconds * 1000,
                model::stale_nan(),
            );
            data.push(&new, START + 100_000, 1.0);
            data.push(&new, START + 200_000, 0.0);
        }
        let _node = world
            .start_node(
                0,
                1,
                "groups: [{name: g, rules: [{alert: A, expr: y > 0, for: 1m}]}]",
            )
            .await;
        sleep(SECOND * 230).await;

        let sent = world.sent_alerts.lock();
        let resolved = sent.iter().filter(|(at, alert)| alert.ends_at <= *at);
        assert_eq!(
            Vec::from_iter(resolved.map(|(at, _)| (at - START) / 10_000)),
            [20],
            "{sent:?}"
        );
        assert!(
            sent.iter()
                .all(|(_, alert)| alert.labels == sent[0].1.labels)
        );
    }
}
