//! All timeouts that derive from the network round-trip time, in one table.
//!
//! `--cluster.round-trip` is the longest time that a request to a peer and its response may take. The heartbeat interval is
//! a third longer; election, hibernation and unreachability timeouts are multiples of it. All nodes should use the same
//! value: a node with shorter timeouts campaigns while its leader is healthy.

use std::time::Duration;

/// The least and the greatest round trip that the times are made for.
pub(crate) const ROUND_TRIPS: (Duration, Duration) = (Duration::from_millis(15), Duration::from_secs(2));

/// How long things take and may take. By default, with round trips of up to 150 ms, as the comments say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Timeouts {
    /// Between two heartbeats of a leader: 200 ms. The answer to one may take three quarters of that.
    pub(crate) heartbeat: Duration,
    /// How long a member waits for its leader before it stands for election, at least and at most: 0.6 to 1 s. The longer
    /// one is also for how long a leader relies on what a majority said.
    pub(crate) election: (Duration, Duration),
    /// A member that is alive has answered its leader within this: 1 s.
    pub(crate) lately: Duration,
    /// How long a node may take to agree that groups hibernate: 300 ms.
    pub(crate) agreement: Duration,
    /// How often peers are looked at; one that has not answered anything since is asked: 250 ms.
    pub(crate) look: Duration,
    /// How long the answer to a short question may take: 1 s.
    pub(crate) answer: Duration,
    /// A peer that has said nothing for so long is out of reach: 1.2 s.
    pub(crate) silence: Duration,
    /// How long connecting to a peer may take, with name, TLS and handshake: 1 s.
    pub(crate) connect: Duration,
    /// How long a few entries may take to be on a member's disk; more have longer: 2 s.
    pub(crate) append: Duration,
    /// How long a node may take to answer a request that only the leader can, where nothing else tells whether it leads: 2 s.
    pub(crate) one_try: Duration,
    /// A replica that has not heard a leader for so long is not caught up with one: 5 s.
    pub(crate) leaderless: Duration,
}

impl Timeouts {
    /// Those for round trips of up to `round_trip`, which is taken as the nearest that is possible.
    pub(crate) fn of(round_trip: Duration) -> Self {
        let heartbeat = round_trip.clamp(ROUND_TRIPS.0, ROUND_TRIPS.1) * 4 / 3;
        let beats = |quarters: u32| heartbeat * quarters / 4;
        Self {
            heartbeat,
            election: (beats(12), beats(20)),
            lately: beats(20),
            agreement: beats(6),
            look: beats(5),
            answer: beats(20),
            silence: beats(24),
            connect: beats(20),
            append: beats(40),
            one_try: beats(40),
            leaderless: beats(100),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn by_default_times_are_those_that_are_documented() {
        let ms = Duration::from_millis;
        let times = Timeouts::of(crate::ReplicationConfig::default().round_trip);
        assert_eq!((times.heartbeat, times.election), (ms(200), (ms(600), ms(1000))));
        assert_eq!((times.look, times.answer, times.silence), (ms(250), ms(1000), ms(1200)));
        assert_eq!((times.append, times.leaderless), (ms(2000), ms(5000)));
    }

    #[test]
    fn whatever_is_set_openraft_takes_it_and_heartbeats_have_the_round_trip() {
        for ms in [0, 15, 40, 151, 700, 2_000, 60_000] {
            let asked = Duration::from_millis(ms);
            let times = Timeouts::of(asked);
            crate::raft::group::settings("a test", &times).unwrap();
            let given = openraft::network::RPCOption::new(times.heartbeat).soft_ttl();
            assert!(given + Duration::from_millis(1) >= asked.min(ROUND_TRIPS.1), "{asked:?}: {given:?}");
        }
    }
}
