//! Tests of the timing of notifications. They advance the state minute by minute, without real
//! receivers or clocks.

mod incidents;
mod ownership;
mod peers;
mod region_silences;

use std::path::Path;

use super::*;
use crate::alert::{Expiry, MAX_ANNOTATION_BYTES, MAX_TOTAL_ANNOTATION_BYTES};
use crate::config::Extras;
use crate::matcher::parse_matchers;

const MINUTE: i64 = 60_000;
/// The start time of the tests: 17:55 UTC, in ms.
pub(super) const START: i64 = 1_766_080_500_000;

/// A test harness that drives a `State` minute by minute.
struct Harness {
    config: Config,
    state: State,
    /// The notifications that were flushed and have no outcome yet.
    in_flight: Vec<Notification>,
}

const CONFIG: &str = "
route:
  receiver: slack
  group_by: [alertname]
  group_wait: 1m
  group_interval: 5m
  repeat_interval: 1h
  routes:
  - matchers: [severity=\"critical\"]
    receiver: pager
    continue: true
  - matchers: [team=\"night\"]
    mute_time_intervals: [day]
receivers:
- name: slack
  slack_configs: [{api_url: 'http://s/'}]
- name: pager
  webhook_configs: [{url: 'http://w/'}]
inhibit_rules:
- source_matchers: [alertname=\"Outage\"]
  target_matchers: [alertname!=\"Outage\"]
  equal: [zone]
time_intervals:
- name: day
  time_intervals: [{times: [{start_time: '08:00', end_time: '20:00'}]}]
";

fn new_notification_test_harness() -> Harness {
    let config = Config::parse(CONFIG, Path::new("")).unwrap();
    Harness {
        config,
        state: State::default(),
        in_flight: Vec::new(),
    }
}

fn alert_with_labels(text: &str, start_minute: i64, end_minute: i64) -> Alert {
    let pairs = text.split(' ').map(|pair| pair.split_once('=').unwrap());
    Alert {
        labels: Labels::from_pairs(pairs).unwrap(),
        annotations: Labels::empty(),
        starts_at: START + start_minute * MINUTE,
        ends_at: START + end_minute * MINUTE,
        updated_at: START + start_minute * MINUTE,
        timeout: false,
        expiry: Expiry::Unknown,
        owner: None,
        evidence: None,
        is_from_rule: false,
        generator_url: String::new(),
    }
}

impl Harness {
    fn fire_alerts(&mut self, minute: i64, label_sets: &[&str]) {
        let alerts = label_sets
            .iter()
            .map(|text| alert_with_labels(text, minute, minute + 1000))
            .collect();
        self.state
            .insert_alerts(&self.config, alerts, START + minute * MINUTE);
    }

    fn resolve_alert(&mut self, minute: i64, text: &str, start_minute: i64) {
        let alert = Alert {
            updated_at: START + minute * MINUTE,
            ..alert_with_labels(text, start_minute, minute)
        };
        self.state
            .insert_alerts(&self.config, vec![alert], START + minute * MINUTE);
    }

    /// Flushes at `minute`, and describes each notification by its receiver, its numbers of firing
    /// and resolved alerts, and its reason.
    fn flush_at_minute(&mut self, minute: i64) -> Vec<String> {
        let now = START + minute * MINUTE;
        let sent = self.state.flush_due_alert_groups(&self.config, now);
        let descriptions = sent.iter().map(|n| {
            let resolved = n
                .alerts
                .iter()
                .filter(|alert| alert.is_resolved(now))
                .count();
            format!(
                "{} {}+{resolved} {}",
                n.key.receiver,
                n.alerts.len() - resolved,
                n.reason.as_str()
            )
        });
        let descriptions = descriptions.collect();
        self.in_flight.extend(sent);
        descriptions
    }

    fn finish_all_notifications(&mut self, delivered: bool) {
        for notification in self.in_flight.drain(..) {
            self.state.finish_notification(&notification, delivered);
        }
    }
}

#[test]
fn many_alerts_are_grouped_into_one_notification() {
    let mut harness = new_notification_test_harness();
    let texts: Vec<String> = (0..1000).map(|i| format!("alertname=A i={i}")).collect();
    harness.fire_alerts(0, &texts.iter().map(String::as_str).collect::<Vec<_>>());

    assert_eq!(
        harness.flush_at_minute(0),
        Vec::<String>::new(),
        "group_wait has not elapsed"
    );
    assert_eq!(
        harness.flush_at_minute(1),
        ["slack 1000+0 first notification"]
    );
    assert_eq!(harness.state.intents.len(), 1);
    harness.finish_all_notifications(true);
    assert!(harness.state.intents.is_empty());
    assert_eq!(
        harness.flush_at_minute(6),
        Vec::<String>::new(),
        "the group has not changed"
    );

    harness.fire_alerts(7, &["alertname=A i=new"]);
    assert_eq!(
        harness.flush_at_minute(10),
        Vec::<String>::new(),
        "group_interval has not elapsed"
    );
    assert_eq!(
        harness.flush_at_minute(11),
        ["slack 1001+0 new alerts added"]
    );
    harness.finish_all_notifications(true);

    assert_eq!(harness.flush_at_minute(66), Vec::<String>::new());
    assert_eq!(
        harness.flush_at_minute(72),
        ["slack 1001+0 repeat interval elapsed"]
    );
}

#[test]
fn resolved_alerts_are_notified_with_send_resolved() {
    let mut harness = new_notification_test_harness();
    harness.fire_alerts(0, &["alertname=A severity=critical"]);
    assert_eq!(harness.flush_at_minute(1), ["pager 1+0 first notification"]);
    harness.finish_all_notifications(true);

    harness.resolve_alert(3, "alertname=A severity=critical", 0);
    assert_eq!(
        harness.flush_at_minute(6),
        ["pager 0+1 all alerts resolved"]
    );
    assert_eq!(
        harness.state.groups.len(),
        1,
        "the group is kept until the delivery"
    );
    harness.finish_all_notifications(true);
    assert!(harness.state.groups.is_empty());

    // The Slack receiver gets no resolved notification, but the notification log records the
    // resolution.
    harness.fire_alerts(10, &["alertname=B"]);
    harness.flush_at_minute(11);
    harness.finish_all_notifications(true);
    harness.resolve_alert(12, "alertname=B", 10);
    assert_eq!(harness.flush_at_minute(16), Vec::<String>::new());
    assert!(harness.state.groups.is_empty());

    harness.fire_alerts(20, &["alertname=B"]);
    assert_eq!(
        harness.flush_at_minute(21),
        ["slack 1+0 first notification"]
    );
}

#[test]
fn a_failed_notification_is_retried_at_the_next_flush() {
    let mut harness = new_notification_test_harness();
    harness.fire_alerts(0, &["alertname=A severity=critical"]);
    harness.flush_at_minute(1);
    harness.finish_all_notifications(false);
    assert_eq!(harness.flush_at_minute(6), ["pager 1+0 first notification"]);
    harness.finish_all_notifications(true);

    harness.resolve_alert(7, "alertname=A severity=critical", 0);
    assert_eq!(harness.flush_at_minute(11).len(), 1);
    harness.finish_all_notifications(false);
    assert_eq!(
        harness.flush_at_minute(16),
        ["pager 0+1 all alerts resolved"],
        "the resolved alert is kept"
    );
}

#[test]
fn a_notification_in_flight_is_not_duplicated() {
    let mut harness = new_notification_test_harness();
    harness.fire_alerts(0, &["alertname=A"]);
    assert_eq!(harness.flush_at_minute(1).len(), 1);

    // Rebuilds the groups while the notification is still recorded as in flight, as happens after a
    // takeover or a reload.
    harness
        .state
        .reroute_alerts(&harness.config, START + 2 * MINUTE);
    assert_eq!(harness.flush_at_minute(2), Vec::<String>::new());
    harness.finish_all_notifications(true);
    assert_eq!(harness.flush_at_minute(7), Vec::<String>::new());

    // A notification without an outcome is retried after its deadline.
    let mut lost = new_notification_test_harness();
    lost.fire_alerts(0, &["alertname=A"]);
    lost.flush_at_minute(1);
    lost.in_flight.clear();
    assert_eq!(lost.flush_at_minute(6), ["slack 1+0 first notification"]);
}

/// Persists the unsaved changes of the alerting state into `records`, and returns the state that
/// the next holder of the alerting lease would restore from them.
fn persist_and_restore_alerting_state(
    harness: &mut Harness,
    records: &mut BTreeMap<Vec<u8>, Vec<u8>>,
) -> State {
    for (key, value) in harness.state.take_changed_records() {
        match value {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
    }
    let (state, errors) = State::from_records(records.clone());
    assert!(errors.is_empty(), "{errors:?}");
    state
}

#[test]
fn the_whole_alerting_state_is_persisted() {
    let mut harness = new_notification_test_harness();
    let mut records = BTreeMap::new();
    harness.fire_alerts(
        0,
        &[
            "alertname=A i=1",
            "alertname=A i=2",
            "alertname=B severity=critical ü=\"\n",
        ],
    );
    assert_eq!(harness.flush_at_minute(1).len(), 2);
    let restored = persist_and_restore_alerting_state(&mut harness, &mut records);
    assert_eq!(
        (&*restored.intents, &*restored.timers),
        (&*harness.state.intents, &*harness.state.timers)
    );

    harness.finish_all_notifications(true);
    harness.state.record_delivery(Delivery {
        tenants: BTreeMap::new(),
        at: START,
        key: harness.state.log.keys().next().unwrap().clone(),
        reason: NotifyReason::First,
        labels: Labels::empty(),
        firing: 2,
        resolved: 0,
        attempts: 1,
        error: "é".repeat(1000),
        instead_of: String::new(),
    });

    let matchers = parse_matchers("a=\"1\",b!=\"\\\"\",c=~\"x|y\",d!~\"z\"").unwrap();
    harness
        .state
        .create_or_update_silence(
            Silence {
                matchers,
                ..maintenance_silence()
            },
            "id",
            START,
        )
        .unwrap();
    let mut successor = persist_and_restore_alerting_state(&mut harness, &mut records);
    assert_eq!(successor.journal.values().next().unwrap().error.len(), 1000);
    assert!(successor.take_changed_records().is_empty());

    // The restored alerting state differs from the original only in the alert groups, which are
    // derived from the alerts and routes.
    successor.resume_alerting_after_lease_takeover(&harness.config, START + 2 * MINUTE);
    assert_eq!(
        successor.groups.keys().collect::<Vec<_>>(),
        harness.state.groups.keys().collect::<Vec<_>>()
    );
    successor.groups.clone_from(&harness.state.groups);
    successor.take_changed_records();
    assert_eq!(successor, harness.state);

    // The removal of an expired silence is persisted too.
    harness
        .state
        .remove_expired_alerting_records(START + 9000 * MINUTE);
    harness.resolve_alert(3, "alertname=A i=1", 0);
    assert_eq!(
        persist_and_restore_alerting_state(&mut harness, &mut records)
            .silences
            .len(),
        0
    );
}

#[test]
fn a_takeover_neither_repeats_nor_loses_notifications() {
    let mut harness = new_notification_test_harness();
    let mut records = BTreeMap::new();
    harness.fire_alerts(
        0,
        &[
            "alertname=A severity=critical",
            "alertname=B severity=critical",
            "alertname=C",
        ],
    );
    harness.flush_at_minute(1);

    // Only one of the notifications is recorded as delivered before the takeover.
    let pager = harness
        .in_flight
        .iter()
        .position(|sent| sent.key.receiver == "pager")
        .unwrap();
    let sent = harness.in_flight.remove(pager);
    harness.state.finish_notification(&sent, true);
    let since = harness.in_flight[0].since;

    let extras = Extras {
        no_duplicate: BTreeSet::from(["slack".to_owned()]),
        ..Extras::default()
    };
    harness.config = harness
        .config
        .clone()
        .with_receiver_extensions(extras)
        .unwrap();
    harness.state = persist_and_restore_alerting_state(&mut harness, &mut records);
    harness.in_flight.clear();
    harness
        .state
        .resume_alerting_after_lease_takeover(&harness.config, START + 2 * MINUTE);

    // The unfinished notification is resent at once, with the same idempotency key.
    assert_eq!(harness.flush_at_minute(2), ["pager 1+0 first notification"]);
    assert_eq!(harness.in_flight[0].since, since);
    harness.finish_all_notifications(true);
    assert_eq!(harness.flush_at_minute(7), Vec::<String>::new());
    assert_eq!(
        harness.state.log.len(),
        3,
        "a no_duplicate receiver counts as notified"
    );
}

#[test]
fn alerts_survive_a_period_without_a_lease_holder() {
    let mut harness = new_notification_test_harness();
    let mut records = BTreeMap::new();
    let alerts = vec![
        // Alert A is resent every minute, each time with a validity of four minutes.
        Alert {
            updated_at: START + 10 * MINUTE,
            ..alert_with_labels("alertname=A severity=critical", 0, 14)
        },
        Alert {
            updated_at: START + 9 * MINUTE,
            ..alert_with_labels("alertname=B severity=critical", 0, 9)
        },
    ];
    harness
        .state
        .insert_alerts(&harness.config, alerts, START + 10 * MINUTE);

    harness.state = persist_and_restore_alerting_state(&mut harness, &mut records);
    harness
        .state
        .resume_alerting_after_lease_takeover(&harness.config, START + 60 * MINUTE);
    assert_eq!(
        harness.flush_at_minute(61),
        ["pager 1+0 first notification"],
        "only A: B resolved before it was notified"
    );
    harness.finish_all_notifications(true);
    assert_eq!(
        harness.flush_at_minute(66),
        ["pager 0+1 all alerts resolved"],
        "A is no longer resent"
    );
}

#[test]
fn alert_resolved_before_first_flush_is_sent_only_with_firing_alerts() {
    let mut harness = new_notification_test_harness();
    harness.fire_alerts(
        0,
        &[
            "alertname=A severity=critical i=1",
            "alertname=A severity=critical i=2",
        ],
    );
    harness.resolve_alert(1, "alertname=A severity=critical i=1", 0);
    assert_eq!(
        harness.flush_at_minute(1),
        ["pager 1+1 first notification"],
        "the resolved alert is sent with the firing one"
    );

    let mut alone = new_notification_test_harness();
    alone.fire_alerts(0, &["alertname=A severity=critical"]);
    alone.resolve_alert(1, "alertname=A severity=critical", 0);
    assert_eq!(alone.flush_at_minute(1), Vec::<String>::new());
}

#[test]
fn alerts_that_started_long_ago_are_notified_without_group_wait() {
    let mut harness = new_notification_test_harness();
    let old = alert_with_labels("alertname=A", -10, 1000);
    harness
        .state
        .insert_alerts(&harness.config, vec![old], START);
    assert_eq!(harness.flush_at_minute(0), ["slack 1+0 first notification"]);
}

pub(crate) fn maintenance_silence() -> Silence {
    Silence {
        tenant: None,
        id: String::new(),
        matchers: parse_matchers("alertname=~\"A|B\",i!=\"3\"").unwrap(),
        starts_at: START,
        ends_at: START + 30 * MINUTE,
        updated_at: 0,
        created_by: "me".into(),
        comment: "maintenance".into(),
        annotations: BTreeMap::new(),
        schedule: None,
    }
}

#[test]
fn silences_mute_alerts_until_they_are_replaced() {
    let mut harness = new_notification_test_harness();
    let silence = maintenance_silence();
    let id = harness
        .state
        .create_or_update_silence(silence.clone(), "id-1", START)
        .unwrap();
    harness.fire_alerts(0, &["alertname=A i=1", "alertname=A i=3"]);

    let suppressed = harness.state.suppression_for_alert(
        &harness.config,
        &alert_with_labels("alertname=A i=1", 0, 1),
        START,
    );
    assert_eq!(suppressed.silenced_by, ["id-1"]);
    assert_eq!(harness.flush_at_minute(1), ["slack 1+0 first notification"]);
    harness.finish_all_notifications(true);

    // Extending a silence keeps its ID. Changing its matchers expires it and creates a new one.
    let longer = Silence {
        id: id.clone(),
        ends_at: START + 60 * MINUTE,
        ..silence.clone()
    };
    assert_eq!(
        harness
            .state
            .create_or_update_silence(longer, "id-2", START + MINUTE)
            .unwrap(),
        "id-1"
    );
    let other = Silence {
        id,
        matchers: parse_matchers("a=b").unwrap(),
        ..silence.clone()
    };
    assert_eq!(
        harness
            .state
            .create_or_update_silence(other, "id-2", START + MINUTE)
            .unwrap(),
        "id-2"
    );
    assert_eq!(
        harness.state.silences["id-1"].state_at(START + MINUTE),
        SilenceState::Expired
    );
    assert_eq!(harness.flush_at_minute(6), ["slack 2+0 new alerts added"]);

    let empty = Silence {
        matchers: parse_matchers("a=~\".*\"").unwrap(),
        ..silence
    };
    let error = harness
        .state
        .create_or_update_silence(empty, "id-3", START)
        .unwrap_err();
    assert_eq!(
        error,
        "invalid silence: matcher set 0: at least one matcher must not match the empty string"
    );
}

#[test]
fn scheduled_silences_mute_only_within_their_intervals() {
    let mut harness = new_notification_test_harness();
    // `START` is 17:55 UTC, so the schedule begins five minutes into the test.
    let evening = r#"[{"times": [{"start_time": "18:00", "end_time": "19:00"}]}]"#;
    let schedule = Some(crate::Schedule::parse(evening).unwrap());
    let silence = Silence {
        ends_at: START + 9000 * MINUTE,
        schedule,
        ..maintenance_silence()
    };
    let id = harness
        .state
        .create_or_update_silence(silence.clone(), "id-1", START)
        .unwrap();
    harness.fire_alerts(0, &["alertname=A"]);

    let day = 24 * 60;
    for (minute, muted) in [
        (0, false),
        (5, true),
        (64, true),
        (65, false),
        (day + 5, true),
        (day, false),
    ] {
        let alert = alert_with_labels("alertname=A", 0, 1);
        let silenced_by = harness
            .state
            .suppression_for_alert(&harness.config, &alert, START + minute * MINUTE)
            .silenced_by;
        assert_eq!(!silenced_by.is_empty(), muted, "{minute}");
    }

    // An update without a schedule keeps the existing one.
    let longer = Silence {
        id: id.clone(),
        schedule: None,
        ends_at: START + 9999 * MINUTE,
        ..silence
    };
    assert_eq!(
        harness
            .state
            .create_or_update_silence(longer, "id-2", START + MINUTE)
            .unwrap(),
        "id-1"
    );
    assert!(harness.state.silences[&id].schedule.is_some());
    assert!(harness.state.expire_silence(&id, START + 2 * MINUTE));
    assert_eq!(
        harness.state.silences[&id].state_at(START + 3 * MINUTE),
        SilenceState::Expired
    );
}

#[test]
fn a_source_alert_inhibits_its_targets() {
    let mut harness = new_notification_test_harness();
    harness.fire_alerts(
        0,
        &[
            "alertname=Outage zone=a",
            "alertname=Slow zone=a",
            "alertname=Slow zone=b",
            "alertname=Bare",
        ],
    );
    assert_eq!(
        harness.flush_at_minute(1),
        ["slack 1+0 first notification"; 3]
    );
    harness.finish_all_notifications(true);

    // For an inhibit rule's `equal`, a label that both alerts lack counts as equal.
    harness.fire_alerts(2, &["alertname=Outage", "alertname=Bare i=1"]);
    let bare = alert_with_labels("alertname=Bare i=1", 0, 1);
    let suppressed =
        harness
            .state
            .suppression_for_alert(&harness.config, &bare, START + 2 * MINUTE);
    assert_eq!(suppressed.inhibited_by.len(), 1);
}

#[test]
fn time_intervals_mute_routes() {
    let mut harness = new_notification_test_harness();
    harness.fire_alerts(0, &["alertname=A team=night"]);
    assert_eq!(harness.flush_at_minute(1), Vec::<String>::new());
    assert_eq!(
        harness.state.groups.values().next().unwrap().muted_by,
        ["day"]
    );
    // Three hours after 17:55, the interval `day` has ended.
    assert_eq!(
        harness.flush_at_minute(181),
        ["slack 1+0 first notification"]
    );
}

#[test]
fn long_alert_annotations_are_truncated_and_old_alerting_state_expires() {
    let mut harness = new_notification_test_harness();
    let annotations = Labels::from_pairs([("a", "é".repeat(500_000))]).unwrap();
    let long = Alert {
        annotations,
        ..alert_with_labels("alertname=A", 0, 5)
    };
    harness
        .state
        .insert_alerts(&harness.config, vec![long], START);
    let text = harness
        .state
        .alerts
        .values()
        .next()
        .unwrap()
        .annotations
        .get("a")
        .unwrap()
        .to_owned();
    assert!(
        text.len() < MAX_ANNOTATION_BYTES + 100
            && text.ends_with("(cut: it has 1000000 bytes, the limit is 65536)")
    );

    let truncated = harness.state.alerts.values().next().unwrap();
    assert_eq!(
        &truncated.clone().with_truncated_annotations(),
        truncated,
        "an annotation is not truncated a second time"
    );

    let annotations =
        Labels::from_pairs((0..1000).map(|i| (format!("a{i}"), "x".repeat(5000)))).unwrap();
    let many = Alert {
        annotations,
        ..alert_with_labels("alertname=A", 0, 5)
    };
    harness
        .state
        .insert_alerts(&harness.config, vec![many], START);
    let kept = &harness.state.alerts.values().next().unwrap().annotations;
    assert!(
        kept.as_bytes().len() < MAX_TOTAL_ANNOTATION_BYTES + 2000 && kept.len() > 40,
        "{}",
        kept.len()
    );

    harness.flush_at_minute(1);
    harness.finish_all_notifications(true);
    harness.flush_at_minute(6);
    harness
        .state
        .remove_expired_alerting_records(START + 40 * MINUTE);
    assert!(harness.state.alerts.is_empty());
    harness
        .state
        .remove_expired_alerting_records(START + 200 * MINUTE);
    assert!(harness.state.log.is_empty());
}

#[test]
fn clock_rewind_does_not_delay_notifications() {
    let mut harness = new_notification_test_harness();
    let ahead = 40 * 24 * 60;
    // Alert A starts before the clock jumps ahead and is notified after the jump. Alert B starts
    // after the jump.
    harness.fire_alerts(0, &["alertname=A"]);
    harness.fire_alerts(ahead, &["alertname=A", "alertname=B"]);
    assert_eq!(
        harness.flush_at_minute(ahead),
        ["slack 1+0 first notification"]
    );
    harness.finish_all_notifications(true);
    assert_eq!(
        harness.flush_at_minute(ahead + 1),
        ["slack 1+0 first notification"]
    );

    // The clock is corrected with one notification in flight, with and without a restart.
    let mut restarted = Harness {
        state: harness.state.clone(),
        ..new_notification_test_harness()
    };
    restarted
        .state
        .resume_alerting_after_lease_takeover(&restarted.config, START + 3 * MINUTE);
    harness
        .state
        .rewind_future_timestamps(&harness.config, START + 3 * MINUTE);
    for harness in [&mut harness, &mut restarted] {
        harness.finish_all_notifications(true);
        harness.resolve_alert(4, "alertname=A", 0);
        harness.fire_alerts(4, &["alertname=B", "alertname=C"]);
        let sent = [harness.flush_at_minute(4), harness.flush_at_minute(9)].concat();
        assert!(
            sent.contains(&"slack 1+0 first notification".to_owned()),
            "C is notified: {sent:?}"
        );
        let alert = |name: &str| {
            harness
                .state
                .alerts
                .values()
                .find(|a| a.labels.get("alertname") == Some(name))
        };
        assert!(
            alert("A").is_none_or(|alert| alert.is_resolved(START + 5 * MINUTE)),
            "A has ended"
        );
        assert!(alert("B").is_some_and(|alert| alert.starts_at <= START + 4 * MINUTE));
        assert!(
            harness
                .state
                .timers
                .values()
                .all(|next| *next < START + 60 * MINUTE)
        );
        assert!(
            harness
                .state
                .log
                .values()
                .all(|entry| entry.at < START + 60 * MINUTE)
        );
    }
}

/// Returns an alert that started at `START` and is resent at `minute`, valid for `validity`
/// minutes.
fn build_alert_resent_at_minute(name: &str, expiry: Expiry, minute: i64, validity: i64) -> Alert {
    let alert = alert_with_labels(
        &format!("alertname={name} severity=critical"),
        0,
        minute + validity,
    );
    Alert {
        updated_at: START + minute * MINUTE,
        expiry,
        ..alert
    }
}

impl Harness {
    /// Expires alerts at `minute`, given a quorum since the minute `quorum_since`. Returns the
    /// names of the alerts that still fire.
    fn expire_and_list_firing_alerts(&mut self, minute: i64, quorum_since: Option<i64>) -> String {
        let now = START + minute * MINUTE;
        let mut quorum = QuorumSpan::default();
        for timestamp in quorum_since
            .into_iter()
            .flat_map(|since| (START + since * MINUTE..=now).step_by(1000))
        {
            quorum.record_quorum_at(timestamp);
        }
        self.state.expire_alerts(&self.config, quorum, now);
        let firing = self
            .state
            .alerts
            .values()
            .filter(|alert| !alert.is_resolved(now));
        let names: BTreeSet<&str> = firing
            .filter_map(|alert| alert.labels.get("alertname"))
            .collect();
        Vec::from_iter(names).join(" ")
    }
}

#[test]
fn alerts_of_rules_expire_only_while_rules_can_be_evaluated() {
    let mut harness = new_notification_test_harness();
    let mut records = BTreeMap::new();
    let alerts = vec![
        build_alert_resent_at_minute("Rule", Expiry::Held, 0, 4),
        build_alert_resent_at_minute("Posted", Expiry::Unknown, 0, 4),
    ];
    harness.state.insert_alerts(&harness.config, alerts, START);
    assert_eq!(harness.flush_at_minute(1).len(), 2);
    harness.finish_all_notifications(true);

    assert_eq!(harness.expire_and_list_firing_alerts(6, None), "Rule");
    assert_eq!(
        harness.flush_at_minute(6),
        ["pager 0+1 all alerts resolved"]
    );
    harness.finish_all_notifications(true);

    // The quorum returns, and another node takes the alerting lease: the alerting rule gets four
    // more minutes to resend its alert before the alert expires.
    harness.state = persist_and_restore_alerting_state(&mut harness, &mut records);
    harness
        .state
        .resume_alerting_after_lease_takeover(&harness.config, START + 50 * MINUTE);
    assert_eq!(harness.expire_and_list_firing_alerts(54, Some(50)), "Rule");
    assert_eq!(harness.flush_at_minute(54), Vec::<String>::new());
    assert_eq!(harness.expire_and_list_firing_alerts(59, Some(50)), "");
    assert_eq!(
        harness.flush_at_minute(59),
        ["pager 0+1 all alerts resolved"]
    );
}

#[test]
fn rule_alert_resolves_immediately_even_without_quorum() {
    let mut harness = new_notification_test_harness();
    harness.state.insert_alerts(
        &harness.config,
        vec![build_alert_resent_at_minute("Rule", Expiry::Held, 0, 4)],
        START,
    );
    let resolved = Alert {
        is_from_rule: true,
        ..build_alert_resent_at_minute("Rule", Expiry::Unknown, 9, 0)
    };
    (harness.state).insert_alerts(&harness.config, vec![resolved], START + 9 * MINUTE);
    assert_eq!(harness.expire_and_list_firing_alerts(9, None), "");
}

#[test]
fn alert_resends_are_not_persisted_but_alerts_survive_a_lease_takeover() {
    let mut harness = new_notification_test_harness();
    let mut records = BTreeMap::new();
    let mut writes = Vec::new();
    for minute in 0..100 {
        let mut alerts = vec![
            build_alert_resent_at_minute("Rule", Expiry::Held, minute, 4),
            build_alert_resent_at_minute("Posted", Expiry::Unknown, minute, 4),
            build_alert_resent_at_minute("Slow", Expiry::Unknown, minute, 60),
        ];
        alerts.extend(
            (minute < 10).then(|| build_alert_resent_at_minute("Gone", Expiry::Unknown, minute, 4)),
        );

        harness
            .state
            .insert_alerts(&harness.config, alerts, START + minute * MINUTE);
        harness.expire_and_list_firing_alerts(minute, None);
        writes.extend(
            harness
                .state
                .clone()
                .take_changed_records()
                .iter()
                .filter(|(key, _)| key.starts_with(b"alert/"))
                .map(|_| minute),
        );
        persist_and_restore_alerting_state(&mut harness, &mut records);
    }
    assert_eq!(
        writes,
        [0, 0, 0, 0, 13, 30],
        "four alerts start, Gone expires, and Slow is persisted as renewed"
    );

    let changed = Alert {
        annotations: Labels::empty().with_label("a", "b"),
        ..build_alert_resent_at_minute("Rule", Expiry::Held, 99, 4)
    };
    harness
        .state
        .insert_alerts(&harness.config, vec![changed], START + 99 * MINUTE);
    harness.state = persist_and_restore_alerting_state(&mut harness, &mut records);
    assert!(
        harness
            .state
            .alerts
            .values()
            .any(|alert| !alert.annotations.is_empty())
    );

    harness
        .state
        .resume_alerting_after_lease_takeover(&harness.config, START + 100 * MINUTE);
    assert_eq!(
        harness.expire_and_list_firing_alerts(103, Some(100)),
        "Posted Rule Slow"
    );
    assert_eq!(
        harness.expire_and_list_firing_alerts(159, Some(100)),
        "Slow"
    );
    assert_eq!(harness.expire_and_list_firing_alerts(160, Some(100)), "");
}

#[test]
fn persisted_alerts_without_an_expiry_field_expire_by_ends_at() {
    let record = |name: &str, updated_at: i64, ends_at: i64| {
        let updated_at = START + updated_at * MINUTE;
        let ends_at = START + ends_at * MINUTE;
        let text = format!(
            r#"{{"labels":{{"alertname":"{name}"}},"annotations":{{}},"starts_at":1,"ends_at":{ends_at},"updated_at":{updated_at},"timeout":false,"generator_url":""}}"#
        );
        (format!("alert/{name}").into_bytes(), text.into_bytes())
    };
    let (state, errors) = State::from_records([record("Firing", 10, 14), record("Expired", 0, 4)]);
    let mut harness = Harness {
        state,
        ..new_notification_test_harness()
    };
    harness
        .state
        .resume_alerting_after_lease_takeover(&harness.config, START + 20 * MINUTE);
    assert_eq!(
        (
            harness.expire_and_list_firing_alerts(21, None).as_str(),
            errors
        ),
        ("Firing", Vec::new())
    );
}

#[test]
fn full_alert_table_evicts_resolved_alerts_and_reserves_room_for_small_tenants() {
    let mut harness = new_notification_test_harness();
    harness.fire_alerts(0, &["alertname=Known severity=critical"]);
    harness.flush_at_minute(1);
    harness.finish_all_notifications(true);
    harness.resolve_alert(2, "alertname=Known severity=critical", 0);
    harness.resolve_alert(3, "alertname=Unknown", 0);

    let mut insert_storm = |tenant: &str, range: std::ops::Range<usize>| {
        let alerts = range
            .map(|i| alert_with_labels(&format!("alertname=Storm tenant={tenant} i={i}"), 4, 99))
            .collect();
        let overflow = harness
            .state
            .insert_alerts(&harness.config, alerts, START + 4 * MINUTE);
        let names = overflow
            .evicted
            .iter()
            .map(|labels| labels.get("alertname").unwrap().to_owned());
        (
            names.collect::<Vec<_>>().join(" "),
            overflow.table_full.len(),
        )
    };

    let capacity = intake::MAX_ALERTS;
    assert_eq!(
        insert_storm("a", 0..capacity - 1),
        ("Unknown".into(), 0),
        "the alert that needs no resolved notification is evicted first"
    );
    assert_eq!(
        insert_storm("a", capacity - 2..capacity + 3),
        ("Known".into(), 3)
    );
    assert_eq!(
        insert_storm("b", 0..intake::SMALL_TENANT_MAX_ALERTS + 2),
        (String::new(), 2)
    );
    assert_eq!(
        harness
            .state
            .groups
            .values()
            .map(|group| group.alerts.len())
            .sum::<usize>(),
        capacity + intake::SMALL_TENANT_MAX_ALERTS
    );
}
