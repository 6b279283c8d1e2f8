//! Finds protocol-error resets among outgoing HTTP/2 frames.

use std::io::IoSlice;

/// The last byte of the error code that tells a client to retry over HTTP/1.1. The other three
/// bytes are zero, as in the code that it replaces.
pub(super) const HTTP_1_1_REQUIRED: u8 = 0x0d;

/// The last byte of the error code for a protocol violation.
const PROTOCOL_ERROR: u8 = 0x01;

/// The type of the frames that reset a stream.
const RST_STREAM: u8 = 0x03;

/// The size of a frame header: length (3 bytes), type, flags and stream ID (4 bytes).
const FRAME_HEADER_BYTES: usize = 9;

/// Tracks the position in a stream of outgoing HTTP/2 frames.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ResetScanner {
    header: [u8; FRAME_HEADER_BYTES],
    /// Bytes of the header that have been seen.
    header_len: usize,
    /// Bytes of the payload that are still to come.
    payload_remaining: usize,
}

impl ResetScanner {
    /// Returns the offset in `slices` of the next error code byte that must be replaced, if any.
    pub(super) fn find_protocol_error(&self, slices: &[IoSlice<'_>]) -> Option<usize> {
        let mut lookahead = *self;
        let mut slice_start = 0;
        for slice in slices {
            match lookahead.scan_frames(slice, true) {
                Some(offset) => return Some(slice_start + offset),
                None => slice_start += slice.len(),
            }
        }
        None
    }

    /// Records that the first `count` bytes of `slices` were written.
    pub(super) fn record_written(&mut self, slices: &[IoSlice<'_>], mut count: usize) {
        for slice in slices {
            let slice_count = count.min(slice.len());
            self.scan_frames(&slice[..slice_count], false);
            count -= slice_count;
        }
    }

    /// Advances over `bytes`. With `stop_at_error`, stops at an error code that must be replaced
    /// and returns its offset.
    fn scan_frames(&mut self, bytes: &[u8], stop_at_error: bool) -> Option<usize> {
        let mut index = 0;
        while index < bytes.len() {
            if self.header_len < FRAME_HEADER_BYTES {
                self.header[self.header_len] = bytes[index];
                self.header_len += 1;
                index += 1;
                if self.header_len == FRAME_HEADER_BYTES {
                    self.payload_remaining = usize::from(self.header[0]) << 16
                        | usize::from(self.header[1]) << 8
                        | usize::from(self.header[2]);
                }
            } else {
                // All error codes in use are small, so the last of their four bytes identifies
                // them.
                let is_code_byte = self.header[3] == RST_STREAM && self.payload_remaining == 1;
                if stop_at_error && is_code_byte && bytes[index] == PROTOCOL_ERROR {
                    return Some(index);
                }
                let step = if self.header[3] == RST_STREAM {
                    1
                } else {
                    self.payload_remaining.min(bytes.len() - index)
                };
                self.payload_remaining -= step;
                index += step;
            }
            if self.header_len == FRAME_HEADER_BYTES && self.payload_remaining == 0 {
                self.header_len = 0;
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let mut out = vec![0, 0, payload.len() as u8, kind, 0, 0, 0, 0, 1];
        out.extend_from_slice(payload);
        out
    }

    #[test]
    fn only_protocol_error_resets_are_found() {
        let frames = [
            encode_frame(4, &[]),
            encode_frame(0, &[0, 0, 0, 1, 3, 0, 0, 1]),
            encode_frame(RST_STREAM, &[0, 0, 0, 8]),
            encode_frame(RST_STREAM, &[0, 0, 0, PROTOCOL_ERROR]),
            encode_frame(1, &[1; 30]),
        ]
        .concat();
        let expected = 9 + 17 + 13 + 12;

        // The result must not depend on the size of the writes.
        for step in 1..frames.len() {
            let mut resets = ResetScanner::default();
            let mut position = 0;
            let mut found = Vec::new();
            while position < frames.len() {
                let slices = frames[position..].chunks(5).map(IoSlice::new).collect::<Vec<_>>();
                let count = match resets.find_protocol_error(&slices) {
                    Some(0) => {
                        found.push(position);
                        1
                    }
                    Some(before) => before.min(step),
                    None => step.min(frames.len() - position),
                };
                resets.record_written(&slices, count);
                position += count;
            }
            assert_eq!(found, [expected], "{step} bytes at a time");
        }
    }
}
