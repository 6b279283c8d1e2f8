//! A TCP proxy on loopback that injects network faults between nodes, and between clients and
//! nodes.
//!
//! Every node advertises an address of the proxy, and clients use one too. The first handshake
//! message of a peer connection identifies the calling node, so each direction between two nodes is
//! a separate *link*. A link's [`LinkCondition`] applies to all connections between the two nodes,
//! whichever opened them: the bytes from `a` to `b` are the requests and the responses that `a`
//! sends. This requires peer connections without TLS.
//!
//! A *blocked* link holds back the bytes sent, like a network that drops packets: TCP retransmits
//! them, so they arrive late after healing. A *cut* passes a number of bytes and then resets the
//! connection. Every fault counts the traffic it affected ([`Counters`]), so that a test can verify
//! that it happened. Lost, duplicated or reordered packets are not simulated, because TCP hides
//! them from both ends.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use testkit::Random;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// The maximum number of bytes that are read and forwarded at once.
const CHUNK_BYTES: usize = 16 << 10;
/// The maximum number of chunks in flight in one direction of a connection. Beyond that, the sender
/// waits.
const MAX_QUEUED_CHUNKS: usize = 64;
/// The maximum size of the first handshake message between nodes.
const MAX_HELLO_BYTES: usize = 1024;
/// The byte range of the connecting node's id in the first handshake message between nodes. It
/// follows the magic number, version, traffic class and cluster id.
const NODE_ID_RANGE: std::ops::Range<usize> = 19..27;

/// The sender or receiver of a proxied network link: a client or a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum LinkEnd {
    /// Any client that connects to a node's client address.
    Client,
    /// A cluster node, identified by its index in the test cluster.
    Node(usize),
    /// A node that is not registered yet ([`Proxy::register_node`]), or a caller that is not a
    /// node.
    Unknown,
}

/// The faults that apply to a link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkCondition {
    /// Whether the link holds back all bytes until it is unblocked.
    pub is_blocked: bool,
    /// The minimum delay that the link adds to every byte.
    pub delay: Duration,
    /// The maximum random delay on top of `delay`.
    pub jitter: Duration,
    /// The bandwidth limit of the link, or `None` for unlimited bandwidth.
    pub bytes_per_second: Option<u64>,
}

impl LinkCondition {
    /// Returns a link condition that holds back all bytes.
    pub fn fully_blocked() -> Self {
        Self {
            is_blocked: true,
            ..Self::default()
        }
    }

    /// Returns a link condition that delays all bytes by `delay` ± `jitter`.
    pub fn with_delay(delay: Duration, jitter: Duration) -> Self {
        Self {
            delay: delay.saturating_sub(jitter),
            jitter: jitter * 2,
            ..Self::default()
        }
    }

    /// Returns a link condition that limits the bandwidth to `bytes_per_second`.
    pub fn rate_limited(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: Some(bytes_per_second),
            ..Self::default()
        }
    }
}

/// The traffic that the proxy has forwarded, and that faults have affected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// The number of bytes that the proxy relayed, with or without faults.
    pub relayed_bytes: u64,
    /// The number of bytes that a blocked link held back.
    pub held_bytes: u64,
    /// The number of bytes that the proxy delayed.
    pub delayed_bytes: u64,
    /// The number of bytes that were subject to a bandwidth limit.
    pub rate_limited_bytes: u64,
    /// Connections reset by [`Proxy::reset_connections`].
    pub resets: u64,
    /// Connections reset in the middle of a message by [`Proxy::reset_connection_after_bytes`].
    pub cuts: u64,
    /// The number of connections opened through the proxy.
    pub connections: u64,
}

#[derive(Debug, Default)]
struct Link {
    condition: LinkCondition,
    /// The number of bytes that the link still forwards before it resets the connection that
    /// carries them.
    cut_after: Option<u64>,
    /// When a rate-limited link can carry the next byte.
    free_at: Option<Instant>,
    counters: Counters,
}

/// The side that opened a connection.
#[derive(Clone, Copy, Debug)]
enum Caller {
    Client,
    /// A calling node, identified by its node id. The id may be mapped to an index later.
    Node(u64),
}

#[derive(Debug)]
struct Connection {
    caller: Caller,
    callee: usize,
    /// Set to true to reset the connection.
    reset: watch::Sender<bool>,
    /// Whether the connection stays open, but delivers nothing any more.
    is_dropped: AtomicBool,
}

