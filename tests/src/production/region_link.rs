//! The link from one region to another: a TCP relay that can stall only queries, as an overloaded
//! region does, or drop all traffic.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use super::wait::POLL_INTERVAL;

/// The first bytes of a cross-region request that evaluates part of a query. Health probes use GET
/// instead.
const QUERY_REQUEST_PREFIX: &[u8] = b"POST /api/v1/region?";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LinkState {
    #[default]
    Healthy,
    /// Queries get no response, but health probes and alerting API requests do.
    Slow,
    /// Every connection is closed when it carries data.
    Partitioned,
}

#[derive(Default)]
struct Shared {
    state: LinkState,
    /// The number of requests and responses that the current fault has affected.
    affected: usize,
}

pub(super) struct RegionLink {
    pub(super) address: String,
    shared: Arc<Mutex<Shared>>,
}

impl RegionLink {
    pub(super) fn start(upstream: &str) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let link = Self {
            address: listener.local_addr()?.to_string(),
            shared: Arc::default(),
        };
        let upstream = upstream.to_owned();
        let shared = Arc::clone(&link.shared);

        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // Ignore a relay error, which the client sees as a closed connection.
                relay_connection(client, &upstream, &shared).ok();
            }
        });
        Ok(link)
    }

    pub(super) fn set_link_state(&self, state: LinkState) {
        *self.shared.lock() = Shared { state, affected: 0 };
    }

    /// Checks that the link's current fault has affected traffic.
    pub(super) fn ensure_link_fault_affected_traffic(&self) -> Result<()> {
        let shared = self.shared.lock();
        ensure!(
            shared.affected > 0,
            "no request was affected by the state {:?}",
            shared.state
        );
        Ok(())
    }
}

fn relay_connection(client: TcpStream, upstream: &str, shared: &Arc<Mutex<Shared>>) -> Result<()> {
    let server = TcpStream::connect(upstream)?;
    for (mut from, mut to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
        to.set_nodelay(true)?;
        let shared = Arc::clone(shared);
        std::thread::spawn(move || {
            // However the copy ends, shut down the socket so that the other side notices, unless it
            // has already disconnected.
            relay_bytes_until_link_fault(&mut from, &mut to, &shared).ok();
            to.shutdown(Shutdown::Both).ok();
        });
    }
    Ok(())
}

fn relay_bytes_until_link_fault(
    from: &mut TcpStream,
    to: &mut TcpStream,
    shared: &Mutex<Shared>,
) -> Result<()> {
    let mut buffer = vec![0; 16 << 10];
    loop {
        let length = from.read(&mut buffer)?;
        if length == 0 {
            return Ok(());
        }

        let state = shared.lock().state;
        if state == LinkState::Partitioned
            || state == LinkState::Slow && buffer[..length].starts_with(QUERY_REQUEST_PREFIX)
        {
            shared.lock().affected += 1;
            while shared.lock().state == LinkState::Slow {
                std::thread::park_timeout(POLL_INTERVAL);
            }
            return Ok(());
        }
        to.write_all(&buffer[..length])?;
    }
}
