//! Tests of which notifications are sent when, minute by minute, without receivers or clocks.

mod ownership;
mod peers;
mod region_silences;

use std::path::Path;

use super::*;
use crate::alert::{Expiry, MAX_ANNOTATION, MAX_ANNOTATIONS};
use crate::config::Extras;
use crate::matcher::parse_matchers;

const MINUTE: i64 = 60_000;
/// Some afternoon.
pub(super) const START: i64 = 1_766_080_500_000;

/// A state that is driven minute by minute.
struct Bench {
    config: Config,
    state: State,
    /// The notifications in flight.
    sent: Vec<Notification>,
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

fn bench() -> Bench {
    let config = Config::parse(CONFIG, Path::new("")).unwrap();
    Bench { config, state: State::default(), sent: Vec::new() }
}

fn alert(text: &str, minute: i64, ends: i64) -> Alert {
    let pairs = text.split(' ').map(|pair| pair.split_once('=').unwrap());
    Alert {
        labels: Labels::from_pairs(pairs).unwrap(),
        annotations: Labels::empty(),
        starts_at: START + minute * MINUTE,
        ends_at: START + ends * MINUTE,
        updated_at: START + minute * MINUTE,
        timeout: false,
        expiry: Expiry::Unknown,
        owner: None,
        evidence: None,
        generator_url: String::new(),
    }
}

impl Bench {
    fn fire(&mut self, minute: i64, texts: &[&str]) {
        let alerts = texts.iter().map(|text| alert(text, minute, minute + 1000)).collect();
        self.state.take(&self.config, alerts, START + minute * MINUTE);
    }

    fn resolve(&mut self, minute: i64, text: &str, began: i64) {
        let alert = Alert { updated_at: START + minute * MINUTE, ..alert(text, began, minute) };
        self.state.take(&self.config, vec![alert], START + minute * MINUTE);
    }

    /// The notifications of a minute: receiver, firing and resolved alerts, and reason.
    fn flush(&mut self, minute: i64) -> Vec<String> {
        let now = START + minute * MINUTE;
        let sent = self.state.flush(&self.config, now);
        let shown = sent.iter().map(|n| {
            let resolved = n.alerts.iter().filter(|alert| alert.is_resolved(now)).count();
            format!("{} {}+{resolved} {}", n.key.receiver, n.alerts.len() - resolved, n.reason.as_str())
        });
        let shown = shown.collect();
        self.sent.extend(sent);
        shown
    }

