//! Locates the URLs in the bytes of an HTTP/1 connection. Bodies are skipped by their lengths. From the first unexpected
//! input on, bytes pass through unchanged for the HTTP library to reject.

use super::REST_HEADER;

/// Bytes of a line that are looked at: enough for the headers that say how long a body is.
const LINE: usize = 64;
/// The HTTP library rejects URLs of 64 KiB. What exceeds this length becomes the value of the header [`REST_HEADER`].
const MAX_URL: usize = 65_000;
/// The ends of the paths whose handlers read that header.
const QUERY_PATHS: [&str; 7] =
    ["/query", "/query_range", "/query_exemplars", "/series", "/labels", "/values", "/federate"];

/// What comes next on the connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Part {
    /// The method, up to a space.
    #[default]
    Method,
    /// The URL, up to a space.
    Url,
    /// The version, up to the end of the line.
    Version,
    /// Lines of headers.
    Headers,
    /// So many bytes of a body.
    Body(u64),
    /// The line with the length of a chunk.
    ChunkLength,
    /// So many bytes of a chunk.
    Chunk(u64),
    /// The end of the line behind a chunk.
    ChunkEnd,
    /// Lines behind the last chunk.
    Trailers,
    /// HTTP/2.
    Http2,
    /// Nothing that is understood here.
    Other,
}

/// How long a request's body is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Length {
    #[default]
    None,
    Bytes(u64),
    Chunked,
}

/// The place in the stream of requests.
#[derive(Debug, Default)]
pub(super) struct RequestScanner {
    part: Part,
    length: Length,
    /// The beginning of the present line (or method).
    line: Vec<u8>,
    /// Bytes of the line that were left out.
    more: bool,
    /// Bytes of the present URL that were passed on.
    url_bytes: usize,
    /// Whether its `?` has passed. `line` then has the end of its path.
    in_query: bool,
}

/// Bytes that the HTTP library refuses in a URL, or takes for the end of it, and Go's server does not.
fn is_escaped(byte: u8) -> bool {
    matches!(byte, b'"' | b'<' | b'>' | b'`' | b'#' | 0x80..)
}

impl RequestScanner {
    /// Whether the client speaks HTTP/2.
    pub(super) fn is_http2(&self) -> bool {
        self.part == Part::Http2
    }

    /// `bytes`, which came next, with percent signs for what must be escaped in URLs; `None` = as they are.
    pub(super) fn escape(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut out: Option<Vec<u8>> = None;
        let mut at = 0;
        while at < bytes.len() {
            let from = at;
            match self.part {
                Part::Http2 | Part::Other => at = bytes.len(),
                Part::Body(left) => at = self.skip(left, bytes, at, Part::Body, Part::Method),
                Part::Chunk(left) => at = self.skip(left, bytes, at, Part::Chunk, Part::ChunkEnd),
                Part::Url => {
                    at += 1;
                    match bytes[from] {
                        b' ' => {
                            self.line.clear();
                            (self.part, self.url_bytes, self.in_query) = (Part::Version, 0, false);
                        }
                        b'\r' | b'\n' => self.part = Part::Other,
                        byte => {
                            if let Some(replacement) = self.rewrite_in_url(byte) {
                                out.get_or_insert_with(|| bytes[..from].to_vec())
                                    .extend_from_slice(replacement.as_bytes());
                                continue;
                            }
                        }
                    }
                }
                _ => {
                    at += 1;
                    self.take(bytes[from]);
                }
            }
            if let Some(out) = &mut out {
                out.extend_from_slice(&bytes[from..at]);
            }
        }
        out
    }

