//! Deletes the objects that no node needs. The holder of a lease does this, but safety does not
//! depend on the lease; see the crate's documentation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::try_join_all;
use model::Failure;
use model::seam::BoxFuture;
use replication::ColdUsage;
use replication::coordination::Responder;
use storage::cold::ColdObject;
use tokio::time::Instant;

use crate::catalog::{Catalog, Entry, State};
use crate::client::BucketClient;
use crate::{
    Activity, CHECK_INTERVAL, ColdStorage, heirs, manifest, marker, run_blocking, unavailable,
};

const LEASE: &str = "cold-storage";
pub(crate) const MAX_ROUND_INTERVAL: Duration = Duration::from_secs(300);
/// The number of rounds within `deletion_delay`, at least.
const ROUNDS_PER_DELAY: u64 = 4;
/// Restarts, moves and snapshots leave a survey incomplete, so only more of them in a row are a problem.
const TOLERATED_INCOMPLETE_SURVEYS: u64 = 5;
/// How often the manifest is compared with the cluster between two rounds.
const MANIFEST_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// For the same reasons, the manifest may fail to be updated for this long.
const TOLERATED_MANIFEST_FAILURE: Duration = Duration::from_secs(60);

/// The cluster as the collector sees it.
pub(crate) trait Cluster: Sync {
    fn now_ms(&self) -> i64;
    /// Returns what each storage node needs, in the same order each time.
    fn query_all_nodes(&self) -> BoxFuture<'_, Result<Vec<ColdUsage>, Failure>>;
    /// Brings the manifest in the bucket up to date.
    fn publish_manifest(&self) -> BoxFuture<'_, Result<(), Failure>>;
}

impl Cluster for ColdStorage {
    fn now_ms(&self) -> i64 {
        self.now_ms()
    }

    fn query_all_nodes(&self) -> BoxFuture<'_, Result<Vec<ColdUsage>, Failure>> {
        Box::pin(query_all_nodes(self))
    }

    fn publish_manifest(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(manifest::publish_if_outdated(self))
    }
}

struct SurveyResponder(Weak<ColdStorage>);

/// The response is the placement and the installs of a [`ColdUsage`], then its hashes.
impl Responder for SurveyResponder {
    fn respond(&self, _request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async {
            let cold = self
                .0
                .upgrade()
                .ok_or_else(|| unavailable("it is stopping"))?;
            // An announcement ends only after the skeleton is recorded, so this order misses neither.
            let announced = cold.announced.lock().clone();
            let mut usage = run_blocking(move || cold.replication.cold_files_in_use()).await??;
            usage.hashes.extend(announced);

            let header = u128::from(usage.placement) << 64 | u128::from(usage.installs);
            let numbers = [header].into_iter().chain(usage.hashes);
            Ok(numbers.flat_map(u128::to_le_bytes).collect())
        })
    }
}

fn decode_usage(response: &[u8]) -> Option<ColdUsage> {
    let (numbers, []) = response.as_chunks::<16>() else {
        return None;
    };
    let mut numbers = numbers.iter().copied().map(u128::from_le_bytes);
    let header = numbers.next()?;
    Some(ColdUsage {
        placement: (header >> 64) as u64,
        installs: header as u64,
        hashes: numbers.collect(),
    })
}

pub(crate) fn respond_to_surveys(cold: &Arc<ColdStorage>) {
    let responder = Arc::new(SurveyResponder(Arc::downgrade(cold)));
    (cold.replication.coordinator()).register_peer_request_handler(LEASE, responder);
}

async fn query_all_nodes(cold: &ColdStorage) -> Result<Vec<ColdUsage>, Failure> {
    let coordinator = cold.replication.coordinator();
    let query = async |(node, name)| {
        let response = coordinator
            .send_request_to_node(node, LEASE, Vec::new())
            .await;
        let usage = response
            .and_then(|bytes| decode_usage(&bytes).ok_or_else(|| unavailable("invalid response")));
        usage.map_err(|failure| unavailable(format!("node {name}: {}", failure.message)))
    };
    try_join_all(Vec::from_iter(
        cold.replication.storage_members()?.into_iter().map(query),
    ))
    .await
}

/// Returns the hashes that any node needs, given two consecutive responses of every node. A transfer
/// could carry a skeleton from a node that has not responded yet to one that has, so none may have
/// happened in between.
fn needed_hashes(first: &[ColdUsage], second: &[ColdUsage]) -> Option<BTreeSet<u128>> {
    let placement = first.first()?.placement;
    let is_unchanged = |(a, b): (&ColdUsage, &ColdUsage)| {
        (a.placement, b.placement, a.installs) == (placement, placement, b.installs)
    };
    let hashes = first.iter().chain(second).flat_map(|usage| &usage.hashes);
    (first.len() == second.len() && first.iter().zip(second).all(is_unchanged))
        .then(|| hashes.copied().collect())
}

