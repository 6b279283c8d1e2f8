//! One story for each promise about shared definitions.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use model::Code;
use tokio::time::sleep;

use super::world::{FRONTEND, Records, TENANT, World};
use super::{DEADLINE, REGIONS, group};
use crate::catalog::Entry;
use crate::records::{PROBLEM, Table, decode, encode};
use crate::{Key, Kind, Routes, State, Status};

/// Returns regions whose first home is eu, with the group `a` in all.
async fn world_with_group(homes: &[&str]) -> Arc<World> {
    let world = World::start(&REGIONS, homes);
    let warnings = world.edit(FRONTEND, &group("a"), Some("v1"), "all").await;
    assert_eq!(warnings, Ok(Vec::new()));
    assert_eq!(in_force(&world, &group("a")), ["v1", "v1", "v1"]);
    world
}

fn in_force(world: &World, key: &Key) -> Vec<String> {
    let regions = world.regions().into_iter();
    (regions.map(|it| world.store(it).in_force(key).unwrap_or_default())).collect()
}

async fn status(world: &World) -> Status {
    world.node(FRONTEND).status(None, true).await.unwrap()
}

async fn placement(world: &World, key: &Key, region: &str) -> (State, String) {
    let status = status(world).await;
    let definition = status.definitions.iter().find(|it| it.key == *key).unwrap();
    let found = definition.placements.iter().find(|it| it.region == region);
    found.map(|it| (it.state, it.reason.clone())).unwrap()
}

async fn assert_edits_are_unavailable(world: &World, at: &str, reason: &str) {
    let failure = (world.edit(at, &group("a"), Some("no"), "").await).unwrap_err();
    assert_eq!(failure.code, Code::Unavailable);
    assert!(failure.message.contains(reason), "{failure}");
}

#[tokio::test(start_paused = true)]
async fn new_and_returning_regions_catch_up_in_time_while_another_hangs() {
    let world = world_with_group(&["eu"]).await;
    world.stop("us");
    for number in 0..50 {
        let key = group(&number.to_string());
        let warnings = world.edit("ap", &key, Some("v1"), "all").await.unwrap();
        assert_eq!(warnings, ["not in force in region us: refused"]);
    }
    world.edit("eu", &group("a"), None, "").await.unwrap();

    world.isolated.lock().insert("ap");
    world.restart("us");
    world.add("za", &["eu"]);
    sleep(DEADLINE).await;
    for number in 0..50 {
        assert_eq!(in_force(&world, &group(&number.to_string())), ["v1"; 4]);
    }
    assert_eq!(in_force(&world, &group("a")), [""; 4]);
}

