//! Messages that nodes exchange about their remote write queues. A message consists of
//! little-endian 8-byte words, the first of which is the protocol version.

use std::sync::Arc;

use super::window::RecordSummary;
use crate::segment::Position;

const VERSION: u64 = 1;

/// A request for the queue records of a node that one endpoint has not yet confirmed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StatusRequest {
    /// The [`Status::session`] in which the requester obtained the position `after`. The session
    /// changes when the responder's remote write queue restarts.
    pub(super) session: u64,
    /// The requesting node already knows the responder's remote write queue records up to and
    /// including this position.
    pub(super) after: Position,
    /// Whether the requesting node's remote write queue is blocked by samples that the responding
    /// node has not yet sent.
    pub(super) is_urgent: bool,
    pub(crate) endpoint: String,
}

/// The response to a [`StatusRequest`]. The default is the response of a node that does not have
/// the endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Status {
    /// Identifies one run of the node's remote write queue, and changes when the queue is
    /// restarted.
    pub(super) session: u64,
    /// The endpoint has confirmed all records before this position.
    pub(super) confirmed: Position,
    /// Whether the remote write queue has further records beyond those listed in `records`.
    pub(super) has_more: bool,
    /// Whether the queue has a backlog: samples that were queued before a failed request or a
    /// restart, or that have waited well beyond `batch_send_deadline`.
    pub(super) has_backlog: bool,
    /// Whether the last request to the endpoint got no response at all.
    pub(super) cannot_connect: bool,
    pub(super) records: Vec<Arc<RecordSummary>>,
}

fn write_u64_words(out: &mut Vec<u8>, words: &[u64]) {
    out.extend(words.iter().flat_map(|word| word.to_le_bytes()));
}

fn read_u64_words<const N: usize>(input: &mut &[u8]) -> Option<[u64; N]> {
    let mut words = [0; N];
    for word in &mut words {
        let (bytes, rest) = input.split_first_chunk()?;
        (*word, *input) = (u64::from_le_bytes(*bytes), rest);
    }
    Some(words)
}

impl StatusRequest {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        write_u64_words(
            &mut out,
            &[
                VERSION,
                self.session,
                self.after.segment,
                self.after.offset,
                self.is_urgent.into(),
            ],
        );
        out.extend_from_slice(self.endpoint.as_bytes());
        out
    }

    pub(crate) fn decode(mut input: &[u8]) -> Option<Self> {
        let [VERSION, session, segment, offset, is_urgent] = read_u64_words(&mut input)? else {
            return None;
        };
        let endpoint = String::from_utf8(input.to_vec()).ok()?;
        Some(Self {
            session,
            after: Position { segment, offset },
            is_urgent: is_urgent != 0,
            endpoint,
        })
    }
}

impl Status {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        write_u64_words(
            &mut out,
            &[
                VERSION,
                self.session,
                self.confirmed.segment,
                self.confirmed.offset,
            ],
        );
        write_u64_words(
            &mut out,
            &[self.has_more, self.has_backlog, self.cannot_connect].map(u64::from),
        );
        for RecordSummary {
            position,
            received_at: received,
            keys,
        } in self.records.iter().map(Arc::as_ref)
        {
            write_u64_words(
                &mut out,
                &[
                    position.segment,
                    position.offset,
                    *received as u64,
                    keys.len() as u64,
                ],
            );
            keys.iter()
                .for_each(|(key, timestamp)| write_u64_words(&mut out, &[*key, *timestamp as u64]));
        }
        out
    }

    pub(super) fn decode(mut input: &[u8]) -> Option<Self> {
        let [VERSION, session, segment, offset] = read_u64_words(&mut input)? else {
            return None;
        };
        let confirmed = Position { segment, offset };
        let [has_more, has_backlog, cannot_connect] =
            read_u64_words(&mut input)?.map(|flag| flag != 0);

        let mut records = Vec::new();
        while !input.is_empty() {
            let [segment, offset, received, count] = read_u64_words(&mut input)?;
            let key =
                |_| read_u64_words(&mut input).map(|[key, timestamp]| (key, timestamp as i64));
            let keys = (0..count).map(key).collect::<Option<_>>()?;
            records.push(Arc::new(RecordSummary {
                position: Position { segment, offset },
                received_at: received as i64,
                keys,
            }));
        }
        Some(Self {
            session,
            confirmed,
            has_more,
            has_backlog,
            cannot_connect,
            records,
        })
    }
}

/// Fuzz target: checks that every status request or response that can be decoded is unchanged by
/// encoding and decoding it again.
///
/// # Panics
/// Panics if a round trip changes the message.
pub fn fuzz_status_messages(data: &[u8]) {
    if let Some(request) = StatusRequest::decode(data) {
        assert_eq!(StatusRequest::decode(&request.encode()), Some(request));
    }
    if let Some(status) = Status::decode(data) {
        assert_eq!(Status::decode(&status.encode()), Some(status));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_write_queue_status_messages_round_trip_and_corrupt_ones_do_not_panic() {
        let position = Position {
            segment: 3,
            offset: 16,
        };
        let record = Arc::new(RecordSummary {
            position,
            received_at: -1,
            keys: vec![(u64::MAX, i64::MIN), (2, 3)],
        });
        let status = Status {
            session: 9,
            has_more: true,
            records: vec![record; 2],
            ..Status::default()
        };
        let request = StatusRequest {
            session: 9,
            after: position,
            is_urgent: true,
            endpoint: "ä".into(),
        };

        assert_eq!(StatusRequest::decode(&request.encode()), Some(request));
        let bytes = status.encode();
        assert_eq!(Status::decode(&bytes), Some(status));

        for index in 0..bytes.len() {
            let mut corrupt = bytes.clone();
            corrupt[index] ^= 0xff;
            fuzz_status_messages(&corrupt);
            fuzz_status_messages(&bytes[..index]);
        }
    }
}