#[derive(Debug)]
struct State {
    links: HashMap<(LinkEnd, LinkEnd), Link>,
    node_index_by_id: HashMap<u64, usize>,
    peer_addresses: HashMap<usize, SocketAddr>,
    client_addresses: HashMap<usize, SocketAddr>,
    connections: Vec<Weak<Connection>>,
    random: Random,
    /// The network faults that remain on links between nodes after [`Proxy::heal_links`].
    baseline: LinkCondition,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    changed: watch::Sender<u64>,
}

/// The fault-injecting proxy. Its addresses stay the same while the nodes behind them restart.
#[derive(Debug)]
pub struct Proxy {
    shared: Arc<Shared>,
    runtime: Runtime,
}

/// When the proxy forwards a chunk of bytes, and how much of it.
struct Delivery {
    deliver_at: Instant,
    /// The number of bytes of the chunk that are forwarded.
    forward_len: usize,
    /// Whether the connection is reset after `forward_len` bytes have been forwarded.
    reset_after: bool,
}

impl Proxy {
    /// Creates a proxy whose jitter is determined by `seed`.
    pub fn new(seed: u64) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("proxy")
            .enable_all()
            .build()
            .context("the runtime of the proxy")?;

        let state = State {
            links: HashMap::new(),
            node_index_by_id: HashMap::new(),
            peer_addresses: HashMap::new(),
            client_addresses: HashMap::new(),
            connections: Vec::new(),
            random: Random::xorshift_star(seed),
            baseline: LinkCondition::default(),
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            changed: watch::channel(0).0,
        });
        Ok(Self { shared, runtime })
    }

    /// Opens a proxy port at which other nodes reach `node`, and returns its address.
    pub fn listen_for_peers(&self, node: usize) -> Result<String> {
        self.open_listener(node, true)
    }

    /// Opens a proxy port at which clients reach `node`, and returns its address.
    pub fn listen_for_clients(&self, node: usize) -> Result<String> {
        self.open_listener(node, false)
    }

    fn open_listener(&self, callee: usize, is_peer_port: bool) -> Result<String> {
        let listener = self
            .runtime
            .block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
        let address = listener.local_addr()?;
        let shared = Arc::clone(&self.shared);
        self.runtime.spawn(async move {
            while let Ok((downstream, _)) = listener.accept().await {
                tokio::spawn(proxy_connection(
                    Arc::clone(&shared),
                    downstream,
                    callee,
                    is_peer_port,
                ));
            }
        });
        Ok(address.to_string())
    }

    /// Sets the real peer and client addresses of `node`. Until then, connections to it are reset.
    pub fn set_upstream(
        &self,
        node: usize,
        peer_address: &str,
        client_address: &str,
    ) -> Result<()> {
        let mut state = self.shared.state.lock();
        state.peer_addresses.insert(
            node,
            peer_address
                .parse()
                .with_context(|| format!("an address: {peer_address:?}"))?,
        );
        state.client_addresses.insert(
            node,
            client_address
                .parse()
                .with_context(|| format!("an address: {client_address:?}"))?,
        );
        Ok(())
    }

    /// Maps the node id `id` to the node index `index`, also for connections that are already open.
    pub fn register_node(&self, id: u64, index: usize) {
        self.shared.state.lock().node_index_by_id.insert(id, index);
    }

    /// Sets the network faults of the one-way link from `from` to `to`.
    pub fn set_link_faults(&self, from: LinkEnd, to: LinkEnd, condition: LinkCondition) {
        let mut state = self.shared.state.lock();
        let link = state.links.entry((from, to)).or_default();
        link.condition = condition;
        link.free_at = None;
        drop(state);
        self.shared.changed.send_modify(|version| *version += 1);
    }

    /// Sets the baseline network faults of all links between nodes that have been used so far.
    /// [`Proxy::heal_links`] returns the links to this baseline.
    pub fn set_baseline_link_faults(&self, condition: &LinkCondition) {
        self.shared.state.lock().baseline = condition.clone();
        self.heal_links();
    }

    /// Sets the network faults of the links between `a` and `b`, in both directions.
    pub fn set_link_faults_in_both_directions(
        &self,
        a: LinkEnd,
        b: LinkEnd,
        condition: &LinkCondition,
    ) {
        self.set_link_faults(a, b, condition.clone());
        self.set_link_faults(b, a, condition.clone());
    }

    /// Clears the faults of all links, except the baseline ([`Proxy::set_baseline_link_faults`]),
    /// and cancels pending connection resets.
    pub fn heal_links(&self) {
        let mut state = self.shared.state.lock();
        let baseline = state.baseline.clone();
        for ((from, to), link) in &mut state.links {
            let is_client_link = [*from, *to].contains(&LinkEnd::Client);
            link.condition = if is_client_link {
                LinkCondition::default()
            } else {
                baseline.clone()
            };
            link.free_at = None;
            link.cut_after = None;
        }
        drop(state);
        self.shared.changed.send_modify(|version| *version += 1);
    }

    /// Lets `bytes` more bytes pass from `from` to `to`, then resets the connection that carries
    /// the next byte.
    pub fn reset_connection_after_bytes(&self, from: LinkEnd, to: LinkEnd, bytes: u64) {
        self.shared
            .state
            .lock()
            .links
            .entry((from, to))
            .or_default()
            .cut_after = Some(bytes);
    }

    /// Resets all connections between `a` and `b`, whichever side opened them. Returns the number
    /// of connections reset.
    pub fn reset_connections(&self, a: LinkEnd, b: LinkEnd) -> u64 {
        let mut state = self.shared.state.lock();
        let open: Vec<Arc<Connection>> =
            state.connections.iter().filter_map(Weak::upgrade).collect();
        let mut count = 0;

        for connection in open {
            let from = state.identify_connecting_node_or_client(connection.caller);
            let to = LinkEnd::Node(connection.callee);
            if (from, to) == (a, b) || (from, to) == (b, a) {
                connection.reset.send_replace(true);
                state.links.entry((from, to)).or_default().counters.resets += 1;
                count += 1;
            }
        }
        count
    }

    /// Makes all open connections deliver nothing any more, as after the failover of a NAT. New ones
    /// work. Returns their number.
    pub fn drop_connections_silently(&self) -> usize {
        let state = self.shared.state.lock();
        let open = state.connections.iter().filter_map(Weak::upgrade);
        open.filter(|it| !it.is_dropped.swap(true, Ordering::Relaxed))
            .count()
    }

    /// Returns the traffic counters of the link from `from` to `to`.
    pub fn link_traffic_counters(&self, from: LinkEnd, to: LinkEnd) -> Counters {
        self.shared
            .state
            .lock()
            .links
            .get(&(from, to))
            .map(|link| link.counters)
            .unwrap_or_default()
    }

    /// Returns the sum of the counters of all links.
    pub fn total_traffic_counters(&self) -> Counters {
        let state = self.shared.state.lock();
        state.links.values().fold(Counters::default(), |sum, link| {
            let counters = link.counters;
            Counters {
                relayed_bytes: sum.relayed_bytes + counters.relayed_bytes,
                held_bytes: sum.held_bytes + counters.held_bytes,
                delayed_bytes: sum.delayed_bytes + counters.delayed_bytes,
                rate_limited_bytes: sum.rate_limited_bytes + counters.rate_limited_bytes,
                resets: sum.resets + counters.resets,
                cuts: sum.cuts + counters.cuts,
                connections: sum.connections + counters.connections,
            }
        })
    }
}

