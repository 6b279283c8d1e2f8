//! Finds the user at the other end of a local TCP connection, which stands in for the cluster
//! secret on nodes without one.
//!
//! TCP has no `SO_PEERCRED`, so this asks Linux for the socket with the reversed addresses
//! (`sock_diag(7)`). `/proc/net/tcp` has the same answer, but lists every socket of the machine, and
//! skips some if they change meanwhile.

use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Socket, Type};
use tokio::net::TcpStream;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_ESTABLISHED: u8 = 1;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_LEN: u32 = 72;
/// The offsets of fields in a response, which is `nlmsghdr` and `inet_diag_msg`.
const TYPE_AT: usize = 4;
const STATE_AT: usize = 17;
const USER_AT: usize = 80;
const INODE_AT: usize = 84;

/// The addresses of a TCP connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ends {
    local: SocketAddr,
    remote: SocketAddr,
}

impl Ends {
    pub(crate) fn of(stream: &TcpStream) -> io::Result<Self> {
        Ok(Self {
            local: stream.local_addr()?,
            remote: stream.peer_addr()?,
        })
    }

    /// Checks that both ends belong to one user. A server's end has a user only once the server has
    /// accepted the connection.
    pub(crate) fn check_same_user(self) -> Result<(), String> {
        let compare = || {
            let own = find_socket_owner(self.local, self.remote)?;
            let other = find_socket_owner(self.remote, self.local)?;
            if own == other && stands_for_unmapped_users(other)? {
                return Err(io::Error::other("it may be outside this user namespace"));
            }
            Ok((own, other))
        };
        let remote = self.remote;
        let problem = match compare() {
            Ok((own, other)) if own == other => return Ok(()),
            Ok((own, other)) => format!("{remote} belongs to user {other}, not {own}"),
            Err(error) => format!("the user of {remote} is unknown: {error}"),
        };
        Err(format!(
            "without a shared secret (--cluster.secret-file), nodes must run on one machine as one user, but {problem}"
        ))
    }
}

/// Whether the kernel reports `user` for all users that the process's user namespace does not map.
fn stands_for_unmapped_users(user: u32) -> io::Result<bool> {
    // A hardened service may be unable to read the setting, which hardly anyone changes.
    let overflow = std::fs::read_to_string("/proc/sys/kernel/overflowuid").ok();
    let overflow = overflow.and_then(|text| text.trim().parse().ok());
    if user != overflow.unwrap_or(65_534) {
        return Ok(false);
    }
    let map = std::fs::read_to_string("/proc/self/uid_map")?;
    Ok(!map.split_whitespace().eq(["0", "0", "4294967295"]))
}

/// Returns the user of the socket that is bound to `source` and connected to `destination`.
fn find_socket_owner(source: SocketAddr, destination: SocketAddr) -> io::Result<u32> {
    let protocol = libc::NETLINK_SOCK_DIAG.into();
    let mut kernel = Socket::new(Domain::from(libc::AF_NETLINK), Type::DGRAM, Some(protocol))?;
    // The kernel queues its response before `send` returns.
    kernel.set_nonblocking(true)?;
    kernel.send(&encode_request(source, destination))?;
    let mut response = [0; 1024];
    let len = kernel.read(&mut response)?;
    decode_owner(&response[..len])
        .ok_or_else(|| io::Error::other("the kernel knows no such open socket"))
}

fn encode_request(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let family = match source.ip().to_canonical() {
        IpAddr::V4(_) => libc::AF_INET,
        IpAddr::V6(_) => libc::AF_INET6,
    };
    let octets = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let fields: [&[u8]; 12] = [
        &REQUEST_LEN.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8], // sequence number and sender
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &(1_u32 << TCP_ESTABLISHED).to_ne_bytes(),
        &source.port().to_be_bytes(),
        &destination.port().to_be_bytes(),
        &octets(source),
        &octets(destination),
        &[0; 4],    // any interface
        &[0xff; 8], // any cookie
    ];
    fields.concat()
}

fn decode_owner(response: &[u8]) -> Option<u32> {
    let number = |at: usize| Some(u32::from_ne_bytes(*response.get(at..)?.first_chunk()?));
    let kind = u16::from_ne_bytes(*response.get(TYPE_AT..)?.first_chunk()?);
    // The lookup falls back to a listener on that port. A socket that no process holds has no
    // inode, and may be reported as root's.
    let is_open = kind == SOCK_DIAG_BY_FAMILY
        && *response.get(STATE_AT)? == TCP_ESTABLISHED
        && number(INODE_AT)? != 0;
    number(USER_AT).filter(|_| is_open)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, fchown};

    use tokio::net::TcpListener;

    use super::*;

    async fn connect(listener: &TcpListener) -> (TcpStream, TcpStream) {
        let client = TcpStream::connect(listener.local_addr().unwrap()).await;
        (client.unwrap(), listener.accept().await.unwrap().0)
    }

    fn check(stream: &TcpStream) -> Result<(), String> {
        Ends::of(stream).unwrap().check_same_user()
    }

    #[tokio::test]
    async fn only_an_open_socket_has_a_known_user() {
        let ipv4 = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // Not every machine has IPv6.
        let ipv6 = TcpListener::bind("[::1]:0").await.ok();
        for listener in std::iter::once(ipv4).chain(ipv6) {
            let (client, server) = connect(&listener).await;
            assert_eq!((check(&client), check(&server)), (Ok(()), Ok(())));

            let (of_client, of_server) = (Ends::of(&client).unwrap(), Ends::of(&server).unwrap());
            drop(client);
            assert!(of_server.check_same_user().unwrap_err().contains("unknown"));
            assert!(find_socket_owner(of_client.local, of_client.remote).is_err());
            let unconnected = SocketAddr::new(of_client.local.ip(), 1);
            assert!(find_socket_owner(of_server.local, unconnected).is_err());
        }
    }

    #[tokio::test]
    async fn both_ends_notice_another_user() {
        let is_root = std::fs::metadata("/proc/self").unwrap().uid() == 0;
        if !testkit::has_test_prerequisites("root", (!is_root).then(|| "not root".to_owned())) {
            return;
        }
        let (client, server) = connect(&TcpListener::bind("127.0.0.1:0").await.unwrap()).await;
        fchown(&client, Some(1234), None).unwrap();
        assert!(check(&server).unwrap_err().contains("user 1234, not 0"));
        assert!(check(&client).unwrap_err().contains("user 0, not 1234"));
    }
}
