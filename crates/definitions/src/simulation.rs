//! Runs regions in virtual time, 250 ms apart. `examples` has one story for each promise. The test
//! here draws edits and faults at random, and judges only by the contents in force, by what users
//! were told, and by a plain map of their edits.

mod examples;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use testkit::Random;
use tokio::time::sleep;

use self::world::{FRONTEND, Records, TENANT, World};
use crate::records::Table;
use crate::{Key, State};

/// The time in which a definition must be in force.
const DEADLINE: Duration = Duration::from_secs(30);
const REGIONS: [&str; 3] = ["ap", "eu", "us"];

fn group(name: &str) -> Key {
    Key::of_rule_group(TENANT, "shop", name)
}

/// An edit that a user has sent. Its content is its position among all edits.
struct SentEdit {
    key: Key,
    /// Empty for a deletion.
    regions: &'static str,
    is_acknowledged: bool,
}

impl SentEdit {
    fn is_for(&self, region: &str) -> bool {
        self.regions == "all" || self.regions.contains(region)
    }
}

struct Run {
    world: Arc<World>,
    random: Random,
    edits: Vec<SentEdit>,
    backups: Vec<(&'static str, Records)>,
    /// Whether data was destroyed, or an operator has accepted a loss or was warned of one.
    may_have_lost: bool,
    has_appointed: bool,
    /// How often each kind of fault has happened.
    faults: BTreeMap<&'static str, usize>,
}

impl Run {
    fn pick_region(&mut self) -> &'static str {
        REGIONS[self.random.below(3)]
    }

    async fn edit(&mut self) {
        let key = group(&format!("g{}", self.random.below(6)));
        let regions = self.random.pick(&["all", "all", "eu", "ap,us", ""]);
        let at = self.random.pick(&["ap", "eu", "us", FRONTEND]);
        let content = (!regions.is_empty()).then(|| self.edits.len().to_string());
        let outcome = self.world.edit(at, &key, content.as_deref(), regions).await;
        if let Err(failure) = &outcome {
            assert_eq!(failure.code, model::Code::Unavailable, "{failure}");
        }
        self.edits.push(SentEdit {
            key,
            regions,
            is_acknowledged: outcome.is_ok(),
        });
    }

    async fn appoint(&mut self, region: &str, accept_loss: bool) -> bool {
        self.check_nothing_is_undone();
        let Some(node) = self.world.nodes(region).pop() else {
            return false;
        };
        self.has_appointed = true;
        self.may_have_lost |= accept_loss;
        let warnings = node.appoint(accept_loss).await;
        self.may_have_lost |= warnings.as_ref().is_ok_and(|it| !it.is_empty());
        warnings.is_ok()
    }

    async fn cause_fault(&mut self, is_destructive: bool) {
        let (world, region) = (Arc::clone(&self.world), self.pick_region());
        let fault = match self.random.below(if is_destructive { 9 } else { 7 }) {
            0 => {
                world.stop(region);
                "stop"
            }
            1 => {
                world.isolated.lock().insert(region);
                "partition"
            }
            2 | 3 => {
                world.isolated.lock().clear();
                world.restart(region);
                "restart"
            }
            4 => {
                *world.store(region).faults.lock() = Some(Random::new(self.random.next_u64()));
                "failing commits"
            }
            5 => {
                self.backups.push((region, world.backup(region)));
                "backup"
            }
            6 if self.appoint(region, false).await => "appointment",
            7 => {
                self.check_nothing_is_undone();
                let backup = self.backups.iter().find(|(name, _)| *name == region);
                world.restore(region, backup.map(|it| it.1.clone()).unwrap_or_default());
                self.may_have_lost = true;
                "restore"
            }
            8 if self.random.chance_one_in(3) && self.appoint(region, true).await => {
                "forced appointment"
            }
            _ => return,
        };
        *self.faults.entry(fault).or_default() += 1;
    }

    /// A region gives up a content only for a later edit, or for an appointment, and then lists it.
    fn check_nothing_is_undone(&self) {
        let position = |content: Vec<u8>| String::from_utf8(content).unwrap().parse::<usize>();
        for region in REGIONS {
            let transitions = std::mem::take(&mut *self.world.store(region).transitions.lock());
            for (key, before, after) in transitions {
                assert_ne!(
                    key,
                    group("local"),
                    "{region} has overwritten its own group"
                );
                let Some(before) = before else {
                    continue;
                };
                let before = position(before).unwrap();
                let is_explained = match after {
                    Some(after) => position(after).unwrap() > before,
                    None => (self.edits[before..].iter())
                        .any(|edit| edit.key == key && !edit.is_for(region)),
                };
                let is_listed = self
                    .world
                    .backup(region)
                    .contains_key(&Table::Lost.key(&key));
                let is_confirmed = self.has_appointed && self.may_have_lost && is_listed;
                assert!(
                    is_explained || is_confirmed,
                    "{region} has undone edit {before} of {key}"
                );
            }
        }
    }

