//! Locates the URLs in the bytes of an HTTP/1 connection. Bodies are skipped by their lengths. From
//! the first unexpected input on, bytes pass through unchanged for the HTTP library to reject.

/// The number of bytes that the scanner keeps of each line of a request, which is enough for the
/// headers that specify the body length.
const MAX_LINE_BYTES: usize = 64;

/// The part of an HTTP/1 request that the scanner expects next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Part {
    /// The scanner is in the HTTP method, which ends at a space.
    #[default]
    Method,
    /// The scanner is in the request URL, which ends at a space.
    Url,
    /// The scanner is in the HTTP version, which ends the request line.
    Version,
    /// The scanner is in the header lines of a request.
    Headers,
    /// The scanner is in a request body of known length, with this many bytes remaining.
    Body(u64),
    /// The scanner is in the line that gives the length of the next chunk of a chunked body.
    ChunkLength,
    /// The scanner is in a chunk of a chunked body, with this many bytes remaining.
    Chunk(u64),
    /// The scanner is in the line break that follows a chunk of a chunked body.
    ChunkEnd,
    /// The scanner is in the trailer lines after the last chunk of a chunked body.
    Trailers,
    /// The input was not HTTP/1, so the connection is no longer scanned.
    Unrecognized,
}

/// The length of a request body, as declared by its headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum BodyLength {
    #[default]
    None,
    Bytes(u64),
    Chunked,
}

/// Tracks the position in a stream of HTTP/1 requests, in order to escape their URLs.
#[derive(Debug, Default)]
pub(super) struct RequestScanner {
    part: Part,
    length: BodyLength,
    /// The first bytes of the line or HTTP method that is being scanned.
    line: Vec<u8>,
    /// Whether the current line was longer than [`MAX_LINE_BYTES`].
    is_truncated: bool,
}

/// Returns whether the HTTP library rejects `byte` in a URL or ends the URL there, while Go's
/// server accepts it.
fn url_byte_needs_escaping(byte: u8) -> bool {
    matches!(byte, b'"' | b'<' | b'>' | b'`' | b'#' | 0x80..)
}

impl RequestScanner {
    /// Scans the next `bytes` of the connection and percent-encodes those in URLs that need it.
    /// Returns `None` if nothing changes.
    pub(super) fn escape_urls(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut out: Option<Vec<u8>> = None;
        let mut index = 0;
        while index < bytes.len() {
            let from = index;
            match self.part {
                Part::Unrecognized => index = bytes.len(),
                Part::Body(remaining) => {
                    index = self.skip_body_bytes(remaining, bytes, index, Part::Body, Part::Method)
                }
                Part::Chunk(remaining) => {
                    index =
                        self.skip_body_bytes(remaining, bytes, index, Part::Chunk, Part::ChunkEnd)
                }
                Part::Url => {
                    index += 1;
                    match bytes[from] {
                        b' ' => self.part = Part::Version,
                        b'\r' | b'\n' => self.part = Part::Unrecognized,
                        byte if url_byte_needs_escaping(byte) => {
                            out.get_or_insert_with(|| bytes[..from].to_vec())
                                .extend_from_slice(format!("%{byte:02X}").as_bytes());
                            continue;
                        }
                        _ => {}
                    }
                }
                _ => {
                    index += 1;
                    self.scan_http_line_byte(bytes[from]);
                }
            }

            if let Some(out) = &mut out {
                out.extend_from_slice(&bytes[from..index]);
            }
        }
        out
    }

    /// Skips up to `remaining` bytes of a body from `start` on, and returns the position after
    /// them.
    fn skip_body_bytes(
        &mut self,
        remaining: u64,
        bytes: &[u8],
        start: usize,
        unfinished: fn(u64) -> Part,
        next_part: Part,
    ) -> usize {
        let skipped = usize::try_from(remaining)
            .unwrap_or(usize::MAX)
            .min(bytes.len() - start);
        let remaining = remaining - skipped as u64;
        self.part = if remaining == 0 {
            next_part
        } else {
            unfinished(remaining)
        };
        start + skipped
    }