    fn outcome(&mut self, delivered: bool) {
        for notification in self.sent.drain(..) {
            self.state.finish(&notification, delivered);
        }
    }
}

#[test]
fn many_alerts_are_one_notification() {
    let mut bench = bench();
    let texts: Vec<String> = (0..1000).map(|i| format!("alertname=A i={i}")).collect();
    bench.fire(0, &texts.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(bench.flush(0), Vec::<String>::new(), "it waits for more");
    assert_eq!(bench.flush(1), ["slack 1000+0 first notification"]);
    assert_eq!(bench.state.intents.len(), 1);
    bench.outcome(true);
    assert!(bench.state.intents.is_empty());
    assert_eq!(bench.flush(6), Vec::<String>::new(), "nothing is new");
    bench.fire(7, &["alertname=A i=new"]);
    assert_eq!(bench.flush(10), Vec::<String>::new(), "not before its interval is over");
    assert_eq!(bench.flush(11), ["slack 1001+0 new alerts added"]);
    bench.outcome(true);
    assert_eq!(bench.flush(66), Vec::<String>::new());
    assert_eq!(bench.flush(72), ["slack 1001+0 repeat interval elapsed"]);
}

#[test]
fn resolved_alerts_are_notified_with_send_resolved() {
    let mut bench = bench();
    bench.fire(0, &["alertname=A severity=critical"]);
    assert_eq!(bench.flush(1), ["pager 1+0 first notification"]);
    bench.outcome(true);
    bench.resolve(3, "alertname=A severity=critical", 0);
    assert_eq!(bench.flush(6), ["pager 0+1 all alerts resolved"]);
    assert_eq!(bench.state.groups.len(), 1, "until it is delivered");
    bench.outcome(true);
    assert!(bench.state.groups.is_empty());
    // Slack gets no resolved notification, but the log records one.
    bench.fire(10, &["alertname=B"]);
    bench.flush(11);
    bench.outcome(true);
    bench.resolve(12, "alertname=B", 10);
    assert_eq!(bench.flush(16), Vec::<String>::new());
    assert!(bench.state.groups.is_empty());
    bench.fire(20, &["alertname=B"]);
    assert_eq!(bench.flush(21), ["slack 1+0 first notification"]);
}

#[test]
fn a_failed_notification_is_retried_at_the_next_flush() {
    let mut bench = bench();
    bench.fire(0, &["alertname=A severity=critical"]);
    bench.flush(1);
    bench.outcome(false);
    assert_eq!(bench.flush(6), ["pager 1+0 first notification"]);
    bench.outcome(true);
    bench.resolve(7, "alertname=A severity=critical", 0);
    assert_eq!(bench.flush(11).len(), 1);
    bench.outcome(false);
    assert_eq!(bench.flush(16), ["pager 0+1 all alerts resolved"], "the resolved alert is kept");
}

#[test]
fn a_notification_in_flight_is_not_duplicated() {
    let mut bench = bench();
    bench.fire(0, &["alertname=A"]);
    assert_eq!(bench.flush(1).len(), 1);
    // As after a takeover or a reload: the groups are rebuilt, and the intent is restored.
    bench.state.reroute(&bench.config, START + 2 * MINUTE);
    assert_eq!(bench.flush(2), Vec::<String>::new());
    bench.outcome(true);
    assert_eq!(bench.flush(7), Vec::<String>::new());
    // Without an outcome, it is retried after its deadline.
    let mut lost = self::bench();
    lost.fire(0, &["alertname=A"]);
    lost.flush(1);
    lost.sent.clear();
    assert_eq!(lost.flush(6), ["slack 1+0 first notification"]);
}

/// The state that another node would restore from the records of `bench`.
fn successor(bench: &mut Bench, records: &mut BTreeMap<Vec<u8>, Vec<u8>>) -> State {
    for (key, value) in bench.state.changes() {
        match value {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
    }
    let (state, errors) = State::remembered(records.clone());
    assert!(errors.is_empty(), "{errors:?}");
    state
}

#[test]
fn the_whole_state_is_persisted() {
    let (mut bench, mut records) = (bench(), BTreeMap::new());
    bench.fire(0, &["alertname=A i=1", "alertname=A i=2", "alertname=B severity=critical ü=\"\n"]);
    assert_eq!(bench.flush(1).len(), 2);
    let again = successor(&mut bench, &mut records);
    assert_eq!((&*again.intents, &*again.timers), (&*bench.state.intents, &*bench.state.timers));
    bench.outcome(true);
    bench.state.note(Delivery {
        tenants: BTreeMap::new(),
        at: START,
        key: bench.state.log.keys().next().unwrap().clone(),
        reason: NotifyReason::First,
        labels: Labels::empty(),
        firing: 2,
        resolved: 0,
        attempts: 1,
        error: "é".repeat(1000),
        instead_of: String::new(),
    });
    let silence = parse_matchers("a=\"1\",b!=\"\\\"\",c=~\"x|y\",d!~\"z\"").unwrap();
    bench.state.set_silence(Silence { matchers: silence, ..maintenance() }, "id", START).unwrap();
    let mut next = successor(&mut bench, &mut records);
    assert_eq!(next.journal.values().next().unwrap().error.len(), 1000);
    assert!(next.changes().is_empty());
    // It differs only in the groups, which follow from the rest.
    next.take_over(&bench.config, START + 2 * MINUTE);
    assert_eq!(next.groups.keys().collect::<Vec<_>>(), bench.state.groups.keys().collect::<Vec<_>>());
    next.groups.clone_from(&bench.state.groups);
    next.changes();
    assert_eq!(next, bench.state);
    // Deletions are persisted too.
    bench.state.clean(START + 9000 * MINUTE);
    bench.resolve(3, "alertname=A i=1", 0);
    assert_eq!(successor(&mut bench, &mut records).silences.len(), 0);
}

#[test]
fn a_takeover_neither_repeats_nor_loses_notifications() {
    let (mut bench, mut records) = (bench(), BTreeMap::new());
    bench.fire(0, &["alertname=A severity=critical", "alertname=B severity=critical", "alertname=C"]);
    bench.flush(1);
    // The outcome of one is known, that of the others is not.
    let pager = bench.sent.iter().position(|sent| sent.key.receiver == "pager").unwrap();
    let sent = bench.sent.remove(pager);
    bench.state.finish(&sent, true);
    let since = bench.sent[0].since;
    let extras = Extras { no_duplicate: BTreeSet::from(["slack".to_owned()]), ..Extras::default() };
    bench.config = bench.config.clone().with(extras).unwrap();
    bench.state = successor(&mut bench, &mut records);
    bench.sent.clear();
    bench.state.take_over(&bench.config, START + 2 * MINUTE);
    // It is resent at once, with the same idempotency key.
    assert_eq!(bench.flush(2), ["pager 1+0 first notification"]);
    assert_eq!(bench.sent[0].since, since);
    bench.outcome(true);
    assert_eq!(bench.flush(7), Vec::<String>::new());
    assert_eq!(bench.state.log.len(), 3, "a no_duplicate receiver counts as notified");
}

#[test]
fn alerts_survive_a_period_without_a_lease_holder() {
    let (mut bench, mut records) = (bench(), BTreeMap::new());
    let alerts = vec![
        // Renewed every minute, valid for four.
        Alert { updated_at: START + 10 * MINUTE, ..alert("alertname=A severity=critical", 0, 14) },
        Alert { updated_at: START + 9 * MINUTE, ..alert("alertname=B severity=critical", 0, 9) },
    ];
    bench.state.take(&bench.config, alerts, START + 10 * MINUTE);
    bench.state = successor(&mut bench, &mut records);
    bench.state.take_over(&bench.config, START + 60 * MINUTE);
    assert_eq!(bench.flush(61), ["pager 1+0 first notification"], "A; nobody knew of B");
    bench.outcome(true);
    assert_eq!(bench.flush(66), ["pager 0+1 all alerts resolved"], "nobody renews it any more");
}

#[test]
fn alerts_that_resolve_before_their_first_notification() {
    let mut bench = bench();
    bench.fire(0, &["alertname=A severity=critical i=1", "alertname=A severity=critical i=2"]);
    bench.resolve(1, "alertname=A severity=critical i=1", 0);
    assert_eq!(bench.flush(1), ["pager 1+1 first notification"], "it is notified with the others");
    let mut alone = self::bench();
    alone.fire(0, &["alertname=A severity=critical"]);
    alone.resolve(1, "alertname=A severity=critical", 0);
    assert_eq!(alone.flush(1), Vec::<String>::new());
}

#[test]
fn old_alerts_skip_group_wait() {
    let mut bench = bench();
    let old = alert("alertname=A", -10, 1000);
    bench.state.take(&bench.config, vec![old], START);
    assert_eq!(bench.flush(0), ["slack 1+0 first notification"]);
}

pub(crate) fn maintenance() -> Silence {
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
fn silences_mute_and_leave_no_trace() {
    let mut bench = bench();
    let silence = maintenance();
    let id = bench.state.set_silence(silence.clone(), "id-1", START).unwrap();
    bench.fire(0, &["alertname=A i=1", "alertname=A i=3"]);
    let suppressed = bench.state.suppressed(&bench.config, &alert("alertname=A i=1", 0, 1), START);
    assert_eq!(suppressed.silenced_by, ["id-1"]);
    assert_eq!(bench.flush(1), ["slack 1+0 first notification"]);
    bench.outcome(true);
    // Longer: the same silence. Other matchers: a new one, the old one ends.
    let longer = Silence { id: id.clone(), ends_at: START + 60 * MINUTE, ..silence.clone() };
    assert_eq!(bench.state.set_silence(longer, "id-2", START + MINUTE).unwrap(), "id-1");
    let other = Silence { id, matchers: parse_matchers("a=b").unwrap(), ..silence.clone() };
    assert_eq!(bench.state.set_silence(other, "id-2", START + MINUTE).unwrap(), "id-2");
    assert_eq!(bench.state.silences["id-1"].state(START + MINUTE), SilenceState::Expired);
    assert_eq!(bench.flush(6), ["slack 2+0 new alerts added"]);
    let empty = Silence { matchers: parse_matchers("a=~\".*\"").unwrap(), ..silence };
    let error = bench.state.set_silence(empty, "id-3", START).unwrap_err();
    assert_eq!(error, "invalid silence: matcher set 0: at least one matcher must not match the empty string");
}

#[test]
fn silences_recur() {
    let mut bench = bench();
    // START is at 17:55.
    let evening = r#"[{"times": [{"start_time": "18:00", "end_time": "19:00"}]}]"#;
    let schedule = Some(crate::Schedule::parse(evening).unwrap());
    let silence = Silence { ends_at: START + 9000 * MINUTE, schedule, ..maintenance() };
    let id = bench.state.set_silence(silence.clone(), "id-1", START).unwrap();
    bench.fire(0, &["alertname=A"]);
    let day = 24 * 60;
    for (minute, muted) in [(0, false), (5, true), (64, true), (65, false), (day + 5, true), (day, false)] {
        let alert = alert("alertname=A", 0, 1);
        let by = bench.state.suppressed(&bench.config, &alert, START + minute * MINUTE).silenced_by;
        assert_eq!(!by.is_empty(), muted, "{minute}");
    }
    // An update without a schedule keeps the existing one.
    let longer = Silence { id: id.clone(), schedule: None, ends_at: START + 9999 * MINUTE, ..silence };
    assert_eq!(bench.state.set_silence(longer, "id-2", START + MINUTE).unwrap(), "id-1");
    assert!(bench.state.silences[&id].schedule.is_some());
    assert!(bench.state.expire_silence(&id, START + 2 * MINUTE));
    assert_eq!(bench.state.silences[&id].state(START + 3 * MINUTE), SilenceState::Expired);
}

#[test]
fn a_source_alert_inhibits_its_targets() {
    let mut bench = bench();
    bench.fire(
        0,
        &["alertname=Outage zone=a", "alertname=Slow zone=a", "alertname=Slow zone=b", "alertname=Bare"],
    );
    assert_eq!(bench.flush(1), ["slack 1+0 first notification"; 3]);
    bench.outcome(true);
    // Labels that both lack are equal.
    bench.fire(2, &["alertname=Outage", "alertname=Bare i=1"]);
    let bare = alert("alertname=Bare i=1", 0, 1);
    let suppressed = bench.state.suppressed(&bench.config, &bare, START + 2 * MINUTE);
    assert_eq!(suppressed.inhibited_by.len(), 1);
}

#[test]
fn time_intervals_mute_routes() {
    let mut bench = bench();
    bench.fire(0, &["alertname=A team=night"]);
    assert_eq!(bench.flush(1), Vec::<String>::new());
    assert_eq!(bench.state.groups.values().next().unwrap().muted_by, ["day"]);
    // 17:55 and three hours more.
    assert_eq!(bench.flush(181), ["slack 1+0 first notification"]);
}

#[test]
fn long_annotations_are_truncated_and_old_state_expires() {
    let mut bench = bench();
    let annotations = Labels::from_pairs([("a", "é".repeat(500_000))]).unwrap();
    let long = Alert { annotations, ..alert("alertname=A", 0, 5) };
    bench.state.take(&bench.config, vec![long], START);
    let text = bench.state.alerts.values().next().unwrap().annotations.get("a").unwrap().to_owned();
    assert!(
        text.len() < MAX_ANNOTATION + 100
            && text.ends_with("(cut: it has 1000000 bytes, the limit is 65536)")
    );
    let cut = bench.state.alerts.values().next().unwrap();
    assert_eq!(&cut.clone().bounded(), cut, "the lease holder does not cut again what a node has cut");
    let annotations = Labels::from_pairs((0..1000).map(|i| (format!("a{i}"), "x".repeat(5000)))).unwrap();
    let many = Alert { annotations, ..alert("alertname=A", 0, 5) };
    bench.state.take(&bench.config, vec![many], START);
    let left = &bench.state.alerts.values().next().unwrap().annotations;
    assert!(left.as_bytes().len() < MAX_ANNOTATIONS + 2000 && left.len() > 40, "{}", left.len());
    bench.flush(1);
    bench.outcome(true);
    bench.flush(6);
    bench.state.clean(START + 40 * MINUTE);
    assert!(bench.state.alerts.is_empty());
    bench.state.clean(START + 200 * MINUTE);
    assert!(bench.state.log.is_empty());
}

#[test]
fn a_clock_that_was_ahead_delays_nothing() {
    let mut bench = bench();
    let ahead = 40 * 24 * 60;
    // One alert is older, one was notified while the clock was ahead, and one started then.
    bench.fire(0, &["alertname=A"]);
    bench.fire(ahead, &["alertname=A", "alertname=B"]);
    assert_eq!(bench.flush(ahead), ["slack 1+0 first notification"]);
    bench.outcome(true);
    assert_eq!(bench.flush(ahead + 1), ["slack 1+0 first notification"]);

    // The clock is corrected with one notification in flight, with and without a restart.
    let mut restarted = Bench { state: bench.state.clone(), ..self::bench() };
    restarted.state.take_over(&restarted.config, START + 3 * MINUTE);
    bench.state.turn_back(&bench.config, START + 3 * MINUTE);
    for bench in [&mut bench, &mut restarted] {
        bench.outcome(true);
        bench.resolve(4, "alertname=A", 0);
        bench.fire(4, &["alertname=B", "alertname=C"]);
        let sent = [bench.flush(4), bench.flush(9)].concat();
        assert!(sent.contains(&"slack 1+0 first notification".to_owned()), "C is notified: {sent:?}");
        let alert =
            |name: &str| bench.state.alerts.values().find(|a| a.labels.get("alertname") == Some(name));
        assert!(alert("A").is_none_or(|alert| alert.is_resolved(START + 5 * MINUTE)), "A has ended");
        assert!(alert("B").is_some_and(|alert| alert.starts_at <= START + 4 * MINUTE));
        assert!(bench.state.timers.values().all(|next| *next < START + 60 * MINUTE));
        assert!(bench.state.log.values().all(|entry| entry.at < START + 60 * MINUTE));
    }
}

/// A message of `minute` about an alert that began at the start, valid for `validity` minutes.
fn resent(name: &str, expiry: Expiry, minute: i64, validity: i64) -> Alert {
    let alert = alert(&format!("alertname={name} severity=critical"), 0, minute + validity);
    Alert { updated_at: START + minute * MINUTE, expiry, ..alert }
}

impl Bench {
    /// The names of the alerts that fire in `minute`, when the quorum has been there since the minute `quorum_since`.
    fn firing(&mut self, minute: i64, quorum_since: Option<i64>) -> String {
        let (now, mut quorum) = (START + minute * MINUTE, QuorumSpan::default());
        for at in quorum_since.into_iter().flat_map(|since| (START + since * MINUTE..=now).step_by(1000)) {
            quorum.extend(at);
        }
        self.state.expire(&self.config, quorum, now);
        let firing = self.state.alerts.values().filter(|alert| !alert.is_resolved(now));
        let names: BTreeSet<&str> = firing.filter_map(|alert| alert.labels.get("alertname")).collect();
        Vec::from_iter(names).join(" ")
    }
}

#[test]
fn alerts_of_rules_expire_only_while_rules_can_be_evaluated() {
    let (mut bench, mut records) = (bench(), BTreeMap::new());
    let alerts = vec![resent("Rule", Expiry::Held, 0, 4), resent("Posted", Expiry::Unknown, 0, 4)];
    bench.state.take(&bench.config, alerts, START);
    assert_eq!(bench.flush(1).len(), 2);
    bench.outcome(true);
    assert_eq!(bench.firing(6, None), "Rule");
    assert_eq!(bench.flush(6), ["pager 0+1 all alerts resolved"]);
    bench.outcome(true);
    // The quorum returns, and another node has the lease: the rule gets its four minutes.
    bench.state = successor(&mut bench, &mut records);
    bench.state.take_over(&bench.config, START + 50 * MINUTE);
    assert_eq!(bench.firing(54, Some(50)), "Rule");
    assert_eq!(bench.flush(54), Vec::<String>::new());
    assert_eq!(bench.firing(59, Some(50)), "");
    assert_eq!(bench.flush(59), ["pager 0+1 all alerts resolved"]);
}

#[test]
fn a_rule_resolves_its_held_alert_at_once() {
    let mut bench = bench();
    bench.state.take(&bench.config, vec![resent("Rule", Expiry::Held, 0, 4)], START);
    bench.resolve(9, "alertname=Rule severity=critical", 0);
    assert_eq!(bench.firing(9, None), "");
}

#[test]
fn resends_are_not_recorded_and_survive_a_takeover() {
    let (mut bench, mut records) = (bench(), BTreeMap::new());
    let mut writes = Vec::new();
    for minute in 0..100 {
        let mut alerts = vec![
            resent("Rule", Expiry::Held, minute, 4),
            resent("Posted", Expiry::Unknown, minute, 4),
            resent("Slow", Expiry::Unknown, minute, 60),
        ];
        alerts.extend((minute < 10).then(|| resent("Gone", Expiry::Unknown, minute, 4)));
        bench.state.take(&bench.config, alerts, START + minute * MINUTE);
        bench.firing(minute, None);
        writes.extend(
            bench
                .state
                .clone()
                .changes()
                .iter()
                .filter(|(key, _)| key.starts_with(b"alert/"))
                .map(|_| minute),
        );
        successor(&mut bench, &mut records);
    }
    assert_eq!(writes, [0, 0, 0, 0, 13, 30], "four begin, Gone expires, Slow turns out to be renewed");
    let changed =
        Alert { annotations: Labels::empty().with("a", "b"), ..resent("Rule", Expiry::Held, 99, 4) };
    bench.state.take(&bench.config, vec![changed], START + 99 * MINUTE);
    bench.state = successor(&mut bench, &mut records);
    assert!(bench.state.alerts.values().any(|alert| !alert.annotations.is_empty()));
    bench.state.take_over(&bench.config, START + 100 * MINUTE);
    assert_eq!(bench.firing(103, Some(100)), "Posted Rule Slow");
    assert_eq!(bench.firing(159, Some(100)), "Slow");
    assert_eq!(bench.firing(160, Some(100)), "");
}

#[test]
fn records_without_expiry_are_judged_by_their_end() {
    let record = |name: &str, updated_at: i64, ends_at: i64| {
        let (updated_at, ends_at) = (START + updated_at * MINUTE, START + ends_at * MINUTE);
        let text = format!(
            r#"{{"labels":{{"alertname":"{name}"}},"annotations":{{}},"starts_at":1,"ends_at":{ends_at},"updated_at":{updated_at},"timeout":false,"generator_url":""}}"#
        );
        (format!("alert/{name}").into_bytes(), text.into_bytes())
    };
    let (state, errors) = State::remembered([record("Firing", 10, 14), record("Expired", 0, 4)]);
    let mut bench = Bench { state, ..bench() };
    bench.state.take_over(&bench.config, START + 20 * MINUTE);
    assert_eq!((bench.firing(21, None).as_str(), errors), ("Firing", Vec::new()));
}

#[test]
fn resolved_alerts_are_evicted_and_small_tenants_have_a_reserve() {
    let mut bench = bench();
    bench.fire(0, &["alertname=Known severity=critical"]);
    bench.flush(1);
    bench.outcome(true);
    bench.resolve(2, "alertname=Known severity=critical", 0);
    bench.resolve(3, "alertname=Unknown", 0);
    let mut take = |tenant: &str, range: std::ops::Range<usize>| {
        let alerts = range.map(|i| alert(&format!("alertname=Storm tenant={tenant} i={i}"), 4, 99)).collect();
        let overflow = bench.state.take(&bench.config, alerts, START + 4 * MINUTE);
        let names = overflow.evicted.iter().map(|labels| labels.get("alertname").unwrap().to_owned());
        (names.collect::<Vec<_>>().join(" "), overflow.left_out.len())
    };
    let most = intake::MAX_ALERTS;
    assert_eq!(
        take("a", 0..most - 1),
        ("Unknown".into(), 0),
        "first the one that needs no resolved notification"
    );
    assert_eq!(take("a", most - 2..most + 3), ("Known".into(), 3));
    assert_eq!(take("b", 0..intake::FEW + 2), (String::new(), 2));
    assert_eq!(
        bench.state.groups.values().map(|group| group.alerts.len()).sum::<usize>(),
        most + intake::FEW
    );
}
