//! Silences over regions: which alerts they mute, and how a region gets a change that it has missed.

use super::*;
use crate::{LatestSilences, RegionSilences};

const NAMES: [&str; 3] = ["eu", "us", "za"];

fn silence_for(regions: &[&str], matchers: &str) -> Silence {
    let mut silence = Silence { matchers: parse_matchers(matchers).unwrap(), ..maintenance() };
    let names: Vec<_> = regions.iter().map(|name| (*name).to_owned()).collect();
    silence.assign_to_regions(names.clone(), (regions.len() < NAMES.len()).then_some(names), None);
    silence
}

/// Which of a local alert, and of global alerts about eu, about za and about no region, a silence mutes.
fn muted_by(silence: &Silence, now: i64) -> [bool; 4] {
    ["", " __scope__=global source_region=eu", " __scope__=global source_region=za", " __scope__=global"]
        .map(|labels| silence.mutes(&alert(&format!("alertname=A job=db{labels}"), 0, 1).labels, None, now))
}

/// Only za evaluates no global rules.
fn stored_in(regions: &[Bench; 3], at: usize) -> RegionSilences {
    let global_alerts = (NAMES[at] != "za").then(|| "A".to_owned()).into_iter().collect();
    RegionSilences { silences: regions[at].state.frontend_silences(None), global_alerts }
}

/// One round of a frontend that reaches `reachable`. Returns the number of repairs.
fn repair(regions: &mut [Bench; 3], reachable: &[usize], now: i64) -> usize {
    let mut latest = LatestSilences::default();
    for &at in reachable {
        latest.add(NAMES[at], &stored_in(regions, at).silences, false);
    }

    let mut repairs = 0;
    for &at in reachable {
        let missed = latest.missed_by(NAMES[at], &stored_in(regions, at), "anonymous", now);
        for silence in missed.into_values().flatten() {
            let Bench { state, config, .. } = &mut regions[at];
            state.repair_silence(silence, None, config, now).unwrap();
            repairs += 1;
        }
    }
    repairs
}

fn muted_in(regions: &[Bench; 3], now: i64) -> [Option<[bool; 4]>; 3] {
    regions.each_ref().map(|region| region.state.silences.get("id").map(|silence| muted_by(silence, now)))
}

#[test]
fn a_silence_of_one_region_mutes_the_global_alerts_about_it_wherever_they_are_evaluated() {
    let mut regions = NAMES.map(|_| bench());
    regions[2].state.set_silence(silence_for(&["za"], "alertname=~\".+\""), "id", START).unwrap();
    repair(&mut regions, &[0, 1, 2], START);

    let copy = Some([false, false, true, false]);
    assert_eq!(muted_in(&regions, START), [copy, copy, Some([true, false, true, false])]);
    assert_eq!(
        regions[0].state.silences["id"].authored_matchers(),
        parse_matchers("alertname=~\".+\"").unwrap()
    );
}

#[test]
fn the_matchers_of_an_author_on_the_scope_are_kept() {
    let local = silence_for(&["eu"], "job=db,__scope__!=global");
    assert_eq!(muted_by(&local, START), [true, false, false, false]);

    let global = silence_for(&["eu"], "__scope__=global");
    assert_eq!(muted_by(&global.copied_from("eu").original(), START), [false, true, false, false]);
}

#[test]
fn a_silence_created_in_a_region_mutes_alerts_about_others_only_if_it_names_them() {
    for (matchers, names_them) in
        [("job=db", false), ("alertname=~\".+\"", false), ("alertname=~\"A|B\"", true)]
    {
        let mut silence = Silence { matchers: parse_matchers(matchers).unwrap(), ..maintenance() };
        silence.spare_other_regions("eu");
        assert_eq!(muted_by(&silence, START), [true, true, names_them, true], "{matchers}");

        let mut copy = Arc::new(silence).for_peers().copied_from("eu");
        assert_eq!(muted_by(&copy, START), [false, true, names_them, true], "{matchers}");
        copy.clear_scope();
        assert_eq!(
            muted_by(&copy, START),
            [false, true, names_them, true],
            "a standby that ignores the scope"
        );
    }
}

#[test]
fn a_region_gets_the_creation_extension_and_expiry_that_it_missed() {
    let mut regions = NAMES.map(|_| bench());
    // The clock of eu is ahead, and us first gets a copy as its peer.
    let mut silence = silence_for(&NAMES, "job=db");
    regions[0].state.set_silence(silence.clone(), "id", START + MINUTE).unwrap();
    let shared = regions[0].state.shared_silences(&["A".to_owned()].into(), |_| true);
    regions[1].state.merge_silences("eu", &shared, START);
    assert_eq!(repair(&mut regions, &[1, 2], START), 2);
    assert_eq!(muted_in(&regions, START + MINUTE), [Some([true; 4]); 3]);

    // Clients drop annotations.
    silence = Silence {
        ends_at: START + 90 * MINUTE,
        annotations: BTreeMap::new(),
        ..Silence::clone(&regions[2].state.silences["id"])
    };
    assert_eq!(regions[2].state.set_silence(silence, "other", START).unwrap(), "id");
    let later = START + 60 * MINUTE;
    repair(&mut regions, &[0, 1, 2], later);
    assert_eq!(muted_in(&regions, later), [Some([true; 4]); 3], "it had ended in eu and us");

    regions[1].state.expire_silence("id", later);
    repair(&mut regions, &[0, 1, 2], later);
    assert_eq!(muted_in(&regions, later), [Some([false; 4]); 3]);
    assert_eq!(repair(&mut regions, &[0, 1, 2], later), 0);
}