    /// The replacement for the next byte of a URL, if it needs one.
    fn rewrite_in_url(&mut self, byte: u8) -> Option<String> {
        self.in_query |= byte == b'?';
        if !self.in_query {
            if self.line.len() == LINE {
                self.line.remove(0);
            }
            self.line.push(byte);
        }
        let (before, is_escaped) = (self.url_bytes, is_escaped(byte));
        self.url_bytes += if is_escaped { 3 } else { 1 };
        let overflows = (before..self.url_bytes).contains(&MAX_URL)
            && self.in_query
            && QUERY_PATHS.iter().any(|path| self.line.ends_with(path.as_bytes()));
        let text = || if is_escaped { format!("%{byte:02X}") } else { char::from(byte).to_string() };
        if overflows {
            Some(format!(" HTTP/1.1\r\n{REST_HEADER}: {}", text()))
        } else {
            is_escaped.then(text)
        }
    }

    /// Steps over what is there of `left` bytes from `at` on.
    fn skip(&mut self, left: u64, bytes: &[u8], at: usize, rest: fn(u64) -> Part, then: Part) -> usize {
        let here = usize::try_from(left).unwrap_or(usize::MAX).min(bytes.len() - at);
        let left = left - here as u64;
        self.part = if left == 0 { then } else { rest(left) };
        at + here
    }

    /// Takes a byte of what is read by lines.
    fn take(&mut self, byte: u8) {
        let ends = byte == if self.part == Part::Method { b' ' } else { b'\n' };
        if !ends {
            // Empty lines may stand before a request.
            let blank = self.part == Part::Method && self.line.is_empty() && matches!(byte, b'\r' | b'\n');
            if self.line.len() == LINE {
                self.more = true;
            } else if !blank {
                self.line.push(byte);
            }
            return;
        }
        let line = std::mem::take(&mut self.line);
        let whole = !std::mem::take(&mut self.more);
        let text = line.strip_suffix(b"\r").unwrap_or(&line);
        self.part = match self.part {
            Part::Method => match text {
                b"PRI" => Part::Http2,
                b"CONNECT" => Part::Other,
                text if whole && text.iter().all(u8::is_ascii_graphic) => Part::Url,
                _ => Part::Other,
            },
            Part::Version => {
                self.length = Length::None;
                Part::Headers
            }
            Part::Headers if text.is_empty() => match self.length {
                Length::None | Length::Bytes(0) => Part::Method,
                Length::Bytes(count) => Part::Body(count),
                Length::Chunked => Part::ChunkLength,
            },
            Part::Headers => match length(text, whole) {
                Ok(length) => {
                    if self.length != Length::Chunked {
                        self.length = length.unwrap_or(self.length);
                    }
                    Part::Headers
                }
                Err(()) => Part::Other,
            },
            Part::ChunkLength => match chunk_length(text) {
                Some(0) => Part::Trailers,
                Some(count) => Part::Chunk(count),
                None => Part::Other,
            },
            Part::ChunkEnd => Part::ChunkLength,
            Part::Trailers if text.is_empty() => Part::Method,
            other => other,
        };
    }
}

/// What a header says of the body's length, if it is one that does; fails where that is not understood.
fn length(line: &[u8], whole: bool) -> Result<Option<Length>, ()> {
    let Some(colon) = line.iter().position(|byte| *byte == b':') else { return Ok(None) };
    let (name, value) = (&line[..colon], line[colon + 1..].trim_ascii());
    if name.eq_ignore_ascii_case(b"content-length") {
        let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
        return number.filter(|_| whole).map(|count| Some(Length::Bytes(count))).ok_or(());
    }
    if name.eq_ignore_ascii_case(b"transfer-encoding") {
        return if whole && value.eq_ignore_ascii_case(b"chunked") {
            Ok(Some(Length::Chunked))
        } else {
            Err(())
        };
    }
    Ok(None)
}