/// Returns the next state of an object, which was in `state` before the survey.
fn next_state(state: State, is_needed: bool, now: i64, delay_ms: i64) -> State {
    match state {
        State::Stored if !is_needed => State::Released { since: now },
        State::Released { .. } if is_needed => State::Stored,
        State::Released { since } | State::Uploading { since, .. }
            if !is_needed && now - since >= delay_ms =>
        {
            State::Deleting
        }
        unchanged => unchanged,
    }
}

/// Returns the hashes that any node needs. The manifest then names no other object.
async fn survey(cluster: &dyn Cluster) -> Result<BTreeSet<u128>, Failure> {
    let (first, second) = (
        cluster.query_all_nodes().await?,
        cluster.query_all_nodes().await?,
    );
    let needed =
        needed_hashes(&first, &second).ok_or_else(|| unavailable("replicas are moving"))?;
    cluster.publish_manifest().await.map(|()| needed)
}

pub(crate) fn round_interval(delay_ms: i64) -> Duration {
    Duration::from_millis(delay_ms.unsigned_abs() / ROUNDS_PER_DELAY)
        .clamp(CHECK_INTERVAL, MAX_ROUND_INTERVAL)
}

/// Runs one round. Returns the reason if its survey was incomplete.
pub(crate) async fn collect(
    cluster: &dyn Cluster,
    catalog: &Catalog,
    client: &BucketClient,
    delay_ms: i64,
) -> Result<Option<Failure>, Failure> {
    let entries = catalog.list()?;
    if entries.is_empty() {
        return Ok(None);
    }
    let now = cluster.now_ms();
    let earliest = marker::earliest_deletion_time(catalog, round_interval(delay_ms), now).await?;
    marker::renew_token(catalog, client).await?;

    // A node that has yet to write `conflict` does not complete the survey, so this order misses none.
    let surveyed = survey(cluster).await;
    marker::check_sole_ownership(catalog, client).await?;
    let needed = match surveyed {
        Ok(needed) => needed,
        Err(failure) => return Ok(Some(failure)),
    };
    let (may_delete, now) = (now >= earliest, cluster.now_ms());
    let mut permissions = BTreeMap::from([(catalog.owner, Ok(()))]);
    for Entry { object, state } in entries {
        let next = next_state(state, needed.contains(&object.file.hash), now, delay_ms);
        if next == State::Deleting {
            let permission = match permissions.get(&object.owner) {
                Some(known) => known.clone(),
                None => {
                    heirs::check_permission_to_delete(object.owner, catalog.owner, client).await
                }
            };
            let is_permitted = permissions
                .entry(object.owner)
                .or_insert(permission)
                .is_ok();
            if !may_delete || !is_permitted {
                continue;
            }
        }
        let is_current =
            next == state || (catalog.change_state(object, Some(state), Some(next))).await?;
        if is_current && next == State::Deleting {
            delete_object(catalog, client, object).await?;
        }
    }
    permissions
        .into_values()
        .collect::<Result<(), _>>()
        .map(|()| None)
}

async fn delete_object(
    catalog: &Catalog,
    client: &BucketClient,
    object: ColdObject,
) -> Result<(), Failure> {
    for key in object.part_keys() {
        client.delete(&key).await?;
    }
    if (catalog.change_state(object, Some(State::Deleting), None)).await? {
        client.metrics.deleted_objects.inc();
        let (key, bytes) = (object.part_key(0), object.file.size);
        tracing::info!(key, bytes, "deleted an unneeded day file from cold storage");
    }
    Ok(())
}

/// Since when the manifest has failed to be updated.
#[derive(Default)]
struct ManifestFailure(Option<Instant>);

impl ManifestFailure {
    /// Records the outcome of an update, and returns the problem if failures have lasted.
    fn record(&mut self, outcome: Result<(), Failure>) -> Option<String> {
        let Err(failure) = outcome else {
            self.0 = None;
            return None;
        };
        let since = self.0.get_or_insert_with(|| {
            tracing::info!(reason = %failure, "postponed the update of the manifest of cold storage");
            Instant::now()
        });
        let text = "the manifest is not updated, so a recovery would lack recent changes";
        (since.elapsed() >= TOLERATED_MANIFEST_FAILURE)
            .then(|| format!("{text}: {}", failure.message))
    }
}

