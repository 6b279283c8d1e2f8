//! Encodes DNS queries and decodes their responses, with `hickory-proto`.
//!
//! `hickory-resolver` reports only the outcome of the last search domain. A failing server would
//! then look like a name that does not exist, and remove its targets.

use hickory_proto::op::{Edns, Header, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{self, Name, RData};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder, DecodeError};

/// The DNS record types that can be queried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordType {
    /// `A` records: IPv4 addresses.
    A,
    /// `AAAA` records: IPv6 addresses.
    Aaaa,
    /// `SRV` records: the hosts and ports of a service.
    Srv,
    /// `MX` records: mail servers.
    Mx,
    /// `NS` records: name servers.
    Ns,
}

impl RecordType {
    /// Parses a record type as written in the configuration, ignoring case.
    pub fn parse(name: &str) -> Option<Self> {
        match name.to_ascii_uppercase().as_str() {
            "A" => Some(Self::A),
            "AAAA" => Some(Self::Aaaa),
            "SRV" => Some(Self::Srv),
            "MX" => Some(Self::Mx),
            "NS" => Some(Self::Ns),
            _ => None,
        }
    }
}

/// A decoded DNS response.
#[derive(Debug)]
pub(super) struct DnsResponse {
    pub(super) code: ResponseCode,
    /// Whether the response did not fit in a datagram. It then has no records.
    pub(super) truncated: bool,
    pub(super) records: Vec<RData>,
}

/// The maximum size in bytes of a response over UDP.
pub(super) const MAX_UDP_RESPONSE_BYTES: u16 = 4096;

/// Builds a query with a random ID. Over UDP, it has an EDNS record with the maximum response size.
pub(super) fn build_dns_query(
    name: &str,
    kind: RecordType,
    is_udp: bool,
) -> Result<Message, String> {
    let labels = name.trim_end_matches('.').split('.').map(str::as_bytes);
    let name =
        Name::from_labels(labels).map_err(|_| format!("{name:?} is not a valid domain name"))?;
    let kind = match kind {
        RecordType::A => rr::RecordType::A,
        RecordType::Aaaa => rr::RecordType::AAAA,
        RecordType::Srv => rr::RecordType::SRV,
        RecordType::Mx => rr::RecordType::MX,
        RecordType::Ns => rr::RecordType::NS,
    };
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(name, kind));
    if is_udp {
        (query.edns.insert(Edns::new())).set_max_payload(MAX_UDP_RESPONSE_BYTES);
    }
    Ok(query)
}

/// Decodes the response to `query`. Returns `None` if `bytes` is not a response to that query.
pub(super) fn decode_dns_response(
    bytes: &[u8],
    query: &Message,
) -> Result<Option<DnsResponse>, DecodeError> {
    let mut decoder = BinDecoder::new(bytes);
    let Header { metadata, counts } = Header::read(&mut decoder)?;
    if metadata.id != query.metadata.id || metadata.message_type != MessageType::Response {
        return Ok(None);
    }
    for _ in 0..counts.queries {
        if !query.queries.contains(&Query::read(&mut decoder)?) {
            return Ok(None);
        }
    }

    // A server may cut a truncated response in the middle of a record.
    let answers = if metadata.truncation {
        0
    } else {
        counts.answers
    };
    let records = (0..answers).map(|_| rr::Record::read(&mut decoder).map(|it| it.data));
    Ok(Some(DnsResponse {
        code: metadata.response_code,
        truncated: metadata.truncation,
        records: records.collect::<Result<_, _>>()?,
    }))
}
