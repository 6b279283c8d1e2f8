//! Queries the system's name servers in turn for a name and its expansions by the search list.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use http_client::api::ApiError;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use super::message::{DnsResponse, Record, RecordType, UDP_SIZE, question, reply};

/// There is no such name.
const NO_NAME: u8 = 3;

/// Which servers to ask, and how.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Resolver {
    pub(super) servers: Vec<SocketAddr>,
    /// Appended to names that are not whole.
    pub(super) search: Vec<String>,
    /// Names with so many dots are tried as they are first.
    pub(super) ndots: usize,
    /// How long to wait for each server.
    pub(super) timeout: Duration,
}

impl Resolver {
    /// What `file` says, which has the form of `resolv.conf(5)`.
    pub(super) async fn from_file(file: &Path) -> Result<Self, ApiError> {
        let text = tokio::fs::read_to_string(file).await;
        let text = text.map_err(|error| ApiError::other(format!("{}: {error}", file.display())))?;
        Ok(Self::parse(&text))
    }

    pub(super) fn parse(text: &str) -> Self {
        let mut found =
            Self { servers: Vec::new(), search: Vec::new(), ndots: 1, timeout: Duration::from_secs(5) };
        for line in text.lines() {
            let line = line.split(['#', ';']).next().unwrap_or_default();
            let words: Vec<&str> = line.split_whitespace().collect();
            match words.as_slice() {
                ["nameserver", address, ..] => {
                    // A zone says by which interface a link-local address is reached.
                    let address = address.split('%').next().unwrap_or_default();
                    found.servers.extend(address.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, 53)));
                }
                ["search" | "domain", domains @ ..] => {
                    found.search = domains.iter().map(|domain| (*domain).to_owned()).collect();
                }
                ["options", options @ ..] => {
                    for (name, value) in options.iter().filter_map(|option| option.split_once(':')) {
                        // As for Go's DNS library, anything but a number is 0.
                        let value: u32 = value.parse().unwrap_or(0);
                        match name {
                            "ndots" => found.ndots = value.min(15) as usize,
                            "timeout" => found.timeout = Duration::from_secs(value.clamp(1, 30).into()),
                            _ => {}
                        }
                    }
                }
                _ => {}
            }
        }
        if found.servers.is_empty() {
            found.servers.push(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 53));
        }
        found
    }

    /// The names that `name` may stand for, the likeliest first.
    fn candidates(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }
        let mut names: Vec<String> =
            self.search.iter().map(|domain| format!("{name}.{}", domain.trim_matches('.'))).collect();
        let is_whole = name.matches('.').count() >= self.ndots;
        names.insert(if is_whole { 0 } else { names.len() }, name.to_owned());
        names
    }

    /// The records of the first name that exists. None exist only when a server says so of each name.
    pub(super) async fn look_up(&self, name: &str, kind: RecordType) -> Result<Vec<Record>, ApiError> {
        let mut failure = None;
        for candidate in self.candidates(name) {
            match self.ask_any(&candidate, kind).await {
                Ok(reply) if reply.code == 0 => return Ok(reply.records),
                Ok(_) => {}
                Err(reason) => failure = Some(format!("{candidate}: {reason}")),
            }
        }
        match failure {
            Some(reason) => Err(ApiError::other(format!("could not resolve {name:?}: {reason}"))),
            None => Ok(Vec::new()),
        }
    }

    async fn ask_any(&self, name: &str, kind: RecordType) -> Result<DnsResponse, String> {
        let mut failures = Vec::new();
        for server in &self.servers {
            let answer = tokio::time::timeout(self.timeout, ask(*server, name, kind)).await;
            match answer.unwrap_or_else(|_| Err(format!("no response within {:?}", self.timeout))) {
                Ok(reply) if reply.code == 0 || reply.code == NO_NAME => return Ok(reply),
                Ok(reply) => failures.push(format!("{server} returned response code {}", reply.code)),
                Err(reason) => failures.push(format!("{server}: {reason}")),
            }
        }
        Err(failures.join(", "))
    }
}

/// Asks one server over UDP, and over TCP when the answer does not fit.
async fn ask(server: SocketAddr, name: &str, kind: RecordType) -> Result<DnsResponse, String> {
    let io = |error: io::Error| error.to_string();
    let id = RandomState::new().hash_one(name).to_be_bytes();
    let id = u16::from_be_bytes([id[0], id[1]]);
    let asked = question(id, name, kind, true)?;
    let own: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((own, 0)).await.map_err(io)?;
    socket.connect(server).await.map_err(io)?;
    socket.send(&asked).await.map_err(io)?;
    let mut buffer = vec![0; usize::from(UDP_SIZE)];
    loop {
        let len = socket.recv(&mut buffer).await.map_err(io)?;
        // Answers to others, and late ones, are waited past.
        match reply(&buffer[..len], &asked) {
            Ok(Some(reply)) if reply.truncated => break,
            Ok(Some(reply)) => return Ok(reply),
            Ok(None) | Err(_) => {}
        }
    }
    let asked = question(id, name, kind, false)?;
    let mut stream = TcpStream::connect(server).await.map_err(io)?;
    let len = u16::try_from(asked.len()).map_err(|error| error.to_string())?;
    stream.write_all(&[&len.to_be_bytes(), asked.as_slice()].concat()).await.map_err(io)?;
    let mut bytes = vec![0; usize::from(stream.read_u16().await.map_err(io)?)];
    stream.read_exact(&mut bytes).await.map_err(io)?;
    reply(&bytes, &asked)?.ok_or_else(|| "the response does not match the query".to_owned())
}
