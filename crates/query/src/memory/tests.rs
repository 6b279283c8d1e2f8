//! Tests of which queries are preempted to free memory, and when they restart.

use model::Code;
use model::seam::MemoryAccount as _;
use testkit::Random;

use super::account::GRANT_BYTES;
use super::ledger::{SLOW_RESPONSE, memory_capacity_for_large_queries};
use super::*;

const MIB: u64 = 1 << 20;

fn new_test_memory_budget() -> QueryMemory {
    QueryMemory::with_memory_probe(80 * MIB, u64::MAX, || None, || ())
}

fn open_memory_account_with_mib(memory: &QueryMemory, tenant: &str, mib: u64) -> Arc<Account> {
    let account = memory
        .open_query_memory_account(&TenantId::new(tenant).unwrap(), tenant.starts_with("rule"));
    account.grow_memory_usage_to(mib * MIB).unwrap();
    account
}

fn total_reserved_query_bytes(memory: &QueryMemory) -> u64 {
    memory.0.state.lock().ledger.total_query_memory_bytes()
}

#[test]
fn single_query_gets_all_memory_except_the_reserve_for_small_queries() {
    let memory = new_test_memory_budget();
    let large = open_memory_account_with_mib(&memory, "a", 70);
    assert_eq!(
        large.grow_memory_usage_to(71 * MIB).unwrap_err().code,
        Code::TooMany
    );

    let small = [
        open_memory_account_with_mib(&memory, "a", 2),
        open_memory_account_with_mib(&memory, "b", 2),
        open_memory_account_with_mib(&memory, "rule", 2),
    ];
    assert!(!large.is_preempted());

    large.shrink_memory_usage_to(MIB);
    assert_eq!(total_reserved_query_bytes(&memory), 7 * MIB);
    drop((large, small));
    assert_eq!(
        (
            total_reserved_query_bytes(&memory),
            memory.resident_bytes_estimate()
        ),
        (0, 2 * 76 * MIB)
    );
}

#[tokio::test(start_paused = true)]
async fn query_response_loses_its_memory_to_a_lighter_tenant_but_to_its_own_tenant_only_when_slow()
{
    let memory = new_test_memory_budget();
    let response = open_memory_account_with_mib(&memory, "a", 60);
    response.reserve_memory_for_query_result(60 * MIB).unwrap();
    assert_eq!(
        open_memory_account_with_mib(&memory, "a", 1)
            .grow_memory_usage_to(20 * MIB)
            .unwrap_err()
            .code,
        Code::Unavailable
    );
    assert!(
        open_memory_account_with_mib(&memory, "b", 1)
            .grow_memory_usage_to(61 * MIB)
            .is_err()
            && !response.is_preempted()
    );
    drop(open_memory_account_with_mib(&memory, "b", 20));
    assert!(response.is_preempted());
    drop(response);

    let response = open_memory_account_with_mib(&memory, "a", 60);
    response.reserve_memory_for_query_result(60 * MIB).unwrap();
    tokio::time::advance(SLOW_RESPONSE).await;
    drop(open_memory_account_with_mib(&memory, "a", 20));
    assert!(response.is_preempted());
}

#[tokio::test(start_paused = true)]
async fn younger_query_is_preempted_and_restarts_when_memory_is_free() {
    let memory = new_test_memory_budget();
    let older = open_memory_account_with_mib(&memory, "a", 30);
    let younger = open_memory_account_with_mib(&memory, "a", 30);
    older.grow_memory_usage_to(50 * MIB).unwrap();
    assert!(younger.is_preempted());

    let next = younger.open_account_for_query_retry();
    drop(younger);
    assert!(
        tokio::time::timeout(
            Duration::from_secs(10),
            next.wait_for_memory_to_restart_query()
        )
        .await
        .is_err()
    );
    drop(older);
    next.wait_for_memory_to_restart_query().await;
    next.grow_memory_usage_to(70 * MIB).unwrap();
}

#[tokio::test(start_paused = true)]
async fn preempted_query_that_fits_in_free_memory_restarts_before_one_that_does_not() {
    let memory = new_test_memory_budget();
    let response = open_memory_account_with_mib(&memory, "a", 30);
    response.reserve_memory_for_query_result(30 * MIB).unwrap();
    let too_large = open_memory_account_with_mib(&memory, "a", 1);
    too_large.grow_memory_usage_to(50 * MIB).unwrap_err();
    let almost_done = open_memory_account_with_mib(&memory, "a", 39);
    drop(open_memory_account_with_mib(&memory, "rule", 20));
    assert!(almost_done.is_preempted());

    let [too_large, almost_done] =
        [too_large, almost_done].map(|account| account.open_account_for_query_retry());
    assert!(
        tokio::time::timeout(
            SLOW_RESPONSE / 2,
            almost_done.wait_for_memory_to_restart_query()
        )
        .await
        .is_ok()
    );
    drop(almost_done);
    assert!(!too_large.try_restart_preempted_query() && !response.is_preempted());
}

