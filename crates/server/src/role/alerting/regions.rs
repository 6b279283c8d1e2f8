//! Polls the other regions for the notifications and silences of global alerts, while this node holds the alerting lease.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use alert::{Alerting, PeerResponse};
use anyhow::{Context as _, Result, ensure};
use http::{Method, StatusCode};
use prometheus_client::metrics::gauge::Gauge;
use query::{Federation, Region};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a notification waits for each region ahead of this one, ms: enough for a delivery and a slow poll.
pub(super) const STANDBY_DELAY: i64 = 15_000;
const MAX_STANDBY_DELAY: i64 = 45_000;

#[derive(Default)]
struct PeerRegion {
    last: PeerResponse,
    is_failing: bool,
}

impl PeerRegion {
    async fn sync(&mut self, alerting: &Alerting, region: &Region) -> Result<()> {
        let path = format!("/api/v1/region/alerting?version={}", golang::query_escape(&self.last.version));
        let request = region.link.alerting(None, Method::GET, &path, Vec::new());
        let response = tokio::time::timeout(POLL_TIMEOUT, request).await.context("no response")??;
        // An earlier version has no global rules.
        let mut latest = PeerResponse::default();
        if response.status() != StatusCode::NOT_FOUND {
            ensure!(response.status().is_success(), "HTTP status {}", response.status());
            latest = serde_json::from_slice(response.body())?;
        }
        if latest.version != self.last.version {
            self.last = latest;
        }
        // Even if it is unchanged: an entry is skipped while this region's evaluation is behind.
        if let Some(state) = &self.last.state {
            alerting.merge(region.name.clone(), Arc::clone(state)).await?;
        }
        Ok(())
    }

    async fn polled(mut self, alerting: &Alerting, region: Region) -> (String, Self) {
        let outcome = self.sync(alerting, &region).await;
        match (std::mem::replace(&mut self.is_failing, outcome.is_err()), outcome) {
            (false, Err(error)) => {
                tracing::warn!(region = region.name, %error, "failed to read the alerting state of a region; global alerts may be notified twice")
            }
            (true, Ok(())) => {
                tracing::info!(region = region.name, "the alerting state of a region can be read again")
            }
            _ => {}
        }
        (region.name, self)
    }
}

/// Never ends. Regions rank by name, which all agree on however they order their lists.
pub(super) async fn follow(alerting: Alerting, federation: Arc<Federation>, standby: Gauge) {
    let (mut peers, mut logged) = (BTreeMap::<String, PeerRegion>::new(), None);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let has_rules = alerting.with_global(|global| !global.names.is_empty());
        if !has_rules || !alerting.is_here() {
            // A new lease holder first learns what other regions have sent.
            alerting.with_global(|global| global.standby_delay = if has_rules { STANDBY_DELAY } else { 0 });
            standby.set(0);
            continue;
        }
        let own = federation.listed_self().map(|region| region.name);
        let mut polls = Vec::new();
        for region in federation.regions() {
            if region.is_isobar && !region.is_federation && Some(&region.name) != own.as_ref() {
                polls.push(peers.remove(&region.name).unwrap_or_default().polled(&alerting, region));
            }
        }
        peers = futures::future::join_all(polls).await.into_iter().collect();
        let active = peers.iter().filter(|(_, peer)| !peer.is_failing && peer.last.state.is_some());
        let ahead: Vec<String> = active
            .map(|(name, _)| name.clone())
            .filter(|name| own.as_ref().is_none_or(|own| name < own))
            .collect();
        alerting.with_global(|global| {
            global.standby_delay = (STANDBY_DELAY * ahead.len() as i64).min(MAX_STANDBY_DELAY)
        });
        standby.set(i64::from(!ahead.is_empty()));
        if logged.as_ref() != Some(&ahead) {
            match ahead.first() {
                Some(region) => tracing::info!(
                    region,
                    "another region sends the notifications of global alerts; this one is on standby"
                ),
                None => tracing::info!("this region sends the notifications of global alerts"),
            }
            logged = Some(ahead);
        }
    }
}
