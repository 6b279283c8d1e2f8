//! What nodes share about outages, among the ruler's records. Values are JSON, and times are in ms.
//!
//! | key | value |
//! |---|---|
//! | `periods` | the time since which this is recorded, and the periods in which the cluster stored samples |
//! | `scraping-outages` | the start and the end of each recent period in which no node scraped |
//! | `senders/TENANT` | a recent time at which the tenant received remote write |
//! | `other-senders/TENANT` | the same for the other protocols |
//! | `unauthorized/TENANT` | when a sender was last rejected for lack of a role, and a sentence about it |
//! | `unauthorized/` | the same for the alerts of all tenants |
//! | `backlog/TENANT` | a [`Backlog`] |

use model::seam::KeyValueStore;
use model::{Failure, TenantId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) const PERIODS_KEY: &str = "periods";
pub(crate) const SCRAPING_OUTAGES_KEY: &str = "scraping-outages";
pub(crate) const BACKLOG_PREFIX: &str = "backlog/";

pub(crate) type PeriodsRecord = (i64, Vec<(i64, i64)>);

/// The last backlog of a tenant.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Backlog {
    /// The start of the outage that caused it.
    pub(crate) since: i64,
    /// The last time at which a sender gained on the clock.
    pub(crate) gained_at: i64,
    /// The time at which rules stop waiting for it.
    pub(crate) deadline: i64,
    /// The job and instance of a series of that sender.
    pub(crate) target: String,
}

/// Whether a sender is known to deliver what it could not during an outage.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum SenderKind {
    /// The protocol requires retries.
    RemoteWrite,
    /// The sender may drop its samples, as OpenTelemetry's SDKs do.
    Other,
}

pub(crate) fn senders_key(tenant: &TenantId, kind: SenderKind) -> String {
    match kind {
        SenderKind::RemoteWrite => format!("senders/{tenant}"),
        SenderKind::Other => format!("other-senders/{tenant}"),
    }
}

pub(crate) fn backlog_key(tenant: &TenantId) -> String {
    format!("{BACKLOG_PREFIX}{tenant}")
}

pub(crate) fn decode<T: DeserializeOwned>(key: &str, value: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(value)
        .map_err(|error| Failure::internal(format!("the record {key} is corrupt: {error}")))
}

/// Returns the record `key`. One that cannot be read is logged, and replaced by `if_unreadable`.
pub(crate) fn read<T: DeserializeOwned>(
    records: &dyn KeyValueStore,
    key: &str,
    if_unreadable: Option<T>,
) -> Option<T> {
    let value = records
        .get(key)
        .and_then(|it| it.map(|it| decode(key, &it)).transpose());
    value.unwrap_or_else(|error| {
        tracing::error!(key, %error, "failed to read a record about outages");
        if_unreadable
    })
}

/// Replaces the record `key`, and returns whether that succeeded. It fails without a quorum, or if
/// another node was faster.
pub(crate) async fn write(
    records: &dyn KeyValueStore,
    key: &str,
    value: &(impl Serialize + Sync),
) -> bool {
    let write = async {
        let value =
            serde_json::to_vec(value).map_err(|error| Failure::internal(error.to_string()))?;
        (records.compare_and_set(key.to_owned(), records.get(key)?, Some(value))).await
    };
    write.await.unwrap_or_else(|error| {
        tracing::info!(key, %error, "a record about outages is not written yet");
        false
    })
}
