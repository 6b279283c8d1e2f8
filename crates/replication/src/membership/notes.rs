//! One-sentence notes for operators about the cluster and this node, shown with the status.

use std::time::Duration;

use model::time::format_rfc3339;

use crate::context::Context;
use crate::membership::Membership;
use crate::shard::placement_report;

/// How long before a certificate runs out that is said.
const MONTH_S: i64 = 30 * 86_400;
/// Comparisons of whom nodes reach that must find a link broken: a node that starts or stops is no fault of one.
const BROKEN: u32 = 5;
/// How often the log says it again.
const DAY: Duration = Duration::from_secs(86_400);

/// When a certificate runs out, as seen at `now_s`; both s since 1970.
fn runs_out(until_s: i64, now_s: i64) -> String {
    let day: String = format_rfc3339(until_s.saturating_mul(1000)).chars().take(10).collect();
    match until_s - now_s {
        left if left < 0 => format!("expired on {day}: other nodes reject it"),
        left @ 172_800.. => format!("expires on {day}, in {} days", left / 86_400),
        left @ 7_200.. => format!("expires on {day}, in {} hours", left / 3_600),
        left => format!("expires on {day}, in {} minutes", left / 60),
    }
}

/// The sentences; none when there is nothing to say.
pub(crate) fn notes(membership: &Membership) -> Vec<String> {
    let context = &membership.context;
    let mut notes: Vec<String> = context.membership_failure.lock().clone().into_iter().collect();
    if let Some(why) = &*membership.renewed.lock() {
        notes.push(format!("{why}; its replicas are being rebuilt from other nodes"));
    }
    notes.extend(membership.local.damages.told());
    let Some(cluster) = context.cluster.load_full() else { return notes };
    for member in cluster.lost.iter().filter_map(|node| cluster.members.get(node)) {
        notes.push(format!(
            "node {0} is considered lost: its replicas are rebuilt if there are enough other nodes, and a node that joins with \
             an empty data directory and --node.name={0} replaces it",
            member.name
        ));
    }
    for (node, member) in cluster.storing() {
        notes.extend(membership.local.connectivity.corrupt_on(node).into_iter().map(|shard| {
            format!(
                "the replica of shard {shard} on node {} is corrupt; that node's status has the details",
                member.name
            )
        }));
    }
    notes.extend(placement_report::notes(&membership.local, &cluster));
    let (factor, nodes) = (cluster.settings.replication_factor(), cluster.sites().len());
    let possible = context.config.replication_factor.filter(|flag| (3..=nodes).contains(flag)).unwrap_or(3);
    if factor < possible && possible <= nodes {
        let risk = if factor == 1 { ", so the loss of any node loses data" } else { "" };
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
    for (a, b) in membership.local.connectivity.broken_for(BROKEN) {
        notes.push(format!(
            "nodes {} and {} cannot reach each other, or cannot open new connections: check the network and the certificates \
             between them",
            context.name_of(a),
            context.name_of(b)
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
    let soon = certificates.iter().take_while(|(until, _)| until - now_s < MONTH_S).count();
    // All that need somebody, or the first one.
    for (until, name) in certificates.iter().take(soon.max(1)) {
        let what = if soon == 0 { "; it is the first to expire" } else { ": replace the certificate files" };
        notes.push(format!("the peer certificate of node {name} {}{what}", runs_out(*until, now_s)));
    }
    notes
}

/// Says in the log, once a day, that this node's certificate runs out soon. `said` is when it did last.
pub(super) fn warn_daily(context: &Context, said: &mut Option<Duration>) {
    let now = context.clock.monotonic();
    let (Some(until), true) =
        (context.peers.certificate_until(), said.is_none_or(|said| now.saturating_sub(said) >= DAY))
    else {
        return;
    };
    *said = Some(now);
    let now_s = context.clock.now_ms() / 1000;
    if until - now_s < MONTH_S {
        tracing::warn!(
            "the peer certificate of this node {} (--cluster.tls.cert-file): replace the certificate files",
            runs_out(until, now_s)
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_named() {
        assert_eq!(
            runs_out(1_700_000_000, 1_700_000_000 - 86_400 * 12 - 5),
            "expires on 2023-11-14, in 12 days"
        );
        assert!(runs_out(1_700_000_000, 1_700_000_000 - 100_000).ends_with("in 27 hours"));
        assert!(runs_out(1_700_000_000, 1_700_000_000 - 599).ends_with("in 9 minutes"));
        assert!(runs_out(1_700_000_000, 1_700_000_001).starts_with("expired on 2023-11-14"));
    }
}