impl State {
    fn identify_connecting_node_or_client(&self, caller: Caller) -> LinkEnd {
        match caller {
            Caller::Client => LinkEnd::Client,
            Caller::Node(id) => self
                .node_index_by_id
                .get(&id)
                .map_or(LinkEnd::Unknown, |index| LinkEnd::Node(*index)),
        }
    }
}

impl Shared {
    /// Returns the link for one direction of a connection. `is_reverse` selects the direction from
    /// the callee to the caller.
    fn sender_and_receiver_of_connection(
        state: &State,
        connection: &Connection,
        is_reverse: bool,
    ) -> (LinkEnd, LinkEnd) {
        let caller = state.identify_connecting_node_or_client(connection.caller);
        let callee = LinkEnd::Node(connection.callee);
        if is_reverse {
            (callee, caller)
        } else {
            (caller, callee)
        }
    }

    /// Applies the link's condition to `len` bytes that were just read, and updates its counters.
    fn schedule_delivery_under_network_faults(
        &self,
        connection: &Connection,
        is_reverse: bool,
        len: usize,
    ) -> Delivery {
        let mut state = self.state.lock();
        let ends = Self::sender_and_receiver_of_connection(&state, connection, is_reverse);
        let random = state.random.next_u53();
        let link = state.links.entry(ends).or_default();

        let now = Instant::now();
        let bytes = len as u64;
        let mut deliver_at = now;
        if let Some(rate) = link.condition.bytes_per_second {
            let free = link.free_at.map_or(now, |at| at.max(now));
            deliver_at = free + Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
            link.free_at = Some(deliver_at);
            link.counters.rate_limited_bytes += bytes;
        }

        let LinkCondition { delay, jitter, .. } = link.condition;
        if !delay.is_zero() || !jitter.is_zero() {
            deliver_at += delay + jitter.mul_f64((random % 1000) as f64 / 1000.0);
            link.counters.delayed_bytes += bytes;
        }

        link.counters.relayed_bytes += bytes;
        match &mut link.cut_after {
            Some(remaining) if *remaining < bytes => {
                let forward_len = *remaining as usize;
                link.cut_after = None;
                link.counters.cuts += 1;
                Delivery {
                    deliver_at,
                    forward_len,
                    reset_after: true,
                }
            }
            Some(remaining) => {
                *remaining -= bytes;
                Delivery {
                    deliver_at,
                    forward_len: len,
                    reset_after: false,
                }
            }
            None => Delivery {
                deliver_at,
                forward_len: len,
                reset_after: false,
            },
        }
    }

