//! The senders that this node rejects until a setting changes, and the notice that names them.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use model::TenantId;

use super::Rejections;
use crate::state::ApiState;
use crate::write_protocol::Protocol;

/// The reasons under which their requests are listed and counted.
pub(crate) const NO_ROLE: &str = "no_role";
pub(crate) const SECOND_TENANT: &str = "second_tenant";
/// For how long a sender counts as rejected, in ms. SDKs and Prometheus's notifier send every minute.
pub const UNAUTHORIZED_FOR_MS: i64 = 150_000;
/// The number of senders that have a notice each.
const MAX_NOTICES: usize = 3;
const NOTICE_INTERVAL: Duration = Duration::from_secs(1);

/// A sender whose samples or alerts were rejected lately, for its roles or its tenant.
#[derive(Clone, Debug)]
pub struct UnauthorizedSender {
    /// The tenant that it writes to.
    pub tenant: TenantId,
    /// Its address and user agent.
    pub name: String,
    /// Whether it sends alerts instead of samples.
    pub sends_alerts: bool,
    /// The time of its last request, in ms.
    pub last_ms: i64,
    /// The error that it got, which names the flag to set.
    pub error: String,
}

impl Rejections {
    /// Returns the senders that were rejected in the last [`UNAUTHORIZED_FOR_MS`], those rejected first
    /// at the beginning.
    pub fn unauthorized_senders(&self, now_ms: i64) -> Vec<UnauthorizedSender> {
        let entries = self.entries.lock();
        let rejected = (entries.values()).filter(|it| {
            [NO_ROLE, SECOND_TENANT].contains(&&*it.cause.reason)
                && now_ms - it.last_ms < UNAUTHORIZED_FOR_MS
        });
        let senders = rejected.filter_map(|entry| {
            let cause = &entry.cause;
            let sender = UnauthorizedSender {
                tenant: TenantId::new(&cause.tenant).ok()?,
                name: match cause.user_agent.as_str() {
                    "" => cause.address.clone(),
                    agent => format!("{} ({agent})", cause.address),
                },
                sends_alerts: cause.protocol == Protocol::Alerts.name(),
                last_ms: entry.last_ms,
                error: entry.example.clone(),
            };
            let rank = (entry.first_ms, sender.name.clone(), &cause.protocol);
            Some(((rank, &cause.tenant), sender))
        });
        BTreeMap::from_iter(senders).into_values().collect()
    }
}

/// Keeps the notices about rejected senders current, until the HTTP interface is dropped.
pub(crate) async fn run_notice_loop(state: Weak<ApiState>) {
    while let Some(state) = state.upgrade() {
        let now = state.clock.now_ms();
        let senders = state.rejections.unauthorized_senders(now);
        let mut notices = Vec::from_iter(
            senders
                .iter()
                .take(MAX_NOTICES)
                .map(|it| format!("Writes from {} are rejected: {}.", it.name, it.error)),
        );
        if senders.len() > MAX_NOTICES {
            notices.push("Writes from more senders are rejected. See the Rejections page.".into());
        }
        (state.notifications).replace_banners_of_topic("rejected senders", notices, now);
        drop(state);
        tokio::time::sleep(NOTICE_INTERVAL).await;
    }
}
