//! Tests of the ends that incidents send themselves, and of how incidents are stored.

use super::*;

const CRITICAL: &str = "alertname=A severity=critical";
const END: [&str; 1] = ["pager 0+1 all alerts resolved"];

/// Returns a state whose only group has resolved while it was silenced, and is gone at minute 6.
fn harness_with_owed_end(labels: &str) -> Harness {
    let mut harness = new_notification_test_harness();
    harness.fire_alerts(0, &[labels]);
    assert_eq!(harness.flush_at_minute(1).len(), 1);
    harness.finish_all_notifications(true);
    let state = &mut harness.state;
    (state.create_or_update_silence(maintenance_silence(), "id", START)).unwrap();
    harness.resolve_alert(2, labels, 0);
    assert!(harness.flush_at_minute(6).is_empty() && harness.state.groups.is_empty());
    harness
}

#[test]
fn a_receiver_without_send_resolved_is_owed_nothing() {
    let mut harness = harness_with_owed_end("alertname=A");
    assert!(harness.flush_at_minute(7).is_empty() && !harness.state.has_incidents());
}

#[test]
fn an_end_is_tried_each_group_interval_and_given_up_after_a_day() {
    for is_receiver_removed in [false, true] {
        let mut harness = harness_with_owed_end(CRITICAL);
        if is_receiver_removed {
            harness.config.receivers.remove("pager");
        }
        let mut attempts = 0;
        let last_minute = (7..2000).find(|minute| {
            let now = START + minute * MINUTE;
            attempts += harness.flush_at_minute(*minute).len();
            harness.finish_all_notifications(false);
            harness.state.remove_expired_alerting_records(now);
            !harness.state.abandon_old_incidents(now).is_empty()
        });
        assert_eq!(last_minute, Some(7 + 24 * 60 + 5));
        assert_eq!(attempts, if is_receiver_removed { 0 } else { 290 });
        assert!(!harness.state.has_incidents());
    }
}

#[test]
fn an_end_waits_while_its_alerts_are_held_back() {
    let Harness {
        config, mut state, ..
    } = harness_with_owed_end(CRITICAL);
    for (is_held, count) in [(true, 0), (false, 1)] {
        let ends = state.flush_groups_except_held_alerts(&config, START + 7 * MINUTE, &|_| is_held);
        assert_eq!(ends.len(), count);
    }
}

#[test]
fn a_new_page_waits_for_the_end_in_flight() {
    let mut harness = harness_with_owed_end(CRITICAL);
    assert_eq!(harness.flush_at_minute(40), END);
    let alert = Alert {
        updated_at: START + 40 * MINUTE,
        ..alert_with_labels(CRITICAL, 38, 99)
    };
    (harness.state).insert_alerts(&harness.config, vec![alert], START + 40 * MINUTE);
    assert!(harness.flush_at_minute(40).is_empty());
    harness.finish_all_notifications(true);
    assert_eq!(
        harness.flush_at_minute(41),
        ["pager 1+0 first notification"]
    );
}

#[test]
fn an_end_in_flight_is_resent_after_a_takeover_unless_duplicates_are_forbidden() {
    for no_duplicate in [false, true] {
        let mut harness = harness_with_owed_end(CRITICAL);
        (harness.config.extras.no_duplicate).extend(no_duplicate.then(|| "pager".to_owned()));
        assert_eq!(harness.flush_at_minute(7), END);
        harness.state = persist_and_restore_alerting_state(&mut harness, &mut BTreeMap::new());
        (harness.state).resume_alerting_after_lease_takeover(&harness.config, START + 8 * MINUTE);
        assert_eq!(harness.flush_at_minute(8).is_empty(), no_duplicate);
        let [first, last] = [harness.in_flight.first(), harness.in_flight.last()];
        assert_eq!(first.unwrap().since, last.unwrap().since);
    }
}

#[test]
fn the_end_of_a_deleted_tenant_never_goes_to_a_receiver_of_the_operator() {
    let config = new_notification_test_harness().config;
    let key = |group: &str| LogKey {
        group: group.into(),
        receiver: "pager".into(),
        integration: "webhook[0]".into(),
    };
    assert!(config.find_integration(&key("{}/{a=\"b\"}:{}")).is_some());
    assert!(config.find_integration(&key("shop/{}:{}")).is_none());
}

#[test]
fn an_incident_is_stored_with_an_empty_log_entry() {
    let mut harness = new_notification_test_harness();
    harness.fire_alerts(0, &[CRITICAL]);
    harness.flush_at_minute(1);
    let records = harness.state.take_changed_records();
    let kinds = (records.iter()).map(|(key, _)| key.split(|byte| *byte == b'/').next().unwrap());
    assert!(kinds.eq([&b"alert"[..], b"known", b"sending", b"timer"]));

    // A log record requires these fields. Without firing alerts, the entry suppresses no page, and
    // `at` gives its resend the same idempotency key.
    let record: serde_json::Value = serde_json::from_slice(records[1].1.as_ref().unwrap()).unwrap();
    let expires_at = START + SILENCE_RETENTION_MS;
    assert_eq!(
        record["value"],
        serde_json::json!({"firing": "", "resolved": "", "at": harness.in_flight[0].since, "expires_at": expires_at})
    );
}

#[test]
fn an_incident_keeps_its_key_until_it_resolves() {
    // The region and the setting before and after: an upgrade, a rename, a migration and its undoing.
    let cases = [
        (("", false), ("eu", false), ["", "eu"]),
        (("eu", false), ("europe", false), ["eu", "europe"]),
        (("eu", true), ("eu", false), ["", "eu"]),
        (("eu", false), ("eu", true), ["eu", ""]),
    ];
    for (before, after, [old, new]) in cases {
        let mut it = new_notification_test_harness();
        let regions_at = |it: &mut Harness, (region, keeps): (&str, bool), minute| {
            it.state.key_region = region.to_owned();
            it.config.extras.keeps_alertmanager_keys = keeps;
            let sent = (it.state).flush_due_alert_groups(&it.config, START + minute * MINUTE);
            sent.iter()
                .for_each(|sent| it.state.finish_notification(sent, true));
            Vec::from_iter(sent.into_iter().map(|sent| sent.key_region))
        };
        let alerts = ["a", "b"].map(|pod| format!("alertname=A severity=critical pod={pod}"));
        it.fire_alerts(0, &[&alerts[0]]);
        assert_eq!(regions_at(&mut it, before, 1), [old]);

        let records = it.state.take_changed_records().into_iter();
        it.state = State::from_records(records.filter_map(|(key, value)| Some((key, value?)))).0;
        it.state
            .resume_alerting_after_lease_takeover(&it.config, START + 2 * MINUTE);
        it.fire_alerts(2, &[&alerts[1], "alertname=B severity=critical"]);
        assert_eq!(regions_at(&mut it, after, 3), [new]);
        assert_eq!(regions_at(&mut it, after, 6), [old]);

        it.resolve_alert(7, &alerts[0], 0);
        it.resolve_alert(7, &alerts[1], 2);
        assert_eq!(regions_at(&mut it, after, 11), [old]);
        it.fire_alerts(12, &[&alerts[0]]);
        assert_eq!(regions_at(&mut it, after, 13), [new]);
    }
}

#[test]
fn global_alerts_have_no_region_in_their_keys() {
    let mut it = new_notification_test_harness();
    it.state.key_region = "eu".into();
    it.fire_alerts(0, &["alertname=A __scope__=global"]);
    let sent = (it.state).flush_due_alert_groups(&it.config, START + MINUTE);
    assert!(matches!(&sent[..], [only] if only.key_region.is_empty()));
}