    /// Ends all faults, and does what the status requires of an operator.
    async fn recover(&mut self) {
        self.world.isolated.lock().clear();
        for region in REGIONS {
            *self.world.store(region).faults.lock() = None;
            self.world.restart(region);
        }
        sleep(DEADLINE).await;
        let status = self.world.node(FRONTEND).status(None, false).await.unwrap();
        if (status.regions.iter()).any(|it| it.state == State::OutOfSync) {
            assert!(self.may_have_lost, "{:?}", status.regions);
            assert!(self.appoint("eu", true).await);
            sleep(DEADLINE).await;
        }
    }

    async fn check_regions_agree_with_edits(&self) {
        let status = self.world.node(FRONTEND).status(None, false).await.unwrap();
        let states = Vec::from_iter(status.regions.iter().map(|it| it.state));
        assert_eq!(states.iter().filter(|it| **it == State::Home).count(), 1);
        assert!(!states.contains(&State::OutOfSync), "{:?}", status.regions);

        for key in BTreeSet::from_iter(self.edits.iter().map(|it| &it.key)) {
            let listed = status.definitions.iter().find(|it| it.key == *key);
            let has_content =
                |it: &&str| self.world.backup(it).contains_key(&Table::Content.key(key));
            // The only region with the content was restored before another had copied it.
            if let Some(listed) = listed.filter(|_| !REGIONS.iter().any(has_content)) {
                assert!(self.may_have_lost);
                assert!(
                    listed
                        .placements
                        .iter()
                        .all(|it| it.state == State::Pending)
                );
                continue;
            }

            let in_force = REGIONS.map(|region| self.world.store(region).in_force(key));
            let result_of = |(at, edit): (usize, &SentEdit)| {
                REGIONS.map(|region| edit.is_for(region).then(|| at.to_string()))
            };
            // An edit that got an error may have been made or not.
            let edits = self.edits.iter().enumerate().filter(|it| it.1.key == *key);
            let last = edits.clone().rfind(|it| it.1.is_acknowledged);
            let last = last.map(|(at, _)| at).filter(|_| !self.may_have_lost);
            let mut possible = Vec::from_iter(edits.filter(|it| Some(it.0) >= last).map(result_of));
            possible.extend(last.is_none().then_some([None, None, None]));
            assert!(
                possible.contains(&in_force),
                "{key}: {in_force:?} is not in {possible:?}"
            );

            let placements = listed.iter().flat_map(|it| &it.placements);
            let shown = Vec::from_iter(placements.map(|it| (it.region.as_str(), it.state)));
            let actual = REGIONS.iter().zip(&in_force).filter(|it| it.1.is_some());
            assert_eq!(
                shown,
                Vec::from_iter(actual.map(|it| (*it.0, State::InForce)))
            );
        }
    }
}

async fn simulate(seed: u64) -> BTreeMap<&'static str, usize> {
    let mut random = Random::new(seed);
    let homes: &[&str] = random.pick(&[&["eu"][..], &["eu", "us"], &["eu", "us", "ap"]]);
    let mut run = Run {
        world: World::start(&REGIONS, homes),
        random,
        edits: Vec::new(),
        backups: Vec::new(),
        may_have_lost: false,
        has_appointed: false,
        faults: BTreeMap::new(),
    };
    run.world
        .store("ap")
        .store_local(&group("local"), Some("of ap"));
    (run.world
        .edit("eu", &group("local"), Some("shared"), "ap")
        .await)
        .unwrap();

    for _ in 0..60 {
        match run.random.below(3) {
            0 => run.cause_fault(seed % 2 == 1).await,
            _ => run.edit().await,
        }
        // A restore of ap deletes its own group, so its users store it again.
        run.world
            .store("ap")
            .store_local(&group("local"), Some("of ap"));
        sleep(Duration::from_millis(run.random.below_u64(4000))).await;
        run.check_nothing_is_undone();
    }
    run.recover().await;
    run.check_nothing_is_undone();
    run.check_regions_agree_with_edits().await;
    let acknowledged = run.edits.iter().filter(|it| it.is_acknowledged).count();
    run.faults.insert("acknowledged edit", acknowledged);
    run.faults
}

#[test]
fn regions_converge_on_the_acknowledged_edits_and_undo_none_unconfirmed() {
    let number =
        |name| testkit::simulation::read_env_var(name).map(|it| it.parse::<u64>().unwrap());
    let first = testkit::seed_offset();
    let mut totals = BTreeMap::<_, usize>::new();
    // A run is short, so there are ten for each seed.
    for seed in first * 10..(first + number("ISOBAR_SIM_SEEDS").unwrap_or(20)) * 10 {
        println!("run {seed}");
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        for (fault, count) in runtime.block_on(simulate(seed)) {
            *totals.entry(fault).or_default() += count;
        }
    }
    println!("{totals:?}");
    assert_eq!(
        totals.values().filter(|it| **it > 0).count(),
        9,
        "{totals:?}"
    );
}
