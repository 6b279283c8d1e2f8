//! Tests of two regions that evaluate the same global alerts.

use super::*;

const GLOBAL: &str = "__scope__=global alertname=A severity=critical";
const FIRST: [&str; 1] = ["pager 1+0 first notification"];

/// Returns two regions in which the global alert fires. The second is on standby with a delay of
/// two minutes.
fn build_two_regions_with_firing_global_alert() -> [Harness; 2] {
    [0, 2 * MINUTE].map(|delay| {
        let mut region = new_notification_test_harness();
        region.state.standby_delay = delay;
        region.fire_alerts(0, &[GLOBAL]);
        region
    })
}

fn copy_alert_state_between_regions(from: &Harness, to: &mut Harness, minute: i64) {
    let sent = serde_json::to_vec(&from.state.global_alerting_state_to_share(
        &["A".to_owned()].into(),
        |_| true,
        START + minute * MINUTE,
    ))
    .unwrap();
    assert_eq!(
        to.state.merge_peer_state(
            "other",
            &serde_json::from_slice(&sent).unwrap(),
            START + minute * MINUTE
        ),
        0
    );
}

#[test]
fn standby_region_sends_global_alert_unless_the_other_region_has_delivered_it() {
    for is_delivered in [true, false] {
        let [mut eu, mut us] = build_two_regions_with_firing_global_alert();
        us.fire_alerts(0, &["alertname=A severity=critical"]);
        assert_eq!(eu.flush_at_minute(1), FIRST);
        assert_eq!(
            us.flush_at_minute(1),
            FIRST,
            "the local alert does not wait"
        );
        eu.finish_all_notifications(is_delivered);
        copy_alert_state_between_regions(&eu, &mut us, 1);
        assert!(us.flush_at_minute(2).is_empty());
        assert_eq!(us.flush_at_minute(3).is_empty(), is_delivered);
    }
}

#[test]
fn standby_region_still_notifies_an_alert_that_resolves_during_its_delay() {
    let [_, mut us] = build_two_regions_with_firing_global_alert();
    assert!(us.flush_at_minute(1).is_empty());
    us.resolve_alert(2, GLOBAL, 0);
    assert_eq!(us.flush_at_minute(3), FIRST);
    us.finish_all_notifications(true);
    assert!(us.flush_at_minute(6).is_empty());
    assert_eq!(us.flush_at_minute(8), ["pager 0+1 all alerts resolved"]);
}

#[test]
fn recovered_region_does_not_repeat_alert_notifications_sent_by_the_standby() {
    let [mut eu, mut us] = build_two_regions_with_firing_global_alert();
    assert_eq!(eu.flush_at_minute(1), FIRST);
    eu.finish_all_notifications(true);
    copy_alert_state_between_regions(&eu, &mut us, 1);

    us.state.standby_delay = 0;
    us.resolve_alert(4, GLOBAL, 0);
    assert_eq!(us.flush_at_minute(6), ["pager 0+1 all alerts resolved"]);
    us.finish_all_notifications(true);

    copy_alert_state_between_regions(&us, &mut eu, 7);
    assert!(
        eu.flush_at_minute(7).is_empty(),
        "eu has not evaluated the rule yet"
    );
    eu.resolve_alert(8, GLOBAL, 0);
    copy_alert_state_between_regions(&us, &mut eu, 8);
    assert!(eu.flush_at_minute(12).is_empty());

    eu.fire_alerts(13, &[GLOBAL]);
    assert_eq!(eu.flush_at_minute(14), FIRST);
}

