//! Tests of silences across regions: which alerts they mute, and how a region gets a change that it
//! has missed.

use super::*;
use crate::{LatestSilences, RegionSilences};

const REGION_NAMES: [&str; 3] = ["eu", "us", "za"];

fn new_silence_for_regions(regions: &[&str], matchers: &str) -> Silence {
    let mut silence = Silence {
        matchers: parse_matchers(matchers).unwrap(),
        ..maintenance_silence()
    };
    let names: Vec<_> = regions.iter().map(|name| (*name).to_owned()).collect();
    silence.scope_silence_to_regions(
        names.clone(),
        (regions.len() < REGION_NAMES.len()).then_some(names),
        None,
    );
    silence
}

/// Returns whether the silence mutes each of four alerts: a local one, and global ones about eu,
/// about za and about no region.
fn which_test_alerts_are_muted(silence: &Silence, now: i64) -> [bool; 4] {
    [
        "",
        " __scope__=global source_region=eu",
        " __scope__=global source_region=za",
        " __scope__=global",
    ]
    .map(|labels| {
        silence.mutes_alert(
            &alert_with_labels(&format!("alertname=A job=db{labels}"), 0, 1).labels,
            None,
            now,
        )
    })
}

/// Returns the silences that a frontend polls from one region. All regions except `za` evaluate
/// global rules.
fn poll_region_silences(regions: &[Harness; 3], index: usize) -> RegionSilences {
    let global_alerts = (REGION_NAMES[index] != "za")
        .then(|| "A".to_owned())
        .into_iter()
        .collect();
    RegionSilences {
        silences: regions[index].state.silences_created_by_frontends(None),
        global_alerts,
    }
}

/// Simulates one round in which a multi-region frontend sends each region in `reachable` the
/// silences that it has missed. Returns the number of silences sent.
fn run_silence_repair_round(regions: &mut [Harness; 3], reachable: &[usize], now: i64) -> usize {
    let mut latest = LatestSilences::default();
    for &index in reachable {
        latest.add_region_silences(
            REGION_NAMES[index],
            &poll_region_silences(regions, index).silences,
            false,
        );
    }

    let mut repairs = 0;
    for &index in reachable {
        let missed = latest.silence_updates_missed_by_region(
            REGION_NAMES[index],
            &poll_region_silences(regions, index),
            "anonymous",
            now,
        );
        for silence in missed.into_values().flatten() {
            let Harness { state, config, .. } = &mut regions[index];
            state
                .store_silence_if_newer(silence, None, config, now)
                .unwrap();
            repairs += 1;
        }
    }
    repairs
}

fn muted_alerts_by_region(regions: &[Harness; 3], now: i64) -> [Option<[bool; 4]>; 3] {
    regions.each_ref().map(|region| {
        region
            .state
            .silences
            .get("id")
            .map(|silence| which_test_alerts_are_muted(silence, now))
    })
}

#[test]
fn regional_silence_mutes_global_alerts_about_that_region_everywhere() {
    let mut regions = REGION_NAMES.map(|_| new_notification_test_harness());
    regions[2]
        .state
        .create_or_update_silence(
            new_silence_for_regions(&["za"], "alertname=~\".+\""),
            "id",
            START,
        )
        .unwrap();
    run_silence_repair_round(&mut regions, &[0, 1, 2], START);

    let copy = Some([false, false, true, false]);
    assert_eq!(
        muted_alerts_by_region(&regions, START),
        [copy, copy, Some([true, false, true, false])]
    );
    assert_eq!(
        regions[0].state.silences["id"].user_written_matchers(),
        parse_matchers("alertname=~\".+\"").unwrap()
    );
}

#[test]
fn silence_keeps_scope_label_matchers_written_by_its_author() {
    let local = new_silence_for_regions(&["eu"], "job=db,__scope__!=global");
    assert_eq!(
        which_test_alerts_are_muted(&local, START),
        [true, false, false, false]
    );

    let global = new_silence_for_regions(&["eu"], "__scope__=global");
    assert_eq!(
        which_test_alerts_are_muted(
            &global
                .copy_that_mutes_only_global_alerts("eu")
                .undo_copy_for_peer_region(),
            START
        ),
        [false, true, false, false]
    );
}

