//! The incidents that an earlier build has stored are resolved.

use super::incidents::{AT_MAIN, ROUTE};
use super::world::{Outside, World};
use super::*;

/// Starts a node with the records and the file of built-in alerts that 26dc860b left when it was
/// killed. The group `x` was delivered, `y` went to the fallback, `w` was in flight, and `z` shares
/// its key with a built-in alert.
async fn upgrade_from_26dc860b(has_ordinary_alerts: bool, has_log: bool) -> World {
    #[derive(serde::Deserialize)]
    struct Stored {
        now: i64,
        incidents: Vec<[String; 3]>,
        cluster: BTreeMap<String, String>,
        built_in: serde_json::Value,
    }
    let stored: Stored = serde_json::from_str(include_str!("state_of_26dc860b.json")).unwrap();
    let mut outside = Outside::default();
    for [pager, key, summary] in &stored.incidents {
        if has_ordinary_alerts || summary.ends_with("ns=z") {
            outside.open_incident(pager, key, summary);
        }
    }
    let records = stored
        .cluster
        .into_iter()
        .filter(|(key, _)| has_ordinary_alerts && (has_log || !key.starts_with("known/")));
    outside.records = records
        .map(|(key, value)| (key.into(), value.into()))
        .collect();
    assert_eq!(State::from_records(outside.records.clone()).1, [""; 0]);
    World::start_with_state(ROUTE, outside, &stored.built_in.to_string(), stored.now).await
}

const OLD_BUILT_IN: &str =
    "alertname=IsobarNoNodeForRole kind=built_in ns=z role=scrape severity=critical";

#[tokio::test(start_paused = true)]
async fn incidents_that_26dc860b_opened_are_resolved_after_the_upgrade() {
    let world = upgrade_from_26dc860b(true, true).await;
    let [w, z] = ["main kind=rule ns=w", "main kind=rule ns=z"];
    let y = "spare kind=rule ns=y";
    world.send_alert(OLD_BUILT_IN, false).await;
    world.expect_after(60, &[w, AT_MAIN, z, y]).await;
    // Only the notification that was in flight is repeated.
    assert_eq!(world.outside.lock().events, ["main trigger"]);

    for ns in ["w", "x", "y", "z"] {
        world
            .send_alert(&format!("alertname=A kind=rule ns={ns}"), false)
            .await;
    }
    world.expect_after(15, &[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_built_in_alert_that_fires_across_the_upgrade_ends_under_both_keys() {
    let world = upgrade_from_26dc860b(false, true).await;
    let new = "main kind=built_in alertname=IsobarNoNodeForRole ns=z";
    world.expect_after(60, &[new, "main kind=rule ns=z"]).await;
    world.send_alert(OLD_BUILT_IN, false).await;
    world.expect_after(15, &[]).await;
}

#[tokio::test(start_paused = true)]
async fn an_incident_whose_log_entry_expired_before_the_upgrade_is_resolved() {
    let world = upgrade_from_26dc860b(true, false).await;
    world.silence("ns=x", 600).await;
    world.send_alert("alertname=A kind=rule ns=x", false).await;
    assert!(world.open_incidents().contains(AT_MAIN));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!world.open_incidents().contains(AT_MAIN));
}
