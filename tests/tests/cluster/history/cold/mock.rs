//! A bucket in memory that fails chosen requests. It has the part of the XML API that S3 and Google
//! Cloud Storage share, and checks no credentials.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use model::seam::{Clock as _, SystemClock};
use model::time::format_rfc3339;
use parking_lot::{Condvar, Mutex};
use serde_json::{Value, json};

use super::deployment::NODE_NAME;
use super::objects::{Objects, day_objects};

/// A kind of request of cold storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    WriteMarker,
    Upload,
    Download,
    ReadRange,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The request gets 500.
    Error,
    /// The request takes effect, but gets no response while the fault lasts.
    LateResponse,
    /// The request takes effect only when the fault ends.
    LateRequest,
}

#[derive(Default)]
struct State {
    /// The bytes and the modification time of each object.
    objects: BTreeMap<String, (Vec<u8>, i64)>,
    fault: Option<(Operation, Fault)>,
    /// The S3 access key of the first request that the current fault has affected.
    victim: Option<String>,
}

#[derive(Clone)]
pub(super) struct MockBucket {
    pub(super) address: String,
    state: Arc<(Mutex<State>, Condvar)>,
}

struct Request {
    method: String,
    key: String,
    query: String,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

/// The status, additional header lines and the body.
type Response = (u16, String, Vec<u8>);

impl MockBucket {
    pub(super) fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let bucket = Self {
            address: listener.local_addr()?.to_string(),
            state: Arc::default(),
        };
        let server = bucket.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = server.clone();
                // An error only ends the connection, whose client may have been killed.
                std::thread::spawn(move || server.serve(&stream));
            }
        });
        Ok(bucket)
    }

    /// Returns a configuration in which each node's access key is its name.
    pub(super) fn s3_config(&self) -> Value {
        json!({"type": "S3", "config": {
            "bucket": "mock",
            "endpoint": self.address,
            "region": "local",
            "insecure": true,
            "access_key": NODE_NAME,
            "secret_key": "secret",
        }})
    }

    pub(super) fn day_objects(&self) -> Objects {
        let state = self.state.0.lock();
        let sizes =
            (state.objects.iter()).map(|(key, (bytes, _))| (key.clone(), bytes.len() as u64));
        day_objects(sizes.collect())
    }

    /// Applies a fault to all requests of one kind, and ends the previous one.
    pub(super) fn set_fault(&self, fault: Option<(Operation, Fault)>) {
        let mut state = self.state.0.lock();
        (state.fault, state.victim) = (fault, None);
        self.state.1.notify_all();
    }

    /// Returns the name of the first node that the current fault has affected.
    pub(super) fn victim(&self) -> Option<String> {
        self.state.0.lock().victim.clone()
    }

    fn serve(&self, mut stream: &TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        let mut reader = BufReader::new(stream);
        loop {
            let (status, headers, body) = self.respond(&Request::read(&mut reader)?);
            let head = format!(
                "HTTP/1.1 {status} Mock\r\nContent-Length: {}\r\nETag: \"1\"\r\n\
                 Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n{headers}\r\n",
                body.len()
            );
            stream.write_all(&[head.as_bytes(), &body].concat())?;
        }
    }

    fn respond(&self, request: &Request) -> Response {
        let mut state = self.state.0.lock();
        let active = state.fault;
        let Some((_, fault)) = active.filter(|(kind, _)| request.operation() == Some(*kind)) else {
            return state.apply(request);
        };
        state.victim.get_or_insert_with(|| request.access_key());
        let response = match fault {
            Fault::Error => return (500, String::new(), Vec::new()),
            Fault::LateResponse => Some(state.apply(request)),
            Fault::LateRequest => None,
        };
        (self.state.1).wait_while(&mut state, |state| state.fault == active);
        response.unwrap_or_else(|| state.apply(request))
    }
}

