//! A minimal blocking HTTP/1.1 client over one keep-alive connection, for writing to and querying a
//! server on loopback.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

/// A client with one connection to `host:port`, which is opened at the first request and reopened
/// after an error.
#[derive(Debug)]
pub struct Client {
    address: String,
    read_timeout: Duration,
    stream: Option<BufReader<TcpStream>>,
}

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The header lines of the HTTP response, in lower case.
    pub headers: Vec<String>,
    /// The response body, with any chunked transfer encoding removed.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Returns the lowercased value of a header. `name` must be in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
    }
}

impl Client {
    /// Creates a client for `address` (`host:port`).
    pub fn new(address: &str) -> Self {
        Self {
            address: address.to_owned(),
            read_timeout: Duration::from_secs(120),
            stream: None,
        }
    }

    /// Sets the timeout of each read of a response. The default is 120 s.
    #[must_use]
    pub fn with_read_timeout(mut self, timeout: Duration) -> Self {
        self.read_timeout = timeout;
        self
    }

    /// Sends a request and returns the status and body of the response.
    pub fn fetch_status_and_body(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<(u16, Vec<u8>)> {
        self.send_request(method, path, headers, body)
            .map(|response| (response.status, response.body))
    }

    /// Sends a request and returns the full response, including its headers.
    pub fn send_request(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<HttpResponse> {
        let is_reused = self.stream.is_some();
        let mut response = self.send_request_once(method, path, headers, body);
        if is_reused && response.as_ref().is_err_and(is_connection_closed) {
            // Retry once on a new connection: the server closed the keep-alive connection after the
            // previous response, which only shows when it is reused.
            self.stream = None;
            response = self.send_request_once(method, path, headers, body);
        }
        if !response
            .as_ref()
            .is_ok_and(|response| response.header("connection") != Some("close"))
        {
            self.stream = None;
        }
        response
    }

    fn send_request_once(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<HttpResponse> {
        let reader = match &mut self.stream {
            Some(reader) => reader,
            empty => {
                let stream = TcpStream::connect(&self.address)
                    .with_context(|| format!("connecting to {}", self.address))?;
                stream.set_nodelay(true)?;
                stream.set_read_timeout(Some(self.read_timeout))?;
                empty.insert(BufReader::with_capacity(1 << 16, stream))
            }
        };

        let mut head = format!(
            "{method} {path} HTTP/1.1\r\nHost: {}\r\nContent-Length: {}\r\n",
            self.address,
            body.len()
        );
        for (name, value) in headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        head.push_str("\r\n");
        let send_result = reader
            .get_mut()
            .write_all(head.as_bytes())
            .and_then(|()| reader.get_mut().write_all(body));

        // Read the response even if sending failed: a server may respond and disconnect before it
        // has read a body that it rejects.
        let mut line = String::new();
        match (reader.read_line(&mut line), send_result) {
            (Ok(length), Ok(())) if length > 0 => {}
            (Ok(length), Err(_)) if length > 0 => {}
            (_, Err(error)) | (Err(error), _) => return Err(error.into()),
            (Ok(_), Ok(())) => bail!("the connection was closed without a response"),
        }
        let status: u16 = line
            .split(' ')
            .nth(1)
            .and_then(|s| s.parse().ok())
            .context("the response has no status line")?;

        let mut length = 0usize;
        let mut is_chunked = false;
        let mut headers = Vec::new();
        loop {
            line.clear();
            reader.read_line(&mut line)?;
            let header = line.trim_end().to_ascii_lowercase();
            if header.is_empty() {
                break;
            }
            if let Some(value) = header.strip_prefix("content-length:") {
                length = value.trim().parse()?;
            }
            is_chunked |= header.starts_with("transfer-encoding:") && header.contains("chunked");
            headers.push(header);
        }

        let mut response_body = vec![0; length];
        if is_chunked {
            loop {
                line.clear();
                reader.read_line(&mut line)?;
                let size =
                    usize::from_str_radix(line.trim_end(), 16).context("a chunk has no size")?;
                let start = response_body.len();
                response_body.resize(start + size, 0);
                reader.read_exact(&mut response_body[start..])?;
                line.clear();
                reader.read_line(&mut line)?;
                if size == 0 {
                    break;
                }
            }
        } else {
            reader.read_exact(&mut response_body)?;
        }
        Ok(HttpResponse {
            status,
            headers,
            body: response_body,
        })
    }

    /// Sends a GET request and returns the body. Fails unless the status is 200.
    pub fn get(&mut self, path: &str) -> Result<Vec<u8>> {
        match self.fetch_status_and_body("GET", path, &[], &[])? {
            (200, body) => Ok(body),
            (status, body) => {
                bail!(
                    "{path}: {status} {}",
                    String::from_utf8_lossy(&body[..body.len().min(300)])
                )
            }
        }
    }
}

/// Returns whether `error` means that the peer closed the connection.
fn is_connection_closed(error: &anyhow::Error) -> bool {
    use std::io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset};
    let kind = error
        .downcast_ref::<std::io::Error>()
        .map(std::io::Error::kind);
    matches!(kind, Some(BrokenPipe | ConnectionAborted | ConnectionReset))
}

/// Percent-encodes all bytes of `text` except ASCII letters, digits and `-_.`.
pub fn percent_encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len() * 2);
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
            out.push(byte as char);
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}
