//! Connects the retention settings of the flags and the configuration file to the cluster and to
//! ingest: the value that this node requests, and the value in effect.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use config::LoadedConfig;
use config::flags::{Bytes, Millis, ServeFlags};
use ingest::Ingest;
use model::seam::Clock;
use model::watermark::Watermark;
use model::{MatchOp, Matcher, TenantId, size, time};
use replication::{Replication, SelectorTable, SeriesSelector};

use crate::role::rules::coordination::PREFIX;

/// How often the oldest accepted sample timestamp is passed to ingest, and the retention banners of
/// the web UI are updated.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the retention cutoff and the time that the cluster agrees on are polled at startup,
/// until that time is known.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a starting node waits to learn the current time that the cluster agrees on, before it
/// serves requests anyway.
pub(super) const HORIZON_TIMEOUT: Duration = Duration::from_secs(10);
/// How far the cluster time that ingest uses may lag, in ms.
const MAX_LAG_MS: i64 = 60_000;

/// Returns the cluster settings for retention that the configuration file and the flags request.
/// The file overrides the flags as a whole; if neither sets retention, the result is empty. As in
/// Prometheus, a size limit alone disables time-based retention.
pub(in crate::role) fn requested_retention_settings(
    flags: &ServeFlags,
    loaded: &LoadedConfig,
) -> BTreeMap<String, String> {
    let (time_ms, limit) = match loaded.storage.retention {
        Some(file) if file.percentage > 0.0 => {
            (Some(file.time_ms), Some(format!("{}%", file.percentage)))
        }
        Some(file) => (
            Some(file.time_ms),
            Some(format_size_setting(file.size_bytes)),
        ),
        None => {
            let limit = flags.retention_size.map(|bytes| bytes.0);
            let unlimited_time = limit.filter(|bytes| *bytes > 0).map(|_| 0);
            (
                flags.retention.map(|time| time.0).or(unlimited_time),
                limit.map(format_size_setting),
            )
        }
    };
    let time = time_ms.map(|ms| ("retention".to_owned(), time::format_duration(ms)));
    time.into_iter()
        .chain(limit.map(|limit| ("retention-size".to_owned(), limit)))
        .collect()
}

/// Returns `flags` with the retention of the configuration file in place of their own. Prometheus
/// reports its flags like this, and tools such as pint read the retention from there.
pub(super) fn flags_with_file_retention(flags: &ServeFlags, loaded: &LoadedConfig) -> ServeFlags {
    let mut flags = flags.clone();
    if let Some(file) = loaded.storage.retention {
        flags.retention = Some(Millis(file.time_ms));
        flags.retention_size = Some(Bytes(file.size_bytes));
    }
    flags
}

/// Returns the retention rules of the configuration file.
fn configured_retention_rules(loaded: &LoadedConfig, default_tenant: &TenantId) -> SelectorTable {
    let row = |mut rule: config::RetentionRule| {
        let watermarks = rule
            .waits_for
            .iter()
            .filter_map(|key| Watermark::matcher_for_watermark_key(&format!("{PREFIX}{key}")));
        rule.matchers.extend(watermarks);
        (
            SeriesSelector {
                tenant: rule.tenant,
                matchers: rule.matchers,
            },
            rule.time_ms,
        )
    };
    SelectorTable(
        loaded
            .isobar
            .retention_rules(default_tenant)
            .into_iter()
            .map(row)
            .collect(),
    )
}

/// Returns the configured retention rules, plus the minimum retention that SLOs need. Any tenant
/// can have stored ones.
pub(in crate::role) fn retention_rules_with_slo_minimum(
    loaded: &LoadedConfig,
    default_tenant: &TenantId,
    has_stored_slos: bool,
) -> SelectorTable {
    let SelectorTable(mut rows) = configured_retention_rules(loaded, default_tenant);
    if (loaded.has_slos() || has_stored_slos)
        && let Ok(slo_matcher) = Matcher::new(ruler::SLO_ID_LABEL, MatchOp::NotEqual, "")
    {
        let series = SeriesSelector {
            tenant: (!has_stored_slos).then_some(default_tenant.clone()),
            matchers: vec![slo_matcher],
        };
        rows.push(replication::new_minimum_retention_rule(
            series,
            ruler::SLO_RETENTION,
        ));
    }
    SelectorTable(rows)
}

/// Logs the retention policy at startup. It uses the `requested` retention, which the cluster may
/// not have applied yet, and otherwise the cluster's current retention.
pub(super) fn log_retention_policy(
    requested: &BTreeMap<String, String>,
    replication: &Replication,
) {
    let retention = requested
        .get("retention")
        .cloned()
        .unwrap_or_else(|| replication.format_effective_retention());
    tracing::info!(
        retention,
        size = requested.get("retention-size"),
        "retention policy"
    );
}

/// Formats a size as the value of a cluster setting.
fn format_size_setting(bytes: u64) -> String {
    if bytes == 0 {
        "0".to_owned()
    } else {
        size::format_byte_size(bytes)
    }
}

