//! Every incident is opened once its group fires, and closed once it has ended.

use std::collections::BTreeSet;

use testkit::Random;

use super::world::{Health, PAGERS, World};
use super::*;

pub(super) const ROUTE: &str = "receiver: main, group_by: [ns]";
const RULE: &str = "kind=rule alertname=A ns=x";
const BUILT_IN: &str = "kind=built_in alertname=Q ns=x";
pub(super) const AT_MAIN: &str = "main kind=rule ns=x";
const AT_SPARE: &str = "spare kind=rule ns=x";
const DOWN: Health = Health::Fails(503);

#[tokio::test(start_paused = true)]
async fn the_end_of_a_built_in_alert_closes_only_its_own_incident() {
    let world = World::start(ROUTE).await;
    for alert in [RULE, BUILT_IN, "kind=built_in alertname=R ns=x"] {
        world.send_alert(alert, true).await;
    }
    let [q, r] = ["Q", "R"].map(|name| format!("main kind=built_in alertname={name} ns=x"));
    world.expect_after(5, &[&q, &r, AT_MAIN]).await;
    world.send_alert(BUILT_IN, false).await;
    world.expect_after(15, &[&r, AT_MAIN]).await;

    let deliveries = world.alerting.recent_deliveries().await;
    assert_eq!(
        BTreeSet::from_iter(deliveries.iter().map(|it| it.key.group.as_str())),
        BTreeSet::from([
            r#"{}:{alertname="Q", ns="x"}:built-in"#,
            r#"{}:{alertname="R", ns="x"}:built-in"#,
            r#"{}:{ns="x"}"#,
        ])
    );
}