impl State {
    fn apply(&mut self, request: &Request) -> Response {
        let empty = |status| (status, String::new(), Vec::new());
        match (&*request.method, self.objects.get(&request.key)) {
            ("GET", _) if request.key.is_empty() => (200, String::new(), self.list(&request.query)),
            ("GET" | "DELETE", None) => empty(404),
            ("GET", Some((bytes, _))) => match request.range() {
                None => (200, String::new(), bytes.clone()),
                Some((first, _)) if first >= bytes.len() => empty(416),
                Some((first, last)) => {
                    let last = last.min(bytes.len() - 1);
                    let header = format!("Content-Range: bytes {first}-{last}/{}\r\n", bytes.len());
                    (206, header, bytes[first..=last].to_vec())
                }
            },
            ("PUT", _) => {
                let object = (request.body.clone(), SystemClock::new().now_ms());
                self.objects.insert(request.key.clone(), object);
                empty(200)
            }
            ("DELETE", _) => {
                self.objects.remove(&request.key);
                empty(204)
            }
            _ => empty(405),
        }
    }

    fn list(&self, query: &str) -> Vec<u8> {
        let prefix = (query.split('&')).find_map(|pair| pair.strip_prefix("prefix="));
        let prefix = percent_decode(prefix.unwrap_or_default());
        let objects = (self.objects.iter()).filter(|(key, _)| key.starts_with(&prefix));
        let contents = Vec::from_iter(objects.map(|(key, (bytes, modified))| {
            format!(
                "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>{}</LastModified></Contents>",
                bytes.len(),
                format_rfc3339(*modified)
            )
        }));
        format!("<ListBucketResult>{}</ListBucketResult>", contents.concat()).into_bytes()
    }
}

impl Request {
    fn read(reader: &mut BufReader<&TcpStream>) -> Result<Self> {
        let mut lines = reader.by_ref().lines();
        let first = lines.next().context("the connection is closed")??;
        let (method, rest) = first.split_once(" /mock").context("another bucket")?;
        let (target, _) = rest.split_once(' ').context("no version")?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));

        let mut headers = BTreeMap::new();
        while let Some((name, value)) = lines.next().context("no body")??.split_once(": ") {
            headers.insert(name.to_ascii_lowercase(), value.to_owned());
        }
        let length = headers.get("content-length");
        let mut body = vec![0; length.map_or(Ok(0), |length| length.parse())?];
        reader.read_exact(&mut body)?;
        Ok(Self {
            method: method.to_owned(),
            key: percent_decode(path.trim_start_matches('/')),
            query: query.to_owned(),
            headers,
            body,
        })
    }

    /// Returns the offsets of the first and the last byte to read.
    fn range(&self) -> Option<(usize, usize)> {
        let range = self.headers.get("range")?.strip_prefix("bytes=")?;
        let (first, last) = range.split_once('-')?;
        Some((first.parse().ok()?, last.parse().ok()?))
    }

    fn access_key(&self) -> String {
        let header = self.headers.get("authorization");
        let key = header.and_then(|header| header.split_once("Credential=")?.1.split('/').next());
        key.unwrap_or_default().to_owned()
    }

    fn operation(&self) -> Option<Operation> {
        Some(match (&*self.method, self.key.ends_with(".0")) {
            ("PUT", false) => Operation::WriteMarker,
            ("PUT", true) => Operation::Upload,
            ("GET", true) if self.range().is_some() => Operation::ReadRange,
            ("GET", true) => Operation::Download,
            ("DELETE", _) => Operation::Delete,
            _ => return None,
        })
    }
}

/// Decodes ASCII text.
fn percent_decode(text: &str) -> String {
    let mut pieces = text.split('%');
    let mut decoded = pieces.next().unwrap_or_default().to_owned();
    for (code, rest) in pieces.filter_map(|piece| piece.split_at_checked(2)) {
        decoded.extend(u8::from_str_radix(code, 16).map(char::from));
        decoded.push_str(rest);
    }
    decoded
}