#[test]
fn local_silence_mutes_alerts_about_other_regions_only_by_alert_name() {
    for (matchers, names_them) in [
        ("job=db", false),
        ("alertname=~\".+\"", false),
        ("alertname=~\"A|B\"", true),
    ] {
        let mut silence = Silence {
            matchers: parse_matchers(matchers).unwrap(),
            ..maintenance_silence()
        };
        silence.scope_to_local_region("eu");
        assert_eq!(
            which_test_alerts_are_muted(&silence, START),
            [true, true, names_them, true],
            "{matchers}"
        );

        let mut copy = Arc::new(silence)
            .to_silence_for_peer_regions()
            .copy_that_mutes_only_global_alerts("eu");
        assert_eq!(
            which_test_alerts_are_muted(&copy, START),
            [false, true, names_them, true],
            "{matchers}"
        );
        copy.remove_scope_annotations();
        assert_eq!(
            which_test_alerts_are_muted(&copy, START),
            [false, true, names_them, true],
            "a standby that ignores the scope mutes the same alerts"
        );
    }
}

#[test]
fn missed_silence_creation_extension_and_expiry_are_repaired() {
    let mut regions = REGION_NAMES.map(|_| new_notification_test_harness());
    // The clock of region `eu` is ahead, and region `us` first gets a copy of the silence directly
    // from `eu`.
    let mut silence = new_silence_for_regions(&REGION_NAMES, "job=db");
    regions[0]
        .state
        .create_or_update_silence(silence.clone(), "id", START + MINUTE)
        .unwrap();
    let shared = regions[0]
        .state
        .silences_to_share_with_peers(&["A".to_owned()].into(), |_| true);
    regions[1]
        .state
        .merge_silences_from_region("eu", &shared, START);
    assert_eq!(run_silence_repair_round(&mut regions, &[1, 2], START), 2);
    assert_eq!(
        muted_alerts_by_region(&regions, START + MINUTE),
        [Some([true; 4]); 3]
    );

    // Clients may drop the annotations when they update a silence.
    silence = Silence {
        ends_at: START + 90 * MINUTE,
        annotations: BTreeMap::new(),
        ..Silence::clone(&regions[2].state.silences["id"])
    };
    assert_eq!(
        regions[2]
            .state
            .create_or_update_silence(silence, "other", START)
            .unwrap(),
        "id"
    );
    let later = START + 60 * MINUTE;
    run_silence_repair_round(&mut regions, &[0, 1, 2], later);
    assert_eq!(
        muted_alerts_by_region(&regions, later),
        [Some([true; 4]); 3],
        "the extension revives the silence in eu and us"
    );

    regions[1].state.expire_silence("id", later);
    run_silence_repair_round(&mut regions, &[0, 1, 2], later);
    assert_eq!(
        muted_alerts_by_region(&regions, later),
        [Some([false; 4]); 3]
    );
    assert_eq!(run_silence_repair_round(&mut regions, &[0, 1, 2], later), 0);
}

const MONTH: i64 = 6 * SILENCE_RETENTION_MS;

/// Synchronizes the silences of the first two regions, through a frontend or directly as peers.
fn sync_silences(regions: &mut [Harness; 3], has_frontend: bool, now: i64) {
    regions
        .iter_mut()
        .for_each(|region| region.state.remove_expired_alerting_records(now));
    if has_frontend {
        run_silence_repair_round(regions, &[0, 1], now);
        return;
    }
    for (from, to) in [(0, 1), (1, 0)] {
        let shared = regions[from]
            .state
            .silences_to_share_with_peers(&["A".to_owned()].into(), |_| true);
        regions[to]
            .state
            .merge_silences_from_region(REGION_NAMES[from], &shared, now);
    }
}

/// Returns three regions, of which only eu has a month-long silence, created on a frontend or
/// directly in eu.
fn build_test_regions_with_month_long_silence(has_frontend: bool) -> [Harness; 3] {
    let mut silence = Silence {
        matchers: parse_matchers("job=db").unwrap(),
        ends_at: START + MONTH,
        ..maintenance_silence()
    };
    match has_frontend {
        true => {
            silence.scope_silence_to_regions(REGION_NAMES.map(str::to_owned).into(), None, None)
        }
        false => silence.scope_to_local_region("eu"),
    }
    let mut regions = REGION_NAMES.map(|_| new_notification_test_harness());
    regions[0]
        .state
        .create_or_update_silence(silence, "id", START)
        .unwrap();
    regions
}

