//! Checks all the time that the bucket responds, so that wrong credentials show long before the first
//! day is due, and so that the end of an outage is noticed.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use model::Failure;
use tokio::time::Instant;

use crate::catalog::Catalog;
use crate::client::BucketClient;
use crate::metrics::Operation;
use crate::{Activity, CHECK_INTERVAL, ColdStorage, marker};

const INTERVAL: Duration = Duration::from_secs(30);
/// The interval while requests fail. Probes overlap, so that a long backoff delays no recovery.
const FAILING_INTERVAL: Duration = Duration::from_secs(2);
const MAX_DURATION: Duration = Duration::from_secs(60);

pub(crate) async fn probe_bucket_periodically(cold: &ColdStorage) -> ! {
    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut probes = FuturesUnordered::new();
    let (mut last, mut error) = (None::<(Arc<BucketClient>, Instant)>, None::<String>);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            Some(probed) = probes.next() => {
                if let Ok(probed) = probed {
                    error = Result::err(probed).map(|failure: Failure| failure.message);
                }
                if error.is_none() {
                    probes.clear();
                }
            }
        }
        let client = cold.client();
        if (last.take_if(|(last, _)| !client.as_ref().is_some_and(|it| Arc::ptr_eq(last, it))))
            .is_some()
        {
            probes.clear();
            error = None;
        }
        let outage = client.as_ref().and_then(|client| client.update_outage());
        cold.set_problem(Activity::Bucket, outage.or_else(|| error.clone()));

        // A node learns the cluster's id when it has joined.
        let Some((client, catalog)) = client.zip(Catalog::open(&cold.replication).ok()) else {
            continue;
        };
        let is_failing = error.is_some() || client.is_failing();
        let interval = if is_failing {
            FAILING_INTERVAL
        } else {
            INTERVAL
        };
        if last.as_ref().is_none_or(|(_, at)| at.elapsed() >= interval) {
            last = Some((Arc::clone(&client), Instant::now()));
            let probe = Box::pin(probe_bucket(cold, catalog, client));
            probes.push(tokio::time::timeout(MAX_DURATION, probe));
        }
    }
}

/// Reads the marker. A cluster without objects creates it, which checks the permission to write.
async fn probe_bucket(
    cold: &ColdStorage,
    catalog: Catalog,
    client: Arc<BucketClient>,
) -> Result<(), Failure> {
    let key = marker::marker_key(catalog.owner);
    let is_missing = client.get(Operation::Probe, &key).await?.is_none();
    let may_create = (cold.active_settings()).is_some_and(|(settings, _)| settings.is_enabled)
        && cold.replication.is_caught_up()
        && cold.replication.restored_cold_objects()?.is_none();
    if is_missing && may_create {
        marker::read_or_create_marker(&catalog, &client).await?;
    }
    Ok(())
}