fn chunk_length(line: &[u8]) -> Option<u64> {
    let digits = line.split(|byte| *byte == b';').next()?.trim_ascii();
    u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn all(requests: &mut RequestScanner, bytes: &[u8]) -> Vec<u8> {
        requests.escape(bytes).unwrap_or_else(|| bytes.to_vec())
    }

    fn check(given: &str, expected: &str) {
        let found = all(&mut RequestScanner::default(), given.as_bytes());
        assert_eq!(String::from_utf8_lossy(&found), expected);
    }

    #[test]
    fn the_rest_of_a_long_query_moves_into_a_header() {
        let start = format!("/p/api/v1/query?query={}", "a".repeat(MAX_URL - 22));
        let given = format!("GET {start}\"b\" HTTP/1.1\r\nhost: h\r\n\r\n");
        let expected = format!("GET {start} HTTP/1.1\r\n{REST_HEADER}: %22b%22 HTTP/1.1\r\nhost: h\r\n\r\n");
        check(&given.repeat(2), &expected.repeat(2));
        let other = format!("GET /api/v2/alerts?filter={start} HTTP/1.1\r\n\r\n");
        check(&other, &other);
    }

    #[test]
    fn only_urls_are_escaped() {
        check(
            "\r\nGET /q?query=up{a=\"é\"}<1#`x HTTP/1.1\r\nhost: \"<x>\"\r\n\r\nGET /a\"b HTTP/1.1\r\n\r\n",
            "\r\nGET /q?query=up{a=%22%C3%A9%22}%3C1%23%60x HTTP/1.1\r\nhost: \"<x>\"\r\n\r\nGET /a%22b HTTP/1.1\r\n\r\n",
        );
        check(
            "POST /\" HTTP/1.1\r\nContent-Length: 7\r\n\r\nGET / \"GET /\" HTTP/1.1\r\n\r\n",
            "POST /%22 HTTP/1.1\r\nContent-Length: 7\r\n\r\nGET / \"GET /%22 HTTP/1.1\r\n\r\n",
        );
        let plain = "GET /api/v1/query?query=up%7B%7D HTTP/1.1\r\n\r\n";
        assert_eq!(RequestScanner::default().escape(plain.as_bytes()), None);
    }

    #[test]
    fn what_is_not_understood_stays_as_it_is() {
        for text in [
            "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nGET /\" HTTP/1.1\r\n",
            "GET /\nGET /\" HTTP/1.1\r\n",
            "POST / HTTP/1.1\r\ncontent-length: x\r\n\r\nGET /\" HTTP/1.1\r\n",
            "POST / HTTP/1.1\r\ntransfer-encoding: gzip\r\n\r\nGET /\" HTTP/1.1\r\n",
            "\x16\x03\x01 \" \r\n",
        ] {
            check(text, text);
        }
        let mut http2 = RequestScanner::default();
        all(&mut http2, b"PRI * HTTP/2.0\r\n");
        assert!(http2.is_http2());
    }

    /// A request whose body looks like requests, and what becomes of it.
    fn request() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
        let body = prop::collection::vec(prop::sample::select(b"GET /\" \r\n<0a".to_vec()), 0..40);
        (body, 0..3usize, prop::sample::select(vec!["/x", "/\"<", "/a>b"])).prop_map(|(body, kind, url)| {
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
            let escaped = url.replace('"', "%22").replace('<', "%3C").replace('>', "%3E");
            let whole = |url: &str| [b"POST ", url.as_bytes(), &rest].concat();
            (whole(url), whole(&escaped))
        })
    }

    proptest! {
        #[test]
        fn however_the_bytes_come(requests in prop::collection::vec(request(), 1..5), cuts in prop::collection::vec(1usize..50, 1..60)) {
            let (given, expected): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
            let (given, expected) = (given.concat(), expected.concat());
            let (mut parser, mut found, mut rest) = (RequestScanner::default(), Vec::new(), given.as_slice());
            for cut in cuts.into_iter().chain([usize::MAX]) {
                let (now, later) = rest.split_at(cut.min(rest.len()));
                found.extend(all(&mut parser, now));
                rest = later;
            }
            prop_assert_eq!(String::from_utf8_lossy(&found), String::from_utf8_lossy(&expected));
        }
    }
}
