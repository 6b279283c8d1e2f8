//! Two regions with the same global alerts.

use super::*;

const GLOBAL: &str = "__scope__=global alertname=A severity=critical";
const FIRST: [&str; 1] = ["pager 1+0 first notification"];

/// The alert fires in both; the second is the standby, for two minutes.
fn regions() -> [Bench; 2] {
    [0, 2 * MINUTE].map(|delay| {
        let mut region = bench();
        region.state.standby_delay = delay;
        region.fire(0, &[GLOBAL]);
        region
    })
}

fn sync(from: &Bench, to: &mut Bench, minute: i64) {
    let sent =
        serde_json::to_vec(&from.state.shared(&["A".to_owned()].into(), |_| true, START + minute * MINUTE))
            .unwrap();
    assert_eq!(to.state.merge("other", &serde_json::from_slice(&sent).unwrap(), START + minute * MINUTE), 0);
}

#[test]
fn the_standby_notifies_unless_the_other_region_has_delivered() {
    for is_delivered in [true, false] {
        let [mut eu, mut us] = regions();
        us.fire(0, &["alertname=A severity=critical"]);
        assert_eq!(eu.flush(1), FIRST);
        assert_eq!(us.flush(1), FIRST, "the local alert does not wait");
        eu.outcome(is_delivered);
        sync(&eu, &mut us, 1);
        assert!(us.flush(2).is_empty());
        assert_eq!(us.flush(3).is_empty(), is_delivered);
    }
}

#[test]
fn an_alert_that_ends_during_the_wait_is_not_lost() {
    let [_, mut us] = regions();
    assert!(us.flush(1).is_empty());
    us.resolve(2, GLOBAL, 0);
    assert_eq!(us.flush(3), FIRST);
    us.outcome(true);
    assert!(us.flush(6).is_empty());
    assert_eq!(us.flush(8), ["pager 0+1 all alerts resolved"]);
}

#[test]
fn a_returning_region_repeats_nothing() {
    let [mut eu, mut us] = regions();
    assert_eq!(eu.flush(1), FIRST);
    eu.outcome(true);
    sync(&eu, &mut us, 1);
    us.state.standby_delay = 0;
    us.resolve(4, GLOBAL, 0);
    assert_eq!(us.flush(6), ["pager 0+1 all alerts resolved"]);
    us.outcome(true);
    sync(&us, &mut eu, 7);
    assert!(eu.flush(7).is_empty(), "it has not evaluated the rule yet");
    eu.resolve(8, GLOBAL, 0);
    sync(&us, &mut eu, 8);
    assert!(eu.flush(12).is_empty());
    eu.fire(13, &[GLOBAL]);
    assert_eq!(eu.flush(14), FIRST);
}

#[test]
fn a_copied_silence_mutes_only_global_alerts_and_expires_in_both_regions() {
    let [mut eu, mut us] = regions();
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
        eu.state.set_silence(silence, name, START).unwrap();
    }
    sync(&eu, &mut us, 0);
    let mutes = |region: &Bench, text| {
        region.state.silences["A"].mutes(&alert(text, 0, 1).labels, None, START + 2 * MINUTE)
    };
    assert!(us.state.silences.len() == 1 && mutes(&us, GLOBAL) && !mutes(&us, "alertname=A"));
    us.state.expire_silence("A", START + MINUTE);
    sync(&eu, &mut us, 1);
    sync(&us, &mut eu, 1);
    assert!(!mutes(&us, GLOBAL) && !mutes(&eu, GLOBAL));
}

/// Has a region's rule report the global alert at `minute`, on `regions` and without `missing`.
fn evaluate(region: &mut Bench, minute: i64, is_firing: bool, regions: &[&str], missing: &[&str]) {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let at = START + minute * MINUTE;
    let evidence = crate::Evidence { at, regions: names(regions), missing: names(missing), is_current: true };
    let ends = if is_firing { minute + 1000 } else { minute };
    let alert = Alert { updated_at: at, evidence: Some(Box::new(evidence)), ..alert(GLOBAL, 0, ends) };
    region.state.take(&region.config, vec![alert], at);
}

#[test]
fn a_resolution_waits_for_a_region_with_better_evidence_until_that_is_retired() {
    let (mut eu, mut us) = (bench(), bench());
    evaluate(&mut eu, 0, true, &["us", "za"], &[]);
    evaluate(&mut us, 0, true, &["us"], &["za"]);
    assert_eq!(us.flush(1), FIRST);
    us.outcome(true);
    sync(&eu, &mut us, 1);
    evaluate(&mut us, 2, false, &["us"], &["za"]);
    assert!(us.flush(6).is_empty());

    // The next lease holder knows it too, although eu has become unreachable.
    let records = us.state.changes().into_iter().filter_map(|(key, value)| Some((key, value?)));
    us.state = State::remembered(records).0;
    us.state.take_over(&us.config, START + 7 * MINUTE);
    assert!(us.flush(12).is_empty());
    us.state.retain_findings(&BTreeSet::new());
    assert_eq!(us.flush(13), ["pager 0+1 all alerts resolved"]);
}

#[test]
fn an_alert_that_another_region_has_resolved_is_not_repeated_until_it_is_confirmed() {
    let (mut eu, mut us) = (bench(), bench());
    for region in [&mut eu, &mut us] {
        evaluate(region, 0, true, &["za"], &[]);
        assert_eq!(region.flush(1), FIRST);
        region.outcome(true);
    }
    evaluate(&mut eu, 2, false, &["za"], &[]);
    assert_eq!(eu.flush(6), ["pager 0+1 all alerts resolved"]);
    eu.outcome(true);
    sync(&eu, &mut us, 7);
    eu.state.clean(START + 60 * MINUTE);
    sync(&eu, &mut us, 60);
    assert!(us.flush(70).is_empty());
    evaluate(&mut us, 71, true, &["za"], &[]);
    assert_eq!(us.flush(75), FIRST);
}

#[test]
fn an_alert_on_a_partial_result_waits_while_a_region_with_a_complete_one_does_not_have_it() {
    for is_confirmed in [true, false] {
        let (mut eu, mut us) = (bench(), bench());
        us.state.complete_elsewhere = Arc::new([("other".to_owned(), ["A".to_owned()].into())].into());
        evaluate(&mut us, 0, true, &["us"], &["za"]);
        assert!(us.flush(1).is_empty());
        if is_confirmed {
            evaluate(&mut eu, 0, true, &["us", "za"], &[]);
            sync(&eu, &mut us, 1);
        } else {
            // The other region no longer responds.
            us.state.complete_elsewhere = Arc::default();
        }
        assert_eq!(us.flush(2), FIRST);
    }
}

#[test]
fn a_group_that_an_unreachable_region_may_resolve_is_repeated_with_every_flush() {
    for (is_unreachable, knows_alert, is_repeated) in
        [(true, false, true), (true, true, false), (false, false, false)]
    {
        let (mut eu, mut us) = (bench(), bench());
        if knows_alert {
            evaluate(&mut eu, 0, true, &["us"], &[]);
        }
        sync(&eu, &mut us, 0);
        us.state.unreachable_regions =
            Arc::new(is_unreachable.then(|| "other".to_owned()).into_iter().collect());
        evaluate(&mut us, 0, true, &["us"], &["eu"]);
        assert_eq!(us.flush(1), FIRST);
        us.outcome(true);

        assert_eq!(us.flush(6).len(), usize::from(is_repeated), "{is_unreachable} {knows_alert}");
    }
}