    /// Consumes one byte of a line-based part of an HTTP request, such as a header, and advances to
    /// the next part at the end of the line.
    fn scan_http_line_byte(&mut self, byte: u8) {
        let is_end = byte
            == if self.part == Part::Method {
                b' '
            } else {
                b'\n'
            };
        if !is_end {
            // Ignore line breaks before the HTTP method, because empty lines may precede a request.
            let is_leading_newline =
                self.part == Part::Method && self.line.is_empty() && matches!(byte, b'\r' | b'\n');
            if self.line.len() == MAX_LINE_BYTES {
                self.is_truncated = true;
            } else if !is_leading_newline {
                self.line.push(byte);
            }
            return;
        }

        let line = std::mem::take(&mut self.line);
        let is_complete = !std::mem::take(&mut self.is_truncated);
        let text = line.strip_suffix(b"\r").unwrap_or(&line);
        self.part = match self.part {
            Part::Method => match text {
                // `PRI` starts a connection of HTTP/2.
                b"PRI" | b"CONNECT" => Part::Unrecognized,
                text if is_complete && text.iter().all(u8::is_ascii_graphic) => Part::Url,
                _ => Part::Unrecognized,
            },
            Part::Version => {
                self.length = BodyLength::None;
                Part::Headers
            }
            Part::Headers if text.is_empty() => match self.length {
                BodyLength::None | BodyLength::Bytes(0) => Part::Method,
                BodyLength::Bytes(count) => Part::Body(count),
                BodyLength::Chunked => Part::ChunkLength,
            },
            Part::Headers => match parse_http_body_length_header(text, is_complete) {
                Ok(length) => {
                    if self.length != BodyLength::Chunked {
                        self.length = length.unwrap_or(self.length);
                    }
                    Part::Headers
                }
                Err(()) => Part::Unrecognized,
            },
            Part::ChunkLength => match parse_http_chunk_size(text) {
                Some(0) => Part::Trailers,
                Some(count) => Part::Chunk(count),
                None => Part::Unrecognized,
            },
            Part::ChunkEnd => Part::ChunkLength,
            Part::Trailers if text.is_empty() => Part::Method,
            other => other,
        };
    }
}

/// Returns the body length that a header line declares, or `None` for other headers. Fails on an
/// unsupported value.
fn parse_http_body_length_header(line: &[u8], is_complete: bool) -> Result<Option<BodyLength>, ()> {
    let Some(colon) = line.iter().position(|byte| *byte == b':') else {
        return Ok(None);
    };
    let name = &line[..colon];
    let value = line[colon + 1..].trim_ascii();
    if name.eq_ignore_ascii_case(b"content-length") {
        let number = std::str::from_utf8(value)
            .ok()
            .and_then(|text| text.parse().ok());
        return number
            .filter(|_| is_complete)
            .map(|count| Some(BodyLength::Bytes(count)))
            .ok_or(());
    }
    if name.eq_ignore_ascii_case(b"transfer-encoding") {
        return if is_complete && value.eq_ignore_ascii_case(b"chunked") {
            Ok(Some(BodyLength::Chunked))
        } else {
            Err(())
        };
    }
    Ok(None)
}

