//! Lets any node report a tenant's limits and the tenant's current usage of them.

use std::sync::Weak;

use model::limits::LimitUsage;
use model::seam::BoxFuture;
use model::{Failure, TenantId, TenantLimits};
use replication::coordination::Responder;

use super::Limiter;
use crate::{decode_json_message, encode_json_message, upgrade_weak_ref_unless_node_is_stopping};

pub(super) const TOPIC: &str = "limit-usage";

/// The wire form of a [`LimitUsage`].
type WireUsage = (String, String, u64, u64);

impl Limiter {
    /// Returns the limits of `tenant` as configured on this node.
    pub fn tenant_limits(&self, tenant: &TenantId) -> TenantLimits {
        self.limits.load().for_tenant(tenant.as_str()).clone()
    }

    /// Requests the cluster-wide limit usage of `tenant` from the node that tracks it.
    pub async fn fetch_tenant_usage(&self, tenant: &TenantId) -> Result<Vec<LimitUsage>, Failure> {
        let node = self.ledger_nodes()?.node_of_tenant(tenant.as_str());
        let response = self.call_node(node, TOPIC, &tenant.as_str()).await?;
        let usage: Vec<WireUsage> = decode_json_message(&response)?;
        Ok(usage
            .into_iter()
            .map(|(key, scope, used, limit)| LimitUsage {
                key,
                scope,
                used,
                limit,
            })
            .collect())
    }
}

pub(super) struct UsageResponder(pub(super) Weak<Limiter>);

impl Responder for UsageResponder {
    fn respond(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Failure>> {
        Box::pin(async move {
            let tenant: String = decode_json_message(&request)?;
            let usage = upgrade_weak_ref_unless_node_is_stopping(&self.0)?
                .collect_tenant_limit_usage(Some(&tenant))?
                .into_iter();
            let usage: Vec<WireUsage> = usage
                .map(|(_, entry)| (entry.key, entry.scope, entry.used, entry.limit))
                .collect();
            encode_json_message(&usage)
        })
    }
}
