//! Connects retention between flags, file, cluster and ingest: the value that this node requests and the value in force.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use config::LoadedConfig;
use config::flags::ServeFlags;
use ingest::Ingest;
use model::seam::Clock;
use model::watermark::Watermark;
use model::{MatchOp, Matcher, TenantId, size, time};
use replication::{Replication, SelectorTable, SeriesSelector};

use crate::role::rules::coordination::PREFIX;

/// How often ingest is told what is too old.
const LOOK: Duration = Duration::from_secs(1);
/// The same until the cluster knows it.
const FIRST_LOOK: Duration = Duration::from_millis(20);
/// How long a node waits for that before it serves.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
/// By how much the time that ingest knows may lag, ms.
const LAG_MS: i64 = 60_000;

/// The cluster settings that file and flags ask for. What is in the file goes before flags, all together; where neither says
/// anything nothing is asked for. As upstream has it, a size alone means that time deletes nothing.
pub(super) fn asked(flags: &ServeFlags, loaded: &LoadedConfig) -> BTreeMap<String, String> {
    let (time_ms, limit) = match loaded.storage.retention {
        Some(file) if file.percentage > 0.0 => (Some(file.time_ms), Some(format!("{}%", file.percentage))),
        Some(file) => (Some(file.time_ms), Some(size_text(file.size_bytes))),
        None => {
            let limit = flags.retention_size.map(|bytes| bytes.0);
            let alone = limit.filter(|bytes| *bytes > 0).map(|_| 0);
            (flags.retention.map(|time| time.0).or(alone), limit.map(size_text))
        }
    };
    let time = time_ms.map(|ms| ("retention".to_owned(), time::format_duration(ms)));
    time.into_iter().chain(limit.map(|limit| ("retention-size".to_owned(), limit))).collect()
}

/// The retention rules of the file.
fn configured_rules(loaded: &LoadedConfig, default_tenant: &TenantId) -> SelectorTable {
    let row = |mut rule: config::RetentionRule| {
        let watermarks =
            rule.waits_for.iter().filter_map(|key| Watermark::matcher(&format!("{PREFIX}{key}")));
        rule.matchers.extend(watermarks);
        (SeriesSelector { tenant: rule.tenant, matchers: rule.matchers }, rule.time_ms)
    };
    SelectorTable(loaded.isobar.retention_rules(default_tenant).into_iter().map(row).collect())
}

/// The same, and the minimum that its SLOs need.
pub(super) fn rules(loaded: &LoadedConfig, default_tenant: &TenantId) -> SelectorTable {
    let SelectorTable(mut rows) = configured_rules(loaded, default_tenant);
    if loaded.has_slos()
        && let Ok(of_slo) = Matcher::new(ruler::SLO_ID_LABEL, MatchOp::NotEqual, "")
    {
        let series = SeriesSelector { tenant: Some(default_tenant.clone()), matchers: vec![of_slo] };
        rows.push(replication::minimum_retention(series, ruler::SLO_RETENTION));
    }
    SelectorTable(rows)
}

/// Logs the retention at startup: the `requested` one, which the cluster may not have applied yet, or else the cluster's.
pub(super) fn log(requested: &BTreeMap<String, String>, replication: &Replication) {
    let retention = requested.get("retention").cloned().unwrap_or_else(|| replication.retention_words());
    tracing::info!(retention, size = requested.get("retention-size"), "retention policy");
}

/// The cluster's word for a size.
fn size_text(bytes: u64) -> String {
    if bytes == 0 { "0".to_owned() } else { size::format(bytes) }
}

