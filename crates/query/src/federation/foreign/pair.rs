//! Reads all replicas of a Prometheus pair at once, and decides how long to wait for the slower
//! ones.
//!
//! The first response is not enough: a replica that has lost its data is the fastest. So the others
//! are awaited while they respond to probes, for up to half of the region's timeout.

use std::sync::atomic::Ordering;

use model::{Code, Failure, TenantId};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::server::Server;
use crate::RegionLink as _;

/// Runs `read` on all `servers` concurrently, and returns the outcomes in the order of `servers`.
pub(super) async fn read_from_all_prometheus_replicas<T>(
    servers: &[Server],
    tenant: &TenantId,
    read: impl AsyncFn(&Server) -> Result<T, Failure>,
) -> Vec<Result<T, Failure>> {
    let started = Instant::now();
    let first_result = CancellationToken::new();

    let read_one = async |server: &Server| {
        let give_up = async {
            first_result.cancelled().await;
            wait_for_slower_replica(server, tenant, started).await;
        };
        let outcome = tokio::select! {
            biased;
            outcome = read(server) => Some(outcome),
            () = give_up => None,
        };

        server
            .is_lagging
            .store(outcome.is_none(), Ordering::Relaxed);
        if matches!(outcome, Some(Ok(_))) {
            first_result.cancel();
        }
        outcome.unwrap_or_else(|| {
            Err(Failure::new(
                Code::Unavailable,
                "it is much slower than another replica",
            ))
        })
    };
    futures::future::join_all(servers.iter().map(read_one)).await
}

/// Completes when the slower `server` is no longer worth waiting for. Called after another replica
/// has responded.
async fn wait_for_slower_replica(server: &Server, tenant: &TenantId, started: Instant) {
    let config = &server.link.config;
    let wait = async {
        sleep(config.hedge_after.max(started.elapsed())).await;

        // Stop waiting for a replica that was already too slow for the previous query, so that it
        // does not delay every query.
        while !server.is_lagging.load(Ordering::Relaxed)
            && is_replica_responding_to_probe(server, tenant).await
        {
            sleep(config.hedge_after).await;
        }
    };
    // The result is ignored: the wait ends whether the timeout expired or the replica was given up
    // on.
    timeout_at(started + config.timeout / 2, wait)
        .await
        .unwrap_or_default();
}

async fn is_replica_responding_to_probe(server: &Server, tenant: &TenantId) -> bool {
    let status = timeout(
        server.link.config.hedge_after,
        server.link.probe_region_endpoints(tenant),
    )
    .await;
    status.is_ok_and(|status| status.endpoints.iter().any(|(_, outcome)| outcome.is_ok()))
}
