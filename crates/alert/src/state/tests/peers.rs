//! Tests of two regions that evaluate the same global alerts.

use super::*;

const GLOBAL: &str = "__scope__=global alertname=A severity=critical";
const FIRST: [&str; 1] = ["pager 1+0 first notification"];

/// Returns two regions in which the global alert fires. The second is on standby with a delay of
/// two minutes.
fn two_regions_with_firing_alert() -> [Harness; 2] {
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
        to.state.merge_peer_state("other", &serde_json::from_slice(&sent).unwrap(), START + minute * MINUTE),
        0
    );
}

#[test]
fn the_standby_notifies_unless_the_other_region_has_delivered() {
    for is_delivered in [true, false] {
        let [mut eu, mut us] = two_regions_with_firing_alert();
        us.fire_alerts(0, &["alertname=A severity=critical"]);
        assert_eq!(eu.flush_at_minute(1), FIRST);
        assert_eq!(us.flush_at_minute(1), FIRST, "the local alert does not wait");
        eu.finish_all_notifications(is_delivered);
        copy_alert_state_between_regions(&eu, &mut us, 1);
        assert!(us.flush_at_minute(2).is_empty());
        assert_eq!(us.flush_at_minute(3).is_empty(), is_delivered);
    }
}

#[test]
fn alert_that_resolves_during_the_standby_delay_is_still_notified() {
    let [_, mut us] = two_regions_with_firing_alert();
    assert!(us.flush_at_minute(1).is_empty());
    us.resolve_alert(2, GLOBAL, 0);
    assert_eq!(us.flush_at_minute(3), FIRST);
    us.finish_all_notifications(true);
    assert!(us.flush_at_minute(6).is_empty());
    assert_eq!(us.flush_at_minute(8), ["pager 0+1 all alerts resolved"]);
}

#[test]
fn recovered_region_sends_no_duplicate_notifications() {
    let [mut eu, mut us] = two_regions_with_firing_alert();
    assert_eq!(eu.flush_at_minute(1), FIRST);
    eu.finish_all_notifications(true);
    copy_alert_state_between_regions(&eu, &mut us, 1);

    us.state.standby_delay = 0;
    us.resolve_alert(4, GLOBAL, 0);
    assert_eq!(us.flush_at_minute(6), ["pager 0+1 all alerts resolved"]);
    us.finish_all_notifications(true);

    copy_alert_state_between_regions(&us, &mut eu, 7);
    assert!(eu.flush_at_minute(7).is_empty(), "eu has not evaluated the rule yet");
    eu.resolve_alert(8, GLOBAL, 0);
    copy_alert_state_between_regions(&us, &mut eu, 8);
    assert!(eu.flush_at_minute(12).is_empty());

    eu.fire_alerts(13, &[GLOBAL]);
    assert_eq!(eu.flush_at_minute(14), FIRST);
}

