//! Shares which senders the nodes reject for lack of a role, so that one node can page for them.
//!
//! Samples count only if their tenant had senders before, which a change may have locked out. Alerts
//! always count: each is a lost page, and their sender may have been silent for months. Times are in ms.

use std::collections::BTreeMap;

use api::UNAUTHORIZED_FOR_MS;
use model::{Failure, TenantId};
use ruler::built_in::Problem;

use crate::Tracker;
use crate::records;

const UNAUTHORIZED_PREFIX: &str = "unauthorized/";
/// Any client can name new tenants, so all senders of alerts share one record.
const ALERTS_KEY: &str = UNAUTHORIZED_PREFIX;
/// How old the record of a rejection that continues gets.
const RECORD_INTERVAL: i64 = 5_000;

/// The time of a tenant's last rejection, and a sentence about it.
type Rejection = (i64, String);

impl Tracker {
    /// Records the sender of each tenant that this node has rejected last.
    pub(crate) async fn record_unauthorized_senders(&self) {
        let mut senders = self.rejections.unauthorized_senders(self.clock.now_ms());
        senders.sort_by_key(|it| it.last_ms);
        let latest = BTreeMap::from_iter(senders.iter().filter_map(|sender| {
            if sender.sends_alerts {
                return Some((ALERTS_KEY.to_owned(), sender));
            }
            self.read_tenant_facts(&sender.tenant).had_senders_at?;
            Some((format!("{UNAUTHORIZED_PREFIX}{}", sender.tenant), sender))
        }));
        for (key, sender) in latest {
            let records = &*self.records;
            let is_recorded = records::read(records, &key, None)
                .is_some_and(|(at, _): Rejection| sender.last_ms < at + RECORD_INTERVAL);
            if is_recorded {
                continue;
            }
            let of_tenant = match sender.tenant.as_str() {
                TenantId::ANONYMOUS => String::new(),
                name => format!(" of tenant {name}"),
            };
            let sentence = format!("{}{of_tenant} gets \"{}\"", sender.name, sender.error);
            records::write(records, &key, &(sender.last_ms, sentence)).await;
        }
    }

    /// Returns the problem if any node has rejected a sender lately. Senders of samples retry, so
    /// one rejection of those is over before the alert is due. A script posts its alert only once.
    pub(crate) fn find_unauthorized_senders(&self, now: i64) -> Result<Option<Problem>, Failure> {
        let (mut sentences, mut is_ongoing) = (Vec::new(), false);
        for (key, value) in self.records.list_prefix(UNAUTHORIZED_PREFIX)? {
            let (at, sentence): Rejection = records::decode(&key, &value)?;
            if now - at < UNAUTHORIZED_FOR_MS {
                is_ongoing |= key == ALERTS_KEY || now - at < 3 * RECORD_INTERVAL;
                sentences.push(sentence);
            }
        }
        Ok((!sentences.is_empty()).then(|| Problem::senders_rejected(&sentences, is_ongoing)))
    }
}
