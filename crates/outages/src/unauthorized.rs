//! Shares which senders the nodes reject for lack of a role, so that one node can page for them.
//!
//! Only a tenant that had senders before counts. Its senders may have been locked out by a change,
//! while for any other tenant a stranger could page. Times are in ms.

use std::collections::BTreeMap;

use api::UNAUTHORIZED_FOR_MS;
use model::{Failure, TenantId};
use ruler::built_in::Problem;

use crate::Tracker;
use crate::records;

const UNAUTHORIZED_PREFIX: &str = "unauthorized/";
/// How old the record of a rejection that continues gets.
const RECORD_INTERVAL: i64 = 5_000;

/// The time of a tenant's last rejection, and a sentence about it.
type Rejection = (i64, String);

fn alert_senders_key(tenant: &TenantId) -> String {
    format!("alert-senders/{tenant}")
}

impl Tracker {
    /// Records that `tenant` has a sender of alerts.
    pub(crate) async fn record_alert_sender(&self, tenant: &TenantId) {
        let (records, key) = (&*self.records, alert_senders_key(tenant));
        if records::read::<i64>(records, &key, None).is_none() {
            records::write(records, &key, &self.clock.now_ms()).await;
        }
    }

    fn had_senders(&self, tenant: &TenantId) -> bool {
        self.read_tenant_facts(tenant).had_senders_at.is_some()
            || records::read(&*self.records, &alert_senders_key(tenant), Some(0_i64)).is_some()
    }

    /// Records the sender of each tenant that this node has rejected last.
    pub(crate) async fn record_unauthorized_senders(&self) {
        let mut senders = self.rejections.unauthorized_senders(self.clock.now_ms());
        senders.sort_by_key(|it| it.last_ms);
        let latest = BTreeMap::from_iter(senders.iter().map(|it| (&it.tenant, it)));
        for (tenant, sender) in latest {
            let (records, key) = (&*self.records, format!("{UNAUTHORIZED_PREFIX}{tenant}"));
            let is_recorded = records::read(records, &key, None)
                .is_some_and(|(at, _): Rejection| sender.last_ms < at + RECORD_INTERVAL);
            if is_recorded || !self.had_senders(tenant) {
                continue;
            }
            let of_tenant = match tenant.as_str() {
                TenantId::ANONYMOUS => String::new(),
                name => format!(" of tenant {name}"),
            };
            let sentence = format!("{}{of_tenant} gets \"{}\"", sender.name, sender.error);
            records::write(records, &key, &(sender.last_ms, sentence)).await;
        }
    }

    /// Returns the problem if any node has rejected a sender lately. One rejection alone is over
    /// before the alert is due.
    pub(crate) fn find_unauthorized_senders(&self, now: i64) -> Result<Option<Problem>, Failure> {
        let (mut sentences, mut is_ongoing) = (Vec::new(), false);
        for (key, value) in self.records.list_prefix(UNAUTHORIZED_PREFIX)? {
            let (at, sentence): Rejection = records::decode(&key, &value)?;
            if now - at < UNAUTHORIZED_FOR_MS {
                is_ongoing |= now - at < 3 * RECORD_INTERVAL;
                sentences.push(sentence);
            }
        }
        Ok((!sentences.is_empty()).then(|| Problem::senders_rejected(&sentences, is_ongoing)))
    }
}
