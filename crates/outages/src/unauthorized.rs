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
            let had_senders = self
                .read_tenant_facts(&sender.tenant)
                .had_senders_at
                .is_some();
            // Any client can name new tenants, so those share one record.
            let name = if had_senders {
                sender.tenant.as_str()
            } else {
                ""
            };
            (had_senders || sender.sends_alerts).then_some((name, sender))
        }));
        for (name, sender) in latest {
            let (records, key) = (&*self.records, format!("{UNAUTHORIZED_PREFIX}{name}"));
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
