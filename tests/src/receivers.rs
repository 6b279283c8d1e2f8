//! A mock receiver that records notifications and responds as configured, and a rule that triggers
//! them.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use model::seam::{Clock as _, SystemClock};
use parking_lot::{Condvar, Mutex};
use serde_json::Value;

/// A notification that the mock receiver got.
#[derive(Clone, Debug, Default)]
pub struct Received {
    /// The URL path of the notification request.
    pub path: String,
    /// The request headers, with their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// The request body, parsed as JSON.
    pub body: Value,
    /// The time at which the notification arrived, in Unix milliseconds.
    pub received_ms: i64,
    /// The status of the response, or 0 if none has been sent.
    pub status: u16,
}

/// How the mock receiver responds to requests for a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiverBehavior {
    /// Responds to every request with the given HTTP status code.
    Status(u16),
    /// Responds with status 429 and the given number of seconds in `Retry-After`.
    Busy(u32),
    /// Responds with status 422 if the request body contains the given word, and with 200
    /// otherwise.
    Rejects(&'static str),
    /// Responds with status 200 after the given delay.
    Delayed(Duration),
    /// Responds with 200, but closes the connection before the body.
    Cut,
    /// Holds the request until another behavior is set.
    Held,
}

#[derive(Default)]
struct State {
    received: Vec<Received>,
    /// The configured behavior for each URL path. Other paths respond with status 200.
    behaviors: BTreeMap<String, ReceiverBehavior>,
    /// The number of connections that began with a TLS handshake, which this server does not
    /// support.
    handshakes: u64,
}

type Shared = (Mutex<State>, Condvar);

/// A mock webhook server with one receiver per path. `/hang…` never responds, `/endless…` responds
/// with an error whose body never ends, and other paths respond `ok` by default.
#[derive(Clone)]
pub struct Receivers {
    /// The address that the mock server listens on, as `127.0.0.1:PORT`.
    pub address: String,
    state: Arc<Shared>,
}

impl Receivers {
    /// Starts the server on a free loopback port.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let receivers = Self {
            address: listener.local_addr()?.to_string(),
            state: Arc::default(),
        };
        let state = Arc::clone(&receivers.state);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let state = Arc::clone(&state);
                // Serve each connection on its own thread, which ends when the sender disconnects.
                std::thread::spawn(move || serve_webhook_connection(stream, &state));
            }
        });
        Ok(receivers)
    }

    /// Makes `path` respond with `status`.
    pub fn set_status(&self, path: &str, status: u16) {
        self.set_mock_receiver_behavior(path, ReceiverBehavior::Status(status));
    }

    /// Sets how the mock receiver responds at `path`, also for requests that it is holding.
    pub fn set_mock_receiver_behavior(&self, path: &str, behavior: ReceiverBehavior) {
        self.state
            .0
            .lock()
            .behaviors
            .insert(path.to_owned(), behavior);
        self.state.1.notify_all();
    }

    /// Returns the number of attempted TLS handshakes.
    pub fn tls_handshakes(&self) -> u64 {
        self.state.0.lock().handshakes
    }

    /// Returns the notifications that `path` has received, in arrival order.
    pub fn notifications_at(&self, path: &str) -> Vec<Received> {
        self.state
            .0
            .lock()
            .received
            .iter()
            .filter(|received| received.path == path)
            .cloned()
            .collect()
    }

    /// Returns the first body received at `path` that satisfies `predicate`.
    pub fn find_notification_body(
        &self,
        path: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Option<Value> {
        self.notifications_at(path)
            .into_iter()
            .map(|received| received.body)
            .find(|body| predicate(body))
    }
}

fn serve_webhook_connection(mut stream: TcpStream, (state, changed): &Shared) -> Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    if reader.fill_buf()?.first() == Some(&0x16) {
        state.lock().handshakes += 1;
        return Ok(stream.write_all(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\n")?);
    }

    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Ok(());
        }

        let path = line.split(' ').nth(1).context("a path")?.to_owned();
        let mut received = Received {
            path: path.clone(),
            ..Received::default()
        };
        loop {
            let mut header = String::new();
            reader.read_line(&mut header)?;
            let Some((name, value)) = header.trim().split_once(':') else {
                break;
            };
            received
                .headers
                .insert(name.to_ascii_lowercase(), value.trim().to_owned());
        }

        let length = received
            .headers
            .get("content-length")
            .map_or(Ok(0), |length| length.parse())?;
        let mut body = vec![0; length];
        reader.read_exact(&mut body)?;
        received.body = serde_json::from_slice(&body)?;
        received.received_ms = SystemClock::new().now_ms();

        let (index, behavior) = {
            let mut state = state.lock();
            let index = state.received.len();
            state.received.push(received);
            let is_held =
                |state: &mut State| state.behaviors.get(&path) == Some(&ReceiverBehavior::Held);
            changed.wait_while(&mut state, is_held);
            (
                index,
                state
                    .behaviors
                    .get(&path)
                    .copied()
                    .unwrap_or(ReceiverBehavior::Status(200)),
            )
        };

        if path.starts_with("/hang") {
            // Block until the sender disconnects.
            reader.read_to_end(&mut Vec::new())?;
            return Ok(());
        }
        if path.starts_with("/endless") {
            stream.write_all(
                b"HTTP/1.1 500 Internal Server Error\r\ncontent-length: 99999999999\r\n\r\n",
            )?;
            loop {
                stream.write_all(&[b'x'; 65536])?;
            }
        }

        let (status, extra_headers) = match behavior {
            ReceiverBehavior::Status(status) => (status, String::new()),
            ReceiverBehavior::Busy(seconds) => (429, format!("retry-after: {seconds}\r\n")),
            ReceiverBehavior::Delayed(delay) => {
                // Wait for the delay, unless the sender disconnects first.
                stream.set_read_timeout(Some(delay))?;
                if reader.fill_buf().is_ok_and(<[u8]>::is_empty) {
                    return Ok(());
                }
                stream.set_read_timeout(None)?;
                (200, String::new())
            }
            ReceiverBehavior::Rejects(word) if String::from_utf8_lossy(&body).contains(word) => {
                (422, String::new())
            }
            ReceiverBehavior::Cut | ReceiverBehavior::Held | ReceiverBehavior::Rejects(_) => {
                (200, String::new())
            }
        };

        state.lock().received[index].status = status;
        let head = format!("HTTP/1.1 {status} As Told\r\n{extra_headers}content-length: 2\r\n\r\n");
        if behavior == ReceiverBehavior::Cut {
            return Ok(stream.write_all(head.as_bytes())?);
        }
        stream.write_all(format!("{head}ok").as_bytes())?;
    }
}

/// Returns a rule file whose alert `High` fires while the recorded series `answer`, which is 42, is
/// above `limit`.
pub fn rule_file_with_threshold_alert(limit: u32) -> String {
    format!(
        "groups:
- name: first
  rules:
  - record: answer
    expr: vector(42)
    labels: {{job: deep}}
  - alert: High
    expr: answer > {limit}
    labels: {{severity: page}}
    annotations: {{summary: 'answer of {{{{ $labels.job }}}} is {{{{ $value }}}} <!channel>'}}
"
    )
}