#[test]
fn a_copied_silence_mutes_only_global_alerts_and_expires_in_both_regions() {
    let [mut eu, mut us] = two_regions_with_firing_alert();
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
        eu.state.create_or_update_silence(silence, name, START).unwrap();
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
fn evaluate_global_rule(
    region: &mut Harness,
    minute: i64,
    is_firing: bool,
    regions: &[&str],
    missing: &[&str],
) {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let at = START + minute * MINUTE;
    let evidence = crate::Evidence { at, regions: names(regions), missing: names(missing), is_current: true };
    let end_minute = if is_firing { minute + 1000 } else { minute };
    let alert = Alert {
        updated_at: at,
        evidence: Some(Box::new(evidence)),
        ..alert_with_labels(GLOBAL, 0, end_minute)
    };
    region.state.insert_alerts(&region.config, vec![alert], at);
}

#[test]
fn resolved_notification_waits_while_a_peer_fires_on_more_complete_data() {
    let mut eu = new_notification_test_harness();
    let mut us = new_notification_test_harness();
    evaluate_global_rule(&mut eu, 0, true, &["us", "za"], &[]);
    evaluate_global_rule(&mut us, 0, true, &["us"], &["za"]);
    assert_eq!(us.flush_at_minute(1), FIRST);
    us.finish_all_notifications(true);
    copy_alert_state_between_regions(&eu, &mut us, 1);
    evaluate_global_rule(&mut us, 2, false, &["us"], &["za"]);
    assert!(us.flush_at_minute(6).is_empty());

    // The node that takes over alerting restores the alert state that region `eu` reported,
    // although `eu` has become unreachable.
    let records = us.state.take_changed_records().into_iter().filter_map(|(key, value)| Some((key, value?)));
    us.state = State::from_records(records).0;
    us.state.resume_alerting_after_lease_takeover(&us.config, START + 7 * MINUTE);
    assert!(us.flush_at_minute(12).is_empty());
    us.state.retain_peer_alert_states(&BTreeSet::new());
    assert_eq!(us.flush_at_minute(13), ["pager 0+1 all alerts resolved"]);
}

#[test]
fn alert_resolved_in_another_region_is_not_repeated_until_confirmed() {
    let mut eu = new_notification_test_harness();
    let mut us = new_notification_test_harness();
    for region in [&mut eu, &mut us] {
        evaluate_global_rule(region, 0, true, &["za"], &[]);
        assert_eq!(region.flush_at_minute(1), FIRST);
        region.finish_all_notifications(true);
    }

    evaluate_global_rule(&mut eu, 2, false, &["za"], &[]);
    assert_eq!(eu.flush_at_minute(6), ["pager 0+1 all alerts resolved"]);
    eu.finish_all_notifications(true);
    copy_alert_state_between_regions(&eu, &mut us, 7);
    eu.state.remove_expired_alerting_records(START + 60 * MINUTE);
    copy_alert_state_between_regions(&eu, &mut us, 60);
    assert!(us.flush_at_minute(70).is_empty());

    evaluate_global_rule(&mut us, 71, true, &["za"], &[]);
    assert_eq!(us.flush_at_minute(75), FIRST);
}

#[test]
fn partial_result_alert_is_held_back_while_a_peer_with_full_data_is_not_firing() {
    for is_confirmed in [true, false] {
        let mut eu = new_notification_test_harness();
        let mut us = new_notification_test_harness();
        us.state.complete_elsewhere = Arc::new([("other".to_owned(), ["A".to_owned()].into())].into());
        evaluate_global_rule(&mut us, 0, true, &["us"], &["za"]);
        assert!(us.flush_at_minute(1).is_empty());
        if is_confirmed {
            evaluate_global_rule(&mut eu, 0, true, &["us", "za"], &[]);
            copy_alert_state_between_regions(&eu, &mut us, 1);
        } else {
            // The other region no longer responds.
            us.state.complete_elsewhere = Arc::default();
        }
        assert_eq!(us.flush_at_minute(2), FIRST);
    }
}

#[test]
fn notification_repeats_every_flush_if_an_unreachable_region_may_resolve_it() {
    for (is_unreachable, peer_has_alert, is_repeated) in
        [(true, false, true), (true, true, false), (false, false, false)]
    {
        let mut eu = new_notification_test_harness();
        let mut us = new_notification_test_harness();
        if peer_has_alert {
            evaluate_global_rule(&mut eu, 0, true, &["us"], &[]);
        }
        copy_alert_state_between_regions(&eu, &mut us, 0);
        us.state.unreachable_regions =
            Arc::new(is_unreachable.then(|| "other".to_owned()).into_iter().collect());
        evaluate_global_rule(&mut us, 0, true, &["us"], &["eu"]);
        assert_eq!(us.flush_at_minute(1), FIRST);
        us.finish_all_notifications(true);

        assert_eq!(
            us.flush_at_minute(6).len(),
            usize::from(is_repeated),
            "{is_unreachable} {peer_has_alert}"
        );
    }
}
