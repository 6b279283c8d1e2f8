//! The limits of one tenant and its usage of them, on any node.

use std::sync::Weak;

use model::limits::LimitUsage;
use model::seam::BoxFuture;
use model::{Failure, TenantId, TenantLimits};
use replication::coordination::Responder;

use super::{Limiter, TIMEOUT};
use crate::{RETRY, decode, encode, running};

pub(super) const TOPIC: &str = "limit-usage";

/// A [`LimitUsage`] between nodes.
type WireUsage = (String, String, u64, u64);

impl Limiter {
    /// The limits of `tenant` on this node.
    pub fn limits_of(&self, tenant: &TenantId) -> TenantLimits {
        self.limits.load().of(tenant.as_str()).clone()
    }

    /// Requests the usage of `tenant` from the ledger.
    pub async fn usage_of(&self, tenant: &TenantId) -> Result<Vec<LimitUsage>, Failure> {
        let replication = running(&self.replication)?;
        let (node, _) = replication
            .meta_leader()
            .ok_or_else(|| Failure::unavailable("the meta group has no leader", RETRY))?;
        let store = replication.duties();
        let late = |_| Failure::unavailable("the meta group's leader does not respond", RETRY);
        let response = tokio::time::timeout(TIMEOUT, store.ask_node(node, TOPIC, encode(&tenant.as_str())?));
        let usage: Vec<WireUsage> = decode(&response.await.map_err(late)??)?;
        Ok(usage
            .into_iter()
            .map(|(key, scope, used, limit)| LimitUsage { key, scope, used, limit })
            .collect())
    }
}

pub(super) struct UsageResponder(pub(super) Weak<Limiter>);

impl Responder for UsageResponder {
    fn answer(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let tenant: String = decode(&request)?;
            let usage = running(&self.0)?.usage(Some(&tenant))?.into_iter();
            let usage: Vec<WireUsage> =
                usage.map(|(_, one)| (one.key, one.scope, one.used, one.limit)).collect();
            encode(&usage)
        })
    }
}