pub(crate) async fn collect_periodically(cold: &ColdStorage) -> ! {
    let coordinator = cold.replication.coordinator();
    let mut offer = None;
    let mut waited = Duration::ZERO;
    let mut incomplete_surveys = 0;
    let mut manifest_failure = ManifestFailure::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        waited += CHECK_INTERVAL;
        let active = cold.active_settings();
        if active.is_some() {
            offer.get_or_insert_with(|| coordinator.offer_to_hold_lease(LEASE));
        } else if offer.take().is_some()
            && let Err(failure) = coordinator.withdraw_lease_offer(LEASE).await
        {
            tracing::warn!(error = %failure, "failed to release the lease of cold storage");
        }
        let holds_lease = offer.as_ref().is_some_and(|lease| lease.borrow().is_some());
        let Some((settings, client)) = active.filter(|_| holds_lease) else {
            cold.set_problem(Activity::Collection, None);
            cold.set_problem(Activity::Manifest, manifest_failure.record(Ok(())));
            *cold.published.lock() = None;
            continue;
        };

        let delay_ms = settings.deletion_delay_ms;
        // The first round follows the first upload at once, so that a copy of the cluster inherits
        // the interval.
        if waited >= round_interval(delay_ms) || marker::is_first_round_due(&cold.replication) {
            waited = Duration::ZERO;
            let collected = async {
                collect(cold, &Catalog::open(&cold.replication)?, &client, delay_ms).await
            };
            let failure = match collected.await {
                Ok(Some(failure)) => {
                    tracing::info!(reason = %failure, "postponed the collection of cold storage");
                    incomplete_surveys += 1;
                    (incomplete_surveys > TOLERATED_INCOMPLETE_SURVEYS).then_some(failure)
                }
                outcome => {
                    incomplete_surveys = 0;
                    outcome.err()
                }
            };
            let problem =
                failure.map(|failure| format!("unneeded objects are kept: {}", failure.message));
            cold.set_problem(Activity::Collection, problem);
        }
        if (waited.as_secs()).is_multiple_of(MANIFEST_CHECK_INTERVAL.as_secs()) {
            let problem = manifest_failure.record(cold.publish_manifest().await);
            cold.set_problem(Activity::Manifest, problem);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_manifest_that_fails_for_a_minute_is_a_problem_until_it_is_written() {
        let (mut failure, down) = (ManifestFailure::default(), || Err(unavailable("a is down")));
        for _ in 0..2 {
            assert_eq!(failure.record(down()), None);
            tokio::time::advance(TOLERATED_MANIFEST_FAILURE).await;
            assert!(failure.record(down()).unwrap().contains("a is down"));
            assert_eq!(failure.record(Ok(())), None);
        }
    }

    #[test]
    fn a_survey_counts_only_if_no_replica_has_moved_or_been_replaced() {
        let usage = |placement, installs, hash| ColdUsage {
            placement,
            installs,
            hashes: [hash].into(),
        };
        let first = [usage(1, 5, 10), usage(1, 6, 11)];
        let second = [usage(1, 5, 10), usage(1, 6, 12)];
        assert_eq!(needed_hashes(&first, &second), Some([10, 11, 12].into()));
        assert_eq!(
            needed_hashes(&first, &[usage(1, 5, 10), usage(1, 7, 11)]),
            None
        );
        assert_eq!(
            needed_hashes(&first, &[usage(1, 5, 10), usage(2, 6, 11)]),
            None
        );
        assert_eq!(needed_hashes(&first, &first[..1]), None);
        assert_eq!(needed_hashes(&[], &[]), None);
    }

    #[test]
    fn an_object_is_deleted_only_after_two_surveys_and_the_delay() {
        let released = next_state(State::Stored, false, 1000, 0);
        assert_eq!(released, State::Released { since: 1000 });
        assert_eq!(next_state(released, false, 1099, 100), released);
        assert_eq!(next_state(released, true, 1100, 100), State::Stored);
        assert_eq!(next_state(released, false, 1100, 100), State::Deleting);

        // An incomplete upload never becomes stored through a survey.
        let uploading = State::Uploading {
            node: 1,
            since: 1000,
        };
        assert_eq!(next_state(uploading, true, 1100, 100), uploading);
        assert_eq!(next_state(uploading, false, 1100, 100), State::Deleting);
        assert_eq!(
            next_state(State::Deleting, true, 1100, 100),
            State::Deleting
        );
    }
}
