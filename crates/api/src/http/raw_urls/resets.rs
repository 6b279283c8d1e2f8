//! Finds the `RST_STREAM` frames with `PROTOCOL_ERROR` among outgoing HTTP/2 frames, so that their
//! error code can be replaced.

use std::io::IoSlice;

/// The last byte of the HTTP/2 error code that makes a client retry over HTTP/1.1. The other three
/// bytes are zero, as in the code that it replaces.
pub(super) const HTTP_1_1_REQUIRED: u8 = 0x0d;

/// The last byte of the HTTP/2 error code for a protocol violation.
const PROTOCOL_ERROR: u8 = 0x01;

/// The type of the HTTP/2 frames that reset a stream.
const RST_STREAM: u8 = 0x03;

/// The size of an HTTP/2 frame header: length (3 bytes), type, flags and stream ID (4 bytes).
const FRAME_HEADER_BYTES: usize = 9;

/// Tracks the position in a stream of outgoing HTTP/2 frames, to find the stream resets among them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ResetScanner {
    header: [u8; FRAME_HEADER_BYTES],
    /// The number of bytes of the current HTTP/2 frame's header that have been scanned.
    header_len: usize,
    /// The number of bytes of the current HTTP/2 frame's payload that have not been scanned yet.
    payload_remaining: usize,
}

impl ResetScanner {
    /// Returns the offset in `slices` of the last byte of the next `PROTOCOL_ERROR` code in a
    /// stream reset, if there is one.
    pub(super) fn find_protocol_error(&self, slices: &[IoSlice<'_>]) -> Option<usize> {
        let mut lookahead = *self;
        let mut slice_start = 0;
        for slice in slices {
            match lookahead.scan_http2_frames(slice, true) {
                Some(offset) => return Some(slice_start + offset),
                None => slice_start += slice.len(),
            }
        }
        None
    }

    /// Advances the frame scanner over the first `count` bytes of `slices`, which were written to
    /// the connection.
    pub(super) fn advance_over_written_bytes(&mut self, slices: &[IoSlice<'_>], mut count: usize) {
        for slice in slices {
            let slice_count = count.min(slice.len());
            self.scan_http2_frames(&slice[..slice_count], false);
            count -= slice_count;
        }
    }

    /// Advances over the HTTP/2 frames in `bytes`. With `stop_at_error`, stops at the
    /// `PROTOCOL_ERROR` code of a stream reset and returns its offset.
    fn scan_http2_frames(&mut self, bytes: &[u8], stop_at_error: bool) -> Option<usize> {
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
                // All HTTP/2 error codes in use are small, so the last of their four bytes
                // identifies them.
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

    fn encode_http2_frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let mut out = vec![0, 0, payload.len() as u8, kind, 0, 0, 0, 0, 1];
        out.extend_from_slice(payload);
        out
    }

    #[test]
    fn only_http2_stream_resets_with_protocol_error_are_found() {
        let frames = [
            encode_http2_frame(4, &[]),
            encode_http2_frame(0, &[0, 0, 0, 1, 3, 0, 0, 1]),
            encode_http2_frame(RST_STREAM, &[0, 0, 0, 8]),
            encode_http2_frame(RST_STREAM, &[0, 0, 0, PROTOCOL_ERROR]),
            encode_http2_frame(1, &[1; 30]),
        ]
        .concat();
        let expected = 9 + 17 + 13 + 12;

        // The scanner must find the same reset whatever the size of the writes.
        for step in 1..frames.len() {
            let mut resets = ResetScanner::default();
            let mut position = 0;
            let mut found = Vec::new();
            while position < frames.len() {
                let slices = frames[position..]
                    .chunks(5)
                    .map(IoSlice::new)
                    .collect::<Vec<_>>();
                let count = match resets.find_protocol_error(&slices) {
                    Some(0) => {
                        found.push(position);
                        1
                    }
                    Some(before) => before.min(step),
                    None => step.min(frames.len() - position),
                };
                resets.advance_over_written_bytes(&slices, count);
                position += count;
            }
            assert_eq!(found, [expected], "{step} bytes at a time");
        }
    }
}