fn parse_http_chunk_size(line: &[u8]) -> Option<u64> {
    let digits = line.split(|byte| *byte == b';').next()?.trim_ascii();
    u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn escape_urls_or_copy_input(scanner: &mut RequestScanner, bytes: &[u8]) -> Vec<u8> {
        scanner.escape_urls(bytes).unwrap_or_else(|| bytes.to_vec())
    }

    fn assert_request_urls_escaped(input: &str, expected: &str) {
        let actual = escape_urls_or_copy_input(&mut RequestScanner::default(), input.as_bytes());
        assert_eq!(String::from_utf8_lossy(&actual), expected);
    }

    #[test]
    fn request_urls_are_escaped_but_headers_and_bodies_are_not() {
        assert_request_urls_escaped(
            "\r\nGET /q?query=up{a=\"é\"}<1#`x HTTP/1.1\r\nhost: \"<x>\"\r\n\r\nGET /a\"b HTTP/1.1\r\n\r\n",
            "\r\nGET /q?query=up{a=%22%C3%A9%22}%3C1%23%60x HTTP/1.1\r\nhost: \"<x>\"\r\n\r\nGET /a%22b HTTP/1.1\r\n\r\n",
        );
        assert_request_urls_escaped(
            "POST /\" HTTP/1.1\r\nContent-Length: 7\r\n\r\nGET / \"GET /\" HTTP/1.1\r\n\r\n",
            "POST /%22 HTTP/1.1\r\nContent-Length: 7\r\n\r\nGET / \"GET /%22 HTTP/1.1\r\n\r\n",
        );
        let plain = "GET /api/v1/query?query=up%7B%7D HTTP/1.1\r\n\r\n";
        assert_eq!(
            RequestScanner::default().escape_urls(plain.as_bytes()),
            None
        );
    }

    #[test]
    fn url_escaping_leaves_input_that_is_not_valid_http1_unchanged() {
        for text in [
            "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nGET /\" HTTP/1.1\r\n",
            "GET /\nGET /\" HTTP/1.1\r\n",
            "POST / HTTP/1.1\r\ncontent-length: x\r\n\r\nGET /\" HTTP/1.1\r\n",
            "POST / HTTP/1.1\r\ntransfer-encoding: gzip\r\n\r\nGET /\" HTTP/1.1\r\n",
            "\x16\x03\x01 \" \r\n",
        ] {
            assert_request_urls_escaped(text, text);
        }
    }

    /// Generates a request whose body resembles further requests, together with its escaped form.
    fn arbitrary_http_request_with_escaped_form() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
        let body = prop::collection::vec(prop::sample::select(b"GET /\" \r\n<0a".to_vec()), 0..40);
        (
            body,
            0..3usize,
            prop::sample::select(vec!["/x", "/\"<", "/a>b"]),
        )
            .prop_map(|(body, kind, url)| {
                let rest = match kind {
                    0 => b" HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
                    1 => {
                        let head = format!(" HTTP/1.1\r\nContent-Length: {}\r\n\r\n", body.len());
                        [head.as_bytes(), &body].concat()
                    }
                    _ => {
                        let mut out = b" HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
                        for chunk in body.chunks(7) {
                            out.extend_from_slice(format!("{:x};a=b\r\n", chunk.len()).as_bytes());
                            out.extend_from_slice(chunk);
                            out.extend_from_slice(b"\r\n");
                        }
                        out.extend_from_slice(b"0\r\nTrailer: \"\r\n\r\n");
                        out
                    }
                };
                let escaped = url
                    .replace('"', "%22")
                    .replace('<', "%3C")
                    .replace('>', "%3E");
                let whole = |url: &str| [b"POST ", url.as_bytes(), &rest].concat();
                (whole(url), whole(&escaped))
            })
    }

    proptest! {
        #[test]
        fn url_escaping_is_independent_of_how_the_stream_is_split_into_reads(requests in prop::collection::vec(arbitrary_http_request_with_escaped_form(), 1..5), cuts in prop::collection::vec(1usize..50, 1..60)) {
            let (input, expected): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
            let input = input.concat();
            let expected = expected.concat();
            let mut parser = RequestScanner::default();
            let mut actual = Vec::new();
            let mut rest = input.as_slice();
            for cut in cuts.into_iter().chain([usize::MAX]) {
                let (now, later) = rest.split_at(cut.min(rest.len()));
                actual.extend(escape_urls_or_copy_input(&mut parser, now));
                rest = later;
            }
            prop_assert_eq!(String::from_utf8_lossy(&actual), String::from_utf8_lossy(&expected));
        }
    }
}