#[test]
fn silence_from_another_region_mutes_only_global_alerts_and_expires_in_both_regions() {
    let [mut eu, mut us] = build_two_regions_with_firing_global_alert();
    for name in ["A", "Local"] {
        let silence = Silence {
            id: String::new(),
            matchers: parse_matchers(&format!("alertname={name}")).unwrap(),
            starts_at: START,
            ends_at: START + 60 * MINUTE,
            updated_at: 0,
            created_by: String::new(),
            comment: String::new(),
            annotations: BTreeMap::new(),
            schedule: None,
            tenant: None,
        };
        eu.state
            .create_or_update_silence(silence, name, START)
            .unwrap();
    }

    copy_alert_state_between_regions(&eu, &mut us, 0);
    let mutes = |region: &Harness, text| {
        region.state.silences["A"].mutes_alert(
            &alert_with_labels(text, 0, 1).labels,
            None,
            START + 2 * MINUTE,
        )
    };
    assert!(us.state.silences.len() == 1 && mutes(&us, GLOBAL) && !mutes(&us, "alertname=A"));

    us.state.expire_silence("A", START + MINUTE);
    copy_alert_state_between_regions(&eu, &mut us, 1);
    copy_alert_state_between_regions(&us, &mut eu, 1);
    assert!(!mutes(&us, GLOBAL) && !mutes(&eu, GLOBAL));
}

/// Simulates an evaluation of the global rule at `minute`, with data from `regions` and without
/// data from `missing`.
fn simulate_global_alert_rule_evaluation(
    region: &mut Harness,
    minute: i64,
    is_firing: bool,
    regions: &[&str],
    missing: &[&str],
) {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let at = START + minute * MINUTE;
    let evidence = crate::Evidence {
        at,
        regions: names(regions),
        missing: names(missing),
        is_current: true,
    };
    let end_minute = if is_firing { minute + 1000 } else { minute };
    let alert = Alert {
        updated_at: at,
        evidence: Some(Box::new(evidence)),
        is_from_rule: true,
        ..alert_with_labels(GLOBAL, 0, end_minute)
    };
    region.state.insert_alerts(&region.config, vec![alert], at);
}

#[test]
fn resolved_notification_waits_while_the_alert_fires_in_a_region_with_more_complete_data() {
    let mut eu = new_notification_test_harness();
    let mut us = new_notification_test_harness();
    simulate_global_alert_rule_evaluation(&mut eu, 0, true, &["us", "za"], &[]);
    simulate_global_alert_rule_evaluation(&mut us, 0, true, &["us"], &["za"]);
    assert_eq!(us.flush_at_minute(1), FIRST);
    us.finish_all_notifications(true);
    copy_alert_state_between_regions(&eu, &mut us, 1);
    simulate_global_alert_rule_evaluation(&mut us, 2, false, &["us"], &["za"]);
    assert!(us.flush_at_minute(6).is_empty());

    // Simulate another node taking over alerting. It restores from storage the alert state that
    // region `eu` reported, although `eu` has become unreachable.
    let records = us
        .state
        .take_changed_records()
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)));
    us.state = State::from_records(records).0;
    us.state
        .resume_alerting_after_lease_takeover(&us.config, START + 7 * MINUTE);
    assert!(us.flush_at_minute(12).is_empty());
    us.state.retain_peer_alert_states(&BTreeSet::new());
    assert_eq!(us.flush_at_minute(13), ["pager 0+1 all alerts resolved"]);
}

#[test]
fn alert_resolved_in_another_region_is_not_renotified_until_a_new_evaluation_fires() {
    let mut eu = new_notification_test_harness();
    let mut us = new_notification_test_harness();
    for region in [&mut eu, &mut us] {
        simulate_global_alert_rule_evaluation(region, 0, true, &["za"], &[]);
        assert_eq!(region.flush_at_minute(1), FIRST);
        region.finish_all_notifications(true);
    }

    simulate_global_alert_rule_evaluation(&mut eu, 2, false, &["za"], &[]);
    assert_eq!(eu.flush_at_minute(6), ["pager 0+1 all alerts resolved"]);
    eu.finish_all_notifications(true);
    copy_alert_state_between_regions(&eu, &mut us, 7);
    eu.state
        .remove_expired_alerting_records(START + 60 * MINUTE);
    copy_alert_state_between_regions(&eu, &mut us, 60);
    assert!(us.flush_at_minute(70).is_empty());

    simulate_global_alert_rule_evaluation(&mut us, 71, true, &["za"], &[]);
    assert_eq!(us.flush_at_minute(75), FIRST);
}

