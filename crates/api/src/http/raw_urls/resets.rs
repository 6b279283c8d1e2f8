//! Finds protocol-error resets among outgoing HTTP/2 frames.

use std::io::IoSlice;

/// The last byte of the code that tells a client to ask by HTTP/1.1. The other three are zero, as in the code that it
/// takes the place of.
pub(super) const HTTP_1_1_REQUIRED: u8 = 0x0d;

/// The last byte of the code for a request that breaks the protocol.
const PROTOCOL_ERROR: u8 = 0x01;

/// The type of frames that end a stream.
const RST_STREAM: u8 = 0x03;

/// Bytes before the payload of a frame: its length (3), type, flags, stream (4).
const HEADER: usize = 9;

/// The place in the stream of frames.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ResetScanner {
    header: [u8; HEADER],
    /// Bytes of the header that have been seen.
    seen: usize,
    /// Bytes of the payload that are still to come.
    left: usize,
}

impl ResetScanner {
    /// How many of the bytes in `slices` stand before the next code that must be changed, if there is one.
    pub(super) fn find(&self, slices: &[IoSlice<'_>]) -> Option<usize> {
        let mut ahead = *self;
        let mut before = 0;
        for slice in slices {
            match ahead.pass(slice, true) {
                Some(at) => return Some(before + at),
                None => before += slice.len(),
            }
        }
        None
    }

    /// Notes that the first `count` bytes of `slices` went out.
    pub(super) fn written(&mut self, slices: &[IoSlice<'_>], mut count: usize) {
        for slice in slices {
            let here = count.min(slice.len());
            self.pass(&slice[..here], false);
            count -= here;
        }
    }

    /// Passes over `bytes`; with `stop`, only up to a code that must be changed, whose place it gives.
    fn pass(&mut self, bytes: &[u8], stop: bool) -> Option<usize> {
        let mut at = 0;
        while at < bytes.len() {
            if self.seen < HEADER {
                self.header[self.seen] = bytes[at];
                self.seen += 1;
                at += 1;
                if self.seen == HEADER {
                    self.left = usize::from(self.header[0]) << 16
                        | usize::from(self.header[1]) << 8
                        | usize::from(self.header[2]);
                }
            } else {
                // The codes in use are small: the last of the four bytes says all.
                let code = self.header[3] == RST_STREAM && self.left == 1;
                if stop && code && bytes[at] == PROTOCOL_ERROR {
                    return Some(at);
                }
                let step = if self.header[3] == RST_STREAM { 1 } else { self.left.min(bytes.len() - at) };
                self.left -= step;
                at += step;
            }
            if self.seen == HEADER && self.left == 0 {
                self.seen = 0;
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let mut out = vec![0, 0, payload.len() as u8, kind, 0, 0, 0, 0, 1];
        out.extend_from_slice(payload);
        out
    }

    #[test]
    fn only_resets_for_a_broken_protocol_are_found() {
        let all = [
            frame(4, &[]),
            frame(0, &[0, 0, 0, 1, 3, 0, 0, 1]),
            frame(RST_STREAM, &[0, 0, 0, 8]),
            frame(RST_STREAM, &[0, 0, 0, PROTOCOL_ERROR]),
            frame(1, &[1; 30]),
        ]
        .concat();
        let expected = 9 + 17 + 13 + 12;
        // However much goes out at once.
        for step in 1..all.len() {
            let (mut resets, mut at) = (ResetScanner::default(), 0);
            let mut found = Vec::new();
            while at < all.len() {
                let slices = all[at..].chunks(5).map(IoSlice::new).collect::<Vec<_>>();
                let count = match resets.find(&slices) {
                    Some(0) => {
                        found.push(at);
                        1
                    }
                    Some(before) => before.min(step),
                    None => step.min(all.len() - at),
                };
                resets.written(&slices, count);
                at += count;
            }
            assert_eq!(found, [expected], "{step} bytes at a time");
        }
    }
}
