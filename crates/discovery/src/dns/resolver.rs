//! A DNS resolver that queries the system's name servers in turn, for a name and for its expansions
//! with the search domains.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RData;
use http_client::api::ApiError;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use super::message::{
    DnsResponse, MAX_UDP_RESPONSE_BYTES, RecordType, build_dns_query, decode_dns_response,
};

/// The name servers to query and the options from `resolv.conf`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Resolver {
    pub(super) servers: Vec<SocketAddr>,
    /// Search domains, appended to names that are not fully qualified.
    pub(super) search: Vec<String>,
    /// Names with at least this many dots are tried without a search domain first.
    pub(super) ndots: usize,
    /// How long to wait for the response of each name server.
    pub(super) timeout: Duration,
}

impl Resolver {
    /// Reads the resolver settings from `file`, which has the format of `resolv.conf(5)`.
    pub(super) async fn from_file(file: &Path) -> Result<Self, ApiError> {
        let text = tokio::fs::read_to_string(file).await;
        let text =
            text.map_err(|error| ApiError::from_message(format!("{}: {error}", file.display())))?;
        Ok(Self::parse(&text))
    }

    pub(super) fn parse(text: &str) -> Self {
        let mut resolver = Self {
            servers: Vec::new(),
            search: Vec::new(),
            ndots: 1,
            timeout: Duration::from_secs(5),
        };

        for line in text.lines() {
            let line = line.split(['#', ';']).next().unwrap_or_default();
            let words: Vec<&str> = line.split_whitespace().collect();
            match words.as_slice() {
                ["nameserver", address, ..] => {
                    // Strip the IPv6 zone, which names the interface of a link-local address.
                    let address = address.split('%').next().unwrap_or_default();
                    resolver.servers.extend(
                        address
                            .parse::<IpAddr>()
                            .ok()
                            .map(|ip| SocketAddr::new(ip, 53)),
                    );
                }
                ["search" | "domain", domains @ ..] => {
                    resolver.search = domains.iter().map(|domain| (*domain).to_owned()).collect();
                }
                ["options", options @ ..] => {
                    for (name, value) in options.iter().filter_map(|option| option.split_once(':'))
                    {
                        // As in Go's DNS library, an option value that is not a number counts as 0.
                        let value: u32 = value.parse().unwrap_or(0);
                        match name {
                            "ndots" => resolver.ndots = value.min(15) as usize,
                            "timeout" => {
                                resolver.timeout = Duration::from_secs(value.clamp(1, 30).into())
                            }
                            _ => {}
                        }
                    }
                }
                _ => {}
            }
        }

        if resolver.servers.is_empty() {
            resolver
                .servers
                .push(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 53));
        }
        resolver
    }

    /// Expands `name` with the search list. Returns the names in the order in which to try them.
    fn expand_with_search_domains(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }
        let mut names: Vec<String> = self
            .search
            .iter()
            .map(|domain| format!("{name}.{}", domain.trim_matches('.')))
            .collect();
        let has_enough_dots = name.matches('.').count() >= self.ndots;
        names.insert(
            if has_enough_dots { 0 } else { names.len() },
            name.to_owned(),
        );
        names
    }

    /// Returns the records of the first candidate name that exists. If none exists, the result is
    /// empty only if every candidate returned NXDOMAIN; otherwise it is an error.
    pub(super) async fn look_up_records(
        &self,
        name: &str,
        kind: RecordType,
    ) -> Result<Vec<RData>, ApiError> {
        let mut failure = None;
        for candidate in self.expand_with_search_domains(name) {
            match self.query_name_servers_in_turn(&candidate, kind).await {
                Ok(reply) if reply.code == ResponseCode::NoError => return Ok(reply.records),
                Ok(_) => {}
                Err(reason) => failure = Some(format!("{candidate}: {reason}")),
            }
        }
        match failure {
            Some(reason) => Err(ApiError::from_message(format!(
                "could not resolve {name:?}: {reason}"
            ))),
            None => Ok(Vec::new()),
        }
    }

    async fn query_name_servers_in_turn(
        &self,
        name: &str,
        kind: RecordType,
    ) -> Result<DnsResponse, String> {
        let mut failures = Vec::new();
        for server in &self.servers {
            let result =
                tokio::time::timeout(self.timeout, query_server(*server, name, kind)).await;
            match result
                .unwrap_or_else(|_| Err(format!("no valid response within {:?}", self.timeout)))
            {
                Ok(reply)
                    if matches!(reply.code, ResponseCode::NoError | ResponseCode::NXDomain) =>
                {
                    return Ok(reply);
                }
                Ok(reply) => failures.push(format!(
                    "{server} returned response code {}",
                    u16::from(reply.code)
                )),
                Err(reason) => failures.push(format!("{server}: {reason}")),
            }
        }
        Err(failures.join(", "))
    }
}

/// Queries one server over UDP, and retries over TCP if the response is truncated.
async fn query_server(
    server: SocketAddr,
    name: &str,
    kind: RecordType,
) -> Result<DnsResponse, String> {
    let to_message = |error: io::Error| error.to_string();
    let query = build_dns_query(name, kind, true)?;
    let encoded = query.to_vec().map_err(|error| error.to_string())?;

    let local_ip: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((local_ip, 0)).await.map_err(to_message)?;
    socket.connect(server).await.map_err(to_message)?;
    socket.send(&encoded).await.map_err(to_message)?;

    let mut buffer = vec![0; usize::from(MAX_UDP_RESPONSE_BYTES)];
    loop {
        let len = socket.recv(&mut buffer).await.map_err(to_message)?;
        // Ignore malformed responses and responses to other or earlier queries.
        match decode_dns_response(&buffer[..len], &query) {
            Ok(Some(reply)) if reply.truncated => break,
            Ok(Some(reply)) => return Ok(reply),
            Ok(None) | Err(_) => {}
        }
    }

    let query = build_dns_query(name, kind, false)?;
    let encoded = query.to_vec().map_err(|error| error.to_string())?;
    let mut stream = TcpStream::connect(server).await.map_err(to_message)?;
    let len = u16::try_from(encoded.len()).map_err(|error| error.to_string())?;
    stream
        .write_all(&[&len.to_be_bytes(), encoded.as_slice()].concat())
        .await
        .map_err(to_message)?;
    let mut bytes = vec![0; usize::from(stream.read_u16().await.map_err(to_message)?)];
    stream.read_exact(&mut bytes).await.map_err(to_message)?;
    match decode_dns_response(&bytes, &query).map_err(|error| error.to_string())? {
        Some(reply) if reply.truncated => Err("the response is too large even for TCP".to_owned()),
        Some(reply) => Ok(reply),
        None => Err("the response does not match the query".to_owned()),
    }
}