const MONTH: i64 = 6 * SILENCE_RETENTION;

/// Brings the first two regions up to date with each other, by a frontend or as peers.
fn exchange(regions: &mut [Bench; 3], has_frontend: bool, now: i64) {
    regions.iter_mut().for_each(|region| region.state.clean(now));
    if has_frontend {
        repair(regions, &[0, 1], now);
        return;
    }
    for (from, to) in [(0, 1), (1, 0)] {
        let shared = regions[from].state.shared_silences(&["A".to_owned()].into(), |_| true);
        regions[to].state.merge_silences(NAMES[from], &shared, now);
    }
}

/// Regions of which only eu has a silence for a month, created on a frontend or in eu itself.
fn with_long_silence(has_frontend: bool) -> [Bench; 3] {
    let mut silence =
        Silence { matchers: parse_matchers("job=db").unwrap(), ends_at: START + MONTH, ..maintenance() };
    match has_frontend {
        true => silence.assign_to_regions(NAMES.map(str::to_owned).into(), None, None),
        false => silence.spare_other_regions("eu"),
    }
    let mut regions = NAMES.map(|_| bench());
    regions[0].state.set_silence(silence, "id", START).unwrap();
    regions
}

#[test]
fn a_region_that_returns_after_weeks_ends_a_silence_that_was_expired_or_shortened_meanwhile() {
    for (has_frontend, is_shortened) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut regions = with_long_silence(has_frontend);
        exchange(&mut regions, has_frontend, START);
        let us = &mut regions[1].state;
        if is_shortened {
            let shortened = Silence { ends_at: START + 2 * MINUTE, ..Silence::clone(&us.silences["id"]) };
            assert_eq!(us.set_silence(shortened, "other", START + MINUTE).unwrap(), "id");
        } else {
            us.expire_silence("id", START + MINUTE);
        }

        let back = START + MONTH / 2;
        exchange(&mut regions, has_frontend, back);
        assert_eq!(muted_in(&regions, back)[..2], [Some([false; 4]); 2]);
        assert!(!regions[0].state.silences["id"].is_listed(back));

        exchange(&mut regions, has_frontend, START + MONTH + 1);
        assert_eq!(muted_in(&regions, back), [None; 3], "it is forgotten in the end");
    }
}

#[test]
fn a_region_that_returns_after_weeks_gets_a_silence_that_still_holds() {
    for has_frontend in [true, false] {
        let mut regions = with_long_silence(has_frontend);
        let back = START + MONTH / 2;
        exchange(&mut regions, has_frontend, back);
        assert_eq!(muted_in(&regions, back)[1], Some([has_frontend, true, has_frontend, true]));
    }
}

#[test]
fn a_silence_of_an_earlier_version_is_not_copied_once_its_expiry_may_be_forgotten() {
    for (now, is_copied) in [(START + MINUTE, true), (START + SILENCE_RETENTION, false)] {
        let mut regions = NAMES.map(|_| bench());
        let silence =
            Silence { matchers: parse_matchers("job=db").unwrap(), ends_at: START + MONTH, ..maintenance() };
        regions[0].state.set_silence(silence, "id", START).unwrap();
        exchange(&mut regions, false, now);
        assert_eq!(muted_in(&regions, now)[1].is_some(), is_copied);
    }
}

#[test]
fn a_silence_is_repaired_only_for_its_own_tenant() {
    for (claimed, is_repaired) in [(Some("a"), true), (Some("b"), false), (None, false)] {
        let mut silence =
            Silence { id: "id".into(), tenant: Some("a".into()), updated_at: START, ..maintenance() };
        silence.assign_to_regions(NAMES.map(str::to_owned).into(), None, claimed.map(str::to_owned));
        let mut latest = LatestSilences::default();
        latest.add("eu", &[silence], true);

        let tenants: Vec<_> =
            latest.missed_by("us", &RegionSilences::default(), "anonymous", START).into_keys().collect();
        assert_eq!(tenants, Vec::from_iter(is_repaired.then(|| Some("a".to_owned()))));
    }

    let Bench { mut state, config, .. } = bench();
    let silence = Silence { id: "id".into(), ..maintenance() };
    let [a, b] = ["a", "b"].map(|name| model::TenantId::new(name).unwrap());
    state.repair_silence(silence.clone(), Some(&a), &config, START).unwrap();
    assert!(
        state.repair_silence(Silence { updated_at: START, ..silence }, Some(&b), &config, START).is_err()
    );
    assert_eq!(state.silences["id"].tenant.as_deref(), Some("a"));
}