/// Has ingest refuse what is too old or too far ahead by what the cluster knows, not by this node's clock alone, and says when that
/// begins.
pub(super) async fn follow(
    replication: Arc<Replication>,
    ingest: Arc<Ingest>,
    clock: Arc<dyn Clock>,
    begins: tokio::sync::oneshot::Sender<()>,
) {
    let mut begins = Some(begins);
    let (mut known, mut seen, mut told) = (i64::MIN, clock.monotonic(), ingest::Limits::default());
    loop {
        let horizon = replication.horizon();
        if horizon.now != known {
            (known, seen) = (horizon.now, clock.monotonic());
        }
        let since = i64::try_from(clock.monotonic().saturating_sub(seen).as_millis()).unwrap_or(i64::MAX);
        // Nothing is known before the cluster is.
        let now = if known == i64::MIN { known } else { known.saturating_add(since) };
        let lags = now.abs_diff(told.known_now) >= LAG_MS.unsigned_abs();
        if horizon.floor != told.floor || lags {
            told = ingest::Limits { floor: horizon.floor, known_now: now, ..ingest::Limits::default() };
            ingest.set_limits(told);
        }
        if known != i64::MIN
            && let Some(begins) = begins.take()
        {
            // A node that stops does not wait for it.
            let _ = begins.send(());
        }
        tokio::time::sleep(if begins.is_some() { FIRST_LOOK } else { LOOK }).await;
    }
}

/// Shows pending, expected and recent deletions as banners.
pub(super) async fn show_warnings(
    replication: &Replication,
    banners: &api::Notifications,
    clock: &dyn Clock,
) -> Infallible {
    loop {
        banners.replace("retention", replication.retention_warnings(), clock.now_ms());
        tokio::time::sleep(LOOK).await;
    }
}

pub(super) fn import_space_check(replication: Arc<Replication>) -> api::ImportSpaceCheck {
    Arc::new(move |bytes| {
        let replication = Arc::clone(&replication);
        Box::pin(async move { replication.check_import_space(bytes).await })
    })
}

/// Logs the rules whose tenant may be mistyped: the series that they were meant to keep would expire with the default.
pub(super) fn warn_of_unknown_tenants(
    rules: &SelectorTable,
    replication: &Replication,
    default_tenant: &TenantId,
    has_tenancy: bool,
) {
    let tenants = rules.0.iter().filter_map(|(selector, _)| selector.tenant.as_ref());
    for tenant in tenants.filter(|tenant| *tenant != default_tenant && !replication.stores_tenant(tenant)) {
        let reason = if has_tenancy { "this node has no series of it" } else { "multi-tenancy is off" };
        tracing::warn!(%tenant, "a rule in isobar.retention names an unknown tenant: {reason}");
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::Parser as _;

    use super::*;

    fn check(flags: &[&str], file: &str, want: &[(&str, &str)]) {
        let flags = ServeFlags::try_parse_from(["isobar"].iter().chain(flags)).unwrap();
        let loaded = config::load_str(file, "p.yml", Path::new("/"), &|_| None).unwrap();
        let want = want.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        assert_eq!(asked(&flags, &loaded), want, "{flags:?} {file}");
    }

    #[test]
    fn nothing_is_asked_for_where_nothing_is_said_and_what_is_missing_is_for_ever() {
        let file = |retention: &str| format!("storage: {{tsdb: {{retention: {retention}}}}}");
        let (time, size) = ("--storage.tsdb.retention.time=30d", "--storage.tsdb.retention.size=10GB");
        check(&[], "", &[]);
        check(&[], "storage: {tsdb: {out_of_order_time_window: 30m}}", &[]);
        check(&[time], "", &[("retention", "30d")]);
        check(&[size], "", &[("retention", "0s"), ("retention-size", "10GiB")]);
        check(&[time, size], "", &[("retention", "30d"), ("retention-size", "10GiB")]);
        check(&[time, size], &file("{time: 1y}"), &[("retention", "1y"), ("retention-size", "0")]);
        check(&[time], &file("{size: 1GB}"), &[("retention", "0s"), ("retention-size", "1GiB")]);
        check(&[time], &file("{time: 0}"), &[("retention", "0s"), ("retention-size", "0")]);
        check(&[], &file("{}"), &[("retention", "0s"), ("retention-size", "0")]);
        check(&[], &file("{percentage: 80, size: 1GB}"), &[("retention", "0s"), ("retention-size", "80%")]);
    }
}
