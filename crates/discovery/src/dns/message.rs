//! DNS messages (RFC 1035, 2782, 3596, 6891): encodes queries and decodes five record types.

use std::net::{Ipv4Addr, Ipv6Addr};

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

    fn type_code(self) -> u16 {
        match self {
            Self::A => 1,
            Self::Ns => 2,
            Self::Mx => 15,
            Self::Aaaa => 28,
            Self::Srv => 33,
        }
    }
}

/// A record from the answer section of a DNS response. Names end with a dot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    A(Ipv4Addr),
    Aaaa(Ipv6Addr),
    Srv {
        target: String,
        port: u16,
    },
    Mx(String),
    Ns(String),
    /// A record of an unsupported type, such as CNAME.
    Other,
}

/// A decoded DNS response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DnsResponse {
    /// The response code: 0 is success, 3 means that the name does not exist.
    pub(crate) code: u8,
    /// Whether the response was truncated because it did not fit in a datagram. It then has no
    /// records.
    pub(crate) truncated: bool,
    pub(crate) records: Vec<Record>,
}

/// The maximum size in bytes of a response over UDP.
pub(crate) const MAX_UDP_RESPONSE_BYTES: u16 = 4096;
/// The maximum length of a domain name in bytes.
const MAX_NAME_BYTES: usize = 255;

/// Encodes a DNS query. Over UDP, it includes an EDNS record with the maximum response size.
pub(crate) fn encode_dns_query(
    id: u16,
    name: &str,
    kind: RecordType,
    is_udp: bool,
) -> Result<Vec<u8>, String> {
    let mut out = Vec::with_capacity(64);
    for field in [id, 0x0100, 1, 0, 0, u16::from(is_udp)] {
        out.extend(field.to_be_bytes());
    }

    let start = out.len();
    for label in name.trim_end_matches('.').split('.') {
        match u8::try_from(label.len()) {
            Ok(len @ 1..=63) => out.push(len),
            _ => return Err(format!("{name:?} is not a valid domain name")),
        }
        out.extend(label.as_bytes());
    }
    out.push(0);
    if out.len() - start > MAX_NAME_BYTES {
        return Err(format!("{name:?} is too long for a domain name"));
    }

    out.extend(kind.type_code().to_be_bytes());
    out.extend(1_u16.to_be_bytes());
    if is_udp {
        out.extend([0, 0, 41]);
        out.extend(MAX_UDP_RESPONSE_BYTES.to_be_bytes());
        out.extend([0; 6]);
    }
    Ok(out)
}

/// Decodes the response to `query`. Returns `None` if `bytes` is not a response to that query.
pub(crate) fn decode_dns_response(
    bytes: &[u8],
    query: &[u8],
) -> Result<Option<DnsResponse>, String> {
    let mut reader = Reader { bytes, position: 0 };
    let id = reader.read_u16()?;
    let flags = reader.read_u16()?;
    let question_count = reader.read_u16()?;
    let answer_count = reader.read_u16()?;
    reader.skip_bytes(4)?;

    let mut query_reader = Reader {
        bytes: query,
        position: 12,
    };
    if id.to_be_bytes() != query[..2] || flags & 0x8000 == 0 {
        return Ok(None);
    }
    for _ in 0..question_count {
        let name = reader.read_domain_name()?;
        if !name.eq_ignore_ascii_case(&query_reader.read_domain_name()?)
            || reader.read_u16()? != query_reader.read_u16()?
        {
            return Ok(None);
        }
        reader.skip_bytes(2)?;
        query_reader.position = 12;
    }

    // A server may cut a truncated response in the middle of a record.
    let truncated = flags & 0x0200 != 0;
    let mut records = Vec::new();
    for _ in 0..if truncated { 0 } else { answer_count } {
        reader.read_domain_name()?;
        let kind = reader.read_u16()?;
        reader.skip_bytes(6)?;
        let len = usize::from(reader.read_u16()?);
        let end = reader.position + len;
        if end > bytes.len() {
            return Err(TRUNCATED_ERROR.into());
        }
        records.push(reader.read_dns_record(kind, len)?);
        reader.position = end;
    }

    let code = u8::try_from(flags & 0xf).unwrap_or_default();
    Ok(Some(DnsResponse {
        code,
        truncated,
        records,
    }))
}

const TRUNCATED_ERROR: &str = "the response is truncated";

struct Reader<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl Reader<'_> {
    fn read_byte_array<const N: usize>(&mut self) -> Result<[u8; N], String> {
        let part = self
            .bytes
            .get(self.position..)
            .and_then(|rest| rest.first_chunk::<N>());
        self.position += N;
        part.copied().ok_or_else(|| TRUNCATED_ERROR.to_owned())
    }

    fn read_u16(&mut self) -> Result<u16, String> {
        self.read_byte_array().map(u16::from_be_bytes)
    }

    fn skip_bytes(&mut self, len: usize) -> Result<(), String> {
        self.position += len;
        if self.position > self.bytes.len() {
            Err(TRUNCATED_ERROR.into())
        } else {
            Ok(())
        }
    }

    /// Reads a domain name, with a trailing dot. Separators and unprintable bytes inside a label
    /// are escaped as in zone files.
    fn read_domain_name(&mut self) -> Result<String, String> {
        let mut name = String::new();
        let mut position = self.position;
        let mut len = 0;
        let mut end = None;

        loop {
            let first = *self.bytes.get(position).ok_or(TRUNCATED_ERROR)?;
            match first {
                0 => break,
                1..=63 => {
                    let label = self
                        .bytes
                        .get(position + 1..position + 1 + usize::from(first))
                        .ok_or(TRUNCATED_ERROR)?;
                    for byte in label {
                        match byte {
                            b'.' | b'\\' => name.extend(['\\', char::from(*byte)]),
                            0x21..=0x7e => name.push(char::from(*byte)),
                            _ => name.push_str(&format!("\\{byte:03}")),
                        }
                    }
                    name.push('.');
                    position += label.len() + 1;
                    len += label.len() + 1;
                }
                0xc0.. => {
                    let second = *self.bytes.get(position + 1).ok_or(TRUNCATED_ERROR)?;
                    end.get_or_insert(position + 2);
                    let pointer = usize::from(u16::from_be_bytes([first & 0x3f, second]));
                    // Compression pointers must point backwards, so that decoding terminates.
                    if pointer >= position {
                        return Err("a name refers to a later one".into());
                    }
                    position = pointer;
                    len += 1;
                }
                _ => return Err("unknown kind of label".into()),
            }
            if len > MAX_NAME_BYTES {
                return Err("a name is too long".into());
            }
        }

        self.position = end.unwrap_or(position + 1);
        Ok(if name.is_empty() { ".".into() } else { name })
    }

    fn read_dns_record(&mut self, kind: u16, len: usize) -> Result<Record, String> {
        Ok(match (kind, len) {
            (1, 4) => Record::A(self.read_byte_array::<4>()?.into()),
            (28, 16) => Record::Aaaa(self.read_byte_array::<16>()?.into()),
            (2, _) => Record::Ns(self.read_domain_name()?),
            (15, _) => {
                self.skip_bytes(2)?;
                Record::Mx(self.read_domain_name()?)
            }
            (33, _) => {
                self.skip_bytes(4)?;
                let port = self.read_u16()?;
                Record::Srv {
                    port,
                    target: self.read_domain_name()?,
                }
            }
            _ => Record::Other,
        })
    }
}
