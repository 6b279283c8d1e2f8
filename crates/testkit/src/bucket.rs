//! A mock S3 bucket on loopback. It keeps its objects in memory, records requests, and can delay
//! responses or become unreachable. It checks no signatures and cannot list objects.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

/// A request that the bucket has served.
#[derive(Clone, Debug)]
pub struct BucketRequest {
    /// The HTTP method.
    pub method: String,
    /// The key of the object.
    pub key: String,
    /// The size of the response body.
    pub response_bytes: usize,
}

#[derive(Debug, Default)]
struct State {
    objects: BTreeMap<String, Arc<[u8]>>,
    requests: Vec<BucketRequest>,
    delay: Duration,
    is_unreachable: bool,
}

/// A handle of a mock bucket, which serves until the process exits.
#[derive(Clone, Debug)]
pub struct MockBucket {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl MockBucket {
    /// Starts an empty bucket on a free port.
    pub fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let bucket = Self {
            address: listener.local_addr()?,
            state: Arc::default(),
        };
        let server = bucket.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = server.clone();
                // An error only ends the connection, whose client may have been killed.
                std::thread::spawn(move || server.serve_connection(&stream));
            }
        });
        Ok(bucket)
    }

    /// Returns the bucket's configuration in the format of Thanos.
    pub fn objstore_config(&self) -> Value {
        json!({"type": "S3", "config": {
            "bucket": "mock",
            "endpoint": self.address.to_string(),
            "region": "local",
            "insecure": true,
            "access_key": "key",
            "secret_key": "secret",
        }})
    }

    /// Delays each response by `delay`.
    pub fn set_delay(&self, delay: Duration) {
        self.state().delay = delay;
    }

    /// Sets whether the bucket closes connections instead of serving their requests.
    pub fn set_unreachable(&self, is_unreachable: bool) {
        self.state().is_unreachable = is_unreachable;
    }

    /// Returns whether the bucket closes connections instead of serving their requests.
    pub fn is_unreachable(&self) -> bool {
        self.state().is_unreachable
    }

    /// Returns the requests that were served since the previous call.
    pub fn take_requests(&self) -> Vec<BucketRequest> {
        std::mem::take(&mut self.state().requests)
    }

    /// Returns the size of each object, by key.
    pub fn object_sizes(&self) -> BTreeMap<String, usize> {
        let state = self.state();
        let objects = state.objects.iter();
        objects
            .map(|(key, bytes)| (key.clone(), bytes.len()))
            .collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[allow(
        clippy::disallowed_methods,
        reason = "the delay simulates a distant server"
    )]
    fn serve_connection(&self, mut stream: &TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        let mut reader = BufReader::new(stream);
        loop {
            let request = read_request(&mut reader)?;
            if self.is_unreachable() {
                return Ok(());
            }
            let delay = self.state().delay;
            std::thread::sleep(delay);

            let (status, object) = self.apply_request(&request);
            let (status, body) = match request.range {
                Some((first, last)) if status == 200 => (
                    206,
                    &object[first.min(object.len())..(last + 1).min(object.len())],
                ),
                _ => (status, &object[..]),
            };
            self.state().requests.push(BucketRequest {
                method: request.method,
                key: request.key,
                response_bytes: body.len(),
            });
            let head = format!(
                "HTTP/1.1 {status} Mock\r\nContent-Length: {}\r\n\r\n",
                body.len()
            );
            stream.write_all(head.as_bytes())?;
            stream.write_all(body)?;
        }
    }

    /// Returns the status, and the object if the request reads one.
    fn apply_request(&self, request: &Request) -> (u16, Arc<[u8]>) {
        let objects = &mut self.state().objects;
        match request.method.as_str() {
            "GET" => (objects.get(&request.key))
                .map_or_else(|| (404, Arc::default()), |bytes| (200, Arc::clone(bytes))),
            "PUT" => {
                objects.insert(request.key.clone(), Arc::clone(&request.body));
                (200, Arc::default())
            }
            "DELETE" => {
                objects.remove(&request.key);
                (200, Arc::default())
            }
            _ => (405, Arc::default()),
        }
    }
}

struct Request {
    method: String,
    key: String,
    /// The offsets of the first and the last byte to read.
    range: Option<(usize, usize)>,
    body: Arc<[u8]>,
}

fn read_request(reader: &mut BufReader<&TcpStream>) -> Result<Request> {
    let mut lines = reader.by_ref().lines();
    let first = lines.next().context("the connection is closed")??;
    let (method, target) = first.split_once(" /mock/").context("no object")?;
    let (key, _) = target.split_once(' ').context("no version")?;

    let (mut length, mut range) = (0, None);
    for line in lines {
        let line = line?.to_ascii_lowercase();
        if line.is_empty() {
            break;
        } else if let Some(value) = line.strip_prefix("content-length: ") {
            length = value.parse()?;
        } else if let Some(value) = line.strip_prefix("range: bytes=") {
            let (first, last) = value.split_once('-').context("invalid range")?;
            range = Some((first.parse()?, last.parse()?));
        }
    }

    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    Ok(Request {
        method: method.to_owned(),
        key: key.to_owned(),
        range,
        body: body.into(),
    })
}