#[test]
fn region_returning_after_weeks_learns_that_a_silence_has_ended() {
    for (has_frontend, is_shortened) in [(true, true), (true, false), (false, true), (false, false)]
    {
        let mut regions = build_test_regions_with_month_long_silence(has_frontend);
        sync_silences(&mut regions, has_frontend, START);
        let us = &mut regions[1].state;
        if is_shortened {
            let shortened = Silence {
                ends_at: START + 2 * MINUTE,
                ..Silence::clone(&us.silences["id"])
            };
            assert_eq!(
                us.create_or_update_silence(shortened, "other", START + MINUTE)
                    .unwrap(),
                "id"
            );
        } else {
            us.expire_silence("id", START + MINUTE);
        }

        let returned_at = START + MONTH / 2;
        sync_silences(&mut regions, has_frontend, returned_at);
        assert_eq!(
            muted_alerts_by_region(&regions, returned_at)[..2],
            [Some([false; 4]); 2]
        );
        assert!(!regions[0].state.silences["id"].is_within_retention(returned_at));

        sync_silences(&mut regions, has_frontend, START + MONTH + 1);
        assert_eq!(
            muted_alerts_by_region(&regions, returned_at),
            [None; 3],
            "the silence is eventually deleted"
        );
    }
}

#[test]
fn region_returning_after_weeks_gets_an_active_silence() {
    for has_frontend in [true, false] {
        let mut regions = build_test_regions_with_month_long_silence(has_frontend);
        let returned_at = START + MONTH / 2;
        sync_silences(&mut regions, has_frontend, returned_at);
        assert_eq!(
            muted_alerts_by_region(&regions, returned_at)[1],
            Some([has_frontend, true, has_frontend, true])
        );
    }
}

#[test]
fn unscoped_silence_is_not_copied_to_other_regions_after_the_retention_period() {
    for (now, is_copied) in [
        (START + MINUTE, true),
        (START + SILENCE_RETENTION_MS, false),
    ] {
        let mut regions = REGION_NAMES.map(|_| new_notification_test_harness());
        let silence = Silence {
            matchers: parse_matchers("job=db").unwrap(),
            ends_at: START + MONTH,
            ..maintenance_silence()
        };
        regions[0]
            .state
            .create_or_update_silence(silence, "id", START)
            .unwrap();
        sync_silences(&mut regions, false, now);
        assert_eq!(
            muted_alerts_by_region(&regions, now)[1].is_some(),
            is_copied
        );
    }
}

#[test]
fn a_silence_is_repaired_only_for_its_own_tenant() {
    for (claimed, is_repaired) in [(Some("a"), true), (Some("b"), false), (None, false)] {
        let mut silence = Silence {
            id: "id".into(),
            tenant: Some("a".into()),
            updated_at: START,
            ..maintenance_silence()
        };
        silence.scope_silence_to_regions(
            REGION_NAMES.map(str::to_owned).into(),
            None,
            claimed.map(str::to_owned),
        );
        let mut latest = LatestSilences::default();
        latest.add_region_silences("eu", &[silence], true);

        let tenants: Vec<_> = latest
            .silence_updates_missed_by_region("us", &RegionSilences::default(), "anonymous", START)
            .into_keys()
            .collect();
        assert_eq!(
            tenants,
            Vec::from_iter(is_repaired.then(|| Some("a".to_owned())))
        );
    }

    let Harness {
        mut state, config, ..
    } = new_notification_test_harness();
    let silence = Silence {
        id: "id".into(),
        ..maintenance_silence()
    };
    let [a, b] = ["a", "b"].map(|name| model::TenantId::new(name).unwrap());
    state
        .store_silence_if_newer(silence.clone(), Some(&a), &config, START)
        .unwrap();
    assert!(
        state
            .store_silence_if_newer(
                Silence {
                    updated_at: START,
                    ..silence
                },
                Some(&b),
                &config,
                START
            )
            .is_err()
    );
    assert_eq!(state.silences["id"].tenant.as_deref(), Some("a"));
}