    /// Waits until the link is not blocked. If it was, `bytes` are counted as held.
    async fn wait_until_unblocked(&self, connection: &Connection, is_reverse: bool, bytes: usize) {
        let mut changed = self.changed.subscribe();
        let mut counted = false;
        loop {
            {
                let mut state = self.state.lock();
                let ends = Self::sender_and_receiver_of_connection(&state, connection, is_reverse);
                let link = state.links.entry(ends).or_default();
                if !link.condition.is_blocked && !connection.is_dropped.load(Ordering::Relaxed) {
                    return;
                }
                if !std::mem::replace(&mut counted, true) {
                    link.counters.held_bytes += bytes as u64;
                }
            }
            if changed.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Makes the socket close with a TCP reset instead of an orderly shutdown.
fn enable_tcp_reset_on_close(stream: &TcpStream) {
    // An error means that the socket is already closed and needs no reset.
    let _ = stream.set_zero_linger();
}

async fn proxy_connection(
    shared: Arc<Shared>,
    mut downstream: TcpStream,
    callee: usize,
    is_peer_port: bool,
) {
    let mut hello_bytes = Vec::new();
    let caller = if is_peer_port {
        match read_node_id_from_handshake(&mut downstream, &mut hello_bytes).await {
            Some(id) => Caller::Node(id),
            None => return enable_tcp_reset_on_close(&downstream),
        }
    } else {
        Caller::Client
    };

    let upstream_address = {
        let state = shared.state.lock();
        if is_peer_port {
            state.peer_addresses.get(&callee).copied()
        } else {
            state.client_addresses.get(&callee).copied()
        }
    };
    let Some(upstream_address) = upstream_address else {
        return enable_tcp_reset_on_close(&downstream);
    };
    let Ok(mut upstream) = TcpStream::connect(upstream_address).await else {
        return enable_tcp_reset_on_close(&downstream);
    };
    // Disable Nagle's algorithm, or every small message would wait for the acknowledgement of the
    // previous one.
    let (_, _) = (downstream.set_nodelay(true), upstream.set_nodelay(true));

    let (sender, mut resets) = watch::channel(false);
    let connection = Arc::new(Connection {
        caller,
        callee,
        reset: sender,
        is_dropped: AtomicBool::new(false),
    });
    {
        let mut state = shared.state.lock();
        state.connections.retain(|weak| weak.strong_count() > 0);
        state.connections.push(Arc::downgrade(&connection));
        let ends = Shared::sender_and_receiver_of_connection(&state, &connection, false);
        state.links.entry(ends).or_default().counters.connections += 1;
    }

    let closed_cleanly = {
        let (downstream_read, downstream_write) = downstream.split();
        let (upstream_read, upstream_write) = upstream.split();
        let forward = forward_tcp_stream_with_faults(
            &shared,
            &connection,
            false,
            downstream_read,
            upstream_write,
            hello_bytes,
        );
        let reverse = forward_tcp_stream_with_faults(
            &shared,
            &connection,
            true,
            upstream_read,
            downstream_write,
            Vec::new(),
        );
        tokio::select! {
            both = async { tokio::try_join!(forward, reverse) } => both.is_ok(),
            _ = resets.wait_for(|reset| *reset) => false,
        }
    };
    if !closed_cleanly {
        enable_tcp_reset_on_close(&downstream);
        enable_tcp_reset_on_close(&upstream);
    }
}

/// Reads a caller's first handshake message into `bytes`, and returns the node id in it.
async fn read_node_id_from_handshake(stream: &mut TcpStream, bytes: &mut Vec<u8>) -> Option<u64> {
    let mut len = [0; 2];
    stream.read_exact(&mut len).await.ok()?;
    let size = usize::from(u16::from_be_bytes(len));
    if size > MAX_HELLO_BYTES {
        return None;
    }

    bytes.extend_from_slice(&len);
    bytes.resize(2 + size, 0);
    stream.read_exact(&mut bytes[2..]).await.ok()?;
    let id = bytes[2..].get(NODE_ID_RANGE)?;
    Some(u64::from_be_bytes(id.try_into().ok()?))
}

/// Forwards one direction of a connection, starting with `initial_bytes`, and passes on the end of
/// the stream. An error means that the connection broke.
async fn forward_tcp_stream_with_faults<R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
    shared: &Shared,
    connection: &Connection,
    is_reverse: bool,
    mut reader: R,
    mut writer: W,
    initial_bytes: Vec<u8>,
) -> std::io::Result<()> {
    let (sender, mut chunks) = mpsc::channel::<(Delivery, Vec<u8>)>(MAX_QUEUED_CHUNKS);
    let read = async move {
        let mut bytes = initial_bytes;
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            if !bytes.is_empty() {
                let delivery = shared.schedule_delivery_under_network_faults(
                    connection,
                    is_reverse,
                    bytes.len(),
                );
                if sender
                    .send((delivery, std::mem::take(&mut bytes)))
                    .await
                    .is_err()
                {
                    return Ok(());
                }
            }

            let len = reader.read(&mut buffer).await?;
            bytes.extend_from_slice(&buffer[..len]);
            if len == 0 {
                return Ok(());
            }
        }
    };

    let write = async move {
        let mut last_delivery = Instant::now();
        while let Some((
            Delivery {
                deliver_at,
                forward_len,
                reset_after: cut,
            },
            bytes,
        )) = chunks.recv().await
        {
            // Never deliver a chunk before the previous one: jitter must not reorder a TCP stream.
            last_delivery = last_delivery.max(deliver_at);
            tokio::time::sleep_until(last_delivery).await;
            shared
                .wait_until_unblocked(connection, is_reverse, bytes.len())
                .await;
            writer.write_all(&bytes[..forward_len]).await?;
            if cut {
                return Err(std::io::ErrorKind::ConnectionReset.into());
            }
        }
        shared.wait_until_unblocked(connection, is_reverse, 0).await;
        writer.shutdown().await
    };

    tokio::try_join!(read, write).map(|((), ())| ())
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use super::*;

    const READ_TIMEOUT: Duration = Duration::from_secs(20);

    /// Starts an echo server and returns its address.
    fn start_echo_server() -> SocketAddr {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                std::thread::spawn(move || {
                    let mut bytes = [0; 4096];
                    while let Ok(len @ 1..) = stream.read(&mut bytes) {
                        if stream.write_all(&bytes[..len]).is_err() {
                            return;
                        }
                    }
                });
            }
        });
        address
    }

    fn build_peer_handshake_message(id: u64) -> Vec<u8> {
        let mut bytes = vec![0, 40];
        bytes.resize(2 + 40, 7);
        bytes[2 + NODE_ID_RANGE.start..2 + NODE_ID_RANGE.end].copy_from_slice(&id.to_be_bytes());
        bytes
    }

    fn connect_through_proxy() -> (Proxy, std::net::TcpStream) {
        let proxy = Proxy::new(1).unwrap();
        let peers = proxy.listen_for_peers(1).unwrap();
        let clients = proxy.listen_for_clients(1).unwrap();
        assert_ne!(peers, clients);
        let echo = start_echo_server().to_string();
        proxy.set_upstream(1, &echo, &echo).unwrap();
        let stream = std::net::TcpStream::connect(peers).unwrap();
        stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
        (proxy, stream)
    }

    fn send_and_read_echo(stream: &mut std::net::TcpStream, bytes: &[u8]) -> Vec<u8> {
        stream.write_all(bytes).unwrap();
        let mut echoed = vec![0; bytes.len()];
        stream.read_exact(&mut echoed).unwrap();
        echoed
    }

    #[test]
    fn proxy_identifies_the_connecting_node_by_its_handshake() {
        let (proxy, mut stream) = connect_through_proxy();
        proxy.register_node(0xabcd, 0);
        let hello = build_peer_handshake_message(0xabcd);
        assert_eq!(send_and_read_echo(&mut stream, &hello), hello);
        let link = proxy.link_traffic_counters(LinkEnd::Node(0), LinkEnd::Node(1));
        assert_eq!((link.relayed_bytes, link.connections), (42, 1));
        assert_eq!(
            proxy
                .link_traffic_counters(LinkEnd::Node(1), LinkEnd::Node(0))
                .relayed_bytes,
            42
        );
        assert_eq!(
            proxy.link_traffic_counters(LinkEnd::Unknown, LinkEnd::Node(1)),
            Counters::default()
        );
    }

    #[test]
    fn blocked_link_is_one_way_and_delivers_held_bytes_after_healing() {
        let (proxy, mut stream) = connect_through_proxy();
        send_and_read_echo(&mut stream, &build_peer_handshake_message(5));
        proxy.register_node(5, 0);

        proxy.set_link_faults(
            LinkEnd::Node(1),
            LinkEnd::Node(0),
            LinkCondition::fully_blocked(),
        );
        stream.write_all(b"ping").unwrap();
        stream
            .set_read_timeout(Some(Duration::from_millis(200)))
            .unwrap();
        let mut echoed = [0; 4];
        assert!(
            stream.read_exact(&mut echoed).is_err(),
            "the blocked link delivers no echo"
        );
        assert_eq!(
            proxy
                .link_traffic_counters(LinkEnd::Node(1), LinkEnd::Node(0))
                .held_bytes,
            4
        );
        assert_eq!(
            proxy
                .link_traffic_counters(LinkEnd::Node(0), LinkEnd::Node(1))
                .held_bytes,
            0,
            "the other direction is open"
        );

        proxy.heal_links();
        stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
        stream.read_exact(&mut echoed).unwrap();
        assert_eq!(&echoed, b"ping");
    }

    #[test]
    fn delay_and_bandwidth_limit_slow_down_a_link() {
        let (proxy, mut stream) = connect_through_proxy();
        send_and_read_echo(&mut stream, &build_peer_handshake_message(5));
        proxy.register_node(5, 0);

        proxy.set_link_faults(
            LinkEnd::Node(0),
            LinkEnd::Node(1),
            LinkCondition::with_delay(Duration::from_millis(80), Duration::from_millis(30)),
        );
        let started = Instant::now();
        send_and_read_echo(&mut stream, b"ping");
        assert!(started.elapsed() >= Duration::from_millis(50));

        proxy.set_link_faults(
            LinkEnd::Node(0),
            LinkEnd::Node(1),
            LinkCondition::rate_limited(100_000),
        );
        let started = Instant::now();
        send_and_read_echo(&mut stream, &vec![1; 20_000]);
        assert!(
            started.elapsed() >= Duration::from_millis(190),
            "{:?}",
            started.elapsed()
        );

        let totals = proxy.total_traffic_counters();
        assert_eq!(
            (totals.delayed_bytes, totals.rate_limited_bytes),
            (4, 20_000)
        );
    }

    #[test]
    fn proxy_resets_connections_immediately_or_after_a_given_byte_count() {
        let (proxy, mut stream) = connect_through_proxy();
        send_and_read_echo(&mut stream, &build_peer_handshake_message(5));
        proxy.register_node(5, 0);

        proxy.reset_connection_after_bytes(LinkEnd::Node(0), LinkEnd::Node(1), 6);
        assert_eq!(send_and_read_echo(&mut stream, b"ping"), b"ping");
        stream.write_all(b"pong").unwrap();
        let mut rest = Vec::new();
        let result = stream.read_to_end(&mut rest);
        assert!(result.is_err() && rest.len() <= 2, "{result:?} {rest:?}");
        assert_eq!(proxy.total_traffic_counters().cuts, 1);

        let clients = proxy.listen_for_clients(1).unwrap();
        let mut stream = std::net::TcpStream::connect(clients).unwrap();
        stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
        send_and_read_echo(&mut stream, b"ping");
        assert_eq!(
            proxy.reset_connections(LinkEnd::Client, LinkEnd::Node(1)),
            1
        );
        assert!(stream.read_to_end(&mut rest).is_err());
        assert_eq!(proxy.total_traffic_counters().resets, 1);
    }
}
