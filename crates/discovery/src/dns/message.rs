//! DNS messages (RFC 1035, 2782, 3596, 6891): encodes queries and decodes five record types.

use std::net::{Ipv4Addr, Ipv6Addr};

/// The records that can be asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordType {
    /// IPv4 addresses.
    A,
    /// IPv6 addresses.
    Aaaa,
    /// Services with their ports.
    Srv,
    /// Mail servers.
    Mx,
    /// Name servers.
    Ns,
}

impl RecordType {
    /// The type that configurations call `name`.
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

    fn code(self) -> u16 {
        match self {
            Self::A => 1,
            Self::Ns => 2,
            Self::Mx => 15,
            Self::Aaaa => 28,
            Self::Srv => 33,
        }
    }
}

/// One answer; names end with a dot.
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
    /// A type that was not asked for.
    Other,
}

/// What a server said.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DnsResponse {
    /// 0 = good, 3 = there is no such name.
    pub(crate) code: u8,
    /// It did not fit.
    pub(crate) truncated: bool,
    pub(crate) records: Vec<Record>,
}

/// Bytes of an answer that we take over UDP.
pub(crate) const UDP_SIZE: u16 = 4096;
/// Bytes of a name at most.
const MAX_NAME: usize = 255;

/// A question. Over UDP it says how long the answer may be.
pub(crate) fn question(id: u16, name: &str, kind: RecordType, udp: bool) -> Result<Vec<u8>, String> {
    let mut out = Vec::with_capacity(64);
    for field in [id, 0x0100, 1, 0, 0, u16::from(udp)] {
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
    if out.len() - start > MAX_NAME {
        return Err(format!("{name:?} is too long for a domain name"));
    }
    out.extend(kind.code().to_be_bytes());
    out.extend(1_u16.to_be_bytes());
    if udp {
        out.extend([0, 0, 41]);
        out.extend(UDP_SIZE.to_be_bytes());
        out.extend([0; 6]);
    }
    Ok(out)
}

/// Reads the answer to `question`; `None` when it answers another one.
pub(crate) fn reply(bytes: &[u8], question: &[u8]) -> Result<Option<DnsResponse>, String> {
    let mut reader = Reader { bytes, at: 0 };
    let (id, flags) = (reader.u16()?, reader.u16()?);
    let (questions, answers) = (reader.u16()?, reader.u16()?);
    reader.skip(4)?;
    let mut asked = Reader { bytes: question, at: 12 };
    if id.to_be_bytes() != question[..2] || flags & 0x8000 == 0 {
        return Ok(None);
    }
    for _ in 0..questions {
        let name = reader.name()?;
        if !name.eq_ignore_ascii_case(&asked.name()?) || reader.u16()? != asked.u16()? {
            return Ok(None);
        }
        reader.skip(2)?;
        asked.at = 12;
    }
    let mut records = Vec::new();
    for _ in 0..answers {
        reader.name()?;
        let kind = reader.u16()?;
        reader.skip(6)?;
        let len = usize::from(reader.u16()?);
        let end = reader.at + len;
        if end > bytes.len() {
            return Err(SHORT.into());
        }
        records.push(reader.record(kind, len)?);
        reader.at = end;
    }
    let code = u8::try_from(flags & 0xf).unwrap_or_default();
    Ok(Some(DnsResponse { code, truncated: flags & 0x0200 != 0, records }))
}

const SHORT: &str = "the response is truncated";

struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], String> {
        let part = self.bytes.get(self.at..).and_then(|rest| rest.first_chunk::<N>());
        self.at += N;
        part.copied().ok_or_else(|| SHORT.to_owned())
    }

    fn u16(&mut self) -> Result<u16, String> {
        self.take().map(u16::from_be_bytes)
    }

    fn skip(&mut self, len: usize) -> Result<(), String> {
        self.at += len;
        if self.at > self.bytes.len() { Err(SHORT.into()) } else { Ok(()) }
    }

    /// A name with a dot at the end. What may be taken for a separator, or cannot be shown, is escaped as in zone files.
    fn name(&mut self) -> Result<String, String> {
        let (mut name, mut at, mut len) = (String::new(), self.at, 0);
        let mut end = None;
        loop {
            let first = *self.bytes.get(at).ok_or(SHORT)?;
            match first {
                0 => break,
                1..=63 => {
                    let label = self.bytes.get(at + 1..at + 1 + usize::from(first)).ok_or(SHORT)?;
                    for byte in label {
                        match byte {
                            b'.' | b'\\' => name.extend(['\\', char::from(*byte)]),
                            0x21..=0x7e => name.push(char::from(*byte)),
                            _ => name.push_str(&format!("\\{byte:03}")),
                        }
                    }
                    name.push('.');
                    at += label.len() + 1;
                    len += label.len() + 1;
                }
                0xc0.. => {
                    let second = *self.bytes.get(at + 1).ok_or(SHORT)?;
                    end.get_or_insert(at + 2);
                    let to = usize::from(u16::from_be_bytes([first & 0x3f, second]));
                    // Only backwards, so it ends.
                    if to >= at {
                        return Err("a name refers to a later one".into());
                    }
                    at = to;
                    len += 1;
                }
                _ => return Err("unknown kind of label".into()),
            }
            if len > MAX_NAME {
                return Err("a name is too long".into());
            }
        }
        self.at = end.unwrap_or(at + 1);
        Ok(if name.is_empty() { ".".into() } else { name })
    }

    fn record(&mut self, kind: u16, len: usize) -> Result<Record, String> {
        Ok(match (kind, len) {
            (1, 4) => Record::A(self.take::<4>()?.into()),
            (28, 16) => Record::Aaaa(self.take::<16>()?.into()),
            (2, _) => Record::Ns(self.name()?),
            (15, _) => {
                self.skip(2)?;
                Record::Mx(self.name()?)
            }
            (33, _) => {
                self.skip(4)?;
                let port = self.u16()?;
                Record::Srv { port, target: self.name()? }
            }
            _ => Record::Other,
        })
    }
}
