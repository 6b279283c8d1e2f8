//! Shares the connections among tenants.
//!
//! Over HTTP/1, a request occupies its connection for as long as it waits, whichever queue it is
//! in. Without a share, one tenant's requests could take all connections, and no write or health
//! check would be accepted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::Version;
use http::request::Parts;
use model::{LogLimit, TenantId};
use parking_lot::Mutex;

use super::access::{AccessScope, Caller};
use crate::error::ApiError;
use crate::metrics::{ApiMetrics, ReasonLabel};
use crate::params::tenant_from_headers;
use crate::rejections::sender::record_write_failed_before_handler;

/// A user may hold this many connections for each one that is free, so at most three quarters of
/// those that the others leave.
pub(super) const HELD_PER_FREE: usize = 3;

/// Those of a tenant's requests that have one share.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct User {
    pub(super) tenant: TenantId,
    /// Queries must not keep out the tenant's own writes either.
    is_query: bool,
    /// 0 for a client, 1 for a frontend and 2 for one that requests a nested federation. A request
    /// keeps its share while it waits for the regions, which may include this node.
    pub(super) level: usize,
}

impl User {
    /// Returns the user of a tenant's writes.
    pub(crate) fn writer(tenant: TenantId) -> Self {
        Self {
            tenant,
            is_query: false,
            level: 0,
        }
    }

    /// Returns the user that a request is counted for. Its handler rejects a wrong tenant.
    pub(super) fn of(request: &Parts, scope: AccessScope) -> Self {
        let (named, default) = (tenant_from_headers(&request.headers), TenantId::anonymous());
        let caller = request.extensions.get::<Caller>();
        let resolved = caller.and_then(|it| it.resolve_tenant(named.ok()?, &default).ok());
        let pairs = || request.uri.query().unwrap_or("").split('&');
        let level = ["own=true", "nested=true"]
            .iter()
            .rposition(|flag| pairs().any(|it| it == *flag));
        Self {
            tenant: resolved.unwrap_or(default),
            is_query: scope == AccessScope::TenantRead,
            level: level.map_or(0, |position| position + 1),
        }
    }
}

pub(crate) struct ConnectionShares {
    /// The connections that are shared. The rest is for health checks and the cluster's status.
    shared: usize,
    /// The number of requests in progress, in all and by user.
    held: Mutex<(usize, HashMap<User, usize>)>,
    metrics: ApiMetrics,
    log: LogLimit,
}

/// Counts one request until it is dropped.
struct Share(Arc<ConnectionShares>, User);

impl ConnectionShares {
    pub(crate) fn new(max_connections: usize, metrics: ApiMetrics) -> Self {
        Self {
            shared: max_connections - max_connections / 32,
            held: Mutex::default(),
            metrics,
            log: LogLimit::default(),
        }
    }

    fn try_acquire(self: &Arc<Self>, user: User) -> Result<Share, ApiError> {
        let (total, by_user) = &mut *self.held.lock();
        let own = by_user.get(&user).copied().unwrap_or(0);
        if own < HELD_PER_FREE * self.shared.saturating_sub(*total) {
            *total += 1;
            by_user.insert(user.clone(), own + 1);
            return Ok(Share(Arc::clone(self), user));
        }

        let message = format!(
            "too many requests: tenant {} has {own} of the {total} in progress on this node, and the other connections of --web.max-connections are kept for others",
            user.tenant
        );
        let label = ReasonLabel { reason: "share" };
        self.metrics.connections_refused.get_or_create(&label).inc();
        if let Some(requests) = (self.log)
            .record_events_and_take_count_to_log(1, tokio::time::Instant::now().into_std())
        {
            tracing::warn!(requests, "{message}");
        }
        Err(ApiError::unavailable(message, Duration::from_secs(1)))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let (total, by_user) = &mut *self.0.held.lock();
        *total -= 1;
        match by_user.get_mut(&self.1) {
            Some(own) if *own > 1 => *own -= 1,
            _ => drop(by_user.remove(&self.1)),
        }
    }
}

/// Middleware that responds with 503 if the tenant has used up its share of the connections.
pub(crate) async fn limit_to_share(scope: AccessScope, request: Request, next: Next) -> Response {
    let (parts, body) = request.into_parts();
    // The requests of HTTP/2 share one connection.
    let shares = (parts.extensions.get::<Arc<ConnectionShares>>())
        .filter(|_| parts.version < Version::HTTP_2);
    let share = shares.map(|it| it.try_acquire(User::of(&parts, scope)));
    match share.transpose() {
        Ok(_share) => next.run(Request::from_parts(parts, body)).await,
        Err(error) => {
            record_write_failed_before_handler(&parts, &error);
            error.into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_requests_that_a_query_sends_to_its_own_region_have_another_share() {
        let users = ["", "?a=1&own=true&region=eu", "?nested=true"].map(|query| {
            let request = http::Request::post(format!("/api/v1/region{query}")).body(());
            User::of(&request.unwrap().into_parts().0, AccessScope::TenantRead)
        });
        assert_eq!(users.map(|user| user.level), [0, 1, 2]);
    }

    #[test]
    fn a_tenant_leaves_connections_for_its_writes_for_others_and_for_health_checks() {
        let shares = Arc::new(ConnectionShares::new(
            512,
            ApiMetrics::register(&mut Default::default()),
        ));
        let take_all = |tenant, is_query| {
            let user = User {
                is_query,
                ..User::writer(TenantId::new(tenant).unwrap())
            };
            Vec::from_iter(std::iter::from_fn(|| shares.try_acquire(user.clone()).ok()))
        };
        let held = [
            ("a", true),
            ("a", false),
            ("b", true),
            ("c", true),
            ("d", true),
            ("e", true),
        ];
        let held = held.map(|(tenant, is_query)| take_all(tenant, is_query));
        assert_eq!(held.each_ref().map(Vec::len), [372, 93, 24, 6, 1, 0]);

        drop(held);
        assert!(shares.held.lock().1.is_empty());
        assert_eq!(take_all("e", true).len(), 372);
    }
}
