//! Messages that nodes exchange about their queues. They are little-endian words of 8 bytes, the first of
//! which is the version.

use std::sync::Arc;

use super::window::Summary;
use crate::segment::Position;

const VERSION: u64 = 1;

/// Asks a node what it still has for a receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StatusRequest {
    /// The [`Status::session`] that `after` belongs to.
    pub(super) session: u64,
    /// Records up to this one are known.
    pub(super) after: Position,
    /// The asking node waits for samples of the asked one.
    pub(super) urgent: bool,
    pub(crate) receiver: String,
}

/// The response. The default is that of a node without this receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Status {
    /// Changes when the queue is restarted.
    pub(super) session: u64,
    /// The receiver has confirmed all records before this.
    pub(super) confirmed: Position,
    /// The queue goes on after `records`.
    pub(super) has_more: bool,
    /// Samples have waited through a failed request or a restart, or for longer than batching explains.
    pub(super) has_backlog: bool,
    /// The last request got no response at all.
    pub(super) cannot_connect: bool,
    pub(super) records: Vec<Arc<Summary>>,
}

fn put(out: &mut Vec<u8>, words: &[u64]) {
    out.extend(words.iter().flat_map(|word| word.to_le_bytes()));
}

fn take<const N: usize>(input: &mut &[u8]) -> Option<[u64; N]> {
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
        put(&mut out, &[VERSION, self.session, self.after.segment, self.after.offset, self.urgent.into()]);
        out.extend_from_slice(self.receiver.as_bytes());
        out
    }

    pub(crate) fn decode(mut input: &[u8]) -> Option<Self> {
        let [VERSION, session, segment, offset, urgent] = take(&mut input)? else { return None };
        let receiver = String::from_utf8(input.to_vec()).ok()?;
        Some(Self { session, after: Position { segment, offset }, urgent: urgent != 0, receiver })
    }
}

impl Status {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put(&mut out, &[VERSION, self.session, self.confirmed.segment, self.confirmed.offset]);
        put(&mut out, &[self.has_more, self.has_backlog, self.cannot_connect].map(u64::from));
        for Summary { at, received, keys } in self.records.iter().map(Arc::as_ref) {
            put(&mut out, &[at.segment, at.offset, *received as u64, keys.len() as u64]);
            keys.iter().for_each(|(key, timestamp)| put(&mut out, &[*key, *timestamp as u64]));
        }
        out
    }

    pub(super) fn decode(mut input: &[u8]) -> Option<Self> {
        let [VERSION, session, segment, offset] = take(&mut input)? else { return None };
        let confirmed = Position { segment, offset };
        let [has_more, has_backlog, cannot_connect] = take(&mut input)?.map(|flag| flag != 0);
        let mut records = Vec::new();
        while !input.is_empty() {
            let [segment, offset, received, count] = take(&mut input)?;
            let key = |_| take(&mut input).map(|[key, timestamp]| (key, timestamp as i64));
            let keys = (0..count).map(key).collect::<Option<_>>()?;
            records.push(Arc::new(Summary {
                at: Position { segment, offset },
                received: received as i64,
                keys,
            }));
        }
        Some(Self { session, confirmed, has_more, has_backlog, cannot_connect, records })
    }
}

/// For the fuzz target: what decodes must survive a round trip.
///
/// # Panics
/// When it does not.
pub fn fuzz(data: &[u8]) {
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
    fn messages_round_trip_and_damaged_ones_do_not_panic() {
        let at = Position { segment: 3, offset: 16 };
        let record = Arc::new(Summary { at, received: -1, keys: vec![(u64::MAX, i64::MIN), (2, 3)] });
        let status = Status { session: 9, has_more: true, records: vec![record; 2], ..Status::default() };
        let request = StatusRequest { session: 9, after: at, urgent: true, receiver: "ä".into() };
        assert_eq!(StatusRequest::decode(&request.encode()), Some(request));
        let bytes = status.encode();
        assert_eq!(Status::decode(&bytes), Some(status));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0xff;
            fuzz(&damaged);
            fuzz(&bytes[..at]);
        }
    }
}
