//! All timeouts that derive from the network round-trip time, in one table.
//!
//! `--cluster.round-trip` is the longest time that a request to a peer and its response may take.
//! The heartbeat interval is a third longer; election, hibernation and unreachability timeouts are
//! multiples of it. All nodes should use the same value: a node with shorter timeouts campaigns
//! while its leader is healthy.

use std::time::Duration;

/// The minimum and maximum supported round-trip time.
pub(crate) const ROUND_TRIP_RANGE: (Duration, Duration) =
    (Duration::from_millis(15), Duration::from_secs(2));
/// How long a vote may take: a voter is hung after an fsync of half as long, and may need two.
pub(crate) const VOTE_TIMEOUT: Duration = Duration::from_secs(20);

/// The intervals and timeouts of a cluster. The values in the field comments are the defaults, for
/// round trips of up to 150 ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Timeouts {
    /// The interval between a leader's heartbeats: 200 ms.
    pub(crate) heartbeat: Duration,
    /// How long the response to a heartbeat may take: 550 ms. An overloaded node responds late, and
    /// its leaders could accept no writes if late responses did not count.
    pub(crate) heartbeat_timeout: Duration,
    /// The minimum and maximum time that a member waits before it campaigns, once its leader's
    /// lease has expired: 0.6 to 1 s. The maximum is also the length of that lease.
    pub(crate) election: (Duration, Duration),
    /// A member counts as alive if it has responded to its leader within this time: 1 s.
    pub(crate) liveness_window: Duration,
    /// How long a node may take to respond to a request to hibernate groups: 300 ms.
    pub(crate) hibernate_timeout: Duration,
    /// How often peers are checked. A peer that has not responded to anything in that time is
    /// probed: 250 ms.
    pub(crate) probe_interval: Duration,
    /// How long the response to a short request may take: 1 s.
    pub(crate) rpc_timeout: Duration,
    /// A peer that has not responded for this long is unreachable: 1.2 s.
    pub(crate) unreachable_after: Duration,
    /// How long connecting to a peer may take, including name resolution, TLS and handshake: 1 s.
    pub(crate) connect_timeout: Duration,
    /// How long a member may take to write a few entries to disk: 2 s. Larger appends get more
    /// time.
    pub(crate) append_timeout: Duration,
    /// How long one attempt at a request to a shard's presumed leader may take, if no local replica
    /// can report a leader change: 2 s.
    pub(crate) leader_attempt_timeout: Duration,
    /// A replica that has not heard from a leader for this long no longer counts as caught up: 5 s.
    pub(crate) leaderless_after: Duration,
}

impl Timeouts {
    /// Derives the timeouts for round trips of up to `round_trip`, which is clamped to
    /// [`ROUND_TRIP_RANGE`].
    pub(crate) fn from_round_trip(round_trip: Duration) -> Self {
        let heartbeat = round_trip.clamp(ROUND_TRIP_RANGE.0, ROUND_TRIP_RANGE.1) * 4 / 3;
        let quarter_heartbeats = |quarters: u32| heartbeat * quarters / 4;
        Self {
            heartbeat,
            heartbeat_timeout: quarter_heartbeats(11),
            election: (quarter_heartbeats(12), quarter_heartbeats(20)),
            liveness_window: quarter_heartbeats(20),
            hibernate_timeout: quarter_heartbeats(6),
            probe_interval: quarter_heartbeats(5),
            rpc_timeout: quarter_heartbeats(20),
            unreachable_after: quarter_heartbeats(24),
            connect_timeout: quarter_heartbeats(20),
            append_timeout: quarter_heartbeats(40),
            leader_attempt_timeout: quarter_heartbeats(40),
            leaderless_after: quarter_heartbeats(100),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_cluster_timeouts_match_the_documentation() {
        let ms = Duration::from_millis;
        let timeouts = Timeouts::from_round_trip(crate::ReplicationConfig::default().round_trip);
        assert_eq!(
            (timeouts.heartbeat, timeouts.election),
            (ms(200), (ms(600), ms(1000)))
        );
        assert_eq!(
            (
                timeouts.probe_interval,
                timeouts.rpc_timeout,
                timeouts.unreachable_after
            ),
            (ms(250), ms(1000), ms(1200))
        );
        assert_eq!(
            (timeouts.append_timeout, timeouts.leaderless_after),
            (ms(2000), ms(5000))
        );
    }

    #[test]
    fn any_round_trip_gives_valid_raft_settings_and_a_sufficient_heartbeat_timeout() {
        for ms in [0, 15, 40, 151, 700, 2_000, 60_000] {
            let round_trip = Duration::from_millis(ms);
            let timeouts = Timeouts::from_round_trip(round_trip);
            crate::raft::group::raft_config("a test", &timeouts).unwrap();
            let heartbeat_timeout = timeouts.heartbeat_timeout;
            assert!(
                heartbeat_timeout >= round_trip.min(ROUND_TRIP_RANGE.1) * 3,
                "{round_trip:?}: {heartbeat_timeout:?}"
            );
        }
    }
}