#[test]
fn alert_from_partial_data_is_held_back_while_it_does_not_fire_in_a_region_with_full_data() {
    for is_confirmed in [true, false] {
        let mut eu = new_notification_test_harness();
        let mut us = new_notification_test_harness();
        us.state.complete_elsewhere =
            Arc::new([("other".to_owned(), ["A".to_owned()].into())].into());
        simulate_global_alert_rule_evaluation(&mut us, 0, true, &["us"], &["za"]);
        assert!(us.flush_at_minute(1).is_empty());
        if is_confirmed {
            simulate_global_alert_rule_evaluation(&mut eu, 0, true, &["us", "za"], &[]);
            copy_alert_state_between_regions(&eu, &mut us, 1);
        } else {
            // The other region no longer responds.
            us.state.complete_elsewhere = Arc::default();
        }
        assert_eq!(us.flush_at_minute(2), FIRST);
    }
}

#[test]
fn firing_alert_is_renotified_each_group_interval_if_an_unreachable_region_may_resolve_it() {
    for (is_unreachable, peer_has_alert, is_repeated) in [
        (true, false, true),
        (true, true, false),
        (false, false, false),
    ] {
        let mut eu = new_notification_test_harness();
        let mut us = new_notification_test_harness();
        if peer_has_alert {
            simulate_global_alert_rule_evaluation(&mut eu, 0, true, &["us"], &[]);
        }
        copy_alert_state_between_regions(&eu, &mut us, 0);
        us.state.unreachable_regions = Arc::new(
            is_unreachable
                .then(|| "other".to_owned())
                .into_iter()
                .collect(),
        );
        simulate_global_alert_rule_evaluation(&mut us, 0, true, &["us"], &["eu"]);
        assert_eq!(us.flush_at_minute(1), FIRST);
        us.finish_all_notifications(true);

        assert_eq!(
            us.flush_at_minute(6).len(),
            usize::from(is_repeated),
            "{is_unreachable} {peer_has_alert}"
        );
    }
}

#[test]
fn standby_region_sends_an_owed_end_unless_the_other_region_shows_it() {
    const END: [&str; 1] = ["pager 0+1 all alerts resolved"];
    for is_delivered in [true, false] {
        let [mut eu, mut us] = build_two_regions_with_firing_global_alert();
        assert_eq!(eu.flush_at_minute(1), FIRST);
        eu.finish_all_notifications(true);
        copy_alert_state_between_regions(&eu, &mut us, 1);
        for region in [&mut eu, &mut us] {
            let state = &mut region.state;
            (state.create_or_update_silence(maintenance_silence(), "id", START)).unwrap();
            region.resolve_alert(2, GLOBAL, 0);
            assert!(region.flush_at_minute(6).is_empty());
        }
        assert_eq!(eu.flush_at_minute(7), END);
        eu.finish_all_notifications(is_delivered);
        assert!(us.flush_at_minute(7).is_empty());
        copy_alert_state_between_regions(&eu, &mut us, 8);
        assert!(us.flush_at_minute(8).is_empty());
        assert_eq!(us.flush_at_minute(9) == END, !is_delivered);
    }
}

#[test]
fn a_region_does_not_end_an_incident_whose_alerts_it_has_not_seen() {
    let [mut eu, _] = build_two_regions_with_firing_global_alert();
    let mut us = new_notification_test_harness();
    assert_eq!(eu.flush_at_minute(1), FIRST);
    eu.finish_all_notifications(true);
    copy_alert_state_between_regions(&eu, &mut us, 1);
    assert!(us.state.has_incidents());
    assert!((2..60).all(|minute| us.flush_at_minute(minute).is_empty()));
}