#[test]
fn process_memory_pressure_preempts_ad_hoc_queries_but_not_rules() {
    static RESIDENT: AtomicU64 = AtomicU64::new(0);
    let memory = QueryMemory::with_memory_probe(
        80 * MIB,
        200 * MIB,
        || Some(RESIDENT.load(Ordering::Relaxed)),
        || (),
    );
    let query = open_memory_account_with_mib(&memory, "a", 40);
    let rule = open_memory_account_with_mib(&memory, "rule", 20);
    for (resident, is_preempted) in [(200, false), (260, true)] {
        RESIDENT.store(resident * MIB, Ordering::Relaxed);
        memory.0.state.lock().measured_at = None;
        memory.0.preempt_queries_over_capacity();
        assert_eq!(query.is_preempted(), is_preempted);
    }
    rule.grow_memory_usage_to(70 * MIB).unwrap();
}

#[tokio::test]
async fn freed_query_memory_is_returned_to_the_os_before_the_next_query_reserves_it() {
    static PURGES: AtomicU64 = AtomicU64::new(0);
    let purge = || _ = PURGES.fetch_add(1, Ordering::Relaxed);
    let memory = QueryMemory::with_memory_probe(80 * MIB, u64::MAX, || None, purge);
    let take_turns = move || {
        [3, 3, 3, 60, 1, 1].map(|mib| {
            let _query = open_memory_account_with_mib(&memory, "a", mib);
            PURGES.load(Ordering::Relaxed)
        })
    };
    assert_eq!(
        crate::scheduler::threads::spawn_compute_task(take_turns)
            .await
            .unwrap(),
        [0, 0, 1, 2, 3, 3]
    );
}

/// The state of one query in the randomized test of the memory budget.
struct SimulatedQuery {
    account: Arc<Account>,
    is_rule: bool,
    size: u64,
    used: u64,
    is_waiting: bool,
}

#[tokio::test(start_paused = true)]
async fn random_queries_finish_within_budget_and_rules_are_never_preempted() {
    for seed in 1..=50u64 {
        let mut random = Random::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));

        let memory = new_test_memory_budget();
        let mut queries: Vec<SimulatedQuery> = (0..24)
            .map(|index| {
                // Rule queries are sized so that all of them fit into the memory budget together.
                let is_rule = index % 8 == 7;
                let tenant = TenantId::new(&random.below_u64(3).to_string()).unwrap();
                let size = GRANT_BYTES
                    + random.below_u64(if is_rule {
                        20 * MIB
                    } else {
                        memory_capacity_for_large_queries(80 * MIB) - GRANT_BYTES
                    });
                SimulatedQuery {
                    account: memory.open_query_memory_account(&tenant, is_rule),
                    is_rule,
                    size,
                    used: 0,
                    is_waiting: false,
                }
            })
            .collect();

        for _ in 0..200_000 {
            if queries.is_empty() {
                break;
            }
            let index = random.below_u64(queries.len() as u64) as usize;
            let query = &mut queries[index];
            if query.is_waiting {
                tokio::time::advance(Duration::from_millis(1)).await;
                query.is_waiting = !query.account.try_restart_preempted_query();
                continue;
            }

            query.used = query.size.min(query.used + random.below_u64(4 * MIB));
            if query.account.grow_memory_usage_to(query.used).is_ok() && query.used == query.size {
                queries.swap_remove(index);
            }
            for query in queries
                .iter_mut()
                .filter(|query| query.account.is_preempted())
            {
                assert!(!query.is_rule, "seed {seed}");
                (query.account, query.used, query.is_waiting) =
                    (query.account.open_account_for_query_retry(), 0, true);
            }
            assert!(
                total_reserved_query_bytes(&memory) <= 80 * MIB,
                "seed {seed}"
            );
        }
        assert_eq!(
            (queries.len(), total_reserved_query_bytes(&memory)),
            (0, 0),
            "seed {seed}"
        );
    }
}

#[test]
fn query_waiting_for_slow_region_is_preempted_by_younger_query() {
    for has_responded in [false, true] {
        let memory = new_test_memory_budget();
        let older = open_memory_account_with_mib(&memory, "a", 60);
        older.set_waiting_for_slow_region(true);
        older.set_waiting_for_slow_region(!has_responded);

        assert_eq!(
            open_memory_account_with_mib(&memory, "a", 1)
                .grow_memory_usage_to(20 * MIB)
                .is_err(),
            has_responded
        );
        assert_eq!(older.is_preempted(), !has_responded);
    }
}