#[tokio::test(start_paused = true)]
async fn an_edit_keeps_the_regions_unless_it_names_others() {
    let (world, key) = (world_with_group(&["eu"]).await, group("a"));
    world.edit("ap", &key, Some("v2"), "ap,us").await.unwrap();
    assert_eq!(in_force(&world, &key), ["v2", "", "v2"]);
    assert_eq!(world.node("eu").is_shared(&key).await, Ok(true));
    let warnings = world.edit("eu", &key, Some("v3"), "").await.unwrap();
    assert_eq!(
        warnings,
        ["it is shared for ap, us, and not for this region"]
    );
    let failure = world.edit("eu", &key, None, "us").await.unwrap_err();
    assert!(failure.message.contains("remaining regions"), "{failure}");
    assert_eq!(in_force(&world, &key), ["v3", "", "v3"]);

    assert_eq!(world.node("eu").is_shared(&group("new")).await, Ok(false));
    for (regions, reason) in [("", "name its regions"), ("ue", "no Isobar region \"ue\"")] {
        let failure = (world
            .edit(FRONTEND, &group("new"), Some("v"), regions)
            .await)
            .unwrap_err();
        assert_eq!(failure.code, Code::Invalid);
        assert!(failure.message.contains(reason), "{failure}");
    }
    world.with("eu", |it| it.config.lock().accept_forwarded_edits = false);
    let failure = world.edit("us", &key, None, "").await.unwrap_err();
    assert!(
        failure.message.contains("accept_forwarded_edits"),
        "{failure}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_local_definition_gives_way_only_to_its_own_author() {
    let (world, key) = (world_with_group(&["eu"]).await, group("b"));
    for region in ["ap", "us"] {
        world.store(region).store_local(&key, Some("local"));
    }
    let warnings = world.edit("us", &key, Some("shared"), "all").await.unwrap();
    assert_eq!(
        warnings,
        ["not in force in region ap: a local definition has the same name"]
    );
    assert_eq!(in_force(&world, &key), ["local", "shared", "shared"]);
    assert_eq!(world.node("ap").is_shared(&key).await, Ok(false));

    world.edit("eu", &key, None, "").await.unwrap();
    assert_eq!(in_force(&world, &key), ["local", "", ""]);
    world.edit("eu", &key, Some("again"), "all").await.unwrap();
    world.store("ap").store_local(&key, None);
    sleep(DEADLINE).await;
    assert_eq!(in_force(&world, &key), ["again"; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_lost_home_is_replaced_and_lists_its_lost_edits_on_its_return() {
    let (world, key) = (world_with_group(&["eu", "us"]).await, group("a"));
    world
        .edit("eu", &group("b"), Some("v1"), "all")
        .await
        .unwrap();
    world.isolated.lock().insert("eu");
    world
        .edit("eu", &key, Some("only in eu"), "")
        .await
        .unwrap();
    world.edit("eu", &group("b"), None, "").await.unwrap();
    world.stop("eu");
    world.isolated.lock().clear();

    for _ in 0..3 {
        sleep(Duration::from_secs(1200)).await;
        world.restart("ap");
        world.restart("us");
    }
    assert_eq!(in_force(&world, &key), ["v1", "only in eu", "v1"]);
    assert_edits_are_unavailable(&world, FRONTEND, "home region eu").await;
    assert!(world.node("ap").appoint(true).await.is_err());
    let refusal = world.node("us").appoint(false).await.unwrap_err();
    assert!(refusal.message.contains("region eu may have newer edits"));
    world.node("us").appoint(true).await.unwrap();
    world.edit("ap", &key, Some("v2"), "").await.unwrap();

    // It learns of the appointment from ap, and remembers it without ap.
    world.stop("us");
    world.restart("eu");
    sleep(DEADLINE).await;
    world.stop("ap");
    world.restart("eu");
    assert_edits_are_unavailable(&world, "eu", "region ap has edits or an appointment").await;

    world.restart("ap");
    world.restart("us");
    sleep(DEADLINE).await;
    assert_eq!(in_force(&world, &key), ["v2"; 3]);
    let status = status(&world).await;
    assert_eq!(status.home.as_deref(), Some("us"));
    let lost =
        (status.lost.into_iter()).map(|it| (it.key.name, it.region, it.content.map(|it| it.0)));
    let mut lost = Vec::from_iter(lost);
    lost.sort();
    let expected = [("a", Some(b"only in eu".to_vec())), ("b", None)];
    assert_eq!(
        lost,
        expected.map(|(name, text)| (name.into(), "eu".into(), text))
    );
}

#[tokio::test(start_paused = true)]
async fn a_home_with_older_data_undoes_nothing_until_an_operator_confirms_it() {
    for is_empty in [true, false] {
        let (world, key) = (world_with_group(&["eu"]).await, group("a"));
        let backup = if is_empty {
            Records::new()
        } else {
            world.backup("eu")
        };
        world.edit("eu", &key, Some("v2"), "").await.unwrap();

        world.restore("eu", backup.clone());
        assert_eq!(world.node("eu").is_shared(&key).await, Ok(true));
        let listed = world.node(FRONTEND).read(&key, false).await.unwrap();
        assert_eq!(listed[0].1.0, b"v2");

        // While it is alone, it makes more edits than it has lost.
        world.isolated.lock().insert("eu");
        world.restore("eu", backup);
        for text in ["x", "y", "z"] {
            world
                .edit("eu", &group("b"), Some(text), "all")
                .await
                .unwrap();
        }
        world.isolated.lock().clear();
        assert_edits_are_unavailable(&world, "eu", "that region eu lacks").await;
        sleep(10 * DEADLINE).await;
        let restored = if is_empty { "" } else { "v1" };
        assert_eq!(in_force(&world, &key), ["v2", restored, "v2"]);
        assert!((status(&world).await.regions.iter()).all(|it| it.state == State::OutOfSync));

        let refusal = world.node("eu").appoint(false).await.unwrap_err().message;
        assert!(refusal.contains("region us loses the last edit of the rule_group \"shop/a\""));
        world.node("eu").appoint(true).await.unwrap();
        sleep(DEADLINE).await;
        assert_eq!(in_force(&world, &key), [restored; 3]);
        assert_eq!(in_force(&world, &group("b")), ["z"; 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_home_catches_up_from_another_possible_home() {
    let (world, key) = (world_with_group(&["eu", "us"]).await, group("a"));
    world.restore("eu", Records::new());
    world
        .edit("eu", &group("b"), Some("v1"), "all")
        .await
        .unwrap();
    sleep(DEADLINE).await;
    assert_eq!(in_force(&world, &key), ["v1"; 3]);
    assert_eq!(in_force(&world, &group("b")), ["v1"; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_region_keeps_the_last_good_version_of_what_it_rejects() {
    let (world, key) = (world_with_group(&["eu"]).await, group("a"));
    *world.store("us").max_bytes.lock() = 2;
    let warnings = world.edit("ap", &key, Some("long"), "").await.unwrap();
    let reason = "over the limit; an earlier version stays in force";
    assert_eq!(warnings, [format!("not in force in region us: {reason}")]);
    assert_eq!(
        placement(&world, &key, "us").await,
        (State::Rejected, reason.into())
    );
    assert_eq!(in_force(&world, &key), ["long", "long", "v1"]);
    *world.store("us").max_bytes.lock() = 100;
    sleep(DEADLINE).await;
    assert_eq!(in_force(&world, &key), ["long"; 3]);

    // The home runs a later version, whose edit has a newer format.
    world.isolated.lock().insert("eu");
    world.edit("eu", &key, Some("newer"), "").await.unwrap();
    let mut records = world.backup("eu");
    let record = records.get_mut(&Table::Entry.key(&key)).unwrap();
    *record = encode(&Entry {
        format: 2,
        ..decode(record).unwrap()
    });
    world.restore("eu", records);
    world.isolated.lock().clear();
    sleep(2 * DEADLINE).await;
    assert_eq!(in_force(&world, &key), ["long", "newer", "long"]);
    assert!(
        placement(&world, &key, "us")
            .await
            .1
            .contains("newer version")
    );
}

#[tokio::test(start_paused = true)]
async fn contents_reach_no_region_without_tenants_and_secrets_none_without_consent() {
    let world = World::start(&REGIONS, &["eu"]);
    world.add("za", &["eu"]);
    world.with("za", |it| it.default_tenant = None);
    world.restart("za");
    let (key, secret) = (Key::new(TENANT, Kind::AlertmanagerConfig, ""), "the secret");
    for name in ["eu", "us", "za"] {
        world.with(name, |it| it.config.lock().alertmanager_configs = true);
    }
    for name in ["ap", FRONTEND] {
        assert!(world.edit(name, &key, Some(secret), "all").await.is_err());
    }
    world.edit("us", &key, Some(secret), "all").await.unwrap();
    sleep(DEADLINE).await;

    assert_eq!(in_force(&world, &key), ["", secret, secret, ""]);
    assert!(
        placement(&world, &key, "ap")
            .await
            .1
            .contains("alertmanager_configs")
    );
    assert!(
        placement(&world, &key, "za")
            .await
            .1
            .contains("has no tenants")
    );
    let encoded = base64::engine::general_purpose::STANDARD.encode(secret);
    let traffic = world.traffic.lock().clone();
    let with_secret =
        (traffic.iter()).filter(|it| String::from_utf8_lossy(&it.1).contains(&encoded));
    let receivers = std::collections::BTreeSet::from_iter(with_secret.map(|it| it.0.as_str()));
    assert_eq!(Vec::from_iter(receivers), ["eu", "us"]);

    let of_other_tenant = world
        .node("eu")
        .status(Some(vec!["other".into()]), true)
        .await;
    assert!(of_other_tenant.unwrap().definitions.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_author_of_rules_is_warned_of_regions_without_the_routes() {
    let world = world_with_group(&["eu"]).await;
    *world.store("eu").routes.lock() = Routes::Own;
    *world.store("ap").routes.lock() = Routes::None;
    let warnings = world.edit("eu", &group("a"), Some("v2"), "").await.unwrap();
    assert!(warnings[0].starts_with("in region ap, its alerts notify nobody"));
    assert!(warnings[1].starts_with("in region us, its alerts follow the operator's routes"));
}

#[tokio::test(start_paused = true)]
async fn a_renamed_region_keeps_the_definitions_for_its_former_name() {
    let (world, key) = (world_with_group(&["eu"]).await, group("b"));
    world.edit("eu", &key, Some("v1"), "us").await.unwrap();
    let records = world.backup("us");
    world.processes.lock().remove("us");
    world.add("west", &["eu"]);
    world.restore("west", records);
    sleep(DEADLINE).await;
    world.edit("eu", &key, Some("v2"), "").await.unwrap();
    assert_eq!(in_force(&world, &key), ["", "", "v2"]);
    world.edit("eu", &key, Some("v2"), "ap").await.unwrap();
    assert_eq!(in_force(&world, &key), ["v2", "", ""]);
}

#[tokio::test(start_paused = true)]
async fn a_follower_leaves_the_names_of_definitions_for_other_regions_free() {
    let (world, key) = (world_with_group(&["eu"]).await, group("b"));
    world.edit("eu", &key, Some("v1"), "ap").await.unwrap();
    for (at, is_listed) in [("ap", true), ("eu", true), ("us", false), (FRONTEND, true)] {
        assert_eq!(world.node(at).is_shared(&key).await, Ok(is_listed));
        let listed = world.node(at).read(&key, false).await.unwrap();
        assert_eq!(listed.len(), usize::from(is_listed));
    }
}

#[tokio::test(start_paused = true)]
async fn undoing_a_share_leaves_the_local_definition() {
    let (world, key) = (world_with_group(&["eu", "us"]).await, group("b"));
    world.store("eu").store_local(&key, Some("own"));
    world.isolated.lock().insert("eu");
    world.edit("eu", &key, Some("own"), "all").await.unwrap();
    world.node("us").appoint(true).await.unwrap();
    world.isolated.lock().clear();
    sleep(DEADLINE).await;
    assert_eq!(status(&world).await.lost.len(), 1);
    assert_eq!(in_force(&world, &key), ["", "own", ""]);
}

#[tokio::test(start_paused = true)]
async fn moving_the_home_loses_no_acknowledged_edit() {
    let mut overtaken = 0;
    for delay in (0..1500).step_by(50) {
        let (world, key) = (world_with_group(&["eu", "us"]).await, group("b"));
        let appointment = async {
            sleep(Duration::from_millis(delay)).await;
            world.node("us").appoint(false).await
        };
        let edit = async {
            sleep(Duration::from_millis(500)).await;
            world.edit("eu", &key, Some("v1"), "all").await
        };
        let (_, edited) = tokio::join!(appointment, edit);
        sleep(DEADLINE).await;
        assert!(
            edited.is_err() || in_force(&world, &key) == ["v1"; 3],
            "{delay} ms"
        );
        overtaken += status(&world).await.lost.len();
    }
    assert!(overtaken > 0);
}

#[tokio::test(start_paused = true)]
async fn a_stream_of_edits_puts_no_region_out_of_sync() {
    let world = world_with_group(&["eu"]).await;
    let writers = (0..4).map(async |writer| {
        sleep(Duration::from_millis(writer * 170)).await;
        for number in 0..10 {
            let (key, text) = (group(&writer.to_string()), number.to_string());
            world.edit("eu", &key, Some(&text), "all").await.unwrap();
            assert!((REGIONS.iter()).all(|it| !world.backup(it).contains_key(PROBLEM)));
        }
    });
    futures::future::join_all(writers).await;
}

#[tokio::test(start_paused = true)]
async fn a_former_home_knows_of_its_successor_once_that_is_appointed() {
    let world = world_with_group(&["eu", "us"]).await;
    assert_eq!(world.node("us").appoint(false).await, Ok(Vec::new()));
    world.isolated.lock().insert("eu");
    assert_edits_are_unavailable(&world, "eu", "home region us").await;
}
