//! One-sentence notes for operators about the cluster and this node, shown with the status.

use std::time::Duration;

use model::time::format_rfc3339;

use crate::context::Context;
use crate::membership::Membership;
use crate::shard::placement_report;

/// How long before a certificate expires the warnings begin, in seconds.
const EXPIRY_WARNING_S: i64 = 30 * 86_400;
/// How many consecutive connectivity checks must find some broken link between nodes, not
/// necessarily the same one, before the currently broken links are reported. This keeps a node that
/// starts or stops from being reported as a broken link.
const BROKEN_LINK_CHECKS: u32 = 5;
/// How long a call from another cluster of the same name is reported.
const SECOND_CLUSTER_LIFETIME: Duration = Duration::from_secs(60);
/// How often the warning about an expiring peer certificate is logged.
const EXPIRY_LOG_INTERVAL: Duration = Duration::from_secs(86_400);

/// Describes the expiry of a certificate as seen at `now_s`. Both times are in seconds since the
/// Unix epoch.
fn describe_certificate_expiry(until_s: i64, now_s: i64) -> String {
    let day: String = format_rfc3339(until_s.saturating_mul(1000))
        .chars()
        .take(10)
        .collect();
    match until_s - now_s {
        left if left < 0 => format!("expired on {day}: other nodes reject it"),
        left @ 172_800.. => format!("expires on {day}, in {} days", left / 86_400),
        left @ 7_200.. => format!("expires on {day}, in {} hours", left / 3_600),
        left => format!("expires on {day}, in {} minutes", left / 60),
    }
}

/// Returns the one-sentence messages for operators that are shown with the cluster status. The list
/// may be empty.
pub(crate) fn collect_cluster_status_messages(membership: &Membership) -> Vec<String> {
    let context = &membership.context;
    let mut notes: Vec<String> = context
        .membership_failure
        .lock()
        .clone()
        .into_iter()
        .collect();
    if let Some(reason) = &*membership.rebuild_reason.lock() {
        notes.push(format!(
            "{reason}; its replicas are being rebuilt from other nodes"
        ));
    }
    notes.extend(membership.local.corrupt.corruption_status_messages());
    notes.extend(
        context
            .peers
            .transition_warnings()
            .into_iter()
            .map(String::from),
    );
    if let Some((address, at)) = *membership.second_cluster.lock()
        && context.clock.monotonic_time() < at + SECOND_CLUSTER_LIFETIME
    {
        notes.push(format!(
            "a node at {address} belongs to a second cluster of the same name, and tries to reach this node; if this node \
             should be its member, start it with an empty data directory and --cluster.join"
        ));
    }

    let Some(cluster) = context.cluster.load_full() else {
        return notes;
    };
    notes.extend(context.member_formats.rejections(&cluster));
    for member in cluster
        .lost
        .iter()
        .filter_map(|node| cluster.members.get(node))
    {
        notes.push(format!(
            "node {0} is considered lost: its replicas are rebuilt if there are enough other nodes, and a node that joins with \
             an empty data directory and --node.name={0} replaces it",
            member.name
        ));
    }

    for (node, member) in cluster.storage_members() {
        notes.extend(membership.local.connectivity.corrupt_shards_on_node(node).into_iter().map(|shard| {
            format!(
                "the replica of shard {shard} on node {} is corrupt; that node's status has the details",
                member.name
            )
        }));
    }
    notes.extend(placement_report::replica_placement_warnings(
        &membership.local,
        &cluster,
    ));

    let factor = cluster.settings.replication_factor();
    let nodes = cluster.nodes_eligible_for_replicas().len();
    let possible = context
        .config
        .replication_factor
        .filter(|flag| (3..=nodes).contains(flag))
        .unwrap_or(3);
    if factor < possible && possible <= nodes {
        let risk = if factor == 1 {
            ", so the loss of any node loses data"
        } else {
            ""
        };
        notes.push(format!(
            "the replication factor is {factor}{risk}; {nodes} storage nodes allow {possible}: isobar cluster settings \
             replication-factor={possible}"
        ));
    }

    let until = cluster.settings.maintenance_until();
    if until > context.clock.now_ms() {
        notes.push(format!(
            "automatic rebalancing and repair are paused until {} (isobar cluster maintenance off)",
            format_rfc3339(until)
        ));
    }

    for (a, b) in membership
        .local
        .connectivity
        .persistently_disconnected_node_pairs(BROKEN_LINK_CHECKS)
    {
        notes.push(format!(
            "nodes {} and {} cannot reach each other, or cannot open new connections: check the network and the certificates \
             between them",
            context.node_name(a),
            context.node_name(b)
        ));
    }

    let now_s = context.clock.now_ms() / 1000;
    let mut certificates: Vec<_> = cluster
        .members
        .values()
        .map(|m| (m.facts.certificate_until, &m.name))
        .filter(|(s, _)| *s != 0)
        .collect();
    certificates.sort_unstable();
    let expiring_soon = certificates
        .iter()
        .take_while(|(until, _)| until - now_s < EXPIRY_WARNING_S)
        .count();

    // Report all certificates that expire soon, or else the first to expire.
    for (until, name) in certificates.iter().take(expiring_soon.max(1)) {
        let suffix = if expiring_soon == 0 {
            "; it is the first to expire"
        } else {
            ": replace the certificate files"
        };
        notes.push(format!(
            "the peer certificate of node {name} {}{suffix}",
            describe_certificate_expiry(*until, now_s)
        ));
    }
    notes
}

/// Logs a warning once a day if this node's certificate expires soon. `last_check` is the time of
/// the previous check.
pub(super) fn warn_of_certificate_expiry(context: &Context, last_check: &mut Option<Duration>) {
    let now = context.clock.monotonic_time();
    let (Some(until), true) = (
        context.peers.certificate_expiry(),
        last_check.is_none_or(|last_check| now.saturating_sub(last_check) >= EXPIRY_LOG_INTERVAL),
    ) else {
        return;
    };

    *last_check = Some(now);
    let now_s = context.clock.now_ms() / 1000;
    if until - now_s < EXPIRY_WARNING_S {
        tracing::warn!(
            "the peer certificate of this node {} (--cluster.tls.cert-file): replace the certificate files",
            describe_certificate_expiry(until, now_s)
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_expiry_message_has_the_date_and_the_remaining_time() {
        assert_eq!(
            describe_certificate_expiry(1_700_000_000, 1_700_000_000 - 86_400 * 12 - 5),
            "expires on 2023-11-14, in 12 days"
        );
        assert!(
            describe_certificate_expiry(1_700_000_000, 1_700_000_000 - 100_000)
                .ends_with("in 27 hours")
        );
        assert!(
            describe_certificate_expiry(1_700_000_000, 1_700_000_000 - 599)
                .ends_with("in 9 minutes")
        );
        assert!(
            describe_certificate_expiry(1_700_000_000, 1_700_000_001)
                .starts_with("expired on 2023-11-14")
        );
    }
}