#[tokio::test(start_paused = true)]
async fn a_fallback_gets_the_end_of_its_incident_also_after_a_crash() {
    let mut world = World::start(ROUTE).await;
    world.set_health("main", DOWN);
    world.send_alert(RULE, true).await;
    world.expect_after(10, &[AT_SPARE]).await;
    world.set_health("main", Health::Up);
    world.restart(false).await;
    world.send_alert(RULE, false).await;
    world.expect_after(15, &[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_receiver_gets_its_end_after_the_notification_log_has_expired() {
    let mut world = World::start(&format!("{ROUTE}, repeat_interval: 1m")).await;
    world.send_alert(RULE, true).await;
    world.expect_after(5, &[AT_MAIN]).await;
    world.set_health("main", DOWN);
    world.send_alert(RULE, false).await;
    world.expect_after(2400, &[AT_MAIN]).await;
    world.restart(false).await;
    world.set_health("main", Health::Up);
    world.expect_after(45, &[]).await;
    assert_eq!(
        world.outside.lock().events,
        ["main trigger", "spare resolve", "main resolve"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_silenced_alert_gets_its_end_and_pages_when_it_fires_again() {
    let world = World::start(ROUTE).await;
    world.send_alert(RULE, true).await;
    world.expect_after(5, &[AT_MAIN]).await;
    world.silence("alertname=A", 30).await;
    world.send_alert(RULE, false).await;
    world.expect_after(15, &[]).await;
    world.send_alert(RULE, true).await;
    world.expect_after(10, &[]).await;
    world.expect_after(20, &[AT_MAIN]).await;
}

#[tokio::test(start_paused = true)]
async fn a_muted_neighbour_delays_neither_an_end_nor_the_next_page() {
    let world = World::start(ROUTE).await;
    world.add_muted_neighbour("").await;
    world.send_alert(RULE, true).await;
    world.expect_after(5, &[AT_MAIN]).await;
    world.silence("alertname=A", 20).await;
    world.send_alert(RULE, false).await;
    world.expect_after(25, &[]).await;
    world.send_alert(RULE, true).await;
    world.expect_after(11, &[AT_MAIN]).await;
}

#[tokio::test(start_paused = true)]
async fn an_old_receiver_keeps_its_incident_while_the_new_one_has_a_firing_alert() {
    const B: &str = "kind=rule alertname=B ns=x";
    let mut world = World::start(ROUTE).await;
    world.send_alert(RULE, true).await;
    world.expect_after(5, &[AT_MAIN]).await;
    world.reload("receiver: other, group_by: [ns]");
    world.send_alert(B, true).await;
    let both = [AT_MAIN, "other kind=rule ns=x"];
    world.expect_after(15, &both).await;
    world.silence("kind=rule", 600).await;
    world.send_alert(RULE, false).await;
    world.expect_after(60, &both).await;
    world.send_alert(B, false).await;
    world.expect_after(15, &[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_accepted_nothing_is_owed_nothing_also_after_a_restart() {
    let mut world = World::start(ROUTE).await;
    world.set_health("main", DOWN);
    world.send_alert(RULE, true).await;
    world.expect_after(10, &[AT_SPARE]).await;
    world.restart(false).await;
    world.send_alert(RULE, false).await;
    world.expect_after(15, &[]).await;
    let failed = world.outside.lock().failed_events;
    world.expect_after(60, &[]).await;
    assert!(failed > 0 && world.outside.lock().failed_events == failed);
}

#[tokio::test(start_paused = true)]
async fn an_end_that_keeps_failing_does_not_delay_the_next_page() {
    let world = World::start(ROUTE).await;
    world.send_alert(RULE, true).await;
    world.expect_after(5, &[AT_MAIN]).await;
    world.set_health("main", DOWN);
    world.send_alert(RULE, false).await;
    world.expect_after(15, &[AT_MAIN]).await;
    world.send_alert(RULE, true).await;
    world.expect_after(6, &[AT_MAIN, AT_SPARE]).await;
}

#[tokio::test(start_paused = true)]
async fn the_incident_of_a_changed_route_ends_with_its_alerts() {
    let mut world = World::start(ROUTE).await;
    world.send_alert(RULE, true).await;
    world.expect_after(5, &[AT_MAIN]).await;
    world.reload("receiver: other, group_by: [alertname]");
    let both = [AT_MAIN, "other kind=rule alertname=A"];
    world.expect_after(60, &both).await;
    world.send_alert(RULE, false).await;
    world.expect_after(15, &[]).await;
}

#[tokio::test(start_paused = true)]
async fn only_a_page_that_may_have_arrived_gets_an_end() {
    for (health, last_event) in [
        (Health::LosesResponses, Some("other resolve")),
        (DOWN, None),
    ] {
        let world = World::start("receiver: other").await;
        world.set_health("other", health);
        world.send_alert(RULE, true).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        world.send_alert(RULE, false).await;
        tokio::time::sleep(Duration::from_secs(30)).await;
        world.set_health("other", Health::Up);
        world.expect_after(60, &[]).await;
        let events = &world.outside.lock().events;
        assert_eq!(events.last().map(String::as_str), last_event);
    }
}

/// Whether the alert with `labels` belongs to the incident `PAGER SUMMARY`.
fn belongs_to(labels: &str, incident: &str) -> bool {
    let mut pairs = incident.split(' ').skip(1);
    pairs.all(|pair| labels.split(' ').any(|own| own == pair))
}

/// Runs random events, and then compares the open incidents with the firing alerts. Returns the
/// numbers of events that failed and that went to the fallback. The seed also decides whether a
/// muted alert keeps groups alive, and whether the rules are global and regions are lost.
async fn run_random_history(seed: u64) -> [usize; 2] {
    const ALERTS: [&str; 6] = [
        RULE,
        "kind=rule alertname=B ns=x",
        "kind=rule alertname=A ns=y",
        BUILT_IN,
        "kind=built_in alertname=R ns=x",
        "kind=built_in alertname=A ns=x",
    ];
    const ROUTES: [&str; 5] = [
        ROUTE,
        "receiver: main, group_by: [alertname]",
        "receiver: other, group_by: [ns]",
        "receiver: other, group_by: [ns], routes: [{matchers: [ns=x], receiver: main}]",
        "receiver: spare, group_by: [ns], routes: [{matchers: [ns=y]}, {matchers: [ns=x]}]",
    ];
    let healths = [
        Health::Up,
        DOWN,
        Health::Fails(400),
        Health::LosesResponses,
        Health::Slow,
    ];
    let mut random = Random::new(seed);
    let mut world = World::start(ROUTE).await;
    let (mut firing, mut history) = (BTreeSet::new(), Vec::new());
    let is_global = seed % 4 >= 2;
    let scope = if is_global { " __scope__=global" } else { "" };
    let alerts = ALERTS.map(|alert| match alert.starts_with("kind=rule") {
        true => format!("{alert}{scope}"),
        false => alert.to_owned(),
    });
    if seed % 2 == 1 {
        world.add_muted_neighbour(scope).await;
    }

    for round in 0..3 {
        for _ in 0..20 {
            let step = match random.below(12) {
                0..5 => {
                    let alert = alerts[random.below(alerts.len())].as_str();
                    let is_firing = firing.insert(alert) || !firing.remove(alert);
                    world.send_alert(alert, is_firing).await;
                    format!("{alert} {is_firing}")
                }
                5..8 => {
                    let (pager, health) = (random.pick(&PAGERS), healths[random.below(5)]);
                    world.set_health(pager, health);
                    format!("{pager} {health:?}")
                }
                kind @ 8..10 => {
                    world.restart(kind == 8).await;
                    format!("restart {kind}")
                }
                10 => {
                    let route = random.pick(&ROUTES);
                    world.reload(route);
                    route.to_owned()
                }
                _ => {
                    world.silence("kind=rule,alertname=A", 30).await;
                    "silence".to_owned()
                }
            };
            let ms = 10 + random.below_u64(8000);
            history.push(format!("{step}, then {ms} ms"));
            tokio::time::sleep(Duration::from_millis(ms)).await;
        }

        for alert in firing.extract_if(.., |_| round == 2).collect::<Vec<_>>() {
            world.send_alert(alert, false).await;
        }
        for pager in PAGERS {
            world.set_health(pager, Health::Up);
        }
        // This is far less than `repeat_interval`, so no repeat hides a lost page.
        tokio::time::sleep(Duration::from_secs(150)).await;
        history.push("all pagers up for 150 s".into());

        let open = world.open_incidents();
        let unpaged = (firing.iter()).find(|alert| !open.iter().any(|it| belongs_to(alert, it)));
        let stale = (open.iter()).find(|it| !firing.iter().any(|alert| belongs_to(alert, it)));
        assert_eq!((unpaged, stale), (None, None), "seed {seed}: {history:#?}");
        if is_global {
            world.lose_region().await;
            history.push("the region is lost".into());
        }
    }
    world.alerting.shutdown().await;
    let outside = world.outside.lock();
    let at_fallback = outside.events.iter().filter(|it| *it == "spare trigger");
    [outside.failed_events, at_fallback.count()]
}

#[tokio::test(start_paused = true)]
async fn after_any_history_the_open_incidents_are_those_of_the_firing_groups() {
    let mut totals = [0; 2];
    for seed in 0..24 {
        let counts = run_random_history(seed).await;
        totals = [0, 1].map(|index| totals[index] + counts[index]);
    }
    assert!(totals.iter().all(|count| *count > 0), "{totals:?}");
}