/// Keeps the time limits of ingest up to date, so that it rejects samples that are too old or too
/// far in the future by the cluster's time, not by this node's clock alone. Signals `horizon_known`
/// once the limits apply.
pub(super) async fn update_ingest_limits(
    replication: Arc<Replication>,
    ingest: Arc<Ingest>,
    clock: Arc<dyn Clock>,
    horizon_known: tokio::sync::oneshot::Sender<()>,
) {
    let mut horizon_known = Some(horizon_known);
    let mut cluster_time = i64::MIN;
    let mut observed_at = clock.monotonic_time();
    let mut applied = ingest::Limits::default();
    loop {
        let horizon = replication.oldest_retained_time_and_check_time();
        if horizon.now != cluster_time {
            (cluster_time, observed_at) = (horizon.now, clock.monotonic_time());
        }

        let elapsed_ms = i64::try_from(
            clock
                .monotonic_time()
                .saturating_sub(observed_at)
                .as_millis(),
        )
        .unwrap_or(i64::MAX);
        // `i64::MIN` means that the cluster's time is not known yet.
        let now = if cluster_time == i64::MIN {
            cluster_time
        } else {
            cluster_time.saturating_add(elapsed_ms)
        };
        let is_lagging = now.abs_diff(applied.min_now) >= MAX_LAG_MS.unsigned_abs();
        if horizon.floor != applied.retention_floor || is_lagging {
            applied = ingest::Limits {
                retention_floor: horizon.floor,
                min_now: now,
                ..ingest::Limits::default()
            };
            ingest.set_limits(applied);
        }

        if cluster_time != i64::MIN
            && let Some(horizon_known) = horizon_known.take()
        {
            // The channel's receiver is gone if the node is stopping, so a send error is ignored.
            let _ = horizon_known.send(());
        }
        tokio::time::sleep(if horizon_known.is_some() {
            STARTUP_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        })
        .await;
    }
}

/// Periodically shows pending, expected and recent deletions by retention as banners in the web UI.
pub(super) async fn show_retention_warnings(
    replication: &Replication,
    banners: &api::Notifications,
    clock: &dyn Clock,
) -> ! {
    loop {
        banners.replace_banners_of_topic(
            "retention",
            replication.retention_warnings(),
            clock.now_ms(),
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn disk_space_reservation_callback_for_imports(
    replication: Arc<Replication>,
) -> api::ImportSpaceCheck {
    Arc::new(move |bytes| {
        let replication = Arc::clone(&replication);
        Box::pin(async move { replication.try_reserve_import_disk_space(bytes).await })
    })
}

/// Warns of retention rules that name an unknown tenant. If the name is mistyped, the series that
/// the rule was meant to keep expire with the default retention.
pub(super) fn warn_of_unknown_tenants(
    rules: &SelectorTable,
    replication: &Replication,
    default_tenant: &TenantId,
    has_tenancy: bool,
) {
    let tenants = rules
        .0
        .iter()
        .filter_map(|(selector, _)| selector.tenant.as_ref());
    for tenant in
        tenants.filter(|tenant| *tenant != default_tenant && !replication.stores_tenant(tenant))
    {
        let reason = if has_tenancy {
            "this node has no series of it"
        } else {
            "multi-tenancy is off"
        };
        tracing::warn!(%tenant, "a rule in isobar.retention names an unknown tenant: {reason}");
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::Parser as _;

    use super::*;

    fn assert_requested_retention(flags: &[&str], file: &str, want: &[(&str, &str)]) {
        let flags = ServeFlags::try_parse_from(["isobar"].iter().chain(flags)).unwrap();
        let loaded =
            config::load_config_from_str(file, "p.yml", Path::new("/"), &|_| None).unwrap();
        let want = want
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect();
        assert_eq!(
            requested_retention_settings(&flags, &loaded),
            want,
            "{flags:?} {file}"
        );
    }

    #[test]
    fn unset_retention_changes_no_cluster_setting_and_omitted_limits_are_unlimited() {
        let file = |retention: &str| format!("storage: {{tsdb: {{retention: {retention}}}}}");
        let time = "--storage.tsdb.retention.time=30d";
        let size = "--storage.tsdb.retention.size=10GB";
        assert_requested_retention(&[], "", &[]);
        assert_requested_retention(&[], "storage: {tsdb: {out_of_order_time_window: 30m}}", &[]);
        assert_requested_retention(&[time], "", &[("retention", "30d")]);
        assert_requested_retention(
            &[size],
            "",
            &[("retention", "0s"), ("retention-size", "10GiB")],
        );
        assert_requested_retention(
            &[time, size],
            "",
            &[("retention", "30d"), ("retention-size", "10GiB")],
        );
        assert_requested_retention(
            &[time, size],
            &file("{time: 1y}"),
            &[("retention", "1y"), ("retention-size", "0")],
        );
        assert_requested_retention(
            &[time],
            &file("{size: 1GB}"),
            &[("retention", "0s"), ("retention-size", "1GiB")],
        );
        assert_requested_retention(
            &[time],
            &file("{time: 0}"),
            &[("retention", "0s"), ("retention-size", "0")],
        );
        assert_requested_retention(
            &[],
            &file("{}"),
            &[("retention", "0s"), ("retention-size", "0")],
        );
        assert_requested_retention(
            &[],
            &file("{percentage: 80, size: 1GB}"),
            &[("retention", "0s"), ("retention-size", "80%")],
        );
    }
}
